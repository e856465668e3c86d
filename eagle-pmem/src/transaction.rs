//! Transaction marks in the log. A transaction is any atomic unit from a client: a multi-key
//! command, an `EXEC` or a script. Each shard writes its part in one or more pieces. After a crash,
//! either all parts are valid or none.
//!
//! ```text
//!  log of shard 0   │ SET a │ SET b │ Prepare 7, more come │ ... │ DEL c │ Prepare 7, last │ ... │ Commit 7 │
//!                   └────────── a group: a piece ──────────┘     └─── a group: a piece ──┘
//!  log of shard 1   │ SET d │ Prepare 7, last │ ... │ Commit 7 │
//!
//!  value   │ epoch 4 │ core 2 │ number 4 │ shards that write, a bit each: 4 bytes or more │
//!                                        └────────── only in the last Prepare ────────────┘
//! ```
//!
//! An epoch that exceeds its 4 bytes has the excess in the record's key, in 8 bytes. Releases
//! before 0.3.0 ignore the key, and their own epochs stop at that limit.
//!
//! - A *Prepare* ends a piece, which is an atomic group of records, and identifies its transaction.
//!   A shard's last one also lists all shards that have written.
//! - A transaction is *complete* if each of these shards has its last Prepare.
//! - After a *Commit*, other clients may have seen the transaction on this shard.

use crate::record::{Record, RecordKind};

/// The ID of a transaction, unique in a node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct TransactionId {
    /// Increases periodically, and at each startup.
    pub epoch: u64,
    /// The core that coordinates the transaction.
    pub coordinator: u16,
    /// Distinguishes it from other transactions of that core.
    pub number: u32,
}

/// The stored size of a transaction ID.
const ID_BYTES: usize = 10;
/// The minimum stored size of a shard set.
const SET_BYTES_MIN: usize = 4;

/// Tags of [`RecordKind::Prepare`].
const TAG_LAST_PIECE: u8 = 1;
const TAG_MORE_PIECES: u8 = 2;

/// A set of a node's shards.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct ShardSet(Vec<u8>);

impl ShardSet {
    /// Adds a shard.
    pub fn insert(&mut self, shard: u16) {
        let (byte, bit) = (usize::from(shard) / 8, shard % 8);
        if self.0.len() <= byte {
            self.0.resize(byte + 1, 0);
        }
        self.0[byte] |= 1 << bit;
    }

    /// Whether the set contains a shard.
    pub fn contains(&self, shard: u16) -> bool {
        self.0.get(usize::from(shard) / 8).is_some_and(|byte| byte >> (shard % 8) & 1 == 1)
    }

    /// The shards in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = u16> {
        let (mut bytes, mut first, mut bits) = (self.0.iter().enumerate(), 0, 0_u8);
        std::iter::from_fn(move || {
            while bits == 0 {
                (first, bits) = bytes.next().map(|(at, byte)| (8 * at as u16, *byte))?;
            }
            let shard = first + bits.trailing_zeros() as u16;
            bits &= bits - 1;
            Some(shard)
        })
    }
}

impl FromIterator<u16> for ShardSet {
    fn from_iter<I: IntoIterator<Item = u16>>(shards: I) -> Self {
        let mut set = Self::default();
        shards.into_iter().for_each(|shard| set.insert(shard));
        set
    }
}

/// The step of a transaction that a mark records.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TransactionStep {
    /// A piece ends here, and more follow on this shard.
    PieceEnd,
    /// The last piece on this shard ends here. Lists the shards that have written.
    Prepare(ShardSet),
    /// From here on other clients may have seen it.
    Commit,
    /// A batch of records begins, which depends on these batches of other shards. In the ID of a
    /// batch, the coordinator is its shard. Recovery derives this step and the next two from the
    /// batch marks ([`crate::WrittenBatches`]).
    BatchStart(Box<[TransactionId]>),
    /// That batch ends.
    BatchEnd,
    /// Durable records are damaged here, so the ends of batches may be missing.
    Damage,
}

impl TransactionStep {
    /// Whether a piece of a transaction ends here.
    pub const fn ends_piece(&self) -> bool {
        matches!(self, Self::PieceEnd | Self::Prepare(_))
    }
}

/// A record that marks a step of a transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TransactionMark {
    /// The transaction.
    pub id: TransactionId,
    /// The step.
    pub step: TransactionStep,
}

impl TransactionMark {
    /// The key of its record, unless that is empty.
    pub(crate) fn record_key(&self) -> Option<[u8; 8]> {
        let excess = self.id.epoch.saturating_sub(u32::MAX.into());
        (excess > 0).then_some(excess.to_le_bytes())
    }

    /// The kind, tag and value of its record.
    pub(crate) fn to_record(&self) -> (RecordKind, u8, Vec<u8>) {
        let mut value = Vec::with_capacity(ID_BYTES + SET_BYTES_MIN);
        value.extend_from_slice(&u32::try_from(self.id.epoch).unwrap_or(u32::MAX).to_le_bytes());
        value.extend_from_slice(&self.id.coordinator.to_le_bytes());
        value.extend_from_slice(&self.id.number.to_le_bytes());
        match &self.step {
            TransactionStep::PieceEnd => (RecordKind::Prepare, TAG_MORE_PIECES, value),
            TransactionStep::Prepare(shards) => {
                value.extend_from_slice(&shards.0);
                value.resize(value.len().max(ID_BYTES + SET_BYTES_MIN), 0);
                (RecordKind::Prepare, TAG_LAST_PIECE, value)
            }
            TransactionStep::Commit => (RecordKind::Commit, 0, value),
            step => unreachable!("{step:?} has no transaction record"),
        }
    }

    /// Parses a record as a mark, if it is one.
    pub(crate) fn from_record(record: Record<'_>) -> Option<Self> {
        let is_mark = matches!(record.kind(), RecordKind::Prepare | RecordKind::Commit);
        let (bytes, rest) = record.value().split_at_checked(ID_BYTES).filter(|_| is_mark)?;
        let excess = record.key().try_into().map_or(0, u64::from_le_bytes);
        let id = TransactionId {
            // The limit leaves room for later epochs, whatever the record says.
            epoch: u64::from(u32::from_le_bytes(bytes[..4].try_into().ok()?))
                + excess.min(u64::MAX / 2),
            coordinator: u16::from_le_bytes(bytes[4..6].try_into().ok()?),
            number: u32::from_le_bytes(bytes[6..].try_into().ok()?),
        };
        let step = match (record.kind(), record.tag()) {
            (RecordKind::Commit, _) => TransactionStep::Commit,
            (_, TAG_LAST_PIECE) => TransactionStep::Prepare(
                (0..).take(rest.len() * 8).filter(|at| is_set(rest, *at)).collect(),
            ),
            (_, TAG_MORE_PIECES) => TransactionStep::PieceEnd,
            _ => return None,
        };
        Some(Self { id, step })
    }
}

fn is_set(bits: &[u8], at: u16) -> bool {
    bits[usize::from(at) / 8] >> (at % 8) & 1 == 1
}

//! The snapshot file format: Redis' RDB, with an added checksum for each block.
//!
//! ```text
//!  ├───────────┬──────┬────────┬───────┬────────┬───────┬────────┬─ ... ─┬──────┬─────┬─────┬───────┤
//!  │ REDIS0010 │ head │ record │ block │ record │ block │ record │       │ list │ end │ EOF │ CRC64 │
//!  └───────────┴──────┴────────┴───────┴────────┴───────┴────────┴─ ... ─┴──────┴─────┴─────┴───────┘
//!  └─── block 0 ──────┘
//!
//!  head     auxiliary fields of Redis, function libraries, how many keys each database has
//!  block    database, then its keys: (producers), (expiry), type, key, value;  (database, its keys, ...)
//!  record   auxiliary field "eagle-block":  the block before it, 32 bytes (see [`BlockRecord`])
//!  list     auxiliary field "eagle-blocks": the records of all blocks, in their order
//!           auxiliary field "eagle-cuts":   the log position of each shard, 16 bytes each (see [`ShardCut`])
//!  end      auxiliary field "eagle-end":    the offset of the list, 8 bytes
//!  CRC64    of all bytes before it, or 0 if the file has no checksum (`rdbchecksum no`)
//! ```
//!
//! Redis allows auxiliary fields between any two keys, and skips unknown ones. So every RDB reader
//! can read this file, and loses only the extensions.
//!
//! Invariants:
//! - A block begins with its database. So each block can be read without the others.
//! - Blocks, records and the rest follow each other without a gap.
//! - A reader finds the list from the end: the last [`TAIL_BYTES`] have a fixed length.
//!
//! Integers in the extensions are little-endian. [`put_number`] and [`put_string`] write Redis'
//! encodings.
//!
//! The byte format is Redis' RDB.

mod long_string;
mod lzf;
mod write;

pub(crate) use long_string::put_long_string;
pub use write::{RdbHeader, RdbSink, RdbWriter, put_number, put_string};

use crc_fast::CrcAlgorithm;

use super::{
    FIELD_EXPIRY_VERSION, NEWEST_STREAM_VERSION, RdbFormat, RdbTarget, VALKEY_VERSION, VERSION,
    native,
};
use crate::spec::DataType;

/// Length of the magic string and version.
pub const MAGIC_BYTES: usize = 9;
/// The start of a file that Valkey 9.2 has compressed as a whole.
pub const COMPRESSED_MAGIC: &[u8] = b"VCS";

impl RdbFormat {
    /// The magic string and the oldest version that has these types. A server that does not know
    /// them rejects the whole file with a clear error.
    fn magic(self, types: &[&DataType], target: Option<RdbTarget>) -> String {
        let version = match self {
            Self::Plain => VERSION,
            Self::Redis => FIELD_EXPIRY_VERSION,
            Self::Valkey => return format!("VALKEY{VALKEY_VERSION:03}"),
        };
        let needed = types.iter().copied().filter_map(native::version);
        let needed = needed
            .chain(target.filter(|it| it.has_newest_streams()).map(|_| NEWEST_STREAM_VERSION));
        format!("REDIS{:04}", needed.fold(version, u16::max))
    }
}

/// Opcodes, which appear in place of a value type.
pub mod opcode {
    /// The next key is protected from eviction, by `BLESS` of Redis 8.12.
    pub const BLESSED: u8 = 241;
    /// The field names that hashes share, since Redis 8.10.
    pub const HASH_TEMPLATE: u8 = 242;
    /// Module metadata of the next key, which Redis 8.6 and later write before the type. Valkey
    /// uses this number for slots being imported.
    pub const KEY_META: u8 = 243;
    /// The number and the size of a slot, before its keys.
    pub const SLOT: u8 = 244;
    /// A function library: its source, as a string.
    pub const FUNCTION: u8 = 245;
    /// Module data that belongs to no key.
    pub const MODULE_AUX: u8 = 247;
    /// The idle time of the next key in seconds, as a number.
    pub const IDLE: u8 = 248;
    /// The LFU count of the next key, as a byte.
    pub const FREQUENCY: u8 = 249;
    /// An auxiliary field: name and value, as strings.
    pub const AUX: u8 = 250;
    /// How many keys the database has, and how many of them expire, as numbers.
    pub const SIZES: u8 = 251;
    /// When the next key expires, in milliseconds: 8 bytes, little-endian.
    pub const EXPIRY_MS: u8 = 252;
    /// The same in seconds: 4 bytes. Redis 2.4 wrote it.
    pub const EXPIRY_SECONDS: u8 = 253;
    /// The database of what follows, as a number.
    pub const DATABASE: u8 = 254;
    /// The end. Only the checksum follows.
    pub const END: u8 = 255;
}

/// The auxiliary field with the record of the block before it.
pub const AUX_BLOCK: &[u8] = b"eagle-block";
/// The auxiliary field with the definitions of search indexes.
pub const AUX_SEARCH: &[u8] = b"eagle-search";
/// The auxiliary field with the state of the idempotent producers (`XADD ... IDMP`) of the next
/// key, a stream.
pub const AUX_PRODUCERS: &[u8] = b"eagle-producers";
/// The auxiliary field with the [`RdbTarget`] of the file.
pub const AUX_TARGET: &[u8] = b"eagle-target";
/// The auxiliary field that takes the place of a damaged key, and describes it.
pub const AUX_DAMAGED: &[u8] = b"eagle-damaged";
/// The one after it, with the key's database and, if it is known, a space and its name.
pub const AUX_MISSING: &[u8] = b"eagle-missing";
/// The auxiliary field with the records of all blocks.
pub const AUX_BLOCKS: &[u8] = b"eagle-blocks";
/// The auxiliary field with each shard's log position at the time of the snapshot.
pub const AUX_CUTS: &[u8] = b"eagle-cuts";
/// The auxiliary field with the offset of [`AUX_BLOCKS`].
pub const AUX_END: &[u8] = b"eagle-end";

/// Bytes of the field [`AUX_END`], the opcode of the end and the checksum.
pub const TAIL_BYTES: usize = 1 + (1 + AUX_END.len()) + (1 + 8) + 1 + 8;
/// A block ends with the key that takes it past this many bytes.
pub const BLOCK_BYTES: usize = 4 << 20;
/// The checksum of blocks and of the file: that of Redis.
pub const CHECKSUM: CrcAlgorithm = CrcAlgorithm::Crc64Redis;

/// The record that describes a block.
///
/// ```text
///  0        8        16       24       32
///  ├────────┼────────┼────────┼────────┤
///  │ offset │ bytes  │ keys   │ CRC64  │
///  └────────┴────────┴────────┴────────┘
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BlockRecord {
    /// Where it begins in the file.
    pub offset: u64,
    /// Its length.
    pub bytes: u64,
    /// How many keys it has.
    pub keys: u64,
    /// The CRC64 of its bytes.
    pub checksum: u64,
}

impl BlockRecord {
    /// Bytes of a record.
    pub const BYTES: usize = 32;

    /// Serializes the record.
    #[must_use]
    pub fn to_bytes(self) -> [u8; Self::BYTES] {
        join([self.offset, self.bytes, self.keys, self.checksum])
    }

    /// Reads a record.
    #[must_use]
    pub fn from_bytes(bytes: &[u8; Self::BYTES]) -> Self {
        let [offset, bytes, keys, checksum] = split(bytes);
        Self { offset, bytes, keys, checksum }
    }
}

/// The position of a shard's log when the snapshot was taken, its *cut*.
///
/// ```text
///  0         8          16
///  ├─────────┼──────────┤
///  │ pool id │ position │
///  └─────────┴──────────┘
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ShardCut {
    /// The ID of the shard's pool, which is its log file.
    pub pool_id: u64,
    /// The end of its log.
    pub position: u64,
}

impl ShardCut {
    /// Bytes of a cut.
    pub const BYTES: usize = 16;

    /// Serializes the cut.
    #[must_use]
    pub fn to_bytes(self) -> [u8; Self::BYTES] {
        join([self.pool_id, self.position])
    }

    /// Reads a cut.
    #[must_use]
    pub fn from_bytes(bytes: &[u8; Self::BYTES]) -> Self {
        let [pool_id, position] = split(bytes);
        Self { pool_id, position }
    }
}

fn join<const WORDS: usize, const BYTES: usize>(words: [u64; WORDS]) -> [u8; BYTES] {
    const { assert!(WORDS * 8 == BYTES) };
    let mut bytes = [0; BYTES];
    bytes
        .as_chunks_mut::<8>()
        .0
        .iter_mut()
        .zip(words)
        .for_each(|(to, word)| *to = word.to_le_bytes());
    bytes
}

fn split<const WORDS: usize, const BYTES: usize>(bytes: &[u8; BYTES]) -> [u64; WORDS] {
    const { assert!(WORDS * 8 == BYTES) };
    std::array::from_fn(|at| u64::from_le_bytes(bytes.as_chunks::<8>().0[at]))
}

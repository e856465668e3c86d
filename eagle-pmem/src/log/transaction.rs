//! Transactions in the log of one shard: their marks, and what a recovery may still need of them.
//!
//! A transaction is *stable* when no crash can take it back. Until then a recovery may need its
//! records, and the values that they superseded. So whatever forgets stops at the first record of a
//! transaction that is not stable:
//!
//! - compaction moves no record of that extent or a later one;
//! - an extent that was freed behind that record is not used again;
//! - headers of new extents do not claim that the extent of that record is whole. So a recovery
//!   looks at it.
//!
//! The node finds out which transactions are stable, and says so by [`Log::note_stable`]. The log
//! first writes that into the superblock.

use super::Log;
use crate::layout::record_bytes_max;
use crate::offset::{PoolOffset, Position};
use crate::record::{Kind, RecordParts};
use crate::sync::Synced;
use crate::transaction::{TransactionId, TransactionMark, TransactionStep};
use std::collections::VecDeque;

/// Where the first of some records of transactions lies.
#[derive(Clone, Copy, Debug)]
struct Place {
    /// The log had come here before it.
    position: Position,
    /// The sequence of its extent.
    sequence: u64,
    /// The highest epoch among their transactions.
    epoch: u32,
}

/// Transactions that are not known to be stable, in the order of their records.
#[derive(Debug, Default)]
pub(super) struct UnstableTransactions {
    places: VecDeque<Place>,
}

impl UnstableTransactions {
    fn add(&mut self, place: Place) {
        match self.places.back() {
            Some(last) if (last.sequence, last.epoch) == (place.sequence, place.epoch) => {}
            _ => self.places.push_back(place),
        }
    }

    /// Transactions of lower epochs are stable.
    fn settle(&mut self, epoch: u64) {
        while self.places.front().is_some_and(|place| u64::from(place.epoch) < epoch) {
            self.places.pop_front();
        }
    }

    fn first(&self) -> Option<&Place> {
        self.places.front()
    }
}

impl Log {
    /// Ends a group that is a piece of a transaction. What was written in it counts only if the
    /// transaction is whole. Nothing is written for a piece without records, unless it is the last
    /// one.
    ///
    /// # Panics
    /// If no group was begun, or not outermost. As [`Log::append`]; [`mark_bytes_max`] is enough to
    /// promise.
    pub fn end_group_with(&mut self, mark: &TransactionMark) {
        let group = self.group.filter(|group| group.within == 0);
        let group = group.expect("a piece is a group of its own");
        let is_empty = group.first.is_none();
        if !is_empty || matches!(mark.step, TransactionStep::Prepare(_)) {
            let offset = self.append_mark(mark);
            let (position, sequence) =
                group.first.unwrap_or((group.position, self.sequence_of(offset)));
            self.add_unstable(Place { position, sequence, epoch: mark.id.epoch });
        }
        self.end_group();
    }

    /// Others may see a transaction from now on.
    ///
    /// # Panics
    /// Within a group. As [`Log::end_group_with`].
    pub fn append_commit(&mut self, transaction: TransactionId) {
        assert!(self.group.is_none(), "a unit is committed behind its pieces");
        let position = self.position;
        let offset =
            self.append_mark(&TransactionMark { id: transaction, step: TransactionStep::Commit });
        let sequence = self.sequence_of(offset);
        self.add_unstable(Place { position, sequence, epoch: transaction.epoch });
    }

    /// Whether something was appended to the group under way.
    pub fn has_grouped(&self) -> bool {
        self.group.is_some_and(|group| group.first.is_some())
    }

    /// Whether freed extents wait until transactions are stable.
    pub fn waits_for_transactions(&self) -> bool {
        self.sync.as_ref().is_some_and(|sync| sync.freed.waits_for_transactions())
    }

    /// Whether everything before a position is stable.
    pub fn is_stable(&self, position: Position) -> bool {
        self.unstable.first().is_none_or(|place| place.position >= position)
    }

    /// Whether there are records of transactions that are not known to be stable.
    pub fn has_unstable_transactions(&self) -> bool {
        self.unstable.first().is_some()
    }

    /// Recovery has found records of transactions from this extent on.
    pub(super) fn found_transactions(&mut self, sequence: u64, epoch: u32) {
        self.add_unstable(Place { position: Position::default(), sequence, epoch });
    }

    /// Transactions of lower epochs are stable, and the superblock says so.
    pub(super) fn settle_transactions(&mut self, epoch: u64) {
        let before = self.unstable.places.len();
        self.unstable.settle(epoch);
        self.note_unstable();
        if self.unstable.places.len() < before && self.bytes_dead_unstable() > 0 {
            self.recount_pending_dead();
        }
    }

    /// Whether an extent that was opened with this sequence has no record of a transaction that is
    /// not final, nor do those before it.
    #[inline]
    pub(super) fn is_before_unstable(&self, sequence: u64) -> bool {
        self.unstable.first().is_none_or(|place| sequence < place.sequence)
    }

    /// What is known to be synced, as far as all of it is stable.
    pub(super) fn synced_and_stable(&self) -> Synced {
        let synced = self.sync.as_ref().map_or(Synced::default(), |sync| sync.synced);
        match self.unstable.first() {
            Some(place) if place.sequence < synced.whole_before() => {
                Synced { open: [(place.sequence, 0), synced.open[1]], ..synced }
            }
            _ => synced,
        }
    }

    fn add_unstable(&mut self, place: Place) {
        if self.sync.is_some() {
            self.unstable.add(place);
            self.note_unstable();
        }
    }

    fn note_unstable(&mut self) {
        let stable_to = self.unstable.first().map(|place| place.position);
        if let Some(sync) = &mut self.sync {
            sync.freed.stable_to = stable_to;
        }
    }

    fn sequence_of(&self, offset: PoolOffset) -> u64 {
        self.extents.get(self.extent_of(offset)).sequence
    }

    /// Appends a record of the log's own. It is dead from the beginning.
    fn append_mark(&mut self, mark: &TransactionMark) -> PoolOffset {
        let (kind, tag, value) = mark.to_record();
        let pieces: &[&[u8]] = &[&value];
        let parts = RecordParts { tag, ..RecordParts::new(kind, &[], pieces) };
        self.append_own(&parts)
    }

    /// Appends a record that is dead from the beginning.
    pub(super) fn append_own(&mut self, parts: &RecordParts<'_>) -> PoolOffset {
        debug_assert!(matches!(parts.kind, Kind::Meta | Kind::Prepare | Kind::Commit));
        let (offset, len) = (self.append(parts), parts.bytes() as u64);
        let id = self.extent_of(offset);
        self.extents.get_mut(id).live -= len;
        self.bytes_live -= len;
        offset
    }
}

/// The most bytes that a mark of a transaction takes in a node of so many shards.
pub const fn mark_bytes_max(shards: usize) -> usize {
    record_bytes_max(0, 14 + shards / 8)
}

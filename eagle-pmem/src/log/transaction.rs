//! Transactions in one shard's log: their marks (Prepare and Commit records), and the data that a
//! recovery may still need for them.
//!
//! An *extent* is the log's unit of allocation, and its *sequence* is the number that it gets each
//! time it is opened. A transaction's *epoch* is a number that increases periodically, so that
//! transactions become stable in batches.
//!
//! A transaction is *stable* once it is durable on all shards, so that no crash can roll it back.
//! Until then, a recovery may need its records and the values that they superseded. So everything
//! that discards data stops at the first record of an unstable transaction:
//!
//! - compaction moves no record of that extent or a later one;
//! - an extent that was freed after that record is not reused;
//! - headers of new extents do not claim that the record's extent is fully durable, so a recovery
//!   surveys it.
//!
//! The same holds for a batch that may depend on those of other shards ([`super::batch_order`]).
//!
//! The node determines which transactions are stable, and reports it with
//! [`Log::set_all_shards_durable_epoch`]. The log first writes that to the superblock.

use super::{AppendTarget, Log};
use crate::layout::record_bytes_max;
use crate::offset::{LogPosition, PoolOffset};
use crate::record::{RecordKind, RecordParts};
use crate::sync::SyncPoint;
use crate::transaction::{TransactionId, TransactionMark, TransactionStep};
use std::collections::VecDeque;

/// The start of a series of records of unstable transactions.
#[derive(Clone, Copy, Debug)]
struct UnstableStart {
    /// The log's position before the first record.
    position: LogPosition,
    /// The sequence of its extent.
    sequence: u64,
    /// The highest epoch among their transactions.
    epoch: u64,
}

/// Transactions that are not known to be stable, in log order.
#[derive(Debug, Default)]
pub(super) struct UnstableTransactions {
    starts: VecDeque<UnstableStart>,
}

impl UnstableTransactions {
    fn add(&mut self, start: UnstableStart) {
        match self.starts.back() {
            Some(last) if (last.sequence, last.epoch) == (start.sequence, start.epoch) => {}
            _ => self.starts.push_back(start),
        }
    }

    /// Drops the transactions of lower epochs, which are now stable.
    fn drop_stable(&mut self, epoch: u64) {
        while self.starts.front().is_some_and(|start| start.epoch < epoch) {
            self.starts.pop_front();
        }
    }

    fn first(&self) -> Option<&UnstableStart> {
        self.starts.front()
    }
}

impl Log {
    /// Ends an atomic group of records that is one piece of a transaction. Its records are valid
    /// only if the transaction is complete. An empty piece writes nothing, unless it is the last
    /// one.
    ///
    /// # Panics
    /// If no group is open, or it is nested. Also as [`Log::append`]; holding [`mark_bytes_max`] is
    /// enough.
    pub fn end_transaction_group(&mut self, mark: &TransactionMark) {
        let group = self.open_group.filter(|group| group.nested_depth == 0);
        let group = group.expect("a transaction piece is an outermost group");
        let is_empty = group.first_record.is_none();
        if !is_empty || matches!(mark.step, TransactionStep::Prepare(_)) {
            let offset = self.append_mark(mark);
            let (position, sequence) =
                group.first_record.unwrap_or((group.start_position, self.sequence_of(offset)));
            self.add_unstable(UnstableStart { position, sequence, epoch: mark.id.epoch });
        }
        self.end_group();
    }

    /// Appends the Commit record, after which other clients may see a transaction.
    ///
    /// # Panics
    /// Within a group. As [`Log::end_transaction_group`].
    pub fn append_transaction_commit(&mut self, transaction: TransactionId) {
        assert!(self.open_group.is_none(), "a transaction is committed after its pieces");
        let position = self.position;
        let offset =
            self.append_mark(&TransactionMark { id: transaction, step: TransactionStep::Commit });
        let sequence = self.sequence_of(offset);
        self.add_unstable(UnstableStart { position, sequence, epoch: transaction.epoch });
    }

    /// Whether anything was appended to the current group.
    pub fn group_has_records(&self) -> bool {
        self.open_group.is_some_and(|group| group.first_record.is_some())
    }

    /// Whether freed extents are waiting for transactions to become stable.
    pub fn waits_for_transactions(&self) -> bool {
        self.durability.as_ref().is_some_and(|sync| sync.freed_extents.waits_for_transactions())
    }

    /// Whether everything before a position is stable.
    pub fn is_safe_from_rollback(&self, position: LogPosition) -> bool {
        self.unstable_transactions.first().is_none_or(|start| start.position >= position)
    }

    /// Whether there are records of transactions that are not known to be stable.
    pub fn has_unstable_transactions(&self) -> bool {
        self.unstable_transactions.first().is_some()
    }

    /// Registers the transaction records that recovery found, starting in this extent.
    pub(super) fn add_recovered_unstable(&mut self, sequence: u64, epoch: u64) {
        self.add_unstable(UnstableStart { position: LogPosition::default(), sequence, epoch });
    }

    /// Registers the batch that has just ended, ahead of the transaction records within it.
    #[inline]
    pub(super) fn add_unstable_batch(&mut self, position: LogPosition, epoch: u64) {
        let extent = self.append_cursors[AppendTarget::Appended as usize].extent;
        let mut batch =
            UnstableStart { position, sequence: self.extents.get(extent).sequence, epoch };
        let starts = &mut self.unstable_transactions.starts;
        while let Some(within) = starts.pop_back_if(|start| start.position > position) {
            batch.sequence = batch.sequence.min(within.sequence);
            batch.epoch = batch.epoch.max(within.epoch);
        }
        self.add_unstable(batch);
    }

    /// Called once the superblock durably says that transactions of lower epochs are stable.
    pub(super) fn mark_stable(&mut self, epoch: u64) {
        let before = self.unstable_transactions.starts.len();
        self.unstable_transactions.drop_stable(epoch);
        self.update_stable_position();
        if self.unstable_transactions.starts.len() < before && self.bytes_dead_unstable() > 0 {
            self.recount_pending_dead();
        }
    }

    /// Whether the extent with this sequence, and all before it, have no record of an unstable
    /// transaction.
    #[inline]
    pub(super) fn is_before_unstable(&self, sequence: u64) -> bool {
        self.unstable_transactions.first().is_none_or(|start| sequence < start.sequence)
    }

    /// The sync progress, limited to the stable part of the log.
    pub(super) fn synced_and_stable(&self) -> SyncPoint {
        let synced = self.durability.as_ref().map_or(SyncPoint::default(), |sync| sync.synced);
        match self.unstable_transactions.first() {
            Some(start) if start.sequence < synced.durable_before() => {
                // Reports that extent as the open one, with 0 durable bytes.
                SyncPoint { open_extents: [(start.sequence, 0), synced.open_extents[1]], ..synced }
            }
            _ => synced,
        }
    }

    fn add_unstable(&mut self, start: UnstableStart) {
        if self.durability.is_some() {
            self.unstable_transactions.add(start);
            self.update_stable_position();
        }
    }

    fn update_stable_position(&mut self) {
        let stable_to = self.unstable_transactions.first().map(|start| start.position);
        if let Some(sync) = &mut self.durability {
            sync.freed_extents.transactions_stable_to = stable_to;
        }
    }

    fn sequence_of(&self, offset: PoolOffset) -> u64 {
        self.extents.get(self.extent_of(offset)).sequence
    }

    /// Appends a transaction mark, which is dead from the start.
    fn append_mark(&mut self, mark: &TransactionMark) -> PoolOffset {
        let (kind, tag, value) = mark.to_record();
        let pieces: &[&[u8]] = &[&value];
        let key = mark.record_key();
        let key = key.as_slice().as_flattened();
        let parts = RecordParts { tag, ..RecordParts::new(kind, key, pieces) };
        self.append_internal(&parts)
    }

    /// Appends an internal record, which is dead from the start.
    pub(super) fn append_internal(&mut self, parts: &RecordParts<'_>) -> PoolOffset {
        debug_assert!(matches!(
            parts.kind,
            RecordKind::Meta | RecordKind::Prepare | RecordKind::Commit
        ));
        let (offset, len) = (self.append(parts), parts.bytes() as u64);
        let id = self.extent_of(offset);
        let extent = self.extents.get_mut(id);
        extent.live_bytes -= len;
        extent.death_time_sum += len as f64 * self.bytes_died as f64;
        self.bytes_live -= len;
        self.bytes_died += len;
        offset
    }
}

/// The maximum size of a transaction mark in a node with this many shards.
pub const fn mark_bytes_max(shards: usize) -> usize {
    // The header fields that a mark lacks cover its key.
    record_bytes_max(0, 14 + shards / 8)
}

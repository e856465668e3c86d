//! Crash recovery of multi-shard transactions: decides for all shards of a node together which ones
//! are applied.
//!
//! Each shard supplies the *markers* (Prepare and Commit records) at the end of its log
//! ([`eagle_pmem::TransactionMark`]). A shard writes its part of a transaction in one or more
//! atomic *pieces*, each ended by a Prepare. A transaction is *stable* once it is durable on all
//! shards. Its *epoch* is a number that increases periodically, so that transactions become stable
//! in batches. A crash may have cut off a different tail of each log, so some transactions lack a
//! part:
//!
//! - If no client can have seen the transaction, only its own records are discarded.
//! - If clients may have seen it on a shard, that shard's log is truncated before its `Commit`.
//!   That may remove parts of other transactions, so truncation repeats until nothing changes.
//!
//! The markers also show the *batches* of each log, and those of other shards that they depend on
//! ([`WrittenBatches`]). A log is truncated before a batch if one of those is missing. So no write
//! survives without one that was visible before it, and the result is a state that has existed.
//!
//! Invariants: a log's end never moves forward, and a second call on the result changes nothing.
//!
//! From: Strom and Yemini, "Optimistic Recovery in Distributed Systems", 1985.

use std::collections::{HashMap, HashSet};

use eagle_pmem::{
    BATCH_FORMAT_VERSION, LogPosition, RecoveryVerdict, ShardSet, TransactionId, TransactionMark,
    TransactionStep, WrittenBatches, mark_bytes_max,
};

use crate::shard::{Shard, hash_key};

/// The markers found for a transaction: which shards wrote, and the index of each one's last piece.
#[derive(Default)]
struct FoundMarkers {
    shards: ShardSet,
    last_piece: HashMap<u16, usize>,
}

/// The markers of all shards, grouped by transaction.
struct MarkerTable {
    stable_epoch: u64,
    found: HashMap<TransactionId, FoundMarkers>,
}

impl MarkerTable {
    fn new(stable_epoch: u64, shards: &[Vec<TransactionMark>]) -> Self {
        let mut transactions: HashMap<TransactionId, FoundMarkers> = HashMap::new();
        for (shard, markers) in (0..).zip(shards) {
            for (at, marker) in markers.iter().enumerate() {
                if let TransactionStep::Prepare(writers) = &marker.step {
                    let found = transactions.entry(marker.id).or_default();
                    writers.iter().for_each(|writer| found.shards.insert(writer));
                    found.last_piece.insert(shard, at);
                }
            }
        }
        Self { stable_epoch, found: transactions }
    }

    /// Whether every shard that wrote has its last piece before its log's end.
    fn is_complete(&self, transaction: TransactionId, ends: &[usize]) -> bool {
        if transaction.epoch < self.stable_epoch {
            return true;
        }
        let Some(found) = self.found.get(&transaction) else { return false };
        let is_present = |shard: u16| {
            let end = ends.get(usize::from(shard)).copied().unwrap_or_default();
            found.last_piece.get(&shard).is_some_and(|at| *at < end)
        };
        let mut writers = found.shards.iter().peekable();
        writers.peek().is_some() && writers.all(is_present)
    }
}

/// The epoch and number of the last batch that these markers show to be complete. Damage may hide
/// any batch, and must not take the synced writes of other shards with it.
fn last_batch(markers: &[TransactionMark]) -> Option<(u64, u32)> {
    markers.iter().rev().find_map(|marker| match marker.step {
        TransactionStep::BatchEnd => Some((marker.id.epoch, marker.id.number)),
        TransactionStep::Damage => Some((u64::MAX, u32::MAX)),
        _ => None,
    })
}

/// Keys that are protected from expiry and eviction.
#[derive(Default)]
pub(crate) struct ProtectedKeys {
    covers_all: bool,
    keys: HashSet<u64>,
}

impl ProtectedKeys {
    pub(crate) fn is_empty(&self) -> bool {
        !self.covers_all && self.keys.is_empty()
    }

    pub(crate) fn covers_all(&self) -> bool {
        self.covers_all
    }

    pub(crate) fn has_key(&self, seed: u64, key: &[u8]) -> bool {
        self.covers_all || self.keys.contains(&hash_key(seed, key).hash.raw())
    }
}

/// Decides, for each shard, which of the transactions at the end of its log are applied.
/// Transactions of epochs below `stable_epoch` are known to be complete.
#[must_use]
pub fn decide_transactions(
    stable_epoch: u64,
    shards: &[Vec<TransactionMark>],
) -> Vec<RecoveryVerdict> {
    let transactions = MarkerTable::new(stable_epoch, shards);
    let mut ends: Vec<usize> = shards.iter().map(Vec::len).collect();
    loop {
        let mut has_moved = false;
        let last_batches: Vec<_> =
            shards.iter().zip(&ends).map(|(markers, end)| last_batch(&markers[..*end])).collect();
        let is_kept = |batch: &TransactionId| {
            let last = last_batches.get(usize::from(batch.coordinator)).copied().flatten();
            batch.epoch < stable_epoch || last >= Some((batch.epoch, batch.number))
        };
        for (shard, markers) in shards.iter().enumerate() {
            let is_broken = |marker: &TransactionMark| match &marker.step {
                TransactionStep::Commit => !transactions.is_complete(marker.id, &ends),
                TransactionStep::BatchStart(dependencies) => {
                    marker.id.epoch >= stable_epoch && !dependencies.iter().all(is_kept)
                }
                _ => false,
            };
            if let Some(end) = markers[..ends[shard]].iter().position(is_broken) {
                (ends[shard], has_moved) = (end, true);
            }
        }
        if !has_moved {
            break;
        }
    }
    let verdict = |(markers, end): (&Vec<TransactionMark>, &usize)| {
        let is_discarded = |at: &usize| {
            markers[*at].step.ends_piece() && !transactions.is_complete(markers[*at].id, &ends)
        };
        RecoveryVerdict {
            truncate_before_mark: (*end < markers.len()).then_some(*end),
            discarded_marks: (0..*end).filter(is_discarded).collect(),
        }
    };
    shards.iter().zip(&ends).map(verdict).collect()
}

impl Shard {
    /// The transaction markers that recovery has found and that may not be stable.
    #[must_use]
    pub fn transaction_markers(&self) -> Vec<TransactionMark> {
        self.replay.as_ref().map_or_else(Vec::new, |replay| replay.scan.transaction_marks())
    }

    /// The epoch recorded in the log's file, below which transactions are stable.
    #[must_use]
    pub fn stable_epoch(&self) -> u64 {
        self.log.recorded_stable_epoch()
    }

    /// Whether the recovery has its verdict on transactions.
    #[must_use]
    pub fn has_recovery_verdict(&self) -> bool {
        self.replay.as_ref().is_none_or(|replay| replay.scan.is_decided())
    }

    /// Continues a recovery with the verdict that was decided for all shards of the node.
    pub fn apply_verdict(&mut self, verdict: &RecoveryVerdict) {
        if let Some(replay) = &mut self.replay
            && !replay.scan.is_decided()
        {
            self.log.apply_verdict(&mut replay.scan, verdict);
        }
    }

    /// Starts a piece of a transaction: everything written until [`Shard::end_group`].
    pub fn begin_group(&mut self) {
        self.log.begin_unbounded_group();
    }

    /// Ends the piece. It is atomic with respect to a crash even without a transaction.
    pub fn end_group(&mut self, marker: Option<&TransactionMark>) {
        match marker {
            Some(marker) => self.log.end_transaction_group(marker),
            None => self.log.end_group(),
        }
    }

    /// Whether anything was written in the current piece.
    #[must_use]
    pub fn group_has_records(&self) -> bool {
        self.log.group_has_records()
    }

    /// Appends the `Commit` marker, after which clients may see the transaction on this shard.
    pub fn append_transaction_commit(&mut self, transaction: TransactionId) {
        self.log.append_transaction_commit(transaction);
    }

    /// Makes the log order its batches from now on, if the format limit allows that. See
    /// [`eagle_pmem::Log::order_batches`].
    pub fn order_batches(&mut self, written: &WrittenBatches, shard: u16, epoch: u64) {
        if self.batches_in_epoch().is_none() && self.allows_format(BATCH_FORMAT_VERSION) {
            self.log.order_batches(written, shard, epoch);
        }
    }

    /// See [`eagle_pmem::Log::batches_in_epoch`].
    #[inline]
    #[must_use]
    pub fn batches_in_epoch(&self) -> Option<u32> {
        self.log.batches_in_epoch()
    }

    /// See [`eagle_pmem::Log::set_batch_epoch`].
    pub fn set_batch_epoch(&mut self, epoch: u64) {
        self.log.set_batch_epoch(epoch);
    }

    /// See [`eagle_pmem::Log::end_ordered_batch`].
    #[inline]
    pub fn end_ordered_batch(&mut self) -> Option<LogPosition> {
        self.log.end_ordered_batch()
    }

    /// See [`eagle_pmem::Log::publish_batches`].
    #[inline]
    pub fn publish_batches(&mut self, written: LogPosition, prepare: impl FnOnce(LogPosition)) {
        self.log.publish_batches(written, prepare);
    }

    /// See [`eagle_pmem::Log::withdraw_earlier_batches`].
    pub fn withdraw_earlier_batches(&mut self) {
        self.log.withdraw_earlier_batches();
    }

    /// Holds space for a transaction's markers, and counts its announced `bytes` against later
    /// admissions. Returns false if there is no space; the transaction must then write nothing.
    pub fn reserve_transaction(&mut self, bytes: usize) -> bool {
        self.space.promised_bytes += bytes;
        self.config.is_memory_only || self.log.hold_space(self.markers_bytes())
    }

    /// Undoes that, once the last marker and any `Commit` are written, or if it has failed.
    pub fn release_transaction(&mut self, bytes: usize) {
        self.space.promised_bytes -= bytes;
        if !self.config.is_memory_only {
            self.log.release_held_space(self.markers_bytes());
        }
    }

    /// The size of three markers: one after a command's writes, the last one, and the `Commit`.
    pub(crate) fn markers_bytes(&self) -> usize {
        3 * mark_bytes_max(self.config.shard_count.into())
    }

    /// Protects these keys, given by hash, or all keys from expiry and eviction, because a crash
    /// may roll back their last write.
    pub fn protect_keys(&mut self, covers_all: bool, keys: impl Iterator<Item = u64>) {
        self.eviction_exempt_keys.covers_all = covers_all;
        self.eviction_exempt_keys.keys.clear();
        self.eviction_exempt_keys.keys.extend(keys);
    }

    /// Removes that protection.
    #[inline]
    pub fn unprotect_keys(&mut self) {
        if !self.eviction_exempt_keys.is_empty() {
            self.eviction_exempt_keys = ProtectedKeys::default();
        }
    }

    /// Whether a key is protected from expiry and eviction, or in a slot that another shard owns.
    pub(crate) fn is_exempt_from_eviction(&self, key: &[u8]) -> bool {
        !self.eviction_exempt_keys.is_empty()
            && self.eviction_exempt_keys.has_key(self.config.seed, key)
            || self.is_foreign_key(key)
    }

    /// Whether freed space waits for transactions to become stable.
    #[must_use]
    pub fn waits_for_transactions(&self) -> bool {
        self.log.waits_for_transactions()
    }

    /// Whether much dead or freed space, or any that writers will soon need, waits for
    /// transactions to become stable.
    #[must_use]
    pub fn space_needs_stable_transactions(&self) -> bool {
        self.log.waits_for_transactions()
            && (self.space.is_low || self.has_writers_awaiting_space())
            || self.log.is_defragmenting() && self.log.has_unstable_transactions()
            || self.awaits_stable_transactions()
    }

    /// Records that transactions of lower epochs are durable on all shards, so the records that
    /// only they need may be dropped.
    pub fn set_all_shards_durable_epoch(&mut self, epoch: u64) {
        self.log.set_all_shards_durable_epoch(epoch);
    }

    /// Raises the pool's [`eagle_pmem::Superblock::set_version`] to at least this.
    pub fn raise_set_version(&mut self, set_version: u64) {
        self.log.raise_set_version(set_version);
    }

    /// The set version that is known to be durable.
    #[must_use]
    pub fn synced_set_version(&self) -> u64 {
        self.log.synced_set_version()
    }

    /// Whether there are transactions that are not known to be stable.
    #[must_use]
    pub fn has_unstable_transactions(&self) -> bool {
        self.log.has_unstable_transactions()
    }

    /// Whether no crash can roll back the writes before this position, once they are synced.
    #[must_use]
    pub fn is_safe_from_rollback(&self, position: LogPosition) -> bool {
        self.log.is_safe_from_rollback(position)
    }
}

#[cfg(test)]
mod tests;

//! Crash recovery of multi-shard transactions: decides for all shards of a node together which ones
//! are applied.
//!
//! Each shard supplies the markers at the end of its log ([`eagle_pmem::TransactionMark`]). A crash
//! may have cut off a different tail of each log, so some transactions lack a part:
//!
//! - If no client can have seen the transaction, only its own records are discarded.
//! - If clients may have seen it on a shard, that shard's log is truncated before its `Commit`.
//!   That may remove parts of other transactions, so truncation repeats until nothing changes.
//!
//! Invariants: a log's end never moves forward, and a second call on the result changes nothing.
//!
//! From: Strom and Yemini, "Optimistic Recovery in Distributed Systems", 1985.

use std::collections::{HashMap, HashSet};

use eagle_pmem::{
    ShardSet, TransactionId, TransactionMark, TransactionStep, Verdict, mark_bytes_max,
};

use crate::{
    memory::free_space::PartBytes,
    shard::{Shard, hash_key},
};

/// The markers found for a transaction: which shards wrote, and the index of each one's last piece.
#[derive(Default)]
struct Found {
    shards: ShardSet,
    last: HashMap<u16, usize>,
}

/// The markers of all shards, grouped by transaction.
struct Transactions {
    noted: u64,
    found: HashMap<TransactionId, Found>,
}

impl Transactions {
    fn of(noted: u64, shards: &[Vec<TransactionMark>]) -> Self {
        let mut transactions: HashMap<TransactionId, Found> = HashMap::new();
        for (shard, marks) in (0..).zip(shards) {
            for (at, mark) in marks.iter().enumerate() {
                let found = transactions.entry(mark.id).or_default();
                if let TransactionStep::Prepare(writers) = &mark.step {
                    writers.iter().for_each(|writer| found.shards.insert(writer));
                    found.last.insert(shard, at);
                }
            }
        }
        Self { noted, found: transactions }
    }

    /// Whether every shard that wrote has its last piece before its log's end.
    fn is_whole(&self, transaction: TransactionId, ends: &[usize]) -> bool {
        if u64::from(transaction.epoch) < self.noted {
            return true;
        }
        let found = &self.found[&transaction];
        let is_there = |shard: u16| {
            let end = ends.get(usize::from(shard)).copied().unwrap_or_default();
            found.last.get(&shard).is_some_and(|at| *at < end)
        };
        let mut writers = found.shards.iter().peekable();
        writers.peek().is_some() && writers.all(is_there)
    }
}

/// Keys that are protected from expiry and eviction.
#[derive(Default)]
pub(crate) struct Guard {
    is_everything: bool,
    keys: HashSet<u64>,
}

impl Guard {
    pub(crate) fn is_empty(&self) -> bool {
        !self.is_everything && self.keys.is_empty()
    }

    pub(crate) fn is_everything(&self) -> bool {
        self.is_everything
    }

    pub(crate) fn has_key(&self, seed: u64, key: &[u8]) -> bool {
        self.is_everything || self.keys.contains(&hash_key(seed, key).hash.raw())
    }
}

/// Decides, for each shard, which of the transactions at the end of its log are applied.
/// Transactions of epochs below `noted` are known to be complete.
#[must_use]
pub fn decide(noted: u64, shards: &[Vec<TransactionMark>]) -> Vec<Verdict> {
    let transactions = Transactions::of(noted, shards);
    let mut ends: Vec<usize> = shards.iter().map(Vec::len).collect();
    loop {
        let mut has_moved = false;
        for (shard, marks) in shards.iter().enumerate() {
            let is_broken = |mark: &TransactionMark| {
                mark.step == TransactionStep::Commit && !transactions.is_whole(mark.id, &ends)
            };
            if let Some(end) = marks[..ends[shard]].iter().position(is_broken) {
                (ends[shard], has_moved) = (end, true);
            }
        }
        if !has_moved {
            break;
        }
    }
    let verdict = |(marks, end): (&Vec<TransactionMark>, &usize)| {
        let is_void = |at: &usize| {
            marks[*at].step != TransactionStep::Commit
                && !transactions.is_whole(marks[*at].id, &ends)
        };
        Verdict {
            end: (*end < marks.len()).then_some(*end),
            void: (0..*end).filter(is_void).collect(),
        }
    };
    shards.iter().zip(&ends).map(verdict).collect()
}

impl Shard {
    /// The transaction markers that recovery has found and that may not be stable.
    #[must_use]
    pub fn transaction_marks(&self) -> Vec<TransactionMark> {
        self.replay.as_ref().map_or_else(Vec::new, |replay| replay.scan.marks())
    }

    /// The epoch recorded in the pool, below which transactions are stable.
    #[must_use]
    pub fn noted_stable(&self) -> u64 {
        self.log.noted_stable()
    }

    /// Whether the recovery has its verdict on transactions.
    #[must_use]
    pub fn is_decided(&self) -> bool {
        self.replay.as_ref().is_none_or(|replay| replay.scan.is_decided())
    }

    /// Continues a recovery with the verdict that was decided for all shards of the node.
    pub fn decide(&mut self, verdict: &Verdict) {
        if let Some(replay) = &mut self.replay
            && !replay.scan.is_decided()
        {
            self.log.decide(&mut replay.scan, verdict);
        }
    }

    /// Starts a piece of a transaction: everything written until [`Shard::end_group`].
    pub fn begin_group(&mut self) {
        self.log.begin_group_of_any_size();
    }

    /// Ends the piece. It is atomic with respect to a crash even without a transaction.
    pub fn end_group(&mut self, mark: Option<&TransactionMark>) {
        match mark {
            Some(mark) => self.log.end_group_with(mark),
            None => self.log.end_group(),
        }
    }

    /// Whether anything was written in the current piece.
    #[must_use]
    pub fn has_written_group(&self) -> bool {
        self.log.has_grouped()
    }

    /// Appends the `Commit` marker, after which clients may see the transaction on this shard.
    pub fn append_commit(&mut self, transaction: TransactionId) {
        self.log.append_commit(transaction);
    }

    /// Reserves space for a transaction's markers until [`Shard::free_marks`], and for its
    /// announced writes until [`Shard::free_part`]. Returns the bytes reserved for the writes.
    /// `None` if there is no space; the transaction must then write nothing.
    pub fn reserve_marks(&mut self, part: PartBytes) -> Option<usize> {
        if self.config.in_place {
            return Some(0);
        }
        let marks = self.marks_bytes();
        let fits = self.has_room_for_part(part, marks);
        let kept = if fits && self.keeps_room_for(part) { part.bytes } else { 0 };
        if self.log.promise(marks + kept) {
            return fits.then_some(kept);
        }
        self.log.redeem(kept);
        None
    }

    /// Releases this many bytes of a transaction's reservation, which are written now or never.
    pub fn free_part(&mut self, bytes: usize) {
        self.log.redeem(bytes);
    }

    /// Releases the reservation for markers, once the last marker and any `Commit` are written.
    pub fn free_marks(&mut self) {
        if !self.config.in_place {
            self.log.redeem(self.marks_bytes());
        }
    }

    /// The size of three markers: one after a command's writes, the last one, and the `Commit`.
    pub(crate) fn marks_bytes(&self) -> usize {
        3 * mark_bytes_max(self.config.count.into())
    }

    /// Protects these keys, given by hash, or all keys from expiry and eviction, because a crash
    /// may roll back their last write.
    pub fn guard(&mut self, is_everything: bool, keys: impl Iterator<Item = u64>) {
        self.guard.is_everything = is_everything;
        self.guard.keys.clear();
        self.guard.keys.extend(keys);
    }

    /// Removes that protection.
    pub fn unguard(&mut self) {
        if !self.guard.is_empty() {
            self.guard = Guard::default();
        }
    }

    /// Whether a key is protected from expiry and eviction.
    pub(crate) fn is_guarded(&self, key: &[u8]) -> bool {
        !self.guard.is_empty() && self.guard.has_key(self.config.seed, key) || self.is_away(key)
    }

    /// Whether freed space waits for transactions to become stable.
    #[must_use]
    pub fn waits_for_transactions(&self) -> bool {
        self.log.waits_for_transactions()
    }

    /// Whether writers will soon run out of space because dead or freed space waits for
    /// transactions to become stable.
    #[must_use]
    pub fn lacks_room_for_transactions(&self) -> bool {
        self.log.waits_for_transactions()
            && (self.compactor.is_low() || self.compactor.is_nearly_full() || self.is_awaited())
            || self.awaits_stable_transactions()
    }

    /// Records that transactions of lower epochs are durable on all shards, so the records that
    /// only they need may be dropped.
    pub fn note_stable(&mut self, epoch: u64) {
        self.log.note_stable(epoch);
    }

    /// Whether there are transactions that are not known to be stable.
    #[must_use]
    pub fn has_unstable_transactions(&self) -> bool {
        self.log.has_unstable_transactions()
    }

    /// Whether no crash can roll back the writes before this position, once they are synced.
    #[must_use]
    pub fn is_stable(&self, position: eagle_pmem::Position) -> bool {
        self.log.is_stable(position)
    }
}

#[cfg(test)]
mod tests;

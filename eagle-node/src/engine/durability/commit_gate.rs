//! The commit gate tracks how far a core's log is durable, and which keys have writes that are not
//! durable yet. [`crate::core::connection::replies`] holds replies back until they are.
//!
//! ```text
//!  positions   synced            written           started         now
//!  ───────────────┼─────────────────┼─────────────────┼──────────────┼──▶
//!  keys changed   │ syncing │ unsynced │    writing    │     next     │    one filter of key hashes each
//! ```
//!
//! There are two levels of durability ([`DurabilityLevel`]): *written* bytes survive a process
//! crash, and *synced* bytes survive a power loss. A *commit* closes the records since the last one
//! into a batch, and writes it. One commit and one sync are in flight at a time. Later writes join
//! the next one (group commit).
//!
//! The reply to a write waits for the position after its records, at the level that its connection
//! requires. A read also waits if it exposes a write below that level, including a deletion. Small
//! Bloom filters of key hashes detect this. A false positive only makes a reply wait for a commit
//! that happens anyway.
//!
//! A transaction's writes do not count as synced until it is *stable*, which means that no crash
//! can roll it back. Other clients can see them after the unlock, although another shard may not
//! have synced its part. The core learns which transactions are stable at the end of a *sync
//! round*, in which it waits for the syncs of other shards (`engine::durability::sync_round`).
//! The same holds for any write that follows an unsynced one of another shard.
//!
//! In a cluster, replies also wait until all in-sync replicas have the data that they expose
//! ([`crate::engine::replication::replica_gate`]).
//!
//! On persistent memory a commit needs no I/O, so replies need no positions. Instead the core
//! commits before any reply or message leaves it (`ShardEngine::commit_before_output`). Until then
//! all keys count as dirty.
//!
//! A failed write or sync is permanent: the log never advances past it, and the gate refuses writes
//! from then on.

use eagle_pmem::LogPosition;
use eagle_shard::shard::Shard;

use crate::engine::replication::replica_gate::ReplicaGate;

/// The bits per filter; each key sets three. With 50 keys per commit, about one read in 50,000
/// waits needlessly; with 1600 keys, one in 200.
const FILTER_BITS: usize = 1 << 15;
/// A filter with at most this many keys is merged and cleared key by key, not word by word.
const LISTED_KEYS_MAX: usize = 48;

/// How the gate learns that a commit is done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommitMode {
    /// There is no persistence, and replies promise nothing.
    Volatile,
    /// Each commit is durable at once, on persistent memory.
    Immediate,
    /// The runtime or the simulator reports it with `CoreEvent::StorageDone`.
    Reported,
}

impl CommitMode {
    /// The mode of a shard's pool.
    #[must_use]
    pub fn of(shard: &Shard) -> Self {
        match shard.commits_immediately() {
            true if shard.persistence_domain().is_dax() => Self::Immediate,
            true => Self::Volatile,
            false => Self::Reported,
        }
    }
}

/// A level of durability.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DurabilityLevel {
    /// The operating system has the data, so it survives a process crash.
    Written,
    /// The storage device has the data, so it survives a power loss.
    Synced,
}

/// The condition for sending a reply: the log is durable at this level up to this position, the
/// replicas have acknowledged this replication batch, and this sync round has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DurablePosition {
    /// The log position that must be reached.
    pub position: LogPosition,
    /// The required level.
    pub level: DurabilityLevel,
    /// The numbered batch of the replication stream that all in-sync replicas must have at that
    /// level; 0 for none.
    pub replica_batch: u64,
    /// The sync round that covers what the reply exposes of other shards; 0 for none.
    pub sync_round: u64,
}

impl DurablePosition {
    /// A condition that needs no replicas.
    #[must_use]
    pub fn new(position: LogPosition, level: DurabilityLevel) -> Self {
        Self { position, level, replica_batch: 0, sync_round: 0 }
    }

    /// A condition that only needs replicas.
    #[must_use]
    pub fn replica_batch(replica_batch: u64) -> Self {
        Self { replica_batch, ..Self::new(LogPosition::from_raw(0), DurabilityLevel::Written) }
    }

    /// Whether this condition implies the other.
    #[must_use]
    pub fn covers(self, other: Self) -> bool {
        self.position >= other.position
            && self.level >= other.level
            && self.replica_batch >= other.replica_batch
            && self.sync_round >= other.sync_round
    }

    /// The condition that implies this one and another of the same log.
    #[inline]
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        Self {
            position: self.position.max(other.position),
            level: self.level.max(other.level),
            replica_batch: self.replica_batch.max(other.replica_batch),
            sync_round: self.sync_round.max(other.sync_round),
        }
    }
}

/// How far a log is written, synced and replicated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DurableWatermarks {
    /// Everything before it is written.
    pub written: LogPosition,
    /// Everything before it is synced; never beyond `written`.
    pub synced: LogPosition,
    /// All in-sync replicas have the replication batches up to this number.
    pub replica_batch: u64,
    /// They have also served the sync requests of the batches up to this number.
    pub synced_replica_batch: u64,
    /// The last sync round that has ended.
    pub sync_round: u64,
}

impl DurableWatermarks {
    /// With the same position for both levels.
    #[must_use]
    pub fn all_at(position: LogPosition) -> Self {
        Self {
            written: position,
            synced: position,
            replica_batch: u64::MAX,
            synced_replica_batch: u64::MAX,
            sync_round: 0,
        }
    }

    /// The position at this level.
    #[must_use]
    pub fn at(self, level: DurabilityLevel) -> LogPosition {
        match level {
            DurabilityLevel::Written => self.written,
            DurabilityLevel::Synced => self.synced,
        }
    }

    /// Whether the replicas have reached this durable position.
    #[inline]
    #[must_use]
    pub fn is_replicated(self, durable_position: DurablePosition) -> bool {
        let reached = match durable_position.level {
            DurabilityLevel::Written => self.replica_batch,
            DurabilityLevel::Synced => self.synced_replica_batch,
        };
        durable_position.replica_batch <= reached
    }

    /// Whether the log has reached this durable position.
    #[inline]
    #[must_use]
    pub fn covers(self, durable_position: DurablePosition) -> bool {
        durable_position.position <= self.at(durable_position.level)
            && self.is_replicated(durable_position)
            && durable_position.sync_round <= self.sync_round
    }
}

/// A Bloom filter of key hashes.
#[derive(Debug)]
pub(crate) struct KeyFilter {
    words: Box<[u64; FILTER_BITS / 64]>,
    /// Whether any key may have changed (by `FLUSHALL`, for instance).
    matches_all: bool,
    has_keys: bool,
    /// The first hashes that were set, and an upper bound on the number of all.
    listed: [u64; LISTED_KEYS_MAX],
    count: usize,
}

impl Default for KeyFilter {
    fn default() -> Self {
        let (words, listed) = (Box::new([0; FILTER_BITS / 64]), [0; LISTED_KEYS_MAX]);
        Self { words, matches_all: false, has_keys: false, listed, count: 0 }
    }
}

impl KeyFilter {
    /// The index of a key's word, and its bits there. One word costs one cache miss at most.
    fn bits(hash: u64) -> (usize, u64) {
        let bit = |shift: u32| 1 << ((hash >> shift) % 64);
        (hash as usize % FILTER_BITS / 64, bit(0) | bit(32) | bit(38))
    }

    pub(crate) fn set(&mut self, hash: u64) {
        let (word, bits) = Self::bits(hash);
        self.words[word] |= bits;
        if let Some(entry) = self.listed.get_mut(self.count) {
            *entry = hash;
        }
        self.count = self.count.saturating_add(1);
        self.has_keys = true;
    }

    /// Makes it match every key.
    pub(crate) fn set_all(&mut self) {
        (self.matches_all, self.has_keys) = (true, true);
    }

    /// Whether it is not empty.
    pub(crate) fn has_keys(&self) -> bool {
        self.has_keys
    }

    pub(crate) fn may_contain(&self, hash: u64) -> bool {
        let (word, bits) = Self::bits(hash);
        self.matches_all || self.has_keys && self.words[word] & bits == bits
    }

    pub(crate) fn clear(&mut self) {
        if self.has_keys {
            match self.listed.get(..self.count) {
                Some(hashes) => hashes.iter().for_each(|hash| self.words[Self::bits(*hash).0] = 0),
                None => self.words.fill(0),
            }
            (self.has_keys, self.matches_all, self.count) = (false, false, 0);
        }
    }

    /// Adds the keys of another filter.
    fn add(&mut self, other: &Self) {
        if other.has_keys {
            if let Some(hashes) = other.listed.get(..other.count) {
                hashes.iter().for_each(|hash| self.set(*hash));
            } else {
                self.words
                    .iter_mut()
                    .zip(other.words.iter())
                    .for_each(|(word, more)| *word |= more);
                self.count = usize::MAX;
            }
            self.matches_all |= other.matches_all;
            self.has_keys = true;
        }
    }

    /// Moves the keys of another filter into this one.
    fn drain_from(&mut self, other: &mut Self) {
        if self.has_keys {
            self.add(other);
            other.clear();
        } else {
            std::mem::swap(self, other);
        }
    }
}

/// The durable positions of a core's log, and the keys whose changes are not durable.
#[derive(Debug)]
pub struct CommitGate {
    mode: CommitMode,
    watermarks: DurableWatermarks,
    /// The end of the commit whose writes are in flight.
    writing: Option<LogPosition>,
    /// The position that the sync in flight covers.
    syncing: Option<LogPosition>,
    has_failed: bool,
    /// Keys changed since the last commit started.
    uncommitted_keys: KeyFilter,
    /// Keys changed by the commit whose writes are in flight.
    being_written: KeyFilter,
    /// Keys changed by commits that are written but not covered by a sync yet.
    unsynced: KeyFilter,
    /// Keys changed by commits that the sync in flight covers.
    being_synced: KeyFilter,
    /// The log position of the first unlocked transaction that is not stable: among those before
    /// the current sync round, and among later ones.
    unstable_from: [Option<LogPosition>; 2],
    /// The keys of these transactions, and of the synced writes that follow them.
    unstable_keys: [KeyFilter; 2],
    /// The last sync round that has begun.
    sync_round: u64,
    /// Tracks the acknowledgements of replicas.
    pub replicas: ReplicaGate,
}

impl CommitGate {
    /// A gate at `position`, with nothing in flight.
    #[must_use]
    pub fn new(mode: CommitMode, position: LogPosition) -> Self {
        Self {
            mode,
            watermarks: DurableWatermarks::all_at(position),
            writing: None,
            syncing: None,
            has_failed: false,
            uncommitted_keys: KeyFilter::default(),
            being_written: KeyFilter::default(),
            unsynced: KeyFilter::default(),
            being_synced: KeyFilter::default(),
            unstable_from: [None; 2],
            unstable_keys: [KeyFilter::default(), KeyFilter::default()],
            sync_round: 0,
            replicas: ReplicaGate::default(),
        }
    }

    /// Whether replies ever have to wait.
    #[inline]
    #[must_use]
    pub fn may_hold_replies(&self) -> bool {
        self.commits_need_file_io() || self.replicas.is_on()
    }

    /// Whether commit completions are reported to the gate.
    #[inline]
    #[must_use]
    pub fn commits_need_file_io(&self) -> bool {
        self.mode == CommitMode::Reported
    }

    /// The positions that replies are checked against: how far the log is replicated, and durable
    /// regardless of what happens to other shards.
    #[inline]
    #[must_use]
    pub fn watermarks(&self) -> DurableWatermarks {
        let reached = DurableWatermarks {
            replica_batch: self.replicas.acked_batch(),
            synced_replica_batch: self.replicas.synced_batch(),
            ..self.watermarks
        };
        match self.first_unstable() {
            None => reached,
            Some(position) => {
                let synced = self.watermarks.synced.min(position);
                DurableWatermarks { synced, ..reached }
            }
        }
    }

    /// How far this shard's log is written and synced.
    #[inline]
    #[must_use]
    pub fn storage_watermarks(&self) -> DurableWatermarks {
        self.watermarks
    }

    /// How far this shard's log is synced.
    #[inline]
    #[must_use]
    pub fn synced_to(&self) -> LogPosition {
        self.watermarks.synced
    }

    fn first_unstable(&self) -> Option<LogPosition> {
        match self.unstable_from {
            [Some(earlier), Some(later)] => Some(earlier.min(later)),
            [earlier, later] => earlier.or(later),
        }
    }

    /// Whether a reply that waits for this position also waits for the end of a sync round.
    #[must_use]
    pub fn needs_sync_round(&self, position: LogPosition) -> bool {
        self.first_unstable().is_some_and(|first| position > first)
    }

    /// Records that a transaction's keys were unlocked. `position` is the end of the log before its
    /// commit record. With [`DurabilityLevel::Synced`] it was already synced on all shards, so it
    /// is stable.
    pub fn record_unlock(
        &mut self,
        position: LogPosition,
        level: DurabilityLevel,
        keys: &[u64],
        is_all_keys: bool,
    ) {
        if !self.commits_need_file_io() || level == DurabilityLevel::Synced {
            return;
        }
        self.unstable_from[1].get_or_insert(position);
        keys.iter().for_each(|hash| self.unstable_keys[1].set(*hash));
        self.unstable_keys[1].matches_all |= is_all_keys;
        self.unstable_keys[1].has_keys = true;
    }

    /// Records that the log from `position` on depends on writes of other shards.
    #[inline]
    pub(crate) fn record_dependency(&mut self, position: LogPosition) {
        let first = self.unstable_from[1].get_or_insert(position);
        *first = position.min(*first);
    }

    /// Adds a key to those of the next [`Self::record_unlock`] at [`DurabilityLevel::Written`].
    #[inline]
    pub(crate) fn mark_unstable(&mut self, hash: u64) {
        if self.commits_need_file_io() {
            self.unstable_keys[1].set(hash);
        }
    }

    /// The number of the sync round that begins next.
    #[must_use]
    pub fn next_sync_round(&self) -> u64 {
        self.sync_round + 1
    }

    /// Whether a sync round has begun and not ended.
    #[must_use]
    pub fn is_in_sync_round(&self) -> bool {
        self.sync_round > self.watermarks.sync_round
    }

    /// Starts a sync round. The transactions that have released their locks are stable when it
    /// ends.
    pub fn begin_sync_round(&mut self) {
        self.sync_round += 1;
        self.unstable_from[0] = self.unstable_from[0].or(self.unstable_from[1].take());
        let [first, second] = &mut self.unstable_keys;
        first.drain_from(second);
    }

    /// Ends the sync round.
    pub fn end_sync_round(&mut self) {
        self.watermarks.sync_round = self.sync_round;
        self.unstable_from[0] = None;
        self.unstable_keys[0].clear();
    }

    /// Whether a write or sync has failed. Writes are then refused permanently.
    #[inline]
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.has_failed
    }

    /// Records a write to a key.
    pub fn mark_dirty(&mut self, hash: u64) {
        self.replicas.mark_dirty(Some(hash));
        match self.mode {
            CommitMode::Reported => self.uncommitted_keys.set(hash),
            CommitMode::Immediate => self.uncommitted_keys.set_all(),
            CommitMode::Volatile => {}
        }
    }

    /// Records a write that may affect any key.
    #[inline]
    pub fn mark_all_dirty(&mut self) {
        self.replicas.mark_dirty(None);
        if self.mode != CommitMode::Volatile {
            self.uncommitted_keys.set_all();
        }
    }

    /// The position that a read of this key must wait for, if it has writes below `level`.
    /// `log_end` is the end of the log.
    #[must_use]
    pub fn dirty_position(
        &self,
        hash: u64,
        level: DurabilityLevel,
        log_end: LogPosition,
    ) -> Option<LogPosition> {
        self.latest_dirty(level, log_end, |filter| filter.may_contain(hash))
    }

    /// The position that a read of all keys must wait for, if any has writes below `level`.
    /// `log_end` is the end of the log.
    #[must_use]
    pub fn any_dirty_position(
        &self,
        level: DurabilityLevel,
        log_end: LogPosition,
    ) -> Option<LogPosition> {
        self.latest_dirty(level, log_end, |filter| filter.has_keys)
    }

    fn latest_dirty(
        &self,
        level: DurabilityLevel,
        log_end: LogPosition,
        is_in: impl Fn(&KeyFilter) -> bool,
    ) -> Option<LogPosition> {
        if is_in(&self.uncommitted_keys)
            || level == DurabilityLevel::Synced && self.unstable_keys.iter().any(&is_in)
        {
            return Some(log_end);
        }
        if is_in(&self.being_written) {
            // After a failure no commit is in flight, and the log never reaches the position of the
            // last one.
            return Some(self.writing.unwrap_or(log_end));
        }
        if level == DurabilityLevel::Written {
            return None;
        }
        if is_in(&self.unsynced) {
            return Some(self.watermarks.written);
        }
        is_in(&self.being_synced).then(|| self.syncing.unwrap_or(self.watermarks.written))
    }

    /// Whether any write is below this level.
    #[inline]
    #[must_use]
    pub fn is_dirty(&self, level: DurabilityLevel) -> bool {
        let is_any = |filters: &[&KeyFilter]| filters.iter().any(|filter| filter.has_keys);
        let [first, second] = &self.unstable_keys;
        is_any(&[&self.uncommitted_keys, &self.being_written])
            || level == DurabilityLevel::Synced
                && is_any(&[&self.unsynced, &self.being_synced, first, second])
    }

    /// Whether a commit may start. Only one is in flight at a time, and none after a failure.
    #[must_use]
    pub fn can_commit(&self) -> bool {
        self.writing.is_none() && !self.has_failed
    }

    /// Starts a commit up to `position`, in a log that ends at `log_end`. The commit may include
    /// the bytes in between, but they only count as durable after a later commit.
    pub fn begin_commit(&mut self, position: LogPosition, log_end: LogPosition) {
        debug_assert!(self.can_commit());
        if position > self.watermarks.written {
            self.writing = Some(position);
            if position == log_end {
                std::mem::swap(&mut self.being_written, &mut self.uncommitted_keys);
            } else {
                self.being_written.add(&self.uncommitted_keys);
            }
        }
    }

    /// Records a commit without file I/O, which is complete at once.
    #[inline]
    pub(crate) fn finish_immediate_commit(&mut self, position: LogPosition) {
        (self.watermarks.written, self.watermarks.synced) = (position, position);
        self.uncommitted_keys.clear();
    }

    /// Completes the write of the commit in flight.
    pub fn finish_write(&mut self) {
        self.watermarks.written =
            self.writing.take().expect("the commit reported is the one in flight");
        self.unsynced.drain_from(&mut self.being_written);
    }

    /// Starts a sync, which covers everything written so far.
    pub fn begin_sync(&mut self) {
        debug_assert!(self.syncing.is_none(), "one sync is in flight at a time");
        self.syncing = Some(self.watermarks.written);
        std::mem::swap(&mut self.being_synced, &mut self.unsynced);
    }

    /// Completes the sync in flight.
    pub fn finish_sync(&mut self) {
        self.watermarks.synced =
            self.syncing.take().expect("the sync reported is the one in flight");
        // Recovery would roll back what follows an unstable transaction together with it.
        let is_passed = |from: &Option<_>| from.is_some_and(|from| from < self.watermarks.synced);
        match self.unstable_from.iter().rposition(is_passed) {
            Some(round) => self.unstable_keys[round].drain_from(&mut self.being_synced),
            None => self.being_synced.clear(),
        }
    }

    /// Makes replies wait from now on, although commits were immediate. The keys of uncommitted
    /// writes are unknown then.
    pub(crate) fn end_immediate_commits(&mut self) {
        self.mode = CommitMode::Reported;
        self.uncommitted_keys.set_all();
    }

    /// Records that the write or sync in flight has failed.
    pub fn fail(&mut self) {
        self.has_failed = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(raw: u64) -> LogPosition {
        LogPosition::from_raw(raw)
    }

    #[test]
    fn key_is_dirty_until_its_own_commit_completes() {
        // A key written during a commit is cleared by the next commit, not by that one.
        let mut gate = CommitGate::new(CommitMode::Reported, at(0));
        let dirty_at =
            |gate: &CommitGate, hash| gate.dirty_position(hash, DurabilityLevel::Written, at(99));
        gate.mark_dirty(1);
        gate.begin_commit(at(10), at(10));
        gate.mark_dirty(2);
        assert_eq!([1, 2, 3].map(|hash| dirty_at(&gate, hash)), [Some(at(10)), Some(at(99)), None]);
        gate.finish_write();
        assert_eq!([1, 2].map(|hash| dirty_at(&gate, hash)), [None, Some(at(99))]);
        gate.begin_commit(at(20), at(20));
        gate.finish_write();
        assert!(!gate.is_dirty(DurabilityLevel::Written) && gate.is_dirty(DurabilityLevel::Synced));
    }

    #[test]
    fn key_is_dirty_until_a_commit_covers_it() {
        // The first commit ends before the write. The second makes it durable.
        let mut gate = CommitGate::new(CommitMode::Reported, at(0));
        gate.mark_dirty(1);
        gate.begin_commit(at(5), at(10));
        assert_eq!(gate.dirty_position(1, DurabilityLevel::Written, at(10)), Some(at(10)));
        gate.finish_write();
        assert_eq!(gate.dirty_position(1, DurabilityLevel::Written, at(10)), Some(at(10)));
        gate.begin_commit(at(10), at(10));
        gate.finish_write();
        assert_eq!(gate.dirty_position(1, DurabilityLevel::Written, at(10)), None);
    }

    #[test]
    fn a_written_key_is_synced_by_a_sync_that_began_afterwards() {
        // One commit precedes the sync and one overlaps it. The first is covered by this sync, the
        // second by the next.
        let mut gate = CommitGate::new(CommitMode::Reported, at(0));
        let dirty_at =
            |gate: &CommitGate, hash| gate.dirty_position(hash, DurabilityLevel::Synced, at(99));
        gate.mark_dirty(1);
        gate.begin_commit(at(10), at(10));
        gate.finish_write();
        assert_eq!(dirty_at(&gate, 1), Some(at(10)));
        gate.begin_sync();
        gate.mark_dirty(2);
        gate.begin_commit(at(20), at(20));
        gate.finish_write();
        assert_eq!([1, 2].map(|hash| dirty_at(&gate, hash)), [Some(at(10)), Some(at(20))]);
        gate.finish_sync();
        assert_eq!([1, 2].map(|hash| dirty_at(&gate, hash)), [None, Some(at(20))]);
        assert_eq!(
            gate.watermarks(),
            DurableWatermarks { written: at(20), ..DurableWatermarks::all_at(at(10)) }
        );
        gate.begin_sync();
        gate.finish_sync();
        assert!(!gate.is_dirty(DurabilityLevel::Synced));
        assert_eq!(gate.watermarks(), DurableWatermarks::all_at(at(20)));
    }

    #[test]
    fn a_synced_write_after_an_unstable_transaction_is_dirty_until_the_round_ends() {
        // The transaction has another key, but a rollback would take both.
        let mut gate = CommitGate::new(CommitMode::Reported, at(0));
        gate.record_unlock(at(5), DurabilityLevel::Written, &[1], false);
        gate.mark_dirty(2);
        gate.begin_commit(at(10), at(10));
        gate.finish_write();
        gate.begin_sync();
        gate.finish_sync();
        gate.begin_sync_round();
        assert_eq!(gate.dirty_position(2, DurabilityLevel::Synced, at(10)), Some(at(10)));
        gate.end_sync_round();
        assert!(!gate.is_dirty(DurabilityLevel::Synced));
    }

    #[test]
    fn a_filter_keeps_its_keys_whether_it_lists_them_or_not() {
        // Both filters are reused, with sizes on either side of the list's.
        let (mut rng, [mut from, mut to]) =
            (fastrand::Rng::with_seed(1), [0; 2].map(|_| KeyFilter::default()));
        for _ in 0..200 {
            let hashes: Vec<u64> = (0..rng.usize(..50)).map(|_| rng.u64(..)).collect();
            let (first, second) = hashes.split_at(rng.usize(..=hashes.len()));
            first.iter().for_each(|hash| to.set(*hash));
            second.iter().for_each(|hash| from.set(*hash));
            to.drain_from(&mut from);
            assert!(hashes.iter().all(|hash| to.may_contain(*hash)));
            to.clear();
            assert!(from.words.iter().chain(to.words.iter()).all(|word| *word == 0));
        }
    }

    #[test]
    fn a_failure_is_final() {
        // Nothing commits afterwards, and the keys that were being written stay dirty.
        let mut gate = CommitGate::new(CommitMode::Reported, at(0));
        gate.mark_dirty(1);
        gate.begin_commit(at(10), at(10));
        gate.fail();
        assert!(
            gate.has_failed()
                && !gate.can_commit()
                && gate.dirty_position(1, DurabilityLevel::Written, at(10)).is_some()
        );
        assert_eq!(gate.watermarks(), DurableWatermarks::all_at(at(0)));
    }
}

//! The commit gate tracks how far a core's log is durable, and which keys have writes that are not
//! durable yet. [`crate::core::connection::replies`] holds replies back until they are.
//!
//! ```text
//!  positions   synced            written           started         now
//!  ───────────────┼─────────────────┼─────────────────┼──────────────┼──▶
//!  keys changed   │ syncing │ unsynced │    writing    │     next     │    one filter of key hashes each
//! ```
//!
//! There are two levels of durability ([`Level`]): *written* bytes survive a process crash, and
//! *synced* bytes survive a power loss. One commit and one sync are in flight at a time. Later
//! writes join the next one (group commit).
//!
//! The reply to a write waits for the position after its records, at the level that its connection
//! requires. A read also waits if it exposes a write below that level, including a deletion. Small
//! Bloom filters of key hashes detect this. A false positive only makes a reply wait for a commit
//! that happens anyway.
//!
//! A transaction's writes do not count as synced until it is *stable*, which means that no crash
//! can roll it back. Other clients can see them after the unlock, although another shard may not
//! have synced its part. The core learns which transactions are stable at the end of an epoch
//! (`core::transaction::epoch`).
//!
//! In a cluster, replies also wait until all in-sync replicas have the data that they expose
//! ([`crate::core::replication::replica_gate`]).
//!
//! A failed write or sync is permanent: the log never advances past it, and the gate refuses writes
//! from then on.

use eagle_pmem::Position;

use crate::core::replication::replica_gate::CopyGate;

/// The bits per filter; each key sets two. With 50 keys per commit, one read in 100,000 waits
/// needlessly; with 1600 keys, one in 100.
const BITS: usize = 1 << 15;

/// How the gate learns that a commit is done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommitMode {
    /// No report is needed, and replies are sent immediately. Either each commit is durable at once
    /// (persistent memory), or there is no pool and replies promise nothing.
    Immediate,
    /// The runtime or the simulator reports it with `Event::Stored`.
    Reported,
}

/// A level of durability.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// The operating system has the data, so it survives a process crash.
    Written,
    /// The storage device has the data, so it survives a power loss.
    Synced,
}

/// The condition for sending a reply: the log is durable at this level up to this position, and the
/// replicas have acknowledged this replication batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DurablePosition {
    /// The log position that must be reached.
    pub position: Position,
    /// The required level.
    pub level: Level,
    /// The replication batch that all in-sync replicas must have; 0 for none.
    pub copied: u64,
}

impl DurablePosition {
    /// A condition that needs no replicas.
    #[must_use]
    pub fn new(position: Position, level: Level) -> Self {
        Self { position, level, copied: 0 }
    }

    /// A condition that only needs replicas.
    #[must_use]
    pub fn copied(copied: u64) -> Self {
        Self { copied, ..Self::new(Position::from_raw(0), Level::Written) }
    }

    /// Whether this condition implies the other.
    #[must_use]
    pub fn covers(self, other: Self) -> bool {
        self.position >= other.position && self.level >= other.level && self.copied >= other.copied
    }
}

/// How far a log is written, synced and replicated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reached {
    /// Everything before it is written.
    pub written: Position,
    /// Everything before it is synced; never beyond `written`.
    pub synced: Position,
    /// All in-sync replicas have the replication batches up to this number.
    pub copied: u64,
}

impl Reached {
    /// With the same position for both levels.
    #[must_use]
    pub fn all(position: Position) -> Self {
        Self { written: position, synced: position, copied: u64::MAX }
    }

    /// The position at this level.
    #[must_use]
    pub fn at(self, level: Level) -> Position {
        match level {
            Level::Written => self.written,
            Level::Synced => self.synced,
        }
    }

    /// Whether the log has reached this durable position.
    #[inline]
    #[must_use]
    pub fn covers(self, durable_position: DurablePosition) -> bool {
        durable_position.position <= self.at(durable_position.level)
            && durable_position.copied <= self.copied
    }
}

/// A Bloom filter of key hashes.
#[derive(Debug)]
pub(crate) struct Filter {
    words: Box<[u64; BITS / 64]>,
    /// Whether any key may have changed (by `FLUSHALL`, for instance).
    all: bool,
    any: bool,
}

impl Filter {
    pub(crate) fn new() -> Self {
        Self { words: Box::new([0; BITS / 64]), all: false, any: false }
    }

    fn bits(hash: u64) -> [usize; 2] {
        [hash as usize % BITS, (hash >> 32) as usize % BITS]
    }

    pub(crate) fn set(&mut self, hash: u64) {
        for bit in Self::bits(hash) {
            self.words[bit / 64] |= 1 << (bit % 64);
        }
        self.any = true;
    }

    /// Makes it match every key.
    pub(crate) fn set_all(&mut self) {
        (self.all, self.any) = (true, true);
    }

    /// Whether it is not empty.
    pub(crate) fn any(&self) -> bool {
        self.any
    }

    pub(crate) fn has(&self, hash: u64) -> bool {
        self.all
            || self.any
                && Self::bits(hash).iter().all(|bit| self.words[bit / 64] >> (bit % 64) & 1 == 1)
    }

    pub(crate) fn clear(&mut self) {
        if self.any {
            self.words.fill(0);
            self.any = false;
            self.all = false;
        }
    }

    /// Adds the keys of another filter.
    fn add(&mut self, other: &Self) {
        if other.any {
            for (word, more) in self.words.iter_mut().zip(other.words.iter()) {
                *word |= more;
            }
            self.all |= other.all;
            self.any = true;
        }
    }

    /// Moves the keys of another filter into this one.
    fn absorb(&mut self, other: &mut Self) {
        if self.any {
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
    reached: Reached,
    /// The end of the commit whose writes are in flight.
    writing: Option<Position>,
    /// The position that the sync in flight covers.
    syncing: Option<Position>,
    failed: bool,
    /// Keys changed since the last commit started.
    next: Filter,
    /// Keys changed by the commit whose writes are in flight.
    current: Filter,
    /// Keys changed by commits that are written but not covered by a sync yet.
    unsynced: Filter,
    /// Keys changed by commits that the sync in flight covers.
    in_sync: Filter,
    /// The log position of the first unlocked transaction that is not stable: among those before
    /// the current epoch, and among later ones.
    held_back: [Option<Position>; 2],
    /// The keys of these transactions.
    unlocked: [Filter; 2],
    /// Tracks the acknowledgements of replicas.
    pub copies: CopyGate,
}

impl CommitGate {
    /// A gate at `position`, with nothing in flight.
    #[must_use]
    pub fn new(mode: CommitMode, position: Position) -> Self {
        Self {
            mode,
            reached: Reached::all(position),
            writing: None,
            syncing: None,
            failed: false,
            next: Filter::new(),
            current: Filter::new(),
            unsynced: Filter::new(),
            in_sync: Filter::new(),
            held_back: [None; 2],
            unlocked: [Filter::new(), Filter::new()],
            copies: CopyGate::default(),
        }
    }

    /// Whether replies ever have to wait.
    #[inline]
    #[must_use]
    pub fn waits(&self) -> bool {
        self.is_reported() || self.copies.is_on()
    }

    /// Whether commit completions are reported to the gate.
    #[inline]
    #[must_use]
    pub fn is_reported(&self) -> bool {
        self.mode == CommitMode::Reported
    }

    /// The positions that replies are checked against: how far the log is replicated, and durable
    /// regardless of what happens to other shards.
    #[inline]
    #[must_use]
    pub fn reached(&self) -> Reached {
        let copied = self.copies.kept();
        match self.first_held_back() {
            None => Reached { copied, ..self.reached },
            Some(position) => {
                let synced = self.reached.synced.min(position);
                Reached { synced, copied, ..self.reached }
            }
        }
    }

    /// How far this shard's log is written and synced.
    #[inline]
    #[must_use]
    pub fn on_storage(&self) -> Reached {
        self.reached
    }

    /// How far this shard's log is synced.
    #[inline]
    #[must_use]
    pub fn synced_to(&self) -> Position {
        self.reached.synced
    }

    fn first_held_back(&self) -> Option<Position> {
        self.held_back[0].or(self.held_back[1])
    }

    /// Whether a reply that waits for this position also waits for the end of an epoch.
    #[must_use]
    pub fn is_held_back(&self, position: Position) -> bool {
        self.first_held_back().is_some_and(|first| position > first && self.reached.synced > first)
    }

    /// Records that a transaction's keys were unlocked. `position` is the end of the log before its
    /// commit record. With [`Level::Synced`] it was already synced on all shards, so it is stable.
    pub fn unlocked(
        &mut self,
        position: Position,
        level: Level,
        keys: &[u64],
        is_everything: bool,
    ) {
        if self.mode == CommitMode::Immediate || level == Level::Synced {
            return;
        }
        self.held_back[1].get_or_insert(position);
        keys.iter().for_each(|hash| self.unlocked[1].set(*hash));
        self.unlocked[1].all |= is_everything;
        self.unlocked[1].any = true;
    }

    /// Starts an epoch. The transactions unlocked so far are stable when it ends.
    pub fn begin_epoch(&mut self) {
        self.held_back[0] = self.held_back[0].or(self.held_back[1].take());
        let [first, second] = &mut self.unlocked;
        first.absorb(second);
    }

    /// Ends the epoch.
    pub fn end_epoch(&mut self) {
        self.held_back[0] = None;
        self.unlocked[0].clear();
    }

    /// Whether a write or sync has failed. Writes are then refused permanently.
    #[inline]
    #[must_use]
    pub fn failed(&self) -> bool {
        self.failed
    }

    /// Records a write to a key.
    pub fn wrote(&mut self, hash: u64) {
        self.copies.wrote(Some(hash));
        if self.is_reported() {
            self.next.set(hash);
        }
    }

    /// Records a write that may affect any key.
    pub fn wrote_all(&mut self) {
        self.copies.wrote(None);
        if self.is_reported() {
            self.next.set_all();
        }
    }

    /// The position that a read of this key must wait for, if it has writes below `level`. `now` is
    /// the end of the log.
    #[must_use]
    pub fn shows(&self, hash: u64, level: Level, now: Position) -> Option<Position> {
        self.latest(level, now, |filter| filter.has(hash))
    }

    /// The position that a read of all keys must wait for, if any has writes below `level`. `now`
    /// is the end of the log.
    #[must_use]
    pub fn shows_any(&self, level: Level, now: Position) -> Option<Position> {
        self.latest(level, now, |filter| filter.any)
    }

    fn latest(
        &self,
        level: Level,
        now: Position,
        is_in: impl Fn(&Filter) -> bool,
    ) -> Option<Position> {
        if is_in(&self.next) || level == Level::Synced && self.unlocked.iter().any(&is_in) {
            return Some(now);
        }
        if is_in(&self.current) {
            // After a failure no commit is in flight, and the log never reaches the position of the
            // last one.
            return Some(self.writing.unwrap_or(now));
        }
        if level == Level::Written {
            return None;
        }
        if is_in(&self.unsynced) {
            return Some(self.reached.written);
        }
        is_in(&self.in_sync).then(|| self.syncing.unwrap_or(self.reached.written))
    }

    /// Whether any write is below this level.
    #[inline]
    #[must_use]
    pub fn dirty(&self, level: Level) -> bool {
        let is_any = |filters: &[&Filter]| filters.iter().any(|filter| filter.any);
        let [first, second] = &self.unlocked;
        is_any(&[&self.next, &self.current])
            || level == Level::Synced && is_any(&[&self.unsynced, &self.in_sync, first, second])
    }

    /// Whether a commit may start. Only one is in flight at a time, and none after a failure.
    #[must_use]
    pub fn ready(&self) -> bool {
        self.writing.is_none() && !self.failed
    }

    /// Starts a commit up to `position`, in a log that ends at `now`. The commit may include the
    /// bytes in between, but they only count as durable after a later commit. In `Immediate` mode
    /// the commit completes at once.
    pub fn begin(&mut self, position: Position, now: Position) {
        debug_assert!(self.ready());
        if self.mode == CommitMode::Immediate {
            self.reached = Reached::all(position);
            return;
        }
        if position > self.reached.written {
            self.writing = Some(position);
            if position == now {
                std::mem::swap(&mut self.current, &mut self.next);
            } else {
                self.current.add(&self.next);
            }
        }
    }

    /// Completes the write of the commit in flight.
    pub fn written(&mut self) {
        self.reached.written =
            self.writing.take().expect("the commit reported is the one in flight");
        self.unsynced.absorb(&mut self.current);
    }

    /// Starts a sync, which covers everything written so far.
    pub fn begin_sync(&mut self) {
        debug_assert!(self.syncing.is_none(), "one sync is in flight at a time");
        self.syncing = Some(self.reached.written);
        std::mem::swap(&mut self.in_sync, &mut self.unsynced);
    }

    /// Completes the sync in flight.
    pub fn synced(&mut self) {
        self.reached.synced = self.syncing.take().expect("the sync reported is the one in flight");
        self.in_sync.clear();
    }

    /// Records that the write or sync in flight has failed.
    pub fn fail(&mut self) {
        self.failed = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(raw: u64) -> Position {
        Position::from_raw(raw)
    }

    #[test]
    fn a_written_key_is_shown_until_its_own_commit_is_done() {
        // A key written during a commit is cleared by the next commit, not by that one.
        let mut gate = CommitGate::new(CommitMode::Reported, at(0));
        let shows = |gate: &CommitGate, hash| gate.shows(hash, Level::Written, at(99));
        gate.wrote(1);
        gate.begin(at(10), at(10));
        gate.wrote(2);
        assert_eq!([1, 2, 3].map(|hash| shows(&gate, hash)), [Some(at(10)), Some(at(99)), None]);
        gate.written();
        assert_eq!([1, 2].map(|hash| shows(&gate, hash)), [None, Some(at(99))]);
        gate.begin(at(20), at(20));
        gate.written();
        assert!(!gate.dirty(Level::Written) && gate.dirty(Level::Synced));
    }

    #[test]
    fn a_key_is_shown_until_the_commit_that_promises_it() {
        // The first commit ends before the write. The second makes it durable.
        let mut gate = CommitGate::new(CommitMode::Reported, at(0));
        gate.wrote(1);
        gate.begin(at(5), at(10));
        assert_eq!(gate.shows(1, Level::Written, at(10)), Some(at(10)));
        gate.written();
        assert_eq!(gate.shows(1, Level::Written, at(10)), Some(at(10)));
        gate.begin(at(10), at(10));
        gate.written();
        assert_eq!(gate.shows(1, Level::Written, at(10)), None);
    }

    #[test]
    fn a_written_key_is_synced_by_a_sync_that_began_afterwards() {
        // One commit precedes the sync and one overlaps it. The first is covered by this sync, the
        // second by the next.
        let mut gate = CommitGate::new(CommitMode::Reported, at(0));
        let shows = |gate: &CommitGate, hash| gate.shows(hash, Level::Synced, at(99));
        gate.wrote(1);
        gate.begin(at(10), at(10));
        gate.written();
        assert_eq!(shows(&gate, 1), Some(at(10)));
        gate.begin_sync();
        gate.wrote(2);
        gate.begin(at(20), at(20));
        gate.written();
        assert_eq!([1, 2].map(|hash| shows(&gate, hash)), [Some(at(10)), Some(at(20))]);
        gate.synced();
        assert_eq!([1, 2].map(|hash| shows(&gate, hash)), [None, Some(at(20))]);
        assert_eq!(gate.reached(), Reached { written: at(20), ..Reached::all(at(10)) });
        gate.begin_sync();
        gate.synced();
        assert!(!gate.dirty(Level::Synced));
        assert_eq!(gate.reached(), Reached::all(at(20)));
    }

    #[test]
    fn a_failure_is_final() {
        // Nothing commits afterwards, and the keys that were being written stay dirty.
        let mut gate = CommitGate::new(CommitMode::Reported, at(0));
        gate.wrote(1);
        gate.begin(at(10), at(10));
        gate.fail();
        assert!(gate.failed() && !gate.ready() && gate.shows(1, Level::Written, at(10)).is_some());
        assert_eq!(gate.reached(), Reached::all(at(0)));
    }
}

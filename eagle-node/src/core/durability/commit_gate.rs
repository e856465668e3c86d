//! The commit gate of a core knows how far the log is durable, and which keys show writes that are
//! not. Until then [`crate::core::connection::replies`] keeps the replies back.
//!
//! ```text
//!  positions   synced            written            begun          now
//!  ───────────────┼─────────────────┼─────────────────┼──────────────┼──▶
//!  keys changed   │ syncing │ unsynced │    writing    │     next     │    a filter of key hashes each
//! ```
//!
//! There are two levels of durability ([`Level`]): *written* bytes survive the process, *synced*
//! bytes the loss of power. The writes of one commit and one sync are in flight at a time; later
//! writes join the next.
//!
//! A reply to a write waits for the position behind its records, at the level that its connection
//! asks for. A reply also depends on the writes that it shows. A read waits as well if it shows a
//! write below that level, or the absence of a key that was deleted. Small filters of key hashes
//! decide this. A false hit only makes a reply wait for a commit that comes anyway.
//!
//! The writes of a transaction do not count as synced before the transaction is stable: no crash
//! can take it back any more. Other clients may have seen them since the unlock,
//! and another shard may not have synced its part. At the end of an epoch the core knows which
//! transactions are stable (`core::transaction::epoch`).
//!
//! In a cluster, replies also wait until all replicas in sync have what they show
//! ([`crate::core::replication::replica_gate`]).
//!
//! A failed write or sync is final: the log never reaches positions behind it, and the gate refuses
//! from then on.

use eagle_pmem::Position;

use crate::core::replication::replica_gate::CopyGate;

/// Bits of a filter. A key sets two. With 50 keys a commit, one read in 100,000 waits without need;
/// with 1600 keys, one in 100.
const BITS: usize = 1 << 15;

/// How the gate learns that a commit is done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommitMode {
    /// No report is needed. Each commit is durable at once (the pool is persistent memory), or
    /// there is no pool and replies promise nothing. Replies leave at once.
    Immediate,
    /// The runtime or the simulator reports it by `Event::Stored`.
    Reported,
}

/// A level of durability.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// The operating system has it: it survives the end of the process.
    Written,
    /// The storage device has it: it survives the loss of power.
    Synced,
}

/// The condition for a reply to leave: the log is durable at this level up to this position, and
/// replicas have a part of the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DurablePosition {
    /// Up to where.
    pub position: Position,
    /// How durable.
    pub level: Level,
    /// The number of the part that all replicas in sync must have; 0: none.
    pub copied: u64,
}

impl DurablePosition {
    /// A condition that needs no replicas.
    #[must_use]
    pub fn new(position: Position, level: Level) -> Self {
        Self { position, level, copied: 0 }
    }

    /// A condition that needs replicas alone.
    #[must_use]
    pub fn copied(copied: u64) -> Self {
        Self { copied, ..Self::new(Position::from_raw(0), Level::Written) }
    }

    /// Whether the other condition holds, too, when this one does.
    #[must_use]
    pub fn covers(self, other: Self) -> bool {
        self.position >= other.position && self.level >= other.level && self.copied >= other.copied
    }
}

/// How far a log is written and synced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reached {
    /// Everything before it is written.
    pub written: Position,
    /// Everything before it is synced; never beyond `written`.
    pub synced: Position,
    /// All replicas in sync have the parts of the stream up to this number.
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

/// A set of key hashes that may say yes for others.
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

    /// Any key may be in it.
    pub(crate) fn set_all(&mut self) {
        (self.all, self.any) = (true, true);
    }

    /// Whether any key is in it.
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

    /// Takes over the keys of another filter, which is empty then.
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
    /// What the sync in flight covers.
    syncing: Option<Position>,
    failed: bool,
    /// Keys changed since the last commit began.
    next: Filter,
    /// Keys changed by the commit whose writes are in flight.
    current: Filter,
    /// Keys changed by commits that are written, and that no sync covers yet.
    unsynced: Filter,
    /// Keys changed by commits that the sync in flight covers.
    in_sync: Filter,
    /// Where the first transaction was unlocked that is not stable: of those from before the
    /// present epoch, and of later ones.
    held_back: [Option<Position>; 2],
    /// The keys of these transactions.
    unlocked: [Filter; 2],
    /// What replicas have.
    pub copies: CopyGate,
}

impl CommitGate {
    /// A gate at `position`, nothing in flight.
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

    /// Whether replies have to wait at all.
    #[inline]
    #[must_use]
    pub fn waits(&self) -> bool {
        self.is_reported() || self.copies.is_on()
    }

    /// Whether the gate is told when a commit is done.
    #[inline]
    #[must_use]
    pub fn is_reported(&self) -> bool {
        self.mode == CommitMode::Reported
    }

    /// Up to where the log is durable, whatever happens to other shards, and what replicas have.
    /// Replies wait for this.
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

    /// Up to where this shard's log is written and synced.
    #[inline]
    #[must_use]
    pub fn on_storage(&self) -> Reached {
        self.reached
    }

    /// Up to where this shard's log is synced.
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

    /// The keys of a transaction are unlocked. `position` is the end of the log before its commit
    /// record. With [`Level::Synced`] the transaction was synced on all shards before, so it is
    /// stable.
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

    /// An epoch begins: transactions that were unlocked until now are stable when it is over.
    pub fn begin_epoch(&mut self) {
        self.held_back[0] = self.held_back[0].or(self.held_back[1].take());
        let [first, second] = &mut self.unlocked;
        first.absorb(second);
    }

    /// The epoch is over.
    pub fn end_epoch(&mut self) {
        self.held_back[0] = None;
        self.unlocked[0].clear();
    }

    /// Whether a write or sync has failed: writers are refused for good.
    #[inline]
    #[must_use]
    pub fn failed(&self) -> bool {
        self.failed
    }

    /// A key was written.
    pub fn wrote(&mut self, hash: u64) {
        self.copies.wrote(Some(hash));
        if self.is_reported() {
            self.next.set(hash);
        }
    }

    /// Any key may have been written.
    pub fn wrote_all(&mut self) {
        self.copies.wrote(None);
        if self.is_reported() {
            self.next.set_all();
        }
    }

    /// Up to where a reader of this key sees writes that are not as durable as `level`; `now` is
    /// the end of the log.
    #[must_use]
    pub fn shows(&self, hash: u64, level: Level, now: Position) -> Option<Position> {
        self.latest(level, now, |filter| filter.has(hash))
    }

    /// Up to where a reader of all keys sees writes that are not as durable as `level`; `now` is
    /// the end of the log.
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

    /// Whether any write is not as durable as this.
    #[inline]
    #[must_use]
    pub fn dirty(&self, level: Level) -> bool {
        let is_any = |filters: &[&Filter]| filters.iter().any(|filter| filter.any);
        let [first, second] = &self.unlocked;
        is_any(&[&self.next, &self.current])
            || level == Level::Synced && is_any(&[&self.unsynced, &self.in_sync, first, second])
    }

    /// Whether a commit may begin. One is in flight at a time, none after a failure.
    #[must_use]
    pub fn ready(&self) -> bool {
        self.writing.is_none() && !self.failed
    }

    /// A commit up to `position` begins, of a log that ends at `now`. What lies between may be part
    /// of the commit, but only a later commit makes it durable for replies. In `Immediate` mode the
    /// commit is done.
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

    /// The commit in flight is written.
    pub fn written(&mut self) {
        self.reached.written =
            self.writing.take().expect("the commit reported is the one in flight");
        self.unsynced.absorb(&mut self.current);
    }

    /// A sync begins: it covers what is written.
    pub fn begin_sync(&mut self) {
        debug_assert!(self.syncing.is_none(), "one sync is in flight at a time");
        self.syncing = Some(self.reached.written);
        std::mem::swap(&mut self.in_sync, &mut self.unsynced);
    }

    /// The sync in flight is done.
    pub fn synced(&mut self) {
        self.reached.synced = self.syncing.take().expect("the sync reported is the one in flight");
        self.in_sync.clear();
    }

    /// The write or sync in flight has failed.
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
        // Written during a commit: that commit does not clear it, the next one does.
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
        // The first commit stops short of what was written: the second makes it durable.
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
        // One commit before the sync began, one during it: the first is synced by it, the second by
        // the next.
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
        // Nothing commits after it, and what was being written stays shown.
        let mut gate = CommitGate::new(CommitMode::Reported, at(0));
        gate.wrote(1);
        gate.begin(at(10), at(10));
        gate.fail();
        assert!(gate.failed() && !gate.ready() && gate.shows(1, Level::Written, at(10)).is_some());
        assert_eq!(gate.reached(), Reached::all(at(0)));
    }
}

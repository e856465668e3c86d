//! Writers wait for pool space or for memory that is on its way ([`crate::core::admission`]).
//!
//! ```text
//!  a writer finds no room ─▶ all writers of this shard wait, readers go on ─▶ room ─▶ the writers go on
//! ```
//!
//! | they wait for | until | at most |
//! | --- | --- | --- |
//! | the space of evicted or overwritten values | it is synced | 10 s, in a cache 60 s; then they are refused |
//! | space that a snapshot keeps | the snapshot ends | 5 s, or 1 s if the data fills half of the pool; then the snapshot fails |
//! | memory | other shards have evicted, or dead records can be compacted | 1 s; then those that wait go on |
//!
//! Deletes wait as well, if a full disk has no room for them yet: after a start it comes with the
//! first syncs.
//!
//! They wait as if a reader had locked all keys ([`crate::core::locks::table`]), so the requests of
//! each client stay in order.

use ahash::AHashMap;
use eagle_shard::memory::free_space::PartBytes;

use crate::{
    core::{Core, blocked::table::Until, dispatch::context::RequestContext, rpc::events::ClientId},
    origin::Now,
};

/// Writers wait no longer than this, in microseconds. Then they are refused.
const WAIT_US_MAX: u64 = 10_000_000;
/// The same in a cache. Its room comes for certain, unless the disk or a transaction hangs.
const CACHE_US_MAX: u64 = 60_000_000;
/// The same while a delete waits for room, and others with it.
const FREE_US_MAX: u64 = 3_000_000;
/// Writers wait no longer than this for memory. Then they exceed the limit.
const MEMORY_US_MAX: u64 = 1_000_000;
/// Writers wait no longer than this for a snapshot, if the pool is large enough for one, and if it
/// is not.
const SNAPSHOT_US_MAX: u64 = 5_000_000;
const SNAPSHOT_US_MIN: u64 = 1_000_000;
/// How often the core checks: other cores and the snapshot's thread send no event.
const POLL_US: u64 = 2_000;

/// The wait of a shard's writers.
#[derive(Debug, Default)]
pub(crate) struct Space {
    /// Since when they wait, monotonic microseconds.
    since_us: Option<u64>,
    /// They have waited in vain, and no writer has had to wait since.
    is_hopeless: bool,
    /// They have waited long enough for memory, and go on in this turn.
    is_overdue: bool,
    /// When the core checks next, while they wait.
    poll_us: u64,
    /// The part of a transaction that was admitted last is refused for `maxmemory`.
    pub(crate) is_part_refused: bool,
    /// Bytes that are kept for what transactions will write here.
    kept: AHashMap<ClientId, usize>,
}

impl Space {
    /// Whether a command that finds no room may wait for some.
    #[inline]
    pub(crate) const fn may_come(&self) -> bool {
        !self.is_hopeless
    }

    /// When the core wants a turn, monotonic microseconds.
    pub(crate) fn due_us(&self) -> Option<u64> {
        self.since_us.map(|_| self.poll_us)
    }

    /// Keeps room for what the transaction of a client will write.
    pub(crate) fn keep(&mut self, by: ClientId, bytes: usize) {
        if bytes > 0 {
            *self.kept.entry(by).or_default() += bytes;
        }
    }

    /// Whether room is kept for any transaction.
    #[inline]
    pub(crate) fn is_kept(&self) -> bool {
        !self.kept.is_empty()
    }

    /// Takes so many of the bytes that are kept for a client, or all that are left.
    pub(crate) fn take_kept(&mut self, by: ClientId, bytes: usize) -> usize {
        let Some(kept) = self.kept.get_mut(&by) else { return 0 };
        let taken = bytes.min(*kept);
        *kept -= taken;
        if *kept == 0 {
            self.kept.remove(&by);
        }
        taken
    }

    /// How many locks on all keys make writers wait. Keys may be evicted all the same.
    pub(crate) fn locks(&self) -> u32 {
        u32::from(self.since_us.is_some())
    }
}

impl Core {
    /// Whether the command that was just refused is to wait, and all writers with it.
    pub(crate) fn waits_for_space(&mut self, now: Now) -> bool {
        let waits = self.shard.refused_for_now();
        self.stop_writers_if(waits, now)
    }

    /// Whether a part of a transaction is to wait for space before its keys are locked, and all
    /// writers with it.
    pub(crate) fn waits_for_pool(&mut self, part: PartBytes, now: Now) -> bool {
        let waits = self.ongoing.space.may_come() && self.shard.lacks_room_for_now(part);
        self.stop_writers_if(waits, now)
    }

    /// Whether a write is to wait until other shards have evicted, and all writers with it.
    #[inline]
    pub(crate) fn waits_for_memory(&mut self, now: Now) -> bool {
        self.shard.awaits_memory() && {
            let waits = !self.ongoing.space.is_overdue && !self.shard.has_arrived();
            self.stop_writers_if(waits, now)
        }
    }

    /// A command of a transaction may use the room that was kept for it from now on, until
    /// `is_promised` is unset.
    pub(crate) fn use_kept_room(&mut self, by: ClientId, context: &RequestContext<'_>) {
        let written = PartBytes::by_key(context.terms.spec, context.args);
        let bytes = written.map(|part| part.bytes).sum();
        let kept = self.ongoing.space.take_kept(by, bytes);
        self.shard.free_part(kept);
        self.shard.is_promised = kept > 0;
    }

    /// Makes all writers wait, if `waits`. Returns that.
    fn stop_writers_if(&mut self, waits: bool, now: Now) -> bool {
        if waits && self.ongoing.space.since_us.is_none() {
            let space = &mut self.ongoing.space;
            (space.since_us, space.poll_us) = (Some(now.mono_us), now.mono_us);
            self.ongoing.locks.lock_everything(false);
            self.shard.keep_waiting(true);
        }
        waits
    }

    /// Lets writers wait if there is hardly any room, and go on if there is some, or will be none.
    pub(crate) fn tend_space(&mut self, now: Now) {
        let is_stuck = self.draining || self.why_nothing_is_written().is_some();
        self.ongoing.space.is_overdue = false;
        let Some(since_us) = self.ongoing.space.since_us else {
            let is_out = !is_stuck && self.shard.is_out_of_space();
            let waits = is_out && self.ongoing.space.may_come()
                || !is_stuck && self.shard.has_compaction_backlog();
            self.stop_writers_if(waits, now);
            self.ongoing.space.is_hopeless &= is_out;
            return;
        };
        let waited_us = now.mono_us.saturating_sub(since_us);
        self.look_for_room();
        let lacks_space = self.ongoing.space.may_come() && self.shard.awaits_space();
        let lacks_memory = self.shard.awaits_memory() || self.shard.has_compaction_backlog();
        let waits = lacks_space && self.may_wait_longer_for_space(waited_us)
            || lacks_memory && waited_us < MEMORY_US_MAX;
        let is_paused = self.ongoing.pause.now().is_some();
        if waits && !is_stuck {
            // A pause is acknowledged only after the writes that wait here.
            self.shard.evicts = !is_paused || !self.ongoing.pause.is_still();
            return self.poll_for_room(now);
        }
        let space = &mut self.ongoing.space;
        space.is_hopeless |= lacks_space || is_stuck;
        (space.since_us, space.is_overdue) = (None, lacks_memory);
        self.shard.evicts = !is_paused;
        self.shard.keep_waiting(false);
        self.ongoing.parked.pass_on(Until::Space, Until::NextTurn);
        self.ongoing.locks.unlock_everything(false);
        self.serve_unlocked(now);
        self.serve_waiting(now);
    }

    /// Whether writers that have waited so long for pool space wait on. A snapshot that is in their
    /// way gets less time.
    fn may_wait_longer_for_space(&self, waited_us: u64) -> bool {
        let frees = self.shard.waits_to_free();
        let spares_snapshot = !frees && self.shard.has_room_for_snapshot();
        if waited_us >= if spares_snapshot { SNAPSHOT_US_MAX } else { SNAPSHOT_US_MIN } {
            self.shard.recall_snapshot();
        }
        let most_us = match frees {
            _ if self.shard.will_evict() => CACHE_US_MAX,
            true => FREE_US_MAX,
            false => WAIT_US_MAX,
        };
        waited_us < most_us
    }

    /// Keeps this core and the others at work for the writers that wait.
    fn poll_for_room(&mut self, now: Now) {
        if now.mono_us >= self.ongoing.space.poll_us {
            self.ongoing.space.poll_us = now.mono_us + POLL_US;
            self.background_due = true;
            self.note_need_for_others();
        }
    }
}

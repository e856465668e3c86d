//! Write stalls: writers wait for memory, or for space in the pool (the shard's log file), that is
//! about to be freed ([`crate::engine::admission`]), or for a sync that is overdue.
//!
//! ```text
//!  a writer finds no space ─▶ the shard's writers wait, readers continue ─▶ space is freed ─▶ writers resume
//! ```
//!
//! | they wait for | until | at most |
//! | --- | --- | --- |
//! | disk space | the pool has grown, or dead space is compacted and synced | 60 s, in case the disk or a transaction hangs |
//! | space that a snapshot pins | the snapshot ends | 5 s, or 1 s if the data fills half of the pool; then the snapshot fails |
//! | memory, or `pool-size-max` | other shards have evicted | 1 s; then they proceed anyway |
//! | the physical budget | the node is within it | 1 s, or 5 s at the hard limit (`engine::memory_pressure`) |
//! | a sync that is overdue | no unsynced write is five seconds old | no limit (`engine::durability::sync_lag`) |
//! | with tiering: memory, or compaction | data has moved to the disk, or compaction has caught up | 1 s; the same |
//!
//! Writers wait as if a reader had locked all keys ([`crate::engine::locks`]), so each
//! client's requests stay in order.

use eagle_shard::{
    error::Error,
    memory::{
        admission::{Admission, WriteRefusal},
        write_size::{SpaceClass, WriteSize},
    },
    shard::Shard,
};

use crate::{engine::ShardEngine, origin::TurnTime};

/// Maximum stall for pool space, in microseconds. Writers then run if they fit.
const SPACE_WAIT_US_MAX: u64 = 60_000_000;
/// Maximum stall for memory. Writers then exceed the limit.
const MEMORY_WAIT_US_MAX: u64 = 1_000_000;
/// Maximum stall for a snapshot: the first if the pool is large enough for one, the second if not.
const SNAPSHOT_WAIT_US_LONG: u64 = 5_000_000;
const SNAPSHOT_WAIT_US_SHORT: u64 = 1_000_000;
/// The polling interval, since other cores and the snapshot thread send no event.
const POLL_US: u64 = 2_000;

/// The write stall state of a shard.
#[derive(Debug, Default)]
pub(crate) struct WriteStall {
    /// When the stall started, in monotonic microseconds.
    since_us: Option<u64>,
    /// What held for the waiting write when a stall ended in this event loop turn. `Waits` means
    /// that it has timed out.
    last_verdict: Option<Admission>,
    /// The stall for memory has timed out, so writers proceed in this event loop turn.
    has_timed_out: bool,
    /// The time of the next poll during a stall.
    poll_us: u64,
}

impl ShardEngine {
    /// When the core must next check the stall of its writers, if there is one.
    #[inline]
    pub(crate) fn stall_deadline_us(&self) -> Option<u64> {
        self.write_stall.since_us.map(|_| self.write_stall.poll_us)
    }

    /// Whether a command that has lacked this space should wait for it. If so, stalls all writers.
    pub(super) fn waits_for_space(&mut self, write: WriteSize, now: TurnTime) -> bool {
        // A failed attempt leaves dead records, for which it must not wait again and again.
        let was_refused =
            self.write_stall.last_verdict == Some(Admission::Refused(WriteRefusal::Space));
        (write.class == SpaceClass::Removes || !was_refused)
            && self.admit_to_pool(write, now) == Admission::Waits
    }

    /// The same for a slice of an offloaded command that has failed with this error.
    pub(crate) fn waits_after_error(&mut self, error: &Error, now: TurnTime) -> bool {
        self.shard.note_failure(error);
        self.shard.take_shortage().is_some_and(|write| self.waits_for_space(write, now))
    }

    /// Decides whether the pool has space for a write. If it has to wait, stalls all writers.
    pub(crate) fn admit_to_pool(&mut self, write: WriteSize, now: TurnTime) -> Admission {
        if self.write_stall.last_verdict == Some(Admission::Waits)
            || self.shard.has_incoming_string()
        {
            return if self.shard.has_space_for(write) {
                Admission::Runs
            } else {
                Admission::Refused(WriteRefusal::Space)
            };
        }
        let verdict = self.shard.admit_to_pool(write);
        self.stall_writers_if(verdict == Admission::Waits, now);
        verdict
    }

    /// Whether a write must wait for other shards to evict. If so, stalls all writers.
    #[inline]
    pub(crate) fn waits_for_memory(&mut self, now: TurnTime) -> bool {
        self.shard.awaits_memory() && {
            let waits = !self.write_stall.has_timed_out && !self.shard.has_incoming_string();
            self.stall_writers_if(waits, now)
        }
    }

    /// Stalls all writers from the next turn on, if the node exceeds its physical budget.
    #[inline]
    pub(super) fn stall_for_physical_memory(&mut self, now: TurnTime) {
        if self.pressure.stalls_writers() && !self.draining && self.storage_error().is_none() {
            self.stall_writers_if(true, now);
        }
    }

    /// Stalls all writers if `waits`. Returns `waits`.
    pub(super) fn stall_writers_if(&mut self, waits: bool, now: TurnTime) -> bool {
        if waits && self.write_stall.since_us.is_none() {
            let space = &mut self.write_stall;
            (space.since_us, space.poll_us) = (Some(now.mono_us), now.mono_us);
            // `false`: a shared lock, which only stops writers. Without a holder, keys are evicted.
            self.locks.lock_all_keys(None, false);
            self.shard.set_writers_waiting(true);
        }
        waits
    }

    /// Starts a stall when tiering is far behind. Ends it when there is space again, or none
    /// can be freed, and returns true then. `is_quiescent`: the client pause is acknowledged.
    pub(crate) fn update_write_stall(
        &mut self,
        is_paused: bool,
        is_quiescent: bool,
        now: TurnTime,
    ) -> bool {
        // No space is freed during shutdown, or while the log cannot be written.
        let is_stuck = self.draining || self.storage_error().is_some();
        (self.write_stall.has_timed_out, self.write_stall.last_verdict) = (false, None);
        let Some(since_us) = self.write_stall.since_us else {
            self.stall_writers_if(!is_stuck && self.shard.has_tiering_backlog(), now);
            return false;
        };
        let waited_us = now.mono_us.saturating_sub(since_us);
        self.refresh_headroom();
        let verdict = self.shard.awaited_verdict();
        let lacks_memory = self.shard.awaits_memory() || self.shard.has_tiering_backlog();
        let waits = verdict == Admission::Waits
            && may_wait_longer_for_space(&self.shard, waited_us)
            || lacks_memory && waited_us < MEMORY_WAIT_US_MAX
            || self.awaits_physical_memory(waited_us);
        if waits && !is_stuck || self.is_sync_lag_excessive() {
            // A pause is acknowledged only after the writes that wait here.
            self.shard.eviction_enabled = !is_paused || !is_quiescent;
            self.poll_for_space(now);
            return false;
        }
        let space = &mut self.write_stall;
        space.last_verdict = Some(verdict);
        (space.since_us, space.has_timed_out) = (None, lacks_memory);
        self.shard.eviction_enabled = !is_paused;
        self.shard.set_writers_waiting(false);
        self.locks.unlock_all_keys(None, false);
        true
    }

    /// Triggers background work on this core and the others, to free space for the stalled writers.
    fn poll_for_space(&mut self, now: TurnTime) {
        if now.mono_us >= self.write_stall.poll_us {
            self.write_stall.poll_us = now.mono_us + POLL_US;
            self.background_due = true;
            self.request_remote_eviction();
        }
    }
}

/// Whether writers should continue to wait for pool space after `waited_us`. A snapshot that
/// pins the space is aborted earlier.
fn may_wait_longer_for_space(shard: &Shard, waited_us: u64) -> bool {
    let spares_snapshot = shard.has_space_for_snapshot();
    if waited_us >= if spares_snapshot { SNAPSHOT_WAIT_US_LONG } else { SNAPSHOT_WAIT_US_SHORT } {
        shard.abort_snapshot_for_space();
    }
    waited_us < SPACE_WAIT_US_MAX
}

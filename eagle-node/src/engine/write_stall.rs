//! Write stalls: writers wait for memory, or for space in the pool (the shard's log file), that is
//! about to be freed ([`crate::engine::admission`]).
//!
//! ```text
//!  a writer finds no space ─▶ the shard's writers wait, readers continue ─▶ space is freed ─▶ writers resume
//! ```
//!
//! | they wait for | until | at most |
//! | --- | --- | --- |
//! | the space of evicted or overwritten values | it is synced | 10 s, in a cache or a replica 60 s; then they are refused |
//! | space that a snapshot pins | the snapshot ends | 5 s, or 1 s if the data fills half of the pool; then the snapshot fails |
//! | memory | other shards have evicted, or dead records can be compacted | 1 s; then they proceed anyway |
//! | with tiering: memory, or compaction | data has moved to the disk, or compaction has caught up | 1 s; the same |
//!
//! Deletes also wait if a full disk has no space for them yet. After startup, the first syncs free
//! it.
//!
//! Writers wait as if a reader had locked all keys ([`crate::engine::locks`]), so each
//! client's requests stay in order.

use ahash::AHashMap;
use eagle_shard::{
    memory::free_space::{SpaceAccess, WriteSize},
    shard::Shard,
};

use crate::{
    engine::{
        ShardEngine,
        request::{ReplyUse, RequestContext, RequestMeta, RequestScope},
    },
    origin::{ClientId, TurnTime},
};

/// Maximum stall for pool space, in microseconds. Writers are then refused.
const SPACE_WAIT_US_MAX: u64 = 10_000_000;
/// The maximum for a cache (a shard that can evict keys) or a replica, where space is certain to be
/// freed unless the disk or a transaction hangs.
const CACHE_WAIT_US_MAX: u64 = 60_000_000;
/// The maximum while a delete is among the stalled writes.
const DELETE_WAIT_US_MAX: u64 = 3_000_000;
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
    /// The last stall freed no space, and no writer has had to wait since.
    was_futile: bool,
    /// The stall for memory has timed out, so writers proceed in this event loop turn.
    has_timed_out: bool,
    /// The time of the next poll during a stall.
    poll_us: u64,
    /// This shard's most recently admitted part of a transaction was refused because of
    /// `maxmemory`.
    pub(crate) is_transaction_refused: bool,
    /// Bytes reserved for the writes of each client's transaction.
    reserved: AHashMap<ClientId, usize>,
}

impl WriteStall {
    /// Whether a command that finds no space may wait for it.
    #[inline]
    pub(crate) const fn may_wait(&self) -> bool {
        !self.was_futile
    }

    /// When the core must next check the stall, in monotonic microseconds.
    pub(crate) fn next_poll_us(&self) -> Option<u64> {
        self.since_us.map(|_| self.poll_us)
    }

    /// Reserves space for the writes of a client's transaction.
    pub(crate) fn reserve(&mut self, client: ClientId, bytes: usize) {
        if bytes > 0 {
            *self.reserved.entry(client).or_default() += bytes;
        }
    }

    /// Whether any transaction has reserved space.
    #[inline]
    pub(crate) fn has_reservations(&self) -> bool {
        !self.reserved.is_empty()
    }

    /// Releases up to `bytes` of a client's reservation, and returns the amount.
    pub(crate) fn release_reserved(&mut self, client: ClientId, bytes: usize) -> usize {
        let Some(reserved) = self.reserved.get_mut(&client) else { return 0 };
        let taken = bytes.min(*reserved);
        *reserved -= taken;
        if *reserved == 0 {
            self.reserved.remove(&client);
        }
        taken
    }

    /// How many of the all-keys locks belong to the stall. They do not prevent eviction.
    pub(crate) fn all_keys_lock_count(&self) -> u32 {
        u32::from(self.since_us.is_some())
    }

    /// Releases the space that was reserved for a transaction's command, and returns which space
    /// it may use.
    pub(crate) fn claim_space(
        &mut self,
        shard: &mut Shard,
        client: ClientId,
        context: &RequestContext<'_>,
    ) -> SpaceAccess {
        let RequestMeta { spec, scope, reply_use, .. } = context.meta;
        if self.has_reservations() {
            let bytes = WriteSize::by_key(spec, context.args).map(|size| size.bytes).sum();
            let reserved = self.release_reserved(client, bytes);
            shard.release_reserved_bytes(reserved);
            if reserved > 0 {
                return SpaceAccess::Reserved;
            }
        }
        let has_begun = scope == RequestScope::Transaction || reply_use == ReplyUse::WritingScript;
        if has_begun { SpaceAccess::Transaction } else { SpaceAccess::Ordinary }
    }
}

impl ShardEngine {
    /// Whether the command that was just refused should wait instead. If so, stalls all writers.
    pub(crate) fn waits_for_space(&mut self, now: TurnTime) -> bool {
        let waits = self.shard.should_retry_for_space();
        self.stall_writers_if(waits, now)
    }

    /// Whether this shard's part of a transaction must wait for space before its keys are locked.
    /// If so, stalls all writers.
    pub(crate) fn waits_for_transaction_space(
        &mut self,
        write_size: WriteSize,
        now: TurnTime,
    ) -> bool {
        let waits = self.write_stall.may_wait() && self.shard.should_wait_for_space(write_size);
        self.stall_writers_if(waits, now)
    }

    /// Whether a write must wait for other shards to evict. If so, stalls all writers.
    #[inline]
    pub(crate) fn waits_for_memory(&mut self, now: TurnTime) -> bool {
        self.shard.awaits_memory() && {
            let waits = !self.write_stall.has_timed_out && !self.shard.has_incoming_string();
            self.stall_writers_if(waits, now)
        }
    }

    /// Stalls all writers if `waits`. Returns `waits`.
    fn stall_writers_if(&mut self, waits: bool, now: TurnTime) -> bool {
        if waits && self.write_stall.since_us.is_none() {
            let space = &mut self.write_stall;
            (space.since_us, space.poll_us) = (Some(now.mono_us), now.mono_us);
            // `false`: a shared lock, which only stops writers.
            self.locks.lock_all_keys(false);
            self.shard.set_writers_waiting(true);
        }
        waits
    }

    /// Starts a stall when space is nearly exhausted. Ends it when there is space again, or none
    /// can be freed, and returns true then. `is_quiescent`: the client pause is acknowledged.
    pub(crate) fn update_write_stall(
        &mut self,
        is_paused: bool,
        is_quiescent: bool,
        now: TurnTime,
    ) -> bool {
        // No space is freed during shutdown, or while the log cannot be written.
        let is_stuck = self.draining || self.storage_error().is_some();
        self.write_stall.has_timed_out = false;
        let Some(since_us) = self.write_stall.since_us else {
            let is_out_of_space = !is_stuck && self.shard.is_out_of_space();
            let waits = is_out_of_space && self.write_stall.may_wait()
                || !is_stuck && self.shard.has_compaction_backlog();
            self.stall_writers_if(waits, now);
            self.write_stall.was_futile &= is_out_of_space;
            return false;
        };
        let waited_us = now.mono_us.saturating_sub(since_us);
        self.refresh_headroom();
        let lacks_space = self.write_stall.may_wait() && self.shard.awaits_space();
        let lacks_memory = self.shard.awaits_memory() || self.shard.has_compaction_backlog();
        let waits = lacks_space && may_wait_longer_for_space(&self.shard, waited_us)
            || lacks_memory && waited_us < MEMORY_WAIT_US_MAX;
        if waits && !is_stuck {
            // A pause is acknowledged only after the writes that wait here.
            self.shard.eviction_enabled = !is_paused || !is_quiescent;
            self.poll_for_space(now);
            return false;
        }
        let space = &mut self.write_stall;
        space.was_futile |= lacks_space || is_stuck;
        (space.since_us, space.has_timed_out) = (None, lacks_memory);
        self.shard.eviction_enabled = !is_paused;
        self.shard.set_writers_waiting(false);
        self.locks.unlock_all_keys(false);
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
    let is_deleting = shard.is_delete_waiting();
    let spares_snapshot = !is_deleting && shard.has_space_for_snapshot();
    if waited_us >= if spares_snapshot { SNAPSHOT_WAIT_US_LONG } else { SNAPSHOT_WAIT_US_SHORT } {
        shard.abort_snapshot_for_space();
    }
    let max_us = match is_deleting {
        _ if shard.expects_space() => CACHE_WAIT_US_MAX,
        true => DELETE_WAIT_US_MAX,
        false => SPACE_WAIT_US_MAX,
    };
    waited_us < max_us
}

//! Background work on *cold* records, which are only in the log's file. None of it blocks the core.
//!
//! Work that needs a few records queues reads for them, and tries again in a later slice. Work that
//! needs much of an *extent* (the log's unit of allocation) has it loaded, verifies it, and then
//! *walks* its records in place. Loads are limited to `tiering-mb-per-second`, unless writers need
//! the space. Each finished read or load makes background work due again.
//!
//! | module | contents |
//! | --- | --- |
//! | `compaction` | when cold extents are compacted, and what a compaction walk waits for |
//! | `dead_records` | removed records that must be read before they count as dead |
//! | `expiry` | active expiry of cold keys, an extent at a time |
//! | `splits` | splits of index segments that need the keys of cold records |

mod compaction;
pub(crate) mod dead_records;
mod expiry;
mod splits;

use eagle_pmem::{ExtentId, Log, PoolOffset};

use self::{expiry::ExtentExpiries, splits::PostponedSplits};
use crate::{
    call::UnixMs,
    shard::Shard,
    value::patch::{PatchTable, base_id},
};

/// Unused load allowance is kept for this long, in milliseconds: two ticks of an idle core.
const CREDIT_MS_MAX: u64 = 200;

/// The interval at which pages that were faulted into cold extents are dropped, in milliseconds.
const RELEASE_INTERVAL_MS: u64 = 10;

/// Whether background work can read a record or extent. The maximum of several applies to all.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Availability {
    /// It is in memory.
    Ready,
    /// It is being read, or will be once fewer reads are queued.
    Pending,
    /// Reading it has failed, or it is damaged.
    Unreadable,
}

impl Availability {
    /// The availability of a record. Queues a read if it is cold.
    pub(crate) fn fetch(log: &Log, offset: PoolOffset) -> Self {
        if log.try_read(offset).is_some() {
            return Self::Ready;
        }
        if log.is_damaged(offset) {
            return Self::Unreadable;
        }
        if log.can_fetch_ahead() {
            log.fetch_ahead(offset);
        }
        Self::Pending
    }

    /// The same for all that removing a key reads: its record, and the body and the patches
    /// of its value.
    pub(crate) fn fetch_with_patch(log: &Log, patches: &PatchTable, offset: PoolOffset) -> Self {
        if !log.has_cold_data() {
            return Self::Ready;
        }
        let Some(record) = log.try_read(offset) else { return Self::fetch(log, offset) };
        match base_id(record) {
            Some(id) => patches.fetch_ahead(log, id),
            None => Self::Ready,
        }
    }
}

/// The state of the background work on cold records.
#[derive(Default)]
pub(crate) struct ColdWalker {
    /// The limit on loads in bytes per second; 0 for none.
    bytes_per_second: u64,
    /// The bytes that may be loaded now. A load may overdraw it.
    credit: i64,
    credited_at: UnixMs,

    /// Whether the last attempt to free space or memory ended because it waits for a read.
    pub(crate) awaits_disk: bool,
    pub(crate) expiries: ExtentExpiries,
    splits: PostponedSplits,
    /// When pages of cold extents were last dropped, and whether a snapshot was running then.
    released_at: UnixMs,
    pub(crate) was_pinned: bool,
}

impl Shard {
    /// Sets how many bytes of cold extents background work may load per second; 0 for no limit.
    pub fn set_tiering_rate(&mut self, bytes_per_second: u64) {
        self.walker.bytes_per_second = bytes_per_second;
    }

    /// Starts a slice of background work.
    pub(crate) fn begin_cold_slice(&mut self) {
        self.walker.awaits_disk = false;
        if !self.log.has_cold_data() {
            return;
        }
        let (walker, clock) = (&mut self.walker, self.idle_clock);
        let passed_ms = clock.0.saturating_sub(walker.credited_at.0).min(CREDIT_MS_MAX);
        let bytes_in = |ms: u64| (walker.bytes_per_second * ms / 1000) as i64;
        walker.credit = (walker.credit + bytes_in(passed_ms)).min(bytes_in(CREDIT_MS_MAX));
        walker.credited_at = clock;
        self.release_faulted_pages();
    }

    /// Frees removed records, splits segments and expires keys, with a budget of about `records`
    /// records. Returns the budget used.
    pub(crate) fn run_cold_work(&mut self, now: UnixMs, records: usize) -> usize {
        let mut done = self.continue_postponed_splits(records);
        if !self.lazy_free.cold.is_empty() {
            done += self.free_cold_records(records.saturating_sub(done), false);
        }
        if self.active_expire {
            done += self.expire_cold_keys(now, records.saturating_sub(done));
        }
        done
    }

    /// Drops the pages that a snapshot has faulted in, which no accounting knows of.
    fn release_faulted_pages(&mut self) {
        let (walker, clock) = (&mut self.walker, self.idle_clock);
        if !self.log.is_tiered() || clock.0.abs_diff(walker.released_at.0) < RELEASE_INTERVAL_MS {
            return;
        }
        let is_pinned = self.log.has_views();
        if is_pinned || walker.was_pinned {
            self.log.release_cold_pages();
        }
        (walker.released_at, walker.was_pinned) = (clock, is_pinned);
    }

    /// Whether the limits on the rate and on memory allow another load. Without tiering all
    /// extents are being loaded anyway.
    pub(crate) fn may_load(&self) -> bool {
        let has_credit = self.walker.bytes_per_second == 0 || self.walker.credit >= 0;
        !self.log.is_tiered() || has_credit && !self.awaits_memory_release()
    }

    /// Counts the load of an extent towards the rate limit, if it needs one.
    pub(crate) fn charge_load(&mut self, id: ExtentId) {
        if self.log.is_tiered() && self.walker.bytes_per_second > 0 && self.log.is_extent_cold(id) {
            self.walker.credit -= self.log.extent(id).bytes_used() as i64;
        }
    }

    /// The availability of an extent for one slice of a walk. Starts loading it if it is cold.
    ///
    /// A loaded extent is verified as a whole before its first record is used. A walk skips its
    /// damaged records.
    pub(crate) fn load_extent(&mut self, id: ExtentId) -> Availability {
        if self.log.is_extent_unreadable(id) {
            return Availability::Unreadable;
        }
        if !self.log.fetch_extent(id) {
            return Availability::Pending;
        }
        self.log.verify_extent(id);
        Availability::Ready
    }

    /// Makes an extent cold again that was loaded only to be examined.
    pub(crate) fn unload_extent(&mut self, id: ExtentId) {
        if self.log.is_tiered() && self.compactor.extent() != Some(id) {
            self.log.make_cold(id);
        }
    }
}

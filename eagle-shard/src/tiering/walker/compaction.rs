//! Compaction of *cold* extents, which are only in the log's file.
//!
//! An *extent* is the log's unit of allocation, and a *walk* is compaction's pass over its records.
//! With tiering, dead space takes disk and not memory, and each walk first reads its whole extent.
//! So more dead space is allowed, whether or not the core is idle:
//!
//! ```text
//!  dead space in the pool                  compaction
//!  up to DEAD_PERCENT_MAX                  none
//!  above                                   at most tiering-mb-per-second
//!  above UNTHROTTLED_DEAD_PERCENT          keeps pace with writers
//!  above BACKLOG_DEAD_PERCENT              writers wait for it
//! ```
//!
//! Tombstones have the same bounds, because dropping them may take a copy of all cold data.
//! In a pool that is low on space, compaction starts earlier and keeps pace with writers.

use std::ops::ControlFlow;

use eagle_pmem::ExtentWalk;

use super::Availability;
use crate::{background::debt::Debt, persistence::compact::DEAD_PERCENT_MAX_EAGER, shard::Shard};

/// The three bounds on dead bytes, in percent of the pool. With uniform overwrites, the first costs
/// about half a copied byte per byte written.
const DEAD_PERCENT_MAX: u64 = 40;
const UNTHROTTLED_DEAD_PERCENT: u64 = 45;
const BACKLOG_DEAD_PERCENT: u64 = 55;

/// The pool is low on space when less than this percentage of it is free.
const LOW_SPACE_PERCENT: u64 = 10;

/// Removed records that one call marks dead before the walk goes on.
const DEAD_RECORDS_PER_CALL: usize = 64;

impl Shard {
    /// The bound on dead bytes in percent, if tiering has moved data to the disk.
    pub(crate) fn tiered_dead_percent_max(&self) -> Option<u64> {
        let percent =
            || if self.is_pool_filling() { DEAD_PERCENT_MAX_EAGER } else { DEAD_PERCENT_MAX };
        (self.log.is_tiered() && self.log.has_cold_data()).then(percent)
    }

    /// Whether the pool is low on space. Nothing is set aside for a snapshot: in a pool of twice
    /// the data that would always be so, and compaction would copy four times as much.
    fn is_pool_filling(&self) -> bool {
        let usage = self.log.usage();
        let left = self.log_bytes_max().saturating_sub(usage.bytes + self.log.bytes_pinned());
        left * 100 < self.log_bytes_max() * LOW_SPACE_PERCENT
    }

    /// Whether dead records or tombstones exceed this percentage of their sum with the data.
    fn has_dead_percent(&self, percent: u64) -> bool {
        let usage = self.log.usage();
        usage.bytes_dead * 100 > (usage.bytes - usage.bytes_tombstones) * percent
            || usage.bytes_tombstones * 100 > usage.bytes_live * percent
    }

    /// Whether the rate limit applies to the next background walk.
    pub(crate) fn is_compaction_throttled(&self) -> bool {
        let are_writers_ahead = !self.is_quiet()
            && (self.has_dead_percent(UNTHROTTLED_DEAD_PERCENT) || self.is_pool_filling());
        !self.space.needs_compaction() && !are_writers_ahead
    }

    /// Whether a background walk may start now.
    pub(crate) fn may_start_background_walk(&self) -> bool {
        !self.log.has_cold_data() || self.may_load() || !self.is_compaction_throttled()
    }

    /// Whether writers should wait, because they create dead space faster than the disk delivers
    /// the extents to compact.
    pub(crate) fn is_cold_compaction_behind(&self) -> bool {
        self.compactor.is_compacting()
            && self.scheduler.debts.is_far_behind(Debt::Compaction)
            && self.log.has_cold_data()
            && self.has_dead_percent(BACKLOG_DEAD_PERCENT)
    }

    /// Does what must precede the next records of a walk: loads its extent, and marks the removed
    /// records in it dead, which the walk could not look up. Breaks with the result for
    /// [`Shard::reclaim`] until that is done.
    pub(crate) fn prepare_walk(&mut self, walk: &ExtentWalk) -> ControlFlow<Option<usize>> {
        let id = walk.extent();
        if self.log.extent(id).sequence() != walk.sequence() {
            return ControlFlow::Continue(());
        }
        let availability = self.load_extent(id);
        match if self.log.is_extent_immovable(id) { Availability::Unreadable } else { availability }
        {
            Availability::Ready if !self.lazy_free.cold.has_extent(id) => ControlFlow::Continue(()),
            Availability::Ready => {
                let live = self.log.usage().bytes_live;
                let has_worked = self.free_cold_records_of(id, DEAD_RECORDS_PER_CALL) > 0;
                self.walker.awaits_disk = !has_worked;
                let freed = (live - self.log.usage().bytes_live) as usize;
                ControlFlow::Break(has_worked.then_some(freed))
            }
            Availability::Pending => {
                eagle_pmem::reached!("compaction_awaits_fetch");
                self.walker.awaits_disk = true;
                ControlFlow::Break(None)
            }
            Availability::Unreadable => {
                self.compactor.abandon_walk(&mut self.log);
                ControlFlow::Break(Some(0))
            }
        }
    }

    /// Before shutdown: drops a walk that still waits for its extent, or else waits for the disk.
    /// Returns whether there is anything new to walk.
    pub(crate) fn finish_walk_reads(&mut self) -> bool {
        if self.compactor.last_processed(&self.log).is_none() {
            self.compactor.abandon_walk(&mut self.log);
            return false;
        }
        let has_reads = self.log.has_disk_ops();
        self.log.complete_reads();
        has_reads
    }
}

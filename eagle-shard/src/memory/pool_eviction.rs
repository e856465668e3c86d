//! Eviction for space in the *pool*, the file that holds the log: at `pool-size-max`, and when the
//! disk is nearly full.
//!
//! A full disk has no room for dead records beside the data. So keys are evicted while few records
//! are dead, rather than copying most of an *extent* (the log's unit of allocation) for each write.

use super::free_space::RECORDS_PER_RECLAIM_CALL;
use crate::{persistence::compact::ReclaimUrgency, shard::Shard};

/// Percentage of dead bytes in the log below which keys are evicted instead of compacting.
const FULL_DISK_DEAD_PERCENT: u64 = 12;

impl Shard {
    /// Whether keys must be evicted because the disk or `pool-size-max` is nearly full.
    #[inline]
    #[must_use]
    pub fn must_evict_for_pool(&self) -> bool {
        (self.space.limit.wants_eviction()
            || self.space.wants_eviction
                && !self.has_much_pending_dead_space()
                && !self.is_compaction_paused())
            && self.can_evict_now()
    }

    /// Frees space in a nearly full pool, evicting if needed, with a budget of about `records`
    /// records. Returns the budget used.
    #[cold]
    pub(super) fn free_pool_space(&mut self, records: usize) -> usize {
        // Much may have been freed since the last commit.
        self.update_free_space();
        let mut done = 0;
        while done < records && self.must_evict_for_pool() {
            let Some(work) = self.free_pool_space_step() else { break };
            done += work;
            self.update_free_space();
        }
        done
    }

    /// One step of freeing pool space. `None` if nothing can be done now.
    fn free_pool_space_step(&mut self) -> Option<usize> {
        // Compaction does not reduce what `pool-size-max` counts.
        if !self.lazy_free.is_empty()
            || !self.space.limit.wants_eviction() && self.has_much_dead_space()
        {
            let freed = self.reclaim(RECORDS_PER_RECLAIM_CALL, ReclaimUrgency::ForWrite);
            if freed
                .or_else(|| self.reclaim(RECORDS_PER_RECLAIM_CALL, ReclaimUrgency::BeforeEviction))
                .is_some()
            {
                return Some(RECORDS_PER_RECLAIM_CALL);
            }
            // Compaction itself is out of space or waits, so more dead records would not help.
            if self.walker.awaits_disk || self.log.has_pending_free() || self.log.bytes_pinned() > 0
            {
                return None;
            }
        }
        match self.defragment() {
            Some(has_worked) => has_worked.then_some(RECORDS_PER_RECLAIM_CALL),
            None => match self.expire_for_space(RECORDS_PER_RECLAIM_CALL) {
                Some((work, true)) => Some(work),
                _ => self.evict_step(),
            },
        }
    }

    /// Whether compaction can reclaim so much that no eviction is needed.
    fn has_much_dead_space(&self) -> bool {
        let usage = self.log.usage();
        // The compactor also processes live records: those of transactions that are not stable yet.
        let dead = (usage.bytes_dead + self.lazy_free.cold.estimated_bytes())
            .saturating_sub(self.compactor.bytes_walked(&self.log) + self.log.bytes_dead_pending());
        dead * 100 > usage.bytes_used * FULL_DISK_DEAD_PERCENT
    }

    /// The same, for dead records that can be compacted after the next sync, or once transactions
    /// are stable.
    pub(super) fn has_much_pending_dead_space(&self) -> bool {
        let threshold = (self.log.usage().bytes_used * FULL_DISK_DEAD_PERCENT / 100)
            .max(self.config.extent_size as u64);
        self.log.bytes_dead_pending() > threshold
            && self.log.bytes_dead_pending_sealed() > threshold
    }
}

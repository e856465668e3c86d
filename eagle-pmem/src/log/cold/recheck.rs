//! Reads again what the disk has failed to deliver, because the error may have been transient.
//!
//! A disk may take seconds to give up on a bad sector. So the log's owner performs these reads, and
//! the log scans an *extent* (its unit of allocation) again only after one has succeeded.

use super::ExtentResidency;
use crate::domain::PersistenceDomain;
use crate::extent::ExtentId;
use crate::log::{Log, pin::ON_DISK};

/// The pause between two rounds doubles between these bounds.
const PAUSE_MS_MIN: u64 = 1_000;
const PAUSE_MS_MAX: u64 = 64_000;

/// When the next round is due.
#[derive(Default)]
pub(super) struct RecheckSchedule {
    last_round_ms: u64,
    pause_ms: u64,
}

impl Log {
    /// Queues reads of the unreadable ranges, if that is due. Call it periodically.
    #[inline]
    pub fn recheck_unreadable(&mut self, now_ms: u64) {
        let RecheckSchedule { last_round_ms, pause_ms } = self.cold.recheck;
        if (self.cold.stats.read_errors > 0 || self.has_damage())
            && now_ms.abs_diff(last_round_ms) >= pause_ms
            && self.cold.reads.get_mut().rechecks == 0
            && matches!(self.domain, PersistenceDomain::File)
            && self.is_recovered()
        {
            self.start_recheck_round(now_ms);
        }
    }

    #[cold]
    fn start_recheck_round(&mut self, now_ms: u64) {
        let mut ranges = self.unreadable_gaps();
        if self.cold.residency.contains(&ExtentResidency::Unreadable) {
            let ids =
                self.extents.iter().map(|(id, _)| id).filter(|id| self.is_extent_unreadable(*id));
            ranges.extend(
                ids.map(|id| (id, self.extents.start_offset(id)..self.extents.records_end(id))),
            );
        }
        let pause_ms = if ranges.is_empty() { 0 } else { 2 * self.cold.recheck.pause_ms };
        let pause_ms = pause_ms.clamp(PAUSE_MS_MIN, PAUSE_MS_MAX);
        self.cold.recheck = RecheckSchedule { last_round_ms: now_ms, pause_ms };
        for (id, range) in ranges {
            self.queue_recheck(id, range);
        }
    }

    pub(super) fn on_readable_again(&mut self, id: ExtentId) {
        if self.is_extent_unreadable(id) {
            self.cold.set_residency(self.indexes_of(id), ExtentResidency::Cold);
            if self.file.is_some() {
                self.pins.set(&self.indexes_of(id), ON_DISK);
            }
        }
        self.request_rescan(id);
    }
}

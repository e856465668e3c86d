//! Records the last sync in a pause of the writes.
//!
//! A start tells damage from an unfinished write by the *sync markers* in the log. A marker usually
//! joins the next commit. Without one, a bad byte and a crash would drop the last synced writes.

use eagle_pmem::LogPosition;

use super::commit_gate::DurabilityLevel;
use crate::{engine::ShardEngine, origin::TurnTime};

/// The pause after which a marker gets a commit and a sync of its own, in microseconds.
const PAUSE_US: u64 = 500_000;

/// What the ticks have seen of the log.
#[derive(Debug, Default)]
pub(super) struct IdleMarker {
    /// Its end, and since when that is unchanged.
    position: LogPosition,
    changed_us: u64,
    /// Where the markers of the last pause begin and end.
    start: LogPosition,
    end: LogPosition,
}

impl ShardEngine {
    /// Appends a marker if one is due. Call it at each tick.
    pub(crate) fn record_last_sync(&mut self, now: TurnTime) {
        let may_write = !self.is_recovering()
            && self.shared.loading.are_pools_loaded()
            && !self.draining
            && self.storage_error().is_none();
        let (marker, position) = (&mut self.storage.idle_marker, self.shard.log_position());
        if std::mem::replace(&mut marker.position, position) != position {
            marker.changed_us = now.mono_us;
        }
        if may_write && now.mono_us >= marker.changed_us + PAUSE_US && self.shard.record_sync() {
            if position != marker.end {
                marker.start = position;
            }
            marker.end = self.shard.log_position();
        }
    }

    /// The end of the log without the markers of a pause and the record of a stable epoch, for
    /// which no client needs to wait.
    pub(crate) fn position_before_idle_markers(&self) -> LogPosition {
        let synced = self.gate.watermarks().synced;
        if self.shard.batches_in_epoch().is_some()
            && !self.gate.is_dirty(DurabilityLevel::Synced)
            && !self.gate.has_failed()
            && self.shared.sync_positions.required(self.id) <= synced
        {
            return synced;
        }
        let (marker, position) = (&self.storage.idle_marker, self.shard.log_position());
        if position == marker.end { marker.start } else { position }
    }
}

//! Limits what a power failure can take while the syncs fall behind, as on a hung disk.
//!
//! Each tick notes the end of the log. Once the oldest of these positions that is not synced is
//! nearly five seconds old, writers wait ([`crate::engine::write_stall`]), and readers continue.
//! Writes after a transaction that another shard has not synced count as unsynced, because a power
//! failure would roll them back too.

use std::collections::VecDeque;

use eagle_pmem::LogPosition;

use super::commit_gate::{DurabilityLevel, DurablePosition};
use crate::{config::SyncMode, engine::ShardEngine, origin::TurnTime};

/// Five seconds in microseconds, less the ticks that notice a write and its age, and a margin.
const LAG_US_MAX: u64 = 4_700_000;

/// The age of a log's unsynced writes.
#[derive(Debug, Default)]
pub(super) struct SyncLag {
    /// The unsynced positions at which ticks have found the log, and their times, oldest first.
    unsynced: VecDeque<(LogPosition, u64)>,
    is_excessive: bool,
}

impl SyncLag {
    /// Takes note of a log that ends at `end`. Returns whether the lag is excessive.
    fn update(&mut self, synced: LogPosition, end: LogPosition, now_us: u64) -> bool {
        while self.unsynced.pop_front_if(|(position, _)| *position <= synced).is_some() {}
        self.is_excessive = self.unsynced.front().is_some_and(|(_, us)| now_us >= us + LAG_US_MAX);
        let is_new = end > self.unsynced.back().map_or(synced, |(position, _)| *position);
        // Background work may append for as long as the disk hangs.
        if is_new && self.is_excessive && self.unsynced.len() > 1 {
            self.unsynced.back_mut().expect("it has two").0 = end;
        } else if is_new {
            self.unsynced.push_back((end, now_us));
        }
        self.is_excessive
    }
}

impl ShardEngine {
    /// Decides whether writers must wait for a sync. Call it at each tick.
    pub(crate) fn limit_sync_lag(&mut self, now: TurnTime) {
        let (watermarks, end) = (self.gate.watermarks(), self.shard.log_position());
        let was_excessive = self.storage.lag.is_excessive;
        if self.sync_mode == SyncMode::No
            || !self.gate.commits_need_file_io()
            || self.is_recovering()
            || self.draining && !was_excessive
            || self.storage_error().is_some()
        {
            self.storage.lag.is_excessive = false;
            // The age of the writes still counts once a full disk has space again.
            if !self.storage.is_disk_full {
                self.storage.lag.unsynced.clear();
            }
            return;
        }
        if !self.storage.lag.update(watermarks.synced, end, now.mono_us) {
            return;
        }
        let position = DurablePosition::new(end, DurabilityLevel::Synced);
        self.storage.request_durability(position, watermarks);
        self.stall_writers_if(true, now);
        if !was_excessive {
            self.storage.stats.sync_stalls += 1;
            tracing::warn!(
                "Shard {} has writes that are not synced after five seconds. Its writers wait \
                 for the disk",
                self.id.0
            );
        }
    }

    /// Whether writers must wait for a sync, as of the last tick.
    pub(in crate::engine) fn is_sync_lag_excessive(&self) -> bool {
        self.storage.lag.is_excessive
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_unsynced_write_decides() {
        // There is a tick and a write each second. The sync of the first write does not suffice.
        let (mut lag, at) = (SyncLag::default(), LogPosition::from_raw);
        let mut tick = |second: u64, synced| lag.update(at(synced), at(second), second * 1_000_000);
        assert!((1..=5).all(|second| !tick(second, 0)));
        assert!((6..100).all(|second| tick(second, 0)));
        assert!(tick(100, 1) && !tick(101, 100));
        assert_eq!(lag.unsynced, [(at(101), 101_000_000)]);
    }
}

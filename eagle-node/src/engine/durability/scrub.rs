//! The scrubber rereads the shard's log file (its pool) and compares it with memory, to find
//! corruption early. This module schedules the reads. The shard verifies its memory itself, as
//! background work.
//!
//! ```text
//!  a read is due ─▶ Read ─▶ direct I/O into a runtime buffer ─▶ compare with memory ─▶ log differences
//!                                                  the next read ◀─ sync ◀─ write the range again ◀─┘
//! ```
//!
//! One read is in flight at a time, paced by `scrub-mb-per-second`. An idle core checks the time
//! ten times a second and then catches up. No reply waits for the scrubber.

use std::ops::Range;

use eagle_pmem::LogPosition;

use crate::{
    engine::{
        ShardEngine,
        durability::{StorageActions, recovery::RecoveryPhase},
    },
    origin::TurnTime,
};

/// The maximum size of a read. Comparing it takes about 20 us.
const READ_BYTES_MAX: u64 = 256 << 10;
/// The maximum lag that the scrubber catches up on, in microseconds.
const LAG_US_MAX: u64 = 200_000;
/// How often a core checks whether the next pass is due, in microseconds.
const PASS_INTERVAL_US: u64 = 1_000_000;

/// The scrubber state of a core.
#[derive(Debug, Default)]
pub(crate) struct Scrubber {
    reading: Option<Range<u64>>,
    next_read_us: u64,
    /// The range that is being written again, and the position that must be synced for it.
    repair: Option<(Range<u64>, LogPosition)>,
    /// Its sound bytes. If the write fails, the file cannot supply them for another attempt.
    repair_bytes: Vec<u8>,
}

impl Scrubber {
    /// Whether no read is in flight.
    pub(crate) fn is_idle(&self) -> bool {
        self.reading.is_none()
    }

    /// The offset and the bytes of an unsynced repair. After the sync, its extent may be reused.
    pub(super) fn unsynced_repair(&self, synced: LogPosition) -> Option<(u64, Vec<u8>)> {
        let (range, _) = self.repair.as_ref().filter(|(_, position)| synced < *position)?;
        Some((range.start, self.repair_bytes.clone()))
    }
}

impl ShardEngine {
    /// Starts a read if one is due.
    pub(crate) fn poll_scrub(&mut self, now: TurnTime, actions: &mut StorageActions) {
        let (state, rate) = (&mut self.scrubber, u64::from(self.config.scrub_mb_per_second) << 20);
        let may_start = state.is_idle() && rate > 0 && now.mono_us >= state.next_read_us;
        // Not during recovery or shutdown.
        if !may_start || self.recovery != RecoveryPhase::Open || self.draining {
            return;
        }
        if let Some((range, position)) = &state.repair {
            if self.gate.synced_to() < *position {
                return;
            }
            tracing::warn!(
                "Shard {} has repaired the bytes {:#x} to {:#x} of its pool from memory",
                self.id.0,
                range.start,
                range.end
            );
            self.shard.count_repair();
            (state.repair, state.repair_bytes) = (None, Vec::new());
        }
        let Some(range) = self.shard.next_scrub_range(READ_BYTES_MAX, now.unix) else {
            state.next_read_us = now.mono_us + PASS_INTERVAL_US;
            return;
        };
        let budget_us = (range.end - range.start) * 1_000_000 / rate;
        state.next_read_us =
            state.next_read_us.max(now.mono_us.saturating_sub(LAG_US_MAX)) + budget_us;
        state.reading = Some(range.clone());
        actions.scrub_reads.push(range);
    }

    /// Publishes the progress, which another thread saves for the next start.
    pub(crate) fn publish_scrub_progress(&self) {
        let published = self.shared.scrub_progress.get(self.id.index());
        if let Some(mut progress) = published.and_then(|progress| progress.try_lock().ok()) {
            *progress = self.shard.scrub_progress();
        }
    }

    /// Handles the completion of the read in flight.
    pub(crate) fn on_scrub_read(&mut self, bytes: Result<&[u8], i32>) {
        let range = self.scrubber.reading.take().expect("a completed read was in flight");
        let bytes = bytes.map_err(|code| std::io::Error::from_raw_os_error(code).to_string());
        if self.shard.compare_file(range.start, bytes) {
            self.storage.request_sync(self.shard.log_position());
            self.scrubber.repair_bytes = self.shard.pool_bytes(range.clone()).to_vec();
            self.scrubber.repair = Some((range, self.shard.log_position()));
        }
        self.log_scrub_damage();
    }

    /// Logs the damage that the shard or the comparison has found.
    pub(crate) fn log_scrub_damage(&mut self) {
        for (byte, description) in self.shard.take_scrub_damage() {
            tracing::error!(
                "Shard {} has found damage at byte {byte:#x} of its pool: {description}. Check \
                 memory and disk",
                self.id.0
            );
        }
        if self.shard.has_damaged_keys() {
            for key in self.shard.take_new_damaged_keys() {
                tracing::error!(
                    "In shard {}, {key}. Unless the disk delivers it again, only DEL or an \
                     overwrite ends the error",
                    self.id.0
                );
            }
        }
    }
}

//! The scrubber rereads the pool file and compares it with memory. This module schedules the reads.
//! The shard verifies its memory itself, as background work.
//!
//! ```text
//!  a read is due ─▶ Read ─▶ direct I/O into a runtime buffer ─▶ compare with memory ─▶ log differences
//! ```
//!
//! One read is in flight at a time, paced by `scrub-mb-per-second`. An idle core checks the time
//! ten times a second and then catches up. No reply waits for the scrubber.

use std::ops::Range;

use super::{Durability, DurabilityContext};
use crate::core::{durability::recovery::Recovery, event::Actions};

/// The maximum size of a read. Comparing it takes about 20 us.
const READ_BYTES: u64 = 256 << 10;
/// The maximum lag that the scrubber catches up on, in microseconds.
const BEHIND_US_MAX: u64 = 200_000;
/// The pause between two passes, in microseconds.
const PASS_US: u64 = 1_000_000;

/// The scrubber state of a core.
#[derive(Debug, Default)]
pub(crate) struct Scrubbing {
    reading: Option<Range<u64>>,
    next_us: u64,
}

impl Scrubbing {
    /// Whether no read is in flight.
    pub(crate) fn is_quiet(&self) -> bool {
        self.reading.is_none()
    }
}

impl Durability {
    /// Starts a read if one is due.
    pub(crate) fn tend_scrub(&mut self, parts: &mut DurabilityContext<'_>, actions: &mut Actions) {
        let (state, rate) =
            (&mut self.scrubbing, u64::from(parts.config.scrub_mb_per_second) << 20);
        let may_begin = state.is_quiet() && rate > 0 && parts.now.mono_us >= state.next_us;
        if !may_begin || self.recovery != Recovery::Open || parts.draining {
            return;
        }
        let Some(range) = parts.shard.next_of_file(READ_BYTES) else {
            state.next_us = parts.now.mono_us + PASS_US;
            return;
        };
        let takes_us = (range.end - range.start) * 1_000_000 / rate;
        state.next_us =
            state.next_us.max(parts.now.mono_us.saturating_sub(BEHIND_US_MAX)) + takes_us;
        state.reading = Some(range.clone());
        actions.read.push(range);
    }

    /// Handles the completion of the read in flight.
    pub(crate) fn was_read(
        &mut self,
        parts: &mut DurabilityContext<'_>,
        bytes: Result<&[u8], i32>,
    ) {
        let range = self.scrubbing.reading.take().expect("a completed read was in flight");
        let bytes = bytes.map_err(|code| std::io::Error::from_raw_os_error(code).to_string());
        parts.shard.compare_file(range.start, bytes);
        self.tell_damage(parts);
    }

    /// Logs the damage that the shard or the comparison has found.
    pub(crate) fn tell_damage(&mut self, parts: &mut DurabilityContext<'_>) {
        for (byte, what) in parts.shard.take_scrub_damage() {
            tracing::error!(
                "Core {} has found damage at byte {byte:#x} of its pool: {what}. Check memory and \
                 disk. Then stop the server and run 'eagle-node check'.",
                parts.id.0
            );
        }
    }
}

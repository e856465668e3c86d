//! The background scrubber: rereads the records of sealed extents at a bounded rate, and reports
//! each corruption once.
//!
//! An *extent* is the log's unit of allocation. It gets a new *sequence* number each time it is
//! opened, and is *sealed* once it takes no more records. The *pool* is the file that holds the
//! log.
//!
//! It has two parts. Background work verifies the records in memory. If memory is only a copy of
//! the file, the file is also compared with it: the shard names the next byte range, and the I/O
//! layer supplies its contents at the same rate. With tiering, an extent that is only in the file
//! is loaded, verified as a whole, and dropped again.
//!
//! A damaged range of the file is written again if memory is intact. A record that is damaged in
//! memory, or has no copy there, makes its key [damaged](super::damage), which a replica can heal.
//!
//! After a pass, each part pauses for the period.

use std::{collections::HashSet, ops::Range};

use eagle_pmem::{ExtentId, FileScrubCursor, ScrubCursor};

use crate::{call::UnixMs, shard::Shard, tiering::walker::Availability};

/// Maximum bytes read per scrub step: about 20 us.
const SLICE_BYTES_MAX: u64 = 64 << 10;

/// Counters of the scrubber.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScrubStats {
    /// Completed passes over all sealed extents.
    pub passes: u64,
    /// Bytes of records read.
    pub bytes: u64,
    /// Records read.
    pub records: u64,
    /// Corrupt records, and file ranges that differed from memory or were unreadable, each counted
    /// once.
    pub damaged: u64,
    /// Ranges of the file that were written again from memory, and synced.
    pub repaired: u64,
    /// Completed passes over the used and synced part of the file.
    pub file_passes: u64,
    /// Bytes of the file compared with memory.
    pub file_bytes: u64,
}

/// What a restart needs to continue one part of the scrub.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScrubProgress {
    /// When the last pass ended.
    pub ended_at: UnixMs,
    /// The index of the next extent.
    pub extent: u32,
}

/// The scrubber's state.
#[derive(Default)]
pub(crate) struct LogScrubber {
    position: ScrubCursor,
    bytes_per_second: u64,
    period_ms: u64,
    /// When the last pass over memory ended, and the last one over the file.
    ended_at: UnixMs,
    file_ended_at: UnixMs,
    stats: ScrubStats,
    /// The remaining read allowance, in thousandths of a byte.
    credit: u64,
    last_slice_at: UnixMs,
    file_cursor: FileScrubCursor,
    /// The next extent to verify, with its sequence, if it was only on disk.
    cold_extent: Option<(ExtentId, u64)>,
    /// The bytes of the last such extent that the allowance has not covered yet, in thousandths.
    debt: u64,
    /// Corruption already found, by byte offset and extent sequence.
    known_damage: HashSet<(u64, u64)>,
    /// Corruption that is not reported yet: offset and description.
    unreported: Vec<(u64, String)>,
}

impl Shard {
    /// Sets the scrub rate in bytes per second; 0 disables it.
    pub fn set_scrub_rate(&mut self, bytes_per_second: u64) {
        self.scrubber.bytes_per_second = bytes_per_second;
    }

    /// Sets the pause between two passes, in milliseconds.
    pub fn set_scrub_period(&mut self, period_ms: u64) {
        self.scrubber.period_ms = period_ms;
    }

    /// The progress in memory, and in the file.
    #[must_use]
    pub fn scrub_progress(&self) -> [ScrubProgress; 2] {
        let scrub = &self.scrubber;
        [
            ScrubProgress { ended_at: scrub.ended_at, extent: scrub.position.extent() },
            ScrubProgress { ended_at: scrub.file_ended_at, extent: scrub.file_cursor.extent() },
        ]
    }

    /// Continues from the [`Shard::scrub_progress`] of an earlier process.
    pub fn resume_scrub(&mut self, [memory, file]: [ScrubProgress; 2]) {
        let scrub = &mut self.scrubber;
        (scrub.ended_at, scrub.file_ended_at) = (memory.ended_at, file.ended_at);
        scrub.position = ScrubCursor::at_extent(memory.extent);
        scrub.file_cursor = FileScrubCursor::at_extent(file.extent);
    }

    /// The scrubber's counters.
    #[must_use]
    pub fn scrub_stats(&self) -> ScrubStats {
        self.scrubber.stats
    }

    /// Takes the corruption found since the last call: pool offset and description.
    pub fn take_scrub_damage(&mut self) -> Vec<(u64, String)> {
        std::mem::take(&mut self.scrubber.unreported)
    }

    /// Does one short step of scrubbing. Returns whether another is due immediately.
    pub(crate) fn scrub_slice(&mut self, now: UnixMs) -> bool {
        let scrub = &mut self.scrubber;
        if !scrub.is_due(scrub.ended_at, now) {
            return false;
        }
        let passed_ms = now.0.saturating_sub(scrub.last_slice_at.0).min(1000);
        scrub.last_slice_at = now;
        let earned = scrub.bytes_per_second.saturating_mul(passed_ms);
        let repaid = earned.min(scrub.debt);
        scrub.debt -= repaid;
        let earned = earned - repaid;
        scrub.credit =
            scrub.credit.saturating_add(earned).min(scrub.bytes_per_second.saturating_mul(1000));
        let bytes = (scrub.credit / 1000).min(SLICE_BYTES_MAX);
        if bytes == 0 {
            return false;
        }
        if let Some((id, sequence)) = scrub.cold_extent {
            return self.scrub_cold_extent(id, sequence);
        }
        let done = self.log.scrub(&mut scrub.position, bytes);
        scrub.credit =
            if done.is_pass_done { 0 } else { scrub.credit.saturating_sub(done.bytes * 1000) };
        scrub.stats.records += done.records;
        scrub.stats.bytes += done.bytes;
        if done.is_pass_done {
            (scrub.stats.passes, scrub.ended_at) = (scrub.stats.passes + 1, now);
        }
        if let Some((offset, sequence, error)) = done.damage {
            scrub.record_damage(offset.byte_offset(), sequence, || error.to_string());
        }
        // Without tiering it is about to be loaded. The pass waits, unless the next one follows.
        if let Some(id) = done.skipped_cold.filter(|_| !self.log.is_tiered() && scrub.period_ms > 0)
        {
            scrub.position = ScrubCursor::at_extent(id.raw());
            return false;
        }
        let cold_extent = done.skipped_cold.filter(|_| self.log.is_tiered());
        scrub.cold_extent = cold_extent.map(|id| (id, self.log.extent(id).sequence()));
        scrub.credit / 1000 >= SLICE_BYTES_MAX
    }

    /// The same for an extent that was only on disk when the scrub reached it.
    fn scrub_cold_extent(&mut self, id: ExtentId, sequence: u64) -> bool {
        let extent = *self.log.extent(id);
        if extent.sequence() == sequence {
            if self.load_extent(id) == Availability::Pending {
                return false;
            }
            self.unload_extent(id);
            let (scrub, cost) = (&mut self.scrubber, extent.bytes_used() * 1000);
            scrub.stats.records += extent.record_count();
            scrub.stats.bytes += extent.bytes_used();
            scrub.debt = cost.saturating_sub(scrub.credit);
            scrub.credit = scrub.credit.saturating_sub(cost);
        }
        self.scrubber.cold_extent = None;
        self.scrubber.credit / 1000 >= SLICE_BYTES_MAX
    }

    /// The next range of the pool file to compare with memory: whole pages, up to `bytes_max`. The
    /// caller reads it past all caches and passes it to [`Shard::compare_file`]. `None` at the end
    /// of a pass, or if there is nothing to compare now.
    pub fn next_scrub_range(&mut self, bytes_max: u64, now: UnixMs) -> Option<Range<u64>> {
        let scrub = &self.scrubber;
        // Extents that are still being loaded would be skipped for a whole period.
        let is_loading =
            |(id, _)| self.log.is_extent_cold(id) && !self.log.is_extent_unreadable(id);
        let may_wait = scrub.period_ms > 0 && self.log.has_cold_data() && !self.log.is_tiered();
        if !scrub.is_due(scrub.file_ended_at, now) || may_wait && self.log.extents().any(is_loading)
        {
            return None;
        }
        let before = self.scrubber.file_cursor;
        let range = self.log.next_file_scrub_range(&mut self.scrubber.file_cursor, bytes_max);
        self.scrubber.stats.file_passes +=
            u64::from(range.is_none() && before != FileScrubCursor::default());
        if range.is_none() {
            self.scrubber.file_ended_at = now;
        }
        range
    }

    /// Compares the file's bytes from `start`, as requested by [`Shard::next_scrub_range`], with
    /// memory, or records why they cannot be read. Returns whether they are damaged, and part of
    /// the next write. Call [`Shard::count_repair`] once that is synced.
    pub fn compare_file(&mut self, start: u64, bytes: Result<&[u8], String>) -> bool {
        // The caller has faulted the range in, even if it has left memory meanwhile.
        let len = bytes.as_ref().map_or(0, |bytes| bytes.len() as u64);
        self.log.release_cold_pages_near(start..start + len);
        let (scrub, log) = (&mut self.scrubber, &self.log);
        let sequence = scrub.file_cursor.sequence();
        match bytes {
            Ok(bytes) => {
                scrub.stats.file_bytes += bytes.len() as u64;
                let Some(byte) = log.find_mismatch(&scrub.file_cursor, start, bytes) else {
                    return false;
                };
                scrub.record_damage(byte, sequence, || {
                    "the file has not what was written there".to_owned()
                });
            }
            Err(reason) if log.is_still_mirrored(&scrub.file_cursor) => {
                scrub.record_damage(start, sequence, || {
                    format!("the file cannot be read there: {reason}")
                });
            }
            Err(_) => return false,
        }
        self.log.repair_file(&scrub.file_cursor, start)
    }

    /// Counts a repair of the file that is synced.
    pub fn count_repair(&mut self) {
        self.scrubber.stats.repaired += 1;
    }
}

impl LogScrubber {
    /// A clock that was set back delays a pass by one more period at most.
    fn is_due(&self, ended_at: UnixMs, now: UnixMs) -> bool {
        now.0.abs_diff(ended_at.0) >= self.period_ms
    }

    /// Counts corruption and queues its report, unless it is already known.
    pub(crate) fn record_damage(
        &mut self,
        byte: u64,
        sequence: u64,
        describe: impl FnOnce() -> String,
    ) {
        if self.known_damage.insert((byte, sequence)) {
            self.stats.damaged += 1;
            self.unreported.push((byte, describe()));
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::{
        WorkBudget,
        call::{DbId, UnixMs},
        shard::{Shard, ShardConfig},
        value::StringEncoding,
    };

    #[test]
    fn the_scrub_keeps_its_rate() {
        // At 100 KB per second, about that much is read in a second, however many slices run. With
        // a rate of 0 nothing is read.
        let mut shard =
            Shard::new(ShardConfig { extent_size: 1 << 18, ..ShardConfig::default() }).unwrap();
        for number in 0..20_000_u32 {
            let name = number.to_string();
            let key = shard.key(name.as_bytes());
            shard.put_string(DbId(0), key, None, &[b'x'; 100], None, StringEncoding::Auto).unwrap();
        }
        shard.commit();
        let mut now = UnixMs(1_700_000_000_000);
        shard.run_background(now, WorkBudget { records: 10, is_idle: false });
        assert_eq!(shard.scrub_stats().bytes, 0);
        shard.set_scrub_rate(100_000);
        for _ in 0..100 {
            now.0 += 10;
            shard.run_background(now, WorkBudget { records: 10, is_idle: false });
        }
        let read = shard.scrub_stats().bytes;
        assert!((95_000..110_000).contains(&read), "{read} bytes");
        assert_eq!((shard.scrub_stats().damaged, shard.take_scrub_damage()), (0, vec![]));
    }
}

//! Compaction of a small log in a pause of the writes.
//!
//! The usual bounds ignore the last few extents (the log's units of allocation), and the open ones.
//! That is megabytes for each shard, and in a small database more than the data. A dead record in
//! an open extent also keeps all later tombstones needed.

use eagle_pmem::CompactionPolicy;

use super::{DEAD_PERCENT_MAX_EAGER, PURGE_AFTER_MS, ReclaimUrgency};
use crate::shard::Shard;

/// It begins when free extents are released, or after so many milliseconds if the copies are
/// written to disk. Clients that write every few seconds would have the whole log rewritten after
/// each burst, to save a few megabytes until the next.
const PAUSE_MS_ON_DISK: u64 = 15_000;
/// Less dead space than an extent divided by this is not worth any write.
const EXTENT_DIVISOR: u64 = 16;

impl Shard {
    /// Does a slice of about `records` records, if that is due. Returns the budget used.
    pub(crate) fn compact_idle_log(&mut self, records: usize) -> usize {
        let usage = self.log.usage();
        // Tombstones are obsolete once the dead records are gone.
        let dead = usage.bytes_used - usage.bytes_live + usage.bytes_tombstones;
        let dead_min = self.config.extent_size as u64 / EXTENT_DIVISOR;
        let pause_ms_min =
            if self.config.is_memory_only { PURGE_AFTER_MS } else { PAUSE_MS_ON_DISK };
        // Cold data, snapshots and a lack of space have their own rules. Saved search indexes refer
        // to the open extents, without which a start after a crash would compare all documents.
        if self.compactor.pause_ms < pause_ms_min
            || dead < dead_min.max(usage.bytes_used * DEAD_PERCENT_MAX_EAGER / 100)
                && !self.has_many_tombstones()
            || self.log.has_cold_data()
            || self.log.compaction_skips_pinned()
            || self.log.has_held_space()
            || self.space.needs_compaction()
            || !self.lazy_free.is_empty()
            || self.has_index_file()
        {
            return 0;
        }
        if !self.compactor.is_compacting() {
            if !self.affords_quiet_bound() {
                return 0;
            }
            let percent = DEAD_PERCENT_MAX_EAGER as u8;
            self.log.seal_for_pause(percent, dead_min);
            let has_tombstones = usage.bytes_tombstones >= dead_min;
            if has_tombstones && self.log.compaction_extent_blocks_tombstones() {
                self.log.unblock_tombstones();
            }
            let victim = self.log.pick_victim(CompactionPolicy::GreedyUnpinned, percent);
            let blocking = || has_tombstones.then(|| self.log.extent_blocking_tombstones())?;
            let Some(victim) = victim.or_else(blocking) else {
                self.compactor.awaits_idle_sync = self.log.synced_position() < self.log.position();
                return 0;
            };
            self.start_walk(victim);
        }
        self.reclaim(records, ReclaimUrgency::Background).map_or(0, |_| records)
    }
}

//! A shard's part in the node's physical memory budget, which evicts and refuses nothing.
//!
//! Its *footprint* is the memory that its live data needs, and a *surplus* that can be freed: dead
//! records, free *extents* (the log's units of allocation), what a snapshot pins, copies of the
//! index, and derived forms. The node gives each shard a target for the surplus. While the node is
//! short of memory, background work gets there, by the cheapest means first.

use eagle_pmem::CompactionPolicy;

use crate::{
    persistence::compact::{DEAD_PERCENT_MAX_EAGER, DEAD_PERCENT_MIN, ReclaimUrgency},
    shard::Shard,
};

/// The least work of a slice, in records, and that of a step. Writers would wait otherwise.
const SLICE_RECORDS_MIN: usize = 512;
const STEP_RECORDS: usize = 64;
/// Free extents, derived forms and unsynced dead records may each take the target divided by this.
const PART_DIVISOR: u64 = 4;

/// The memory of a shard, or of all, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemoryFootprint {
    /// Live records and all indexes.
    pub live: u64,
    /// What can be freed without removing a key.
    pub surplus: u64,
}

/// The surplus that a shard may keep.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SurplusTarget {
    /// Its size.
    pub bytes: u64,
    /// The node is short of memory, so the shard must not exceed it.
    pub is_urgent: bool,
}

impl Default for SurplusTarget {
    fn default() -> Self {
        Self { bytes: u64::MAX, is_urgent: false }
    }
}

impl SurplusTarget {
    pub(super) fn part_bytes(self) -> u64 {
        self.bytes / PART_DIVISOR
    }

    /// Whether it is worth a sync or an epoch to free this many bytes.
    pub(super) fn needs(self, bytes: u64) -> bool {
        self.is_urgent && bytes > self.part_bytes()
    }
}

impl Shard {
    /// The shard's memory. With tiering, [`Shard::memory_bytes`] applies instead.
    #[must_use]
    pub fn footprint(&self) -> MemoryFootprint {
        let (log, live) = match self.log.domain().is_dax() {
            true => (0, 0),
            false => (
                self.log.memory_bytes() + self.log.bytes_pinned_in_memory(),
                self.log.usage().bytes_live,
            ),
        };
        let copies = self.index_copy_bytes() + self.derived_forms.borrow().bytes();
        MemoryFootprint {
            // After a start, some live records may not be loaded yet.
            live: live.min(log) + (self.index_bytes() + self.other_bytes()) as u64,
            surplus: log.saturating_sub(live) + copies as u64,
        }
    }

    /// Whether a checkpoint or a snapshot is in progress, so that even a short write may copy a
    /// segment of the index.
    #[inline]
    #[must_use]
    pub fn copies_index(&self) -> bool {
        self.snapshot_job.is_some() || self.checkpoint_job.is_some()
    }

    /// Sets the target for its surplus.
    pub fn set_surplus_target(&mut self, target: SurplusTarget) {
        self.memory_limit.surplus = target;
        let bytes = usize::try_from(target.part_bytes()).unwrap_or(usize::MAX);
        self.derived_forms.get_mut().set_limit(bytes);
    }

    /// Whether background work has to reduce the surplus.
    #[must_use]
    pub fn exceeds_surplus_target(&self) -> bool {
        let target = self.memory_limit.surplus;
        target.is_urgent && self.footprint().surplus > target.bytes
    }

    /// Aborts a snapshot that keeps the surplus in memory, because there is no file to read from.
    pub fn abort_snapshot_for_memory(&self) {
        if self.log.file().is_none() && self.exceeds_surplus_target() {
            self.log.recall_guards();
        }
    }

    /// Does a slice of that work, of about `records` records. Returns the budget used.
    pub(crate) fn reduce_surplus(&mut self, records: usize) -> usize {
        let mut done = 0;
        while done < records.max(SLICE_RECORDS_MIN)
            && self.exceeds_surplus_target()
            && (self.log.release_memory()
                || self.log.move_pinned_to_disk()
                || self.compact_for_memory())
        {
            done += STEP_RECORDS;
        }
        done
    }

    /// Returns whether there was anything to do.
    fn compact_for_memory(&mut self) -> bool {
        if self.log.domain().is_dax() || self.is_compaction_paused() {
            return false;
        }
        if !self.compactor.is_compacting() && self.lazy_free.is_empty() {
            // If no extent comes near the dead space that the target allows, the surplus waits for
            // a sync or a snapshot, and copies would be wasted.
            let (target, live) = (self.memory_limit.surplus.bytes, self.log.usage().bytes_live);
            let percent = (target * 75 / (live + target).max(1))
                .clamp(DEAD_PERCENT_MIN.into(), DEAD_PERCENT_MAX_EAGER);
            match self.log.pick_victim(CompactionPolicy::GreedyForMemory, percent as u8) {
                Some(victim) => self.start_walk(victim),
                None => return false,
            };
        }
        self.reclaim(STEP_RECORDS, ReclaimUrgency::Background).is_some()
    }
}

//! A shard's part in the node's physical memory budget, which evicts and refuses nothing.
//!
//! Its *footprint* is the memory that its live data needs, and a *surplus* that can be freed: dead
//! records, tombstones, free *extents* (the log's units of allocation), what a snapshot pins,
//! copies of the index, derived forms, and unfinished results. The node sets a target for it.
//! While the node is short of memory, background work gets there, by the cheapest means first.

use eagle_pmem::{CompactionPolicy, ExtentId};

use crate::{
    persistence::compact::{DEAD_PERCENT_MAX_EAGER, DEAD_PERCENT_MIN, ReclaimUrgency},
    shard::Shard,
};

/// The least work of a slice, in records, and that of a step. Writers would wait otherwise.
const SLICE_RECORDS_MIN: usize = 512;
const STEP_RECORDS: usize = 64;
/// Free extents, derived forms and unsynced dead records may each take the target divided by this.
const PART_DIVISOR: u64 = 4;
/// The same for tombstones. Dropping them may take a pass over the whole log, so that begins before
/// memory is short.
const TOMBSTONES_DIVISOR: u64 = 2;
/// Free extents stay resident up to this fraction of the shard's share of `maxmemory`.
const RESIDENT_FREE_DIVISOR: u64 = 64;

/// The memory of a shard, or of all, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemoryFootprint {
    /// The records of its data, and all indexes.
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
    /// A record grows by its version when compaction first moves it. So many of those bytes do not
    /// count towards `maxmemory`, or overwrites of equal size would fill it.
    pub version_bytes_max: u64,
}

impl Default for SurplusTarget {
    fn default() -> Self {
        Self { bytes: u64::MAX, is_urgent: false, version_bytes_max: 0 }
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
                self.data_record_bytes().saturating_sub(self.space.transit.unfinished_bytes),
            ),
        };
        let copies = self.index_copy_bytes() + self.derived_forms.borrow().bytes();
        MemoryFootprint {
            // After a start, some live records may not be loaded yet.
            live: live.min(log) + (self.index_bytes() + self.other_bytes()) as u64,
            surplus: log.saturating_sub(live) + copies as u64,
        }
    }

    /// The size of the records that hold keys and values.
    #[inline]
    pub(super) fn data_record_bytes(&self) -> u64 {
        let usage = self.log.usage();
        let removed = self.large_strings.spare_bytes() + self.lazy_free.cold.estimated_bytes();
        usage.bytes_live.saturating_sub(usage.bytes_tombstones + removed)
    }

    /// Whether the footprint exceeds the shard's share of `maxmemory`.
    pub(crate) fn exceeds_memory_share(&self) -> bool {
        let MemoryFootprint { live, surplus } = self.footprint();
        self.memory_limit.share.is_some_and(|share| live + surplus > share)
    }

    /// The most memory that free extents may keep for their reuse.
    pub(crate) fn resident_free_bytes_max(&self) -> u64 {
        let share = self.memory_limit.share.unwrap_or(u64::MAX);
        (share / RESIDENT_FREE_DIVISOR).min(self.memory_limit.surplus.part_bytes())
    }

    /// Whether tombstones take more than their part of the target, in a log that is all in DRAM.
    pub(crate) fn exceeds_tombstone_target(&self) -> bool {
        self.log.usage().bytes_tombstones > self.memory_limit.surplus.bytes / TOMBSTONES_DIVISOR
            && !self.log.domain().is_dax()
            && self.tiered_dead_percent_max().is_none()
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

    /// As [`eagle_pmem::Log::defer_copies_to_memory`].
    pub fn defer_copies_to_memory(&mut self, defers: bool) -> bool {
        self.log.defer_copies_to_memory(defers)
    }

    /// Whether background work has to reduce the surplus.
    #[must_use]
    pub fn exceeds_surplus_target(&self) -> bool {
        let target = self.memory_limit.surplus;
        target.is_urgent && self.footprint().surplus > target.bytes
    }

    /// As [`eagle_pmem::Log::pin_bytes`].
    #[must_use]
    pub fn pin_bytes(&self, bytes: &[u8]) -> Option<eagle_pmem::PinnedBytes> {
        self.log.pin_bytes(bytes)
    }

    /// The part of the surplus that such references keep.
    #[must_use]
    pub fn referenced_bytes(&self) -> u64 {
        self.log.bytes_referenced()
    }

    /// Recalls the references that keep it.
    pub fn recall_references(&self) {
        self.log.recall_references();
    }

    /// Aborts a snapshot that keeps the surplus in memory: there is no file to read from, or the
    /// records that it pins keep too many tombstones needed. References are recalled in any case.
    pub fn abort_snapshot_for_memory(&self) {
        self.recall_references();
        let keeps_tombstones = self.log.usage().bytes_tombstones > self.memory_limit.surplus.bytes;
        if (self.log.file().is_none() || keeps_tombstones) && self.exceeds_surplus_target() {
            self.log.recall_readers();
        }
    }

    /// Does a slice of that work, of about `records` records. Returns the budget used.
    pub(crate) fn reduce_surplus(&mut self, records: usize) -> usize {
        let mut done = 0;
        while done < records.max(SLICE_RECORDS_MIN)
            && self.exceeds_surplus_target()
            && (self.log.release_memory()
                || self.drop_spare_chunks() > 0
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
            let (target, live) = (self.memory_limit.surplus.bytes, self.data_record_bytes());
            let percent = (target * 75 / (live + target).max(1))
                .clamp(DEAD_PERCENT_MIN.into(), DEAD_PERCENT_MAX_EAGER);
            let victim = self.log.pick_victim(CompactionPolicy::GreedyForMemory, percent as u8);
            match victim.or_else(|| self.victim_for_tombstones()) {
                Some(victim) => self.start_walk(victim),
                None => return false,
            };
        }
        self.reclaim(STEP_RECORDS, ReclaimUrgency::Background).is_some()
    }

    /// The extent that keeps too many tombstones needed, however little of it is dead.
    fn victim_for_tombstones(&mut self) -> Option<ExtentId> {
        let is_due = self.exceeds_tombstone_target()
            && !self.log.compaction_skips_pinned()
            && self.log.unblock_tombstones();
        if is_due { self.log.extent_blocking_tombstones() } else { None }
    }
}

//! The account of a pool's free space: decides whether a write runs, waits or is refused.
//!
//! The *pool* is the file that holds the log, and an *extent* is the log's unit of allocation. A
//! pool keeps a *margin* of free extents allocated, in which its data can be removed. A write is
//! admitted if it leaves what its [`SpaceClass`] requires:
//!
//! ```text
//!  free extents   0 ─── compaction ─── margin ─── margin + step ───▶
//!  admitted                        removes    may grow          grows
//! ```
//!
//! A write that lacks space waits while growth, compaction, a sync or eviction will provide some.
//! Otherwise it is refused, unless it removes. A transaction waits before it locks its keys,
//! because space that is freed after its first record is reusable only after its end. Writers also
//! wait for compaction while the pool exceeds its share of `pool-size-max`
//! ([`super::pool_limit`]), but that never refuses them.
//!
//! The margin is estimated from the numbers of keys and elements. The exact size of their
//! tombstones is not in a checkpoint, so a start would have to read all records.

use eagle_pmem::{DefragmentStep, RESERVE_EXTENTS, RecordSizes};

use super::{
    admission::{Admission, WriteRefusal},
    pool_limit::PoolLimit,
    transit::TransitState,
    write_size::{SpaceClass, WriteSize, saturate},
};
use crate::{error::Error, persistence::compact::ReclaimUrgency, shard::Shard, spec::CommandSpec};

/// The smallest margin, in extents: two for compaction, and one for removals.
pub(super) const MARGIN_EXTENTS_MIN: usize = RESERVE_EXTENTS + 1;
/// The margin for each key, in bytes: its tombstone, and the version that a move adds.
const MARGIN_BYTES_PER_KEY: usize = 48;
/// The same for an element of a large collection, which is part of its tombstone.
const MARGIN_BYTES_PER_ELEMENT: usize = 160;
/// A step is one extent, plus the data divided by this.
const STEP_DIVISOR: usize = 16;
/// Writers wait for no less dead space than the log divided by this.
const RECLAIMABLE_DIVISOR: u64 = 32;
/// Records that the compactor examines between two checks of free space.
pub(super) const RECORDS_PER_RECLAIM_CALL: usize = 64;

/// A shard's state of free space.
#[derive(Default)]
pub(crate) struct SpaceAccount {
    pub(super) limit: PoolLimit,
    pub(super) transit: TransitState,
    /// The margin and the step, in extents.
    pub(super) margin: usize,
    step: usize,
    /// Further extents that stay allocated for the writes during a stall of the disk.
    stall_reserve: usize,
    /// The pool's share of `pool-size-max`, in extents.
    share: Option<usize>,
    /// Writers may have to wait soon. Until then, short writes need no admission.
    pub(crate) is_low: bool,
    /// Keys should be evicted for disk space, if the policy allows it.
    pub(crate) wants_eviction: bool,
    /// The last write was refused for disk space.
    is_refusing: bool,
    /// What admitted transactions have announced, in bytes.
    pub(crate) promised_bytes: usize,
    /// The write that waits for space.
    pub(crate) awaited: Option<WriteSize>,
    /// Writers are waiting, for space or for memory.
    has_waiting_writers: bool,
    /// The write command that is running, or ran last.
    pub(super) command: Option<&'static CommandSpec>,
    /// It belongs to a transaction that has begun.
    pub(crate) must_finish: bool,
    /// If it lacks space, the writes before it are undone too, by a restart.
    pub(super) fails_by_restart: bool,
    /// What the last step has prepared for a later one, in bytes.
    pub(super) prepared_bytes: usize,
    /// Expired fields are being removed, whichever command has found them.
    pub(crate) is_expiring: bool,
    /// What the command needs, if one of its reservations has failed.
    pub(super) shortage: Option<WriteSize>,
    /// That is the error of the command.
    pub(super) has_failed_command: bool,
}

impl SpaceAccount {
    /// Whether compaction should reclaim even little dead space.
    pub(crate) fn needs_compaction(&self) -> bool {
        self.is_low || self.awaited.is_some()
    }

    /// The pool's share plus so many sixteenths, with an extent for each for small pools.
    fn share_plus(&self, sixteenths: usize) -> usize {
        self.share.map_or(usize::MAX, |share| share + share * sixteenths / 16 + sixteenths)
    }
}

/// The sixteenths by which a pool exceeds its share when compaction becomes urgent, when writers
/// wait, and when removals and compaction itself wait.
const EXCESS_LOW: usize = 2;
const EXCESS_FOR_WRITERS: usize = 3;
const EXCESS_MAX: usize = 4;

impl Shard {
    /// Recomputes the account from the log's counters.
    pub(crate) fn update_free_space(&mut self) {
        self.publish_pool_usage();
        let extents = |bytes: u64| (bytes >> self.config.extent_size.ilog2()) as usize;
        let (data, share) = (extents(self.log.data_bytes()), self.pool_share().map(extents));
        let keys: usize = self.databases.iter().map(|database| database.key_index.len()).sum();
        let tombstones = keys * MARGIN_BYTES_PER_KEY
            + self.collections.element_count() * MARGIN_BYTES_PER_ELEMENT;
        // The limit on the files comes first. A larger removal then allocates what it needs.
        let within_share =
            share.map_or(usize::MAX, |share| (share + share / 8).saturating_sub(data));
        let tombstones = extents(tombstones as u64).min(data + data / 2).min(within_share);
        let reclaimable = extents(self.log.reclaimable_bytes());
        (self.space.margin, self.space.step) = match self.log.has_backing_store() {
            true => (MARGIN_EXTENTS_MIN + tombstones, 1 + data / STEP_DIVISOR),
            // Compaction frees space at once, even within a command.
            false => (RESERVE_EXTENTS, 0),
        };
        self.space.share = share;

        let awaited = self.space.awaited.map_or(1, |write| self.extents_for(write));
        let wanted = self.extents_kept(SpaceClass::Grows) + awaited;
        let ample = wanted + self.space.step.max(RESERVE_EXTENTS);
        let (left, occupied) = (self.log.extents_left(), self.log.extents_occupied());
        let pending = occupied.saturating_sub(self.log.usage().extents);
        // Dead space is part of the margin. It is compacted when the disk fills up.
        let free_min = match self.log.is_disk_low() || left < wanted {
            _ if self.awaited_run().is_some() => left + awaited,
            true => ample,
            false => {
                let margin = self.space.margin.saturating_sub(reclaimable + pending);
                let unused = self.space.share_plus(0).saturating_sub(occupied + ample);
                margin.max(MARGIN_EXTENTS_MIN) + 1 + self.space.stall_reserve.min(unused)
            }
        };
        self.log.set_allocation_bounds(free_min, self.space.share_plus(EXCESS_MAX));
        self.space.is_low = left < ample || occupied >= self.space.share_plus(EXCESS_LOW);
        self.space.is_refusing &= left < wanted;
        self.space.wants_eviction = !self.config.is_memory_only
            && !self.log.may_grow()
            && (left + pending < ample || pending == 0 && self.awaited_run().is_some());
    }

    /// Prepares the stage and the pool for this many bytes of appends while the disk stalls.
    /// Neither can grow then, and a commit is only staged if the pool has its space.
    pub fn set_stall_reserve(&mut self, bytes: usize) {
        let stage = self.log.stage_mut().filter(|stage| stage.file().is_some());
        self.space.stall_reserve =
            stage.map_or(0, |stage| stage.set_reserve(bytes)) / self.config.extent_size;
    }

    /// The free extents that a write of this class must leave. A replica must not refuse what its
    /// primary has accepted, so it may use the step.
    pub(super) fn extents_kept(&self, class: SpaceClass) -> usize {
        let promised = (2 * self.space.promised_bytes) >> self.config.extent_size.ilog2();
        let leaves_step = class == SpaceClass::Grows && !self.is_replica;
        self.space.margin + promised + if leaves_step { self.space.step } else { 0 }
    }

    fn extents_for(&self, write: WriteSize) -> usize {
        self.log
            .extents_needed_for(RecordSizes { bytes: write.bytes, longest: write.longest as usize })
    }

    /// Whether a write would leave the extents that its class must keep. The rest of the open
    /// extent does not count, because a removal may have taken that from the margin.
    fn leaves_margin(&self, write: WriteSize) -> bool {
        let count = self.extents_for(write);
        self.log.extents_left() >= count + self.extents_kept(write.class)
            && self.log.has_run_for(write.longest as usize)
    }

    /// Whether a write can begin now. A removal may use the margin.
    pub fn has_space_for(&mut self, write: WriteSize) -> bool {
        let sizes = RecordSizes { bytes: write.bytes + self.markers_bytes(), longest: 0 };
        self.is_ample(write.bytes)
            || self.leaves_margin(write)
            || write.class == SpaceClass::Removes && self.reserve_or_grow(sizes, 0)
    }

    /// Makes sure that a command which has locked its keys can append this many bytes of short
    /// records in a later step. The pool grows if it must. The owner keeps other writers from that
    /// space with [`Self::promise_prepared_space`].
    ///
    /// A command within an `EXEC` or a script prepares nothing, because a bound that is too
    /// generous must not make it fail. In a cache it does, because no restart would undo it.
    ///
    /// # Errors
    /// They would take space from the margin.
    pub(crate) fn prepare_space_for_step(&mut self, bytes: usize) -> Result<(), Error> {
        self.prepare_space_for_records(RecordSizes { bytes, longest: 0 })
    }

    /// The same for records of any length. Long ones leave gaps at the ends of extents.
    pub(crate) fn prepare_space_for_records(&mut self, sizes: RecordSizes) -> Result<(), Error> {
        let (bytes, longest) = (sizes.bytes, saturate(sizes.longest));
        let restarts = self.space.fails_by_restart && (self.is_replica || !self.evicts_all_keys());
        if self.config.is_memory_only || restarts || bytes == 0 {
            return Ok(());
        }
        // Promises count twice, and this is a bound already.
        self.space.prepared_bytes = bytes.div_ceil(2);
        if self.log.fits_open_extent(bytes + 2 * self.space.promised_bytes) {
            return Ok(());
        }
        let write = WriteSize { bytes, longest, ..WriteSize::short(SpaceClass::MayGrow) };
        self.log.verify_assumed_space(self.extents_for(write));
        self.update_free_space();
        let needed = self.extents_for(write) + self.extents_kept(write.class);
        let missing = needed.saturating_sub(self.log.extents_left());
        let fits = missing == 0 || self.log.grow_now(missing) && self.leaves_margin(write);
        if fits { Ok(()) } else { Err(self.out_of_space_error()) }
    }

    /// Adds what the last step has prepared to the promised space. Returns the bytes that
    /// [`Self::release_transaction`] must get in addition.
    #[inline]
    pub fn promise_prepared_space(&mut self) -> usize {
        let bytes = std::mem::take(&mut self.space.prepared_bytes);
        self.space.promised_bytes += bytes;
        bytes
    }

    /// Whether the pool may be unable to grow by much.
    #[must_use]
    pub fn is_disk_low(&self) -> bool {
        self.log.is_disk_low()
    }

    #[inline]
    fn is_ample(&self, bytes: usize) -> bool {
        !self.space.is_low && self.log.fits_open_extent(bytes + self.space.promised_bytes + 1)
    }

    /// Whether a write of this size needs no admission.
    #[inline]
    pub fn has_ample_space(&mut self, bytes: usize) -> bool {
        let bytes = bytes + self.markers_bytes();
        !self.is_pool_low()
            && (self.is_ample(bytes) || {
                let write = WriteSize {
                    bytes,
                    longest: saturate(bytes),
                    ..WriteSize::short(SpaceClass::Grows)
                };
                self.log.verify_assumed_space(self.extents_for(write));
                self.leaves_margin(write)
            })
    }

    /// Decides on a write. If it waits, background work frees space for it.
    pub fn admit_to_pool(&mut self, write: WriteSize) -> Admission {
        if self.is_ample(write.bytes) {
            return Admission::Runs;
        }
        let count = self.extents_for(write);
        self.log.verify_assumed_space(count);
        self.update_free_space();
        let (removes, occupied) = (write.class == SpaceClass::Removes, self.log.extents_occupied());
        let fits = self.leaves_margin(write);
        let waits = if fits {
            let excess = if removes { EXCESS_MAX } else { EXCESS_FOR_WRITERS };
            occupied >= self.space.share_plus(excess) && self.will_reclaim_space()
        } else {
            // A cache does not evict most of its keys for one write.
            let evicts = !removes
                && !self.config.is_memory_only
                && self.can_evict_eventually()
                && count <= (occupied + self.log.extents_left()) / 2;
            self.log.may_grow() || evicts || self.will_reclaim_space()
        };
        if waits {
            self.space.awaited = Some(write);
            self.update_free_space();
            return Admission::Waits;
        }
        self.space.is_refusing |= !fits;
        if fits || removes { Admission::Runs } else { Admission::Refused(WriteRefusal::Space) }
    }

    /// Decides again on the write that waits.
    pub fn awaited_verdict(&mut self) -> Admission {
        self.space.awaited.take().map_or(Admission::Runs, |write| self.admit_to_pool(write))
    }

    /// Whether extents will become free without another removal.
    fn will_reclaim_space(&mut self) -> bool {
        let (usage, extent) = (self.log.usage(), self.config.extent_size as u64);
        let is_worth_waiting =
            self.log.reclaimable_bytes() >= extent.max(usage.bytes / RECLAIMABLE_DIVISOR);
        self.log.has_pending_free()
            || !self.lazy_free.is_empty()
            || !self.lazy_free.cold.is_empty()
            || self.snapshot_pins_space()
            || is_worth_waiting && self.log.extents_left() > 0 && self.expects_victim()
    }

    /// Whether compaction waits for the extents that it has freed. Its copies would take the space
    /// of a running transaction, or make the pool larger than it may be.
    pub(crate) fn is_compaction_paused(&self) -> bool {
        let kept = if self.log.has_held_space() {
            self.extents_kept(SpaceClass::Grows)
        } else {
            MARGIN_EXTENTS_MIN
        };
        self.log.has_pending_free()
            && (self.log.extents_left() <= kept
                || self.log.extents_occupied() >= self.space.share_plus(EXCESS_MAX))
    }

    /// The contiguous bytes of the waiting write, if it lacks adjacent extents for them.
    fn awaited_run(&self) -> Option<usize> {
        Some(self.space.awaited?.longest as usize).filter(|bytes| !self.log.has_run_for(*bytes))
    }

    /// Moves live records out of the way of a writer that only lacks adjacent extents. Eviction
    /// would free extents at random places, and could empty most of the cache before a gap opens.
    /// `None` if that is not the case or does not help, else whether there was anything to do now.
    pub(super) fn defragment(&mut self) -> Option<bool> {
        let (write, bytes) = self.space.awaited.zip(self.awaited_run())?;
        if !self.leaves_margin(WriteSize { longest: 0, bytes: 2 * write.bytes, ..write }) {
            return None;
        }
        if !self.compactor.is_compacting() {
            match self.log.defragment(bytes)? {
                DefragmentStep::Compact(extent) => self.start_walk(extent),
                DefragmentStep::Wait => return Some(false),
            };
        }
        let has_worked = self.reclaim(RECORDS_PER_RECLAIM_CALL, ReclaimUrgency::ForWrite).is_some();
        (has_worked || self.walker.awaits_disk).then_some(has_worked)
    }

    /// Whether a snapshot pins space that writers could otherwise use.
    fn snapshot_pins_space(&self) -> bool {
        self.log.bytes_pinned() > 0
            || self.log.has_view_with_deferred_recall()
                && self.log.usage().bytes_dead > self.config.extent_size as u64
    }

    /// From now on, a snapshot is aborted (*recalled*) in favour of writers only by
    /// [`Shard::abort_snapshot_for_space`].
    pub fn defer_snapshot_abort(&mut self) {
        if !self.config.is_memory_only {
            self.log.defer_recall();
        }
    }

    /// Aborts a snapshot if it pins space that writers need.
    pub fn abort_snapshot_for_space(&self) {
        if self.snapshot_pins_space() {
            self.log.recall_readers();
        }
    }

    /// Whether a snapshot is worth a long wait: no removal is waiting, and the pool could hold the
    /// data twice, as a snapshot needs at worst.
    #[must_use]
    pub fn has_space_for_snapshot(&self) -> bool {
        self.space.awaited.is_none_or(|write| write.class != SpaceClass::Removes)
            && self.log.usage().bytes_live <= self.log_bytes_max() / 2
    }

    /// What a transaction that has begun can write before the pool must grow, in bytes.
    #[must_use]
    pub fn spare_pool_bytes(&self) -> u64 {
        let taken = (self.log.extents_occupied() + MARGIN_EXTENTS_MIN) * self.config.extent_size;
        self.pool_file().map_or(0, |file| file.allocated_bytes().saturating_sub(taken as u64))
    }

    /// Whether even short writes need [`Shard::admit_to_pool`].
    #[inline]
    #[must_use]
    pub fn is_space_low(&self) -> bool {
        self.space.is_low
    }

    /// Whether writers may soon have to wait, for space or for `pool-size-max`.
    #[inline]
    #[must_use]
    pub fn is_pool_low(&self) -> bool {
        self.space.is_low || self.space.limit.is_near()
    }

    /// Sets whether writers are waiting.
    pub fn set_writers_waiting(&mut self, are_waiting: bool) {
        self.space.has_waiting_writers = are_waiting;
        if !are_waiting {
            self.space.awaited = None;
            self.log.stop_defragmenting();
        }
    }

    /// Whether writers are waiting, so that the disk must be synced immediately.
    #[must_use]
    pub fn has_writers_awaiting_space(&self) -> bool {
        self.space.has_waiting_writers
    }

    /// Whether writes are refused for disk space or for `pool-size-max`.
    #[must_use]
    pub fn is_log_full(&self) -> bool {
        self.space.is_refusing || self.exceeds_pool_limit(0)
    }

    /// The error for a full log: out of memory, or pool full.
    pub(crate) fn out_of_space_error(&self) -> Error {
        if self.config.is_memory_only { Error::OutOfMemory } else { Error::PoolFull }
    }
}

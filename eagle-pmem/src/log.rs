//! The log of a shard: records are appended to extents, read in place, and accounted for when they
//! die.
//!
//! A *pool* is the file or memory that holds a shard's log. An *extent* is the log's unit of
//! allocation. Two extents are open at a time: one for new records, and one for records that
//! compaction moves. This keeps old and new data apart. If a record does not fit, the extent is
//! sealed and another one is opened. A record that is larger than an extent gets a *run* of
//! adjacent ones. A *group* is a series of records that recovery applies atomically. A record's
//! *version* is its number in the order of appends. A *commit* closes the changes since the
//! previous one as a batch, to be persisted.
//!
//! [`Log::reserve`] guarantees the space before a command runs, so that a command cannot fail
//! halfway. An append without reserved space is a bug in the shard, and stops the process.
//! [`RESERVE_EXTENTS`] are left for deletes and compaction, because these free space.
//!
//! A log may be **recoverable**: its contents can then be rebuilt by replaying its bytes. Nothing
//! that is committed changes in place, deletes write tombstones, groups are flagged, and moved
//! records carry their version. Without a *backing store* (a file or persistent memory), as with
//! `--pool none`, the log is not recoverable. A new value of the same size then overwrites the old
//! one, and none of this has any cost.
//!
//! Invariants: the live bytes of an extent are those of its records that were neither marked dead
//! nor moved. A sealed extent is freed by the call that marks its last record dead.

mod append;
mod batch_order;
mod check;
mod cold;
mod commit;
mod compact;
mod dead;
mod file_scrub;
mod group;
mod overwrite;
mod pending;
mod pin;
mod recover;
mod scrub;
mod sequence_mark;
mod space;
mod state;
mod storage;
mod superblock_state;
mod tail;
mod tombstone;
mod transaction;
mod verify;

pub use append::RecordEdit;
pub use batch_order::{BATCH_FORMAT_VERSION, WrittenBatches};
pub use check::LogCheckError;
pub use cold::{ColdStats, DiskOp, FetchOutcome, ReadFailure, RecordPins};
pub use commit::{DeferredCommit, LogCommit};
pub use compact::{CompactionPolicy, CopyPrices, DefragmentStep, ExtentWalk, WalkedRecord};
pub use file_scrub::FileScrubCursor;
pub use pin::{LogView, PinnedBytes, RecallSignal};
pub use recover::{
    DamageKind, DamagedRange, EXTENT_KINDS, RECORD_KINDS, RecoveryReport, RecoveryScan,
    RecoveryVerdict,
};
pub use scrub::{ScrubCursor, ScrubResult};
pub(crate) use sequence_mark::SequenceMark;
pub use space::RecordSizes;
pub use state::{LogState, StaleExtents};
pub use tail::{LogMark, LogTail, RecoveredTail};
pub(crate) use tombstone::FirstDeath;
pub use tombstone::{KeyHasher, TombstoneBounds, TombstoneNeed};
pub use transaction::mark_bytes_max;

use crate::checksum::{ExtentSeed, RecordHasher};
use crate::domain::{MapMode, PersistenceDomain, PmemWrites};
use crate::error::PoolError;
use crate::extent::{Extent, ExtentId, ExtentState, ExtentTable, GROWTH_BYTES_MIN};
use crate::layout::{
    EXTENT_BYTES_DEFAULT, EXTENT_BYTES_MAX, EXTENT_BYTES_MIN, POOL_BYTES_MAX, RECORD_ALIGN,
    SUPERBLOCKS_BYTES, extent_header,
};
use crate::mapping::{GUARD_BYTES, PoolMapping, SharedMapMode};
use crate::offset::{LogPosition, PoolOffset};
use crate::pool::PoolFile;
use crate::record::Record;
use crate::stage::Stage;
use crate::superblock::Superblock;
use crate::sync::LogSyncState;
use crate::test_hooks::sizes;
use cold::{ColdState, FileMappedExtents};
use compact::ExtentSampler;
use dead::DeadBitmaps;
use pin::{PinGuard, PinState};
use std::cell::Cell;
use std::ops::Range;
use superblock_state::SuperblockState;
use tombstone::DeadKeyFilter;
use transaction::UnstableTransactions;
use verify::VerifyState;

/// Extents that only deletes and compaction may use: one to move records to, and one for
/// tombstones.
pub const RESERVE_EXTENTS: usize = 2;

/// A backing store may exceed its capacity by this fraction (1/n), for deletes and compaction.
/// Both free more space than they use, and without this headroom a full pool could not be emptied
/// in one go.
pub(crate) const HEADROOM_DIVISOR: usize = 4;

/// The settings of a log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogConfig {
    /// Distinguishes the bytes of this pool from those of others.
    pub pool_id: u64,
    /// Size of an extent in bytes: a power of two between 64 KiB and 1 GiB.
    pub extent_bytes: usize,
    /// The maximum total size of the extents in use. Address space is reserved for it.
    pub capacity_bytes: u64,
    /// Whether the log's contents can be rebuilt by replaying its bytes.
    pub is_recoverable: bool,
    /// Whether the system may use transparent huge pages.
    pub huge_pages: bool,
    /// How the file of the pool is mapped, if there is one.
    pub map_mode: MapMode,
    /// The minimum growth step of a backing store. Only tests of small pools change it from
    /// [`GROWTH_BYTES_MIN`].
    pub growth_bytes_min: u64,
}

impl LogConfig {
    /// The settings of a log that is not recoverable, with about 64 extents of at most 8 MiB.
    pub fn new(pool_id: u64, capacity_bytes: u64) -> Self {
        let fit = usize::try_from(capacity_bytes / 64).unwrap_or(EXTENT_BYTES_MAX).max(1);
        let extent_bytes = (1 << fit.ilog2()).clamp(EXTENT_BYTES_MIN, EXTENT_BYTES_DEFAULT);
        Self {
            pool_id,
            extent_bytes,
            capacity_bytes,
            is_recoverable: false,
            huge_pages: false,
            map_mode: MapMode::Auto,
            growth_bytes_min: GROWTH_BYTES_MIN,
        }
    }

    /// The number of extents to reserve address space for: twice the capacity. Address space is
    /// free, and the slack lets large records find adjacent extents and freed extents wait for the
    /// backing store.
    fn addressable_extents(&self) -> Result<usize, PoolError> {
        let &Self { extent_bytes, capacity_bytes, .. } = self;
        if !extent_bytes.is_power_of_two()
            || !(EXTENT_BYTES_MIN..=EXTENT_BYTES_MAX).contains(&extent_bytes)
        {
            return Err(PoolError::ExtentSize { bytes: extent_bytes });
        }
        let extent = extent_bytes as u64;
        let (bytes_min, bytes_max) =
            ((RESERVE_EXTENTS as u64 + 1) * extent, POOL_BYTES_MAX - extent);
        if !(bytes_min..=bytes_max).contains(&capacity_bytes) {
            return Err(PoolError::Capacity { bytes: capacity_bytes, bytes_min, bytes_max });
        }
        Ok((capacity_bytes / extent * 2).min((POOL_BYTES_MAX - SUPERBLOCKS_BYTES as u64) / extent)
            as usize)
    }

    /// These settings, overridden by those in the pool's superblock.
    const fn with_superblock(self, superblock: &Superblock) -> Self {
        let &Superblock { pool_id, extent_bytes, .. } = superblock;
        Self { pool_id, extent_bytes, is_recoverable: true, ..self }
    }

    /// The number of addressable extents for a backing store. It may exceed the capacity only by
    /// [`HEADROOM_DIVISOR`], but must cover the backing store's current size.
    fn addressable_with_backing_store(&self, backing_bytes: u64) -> Result<usize, PoolError> {
        let limit = self.addressable_extents()?;
        let capacity = (self.capacity_bytes / self.extent_bytes as u64) as usize;
        let existing = backing_bytes
            .saturating_sub(SUPERBLOCKS_BYTES as u64)
            .div_ceil(self.extent_bytes as u64) as usize;
        let bytes_max = POOL_BYTES_MAX;
        if backing_bytes > bytes_max {
            return Err(PoolError::Capacity { bytes: backing_bytes, bytes_min: 0, bytes_max });
        }
        Ok(limit
            .min(capacity + capacity / HEADROOM_DIVISOR + RESERVE_EXTENTS)
            .max(existing + RESERVE_EXTENTS))
    }

    /// The address space for so many extents.
    const fn mapped_bytes(&self, addressable: usize) -> usize {
        SUPERBLOCKS_BYTES + addressable * self.extent_bytes
    }
}

/// The space usage of a log. The numbers are maintained incrementally, so reading them is cheap.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogUsage {
    /// Extents that hold records or are open.
    pub extents: usize,
    /// Extents that were used and are free.
    pub extents_free: usize,
    /// Free extents that are still resident.
    pub extents_free_resident: usize,
    /// The size of the extents in use, including headers and unused tails.
    pub bytes: u64,
    /// Bytes of records, live or dead.
    pub bytes_used: u64,
    /// Bytes of live records.
    pub bytes_live: u64,
    /// Bytes of dead records. Compaction can free about this much.
    pub bytes_dead: u64,
    /// Bytes of live tombstones.
    pub bytes_tombstones: u64,
    /// The bytes by which live records have grown when compaction first moved them.
    pub bytes_versions: u64,
    /// The configured capacity.
    pub bytes_max: u64,
}

/// Selects one of the two open extents: for new records, or for compaction.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AppendTarget {
    Appended = 0,
    Compacted = 1,
}

/// The offset of a record that is being written, and its checksum seed.
#[derive(Clone, Copy)]
struct RecordLocation {
    offset: PoolOffset,
    seed: ExtentSeed,
}

impl RecordLocation {
    #[inline(always)]
    fn range(self, len: usize) -> Range<u64> {
        self.offset.byte_offset()..self.offset.byte_offset() + len as u64
    }
}

/// Fresh memory is faulted in ahead of the appends, in steps of this size.
const PREFAULT_STEP_BYTES: u64 = 64 << 10;

/// The append position in an open extent.
#[derive(Clone, Copy)]
struct AppendCursor {
    next: u64,
    /// Records can be appended up to here on the fast path.
    fast_path_end: u64,
    /// The end of the extent's space for records.
    end: u64,
    /// Records up to here have their checksums and are marked as written.
    checksummed_to: u64,
    /// The memory up to here is resident, or is not to be faulted in ahead.
    prefaulted_to: u64,
    /// The memory after `next` was released. A reused extent is otherwise resident as a whole.
    is_rest_released: bool,
    seed: ExtentSeed,
    extent: ExtentId,
}

impl AppendCursor {
    /// No extent is open. Nothing fits, so the other fields are not read.
    const CLOSED: Self = Self {
        next: 0,
        fast_path_end: 0,
        end: 0,
        checksummed_to: 0,
        prefaulted_to: 0,
        is_rest_released: true,
        seed: ExtentSeed::NONE,
        extent: ExtentId::FIRST,
    };

    const fn is_closed(&self) -> bool {
        self.end == 0
    }

    /// The bytes that can be appended on the fast path.
    #[inline(always)]
    const fn fast_bytes(&self) -> u64 {
        self.fast_path_end - self.next
    }

    /// The bytes that still fit in the extent.
    #[inline(always)]
    const fn remaining(&self) -> u64 {
        self.end - self.next
    }

    /// Extends the fast path by at least `len` bytes, which must fit.
    fn extend_fast_path(&mut self, len: u64, mapping: &PoolMapping) {
        self.fast_path_end =
            self.end.min(self.next + len.max(sizes::UNCHECKSUMMED_BYTES_MAX.get() as u64));
        // A group may declare much more than it appends.
        let wanted =
            self.fast_path_end.min(self.next + sizes::UNCHECKSUMMED_BYTES_MAX.get() as u64);
        if wanted > self.prefaulted_to {
            let end = self.end.min(wanted.next_multiple_of(PREFAULT_STEP_BYTES));
            mapping.prefault(std::mem::replace(&mut self.prefaulted_to, end).max(self.next)..end);
        }
    }

    /// Moves the end. It must not be before `next`.
    fn set_end(&mut self, end: u64) {
        self.end = end;
        self.fast_path_end = self.fast_path_end.min(end);
    }
}

/// A group that is being appended.
#[derive(Clone, Copy)]
struct OpenGroup {
    /// It declared its size, and is in one extent.
    is_bounded: bool,
    /// The log's position when the group started.
    start_position: LogPosition,
    /// Once it has a record: the same position, and the sequence of the first record's extent.
    first_record: Option<(LogPosition, u64)>,
    /// The last record so far.
    last_record: Option<PoolOffset>,
    /// The number of nested groups that have not ended.
    nested_depth: usize,
    /// For a merged group: the offset of the append cursor when it started.
    merged_from: Option<u64>,
}

impl OpenGroup {
    const fn new(start_position: LogPosition) -> Self {
        Self {
            is_bounded: false,
            start_position,
            first_record: None,
            last_record: None,
            nested_depth: 0,
            merged_from: None,
        }
    }
}

/// A shard's log of records.
pub struct Log {
    mapping: PoolMapping,
    /// Records below this offset are read in place without further checks: the mapping's length, or
    /// 0 while some extents are not in memory, or not verified.
    in_place_limit: usize,
    cold: ColdState,
    verification: Box<VerifyState>,
    read_count: Cell<u64>,
    extents: ExtentTable,
    append_cursors: [AppendCursor; 2],
    hasher: RecordHasher,
    is_recoverable: bool,
    domain: PersistenceDomain,
    bytes_used: u64,
    bytes_live: u64,
    bytes_tombstones: u64,
    bytes_versions: u64,
    /// The total size of the records that were replaced or deleted. It is the clock of compaction.
    bytes_died: u64,
    dead_keys: Option<Box<DeadKeyFilter>>,
    /// How many of those filters were created.
    dead_key_filters: u64,
    /// The unused bytes of the extents that earlier processes left less than half full.
    bytes_underfilled: u64,
    /// The version of the next extent's first record.
    next_version: u64,
    recovered_tail: RecoveredTail,
    /// The last extent opened for appending: its sequence, or 0 for none, and its index.
    last_appended: (u64, u32),
    /// The expected size of the shard's index, for the header of the next extent.
    index_size_hint: u64,
    position: LogPosition,
    /// The maximum number of extents in use. With a backing store it includes the headroom.
    extents_max: usize,
    /// The configured capacity in extents.
    capacity_extents: usize,
    /// Bytes that are reserved for the log's internal records.
    held_bytes: u64,
    open_group: Option<OpenGroup>,
    /// The record that [`Log::append_or_replace`] wrote last, and the start of its group. Cleared
    /// when the end of the log is recorded somewhere.
    replaceable: std::cell::Cell<Option<(PoolOffset, Option<LogPosition>)>>,
    /// The last merged group, and the position at its end. It is cleared likewise.
    resumable: Cell<Option<(OpenGroup, LogPosition)>>,
    /// Ranges written since the last commit, excluding records whose checksums are pending.
    dirty_ranges: Vec<Range<u64>>,
    /// Whether `dirty_ranges` was returned to the caller and must be cleared.
    are_dirty_ranges_taken: bool,
    /// The sync state of the backing store, if there is one.
    durability: Option<Box<LogSyncState>>,
    file_mapped: FileMappedExtents,
    /// The backing store, if it is a file.
    file: Option<PoolFile>,
    /// Holds commits that are not written to the file yet, in case the process crashes.
    stage: Option<Stage>,
    /// The position of the last commit, and the committed pages whose write has not started.
    committed_position: LogPosition,
    unwritten_ranges: Vec<Range<u64>>,
    /// The position at which records other than sync markers last got their checksums.
    last_record_position: LogPosition,
    dead_bitmaps: DeadBitmaps,
    sampler: ExtentSampler,
    /// The state of the superblock, if the log has one.
    superblock_state: Option<Box<SuperblockState>>,
    /// Transactions that are not known to be durable on all shards, so a crash may roll them back.
    unstable_transactions: UnstableTransactions,
    /// The order of its batches among those of other shards, if it records that.
    batch_order: Option<Box<batch_order::BatchOrder>>,
    /// The bytes that each appended extent then keeps for its last batch mark.
    batch_mark_room: u64,
    /// The size that the backing store is known to have allocated.
    backing_bytes_allocated: u64,
    /// How the backing store is mapped, if it is persistent memory.
    dax_sharing: SharedMapMode,
    pmem_writes: PmemWrites,
    /// Its readers, and the guard if this log is itself a view.
    pins: PinState,
    view_guard: Option<PinGuard>,
}

/// A log may be created on one thread and used on another.
const _: fn() = || {
    fn assert_send<T: Send>() {}
    assert_send::<Log>();
};

impl Log {
    /// Creates a log in anonymous memory, which is lost when the process exits.
    ///
    /// # Errors
    /// If the extent size or capacity is invalid, or the address range cannot be reserved.
    pub fn anonymous(config: LogConfig) -> Result<Self, PoolError> {
        let addressable = config.addressable_extents()?;
        let mapping = PoolMapping::anonymous(config.mapped_bytes(addressable), config.huge_pages)?;
        let extents = ExtentTable::new(config.pool_id, config.extent_bytes, addressable);
        Ok(Self::from_parts(config, mapping, extents))
    }

    fn from_parts(config: LogConfig, mapping: PoolMapping, extents: ExtentTable) -> Self {
        let extents_max = (config.capacity_bytes / config.extent_bytes as u64) as usize;
        Self {
            in_place_limit: mapping.len(),
            cold: ColdState::default(),
            verification: Box::default(),
            read_count: Cell::new(0),
            pins: PinState::new(&mapping),
            mapping,
            extents,
            append_cursors: [AppendCursor::CLOSED; 2],
            hasher: RecordHasher::new(),
            is_recoverable: config.is_recoverable,
            domain: PersistenceDomain::Volatile,
            bytes_used: 0,
            bytes_live: 0,
            bytes_tombstones: 0,
            bytes_versions: 0,
            bytes_died: 0,
            dead_keys: None,
            dead_key_filters: 0,
            bytes_underfilled: 0,
            next_version: 1,
            recovered_tail: RecoveredTail::default(),
            last_appended: (0, 0),
            index_size_hint: 0,
            position: LogPosition::default(),
            extents_max,
            capacity_extents: extents_max,
            held_bytes: 0,
            open_group: None,
            replaceable: None.into(),
            resumable: None.into(),
            dirty_ranges: Vec::new(),
            are_dirty_ranges_taken: false,
            file_mapped: FileMappedExtents::new(0),
            durability: None,
            file: None,
            stage: None,
            committed_position: LogPosition::default(),
            unwritten_ranges: Vec::new(),
            last_record_position: LogPosition::default(),
            dead_bitmaps: DeadBitmaps::new(config.extent_bytes),
            sampler: ExtentSampler::default(),
            superblock_state: None,
            unstable_transactions: UnstableTransactions::default(),
            batch_order: None,
            batch_mark_room: 0,
            backing_bytes_allocated: 0,
            dax_sharing: SharedMapMode::Sync,
            pmem_writes: PmemWrites::default(),
            view_guard: None,
        }
    }

    /// Where the pool's stores become durable.
    pub const fn domain(&self) -> &PersistenceDomain {
        &self.domain
    }

    /// Whether the log is recoverable. If so, nothing is overwritten in place, and deletes need
    /// space.
    pub const fn is_recoverable(&self) -> bool {
        self.is_recoverable
    }

    /// The largest record, by [`crate::RecordParts::bytes`], that shares an extent with others.
    pub const fn single_extent_record_bytes_max(&self) -> usize {
        (self.extents.payload_bytes() - self.batch_mark_room) as usize
    }

    /// The current space usage.
    #[inline]
    pub fn usage(&self) -> LogUsage {
        let (extents_free, extents_free_resident) = self.extents.free_counts();
        LogUsage {
            extents: self.extents.in_use(),
            extents_free,
            extents_free_resident,
            bytes: self.extents.in_use() as u64 * self.extents.extent_bytes(),
            bytes_used: self.bytes_used,
            bytes_live: self.bytes_live,
            bytes_dead: self.bytes_used - self.bytes_live,
            bytes_tombstones: self.bytes_tombstones,
            bytes_versions: self.bytes_versions,
            bytes_max: self.capacity_extents as u64 * self.extents.extent_bytes(),
        }
    }

    /// The log's memory usage in bytes: all records including dead ones, extent headers, and
    /// resident free extents. The unwritten part of an open extent does not count. With tiering,
    /// the cache counts in place of the cold extents.
    #[inline]
    pub fn memory_bytes(&self) -> u64 {
        let headers = self.extents.in_use() as u64 * extent_header::BYTES as u64;
        self.without_cold_bytes(self.bytes_used)
            + headers
            + self.dead_bitmaps.bytes()
            + self.dead_key_filter_bytes()
            + self.extents.bytes_free_resident()
            + self.bytes_unreleased()
            + self.bytes_freed_resident()
    }

    /// The accounting of an extent.
    ///
    /// # Panics
    /// If the pool has no such extent.
    pub fn extent(&self, id: ExtentId) -> &Extent {
        self.extents.get(id)
    }

    /// The sequence number that the next extent gets when it is opened.
    pub const fn next_sequence(&self) -> u64 {
        self.extents.next_sequence()
    }

    /// Every extent that holds records. A run appears once, as its first extent.
    pub fn extents(&self) -> impl Iterator<Item = (ExtentId, &Extent)> {
        self.extents.iter()
    }

    /// The extent of a record, or the first one if the record has several.
    #[inline]
    pub fn extent_of(&self, offset: PoolOffset) -> ExtentId {
        self.extents.id_of(offset.byte_offset())
    }

    /// Reads the record at an offset that the log returned, which must still be live. Any other
    /// offset yields arbitrary bytes of the pool.
    ///
    /// # Panics
    /// If the offset is beyond the pool, or the record is damaged, which a fetch would have told.
    #[inline(always)]
    pub fn read(&self, offset: PoolOffset) -> Record<'_> {
        if (offset.byte_offset() as usize) < self.in_place_limit {
            self.read_below(offset, self.in_place_limit)
        } else {
            self.read_with_cold_data(offset)
        }
    }

    /// How often records were read, by which tests bound work. Only debug builds count that.
    pub fn read_count(&self) -> u64 {
        self.read_count.get()
    }

    /// Reads a record from the mapping, which waits for the disk if its extent is cold.
    #[inline(always)]
    fn read_in_place(&self, offset: PoolOffset) -> Record<'_> {
        self.read_below(offset, self.mapping.len())
    }

    /// The same, given the mapping's length.
    #[inline(always)]
    fn read_below(&self, offset: PoolOffset, len: usize) -> Record<'_> {
        let byte = offset.byte_offset() as usize;
        assert!(byte < len, "the offset is beyond the pool");
        #[cfg(debug_assertions)]
        self.assert_readable(offset);
        #[cfg(debug_assertions)]
        self.read_count.set(self.read_count.get() + 1);
        // SAFETY: the record starts within the mapping, which is readable and initialised. With
        // short lengths it ends within the guard region after the mapping at the latest. Long
        // lengths are checked. It changes only through `&mut self`.
        unsafe {
            Record::from_ptr_unchecked(self.mapping.base().add(byte), len + GUARD_BYTES - byte)
        }
    }

    /// Prefetches the first two cache lines of a record, which hold its header and usually its key.
    #[inline(always)]
    pub fn prefetch(&self, offset: PoolOffset) {
        let byte = (offset.byte_offset() as usize).min(self.mapping.len());
        // SAFETY: within the mapping and its guard.
        let start = unsafe { self.mapping.base().add(byte) };
        prefetch_line(start);
        prefetch_line(start.wrapping_add(64));
    }

    /// Also prefetches the third line. A record begins anywhere in the first, so a value of 100
    /// bytes usually reaches it.
    #[inline(always)]
    pub fn prefetch_with_value(&self, offset: PoolOffset) {
        self.prefetch(offset);
        self.prefetch_rest(offset, 128);
    }

    /// Prefetches the further cache lines of a record that has about this size.
    #[inline(always)]
    pub fn prefetch_rest(&self, offset: PoolOffset, bytes: usize) {
        let start = self.mapping.base().wrapping_add(offset.byte_offset() as usize);
        (2..=bytes.div_ceil(64)).for_each(|line| prefetch_line(start.wrapping_add(64 * line)));
    }

    /// Counts a record as dead because another one replaced it. If it was the last live record of
    /// its extent, the extent is freed.
    ///
    /// This writes nothing. In a recoverable log, a newer record must supersede this one.
    #[inline]
    pub fn mark_dead(&mut self, offset: PoolOffset) {
        let len = self.stored_bytes_at(offset);
        self.bytes_died += len;
        self.mark_dead_with_len(offset, len);
    }

    #[inline]
    fn mark_dead_with_len(&mut self, offset: PoolOffset, len: u64) {
        let id = self.extent_of(offset);
        if self.is_recoverable {
            self.account_death(offset, id, len);
        }
        let extent = self.extents.get_mut(id);
        extent.live_bytes = extent.live_bytes.checked_sub(len).expect("a record dies once");
        extent.death_time_sum += len as i64 as f64 * self.bytes_died as i64 as f64;
        self.bytes_live -= len;
        let is_empty = extent.live_bytes == 0 && extent.state == ExtentState::Sealed;
        let (sequence, kind) = (extent.sequence, extent.kind);
        if let Some(pending) = self.pending_dead_counter(sequence, kind) {
            *pending += len;
        }
        if is_empty {
            self.free_extent(id);
        }
    }

    /// The offset of a record, with its checksum seed.
    #[inline]
    fn location_of(&self, offset: PoolOffset) -> RecordLocation {
        RecordLocation { offset, seed: self.extents.get(self.extent_of(offset)).seed }
    }

    /// Marks all records dead and frees all extents. In a recoverable log, a flush record must
    /// follow.
    ///
    /// # Panics
    /// Within a group, or with a backing store.
    pub fn clear(&mut self) {
        assert!(
            self.open_group.is_none() && self.durability.is_none(),
            "clear is not allowed in a group or with a medium"
        );
        self.seal_extent(AppendTarget::Appended);
        self.seal_extent(AppendTarget::Compacted);
        let ids: Vec<ExtentId> = self.extents.iter().map(|(id, _)| id).collect();
        for id in ids {
            self.bytes_live -= self.extents.get(id).live_bytes;
            self.extents.get_mut(id).live_bytes = 0;
            self.free_extent(id);
        }
        self.bytes_tombstones = 0;
        self.dirty_ranges.clear();
        self.position.advance(RECORD_ALIGN as u64);
    }

    /// Frees an extent without live records.
    fn free_extent(&mut self, id: ExtentId) {
        let extent = self.extents.get(id);
        debug_assert_eq!(extent.live_bytes, 0);
        let extent = *extent;
        if self.is_tiered() && self.is_viewed(id) {
            // It stays until the snapshot ends, and no longer counts as memory.
            self.make_cold(id);
        }
        self.bytes_used -= extent.used_bytes;
        self.bytes_versions -= extent.version_bytes;
        self.bytes_underfilled -= self.bytes_unused(&extent);
        let freed = self.extents.free(id);
        self.dead_bitmaps.clear_extents(freed.clone());
        self.forget_residency(freed.clone(), &extent);
        self.forget_verification(id);
        self.hold_or_queue(freed, &extent);
    }
}

/// Prefetches all cache lines of a slice.
#[inline(always)]
pub fn prefetch_slice<T>(slice: &[T]) {
    let start = slice.as_ptr().cast::<u8>();
    (0..size_of_val(slice)).step_by(64).for_each(|at| prefetch_line(start.wrapping_add(at)));
}

/// Prefetches the cache line at any address into all cache levels.
#[inline(always)]
#[allow(clippy::not_unsafe_ptr_arg_deref, reason = "a prefetch does not dereference")]
pub fn prefetch_line(line: *const u8) {
    #[cfg(target_arch = "x86_64")]
    {
        use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        // SAFETY: a hint; it reads nothing and faults at no address.
        unsafe { _mm_prefetch(line.cast(), _MM_HINT_T0) };
    }
    #[cfg(target_arch = "aarch64")]
    {
        // SAFETY: a hint; it reads nothing and faults at no address.
        unsafe {
            std::arch::asm!("prfm pldl1keep, [{line}]", line = in(reg) line,
                options(nostack, preserves_flags, readonly))
        };
    }
    #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
    let _no_hint = line;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{RecordKind, RecordParts};

    #[test]
    fn appended_records_are_read_and_die() {
        // A record reads back as it was appended. A sealed extent is freed when all its records are
        // dead.
        let mut log = Log::anonymous(LogConfig::new(1, 1 << 20)).unwrap();
        let mut last: Option<PoolOffset> = None;
        for i in 0..10_000u32 {
            let (key, value) = (i.to_le_bytes(), [i as u8; 64]);
            let pieces = [&value[..]];
            let parts = RecordParts::new(RecordKind::String, &key, &pieces);
            log.reserve(parts.bytes()).unwrap();
            let offset = log.append(&parts);
            let record = log.read(offset);
            assert_eq!(
                (record.kind(), record.key(), record.value()),
                (RecordKind::String, &key[..], &value[..])
            );
            log.verify(offset).unwrap();
            if let Some(last) = last.replace(offset) {
                log.mark_dead(last);
            }
        }
        assert!(log.usage().extents <= 2);
        log.check(|offset| Some(offset) == last).unwrap();
    }
}

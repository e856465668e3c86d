//! Cold extents: those whose records are only in the pool's file, and not in memory.
//!
//! An *extent* is the log's unit of allocation. It gets a new *sequence* number each time it is
//! opened. The file already has every synced record, so making an extent cold writes nothing.
//!
//! ```text
//!  in memory ── make_cold, reduce_memory ──▶ cold ── fetch_extent ──▶ loading ──▶ in memory
//!                                             └───── fetch ─▶ disk read ─▶ a copy in the cache
//! ```
//!
//! The addresses of a cold extent map the file, without resident pages. So any read still gets the
//! right bytes, also on a snapshot's thread, but waits for the disk in a page fault. [`Log::read`]
//! counts that as a *stall*. To avoid stalls, a command fetches its records first (`fetch`), and
//! background work loads whole extents. The log's owner performs the I/O (`reads`). Recovery
//! and snapshots may wait for the disk (`blocking`), and extents may begin cold (`start`).
//!
//! Invariants:
//! - Only an extent that may be compacted becomes cold, so no durability depends on this module.
//! - No offset and no byte of the file changes when an extent becomes cold or is loaded.
//! - A cached copy has a verified checksum, and is only used while its extent has the same
//!   sequence.
//! - Copies leave the cache only through `&mut Log`, and never while they are pinned.

mod blocking;
mod cache;
mod fetch;
mod prefix;
mod reads;
mod recheck;
mod remap;
mod start;

pub use fetch::{FetchOutcome, RecordPins};
pub use reads::{DiskOp, ReadFailure};
pub(super) use remap::FileMappedExtents;

use super::{Log, pin::ON_DISK};
use crate::domain::PersistenceDomain;
use crate::extent::{Extent, ExtentId, ExtentState};
use crate::offset::PoolOffset;
use crate::record::Record;
use crate::test_hooks::sizes;
use blocking::BlockingReads;
use cache::RecordCache;
use fetch::FetchScope;
use reads::{BACKGROUND_CACHE_BYTES, ReadQueue};
use start::ColdStart;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::ops::Range;

/// While pins exceed the fetch limit, an eviction gives up after so many blocks that are all
/// pinned. It copies each of them.
const PINNED_BLOCKS_MAX: usize = 2;

/// A loaded extent stays for this many calls of [`Log::age_loaded_extents`] after its last use.
/// So do the records that background work has read.
const KEPT_TICKS: u8 = 2;

/// Where the records of an extent are.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ExtentResidency {
    InMemory,
    Cold,
    /// Cold, and being loaded.
    Loading,
    /// Cold, and loading it has failed.
    Unreadable,
}

/// The counters of a log's cold data.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ColdStats {
    /// The size of the records in cold extents, live or dead.
    pub cold_bytes: u64,
    /// The memory of the cache.
    pub cache_bytes: u64,
    /// Cold records that a command found in the cache.
    pub cache_hits: u64,
    /// Disk reads for records. One may hold several.
    pub disk_reads: u64,
    /// Extents that were loaded whole.
    pub extent_loads: u64,
    /// Records and extents that could not be read, or were damaged.
    pub read_errors: u64,
    /// Reads of a cold record that was not fetched first.
    pub stalls: u64,
}

impl std::ops::AddAssign for ColdStats {
    fn add_assign(&mut self, other: Self) {
        self.cold_bytes += other.cold_bytes;
        self.cache_bytes += other.cache_bytes;
        self.cache_hits += other.cache_hits;
        self.disk_reads += other.disk_reads;
        self.extent_loads += other.extent_loads;
        self.read_errors += other.read_errors;
        self.stalls += other.stalls;
    }
}

/// The end of the log at some moment: the next sequence, and the sequence and end offset of each
/// open extent.
#[derive(Clone, Copy)]
struct AppendMark {
    next_sequence: u64,
    open_extents: [(u64, u64); 2],
}

/// An extent in the eviction queue.
#[derive(Clone, Copy)]
struct QueuedExtent {
    id: ExtentId,
    sequence: u64,
    /// The number of the newest cache block when it was queued. Later blocks leave after it.
    newest_block: u64,
}

/// A log's state for cold extents.
#[derive(Default)]
pub(super) struct ColdState {
    is_tiered: bool,
    /// By extent index, the bodies of runs included. Extents beyond the end are in memory.
    residency: Vec<ExtentResidency>,
    cold_extents: usize,
    /// Without it no disk operation can be queued, which is checked in each turn of the owner.
    was_ever_cold: bool,
    /// With tiering: the extents in memory, in the order in which they leave. Some are stale.
    eviction_queue: VecDeque<QueuedExtent>,
    /// Extents that background work is using, with their remaining ticks.
    kept: Vec<(ExtentId, u8)>,
    /// The same for the newest blocks of the cache.
    kept_cache_ticks: u8,
    cache: RefCell<RecordCache>,
    scope: RefCell<FetchScope>,
    reads: RefCell<ReadQueue>,
    stats: ColdStats,
    stalls: Cell<u64>,
    /// Set while this log's reader may wait for the disk.
    blocking: Option<Box<BlockingReads>>,
    start: ColdStart,
    recheck: recheck::RecheckSchedule,
    /// For tests: the records before this mark count as cold while `checks_reads` is set.
    all_cold_before: Option<AppendMark>,
    checks_reads: Cell<bool>,
}

impl ColdState {
    #[inline]
    fn residency_of(&self, index: u32) -> ExtentResidency {
        self.residency.get(index as usize).copied().unwrap_or(ExtentResidency::InMemory)
    }

    /// Whether the extent with this index is cold.
    pub(super) fn is_on_disk(&self, index: u32) -> bool {
        self.residency_of(index) != ExtentResidency::InMemory
    }

    /// Drops the copies that are not pinned.
    pub(super) fn clear_cache(&mut self) {
        self.cache.get_mut().clear_unpinned();
    }

    fn count_stall(&self) {
        self.stalls.set(self.stalls.get() + 1);
    }

    fn set_residency(&mut self, extents: Range<u32>, residency: ExtentResidency) {
        let len = self.residency.len().max(extents.end as usize);
        self.residency.resize(len, ExtentResidency::InMemory);
        self.residency[extents.start as usize..extents.end as usize].fill(residency);
    }

    fn keep(&mut self, id: ExtentId) {
        self.kept.retain(|(kept, _)| *kept != id);
        self.kept.push((id, KEPT_TICKS));
    }
}

impl Log {
    /// Whether a read may have to be fetched first, because some records are cold or unverified.
    #[inline(always)]
    pub fn has_cold_data(&self) -> bool {
        self.in_place_limit == 0
    }

    /// Whether a fetch may have to wait for the disk.
    pub fn has_cold_extents(&self) -> bool {
        self.cold.cold_extents > 0 || self.cold.all_cold_before.is_some()
    }

    /// Whether a record's extent is cold. The record itself may be cached.
    #[inline]
    pub fn is_cold(&self, offset: PoolOffset) -> bool {
        self.has_cold_data()
            && self.cold.residency_of(self.extents.index_of(offset.byte_offset()))
                != ExtentResidency::InMemory
    }

    /// Whether an extent is cold.
    #[inline]
    pub fn is_extent_cold(&self, id: ExtentId) -> bool {
        self.cold.residency_of(id.raw()) != ExtentResidency::InMemory
    }

    /// Whether loading this extent has failed.
    pub fn is_extent_unreadable(&self, id: ExtentId) -> bool {
        self.cold.residency_of(id.raw()) == ExtentResidency::Unreadable
    }

    /// Whether extents leave memory when it is short.
    #[inline]
    pub fn is_tiered(&self) -> bool {
        self.cold.is_tiered
    }

    /// Enables or disables tiering. It has no effect unless the backing store is a file.
    pub fn set_tiering(&mut self, is_tiered: bool) {
        let is_tiered = is_tiered && matches!(self.domain, PersistenceDomain::File);
        if std::mem::replace(&mut self.cold.is_tiered, is_tiered) == is_tiered {
            return;
        }
        self.cold.start.loads_all = !is_tiered;
        self.queue_copies_to_memory();
        self.cold.eviction_queue.clear();
        let in_memory = self.extents.iter().filter(|(id, _)| !self.is_extent_cold(*id));
        let mut in_memory: Vec<_> = in_memory.map(|(id, extent)| (extent.sequence, id)).collect();
        in_memory.sort_unstable();
        in_memory.into_iter().for_each(|(_, id)| self.queue_for_eviction(id));
    }

    /// The counters of the cold data.
    #[inline]
    pub fn cold_stats(&self) -> ColdStats {
        let cache = self.cold.cache.borrow();
        ColdStats {
            cache_bytes: cache.bytes(),
            cache_hits: cache.hits,
            stalls: self.cold.stalls.get(),
            ..self.cold.stats
        }
    }

    /// Corrects the memory usage `bytes`, which includes the cold extents. Without tiering it
    /// stays, because they are about to be loaded.
    #[inline]
    pub(super) fn without_cold_bytes(&self, bytes: u64) -> u64 {
        if !self.cold.is_tiered {
            return bytes;
        }
        bytes - self.cold.stats.cold_bytes + self.cold.cache.borrow().bytes()
    }

    /// The record, if reading it needs no disk and it is not damaged.
    #[inline]
    pub fn try_read(&self, offset: PoolOffset) -> Option<Record<'_>> {
        if self.has_cold_data() { self.read_if_in_memory(offset) } else { Some(self.read(offset)) }
    }

    fn read_if_in_memory(&self, offset: PoolOffset) -> Option<Record<'_>> {
        if !self.needs_fetch(offset) {
            return self.read_verified(offset);
        }
        let cache = self.cold.cache.borrow();
        let entry =
            cache.get(offset, self.sequence_at(offset)).filter(|entry| entry.is_fetched())?;
        if !self.is_cold(offset) {
            return self.read_verified(offset);
        }
        // SAFETY: copies leave the cache only through `&mut self`.
        unsafe { entry.record() }
    }

    /// [`Log::read`] while some extents are cold or unverified.
    #[inline(never)]
    pub(super) fn read_with_cold_data(&self, offset: PoolOffset) -> Record<'_> {
        if self.is_verified_by_replay(offset) && !self.unmaps_read_pages() {
            return self.read_in_place(offset);
        }
        self.read_checked(offset)
    }

    #[inline(never)]
    fn read_checked(&self, offset: PoolOffset) -> Record<'_> {
        self.read_unless_damaged(offset).unwrap_or_else(|| self.read_damaged(offset))
    }

    #[inline]
    fn read_unless_damaged(&self, offset: PoolOffset) -> Option<Record<'_>> {
        if self.reads_from_disk() {
            return self.read_blocking(offset);
        }
        self.read_if_in_memory(offset).or_else(|| {
            if self.is_damaged(offset) {
                return None;
            }
            self.cold.count_stall();
            assert!(!aborts_on_stall(), "a cold record at {offset:?} was not fetched");
            self.read_verified(offset)
        })
    }

    /// The cached copy of a cold record.
    pub(super) fn cached_copy(&self, offset: PoolOffset) -> Option<Record<'_>> {
        self.is_cold(offset).then(|| self.read_if_in_memory(offset)).flatten()
    }

    /// Whether a command must fetch this record before it reads it.
    #[inline]
    fn needs_fetch(&self, offset: PoolOffset) -> bool {
        self.is_cold(offset) || self.cold.checks_reads.get() && self.is_before_mark(offset)
    }

    fn is_before_mark(&self, offset: PoolOffset) -> bool {
        let (Some(mark), sequence) = (self.cold.all_cold_before, self.sequence_at(offset)) else {
            return false;
        };
        let is_later = |(open, end): &(u64, u64)| *open == sequence && offset.byte_offset() >= *end;
        (1..mark.next_sequence).contains(&sequence) && !mark.open_extents.iter().any(is_later)
    }

    /// The sequence of the extent that holds an offset; 0 if it is free.
    #[inline]
    fn sequence_at(&self, offset: PoolOffset) -> u64 {
        self.extents.get(self.extent_of(offset)).sequence
    }

    /// For tests: empties the cache, and makes all records so far count as cold while
    /// [`Log::set_checks_reads`] is on, wherever they are.
    pub fn treat_all_as_cold(&mut self) {
        let open_extents = self.append_cursors.map(|cursor| match cursor.is_closed() {
            true => (0, 0),
            false => (self.extents.get(cursor.extent).sequence, cursor.next),
        });
        let next_sequence = self.extents.next_sequence();
        self.cold.all_cold_before = Some(AppendMark { next_sequence, open_extents });
        self.cold.cache.get_mut().clear_unpinned();
        self.update_in_place_limit();
    }

    /// Ends the effect of [`Log::treat_all_as_cold`].
    pub fn stop_treating_as_cold(&mut self) {
        self.cold.all_cold_before = None;
        self.update_in_place_limit();
    }

    /// Sets whether [`Log::treat_all_as_cold`] applies to the following reads. Returns the previous
    /// setting.
    #[inline]
    pub fn set_checks_reads(&self, checks: bool) -> bool {
        self.cold.checks_reads.replace(checks)
    }

    pub(super) fn update_in_place_limit(&mut self) {
        let has_cold_data = self.has_cold_extents();
        let checks_reads = has_cold_data || self.has_unverified_data() || self.unmaps_read_pages();
        self.in_place_limit = if checks_reads { 0 } else { self.mapping.len() };
        self.cold.was_ever_cold |= has_cold_data;
        if !has_cold_data {
            self.cold.cache.get_mut().clear_unpinned();
        }
    }

    /// The indexes of an extent, or of all extents of a run.
    pub(super) fn indexes_of(&self, id: ExtentId) -> Range<u32> {
        id.raw()..id.raw() + self.extents.get(id).run_len
    }

    pub(super) fn byte_range(&self, extents: &Range<u32>) -> Range<u64> {
        let start_of = |index| self.extents.start_offset(ExtentId::from_index(index));
        start_of(extents.start)..start_of(extents.end)
    }

    /// Makes an extent cold. Returns false if it is already, or may not be compacted yet.
    pub fn make_cold(&mut self, id: ExtentId) -> bool {
        let is_on_disk = matches!(self.domain, PersistenceDomain::File)
            && self.is_recovered()
            && self.is_compactable(id);
        if !is_on_disk || self.is_extent_cold(id) {
            return false;
        }
        let indexes = self.indexes_of(id);
        let bytes = self.byte_range(&indexes);
        if self.file.is_some() {
            if !self.map_extents_to_file(&indexes) {
                return false;
            }
            if self.cold.is_tiered {
                self.cold.reads.get_mut().drop_from_page_cache(bytes);
            }
        }
        self.dead_bitmaps.clear_extents(indexes.clone());
        self.cold.set_residency(indexes, ExtentResidency::Cold);
        self.cold.kept.retain(|(kept, _)| *kept != id);
        self.cold.cold_extents += 1;
        self.set_unverified(id, false);
        self.cold.stats.cold_bytes += self.extents.get(id).used_bytes;
        self.update_in_place_limit();
        true
    }

    /// Whether an extent is in memory. If so, it stays for a while; if not, loading it starts.
    pub fn fetch_extent(&mut self, id: ExtentId) -> bool {
        match self.cold.residency_of(id.raw()) {
            ExtentResidency::InMemory if self.may_evict() => self.cold.keep(id),
            ExtentResidency::Cold => {
                self.pins.clear(&self.indexes_of(id), ON_DISK);
                self.cold.set_residency(self.indexes_of(id), ExtentResidency::Loading);
                self.queue_load(id);
            }
            ExtentResidency::InMemory | ExtentResidency::Loading | ExtentResidency::Unreadable => {}
        }
        !self.is_extent_cold(id)
    }

    /// Whether extents in memory may become cold.
    fn may_evict(&self) -> bool {
        self.cold.is_tiered || self.cold.all_cold_before.is_some()
    }

    /// Whether [`Log::fetch_extent`] has asked for an extent lately.
    pub fn is_kept(&self, id: ExtentId) -> bool {
        self.cold.kept.iter().any(|(kept, _)| *kept == id)
    }

    /// Lets extents and records leave that background work has not asked for lately. Call it about
    /// ten times a second.
    #[inline]
    pub fn age_loaded_extents(&mut self) {
        self.cold.kept.iter_mut().for_each(|(_, ticks)| *ticks -= 1);
        self.cold.kept.retain(|(_, ticks)| *ticks > 0);
        if !self.cold.reads.get_mut().has_background_reads() {
            self.cold.kept_cache_ticks = self.cold.kept_cache_ticks.saturating_sub(1);
        }
    }

    /// Handles the end of loading an extent, which is still in use.
    fn finish_load(&mut self, id: ExtentId, is_loaded: bool) {
        // Without tiering the readable pages belong in memory, and the scan finds the others.
        if !is_loaded && (self.cold.is_tiered || self.file.is_none()) {
            return self.cold.set_residency(self.indexes_of(id), ExtentResidency::Unreadable);
        }
        self.cold.stats.extent_loads += 1;
        self.set_unverified(id, true);
        self.end_cold(self.indexes_of(id), self.extents.get(id).used_bytes);
        if self.may_evict() {
            self.cold.keep(id);
            self.queue_for_eviction(id);
        }
    }

    fn end_cold(&mut self, indexes: Range<u32>, used_bytes: u64) {
        self.cold.set_residency(indexes, ExtentResidency::InMemory);
        self.cold.cold_extents -= 1;
        self.cold.stats.cold_bytes -= used_bytes;
        self.update_in_place_limit();
    }

    /// Forgets an extent that was just freed. Its first page is written once more, to invalidate
    /// its header, and so is loaded before that.
    pub(super) fn forget_residency(&mut self, freed: Range<u32>, extent: &Extent) {
        self.cold.kept.retain(|(kept, _)| kept.raw() != freed.start);
        if self.cold.residency_of(freed.start) != ExtentResidency::InMemory {
            self.end_cold(freed.clone(), extent.used_bytes);
            freed.for_each(|index| self.queue_header_load(ExtentId::from_index(index)));
        }
    }

    /// Adds an extent that was opened or loaded to the eviction queue.
    pub(super) fn queue_for_eviction(&mut self, id: ExtentId) {
        if !self.cold.is_tiered {
            return;
        }
        if self.cold.eviction_queue.len() > 2 * (self.extents.in_use() - self.cold.cold_extents) {
            let mut queue = std::mem::take(&mut self.cold.eviction_queue);
            let mut seen = std::collections::BTreeSet::from([id]);
            queue.retain(|queued| self.is_still_in_memory(queued) && seen.insert(queued.id));
            self.cold.eviction_queue = queue;
        }
        let &Extent { sequence, kind, .. } = self.extents.get(id);
        if kind == crate::ExtentKind::Compacted {
            // Records that compaction has moved are old, and not known to be used.
            self.cold.eviction_queue.push_front(QueuedExtent { id, sequence, newest_block: 0 });
        } else {
            let newest_block = self.cold.cache.get_mut().newest_block();
            self.cold.eviction_queue.push_back(QueuedExtent { id, sequence, newest_block });
        }
    }

    fn is_still_in_memory(&self, queued: &QueuedExtent) -> bool {
        self.extents.get(queued.id).sequence == queued.sequence && !self.is_extent_cold(queued.id)
    }

    /// Makes the oldest extent or cache block leave memory. Returns false if none can.
    pub fn reduce_memory(&mut self) -> bool {
        let (mut position, mut skipped) = (0, 0);
        while let Some(&queued) = self.cold.eviction_queue.get(position) {
            if !self.is_still_in_memory(&queued) {
                self.cold.eviction_queue.remove(position);
                continue;
            }
            if !self.is_kept(queued.id) && self.is_compactable(queued.id) {
                if self.evict_block(queued.newest_block) {
                    return true;
                }
                if !self.pins.skip_referenced(&self.indexes_of(queued.id), &mut skipped)
                    && self.make_cold(queued.id)
                {
                    self.cold.eviction_queue.remove(position);
                    return true;
                }
            }
            position += 1;
        }
        self.evict_block(u64::MAX)
    }

    /// Evicts the oldest cache block whose records are not all pinned, if its number is at most
    /// `newest`.
    fn evict_block(&mut self, newest: u64) -> bool {
        let is_bounded = self.cold.scope.get_mut().exceeds_limit();
        let blocks_max = if is_bounded { PINNED_BLOCKS_MAX } else { usize::MAX };
        let cache = self.cold.cache.get_mut();
        // Above the memory limit, background work would otherwise read the same records forever.
        let is_kept = self.cold.kept_cache_ticks > 0
            && cache.bytes_after_oldest_block() < BACKGROUND_CACHE_BYTES;
        !is_kept && cache.evict_block(newest, blocks_max)
    }

    /// Bounds the cache of a log without tiering.
    fn trim_untiered_cache(&mut self) {
        while !self.cold.is_tiered
            && self.cold.cache.get_mut().bytes() > sizes::UNTIERED_CACHE_BYTES.get() as u64
            && self.evict_block(u64::MAX)
        {}
    }

    /// Whether a sync would let [`Log::reduce_memory`] go on.
    pub fn has_unsynced_sealed_extents(&self) -> bool {
        // The newest extents are at the back, except those of compaction.
        let queue = &self.cold.eviction_queue;
        queue.iter().rev().take(8).chain(queue.iter().take(8)).any(|queued| {
            self.is_still_in_memory(queued)
                && self.extents.get(queued.id).state == ExtentState::Sealed
                && !self.is_compactable(queued.id)
        })
    }

    /// With tiering, drops the pages of the cold extents at a range that was faulted in. The kernel
    /// maps cached pages around each fault, and the range may have become cold meanwhile.
    pub fn release_cold_pages_near(&mut self, range: Range<u64>) {
        if !self.cold.is_tiered || self.file.is_none() {
            return;
        }
        let first = self.extents.index_of(range.start).saturating_sub(1);
        self.unmap_extents(
            first..(self.extents.index_of(range.end) + 2).min(self.extents.len() as u32),
        );
    }

    /// Drops the pages that stalls or other threads have faulted into cold extents.
    pub fn release_cold_pages(&mut self) {
        self.unmap_extents(0..self.extents.len() as u32);
    }
}

/// Whether a stall ends the process, so that a test's backtrace shows its cause.
#[cold]
fn aborts_on_stall() -> bool {
    cfg!(debug_assertions) && std::env::var_os("EAGLE_ABORT_ON_STALL").is_some()
}

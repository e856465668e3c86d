//! [`PoolIo`] performs a core's I/O on its *pool* (the shard's log file), through the core's own
//! *ring* (its queue of asynchronous I/O). A *commit* is a batch of log records.
//!
//! ```text
//!   Write  ─▶ one write per range ─(linked)─▶ fdatasync        Grow  ─▶ fallocate ─▶ write zeros ─▶ fdatasync
//!             short write: retry the rest, then sync separately        ─▶ drop the zeros from the page cache
//!          or, if nothing else needs a sync:
//!             one direct, self-syncing write per range
//!   Sync   ─▶ fdatasync                                         Punch ─▶ fallocate, range by range
//! ```
//!
//! A growth skips the zeros unless [`PoolIo::wants_zeros`] or the file system needs them. They
//! double the bytes written, and only save the first sync of each block an update of metadata.
//!
//! It also performs the reads of the background scrub, which checks the file for damage
//! ([`scrub_reader`]), and those of records that are not in memory ([`cold_reader`]).
//!
//! A write of few ranges whose sync is awaited bypasses the page cache if the file system allows it
//! (`O_DIRECT`), and syncs itself with `RWF_DSYNC` if all earlier writes are synced. ext4 starts
//! such a write during submission, whereas a buffered write and an fdatasync each go through a
//! kernel thread. Measured on ext4 (4 KiB; 160 KiB), p50 us and CPU us: buffered with a linked
//! fdatasync, 101 and 48; 182 and 76. Direct with `RWF_DSYNC`, 84 and 18; 123 and 28. A write whose
//! sync is not awaited is a copy into the page cache: 9 and 10; 18 and 23, against 50 and 20; 89
//! and 29 for a direct one. Large writes are always direct, because they hold commits that are
//! already in the *stage* (a buffer file that survives a process crash), and whose replies were
//! already sent.
//!
//! Nothing blocks: each operation ends with a completion, and each request with an event once all
//! of it is done. A short write is completed before it is reported. A failed write is repeated a
//! few times, and a failed sync never.
//! A successful sync only counts if it certainly started after the preceding writes ended.
//! One whose chain was broken by a short write, or split (see [`super::ring`]), is repeated.
//!
//! NFS reports a failed write-back only once, and maybe to a later write. So a failed write after
//! unsynced ones counts as a failed sync, unless a full local disk explains it. For the same reason
//! a sync is not reported while a write through the page cache is in flight.
//!
//! The file grows through a separate descriptor. The kernel reports a failed write-back once per
//! descriptor, and growing must not consume the error that the commit's sync should see.
//!
//! Invariant: memory that the kernel reads (log records) stays in place while an
//! operation is in flight. The log guarantees this for a commit's ranges until the core reports the
//! commit as written, which it does after the event. The core loop frees neither until
//! [`PoolIo::is_idle`] is true.

use std::{
    collections::VecDeque,
    fs::File,
    ops::Range,
    os::fd::{AsRawFd, OwnedFd, RawFd},
    time::Duration,
};

use eagle_pmem::test_hooks::sizes;

use self::{cold_reader::ColdReader, direct::DirectIoWriter, scrub_reader::ScrubReader};
use super::{
    checkpoint::CHECKPOINT_TAG,
    ring::{Ring, WriteMode},
};
use crate::{
    engine::durability::{StorageOp, StorageOpKind},
    origin::CoreId,
    shared::faults::FaultInjector,
};

mod cold_reader;
mod direct;
mod scrub_reader;
#[cfg(test)]
mod tests;

const SYNC_TAG: u32 = 1 << 24;
const GROW_TAG: u32 = 2 << 24;
// Checkpoints use the number in between.
const PUNCH_TAG: u32 = 4 << 24;
const _: () = assert!(GROW_TAG < CHECKPOINT_TAG && CHECKPOINT_TAG < PUNCH_TAG);
const READ_TAG: u32 = 5 << 24;
const COLD_TAG: u32 = 6 << 24;
const STAGE_TAG: u32 = 7 << 24;
const RETRY_TAG: u32 = 8 << 24;
const ALLOCATE_TAG: u32 = 9 << 24;
/// Masks the kind of an operation, from [`SYNC_TAG`] upwards. The lower bits are the index of a
/// write's piece.
const KIND_MASK: u32 = !0 << 24;

/// A write of more pieces does not sync itself, because each would flush the device.
const SYNCED_PIECES_MAX: usize = 4;
/// The longest chain of linked writes. With more pieces, the sync is submitted after they have
/// completed.
const CHAIN_MAX: usize = 64;
/// Maximum size of one operation. The kernel writes at most 2 GiB at once.
const WRITE_BYTES_MAX: u64 = 1 << 30;
/// The size of the largest extent (the log's unit of allocation). A growth of at most this is for
/// deletes or compaction.
const EXTENT_BYTES_MAX: u64 = 1 << 20;
/// Disk space that a growth for writes leaves free, for the deletes and compaction of all pools on
/// that disk. Each start needs new extents, and only frees the old ones after a sync.
const WRITE_RESERVE_BYTES: u64 = 8 << 20;
/// A primary leaves a quarter of its data's size free in addition, up to this much. A replica with
/// the same disk then has room for all that the primary accepts.
const REPLICA_RESERVE_BYTES_MAX: u64 = 1 << 30;
/// Disk space that a growth for deletes or compaction leaves free, for headers and transaction
/// markers.
const DELETE_RESERVE_BYTES: u64 = 128 << 10;
/// The zeros that are written at once: few enough not to delay a commit.
static ZEROS: [u8; 256 << 10] = [0; _];
/// How often a write may make no progress without an error.
const NO_PROGRESS_MAX: u32 = 1000;
/// The pauses before the repetitions of a failed write. A stop leaves the cores at least a second.
const RETRY_DELAYS_MS: [u64; 3] = [10, 100, 500];

/// The I/O state of a core's pool file.
pub(super) struct PoolIo {
    core: CoreId,
    file: OwnedFd,
    /// The same file opened with `O_DIRECT`, if that is supported.
    direct: Option<DirectIoWriter>,
    /// A second handle to the same file.
    growth_file: File,
    /// The end of the last growth. Writes that outran it have left gaps without disk space.
    allocated_to: u64,
    /// The file of the stage, which the core keeps open.
    pub(super) stage_file: Option<RawFd>,
    is_growing_stage: bool,
    /// The number of [`StorageOp::Allocate`] in flight.
    allocations: u32,
    /// The approximate size of the node's data if it has replicas, and otherwise 0.
    pub(super) replicated_bytes: u64,
    /// Whether a growth writes zeros: on persistent memory, and if all replies wait for syncs.
    pub(super) wants_zeros: bool,
    /// Whether the file grows by whole huge pages, as it does on persistent memory.
    pub(super) wants_huge_pages: bool,
    tracks_unwritten_space: bool,
    /// The number of started writes that do not sync themselves, and how many of them a sync has
    /// covered. Writes from before startup count as one.
    plain_writes: u64,
    plain_writes_synced: u64,
    /// How many had started when the last one succeeded.
    plain_writes_done: u64,
    write: Option<PendingWrite>,
    sync: Option<PendingSync>,
    growth: Option<PendingGrowth>,
    /// The ranges still to be punched, in reverse order. The last is in flight.
    punch: Option<Vec<Range<u64>>>,
    scrub_reader: ScrubReader,
    pub(super) cold_reader: ColdReader,
    finished: VecDeque<(StorageOpKind, Result<(), i32>)>,
}

/// A write in progress.
struct PendingWrite {
    pieces: Vec<WriteRange>,
    /// A sync must follow it.
    needs_sync: bool,
    is_urgent: bool,
    /// Its operations in flight bypass the page cache.
    is_direct: bool,
    /// They also sync themselves.
    syncs_itself: bool,
    /// It must go through the page cache.
    must_use_cache: bool,
    /// Earlier writes were not synced when it began.
    follows_unsynced: bool,
    /// Its error may be theirs.
    may_have_lost_earlier: bool,
    in_flight: usize,
    no_progress: u32,
    retries: usize,
    error: Option<i32>,
}

impl PendingWrite {
    /// Starts over after an error, and returns the pause before that. All pieces are repeated,
    /// because one that syncs itself may have reported the error of another.
    fn rewind(&mut self) -> Option<Duration> {
        let delay_ms = *RETRY_DELAYS_MS.get(self.retries)?;
        // The core waits for space itself.
        self.error.take_if(|code| !matches!(*code, libc::ENOSPC | libc::EDQUOT))?;
        for piece in &mut self.pieces {
            let written = piece.len - std::mem::replace(&mut piece.left, piece.len);
            piece.offset -= written;
            piece.bytes = piece.bytes.wrapping_sub(written as usize);
        }
        (self.retries, self.no_progress) = (self.retries + 1, 0);
        Some(Duration::from_millis(delay_ms))
    }
}

/// One range of a write.
struct WriteRange {
    offset: u64,
    bytes: *const u8,
    left: u64,
    len: u64,
    /// An injected error with which its operation fails without being tried.
    fault: Option<i32>,
}

impl WriteRange {
    /// Whether it can be written directly.
    fn is_aligned(&self) -> bool {
        [self.offset as usize, self.bytes.addr(), self.left as usize]
            .iter()
            .all(|at| at.is_multiple_of(direct::ALIGN))
    }
}

/// A sync in progress.
#[derive(Default)]
struct PendingSync {
    state: SyncState,
    /// It is in flight at the end of a chain of writes.
    is_linked: bool,
    /// How many of the writes that do not sync themselves it covers.
    covered_writes: u64,
    fault: Option<i32>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum SyncState {
    /// It must be submitted.
    #[default]
    Due,
    /// An injected delay is running.
    Delayed,
    /// It was submitted.
    InFlight,
    /// It has completed.
    Completed(Result<(), i32>),
}

/// A growth in progress.
struct PendingGrowth {
    ranges: Vec<Range<u64>>,
    /// The current step's range, and the offset up to which it is zeroed.
    range_index: usize,
    zeroed_until: u64,
    step: GrowthStep,
    fault: Option<i32>,
    writes_zeros: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum GrowthStep {
    Allocating,
    Zeroing,
    Syncing,
    DroppingCache,
}

impl PoolIo {
    /// Creates the storage for a core's pool file. `growth_file` is a second handle to it.
    pub(super) fn new(core: CoreId, file: OwnedFd, growth_file: File) -> Self {
        let direct = DirectIoWriter::new(&file);
        if direct.is_none() {
            tracing::debug!("The pool of shard {} cannot be written with O_DIRECT", core.0);
        }
        let finished = VecDeque::new();
        let (plain_writes, plain_writes_synced) = (1, 0);
        let (write, sync, growth, punch) = (None, None, None, None);
        let scrub_reader = ScrubReader::new(&file);
        Self {
            cold_reader: ColdReader::new(&file),
            core,
            file,
            direct,
            wants_zeros: true,
            wants_huge_pages: false,
            allocated_to: growth_file.metadata().map_or(u64::MAX, |metadata| metadata.len()),
            tracks_unwritten_space: eagle_pmem::tracks_unwritten_space(&growth_file),
            growth_file,
            stage_file: None,
            is_growing_stage: false,
            allocations: 0,
            replicated_bytes: 0,
            plain_writes,
            plain_writes_synced,
            plain_writes_done: plain_writes,
            write,
            sync,
            growth,
            punch,
            scrub_reader,
            finished,
        }
    }

    /// Starts an action. `bytes` returns the memory of a range of the pool.
    ///
    /// # Safety
    /// The memory from `bytes` must stay in place until [`Self::next_finished`] reports the end of
    /// the write.
    pub(super) unsafe fn start<'a>(
        &mut self,
        action: StorageOp,
        bytes: impl Fn(Range<u64>) -> &'a [u8],
        ring: &mut Ring,
        faults: &FaultInjector,
    ) {
        match action {
            StorageOp::Write { ranges, sync, is_urgent } => {
                assert!(
                    self.write.is_none() && !(sync && self.sync.is_some()),
                    "a core has one write in flight at a time"
                );
                let piece = |range: &Range<u64>| WriteRange {
                    offset: range.start,
                    bytes: bytes(range.clone()).as_ptr(),
                    left: range.end - range.start,
                    len: range.end - range.start,
                    fault: None,
                };
                let pieces = ranges.iter().map(piece).collect();
                self.write = Some(PendingWrite {
                    pieces,
                    needs_sync: sync,
                    is_urgent,
                    is_direct: false,
                    syncs_itself: false,
                    must_use_cache: false,
                    follows_unsynced: self.plain_writes_done > self.plain_writes_synced,
                    may_have_lost_earlier: false,
                    in_flight: 0,
                    no_progress: 0,
                    retries: 0,
                    error: None,
                });
                self.sync = if sync { Some(PendingSync::default()) } else { self.sync.take() };
                if faults.is_write_short(self.core) {
                    self.inject_short_write(ring);
                } else {
                    self.continue_write(ring, faults);
                }
            }
            StorageOp::Sync => {
                assert!(self.sync.is_none(), "a core has one sync in flight at a time");
                self.sync = Some(PendingSync::default());
            }
            StorageOp::Punch(mut ranges) => {
                assert!(
                    self.punch.is_none() && !ranges.is_empty(),
                    "a core has one hole punch in flight at a time"
                );
                ranges.reverse();
                self.punch = Some(ranges);
                self.punch_next(ring);
            }
            StorageOp::Grow(ranges) => self.start_growth(ranges, ring, faults),
            StorageOp::Allocate(range) => {
                self.allocations += 1;
                ring.allocate(ALLOCATE_TAG, self.growth_file.as_raw_fd(), &range);
            }
            StorageOp::GrowStage(range) => {
                self.is_growing_stage = true;
                ring.allocate(STAGE_TAG, self.stage_file.expect("only a file grows"), &range);
            }
        }
        self.advance(ring, faults);
    }

    /// Starts allocating these ranges of the pool file.
    fn start_growth(&mut self, ranges: Vec<Range<u64>>, ring: &mut Ring, faults: &FaultInjector) {
        assert!(self.growth.is_none(), "a core has one growth in flight at a time");
        let bytes: u64 = ranges.iter().map(|range| range.end - range.start).sum();
        let for_replicas = REPLICA_RESERVE_BYTES_MAX.min(self.replicated_bytes / 4);
        let reserve = if bytes > EXTENT_BYTES_MAX {
            WRITE_RESERVE_BYTES + for_replicas
        } else {
            DELETE_RESERVE_BYTES
        };
        let lacks_space =
            eagle_pmem::free_bytes(&self.growth_file).is_ok_and(|left| left < bytes + reserve);
        let fault = faults.growth_error(self.core);
        let fault = fault.or(lacks_space.then_some(libc::ENOSPC));
        if fault.is_some() {
            ring.nop(GROW_TAG);
        } else {
            let Range { start, mut end } = allocation_range(&ranges[0]);
            if self.wants_huge_pages {
                // The rest of the last one gets no zeros: the core may begin to use it meanwhile.
                end = eagle_pmem::huge_page_end(&self.growth_file, ranges[ranges.len() - 1].end);
            }
            ring.allocate(
                GROW_TAG,
                self.growth_file.as_raw_fd(),
                &(start.min(self.allocated_to)..end),
            );
            self.allocated_to = self.allocated_to.max(end);
        }
        self.growth = Some(PendingGrowth {
            ranges,
            range_index: 0,
            zeroed_until: 0,
            step: GrowthStep::Allocating,
            fault,
            writes_zeros: self.wants_zeros || !self.tracks_unwritten_space,
        });
    }

    /// Whether an operation belongs to the `cold_reader`.
    pub(super) fn is_cold_operation(operation: u32) -> bool {
        operation & KIND_MASK == COLD_TAG
    }

    /// Handles the completion of any other operation.
    pub(super) fn on_completion(
        &mut self,
        operation: u32,
        result: Result<usize, i32>,
        ring: &mut Ring,
        faults: &FaultInjector,
    ) {
        match operation & KIND_MASK {
            SYNC_TAG => self.sync_completed(result.map(drop), ring),
            GROW_TAG => self.growth_completed(result, ring),
            PUNCH_TAG => self.punch_completed(result.map(drop), ring),
            STAGE_TAG => {
                self.is_growing_stage = false;
                self.finished.push_back((StorageOpKind::GrowStage, result.map(drop)));
            }
            // If it has failed, the writes to the range report that.
            ALLOCATE_TAG => self.allocations -= 1,
            RETRY_TAG => self.write.as_mut().expect("a write pauses").in_flight -= 1,
            READ_TAG => return self.scrub_reader.on_completion(result, ring),
            _ => self.piece_completed(operation as usize, result),
        }
        self.advance(ring, faults);
    }

    /// The next finished action, in order.
    pub(super) fn next_finished(&mut self) -> Option<(StorageOpKind, Result<(), i32>)> {
        self.finished.pop_front()
    }

    /// Starts reading the file from `start`, for comparison with `bytes` in memory. No other read
    /// may be in flight.
    ///
    /// # Safety
    /// The memory must stay mapped until [`Self::take_read`] reports the end.
    pub(super) unsafe fn read(&mut self, start: u64, bytes: &[u8], ring: &mut Ring) {
        // SAFETY: guaranteed by the caller.
        unsafe { self.scrub_reader.start_read(start, bytes, ring) };
    }

    /// Takes the result of the read.
    pub(super) fn take_read(&mut self) -> Option<Result<&[u8], i32>> {
        self.scrub_reader.take_result()
    }

    /// Frees the buffer of the reads, unless one needs it.
    pub(super) fn release_read_buffer(&mut self) {
        self.scrub_reader.release_buffer();
    }

    /// Whether a write or sync is in flight.
    pub(super) fn is_committing(&self) -> bool {
        self.write.is_some() || self.sync.is_some()
    }

    /// Whether nothing is in flight.
    pub(super) fn is_idle(&self) -> bool {
        let has_no_writes = self.write.is_none()
            && self.sync.is_none()
            && self.growth.is_none()
            && !self.is_growing_stage
            && self.allocations == 0
            && self.punch.is_none();
        has_no_writes && self.scrub_reader.is_idle() && self.cold_reader.is_idle()
    }

    fn fd(&self) -> RawFd {
        self.file.as_raw_fd()
    }

    /// Submits the rest of the write, with its sync included or linked if that is needed and
    /// possible.
    fn continue_write(&mut self, ring: &mut Ring, faults: &FaultInjector) {
        let write = self.write.as_mut().expect("a write goes on");
        let fault = faults.write_error(self.core);
        let pieces = write.pieces.iter().filter(|piece| piece.left > 0).count();
        let can_sync = write.needs_sync
            && fault.is_none()
            && faults.sync_error(self.core).is_none()
            && faults.sync_delay_ms(self.core) == 0;
        let is_aligned = || write.pieces.iter().all(WriteRange::is_aligned);
        let has_few_pieces = pieces <= SYNCED_PIECES_MAX;
        let is_worthwhile = write.needs_sync && has_few_pieces
            || write.pieces.iter().map(|piece| piece.left).sum::<u64>()
                >= sizes::DIRECT_WRITE_BYTES_MIN.get() as u64;
        let mut direct = self.direct.as_mut().filter(|direct| {
            is_worthwhile
                && !write.must_use_cache
                && pieces <= direct::PIECES_MAX
                && !direct.is_unsupported
                && is_aligned()
        });
        let is_all_synced = self.plain_writes == self.plain_writes_synced;
        write.is_direct = direct.is_some();
        write.syncs_itself = write.is_direct && can_sync && is_all_synced && has_few_pieces;
        self.plain_writes += u64::from(!write.syncs_itself);
        let links =
            !write.is_direct && can_sync && pieces <= CHAIN_MAX && ring.reserve_entries(pieces + 1);
        let mode = WriteMode { is_synced: write.syncs_itself, is_async: !write.is_urgent };
        let mut nth = 0..;
        for (number, piece) in (0..).zip(&mut write.pieces).filter(|(_, piece)| piece.left > 0) {
            piece.fault = fault;
            write.in_flight += 1;
            let bytes = (piece.bytes, piece.left.min(WRITE_BYTES_MAX) as u32);
            match (&mut direct, nth.next()) {
                _ if fault.is_some() => ring.nop(number),
                // SAFETY: the log's memory stays in place until this write's end is reported, as
                // the caller of `start` guarantees. No other piece in flight is the `nth`.
                (Some(direct), Some(nth)) => unsafe {
                    direct.write(number, nth, piece.offset, bytes, mode, ring);
                },
                // SAFETY: as above.
                _ => unsafe {
                    ring.write(number, self.file.as_raw_fd(), piece.offset, bytes, links);
                },
            }
        }
        if links {
            ring.sync(SYNC_TAG, self.file.as_raw_fd());
            let sync = self.sync.as_mut().expect("to follow the write");
            (sync.state, sync.is_linked, sync.covered_writes) =
                (SyncState::InFlight, true, self.plain_writes);
        }
    }

    /// Injects a short write of half of the first piece.
    fn inject_short_write(&mut self, ring: &mut Ring) {
        let fd = self.fd();
        self.plain_writes += 1;
        let write = self.write.as_mut().expect("a write begins");
        if let Some(piece) = write.pieces.first() {
            let len = piece.left.min(WRITE_BYTES_MAX) as u32;
            write.in_flight = 1;
            // SAFETY: as in `continue_write`.
            unsafe { ring.write(0, fd, piece.offset, (piece.bytes, len.div_ceil(2)), false) };
        }
    }

    fn piece_completed(&mut self, number: usize, result: Result<usize, i32>) {
        let write = self.write.as_mut().expect("a piece is of a write");
        let piece = &mut write.pieces[number];
        write.in_flight -= 1;
        let fault = piece.fault.take();
        match fault.map_or(result, Err) {
            Ok(written @ 1..) => {
                // A direct write must start at a page boundary, also after a short write.
                let is_short = write.is_direct && (written as u64) < piece.left;
                let written =
                    if is_short { written / direct::ALIGN * direct::ALIGN } else { written };
                write.no_progress = if written > 0 { 0 } else { write.no_progress + 1 };
                piece.offset += written as u64;
                // SAFETY: this stays within the piece, of which the kernel has written this much.
                piece.bytes = unsafe { piece.bytes.add(written) };
                piece.left -= written as u64;
            }
            // The file system accepts `O_DIRECT` on open, but rejects this write.
            Err(libc::EINVAL) if write.is_direct => {
                if let Some(direct) = &mut self.direct {
                    direct.is_unsupported = true;
                }
            }
            // The error may be the write's or its sync's. A write through the page cache shows
            // which.
            Err(libc::ENOSPC | libc::EDQUOT) if write.syncs_itself => write.must_use_cache = true,
            // Cancelled because the previous write in the chain was short or failed, or spurious.
            // Retry.
            Ok(0) | Err(libc::ECANCELED | libc::EINTR | libc::EAGAIN) => {
                write.no_progress += 1;
                if write.no_progress > NO_PROGRESS_MAX {
                    write.error.get_or_insert(libc::EIO);
                }
            }
            Err(code) => {
                // An injected ENOSPC stands for a full local disk.
                let is_full = code == libc::ENOSPC
                    && (fault.is_some() || eagle_pmem::is_full_local_disk(&self.growth_file));
                write.may_have_lost_earlier |= write.follows_unsynced && !is_full;
                write.error = Some(code);
            }
        }
    }

    fn sync_completed(&mut self, result: Result<(), i32>, ring: &mut Ring) {
        let sync = self.sync.as_mut().expect("a sync that ends is under way");
        if sync.state == SyncState::Delayed {
            sync.state = SyncState::InFlight;
            match sync.fault {
                Some(_) => ring.nop(SYNC_TAG),
                None => ring.sync(SYNC_TAG, self.file.as_raw_fd()),
            }
            return;
        }
        // A sync that did not certainly follow the writes proves nothing.
        let is_early = self.write.as_ref().is_some_and(|write| write.needs_sync);
        let was_split = std::mem::take(&mut sync.is_linked) && ring.take_chain_was_split();
        sync.state = match sync.fault.take().map_or(result, Err) {
            Err(libc::ECANCELED | libc::EINTR | libc::EAGAIN) => SyncState::Due,
            Ok(()) if is_early || was_split => SyncState::Due,
            finished => SyncState::Completed(finished),
        };
        if sync.state == SyncState::Completed(Ok(())) {
            self.plain_writes_synced = self.plain_writes_synced.max(sync.covered_writes);
        }
    }

    /// Continues what it can, and reports what has finished.
    fn advance(&mut self, ring: &mut Ring, faults: &FaultInjector) {
        if let Some(write) = &self.write {
            let is_complete = write.pieces.iter().all(|piece| piece.left == 0);
            let chain_is_over = !self.sync.as_ref().is_some_and(|sync| sync.is_linked);
            if is_complete {
                if write.syncs_itself {
                    let sync = self.sync.as_mut().expect("the write is to be synced");
                    sync.state = SyncState::Completed(Ok(()));
                } else {
                    self.plain_writes_done = self.plain_writes;
                }
                self.write = None;
                self.finished.push_back((StorageOpKind::Write, Ok(())));
            } else if write.in_flight == 0 && chain_is_over {
                self.resume_write(ring, faults);
            }
        }
        if self.write.as_ref().is_some_and(|write| write.needs_sync) {
            return;
        }
        match self.sync.as_ref().map(|sync| sync.state) {
            Some(SyncState::Due) => self.start_sync(ring, faults),
            Some(SyncState::Completed(Ok(())))
                if self.write.as_ref().is_some_and(|it| it.follows_unsynced && !it.is_direct) => {}
            Some(SyncState::Completed(result)) => {
                self.sync = None;
                self.finished.push_back((StorageOpKind::Sync, result));
            }
            Some(SyncState::Delayed | SyncState::InFlight) | None => {}
        }
    }

    /// Continues, repeats or fails an incomplete write that has nothing in flight.
    fn resume_write(&mut self, ring: &mut Ring, faults: &FaultInjector) {
        let write = self.write.as_mut().expect("a write is incomplete");
        // In a split chain the sync has run, and its error may be that of earlier writes.
        let has_failed_sync = write.needs_sync
            && matches!(self.sync, Some(PendingSync { state: SyncState::Completed(Err(_)), .. }));
        let Some(mut code) = has_failed_sync.then_some(libc::EIO).or(write.error) else {
            return self.continue_write(ring, faults);
        };
        let (shard, error) = (self.core.0, std::io::Error::from_raw_os_error(code));
        if write.may_have_lost_earlier {
            tracing::error!("Unsynced writes to shard {shard}'s pool may have failed: {error}");
            // The core would repeat a write that lacks space.
            code = libc::EIO;
        } else if !has_failed_sync && let Some(delay) = write.rewind() {
            tracing::warn!("A write to shard {shard}'s pool is repeated: {error}");
            write.in_flight = 1;
            return ring.sleep(RETRY_TAG, delay);
        }
        if write.needs_sync {
            self.sync = None;
        }
        self.write = None;
        self.finished.push_back((StorageOpKind::Write, Err(code)));
    }

    fn start_sync(&mut self, ring: &mut Ring, faults: &FaultInjector) {
        let fd = self.fd();
        let sync = self.sync.as_mut().expect("a sync begins");
        let delay_ms = faults.sync_delay_ms(self.core);
        sync.fault = faults.sync_error(self.core);
        sync.covered_writes =
            if self.write.is_some() { self.plain_writes_synced } else { self.plain_writes };
        if delay_ms > 0 {
            sync.state = SyncState::Delayed;
            ring.sleep(SYNC_TAG, Duration::from_millis(delay_ms));
        } else {
            sync.state = SyncState::InFlight;
            if sync.fault.is_some() { ring.nop(SYNC_TAG) } else { ring.sync(SYNC_TAG, fd) }
        }
    }

    fn growth_completed(&mut self, result: Result<usize, i32>, ring: &mut Ring) {
        let growth = self.growth.as_mut().expect("a growth that goes on is under way");
        let fd = self.growth_file.as_raw_fd();
        match (growth.fault.take().map_or(result, Err), growth.step) {
            (Err(libc::EINTR | libc::EAGAIN), GrowthStep::Allocating) => {}
            (Err(libc::EINTR | libc::EAGAIN), GrowthStep::Syncing) => {
                return ring.sync(GROW_TAG, fd);
            }
            // If the file system cannot preallocate, writing the zeros allocates the space.
            (result @ (Ok(_) | Err(libc::EOPNOTSUPP)), GrowthStep::Allocating) => {
                growth.writes_zeros |= result.is_err();
                growth.range_index += 1;
            }
            (Ok(written @ 1..), GrowthStep::Zeroing) => growth.zeroed_until += written as u64,
            (Err(libc::EINTR | libc::EAGAIN), GrowthStep::Zeroing) => {}
            (Ok(_), GrowthStep::Zeroing) => return self.end_growth(Err(libc::ENOSPC)),
            // Nobody reads the zeros, and they occupy large folios in the page cache, each of which
            // becomes dirty as a whole when a commit writes a few of its pages. This is only
            // advice.
            (Ok(_), GrowthStep::Syncing) => {
                growth.step = GrowthStep::DroppingCache;
                return ring.drop_cache(GROW_TAG, fd, &(growth.ranges[0].start..growth.end()));
            }
            (_, GrowthStep::DroppingCache) => return self.end_growth(Ok(())),
            (Err(code), _) => return self.end_growth(Err(code)),
        }
        growth.advance(fd, ring);
    }

    fn punch_next(&self, ring: &mut Ring) {
        let next = self
            .punch
            .as_ref()
            .and_then(|ranges| ranges.last())
            .expect("something is to be punched");
        ring.punch_hole(PUNCH_TAG, self.growth_file.as_raw_fd(), next);
    }

    fn punch_completed(&mut self, result: Result<(), i32>, ring: &mut Ring) {
        let ranges = self.punch.as_mut().expect("what is punched is under way");
        match result {
            Err(libc::EINTR | libc::EAGAIN) => return self.punch_next(ring),
            Ok(()) if ranges.len() > 1 => {
                ranges.pop();
                return self.punch_next(ring);
            }
            finished => self.finished.push_back((StorageOpKind::Punch, finished)),
        }
        self.punch = None;
    }

    fn end_growth(&mut self, result: Result<(), i32>) {
        self.growth = None;
        self.finished.push_back((StorageOpKind::Grow, result));
    }
}

impl PendingGrowth {
    fn end(&self) -> u64 {
        self.ranges.last().map_or(0, |range| range.end)
    }

    /// Allocates or zeroes the next range, or syncs.
    fn advance(&mut self, fd: RawFd, ring: &mut Ring) {
        if self.step == GrowthStep::Allocating {
            match self.ranges.get(self.range_index) {
                Some(range) => return ring.allocate(GROW_TAG, fd, &allocation_range(range)),
                None if !self.writes_zeros => {
                    self.step = GrowthStep::Syncing;
                    return ring.sync(GROW_TAG, fd);
                }
                None => {
                    (self.step, self.range_index, self.zeroed_until) =
                        (GrowthStep::Zeroing, 0, self.ranges[0].start);
                }
            }
        }
        if self.zeroed_until == self.ranges[self.range_index].end {
            self.range_index += 1;
            match self.ranges.get(self.range_index) {
                Some(range) => self.zeroed_until = range.start,
                None => {
                    self.step = GrowthStep::Syncing;
                    return ring.sync(GROW_TAG, fd);
                }
            }
        }
        let len =
            (self.ranges[self.range_index].end - self.zeroed_until).min(ZEROS.len() as u64) as u32;
        // SAFETY: the zeros are static.
        unsafe { ring.write(GROW_TAG, fd, self.zeroed_until, (ZEROS.as_ptr(), len), false) };
    }
}

/// The space to allocate for a range that will be zeroed. It includes the page before it, which
/// holds the header of an extent whose space was punched out, and may never have been written.
fn allocation_range(range: &Range<u64>) -> Range<u64> {
    range.start.saturating_sub(direct::ALIGN as u64)..range.end
}

//! The disk operations for cold extents: their queues, and what happens when one completes.
//!
//! The log's owner takes operations from [`Log::next_disk_op`], performs them in any order, and
//! reports each to [`Log::finish_disk_op`]. An *extent* is the log's unit of allocation, and gets a
//! new *sequence* number each time it is opened.
//!
//! An offset does not tell the record's length. So the first read takes a little more than the mean
//! record of the extent, and a longer record is read again. Reads of neighbours are merged. If
//! such a read fails, each record is read again from its own pages alone.

use super::cache::EntryState;
use super::prefix::encode_prefix;
use super::{ExtentResidency, KEPT_TICKS};
use crate::extent::ExtentId;
use crate::layout::PAGE_BYTES;
use crate::log::Log;
use crate::offset::PoolOffset;
use crate::record::{Record, RecordError};
use crate::test_hooks::sizes;
use std::collections::VecDeque;
use std::fmt;
use std::ops::Range;

/// The limit on operations in flight for each queue: a command's first reads, the rest of a large
/// command, background reads, and other operations.
const IN_FLIGHT_MAX: [usize; QUEUES] = [192, 32, 24, 8];
/// A queue starts no further read while this many bytes are in flight. Their buffers are not
/// counted as used memory.
const IN_FLIGHT_BYTES_MAX: u64 = 512 << 10;
const QUEUES: usize = 4;
const COMMAND_QUEUE: usize = 0;
const BULK_QUEUE: usize = 1;
const BACKGROUND_QUEUE: usize = 2;
const OTHER_QUEUE: usize = 3;

/// A command's reads beyond this many go to the bulk queue, so that they delay no other command.
const FIRST_READS: usize = 16;
/// Background work should queue no further reads beyond this many, or this many bytes.
const BACKGROUND_QUEUED_MAX: usize = 256;
const BACKGROUND_QUEUED_BYTES_MAX: u64 = 256 << 10;
/// The cache that background work needs, because it pins nothing. A record must stay while those
/// that it refers to are read, behind all reads that are queued or in flight.
pub(super) const BACKGROUND_CACHE_BYTES: u64 =
    2 * BACKGROUND_QUEUED_BYTES_MAX + IN_FLIGHT_BYTES_MAX;
/// Records that are at most this far apart share a read, up to the size below.
const MERGED_GAP_BYTES: u64 = 2 << 10;
const MERGED_READ_BYTES: u64 = 128 << 10;
/// The failures that are kept until the owner takes them.
const FAILURES_MAX: usize = 16;

/// An operation on the pool's file or mapping.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DiskOp {
    /// Read these bytes of the file, past the page cache if possible.
    Read(Range<u64>),
    /// Fault in this range of the pool's memory.
    Load(Range<u64>),
    /// Drop this range of the file from the page cache.
    DropCache(Range<u64>),
}

/// A record or extent that could not be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadFailure {
    /// Its offset in the file.
    pub byte_offset: u64,
    /// What is wrong with its bytes, or the errno of the read.
    pub cause: Result<RecordError, i32>,
}

impl fmt::Display for ReadFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "offset {}: ", self.byte_offset)?;
        match self.cause {
            Ok(damage) => damage.fmt(f),
            Err(code) => std::io::Error::from_raw_os_error(code).fmt(f),
        }
    }
}

/// Who waits for a read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadPriority {
    Command,
    Background,
}

/// A read of one or more records of an extent.
pub(super) struct RecordRead {
    range: Range<u64>,
    sequence: u64,
    first: PoolOffset,
    others: Vec<PoolOffset>,
    /// It follows a failed read, and covers no page without a part of its record.
    is_retry: bool,
}

impl RecordRead {
    pub(super) fn new(first: PoolOffset, sequence: u64, range: Range<u64>) -> Self {
        Self { range, sequence, first, others: Vec::new(), is_retry: false }
    }

    /// Takes over a later read of one record, if that is cheaper than reading twice. Returns the
    /// bytes by which it has grown.
    fn merge(&mut self, next: &Self) -> Option<u64> {
        let is_near = !self.is_retry
            && next.sequence == self.sequence
            && (self.range.start..=self.range.end + MERGED_GAP_BYTES).contains(&next.range.start)
            && next.range.end - self.range.start <= MERGED_READ_BYTES;
        is_near.then(|| {
            let added_bytes = next.range.end.saturating_sub(self.range.end);
            self.range.end += added_bytes;
            self.others.push(next.first);
            added_bytes
        })
    }

    fn offsets(&self) -> impl Iterator<Item = PoolOffset> {
        std::iter::once(self.first).chain(self.others.iter().copied())
    }
}

/// An operation that is queued or in flight.
enum PendingOp {
    Read(RecordRead),
    Load {
        id: ExtentId,
        sequence: u64,
        range: Range<u64>,
    },
    /// A load that shows whether an unreadable range can be read again.
    Recheck {
        id: ExtentId,
        sequence: u64,
        range: Range<u64>,
    },
    /// An operation whose result does not matter.
    Advice(DiskOp),
}

impl PendingOp {
    /// The memory that it reads into.
    fn buffer_bytes(&self) -> u64 {
        if let Self::Read(read) = self { read.range.end - read.range.start } else { 0 }
    }
}

/// The operations that are queued or in flight.
#[derive(Default)]
pub(super) struct ReadQueue {
    queued: [VecDeque<PendingOp>; QUEUES],
    queued_bytes: [u64; QUEUES],
    /// By operation number: its queue, and the operation.
    in_flight: Vec<Option<(usize, PendingOp)>>,
    free_numbers: Vec<u32>,
    in_flight_counts: [usize; QUEUES],
    in_flight_bytes: [u64; QUEUES],
    /// The extents that are queued for loading or being loaded.
    pub(super) loads: usize,
    /// The same for the unreadable ranges that are checked again.
    pub(super) rechecks: usize,
    /// The pinned records whose reads have ended.
    fetched: Vec<PoolOffset>,
    failures: Vec<ReadFailure>,
}

impl ReadQueue {
    /// Queues reads, which are sorted by offset.
    pub(super) fn push(&mut self, reads: impl Iterator<Item = RecordRead>, priority: ReadPriority) {
        let is_command = priority == ReadPriority::Command;
        let (mut queue, mut count) = (if is_command { COMMAND_QUEUE } else { BACKGROUND_QUEUE }, 0);
        for read in reads {
            if let Some(PendingOp::Read(last)) = self.queued[queue].back_mut()
                && let Some(added_bytes) = last.merge(&read)
            {
                self.queued_bytes[queue] += added_bytes;
                continue;
            }
            count += 1;
            queue = if is_command && count > FIRST_READS { BULK_QUEUE } else { queue };
            self.queued_bytes[queue] += read.range.end - read.range.start;
            self.queued[queue].push_back(PendingOp::Read(read));
        }
    }

    pub(super) fn drop_from_page_cache(&mut self, range: Range<u64>) {
        match self.queued[OTHER_QUEUE].back_mut() {
            Some(PendingOp::Advice(DiskOp::DropCache(last))) if last.end == range.start => {
                last.end = range.end;
            }
            _ => self.queued[OTHER_QUEUE].push_back(PendingOp::Advice(DiskOp::DropCache(range))),
        }
    }

    /// Whether background work waits for a read.
    pub(super) fn has_background_reads(&self) -> bool {
        self.queued[BACKGROUND_QUEUE].len() + self.in_flight_counts[BACKGROUND_QUEUE] > 0
    }

    /// The first queue whose next operation can start.
    fn startable(&self) -> Option<usize> {
        (0..QUEUES).find(|&queue| {
            !self.queued[queue].is_empty()
                && self.in_flight_counts[queue] < IN_FLIGHT_MAX[queue]
                && self.in_flight_bytes[queue] < IN_FLIGHT_BYTES_MAX
        })
    }

    fn start(&mut self, queue: usize, op: PendingOp) -> u32 {
        self.in_flight_counts[queue] += 1;
        self.in_flight_bytes[queue] += op.buffer_bytes();
        let number = self.free_numbers.pop().unwrap_or_else(|| {
            self.in_flight.push(None);
            self.in_flight.len() as u32 - 1
        });
        self.in_flight[number as usize] = Some((queue, op));
        number
    }

    fn end(&mut self, number: u32) -> (usize, PendingOp) {
        let (queue, op) = self.in_flight[number as usize].take().expect("it is in flight");
        self.free_numbers.push(number);
        self.in_flight_counts[queue] -= 1;
        self.in_flight_bytes[queue] -= op.buffer_bytes();
        (queue, op)
    }
}

impl Log {
    /// The mean size of the records in the extent of an offset.
    pub fn mean_record_bytes(&self, offset: PoolOffset) -> u64 {
        let extent = self.extents.get(self.extent_of(offset));
        extent.used_bytes / extent.record_count.max(1)
    }

    pub(super) fn first_read_range(&self, offset: PoolOffset) -> Range<u64> {
        let mean = self.mean_record_bytes(offset);
        let (start, len) = (
            offset.byte_offset(),
            (mean + mean / 8 + 64).min(sizes::FIRST_READ_BYTES_MAX.get() as u64),
        );
        start..(start + len).min(self.extents.records_end(self.extent_of(offset)))
    }

    pub(super) fn queue_load(&mut self, id: ExtentId) {
        let (sequence, range) = (self.extents.get(id).sequence, self.extents.start_offset(id));
        let range = range..self.extents.records_end(id) + crate::layout::SEAL_BYTES as u64;
        let reads = self.cold.reads.get_mut();
        reads.loads += 1;
        reads.queued[OTHER_QUEUE].push_back(PendingOp::Load { id, sequence, range });
    }

    pub(super) fn queue_recheck(&mut self, id: ExtentId, range: Range<u64>) {
        let (sequence, reads) = (self.extents.get(id).sequence, self.cold.reads.get_mut());
        reads.rechecks += 1;
        reads.queued[OTHER_QUEUE].push_back(PendingOp::Recheck { id, sequence, range });
        self.cold.was_ever_cold = true;
    }

    pub(super) fn queue_header_load(&mut self, id: ExtentId) {
        let start = self.extents.start_offset(id);
        if self.file.is_some() {
            let load = PendingOp::Advice(DiskOp::Load(start..start + PAGE_BYTES));
            self.cold.reads.get_mut().queued[OTHER_QUEUE].push_back(load);
        }
    }

    /// Whether [`Log::fetch_ahead`] may queue more reads.
    pub fn can_fetch_ahead(&self) -> bool {
        let reads = self.cold.reads.borrow();
        reads.queued[BACKGROUND_QUEUE].len() < BACKGROUND_QUEUED_MAX
            && reads.queued_bytes[BACKGROUND_QUEUE] < BACKGROUND_QUEUED_BYTES_MAX
    }

    /// Whether [`Log::next_disk_op`] has something to do.
    #[inline]
    pub fn has_disk_ops(&self) -> bool {
        self.cold.was_ever_cold && self.cold.reads.borrow().startable().is_some()
    }

    /// The next operation to start, with its number. Numbers are below 256, and are reused. A read
    /// of records that are no longer cold ends here, without an operation.
    pub fn next_disk_op(&mut self) -> Option<(u32, DiskOp)> {
        loop {
            let queue = self.cold.reads.get_mut().startable()?;
            let pending = self.cold.reads.get_mut().queued[queue].pop_front()?;
            self.cold.reads.get_mut().queued_bytes[queue] -= pending.buffer_bytes();
            let op = match &pending {
                PendingOp::Read(read) if !self.is_read_needed(read) => {
                    self.finish_unneeded_read(read);
                    continue;
                }
                PendingOp::Read(read) => DiskOp::Read(read.range.clone()),
                PendingOp::Load { range, .. } | PendingOp::Recheck { range, .. } => {
                    DiskOp::Load(range.clone())
                }
                PendingOp::Advice(op) => op.clone(),
            };
            self.cold.stats.disk_reads += u64::from(matches!(op, DiskOp::Read(_)));
            return Some((self.cold.reads.get_mut().start(queue, pending), op));
        }
    }

    fn is_read_needed(&self, read: &RecordRead) -> bool {
        self.sequence_at(read.first) == read.sequence && self.is_cold(read.first)
    }

    fn finish_unneeded_read(&mut self, read: &RecordRead) {
        let is_checked = self.cold.all_cold_before.is_some();
        let state = if is_checked { EntryState::Fetched } else { EntryState::Absent };
        read.offsets().for_each(|offset| self.finish_record((offset, read.sequence), state, None));
    }

    /// Reports the end of an operation. For a read, `result` has the file's bytes from the start of
    /// its range, and may go beyond its end.
    ///
    /// # Panics
    /// If no such operation is in flight.
    pub fn finish_disk_op(&mut self, number: u32, result: Result<&[u8], i32>) {
        match self.cold.reads.get_mut().end(number) {
            (_, PendingOp::Read(read)) if !self.is_read_needed(&read) => {
                self.finish_unneeded_read(&read);
            }
            (queue, PendingOp::Read(read)) => {
                read.offsets().for_each(|offset| self.cache_record(offset, &read, queue, result));
                if queue == BACKGROUND_QUEUE {
                    self.cold.kept_cache_ticks = KEPT_TICKS;
                }
                self.trim_untiered_cache();
            }
            (_, PendingOp::Load { id, sequence, range }) => {
                self.cold.reads.get_mut().loads -= 1;
                self.release_cold_pages_near(range.clone());
                if self.extents.get(id).sequence == sequence
                    && self.cold.residency_of(id.raw()) == ExtentResidency::Loading
                {
                    self.finish_load(id, result.is_ok());
                    if let Err(code) = result {
                        self.record_failure(range.start, Err(code));
                    }
                }
            }
            (_, PendingOp::Recheck { id, sequence, range }) => {
                self.cold.reads.get_mut().rechecks -= 1;
                if result.is_ok() && self.extents.get(id).sequence == sequence {
                    self.on_readable_again(id);
                }
                self.release_cold_pages_near(range);
            }
            (_, PendingOp::Advice(DiskOp::Load(range))) => self.release_cold_pages_near(range),
            (_, PendingOp::Advice(_)) => {}
        }
    }

    /// Verifies and caches one record of a read, or reads it again if it was cut off.
    fn cache_record(
        &mut self,
        offset: PoolOffset,
        read: &RecordRead,
        queue: usize,
        result: Result<&[u8], i32>,
    ) {
        let (id, start) = (self.extent_of(offset), offset.byte_offset());
        let (seed, end) = (self.extents.get(id).seed, self.extents.records_end(id));
        let parsed = result.map(|bytes| {
            let bytes = &bytes[..bytes.len().min((end - read.range.start) as usize)];
            let bytes = bytes.get((start - read.range.start) as usize..).unwrap_or_default();
            let record = Record::parse_unverified(bytes)?;
            record.verify(&self.hasher, seed, offset).map(|()| record)
        });
        let cause = match parsed {
            Ok(Ok(record)) => {
                self.record_verdict(offset, true);
                let entry = self.cold.cache.get_mut().get(offset, read.sequence);
                let entry = entry.filter(|entry| entry.state == EntryState::ReadingPrefix);
                let prefix = entry.and_then(|_| encode_prefix(record));
                let (state, bytes) = match &prefix {
                    Some(prefix) => (EntryState::FetchedPrefix, &prefix[..]),
                    None => (EntryState::Fetched, record.as_bytes()),
                };
                return self.finish_record((offset, read.sequence), state, Some(bytes));
            }
            Ok(Err(RecordError::Short { wanted, .. }))
                if (read.range.end + 1..=end).contains(&(start + wanted)) =>
            {
                return self.read_again(offset, start + wanted, queue, read.is_retry);
            }
            Err(_) if !read.is_retry => {
                self.cold.stats.read_errors += u64::from(offset == read.first);
                let page_end = (start + 1).next_multiple_of(PAGE_BYTES);
                return self.read_again(offset, page_end.min(end), queue, true);
            }
            Ok(Err(damage)) => Ok(damage),
            Err(code) => Err(code),
        };
        self.record_failure(start, cause);
        self.record_verdict(offset, false);
        self.finish_record((offset, read.sequence), EntryState::Failed, None);
    }

    /// Queues a read of one record up to `end`, before all others.
    fn read_again(&mut self, offset: PoolOffset, end: u64, queue: usize, is_retry: bool) {
        let read = RecordRead::new(offset, self.sequence_at(offset), offset.byte_offset()..end);
        let (op, reads) =
            (PendingOp::Read(RecordRead { is_retry, ..read }), self.cold.reads.get_mut());
        reads.queued_bytes[queue] += op.buffer_bytes();
        reads.queued[queue].push_front(op);
    }

    fn finish_record(&mut self, record: (PoolOffset, u64), state: EntryState, copy: Option<&[u8]>) {
        if self.cold.cache.get_mut().finish_read(record, state, copy) {
            self.cold.reads.get_mut().fetched.push(record.0);
        }
    }

    fn record_failure(&mut self, byte_offset: u64, cause: Result<RecordError, i32>) {
        self.cold.stats.read_errors += 1;
        let failures = &mut self.cold.reads.get_mut().failures;
        if failures.len() < FAILURES_MAX {
            failures.push(ReadFailure { byte_offset, cause });
        }
    }

    /// Takes the pinned records whose reads have ended since the last call, with or without
    /// success.
    pub fn take_fetched(&mut self) -> std::vec::Drain<'_, PoolOffset> {
        self.cold.reads.get_mut().fetched.drain(..)
    }

    /// Takes the first failures since the last call.
    pub fn take_read_failures(&mut self) -> Vec<ReadFailure> {
        std::mem::take(&mut self.cold.reads.get_mut().failures)
    }

    /// Performs all queued operations at once, through the mapping. This waits for the disk, and so
    /// is for tests and tools.
    pub fn complete_reads(&mut self) {
        while let Some((number, op)) = self.next_disk_op() {
            let bytes = match op {
                DiskOp::Read(range) => self.mapping.bytes(range).to_vec(),
                DiskOp::Load(_) | DiskOp::DropCache(_) => Vec::new(),
            };
            self.finish_disk_op(number, Ok(&bytes));
        }
        self.cold.reads.get_mut().fetched.clear();
    }
}

//! The writes of a log to persistent memory: which lines need a flush, and what they cost.
//!
//! An ordinary store first reads its cache line from the medium, and needs a flush. So the whole
//! lines of a long value are *streamed*: written with non-temporal stores, as in PMDK's
//! `pmem_memcpy`.
//!
//! ```text
//!  record   │ header, key │ value                                          │
//!  lines  │  flushed  │  flushed  │  streamed │  streamed │  streamed │  flushed  │
//! ```
//!
//! Reading streamed lines back would wait for the medium, so their part of the record's checksum is
//! computed from the source. The header may still change until the commit.
//!
//! Invariant: a record whose value changes in place is [forgotten](PmemWrites::forget) first.

use super::PersistenceDomain;
use super::cache::{LINE_BYTES, stream_lines};
use crate::mapping::PoolMapping;
use crc32fast::Hasher;
use std::collections::BTreeMap;
use std::ops::{AddAssign, Range};

/// Shorter values go through the cache. PMDK streams from 256 bytes, but here many short records
/// share one fence, and a streamed one needs its own.
pub(crate) const STREAMED_BYTES_MIN: usize = 1024;
/// The unit in which an Optane module writes its medium.
const BLOCK_BYTES: u64 = 256;

/// What a log has written to persistent memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PmemStats {
    /// Lines of 64 bytes that were flushed from the CPU caches.
    pub flushed_lines: u64,
    /// Lines that were written with non-temporal stores.
    pub streamed_lines: u64,
    /// Store fences.
    pub fences: u64,
    /// The blocks of 256 bytes that each contiguous write has touched.
    pub blocks: u64,
}

impl AddAssign for PmemStats {
    fn add_assign(&mut self, other: Self) {
        self.flushed_lines += other.flushed_lines;
        self.streamed_lines += other.streamed_lines;
        self.fences += other.fences;
        self.blocks += other.blocks;
    }
}

/// Adjacent lines that were streamed.
pub(crate) struct StreamedLines {
    address: usize,
    len: u64,
    checksum: Hasher,
}

impl StreamedLines {
    /// Copies a value. If it `streams`, it must have [`STREAMED_BYTES_MIN`].
    #[inline(always)]
    pub(crate) fn copy(source: &[u8], target: &mut [u8], streams: bool) -> Option<Self> {
        if streams {
            return Some(Self::stream(source, target));
        }
        target.copy_from_slice(source);
        None
    }

    fn stream(source: &[u8], target: &mut [u8]) -> Self {
        let address = target.as_ptr().addr().next_multiple_of(LINE_BYTES);
        let start = address - target.as_ptr().addr();
        let end = source.len() - (source.len() - start) % LINE_BYTES;
        let mut checksum = Hasher::new();
        checksum.update(&source[start..end]);
        target[..start].copy_from_slice(&source[..start]);
        stream_lines(&source[start..end], &mut target[start..end]);
        target[end..].copy_from_slice(&source[end..]);
        Self { address, len: (end - start) as u64, checksum }
    }
}

/// See the [module](self).
#[derive(Default)]
pub(crate) struct PmemWrites {
    /// The streamed lines of uncommitted records, by their offset in the pool.
    streamed: BTreeMap<u64, StreamedLines>,
    pub(crate) stats: PmemStats,
}

impl PmemWrites {
    /// Registers lines that were streamed into the pool.
    pub(crate) fn add(
        &mut self,
        domain: &mut PersistenceDomain,
        pool: &PoolMapping,
        lines: StreamedLines,
    ) {
        let start = (lines.address - pool.base().addr()) as u64;
        if let PersistenceDomain::Simulated(medium) = domain {
            medium.flush(start..start + lines.len, pool.bytes(start..start + lines.len));
        }
        self.stats.streamed_lines += lines.len / LINE_BYTES as u64;
        self.stats.fences += 1;
        self.streamed.insert(start, lines);
    }

    #[inline(always)]
    pub(crate) fn has_streamed_lines(&self) -> bool {
        !self.streamed.is_empty()
    }

    /// Treats the lines of this record as ordinary ones again.
    #[inline]
    pub(crate) fn forget(&mut self, record: Range<u64>) {
        while self.has_streamed_lines() && self.take_first(&record).is_some() {}
    }

    fn take_first(&mut self, range: &Range<u64>) -> Option<Range<u64>> {
        let start = *self.streamed.range(range.clone()).next()?.0;
        Some(start..start + self.streamed.remove(&start)?.len)
    }

    /// The CRC32 of the bytes at offset `start`, without reading their streamed lines.
    pub(crate) fn checksum(&self, start: u64, bytes: &[u8]) -> u32 {
        let (mut hasher, mut done) = (Hasher::new(), 0);
        for (at, lines) in self.streamed.range(start..start + bytes.len() as u64) {
            hasher.update(&bytes[done..(at - start) as usize]);
            hasher.combine(&lines.checksum);
            done = (at - start + lines.len) as usize;
        }
        hasher.update(&bytes[done..]);
        hasher.finalize()
    }

    /// Starts the write-back of the lines in a range that were not streamed.
    pub(crate) fn flush(
        &mut self,
        domain: &mut PersistenceDomain,
        pool: &PoolMapping,
        mut range: Range<u64>,
    ) {
        let units = |range: &Range<u64>, size: u64| range.end.div_ceil(size) - range.start / size;
        self.stats.blocks += units(&range, BLOCK_BYTES);
        while !range.is_empty() && domain.needs_flushes() {
            let streamed = self.take_first(&range).unwrap_or(range.end..range.end);
            let cached = range.start..streamed.start;
            if !cached.is_empty() {
                self.stats.flushed_lines += units(&cached, LINE_BYTES as u64);
                domain.flush(cached.clone(), pool.bytes(cached));
            }
            range.start = streamed.end;
        }
    }

    /// Waits for every write-back that was started.
    pub(crate) fn drain(&mut self, domain: &mut PersistenceDomain, pool: &[u8]) {
        self.stats.fences += 1;
        domain.drain(pool);
    }
}

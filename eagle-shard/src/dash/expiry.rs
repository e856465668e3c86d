//! Lower bounds on expiry times, which identify the buckets that may hold expired entries.
//!
//! The index does not store expiry times. It stores a lower bound per bucket, and the minimum of
//! these per *segment* (a group of buckets). When an entry with an expiry moves, the destination
//! bucket inherits the source's bound. So a bound may be too early but never too late. Only a
//! sweep, which reads the records of due entries, raises it.
//!
//! Bounds are per bucket because, with expiries spread over time, nearly every segment always has a
//! due entry. A sweep should read a few dozen records to find it, not two thousand.

use super::bucket::Bucket;
use super::rebuild::BUCKETS_MAX;
use super::segment::Segment;
use super::{Dash, EntryPos, IndexEntry, SegmentId};
use smallvec::SmallVec;

/// The bounds of one segment, in ms since 1970; `u64::MAX` where nothing expires.
pub(super) struct ExpiryBounds {
    min_ms: u64,
    /// By bucket; empty before the first expiry.
    by_bucket: Box<[u64]>,
}

impl ExpiryBounds {
    pub(super) fn none() -> ExpiryBounds {
        ExpiryBounds { min_ms: u64::MAX, by_bucket: Box::default() }
    }

    pub(super) fn bytes(&self) -> usize {
        size_of_val(&*self.by_bucket)
    }

    /// Serializes the bounds for a checkpoint: 8 bytes per bucket, or nothing.
    pub(super) fn to_bytes(&self) -> Vec<u8> {
        self.by_bucket.iter().flat_map(|bound| bound.to_le_bytes()).collect()
    }

    /// Parses the bounds from a checkpoint; `None` if they do not match the number of buckets.
    pub(super) fn from_bytes(bytes: &[u8], buckets: usize) -> Option<ExpiryBounds> {
        let (bounds, rest) = bytes.as_chunks::<8>();
        if !rest.is_empty() || !(bounds.is_empty() || bounds.len() == buckets) {
            return None;
        }
        let by_bucket: Box<[u64]> = bounds.iter().map(|bound| u64::from_le_bytes(*bound)).collect();
        Some(ExpiryBounds {
            min_ms: by_bucket.iter().copied().min().unwrap_or(u64::MAX),
            by_bucket,
        })
    }

    /// The bound of one bucket.
    #[inline]
    pub(super) fn get(&self, bucket: usize) -> u64 {
        self.by_bucket.get(bucket).copied().unwrap_or(u64::MAX)
    }

    /// Records an expiry in one of `buckets` buckets.
    #[inline]
    pub(super) fn record(&mut self, bucket: usize, buckets: usize, at_ms: u64) {
        if at_ms == u64::MAX {
            return;
        }
        if self.by_bucket.is_empty() {
            self.by_bucket = vec![u64::MAX; buckets].into_boxed_slice();
        }
        self.by_bucket[bucket] = at_ms.min(self.by_bucket[bucket]);
        self.min_ms = at_ms.min(self.min_ms);
    }
}

impl Dash {
    /// Records that the entry at `pos` expires at `expiry_ms`, in ms since 1970. It must have the
    /// expiry flag.
    pub fn record_expiry(&mut self, pos: EntryPos, expiry_ms: u64) {
        let segment = &mut self.segments[pos.segment as usize];
        let before = segment.bytes();
        segment.record_expiry(pos.bucket as usize, expiry_ms);
        self.segment_bytes += segment.bytes() - before;
    }

    /// The first segment from `from` on in which something may have expired by `now_ms`.
    pub fn next_due_segment(&self, from: SegmentId, now_ms: u64) -> Option<SegmentId> {
        let remaining = self.segments.get(from.0 as usize..)?;
        let found = remaining.iter().position(|segment| segment.expiry_bounds.min_ms <= now_ms)?;
        Some(SegmentId(from.0 + found as u32))
    }

    /// The entries of a segment that may have expired by `now_ms`: a few dozen for each one that
    /// has.
    pub fn due_entries(&self, segment: SegmentId, now_ms: u64) -> impl Iterator<Item = IndexEntry> {
        let segment = self.segments.get(segment.0 as usize);
        let due = segment
            .into_iter()
            .flat_map(move |segment| segment.due_buckets(now_ms).map(|at| &segment.buckets()[at]));
        due.flat_map(Bucket::entries).filter(|entry| entry.has_expiry())
    }

    /// Recomputes the bounds of the due buckets. Calls `expiry_of` for each entry that
    /// [`Dash::due_entries`] returns for the same time, in the same order; `None` means that the
    /// entry is about to be removed.
    pub fn update_due_bounds(
        &mut self,
        segment: SegmentId,
        now_ms: u64,
        mut expiry_of: impl FnMut(IndexEntry) -> Option<u64>,
    ) {
        if (segment.0 as usize) < self.segments.len() {
            // A checkpoint in progress must get the segment as it was.
            self.save_image_before_change(segment.0);
        }
        let Some(segment) = self.segments.get_mut(segment.0 as usize) else {
            return;
        };
        let due: SmallVec<usize, BUCKETS_MAX> = segment.due_buckets(now_ms).collect();
        for at in due {
            let entries = segment.buckets()[at].entries().filter(|entry| entry.has_expiry());
            segment.expiry_bounds.by_bucket[at] =
                entries.filter_map(&mut expiry_of).min().unwrap_or(u64::MAX);
        }
        segment.expiry_bounds.min_ms =
            segment.expiry_bounds.by_bucket.iter().copied().min().unwrap_or(u64::MAX);
    }
}

impl Segment {
    fn due_buckets(&self, now_ms: u64) -> impl Iterator<Item = usize> {
        let bounds = self.expiry_bounds.by_bucket.iter().enumerate();
        bounds.filter(move |(_, bound)| **bound <= now_ms).map(|(at, _)| at)
    }
}

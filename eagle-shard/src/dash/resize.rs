//! The resize policy: when segments grow, split, merge and shrink, so that memory tracks the number
//! of entries.
//!
//! A *segment* is the group of buckets for all hashes with one prefix of `depth` bits. Its *stash*
//! is its overflow buckets, and its *buddy* is the segment whose prefix differs only in the last
//! bit. A *directory* maps hashes to segments, as in extendible hashing.
//!
//! A segment that cannot take another entry gets more buckets, through the size classes of
//! `rebuild`. At full size it is split, which touches no other segment. Limits on depth and
//! directory sparseness stop the splitting for colliding hashes, which get a larger stash instead.
//! So does a segment whose split needs keys that are not in memory, until the caller has read them.
//! As entries are removed, a segment merges with its buddy or is rebuilt with fewer buckets. The
//! thresholds are far enough apart that a table whose size oscillates is not rebuilt each time.

use super::bucket::BUCKET_ENTRIES;
use super::cursor::DEPTH_MAX;
use super::hash::{HashPosition, KeyHash, ROOT_BITS};
use super::rebuild::{BUCKETS_MAX, SIZE_CLASSES, size_class_for};
use super::segment::Segment;
use super::{Dash, IndexEntry, SegmentId};

/// A segment that overflows is grown if it is at least this full, in percent. Otherwise its entries
/// are concentrated in few buckets, and a split separates them better.
const GROW_FILL_PERCENT_MIN: usize = 60;

/// Two halves become one segment again when together they would fill at most this much of it, in
/// percent.
const MERGE_FILL_PERCENT_MAX: usize = 40;

/// A segment is rebuilt smaller when less than this of it is in use, in percent.
const SHRINK_FILL_PERCENT_MAX: usize = 50;

/// Number of removals from a segment between checks of whether it can shrink.
const SHRINK_CHECK_INTERVAL: usize = 16;

/// How full `reserve` expects segments to become, in percent.
const RESERVED_FILL_PERCENT_MAX: usize = 80;

/// Memory that an emptied table may retain, in bytes.
pub(super) const EMPTY_BYTES_MAX: usize = 128 << 10;

impl Dash {
    /// Presizes an empty index for this many keys, so that inserting them rebuilds few segments.
    /// They are assumed to be spread evenly over its 256 sub-tables (*roots*). Does nothing if the
    /// index has entries.
    pub fn reserve(&mut self, keys: usize) {
        if !self.is_empty() {
            return;
        }
        self.clear();
        let per_root = keys.div_ceil(1 << ROOT_BITS);
        let per_segment_max = BUCKETS_MAX * BUCKET_ENTRIES * RESERVED_FILL_PERCENT_MAX / 100;
        let depth = (per_root.div_ceil(per_segment_max).max(1)).next_power_of_two().ilog2();
        let per_segment = per_root >> depth;
        // Three standard deviations more than the mean.
        let size_class = size_class_for(per_segment + 3 * per_segment.isqrt());
        for root in 0..1u64 << ROOT_BITS {
            let first = self.segments.len() as u32;
            for index in 0..1u64 << depth {
                let prefix =
                    root << (u64::BITS - ROOT_BITS) | index << (u64::BITS - ROOT_BITS - depth);
                let depth = (ROOT_BITS + depth) as u8;
                self.add(Segment::empty(prefix, depth, depth, SIZE_CLASSES[size_class]));
            }
            self.directories.init_root(root as usize, first, depth as u8);
        }
    }

    /// Presizes a new index for the elements of a collection, which are all in the first root. It
    /// gets one segment at most, because the count may include duplicates.
    pub fn reserve_elements(&mut self, count: usize) {
        debug_assert!(self.segments.is_empty(), "the index is new");
        // No larger than it would grow.
        let size = SIZE_CLASSES[size_class_for(count - count / 8)];
        let segment = self.add(Segment::empty(0, ROOT_BITS as u8, ROOT_BITS as u8, size));
        self.directories.init_root(0, segment, 0);
    }

    #[cold]
    pub(super) fn init_root(&mut self, position: HashPosition) -> u32 {
        let segment = self.add(Segment::for_root(position.root_index()));
        self.directories.init_root(position.root_index(), segment, 0);
        segment
    }

    /// Takes one step towards fitting another entry: gives the segment more buckets, splits it
    /// (both within limits), or enlarges its stash.
    #[cold]
    pub(super) fn grow_or_split(
        &mut self,
        id: u32,
        rehash: &mut dyn FnMut(IndexEntry) -> Option<KeyHash>,
    ) {
        let segment = &mut self.segments[id as usize];
        let (first, depth) = (segment.first_position(), segment.depth());
        let may_split = depth < DEPTH_MAX && self.directories.may_split(first, depth);
        let is_skewed = segment.count() * 100 < segment.capacity() * GROW_FILL_PERCENT_MIN;
        if may_split
            && (segment.is_full_size() || is_skewed)
            && (segment.can_split_without_rehash() || segment.refresh_cached_bits(rehash))
        {
            self.split(id);
        } else if segment.is_full_size() {
            let larger = segment.with_larger_stash();
            self.replace(id, larger);
            self.has_postponed_splits |= may_split;
        } else {
            let grown = segment.grown();
            self.replace(id, grown);
        }
    }

    fn split(&mut self, id: u32) {
        let segment = &self.segments[id as usize];
        let (first, depth) = (segment.first_position(), segment.depth());
        let (lower, upper) = segment.split();
        self.replace(id, lower);
        let upper = self.add(upper);
        self.directories.split(first, depth, upper);
    }

    /// Whether a segment may have got a larger stash because the hashes for its split were not
    /// available.
    #[inline]
    pub fn has_postponed_splits(&self) -> bool {
        self.has_postponed_splits
    }

    /// The first such segment that `is_wanted` accepts. If there is none,
    /// [`Dash::has_postponed_splits`] becomes false.
    pub fn next_postponed_split(
        &mut self,
        is_wanted: impl Fn(SegmentId) -> bool,
    ) -> Option<SegmentId> {
        let mut all = (0..self.segments.len() as u32).map(SegmentId);
        let found = all.find(|id| self.is_split_postponed(*id) && is_wanted(*id));
        self.has_postponed_splits = found.is_some();
        found
    }

    fn is_split_postponed(&self, id: SegmentId) -> bool {
        self.segments.get(id.0 as usize).is_some_and(|segment| {
            segment.buckets().len() > BUCKETS_MAX
                && !segment.can_split_without_rehash()
                && segment.depth() < DEPTH_MAX
                && self.directories.may_split(segment.first_position(), segment.depth())
        })
    }

    /// Splits such a segment, if it still is one. `rehash` returns the key hash for an entry.
    pub fn finish_postponed_split(
        &mut self,
        id: SegmentId,
        mut rehash: impl FnMut(IndexEntry) -> KeyHash,
    ) {
        if self.is_split_postponed(id) {
            self.save_image_before_change(id.0);
            self.segments[id.0 as usize].refresh_cached_bits(&mut |entry| Some(rehash(entry)));
            self.split(id.0);
        }
    }

    /// Periodically shrinks a segment as entries are removed.
    #[inline]
    pub(super) fn after_removal(&mut self, id: u32) {
        if self.segments[id as usize].count().is_multiple_of(SHRINK_CHECK_INTERVAL) {
            self.shrink_segment(id);
        }
    }

    /// Merges a segment with its buddies, or shrinks it, if it is sparse enough.
    #[cold]
    fn shrink_segment(&mut self, mut id: u32) {
        if self.is_empty() && self.bytes() > EMPTY_BYTES_MAX && self.image_writer.is_none() {
            self.clear();
            return;
        }
        while let Some(merged) = self.merge(id) {
            id = merged;
        }
        let segment = &self.segments[id as usize];
        if segment.count() * 100 < segment.capacity() * SHRINK_FILL_PERCENT_MAX
            && let Some(shrunk) = segment.shrunk()
        {
            self.replace(id, shrunk);
        }
    }

    /// Merges this segment and its buddy if they have few entries together.
    fn merge(&mut self, id: u32) -> Option<u32> {
        let segment = &self.segments[id as usize];
        let (first, depth) = (segment.first_position(), segment.depth());
        if u32::from(depth) == ROOT_BITS {
            return None;
        }
        let buddy_id =
            self.directories.get(HashPosition(first.0 ^ 1 << (u64::BITS - u32::from(depth))))?;
        let buddy = &self.segments[buddy_id as usize];
        let together_max = BUCKETS_MAX * BUCKET_ENTRIES * MERGE_FILL_PERCENT_MAX / 100;
        if buddy.depth() != depth || segment.count() + buddy.count() > together_max {
            return None;
        }
        let (lower, upper) =
            if buddy.first_position() < first { (buddy_id, id) } else { (id, buddy_id) };
        let merged = Segment::merge(&self.segments[lower as usize], &self.segments[upper as usize]);
        self.directories.merge(merged.first_position(), depth, lower);
        self.replace(lower, merged);
        self.replace(upper, Segment::vacant());
        self.vacant_segments.push(upper);
        Some(lower)
    }

    fn add(&mut self, segment: Segment) -> u32 {
        let id = self.vacant_segments.pop().unwrap_or_else(|| {
            if self.segments.is_empty() {
                // Most large collections have only one segment.
                self.segments.reserve_exact(1);
            }
            self.segments.push(Segment::vacant());
            u32::try_from(self.segments.len() - 1).expect("fewer than 2^32 segments")
        });
        self.replace(id, segment);
        id
    }

    fn replace(&mut self, id: u32, mut segment: Segment) {
        // A checkpoint in progress gets the old segment, and not the new one.
        self.save_image_before_change(id);
        self.exclude_from_image(&mut segment);
        let old = &mut self.segments[id as usize];
        self.segment_bytes += segment.bytes();
        self.segment_bytes -= old.bytes();
        *old = segment;
    }
}

//! Segment rebuilds: resizing, splitting into two halves, and merging with a buddy.
//!
//! A *segment* is the group of buckets for all *positions* (the sub-table's number, then the key's
//! hash) that start with its `prefix` of `depth` bits. Its *stash* is its overflow buckets, and its
//! *buddy* is the other half of the segment that it was split from. Each entry caches some bits of
//! its position, from bit `cached_bits_start` on.
//!
//! A segment's entries are ordered by *home*, the bucket that their hash maps to, so a rebuild
//! reads and writes memory almost sequentially. Each entry takes the next slot of its new home, and
//! the few whose home is full are inserted normally afterwards. A rebuild tries larger size classes
//! until all entries fit; for colliding hashes the stash doubles until they do. So it always
//! terminates.

use super::bucket::{BUCKET_ENTRIES, Bucket};
use super::hash::{BUCKET_SELECT_BITS, HashPosition, KeyHash};
use super::segment::Segment;
use super::word::{CACHED_HASH_BITS, IndexEntry};

/// The sizes of a growing segment: buckets and stash buckets. From 16 buckets on, the totals are
/// multiples of 2 KiB, to match allocator size classes.
pub(super) const SIZE_CLASSES: [(u32, u32); 14] = [
    (1, 0),
    (2, 0),
    (3, 0),
    (4, 0),
    (6, 0),
    (7, 1),
    (11, 1),
    (15, 1),
    (22, 2),
    (30, 2),
    (38, 2),
    (46, 2),
    (54, 2),
    (62, 2),
];

/// Buckets of a segment of full size, stash included.
pub(super) const BUCKETS_MAX: usize = 64;

/// A rebuilt segment is at most this full, in percent, so that it does not grow again at once.
const REBUILT_FILL_PERCENT_MAX: usize = 88;

impl Segment {
    /// Whether each entry caches enough hash bits to find its bucket after a split, so that no key
    /// must be read.
    pub(super) fn can_split_without_rehash(&self) -> bool {
        u32::from(self.depth + 1 - self.cached_bits_start) + BUCKET_SELECT_BITS <= CACHED_HASH_BITS
    }

    /// Rehashes every key, so that each entry caches the hash bits that follow the segment's
    /// prefix. Returns false, with nothing changed, if a hash is not available.
    pub(super) fn refresh_cached_bits(
        &mut self,
        rehash: &mut dyn FnMut(IndexEntry) -> Option<KeyHash>,
    ) -> bool {
        let hashes: Option<Vec<KeyHash>> = self.entries().map(|(_, entry)| rehash(entry)).collect();
        let Some(mut hashes) = hashes.map(Vec::into_iter) else { return false };
        let root = self.first_position().root_index();
        for bucket in &mut *self.buckets {
            for entry_index in bucket.occupied() {
                let entry = bucket.entry(entry_index);
                let position = HashPosition::new(root, hashes.next().expect("one for each entry"));
                debug_assert!(
                    self.depth == 0 || (position.0 ^ self.prefix) >> (64 - self.depth) == 0
                );
                bucket.set_entry(
                    entry_index,
                    entry.with_cached_bits(position.cached_bits(self.depth)),
                );
            }
        }
        self.cached_bits_start = self.depth;
        true
    }

    /// Splits a segment into halves. `can_split_without_rehash` must be true.
    pub(super) fn split(&self) -> (Segment, Segment) {
        let is_upper = |entry| usize::from(self.position_of(entry).bit(self.depth));
        let upper_of = |bucket: &Bucket| {
            bucket.occupied().map(|entry_index| is_upper(bucket.entry(entry_index))).sum::<usize>()
        };
        let upper = self.buckets().iter().map(upper_of).sum();
        let half = |count, bit: u64| {
            let prefix = self.prefix | bit << (u64::BITS - 1 - u32::from(self.depth));
            Segment::rebuilt(&[self], count, prefix, self.depth + 1, self.cached_bits_start)
        };
        (half(self.count() - upper, 0), half(upper, 1))
    }

    /// One segment with the entries of two halves.
    pub(super) fn merge(lower: &Segment, upper: &Segment) -> Segment {
        debug_assert!(lower.depth == upper.depth && lower.prefix < upper.prefix);
        let depth = lower.depth - 1;
        // The bits before the cached ones are in the prefix, so the cached bits can always start
        // earlier.
        let cached_bits_start = depth.min(lower.cached_bits_start).min(upper.cached_bits_start);
        Segment::rebuilt(
            &[lower, upper],
            lower.count() + upper.count(),
            lower.prefix,
            depth,
            cached_bits_start,
        )
    }

    /// The same entries in as few buckets as they need, or `None` if these are not fewer than now.
    pub(super) fn shrunk(&self) -> Option<Segment> {
        let size_class = size_class_for(self.count());
        let fewer = SIZE_CLASSES[size_class].0 < self.home_count
            || self.stash_len() > SIZE_CLASSES[size_class].1;
        fewer.then(|| {
            Segment::rebuilt_from(
                size_class,
                &[self],
                self.prefix,
                self.depth,
                self.cached_bits_start,
            )
        })
    }

    /// The same entries in the next larger size class.
    pub(super) fn grown(&self) -> Segment {
        let size_class = SIZE_CLASSES
            .iter()
            .position(|size_class| size_class.0 > self.home_count)
            .unwrap_or(SIZE_CLASSES.len() - 1);
        Segment::rebuilt_from(size_class, &[self], self.prefix, self.depth, self.cached_bits_start)
    }

    /// The same entries in full size with a larger stash.
    pub(super) fn with_larger_stash(&self) -> Segment {
        let sizes = larger_stashes().filter(|(_, stash)| *stash > self.stash_len());
        Segment::rebuilt_in(sizes, &[self], self.prefix, self.depth, self.cached_bits_start)
    }

    fn stash_len(&self) -> u32 {
        self.buckets.len() as u32 - self.home_count
    }

    fn rebuilt(
        sources: &[&Segment],
        count: usize,
        prefix: u64,
        depth: u8,
        cached_bits_start: u8,
    ) -> Segment {
        Segment::rebuilt_from(size_class_for(count), sources, prefix, depth, cached_bits_start)
    }

    fn rebuilt_from(
        size_class: usize,
        sources: &[&Segment],
        prefix: u64,
        depth: u8,
        cached_bits_start: u8,
    ) -> Segment {
        let sizes = SIZE_CLASSES[size_class..].iter().copied().chain(larger_stashes());
        Segment::rebuilt_in(sizes, sources, prefix, depth, cached_bits_start)
    }

    /// Puts those entries of `sources` whose hashes start with `prefix` into a new segment of the
    /// first size that fits.
    fn rebuilt_in(
        sizes: impl Iterator<Item = (u32, u32)>,
        sources: &[&Segment],
        prefix: u64,
        depth: u8,
        cached_bits_start: u8,
    ) -> Segment {
        for size in sizes {
            let mut rebuilt = Segment::empty(prefix, depth, cached_bits_start, size);
            if rebuilt.copy_entries(sources) {
                return rebuilt;
            }
        }
        unreachable!("a stash that doubles holds any number of entries");
    }

    /// Copies the entries of `sources` that belong to this empty segment. Returns false if they do
    /// not all fit.
    fn copy_entries(&mut self, sources: &[&Segment]) -> bool {
        let mut fill = [0; SIZE_CLASSES[SIZE_CLASSES.len() - 1].0 as usize];
        let mut overflow = Vec::new();
        for source in sources {
            for (from, bucket) in source.buckets().iter().enumerate() {
                for entry_index in bucket.occupied() {
                    let (entry, fingerprint) =
                        (bucket.entry(entry_index), bucket.fingerprint(entry_index));
                    let position = source.position_of(entry);
                    if !self.covers(position) {
                        continue;
                    }
                    let expiry_ms =
                        if entry.has_expiry() { source.expiry_bounds.get(from) } else { u64::MAX };
                    let home = self.home(position);
                    if fill[home] == BUCKET_ENTRIES {
                        overflow.push((position, fingerprint, entry, expiry_ms));
                        continue;
                    }
                    let entry =
                        entry.with_cached_bits(position.cached_bits(self.cached_bits_start));
                    // `false`: it is not displaced from its home.
                    self.buckets[home].put(fill[home], fingerprint, entry, false);
                    self.record_expiry(home, expiry_ms);
                    fill[home] += 1;
                }
            }
        }
        self.count = fill.iter().sum::<usize>() as u32;
        overflow.into_iter().all(|(position, fingerprint, entry, expiry_ms)| {
            let pos = self.insert(position, fingerprint, entry);
            pos.map(|(bucket, _)| self.record_expiry(bucket, expiry_ms)).is_some()
        })
    }
}

/// The smallest size class that holds these entries with some spare capacity.
pub(super) fn size_class_for(count: usize) -> usize {
    let fits = |(home_count, stash): &(u32, u32)| {
        (home_count + stash) as usize * BUCKET_ENTRIES * REBUILT_FILL_PERCENT_MAX / 100 >= count
    };
    SIZE_CLASSES.iter().position(fits).unwrap_or(SIZE_CLASSES.len() - 1)
}

/// Full sizes with ever larger stashes, for entries whose hashes are the same.
fn larger_stashes() -> impl Iterator<Item = (u32, u32)> {
    let (home_count, stash) = SIZE_CLASSES[SIZE_CLASSES.len() - 1];
    (1..24).map(move |power| (home_count, stash << power))
}

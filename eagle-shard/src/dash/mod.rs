//! Dash: the hash table that maps key hashes to 8-byte index entries, which hold the log offsets of
//! records.
//!
//! ```text
//!  HashedKey ─▶ root (256, by slot) ─▶ directory (by hash bits) ─▶ segment ─▶ home bucket, next bucket, stash
//! ```
//!
//! The table has 256 independent sub-tables, its *roots*; a key's cluster slot selects one. An
//! entry's *position* is its root followed by its hash, and its *home* is the bucket that the
//! position maps to. A *segment* is the group of buckets for all positions with one prefix, and its
//! *stash* is its overflow buckets. The index never reads a record. The caller compares the key,
//! and only when 8 bits of fingerprint and 14 bits of position already match. Entries are laid out
//! in order of their positions (`hash`), in buckets (`bucket`) of segments (`segment`) that are
//! found through directories (`directory`). `resize` decides when segments grow, split and merge,
//! `cursor` follows the position order for SCAN, and `expiry` tracks where to look for expired
//! keys.
//!
//! Invariants: `find` finds an entry from its `insert` to its `remove`, across any split, growth,
//! merge or shrink. An [`EntryPos`] is valid until the next `insert` or `remove`. A stale
//! [`LookupHint`] only wastes its prefetches and never gives a wrong result.
//!
//! From: Dash: Scalable Hashing on Persistent Memory (Lu et al., PVLDB 13(8), 2020), in DRAM, by
//! one thread, with position order and segment size classes added.

mod bucket;
mod cursor;
mod directory;
mod expiry;
mod hash;
pub(crate) mod image;
mod rebuild;
mod resize;
mod saved_stamps;
mod segment;
mod share;
mod slots;
#[cfg(test)]
mod tests;
mod word;

use std::{cell::RefCell, ops::ControlFlow};

pub use cursor::{CURSOR_BITS, DashCursor};
pub use hash::{HashedKey, KeyHash};
pub use image::ImageLoader;
pub(crate) use saved_stamps::SavedStamps;
pub use word::{ACCESS_BITS, IndexEntry, OFFSET_BITS, TAG_BITS};

use bucket::{BUCKET_ENTRIES, Bucket, EntrySet};
use directory::DirectorySet;
use hash::HashPosition;
use image::ImageWriter;
use rebuild::BUCKETS_MAX;
use segment::Segment;
use slots::SlotCounts;

/// How many random entry locations `random` probes before it falls back to a scan.
const RANDOM_TRIES: usize = 32;

/// The current location of an entry. Valid until the next `insert`, `remove` or `clear`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryPos {
    segment: u32,
    bucket: u32,
    entry_index: u32,
}

/// The expected location of a key, passed between the stages of a prefetching lookup.
#[derive(Clone, Copy, Debug)]
pub struct LookupHint {
    position: HashPosition,
    fingerprint: u8,
    segment: u32,
}

/// Identifies a segment, for iterating over segments.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct SegmentId(u32);

impl SegmentId {
    /// The first segment.
    pub const FIRST: SegmentId = SegmentId(0);

    /// The next segment, which need not exist.
    pub fn next(self) -> SegmentId {
        SegmentId(self.0 + 1)
    }
}

/// The index of one database, or of one large collection.
#[derive(Default)]
pub struct Dash {
    directories: DirectorySet,
    segments: Vec<Segment>,
    /// Ids of unused segments.
    vacant_segments: Vec<u32>,
    len: usize,
    segment_bytes: usize,
    slot_counts: RefCell<SlotCounts>,
    /// The checkpoint image (serialized copy) being written, and the last checkpoint for which one
    /// was started.
    image_writer: Option<Box<ImageWriter>>,
    last_checkpoint: u32,
    has_postponed_splits: bool,
}

/// A detached index that serves no more lookups and is freed incrementally.
pub struct DetachedTable {
    /// Selects the entries that it yields.
    filter: fn(IndexEntry) -> bool,
    segments: Vec<Segment>,
    segment_bytes: usize,
    image_writer: Option<Box<ImageWriter>>,
}

impl DetachedTable {
    /// Frees one segment and returns its entries and its size in bytes; `None` when none is left.
    pub fn free_next_segment(&mut self) -> Option<(Vec<IndexEntry>, usize)> {
        self.save_image_before_free();
        let segment = self.segments.pop()?;
        self.segment_bytes -= segment.bytes();
        let entries = segment.entries().map(|(_, entry)| entry);
        Some((entries.filter(|entry| (self.filter)(*entry)).collect(), segment.bytes()))
    }

    /// All entries left.
    pub fn entries(&self) -> impl Iterator<Item = IndexEntry> {
        let entries = self.segments.iter().flat_map(Segment::entries).map(|(_, entry)| entry);
        entries.filter(|entry| (self.filter)(*entry))
    }

    /// Memory usage in bytes.
    pub fn bytes(&self) -> usize {
        self.segment_bytes + self.segments.capacity() * size_of::<Segment>()
    }
}

impl Dash {
    /// An empty index. It allocates nothing before its first entry.
    pub fn new() -> Dash {
        Dash::default()
    }

    /// The number of entries.
    #[inline]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether there are no entries.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Heap memory in bytes. O(1).
    pub fn bytes(&self) -> usize {
        self.segment_bytes
            + self.directories.bytes()
            + self.segments.capacity() * size_of::<Segment>()
            + self.vacant_segments.capacity() * size_of::<u32>()
            + self.slot_counts.borrow().bytes()
    }

    /// Empties the index. Returns the old contents, so that the caller can drop them later.
    pub fn clear(&mut self) -> Dash {
        let slot_counts = RefCell::new(self.slot_counts.get_mut().for_empty_index());
        let empty = Dash { slot_counts, ..Dash::default() };
        std::mem::replace(self, empty)
    }

    /// Detaches the contents, to be freed one segment at a time. They will yield only the entries
    /// that `filter` accepts.
    pub fn detach(self, filter: fn(IndexEntry) -> bool) -> DetachedTable {
        DetachedTable {
            filter,
            segments: self.segments,
            segment_bytes: self.segment_bytes,
            image_writer: self.image_writer,
        }
    }

    /// Finds the entry with this hash for which `eq` is true. `eq` rarely sees another key's entry.
    #[inline]
    pub fn find(&self, hashed: HashedKey, eq: impl FnMut(IndexEntry) -> bool) -> Option<EntryPos> {
        self.find_at(self.locate_without_prefetch(hashed), eq)
    }

    /// Prefetches the segment's header. Used before the first stage, in batches of many lookups.
    #[inline]
    pub fn prefetch_segment(&self, hashed: HashedKey) {
        if let Some(segment) =
            self.directories.get(hashed.position()).and_then(|id| self.segments.get(id as usize))
        {
            segment.prefetch();
        }
    }

    /// Like [`Dash::prefetch_entries`], for a key that is probably new: if no fingerprint matches,
    /// prefetches the free entry that it would get.
    #[inline]
    pub fn prefetch_insert(&self, at: LookupHint) {
        if let Some((_, segment)) = self.segment_at(at) {
            segment.prefetch_insert(at.position, at.fingerprint);
        }
    }

    /// First stage of a lookup: finds the segment and prefetches the home bucket's fingerprints.
    #[inline]
    pub fn locate(&self, hashed: HashedKey) -> LookupHint {
        let hint = self.locate_without_prefetch(hashed);
        if let Some(segment) = self.segments.get(hint.segment as usize) {
            segment.prefetch_fingerprints(hint.position);
        }
        hint
    }

    /// Second stage, a few dozen nanoseconds later: prefetches the entries whose fingerprints
    /// match.
    #[inline]
    pub fn prefetch_entries(&self, at: LookupHint) {
        if let Some((_, segment)) = self.segment_at(at) {
            segment.prefetch_entries(at.position, at.fingerprint);
        }
    }

    /// Third stage: returns the most likely match for `find_at`, so that its record can be
    /// prefetched.
    #[inline]
    pub fn likely_match(&self, at: LookupHint) -> Option<IndexEntry> {
        self.segment_at(at)?.1.likely_match(at.position, at.fingerprint)
    }

    /// Last stage: like `find`. Correct even if the index has changed since `at` was computed, or
    /// if `at` comes from another index.
    #[inline]
    pub fn find_at(&self, at: LookupHint, eq: impl FnMut(IndexEntry) -> bool) -> Option<EntryPos> {
        let (id, segment) = self.segment_at(at)?;
        let (bucket, entry_index) = segment.find(at.position, at.fingerprint, eq)?;
        Some(EntryPos { segment: id, bucket: bucket as u32, entry_index: entry_index as u32 })
    }

    /// The entry at a location.
    #[inline]
    pub fn entry(&self, pos: EntryPos) -> IndexEntry {
        self.segments[pos.segment as usize].entry(pos.in_segment())
    }

    /// Replaces an entry.
    #[inline]
    pub fn set(&mut self, pos: EntryPos, entry: IndexEntry) {
        self.save_image_before_change(pos.segment);
        self.segments[pos.segment as usize].set(pos.in_segment(), entry);
    }

    /// Replaces an entry by one that differs only in its access stamp (LRU or LFU). A checkpoint in
    /// progress need not see the old one.
    #[inline]
    pub fn set_access_stamp(&mut self, pos: EntryPos, entry: IndexEntry) {
        self.segments[pos.segment as usize].set(pos.in_segment(), entry);
    }

    /// Adds an entry for a key that is not in the index. `rehash` returns the key hash for an entry
    /// in the index. It is called for each entry of a segment at its seventh split, and then at
    /// every sixth. If it returns `None`, the split is postponed ([`Dash::has_postponed_splits`]).
    pub fn insert<H: Into<Option<KeyHash>>>(
        &mut self,
        hashed: HashedKey,
        entry: IndexEntry,
        mut rehash: impl FnMut(IndexEntry) -> H,
    ) -> EntryPos {
        let (position, fingerprint) = (hashed.position(), hashed.hash.fingerprint());
        self.len += 1;
        self.slot_counts.get_mut().add(hashed, 1);
        loop {
            let segment =
                self.directories.get(position).unwrap_or_else(|| self.init_root(position));
            self.save_image_before_change(segment);
            if let Some((bucket, entry_index)) =
                self.segments[segment as usize].insert(position, fingerprint, entry)
            {
                return EntryPos {
                    segment,
                    bucket: bucket as u32,
                    entry_index: entry_index as u32,
                };
            }
            self.grow_or_split(segment, &mut |entry| rehash(entry).into());
        }
    }

    /// Removes an entry and returns it. `hashed` is the hash of its key.
    pub fn remove(&mut self, pos: EntryPos, hashed: HashedKey) -> IndexEntry {
        self.save_image_before_change(pos.segment);
        let entry = self.segments[pos.segment as usize].remove(pos.in_segment());
        self.len -= 1;
        self.slot_counts.get_mut().add(hashed, -1);
        self.after_removal(pos.segment);
        entry
    }

    /// All entries, in arbitrary order.
    pub fn iter(&self) -> impl Iterator<Item = (EntryPos, IndexEntry)> {
        let buckets = (0..).zip(&self.segments).flat_map(|(id, segment)| {
            (0..).zip(segment.buckets()).map(move |(number, bucket)| (id, number, bucket))
        });
        EntryIter { buckets, current: (0, 0, &Bucket::EMPTY), rest: EntrySet::default() }
    }

    /// Resumes [`Self::iter`] after so many entries of a segment. Each comes with its segment, and
    /// its number in that.
    pub(crate) fn iter_from(
        &self,
        segment: u32,
        skipped: usize,
    ) -> impl Iterator<Item = (u32, usize, IndexEntry)> {
        let segments = (segment..).zip(&self.segments[segment as usize..]);
        let entries = segments.flat_map(|(id, segment)| {
            segment.entries().enumerate().map(move |(nth, (_, entry))| (id, nth, entry))
        });
        entries.skip(skipped)
    }

    /// Visits the entries in the order of [`Self::iter`], a few hundred at a time.
    pub(crate) fn try_for_each_batch(
        &self,
        emit: &mut dyn FnMut(&[IndexEntry]) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        const BATCH_LEN_MIN: usize = 256;
        let (mut batch, mut len) = ([IndexEntry::new(1, 0); BATCH_LEN_MIN + BUCKET_ENTRIES], 0);
        for bucket in self.segments.iter().flat_map(Segment::buckets) {
            for index in bucket.occupied() {
                batch[len] = bucket.entry(index);
                len += 1;
            }
            if len >= BATCH_LEN_MIN {
                emit(&batch[..std::mem::take(&mut len)])?;
            }
        }
        emit(&batch[..len])
    }

    /// The entries of one segment; none if it does not exist.
    pub fn segment_entries(
        &self,
        segment: SegmentId,
    ) -> impl Iterator<Item = (EntryPos, IndexEntry)> {
        let found = self.segments.get(segment.0 as usize);
        found.into_iter().flat_map(Segment::entries).map(move |((bucket, entry_index), entry)| {
            (
                EntryPos {
                    segment: segment.0,
                    bucket: bucket as u32,
                    entry_index: entry_index as u32,
                },
                entry,
            )
        })
    }

    /// Applies `change` to the entries of one segment and returns their number; `None` if the
    /// segment does not exist.
    pub fn update_entries(
        &mut self,
        segment: SegmentId,
        change: impl FnMut(IndexEntry) -> IndexEntry,
    ) -> Option<usize> {
        let segment = self.segments.get_mut(segment.0 as usize)?;
        segment.update(change);
        Some(segment.count())
    }

    /// A random entry, chosen about uniformly; `None` if the index is empty.
    pub fn random(&self, rng: &mut fastrand::Rng) -> Option<EntryPos> {
        if self.is_empty() {
            return None;
        }
        for _ in 0..RANDOM_TRIES {
            let segment = rng.usize(..self.segments.len());
            let buckets = self.segments[segment].buckets();
            let (bucket, entry_index) =
                (rng.usize(..buckets.len().max(BUCKETS_MAX)), rng.usize(..BUCKET_ENTRIES));
            if buckets.get(bucket).is_some_and(|bucket| bucket.fingerprint(entry_index) != 0) {
                return Some(EntryPos {
                    segment: segment as u32,
                    bucket: bucket as u32,
                    entry_index: entry_index as u32,
                });
            }
        }
        // The table is sparse: pick from the next segment that has entries.
        let start = rng.usize(..self.segments.len());
        let mut from_start = (start..self.segments.len()).chain(0..start);
        let segment = from_start.find(|at| self.segments[*at].count() > 0)?;
        let nth = rng.usize(..self.segments[segment].count());
        self.segment_entries(SegmentId(segment as u32)).nth(nth).map(|(pos, _)| pos)
    }

    /// The entries of a random bucket, chosen about uniformly, or of a whole segment if the table
    /// is sparse. Empty if the index is.
    pub fn sample(&self, rng: &mut fastrand::Rng) -> impl Iterator<Item = (EntryPos, IndexEntry)> {
        let chosen = (!self.is_empty()).then(|| {
            for _ in 0..RANDOM_TRIES {
                let segment = rng.usize(..self.segments.len());
                let buckets = self.segments[segment].buckets();
                let bucket = rng.usize(..buckets.len().max(BUCKETS_MAX));
                if buckets.get(bucket).is_some_and(|bucket| !bucket.occupied().is_empty()) {
                    return (segment, bucket..bucket + 1);
                }
            }
            let start = rng.usize(..self.segments.len());
            let mut from_start = (start..self.segments.len()).chain(0..start);
            let segment = from_start
                .find(|at| self.segments[*at].count() > 0)
                .expect("some segment has an entry");
            (segment, 0..self.segments[segment].buckets().len())
        });
        let (segment, buckets) = chosen.unwrap_or((0, 0..0));
        buckets.flat_map(move |at| {
            let bucket = &self.segments[segment].buckets()[at];
            let pos = move |entry_index| EntryPos {
                segment: segment as u32,
                bucket: at as u32,
                entry_index: entry_index as u32,
            };
            bucket.occupied().map(move |entry_index| (pos(entry_index), bucket.entry(entry_index)))
        })
    }

    /// The entry at a position that may be stale, and may now hold another key; `None` if it is
    /// empty.
    pub fn try_entry(&self, pos: EntryPos) -> Option<IndexEntry> {
        let bucket = self.segments.get(pos.segment as usize)?.buckets().get(pos.bucket as usize)?;
        (bucket.fingerprint(pos.entry_index as usize) != 0)
            .then(|| bucket.entry(pos.entry_index as usize))
    }

    #[inline]
    fn locate_without_prefetch(&self, hashed: HashedKey) -> LookupHint {
        let position = hashed.position();
        let segment = self.directories.get(position).unwrap_or(u32::MAX);
        LookupHint { position, fingerprint: hashed.hash.fingerprint(), segment }
    }

    /// The segment for a hint: the cached one if it still covers the position, otherwise the
    /// current one.
    #[inline]
    fn segment_at(&self, at: LookupHint) -> Option<(u32, &Segment)> {
        match self.segments.get(at.segment as usize) {
            Some(segment) if segment.covers(at.position) => Some((at.segment, segment)),
            _ => self.directories.get(at.position).map(|id| (id, &self.segments[id as usize])),
        }
    }
}

/// The entries of buckets, each of which comes with its segment and its number there. Unlike with
/// `flat_map`, the step within a bucket is inlined.
struct EntryIter<'a, B> {
    buckets: B,
    current: (u32, u32, &'a Bucket),
    rest: EntrySet,
}

impl<'a, B: Iterator<Item = (u32, u32, &'a Bucket)>> Iterator for EntryIter<'a, B> {
    type Item = (EntryPos, IndexEntry);

    #[inline(always)]
    fn next(&mut self) -> Option<Self::Item> {
        while self.rest.is_empty() {
            self.current = self.buckets.next()?;
            self.rest = self.current.2.occupied();
        }
        let ((segment, bucket, entries), index) = (self.current, self.rest.next()?);
        Some((EntryPos { segment, bucket, entry_index: index as u32 }, entries.entry(index)))
    }
}

impl EntryPos {
    #[inline]
    fn in_segment(self) -> (usize, usize) {
        (self.bucket as usize, self.entry_index as usize)
    }
}

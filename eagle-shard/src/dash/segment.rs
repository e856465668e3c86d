//! A Dash segment: the buckets for one interval of hash positions, and a stash for overflow. A
//! *position* is the key's hash, prefixed by the number of its sub-table (*root*).
//!
//! ```text
//!  ├──────────┼──────────┼── ... ──┼────────────┼─────────┼─────────┤
//!  │ bucket 0 │ bucket 1 │         │ bucket n-1 │ stash 0 │ stash 1 │    one allocation, sized for size classes
//!  └──────────┴──────────┴── ... ──┴────────────┴─────────┴─────────┘
//! ```
//!
//! The *home* bucket of a position is given by the 8 bits after the segment's prefix, scaled to
//! `n`, so homes are in position order. An entry is in its home, displaced to the next bucket
//! (wrapping around), or in the stash. An insert tries the home first. If that is full, it moves a
//! displaced entry back or uses the next bucket, where a chain of entries may each shift by one
//! bucket. Then it tries the stash. Only when that is full too is the segment rebuilt (`rebuild`):
//! with more buckets, as two halves, or with a larger stash.
//!
//! The paper picks the emptier of the two buckets instead. With home first, nearly all lookups read
//! one cache line of fingerprints, and displacement chains give the same load factor: 98.4 % on
//! average before a split.
//!
//! Invariants: every position in the segment starts with the first `depth` bits of `prefix`. Each
//! entry caches 14 bits of its position. They start at bit `cached_bits_start`, which is at most
//! `depth`, and cover the bits that select the bucket. So the prefix and the cached bits determine
//! an entry's home and its side of a split. A home bucket records whether it has entries in the
//! next bucket or the stash.
//!
//! From: Dash, section 4.3 (displacement, stashing).

use super::bucket::{self, Bucket, BucketArray, ENTRIES};
use super::expiry::ExpiryBounds;
use super::hash::{HashPosition, ROOT_BITS, UNIT_BITS};
use super::rebuild::STAGES;
use super::word::{IndexWord, WINDOW_BITS};

/// Maximum length of the chain of entries that are displaced for one insert.
const DISPLACEMENTS_MAX: usize = 4;

/// The location of an entry in its segment: bucket and entry index.
pub(super) type BucketPos = (usize, usize);

/// See the drawing at the top.
#[repr(align(64))]
pub(super) struct Segment {
    /// The home buckets, then the stash; empty in a segment that is not in use.
    pub(super) buckets: BucketArray,
    pub(super) expiry: ExpiryBounds,
    pub(super) prefix: u64,
    pub(super) count: u32,
    pub(super) normal: u32,
    pub(super) depth: u8,
    pub(super) base: u8,
    /// The last checkpoint that has written this segment, or that started before it existed (see
    /// `image`).
    pub(super) imaged_for: u32,
}

const _: () = assert!(size_of::<Segment>() == 64);

impl Segment {
    /// The placeholder for an unused slab entry: no entries, no buckets.
    pub(super) fn vacant() -> Segment {
        Segment {
            buckets: BucketArray::default(),
            expiry: ExpiryBounds::none(),
            prefix: 0,
            count: 0,
            normal: 0,
            depth: u8::MAX,
            base: 0,
            imaged_for: 0,
        }
    }

    /// An empty segment for all positions of a root.
    pub(super) fn for_root(root: usize) -> Segment {
        let depth = ROOT_BITS as u8;
        Segment::empty((root as u64) << (u64::BITS - ROOT_BITS), depth, depth, STAGES[0])
    }

    pub(super) fn empty(prefix: u64, depth: u8, base: u8, (normal, stash): (u32, u32)) -> Segment {
        debug_assert!(base <= depth && u32::from(depth - base) + UNIT_BITS <= WINDOW_BITS);
        Segment {
            buckets: vec![Bucket::EMPTY; (normal + stash) as usize].into(),
            expiry: ExpiryBounds::none(),
            prefix,
            count: 0,
            normal,
            depth,
            base,
            imaged_for: 0,
        }
    }

    #[inline]
    pub(super) fn count(&self) -> usize {
        self.count as usize
    }

    #[inline]
    pub(super) fn depth(&self) -> u8 {
        self.depth
    }

    /// The first position that the segment covers.
    #[inline]
    pub(super) fn first_position(&self) -> HashPosition {
        HashPosition(self.prefix)
    }

    /// Whether the segment covers this position. A vacant one never does.
    #[inline]
    pub(super) fn covers(&self, position: HashPosition) -> bool {
        (position.0 ^ self.prefix).leading_zeros() >= u32::from(self.depth)
    }

    /// Heap bytes.
    pub(super) fn bytes(&self) -> usize {
        size_of_val(&*self.buckets) + self.expiry.bytes()
    }

    #[inline]
    pub(super) fn buckets(&self) -> &[Bucket] {
        &self.buckets
    }

    /// The number of entry slots.
    pub(super) fn capacity(&self) -> usize {
        self.buckets.len() * ENTRIES
    }

    /// Whether only its stash can still grow.
    pub(super) fn is_full_size(&self) -> bool {
        self.normal == STAGES[STAGES.len() - 1].0
    }

    #[inline]
    pub(super) fn home(&self, position: HashPosition) -> usize {
        ((position.unit(self.depth) * self.normal) >> UNIT_BITS) as usize
    }

    /// The first position after those whose home is bucket `home`; `None` if there is none.
    pub(super) fn end_of_home(&self, home: usize) -> Option<HashPosition> {
        let unit = ((home as u64 + 1) << UNIT_BITS).div_ceil(u64::from(self.normal));
        let end = (unit << (u64::BITS - UNIT_BITS)) >> self.depth;
        let whole = u64::from(unit == 1 << UNIT_BITS) << (u64::BITS - u32::from(self.depth));
        self.prefix.checked_add(end | whole).map(HashPosition)
    }

    #[inline]
    pub(super) fn next(&self, bucket: usize) -> usize {
        if bucket + 1 == self.normal as usize { 0 } else { bucket + 1 }
    }

    #[inline]
    fn previous(&self, bucket: usize) -> usize {
        if bucket == 0 { self.normal as usize - 1 } else { bucket - 1 }
    }

    /// The known bits of an entry's position, up to the end of its cached bits.
    #[inline]
    pub(super) fn position_of(&self, word: IndexWord) -> HashPosition {
        let window = (u64::from(word.window()) << (u64::BITS - WINDOW_BITS)) >> self.base;
        HashPosition(self.prefix | window)
    }

    /// Finds the entry with this position and fingerprint for which `eq` is true.
    #[inline]
    pub(super) fn find(
        &self,
        position: HashPosition,
        fingerprint: u8,
        mut eq: impl FnMut(IndexWord) -> bool,
    ) -> Option<BucketPos> {
        let (home, window) = (self.home(position), position.window(self.base));
        let mut is_match = |word: IndexWord| word.window() == window && eq(word);
        let bucket = &self.buckets[home];
        for entry in bucket.matching_at_home(fingerprint) {
            if is_match(bucket.word(entry)) {
                return Some((home, entry));
            }
        }
        if bucket.has_overflow() {
            self.find_in_overflow(home, fingerprint, is_match)
        } else {
            None
        }
    }

    fn find_in_overflow(
        &self,
        home: usize,
        fingerprint: u8,
        mut is_match: impl FnMut(IndexWord) -> bool,
    ) -> Option<BucketPos> {
        let next = self.next(home);
        for entry in self.buckets[next].matching_displaced(fingerprint) {
            if is_match(self.buckets[next].word(entry)) {
                return Some((next, entry));
            }
        }
        if !self.buckets[home].has_stashed() {
            return None;
        }
        for (stash, bucket) in self.buckets.iter().enumerate().skip(self.normal as usize) {
            for entry in bucket.matching_at_home(fingerprint) {
                if is_match(bucket.word(entry)) {
                    return Some((stash, entry));
                }
            }
        }
        None
    }

    /// The first entry that `find` would compare, if it is in the home bucket or displaced from it.
    #[inline]
    pub(super) fn candidate(&self, position: HashPosition, fingerprint: u8) -> Option<IndexWord> {
        let (home, window) = (self.home(position), position.window(self.base));
        let is_match = |word: &IndexWord| word.window() == window;
        let bucket = &self.buckets[home];
        let at_home =
            bucket.matching_at_home(fingerprint).map(|entry| bucket.word(entry)).find(is_match);
        if at_home.is_some() || !bucket.has_overflow() {
            return at_home;
        }
        let next = &self.buckets[self.next(home)];
        next.matching_displaced(fingerprint).map(|entry| next.word(entry)).find(is_match)
    }

    #[inline]
    pub(super) fn prefetch_fingerprints(&self, position: HashPosition) {
        self.buckets[self.home(position)].prefetch_fingerprints();
    }

    /// Prefetches the matching entries. If there are none and the bucket has overflowed, prefetches
    /// the next bucket's fingerprints.
    #[inline]
    pub(super) fn prefetch_words(&self, position: HashPosition, fingerprint: u8) {
        let home = self.home(position);
        let bucket = &self.buckets[home];
        let matching = bucket.matching_at_home(fingerprint);
        if matching.is_empty() && bucket.has_overflow() {
            self.buckets[self.next(home)].prefetch_fingerprints();
        }
        matching.for_each(|entry| bucket.prefetch_word(entry));
    }

    /// Like `prefetch_words`, but if nothing matches, prefetches the first free slot of the home
    /// bucket.
    #[inline]
    pub(super) fn prefetch_insert(&self, position: HashPosition, fingerprint: u8) {
        let home = self.home(position);
        let bucket = &self.buckets[home];
        let (matching, free) = (bucket.matching_at_home(fingerprint), bucket.free());
        if matching.is_empty() && !free.is_empty() {
            bucket.prefetch_word(free.first());
        } else {
            self.prefetch_words(position, fingerprint);
        }
    }

    #[inline]
    pub(super) fn prefetch(&self) {
        bucket::prefetch(std::ptr::from_ref(self));
    }

    #[inline]
    pub(super) fn word(&self, (bucket, entry): BucketPos) -> IndexWord {
        self.buckets[bucket].word(entry)
    }

    /// Replaces an entry, but keeps its cached hash bits.
    #[inline]
    pub(super) fn set(&mut self, (bucket, entry): BucketPos, word: IndexWord) {
        let bucket = &mut self.buckets[bucket];
        bucket.set_word(entry, word.with_window(bucket.word(entry).window()));
    }

    /// Applies `change` to every entry, but keeps the cached hash bits.
    pub(super) fn update(&mut self, mut change: impl FnMut(IndexWord) -> IndexWord) {
        for bucket in &mut *self.buckets {
            for entry in bucket.occupied() {
                let word = bucket.word(entry);
                bucket.set_word(entry, change(word).with_window(word.window()));
            }
        }
    }

    /// Adds an entry; `None` if there is no free slot for it.
    pub(super) fn insert(
        &mut self,
        position: HashPosition,
        fingerprint: u8,
        word: IndexWord,
    ) -> Option<BucketPos> {
        let word = word.with_window(position.window(self.base));
        let home = self.home(position);
        let free = self.buckets[home].free();
        let (bucket, entry) = if !free.is_empty() {
            (home, free.first())
        } else if let Some(pos) = self.displace(home) {
            pos
        } else {
            return self.stash(home, fingerprint, word);
        };
        self.put((bucket, entry), fingerprint, word, bucket != home);
        self.count += 1;
        Some((bucket, entry))
    }

    /// Frees a slot for an entry whose home is full: in the home, by moving a displaced entry back,
    /// or in the next bucket, by a chain of displacements.
    fn displace(&mut self, home: usize) -> Option<BucketPos> {
        let before = self.previous(home);
        if !self.buckets[before].free().is_empty() && !self.buckets[home].displaced().is_empty() {
            let pos = (home, self.buckets[home].displaced().first());
            self.shift(pos, before, false);
            return Some(pos);
        }
        // Look for a run of full buckets from `next`, each with an entry to displace, that ends in
        // a free slot.
        let next = self.next(home);
        let mut target = next;
        for _ in 0..=DISPLACEMENTS_MAX {
            if !self.buckets[target].free().is_empty() {
                while target != next {
                    let source = self.previous(target);
                    self.shift((source, self.buckets[source].at_home().first()), target, true);
                    target = source;
                }
                return Some((next, self.buckets[next].free().first()));
            }
            if self.buckets[target].at_home().is_empty() {
                return None;
            }
            target = self.next(target);
        }
        None
    }

    fn shift(&mut self, from: BucketPos, to: usize, displaced: bool) {
        let (fingerprint, word) = self.take(from);
        if word.has_expiry() {
            self.record_expiry(to, self.expiry.get(from.0));
        }
        let entry = self.buckets[to].free().first();
        self.put((to, entry), fingerprint, word, displaced);
    }

    /// Fills a slot in the home bucket, or in the next one as displaced.
    fn put(
        &mut self,
        (bucket, entry): BucketPos,
        fingerprint: u8,
        word: IndexWord,
        displaced: bool,
    ) {
        self.buckets[bucket].put(entry, fingerprint, word, displaced);
        if displaced {
            let home = self.previous(bucket);
            self.buckets[home].set_in_next(true);
        }
    }

    /// Clears a slot in the home bucket or the next one.
    fn take(&mut self, (bucket, entry): BucketPos) -> (u8, IndexWord) {
        let displaced = self.buckets[bucket].is_displaced(entry);
        let taken = self.buckets[bucket].take(entry);
        if displaced {
            let (home, more) =
                (self.previous(bucket), !self.buckets[bucket].displaced().is_empty());
            self.buckets[home].set_in_next(more);
        }
        taken
    }

    fn stash(&mut self, home: usize, fingerprint: u8, word: IndexWord) -> Option<BucketPos> {
        let mut stash = self.normal as usize..self.buckets.len();
        let bucket = stash.find(|at| !self.buckets[*at].free().is_empty())?;
        let entry = self.buckets[bucket].free().first();
        self.buckets[bucket].put(entry, fingerprint, word, false);
        self.buckets[home].add_stashed();
        self.count += 1;
        Some((bucket, entry))
    }

    /// Removes an entry.
    pub(super) fn remove(&mut self, (bucket, entry): BucketPos) -> IndexWord {
        self.count -= 1;
        if bucket < self.normal as usize {
            return self.take((bucket, entry)).1;
        }
        let (_, word) = self.buckets[bucket].take(entry);
        let home = self.home(self.position_of(word));
        self.buckets[home].subtract_stashed();
        word
    }

    /// Records that an entry of this bucket expires at `at_ms` or later.
    pub(super) fn record_expiry(&mut self, bucket: usize, at_ms: u64) {
        self.expiry.record(bucket, self.buckets.len(), at_ms);
    }

    /// All entries.
    pub(super) fn entries(&self) -> impl Iterator<Item = (BucketPos, IndexWord)> {
        self.buckets.iter().enumerate().flat_map(|(at, bucket)| {
            bucket.occupied().map(move |entry| ((at, entry), bucket.word(entry)))
        })
    }

    /// Visits the entries whose home is this bucket, including displaced and stashed ones.
    pub(super) fn entries_of_home(&self, home: usize, mut emit: impl FnMut(BucketPos, IndexWord)) {
        let (bucket, next) = (&self.buckets[home], self.next(home));
        bucket.at_home().for_each(|entry| emit((home, entry), bucket.word(entry)));
        self.buckets[next]
            .displaced()
            .for_each(|entry| emit((next, entry), self.buckets[next].word(entry)));
        if !bucket.has_stashed() {
            return;
        }
        for (stash, bucket) in self.buckets.iter().enumerate().skip(self.normal as usize) {
            for entry in bucket.occupied() {
                let word = bucket.word(entry);
                if self.home(self.position_of(word)) == home {
                    emit((stash, entry), word);
                }
            }
        }
    }
}

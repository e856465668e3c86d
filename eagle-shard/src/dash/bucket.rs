//! A bucket: 28 entries in four cache lines, probed by their fingerprints.
//!
//! A *segment* of the hash index is an array of buckets, followed by a *stash* of overflow buckets.
//! A *fingerprint* is 8 bits of a key's hash. A *checkpoint* is a file with a saved copy of the
//! index.
//!
//! ```text
//!  byte 0                      28     32                          64          256
//!  ├───────────────────────────┼──────┼───────────────────────────┼───────────┤
//!  │ 28 fingerprints, 0: empty │ meta │ entries 0..4              │ and 4..28  │
//!  └───────────────────────────┴──────┴───────────────────────────┴───────────┘
//!  ├──────────────────── line 0 ──────────────────────────────────┤ lines 1..4
//!
//!  meta   31     29   28   27                                  0
//!         ├─────────┼──────┼────────────────────────────────────┤
//!         │stashed 3│next 1│ displaced: one bit an entry        │
//!         └─────────┴──────┴────────────────────────────────────┘
//! ```
//!
//! An entry's *home* is the bucket that its hash maps to. A *displaced* entry is one whose home is
//! the previous bucket (the paper's membership bit). *next* is set if the next bucket has entries
//! displaced from here. *stashed* counts this home's entries in the segment's stash, and saturates
//! at 7. If both are zero, a lookup ends in its home bucket.
//!
//! All fingerprints are compared at once with SSE2 on x86-64 and NEON on arm64. Other CPUs use a
//! scalar version, and a test checks that the two agree. Buckets have the same layout in a
//! checkpoint as in memory, so they are served from the mapping until their segment changes. This
//! is the only file of the crate with `unsafe` code.
//!
//! From: Dash (Lu et al., PVLDB 13(8), 2020), sections 4.1 to 4.4.

use super::word::IndexEntry;
use eagle_pmem::MappedCheckpoint;
use std::mem::offset_of;
use std::ops::{Deref, DerefMut};
use std::ptr::NonNull;
use std::sync::Arc;

/// Entries of a bucket.
pub(super) const BUCKET_ENTRIES: usize = 28;

const ENTRY_MASK: u32 = (1 << BUCKET_ENTRIES) - 1;
const HAS_DISPLACED_IN_NEXT: u32 = 1 << BUCKET_ENTRIES;
const STASHED_ONE: u32 = HAS_DISPLACED_IN_NEXT << 1;
const STASHED_MAX: u32 = 7;
const _: () = assert!(STASHED_ONE as u64 * (STASHED_MAX as u64 + 1) == 1 << u32::BITS);

/// See the drawing at the top.
#[derive(Clone)]
#[repr(C, align(64))]
pub(super) struct Bucket {
    fingerprints: [u8; BUCKET_ENTRIES],
    meta: u32,
    entries: [IndexEntry; BUCKET_ENTRIES],
}

const _: () = assert!(size_of::<Bucket>() == 256 && align_of::<Bucket>() == 64);
const _: () = assert!(offset_of!(Bucket, fingerprints) == 0 && offset_of!(Bucket, meta) == 28);
const _: () = assert!(offset_of!(Bucket, entries) == 32);

/// A set of entry indexes in one bucket, iterated in ascending order.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(super) struct EntrySet(u32);

impl EntrySet {
    #[inline]
    pub(super) fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// The lowest index. The set must not be empty.
    #[inline]
    pub(super) fn first(self) -> usize {
        debug_assert!(self.0 != 0);
        self.0.trailing_zeros() as usize
    }
}

impl Iterator for EntrySet {
    type Item = usize;

    #[inline]
    fn next(&mut self) -> Option<usize> {
        if self.0 == 0 {
            return None;
        }
        let entry_index = self.0.trailing_zeros() as usize;
        self.0 &= self.0 - 1;
        Some(entry_index)
    }
}

impl Bucket {
    pub(super) const EMPTY: Bucket = Bucket {
        fingerprints: [0; BUCKET_ENTRIES],
        meta: 0,
        entries: [IndexEntry::ZERO; BUCKET_ENTRIES],
    };

    /// Entries with this fingerprint whose home is this bucket (or that are stashed here).
    #[inline]
    pub(super) fn matching_at_home(&self, fingerprint: u8) -> EntrySet {
        EntrySet(self.matching(fingerprint) & !self.meta)
    }

    /// Entries with this fingerprint whose home is the bucket before.
    #[inline]
    pub(super) fn matching_displaced(&self, fingerprint: u8) -> EntrySet {
        EntrySet(self.matching(fingerprint) & self.meta)
    }

    /// All entries in use.
    #[inline]
    pub(super) fn occupied(&self) -> EntrySet {
        EntrySet(!self.matching(0) & ENTRY_MASK)
    }

    /// Entries in use whose home is this bucket (or that are stashed here).
    #[inline]
    pub(super) fn at_home(&self) -> EntrySet {
        EntrySet(!self.matching(0) & ENTRY_MASK & !self.meta)
    }

    /// Entries in use whose home is the bucket before.
    #[inline]
    pub(super) fn displaced(&self) -> EntrySet {
        EntrySet(self.meta & ENTRY_MASK)
    }

    #[inline]
    pub(super) fn is_displaced(&self, entry_index: usize) -> bool {
        self.meta >> entry_index & 1 == 1
    }

    /// Unused entries.
    #[inline]
    pub(super) fn free(&self) -> EntrySet {
        EntrySet(self.matching(0))
    }

    #[inline]
    pub(super) fn fingerprint(&self, entry_index: usize) -> u8 {
        self.fingerprints[entry_index]
    }

    #[inline]
    pub(super) fn entry(&self, entry_index: usize) -> IndexEntry {
        self.entries[entry_index]
    }

    /// All entries.
    pub(super) fn entries(&self) -> impl Iterator<Item = IndexEntry> {
        self.occupied().map(|entry_index| self.entries[entry_index])
    }

    #[inline]
    pub(super) fn set_entry(&mut self, entry_index: usize, entry: IndexEntry) {
        self.entries[entry_index] = entry;
    }

    /// Fills an unused entry.
    #[inline]
    pub(super) fn put(
        &mut self,
        entry_index: usize,
        fingerprint: u8,
        entry: IndexEntry,
        displaced: bool,
    ) {
        debug_assert!(self.fingerprints[entry_index] == 0 && fingerprint != 0);
        self.fingerprints[entry_index] = fingerprint;
        self.entries[entry_index] = entry;
        self.meta |= u32::from(displaced) << entry_index;
    }

    /// Clears an entry and returns its contents.
    #[inline]
    pub(super) fn take(&mut self, entry_index: usize) -> (u8, IndexEntry) {
        let fingerprint = std::mem::take(&mut self.fingerprints[entry_index]);
        debug_assert!(fingerprint != 0);
        self.meta &= !(1 << entry_index);
        (fingerprint, self.entries[entry_index])
    }

    /// Whether the next bucket or the stash may hold entries whose home is this bucket.
    #[inline]
    pub(super) fn has_overflow(&self) -> bool {
        self.meta & !ENTRY_MASK != 0
    }

    /// Whether the stash may hold entries whose home is this bucket.
    #[inline]
    pub(super) fn has_stashed(&self) -> bool {
        self.meta >= STASHED_ONE
    }

    /// Records whether the next bucket holds entries whose home is this bucket.
    #[inline]
    pub(super) fn set_has_displaced_in_next(&mut self, has_entries: bool) {
        self.meta = (self.meta & !HAS_DISPLACED_IN_NEXT)
            | (u32::from(has_entries) << HAS_DISPLACED_IN_NEXT.trailing_zeros());
    }

    /// Counts an entry of this home that was added to the stash.
    pub(super) fn add_stashed(&mut self) {
        if self.meta / STASHED_ONE < STASHED_MAX {
            self.meta += STASHED_ONE;
        }
    }

    /// Counts an entry of this home that was removed from the stash.
    pub(super) fn subtract_stashed(&mut self) {
        debug_assert!(self.has_stashed());
        if self.meta / STASHED_ONE < STASHED_MAX {
            self.meta -= STASHED_ONE;
        }
    }

    /// The entries whose fingerprint byte is `fingerprint`, as bits.
    #[inline]
    fn matching(&self, fingerprint: u8) -> u32 {
        #[cfg(target_arch = "x86_64")]
        return self.matching_sse2(fingerprint);
        #[cfg(target_arch = "aarch64")]
        return self.matching_neon(fingerprint);
        #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
        return self.matching_scalar(fingerprint);
    }

    #[cfg(target_arch = "x86_64")]
    #[inline]
    fn matching_sse2(&self, fingerprint: u8) -> u32 {
        use std::arch::x86_64::{_mm_cmpeq_epi8, _mm_load_si128, _mm_movemask_epi8, _mm_set1_epi8};
        let lines = std::ptr::from_ref(self).cast::<std::arch::x86_64::__m128i>();
        // SAFETY: a bucket is aligned to 64 and 256 bytes long, so two aligned loads of 16 bytes
        // from its start stay inside it; fingerprints and meta fill these 32 bytes without padding
        // (asserted above), so all are initialised. SSE2 is part of x86-64.
        let (low, high) = unsafe { (_mm_load_si128(lines), _mm_load_si128(lines.add(1))) };
        // SAFETY: as above, SSE2 is part of x86-64.
        let mask = unsafe {
            let wanted = _mm_set1_epi8(fingerprint.cast_signed());
            let low = _mm_movemask_epi8(_mm_cmpeq_epi8(low, wanted)).cast_unsigned();
            let high = _mm_movemask_epi8(_mm_cmpeq_epi8(high, wanted)).cast_unsigned();
            low | high << 16
        };
        mask & ENTRY_MASK
    }

    /// NEON cannot gather one bit of each byte. So each match keeps the bit of its position, and
    /// three pairwise additions sum each eight bytes into one.
    #[cfg(target_arch = "aarch64")]
    #[inline]
    fn matching_neon(&self, fingerprint: u8) -> u32 {
        use std::arch::aarch64::{
            vandq_u8, vceqq_u8, vdupq_n_u8, vdupq_n_u64, vgetq_lane_u32, vld1q_u8, vpaddq_u8,
            vreinterpretq_u8_u64, vreinterpretq_u32_u8,
        };
        let bytes = std::ptr::from_ref(self).cast::<u8>();
        // SAFETY: fingerprints and meta fill the first 32 bytes of a bucket without padding
        // (asserted above), so both loads read initialised bytes. NEON is part of arm64.
        let mask = unsafe {
            let wanted = vdupq_n_u8(fingerprint);
            let bits = vreinterpretq_u8_u64(vdupq_n_u64(0x8040_2010_0804_0201));
            let low = vandq_u8(vceqq_u8(vld1q_u8(bytes), wanted), bits);
            let high = vandq_u8(vceqq_u8(vld1q_u8(bytes.add(16)), wanted), bits);
            let twos = vpaddq_u8(low, high);
            let fours = vpaddq_u8(twos, twos);
            vgetq_lane_u32::<0>(vreinterpretq_u32_u8(vpaddq_u8(fours, fours)))
        };
        mask & ENTRY_MASK
    }

    #[cfg(any(test, not(any(target_arch = "x86_64", target_arch = "aarch64"))))]
    fn matching_scalar(&self, fingerprint: u8) -> u32 {
        let bits = self.fingerprints.iter().enumerate();
        bits.fold(0, |mask, (entry_index, found)| {
            mask | u32::from(*found == fingerprint) << entry_index
        })
    }

    /// Prefetches the cache line with the fingerprints.
    #[inline]
    pub(super) fn prefetch_fingerprints(&self) {
        prefetch(std::ptr::from_ref(self));
    }

    /// Prefetches the cache line with this entry.
    #[inline]
    pub(super) fn prefetch_entry(&self, entry_index: usize) {
        prefetch(std::ptr::from_ref(&self.entries[entry_index]));
    }
}

/// The in-memory bytes of the buckets.
pub(super) fn bytes_of(buckets: &[Bucket]) -> &[u8] {
    // SAFETY: buckets have no padding (28 + 4 + 28 * 8 = 256, asserted above), so all of their
    // bytes are initialised.
    unsafe { std::slice::from_raw_parts(buckets.as_ptr().cast(), size_of_val(buckets)) }
}

/// The buckets of a segment: owned, or else copied on the first write. Those are mapped from a
/// checkpoint, or shared with a reader on another thread.
pub(super) enum BucketArray {
    Owned(Box<[Bucket]>),
    Mapped(Box<MappedBuckets>),
}

const _: () = assert!(size_of::<BucketArray>() == 16);

/// Buckets in memory that is not written.
#[derive(Clone)]
pub(super) struct MappedBuckets {
    first: NonNull<Bucket>,
    count: usize,
    owner: BucketOwner,
}

/// What keeps that memory alive.
#[derive(Clone)]
enum BucketOwner {
    Checkpoint { _mapping: MappedCheckpoint },
    Shared(Arc<Vec<Bucket>>),
}

// SAFETY: the memory is never written, and lives as long as any clone of its owner.
unsafe impl Send for MappedBuckets {}
// SAFETY: as above.
unsafe impl Sync for MappedBuckets {}

impl BucketArray {
    /// Maps buckets from bytes in a checkpoint, as written from [`bytes_of`]; `None` if the bytes
    /// are not a whole number of buckets.
    pub(super) fn from_checkpoint(bytes: &[u8], checkpoint: &MappedCheckpoint) -> Option<Self> {
        let count = bytes.len() / size_of::<Bucket>();
        let first: NonNull<Bucket> = NonNull::new(bytes.as_ptr().cast_mut())?.cast();
        let all = checkpoint.bytes().as_ptr_range();
        let is_inside = all.contains(&bytes.as_ptr()) && bytes.as_ptr_range().end <= all.end;
        let fits =
            bytes.len().is_multiple_of(size_of::<Bucket>()) && first.is_aligned() && is_inside;
        fits.then(|| {
            let owner = BucketOwner::Checkpoint { _mapping: checkpoint.clone() };
            Self::Mapped(Box::new(MappedBuckets { first, count, owner }))
        })
    }

    /// An array with the current buckets, whatever happens to this one.
    pub(super) fn share(&mut self) -> Self {
        let buckets = match self {
            Self::Owned(buckets) => Arc::new(std::mem::take(buckets).into_vec()),
            Self::Mapped(mapped) => return Self::Mapped(mapped.clone()),
        };
        let (first, count) = (NonNull::from(buckets.as_slice()).cast(), buckets.len());
        let owner = BucketOwner::Shared(buckets);
        *self = Self::Mapped(Box::new(MappedBuckets { first, count, owner }));
        self.share()
    }

    /// Whether they must not be written in place.
    pub(super) fn is_mapped(&self) -> bool {
        matches!(self, Self::Mapped(_))
    }

    #[cold]
    fn make_owned(&mut self) {
        if let Self::Mapped(mapped) = self
            && let BucketOwner::Shared(shared) = &mut mapped.owner
            && let Some(buckets) = Arc::get_mut(shared)
        {
            *self = std::mem::take(buckets).into();
        } else {
            *self = self.to_vec().into();
        }
    }
}

impl Default for BucketArray {
    fn default() -> Self {
        Self::Owned(Box::default())
    }
}

impl From<Vec<Bucket>> for BucketArray {
    fn from(buckets: Vec<Bucket>) -> Self {
        Self::Owned(buckets.into_boxed_slice())
    }
}

impl Deref for BucketArray {
    type Target = [Bucket];

    #[inline(always)]
    fn deref(&self) -> &[Bucket] {
        match self {
            Self::Owned(buckets) => buckets,
            // SAFETY: the pointer is aligned and within the memory of its owner, which is never
            // written. A bucket's fields are integers, so every bit pattern is valid.
            Self::Mapped(mapped) => unsafe {
                std::slice::from_raw_parts(mapped.first.as_ptr(), mapped.count)
            },
        }
    }
}

impl DerefMut for BucketArray {
    #[inline(always)]
    fn deref_mut(&mut self) -> &mut [Bucket] {
        if self.is_mapped() {
            self.make_owned();
        }
        match self {
            Self::Owned(buckets) => buckets,
            Self::Mapped(_) => unreachable!("they were copied"),
        }
    }
}

/// Prefetches the cache line at `at` into all cache levels.
#[inline]
pub(super) fn prefetch<T>(at: *const T) {
    eagle_pmem::prefetch_line(at.cast());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scalar_and_simd_agree() {
        // The SIMD and scalar versions agree on random buckets with few distinct fingerprints,
        // including zero.
        let seed = super::super::tests::seed();
        let mut rng = fastrand::Rng::with_seed(seed);
        for _ in 0..2_000 {
            let mut bucket = Bucket::EMPTY;
            let distinct = rng.u16(1..=256);
            bucket.fingerprints.fill_with(|| rng.u16(0..distinct) as u8);
            bucket.meta = rng.u32(..);
            for fingerprint in 0..=255 {
                assert_eq!(
                    bucket.matching(fingerprint),
                    bucket.matching_scalar(fingerprint),
                    "EAGLE_SEED={seed}"
                );
            }
        }
    }

    #[test]
    fn stashed_counts_to_7_and_then_stays() {
        // Below 7 the count is exact. Once saturated, it never returns to zero.
        let mut bucket = Bucket::EMPTY;
        (0..6).for_each(|_| bucket.add_stashed());
        for _ in 0..6 {
            assert!(bucket.has_stashed() && bucket.has_overflow());
            bucket.subtract_stashed();
        }
        assert!(!bucket.has_stashed() && !bucket.has_overflow());
        (0..9).for_each(|_| bucket.add_stashed());
        (0..9).for_each(|_| bucket.subtract_stashed());
        assert!(bucket.has_stashed());
    }

    #[test]
    fn next_flag_and_stash_count_are_independent() {
        // The flag and the count beside it change independently.
        let mut bucket = Bucket::EMPTY;
        bucket.set_has_displaced_in_next(true);
        assert!(bucket.has_overflow() && !bucket.has_stashed());
        bucket.add_stashed();
        bucket.set_has_displaced_in_next(false);
        assert!(bucket.has_overflow() && bucket.has_stashed());
        bucket.subtract_stashed();
        assert!(!bucket.has_overflow() && bucket.displaced().is_empty());
    }

    #[test]
    fn put_and_take_update_every_view() {
        // `put` and `take` add an entry to, and remove it from, every view of the bucket.
        let mut bucket = Bucket::EMPTY;
        bucket.put(3, 9, IndexEntry::new(77, 1), true);
        bucket.put(27, 9, IndexEntry::new(78, 1), false);
        assert_eq!(bucket.matching_displaced(9).collect::<Vec<_>>(), [3]);
        assert_eq!(bucket.matching_at_home(9).collect::<Vec<_>>(), [27]);
        assert_eq!((bucket.occupied().count(), bucket.free().count()), (2, 26));
        assert_eq!(bucket.take(3), (9, IndexEntry::new(77, 1)));
        assert!(bucket.displaced().is_empty());
        assert_eq!(bucket.at_home().collect::<Vec<_>>(), [27]);
    }
}

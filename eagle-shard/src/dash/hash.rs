//! Key hashes and hash positions. A *position* is the 64 bits by which the index orders its
//! entries: the number of one of 256 sub-tables (*roots*), followed by bits of the key's hash.
//!
//! ```text
//!  KeyHash    63                                                  8 7           0
//!             ├────────────────────────────────────────────────────┼─────────────┤
//!             │ path 56                                            │ fingerprint │   XXH3-64 of the key, seeded
//!             └────────────────────────────────────────────────────┴─────────────┘
//!  Position   63      56 55                                                     0
//!             ├─────────┼────────────────────────────────────────────────────────┤
//!             │ root 8  │ path 56                                                │   root: from the slot
//!             └─────────┴────────────────────────────────────────────────────────┘
//!             ├── a segment's prefix, `depth` bits ──┼ bucket 8 ┤
//!                             ├── cached in an entry, 14 bits ──┤
//! ```
//!
//! A *segment* (a group of buckets) of depth `d` holds the positions that start with its `d`-bit
//! prefix. The next [`BUCKET_SELECT_BITS`] bits select the home bucket, so buckets are in position
//! order too. Except for entries that overflowed into other buckets, the whole table is therefore
//! sorted by position, and splits, merges, resizes and scan cursors all operate on intervals of
//! positions.
//!
//! The root is the top bits of the slot number after a permutation of the 16384 slots. The
//! permutation spreads both one shard's slots (slot modulo shards) and a cluster node's contiguous
//! range over all roots.
//!
//! An index entry caches 14 bits of its position. The segment determines which bits
//! ([`HashPosition::cached_bits`]): its prefix and the cached bits together must cover the bits
//! that select the bucket.

use super::word::CACHED_HASH_BITS;
use crate::slot::{SLOT_COUNT, SlotId};

/// Bits of a position that name its root.
pub(super) const ROOT_BITS: u32 = 8;
/// Bits after a segment's prefix that select the home bucket.
pub(super) const BUCKET_SELECT_BITS: u32 = 8;

/// XXH3-64 of a key. It determines an entry's position, and must not be assumed unique.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyHash(u64);

impl KeyHash {
    /// The hash of `key` under the seed that is stored with the shard's log.
    #[inline]
    pub fn of(seed: u64, key: &[u8]) -> KeyHash {
        KeyHash(xxhash_rust::xxh3::xxh3_64_with_seed(key, seed))
    }

    /// Wraps a precomputed hash. All 64 bits must be distributed as well as XXH3's.
    #[inline]
    pub const fn from_raw(hash: u64) -> KeyHash {
        KeyHash(hash)
    }

    /// All 64 bits.
    #[inline]
    pub const fn raw(self) -> u64 {
        self.0
    }

    /// The 8 bits that a bucket is probed for, 1..=255: 0 marks an empty entry.
    #[inline]
    pub(super) const fn fingerprint(self) -> u8 {
        let bits = self.0 as u8;
        if bits == 0 { 1 } else { bits }
    }

    /// The 56 bits that order the entries of one root.
    #[inline]
    const fn ordering_bits(self) -> u64 {
        self.0 >> 8
    }
}

/// The slot and hash of a key, which is all that the index needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashedKey {
    /// The slot, which determines the root.
    pub slot: SlotId,
    /// The hash of the whole key, hash tag or not.
    pub hash: KeyHash,
}

impl HashedKey {
    /// Hashes a key of the keyspace.
    #[inline]
    pub fn of_key(seed: u64, key: &[u8]) -> HashedKey {
        HashedKey { slot: SlotId::of(key), hash: KeyHash::of(seed, key) }
    }

    /// For an element of a collection. All elements use slot 0, so their table needs only one root.
    #[inline]
    pub const fn of_element(hash: KeyHash) -> HashedKey {
        HashedKey { slot: SlotId::ZERO, hash }
    }

    #[inline]
    pub(super) fn position(self) -> HashPosition {
        HashPosition::new(root_index_of(self.slot), self.hash)
    }
}

/// The root of a slot's entries, 0..256.
#[inline]
pub(super) const fn root_index_of(slot: SlotId) -> usize {
    // An odd factor gives a permutation. 2611 spreads shards, ranges and their combinations well
    // (see the test).
    let mixed = (slot.get() as usize * 2611) % SLOT_COUNT;
    mixed >> (SLOT_COUNT.ilog2() - ROOT_BITS)
}

/// The sort key of an entry in the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct HashPosition(pub(super) u64);

impl HashPosition {
    #[inline]
    pub(super) const fn new(root: usize, hash: KeyHash) -> HashPosition {
        HashPosition((root as u64) << (u64::BITS - ROOT_BITS) | hash.ordering_bits())
    }

    #[inline]
    pub(super) const fn root_index(self) -> usize {
        (self.0 >> (u64::BITS - ROOT_BITS)) as usize
    }

    /// The `CACHED_HASH_BITS` bits from bit `cached_bits_start` on, counted from the top.
    #[inline]
    pub(super) const fn cached_bits(self, cached_bits_start: u8) -> u16 {
        ((self.0 << cached_bits_start) >> (u64::BITS - CACHED_HASH_BITS)) as u16
    }

    /// The bits that decide the home bucket in a segment of this depth.
    #[inline]
    pub(super) const fn bucket_select_bits(self, depth: u8) -> u32 {
        ((self.0 << depth) >> (u64::BITS - BUCKET_SELECT_BITS)) as u32
    }

    /// Bit `at`, counted from the top.
    #[inline]
    pub(super) const fn bit(self, at: u8) -> bool {
        (self.0 << at) >> (u64::BITS - 1) == 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn roots_are_even_for_shards_and_ranges() {
        // The slots of every nth shard of every mth node use most roots they could, none much more
        // than its share.
        for nodes in 1..=16 {
            for shards in 1..=64 / nodes {
                for (node, shard) in
                    (0..nodes).flat_map(|node| (0..shards).map(move |shard| (node, shard)))
                {
                    let first = node * SLOT_COUNT / nodes;
                    let slots =
                        (first..first + SLOT_COUNT / nodes).filter(|slot| slot % shards == shard);
                    let mut counts = [0; 1 << ROOT_BITS];
                    slots.clone().for_each(|slot| {
                        counts[root_index_of(SlotId::new(slot as u16).unwrap())] += 1;
                    });
                    let (count, max_count) = (slots.count(), *counts.iter().max().unwrap());
                    let used = counts.iter().filter(|count| **count > 0).count();
                    let what = format!(
                        "{nodes} nodes {shards} shards: {used} roots for {count}, at most {max_count}"
                    );
                    assert!(
                        used * 4 >= count.min(256) * 3 && max_count <= count * 2 / 256 + 2,
                        "{what}"
                    );
                }
            }
        }
    }

    #[test]
    fn fingerprint_is_never_that_of_an_empty_entry() {
        // 0 means empty, so no hash may have it.
        for low in 0..=255u64 {
            assert_ne!(KeyHash::from_raw(low | 7 << 20).fingerprint(), 0);
        }
    }

    #[test]
    fn position_bits_match_the_documented_layout() {
        // Root, unit, window and single bits come from the bit ranges drawn above.
        let position = HashPosition::new(0xa5, KeyHash::from_raw(0xfedc_ba98_7654_3201));
        assert_eq!(position.0, 0xa5fe_dcba_9876_5432);
        assert_eq!(position.root_index(), 0xa5);
        assert_eq!(position.bucket_select_bits(8), 0xfe);
        assert_eq!(position.bucket_select_bits(12), 0xed);
        assert_eq!(position.cached_bits(8), 0xfedc >> 2);
        assert!(position.bit(0) && !position.bit(1) && !position.bit(15));
    }
}

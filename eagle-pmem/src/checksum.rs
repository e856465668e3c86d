//! Record checksums: a CRC32 that is seeded so that it is valid only in its pool, in the current
//! use of its extent, and at its offset.
//!
//! A *pool* is the file or memory that holds a shard's log. An *extent* is the log's unit of
//! allocation, and its *sequence* is the number that it gets each time it is opened. The seed is
//! XORed into the CRC, so identical bytes have equal checksums only if their seeds are equal.
//! Within a pool, seeds at one offset are guaranteed to differ while the extent's sequences differ
//! by less than 2^32, and seeds in one extent are guaranteed to differ between offsets. Otherwise
//! two seeds collide with probability 2^-32.

use crate::offset::PoolOffset;
use crc32fast::Hasher;

const FACTOR: u32 = 0x9E37_79B1;
/// The multiplicative inverse of `FACTOR`. Newton's iteration starts with 3 correct bits and
/// doubles them in each step.
const INVERSE: u32 = {
    let mut inverse = FACTOR;
    let mut bits = 3;
    while bits < u32::BITS {
        inverse = inverse.wrapping_mul(2_u32.wrapping_sub(FACTOR.wrapping_mul(inverse)));
        bits *= 2;
    }
    inverse
};
const _: () = assert!(FACTOR.wrapping_mul(INVERSE) == 1);

/// The checksum seed for one use of an extent, from its opening until it is freed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ExtentSeed(u32);

impl ExtentSeed {
    /// The seed of an extent that is not open.
    pub(crate) const NONE: Self = Self(0);

    /// The seed of the extent that was opened with this sequence.
    pub const fn new(pool_id: u64, sequence: u64) -> Self {
        let high = mix(pool_id ^ mix(sequence >> 32)) as u32;
        // Multiplication by an odd factor is a bijection on 32 bits, so different sequences give
        // different seeds.
        Self(high ^ (sequence as u32).wrapping_mul(FACTOR))
    }

    /// The checksum of a record at `offset`, given its bytes without the checksum field. For tools
    /// and tests.
    pub fn checksum(self, bytes: &[u8], offset: PoolOffset) -> u32 {
        RecordHasher::new().checksum(bytes, self.for_record_at(offset))
    }

    /// Recovers the extent sequence for which `seed` is valid at `offset`, assuming that it has
    /// the upper 32 bits of `near`.
    pub(crate) const fn sequence_of(pool_id: u64, seed: u32, offset: PoolOffset, near: u64) -> u64 {
        let high = mix(pool_id ^ mix(near >> 32)) as u32;
        let low = (seed ^ offset.raw() as u32 ^ high).wrapping_mul(INVERSE);
        near >> 32 << 32 | low as u64
    }

    /// The seed of the record at `offset`.
    #[inline(always)]
    pub(crate) const fn for_record_at(self, offset: PoolOffset) -> u32 {
        self.0 ^ offset.raw() as u32
    }
}

/// The finaliser of SplitMix64: every bit of the result depends on every bit of `x`.
const fn mix(mut x: u64) -> u64 {
    x = (x ^ (x >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    x ^ (x >> 31)
}

/// Computes CRC32. It is reused, because creating a hasher detects CPU features, which costs as
/// much as hashing 20 bytes.
#[derive(Clone)]
pub(crate) struct RecordHasher {
    fresh: Hasher,
}

impl RecordHasher {
    pub(crate) fn new() -> Self {
        Self { fresh: Hasher::new() }
    }

    /// The seeded checksum of `bytes`, in one pass, because each separate update has a fixed
    /// overhead.
    #[inline]
    pub(crate) fn checksum(&self, bytes: &[u8], seed: u32) -> u32 {
        let mut hasher = self.fresh.clone();
        hasher.update(bytes);
        hasher.finalize() ^ seed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_differ_between_openings_and_offsets() {
        // 10,000 sequences at one offset, and 10,000 offsets with one sequence, all have distinct
        // seeds.
        let offset = PoolOffset::from_raw(12_345);
        let mut openings: Vec<u32> = (0..10_000)
            .map(|sequence| ExtentSeed::new(42, sequence).for_record_at(offset))
            .collect();
        openings.sort_unstable();
        openings.dedup();
        assert_eq!(openings.len(), 10_000);
        let opening = ExtentSeed::new(42, 7);
        let mut seeds: Vec<u32> =
            (1..=10_000).map(|raw| opening.for_record_at(PoolOffset::from_raw(raw))).collect();
        seeds.sort_unstable();
        seeds.dedup();
        assert_eq!(seeds.len(), 10_000);
    }

    #[test]
    fn the_sequence_can_be_recovered_from_a_seed() {
        // This holds for any sequence and offset.
        for (sequence, raw) in
            [(1, 1034), (77, 1 << 35), ((5 << 32) + 9, 3), (u64::from(u32::MAX), 8)]
        {
            let offset = PoolOffset::from_raw(raw);
            let seed = ExtentSeed::new(42, sequence).for_record_at(offset);
            assert_eq!(ExtentSeed::sequence_of(42, seed, offset, sequence), sequence);
        }
    }

    #[test]
    fn seeds_differ_between_pools() {
        // The same sequence gives a different seed in another pool.
        assert_ne!(ExtentSeed::new(1, 5), ExtentSeed::new(2, 5));
    }
}

//! Population count and first-bit search over a bit range of a string.
//!
//! Bit 0 is the highest bit of byte 0, as in all of Redis' bitmap commands. The code works on whole
//! words, and masks the bits of the first and last byte that are outside the range. A long string
//! is visited in *pieces*, one per stored chunk. A *hole* is a piece of zeros that is not stored,
//! and is never read.
//!
//! A chunk that was read whole keeps its population count until it changes. A count then reads only
//! the changed chunks, and a search skips those that are empty or full.

use std::ops::Range;

use fearless_simd::{Level, dispatch, prelude::*, u8x32, u64x4};

use crate::value::{
    StringRef,
    large::{CHUNK_BYTES, is_hole},
};

/// The bytes of eight vectors, which the loops take at once.
type VectorBlock = [[u8; 32]; 8];

/// Counts the set bits in the range, which must be within the string.
pub(super) fn count(string: StringRef<'_>, range: Range<usize>) -> u64 {
    if range.is_empty() {
        return 0;
    }
    let (first, last) = (range.start / 8, (range.end - 1) / 8);
    let windows = chunk_ranges(first..last + 1).map(|bytes| string.slice(bytes.start, bytes.end));
    let set: u64 = windows.map(|window| u64::from(count_window(window))).sum();
    let before = byte_at(string, first) & !mask_from(range.start);
    let after = byte_at(string, last) & !mask_before(range.end);
    set - u64::from(before.count_ones()) - u64::from(after.count_ones())
}

/// Counts the set bits of at most one chunk.
fn count_window(window: StringRef<'_>) -> u32 {
    cached_count(window).unwrap_or_else(|| {
        let mut set = 0;
        window.for_each(|piece| {
            if !is_hole(piece) {
                set += popcount(piece) as u32;
            }
        });
        cache_count(window, set);
        set
    })
}

fn cached_count(window: StringRef<'_>) -> Option<u32> {
    if let StringRef::Chunks(slice) = window { slice.cached_bit_count() } else { None }
}

fn cache_count(window: StringRef<'_>, count: u32) {
    if let StringRef::Chunks(slice) = window {
        slice.cache_bit_count(count);
    }
}

/// Splits a byte range at the boundaries of chunks.
fn chunk_ranges(Range { start, end }: Range<usize>) -> impl Iterator<Item = Range<usize>> {
    (start / CHUNK_BYTES..end.div_ceil(CHUNK_BYTES))
        .map(move |index| start.max(index * CHUNK_BYTES)..end.min((index + 1) * CHUNK_BYTES))
}

/// Finds the first bit in the range that equals `wanted`. The range must be within the string.
pub(super) fn find(string: StringRef<'_>, range: Range<usize>, wanted: bool) -> Option<usize> {
    if range.is_empty() {
        return None;
    }
    // After XOR with this mask, the wanted bits are 1, and a byte without any is 0.
    let flip = if wanted { 0 } else { u8::MAX };
    let (first, last) = (range.start / 8, (range.end - 1) / 8);
    let position = |byte: usize, bits: u8| byte * 8 + bits.leading_zeros() as usize;
    let first_bits = (byte_at(string, first) ^ flip) & mask_from(range.start);
    let end = (byte_at(string, last) ^ flip) & mask_before(range.end);
    if first == last {
        return (first_bits & end != 0).then(|| position(first, first_bits & end));
    }
    if first_bits != 0 {
        return Some(position(first, first_bits));
    }
    let between = find_byte(string, first + 1..last, flip).map(|(at, bits)| position(at, bits));
    between.or((end != 0).then(|| position(last, end)))
}

/// The byte at `index`, or 0 past the end.
pub(super) fn byte_at(string: StringRef<'_>, index: usize) -> u8 {
    string.bytes_at::<1>(index)[0]
}

/// A mask of the bits of a byte from this position on.
fn mask_from(position: usize) -> u8 {
    u8::MAX >> (position % 8)
}

/// A mask of the bits of a byte before this position. All bits, if it is on a byte boundary.
fn mask_before(position: usize) -> u8 {
    !(u8::MAX.checked_shr(((position + 7) % 8 + 1) as u32).unwrap_or(0))
}

/// The index of the first byte in the range that differs from `filler`, and the differing bits.
fn find_byte(string: StringRef<'_>, bytes: Range<usize>, filler: u8) -> Option<(usize, u8)> {
    for Range { start, end } in chunk_ranges(bytes) {
        let window = string.slice(start, end);
        let count_if_filled = filler.count_ones() * window.len() as u32;
        if cached_count(window) == Some(count_if_filled) {
            continue;
        }
        let (mut at, mut found) = (start, None);
        window.for_each(|piece| {
            if found.is_none() && !(filler == 0 && is_hole(piece)) {
                found =
                    first_mismatch(piece, filler).map(|index| (at + index, piece[index] ^ filler));
            }
            at += piece.len();
        });
        if found.is_some() {
            return found;
        }
        cache_count(window, count_if_filled);
    }
    None
}

/// Index of the first byte that is not `filler`.
fn first_mismatch(bytes: &[u8], filler: u8) -> Option<usize> {
    let blocks = bytes.as_chunks().0.as_chunks().0;
    let skipped = dispatch!(Level::new(), simd => filled_blocks(simd, blocks, filler));
    let skipped = skipped * size_of::<VectorBlock>();
    bytes[skipped..].iter().position(|byte| *byte != filler).map(|index| skipped + index)
}

/// The number of leading blocks that have only this byte.
#[inline(always)]
fn filled_blocks<S: Simd>(simd: S, blocks: &[VectorBlock], filler: u8) -> usize {
    for (index, block) in blocks.iter().enumerate() {
        let mut differences = u8x32::splat(simd, 0);
        for bytes in block {
            differences |= u8x32::from_slice(simd, bytes) ^ filler;
        }
        if differences.simd_eq(0).any_false() {
            return index;
        }
    }
    blocks.len()
}

/// Counts the set bits in all bytes, with the vector instructions that the CPU has.
fn popcount(bytes: &[u8]) -> u64 {
    dispatch!(Level::new(), simd => popcount_with(simd, bytes))
}

/// Uses carry-save adders (Harley and Seal), so that the bits of only one vector in eight are
/// counted. The others cost a few logical operations.
#[inline(always)]
fn popcount_with<S: Simd>(simd: S, bytes: &[u8]) -> u64 {
    let blocks: &[VectorBlock] = bytes.as_chunks().0.as_chunks().0;
    let zero = u64x4::splat(simd, 0);
    let [mut ones, mut twos, mut fours, mut eights] = [zero; 4];
    for block in blocks {
        let mut carries = [zero; 4];
        for (carry, [a, b]) in carries.iter_mut().zip(block.as_chunks().0) {
            let (a, b) = (u8x32::from_slice(simd, a), u8x32::from_slice(simd, b));
            *carry = add_bits(&mut ones, a.bitcast(), b.bitcast());
        }
        let low = add_bits(&mut twos, carries[0], carries[1]);
        let high = add_bits(&mut twos, carries[2], carries[3]);
        eights += add_bits(&mut fours, low, high).count_ones();
    }
    let sums = (eights << 3) + (fours.count_ones() << 2) + (twos.count_ones() << 1);
    let mut count = (sums + ones.count_ones()).reduce_sum();
    let (words, tail) = bytes[size_of_val(blocks)..].as_chunks();
    for word in words {
        count += u64::from(u64::from_ne_bytes(*word).count_ones());
    }
    count + tail.iter().map(|byte| u64::from(byte.count_ones())).sum::<u64>()
}

/// Adds two bits to each bit of `sum`, and returns the carries.
#[inline(always)]
fn add_bits<S: Simd>(sum: &mut u64x4<S>, a: u64x4<S>, b: u64x4<S>) -> u64x4<S> {
    let either = a ^ b;
    let carries = (a & b) | (either & *sum);
    *sum ^= either;
    carries
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        call::{DbId, UnixMs},
        shard::{Shard, ShardConfig},
    };

    #[test]
    fn cached_counts_follow_each_kind_of_write() {
        // Patches, rewritten chunks and changes in place, in an empty and in a full bitmap.
        const LEN: usize = 4 * CHUNK_BYTES;
        for (is_memory_only, filler) in [(false, 0), (false, 0xff), (true, 0), (true, 0xff)] {
            let config = ShardConfig { is_memory_only, ..ShardConfig::default() };
            let (mut shard, db) = (Shard::new(config).unwrap(), DbId(0));
            let key = shard.key(b"bits");
            shard.set_range(db, key, None, 0, &vec![filler; LEN]).unwrap();
            let writes = [(70_000, 1), (2 * CHUNK_BYTES - 1, 2), (140_000, 50_000)];
            for (at, len) in writes {
                for (byte, flipped) in [(filler, 0), (!filler, 8 * len), (filler, 0)] {
                    let old = shard.find(db, key, UnixMs(0));
                    shard.set_range(db, key, old, at, &vec![byte; len]).unwrap();
                    let found = shard.find(db, key, UnixMs(0)).unwrap();
                    let string = shard.string(found).unwrap();
                    let first = (flipped > 0).then_some(8 * at);
                    assert_eq!(find(string, 0..8 * LEN, filler == 0), first);
                    let set = if filler == 0 { flipped } else { 8 * LEN - flipped };
                    assert_eq!(count(string, 0..8 * LEN), set as u64);
                    assert!(cached_count(string.slice(CHUNK_BYTES, 2 * CHUNK_BYTES)).is_some());
                }
            }
        }
    }

    /// The bits of a string, one by one.
    fn bits(bytes: &[u8]) -> Vec<bool> {
        bytes.iter().flat_map(|byte| (0..8).map(move |bit| byte & (0x80 >> bit) != 0)).collect()
    }

    #[test]
    fn count_and_find_match_a_naive_scan() {
        // Random strings, mostly of equal bytes, and random ranges, from empty ones to the whole.
        let mut rng = fastrand::Rng::with_seed(7);
        for _ in 0..3000 {
            let usual = [0, 0xff, 0x55][rng.usize(..3)];
            let mut bytes = vec![usual; rng.usize(1..700)];
            for _ in 0..rng.usize(..4) {
                let at = rng.usize(..bytes.len());
                bytes[at] = rng.u8(..);
            }
            let (a, b) = (rng.usize(..=bytes.len() * 8), rng.usize(..=bytes.len() * 8));
            let range = a.min(b)..a.max(b);
            let (string, bits) = (StringRef::Whole(&bytes), &bits(&bytes)[range.clone()]);
            let expected = bits.iter().filter(|bit| **bit).count() as u64;
            assert_eq!(count(string, range.clone()), expected, "{range:?} of {bytes:?}");
            for wanted in [false, true] {
                let expected =
                    bits.iter().position(|bit| *bit == wanted).map(|at| range.start + at);
                assert_eq!(
                    find(string, range.clone(), wanted),
                    expected,
                    "{wanted} in {range:?} of {bytes:?}"
                );
            }
        }
    }
}

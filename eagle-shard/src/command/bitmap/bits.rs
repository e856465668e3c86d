//! Population count and first-bit search over a bit range of a string.
//!
//! Bit 0 is the highest bit of byte 0, as in all of Redis' bitmap commands. The code works on whole
//! words, and masks the bits of the first and last byte that are outside the range. A long string
//! is visited in *pieces*, one per stored chunk. A *hole* is a piece of zeros that is not stored,
//! and is never read.

use std::ops::Range;

use crate::value::{StringRef, large::is_hole};

/// Bytes scanned between two checks for an early exit.
const WINDOW_BYTES: usize = 64 << 10;

/// Counts the set bits in the range, which must be within the string.
pub(super) fn count(string: StringRef<'_>, range: Range<usize>) -> u64 {
    if range.is_empty() {
        return 0;
    }
    let (first, last) = (range.start / 8, (range.end - 1) / 8);
    let mut set = 0;
    string.slice(first, last + 1).for_each(|piece| {
        if !is_hole(piece) {
            set += popcount(piece);
        }
    });
    let before = byte_at(string, first) & !mask_from(range.start);
    let after = byte_at(string, last) & !mask_before(range.end);
    set - u64::from(before.count_ones()) - u64::from(after.count_ones())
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
    let mut byte = 0;
    if index < string.len() {
        string.slice(index, index + 1).for_each(|piece| byte = piece[0]);
    }
    byte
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
    let mut start = bytes.start;
    while start < bytes.end {
        let end = bytes.end.min(start + WINDOW_BYTES);
        let (mut at, mut found) = (start, None);
        string.slice(start, end).for_each(|piece| {
            if found.is_none() && !(filler == 0 && is_hole(piece)) {
                found =
                    first_mismatch(piece, filler).map(|index| (at + index, piece[index] ^ filler));
            }
            at += piece.len();
        });
        if found.is_some() {
            return found;
        }
        start = end;
    }
    None
}

/// Index of the first byte that is not `filler`.
fn first_mismatch(bytes: &[u8], filler: u8) -> Option<usize> {
    let (words, rest) = bytes.as_chunks::<32>();
    let skipped = words.iter().take_while(|word| **word == [filler; 32]).count() * 32;
    let rest = if skipped < words.len() * 32 { &bytes[skipped..] } else { rest };
    rest.iter().position(|byte| *byte != filler).map(|index| skipped + index)
}

/// Counts the set bits in all bytes.
///
/// Uses carry-save adders (Harley and Seal) on blocks of words, so that most words cost a few
/// logical operations, which the compiler vectorizes. The CPU may lack a popcount instruction.
fn popcount(bytes: &[u8]) -> u64 {
    const LANES: usize = 4;
    type WordLanes = [u64; LANES];
    fn add(sum: &mut WordLanes, a: WordLanes, b: WordLanes) -> WordLanes {
        let mut carry = [0; LANES];
        for lane in 0..LANES {
            let both = sum[lane] ^ a[lane];
            carry[lane] = (sum[lane] & a[lane]) | (both & b[lane]);
            sum[lane] = both ^ b[lane];
        }
        carry
    }
    let set = |words: WordLanes| words.iter().map(|word| u64::from(word.count_ones())).sum::<u64>();
    let (blocks, rest) = bytes.as_chunks::<{ 8 * LANES * 8 }>();
    let (mut ones, mut twos, mut fours, mut eights) = ([0; LANES], [0; LANES], [0; LANES], 0);
    for block in blocks {
        let word = |index: usize| -> WordLanes {
            std::array::from_fn(|lane| {
                u64::from_ne_bytes(block.as_chunks::<8>().0[index * LANES + lane])
            })
        };
        let twos_a = add(&mut ones, word(0), word(1));
        let twos_b = add(&mut ones, word(2), word(3));
        let fours_a = add(&mut twos, twos_a, twos_b);
        let twos_a = add(&mut ones, word(4), word(5));
        let twos_b = add(&mut ones, word(6), word(7));
        let fours_b = add(&mut twos, twos_a, twos_b);
        eights += set(add(&mut fours, fours_a, fours_b));
    }
    let (words, tail) = rest.as_chunks::<8>();
    let in_words: u64 =
        words.iter().map(|word| u64::from(u64::from_ne_bytes(*word).count_ones())).sum();
    let in_tail: u64 = tail.iter().map(|byte| u64::from(byte.count_ones())).sum();
    8 * eights + 4 * set(fours) + 2 * set(twos) + set(ones) + in_words + in_tail
}

#[cfg(test)]
mod tests {
    use super::*;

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

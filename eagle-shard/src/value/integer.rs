//! The encoding of integers in sets and lists: little-endian, in as few bytes as possible.
//!
//! A set whose members are all integers is packed like this until a non-integer is added. Its items
//! are in insertion order. Readers get them as text and in ascending order, as from a Redis intset.
//!
//! So is a packed list, and each node of a large one. Their readers get text in the list's order.

use eagle_resp::number;

/// The pool format version that has lists of integers.
pub(crate) const INTEGER_LIST_VERSION: u32 = 11;

/// An integer in packed form.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PackedInt {
    bytes: [u8; 8],
    len: usize,
}

impl PackedInt {
    /// Packs a text. `None` unless it is an integer in Redis' canonical form.
    #[inline]
    pub(crate) fn parse(text: &[u8]) -> Option<Self> {
        let number = number::parse_i64(text)?;
        let bits = 65 - (number ^ (number >> 63)).leading_zeros() as usize;
        Some(Self { bytes: number.to_le_bytes(), len: bits.div_ceil(8) })
    }

    #[inline]
    pub(crate) fn item(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

/// Decodes an item. Bytes beyond the eighth are ignored.
#[inline]
pub(crate) fn decode(item: &[u8]) -> i64 {
    if let Some(bytes) = item.first_chunk() {
        return i64::from_le_bytes(*bytes);
    }
    // A copy of a variable length would be a call, and stall the load that follows.
    let word = item.iter().fold(0_u64, |word, byte| word >> 8 | u64::from(*byte) << 56);
    word.cast_signed() >> (64 - 8 * item.len().max(1))
}

/// The text of a list's item, which may be stored as an integer.
#[inline(always)]
pub(crate) fn text<'t>(item: &'t [u8], is_integer: bool, digits: &'t mut itoa::Buffer) -> &'t [u8] {
    if is_integer { format(item, digits) } else { item }
}

#[inline(never)]
fn format<'t>(item: &[u8], digits: &'t mut itoa::Buffer) -> &'t [u8] {
    digits.format(decode(item)).as_bytes()
}

/// Decodes items, in ascending order.
pub(crate) fn sorted<'i>(items: impl Iterator<Item = &'i [u8]>) -> Vec<i64> {
    let mut integers: Vec<i64> = items.map(decode).collect();
    integers.sort_unstable();
    integers
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_take_the_bytes_that_they_need() {
        // Around each power of 256 and at both extremes, the item has the fewest bytes and
        // round-trips.
        for (number, len) in [
            (0, 1),
            (-1, 1),
            (127, 1),
            (128, 2),
            (-128, 1),
            (-129, 2),
            (32_767, 2),
            (32_768, 3),
            (1 << 55, 8),
            ((1 << 55) - 1, 7),
            (i64::MAX, 8),
            (i64::MIN, 8),
        ] {
            let integer = PackedInt::parse(number.to_string().as_bytes()).expect("an integer");
            assert_eq!((integer.item().len(), decode(integer.item())), (len, number));
        }
    }

    #[test]
    fn only_what_redis_would_write_is_an_integer() {
        for text in ["", "+1", "01", "-0", " 1", "1.0", "9223372036854775808"] {
            assert_eq!(PackedInt::parse(text.as_bytes()), None, "{text}");
        }
    }
}

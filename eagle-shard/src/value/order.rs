//! The sort order of a collection's entries, for the types that have one.
//!
//! An entry is an *item* (a field, member or position) and its value. A large collection stores
//! each in an *element* record, whose *tag* is a byte that tells its encoding, and sorts them in
//! its *ordered index*, a B+tree. In lists and streams, many may share a *node* record.
//!
//! Each entry has a *rank key*: 64 bits that sort as the entry does. Entries with equal rank keys
//! are sorted by their items' bytes.

use eagle_pmem::Record;

use super::{
    collection::timed::{EXPIRY_PREFIX_BYTES, expiry_key},
    elements::shared::{self, SHARED_RECORD_TAG},
    node,
};

/// How the entries of a collection are ordered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ElementOrder {
    /// Unordered.
    None,
    /// By the score that is the entry's value, then by the item.
    Score,
    /// By the item, which starts with an 8-byte position.
    Position,
    /// By the expiry time with which the value starts, in a hash with expiring fields.
    Expiry,
    /// By the item.
    Name,
}

impl ElementOrder {
    /// The record tag of a large collection's elements, from which replay knows the order.
    pub(crate) const fn tag(self) -> u8 {
        match self {
            Self::None => 0,
            Self::Score => 1,
            Self::Position => 2,
            Self::Expiry => 3,
            Self::Name => 10,
        }
    }

    /// The order for an element's tag; `None` if the tag is invalid.
    pub(crate) const fn from_tag(tag: u8) -> Option<Self> {
        match tag {
            0 | SHARED_RECORD_TAG => Some(Self::None),
            1 => Some(Self::Score),
            2 => Some(Self::Position),
            3 => Some(Self::Expiry),
            10 => Some(Self::Name),
            _ if node::is_tag(tag) => Some(Self::Position),
            _ => None,
        }
    }

    /// Whether an element's record belongs in the ordered index. Fields that never expire do not:
    /// their records are those of a plain hash.
    #[inline]
    pub(crate) fn is_in_ordered_index(self, element: Record<'_>) -> bool {
        match self {
            Self::None => false,
            Self::Position => element.tag() == self.tag() || node::has_position(element.tag()),
            Self::Score | Self::Expiry | Self::Name => element.tag() == self.tag(),
        }
    }

    /// The tag and value of an element's record.
    #[inline]
    pub(crate) fn tag_and_value(self, value: &[u8]) -> (u8, &[u8]) {
        match self {
            Self::Expiry if expiry_key(value) == u64::MAX => {
                (Self::None.tag(), &value[EXPIRY_PREFIX_BYTES..])
            }
            _ => (self.tag(), value),
        }
    }

    /// The rank key of an entry.
    #[inline(always)]
    pub(crate) fn rank_key(self, item: &[u8], value: &[u8]) -> u64 {
        match self {
            Self::None => 0,
            Self::Score => score_key(decode_score(value)),
            Self::Position => {
                item.first_chunk().map_or(0, |position| u64::from_be_bytes(*position))
            }
            Self::Expiry => expiry_key(value),
            Self::Name => name_key(item),
        }
    }

    /// Whether a record is a valid element for this order.
    pub(crate) fn is_valid(self, element: Record<'_>) -> bool {
        match self {
            Self::None => element.tag() != SHARED_RECORD_TAG || shared::is_valid(element),
            Self::Score => is_score(element.value()),
            Self::Position => node::is_valid(element),
            Self::Expiry => element.value().len() >= EXPIRY_PREFIX_BYTES,
            Self::Name => true,
        }
    }
}

/// The first 8 bytes of a name, as a number that sorts as they do.
fn name_key(name: &[u8]) -> u64 {
    u64::from_be_bytes(std::array::from_fn(|at| *name.get(at).unwrap_or(&0)))
}

/// A number that sorts as the score does.
#[inline]
pub(crate) fn score_key(score: f64) -> u64 {
    // Both zeros are equal.
    let bits = (score + 0.0).to_bits();
    if bits >> 63 == 0 { bits | 1 << 63 } else { !bits }
}

/// An encoded score: 1, 2 or 4 bytes for an integer, 8 for any other.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ScoreBytes {
    bytes: [u8; 8],
    len: u8,
}

impl ScoreBytes {
    /// Encodes a score, which must not be NaN.
    #[inline]
    pub(crate) fn encode(score: f64) -> Self {
        let integer = score as i32;
        if f64::from(integer).to_bits() != score.to_bits() {
            return Self { bytes: score.to_bits().to_le_bytes(), len: 8 };
        }
        let len = match integer {
            -0x80..=0x7f => 1,
            -0x8000..=0x7fff => 2,
            _ => 4,
        };
        Self { bytes: i64::from(integer).to_le_bytes(), len }
    }

    /// The encoded bytes.
    #[inline]
    pub(crate) fn as_slice(&self) -> &[u8] {
        &self.bytes[..usize::from(self.len)]
    }
}

/// Decodes a score.
#[inline]
pub(crate) fn decode_score(bytes: &[u8]) -> f64 {
    match *bytes {
        [byte] => f64::from(byte.cast_signed()),
        [low, high] => f64::from(i16::from_le_bytes([low, high])),
        [a, b, c, d] => f64::from(i32::from_le_bytes([a, b, c, d])),
        [a, b, c, d, e, f, g, h] => f64::from_le_bytes([a, b, c, d, e, f, g, h]),
        _ => 0.0,
    }
}

/// A score as C prints it with `%.17g`.
pub(crate) fn format_17g(score: f64) -> String {
    const DIGITS: i32 = 17;
    if score.is_infinite() {
        return if score > 0.0 { "inf" } else { "-inf" }.to_owned();
    }
    let scientific = format!("{score:.16e}");
    let (digits, exponent) = scientific.split_once('e').expect("it has an exponent");
    let exponent: i32 = exponent.parse().expect("a number");
    let trim = |text: &str| match text.contains('.') {
        true => text.trim_end_matches('0').trim_end_matches('.').to_owned(),
        false => text.to_owned(),
    };
    if (-4..DIGITS).contains(&exponent) {
        return trim(&format!("{score:.*}", usize::try_from(DIGITS - 1 - exponent).unwrap_or(0)));
    }
    let sign = if exponent < 0 { '-' } else { '+' };
    format!("{}e{sign}{:02}", trim(digits), exponent.abs())
}

/// Whether untrusted bytes are a valid score.
pub(crate) fn is_score(bytes: &[u8]) -> bool {
    matches!(bytes.len(), 1 | 2 | 4 | 8) && !decode_score(bytes).is_nan()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scores_are_formatted_like_printf() {
        // The expected texts are printf's.
        for (score, text) in [
            (0.0, "0"),
            (-0.0, "-0"),
            (1.0, "1"),
            (0.1, "0.10000000000000001"),
            (-2.5, "-2.5"),
            (1e16, "10000000000000000"),
            (1e17, "1e+17"),
            (1.5e300, "1.5000000000000001e+300"),
            (0.0001, "0.0001"),
            (0.00001, "1.0000000000000001e-05"),
            (123456789.125, "123456789.125"),
            (f64::NEG_INFINITY, "-inf"),
        ] {
            assert_eq!(format_17g(score), text);
        }
    }

    #[test]
    fn scores_are_read_as_written_and_sort_as_numbers() {
        // Across all lengths; -0 keeps its sign and equals 0.
        let scores = [
            f64::NEG_INFINITY,
            -1e300,
            -2147483649.0,
            -2147483648.0,
            -40000.0,
            -32768.0,
            -129.0,
            -128.0,
            -1.5,
            -1.0,
            -f64::MIN_POSITIVE,
            0.0,
            5e-324,
            0.1,
            1.0,
            127.0,
            128.0,
            32768.0,
            2147483647.0,
            2147483648.0,
            1e17,
            f64::INFINITY,
        ];
        for pair in scores.windows(2) {
            assert!(score_key(pair[0]) < score_key(pair[1]), "{pair:?}");
        }
        for score in scores.into_iter().chain([-0.0]) {
            let bytes = ScoreBytes::encode(score);
            assert!(is_score(bytes.as_slice()));
            assert_eq!(decode_score(bytes.as_slice()).to_bits(), score.to_bits());
        }
        assert_eq!(score_key(-0.0), score_key(0.0));
        assert_eq!(
            [1.0, 300.0, 70000.0, 0.5].map(|score| ScoreBytes::encode(score).as_slice().len()),
            [1, 2, 4, 8]
        );
    }
}

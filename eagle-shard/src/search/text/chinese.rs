//! Splits Chinese text, which has no spaces between its words, without a dictionary.
//!
//! Each Han character is a token. Its *bigram*, the character together with the next one, is
//! indexed at the same position. A query finds a word as the phrase of its bigrams.

use std::ops::Range;

/// A Han character, or a run of other letters.
pub(crate) struct TextPiece<'a> {
    pub(crate) text: &'a str,
    pub(crate) bigram: Option<&'a str>,
    /// Its bytes in the word.
    pub(crate) range: Range<usize>,
}

/// Whether a character is in one of Unicode's blocks of CJK ideographs.
pub(crate) fn is_han(char: char) -> bool {
    matches!(u32::from(char), 0x3007 | 0x3400..=0x9fff | 0xf900..=0xfaff | 0x2_0000..=0x3_ffff)
}

/// Whether a character is a general, CJK or full-width punctuation mark.
fn is_punctuation(char: char) -> bool {
    let code = u32::from(char);
    matches!(code, 0xb7 | 0x2010..=0x2027 | 0x3001..=0x303f | 0xfe30..=0xfe6f | 0xff01..=0xff65)
        && !char.is_alphanumeric()
}

/// Splits what other languages take for one word.
pub(crate) fn pieces(word: &str) -> impl Iterator<Item = TextPiece<'_>> {
    let mut end = 0;
    std::iter::from_fn(move || {
        let rest = word[end..].trim_start_matches(is_punctuation);
        let (start, mut chars) = (word.len() - rest.len(), rest.chars());
        let first = chars.next()?;
        let len = match is_han(first) {
            true => first.len_utf8(),
            false => rest.find(|char| is_han(char) || is_punctuation(char)).unwrap_or(rest.len()),
        };
        let second = chars.next().filter(|second| is_han(first) && is_han(*second));
        let bigram = second.map(|second| &rest[..len + second.len_utf8()]);
        end = start + len;
        Some(TextPiece { text: &rest[..len], bigram, range: start..end })
    })
}

//! Text analysis for documents and queries: tokenization, lower-casing, stop words and stemming.
//!
//! Besides each token, the index has its stem, prefixed with [`STEM_PREFIX`]. A query looks for the
//! token itself, for other tokens with its stem, and for the stem. Phonetic codes and synonym
//! groups have their own prefixes.

use std::ops::Range;

use frostem::{Algorithm, Stemmer};

use super::chinese;

/// The prefix of a stem term, which distinguishes it from a token.
pub(crate) const STEM_PREFIX: u8 = 1;
/// The prefix of a phonetic code term.
pub(crate) const PHONETIC_PREFIX: u8 = 2;
/// The prefix of a synonym group term.
pub(crate) const SYNONYM_PREFIX: u8 = 3;
/// Plain tokens sort from here on, after all prefixed terms.
pub(crate) const FIRST_PLAIN_TERM: &[u8] = b" ";

/// Saved indexes hold stems, and are rebuilt if this changes. A new major version of frostem gives
/// other stems, so change it then, and add the languages to [`TextLanguage::has_revised_stemmer`].
pub(crate) const STEMMER_REVISION: &str = "frostem 3";

/// The minimum length of a token whose stem is indexed: `MINSTEMLEN` of Redis.
const STEMMED_LETTERS_MIN: usize = 4;

/// The default stop words of Redis, which are not indexed.
pub(crate) const STOP_WORDS: [&str; 33] = [
    "a", "is", "the", "an", "and", "are", "as", "at", "be", "but", "by", "for", "if", "in", "into",
    "it", "no", "not", "of", "on", "or", "such", "that", "their", "then", "there", "these", "they",
    "this", "to", "was", "will", "with",
];

/// The language of a text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TextLanguage {
    stemmer: Algorithm,
    pub(crate) is_chinese: bool,
}

impl Default for TextLanguage {
    fn default() -> Self {
        Self { stemmer: Algorithm::English, is_chinese: false }
    }
}

impl TextLanguage {
    /// The Latin words in Chinese texts are mostly English.
    const CHINESE: Self = Self { stemmer: Algorithm::English, is_chinese: true };

    /// The language with this name.
    pub(crate) fn from_name(name: &[u8]) -> Option<Self> {
        let name = std::str::from_utf8(name).ok()?.to_ascii_lowercase();
        let stemmed =
            Algorithm::from_name(&name).map(|stemmer| Self { stemmer, is_chinese: false });
        stemmed.into_iter().chain([Self::CHINESE]).find(|known| known.name() == name)
    }

    pub(crate) fn name(self) -> &'static str {
        if self.is_chinese { "chinese" } else { self.stemmer.name() }
    }

    /// Whether its stemmer has changed since the first release that saved indexes.
    pub(crate) fn has_revised_stemmer(self) -> bool {
        matches!(self.stemmer, Algorithm::Dutch | Algorithm::Hungarian | Algorithm::Turkish)
    }

    /// Calls `emit` with each token of a document's text, its [bigram](chinese) and its byte range.
    pub(crate) fn for_each_token(
        self,
        text: &str,
        mut emit: impl FnMut(&str, Option<&str>, Range<usize>),
    ) {
        for_each_token(text, |token, range| {
            if !self.is_chinese {
                return emit(token, None, range);
            }
            // Case folding and escapes change the lengths of pieces, but not their number.
            let start = range.start;
            for (piece, written) in chinese::pieces(token).zip(chinese::pieces(&text[range])) {
                emit(
                    piece.text,
                    piece.bigram,
                    start + written.range.start..start + written.range.end,
                );
            }
        });
    }

    /// The stem that is indexed for a token. Short tokens have none.
    pub(crate) fn indexed_stem(self, token: &str) -> Option<String> {
        token.chars().nth(STEMMED_LETTERS_MIN - 1)?;
        self.stem(token)
    }

    /// The stem of a token, if it differs. As in Redis, queries also stem short tokens: `fly` finds
    /// `flying` through `fli`.
    pub(crate) fn stem(self, token: &str) -> Option<String> {
        let stem = Stemmer::new(self.stemmer).stem(token);
        (*stem != *token).then(|| stem.into_owned())
    }
}

/// Builds a prefixed term.
pub(crate) fn prefixed_term(prefix: u8, text: &[u8]) -> Vec<u8> {
    [&[prefix], text].concat()
}

/// Whether a character separates tokens.
pub(crate) fn is_separator(char: char) -> bool {
    char.is_ascii_punctuation() && char != '_' || char.is_whitespace() || char.is_control()
}

/// Whether a `\` before this character makes it part of a token.
pub(crate) fn is_escapable(char: char) -> bool {
    is_separator(char) || char == '_'
}

/// Appends the lower case of a character. Both Greek sigmas become `σ`, because the right one
/// depends on the position in the word, which a prefix does not tell.
fn push_folded(text: &mut String, char: char) {
    match char {
        _ if char.is_ascii() => text.push(char.to_ascii_lowercase()),
        'ς' => text.push('σ'),
        _ => text.extend(char.to_lowercase()),
    }
}

/// Calls `emit` with each token of a text and its byte range. A separator escaped with `\` is part
/// of the token.
fn for_each_token(text: &str, mut emit: impl FnMut(&str, Range<usize>)) {
    let (mut token, mut start) = (String::new(), 0);
    let mut chars = text.char_indices().peekable();
    while let Some((at, char)) = chars.next() {
        let taken = match char {
            '\\' => chars.next_if(|(_, next)| is_escapable(*next)).map(|(_, next)| next),
            char => Some(char).filter(|char| !is_separator(*char)),
        };
        match taken {
            Some(char) => {
                if token.is_empty() {
                    start = at;
                }
                push_folded(&mut token, char);
            }
            None if token.is_empty() => {}
            None => {
                emit(&token, start..at);
                token.clear();
            }
        }
    }
    if !token.is_empty() {
        emit(&token, start..text.len());
    }
}

/// The tokens of a text.
pub(crate) fn tokenize(text: &str) -> Vec<String> {
    let mut tokens = Vec::new();
    for_each_token(text, |token, _| tokens.push(token.to_owned()));
    tokens
}

/// Converts a text to the case in which it is indexed.
pub(crate) fn fold_text(text: &str) -> String {
    let mut folded = String::with_capacity(text.len());
    text.chars().for_each(|char| push_folded(&mut folded, char));
    folded
}

/// Converts to lower case: by Unicode rules if it is valid UTF-8, or else as ASCII.
pub(crate) fn fold_case(text: &[u8]) -> Vec<u8> {
    match std::str::from_utf8(text) {
        Ok(text) => fold_text(text).into_bytes(),
        Err(_) => text.to_ascii_lowercase(),
    }
}

/// The sort key of a text: in lower case, and with full case folding, so that `ß` equals `ss`.
pub(crate) fn fold_sort_key(text: &[u8]) -> Vec<u8> {
    let Some(text) = std::str::from_utf8(text).ok().filter(|text| !text.is_ascii()) else {
        return text.to_ascii_lowercase();
    };
    let mut folded = String::with_capacity(text.len());
    for char in text.chars().flat_map(char::to_lowercase) {
        match char.to_uppercase() {
            expanded if expanded.len() > 1 => {
                expanded.for_each(|part| push_folded(&mut folded, part));
            }
            _ => push_folded(&mut folded, char),
        }
    }
    folded.into_bytes()
}

/// The Levenshtein distance, if it is at most `distance_max`.
pub(crate) fn edit_distance(token: &str, other: &str, distance_max: usize) -> Option<usize> {
    // Most terms are much longer or shorter.
    if token.chars().count().abs_diff(other.chars().count()) > distance_max {
        return None;
    }
    let (token, other): (Vec<char>, Vec<char>) = (token.chars().collect(), other.chars().collect());
    let mut row: Vec<usize> = (0..=other.len()).collect();
    for (at, letter) in token.iter().enumerate() {
        // Cells further from the diagonal exceed the maximum. Skipping them keeps the time linear.
        let (start, end) =
            (at.saturating_sub(distance_max), other.len().min(at + distance_max + 1));
        let mut diagonal = std::mem::replace(&mut row[start], at + 1);
        for column in start..end {
            let changed = diagonal + usize::from(*letter != other[column]);
            diagonal = row[column + 1];
            row[column + 1] = changed.min(diagonal + 1).min(row[column] + 1);
        }
        if row[start..=end].iter().all(|cell| *cell > distance_max) {
            return None;
        }
    }
    row.last().copied().filter(|cell| *cell <= distance_max)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_are_split_into_tokens() {
        // Separators end a token unless they are escaped. Ranges refer to the original text.
        let mut tokens = Vec::new();
        for_each_token(r"Hello, wor\-ld! Größe_1 x", |token, at| {
            tokens.push((token.to_owned(), at));
        });
        let expected = [("hello", 0..5), ("wor-ld", 7..14), ("größe_1", 16..25), ("x", 26..27)];
        assert_eq!(tokens, expected.map(|(token, at)| (token.to_owned(), at)));
    }

    #[test]
    fn tokens_are_reduced_to_stems() {
        // A stem is returned only if it differs, and for short tokens only in queries.
        let english = TextLanguage::from_name(b"English").expect("known");
        assert_eq!(english.stem("kings"), Some("king".to_owned()));
        assert_eq!(english.stem("king"), None);
        assert_eq!(english.indexed_stem("fly"), None);
        assert_eq!(english.stem("fly"), english.indexed_stem("flying"));
        assert_eq!(TextLanguage::from_name(b"en"), None);
        assert_eq!(TextLanguage::from_name(b"klingon"), None);
    }

    #[test]
    fn edit_distance_counts_single_edits() {
        // Covers substitution, deletion and insertion.
        assert_eq!(edit_distance("important", "impornant", 1), Some(1));
        assert_eq!(edit_distance("content", "contnt", 1), Some(1));
        assert_eq!(edit_distance("valid", "vlis", 2), Some(2));
        assert_eq!(edit_distance("valid", "vlis", 1), None);
        assert_eq!((edit_distance("", "ab", 2), edit_distance("abc", "", 2)), (Some(2), None));
    }
}

//! Text analysis for documents and queries: tokenization, lower-casing, stop words and stemming.
//!
//! Besides each token, the index has its stem, prefixed with [`STEM`]. A query looks for the token
//! itself, for other tokens with its stem, and for the stem. Phonetic codes and synonym groups have
//! their own prefixes.

use std::ops::Range;

use frostem::{Algorithm, Stemmer};

/// The prefix of a stem term, which distinguishes it from a token.
pub(crate) const STEM: u8 = 1;
/// The prefix of a phonetic code term.
pub(crate) const SOUND: u8 = 2;
/// The prefix of a synonym group term.
pub(crate) const SYNONYM: u8 = 3;
/// Plain tokens sort from here on, after all prefixed terms.
pub(crate) const FIRST_WORD: &[u8] = b" ";

/// The minimum length of a token whose stem is indexed: `MINSTEMLEN` of Redis.
const STEMMED_LETTERS_MIN: usize = 4;

/// The default stop words, which are not indexed.
pub(crate) const STOP_WORDS: [&str; 33] = [
    "a", "is", "the", "an", "and", "are", "as", "at", "be", "but", "by", "for", "if", "in", "into",
    "it", "no", "not", "of", "on", "or", "such", "that", "their", "then", "there", "these", "they",
    "this", "to", "was", "will", "with",
];

/// The language of a text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Language(Algorithm);

impl Default for Language {
    fn default() -> Self {
        Self(Algorithm::English)
    }
}

impl Language {
    /// The language with this name.
    pub(crate) fn named(name: &[u8]) -> Option<Self> {
        let name = std::str::from_utf8(name).ok()?.to_ascii_lowercase();
        Algorithm::from_name(&name).ok().filter(|known| known.name() == name).map(Self)
    }

    pub(crate) fn name(self) -> &'static str {
        self.0.name()
    }

    /// The stem that is indexed for a token. Short tokens have none.
    pub(crate) fn indexed_stem(self, word: &str) -> Option<String> {
        word.chars().nth(STEMMED_LETTERS_MIN - 1)?;
        self.stem(word)
    }

    /// The stem of a token, if it differs. As in Redis, queries also stem short tokens: `fly` finds
    /// `flying` through `fli`.
    pub(crate) fn stem(self, word: &str) -> Option<String> {
        let stem = Stemmer::new(self.0).stem(word);
        (*stem != *word).then(|| stem.into_owned())
    }
}

/// Builds a prefixed term.
pub(crate) fn marked(mark: u8, text: &[u8]) -> Vec<u8> {
    [&[mark], text].concat()
}

/// Whether a character separates tokens.
pub(crate) fn separates(char: char) -> bool {
    char.is_ascii_punctuation() && char != '_' || char.is_whitespace() || char.is_control()
}

/// Calls `emit` with each token of a text and its byte range. A separator escaped with `\` is part
/// of the token.
pub(crate) fn each_word(text: &str, mut emit: impl FnMut(&str, Range<usize>)) {
    let (mut word, mut start) = (String::new(), 0);
    let mut chars = text.char_indices().peekable();
    while let Some((at, char)) = chars.next() {
        let taken = match char {
            '\\' => chars.next_if(|(_, next)| separates(*next)).map(|(_, next)| next),
            char => Some(char).filter(|char| !separates(*char)),
        };
        match taken {
            Some(char) => {
                if word.is_empty() {
                    start = at;
                }
                word.extend(char.to_lowercase());
            }
            None if word.is_empty() => {}
            None => {
                emit(&word, start..at);
                word.clear();
            }
        }
    }
    if !word.is_empty() {
        emit(&word, start..text.len());
    }
}

/// The tokens of a text.
pub(crate) fn words_of(text: &str) -> Vec<String> {
    let mut words = Vec::new();
    each_word(text, |word, _| words.push(word.to_owned()));
    words
}

/// Converts to lower case: by Unicode rules if it is valid UTF-8, or else as ASCII.
pub(crate) fn folded(text: &[u8]) -> Vec<u8> {
    match std::str::from_utf8(text) {
        Ok(text) => text.to_lowercase().into_bytes(),
        Err(_) => text.to_ascii_lowercase(),
    }
}

/// The Levenshtein distance, if it is at most `distance_max`.
pub(crate) fn distance(word: &str, other: &str, distance_max: usize) -> Option<usize> {
    // Most terms are much longer or shorter.
    if word.chars().count().abs_diff(other.chars().count()) > distance_max {
        return None;
    }
    let (word, other): (Vec<char>, Vec<char>) = (word.chars().collect(), other.chars().collect());
    let mut row: Vec<usize> = (0..=other.len()).collect();
    for (at, letter) in word.iter().enumerate() {
        // Cells further from the diagonal exceed the maximum. Skipping them keeps the time linear.
        let (start, end) =
            (at.saturating_sub(distance_max), other.len().min(at + distance_max + 1));
        let mut diagonal = std::mem::replace(&mut row[start], at + 1);
        for place in start..end {
            let changed = diagonal + usize::from(*letter != other[place]);
            diagonal = row[place + 1];
            row[place + 1] = changed.min(diagonal + 1).min(row[place] + 1);
        }
        if row[start..=end].iter().all(|distance| *distance > distance_max) {
            return None;
        }
    }
    row.last().copied().filter(|distance| *distance <= distance_max)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_become_words() {
        // Separators end a token unless they are escaped. Ranges refer to the original text.
        let mut words = Vec::new();
        each_word(r"Hello, wor\-ld! Größe_1 x", |word, at| words.push((word.to_owned(), at)));
        let expected = [("hello", 0..5), ("wor-ld", 7..14), ("größe_1", 16..25), ("x", 26..27)];
        assert_eq!(words, expected.map(|(word, at)| (word.to_owned(), at)));
    }

    #[test]
    fn words_have_stems() {
        // A stem is returned only if it differs, and for short tokens only in queries.
        let english = Language::named(b"English").expect("known");
        assert_eq!(english.stem("kings"), Some("king".to_owned()));
        assert_eq!(english.stem("king"), None);
        assert_eq!(english.indexed_stem("fly"), None);
        assert_eq!(english.stem("fly"), english.indexed_stem("flying"));
        assert_eq!(Language::named(b"en"), None);
        assert_eq!(Language::named(b"klingon"), None);
    }

    #[test]
    fn similar_words_are_near() {
        // Covers substitution, deletion and insertion.
        assert_eq!(distance("important", "impornant", 1), Some(1));
        assert_eq!(distance("content", "contnt", 1), Some(1));
        assert_eq!(distance("valid", "vlis", 2), Some(2));
        assert_eq!(distance("valid", "vlis", 1), None);
        assert_eq!((distance("", "ab", 2), distance("abc", "", 2)), (Some(2), None));
    }
}

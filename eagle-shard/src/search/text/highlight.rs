//! Snippets of search results: `HIGHLIGHT` puts tags around the query terms in a text, and
//! `SUMMARIZE` returns the fragments around them.
//!
//! Query terms that are close together form one fragment. Context is added by bytes and trimmed to
//! token boundaries, as in Redis.

use std::{collections::BTreeSet, ops::Range};

use super::tokenizer::{Language, each_word, separates};
use crate::search::query::arguments::Arguments;

/// The maximum distance in tokens between two query terms of a fragment.
const APART_MAX: usize = 8;
/// The approximate bytes per token.
const WORD_BYTES: usize = 6;

/// How the texts of results are highlighted and summarized.
#[derive(Clone, Debug, Default)]
pub(crate) struct Extract {
    pub(crate) summary: Option<Summary>,
    pub(crate) highlight: Option<Highlight>,
}

/// `HIGHLIGHT FIELDS 1 title TAGS <b> </b>`
#[derive(Clone, Debug)]
pub(crate) struct Highlight {
    /// `None` means all fields.
    fields: Option<Vec<Vec<u8>>>,
    tags: [Vec<u8>; 2],
}

/// `SUMMARIZE FIELDS 1 title FRAGS 3 LEN 20 SEPARATOR ...`
#[derive(Clone, Debug)]
pub(crate) struct Summary {
    /// `None` means all fields.
    fields: Option<Vec<Vec<u8>>>,
    pieces: usize,
    words: usize,
    separator: Vec<u8>,
}

fn fields(arguments: &mut Arguments<'_>) -> Result<Option<Vec<Vec<u8>>>, String> {
    if !arguments.takes("FIELDS") {
        return Ok(None);
    }
    Ok(Some(arguments.list("FIELDS")?.into_iter().map(<[u8]>::to_vec).collect()))
}

fn concerns(fields: Option<&Vec<Vec<u8>>>, name: &[u8]) -> bool {
    fields.is_none_or(|fields| fields.iter().any(|field| *field == name))
}

impl Highlight {
    pub(crate) fn parse(arguments: &mut Arguments<'_>) -> Result<Self, String> {
        let fields = fields(arguments)?;
        let mut tags = [b"<b>".to_vec(), b"</b>".to_vec()];
        if arguments.takes("TAGS") {
            tags = [arguments.value("TAGS")?.to_vec(), arguments.value("TAGS")?.to_vec()];
        }
        Ok(Self { fields, tags })
    }
}

impl Summary {
    pub(crate) fn parse(arguments: &mut Arguments<'_>) -> Result<Self, String> {
        let mut summary =
            Self { fields: fields(arguments)?, pieces: 3, words: 20, separator: b"... ".to_vec() };
        loop {
            if arguments.takes("FRAGS") {
                summary.pieces = arguments.number("FRAGS")?;
            } else if arguments.takes("LEN") {
                summary.words = arguments.number::<usize>("LEN")?.max(1);
            } else if arguments.takes("SEPARATOR") {
                summary.separator = arguments.value("SEPARATOR")?.to_vec();
            } else {
                return Ok(summary);
            }
        }
    }
}

/// The terms of a query, and their stems.
#[derive(Debug)]
pub(crate) struct Sought {
    language: Language,
    forms: BTreeSet<String>,
}

impl Sought {
    pub(crate) fn new(words: Vec<String>, language: Language) -> Self {
        let stems = words.iter().filter_map(|word| language.stem(word)).collect::<Vec<_>>();
        Self { language, forms: words.into_iter().chain(stems).collect() }
    }

    /// The query term that a token matches: the token itself or its stem.
    fn form(&self, word: &str) -> Option<&str> {
        let known = |form: &str| self.forms.get(form).map(String::as_str);
        known(word).or_else(|| known(&self.language.indexed_stem(word)?))
    }
}

impl Extract {
    /// Whether texts are returned unchanged.
    pub(crate) fn is_plain(&self) -> bool {
        self.summary.is_none() && self.highlight.is_none()
    }

    /// Highlights and summarizes the value of a field.
    pub(crate) fn of(&self, name: &[u8], value: &[u8], sought: &Sought) -> Vec<u8> {
        let summary =
            self.summary.as_ref().filter(|summary| concerns(summary.fields.as_ref(), name));
        let highlight =
            self.highlight.as_ref().filter(|highlight| concerns(highlight.fields.as_ref(), name));
        let Ok(text) = std::str::from_utf8(value) else { return value.to_vec() };
        if summary.is_none() && highlight.is_none() {
            return value.to_vec();
        }
        let mut words: Vec<ShownWord<'_>> = Vec::new();
        each_word(text, |word, place| words.push((place, sought.form(word))));
        let show = |place: Range<usize>| {
            let (mut shown, mut at) = (Vec::new(), place.start);
            let within = |(word, form): &&ShownWord<'_>| {
                form.is_some() && word.start >= place.start && word.end <= place.end
            };
            for (word, _) in words.iter().filter(within) {
                let Some(highlight) = highlight else { break };
                shown.extend_from_slice(&value[at..word.start]);
                shown.extend_from_slice(&highlight.tags[0]);
                shown.extend_from_slice(&value[word.clone()]);
                shown.extend_from_slice(&highlight.tags[1]);
                at = word.end;
            }
            shown.extend_from_slice(&value[at..place.end]);
            shown
        };
        let Some(summary) = summary else { return show(0..value.len()) };
        let mut pieces = summary.pieces_of(value, &words);
        if pieces.is_empty() {
            let last = words.get(summary.words.saturating_sub(1)).or(words.last());
            pieces.extend(last.map(|(place, _)| 0..place.end));
        }
        let pieces = pieces.into_iter().map(|piece| [show(piece), summary.separator.clone()]);
        pieces.flatten().collect::<Vec<_>>().concat()
    }
}

/// The byte range of a token, and the query term that it matches.
type ShownWord<'s> = (Range<usize>, Option<&'s str>);

/// A run of query terms that are close together.
#[derive(Debug)]
struct Piece<'s> {
    place: Range<usize>,
    forms: BTreeSet<&'s str>,
    /// The index of its last token.
    last: usize,
    /// The number of its tokens that are not query terms.
    others: usize,
}

impl Summary {
    /// The fragments with the most distinct query terms, in text order and with context.
    fn pieces_of(&self, text: &[u8], words: &[ShownWord<'_>]) -> Vec<Range<usize>> {
        let mut pieces: Vec<Piece<'_>> = Vec::new();
        for (at, (place, form)) in words.iter().enumerate() {
            let Some(form) = *form else { continue };
            match pieces.last_mut().filter(|piece| at - piece.last <= APART_MAX) {
                Some(piece) => {
                    piece.forms.insert(form);
                    piece.place.end = place.end;
                    piece.others += at - piece.last - 1;
                    piece.last = at;
                }
                None => {
                    let forms = BTreeSet::from([form]);
                    pieces.push(Piece { place: place.clone(), forms, last: at, others: 0 });
                }
            }
        }
        pieces.sort_by_key(|piece| std::cmp::Reverse(piece.forms.len()));
        pieces.truncate(self.pieces);
        pieces.sort_by_key(|piece| piece.place.start);
        let ends = |at: usize| {
            let begin = if at == 0 { 0 } else { pieces[at - 1].place.end };
            let end = pieces.get(at + 1).map_or(text.len() - 1, |next| next.place.start);
            self.around(text, &pieces[at], begin..end)
        };
        (0..pieces.len()).map(ends).collect()
    }

    /// Extends a fragment with context on both sides, within bounds.
    fn around(&self, text: &[u8], piece: &Piece<'_>, bounds: Range<usize>) -> Range<usize> {
        let Range { start, end } = piece.place;
        let bytes = self.words.saturating_sub(piece.others) / 2 * WORD_BYTES;
        if self.words <= piece.others {
            return start..end;
        }
        let ends_word = |at: usize| separates(char::from(text[at])) && text[at].is_ascii();
        let mut first = start.saturating_sub(bytes).max(bounds.start);
        while first < start && !ends_word(first) {
            first += 1;
        }
        while first < start && ends_word(first) {
            first += 1;
        }
        let mut last = (end + bytes).min(bounds.end);
        while last > end && !ends_word(last) {
            last -= 1;
        }
        while last > end && ends_word(last) {
            last -= 1;
        }
        // At the end of the text there is nothing to add. Elsewhere, keep at least one separator.
        let is_whole = last < end || !text[last].is_ascii() && last == end;
        first..if is_whole { end } else { last + 1 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extracts_show_the_words_of_the_query() {
        // Tokens with the same stem match too. A summary has the fragments around them.
        let sought = Sought::new(vec!["king".to_owned()], Language::default());
        let text = b"One king. Two kings, and no queen at all in this long text.";
        let highlight = Some(Highlight { fields: None, tags: [b"[".to_vec(), b"]".to_vec()] });
        let extract = Extract { summary: None, highlight: highlight.clone() };
        let shown = extract.of(b"t", &text[..20], &sought);
        assert_eq!(shown, b"One [king]. Two [kings],");
        let summary = Summary { fields: None, pieces: 1, words: 4, separator: b"... ".to_vec() };
        let extract = Extract { summary: Some(summary), highlight };
        assert_eq!(extract.of(b"t", text, &sought), b"[king]. Two [kings], and... ");
    }
}

//! Snippets of search results: `HIGHLIGHT` puts tags around the query terms in a text, and
//! `SUMMARIZE` returns the fragments around them.
//!
//! Query terms that are close together form one fragment. Its context is the whole words within a
//! number of bytes on each side. The limits are RediSearch's, because clients compare summaries.

use std::{cmp::Reverse, collections::BTreeSet, ops::Range};

use ahash::AHashMap;

pub(crate) use super::highlight_terms::{HighlightTerms, PATTERNS_MAX};
use super::{
    chinese::is_han,
    tokenizer::{TextLanguage, is_separator},
};
use crate::search::{error::ArgumentError, query::arguments::ArgReader, schema::FieldSchema};

/// The maximum distance in tokens between two query terms of a fragment.
const GAP_TOKENS_MAX: usize = 8;
/// The approximate bytes per token.
const TOKEN_BYTES: usize = 6;

/// How the texts of results are highlighted and summarized.
#[derive(Clone, Debug, Default)]
pub(crate) struct SnippetOptions {
    pub(crate) summary: Option<SummarizeOptions>,
    pub(crate) highlight: Option<HighlightOptions>,
}

/// `HIGHLIGHT FIELDS 1 title TAGS <b> </b>`
#[derive(Clone, Debug)]
pub(crate) struct HighlightOptions {
    /// `None` means all fields.
    fields: Option<Vec<Vec<u8>>>,
    tags: [Vec<u8>; 2],
}

/// `SUMMARIZE FIELDS 1 title FRAGS 3 LEN 20 SEPARATOR ...`
#[derive(Clone, Debug)]
pub(crate) struct SummarizeOptions {
    /// `None` means all fields.
    fields: Option<Vec<Vec<u8>>>,
    fragments: usize,
    context_tokens: usize,
    separator: Vec<u8>,
}

fn fields(arguments: &mut ArgReader<'_>) -> Result<Option<Vec<Vec<u8>>>, ArgumentError> {
    if !arguments.accept("FIELDS") {
        return Ok(None);
    }
    let fields: Vec<_> = arguments.list("FIELDS")?.into_iter().map(<[u8]>::to_vec).collect();
    Ok(Some(fields).filter(|fields| !fields.is_empty()))
}

fn applies_to(fields: Option<&Vec<Vec<u8>>>, names: [&[u8]; 3]) -> bool {
    fields.is_none_or(|fields| fields.iter().any(|field| names.contains(&&field[..])))
}

impl HighlightOptions {
    pub(crate) fn parse(arguments: &mut ArgReader<'_>) -> Result<Self, ArgumentError> {
        let fields = fields(arguments)?;
        let mut tags = [b"<b>".to_vec(), b"</b>".to_vec()];
        if arguments.accept("TAGS") {
            tags = [arguments.value("TAGS")?.to_vec(), arguments.value("TAGS")?.to_vec()];
        }
        Ok(Self { fields, tags })
    }
}

impl SummarizeOptions {
    pub(crate) fn parse(arguments: &mut ArgReader<'_>) -> Result<Self, ArgumentError> {
        let mut summary = Self {
            fields: fields(arguments)?,
            fragments: 3,
            context_tokens: 20,
            separator: b"... ".to_vec(),
        };
        loop {
            if arguments.accept("FRAGS") {
                summary.fragments = arguments.number("FRAGS")?;
            } else if arguments.accept("LEN") {
                summary.context_tokens = arguments.number::<usize>("LEN")?.max(1);
            } else if arguments.accept("SEPARATOR") {
                summary.separator = arguments.value("SEPARATOR")?.to_vec();
            } else {
                return Ok(summary);
            }
        }
    }
}

impl SnippetOptions {
    /// Whether texts are returned unchanged.
    pub(crate) fn is_plain(&self) -> bool {
        self.summary.is_none() && self.highlight.is_none()
    }

    /// The fields that the options name.
    pub(crate) fn named_fields(&self) -> impl Iterator<Item = &Vec<u8>> {
        let summarized = self.summary.iter().filter_map(|summary| summary.fields.as_ref());
        let highlighted = self.highlight.iter().filter_map(|highlight| highlight.fields.as_ref());
        summarized.chain(highlighted).flatten()
    }

    /// Highlights and summarizes the value of a `TEXT` attribute (an indexed field) that is
    /// returned under `name`. `None` if it stays as it is.
    pub(crate) fn render(
        &self,
        attribute: &FieldSchema,
        name: &[u8],
        value: &[u8],
        terms: &HighlightTerms,
        language: TextLanguage,
    ) -> Option<Vec<u8>> {
        let names = [name, &attribute.name, &attribute.path];
        let summary = self.summary.as_ref().filter(|it| applies_to(it.fields.as_ref(), names));
        let highlight = self.highlight.as_ref().filter(|it| applies_to(it.fields.as_ref(), names));
        if summary.is_none() && highlight.is_none() {
            return None;
        }
        let text = std::str::from_utf8(value).ok()?;
        let tokens = match_tokens((text, language), terms, |token| {
            terms.matching_term(token, attribute, language)
        });
        let render_range = |range: Range<usize>| match highlight {
            Some(highlight) => highlight.mark(value, range, &tokens),
            None => value[range].to_vec(),
        };
        let Some(summary) = summary else { return Some(render_range(0..value.len())) };
        if tokens.iter().all(|(_, term)| term.is_none()) {
            return highlight.is_none().then(|| summary.beginning(text));
        }
        let fragments =
            summary.best_fragments((text, language), &tokens).into_iter().map(render_range);
        let fragments = fragments.map(|text| [collapse_spaces(&text), summary.separator.clone()]);
        Some(fragments.flatten().collect::<Vec<_>>().concat())
    }
}

/// The byte range of a token, and the number of the query term that it matches.
type TokenMatch = (Range<usize>, Option<usize>);

/// The tokens of a text without its stop words. Each distinct token is tested once. Matching
/// bigrams that overlap become one token.
fn match_tokens(
    (text, language): (&str, TextLanguage),
    terms: &HighlightTerms,
    matching_term: impl Fn(&str) -> Option<usize>,
) -> Vec<TokenMatch> {
    let (mut tokens, mut known) = (Vec::<TokenMatch>::new(), AHashMap::<String, _>::new());
    // `None` for a stop word.
    let mut test = |token: &str| {
        known.get(token).copied().unwrap_or_else(|| {
            let term = (!terms.is_stop_word(token)).then(|| matching_term(token));
            known.insert(token.to_owned(), term);
            term
        })
    };
    language.for_each_token(text, |token, bigram, mut range| {
        let Some(mut term) = test(token) else { return };
        if let Some(bigram) = bigram
            && let Some(found) = test(bigram).flatten()
        {
            (term, range.end) = (Some(found), range.start + bigram.len());
        }
        match tokens.last_mut() {
            Some((last, _)) if last.end > range.start => last.end = range.end,
            _ => tokens.push((range, term)),
        }
    });
    tokens
}

/// Replaces each run of whitespace with one space.
fn collapse_spaces(text: &[u8]) -> Vec<u8> {
    let mut text: Vec<u8> =
        text.iter().map(|byte| if byte.is_ascii_whitespace() { b' ' } else { *byte }).collect();
    text.dedup_by(|byte, before| *byte == b' ' && *before == b' ');
    text
}

impl HighlightOptions {
    /// A range of a text, with tags around the matching tokens.
    fn mark(&self, text: &[u8], range: Range<usize>, tokens: &[TokenMatch]) -> Vec<u8> {
        let (mut marked, mut at) = (Vec::new(), range.start);
        let first = tokens.partition_point(|(token, _)| token.start < range.start);
        let within = tokens[first..].iter().take_while(|(token, _)| token.end <= range.end);
        for (token, _) in within.filter(|(_, term)| term.is_some()) {
            for part in [&text[at..token.start], &self.tags[0], &text[token.clone()], &self.tags[1]]
            {
                marked.extend_from_slice(part);
            }
            at = token.end;
        }
        marked.extend_from_slice(&text[at..range.end]);
        marked
    }
}

/// The offsets in a range of a text at which a word starts, or else ends. The bytes on both sides
/// of an offset are in the range.
fn word_boundaries(
    (text, language): (&str, TextLanguage),
    range: Range<usize>,
    is_start: bool,
) -> impl DoubleEndedIterator<Item = usize> {
    let bytes = text.as_bytes();
    let is_word = |at: usize| !(bytes[at].is_ascii() && is_separator(char::from(bytes[at])));
    (range.start + 1..range.end).filter(move |at| {
        is_word(*at) == is_start && is_word(at - 1) != is_start
            || language.is_chinese && text.get(*at..).is_some_and(|rest| rest.starts_with(is_han))
    })
}

impl SummarizeOptions {
    /// The summary of a text without matches: its beginning, up to the last separator as in Redis.
    fn beginning(&self, text: &str) -> Vec<u8> {
        let tokens = self.context_tokens.saturating_mul(self.fragments).saturating_add(1);
        let mut len = text.len().min(tokens.saturating_mul(TOKEN_BYTES));
        while !text.is_char_boundary(len) {
            len -= 1;
        }
        let mut head = collapse_spaces(&text.as_bytes()[..len]);
        let last = head.iter().rposition(|byte| byte.is_ascii() && is_separator(char::from(*byte)));
        head.truncate(last.map_or(head.len(), |last| last + 1));
        head.trim_ascii_end().to_vec()
    }

    /// The fragments with the most distinct query terms, in text order and with context.
    fn best_fragments(
        &self,
        source: (&str, TextLanguage),
        tokens: &[TokenMatch],
    ) -> Vec<Range<usize>> {
        let text = source.0.as_bytes();
        // A fragment is a slice of `hits`, the indexes of the matching tokens.
        let hits: Vec<usize> = (0..tokens.len()).filter(|at| tokens[*at].1.is_some()).collect();
        let mut best: Vec<_> = hits.chunk_by(|hit, next| next - hit <= GAP_TOKENS_MAX).collect();
        best.sort_by_cached_key(|hits| {
            Reverse(hits.iter().map(|at| tokens[*at].1).collect::<BTreeSet<_>>().len())
        });
        best.truncate(self.fragments);
        best.sort_unstable();

        // Each gap between fragments provides the context of the two that it separates.
        let (mut ranges, mut gap_start) = (Vec::with_capacity(best.len()), 0);
        for (nth, hits) in best.iter().enumerate() {
            let (start, end) = (tokens[hits[0]].0.start, tokens[hits[hits.len() - 1]].0.end);
            let gap_end = best.get(nth + 1).map_or(text.len(), |next| tokens[next[0]].0.start + 1);
            ranges.push(self.context_bytes(hits).map_or(start..end, |bytes| {
                let before = start - bytes.min(start - gap_start)..start;
                let after = end + 1..gap_end.min(bytes.saturating_add(end + 1));
                // If no word follows, the fragment ends with one separator.
                let end = end + usize::from(text.get(end).is_some_and(u8::is_ascii));
                let first = word_boundaries(source, before, true).next();
                let last = word_boundaries(source, after, false).next_back();
                first.unwrap_or(start)..last.unwrap_or(end)
            }));
            gap_start = end;
        }
        ranges
    }

    /// The maximum context on each side of a fragment. `None` if the tokens between its hits
    /// already reach `LEN`.
    fn context_bytes(&self, hits: &[usize]) -> Option<usize> {
        let between = hits[hits.len() - 1] + 1 - hits[0] - hits.len();
        let tokens = self.context_tokens.saturating_sub(between);
        (tokens > 0).then(|| (tokens / 2).saturating_mul(TOKEN_BYTES))
    }
}

//! Snippets of search results: `HIGHLIGHT` puts tags around the query terms in a text, and
//! `SUMMARIZE` returns the fragments around them.
//!
//! Query terms that are close together form one fragment. Context is added by bytes and trimmed to
//! token boundaries, as in Redis.

use std::{collections::BTreeSet, ops::Range};

use ahash::AHashMap;

pub(crate) use super::highlight_terms::{HighlightTerms, PATTERNS_MAX};
use super::tokenizer::{TextLanguage, for_each_token, is_separator};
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
        language: Option<TextLanguage>,
    ) -> Option<Vec<u8>> {
        let names = [name, &attribute.name, &attribute.path];
        let summary = self.summary.as_ref().filter(|it| applies_to(it.fields.as_ref(), names));
        let highlight = self.highlight.as_ref().filter(|it| applies_to(it.fields.as_ref(), names));
        if summary.is_none() && highlight.is_none() {
            return None;
        }
        let text = std::str::from_utf8(value).ok()?;
        let tokens =
            match_tokens(text, terms, |token| terms.matching_term(token, attribute, language));
        let render_range = |range: Range<usize>| match highlight {
            Some(highlight) => highlight.mark(value, range, &tokens),
            None => value[range].to_vec(),
        };
        let Some(summary) = summary else { return Some(render_range(0..value.len())) };
        if tokens.iter().all(|(_, term)| term.is_none()) {
            return highlight.is_none().then(|| summary.beginning(text));
        }
        let fragments = summary.best_fragments(value, &tokens).into_iter().map(render_range);
        let fragments = fragments.map(|text| [collapse_spaces(&text), summary.separator.clone()]);
        Some(fragments.flatten().collect::<Vec<_>>().concat())
    }
}

/// The byte range of a token, and the number of the query term that it matches.
type TokenMatch = (Range<usize>, Option<usize>);

/// The tokens of a text without its stop words. Each distinct token is tested once.
fn match_tokens(
    text: &str,
    terms: &HighlightTerms,
    matching_term: impl Fn(&str) -> Option<usize>,
) -> Vec<TokenMatch> {
    let (mut tokens, mut known) = (Vec::new(), AHashMap::<String, Option<usize>>::new());
    for_each_token(text, |token, range| {
        if let Some(term) = known.get(token) {
            tokens.push((range, *term));
        } else if !terms.is_stop_word(token) {
            let term = matching_term(token);
            known.insert(token.to_owned(), term);
            tokens.push((range, term));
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

/// A run of query terms that are close together.
#[derive(Debug)]
struct TextFragment {
    range: Range<usize>,
    terms: BTreeSet<usize>,
    /// The index of its last token.
    last_token: usize,
    /// The number of its tokens that are not query terms.
    other_tokens: usize,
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
    fn best_fragments(&self, text: &[u8], tokens: &[TokenMatch]) -> Vec<Range<usize>> {
        let mut fragments: Vec<TextFragment> = Vec::new();
        for (at, (range, term)) in tokens.iter().enumerate() {
            let Some(term) = *term else { continue };
            match fragments.last_mut().filter(|fragment| at - fragment.last_token <= GAP_TOKENS_MAX)
            {
                Some(fragment) => {
                    fragment.terms.insert(term);
                    fragment.range.end = range.end;
                    fragment.other_tokens += at - fragment.last_token - 1;
                    fragment.last_token = at;
                }
                None => {
                    let terms = BTreeSet::from([term]);
                    fragments.push(TextFragment {
                        range: range.clone(),
                        terms,
                        last_token: at,
                        other_tokens: 0,
                    });
                }
            }
        }
        fragments.sort_by_key(|fragment| std::cmp::Reverse(fragment.terms.len()));
        fragments.truncate(self.fragments);
        fragments.sort_by_key(|fragment| fragment.range.start);
        let ends = |at: usize| {
            let begin = if at == 0 { 0 } else { fragments[at - 1].range.end };
            let end = fragments.get(at + 1).map_or(text.len() - 1, |next| next.range.start);
            self.with_context(text, &fragments[at], begin..end)
        };
        (0..fragments.len()).map(ends).collect()
    }

    /// Extends a fragment with context on both sides, within bounds.
    fn with_context(
        &self,
        text: &[u8],
        fragment: &TextFragment,
        bounds: Range<usize>,
    ) -> Range<usize> {
        let Range { start, end } = fragment.range;
        let tokens = self.context_tokens.saturating_sub(fragment.other_tokens) / 2;
        let bytes = tokens.min(text.len()) * TOKEN_BYTES;
        if self.context_tokens <= fragment.other_tokens {
            return start..end;
        }
        let is_separator = |at: usize| is_separator(char::from(text[at])) && text[at].is_ascii();
        let mut first = start.saturating_sub(bytes).max(bounds.start);
        while first < start && !is_separator(first) {
            first += 1;
        }
        while first < start && is_separator(first) {
            first += 1;
        }
        let mut last = (end + bytes).min(bounds.end);
        while last > end && !is_separator(last) {
            last -= 1;
        }
        while last > end && is_separator(last) {
            last -= 1;
        }
        // At the end of the text there is nothing to add. Elsewhere, keep at least one separator.
        let is_whole = last < end || !text[last].is_ascii() && last == end;
        first..if is_whole { end } else { last + 1 }
    }
}

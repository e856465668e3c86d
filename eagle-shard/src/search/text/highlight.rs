//! Snippets of search results: `HIGHLIGHT` puts tags around the query terms in a text, and
//! `SUMMARIZE` returns the fragments around them.
//!
//! Query terms that are close together form one fragment. Context is added by bytes and trimmed to
//! token boundaries, as in Redis.

use std::{collections::BTreeSet, ops::Range};

use super::tokenizer::{TextLanguage, for_each_token, is_separator};
use crate::search::{error::ArgumentError, query::arguments::ArgReader};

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
    Ok(Some(arguments.list("FIELDS")?.into_iter().map(<[u8]>::to_vec).collect()))
}

fn applies_to(fields: Option<&Vec<Vec<u8>>>, name: &[u8]) -> bool {
    fields.is_none_or(|fields| fields.iter().any(|field| *field == name))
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

/// The terms of a query, and their stems.
#[derive(Debug)]
pub(crate) struct HighlightTerms {
    language: TextLanguage,
    terms: BTreeSet<String>,
}

impl HighlightTerms {
    pub(crate) fn new(tokens: Vec<String>, language: TextLanguage) -> Self {
        let stems = tokens.iter().filter_map(|token| language.stem(token)).collect::<Vec<_>>();
        Self { language, terms: tokens.into_iter().chain(stems).collect() }
    }

    /// The query term that a token matches: the token itself or its stem.
    fn matching_term(&self, token: &str) -> Option<&str> {
        let known = |term: &str| self.terms.get(term).map(String::as_str);
        known(token).or_else(|| known(&self.language.indexed_stem(token)?))
    }
}

impl SnippetOptions {
    /// Whether texts are returned unchanged.
    pub(crate) fn is_plain(&self) -> bool {
        self.summary.is_none() && self.highlight.is_none()
    }

    /// Highlights and summarizes the value of a field.
    pub(crate) fn render(&self, name: &[u8], value: &[u8], terms: &HighlightTerms) -> Vec<u8> {
        let summary =
            self.summary.as_ref().filter(|summary| applies_to(summary.fields.as_ref(), name));
        let highlight =
            self.highlight.as_ref().filter(|highlight| applies_to(highlight.fields.as_ref(), name));
        let Ok(text) = std::str::from_utf8(value) else { return value.to_vec() };
        if summary.is_none() && highlight.is_none() {
            return value.to_vec();
        }
        let mut tokens: Vec<TokenMatch<'_>> = Vec::new();
        for_each_token(text, |token, range| tokens.push((range, terms.matching_term(token))));
        let render_range = |range: Range<usize>| {
            let (mut rendered, mut at) = (Vec::new(), range.start);
            let within = |(token, term): &&TokenMatch<'_>| {
                term.is_some() && token.start >= range.start && token.end <= range.end
            };
            for (token, _) in tokens.iter().filter(within) {
                let Some(highlight) = highlight else { break };
                rendered.extend_from_slice(&value[at..token.start]);
                rendered.extend_from_slice(&highlight.tags[0]);
                rendered.extend_from_slice(&value[token.clone()]);
                rendered.extend_from_slice(&highlight.tags[1]);
                at = token.end;
            }
            rendered.extend_from_slice(&value[at..range.end]);
            rendered
        };
        let Some(summary) = summary else { return render_range(0..value.len()) };
        let mut fragments = summary.best_fragments(value, &tokens);
        if fragments.is_empty() {
            let last = tokens.get(summary.context_tokens.saturating_sub(1)).or(tokens.last());
            fragments.extend(last.map(|(range, _)| 0..range.end));
        }
        let fragments = fragments
            .into_iter()
            .map(|fragment| [render_range(fragment), summary.separator.clone()]);
        fragments.flatten().collect::<Vec<_>>().concat()
    }
}

/// The byte range of a token, and the query term that it matches.
type TokenMatch<'s> = (Range<usize>, Option<&'s str>);

/// A run of query terms that are close together.
#[derive(Debug)]
struct TextFragment<'s> {
    range: Range<usize>,
    terms: BTreeSet<&'s str>,
    /// The index of its last token.
    last_token: usize,
    /// The number of its tokens that are not query terms.
    other_tokens: usize,
}

impl SummarizeOptions {
    /// The fragments with the most distinct query terms, in text order and with context.
    fn best_fragments(&self, text: &[u8], tokens: &[TokenMatch<'_>]) -> Vec<Range<usize>> {
        let mut fragments: Vec<TextFragment<'_>> = Vec::new();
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
        fragment: &TextFragment<'_>,
        bounds: Range<usize>,
    ) -> Range<usize> {
        let Range { start, end } = fragment.range;
        let bytes = self.context_tokens.saturating_sub(fragment.other_tokens) / 2 * TOKEN_BYTES;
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snippets_highlight_the_query_terms() {
        // Tokens with the same stem match too. A summary has the fragments around them.
        let terms = HighlightTerms::new(vec!["king".to_owned()], TextLanguage::default());
        let text = b"One king. Two kings, and no queen at all in this long text.";
        let highlight =
            Some(HighlightOptions { fields: None, tags: [b"[".to_vec(), b"]".to_vec()] });
        let snippets = SnippetOptions { summary: None, highlight: highlight.clone() };
        let rendered = snippets.render(b"t", &text[..20], &terms);
        assert_eq!(rendered, b"One [king]. Two [kings],");
        let summary = SummarizeOptions {
            fields: None,
            fragments: 1,
            context_tokens: 4,
            separator: b"... ".to_vec(),
        };
        let snippets = SnippetOptions { summary: Some(summary), highlight };
        assert_eq!(snippets.render(b"t", text, &terms), b"[king]. Two [kings], and... ");
    }
}

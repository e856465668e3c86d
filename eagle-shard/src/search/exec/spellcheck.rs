//! `FT.SPELLCHECK`: finds the query terms that are in no document, and suggests similar indexed
//! terms.
//!
//! A term's *scope* is the *attributes* (indexed fields, by position in the schema) that the query
//! restricts it to.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use eagle_resp::{Args, OwnedArgs, Protocol, Reply};

use super::{
    encoding::{WireReader, WireWriter},
    shard_request::ShardRequest,
    shard_search::work_per_slice,
};
use crate::{
    call::is_keyword,
    compact_sort::CompactSort,
    search::{
        error::{ArgumentError, CatalogError, OptionError, SearchError},
        index::{DocumentIndex, text_indexing::SHARED_FIELD_BIT},
        query::{
            arguments::ArgReader,
            ast::{FieldScope, TermPattern},
            fuzzy::{FuzzyAutomaton, SharedAutomaton},
            request::{SearchRequest, parse_dialect},
            term_scan::TermScan,
        },
        schema::catalog::IndexCatalog,
        text::tokenizer::{FIRST_PLAIN_TERM, edit_distance, fold_case, fold_text},
    },
};

/// The maximum edit distance.
const DISTANCE_MAX: usize = 4;
/// In a request to a shard, it follows a term whose suggestions come from certain attributes. Their
/// positions follow it, with two bytes each. No UTF-8 text has this byte.
const SCOPE_MARKER: u8 = 0xff;
/// The query terms that are checked together. A shard builds their automata for each response.
const GROUP_TERMS: usize = 4;

/// A spellcheck in progress.
#[derive(Debug)]
pub(super) struct SpellCheck {
    index: Vec<u8>,
    distance: usize,
    terms: Vec<TermCheck>,
    /// The position of the first of those that the shards are asked for.
    group_start: usize,
    /// The dictionaries whose words are suggested, too.
    included: BTreeSet<Vec<u8>>,
    documents: u64,
}

#[derive(Debug)]
struct TermCheck {
    term: String,
    scope: FieldScope,
    /// Some document contains the term.
    is_known: bool,
    /// Similar terms, with their document frequencies.
    similar: BTreeMap<Vec<u8>, u64>,
}

/// Restores the spelling of a Greek word, whose last letter case folding has changed.
fn with_final_sigma(term: Vec<u8>) -> Vec<u8> {
    match term.strip_suffix("σ".as_bytes()) {
        Some(start) if !start.is_empty() => [start, "ς".as_bytes()].concat(),
        _ => term,
    }
}

/// Splits a term of a request to a shard into its text and its scope.
fn split_scoped_term(term: &[u8]) -> (&[u8], Option<Vec<usize>>) {
    let Some(end) = term.iter().position(|byte| *byte == SCOPE_MARKER) else { return (term, None) };
    let positions = term[end + 1..].as_chunks().0.iter();
    (&term[..end], Some(positions.map(|bytes| usize::from(u16::from_le_bytes(*bytes))).collect()))
}

/// The number of documents that have a term in any of these attributes. `None` means all.
fn scoped_doc_freq(index: &DocumentIndex, term_id: u32, scope: Option<&[usize]>) -> u64 {
    let postings = index.terms.postings(term_id);
    let Some(scope) = scope else { return postings.len() };
    let fields = index.text_fields.iter().filter(|field| scope.contains(&field.at));
    // A posting has a bit for each text field with the term. The 8th and later ones share a bit.
    let mask = fields.fold(0, |mask, field| mask | field.bit);
    let has_term = |doc_id| {
        let mut texts = index.texts(doc_id);
        texts.any(|(field, text)| scope.contains(&field.at) && text.find(term_id).is_some())
    };
    let mut count = 0;
    postings.for_each(
        &(0..u32::MAX),
        |_| true,
        |posting| {
            count += u64::from(match posting.fields & mask {
                0 => false,
                SHARED_FIELD_BIT => has_term(posting.doc_id),
                _ => true,
            });
        },
    );
    count
}

/// A shard's response: the first index term of the next batch, the number of documents, and for
/// each query term whether the index has it, and the similar terms with their document frequencies.
pub(super) fn similar_terms(
    index: &DocumentIndex,
    distance_max: usize,
    from: &[u8],
    terms: Args<'_>,
) -> WireWriter {
    // Each term may come with and without its scope. Earlier releases send all terms at once.
    let has_automata = terms.len() <= 2 * GROUP_TERMS;
    let (work, mut stops) = (work_per_slice().div_ceil(terms.len().max(1)), Vec::new());
    let mut find_similar = |word: &[u8]| {
        let (word, mut similar) = (String::from_utf8_lossy(word).into_owned(), Vec::new());
        let build = || FuzzyAutomaton::new(&word, distance_max, &SharedAutomaton::default());
        let automaton = has_automata.then(build).flatten();
        let pattern = TermPattern::Fuzzy(word, distance_max);
        // Stems and other derived terms sort before `FIRST_PLAIN_TERM`, and are not suggested.
        let mut scan = TermScan::new(&pattern, &index.terms, from.max(FIRST_PLAIN_TERM), automaton);
        let (_, has_more) = scan.advance(&pattern, &index.terms, work, &mut |term_id| {
            similar.push(term_id);
            0
        });
        stops.extend(has_more.then_some(scan.next));
        similar
    };
    // A term that the index has needs no suggestions.
    let check = |(word, scope): (&[u8], Option<Vec<usize>>)| {
        (index.terms.term_id(word).is_none().then(|| find_similar(word)), scope)
    };
    let found: Vec<_> = terms.iter().map(split_scoped_term).map(check).collect();
    let (next, mut wire) = (stops.iter().min().map(Vec::as_slice), WireWriter::with_tag(b'='));
    wire.text(next.unwrap_or_default()).number(if from.is_empty() { index.len() } else { 0 });
    for (similar, scope) in found {
        wire.byte(u8::from(similar.is_none()));
        let mut similar = similar.unwrap_or_default();
        similar.retain(|term_id| next.is_none_or(|next| index.terms.text(*term_id) < next));
        wire.number(similar.len() as u64);
        for term_id in similar {
            wire.text(index.terms.text(term_id));
            wire.number(scoped_doc_freq(index, term_id, scope.as_deref()));
        }
    }
    wire
}

impl TermCheck {
    /// Its terms in a request to a shard. Older releases can only look up the one without a scope.
    fn requested(&self) -> impl Iterator<Item = Vec<u8>> {
        let scoped = self.scope.as_ref().map(|scope| {
            let positions = scope.iter().flat_map(|at| (*at as u16).to_le_bytes());
            self.term.bytes().chain([SCOPE_MARKER]).chain(positions).collect()
        });
        std::iter::once(self.term.clone().into_bytes()).chain(scoped)
    }
}

impl SpellCheck {
    pub(super) fn parse(args: Args<'_>, catalog: &IndexCatalog) -> Result<Self, SearchError> {
        let mut arguments = ArgReader::new(args, 1);
        let index = arguments.value("an index")?.to_vec();
        catalog.find(&index).ok_or(CatalogError::UnknownIndex)?;
        let query = arguments.value("a query")?;
        let mut search: OwnedArgs = [&b"ft.search"[..], &index, query].into_iter().collect();
        let mut spellcheck = Self {
            index,
            distance: 1,
            terms: Vec::new(),
            group_start: 0,
            included: BTreeSet::new(),
            documents: 0,
        };
        let mut excluded = BTreeSet::new();
        while let Some(term) = arguments.next() {
            if is_keyword(term, "DISTANCE") {
                spellcheck.distance = arguments.number("DISTANCE")?;
                if !(1..=DISTANCE_MAX).contains(&spellcheck.distance) {
                    return Err(OptionError::InvalidEditDistance.into());
                }
            } else if is_keyword(term, "TERMS") {
                let includes = arguments.accept("INCLUDE");
                if !includes && !arguments.accept("EXCLUDE") {
                    return Err(OptionError::MissingIncludeOrExclude.into());
                }
                let name = arguments.value("TERMS")?.to_vec();
                if catalog.dictionary(&name).is_none() {
                    return Err(CatalogError::UnknownDictionary { name }.into());
                }
                if includes { &mut spellcheck.included } else { &mut excluded }.insert(name);
            } else if is_keyword(term, "DIALECT") {
                search.push(term);
                search.push(&[b'0' + parse_dialect(&mut arguments)?]);
            } else {
                return Err(ArgumentError::Unknown { argument: term.to_vec() }.into());
            }
        }
        // `false`: as `FT.SEARCH`, not `FT.AGGREGATE`.
        let mut terms = SearchRequest::parse(search.as_args(), false, catalog)?.query.terms();
        let excluded = excluded.iter().filter_map(|name| catalog.dictionary(name)).flatten();
        let excluded: BTreeSet<Vec<u8>> = excluded.map(|word| fold_case(word)).collect();
        terms.retain(|(term, _)| !term.is_empty() && !excluded.contains(term.as_bytes()));
        terms.dedup();
        let check =
            |(term, scope)| TermCheck { term, scope, is_known: false, similar: BTreeMap::new() };
        spellcheck.terms = terms.into_iter().map(check).collect();
        Ok(spellcheck)
    }

    /// The request that compares the terms of the index from `from` on.
    pub(super) fn shard_request(&self, from: &[u8]) -> ShardRequest {
        let group = self.terms[self.group_start..].iter().take(GROUP_TERMS);
        let requested: Vec<Vec<u8>> = group.flat_map(TermCheck::requested).collect();
        ShardRequest::SimilarTerms {
            index: self.index.clone(),
            distance_max: self.distance,
            from: from.to_vec(),
            terms: Arc::new(requested.iter().map(Vec::as_slice).collect()),
        }
    }

    /// Moves on to the next query terms. Returns the first request for them, if there are any.
    pub(super) fn next_group(&mut self) -> Option<ShardRequest> {
        self.group_start += GROUP_TERMS;
        (self.group_start < self.terms.len()).then(|| self.shard_request(b""))
    }

    /// Merges a shard's response. Returns the first term that the shard has not compared yet.
    pub(super) fn merge_response<'a>(&mut self, wire: &mut WireReader<'a>) -> Option<&'a [u8]> {
        let next = wire.text().filter(|next| !next.is_empty());
        self.documents += wire.number().filter(|_| self.group_start == 0).unwrap_or(0);
        for check in self.terms[self.group_start..].iter_mut().take(GROUP_TERMS) {
            let mut similar = None;
            for _ in 0..=usize::from(check.scope.is_some()) {
                check.is_known |= wire.byte() == Some(1);
                similar = wire.list(|wire| Some((wire.text()?.to_vec(), wire.number()?)));
            }
            for (term, count) in similar.into_iter().flatten().filter(|(_, count)| *count > 0) {
                *check.similar.entry(with_final_sigma(term)).or_insert(0) += count;
            }
        }
        next
    }

    /// The suggestions for a term, most frequent first.
    fn suggestions(&self, check: &TermCheck, catalog: &IndexCatalog) -> Vec<(f64, Vec<u8>)> {
        let mut found = check.similar.clone();
        for term in self.included.iter().filter_map(|name| catalog.dictionary(name)).flatten() {
            let text = fold_text(&String::from_utf8_lossy(term));
            if edit_distance(&check.term, &text, self.distance).is_some() {
                found.entry(term.clone()).or_insert(0);
            }
        }
        let all = self.documents.max(1) as f64;
        let mut found: Vec<(f64, Vec<u8>)> =
            found.into_iter().map(|(term, count)| (count as f64 / all, term)).collect();
        found.compact_sort_by(|one, other| other.0.total_cmp(&one.0));
        found
    }

    pub(super) fn write(&self, catalog: &IndexCatalog, reply: &mut Reply<'_>) {
        let unknown: Vec<&TermCheck> = self.terms.iter().filter(|check| !check.is_known).collect();
        let is_map = reply.protocol == Protocol::Resp3;
        if is_map {
            reply.map(1);
            reply.bulk(b"results");
            reply.map(unknown.len());
        } else {
            reply.array(unknown.len());
        }
        for check in unknown {
            if !is_map {
                reply.array(3);
                reply.bulk(b"TERM");
            }
            reply.bulk(&with_final_sigma(check.term.clone().into_bytes()));
            let suggestions = self.suggestions(check, catalog);
            reply.array(suggestions.len());
            for (score, term) in suggestions {
                if is_map {
                    reply.map(1);
                    reply.bulk(&term);
                    reply.double(score);
                } else {
                    reply.array(2);
                    reply.double(score);
                    reply.bulk(&term);
                }
            }
        }
    }
}

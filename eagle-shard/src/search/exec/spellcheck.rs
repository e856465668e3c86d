//! `FT.SPELLCHECK`: finds the query terms that are in no document, and suggests similar indexed
//! terms.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use eagle_resp::{Args, OwnedArgs, Protocol, Reply};

use super::{encoding::WireReader, shard_request::ShardRequest};
use crate::{
    call::is_keyword,
    search::{
        error::{ArgumentError, CatalogError, OptionError, SearchError},
        query::{
            arguments::ArgReader,
            request::{SearchRequest, parse_dialect},
        },
        schema::catalog::IndexCatalog,
        text::tokenizer::{edit_distance, fold_case, fold_text},
    },
};

/// The maximum edit distance.
const DISTANCE_MAX: usize = 4;

/// A spellcheck in progress.
#[derive(Debug)]
pub(super) struct SpellCheck {
    index: Vec<u8>,
    distance: usize,
    terms: Vec<TermCheck>,
    /// The dictionaries whose words are suggested, too.
    included: BTreeSet<Vec<u8>>,
    documents: u64,
}

#[derive(Debug)]
struct TermCheck {
    term: String,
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

impl SpellCheck {
    pub(super) fn parse(args: Args<'_>, catalog: &IndexCatalog) -> Result<Self, SearchError> {
        let mut arguments = ArgReader::new(args, 1);
        let index = arguments.value("an index")?.to_vec();
        catalog.find(&index).ok_or(CatalogError::UnknownIndex)?;
        let query = arguments.value("a query")?;
        let mut search: OwnedArgs = [&b"ft.search"[..], &index, query].into_iter().collect();
        let mut spellcheck =
            Self { index, distance: 1, terms: Vec::new(), included: BTreeSet::new(), documents: 0 };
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
        let mut terms = SearchRequest::parse(search.as_args(), false, catalog)?.query.terms();
        let excluded = excluded.iter().filter_map(|name| catalog.dictionary(name)).flatten();
        let excluded: BTreeSet<Vec<u8>> = excluded.map(|word| fold_case(word)).collect();
        terms.retain(|term| !term.is_empty() && !excluded.contains(term.as_bytes()));
        terms.dedup();
        let check = |term| TermCheck { term, is_known: false, similar: BTreeMap::new() };
        spellcheck.terms = terms.into_iter().map(check).collect();
        Ok(spellcheck)
    }

    /// The request that compares the terms of the index from `from` on.
    pub(super) fn shard_request(&self, from: &[u8]) -> ShardRequest {
        ShardRequest::SimilarTerms {
            index: self.index.clone(),
            distance_max: self.distance,
            from: from.to_vec(),
            terms: Arc::new(self.terms.iter().map(|check| check.term.as_bytes()).collect()),
        }
    }

    /// Merges a shard's response. Returns the first term that the shard has not compared yet.
    pub(super) fn merge_response<'a>(&mut self, wire: &mut WireReader<'a>) -> Option<&'a [u8]> {
        let next = wire.text().filter(|next| !next.is_empty());
        self.documents += wire.number().unwrap_or(0);
        for check in &mut self.terms {
            check.is_known |= wire.byte() == Some(1);
            let similar = wire.list(|wire| Some((wire.text()?.to_vec(), wire.number()?)));
            for (term, count) in similar.unwrap_or_default() {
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
        found.sort_by(|one, other| other.0.total_cmp(&one.0));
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

//! `FT.SPELLCHECK`: finds the query terms that are in no document, and suggests similar indexed
//! terms.

use std::collections::BTreeMap;

use eagle_resp::{Args, OwnedArgs, Protocol, Reply};

use super::encoding::WireReader;
use crate::{
    call::is,
    search::{
        query::arguments::Arguments,
        schema::catalog::Catalog,
        text::tokenizer::{distance, words_of},
    },
};

/// The maximum edit distance.
const DISTANCE_MAX: usize = 4;

/// A spellcheck in progress.
#[derive(Debug)]
pub(super) struct Spelling {
    index: Vec<u8>,
    distance: usize,
    words: Vec<WordCheck>,
    included: Vec<Vec<u8>>,
    excluded: Vec<Vec<u8>>,
    documents: u64,
}

#[derive(Debug)]
struct WordCheck {
    word: String,
    /// Some document contains the term.
    is_known: bool,
    /// Similar terms, with their document frequencies.
    similar: BTreeMap<Vec<u8>, u64>,
}

impl Spelling {
    pub(super) fn parse(args: Args<'_>, catalog: &Catalog) -> Result<Self, String> {
        let mut arguments = Arguments::new(args, 1);
        let index = arguments.value("an index")?.to_vec();
        let definition = catalog.find(&index).ok_or("Unknown index name")?;
        let text = String::from_utf8_lossy(arguments.value("a query")?).into_owned();
        let mut words = words_of(&text);
        words.retain(|word| !definition.is_stop_word(word));
        words.dedup();
        let mut spelling = Self {
            index,
            distance: 1,
            words: words
                .into_iter()
                .map(|word| WordCheck { word, is_known: false, similar: BTreeMap::new() })
                .collect(),
            included: Vec::new(),
            excluded: Vec::new(),
            documents: 0,
        };
        while let Some(word) = arguments.next() {
            if is(word, "DISTANCE") {
                spelling.distance = arguments.number("DISTANCE")?;
                if !(1..=DISTANCE_MAX).contains(&spelling.distance) {
                    return Err("ERR invalid distance given, distance must be a natural number \
                                between 1 to 4"
                        .to_owned());
                }
            } else if is(word, "TERMS") {
                let includes = arguments.takes("INCLUDE");
                if !includes && !arguments.takes("EXCLUDE") {
                    return Err(
                        "ERR bad format, exclude/include operation was not given".to_owned()
                    );
                }
                let name = arguments.value("TERMS")?.to_vec();
                if includes { &mut spelling.included } else { &mut spelling.excluded }.push(name);
            } else if is(word, "DIALECT") {
                arguments.value("DIALECT")?;
            } else {
                return Err(format!("ERR Unknown argument `{}`", word.escape_ascii()));
            }
        }
        Ok(spelling)
    }

    /// The arguments of the shard request that compares index terms from `from` on.
    pub(super) fn question(&self, from: &[u8]) -> OwnedArgs {
        let distance = self.distance.to_string();
        let words = self.words.iter().map(|check| check.word.as_bytes());
        [&self.index[..], distance.as_bytes(), from].into_iter().chain(words).collect()
    }

    /// Merges a shard's response. Returns the first term that the shard has not compared yet.
    pub(super) fn take<'a>(&mut self, wire: &mut WireReader<'a>) -> Option<&'a [u8]> {
        let next = wire.text().filter(|next| !next.is_empty());
        self.documents += wire.number().unwrap_or(0);
        for check in &mut self.words {
            check.is_known |= wire.byte() == Some(1);
            let similar = wire.list(|wire| Some((wire.text()?.to_vec(), wire.number()?)));
            for (word, count) in similar.unwrap_or_default() {
                *check.similar.entry(word).or_insert(0) += count;
            }
        }
        next
    }

    /// The suggestions for a term, most frequent first.
    fn suggestions(&self, check: &WordCheck, catalog: &Catalog) -> Vec<(f64, Vec<u8>)> {
        let has = |names: &[Vec<u8>], word: &[u8]| {
            names
                .iter()
                .filter_map(|name| catalog.dictionary(name))
                .any(|words| words.contains(word))
        };
        let mut found = check.similar.clone();
        for word in self.included.iter().filter_map(|name| catalog.dictionary(name)).flatten() {
            let text = String::from_utf8_lossy(word);
            if distance(&check.word, &text, self.distance).is_some() {
                found.entry(word.clone()).or_insert(0);
            }
        }
        found.retain(|word, _| !has(&self.excluded, word));
        let all = self.documents.max(1) as f64;
        let mut found: Vec<(f64, Vec<u8>)> =
            found.into_iter().map(|(word, count)| (count as f64 / all, word)).collect();
        found.sort_by(|one, other| other.0.total_cmp(&one.0));
        found
    }

    pub(super) fn write(&self, catalog: &Catalog, reply: &mut Reply<'_>) {
        let unknown: Vec<&WordCheck> = self.words.iter().filter(|check| !check.is_known).collect();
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
            reply.bulk(check.word.as_bytes());
            let suggestions = self.suggestions(check, catalog);
            reply.array(suggestions.len());
            for (score, word) in suggestions {
                if is_map {
                    reply.map(1);
                    reply.bulk(&word);
                    reply.double(score);
                } else {
                    reply.array(2);
                    reply.double(score);
                    reply.bulk(&word);
                }
            }
        }
    }
}

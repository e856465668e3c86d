//! Matching and scoring. A matcher is a query compiled for one index, with terms and tags resolved
//! to IDs.
//!
//! ```text
//!  Clause ─▶ Matcher ─▶ candidates   a bitmap that is a superset of the matches
//!                    ├▶ matches      tests one document at a time
//!                    └▶ score
//! ```
//!
//! The scorers are those of RediSearch: `BM25STD`, `TFIDF` and their variants.

use std::{collections::BTreeMap, sync::Arc};

use roaring::RoaringBitmap;
use smallvec::SmallVec;

use super::{
    ast::{Clause, Criterion, Nearness, Pattern, Within},
    request::Inquiry,
    term_expansion::{Expansion, Terms},
};
use crate::{
    geo::shape::distance_m,
    search::{
        index::{
            DocumentIndex,
            column::{ColumnValues, IndexedText},
            geometry::{GeoShape, Relation},
        },
        schema::{AttributeKind, Definition},
        text::{
            phonetics::sound,
            tokenizer::{SOUND, STEM, SYNONYM, marked},
        },
        vector::distance::Vector,
    },
};

/// The maximum number of documents that a numeric range lists as candidates.
const LISTED_MAX: usize = 20_000;
/// If a query expands to more terms than this, all terms of a pattern get the same IDF. This bounds
/// the statistics that shards exchange.
pub(crate) const WEIGHED_MAX: u64 = 1000;
/// Up to this many terms, each is looked up in the document. With more, the document's terms are
/// looked up in the list.
const FEW_TERMS: usize = 16;

/// The scoring function.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Scorer {
    #[default]
    Bm25Std,
    /// Scaled to between 0 and 1.
    Bm25Tanh,
    /// Normalized so that the best result has 1.
    Bm25Norm,
    Bm25,
    TfIdf,
    TfIdfDocNorm,
    DisMax,
    DocScore,
}

const SCORERS: [(&str, Scorer); 9] = [
    ("BM25STD", Scorer::Bm25Std),
    ("BM25STD.TANH", Scorer::Bm25Tanh),
    ("BM25STD.NORM", Scorer::Bm25Norm),
    ("BM25", Scorer::Bm25),
    ("TFIDF", Scorer::TfIdf),
    ("TFIDF.DOCNORM", Scorer::TfIdfDocNorm),
    ("DISMAX", Scorer::DisMax),
    ("DOCSCORE", Scorer::DocScore),
    // It compares payloads, which no document has.
    ("HAMMING", Scorer::DocScore),
];

impl Scorer {
    pub(crate) fn named(name: &[u8]) -> Option<Self> {
        let is_it = |(known, _): &&(&str, Self)| name.eq_ignore_ascii_case(known.as_bytes());
        SCORERS.iter().find(is_it).map(|(_, scorer)| *scorer)
    }

    /// The IDF of a term that occurs in `count` of `all` documents.
    fn rarity(self, all: f64, count: f64) -> f64 {
        match self {
            Self::Bm25Std | Self::Bm25Tanh | Self::Bm25Norm => {
                (1.0 + (all - count + 0.5) / (count + 0.5)).ln()
            }
            Self::Bm25 | Self::TfIdf | Self::TfIdfDocNorm => {
                (1.0 + all / count.max(1.0)).log2().floor()
            }
            Self::DisMax | Self::DocScore => 1.0,
        }
    }
}

/// Term statistics for scoring, of one shard or of all.
#[derive(Clone, Debug, Default)]
pub(crate) struct Statistics {
    pub(crate) documents: u64,
    pub(crate) len_sum: u64,
    /// The document frequency of each term.
    pub(crate) words: BTreeMap<Vec<u8>, u64>,
    /// The query expands to too many terms to weight each one.
    pub(crate) is_crowded: bool,
}

/// A disjunction of terms.
#[derive(Debug, Default)]
struct AnyWord {
    /// Term IDs, each with its IDF.
    words: Vec<(u32, f64)>,
    /// A superset of the documents that contain any of them, if it is precomputed.
    documents: Option<RoaringBitmap>,
}

impl AnyWord {
    fn documents(&self, index: &DocumentIndex) -> RoaringBitmap {
        let union = || {
            let documents = self.words.iter().map(|(word, _)| index.words.documents(*word));
            documents.fold(RoaringBitmap::new(), |all, some| all | some)
        };
        self.documents.clone().unwrap_or_else(union)
    }

    /// The terms that occur in a text.
    fn of_text<'a>(&'a self, text: &'a IndexedText) -> SmallVec<[(u32, f64); FEW_TERMS]> {
        if self.words.len() <= FEW_TERMS.max(text.words().len()) {
            let has = |(word, _): &&(u32, f64)| !text.places(*word).is_empty();
            return self.words.iter().filter(has).copied().collect();
        }
        let known = |word: u32| {
            let at = self.words.binary_search_by_key(&word, |(known, _)| *known).ok()?;
            Some(self.words[at])
        };
        text.words().filter_map(known).collect()
    }

    fn is_in(&self, index: &DocumentIndex, number: u32) -> bool {
        if self.words.len() <= FEW_TERMS {
            return self
                .words
                .iter()
                .any(|(word, _)| index.words.documents(*word).contains(number));
        }
        let mut texts = index.columns.iter().filter_map(|column| column.text(number));
        texts.any(|text| !self.of_text(text).is_empty())
    }

    /// The terms that occur in any text of a document.
    fn of_document(&self, index: &DocumentIndex, number: u32) -> SmallVec<[(u32, f64); FEW_TERMS]> {
        let texts = index.columns.iter().filter_map(|column| column.text(number));
        let mut found: SmallVec<_> = texts.flat_map(|text| self.of_text(text)).collect();
        found.sort_unstable_by_key(|(word, _)| *word);
        found.dedup_by_key(|(word, _)| *word);
        found
    }
}

/// A query compiled for one index.
#[derive(Debug)]
pub(crate) struct Matcher {
    root: Test,
    scorer: Scorer,
    /// The average number of tokens per document.
    len_mean: f64,
}

#[derive(Debug)]
struct Test {
    kind: TestKind,
    weight: f64,
}

#[derive(Debug)]
enum TestKind {
    All,
    Nothing,
    Words(AnyWord, Within),
    /// One term of each list, close together.
    Together(Vec<AnyWord>, Within, Nearness),
    Tags(usize, Terms),
    Range(usize, [f64; 2], [bool; 2]),
    Place(usize, [f64; 2], f64),
    Shape(usize, Relation, Arc<GeoShape>),
    Missing(usize),
    Near(usize, f64, Vector, Option<Vec<u8>>),
    And(Vec<Test>),
    Or(Vec<Test>),
    Not(Box<Test>),
    Optional(Box<Test>),
}

struct Compiler<'i> {
    index: &'i DocumentIndex,
    /// The schema as the request sees it, which may have another language.
    definition: &'i Definition,
    statistics: &'i Statistics,
    expansion: &'i Expansion,
    scorer: Scorer,
}

impl Compiler<'_> {
    fn test(&self, clause: &Clause) -> Test {
        let tests = |clauses: &[Clause]| clauses.iter().map(|clause| self.test(clause)).collect();
        let is_hidden = |at: usize| !self.index.definition.attributes[at].is_indexed;
        let kind = match &clause.criterion {
            Criterion::All => TestKind::All,
            Criterion::Nothing => TestKind::Nothing,
            // A `NOINDEX` field can only be sorted by.
            Criterion::Range { attribute, .. }
            | Criterion::Place { attribute, .. }
            | Criterion::Shape { attribute, .. }
                if is_hidden(*attribute) =>
            {
                TestKind::Nothing
            }
            Criterion::Word { pattern, within } => {
                TestKind::Words(self.words(pattern, within), within.clone())
            }
            Criterion::Phrase { words, within } => {
                let exact =
                    |word: &String| self.words(&Pattern::Exact(word.clone().into_bytes()), within);
                let near = Nearness { slop: Some(0), in_order: true };
                TestKind::Together(words.iter().map(exact).collect(), within.clone(), near)
            }
            Criterion::Tags { attribute, patterns } => {
                TestKind::Tags(*attribute, self.tags(*attribute, patterns))
            }
            Criterion::Range { attribute, ends, without } => {
                TestKind::Range(*attribute, *ends, *without)
            }
            Criterion::Place { attribute, middle, radius_m } => {
                TestKind::Place(*attribute, *middle, *radius_m)
            }
            Criterion::Shape { attribute, relation, shape } => {
                TestKind::Shape(*attribute, *relation, Arc::clone(shape))
            }
            Criterion::Missing { attribute } => TestKind::Missing(*attribute),
            Criterion::Near { attribute, radius, vector, name } => {
                TestKind::Near(*attribute, *radius, vector.clone(), name.clone())
            }
            Criterion::And(clauses, nearness) => {
                let mut tests: Vec<Test> = tests(clauses);
                if *nearness != Nearness::default() {
                    tests.extend(self.together(clauses, *nearness));
                }
                TestKind::And(tests)
            }
            Criterion::Or(clauses) => TestKind::Or(tests(clauses)),
            Criterion::Not(clause) => TestKind::Not(Box::new(self.test(clause))),
            Criterion::Optional(clause) => TestKind::Optional(Box::new(self.test(clause))),
        };
        Test { kind, weight: clause.weight }
    }

    /// The proximity test for the terms of some clauses. It adds nothing to scores.
    fn together(&self, clauses: &[Clause], nearness: Nearness) -> Option<Test> {
        let word = |clause: &Clause| match &clause.criterion {
            Criterion::Word { pattern, within } => {
                Some((self.words(pattern, within), within.clone()))
            }
            _ => None,
        };
        let words: Option<Vec<_>> = clauses.iter().map(word).collect();
        let (words, within): (Vec<_>, Vec<Within>) = words?.into_iter().unzip();
        let within = within.into_iter().next()?;
        Some(Test { kind: TestKind::Together(words, within, nearness), weight: 0.0 })
    }

    /// The tags that match any of the patterns.
    fn tags(&self, attribute: usize, patterns: &[Pattern]) -> Terms {
        let mut found = Terms::default();
        let Some(tags) = self.index.tags(attribute) else { return found };
        for pattern in patterns {
            if let Pattern::Exact(text) = pattern {
                if let Some(number) = tags.number(text) {
                    found.numbers.push(number);
                    found.documents |= tags.documents(number);
                }
            } else {
                let terms = self.expansion.terms(Some(attribute), pattern);
                found.numbers.extend(terms.numbers);
                found.documents |= terms.documents;
                found.documents |= self.index.changed();
            }
        }
        found.numbers.sort_unstable();
        found.numbers.dedup();
        found
    }

    /// The terms that match a pattern within some attributes.
    fn words(&self, pattern: &Pattern, within: &Within) -> AnyWord {
        let words = &self.index.words;
        let numbers = match pattern {
            Pattern::Word(word) => self.forms(word, within),
            Pattern::Exact(text) => words.number(text).into_iter().collect(),
            pattern => {
                let Terms { numbers, documents, .. } = self.expansion.terms(None, pattern);
                let rarity = |number| match self.statistics.is_crowded {
                    true => (number, self.scorer.rarity(2.0, 1.0)),
                    false => self.weighed(number),
                };
                return AnyWord {
                    words: numbers.into_iter().map(rarity).collect(),
                    documents: Some(documents | self.index.changed()),
                };
            }
        };
        let words = numbers.into_iter().map(|number| self.weighed(number)).collect();
        AnyWord { words, documents: None }
    }

    /// A term ID with its IDF.
    fn weighed(&self, number: u32) -> (u32, f64) {
        let words = &self.index.words;
        let all = self.statistics.documents.max(1) as f64;
        let known = self.statistics.words.get(words.text(number)).copied();
        let count = known.unwrap_or_else(|| words.documents(number).len());
        (number, self.scorer.rarity(all, count as f64))
    }

    /// The IDs of a term and of its stem, phonetic and synonym variants in the index.
    fn forms(&self, word: &str, within: &Within) -> Vec<u32> {
        let mut forms = vec![word.as_bytes().to_vec()];
        if self.definition.has_stems(within.as_deref()) {
            let stem = self.definition.language.stem(word);
            let stem = stem.as_deref().unwrap_or(word).as_bytes();
            forms.extend([marked(STEM, stem), stem.to_vec()]);
        }
        forms.extend(self.definition.groups_of(word).map(|group| marked(SYNONYM, group)));
        if self.definition.has_phonetics() {
            forms.extend(sound(word).map(|sound| marked(SOUND, sound.as_bytes())));
        }
        let words = &self.index.words;
        let mut found: Vec<u32> = forms.iter().filter_map(|form| words.number(form)).collect();
        found.sort_unstable();
        found.dedup();
        found
    }
}

impl Matcher {
    pub(crate) fn new(
        inquiry: &Inquiry,
        index: &DocumentIndex,
        statistics: &Statistics,
        expansion: &Expansion,
    ) -> Self {
        let Inquiry { scorer, definition, question, .. } = inquiry;
        let compiler = Compiler { index, definition, statistics, expansion, scorer: *scorer };
        let len_mean = statistics.len_sum as f64 / statistics.documents.max(1) as f64;
        Self { root: compiler.test(&question.clause), scorer: *scorer, len_mean }
    }

    /// Whether the query has too many terms to weight each one.
    pub(crate) fn is_crowded(&self) -> bool {
        let mut words = RoaringBitmap::new();
        self.root.each_word(&mut |any| {
            for (word, _) in &any.words {
                if words.len() > WEIGHED_MAX {
                    break;
                }
                words.insert(*word);
            }
        });
        words.len() > WEIGHED_MAX
    }

    /// This shard's document frequencies of the scored terms. Omits those of patterns if there are
    /// too many.
    pub(crate) fn frequencies(&self, index: &DocumentIndex) -> Statistics {
        let (mut words, is_crowded) = (BTreeMap::new(), self.is_crowded());
        self.root.each_word(&mut |any| {
            if any.documents.is_some() && is_crowded {
                return;
            }
            for (word, _) in &any.words {
                words.insert(index.words.text(*word).to_vec(), index.words.documents(*word).len());
            }
        });
        Statistics { documents: index.len(), len_sum: index.len_sum, words, is_crowded }
    }

    /// A superset of the matching documents. `None` means all documents.
    pub(crate) fn candidates(&self, index: &DocumentIndex) -> Option<RoaringBitmap> {
        self.root.candidates(index)
    }

    pub(crate) fn matches(&self, index: &DocumentIndex, number: u32) -> bool {
        self.root.matches(index, number)
    }

    /// The cost of testing a document, in work units (comparisons of numbers).
    pub(crate) fn cost(&self, index: &DocumentIndex, number: u32) -> usize {
        self.root.cost(index, number)
    }

    /// The vector distance that the query yields under this name.
    pub(crate) fn distance(&self, index: &DocumentIndex, name: &[u8], number: u32) -> Option<f64> {
        self.root.distance(index, name, number)
    }

    pub(crate) fn score(&self, index: &DocumentIndex, number: u32) -> f64 {
        let Some(document) = index.document(number) else { return 0.0 };
        if self.scorer == Scorer::DocScore {
            return document.score;
        }
        let len = f64::from(document.len);
        let relative = if self.len_mean > 0.0 { len / self.len_mean } else { 1.0 };
        let found = Scored { matcher: self, index, number, relative };
        let score = document.score * found.score(&self.root);
        match self.scorer {
            Scorer::TfIdf => score / f64::from(document.most.max(1)),
            Scorer::TfIdfDocNorm => score / len.max(1.0),
            Scorer::Bm25Tanh => (score / 4.0).tanh(),
            _ => score,
        }
    }
}

/// A document that is being scored.
struct Scored<'m> {
    matcher: &'m Matcher,
    index: &'m DocumentIndex,
    number: u32,
    /// Its length relative to the average.
    relative: f64,
}

impl Scored<'_> {
    fn word(&self, (word, rarity): (u32, f64)) -> f64 {
        const K1: f64 = 1.2;
        let count = self.index.frequency(word, self.number);
        match self.matcher.scorer {
            Scorer::Bm25Std | Scorer::Bm25Tanh | Scorer::Bm25Norm => {
                rarity * count * (K1 + 1.0) / (count + K1 * (0.25 + 0.75 * self.relative))
            }
            Scorer::Bm25 => {
                // Redis has this constant as a 32-bit float, and client tests compare all digits.
                let k1 = f64::from(K1 as f32);
                rarity * count / (count + k1 * (0.5 + 0.5 * self.matcher.len_mean)).max(1.0)
            }
            _ => rarity * count,
        }
    }

    /// The score of the terms that the document contains. The parts are sorted, so the sum does not
    /// depend on a shard's term IDs.
    fn words(&self, any: &AnyWord) -> f64 {
        let found = any.of_document(self.index, self.number);
        let mut parts: SmallVec<[f64; FEW_TERMS]> =
            found.into_iter().map(|word| self.word(word)).collect();
        parts.sort_unstable_by(f64::total_cmp);
        parts.iter().sum()
    }

    fn score(&self, test: &Test) -> f64 {
        let is_plain = !matches!(
            self.matcher.scorer,
            Scorer::Bm25Std | Scorer::Bm25Tanh | Scorer::Bm25Norm | Scorer::Bm25
        );
        let score = match &test.kind {
            TestKind::All => 1.0,
            TestKind::Words(words, _) => self.words(words),
            TestKind::Together(parts, ..) => parts.iter().map(|words| self.words(words)).sum(),
            TestKind::And(tests) => tests.iter().map(|test| self.score(test)).sum(),
            TestKind::Or(tests) => {
                let matching = tests.iter().filter(|test| test.matches(self.index, self.number));
                let scores = matching.map(|test| self.score(test));
                match self.matcher.scorer {
                    Scorer::DisMax => scores.fold(0.0, f64::max),
                    _ => scores.sum(),
                }
            }
            TestKind::Optional(test) if test.matches(self.index, self.number) => self.score(test),
            TestKind::Not(_) | TestKind::Nothing | TestKind::Optional(_) => 0.0,
            // Numeric and tag clauses only add to the score with non-BM25 scorers.
            _ => f64::from(u8::from(is_plain)),
        };
        test.weight * score
    }
}

impl Test {
    fn each_word<'t>(&'t self, look: &mut impl FnMut(&'t AnyWord)) {
        match &self.kind {
            TestKind::Words(words, _) => look(words),
            TestKind::Together(parts, ..) => parts.iter().for_each(look),
            TestKind::And(tests) | TestKind::Or(tests) => {
                tests.iter().for_each(|test| test.each_word(look));
            }
            TestKind::Not(test) | TestKind::Optional(test) => test.each_word(look),
            _ => {}
        }
    }

    fn cost(&self, index: &DocumentIndex, number: u32) -> usize {
        match &self.kind {
            // Beyond this many, the document's own terms are looked up.
            TestKind::Words(words, _) => 4 + words.words.len().min(20 * FEW_TERMS),
            TestKind::Together(parts, ..) => 16 * parts.len(),
            TestKind::Near(_, _, vector, _) => 40 + vector.bytes() / 16,
            TestKind::Shape(at, _, shape) => {
                let own = index.columns[*at].shape(number).map_or(0, GeoShape::corners);
                // Each edge of one shape is compared with all edges of the other.
                100 + 40 * (own + shape.corners()) + 4 * own * shape.corners()
            }
            TestKind::Place(..) => 16,
            TestKind::And(tests) | TestKind::Or(tests) => {
                tests.iter().map(|test| test.cost(index, number)).sum()
            }
            TestKind::Not(test) | TestKind::Optional(test) => test.cost(index, number),
            TestKind::Tags(_, tags) => 2 + tags.numbers.len().min(FEW_TERMS),
            _ => 2,
        }
    }

    fn candidates(&self, index: &DocumentIndex) -> Option<RoaringBitmap> {
        match &self.kind {
            TestKind::All | TestKind::Not(_) | TestKind::Optional(_) => None,
            TestKind::Nothing => Some(RoaringBitmap::new()),
            TestKind::Words(words, _) => Some(words.documents(index)),
            TestKind::Together(parts, ..) => {
                parts.iter().map(|words| words.documents(index)).reduce(|all, some| all & some)
            }
            TestKind::Tags(_, tags) => Some(tags.documents.clone()),
            TestKind::Range(at, [low, high], _) => match &index.columns[*at].values {
                ColumnValues::Numeric(numbers) => numbers.between(*low, *high, LISTED_MAX),
                _ => None,
            },
            TestKind::Place(at, [_, latitude], radius_m) => match &index.columns[*at].values {
                ColumnValues::Geo(latitudes, _) => {
                    // A degree of latitude is 111 km.
                    let degrees = radius_m / 110_000.0;
                    latitudes.between(latitude - degrees, latitude + degrees, LISTED_MAX)
                }
                _ => None,
            },
            TestKind::Missing(at) => Some(&index.living - &index.columns[*at].present),
            TestKind::Near(at, ..) | TestKind::Shape(at, ..) => {
                Some(index.columns[*at].present.clone())
            }
            TestKind::And(tests) => {
                let found = tests.iter().filter_map(|test| test.candidates(index));
                found.reduce(|all, some| all & some)
            }
            TestKind::Or(tests) => {
                let add = |all, test: &Self| Some(all | test.candidates(index)?);
                tests.iter().try_fold(RoaringBitmap::new(), add)
            }
        }
    }

    fn matches(&self, index: &DocumentIndex, number: u32) -> bool {
        match &self.kind {
            TestKind::All | TestKind::Optional(_) => true,
            TestKind::Nothing => false,
            TestKind::Words(words, None) => words.is_in(index, number),
            TestKind::Words(words, Some(within)) => {
                let mut texts = within.iter().filter_map(|at| index.columns[*at].text(number));
                texts.any(|text| !words.of_text(text).is_empty())
            }
            TestKind::Together(parts, within, nearness) => {
                let is_near = |texts: &[&IndexedText]| is_near(texts, parts, *nearness);
                match within {
                    Some(within) => {
                        let mut texts =
                            within.iter().filter_map(|at| index.columns[*at].text(number));
                        texts.any(|text| is_near(&[text]))
                    }
                    None => {
                        let texts = index.columns.iter().filter_map(|column| column.text(number));
                        is_near(&texts.collect::<Vec<_>>())
                    }
                }
            }
            TestKind::Tags(at, tags) => {
                let own = index.columns[*at].tags(number);
                own.iter().any(|tag| tags.numbers.binary_search(tag).is_ok())
            }
            TestKind::Range(at, [low, high], without) => {
                let ColumnValues::Numeric(numbers) = &index.columns[*at].values else {
                    return false;
                };
                numbers.all(number).any(|known| {
                    (known > *low || known == *low && !without[0])
                        && (known < *high || known == *high && !without[1])
                })
            }
            TestKind::Place(at, middle, radius_m) => {
                let place = index.columns[*at].place(number);
                place.is_some_and(|place| distance_m(*middle, place) <= *radius_m)
            }
            TestKind::Shape(at, relation, shape) => {
                let own = index.columns[*at].shape(number);
                own.is_some_and(|own| relation.holds(own, shape))
            }
            TestKind::Missing(at) => !index.columns[*at].present.contains(number),
            TestKind::Near(at, radius, vector, _) => {
                distance(index, *at, vector, number).is_some_and(|distance| distance <= *radius)
            }
            TestKind::And(tests) => tests.iter().all(|test| test.matches(index, number)),
            TestKind::Or(tests) => tests.iter().any(|test| test.matches(index, number)),
            TestKind::Not(test) => !test.matches(index, number),
        }
    }

    fn distance(&self, index: &DocumentIndex, name: &[u8], number: u32) -> Option<f64> {
        match &self.kind {
            TestKind::Near(at, _, vector, Some(known)) if known == name => {
                distance(index, *at, vector, number)
            }
            TestKind::And(tests) | TestKind::Or(tests) => {
                tests.iter().find_map(|test| test.distance(index, name, number))
            }
            TestKind::Not(test) | TestKind::Optional(test) => test.distance(index, name, number),
            _ => None,
        }
    }
}

/// The distance between a document's vector and another.
pub(crate) fn distance(
    index: &DocumentIndex,
    at: usize,
    vector: &Vector,
    number: u32,
) -> Option<f64> {
    let AttributeKind::Vector(form) = &index.definition.attributes[at].kind else { return None };
    Some(form.distance(vector, index.columns[at].vector(number)?))
}

/// Whether the texts contain one term of each part, close enough together. The texts are treated as
/// concatenated.
fn is_near(texts: &[&IndexedText], parts: &[AnyWord], nearness: Nearness) -> bool {
    let places = |part: &AnyWord| {
        let (mut places, mut begin): (Vec<u32>, u32) = (Vec::new(), 0);
        for text in texts {
            for (word, _) in part.of_text(text) {
                places.extend(text.places(word).iter().map(|place| begin + place));
            }
            begin += text.len;
        }
        places.sort_unstable();
        places.dedup();
        places
    };
    let places: Vec<Vec<u32>> = parts.iter().map(places).collect();
    if places.iter().any(Vec::is_empty) {
        return false;
    }
    let window = (places.len() as u32).saturating_add(nearness.slop.unwrap_or(u32::MAX));
    if nearness.in_order {
        return places[0].iter().any(|first| {
            let mut last = *first;
            places[1..].iter().all(|places| {
                let next = places.iter().find(|place| **place > last);
                last = next.copied().unwrap_or(last);
                next.is_some() && last - first < window
            }) && last - first < window
        });
    }
    // Slide a window over all lists: advance its first position until it is small enough.
    let mut at = vec![0; places.len()];
    loop {
        let now = places.iter().zip(&at).map(|(places, at)| places[*at]);
        let (first, last) =
            (now.clone().min().unwrap_or_default(), now.clone().max().unwrap_or_default());
        if last - first < window {
            return true;
        }
        let next = now.clone().position(|place| place == first).unwrap_or_default();
        at[next] += 1;
        if at[next] == places[next].len() {
            return false;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_are_near_or_not() {
        // Positions: 1 sea, 2 eagle, 3 of, 4 sea. Covers ordered and unordered matches, with and
        // without slop.
        let text = IndexedText::new(vec![(0, 1), (1, 2), (2, 3), (0, 4)], 4);
        let near = |words: &[u32], slop: Option<u32>, in_order: bool| {
            let any = |word: &u32| AnyWord { words: vec![(*word, 1.0)], documents: None };
            let parts: Vec<AnyWord> = words.iter().map(any).collect();
            is_near(&[&text], &parts, Nearness { slop, in_order })
        };
        assert!(near(&[0, 1], Some(0), true) && near(&[1, 0], Some(1), true));
        assert!(!near(&[1, 0], Some(0), true) && near(&[1, 0], Some(0), false));
        assert!(!near(&[2, 1], None, true) && near(&[2, 1], None, false));
        assert!(near(&[0, 2], Some(0), false) && !near(&[0, 7], None, false));
    }
}

//! Compares searches with a plain scan, which tests and scores every document on its own. That
//! covers set operations, score bounds, column filters, and saved indexes.

use std::collections::{BTreeMap, BTreeSet};

use fastrand::Rng;
use roaring::RoaringBitmap;

use super::{SearchFixture, words};
use crate::search::{
    aggregate::row_value::RowValue,
    exec::{
        shard_request::ShardRequest,
        shard_search::{FoundDocument, HitRank, ResultSlice},
    },
    index::{DocumentIndex, inverted_index::ActiveSearches, posting_block::Posting},
    persistence::codec::{ChunkDecoder, ChunkEncoder, ChunkedPersistence},
    query::{matcher::QueryMatcher, request::SearchRequest, term_expansion::TermExpansion},
};

/// `z` shares its bit in the field masks with `y`.
const SCHEMA: &str = "SCHEMA t TEXT WEIGHT 3 b TEXT c TEXT d TEXT e TEXT f TEXT h TEXT y TEXT \
                      z TEXT WEIGHT 200 g TAG SORTABLE n NUMERIC SORTABLE p GEO s GEOSHAPE FLAT";
const KEYS: u32 = 1500;

/// The key, score and sort key of a result.
type RankedKey = (String, f64, RowValue);

/// A word whose frequency falls with its number. Some have a stem.
fn word(rng: &mut Rng) -> String {
    let number = (150_f64.powf(rng.f64()) - 1.0) as u32;
    format!("wa{number}{}", if rng.u8(..8) == 0 { "ing" } else { "" })
}

fn join(rng: &mut Rng, count: usize, between: &str, part: impl Fn(&mut Rng) -> String) -> String {
    (0..count).map(|_| part(rng)).collect::<Vec<_>>().join(between)
}

fn text(rng: &mut Rng, words_max: usize) -> String {
    let count = rng.usize(1..=words_max);
    join(rng, count, "^", word)
}

fn whole_document(rng: &mut Rng, key: u32) -> String {
    let (title, body, tag) = (text(rng, 3), text(rng, 14), rng.u8(..30));
    format!("HSET k{key} t {title} b {body} g g{tag},g{} n {}", tag % 3, rng.u8(..200))
}

/// A command that adds, changes or deletes a document, or some of its fields.
fn write_command(rng: &mut Rng) -> String {
    let key = rng.u32(..KEYS);
    match rng.u8(..12) {
        0..3 => whole_document(rng, key),
        3 => format!("HSET k{key} t {}", text(rng, 6)),
        4 => format!("HSET k{key} b {}", text(rng, 60)),
        5 => format!("HSET k{key} {} {}", ["y", "z"][rng.usize(..2)], text(rng, 3)),
        6 => format!("HSET k{key} n {} p 13,{}", rng.u8(..200), rng.u8(40..60)),
        7 => format!("HSET k{key} score 0.{} s POINT(1^{})", rng.u8(1..10), rng.u8(..9)),
        8 | 9 => format!("HDEL k{key} {}", ["t", "b", "b", "g", "n"][rng.usize(..5)]),
        _ => format!("DEL k{key}"),
    }
}

fn clause(rng: &mut Rng, depth: u8) -> String {
    let nested = |rng: &mut Rng| clause(rng, depth + 1);
    let count = rng.usize(2..4);
    match rng.u8(if depth == 0 { 3 } else { 0 }..if depth < 2 { 24 } else { 14 }) {
        0..5 => word(rng),
        5 | 6 => format!("(@{}:{})", ["t", "b", "z", "t|y"][rng.usize(..4)], word(rng)),
        7 => format!("wa{}*", rng.u8(1..12)),
        8 => format!("%{}%", word(rng)),
        9 => format!("\"{}\"", join(rng, 2, "^", word)),
        10 => format!("@g:{{g{}{}}}", rng.u8(..30), ["", "|g7", "|g2*"][rng.usize(..3)]),
        11 | 12 => format!("@n:[({}^{}]", rng.u8(..100), rng.u8(60..200)),
        13 => format!("@p:[13^50^{}^km]", rng.u16(1..900)),
        14..17 => format!("({})", join(rng, count, "|", nested)),
        17 | 18 => format!("({})", join(rng, count, "^", nested)),
        19 => format!("({})", join(rng, 6 * count, "|", |rng| clause(rng, 2))),
        20 => format!("(-{})", nested(rng)),
        21 => format!("({}^~{})", nested(rng), nested(rng)),
        22 => format!("(({})=>{{$weight:{}}})", nested(rng), ["0", "0.3", "7"][rng.usize(..3)]),
        _ => format!("(({}^{})=>{{$slop:2}})", word(rng), nested(rng)),
    }
}

fn random_search(rng: &mut Rng) -> String {
    const SCORERS: [&str; 7] =
        ["BM25", "BM25STD.TANH", "TFIDF", "TFIDF.DOCNORM", "DISMAX", "DOCSCORE", "BM25STD"];
    const ORDERS: [&str; 4] = ["n ASC", "n DESC", "g ASC", "g DESC"];
    let query = if rng.u8(..15) == 0 { "*".to_owned() } else { clause(rng, 0) };
    let (scorer, limit) = (SCORERS[rng.usize(..14).min(6)], [0, 1, 3, 10, 10, 40][rng.usize(..6)]);
    let order = ORDERS.get(rng.usize(..20)).map_or(String::new(), |by| format!(" SORTBY {by}"));
    format!("ft.search i {query} DIALECT 2 WITHSCORES SCORER {scorer} LIMIT 0 {limit}{order}")
}

fn ranked(found: FoundDocument) -> RankedKey {
    (String::from_utf8(found.key).unwrap(), found.rank.score, found.rank.sort_key)
}

/// Checks that the posting lists have exactly what the term vectors say.
fn check_postings(index: &DocumentIndex) {
    let mut expected: BTreeMap<u32, BTreeMap<u32, Posting>> = BTreeMap::new();
    for doc_id in index.docs.live.iter() {
        for (field, text) in index.texts(doc_id) {
            for term in text.terms() {
                let of_term = expected.entry(term.term_id).or_default();
                let posting =
                    of_term.entry(doc_id).or_insert(Posting { doc_id, freq: 0, fields: 0 });
                let freq = f64::from(posting.freq) + field.weigh(term, &index.terms);
                (posting.freq, posting.fields) = (freq as u8, posting.fields | field.bit);
            }
        }
    }
    assert_eq!(index.terms.len(), expected.len());
    for (term_id, expected) in expected {
        assert_eq!(index.terms.term_id(index.terms.text(term_id)), Some(term_id));
        let (list, mut found) = (index.terms.postings(term_id), Vec::new());
        list.for_each(&(0..u32::MAX), |_| true, |posting| found.push(posting));
        assert_eq!(list.len(), found.len() as u64);
        assert_eq!(found, expected.into_values().collect::<Vec<_>>());
    }
}

impl SearchFixture {
    fn with_random_documents(options: &str, rng: &mut Rng) -> Self {
        let mut fixture = Self::new(&[&format!("ft.create i {options}{SCHEMA}")]);
        for key in 0..KEYS {
            fixture.run(&whole_document(rng, key));
            fixture.end_turn(rng);
        }
        fixture
    }

    fn end_turn(&mut self, rng: &mut Rng) {
        self.shard.index_dirty_keys();
        self.now += u64::from(rng.u8(..20) == 0);
    }

    /// Executes random writes. Returns their keys.
    fn write_randomly(&mut self, count: usize, rng: &mut Rng) -> Vec<String> {
        let write = |_| {
            let command = write_command(rng);
            self.run(&command);
            self.end_turn(rng);
            command.split(' ').nth(1).unwrap().to_owned()
        };
        (0..count).map(write).collect()
    }

    fn index(&mut self) -> &mut DocumentIndex {
        &mut self.shard.search.indexes[0].index
    }

    /// The total and the results of a search, with `between` called between its slices.
    fn search_in_slices(
        &mut self,
        line: &str,
        mut between: impl FnMut(&mut Self),
    ) -> (u64, Vec<RankedKey>) {
        let args = words(&format!("#search find {line}"));
        let mut request = ShardRequest::decode(args.as_args(), self.shard.catalog()).expect(line);
        let mut found = Vec::new();
        loop {
            let response = self.shard.handle_search_request(&request);
            if response == b"." {
                continue;
            }
            let slice = ResultSlice::read(&response[1..]).expect(line);
            found.extend(slice.results.into_iter().map(ranked));
            if slice.continuation_id == 0 {
                return (slice.total, found);
            }
            between(self);
            request = ShardRequest::NextSlice(slice.continuation_id);
        }
    }

    fn plain_scan(&mut self, line: &str) -> (u64, Vec<RankedKey>) {
        let request = SearchRequest::parse(words(line).as_args(), false, self.shard.catalog());
        let (request, index) = (request.expect(line), &*self.index());
        let mut expansion = TermExpansion::new(&request.query, index);
        expansion.advance(index, usize::MAX);
        let matcher = QueryMatcher::new(&request, index, None, &expansion).without_union_indexes();
        let sorted_by = request.sort_by.as_ref();
        let sorted_by = sorted_by.and_then(|(name, _)| index.definition.attribute_index(name));
        let matches = index.docs.live.iter().filter(|doc_id| matcher.matches(index, *doc_id));
        let result = |doc_id| FoundDocument {
            key: index.key(doc_id).unwrap().to_vec(),
            rank: HitRank {
                score: matcher.score(index, doc_id),
                distance: 0.0,
                sort_key: sorted_by.and_then(|at| index.sort_value(at, doc_id)).unwrap_or_default(),
                indexed_at_ms: index.docs.indexed_at_ms(doc_id),
            },
            payload: RowValue::Null,
            fields: Default::default(),
            explanation: RowValue::Null,
            unloaded: None,
            shard: crate::search::ShardAddress::local(0),
        };
        let mut all: Vec<FoundDocument> = matches.map(result).collect();
        all.sort_by(|one, other| one.compare(other, request.order()));
        (all.len() as u64, all.into_iter().take(request.result_limit()).map(ranked).collect())
    }

    fn compare_with_scan(&mut self, count: usize, rng: &mut Rng) {
        check_postings(self.index());
        for line in std::iter::repeat_with(|| random_search(rng)).take(count) {
            assert_eq!(self.search_in_slices(&line, |_| {}), self.plain_scan(&line), "{line}");
        }
    }
}

fn seeded_rng() -> Rng {
    let seed = crate::tests::seed();
    Rng::with_seed(seed)
}

#[test]
#[ignore = "slow"]
fn searches_give_the_results_of_a_plain_scan() {
    // Totals, order and all bits of the scores are equal, while documents come, change and go.
    let mut rng = seeded_rng();
    for options in ["", "SCORE_FIELD score "] {
        let mut fixture = SearchFixture::with_random_documents(options, &mut rng);
        for _ in 0..3 {
            fixture.compare_with_scan(30, &mut rng);
            fixture.write_randomly(700, &mut rng);
        }
        for key in 0..KEYS {
            fixture.run(&format!("DEL k{key}"));
        }
        fixture.compare_with_scan(3, &mut rng);
        assert_eq!(fixture.shard.search.bytes(), 0);
    }
}

#[test]
fn writes_between_slices_affect_only_their_own_documents() {
    // Each other document is found once if it matches. Some searches miss too many changes to list.
    let mut rng = seeded_rng();
    let mut fixture = SearchFixture::with_random_documents("", &mut rng);
    for round in 0..30 {
        let line = format!("ft.search i {} DIALECT 2 NOCONTENT LIMIT 0 9999", clause(&mut rng, 0));
        fixture.search_in_slices("ft.search i * LIMIT 0 0", |_| {});
        let (expected, mut written, mut slices) = (fixture.plain_scan(&line), BTreeSet::new(), 0);
        let found = fixture.search_in_slices(&line, |fixture| {
            slices += 1;
            let count = if slices > 3 { 0 } else { [20, 90][round % 2] };
            written.extend(fixture.write_randomly(count, &mut rng));
        });
        let [found, expected] = [found, expected].map(|(_, results)| {
            let mut keys: Vec<String> = results.into_iter().map(|(key, ..)| key).collect();
            keys.retain(|key| !written.contains(key));
            keys.sort_unstable();
            keys
        });
        assert_eq!(found, expected, "{line}");
    }
}

#[test]
fn a_loaded_index_equals_the_saved_one() {
    // It is saved at rest and while documents change. Those are dropped and indexed again.
    let mut rng = seeded_rng();
    let mut fixture = SearchFixture::with_random_documents("SCORE_FIELD score ", &mut rng);
    fixture.write_randomly(500, &mut rng);
    for writes_per_chunk in [0, 25] {
        let (mut cursor, mut chunks) = (Default::default(), Vec::new());
        let (mut changed, mut keys) = (RoaringBitmap::new(), BTreeSet::new());
        // A save counts as a search, so that term IDs are not reused.
        let start = words("#search count ft.search i wa1");
        let start = ShardRequest::decode(start.as_args(), fixture.shard.catalog()).unwrap();
        while fixture.shard.handle_search_request(&start) == b"." {}
        let mut has_more = true;
        while has_more {
            let mut chunk = ChunkEncoder::default();
            has_more = fixture.index().save_chunk(&mut cursor, &mut chunk);
            chunks.push(chunk);
            let before = fixture.index().doc_change_count();
            keys.extend(fixture.write_randomly(writes_per_chunk, &mut rng));
            changed.extend(fixture.index().docs_changed_since(before).unwrap());
        }
        fixture.shard.search.tasks.clear();
        fixture.index().set_active_searches(ActiveSearches::default());
        let mut loaded = DocumentIndex::new(fixture.index().definition.clone());
        for chunk in &chunks {
            loaded.load_chunk(&mut ChunkDecoder::new(chunk.as_bytes()), &changed).unwrap();
        }
        loaded.finish_load(&changed).unwrap();
        let lines: Vec<String> = (0..12).map(|_| random_search(&mut rng)).collect();
        // Documents that are indexed again lose their age, which only breaks ties.
        let ranks = |fixture: &mut SearchFixture| -> Vec<_> {
            let of_line = |line: &String| {
                let (total, found) = fixture.search_in_slices(line, |_| {});
                let is_sorted = line.contains("SORTBY");
                let rank = |(_, score, key)| if is_sorted { key } else { RowValue::Number(score) };
                (total, found.into_iter().map(rank).collect::<Vec<_>>())
            };
            lines.iter().map(of_line).collect()
        };
        let expected = ranks(&mut fixture);
        *fixture.index() = loaded;
        for key in keys {
            fixture.run(&format!("RENAME {key} other"));
            fixture.run(&format!("RENAME other {key}"));
        }
        assert_eq!(ranks(&mut fixture), expected);
        fixture.write_randomly(200, &mut rng);
        fixture.compare_with_scan(10, &mut rng);
    }
}

#[test]
fn a_long_union_takes_slices_in_proportion_to_its_length() {
    // Slices have bounded work, so their number shows the cost without a clock.
    let mut fixture = SearchFixture::new(&["ft.create i SCHEMA t TEXT g TAG"]);
    for number in 0..2000 {
        fixture.run(&format!("HSET k{number} t w{number}^x g g{number}"));
    }
    let alternatives: [fn(u32) -> String; 3] =
        [|at| format!("w{at}"), |at| format!("\"w{at}^x\""), |at| format!("(x^@g:{{g{at}}})")];
    for alternative in alternatives {
        let [few, many] = [200, 2000].map(|count| {
            let query = (0..count).map(alternative).collect::<Vec<_>>().join("|");
            let (line, mut slices) = (format!("ft.search i {query} DIALECT 2"), 1);
            assert_eq!(fixture.search_in_slices(&line, |_| slices += 1).0, u64::from(count));
            slices
        });
        assert!(many <= 20 * few, "{few} and {many} slices for {}", alternative(0));
    }
}

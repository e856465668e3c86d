//! Tests of scores, their explanations and profiles. The expected values follow from the formulas
//! of RediSearch 8.4.

use fastrand::Rng;

use super::SearchFixture;
use crate::search::aggregate::tests::ShardSet;

/// The lengths are 12, 13 and 2, because a word of the title counts 5 times.
const BIRDS: [&str; 4] = [
    "ft.create i SCHEMA title TEXT WEIGHT 5 body TEXT g TAG n NUMERIC",
    "HSET a title red^kite body hunts^mice g prey,rare n 1",
    "HSET b title red^owl body big^brown^kite g prey n 2",
    "HSET c body owl^owlet g night n 3",
];

fn bm25(idf: f64, freq: f64, len: f64) -> f64 {
    idf * freq * 2.2 / (freq + 1.2 * (0.25 + 0.75 * len / 9.0))
}

/// The IDF of `BM25STD` for a term in this many of the 3 documents.
fn idf(count: f64) -> f64 {
    (1.0 + (3.5 - count) / (count + 0.5)).ln()
}

impl SearchFixture {
    fn check_scores(&mut self, query: &str, expected: &[(&str, f64)]) {
        let reply = self.plain(&format!("FT.SEARCH i {query} NOCONTENT WITHSCORES DIALECT 2"));
        let words: Vec<&str> = reply.split(' ').skip(1).collect();
        assert_eq!(words.len(), 2 * expected.len(), "{query}: {reply}");
        for (found, (key, score)) in words.chunks(2).zip(expected) {
            let error = found[1].parse::<f64>().expect(query) - score;
            assert!(found[0] == *key && error.abs() < 1e-6, "{query}: {reply}, not {expected:?}");
        }
    }
}

#[test]
fn words_tags_and_wildcards_have_bm25_scores() {
    // Weights count in frequencies and lengths. A pattern counts once, and a range not at all.
    let mut fixture = SearchFixture::new(&BIRDS);
    let (rare, common) = (idf(1.0), idf(2.0));
    let kite = [("a", bm25(common, 5.0, 12.0)), ("b", bm25(common, 1.0, 13.0))];
    fixture.check_scores("kite", &kite);
    fixture.check_scores("kite^@n:[0^9]", &kite);
    let tanh = kite.map(|(key, score)| (key, (score / 20.0).tanh()));
    fixture.check_scores("kite SCORER BM25STD.TANH BM25STD_TANH_FACTOR 20", &tanh);
    let all = [("c", 2.0), ("a", 12.0), ("b", 13.0)].map(|(key, len)| (key, bm25(1.0, 1.0, len)));
    fixture.check_scores("*", &all);
    let both = bm25(common, 1.0, 12.0) + bm25(rare, 1.0, 12.0);
    fixture.check_scores("@g:{prey|rare}", &[("a", both), ("b", bm25(common, 1.0, 13.0))]);
    fixture.check_scores("ow*", &[("c", bm25(rare, 1.0, 2.0)), ("b", bm25(common, 5.0, 13.0))]);
}

#[test]
fn a_bm25_score_has_all_digits_of_redis() {
    // Its IDF is computed with 32 bits.
    let mut fixture = SearchFixture::new(&["ft.create i SCHEMA t TEXT", "HSET a t kite"]);
    assert_eq!(fixture.plain("FT.AGGREGATE i kite ADDSCORES"), ":1 __score 0.287682102254");
}

#[test]
fn tfidf_divides_by_the_distance_of_the_words() {
    // Both IDFs are 1. In `b` the words are 4 positions apart, and a word of the title is the most
    // frequent.
    let mut fixture = SearchFixture::new(&BIRDS);
    fixture.check_scores("red^kite SCORER TFIDF", &[("a", 10.0 / 5.0), ("b", 6.0 / 5.0 / 4.0)]);
    let by_length = [("a", 10.0 / 12.0), ("b", 6.0 / 13.0 / 4.0)];
    fixture.check_scores("red^kite SCORER TFIDF.DOCNORM", &by_length);
    let [once, often] = [1.0, 5.0].map(|freq| freq / (freq + 1.2 * 5.0));
    fixture
        .check_scores("red^kite SCORER BM25", &[("a", 2.0 * often), ("b", (often + once) / 4.0)]);
}

#[test]
fn dismax_takes_the_best_alternative_and_no_document_score() {
    // A stem has a fifth of its field's weight.
    let mut fixture = SearchFixture::new(&[
        "ft.create i SCORE 0.5 SCHEMA t TEXT WEIGHT 10",
        "HSET a t kites^owl^owl",
    ]);
    fixture.check_scores("kites|owl SCORER DISMAX", &[("a", 20.0)]);
    fixture.check_scores("kite SCORER DISMAX", &[("a", 2.0)]);
}

#[test]
fn an_index_may_ignore_frequencies_and_fields() {
    // `NOFREQS` counts each term once, and with `NOFIELDS` a term matches in any field.
    let mut fixture = SearchFixture::new(&[
        "ft.create i NOFREQS NOFIELDS SCHEMA t TEXT u TEXT",
        "HSET a t owl^owl^owl",
    ]);
    fixture.check_scores("@u:owl SCORER DISMAX", &[("a", 1.0)]);
}

#[test]
fn an_explanation_shows_each_part_of_a_score() {
    // The tree follows the query.
    let mut fixture = SearchFixture::new(&BIRDS);
    let mut explain = |query: &str| {
        fixture.plain(&format!("FT.SEARCH i {query} NOCONTENT WITHSCORES EXPLAINSCORE INKEYS 1 b"))
    };
    assert_eq!(
        explain("red^kite SCORER TFIDF"),
        ":1 b 0.3 Final TFIDF : words TFIDF 6.00 * document score 1.00 / norm 5 / slop 4 \
         (Weight 1.00 * total children TFIDF 6.00) (TFIDF 5.00 = Weight 1.00 * TF 5 * IDF 1.00) \
         (TFIDF 1.00 = Weight 1.00 * TF 1 * IDF 1.00)"
    );
    let tag = explain("@g:{prey}^@n:[0^9]");
    let expected = "Final BM25 : words BM25 0.40 * document score 1.00 (Weight 1.00 * children \
                    BM25 0.40) prey: (0.40 = Weight 1.00 * IDF 0.47 * (F 1.00 * (k1 1.2 + 1)) / \
                    (F 1.00 + k1 1.2 * (1 - b 0.75 + b 0.75 * Doc Len 13 / Average Doc Len \
                    9.00))) Irrelevant token -> score is 0";
    assert!(tag.ends_with(expected), "{tag}");
    assert_eq!(explain("red SCORER DOCSCORE"), ":1 b 1 Document's score is 1.00");
}

/// The same random documents on one shard and on three.
fn shard_sets(rng: &mut Rng) -> [ShardSet; 2] {
    let create = "ft.create i SCHEMA t TEXT WEIGHT 2 b TEXT g TAG n NUMERIC";
    let mut sets = [1, 3].map(|count| ShardSet::new(count, create));
    for number in 0..400 {
        let mut text = |words_max| {
            let words = (0..rng.usize(1..words_max)).map(|_| format!("w{}", rng.u8(..30)));
            words.collect::<Vec<_>>().join("~")
        };
        let line =
            format!("HSET k{number} t {} b {} g g{} n {number}", text(3), text(20), number % 7);
        sets.iter_mut().for_each(|set| set.write(number, &line));
    }
    sets
}

#[test]
fn scores_do_not_depend_on_the_number_of_shards() {
    // Nor do the results, although each shard skips the scores that an earlier one has beaten.
    let mut rng = Rng::with_seed(1);
    let mut sets = shard_sets(&mut rng);
    for scorer in ["BM25STD", "BM25", "TFIDF", "DISMAX"] {
        for query in
            ["*", "w1", "w2|w3", "w4~w5", "w1*", "%w7%", "@g:{g1}", "w6|@g:{g2|g3}", "@n:[5~99]"]
        {
            let (offset, count) = (rng.u8(..4), rng.u8(1..12));
            let options = format!("NOCONTENT WITHSCORES SCORER {scorer} LIMIT {offset} {count}");
            let line = format!("FT.SEARCH i {query} {options}");
            assert_eq!(sets[0].run(&line), sets[1].run(&line), "{line}");
        }
    }
}

#[test]
fn a_profile_counts_the_matches_of_each_clause() {
    // Each count is the total of a search for that clause alone, also where documents are tested.
    for mut set in shard_sets(&mut Rng::with_seed(2)) {
        let query = "(w1|\"w2~w3\")~(-@g:{g1})~@n:[0~199]";
        let clauses =
            [query, "w1|\"w2~w3\"", "w1", "\"w2~w3\"", "-@g:{g1}", "@g:{g1}", "@n:[0~199]"];
        let expected = clauses.map(|clause| set.run(&format!("FT.SEARCH i {clause} LIMIT 0 0")));
        for (kind, options) in [("SEARCH", "NOCONTENT"), ("AGGREGATE", "GROUPBY 0 REDUCE COUNT 0")]
        {
            let reply = set.run(&format!("FT.PROFILE i {kind} QUERY {query} {options}"));
            let counts =
                reply.split("Counter ").skip(1).filter_map(|rest| rest.split([' ', ']']).next());
            assert_eq!(
                counts.map(|count| format!("[{count}]")).collect::<Vec<_>>(),
                expected,
                "{reply}"
            );
        }
    }
}

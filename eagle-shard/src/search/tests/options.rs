//! Tests that options and settings are obeyed or refused, and the fields of replies.

use super::{BOOKS, SearchFixture, words};
use crate::search::{query::request::SearchRequest, schema::FieldType};

const HATS: [&str; 4] = [
    "ft.create i SCHEMA t TEXT n NUMERIC v VECTOR FLAT 6 TYPE INT8 DIM 2 DISTANCE_METRIC L2",
    "HSET a t straw^hat n 9 v aa",
    "HSET b t felt^hat n 10 v ab",
    "HSET c t cap n 100 v ac",
];

#[test]
fn options_without_an_effect_are_refused() {
    // So are names that the index does not have.
    let mut fixture = SearchFixture::new(&HATS);
    let vector = "v VECTOR FLAT 8 TYPE INT8 DIM 2 DISTANCE_METRIC L2";
    for (line, error) in [
        ("FT.SEARCH i * SORTBY m", "Property `m` not loaded nor in schema"),
        ("FT.SEARCH i * SORTBY n SORTBY t", "Multiple SORTBY"),
        ("FT.SEARCH i * SORTBY n DESC ASC", "Unknown argument `ASC`"),
        ("FT.SEARCH i * LIMIT 5 0", "must be 0"),
        ("FT.SEARCH i * RETURN 2 t AS", "accompanied with NAME"),
        ("FT.SEARCH i * SCORER HAMMING", "SCORER HAMMING is not supported"),
        ("FT.SEARCH i * FORMAT EXPAND", "FORMAT EXPAND is not supported"),
        ("FT.SEARCH i * EXPANDER mine", "EXPANDER mine is not supported"),
        ("FT.SEARCH i * DIALECT", "Need an argument for DIALECT"),
        ("FT.SEARCH i $p PARAMS 4 p a p b", "Duplicate parameter `p`"),
        ("FT.SPELLCHECK i hut DIALECT 5", "DIALECT requires"),
        ("FT.SPELLCHECK i hut TERMS INCLUDE none", "Dict does not exist"),
        ("ft.config|set SET DEFAULT_SCORER best", "Invalid DEFAULT_SCORER"),
        ("ft.create j INDEXALL maybe SCHEMA t TEXT", "INDEXALL"),
        ("ft.create j SCHEMA t TEXT PHONETIC soundex", "PHONETIC"),
        ("ft.alter i SCHEMA ADD u TEXT PHONETIC soundex", "PHONETIC"),
        (&format!("ft.create j SCHEMA {vector} EF_RUNTIM 5"), "EF_RUNTIM"),
        (&format!("ft.create j SCHEMA {vector} BLOCK_SIZE big"), "BLOCK_SIZE"),
    ] {
        let reply = fixture.run(line);
        assert!(reply.contains("ERR") && reply.contains(error), "{line}: {reply}");
    }
}

#[test]
fn stored_definitions_keep_their_invalid_options() {
    // Earlier releases accepted them, and such an index can still be altered.
    let mut fixture = SearchFixture::new(&[]);
    assert_eq!(fixture.define("ft._createifnx i SCHEMA t TEXT PHONETIC soundex"), Ok(0));
    assert_eq!(fixture.define("ft.alter i SCHEMA ADD n NUMERIC"), Ok(0));
}

#[test]
fn settings_apply_to_searches() {
    // Each changes the reply to the same request.
    for (setting, options, before, after) in [
        ("MINPREFIX 3", "ea*|kin* SORTBY price", ":3 book:1 book:2 book:3", ":2 book:2 book:3"),
        ("MINPREFIX 3", "@kind:{*an|wat*} SORTBY price", ":2 book:1 book:3", ":1 book:1"),
        ("MAXSEARCHRESULTS 1", "* SORTBY price", ":3 book:1 book:2 book:3", ":3 book:1"),
        ("MAXSEARCHRESULTS 2", "* SORTBY price LIMIT 1 2", ":3 book:2 book:3", ":3 book:2"),
        ("MAXSEARCHRESULTS 2", "sea LIMIT 0 3", ":1 book:1", "-ERR LIMIT exceeds maximum of 2"),
        ("MAXSEARCHRESULTS 2", "sea LIMIT 3 1", ":1", "-ERR OFFSET exceeds maximum of 2"),
        (
            "MAXSEARCHRESULTS -1",
            "sea LIMIT 2000000 1",
            "-ERR OFFSET exceeds maximum of 1000000",
            ":1",
        ),
    ] {
        let mut fixture = SearchFixture::new(&BOOKS);
        let line = format!("FT.SEARCH i {options} NOCONTENT");
        assert_eq!(fixture.plain(&line), before, "{options}");
        assert_eq!(fixture.run(&format!("ft.config|set SET {setting}")), "0");
        assert_eq!(fixture.plain(&line), after, "{setting}: {options}");
    }
    let mut fixture = SearchFixture::new(&BOOKS);
    fixture.run("ft.config|set SET DEFAULT_SCORER docscore");
    assert_eq!(fixture.plain("FT.SEARCH i sea NOCONTENT WITHSCORES"), ":1 book:1 1");
}

#[test]
fn an_attribute_turns_phonetic_matching_off() {
    // It applies to all terms of a group.
    let mut fixture = SearchFixture::new(&[
        "ft.create i SCHEMA t TEXT PHONETIC dm:en",
        "HSET a t Filip",
        "HSET b t Philip",
    ]);
    assert_eq!(fixture.keys("@t:filip=>{$phonetic:true}"), ":2 a b");
    assert_eq!(fixture.keys("@t:filip=>{$phonetic:false}"), ":1 a");
    assert_eq!(fixture.keys("(filip|ida)=>{$phonetic:false}"), ":1 a");
}

#[test]
fn an_expander_selects_one_kind_of_variants() {
    // The documents have the stem, the sound and a synonym of the term.
    let mut fixture = SearchFixture::new(&[
        "ft.create i SCHEMA t TEXT PHONETIC dm:en",
        "ft.synupdate i g phone mobile",
        "HSET a t phones",
        "HSET b t fone",
        "HSET c t mobile",
    ]);
    for (expander, found) in
        [("DEFAULT", ":3 a b c"), ("SBSTEM", ":1 a"), ("PHONETIC", ":1 b"), ("SYNONYM", ":1 c")]
    {
        assert_eq!(fixture.keys(&format!("phone SCORER DOCSCORE EXPANDER {expander}")), found);
    }
}

#[test]
fn alter_can_skip_the_existing_documents() {
    // They get the attribute when they are written, or with the next scan.
    let mut fixture =
        SearchFixture::new(&["ft.create i SCHEMA t TEXT", "HSET a g x", "HSET b g x"]);
    assert_eq!(fixture.keys("*"), ":2 a b");
    fixture.run("ft.alter i SKIPINITIALSCAN SCHEMA ADD g TAG");
    assert_eq!(fixture.keys("@g:{x}"), ":0");
    fixture.run("HSET a t sea");
    assert_eq!(fixture.keys("@g:{x}"), ":1 a");
    fixture.run("ft.alter i SCHEMA ADD n NUMERIC");
    assert_eq!(fixture.keys("@g:{x}"), ":2 b a");
}

#[test]
fn slop_applies_to_each_intersection_without_its_own() {
    // The words of the document are in the other order, with one between them.
    let mut fixture = SearchFixture::new(&["ft.create i SCHEMA t TEXT", "HSET a t sea^grey^eagle"]);
    for (query, found) in [
        ("(eagle^sea)|hawk SLOP 0", ":0"),
        ("(eagle^sea)|hawk SLOP 1", ":1 a"),
        ("(eagle^sea)|hawk INORDER", ":0"),
        ("(eagle^sea)=>{$inorder:false} INORDER", ":1 a"),
        ("(eagle^sea)=>{$slop:1} SLOP 0", ":1 a"),
    ] {
        assert_eq!(fixture.keys(query), found, "{query}");
    }
}

#[test]
fn counts_and_zero_neighbors_are_accepted() {
    // The total is exact either way.
    let mut fixture = SearchFixture::new(&HATS);
    assert_eq!(fixture.keys("hat WITHCOUNT SORTBY n"), ":2 a b");
    assert_eq!(fixture.keys("hat SORTBY n DESC WITHOUTCOUNT"), ":2 b a");
    assert_eq!(fixture.keys("*=>[KNN^0^@v^$q] PARAMS 2 q aa"), ":0");
}

#[test]
fn tuning_options_reach_the_graph_search() {
    // `EPSILON` widens the search but not the result. `SVS-VAMANA` has other names for the rest.
    let mut fixture = SearchFixture::new(&[
        "ft.create i SCHEMA v VECTOR SVS-VAMANA 12 TYPE INT8 DIM 2 DISTANCE_METRIC L2 EPSILON 0.5 \
         GRAPH_MAX_DEGREE 40 SEARCH_WINDOW_SIZE 30",
        "HSET a v aa",
        "HSET b v ad",
    ]);
    let parse = |query: &str| {
        let args = words(&format!("FT.SEARCH i {query} PARAMS 2 q aa"));
        SearchRequest::parse(args.as_args(), false, fixture.shard.catalog()).unwrap()
    };
    let radius = |query| parse(query).query.vector_range().map(|(_, radius, _)| radius);
    assert_eq!(radius("@v:[VECTOR_RANGE^8^$q]"), Some(12.0));
    assert_eq!(radius("@v:[VECTOR_RANGE^8^$q]=>{$epsilon:2}"), Some(24.0));
    let request = parse("*=>[KNN^1^@v^$q^SEARCH_WINDOW_SIZE^50]");
    assert_eq!(request.query.knn.as_ref().and_then(|knn| knn.ef_runtime), Some(50));
    let FieldType::Vector(params) = &request.definition.attributes[0].kind else { panic!() };
    assert_eq!(params.hnsw, [20, 200, 30]);
    assert_eq!(fixture.keys("@v:[VECTOR_RANGE^8^$q] PARAMS 2 q aa"), ":1 a");
}

#[test]
fn a_schema_may_have_128_texts() {
    // More need `MAXTEXTFIELDS`.
    let schema = |count| (0..count).map(|at| format!("t{at} TEXT")).collect::<Vec<_>>().join(" ");
    let mut fixture = SearchFixture::new(&["HSET a t127 sea t63 eagle"]);
    assert!(fixture.run(&format!("ft.create i SCHEMA {}", schema(129))).contains("limited to 128"));
    assert_eq!(fixture.run(&format!("ft.create i SCHEMA {}", schema(128))), "0");
    assert_eq!(fixture.keys("@t127:sea"), ":1 a");
    assert_eq!(fixture.keys("@t63|t31:sea"), ":0");
}

#[test]
fn results_have_the_fields_of_redis() {
    // The fields that configure a document are hidden, and the attribute of `SORTBY` comes first.
    let mut fixture = SearchFixture::new(&[
        "ft.create i PAYLOAD_FIELD p SCORE_FIELD s LANGUAGE_FIELD l SCHEMA t TEXT n NUMERIC",
        "HSET a t plum p blob s 1 l german n 3",
    ]);
    for (options, expected) in [
        ("", ":1 a t plum n 3"),
        (" WITHPAYLOADS", ":1 a blob t plum n 3"),
        (" SORTBY n", ":1 a n 3 t plum"),
        (" RETURN 4 __key AS id p", ":1 a id a p blob"),
    ] {
        assert_eq!(fixture.plain(&format!("FT.SEARCH i *{options}")), expected, "{options}");
    }
}

#[test]
fn info_lists_the_definition_in_the_order_of_redis() {
    // go-redis reads the score as the third entry.
    for (options, expected) in [
        ("", "p: default_score 1 indexes_all false default_language english attributes"),
        (
            " LANGUAGE german SCORE_FIELD s INDEXALL ENABLE",
            "p: default_language german default_score 1 score_field s indexes_all true attributes",
        ),
    ] {
        let create = format!("ft.create i PREFIX 1 p:{options} SCHEMA t TEXT NOSTEM SORTABLE");
        let reply = SearchFixture::new(&[&create]).plain("FT.INFO i");
        assert!(reply.contains(expected) && reply.contains("+SORTABLE +NOSTEM"), "{reply}");
    }
}

#[test]
fn spellcheck_reads_its_text_as_a_query() {
    // Names of fields, tags and prefixes are not checked, nor words of an excluded dictionary.
    let mut fixture = SearchFixture::new(&[
        "ft.create i SCHEMA dish TEXT kind TAG note TEXT",
        "HSET a dish ramen^ΜΕΖΕΣ",
        "ft.dictadd brands Raman",
    ]);
    for (options, expected) in [
        ("@dish:ramem^@kind:{soup}^nood*", "TERM ramem 1 ramen"),
        ("@note:ramem", "TERM ramem"),
        ("@note:ramen", ""),
        ("raman", "TERM raman 1 ramen"),
        ("raman TERMS EXCLUDE brands", ""),
        ("roman TERMS EXCLUDE brands TERMS INCLUDE brands", "TERM roman 0 Raman"),
        ("μεζος", "TERM μεζος 1 μεζες"),
    ] {
        assert_eq!(fixture.plain(&format!("FT.SPELLCHECK i {options}")), expected, "{options}");
    }
}

#[test]
fn the_total_of_a_hybrid_search_counts_the_rows_after_its_stages() {
    // As in an aggregation, a `LIMIT` does not reduce it.
    let mut fixture = SearchFixture::new(&HATS);
    for (stages, total) in
        [("LIMIT 0 1", 3), ("FILTER @n>9 LIMIT 0 1", 2), ("GROUPBY 0 REDUCE COUNT 0", 1)]
    {
        let reply = fixture.plain(&format!("FT.HYBRID i SEARCH hat VSIM @v aa LOAD 1 @n {stages}"));
        assert!(reply.starts_with(&format!("total_results :{total} ")), "{stages}: {reply}");
    }
}

#[test]
fn hybrid_search_obeys_its_options() {
    // Keys and scores get their names, numbers sort as numbers, and the window limits neighbors.
    let mut fixture = SearchFixture::new(&HATS);
    for (options, expected) in [
        ("KNN 2 K 1 LOAD 3 @__key AS id", "id a"),
        ("KNN 2 K 1 COMBINE RRF 2 CONSTANT 1 YIELD_SCORE_AS both", "__key a both 1"),
        ("KNN 2 K 1 COMBINE RRF 2 CONSTANT 1 LOAD 3 @__score AS s", "s 1"),
        ("KNN 2 K 3 COMBINE RRF 2 WINDOW 2 LOAD 1 @__key", "__key a __key b"),
        ("LOAD 1 @n SORTBY 2 @n DESC", "n 100 n 10 n 9"),
        ("KNN 2 K 1 FILTER 3 cap POLICY ADHOC LOAD 1 @n SORTBY 1 @n", "n 9 n 100"),
        ("RANGE 4 RADIUS 1 EPSILON 0.1 LOAD 1 @n", "n 9 n 10"),
    ] {
        let reply = fixture.plain(&format!("FT.HYBRID i SEARCH straw VSIM @v aa {options}"));
        assert!(reply.contains(&format!(" results {expected} warnings")), "{options}: {reply}");
    }
    for (options, error) in [
        ("KNN 4 K 1 RADIUS 2", "Unknown argument `RADIUS` in KNN"),
        ("KNN 4 K 1 K 2", "Duplicate K argument"),
        ("KNN 2 EF_RUNTIME 5", "K is expected"),
        ("RANGE 2 RADIUS x", "Invalid value for RADIUS"),
        ("FILTER 3 cap POLICY FAST", "Invalid value for POLICY"),
        ("COMBINE RRF 2 ALPHA 1", "Unknown argument `ALPHA` in RRF"),
        ("COMBINE RRF 2 WINDOW 0", "Invalid value for WINDOW"),
        ("DIALECT 1", "DIALECT 1 is not supported"),
        ("WITHCURSOR", "Unknown argument"),
        ("SORTBY 1 @nosuch", "nosuch"),
    ] {
        let reply = fixture.run(&format!("FT.HYBRID i SEARCH straw VSIM @v aa {options}"));
        assert!(reply.starts_with("-ERR") && reply.contains(error), "{options}: {reply}");
    }
}

#[test]
fn info_has_the_last_failure_of_the_index_and_of_each_field() {
    // With the key and the reason.
    let mut fixture = SearchFixture::new(&[
        "ft.create i SCHEMA n NUMERIC p GEO t TEXT",
        "HSET a n many",
        "HSET b p 200,1",
        "HSET c n few",
        "HSET d n 1 t sea^owl^sea",
    ]);
    let info = fixture.plain("FT.INFO i");
    let errors = |count: u8, reason: &str, key: &str| {
        format!(
            "Index Errors indexing failures :{count} last indexing error {reason} last indexing \
             error key {key}"
        )
    };
    for expected in [
        format!("{} field statistics", errors(3, "Invalid numeric value: 'few'", "c")),
        format!("attribute n {}", errors(2, "Invalid numeric value: 'few'", "c")),
        format!("attribute p {}", errors(1, "Invalid geo coordinates: 200.000000, 1.000000", "b")),
        format!("attribute t {}", errors(0, "N/A", "N/A")),
        "num_records :3".to_owned(),
    ] {
        assert!(info.contains(&expected), "{expected}: {info}");
    }
}

#[test]
fn a_descending_sort_reverses_ties_too() {
    // Sort keys are compared with full case folding. Documents without one stay last.
    let mut fixture = SearchFixture::new(&[
        "ft.create i SCHEMA t TEXT SORTABLE",
        "HSET a t Maße",
        "HSET b t masse",
        "HSET c t mast",
        "HSET d other 1",
        "HSET e other 1",
    ]);
    assert_eq!(fixture.keys("* SORTBY t ASC"), ":5 a b c d e");
    assert_eq!(fixture.keys("* SORTBY t DESC"), ":5 c b a e d");
}

#[test]
fn the_names_of_expired_documents_count_as_memory_until_they_are_deleted() {
    // The index is built after the expiry, so it holds nothing else.
    let key = "k".repeat(200);
    let mut fixture = SearchFixture::new(&[&format!("HSET {key} t x"), &format!("EXPIRE {key} 1")]);
    fixture.now += 2_000;
    fixture.run("ft.create i SCHEMA t TAG");
    assert_eq!(fixture.keys("*"), ":0");
    let bytes = fixture.shard.search.bytes();
    fixture.run(&format!("DEL {key}"));
    fixture.shard.index_at_turn_end();
    assert!(fixture.shard.search.bytes() + key.len() <= bytes);
}

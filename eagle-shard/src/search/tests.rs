//! End-to-end tests of search on one shard, from the command to its reply.

mod chinese;
mod dialects;
mod fast_paths;
mod json_values;
mod options;
mod pages;
mod patterns;
mod scores;
mod snippets;
mod vectors;

use std::collections::BTreeMap;

use eagle_resp::{OwnedArgs, Protocol, Reply};

use super::exec::{
    coordinator::{SearchCoordinator, SearchStep},
    participants::{ReceivedResponse, SearchTargets},
    shard_request::ShardRequest,
    shard_search::ResultSlice,
};
use crate::{
    call::{Call, DbId, UnixMs},
    command::{
        all_commands,
        lookup::SpecLookup,
        request_check::{self, ResolvedCommand},
    },
    shard::{Shard, ShardConfig},
    spec::SearchKind,
};

/// Splits a line into arguments. `^` stands for a space within one.
fn words(line: &str) -> OwnedArgs {
    let words: Vec<String> = line.split(' ').map(|word| word.replace('^', " ")).collect();
    words.iter().map(|word| word.as_bytes()).collect()
}

/// A shard with index definitions, and a clock.
pub(super) struct SearchFixture {
    pub(super) shard: Shard,
    commands: SpecLookup,
    pub(super) now: u64,
}

impl SearchFixture {
    /// A shard that has executed these commands, including index definitions.
    pub(super) fn new(lines: &[&str]) -> Self {
        let config = ShardConfig { extent_size: 256 << 10, ..ShardConfig::default() };
        let (shard, commands) = (Shard::new(config).unwrap(), SpecLookup::new(all_commands()));
        let mut fixture = Self { shard, commands, now: 1_000_000 };
        for line in lines {
            fixture.run(line);
        }
        fixture
    }

    fn define(&mut self, line: &str) -> Result<i64, String> {
        let args: OwnedArgs = line.split(' ').map(str::as_bytes).collect();
        let (catalog, number) = self.shard.catalog().with_command(args.as_args())?;
        self.shard.set_catalog(&catalog.into(), false);
        Ok(number)
    }

    fn request(&mut self, args: &OwnedArgs, protocol: Protocol) -> String {
        let args = args.as_args();
        let ResolvedCommand::Known(spec) = request_check::resolve_command(&self.commands, args)
        else {
            panic!("no command: {args:?}")
        };
        let mut out = Vec::new();
        let (db, now) = (DbId(0), UnixMs(self.now));
        let reply = Reply::new(&mut out, protocol);
        self.shard.execute(&mut Call {
            spec,
            args,
            db,
            now,
            first_key_hash: None,
            sources: &[],
            reply,
        });
        String::from_utf8_lossy(&out).replace("\r\n", " ").trim_end().to_owned()
    }

    /// Executes a line, and returns the reply.
    pub(super) fn run(&mut self, line: &str) -> String {
        if ["ft.create", "ft.alter", "ft.synupdate", "ft.aliasadd", "ft.dictadd", "ft.config"]
            .iter()
            .any(|name| line.starts_with(name))
        {
            return self.define(line).map_or_else(|line| line, |number| number.to_string());
        }
        self.request(&words(line), Protocol::Resp2)
    }

    /// The words of a reply, without the lengths of its strings and arrays.
    fn plain(&mut self, line: &str) -> String {
        let is_length = |word: &&str| {
            word.strip_prefix(['*', '$']).is_some_and(|len| len.parse::<u32>().is_ok())
        };
        self.run(line).split(' ').filter(|word| !is_length(word)).collect::<Vec<_>>().join(" ")
    }

    /// The match count of a query, followed by its keys in order.
    fn keys(&mut self, query: &str) -> String {
        let reply = self.run(&format!("FT.SEARCH i {query} NOCONTENT LIMIT 0 1000"));
        reply.split(' ').filter(|word| !word.starts_with(['*', '$'])).collect::<Vec<_>>().join(" ")
    }
}

const BOOKS: [&str; 6] = [
    "ft.create i PREFIX 1 book: SCHEMA title TEXT WEIGHT 5 body TEXT kind TAG SORTABLE price \
     NUMERIC SORTABLE at GEO gone TAG INDEXMISSING",
    "HSET book:1 title The^Sea^Eagle body birds^of^the^sea kind bird,water price 10 at 13.4,52.5",
    "HSET book:2 title Eagles body a^book^about^eagles^and^kings kind bird price 20 gone x",
    "HSET book:3 title The^King body he^reigned^and^was^king kind man price 30 at 2.3,48.8",
    "HSET shelf:1 title Eagle",
    "SET book:4 eagle",
];

#[test]
fn queries_match_the_expected_documents() {
    // Covers all field types, stemming, and all operators.
    let mut fixture = SearchFixture::new(&BOOKS);
    for (query, found) in [
        ("*", ":3 book:3 book:2 book:1"),
        ("eagle", ":2 book:1 book:2"),
        ("eagle VERBATIM", ":1 book:1"),
        ("@body:eagle", ":1 book:2"),
        ("\"sea^eagle\"", ":1 book:1"),
        ("\"eagle^sea\"", ":0"),
        ("sea^-eagles", ":0"),
        ("king^-eagle", ":1 book:3"),
        ("(sea|king)", ":3 book:3 book:1 book:2"),
        ("ea*", ":2 book:2 book:1"),
        ("*agles", ":1 book:2"),
        ("%eagel%", ":0"),
        ("%%eagel%%", ":2 book:2 book:1"),
        ("@kind:{bird}", ":2 book:2 book:1"),
        ("@kind:{WAT*|man}", ":2 book:3 book:1"),
        ("@price:[10^(20]", ":1 book:1"),
        ("@price>=20", ":2 book:2 book:3"),
        ("@at:[13^52^100^km]", ":1 book:1"),
        ("ismissing(@gone)", ":2 book:1 book:3"),
        ("-@kind:{bird}", ":1 book:3"),
        ("* FILTER price (10 inf SORTBY price DESC", ":2 book:3 book:2"),
        ("* GEOFILTER at 2 48 200 km", ":1 book:3"),
        ("* INKEYS 2 book:3 book:9", ":1 book:3"),
        ("eagle INFIELDS 1 body", ":1 book:2"),
        ("the", ":0"),
        ("* SORTBY kind ASC", ":3 book:2 book:1 book:3"),
    ] {
        assert_eq!(fixture.keys(query), found, "{query}");
    }
    assert_eq!(fixture.run("FT.SEARCH nosuch *"), "-ERR nosuch: no such index");
}

#[test]
fn terms_match_by_phonetics_and_synonyms() {
    // They apply if the schema enables them and the query is not verbatim. Synonyms apply to later
    // writes, and without `SKIPINITIALSCAN` to all documents.
    let mut fixture = SearchFixture::new(&[
        "ft.create i SCHEMA t TEXT PHONETIC dm:en note TEXT INDEXEMPTY",
        "HSET a t Jon",
        "HSET b t John note ^",
        "HSET c t child",
        "HSET e note ",
    ]);
    assert_eq!(fixture.keys("Jon"), ":2 a b");
    assert_eq!(fixture.keys("Jon VERBATIM"), ":1 a");
    fixture.run("ft.synupdate i g SKIPINITIALSCAN boy child");
    fixture.run("HSET d t child");
    assert_eq!(fixture.keys("boy"), ":1 d");
    fixture.run("HSET c t a^child");
    assert_eq!(fixture.keys("boy"), ":2 c d");
    fixture.run("HSET f t offspring");
    fixture.run("ft.synupdate i g offspring");
    assert_eq!(fixture.keys("boy"), ":3 c d f");
    assert_eq!(fixture.keys("@note:''"), ":1 e");
    assert_eq!(fixture.keys("-@note:''"), ":5 a b c d f");
}

#[test]
fn nostem_fields_keep_phonetics_and_synonyms() {
    // `NOSTEM` only disables stemming.
    let mut fixture = SearchFixture::new(&[
        "ft.create i SCHEMA t TEXT NOSTEM PHONETIC dm:en",
        "ft.synupdate i g boy child",
        "HSET a t Jon",
        "HSET b t John",
        "HSET c t child",
        "HSET d t kings",
    ]);
    for (query, found) in [
        ("@t:Jon", ":2 a b"),
        ("@t:Jon VERBATIM", ":1 a"),
        ("@t:boy", ":1 c"),
        ("@t:king", ":0"),
        ("@t:kings", ":1 d"),
    ] {
        assert_eq!(fixture.keys(query), found, "{query}");
    }
}

#[test]
fn info_reports_vector_memory() {
    // Two vectors of 8 bytes each in nodes of 44 bytes, and a document without one.
    let mut fixture = SearchFixture::new(&[
        "ft.create i SCHEMA t TEXT v VECTOR FLAT 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2",
        "HSET a t sea",
        "HSET b v 12345678",
        "HSET c v 12345678",
    ]);
    let reply = fixture.run("FT.INFO i");
    let size = reply.split("vector_index_sz_mb ").nth(1).and_then(|rest| rest.split(' ').nth(1));
    let size = size.and_then(|size| size.parse::<f64>().ok());
    assert_eq!(size.map(|size| (size * 1024.0 * 1024.0).round()), Some(104.0), "{reply}");
}

#[test]
fn the_best_suggestions_are_found_at_any_position() {
    // They sort after very many others with the same prefix. Each is returned once, although
    // several fuzzy prefixes match it.
    let mut fixture = SearchFixture::new(&[]);
    let suggestions: Vec<Vec<u8>> = (0..51_000)
        .map(|number| [format!("a{number:05}\0\0").as_bytes(), &1.0_f64.to_le_bytes()].concat())
        .collect();
    for some in suggestions.chunks(1000) {
        let pairs = some.iter().flat_map(|suggestion| [&b"0"[..], suggestion]);
        let line = [&b"ZADD"[..], b"key"].into_iter().chain(pairs).collect();
        fixture.request(&line, Protocol::Resp2);
    }
    fixture.run("FT.SUGADD key az 9");
    fixture.run("FT.SUGADD key axe 8");
    assert_eq!(fixture.run("FT.SUGGET key a MAX 2"), "*2 $2 az $3 axe");
    assert_eq!(fixture.run("FT.SUGGET key ax FUZZY MAX 3"), "*3 $3 axe $2 az $6 a00000");
}

#[test]
fn an_index_reflects_each_change() {
    // Fields are set, incremented and deleted. Keys are renamed, copied, expired, replaced and
    // flushed.
    let mut fixture = SearchFixture::new(&BOOKS);
    for (command, query, found) in [
        ("HSET book:1 title Ships", "eagle", ":1 book:2"),
        ("HINCRBY book:1 price 15", "@price:[25^25]", ":1 book:1"),
        ("HDEL book:2 title body", "eagle", ":0"),
        ("RENAME shelf:1 book:5", "eagle", ":1 book:5"),
        ("COPY book:5 book:6", "eagle", ":2 book:5 book:6"),
        ("RENAME book:5 shelf:1", "eagle", ":1 book:6"),
        ("SET book:6 string", "eagle", ":0"),
        ("HSET book:3 price much", "*", ":2 book:2 book:1"),
        ("HSET book:3 price 3", "*", ":3 book:2 book:1 book:3"),
        ("PEXPIRE book:1 1000", "*", ":3 book:2 book:1 book:3"),
        ("HPEXPIRE book:2 500 FIELDS 1 kind", "@kind:{bird}", ":2 book:2 book:1"),
        ("DEL nothing", "@kind:{bird}", ":1 book:1"),
        ("DEL nothing", "*", ":2 book:2 book:3"),
        ("MOVE book:2 1", "*", ":1 book:3"),
    ] {
        fixture.run(command);
        fixture.now += if command == "DEL nothing" { 600 } else { 0 };
        assert_eq!(fixture.keys(query), found, "{command}, {query}");
    }
    fixture.run("FLUSHALL");
    assert_eq!(fixture.run("FT._LIST"), "*0");
    assert!(fixture.shard.index_at_turn_end() && fixture.shard.search.bytes() == 0);
}

#[test]
fn documents_are_found_by_their_paths() {
    // Arrays hold several tags, texts or vector components. Hashes with the same prefix are not
    // indexed.
    let mut fixture = SearchFixture::new(&[
        "JSON.SET book:1 $ {\"t\":\"Eagles\",\"k\":[\"a,b\",\"c\"],\"n\":5,\"v\":[1,0],\"o\":{\"x\":\"sea\"}}",
        "ft.create i ON JSON PREFIX 1 book: SCHEMA $.t AS title TEXT $.k AS kind TAG $.n AS n \
         NUMERIC SORTABLE $.o.x AS x TAG $.v AS v VECTOR FLAT 6 TYPE FLOAT32 DIM 2 \
         DISTANCE_METRIC L2",
        "JSON.SET book:2 $ {\"t\":\"A^king\",\"k\":\"c\",\"n\":1.5,\"v\":[0,1]}",
        "HSET book:3 t eagle",
    ]);
    for (command, query, found) in [
        ("", "eagle", ":1 book:1"),
        ("", "@title:'eagle'", ":1 book:1"),
        ("", "@title:'*agl*'", ":1 book:1"),
        ("", "@title:'sea'", ":0"),
        ("", "@kind:{c}", ":2 book:1 book:2"),
        ("", "@kind:{a\\,b}", ":1 book:1"),
        ("", "@x:{sea}", ":1 book:1"),
        ("", "* SORTBY n ASC", ":2 book:2 book:1"),
        ("JSON.NUMINCRBY book:2 $.n 10", "@n:[11^12]", ":1 book:2"),
        ("JSON.ARRAPPEND book:1 $.k \"d\"", "@kind:{d}", ":1 book:1"),
        ("JSON.SET book:1 $.n [7,70]", "@n:[69^71]", ":1 book:1"),
        ("JSON.SET book:1 $.n 7", "@n:[69^71]", ":0"),
        ("JSON.DEL book:1 $.t", "eagle", ":0"),
        ("JSON.SET book:1 $.v [1,2,3]", "*", ":1 book:2"),
        ("DEL book:2", "*", ":0"),
    ] {
        if !command.is_empty() {
            fixture.run(command);
        }
        assert_eq!(fixture.keys(query), found, "{command}, {query}");
    }
    fixture.run("JSON.SET book:4 $ {\"t\":\"x\",\"n\":2.50}");
    assert_eq!(
        fixture.run("FT.SEARCH i x RETURN 4 $.n title AS name"),
        "*3 :1 $6 book:4 *4 $3 $.n $3 2.5 $4 name $1 x"
    );
    assert_eq!(fixture.run("FT.SEARCH i x"), "*3 :1 $6 book:4 *2 $1 $ $17 {\"t\":\"x\",\"n\":2.5}");
}

#[test]
fn existing_keys_are_indexed() {
    // The first search waits for the build. Adding an attribute reindexes all keys.
    let mut lines = BOOKS;
    lines.rotate_left(1);
    let mut fixture = SearchFixture::new(&lines);
    assert!(fixture.run("FT.INFO i").contains("indexing :1"));
    assert_eq!(fixture.keys("eagle"), ":2 book:1 book:2");
    assert_eq!(fixture.run("ft.alter i SCHEMA ADD kind AS sort TEXT"), "0");
    assert_eq!(fixture.keys("@sort:man"), ":1 book:3");
    assert!(fixture.run("FT.INFO i").contains("num_docs :3"));
}

#[test]
fn replies_have_the_redisearch_format() {
    // Fields, scores and sort keys in RESP2; a map in RESP3.
    let mut fixture = SearchFixture::new(&BOOKS);
    let reply = fixture.run("FT.SEARCH i @price:[10^10] RETURN 3 title AS name");
    assert_eq!(reply, "*3 :1 $6 book:1 *2 $4 name $13 The Sea Eagle");
    let reply = fixture.run("FT.SEARCH i * SORTBY price DESC WITHSORTKEYS NOCONTENT LIMIT 0 1");
    assert_eq!(reply, "*3 :3 $6 book:3 $3 #30");
    let reply = fixture.run("FT.SEARCH i @price:[30^30] WITHSCORES NOCONTENT SCORER TFIDF");
    assert_eq!(reply, "*3 :1 $6 book:3 $19 0.16666666666666666");
    let words = ["FT.SEARCH", "i", "@price:[30 30]", "NOCONTENT"];
    let words = words.iter().map(|word| word.as_bytes()).collect();
    assert_eq!(
        fixture.request(&words, Protocol::Resp3),
        "%5 $10 attributes *0 $7 warning *0 $13 total_results :1 $6 format $6 STRING $7 results *1 \
         %2 $2 id $6 book:3 $6 values *0"
    );
    assert_eq!(fixture.run("FT.TAGVALS i kind"), "*3 $4 bird $3 man $5 water");
    let reply = fixture.run("FT.SEARCH i sea RETURN 1 title HIGHLIGHT TAGS [ ]");
    assert!(reply.ends_with("The [Sea] Eagle"), "{reply}");
}

#[test]
fn noindex_fields_match_nothing() {
    // Results can still be sorted by them.
    let mut fixture = SearchFixture::new(&[
        "ft.create i SCHEMA n NUMERIC SORTABLE NOINDEX m NUMERIC",
        "HSET a n 2 m 1",
        "HSET b n 1 m 1",
    ]);
    assert_eq!(fixture.keys("@n:[0^9]"), ":0");
    assert_eq!(fixture.keys("@m:[0^9] SORTBY n ASC"), ":2 b a");
}

#[test]
fn a_query_has_a_language_of_its_own() {
    // Query terms are stemmed in that language, whatever the language of the documents.
    let mut fixture = SearchFixture::new(&[
        "ft.create i LANGUAGE german SCHEMA t TEXT",
        "HSET a t Die^Kinder^spielen",
    ]);
    assert_eq!(fixture.keys("Kindern LANGUAGE german"), ":1 a");
    assert_eq!(fixture.keys("Kindern LANGUAGE english"), ":0");
}

#[test]
fn rows_are_grouped_and_sorted() {
    // Covers fields that only the pipeline names, and reading through a cursor.
    let mut fixture = SearchFixture::new(&BOOKS);
    let reply = fixture.run(
        "FT.AGGREGATE i * GROUPBY 1 @kind REDUCE COUNT 0 AS n REDUCE SUM 1 @price SORTBY 2 @kind \
         DESC LIMIT 0 1",
    );
    assert_eq!(reply, "*2 :3 *6 $4 kind $3 man $1 n $1 1 $25 __generated_aliassumprice $2 30");
    let reply = fixture.run("FT.AGGREGATE i @price<25 LOAD 1 @__key WITHCURSOR COUNT 1");
    let cursor = reply.rsplit(':').next().unwrap().to_owned();
    assert!(reply.starts_with("*2 *2 :2 *2 $5 __key $6 book:1 :"), "{reply}");
    let reply = fixture.run(&format!("FT.CURSOR READ i {cursor}"));
    assert_eq!(reply, "*2 *2 :1 *2 $5 __key $6 book:2 :0");
    assert!(fixture.run(&format!("FT.CURSOR DEL i {cursor}")).starts_with("-ERR"));
}

#[test]
fn the_nearest_vectors_are_found() {
    // KNN with a filter and ordered by distance, and a range query.
    let mut fixture = SearchFixture::new(&[
        "ft.create i SCHEMA v VECTOR HNSW 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2 kind TAG",
    ]);
    let blob = |x: f32, y: f32| [x.to_le_bytes(), y.to_le_bytes()].concat();
    for (key, x, kind) in
        [("a", 1.0, "odd"), ("b", 2.0, "even"), ("c", 3.0, "odd"), ("d", 4.0, "even")]
    {
        let v = blob(x, 0.0);
        let words: [&[u8]; 6] = [b"HSET", key.as_bytes(), b"v", &v, b"kind", kind.as_bytes()];
        fixture.request(&words.into_iter().collect(), Protocol::Resp2);
    }
    let mut find = |query: &str, rest: &str| {
        let v = blob(0.0, 0.0);
        let mut words: Vec<&[u8]> =
            vec![b"FT.SEARCH", b"i", query.as_bytes(), b"PARAMS", b"2", b"v", &v];
        words.extend(rest.split(' ').map(str::as_bytes));
        fixture.request(&words.into_iter().collect(), Protocol::Resp2)
    };
    assert_eq!(
        find("*=>[KNN 2 @v $v]", "RETURN 1 __v_score"),
        "*5 :2 $1 a *2 $9 __v_score $1 1 $1 b *2 $9 __v_score $1 4"
    );
    assert_eq!(
        find("@kind:{even}=>[KNN 9 @v $v AS far]", "NOCONTENT SORTBY far DESC"),
        "*3 :2 $1 d $1 b"
    );
    assert_eq!(
        find(
            "@v:[VECTOR_RANGE 9 $v]=>{$yield_distance_as: far}",
            "SORTBY far RETURN 1 far LIMIT 2 1"
        ),
        "*3 :3 $1 c *2 $3 far $1 9"
    );
}

#[test]
fn hybrid_search_fuses_text_and_vector_results() {
    // Documents that match both come first. Covers RRF and linear fusion, loaded fields and a
    // vector filter. A vector is two letters here.
    let mut fixture = SearchFixture::new(&[
        "ft.create i SCHEMA t TEXT n NUMERIC v VECTOR FLAT 6 TYPE INT8 DIM 2 DISTANCE_METRIC L2",
        "HSET a t sea n 1 v aa",
        "HSET b t eagle n 2 v ab",
        "HSET c t sea^eagle n 3 v zz",
        "HSET d t king n 4 v ac",
    ]);
    for (options, found) in [
        ("LOAD 1 @__key LIMIT 0 1", "b"),
        ("KNN 2 K 1 LOAD 1 @__key", "a b c"),
        ("KNN 2 K 1 FILTER @n:[4^4] LOAD 1 @__key", "b d c"),
        ("RANGE 2 RADIUS 1 COMBINE LINEAR 4 ALPHA 0 BETA 1 LOAD 1 @__key", "a b c"),
        ("RANGE 2 RADIUS 1 FILTER @n:[1^1]|@n:[4^4] LOAD 1 @__key", "a b c"),
        ("KNN 2 K 1 LOAD 1 @n SORTBY 2 @n DESC", "3 2 1"),
    ] {
        let reply = fixture.run(&format!("FT.HYBRID i SEARCH eagle VSIM @v aa {options}"));
        let rows = reply.split("$7 results ").nth(1).and_then(|rest| rest.split(" $8").next());
        let words = rows.unwrap_or_else(|| panic!("{reply}")).split(' ');
        let words: Vec<&str> =
            words.filter(|word| !word.starts_with(['*', '$', '_']) && *word != "n").collect();
        assert_eq!(words.join(" "), found, "{options}: {reply}");
    }
    let reply = fixture.run("FT.HYBRID i SEARCH eagle VSIM @t aa");
    assert_eq!(reply, "-ERR Expected a VECTOR field: t");
}

#[test]
fn a_hybrid_search_takes_ten_vectors_of_any_field() {
    // The field name may contain special characters of the query language.
    let mut fixture = SearchFixture::new(&[
        "ft.create i SCHEMA v-1 VECTOR FLAT 6 TYPE INT8 DIM 2 DISTANCE_METRIC L2",
    ]);
    for letter in 'a'..='z' {
        fixture.run(&format!("HSET {letter} v-1 a{letter}"));
    }
    for (options, total) in [("LIMIT 0 1", 10), ("KNN 2 K 15", 15), ("RANGE 2 RADIUS 4", 3)] {
        let reply = fixture.run(&format!("FT.HYBRID i SEARCH eagle VSIM @v-1 aa {options}"));
        assert!(reply.contains(&format!("total_results :{total} ")), "{options}: {reply}");
    }
}

#[test]
fn a_search_of_many_documents_is_done_in_slices() {
    // All are counted, and the best come first, whatever the number of slices.
    let mut fixture = SearchFixture::new(&["ft.create i SCHEMA n NUMERIC SORTABLE t TEXT"]);
    for number in 0..15_000 {
        fixture.run(&format!("HSET doc:{number} n {} t word", number * 7 % 15_000));
    }
    let reply = fixture.run("FT.SEARCH i word SORTBY n DESC NOCONTENT WITHSORTKEYS LIMIT 10 1");
    assert!(reply.starts_with("*3 :15000 $") && reply.ends_with("#14989"), "{reply}");
    let reply = fixture.run("FT.AGGREGATE i * GROUPBY 0 REDUCE SUM 1 @n AS sum");
    assert_eq!(reply, "*2 :1 *2 $3 sum $9 112492500");
}

impl SearchFixture {
    /// Runs a search in which each slice takes `ms` milliseconds.
    fn run_slowly(&mut self, line: &str, ms: u64) -> String {
        self.run_slowly_in(Protocol::Resp3, line, ms)
    }

    fn run_slowly_in(&mut self, protocol: Protocol, line: &str, ms: u64) -> String {
        let args = words(line);
        let targets = SearchTargets::standalone(1, DbId(0));
        let is_aggregation = line.starts_with("FT.AGGREGATE");
        let kind = if is_aggregation { SearchKind::Rows } else { SearchKind::Documents };
        let now = UnixMs(self.now);
        let (mut coordinator, mut step) =
            SearchCoordinator::start(&self.shard, kind, args.as_args(), protocol, targets, now);
        loop {
            match step {
                SearchStep::Reply(reply) => return String::from_utf8_lossy(&reply).into_owned(),
                SearchStep::Send(requests) => {
                    self.now += ms;
                    let response = self.shard.handle_search_request(&requests[0].1);
                    let response =
                        ReceivedResponse { request: 0, shard: requests[0].0, response: &response };
                    step = coordinator.handle_responses(
                        &mut self.shard,
                        &[response],
                        UnixMs(self.now),
                    );
                }
            }
        }
    }
}

#[test]
fn a_search_stops_at_its_timeout() {
    // It returns partial results and a warning, or an error, depending on `ON_TIMEOUT`. The timeout
    // does not run until the index is built.
    let mut fixture = SearchFixture::new(&[]);
    for number in 0..2000 {
        fixture.run(&format!("HSET doc:{number} t word{number}"));
    }
    fixture.run("ft.create i SCHEMA t TEXT");
    let found = |reply: &str| reply.matches("extra_attributes").count();
    let timed_out = |reply: &str| reply.contains("Timeout limit was reached");
    let reply = fixture.run_slowly("FT.SEARCH i * LIMIT 0 2000", 1);
    assert!(found(&reply) == 2000 && !timed_out(&reply));
    for (query, all) in [("*", 2000), ("*9", 200)] {
        // The ranking reads each match for its sort key.
        let line = &format!("FT.SEARCH i {query} SORTBY t LIMIT 0 2000");
        let reply = fixture.run_slowly(line, 200);
        assert!(
            (1..200).contains(&found(&reply)) && timed_out(&reply),
            "{line}: {}",
            found(&reply)
        );
        let reply = fixture.run_slowly(&format!("{line} TIMEOUT 0"), 200);
        assert!(found(&reply) == all && !timed_out(&reply));
    }
    fixture.run("ft.config|set SET on_timeout fail");
    let reply = fixture.run_slowly("FT.SEARCH i * SORTBY t", 200);
    assert_eq!(reply, "-ERR Timeout limit was reached\r\n");
}

#[test]
fn an_aggregation_that_times_out_reports_its_wrong_counts() {
    // By a warning in RESP3, and by an error in RESP2. Plain rows are still returned.
    let mut fixture = SearchFixture::new(&["ft.create i SCHEMA t TEXT"]);
    for number in 0..2000 {
        fixture.run(&format!("HSET doc:{number} t word"));
    }
    for stages in ["GROUPBY 1 @t REDUCE COUNT 0", "FILTER @t LIMIT 0 0", "LOAD 1 @t WITHCOUNT"] {
        let line = format!("FT.AGGREGATE i * {stages}");
        assert!(fixture.run_slowly_in(Protocol::Resp2, &line, 0).contains("2000"), "{stages}");
        let reply = fixture.run_slowly_in(Protocol::Resp2, &line, 600);
        assert_eq!(reply, "-ERR Timeout limit was reached\r\n", "{stages}");
        let reply = fixture.run_slowly(&line, 600);
        assert!(reply.starts_with('%') && reply.contains("Timeout limit was reached"), "{reply}");
    }
    let reply = fixture.run_slowly_in(Protocol::Resp2, "FT.AGGREGATE i * LOAD 1 @t", 200);
    assert!((1..2000).contains(&reply.matches("word").count()), "{reply}");
}

#[test]
fn a_timeout_during_a_build_follows_on_timeout() {
    // An explicit `TIMEOUT` also limits the wait for the index. The shard then has no results.
    let mut fixture = SearchFixture::new(&[]);
    for number in 0..2000 {
        fixture.run(&format!("HSET doc:{number} t word{number}"));
    }
    fixture.run("ft.create i SCHEMA t TEXT");
    for line in ["FT.SEARCH i * TIMEOUT 1", "FT.AGGREGATE i * LOAD 1 @t TIMEOUT 1"] {
        let reply = fixture.run_slowly(line, 2);
        assert!(reply.starts_with('%') && reply.contains("Timeout limit was reached"), "{reply}");
    }
    assert!(fixture.shard.is_building_indexes());
    fixture.run("ft.config|set SET on_timeout fail");
    let reply = fixture.run_slowly("FT.SEARCH i * TIMEOUT 1", 2);
    assert_eq!(reply, "-ERR Timeout limit was reached\r\n");
}

#[test]
fn knn_and_cursors_have_no_default_timeout() {
    // Only an explicit `TIMEOUT` limits them.
    let mut fixture = SearchFixture::new(&[
        "ft.create i SCHEMA v VECTOR FLAT 6 TYPE INT8 DIM 2 DISTANCE_METRIC L2",
    ]);
    for number in 0..200 {
        fixture.run(&format!("HSET doc:{number} v aa"));
    }
    for line in [
        "FT.SEARCH i *=>[KNN^200^@v^$v] PARAMS 2 v aa SORTBY v LIMIT 0 200",
        "FT.AGGREGATE i * FILTER @v WITHCURSOR COUNT 200",
    ] {
        let mut found = |line: &str| {
            let reply = fixture.run_slowly(line, 200);
            reply.matches("extra_attributes").count()
        };
        assert_eq!(found(line), 200, "{line}");
        assert!(found(&format!("{line} TIMEOUT 500")) < 200, "{line}");
    }
}

#[test]
fn large_shapes_are_compared_in_slices() {
    // Each document takes a slice here, because all edges of both shapes are compared.
    let mut fixture = SearchFixture::new(&["ft.create i SCHEMA s GEOSHAPE FLAT"]);
    let polygon = |size: f64| {
        let corner = |at: u8| {
            let (y, x) = (f64::from(at) * std::f64::consts::TAU / 100.0).sin_cos();
            format!("{}^{}", size * x, size * y)
        };
        format!("POLYGON(({}))", (0..100).map(corner).collect::<Vec<_>>().join(","))
    };
    for number in 0..30 {
        fixture.run(&format!("HSET doc:{number} s {}", polygon(1.0 + f64::from(number))));
    }
    let begin = fixture.now;
    let line = format!("FT.SEARCH i @s:[within^$p] PARAMS 2 p {} LIMIT 0 30", polygon(20.5));
    let reply = fixture.run_slowly(&line, 1);
    assert_eq!(reply.matches("extra_attributes").count(), 20, "{reply}");
    assert!(fixture.now - begin >= 30, "{} slices", fixture.now - begin);
}

#[test]
fn a_document_that_matches_all_the_time_is_found() {
    // This holds although its terms change between slices, some to new terms, and other documents
    // are added and deleted.
    let mut rng = fastrand::Rng::with_seed(1);
    let mut fixture = SearchFixture::new(&["ft.create i SCHEMA t TEXT NOSTEM g TAG"]);
    let set = |key: &str, rng: &mut fastrand::Rng| {
        let (word, tag) = (rng.u32(..3000), rng.u32(..3000));
        format!("HSET {key} t w{word}sea^w{tag} g t{tag}sea")
    };
    for number in 0..600 {
        fixture.run(&set(&format!("k{number}"), &mut rng));
    }
    for query in ["*sea", "w'w*s?a'", "@g:{*sea}", "%%w12sea%%|*ea"] {
        let line = format!("#search find ft.search i {query} NOCONTENT LIMIT 0 9999");
        let args: OwnedArgs = line.split(' ').map(str::as_bytes).collect();
        let (mut keys, mut slices) = (Vec::new(), 0);
        let mut request = ShardRequest::decode(args.as_args(), fixture.shard.catalog()).unwrap();
        loop {
            let response = fixture.shard.handle_search_request(&request);
            if response == b"." {
                // The index is being built.
                continue;
            }
            let ResultSlice { continuation_id, results, .. } =
                ResultSlice::read(&response[1..]).expect("an answer");
            keys.extend(results.into_iter().map(|results| results.key));
            if continuation_id == 0 {
                break;
            }
            slices += 1;
            for _ in 0..20 {
                let key = format!("k{}", rng.u32(..600));
                fixture.run(&set(&key, &mut rng));
                let other = format!("x{}", rng.u32(..50));
                let line = set(&other, &mut rng);
                fixture.run(if rng.bool() { &line } else { "DEL x1 x2 x3 x4 x5 x6 x7 x8 x9" });
            }
            request = ShardRequest::NextSlice(continuation_id);
        }
        keys.retain(|key| key.starts_with(b"k"));
        keys.sort_unstable();
        let count = keys.len();
        keys.dedup();
        assert_eq!((keys.len(), count), (600, 600), "{query}, {slices} slices");
        assert!(slices > 3, "{slices}");
    }
}

/// A hash as a client sees it.
type HashFields = BTreeMap<String, String>;

/// A query, with a predicate that says which documents it should match.
type QueryCase = (String, Box<dyn Fn(&HashFields) -> bool>);

fn query_cases(word: u8) -> Vec<QueryCase> {
    fn query_case(query: &str, predicate: impl Fn(&HashFields) -> bool + 'static) -> QueryCase {
        (query.to_owned(), Box::new(predicate))
    }
    fn any(field: &'static str, predicate: impl Fn(&str) -> bool) -> impl Fn(&HashFields) -> bool {
        move |fields| {
            let text = fields.get(field);
            text.is_some_and(|text| {
                text.split([' ', ',']).any(|known| !known.is_empty() && predicate(known))
            })
        }
    }
    let (low, high) = (i32::from(word) / 2, i32::from(word));
    let number = move |fields: &HashFields| {
        let number = fields.get("n").and_then(|text| text.parse::<i32>().ok());
        number.is_some_and(|number| (low..=high).contains(&number))
    };
    let x_of = move |fields: &HashFields| {
        let text = fields.get("s").and_then(|text| text.strip_prefix("POINT(")?.split(' ').next());
        text.and_then(|text| text.parse::<i32>().ok())
    };
    let area = format!("PARAMS 2 p POLYGON((-1^-1,{high}.5^-1,{high}.5^1,-1^1))");
    let tag = format!("g{word}");
    vec![
        query_case("*", |_| true),
        query_case(&format!("@t:w{word}"), any("t", move |known| known == format!("w{word}"))),
        query_case(
            &format!("@t:*{word}"),
            any("t", move |known| known.ends_with(&word.to_string())),
        ),
        query_case("@t:w*", any("t", |known| known.starts_with('w'))),
        query_case(&format!("-@t:w'?{word}'"), move |fields| {
            !any("t", |known| known[1..] == word.to_string())(fields)
        }),
        query_case("@t:''", |fields| fields.get("t").is_some_and(String::is_empty)),
        query_case(&format!("@g:{{{tag}}}"), any("g", move |known| known == format!("g{word}"))),
        query_case(&format!("-@g:{{{tag}|*1}}"), move |fields| {
            !any("g", |known| known == format!("g{word}") || known.ends_with('1'))(fields)
        }),
        query_case(&format!("@n:[{low}^{high}]"), number),
        query_case(&format!("@s:[within^$p] {area}"), move |fields| {
            x_of(fields).is_some_and(|x_of| x_of <= high)
        }),
        query_case(&format!("@s:[disjoint^$p] {area}"), move |fields| {
            x_of(fields).is_some_and(|x_of| x_of > high)
        }),
    ]
}

/// All hashes whose keys begin with `d`.
fn documents(fixture: &mut SearchFixture) -> BTreeMap<String, HashFields> {
    let mut documents = BTreeMap::new();
    for number in 0..6 {
        let key = format!("d{number}");
        let reply = fixture.run(&format!("HGETALL {key}"));
        if !reply.starts_with('*') || reply == "*0" {
            continue;
        }
        let mut fields = HashFields::new();
        for field in ["t", "g", "n", "s"] {
            let reply = fixture.run(&format!("HGET {key} {field}"));
            let value = reply.split_once(' ').map(|(_, value)| value.to_owned());
            let value = value.or_else(|| (reply == "$0").then(String::new));
            fields.extend(value.map(|value| (field.to_owned(), value)));
        }
        documents.insert(key, fields);
    }
    documents
}

#[test]
fn an_index_finds_what_a_naive_search_finds() {
    // Random commands change a few hashes in every way, and all queries are checked after each.
    let seed = crate::tests::seed();
    let mut rng = fastrand::Rng::with_seed(seed);
    let mut fixture = SearchFixture::new(&[
        "ft.create i PREFIX 1 d SCHEMA t TEXT NOSTEM INDEXEMPTY g TAG n NUMERIC s GEOSHAPE FLAT",
    ]);
    for _ in 0..400 {
        let key =
            |rng: &mut fastrand::Rng| format!("{}{}", ["d", "x"][rng.usize(..2)], rng.u8(..6));
        let (one, other, small) = (key(&mut rng), key(&mut rng), rng.u8(..9));
        let command = match rng.u8(..20) {
            0..4 => format!("HSET {one} t w{small}^w{} g g{small},g1", small / 2),
            4..7 => format!("HSET {one} n {small}"),
            7 => format!("HINCRBY {one} n 1"),
            8 => format!("HDEL {one} {}", ["t", "g", "n", "s"][usize::from(small) % 4]),
            9 => format!("DEL {one}"),
            10 => format!("RENAME {one} {other}"),
            11 => format!("COPY {one} {other} REPLACE"),
            12 => format!("PEXPIRE {one} {}", u32::from(small) * 10 + 1),
            13 => format!("HPEXPIRE {one} {} FIELDS 1 g", u32::from(small) * 10 + 1),
            14 => format!("SET {one} text"),
            15 => format!("HSET {one} t "),
            16..18 => format!("HSET {one} s POINT({small}^0)"),
            18 => "SWAPDB 0 1".to_owned(),
            _ => format!("PERSIST {one}"),
        };
        fixture.run(&command);
        fixture.now += u64::from(rng.u8(..8));
        let documents = documents(&mut fixture);
        for (query, predicate) in query_cases(rng.u8(..9)) {
            let found = fixture.keys(&query);
            let mut found: Vec<&str> = found.split(' ').skip(1).collect();
            found.sort_unstable();
            let expected = documents.iter().filter(|(_, fields)| predicate(fields));
            let expected: Vec<&str> = expected.map(|(key, _)| key.as_str()).collect();
            assert_eq!(found, expected, "EAGLE_SEED={seed}: {command}, {query}");
        }
    }
    fixture.run("FLUSHALL");
    assert_eq!((&*fixture.run("FT._LIST"), fixture.shard.search.bytes()), ("*0", 0));
}

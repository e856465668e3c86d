//! Searches over cold documents give the replies of a server that has them in memory: after a
//! build, writes, expiry and restarts. They load only the documents that they return.

use eagle_resp::RespValue;
use eagle_tests::{
    cluster::text, first_seeds, process::ServerProcess, raw_client::RawClient, wait::wait_until,
};
use fastrand::Rng;

use super::{TieredServer, assert_no_stalls, call, call_all, write_all};

const KEYS: u32 = 300;
const INDEXES: [&str; 2] = [
    "hashes PREFIX 1 h: FILTER @x!='y' SCHEMA t TEXT g TAG id TAG u NUMERIC n NUMERIC \
     v VECTOR FLAT 6 TYPE UINT8 DIM 2 DISTANCE_METRIC L2 \
     w VECTOR HNSW 6 TYPE UINT8 DIM 64 DISTANCE_METRIC L2",
    "documents ON JSON PREFIX 1 j: SCHEMA $.t AS t TEXT $.g AS g TAG $.id AS id TAG \
     $.u AS u NUMERIC SORTABLE",
];
/// Each has a total order, by the unique `u` or `id`. `%` is the index, and `&` a vector.
const QUERIES: [&str; 13] = [
    "FT.SEARCH % @u:[0^inf] SORTBY u LIMIT 0 999",
    "FT.SEARCH % @u:[0^inf] SORTBY id DESC LIMIT 5 20 RETURN 2 t g",
    "FT.SEARCH % w3^@u:[0^inf] SORTBY u RETURN 1 t LIMIT 0 99",
    "FT.SEARCH hashes w2^@u:[0^inf] SORTBY id RETURN 1 t HIGHLIGHT SUMMARIZE LIMIT 0 99",
    "FT.SEARCH hashes (@u:[0^inf])=>[KNN^999^@v^$v] PARAMS 2 v 44 SORTBY u RETURN 1 t",
    "FT.AGGREGATE % @u:[0^inf] LOAD 2 @t @id SORTBY 2 @id ASC MAX 999",
    "FT.AGGREGATE % @u:[0^inf] LOAD 1 @t SORTBY 2 @u DESC MAX 5",
    "FT.AGGREGATE % @u:[0^inf] LOAD 1 @g GROUPBY 1 @g REDUCE COUNT 0 AS c SORTBY 2 @g ASC",
    "FT.AGGREGATE % w1^@u:[0^inf] ADDSCORES LOAD 1 @id GROUPBY 1 @id SORTBY 2 @id ASC MAX 999",
    "FT.AGGREGATE hashes *=>[KNN^5^@w^$w^AS^d] PARAMS 2 w & GROUPBY 0 REDUCE SUM 1 @d",
    "FT.SEARCH hashes @w:[VECTOR_RANGE^1300^$w] PARAMS 2 w & SORTBY u NOCONTENT",
    "FT.AGGREGATE hashes @w:[VECTOR_RANGE^1300^$w] PARAMS 2 w & GROUPBY 0 REDUCE COUNT 0",
    "FT.SEARCH % * LIMIT 0 0",
];

/// A server with cold documents, and one that gets the same commands without tiering.
struct ServerPair {
    cold: TieredServer,
    warm: RawClient,
    _warm_process: ServerProcess,
    rng: Rng,
    writes: u32,
}

/// Sorts the fields of each result, because the order in a large hash differs between servers.
fn with_sorted_fields(reply: RespValue) -> RespValue {
    let RespValue::Array(mut results) = reply else { panic!("{}", text(&reply)) };
    for result in &mut results {
        if let RespValue::Array(fields) = result {
            let mut pairs: Vec<_> = fields.chunks(2).map(<[RespValue]>::to_vec).collect();
            pairs.sort_by_key(|pair| text(&pair[0]));
            *fields = pairs.concat();
        }
    }
    RespValue::Array(results)
}

impl ServerPair {
    fn call_both(&mut self, lines: &[String]) {
        let expected = call_all(&mut self.warm, lines.to_vec());
        let replies = call_all(&mut self.cold.conn, lines.to_vec());
        for ((line, reply), expected) in lines.iter().zip(replies).zip(expected) {
            assert_eq!(reply, expected, "{line:.100}");
        }
    }

    /// Writes small and large documents, whole and in parts.
    fn write(&mut self, count: u32) {
        let lines: Vec<String> = (0..count).map(|_| self.random_write()).collect();
        self.call_both(&lines);
    }

    fn random_write(&mut self) -> String {
        self.writes += 1;
        let (u, [key, other, a, b]) = (self.writes, [KEYS, KEYS, 9, 90].map(|n| self.rng.u32(..n)));
        let long = "x".repeat(match key % 100 {
            0 => 150_000,
            1..30 => 5000,
            _ => 1,
        });
        let w = format!("{u:04}").repeat(16);
        let unique = format!(r#""id":"i{u}","u":{u}"#);
        match self.rng.u8(..16) {
            0 => format!("DEL h:{key} j:{other}"),
            1 => format!("HSET h:{key} t w{a}^changed"),
            2 => format!("HINCRBY h:{key} n {a}"),
            3 => format!("RENAME h:{key} h:{other}"),
            4 => format!("RENAME h:{key} other:{a}"),
            5 => format!("RENAME other:{a} h:{key}"),
            6 => format!("JSON.SET j:{key} $.t \"w{a}^changed\""),
            7 => format!(
                "HSET h:{key}{}",
                (0..200).map(|n| format!(" f{n} {a}")).collect::<String>()
            ),
            8..11 => format!(
                r#"JSON.SET j:{key} $ {{"t":"w{a}^w{b}","g":"a{a}",{unique},"x":"{long}"}}"#
            ),
            _ => format!("HSET h:{key} t w{a}^w{b} g a{a} id i{u} u {u} v {b:02} w {w} x {long}"),
        }
    }

    /// Lets some keys and fields expire while the index knows their times.
    fn expire(&mut self) {
        let expire = |key: u32| match key % 3 {
            0 => format!("PEXPIRE h:{key} 50"),
            1 => format!("PEXPIRE j:{key} 50"),
            _ => format!("HPEXPIRE h:{key} 50 FIELDS 1 t"),
        };
        let lines = (0..KEYS).step_by(2).map(expire);
        self.call_both(&lines.chain(["SET last 1 PX 60".into()]).collect::<Vec<_>>());
        wait_until("all have expired", || self.cold.call("EXISTS last") == RespValue::Integer(0));
    }

    fn check(&mut self, what: &str) {
        for (query, index) in
            QUERIES.iter().flat_map(|query| ["hashes", "documents"].map(|index| (query, index)))
        {
            let query = query.replace('%', index).replace('&', &"0599".repeat(16));
            let line = format!("{query} DIALECT 2 TIMEOUT 0");
            let [found, expected] = [&mut self.cold.conn, &mut self.warm]
                .map(|conn| with_sorted_fields(call(conn, &line)));
            assert_ne!(expected, RespValue::Array(vec![RespValue::Integer(0)]), "{line}");
            assert!(
                found == expected,
                "{what}: {line}\n{:.600}\n{:.600}",
                text(&found),
                text(&expected)
            );
        }
        let search = format!("{} TIMEOUT 0", QUERIES[1].replace('%', "hashes"));
        let write = format!("HSET h:1 id z{0} u {0}", 100_000 + self.writes);
        self.call_both(&["MULTI".into(), write, search, "EXEC".into()]);
        assert_eq!(self.cold.info("eagle_disk_stalls"), 0, "stalls after {what}");
    }
}

fn compare_with_a_warm_server(seed: u64, shards: usize) {
    let process = ServerProcess::eagledb(&["--pool", "none", "--shards", "1"]);
    let mut pair = ServerPair {
        cold: TieredServer::start(&format!("--shards {shards} --maxmemory 48mb")),
        warm: RawClient::connect(process.address()),
        _warm_process: process,
        rng: Rng::with_seed(seed),
        writes: 0,
    };
    pair.write(3 * KEYS);
    // These fill the extents that have the documents.
    let padding = (0..shards * 80).map(|key| format!("SET padding:{key} {}", "x".repeat(20_000)));
    write_all(&mut pair.cold.conn, padding);
    pair.cold.call("WAITAOF 1 0 0");
    // Extents with transactions over several shards stay in memory until the end of an epoch.
    wait_until("the documents are cold", || {
        pair.cold.expect_ok("DEBUG COLD ALL");
        pair.cold.info("eagle_cold_bytes") > 500_000
    });
    pair.call_both(&INDEXES.map(|index| format!("FT.CREATE {index}")));
    pair.check("a build");
    assert!(pair.cold.info("eagle_disk_reads") > 0);
    pair.write(KEYS / 2);
    pair.expire();
    pair.check("writes and expiry");
    // The distances of these vectors need their documents.
    pair.cold.expect_ok("CONFIG SET tiering no");
    pair.write(KEYS);
    pair.check("writes without tiering");
    pair.cold.expect_ok("CONFIG SET tiering yes");
    // The first start loads the saved indexes, and the second also finds the writes since.
    for signal in ["TERM", "KILL"] {
        pair.cold.restart(signal);
        pair.cold.expect_ok("DEBUG COLD ALL");
        pair.write(KEYS / 2);
    }
    pair.check("restarts");
    pair.call_both(&["FT.DROPINDEX hashes DD", "FT.DROPINDEX documents DD"].map(String::from));
    pair.call_both(&(0..KEYS).map(|key| format!("EXISTS h:{key} j:{key}")).collect::<Vec<_>>());
    assert_no_stalls(&mut pair.cold.conn);
}

#[test]
fn searches_of_cold_documents_give_the_same_replies() {
    for seed in first_seeds(2, 0..3) {
        compare_with_a_warm_server(seed, [1, 3][seed as usize % 2]);
    }
}

#[test]
fn a_search_that_times_out_still_loads_its_cold_results() {
    // Sorting reads each match, which takes longer than the timeout.
    let mut server = TieredServer::start("--shards 1");
    server.expect_ok("FT.CREATE docs SCHEMA t TEXT id TAG");
    write_all(&mut server.conn, (0..3000).map(|key| format!("HSET doc:{key} t text id i{key}")));
    server.call("FT.SEARCH docs text LIMIT 0 0");
    server.expect_ok("DEBUG COLD ALL");
    // The timeout grows until there is a full page of results. Each result has its fields.
    let fields = RespValue::Array(["t", "text"].map(|word| RespValue::Bulk(word.into())).to_vec());
    let has_full_page = (0..17).any(|power| {
        let line = format!("FT.SEARCH docs text SORTBY id RETURN 1 t TIMEOUT {}", 1 << power);
        let reply = server.call(&line);
        let RespValue::Array(results) = reply else { panic!("{}", text(&reply)) };
        assert!(results[1..].chunks(2).all(|result| result[1] == fields), "{results:?}");
        results.len() == 1 + 2 * 10
    });
    assert!(has_full_page);
    assert_no_stalls(&mut server.conn);
}

#[test]
fn vector_queries_read_no_cold_documents() {
    // The codes of the vectors would not be enough, so a saved index has their floats too.
    let mut server = TieredServer::start("--shards 1");
    server.expect_ok("FT.CREATE docs SCHEMA v VECTOR HNSW 6 TYPE UINT8 DIM 64 DISTANCE_METRIC L2");
    write_all(
        &mut server.conn,
        (0..300).map(|key| format!("HSET {key} v {key:064} x {key:09000}")),
    );
    for _ in 0..2 {
        server.call("FT.SEARCH docs * LIMIT 0 0");
        server.call("WAITAOF 1 0 0");
        server.expect_ok("DEBUG COLD ALL");
        let before = server.info("eagle_disk_reads");
        for (query, count) in [
            ("SEARCH docs *=>[KNN^200^@v^$v] NOCONTENT", "200"),
            ("SEARCH docs @v:[VECTOR_RANGE^999^$v] LIMIT 0 0", "300"),
            ("AGGREGATE docs @v:[VECTOR_RANGE^999^$v] GROUPBY 0 REDUCE COUNT 0", "300"),
        ] {
            let RespValue::Array(reply) =
                server.call(&format!("FT.{query} PARAMS 2 v {:064} DIALECT 2", 1))
            else {
                panic!("{query}")
            };
            let found =
                if let Some(RespValue::Array(row)) = reply.get(1) { &row[1] } else { &reply[0] };
            assert!(text(found).contains(count), "{query}: {reply:?}");
        }
        // Background work may read a few records.
        let reads = server.info("eagle_disk_reads") - before;
        assert!(reads < 50, "{reads}");
        server.restart("TERM");
    }
}

fn items(reply: RespValue) -> Vec<RespValue> {
    let RespValue::Array(items) = reply else { panic!("{}", text(&reply)) };
    items
}

/// Runs a search. Returns its reply, and the number of documents that it has loaded.
fn count_loads(server: &mut TieredServer, line: &str) -> (Vec<RespValue>, i64) {
    let loaded = |server: &mut TieredServer| {
        let info = items(server.call("FT.INFO docs"));
        match info.chunks(2).find(|pair| text(&pair[0]) == "documents_loaded") {
            Some([_, RespValue::Integer(count)]) => *count,
            _ => panic!("{info:?}"),
        }
    };
    let before = loaded(server);
    (items(server.call(line)), loaded(server) - before)
}

/// Reads all pages of 200 documents, with each kind of search and with a cursor.
fn assert_pages_load_their_documents(server: &mut TieredServer, shards: i64) {
    let keys =
        |offset: usize| (offset..offset + 10).map(|n| format!("doc:{n}")).collect::<Vec<_>>();
    let row_keys = |rows: &[RespValue]| -> Vec<String> {
        rows[1..].iter().map(|row| text(&items(row.clone())[1])).collect()
    };
    let aggregate = "FT.AGGREGATE docs * LOAD 2 @__key @x SORTBY 1 @n";
    let mut read = format!("{aggregate} MAX 200 WITHCURSOR COUNT 10");
    for offset in (0..200).step_by(10) {
        for query in [
            "* SORTBY n",
            "eagle RETURN 2 t x HIGHLIGHT",
            "*=>[KNN^200^@v^$v] PARAMS 2 v 00 SORTBY n",
        ] {
            let line = format!("FT.SEARCH docs {query} LIMIT {offset} 10");
            let (reply, loads) = count_loads(server, &line);
            assert_eq!(reply[1..].iter().step_by(2).map(text).collect::<Vec<_>>(), keys(offset));
            // For a first page, each shard attaches its best document.
            let attached = if offset == 0 { shards } else { 0 };
            assert!((10..=10 + attached).contains(&loads), "{line}: {loads}");
            assert_eq!(count_loads(server, &format!("{line} NOCONTENT")).1, 0, "{line}");
        }
        if offset > 0 {
            let (rows, loads) = count_loads(server, &format!("{aggregate} LIMIT {offset} 10"));
            assert_eq!((row_keys(&rows), loads), (keys(offset), 10));
        }
        let (reply, loads) = count_loads(server, &read);
        let [RespValue::Array(rows), RespValue::Integer(cursor)] = &reply[..] else { panic!() };
        assert_eq!((row_keys(rows), loads, *cursor == 0), (keys(offset), 10, offset == 190));
        read = format!("FT.CURSOR READ docs {cursor}");
    }
}

#[test]
fn a_page_loads_only_its_documents_at_any_offset() {
    // On 1 and 4 shards, from memory and from the disk. Longer texts have lower scores.
    for shards in [1, 4] {
        let mut server = TieredServer::start(&format!("--shards {shards}"));
        server.expect_ok(
            "FT.CREATE docs SCHEMA t TEXT n NUMERIC v VECTOR FLAT 6 TYPE UINT8 DIM 2 \
             DISTANCE_METRIC L2",
        );
        let document = |n: usize| {
            format!("HSET doc:{n} t eagle{} n {n} v {:02} x {n:09000}", "^w".repeat(n), n / 2)
        };
        write_all(&mut server.conn, (0..200).map(document));
        assert_pages_load_their_documents(&mut server, shards);
        // These fill the extents that have the documents.
        write_all(
            &mut server.conn,
            (0..shards * 80).map(|n| format!("SET padding:{n} {n:020000}")),
        );
        server.call("WAITAOF 1 0 0");
        wait_until("the documents are cold", || {
            server.expect_ok("DEBUG COLD ALL");
            server.info("eagle_cold_bytes") > 200 * 9000
        });
        let before = server.info("eagle_disk_reads");
        server.call("FT.SEARCH docs * SORTBY n LIMIT 150 5");
        // A document has a record for each field, and background work may read a few.
        let reads = server.info("eagle_disk_reads") - before;
        assert!((1..100).contains(&reads), "{reads}");
        assert_pages_load_their_documents(&mut server, shards);
        assert_no_stalls(&mut server.conn);
    }
}

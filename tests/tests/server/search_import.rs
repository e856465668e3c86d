//! Tests that search indexes move in from Redis, in snapshots and in the replication stream, and
//! move out as commands. The test data is built in the byte format that RediSearch's source
//! defines. Only `REDIS_8_DUMP` was written by the module itself.

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    net::TcpListener,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use eagle_resp::encode;
use eagle_tests::{
    cluster::{CLUSTER_TIMEOUT, ClusterNode, TestCluster, text},
    process::{ServerProcess, eagledb_path, run_eagledb},
    raw_client::RawClient,
    wait::wait_until,
};

/// Redis 8.8 with Redis Search 2.10, the index `teas`, and one hash.
const REDIS_8_DUMP: &str = "\
    524544495330303134fa0972656469732d76657205382e382e30fa0a72656469732d62697473c040fa056374696d65\
    c2ae292f6bfa08757365642d6d656dc2a0891000fa08616f662d62617365c000f781b1c76dca97b4d001020100f781\
    7edfe29dd7b1d0170201020105057465617300028000080053020105056e616d65000200020102000281ffffffffff\
    ffffff020004000000000000f03f0505484153480002010503743a00020002000200020004000000000000f03f0200\
    0281fffffffffffffc18020000fe00fb01001003743a311c1c0000000200846e616d65058d736d6f6b6564206f6f6c\
    6f6e670efff781b1c76dca97b4d0010202020000ff7aa1aa9efd5e613e";

/// A module's auxiliary data. Its items are separated by spaces: `7` is an integer, `0.5` a double,
/// `'a` a string with a terminating zero, and `"a` one without.
fn module_data(name: &str, version: u64, items: &str) -> Vec<u8> {
    let letters = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    let id = name.chars().fold(0, |id, at| id << 6 | letters.find(at).expect("a letter") as u64);
    let head = [&b"\xf7\x81"[..], &(id << 10 | version).to_be_bytes(), b"\x02\x01"].concat();
    let string = |text: &str, end: &[u8]| {
        [&[5, (text.len() + end.len()) as u8], text.as_bytes(), end].concat()
    };
    let item = |item: &str| match (item.split_at(1), item.parse::<u64>()) {
        (("'", text), _) => string(text, b"\0"),
        (("\"", text), _) => string(text, b""),
        (_, Ok(number)) => [&b"\x02\x81"[..], &number.to_be_bytes()].concat(),
        _ => [&[4][..], &item.parse::<f64>().expect("a double").to_le_bytes()].concat(),
    };
    head.into_iter().chain(items.split_whitespace().flat_map(item)).chain([0]).collect()
}

/// An RDB file with this module data, and the hash `b:1`.
fn snapshot(modules: &[Vec<u8>]) -> Vec<u8> {
    let key = b"\xfe\x00\x04\x03b:1\x01\x01t\x09sea eagle\xff\0\0\0\0\0\0\0\0";
    [&b"REDIS0012"[..], &modules.concat(), key].concat()
}

fn start_with(dump: &[u8], options: &[&str]) -> ServerProcess {
    let dir = Arc::new(tempfile::tempdir().expect("a directory"));
    fs::write(dir.path().join("dump.rdb"), dump).expect("a file");
    ServerProcess::start_in(&eagledb_path(), &dir, &[&["--shards", "2"], options].concat())
}

fn index_lines(dump: &[u8]) -> (i32, String) {
    let file = tempfile::NamedTempFile::new().expect("a file");
    fs::write(&file, dump).expect("a file");
    run_eagledb(&["snapshot", "indexes", &file.path().to_string_lossy()])
}

/// Waits until the reply to a command contains a text.
fn wait_for(node: &ServerProcess, line: &str, expected: &str) {
    let (mut conn, deadline) =
        (RawClient::connect(node.address()), Instant::now() + CLUSTER_TIMEOUT);
    loop {
        let words: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        let reply = String::from_utf8_lossy(&conn.call_raw(&words)).into_owned();
        if reply.contains(expected) {
            return;
        }
        assert!(Instant::now() < deadline, "{line}: {reply}\n{}", node.log());
        thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn the_index_of_a_redis_snapshot_is_built() {
    // With default options.
    let byte = |at| u8::from_str_radix(&REDIS_8_DUMP[at..at + 2], 16).expect("hex");
    let dump: Vec<u8> = (0..REDIS_8_DUMP.len()).step_by(2).map(byte).collect();
    wait_for(&start_with(&dump, &[]), "FT.SEARCH teas oolong NOCONTENT", "t:1");
    let line = "FT.CREATE teas ON HASH PREFIX 1 t: SCHEMA name TEXT\n";
    assert_eq!(index_lines(&dump), (0, line.to_owned()));
}

#[test]
fn a_cluster_node_imports_indexes_for_its_cluster() {
    // They survive a crash before it has joined one. `FT.ALTER SKIPINITIALSCAN` then scans nothing.
    let index = "1 'i 83 1 'x 0 1 0 9 0 1.0 'HASH 1 ' 0 0 0 0 1.0 0 0 1 'other";
    let file = tempfile::NamedTempFile::new().expect("a file");
    fs::write(&file, snapshot(&[module_data("ft_index0", 23, index)])).expect("a file");
    let options = ["--shards", "1"];
    let path = file.path().to_string_lossy();
    let mut first = ClusterNode::start(&[&options[..], &["--load-snapshot", &path]].concat());
    wait_for(&first.process, "DBSIZE", ":1");
    first.restart("KILL");
    wait_for(&first.process, "FT._LIST", "$1\r\ni");
    let cluster = TestCluster { nodes: vec![first, ClusterNode::start(&options)] };
    let [first, second] = [0, 1].map(|node| &cluster.nodes[node].process);
    wait_for(first, "CLUSTER ADDSLOTSRANGE 0 16383", "+OK");
    wait_for(first, "CLUSTER INFO", "cluster_state:ok");
    let meet = format!("CLUSTER MEET 127.0.0.1 {} {}", cluster.port(1), cluster.nodes[1].bus_port);
    wait_for(first, &meet, "+OK");
    wait_for(second, "FT.SEARCH other * NOCONTENT", "b:1");
    // A repeated request may find that the first has succeeded.
    let mut conn = cluster.connect(1);
    let alter = ["FT.ALTER", "i", "SKIPINITIALSCAN", "SCHEMA", "ADD", "t", "TEXT"];
    wait_until("the index is altered", || {
        let reply = text(&conn.call(&alter));
        reply == "OK" || reply.contains("Duplicate")
    });
    wait_for(first, "FT.SEARCH i @t:sea NOCONTENT", "*1\r\n:0");
}

#[test]
fn a_snapshot_of_redis_stack_without_indexes_loads() {
    // Its modules write empty records.
    let modules = [("scdtype00", 1, ""), ("ft_index0", 23, "0"), ("graphdata", 13, "0")];
    let dump = snapshot(&modules.map(|(name, version, items)| module_data(name, version, items)));
    wait_for(&start_with(&dump, &[]), "HGET b:1 t", "sea eagle");
}

#[test]
fn every_encoding_version_is_read() {
    // Each with all the field types and options that it can store.
    for version in 17..=29 {
        let since = |first: u64, items: &'static str| if version >= first { items } else { "" };
        let before = |first: u64, items: &'static str| if version < first { items } else { "" };
        let (no_path, size, multi) = (since(18, "0"), since(20, "12"), since(21, "0"));
        let (tiered, capacity) = (if version >= 22 { "2 1 0" } else { "1" }, before(25, "100"));
        let mut fields = vec![
            (
                format!("'t {no_path} 1 43 0 0 2.5"),
                "t TEXT WEIGHT 2.5 NOSTEM PHONETIC dm:en SORTABLE UNF",
            ),
            (format!("'g {no_path} 8 0 9 7 \";"), "g TAG SEPARATOR ; CASESENSITIVE"),
            (format!("'p {no_path} 4 0 9"), "p GEO"),
        ];
        if version >= 18 {
            fields.push((
                "'n 1 'price 2 517 1".to_owned(),
                "price AS n NUMERIC INDEXMISSING SORTABLE NOINDEX",
            ));
        }
        if version >= 19 {
            let flat = format!("'f 0 16 0 9 {size} 0 1 3 0 {multi} {}", before(25, "100 1024"));
            fields.push((flat, "f VECTOR FLAT 6 TYPE FLOAT64 DIM 3 DISTANCE_METRIC L2"));
            let rest = format!("{} {} {}", since(25, "0.01"), since(27, "1"), since(28, "1 1024"));
            fields.push((
                format!("'h 0 16 0 9 {size} {tiered} 0 3 2 {multi} {capacity} 8 90 20 {rest}"),
                "h VECTOR HNSW 12 TYPE FLOAT32 DIM 3 DISTANCE_METRIC COSINE M 8 EF_CONSTRUCTION 90 \
                 EF_RUNTIME 20",
            ));
        }
        if version >= 22 {
            fields.push((format!("'s 0 32 0 9 {}", since(23, "0")), "s GEOSHAPE FLAT"));
        }
        if version >= 25 {
            fields.push((
                "'v 0 16 0 9 6 2 3 1024 3 3 1 0 0 32 200 0 0 0.01".to_owned(),
                "v VECTOR SVS-VAMANA 10 TYPE FLOAT16 DIM 3 DISTANCE_METRIC IP GRAPH_MAX_DEGREE 32 \
                 CONSTRUCTION_WINDOW_SIZE 200",
            ));
        }
        let (stored, schema): (Vec<String>, Vec<&str>) = fields.into_iter().unzip();
        let rule = format!("'HASH 2 'a: 'b: 1 '@t!='x' 0 1 'rank 0 0.5 9 {}", since(24, "0"));
        // Stop words, synonyms, the timeout and an alias. The flags include SKIPINITIALSCAN.
        let rest = "1 \"der 2 'eagle 1 'birds 'hawk 1 'birds 90000 1 'other";
        let items = format!("1 'i {} {} {} {rule} {rest}", 0x1389, stored.len(), stored.join(" "));
        let dictionary = module_data("scdtype00", 1, "1 'words 2 'one 1.0 'two 1.0");
        let dump = snapshot(&[module_data("ft_index0", version, &items), dictionary]);
        let expected = format!(
            "FT.CREATE i ON HASH PREFIX 2 a: b: FILTER \"@t!='x'\" SCORE_FIELD rank SCORE 0.5 LANGUAGE \
             german STOPWORDS 1 der MAXTEXTFIELDS TEMPORARY 90 NOHL NOFIELDS NOFREQS SCHEMA {}\n\
             FT.SYNUPDATE i birds eagle hawk\nFT.ALIASUPDATE other i\nFT.DICTADD words one two\n",
            schema.join(" ")
        );
        assert_eq!(index_lines(&dump), (0, expected), "version {version}");
        if version == 27 {
            let node = start_with(&dump, &[]);
            wait_for(&node, "FT.SEARCH other hawk NOCONTENT", "b:1");
            wait_for(&node, "FT.DICTDUMP words", "two");
        }
    }
}

#[test]
fn a_chinese_index_is_imported() {
    // Its language has the number 4.
    let index = "1 'news 83 1 't 0 1 0 9 0 1.0 'HASH 1 ' 0 0 0 0 1.0 4 0 0";
    let node = start_with(&snapshot(&[module_data("ft_index0", 23, index)]), &[]);
    wait_for(&node, "FT.SEARCH news sea", "b:1");
    RawClient::connect(node.address()).call(&["HSET", "b:2", "t", "明天图书馆不开门"]);
    wait_for(&node, "FT.SEARCH news 图书馆", "b:2");
}

#[test]
fn an_index_that_cannot_be_created_stops_the_import_or_is_skipped() {
    // The first has a vector without dimensions.
    let index = |name, field| format!("'{name} 83 1 {field} 'HASH 1 ' 0 0 0 0 1.0 0 0 0");
    let (bad, good) =
        (index("bad", "'v 0 16 0 9 0 0 0 0 0 0 9 9"), index("good", "'t 0 1 0 9 0 1.0"));
    let dump = snapshot(&[module_data("ft_index0", 23, &format!("2 {bad} {good}"))]);
    let dir = tempfile::tempdir().expect("a directory");
    fs::write(dir.path().join("dump.rdb"), &dump).expect("a file");
    let dir = dir.path().to_string_lossy();
    let (code, output) = run_eagledb(&["snapshot", "info", &format!("{dir}/dump.rdb")]);
    assert!(code == 0 && output.contains("1 of search index bad"), "{output}");
    wait_for(&start_with(&dump, &["--skip-unknown", "yes"]), "FT.SEARCH good sea", "b:1");
    let (node, _primary) = follow::<&str>(dump, &[], &[]);
    wait_for(&node, "INFO replication", "search index bad");
    let newer = snapshot(&[module_data("ft_index0", 99, &format!("1 {good}"))]);
    let (code, output) = index_lines(&newer);
    assert!(code == 1 && output.contains("ft_index0"), "{output}");
}

/// Starts a replica of a stand-in for Redis, which sends this snapshot and these commands.
pub(crate) fn follow<L: AsRef<[u8]>>(
    dump: Vec<u8>,
    lines: &[L],
    options: &[&str],
) -> (ServerProcess, thread::JoinHandle<std::net::TcpStream>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = listener.local_addr().expect("an address").port().to_string();
    let command = |line: &L| encode(&Vec::from_iter(line.as_ref().split(|byte| *byte == b' ')));
    let stream: Vec<u8> = lines.iter().flat_map(command).collect();
    let primary = thread::spawn(move || {
        let mut link = listener.accept().expect("a replica").0;
        let mut lines =
            BufReader::new(link.try_clone().expect("a socket")).lines().map_while(Result::ok);
        while let Some(count) = lines.next().and_then(|line| line[1..].parse::<usize>().ok()) {
            let request: Vec<String> = lines.by_ref().take(2 * count).collect();
            if request[1].eq_ignore_ascii_case("PSYNC") {
                break;
            }
            link.write_all(b"+OK\r\n").expect("a reply");
        }
        let head = format!("+FULLRESYNC {} 0\r\n${}\r\n", "a".repeat(40), dump.len());
        link.write_all(&[head.as_bytes(), &dump, &stream].concat()).expect("the data");
        link
    });
    let options = [&["--shards", "2", "--replicaof", "127.0.0.1", &port], options].concat();
    (ServerProcess::eagledb(&options), primary)
}

#[test]
fn a_replica_applies_the_search_commands_of_redis() {
    // Under their internal names, and also where there is nothing to do.
    let lines = [
        "_FT._CREATEIFNX i PREFIX 1 b: SCHEMA t TEXT",
        "FT._CREATEIFNX i PREFIX 1 b: SCHEMA t TEXT",
        "_FT._ALTERIFNX i SCHEMA ADD n NUMERIC",
        "FT._ALTERIFNX i SCHEMA ADD n NUMERIC",
        "_FT._ALIASADDIFNX other i",
        "_FT._ALIASADDIFNX other i",
        "_FT._ALIASDELIFX none",
        "_FT.SYNUPDATE i birds eagle hawk",
        "_FT.DICTADD words one two",
        "_FT.DICTDEL words one",
        "MULTI",
        "HSET b:1 n 5",
        "_FT._CREATEIFNX keeps SCHEMA t TEXT",
        "EXEC",
        "_FT._DROPINDEXIFX keeps _FORCEKEEPDOCS",
        "_FT._DROPINDEXIFX keeps _FORCEKEEPDOCS",
        // Old versions replicate a drop that deletes the documents.
        "HSET c:1 t x",
        "FT._CREATEIFNX deletes PREFIX 1 c: SCHEMA t TEXT",
        "FT._DROPIFX deletes",
        "SET last done",
    ];
    let (node, _primary) = follow(snapshot(&[]), &lines, &[]);
    wait_for(&node, "GET last", "done");
    wait_for(&node, "FT.SEARCH other hawk NOCONTENT FILTER n 5 5", "b:1");
    wait_for(&node, "FT.DICTDUMP words", "1\r\n$3\r\ntwo");
    wait_for(&node, "FT._LIST", "*1\r\n");
    wait_for(&node, "DBSIZE", ":2\r\n");
    let lines =
        ["_FT._CREATEIFNX i SCHEMA t NOSUCH", lines[2], lines[4], lines[7], "SET last done"];
    let (node, _primary) = follow(snapshot(&[]), &lines, &["--skip-unknown", "yes"]);
    wait_for(&node, "GET last", "done");
}

#[test]
fn the_indexes_of_a_snapshot_are_printed_as_commands() {
    // The option is left out, but not a prefix with its name.
    let node = ServerProcess::eagledb(&["--shards", "1"]);
    let mut conn = RawClient::connect(node.address());
    let create = ["FT.CREATE", "i", "PREFIX", "1", "SKIPINITIALSCAN", "SKIPINITIALSCAN", "SCHEMA"];
    assert_eq!(text(&conn.call(&[&create[..], &["two words", "TEXT"]].concat())), "OK");
    conn.call(&["FT.SYNUPDATE", "i", "g", "SKIPINITIALSCAN", "é"]);
    assert_eq!(text(&conn.call(&["SAVE"])), "OK");
    let expected = "FT.CREATE i PREFIX 1 SKIPINITIALSCAN SCHEMA \"two words\" TEXT\n\
                    FT.SYNUPDATE i g \"\\xc3\\xa9\"\n";
    let dump = fs::read(node.dir().join("snapshots/dump.rdb")).expect("a snapshot");
    assert_eq!(index_lines(&dump), (0, expected.to_owned()));
}

#[test]
fn an_index_that_skips_the_initial_scan_is_not_filled_by_another() {
    // Neither by its build nor by its expiries. So a drop deletes only the new document.
    let node = ServerProcess::eagledb(&["--shards", "2", "--pool", "none"]);
    for (line, expected) in [
        ("HSET old t sea", ":1"),
        ("HSET expiring t sea u x", ":2"),
        ("FT.CREATE first SCHEMA t TEXT u TEXT", "OK"),
        ("HPEXPIRE expiring 50 FIELDS 1 u", ":1"),
        ("FT.CREATE recent SKIPINITIALSCAN SCHEMA t TEXT", "OK"),
        ("HSET new t sea", ":1"),
        ("FT.CREATE all SCHEMA t TEXT", "OK"),
        ("FT.ALTER all SCHEMA ADD n NUMERIC", "OK"),
        ("FT.SEARCH all sea LIMIT 0 0", ":3"),
        ("FT.SEARCH recent sea NOCONTENT", "new"),
    ] {
        wait_for(&node, line, expected);
    }
    let mut conn = RawClient::connect(node.address());
    assert_eq!(text(&conn.call(&["FT.DROPINDEX", "recent", "DD"])), "OK");
    assert_eq!(conn.call_raw(&[b"EXISTS", b"old", b"new"]), b":1\r\n");
}

//! Tests search in the real binary: after a crash, on a replica and in a cluster.

use std::time::{Duration, Instant};

use eagle_resp::Value;
use eagle_tests::{
    cluster::{Cluster, ClusterClient, Node, PATIENCE, text},
    process::{Process, eagledb_path},
    wire::Wire,
};

const CREATE: [&str; 12] = [
    "FT.CREATE",
    "books",
    "PREFIX",
    "1",
    "book:",
    "SCHEMA",
    "title",
    "TEXT",
    "kind",
    "TAG",
    "price",
    "NUMERIC",
];

/// Disables the search timeout, which a busy machine might exceed.
const TAKE_TIME: [&str; 4] = ["FT.CONFIG", "SET", "TIMEOUT", "0"];

/// The results of a few queries: full-text with scores, tag and range, and grouped. All are sorted,
/// because ties are otherwise in indexing order.
fn answers(wire: &mut Wire) -> Vec<Value> {
    let questions: [&[&str]; 4] = [
        &["FT.SEARCH", "books", "eagles", "WITHSCORES", "SORTBY", "price", "LIMIT", "0", "100"],
        &["FT.SEARCH", "books", "*ea|ano*", "WITHSCORES", "SORTBY", "price", "LIMIT", "45", "9"],
        &["FT.SEARCH", "b", "@kind:{k3} @price:[100 200]", "SORTBY", "price", "LIMIT", "0", "20"],
        &[
            "FT.AGGREGATE",
            "books",
            "*",
            "GROUPBY",
            "1",
            "@kind",
            "REDUCE",
            "COUNT",
            "0",
            "SORTBY",
            "1",
            "@kind",
        ],
    ];
    questions.map(|question| wire.text(question)).into()
}

fn write(wire: &mut Wire, numbers: std::ops::Range<u32>) {
    for number in numbers {
        let (key, price) = (format!("book:{number}"), number.to_string());
        let title = if number.is_multiple_of(50) { "The Sea Eagle" } else { "Another one" };
        let kind = format!("k{}", number % 7);
        let set = ["HSET", &key, "title", title, "kind", &kind, "price", &price];
        assert_eq!(wire.text(&set), Value::Integer(3));
    }
}

#[test]
fn indexes_outlive_a_crash() {
    // After kill -9 searches find what they found before, with the same scores.
    for shards in ["1", "2"] {
        let options = ["--shards", shards, "--pool", "file"];
        let mut node = Process::eagledb(&options);
        let folder = node.folder();
        let mut wire = Wire::connect(node.address());
        write(&mut wire, 0..500);
        assert_eq!(wire.text(&CREATE), Value::Simple(b"OK".to_vec()));
        assert_eq!(wire.text(&TAKE_TIME), Value::Simple(b"OK".to_vec()));
        assert_eq!(wire.text(&["FT.ALIASADD", "b", "books"]), Value::Simple(b"OK".to_vec()));
        write(&mut wire, 500..1_000);
        let expected = answers(&mut wire);
        let Value::Array(found) = &expected[0] else { panic!("{:?}", expected[0]) };
        assert_eq!(found[0], Value::Integer(20));
        for _ in 0..2 {
            node.signal("KILL");
            node.wait(Duration::from_secs(60)).expect("it ends");
            node = Process::start_in(&eagledb_path(), &folder, &options);
            assert_eq!(answers(&mut Wire::connect(node.address())), expected, "{shards} shards");
        }
    }
}

#[test]
fn a_replica_finds_what_its_primary_finds() {
    // Covers definitions from before and after the full sync.
    let (primary, replica) =
        (Process::eagledb(&["--shards", "2"]), Process::eagledb(&["--shards", "1"]));
    let (mut ours, mut theirs) =
        (Wire::connect(primary.address()), Wire::connect(replica.address()));
    ours.text(&CREATE);
    ours.text(&TAKE_TIME);
    write(&mut ours, 0..200);
    let port = primary.address().port().to_string();
    theirs.text(&["REPLICAOF", "127.0.0.1", &port]);
    wait_for_answers(
        &mut theirs,
        &["FT.SEARCH", "books", "@price:[0 199]", "LIMIT", "0", "0"],
        200,
    );
    ours.text(&["FT.ALIASADD", "b", "books"]);
    write(&mut ours, 200..300);
    wait_for_answers(&mut theirs, &["FT.SEARCH", "b", "@price:[0 299]", "LIMIT", "0", "0"], 300);
    assert_eq!(answers(&mut theirs), answers(&mut ours));
    ours.text(&["FLUSHALL"]);
    let begin = Instant::now();
    while theirs.text(&["FT._LIST"]) != Value::Array(Vec::new()) {
        assert!(begin.elapsed() < Duration::from_secs(30), "the index goes with the keys");
        std::thread::sleep(Duration::from_millis(20));
    }
}

fn wait_for_answers(wire: &mut Wire, question: &[&str], count: i64) {
    let begin = Instant::now();
    while wire.text(question) != Value::Array(vec![Value::Integer(count)]) {
        assert!(begin.elapsed() < Duration::from_secs(30), "{:?}", wire.text(question));
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn a_search_in_a_cluster_finds_all_documents() {
    // Each node returns the same scores as a standalone node. A node that joins later gets the
    // index too. If a node does not respond, the search fails promptly.
    let mut cluster = Cluster::start(3, &["--pool", "none", "--shards", "2"]);
    cluster.create(3);
    let alone = Process::eagledb(&["--pool", "none", "--shards", "1"]);
    let (mut alone, mut client) =
        (Wire::connect(alone.address()), ClusterClient::new(cluster.port(0)));
    let ok = Value::Simple(b"OK".to_vec());
    let changes: [&[&str]; 3] = [&CREATE, &["FT.ALIASADD", "b", "books"], &TAKE_TIME];
    for (at, words) in changes.into_iter().enumerate() {
        assert_eq!((alone.text(words), cluster.wire(at).text(words)), (ok.clone(), ok.clone()));
    }
    write(&mut alone, 0..600);
    for number in 0..600_u32 {
        let (key, price) = (format!("book:{number}"), number.to_string());
        let title = if number.is_multiple_of(50) { "The Sea Eagle" } else { "Another one" };
        let kind = format!("k{}", number % 7);
        let set = ["HSET", &key, "title", title, "kind", &kind, "price", &price];
        assert_eq!(client.ask(&set), Value::Integer(3));
    }
    let expected = answers(&mut alone);
    let tags = alone.text(&["FT.TAGVALS", "books", "kind"]);
    for node in 0..3 {
        let mut wire = cluster.wire(node);
        assert_eq!(answers(&mut wire), expected, "node {node}");
        assert_eq!(wire.text(&["FT.TAGVALS", "books", "kind"]), tags, "node {node}");
        let facts = format!("{:?}", wire.text(&["FT.INFO", "books"]));
        assert!(facts.contains("Integer(600)"), "node {node}: {facts}");
    }
    cluster.nodes.push(Node::start(&["--pool", "none", "--shards", "1"]));
    let _said = cluster.manage("add-node", &[&cluster.place(3), &cluster.address(0)]);
    let (until, mut joined) = (Instant::now() + PATIENCE, cluster.wire(3));
    while joined.text(&["FT._LIST"]) != cluster.wire(0).text(&["FT._LIST"]) {
        assert!(Instant::now() < until, "the new node has no index");
        std::thread::sleep(Duration::from_millis(20));
    }
    assert_eq!(answers(&mut joined), expected);
    let begun = Instant::now();
    cluster.nodes[1].process.signal("STOP");
    let reply = joined.text(&["FT.SEARCH", "books", "eagles"]);
    cluster.nodes[1].process.signal("CONT");
    assert!(text(&reply).contains("did not answer the search"), "{reply:?}");
    assert!(begun.elapsed() < PATIENCE);
    let drop = ["FT.DROPINDEX", "books", "DD"];
    while cluster.wire(2).text(&drop) != ok {
        assert!(Instant::now() < until + PATIENCE, "the index stays");
        std::thread::sleep(Duration::from_millis(100));
    }
    assert_eq!(cluster.sizes(), [0; 4]);
}

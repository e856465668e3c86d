//! Tests search in the real binary: after a crash, on a replica and in a cluster.

use std::time::Duration;

use eagle_resp::RespValue;
use eagle_tests::{
    cluster::{ClusterClient, ClusterNode, TestCluster, text},
    process::{ServerProcess, eagledb_path},
    raw_client::RawClient,
    wait::{wait_for, wait_until},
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
const NO_TIMEOUT: [&str; 4] = ["FT.CONFIG", "SET", "TIMEOUT", "0"];

/// The results of a few queries: full-text with scores, tag and range, and grouped. All are sorted,
/// because ties are otherwise in indexing order.
fn query_results(
    conn: &mut RawClient,
    call: fn(&mut RawClient, &[&str]) -> RespValue,
) -> Vec<RespValue> {
    let queries: [&[&str]; 4] = [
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
    queries.map(|query| call(conn, query)).into()
}

/// Waits for a reply that is no error. In a cluster, a definition reaches a stalled node late, and
/// a search fails while any node is stalled.
fn wait_for_success(conn: &mut RawClient, args: &[&str]) -> RespValue {
    wait_for(|| match conn.call(args) {
        error @ RespValue::Error(_) => Err(text(&error)),
        reply => Ok(reply),
    })
}

fn write_books(conn: &mut RawClient, numbers: std::ops::Range<u32>) {
    for number in numbers {
        let (key, price) = (format!("book:{number}"), number.to_string());
        let title = if number.is_multiple_of(50) { "The Sea Eagle" } else { "Another one" };
        let kind = format!("k{}", number % 7);
        let set = ["HSET", &key, "title", title, "kind", &kind, "price", &price];
        assert_eq!(conn.call(&set), RespValue::Integer(3));
    }
}

#[test]
fn indexes_outlive_a_crash() {
    // After kill -9 searches find what they found before, with the same scores.
    for shards in ["1", "2"] {
        let options = ["--shards", shards];
        let mut node = ServerProcess::eagledb(&options);
        let dir = node.dir_handle();
        let mut conn = RawClient::connect(node.address());
        write_books(&mut conn, 0..500);
        assert_eq!(conn.call(&CREATE), RespValue::Simple(b"OK".to_vec()));
        assert_eq!(conn.call(&NO_TIMEOUT), RespValue::Simple(b"OK".to_vec()));
        assert_eq!(conn.call(&["FT.ALIASADD", "b", "books"]), RespValue::Simple(b"OK".to_vec()));
        write_books(&mut conn, 500..1_000);
        let expected = query_results(&mut conn, RawClient::call);
        let RespValue::Array(found) = &expected[0] else { panic!("{:?}", expected[0]) };
        assert_eq!(found[0], RespValue::Integer(20));
        for _ in 0..2 {
            node.signal("KILL");
            node.wait(Duration::from_secs(60)).expect("it ends");
            node = ServerProcess::start_in(&eagledb_path(), &dir, &options);
            assert_eq!(
                query_results(&mut RawClient::connect(node.address()), RawClient::call),
                expected,
                "{shards} shards"
            );
        }
    }
}

#[test]
fn a_replica_finds_what_its_primary_finds() {
    // Covers definitions from before and after the full sync.
    let (primary, replica) =
        (ServerProcess::eagledb(&["--shards", "2"]), ServerProcess::eagledb(&["--shards", "1"]));
    let (mut to_primary, mut to_replica) =
        (RawClient::connect(primary.address()), RawClient::connect(replica.address()));
    to_primary.call(&CREATE);
    to_primary.call(&NO_TIMEOUT);
    write_books(&mut to_primary, 0..200);
    let port = primary.address().port().to_string();
    to_replica.call(&["REPLICAOF", "127.0.0.1", &port]);
    wait_for_count(
        &mut to_replica,
        &["FT.SEARCH", "books", "@price:[0 199]", "LIMIT", "0", "0"],
        200,
    );
    to_primary.call(&["FT.ALIASADD", "b", "books"]);
    write_books(&mut to_primary, 200..300);
    wait_for_count(&mut to_replica, &["FT.SEARCH", "b", "@price:[0 299]", "LIMIT", "0", "0"], 300);
    assert_eq!(
        query_results(&mut to_replica, RawClient::call),
        query_results(&mut to_primary, RawClient::call)
    );
    to_primary.call(&["FLUSHALL"]);
    wait_until("the index goes with the keys", || {
        to_replica.call(&["FT._LIST"]) == RespValue::Array(Vec::new())
    });
}

fn wait_for_count(conn: &mut RawClient, query: &[&str], count: i64) {
    let expected = RespValue::Array(vec![RespValue::Integer(count)]);
    wait_until(&format!("{query:?} finds {count}"), || conn.call(query) == expected);
}

#[test]
#[ignore = "needs redis-cli"]
fn a_search_in_a_cluster_finds_all_documents() {
    // Each node returns the same scores as a standalone node. A node that joins later gets the
    // index too. If a node does not respond, the search fails.
    let mut cluster = TestCluster::start(3, &["--pool", "none", "--shards", "2"]);
    cluster.create(3);
    let standalone = ServerProcess::eagledb(&["--pool", "none", "--shards", "1"]);
    let (mut standalone, mut client) =
        (RawClient::connect(standalone.address()), ClusterClient::new(cluster.port(0)));
    let ok = RespValue::Simple(b"OK".to_vec());
    let changes: [&[&str]; 3] = [&CREATE, &["FT.ALIASADD", "b", "books"], &NO_TIMEOUT];
    for (at, args) in changes.into_iter().enumerate() {
        assert_eq!(
            (standalone.call(args), wait_for_success(&mut cluster.connect(at), args)),
            (ok.clone(), ok.clone())
        );
    }
    write_books(&mut standalone, 0..600);
    for number in 0..600_u32 {
        let (key, price) = (format!("book:{number}"), number.to_string());
        let title = if number.is_multiple_of(50) { "The Sea Eagle" } else { "Another one" };
        let kind = format!("k{}", number % 7);
        let set = ["HSET", &key, "title", title, "kind", &kind, "price", &price];
        assert_eq!(client.request(&set), RespValue::Integer(3));
    }
    let expected = query_results(&mut standalone, RawClient::call);
    let tags = standalone.call(&["FT.TAGVALS", "books", "kind"]);
    for node in 0..3 {
        let mut conn = cluster.connect(node);
        assert_eq!(query_results(&mut conn, wait_for_success), expected, "node {node}");
        assert_eq!(
            wait_for_success(&mut conn, &["FT.TAGVALS", "books", "kind"]),
            tags,
            "node {node}"
        );
        let facts = format!("{:?}", wait_for_success(&mut conn, &["FT.INFO", "books"]));
        assert!(facts.contains("Integer(600)"), "node {node}: {facts}");
    }
    cluster.nodes.push(ClusterNode::start(&["--pool", "none", "--shards", "1"]));
    let _output =
        cluster.run_cluster_cli("add-node", &[&cluster.bus_address(3), &cluster.address(0)]);
    let mut joined = cluster.connect(3);
    wait_until("the new node has the index", || {
        joined.call(&["FT._LIST"]) == cluster.connect(0).call(&["FT._LIST"])
    });
    assert_eq!(query_results(&mut joined, wait_for_success), expected);
    cluster.nodes[1].process.signal("STOP");
    let reply = joined.call(&["FT.SEARCH", "books", "eagles"]);
    cluster.nodes[1].process.signal("CONT");
    assert!(text(&reply).contains("did not answer the search"), "{reply:?}");
    // A node that cannot confirm its definitions deletes nothing.
    let counts = cluster.key_counts();
    let signal_others = |name: &str| {
        for at in [0, 1, 3] {
            cluster.nodes[at].process.signal(name);
        }
    };
    signal_others("STOP");
    let reply = cluster.connect(2).call(&["FT.DROPINDEX", "books", "DD"]);
    signal_others("CONT");
    assert!(matches!(reply, RespValue::Error(_)), "{reply:?}");
    assert_eq!(cluster.key_counts(), counts);
    assert_eq!(wait_for_success(&mut cluster.connect(2), &["FT.DROPINDEX", "books", "DD"]), ok);
    assert_eq!(cluster.key_counts(), [0; 4]);
}

#[test]
#[ignore = "needs redis-cli"]
fn all_nodes_read_a_query_in_the_dialect_of_its_coordinator() {
    // One node has another default dialect. The text has an operand that dialect 1 lacks.
    let cluster = TestCluster::start(3, &["--pool", "none", "--shards", "1"]);
    cluster.create(3);
    cluster.connect(2).run_pipeline(["CONFIG SET search-default-dialect 2"]);
    let mut client = ClusterClient::new(cluster.port(0));
    for args in [&CREATE[..], &NO_TIMEOUT] {
        wait_for_success(&mut cluster.connect(0), args);
    }
    for number in 0..30 {
        let (key, kind) = (format!("book:{number}"), ["ida", "tom"][number % 2]);
        client.request(&["HSET", &key, "title", "receipt", "kind", kind]);
    }
    let query = "@kind:{ida} invoice|receipt|w'x'";
    for (node, expected) in [(0, 15), (2, 30)] {
        let mut conn = cluster.connect(node);
        let mut call = |args: &[&str]| match wait_for_success(&mut conn, args) {
            RespValue::Array(results) => results,
            other => panic!("{other:?}"),
        };
        assert_eq!(call(&["FT.SEARCH", "books", query])[0], RespValue::Integer(expected));
        let rows = call(&["FT.AGGREGATE", "books", query, "LOAD", "1", "@kind"]);
        assert_eq!(rows.len() as i64, 1 + expected, "node {node}");
    }
}

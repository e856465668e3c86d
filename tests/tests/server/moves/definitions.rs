//! Tests that each serving node has the function libraries and search indexes that its clients use,
//! and that nodes with a password reach each other without `masterauth`.

use eagle_tests::process::Process;

use super::*;

fn library(name: &str, result: i64) -> String {
    format!("#!lua name={name}\nredis.register_function('{name}', function() return {result} end)")
}

fn meet(cluster: &Cluster, node: usize, other: usize) {
    let (port, bus) = (cluster.port(other).to_string(), cluster.nodes[other].bus.to_string());
    insist(cluster, node, &["CLUSTER", "MEET", "127.0.0.1", &port, &bus]);
}

fn await_reply(cluster: &Cluster, node: usize, words: &[&str], expected: &Value) {
    let what = format!("{words:?} on node {node}");
    until(cluster, &what, || cluster.wire(node).text(words) == *expected);
}

#[test]
fn libraries_go_with_the_slots() {
    // Atomically to a node with a replica, and key by key. A target that already has slots keeps
    // its own versions.
    let cluster = Cluster::start(4, &["--shards", "2"]);
    insist(&cluster, 0, &["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]);
    (1..4).for_each(|node| meet(&cluster, node, 0));
    insist(&cluster, 3, &["CLUSTER", "REPLICATE", &cluster.id(1)]);
    await_in_sync(&cluster, 1, 1);
    for (node, name, result) in [(0, "f", 7), (0, "g", 8), (1, "g", 1)] {
        let loaded = cluster.wire(node).text(&["FUNCTION", "LOAD", &library(name, result)]);
        assert_eq!(text(&loaded), name);
    }
    let move_slot = |slot: &str| {
        let words = ["CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", slot, slot, "NODE", &cluster.id(1)];
        insist(&cluster, 0, &words);
        until(&cluster, "the slot moves", || {
            state(cluster.nodes[0].process.address()) == "success"
        });
    };
    let mut client = ClusterClient::new(cluster.port(0));
    let mut call = |function: &str, key: &str| {
        client.at_owner(key, |wire| match wire.text(&["FCALL", function, "1", key]) {
            Value::Integer(result) => Ok(result),
            other => Err(other),
        })
    };
    move_slot("3300");
    assert_eq!([call("f", "b"), call("g", "b")], [7, 8]);
    cluster.wire(1).text(&["FUNCTION", "LOAD", "REPLACE", &library("g", 9)]);
    cluster.wire(0).text(&["FUNCTION", "LOAD", &library("h", 10)]);
    move_slot("3301");
    fail_over(&cluster, 3);
    assert_eq!([call("f", "b"), call("g", "b"), call("h", "b")], [7, 9, 10]);
    let ids = [0, 1, 2].map(|node| cluster.id(node));
    assert_eq!(cluster.move_slot(&ids, SlotId::of(b"a"), 2), Some((0, 2)));
    assert_eq!([call("f", "a"), call("g", "a"), call("h", "a")], [7, 8, 10]);
}

#[test]
fn a_converted_server_brings_its_indexes_and_libraries() {
    // It joins the cluster of an empty node, which becomes its replica and takes over.
    let mut standalone = Process::eagledb(&["--shards", "2"]);
    let mut wire = Wire::connect(standalone.address());
    wire.text(&["FT.CREATE", "i", "PREFIX", "1", "d:", "SCHEMA", "t", "TAG"]);
    wire.text(&["FT.ALIASADD", "alias", "i"]);
    wire.text(&["FUNCTION", "LOAD", &library("f", 7)]);
    wire.text(&["HSET", "d:1", "t", "a"]);
    standalone.signal("TERM");
    standalone.wait(PATIENCE).expect("it ends");
    let mut cluster = Cluster::start(3, &["--shards", "2"]);
    cluster.nodes[0].process = standalone;
    cluster.nodes[0].begin_again();
    until(&cluster, "it has loaded", || cluster.field(0, "loading") == "0");
    insist(&cluster, 0, &["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]);
    meet(&cluster, 0, 1);
    meet(&cluster, 2, 1);
    insist(&cluster, 1, &["CLUSTER", "REPLICATE", &cluster.id(0)]);
    await_in_sync(&cluster, 0, 1);
    fail_over(&cluster, 1);
    let found = Value::Array(vec![Value::Integer(1), Value::Bulk(b"d:1".to_vec())]);
    for node in 0..3 {
        await_reply(&cluster, node, &["FT.SEARCH", "alias", "*", "NOCONTENT"], &found);
    }
    await_reply(&cluster, 1, &["FCALL", "f", "1", "d:1"], &Value::Integer(7));
}

#[test]
fn a_node_takes_over_the_indexes_of_the_cluster_that_it_joins() {
    // This holds even if it has changed its own more often, and includes indexes defined later.
    let cluster = Cluster::start(2, &["--shards", "2", "--pool", "none"]);
    let create = |node, name| insist(&cluster, node, &["FT.CREATE", name, "SCHEMA", "t", "TAG"]);
    insist(&cluster, 0, &["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]);
    create(0, "first");
    ["x", "y", "z"].into_iter().for_each(|name| create(1, name));
    meet(&cluster, 1, 0);
    create(0, "second");
    let listed = cluster.wire(0).text(&["FT._LIST"]);
    assert!(matches!(&listed, Value::Array(names) if names.len() == 2), "{listed:?}");
    await_reply(&cluster, 1, &["FT._LIST"], &listed);
}

#[test]
fn nodes_log_in_with_requirepass() {
    // Covers replication, slot migration, libraries, searches and the cluster tool. The third node
    // has no password yet, and rejects AUTH.
    let mut cluster = Cluster::start(2, &["--shards", "1", "--requirepass", "secret"]);
    cluster.nodes.push(Node::start(&["--shards", "1"]));
    cluster.nodes.push(Node::start(&["--shards", "1", "--requirepass", "secret"]));
    let ask = |node: usize, words: &[&str]| {
        let mut wire = cluster.wire(node);
        wire.text(&["AUTH", "secret"]);
        wire.text(words)
    };
    let insist =
        |node, words: &[&str]| until(&cluster, words[1], || text(&ask(node, words)) == "OK");
    let (port, bus) = (cluster.port(0).to_string(), cluster.nodes[0].bus.to_string());
    insist(0, &["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]);
    (1..4).for_each(|node| insist(node, &["CLUSTER", "MEET", "127.0.0.1", &port, &bus]));
    insist(3, &["CLUSTER", "REPLICATE", &text(&ask(0, &["CLUSTER", "MYID"]))]);
    until(&cluster, "the replica is in sync", || {
        text(&ask(0, &["INFO", "replication"])).contains("eagle_replicas_in_sync:1")
    });
    insist(0, &["FT.CREATE", "i", "SCHEMA", "t", "TAG"]);
    ask(0, &["FUNCTION", "LOAD", &library("f", 7)]);
    for number in 0..30 {
        assert_eq!(ask(0, &["HSET", &format!("d:{number}"), "t", "a"]), Value::Integer(1));
    }
    manage(&cluster, &["rebalance", "--by", "keys", "--requirepass", "secret"]);
    for node in 0..3 {
        assert_ne!(ask(node, &["DBSIZE"]), Value::Integer(0), "node {node}");
        assert_eq!(ask(node, &["FCALL", "f", "0"]), Value::Integer(7), "node {node}");
        let counted = Value::Array(vec![Value::Integer(30)]);
        let count = || ask(node, &["FT.SEARCH", "i", "*", "LIMIT", "0", "0"]);
        until(&cluster, "all documents are found", || count() == counted);
    }
}

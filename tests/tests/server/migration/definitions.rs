//! Tests that each serving node has the function libraries and search indexes that its clients use,
//! and that nodes with a password reach each other without `masterauth`.

use eagle_tests::process::ServerProcess;

use super::*;

fn library(name: &str, result: i64) -> String {
    format!("#!lua name={name}\nredis.register_function('{name}', function() return {result} end)")
}

pub(super) fn meet(cluster: &TestCluster, node: usize, other: usize) {
    let (port, bus) = (cluster.port(other).to_string(), cluster.nodes[other].bus_port.to_string());
    retry_until_ok(cluster, node, &["CLUSTER", "MEET", "127.0.0.1", &port, &bus]);
}

pub(super) fn await_reply(cluster: &TestCluster, node: usize, args: &[&str], expected: &RespValue) {
    let what = format!("{args:?} on node {node}");
    wait_until(cluster, &what, || cluster.connect(node).call(args) == *expected);
}

#[test]
fn libraries_go_with_the_slots() {
    // Atomically to a node with a replica, and key by key. A target with another version of a
    // library refuses the slot.
    let cluster = TestCluster::start(4, &["--shards", "2"]);
    retry_until_ok(&cluster, 0, &["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]);
    (1..4).for_each(|node| meet(&cluster, node, 0));
    retry_until_ok(&cluster, 3, &["CLUSTER", "REPLICATE", &cluster.id(1)]);
    await_in_sync(&cluster, 1, 1);
    for (node, name, result) in [(0, "f", 7), (0, "g", 8), (1, "g", 1)] {
        let loaded = cluster.connect(node).call(&["FUNCTION", "LOAD", &library(name, result)]);
        assert_eq!(text(&loaded), name);
    }
    let start = |slot: &str| {
        let args = ["CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", slot, slot, "NODE", &cluster.id(1)];
        retry_until_ok(&cluster, 0, &args);
    };
    let await_move = || {
        wait_until(&cluster, "the slot moves", || {
            migration_state(cluster.nodes[0].process.address()) == "success"
        });
    };
    let mut client = ClusterClient::new(cluster.port(0));
    let mut call = |function: &str, key: &str| {
        client.with_owner(key, |conn| match conn.call(&["FCALL", function, "1", key]) {
            RespValue::Integer(result) => Ok(result),
            other => Err(other),
        })
    };
    start("3300");
    assert!(cluster.nodes[0].process.wait_for_log("the target has another library 'g'"));
    assert_eq!(cluster.connect(1).call(&["FCALL", "g", "0"]), RespValue::Integer(1));
    cluster.connect(1).call(&["FUNCTION", "DELETE", "g"]);
    await_move();
    assert_eq!([call("f", "b"), call("g", "b")], [7, 8]);
    cluster.connect(0).call(&["FUNCTION", "LOAD", &library("h", 10)]);
    start("3301");
    await_move();
    fail_over(&cluster, 3);
    assert_eq!([call("f", "b"), call("g", "b"), call("h", "b")], [7, 8, 10]);
    let ids = [0, 1, 2].map(|node| cluster.id(node));
    assert_eq!(cluster.move_slot(&ids, SlotId::of(b"a"), 2), Some((0, 2)));
    assert_eq!([call("f", "a"), call("g", "a"), call("h", "a")], [7, 8, 10]);
}

#[test]
fn a_converted_server_brings_its_indexes_and_libraries() {
    // It joins the cluster of an empty node, which becomes its replica and takes over.
    let mut standalone = ServerProcess::eagledb(&["--shards", "2"]);
    let mut conn = RawClient::connect(standalone.address());
    conn.call(&["FT.CREATE", "i", "PREFIX", "1", "d:", "SCHEMA", "t", "TAG"]);
    conn.call(&["FT.ALIASADD", "alias", "i"]);
    conn.call(&["FUNCTION", "LOAD", &library("f", 7)]);
    conn.call(&["HSET", "d:1", "t", "a"]);
    standalone.signal("TERM");
    standalone.wait(CLUSTER_TIMEOUT).expect("it ends");
    let mut cluster = TestCluster::start(3, &["--shards", "2"]);
    cluster.nodes[0].process = standalone;
    cluster.nodes[0].start_again();
    wait_until(&cluster, "it has loaded", || cluster.info_field(0, "loading") == "0");
    retry_until_ok(&cluster, 0, &["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]);
    meet(&cluster, 0, 1);
    meet(&cluster, 2, 1);
    retry_until_ok(&cluster, 1, &["CLUSTER", "REPLICATE", &cluster.id(0)]);
    await_in_sync(&cluster, 0, 1);
    fail_over(&cluster, 1);
    let found = RespValue::Array(vec![RespValue::Integer(1), RespValue::Bulk(b"d:1".to_vec())]);
    for node in 0..3 {
        await_reply(&cluster, node, &["FT.SEARCH", "alias", "*", "NOCONTENT"], &found);
    }
    await_reply(&cluster, 1, &["FCALL", "f", "1", "d:1"], &RespValue::Integer(7));
}

#[test]
fn a_node_takes_over_the_indexes_of_the_cluster_that_it_joins() {
    // This holds even if it has changed its own more often, and includes indexes defined later.
    let cluster = TestCluster::start(2, &["--shards", "2", "--pool", "none"]);
    let create =
        |node, name| retry_until_ok(&cluster, node, &["FT.CREATE", name, "SCHEMA", "t", "TAG"]);
    retry_until_ok(&cluster, 0, &["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]);
    create(0, "first");
    ["x", "y", "z"].into_iter().for_each(|name| create(1, name));
    meet(&cluster, 1, 0);
    create(0, "second");
    let listed = cluster.connect(0).call(&["FT._LIST"]);
    assert!(matches!(&listed, RespValue::Array(names) if names.len() == 2), "{listed:?}");
    await_reply(&cluster, 1, &["FT._LIST"], &listed);
    assert_eq!(set_aside(&cluster, 1, "lost-indexes-").matches("ft._createifnx").count(), 3);
}

/// The contents of a node's files whose names begin like this.
fn set_aside(cluster: &TestCluster, node: usize, prefix: &str) -> String {
    let files = std::fs::read_dir(cluster.nodes[node].process.dir()).expect("a folder").flatten();
    let files = files.filter(|file| file.file_name().to_string_lossy().starts_with(prefix));
    let bytes = Vec::from_iter(files.flat_map(|file| std::fs::read(file.path()).expect("a file")));
    String::from_utf8_lossy(&bytes).into_owned()
}

#[test]
fn the_keys_of_a_slot_that_is_taken_are_set_aside() {
    // They do not return with the slot.
    let cluster = TestCluster::start(2, &["--shards", "2"]);
    retry_until_ok(&cluster, 0, &["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]);
    meet(&cluster, 1, 0);
    retry_until_ok(&cluster, 0, &["SET", "b", "old price"]);
    for node in [1, 0] {
        retry_until_ok(&cluster, node, &["CLUSTER", "SETSLOT", "3300", "NODE", &cluster.id(node)]);
        await_reply(&cluster, node, &["EXISTS", "b"], &RespValue::Integer(0));
    }
    assert!(set_aside(&cluster, 0, "lost-keys-").contains("old price"));
}

#[test]
fn nodes_log_in_with_requirepass() {
    // Covers replication, slot migration, libraries, searches and the cluster tool. The third node
    // has no password yet, and knows that of the others only from `masterauth`.
    let mut cluster = TestCluster::start(2, &["--shards", "1", "--requirepass", "secret"]);
    cluster.nodes.push(ClusterNode::start(&["--shards", "1", "--masterauth", "secret"]));
    cluster.nodes.push(ClusterNode::start(&["--shards", "1", "--requirepass", "secret"]));
    let send_command = |node: usize, args: &[&str]| {
        let mut conn = cluster.connect(node);
        conn.call(&["AUTH", "secret"]);
        conn.call(args)
    };
    let retry_ok = |node, args: &[&str]| {
        wait_until(&cluster, args[1], || text(&send_command(node, args)) == "OK");
    };
    let (port, bus) = (cluster.port(0).to_string(), cluster.nodes[0].bus_port.to_string());
    retry_ok(0, &["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]);
    (1..4).for_each(|node| retry_ok(node, &["CLUSTER", "MEET", "127.0.0.1", &port, &bus]));
    retry_ok(3, &["CLUSTER", "REPLICATE", &text(&send_command(0, &["CLUSTER", "MYID"]))]);
    wait_until(&cluster, "the replica is in sync", || {
        text(&send_command(0, &["INFO", "replication"])).contains("eagle_replicas_in_sync:1")
    });
    retry_ok(0, &["FT.CREATE", "i", "SCHEMA", "t", "TAG"]);
    send_command(0, &["FUNCTION", "LOAD", &library("f", 7)]);
    for number in 0..30 {
        assert_eq!(
            send_command(0, &["HSET", &format!("d:{number}"), "t", "a"]),
            RespValue::Integer(1)
        );
    }
    run_cluster_tool(&cluster, &["rebalance", "--by", "keys", "--requirepass", "secret"]);
    for node in 0..3 {
        assert_ne!(send_command(node, &["DBSIZE"]), RespValue::Integer(0), "node {node}");
        assert_eq!(send_command(node, &["FCALL", "f", "0"]), RespValue::Integer(7), "node {node}");
        let counted = RespValue::Array(vec![RespValue::Integer(30)]);
        let count = || send_command(node, &["FT.SEARCH", "i", "*", "LIMIT", "0", "0"]);
        wait_until(&cluster, "all documents are found", || count() == counted);
    }
}

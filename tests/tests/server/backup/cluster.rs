//! The backup of a cluster, whose groups are restored one by one.

use eagle_node::backup::format_time;
use eagle_shard::slot::SlotId;
use eagle_tests::{
    cluster::{LONG_TIMEOUT, TestCluster},
    ports::free_port,
    process::{ServerProcess, eagledb_path},
    wait::wait_until,
};

use super::fixture::{TestStore, await_state, call, next_ms, run, stop, take_snapshot};

/// Starts a node from a group's backup, with the slots that the tool prints.
fn restore_group(store: &TestStore, group: &str, until: &str) -> (ServerProcess, String) {
    let (dir, add_slots) = store.restore_dir(&["--group", group, "--until", until]);
    let options = format!(
        "--shards 1 --cluster-enabled yes --cluster-require-full-coverage no --cluster-port {}",
        free_port()
    );
    let args: Vec<&str> = options.split(' ').chain(LONG_TIMEOUT).collect();
    let server = ServerProcess::start_in(&eagledb_path(), &dir, &args);
    assert_eq!(call(server.address(), &add_slots), "OK");
    (server, add_slots.replace("CLUSTER ADDSLOTSRANGE ", ""))
}

#[test]
fn each_group_is_restored_with_its_slots_and_the_indexes() {
    // A slot migrates, and the index of the snapshot is replaced. Just before the source deletes
    // the keys it no longer owns them, and while the target gets them it does not own them yet.
    let store = TestStore::new();
    let cluster = TestCluster::start(2, &["--backup-url", &store.url, "--shutdown-timeout", "60"]);
    let nodes @ [source, target] = [0, 1].map(|node| cluster.nodes[node].process.address());
    await_state(target, "standby");
    cluster.meet(1, 0);
    run(source, "CLUSTER ADDSLOTSRANGE 0 9999");
    run(target, "CLUSTER ADDSLOTSRANGE 10000 16383");
    cluster.await_agreement();
    for node in nodes {
        await_state(node, "ok");
    }
    let groups = nodes.map(|node| call(node, "CLUSTER MYSHARDID"));
    assert_eq!([b"a", b"b", b"c"].map(|key| SlotId::of(key).get()), [15495, 3300, 7365]);
    run(source, "FT.CREATE old SCHEMA n NUMERIC; HSET {b}1 n 1; HSET c n 1");
    take_snapshot(source);
    run(source, "HSET {b}2 n 2; FT.DROPINDEX old; FT.CREATE new SCHEMA n NUMERIC");
    run(target, "HSET a n 1");
    wait_until("the index", || !call(target, "FT.INFO new").contains("nknown"));
    let before = format_time(next_ms());
    run(source, &format!("CLUSTER MIGRATESLOTS SLOTSRANGE 3300 3300 NODE {}", cluster.id(1)));
    wait_until("the deletion", || {
        !store.tool("find", &["DEL", "--group", &groups[0]]).1.is_empty()
    });
    cluster.await_agreement();
    let after = format_time(next_ms());
    run(source, &format!("CLUSTER SETSLOT 7365 MIGRATING {}", cluster.id(1)));
    let key_by_key = format_time(next_ms());
    for node in cluster.nodes {
        stop(node.process, "TERM");
    }

    let position = |line: &String| line.split(' ').next().unwrap().to_owned();
    let deleting = position(&store.lines("find", &["DEL", "--group", &groups[0]])[0]);
    let importing = position(&store.lines("find", &["RESTORE", "--group", &groups[1]])[1]);
    for (group, until, slots, keys) in [
        (0, &before, "0 9999", 3),
        (1, &importing, "10000 16383", 1),
        (0, &deleting, "0 3299 3301 9999", 1),
        (1, &after, "3300 3300 10000 16383", 3),
    ] {
        let (node, added) = restore_group(&store, &groups[group], until);
        assert_eq!((&*added, call(node.address(), "DBSIZE")), (slots, format!("Integer({keys})")));
        wait_until("the index", || {
            call(node.address(), "FT.SEARCH new * LIMIT 0 0").contains(&format!("({keys})"))
        });
        assert!(call(node.address(), "FT.INFO old").contains("nknown"));
    }
    store.lines("verify", &[]);
    store.assert_refuses(&[], "--group");
    store.assert_refuses(&["--group", &groups[0], "--until", &key_by_key], "key by key: 7365");
    std::fs::remove_dir_all(store.folder().join(&groups[1])).unwrap();
    store.assert_refuses(&["--group", &groups[0], "--until", &after], &groups[1]);
}

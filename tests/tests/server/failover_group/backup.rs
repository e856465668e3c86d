//! The backup of a failover group.

use eagle_tests::process::ServerProcess;

use super::fixture::{LONG_TIMEOUT, TestGroup, words};
use crate::backup::fixture::{
    TestStore, await_state, await_upload, backup_info, call, note_digest,
};

fn options(store: &TestStore) -> Vec<&str> {
    [LONG_TIMEOUT, ["--backup-url", &store.url], ["--enable-debug-command", "yes"]].concat()
}

#[test]
fn a_restored_node_founds_the_group() {
    // Its snapshot is empty, so only replayed commands create its keys. Of nodes that all seemed
    // empty, the first would become the primary, and replace them.
    let store = TestStore::new();
    let server = ServerProcess::eagledb(&["--backup-url", &store.url]);
    await_state(server.address(), "ok");
    assert_eq!(call(server.address(), "SET k restored"), "OK");
    await_upload(server.address());
    let mut group = TestGroup::new(&LONG_TIMEOUT, None);
    store.lines("restore", &[group.dirs[1].path().to_str().unwrap()]);
    (0..3).for_each(|node| group.start(node));
    assert_eq!(group.on_primary("GET k"), (1, "restored".to_owned()));
}

#[test]
fn a_write_that_the_replicas_lack_is_not_backed_up() {
    // They hang, so the primary cannot acknowledge it, and a successor would not have it. The
    // segment of the write before it is uploaded meanwhile. A snapshot with it waits too.
    let store = TestStore::new();
    let mut group = TestGroup::new(&options(&store), None);
    // In a finalized group, the changes of directives below would need a majority.
    for dir in &group.dirs {
        std::fs::write(dir.path().join("eagle.features"), "3").expect("a file");
    }
    (0..3).for_each(|node| group.start(node));
    let primary = group.wait_for_replicas(2);
    group.wait_for_voters();
    let address = group.network.nodes[primary];
    await_state(address, "ok");
    let snapshot_ms = backup_info(address, "snapshot_ms");
    for line in ["CONFIG SET backup-interval 3600", "SET committed 1"] {
        assert_eq!(group.call(primary, line), "OK");
    }
    let signal =
        |name| (0..3).filter(|node| *node != primary).for_each(|node| group.signal(node, name));
    signal("STOP");
    let mut client = group.connect(primary);
    client.send(&[words("SET pending 1")]);
    group.wait_for_reply(primary, "INFO keyspace", "keys=2");
    let started = || group.log(primary).matches("Background saving started").count();
    let before = started();
    assert_eq!(group.call(primary, "CONFIG SET backup-snapshot-interval 1"), "OK");
    group.wait_for("a snapshot", || (started() > before).then_some(()));
    assert_eq!(group.call(primary, "CONFIG SET backup-interval 1"), "OK");
    group.wait_for("the segment", || store.lines("find", &["committed"]).pop());
    assert!(store.lines("find", &["pending"]).is_empty());
    assert_eq!(backup_info(address, "snapshot_ms"), snapshot_ms);
    signal("CONT");
    group.wait_for("the write", || store.lines("find", &["pending"]).pop());
}

#[test]
fn a_failover_continues_the_backup_without_a_snapshot() {
    // Each primary leaves a write that it has not uploaded. Then a replica is the target of --into.
    let store = TestStore::new();
    let group = TestGroup::formed(&options(&store));
    let mut primary = group.wait_for_replicas(2);
    await_state(group.network.nodes[primary], "ok");
    for _ in 0..2 {
        await_upload(group.network.nodes[primary]);
        assert_eq!(group.call(primary, "CONFIG SET backup-interval 1h"), "OK");
        group.call(primary, "INCR count");
        group.fail_over([primary, (primary + 1) % 3], "PING");
        primary = group.wait_for_replicas(2);
        assert_eq!(group.call(primary, "CONFIG SET backup-interval 1"), "OK");
        await_state(group.network.nodes[primary], "ok");
    }
    let point = note_digest(group.network.nodes[primary]);
    group.call(primary, "DEL count");
    await_upload(group.network.nodes[primary]);
    assert_eq!(store.objects("rdb").len(), 1, "{}", group.logs());
    store.assert_restores(&point);
    let replica = group.network.nodes[(primary + 1) % 3].to_string();
    store.lines("restore", &["--until", &point.0, "--into", &replica]);
    assert_eq!(group.call(primary, "GET count"), "2");
}

#[test]
fn a_group_without_its_volumes_is_foreign_or_restores_itself() {
    // It stays foreign after a failover. A node with living peers needs no store.
    let store = TestStore::new();
    let mut group = TestGroup::formed(&options(&store));
    let addresses = group.network.nodes.clone();
    await_state(addresses[0], "ok");
    for line in ["ACL SETUSER app on >password", "SET kept 1"] {
        assert_eq!(group.on_primary(line).1, "OK");
    }
    await_upload(addresses[0]);
    for (restores, state) in [("no", "foreign"), ("yes", "ok")] {
        group.kill_all();
        for node in 0..3 {
            group.lose_disk(node);
            group.options[node].extend(["--restore-if-empty", restores].map(str::to_owned));
        }
        group.start_all();
        await_state(addresses[group.wait_for_replicas(2)], state);
        group.wait_for_voters();
        group.fail_over([0, 1], "PING");
        await_state(addresses[1], state);
    }
    group.wait_for_reply(1, "AUTH app password", "OK");
    store.set_reachable(false);
    group.stop(0, "TERM");
    group.lose_disk(0);
    group.start(0);
    group.wait_for_reply(0, "INFO keyspace", "keys=1,");
}

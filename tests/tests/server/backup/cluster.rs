//! The backup of a cluster, whose groups are restored one by one or together.

use std::{net::SocketAddr, path::Path, sync::Arc, thread};

use eagle_node::backup::format_time;
use eagle_shard::slot::SlotId;
use eagle_tests::{
    cluster::{ClusterClient, LONG_TIMEOUT, TestCluster, text},
    ports::free_port,
    process::{ServerProcess, eagledb_path},
    wait::wait_until,
};
use tempfile::TempDir;

use super::fixture::{
    TestStore, await_state, backup_number, call, copy_dir, new_dir, next_ms, run, stop,
    take_snapshot,
};

/// Starts a node from a group's backup. Also returns the slots that the tool prints.
fn restore_group(store: &TestStore, group: &str, until: &str) -> (ServerProcess, String) {
    let (dir, add_slots) = store.restore_dir(&["--group", group, "--until", until]);
    let options = format!(
        "--shards 1 --cluster-enabled yes --cluster-require-full-coverage no --cluster-port {}",
        free_port()
    );
    let args: Vec<&str> = options.split(' ').chain(LONG_TIMEOUT).collect();
    let server = ServerProcess::start_in(&eagledb_path(), &dir, &args);
    assert_eq!(call(server.address(), "CLUSTER MYSHARDID"), group);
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
        store.tool("find", &["DEL", "--group", &groups[0]]).1.contains(" DEL ")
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
        (0, &key_by_key, "0 3299 3301 9999", 1),
        (1, &after, "3300 3300 10000 16383", 3),
    ] {
        let (node, added) = restore_group(&store, &groups[group], until);
        assert_eq!((&*added, call(node.address(), "DBSIZE")), (slots, format!("Integer({keys})")));
        wait_until("the index", || {
            call(node.address(), "FT.SEARCH new * LIMIT 0 0").contains(&format!("({keys})"))
        });
        assert!(call(node.address(), "FT.INFO old").contains("nknown"));
    }
    let dir = new_dir();
    let (_, printed) = store.tool("restore", &[dir.path().to_str().unwrap(), "--until", &deleting]);
    assert!(printed.contains(&format!("Only group {}", groups[0])), "{printed}");
    store.lines("verify", &[]);
    std::fs::remove_dir_all(store.folder().join(&groups[1])).unwrap();
    store.assert_refuses(&["--until", &after], &groups[1]);
    assert_eq!(store.tool("verify", &[]).0, 1);
}

#[test]
fn a_node_with_slots_is_foreign_until_it_joins_the_cluster() {
    // This is the order of `redis-cli --cluster create`.
    let store = TestStore::new();
    let cluster = TestCluster::start(2, &["--backup-url", &store.url, "--shutdown-timeout", "60"]);
    let [first, second] = [0, 1].map(|node| cluster.nodes[node].process.address());
    run(first, "CLUSTER ADDSLOTSRANGE 0 9999");
    await_state(first, "ok");
    run(second, "CLUSTER ADDSLOTSRANGE 10000 16383");
    await_state(second, "foreign");
    cluster.meet(1, 0);
    cluster.await_agreement();
    await_state(second, "ok");
    run(second, "SET a 1");
    let (group, until) = (call(second, "CLUSTER MYSHARDID"), format_time(next_ms()));
    for node in cluster.nodes {
        stop(node.process, "TERM");
    }
    let (node, slots) = restore_group(&store, &group, &until);
    assert_eq!((&*slots, &*call(node.address(), "DBSIZE")), ("10000 16383", "Integer(1)"));
    store.lines("verify", &[]);
}

/// Starts one of two nodes that name each other in `cluster-join`.
fn start_node(dir: &Arc<TempDir>, port: u16, [a, b]: [u16; 2], options: &str) -> ServerProcess {
    let line = format!(
        "--shards 2 --cluster-enabled yes --cluster-share-users yes --cluster-secret secret \
         --cluster-join 127.0.0.1:{a} 127.0.0.1:{b} --shutdown-timeout 60 {options}"
    );
    let args: Vec<&str> = line.split_whitespace().chain(LONG_TIMEOUT).collect();
    ServerProcess::start_at(&eagledb_path(), dir, port, &[], &args).expect("it starts")
}

/// Starts both. None may wait for the other's start.
fn start_nodes(dirs: &[Arc<TempDir>; 2], options: &str) -> [ServerProcess; 2] {
    let ports = [free_port(), free_port()];
    let start = |node: usize| start_node(&dirs[node], ports[node], ports, options);
    let nodes = thread::scope(|scope| {
        [0, 1].map(|node| scope.spawn(move || start(node))).map(|it| it.join().unwrap())
    });
    await_info(&nodes, "known_nodes:2");
    nodes
}

/// Writes a key, and waits for its upload. A cluster's stream has no published messages.
fn await_write(server: SocketAddr, key: &str) {
    let start_ms = next_ms();
    run(server, &format!("SET {key} 1"));
    wait_until("the upload", || backup_number(server, "until_ms") >= start_ms);
}

fn await_info(nodes: &[ServerProcess; 2], field: &str) {
    wait_until(field, || nodes.iter().all(|it| call(it.address(), "CLUSTER INFO").contains(field)));
}

/// Forms a cluster of empty nodes, and waits for a state of their backups.
fn form_cluster(options: &str, state: &str) -> [ServerProcess; 2] {
    let nodes = start_nodes(&[new_dir(), new_dir()], options);
    for (node, slots) in nodes.iter().zip(["0 9999", "10000 16383"]) {
        assert_eq!(call(node.address(), &format!("CLUSTER ADDSLOTSRANGE {slots}")), "OK");
        await_state(node.address(), state);
    }
    await_info(&nodes, "cluster_state:ok");
    nodes
}

#[test]
fn a_whole_cluster_is_restored_with_an_open_slot_and_its_users() {
    // Into folders, into a new live cluster, and by empty nodes, which continue the backup.
    let store = TestStore::new();
    let options = format!("--backup-url {}", store.url);
    let nodes = form_cluster(&options, "ok");
    let [source, target] = nodes.each_ref().map(ServerProcess::address);
    run(source, "ACL SETUSER app on >password; MSET {b}1 1 {b}2 1 {b}3 1");
    run(
        target,
        &format!("SET a 1; CLUSTER SETSLOT 3300 IMPORTING {}", call(source, "CLUSTER MYID")),
    );
    run(source, &format!("CLUSTER SETSLOT 3300 MIGRATING {}", call(target, "CLUSTER MYID")));
    run(source, &format!("MIGRATE 127.0.0.1 {} {{b}}1 0 60000", target.port()));
    // This key is on both nodes, as in the middle of a `MIGRATE`.
    run(source, &format!("MIGRATE 127.0.0.1 {} {{b}}3 0 60000 COPY", target.port()));
    drop(nodes.map(|node| stop(node, "TERM")));
    let assert_has_keys = |nodes: &[ServerProcess; 2]| {
        await_info(nodes, "cluster_state:ok");
        let mut client = ClusterClient::new(nodes[0].port());
        for key in ["a", "{b}1", "{b}2", "{b}3"] {
            wait_until(key, || text(&client.request(&["GET", key])) == "1");
        }
    };

    let ((restored, _), dirs) = (store.restore_dir(&[]), [new_dir(), new_dir()]);
    (0..2).for_each(|node| copy_dir(&restored.path().join(node.to_string()), dirs[node].path()));
    let nodes = start_nodes(&dirs, "");
    let source = nodes[0].address();
    wait_until("the open slot", || call(source, "GET {b}1").contains("ASK"));
    wait_until("the duplicate's removal", || call(source, "DBSIZE") == "Integer(1)");
    assert_has_keys(&nodes);
    drop(nodes);

    let live = form_cluster(&format!("{options} --restore-if-empty no"), "foreign");
    store.lines("restore", &["--into", &live[1].address().to_string()]);
    assert_has_keys(&live);

    let nodes = start_nodes(&[new_dir(), new_dir()], &(options + " --restore-if-empty yes"));
    assert_has_keys(&nodes);
    for node in &nodes {
        await_state(node.address(), "ok");
        assert_eq!(call(node.address(), "AUTH app password"), "OK");
    }
    assert_eq!(std::fs::read_dir(store.folder()).unwrap().count(), 2);
}

#[test]
fn a_source_keeps_only_the_moved_keys_that_the_backup_of_its_importer_lacks() {
    // That backup ends after the first key. The source's has a later snapshot, and later writes.
    assert_keeps_moved_keys(false);
}

#[test]
fn a_source_that_has_crashed_is_restored_to_before_a_move_that_its_importer_lacks() {
    // Its new timeline begins without the key.
    assert_keeps_moved_keys(true);
}

fn assert_keeps_moved_keys(crashes: bool) {
    let store = TestStore::new();
    let options = format!("--backup-url {} --enable-debug-command yes", store.url);
    let mut nodes = form_cluster(&options, "ok");
    let [source, target] = nodes.each_ref().map(ServerProcess::address);
    let migrate = |key: &str| format!("MIGRATE 127.0.0.1 {} {{b}}{key} 0 60000", target.port());
    run(source, "MSET {b}consumed 1 {b}moved 1 {b}deleted 1");
    run(target, &format!("CLUSTER SETSLOT 3300 IMPORTING {}", call(source, "CLUSTER MYID")));
    run(source, &format!("CLUSTER SETSLOT 3300 MIGRATING {}", call(target, "CLUSTER MYID")));
    run(source, &migrate("consumed"));
    next_ms();
    run(target, "ASKING; DEL {b}consumed");
    await_write(target, "a");
    let early = new_dir();
    copy_dir(&store.folder(), early.path());
    run(source, &format!("{}; DEL {{b}}deleted", migrate("moved")));
    if crashes {
        await_write(source, "g");
        let [first, second] = nodes;
        let ports = [source.port(), target.port()];
        nodes = [start_node(&stop(first, "KILL"), ports[0], ports, &options), second];
        await_state(source, "ok");
    } else {
        take_snapshot(source);
        // The operator gives up, and begins again.
        run(source, "CLUSTER SETSLOT 3300 STABLE");
        run(target, "CLUSTER SETSLOT 3300 STABLE");
        take_snapshot(source);
        run(target, &format!("CLUSTER SETSLOT 3300 IMPORTING {}", call(source, "CLUSTER MYID")));
        run(source, &format!("CLUSTER SETSLOT 3300 MIGRATING {}", call(target, "CLUSTER MYID")));
        run(source, "SET f later");
    }
    drop(nodes.map(|node| stop(node, "TERM")));
    replace_importer(&store, early.path());

    let live = ServerProcess::eagledb(&[]);
    store.lines("restore", &["--into", &live.address().to_string()]);
    let has_key = |key: &str| call(live.address(), &format!("EXISTS {key}")) == "Integer(1)";
    let existing = ["{b}moved", "f", "{b}consumed", "{b}deleted"].map(has_key);
    assert_eq!(existing, [true, !crashes, false, crashes]);
}

#[test]
fn an_importer_keeps_the_keys_that_stable_has_left_if_its_source_has_opened_the_slot_again() {
    // The importer's backup ends while the slot is closed. No write of the source is left out.
    let store = TestStore::new();
    let nodes = form_cluster(&format!("--backup-url {}", store.url), "ok");
    let [source, target] = nodes.each_ref().map(ServerProcess::address);
    let open = || {
        run(target, &format!("CLUSTER SETSLOT 3300 IMPORTING {}", call(source, "CLUSTER MYID")));
        run(source, &format!("CLUSTER SETSLOT 3300 MIGRATING {}", call(target, "CLUSTER MYID")));
    };
    run(source, "SET {b}moved 1");
    open();
    run(source, &format!("MIGRATE 127.0.0.1 {} {{b}}moved 0 60000", target.port()));
    run(source, "CLUSTER SETSLOT 3300 STABLE");
    run(target, "CLUSTER SETSLOT 3300 STABLE");
    take_snapshot(source);
    await_write(target, "a");
    let early = new_dir();
    copy_dir(&store.folder(), early.path());
    open();
    run(source, "SET f later");
    drop(nodes.map(|node| stop(node, "TERM")));
    replace_importer(&store, early.path());

    let live = ServerProcess::eagledb(&[]);
    store.lines("restore", &["--into", &live.address().to_string()]);
    assert_eq!(call(live.address(), "EXISTS {b}moved f"), "Integer(2)");
}

/// Replaces the backup of the group that has received keys with that in an earlier copy.
fn replace_importer(store: &TestStore, early: &Path) {
    let found = store.lines("find", &["RESTORE"]);
    let importer = found[0].split('/').next().expect("a group");
    std::fs::remove_dir_all(store.folder().join(importer)).unwrap();
    std::fs::rename(early.join(importer), store.folder().join(importer)).unwrap();
}

#[test]
fn a_crash_of_the_source_costs_no_write_if_both_backups_go_on() {
    // No key moves after the crash, so only the receipt after the snapshot covers the earlier one.
    let store = TestStore::new();
    let options = format!("--backup-url {}", store.url);
    let [source, target] = form_cluster(&options, "ok");
    let ([from, to], ports) =
        ([source.address(), target.address()], [source.port(), target.port()]);
    run(from, "MSET {b}moved 1 {b}stays 1");
    run(to, &format!("CLUSTER SETSLOT 3300 IMPORTING {}", call(from, "CLUSTER MYID")));
    run(from, &format!("CLUSTER SETSLOT 3300 MIGRATING {}", call(to, "CLUSTER MYID")));
    run(from, &format!("MIGRATE 127.0.0.1 {} {{b}}moved 0 60000", ports[1]));
    let source = start_node(&stop(source, "KILL"), ports[0], ports, &options);
    await_state(source.address(), "ok");
    wait_until("a write", || call(from, "SET f later") == "OK");
    let live = ServerProcess::eagledb(&[]);
    await_write(from, "g");
    wait_until("a restore without a warning", || {
        let (code, printed) = store.tool("restore", &["--into", &live.address().to_string()]);
        code == 0 && !printed.contains("migrati")
    });
    assert_eq!(call(live.address(), "EXISTS {b}moved {b}stays f"), "Integer(3)");
}

#[test]
fn a_standalone_server_does_not_expose_what_shared_users_have_protected() {
    // A command has restricted the default user, so no configuration file says so.
    ["resetpass >secret", "-@all +ping"].into_iter().for_each(assert_needs_protection);
}

fn assert_needs_protection(rules: &str) {
    let store = TestStore::new();
    let nodes = form_cluster(&format!("--backup-url {}", store.url), "ok");
    run(nodes[0].address(), &format!("ACL SETUSER default {rules}"));
    drop(nodes.map(|node| stop(node, "TERM")));
    let (restored, dir) = (store.restore_dir(&[]).0, new_dir());
    copy_dir(&restored.path().join("0"), dir.path());
    let starts = |options: &str| {
        let args = Vec::from_iter(options.split(' '));
        ServerProcess::start_at(&eagledb_path(), &dir, free_port(), &[], &args).is_some()
    };
    assert!(!starts("--protected-mode no"));
    assert!(starts("--protected-mode yes") && starts("--protected-mode no --requirepass other"));
}

#[test]
fn each_listed_snapshot_of_a_cluster_restores() {
    // Without a stream, no two groups cover the same time.
    let store = TestStore::new();
    for node in form_cluster(&format!("--backup-url {} --backup-interval 0", store.url), "ok") {
        take_snapshot(node.address());
        stop(node, "TERM");
    }
    let listed = store.lines("list", &[]);
    assert!(listed.len() >= 4, "{listed:?}");
    for words in listed.iter().map(|line| line.split(' ').collect::<Vec<_>>()) {
        store.restore_dir(&["--until", words[3], "--group", words[5]]);
    }
    let (_, last) = store.restore_dir(&["--until", &format_time(next_ms())]);
    assert!(last.ends_with("/1 has the slots 10000-16383"), "{last}");
}

#[test]
fn a_server_that_replaces_a_cluster_has_the_latest_data() {
    // The cluster's timelines stay in the store after the transfer.
    let store = TestStore::new();
    for node in form_cluster(&format!("--backup-url {}", store.url), "ok") {
        stop(node, "TERM");
    }
    let server = store.start(&new_dir(), "--restore-if-empty no", "foreign");
    store.transfer_to(server.address());
    run(server.address(), "SET a new");
    stop(server, "TERM");
    assert_eq!(call(store.restore("").address(), "GET a"), "new");
}

#[test]
fn a_cluster_continues_the_backup_of_a_server_only_with_its_data() {
    // An empty cluster gets the server's URL, and then the server itself becomes a cluster.
    let store = TestStore::new();
    let server = store.start(&new_dir(), "", "ok");
    run(server.address(), "SET a 1");
    for (dir, state) in [(new_dir(), "foreign"), (stop(server, "TERM"), "ok")] {
        let options = format!("--cluster-enabled yes --cluster-port {}", free_port());
        let node = store.launch(&dir, &options, ServerProcess::start_at).expect("it starts");
        assert_eq!(call(node.address(), "CLUSTER ADDSLOTSRANGE 0 16383"), "OK");
        await_state(node.address(), state);
        stop(node, "TERM");
        assert_eq!(call(store.restore("").address(), "GET a"), "1");
    }
}

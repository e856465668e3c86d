//! Tests cluster nodes that restart with no data or with an older copy. Such a node is not elected,
//! and overwrites no other node's keys.

use std::{
    fs,
    path::Path,
    process::Command,
    thread,
    time::{Duration, Instant},
};

use eagle_resp::Value;
use eagle_tests::{
    cluster::{Cluster, Node, PATIENCE, text},
    oracles,
};
use tempfile::TempDir;

const STAYS_DOWN: &str = "The group stays down";
const KEYS: i64 = 20;

fn until(cluster: &Cluster, what: &str, mut is_so: impl FnMut() -> bool) {
    let until = Instant::now() + PATIENCE;
    while !is_so() {
        let logs = || cluster.nodes.iter().map(|node| node.process.log()).collect::<Vec<_>>();
        assert!(Instant::now() < until, "{what}\n{}", logs().join("\n"));
        thread::sleep(Duration::from_millis(20));
    }
}

fn ask(cluster: &Cluster, node: usize, line: &str) -> String {
    text(&cluster.wire(node).text(&line.split(' ').collect::<Vec<_>>()))
}

fn insist(cluster: &Cluster, node: usize, line: &str) {
    until(cluster, line, || ask(cluster, node, line) == "OK");
}

/// Three nodes. The first has all slots, the second is its replica, and the third only votes.
fn pair_and_voter(arguments: &[&str]) -> Cluster {
    let arguments = [&["--shards", "2", "--cluster-node-timeout", "3000"], arguments].concat();
    let cluster = Cluster::start(3, &arguments);
    insist(&cluster, 0, "CLUSTER ADDSLOTSRANGE 0 16383");
    let meet = format!("CLUSTER MEET 127.0.0.1 {} {}", cluster.port(0), cluster.nodes[0].bus);
    (1..3).for_each(|node| insist(&cluster, node, &meet));
    insist(&cluster, 1, &format!("CLUSTER REPLICATE {}", cluster.id(0)));
    let votes = |node: usize| cluster.nodes[node].status().matches(" votes ").count() == 3;
    until(&cluster, "all vote", || (0..3).all(votes));
    find_primary(&cluster);
    cluster
}

/// Waits until one of the pair serves, with the other in sync. Returns it.
fn find_primary(cluster: &Cluster) -> usize {
    let mut primary = None;
    until(cluster, "the group is healthy", || {
        primary = (0..2).find(|node| {
            cluster.field(*node, "eagle_replicas_in_sync") == "1"
                && cluster.follows(1 - node)
                && cluster.nodes[*node].info("state") == "ok"
        });
        primary.is_some()
    });
    primary.expect("it was found")
}

/// Writes keys on both shards.
fn write_keys(cluster: &Cluster, node: usize, prefix: &str) {
    (0..KEYS).for_each(|key| insist(cluster, node, &format!("SET {prefix}{key} value")));
}

fn wait_for_keys(cluster: &Cluster, node: usize, keys: i64) {
    let has_them = || cluster.wire(node).text(&["DBSIZE"]) == Value::Integer(keys);
    until(cluster, &format!("node {node} has {keys} keys"), has_them);
}

fn stop(cluster: &mut Cluster, node: usize, signal: &str) {
    cluster.nodes[node].process.signal(signal);
    cluster.nodes[node].process.wait(PATIENCE).expect("it ends");
}

/// Kills both nodes of the pair, so that neither notices the other's death.
fn kill_pair(cluster: &mut Cluster) {
    (0..2).for_each(|node| cluster.nodes[node].process.signal("STOP"));
    (0..2).for_each(|node| stop(cluster, node, "KILL"));
}

/// Copies the files with this name prefix. Existing files are overwritten in place.
fn copy_files(from: &Path, to: &Path, prefix: &str) {
    for entry in fs::read_dir(from).expect("a directory").flatten() {
        let name = entry.file_name();
        if name.to_string_lossy().starts_with(prefix) && name != "log" && entry.path().is_file() {
            fs::copy(entry.path(), to.join(name)).expect("it is copied");
        }
    }
}

/// Removes the files and directories with this name prefix.
fn remove_files(folder: &Path, prefix: &str) {
    for entry in fs::read_dir(folder).expect("a directory").flatten() {
        if entry.file_name().to_string_lossy().starts_with(prefix) {
            let path = entry.path();
            let removed =
                if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
            removed.expect("it is removed");
        }
    }
}

/// Stops a node, copies its directory and starts it again.
fn back_up(cluster: &mut Cluster, node: usize) -> TempDir {
    let backup = TempDir::new().expect("a directory");
    stop(cluster, node, "TERM");
    copy_files(cluster.nodes[node].process.dir(), backup.path(), "");
    cluster.nodes[node].begin_again();
    backup
}

/// Makes the primary the last node in sync, lets it overwrite a key alone, and kills it. The
/// replica keeps running.
fn kill_last_in_sync(cluster: &mut Cluster, primary: usize) {
    cluster.nodes[1 - primary].process.signal("STOP");
    until(cluster, "it is out of sync", || cluster.field(primary, "eagle_replicas_in_sync") == "0");
    insist(cluster, primary, "SET key0 later");
    stop(cluster, primary, "KILL");
    cluster.nodes[1 - primary].process.signal("CONT");
}

/// Starts a node and checks that it reports its group as down and serves nothing.
fn start_stale(cluster: &mut Cluster, node: usize) {
    cluster.nodes[node].begin_again();
    until(cluster, "it stays down", || cluster.nodes[node].status().contains(STAYS_DOWN));
    assert!(cluster.nodes[node].process.says("CLUSTER FAILOVER TAKEOVER"));
    let reply = ask(cluster, node, "GET key0");
    assert!(reply.starts_with("CLUSTERDOWN"), "{reply}");
}

#[test]
fn the_last_node_in_sync_waits_for_an_operator_if_it_starts_empty() {
    // Without pools, and with new ones. The replica keeps its keys and is promoted manually.
    for pool in ["none", "file"] {
        let mut cluster = pair_and_voter(&["--pool", pool]);
        write_keys(&cluster, 0, "key");
        kill_last_in_sync(&mut cluster, 0);
        remove_files(cluster.nodes[0].process.dir(), "shard-");
        start_stale(&mut cluster, 0);
        assert_eq!(ask(&cluster, 1, "CLUSTER FAILOVER TAKEOVER"), "OK");
        assert_eq!(find_primary(&cluster), 1);
        (0..2).for_each(|node| wait_for_keys(&cluster, node, KEYS));
    }
}

#[test]
fn an_older_pool_of_one_shard_is_noticed_until_an_operator_accepts_it() {
    // The pool is overwritten in place, so the file keeps its identity. A restart changes nothing.
    let mut cluster = pair_and_voter(&[]);
    write_keys(&cluster, 0, "old");
    let backup = back_up(&mut cluster, 1);
    assert_eq!(ask(&cluster, find_primary(&cluster), "GET old0"), "value");
    insist(&cluster, 1, "CLUSTER FAILOVER");
    until(&cluster, "it takes over", || find_primary(&cluster) == 1);
    write_keys(&cluster, 1, "key");
    kill_last_in_sync(&mut cluster, 1);
    let folder = cluster.nodes[1].process.folder();
    remove_files(folder.path(), "shard-01.stage");
    copy_files(backup.path(), folder.path(), "shard-01.");
    start_stale(&mut cluster, 1);
    assert!(cluster.nodes[1].process.says("The pool of shard 1 lacks writes"));
    stop(&mut cluster, 1, "TERM");
    start_stale(&mut cluster, 1);
    wait_for_keys(&cluster, 0, 2 * KEYS);
    assert_eq!(ask(&cluster, 1, "CLUSTER FAILOVER TAKEOVER"), "OK");
    assert_eq!(find_primary(&cluster), 1);
    assert_eq!(ask(&cluster, 1, "GET old0"), "value");
}

#[test]
fn a_copy_of_a_running_replica_does_not_replace_its_primary() {
    // The last writes follow the copy so closely that other nodes may not know of them.
    let mut cluster = pair_and_voter(&[]);
    let (folder, backup) =
        (cluster.nodes[1].process.folder(), TempDir::new().expect("a directory"));
    cluster.nodes[1].process.signal("STOP");
    copy_files(folder.path(), backup.path(), "");
    cluster.nodes[1].process.signal("CONT");
    find_primary(&cluster);
    write_keys(&cluster, 0, "key");
    kill_pair(&mut cluster);
    remove_files(folder.path(), "");
    copy_files(backup.path(), folder.path(), "");
    cluster.nodes[1].begin_again();
    assert!(cluster.nodes[1].process.says("a copy of pools that were in use"));
    until(&cluster, "it follows", || cluster.nodes[1].process.log().contains("is a replica of"));
    cluster.nodes[0].begin_again();
    assert_eq!(find_primary(&cluster), 0);
    (0..2).for_each(|node| wait_for_keys(&cluster, node, KEYS));
}

#[test]
fn other_nodes_notice_an_old_backup_of_a_whole_folder() {
    // The backup follows a graceful shutdown and has the nodes.conf of that time. The node catches
    // up with the Raft log and finds that it is the last in sync.
    let mut cluster = pair_and_voter(&[]);
    let backup = back_up(&mut cluster, 1);
    find_primary(&cluster);
    insist(&cluster, 1, "CLUSTER FAILOVER");
    until(&cluster, "it takes over", || find_primary(&cluster) == 1);
    write_keys(&cluster, 1, "key");
    kill_last_in_sync(&mut cluster, 1);
    let folder = cluster.nodes[1].process.folder();
    remove_files(folder.path(), "");
    copy_files(backup.path(), folder.path(), "");
    start_stale(&mut cluster, 1);
    assert!(cluster.nodes[1].process.says("This folder is an older copy"));
    assert_eq!(ask(&cluster, 0, "CLUSTER FAILOVER TAKEOVER"), "OK");
    assert_eq!(find_primary(&cluster), 0);
    (0..2).for_each(|node| wait_for_keys(&cluster, node, KEYS));
}

#[test]
fn ordinary_restarts_of_all_nodes_need_no_operator() {
    // Also twice without a write in between, and without pools.
    for (pool, kept) in [("file", KEYS), ("none", 0)] {
        let mut cluster = pair_and_voter(&["--pool", pool]);
        write_keys(&cluster, 0, "key");
        for (round, signal) in ["KILL", "KILL", "TERM"].into_iter().enumerate() {
            cluster.nodes.iter().for_each(|node| node.process.signal(signal));
            for node in &mut cluster.nodes {
                node.process.wait(PATIENCE).expect("it ends");
            }
            cluster.nodes.iter_mut().for_each(Node::begin_again);
            let primary = find_primary(&cluster);
            wait_for_keys(&cluster, primary, kept);
            if round == 1 {
                insist(&cluster, primary, "SET gone value");
                assert_eq!(cluster.wire(primary).text(&["DEL", "gone"]), Value::Integer(1));
            }
        }
        for node in &cluster.nodes {
            let log = node.process.log();
            assert!(!log.contains("lacks writes") && !log.contains("older copy"), "{log}");
        }
    }
}

#[test]
fn a_node_with_an_empty_folder_takes_the_place_of_its_old_self() {
    // It is back before the failover, so the replica initially mistakes it for its primary.
    let mut cluster = pair_and_voter(&[]);
    write_keys(&cluster, 0, "key");
    let old = cluster.id(0);
    stop(&mut cluster, 0, "KILL");
    remove_files(cluster.nodes[0].process.dir(), "");
    cluster.nodes[0].begin_again();
    assert_eq!(find_primary(&cluster), 1);
    (0..2).for_each(|node| wait_for_keys(&cluster, node, KEYS));
    let is_gone = |node: usize| !ask(&cluster, node, "CLUSTER NODES").contains(&old);
    until(&cluster, "its old ID is gone", || (0..3).all(is_gone));
}

#[test]
fn no_slot_migrates_to_a_node_that_is_about_to_replace_a_replica() {
    // For some seconds it is a primary without slots. As a replica it would drop the migrated keys.
    let mut cluster = pair_and_voter(&[]);
    insist(&cluster, 0, "SET {b}key value");
    stop(&mut cluster, 1, "KILL");
    remove_files(cluster.nodes[1].process.dir(), "");
    cluster.nodes[1].begin_again();
    let (source, target) = (cluster.id(0), cluster.id(1));
    let requests = [
        (1, format!("CLUSTER SETSLOT 3300 IMPORTING {source}")),
        (0, format!("CLUSTER SETSLOT 3300 MIGRATING {target}")),
        (0, format!("CLUSTER MIGRATESLOTS SLOTSRANGE 3300 3300 NODE {target}")),
    ];
    let mut was_refused = false;
    until(&cluster, "it is a replica", || {
        for (node, request) in &requests {
            let reply = ask(&cluster, *node, request);
            assert_ne!(reply, "OK", "{request}");
            was_refused |= reply.contains("replace a lost replica");
        }
        cluster.follows(1)
    });
    assert!(was_refused);
    wait_for_keys(&cluster, 1, 1);
}

#[test]
fn an_empty_node_does_not_replace_the_last_node_in_sync() {
    // The old ID is shown as failed, although its address responds.
    let mut cluster = pair_and_voter(&[]);
    write_keys(&cluster, 0, "key");
    let old = cluster.id(0);
    kill_last_in_sync(&mut cluster, 0);
    remove_files(cluster.nodes[0].process.dir(), "");
    cluster.nodes[0].begin_again();
    let has_warned = || cluster.nodes[0].process.log().contains("This node is empty");
    until(&cluster, "it says what to do", has_warned);
    until(&cluster, "its old ID has failed", || {
        let nodes = ask(&cluster, 2, "CLUSTER NODES");
        let line = nodes.lines().find(|line| line.starts_with(&old)).expect("it is a member");
        line.contains("fail") && line.contains("disconnected")
    });
    wait_for_keys(&cluster, 1, KEYS);
    assert_eq!(ask(&cluster, 1, "CLUSTER FAILOVER TAKEOVER"), "OK");
    assert_eq!(find_primary(&cluster), 1);
    (0..2).for_each(|node| wait_for_keys(&cluster, node, KEYS));
}

#[test]
fn del_node_removes_a_lost_node() {
    // Only valkey-cli looks for a node that it cannot connect to.
    let Some(server) = oracles::valkey9() else { return };
    let mut cluster = pair_and_voter(&[]);
    let lost = cluster.id(0);
    stop(&mut cluster, 0, "KILL");
    insist(&cluster, 1, "SET key value");
    let mut cli = Command::new(server.with_file_name("valkey-cli"));
    let output = cli.args(["--cluster", "del-node", &cluster.address(1), &lost]).output();
    let output = output.expect("valkey-cli runs");
    assert!(output.status.success(), "{output:?}");
    let is_gone = |node: usize| !ask(&cluster, node, "CLUSTER NODES").contains(&lost);
    until(&cluster, "it is gone", || (1..3).all(is_gone));
}

//! Tests cluster nodes that restart with no data or with an older copy. Such a node is not elected,
//! and overwrites no other node's keys.

use std::{
    fs,
    path::Path,
    process::Command,
    thread,
    time::{Duration, Instant},
};

use eagle_resp::RespValue;
use eagle_tests::{
    cluster::{CLUSTER_TIMEOUT, ClusterNode, TestCluster, text},
    oracles,
};
use tempfile::TempDir;

const STAYS_DOWN: &str = "The group stays down";
const KEYS: i64 = 20;
/// The `cluster-node-timeout` where a node must be found to have failed.
const TIMEOUT_MS: u64 = 3_000;

fn wait_until(cluster: &TestCluster, what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + CLUSTER_TIMEOUT;
    while !condition() {
        let logs = || cluster.nodes.iter().map(|node| node.process.log()).collect::<Vec<_>>();
        assert!(Instant::now() < deadline, "{what}\n{}", logs().join("\n"));
        thread::sleep(Duration::from_millis(100));
    }
}

fn send_command(cluster: &TestCluster, node: usize, line: &str) -> String {
    text(&cluster.connect(node).call(&line.split(' ').collect::<Vec<_>>()))
}

fn retry_until_ok(cluster: &TestCluster, node: usize, line: &str) {
    wait_until(cluster, line, || send_command(cluster, node, line) == "OK");
}

/// Three nodes. The first has all slots, the second is its replica, and the third only votes.
fn pair_and_voter(arguments: &[&str]) -> TestCluster {
    let cluster = TestCluster::start(3, arguments);
    retry_until_ok(&cluster, 0, "CLUSTER ADDSLOTSRANGE 0 16383");
    (1..3).for_each(|node| cluster.meet(node, 0));
    retry_until_ok(&cluster, 1, &format!("CLUSTER REPLICATE {}", cluster.id(0)));
    cluster.await_voters(3);
    find_primary(&cluster);
    cluster
}

/// Waits until one of the pair serves, with the other in sync. Returns it.
fn find_primary(cluster: &TestCluster) -> usize {
    let mut primary = None;
    wait_until(cluster, "the group is healthy", || {
        primary = (0..2).find(|node| {
            cluster.info_field(*node, "eagle_replicas_in_sync") == "1"
                && cluster.is_link_up(1 - node)
                && cluster.nodes[*node].cluster_info("state") == "ok"
        });
        primary.is_some()
    });
    primary.expect("it was found")
}

/// Writes keys on both shards.
fn write_keys(cluster: &TestCluster, node: usize, prefix: &str) {
    (0..KEYS).for_each(|key| retry_until_ok(cluster, node, &format!("SET {prefix}{key} value")));
}

fn wait_for_keys(cluster: &TestCluster, node: usize, keys: i64) {
    let has_them = || cluster.connect(node).call(&["DBSIZE"]) == RespValue::Integer(keys);
    wait_until(cluster, &format!("node {node} has {keys} keys"), has_them);
}

fn stop(cluster: &mut TestCluster, node: usize, signal: &str) {
    cluster.nodes[node].process.signal(signal);
    cluster.nodes[node].process.wait(CLUSTER_TIMEOUT).expect("it ends");
}

/// Kills both nodes of the pair, so that neither notices the other's death.
fn kill_pair(cluster: &mut TestCluster) {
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
fn remove_files(dir: &Path, prefix: &str) {
    for entry in fs::read_dir(dir).expect("a directory").flatten() {
        if entry.file_name().to_string_lossy().starts_with(prefix) {
            let path = entry.path();
            let removed =
                if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
            removed.expect("it is removed");
        }
    }
}

/// Stops a node, copies its directory and starts it again.
fn back_up(cluster: &mut TestCluster, node: usize) -> TempDir {
    let backup = TempDir::new().expect("a directory");
    stop(cluster, node, "TERM");
    copy_files(cluster.nodes[node].process.dir(), backup.path(), "");
    cluster.nodes[node].start_again();
    backup
}

/// Makes the primary the last node in sync, lets it overwrite a key alone, and kills it. The
/// replica keeps running.
fn kill_last_in_sync(cluster: &mut TestCluster, primary: usize) {
    cluster.nodes[1 - primary].process.signal("STOP");
    wait_until(cluster, "it is out of sync", || {
        cluster.info_field(primary, "eagle_replicas_in_sync") == "0"
    });
    retry_until_ok(cluster, primary, "SET key0 later");
    stop(cluster, primary, "KILL");
    cluster.nodes[1 - primary].process.signal("CONT");
}

/// Starts a node and checks that it reports its group as down and serves nothing.
fn start_stale(cluster: &mut TestCluster, node: usize) {
    cluster.nodes[node].start_again();
    wait_until(cluster, "it stays down", || cluster.nodes[node].status().contains(STAYS_DOWN));
    assert!(cluster.nodes[node].process.wait_for_log("CLUSTER FAILOVER TAKEOVER"));
    let reply = send_command(cluster, node, "GET key0");
    assert!(reply.starts_with("CLUSTERDOWN"), "{reply}");
}

#[test]
fn the_last_node_in_sync_waits_for_an_operator_if_it_starts_empty() {
    // Without pools, and with new ones. The replica keeps its keys and is promoted manually.
    for pool in ["none", "file"] {
        let mut cluster = pair_and_voter(&["--pool", pool]);
        write_keys(&cluster, 0, "key");
        kill_last_in_sync(&mut cluster, 0);
        for prefix in ["shard-", "eagle.pools"] {
            remove_files(cluster.nodes[0].process.dir(), prefix);
        }
        start_stale(&mut cluster, 0);
        assert_eq!(send_command(&cluster, 1, "CLUSTER FAILOVER TAKEOVER"), "OK");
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
    let mut conn = cluster.connect(find_primary(&cluster));
    assert_eq!(text(&conn.call_when_ready(&["GET", "old0"])), "value");
    cluster.fail_over(1);
    wait_until(&cluster, "it takes over", || find_primary(&cluster) == 1);
    write_keys(&cluster, 1, "key");
    kill_last_in_sync(&mut cluster, 1);
    let dir = cluster.nodes[1].process.dir_handle();
    // With its record, the start would stop.
    ["shard-01.stage", "eagle.pools"].iter().for_each(|name| remove_files(dir.path(), name));
    copy_files(backup.path(), dir.path(), "shard-01.");
    start_stale(&mut cluster, 1);
    assert!(cluster.nodes[1].process.wait_for_log("The pool of shard 1 lacks writes"));
    stop(&mut cluster, 1, "TERM");
    start_stale(&mut cluster, 1);
    wait_for_keys(&cluster, 0, 2 * KEYS);
    assert_eq!(send_command(&cluster, 1, "CLUSTER FAILOVER TAKEOVER"), "OK");
    assert_eq!(find_primary(&cluster), 1);
    assert_eq!(text(&cluster.connect(1).call_when_ready(&["GET", "old0"])), "value");
}

#[test]
fn a_copy_of_a_running_replica_does_not_replace_its_primary() {
    // The last writes follow the copy so closely that other nodes may not know of them.
    let mut cluster = pair_and_voter(&[]);
    let (dir, backup) =
        (cluster.nodes[1].process.dir_handle(), TempDir::new().expect("a directory"));
    cluster.nodes[1].process.signal("STOP");
    copy_files(dir.path(), backup.path(), "");
    cluster.nodes[1].process.signal("CONT");
    find_primary(&cluster);
    write_keys(&cluster, 0, "key");
    let forget_primary = format!("CLUSTER FORGET {}", cluster.id(0));
    kill_pair(&mut cluster);
    remove_files(dir.path(), "");
    copy_files(backup.path(), dir.path(), "");
    cluster.nodes[1].start_again();
    assert!(cluster.nodes[1].process.wait_for_log("a copy of pools that were in use"));
    // Its Raft log is a copy too, and only one other voter is up. A restart makes it vote,
    // unless that voter has seen entries after the copy. The primary's removal is refused.
    wait_until(&cluster, "it abstains", || cluster.nodes[1].status().contains("does not vote"));
    cluster.nodes[1].restart("TERM");
    wait_until(&cluster, "it follows", || {
        if cluster.nodes[1].status().contains("CLUSTER FORGET") {
            send_command(&cluster, 1, &forget_primary);
        }
        cluster.nodes[1].process.log().contains("is a replica of")
    });
    cluster.nodes[0].start_again();
    assert_eq!(find_primary(&cluster), 0);
    (0..2).for_each(|node| wait_for_keys(&cluster, node, KEYS));
}

#[test]
fn other_nodes_notice_an_old_backup_of_a_whole_directory() {
    // The backup follows a graceful shutdown and has the nodes.conf of that time. The node catches
    // up with the Raft log and finds that it is the last in sync.
    let mut cluster = pair_and_voter(&[]);
    let backup = back_up(&mut cluster, 1);
    find_primary(&cluster);
    cluster.fail_over(1);
    wait_until(&cluster, "it takes over", || find_primary(&cluster) == 1);
    write_keys(&cluster, 1, "key");
    kill_last_in_sync(&mut cluster, 1);
    let dir = cluster.nodes[1].process.dir_handle();
    remove_files(dir.path(), "");
    copy_files(backup.path(), dir.path(), "");
    start_stale(&mut cluster, 1);
    assert!(cluster.nodes[1].process.wait_for_log("This folder is an older copy"));
    assert_eq!(send_command(&cluster, 0, "CLUSTER FAILOVER TAKEOVER"), "OK");
    assert_eq!(find_primary(&cluster), 0);
    (0..2).for_each(|node| wait_for_keys(&cluster, node, KEYS));
}

#[test]
fn a_restored_voter_helps_no_outdated_node_to_an_election() {
    // Only the third node knows that the first is out of sync, and it hangs for a while. The first
    // and the restored one would be a majority.
    let mut cluster = pair_and_voter(&[]);
    let backup = back_up(&mut cluster, 1);
    find_primary(&cluster);
    cluster.fail_over(1);
    wait_until(&cluster, "it takes over", || find_primary(&cluster) == 1);
    cluster.set_node_timeout(TIMEOUT_MS);
    stop(&mut cluster, 0, "KILL");
    retry_until_ok(&cluster, 1, "SET key0 later");
    cluster.nodes[2].process.signal("STOP");
    stop(&mut cluster, 1, "KILL");
    let dir = cluster.nodes[1].process.dir_handle();
    remove_files(dir.path(), "");
    copy_files(backup.path(), dir.path(), "");
    (0..2).for_each(|node| cluster.nodes[node].start_again());
    // Longer than an election takes.
    thread::sleep(Duration::from_secs(4));
    cluster.nodes[2].process.signal("CONT");
    wait_until(&cluster, "it stays down", || cluster.nodes[1].status().contains(STAYS_DOWN));
    assert_eq!(cluster.info_field(0, "role"), "slave");
}

/// Two nodes. The first is the primary and the sole voter.
fn pair() -> TestCluster {
    let cluster = TestCluster::start(2, &[]);
    retry_until_ok(&cluster, 0, "CLUSTER ADDSLOTSRANGE 0 16383");
    cluster.meet(1, 0);
    retry_until_ok(&cluster, 1, &format!("CLUSTER REPLICATE {}", cluster.id(0)));
    find_primary(&cluster);
    cluster
}

/// Starts the sole voter of a pair alone, and checks that it waits and serves nothing.
fn start_unconfirmed(cluster: &mut TestCluster) {
    cluster.nodes[0].start_again();
    wait_until(cluster, "it waits", || cluster.nodes[0].status().contains("is the only voter"));
    assert!(cluster.nodes[0].process.wait_for_log("CLUSTER FAILOVER TAKEOVER"));
    let reply = send_command(cluster, 0, "GET key0");
    assert!(reply.starts_with("CLUSTERDOWN"), "{reply}");
}

#[test]
fn a_restored_sole_voter_waits_for_the_other_node_and_adopts_its_state() {
    // The backup has the nodes.conf of that time, which lacks the later entries.
    let mut cluster = pair();
    let backup = back_up(&mut cluster, 0);
    write_keys(&cluster, find_primary(&cluster), "key");
    find_primary(&cluster);
    kill_pair(&mut cluster);
    let dir = cluster.nodes[0].process.dir_handle();
    remove_files(dir.path(), "");
    copy_files(backup.path(), dir.path(), "");
    start_unconfirmed(&mut cluster);
    cluster.nodes[1].start_again();
    assert!(cluster.nodes[0].process.wait_for_log("The log of this node is an old copy"));
    assert_eq!(find_primary(&cluster), 1);
    (0..2).for_each(|node| wait_for_keys(&cluster, node, KEYS));
}

#[test]
fn a_sole_voter_serves_without_the_other_node_after_a_takeover() {
    // The other node becomes its replica if it returns after all.
    let mut cluster = pair();
    write_keys(&cluster, 0, "key");
    cluster.set_node_timeout(TIMEOUT_MS);
    kill_pair(&mut cluster);
    start_unconfirmed(&mut cluster);
    assert_eq!(send_command(&cluster, 0, "CLUSTER FAILOVER TAKEOVER"), "OK");
    write_keys(&cluster, 0, "later");
    cluster.nodes[1].start_again();
    find_primary(&cluster);
    (0..2).for_each(|node| wait_for_keys(&cluster, node, 2 * KEYS));
}

#[test]
#[ignore = "slow"]
fn ordinary_restarts_of_all_nodes_need_no_operator() {
    // Also twice without a write in between, and without pools.
    for (pool, kept) in [("file", KEYS), ("none", 0)] {
        let mut cluster = pair_and_voter(&["--pool", pool]);
        write_keys(&cluster, 0, "key");
        for (round, signal) in ["KILL", "KILL", "TERM"].into_iter().enumerate() {
            cluster.nodes.iter().for_each(|node| node.process.signal(signal));
            for node in &mut cluster.nodes {
                node.process.wait(CLUSTER_TIMEOUT).expect("it ends");
            }
            cluster.nodes.iter_mut().for_each(ClusterNode::start_again);
            let primary = find_primary(&cluster);
            wait_for_keys(&cluster, primary, kept);
            if round == 1 {
                retry_until_ok(&cluster, primary, "SET gone value");
                assert_eq!(
                    cluster.connect(primary).call_when_ready(&["DEL", "gone"]),
                    RespValue::Integer(1)
                );
            }
        }
        for node in &cluster.nodes {
            let log = node.process.log();
            assert!(!log.contains("lacks writes") && !log.contains("older copy"), "{log}");
        }
    }
}

#[test]
fn a_node_with_an_empty_directory_replaces_its_old_id() {
    // It is back before the failover, so the replica initially mistakes it for its primary.
    let mut cluster = pair_and_voter(&[]);
    write_keys(&cluster, 0, "key");
    let old = cluster.id(0);
    cluster.set_node_timeout(TIMEOUT_MS);
    find_primary(&cluster);
    stop(&mut cluster, 0, "KILL");
    remove_files(cluster.nodes[0].process.dir(), "");
    cluster.nodes[0].start_again();
    assert_eq!(find_primary(&cluster), 1);
    (0..2).for_each(|node| wait_for_keys(&cluster, node, KEYS));
    let is_gone = |node: usize| !send_command(&cluster, node, "CLUSTER NODES").contains(&old);
    wait_until(&cluster, "its old ID is gone", || (0..3).all(is_gone));
}

#[test]
fn no_slot_migrates_to_a_node_that_is_about_to_replace_a_replica() {
    // For some seconds it is a primary without slots. As a replica it would drop the migrated keys.
    let mut cluster = pair_and_voter(&[]);
    retry_until_ok(&cluster, 0, "SET {b}key value");
    stop(&mut cluster, 1, "KILL");
    remove_files(cluster.nodes[1].process.dir(), "");
    cluster.nodes[1].start_again();
    let (source, target) = (cluster.id(0), cluster.id(1));
    let requests = [
        (1, format!("CLUSTER SETSLOT 3300 IMPORTING {source}")),
        (0, format!("CLUSTER SETSLOT 3300 MIGRATING {target}")),
        (0, format!("CLUSTER MIGRATESLOTS SLOTSRANGE 3300 3300 NODE {target}")),
    ];
    let mut was_refused = false;
    wait_until(&cluster, "it is a replica", || {
        for (node, request) in &requests {
            let reply = send_command(&cluster, *node, request);
            assert_ne!(reply, "OK", "{request}");
            was_refused |= reply.contains("replace a lost replica");
        }
        cluster.is_link_up(1)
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
    cluster.set_node_timeout(TIMEOUT_MS);
    kill_last_in_sync(&mut cluster, 0);
    remove_files(cluster.nodes[0].process.dir(), "");
    cluster.nodes[0].start_again();
    let has_warned = || cluster.nodes[0].process.log().contains("This node is empty");
    wait_until(&cluster, "it says what to do", has_warned);
    wait_until(&cluster, "its old ID has failed", || {
        let nodes = send_command(&cluster, 2, "CLUSTER NODES");
        let line = nodes.lines().find(|line| line.starts_with(&old)).expect("it is a member");
        line.contains("fail") && line.contains("disconnected")
    });
    wait_for_keys(&cluster, 1, KEYS);
    assert_eq!(send_command(&cluster, 1, "CLUSTER FAILOVER TAKEOVER"), "OK");
    assert_eq!(find_primary(&cluster), 1);
    (0..2).for_each(|node| wait_for_keys(&cluster, node, KEYS));
}

#[test]
#[ignore = "needs Valkey"]
fn del_node_removes_a_lost_node() {
    // Only valkey-cli looks for a node that it cannot connect to.
    let server = oracles::valkey9();
    let mut cluster = pair_and_voter(&[]);
    let lost = cluster.id(0);
    cluster.set_node_timeout(TIMEOUT_MS);
    find_primary(&cluster);
    stop(&mut cluster, 0, "KILL");
    retry_until_ok(&cluster, 1, "SET key value");
    let mut cli = Command::new(server.with_file_name("valkey-cli"));
    let output = cli.args(["--cluster", "del-node", &cluster.address(1), &lost]).output();
    let output = output.expect("valkey-cli runs");
    assert!(output.status.success(), "{output:?}");
    let is_gone = |node: usize| !send_command(&cluster, node, "CLUSTER NODES").contains(&lost);
    wait_until(&cluster, "it is gone", || (1..3).all(is_gone));
}

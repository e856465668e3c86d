//! A failover group whose nodes find that their machines have rebooted. The simulator covers the
//! loss of unsynced writes.

use std::fs;

use super::fixture::{LONG_TIMEOUT, TestGroup};
use crate::{damage::flip_bit, group_network::info_field};

/// A group with a synced key, whose nodes were killed at the same moment. Returns its replicas.
fn killed_group() -> (TestGroup, [usize; 2]) {
    let mut group = TestGroup::formed(&["--sync", "no", "--cluster-node-timeout", "3000"]);
    let primary = group.wait_for("a synced write", || {
        let primary = group.wait_for_replicas(2);
        let mut client = group.connect(primary);
        let replies = ["CLIENT DURABILITY always", "SET k v"].map(|line| client.text(line));
        (replies == ["OK", "OK"]).then_some(primary)
    });
    (0..3).for_each(|node| group.signal(node, "STOP"));
    (0..3).for_each(|node| group.stop(node, "KILL"));
    (group, [(primary + 1) % 3, (primary + 2) % 3])
}

/// Starts a node whose last process seems to have run under another boot ID.
fn start_after_reboot(group: &mut TestGroup, node: usize) {
    let path = group.dirs[node].path().join("eagle.boot");
    let record = fs::read_to_string(&path).expect("the node has started before");
    fs::write(path, format!("earlier-{record}")).expect("the file is writable");
    group.start(node);
}

#[test]
fn the_replicas_serve_after_a_power_failure_without_their_primary() {
    // They have the synced write, and one replicates the other.
    let (mut group, replicas) = killed_group();
    for node in replicas {
        start_after_reboot(&mut group, node);
    }
    assert_eq!(group.call(group.wait_for_replicas(1), "GET k"), "v");
}

#[test]
#[ignore = "slow"]
fn a_damaged_primary_yields_to_the_sound_replicas() {
    // A checkpoint covers the record, so the primary starts and finds the damage only later.
    let mut group = TestGroup::formed(&["--cluster-node-timeout", "3000"]);
    assert_eq!(group.on_primary("SET account balance=1000").1, "OK");
    for node in 0..3 {
        group.stop(node, "TERM");
        group.start(node);
        group.wait_for_replicas(2);
    }
    let primary = group.wait_for_replicas(2);
    group.kill_all();
    flip_bit(group.dirs[primary].path(), "balance=1000");
    [1, 2, 0].iter().for_each(|distance| start_after_reboot(&mut group, (primary + distance) % 3));
    group.wait_for_replicas(2);
    group.wait_for_reply(primary, "GET account", "balance=1000");
}

#[test]
fn a_weaker_durability_of_one_client_is_recorded() {
    // A power failure may take its writes from this node, although the replicas have them.
    let group = TestGroup::formed(&["--sync", "always"]);
    let (primary, reply) = group.on_primary("CLIENT DURABILITY everysec");
    assert_eq!(reply, "OK");
    let path = group.dirs[primary].path().join("eagle.boot");
    let read = || fs::read_to_string(&path).ok().filter(|record| record.ends_with(" 2\n"));
    group.wait_for("the record of deferred syncs", read);
}

#[test]
fn replies_wait_for_syncs_until_a_weaker_sync_is_recorded() {
    // A folder in the place of `eagle.boot` delays that.
    const WRITES: u64 = 20;
    let options = [LONG_TIMEOUT, ["--sync", "always"], ["--pool", "file"]].concat();
    let group = TestGroup::formed(&options);
    let path = group.dirs[0].path().join("eagle.boot");
    fs::remove_file(&path).and_then(|()| fs::create_dir(&path)).expect("a folder");
    group.wait_for_reply(0, "CONFIG SET sync no", "OK");
    let syncs =
        || -> u64 { info_field(&group.call(0, "INFO"), "eagle_syncs").parse().expect("a number") };
    let syncs_each_write = || {
        let before = syncs();
        (0..WRITES).for_each(|_| group.wait_for_reply(0, "SET k v", "OK"));
        syncs() - before >= WRITES
    };
    assert!(syncs_each_write());
    fs::remove_dir(&path).expect("a folder");
    group.wait_for("writes without a sync", || (!syncs_each_write()).then_some(()));
    assert!(fs::read_to_string(&path).expect("a record").ends_with(" 2\n"));
}

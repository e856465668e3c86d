//! A group heals a damaged key from a sound copy, and never discards a better one.

use std::{fs, time::Duration};

use eagle_pmem::test_hooks::{MARKS_VARIABLE, MarkAction, MarkFile, mark_index};

use super::fixture::{LONG_TIMEOUT, TestGroup};
use crate::damage::flip_bit;

/// A group whose nodes have their values in sealed extents, which can be made cold.
fn restarted_group() -> TestGroup {
    let options =
        [&LONG_TIMEOUT[..], &["--tiering", "yes", "--enable-debug-command", "yes"]].concat();
    let mut group = TestGroup::formed(&options);
    assert_eq!(group.on_primary("MSET 0 balance=0 1 balance=1 2 balance=2").1, "OK");
    for node in [1, 2, 0] {
        group.stop(node, "TERM");
        group.start(node);
        group.wait_for_replicas(2);
    }
    group
}

fn damage(group: &TestGroup, node: usize) {
    flip_bit(group.dirs[node].path(), &format!("balance={node}"));
}

/// Has running nodes find the damage of these keys. None of them has a sound copy in memory then.
fn find_damage(group: &TestGroup, keys: &[(usize, usize)]) {
    keys.iter().for_each(|(node, _)| assert_eq!(group.call(*node, "DEBUG COLD NOW"), "OK"));
    keys.iter().for_each(|(node, key)| group.wait_for_reply(*node, &format!("GET {key}"), "IOERR"));
}

fn await_healing(group: &TestGroup, node: usize) {
    group.wait_for("a full sync", || group.log(node).contains("needs a full sync").then_some(()));
    for field in ["eagle_damaged_extents:0", "eagle_damaged_keys:0"] {
        group.wait_for_reply(node, "INFO persistence", field);
    }
    group.wait_for_reply(node, &format!("GET {node}"), &format!("balance={node}"));
}

#[test]
fn a_damaged_primary_hands_over_to_the_sound_replica() {
    // The other replica is damaged too, and its full sync finds the damage of the primary.
    let group = restarted_group();
    let primary = group.wait_for_replicas(2);
    let replica = (primary + 1) % 3;
    damage(&group, replica);
    damage(&group, primary);
    group.call(primary, "DEBUG COLD NOW");
    find_damage(&group, &[(replica, replica)]);
    group.wait_for_reply(primary, "ROLE", "slave");
    await_healing(&group, primary);
    group.wait_for_reply(replica, &format!("GET {replica}"), &format!("balance={replica}"));
    assert_eq!(group.wait_for_replicas(2), (primary + 2) % 3);
}

#[test]
fn a_damaged_node_that_wins_an_election_sends_sound_replicas_no_full_sync() {
    // All nodes are killed, and the sound ones take longer to load. The winner has no backlog.
    let mut group = TestGroup::formed(&LONG_TIMEOUT);
    assert_eq!(group.on_primary("MSET 0 balance=0 1 balance=1 2 balance=2").1, "OK");
    for node in [1, 2, 0] {
        group.stop(node, "TERM");
        group.start(node);
        group.wait_for_replicas(2);
    }
    let primary = group.on_primary("SET later 1").0;
    group.kill_all();
    damage(&group, primary);
    let marks_dir = tempfile::tempdir().expect("a folder");
    for node in (0..3).filter(|node| *node != primary) {
        let path = marks_dir.path().join(node.to_string());
        let (marks, delay) = (MarkFile::create(&path).expect("a file"), Duration::from_secs(6));
        marks.set_action(mark_index("transactions_resolved"), MarkAction::Sleep(delay));
        group.network.variables.push((node, MARKS_VARIABLE, path.display().to_string()));
    }
    group.start_all();
    group.wait_for_replicas(2);
    for node in 0..3 {
        assert!(!group.log(node).contains("Their earlier values stay"), "{}", group.logs());
        group.wait_for_reply(node, &format!("GET {primary}"), &format!("balance={primary}"));
    }
}

#[test]
fn the_scrub_starts_the_healing_of_a_key_that_memory_lacks() {
    // No command reads the key.
    let group = restarted_group();
    let primary = group.wait_for_replicas(2);
    assert_eq!(group.call(primary, "DEBUG COLD NOW"), "OK");
    damage(&group, primary);
    assert_eq!(group.call(primary, "CONFIG SET scrub-period 0"), "OK");
    await_healing(&group, primary);
}

#[test]
fn nodes_that_are_all_damaged_keep_their_copies() {
    // Each has lost another key, and may take the others for sound at first. Once the primary's
    // key is written again, the replicas heal.
    let group = restarted_group();
    (0..3).for_each(|node| damage(&group, node));
    find_damage(&group, &[(0, 0), (1, 1), (2, 2)]);
    (0..3).for_each(|node| group.wait_for_reply(node, "INFO", "eagle_damaged_keys:1"));
    assert_eq!(group.on_primary("SET later 1").1, "OK");
    for (node, key) in (0..9).map(|nth| (nth / 3, nth % 3)) {
        let expected = if node == key { "IOERR".to_owned() } else { format!("balance={key}") };
        group.wait_for_reply(node, &format!("GET {key}"), &expected);
    }
    let primary = group.wait_for("the repair", || {
        let primary = group.wait_for_replicas(2);
        (group.call(primary, &format!("SET {primary} balance={primary}")) == "OK")
            .then_some(primary)
    });
    (0..3).filter(|node| *node != primary).for_each(|node| await_healing(&group, node));
}

#[test]
fn a_member_that_cannot_start_syncs_again() {
    // First the replay finds the damage, for lack of a checkpoint. Then the superblock has it.
    let mut group = TestGroup::formed(&LONG_TIMEOUT);
    let (primary, _) = group.on_primary("SET account balance=1000");
    let (node, dir) = ((primary + 1) % 3, group.dirs[(primary + 1) % 3].clone());
    for _ in 0..3 {
        group.on_primary("INCR {account}later");
        group.call(node, "SAVE");
        group.stop(node, "TERM");
        group.start(node);
        group.wait_for_replicas(2);
    }
    for (count, needle) in [(1, "balance=1000"), (2, "EAGLEPOL")] {
        group.stop(node, "TERM");
        for shard in 0..3 {
            let _ = std::fs::remove_file(dir.path().join(format!("shard-0{shard}.checkpoint")));
        }
        flip_bit(dir.path(), needle);
        group.start(node);
        group.wait_for("the deletion of the damaged pools", || {
            (group.log(node).matches("damaged-pools' was deleted").count() == count).then_some(())
        });
        group.wait_for_replicas(2);
        assert_eq!(group.call(node, "MGET account {account}later"), "balance=1000 3");
    }
}

#[test]
#[ignore = "slow"]
fn a_key_without_a_sound_copy_keeps_no_replica_out_of_sync() {
    // The new replica can take over, and does not take the key for deleted.
    let mut group = restarted_group();
    let primary = group.wait_for_replicas(2);
    let [new, other] = [1, 2].map(|distance| (primary + distance) % 3);
    group.stop(new, "TERM");
    group.wait_for_replicas(1);
    group.dirs.iter().for_each(|dir| flip_bit(dir.path(), "balance=0"));
    find_damage(&group, &[(other, 0), (primary, 0)]);
    group.lose_disk(new);
    group.start(new);
    group.wait_for_reply(new, "GET 1", "balance=1");
    group.wait_for_voters();
    group.fail_over([group.wait_for_replicas(2), new], "PING");
    group.wait_for_reply(new, "GET 0", "IOERR");
    assert_eq!(group.on_primary("DEL 0").1, "1");
    (0..3).for_each(|node| group.wait_for_reply(node, "INFO", "eagle_damaged_keys:0"));
}

#[test]
#[ignore = "slow"]
fn a_member_with_a_damaged_state_file_joins_as_a_new_node() {
    // The bit is in a stored text, where only the checksum shows it.
    let mut group = TestGroup::formed(&LONG_TIMEOUT);
    let node = (group.on_primary("SET account balance=1000").0 + 1) % 3;
    let (id, path) = (group.call(node, "CLUSTER MYID"), group.dirs[node].path().join("nodes.conf"));
    group.stop(node, "TERM");
    let mut bytes = std::fs::read(&path).expect("its file");
    for at in Vec::from_iter(memchr::memmem::find_iter(&bytes, "127.0.0.1")) {
        bytes[at + 8] ^= 2;
    }
    std::fs::write(&path, bytes).expect("it is written");
    group.start(node);
    group.wait_for_replicas(2);
    group.wait_for_voters();
    assert_ne!(group.call(node, "CLUSTER MYID"), id);
    group.wait_for_reply(node, "GET account", "balance=1000");
}

#[test]
fn a_primary_saves_its_data_if_all_pools_are_deleted() {
    // The suspended replicas stay in sync, so the file gets a name that no start loads.
    let mut group = TestGroup::formed(&[&LONG_TIMEOUT[..], &["--shutdown-timeout", "0"]].concat());
    let (primary, reply) = group.on_primary("SET key friday");
    assert_eq!(reply, "OK");
    (0..3).filter(|node| *node != primary).for_each(|node| group.signal(node, "STOP"));
    for dir in &group.dirs {
        fs::remove_file(dir.path().join("shard-00.pool")).expect("a pool");
    }
    group.stop(primary, "TERM");
    group.kill_all();
    let files = fs::read_dir(group.dirs[primary].path().join("snapshots")).expect("a folder");
    let mut paths = files.flatten().map(|file| file.path().display().to_string());
    let saved = paths.find(|path| path.contains("-unloaded-")).expect("a snapshot");
    let _old_dir = std::sync::Arc::clone(&group.dirs[primary]);
    group.lose_disk(primary);
    assert!(group.try_start(primary, &["--load-snapshot".to_owned(), saved]));
    group.wait_for_reply(primary, "GET key", "friday");
}

//! `CONFIG SET` on the primary of a group changes all nodes.

use super::fixture::{LONG_TIMEOUT, TestGroup};

#[test]
fn a_setting_holds_through_restarts_until_the_file_has_another_value() {
    // One node returns with its folder, one without, and one with another option.
    let mut group = TestGroup::formed(&[&LONG_TIMEOUT[..], &["--timeout", "100"]].concat());
    assert_eq!(group.call(0, "CONFIG SET timeout 200 tcp-keepalive 7"), "OK");
    // `OK` needs only a majority. With the next change, this replica has stored that commit.
    assert_eq!(group.call(0, "CONFIG SET maxmemory-samples 7"), "OK");
    group.wait_for_reply(1, "CONFIG GET maxmemory-samples", "7");
    group.stop(1, "KILL");
    group.start(1);
    assert_eq!(group.call(1, "CONFIG GET timeout"), "timeout 200");
    assert!(!group.call(1, "CONFIG GET tcp-keepalive").ends_with(" 7"), "it is of the node");
    group.wait_for_replicas(2);
    group.stop(2, "KILL");
    group.lose_disk(2);
    group.start(2);
    group.wait_for_reply(2, "CONFIG GET timeout", "200");
    group.wait_for_replicas(2);
    group.wait_for_voters();
    group.stop(1, "TERM");
    group.options[1].extend(["--timeout", "300"].map(String::from));
    group.start(1);
    group.wait_for_replicas(2);
    assert_eq!(group.call(1, "CONFIG GET timeout"), "timeout 300");
    group.wait_for("a warning", || group.status(0).contains("'timeout' is").then_some(()));
    assert_eq!(group.call(0, "CONFIG SET timeout 200"), "OK");
    group.wait_for_reply(1, "CONFIG GET timeout", "200");
}

#[test]
fn a_replica_that_would_evict_gets_no_planned_failover() {
    // A change on a replica stays there.
    let group = TestGroup::formed(&LONG_TIMEOUT);
    assert_eq!(group.call(0, &format!("SET large {}", "x".repeat(3_000_000))), "OK");
    assert_eq!(group.call(1, "CONFIG SET maxmemory 1mb maxmemory-policy allkeys-lru"), "OK");
    group.wait_for("a warning", || group.status(0).contains("'maxmemory' is").then_some(()));
    let failover = format!("FAILOVER TO 127.0.0.1 {}", group.network.nodes[1].port());
    let refusal = group.call(0, &failover);
    assert!(refusal.contains("would evict"), "{refusal}");
    assert!(group.call(0, "ROLE").starts_with("master"));
    assert_eq!(group.call(0, "CONFIG SET maxmemory 1gb"), "OK");
    group.fail_over([0, 1], "PING");
    assert_eq!(group.on_primary("SET k v"), (1, "OK".to_owned()));
    assert_eq!(group.call(1, "EXISTS large"), "1");
}

//! A group follows another server, and takes over from it. `peers` does that with Redis and Valkey.

use eagle_tests::process::{ServerProcess, run_eagledb};

use super::fixture::{Connection, LONG_TIMEOUT, PATIENCE, TestGroup};

#[test]
fn a_group_follows_through_a_failover_until_it_is_told_to_stop() {
    // Its clients cannot write meanwhile, and the source is not paused.
    let (group, source) = (TestGroup::formed(&LONG_TIMEOUT), ServerProcess::eagledb(&[]));
    let mut writer = Connection::open(source.address(), PATIENCE).expect("it listens");
    let follow = format!("REPLICAOF 127.0.0.1 {}", source.port());
    assert_eq!(group.call(0, "SET own 1"), "OK");
    assert!(group.call(0, &follow).contains("FLUSHALL"));
    assert_eq!(group.call(0, "FLUSHALL"), "OK");
    assert!(group.call(1, &follow).starts_with("ERR"), "it is a replica");
    let own = format!("REPLICAOF localhost {}", group.network.nodes[0].port());
    assert!(group.call(0, &own).contains("cannot name a member"));
    assert_eq!(writer.text("RPUSH list a"), "1");
    assert_eq!(group.call(0, &follow), "OK");
    group.wait_for_reply(0, "INFO replication", "eagle_source_state:streaming");
    assert!(group.call(0, "SET own 1").starts_with("READONLY"));
    assert_eq!(writer.text("RPUSH list b"), "2");
    group.wait_for_reply(2, "LLEN list", "2");
    group.fail_over([0, 1], "PING");
    assert_eq!(writer.text("RPUSH list c"), "3");
    (0..3).for_each(|node| group.wait_for_reply(node, "LRANGE list 0 -1", "a b c"));
    assert_eq!(group.call(1, "REPLICAOF NO ONE"), "OK");
    assert_eq!(group.call(1, "SET own 1"), "OK");
    assert_eq!(writer.text("RPUSH list d"), "4");
    let servers = [source.address(), group.network.nodes[1]].map(|it| it.to_string());
    let (code, report) = run_eagledb(&["compare", &servers[0], &servers[1]]);
    assert_eq!(code, 1, "{report}");
    assert!(report.contains("\"list\" has another value"), "{report}");
    assert!(report.contains("\"own\" is only on the second"), "{report}");
}

#[test]
fn a_group_evicts_nothing_of_its_source_and_does_not_take_over_above_its_limit() {
    // It does so once the limit is raised.
    let (group, source) = (TestGroup::formed(&LONG_TIMEOUT), ServerProcess::eagledb(&[]));
    let mut writer = Connection::open(source.address(), PATIENCE).expect("it listens");
    assert_eq!(group.call(0, "CONFIG SET maxmemory 1mb maxmemory-policy allkeys-lru"), "OK");
    assert_eq!(group.call(0, &format!("REPLICAOF 127.0.0.1 {}", source.port())), "OK");
    for nth in 0..30 {
        assert_eq!(writer.text(&format!("SET {nth} {}", "v".repeat(100_000))), "OK");
    }
    group.wait_for_reply(0, "DBSIZE", "30");
    group.wait_for_reply(0, "REPLICAOF TAKE OVER", "exceeds 'maxmemory'");
    assert_eq!(group.call(0, "CONFIG SET maxmemory 1gb"), "OK");
    group.wait_for_reply(0, "REPLICAOF TAKE OVER", "OK");
    assert_eq!(group.call(0, "DBSIZE"), "30");
}

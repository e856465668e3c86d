//! Slots migrate with cold keys of each type, while a client writes to them.

use eagle_resp::RespValue;
use eagle_shard::slot::SlotId;
use eagle_tests::{
    cluster::{ClusterClient, TestCluster, text},
    wait::{wait_for, wait_until},
};

use super::{TIERING_OPTIONS, assert_no_stalls, call, call_all, info_number, split, write_all};

/// Hash tags of the slots 3300 and 7365, which belong to the first and the second of three nodes.
const TAGS: [&str; 2] = ["{b}", "{c}"];
const KEYS: usize = 60;

/// The commands that create a key. Most values are large ones, with several records.
fn create(tag: &str, key: usize) -> Vec<String> {
    let (name, long) = (format!("{tag}{key}"), format!("{key:04}").repeat(1000));
    let element = |nth: usize| match key % 6 {
        0 => format!("APPEND {name} {}", long.repeat(nth)),
        1 => format!("HSET {name} f{nth} {long}"),
        2 => format!("RPUSH {name} {nth}{long}"),
        3 => format!("SADD {name} {nth}{long}"),
        4 => format!("ZADD {name} {} {nth}{long}", nth / 3),
        _ => format!("XADD {name} {nth}-1 f {long}"),
    };
    (1..=if key.is_multiple_of(5) { 1 } else { 12 }).map(element).collect()
}

fn digests(cluster: &TestCluster, node: usize, tag: &str) -> Vec<RespValue> {
    let lines = (0..KEYS).map(|key| format!("DEBUG DIGEST-VALUE {tag}{key}"));
    call_all(&mut cluster.connect(node), lines)
}

#[test]
#[ignore = "needs redis-cli"]
fn slots_migrate_with_their_cold_keys() {
    // Both ways of migrating leave the digests of all values unchanged.
    let cluster = TestCluster::start(3, &split(TIERING_OPTIONS));
    cluster.create(3);
    cluster.await_agreement();
    let ids: Vec<String> = (0..3).map(|node| cluster.id(node)).collect();
    let slots = TAGS.map(|tag| SlotId::of(tag.as_bytes()));
    for (node, tag) in TAGS.into_iter().enumerate() {
        let mut conn = cluster.connect(node);
        conn.call_when_ready(&["SET", &format!("{tag}count"), "0"]);
        write_all(&mut conn, (0..KEYS).flat_map(|key| create(tag, key)));
        call(&mut conn, "WAITAOF 1 0 0");
    }
    let before = [0, 1].map(|node| digests(&cluster, node, TAGS[node]));
    (0..3).for_each(|node| {
        assert_eq!(text(&call(&mut cluster.connect(node), "DEBUG COLD ALL")), "OK");
    });

    // The first slot moves as a whole.
    let line = format!("CLUSTER MIGRATESLOTS SLOTSRANGE {0} {0} NODE {1}", slots[0].get(), ids[2]);
    assert_eq!(text(&call(&mut cluster.connect(0), &line)), "OK");
    let (mut client, mut count) = (ClusterClient::new(cluster.port(0)), 0);
    wait_until("the slot has moved", || {
        count += 1;
        assert_eq!(client.request(&["INCR", "{b}count"]), RespValue::Integer(count));
        client.redirects[0] > 0
    });
    // The second moves key by key, as with redis-cli.
    cluster.await_agreement();
    assert_eq!(wait_for(|| cluster.move_slot(&ids, slots[1], 1).ok_or_else(String::new)), (1, 2));

    wait_until("the old owners have no keys", || {
        cluster.key_counts() == [0, 0, 2 * KEYS as i64 + 2]
    });
    for node in 0..3 {
        assert_no_stalls(&mut cluster.connect(node));
    }
    assert!(info_number(&mut cluster.connect(1), "eagle_disk_reads") > 0);
    assert_eq!(TAGS.map(|tag| digests(&cluster, 2, tag)), before);
}

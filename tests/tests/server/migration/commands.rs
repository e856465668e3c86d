//! Tests commands whose replies depend on which node owns a slot.

use std::collections::BTreeSet;

use super::*;

#[test]
fn blocked_clients_are_redirected_at_a_planned_failover() {
    // On all cores, there and back. Their connections stay open.
    let cluster = stable_groups(&["--shards", "2"]);
    ClusterClient::new(cluster.port(0))
        .request(&["XGROUP", "CREATE", "{b}s", "g", "0", "MKSTREAM"]);
    let lines = [
        "BLPOP {b}a {b}b 0",
        "BLMOVE {b}a {b}b LEFT RIGHT 0",
        "BZPOPMIN {b}z 0",
        "XREAD BLOCK 0 STREAMS {b}s $",
        "XREADGROUP GROUP g c BLOCK 0 STREAMS {b}s >",
    ];
    for (old, new) in [(0, 2), (2, 0), (0, 2), (2, 0)] {
        retry_until_ok(&cluster, old, &["SET", "{b}serves", "1"]);
        let block = |line: &&str| {
            let mut conn = cluster.connect(old);
            conn.send(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
            conn
        };
        let conns: Vec<RawClient> = lines.iter().map(block).collect();
        wait_until(&cluster, "all are blocked", || {
            cluster.info_field(old, "blocked_clients") == "5"
        });
        fail_over(&cluster, new);
        for (mut conn, line) in conns.into_iter().zip(lines) {
            let reply = text(&conn.reply().expect("a reply"));
            assert_eq!(reply, format!("MOVED 3300 {}", cluster.address(new)), "{line}");
            assert_eq!(text(&conn.call(&["PING"])), "PONG");
        }
    }
}

#[test]
fn a_woken_client_uses_no_key_that_was_migrated() {
    // The move would create its destination a second time.
    let cluster = TestCluster::start(2, &["--shards", "2"]);
    let run = |node, line: &str| retry_until_ok(&cluster, node, &Vec::from_iter(line.split(' ')));
    run(0, "CLUSTER ADDSLOTSRANGE 0 16383");
    cluster.meet(1, 0);
    cluster.await_agreement();
    run(0, "XGROUP CREATE {b}s g 0 MKSTREAM");
    let push = |key| cluster.connect(0).call(&["RPUSH", key, "item"]);
    assert_eq!([push("{b}from"), push("{b}to")], [1, 1].map(RespValue::Integer));
    let lines = [
        "BLMOVEM {b}from {b}to LEFT LEFT 0 EXACTLY 2 BULK",
        "XREADGROUP GROUP g c BLOCK 0 STREAMS {b}s >",
    ];
    let [mut mover, mut reader] = lines.map(|line| {
        let mut conn = cluster.connect(0);
        conn.send(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
        conn
    });
    wait_until(&cluster, "both are blocked", || cluster.info_field(0, "blocked_clients") == "2");
    run(1, &format!("CLUSTER SETSLOT 3300 IMPORTING {}", cluster.id(0)));
    run(0, &format!("CLUSTER SETSLOT 3300 MIGRATING {}", cluster.id(1)));
    for key in ["{b}to", "{b}s"] {
        run(0, &format!("MIGRATE 127.0.0.1 {} {key} 0 60000", cluster.port(1)));
    }
    assert_eq!(push("{b}from"), RespValue::Integer(2));
    assert!(text(&mover.reply().expect("a reply")).starts_with("TRYAGAIN"));
    assert!(text(&reader.reply().expect("a reply")).starts_with("ASK"));
}

/// All keys that `CLUSTERSCAN` returns with these options, and how many calls that takes.
/// `between` runs after each call.
fn scan(
    cluster: &TestCluster,
    options: &[&str],
    mut between: impl FnMut(usize),
) -> (Vec<String>, usize) {
    let mut client = ClusterClient::new(cluster.port(0));
    let (mut cursor, mut found, mut calls) = ("0".to_owned(), Vec::new(), 0);
    while calls == 0 || cursor != "0" {
        let reply = client.request(&[&["CLUSTERSCAN", &cursor], options].concat());
        let RespValue::Array(parts) = &reply else { panic!("{reply:?}") };
        let RespValue::Array(keys) = &parts[1] else { panic!("{reply:?}") };
        found.extend(keys.iter().map(text));
        (cursor, calls) = (text(&parts[0]), calls + 1);
        between(calls);
    }
    found.sort();
    (found, calls)
}

#[test]
#[ignore = "needs redis-cli"]
fn a_scan_of_the_cluster_takes_few_calls() {
    // Each key is returned once. A pattern with a hash tag visits one slot. No key is missed when a
    // node's range grows during its scan.
    let cluster = TestCluster::start(3, &["--pool", "none", "--shards", "2"]);
    cluster.create(3);
    let mut client = ClusterClient::new(cluster.port(0));
    let keys = (0..300).map(|number| format!("key:{number}")).chain(["{a}x".to_owned()]);
    let keys: Vec<String> = keys.collect::<BTreeSet<_>>().into_iter().collect();
    keys.iter().for_each(|key| assert_eq!(text(&client.request(&["SET", key, "1"])), "OK"));
    let (found, calls) = scan(&cluster, &["COUNT", "1000"], |_| ());
    assert_eq!(found, keys);
    assert!(calls <= 13, "{calls}");
    assert_eq!(scan(&cluster, &["MATCH", "{a}*"], |_| ()), (vec!["{a}x".to_owned()], 2));
    assert_eq!(scan(&cluster, &["MATCH", "{a}*", "SLOT", "1"], |_| ()), (Vec::new(), 1));
    let (mut found, _) = scan(&cluster, &["COUNT", "10"], |calls| {
        if calls == 5 {
            // With the zero byte that valkey-cli sends.
            let args = ["CLUSTER", "MIGRATESLOTS", "SLOTSRANGE\0", "5461", "9000", "NODE"];
            let reply = cluster.connect(1).call(&[&args[..], &[&cluster.id(0)]].concat());
            assert_eq!(text(&reply), "OK");
            wait_until(&cluster, "the slots move", || slot_counts(&cluster)[0] == 9001);
        }
    });
    found.dedup();
    assert_eq!(found, keys);
}

#[test]
fn sort_reads_other_keys_of_its_slot() {
    // As Redis since 7.4: a pattern must have the hash tag of the key before any wildcard.
    let cluster = TestCluster::start(1, &["--pool", "none", "--shards", "3"]);
    retry_until_ok(&cluster, 0, &["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]);
    retry_until_ok(&cluster, 0, &["MSET", "{u}age1", "40", "{u}age2", "30"]);
    let mut conn = cluster.connect(0);
    let mut sort = |line: &str| match conn.call(&line.split(' ').collect::<Vec<_>>()) {
        RespValue::Array(items) => items.iter().map(text).collect::<Vec<_>>().join(" "),
        other => text(&other),
    };
    sort("RPUSH u 1 2");
    assert_eq!(sort("SORT u BY {u}age* GET # GET {u}age*"), "2 30 1 40");
    assert_eq!(sort("SORT_RO u BY nosort"), "1 2");
    sort("SORT u BY {u}age* STORE {u}sorted");
    assert_eq!(sort("LRANGE {u}sorted 0 -1"), "2 1");
    for options in ["BY age*", "BY {v}*", "BY {u*}", "BY ?{u}*", "GET age*", "GET # GET other"] {
        let error = format!(
            "ERR {} option of SORT denied in Cluster mode when keys formed by the pattern may be \
             in different slots.",
            options.split(' ').next().expect("an option")
        );
        assert_eq!(sort(&format!("SORT u {options}")), error);
    }
}

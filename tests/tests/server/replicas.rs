//! Tests replicas in a cluster: no acknowledged write exists only on the primary.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    thread,
    time::{Duration, Instant},
};

use eagle_resp::Value;
use eagle_tests::{
    cluster::{Cluster, PATIENCE, text},
    wire::{Wire, encode},
};

fn until(what: &str, mut is_so: impl FnMut() -> bool) {
    let until = Instant::now() + PATIENCE;
    while !is_so() {
        assert!(Instant::now() < until, "{what}");
        thread::sleep(Duration::from_millis(10));
    }
}

fn ok(cluster: &Cluster, node: usize, words: &[&str]) {
    assert_eq!(text(&cluster.wire(node).text(words)), "OK", "{words:?}");
}

/// A cluster of one primary, which has all slots, and its replicas, all in sync.
fn group(nodes: usize, arguments: &[&str]) -> Cluster {
    let cluster = Cluster::start(nodes, arguments);
    let (port, bus) = (cluster.port(0).to_string(), cluster.nodes[0].bus.to_string());
    ok(&cluster, 0, &["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]);
    for node in 1..nodes {
        ok(&cluster, node, &["CLUSTER", "MEET", "127.0.0.1", &port, &bus]);
        ok(&cluster, node, &["CLUSTER", "REPLICATE", &cluster.id(0)]);
    }
    are_in_sync(&cluster, 0, nodes - 1);
    cluster
}

fn are_in_sync(cluster: &Cluster, primary: usize, count: usize) {
    let count = count.to_string();
    until("replicas are in sync", || cluster.field(primary, "eagle_replicas_in_sync") == count);
}

/// Sends commands, transactions and scripts until the server is gone. Returns the last acknowledged
/// value of each counter.
fn write(server: SocketAddr, name: &str) -> BTreeMap<String, i64> {
    let mut wire = Wire::connect(server);
    let mut known = BTreeMap::new();
    for round in 1.. {
        let keys = ["a", "b", "c"].map(|part| format!("{{{name}}}{part}"));
        let script = "return redis.call('incr',KEYS[1])";
        for (key, lines) in [
            (&keys[0], vec![vec!["INCR", &keys[0]]]),
            (&keys[1], vec![vec!["MULTI"], vec!["INCR", &keys[1]], vec!["EXEC"]]),
            (&keys[2], vec![vec!["EVAL", script, "1", &keys[2]]]),
        ] {
            let mut last = Value::Null;
            for line in lines {
                let words = line.into_iter().map(str::as_bytes).collect::<Vec<_>>();
                match wire.write(&encode(&words)).and_then(|()| wire.reply()) {
                    Ok(reply) => last = reply,
                    Err(_) => return known,
                }
            }
            let is_next = |value: &Value| *value == Value::Integer(round);
            let is_done = match &last {
                Value::Array(parts) => parts.iter().all(is_next),
                other => is_next(other),
            };
            assert!(is_done, "{key}: {last:?} in round {round}");
            known.insert(key.clone(), round);
        }
    }
    known
}

#[test]
fn the_replicas_of_a_killed_primary_have_all_that_was_acknowledged() {
    // Commands, transactions and scripts of several clients, with and without pools.
    for pool in ["none", "file"] {
        let mut cluster = group(3, &["--shards", "2", "--pool", pool]);
        let address = cluster.nodes[0].process.address();
        let written = thread::scope(|scope| {
            let writers: Vec<_> = (0..4)
                .map(|writer| scope.spawn(move || write(address, &format!("writer:{writer}"))))
                .collect();
            until("they write", || {
                let mut wire = cluster.wire(0);
                (0..4).all(|writer| {
                    let count = text(&wire.text(&["GET", &format!("{{writer:{writer}}}c")]));
                    count.parse().is_ok_and(|count: u64| count > 20)
                })
            });
            cluster.nodes[0].process.signal("KILL");
            writers.into_iter().flat_map(|writer| writer.join().expect("it writes")).collect()
        });
        let written: BTreeMap<String, i64> = written;
        assert!(written.len() == 12 && written.values().all(|count| *count > 3), "{written:?}");
        cluster.nodes[0].process.wait(PATIENCE).expect("it is killed");
        for node in 1..3 {
            let mut replica = cluster.wire(node);
            replica.text(&["READONLY"]);
            for (key, count) in &written {
                let found: i64 = text(&replica.text(&["GET", key])).parse().expect("a number");
                // The write in flight may have executed too.
                assert!((*count..=count + 1).contains(&found), "{key}: {found}, not {count}");
            }
        }
    }
}

#[test]
fn a_replica_that_hangs_holds_writes_back_for_a_moment() {
    // The primary then continues without it or, with min-replicas-to-write, rejects writes. Reads
    // of other keys do not wait. The replica rejoins by itself.
    let cluster = group(2, &["--shards", "1", "--pool", "none"]);
    let mut wire = cluster.wire(0);
    assert_eq!(text(&wire.text(&["SET", "old", "1"])), "OK");
    cluster.nodes[1].process.signal("STOP");
    let begun = Instant::now();
    wire.send(&[b"SET", b"new", b"1"]);
    assert_eq!(text(&cluster.wire(0).text(&["GET", "old"])), "1");
    assert!(begun.elapsed() < Duration::from_millis(1500), "a read waits");
    assert_eq!(text(&wire.reply().expect("a reply")), "OK");
    assert!(begun.elapsed() > Duration::from_millis(500), "the write has not waited");
    are_in_sync(&cluster, 0, 0);
    ok(&cluster, 0, &["CONFIG", "SET", "min-replicas-to-write", "1"]);
    until("writes are refused", || {
        text(&cluster.wire(0).text(&["SET", "new", "2"])).starts_with("NOREPLICAS")
    });
    cluster.nodes[1].process.signal("CONT");
    ok(&cluster, 1, &["CONFIG", "SET", "loglevel", "notice"]);
    are_in_sync(&cluster, 0, 1);
    until("writes are accepted", || text(&cluster.wire(0).text(&["SET", "new", "2"])) == "OK");
}

//! Tests the operation of a cluster with replicas: probes and metrics, manual failover, rolling
//! restarts, and the shutdown of an isolated node.

use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use eagle_resp::RespValue;
use eagle_tests::{
    cluster::{CLUSTER_TIMEOUT, ClusterNode, TestCluster, text},
    http,
    ports::free_port,
    raw_client::{RawClient, encode},
};
use tempfile::TempDir;

fn wait_until(cluster: &TestCluster, what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + CLUSTER_TIMEOUT;
    while !condition() {
        if Instant::now() > deadline {
            let logs = cluster.nodes.iter().map(|node| node.process.log());
            panic!("{what}: {}", logs.collect::<Vec<_>>().join("\n-----\n"));
        }
        thread::sleep(Duration::from_millis(25));
    }
}

fn expect_ok(cluster: &TestCluster, node: usize, args: &[&str]) {
    assert_eq!(text(&cluster.connect(node).call(args)), "OK", "{args:?}");
}

/// The first node gets all slots, and the others replicate it.
pub(crate) fn replicate(cluster: &TestCluster) {
    expect_ok(cluster, 0, &["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]);
    for node in 1..cluster.nodes.len() {
        cluster.meet(node, 0);
        expect_ok(cluster, node, &["CLUSTER", "REPLICATE", &cluster.id(0)]);
    }
}

#[test]
fn probes_and_metrics_know_replicas() {
    // A replica that gets a wrong port has no full sync, so it is not ready and reports why. Its
    // primary rejects writes for lack of a replica. With the right port both are ready.
    let ports = [free_port(), free_port()];
    let nodes = ports.map(|port| {
        let port = port.to_string();
        let args = ["--admin-port", &port, "--shards", "1", "--pool", "none"];
        ClusterNode::start(&args)
    });
    let cluster = TestCluster { nodes: nodes.into() };
    let get = |node: usize, path: &str| {
        let address = SocketAddr::from(([127, 0, 0, 1], ports[node]));
        let response = http::get(address, path).expect("an answer");
        (response.status, response.body)
    };
    let probe = |node: usize| ["/ready", "/serving", "/started"].map(|path| get(node, path).0);
    expect_ok(&cluster, 0, &["CONFIG", "SET", "min-replicas-to-write", "1"]);
    expect_ok(&cluster, 0, &["CONFIG", "SET", "cluster-announce-port", &free_port().to_string()]);
    replicate(&cluster);
    wait_until(&cluster, "the probes follow", || {
        probe(0) == [503, 200, 200] && probe(1) == [503, 503, 200]
    });
    wait_until(&cluster, "it says why", || get(1, "/ready").1.contains("Connection refused"));
    wait_until(&cluster, "the primary says why", || {
        get(0, "/ready").1.contains("min-replicas-to-write")
    });
    let has_metrics = |node: usize, lines: &[&str]| {
        let metrics = get(node, "/metrics").1;
        lines.iter().all(|line| metrics.contains(line))
    };
    wait_until(&cluster, "metrics without a link", || {
        has_metrics(0, &["redis_cluster_state 1\n", "eagle_cluster_replicas_in_sync 0\n"])
            && has_metrics(
                1,
                &["redis_master_link_up{master_host=\"127.0.0.1\"", "\"syncing\"} 1\n"],
            )
    });
    expect_ok(&cluster, 0, &["CONFIG", "SET", "cluster-announce-port", "0"]);
    wait_until(&cluster, "both are ready", || [probe(0), probe(1)] == [[200; 3]; 2]);
    wait_until(&cluster, "metrics with a link", || {
        let lag = "redis_connected_slave_lag_seconds{slave_ip=\"127.0.0.1\"";
        has_metrics(
            0,
            &["eagle_cluster_replicas_in_sync 1\n", "redis_cluster_known_nodes 2\n", lag],
        ) && has_metrics(1, &["eagle_link_up 1\n", "redis_cluster_state 1\n"])
    });
}

/// Writes until stopped, following `MOVED`, with one connection per node. Returns the number of
/// acknowledged writes.
fn run_writer(nodes: &[SocketAddr], key: &str, stop: &AtomicBool) -> i64 {
    let mut conns: Vec<RawClient> = nodes.iter().map(|node| RawClient::connect(*node)).collect();
    let (mut at, mut count) = (0, 0);
    while !stop.load(Ordering::Acquire) {
        conns[at].write(&encode(&[b"INCR", key.as_bytes()])).expect("it is open");
        match conns[at].reply().expect("no connection is closed while a write is in flight") {
            RespValue::Integer(number) => {
                count += 1;
                assert_eq!(number, count, "each write took effect once");
                thread::sleep(Duration::from_millis(1));
            }
            RespValue::Error(line) => {
                let line = String::from_utf8_lossy(&line).into_owned();
                let port = line.strip_prefix("MOVED ").and_then(|_| line.rsplit(':').next());
                let port = port.and_then(|port| port.parse::<u16>().ok());
                match port {
                    Some(port) => {
                        let found = nodes.iter().position(|node| node.port() == port);
                        at = found.expect("a node");
                    }
                    None => assert!(line.starts_with("CLUSTERDOWN"), "{line}"),
                }
            }
            other => panic!("{other:?}"),
        }
    }
    count
}

#[test]
fn a_manual_failover_closes_no_connection() {
    // Clients with writes in flight get OK or MOVED, and each write takes effect once.
    let cluster = TestCluster::start(3, &["--shards", "2"]);
    replicate(&cluster);
    let mut old = cluster.await_primary(2);
    let nodes: Vec<SocketAddr> = cluster.nodes.iter().map(|node| node.process.address()).collect();
    let stop = &AtomicBool::new(false);
    thread::scope(|scope| {
        let keys = ["a", "b", "c", "d"];
        let writers = keys.map(|key| {
            let nodes = &nodes;
            scope.spawn(move || run_writer(nodes, key, stop))
        });
        let failovers = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            let is_written =
                |key: &&str| matches!(cluster.connect(old).call(&["GET", key]), RespValue::Bulk(_));
            wait_until(&cluster, "all clients write", || keys.iter().all(is_written));
            for _ in 0..4 {
                let new = (old + 1) % 3;
                cluster.fail_over(new);
                assert_eq!(cluster.await_primary(2), new);
                old = new;
            }
        }));
        stop.store(true, Ordering::Release);
        let counts = writers.map(|writer| writer.join().expect("no connection is closed"));
        failovers.expect("each failover succeeds");
        assert!(counts.iter().all(|count| *count > 0));
    });
}

#[test]
fn nodes_are_restarted_without_a_pause_in_between() {
    // As in a package upgrade, host by host. A primary waits until a restarted replica is in sync
    // and then hands over, so the timeout never expires and nothing is lost.
    let mut cluster = TestCluster::start(3, &["--shards", "1"]);
    replicate(&cluster);
    cluster.await_voters(3);
    for round in 0..eagle_tests::rounds(1, 2) {
        for node in 0..3 {
            let value = format!("{round}{node}");
            let mut conn = cluster.connect(cluster.await_primary(2));
            assert_eq!(text(&conn.call_when_ready(&["SET", "key", &value])), "OK");
            // Restart two nodes back to back.
            for node in [node, (node + 1) % 3] {
                cluster.nodes[node].restart("TERM");
            }
            let mut conn = cluster.connect(cluster.await_primary(2));
            assert_eq!(text(&conn.call_when_ready(&["GET", "key"])), value);
        }
    }
}

#[test]
fn a_primary_without_a_majority_shuts_down_cleanly() {
    // Its last write can never be acknowledged, because no replica has it. It still shuts down,
    // with all data synced.
    let mut cluster = TestCluster::start(3, &["--shards", "2", "--shutdown-timeout", "5"]);
    replicate(&cluster);
    cluster.await_voters(3);
    let old = cluster.await_primary(2);
    for node in (0..3).filter(|node| *node != old) {
        cluster.nodes[node].process.signal("KILL");
        cluster.nodes[node].process.wait(CLUSTER_TIMEOUT).expect("it is killed");
    }
    let mut conn = cluster.connect(old);
    conn.write(&encode(&[b"SET", b"key", b"1"])).expect("it is open");
    cluster.nodes[old].process.signal("TERM");
    assert!(cluster.nodes[old].process.wait(CLUSTER_TIMEOUT).expect("it ends").success());
    assert!(conn.reply().is_err(), "no replica has the write");
    let log = cluster.nodes[old].process.log();
    assert!(!log.contains("Not all requests were answered"), "{log}");
    assert!(cluster.nodes[old].process.dir().join("eagle.place").exists(), "{log}");
}

/// The data files of a directory: all but the cluster state, the lock and the log.
fn data_files(dir: &Path) -> Vec<PathBuf> {
    let files = fs::read_dir(dir).expect("a directory").map(|file| file.expect("a file").path());
    let is_data = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        name.starts_with("shard-") || name == "eagle.group" || name == "eagle.pools"
    };
    files.filter(is_data).collect()
}

#[test]
fn a_node_that_leaves_its_group_and_dies_at_once_has_no_key_of_it() {
    // It is killed before it has removed any keys. The test simulates that by restoring its earlier
    // files before the next start.
    let mut cluster = TestCluster::start(2, &["--shards", "1"]);
    replicate(&cluster);
    cluster.await_primary(1);
    expect_ok(&cluster, 0, &["SET", "key", "value"]);
    cluster.nodes[1].process.signal("KILL");
    cluster.nodes[1].process.wait(CLUSTER_TIMEOUT).expect("it ends");
    let (dir, before) =
        (cluster.nodes[1].process.dir_handle(), TempDir::new().expect("a directory"));
    let copy = |from: &Path, to: &Path| {
        let files = data_files(from);
        assert!(files.iter().any(|path| path.ends_with("eagle.group")), "{files:?}");
        for path in files {
            fs::copy(&path, to.join(path.file_name().expect("a name"))).expect("it is copied");
        }
    };
    copy(dir.path(), before.path());
    cluster.nodes[1].start_again();
    cluster.await_primary(1);
    expect_ok(&cluster, 1, &["CLUSTER", "RESET"]);
    wait_until(&cluster, "it is alone, without keys", || {
        cluster.nodes[1].cluster_info("known_nodes") == "1" && cluster.key_counts()[1] == 0
    });
    cluster.nodes[1].process.signal("KILL");
    cluster.nodes[1].process.wait(CLUSTER_TIMEOUT).expect("it ends");
    copy(before.path(), dir.path());
    cluster.nodes[1].start_again();
    let group_file = dir.path().join("eagle.group");
    wait_until(&cluster, "it has data of its own", || !group_file.exists());
    assert_eq!(cluster.key_counts(), [1, 0]);
}

//! Tests that a cluster heals itself: voters are spread over hosts and zones, a primary that runs
//! but cannot serve is replaced, and a restart needs no full sync.

mod async_replica;
mod placement;
pub(crate) mod primaries;
mod restarts;
mod wanted_replicas;

use std::{
    thread,
    time::{Duration, Instant},
};

use eagle_tests::cluster::{CLUSTER_TIMEOUT, TestCluster, text};

/// Waits until a condition holds, and panics with the logs of all nodes if it does not.
fn wait_until(cluster: &TestCluster, what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + CLUSTER_TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "{what}: {}", logs(cluster));
        thread::sleep(Duration::from_millis(100));
    }
}

fn logs(cluster: &TestCluster) -> String {
    let logs = cluster.nodes.iter().map(|node| node.process.log());
    logs.collect::<Vec<_>>().join("\n-----\n")
}

/// Sends a space-separated command to a node and returns the reply.
fn request(cluster: &TestCluster, node: usize, line: &str) -> String {
    text(&cluster.connect(node).call(&line.split(' ').collect::<Vec<_>>()))
}

/// Like [`request`], but outlasts a lease that a stall has let lapse.
fn request_when_ready(cluster: &TestCluster, node: usize, line: &str) -> String {
    text(&cluster.connect(node).call_when_ready(&line.split(' ').collect::<Vec<_>>()))
}

fn expect_ok(cluster: &TestCluster, node: usize, line: &str) {
    assert_eq!(request_when_ready(cluster, node, line), "OK", "{line}: {}", logs(cluster));
}

/// All nodes join the first, one after the other.
fn join(cluster: &TestCluster) {
    (1..cluster.nodes.len()).for_each(|node| cluster.meet(node, 0));
}

/// Starts three nodes. The first has all slots, and `replicas` of the others replicate it.
fn start_group(replicas: usize, arguments: &[&str]) -> TestCluster {
    let cluster = TestCluster::start(3, &[&["--enable-debug-command", "yes"], arguments].concat());
    expect_ok(&cluster, 0, "CLUSTER ADDSLOTSRANGE 0 16383");
    join(&cluster);
    cluster.await_voters(3);
    for node in 1..=replicas {
        expect_ok(&cluster, node, &format!("CLUSTER REPLICATE {}", cluster.id(0)));
    }
    wait_until(&cluster, "the replicas are in sync", || has_in_sync(&cluster, 0, replicas));
    cluster
}

fn has_in_sync(cluster: &TestCluster, node: usize, replicas: usize) -> bool {
    cluster.info_field(node, "eagle_replicas_in_sync") == replicas.to_string()
}

/// Waits until one of these nodes serves `key`, and returns it.
fn find_primary(cluster: &TestCluster, nodes: &[usize]) -> usize {
    let mut found = None;
    wait_until(cluster, "a node serves", || {
        let serves = |node: &usize| request(cluster, *node, "EXISTS key").starts_with("Integer");
        found = nodes.iter().copied().find(serves);
        found.is_some()
    });
    found.expect("just found")
}

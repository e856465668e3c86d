//! A node that restarts gracefully while clients write continues with a partial resync.

use std::{
    io::{BufRead as _, BufReader, Write as _},
    net::{SocketAddr, TcpStream},
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    thread,
    time::Duration,
};

use eagle_tests::{
    cluster::{CLUSTER_TIMEOUT, TestCluster},
    raw_client::encode,
};

use super::{find_primary, logs, request, start_group, wait_until};

/// Bytes of each value.
const VALUE_BYTES: usize = 50_000;

/// Writes to whichever node accepts it until stopped, and counts the acknowledged writes.
fn run_writer(nodes: &[SocketAddr], acknowledged: &AtomicU64, stop: &AtomicBool) {
    let set = encode(&[b"SET", b"value", &[b'v'; VALUE_BYTES]]);
    for node in nodes.iter().cycle().take_while(|_| !stop.load(Ordering::Acquire)) {
        thread::sleep(Duration::from_millis(5));
        let Ok(stream) = TcpStream::connect(node) else { continue };
        stream.set_read_timeout(Some(CLUSTER_TIMEOUT)).expect("a timeout");
        let mut replies = BufReader::new(&stream).lines();
        while !stop.load(Ordering::Acquire)
            && (&stream).write_all(&set).is_ok()
            && replies.next().is_some_and(|reply| reply.is_ok_and(|reply| reply == "+OK"))
        {
            acknowledged.fetch_add(1, Ordering::AcqRel);
            thread::sleep(Duration::from_millis(10));
        }
    }
}

/// Stops each node in turn, the primary first, for as long as it takes to write four times the
/// default backlog.
fn restart_each(cluster: &mut TestCluster, acknowledged: &AtomicU64) {
    for node in 0..3 {
        cluster.nodes[node].process.signal("TERM");
        assert!(cluster.nodes[node].process.wait(CLUSTER_TIMEOUT).expect("it ends").success());
        let enough = acknowledged.load(Ordering::Acquire) + (4 << 20) / VALUE_BYTES as u64;
        wait_until(cluster, "the others serve", || acknowledged.load(Ordering::Acquire) > enough);
        cluster.nodes[node].start_again();
        cluster.await_primary(2);
    }
}

#[test]
#[ignore = "slow"]
fn a_restart_under_load_needs_no_full_sync() {
    // Covers primaries and replicas, with and without waiting for replicas. The backlog shrinks
    // again afterwards.
    for waits in ["yes", "no"] {
        // If a stall makes a handover fail, the others must still take over.
        let mut cluster = start_group(
            2,
            &["--cluster-node-timeout", "30000", "--cluster-wait-for-replicas", waits],
        );
        let full_syncs =
            |cluster: &TestCluster| logs(cluster).matches("Scheduling a full sync").count();
        wait_until(&cluster, "the first full syncs are logged", || full_syncs(&cluster) >= 2);
        let before = full_syncs(&cluster);
        let nodes: Vec<_> = cluster.nodes.iter().map(|node| node.process.address()).collect();
        let (acknowledged, stop) = (AtomicU64::new(0), AtomicBool::new(false));
        thread::scope(|scope| {
            scope.spawn(|| run_writer(&nodes, &acknowledged, &stop));
            let restarts = scope.spawn(|| restart_each(&mut cluster, &acknowledged)).join();
            stop.store(true, Ordering::Release);
            restarts.expect("all nodes restart");
        });
        assert_eq!(full_syncs(&cluster), before, "{}", logs(&cluster));
        let primary = find_primary(&cluster, &[0, 1, 2]);
        wait_until(&cluster, "all have the same data and a small backlog", || {
            (0..3).all(|node| {
                let backlog = cluster.info_field(node, "repl_backlog_histlen");
                backlog.parse::<u64>().is_ok_and(|bytes| bytes < 2 << 20)
                    && request(&cluster, node, "DEBUG DIGEST")
                        == request(&cluster, primary, "DEBUG DIGEST")
            })
        });
    }
}

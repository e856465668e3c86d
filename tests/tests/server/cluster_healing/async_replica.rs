//! `cluster-replica-async`: a member that no write waits for, and that only an operator promotes.

use std::net::SocketAddr;

use eagle_tests::{
    cluster::{CLUSTER_TIMEOUT, ClusterNode, TestCluster},
    http,
    ports::free_port,
    process::run_eagledb,
};

use super::{expect_ok, has_in_sync, request, request_when_ready, start_group, wait_until};

#[test]
fn a_replica_that_becomes_asynchronous_needs_a_takeover() {
    // It leaves the in-sync set and the voters, and still gets all writes.
    let cluster = start_group(2, &["--shards", "1"]);
    expect_ok(&cluster, 2, "CONFIG SET cluster-replica-async yes");
    cluster.await_voters(1);
    wait_until(&cluster, "it is out of sync", || has_in_sync(&cluster, 0, 1));
    expect_ok(&cluster, 0, "SET key kept");
    wait_until(&cluster, "it has the key", || cluster.key_counts() == [1; 3]);
    assert!(request(&cluster, 2, "CLUSTER FAILOVER FORCE").contains("is not in sync"));
    expect_ok(&cluster, 2, "CLUSTER FAILOVER TAKEOVER");
    assert_eq!(request_when_ready(&cluster, 2, "GET key"), "kept");
}

#[test]
fn a_failover_group_is_recovered_from_its_asynchronous_replica() {
    // The replica is ready without being in sync. Then the other region is lost.
    let start = |more: &[&str]| {
        let group = ["--shards", "1", "--cluster-enabled", "no", "--failover-group", "main"];
        ClusterNode::start(&[&group[..], more].concat())
    };
    let (primary, admin) = (start(&[]), SocketAddr::from(([127, 0, 0, 1], free_port())));
    let seed = format!("127.0.0.1:{}@{}", primary.process.port(), primary.bus_port);
    let port = admin.port().to_string();
    let replica =
        start(&["--cluster-replica-async", "yes", "--admin-port", &port, "--cluster-join", &seed]);
    let mut cluster = TestCluster { nodes: vec![primary, replica] };
    wait_until(&cluster, "it serves", || {
        cluster.is_link_up(1) && http::get(admin, "/serving").is_ok_and(|page| page.status == 200)
    });
    wait_until(&cluster, "a write", || request(&cluster, 0, "SET key kept") == "OK");
    wait_until(&cluster, "it has the key", || request(&cluster, 1, "GET key") == "kept");
    assert!(has_in_sync(&cluster, 0, 0));

    for (node, signal) in cluster.nodes.iter_mut().zip(["KILL", "TERM"]) {
        node.process.signal(signal);
        node.process.wait(CLUSTER_TIMEOUT).expect("it stops");
    }
    let dir = cluster.nodes[1].process.dir_handle();
    let (code, output) =
        run_eagledb(&["cluster", "recover", "--dir", dir.path().to_str().expect("text")]);
    assert_eq!(code, 0, "{output}");
    cluster.nodes[1].start_again();
    wait_until(&cluster, "it is the primary", || request(&cluster, 1, "SET key new GET") == "kept");
}

//! Voters and new replicas are spread over hosts and zones.

use std::net::SocketAddr;

use eagle_node::topology::{
    GroupId, NodeEndpoints, NodeId, Topology, TopologyEntry, TopologyProposal,
};
use eagle_shard::slot::SlotId;
use eagle_tests::{
    cluster::{ClusterNode, TestCluster, text},
    http,
    ports::free_port,
    process::run_eagledb,
};

use super::{expect_ok, has_in_sync, join, request, request_when_ready, wait_until};

const SMALL: [&str; 4] = ["--shards", "1", "--pool", "none"];

/// The output of `eagle-node cluster status` for a node.
fn status(cluster: &TestCluster, node: usize) -> String {
    let bus = cluster.nodes[node].bus_port.to_string();
    run_eagledb(&["cluster", "status", "--cluster-port", &bus]).1
}

/// For each of these texts, how many voters have it in their line of the status.
fn count_voters<const N: usize>(cluster: &TestCluster, texts: [&str; N]) -> [usize; N] {
    let status = status(cluster, 0);
    let voters = || status.lines().filter(|line| line.contains(" votes "));
    texts.map(|text| voters().filter(|line| line.contains(text)).count())
}

#[test]
fn a_majority_of_the_voters_outlives_any_host() {
    // The nodes join host by host. With 3, 1 and 1 nodes only three can vote, and with 3, 2 and 1
    // five can. After the first host is lost, the others can still change the cluster.
    let start = |host: &str| {
        let args = ["--bind", "127.0.0.1", host, "--cluster-announce-ip", host];
        ClusterNode::start(&[&SMALL[..], &args].concat())
    };
    let hosts = ["127.0.0.2", "127.0.0.3", "127.0.0.4"];
    let mut cluster = TestCluster { nodes: [0, 0, 0, 1, 2].map(|host| start(hosts[host])).into() };
    join(&cluster);
    wait_until(&cluster, "one votes on each host", || count_voters(&cluster, hosts) == [1, 1, 1]);
    cluster.nodes.push(start(hosts[1]));
    cluster.meet(5, 0);
    wait_until(&cluster, "five vote", || count_voters(&cluster, hosts) == [2, 2, 1]);
    // The voter change is complete once a later entry has committed.
    expect_ok(&cluster, 3, "CLUSTER ADDSLOTS 1");
    expect_ok(&cluster, 4, "CLUSTER ADDSLOTS 2");
    cluster.await_agreement();
    assert!(!status(&cluster, 0).contains("warning"));
    cluster.nodes[..3].iter().for_each(|node| node.process.signal("KILL"));
    wait_until(&cluster, "the rest decides", || {
        request(&cluster, 3, "CLUSTER ADDSLOTS 3");
        cluster.nodes[3].cluster_info("slots_assigned") == "3"
    });
}

#[test]
fn voters_are_spread_over_zones_or_a_warning_is_shown() {
    // All nodes are on one host. With two zones one has a majority. `CONFIG SET` adds a third.
    let admin = SocketAddr::from(([127, 0, 0, 1], free_port()));
    let start = |(node, zone): (usize, &str)| {
        let port = if node == 0 { admin.port() } else { 0 }.to_string();
        ClusterNode::start(&[&SMALL[..], &["--cluster-zone", zone, "--admin-port", &port]].concat())
    };
    let zones = ["a", "a", "a", "a", "b", "b"];
    let cluster = TestCluster { nodes: zones.into_iter().enumerate().map(start).collect() };
    join(&cluster);
    let zones = [" in a", " in b", " in c"];
    wait_until(&cluster, "both of b vote", || count_voters(&cluster, zones) == [3, 2, 0]);
    let page = |path| http::get(admin, path).expect("an answer").body;
    let warning = "The zone a has 3 of 5 voters";
    assert!(cluster.nodes[0].process.wait_for_log(warning));
    wait_until(&cluster, "the warning is shown", || {
        status(&cluster, 0).contains(warning)
            && page("/health").contains(warning)
            && page("/metrics").contains("eagle_cluster_voters_concentrated 1\n")
    });

    let reply = cluster.connect(3).call(&["CONFIG", "SET", "cluster-zone", "c d"]);
    assert!(matches!(reply, eagle_resp::RespValue::Error(_)), "{reply:?}");
    expect_ok(&cluster, 3, "CONFIG SET cluster-zone c");
    wait_until(&cluster, "all zones vote", || count_voters(&cluster, zones) == [2, 2, 1]);
    assert!(
        cluster.nodes[0]
            .process
            .wait_for_log("No host or zone has a majority of the voters any more")
    );
    wait_until(&cluster, "the warning is gone", || {
        page("/metrics").contains("eagle_cluster_voters_concentrated 0\n")
            && !page("/health").contains(warning)
    });
}

#[test]
fn a_new_replica_avoids_the_zone_and_the_host_of_its_primary() {
    // Primary 1 has a replica, and 2 and 3 have none. Each new node replicates the primary that it
    // shares least with, and yields to a new node that shares less.
    let id = |number: u8| NodeId::new([number; 20]);
    let locations = [
        ("a", "host-1", 0..1),
        ("a", "host-2", 1..2),
        ("b", "host-3", 2..16384),
        ("b", "host-4", 0..0),
        ("a", "host-5", 0..0),
        ("b", "host-6", 0..0),
        ("a", "host-2", 0..0),
    ];
    let joins = (1..).zip(locations).map(|(number, (zone, host, slots))| {
        // A node with the host and port of another would replace that one.
        let (zone, host, port) = (zone.into(), host.into(), 7000 + u16::from(number));
        let addresses =
            NodeEndpoints { zone, host, port, bus_port: port + 10000, ..NodeEndpoints::default() };
        let node = eagle_node::topology::TopologyNode { id: id(number), incarnation: 1, addresses };
        let slots = slots.filter_map(SlotId::new).collect();
        TopologyEntry::node_join(node, GroupId::new([number; 20]), slots)
    });
    let mut topology = Topology::default();
    for (request_id, entry) in
        (0..).zip(joins.chain([TopologyEntry::Replicate { node: id(4), primary: id(1) }]))
    {
        topology.apply(&TopologyProposal { request_id, entry }).expect("it fits");
    }
    for (node, of) in [(5, 3), (6, 2), (7, 3)] {
        let expected = TopologyEntry::Replicate { node: id(node), primary: id(of) };
        assert_eq!(topology.plan_for_new_node(id(node)), Some(expected));
    }
    let yields = [5, 6, 7].map(|node| topology.has_better_replica_candidate(id(node), id(2)));
    assert_eq!(yields, [true, false, true]);
}

#[test]
fn rebalance_spreads_groups_that_share_a_machine() {
    // It exchanges their replicas, unless a primary would refuse writes meanwhile.
    let admin = SocketAddr::from(([127, 0, 0, 1], free_port()));
    let start = |(node, machine): (usize, &str)| {
        let port = if node == 0 { admin.port() } else { 0 }.to_string();
        ClusterNode::start(
            &[&SMALL[..], &["--cluster-machine", machine, "--admin-port", &port]].concat(),
        )
    };
    let cluster =
        TestCluster { nodes: ["a", "b", "a", "c"].into_iter().enumerate().map(start).collect() };
    join(&cluster);
    cluster.await_voters(3);
    expect_ok(&cluster, 0, "CLUSTER ADDSLOTSRANGE 0 8191");
    expect_ok(&cluster, 1, "CLUSTER ADDSLOTSRANGE 8192 16383");
    for (primary, key) in [(0, "b"), (1, "a")] {
        expect_ok(&cluster, primary, &format!("SET {key} kept"));
        expect_ok(&cluster, primary + 2, &format!("CLUSTER REPLICATE {}", cluster.id(primary)));
        wait_until(&cluster, "it is in sync", || has_in_sync(&cluster, primary, 1));
    }
    let page = |path| http::get(admin, path).expect("an answer").body;
    let warning = "The host a has these primaries";
    wait_until(&cluster, "the warning is shown", || {
        status(&cluster, 0).contains(warning)
            && page("/health").contains(warning)
            && page("/metrics").contains("eagle_cluster_groups_concentrated 1\n")
    });
    assert!(status(&cluster, 0).contains("zone or host: no"));

    let port = cluster.port(0).to_string();
    let args = ["cluster", "rebalance", "--allow-single-copy", "-h", "127.0.0.1", "-p", &port];
    let rebalance = || run_eagledb(&args);
    expect_ok(&cluster, 0, "CONFIG SET min-replicas-to-write 1");
    wait_until(&cluster, "it refuses", || rebalance().1.contains("would refuse writes"));
    expect_ok(&cluster, 0, "CONFIG SET min-replicas-to-write 0");
    wait_until(&cluster, "it succeeds", || rebalance().0 == 0);
    wait_until(&cluster, "any host may fail", || {
        status(&cluster, 0).contains("zone or host: yes")
            && page("/metrics").contains("eagle_cluster_fault_tolerant 1\n")
    });
    cluster.fail_over(3);
    assert_eq!(request_when_ready(&cluster, 3, "GET b"), "kept");
    assert_eq!(cluster.key_counts(), [1; 4]);
}

#[test]
fn clients_are_told_the_zone() {
    // As in Valkey, HELLO has the field only if there is a zone.
    let cluster = TestCluster::start(1, &SMALL);
    let hello = || match cluster.connect(0).call(&["HELLO", "2"]) {
        eagle_resp::RespValue::Array(items) => items[14..].iter().map(text).collect::<Vec<_>>(),
        other => panic!("{other:?}"),
    };
    assert!(hello().is_empty());
    for (directive, zone) in [("cluster-zone", "rack"), ("availability-zone", "west")] {
        expect_ok(&cluster, 0, &format!("CONFIG SET {directive} {zone}"));
        assert_eq!(hello(), ["availability_zone", zone]);
        assert_eq!(cluster.info_field(0, "availability_zone"), zone);
    }
}

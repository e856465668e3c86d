//! `cluster-replicas`: the cluster works towards a number of replicas for each primary.

use eagle_tests::{cluster::TestCluster, wait::wait_until};

use crate::backup::fixture::call;

#[test]
fn replicas_are_added_moved_and_removed() {
    // A new node would otherwise take slots. The last node is lost when it is no longer wanted.
    let mut cluster = TestCluster::start(4, &["--shards", "1", "--cluster-replicas", "1"]);
    let addresses: Vec<_> = cluster.nodes.iter().map(|node| node.process.address()).collect();
    let run = |node: usize, line: &str| assert_eq!(call(addresses[node], line), "OK", "{line}");
    (1..4).for_each(|node| cluster.meet(node, 0));
    run(0, "CLUSTER ADDSLOTSRANGE 0 9999");
    run(1, "CLUSTER ADDSLOTSRANGE 10000 16383");
    cluster.await_agreement();
    run(2, "CONFIG SET cluster-rebalance auto");
    let has_replica = |node: &usize| cluster.info_field(*node, "eagle_replicas_in_sync") == "1";
    wait_until("a replica", || (0..2).any(|node| has_replica(&node)));
    run(3, &format!("CLUSTER REPLICATE {}", cluster.id(usize::from(has_replica(&1)))));
    wait_until("a replica for each", || (0..2).all(|node| has_replica(&node)));

    cluster.await_voters(3);
    drop(cluster.nodes.pop());
    (0..3).for_each(|node| run(node, "CONFIG SET cluster-replicas 0"));
    cluster.set_node_timeout(1000);
    wait_until("the removal", || cluster.nodes[0].cluster_info("known_nodes") == "3");
}

//! This node's view of the cluster, for metrics and the status page. A standalone node reports none
//! of it.
//!
//! The *topology* is the cluster state that Raft replicates. A *group* is a primary with its
//! replicas. The *in-sync* members of a group are those that have all acknowledged writes.

use std::sync::atomic::Ordering;

use serde_json::{Value, json};

use super::{AdminView, exposition::MetricsWriter, replicas::needs_replica};
use crate::{shared::cluster, topology::NodeId};

/// Seconds since the last message from a node, or `None` if there was none.
fn silence_s(view: &AdminView, link: &cluster::NodeLink) -> Option<f64> {
    let silence_ms = view.now.unix.0.saturating_sub(link.last_seen_unix_ms);
    (link.last_seen_unix_ms > 0).then_some(silence_ms as f64 / 1000.0)
}

fn flag(is_set: bool) -> f64 {
    f64::from(u8::from(is_set))
}

pub(super) fn write(view: &AdminView, exposition: &mut MetricsWriter) {
    let Some(cluster) = view.shared.cluster.view() else { return };
    let cluster::ClusterView { me, topology, raft, .. } = &*cluster;
    for (name, help, number) in [
        ("eagle_cluster_nodes", "Nodes of the cluster.", topology.nodes().count() as f64),
        ("eagle_cluster_voters", "Nodes that vote in Raft.", raft.voters.len() as f64),
        (
            "eagle_cluster_voters_concentrated",
            "1 while one host or zone has a majority of the voters.",
            flag(topology.voter_concentration(&raft.voters).is_some()),
        ),
        (
            "eagle_cluster_slots_assigned",
            "Slots that have an owner.",
            topology.assigned_slot_count() as f64,
        ),
        (
            "eagle_cluster_has_leader",
            "1 while the node knows a Raft leader.",
            flag(raft.leader.is_some()),
        ),
        (
            "eagle_cluster_is_leader",
            "1 while the node is the Raft leader.",
            flag(raft.leader == Some(*me)),
        ),
        ("eagle_cluster_term", "The current Raft term.", raft.term as f64),
        (
            "eagle_cluster_committed_index",
            "Index of the last committed Raft entry.",
            raft.committed as f64,
        ),
        (
            "eagle_cluster_applied_index",
            "Index of the last Raft entry that this node applied.",
            raft.applied as f64,
        ),
    ] {
        exposition.gauge(name, help, number);
    }
    let group = topology.group_of(*me).filter(|group| group.primary == *me);
    if let Some(group) = group.filter(|group| needs_replica(view, topology, group)) {
        let in_sync = group.in_sync.iter().filter(|node| *node != me).count();
        exposition.gauge(
            "eagle_cluster_replicas",
            "Replicas of this node, except asynchronous ones.",
            topology.sync_replicas(group).count() as f64,
        );
        exposition.gauge(
            "eagle_cluster_replicas_in_sync",
            "Replicas that have all acknowledged writes.",
            in_sync as f64,
        );
    }
    write_placement(&cluster, exposition);
    write_links(view, &cluster, exposition);
}

fn write_placement(cluster: &cluster::ClusterView, exposition: &mut MetricsWriter) {
    let concentrations = cluster.topology.group_concentrations();
    exposition.gauge(
        "eagle_cluster_groups_concentrated",
        "Primaries that share one host or zone with all their in-sync replicas.",
        concentrations.iter().map(|found| found.primaries.len()).sum::<usize>() as f64,
    );
    exposition.gauge(
        "eagle_cluster_fault_tolerant",
        "1 while the cluster would survive the loss of any one host or zone.",
        flag(cluster.is_fault_tolerant()),
    );
}

fn write_links(view: &AdminView, cluster: &cluster::ClusterView, exposition: &mut MetricsWriter) {
    let (traffic, links) = (&view.shared.cluster.traffic, &cluster.links);
    let mut messages =
        exposition.counters("eagle_cluster_messages_total", "Messages between nodes, by kind.");
    for (direction, counts) in [("sent", &traffic.sent), ("received", &traffic.received)] {
        for (kind, count) in counts.all() {
            messages.add(&[("way", direction), ("kind", kind.name())], count as f64);
        }
    }
    exposition.counter(
        "eagle_cluster_messages_lost_total",
        "Messages that were dropped because a node did not read them.",
        traffic.dropped.load(Ordering::Relaxed) as f64,
    );
    let mut up = exposition.gauges("eagle_cluster_link_up", "1 while the link to a node is open.");
    for (node, link) in links {
        up.add(&[("node", &node.to_string())], flag(link.is_up));
    }
    let mut silences = exposition
        .gauges("eagle_cluster_link_silence_seconds", "Time since the last message from a node.");
    for (node, link) in links {
        if let Some(silence_s) = silence_s(view, link) {
            silences.add(&[("node", &node.to_string())], silence_s);
        }
    }
}

/// The `cluster` object of `/health`.
pub(super) fn health(view: &AdminView) -> Option<Value> {
    let cluster = view.shared.cluster.view()?;
    let cluster::ClusterView { me, topology, raft, links } = &*cluster;
    // Other nodes report their offsets in heartbeats, so the difference is an estimate.
    let offset_of = |id: NodeId| match links.get(&id) {
        Some(link) => link.is_up.then_some(link.replication_offset),
        None => Some(view.shared.replicas.offset()),
    };
    let node = |id: NodeId| {
        let addresses = topology.node(id).map(|node| &node.addresses);
        let (link, group) = (links.get(&id), topology.group_of(id));
        let primary = group.map(|group| group.primary).filter(|primary| *primary != id);
        let offsets = primary.and_then(offset_of).zip(offset_of(id));
        json!({
            "id": id.to_string(),
            "host": addresses.map(|addresses| &addresses.host),
            "zone": addresses.map(|addresses| &addresses.zone).filter(|zone| !zone.is_empty()),
            "port": addresses.map(|addresses| addresses.port),
            "slots": topology.slots_of(id).len(),
            "is_replica": primary.is_some(),
            "is_witness": addresses.is_some_and(|addresses| addresses.is_witness),
            "is_async": topology.is_async(id),
            "primary": primary.map(|primary| primary.to_string()),
            "is_in_sync": group.is_some_and(|group| group.in_sync.contains(&id)),
            "lag_bytes": offsets.map(|(primary, own)| primary.saturating_sub(own)),
            "votes": raft.voters.contains(&id),
            "is_leader": raft.leader == Some(id),
            "is_this_node": id == *me,
            "is_linked": link.is_none_or(|link| link.is_up),
            "silence_s": link.and_then(|link| silence_s(view, link)),
        })
    };
    let warnings = [topology.placement_warnings(&raft.voters), topology.setting_warnings()];
    Some(json!({
        "failover_group": Some(&view.config.cluster.failover_group).filter(|name| !name.is_empty()),
        "leader": raft.leader.map(|leader| leader.to_string()),
        "term": raft.term,
        "committed": raft.committed,
        "applied": raft.applied,
        "slots_assigned": topology.assigned_slot_count(),
        "warnings": warnings.concat(),
        "is_fault_tolerant": cluster.is_fault_tolerant(),
        "nodes": topology.nodes().map(|known| node(known.id)).collect::<Vec<_>>(),
    }))
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, sync::Arc};

    use eagle_shard::slot::SlotId;

    use crate::{
        admin::tests::{respond, test_view},
        cluster::{ControlPlane, LocalNode, RaftTuning, bootstrap},
        shared::cluster::{ClusterView, NodeLink, RaftStatus, traffic::TrafficKind},
        topology::{
            GroupId, NodeEndpoints, NodeId, Topology, TopologyEntry, TopologyNode, TopologyProposal,
        },
    };

    #[test]
    fn a_node_that_has_just_joined_a_failover_group_is_not_ready() {
        // Until it becomes a replica, it has a group without slots, as a witness always does.
        let mut topology = Topology::default();
        for number in [1, 2] {
            let (id, addresses) = (NodeId::new([number; 20]), NodeEndpoints::default());
            let slots = (0..).map_while(SlotId::new).filter(|_| number == 1).collect();
            let node = TopologyNode { id, incarnation: 1, addresses };
            let entry = TopologyEntry::node_join(node, GroupId::new([number; 20]), slots);
            topology.apply(&TopologyProposal { request_id: number.into(), entry }).unwrap();
        }
        for (number, is_witness, status) in [(1, false, 200), (2, false, 503), (2, true, 200)] {
            let mut view = test_view(1);
            let config = &mut Arc::make_mut(&mut view.config).cluster;
            (config.failover_group, config.is_witness) = ("main".into(), is_witness);
            view.shared.cluster.publish(ClusterView {
                me: NodeId::new([number; 20]),
                topology: Arc::new(topology.clone()),
                raft: RaftStatus::default(),
                links: BTreeMap::new(),
            });
            assert_eq!(respond("/ready", Some(&view)).status, status, "{number} {is_witness}");
        }
    }

    #[test]
    fn a_node_of_a_cluster_shows_it() {
        // A standalone node has no cluster metrics. The node of a single-node cluster is its
        // leader.
        let view = test_view(1);
        let page = |path| String::from_utf8_lossy(&respond(path, Some(&view)).body).into_owned();
        assert!(
            !page("/metrics").contains("eagle_cluster") && !page("/health").contains("\"cluster\"")
        );
        let home = LocalNode::default();
        let (identity, persisted) = bootstrap(None, &home, &mut fastrand::Rng::with_seed(1));
        let tuning =
            RaftTuning { election_ticks: 10..20, voter_timeout_ticks: 300, entries_max: 100 };
        let mut control_plane =
            ControlPlane::new(identity, persisted, home, tuning, &[], 1).expect("a control plane");
        while control_plane.next_ready().is_some() {
            control_plane.on_persisted();
        }
        let mut cluster = control_plane.view();
        let link =
            NodeLink { is_up: true, last_seen_unix_ms: view.now.unix.0, ..NodeLink::default() };
        cluster.links = BTreeMap::from([(NodeId::new([7; 20]), link)]);
        view.shared.cluster.publish(cluster);
        view.shared.cluster.traffic.sent.add(TrafficKind::Publish);
        let metrics = page("/metrics");
        for line in [
            "eagle_cluster_nodes 1\n",
            "eagle_cluster_is_leader 1\n",
            "eagle_cluster_term 2\n",
            "eagle_cluster_messages_total{way=\"sent\",kind=\"publish\"} 1\n",
        ] {
            assert!(metrics.contains(line), "{line} in {metrics}");
        }
        assert!(
            metrics.contains(&format!("eagle_cluster_link_up{{node=\"{}\"}} 1\n", "07".repeat(20))),
            "{metrics}"
        );
        assert!(page("/health").contains("\"is_this_node\": true"));
    }
}

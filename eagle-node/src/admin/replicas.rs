//! Redundancy, for metrics and the status page: how far this node's replicas lag, and which
//! primaries have no replica that could take over.
//!
//! A *group* is a primary with its replicas, in a cluster or as a failover group. Its *in-sync*
//! members are those that have all acknowledged writes.

use serde_json::{Value, json};

use super::{AdminView, exposition::MetricsWriter};
use crate::{
    shared::replication::replicas::ReplicaStatus,
    topology::{ReplicaGroup, Topology},
};

/// Whether the primary of this group is expected to have a replica. A cluster without any
/// synchronous replica was set up that way, and a node without slots has nothing to lose.
pub(super) fn needs_replica(view: &AdminView, topology: &Topology, group: &ReplicaGroup) -> bool {
    let has_replicas = |group: &ReplicaGroup| topology.sync_replicas(group).next().is_some();
    has_replicas(group)
        || (view.config.cluster.is_failover_group() || topology.groups().any(has_replicas))
            && !topology.slots_of(group.primary).is_empty()
}

/// One reason for each primary that this node knows to have no in-sync replica.
pub(super) fn degraded_reasons(view: &AdminView) -> Vec<String> {
    let Some(cluster) = view.shared.cluster.view() else { return Vec::new() };
    let topology = &cluster.topology;
    let is_degraded = |group: &&ReplicaGroup| {
        !group.replicas.keys().any(|replica| group.in_sync.contains(replica))
            && needs_replica(view, topology, group)
    };
    let reason = |group: &ReplicaGroup| {
        let name = match topology.node(group.primary).map(|node| &node.addresses) {
            Some(at) if !at.host.is_empty() => {
                format!("{}:{}", at.host, if at.port == 0 { at.tls_port } else { at.port })
            }
            _ => group.primary.to_string(),
        };
        format!("the primary {name} has no replica in sync: if it fails now, none can take over")
    };
    topology.groups().filter(is_degraded).map(reason).collect()
}

/// The bytes of the replication stream that a replica has not applied. `None` during a full sync.
fn lag_bytes(stream_offset: u64, replica: &ReplicaStatus) -> Option<u64> {
    (replica.state == "online").then(|| stream_offset.saturating_sub(replica.offset))
}

/// The fields `degraded` and `replicas` of `/health`.
pub(super) fn health(view: &AdminView) -> Value {
    let (stream, replicas) = &*view.shared.replicas.status();
    let replica = |replica: &ReplicaStatus| {
        let silence_ms = view.now.unix.0.saturating_sub(replica.last_ack_ms);
        json!({
            "node": replica.node.map(|node| node.to_string()),
            "host": replica.ip,
            "port": replica.port,
            "state": replica.state,
            "offset": replica.offset,
            "lag_bytes": lag_bytes(stream.offset, replica),
            "last_ack_s": replica.acked_offset.map(|_| silence_ms as f64 / 1000.0),
        })
    };
    json!({
        "degraded": degraded_reasons(view),
        "replicas": replicas.iter().map(replica).collect::<Vec<_>>(),
    })
}

pub(super) fn write(view: &AdminView, exposition: &mut MetricsWriter) {
    if view.shared.cluster.view().is_some() {
        exposition.gauge(
            "eagle_cluster_degraded_primaries",
            "Primaries that have no replica in sync.",
            degraded_reasons(view).len() as f64,
        );
    }
    let (stream, replicas) = &*view.shared.replicas.status();
    if replicas.is_empty() {
        return;
    }
    let mut lags = exposition.gauges(
        "eagle_replica_lag_bytes",
        "Bytes of the replication stream that a replica has not applied.",
    );
    // Replicas that announce no port, or the same address, would repeat a series.
    let mut by_address = std::collections::BTreeMap::new();
    for replica in replicas {
        if let Some(bytes) = lag_bytes(stream.offset, replica) {
            let worst = by_address.entry((&replica.ip, replica.port)).or_insert(0);
            *worst = bytes.max(*worst);
        }
    }
    for ((host, port), bytes) in by_address {
        lags.add(&[("replica", &format!("{host}:{port}"))], bytes as f64);
    }
}

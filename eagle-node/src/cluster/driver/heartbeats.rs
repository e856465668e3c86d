//! Heartbeats between nodes, and the state of the links that follows from them.
//!
//! | receiver | interval |
//! | --- | --- |
//! | the voters and the node's own group, which act on its status | 300 ms, or 1 s without replicas |
//! | all others, which only show its link and keep its watermark | 2 s |

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering},
    time::Instant,
};

use bytes::Bytes;

use super::{ClusterThread, HEARTBEAT_TICKS, bus_address_of, setup::parse_node_address};
use crate::{
    cluster::{
        NodeAddress, NodeStatus, ServiceHealth,
        bus::{frame::BusFrame, links::unix_ms},
        failover::lease::TICK_MS,
    },
    shared::cluster::NodeLink,
    topology::{NodeId, Topology, TopologyNode},
};

/// Ticks between heartbeats to all nodes. More would need a feature version: 0.3.0 shows a link as
/// down after three seconds of silence, and admits a copy of the node after 2.5.
const BROADCAST_TICKS: u64 = 20;
/// Ticks between heartbeats if the node's group has replicas.
const GROUP_HEARTBEAT_TICKS: u64 = 3;
/// Milliseconds of silence after which a member is looked for at other addresses.
const LOST_NODE_SILENCE_MS: u64 = 5_000;

impl ClusterThread {
    /// Sends the heartbeats of this tick, or all if the configuration `is_changed`. Returns whether
    /// any were due.
    pub(super) fn send_heartbeats(&mut self, is_changed: bool) -> bool {
        let period =
            if self.has_replicated_group() { GROUP_HEARTBEAT_TICKS } else { HEARTBEAT_TICKS };
        let is_broadcast = is_changed || self.ticks.is_multiple_of(BROADCAST_TICKS);
        if !is_broadcast && !self.ticks.is_multiple_of(period) {
            return false;
        }
        let (me, topology) = (self.control_plane.id(), Arc::clone(self.control_plane.topology()));
        let receivers = self.control_plane.status_receivers();
        let mut addresses = BTreeSet::from_iter(self.addresses_of_lost_nodes(&topology));
        for node in topology.nodes().filter(|node| node.id != me) {
            let address = bus_address_of(node);
            if is_broadcast || receivers.contains(&node.id) || self.links.should_connect(&address) {
                addresses.insert(address);
            }
        }
        if is_broadcast {
            self.links.retain(|address| addresses.contains(address));
            self.last_heard.retain(|node, _| topology.node(*node).is_some());
        }
        let (from, status) = (self.control_plane.sender_address(), self.own_status());
        let heartbeat = BusFrame::Heartbeat { from, port: self.port, status };
        let heartbeat = Bytes::from(heartbeat.encode(self.control_plane.cluster_id()));
        for address in &addresses {
            self.links.send(address, heartbeat.clone());
        }
        true
    }

    /// Further addresses to try for members that have been silent for a while: their host names,
    /// the addresses in `cluster-join`, and the address that this node has left. This is how nodes
    /// find each other if all come back at other addresses at once.
    fn addresses_of_lost_nodes(&self, topology: &Topology) -> Vec<NodeAddress> {
        let me = self.control_plane.id();
        let is_lost = |node: &&TopologyNode| {
            node.id != me && self.silence_ms(node.id).is_none_or(|ms| ms > LOST_NODE_SILENCE_MS)
        };
        let lost: Vec<&TopologyNode> = topology.nodes().filter(is_lost).collect();
        if lost.is_empty() {
            return Vec::new();
        }
        let names =
            lost.into_iter().map(|node| &node.addresses).filter(|at| !at.hostname.is_empty());
        let named = names.map(|at| NodeAddress { host: at.hostname.clone(), port: at.bus_port });
        let (_, config) = self.shared.config();
        let former = topology.node(me).map(bus_address_of);
        named
            .chain(former.filter(|at| *at != self.control_plane.bus_address()))
            .chain(config.cluster.seed_nodes.iter().filter_map(|entry| parse_node_address(entry)))
            .collect()
    }

    pub(super) fn on_heartbeat(
        &mut self,
        cluster: u64,
        node: NodeId,
        from: NodeAddress,
        status: Option<NodeStatus>,
    ) {
        match status {
            _ if cluster != self.control_plane.cluster_id() => {}
            Some(status) => self.control_plane.record_status(node, status),
            None => self.control_plane.withdraw_candidate(node),
        }
        self.last_heard.insert(node, self.clock.mono_us());
        // An older release does not send its address.
        if from.port > 0 {
            self.links.record_heartbeat(&from);
            self.control_plane.on_peer_alive(cluster, node, from);
        }
        // The times and offsets of a link can wait for the next refresh.
        let flags = |link: &NodeLink| {
            (link.is_up, link.no_failover, link.is_unhealthy, link.public_key.is_some())
        };
        let published =
            self.shared.cluster.view().and_then(|view| view.links.get(&node).map(flags));
        let current = self.control_plane.topology().node(node).map(|it| flags(&self.link_to(it)));
        self.are_links_outdated |= published != current;
    }

    /// The time since a node was last heard. A step of the wall clock must not change it.
    fn silence_ms(&self, node: NodeId) -> Option<u64> {
        Some(self.clock.mono_us().saturating_sub(*self.last_heard.get(&node)?) / 1000)
    }

    /// The state of the link to another node.
    pub(super) fn link_to(&self, node: &TopologyNode) -> NodeLink {
        let status = self.control_plane.status_of(node.id).unwrap_or_default();
        let (now_ms, silence_ms) = (unix_ms(), self.silence_ms(node.id));
        let mut link = NodeLink {
            no_failover: status.no_failover,
            replication_offset: status.replication_offset,
            is_unhealthy: status.health != ServiceHealth::Healthy,
            has_lost_writes: status.outage.is_some(),
            last_seen_unix_ms: silence_ms.map_or(0, |ms| now_ms.saturating_sub(ms)),
            public_key: self.bus.admission.key_in_use(node.id, Instant::now()),
            ..NodeLink::default()
        };
        if let Some(outgoing) = self.links.status(&bus_address_of(node)) {
            let is_open = outgoing.is_up.load(Ordering::Acquire);
            link.since_unix_ms = outgoing.since_unix_ms.load(Ordering::Relaxed);
            link.unsent_bytes = outgoing.unsent_bytes.load(Ordering::Relaxed);
            let is_frequent = self.control_plane.receives_status_of(node.id);
            let grace_ms = if is_frequent { 0 } else { BROADCAST_TICKS * TICK_MS };
            link.is_up = is_open && link.is_alive(now_ms.saturating_sub(grace_ms));
        }
        link
    }
}

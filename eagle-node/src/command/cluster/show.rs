//! The CLUSTER subcommands that describe the cluster: nodes, their slots and addresses, and the
//! links to them.
//!
//! They read this node's copy of the topology (the cluster's nodes, slots and roles, replicated by
//! Raft). A *group* is a primary with its replicas. Redis Cluster calls that a shard.

use std::{fmt::Write as _, ops::RangeInclusive, sync::atomic::Ordering};

use eagle_pmem::SLOTS_PER_BLOCK;
use eagle_resp::Reply;
use eagle_shard::{compact_sort::CompactSort, error::Error, slot::SlotId};

use super::{node, require_cluster_view, unknown_node};
use crate::{
    config::{Config, EndpointType},
    core::{Core, call::NodeCall, cluster::redirect::endpoint},
    origin::PeerAddr,
    shared::{
        SharedState,
        cluster::{ClusterView, NodeLink},
    },
    topology::{NodeEndpoints, NodeId, SlotSet, TopologyNode},
};

/// A node is shown as failed if its link is down and it was not heard from within the node timeout.
fn has_failed(view: &ClusterView, node: &TopologyNode, config: &Config, unix_ms: u64) -> bool {
    let is_timed_out = |link: &NodeLink| {
        !link.is_up && link.last_seen_unix_ms + config.cluster.node_timeout_ms < unix_ms
    };
    node.id != view.me && view.links.get(&node.id).is_none_or(is_timed_out)
}

/// The addresses of a node. If this node does not know its own host, it uses the address that the
/// client connected to.
fn addresses(view: &ClusterView, node: &TopologyNode, call: &NodeCall<'_>) -> NodeEndpoints {
    let mut addresses = node.addresses.for_client(call.session.uses_ipv6()).into_owned();
    if node.id == view.me
        && addresses.host.is_empty()
        && let PeerAddr::Tcp { local, .. } = &call.session.peer
    {
        addresses.host = local.ip().to_canonical().to_string();
    }
    addresses
}

pub(super) fn my_id(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    let view = super::require_control_plane(core)?;
    call.reply.bulk(view.me.to_string().as_bytes());
    Ok(())
}

pub(super) fn my_shard_id(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    let (view, _) = require_cluster_view(core)?;
    let group = view.topology.group_of(view.me).map(|group| group.id.to_string());
    call.reply.bulk(group.unwrap_or_default().as_bytes());
    Ok(())
}

pub(super) fn info(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    let (view, is_up) = require_cluster_view(core)?;
    let text = info_text(core.shared(), (&view, is_up), core.config(), call.now.unix.0);
    call.reply.verbatim("txt", text.as_bytes());
    Ok(())
}

/// The text of `CLUSTER INFO`. `is_up` is whether the cluster serves keys.
pub(crate) fn info_text(
    shared: &SharedState,
    (view, is_up): (&ClusterView, bool),
    config: &Config,
    unix_ms: u64,
) -> String {
    let topology = &view.topology;
    let slots_of = |node: &TopologyNode| topology.slots_of(node.id).len();
    let failed = topology.nodes().filter(|node| has_failed(view, node, config, unix_ms));
    let failed: usize = failed.map(slots_of).sum();
    let assigned = topology.assigned_slot_count();
    let size = topology.nodes().filter(|node| slots_of(node) > 0).count().max(1);
    let epoch = topology.group_of(view.me).map_or(0, |group| group.epoch);
    let mut text = String::new();
    for (name, value) in [
        ("state", if is_up { "ok".to_owned() } else { "fail".to_owned() }),
        ("slots_assigned", assigned.to_string()),
        ("slots_ok", (assigned - failed).to_string()),
        ("slots_pfail", failed.to_string()),
        ("slots_fail", "0".to_owned()),
        ("known_nodes", topology.nodes().count().to_string()),
        ("size", size.to_string()),
        ("current_epoch", topology.epoch().to_string()),
        ("my_epoch", epoch.to_string()),
    ] {
        let _ = write!(text, "cluster_{name}:{value}\r\n");
    }
    let traffic = &shared.cluster.traffic;
    for (direction, counts) in [("sent", &traffic.sent), ("received", &traffic.received)] {
        for (kind, count) in counts.all() {
            let _ = write!(text, "cluster_stats_messages_{}_{direction}:{count}\r\n", kind.name());
        }
        let all: u64 = counts.all().map(|(_, count)| count).sum();
        let _ = write!(text, "cluster_stats_messages_{direction}:{all}\r\n");
    }
    let lost = traffic.dropped.load(Ordering::Relaxed);
    let _ = write!(text, "total_cluster_links_buffer_limit_exceeded:{lost}\r\n");
    text
}

pub(super) fn nodes(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    let (view, _) = require_cluster_view(core)?;
    let mut text = String::new();
    for node in view.topology.nodes() {
        write_node_line(&view, node, core.config(), call, &mut text);
        text.push('\n');
    }
    call.reply.verbatim("txt", text.as_bytes());
    Ok(())
}

/// Writes a node's line of `CLUSTER NODES`.
fn write_node_line(
    view: &ClusterView,
    node: &TopologyNode,
    config: &Config,
    call: &NodeCall<'_>,
    text: &mut String,
) {
    let (addresses, is_me) = (addresses(view, node, call), node.id == view.me);
    let is_tls = addresses.tls_port > 0 && call.session.uses_tls() || addresses.port == 0;
    let port = if is_tls { addresses.tls_port } else { addresses.port };
    let _ = write!(text, "{} {}:{port}@{}", node.id, addresses.host, addresses.bus_port);
    if !addresses.hostname.is_empty() {
        let _ = write!(text, ",{}", addresses.hostname);
    }
    let has_failed = has_failed(view, node, config, call.now.unix.0);
    let group = view.topology.group_of(node.id);
    let primary = group.map(|group| group.primary).filter(|primary| *primary != node.id);
    let role = if primary.is_some() { "slave" } else { "master" };
    let mut flags = match (is_me, has_failed) {
        (true, _) => format!("myself,{role}"),
        (false, true) => format!("{role},fail?"),
        (false, false) => role.to_owned(),
    };
    let primary = primary.map_or_else(|| "-".to_owned(), |primary| primary.to_string());
    let link = view.links.get(&node.id);
    if link.map_or(is_me && config.cluster.declines_failover(), |link| link.no_failover) {
        flags.push_str(",nofailover");
    }
    let (last_seen_ms, is_up) =
        link.map_or((0, is_me), |link| (link.last_seen_unix_ms, link.is_up));
    let epoch = group.map_or(0, |group| group.epoch);
    let state = if is_up || is_me { "connected" } else { "disconnected" };
    let _ = write!(text, " {flags} {primary} 0 {last_seen_ms} {epoch} {state}");
    let slots = view.topology.slots_of(node.id);
    if !slots.is_empty() {
        let _ = write!(text, " {slots}");
    }
    for (slot, migration) in view.topology.key_migrations().filter(|_| is_me) {
        if let Some(to) =
            migration.migrating_to.filter(|_| view.topology.owner(slot) == Some(view.me))
        {
            let _ = write!(text, " [{}->-{to}]", slot.get());
        }
        if let Some((_, from)) = migration.importing.filter(|(into, _)| *into == view.me) {
            let _ = write!(text, " [{}-<-{from}]", slot.get());
        }
    }
}

pub(super) fn slots(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    let (view, _) = require_cluster_view(core)?;
    let config = core.config();
    let uses_tls = call.session.uses_tls();
    let mut ranges: Vec<(u16, u16, u16, &TopologyNode)> = Vec::new();
    for node in view.topology.nodes() {
        let slots = view.topology.slots_of(node.id);
        // A node may have a port for each core, so its blocks of slots can have different ports.
        let own = addresses(&view, node, call);
        let step = if own.shard_ports.is_empty() { u16::MAX } else { SLOTS_PER_BLOCK };
        for (slot, end) in slots.ranges().flat_map(|range| split_at_multiples(range, step)) {
            let port = own.port_of(slot, uses_tls);
            match ranges.last_mut() {
                Some((_, last, range_port, owner))
                    if *last + 1 == slot.get() && *range_port == port && owner.id == node.id =>
                {
                    *last = end;
                }
                _ => ranges.push((slot.get(), end, port, node)),
            }
        }
    }
    ranges.compact_sort_by_key(|(first, ..)| *first);
    call.reply.array(ranges.len());
    for (first, last, port, node) in ranges {
        // Clients may read from the listed replicas, so unreachable ones are omitted.
        let is_reachable = |node: &&TopologyNode| !has_failed(&view, node, config, call.now.unix.0);
        let replicas: Vec<&TopologyNode> =
            replicas_of(&view, node.id).filter(is_reachable).collect();
        call.reply.array(3 + replicas.len());
        call.reply.integer(i64::from(first));
        call.reply.integer(i64::from(last));
        write_slots_node(&view, node, port, config, call);
        for replica in replicas {
            let own = addresses(&view, replica, call);
            let port = SlotId::new(first).map(|slot| own.port_of(slot, uses_tls));
            write_slots_node(&view, replica, port.unwrap_or_default(), config, call);
        }
    }
    Ok(())
}

/// Splits a range of slots before each multiple of `step`. Yields each part's first and last slot.
fn split_at_multiples(
    range: RangeInclusive<u16>,
    step: u16,
) -> impl Iterator<Item = (SlotId, u16)> {
    let (first, last) = range.into_inner();
    (first / step..=last / step).filter_map(move |part| {
        Some((SlotId::new(first.max(part * step))?, last.min(part * step + (step - 1))))
    })
}

/// The replicas of a node.
fn replicas_of(view: &ClusterView, node: NodeId) -> impl Iterator<Item = &TopologyNode> {
    let group = view.topology.group_of(node).filter(|group| group.primary == node);
    let replicas = group.into_iter().flat_map(|group| group.replicas.keys());
    replicas.filter_map(|replica| view.topology.node(*replica))
}

/// Writes a node's entry of `CLUSTER SLOTS`.
fn write_slots_node(
    view: &ClusterView,
    node: &TopologyNode,
    port: u16,
    config: &Config,
    call: &mut NodeCall<'_>,
) {
    let addresses = addresses(view, node, call);
    let reply = &mut call.reply;
    reply.array(4);
    write_endpoint(&addresses, config, reply);
    reply.integer(i64::from(port));
    reply.bulk(node.id.to_string().as_bytes());
    let is_ip = config.cluster.endpoint == EndpointType::Ip;
    let is_named =
        config.cluster.endpoint == EndpointType::Hostname || addresses.hostname.is_empty();
    let others = [("ip", &addresses.host, is_ip), ("hostname", &addresses.hostname, is_named)];
    let others: Vec<_> = others.into_iter().filter(|(.., is_redundant)| !is_redundant).collect();
    reply.map(others.len());
    for (name, value, _) in others {
        reply.bulk(name.as_bytes());
        reply.bulk(value.as_bytes());
    }
}

fn write_endpoint(addresses: &NodeEndpoints, config: &Config, reply: &mut Reply<'_>) {
    match config.cluster.endpoint {
        EndpointType::Unknown => reply.null(),
        _ => reply.bulk(endpoint(addresses, config).as_bytes()),
    }
}

pub(super) fn shards(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    let (view, _) = require_cluster_view(core)?;
    call.reply.array(view.topology.groups().count());
    for group in view.topology.groups() {
        let slots: SlotSet = view.topology.slots_of(group.primary);
        let reply = &mut call.reply;
        reply.map(2);
        reply.bulk(b"slots");
        reply.array(2 * slots.ranges().count());
        for range in slots.ranges() {
            reply.integer(i64::from(*range.start()));
            reply.integer(i64::from(*range.end()));
        }
        reply.bulk(b"nodes");
        let nodes: Vec<&TopologyNode> =
            group.members().filter_map(|id| view.topology.node(id)).collect();
        reply.array(nodes.len());
        for node in nodes {
            write_shard_node(core, &view, node, node.id == group.primary, call);
        }
    }
    Ok(())
}

/// Writes a node's entry of `CLUSTER SHARDS`.
fn write_shard_node(
    core: &Core,
    view: &ClusterView,
    node: &TopologyNode,
    is_primary: bool,
    call: &mut NodeCall<'_>,
) {
    let (addresses, config) = (addresses(view, node, call), core.config());
    let has_failed = has_failed(view, node, config, call.now.unix.0);
    // Other nodes do not report their replication offsets.
    let offset = match (node.id == view.me, is_primary) {
        (true, true) => core.shared().replicas.offset(),
        (true, false) => core.shared().primary_link.status().applied_offset,
        (false, _) => 0,
    };
    let reply = &mut call.reply;
    let ports = [("port", addresses.port), ("tls-port", addresses.tls_port)];
    let ports = ports.into_iter().filter(|(_, port)| *port > 0);
    reply.map(6 + ports.clone().count() + usize::from(!addresses.hostname.is_empty()));
    reply.bulk(b"id");
    reply.bulk(node.id.to_string().as_bytes());
    for (name, port) in ports {
        reply.bulk(name.as_bytes());
        reply.integer(i64::from(port));
    }
    reply.bulk(b"ip");
    reply.bulk(addresses.host.as_bytes());
    reply.bulk(b"endpoint");
    reply.bulk(endpoint(&addresses, config).as_bytes());
    if !addresses.hostname.is_empty() {
        reply.bulk(b"hostname");
        reply.bulk(addresses.hostname.as_bytes());
    }
    reply.bulk(b"role");
    reply.bulk(if is_primary { b"master" } else { b"replica" });
    reply.bulk(b"replication-offset");
    reply.integer(offset as i64);
    reply.bulk(b"health");
    reply.bulk(if has_failed { b"fail" } else { b"online" });
}

pub(super) fn links(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    let (view, _) = require_cluster_view(core)?;
    let links = view.links.iter().filter(|(_, link)| link.is_up);
    let reply = &mut call.reply;
    reply.array(links.clone().count());
    for (node, link) in links {
        reply.map(6);
        reply.bulk(b"direction");
        reply.bulk(b"to");
        reply.bulk(b"node");
        reply.bulk(node.to_string().as_bytes());
        reply.bulk(b"create-time");
        reply.integer(link.since_unix_ms as i64);
        reply.bulk(b"events");
        reply.bulk(if link.unsent_bytes > 0 { b"rw" } else { b"r" });
        for name in ["send-buffer-allocated", "send-buffer-used"] {
            reply.bulk(name.as_bytes());
            reply.integer(link.unsent_bytes as i64);
        }
    }
    Ok(())
}

pub(super) fn replicas(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    let (view, _) = require_cluster_view(core)?;
    let Some(id) = node(&view, &call.args[2]) else {
        call.reply.error_bytes(unknown_node(&call.args[2]).as_bytes());
        return Ok(());
    };
    if view.topology.group_of(id).is_some_and(|group| group.primary != id) {
        return Err(Error::Message("ERR The specified node is not a master"));
    }
    let mut lines: Vec<String> = Vec::new();
    for replica in replicas_of(&view, id) {
        let mut text = String::new();
        write_node_line(&view, replica, core.config(), call, &mut text);
        lines.push(text);
    }
    call.reply.array(lines.len());
    lines.iter().for_each(|line_text| call.reply.bulk(line_text.as_bytes()));
    Ok(())
}

/// The only failure report is this node's own.
pub(super) fn failure_reports(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    let (view, _) = require_cluster_view(core)?;
    let found = node(&view, &call.args[2]).and_then(|id| view.topology.node(id));
    match found {
        Some(node) => {
            let has_failed = has_failed(&view, node, core.config(), call.now.unix.0);
            call.reply.integer(i64::from(has_failed));
        }
        None => call.reply.error_bytes(unknown_node(&call.args[2]).as_bytes()),
    }
    Ok(())
}

//! What the cluster thread derives from the configuration: ports, addresses, bus options and the
//! state file.

use std::{fmt, net::TcpListener, path::Path, sync::Arc};

use eagle_pmem::test_hooks::sizes;

use super::RAFT_TUNING;
use crate::{
    cluster::{
        ControlPlane, LocalNode, NodeAddress, NodeIdentity, PersistedLog, RaftTuning, StateWrite,
        StoreError, bootstrap,
        bus::{
            address_book::AddressBook,
            admission::BusAdmission,
            connection::{BusOptions, SharedNodeId},
            identity::ProcessIdentity,
        },
        raft::store::ClusterStore,
        restored::RestoredNode,
    },
    config::Config,
    os::{
        clock::NodeClock,
        start_error::StartError,
        tls::loaded::{self, LoadedTls},
    },
    release::FeatureVersion,
    shared::SharedState,
    topology::{ClientEndpoints, NodeEndpoints, NodeId, NodeKey, NodeSettings},
};

/// The offset of the cluster port from the client port.
const BUS_PORT_OFFSET: u16 = 10_000;

/// The client port is too high to derive a cluster port from it.
#[derive(Debug, thiserror::Error)]
#[error("It would be {client_port} and 10000, which is no port: set it to one that is free.")]
pub(crate) struct BusPortOverflow {
    client_port: u16,
}

/// The cluster port of a configuration.
pub(crate) fn bus_port_of(config: &Config) -> Result<u16, BusPortOverflow> {
    let client_port = if config.port == 0 { config.tls.port } else { config.port };
    match config.cluster.port {
        0 => client_port.checked_add(BUS_PORT_OFFSET).ok_or(BusPortOverflow { client_port }),
        port => Ok(port),
    }
}

/// The options for connections to other nodes, for a subcommand or a node that has not started.
pub(crate) fn bus_options(config: &Config) -> Result<BusOptions, StartError> {
    if config.cluster.uses_tls && loaded::current().bus.is_none() {
        LoadedTls::load_bus(&config.tls).map_err(StartError::Tls)?.install();
    }
    let fixed = Arc::new(config.clone());
    Ok(BusOptions {
        node_id: SharedNodeId::new(None),
        identity: Arc::new(ProcessIdentity::new(&config.cluster.deployment_name)),
        admission: Arc::new(BusAdmission::new(move || Arc::clone(&fixed), || false)),
        denied_nodes: Arc::default(),
        addresses: AddressBook::default(),
        traffic: Arc::default(),
        is_for_meet: false,
    })
}

/// The same for a running node, which follows the changes of its configuration. Its other threads
/// get the key for their logins.
pub(super) fn member_bus_options(
    shared: &Arc<SharedState>,
    clock: NodeClock,
    node: NodeId,
    key: &Arc<NodeKey>,
) -> Result<BusOptions, StartError> {
    shared.cluster.node_key.get_or_init(|| Arc::clone(key));
    let (source, state) = (Arc::clone(shared), Arc::clone(shared));
    let are_users_confirmed = move || state.cluster.are_users_confirmed(clock.mono_us());
    Ok(BusOptions {
        node_id: SharedNodeId::new(Some(node)),
        admission: Arc::new(BusAdmission::new(move || source.config().1, are_users_confirmed)),
        traffic: Arc::clone(&shared.cluster.traffic),
        ..bus_options(&shared.config().1)?
    })
}

/// Parses `host:port`, with a node's client port. The cluster port follows an `@` if it is not
/// 10000 higher.
pub(super) fn parse_node_address(entry: &str) -> Option<NodeAddress> {
    let (client, bus) =
        entry.split_once('@').map_or((entry, None), |(client, bus)| (client, Some(bus)));
    let (host, port) = client.rsplit_once(':')?;
    let port = match bus {
        Some(bus) => bus.parse().ok()?,
        None => port.parse::<u16>().ok()?.checked_add(BUS_PORT_OFFSET)?,
    };
    let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
    (!host.is_empty()).then_some(NodeAddress { host, port })
}

/// This node's addresses according to the configuration. `incarnation` is the ID of its data.
pub(super) fn local_node_of(config: &Config, bus_port: u16, incarnation: u64) -> LocalNode {
    let announce_config = &config.cluster.announced;
    let or = |announced: u16, own: u16| if announced == 0 { own } else { announced };
    let for_clients = ClientEndpoints {
        ipv4: announce_config.client_ipv4.clone(),
        ipv6: announce_config.client_ipv6.clone(),
        port: announce_config.client_port,
        tls_port: announce_config.client_tls_port,
    };
    let addresses = NodeEndpoints {
        host: announce_config.ip.clone(),
        hostname: announce_config.hostname.clone(),
        nodename: announce_config.nodename.clone(),
        zone: config.cluster.placement_zone().to_owned(),
        machine: config.cluster.machine.clone(),
        is_async: config.cluster.is_async,
        port: or(announce_config.port, config.port),
        tls_port: or(announce_config.tls_port, config.tls.port),
        bus_port: or(announce_config.bus_port, bus_port),
        shard_ports: match config.cluster.first_shard_port {
            0 => Vec::new(),
            first => (first..).take(usize::from(config.shards)).collect(),
        },
        node_timeout_ms: config.failover_timeout_ms(),
        failover_group: config.cluster.failover_group.clone(),
        is_witness: config.cluster.is_witness,
        can_share: config.cluster.shares_users() || config.cluster.shares_scripts(),
        sentinel_port: config.cluster.sentinel_port,
        // It is in the state file.
        public_key: None,
        for_clients: (for_clients != ClientEndpoints::default()).then(|| Box::new(for_clients)),
        settings: config.cluster.is_failover_group().then(|| {
            let configured = config.launch.configured.clone();
            NodeSettings { configured, current: config.current_group_values() }.into()
        }),
    };
    let learns_host = announce_config.ip.is_empty();
    LocalNode { incarnation, addresses, learns_host, ..LocalNode::default() }
}

/// Resumes the control plane from the node's cluster state file.
pub(super) fn open_control_plane(
    config: &Config,
    bus_port: u16,
    incarnation: u64,
    feature_version: FeatureVersion,
) -> Result<(ClusterStore, ControlPlane), StartError> {
    let mut local = LocalNode { feature_version, ..local_node_of(config, bus_port, incarnation) };
    let (store, (identity, persisted)) =
        open_store(config, &mut local).map_err(|error| {
            match error.is_damage() && config.cluster.is_failover_group() {
                true => StartError::Damaged(unusable_state(error).to_string()),
                false => unusable_state(error),
            }
        })?;
    let (tuning, seeds) = (raft_tuning(config), seed_nodes(config)?);
    let control_plane =
        ControlPlane::new(identity, persisted, local, tuning, &seeds, fastrand::u64(..));
    Ok((store, control_plane.map_err(unusable_state)?))
}

/// Opens the node's cluster state file, which holds its identity, key and Raft log. A new file gets
/// a single-node cluster.
fn open_store(
    config: &Config,
    local: &mut LocalNode,
) -> Result<(ClusterStore, (NodeIdentity, PersistedLog)), StoreError> {
    let (mut store, persisted) = ClusterStore::open(Path::new(&config.cluster.file))?;
    local.addresses.public_key = Some(store.node_key.public_key());
    if let Some(persisted) = persisted {
        return Ok((store, persisted));
    }
    // `None`: with a new random node ID.
    let (identity, persisted) = bootstrap(None, local, &mut fastrand::Rng::new());
    let restored = RestoredNode::read(config)
        .map_err(|error| StoreError::Open(RestoredNode::path(config), error))?;
    let restored = restored.and_then(|node| node.first_log(identity.id, local));
    let persisted = restored.unwrap_or(persisted);
    let (identity, new_log) = (Some(identity), Some(persisted));
    let write = StateWrite { identity, new_log, ..StateWrite::default() };
    store.set_feature_version(local.feature_version);
    store.write(&write)?;
    Ok((store, (write.identity.expect("set above"), write.new_log.expect("set above"))))
}

/// Raft's timeouts.
fn raft_tuning(config: &Config) -> RaftTuning {
    let tuning = RaftTuning { entries_max: sizes::RAFT_ENTRIES_MAX.get(), ..RAFT_TUNING };
    match config.cluster.is_failover_group() {
        true => RaftTuning { election_ticks: 10..15, ..tuning },
        false => tuning,
    }
}

/// In a failover group with a short `cluster-node-timeout`, an election starts after half the usual
/// time, so that a lost Raft leader delays a failover by less than a second.
pub(super) fn halves_election_timeout(config: &Config) -> bool {
    const SHORT_TIMEOUT_MS: u64 = 5_000;
    config.cluster.is_failover_group() && config.failover_timeout_ms() < SHORT_TIMEOUT_MS
}

/// Checks that the stored state belongs to the configured kind of node.
pub(super) fn check_stored_kind(
    control_plane: &ControlPlane,
    config: &Config,
) -> Result<(), StartError> {
    let (me, topology) = (control_plane.id(), control_plane.topology());
    let Some(stored) = topology.node(me).map(|node| &node.addresses.failover_group) else {
        return Ok(());
    };
    let file = &config.cluster.file;
    if stored.is_empty() == config.cluster.is_failover_group() {
        let kind = match &**stored {
            "" => "a cluster".to_owned(),
            name => format!("the failover group '{name}'"),
        };
        let text = format!(
            "This directory belongs to a node of {kind}. Start it as that, or remove '{file}' to \
             keep only its data."
        );
        return Err(StartError::Cluster("failover-group", text));
    }
    if config.cluster.is_witness && topology.failover_group().is_some_and(|of| of.contains(me)) {
        let text = "This node holds the data of its group. A witness starts with an empty \
                    directory.";
        return Err(StartError::Cluster("cluster-witness", text.to_owned()));
    }
    Ok(())
}

/// The startup error for a cluster state file that cannot be used.
fn unusable_state(error: impl fmt::Display) -> StartError {
    StartError::Cluster("cluster-config-file", format!("{error}."))
}

/// The seed nodes from `cluster-join`.
pub(super) fn seed_nodes(config: &Config) -> Result<Vec<NodeAddress>, StartError> {
    let nodes: Option<Vec<NodeAddress>> =
        config.cluster.seed_nodes.iter().map(|entry| parse_node_address(entry)).collect();
    nodes.ok_or_else(|| {
        StartError::Cluster(
            "cluster-join",
            "Each node is a host and a port, with a colon between them.".to_owned(),
        )
    })
}

pub(super) fn is_loopback(listener: &TcpListener) -> bool {
    listener.local_addr().is_ok_and(|address| address.ip().to_canonical().is_loopback())
}

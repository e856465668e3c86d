//! Asks the nodes of `cluster-join` whether they have data, before this node has started.
//!
//! `restore-if-empty` needs that. The other nodes may be at the same stage, so a thread answers at
//! the cluster port meanwhile, as a loading node whose cluster has no members.

use std::{io, net::TcpListener, sync::Arc, thread::JoinHandle};

use futures_util::future::join_all;
use tokio::{
    runtime::{Builder, Handle},
    sync::oneshot,
};

use super::{BusOptions, bus_options, bus_port_of, setup::seed_nodes};
use crate::{
    cluster::{
        ClusterRequest, ClusterResponse, FormationState, GroupIdentity, NodeAddress,
        bus::{
            connection::{read_frame, write_frame},
            frame::BusFrame,
            listener,
        },
    },
    config::Config,
    os::{entropy::entropy, start_error::StartError, threads::spawn_named},
    release::NodeRelease,
    topology::{NodeId, Topology},
};

/// What a seed has responded.
#[derive(Debug, PartialEq)]
pub(crate) enum SeedState {
    ThisNode,
    /// It is silent or loading, and may have data.
    Unknown,
    /// It has no data, and may get some.
    Empty,
    /// It founds no failover group.
    Passive,
    /// It has the data of a failover group.
    HasData,
    /// It runs in a cluster, perhaps alone.
    InCluster(Arc<Topology>),
}

/// See the [module](self). Dropping it frees the cluster port.
pub(crate) struct SeedSurvey {
    bus: BusOptions,
    pub(crate) seeds: Vec<NodeAddress>,
    /// The random cluster ID by which this node recognizes its own response.
    own_cluster: u64,
    runtime: Handle,
    responder: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
}

impl SeedSurvey {
    pub(crate) fn start(config: &Config) -> Result<Self, StartError> {
        let port = bus_port_of(config)
            .map_err(|error| StartError::Cluster("cluster-port", error.to_string()))?;
        let (bus, seeds, own_cluster) = (bus_options(config)?, seed_nodes(config)?, entropy());
        let name = config.cluster.failover_group.clone();
        let identity = ClusterResponse::Identity {
            node: NodeId::new([0; 20]),
            cluster: own_cluster,
            nodes: 0,
            group: Some(GroupIdentity { name, state: FormationState::Loading }),
            release: NodeRelease::current(),
        };
        let system = |error| StartError::System { operation: "start the cluster's thread", error };
        let runtime = Builder::new_current_thread().enable_all().build().map_err(system)?;
        for listener in listener::listen(config, port)? {
            runtime.spawn(respond(listener, bus.clone(), identity.clone()));
        }
        let (handle, (stop, stopped)) = (runtime.handle().clone(), oneshot::channel());
        let thread = spawn_named("cluster", move || drop(runtime.block_on(stopped)));
        let responder = Some((stop, thread.map_err(system)?));
        Ok(Self { bus, seeds, own_cluster, runtime: handle, responder })
    }

    /// The state of each seed, in the order of `cluster-join`.
    pub(crate) fn poll(&self) -> Vec<SeedState> {
        self.runtime.block_on(join_all(self.seeds.iter().map(|at| self.request_state(at))))
    }

    async fn request_state(&self, at: &NodeAddress) -> SeedState {
        let response = self.bus.call(at, ClusterRequest::Identify).await;
        let Ok((ClusterResponse::Identity { cluster, nodes, group, .. }, _)) = response else {
            return SeedState::Unknown;
        };
        match group.map(|group| group.state) {
            _ if cluster == self.own_cluster => SeedState::ThisNode,
            Some(FormationState::Loading) if nodes > 0 => SeedState::Unknown,
            Some(FormationState::Loading | FormationState::Empty) => SeedState::Empty,
            Some(FormationState::Passive) => SeedState::Passive,
            Some(FormationState::HasData | FormationState::Formed { .. }) => SeedState::HasData,
            None => match self.bus.call(at, ClusterRequest::Status).await {
                Ok((ClusterResponse::Status(status), _)) => SeedState::InCluster(status.topology),
                _ => SeedState::Unknown,
            },
        }
    }
}

impl Drop for SeedSurvey {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.responder.take() {
            drop(stop);
            thread.join().expect("a panic aborts");
        }
    }
}

/// Whether the failover group works without this node: a seed has a leader, and is in sync. The
/// cluster port stays closed, so that no other node takes this one for empty.
pub(crate) fn has_in_sync_seed(config: &Config) -> Result<bool, StartError> {
    let bus = bus_options(config)?;
    let runtime = Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| StartError::System { operation: "ask the other nodes", error })?;
    Ok(seed_nodes(config)?.iter().any(|at| {
        let response = runtime.block_on(bus.call(at, ClusterRequest::Status));
        let Ok((ClusterResponse::Status(status), _)) = response else { return false };
        let name = status.topology.node(status.node).map(|node| &node.addresses.failover_group);
        name == Some(&config.cluster.failover_group)
            && status.leader.is_some()
            && status.stale_reason.is_none()
            && status.topology.failover_group().is_some_and(|it| it.in_sync.contains(&status.node))
    }))
}

async fn respond(
    listener: TcpListener,
    bus: BusOptions,
    identity: ClusterResponse,
) -> io::Result<()> {
    let listener = tokio::net::TcpListener::from_std(listener)?;
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(super::TICK).await;
            continue;
        };
        let (bus, frame) = (bus.clone(), BusFrame::Response(identity.clone()).encode(0));
        tokio::spawn(async move {
            let mut socket = bus.accept(stream, &mut None).await?.socket;
            match read_frame(&mut socket, &bus.traffic).await?.1 {
                BusFrame::Request(ClusterRequest::Identify) => {
                    write_frame(&mut socket, &frame, &bus.traffic).await
                }
                _ => Ok(()),
            }
        });
    }
}

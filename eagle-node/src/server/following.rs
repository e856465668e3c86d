//! The jobs of `REPLICAOF` that make a failover group follow another server, and take over from it
//! ([`crate::replication::replica::source`]).

use std::net::ToSocketAddrs;

use super::jobs::JobContext;
use crate::{
    client::connection::{ConnectionError, ServerConnection},
    cluster::ClusterChangeError,
    core::jobs::ClusterChange,
    replication::replica::{
        RoleChangeError,
        source::{TakeoverError, pause_and_catch_up},
    },
    shared::SharedState,
    topology::{TopologyEntry, TopologyNode},
};

/// The text is the error reply for the client.
#[derive(Debug, thiserror::Error)]
pub(super) enum FollowingError {
    #[error("ERR REPLICAOF would replace the keys of this failover group. Send FLUSHALL first")]
    HasKeys,
    #[error(
        "ERR REPLICAOF cannot name a member of this failover group. Send FAILOVER to change its \
         primary"
    )]
    OwnMember,
    #[error("ERR this node does not answer itself: {0}")]
    Loopback(#[from] ConnectionError),
    #[error("ERR No takeover from {0}: {1}")]
    Takeover(String, TakeoverError),
    #[error("{0}. The other server stays paused: repeat the command, or send it CLIENT UNPAUSE")]
    Unfinished(Box<Self>),
    #[error(transparent)]
    Proposal(#[from] ClusterChangeError),
    #[error(transparent)]
    RoleChange(#[from] RoleChangeError),
}

/// Makes the group follow the server at this host and port, or none.
pub(super) fn follow(
    shared: &SharedState,
    context: &JobContext,
    source: &str,
) -> Result<(), FollowingError> {
    let cluster = context.cluster.as_ref().ok_or(ClusterChangeError::Disabled)?;
    if !source.is_empty() {
        let view = shared.cluster.view().ok_or(ClusterChangeError::Disabled)?;
        if view.topology.nodes().any(|node| has_address(node, source)) {
            return Err(FollowingError::OwnMember);
        }
        let stream = context.loopback.connect(0).map_err(ConnectionError::Io)?;
        let info = ServerConnection::loopback(stream).request_info("keyspace")?;
        if (0..shared.config().1.databases).any(|db| info.value(&format!("db{db}")).is_some()) {
            return Err(FollowingError::HasKeys);
        }
    }
    let entry = TopologyEntry::SetSource { source: source.to_owned() };
    Ok(cluster.submit_change(ClusterChange::Propose(entry))?)
}

/// `REPLICAOF TAKE OVER`, on the primary of a group or on a plain replica.
pub(super) fn take_over(shared: &SharedState, context: &JobContext) -> Result<(), FollowingError> {
    let config = shared.config().1;
    let is_group = config.cluster.is_failover_group();
    let server = if is_group { &config.replica.source } else { &config.replica.primary };
    let address = server.replace(' ', ":");
    pause_and_catch_up(shared, server)
        .map_err(|it| FollowingError::Takeover(address.clone(), it))?;
    let result = match is_group {
        true => follow(shared, context, ""),
        false => context.replica_controller.replicate_from("").map_err(Into::into),
    };
    result.map_err(|error| FollowingError::Unfinished(error.into()))?;
    tracing::warn!("This server has taken over from {address}, whose writes stay paused for a day");
    Ok(())
}

fn has_address(node: &TopologyNode, server: &str) -> bool {
    let (at, (host, port)) = (&node.addresses, server.split_once(' ').unwrap_or_default());
    let resolve = |host: &str| Vec::from_iter((host, 0).to_socket_addrs().into_iter().flatten());
    port.parse().is_ok_and(|port| [at.port, at.tls_port].contains(&port))
        && resolve(host).iter().any(|address| resolve(&at.host).contains(address))
}

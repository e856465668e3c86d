//! The jobs of `REPLICAOF` that make a failover group follow another server, and take over from it
//! ([`crate::replication::replica::source`]).

use super::jobs::JobContext;
use crate::{
    client::connection::{ConnectionError, InfoReply, ServerConnection},
    cluster::ClusterChangeError,
    core::jobs::ClusterChange,
    replication::replica::{
        RoleChangeError,
        source::{self, TakeoverError},
    },
    shared::SharedState,
    topology::TopologyEntry,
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
    #[error(
        "{0}. The other server stays paused. Repeat the command on the primary, unless its INFO \
         has no eagle_source any more"
    )]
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
    if !source.is_empty() {
        // This finds a member at any address. The link reports a server that does not answer.
        let info =
            source::connect(shared, source).and_then(|mut it| it.request_info("replication"));
        let own = ask_self(context, "replication")?;
        if info.is_ok_and(|info| info.value("master_replid") == own.value("master_replid")) {
            return Err(FollowingError::OwnMember);
        }
        let info = ask_self(context, "keyspace")?;
        if (0..shared.config().1.databases).any(|db| info.value(&format!("db{db}")).is_some()) {
            return Err(FollowingError::HasKeys);
        }
    }
    Ok(propose(context, TopologyEntry::SetSource { source: source.to_owned() })?)
}

fn propose(context: &JobContext, entry: TopologyEntry) -> Result<(), ClusterChangeError> {
    let cluster = context.cluster.as_ref().ok_or(ClusterChangeError::Disabled)?;
    cluster.submit_change(ClusterChange::Propose(entry))
}

fn ask_self(context: &JobContext, section: &'static str) -> Result<InfoReply, ConnectionError> {
    let stream = context.loopback.connect(0).map_err(ConnectionError::Io)?;
    ServerConnection::loopback(stream).request_info(section)
}

/// `REPLICAOF TAKE OVER`, on the primary of a group or on a plain replica.
pub(super) fn take_over(shared: &SharedState, context: &JobContext) -> Result<(), FollowingError> {
    let lock = shared.takeover.try_lock();
    // Any later change of the group, such as a new primary that copies again, cancels the takeover.
    let version = shared.cluster.view().map(|view| view.topology.version());
    let config = shared.config().1;
    let server = if version.is_some() { &config.replica.source } else { &config.replica.primary };
    let address = server.replace(' ', ":");
    let refused = |error| FollowingError::Takeover(address.clone(), error);
    let mut proposed = lock.map_err(|_| refused(TakeoverError::InProgress))?;
    let used_bytes = ask_self(context, "memory")?.number("used_memory").unwrap_or(0);
    if !config.tiering && (1..used_bytes).contains(&config.maxmemory) {
        return Err(refused(TakeoverError::TooLarge(used_bytes)));
    }
    source::pause_and_catch_up(shared, server).map_err(refused)?;
    *proposed = version;
    let entry = Box::new(TopologyEntry::SetSource { source: String::new() });
    let result = match version
        .map(|version| propose(context, TopologyEntry::IfVersion { version, entry }))
    {
        Some(result) => result.map_err(FollowingError::from),
        None => context.replica_controller.replicate_from("").map_err(Into::into),
    };
    result.map_err(|error| FollowingError::Unfinished(error.into()))?;
    tracing::warn!("This server has taken over from {address}, whose writes stay paused for a day");
    Ok(())
}

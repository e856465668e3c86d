//! The errors of cluster changes, and of the state that a node stores.
//!
//! A cluster change is proposed as a Raft *entry*, and applied to the *topology*: the nodes, slots
//! and roles on which all nodes agree.

use std::{io, path::PathBuf};

use super::RpcError;
use crate::topology::{NodeId, TopologyError};

/// Why a change of the cluster has failed. The text is the error reply for the client.
#[derive(Debug, thiserror::Error)]
pub enum ClusterChangeError {
    /// The topology rejected the entry.
    #[error("{0}")]
    Topology(#[from] TopologyError),
    /// A finished error reply: from another node, or from
    /// [`ControlAction::ReplyToClient`](super::ControlAction::ReplyToClient).
    #[error("{0}")]
    Refused(String),
    /// Another node did not respond.
    #[error("ERR {}", .0.reason)]
    Unreachable(RpcError),
    /// The proposal timed out, and may still be applied.
    #[error("{}", crate::audit::UNDECIDED)]
    Undecided,
    /// This node or the other one is joining or leaving a cluster.
    #[error("ERR The node is joining or leaving a cluster")]
    Busy,
    /// Two clusters of several nodes cannot merge.
    #[error(
        "ERR Both nodes belong to clusters of several nodes. CLUSTER RESET lets a node leave its \
         cluster first"
    )]
    BothInClusters,
    /// The node cannot leave without a majority.
    #[error(
        "ERR The node does not reach a majority of its cluster. CLUSTER RESET HARD makes it leave \
         all the same, unless it has shared users"
    )]
    NoMajority,
    /// An invited node has not appeared in the topology in time.
    #[error("ERR The node {0} has joined, and this node has not heard of it yet")]
    JoinNotSeen(NodeId),
    /// The Raft member has stopped, with its [reason](super::RaftMember::stop_reason).
    #[error("ERR This node takes no part in its cluster: {0}")]
    Stopped(String),
    /// The request is for a cluster, and the node is in a failover group.
    #[error("ERR The node is in a failover group, which has no slots")]
    InFailoverGroup,
    /// No replica can take over without a loss.
    #[error("ERR No replica is in sync")]
    NoReplicaInSync,
    /// Cluster mode is off.
    #[error("ERR This instance has cluster support disabled")]
    Disabled,
    /// The cluster thread has exited.
    #[error("ERR The node ends")]
    ShuttingDown,
}

/// Why a Raft member cannot use its state, or an entry of its log.
#[derive(Debug, thiserror::Error)]
pub enum RaftStateError {
    /// The snapshot does not hold a topology.
    #[error("the topology on disk cannot be read: {0}")]
    InvalidSnapshot(serde_json::Error),
    /// An entry does not hold a proposal.
    #[error("{0}")]
    InvalidProposal(serde_json::Error),
    /// An entry does not hold a membership change.
    #[error("{0}")]
    InvalidConfChange(protobuf::ProtobufError),
    /// An entry has the old format of membership changes.
    #[error("no release has written it")]
    LegacyConfChange,
    /// The Raft library rejected it.
    #[error("{0}")]
    Raft(raft::Error),
}

/// Why the cluster state file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// Another process has locked the file.
    #[error("'{0}' is in use by another node: give each node a folder of its own")]
    InUse(PathBuf),
    /// The file cannot be opened.
    #[error("'{0}' cannot be opened: {1}")]
    Open(PathBuf, io::Error),
    /// Redis or Valkey has written the file.
    #[error(
        "'{0}' is a file of Redis or Valkey, whose cluster EagleDB cannot join. Move it away, \
         start again, and give this node its slots with CLUSTER ADDSLOTSRANGE"
    )]
    RedisFormat(PathBuf),
    /// The file is not a database.
    #[error("'{0}' cannot be opened: {1}")]
    OpenDatabase(PathBuf, Box<redb::DatabaseError>),
    /// Its contents cannot be read or decoded.
    #[error("'{0}' cannot be read: {1}")]
    Read(PathBuf, Box<dyn std::error::Error>),
    /// A write failed. The disk may be full, for example.
    #[error("'{0}' cannot be written: {1}")]
    Write(PathBuf, Box<redb::Error>),
    /// A sync failed during this write.
    #[error("{0}. Start the node again")]
    SyncFailed(Box<StoreError>),
    /// A sync failed during an earlier write.
    #[error("'{0}' could not be synced")]
    NotSynced(PathBuf),
}

impl StoreError {
    /// Whether the file has other bytes than were written, or the disk cannot read them.
    pub(super) fn is_damage(&self) -> bool {
        let Self::OpenDatabase(_, error) = self else { return false };
        match &**error {
            redb::DatabaseError::Storage(redb::StorageError::Io(error)) => {
                error.raw_os_error().is_none_or(|code| code == libc::EIO)
            }
            _ => true,
        }
    }

    /// Whether the state on disk is unknown until the node restarts. Otherwise a write may be
    /// retried.
    pub(super) fn is_permanent(&self) -> bool {
        matches!(self, Self::SyncFailed(_) | Self::NotSynced(_))
    }
}

/// Why a stopped node cannot become a single-node cluster.
#[derive(Debug, thiserror::Error)]
pub enum ClusterRecoveryError {
    /// The cluster state file does not exist.
    #[error("There is no file '{0}': no node of a cluster was here")]
    NoFile(PathBuf),
    /// It has no state.
    #[error("'{0}' is empty")]
    EmptyFile(PathBuf),
    /// It cannot be read or written.
    #[error("{0}")]
    Store(#[from] StoreError),
    /// Its state is unusable.
    #[error("{0}")]
    Raft(#[from] RaftStateError),
    /// Its log cannot be applied, with the [reason](super::RaftMember::stop_reason).
    #[error("{0}")]
    Stopped(String),
    /// The node is not in its own topology.
    #[error("the cluster has forgotten this node")]
    Forgotten,
}

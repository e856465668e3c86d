//! The errors of cluster changes, and of the state that a node stores.
//!
//! A cluster change is proposed as a Raft *entry*, and applied to the *topology*: the nodes, slots
//! and roles on which all nodes agree.

use std::{fmt, io, path::PathBuf};

use super::RpcError;
use crate::topology::{NodeId, TopologyError};

/// Why a change of the cluster has failed. The text is the error reply for the client.
#[derive(Debug)]
pub enum ClusterChangeError {
    /// The topology rejected the entry.
    Topology(TopologyError),
    /// A finished error reply: from another node, or from
    /// [`ControlAction::ReplyToClient`](super::ControlAction::ReplyToClient).
    Refused(String),
    /// Another node did not respond.
    Unreachable(RpcError),
    /// The proposal timed out, and may still be applied.
    Undecided,
    /// This node or the other one is joining or leaving a cluster.
    Busy,
    /// Two clusters of several nodes cannot merge.
    BothInClusters,
    /// The node cannot leave without a majority.
    NoMajority,
    /// An invited node has not appeared in the topology in time.
    JoinNotSeen(NodeId),
    /// The Raft member has stopped, with its [reason](super::RaftMember::stop_reason).
    Stopped(String),
    /// The request is for a cluster, and the node is in a failover group.
    InFailoverGroup,
    /// No replica can take over without a loss.
    NoReplicaInSync,
    /// Cluster mode is off.
    Disabled,
    /// The cluster thread has exited.
    ShuttingDown,
}

impl fmt::Display for ClusterChangeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Topology(error) => error.fmt(f),
            Self::Refused(reply) => f.write_str(reply),
            Self::Unreachable(error) => write!(f, "ERR {}", error.reason),
            Self::Undecided => {
                f.write_str("ERR The cluster has not decided in time. The change may still come")
            }
            Self::Busy => f.write_str("ERR The node is joining or leaving a cluster"),
            Self::BothInClusters => f.write_str(
                "ERR Both nodes belong to clusters of several nodes. CLUSTER RESET lets a node \
                 leave its cluster first",
            ),
            Self::NoMajority => f.write_str(
                "ERR The node does not reach a majority of its cluster. CLUSTER RESET HARD makes \
                 it leave all the same",
            ),
            Self::JoinNotSeen(node) => {
                write!(f, "ERR The node {node} has joined, and this node has not heard of it yet")
            }
            Self::Stopped(reason) => {
                write!(f, "ERR This node takes no part in its cluster: {reason}")
            }
            Self::InFailoverGroup => {
                f.write_str("ERR The node is in a failover group, which has no slots")
            }
            Self::NoReplicaInSync => f.write_str("ERR No replica is in sync"),
            Self::Disabled => f.write_str("ERR This instance has cluster support disabled"),
            Self::ShuttingDown => f.write_str("ERR The node ends"),
        }
    }
}

impl std::error::Error for ClusterChangeError {}

impl From<TopologyError> for ClusterChangeError {
    fn from(error: TopologyError) -> Self {
        Self::Topology(error)
    }
}

/// Why a Raft member cannot use its state, or an entry of its log.
#[derive(Debug)]
pub enum RaftStateError {
    /// The snapshot does not hold a topology.
    InvalidSnapshot(serde_json::Error),
    /// An entry does not hold a proposal.
    InvalidProposal(serde_json::Error),
    /// An entry does not hold a membership change.
    InvalidConfChange(protobuf::ProtobufError),
    /// An entry has the old format of membership changes.
    LegacyConfChange,
    /// The Raft library rejected it.
    Raft(raft::Error),
}

impl fmt::Display for RaftStateError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::InvalidSnapshot(error) => {
                write!(f, "the topology on disk cannot be read: {error}")
            }
            Self::InvalidProposal(error) => error.fmt(f),
            Self::InvalidConfChange(error) => error.fmt(f),
            Self::LegacyConfChange => f.write_str("no release has written it"),
            Self::Raft(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for RaftStateError {}

/// Why the cluster state file cannot be used.
#[derive(Debug)]
pub enum StoreError {
    /// Another process has locked the file.
    InUse(PathBuf),
    /// The file cannot be opened.
    Open(PathBuf, io::Error),
    /// Redis or Valkey has written the file.
    RedisFormat(PathBuf),
    /// The file is not a database.
    OpenDatabase(PathBuf, Box<redb::DatabaseError>),
    /// Its contents cannot be read or decoded.
    Read(PathBuf, Box<dyn std::error::Error>),
    /// A write failed. The disk may be full, for example.
    Write(PathBuf, Box<redb::Error>),
    /// A sync failed during this write.
    SyncFailed(Box<StoreError>),
    /// A sync failed during an earlier write.
    NotSynced(PathBuf),
}

impl fmt::Display for StoreError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::InUse(path) => write!(
                f,
                "'{}' is in use by another node: give each node a folder of its own",
                path.display()
            ),
            Self::Open(path, error) => write!(f, "'{}' cannot be opened: {error}", path.display()),
            Self::RedisFormat(path) => write!(
                f,
                "'{}' is a file of Redis or Valkey, whose cluster EagleDB cannot join. Move it \
                 away, start again, and give this node its slots with CLUSTER ADDSLOTSRANGE",
                path.display()
            ),
            Self::OpenDatabase(path, error) => {
                write!(f, "'{}' cannot be opened: {error}", path.display())
            }
            Self::Read(path, error) => write!(f, "'{}' cannot be read: {error}", path.display()),
            Self::Write(path, error) => {
                write!(f, "'{}' cannot be written: {error}", path.display())
            }
            Self::SyncFailed(error) => write!(f, "{error}. Start the node again"),
            Self::NotSynced(path) => write!(f, "'{}' could not be synced", path.display()),
        }
    }
}

impl std::error::Error for StoreError {}

impl StoreError {
    /// Whether the state on disk is unknown until the node restarts. Otherwise a write may be
    /// retried.
    pub(super) fn is_permanent(&self) -> bool {
        matches!(self, Self::SyncFailed(_) | Self::NotSynced(_))
    }
}

/// Why a stopped node cannot become a single-node cluster.
#[derive(Debug)]
pub enum ClusterRecoveryError {
    /// The cluster state file does not exist.
    NoFile(PathBuf),
    /// It has no state.
    EmptyFile(PathBuf),
    /// It cannot be read or written.
    Store(StoreError),
    /// Its state is unusable.
    Raft(RaftStateError),
    /// Its log cannot be applied, with the [reason](super::RaftMember::stop_reason).
    Stopped(String),
    /// The node is not in its own topology.
    Forgotten,
}

impl fmt::Display for ClusterRecoveryError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoFile(path) => {
                write!(f, "There is no file '{}': no node of a cluster was here", path.display())
            }
            Self::EmptyFile(path) => write!(f, "'{}' is empty", path.display()),
            Self::Store(error) => error.fmt(f),
            Self::Raft(error) => error.fmt(f),
            Self::Stopped(reason) => f.write_str(reason),
            Self::Forgotten => f.write_str("the cluster has forgotten this node"),
        }
    }
}

impl std::error::Error for ClusterRecoveryError {}

impl From<StoreError> for ClusterRecoveryError {
    fn from(error: StoreError) -> Self {
        Self::Store(error)
    }
}

impl From<RaftStateError> for ClusterRecoveryError {
    fn from(error: RaftStateError) -> Self {
        Self::Raft(error)
    }
}

//! Membership requests and responses between nodes, and a node's persistent identity.
//!
//! The serialized names of variants and fields are shared between releases: add new ones, but never
//! change one.
//!
//! The *topology* is the state that Raft replicates: nodes, slots and roles. A *group* is a primary
//! with its replicas.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc};

use serde::{Deserialize, Serialize};

use super::{failover::pool_check::GenerationWatermark, formation::GroupIdentity};
use crate::topology::{NodeId, SlotMigration, Topology, TopologyProposal};

/// A node's persistent identity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeIdentity {
    /// The node ID.
    pub id: NodeId,
    /// The cluster ID: random, chosen by the node that bootstrapped the cluster.
    pub cluster: u64,
    /// An index of the cluster's log at which the node was a member.
    #[serde(rename = "since")]
    pub member_at_index: u64,
    /// The node has asked to join another cluster and does not know the result yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "joining")]
    pub pending_join: Option<PendingJoin>,
    /// The node bootstrapped this cluster, or the one that it came from, after leaving another. If
    /// it was a replica there, it holds data that is not its own.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "has_left")]
    pub has_left_cluster: bool,
}

/// A join in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingJoin {
    /// The cluster bus address of a node in that cluster.
    #[serde(rename = "at")]
    pub address: NodeAddress,
    /// The entry that makes this node a member. It is the same for all attempts.
    pub proposal: TopologyProposal,
}

/// A node's cluster bus address.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct NodeAddress {
    /// An IP address or a host name.
    pub host: String,
    /// The cluster port.
    pub port: u16,
}

impl std::fmt::Display for NodeAddress {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (host, port) = (&self.host, self.port);
        if host.contains(':') {
            write!(out, "[{host}]:{port}")
        } else {
            write!(out, "{host}:{port}")
        }
    }
}

/// A request from another node or from `eagle-node cluster`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "requests are rare, and none is stored")]
pub enum ClusterRequest {
    /// Which node is this, and in which cluster?
    #[serde(rename = "Introduce")]
    Identify,
    /// Admit a node to the cluster.
    Join(TopologyProposal),
    /// Join the cluster of the node at this address.
    Invite(NodeAddress),
    /// Is this node still a member of the cluster?
    IsMember {
        /// The cluster.
        cluster: u64,
        /// The node.
        node: NodeId,
    },
    /// Report the cluster's status as this node sees it.
    Status,
    /// Leave the cluster.
    Leave,
    /// Migrate whole slots.
    #[serde(rename = "Move")]
    MigrateSlots(Vec<SlotMigration>),
    /// Transfer Raft leadership.
    #[serde(rename = "HandOver")]
    TransferLeadership {
        /// The new leader, or `None` for any.
        to: Option<NodeId>,
    },
    /// Hand your group over to this replica.
    #[serde(rename = "Succeed")]
    HandOverPrimary {
        /// The replica.
        node: NodeId,
        /// The config epoch at which the receiving primary was elected.
        #[serde(rename = "since")]
        primary_epoch: u64,
    },
    /// Serve a client of my `primary-port`. After the response, the connection carries its bytes.
    ForwardClient {
        /// The client's address.
        remote: SocketAddr,
        /// The address that it connected to.
        local: SocketAddr,
    },
}

/// The response to a [`ClusterRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClusterResponse {
    /// To [`ClusterRequest::Identify`].
    #[serde(rename = "Introduction")]
    Identity {
        /// The node.
        node: NodeId,
        /// Its cluster.
        cluster: u64,
        /// How many nodes the cluster has.
        nodes: usize,
        /// Its failover group. `None` in a cluster.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        group: Option<GroupIdentity>,
    },
    /// The node is a member now.
    Joined {
        /// The cluster.
        cluster: u64,
        /// The log index at which this holds.
        index: u64,
        /// The topology at that index.
        topology: Arc<Topology>,
    },
    /// To [`ClusterRequest::IsMember`].
    Membership {
        /// Whether the node is a member.
        is_member: bool,
        /// The log index at which this holds.
        index: u64,
        /// The latest generation (a counter that grows with writes) of that node's data directory
        /// that the responder has seen.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        watermark: Option<GenerationWatermark>,
    },
    /// To [`ClusterRequest::Status`].
    Status(ClusterStatus),
    /// The request succeeded.
    Done,
    /// Nothing was done, because the node is joining or leaving a cluster. Retry.
    Busy,
    /// The cluster has not decided in time, and still may. Retry.
    #[serde(rename = "Undecided")]
    TimedOut,
    /// The request was rejected, with this error reply for the client.
    #[serde(rename = "Refused")]
    Rejected(String),
}

/// The cluster's status as one node sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterStatus {
    /// The node.
    pub node: NodeId,
    /// The leader, if the node has heard from it recently.
    pub leader: Option<NodeId>,
    /// The current term.
    pub term: u64,
    /// The commit index.
    pub committed: u64,
    /// The last index applied on the node.
    pub applied: u64,
    /// Members that vote.
    pub voters: Vec<NodeId>,
    /// The reason why the node has stopped taking part in Raft, if it has.
    #[serde(rename = "halted")]
    pub stop_reason: Option<String>,
    /// The reason why the node's group stays down, if the cause is its stale data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "stale")]
    pub stale_reason: Option<String>,
    /// Unreachable nodes, with the seconds since each was last heard. `None` if not since startup.
    #[serde(default)]
    #[serde(rename = "unreached")]
    pub unreachable: BTreeMap<NodeId, Option<u64>>,
    /// All nodes, their addresses and slots.
    pub topology: Arc<Topology>,
}

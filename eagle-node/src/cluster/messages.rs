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
use crate::{
    acl::login::CertificateNames,
    release::NodeRelease,
    topology::{GroupId, NodeId, SharedUsers, SlotMigration, Topology, TopologyProposal},
};

/// The cluster ID that a node tells a peer whom it does not trust. No cluster has it.
pub(super) const HIDDEN_CLUSTER: u64 = 0;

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
    /// The node joined at the address of another member, which it has not replaced yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_replacement: bool,
    /// The node was replaced while it was away, and is returning to this group with its data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub former_group: Option<GroupId>,
    /// An index that the log of each other voter has reached.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub log_watermarks: BTreeMap<NodeId, u64>,
    /// The changes of users from before the node joined with slots, until the cluster has them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pending_users: Option<Arc<SharedUsers>>,
}

impl NodeIdentity {
    /// The identity of the first node of a cluster.
    pub(super) fn of_founder(id: NodeId, cluster: u64) -> Self {
        Self {
            id,
            cluster,
            member_at_index: 1,
            pending_join: None,
            has_left_cluster: false,
            is_replacement: false,
            former_group: None,
            log_watermarks: BTreeMap::new(),
            pending_users: None,
        }
    }
}

/// The state of a responder's Raft log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogSummary {
    /// The responder, which need not be the node that was expected at its address.
    pub node: NodeId,
    /// Its current term.
    pub term: u64,
    /// The term and the index of its last entry.
    pub last_entry: (u64, u64),
    /// An index that it has seen the requester's log reach.
    pub watermark: u64,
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
    ForwardClient(ForwardedClient),
}

/// A client of the sender's `primary-port`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardedClient {
    /// The client's address.
    pub remote: SocketAddr,
    /// The address that it connected to.
    pub local: SocketAddr,
    /// The names in its certificate, if it has presented one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub names: Option<CertificateNames>,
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
        /// Its release.
        #[serde(default)]
        release: NodeRelease,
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
        /// The responder's log. `None` from an older release.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        log: Option<LogSummary>,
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

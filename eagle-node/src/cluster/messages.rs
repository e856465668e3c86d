//! What nodes ask each other about membership, and what they keep of themselves.
//!
//! The names of variants and fields travel between releases: add some, and never rename one.

use std::{collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Serialize};

use super::failover::pool_check::Watermark;
use crate::topology::{NodeId, Proposal, SlotMove, Topology};

/// What a node keeps of itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// Its name.
    pub id: NodeId,
    /// The number of its cluster: random, chosen by the node that founded it.
    pub cluster: u64,
    /// The index in the cluster's log at which the node was a member.
    pub since: u64,
    /// The node has asked another cluster to take it, and does not know the answer yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub joining: Option<Joining>,
    /// The node has founded this cluster, or the one from which it came, when it had left another.
    /// If it was a replica there, it has data that is not its own.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_left: bool,
}

/// A node on its way into a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Joining {
    /// Where a node of that cluster is reached by other nodes.
    pub at: NodeAddress,
    /// The entry that makes this node a member: the same for all tries.
    pub proposal: Proposal,
}

/// Where a node is reached by other nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct NodeAddress {
    /// An address or a name.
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

/// A question of another node, or of `eagle-node cluster`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "questions are rare, and none is kept")]
pub enum Question {
    /// Which node is this, and in which cluster?
    Introduce,
    /// Take a node into the cluster.
    Join(Proposal),
    /// Join the cluster of the node at this place.
    Invite(NodeAddress),
    /// Is this node still a member of the cluster?
    IsMember {
        /// The cluster.
        cluster: u64,
        /// The node.
        node: NodeId,
    },
    /// How does the cluster do, as this node sees it?
    Status,
    /// Leave the cluster.
    Leave,
    /// Move slots as a whole.
    Move(Vec<SlotMove>),
    /// Let another node lead.
    HandOver {
        /// The node; `None`: any.
        to: Option<NodeId>,
    },
    /// Let this replica take over your group.
    Succeed {
        /// The replica.
        node: NodeId,
        /// When the primary that is asked was elected.
        since: u64,
    },
}

/// The answer to a [`Question`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// To [`Question::Introduce`].
    Introduction {
        /// The node.
        node: NodeId,
        /// Its cluster.
        cluster: u64,
        /// How many nodes the cluster has.
        nodes: usize,
    },
    /// The node is a member now.
    Joined {
        /// The cluster.
        cluster: u64,
        /// The index of the log at which this is so.
        index: u64,
        /// The topology at that index.
        topology: Arc<Topology>,
    },
    /// To [`Question::IsMember`].
    Membership {
        /// Whether it is.
        is_member: bool,
        /// The index of the log at which this is so.
        index: u64,
        /// How far the folder of that node was, as far as this one has heard.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        watermark: Option<Watermark>,
    },
    /// To [`Question::Status`].
    Status(Status),
    /// It is done.
    Done,
    /// Nothing was done, because the node is joining or leaving a cluster: ask again.
    Busy,
    /// The cluster has not decided in time, and still may: ask again.
    Undecided,
    /// No, and the error line for the client.
    Refused(String),
}

/// A cluster as a node sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The node.
    pub node: NodeId,
    /// The leader, if the node has heard it lately.
    pub leader: Option<NodeId>,
    /// The present term.
    pub term: u64,
    /// The last entry that is committed.
    pub committed: u64,
    /// The last entry that is applied on the node.
    pub applied: u64,
    /// Members that vote.
    pub voters: Vec<NodeId>,
    /// Why the node no longer follows the cluster, if it does not.
    pub halted: Option<String>,
    /// Why the node's group stays down, if that is for the node's pools.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stale: Option<String>,
    /// Nodes that this one does not reach, and the seconds since it last heard each. `None`: not
    /// since its start.
    #[serde(default)]
    pub unreached: BTreeMap<NodeId, Option<u64>>,
    /// All nodes, their addresses and slots.
    pub topology: Arc<Topology>,
}

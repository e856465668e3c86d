//! The state of a *failover group*: a primary and its replicas that elect a new primary through
//! Raft like a cluster, and look like standalone servers to clients.
//!
//! The *topology* is the state that Raft replicates. A member is *in sync* if it has all
//! acknowledged writes. A *witness* votes in Raft and has no data. A primary serves only while it
//! has a *lease*, a time-limited grant from the Raft leader.

use std::sync::atomic::Ordering;

use super::{ClusterState, ClusterView};
use crate::{
    config::Config,
    shared::SharedState,
    topology::{NodeEndpoints, NodeId, TopologyNode},
};

/// The value of `replicaof` while a node does not know which node is its primary.
pub const UNKNOWN_PRIMARY: &str = "? 0";

/// How a node of a failover group treats commands that use data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum GroupService {
    /// It has no role yet, or is about to change it. They wait.
    #[default]
    AwaitingRole,
    /// It has been elected, and they wait until it may serve.
    AwaitingLease,
    /// It has served as the primary, and may have been replaced. They wait for a new lease.
    LeaseExpired,
    /// It serves as the primary.
    Primary,
    /// It serves reads as a replica.
    Replica,
    /// It refuses them: it is a witness, or has waited too long.
    Unavailable,
}

/// A failover group as one node sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupStatus {
    /// The value of `failover-group`.
    pub name: String,
    /// This node.
    pub me: NodeId,
    /// The primary. `None` until the group has formed.
    pub primary: Option<NodeId>,
    /// The config epoch at which the primary was elected. It grows with each failover.
    pub epoch: u64,
    /// Whether this node knows a Raft leader, and so has a current topology.
    pub has_quorum: bool,
    /// Whether this node serves as the primary.
    pub is_serving: bool,
    /// All nodes, ordered by ID.
    pub members: Vec<GroupMember>,
}

/// A node of a failover group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupMember {
    /// Its ID.
    pub id: NodeId,
    /// Its addresses. The host is empty until it has had contact with another node.
    pub addresses: NodeEndpoints,
    /// Its role.
    pub role: MemberRole,
    /// Whether it has all acknowledged writes.
    pub is_in_sync: bool,
    /// Whether this node reaches it.
    pub is_up: bool,
    /// Whether it votes in Raft.
    pub is_voter: bool,
    /// Whether it has `cluster-replica-no-failover`.
    pub no_failover: bool,
    /// Its replication offset at its last heartbeat.
    pub replication_offset: u64,
}

/// The role of a node in its failover group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberRole {
    /// It accepts writes.
    Primary,
    /// It replicates the primary.
    Replica,
    /// It votes, and has no data.
    Witness,
    /// It has no role yet.
    Joining,
}

impl GroupStatus {
    /// The primary, once the group has formed.
    #[must_use]
    pub fn primary_member(&self) -> Option<&GroupMember> {
        self.members.iter().find(|member| member.role == MemberRole::Primary)
    }

    /// The replicas, in sync or not.
    pub fn replicas(&self) -> impl Iterator<Item = &GroupMember> {
        self.members.iter().filter(|member| member.role == MemberRole::Replica)
    }
}

impl ClusterView {
    /// Whether this node changes the settings of its group: it is the primary, and all nodes can
    /// read them. Otherwise `CONFIG SET` changes only the node.
    pub(crate) fn changes_settings(&self, config: &Config) -> bool {
        config.cluster.is_failover_group()
            && self.topology.feature_version().allows_group_settings()
            && self.topology.failover_group().is_some_and(|group| group.primary == self.me)
    }

    /// Whether another node has been silent for `cluster-node-timeout`, or is no member.
    pub(crate) fn has_lost_contact(&self, node: NodeId, config: &Config, unix_ms: u64) -> bool {
        node != self.me
            && self.links.get(&node).is_none_or(|link| {
                let silence_ms = unix_ms.saturating_sub(link.last_seen_unix_ms);
                !link.is_up && silence_ms >= config.failover_timeout_ms()
            })
    }
}

impl ClusterState {
    /// How the node treats commands that use data, if it is in a failover group.
    #[must_use]
    pub fn group_service(&self) -> GroupService {
        use GroupService::{
            AwaitingLease, AwaitingRole, LeaseExpired, Primary, Replica, Unavailable,
        };
        let service = usize::from(self.group_service.load(Ordering::Acquire));
        [AwaitingRole, AwaitingLease, LeaseExpired, Primary, Replica, Unavailable][service]
    }

    /// Publishes it. Only the first core calls this.
    pub(crate) fn set_group_service(&self, service: GroupService) {
        self.group_service.store(service as u8, Ordering::Release);
    }
}

impl SharedState {
    /// The node's failover group. `None` without `failover-group`.
    #[must_use]
    pub fn failover_group(&self) -> Option<GroupStatus> {
        let (_, config) = self.config();
        let view = self.cluster.view().filter(|_| config.cluster.is_failover_group())?;
        let group = view.topology.failover_group();
        let primary = group.map(|group| group.primary);
        let member = |node| self.group_member(&view, node, &config);
        Some(GroupStatus {
            name: config.cluster.failover_group.clone(),
            me: view.me,
            primary,
            epoch: group.map_or(0, |group| group.primary_epoch),
            has_quorum: view.raft.leader.is_some(),
            is_serving: primary == Some(view.me)
                && self.cluster.group_service() == GroupService::Primary,
            members: view.topology.nodes().map(member).collect(),
        })
    }

    fn group_member(
        &self,
        view: &ClusterView,
        node: &TopologyNode,
        config: &Config,
    ) -> GroupMember {
        let group = view.topology.failover_group().filter(|group| group.contains(node.id));
        let (is_up, no_failover, replication_offset) = match view.links.get(&node.id) {
            _ if node.id == view.me => {
                (true, config.cluster.declines_failover(), self.replicas.offset())
            }
            Some(link) => (link.is_up, link.no_failover, link.replication_offset),
            None => (false, false, 0),
        };
        GroupMember {
            id: node.id,
            addresses: node.addresses.clone(),
            role: match group {
                Some(group) if group.primary == node.id => MemberRole::Primary,
                Some(_) => MemberRole::Replica,
                None if node.addresses.is_witness => MemberRole::Witness,
                None => MemberRole::Joining,
            },
            is_in_sync: group.is_some_and(|group| group.in_sync.contains(&node.id)),
            is_up,
            is_voter: view.raft.voters.contains(&node.id),
            no_failover,
            replication_offset,
        }
    }

    /// The primary that `ROLE`, `INFO` and `HELLO` report, as `host port`. Empty if this node is
    /// the primary. A node of a failover group that cannot be sure of that reports itself as a
    /// replica, so that no client takes it for the primary.
    #[must_use]
    pub fn reported_primary(&self, config: &Config, service: GroupService) -> String {
        let is_primary = matches!(service, GroupService::Primary | GroupService::AwaitingLease);
        if !config.cluster.is_failover_group() || is_primary || !config.replica.primary.is_empty() {
            return config.replica.primary.clone();
        }
        let address = self.cluster.view().and_then(|view| {
            let primary = view.topology.failover_group()?.primary;
            let at = &view.topology.node(primary).filter(|_| primary != view.me)?.addresses;
            Some(format!("{} {}", at.host, if at.port > 0 { at.port } else { at.tls_port }))
        });
        address.unwrap_or_else(|| UNKNOWN_PRIMARY.to_owned())
    }
}

//! The node's role: the topology (the cluster's nodes, slots and roles, replicated by Raft) decides
//! whether it is a primary, or which primary it replicates.
//!
//! ```text
//!   topology ─▶ role ─ changed? ─▶ the caller deletes another group's keys, and replicates
//! ```
//!
//! A *group* is a primary with its replicas. A group's `primary_epoch` is the config epoch at which
//! its primary was elected, so it identifies that election.

use std::convert::Infallible;

use crate::{
    config::Config,
    shared::{
        SharedState,
        cluster::{ClusterView, failover_group::UNKNOWN_PRIMARY},
    },
    topology::GroupId,
};

/// The node's role in its group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupRole {
    /// Its group.
    pub group: GroupId,
    /// The primary's host and port, separated by a space. Empty if the node is the primary.
    pub replica_of: String,
}

impl GroupRole {
    /// The role given by a topology. `None` if the node is not a member or does not know its
    /// primary's address.
    fn from_view(view: &ClusterView, config: &Config) -> Option<Self> {
        let group = view.topology.group_of(view.me)?;
        if group.primary == view.me {
            return Some(Self { group: group.id, replica_of: String::new() });
        }
        let addresses = &view.topology.node(group.primary)?.addresses;
        let uses_tls = config.replica.uses_tls || addresses.port == 0;
        let port = if uses_tls { addresses.tls_port } else { addresses.port };
        let is_known = !addresses.host.is_empty() && port > 0;
        is_known.then(|| Self { group: group.id, replica_of: format!("{} {port}", addresses.host) })
    }
}

/// Tracks the node's role and detects changes.
#[derive(Debug, Default)]
pub struct RoleTracker {
    /// The last role.
    last_role: Option<GroupRole>,
    /// The caller has been notified of it.
    is_notified: bool,
    /// The group and election epoch that the node found at startup. Replicas may be further ahead
    /// in that stream than its log, so it serves as the primary only after another election.
    initial_election: Option<(GroupId, u64)>,
    awaits_election: bool,
}

impl RoleTracker {
    /// The state at startup. Another node of the group may have become the primary meanwhile, so
    /// the node neither serves, replicates nor changes data until its topology is current.
    ///
    /// A replica holds a copy of a group's data. If it `has_left` that group (`synced_group`) or
    /// replicates another one, that data must still be deleted.
    pub fn at_start(shared: &SharedState, synced_group: Option<GroupId>, has_left: bool) -> Self {
        let Some(view) = shared.cluster.view() else { return Self::default() };
        let mut last_role = GroupRole::from_view(&view, &shared.config().1);
        let group = view.topology.group_of(view.me);
        let mut is_alone = group.is_none_or(|of| of.replicas.is_empty() && of.primary_epoch == 0);
        if let (Some(group), Some(synced_group)) = (group, synced_group)
            && synced_group != group.id
            && (has_left || group.primary != view.me)
        {
            (last_role, is_alone) = (
                Some(GroupRole { group: synced_group, replica_of: UNKNOWN_PRIMARY.to_owned() }),
                false,
            );
        }
        if !is_alone {
            let of = last_role.as_ref().map(|role| &*role.replica_of).filter(|of| !of.is_empty());
            let change = |config: &Config| {
                let mut config = config.clone();
                of.unwrap_or(UNKNOWN_PRIMARY).clone_into(&mut config.replica.primary);
                Ok::<_, Infallible>(config)
            };
            let Ok(()) = shared.change_config(change);
        }
        Self { last_role, is_notified: is_alone, ..Self::default() }
    }

    /// Whether the node is waiting to be re-elected.
    #[must_use]
    pub fn awaits_election(&self) -> bool {
        self.awaits_election
    }

    /// Returns the new role, if it has changed. The flag is true if the node's data belongs to
    /// another group and must be deleted first.
    pub fn poll_change(
        &mut self,
        view: &ClusterView,
        config: &Config,
    ) -> Option<(GroupRole, bool)> {
        let role = GroupRole::from_view(view, config).filter(|_| view.raft.leader.is_some())?;
        let group = view.topology.group_of(view.me);
        let current = group.map(|group| (group.id, group.primary_epoch));
        if !self.is_notified && self.initial_election.is_none() {
            self.initial_election = current;
        }
        self.awaits_election = role.replica_of.is_empty()
            && self.initial_election.is_some()
            && self.initial_election == current
            && group.is_some_and(|group| !group.replicas.is_empty());
        if self.awaits_election || self.is_notified && self.last_role.as_ref() == Some(&role) {
            return None;
        }
        // A primary only leaves its group when it has no keys.
        let has_foreign_data = self.last_role.as_ref().is_some_and(|last| {
            last.group != role.group && !(last.replica_of.is_empty() && role.replica_of.is_empty())
        });
        match &*role.replica_of {
            "" => tracing::info!("This node is the primary of its group"),
            address => tracing::info!("This node is a replica of {address}"),
        }
        (self.last_role, self.is_notified) = (Some(role.clone()), true);
        Some((role, has_foreign_data))
    }
}

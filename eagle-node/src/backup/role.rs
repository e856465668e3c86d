//! Whether this node makes the backup, and how sure it can be of that.

use crate::{config::Config, os::clock::NodeClock, shared::SharedState, topology::GroupId};

/// A node's role, as far as it concerns the backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BackupRole {
    Standby,
    /// In a cluster, with its group.
    Primary(Option<GroupId>),
}

/// Identifies an unbroken period in which this process is a primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PrimaryTerm {
    pub(super) group: Option<GroupId>,
    epoch: u64,
    /// How often it has synced with another primary before.
    pub(super) syncs: u64,
}

impl PrimaryTerm {
    pub(super) fn current(shared: &SharedState) -> Option<Self> {
        let BackupRole::Primary(group) = current_role(shared, &shared.config().1) else {
            return None;
        };
        let (link, view) = (shared.primary_link.status(), shared.cluster.view());
        let epoch = view.and_then(|view| Some(view.topology.group_of(view.me)?.primary_epoch));
        let syncs = link.full_syncs + link.partial_resyncs + link.rewinds;
        Some(Self { group, epoch: epoch.unwrap_or(0), syncs })
    }
}

/// Whether no other node of its group can be the primary: it has a lease that it has requested
/// since this monotonic time, and its predecessor's has ended.
pub(super) fn is_sole_primary(shared: &SharedState, clock: NodeClock, since_us: u64) -> bool {
    let Some(view) = shared.cluster.view() else { return true };
    let (raft, config) = (&view.raft, shared.config().1);
    let has_lease = raft.lease_requested_us >= since_us
        && clock.mono_us().saturating_sub(raft.lease_requested_us)
            < raft.lease_us(config.failover_timeout_ms());
    view.topology.group_of(view.me).is_some_and(|group| {
        group.replicas.is_empty()
            || has_lease && group.primary_epoch == shared.cluster.confirmed_epoch()
    })
}

/// A new node is the primary of an empty group, and backs up nothing.
pub(super) fn current_role(shared: &SharedState, config: &Config) -> BackupRole {
    if !config.replica.primary.is_empty() {
        return BackupRole::Standby;
    }
    if !config.cluster.has_control_plane() {
        return BackupRole::Primary(None);
    }
    let Some(view) = shared.cluster.view() else { return BackupRole::Standby };
    match view.topology.group_of(view.me).filter(|group| group.primary == view.me) {
        Some(group) if config.cluster.is_failover_group() => {
            let has_data = view.topology.failover_group().is_some_and(|of| of.id == group.id);
            if has_data { BackupRole::Primary(None) } else { BackupRole::Standby }
        }
        Some(group) if !group.never_owned_slots || view.topology.is_migration_target(view.me) => {
            BackupRole::Primary(Some(group.id))
        }
        _ => BackupRole::Standby,
    }
}

//! What the state machines of slot migration know about their node: its view of the cluster, its
//! role, and the time.
//!
//! A *group* is a primary with its replicas. The *topology* is the cluster state that Raft
//! replicates. A primary's *lease* is a time during which it may serve without hearing from others.

use std::{sync::Arc, time::Duration};

use eagle_shard::slot::SlotBits;

use crate::{
    shared::{SharedState, cluster::ClusterView},
    topology::{GroupId, MigrationId, ReplicaGroup, SlotMigration},
};

/// Identifies one attempt at a migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AttemptId {
    /// The migration.
    pub migration: MigrationId,
    /// The attempt's number, which its source chose at random.
    pub number: u64,
}

/// The state of a node at one moment. A driver reads it for each event.
#[derive(Debug)]
pub struct MigrationContext {
    /// The time since any fixed instant.
    pub(super) now: Duration,
    pub(super) view: Option<Arc<ClusterView>>,
    /// The slots whose clients wait.
    pub(super) frozen_slots: Option<Arc<SlotBits>>,
    /// `cluster-node-timeout`.
    pub(super) node_timeout: Duration,
    /// The node has loaded its data, and replicates no other node.
    accepts_writes: bool,
    /// The config epoch of the last election after which this node was confirmed to serve.
    confirmed_epoch: u64,
}

impl MigrationContext {
    /// Reads the node's current state.
    #[must_use]
    pub fn read(shared: &SharedState, now: Duration) -> Self {
        // The view comes first: slots are frozen before the view that needs that is published.
        let (view, (_, config)) = (shared.cluster.view(), shared.config());
        Self {
            now,
            view,
            frozen_slots: shared.cluster.migrations.frozen_slots(),
            node_timeout: Duration::from_millis(config.cluster.node_timeout_ms),
            accepts_writes: config.replica.primary.is_empty() && !shared.loading.is_loading(),
            confirmed_epoch: shared.cluster.confirmed_epoch(),
        }
    }

    /// This node's group, if the topology names the node as its primary.
    fn own_group(&self) -> Option<&ReplicaGroup> {
        let view = self.view.as_ref()?;
        view.topology.group_of(view.me).filter(|group| group.primary == view.me)
    }

    /// The group of which this node is the primary, and the config epoch of its election.
    pub(super) fn election(&self) -> Option<(GroupId, u64)> {
        self.own_group().map(|group| (group.id, group.primary_epoch))
    }

    /// The view, if it is up to date and this node acts as the primary of its group.
    pub(super) fn primary_view(&self) -> Option<&Arc<ClusterView>> {
        let is_primary = self.own_group().is_some() && self.accepts_writes;
        self.view.as_ref().filter(|view| is_primary && view.raft.leader.is_some())
    }

    /// The same, if also the leases of earlier primaries have ended. Until then they may serve
    /// reads, which would be stale once another group accepts writes to their slots.
    pub(super) fn sole_primary_view(&self) -> Option<&Arc<ClusterView>> {
        let group = self.own_group()?;
        let is_confirmed = group.primary_epoch == 0
            || group.replicas.is_empty()
            || group.primary_epoch == self.confirmed_epoch;
        self.primary_view().filter(|_| is_confirmed)
    }

    /// Whether this node knows that a migration has been committed or cancelled.
    #[must_use]
    pub fn has_ended(&self, id: MigrationId) -> bool {
        let is_active = |view: &ClusterView| view.topology.migrations().any(|other| other.id == id);
        self.view.as_ref().is_some_and(|view| !is_active(view))
    }

    /// The migration whose latest attempt this is.
    pub(super) fn find_attempt(&self, attempt: AttemptId) -> Option<&SlotMigration> {
        self.view.as_ref()?.topology.migrations().find(|migration| {
            migration.id == attempt.migration
                && migration.attempt.is_some_and(|latest| latest.number == attempt.number)
        })
    }

    /// Whether a commit of this attempt would be accepted, as far as this node knows. If not, none
    /// ever will be.
    pub(super) fn may_commit(&self, attempt: AttemptId) -> bool {
        let topology = self.view.as_ref().map(|view| &view.topology);
        let migration = self.find_attempt(attempt);
        topology.zip(migration).is_some_and(|(topology, migration)| topology.may_commit(migration))
    }
}

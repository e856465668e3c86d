//! Automatic rebalancing (`cluster-rebalance auto`): a node that has just joined takes its share of
//! the slots, or becomes a replica.
//!
//! It acts once the topology (the cluster's nodes, slots and roles, replicated by Raft) has been
//! stable for a while. If another node is faster, the change is rejected and this node retries
//! later.

use std::time::{Duration, Instant};

use super::{SlotMigrator, empty_check::change_if_empty};
use crate::{
    core::jobs::ClusterChange,
    shared::cluster::ClusterView,
    topology::{NodeId, TopologyEntry},
};

/// How long the topology must have been unchanged.
const STABLE_PERIOD: Duration = Duration::from_secs(5);
/// How long a node waits if another new node is the better replica, so that the other goes first.
const SECOND_CHOICE_PERIOD: Duration = Duration::from_secs(12);

/// The last topology version that this node saw, and since when.
#[derive(Debug)]
pub(super) struct TopologyStability {
    version: u64,
    since: Instant,
}

impl TopologyStability {
    pub(super) fn new() -> Self {
        Self { version: 0, since: Instant::now() }
    }

    /// Whether the topology has been unchanged for a while, and this node reaches all primaries.
    fn is_stable(&mut self, view: &ClusterView) -> bool {
        let is_reached =
            |node: NodeId| node == view.me || view.links.get(&node).is_some_and(|link| link.is_up);
        let version = view.topology.version();
        if self.version != version || !view.topology.groups().all(|group| is_reached(group.primary))
        {
            *self = Self { version, since: Instant::now() };
        }
        self.since.elapsed() >= STABLE_PERIOD
    }
}

impl SlotMigrator {
    /// Takes slots or becomes a replica, if the node is new and has no keys.
    pub(super) fn auto_rebalance(&self, stability: &mut TopologyStability) {
        const HAS_KEYS: &str = "this node has keys";
        let is_enabled = self.shared.config().1.cluster.auto_rebalance > 0;
        let Some(view) = self.view_if_primary().filter(|_| is_enabled) else { return };
        if !stability.is_stable(&view) {
            return;
        }
        // Either slot migrations to this node, or an entry that makes it a replica.
        let wanted = self.shared.config().1.cluster.wanted_replicas.try_into().ok();
        let Some(planned) = view.topology.plan_role(view.me, wanted) else { return };
        if let TopologyEntry::Replicate { primary, .. } = planned
            && view.topology.has_better_replica_candidate(view.me, primary)
            && stability.since.elapsed() < SECOND_CHOICE_PERIOD
        {
            return;
        }
        *stability = TopologyStability::new();
        let description = match &planned {
            TopologyEntry::Replicate { primary, .. } => format!("replicates the node {primary}"),
            TopologyEntry::MigrationStart { migrations } => {
                let slots: usize = migrations.iter().map(|primary| primary.slots.len()).sum();
                format!("takes {slots} slots from others")
            }
            _ => return,
        };
        let planned =
            TopologyEntry::IfVersion { version: view.topology.version(), entry: Box::new(planned) };
        let change = |change: &ClusterChange| match change {
            ClusterChange::Propose(entry) => (self.propose)(entry.clone()),
            _ => Ok(()),
        };
        let proposal = ClusterChange::Propose(planned);
        // Proposes it only if this node has no keys. `None`: in any slot.
        match change_if_empty(&self.listeners, &self.shared, (None, HAS_KEYS), &proposal, change) {
            Ok(()) => tracing::info!("This node is new in its cluster, and {description}"),
            Err(reason) => tracing::info!(
                "This node is new in its cluster, and does not take part yet: {}",
                reason.to_string().trim_start_matches("ERR ")
            ),
        }
    }
}

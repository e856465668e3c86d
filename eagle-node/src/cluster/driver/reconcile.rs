//! Proposes the changes that bring the topology to a wanted state: that of a restored backup, and
//! the number and placement of the replicas of `cluster-replicas`.

use std::{collections::BTreeMap, io, time::Duration};

use super::{ClusterThread, HEARTBEAT_TICKS, TICK};
use crate::{
    cluster::restored::RestoredNode,
    config::Config,
    file_ops,
    topology::{NodeId, TopologyEntry},
};

/// A surplus replica is removed after this many node timeouts of silence, which outlasts a restart.
const SILENT_TIMEOUTS: u64 = 6;
/// How long a restored source waits for its importers. One without keys of a slot leaves it closed.
const REOPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// See the [module](self).
#[derive(Debug)]
pub(super) struct ReconcileState {
    restored: Option<RestoredNode>,
    /// How long it has waited for its importers, since the restored cluster was assembled.
    reopen_wait: Duration,
    /// On the leader, the tick since which each unreachable node has been so.
    silent_since: BTreeMap<NodeId, u64>,
    /// On the leader, the version of the topology, and the tick since which it has had that with
    /// all nodes reachable.
    stable_since: Option<(u64, u64)>,
}

impl ReconcileState {
    pub(super) fn new(config: &Config) -> io::Result<Self> {
        Ok(Self {
            restored: RestoredNode::read(config)?,
            reopen_wait: Duration::ZERO,
            silent_since: BTreeMap::new(),
            stable_since: None,
        })
    }
}

impl ClusterThread {
    pub(super) fn reconcile_topology(&mut self) {
        self.finish_restore();
        self.propose_pending_users();
        if self.ticks.is_multiple_of(HEARTBEAT_TICKS) {
            self.adjust_replicas();
        }
    }

    /// The entry with the users of the restored backup, while the topology lacks them.
    pub(super) fn restored_users_entry(&self) -> Option<TopologyEntry> {
        self.reconcile.restored.as_ref()?.add_users(self.control_plane.topology())
    }

    /// Whether this node would report keys as missing that had migrated before the backup.
    pub(super) fn is_reopening_slots(&self) -> bool {
        let Some(restored) = &self.reconcile.restored else { return false };
        let topology = self.control_plane.topology();
        let is_closed =
            |slot| topology.key_migration(slot).is_none_or(|it| it.migrating_to.is_none());
        self.reconcile.reopen_wait < REOPEN_TIMEOUT && restored.exports().any(is_closed)
    }

    fn finish_restore(&mut self) {
        let Some(restored) = &self.reconcile.restored else { return };
        let topology = self.control_plane.topology();
        if !self.control_plane.raft_member().is_caught_up() {
            return;
        }
        if let Some(entry) = self.restored_users_entry() {
            return self.control_plane.propose_if_unchanged(entry);
        }
        if !restored.is_assembled(topology) {
            return;
        }
        if let Some(entry) = restored.reopen_slot(topology) {
            return self.control_plane.propose_if_unchanged(entry);
        }
        if self.is_reopening_slots() {
            self.reconcile.reopen_wait += TICK;
            return;
        }
        // The backup may end between the two steps of a `MIGRATE`, with keys on both nodes.
        let Some(view) = self.shared.cluster.view() else { return };
        for slot in restored.exports() {
            self.shared.cluster.migrations.key_migrations.interrupt(&view, slot);
        }
        let path = RestoredNode::path(&self.shared.config().1);
        if file_ops::remove(&path).is_ok() {
            self.reconcile.restored = None;
        }
    }

    fn adjust_replicas(&mut self) {
        let (config, is_leader) =
            (self.shared.config().1, self.control_plane.raft_member().is_leader());
        let before = std::mem::take(&mut self.reconcile.silent_since);
        let stable_since = self.reconcile.stable_since.take();
        let (Ok(wanted), true) = (usize::try_from(config.cluster.wanted_replicas), is_leader)
        else {
            return;
        };
        let since = |node| (node, before.get(&node).copied().unwrap_or(self.ticks));
        let silent: BTreeMap<_, _> = self.unreachable_nodes().into_keys().map(since).collect();
        let ticks_max = SILENT_TIMEOUTS * config.failover_timeout_ms() / TICK.as_millis() as u64;
        let topology = self.control_plane.topology();
        let mut entry =
            topology.plan_replica_change(wanted, &|node| silent.contains_key(&node), &|node| {
                silent.get(&node).is_some_and(|since| self.ticks - since > ticks_max)
            });
        // No exchange starts during an outage or a rolling restart.
        match stable_since
            .filter(|(version, _)| *version == topology.version() && silent.is_empty())
        {
            None => self.reconcile.stable_since = Some((topology.version(), self.ticks)),
            Some((_, since)) if self.ticks - since > ticks_max && entry.is_none() => {
                let is_pinned =
                    |node| self.control_plane.status_of(node).is_none_or(|of| of.no_failover);
                let in_sync_min = config.replica.min_replicas as usize;
                entry = topology.plan_automatic_exchange(wanted, in_sync_min, &is_pinned);
            }
            unchanged => self.reconcile.stable_since = unchanged,
        }
        self.reconcile.silent_since = silent;
        if let Some(entry) = entry {
            tracing::info!("To reach cluster-replicas {wanted}, the leader proposes {entry:?}");
            self.control_plane.propose_if_unchanged(entry);
        }
    }
}

//! The state of atomic slot migrations, shared by this node's cores and threads
//! (`cluster::migration`).
//!
//! ```text
//!  source   frozen slots: their clients wait until the new owner is decided
//!  target   incoming migrations: receiving ─▶ ready: nothing removes the keys until that is decided
//!                                         └─▶ flushed: a client has removed some of them
//! ```
//!
//! A *group* is a primary with its replicas. `RcuCell` is a read-copy-update cell, and
//! `ClusterView` is the cluster's topology as this node knows it.

pub mod key_moves;
pub mod keys;

use std::{
    convert::Infallible,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU8, Ordering},
    },
};

use eagle_shard::slot::SlotBits;

use self::{key_moves::KeyMoves, keys::KeyMigrations};
use super::{ClusterState, ClusterView};
use crate::{
    shared::published::RcuCell,
    topology::{MigrationId, NodeId, SlotMigration, SlotSet},
};

/// The number of finished migrations that are still listed.
const FINISHED_LOG_MAX: usize = 1000;

/// A migration of slots from another node to this one. A failed migration is retried as a new
/// *attempt*.
#[derive(Debug)]
pub struct IncomingMigration {
    /// The migration's ID.
    pub id: MigrationId,
    /// The attempt number.
    pub attempt: u64,
    /// The slots.
    pub slots: SlotBits,
    state: AtomicU8,
}

const RECEIVING: u8 = 0;
const READY: u8 = 1;
const FLUSHED: u8 = 2;

impl IncomingMigration {
    /// A migration that accepts keys.
    #[must_use]
    pub fn new(id: MigrationId, attempt: u64, slots: SlotBits) -> Self {
        Self { id, attempt, slots, state: AtomicU8::new(RECEIVING) }
    }

    /// Whether it still accepts keys.
    #[must_use]
    pub fn is_receiving(&self) -> bool {
        self.state.load(Ordering::Acquire) == RECEIVING
    }

    fn transition(&self, state: u8) -> bool {
        let result =
            self.state.compare_exchange(RECEIVING, state, Ordering::AcqRel, Ordering::Acquire);
        result.is_ok() || result == Err(state)
    }

    /// Marks the node as having all keys. Returns false if a client has flushed some.
    pub fn try_mark_ready(&self) -> bool {
        self.transition(READY)
    }

    /// Marks the keys as flushed by a client. Returns false if that is not allowed, because the
    /// node may already own them.
    pub fn try_flush(&self) -> bool {
        self.transition(FLUSHED)
    }

    /// Stops accepting keys.
    pub fn close(&self) {
        self.state.store(FLUSHED, Ordering::Release);
    }
}

/// The state of a migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MigrationState {
    /// It has not started.
    Waiting,
    /// The source is connecting to the target.
    Connecting,
    /// The source is sending a snapshot.
    Snapshotting,
    /// The source is streaming the clients' changes.
    Streaming,
    /// The slots are frozen, and their clients wait.
    Frozen,
    /// The target owns the slots.
    Done,
    /// The source has given up.
    Failed,
    /// A client has cancelled it.
    Cancelled,
}

impl MigrationState {
    /// Whether the migration is still in progress.
    #[must_use]
    pub fn is_active(self) -> bool {
        !matches!(self, Self::Done | Self::Failed | Self::Cancelled)
    }
}

/// This node's status of a migration.
#[derive(Clone, Debug)]
pub struct MigrationStatus {
    /// Its ID.
    pub id: MigrationId,
    /// The slots.
    pub slots: SlotSet,
    /// The source's primary.
    pub source: NodeId,
    /// The target's primary.
    pub target: NodeId,
    /// Its state.
    pub state: MigrationState,
    /// Why it is stalled or has failed.
    pub message: String,
    /// The number of failed attempts.
    pub retries: u64,
    /// When this node learned of it, in Unix milliseconds.
    pub created_ms: u64,
    /// When it last made progress.
    pub updated_ms: u64,
    /// When it ended; 0 if it has not.
    pub ended_ms: u64,
    /// How long the slots were frozen.
    pub frozen_ms: u64,
    /// Bytes of changes that the target does not have yet.
    pub unsent_bytes: u64,
}

/// The migration state of a node. See the [module](self).
#[derive(Debug)]
pub struct SlotMigrations {
    frozen_slots: RcuCell<Option<Arc<SlotBits>>>,
    /// A view with a Raft leader has been published since the start.
    has_seen_leader: AtomicBool,
    incoming: RcuCell<Arc<[Arc<IncomingMigration>]>>,
    statuses: RcuCell<Arc<Vec<MigrationStatus>>>,
    /// Slots that migrate key by key.
    pub key_migrations: KeyMigrations,
    /// How often keys have entered or left this node, by either kind of migration.
    pub key_moves: KeyMoves,
}

impl Default for SlotMigrations {
    fn default() -> Self {
        let (frozen_slots, statuses) = (RcuCell::new(None), RcuCell::new(Arc::default()));
        Self {
            frozen_slots,
            has_seen_leader: AtomicBool::new(false),
            incoming: RcuCell::new(Arc::from([])),
            statuses,
            key_migrations: KeyMigrations::default(),
            key_moves: KeyMoves::default(),
        }
    }
}

impl SlotMigrations {
    /// The frozen slots, whose clients wait.
    #[must_use]
    pub fn frozen_slots(&self) -> Option<Arc<SlotBits>> {
        self.frozen_slots.load().clone()
    }

    /// The incoming migrations.
    #[must_use]
    pub fn incoming(&self) -> Arc<[Arc<IncomingMigration>]> {
        self.incoming.load().clone()
    }

    pub(crate) fn set_frozen(&self, frozen: Option<&Arc<SlotBits>>) {
        let _: Result<(), Infallible> = self.frozen_slots.update(|_| Ok(frozen.cloned()));
    }

    /// Called before a view is published. At the first one with a Raft leader, which lets the node
    /// serve, it freezes the slots whose commit the previous process may have proposed: that
    /// proposal may still be on its way.
    pub(super) fn freeze_inherited(&self, view: &ClusterView) {
        if view.raft.leader.is_none() || self.has_seen_leader.swap(true, Ordering::AcqRel) {
            return;
        }
        let mut inherited = view.committable_migrations().peekable();
        if inherited.peek().is_some() {
            let slots = inherited.flat_map(|migration| migration.slots.iter()).collect();
            self.set_frozen(Some(&Arc::new(slots)));
        }
    }

    fn update_incoming(
        &self,
        change: impl Fn(&[Arc<IncomingMigration>]) -> Vec<Arc<IncomingMigration>>,
    ) {
        let _: Result<(), Infallible> =
            self.incoming.update(|incoming| Ok(change(incoming).into()));
    }

    /// The migrations of this node's group, newest first.
    #[must_use]
    pub fn statuses(&self) -> Arc<Vec<MigrationStatus>> {
        self.statuses.load().clone()
    }

    /// Updates the status of a migration.
    pub fn update_status(&self, id: MigrationId, change: impl Fn(&mut MigrationStatus)) {
        let changed = |log: &Arc<Vec<MigrationStatus>>| {
            let mut log = Vec::clone(log);
            log.iter_mut().filter(|status| status.id == id).for_each(&change);
            Ok(Arc::new(log))
        };
        let _: Result<(), Infallible> = self.statuses.update(changed);
    }

    /// Brings the list of statuses (the *log*) up to date with the topology.
    pub fn sync_with_topology(&self, view: &ClusterView, unix_ms: u64) {
        let is_outdated = |log: &[MigrationStatus]| {
            let is_logged = |id| log.iter().any(|status_entry| status_entry.id == id);
            view.topology.migrations().any(|migration| !is_logged(migration.id))
                || log.iter().any(|status_entry| {
                    status_entry.state.is_active()
                        && !view
                            .topology
                            .migrations()
                            .any(|migration| migration.id == status_entry.id)
                })
        };
        if is_outdated(&self.statuses()) {
            let changed =
                |log: &Arc<Vec<MigrationStatus>>| Ok(Arc::new(updated_log(log, view, unix_ms)));
            let _: Result<(), Infallible> = self.statuses.update(changed);
        }
    }
}

impl ClusterState {
    /// Makes the cores accept keys of these slots from an attempt at a migration.
    pub fn open_incoming_migration(&self, id: MigrationId, attempt: u64, slots: &SlotSet) {
        let new = Arc::new(IncomingMigration::new(id, attempt, slots.iter().collect()));
        self.migrations.update_incoming(|all| all.iter().chain([&new]).cloned().collect());
        self.version.fetch_add(1, Ordering::AcqRel);
    }

    /// Makes the cores reject further keys from an attempt.
    pub fn close_incoming_migration(&self, id: MigrationId, attempt: u64) {
        let is_match = |other: &IncomingMigration| other.id == id && other.attempt == attempt;
        self.migrations.update_incoming(|all| {
            all.iter().filter(|other| is_match(other)).for_each(|other| other.close());
            all.iter().filter(|other| !is_match(other)).cloned().collect()
        });
        self.version.fetch_add(1, Ordering::AcqRel);
    }
}

impl ClusterView {
    /// The migrations from this node, as its group's primary, whose attempts may be committed.
    pub fn committable_migrations(&self) -> impl Iterator<Item = &SlotMigration> {
        self.topology.migrations().filter(|migration| {
            self.topology.primary_of(migration.source) == Some(self.me)
                && self.topology.may_commit(migration)
        })
    }
}

/// Returns the log with new migrations added, and finished ones marked as ended.
fn updated_log(log: &[MigrationStatus], view: &ClusterView, unix_ms: u64) -> Vec<MigrationStatus> {
    let topology = &view.topology;
    let mut log = log.to_vec();
    for status_entry in log.iter_mut().filter(|status_entry| status_entry.state.is_active()) {
        if topology.migrations().any(|migration| migration.id == status_entry.id) {
            continue;
        }
        let owner = status_entry.slots.iter().next().and_then(|slot| topology.owner(slot));
        let group = |node| topology.group_of(node).map(|group| group.id);
        status_entry.state = match owner.and_then(group) {
            owner if owner.is_some() && owner == group(status_entry.target) => MigrationState::Done,
            _ if status_entry.message.is_empty() => MigrationState::Cancelled,
            _ => MigrationState::Failed,
        };
        if status_entry.state == MigrationState::Done {
            status_entry.message.clear();
        }
        (status_entry.updated_ms, status_entry.ended_ms, status_entry.unsent_bytes) =
            (unix_ms, unix_ms, 0);
    }
    for new in topology.migrations() {
        let endpoints = topology.primary_of(new.source).zip(topology.primary_of(new.target));
        let Some((source, target)) = endpoints else { continue };
        if log.iter().any(|status_entry| status_entry.id == new.id) {
            continue;
        }
        let status = MigrationStatus {
            id: new.id,
            slots: new.slots.clone(),
            source,
            target,
            state: MigrationState::Waiting,
            message: String::new(),
            retries: 0,
            created_ms: unix_ms,
            updated_ms: unix_ms,
            ended_ms: 0,
            frozen_ms: 0,
            unsent_bytes: 0,
        };
        log.insert(0, status);
    }
    let mut ended = 0;
    log.retain(|status_entry| {
        ended += usize::from(!status_entry.state.is_active());
        status_entry.state.is_active() || ended <= FINISHED_LOG_MAX
    });
    log
}

#[cfg(test)]
mod tests {
    use eagle_shard::slot::SlotId;

    use super::*;

    #[test]
    fn keys_that_may_be_the_nodes_own_are_not_flushed() {
        // A migration that is still receiving can be flushed, and then never becomes ready.
        let migration = || {
            IncomingMigration::new(
                MigrationId::new([1; 20]),
                1,
                SlotId::new(5).into_iter().collect(),
            )
        };
        let (one, other) = (migration(), migration());
        assert!(
            one.is_receiving()
                && one.try_mark_ready()
                && one.try_mark_ready()
                && !one.try_flush()
                && !one.is_receiving()
        );
        assert!(
            other.try_flush()
                && other.try_flush()
                && !other.try_mark_ready()
                && !other.is_receiving()
        );
    }
}

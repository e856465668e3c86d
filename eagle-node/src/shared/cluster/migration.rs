//! The state of atomic slot migrations, shared by this node's cores and threads
//! (`cluster::migration`).
//!
//! ```text
//!  source   frozen slots: their clients wait until the new owner is decided
//!  target   incoming migrations: receiving ─▶ ready: nothing removes the keys until that is decided
//!                                         └─▶ flushed: a client has removed some of them
//! ```

pub mod keys;

use std::{
    convert::Infallible,
    sync::{
        Arc,
        atomic::{AtomicU8, Ordering},
    },
};

use eagle_shard::slot::SlotBits;

use self::keys::KeyMigrations;
use super::View;
use crate::{
    shared::published::Published,
    topology::{MoveId, NodeId, SlotSet},
};

/// The number of finished migrations that are still listed.
const SHOWN_MAX: usize = 1000;

/// A migration of slots from another node to this one.
#[derive(Debug)]
pub struct Take {
    /// The migration's ID.
    pub id: MoveId,
    /// The attempt number.
    pub attempt: u64,
    /// The slots.
    pub slots: SlotBits,
    state: AtomicU8,
}

const FED: u8 = 0;
const READY: u8 = 1;
const FLUSHED: u8 = 2;

impl Take {
    /// A migration that accepts keys.
    #[must_use]
    pub fn new(id: MoveId, attempt: u64, slots: SlotBits) -> Self {
        Self { id, attempt, slots, state: AtomicU8::new(FED) }
    }

    /// Whether it still accepts keys.
    #[must_use]
    pub fn is_fed(&self) -> bool {
        self.state.load(Ordering::Acquire) == FED
    }

    fn turn(&self, state: u8) -> bool {
        let turned = self.state.compare_exchange(FED, state, Ordering::AcqRel, Ordering::Acquire);
        turned.is_ok() || turned == Err(state)
    }

    /// Marks the node as having all keys. Returns false if a client has flushed some.
    pub fn is_ready(&self) -> bool {
        self.turn(READY)
    }

    /// Marks the keys as flushed by a client. Returns false if that is not allowed, because the
    /// node may already own them.
    pub fn flush(&self) -> bool {
        self.turn(FLUSHED)
    }

    /// Stops accepting keys.
    pub fn end(&self) {
        self.state.store(FLUSHED, Ordering::Release);
    }
}

/// The state of a migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MoveState {
    /// It has not started.
    Waiting,
    /// The source is connecting to the target.
    Connecting,
    /// The source is sending a snapshot.
    Copying,
    /// The source is streaming the clients' changes.
    Streaming,
    /// The slots are frozen, and their clients wait.
    Holding,
    /// The target owns the slots.
    Done,
    /// The source has given up.
    Failed,
    /// A client has cancelled it.
    Cancelled,
}

impl MoveState {
    /// Whether the migration is still in progress.
    #[must_use]
    pub fn is_active(self) -> bool {
        !matches!(self, Self::Done | Self::Failed | Self::Cancelled)
    }
}

/// This node's status of a migration.
#[derive(Clone, Debug)]
pub struct MoveStatus {
    /// Its ID.
    pub id: MoveId,
    /// The slots.
    pub slots: SlotSet,
    /// The source's primary.
    pub source: NodeId,
    /// The target's primary.
    pub target: NodeId,
    /// Its state.
    pub state: MoveState,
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
    pub held_ms: u64,
    /// Bytes of changes that the target does not have yet.
    pub unsent_bytes: u64,
}

/// The migration state of a node. See the [module](self).
#[derive(Debug)]
pub struct Moves {
    held: Published<Option<Arc<SlotBits>>>,
    takes: Published<Arc<[Arc<Take>]>>,
    log: Published<Arc<Vec<MoveStatus>>>,
    /// Slots that migrate key by key.
    pub keys: KeyMigrations,
}

impl Default for Moves {
    fn default() -> Self {
        let (held, log) = (Published::new(None), Published::new(Arc::default()));
        Self { held, takes: Published::new(Arc::from([])), log, keys: KeyMigrations::default() }
    }
}

impl Moves {
    /// The frozen slots, whose clients wait.
    #[must_use]
    pub fn held(&self) -> Option<Arc<SlotBits>> {
        self.held.load().clone()
    }

    /// The incoming migrations.
    #[must_use]
    pub fn takes(&self) -> Arc<[Arc<Take>]> {
        self.takes.load().clone()
    }

    pub(crate) fn set_held(&self, held: Option<&Arc<SlotBits>>) {
        let _: Result<(), Infallible> = self.held.update(|_| Ok(held.cloned()));
    }

    pub(crate) fn set_takes(&self, change: impl Fn(&[Arc<Take>]) -> Vec<Arc<Take>>) {
        let _: Result<(), Infallible> = self.takes.update(|takes| Ok(change(takes).into()));
    }

    /// The migrations of this node's group, newest first.
    #[must_use]
    pub fn log(&self) -> Arc<Vec<MoveStatus>> {
        self.log.load().clone()
    }

    /// Updates the status of a migration.
    pub fn note(&self, id: MoveId, change: impl Fn(&mut MoveStatus)) {
        let changed = |log: &Arc<Vec<MoveStatus>>| {
            let mut log = Vec::clone(log);
            log.iter_mut().filter(|status| status.id == id).for_each(&change);
            Ok(Arc::new(log))
        };
        let _: Result<(), Infallible> = self.log.update(changed);
    }

    /// Brings the log up to date with the topology.
    pub fn follow(&self, view: &View, unix_ms: u64) {
        let is_new = |log: &[MoveStatus]| {
            let has_begun = |id| log.iter().any(|known| known.id == id);
            view.topology.moves().any(|of| !has_begun(of.id))
                || log.iter().any(|known| {
                    known.state.is_active() && !view.topology.moves().any(|of| of.id == known.id)
                })
        };
        if is_new(&self.log()) {
            let changed = |log: &Arc<Vec<MoveStatus>>| Ok(Arc::new(followed(log, view, unix_ms)));
            let _: Result<(), Infallible> = self.log.update(changed);
        }
    }
}

/// Returns the log with new migrations added, and finished ones marked as ended.
fn followed(log: &[MoveStatus], view: &View, unix_ms: u64) -> Vec<MoveStatus> {
    let topology = &view.topology;
    let mut log = log.to_vec();
    for known in log.iter_mut().filter(|known| known.state.is_active()) {
        if topology.moves().any(|of| of.id == known.id) {
            continue;
        }
        let owner = known.slots.iter().next().and_then(|slot| topology.owner(slot));
        let group = |node| topology.group_of(node).map(|group| group.id);
        known.state = match owner.and_then(group) {
            owner if owner.is_some() && owner == group(known.target) => MoveState::Done,
            _ if known.message.is_empty() => MoveState::Cancelled,
            _ => MoveState::Failed,
        };
        if known.state == MoveState::Done {
            known.message.clear();
        }
        (known.updated_ms, known.ended_ms, known.unsent_bytes) = (unix_ms, unix_ms, 0);
    }
    for new in topology.moves() {
        let ends = topology.primary_of(new.from).zip(topology.primary_of(new.into));
        let Some((source, target)) = ends else { continue };
        if log.iter().any(|known| known.id == new.id) {
            continue;
        }
        let status = MoveStatus {
            id: new.id,
            slots: new.slots.clone(),
            source,
            target,
            state: MoveState::Waiting,
            message: String::new(),
            retries: 0,
            created_ms: unix_ms,
            updated_ms: unix_ms,
            ended_ms: 0,
            held_ms: 0,
            unsent_bytes: 0,
        };
        log.insert(0, status);
    }
    let mut ended = 0;
    log.retain(|known| {
        ended += usize::from(!known.state.is_active());
        known.state.is_active() || ended <= SHOWN_MAX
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
        let take = || Take::new(MoveId::new([1; 20]), 1, SlotId::new(5).into_iter().collect());
        let (one, other) = (take(), take());
        assert!(one.is_fed() && one.is_ready() && one.is_ready() && !one.flush() && !one.is_fed());
        assert!(other.flush() && other.flush() && !other.is_ready() && !other.is_fed());
    }
}

//! Makes a search in a cluster complete, or else fail: it sees each unchanged document once.
//!
//! The nodes are read at different times. So a key that moves may be missed or seen twice, and a
//! primary that was replaced may lack writes. Each node therefore appends its state to its
//! responses, and the search is repeated unless all of these hold:
//!
//! | the node | otherwise |
//! | --- | --- |
//! | has the coordinator's placement | a primary or the owner of a slot has changed |
//! | serves keys | it may have been replaced, or is not confirmed as primary yet |
//! | has the count of key moves that was known before the search | keys may have moved meanwhile |
//! | has no interrupted `MIGRATE` | keys may be on two nodes |
//!
//! A source counts a move while the keys are locked, which a search waits for, and a target counts
//! it before it restores them. So no clocks are compared. A node of an earlier release sends no
//! state, and is not checked.
//!
//! The *coordinator* is the node that the client has sent the search to. The *placement* is a
//! fingerprint of which primaries have the documents.

use std::{collections::BTreeMap, sync::Arc};

use crate::{
    core::{Core, metrics::stats::ClusterAvailability, search::remote::NodeState},
    origin::TurnTime,
    shared::cluster::ClusterView,
    topology::NodeId,
};

/// How long a search is repeated before it fails, in microseconds.
const RETRY_US_MAX: u64 = 5_000_000;
/// A repeated search pauses migrations for this many milliseconds, plus this multiple of its
/// longest attempt. The attempt that brings the request usually meets a running `MIGRATE`.
const PAUSE_MS_MIN: u64 = 10;
const PAUSE_PER_ATTEMPT: u64 = 4;

/// Which nodes have the documents, as far as a core knows.
#[derive(Debug, Default)]
pub(crate) struct DataPlacement {
    /// The node and the topology version that it was computed for.
    computed_for: Option<(NodeId, u64)>,
    /// The primaries that own or import slots.
    pub(super) primaries: Vec<NodeId>,
    /// Covers these primaries, their elections, and the slots that they have lost but still store
    /// keys of. `CLUSTER SETSLOT` rarely changes it.
    fingerprint: u64,
    /// The last count of key moves that each node has reported. It starts at 0.
    key_moves: Arc<BTreeMap<NodeId, u64>>,
}

impl DataPlacement {
    /// Follows a change of the topology.
    pub(crate) fn refresh(&mut self, view: &ClusterView) {
        let topology = &view.topology;
        let current = (view.me, topology.version());
        if self.computed_for.replace(current) == Some(current) {
            return;
        }
        let imports = |node: NodeId| {
            topology.key_migrations().any(|(_, migration)| {
                migration.migrating_to == Some(node)
                    || migration.importing.is_some_and(|(into, _)| into == node)
            })
        };
        (self.primaries, self.fingerprint) = (Vec::new(), 0);
        for group in topology.groups() {
            if topology.slots_of(group.primary).is_empty() && !imports(group.primary) {
                continue;
            }
            self.primaries.push(group.primary);
            let (hidden, since) = topology
                .leftover_slots_of(group.primary)
                .map_or((0, 0), |(slots, since)| (slots.len() as u64, since));
            for part in [group.primary.raft_id(), group.primary_epoch, hidden, since] {
                let mixed = (self.fingerprint ^ part).wrapping_mul(0x9e37_79b9_7f4a_7c15);
                self.fingerprint = mixed.rotate_left(31);
            }
        }
        Arc::make_mut(&mut self.key_moves).retain(|node, _| topology.node(*node).is_some());
    }
}

/// Why the results of an attempt may be incomplete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SearchConflict {
    NotServing,
    KeysMoved,
}

impl SearchConflict {
    /// The reply if the search is not repeated.
    pub(super) fn reply(self) -> Vec<u8> {
        match self {
            Self::NotServing => b"-CLUSTERDOWN The cluster is down\r\n".to_vec(),
            Self::KeysMoved => b"-TRYAGAIN Keys moved between nodes during the search\r\n".to_vec(),
        }
    }
}

impl NodeState {
    /// The state of this node, if it is in a cluster.
    pub(super) fn of(core: &Core) -> Option<Self> {
        let (view, is_serving) = core.cluster()?;
        let placement = &core.slot_view.as_ref()?.migrations.placement;
        let migrations = &core.shared.cluster.migrations;
        let is_migrating = |slot| view.migrates_to(slot).is_some();
        Some(Self {
            placement: placement.fingerprint,
            key_moves: migrations.key_moves.count(),
            is_serving: is_serving
                || core.config.cluster.reads_when_down
                || !placement.primaries.contains(&view.me),
            may_have_duplicates: migrations
                .key_migrations
                .interrupted()
                .into_iter()
                .any(is_migrating),
        })
    }
}

/// The attempts of one search.
#[derive(Clone, Copy, Debug)]
pub(super) struct SearchAttempts {
    /// After this time the search is not repeated, in monotonic microseconds.
    deadline_us: u64,
    /// For how long the next attempt pauses migrations.
    pub(super) pause_ms: u64,
}

impl SearchAttempts {
    /// For a search that starts now, and that may have a `TIMEOUT`.
    pub(super) fn new(timeout_ms: Option<u64>, now: TurnTime) -> Self {
        let limit_us = timeout_ms.map_or(u64::MAX, |ms| ms.saturating_mul(1000)).min(RETRY_US_MAX);
        Self { deadline_us: now.mono_us + limit_us, pause_ms: 0 }
    }
}

/// The check of one attempt.
#[derive(Debug)]
pub(super) struct ConsistencyCheck {
    /// The coordinator's node when the attempt started.
    own: NodeState,
    /// The counts of key moves that were known then.
    key_moves: Arc<BTreeMap<NodeId, u64>>,
    /// The shards of the coordinator's node are searched too.
    includes_own: bool,
    start_us: u64,
    pub(super) attempts: SearchAttempts,
    pub(super) conflict: Option<SearchConflict>,
}

impl ConsistencyCheck {
    /// Starts an attempt. `None` outside a cluster.
    pub(super) fn start(
        core: &Core,
        includes_own: bool,
        attempts: SearchAttempts,
        now: TurnTime,
    ) -> Option<Self> {
        let key_moves = Arc::clone(&core.slot_view.as_ref()?.migrations.placement.key_moves);
        core.shared.cluster.migrations.key_moves.pause(now.mono_us, 1000 * attempts.pause_ms);
        let own = NodeState::of(core)?;
        Some(Self { own, key_moves, includes_own, start_us: now.mono_us, attempts, conflict: None })
    }

    fn compare(&mut self, state: NodeState, known_moves: u64) {
        if !state.is_serving {
            self.conflict = Some(SearchConflict::NotServing);
        } else if state.placement != self.own.placement
            || state.key_moves != known_moves
            || state.may_have_duplicates
        {
            self.conflict.get_or_insert(SearchConflict::KeysMoved);
        }
    }

    /// Checks the nodes after a round of requests.
    pub(super) fn check_round(
        &mut self,
        core: &mut Core,
        others: impl Iterator<Item = (NodeId, NodeState)>,
        now: TurnTime,
    ) {
        core.update_cluster_view(now);
        if let Some(own) = NodeState::of(core).filter(|_| self.includes_own) {
            self.compare(own, self.own.key_moves);
        }
        let Some(slots) = &mut core.slot_view else { return };
        for (node, state) in others {
            let known = self.key_moves.get(&node).copied().unwrap_or(0);
            self.compare(state, known);
            if state.key_moves != known {
                Arc::make_mut(&mut slots.migrations.placement.key_moves)
                    .insert(node, state.key_moves);
            }
        }
    }

    /// The attempts for repeating the search after a conflict. `None` if it must fail.
    pub(super) fn retry(&self, core: &Core, now: TurnTime) -> Option<SearchAttempts> {
        let is_down = matches!(core.cluster_availability(), ClusterAvailability::Down)
            && !core.is_promotion_pending();
        let took_ms = now.mono_us.saturating_sub(self.start_us) / 1000;
        let pause_ms = self.attempts.pause_ms.max(PAUSE_MS_MIN + PAUSE_PER_ATTEMPT * took_ms);
        let is_over = is_down && self.conflict == Some(SearchConflict::NotServing)
            || now.mono_us >= self.attempts.deadline_us;
        (!is_over).then_some(SearchAttempts { pause_ms, ..self.attempts })
    }
}

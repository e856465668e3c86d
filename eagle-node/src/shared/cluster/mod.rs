//! The node's place in a cluster: its control plane publishes it, and cores, commands and metrics
//! read it.

pub mod migration;
pub mod pool_positions;
pub mod traffic;

use std::{
    collections::BTreeMap,
    convert::Infallible,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
};

use eagle_shard::slot::SlotBits;

use self::{
    migration::{Moves, Take},
    traffic::Traffic,
};
use super::published::Published;
use crate::topology::{NodeId, Proposal, Topology};

/// The published view of the cluster. [`Default`]: the node is in none.
#[derive(Debug)]
pub struct Cluster {
    view: Published<Option<Arc<View>>>,
    version: AtomicU64,
    /// Messages between the nodes.
    pub traffic: Arc<Traffic>,
    /// What this node asks of the control plane as the primary of its group.
    wish: Published<Option<Proposal>>,
    wish_bell: OnceLock<WishBell>,
    /// The epoch of the last election after which this node has found all replicas in sync.
    confirmed: AtomicU64,
    /// Slots that move as a whole.
    pub moves: Moves,
}

/// Wakes the control plane.
struct WishBell(Box<dyn Fn() + Send + Sync>);

impl std::fmt::Debug for WishBell {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str("WishBell")
    }
}

/// The cluster as this node sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct View {
    /// This node.
    pub me: NodeId,
    /// All members and the slots of each, as far as the log is applied here.
    pub topology: Arc<Topology>,
    /// The Raft group.
    pub raft: Raft,
    /// Links to the other nodes.
    pub links: BTreeMap<NodeId, NodeLink>,
}

/// The Raft group as this node sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Raft {
    /// The present term.
    pub term: u64,
    /// The leader, if this node has heard it lately, and has applied what was decided before that.
    /// A node without a leader does not know whether it still owns its slots.
    pub leader: Option<NodeId>,
    /// Members that vote.
    pub voters: Vec<NodeId>,
    /// The last entry that is committed, and the last that is applied here.
    pub committed: u64,
    /// See [`Self::committed`].
    pub applied: u64,
    /// When the node last asked the leader, and had an answer: it was the primary of its group
    /// then. Monotonic microseconds; 0: never.
    pub lease_us: u64,
    /// For how long from then on it may serve. `None`: half of its own `cluster-node-timeout`.
    pub lease_ms: Option<u64>,
    /// Whether the node's pools let it take its role.
    pub pools: PoolState,
}

/// What a node knows of its pools.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PoolState {
    /// They are what its group takes them for, or the group has no replicas.
    #[default]
    Current,
    /// They are not checked yet, or the group does not know the result.
    Unchecked,
    /// They lack acknowledged writes, and the node is the primary or the last in sync.
    Stale,
}

/// A link to another node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeLink {
    /// Whether it is open.
    pub is_up: bool,
    /// When the other node was last heard, Unix milliseconds; 0: never.
    pub heard_unix_ms: u64,
    /// Since when there is a link, Unix milliseconds.
    pub since_unix_ms: u64,
    /// Bytes that wait to be sent.
    pub unsent_bytes: u64,
    /// The other node has `cluster-replica-no-failover`.
    pub no_failover: bool,
    /// It reports a fault that would keep it from serving as a primary.
    pub is_unhealthy: bool,
}

impl NodeLink {
    /// Milliseconds in which a node that lives is heard several times.
    const SILENT_MS: u64 = 3_000;

    /// Whether the node was heard lately. A link leads to an address, which another node may have
    /// by now. A node that has just joined is given some time.
    #[must_use]
    pub fn is_heard(&self, unix_ms: u64) -> bool {
        let last_ms = if self.heard_unix_ms > 0 { self.heard_unix_ms } else { self.since_unix_ms };
        unix_ms.saturating_sub(last_ms) < Self::SILENT_MS
    }
}

impl Default for Cluster {
    fn default() -> Self {
        let (view, wish) = (Published::new(None), Published::new(None));
        let (version, confirmed) = (AtomicU64::new(0), AtomicU64::new(0));
        let (traffic, moves) = (Arc::default(), Moves::default());
        let wish_bell = OnceLock::new();
        Self { view, version, traffic, wish, wish_bell, confirmed, moves }
    }
}

impl Cluster {
    /// The present view; `None`: the node is in no cluster.
    #[must_use]
    pub fn view(&self) -> Option<Arc<View>> {
        self.view.load().clone()
    }

    /// Grows with each publication.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// The epoch of an election after which this node may serve.
    #[must_use]
    pub fn confirmed(&self) -> u64 {
        self.confirmed.load(Ordering::Acquire)
    }

    /// All nodes in sync have what this one had when it was elected at this epoch.
    pub fn confirm(&self, since: u64) {
        if self.confirmed.swap(since, Ordering::AcqRel) != since {
            // Cores look again.
            self.version.fetch_add(1, Ordering::AcqRel);
        }
    }

    /// Clients of these slots wait from now on, or with `None` no longer.
    pub fn hold(&self, slots: Option<&Arc<SlotBits>>) {
        self.moves.set_held(slots);
        self.version.fetch_add(1, Ordering::AcqRel);
    }

    /// Changes which keys may come from other nodes.
    pub fn change_takes(&self, change: impl Fn(&[Arc<Take>]) -> Vec<Arc<Take>>) {
        self.moves.set_takes(change);
        self.version.fetch_add(1, Ordering::AcqRel);
    }

    /// What this node asks of the control plane, until it is decided.
    #[must_use]
    pub fn wish(&self) -> Option<Proposal> {
        self.wish.load().clone()
    }

    /// Asks the control plane for something, or for nothing.
    pub fn ask(&self, wish: Option<&Proposal>) {
        let _: Result<(), Infallible> = self.wish.update(|_| Ok(wish.cloned()));
        if let Some(bell) = self.wish_bell.get().filter(|_| wish.is_some()) {
            (bell.0)();
        }
    }

    /// From now on this is called when the node asks for something.
    pub fn tell_of_wishes(&self, bell: impl Fn() + Send + Sync + 'static) {
        // A node has one control plane.
        let _ = self.wish_bell.set(WishBell(Box::new(bell)));
    }

    /// Replaces the view. Only the control plane calls it.
    pub fn publish(&self, view: View) {
        let view = Arc::new(view);
        let _: Result<(), Infallible> = self.view.update(|_| Ok(Some(view.clone())));
        self.version.fetch_add(1, Ordering::AcqRel);
    }
}

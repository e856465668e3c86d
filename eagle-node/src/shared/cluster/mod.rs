//! The node's view of its cluster. The control plane publishes it, and cores, commands and metrics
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

/// The published cluster state. [`Default`]: the node is not in a cluster.
#[derive(Debug)]
pub struct Cluster {
    view: Published<Option<Arc<View>>>,
    version: AtomicU64,
    /// Counters of the messages between nodes.
    pub traffic: Arc<Traffic>,
    /// This node's pending proposal to the control plane, as its group's primary.
    wish: Published<Option<Proposal>>,
    wish_bell: OnceLock<WishBell>,
    /// The epoch of the last election after which this node has confirmed that all its replicas are
    /// in sync.
    confirmed: AtomicU64,
    /// The state of atomic slot migrations.
    pub moves: Moves,
}

/// Wakes the control plane.
struct WishBell(Box<dyn Fn() + Send + Sync>);

impl std::fmt::Debug for WishBell {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str("ProposalWaker")
    }
}

/// The cluster as this node sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct View {
    /// This node.
    pub me: NodeId,
    /// All members and their slots, as of the log applied here.
    pub topology: Arc<Topology>,
    /// The Raft group.
    pub raft: Raft,
    /// Links to the other nodes.
    pub links: BTreeMap<NodeId, NodeLink>,
}

/// The Raft group as this node sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Raft {
    /// The current term.
    pub term: u64,
    /// The leader, if this node has heard from it recently and has applied all earlier decisions. A
    /// node without a leader does not know whether it still owns its slots.
    pub leader: Option<NodeId>,
    /// The voting members.
    pub voters: Vec<NodeId>,
    /// The last committed entry, and the last one applied here.
    pub committed: u64,
    /// See [`Self::committed`].
    pub applied: u64,
    /// When the node sent its last lease request that the leader granted, confirming it as its
    /// group's primary. In monotonic microseconds; 0 if never.
    pub lease_us: u64,
    /// The duration of that lease. `None`: half of its own `cluster-node-timeout`.
    pub lease_ms: Option<u64>,
    /// Whether the node's pools allow it to assume its role.
    pub pools: PoolState,
}

/// Whether a node's pools are up to date.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PoolState {
    /// They match what its group expects, or the group has no replicas.
    #[default]
    Current,
    /// They are not checked yet, or the group does not know the result.
    Unchecked,
    /// They lack acknowledged writes, and the node is the primary or the last in-sync member.
    Stale,
}

/// A link to another node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeLink {
    /// Whether it is open.
    pub is_up: bool,
    /// When the other node was last heard from, in Unix milliseconds; 0 if never.
    pub heard_unix_ms: u64,
    /// When the link was created, in Unix milliseconds.
    pub since_unix_ms: u64,
    /// Bytes that wait to be sent.
    pub unsent_bytes: u64,
    /// The other node has `cluster-replica-no-failover`.
    pub no_failover: bool,
    /// It reports a fault that would prevent it from serving as a primary.
    pub is_unhealthy: bool,
}

impl NodeLink {
    /// A live node is heard from several times within this many milliseconds.
    const SILENT_MS: u64 = 3_000;

    /// Whether the node was heard from recently. An open link is not enough, because another node
    /// may have taken over the address. A node that has just joined gets a grace period.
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
    /// The current view. `None` if the node is not in a cluster.
    #[must_use]
    pub fn view(&self) -> Option<Arc<View>> {
        self.view.load().clone()
    }

    /// Increases with each publication.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// The election epoch in which this node is confirmed to serve.
    #[must_use]
    pub fn confirmed(&self) -> u64 {
        self.confirmed.load(Ordering::Acquire)
    }

    /// Confirms that all in-sync replicas have reached the offset that this node had when it was
    /// elected at this epoch.
    pub fn confirm(&self, since: u64) {
        if self.confirmed.swap(since, Ordering::AcqRel) != since {
            // Make the cores refresh.
            self.version.fetch_add(1, Ordering::AcqRel);
        }
    }

    /// Freezes these slots, so that their clients wait. `None` releases them.
    pub fn hold(&self, slots: Option<&Arc<SlotBits>>) {
        self.moves.set_held(slots);
        self.version.fetch_add(1, Ordering::AcqRel);
    }

    /// Updates the list of incoming migrations.
    pub fn change_takes(&self, change: impl Fn(&[Arc<Take>]) -> Vec<Arc<Take>>) {
        self.moves.set_takes(change);
        self.version.fetch_add(1, Ordering::AcqRel);
    }

    /// This node's pending proposal to the control plane, until it is decided.
    #[must_use]
    pub fn wish(&self) -> Option<Proposal> {
        self.wish.load().clone()
    }

    /// Sets or clears the pending proposal.
    pub fn ask(&self, wish: Option<&Proposal>) {
        let _: Result<(), Infallible> = self.wish.update(|_| Ok(wish.cloned()));
        if let Some(bell) = self.wish_bell.get().filter(|_| wish.is_some()) {
            (bell.0)();
        }
    }

    /// Registers the callback that is invoked when the node makes a proposal.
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

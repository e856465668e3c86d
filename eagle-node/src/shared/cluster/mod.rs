//! The node's view of its cluster. The control plane (the thread that runs Raft) publishes it, and
//! cores, commands and metrics read it.
//!
//! A *group* is a primary with its replicas. The *in-sync* members of a group are those that have
//! all acknowledged writes. A primary serves only while it has a *lease*, a time-limited grant from
//! the Raft leader. An election is identified by its config *epoch*.

pub mod broadcast;
pub mod failover_group;
pub(crate) mod healing;
pub mod migration;
pub mod pool_positions;
pub mod traffic;

use std::{
    collections::BTreeMap,
    convert::Infallible,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU8, AtomicU64, Ordering},
    },
};

use eagle_shard::slot::SlotBits;

use self::{migration::SlotMigrations, traffic::BusTraffic};
use super::published::RcuCell;
use crate::topology::{NodeId, NodeKey, NodePublicKey, Topology, TopologyProposal};

/// How long a ReadIndex confirms the shared users, in microseconds from its request.
pub(crate) const USER_CONFIRMATION_US: u64 = 900_000;

/// The published cluster state. [`Default`]: the node is not in a cluster.
#[derive(Debug)]
pub struct ClusterState {
    view: RcuCell<Option<Arc<ClusterView>>>,
    version: AtomicU64,
    /// The node's private key.
    pub(crate) node_key: OnceLock<Arc<NodeKey>>,
    /// Counters of the messages between nodes.
    pub traffic: Arc<BusTraffic>,
    /// This node's pending proposal to the control plane, as its group's primary.
    proposal: RcuCell<Option<TopologyProposal>>,
    proposal_waker: OnceLock<Callback>,
    /// The epoch of the last election after which this node has confirmed that all its replicas are
    /// in sync.
    confirmed_epoch: AtomicU64,
    /// See [`Self::are_users_confirmed`].
    users_confirmed_until_us: AtomicU64,
    /// See [`Self::users_version`].
    users_version: AtomicU64,
    /// The state of atomic slot migrations.
    pub migrations: SlotMigrations,
    /// A [`failover_group::GroupService`].
    group_service: AtomicU8,
    /// Called after each publication of a view.
    observers: RcuCell<Vec<Arc<Callback>>>,
}

/// Wakes another thread.
struct Callback(Box<dyn Fn() + Send + Sync>);

impl std::fmt::Debug for Callback {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str("Callback")
    }
}

/// The cluster as this node sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterView {
    /// This node.
    pub me: NodeId,
    /// All members and their slots, as of the log applied here.
    pub topology: Arc<Topology>,
    /// The Raft group.
    pub raft: RaftStatus,
    /// Links to the other nodes.
    pub links: BTreeMap<NodeId, NodeLink>,
}

impl ClusterView {
    /// Whether this is a member's [`NodeKey::login_password`] for this node.
    pub(crate) fn accepts_node_login(&self, password: &[u8]) -> bool {
        NodeKey::is_login_password(password, self.me, |node| self.public_key_of(node))
    }

    pub(crate) fn public_key_of(&self, node: NodeId) -> Option<&NodePublicKey> {
        self.topology.public_key_of(node).or_else(|| self.links.get(&node)?.public_key.as_ref())
    }

    /// See [`Topology::is_fault_tolerant`].
    pub(crate) fn is_fault_tolerant(&self) -> bool {
        let is_up = |node| self.links.get(&node).is_none_or(|link| link.is_up);
        self.topology.is_fault_tolerant(&self.raft.voters, &is_up)
    }
}

/// The Raft group as this node sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RaftStatus {
    /// The ID of the cluster. A restored cluster has a new one.
    pub cluster_id: u64,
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
    pub lease_requested_us: u64,
    /// The duration of that lease. `None`: half of its own `cluster-node-timeout`.
    pub lease_duration_ms: Option<u64>,
    /// Whether the node's pools (the shards' log files) allow it to assume its role.
    pub pool_state: PoolState,
    /// Why this node of a failover group serves nothing, if another node has other data.
    pub group_conflict: Option<String>,
    /// This node was restored with slots that were migrating key by key, and are not open yet.
    pub is_reopening_slots: bool,
    /// What its membership still lacks, so that no other node should be stopped yet.
    pub membership_wait: Option<MembershipWait>,
}

impl RaftStatus {
    /// The duration of this node's lease in microseconds, given its `cluster-node-timeout`.
    pub(crate) fn lease_us(&self, timeout_ms: u64) -> u64 {
        self.lease_duration_ms.unwrap_or(timeout_ms / 2).saturating_mul(1000)
    }
}

/// What a member waits for before the cluster can rely on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MembershipWait {
    /// The leader lacks its current addresses or settings.
    Announcement,
    /// The lost node that had its address is still a member.
    Predecessor,
    /// It should vote, and does not yet.
    Vote,
}

/// Whether a node's pools are up to date.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PoolState {
    /// They match what its group expects, or the group has no replicas.
    #[default]
    Current,
    /// They are not checked yet, or the group does not know the result.
    Unchecked,
    /// The node is the only voter, and no other node has told it how recent they should be.
    Unconfirmed,
    /// They lack acknowledged writes, and the node is the primary or the last in-sync member.
    Stale,
}

/// A link to another node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeLink {
    /// Whether it is open.
    pub is_up: bool,
    /// When the other node was last heard from, in Unix milliseconds; 0 if never.
    pub last_seen_unix_ms: u64,
    /// When the link was created, in Unix milliseconds.
    pub since_unix_ms: u64,
    /// Bytes that wait to be sent.
    pub unsent_bytes: u64,
    /// The other node has `cluster-replica-no-failover`.
    pub no_failover: bool,
    /// It reports a fault that would prevent it from serving as a primary.
    pub is_unhealthy: bool,
    /// It has lost its unsynced writes, and is only elected if all in-sync nodes have.
    pub has_lost_writes: bool,
    /// Its replication offset at its last heartbeat, if its group has replicas.
    pub replication_offset: u64,
    /// The key that it uses on the cluster port, while the topology has none for it.
    pub public_key: Option<NodePublicKey>,
}

impl NodeLink {
    /// A live node is heard from several times within this many milliseconds.
    const SILENCE_MS_MAX: u64 = 3_000;

    /// Whether the node may replace a damaged primary, if it is in sync and healthy.
    pub(crate) fn may_take_over(&self) -> bool {
        self.is_up && !self.no_failover && !self.has_lost_writes
    }

    /// Whether the node was heard from recently. An open link is not enough, because another node
    /// may have taken over the address. A node that has just joined gets a grace period.
    #[must_use]
    pub fn is_alive(&self, unix_ms: u64) -> bool {
        let last_ms =
            if self.last_seen_unix_ms > 0 { self.last_seen_unix_ms } else { self.since_unix_ms };
        unix_ms.saturating_sub(last_ms) < Self::SILENCE_MS_MAX
    }
}

impl Default for ClusterState {
    fn default() -> Self {
        let (view, proposal) = (RcuCell::new(None), RcuCell::new(None));
        let (version, confirmed_epoch) = (AtomicU64::new(0), AtomicU64::new(0));
        let (traffic, migrations) = (Arc::default(), SlotMigrations::default());
        let proposal_waker = OnceLock::new();
        Self {
            view,
            version,
            node_key: OnceLock::new(),
            traffic,
            proposal,
            proposal_waker,
            confirmed_epoch,
            users_confirmed_until_us: AtomicU64::new(u64::MAX),
            users_version: AtomicU64::new(0),
            migrations,
            group_service: AtomicU8::new(0),
            observers: RcuCell::new(Vec::new()),
        }
    }
}

impl ClusterState {
    /// Whether the configuration has each change of the shared users that may have been
    /// acknowledged by this monotonic time. Users that are not shared are always confirmed.
    pub(crate) fn are_users_confirmed(&self, now_us: u64) -> bool {
        now_us < self.users_confirmed_until_us.load(Ordering::Acquire)
    }

    pub(crate) fn confirm_users_until(&self, until_us: u64) {
        self.users_confirmed_until_us.store(until_us, Ordering::Release);
    }

    /// The version of the shared users that the configuration has. 0 if there are none.
    pub(crate) fn users_version(&self) -> u64 {
        self.users_version.load(Ordering::Acquire)
    }

    pub(crate) fn set_users_version(&self, version: u64) {
        self.users_version.store(version, Ordering::Release);
    }

    /// The current view. `None` if the node is not in a cluster.
    #[must_use]
    pub fn view(&self) -> Option<Arc<ClusterView>> {
        self.view.load().clone()
    }

    /// The password with which this node logs in to another member's client port. `None` if that
    /// one may run 0.4.0.
    pub(crate) fn login_password(&self, target: NodeId) -> Option<String> {
        let (view, key) = (self.view()?, self.node_key.get()?);
        view.public_key_of(target).map(|_| key.login_password(view.me, target))
    }

    /// Increases with each publication.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// The election epoch in which this node is confirmed to serve.
    #[must_use]
    pub fn confirmed_epoch(&self) -> u64 {
        self.confirmed_epoch.load(Ordering::Acquire)
    }

    /// Confirms that all in-sync replicas have reached the offset that this node had when it was
    /// elected at this epoch.
    pub fn confirm_election(&self, epoch: u64) {
        if self.confirmed_epoch.swap(epoch, Ordering::AcqRel) != epoch {
            // Make the cores refresh.
            self.version.fetch_add(1, Ordering::AcqRel);
        }
    }

    /// Freezes these slots, so that their clients wait. `None` releases them.
    pub fn freeze_slots(&self, slots: Option<&Arc<SlotBits>>) {
        self.migrations.set_frozen(slots);
        self.version.fetch_add(1, Ordering::AcqRel);
    }

    /// This node's pending proposal to the control plane, until it is decided.
    #[must_use]
    pub fn proposal(&self) -> Option<TopologyProposal> {
        self.proposal.load().clone()
    }

    /// Sets or clears the pending proposal.
    pub fn propose(&self, proposal: Option<&TopologyProposal>) {
        let _: Result<(), Infallible> = self.proposal.update(|_| Ok(proposal.cloned()));
        if let Some(waker) = self.proposal_waker.get().filter(|_| proposal.is_some()) {
            (waker.0)();
        }
    }

    /// Registers the callback that is invoked when the node makes a proposal.
    pub fn set_proposal_waker(&self, waker: impl Fn() + Send + Sync + 'static) {
        // A node has one control plane.
        let _ = self.proposal_waker.set(Callback(Box::new(waker)));
    }

    /// Replaces the view. Only the control plane calls it.
    pub fn publish(&self, view: ClusterView) {
        self.migrations.freeze_inherited(&view);
        let view = Arc::new(view);
        let _: Result<(), Infallible> = self.view.update(|_| Ok(Some(view.clone())));
        self.version.fetch_add(1, Ordering::AcqRel);
        let observers = self.observers.load().clone();
        observers.iter().for_each(|observer| (observer.0)());
    }

    /// Registers a callback that the control plane invokes after each new view. It must not block.
    pub fn on_change(&self, callback: impl Fn() + Send + Sync + 'static) {
        let observer = Arc::new(Callback(Box::new(callback)));
        let with_new = |all: &Vec<_>| Ok(all.iter().chain([&observer]).cloned().collect());
        let _: Result<(), Infallible> = self.observers.update(with_new);
    }
}

//! A node's control plane: its Raft member, its pending proposals, and its state while it joins or
//! leaves a cluster ([`crate::cluster::membership`]).
//!
//! ```text
//!   client proposals ─────▶ ┌─────────┐ ─▶ ready: Raft messages and a write ─▶ persisted
//!   peer requests ────────▶ │ control │ ─▶ actions: requests to peers, and responses
//!   Raft messages, ticks ─▶ └─ plane ─┘ ─▶ view: published to the cores
//! ```
//!
//! The *host* is the code that drives this state machine: the cluster thread, or the simulator. It
//! processes ready batches (pending I/O, as in raft-rs) one at a time, then takes the actions. It
//! publishes the view before it tells a client that its change was applied.
//!
//! The *topology* is the state that Raft replicates: nodes, slots and roles. A *group* is a primary
//! with its replicas. A node's *incarnation* is an ID of its data that changes whenever
//! acknowledged writes may be lost. A *lease* is a primary's time-limited right to serve. A *tick*
//! is 100 ms.

mod announcement;
mod peers;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    net::IpAddr,
    sync::{Arc, Weak},
};

use super::{
    failover::{election::ElectionState, log_check::LogCheck, pool_check::PoolCheck},
    formation::GroupFormation,
    raft::{
        log::{LogWrite, PersistedLog},
        member::{RaftMember, RaftTuning},
        message,
        routing::RouteTable,
    },
    replacement::ReplacementState,
};
use crate::{
    cluster::{
        ClusterChangeError,
        membership::{JoinState, RequestPurpose},
        messages::{ClusterRequest, ClusterResponse, ClusterStatus, NodeAddress, NodeIdentity},
    },
    core::jobs::ClusterChange,
    release::FeatureVersion,
    shared::cluster::{ClusterView, PoolState, RaftStatus},
    topology::{
        GroupId, NodeEndpoints, NodeId, SlotSet, Topology, TopologyEntry, TopologyNode,
        TopologyProposal,
    },
};

/// Ticks until a proposal is retried.
const RETRY_TICKS: u64 = 5;
/// Maximum number of Raft messages remembered per tick for deduplication.
const SEEN_MESSAGES_MAX: usize = 4096;
/// Ticks after which an undecided proposal times out.
pub(super) const PROPOSAL_TIMEOUT_TICKS: u64 = 80;

/// The reason why a cloned node stops when it starts at another address.
const CLONED_LOG_REASON: &str = "its log is an old copy, and is of a node at another address. If that node \
     is gone, run 'eagle-node cluster transfer' at another node, and start this one again";

/// Identifies a waiting client or node. The host chooses it.
pub type WaiterId = u64;

/// A client or another node that waits for the result of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProposalWaiter {
    /// A client, with the version of the shared users that have permitted its change.
    Client(WaiterId, Option<u64>),
    /// Another node, or `eagle-node cluster`.
    Peer(WaiterId),
    /// Another node that is joining.
    JoiningPeer(WaiterId),
    /// No one waits: the node made the proposal itself.
    Nobody,
}

/// An action for the host, in addition to the ready batches.
#[derive(Clone, Debug, PartialEq)]
#[expect(clippy::large_enum_variant, reason = "the host performs each at once")]
pub enum ControlAction {
    /// Send a request to another node. The host calls [`ControlPlane::on_response`] with its ID.
    SendRequest {
        /// The request ID.
        request_id: u64,
        /// The receiver.
        address: NodeAddress,
        /// The request.
        request: ClusterRequest,
    },
    /// Respond to a request.
    Respond(WaiterId, ClusterResponse),
    /// Hand the node's group over to this replica, and respond with the result.
    HandOver(WaiterId, NodeId),
    /// Forward another member's Raft message to its receiver.
    Forward(NodeAddress, Vec<u8>),
    /// Reply to a client: its change was applied, or failed with this error.
    ReplyToClient(WaiterId, Result<(), String>),
}

/// The reason why a request got no response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RpcError {
    /// The request may have arrived.
    pub may_have_arrived: bool,
    /// A node runs there, but the two have failed to authenticate.
    pub is_denied: bool,
    /// A human-readable reason.
    pub reason: String,
}

/// A change to the node's persistent state.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StateWrite {
    /// Replaces the node's identity.
    pub identity: Option<NodeIdentity>,
    /// Replaces the whole log, because the node starts in another cluster.
    pub new_log: Option<PersistedLog>,
    /// A change to the log.
    pub log: LogWrite,
}

/// The I/O that the host must perform before the control plane continues.
#[derive(Debug, Default, PartialEq)]
pub struct ControlReady {
    /// Encoded Raft messages for other nodes.
    pub messages: Vec<(NodeAddress, Vec<u8>)>,
    /// Must be on disk before [`ControlPlane::on_persisted`] is called.
    pub write: StateWrite,
}

/// The local node's addresses and incarnation, as far as it knows them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalNode {
    /// Identifies the node's data. See [`TopologyNode::incarnation`].
    pub incarnation: u64,
    /// The node's addresses.
    pub addresses: NodeEndpoints,
    /// No host is configured: the node learns it from connections with other nodes.
    pub learns_host: bool,
    /// The feature version of a cluster that the node bootstraps.
    pub feature_version: FeatureVersion,
}

#[derive(Debug)]
pub(super) struct PendingProposal {
    pub(super) waiter: ProposalWaiter,
    proposal: TopologyProposal,
    retry_at: u64,
    deadline: u64,
}

/// A pending write that comes from the control plane itself, not from Raft.
#[derive(Debug)]
pub(super) struct LocalWrite {
    pub(super) write: StateWrite,
    /// Notified once the write is durable.
    pub(super) waiter: Option<ProposalWaiter>,
}

/// The control plane of a node, as a state machine.
#[derive(Debug)]
pub struct ControlPlane {
    pub(super) identity: NodeIdentity,
    pub(super) local_node: LocalNode,
    pub(super) raft_member: RaftMember,
    pub(super) tuning: RaftTuning,
    /// The last known address of each member. Includes members that were forgotten and do not know
    /// it yet, and members that joined or moved after the last entry applied here.
    addresses: BTreeMap<u64, NodeAddress>,
    /// The addresses last seen in the topology.
    topology_addresses: BTreeMap<u64, NodeAddress>,
    /// That topology. While this reference exists, a change moves it to a new allocation.
    addressed_topology: Weak<Topology>,
    /// The Raft IDs of its other nodes, in ascending order.
    other_members: Vec<u64>,
    /// Which members are only reachable through another one.
    routes: RouteTable,
    /// Checksums of the Raft messages received since the last tick.
    seen_messages: BTreeSet<u32>,
    pub(super) pending_proposals: Vec<PendingProposal>,
    pub(super) local_writes: VecDeque<LocalWrite>,
    is_local_write_in_flight: bool,
    pub(super) join_state: JoinState,
    pub(super) outstanding_requests: BTreeMap<u64, RequestPurpose>,
    /// Nodes that a client has invited into the cluster, each with the waiter and its deadline
    /// tick.
    pub(super) pending_invitations: Vec<(ProposalWaiter, NodeId, u64)>,
    pub(super) seed_nodes: Vec<NodeAddress>,
    /// Request IDs of other nodes' join proposals: those proposed here since startup, and those
    /// that never will be.
    pub(super) accepted_joins: VecDeque<u128>,
    pub(super) rejected_joins: VecDeque<u128>,
    pub(super) now_tick: u64,
    /// The last tick at which there was a leader.
    last_leader_tick: u64,
    /// The IP address at which other nodes reach this one, and whether it was learned since
    /// startup.
    pub(super) learned_host: String,
    has_learned_host: bool,
    /// A write has failed, so the state on disk is unknown until a restart.
    is_stopped: bool,
    pub(super) rng: fastrand::Rng,
    /// Chooses new primaries for groups, while this node is the Raft leader.
    pub(super) elections: ElectionState,
    /// The startup check of whether the node's *pools* (the shards' log files) are stale.
    pub(super) pool_check: PoolCheck,
    /// The same for its Raft log.
    pub(super) log_check: LogCheck,
    /// The state of replacing a *predecessor*: a lost member that had this node's address.
    pub(super) replacement: ReplacementState,
    /// The progress towards a role in a failover group.
    pub(super) formation: GroupFormation,
    pub(super) actions: Vec<ControlAction>,
    last_request_id: u64,
    /// The Raft term in which its last announcement was applied.
    announced_term: u64,
}

/// Bootstraps a new node: returns its identity and the log of its single-node cluster.
#[must_use]
pub fn bootstrap(
    id: Option<NodeId>,
    local: &LocalNode,
    rng: &mut fastrand::Rng,
) -> (NodeIdentity, PersistedLog) {
    let id = id.unwrap_or_else(|| NodeId::new(std::array::from_fn(|_| rng.u8(..))));
    let node =
        TopologyNode { id, incarnation: local.incarnation, addresses: local.addresses.clone() };
    let group = GroupId::new(std::array::from_fn(|_| rng.u8(..)));
    let entry = TopologyEntry::node_join(node, group, SlotSet::default());
    let mut topology = Topology::new(local.feature_version);
    topology
        .apply(&TopologyProposal { request_id: rng.u128(..), entry })
        .expect("the first node joins");
    let identity = NodeIdentity::of_founder(id, rng.u64(1..));
    (identity, PersistedLog::bootstrapped(id.raft_id(), &topology))
}

pub(super) fn bus_address_of(node: &TopologyNode) -> NodeAddress {
    NodeAddress { host: node.addresses.host.clone(), port: node.addresses.bus_port }
}

/// The node's host as recorded in the topology. Empty if the node does not learn its host.
pub(super) fn learned_host_of(topology: &Topology, me: NodeId, local: &LocalNode) -> String {
    let known = topology.node(me).filter(|_| local.learns_host);
    known.map(|node| node.addresses.host.clone()).unwrap_or_default()
}

impl ControlPlane {
    /// Resumes a node from its persistent state. If it is alone, it looks for its cluster at the
    /// `seed_nodes` addresses. `seed` must differ at each start, because request IDs are derived
    /// from it.
    ///
    /// # Errors
    /// The persistent state is unusable.
    pub fn new(
        identity: NodeIdentity,
        persisted: PersistedLog,
        local: LocalNode,
        tuning: RaftTuning,
        seed_nodes: &[NodeAddress],
        seed: u64,
    ) -> Result<Self, String> {
        let mut rng = fastrand::Rng::with_seed(seed);
        let raft_member =
            RaftMember::new(identity.id.raft_id(), persisted, tuning.clone(), rng.u64(..))
                .map_err(|error| error.to_string())?;
        let join_state = match identity.pending_join {
            Some(_) => JoinState::Joining {
                waiter: ProposalWaiter::Nobody,
                started_at: 0,
                retry_at: 0,
                may_be_admitted: true,
            },
            None => JoinState::Settled,
        };
        let is_single_node = raft_member.topology().nodes().count() == 1;
        let learned_host = learned_host_of(raft_member.topology(), identity.id, &local);
        let last_request_id = rng.u64(..) >> 1;
        Ok(Self {
            identity,
            local_node: local,
            raft_member,
            tuning,
            addresses: BTreeMap::new(),
            topology_addresses: BTreeMap::new(),
            addressed_topology: Weak::new(),
            other_members: Vec::new(),
            routes: RouteTable::default(),
            seen_messages: BTreeSet::new(),
            pending_proposals: Vec::new(),
            local_writes: VecDeque::new(),
            is_local_write_in_flight: false,
            accepted_joins: VecDeque::new(),
            rejected_joins: VecDeque::new(),
            join_state,
            outstanding_requests: BTreeMap::new(),
            pending_invitations: Vec::new(),
            seed_nodes: if is_single_node { seed_nodes.to_vec() } else { Vec::new() },
            now_tick: 0,
            last_leader_tick: 0,
            learned_host,
            has_learned_host: false,
            is_stopped: false,
            rng,
            elections: ElectionState::default(),
            pool_check: PoolCheck::default(),
            log_check: LogCheck::default(),
            replacement: ReplacementState::default(),
            formation: GroupFormation::default(),
            actions: Vec::new(),
            last_request_id,
            announced_term: 0,
        })
    }

    /// Advances time by one tick.
    pub fn tick(&mut self) {
        if self.is_stopped {
            return;
        }
        self.now_tick += 1;
        self.seen_messages.clear();
        self.check_log();
        self.raft_member.tick();
        if self.raft_member.leader().is_some() {
            self.last_leader_tick = self.now_tick;
        }
        let now = self.now_tick;
        let (expired, waiting) = std::mem::take(&mut self.pending_proposals)
            .into_iter()
            .partition(|request| request.deadline <= now);
        self.pending_proposals = waiting;
        let expired: Vec<PendingProposal> = expired;
        for request in expired {
            self.notify_waiter(request.waiter, Err(ClusterChangeError::Undecided));
        }
        self.run_elections();
        self.retry_proposals();
        self.announce_changes();
        self.replace_predecessor();
        self.return_to_former_group();
        self.form_group();
        self.advance_join_state();
    }

    /// Drops the matching proposals, so that they are not retried.
    pub(super) fn cancel_proposals(&mut self, matches_id: impl Fn(u128) -> bool) {
        self.pending_proposals.retain(|known| !matches_id(known.proposal.request_id));
    }

    /// Handles a Raft message received from `node`, which is reachable at `from`. Its author or its
    /// receiver may be another member.
    pub fn on_raft_message(&mut self, cluster: u64, node: NodeId, from: NodeAddress, bytes: &[u8]) {
        if cluster != self.identity.cluster {
            return;
        }
        let Some(message) = message::decode(bytes) else { return };
        let (author, sender) = (message.from, node.raft_id());
        self.refresh_addresses();
        if message.to != self.raft_member.id() {
            // This node gets its own messages if it has taken over the receiver's address.
            if author == sender
                && node != self.identity.id
                && let Some(to) = self.addresses.get(&message.to)
            {
                self.actions.push(ControlAction::Forward(to.clone(), bytes.to_vec()));
            }
            return;
        }
        let forwarder = (author != sender).then_some(sender);
        if forwarder.is_none() {
            // A forwarded message comes from the forwarder's address.
            self.addresses.insert(author, from);
        }
        if let Some(author_id) = self.topology().node_by_raft_id(author).map(|node| node.id) {
            self.elections.record_last_heard(author_id, self.now_tick);
        }
        self.routes.record_message(
            author,
            forwarder,
            message::is_response(&message),
            self.now_tick,
        );
        // A message sent over two routes arrives twice. If both copies were answered over two
        // routes, and the leader reacted to each response, a busy cluster would do nothing else.
        if self.seen_messages.len() < SEEN_MESSAGES_MAX
            && !self.seen_messages.insert(crc32fast::hash(bytes))
        {
            return;
        }
        if self.raft_member.has_lost_entries(&message) && !self.is_at_known_address() {
            return self.raft_member.stop(CLONED_LOG_REASON);
        }
        self.raft_member.step(message);
    }

    /// Records that `node` is alive at this address. A learner sends no Raft message until it hears
    /// from the leader, so this is how it is found after a move.
    pub fn on_peer_alive(&mut self, cluster: u64, node: NodeId, address: NodeAddress) {
        self.check_for_predecessor(cluster, node, &address);
        if cluster == self.identity.cluster {
            self.refresh_addresses();
            self.addresses.insert(node.raft_id(), address);
            self.log_check.record_running(node);
        }
    }

    /// Submits a client's change. With `users_version`, its proposals are rejected once the shared
    /// users have another version.
    pub fn submit_change(
        &mut self,
        waiter_id: WaiterId,
        change: ClusterChange,
        users_version: Option<u64>,
    ) {
        let waiter = ProposalWaiter::Client(waiter_id, users_version);
        if self.is_stopped {
            return self.notify_waiter(waiter, Err(self.stopped_error()));
        }
        match change {
            ClusterChange::Propose(TopologyEntry::ElectPrimary { is_forced: true, .. })
                if self.lacks_confirmation() || self.is_fallback_candidate() =>
            {
                self.start_takeover(waiter);
            }
            ClusterChange::Propose(entry) => {
                self.accept_state_for(&entry);
                self.accept_old_log_for(&entry);
                let proposal = self.new_proposal(entry);
                self.submit_proposal(waiter, proposal);
            }
            ClusterChange::Meet { host, bus_port, .. } => {
                self.start_meet(waiter, NodeAddress { host, port: bus_port });
            }
            ClusterChange::Reset { is_hard } => self.start_leave(waiter, is_hard),
            ClusterChange::Handover => self.request_handover(waiter, self.identity.id),
            ClusterChange::GroupFailover => self.request_group_failover(waiter),
        }
    }

    /// Proposes a change on the node's own behalf, unless it is pending or decided.
    pub fn propose_once(&mut self, proposal: &TopologyProposal) {
        let request = proposal.request_id;
        let is_pending =
            self.pending_proposals.iter().any(|known| known.proposal.request_id == request);
        if !self.is_stopped && !is_pending && !self.topology().has_decided(request) {
            self.submit_proposal(ProposalWaiter::Nobody, proposal.clone());
        }
    }

    /// The next ready batch, if there is anything to do.
    pub fn next_ready(&mut self) -> Option<ControlReady> {
        if self.is_stopped {
            return None;
        }
        if let Some(local_write) = self.local_writes.front() {
            self.is_local_write_in_flight = true;
            return Some(ControlReady {
                write: local_write.write.clone(),
                ..ControlReady::default()
            });
        }
        let ready = self.raft_member.next_ready()?;
        let write = StateWrite { log: ready.write, ..StateWrite::default() };
        Some(ControlReady { messages: self.route_messages(ready.messages), write })
    }

    /// Records how long a write has taken that was not empty. A slow leader hands over.
    pub fn record_write_time(&mut self, elapsed_ms: u64) {
        self.raft_member.record_write_time(elapsed_ms);
    }

    /// Called when the last batch's write is durable. Returns the messages to send.
    pub fn on_persisted(&mut self) -> Vec<(NodeAddress, Vec<u8>)> {
        if std::mem::take(&mut self.is_local_write_in_flight) {
            let local_write = self.local_writes.pop_front().expect("it was written");
            self.on_local_write_persisted(local_write);
            return Vec::new();
        }
        let elected_at = self.elected_epoch();
        let outcome = self.raft_member.on_persisted();
        if self.elected_epoch().is_some_and(|since| Some(since) != elected_at) {
            // A new primary serves only once it has a lease.
            self.raft_member.request_lease();
        }
        for (request, result) in outcome.applied {
            let index = self
                .pending_proposals
                .iter()
                .position(|waiting| waiting.proposal.request_id == request);
            if let Some(index) = index {
                let PendingProposal { waiter, proposal, .. } = self.pending_proposals.remove(index);
                if result.is_ok() && announcement::is_announcement(&proposal.entry) {
                    self.announced_term = self.raft_member.term();
                }
                self.notify_waiter(waiter, result.map_err(ClusterChangeError::Topology));
            }
        }
        self.resolve_invitations();
        self.route_messages(outcome.messages)
    }

    /// Called when the last batch's write has failed, so the state on disk is unknown until a
    /// restart. The node stops taking part in Raft. Pending changes may still be applied.
    pub fn stop(&mut self, reason: &str) {
        self.is_stopped = true;
        self.raft_member.stop(reason);
        let local_write = std::mem::take(&mut self.local_writes)
            .into_iter()
            .filter_map(|local_write| local_write.waiter);
        let requests =
            std::mem::take(&mut self.pending_proposals).into_iter().map(|request| request.waiter);
        let invited =
            std::mem::take(&mut self.pending_invitations).into_iter().map(|(waiter, ..)| waiter);
        let waiters: Vec<ProposalWaiter> = local_write
            .chain(requests)
            .chain(invited)
            .chain(self.join_state.take_waiter())
            .chain(self.log_check.takeover.take())
            .collect();
        for waiter in waiters {
            self.notify_waiter(waiter, Err(ClusterChangeError::Undecided));
        }
    }

    /// The error for requests to a stopped node.
    pub(super) fn stopped_error(&self) -> ClusterChangeError {
        ClusterChangeError::Stopped(self.raft_member.stop_reason().unwrap_or_default().to_owned())
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.is_stopped
    }

    /// Takes the pending actions.
    pub fn take_actions(&mut self) -> Vec<ControlAction> {
        std::mem::take(&mut self.actions)
    }

    /// The cluster as this node sees it, without link states.
    #[must_use]
    pub fn view(&self) -> ClusterView {
        let topology = Arc::clone(self.topology());
        let to_node_id = |id: &u64| topology.node_by_raft_id(*id).map(|node| node.id);
        let pool_state = self.pool_state();
        let raft = RaftStatus {
            cluster_id: self.cluster_id(),
            term: self.raft_member.term(),
            leader: self
                .raft_member
                .leader()
                .filter(|_| self.raft_member.is_caught_up() && pool_state == PoolState::Current)
                // Any role outside its former group would make it delete that group's data.
                .filter(|_| self.identity.former_group.is_none())
                .as_ref()
                .and_then(to_node_id),
            voters: self.raft_member.conf_state().voters.iter().filter_map(to_node_id).collect(),
            committed: self.raft_member.committed(),
            applied: self.raft_member.applied_index(),
            lease_requested_us: 0,
            lease_duration_ms: self.lease_ms(),
            pool_state,
            group_conflict: self.formation.conflict.clone(),
            is_reopening_slots: false,
            membership_wait: self.membership_wait(),
        };
        ClusterView { me: self.identity.id, topology, raft, links: BTreeMap::new() }
    }

    /// Records a local address seen on an incoming or outgoing connection with another node.
    pub fn observe_local_address(&mut self, address: IpAddr) {
        let known: Option<IpAddr> = self.learned_host.parse().ok();
        let is_better = match known {
            None => true,
            Some(known) => {
                !address.is_loopback() && (known.is_loopback() || !self.has_learned_host)
            }
        };
        if is_better {
            self.learned_host = address.to_string();
            self.has_learned_host = true;
        }
    }

    /// Updates the node's addresses after a configuration change. Its incarnation and key stay.
    pub fn set_local_node(&mut self, mut local: LocalNode) {
        local.addresses.public_key = self.local_node.addresses.public_key.take();
        self.local_node = LocalNode { incarnation: self.local_node.incarnation, ..local };
    }

    /// The node's cluster bus address. The host is empty until the node knows it.
    #[must_use]
    pub fn bus_address(&self) -> NodeAddress {
        bus_address_of(&self.own_node())
    }

    /// The sender's address in this node's frames. A host that was learned before the start may be
    /// another node's by now. It is left out, and the receiver uses the connection's source.
    pub(crate) fn sender_address(&self) -> NodeAddress {
        let mut address = self.bus_address();
        let is_loopback = address.host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        if self.local_node.learns_host && !self.has_learned_host && !is_loopback {
            address.host.clear();
        }
        address
    }

    /// The node's ID.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.identity.id
    }

    /// The cluster's ID.
    #[must_use]
    pub fn cluster_id(&self) -> u64 {
        self.identity.cluster
    }

    /// The node's Raft member.
    #[must_use]
    pub fn raft_member(&self) -> &RaftMember {
        &self.raft_member
    }

    /// Transfers Raft leadership, if this node is the leader. Returns false if no other node could
    /// lead.
    pub fn transfer_leadership(&mut self, to: Option<NodeId>) -> bool {
        self.raft_member.transfer_leadership(to.map(NodeId::raft_id))
    }

    /// The current topology.
    #[must_use]
    pub fn topology(&self) -> &Arc<Topology> {
        self.raft_member.topology()
    }

    pub(super) fn status(&self) -> ClusterStatus {
        let ClusterView { me, topology, raft, .. } = self.view();
        let RaftStatus { term, leader, voters, committed, applied, .. } = raft;
        let stop_reason = self.raft_member.stop_reason().map(str::to_owned);
        // The host fills in the link states.
        let (node, unreachable) = (me, BTreeMap::new());
        let stale_reason = self.stale_reason().or(raft.group_conflict);
        ClusterStatus {
            node,
            leader,
            term,
            committed,
            applied,
            voters,
            stop_reason,
            stale_reason,
            unreachable,
            topology,
        }
    }

    /// Whether the node is a single-node cluster, with no former member left in the Raft group.
    pub(crate) fn is_single_node(&self) -> bool {
        let conf = self.raft_member.conf_state();
        let others = [&conf.learners, &conf.voters_outgoing].iter().any(|ids| !ids.is_empty());
        self.topology().nodes().count() == 1
            && conf.voters == [self.identity.id.raft_id()]
            && !others
    }

    /// Ticks since there last was a leader.
    pub(super) fn leaderless_ticks(&self) -> u64 {
        self.now_tick - self.last_leader_tick
    }

    /// The node's addresses, including the learned host.
    pub(super) fn local_node(&self) -> LocalNode {
        let mut local = self.local_node.clone();
        local.feature_version = self.topology().feature_version();
        local.addresses.limit_to(local.feature_version);
        if local.learns_host {
            local.addresses.host.clone_from(&self.learned_host);
        }
        local
    }

    pub(crate) fn own_node(&self) -> TopologyNode {
        let LocalNode { incarnation, addresses, .. } = self.local_node();
        TopologyNode { id: self.identity.id, incarnation, addresses }
    }

    pub(super) fn new_proposal(&mut self, entry: TopologyEntry) -> TopologyProposal {
        TopologyProposal { request_id: self.rng.u128(..), entry }
    }

    /// Proposes a change repeatedly until it is applied or times out.
    pub(super) fn submit_proposal(
        &mut self,
        waiter: ProposalWaiter,
        mut proposal: TopologyProposal,
    ) {
        if let ProposalWaiter::Client(_, Some(users_version)) = waiter {
            proposal.entry = self.topology().if_users(users_version, proposal.entry);
        }
        let deadline = self.now_tick + PROPOSAL_TIMEOUT_TICKS;
        self.pending_proposals.push(PendingProposal { waiter, proposal, retry_at: 0, deadline });
        self.retry_proposals();
    }

    /// While the node is joining another cluster, nothing is proposed in the old one.
    fn retry_proposals(&mut self) {
        if matches!(self.join_state, JoinState::Joining { .. })
            || !self.local_writes.is_empty()
            || self.raft_member.leader().is_none()
        {
            return;
        }
        for request in
            self.pending_proposals.iter_mut().filter(|request| request.retry_at <= self.now_tick)
        {
            // The former owner of a slot needs a moment to delete its keys, before it gets it back.
            if request.deadline > self.now_tick + PROPOSAL_TIMEOUT_TICKS / 2
                && self.raft_member.topology().awaits_cleanup(&request.proposal.entry)
            {
                continue;
            }
            request.retry_at = self.now_tick + RETRY_TICKS;
            self.raft_member.propose(&request.proposal);
        }
    }

    pub(super) fn notify_waiter(
        &mut self,
        waiter: ProposalWaiter,
        result: Result<(), ClusterChangeError>,
    ) {
        let action = match (waiter, result) {
            (ProposalWaiter::Nobody, _) => return,
            (ProposalWaiter::Client(waiter_id, _), result) => {
                ControlAction::ReplyToClient(waiter_id, result.map_err(|error| error.to_string()))
            }
            (ProposalWaiter::JoiningPeer(waiter_id), Ok(())) => {
                let (cluster, index) = (self.identity.cluster, self.raft_member.applied_index());
                ControlAction::Respond(
                    waiter_id,
                    ClusterResponse::Joined {
                        cluster,
                        index,
                        topology: Arc::clone(self.topology()),
                    },
                )
            }
            (ProposalWaiter::JoiningPeer(waiter_id), Err(ClusterChangeError::Undecided)) => {
                ControlAction::Respond(waiter_id, ClusterResponse::TimedOut)
            }
            (ProposalWaiter::Peer(waiter_id), Ok(())) => {
                ControlAction::Respond(waiter_id, ClusterResponse::Done)
            }
            (
                ProposalWaiter::Peer(waiter_id) | ProposalWaiter::JoiningPeer(waiter_id),
                Err(error),
            ) => ControlAction::Respond(waiter_id, ClusterResponse::Rejected(error.to_string())),
        };
        self.actions.push(action);
    }

    pub(super) fn send_request(
        &mut self,
        address: NodeAddress,
        request: ClusterRequest,
        purpose: RequestPurpose,
    ) {
        self.last_request_id += 1;
        self.outstanding_requests.insert(self.last_request_id, purpose);
        self.actions.push(ControlAction::SendRequest {
            request_id: self.last_request_id,
            address,
            request,
        });
    }
}

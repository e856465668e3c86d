//! Cluster membership: how a node joins and leaves a cluster.
//!
//! ```text
//!    alone ── meet, invite, seeds ────▶ joining ── Joined ──▶ a member ── forget, reset ──▶ leaving ─┐
//!      ▲                                   │ rejected                                                │
//!      └───────────────────────────────────┴─────────────── no longer in the Raft group ◀────────────┘
//! ```
//!
//! Each node bootstraps a single-node cluster at its first start. It joins another cluster by
//! asking one of its nodes to propose [`TopologyEntry::NodeJoin`] with the slots that it owns. It
//! persists the request before sending it, and retries until it knows the result, so a crash leaves
//! it in one cluster, not two.
//!
//! A joining node admits no other node. Two nodes that try to join each other both get a busy
//! response, and retry after a random delay. A node that does not know whether it was admitted
//! cannot give up on its own. So a node that has been busy for a long time rejects the join request
//! definitively.
//!
//! A forgotten node stays in the Raft group until the others have removed it, because they may need
//! its vote for that. Then it bootstraps a single-node cluster again, unless it was only taken for
//! lost ([`super::replacement`]).
//!
//! These are methods of `ControlPlane`, the I/O-free state machine through which nodes agree on the
//! *topology*: nodes, slots and roles. A *group* is a primary with its replicas. A *local write*
//! persists a change that does not come from Raft, such as a new identity. A *tick* is 100 ms.

use std::{
    collections::{BTreeMap, VecDeque},
    net::IpAddr,
};

use super::raft::{log::PersistedLog, member::RaftMember};
use crate::{
    cluster::{
        ClusterChangeError,
        control_plane::{
            ControlAction, ControlPlane, LocalWrite, PROPOSAL_TIMEOUT_TICKS, ProposalWaiter,
            RpcError, StateWrite, WaiterId, bootstrap, learned_host_of,
        },
        messages::{ClusterRequest, ClusterResponse, NodeAddress, NodeIdentity, PendingJoin},
    },
    release::NodeRelease,
    topology::{NodeId, TopologyEntry, TopologyError, TopologyProposal},
};

/// Ticks between attempts to leave, and between membership checks.
const RETRY_TICKS: u64 = 5;
/// Ticks without a leader after which a node asks whether it was forgotten.
const LEADERLESS_TICKS: u64 = 30;
/// Ticks between those requests after the first few. In an outage, all nodes send them.
const MEMBERSHIP_BACKOFF_TICKS: u64 = 20;
/// Ticks after which a forgotten node leaves without confirmation.
const LEAVE_TIMEOUT_TICKS: u64 = 600;
/// How many join proposals of other nodes are remembered.
const JOIN_REQUEST_IDS_MAX: usize = 64;
/// Ticks between attempts to contact the seed nodes.
const DISCOVERY_TICKS: u64 = 10;

/// Whether the node is joining, leaving or a settled member.
#[derive(Clone, Debug)]
pub(super) enum JoinState {
    /// It is a member, perhaps the only one.
    Settled,
    /// It is asking to join another cluster, as recorded in [`NodeIdentity::pending_join`].
    Joining {
        waiter: ProposalWaiter,
        started_at: u64,
        /// The tick of the next attempt.
        retry_at: u64,
        /// The other cluster may know the node already.
        may_be_admitted: bool,
    },
    /// It is leaving its cluster.
    Leaving { waiter: ProposalWaiter, is_hard: bool, started_at: u64 },
}

impl JoinState {
    /// Takes the client or node that waits for the join or leave to finish, if any.
    pub(super) fn take_waiter(&mut self) -> Option<ProposalWaiter> {
        match self {
            Self::Joining { waiter, .. } | Self::Leaving { waiter, .. } => {
                Some(std::mem::replace(waiter, ProposalWaiter::Nobody))
            }
            Self::Settled => None,
        }
    }
}

/// The purpose of a request to another node.
#[derive(Clone, Debug)]
pub(super) enum RequestPurpose {
    /// `CLUSTER MEET`: asks the node at this address to identify itself.
    Meet(ProposalWaiter, NodeAddress),
    Join,
    /// Asks a node that is alone to join this cluster.
    Invite(ProposalWaiter, NodeId),
    /// Asks whether this node is still a member.
    Membership(NodeAddress),
    /// Asks the node at this address for the topology from which this node was removed.
    Removal(NodeAddress),
    /// Asks to be admitted again after a replacement.
    Rejoin,
    /// Asks a seed node (`cluster-join`) to identify itself.
    Discover {
        at: NodeAddress,
        is_first_seed: bool,
    },
    /// The same in a failover group.
    FindGroup(NodeAddress),
    /// Asks the primary elected at this epoch to hand over to this replica.
    Handover(ProposalWaiter, u64, NodeId),
    /// Asks another node for its watermark: the latest generation of this node's data directory
    /// that it has seen.
    Watermark(NodeId),
    /// Asks another node how far it has applied the Raft log.
    LogCheck(NodeId),
    /// Asks another node for a summary of its Raft log.
    VoteCheck(NodeId),
    /// Asks the node at this address whether its cluster has a lost member with this node's
    /// address.
    FindPredecessor(NodeAddress),
}

/// Remembers the request ID of a proposal.
fn remember(request_ids: &mut VecDeque<u128>, request: u128) {
    if !request_ids.contains(&request) {
        request_ids.push_back(request);
    }
    if request_ids.len() > JOIN_REQUEST_IDS_MAX {
        request_ids.pop_front();
    }
}

impl ControlPlane {
    /// Handles a request from another node or from `eagle-node cluster`. `from` is the sender's
    /// address.
    pub fn on_request(&mut self, waiter_id: WaiterId, request: ClusterRequest, from: IpAddr) {
        let waiter = ProposalWaiter::Peer(waiter_id);
        let is_settled = matches!(self.join_state, JoinState::Settled)
            && self.local_writes.is_empty()
            && !self.is_stopped();
        let response = match request {
            ClusterRequest::Identify => self.identify(),
            ClusterRequest::Invite(_) | ClusterRequest::MigrateSlots(_)
                if self.is_failover_group() =>
            {
                ClusterResponse::Rejected(ClusterChangeError::InFailoverGroup.to_string())
            }
            ClusterRequest::Join(proposal)
                if self.rejected_joins.contains(&proposal.request_id)
                    || self.may_reject_join(&proposal) =>
            {
                remember(&mut self.rejected_joins, proposal.request_id);
                ClusterResponse::Rejected(ClusterChangeError::Busy.to_string())
            }
            ClusterRequest::Join(_) | ClusterRequest::Invite(_) if !is_settled => {
                ClusterResponse::Busy
            }
            ClusterRequest::Join(proposal) => {
                return self.accept_join(waiter_id, proposal, from);
            }
            ClusterRequest::Invite(_) if !self.is_single_node() => {
                ClusterResponse::Rejected(ClusterChangeError::BothInClusters.to_string())
            }
            ClusterRequest::Invite(mut at) => {
                if at.host.is_empty() {
                    at.host = from.to_string();
                }
                return self.start_join(waiter, at);
            }
            ClusterRequest::IsMember { cluster, .. } if cluster != self.identity.cluster => {
                ClusterResponse::Busy
            }
            ClusterRequest::IsMember { node, .. } => self.membership_of(node),
            ClusterRequest::Status => ClusterResponse::Status(self.status()),
            // The cluster port answers it itself, if it comes from a node.
            ClusterRequest::ForwardClient(_) => ClusterResponse::Busy,
            ClusterRequest::Leave if self.is_stopped() => {
                ClusterResponse::Rejected(self.stopped_error().to_string())
            }
            ClusterRequest::Leave => return self.start_leave(waiter, false),
            ClusterRequest::MigrateSlots(_) if !is_settled => ClusterResponse::Busy,
            ClusterRequest::MigrateSlots(migrations) => {
                // These users have admitted the tool.
                let (topology, entry) =
                    (self.topology(), TopologyEntry::MigrationStart { migrations });
                let entry = topology.if_users(topology.shared_users().version, entry);
                let proposal = self.new_proposal(entry);
                return self.submit_proposal(waiter, proposal);
            }
            ClusterRequest::TransferLeadership { to } => {
                self.transfer_leadership(to);
                ClusterResponse::Done
            }
            ClusterRequest::HandOverPrimary { node, primary_epoch } => {
                let me = self.identity.id;
                let elected = self.topology().group_of(me).map(|of| (of.primary, of.primary_epoch));
                if elected == Some((me, primary_epoch)) {
                    return self.actions.push(ControlAction::HandOver(waiter_id, node));
                }
                ClusterResponse::Rejected(TopologyError::Outdated.to_string())
            }
        };
        self.actions.push(ControlAction::Respond(waiter_id, response));
    }

    fn identify(&self) -> ClusterResponse {
        ClusterResponse::Identity {
            node: self.identity.id,
            cluster: self.identity.cluster,
            nodes: self.topology().nodes().count(),
            group: self.group_identity(),
            release: NodeRelease::current(),
        }
    }

    /// Proposes to admit the node that has sent a join request from the address `from`.
    fn accept_join(&mut self, waiter_id: WaiterId, mut proposal: TopologyProposal, from: IpAddr) {
        if let TopologyEntry::NodeJoin { node, group, .. } = &proposal.entry
            && self.topology().node(node.id).is_none()
            && let Some(reason) = self.join_mismatch(node, *group)
        {
            let response = ClusterResponse::Rejected(reason);
            return self.actions.push(ControlAction::Respond(waiter_id, response));
        }
        if let TopologyEntry::NodeJoin { node, .. } = &mut proposal.entry
            && node.addresses.host.is_empty()
        {
            node.addresses.host = from.to_string();
        }
        remember(&mut self.accepted_joins, proposal.request_id);
        // The new node needs this node's address to respond to it.
        self.announce_changes();
        self.submit_proposal(ProposalWaiter::JoiningPeer(waiter_id), proposal);
    }

    /// The response to a node that asks whether it is still a member.
    fn membership_of(&self, node: NodeId) -> ClusterResponse {
        let (conf, id) = (self.raft_member.conf_state(), node.raft_id());
        let votes = [&conf.voters, &conf.learners, &conf.voters_outgoing]
            .iter()
            .any(|ids| ids.contains(&id));
        let is_member = votes || self.topology().node(node).is_some();
        let watermark = self.watermarks().get(&node).copied();
        ClusterResponse::Membership {
            is_member,
            index: self.raft_member.applied_index(),
            watermark,
            log: Some(self.log_summary_for(node)),
        }
    }

    /// Whether this node has been joining another cluster for long, and has certainly not admitted
    /// the node in the proposal.
    fn may_reject_join(&self, proposal: &TopologyProposal) -> bool {
        let is_late = matches!(self.join_state, JoinState::Joining { started_at, .. }
            if self.now_tick - started_at > PROPOSAL_TIMEOUT_TICKS);
        let TopologyEntry::NodeJoin { node, .. } = &proposal.entry else { return false };
        is_late
            && self.local_writes.is_empty()
            && self.is_single_node()
            && self.raft_member.has_applied_all()
            && self.topology().node(node.id).is_none()
            && !self.accepted_joins.contains(&proposal.request_id)
    }

    /// Handles the response to one of this node's requests, or its failure.
    pub fn on_response(&mut self, request_id: u64, result: Result<ClusterResponse, RpcError>) {
        let Some(purpose) = self.outstanding_requests.remove(&request_id) else { return };
        match (purpose, result) {
            (RequestPurpose::Join, result) => self.on_join_response(result),
            (
                RequestPurpose::Meet(waiter, at),
                Ok(ClusterResponse::Identity { node, cluster, nodes, .. }),
            ) => {
                self.continue_meet(waiter, at, node, cluster, nodes);
            }
            (RequestPurpose::Invite(waiter, node), Ok(ClusterResponse::Done)) => {
                self.pending_invitations.push((
                    waiter,
                    node,
                    self.now_tick + PROPOSAL_TIMEOUT_TICKS,
                ));
                self.resolve_invitations();
            }
            (RequestPurpose::Meet(waiter, _) | RequestPurpose::Invite(waiter, _), result) => {
                let error = match result {
                    Ok(ClusterResponse::Rejected(reply)) => ClusterChangeError::Refused(reply),
                    Ok(_) => ClusterChangeError::Busy,
                    Err(error) => ClusterChangeError::Unreachable(error),
                };
                self.notify_waiter(waiter, Err(error));
            }
            (
                RequestPurpose::Discover { at, is_first_seed },
                Ok(ClusterResponse::Identity { cluster, nodes, group: None, .. }),
            ) => {
                self.replacement.is_seed |= cluster == self.identity.cluster;
                // All nodes have the same seed list. Only its first node admits others while it is
                // alone.
                if cluster != self.identity.cluster
                    && (is_first_seed || nodes > 1)
                    && self.is_single_node()
                {
                    self.start_join(ProposalWaiter::Nobody, at);
                }
            }
            (RequestPurpose::FindGroup(at), result) => self.on_seed_response(&at, result),
            (RequestPurpose::Handover(waiter, since, node), result) => {
                self.on_handover_response(waiter, (node, since), result);
            }
            (purpose, Ok(response)) => self.on_poll_response(purpose, response),
            (_, Err(_)) => {}
        }
    }

    /// Handles the response to a request that is repeated if it fails.
    fn on_poll_response(&mut self, purpose: RequestPurpose, response: ClusterResponse) {
        use ClusterResponse::{Joined, Membership, Status};
        match (purpose, response) {
            // This node has taken over the address of the one that it has asked.
            (_, Membership { log: Some(log), .. }) if log.node == self.identity.id => {}
            (RequestPurpose::Membership(at), Membership { is_member: false, index, .. })
                if self.is_current_index(index) =>
            {
                if matches!(self.join_state, JoinState::Settled) {
                    self.send_request(
                        at.clone(),
                        ClusterRequest::Status,
                        RequestPurpose::Removal(at),
                    );
                } else {
                    self.bootstrap_new_cluster();
                }
            }
            (RequestPurpose::Removal(at), Status(status))
                if self.is_current_index(status.applied) =>
            {
                self.on_removal(at, &status);
            }
            (RequestPurpose::Rejoin, Joined { cluster, index, .. })
                if cluster == self.identity.cluster =>
            {
                self.identity.member_at_index = self.identity.member_at_index.max(index);
                self.persist_identity();
            }
            (RequestPurpose::Watermark(asked), Membership { watermark, log, .. }) => {
                self.receive_watermark(log.map_or(asked, |log| log.node), watermark);
            }
            (RequestPurpose::VoteCheck(asked), Membership { index, watermark, log, .. }) => {
                let from = log.map_or(asked, |log| log.node);
                self.receive_log_summary((from, index), watermark, log);
            }
            (RequestPurpose::FindPredecessor(at), Status(status)) => {
                self.join_for_predecessor(at, &status);
            }
            (RequestPurpose::LogCheck(from), Status(status)) => self.compare_log(from, &status),
            _ => {}
        }
    }

    /// Whether another node's state at this index is at least as recent as this node's.
    fn is_current_index(&self, index: u64) -> bool {
        index >= self.identity.member_at_index.max(self.raft_member.applied_index())
    }

    /// Merges this node's cluster with the cluster of the node at an address.
    pub(super) fn start_meet(&mut self, waiter: ProposalWaiter, at: NodeAddress) {
        self.send_request(at.clone(), ClusterRequest::Identify, RequestPurpose::Meet(waiter, at));
    }

    /// Whether a request of this node is a step of a client's `CLUSTER MEET`.
    pub(super) fn is_for_meet(&self, request_id: u64) -> bool {
        match self.outstanding_requests.get(&request_id) {
            Some(RequestPurpose::Meet(..) | RequestPurpose::Invite(..)) => true,
            Some(RequestPurpose::Join) => {
                matches!(
                    self.join_state,
                    JoinState::Joining { waiter: ProposalWaiter::Client(..), .. }
                )
            }
            _ => false,
        }
    }

    /// Decides which side joins the other, once the node at an address has identified itself.
    fn continue_meet(
        &mut self,
        waiter: ProposalWaiter,
        at: NodeAddress,
        node: NodeId,
        cluster: u64,
        node_count: usize,
    ) {
        if cluster == self.identity.cluster {
            self.notify_waiter(waiter, Ok(()));
        } else if self.is_single_node() {
            self.start_join(waiter, at);
        } else if node_count == 1 {
            let own_address = self.bus_address();
            self.send_request(
                at,
                ClusterRequest::Invite(own_address),
                RequestPurpose::Invite(waiter, node),
            );
        } else {
            self.notify_waiter(waiter, Err(ClusterChangeError::BothInClusters));
        }
    }

    /// Starts joining the cluster of the node at an address, with the slots that this node owns.
    pub(super) fn start_join(&mut self, waiter: ProposalWaiter, address: NodeAddress) {
        if !matches!(self.join_state, JoinState::Settled)
            || !self.local_writes.is_empty()
            || !self.is_single_node()
        {
            return self.notify_waiter(waiter, Err(ClusterChangeError::Busy));
        }
        let node = self.own_node();
        let (slots, group) = (self.topology().slots_of(node.id), self.topology().group_of(node.id));
        let group = group.expect("each node has a group").id;
        let proposal = self.new_proposal(TopologyEntry::node_join(node, group, slots));
        self.identity.pending_join = Some(PendingJoin { address, proposal });
        self.persist_identity();
        self.join_state = JoinState::Joining {
            waiter,
            started_at: self.now_tick,
            retry_at: self.now_tick,
            may_be_admitted: false,
        };
    }

    fn on_join_response(&mut self, result: Result<ClusterResponse, RpcError>) {
        let JoinState::Joining { waiter, retry_at, may_be_admitted, .. } = &mut self.join_state
        else {
            return;
        };
        let waiter = *waiter;
        *retry_at = self.now_tick + self.rng.u64(1..=RETRY_TICKS);
        match result {
            Ok(ClusterResponse::Joined { cluster, index, topology }) => {
                let joined = topology.node(self.identity.id);
                // An empty node must not bring logins to the data of others.
                let has_slots = !self.topology().slots_of(self.identity.id).is_empty();
                let users = self.topology().shared_users().missing_in(topology.shared_users());
                let identity = NodeIdentity {
                    pending_users: (has_slots && !users.users.is_empty()).then(|| users.into()),
                    cluster,
                    member_at_index: index,
                    pending_join: None,
                    is_replacement: joined.and_then(|me| topology.predecessor_of(me)).is_some(),
                    log_watermarks: BTreeMap::new(),
                    ..self.identity.clone()
                };
                self.identity = identity.clone();
                let new_log = Some(PersistedLog::joined(&topology));
                self.queue_local_write(
                    StateWrite { identity: Some(identity), new_log, ..StateWrite::default() },
                    Some(waiter),
                );
            }
            // The user that admitted it has changed since, so it proves its password again. The
            // rejection would be repeated for the same request ID.
            Ok(ClusterResponse::Rejected(reply))
                if reply == TopologyError::Outdated.to_string() =>
            {
                *may_be_admitted = false;
                if let Some(join) = &mut self.identity.pending_join {
                    join.proposal.request_id = self.rng.u128(..);
                }
                self.persist_identity();
            }
            Ok(ClusterResponse::Rejected(reply)) => {
                self.abort_join(waiter, ClusterChangeError::Refused(reply));
            }
            Err(error) if !*may_be_admitted && !error.may_have_arrived => {
                self.abort_join(waiter, ClusterChangeError::Unreachable(error));
            }
            Err(_) | Ok(ClusterResponse::TimedOut) => *may_be_admitted = true,
            Ok(_) => {}
        }
    }

    fn abort_join(&mut self, waiter: ProposalWaiter, error: ClusterChangeError) {
        self.identity.pending_join = None;
        self.persist_identity();
        self.join_state = JoinState::Settled;
        self.notify_waiter(waiter, Err(error));
    }

    /// Leaves the cluster, or drops the slots of a single-node cluster. With `is_hard` (`CLUSTER
    /// RESET HARD`), the node also gets a new ID.
    pub(super) fn start_leave(&mut self, waiter: ProposalWaiter, is_hard: bool) {
        let is_cut_off =
            self.raft_member.stop_reason().is_some() || self.leaderless_ticks() > LEADERLESS_TICKS;
        let is_joining = matches!(self.join_state, JoinState::Joining { .. });
        let me = self.identity.id;
        let group = self.topology().group_of(me).filter(|group| group.primary == me);
        if !is_cut_off && !is_joining && group.is_some_and(|group| !group.replicas.is_empty()) {
            return self.notify_waiter(waiter, Err(TopologyError::HasReplicas(me).into()));
        }
        if self.is_failover_group() && !self.topology().slots_of(me).is_empty() {
            return self.notify_waiter(waiter, Err(TopologyError::LastInSync(me).into()));
        }
        if !is_cut_off && !is_joining && !self.is_single_node() {
            self.join_state = JoinState::Leaving { waiter, is_hard, started_at: self.now_tick };
            self.advance_join_state();
        } else if is_hard || !is_cut_off && !is_joining {
            self.join_state = JoinState::Leaving { waiter, is_hard, started_at: self.now_tick };
            self.bootstrap_new_cluster();
        } else {
            let error =
                if is_joining { ClusterChangeError::Busy } else { ClusterChangeError::NoMajority };
            self.notify_waiter(waiter, Err(error));
        }
    }

    /// Bootstraps a new single-node cluster.
    pub(super) fn bootstrap_new_cluster(&mut self) {
        // Late responses would be about the old cluster.
        self.outstanding_requests.retain(|_, purpose| {
            use RequestPurpose::{Membership, Removal, VoteCheck};
            !matches!(purpose, Membership(_) | Removal(_) | VoteCheck(_))
        });
        let (waiter, is_hard) = match self.join_state {
            JoinState::Leaving { waiter, is_hard, .. } => (waiter, is_hard),
            _ => (ProposalWaiter::Nobody, false),
        };
        let id = (!is_hard).then_some(self.identity.id);
        let (mut identity, persisted) = bootstrap(id, &self.local_node(), &mut self.rng);
        identity.has_left_cluster = true;
        self.identity = identity.clone();
        self.queue_local_write(
            StateWrite {
                identity: Some(identity),
                new_log: Some(persisted),
                ..StateWrite::default()
            },
            Some(waiter),
        );
    }

    pub(super) fn persist_identity(&mut self) {
        self.queue_local_write(
            StateWrite { identity: Some(self.identity.clone()), ..StateWrite::default() },
            None,
        );
    }

    pub(super) fn queue_local_write(&mut self, write: StateWrite, waiter: Option<ProposalWaiter>) {
        self.local_writes.push_back(LocalWrite { write, waiter });
    }

    /// Called when a write from the control plane itself, not from Raft, is durable.
    pub(super) fn on_local_write_persisted(&mut self, local_write: LocalWrite) {
        if let Some(persisted) = local_write.write.new_log {
            let (id, tuning, start) =
                (self.identity.id.raft_id(), self.tuning.clone(), self.rng.u64(..));
            self.raft_member =
                RaftMember::new(id, persisted, tuning, start).expect("it was written just now");
            // Its own proposals are about the old cluster. One of them could erase its host here.
            self.pending_proposals.retain(|pending| pending.waiter != ProposalWaiter::Nobody);
            self.join_state = JoinState::Settled;
            if self.learned_host.is_empty() {
                self.learned_host =
                    learned_host_of(self.topology(), self.identity.id, &self.local_node);
            }
            let nodes = self.topology().nodes().count();
            tracing::info!("Node {} is now in a cluster of {nodes} nodes", self.identity.id);
        }
        if let Some(waiter) = local_write.waiter {
            self.notify_waiter(waiter, Ok(()));
        }
        self.advance_join_state();
    }

    /// Performs the next step of joining or leaving.
    pub(super) fn advance_join_state(&mut self) {
        if !self.local_writes.is_empty() {
            return;
        }
        self.check_join_timeout();
        let me = self.identity.id;
        let is_due = self.now_tick.is_multiple_of(RETRY_TICKS);
        match &self.join_state {
            JoinState::Joining { retry_at, .. } => {
                let is_outstanding = self
                    .outstanding_requests
                    .values()
                    .any(|purpose| matches!(purpose, RequestPurpose::Join));
                if *retry_at <= self.now_tick
                    && !is_outstanding
                    && let Some(PendingJoin { address, proposal }) =
                        self.identity.pending_join.clone()
                {
                    self.send_request(
                        address,
                        ClusterRequest::Join(proposal),
                        RequestPurpose::Join,
                    );
                }
            }
            JoinState::Leaving { started_at, .. }
                if self.raft_member.topology().node(me).is_none() =>
            {
                let conf = self.raft_member.conf_state();
                let is_removed =
                    !conf.voters.contains(&me.raft_id()) && !conf.learners.contains(&me.raft_id());
                if is_removed || self.now_tick - *started_at > LEAVE_TIMEOUT_TICKS {
                    self.bootstrap_new_cluster();
                } else if is_due {
                    self.check_membership();
                }
            }
            JoinState::Leaving { .. } if is_due => {
                if !self.raft_member.has_live_leader() {
                    // The leader sends nothing to a learner that it has removed.
                    self.check_membership();
                }
                let slots = self.topology().slots_of(me);
                let entry = match slots.is_empty() {
                    true => TopologyEntry::NodeForget { node: me },
                    false => TopologyEntry::SlotAssign { slots, from: Some(me), to: None },
                };
                let proposal = self.new_proposal(entry);
                self.submit_proposal(ProposalWaiter::Nobody, proposal);
            }
            JoinState::Leaving { .. } => {}
            JoinState::Settled if self.identity.former_group.is_some() => {}
            JoinState::Settled if self.topology().node(me).is_none() => {
                tracing::warn!("The cluster has removed this node. It is a cluster of its own now");
                self.join_state = JoinState::Leaving {
                    waiter: ProposalWaiter::Nobody,
                    is_hard: false,
                    started_at: self.now_tick,
                };
            }
            JoinState::Settled if is_due && self.is_leaderless() => self.poll_membership(),
            JoinState::Settled if self.is_failover_group() => {}
            JoinState::Settled => self.contact_seed_nodes(),
        }
    }

    /// Whether the node's cluster may have continued without it.
    fn is_leaderless(&self) -> bool {
        self.leaderless_ticks() > LEADERLESS_TICKS && !self.is_single_node()
    }

    /// Replies with an error when joining or leaving takes too long.
    fn check_join_timeout(&mut self) {
        let (waiter, started_at) = match &mut self.join_state {
            JoinState::Joining { waiter, started_at, .. }
            | JoinState::Leaving { waiter, started_at, .. } => (waiter, *started_at),
            JoinState::Settled => return,
        };
        // The response to an outstanding request may still make the node a member.
        let is_outstanding = self
            .outstanding_requests
            .values()
            .any(|purpose| matches!(purpose, RequestPurpose::Join));
        if self.now_tick - started_at < PROPOSAL_TIMEOUT_TICKS
            || *waiter == ProposalWaiter::Nobody
            || is_outstanding
        {
            return;
        }
        let waiter = std::mem::replace(waiter, ProposalWaiter::Nobody);
        match self.join_state {
            JoinState::Joining { may_be_admitted: false, .. } => {
                return self.abort_join(waiter, ClusterChangeError::Busy);
            }
            JoinState::Leaving { .. } if self.topology().node(self.identity.id).is_some() => {
                self.join_state = JoinState::Settled;
            }
            _ => {}
        }
        self.notify_waiter(waiter, Err(ClusterChangeError::Undecided));
    }

    fn poll_membership(&mut self) {
        let is_recent = self.leaderless_ticks() < LEADERLESS_TICKS + MEMBERSHIP_BACKOFF_TICKS;
        if is_recent || self.now_tick.is_multiple_of(MEMBERSHIP_BACKOFF_TICKS) {
            self.check_membership();
        }
    }

    /// Asks another node whether this one is still a member.
    pub(super) fn check_membership(&mut self) {
        let others = self.addresses_of_other_nodes();
        let Some((_, at)) = self.rng.choice(others) else { return };
        let (cluster, node) = (self.identity.cluster, self.identity.id);
        let request = ClusterRequest::IsMember { cluster, node };
        self.send_request(at.clone(), request, RequestPurpose::Membership(at));
    }

    /// A node that is alone looks for its cluster at the configured seed nodes.
    fn contact_seed_nodes(&mut self) {
        let is_outstanding = self
            .outstanding_requests
            .values()
            .any(|purpose| matches!(purpose, RequestPurpose::Discover { .. }));
        if self.seed_nodes.is_empty()
            || is_outstanding
            || !self.now_tick.is_multiple_of(DISCOVERY_TICKS)
        {
            return;
        }
        if !self.is_single_node() {
            self.seed_nodes.clear();
            return;
        }
        for (index, at) in self.seed_nodes.clone().into_iter().enumerate() {
            let purpose = RequestPurpose::Discover { at: at.clone(), is_first_seed: index == 0 };
            self.send_request(at, ClusterRequest::Identify, purpose);
        }
    }

    /// Replies to clients whose invited node has appeared in the topology.
    pub(super) fn resolve_invitations(&mut self) {
        let invited = std::mem::take(&mut self.pending_invitations);
        for (waiter, node, deadline) in invited {
            if self.topology().node(node).is_some() {
                self.notify_waiter(waiter, Ok(()));
            } else if deadline <= self.now_tick {
                self.notify_waiter(waiter, Err(ClusterChangeError::JoinNotSeen(node)));
            } else {
                self.pending_invitations.push((waiter, node, deadline));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::{RaftTuning, control_plane::LocalNode};

    /// Runs a node until it sends a join request. Returns the IDs of the request and its proposal.
    fn next_join(node: &mut ControlPlane) -> (u64, u128) {
        for _ in 0..=RETRY_TICKS {
            node.tick();
            while node.next_ready().is_some() {
                node.on_persisted();
            }
            for action in node.take_actions() {
                if let ControlAction::SendRequest { request_id, request, .. } = action
                    && let ClusterRequest::Join(proposal) = request
                {
                    return (request_id, proposal.request_id);
                }
            }
        }
        panic!("it has given up");
    }

    #[test]
    fn a_join_that_has_raced_with_a_change_of_users_is_proposed_anew() {
        // Any other retry keeps its ID, because the first attempt may still be applied.
        let local = LocalNode::default();
        let (identity, log) = bootstrap(None, &local, &mut fastrand::Rng::with_seed(1));
        let tuning =
            RaftTuning { election_ticks: 10..20, voter_timeout_ticks: 300, entries_max: 64 };
        let mut node = ControlPlane::new(identity, log, local, tuning, &[], 2).unwrap();
        node.start_join(ProposalWaiter::Nobody, NodeAddress { host: "seed".into(), port: 1 });
        let (request, first) = next_join(&mut node);
        assert!(!node.is_for_meet(request));
        node.on_response(request, Ok(ClusterResponse::TimedOut));
        let (request, second) = next_join(&mut node);
        let rejection = ClusterResponse::Rejected(TopologyError::Outdated.to_string());
        node.on_response(request, Ok(rejection));
        assert!(second == first && next_join(&mut node).1 != first);
    }
}

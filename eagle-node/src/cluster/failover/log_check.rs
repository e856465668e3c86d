//! Checks whether a starting node's Raft log is current, and not rolled back with its volume or
//! restored from a backup. Raft assumes that a voter forgets nothing, so the node abstains from
//! elections until the other nodes have reported their state.
//!
//! | the node | it abstains until | if the others stay silent |
//! | --- | --- | --- |
//! | is the sole voter, and its group has replicas | another node has responded | `CLUSTER FAILOVER TAKEOVER` ends the wait |
//! | is the sole voter of other nodes | the same | it continues after a second |
//!
//! For one of several voters, see [`super::vote_check`].
//!
//! A sole voter, as in a cluster of two nodes, has no leader to repair its log. If another node has
//! applied entries that it lacks, it starts a new log from that node's topology.
//!
//! A *group* is a primary with its replicas. The *topology* is the state that Raft replicates:
//! nodes, slots and roles. A node's *pools* are the shards' log files. A *tick* is 100 ms.

use super::vote_check::VoteCheck;
use crate::{
    cluster::{
        ClusterChangeError, ClusterRequest, ClusterStatus, PersistedLog, StateWrite,
        control_plane::{ControlPlane, ProposalWaiter},
        membership::RequestPurpose,
    },
    topology::{NodeId, Topology, TopologyEntry},
};

/// Ticks between requests: while an earlier one is outstanding, and after all have ended.
const POLL_TICKS: u64 = 10;
const RETRY_TICKS: u64 = 2;
/// Ticks for which a sole voter waits if its group has no replicas.
const TIMEOUT_TICKS: u64 = 10;
/// Ticks after which a node that still waits tells the operator.
const WARNING_TICKS: u64 = 30;
/// The indexes that a new log skips. Other nodes may have entries that this node does not know of,
/// and they only replace those with a snapshot at a higher index.
const SKIPPED_INDEXES: u64 = 1 << 24;

const SOLE_VOTER_REASON: &str = "this node is the only voter, and no other node has confirmed that \
     its folder is current. It waits, so that no newer data is replaced. Start another node of the \
     cluster. If all are lost, send CLUSTER FAILOVER TAKEOVER to this node";
const SUPERSEDED_REASON: &str = "this node's folder is an old copy, and the cluster has had other \
     voters since. It waits until they have elected a leader";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum LogCheckStage {
    /// The check has ended, or none was requested.
    #[default]
    Done,
    /// The node waits for responses.
    Polling,
    /// Its log names it as the sole voter, and a newer one does not. It waits for the leader.
    Superseded,
    /// An operator has accepted the log. The node applies all of it, and then starts a new one.
    Accepted,
    /// The sole voter may lead, once its new log, if any, is on disk.
    Confirmed,
}

/// The state of the check. See the [module](self).
#[derive(Debug, Default)]
pub(crate) struct LogCheck {
    stage: LogCheckStage,
    pub(super) votes: VoteCheck,
    requested_at: Option<u64>,
    /// The client of a `TAKEOVER` that waits until the node has announced its pools.
    pub(in crate::cluster) takeover: Option<ProposalWaiter>,
    has_warned: bool,
}

impl LogCheck {
    pub(super) fn pending() -> Self {
        Self { stage: LogCheckStage::Polling, votes: VoteCheck::pending(), ..Self::default() }
    }

    /// Records a heartbeat of another node.
    pub(in crate::cluster) fn record_running(&mut self, node: NodeId) {
        self.votes.record_running(node);
    }

    pub(super) fn is_done(&self) -> bool {
        self.stage == LogCheckStage::Done
    }
}

impl ControlPlane {
    /// Advances the check by one tick.
    pub(in crate::cluster) fn check_log(&mut self) {
        self.check_votes();
        // The voters are only known once the stored entries are applied.
        if self.raft_member.applied_index() < self.raft_member.committed()
            && !self.raft_member.is_caught_up()
            || !self.local_writes.is_empty()
        {
            return;
        }
        match self.log_check.stage {
            LogCheckStage::Done => self.continue_takeover(),
            LogCheckStage::Accepted if !self.raft_member.is_caught_up() => {
                self.raft_member.lead_as_sole_voter();
            }
            LogCheckStage::Accepted if self.raft_member.has_applied_all() => {
                let (topology, index) = (self.topology().clone(), self.raft_member.applied_index());
                self.start_new_log(&topology, index, self.raft_member.term());
            }
            LogCheckStage::Accepted => {}
            _ if self.raft_member.is_caught_up() => self.log_check.stage = LogCheckStage::Done,
            LogCheckStage::Polling => self.poll_other_nodes(),
            LogCheckStage::Superseded => self.raft_member.abstain_after_restore(),
            LogCheckStage::Confirmed => self.confirm_log(),
        }
        if let Some(reason) = self.waiting_reason()
            && !std::mem::replace(&mut self.log_check.has_warned, true)
        {
            tracing::error!("No keys are served: {reason}");
        }
    }

    fn poll_other_nodes(&mut self) {
        if !self.raft_member.is_sole_voter() {
            self.log_check.stage = LogCheckStage::Done;
            return;
        }
        let is_late = self.now_tick > TIMEOUT_TICKS && self.replicated_group().is_none();
        if is_late || self.topology().nodes().count() == 1 {
            return self.confirm_log();
        }
        self.raft_member.abstain_after_restore();
        let mut purposes = self.outstanding_requests.values();
        let is_outstanding = purposes.any(|purpose| matches!(purpose, RequestPurpose::LogCheck(_)));
        let interval = if is_outstanding { POLL_TICKS } else { RETRY_TICKS };
        if self.log_check.requested_at.is_some_and(|at| self.now_tick < at + interval) {
            return;
        }
        self.log_check.requested_at = Some(self.now_tick);
        for (node, address) in self.addresses_of_other_nodes() {
            self.send_request(address, ClusterRequest::Status, RequestPurpose::LogCheck(node));
        }
    }

    /// Compares this node's log with the state of another node.
    pub(in crate::cluster) fn compare_log(&mut self, from: NodeId, status: &ClusterStatus) {
        let me = self.identity.id;
        // Another node may have taken over the address, or that node may have left the cluster.
        let is_member = status.node == from && status.topology.node(me).is_some();
        if !is_member
            || self.log_check.stage != LogCheckStage::Polling
            || !self.raft_member.is_sole_voter()
        {
            return;
        }
        if status.applied <= self.raft_member.last_index() {
            self.confirm_log();
        } else if status.voters == [me] {
            tracing::warn!("The log of this node is an old copy. It adopts the state of {from}");
            self.start_new_log(&status.topology, status.applied, status.term);
        } else {
            self.log_check.stage = LogCheckStage::Superseded;
        }
    }

    fn confirm_log(&mut self) {
        self.log_check.stage = LogCheckStage::Confirmed;
        self.raft_member.lead_as_sole_voter();
    }

    /// Replaces the sole voter's log with one that starts after this index and term.
    fn start_new_log(&mut self, topology: &Topology, index: u64, term: u64) {
        let (me, term) = (self.raft_member.id(), term.max(self.raft_member.term()) + 1);
        let new_log =
            Some(PersistedLog::of_sole_voter(me, topology, index + SKIPPED_INDEXES, term));
        self.queue_local_write(StateWrite { new_log, ..StateWrite::default() }, None);
        self.log_check.stage = LogCheckStage::Confirmed;
    }

    /// Why the node waits for other nodes and what the operator can do, once it has waited long.
    pub(super) fn waiting_reason(&self) -> Option<&'static str> {
        match self.log_check.stage {
            _ if self.now_tick < WARNING_TICKS => None,
            LogCheckStage::Superseded => Some(SUPERSEDED_REASON),
            _ if self.lacks_confirmation() => Some(SOLE_VOTER_REASON),
            _ => self.abstention_reason(),
        }
    }

    /// Ends a sole voter's wait for other nodes, at an operator's request. Returns false if the
    /// node is known to have an old log, which other voters have continued.
    pub(in crate::cluster) fn accept_unconfirmed_state(&mut self) -> bool {
        match self.log_check.stage {
            LogCheckStage::Superseded => return false,
            LogCheckStage::Polling => self.log_check.stage = LogCheckStage::Accepted,
            _ => {}
        }
        self.accept_stale_pools();
        true
    }

    /// Handles `CLUSTER FAILOVER TAKEOVER` on a sole voter that waits for other nodes.
    pub(in crate::cluster) fn start_takeover(&mut self, waiter: ProposalWaiter) {
        if self.accept_unconfirmed_state() {
            self.log_check.takeover = Some(waiter);
        } else {
            let reply = format!("ERR No takeover: {SUPERSEDED_REASON}");
            self.notify_waiter(waiter, Err(ClusterChangeError::Refused(reply)));
        }
    }

    /// Proposes the takeover after the result of the pool check, which would otherwise remove the
    /// new primary from the in-sync set.
    fn continue_takeover(&mut self) {
        if self.log_check.takeover.is_none() || self.has_unannounced_incarnation() {
            return;
        }
        let (Some(waiter), node) = (self.log_check.takeover.take(), self.identity.id) else {
            return;
        };
        // A primary that is in sync is re-elected anyway.
        let group = self.replicated_group();
        let group = group.filter(|group| group.primary != node || !group.in_sync.contains(&node));
        let Some(primary_epoch) = group.map(|group| group.primary_epoch) else {
            return self.notify_waiter(waiter, Ok(()));
        };
        let (is_forced, have_leases_ended) = (true, false);
        let entry =
            TopologyEntry::ElectPrimary { node, primary_epoch, is_forced, have_leases_ended };
        let proposal = self.new_proposal(entry);
        self.submit_proposal(waiter, proposal);
    }
}

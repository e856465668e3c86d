//! Restricts the votes of a node that has just started, as one of several voters. Raft assumes that
//! a voter forgets nothing, but a volume that was rolled back looks like one after a power loss. So
//! until the node has caught up with a leader, it asks the other nodes what they know.
//!
//! | another node | this node |
//! | --- | --- |
//! | has not responded yet | waits a second for it |
//! | has applied more entries | votes only for a candidate that has them |
//! | votes, and has a newer log | votes only for a log as new, for some elections |
//! | is in a later term | does not vote in that term, because it may have done so |
//! | has seen a later state of this node | abstains until the other voters have had time to elect a leader |
//!
//! A node whose log is a copy of the file abstains likewise. Only abstaining needs more than a
//! majority, and no intact node abstains.
//!
//! Each request opens a connection, so a learner asks only once its vote is requested, and a
//! learner that has responded is not asked again.
//!
//! A *watermark* is the latest state of a node that another has seen and stored: the *generation*
//! of its directory, which grows with its data, or the index of its log. A rollback is missed if
//! the nodes that respond have seen nothing after the snapshot. A *tick* is 100 ms.

use std::collections::{BTreeMap, BTreeSet};

use super::{incarnation::is_stale, pool_check::GenerationWatermark};
use crate::{
    cluster::{
        ClusterRequest, control_plane::ControlPlane, membership::RequestPurpose,
        messages::LogSummary, raft::member::VoteThreshold,
    },
    topology::{NodeId, TopologyEntry},
};

/// Ticks between requests: while an earlier one is outstanding, and after all have ended.
const POLL_TICKS: u64 = 10;
const RETRY_TICKS: u64 = 2;
/// Ticks for which the node waits for further responses, once another node has been heard.
const RESPONSE_TICKS: u64 = POLL_TICKS + 2;
/// Ticks for which a node counts as reachable after its response.
const REACHABLE_TICKS: u64 = 25;
/// Ticks for which the newest log is preferred. Its node may be unable to win an election.
const PREFERENCE_TICKS: u64 = 100;

const COPIED_LOG_REASON: &str = "this node's cluster state is a copy, and may lack decisions. It \
     does not vote until it reaches a majority of the voters, not counting itself. Start them. If \
     they are lost, restart this node";
const ROLLED_BACK_REASON: &str = "this node's folder was rolled back, and may lack decisions. It \
     does not vote until it reaches a majority of the voters, not counting itself. Start them. If \
     one is lost, accept a loss of writes: send CLUSTER FORGET with its ID to this node";
const LOST_ENTRIES_REASON: &str = "a node without a vote has decisions that no running voter has. \
     Start the other voters. If all were restored from backups, stop the nodes without a vote, \
     restart the voters, and start those nodes with empty folders";

/// The state of the check. See the [module](self).
#[derive(Debug, Default)]
pub(crate) struct VoteCheck {
    /// False if no check was requested, or once it has ended.
    is_pending: bool,
    /// The node keeps watermarks of the other voters' logs.
    keeps_watermarks: bool,
    /// The generation of its directory at startup, if that is known.
    generation: Option<u64>,
    /// Why its log may be an old one.
    suspicion: Option<&'static str>,
    requested_at: Option<u64>,
    /// The tick of the next round that includes silent learners, and voters that have responded.
    full_round_at: u64,
    /// The nodes that have sent a heartbeat since the last round.
    running: BTreeSet<NodeId>,
    /// When another node was first heard, and whether the wait for the rest is over.
    contacted_at: Option<u64>,
    has_waited: bool,
    /// The tick of each node's last response, and the term and index of its last entry.
    responses: BTreeMap<NodeId, (u64, (u64, u64))>,
    /// The highest index that another node has applied.
    applied: u64,
    prefers_until: u64,
}

impl VoteCheck {
    pub(super) fn pending() -> Self {
        Self { is_pending: true, keeps_watermarks: true, ..Self::default() }
    }

    pub(super) fn record_running(&mut self, node: NodeId) {
        self.running.extend(self.is_pending.then_some(node));
    }
}

impl ControlPlane {
    /// Reports that the file that holds the Raft log is a copy of the one that the node last used.
    pub fn report_copied_log(&mut self) {
        self.log_check.votes.suspicion = Some(COPIED_LOG_REASON);
    }

    /// Reports the generation of the data directory at startup, before the pools are loaded.
    pub fn report_initial_generation(&mut self, generation: Option<u64>) {
        self.log_check.votes.generation = generation;
    }

    /// Advances the check by one tick.
    pub(super) fn check_votes(&mut self) {
        if self.raft_member.is_caught_up() {
            self.log_check.votes.is_pending = false;
            self.refresh_log_watermarks();
        }
        self.restrict_votes();
        let (check, member) = (&self.log_check.votes, &self.raft_member);
        // An old log may not show that this node has become a voter.
        let may_vote = member.is_voter() || member.has_withheld_vote();
        if check.is_pending && (may_vote || check.suspicion.is_some()) {
            self.poll_log_summaries();
        }
    }

    fn poll_log_summaries(&mut self) {
        let interval = if self.awaits_log_summary() { POLL_TICKS } else { RETRY_TICKS };
        let (now, check) = (self.now_tick, &mut self.log_check.votes);
        if check.requested_at.is_some_and(|at| now < at + interval) {
            return;
        }
        check.requested_at = Some(now);
        let (is_full_round, running) =
            (now >= check.full_round_at, std::mem::take(&mut check.running));
        if is_full_round {
            check.full_round_at = now + POLL_TICKS;
        }
        self.request_log_summaries(|this, node| {
            match this.log_check.votes.responses.contains_key(&node) {
                true => is_full_round && this.is_voter(node),
                false => is_full_round || this.is_voter(node) || running.contains(&node),
            }
        });
    }

    fn awaits_log_summary(&self) -> bool {
        let mut purposes = self.outstanding_requests.values();
        purposes.any(|purpose| matches!(purpose, RequestPurpose::VoteCheck(_)))
    }

    fn request_log_summaries(&mut self, is_wanted: impl Fn(&Self, NodeId) -> bool) {
        let (cluster, me) = (self.identity.cluster, self.identity.id);
        for (node, at) in self.addresses_of_other_nodes() {
            if is_wanted(self, node) {
                let request = ClusterRequest::IsMember { cluster, node: me };
                self.send_request(at, request, RequestPurpose::VoteCheck(node));
            }
        }
    }

    fn is_voter(&self, node: NodeId) -> bool {
        self.raft_member.conf_state().voters.contains(&node.raft_id())
    }

    /// The last entry of each other voter that responds.
    fn logs_of_reachable_voters(&self) -> impl Iterator<Item = (u64, u64)> {
        self.log_check.votes.responses.iter().filter_map(|(node, (at, last_entry))| {
            (self.is_voter(*node) && self.now_tick - at < REACHABLE_TICKS).then_some(*last_entry)
        })
    }

    /// Whether enough other voters respond to elect a leader without this node.
    fn reaches_other_voters(&self) -> bool {
        let voters = self.raft_member.conf_state().voters.len();
        let reachable = self.logs_of_reachable_voters().count();
        reachable > voters / 2 || reachable + usize::from(self.is_voter(self.identity.id)) == voters
    }

    /// Sets which candidates get this node's vote.
    fn restrict_votes(&mut self) {
        if !self.log_check.votes.is_pending {
            return self.raft_member.set_vote_threshold(VoteThreshold::default());
        }
        if self.log_check.votes.suspicion.is_some() && !self.reaches_other_voters() {
            self.raft_member.abstain_after_restore();
        }
        let (now, is_outstanding) = (self.now_tick, self.awaits_log_summary());
        let newest = self.logs_of_reachable_voters().max();
        let others = self.topology().nodes().count().saturating_sub(1);
        let check = &mut self.log_check.votes;
        // A candidate may be reachable only through a relay, or unknown to this node's log.
        if !check.responses.is_empty() || self.raft_member.has_withheld_vote() {
            check.has_waited |= now >= *check.contacted_at.get_or_insert(now) + RESPONSE_TICKS;
        }
        check.has_waited |=
            !check.responses.is_empty() && (!is_outstanding || check.responses.len() >= others);
        if self.raft_member.abstains() {
            check.prefers_until = now + PREFERENCE_TICKS;
        }
        self.raft_member.set_vote_threshold(VoteThreshold {
            index: if check.has_waited { check.applied } else { u64::MAX },
            last_entry: newest.filter(|_| now < check.prefers_until).unwrap_or_default(),
        });
    }

    /// Handles a response, with the index that its sender has applied and its watermark of this
    /// node's directory. An older release sends no summary.
    pub(in crate::cluster) fn receive_log_summary(
        &mut self,
        (from, applied): (NodeId, u64),
        watermark: Option<GenerationWatermark>,
        log: Option<LogSummary>,
    ) {
        if !self.log_check.votes.is_pending {
            return self.raise_log_watermark(from, applied);
        }
        if self.raft_member.is_sole_voter() {
            return;
        }
        let is_rolled_back = watermark.is_some_and(|seen| self.is_directory_older_than(seen))
            || log.is_some_and(|log| log.watermark > self.raft_member.last_index());
        let (now, check) = (self.now_tick, &mut self.log_check.votes);
        if is_rolled_back {
            check.suspicion = Some(ROLLED_BACK_REASON);
        }
        check.applied = check.applied.max(applied);
        let (term, last_entry) = log.map(|log| (log.term, log.last_entry)).unwrap_or_default();
        if check.responses.insert(from, (now, last_entry)).is_none() {
            check.prefers_until = now + PREFERENCE_TICKS;
            self.raft_member.forgo_votes_through(term);
        }
        self.restrict_votes();
    }

    /// Whether another node has seen a later state of the directory that this node's log describes.
    /// Pools that are known to be new or restored reveal nothing about the log.
    fn is_directory_older_than(&self, seen: GenerationWatermark) -> bool {
        let Some(known) = self.topology().node(self.identity.id) else { return false };
        !is_stale(seen.incarnation, known.incarnation)
            && !is_stale(self.local_node.incarnation, known.incarnation)
            && self.log_check.votes.generation.is_some_and(|own| own < seen.generation)
    }

    /// This node's log, for a node that checks its own.
    pub(in crate::cluster) fn log_summary_for(&self, node: NodeId) -> LogSummary {
        LogSummary {
            node: self.identity.id,
            term: self.raft_member.term(),
            last_entry: self.raft_member.last_entry(),
            watermark: self.log_watermark(node),
        }
    }

    fn log_watermark(&self, node: NodeId) -> u64 {
        self.identity.log_watermarks.get(&node).copied().unwrap_or_default()
    }

    /// After new entries, asks the other voters how far their logs are. A node without keys, such
    /// as a witness, has no generation that would grow.
    fn refresh_log_watermarks(&mut self) {
        if self.log_check.votes.keeps_watermarks
            && self.now_tick.is_multiple_of(POLL_TICKS)
            && self.is_voter(self.identity.id)
        {
            self.request_log_summaries(|this, node| {
                this.is_voter(node) && this.log_watermark(node) < this.raft_member.applied_index()
            });
        }
    }

    fn raise_log_watermark(&mut self, node: NodeId, applied: u64) {
        let applied = applied.min(self.raft_member.applied_index());
        if applied > self.log_watermark(node) {
            let topology = self.raft_member.topology();
            self.identity.log_watermarks.insert(node, applied);
            self.identity.log_watermarks.retain(|node, _| topology.node(*node).is_some());
            self.persist_identity();
        }
    }

    /// Lets a node with an old log vote, if a client's entry accepts the loss of other nodes.
    pub(in crate::cluster) fn accept_old_log_for(&mut self, entry: &TopologyEntry) {
        let accepts_loss = match entry {
            TopologyEntry::NodeForget { node } => self.is_voter(*node),
            entry => matches!(entry, TopologyEntry::ElectPrimary { is_forced: true, .. }),
        };
        if accepts_loss && self.log_check.votes.suspicion.is_some() && !self.reaches_other_voters()
        {
            self.log_check.votes.is_pending = false;
            self.raft_member.stop_abstaining();
        }
    }

    /// Why the node votes for nobody until other nodes start, and what the operator can do.
    pub(super) fn abstention_reason(&self) -> Option<&'static str> {
        let check = Some(&self.log_check.votes).filter(|check| check.is_pending)?;
        let own = self.raft_member.last_index();
        let longest = self.logs_of_reachable_voters().map(|(_, index)| index).max();
        // An older release reports no last entry.
        let lacks_entries = longest.is_some_and(|last| last > 0 && last.max(own) < check.applied);
        let suspicion = check.suspicion.filter(|_| !self.reaches_other_voters());
        suspicion.or(lacks_entries.then_some(LOST_ENTRIES_REASON))
    }
}

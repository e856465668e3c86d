//! A member of the Raft group: a state machine that wraps raft-rs.
//!
//! ```text
//!   tick, step, propose ─▶ member ─▶ ready ─▶ send ── at once
//!                             ▲        └────▶ write ─ to disk
//!                             └── persisted ◀───┘
//!                                    └──▶ messages that needed the write; applied results
//! ```
//!
//! Invariants:
//! - Votes and entries are on disk before another member learns of them.
//! - A membership change is applied only after its commit is on disk. Otherwise a member could
//!   restart with the old members and be elected by too few. The same holds for the roles and
//!   addresses of nodes.
//! - Other commits need not be on disk, because the leader resends them. Until then a restarted
//!   member serves nothing ([`RaftMember::is_caught_up`]).
//! - A member whose log is an old copy does not vote until the leader has sent it a snapshot.
//! - A member forgets a leader that is silent for an election timeout, whether it votes or not.
//! - A member that cannot decode an entry stops. It resumes after an upgrade to a release that can.
//!
//! The replicated state is the *topology*: the cluster's nodes, slots and roles. A *lease* is a
//! primary's time-limited right to serve. It is requested as a ReadIndex, and the leader adds the
//! duration to the request's context.

mod leases;
mod transfer;

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use protobuf::Message as _;
use raft::{
    GetEntriesContext, RawNode, Ready, SnapshotStatus, StateRole, Storage as _,
    eraftpb::{ConfChangeV2, ConfState, Entry, EntryType, Message, MessageType},
};

use super::{
    log::{LogWrite, PersistedLog, RaftLog},
    message::RaftMessage,
    voters::{self, MemberProgress},
};
use crate::{
    cluster::{
        RaftStateError,
        failover::lease::{LeaseGrants, LeaseRequest},
    },
    topology::{Topology, TopologyError, TopologyProposal},
};

/// Maximum bytes of entries per message, unless a single entry is larger.
const MESSAGE_BYTES_MAX: u64 = 1 << 20;
/// Maximum number of in-flight append messages per member.
const INFLIGHT_MESSAGES_MAX: usize = 64;
/// Maximum lag, in entries, at which a learner may become a voter.
const LAG_ENTRIES_MAX: u64 = 64;
/// The election timeouts for which a restored member abstains.
const ABSTAINED_ELECTIONS: u64 = 5;

/// Raft timeouts, in ticks, and the log size limit.
#[derive(Clone, Debug)]
pub struct RaftTuning {
    /// The range of the randomized election timeout.
    pub election_ticks: Range<usize>,
    /// Ticks of silence until a voter is replaced by a learner.
    pub voter_timeout_ticks: u64,
    /// Number of entries after the snapshot at which the log is compacted.
    pub entries_max: usize,
}

/// What a candidate's log must reach to get a member's vote, in addition to the member's own log.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct VoteThreshold {
    /// An index, in any term.
    pub(crate) index: u64,
    /// A term and an index, in Raft's order of logs.
    pub(crate) last_entry: (u64, u64),
}

/// The I/O that must be performed before the member continues.
#[derive(Debug, Default, PartialEq)]
pub struct RaftReady {
    /// May be sent at once.
    pub messages: Vec<RaftMessage>,
    /// Must be on disk before [`RaftMember::on_persisted`] is called.
    pub write: LogWrite,
}

/// The result of a completed write.
#[derive(Debug, Default, PartialEq)]
pub struct PersistOutcome {
    /// Messages to send.
    pub messages: Vec<RaftMessage>,
    /// The request IDs and results of the applied proposals.
    pub applied: Vec<(u128, Result<(), TopologyError>)>,
}

/// Whether any entry changes the Raft membership, a node's role or a node's address. A restarted
/// node must know its role. If it did not know the other nodes' addresses and its own had changed,
/// they would never find each other again.
fn changes_membership(entries: &[Entry]) -> bool {
    let has = |data: &[u8], name: &[u8]| data.windows(name.len()).any(|part| part == name);
    // The serialized names of the entries that make a replica, elect a primary, set an address,
    // change users and finalize an upgrade. A node must restart neither with a user that was
    // deleted, nor with an earlier feature version.
    let names = [
        &b"{\"Replicate\":"[..],
        b"{\"Lead\":",
        b"{\"NodeAddress\":",
        b"{\"SetUsers\":",
        b"{\"FinalizeUpgrade\":",
    ];
    let changes_node = |data: &[u8]| names.iter().any(|name| has(data, name));
    entries
        .iter()
        .any(|entry| entry.get_entry_type() != EntryType::EntryNormal || changes_node(&entry.data))
}

/// A member of the Raft group, as a state machine.
pub struct RaftMember {
    raft: RawNode<RaftLog>,
    tuning: RaftTuning,
    /// Its election timeout is fixed in raft-rs, so each tick then counts twice there.
    pub(crate) halves_election_timeout: bool,
    start_id: u64,
    ready: Option<(Ready, LogWrite)>,
    /// Committed entries that change the membership, and whose commit is not on disk yet.
    committed: Vec<Entry>,
    now_tick: u64,
    /// When each member was last heard.
    last_heard: BTreeMap<u64, u64>,
    was_leader: bool,
    /// The commit index at the time when this member found its leader.
    catch_up_index: Option<u64>,
    /// The interval between lease requests, in ticks.
    renewal_interval: Option<u64>,
    /// Answered lease requests: the request's tick, the commit index then, and the granted lease.
    lease_responses: Vec<(u64, u64, Option<u64>)>,
    /// Number of lease requests sent.
    lease_requests: u64,
    /// The term in which the last one was granted.
    lease_term: u64,
    /// As the leader: requests have been queued since the last ready batch.
    has_new_lease_requests: bool,
    disk: transfer::SlowDiskState,
    /// As the leader: the last lease request of each member, and the longest lease to grant.
    grants: LeaseGrants,
    /// The member has acknowledged entries up to this index. Its log may be an old copy that lacks
    /// some.
    acked_index: u64,
    /// Until this tick it neither votes nor campaigns, unless it has caught up with a leader.
    abstains_until: u64,
    vote_threshold: VoteThreshold,
    has_withheld_vote: bool,
    /// The term in which it has split the vote with a weaker candidate.
    split_vote_term: Option<u64>,
    /// Members whose lease requests are ignored.
    denied_members: Vec<u64>,
    stop_reason: Option<String>,
}

impl std::fmt::Debug for RaftMember {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let raft = &self.raft.raft;
        write!(
            out,
            "Member {:x} in term {}: {:?}, leader {:x}",
            raft.id, raft.term, raft.state, raft.leader_id
        )
    }
}

impl RaftMember {
    /// Resumes a member from its persistent state. `start_id` is random, and distinguishes this
    /// start from others.
    ///
    /// # Errors
    /// The persistent state is unusable.
    pub fn new(
        id: u64,
        persisted: PersistedLog,
        tuning: RaftTuning,
        start_id: u64,
    ) -> Result<Self, RaftStateError> {
        let config = raft::Config {
            id,
            election_tick: tuning.election_ticks.start,
            min_election_tick: tuning.election_ticks.start,
            max_election_tick: tuning.election_ticks.end,
            heartbeat_tick: 1,
            pre_vote: true,
            check_quorum: true,
            applied: persisted.snapshot_index(),
            max_size_per_msg: MESSAGE_BYTES_MAX,
            max_inflight_msgs: INFLIGHT_MESSAGES_MAX,
            ..raft::Config::default()
        };
        let log = RaftLog::new(persisted).map_err(RaftStateError::InvalidSnapshot)?;
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let raft = RawNode::new(&config, log, &logger).map_err(RaftStateError::Raft)?;
        let (committed, last_heard) = (Vec::new(), BTreeMap::new());
        let mut member = Self {
            raft,
            tuning,
            halves_election_timeout: false,
            start_id,
            ready: None,
            committed,
            now_tick: 0,
            last_heard,
            was_leader: false,
            catch_up_index: None,
            renewal_interval: None,
            lease_responses: Vec::new(),
            lease_requests: 0,
            lease_term: 0,
            has_new_lease_requests: false,
            disk: transfer::SlowDiskState::default(),
            grants: LeaseGrants::default(),
            acked_index: 0,
            abstains_until: 0,
            vote_threshold: VoteThreshold::default(),
            has_withheld_vote: false,
            split_vote_term: None,
            denied_members: Vec::new(),
            stop_reason: None,
        };
        // With learners it waits, because one of them may know that the log is an old copy.
        if member.conf_state().learners.is_empty() {
            member.lead_as_sole_voter();
        }
        Ok(member)
    }

    /// Whether this member is the only voter, and so a majority by itself.
    pub(crate) fn is_sole_voter(&self) -> bool {
        self.conf_state().voters == [self.id()] && self.conf_state().voters_outgoing.is_empty()
    }

    /// Makes the only voter the leader. This has no effect if the log has a newer configuration.
    pub(crate) fn lead_as_sole_voter(&mut self) {
        if self.is_sole_voter() && !self.is_leader() {
            self.abstains_until = 0;
            let _ = self.raft.campaign();
            self.catch_up_index = self.is_leader().then(|| self.last_index());
        }
    }

    /// The index of the last entry.
    pub(crate) fn last_index(&self) -> u64 {
        self.raft.raft.raft_log.last_index()
    }

    /// The term and the index of the last entry.
    pub(crate) fn last_entry(&self) -> (u64, u64) {
        (self.raft.raft.raft_log.last_term(), self.last_index())
    }

    /// Advances time by one tick. Missed ticks are not made up.
    pub fn tick(&mut self) {
        if self.stop_reason.is_some() {
            return;
        }
        self.now_tick += 1;
        if self.is_caught_up() {
            self.abstains_until = 0;
        }
        self.forget_silent_leader();
        if self.abstains() && self.leader().is_none() {
            return;
        }
        self.raft.raft.election_elapsed += usize::from(self.halves_election_timeout);
        if self.lacks_acked_entries() {
            // It must not campaign, but the leader's silence still counts.
            self.raft.raft.election_elapsed += 1;
            return;
        }
        self.raft.tick();
        if self.split_vote_term.take() == Some(self.term()) && self.is_candidate() {
            // Only one of the candidates retries, so it need not wait for another timeout.
            let _ = self.raft.campaign();
        }
        if self.is_leader() {
            if !self.was_leader {
                // A new leader has not heard from anyone yet, which does not count as silence.
                self.last_heard.clear();
            }
            self.reconcile_members();
        }
        self.was_leader = self.is_leader();
        if self.leader().is_none() {
            self.catch_up_index = None;
        } else if self.catch_up_index.is_none() || self.is_renewal_due() {
            self.request_lease();
        }
    }

    /// raft-rs forgets a leader only by campaigning, which a learner never does.
    fn forget_silent_leader(&mut self) {
        if !self.is_leader() && self.raft.raft.election_elapsed >= self.tuning.election_ticks.end {
            self.raft.raft.leader_id = raft::INVALID_ID;
            self.catch_up_index = None;
        }
    }

    /// Whether a message shows that this member has acknowledged entries that its log lacks.
    pub(crate) fn has_lost_entries(&self, message: &Message) -> bool {
        message.get_msg_type() == MessageType::MsgHeartbeat
            && message.commit > self.raft.raft.raft_log.last_index()
    }

    /// Whether the member has detected lost entries and has not caught up yet.
    #[must_use]
    pub fn lacks_acked_entries(&self) -> bool {
        self.raft.raft.raft_log.committed < self.acked_index
    }

    /// The log was restored from a copy, so it may lack committed entries. Its vote could then
    /// elect a member that lacks them too. The other voters get time to elect a leader without it.
    /// That time is bounded, because all of them may have been restored.
    pub(crate) fn abstain_after_restore(&mut self) {
        let election_ticks = self.tuning.election_ticks.end as u64;
        self.abstains_until = self.now_tick + ABSTAINED_ELECTIONS * election_ticks;
    }

    /// Whether the member neither votes nor campaigns.
    pub(crate) fn abstains(&self) -> bool {
        self.now_tick < self.abstains_until
    }

    pub(crate) fn stop_abstaining(&mut self) {
        self.abstains_until = 0;
    }

    pub(crate) fn set_vote_threshold(&mut self, threshold: VoteThreshold) {
        self.vote_threshold = threshold;
    }

    /// Whether the member has ignored a message of an election since its start.
    pub(crate) fn has_withheld_vote(&self) -> bool {
        self.has_withheld_vote
    }

    /// Enters a later term as if it had voted in it, which an old copy of its log would not show.
    pub(crate) fn forgo_votes_through(&mut self, term: u64) {
        if term > self.term() {
            self.raft.raft.become_follower(term, raft::INVALID_ID);
            self.raft.raft.vote = self.id();
        }
    }

    /// Whether the member takes part in the election that a message belongs to, its own included.
    fn may_vote(&self, message: &Message) -> bool {
        let candidate = match message.get_msg_type() {
            // Raft itself rejects a log that is older than this member's.
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => {
                self.last_entry().max((message.log_term, message.index))
            }
            _ => self.last_entry(),
        };
        let VoteThreshold { index, last_entry } = self.vote_threshold;
        let is_recent = candidate.1 >= index && candidate >= last_entry;
        is_recent && !self.lacks_acked_entries() && !self.abstains()
    }

    /// Requests a snapshot from the sender of a heartbeat, because a leader never resends entries
    /// that it considers acknowledged.
    fn request_snapshot(&mut self, heartbeat: &Message) {
        if !self.lacks_acked_entries() {
            tracing::warn!("The log of this node is an old copy. It fetches the leader's state");
        }
        self.acked_index = self.acked_index.max(heartbeat.commit);
        let mut request = Message {
            from: self.id(),
            to: heartbeat.from,
            term: heartbeat.term,
            reject: true,
            // The leader ignores the rejection of an index below the acknowledged one.
            index: u64::MAX,
            request_snapshot: heartbeat.commit,
            ..Message::default()
        };
        request.set_msg_type(MessageType::MsgAppendResponse);
        self.raft.raft.msgs.push(request);
    }

    /// Handles a message from another member.
    pub(crate) fn step(&mut self, mut message: Message) {
        if self.stop_reason.is_some() {
            return;
        }
        if self.has_lost_entries(&message) {
            self.request_snapshot(&message);
            message.commit = self.committed();
        }
        match message.get_msg_type() {
            MessageType::MsgReadIndex if self.denied_members.contains(&message.from) => return,
            MessageType::MsgReadIndex => {
                self.last_heard.insert(message.from, self.now_tick);
                return self.step_lease_request(message);
            }
            MessageType::MsgPropose
                if message.entries.iter().all(|it| self.is_appended(&it.data)) =>
            {
                return;
            }
            MessageType::MsgTimeoutNow if self.declines_offer(&message) => return,
            MessageType::MsgRequestVote
            | MessageType::MsgRequestPreVote
            | MessageType::MsgRequestPreVoteResponse
            | MessageType::MsgTimeoutNow
                if !self.may_vote(&message) =>
            {
                self.has_withheld_vote = true;
                return;
            }
            MessageType::MsgRequestVote if self.outranks_candidate(&message) => {
                self.split_vote_term = Some(message.term);
            }
            _ => {}
        }
        self.last_heard.insert(message.from, self.now_tick);
        // A message that does not fit the current state is treated as lost.
        let _ = self.raft.step(message);
    }

    fn is_candidate(&self) -> bool {
        self.raft.raft.state == StateRole::Candidate
    }

    /// Whether this member campaigns in the term of another's request for votes, and has the newer
    /// log or else the higher ID.
    fn outranks_candidate(&self, request: &Message) -> bool {
        let own = (self.raft.raft.raft_log.last_term(), self.last_index(), self.id());
        self.is_candidate()
            && request.term == self.term()
            && own > (request.log_term, request.index, request.from)
    }

    /// Sends a proposal to the leader. It may get lost.
    pub fn propose(&mut self, proposal: &TopologyProposal) {
        let data = serde_json::to_vec(proposal).expect("plain data");
        if self.stop_reason.is_none() && !self.is_appended(&data) {
            // Without a leader it is treated as lost.
            let _ = self.raft.propose(Vec::new(), data);
        }
    }

    /// Whether this member leads, and has yet to apply an entry with this proposal. Each retry
    /// would cost another sync, on a disk that is already too slow for the proposer.
    fn is_appended(&self, data: &[u8]) -> bool {
        let stored = self.raft.store().persisted.entries.iter().rev();
        let unapplied = stored.take_while(|entry| entry.index > self.applied_index());
        let mut entries = unapplied.chain(self.raft.raft.raft_log.unstable_entries());
        self.is_leader() && entries.any(|entry| entry.get_data() == data)
    }

    /// The next ready batch, if there is anything to do.
    ///
    /// # Panics
    /// If the previous batch was not completed with [`Self::on_persisted`].
    pub fn next_ready(&mut self) -> Option<RaftReady> {
        assert!(self.ready.is_none(), "the previous ready batch is not completed");
        if self.stop_reason.is_some() {
            return None;
        }
        if !self.committed.is_empty() {
            let hard_state = Some(self.raft.raft.hard_state());
            return Some(RaftReady {
                write: LogWrite { hard_state, ..LogWrite::default() },
                ..RaftReady::default()
            });
        }
        self.confirm_lease_requests();
        self.offer_leadership_if_slow();
        if self.raft.has_ready() {
            let mut ready = self.raft.ready();
            let messages = ready.take_messages();
            for read_state in ready.take_read_states() {
                if let Some((request, lease_ms)) = LeaseRequest::decode(&read_state.request_ctx)
                    && request.start_id == self.start_id
                {
                    self.catch_up_index = self.catch_up_index.or(Some(read_state.index));
                    self.lease_term = self.term();
                    self.lease_responses.push((request.tick, read_state.index, lease_ms));
                }
            }
            let snapshot = Some(ready.snapshot().clone()).filter(|snapshot| !snapshot.is_empty());
            eagle_pmem::reached!("raft_snapshot_received", snapshot.is_some());
            let is_written = ready.must_sync() || changes_membership(ready.committed_entries());
            let write = LogWrite {
                hard_state: is_written.then(|| self.raft.raft.hard_state()),
                is_leader_snapshot: snapshot.is_some(),
                snapshot,
                entries: ready.take_entries(),
            };
            self.ready = Some((ready, write.clone()));
            return Some(RaftReady { messages: self.encode_messages(messages), write });
        }
        let (log, entries_max) = (self.raft.store(), self.tuning.entries_max);
        if log.persisted.entries.len() > entries_max
            && log.applied > log.persisted.snapshot_index() + (entries_max / 2) as u64
        {
            let snapshot = Some(log.current_snapshot().expect("an applied entry is in the log"));
            // The commit index on disk must not be lower than the snapshot's.
            let hard_state = Some(self.raft.raft.hard_state());
            let write = LogWrite { hard_state, snapshot, ..LogWrite::default() };
            self.raft.mut_store().persisted.apply_write(&write);
            return Some(RaftReady { write, ..RaftReady::default() });
        }
        None
    }

    /// Called when the last batch's write is durable.
    pub fn on_persisted(&mut self) -> PersistOutcome {
        let mut outcome = PersistOutcome::default();
        let Some((mut ready, write)) = self.ready.take() else {
            let committed = std::mem::take(&mut self.committed);
            if !committed.is_empty() {
                self.raft.mut_store().persisted.hard_state = self.raft.raft.hard_state();
                self.apply(committed, &mut outcome);
                self.raft.advance_apply();
            }
            return outcome;
        };
        let log = self.raft.mut_store();
        log.persisted.apply_write(&write);
        if write.is_leader_snapshot
            && let Err(error) = log.restore_from_snapshot()
        {
            self.stop_reason = Some(format!("the leader's topology cannot be read: {error}"));
            return outcome;
        }
        outcome.messages = self.encode_messages(ready.take_persisted_messages());
        self.apply(ready.take_committed_entries(), &mut outcome);
        if self.stop_reason.is_some() {
            return outcome;
        }
        let mut light = self.raft.advance(ready);
        let messages = light.take_messages();
        outcome.messages.extend(self.encode_messages(messages));
        let committed = light.take_committed_entries();
        if changes_membership(&committed) {
            self.committed = committed;
        } else if !committed.is_empty() {
            self.apply(committed, &mut outcome);
            self.raft.advance_apply();
        }
        outcome
    }

    /// The current tick.
    #[must_use]
    pub fn now_tick(&self) -> u64 {
        self.now_tick
    }

    /// Stops taking part in Raft.
    pub(crate) fn stop(&mut self, reason: &str) {
        self.stop_reason = Some(reason.to_owned());
    }

    /// The voters, including the outgoing ones during a change.
    pub(crate) fn voters(&self) -> impl Iterator<Item = u64> {
        let ConfState { voters, voters_outgoing, .. } = self.conf_state();
        voters.iter().chain(voters_outgoing.iter().filter(|id| !voters.contains(id))).copied()
    }

    pub(crate) fn is_voter(&self) -> bool {
        self.voters().any(|id| id == self.id())
    }

    /// On the leader, the index up to which a member is known to have its log.
    fn matched_index(&self, member: u64) -> u64 {
        self.raft.raft.prs().get(member).map_or(0, |progress| progress.matched)
    }

    /// The member's Raft ID.
    pub(crate) fn id(&self) -> u64 {
        self.raft.raft.id
    }

    /// Whether this member is the leader.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.raft.raft.state == StateRole::Leader
    }

    /// The leader, if this member has heard from one within the longest election timeout.
    #[must_use]
    pub fn leader(&self) -> Option<u64> {
        Some(self.raft.raft.leader_id).filter(|leader| *leader != 0 && self.stop_reason.is_none())
    }

    /// Whether the topology is as recent as the leader's was when this member found it. A node that
    /// was down may have lost slots meanwhile, and must not serve them.
    #[must_use]
    pub fn is_caught_up(&self) -> bool {
        self.catch_up_index.is_some_and(|index| self.applied_index() >= index)
    }

    /// The current term.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.raft.raft.term
    }

    /// The commit index.
    #[must_use]
    pub fn committed(&self) -> u64 {
        self.raft.raft.raft_log.committed
    }

    /// Whether all entries that this member has are applied.
    #[must_use]
    pub fn has_applied_all(&self) -> bool {
        self.applied_index() == self.raft.raft.raft_log.last_index()
    }

    /// The index of the last applied entry.
    #[must_use]
    pub fn applied_index(&self) -> u64 {
        self.raft.store().applied
    }

    /// The topology at that entry.
    #[must_use]
    pub fn topology(&self) -> &Arc<Topology> {
        &self.raft.store().topology
    }

    /// The members at that entry.
    #[must_use]
    pub fn conf_state(&self) -> &ConfState {
        &self.raft.store().conf
    }

    /// The reason why the member has stopped, if it has.
    #[must_use]
    pub fn stop_reason(&self) -> Option<&str> {
        self.stop_reason.as_deref()
    }

    /// Whether this member is the leader or has heard from it within the shortest election timeout.
    #[must_use]
    pub fn has_live_leader(&self) -> bool {
        self.leader().is_some_and(|leader| leader == self.id() || self.is_reachable(leader))
    }

    fn is_reachable(&self, member: u64) -> bool {
        let ticks = self.tuning.election_ticks.start >> u8::from(self.halves_election_timeout);
        self.last_heard.get(&member).is_some_and(|heard| self.now_tick - heard < ticks as u64)
    }

    fn encode_messages(&mut self, messages: Vec<Message>) -> Vec<RaftMessage> {
        let mut encoded = Vec::new();
        for mut message in messages {
            self.mark_offer(&mut message);
            encoded.push(RaftMessage::new(&message));
            if message.get_msg_type() == MessageType::MsgSnapshot {
                // If it gets lost, the next heartbeat shows that the receiver still lacks it.
                self.raft.report_snapshot(message.to, SnapshotStatus::Finish);
            }
        }
        encoded
    }

    fn apply(&mut self, entries: Vec<Entry>, outcome: &mut PersistOutcome) {
        for entry in entries {
            if let Err(error) = self.apply_one(&entry, outcome) {
                let index = entry.index;
                self.stop_reason =
                    Some(format!("entry {index} of the log needs a newer release: {error}"));
                return;
            }
            self.raft.mut_store().applied = entry.index;
        }
    }

    fn apply_one(
        &mut self,
        entry: &Entry,
        outcome: &mut PersistOutcome,
    ) -> Result<(), RaftStateError> {
        let change = match entry.get_entry_type() {
            EntryType::EntryNormal if entry.data.is_empty() => return Ok(()),
            EntryType::EntryNormal => {
                let proposal: TopologyProposal =
                    serde_json::from_slice(&entry.data).map_err(RaftStateError::InvalidProposal)?;
                let topology = Arc::make_mut(&mut self.raft.mut_store().topology);
                outcome.applied.push((proposal.request_id, topology.apply(&proposal)));
                return Ok(());
            }
            EntryType::EntryConfChange => return Err(RaftStateError::LegacyConfChange),
            EntryType::EntryConfChangeV2 => {
                let mut change = ConfChangeV2::default();
                change.merge_from_bytes(&entry.data).map_err(RaftStateError::InvalidConfChange)?;
                change
            }
        };
        self.raft.mut_store().conf =
            self.raft.apply_conf_change(&change).map_err(RaftStateError::Raft)?;
        Ok(())
    }

    /// On the leader, updates the Raft membership to match the topology.
    fn reconcile_members(&mut self) {
        let now = self.now_tick;
        let raft = &self.raft.raft;
        if raft.has_pending_conf() || raft.lead_transferee.is_some() {
            return;
        }
        let last = raft.raft_log.last_index();
        let health = |id: u64| {
            let heard = self.last_heard.get(&id).copied();
            let matched = self.matched_index(id);
            match heard {
                _ if id == raft.id => MemberProgress::Current,
                Some(heard) if now - heard >= self.tuning.voter_timeout_ticks => {
                    MemberProgress::Gone
                }
                Some(_)
                    if self.is_reachable(id)
                        && matched + LAG_ENTRIES_MAX >= last
                        && matched > 0 =>
                {
                    MemberProgress::Current
                }
                _ => MemberProgress::Lagging,
            }
        };
        let nodes = self.topology().nodes();
        let members =
            nodes.map(|node| (node.id.raft_id(), node.addresses.failure_domain())).collect();
        let async_nodes = self.topology().nodes().filter(|node| node.addresses.is_async);
        let async_ids = async_nodes.map(|node| node.id.raft_id()).collect();
        // The next step towards 1, 3 or 5 voters that are spread over zones and hosts.
        match voters::next(self.conf_state(), &members, &async_ids, raft.id, health) {
            voters::VoterStep::None => {}
            // If it gets lost, a later tick proposes it again.
            voters::VoterStep::Change(change) => {
                drop(self.raft.propose_conf_change(Vec::new(), change));
            }
            voters::VoterStep::TransferLeadership(to) => {
                self.transfer_leadership(Some(to));
            }
        }
        // Silence is counted from the first tick in which a member could have been heard.
        for id in self.conf_state().voters.clone() {
            self.last_heard.entry(id).or_insert(now);
        }
    }

    /// All entries after the snapshot, for tests that compare members.
    #[doc(hidden)]
    #[must_use]
    pub fn entries(&self) -> Vec<Entry> {
        let log = self.raft.store();
        let (from, to) = (log.persisted.snapshot_index() + 1, log.applied + 1);
        log.entries(from, to, None, GetEntriesContext::empty(false)).unwrap_or_default()
    }
}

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
//!   member serves nothing ([`Member::is_current`]).
//! - A member whose log is an old copy does not vote until the leader has sent it a snapshot.
//! - A member that cannot decode an entry stops. It resumes after an upgrade to a release that can.

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use protobuf::Message as _;
use raft::{
    GetEntriesContext, RawNode, Ready, SnapshotStatus, StateRole, Storage as _,
    eraftpb::{ConfChangeV2, ConfState, Entry, EntryType, Message, MessageType},
};

use super::{
    log::{Kept, LogWrite, RaftLog},
    message::Letter,
    voters::{self, Health},
};
use crate::{
    cluster::failover::lease::{LeaseGrants, LeaseRequest},
    topology::{Proposal, Refusal, Topology},
};

/// Maximum bytes of entries per message, unless a single entry is larger.
const MESSAGE_BYTES: u64 = 1 << 20;
/// Maximum number of in-flight append messages per member.
const MESSAGES_UNDER_WAY: usize = 64;
/// Maximum lag, in entries, at which a learner may become a voter.
const BEHIND_MAX: u64 = 64;

/// Raft timeouts, in ticks, and the log size limit.
#[derive(Clone, Debug)]
pub struct Tuning {
    /// The range of the randomized election timeout.
    pub election: Range<usize>,
    /// Ticks of silence until a voter is replaced by a learner.
    pub gone: u64,
    /// Number of entries after the snapshot at which the log is compacted.
    pub entries_max: usize,
}

/// The I/O that must be performed before the member continues.
#[derive(Debug, Default, PartialEq)]
pub struct Turn {
    /// May be sent at once.
    pub send: Vec<Letter>,
    /// Must be on disk before [`Member::written`] is called.
    pub write: LogWrite,
}

/// The result of a completed write.
#[derive(Debug, Default, PartialEq)]
pub struct Outcome {
    /// Messages to send.
    pub send: Vec<Letter>,
    /// The request IDs and results of the applied proposals.
    pub applied: Vec<(u128, Result<(), Refusal>)>,
}

/// Whether any entry changes the Raft membership, a node's role or a node's address. A restarted
/// node must know its role. If it did not know the other nodes' addresses and its own had changed,
/// they would never find each other again.
fn change_members(entries: &[Entry]) -> bool {
    let has = |data: &[u8], name: &[u8]| data.windows(name.len()).any(|part| part == name);
    let names = [&b"{\"Replicate\":"[..], b"{\"Lead\":", b"{\"NodeAddress\":"];
    let changes_node = |data: &[u8]| names.iter().any(|name| has(data, name));
    entries
        .iter()
        .any(|entry| entry.get_entry_type() != EntryType::EntryNormal || changes_node(&entry.data))
}

/// A member of the Raft group, as a state machine.
pub struct Member {
    raft: RawNode<RaftLog>,
    tuning: Tuning,
    start: u64,
    ready: Option<(Ready, LogWrite)>,
    /// Committed entries that change the membership, and whose commit is not on disk yet.
    committed: Vec<Entry>,
    now: u64,
    /// When each member was last heard.
    heard: BTreeMap<u64, u64>,
    was_leader: bool,
    /// The commit index at the time when this member found its leader.
    begins_at: Option<u64>,
    /// The interval between lease requests, in ticks.
    asks: Option<u64>,
    /// Answered lease requests: the request's tick, the commit index then, and the granted lease.
    answers: Vec<(u64, u64, Option<u64>)>,
    /// Number of lease requests sent.
    requests: u64,
    grants: LeaseGrants,
    /// The member has acknowledged entries up to this index. Its log may be an old copy that lacks
    /// some.
    acknowledged: u64,
    /// Members whose lease requests are ignored.
    refused: Vec<u64>,
    halted: Option<String>,
}

impl std::fmt::Debug for Member {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let raft = &self.raft.raft;
        write!(
            out,
            "Member {:x} in term {}: {:?}, leader {:x}",
            raft.id, raft.term, raft.state, raft.leader_id
        )
    }
}

impl Member {
    /// Resumes a member from its persistent state. `start` is random, and distinguishes this start
    /// from others.
    ///
    /// # Errors
    /// The persistent state is unusable.
    pub fn new(id: u64, kept: Kept, tuning: Tuning, start: u64) -> Result<Self, String> {
        let config = raft::Config {
            id,
            election_tick: tuning.election.start,
            min_election_tick: tuning.election.start,
            max_election_tick: tuning.election.end,
            heartbeat_tick: 1,
            pre_vote: true,
            check_quorum: true,
            applied: kept.base(),
            max_size_per_msg: MESSAGE_BYTES,
            max_inflight_msgs: MESSAGES_UNDER_WAY,
            ..raft::Config::default()
        };
        let log = RaftLog::new(kept)
            .map_err(|error| format!("the topology on disk cannot be read: {error}"))?;
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let raft = RawNode::new(&config, log, &logger).map_err(|error| error.to_string())?;
        let (committed, heard) = (Vec::new(), BTreeMap::new());
        let mut member = Self {
            raft,
            tuning,
            start,
            ready: None,
            committed,
            now: 0,
            heard,
            was_leader: false,
            begins_at: None,
            asks: None,
            answers: Vec::new(),
            requests: 0,
            grants: LeaseGrants::default(),
            acknowledged: 0,
            refused: Vec::new(),
            halted: None,
        };
        if member.conf().voters == [id] && member.conf().voters_outgoing.is_empty() {
            // The only voter can elect itself. This has no effect if the log has a newer
            // configuration.
            let _ = member.raft.campaign();
            member.begins_at =
                Some(member.raft.raft.raft_log.last_index()).filter(|_| member.is_leader());
        }
        Ok(member)
    }

    /// Advances time by one tick. Missed ticks are not made up.
    pub fn tick(&mut self) {
        if self.halted.is_some() {
            return;
        }
        self.now += 1;
        if self.lacks_acknowledged() {
            return;
        }
        self.raft.tick();
        if self.is_leader() {
            if !self.was_leader {
                // A new leader has not heard from anyone yet, which does not count as silence.
                self.heard.clear();
            }
            self.tend_members();
        }
        self.was_leader = self.is_leader();
        if self.leader().is_none() {
            self.begins_at = None;
        } else if self.begins_at.is_none()
            || self.asks.is_some_and(|every| self.now.is_multiple_of(every))
        {
            self.ask();
        }
    }

    /// Sends a ReadIndex request. The leader responds with its commit index once a majority has
    /// confirmed its leadership.
    pub(crate) fn ask(&mut self) {
        // A response meant for an earlier start would be stale.
        self.requests += 1;
        let request = LeaseRequest { start: self.start, tick: self.now, serial: self.requests };
        if let Some(context) = self.grant_lease(self.id(), &request.encode()) {
            self.raft.read_index(context);
        }
    }

    /// The context with which a member's request proceeds. `None` for a duplicate.
    fn grant_lease(&mut self, member: u64, context: &[u8]) -> Option<Vec<u8>> {
        if !self.is_leader() {
            return Some(context.to_vec());
        }
        let node = self.topology().nodes().find(|node| node.id.raft() == member);
        let bound_ms = node.map_or(0, |node| node.addresses.node_timeout_ms / 2);
        self.grants.grant(member, context, bound_ms)
    }

    /// Sets the longest lease that this member grants as the leader.
    pub(crate) fn grant_leases(&mut self, longest_ms: u64) {
        self.grants.longest_ms = longest_ms;
    }

    /// The lease duration that came with [`Self::last_answer`], if the leader specified one.
    pub(crate) fn granted_ms(&self) -> Option<u64> {
        let known = self.answers.iter().filter(|(_, index, _)| *index <= self.applied());
        known.max_by_key(|(asked, ..)| *asked)?.2
    }

    /// Whether a message shows that this member has acknowledged entries that its log lacks.
    pub(crate) fn has_lost_entries(&self, message: &Message) -> bool {
        message.get_msg_type() == MessageType::MsgHeartbeat
            && message.commit > self.raft.raft.raft_log.last_index()
    }

    /// Whether the member has detected lost entries and has not caught up yet.
    #[must_use]
    pub fn lacks_acknowledged(&self) -> bool {
        self.raft.raft.raft_log.committed < self.acknowledged
    }

    /// Requests a snapshot from the sender of a heartbeat, because a leader never resends entries
    /// that it considers acknowledged.
    fn request_snapshot(&mut self, heartbeat: &Message) {
        if !self.lacks_acknowledged() {
            tracing::warn!("The log of this node is an old copy. It fetches the leader's state");
        }
        self.acknowledged = self.acknowledged.max(heartbeat.commit);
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
    pub(crate) fn hear(&mut self, mut message: Message) {
        if self.halted.is_some() {
            return;
        }
        if self.has_lost_entries(&message) {
            self.request_snapshot(&message);
            message.commit = self.committed();
        }
        match message.get_msg_type() {
            MessageType::MsgReadIndex if self.refused.contains(&message.from) => return,
            MessageType::MsgReadIndex => {
                let context = self.grant_lease(message.from, &message.entries[0].data);
                let Some(context) = context else { return };
                message.entries[0].data = context.into();
            }
            MessageType::MsgRequestVote
            | MessageType::MsgRequestPreVote
            | MessageType::MsgTimeoutNow
                if self.lacks_acknowledged() =>
            {
                return;
            }
            _ => {}
        }
        self.heard.insert(message.from, self.now);
        // A message that does not fit the current state is treated as lost.
        let _ = self.raft.step(message);
    }

    /// Sends a proposal to the leader. It may get lost.
    pub fn propose(&mut self, proposal: &Proposal) {
        if self.halted.is_none() {
            let data = serde_json::to_vec(proposal).expect("plain data");
            // Without a leader it is treated as lost.
            let _ = self.raft.propose(Vec::new(), data);
        }
    }

    /// The next ready batch, if there is anything to do.
    ///
    /// # Panics
    /// If the previous batch was not completed with [`Self::written`].
    pub fn turn(&mut self) -> Option<Turn> {
        assert!(self.ready.is_none(), "the previous ready batch is not completed");
        if self.halted.is_some() {
            return None;
        }
        if !self.committed.is_empty() {
            let hard = Some(self.raft.raft.hard_state());
            return Some(Turn {
                write: LogWrite { hard, ..LogWrite::default() },
                ..Turn::default()
            });
        }
        if self.raft.has_ready() {
            let mut ready = self.raft.ready();
            let messages = ready.take_messages();
            for answer in ready.take_read_states() {
                if let Some((request, lease_ms)) = LeaseRequest::decode(&answer.request_ctx)
                    && request.start == self.start
                {
                    self.begins_at = self.begins_at.or(Some(answer.index));
                    self.answers.push((request.tick, answer.index, lease_ms));
                }
            }
            let snapshot = Some(ready.snapshot().clone()).filter(|snapshot| !snapshot.is_empty());
            let is_written = ready.must_sync() || change_members(ready.committed_entries());
            let write = LogWrite {
                hard: is_written.then(|| self.raft.raft.hard_state()),
                is_received: snapshot.is_some(),
                snapshot,
                entries: ready.take_entries(),
            };
            self.ready = Some((ready, write.clone()));
            return Some(Turn { send: self.letters(messages), write });
        }
        let (log, entries_max) = (self.raft.store(), self.tuning.entries_max);
        if log.kept.entries.len() > entries_max
            && log.applied > log.kept.base() + (entries_max / 2) as u64
        {
            let snapshot = Some(log.snapshot_now().expect("an applied entry is in the log"));
            // The commit index on disk must not be lower than the snapshot's.
            let hard = Some(self.raft.raft.hard_state());
            let write = LogWrite { hard, snapshot, ..LogWrite::default() };
            self.raft.mut_store().kept.write(&write);
            return Some(Turn { write, ..Turn::default() });
        }
        None
    }

    /// Called when the last batch's write is durable.
    pub fn written(&mut self) -> Outcome {
        let mut outcome = Outcome::default();
        let Some((mut ready, write)) = self.ready.take() else {
            let committed = std::mem::take(&mut self.committed);
            if !committed.is_empty() {
                self.raft.mut_store().kept.hard = self.raft.raft.hard_state();
                self.apply(committed, &mut outcome);
                self.raft.advance_apply();
            }
            return outcome;
        };
        let log = self.raft.mut_store();
        log.kept.write(&write);
        if write.is_received
            && let Err(error) = log.begin_at_snapshot()
        {
            self.halted = Some(format!("the leader's topology cannot be read: {error}"));
            return outcome;
        }
        outcome.send = self.letters(ready.take_persisted_messages());
        self.apply(ready.take_committed_entries(), &mut outcome);
        if self.halted.is_some() {
            return outcome;
        }
        let mut light = self.raft.advance(ready);
        let messages = light.take_messages();
        outcome.send.extend(self.letters(messages));
        let committed = light.take_committed_entries();
        if change_members(&committed) {
            self.committed = committed;
        } else if !committed.is_empty() {
            self.apply(committed, &mut outcome);
            self.raft.advance_apply();
        }
        outcome
    }

    /// Sets the interval between lease requests, in ticks. `None` turns them off.
    pub fn keep_asking(&mut self, every: Option<u64>) {
        self.asks = every;
    }

    /// The tick of the last answered lease request whose commit index has been applied.
    pub fn last_answer(&mut self) -> Option<u64> {
        let applied = self.applied();
        let known = self.answers.iter().filter(|(_, index, _)| *index <= applied);
        let last = known.map(|(asked, ..)| *asked).max();
        self.answers.retain(|(asked, ..)| last.is_none_or(|last| *asked >= last));
        last
    }

    /// The current tick.
    #[must_use]
    pub fn now(&self) -> u64 {
        self.now
    }

    /// Ignores lease requests from these members from now on.
    pub(crate) fn refuse_questions(&mut self, of: Vec<u64>) {
        self.refused = of;
    }

    /// Stops taking part in Raft.
    pub(crate) fn halt(&mut self, why: &str) {
        self.halted = Some(why.to_owned());
    }

    /// Transfers leadership if this member is the leader. With `None`, picks the voter with the
    /// longest log. Returns false if no other voter could lead.
    pub fn hand_over(&mut self, to: Option<u64>) -> bool {
        let raft = &self.raft.raft;
        let voters =
            self.conf().voters.iter().filter(|voter| **voter != raft.id && self.is_heard(**voter));
        let best =
            voters.max_by_key(|voter| raft.prs().get(**voter).map(|progress| progress.matched));
        let to = to.or(best.copied());
        if let Some(to) = to
            && self.is_leader()
        {
            self.raft.transfer_leader(to);
        }
        to.is_some()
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

    /// The leader, if this member has heard from one recently.
    #[must_use]
    pub fn leader(&self) -> Option<u64> {
        Some(self.raft.raft.leader_id).filter(|leader| *leader != 0 && self.halted.is_none())
    }

    /// Whether the topology is as recent as the leader's was when this member found it. A node that
    /// was down may have lost slots meanwhile, and must not serve them.
    #[must_use]
    pub fn is_current(&self) -> bool {
        self.begins_at.is_some_and(|index| self.applied() >= index)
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
        self.applied() == self.raft.raft.raft_log.last_index()
    }

    /// The index of the last applied entry.
    #[must_use]
    pub fn applied(&self) -> u64 {
        self.raft.store().applied
    }

    /// The topology at that entry.
    #[must_use]
    pub fn topology(&self) -> &Arc<Topology> {
        &self.raft.store().topology
    }

    /// The members at that entry.
    #[must_use]
    pub fn conf(&self) -> &ConfState {
        &self.raft.store().conf
    }

    /// The reason why the member has stopped, if it has.
    #[must_use]
    pub fn halted(&self) -> Option<&str> {
        self.halted.as_deref()
    }

    /// Whether this member is the leader or has heard from it recently. A learner keeps its leader
    /// however long that is silent.
    #[must_use]
    pub fn hears_leader(&self) -> bool {
        self.leader().is_some_and(|leader| leader == self.id() || self.is_heard(leader))
    }

    fn is_heard(&self, member: u64) -> bool {
        self.heard
            .get(&member)
            .is_some_and(|heard| self.now - heard < self.tuning.election.start as u64)
    }

    fn letters(&mut self, messages: Vec<Message>) -> Vec<Letter> {
        let mut letters = Vec::new();
        for message in messages {
            letters.push(Letter::new(&message));
            if message.get_msg_type() == MessageType::MsgSnapshot {
                // If it gets lost, the next heartbeat shows that the receiver still lacks it.
                self.raft.report_snapshot(message.to, SnapshotStatus::Finish);
            }
        }
        letters
    }

    fn apply(&mut self, entries: Vec<Entry>, outcome: &mut Outcome) {
        for entry in entries {
            if let Err(error) = self.apply_one(&entry, outcome) {
                let index = entry.index;
                self.halted =
                    Some(format!("entry {index} of the log needs a newer release: {error}"));
                return;
            }
            self.raft.mut_store().applied = entry.index;
        }
    }

    fn apply_one(&mut self, entry: &Entry, outcome: &mut Outcome) -> Result<(), String> {
        let change = match entry.get_entry_type() {
            EntryType::EntryNormal if entry.data.is_empty() => return Ok(()),
            EntryType::EntryNormal => {
                let proposal: Proposal =
                    serde_json::from_slice(&entry.data).map_err(|error| error.to_string())?;
                let topology = Arc::make_mut(&mut self.raft.mut_store().topology);
                outcome.applied.push((proposal.request, topology.apply(&proposal)));
                return Ok(());
            }
            EntryType::EntryConfChange => return Err("no release has written it".to_owned()),
            EntryType::EntryConfChangeV2 => {
                let mut change = ConfChangeV2::default();
                change.merge_from_bytes(&entry.data).map_err(|error| error.to_string())?;
                change
            }
        };
        self.raft.mut_store().conf =
            self.raft.apply_conf_change(&change).map_err(|error| error.to_string())?;
        Ok(())
    }

    /// On the leader, updates the Raft membership to match the topology.
    fn tend_members(&mut self) {
        let now = self.now;
        let raft = &self.raft.raft;
        if raft.has_pending_conf() || raft.lead_transferee.is_some() {
            return;
        }
        let last = raft.raft_log.last_index();
        let health = |id: u64| {
            let heard = self.heard.get(&id).copied();
            let matched = raft.prs().get(id).map_or(0, |progress| progress.matched);
            match heard {
                _ if id == raft.id => Health::Current,
                Some(heard) if now - heard >= self.tuning.gone => Health::Gone,
                Some(_) if self.is_heard(id) && matched + BEHIND_MAX >= last && matched > 0 => {
                    Health::Current
                }
                _ => Health::Behind,
            }
        };
        let nodes = self.topology().nodes();
        let members = nodes.map(|node| (node.id.raft(), node.addresses.failure_domain())).collect();
        match voters::next(self.conf(), &members, raft.id, health) {
            voters::VoterStep::None => {}
            // If it gets lost, a later tick proposes it again.
            voters::VoterStep::Change(change) => {
                drop(self.raft.propose_conf_change(Vec::new(), change));
            }
            voters::VoterStep::HandOver(to) => self.raft.transfer_leader(to),
        }
        // Silence is counted from the first tick in which a member could have been heard.
        for id in self.conf().voters.clone() {
            self.heard.entry(id).or_insert(now);
        }
    }

    /// All entries after the snapshot, for tests that compare members.
    #[doc(hidden)]
    #[must_use]
    pub fn entries(&self) -> Vec<Entry> {
        let log = self.raft.store();
        let (from, to) = (log.kept.base() + 1, log.applied + 1);
        log.entries(from, to, None, GetEntriesContext::empty(false)).unwrap_or_default()
    }
}

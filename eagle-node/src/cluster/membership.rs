//! Cluster membership: how a node joins and leaves a cluster.
//!
//! ```text
//!    alone ── meet, invite, seeds ────▶ joining ── Joined ──▶ a member ── forget, reset ──▶ leaving ─┐
//!      ▲                                   │ rejected                                                │
//!     └───────────────────────────────────┴─────────────── no longer in the Raft group ◀────────────┘
//! ```
//!
//! Each node bootstraps a single-node cluster at its first start. It joins another cluster by
//! asking one of its nodes to propose [`Entry::NodeJoin`] with the slots that it owns. It persists
//! the request before sending it, and retries until it knows the result, so a crash leaves it in
//! one cluster, not two.
//!
//! A joining node admits no other node. Two nodes that try to join each other both get a busy
//! response, and retry after a random delay. A node that does not know whether it was admitted
//! cannot give up on its own, so a node that has been busy for long responds that it has not
//! admitted it and never will for that request.
//!
//! A forgotten node stays in the Raft group until the others have removed it, because they may need
//! its vote for that. Then it bootstraps a single-node cluster again.

use std::{collections::VecDeque, net::IpAddr};

use super::raft::{log::Kept, member::Member};
use crate::{
    cluster::{
        control_plane::{
            Act, Own, PATIENCE, Plane, Silence, Ticket, UNDECIDED, Waiter, Write, found,
            learned_from,
        },
        messages::{Answer, Identity, Joining, NodeAddress, Question},
    },
    topology::{Entry, NodeId, Proposal, Refusal},
};

/// Ticks between attempts to leave, and between membership checks.
const AGAIN: u64 = 5;
/// Ticks without a leader after which a node asks whether it was forgotten.
const LEADERLESS: u64 = 30;
/// Ticks after which a forgotten node leaves without confirmation.
const LEAVING_MAX: u64 = 600;
/// How many join proposals of other nodes are remembered.
const REMEMBERED_MAX: usize = 64;
/// Ticks between attempts to contact the seed nodes.
const SEEK: u64 = 10;

const BUSY: &str = "ERR The node is joining or leaving a cluster";
const BOTH: &str = "ERR Both nodes belong to clusters of several nodes. CLUSTER RESET lets a node \
                    leave its cluster first";
const NO_MAJORITY: &str = "ERR The node does not reach a majority of its cluster. CLUSTER RESET \
                           HARD makes it leave all the same";

/// Whether the node is joining, leaving or a settled member.
#[derive(Clone, Debug)]
pub(super) enum Course {
    /// It is a member, perhaps the only one.
    Settled,
    /// It is asking to join another cluster, as recorded in [`Identity::joining`].
    Joining {
        waiter: Waiter,
        since: u64,
        /// The tick of the next attempt.
        again: u64,
        /// The other cluster may know the node already.
        may_be_known: bool,
    },
    /// It is leaving its cluster.
    Leaving { waiter: Waiter, is_hard: bool, since: u64 },
}

impl Course {
    /// Takes the client or node that waits for the join or leave to finish, if any.
    pub(super) fn take_waiter(&mut self) -> Option<Waiter> {
        match self {
            Self::Joining { waiter, .. } | Self::Leaving { waiter, .. } => {
                Some(std::mem::replace(waiter, Waiter::Nobody))
            }
            Self::Settled => None,
        }
    }
}

/// The purpose of a request to another node.
#[derive(Clone, Debug)]
pub(super) enum Purpose {
    Meet(Waiter, NodeAddress),
    Join,
    Invite(Waiter, NodeId),
    Membership,
    Seek {
        at: NodeAddress,
        is_first: bool,
    },
    /// Asks the primary elected at this epoch to hand over to this node.
    Succeed(Waiter, u64),
    /// Asks another node for its watermark of this node's data directory.
    Watermark(NodeId),
    /// Whether the cluster of the node at this address has a member at this node's address.
    FindPredecessor(NodeAddress),
}

/// Remembers the request ID of a proposal.
fn remember(numbers: &mut VecDeque<u128>, request: u128) {
    if !numbers.contains(&request) {
        numbers.push_back(request);
    }
    if numbers.len() > REMEMBERED_MAX {
        numbers.pop_front();
    }
}

impl Plane {
    /// Handles a request from another node or from `eagle-node cluster`. `from` is the sender's
    /// address.
    pub fn asked(&mut self, ticket: Ticket, question: Question, from: IpAddr) {
        let waiter = Waiter::Asker(ticket);
        let is_settled =
            matches!(self.course, Course::Settled) && self.own.is_empty() && !self.is_stopped();
        let answer = match question {
            Question::Introduce => Answer::Introduction {
                node: self.identity.id,
                cluster: self.identity.cluster,
                nodes: self.topology().nodes().count(),
            },
            Question::Join(proposal)
                if self.refused.contains(&proposal.request) || self.may_refuse(&proposal) =>
            {
                remember(&mut self.refused, proposal.request);
                Answer::Refused(BUSY.to_owned())
            }
            Question::Join(_) | Question::Invite(_) if !is_settled => Answer::Busy,
            Question::Join(mut proposal) => {
                if let Entry::NodeJoin { node, .. } = &mut proposal.entry
                    && node.addresses.host.is_empty()
                {
                    node.addresses.host = from.to_string();
                }
                remember(&mut self.taken, proposal.request);
                // The new node needs this node's address to respond to it.
                self.tend_home();
                return self.request(Waiter::Joiner(ticket), proposal);
            }
            Question::Invite(_) if !self.is_alone() => Answer::Refused(BOTH.to_owned()),
            Question::Invite(mut at) => {
                if at.host.is_empty() {
                    at.host = from.to_string();
                }
                return self.join(waiter, at);
            }
            Question::IsMember { cluster, .. } if cluster != self.identity.cluster => Answer::Busy,
            Question::IsMember { node, .. } => {
                let (conf, id) = (self.member.conf(), node.raft());
                let votes = [&conf.voters, &conf.learners, &conf.voters_outgoing]
                    .iter()
                    .any(|ids| ids.contains(&id));
                let is_member = votes || self.topology().node(node).is_some();
                let watermark = self.watermarks().get(&node).copied();
                Answer::Membership { is_member, index: self.member.applied(), watermark }
            }
            Question::Status => Answer::Status(self.status()),
            Question::Leave if self.is_stopped() => Answer::Refused(self.why_stopped()),
            Question::Leave => return self.leave(waiter, false),
            Question::Move(_) if !is_settled => Answer::Busy,
            Question::Move(moves) => {
                let proposal = self.proposal(Entry::MoveBegin { moves });
                return self.request(waiter, proposal);
            }
            Question::HandOver { to } => {
                self.hand_over(to);
                Answer::Done
            }
            Question::Succeed { node, since } => {
                let group = self.topology().group_of(self.identity.id);
                let is_led =
                    group.is_some_and(|of| of.primary == self.identity.id && of.since == since);
                if is_led {
                    return self.acts.push(Act::HandOver(ticket, node));
                }
                Answer::Refused(Refusal::Outdated.to_string())
            }
        };
        self.acts.push(Act::Reply(ticket, answer));
    }

    /// Whether this node has been joining another cluster for long, and has certainly not admitted
    /// the node in the proposal.
    fn may_refuse(&self, proposal: &Proposal) -> bool {
        let is_late = matches!(self.course, Course::Joining { since, .. }
            if self.now - since > PATIENCE);
        let Entry::NodeJoin { node, .. } = &proposal.entry else { return false };
        is_late
            && self.own.is_empty()
            && self.is_alone()
            && self.member.has_applied_all()
            && self.topology().node(node.id).is_none()
            && !self.taken.contains(&proposal.request)
    }

    /// Handles the response to one of this node's requests, or its failure.
    pub fn answered(&mut self, number: u64, result: Result<Answer, Silence>) {
        let Some(purpose) = self.asked.remove(&number) else { return };
        match (purpose, result) {
            (Purpose::Join, result) => self.heard_of_joining(result),
            (Purpose::Meet(waiter, at), Ok(Answer::Introduction { node, cluster, nodes })) => {
                if cluster == self.identity.cluster {
                    self.tell(waiter, Ok(()));
                } else if self.is_alone() {
                    self.join(waiter, at);
                } else if nodes == 1 {
                    let here = self.here();
                    self.ask(at, Question::Invite(here), Purpose::Invite(waiter, node));
                } else {
                    self.tell(waiter, Err(BOTH.to_owned()));
                }
            }
            (Purpose::Invite(waiter, node), Ok(Answer::Done)) => {
                self.invited.push((waiter, node, self.now + PATIENCE));
                self.tend_invited();
            }
            (Purpose::Meet(waiter, _) | Purpose::Invite(waiter, _), result) => {
                let why = match result {
                    Ok(Answer::Refused(why)) => why,
                    Ok(_) => BUSY.to_owned(),
                    Err(silence) => format!("ERR {}", silence.why),
                };
                self.tell(waiter, Err(why));
            }
            (Purpose::Membership, Ok(Answer::Membership { is_member: false, index, .. }))
                if index >= self.identity.since.max(self.member.applied()) =>
            {
                self.found_anew();
            }
            (Purpose::Seek { at, is_first }, Ok(Answer::Introduction { cluster, nodes, .. })) => {
                // All nodes have the same seed list. Only its first node admits others while it is
                // alone.
                if cluster != self.identity.cluster && (is_first || nodes > 1) && self.is_alone() {
                    self.join(Waiter::Nobody, at);
                }
            }
            (Purpose::Succeed(waiter, since), result) => self.heard_of_heir(waiter, since, result),
            (Purpose::Watermark(from), Ok(Answer::Membership { watermark, .. })) => {
                self.receive_watermark(from, watermark);
            }
            (Purpose::FindPredecessor(at), Ok(Answer::Status(status))) => {
                self.join_for_predecessor(at, &status);
            }
            (Purpose::Membership | Purpose::Seek { .. }, _) => {}
            (Purpose::Watermark(_) | Purpose::FindPredecessor(_), _) => {}
        }
    }

    /// Merges this node's cluster with the cluster of the node at an address.
    pub(super) fn meet(&mut self, waiter: Waiter, at: NodeAddress) {
        self.ask(at.clone(), Question::Introduce, Purpose::Meet(waiter, at));
    }

    /// Starts joining the cluster of the node at an address, with the slots that this node owns.
    pub(super) fn join(&mut self, waiter: Waiter, at: NodeAddress) {
        if !matches!(self.course, Course::Settled) || !self.own.is_empty() || !self.is_alone() {
            return self.tell(waiter, Err(BUSY.to_owned()));
        }
        let node = self.me();
        let (slots, group) = (self.topology().slots_of(node.id), self.topology().group_of(node.id));
        let group = group.expect("each node has a group").id;
        let proposal = self.proposal(Entry::NodeJoin { node, group, slots });
        self.identity.joining = Some(Joining { at, proposal });
        self.write(Write { identity: Some(self.identity.clone()), ..Write::default() }, None);
        self.course =
            Course::Joining { waiter, since: self.now, again: self.now, may_be_known: false };
    }

    fn heard_of_joining(&mut self, result: Result<Answer, Silence>) {
        let Course::Joining { waiter, again, may_be_known, .. } = &mut self.course else { return };
        let waiter = *waiter;
        *again = self.now + self.rng.u64(1..=AGAIN);
        match result {
            Ok(Answer::Joined { cluster, index, topology }) => {
                let identity =
                    Identity { cluster, since: index, joining: None, ..self.identity.clone() };
                self.identity = identity.clone();
                let begins = Some(Kept::told(&topology));
                self.write(
                    Write { identity: Some(identity), begins, ..Write::default() },
                    Some(waiter),
                );
            }
            Ok(Answer::Refused(why)) => self.give_up_joining(waiter, why),
            Err(silence) if !*may_be_known && !silence.may_have_arrived => {
                self.give_up_joining(waiter, format!("ERR {}", silence.why));
            }
            Err(_) | Ok(Answer::Undecided) => *may_be_known = true,
            Ok(_) => {}
        }
    }

    fn give_up_joining(&mut self, waiter: Waiter, why: String) {
        self.identity.joining = None;
        self.write(Write { identity: Some(self.identity.clone()), ..Write::default() }, None);
        self.course = Course::Settled;
        self.tell(waiter, Err(why));
    }

    /// Leaves the cluster, or drops the slots of a single-node cluster.
    pub(super) fn leave(&mut self, waiter: Waiter, is_hard: bool) {
        let is_cut_off = self.member.halted().is_some() || self.leaderless() > LEADERLESS;
        let is_joining = matches!(self.course, Course::Joining { .. });
        let me = self.identity.id;
        let group = self.topology().group_of(me).filter(|group| group.primary == me);
        if !is_cut_off && !is_joining && group.is_some_and(|group| !group.replicas.is_empty()) {
            return self.tell(waiter, Err(Refusal::HasReplicas(me).to_string()));
        }
        if !is_cut_off && !is_joining && !self.is_alone() {
            self.course = Course::Leaving { waiter, is_hard, since: self.now };
            self.tend_course();
        } else if is_hard || !is_cut_off && !is_joining {
            self.course = Course::Leaving { waiter, is_hard, since: self.now };
            self.found_anew();
        } else {
            let why = if is_joining { BUSY } else { NO_MAJORITY };
            self.tell(waiter, Err(why.to_owned()));
        }
    }

    /// Bootstraps a new single-node cluster.
    fn found_anew(&mut self) {
        let (waiter, is_hard) = match self.course {
            Course::Leaving { waiter, is_hard, .. } => (waiter, is_hard),
            _ => (Waiter::Nobody, false),
        };
        let id = (!is_hard).then_some(self.identity.id);
        let (mut identity, kept) = found(id, &self.home(), &mut self.rng);
        identity.has_left = true;
        self.identity = identity.clone();
        self.write(
            Write { identity: Some(identity), begins: Some(kept), ..Write::default() },
            Some(waiter),
        );
    }

    fn write(&mut self, write: Write, granted: Option<Waiter>) {
        self.own.push_back(Own { write, granted });
    }

    /// Called when a write of the control plane's own is durable.
    pub(super) fn begin(&mut self, own: Own) {
        if let Some(kept) = own.write.begins {
            let (id, tuning, start) =
                (self.identity.id.raft(), self.tuning.clone(), self.rng.u64(..));
            self.member = Member::new(id, kept, tuning, start).expect("it was written just now");
            self.course = Course::Settled;
            if self.learned.is_empty() {
                self.learned = learned_from(self.topology(), self.identity.id, &self.home);
            }
            let nodes = self.topology().nodes().count();
            tracing::info!("The node {} is one of {nodes} in its cluster now", self.identity.id);
        }
        if let Some(waiter) = own.granted {
            self.tell(waiter, Ok(()));
        }
        self.tend_course();
    }

    /// Performs the next step of joining or leaving.
    pub(super) fn tend_course(&mut self) {
        if !self.own.is_empty() {
            return;
        }
        self.tend_patience();
        let me = self.identity.id;
        let is_due = self.now.is_multiple_of(AGAIN);
        match &self.course {
            Course::Joining { again, .. } => {
                let is_asked = self.asked.values().any(|purpose| matches!(purpose, Purpose::Join));
                if *again <= self.now
                    && !is_asked
                    && let Some(Joining { at, proposal }) = self.identity.joining.clone()
                {
                    self.ask(at, Question::Join(proposal), Purpose::Join);
                }
            }
            Course::Leaving { since, .. } if self.member.topology().node(me).is_none() => {
                let conf = self.member.conf();
                let is_removed =
                    !conf.voters.contains(&me.raft()) && !conf.learners.contains(&me.raft());
                if is_removed || self.now - *since > LEAVING_MAX {
                    self.found_anew();
                } else if is_due {
                    self.ask_for_membership();
                }
            }
            Course::Leaving { .. } if is_due => {
                let slots = self.topology().slots_of(me);
                let entry = match slots.is_empty() {
                    true => Entry::NodeForget { node: me },
                    false => Entry::SlotAssign { slots, from: Some(me), to: None },
                };
                let proposal = self.proposal(entry);
                self.request(Waiter::Nobody, proposal);
            }
            Course::Leaving { .. } => {}
            Course::Settled if self.topology().node(me).is_none() => {
                tracing::warn!("The cluster has removed this node. It is a cluster of its own now");
                self.course =
                    Course::Leaving { waiter: Waiter::Nobody, is_hard: false, since: self.now };
            }
            Course::Settled if self.leaderless() > LEADERLESS && is_due && !self.is_alone() => {
                self.ask_for_membership();
            }
            Course::Settled => self.seek(),
        }
    }

    /// Replies with an error when joining or leaving takes too long.
    fn tend_patience(&mut self) {
        let (waiter, since) = match &mut self.course {
            Course::Joining { waiter, since, .. } | Course::Leaving { waiter, since, .. } => {
                (waiter, *since)
            }
            Course::Settled => return,
        };
        // The response to an outstanding request may still make the node a member.
        let is_asked = self.asked.values().any(|purpose| matches!(purpose, Purpose::Join));
        if self.now - since < PATIENCE || *waiter == Waiter::Nobody || is_asked {
            return;
        }
        let waiter = std::mem::replace(waiter, Waiter::Nobody);
        match self.course {
            Course::Joining { may_be_known: false, .. } => {
                return self.give_up_joining(waiter, BUSY.to_owned());
            }
            Course::Leaving { .. } if self.topology().node(self.identity.id).is_some() => {
                self.course = Course::Settled;
            }
            _ => {}
        }
        self.tell(waiter, Err(UNDECIDED.to_owned()));
    }

    /// Asks another node whether this one is still a member.
    fn ask_for_membership(&mut self) {
        let me = self.identity.id;
        let others: Vec<_> =
            self.topology().nodes().filter(|node| node.id != me).cloned().collect();
        if others.is_empty() {
            return;
        }
        let addresses = &others[self.rng.usize(..others.len())].addresses;
        let at = NodeAddress { host: addresses.host.clone(), port: addresses.bus_port };
        let question = Question::IsMember { cluster: self.identity.cluster, node: me };
        self.ask(at, question, Purpose::Membership);
    }

    /// A node that is alone looks for its cluster at the configured seed nodes.
    fn seek(&mut self) {
        let is_asked = self.asked.values().any(|purpose| matches!(purpose, Purpose::Seek { .. }));
        if self.seeks.is_empty() || is_asked || !self.now.is_multiple_of(SEEK) {
            return;
        }
        if !self.is_alone() {
            self.seeks.clear();
            return;
        }
        for (index, at) in self.seeks.clone().into_iter().enumerate() {
            let purpose = Purpose::Seek { at: at.clone(), is_first: index == 0 };
            self.ask(at, Question::Introduce, purpose);
        }
    }

    /// Replies to clients whose invited node has appeared in the topology.
    pub(super) fn tend_invited(&mut self) {
        let invited = std::mem::take(&mut self.invited);
        for (waiter, node, until) in invited {
            if self.topology().node(node).is_some() {
                self.tell(waiter, Ok(()));
            } else if until <= self.now {
                self.tell(
                    waiter,
                    Err(format!(
                        "ERR The node {node} has joined, and this node has not heard of it yet"
                    )),
                );
            } else {
                self.invited.push((waiter, node, until));
            }
        }
    }
}

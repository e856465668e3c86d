//! The leader of the Raft group elects another primary when one is silent, or cannot lead.
//!
//! ```text
//!  signs of life ─▶ Standing of each node ─▶ tend_groups ─▶ Entry::Lead ─▶ the new primary
//! ```
//!
//! - Only a node in sync is elected: it has all that was acknowledged. Of these, the one with the
//!   longest stream, so that others need no copy.
//! - A primary serves until half of `cluster-node-timeout` after it last asked the leader. It is
//!   replaced after a whole one of silence, counted from the leader's own election at the earliest.
//!   From the moment in which the leader proposes that, it drops the old primary's questions.
//! - A primary that reports that it cannot serve ([`super::health`]) is replaced by a healthy
//!   replica. It may still have its lease, and the new primary waits for that.
//! - A replica with `cluster-replica-no-failover` is never elected here.
//! - After `CLUSTER FAILOVER` the old primary may still have its lease. An election within
//!   `cluster-node-timeout` says so again, and the next primary waits for that lease, too.

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc};

use super::{
    control_plane::{Plane, Silence, Waiter, place_of},
    health::Health,
    membership::Purpose,
    messages::{Answer, Question},
};
use crate::topology::{Entry, Group, GroupId, NodeId, Proposal, Refusal, Topology};

/// Ticks for which a node counts as alive after it was heard.
const ALIVE: u64 = 15;
/// Ticks between two questions of a primary whether it still leads, at most.
const ASKS: u64 = 10;
/// Ticks for which a primary must go on reporting that it fails. After a stall of the leader, all
/// primaries report for a moment that they lack a lease.
const FAILING: u64 = 10;

/// What a node says of itself with each sign of life.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Standing {
    /// When the primary of its group was elected, as it knows.
    pub since: u64,
    /// The data that it has.
    pub incarnation: u64,
    /// How much it has of its group's stream.
    pub place: u64,
    /// It has started since then, and leads only when it is elected anew.
    pub waits: bool,
    /// Whether it can serve.
    pub health: Health,
    /// `cluster-replica-no-failover`.
    pub no_failover: bool,
}

impl Standing {
    /// As bytes.
    #[must_use]
    pub fn encode(self) -> Vec<u8> {
        // Older releases read only the first of these bytes.
        let flags = [self.waits.into(), self.health as u8, self.no_failover.into(), 0, 0, 0, 0, 0];
        let numbers = [self.since, self.incarnation, self.place, u64::from_le_bytes(flags)];
        numbers.into_iter().flat_map(u64::to_le_bytes).collect()
    }

    /// From bytes. `None`: an older release says nothing.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (numbers, _) = bytes.as_chunks::<8>();
        let [since, incarnation, place, flags] = *numbers.first_chunk()?;
        let [since, incarnation, place] = [since, incarnation, place].map(u64::from_le_bytes);
        let (health, no_failover) = (Health::decode(flags[1]), flags[2] == 1);
        Some(Self { since, incarnation, place, waits: flags[0] == 1, health, no_failover })
    }
}

/// What the leader knows of primaries.
#[derive(Debug, Default)]
pub(super) struct Elections {
    /// Ticks without a word after which a primary is replaced.
    timeout: u64,
    /// Since when this node leads.
    begun: Option<u64>,
    /// When each node was heard last, and what it said.
    heard: BTreeMap<NodeId, u64>,
    standings: BTreeMap<NodeId, Standing>,
    /// Since when each node reports that it fails.
    failing: BTreeMap<NodeId, u64>,
    /// Elections that did not wait for a lease: the epoch of each, and when this node learned it.
    elected: BTreeMap<GroupId, (u64, u64)>,
    /// What was proposed and is not decided.
    proposed: BTreeMap<GroupId, (NodeId, Proposal)>,
}

impl Elections {
    pub(super) fn hear(&mut self, node: NodeId, now: u64) {
        self.heard.insert(node, now);
    }

    /// Notes the elections that are new in this topology.
    fn learn(&mut self, topology: &Topology, now: u64) {
        let known = std::mem::take(&mut self.elected);
        for group in topology.groups().filter(|group| group.before.is_some()) {
            let same = known.get(&group.id).filter(|(since, _)| *since == group.since);
            self.elected.insert(group.id, same.copied().unwrap_or((group.since, now)));
        }
    }

    /// Whether the leases of all primaries before the present one are over.
    fn have_ended(&self, group: &Group, now: u64) -> bool {
        self.elected.get(&group.id).is_none_or(|(_, learned)| now - learned >= self.timeout)
    }
}

impl Plane {
    /// A node says how it stands.
    pub fn stands(&mut self, node: NodeId, standing: Standing) {
        self.elections.hear(node, self.now);
        self.elections.standings.insert(node, standing);
        if standing.health == Health::Failing {
            self.elections.failing.entry(node).or_insert(self.now);
        } else {
            self.elections.failing.remove(&node);
        }
    }

    /// What a node has reported last.
    #[must_use]
    pub fn standing_of(&self, node: NodeId) -> Option<Standing> {
        self.elections.standings.get(&node).copied()
    }

    /// With each tick this node says how it stands. If it leads a group with replicas, it asks the
    /// leader whether it still does. `timeout` is `cluster-node-timeout` in ticks.
    pub fn stand(&mut self, standing: Option<Standing>, timeout: u64) {
        let me = self.identity.id;
        self.elections.timeout = timeout.max(1);
        if let Some(standing) = standing {
            self.stands(me, standing);
        }
        let leads = self.topology().group_of(me).is_some_and(|group| group.primary == me);
        // Some answers may get lost within half of the time.
        let every = (timeout / 8).clamp(1, ASKS);
        self.member.keep_asking((standing.is_some() && leads).then_some(every));
    }

    /// The epoch at which this node was elected, if it leads a group with replicas.
    pub(super) fn led_since(&self) -> Option<u64> {
        let me = self.identity.id;
        let group = self.topology().group_of(me)?;
        (group.primary == me && !group.replicas.is_empty()).then_some(group.since)
    }

    /// Whether this node has new data, and its group does not know that yet. The node may still
    /// count as in sync, and be elected.
    pub(super) fn hides_loss(&self) -> bool {
        let (me, topology) = (self.identity.id, self.topology());
        topology.node(me).is_some_and(|known| known.incarnation != self.home.incarnation)
            && topology.group_of(me).is_some_and(|group| !group.replicas.is_empty())
    }

    /// How this node stands, if its group has replicas: its data, how much of its group's stream it
    /// has, and whether it waits for an election.
    #[must_use]
    pub fn standing(&self, incarnation: u64, place: u64, waits: bool) -> Option<Standing> {
        let group = self.topology().group_of(self.identity.id);
        let group = group.filter(|group| !group.replicas.is_empty())?;
        Some(Standing { since: group.since, incarnation, place, waits, ..Standing::default() })
    }

    /// See [`super::Member::last_answer`].
    pub fn last_answer(&mut self) -> Option<u64> {
        self.member.last_answer()
    }

    /// This replica is to become the primary. The present one is asked to hand over.
    pub(super) fn succeed(&mut self, waiter: Waiter) {
        let me = self.identity.id;
        let group = self.topology().group_of(me).filter(|group| group.primary != me);
        let primary = group
            .and_then(|group| Some((place_of(self.topology().node(group.primary)?), group.since)));
        match primary {
            Some((at, since)) => {
                let question = Question::Succeed { node: me, since };
                self.ask(at, question, Purpose::Succeed(waiter, since));
            }
            None => self.tell(waiter, Err(Refusal::Outdated.to_string())),
        }
    }

    /// If the primary does not answer, or is of a release that does not know the question, the
    /// cluster is asked to elect this node.
    pub(super) fn heard_of_heir(
        &mut self,
        waiter: Waiter,
        since: u64,
        result: Result<Answer, Silence>,
    ) {
        match result {
            Ok(Answer::Done) => self.tell(waiter, Ok(())),
            Ok(Answer::Refused(why)) => self.tell(waiter, Err(why)),
            _ => {
                let node = self.identity.id;
                let entry = Entry::Lead { node, since, is_forced: false, has_ended: false };
                let proposal = self.proposal(entry);
                self.request(waiter, proposal);
            }
        }
    }

    /// Elects other primaries where that is needed.
    pub(super) fn tend_groups(&mut self) {
        let topology = Arc::clone(self.topology());
        self.elections.learn(&topology, self.now);
        if !self.member.is_leader() || !self.member.is_current() {
            // The next leader decides. What this one has proposed must not reach it later.
            let dropped = std::mem::take(&mut self.elections.proposed);
            self.forget_requests(|known| {
                dropped.values().any(|(_, proposal)| proposal.request == known)
            });
            self.elections.begun = None;
            return self.member.refuse_questions(Vec::new());
        }
        let now = self.now;
        let begun = *self.elections.begun.get_or_insert(now);
        self.elections.proposed.retain(|_, (_, proposal)| !topology.has_decided(proposal.request));
        for group in topology.groups().filter(|group| !group.replicas.is_empty()) {
            let is_lost = self.needs_primary(group, begun);
            if !self.elections.proposed.contains_key(&group.id)
                && (is_lost || self.is_failing(group.primary, begun))
                && let Some(node) = self.best_of(group)
                && (is_lost
                    || self.standing_of(node).is_some_and(|of| of.health == Health::Healthy))
            {
                let has_ended = is_lost && self.elections.have_ended(group, now);
                let entry = Entry::Lead { node, since: group.since, is_forced: false, has_ended };
                let proposal = self.proposal(entry);
                tracing::warn!("Node {} does not lead: {node} becomes the primary", group.primary);
                self.elections.proposed.insert(group.id, (group.primary, proposal));
            }
        }
        let proposed: Vec<(NodeId, Proposal)> = self.elections.proposed.values().cloned().collect();
        self.member.refuse_questions(proposed.iter().map(|(old, _)| old.raft()).collect());
        proposed.iter().for_each(|(_, proposal)| self.want(proposal));
    }

    fn needs_primary(&self, group: &Group, begun: u64) -> bool {
        let (primary, elections) = (group.primary, &self.elections);
        let heard = elections.heard.get(&primary).copied().unwrap_or_default().max(begun);
        let is_silent = primary != self.identity.id && self.now - heard >= elections.timeout;
        let standing = elections.standings.get(&primary);
        let waits =
            standing.is_some_and(|standing| standing.waits && standing.since == group.since);
        is_silent || waits || !group.in_sync.contains(&primary)
    }

    /// Whether a primary cannot serve. It has had a whole timeout to get a lease from this leader.
    fn is_failing(&self, primary: NodeId, begun: u64) -> bool {
        let since = self.elections.failing.get(&primary);
        since.is_some_and(|since| self.now - since.max(&begun) >= FAILING)
            && self.now - begun >= self.elections.timeout
    }

    /// The node in sync that is alive, is healthiest, and has the longest stream. The present
    /// primary wins a draw.
    fn best_of(&self, group: &Group) -> Option<NodeId> {
        let able = group.in_sync.iter().filter_map(|node| {
            let standing = self.elections.standings.get(node)?;
            let heard = *self.elections.heard.get(node)?;
            let is_alive = *node == self.identity.id || self.now - heard < ALIVE;
            let known = self.topology().node(*node)?.incarnation;
            let is_able =
                is_alive && standing.since == group.since && standing.incarnation == known;
            let is_willing = !standing.no_failover || *node == group.primary;
            (is_able && is_willing).then_some((
                Reverse(standing.health),
                standing.place,
                *node == group.primary,
                *node,
            ))
        });
        able.max().map(|(.., node)| node)
    }
}

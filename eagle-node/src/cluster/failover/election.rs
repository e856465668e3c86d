//! The leader of the Raft group elects another primary when one is silent, or cannot lead.
//!
//! ```text
//!  signs of life ─▶ Standing of each node ─▶ tend_groups ─▶ Entry::Lead ─▶ the new primary
//! ```
//!
//! - Only a node in sync is elected: it has all that was acknowledged. Of these, the one with the
//!   longest stream, so that others need no copy.
//! - A primary serves until the end of its lease ([`super::lease`]). It is replaced after the
//!   leader's `cluster-node-timeout` of silence, counted from the leader's own election at the
//!   earliest, and not before a lease of an earlier leader can have ended.
//!   From the moment in which the leader proposes that, it drops the old primary's questions.
//! - A primary that reports that it cannot serve ([`super::health`]) is replaced by a healthy
//!   replica. It may still have its lease, and the new primary waits for that.
//! - A replica with `cluster-replica-no-failover` is never elected here.
//! - After `CLUSTER FAILOVER` the old primary may still have its lease. An election within
//!   `cluster-node-timeout` says so again, and the next primary waits for that lease, too.

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc};

use super::{
    health::Health,
    lease::{TICK_MS, ticks_to_outlast},
};
use crate::{
    cluster::{
        control_plane::{Plane, Silence, Waiter, place_of},
        membership::Purpose,
        messages::{Answer, Question},
    },
    topology::{Entry, Group, GroupId, NodeId, Proposal, Refusal, Topology},
};

/// Ticks for which a node counts as alive after it was heard.
const ALIVE: u64 = 15;
/// Ticks between two questions of a primary whether it still leads, at most.
const ASKS: u64 = 10;
/// Ticks for which a primary must go on reporting that it fails. After a stall of the leader, all
/// primaries report for a moment that they lack a lease.
const FAILING: u64 = 10;
/// Ticks for which a group lacks a primary before the log says so.
const DOWN: u64 = 100;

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
    /// The generation of its folder. 0: it has none, or has not checked it yet.
    pub generation: u64,
    /// It has no keys that could be lost.
    pub is_empty: bool,
}

impl Standing {
    /// As bytes.
    #[must_use]
    pub fn encode(self) -> Vec<u8> {
        // Older releases read only the first of these bytes, and no generation.
        let Self { waits, health, no_failover, is_empty, .. } = self;
        let flags = [waits.into(), health as u8, no_failover.into(), is_empty.into(), 0, 0, 0, 0];
        let flags = u64::from_le_bytes(flags);
        let numbers = [self.since, self.incarnation, self.place, flags, self.generation];
        numbers.into_iter().flat_map(u64::to_le_bytes).collect()
    }

    /// From bytes. `None`: an older release says nothing.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (numbers, _) = bytes.as_chunks::<8>();
        let [since, incarnation, place, flags] = *numbers.first_chunk()?;
        let [since, incarnation, place] = [since, incarnation, place].map(u64::from_le_bytes);
        let [waits, no_failover, is_empty] = [0, 2, 3].map(|at| flags[at] == 1);
        let health = Health::decode(flags[1]);
        let generation = numbers.get(4).copied().map_or(0, u64::from_le_bytes);
        Some(Self { since, incarnation, place, waits, health, no_failover, generation, is_empty })
    }
}

/// What the leader knows of primaries.
#[derive(Debug, Default)]
pub(crate) struct Elections {
    /// Ticks without a word after which a primary is replaced.
    timeout: u64,
    /// Since when this node leads with that timeout.
    begun: Option<u64>,
    /// When each first primary was last seen alone in sync. It takes its first lease by itself.
    alone: BTreeMap<GroupId, u64>,
    /// When each node was heard last, and what it said.
    heard: BTreeMap<NodeId, u64>,
    standings: BTreeMap<NodeId, Standing>,
    /// Since when each node reports that it fails.
    failing: BTreeMap<NodeId, u64>,
    /// Elections that did not wait for a lease: the epoch of each, and when this node learned it.
    elected: BTreeMap<GroupId, (u64, u64)>,
    /// For how many ticks each group has needed a primary.
    down: BTreeMap<GroupId, u64>,
    /// What was proposed and is not decided.
    proposed: BTreeMap<GroupId, (NodeId, Proposal)>,
}

impl Elections {
    pub(crate) fn hear(&mut self, node: NodeId, now: u64) {
        self.heard.insert(node, now);
    }

    /// Says once what an operator can do for a group that gets no primary.
    fn warn_if_down(&mut self, group: &Group, is_lost: bool) {
        let ticks = self.down.remove(&group.id).unwrap_or_default() + 1;
        if is_lost {
            self.down.insert(group.id, ticks);
        }
        if is_lost && ticks == DOWN {
            let in_sync: Vec<String> = group.in_sync.iter().map(NodeId::to_string).collect();
            tracing::error!(
                "The group of node {} stays down: no node in sync can take over. Start one of them \
                 with its current folder ({}), or accept a loss of writes: send CLUSTER FAILOVER \
                 TAKEOVER to the node of the group that has the best data",
                group.primary,
                in_sync.join(", ")
            );
        }
    }

    /// Notes the elections that are new in this topology.
    fn learn(&mut self, topology: &Topology, now: u64) {
        let known = std::mem::take(&mut self.elected);
        for group in topology.groups().filter(|group| group.before.is_some()) {
            let same = known.get(&group.id).filter(|(since, _)| *since == group.since);
            self.elected.insert(group.id, same.copied().unwrap_or((group.since, now)));
        }
        let known = std::mem::take(&mut self.alone);
        for group in topology.groups().filter(|group| group.since == 0) {
            let before = known.get(&group.id).filter(|_| group.in_sync.len() > 1);
            self.alone.insert(group.id, before.copied().unwrap_or(now));
        }
    }

    /// Whether the leases of all primaries before the present one are over.
    fn have_ended(&self, topology: &Topology, group: &Group, now: u64) -> bool {
        let ticks = self.timeout.max(ticks_to_outlast(topology.longest_lease_ms(group)));
        self.elected.get(&group.id).is_none_or(|(_, learned)| now - learned >= ticks)
    }
}

impl Plane {
    /// A node says how it stands.
    pub fn stands(&mut self, node: NodeId, standing: Standing) {
        self.elections.hear(node, self.now);
        self.raise_watermark(node, standing);
        self.elections.standings.insert(node, standing);
        if standing.health == Health::Failing {
            self.elections.failing.entry(node).or_insert(self.now);
        } else {
            self.elections.failing.remove(&node);
        }
    }

    /// A heartbeat does not say how its node stands. If that is in a group with replicas, it has
    /// halted, and no primary is to hand over to it.
    pub fn withdraw_candidate(&mut self, node: NodeId) {
        if self.topology().group_of(node).is_none_or(|group| group.replicas.is_empty()) {
            self.elections.standings.remove(&node);
        } else if let Some(standing) = self.elections.standings.get_mut(&node) {
            standing.no_failover = true;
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
        if std::mem::replace(&mut self.elections.timeout, timeout.max(1)) > timeout {
            // This node may have granted longer leases until now.
            self.elections.begun = None;
        }
        self.member.grant_leases(timeout.saturating_mul(TICK_MS) / 2);
        self.check_pools(standing.is_some_and(|standing| standing.waits));
        if let Some(standing) = standing {
            self.stands(me, standing);
        }
        let leads = self.topology().group_of(me).is_some_and(|group| group.primary == me);
        // Some answers may get lost within a lease.
        let every = (self.lease_ms().map_or(timeout / 2, |ms| ms / TICK_MS) / 4).clamp(1, ASKS);
        self.member.keep_asking((standing.is_some() && leads).then_some(every));
    }

    /// The epoch at which this node was elected, if it leads a group with replicas.
    pub(crate) fn led_since(&self) -> Option<u64> {
        let me = self.identity.id;
        let group = self.topology().group_of(me)?;
        (group.primary == me && !group.replicas.is_empty()).then_some(group.since)
    }

    /// The length of this node's lease: what the leader has granted, within the bound that the node
    /// announces. `None`: neither is known.
    pub(crate) fn lease_ms(&self) -> Option<u64> {
        let bound_ms = Some(self.home.addresses.node_timeout_ms / 2).filter(|ms| *ms > 0);
        self.member.granted_ms().into_iter().chain(bound_ms).min()
    }

    /// What another node has reported last, if it is alive.
    pub(crate) fn recent_standing(&self, node: NodeId) -> Option<Standing> {
        let heard = self.elections.heard.get(&node)?;
        self.elections.standings.get(&node).copied().filter(|_| self.now - heard < ALIVE)
    }

    /// How this node stands, if its group has replicas: its data, how much of its group's stream it
    /// has, and whether it waits for an election. A halted node says nothing: it would not learn of
    /// its election.
    #[must_use]
    pub fn standing(&self, place: u64, waits: bool) -> Option<Standing> {
        let group = self.topology().group_of(self.identity.id);
        let group = group.filter(|of| !of.replicas.is_empty() && self.member.halted().is_none())?;
        let standing = Standing { since: group.since, place, waits, ..Standing::default() };
        Some(self.describe_pools(group, standing))
    }

    /// See [`crate::cluster::Member::last_answer`].
    pub fn last_answer(&mut self) -> Option<u64> {
        self.member.last_answer()
    }

    /// This replica is to become the primary. The present one is asked to hand over.
    pub(in crate::cluster) fn succeed(&mut self, waiter: Waiter) {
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
    pub(in crate::cluster) fn heard_of_heir(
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
    pub(crate) fn tend_groups(&mut self) {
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
            self.elections.warn_if_down(group, is_lost);
            if !self.elections.proposed.contains_key(&group.id)
                && (is_lost || self.is_failing(group.primary, begun))
                && let Some(node) = self.best_of(group)
                && (is_lost
                    || self.standing_of(node).is_some_and(|of| of.health == Health::Healthy))
            {
                let has_ended = is_lost && self.elections.have_ended(&topology, group, now);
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
        // A lease that this leader has not granted may be as long as the primary has announced.
        let bound_ms =
            self.topology().node(primary).map_or(0, |of| of.addresses.node_timeout_ms / 2);
        let foreign = elections.alone.get(&group.id).map_or(begun, |alone| begun.max(*alone));
        let ends = (heard + elections.timeout).max(foreign + ticks_to_outlast(bound_ms));
        let is_silent = primary != self.identity.id && self.now >= ends;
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

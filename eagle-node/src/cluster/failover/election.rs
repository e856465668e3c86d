//! Automatic failover: the Raft leader elects another primary when one is unreachable or cannot
//! serve.
//!
//! ```text
//!   heartbeats ─▶ status of each node ─▶ election check ─▶ Raft entry ─▶ the new primary
//! ```
//!
//! - Only an in-sync node is elected, because it has all acknowledged writes. The one with the
//!   highest replication offset wins, so that the others need no full sync.
//! - A primary serves until its lease ends ([`super::lease`]). It is replaced after being silent
//!   for the leader's `cluster-node-timeout`, counted from the leader's own election at the
//!   earliest, and not before a lease from an earlier leader must have ended. Once the leader has
//!   proposed the failover, it drops the old primary's lease requests.
//! - A primary that reports that it cannot serve ([`super::health`]) is replaced by a healthy
//!   replica. It may still hold its lease, and the new primary waits for that to end.
//! - A replica with `cluster-replica-no-failover` is never elected here.
//! - After `CLUSTER FAILOVER` the old primary may still hold its lease. Another election within
//!   `cluster-node-timeout` records this again, so the next primary also waits for that lease.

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

/// Ticks for which a node counts as alive after its last message.
const ALIVE: u64 = 15;
/// Maximum number of ticks between a primary's lease requests.
const ASKS: u64 = 10;
/// Ticks for which a primary must keep reporting failure. After the leader stalls, all primaries
/// briefly report that they have no lease.
const FAILING: u64 = 10;
/// Ticks for which a group must lack a primary before an error is logged.
const DOWN: u64 = 100;

/// The status that a node reports in each heartbeat.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Standing {
    /// The epoch at which its group's primary was elected, as far as it knows.
    pub since: u64,
    /// The incarnation of its data.
    pub incarnation: u64,
    /// Its replication offset.
    pub place: u64,
    /// It has restarted since that election, and must be re-elected to serve as the primary.
    pub waits: bool,
    /// Whether it can serve.
    pub health: Health,
    /// `cluster-replica-no-failover`.
    pub no_failover: bool,
    /// The generation of its data directory. 0 if it has none or has not checked it yet.
    pub generation: u64,
    /// It has no keys that could be lost.
    pub is_empty: bool,
}

impl Standing {
    /// Encodes the status.
    #[must_use]
    pub fn encode(self) -> Vec<u8> {
        // Older releases read only the first flag, and no generation.
        let Self { waits, health, no_failover, is_empty, .. } = self;
        let flags = [waits.into(), health as u8, no_failover.into(), is_empty.into(), 0, 0, 0, 0];
        let flags = u64::from_le_bytes(flags);
        let numbers = [self.since, self.incarnation, self.place, flags, self.generation];
        numbers.into_iter().flat_map(u64::to_le_bytes).collect()
    }

    /// Decodes a status. Returns `None` for an older release, which sends none.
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

/// The leader's state for electing primaries.
#[derive(Debug, Default)]
pub(crate) struct Elections {
    /// Ticks of silence after which a primary is replaced.
    timeout: u64,
    /// The tick since which this node has been the leader with that timeout.
    begun: Option<u64>,
    /// When each initial primary was last seen as the only in-sync node. It grants itself its first
    /// lease.
    alone: BTreeMap<GroupId, u64>,
    /// When each node was last heard, and the status it reported.
    heard: BTreeMap<NodeId, u64>,
    standings: BTreeMap<NodeId, Standing>,
    /// The tick since which each node has been reporting failure.
    failing: BTreeMap<NodeId, u64>,
    /// Elections that did not wait for a lease: the epoch of each, and when this node learned of
    /// it.
    elected: BTreeMap<GroupId, (u64, u64)>,
    /// For how many ticks each group has needed a primary.
    down: BTreeMap<GroupId, u64>,
    /// Elections that are proposed but not yet decided.
    proposed: BTreeMap<GroupId, (NodeId, Proposal)>,
}

impl Elections {
    pub(crate) fn hear(&mut self, node: NodeId, now: u64) {
        self.heard.insert(node, now);
    }

    /// Logs once what an operator can do for a group that has no primary.
    fn warn_if_down(&mut self, group: &Group, is_lost: bool) {
        let ticks = self.down.remove(&group.id).unwrap_or_default() + 1;
        if is_lost {
            self.down.insert(group.id, ticks);
        }
        if is_lost && ticks == DOWN {
            let in_sync: Vec<String> = group.in_sync.iter().map(NodeId::to_string).collect();
            tracing::error!(
                "The group of node {} stays down: no node in sync can take over. Start one of them \
                 with its current directory ({}), or accept a loss of writes: send CLUSTER FAILOVER \
                 TAKEOVER to the node of the group that has the best data",
                group.primary,
                in_sync.join(", ")
            );
        }
    }

    /// Records the elections that are new in this topology.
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

    /// Whether the leases of all previous primaries have ended.
    fn have_ended(&self, topology: &Topology, group: &Group, now: u64) -> bool {
        let ticks = self.timeout.max(ticks_to_outlast(topology.longest_lease_ms(group)));
        self.elected.get(&group.id).is_none_or(|(_, learned)| now - learned >= ticks)
    }
}

impl Plane {
    /// Records the status that a node has reported.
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

    /// Handles a heartbeat without a status. If the node's group has replicas, the node has
    /// stopped, and no primary should hand over to it.
    pub fn withdraw_candidate(&mut self, node: NodeId) {
        if self.topology().group_of(node).is_none_or(|group| group.replicas.is_empty()) {
            self.elections.standings.remove(&node);
        } else if let Some(standing) = self.elections.standings.get_mut(&node) {
            standing.no_failover = true;
        }
    }

    /// The last status that a node has reported.
    #[must_use]
    pub fn standing_of(&self, node: NodeId) -> Option<Standing> {
        self.elections.standings.get(&node).copied()
    }

    /// Records this node's own status, on each tick. The primary of a group with replicas also
    /// renews its lease. `timeout` is `cluster-node-timeout` in ticks.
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
        // Several renewals per lease, because responses may get lost.
        let every = (self.lease_ms().map_or(timeout / 2, |ms| ms / TICK_MS) / 4).clamp(1, ASKS);
        self.member.keep_asking((standing.is_some() && leads).then_some(every));
    }

    /// The epoch at which this node was elected, if it is the primary of a group with replicas.
    pub(crate) fn led_since(&self) -> Option<u64> {
        let me = self.identity.id;
        let group = self.topology().group_of(me)?;
        (group.primary == me && !group.replicas.is_empty()).then_some(group.since)
    }

    /// The duration of this node's lease: the leader's grant, capped by the bound that the node
    /// announces. `None` if neither is known.
    pub(crate) fn lease_ms(&self) -> Option<u64> {
        let bound_ms = Some(self.home.addresses.node_timeout_ms / 2).filter(|ms| *ms > 0);
        self.member.granted_ms().into_iter().chain(bound_ms).min()
    }

    /// The last status of another node, if that node is alive.
    pub(crate) fn recent_standing(&self, node: NodeId) -> Option<Standing> {
        let heard = self.elections.heard.get(&node)?;
        self.elections.standings.get(&node).copied().filter(|_| self.now - heard < ALIVE)
    }

    /// This node's status, if its group has replicas. A stopped node reports none, because it would
    /// not learn of its election.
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

    /// Starts a manual failover: asks the current primary to hand over to this replica.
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

    /// If the primary does not respond, or its release does not know the request, proposes the
    /// election of this node directly.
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

    /// Elects new primaries where needed.
    pub(crate) fn tend_groups(&mut self) {
        let topology = Arc::clone(self.topology());
        self.elections.learn(&topology, self.now);
        if !self.member.is_leader() || !self.member.is_current() {
            // The next leader decides. This one's proposals must not reach it later.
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
                tracing::warn!(
                    "Primary {} is unavailable: {node} becomes the primary",
                    group.primary
                );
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
        // A lease that this leader did not grant may be as long as the primary's announced bound.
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

    /// Whether a primary cannot serve, after a full timeout to get a lease from this leader.
    fn is_failing(&self, primary: NodeId, begun: u64) -> bool {
        let since = self.elections.failing.get(&primary);
        since.is_some_and(|since| self.now - since.max(&begun) >= FAILING)
            && self.now - begun >= self.elections.timeout
    }

    /// The healthiest live in-sync node with the highest offset. The current primary wins a tie.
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

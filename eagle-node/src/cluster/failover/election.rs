//! Automatic failover: the Raft leader elects another primary when one is unreachable or cannot
//! serve.
//!
//! ```text
//!   heartbeats ─▶ status of each node ─▶ election check ─▶ Raft entry ─▶ the new primary
//! ```
//!
//! - Only an in-sync node is elected, because it has all acknowledged writes. The one with the
//!   highest replication offset wins, so that the others need no full sync.
//! - If all of them have lost unsynced writes, [`super::power_loss`] decides.
//! - A primary serves until its lease ends ([`super::lease`]). It is replaced after being silent
//!   for the leader's `cluster-node-timeout`, counted from the leader's own election at the
//!   earliest, and not before a lease from an earlier leader must have ended. Once the leader has
//!   proposed the failover, it drops the old primary's lease requests.
//! - In a failover group, the silence before the leader's own election counts too.
//! - A primary that reports that it cannot serve ([`super::health`]) is replaced by a healthy
//!   replica. It may still hold its lease, and the new primary waits for that to end.
//! - A replica with `cluster-replica-no-failover` is never elected here.
//! - After `CLUSTER FAILOVER` the old primary may still hold its lease. Another election within
//!   `cluster-node-timeout` records this again, so the next primary also waits for that lease.
//!
//! A *group* is a primary with its replicas. A group's `primary_epoch` is the config epoch at which
//! its primary was elected, so it identifies that election. A *lease* is a primary's time-limited
//! right to serve. A *tick* is 100 ms.

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc};

use super::{
    health::ServiceHealth,
    lease::{TICK_MS, ticks_to_outlast},
    power_loss::{self, OutageScope},
};
use crate::{
    cluster::{
        ClusterChangeError,
        control_plane::{ControlPlane, ProposalWaiter, RpcError, bus_address_of},
        membership::RequestPurpose,
        messages::{ClusterRequest, ClusterResponse},
    },
    topology::{
        GroupId, NodeId, ReplicaGroup, Topology, TopologyEntry, TopologyError, TopologyProposal,
    },
};

/// Ticks for which a node counts as alive after its last message.
const ALIVE_TICKS: u64 = 15;
/// Maximum number of ticks between a primary's lease requests.
const RENEWAL_TICKS_MAX: u64 = 10;
/// The same if they confirm its users. The rest of a confirmation is left for the round trip.
const CONFIRMATION_TICKS_MAX: u64 = 3;
/// Ticks for which a primary must keep reporting failure. After the leader stalls, all primaries
/// briefly report that they have no lease.
const FAILING_TICKS: u64 = 10;
/// Ticks for which a group must lack a primary before an error is logged.
const DOWN_TICKS: u64 = 100;

/// The status that a node reports in each heartbeat.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeStatus {
    /// The epoch at which its group's primary was elected, as far as it knows.
    pub primary_epoch: u64,
    /// The incarnation of its data: an ID that changes whenever acknowledged writes may be lost.
    pub incarnation: u64,
    /// Its replication offset. A fallback candidate reports the highest one in its pools.
    pub replication_offset: u64,
    /// It has restarted since that election, and must be re-elected to serve as the primary.
    pub awaits_election: bool,
    /// Whether it can serve.
    pub health: ServiceHealth,
    /// `cluster-replica-no-failover`.
    pub no_failover: bool,
    /// The generation of its data directory, a counter that grows with writes. 0 if it has no
    /// directory or has not checked it yet.
    pub generation: u64,
    /// It has no keys that could be lost.
    pub has_no_keys: bool,
    /// Set if it is a fallback candidate ([`super::power_loss`]).
    pub outage: Option<OutageScope>,
}

impl NodeStatus {
    /// Encodes the status.
    #[must_use]
    pub fn encode(self) -> Vec<u8> {
        // Older releases read only the first flag, and no generation.
        let Self { awaits_election, health, no_failover, has_no_keys, .. } = self;
        let flags = [
            awaits_election.into(),
            health as u8,
            no_failover.into(),
            has_no_keys.into(),
            self.outage.map_or(0, |scope| scope as u8),
            0,
            0,
            0,
        ];
        let flags = u64::from_le_bytes(flags);
        let numbers =
            [self.primary_epoch, self.incarnation, self.replication_offset, flags, self.generation];
        numbers.into_iter().flat_map(u64::to_le_bytes).collect()
    }

    /// Decodes a status. Returns `None` for an older release, which sends none.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (numbers, _) = bytes.as_chunks::<8>();
        let [primary_epoch, incarnation, replication_offset, flags] = *numbers.first_chunk()?;
        let [primary_epoch, incarnation, replication_offset] =
            [primary_epoch, incarnation, replication_offset].map(u64::from_le_bytes);
        let [awaits_election, no_failover, has_no_keys] = [0, 2, 3].map(|at| flags[at] == 1);
        let health = ServiceHealth::decode(flags[1]);
        let generation = numbers.get(4).copied().map_or(0, u64::from_le_bytes);
        Some(Self {
            primary_epoch,
            incarnation,
            replication_offset,
            awaits_election,
            health,
            no_failover,
            generation,
            has_no_keys,
            outage: OutageScope::decode(flags[4]),
        })
    }
}

/// The leader's state for electing primaries.
#[derive(Debug, Default)]
pub(crate) struct ElectionState {
    /// Ticks of silence after which a primary is replaced.
    timeout_ticks: u64,
    /// This node's lease requests also confirm its shared users.
    pub(crate) confirms_users: bool,
    /// The tick since which this node has been the leader with that timeout.
    leader_since: Option<u64>,
    /// When each initial primary was last seen as the only in-sync node. It grants itself its first
    /// lease.
    alone_in_sync_at: BTreeMap<GroupId, u64>,
    /// When each node was last heard, and the status it reported.
    last_heard: BTreeMap<NodeId, u64>,
    statuses: BTreeMap<NodeId, NodeStatus>,
    /// The tick since which each node has been reporting failure.
    failing_since: BTreeMap<NodeId, u64>,
    /// Elections that did not wait for a lease: the epoch of each, and when this node learned of
    /// it.
    recent_elections: BTreeMap<GroupId, (u64, u64)>,
    /// For how many ticks each group has needed a primary.
    down_ticks: BTreeMap<GroupId, u64>,
    /// Elections that are proposed but not yet decided.
    proposed_elections: BTreeMap<GroupId, (NodeId, TopologyProposal)>,
}

impl ElectionState {
    pub(crate) fn record_last_heard(&mut self, node: NodeId, now: u64) {
        self.last_heard.insert(node, now);
    }

    /// Logs once what an operator can do for a group that has no primary.
    fn warn_if_down(&mut self, group: &ReplicaGroup, is_lost: bool) {
        let ticks = self.down_ticks.remove(&group.id).unwrap_or_default() + 1;
        if is_lost {
            self.down_ticks.insert(group.id, ticks);
        }
        if is_lost && ticks == DOWN_TICKS {
            let in_sync: Vec<String> = group.in_sync.iter().map(NodeId::to_string).collect();
            tracing::error!(
                "The group of node {} stays down: no node in sync can take over. Start one of them \
                 with its current directory ({}), or accept a loss of writes: send CLUSTER \
                 FAILOVER TAKEOVER to the node of the group that has the best data",
                group.primary,
                in_sync.join(", ")
            );
        }
    }

    /// Records the elections that are new in this topology.
    fn record_elections(&mut self, topology: &Topology, now: u64) {
        let known = std::mem::take(&mut self.recent_elections);
        for group in topology.groups().filter(|group| group.previous_primary.is_some()) {
            let same = known
                .get(&group.id)
                .filter(|(primary_epoch, _)| *primary_epoch == group.primary_epoch);
            self.recent_elections
                .insert(group.id, same.copied().unwrap_or((group.primary_epoch, now)));
        }
        let known = std::mem::take(&mut self.alone_in_sync_at);
        for group in topology.groups().filter(|group| group.primary_epoch == 0) {
            let before = known.get(&group.id).filter(|_| group.in_sync.len() > 1);
            self.alone_in_sync_at.insert(group.id, before.copied().unwrap_or(now));
        }
    }

    /// Whether the leases of all previous primaries have ended.
    fn have_leases_ended(&self, topology: &Topology, group: &ReplicaGroup, now: u64) -> bool {
        let ticks = self.timeout_ticks.max(ticks_to_outlast(topology.longest_lease_ms(group)));
        self.recent_elections.get(&group.id).is_none_or(|(_, learned)| now - learned >= ticks)
    }
}

impl ControlPlane {
    /// Records the status that a node has reported.
    pub fn record_status(&mut self, node: NodeId, status: NodeStatus) {
        self.elections.record_last_heard(node, self.now_tick);
        // Remembers the highest generation seen of that node, to detect a restored backup later.
        self.raise_watermark(node, status);
        self.elections.statuses.insert(node, status);
        if status.health == ServiceHealth::Failing {
            self.elections.failing_since.entry(node).or_insert(self.now_tick);
        } else {
            self.elections.failing_since.remove(&node);
        }
    }

    /// Handles a heartbeat without a status. If the node's group has replicas, the node has
    /// stopped, and no primary should hand over to it.
    pub fn withdraw_candidate(&mut self, node: NodeId) {
        if self.topology().group_of(node).is_none_or(|group| group.replicas.is_empty()) {
            self.elections.statuses.remove(&node);
        } else if let Some(status) = self.elections.statuses.get_mut(&node) {
            status.no_failover = true;
        }
    }

    /// The last status that a node has reported.
    #[must_use]
    pub fn status_of(&self, node: NodeId) -> Option<NodeStatus> {
        self.elections.statuses.get(&node).copied()
    }

    /// Records this node's own status, on each tick. The primary of a group with replicas also
    /// renews its lease, as does each node with shared users. `timeout` is `cluster-node-timeout`
    /// in ticks.
    pub fn report_own_status(&mut self, status: Option<NodeStatus>, timeout: u64) {
        let me = self.identity.id;
        if std::mem::replace(&mut self.elections.timeout_ticks, timeout.max(1)) > timeout {
            // This node may have granted longer leases until now.
            self.elections.leader_since = None;
        }
        self.raft_member.set_lease_ms_max(timeout.saturating_mul(TICK_MS) / 2);
        // Advances the startup check of whether this node's stored data is stale.
        self.check_pools(status.is_some_and(|status| status.awaits_election));
        if let Some(status) = status {
            self.record_status(me, status);
        }
        let is_primary = self.topology().group_of(me).is_some_and(|group| group.primary == me);
        // Several renewals per lease, because responses may get lost.
        let confirms_users = self.elections.confirms_users;
        let interval = (self.lease_ms().map_or(timeout / 2, |ms| ms / TICK_MS) / 4)
            .clamp(1, if confirms_users { CONFIRMATION_TICKS_MAX } else { RENEWAL_TICKS_MAX });
        let needs_lease = confirms_users || status.is_some() && is_primary;
        self.raft_member.set_renewal_interval(needs_lease.then_some(interval));
    }

    /// The epoch at which this node was elected, if it is the primary of a group with replicas.
    pub(crate) fn elected_epoch(&self) -> Option<u64> {
        let me = self.identity.id;
        let group = self.topology().group_of(me)?;
        (group.primary == me && !group.replicas.is_empty()).then_some(group.primary_epoch)
    }

    /// The duration of this node's lease: the leader's grant, capped by the bound that the node
    /// announces. `None` if neither is known.
    pub(crate) fn lease_ms(&self) -> Option<u64> {
        let bound_ms = Some(self.local_node.addresses.node_timeout_ms / 2).filter(|ms| *ms > 0);
        self.raft_member.granted_lease_ms().into_iter().chain(bound_ms).min()
    }

    /// The last status of another node, if that node is alive.
    pub(crate) fn recent_status(&self, node: NodeId) -> Option<NodeStatus> {
        let last_heard = self.elections.last_heard.get(&node)?;
        self.elections
            .statuses
            .get(&node)
            .copied()
            .filter(|_| self.now_tick - last_heard < ALIVE_TICKS)
    }

    /// This node's status, if its group has replicas. A stopped node reports none, because it would
    /// not learn of its election.
    #[must_use]
    pub fn own_status(&self, replication_offset: u64, awaits_election: bool) -> Option<NodeStatus> {
        let group = self.topology().group_of(self.identity.id);
        let group = group
            .filter(|of| !of.replicas.is_empty() && self.raft_member.stop_reason().is_none())?;
        let status = NodeStatus {
            primary_epoch: group.primary_epoch,
            replication_offset,
            awaits_election,
            ..NodeStatus::default()
        };
        Some(self.with_pool_state(group, status))
    }

    /// The tick of the last granted lease request. See
    /// [`crate::cluster::RaftMember::last_lease_tick`].
    pub fn last_lease_tick(&mut self) -> Option<u64> {
        self.raft_member.last_lease_tick()
    }

    /// Asks the primary of the failover group to hand over to the best replica.
    pub(in crate::cluster) fn request_group_failover(&mut self, waiter: ProposalWaiter) {
        let replicas = self.topology().failover_group().cloned().map(|mut group| {
            group.in_sync.remove(&group.primary);
            group
        });
        match replicas.and_then(|group| self.best_candidate(&group)) {
            Some(node) => self.request_handover(waiter, node),
            None => self.notify_waiter(waiter, Err(ClusterChangeError::NoReplicaInSync)),
        }
    }

    /// Starts a manual failover: asks the current primary to hand over to a replica.
    pub(in crate::cluster) fn request_handover(&mut self, waiter: ProposalWaiter, node: NodeId) {
        let group = self.topology().group_of(node).filter(|group| group.primary != node);
        let primary = group.and_then(|group| {
            Some((bus_address_of(self.topology().node(group.primary)?), group.primary_epoch))
        });
        match primary {
            Some((at, primary_epoch)) => {
                let request = ClusterRequest::HandOverPrimary { node, primary_epoch };
                let purpose = RequestPurpose::Handover(waiter, primary_epoch, node);
                self.send_request(at, request, purpose);
            }
            None => self.notify_waiter(waiter, Err(TopologyError::Outdated.into())),
        }
    }

    /// If the primary does not respond, or its release does not know the request, proposes the
    /// election of the replica directly.
    pub(in crate::cluster) fn on_handover_response(
        &mut self,
        waiter: ProposalWaiter,
        (node, primary_epoch): (NodeId, u64),
        result: Result<ClusterResponse, RpcError>,
    ) {
        match result {
            Ok(ClusterResponse::Done) => self.notify_waiter(waiter, Ok(())),
            Ok(ClusterResponse::Rejected(reply)) => {
                self.notify_waiter(waiter, Err(ClusterChangeError::Refused(reply)));
            }
            _ => {
                let entry = TopologyEntry::ElectPrimary {
                    node,
                    primary_epoch,
                    is_forced: false,
                    have_leases_ended: false,
                };
                let proposal = self.new_proposal(entry);
                self.submit_proposal(waiter, proposal);
            }
        }
    }

    /// Elects new primaries where needed.
    pub(crate) fn run_elections(&mut self) {
        let topology = Arc::clone(self.topology());
        self.elections.record_elections(&topology, self.now_tick);
        if !self.raft_member.is_leader() || !self.raft_member.is_caught_up() {
            // The next leader decides. This one's proposals must not reach it later.
            let dropped = std::mem::take(&mut self.elections.proposed_elections);
            self.cancel_proposals(|known| {
                dropped.values().any(|(_, proposal)| proposal.request_id == known)
            });
            self.elections.leader_since = None;
            return self.raft_member.deny_leases(Vec::new());
        }
        let now = self.now_tick;
        let leader_since = *self.elections.leader_since.get_or_insert(now);
        self.elections
            .proposed_elections
            .retain(|_, (_, proposal)| !topology.has_decided(proposal.request_id));
        for group in topology.groups().filter(|group| !group.replicas.is_empty()) {
            let is_lost = self.needs_primary(group, leader_since);
            self.elections.warn_if_down(group, is_lost);
            if self.elections.proposed_elections.contains_key(&group.id) {
                continue;
            }
            let have_leases_ended =
                is_lost && self.elections.have_leases_ended(&topology, group, now);
            let entry = if (is_lost || self.is_failing(group.primary, leader_since))
                && let Some(node) = self.best_candidate(group)
                && (is_lost
                    || self.status_of(node).is_some_and(|of| of.health == ServiceHealth::Healthy))
            {
                tracing::warn!(
                    "Primary {} is unavailable: {node} becomes the primary",
                    group.primary
                );
                Some(TopologyEntry::ElectPrimary {
                    node,
                    primary_epoch: group.primary_epoch,
                    is_forced: false,
                    have_leases_ended,
                })
            } else if have_leases_ended {
                self.fallback_candidates(group, leader_since)
                    .and_then(|candidates| power_loss::next_entry(&topology, group, &candidates))
            } else {
                None
            };
            if let Some(entry) = entry {
                let proposal = self.new_proposal(entry);
                self.elections.proposed_elections.insert(group.id, (group.primary, proposal));
            }
        }
        let proposed: Vec<(NodeId, TopologyProposal)> =
            self.elections.proposed_elections.values().cloned().collect();
        self.raft_member.deny_leases(proposed.iter().map(|(old, _)| old.raft_id()).collect());
        proposed.iter().for_each(|(_, proposal)| self.propose_once(proposal));
    }

    /// Whether the primary has been silent beyond its lease, has restarted, or has lost data.
    fn needs_primary(&self, group: &ReplicaGroup, leader_since: u64) -> bool {
        let (primary, elections) = (group.primary, &self.elections);
        // A lease that this leader did not grant may be as long as the primary's announced bound.
        let bound_ms =
            self.topology().node(primary).map_or(0, |of| of.addresses.node_timeout_ms / 2);
        let last_heard = match elections.last_heard.get(&primary) {
            // That bound alone covers the leases of earlier leaders.
            Some(last_heard) if self.is_failover_group() && bound_ms > 0 => *last_heard,
            last_heard => last_heard.copied().unwrap_or_default().max(leader_since),
        };
        let foreign_lease_start = elections
            .alone_in_sync_at
            .get(&group.id)
            .map_or(leader_since, |alone_in_sync_at| leader_since.max(*alone_in_sync_at));
        let ends = (last_heard + elections.timeout_ticks)
            .max(foreign_lease_start + ticks_to_outlast(bound_ms));
        let is_silent = primary != self.identity.id && self.now_tick >= ends;
        let status = elections.statuses.get(&primary);
        let awaits_election = status.is_some_and(|status| {
            status.awaits_election && status.primary_epoch == group.primary_epoch
        });
        is_silent || awaits_election || !group.in_sync.contains(&primary)
    }

    /// Whether a primary cannot serve, after a full timeout to get a lease from this leader.
    fn is_failing(&self, primary: NodeId, leader_since: u64) -> bool {
        let failing_since = self.elections.failing_since.get(&primary);
        failing_since.is_some_and(|failing_since| {
            self.now_tick - failing_since.max(&leader_since) >= FAILING_TICKS
        }) && self.now_tick - leader_since >= self.elections.timeout_ticks
    }

    /// The in-sync nodes that have not timed out, if all of them are fallback candidates. A node
    /// that still loads its pools may turn out to have more.
    fn fallback_candidates(
        &self,
        group: &ReplicaGroup,
        leader_since: u64,
    ) -> Option<Vec<(NodeId, NodeStatus)>> {
        let is_awaited = |node: &NodeId| {
            let last_heard = self.elections.last_heard.get(node).copied().unwrap_or_default();
            self.now_tick < last_heard.max(leader_since) + self.elections.timeout_ticks
        };
        let candidate = |node: NodeId| {
            let (status, known) = (self.recent_status(node)?, self.topology().node(node)?);
            let is_current = status.incarnation != known.incarnation;
            (status.outage.is_some() && is_current).then_some((node, status))
        };
        group.in_sync.iter().copied().filter(is_awaited).map(candidate).collect()
    }

    /// The healthiest live in-sync node with the highest offset. The current primary wins a tie.
    fn best_candidate(&self, group: &ReplicaGroup) -> Option<NodeId> {
        let candidates = group.in_sync.iter().filter_map(|node| {
            let status = self.elections.statuses.get(node)?;
            let last_heard = *self.elections.last_heard.get(node)?;
            let is_alive = *node == self.identity.id || self.now_tick - last_heard < ALIVE_TICKS;
            let known = self.topology().node(*node)?.incarnation;
            let is_eligible = is_alive
                && status.primary_epoch == group.primary_epoch
                && status.incarnation == known;
            let is_willing = !status.no_failover || *node == group.primary;
            (is_eligible && is_willing).then_some((
                Reverse(status.health),
                status.replication_offset,
                *node == group.primary,
                *node,
            ))
        });
        candidates.max().map(|(.., node)| node)
    }
}

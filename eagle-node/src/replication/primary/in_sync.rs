//! The in-sync set of a cluster group, and the offset that all of its replicas have reached.
//! Replies are only sent for writes up to that offset.
//!
//! ```text
//!   topology ─────▶ ┌─────────┐ ─▶ the committed offset: replies may be sent up to here
//!   replica acks ─▶ │ in-sync │ ─▶ proposals: add a replica to the set, or remove it
//!   time ─────────▶ └── set ──┘ ─▶ whether a replica may get a full sync
//! ```
//!
//! Invariants:
//! - Replies wait for each node that is in sync in the topology, or may be by now. So the next
//!   primary has every acknowledged write.
//! - A replica joins only with all acknowledged writes, and with everything that this node had when
//!   it was elected. Otherwise an acknowledgement in flight to the old primary could lose a write.
//! - The same holds for syncs: each of these nodes has synced all that a reply has promised to be
//!   synced. So any of them may be elected after a power failure.
//! - An in-sync node keeps its data. It is removed from the set before a full sync, but not by a
//!   primary that may be damaged ([`super::damage_guard`]).
//! - An earlier primary that may still serve reads stays in sync, so each later primary waits for
//!   it, however many elections follow.
//!
//! A replica is removed if it has no link, is silent, lags ([`super::lag`]), or is asynchronous.
//! This module has no clock and no I/O.
//!
//! A *group* is a primary with its replicas. Its *in-sync set* is the members that have all
//! acknowledged writes, as recorded in the topology (the cluster's nodes, slots and roles,
//! replicated by Raft). An election is identified by its config *epoch*. A *lease* is a primary's
//! time-limited right to serve.

use std::collections::BTreeMap;

use super::lag::LagTimer;
use crate::topology::{GroupId, NodeId, ReplicaGroup, Topology, TopologyEntry, TopologyProposal};

/// Milliseconds without a link after which a replica is removed.
const DISCONNECT_TIMEOUT_MS: u64 = 200;
/// Milliseconds that replicas have to find a new primary.
const RECONNECT_GRACE_MS: u64 = 800;
/// Milliseconds of silence after which a connected replica is removed.
const SILENCE_TIMEOUT_MS: u64 = 2_000;
/// How much faster than the slowest link a replica must apply or sync a large value. It is silent
/// while it applies one.
const DISK_SPEED_FACTOR: u64 = 8;
/// The most bytes that extend the time for a sync. Behind a hung disk they grow without bound.
const UNSYNCED_BYTES_MAX: u64 = 256 << 20;
/// Milliseconds of lag after which it is removed.
const LAG_TIMEOUT_MS: u64 = 2_000;
/// The maximum lag in bytes at which replies start to wait for a joining replica.
const JOIN_LAG_BYTES: u64 = 256 << 10;
/// Milliseconds in which it must catch up.
const JOIN_TIMEOUT_MS: u64 = 1_000;
/// Milliseconds until it may try again.
const JOIN_RETRY_MS: u64 = 5_000;
/// A replica that times out again within this many milliseconds is *flapping*. It stays out for
/// [`JOIN_RETRY_MS`], and then twice as long each time, up to the maximum.
const FLAPPING_MS: u64 = 30_000;
const HOLD_DOWN_MS_MAX: u64 = 20_000;

/// The state of a replica's current link.
#[derive(Clone, Copy, Debug, Default)]
struct ReplicaProgress {
    /// Its acknowledged offset. `None` if it has acknowledged nothing on this link.
    offset: Option<u64>,
    /// When it was last heard or, without a link, when the link ended.
    last_heard_ms: u64,
    /// The earliest time at which it may join.
    may_join_at_ms: u64,
    /// It is about to shut down.
    is_leaving: bool,
    /// It has `cluster-replica-async`.
    is_async: bool,
    /// It has connected since the election, so it knows of the election and is not a primary.
    has_connected: bool,
    /// It waits for a snapshot, which it only gets once it is out of sync.
    awaits_snapshot: bool,
    /// It may have the sound copy of a key that is damaged here.
    is_protected: bool,
    /// How much of its acknowledged offset it has synced.
    synced_offset: u64,
    apply_lag: LagTimer,
    sync_lag: LagTimer,
    /// How long it stays out if it is flapping at its next timeout.
    hold_down_ms: u64,
}

impl ReplicaProgress {
    /// Why replies should no longer wait for the replica, although it has a link.
    fn timeout_reason(&self, now_ms: u64) -> Option<&'static str> {
        self.offset?;
        let apply_ms = self.apply_lag.transfer_ms() / DISK_SPEED_FACTOR;
        if now_ms >= self.last_heard_ms + SILENCE_TIMEOUT_MS + apply_ms {
            Some("it does not respond")
        } else if self.apply_lag.lag_ms(now_ms) >= LAG_TIMEOUT_MS {
            Some("it does not receive or apply the stream in time")
        } else if self.sync_lag.lag_ms(now_ms) >= LAG_TIMEOUT_MS + self.apply_lag.transfer_ms() {
            Some("it does not sync its disk in time")
        } else {
            None
        }
    }

    /// Whether replies could wait for it without a long delay.
    fn keeps_up(&self, now_ms: u64) -> bool {
        let lag_ms = self.apply_lag.recent_lag_ms(now_ms).max(self.sync_lag.recent_lag_ms(now_ms));
        lag_ms < JOIN_TIMEOUT_MS && self.timeout_reason(now_ms).is_none()
    }

    /// After a timeout, returns how long it stays out of the set.
    fn next_hold_down_ms(&mut self, now_ms: u64) -> u64 {
        let is_flapping = now_ms < self.may_join_at_ms + FLAPPING_MS;
        let delay_ms = if is_flapping { self.hold_down_ms } else { 0 };
        self.hold_down_ms = (2 * delay_ms).clamp(JOIN_RETRY_MS, HOLD_DOWN_MS_MAX);
        delay_ms
    }
}

/// A change of the in-sync set that this node has proposed.
#[derive(Clone, Debug)]
struct InSyncProposal {
    node: NodeId,
    is_in_sync: bool,
    proposal: TopologyProposal,
}

/// The last election in this node's group, whichever node won it.
#[derive(Clone, Copy, Debug)]
struct LastElection {
    group: GroupId,
    primary_epoch: u64,
    /// When this node learned of it.
    learned_ms: u64,
    /// The epoch of the last topology that this node has seen.
    epoch: u64,
}

/// The primary's view of the in-sync set. See the [module](self).
#[derive(Debug, Default)]
pub(super) struct InSyncSet {
    /// The group of which this node is the primary.
    group: Option<(NodeId, ReplicaGroup)>,
    incarnations: BTreeMap<NodeId, u64>,
    replicas: BTreeMap<NodeId, ReplicaProgress>,
    /// Replies already wait for this replica. It is proposed once it has caught up, which it must
    /// by the time given, in milliseconds.
    joining: Option<(NodeId, u64)>,
    proposed_change: Option<InSyncProposal>,
    /// Everything up to this offset may have been acknowledged.
    client_acked_offset: u64,
    /// The last result of [`Self::committed_offset`].
    last_committed: u64,
    /// Replies wait, or have waited, for a sync up to this offset.
    sync_wanted_offset: u64,
    /// Such replies may have been sent up to this offset.
    client_synced_offset: u64,
    /// The end of the stream when all cores had begun to hold their replies. Any earlier reply, of
    /// this primary or another, may have promised a sync.
    gated_offset: Option<u64>,
    /// This node's offset when it was elected. `None` if it is not yet acting as the primary.
    initial_offset: Option<u64>,
    /// When it learned that it was elected.
    elected_ms: u64,
    /// How long an earlier primary may serve after that.
    lease_ms: u64,
    /// When all earlier primaries except the last had been replaced, at the latest.
    replaced_ms: u64,
    last_election: Option<LastElection>,
    is_data_unverified: bool,
}

impl InSyncSet {
    /// Loads the applied topology. If this node is already the primary, `initial_offset` is the end
    /// of its stream.
    pub(super) fn load_topology(
        &mut self,
        topology: &Topology,
        me: NodeId,
        initial_offset: Option<u64>,
        now_ms: u64,
    ) {
        let group = topology.group_of(me).filter(|group| group.primary == me);
        let election_of = |group: &ReplicaGroup| (group.id, group.primary_epoch);
        let is_new =
            self.group.as_ref().map(|(_, group)| election_of(group)) != group.map(election_of);
        if is_new {
            // Each election raises the epoch, so there is none between these two.
            let is_next =
                |last: &LastElection| group.map(election_of) == Some((last.group, last.epoch + 1));
            let replaced_ms =
                self.last_election.filter(is_next).map_or(now_ms, |last| last.learned_ms);
            *self = Self {
                initial_offset,
                elected_ms: now_ms,
                replaced_ms,
                last_election: self.last_election,
                ..Self::default()
            };
        }
        self.last_election = topology.group_of(me).map(|own| {
            let same = self
                .last_election
                .filter(|last| (last.group, last.primary_epoch) == election_of(own));
            let learned_ms = same.map_or(now_ms, |last| last.learned_ms);
            LastElection {
                group: own.id,
                primary_epoch: own.primary_epoch,
                learned_ms,
                epoch: topology.epoch(),
            }
        });
        self.group = group.map(|group| (me, group.clone()));
        self.extend_lease_ms(group.map_or(0, |group| topology.longest_lease_ms(group)));
        self.proposed_change.take_if(|pending| topology.has_decided(pending.proposal.request_id));
        let known = group.into_iter().flat_map(|group| group.replicas.keys().copied());
        let known: Vec<NodeId> = known.collect();
        self.replicas.retain(|node, _| known.contains(node));
        for node in &known {
            // After an election the replicas first have to find this node.
            let pause_ms = if is_new { RECONNECT_GRACE_MS } else { 0 };
            let new =
                ReplicaProgress { last_heard_ms: now_ms + pause_ms, ..ReplicaProgress::default() };
            self.replicas.entry(*node).or_insert(new).is_async = topology.is_async(*node);
        }
        self.incarnations = topology.nodes().map(|node| (node.id, node.incarnation)).collect();
        self.joining.take_if(|(node, _)| !known.contains(node));
    }

    /// Records the offset that a replica has acknowledged on its current link. `None` if it has no
    /// link or has acknowledged nothing on it.
    pub(super) fn record_ack(&mut self, node: NodeId, offset: Option<u64>, last_heard_ms: u64) {
        if let Some(progress) = self.replicas.get_mut(&node) {
            let has_ended = offset.is_none() && progress.offset.is_none();
            (progress.offset, progress.last_heard_ms) =
                (offset, if has_ended { progress.last_heard_ms } else { last_heard_ms });
        }
    }

    /// Measures a replica's lag after [`Self::record_ack`], given the offsets that it was sent and
    /// has synced, and the end of the stream.
    pub(super) fn record_progress(
        &mut self,
        node: NodeId,
        (sent, synced): (u64, u64),
        end: u64,
        now_ms: u64,
    ) {
        if let Some(progress) = self.replicas.get_mut(&node)
            && let Some(applied) = progress.offset
        {
            progress.synced_offset = synced.min(applied);
            progress.apply_lag.update(applied, sent, end, now_ms);
            let wanted = self.sync_wanted_offset.min(applied);
            let credit = wanted.saturating_sub(synced).min(UNSYNCED_BYTES_MAX) / DISK_SPEED_FACTOR;
            progress.sync_lag.update(synced, synced + credit, wanted, now_ms);
        }
    }

    /// Discards the lag of all replicas, because this node may not have read their
    /// acknowledgements.
    pub(super) fn reset_lag(&mut self) {
        for progress in self.replicas.values_mut() {
            (progress.apply_lag, progress.sync_lag) = Default::default();
        }
    }

    /// Records that a reply waits for a sync up to this offset.
    pub(super) fn require_sync(&mut self, offset: u64) {
        self.sync_wanted_offset = self.sync_wanted_offset.max(offset);
    }

    /// The highest offset that a connected replica has yet to sync, for a reply or to join.
    pub(super) fn missing_sync_offset(&self) -> Option<u64> {
        let missing = self.replicas.iter().filter_map(|(node, progress)| {
            let to_join = self.gated_offset.filter(|_| self.members().all(|other| other != *node));
            let wanted = self.sync_wanted_offset.max(to_join.unwrap_or(0));
            (progress.offset.is_some() && progress.synced_offset < wanted).then_some(wanted)
        });
        missing.max()
    }

    /// Records that a replica is about to shut down, or is back. It is removed before its link
    /// ends, so that no reply waits for that.
    pub(super) fn set_leaving(&mut self, node: NodeId, is_leaving: bool) {
        if let Some(progress) = self.replicas.get_mut(&node) {
            progress.is_leaving = is_leaving;
        }
    }

    /// This node is the primary from now on, with the stream up to this offset.
    pub(super) fn become_primary(&mut self, end: u64) {
        self.initial_offset = Some(end);
    }

    /// Sets how long an earlier primary may serve after its last lease request. The longest value
    /// applies until the next election.
    pub(super) fn extend_lease_ms(&mut self, lease_ms: u64) {
        self.lease_ms = self.lease_ms.max(lease_ms);
    }

    /// While this node's own data is unchecked or stale, it removes no replica from the set and
    /// sends no full sync.
    pub(super) fn set_data_unverified(&mut self, is_data_unverified: bool) {
        self.is_data_unverified = is_data_unverified;
    }

    /// Whether this node may serve a replica that knows of the election at this epoch. A replica of
    /// an earlier node at this address must not lose its data to this one.
    pub(super) fn accepts_replica(&self, node: NodeId, primary_epoch: u64) -> bool {
        self.elected_epoch() == Some(primary_epoch)
            && self.replicas.contains_key(&node)
            && !self.is_data_unverified
    }

    /// Records that a replica has connected.
    pub(super) fn mark_connected(&mut self, node: NodeId) {
        if let Some(progress) = self.replicas.get_mut(&node) {
            progress.has_connected = true;
        }
    }

    /// Records whether a replica waits for a snapshot. It is then removed at once, because replies
    /// would wait for it in vain.
    pub(super) fn set_awaits_snapshot(&mut self, node: NodeId, awaits_snapshot: bool) {
        if let Some(progress) = self.replicas.get_mut(&node) {
            progress.awaits_snapshot = awaits_snapshot;
        }
    }

    /// Sets which of the in-sync replicas that do not receive the stream must stay in the set.
    /// Returns whether there is any.
    pub(super) fn protect(&mut self, mut protects: impl FnMut(NodeId) -> bool) -> bool {
        let mut has_any = false;
        for (node, progress) in &mut self.replicas {
            progress.is_protected = progress.offset.is_none()
                && self.group.as_ref().is_some_and(|(_, group)| group.in_sync.contains(node))
                && protects(*node);
            has_any |= progress.is_protected;
        }
        has_any
    }

    /// Whether the previous primary has stopped serving reads.
    pub(super) fn is_sole_primary(&self, now_ms: u64) -> bool {
        self.previous_primary().is_none_or(|previous| !self.may_serve(previous, now_ms))
    }

    fn previous_primary(&self) -> Option<NodeId> {
        self.group.as_ref().and_then(|(_, group)| group.previous_primary)
    }

    /// Whether a node may still consider itself the primary, and hold a lease.
    fn may_serve(&self, node: NodeId, now_ms: u64) -> bool {
        let is_me = self.group.as_ref().is_some_and(|(me, _)| *me == node);
        let has_connected =
            is_me || self.replicas.get(&node).is_some_and(|progress| progress.has_connected);
        let Some(previous) = self.previous_primary() else { return false };
        let replaced_ms = if node == previous { self.elected_ms } else { self.replaced_ms };
        !has_connected && now_ms < replaced_ms + self.lease_ms
    }

    /// Whether a node's incarnation (its data ID) in this topology differs from the last one
    /// loaded.
    pub(super) fn has_new_incarnation(&self, topology: &Topology, node: NodeId) -> bool {
        let known = self.incarnations.get(&node).zip(topology.node(node));
        known.is_some_and(|(known, node)| *known != node.incarnation)
    }

    /// The epoch at which this node was elected. `None` if it is not a primary.
    pub(super) fn elected_epoch(&self) -> Option<u64> {
        self.group.as_ref().map(|(_, group)| group.primary_epoch)
    }

    /// The replicas of the group, in sync or not.
    pub(super) fn replicas(&self) -> Vec<NodeId> {
        self.replicas.keys().copied().collect()
    }

    /// Whether the group has replicas, in sync or not.
    pub(super) fn has_replicas(&self) -> bool {
        !self.replicas.is_empty()
    }

    /// How many replicas are meant to be in sync.
    pub(super) fn sync_replica_count(&self) -> usize {
        self.replicas.values().filter(|progress| !progress.is_async).count()
    }

    /// How many replicas are in sync.
    pub(super) fn in_sync_count(&self) -> usize {
        self.members().count()
    }

    fn members(&self) -> impl Iterator<Item = NodeId> {
        let group = self.group.iter();
        group.flat_map(|(me, group)| group.in_sync.iter().copied().filter(move |node| node != me))
    }

    /// The replicas for which replies wait.
    fn awaited_replicas(&self) -> impl Iterator<Item = NodeId> {
        let joins = self
            .proposed_change
            .iter()
            .filter(|pending| pending.is_in_sync)
            .map(|pending| pending.node);
        self.members().chain(joins).chain(self.joining.map(|(node, _)| node))
    }

    /// The offset up to which replies may be sent, for a stream that ends at `end`. `None` if none
    /// may be sent now, as with fewer than `min_replicas` replicas in sync.
    pub(super) fn committed_offset(&mut self, end: u64, min_replicas: usize) -> Option<u64> {
        if self.group.is_none() || self.in_sync_count() < min_replicas {
            return None;
        }
        let offset = |node: NodeId| self.replicas.get(&node).and_then(|progress| progress.offset);
        let all =
            self.awaited_replicas().try_fold(end, |all, node| Some(all.min(offset(node)?)))?;
        if all < self.initial_offset? {
            return None;
        }
        self.client_acked_offset = self.client_acked_offset.max(all);
        self.last_committed = all;
        Some(all)
    }

    /// Whether no replica is in sync, and this node has begun to act as the primary.
    pub(super) fn is_only_copy(&self) -> bool {
        self.group.is_some() && self.initial_offset.is_some() && self.in_sync_count() == 0
    }

    /// The last result of [`Self::committed_offset`] since the election, or 0.
    pub(super) fn last_committed_offset(&self) -> u64 {
        self.last_committed
    }

    /// The offset up to which replies that promise a sync may be sent.
    pub(super) fn committed_sync_offset(&mut self) -> Option<u64> {
        let mut all = self.last_committed.min(self.sync_wanted_offset);
        for node in self.awaited_replicas() {
            let progress = self.replicas.get(&node).filter(|progress| progress.offset.is_some())?;
            all = all.min(progress.synced_offset);
        }
        self.client_synced_offset = self.client_synced_offset.max(all);
        self.group.as_ref().and(self.initial_offset).map(|_| all)
    }

    /// Whether a full sync may replace a replica's data.
    pub(super) fn may_full_sync(&self, node: NodeId) -> bool {
        let is_named = self.proposed_change.as_ref().is_some_and(|pending| pending.node == node);
        self.initial_offset.is_some()
            && !is_named
            && !self.awaited_replicas().any(|other| other == node)
    }

    /// The change to propose to the cluster, until it is decided. `is_gated` means that no core
    /// sends a reply before this module allows it. A restarted node proposes nothing until it is
    /// elected, because it may have lost writes that the others have.
    pub(super) fn next_proposal(
        &mut self,
        end: u64,
        is_gated: bool,
        now_ms: u64,
    ) -> Option<&TopologyProposal> {
        if self.proposed_change.is_none()
            && self.initial_offset.is_some()
            && !self.is_data_unverified
        {
            self.gated_offset = is_gated.then(|| self.gated_offset.unwrap_or(end));
            self.proposed_change =
                self.propose_removal(now_ms).or_else(|| self.propose_addition(end, now_ms));
        }
        self.proposed_change.as_ref().map(|pending| &pending.proposal)
    }

    fn propose_removal(&mut self, now_ms: u64) -> Option<InSyncProposal> {
        let is_gone = |node: &NodeId| {
            self.replicas.get(node).is_none_or(|progress| {
                let silent_ms = now_ms.saturating_sub(progress.last_heard_ms);
                let lacks_stream = progress.awaits_snapshot
                    || progress.offset.is_none() && silent_ms >= DISCONNECT_TIMEOUT_MS;
                progress.is_leaving
                    || progress.is_async
                    || lacks_stream && !progress.is_protected
                    || progress.timeout_reason(now_ms).is_some()
            })
        };
        let node = self.members().filter(|node| !self.may_serve(*node, now_ms)).find(is_gone)?;
        if let Some(progress) = self.replicas.get_mut(&node) {
            let mut delay_ms = 0;
            if let Some(reason) = progress.timeout_reason(now_ms) {
                eagle_pmem::reached!("in_sync_replica_timed_out");
                tracing::warn!("Replica {node} is removed from the in-sync set: {reason}");
                delay_ms = progress.next_hold_down_ms(now_ms);
            }
            (progress.offset, progress.may_join_at_ms) = (None, now_ms + delay_ms);
        }
        self.proposed_change(node, false)
    }

    fn propose_addition(&mut self, end: u64, now_ms: u64) -> Option<InSyncProposal> {
        if let Some((node, until_ms)) = self.joining {
            let progress = self.replicas.get_mut(&node)?;
            let has_synced = progress.synced_offset >= self.client_synced_offset;
            if has_synced
                && progress.offset.is_some_and(|offset| {
                    offset >= self.client_acked_offset.max(self.initial_offset.unwrap_or(u64::MAX))
                })
            {
                self.joining = None;
                return self.proposed_change(node, true);
            }
            if progress.offset.is_none() || now_ms >= until_ms {
                (self.joining, progress.may_join_at_ms) = (None, now_ms + JOIN_RETRY_MS);
            }
            return None;
        }
        let in_sync: Vec<NodeId> = self.members().collect();
        let is_near = |(node, progress): &(&NodeId, &ReplicaProgress)| {
            !in_sync.contains(node)
                && !progress.is_leaving
                && !progress.is_async
                && progress.may_join_at_ms <= now_ms
                && progress.keeps_up(now_ms)
                && self.gated_offset.is_some_and(|gated| progress.synced_offset >= gated)
                && progress.offset.is_some_and(|offset| offset + JOIN_LAG_BYTES >= end)
        };
        let next = self.replicas.iter().find(is_near);
        if let Some((node, _)) = next {
            // Until now replies were sent as soon as their writes were in the stream.
            self.joining = Some((*node, now_ms + JOIN_TIMEOUT_MS));
            self.client_acked_offset =
                self.client_acked_offset.max(if in_sync.is_empty() { end } else { 0 });
        }
        None
    }

    fn proposed_change(&self, node: NodeId, is_in_sync: bool) -> Option<InSyncProposal> {
        let (_, group) = self.group.as_ref()?;
        let (joined_version, primary_epoch) = (*group.replicas.get(&node)?, group.primary_epoch);
        let incarnation = *self.incarnations.get(&node)?;
        let entry =
            TopologyEntry::InSync { node, joined_version, incarnation, primary_epoch, is_in_sync };
        let proposal = TopologyProposal { request_id: fastrand::u128(..), entry };
        Some(InSyncProposal { node, is_in_sync, proposal })
    }
}

#[cfg(test)]
mod tests;

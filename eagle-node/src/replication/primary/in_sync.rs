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
//! - An in-sync node keeps its data. It is removed from the set before a full sync.
//! - An earlier primary that may still serve reads stays in sync, so each later primary waits for
//!   it, however many elections follow.
//!
//! This module has no clock and no I/O. A model of these rules was checked for every interleaving.
//!
//! A *group* is a primary with its replicas. Its *in-sync set* is the members that have all
//! acknowledged writes, as recorded in the topology (the cluster's nodes, slots and roles,
//! replicated by Raft). An election is identified by its config *epoch*. A *lease* is a primary's
//! time-limited right to serve.

use std::collections::BTreeMap;

use crate::topology::{GroupId, NodeId, ReplicaGroup, Topology, TopologyEntry, TopologyProposal};

/// Milliseconds without a link after which a replica is removed.
const DISCONNECT_TIMEOUT_MS: u64 = 200;
/// Milliseconds that replicas have to find a new primary.
const RECONNECT_GRACE_MS: u64 = 800;
/// Milliseconds of silence after which a connected replica is removed.
const SILENCE_TIMEOUT_MS: u64 = 2_000;
/// The maximum lag in bytes at which replies start to wait for a joining replica.
const JOIN_LAG_BYTES: u64 = 256 << 10;
/// Milliseconds in which it must catch up.
const JOIN_TIMEOUT_MS: u64 = 1_000;
/// Milliseconds until it may try again.
const JOIN_RETRY_MS: u64 = 5_000;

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
    /// It has connected since the election, so it knows of the election and is not a primary.
    has_connected: bool,
    /// It waits for a snapshot, which it only gets once it is out of sync.
    awaits_snapshot: bool,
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
            self.replicas.entry(*node).or_insert(new);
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
        Some(all)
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
            self.proposed_change = self
                .propose_removal(now_ms)
                .or_else(|| self.propose_addition(end, is_gated, now_ms));
        }
        self.proposed_change.as_ref().map(|pending| &pending.proposal)
    }

    fn propose_removal(&mut self, now_ms: u64) -> Option<InSyncProposal> {
        let is_gone = |node: &NodeId| {
            self.replicas.get(node).is_none_or(|progress| {
                let silent_ms = now_ms.saturating_sub(progress.last_heard_ms);
                progress.is_leaving
                    || progress.awaits_snapshot
                    || silent_ms
                        >= if progress.offset.is_none() {
                            DISCONNECT_TIMEOUT_MS
                        } else {
                            SILENCE_TIMEOUT_MS
                        }
            })
        };
        let node = self.members().filter(|node| !self.may_serve(*node, now_ms)).find(is_gone)?;
        if let Some(progress) = self.replicas.get_mut(&node) {
            (progress.offset, progress.may_join_at_ms) = (None, now_ms);
        }
        self.proposed_change(node, false)
    }

    fn propose_addition(
        &mut self,
        end: u64,
        is_gated: bool,
        now_ms: u64,
    ) -> Option<InSyncProposal> {
        if let Some((node, until_ms)) = self.joining {
            let progress = self.replicas.get_mut(&node)?;
            if progress.offset.is_some_and(|offset| {
                offset >= self.client_acked_offset.max(self.initial_offset.unwrap_or(u64::MAX))
            }) {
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
                && progress.may_join_at_ms <= now_ms
                && now_ms.saturating_sub(progress.last_heard_ms) < SILENCE_TIMEOUT_MS
                && progress.offset.is_some_and(|offset| offset + JOIN_LAG_BYTES >= end)
        };
        let next = self.replicas.iter().find(is_near).filter(|_| is_gated);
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
mod tests {
    use super::*;
    use crate::topology::{NodeEndpoints, SlotSet, TopologyNode};

    fn id(number: u8) -> NodeId {
        NodeId::new([number; 20])
    }

    fn apply(topology: &mut Topology, entry: TopologyEntry) {
        let request_id = u128::from(topology.version()) + 1;
        topology.apply(&TopologyProposal { request_id, entry }).expect("it fits");
    }

    /// A group with the first node as the primary, and two replicas.
    fn group_of_three() -> Topology {
        let mut topology = Topology::default();
        for number in 1..=3 {
            let node = TopologyNode {
                id: id(number),
                incarnation: 1,
                addresses: NodeEndpoints::default(),
            };
            let group = GroupId::new([number; 20]);
            apply(
                &mut topology,
                TopologyEntry::NodeJoin { node, group, slots: SlotSet::default() },
            );
        }
        for number in 2..=3 {
            apply(&mut topology, TopologyEntry::Replicate { node: id(number), primary: id(1) });
        }
        topology
    }

    #[test]
    fn an_absent_replica_is_awaited_only_if_it_may_have_a_lease() {
        // The first node hands over to the second and replicates it. The third does not connect. It
        // may have been the primary if the last election is recent, or if this node has missed one.
        const LEASE_MS: u64 = 7_500;
        for (elected_ms, successors, is_awaited) in
            [(60_000, &[2][..], false), (100, &[2], true), (60_000, &[3, 1, 2], true)]
        {
            let mut topology = group_of_three();
            for node in [2, 3].map(id) {
                let joined_version = topology.group_of(node).expect("a group").replicas[&node];
                let entry = TopologyEntry::InSync {
                    node,
                    joined_version,
                    incarnation: 1,
                    primary_epoch: 0,
                    is_in_sync: true,
                };
                apply(&mut topology, entry);
            }
            let mut in_sync = InSyncSet::default();
            in_sync.load_topology(&topology, id(2), None, 0);
            for node in successors.iter().copied().map(id) {
                let primary_epoch = topology.group_of(node).expect("a group").primary_epoch;
                apply(
                    &mut topology,
                    TopologyEntry::ElectPrimary {
                        node,
                        primary_epoch,
                        is_forced: false,
                        have_leases_ended: false,
                    },
                );
            }
            in_sync.load_topology(&topology, id(2), Some(0), elected_ms);
            in_sync.extend_lease_ms(LEASE_MS);
            let now_ms = elected_ms + RECONNECT_GRACE_MS + DISCONNECT_TIMEOUT_MS;
            in_sync.mark_connected(id(1));
            in_sync.record_ack(id(1), Some(0), now_ms);
            assert!(in_sync.is_sole_primary(now_ms));
            assert_eq!(
                in_sync.next_proposal(0, true, now_ms).is_none(),
                is_awaited,
                "{successors:?}"
            );
        }
    }

    #[test]
    fn a_node_that_awaits_election_removes_no_replica() {
        // It has lost its disk, and no replica has found it yet. If they were removed, it would be
        // the last node in sync.
        let mut topology = group_of_three();
        for node in [2, 3] {
            let (incarnation, primary_epoch, is_in_sync) = (1, 0, true);
            let joined_version = topology.group_of(id(1)).expect("a group").replicas[&id(node)];
            let node = id(node);
            apply(
                &mut topology,
                TopologyEntry::InSync {
                    node,
                    joined_version,
                    incarnation,
                    primary_epoch,
                    is_in_sync,
                },
            );
        }
        let mut in_sync = InSyncSet::default();
        in_sync.load_topology(&topology, id(1), None, 0);
        assert_eq!(in_sync.next_proposal(0, true, 60_000), None);
        assert!(!in_sync.may_full_sync(id(2)));
        in_sync.become_primary(0);
        assert!(
            in_sync.next_proposal(0, true, 60_000).is_some(),
            "it is the primary, and they are gone"
        );
    }

    #[test]
    fn no_reply_is_sent_before_all_in_sync_replicas_have_the_write() {
        // Random steps: replicas acknowledge late, links break, decisions come late, and this node
        // learns of them later still. At all times each in-sync node has the acknowledged writes,
        // as does each node that a pending proposal would add.
        let mut whole = 0;
        for seed in 0..300 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let (mut topology, mut in_sync) = (group_of_three(), InSyncSet::default());
            let (mut end, mut now_ms, mut acknowledged, mut joined) = (10_u64, 0, 0, 0);
            // For each replica: its offset, whether it has a link, and what it has acknowledged on
            // it.
            let mut nodes = [(0_u64, true, None); 2];
            let mut proposed: Option<TopologyProposal> = None;
            in_sync.load_topology(&topology, id(1), Some(end), now_ms);
            for _ in 0..2000 {
                now_ms += rng.u64(..60);
                match rng.u8(..9) {
                    0 => end += rng.u64(..5),
                    1 => in_sync.load_topology(&topology, id(1), Some(end), now_ms),
                    2 | 3 => {
                        proposed = in_sync.next_proposal(end, true, now_ms).cloned().or(proposed);
                    }
                    4 => {
                        if let Some(proposal) = proposed.take() {
                            let _ = topology.apply(&proposal);
                        }
                    }
                    number @ 5..=6 => {
                        let at = usize::from(number) - 5;
                        let (has, linked, acked) = &mut nodes[at];
                        if *linked {
                            *has += rng.u64(..=end - *has);
                            *acked = Some(*has);
                        }
                        in_sync.record_ack(id(number - 3), *acked, now_ms);
                    }
                    7 => {
                        let at = rng.usize(..2);
                        let (has, linked, acked) = &mut nodes[at];
                        *linked = rng.u8(..4) > 0;
                        *acked = None;
                        let node = id(at as u8 + 2);
                        in_sync.record_ack(node, None, now_ms);
                        if *linked && in_sync.may_full_sync(node) && rng.bool() {
                            *has = 0;
                        }
                    }
                    _ => {
                        acknowledged =
                            in_sync.committed_offset(end, 0).unwrap_or(0).max(acknowledged);
                    }
                }
                let group = topology.group_of(id(1)).expect("a group");
                joined = joined.max(group.in_sync.len());
                let will_join = proposed.iter().filter_map(|proposal| match proposal.entry {
                    TopologyEntry::InSync { node, is_in_sync: true, .. } => Some(node),
                    _ => None,
                });
                for node in group.in_sync.iter().copied().chain(will_join) {
                    let at = usize::from(node.bytes()[0]).checked_sub(2);
                    let has = at.map_or(end, |at| nodes[at].0);
                    assert!(has >= acknowledged, "seed {seed}: {node} lacks what was acknowledged");
                }
            }
            whole += usize::from(joined == 3);
        }
        assert!(whole > 100, "both replicas were in sync in {whole} runs");
    }

    #[test]
    fn a_hung_replica_is_removed_from_the_set() {
        // After 2 s of silence, or 200 ms without a link. Replies wait until the removal is
        // decided. With min-replicas-to-write they wait for the next replica.
        let (mut topology, mut in_sync) = (group_of_three(), InSyncSet::default());
        in_sync.load_topology(&topology, id(1), Some(0), 0);
        in_sync.record_ack(id(2), Some(10), 1);
        assert!(
            in_sync.next_proposal(10, false, 1).is_none()
                && in_sync.committed_offset(10, 0) == Some(10)
        );
        assert!(in_sync.next_proposal(10, true, 1).is_none());
        assert_eq!(
            in_sync.committed_offset(20, 0),
            Some(10),
            "replies wait before it is asked for"
        );
        let joins = in_sync.next_proposal(20, true, 2).cloned().expect("it has all");
        assert!(topology.apply(&joins).is_ok());
        in_sync.load_topology(&topology, id(1), Some(20), 3);
        assert_eq!((in_sync.in_sync_count(), in_sync.committed_offset(20, 1)), (1, Some(10)));
        assert!(in_sync.next_proposal(20, true, 2000).is_none() && !in_sync.may_full_sync(id(2)));
        let leaves = in_sync.next_proposal(20, true, 2001).cloned().expect("it is silent");
        assert_eq!(in_sync.committed_offset(20, 0), None);
        assert!(topology.apply(&leaves).is_ok());
        in_sync.load_topology(&topology, id(1), Some(20), 2002);
        in_sync.record_ack(id(3), Some(20), 2002);
        assert!(in_sync.next_proposal(20, true, 2002).is_none());
        let joins = in_sync.next_proposal(20, true, 2002).cloned().expect("it has all");
        assert!(topology.apply(&joins).is_ok());
        in_sync.load_topology(&topology, id(1), Some(20), 2003);
        assert_eq!(in_sync.in_sync_count(), 1);
        in_sync.set_leaving(id(3), true);
        let leaves = in_sync.next_proposal(20, true, 2003).cloned().expect("it is about to end");
        in_sync.record_ack(id(3), Some(20), 2003);
        assert_eq!(
            in_sync.committed_offset(20, 0),
            Some(20),
            "it still acknowledges, and no reply waits"
        );
        assert!(topology.apply(&leaves).is_ok());
        in_sync.load_topology(&topology, id(1), Some(20), 2004);
        assert_eq!(
            (in_sync.committed_offset(20, 0), in_sync.committed_offset(20, 1)),
            (Some(20), None)
        );
        assert!(in_sync.may_full_sync(id(2)));
    }
}

//! Plans the placement of replicas and primaries over zones and hosts, one step at a time.
//!
//! The *cost* of a placement is the number of pairs within a group that share a zone, and then of
//! those that share a host. Two groups exchange replicas if that lowers it:
//!
//! ```text
//!   zones of the members:   (a a) (b c)  ─▶  (a) (b c a)  ─▶  (a c) (b a)
//! ```
//!
//! The second move waits until the first replica is in sync, so only one group lacks a copy. It is
//! an ordinary move towards equal numbers of replicas, so an interrupted exchange needs no state.
//!
//! A *group* is a primary with its replicas. A *pinned* node has `cluster-replica-no-failover`.
//! Asynchronous replicas are neither counted nor moved.

use super::{NodeId, ReplicaGroup, Topology, TopologyEntry};

/// A step towards a better placement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlacementStep {
    /// A replica moves to another group, with a full sync.
    Move {
        /// The replica.
        node: NodeId,
        /// Its new primary.
        primary: NodeId,
    },
    /// A replica becomes the primary of its group.
    Promote(NodeId),
}

/// A change of the cost, for zones and for hosts.
type CostChange = [isize; 2];

fn cost_change(before: [usize; 2], after: [usize; 2]) -> CostChange {
    [0, 1].map(|level| after[level] as isize - before[level] as isize)
}

impl Topology {
    /// The next step of `eagle-node cluster rebalance`: it evens out the numbers of replicas,
    /// exchanges replicas, and spreads the primaries. The caller waits until all are in sync.
    #[must_use]
    pub fn plan_placement(&self, is_pinned: &dyn Fn(NodeId) -> bool) -> Option<PlacementStep> {
        let first = self.nodes().next()?.addresses.failure_domain();
        if self.nodes().all(|node| node.addresses.failure_domain() == first) {
            return None;
        }
        let count = |group: &ReplicaGroup| self.sync_replicas(group).count();
        let counts = || self.groups_with_slots().map(count);
        let with = |replicas| self.groups_with_slots().filter(move |of| count(of) == replicas);
        let (fewest, most) = (counts().min()?, counts().max()?);
        let next_move = if most > fewest + 1 {
            let replicas: Vec<_> = with(most).flat_map(|of| self.sync_replicas(of)).collect();
            self.cheapest_move(&replicas, &with(fewest).collect::<Vec<_>>())
        } else {
            self.plan_exchange(is_pinned)
        };
        let next_move = next_move.map(|(node, primary)| PlacementStep::Move { node, primary });
        next_move.or_else(|| self.plan_promotion(is_pinned).map(PlacementStep::Promote))
    }

    /// The next change towards `wanted` replicas for each primary. A group gives a replica up only
    /// if that many others are reachable and in sync. A lost one is removed, and a reachable one
    /// moves to a group with too few.
    #[must_use]
    pub fn plan_replica_change(
        &self,
        wanted: usize,
        is_silent: &dyn Fn(NodeId) -> bool,
        is_lost: &dyn Fn(NodeId) -> bool,
    ) -> Option<TopologyEntry> {
        let serving = || self.groups_with_slots().filter(|of| !is_silent(of.primary));
        let is_surplus = |node: NodeId| {
            let in_sync = self.group_of(node).into_iter().flat_map(|group| &group.in_sync);
            in_sync.filter(|it| **it != node && !is_silent(**it)).count() > wanted
        };
        let mut replicas = serving().flat_map(|group| self.sync_replicas(group));
        if let Some(node) = replicas.find(|node| is_lost(*node) && is_surplus(*node)) {
            return Some(TopologyEntry::NodeForget { node });
        }
        let count = |of: &ReplicaGroup| self.sync_replicas(of).filter(|it| !is_lost(*it)).count();
        let fewest = serving().map(count).min().filter(|fewest| *fewest < wanted)?;
        let targets: Vec<_> = serving().filter(|group| count(group) == fewest).collect();
        let mut movable = Vec::new();
        for group in serving() {
            let reachable = || self.sync_replicas(group).filter(|node| !is_silent(*node));
            if reachable().any(is_surplus) {
                movable.extend(reachable());
            }
        }
        // Within an exchange, the best replica is surplus only once the new one is in sync.
        let (node, primary) = self.cheapest_move(&movable, &targets)?;
        is_surplus(node).then_some(TopologyEntry::Replicate { node, primary })
    }

    /// The first move of an exchange that needs no operator: all groups have `wanted` replicas in
    /// sync, and keep `in_sync_min` of them, or at least one.
    #[must_use]
    pub fn plan_automatic_exchange(
        &self,
        wanted: usize,
        in_sync_min: usize,
        is_pinned: &dyn Fn(NodeId) -> bool,
    ) -> Option<TopologyEntry> {
        let is_safe = wanted > in_sync_min.max(1)
            && self.groups_with_slots().all(|group| self.sync_replicas(group).count() == wanted)
            && self.member_out_of_sync().is_none()
            && self.migrations().next().is_none()
            && self.key_migrations.is_empty();
        let (node, primary) = is_safe.then(|| self.plan_exchange(is_pinned))??;
        Some(TopologyEntry::Replicate { node, primary })
    }

    /// A member of a group with slots that is meant to be in sync, and is not.
    pub(crate) fn member_out_of_sync(&self) -> Option<NodeId> {
        self.groups_with_slots().find_map(|group| {
            self.sync_replicas(group).chain([group.primary]).find(|it| !group.in_sync.contains(it))
        })
    }

    /// Which of these replicas best moves to one of these groups, and that group's primary.
    fn cheapest_move(
        &self,
        replicas: &[NodeId],
        targets: &[&ReplicaGroup],
    ) -> Option<(NodeId, NodeId)> {
        let best_for = |node: &NodeId| {
            let source = self.group_of(*node)?;
            let costs = targets.iter().map(|to| (self.count_colocated(*node, to), to.primary));
            let (after, primary) = costs.min()?;
            let change = cost_change(self.count_colocated(*node, source), after);
            Some((change, source.in_sync.contains(node), *node, primary))
        };
        replicas.iter().filter_map(best_for).min().map(|(.., node, primary)| (node, primary))
    }

    /// The first move of an exchange that lowers the cost: a replica, and its new primary.
    fn plan_exchange(&self, is_pinned: &dyn Fn(NodeId) -> bool) -> Option<(NodeId, NodeId)> {
        let groups = self.groups_with_slots().filter(|of| !self.sync_replicas(of).any(is_pinned));
        let replicas: Vec<(NodeId, &ReplicaGroup)> =
            groups.flat_map(|of| self.sync_replicas(of).map(move |node| (node, of))).collect();
        let replace = |group: &ReplicaGroup, old: NodeId, new: NodeId| {
            let rest = self.sync_replicas(group).filter(|it| *it != old).chain([group.primary]);
            cost_change(self.count_colocated(old, group), self.count_overlaps(new, rest))
        };
        let mut colocated =
            replicas.iter().filter(|(node, of)| self.count_colocated(*node, of) != [0; 2]);
        colocated.find_map(|&(node, own)| {
            let partners = replicas.iter().filter(|(_, group)| group.id != own.id);
            let exchanges = partners.map(|&(other, group)| {
                let (here, there) = (replace(own, node, other), replace(group, other, node));
                ([here[0] + there[0], here[1] + there[1]], other, group)
            });
            let (change, other, group) = exchanges.min_by_key(|(change, ..)| *change)?;
            // The second move follows only if the first makes the numbers of replicas uneven.
            let is_larger = self.sync_replicas(own).count() > self.sync_replicas(group).count();
            let first_move = if is_larger { (other, own.primary) } else { (node, group.primary) };
            (change < [0; 2]).then_some(first_move)
        })
    }

    /// A replica whose zone, or else host, has fewer other primaries than that of its primary.
    fn plan_promotion(&self, is_pinned: &dyn Fn(NodeId) -> bool) -> Option<NodeId> {
        let primaries: Vec<NodeId> = self.groups_with_slots().map(|of| of.primary).collect();
        let best_in = |group: &ReplicaGroup| {
            let others = || primaries.iter().copied().filter(|other| *other != group.primary);
            let candidates = self.sync_replicas(group).filter(|node| !is_pinned(*node));
            let (after, node) =
                candidates.map(|node| (self.count_overlaps(node, others()), node)).min()?;
            Some((cost_change(self.count_overlaps(group.primary, others()), after), node))
        };
        let (change, node) = self.groups_with_slots().filter_map(best_in).min()?;
        (change < [0; 2]).then_some(node)
    }
}

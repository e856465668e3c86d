//! Failure domains: nodes with the same host, or the same `cluster-zone`, may fail together.
//!
//! Nothing here is part of [`Topology::apply`], because an older release drops a node's zone and
//! must still compute the same members, slots and primaries.
//!
//! A *group* is a primary with its replicas. The *voters* are the nodes that vote in the cluster's
//! Raft group.

use std::{collections::BTreeMap, fmt, net::IpAddr};

use super::{NodeEndpoints, NodeId, ReplicaGroup, Topology};

/// A node's failure domain.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FailureDomain<'t> {
    /// Its `cluster-zone`, or empty.
    pub zone: &'t str,
    /// Its `cluster-machine`, or else the address that it announces.
    pub host: &'t str,
}

impl FailureDomain<'_> {
    /// Whether both are in the same zone, and whether they are on the same host. A host without a
    /// zone counts as a zone of its own.
    #[must_use]
    pub fn overlap_with(self, other: Self) -> [bool; 2] {
        let is_same_host = self.host == other.host;
        [self.zone == other.zone && (is_same_host || !self.zone.is_empty()), is_same_host]
    }
}

impl NodeEndpoints {
    /// The node's failure domain.
    #[must_use]
    pub fn failure_domain(&self) -> FailureDomain<'_> {
        let host = if self.machine.is_empty() { &self.host } else { &self.machine };
        FailureDomain { zone: &self.zone, host }
    }
}

/// One zone or host has a majority of the voters: its loss stops the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VoterConcentration {
    /// `zone` or `host`.
    pub kind: &'static str,
    /// The name of the zone, or the address of the host.
    pub name: String,
    /// The number of voters there.
    pub voters: usize,
    /// The number of voters in the cluster.
    pub total: usize,
}

impl fmt::Display for VoterConcentration {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { kind, name, voters, total } = self;
        write!(
            out,
            "The {kind} {name} has {voters} of {total} voters. If it is lost, the cluster stops. \
             Spread the nodes over at least three {kind}s"
        )
    }
}

/// All in-sync members of some groups are in one zone or on one host: its loss stops those groups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupConcentration {
    /// `zone` or `host`.
    pub kind: &'static str,
    /// The name of the zone or host.
    pub name: String,
    /// The primaries of the groups.
    pub primaries: Vec<NodeId>,
}

impl fmt::Display for GroupConcentration {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { kind, name, primaries } = self;
        write!(out, "The {kind} {name} has these primaries with all their in-sync replicas:")?;
        primaries.iter().try_for_each(|id| write!(out, " {:.8}", id.to_string()))?;
        write!(
            out,
            ". If it is lost, their keys are unavailable. Run 'eagle-node cluster rebalance', or \
             add replicas elsewhere"
        )
    }
}

impl Topology {
    fn failure_domain(&self, node: NodeId) -> Option<FailureDomain<'_>> {
        self.node(node).map(|node| node.addresses.failure_domain())
    }

    /// The zone or host that has a majority of these voters, if any. A single node is not reported,
    /// nor is a test cluster on one loopback address.
    #[must_use]
    pub fn voter_concentration(&self, voters: &[NodeId]) -> Option<VoterConcentration> {
        if self.nodes.len() < 2 {
            return None;
        }
        let domains = || voters.iter().filter_map(|voter| self.failure_domain(*voter));
        let majority = |kind, names: Vec<&str>| {
            names.iter().filter(|name| !name.is_empty()).find_map(|name| {
                let count = names.iter().filter(|other| *other == name).count();
                (2 * count > voters.len()).then(|| VoterConcentration {
                    kind,
                    name: (*name).to_owned(),
                    voters: count,
                    total: voters.len(),
                })
            })
        };
        majority("zone", domains().map(|domain| domain.zone).collect()).or_else(|| {
            let hosts = domains().map(|domain| domain.host).collect();
            majority("host", hosts).filter(|found| !self.is_local_test(&found.name))
        })
    }

    fn is_local_test(&self, host: &str) -> bool {
        host.parse::<IpAddr>().is_ok_and(|address| address.to_canonical().is_loopback())
            && self.nodes().all(|node| node.addresses.host == host)
    }

    /// The zones and hosts that have all in-sync members of a group. A group without an in-sync
    /// replica is not reported here, because no placement would help it.
    #[must_use]
    pub fn group_concentrations(&self) -> Vec<GroupConcentration> {
        let mut found: BTreeMap<(&str, &str), Vec<NodeId>> = BTreeMap::new();
        for group in self.groups_with_slots().filter(|group| group.in_sync.len() > 1) {
            let Some(own) = self.failure_domain(group.primary) else { continue };
            let domains = || group.in_sync.iter().filter_map(|node| self.failure_domain(*node));
            if !own.zone.is_empty() && domains().all(|other| other.zone == own.zone) {
                found.entry(("zone", own.zone)).or_default().push(group.primary);
            } else if domains().all(|other| other.host == own.host) {
                found.entry(("host", own.host)).or_default().push(group.primary);
            }
        }
        found
            .into_iter()
            .filter(|((_, name), _)| !self.is_local_test(name))
            .map(|((kind, name), primaries)| GroupConcentration {
                kind,
                name: name.to_owned(),
                primaries,
            })
            .collect()
    }

    /// The texts of all concentrations of voters and groups.
    pub(crate) fn placement_warnings(&self, voters: &[NodeId]) -> Vec<String> {
        let of_voters = self.voter_concentration(voters).map(|found| found.to_string());
        let of_groups = self.group_concentrations();
        of_voters.into_iter().chain(of_groups.iter().map(ToString::to_string)).collect()
    }

    /// Whether the loss of any one zone or host leaves a majority of the voters, and an in-sync
    /// member of each group with slots. Nodes that are down count as lost too.
    #[must_use]
    pub fn is_fault_tolerant(&self, voters: &[NodeId], is_up: &dyn Fn(NodeId) -> bool) -> bool {
        let fewest_survivors = |mut nodes: Vec<NodeId>| {
            nodes.retain(|node| is_up(*node));
            let lost =
                nodes.iter().flat_map(|node| self.count_overlaps(*node, nodes.iter().copied()));
            nodes.len() - lost.max().unwrap_or(0)
        };
        fewest_survivors(voters.to_vec()) > voters.len() / 2
            && self
                .groups_with_slots()
                .all(|group| fewest_survivors(group.in_sync.iter().copied().collect()) > 0)
    }

    /// How many other members of a group are in the zone of a node, and how many on its host.
    /// Asynchronous replicas do not count.
    #[must_use]
    pub fn count_colocated(&self, node: NodeId, group: &ReplicaGroup) -> [usize; 2] {
        let members = self.sync_replicas(group).chain([group.primary]);
        self.count_overlaps(node, members.filter(|member| *member != node))
    }

    /// How many of `others` are in the zone of a node, and how many on its host.
    pub(super) fn count_overlaps(
        &self,
        node: NodeId,
        others: impl Iterator<Item = NodeId>,
    ) -> [usize; 2] {
        let Some(own) = self.failure_domain(node) else { return [0; 2] };
        others.filter_map(|member| self.failure_domain(member)).fold([0; 2], |counts, other| {
            let [zone, host] = own.overlap_with(other).map(usize::from);
            [counts[0] + zone, counts[1] + host]
        })
    }

    /// Whether another new node shares fewer failure domains with this primary's group than `node`
    /// does.
    #[must_use]
    pub fn has_better_replica_candidate(&self, node: NodeId, primary: NodeId) -> bool {
        let Some(group) = self.group_of(primary) else { return false };
        let own = self.count_colocated(node, group);
        let mut new =
            self.groups().filter(|other| other.never_owned_slots && other.replicas.is_empty());
        new.any(|other| {
            !self.is_async(other.primary) && self.count_colocated(other.primary, group) < own
        })
    }
}

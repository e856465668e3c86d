//! Failure domains: nodes with the same host, or the same `cluster-zone`, may fail together.
//!
//! Nothing here is part of [`Topology::apply`], because an older release drops a node's zone and
//! must still compute the same members, slots and primaries.
//!
//! A *group* is a primary with its replicas. The *voters* are the nodes that vote in the cluster's
//! Raft group.

use std::{fmt, net::IpAddr};

use super::{NodeEndpoints, NodeId, ReplicaGroup, Topology};

/// A node's failure domain.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FailureDomain<'t> {
    /// Its `cluster-zone`, or empty.
    pub zone: &'t str,
    /// The address that it announces.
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
        FailureDomain { zone: &self.zone, host: &self.host }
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
        let is_local_test = |host: &str| {
            host.parse::<IpAddr>().is_ok_and(|address| address.to_canonical().is_loopback())
                && self.nodes().all(|node| node.addresses.host == host)
        };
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
            majority("host", hosts).filter(|found| !is_local_test(&found.name))
        })
    }

    /// How many other members of a group are in the zone of a node, and how many on its host.
    #[must_use]
    pub fn count_colocated(&self, node: NodeId, group: &ReplicaGroup) -> [usize; 2] {
        let Some(own) = self.failure_domain(node) else { return [0; 2] };
        let others = group.members().filter(|member| *member != node);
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
        new.any(|other| self.count_colocated(other.primary, group) < own)
    }
}

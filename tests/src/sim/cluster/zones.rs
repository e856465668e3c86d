//! Simulated clusters of any size in three zones, with leases, slow disks and asynchronous nodes.
//!
//! Node `n` is in zone `n % 3`, and each odd node is the replica of the one before it. The first
//! five nodes vote, and the first has the shortest election timeout.

use std::ops::Range;

use eagle_node::{
    cluster::{PersistedLog, PoolReport},
    topology::{GroupId, SlotSet, Topology, TopologyEntry, TopologyNode, TopologyProposal},
};

use super::SimCluster;

impl SimCluster {
    /// Gives nodes that have not started the log of a formed cluster. The first has all slots.
    ///
    /// # Panics
    /// With fewer than five nodes.
    pub fn form_in_zones(&mut self) {
        let (mut topology, cluster) = (Topology::default(), self.hosts[0].identity.cluster);
        let mut apply = |entry| {
            let request_id = topology.version().into();
            topology.apply(&TopologyProposal { request_id, entry }).expect("it fits");
            topology.version()
        };
        for (index, host) in self.hosts.iter_mut().enumerate() {
            (host.identity.cluster, host.home.learns_host) = (cluster, false);
            host.home.addresses.host.clone_from(&host.address.host);
            host.home.addresses.zone = format!("zone-{}", index % 3);
            let (id, addresses) = (host.identity.id, host.home.addresses.clone());
            let node = TopologyNode { id, incarnation: host.home.incarnation, addresses };
            let slots: SlotSet = if index == 0 { "0-16383" } else { "" }.parse().expect("slots");
            apply(TopologyEntry::node_join(node, GroupId::new(id.bytes()), slots));
        }
        for replica in (1..self.hosts.len()).step_by(2) {
            let (node, incarnation) = (self.id(replica), self.incarnation(replica));
            let joined_version =
                apply(TopologyEntry::Replicate { node, primary: self.id(replica - 1) });
            apply(TopologyEntry::InSync {
                node,
                joined_version,
                incarnation,
                primary_epoch: 0,
                is_in_sync: true,
            });
        }
        let ids: Vec<u64> = self.hosts.iter().map(|host| host.identity.id.raft_id()).collect();
        let mut log = PersistedLog::bootstrapped(ids[0], &topology);
        let conf = log.snapshot.mut_metadata().mut_conf_state();
        (conf.voters, conf.learners) = (ids[..5].to_vec(), ids[5..].to_vec());
        self.hosts.iter_mut().for_each(|host| host.persisted.clone_from(&log));
    }

    /// Lets nodes without data renew their leases and send heartbeats. Call it before each tick.
    pub fn report_statuses(&mut self, hosts: Range<usize>) {
        for host in hosts {
            let timeout_ticks = self.hosts[host].home.addresses.node_timeout_ms / 100;
            if !self.is_paused(host)
                && let Some(plane) = self.control_plane_mut(host)
            {
                plane.report_pools(PoolReport::default());
                let status = plane.own_status(0, false);
                plane.report_own_status(status, timeout_ticks);
                if let Some(status) = status.filter(|_| self.now.is_multiple_of(3)) {
                    self.broadcast_status(host, status);
                }
            }
        }
    }

    /// The running node that leads in the highest term.
    #[must_use]
    pub fn leader(&self) -> Option<usize> {
        let members = (0..self.hosts.len())
            .filter_map(|host| Some((host, self.control_plane(host)?.raft_member())));
        let leaders = members.filter(|(_, member)| member.is_leader());
        leaders.max_by_key(|(_, member)| member.term()).map(|(host, _)| host)
    }

    /// From now on, each write stalls a node for this long.
    pub fn set_write_ms(&mut self, host: usize, write_ms: u64) {
        self.hosts[host].write_ms = write_ms;
    }

    /// Sets `cluster-replica-async` on a node.
    pub fn set_async(&mut self, host: usize) {
        let host = &mut self.hosts[host];
        host.home.addresses.is_async = true;
        if let Some(plane) = &mut host.control {
            plane.set_local_node(host.home.clone());
        }
    }
}

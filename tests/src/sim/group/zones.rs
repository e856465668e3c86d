//! A simulated group within a large cluster, which loses a zone. The other groups have leases and
//! elections, but no data.

use std::collections::BTreeSet;

use super::{SimGroup, clients::GroupClients, member::CrashKind};

impl SimGroup {
    /// Creates a formed cluster of an even number of nodes, in three zones.
    #[must_use]
    pub fn in_zones(seed: u64, nodes: usize) -> Self {
        let mut group = Self::with_size(seed, (2, nodes), false);
        // With that check, each node would first send a request to each other.
        group.world.checks_pools = false;
        group.world.form_in_zones();
        group
    }

    /// Kills the zone of the Raft leader. Runs until all primaries are in the other zones, and
    /// writes succeed again.
    ///
    /// # Errors
    /// If an invariant is violated, or on timeout.
    pub fn lose_leader_zone(&mut self, clients: &mut GroupClients) -> Result<(), String> {
        self.require(clients, "writes succeed", |_, clients| clients.acknowledged > 20)?;
        let zone = self.world.leader().ok_or("no leader")? % 3;
        if self.primary() % 3 != zone {
            return Err("the primary with data is in another zone".to_owned());
        }
        let mut lost = BTreeSet::new();
        for node in (zone..self.nodes).step_by(3) {
            self.crash_node(node, u32::MAX.into(), CrashKind::Killed);
            lost.insert(self.world.id(node));
        }
        self.require(clients, "all groups fail over", |group, _| {
            group.newest.groups().all(|of| !lost.contains(&of.primary))
        })?;
        let goal = clients.acknowledged + 20;
        self.require(clients, "writes succeed again", |_, clients| clients.acknowledged > goal)?;
        // The data of both members is verified.
        self.world.stop(zone, 0);
        self.wait_until_healthy(clients)
    }
}

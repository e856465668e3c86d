//! Rounds of faults for what a group promises about syncs: power failures, and replicas that fall
//! behind. Each round begins and ends with a healthy group.

use eagle_node::{config::SyncMode, core::jobs::ClusterChange, topology::TopologyEntry};

use super::{
    SimGroup,
    clients::GroupClients,
    faults::{FAILOVER_MS, FOREVER_TICKS, GroupFault, LinkDirection, LinkKind},
    member::CrashKind,
    scenarios::CUT_OFF,
};
use crate::sim::cluster::LinkFault;

impl SimGroup {
    /// Gives each member one of these modes before it starts, and lets some clients ask for syncs.
    #[must_use]
    pub fn with_sync_modes(mut self, modes: &[SyncMode]) -> Self {
        for member in &mut self.members {
            member.config.sync = Some(modes[self.world.rng.usize(..modes.len())]);
        }
        self.asks_for_syncs = true;
        self
    }

    /// Cuts the power of all nodes. A random majority returns in a random order, and must serve
    /// without the others if all members were in sync.
    ///
    /// # Errors
    /// If a synced write is lost, or the group does not recover.
    pub fn run_outage_round(&mut self, clients: &mut GroupClients) -> Result<(), String> {
        let mut rng = self.world.rng.fork();
        self.run_for(clients, rng.u64(500..1_000))?;
        let is_disturbed = rng.u8(..3) == 0;
        if is_disturbed {
            // The power fails during an election, or while a replica leaves or joins.
            self.inject(clients, rng.usize(..self.members.len()), GroupFault::Kill)?;
            self.run_for(clients, rng.u64(..2_000))?;
        }
        for member in &mut self.members {
            member.sim.syncs_stalled.fill_with(|| rng.u8(..3) == 0);
        }
        self.run_for(clients, rng.u64(..500))?;
        let mut order: Vec<usize> = (0..self.nodes).collect();
        rng.shuffle(&mut order);
        order.truncate(self.nodes / 2 + 1);
        // The power may fail again during the recovery.
        let outages = if is_disturbed { rng.u8(1..=2) } else { 1 };
        for _ in 0..outages {
            self.cut_all_power(clients)?;
            for node in &order {
                self.fault_log.push(format!("{} ms: node {node} returns", self.ms));
                self.inject(clients, *node, GroupFault::Heal)?;
                self.run_for(clients, rng.u64(..3_000))?;
            }
        }
        if !is_disturbed {
            let before = clients.synced;
            self.require(clients, "a majority serves", |_, clients| clients.synced > before + 20)?;
        }
        self.heal_all(clients)
    }

    /// Cuts the power of all nodes while the replicas cannot sync. All nodes return at once.
    ///
    /// # Errors
    /// As with [`Self::run_outage_round`].
    pub fn run_short_outage_round(&mut self, clients: &mut GroupClients) -> Result<(), String> {
        let primary = self.primary();
        for (node, member) in self.members.iter_mut().enumerate() {
            member.sim.syncs_stalled.fill(node != primary);
        }
        self.run_for(clients, 1_000)?;
        self.cut_all_power(clients)?;
        self.heal_all(clients)
    }

    /// One member loses power and returns, while the other members are cut off.
    ///
    /// # Errors
    /// If any acknowledged write is lost, or the group does not recover.
    pub fn run_local_outage_round(&mut self, clients: &mut GroupClients) -> Result<(), String> {
        self.cut_one_members_power(clients)?;
        self.heal_all(clients)
    }

    /// The same, but the member gets one `CLUSTER FAILOVER TAKEOVER`. It needs witnesses.
    ///
    /// # Errors
    /// As with [`Self::run_outage_round`].
    pub fn run_takeover_round(&mut self, clients: &mut GroupClients) -> Result<(), String> {
        let node = self.cut_one_members_power(clients)?;
        clients.forget_unsynced();
        let entry = TopologyEntry::ElectPrimary {
            node: self.world.id(node),
            primary_epoch: self.committed_group().map_or(0, |group| group.primary_epoch),
            is_forced: true,
            have_leases_ended: false,
        };
        self.world.propose(node, 1, ClusterChange::Propose(entry))?;
        let before = clients.acknowledged;
        self.require(clients, "it takes over", |_, clients| clients.acknowledged > before)?;
        self.heal_all(clients)
    }

    /// Returns that member, after enough time for an election.
    fn cut_one_members_power(&mut self, clients: &mut GroupClients) -> Result<usize, String> {
        let node = self.world.rng.usize(..self.members.len());
        self.members[node].sim.syncs_stalled.fill(true);
        self.run_for(clients, 1_000)?;
        for other in (0..self.members.len()).filter(|other| *other != node) {
            self.inject(clients, other, CUT_OFF)?;
        }
        self.cut_power(node, 1);
        self.run_for(clients, 2 * (self.timeout_ms + FAILOVER_MS))?;
        Ok(node)
    }

    /// A replica sends its heartbeats, but first receives nothing, and then cannot sync.
    ///
    /// # Errors
    /// If it stays in sync or returns during its fault, or writes do not continue.
    pub fn run_lagging_replica_round(&mut self, clients: &mut GroupClients) -> Result<(), String> {
        let no_input = GroupFault::Network(LinkKind::Stream, LinkDirection::In, LinkFault::Held);
        for fault in [Some(no_input), None] {
            let node = (self.primary() + 1) % self.members.len();
            match fault {
                Some(fault) => self.inject(clients, node, fault)?,
                None => self.members[node].sim.syncs_stalled.fill(true),
            }
            self.run_for(clients, 3_500)?;
            for _ in 0..12 {
                let before = clients.acknowledged;
                self.run_for(clients, 500)?;
                if clients.acknowledged == before || self.is_healthy() {
                    return Err(format!("replies wait for node {node}{self:?}"));
                }
            }
            self.members[node].sim.syncs_stalled.fill(false);
            self.heal_all(clients)?;
        }
        Ok(())
    }

    /// A replica cannot sync for a moment, and stays in sync.
    ///
    /// # Errors
    /// If a reply promises a sync of a write from that time.
    pub fn run_stalled_sync_round(&mut self, clients: &mut GroupClients) -> Result<(), String> {
        clients.are_writes_paused = true;
        self.run_for(clients, 500)?;
        let (node, before) = ((self.primary() + 1) % self.members.len(), clients.highest_results());
        self.members[node].sim.syncs_stalled.fill(true);
        clients.are_writes_paused = false;
        self.run_for(clients, 1_000)?;
        self.members[node].sim.syncs_stalled.fill(false);
        let after = clients.highest_results();
        if before.iter().zip(&after).any(|((seen, _), (_, synced))| synced > seen) {
            return Err(format!("node {node} has not synced {after:?} since {before:?}{self:?}"));
        }
        self.run_for(clients, 500)
    }

    /// Cuts a node's power for this many ticks, whatever the group loses by that.
    fn cut_power(&mut self, node: usize, ticks: u64) {
        self.fault_log.push(format!("{} ms: node {node} loses power", self.ms));
        self.world.stop(node, ticks);
        if node < self.members.len() {
            self.crash_member(node, CrashKind::PowerLost);
        } else {
            self.world.reboot(node);
        }
    }

    fn cut_all_power(&mut self, clients: &mut GroupClients) -> Result<(), String> {
        (0..self.nodes).for_each(|node| self.cut_power(node, FOREVER_TICKS));
        clients.forget_unsynced();
        // No message outlasts a reboot.
        self.run_for(clients, 500)
    }

    fn heal_all(&mut self, clients: &mut GroupClients) -> Result<(), String> {
        self.fault_log.push(format!("{} ms: all are healed", self.ms));
        (0..self.nodes).try_for_each(|node| self.inject(clients, node, GroupFault::Heal))?;
        self.wait_until_healthy(clients)
    }
}

//! Injects faults into a simulated group, in rounds.
//!
//! ```text
//!  a round: wait for a trigger ─▶ inject a fault ─▶ ... ─▶ wait for a failover ─▶ heal ─▶ recover
//! ```
//!
//! Many replication rules matter only briefly, such as while a proposal is uncommitted or just
//! after an election. Each fault therefore waits for a trigger. A third of the rounds use random
//! faults, and the others follow one of the `scenarios`.

use eagle_node::{core::jobs::ClusterChange, topology::TopologyEntry};

use super::{SimGroup, TICK_MS, TIMEOUTS_MS, clients::GroupClients, member::CrashKind, scenarios};
use crate::sim::cluster::LinkFault;

/// More ticks than any round takes.
pub(super) const FOREVER_TICKS: u64 = 1_000_000;
/// How long a failover may take beyond `cluster-node-timeout`. The Raft group may have to elect a
/// leader first, and the new primary waits for the old one.
pub(super) const FAILOVER_MS: u64 = 3_500;
/// The maximum wait for any other trigger.
const TRIGGER_WAIT_MS: u64 = 2_500;

/// When a fault is injected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FaultTrigger {
    Now,
    /// After a few client requests.
    Soon,
    /// After a primary has noticed a missing replica.
    Later,
    /// A primary proposes to add a replica to the in-sync set.
    Proposed,
    /// A replica joins or leaves the in-sync set.
    Joined,
    Removed,
    /// A primary is elected, or starts to serve.
    Elected,
    Serving,
    /// A replica is loading a full sync or a rewind.
    Loading,
    Restarted,
    /// Any of these events.
    Change,
    /// A primary that hands over has proposed the election.
    HandingOver,
}

/// The node that a fault hits.
#[derive(Clone, Copy, Debug)]
pub(super) enum FaultTarget {
    /// The primary at the start of the round, and its replicas. A single replica counts as both.
    Primary,
    ReplicaA,
    ReplicaB,
    /// The current primary.
    CurrentPrimary,
    /// The leader of the Raft group.
    Leader,
}

/// The connections that a fault affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LinkKind {
    /// The cluster bus.
    Bus,
    /// Replication links.
    Stream,
    All,
}

/// The directions that a fault affects, as seen from its target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LinkDirection {
    In,
    Out,
    Both,
}

/// A fault. Unless noted otherwise, it lasts until the node is healed.
#[derive(Clone, Copy, Debug)]
pub(super) enum GroupFault {
    /// The process is killed and restarts immediately.
    Kill,
    /// The node loses power or its disk, and restarts immediately.
    LoseData,
    /// The node restarts immediately from an old backup of its whole directory.
    Restore,
    /// The node restarts immediately without its pools, even if it is the last in sync. Healing
    /// restores them.
    Unmount,
    /// The node crashes in a random way and stays down.
    Down,
    /// The whole process is suspended.
    Pause,
    /// Only the control plane is suspended, as when its disk hangs.
    Stall,
    /// A primary's stream overflows, so its replicas need a full sync.
    LoseBacklog,
    /// A replica's connection is reset.
    Reset,
    /// An operator sends `CLUSTER FAILOVER FORCE` to a replica.
    Force,
    /// An operator sends `CLUSTER FAILOVER` to a replica.
    HandOver,
    /// A member is stopped with SIGTERM, and restarts immediately.
    Stop,
    Network(LinkKind, LinkDirection, LinkFault),
    /// Raft messages to the node take longer than a failover.
    Lag,
    /// Clients stop writing until the round ends, so a disconnected replica stays up to date.
    PauseWrites,
    Heal,
}

/// A fault with its trigger and its target.
pub(super) type FaultStep = (FaultTrigger, FaultTarget, GroupFault);

fn random_step(rng: &mut fastrand::Rng) -> FaultStep {
    use GroupFault::{
        Down, Force, Heal, Kill, Lag, LoseData, Pause, PauseWrites, Reset, Restore, Stall, Unmount,
    };
    let triggers = [
        FaultTrigger::Now,
        FaultTrigger::Now,
        FaultTrigger::Soon,
        FaultTrigger::Later,
        FaultTrigger::Change,
        FaultTrigger::Change,
    ];
    let targets = [
        FaultTarget::Primary,
        FaultTarget::ReplicaA,
        FaultTarget::ReplicaB,
        FaultTarget::CurrentPrimary,
        FaultTarget::Leader,
    ];
    let faults = [
        Kill,
        Kill,
        LoseData,
        Restore,
        Unmount,
        Down,
        Pause,
        Stall,
        Reset,
        Force,
        Force,
        Lag,
        PauseWrites,
        Heal,
    ];
    let late = LinkFault::Late(rng.u64(1..4));
    let network = GroupFault::Network(
        pick(rng, &[LinkKind::Bus, LinkKind::Stream, LinkKind::All]),
        pick(rng, &[LinkDirection::In, LinkDirection::Out, LinkDirection::Both]),
        pick(rng, &[LinkFault::Lost, LinkFault::Held, LinkFault::Lossy, late]),
    );
    let fault = if rng.u8(..3) == 0 { network } else { pick(rng, &faults) };
    (pick(rng, &triggers), pick(rng, &targets), fault)
}

fn pick<T: Copy>(rng: &mut fastrand::Rng, all: &[T]) -> T {
    all[rng.usize(..all.len())]
}

/// The state of the group that triggers are evaluated on.
#[derive(Clone, Copy, PartialEq, Eq)]
struct GroupObservation {
    is_proposing: bool,
    in_sync: usize,
    since: u64,
    /// The election epoch of the newest primary, if it is serving.
    serving_epoch: Option<u64>,
    is_loading: bool,
    starts: u64,
}

impl GroupObservation {
    fn observe(group: &SimGroup) -> Self {
        let members = || group.members.iter().filter(|member| member.is_up());
        let mut proposals = members().filter_map(|member| member.shared().cluster.proposal());
        let (agreed, primary) = (group.committed_group(), &group.members[group.primary()]);
        Self {
            is_proposing: proposals.any(|proposal| {
                matches!(proposal.entry, TopologyEntry::InSync { is_in_sync: true, .. })
            }),
            in_sync: agreed.map_or(0, |agreed| agreed.in_sync.len()),
            since: agreed.map_or(0, |agreed| agreed.primary_epoch),
            serving_epoch: primary.primary_epoch().filter(|_| primary.is_serving()),
            is_loading: members().any(|member| member.replica_link.is_loading()),
            starts: group.members.iter().map(|member| member.starts).sum(),
        }
    }

    /// Whether a trigger has fired since the previous observation.
    fn has_fired(self, trigger: FaultTrigger, before: Self) -> bool {
        match trigger {
            FaultTrigger::Now
            | FaultTrigger::Soon
            | FaultTrigger::Later
            | FaultTrigger::HandingOver => false,
            FaultTrigger::Proposed => self.is_proposing,
            FaultTrigger::Joined => self.in_sync > before.in_sync,
            FaultTrigger::Removed => self.in_sync < before.in_sync,
            FaultTrigger::Elected => self.since > before.since,
            FaultTrigger::Serving => self.serving_epoch > before.serving_epoch,
            FaultTrigger::Loading => self.is_loading,
            FaultTrigger::Restarted => self.starts > before.starts,
            FaultTrigger::Change => self != before,
        }
    }
}

impl SimGroup {
    /// Runs one round: injects some faults, then heals them.
    ///
    /// # Errors
    /// If an invariant is violated, or the group does not recover.
    pub fn run_fault_round(&mut self, clients: &mut GroupClients) -> Result<(), String> {
        let mut rng = self.world.rng.fork();
        if self.scenarios.is_empty() {
            let (has_three, is_long) = (self.members.len() > 2, self.timeout_ms > TIMEOUTS_MS[0]);
            self.scenarios = scenarios::applicable(has_three, is_long, &mut rng);
        }
        let is_scenario = rng.u8(..3) > 0;
        let mut steps =
            is_scenario.then(|| self.scenarios.pop()).flatten().unwrap_or_default().to_vec();
        for _ in 0..if is_scenario { rng.usize(..4) / 3 } else { rng.usize(2..7) } {
            steps.insert(rng.usize(..=steps.len()), random_step(&mut rng));
        }
        self.move_leader(clients)?;
        self.run_steps(clients, &steps, is_scenario, &mut rng)
    }

    /// Partitions the primary while the other node with the shortest timeout leads. In other
    /// rounds the leader is new, and still waits for the longer leases of its predecessor.
    ///
    /// # Errors
    /// If an invariant is violated, or the group does not recover.
    pub fn run_short_lease_round(&mut self, clients: &mut GroupClients) -> Result<(), String> {
        let others = (0..self.nodes).filter(|node| *node != self.primary());
        let leader = others.min_by_key(|node| self.timeouts_ms[*node]).ok_or("a single node")?;
        self.move_leader_to(clients, leader)?;
        self.run_for(clients, self.timeout_ms)?;
        let mut rng = self.world.rng.fork();
        let step = (FaultTrigger::Now, FaultTarget::Primary, scenarios::CUT_OFF);
        self.run_steps(clients, &[step], true, &mut rng)?;
        self.wait_until_healthy(clients)
    }

    /// Injects these faults, then heals them. A scenario waits for a failover in between.
    pub(super) fn run_steps(
        &mut self,
        clients: &mut GroupClients,
        steps: &[FaultStep],
        is_scenario: bool,
        rng: &mut fastrand::Rng,
    ) -> Result<(), String> {
        let mut roles: Vec<usize> = (0..self.members.len()).collect();
        rng.shuffle(&mut roles);
        roles.sort_by_key(|node| *node != self.primary());
        let initial = GroupObservation::observe(self);
        for &(trigger, target, fault) in steps {
            self.wait_for(clients, trigger)?;
            let node = match target {
                FaultTarget::Primary => roles[0],
                FaultTarget::ReplicaA => roles[1],
                FaultTarget::ReplicaB => roles[roles.len() - 1],
                FaultTarget::CurrentPrimary => self.primary(),
                FaultTarget::Leader => self.leader().unwrap_or(roles[0]),
            };
            self.fault_log
                .push(format!("{} ms: {trigger:?}, {fault:?} node {node} ({target:?})", self.ms));
            self.inject(clients, node, fault)?;
        }
        self.run_for(clients, 2 * TICK_MS)?;
        // Clients can only observe a lost write once the next primary serves.
        let wait_max_ms = self.timeout_ms + FAILOVER_MS;
        self.run_until(
            clients,
            if is_scenario { wait_max_ms } else { rng.u64(..wait_max_ms) },
            |group, _| {
                let current = GroupObservation::observe(group);
                current.since > initial.since && current.serving_epoch == Some(current.since)
            },
        )?;
        self.run_for(clients, rng.u64(200..800))?;
        self.fault_log.push(format!("{} ms: all are healed", self.ms));
        (0..self.nodes).for_each(|node| self.heal(node));
        clients.are_writes_paused = false;
        // Sometimes the next round starts before the group has recovered.
        if rng.u8(..5) == 0 {
            self.run_for(clients, rng.u64(..1_000))
        } else {
            self.wait_until_healthy(clients)
        }
    }

    pub(super) fn leader(&self) -> Option<usize> {
        let leads = |node: usize| {
            let member = self.world.control_plane(node)?.raft_member();
            member.is_leader().then(|| (member.term(), node))
        };
        (0..self.nodes).filter_map(leads).max().map(|(_, node)| node)
    }

    /// Moves Raft leadership to a random node, rarely the primary. Losing both at once delays the
    /// failover until the lease has expired.
    pub(super) fn move_leader(&mut self, clients: &mut GroupClients) -> Result<(), String> {
        let [first, second] = [(); 2].map(|()| self.world.rng.usize(..self.nodes));
        self.move_leader_to(clients, if first == self.primary() { second } else { first })
    }

    fn move_leader_to(&mut self, clients: &mut GroupClients, next: usize) -> Result<(), String> {
        let id = self.world.id(next);
        if let Some(control_plane) =
            self.leader().and_then(|leader| self.world.control_plane_mut(leader))
        {
            control_plane.transfer_leadership(Some(id));
        }
        let ms = self.world.rng.u64(200..400);
        self.run_for(clients, ms)
    }

    fn wait_for(
        &mut self,
        clients: &mut GroupClients,
        trigger: FaultTrigger,
    ) -> Result<(), String> {
        let wait_max_ms = match trigger {
            FaultTrigger::Now => 0,
            FaultTrigger::Soon => self.world.rng.u64(TICK_MS..300),
            FaultTrigger::Later => self.world.rng.u64(300..1_200),
            FaultTrigger::Elected | FaultTrigger::Serving => self.timeout_ms + FAILOVER_MS,
            _ => TRIGGER_WAIT_MS,
        };
        let mut last = GroupObservation::observe(self);
        let is_triggered = |group: &Self, _: &GroupClients| {
            let current = GroupObservation::observe(group);
            current.has_fired(trigger, std::mem::replace(&mut last, current))
                || trigger == FaultTrigger::HandingOver && group.is_handover_proposed()
        };
        self.run_until(clients, wait_max_ms, is_triggered).map(drop)
    }

    pub(super) fn inject(
        &mut self,
        clients: &mut GroupClients,
        node: usize,
        fault: GroupFault,
    ) -> Result<(), String> {
        let mut rng = self.world.rng.fork();
        match fault {
            GroupFault::Kill => self.crash_node(node, rng.u64(1..4), CrashKind::Killed),
            GroupFault::LoseData => {
                self.crash_node(
                    node,
                    rng.u64(1..4),
                    pick(&mut rng, &[CrashKind::PowerLost, CrashKind::Emptied]),
                );
            }
            GroupFault::Restore => self.crash_node(node, rng.u64(1..4), CrashKind::Restored),
            GroupFault::Unmount => self.crash_node(node, rng.u64(1..4), CrashKind::Unmounted),
            GroupFault::Down => self.crash_node(node, FOREVER_TICKS, CrashKind::random(&mut rng)),
            GroupFault::Stall => self.world.pause(node, FOREVER_TICKS),
            GroupFault::Pause => {
                self.world.pause(node, FOREVER_TICKS);
                if let Some(member) = self.members.get_mut(node) {
                    member.wakes_ms = u64::MAX;
                }
            }
            GroupFault::LoseBacklog => self.members[node].shared().replicas.force_full_sync(),
            GroupFault::Reset => {
                if let Some(member) = self.members.get_mut(node) {
                    member.replica_link.reset();
                }
            }
            GroupFault::Force => return self.force_failover(node),
            GroupFault::HandOver => self.request_handover(node),
            GroupFault::Stop => self.stop_orderly(node),
            GroupFault::Network(net, direction, link_fault) => {
                self.degrade_network(node, net, direction, link_fault);
            }
            GroupFault::Lag => {
                let ticks = self.timeout_ms / TICK_MS + rng.u64(8..16);
                self.degrade_network(
                    node,
                    LinkKind::Bus,
                    LinkDirection::In,
                    LinkFault::Late(ticks),
                );
            }
            GroupFault::PauseWrites => clients.are_writes_paused = true,
            GroupFault::Heal => self.heal(node),
        }
        Ok(())
    }

    /// Submits the proposal of `CLUSTER FAILOVER FORCE`.
    fn force_failover(&mut self, at: usize) -> Result<(), String> {
        let node = self.world.id(at);
        let topology = self.world.topology(at).filter(|_| !self.world.is_paused(at));
        let group = topology.and_then(|topology| topology.group_of(node));
        let Some(group) = group.filter(|group| group.primary != node) else { return Ok(()) };
        let entry = TopologyEntry::ElectPrimary {
            node,
            primary_epoch: group.primary_epoch,
            is_forced: false,
            have_leases_ended: false,
        };
        self.world.propose(at, 1, ClusterChange::Propose(entry))
    }

    fn degrade_network(
        &mut self,
        node: usize,
        net: LinkKind,
        direction: LinkDirection,
        link_fault: LinkFault,
    ) {
        for other in (0..self.nodes).filter(|other| *other != node) {
            let inbound = (direction != LinkDirection::Out).then_some(((other, node), link_fault));
            let outbound = (direction != LinkDirection::In).then_some(((node, other), link_fault));
            let both = inbound.into_iter().chain(outbound);
            self.world.link_faults.extend(both.clone().filter(|_| net != LinkKind::Stream));
            self.link_faults.extend(both.filter(|_| net != LinkKind::Bus));
        }
    }

    fn heal(&mut self, node: usize) {
        self.remount(node);
        for link_faults in [&mut self.world.link_faults, &mut self.link_faults] {
            link_faults.retain(|(from, to), _| *from != node && *to != node);
        }
        if self.world.control_plane(node).is_none() {
            self.world.stop(node, 0);
        }
        // The threads of a process wake in any order, so cores may serve with a stale topology.
        if self.world.is_paused(node) {
            let ticks = self.world.rng.u64(..4);
            self.world.pause(node, ticks);
        }
        if let Some(member) = self.members.get_mut(node) {
            member.wakes_ms = member.wakes_ms.min(self.ms + self.world.rng.u64(..2 * TICK_MS));
        }
    }
}

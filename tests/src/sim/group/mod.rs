//! A deterministic simulator of a replication group: complete nodes without threads or real I/O.
//! One seed determines the whole run.
//!
//! ```text
//!  clients ─▶ cores ─▶ stream ─▶ replica hub ─▶ socket pair ─▶ replica link ─▶ cores of a replica
//!                ▲                  │  ▲
//!                └─ reply release ──┘  └── topology, lease, role ◀── control plane ◀─ Raft ─▶ peers
//! ```
//!
//! | production code | simulated |
//! | --- | --- |
//! | control plane, election, lease, role, handover; topology; in-sync set; replication stream and backlog; cores, commit gates and pools | |
//! | | the replica's threads for the link to its primary |
//! | the state machines of slot migration, with a second group ([`migration`]) | their threads |
//! | the key journal, and the request, keys and payload of a [`rewind`] | their files, and the load |
//!
//! The first nodes are the members of the group. The others run only a control plane, and vote.
//! [`faults`] injects faults, and [`clients`] checks each reply.

pub mod clients;
pub mod faults;
mod handover;
mod member;
pub mod migration;
mod power_loss;
mod replica_link;
pub mod rewind;
mod scenarios;
mod zones;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::{Duration, Instant},
};

use eagle_node::{
    cluster::failover::incarnation,
    config::{Config, SyncMode},
    core::jobs::ClusterChange,
    engine::replication::{StreamBatch, StreamEvent},
    replication::primary::ReplEvent,
    topology::{self, SlotSet, Topology, TopologyEntry, TopologyProposal},
};
use eagle_shard::slot::{SLOT_COUNT, SlotId};

use self::{
    clients::GroupClients,
    handover::HandoverOutcome,
    member::{BACKUP_GENERATION, CrashKind, GroupMember},
    replica_link::SimPrimaryConn,
};
use super::cluster::{GroupNodeKind, LinkFault, RaftBug, SimCluster};

/// The interval of control plane ticks, and of node steps, in milliseconds.
const TICK_MS: u64 = 100;
const STEP_MS: u64 = 5;
/// Ticks between two heartbeats.
const HEARTBEAT_TICKS: u64 = 3;
/// The time within which a group without faults must be healthy.
const RECOVERY_MS: u64 = 60_000;
/// Pairs of group size and cluster size. Extra nodes preserve the majority when several members
/// fail.
const SIZES: [(usize, usize); 5] = [(2, 3), (3, 3), (3, 5), (2, 2), (3, 5)];
/// Values of `cluster-node-timeout`. With the short one, a lease expires before a new primary
/// removes the old one from the in-sync set. With the long one, only the lease rules stop the old
/// primary from serving. A third of the seeds mix both.
const TIMEOUTS_MS: [u64; 2] = [1_000, 6_000];

/// A message in flight from a replica to its primary.
struct UpstreamMessage {
    due_ms: u64,
    /// The primary's start count. After a restart it does not know the connection.
    start: u64,
    event: ReplEvent,
    /// The sender's end of the connection, if it has closed it.
    _closed: Option<SimPrimaryConn>,
}

/// A simulated replication group. See the [module](self).
pub struct SimGroup {
    /// The control planes, and the network between them.
    world: SimCluster,
    nodes: usize,
    /// The nodes are a failover group, and not a cluster.
    is_failover_group: bool,
    /// Some clients use `CLIENT DURABILITY always` or `WAITAOF`.
    asks_for_syncs: bool,
    members: Vec<GroupMember>,
    /// Each node's `cluster-node-timeout`, and the longest of them.
    timeouts_ms: Vec<u64>,
    timeout_ms: u64,
    /// Network faults on the replication stream and its acknowledgements.
    link_faults: BTreeMap<(usize, usize), LinkFault>,
    /// Keyed by sender and receiver.
    upstream: BTreeMap<(usize, usize), VecDeque<UpstreamMessage>>,
    ms: u64,
    /// The newest topology that any node has seen.
    newest: Arc<Topology>,
    /// Proposals of primaries that may still commit.
    uncommitted: Vec<TopologyProposal>,
    /// The nodes that have lost power since the group was last healthy.
    rebooted: BTreeSet<usize>,
    /// The instant of simulated time 0.
    started_at: Instant,
    /// The remaining scenarios, with the next one last.
    scenarios: Vec<&'static [faults::FaultStep]>,
    last_handover: Option<HandoverOutcome>,
    /// A log of the faults so far, one line each.
    fault_log: Vec<String>,
}

impl SimGroup {
    /// Creates the nodes of a cluster, which have not met yet.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self::create(seed, false)
    }

    /// Creates the nodes of a failover group. Those that only vote are witnesses.
    #[must_use]
    pub fn failover_group(seed: u64) -> Self {
        Self::create(seed, true)
    }

    /// Sets `cluster-wait-for-replicas no` on all members, before they start.
    #[must_use]
    pub fn without_waiting_for_replicas(mut self) -> Self {
        self.members.iter_mut().for_each(|member| member.config.cluster.waits_for_replicas = false);
        self
    }

    fn create(seed: u64, is_failover_group: bool) -> Self {
        Self::with_size(seed, SIZES[(seed % SIZES.len() as u64) as usize], is_failover_group)
    }

    fn with_size(seed: u64, (members, nodes): (usize, usize), is_failover_group: bool) -> Self {
        // Some request IDs come from the thread-local RNG.
        fastrand::seed(seed);
        let is_long = |node: usize| seed % 3 == 2 || seed % 3 == 1 && node.is_multiple_of(2);
        let timeouts_ms: Vec<u64> =
            (0..nodes).map(|node| TIMEOUTS_MS[usize::from(is_long(node))]).collect();
        let mut world = SimCluster::new(seed, nodes, RaftBug::Nothing);
        world.checks_pools = true;
        (0..nodes).for_each(|node| world.set_timeout(node, timeouts_ms[node]));
        for node in (0..nodes).filter(|_| is_failover_group) {
            let kind = if node < members { GroupNodeKind::Empty } else { GroupNodeKind::Witness };
            world.set_group_node(node, kind);
        }
        let started_at = Instant::now();
        let member = |node: usize| {
            let mut config = Config::default();
            match is_failover_group {
                true => "main".clone_into(&mut config.cluster.failover_group),
                false => config.cluster.is_enabled = true,
            }
            config.cluster.node_timeout_ms = timeouts_ms[node];
            config.scrub_mb_per_second = 0;
            GroupMember::new(seed, node, config, started_at)
        };
        Self {
            world,
            nodes,
            is_failover_group,
            asks_for_syncs: false,
            members: (0..members).map(member).collect(),
            timeout_ms: timeouts_ms[0],
            timeouts_ms,
            link_faults: BTreeMap::new(),
            upstream: BTreeMap::new(),
            ms: 0,
            newest: Arc::default(),
            uncommitted: Vec::new(),
            rebooted: BTreeSet::new(),
            started_at,
            scenarios: Vec::new(),
            last_handover: None,
            fault_log: Vec::new(),
        }
    }

    /// Assigns all slots to the first node, and makes the other members its replicas. A failover
    /// group does that by itself.
    ///
    /// # Errors
    /// If an invariant is violated, or on timeout.
    pub fn bootstrap(&mut self, clients: &mut GroupClients) -> Result<(), String> {
        self.run_for(clients, TICK_MS)?;
        if !self.is_failover_group {
            self.create_cluster(clients)?;
        }
        self.require(clients, "nodes vote", |group, _| {
            let voters = group
                .world
                .control_plane(0)
                .map(|control_plane| control_plane.view().raft.voters.len());
            voters.is_some_and(|voters| voters + 1 >= group.nodes)
        })?;
        self.wait_until_healthy(clients)
    }

    fn create_cluster(&mut self, clients: &mut GroupClients) -> Result<(), String> {
        let primary = self.world.id(0);
        let slots: SlotSet = (0..SLOT_COUNT as u16).filter_map(SlotId::new).collect();
        let change = ClusterChange::Propose;
        self.world.propose(
            0,
            1,
            change(TopologyEntry::SlotAssign { slots, from: None, to: Some(primary) }),
        )?;
        for node in 1..self.nodes {
            self.world.meet(node, 1, 0)?;
            self.require(clients, "the nodes meet", |group, _| {
                let known =
                    |node| group.world.topology(node).map_or(0, |primary| primary.nodes().count());
                known(0) > node && known(node) > node
            })?;
        }
        for node in 1..self.members.len() {
            self.world.propose(
                0,
                1,
                change(TopologyEntry::Replicate { node: self.world.id(node), primary }),
            )?;
        }
        Ok(())
    }

    /// Runs until all members are in sync and a write has been acknowledged.
    ///
    /// # Errors
    /// As with [`Self::bootstrap`].
    pub fn wait_until_healthy(&mut self, clients: &mut GroupClients) -> Result<(), String> {
        self.require(clients, "all are in sync", |group, _| group.is_healthy())?;
        let before = clients.acknowledged;
        self.require(clients, "all are in sync, and writes succeed", |group, clients| {
            clients.acknowledged > before && group.is_healthy()
        })?;
        self.rebooted.clear();
        Ok(())
    }

    /// The group in the newest topology.
    fn committed_group(&self) -> Option<&topology::ReplicaGroup> {
        self.newest.group_of(self.world.id(0))
    }

    /// The primary in the newest topology.
    fn primary(&self) -> usize {
        let primary = self.committed_group().map(|group| group.primary);
        (0..self.members.len()).find(|node| Some(self.world.id(*node)) == primary).unwrap_or(0)
    }

    /// Whether all members are in sync and all replicas are connected to the primary.
    fn is_healthy(&self) -> bool {
        let primary = self.primary();
        let link = Some((primary, self.members[primary].starts));
        let mut members = self.members.iter().enumerate();
        // The removal of a replica may still commit after that has returned.
        self.members[primary].shared().cluster.proposal().is_none()
            && self.committed_group().is_some_and(|group| group.in_sync.len() == self.members.len())
            && members
                .all(|(node, member)| node == primary || member.replica_link.connected_to() == link)
    }

    /// Runs for `ms` milliseconds.
    ///
    /// # Errors
    /// If an invariant is violated.
    pub fn run_for(&mut self, clients: &mut GroupClients, ms: u64) -> Result<(), String> {
        self.run_until(clients, ms, |_, _| false).map(drop)
    }

    /// Runs until a condition holds, for at most `timeout_ms`. Returns whether it holds.
    fn run_until(
        &mut self,
        clients: &mut GroupClients,
        timeout_ms: u64,
        mut condition: impl FnMut(&Self, &GroupClients) -> bool,
    ) -> Result<bool, String> {
        let until_ms = self.ms + timeout_ms;
        while !condition(self, clients) {
            if self.ms >= until_ms {
                return Ok(false);
            }
            self.step(clients).map_err(|reason| format!("{reason}{self:?}"))?;
        }
        Ok(true)
    }

    /// Runs until a condition holds, and fails on timeout.
    fn require(
        &mut self,
        clients: &mut GroupClients,
        label: &str,
        condition: impl FnMut(&Self, &GroupClients) -> bool,
    ) -> Result<(), String> {
        let is_met = self.run_until(clients, RECOVERY_MS, condition)?;
        is_met.then_some(()).ok_or_else(|| format!("{label}: not within {RECOVERY_MS} ms{self:?}"))
    }

    /// Steps all members and clients, and ticks the control planes when due.
    fn step(&mut self, clients: &mut GroupClients) -> Result<(), String> {
        if self.ms.is_multiple_of(TICK_MS) {
            self.tick()?;
        }
        self.ms += STEP_MS;
        for node in 0..self.members.len() {
            self.step_node(node)?;
        }
        self.deliver();
        clients.step(self)
    }

    fn tick(&mut self) -> Result<(), String> {
        for node in 0..self.members.len() {
            let timeout = self.timeouts_ms[node] / TICK_MS;
            if !self.world.is_paused(node)
                && let Some(control_plane) = self.world.control_plane_mut(node)
            {
                self.members[node].report_status(control_plane, timeout, self.ms);
            }
        }
        self.world.report_statuses(self.members.len()..self.nodes);
        let proposals = self.members.iter().filter_map(|member| member.shared().cluster.proposal());
        for proposal in proposals {
            if !self.uncommitted.contains(&proposal) {
                self.uncommitted.push(proposal);
            }
        }
        self.world.step()?;
        for control_plane in (0..self.nodes).filter_map(|node| self.world.control_plane(node)) {
            if control_plane.topology().version() > self.newest.version() {
                self.newest = Arc::clone(control_plane.topology());
            }
        }
        self.uncommitted.retain(|proposal| !self.newest.has_decided(proposal.request_id));
        (0..self.members.len()).try_for_each(|node| self.apply_control_plane(node))
    }

    /// Applies the control plane's decisions to a member. Starts the member once its control plane
    /// runs.
    fn apply_control_plane(&mut self, node: usize) -> Result<(), String> {
        let (is_paused, mut rng) = (self.world.is_paused(node), self.world.rng.fork());
        let Some(control_plane) = self.world.control_plane_mut(node).filter(|_| !is_paused) else {
            return Ok(());
        };
        if !self.members[node].is_up() {
            self.members[node].start(control_plane, self.ms, &mut rng)?;
        }
        let status = self.members[node].apply_view(control_plane);
        if let Some(status) = status.filter(|_| self.world.now.is_multiple_of(HEARTBEAT_TICKS)) {
            self.world.broadcast_status(node, status);
        }
        Ok(())
    }

    /// Whether another node will stay in sync, with all acknowledged writes. Losing the disk of the
    /// last one loses writes.
    fn has_candidate(&self, node: usize) -> bool {
        let Some(group) = self.newest.group_of(self.world.id(node)) else { return false };
        let present = self.members.iter().filter_map(|member| member.shared().cluster.proposal());
        let leaving =
            present.chain(self.uncommitted.iter().cloned()).map(|proposal| match proposal.entry {
                TopologyEntry::InSync { node, primary_epoch, is_in_sync: false, .. }
                    if primary_epoch == group.primary_epoch =>
                {
                    Some(node)
                }
                _ => None,
            });
        let leaving: Vec<_> = leaving.flatten().collect();
        (0..self.members.len()).filter(|other| *other != node).any(|other| {
            let id = self.world.id(other);
            group.in_sync.contains(&id) && !leaving.contains(&id) && self.is_announced(other)
        })
    }

    fn known_incarnation(&self, node: usize) -> Option<u64> {
        self.newest.node(self.world.id(node)).map(|node| node.incarnation)
    }

    /// Whether the cluster knows the current incarnation of a member's data.
    fn is_announced(&self, node: usize) -> bool {
        self.known_incarnation(node) == self.members[node].incarnation
    }

    /// Whether the group can recover from this kind of crash without an operator's `TAKEOVER`.
    fn can_recover_from(&self, node: usize, crash: CrashKind) -> bool {
        let is_noticed = |other: usize| {
            self.world.watermark(other, self.world.id(node)).is_some_and(|watermark| {
                Some(watermark.incarnation) == self.members[node].incarnation
                    && watermark.generation > BACKUP_GENERATION
            })
        };
        let member = &self.members[node];
        match crash {
            _ if member.unmounted_incarnation().is_some() => false,
            CrashKind::Unmounted => {
                !member.replica_link.is_loading()
                    && (0..self.members.len()).all(|other| self.is_announced(other))
            }
            CrashKind::Restored => {
                self.has_candidate(node)
                    && self.is_announced(node)
                    && (0..self.nodes).filter(|other| *other != node).all(is_noticed)
            }
            // A majority may lose unsynced writes, which only the rounds of `power_loss` allow.
            CrashKind::PowerLost
                if self.rebooted.iter().filter(|other| **other != node).count()
                    >= self.nodes / 2 =>
            {
                false
            }
            _ => self.has_candidate(node),
        }
    }

    /// Restarts a member with its unmounted pools, if the cluster still expects them.
    fn remount(&mut self, node: usize) {
        let Some(before) = self.members.get(node).and_then(GroupMember::unmounted_incarnation)
        else {
            return;
        };
        if self.known_incarnation(node) != Some(before) {
            return self.members[node].discard_unmounted();
        }
        self.crash_node(node, 0, CrashKind::Killed);
        self.members[node].remount();
        self.world.set_incarnation(node, before);
    }

    /// Crashes a node. It restarts after `ticks`, with the data that survives this kind of crash.
    fn crash_node(&mut self, node: usize, ticks: u64, crash: CrashKind) {
        self.world.stop(node, ticks);
        if !self.members.get(node).is_some_and(GroupMember::is_up) {
            return;
        }
        let crash = if self.can_recover_from(node, crash) { crash } else { CrashKind::Killed };
        self.crash_member(node, crash);
    }

    /// Crashes a member whose control plane has stopped.
    fn crash_member(&mut self, node: usize, crash: CrashKind) {
        if crash == CrashKind::PowerLost {
            self.world.reboot(node);
            self.rebooted.insert(node);
        }
        let before = self.world.incarnation(node);
        let incarnation = match crash {
            CrashKind::Killed | CrashKind::Restored => before,
            CrashKind::PowerLost if self.members[node].config.sync() == SyncMode::Always => before,
            CrashKind::PowerLost => incarnation::successor(before, self.world.rng.u64(..)),
            CrashKind::Emptied | CrashKind::Unmounted => self.world.lose_data(node),
        };
        self.world.set_incarnation(node, incarnation);
        let links = self.members[node].crash_now(crash, incarnation);
        self.close_links(node, links);
        for member in &mut self.members {
            if member.replica_link.connected_to().is_some_and(|(to, _)| to == node)
                && self.world.rng.bool()
            {
                member.replica_link.drop_in_flight();
            }
        }
    }

    fn close_links(&mut self, node: usize, links: Vec<SimPrimaryConn>) {
        for link in links {
            let events = vec![(StreamEvent::ReplicaDisconnected(link.client), 0)];
            let event = ReplEvent::Batch(StreamBatch { events, ..StreamBatch::default() });
            self.send_upstream(node, link.to, event, Some(link));
        }
    }

    fn is_awake(&self, node: usize) -> bool {
        self.members[node].is_up() && self.members[node].wakes_ms <= self.ms
    }

    /// Whether replication traffic flows from one member to another. Otherwise it is queued.
    fn is_link_open(&self, from: usize, to: usize) -> bool {
        !matches!(self.link_faults.get(&(from, to)), Some(LinkFault::Lost | LinkFault::Held))
    }

    /// Steps a member: its cores, its replicas, its link to a primary and its handover.
    fn step_node(&mut self, node: usize) -> Result<(), String> {
        if !self.is_awake(node) {
            return Ok(());
        }
        let now = self.now();
        self.members[node].step(self.ms, now)?;
        let links = self.members[node].replica_link.take_closed();
        self.close_links(node, links);
        let primary = self.members[node]
            .replica_link
            .connect_target()
            .and_then(|host| self.world.host_at(host));
        if let Some(to) = primary
            && self.is_awake(to)
            && self.is_link_open(node, to)
            && self.is_link_open(to, node)
        {
            let (replication_id, start) =
                (self.members[to].replication_id(), self.members[to].starts);
            let event = self.members[node].connect((to, start), &replication_id);
            self.send_upstream(node, (to, start), event, None);
        }
        if let Some((to, start)) = self.members[node].replica_link.connected_to() {
            let bytes_max = match self.link_faults.get(&(to, node)) {
                Some(LinkFault::Lost | LinkFault::Held) => 0,
                Some(LinkFault::Lossy | LinkFault::Late(_)) => self.world.rng.usize(..16),
                None if self.world.rng.bool() => 0,
                None => usize::MAX,
            };
            for event in self.members[node].receive(bytes_max, now)? {
                self.send_upstream(node, (to, start), event, None);
            }
        }
        self.step_handover(node)
    }

    fn now(&self) -> Instant {
        self.started_at + Duration::from_millis(self.ms)
    }

    fn send_upstream(
        &mut self,
        from: usize,
        (to, start): (usize, u64),
        event: ReplEvent,
        _closed: Option<SimPrimaryConn>,
    ) {
        let lag_ms = match self.link_faults.get(&(from, to)) {
            Some(LinkFault::Late(ticks)) => ticks * TICK_MS,
            Some(LinkFault::Lossy) => self.world.rng.u64(..3 * TICK_MS),
            _ => self.world.rng.u64(..10),
        };
        let message = UpstreamMessage { due_ms: self.ms + lag_ms, start, event, _closed };
        self.upstream.entry((from, to)).or_default().push_back(message);
    }

    fn deliver(&mut self) {
        let (now, mut all) = (self.now(), std::mem::take(&mut self.upstream));
        for (&(from, to), upstream) in &mut all {
            let waits = self.members[to].wakes_ms > self.ms || !self.is_link_open(from, to);
            while upstream.front().is_some_and(|message| !waits && message.due_ms <= self.ms) {
                let Some(message) = upstream.pop_front() else { break };
                let member = &mut self.members[to];
                if member.is_up() && member.starts == message.start {
                    member.replicas().handle_event(message.event, now);
                }
            }
        }
        self.upstream = all;
    }
}

impl std::fmt::Debug for SimGroup {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { nodes, timeouts_ms, ms, fault_log, .. } = self;
        write!(out, "\n{nodes} nodes, cluster-node-timeout {timeouts_ms:?}")?;
        fault_log.iter().try_for_each(|entry| write!(out, "\n{entry}"))?;
        write!(out, "\n{ms} ms: now")?;
        for (node, member) in self.members.iter().enumerate() {
            let topology = self.world.topology(node);
            let group = topology.and_then(|of| of.groups().max_by_key(|of| of.replicas.len()));
            write!(out, "\nnode {node}: {member:?}, {group:?}")?;
        }
        Ok(())
    }
}

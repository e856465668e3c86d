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
//! | control plane, election, lease, role; topology; in-sync set; replication stream and backlog; cores, commit gates and pools | |
//! | | the replica's threads for the link to its primary |
//! | | not covered: handover before a graceful shutdown, and slot migration |
//!
//! The first nodes are the members of the group. The others run only a control plane, and vote.
//! [`faults`] injects faults, and [`clients`] checks each reply.

pub mod clients;
pub mod faults;
mod follower;
mod member;
mod plots;

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::{Duration, Instant},
};

use eagle_node::{
    cluster::{PoolReport, failover::incarnation},
    config::Config,
    core::{
        jobs::ClusterChange,
        replication::{StreamEvent, StreamPart},
    },
    replication::primary::Told,
    topology::{self, Entry, Proposal, SlotSet, Topology},
};
use eagle_shard::slot::{SLOT_COUNT, SlotId};

use self::{
    clients::Clients,
    follower::Line,
    member::{BACKUP_GENERATION, Fate, Member},
};
use super::nodes::{Planted, Trouble, World};

/// The interval of control plane ticks, and of node steps, in milliseconds.
const TICK_MS: u64 = 100;
const STEP_MS: u64 = 5;
/// Ticks between two heartbeats.
const ALIVE: u64 = 3;
/// The time within which a group without faults must be healthy.
const CALM_MS: u64 = 60_000;
/// Pairs of group size and cluster size. Extra nodes preserve the majority when several members
/// fail.
const SIZES: [(usize, usize); 5] = [(2, 3), (3, 3), (3, 5), (2, 2), (3, 5)];
/// Values of `cluster-node-timeout`. With the short one, a lease expires before a new primary
/// removes the old one from the in-sync set. With the long one, only the lease rules stop the old
/// primary from serving. A third of the seeds mix both.
const TIMEOUTS_MS: [u64; 2] = [1_000, 6_000];

/// A message in flight from a replica to its primary.
struct Parcel {
    due_ms: u64,
    /// The primary's start count. After a restart it does not know the connection.
    start: u64,
    told: Told,
    /// The sender's end of the connection, if it has closed it.
    _closed: Option<Line>,
}

/// A simulated replication group. See the [module](self).
pub struct Group {
    /// The control planes, and the network between them.
    world: World,
    nodes: usize,
    members: Vec<Member>,
    /// Each node's `cluster-node-timeout`, and the longest of them.
    timeouts_ms: Vec<u64>,
    timeout_ms: u64,
    /// Network faults on the replication stream and its acknowledgements.
    troubles: BTreeMap<(usize, usize), Trouble>,
    /// Keyed by sender and receiver.
    parcels: BTreeMap<(usize, usize), VecDeque<Parcel>>,
    ms: u64,
    /// The newest topology that any node has seen.
    newest: Arc<Topology>,
    /// Proposals of primaries that may still commit.
    undecided: Vec<Proposal>,
    /// The instant of simulated time 0.
    begun: Instant,
    /// The remaining scenarios, with the next one last.
    plots: Vec<&'static [faults::Blow]>,
    /// A log of the faults so far, one line each.
    story: Vec<String>,
}

impl Group {
    /// Creates nodes that have not met yet.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        // Some request IDs come from the thread-local RNG.
        fastrand::seed(seed);
        let (members, nodes) = SIZES[(seed % SIZES.len() as u64) as usize];
        let is_long = |node: usize| seed % 3 == 2 || seed % 3 == 1 && node.is_multiple_of(2);
        let timeouts_ms: Vec<u64> =
            (0..nodes).map(|node| TIMEOUTS_MS[usize::from(is_long(node))]).collect();
        let mut world = World::new(seed, nodes, Planted::Nothing);
        world.checks_pools = true;
        (0..nodes).for_each(|node| world.set_timeout(node, timeouts_ms[node]));
        let begun = Instant::now();
        let member = |node: usize| {
            let mut config = Config::default();
            (config.cluster.is_enabled, config.cluster.node_timeout_ms) = (true, timeouts_ms[node]);
            config.scrub_mb_per_second = 0;
            Member::new(seed, node, config, begun)
        };
        Self {
            world,
            nodes,
            members: (0..members).map(member).collect(),
            timeout_ms: timeouts_ms[0],
            timeouts_ms,
            troubles: BTreeMap::new(),
            parcels: BTreeMap::new(),
            ms: 0,
            newest: Arc::default(),
            undecided: Vec::new(),
            begun,
            plots: Vec::new(),
            story: Vec::new(),
        }
    }

    /// Assigns all slots to the first node, and makes the other members its replicas.
    ///
    /// # Errors
    /// If an invariant is violated, or on timeout.
    pub fn form(&mut self, clients: &mut Clients) -> Result<(), String> {
        self.pass(clients, TICK_MS)?;
        let of = self.world.id(0);
        let slots: SlotSet = (0..SLOT_COUNT as u16).filter_map(SlotId::new).collect();
        let change = ClusterChange::Change;
        self.world.wish(0, 1, change(Entry::SlotAssign { slots, from: None, to: Some(of) }))?;
        for node in 1..self.nodes {
            self.world.meet(node, 1, 0)?;
            self.expect(clients, "the nodes meet", |group, _| {
                let known = |node| group.world.topology(node).map_or(0, |of| of.nodes().count());
                known(0) > node && known(node) > node
            })?;
        }
        for node in 1..self.members.len() {
            self.world.wish(0, 1, change(Entry::Replicate { node: self.world.id(node), of }))?;
        }
        self.expect(clients, "nodes vote", |group, _| {
            let voters = group.world.plane(0).map(|plane| plane.view().raft.voters.len());
            voters.is_some_and(|voters| voters + 1 >= group.nodes)
        })?;
        self.settle(clients)
    }

    /// Runs until all members are in sync and a write has been acknowledged.
    ///
    /// # Errors
    /// As with [`Self::form`].
    pub fn settle(&mut self, clients: &mut Clients) -> Result<(), String> {
        self.expect(clients, "all are in sync", |group, _| group.is_whole())?;
        let before = clients.acknowledged;
        self.expect(clients, "all are in sync, and writes succeed", |group, clients| {
            clients.acknowledged > before && group.is_whole()
        })
    }

    /// The group in the newest topology.
    fn agreed(&self) -> Option<&topology::Group> {
        self.newest.group_of(self.world.id(0))
    }

    /// The primary in the newest topology.
    fn primary(&self) -> usize {
        let primary = self.agreed().map(|group| group.primary);
        (0..self.members.len()).find(|node| Some(self.world.id(*node)) == primary).unwrap_or(0)
    }

    /// Whether all members are in sync and all replicas are connected to the primary.
    fn is_whole(&self) -> bool {
        let primary = self.primary();
        let link = Some((primary, self.members[primary].starts));
        let mut members = self.members.iter().enumerate();
        self.agreed().is_some_and(|group| group.in_sync.len() == self.members.len())
            && members.all(|(node, member)| node == primary || member.follower.linked() == link)
    }

    /// Runs for `ms` milliseconds.
    ///
    /// # Errors
    /// If an invariant is violated.
    pub fn pass(&mut self, clients: &mut Clients, ms: u64) -> Result<(), String> {
        self.wait(clients, ms, |_, _| false).map(drop)
    }

    /// Runs until a condition holds, for at most `most_ms`. Returns whether it holds.
    fn wait(
        &mut self,
        clients: &mut Clients,
        most_ms: u64,
        mut is_so: impl FnMut(&Self, &Clients) -> bool,
    ) -> Result<bool, String> {
        let until_ms = self.ms + most_ms;
        while !is_so(self, clients) {
            if self.ms >= until_ms {
                return Ok(false);
            }
            self.step(clients).map_err(|why| format!("{why}{self:?}"))?;
        }
        Ok(true)
    }

    /// Runs until a condition holds, and fails on timeout.
    fn expect(
        &mut self,
        clients: &mut Clients,
        what: &str,
        is_so: impl FnMut(&Self, &Clients) -> bool,
    ) -> Result<(), String> {
        let has_come = self.wait(clients, CALM_MS, is_so)?;
        has_come.then_some(()).ok_or_else(|| format!("{what}: not within {CALM_MS} ms{self:?}"))
    }

    /// Steps all members and clients, and ticks the control planes when due.
    fn step(&mut self, clients: &mut Clients) -> Result<(), String> {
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
        for node in 0..self.nodes {
            let timeout = self.timeouts_ms[node] / TICK_MS;
            if !self.world.is_paused(node)
                && let Some(plane) = self.world.plane_mut(node)
            {
                match self.members.get_mut(node) {
                    Some(member) => member.stand(plane, timeout, self.ms),
                    None => {
                        plane.report_pools(PoolReport::default());
                        plane.stand(None, timeout);
                    }
                }
            }
        }
        let wishes = self.members.iter().filter_map(|member| member.shared().cluster.wish());
        for wish in wishes {
            if !self.undecided.contains(&wish) {
                self.undecided.push(wish);
            }
        }
        self.world.step()?;
        for plane in (0..self.nodes).filter_map(|node| self.world.plane(node)) {
            if plane.topology().version() > self.newest.version() {
                self.newest = Arc::clone(plane.topology());
            }
        }
        self.undecided.retain(|wish| !self.newest.has_decided(wish.request));
        (0..self.members.len()).try_for_each(|node| self.follow_world(node))
    }

    /// Applies the control plane's decisions to a member. Starts the member once its control plane
    /// runs.
    fn follow_world(&mut self, node: usize) -> Result<(), String> {
        let (is_paused, mut rng) = (self.world.is_paused(node), self.world.rng.fork());
        let Some(plane) = self.world.plane_mut(node).filter(|_| !is_paused) else { return Ok(()) };
        if !self.members[node].is_up() {
            self.members[node].start(plane, self.ms, &mut rng)?;
        }
        let standing = self.members[node].learn(plane);
        if let Some(standing) = standing.filter(|_| self.world.now.is_multiple_of(ALIVE)) {
            self.world.tell_standing(node, standing);
        }
        Ok(())
    }

    /// Whether another node will stay in sync, with all acknowledged writes. Losing the disk of the
    /// last one loses writes.
    fn has_heir(&self, node: usize) -> bool {
        let Some(group) = self.agreed() else { return false };
        let present = self.members.iter().filter_map(|member| member.shared().cluster.wish());
        let leaving = present.chain(self.undecided.iter().cloned()).map(|wish| match wish.entry {
            Entry::InSync { node, since, is_in: false, .. } if since == group.since => Some(node),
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
    fn can_bear(&self, node: usize, fate: Fate) -> bool {
        let is_noticed = |other: usize| {
            self.world.watermark(other, self.world.id(node)).is_some_and(|watermark| {
                Some(watermark.incarnation) == self.members[node].incarnation
                    && watermark.generation > BACKUP_GENERATION
            })
        };
        let member = &self.members[node];
        match fate {
            _ if member.unmounted_incarnation().is_some() => false,
            Fate::Unmounted => {
                !member.follower.is_loading()
                    && (0..self.members.len()).all(|other| self.is_announced(other))
            }
            Fate::Restored => {
                self.has_heir(node)
                    && self.is_announced(node)
                    && (0..self.nodes).filter(|other| *other != node).all(is_noticed)
            }
            _ => self.has_heir(node),
        }
    }

    /// Restarts a member with its unmounted pools, if the cluster still expects them.
    fn remount(&mut self, node: usize) {
        let Some(before) = self.members.get(node).and_then(Member::unmounted_incarnation) else {
            return;
        };
        if self.known_incarnation(node) != Some(before) {
            return self.members[node].discard_unmounted();
        }
        self.stop(node, 0, Fate::Killed);
        self.members[node].remount();
        self.world.set_incarnation(node, before);
    }

    /// Crashes a node. It restarts after `ticks`, with the data that survives this kind of crash.
    fn stop(&mut self, node: usize, ticks: u64, fate: Fate) {
        self.world.stop(node, ticks);
        if !self.members.get(node).is_some_and(Member::is_up) {
            return;
        }
        let fate = if self.can_bear(node, fate) { fate } else { Fate::Killed };
        let before = self.world.incarnation(node);
        let incarnation = match fate {
            Fate::Killed | Fate::Restored => before,
            Fate::PowerLost => incarnation::successor(before, self.world.rng.u64(..)),
            Fate::Emptied | Fate::Unmounted => self.world.lose_data(node),
        };
        self.world.set_incarnation(node, incarnation);
        let lines = self.members[node].die(fate, incarnation);
        self.close(node, lines);
        for member in &mut self.members {
            if member.follower.linked().is_some_and(|(to, _)| to == node) && self.world.rng.bool() {
                member.follower.lose_rest();
            }
        }
    }

    fn close(&mut self, node: usize, lines: Vec<Line>) {
        for line in lines {
            let list = vec![(StreamEvent::ReplicaGone(line.client), 0)];
            let told = Told::StreamPart(StreamPart { list, ..StreamPart::default() });
            self.post(node, line.to, told, Some(line));
        }
    }

    fn is_awake(&self, node: usize) -> bool {
        self.members[node].is_up() && self.members[node].wakes_ms <= self.ms
    }

    /// Whether replication traffic flows from one member to another. Otherwise it is queued.
    fn is_open(&self, from: usize, to: usize) -> bool {
        !matches!(self.troubles.get(&(from, to)), Some(Trouble::Lost | Trouble::Held))
    }

    /// Steps a member: its cores, its replicas and its link to a primary.
    fn step_node(&mut self, node: usize) -> Result<(), String> {
        if !self.is_awake(node) {
            return Ok(());
        }
        let now = self.now();
        self.members[node].step(self.ms, now)?;
        let lines = self.members[node].follower.take_ended();
        self.close(node, lines);
        let primary = self.members[node].follower.seeks().and_then(|host| self.world.host_at(host));
        if let Some(to) = primary
            && self.is_awake(to)
            && self.is_open(node, to)
            && self.is_open(to, node)
        {
            let (history, start) = (self.members[to].history(), self.members[to].starts);
            let told = self.members[node].connect((to, start), &history);
            self.post(node, (to, start), told, None);
        }
        if let Some((to, start)) = self.members[node].follower.linked() {
            let most = match self.troubles.get(&(to, node)) {
                Some(Trouble::Lost | Trouble::Held) => 0,
                Some(Trouble::Lossy | Trouble::Late(_)) => self.world.rng.usize(..16),
                None if self.world.rng.bool() => 0,
                None => usize::MAX,
            };
            for told in self.members[node].hear(most, now)? {
                self.post(node, (to, start), told, None);
            }
        }
        Ok(())
    }

    fn now(&self) -> Instant {
        self.begun + Duration::from_millis(self.ms)
    }

    fn post(&mut self, from: usize, (to, start): (usize, u64), told: Told, _closed: Option<Line>) {
        let lag_ms = match self.troubles.get(&(from, to)) {
            Some(Trouble::Late(ticks)) => ticks * TICK_MS,
            Some(Trouble::Lossy) => self.world.rng.u64(..3 * TICK_MS),
            _ => self.world.rng.u64(..10),
        };
        let parcel = Parcel { due_ms: self.ms + lag_ms, start, told, _closed };
        self.parcels.entry((from, to)).or_default().push_back(parcel);
    }

    fn deliver(&mut self) {
        let (now, mut all) = (self.now(), std::mem::take(&mut self.parcels));
        for (&(from, to), parcels) in &mut all {
            let waits = self.members[to].wakes_ms > self.ms || !self.is_open(from, to);
            while parcels.front().is_some_and(|parcel| !waits && parcel.due_ms <= self.ms) {
                let Some(parcel) = parcels.pop_front() else { break };
                let member = &mut self.members[to];
                if member.is_up() && member.starts == parcel.start {
                    member.replicas().hear(parcel.told, now);
                }
            }
        }
        self.parcels = all;
    }
}

impl std::fmt::Debug for Group {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { nodes, timeouts_ms, ms, story, .. } = self;
        write!(out, "\n{nodes} nodes, cluster-node-timeout {timeouts_ms:?}")?;
        story.iter().try_for_each(|line| write!(out, "\n{line}"))?;
        write!(out, "\n{ms} ms: now")?;
        for (node, member) in self.members.iter().enumerate() {
            let topology = self.world.topology(node);
            let group = topology.and_then(|of| of.groups().max_by_key(|of| of.replicas.len()));
            write!(out, "\nnode {node}: {member:?}, {group:?}")?;
        }
        Ok(())
    }
}

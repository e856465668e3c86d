//! A deterministic simulator of atomic slot migration between two groups, each a primary with up to
//! one replica. It extends the [group simulator](super), whose nodes have real cores, pools,
//! replication and Raft.
//!
//! ```text
//!  clients ─▶ source's cores ─▶ stream ─▶ SourceMachine ─▶ connections ─▶ target's cores ◀─ clients
//!                                              │                               ▲
//!                                              └─▶ Raft ◀── TargetMachine ─────┘
//! ```
//!
//! | module | contents |
//! | --- | --- |
//! | `source`, `target` | the drivers of the server's two state machines |
//! | `connections` | their connections and proposals |
//! | `clients` | the workload, and the checks of replies and data |
//! | `faults` | faults at the critical steps of a migration |
//! | `races` | commands that are delayed across these steps |
//!
//! A few slots move back and forth all the time. Function libraries are not simulated.

mod clients;
mod connections;
mod faults;
mod races;
mod source;
mod target;

use std::time::Duration;

use eagle_node::{
    cluster::migration::context::MigrationContext,
    core::jobs::ClusterChange,
    topology::{GroupId, MigrationId, ReplicaGroup, SlotMigration, SlotSet, TopologyEntry},
};
use eagle_shard::slot::{SLOT_COUNT, SlotId};

use self::{
    clients::{SlotClients, TAGS},
    connections::SimConnections,
    faults::MigrationStep,
    source::SimSource,
    target::SimTarget,
};
use super::{RECOVERY_MS, SimGroup, TICK_MS, clients::GroupClients, member::GroupMember};

/// For each member, which of the two groups it is in, and the size of the cluster. The first two
/// members are the first primaries, and further nodes only vote.
const LAYOUTS: [(&[usize], usize); 4] =
    [(&[0, 1, 0, 1], 5), (&[0, 1], 3), (&[0, 1, 0, 1], 5), (&[0, 1, 0], 3)];
/// The most actions that a thread performs in one step.
const ACTIONS_PER_STEP_MAX: usize = 16;
/// A migration is requested at one step in this many, if its slots are idle.
const REQUEST_STEPS: u32 = 40;

/// The migration threads of one process.
struct MigrationThreads {
    /// The start count of its node.
    start: u64,
    source: SimSource,
    target: SimTarget,
}

/// What a thread of one node can reach.
struct ThreadScope<'s> {
    node: usize,
    group: &'s mut SimGroup,
    connections: &'s mut SimConnections,
    /// The steps that migrations have reached, each with the node that has reached it.
    steps: &'s mut Vec<(MigrationStep, usize)>,
}

impl ThreadScope<'_> {
    fn member(&mut self) -> &mut GroupMember {
        &mut self.group.members[self.node]
    }

    fn context(&self) -> MigrationContext {
        let shared = self.group.members[self.node].shared();
        MigrationContext::read(shared, Duration::from_millis(self.group.ms))
    }
}

/// What a run has exercised.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MigrationCounts {
    /// Writes that were acknowledged.
    pub writes: u64,
    /// Reads that got a reply.
    pub reads: u64,
    /// How often a slot has changed its owner.
    pub moves: u64,
    /// Scripts that were acknowledged.
    pub scripts: u64,
    /// Blocking pops that got an item.
    pub pops: u64,
}

/// Two groups that migrate slots to each other. See the [module](self).
pub struct SimMigration {
    group: SimGroup,
    /// The group of each member: 0 or 1.
    sides: &'static [usize],
    threads: Vec<Option<MigrationThreads>>,
    /// The migration threads of each member are not scheduled until this time.
    stalled_until_ms: Vec<u64>,
    connections: SimConnections,
    clients: SlotClients,
    /// The steps that migrations have reached in the last simulation step.
    steps: Vec<(MigrationStep, usize)>,
    requests_migrations: bool,
    rng: fastrand::Rng,
}

impl SimMigration {
    /// Forms a cluster of two groups, which have half of the slots each.
    ///
    /// # Errors
    /// If an invariant is violated, or on timeout.
    pub fn new(seed: u64) -> Result<Self, String> {
        let (sides, nodes) = LAYOUTS[(seed % LAYOUTS.len() as u64) as usize];
        let mut sim = Self {
            group: SimGroup::with_size(seed, (sides.len(), nodes), false),
            sides,
            threads: sides.iter().map(|_| None).collect(),
            stalled_until_ms: vec![0; sides.len()],
            connections: SimConnections::default(),
            clients: SlotClients::new(seed, sides.len()),
            steps: Vec::new(),
            requests_migrations: false,
            rng: fastrand::Rng::with_seed(seed ^ 0x5107),
        };
        sim.run_for(TICK_MS)?;
        for node in 1..nodes {
            sim.group.world.meet(node, 1, 0)?;
            sim.require("the nodes meet", |sim| {
                let known = |node| sim.group.world.topology(node).map(|of| of.nodes().count());
                known(0).min(known(node)) > Some(node)
            })?;
        }
        for (node, side) in sides.iter().enumerate() {
            let [id, primary] = [node, *side].map(|node| sim.group.world.id(node));
            let entry = if node == *side {
                let slots = (0..SLOT_COUNT as u16).filter_map(SlotId::new);
                let slots = slots.filter(|slot| 2 * slot.index() / SLOT_COUNT == node).collect();
                TopologyEntry::SlotAssign { slots, from: None, to: Some(id) }
            } else {
                TopologyEntry::Replicate { node: id, primary }
            };
            sim.group.world.propose(0, 1, ClusterChange::Propose(entry))?;
        }
        sim.require("the nodes vote", |sim| {
            let leader = sim.group.world.control_plane(0);
            leader.is_some_and(|plane| plane.view().raft.voters.len() == nodes)
        })?;
        sim.require("all are in sync", Self::is_healthy)?;
        Ok(sim)
    }

    /// What the run has exercised so far.
    #[must_use]
    pub fn counts(&self) -> MigrationCounts {
        self.clients.counts
    }

    /// One of the two groups, in the newest topology.
    fn replica_group(&self, side: usize) -> Option<&ReplicaGroup> {
        self.group.newest.group_of(self.group.world.id(side))
    }

    /// The primary of a group in the newest topology.
    fn primary(&self, side: usize) -> usize {
        let primary = self.replica_group(side).map(|group| group.primary);
        (0..self.sides.len()).find(|at| Some(self.group.world.id(*at)) == primary).unwrap_or(side)
    }

    /// The group that owns a slot in the newest topology.
    fn owner(&self, slot: SlotId) -> usize {
        usize::from(self.group.newest.owner(slot) == self.replica_group(1).map(|of| of.primary))
    }

    /// The other member of a node's group, or the node itself if it is alone.
    fn partner(&self, node: usize) -> usize {
        let is_partner = |other: &usize| *other != node && self.sides[*other] == self.sides[node];
        (0..self.sides.len()).find(is_partner).unwrap_or(node)
    }

    fn group_id(&self, side: usize) -> GroupId {
        self.replica_group(side).expect("the cluster has formed").id
    }

    /// Whether both primaries serve, and their replicas are connected and in sync.
    fn is_healthy(&self) -> bool {
        self.sides.iter().zip(&self.group.members).enumerate().all(|(node, (side, member))| {
            let (id, primary) = (self.group.world.id(node), self.primary(*side));
            let link = Some((primary, self.group.members[primary].starts));
            let is_working = match node == primary {
                true => member.is_serving(),
                false => member.replica_link.connected_to() == link,
            };
            is_working
                && self.group.is_announced(node)
                && self.replica_group(*side).is_some_and(|group| group.in_sync.contains(&id))
        })
    }

    /// Whether no slots are moving, and no group has keys left to delete.
    fn is_settled(&self) -> bool {
        let has_leftovers = |node| self.group.newest.leftover_slots_of(self.group.world.id(node));
        self.group.newest.migrations().next().is_none()
            && (0..2).all(|node| has_leftovers(node).is_none())
    }

    fn run_for(&mut self, ms: u64) -> Result<(), String> {
        self.run_until(ms, |_| false).map(drop)
    }

    /// Runs until a condition holds, for at most `timeout_ms`. Returns whether it holds.
    fn run_until(
        &mut self,
        timeout_ms: u64,
        mut condition: impl FnMut(&Self) -> bool,
    ) -> Result<bool, String> {
        let until_ms = self.group.ms + timeout_ms;
        while !condition(self) {
            if self.group.ms >= until_ms {
                return Ok(false);
            }
            self.step().map_err(|reason| format!("{reason}{self:?}"))?;
        }
        Ok(true)
    }

    /// Runs until a condition holds, and fails on timeout.
    fn require(&mut self, label: &str, condition: impl FnMut(&Self) -> bool) -> Result<(), String> {
        let is_met = self.run_until(RECOVERY_MS, condition)?;
        is_met.then_some(()).ok_or_else(|| format!("{label}: not within {RECOVERY_MS} ms{self:?}"))
    }

    fn step(&mut self) -> Result<(), String> {
        self.steps.clear();
        self.group.step(&mut GroupClients::none())?;
        self.connections.step(&mut self.group);
        for node in 0..self.sides.len() {
            self.step_threads(node)?;
        }
        if self.requests_migrations && self.rng.u32(..REQUEST_STEPS) == 0 {
            self.request_migration()?;
        }
        let owners = TAGS.map(|tag| self.owner(SlotId::of(tag.as_bytes())));
        self.clients.step(&mut self.group, self.sides, owners)
    }

    /// Steps the migration threads of a node. They start and end with its process.
    fn step_threads(&mut self, node: usize) -> Result<(), String> {
        let member = &mut self.group.members[node];
        if self.threads[node].take_if(|of| !member.is_up() || of.start != member.starts).is_some() {
            self.connections.close_all_of(node);
        }
        if !self.group.is_awake(node) {
            return Ok(());
        }
        let Self { group, connections, steps, rng, .. } = self;
        let mut scope = ThreadScope { node, group, connections, steps };
        let threads = self.threads[node].get_or_insert_with(|| MigrationThreads {
            start: scope.member().starts,
            source: SimSource::new(rng.u64(..)),
            target: SimTarget::default(),
        });
        threads.target.run_jobs(&mut scope);
        let is_stalled = self.stalled_until_ms[node] > scope.group.ms;
        // A thread may be preempted between any two actions.
        let mut actions = || if is_stalled { 0 } else { rng.usize(..=ACTIONS_PER_STEP_MAX) };
        threads.source.step(&mut scope, actions())?;
        threads.target.step(&mut scope, actions())
    }

    /// Requests a migration of some idle slots, as `CLUSTER MIGRATESLOTS` does.
    fn request_migration(&mut self) -> Result<(), String> {
        let side = self.rng.usize(..2);
        let mut rng = self.rng.fork();
        let is_idle = |slot: &SlotId| {
            !self.group.newest.migrations().any(|migration| migration.slots.contains(*slot))
        };
        let slots = TAGS.iter().map(|tag| SlotId::of(tag.as_bytes())).filter(is_idle);
        let slots: SlotSet = slots.filter(|slot| self.owner(*slot) == side && rng.bool()).collect();
        if slots.is_empty() {
            return Ok(());
        }
        self.start_migration(side, slots)
    }

    /// Requests a migration of these slots from this group to the other.
    fn start_migration(&mut self, side: usize, slots: SlotSet) -> Result<(), String> {
        let id = MigrationId::new(std::array::from_fn(|_| self.rng.u8(..)));
        let [source, target] = [side, 1 - side].map(|side| self.group_id(side));
        let migrations = vec![SlotMigration { id, slots, source, target, attempt: None }];
        self.propose_anywhere(TopologyEntry::MigrationStart { migrations })
    }

    /// Sends an operator's change to a random node, which may be down.
    fn propose_anywhere(&mut self, entry: TopologyEntry) -> Result<(), String> {
        let node = self.rng.usize(..self.group.nodes);
        match self.group.world.is_paused(node) {
            true => Ok(()),
            false => self.group.world.propose(node, 1, ClusterChange::Propose(entry)),
        }
    }
}

impl std::fmt::Debug for SimMigration {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{:?}\ngroups {:?}", self.group, self.sides)?;
        self.group.newest.migrations().try_for_each(|active| write!(out, "\n{active:?}"))?;
        for (node, threads) in self.threads.iter().enumerate() {
            let Some(MigrationThreads { source, target, .. }) = threads else { continue };
            write!(out, "\nnode {node}: {source:?}; {target:?}")?;
        }
        Ok(())
    }
}

//! A node of a simulated group: its cores, its part of replication, and what its control plane has
//! told it.

use std::{
    convert::Infallible,
    fs::File,
    io::{Seek as _, Write as _},
    sync::Arc,
    time::Instant,
};

use eagle_node::{
    cluster::{Lease, Plane, PoolReport, Standing},
    config::Config,
    core::event::{Event, Storage},
    origin::ConnId,
    replication::{
        primary::{Replicas, Told, Written, probe::ReplicaFeatures},
        replica::cluster_role::Roles,
    },
    shared::{
        Shared,
        replication::{replicas::Copies, replication_id::History},
    },
};

use super::follower::{Follower, Line};
use crate::sim::{Plan, Sim};

/// What is left of a node that dies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    /// All that the system was given.
    Killed,
    /// What was synced.
    PowerLost,
    /// Nothing but its place in the cluster.
    Emptied,
    /// A backup of its whole folder from before the first write. Only other nodes can tell.
    Restored,
    /// It starts without its pools, which are back when it is healed.
    Unmounted,
}

impl Fate {
    /// Any of them.
    pub(super) fn any(rng: &mut fastrand::Rng) -> Self {
        [Self::Killed, Self::Killed, Self::PowerLost, Self::Emptied][rng.usize(..4)]
    }
}

/// See the [module](self).
pub(super) struct Member {
    pub(super) sim: Sim,
    /// `None`: the node is down.
    replicas: Option<Replicas>,
    pub(super) follower: Follower,
    config: Config,
    /// Its cores and threads do nothing before this millisecond. The control plane may.
    pub(super) wakes_ms: u64,
    roles: Roles,
    lease: Lease,
    /// `None`: the node has a backup, and does not know yet.
    pub(super) incarnation: Option<u64>,
    /// The generation of its folder.
    generation: u64,
    /// Its pools, their incarnation and their generation, while it runs without them.
    unmounted: Option<(Sim, u64, u64)>,
    fate: Fate,
    /// How often it has started.
    pub(super) starts: u64,
    /// Files of snapshots that replicas were given.
    given: usize,
    /// When it did something last.
    stepped_ms: u64,
    begun: Instant,
}

/// The generation of a folder that is restored.
pub(super) const BACKUP_GENERATION: u64 = 1;
/// Milliseconds without a step that are a pause.
const STOPPED_MS: u64 = 50;
/// Turns of its cores in a step, at most.
const TURNS_MAX: usize = 4;

fn plan(seed: u64) -> Plan {
    let mut rng = fastrand::Rng::with_seed(seed ^ 0x64_0A9);
    Plan { seed, cores: rng.u16(1..=2), credit: 8, ring: 16, commits: true, delay_max: 3 }
}

fn written(bytes: &[u8]) -> Written {
    let mut file: File = tempfile::tempfile().expect("a file without a name");
    file.write_all(bytes).and_then(|()| file.rewind()).expect("room for a small file");
    Written {
        good_as: Copies::WITH_KEYS,
        file,
        len: bytes.len() as u64,
        needs: ReplicaFeatures::default(),
    }
}

impl Member {
    pub(super) fn new(seed: u64, node: usize, config: Config, begun: Instant) -> Self {
        let sim = Sim::with_config(plan(seed + 7 * node as u64), config.clone());
        Self {
            sim,
            replicas: None,
            follower: Follower::default(),
            config,
            wakes_ms: 0,
            roles: Roles::default(),
            lease: Lease::default(),
            incarnation: Some(node as u64),
            generation: BACKUP_GENERATION,
            unmounted: None,
            fate: Fate::Emptied,
            starts: 0,
            given: 0,
            stepped_ms: 0,
            begun,
        }
    }

    pub(super) fn is_up(&self) -> bool {
        self.replicas.is_some()
    }

    pub(super) fn replicas(&mut self) -> &mut Replicas {
        self.replicas.as_mut().expect("the node is up")
    }

    pub(super) fn shared(&self) -> &Arc<Shared> {
        self.sim.cores[0].shared()
    }

    pub(super) fn history(&self) -> History {
        self.shared().history.get()
    }

    /// The node ends at once, and starts next with this incarnation. Returns its connections.
    pub(super) fn die(&mut self, fate: Fate, incarnation: u64) -> Vec<Line> {
        if fate == Fate::Unmounted {
            let empty = Sim::with_config(self.sim.plan.clone(), self.config.clone());
            let pools = std::mem::replace(&mut self.sim, empty);
            self.unmounted = self.incarnation.map(|before| (pools, before, self.generation));
        }
        if fate == Fate::Restored {
            self.generation = BACKUP_GENERATION;
        }
        // What was loaded of a copy alone is removed by the next start.
        self.fate = if self.follower.is_loading() { Fate::Emptied } else { fate };
        let is_backup = fate == Fate::Restored || self.incarnation.is_none();
        self.incarnation = Some(incarnation).filter(|_| !is_backup);
        self.replicas = None;
        self.follower.die()
    }

    /// The incarnation of the pools that the node runs without.
    pub(super) fn unmounted_incarnation(&self) -> Option<u64> {
        self.unmounted.as_ref().map(|(_, incarnation, _)| *incarnation)
    }

    /// Gives the node, which is down, its pools back.
    pub(super) fn remount(&mut self) {
        if let Some((pools, incarnation, generation)) = self.unmounted.take() {
            (self.sim, self.fate) = (pools, Fate::Killed);
            (self.incarnation, self.generation) = (Some(incarnation), generation);
        }
    }

    /// The pools that the node runs without are of no use any more.
    pub(super) fn discard_unmounted(&mut self) {
        self.unmounted = None;
    }

    /// The node starts with what is left.
    pub(super) fn start(
        &mut self,
        plane: &Plane,
        ms: u64,
        rng: &mut fastrand::Rng,
    ) -> Result<(), String> {
        self.starts += 1;
        let plan = Plan { seed: rng.u64(..), ..self.sim.plan.clone() };
        match self.fate {
            Fate::Emptied | Fate::Restored | Fate::Unmounted => {
                self.sim = Sim::with_config(plan, self.config.clone());
            }
            fate => self.sim.restart(&self.config, fate == Fate::Killed, rng)?,
        }
        self.sim.process.writes_files = true;
        (self.sim.turn, self.stepped_ms) = (ms, ms);
        (self.given, self.lease) = (0, Lease::default());
        let shared = Arc::clone(self.shared());
        shared.cluster.publish(plane.view());
        self.roles = Roles::at_start(&shared, None, false);
        self.replicas = Some(Replicas::new(shared, Box::new(|| ()), None, self.begun));
        Ok(())
    }

    /// Tells the control plane how the node stands, before a tick.
    pub(super) fn stand(&mut self, plane: &mut Plane, timeout: u64, ms: u64) {
        if !self.is_up() {
            return;
        }
        if let Some(incarnation) = plane.checked_incarnation() {
            self.incarnation = Some(incarnation);
            self.generation += 1;
        }
        let generation = Some(self.generation);
        plane.report_pools(PoolReport { generation, ..PoolReport::default() });
        plane.stand(self.standing(plane), timeout);
        self.lease.ask(plane.member().now() + 1, 1000 * ms);
        if let Some(wish) = self.shared().cluster.wish() {
            plane.want(&wish);
        }
    }

    fn standing(&self, plane: &Plane) -> Option<Standing> {
        plane.standing(self.shared().replicas.offset(), self.roles.waits())
    }

    /// Learns what the control plane has decided. Returns what the others are told.
    pub(super) fn learn(&mut self, plane: &mut Plane) -> Option<Standing> {
        let mut view = plane.view();
        view.raft.lease_us = self.lease.renew(plane.last_answer());
        let shared = Arc::clone(self.shared());
        if shared.cluster.view().is_none_or(|known| *known != view) {
            shared.cluster.publish(view.clone());
        }
        if let Some((role, _)) = self.roles.tend(&view, &shared.config().1) {
            self.follower.wish(role);
        }
        self.standing(plane)
    }

    /// A step of the cores, of the thread that serves replicas, and of the role.
    pub(super) fn step(&mut self, ms: u64, now: Instant) -> Result<(), String> {
        let stopped_ms = ms - self.stepped_ms;
        if stopped_ms > STOPPED_MS && self.sim.rng.bool() {
            // The turn had begun, and goes on with the time that it knew.
            (self.sim.turn, self.sim.stopped_ms) = (self.stepped_ms, stopped_ms);
            self.sim.receive_all();
        }
        (self.sim.turn, self.sim.stopped_ms, self.stepped_ms) = (ms, 0, ms);
        if self.sim.rng.u8(..8) > 0 {
            self.sim.receive_all();
        }
        for _ in 0..TURNS_MAX {
            self.sim.grow_at_once();
            self.sim.step();
            if !self.sim.is_busy() {
                break;
            }
        }
        if let Some(why) = self.sim.broken.take() {
            return Err(why);
        }
        let replicas = self.replicas.as_mut().expect("the node is up");
        for part in self.sim.told.drain(..) {
            replicas.hear(Told::StreamPart(part), now);
        }
        for number in self.sim.process.failed_copies.drain(..) {
            replicas.hear(Told::Copied(number, None), now);
        }
        for file in &self.sim.process.files[self.given..] {
            let copies = vec![written(&file.bytes)];
            replicas.hear(Told::Copied(file.number, Some(copies)), now);
        }
        self.given = self.sim.process.files.len();
        self.follower.step(&mut self.sim, replicas, ms, now)?;
        replicas.turn(now);
        Ok(())
    }

    /// The epoch of the election by which the node takes itself for the primary, if it does.
    pub(super) fn leads_since(&self) -> Option<u64> {
        let (view, _) = self.sim.cores[0].cluster().filter(|_| self.is_up())?;
        let group = view.topology.group_of(view.me)?;
        (group.primary == view.me).then_some(group.since)
    }

    /// Whether the node serves keys.
    pub(super) fn serves(&self) -> bool {
        self.leads_since().is_some() && self.sim.cores[0].cluster().is_some_and(|(_, is_up)| is_up)
    }

    /// Connects to the primary, which has this history.
    pub(super) fn connect(&mut self, to: (usize, u64), history: &History) -> Told {
        let shared = Arc::clone(self.shared());
        self.follower.connect(to, history, &shared)
    }

    /// Hears so many bytes at most of the primary. Returns what the primary is to hear.
    pub(super) fn hear(&mut self, most: usize, now: Instant) -> Result<Vec<Told>, String> {
        let replicas = self.replicas.as_mut().expect("the node is up");
        self.follower.hear(&mut self.sim, replicas, most, now)
    }
}

impl Sim {
    /// All bytes of clients arrive at once. In pieces a request takes many turns, and then a seed
    /// has few requests.
    fn receive_all(&mut self) {
        let waiting = self.connections.iter().filter(|(_, of)| !of.is_read() && !of.paused);
        let mut waiting: Vec<(usize, ConnId)> = waiting.map(|(at, _)| *at).collect();
        waiting.sort_unstable();
        let now = self.now();
        for at @ (core, conn) in waiting {
            let Some(connection) = self.connections.get_mut(&at).filter(|of| !of.closed) else {
                continue;
            };
            let mut bytes: Vec<u8> = std::mem::take(&mut connection.pending).into();
            self.cores[core].check_lease(now.mono_us + 1000 * self.stopped_ms);
            let event = Event::Received { conn, bytes: &mut bytes };
            self.cores[core].step(event, now, &mut self.actions);
            self.cores[core].end_turn(now, &mut self.actions);
            self.carry_out(core);
        }
    }

    /// Pools grow at once. Megabytes of zeros, sector by sector, would take half of a seed's time.
    fn grow_at_once(&mut self) {
        for (medium, all) in self.media.iter_mut().zip(&mut self.storage) {
            for under_way in all {
                if let Storage::Grow(ranges) = &mut under_way.action {
                    ranges.retain(|range| !medium.grow_now(range));
                }
            }
        }
    }

    /// Whether a message or a write is under way.
    fn is_busy(&self) -> bool {
        self.links.values().any(|link| !link.is_empty())
            || self.storage.iter().any(|under_way| !under_way.is_empty())
    }
}

/// Changes whom the node follows in its configuration.
pub(super) fn configure(shared: &Shared, of: &str) {
    let change = |config: &Config| {
        let mut config = config.clone();
        of.clone_into(&mut config.replica.of);
        Ok::<_, Infallible>(config)
    };
    let Ok(()) = shared.change_config(change);
}

impl std::fmt::Debug for Member {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let of = &self.shared().config().1.replica.of;
        let is_up = self.is_up();
        write!(out, "up {is_up}, start {}, follows '{of}', {:?}", self.starts, self.follower)
    }
}

//! A node of a simulated group: its cores, its replication state, and its view of the control
//! plane.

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

/// The kind of crash, which determines the data that survives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    /// All completed writes survive.
    Killed,
    /// Only synced writes survive.
    PowerLost,
    /// Only the node's cluster membership survives.
    Emptied,
    /// The whole directory is restored from a backup taken before the first write. Only other nodes
    /// can detect that.
    Restored,
    /// The node starts without its pools, which return when it is healed.
    Unmounted,
}

impl Fate {
    /// A random kind of crash.
    pub(super) fn any(rng: &mut fastrand::Rng) -> Self {
        [Self::Killed, Self::Killed, Self::PowerLost, Self::Emptied][rng.usize(..4)]
    }
}

/// A member of the group. See the [module](self).
pub(super) struct Member {
    pub(super) sim: Sim,
    /// `None` while the node is down.
    replicas: Option<Replicas>,
    pub(super) follower: Follower,
    config: Config,
    /// Its cores and threads are suspended until this time. The control plane may still run.
    pub(super) wakes_ms: u64,
    roles: Roles,
    lease: Lease,
    /// `None` if the node runs from a backup and does not know it yet.
    pub(super) incarnation: Option<u64>,
    /// The generation of its directory.
    generation: u64,
    /// Its unmounted pools, with their incarnation and generation.
    unmounted: Option<(Sim, u64, u64)>,
    fate: Fate,
    /// How often it has started.
    pub(super) starts: u64,
    /// The number of snapshot files handed to replicas.
    given: usize,
    /// The time of its last step.
    stepped_ms: u64,
    begun: Instant,
}

/// The generation of a restored directory.
pub(super) const BACKUP_GENERATION: u64 = 1;
/// A gap between steps that counts as a pause.
const STOPPED_MS: u64 = 50;
/// The maximum number of core turns per step.
const TURNS_MAX: usize = 4;

fn plan(seed: u64) -> Plan {
    let mut rng = fastrand::Rng::with_seed(seed ^ 0x64_0A9);
    Plan { seed, cores: rng.u16(1..=2), credit: 8, ring: 16, commits: true, delay_max: 3 }
}

fn written(bytes: &[u8]) -> Written {
    let mut file: File = tempfile::tempfile().expect("a temporary file");
    file.write_all(bytes).and_then(|()| file.rewind()).expect("a small file can be written");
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

    /// Crashes the node, which restarts with this incarnation. Returns its connections.
    pub(super) fn die(&mut self, fate: Fate, incarnation: u64) -> Vec<Line> {
        if fate == Fate::Unmounted {
            let empty = Sim::with_config(self.sim.plan.clone(), self.config.clone());
            let pools = std::mem::replace(&mut self.sim, empty);
            self.unmounted = self.incarnation.map(|before| (pools, before, self.generation));
        }
        if fate == Fate::Restored {
            self.generation = BACKUP_GENERATION;
        }
        // The next start discards a partly loaded full sync.
        self.fate = if self.follower.is_loading() { Fate::Emptied } else { fate };
        let is_backup = fate == Fate::Restored || self.incarnation.is_none();
        self.incarnation = Some(incarnation).filter(|_| !is_backup);
        self.replicas = None;
        self.follower.die()
    }

    /// The incarnation of the unmounted pools.
    pub(super) fn unmounted_incarnation(&self) -> Option<u64> {
        self.unmounted.as_ref().map(|(_, incarnation, _)| *incarnation)
    }

    /// Gives a stopped node its pools back.
    pub(super) fn remount(&mut self) {
        if let Some((pools, incarnation, generation)) = self.unmounted.take() {
            (self.sim, self.fate) = (pools, Fate::Killed);
            (self.incarnation, self.generation) = (Some(incarnation), generation);
        }
    }

    /// Discards the unmounted pools, which are obsolete.
    pub(super) fn discard_unmounted(&mut self) {
        self.unmounted = None;
    }

    /// Starts the node with the data that survived.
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

    /// Reports the node's status to the control plane, before a tick.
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

    /// Applies the control plane's decisions. Returns the status to send to other nodes.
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

    /// Steps the cores, the thread that serves replicas, and the role change.
    pub(super) fn step(&mut self, ms: u64, now: Instant) -> Result<(), String> {
        let stopped_ms = ms - self.stepped_ms;
        if stopped_ms > STOPPED_MS && self.sim.rng.bool() {
            // The turn had already started, and continues with its stale timestamp.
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

    /// The epoch of the node's election, if it believes that it is the primary.
    pub(super) fn leads_since(&self) -> Option<u64> {
        let (view, _) = self.sim.cores[0].cluster().filter(|_| self.is_up())?;
        let group = view.topology.group_of(view.me)?;
        (group.primary == view.me).then_some(group.since)
    }

    /// Whether the node serves keys.
    pub(super) fn serves(&self) -> bool {
        self.leads_since().is_some() && self.sim.cores[0].cluster().is_some_and(|(_, is_up)| is_up)
    }

    /// Connects to the primary, which has this replication ID.
    pub(super) fn connect(&mut self, to: (usize, u64), history: &History) -> Told {
        let shared = Arc::clone(self.shared());
        self.follower.connect(to, history, &shared)
    }

    /// Reads up to `most` bytes from the primary. Returns the messages to send back.
    pub(super) fn hear(&mut self, most: usize, now: Instant) -> Result<Vec<Told>, String> {
        let replicas = self.replicas.as_mut().expect("the node is up");
        self.follower.hear(&mut self.sim, replicas, most, now)
    }
}

impl Sim {
    /// Delivers all client input at once. Fragmented requests take many turns, which would leave
    /// few requests per seed.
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

    /// Grows pools immediately. Writing megabytes of zeros sector by sector would take half of a
    /// seed's time.
    fn grow_at_once(&mut self) {
        for (medium, all) in self.media.iter_mut().zip(&mut self.storage) {
            for under_way in all {
                if let Storage::Grow(ranges) = &mut under_way.action {
                    ranges.retain(|range| !medium.grow_now(range));
                }
            }
        }
    }

    /// Whether a message or a write is in flight.
    fn is_busy(&self) -> bool {
        self.links.values().any(|link| !link.is_empty())
            || self.storage.iter().any(|under_way| !under_way.is_empty())
    }
}

/// Sets the node's primary in its configuration.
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

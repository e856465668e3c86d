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
    cluster::{ControlPlane, NodeStatus, PoolReport, PrimaryLease},
    config::Config,
    core::event::CoreEvent,
    engine::durability::StorageOp,
    origin::ConnId,
    replication::{
        primary::{ReplEvent, ReplicationSource, WrittenRdb, probe::ReplicaFeatures},
        replica::{cluster_role::RoleTracker, position_mark::highest_offset},
    },
    shared::{
        SharedState,
        replication::{replicas::SyncFormats, replication_id::ReplicationId},
    },
};
use eagle_shard::call::UnixMs;

use super::{
    handover::SimHandover,
    replica_link::{SimPrimaryConn, SimReplicaLink},
    rewind::transfer,
};
use crate::sim::{STARTED_UNIX_MS, SimNode, SimParams};

/// The kind of crash, which determines the data that survives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CrashKind {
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

impl CrashKind {
    /// A random kind of crash.
    pub(super) fn random(rng: &mut fastrand::Rng) -> Self {
        [Self::Killed, Self::Killed, Self::PowerLost, Self::Emptied][rng.usize(..4)]
    }
}

/// A member of the group. See the [module](self).
pub(super) struct GroupMember {
    pub(super) sim: SimNode,
    /// `None` while the node is down.
    replicas: Option<ReplicationSource>,
    pub(super) replica_link: SimReplicaLink,
    pub(super) handover: Option<SimHandover>,
    /// The configuration with which it starts.
    pub(super) config: Config,
    /// Its cores and threads are suspended until this time. The control plane may still run.
    pub(super) wakes_ms: u64,
    roles: RoleTracker,
    lease: PrimaryLease,
    /// `None` if the node runs from a backup and does not know it yet.
    pub(super) incarnation: Option<u64>,
    /// The generation of its directory.
    generation: u64,
    /// Its unmounted pools, with their incarnation and generation.
    unmounted: Option<(SimNode, u64, u64)>,
    crash: CrashKind,
    /// How often it has started.
    pub(super) starts: u64,
    /// The number of snapshot files handed to replicas.
    snapshots_sent: usize,
    /// The same, over all starts.
    pub(super) full_syncs_sent: u64,
    /// The time of its last step.
    stepped_ms: u64,
    started_at: Instant,
}

/// The generation of a restored directory.
pub(super) const BACKUP_GENERATION: u64 = 1;
/// A gap between steps that counts as a pause.
const STOPPED_MS: u64 = 50;
/// The maximum number of core turns per step.
const TURNS_MAX: usize = 4;

/// A node's wall clock. Its skew changes every 700 ms, which must affect no lease or timeout.
fn wall_clock(seed: u64, ms: u64) -> UnixMs {
    const SKEWS_MS: [u64; 6] = [0, 0, 0, 40, 5_000, 3_600_000];
    let mut rng = fastrand::Rng::with_seed(seed.rotate_left(32) ^ (ms / 700));
    UnixMs(STARTED_UNIX_MS + ms + SKEWS_MS[rng.usize(..SKEWS_MS.len())])
}

fn sim_params(seed: u64) -> SimParams {
    let mut rng = fastrand::Rng::with_seed(seed ^ 0x64_0A9);
    SimParams { seed, cores: rng.u16(1..=2), credit: 8, ring: 16, is_durable: true, delay_max: 3 }
}

pub(super) fn snapshot_file(bytes: &[u8]) -> WrittenRdb {
    let mut file: File = tempfile::tempfile().expect("a temporary file");
    file.write_all(bytes).and_then(|()| file.rewind()).expect("a small file can be written");
    WrittenRdb {
        lacks_keys: false,
        formats: SyncFormats::WITH_KEYS | SyncFormats::SLOTS,
        file,
        len: bytes.len() as u64,
        required_features: ReplicaFeatures::default(),
    }
}

impl GroupMember {
    pub(super) fn new(seed: u64, node: usize, config: Config, started_at: Instant) -> Self {
        let sim = SimNode::with_config(sim_params(seed + 7 * node as u64), config.clone());
        Self {
            sim,
            replicas: None,
            replica_link: SimReplicaLink::default(),
            config,
            wakes_ms: 0,
            roles: RoleTracker::default(),
            lease: PrimaryLease::default(),
            incarnation: Some(node as u64),
            generation: BACKUP_GENERATION,
            unmounted: None,
            crash: CrashKind::Emptied,
            starts: 0,
            snapshots_sent: 0,
            full_syncs_sent: 0,
            handover: None,
            stepped_ms: 0,
            started_at,
        }
    }

    pub(super) fn is_up(&self) -> bool {
        self.replicas.is_some()
    }

    pub(super) fn replicas(&mut self) -> &mut ReplicationSource {
        self.replicas.as_mut().expect("the node is up")
    }

    pub(super) fn shared(&self) -> &Arc<SharedState> {
        self.sim.cores[0].shared()
    }

    pub(super) fn replication_id(&self) -> ReplicationId {
        self.shared().replication_id.get()
    }

    /// Crashes the node, which restarts with this incarnation. Returns its connections.
    pub(super) fn crash_now(&mut self, crash: CrashKind, incarnation: u64) -> Vec<SimPrimaryConn> {
        if crash == CrashKind::Unmounted {
            let empty = SimNode::with_config(self.sim.params.clone(), self.config.clone());
            let pools = std::mem::replace(&mut self.sim, empty);
            self.unmounted = self.incarnation.map(|before| (pools, before, self.generation));
        }
        if crash == CrashKind::Restored {
            self.generation = BACKUP_GENERATION;
        }
        // The next start discards a partly loaded full sync.
        self.crash =
            if self.replica_link.is_loading_full_sync() { CrashKind::Emptied } else { crash };
        let is_backup = crash == CrashKind::Restored || self.incarnation.is_none();
        self.incarnation = (!is_backup).then_some(incarnation);
        (self.replicas, self.handover) = (None, None);
        if self.crash != CrashKind::Killed {
            self.replica_link.forget_position();
        }
        self.replica_link.crash()
    }

    /// The incarnation of the unmounted pools.
    pub(super) fn unmounted_incarnation(&self) -> Option<u64> {
        self.unmounted.as_ref().map(|(_, incarnation, _)| *incarnation)
    }

    /// Gives a stopped node its pools back.
    pub(super) fn remount(&mut self) {
        if let Some((pools, incarnation, generation)) = self.unmounted.take() {
            (self.sim, self.crash) = (pools, CrashKind::Killed);
            self.replica_link.forget_position();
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
        control_plane: &ControlPlane,
        ms: u64,
        rng: &mut fastrand::Rng,
    ) -> Result<(), String> {
        self.starts += 1;
        let sim_params = SimParams { seed: rng.u64(..), ..self.sim.params.clone() };
        match self.crash {
            CrashKind::Emptied | CrashKind::Restored | CrashKind::Unmounted => {
                self.sim = SimNode::with_config(sim_params, self.config.clone());
            }
            crash => self.sim.restart(&self.config, crash == CrashKind::Killed, rng)?,
        }
        self.sim.process.writes_files = true;
        (self.sim.turn, self.stepped_ms) = (ms, ms);
        (self.snapshots_sent, self.lease) = (0, PrimaryLease::default());
        let shared = Arc::clone(self.shared());
        shared.cluster.publish(control_plane.view());
        self.roles = RoleTracker::at_start(&shared, None, false);
        // A server does that before its cores start, so that they remove no expired keys.
        self.sim.cores.iter_mut().for_each(eagle_node::core::Core::reload_config);
        self.replicas =
            Some(ReplicationSource::new(shared, Box::new(|_| ()), None, self.started_at));
        Ok(())
    }

    /// Reports the node's status to the control plane, before a tick.
    pub(super) fn report_status(
        &mut self,
        control_plane: &mut ControlPlane,
        timeout: u64,
        ms: u64,
    ) {
        if !self.is_up() {
            return;
        }
        if let Some(incarnation) = control_plane.checked_incarnation() {
            self.incarnation = Some(incarnation);
            self.generation += 1;
        }
        let generation = Some(self.generation);
        let recovered_offset =
            highest_offset(self.sim.cores.iter().map(|core| core.shard().replica_mark()));
        control_plane.report_pools(PoolReport {
            generation,
            recovered_offset,
            ..PoolReport::default()
        });
        control_plane.report_own_status(self.node_status(control_plane), timeout);
        self.lease.record_request_time(control_plane.raft_member().now_tick() + 1, 1000 * ms);
        if let Some(proposal) = self.shared().cluster.proposal() {
            control_plane.propose_once(&proposal);
        }
    }

    fn node_status(&self, control_plane: &ControlPlane) -> Option<NodeStatus> {
        control_plane.own_status(self.shared().replicas.offset(), self.roles.awaits_election())
    }

    /// Applies the control plane's decisions. Returns the status to send to other nodes.
    pub(super) fn apply_view(&mut self, control_plane: &mut ControlPlane) -> Option<NodeStatus> {
        let mut view = control_plane.view();
        view.raft.lease_requested_us = self.lease.renew(control_plane.last_lease_tick());
        let shared = Arc::clone(self.shared());
        if shared.cluster.view().is_none_or(|known| *known != view) {
            shared.cluster.publish(view.clone());
        }
        if let Some((role, _)) = self.roles.poll_change(&view, &shared.config().1) {
            self.replica_link.request_role(role);
        }
        self.node_status(control_plane)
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
        self.sim.wall_clock = Some(wall_clock(self.sim.params.seed, ms));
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
        if let Some(reason) = self.sim.fatal_error.take() {
            return Err(reason);
        }
        let replicas = self.replicas.as_mut().expect("the node is up");
        for part in self.sim.propagated.drain(..) {
            replicas.handle_event(ReplEvent::Batch(part), now);
        }
        for number in self.sim.process.failed_full_syncs.drain(..) {
            replicas.handle_event(ReplEvent::SnapshotWritten(number, None), now);
        }
        for file in &self.sim.process.files[self.snapshots_sent..] {
            self.full_syncs_sent += 1;
            let snapshots = vec![snapshot_file(&file.bytes)];
            replicas.handle_event(ReplEvent::SnapshotWritten(file.number, Some(snapshots)), now);
        }
        self.snapshots_sent = self.sim.process.files.len();
        self.full_syncs_sent += u64::from(transfer::serve(&mut self.sim, replicas, now));
        self.replica_link.is_handing_over = self.handover.is_some();
        self.replica_link.step(&mut self.sim, replicas, ms, now)?;
        replicas.poll(now);
        Ok(())
    }

    /// The epoch of the node's election, if it believes that it is the primary.
    pub(super) fn primary_epoch(&self) -> Option<u64> {
        let view = match self.sim.cores[0].cluster().filter(|_| self.is_up()) {
            Some((view, _)) => Arc::clone(view),
            None => self.shared().cluster.view().filter(|_| self.is_up() && self.is_in_group())?,
        };
        let group = view.topology.group_of(view.me)?;
        (group.primary == view.me).then_some(group.primary_epoch)
    }

    /// Whether the node is in a failover group, and not in a cluster.
    pub(super) fn is_in_group(&self) -> bool {
        self.config.cluster.is_failover_group()
    }

    /// Whether the node serves keys.
    pub(super) fn is_serving(&self) -> bool {
        if let Some(group) = self.shared().failover_group() {
            return self.is_up() && group.is_serving;
        }
        self.primary_epoch().is_some()
            && self.sim.cores[0].cluster().is_some_and(|(_, is_up)| is_up)
    }

    /// Connects to the primary, which has this replication ID.
    pub(super) fn connect(
        &mut self,
        to: (usize, u64),
        replication_id: &ReplicationId,
    ) -> ReplEvent {
        let shared = Arc::clone(self.shared());
        self.replica_link.connect(to, replication_id, &shared)
    }

    /// Reads up to `bytes_max` bytes from the primary. Returns the messages to send back.
    pub(super) fn receive(
        &mut self,
        bytes_max: usize,
        now: Instant,
    ) -> Result<Vec<ReplEvent>, String> {
        let replicas = self.replicas.as_mut().expect("the node is up");
        self.replica_link.receive(&mut self.sim, replicas, bytes_max, now)
    }
}

impl SimNode {
    /// Delivers all client input at once. Fragmented requests take many turns, which would leave
    /// few requests per seed.
    fn receive_all(&mut self) {
        let waiting =
            self.connections.iter().filter(|(_, of)| !of.is_input_drained() && !of.paused);
        let mut waiting: Vec<(usize, ConnId)> = waiting.map(|(at, _)| *at).collect();
        waiting.sort_unstable();
        let now = self.now();
        for at @ (core, conn) in waiting {
            let Some(connection) = self.connections.get_mut(&at).filter(|of| !of.closed) else {
                continue;
            };
            let mut bytes: Vec<u8> = std::mem::take(&mut connection.pending).into();
            self.cores[core].check_lease(now.mono_us + 1000 * self.stopped_ms);
            let event = CoreEvent::Received { conn, bytes: &mut bytes };
            self.cores[core].step(event, now, &mut self.actions);
            self.cores[core].end_turn(now, &mut self.actions);
            self.execute_actions(core);
        }
    }

    /// Grows pools immediately. Writing megabytes of zeros sector by sector would take half of a
    /// seed's time.
    fn grow_at_once(&mut self) {
        for (file, all) in self.files.iter_mut().zip(&mut self.storage) {
            for io in all {
                if let StorageOp::Grow(ranges) = &mut io.action {
                    ranges.retain(|range| !file.grow_now(range));
                }
            }
        }
    }

    /// Whether a message or a write is in flight.
    fn is_busy(&self) -> bool {
        self.links.values().any(|link| !link.is_empty())
            || self.storage.iter().any(|io| !io.is_empty())
    }
}

/// Sets the node's primary in its configuration.
pub(super) fn set_primary(shared: &SharedState, primary: &str) {
    let change = |config: &Config| {
        let mut config = config.clone();
        primary.clone_into(&mut config.replica.primary);
        Ok::<_, Infallible>(config)
    };
    let Ok(()) = shared.change_config(change);
}

impl std::fmt::Debug for GroupMember {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let of = &self.shared().config().1.replica.primary;
        let is_up = self.is_up();
        write!(out, "up {is_up}, start {}, follows '{of}', {:?}", self.starts, self.replica_link)
    }
}

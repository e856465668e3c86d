//! A deterministic simulator that runs the cores of a node without real I/O. One seed determines
//! the whole run.
//!
//! It executes the cores' actions as the runtime does, but with random delays and injected faults:
//! messages between cores are delayed, rings are small, writes and syncs are slow and may fail,
//! client input arrives in fragments, and turns may be long. A core cannot tell the difference,
//! because it only receives events and returns actions.
//!
//! Messages between two cores are never lost or reordered (they go through memory), commits of
//! different shards complete in any order, and time is monotonic. At any point a test can get the
//! contents of a core's pool after a process crash or a power loss ([`SimNode::kill_image`],
//! [`SimNode::power_loss_image`]).

pub mod client;
pub mod cluster;
mod cold;
pub mod group;
mod holding;
mod lending;
pub mod link;
mod moving;
mod paths;
mod pools;
pub mod process;
mod replica_gate;
mod rewind_files;
mod sockets;

use std::{
    cell::Cell,
    collections::{HashMap, VecDeque},
    ops::Range,
    sync::Arc,
};

use eagle_node::{
    config::Config,
    core::{
        Core, CoreConfig,
        event::{CoreActions, CoreEvent},
        metrics::timing::Stopwatch,
        rpc::{message::PeerMessage, outbox::MESSAGE_BYTES_MAX},
    },
    engine::{
        durability::{StorageOp, StorageOpKind, commit_gate::CommitMode},
        replication::StreamBatch,
    },
    origin::{ConnId, CoreId, PeerAddr, TurnTime},
    shared::{
        SharedState, epochs::EpochTracker, loading::LoadingProgress,
        replication::replicas::ReplicaRegistry, sync_positions::SyncPositions,
    },
};
use eagle_pmem::{Stage, stage::replay};
use eagle_resp::RespValue;
use eagle_shard::{call::UnixMs, shard::Shard};

pub use self::{
    cold::with_cold_records,
    paths::{ExecutionPath, NodeWork},
};
use self::{
    pools::{new_pool, shard_config, stage_owner, superblocks},
    process::SimProcess,
    rewind_files::RewindFiles,
};
use crate::{raw_client::encode, sim_file::SimFile};

/// The error of a full disk.
const ENOSPC: i32 = 28;
/// When a simulation starts.
const STARTED_UNIX_MS: u64 = 1_700_000_000_000;
/// The size of half a stage. It is small, so that the stage often fills up.
const STAGE_HALF_BYTES: usize = 64 << 10;
/// The maximum time between two reads of a core's stopwatch, enough to make a turn long.
const PACE_NS_MAX: u64 = 600_000;
/// A fifth of a script's time slice, so that scripts pause deterministically.
const SLOW_SCRIPT_PACE_NS: u64 = 100_000;
/// The maximum number of turns for a node to open its pools.
const RECOVERY_TURNS_MAX: u64 = 100_000;

thread_local! {
    /// The time on the cores' stopwatch, and how far each read advances it.
    static STOPWATCH: Cell<(u64, u64)> = const { Cell::new((1, 0)) };
    /// How far each read advances the clock of scripts.
    static SCRIPT_PACE_NS: Cell<u64> = const { Cell::new(SLOW_SCRIPT_PACE_NS) };
}

fn read_stopwatch() -> u64 {
    let (now_ns, pace_ns) = STOPWATCH.get();
    STOPWATCH.set((now_ns + pace_ns, pace_ns));
    now_ns
}

fn read_script_clock() -> u64 {
    thread_local! {
        static NOW_NS: Cell<u64> = const { Cell::new(1) };
    }
    NOW_NS.replace(NOW_NS.get() + SCRIPT_PACE_NS.get())
}

/// The parameters of a simulation.
#[derive(Clone, Debug)]
pub struct SimParams {
    /// The seed for all random choices.
    pub seed: u64,
    /// Cores of the node.
    pub cores: u16,
    /// The maximum number of requests in flight between two cores.
    pub credit: u32,
    /// The capacity of a ring between two cores, in messages.
    pub ring: usize,
    /// Whether replies wait for storage. The simulator then decides when writes and syncs complete.
    pub is_durable: bool,
    /// The maximum delay of a message, write or sync, in turns.
    pub delay_max: u64,
}

impl SimParams {
    /// Random parameters for a multi-core node.
    #[must_use]
    pub fn random(seed: u64) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed ^ 0xA70);
        Self {
            seed,
            cores: rng.u16(2..=4),
            credit: if rng.bool() { 1 } else { rng.u32(1..=64) },
            ring: if rng.bool() { 1 } else { 16 },
            is_durable: rng.bool(),
            delay_max: rng.u64(0..=20),
        }
    }
}

/// Messages in flight between two cores, each with its arrival turn.
type MessageQueue = VecDeque<(u64, Box<PeerMessage>)>;

/// A storage operation in flight.
#[derive(Debug)]
struct PendingIo {
    action: StorageOp,
    due: u64,
}

/// A client's connection as the simulator sees it.
#[derive(Debug, Default)]
pub struct SimConnection {
    /// Replies received so far.
    pub received: Vec<u8>,
    /// The core closed it.
    pub closed: bool,
    paused: bool,
    pending: VecDeque<u8>,
    /// The number of unread bytes, if the client has stopped reading automatically.
    unread: Option<usize>,
}

impl SimConnection {
    /// Whether all of the client's input has been delivered, or never will be.
    #[must_use]
    pub fn is_input_drained(&self) -> bool {
        self.pending.is_empty() || self.closed
    }
}

/// A simulated node: its cores, their links, storage and connections.
pub struct SimNode {
    /// The parameters.
    pub params: SimParams,
    /// The cores.
    pub cores: Vec<Core>,
    /// Turns so far.
    pub turn: u64,
    /// The source of all randomness.
    pub rng: fastrand::Rng,
    /// Decides whether a core is borrowed when it can be ([`lending`]).
    lending: lending::SleepModel,
    /// Decides whether a core can be held ([`holding`]).
    holding: holding::HoldModel,
    /// Moves connections between cores ([`moving`]).
    moving: moving::MoveModel,
    /// Reads records that are not in memory ([`cold`]).
    cold: cold::ColdModel,
    path_counts: paths::PathCounts,
    /// Whether some turns take so long that the rest of their work is deferred to the next turn.
    has_long_turns: bool,
    /// Whether scripts use up their time slices.
    pub has_slow_scripts: bool,
    /// Whether cores get time for background work.
    pub has_background_work: bool,
    /// The time of the wall clock, if it is stopped. The monotonic clock still runs.
    pub wall_clock: Option<UnixMs>,
    links: HashMap<(usize, usize), MessageQueue>,
    storage: Vec<Vec<PendingIo>>,
    files: Vec<SimFile>,
    rewind_files: RewindFiles,
    /// Whether a bit was flipped in storage ([`SimNode::flip_bit`]). Until then the scrub must find
    /// nothing.
    has_bit_flips: bool,
    /// Each core's pending scrub read, and the turn in which it completes.
    reads: Vec<Option<(Range<u64>, u64)>>,
    /// Per core: writes and syncs never complete.
    pub stalled: Vec<bool>,
    /// Per core: syncs never complete.
    pub syncs_stalled: Vec<bool>,
    /// The bytes by which all pools together can still grow.
    pub disk_free_bytes: u64,
    /// The number of syncs started, per core.
    pub syncs: Vec<usize>,
    /// The fatal error that stopped the node.
    pub fatal_error: Option<String>,
    /// The replication stream that the cores have produced, in order.
    pub propagated: Vec<StreamBatch>,
    /// The process around the cores.
    pub process: SimProcess,
    /// Dropped connections that their cores still need.
    dropped: Vec<(usize, ConnId)>,
    /// How long the process was suspended in the middle of the turn, in milliseconds.
    pub stopped_ms: u64,
    connections: HashMap<(usize, ConnId), SimConnection>,
    next_conn: u32,
    actions: CoreActions,
}

impl SimNode {
    /// Creates an empty node.
    #[must_use]
    pub fn new(params: SimParams) -> Self {
        Self::with_config(params, Config::default())
    }

    /// Creates an empty node with this configuration.
    ///
    /// # Panics
    /// If a small shard cannot be allocated.
    #[must_use]
    pub fn with_config(params: SimParams, config: Config) -> Self {
        Self::fresh(params, config, false)
    }

    /// Creates an empty node whose commits survive a process crash in a stage.
    ///
    /// # Panics
    /// If a small shard cannot be allocated.
    #[must_use]
    pub fn with_stages(params: SimParams, config: Config) -> Self {
        Self::fresh(params, config, true)
    }

    fn fresh(params: SimParams, config: Config, stages: bool) -> Self {
        let shard = |index| {
            let config = shard_config(&params, &config, index);
            let mut file = SimFile::new(superblocks(&config));
            let mut shard = if params.is_durable {
                new_pool(&config, &mut file)
            } else {
                Shard::new(config).expect("a small shard fits")
            };
            if stages {
                shard.set_stage(Stage::simulated(STAGE_HALF_BYTES, stage_owner(&shard)));
            }
            (shard, file)
        };
        let shards = (0..params.cores).map(shard).collect();
        Self::with_shards(params, config, shards, RewindFiles::default())
    }

    /// Creates a node that recovers from these pool images, such as those left by a crash.
    ///
    /// # Panics
    /// If a small shard cannot be allocated.
    #[must_use]
    pub fn open(params: SimParams, config: Config, images: Vec<Vec<u8>>) -> Self {
        Self::recover(params, config, images, RewindFiles::default())
    }

    fn recover(params: SimParams, config: Config, images: Vec<Vec<u8>>, kept: RewindFiles) -> Self {
        let shard = |(index, image): (u16, Vec<u8>)| {
            let shard =
                Shard::with_image(&shard_config(&params, &config, index), &image, None, false);
            (shard.expect("a small shard fits"), SimFile::new(image))
        };
        let shards = (0..).zip(images).map(shard).collect();
        Self::with_shards(params, config, shards, kept)
    }

    fn with_shards(
        params: SimParams,
        config: Config,
        shards: Vec<(Shard, SimFile)>,
        rewind_files: RewindFiles,
    ) -> Self {
        let loads: Vec<bool> =
            shards.iter().map(|(shard, _)| shard.load_progress().is_some()).collect();
        // The scrub runs beside every simulated workload, and must report nothing.
        let config = Config { scrub_period_s: 0, ..config };
        let mut shared = SharedState::new(config, params.seed, STARTED_UNIX_MS, 0);
        shared.loading = LoadingProgress::begin(&loads, STARTED_UNIX_MS);
        shared.epochs = EpochTracker::new(params.cores.into());
        shared.sync_positions = SyncPositions::new(params.cores);
        shared.replicas = ReplicaRegistry::new(params.cores);
        rewind_files.attach_journal(&shared);
        let shared = Arc::new(shared);
        let (shards, files): (Vec<_>, Vec<_>) = shards.into_iter().unzip();
        let mut cores: Vec<_> =
            shards.into_iter().map(|shard| new_core(&params, &shared, shard)).collect();
        let count = usize::from(params.cores);
        let mut node = Self {
            cold: cold::ColdModel::from_seed(params.seed),
            holding: holding::HoldModel::from_seed(params.seed, &mut cores),
            cores,
            turn: 0,
            rng: fastrand::Rng::with_seed(params.seed),
            lending: lending::SleepModel::from_seed(params.seed),
            moving: moving::MoveModel::default(),
            path_counts: paths::PathCounts::default(),
            has_long_turns: true,
            has_slow_scripts: true,
            has_background_work: true,
            wall_clock: None,
            links: HashMap::new(),
            storage: (0..count).map(|_| Vec::new()).collect(),
            files,
            rewind_files,
            has_bit_flips: false,
            reads: vec![None; count],
            stalled: vec![false; count],
            syncs_stalled: vec![false; count],
            disk_free_bytes: u64::MAX,
            syncs: vec![0; count],
            fatal_error: None,
            propagated: Vec::new(),
            process: SimProcess::default(),
            dropped: Vec::new(),
            stopped_ms: 0,
            connections: HashMap::new(),
            next_conn: 0,
            actions: CoreActions::default(),
            params,
        };
        if cold::are_new_nodes_cold() {
            node.enable_cold_records();
        }
        node
    }

    /// The simulated time. A turn is one millisecond.
    #[must_use]
    pub fn now(&self) -> TurnTime {
        TurnTime {
            unix: self.wall_clock.unwrap_or(UnixMs(STARTED_UNIX_MS + self.turn)),
            unix_sub_us: 0,
            mono_us: self.turn * 1000,
        }
    }

    /// Connects a client to a core.
    pub fn connect(&mut self, core: usize) -> (usize, ConnId) {
        self.connect_as(core, PeerAddr::Unix { path: "sim".into() })
    }

    /// Connects a client with this peer address.
    pub fn connect_as(&mut self, core: usize, peer: PeerAddr) -> (usize, ConnId) {
        let conn = ConnId { index: self.next_conn, generation: 0 };
        self.next_conn += 1;
        self.connections.insert((core, conn), SimConnection::default());
        let now = self.now();
        self.cores[core].step(CoreEvent::Accepted { conn, peer, fd: 0 }, now, &mut self.actions);
        (core, conn)
    }

    /// Drops a client's connection.
    ///
    /// # Panics
    /// If there is no such connection.
    pub fn disconnect(&mut self, at: (usize, ConnId)) {
        let connection = self.connections.get_mut(&at).expect("connected");
        if !std::mem::replace(&mut connection.closed, true) {
            self.dropped.push(at);
        }
    }

    /// Sends bytes from a client. They arrive in fragments.
    pub fn send(&mut self, at: (usize, ConnId), bytes: &[u8]) {
        self.connections.get_mut(&at).expect("connected").pending.extend(bytes);
    }

    /// Sends one command and returns its reply.
    ///
    /// # Panics
    /// If there is no reply within 20,000 turns.
    pub fn request(&mut self, at: (usize, ConnId), args: &[&str]) -> RespValue {
        let args: Vec<&[u8]> = args.iter().map(|word| word.as_bytes()).collect();
        let before = self.connection(at).received.len();
        self.send(at, &encode(&args));
        let reply = |sim: &Self| {
            RespValue::parse(&sim.connection(at).received[before..]).expect("well-formed")
        };
        assert!(
            self.run_until(20_000, |sim| reply(sim).is_some()),
            "seed {}: {args:?} is answered",
            self.params.seed
        );
        reply(self).expect("whole").0
    }

    /// Delivers a client's bytes immediately, in one piece.
    pub fn deliver(&mut self, at: (usize, ConnId), bytes: &[u8]) {
        let (now, (core, conn)) = (self.now(), self.moving.address(at));
        if self.moving.is_in_transit((core, conn)) {
            return self.send(at, bytes);
        }
        let event = CoreEvent::Received { conn, bytes: &mut bytes.to_vec() };
        self.cores[core].step(event, now, &mut self.actions);
    }

    /// Delivers a client's bytes immediately, and ends the core's turn.
    pub fn deliver_in_turn(&mut self, at: (usize, ConnId), bytes: &[u8]) {
        self.deliver(at, bytes);
        let (now, core) = (self.now(), self.core_of(at));
        self.cores[core].end_turn(now, &mut self.actions);
        self.execute_actions(core);
    }

    /// Stops a client from reading, so that its replies stay in flight.
    pub fn stop_reading(&mut self, at: (usize, ConnId)) {
        self.connections.get_mut(&at).expect("connected").unread = Some(0);
    }

    /// Lets a client that has stopped reading read up to `bytes` bytes.
    pub fn read_some(&mut self, at: (usize, ConnId), bytes: usize) {
        let unread = self
            .connections
            .get_mut(&at)
            .expect("connected")
            .unread
            .as_mut()
            .expect("it has stopped");
        let bytes = bytes.min(*unread);
        *unread -= bytes;
        let (now, (core, conn)) = (self.now(), self.moving.address(at));
        if bytes > 0 {
            self.cores[core].step(CoreEvent::Sent { conn, bytes }, now, &mut self.actions);
        }
    }

    /// A client's connection.
    #[must_use]
    pub fn connection(&self, at: (usize, ConnId)) -> &SimConnection {
        &self.connections[&at]
    }

    /// Discards the replies that a client has received.
    pub fn clear_received(&mut self, at: (usize, ConnId)) {
        self.set_received(at, Vec::new());
    }

    /// Replaces the replies that a client has received with `rest`.
    ///
    /// # Panics
    /// If there is no such connection.
    pub fn set_received(&mut self, at: (usize, ConnId), rest: Vec<u8>) {
        self.connections.get_mut(&at).expect("connected").received = rest;
    }

    /// Sends an event to every core.
    pub fn broadcast(&mut self, event: impl Fn() -> CoreEvent<'static>) {
        for core in 0..self.cores.len() {
            let now = self.now();
            self.cores[core].step(event(), now, &mut self.actions);
            self.execute_actions(core);
        }
    }

    /// Fails a core's pending storage operation of this kind. Returns false if there is none.
    pub fn fail_io(&mut self, core: usize, io_kind: StorageOpKind, code: i32) -> bool {
        let Some(at) =
            self.storage[core].iter().position(|io| completion_kind(&io.action) == io_kind)
        else {
            return false;
        };
        self.storage[core].remove(at);
        match io_kind {
            StorageOpKind::Write => self.files[core].fail_writes(&mut self.rng),
            StorageOpKind::Sync => self.files[core].fail_sync(),
            StorageOpKind::Grow | StorageOpKind::Punch | StorageOpKind::GrowStage => {}
        }
        self.report_io(core, io_kind, Err(code));
        true
    }

    /// One of the possible images of a core's pool after a power loss now.
    #[must_use]
    pub fn power_loss_image(&self, core: usize, rng: &mut fastrand::Rng) -> Vec<u8> {
        let mut file = self.files[core].clone();
        file.lose_power(rng);
        file.contents()
    }

    /// An image of a core's pool after a process crash now: all completed writes, and a random part
    /// of those in flight.
    #[must_use]
    pub fn kill_image(&self, core: usize, rng: &mut fastrand::Rng) -> Vec<u8> {
        let mut file = self.files[core].clone();
        file.kill(rng);
        let (mut image, shard) = (file.contents(), self.cores[core].shard());
        if let Some(stage) = shard.stage() {
            replay(stage.contents(), &mut image);
        }
        image
    }

    /// Kills the node or cuts its power, and starts a new one from the surviving pools. Recovery
    /// may be interrupted too.
    ///
    /// # Errors
    /// If the node cannot open the pools.
    ///
    /// # Panics
    /// If recovery does not finish.
    pub fn restart(
        &mut self,
        config: &Config,
        is_killed: bool,
        rng: &mut fastrand::Rng,
    ) -> Result<(), String> {
        loop {
            let image = |core| {
                if is_killed {
                    self.kill_image(core, rng)
                } else {
                    self.power_loss_image(core, rng)
                }
            };
            let images = (0..self.cores.len()).map(image).collect();
            let params = SimParams { seed: rng.u64(..), ..self.params.clone() };
            let (move_interval, was_cold) = (self.moving.interval(), self.cold.is_on());
            let kept = self.rewind_files.after_crash(is_killed);
            let disk_free_bytes = self.disk_free_bytes;
            *self = Self::recover(params, config.clone(), images, kept);
            self.disk_free_bytes = disk_free_bytes;
            if was_cold {
                self.enable_cold_records();
            }
            move_interval.into_iter().for_each(|interval| self.enable_moves(interval));
            let turns = if rng.u8(..4) == 0 { rng.u64(..200) } else { RECOVERY_TURNS_MAX };
            let is_open = self
                .run_until(turns, |sim| sim.cores.iter().all(|core| !core.engine.is_recovering()));
            if let Some(reason) = self.fatal_error.take() {
                return Err(reason);
            }
            if is_open {
                return Ok(());
            }
            assert!(
                turns < RECOVERY_TURNS_MAX,
                "seed {}: the node opens its pools",
                self.params.seed
            );
        }
    }

    /// Runs one turn of a random core.
    pub fn step(&mut self) {
        self.turn += 1;
        let core = self.rng.usize(0..self.cores.len());
        if !self.takes_turn(core) {
            return;
        }
        let is_long = self.has_long_turns && self.rng.u8(0..4) == 0;
        let pace_ns = if is_long { self.rng.u64(0..PACE_NS_MAX) } else { 0 };
        STOPWATCH.set((STOPWATCH.get().0, pace_ns));
        SCRIPT_PACE_NS.set(if self.has_slow_scripts { SLOW_SCRIPT_PACE_NS } else { 0 });
        self.start_random_move(core);
        self.begin_holding(core);
        self.deliver_messages(core);
        self.deliver_bytes(core);
        self.complete_storage(core);
        self.complete_read(core);
        self.complete_cold_reads(core);
        if !self.holding.is_on() {
            self.poll_process();
            self.report_disconnects();
        }
        let now = self.now();
        if self.cores[core].engine.is_loading() {
            let records = self.rng.usize(1..200);
            self.cores[core].step(CoreEvent::LoadRecords { records }, now, &mut self.actions);
        }
        if self.rng.u8(0..20) == 0 && self.path_counts.has_ticks() {
            self.cores[core].step(CoreEvent::Tick, now, &mut self.actions);
        }
        if self.rng.u8(0..4) == 0
            && self.has_background_work
            && (self.path_counts.has_ticks() || self.cores[core].background_due())
        {
            self.cores[core].step(
                CoreEvent::Background { units: 64, idle: false },
                now,
                &mut self.actions,
            );
        }
        self.cores[core].end_turn(now, &mut self.actions);
        self.end_holding();
        self.execute_actions(core);
    }

    /// Steps until `done` holds, for at most `turns` turns. Returns whether it holds.
    pub fn run_until(&mut self, turns: u64, mut done: impl FnMut(&Self) -> bool) -> bool {
        for _ in 0..turns {
            if done(self) {
                return true;
            }
            self.step();
        }
        done(self)
    }

    fn random_due_turn(&mut self) -> u64 {
        self.turn + self.rng.u64(0..=self.params.delay_max)
    }

    fn deliver_messages(&mut self, core: usize) {
        let now = self.now();
        for from in 0..self.cores.len() {
            let Some(link) = self.links.get_mut(&(from, core)) else {
                continue;
            };
            while link.front().is_some_and(|(due, _)| *due <= self.turn) {
                let (_, message) = link.pop_front().expect("the queue is not empty");
                self.path_counts.count_requests(&message);
                let event = CoreEvent::Message { from: CoreId(from as u16), message };
                self.cores[core].step(event, now, &mut self.actions);
            }
        }
    }

    fn report_io(&mut self, core: usize, io_kind: StorageOpKind, result: Result<(), i32>) {
        let now = self.now();
        self.cores[core].step(
            CoreEvent::StorageDone { operation: io_kind, result },
            now,
            &mut self.actions,
        );
    }

    /// Completes a core's storage operations that are due.
    fn complete_storage(&mut self, core: usize) {
        let (stalled, syncs_stalled) = (self.stalled[core], self.syncs_stalled[core]);
        let is_due = |io: &mut PendingIo| {
            let is_stalled = stalled || syncs_stalled && io.action == StorageOp::Sync;
            io.due <= self.turn && !is_stalled
        };
        let ended: Vec<PendingIo> = self.storage[core].extract_if(.., is_due).collect();
        for io in ended {
            let io_kind = completion_kind(&io.action);
            match io.action {
                StorageOp::Write { ranges, sync, .. } => {
                    // The kernel may have copied each page at any time since the write started.
                    for range in ranges.iter().filter(|_| self.rng.bool()) {
                        self.files[core]
                            .write(range, self.cores[core].shard().pool_bytes(range.clone()));
                    }
                    self.files[core].complete();
                    if sync {
                        self.start_io(core, StorageOp::Sync);
                    }
                }
                StorageOp::Sync => self.files[core].end_sync(),
                StorageOp::GrowStage(_) => unreachable!("a simulated stage has its full size"),
                StorageOp::Allocate(_) => unreachable!("a simulated log has no file"),
                StorageOp::Grow(ranges) | StorageOp::Punch(ranges) => {
                    let bytes = ranges.iter().map(|range| range.end - range.start).sum();
                    if io_kind == StorageOpKind::Punch {
                        self.disk_free_bytes = self.disk_free_bytes.saturating_add(bytes);
                    } else if bytes <= self.disk_free_bytes {
                        self.disk_free_bytes -= bytes;
                    } else {
                        self.report_io(core, io_kind, Err(ENOSPC));
                        continue;
                    }
                    for range in ranges {
                        self.files[core].zero(&range);
                    }
                }
            }
            self.report_io(core, io_kind, Ok(()));
        }
    }

    /// Completes a core's pending read with the durable contents.
    fn complete_read(&mut self, core: usize) {
        let turn = self.turn;
        if let Some((range, _)) = self.reads[core].take_if(|(_, due)| *due <= turn) {
            let now = self.now();
            let bytes = Ok(self.files[core].durable(&range));
            self.cores[core].step(CoreEvent::ScrubReadDone { bytes }, now, &mut self.actions);
            let found = self.cores[core].shard().scrub_stats().damaged;
            assert!(
                found == 0 || self.has_bit_flips,
                "seed {}: {range:?} is as it was written",
                self.params.seed
            );
        }
    }

    /// Flips a bit in the durable contents of a core's pool.
    pub fn flip_bit(&mut self, core: usize, byte: u64, bit: u8) {
        self.has_bit_flips = true;
        self.files[core].flip_bit(byte, bit);
    }

    /// Starts a storage operation for a core.
    fn start_io(&mut self, core: usize, action: StorageOp) {
        let io_kind = completion_kind(&action);
        let is_same_kind = |io: &PendingIo| completion_kind(&io.action) == io_kind;
        assert!(
            !self.storage[core].iter().any(is_same_kind),
            "one {io_kind:?} is in flight per core"
        );
        match &action {
            StorageOp::Write { ranges, .. } => {
                for range in ranges {
                    self.files[core]
                        .write(range, self.cores[core].shard().pool_bytes(range.clone()));
                }
            }
            StorageOp::Sync => {
                self.syncs[core] += 1;
                self.files[core].start_sync();
            }
            _ => {}
        }
        let due = self.random_due_turn();
        self.storage[core].push(PendingIo { action, due });
    }

    fn execute_actions(&mut self, core: usize) {
        let mut actions = std::mem::take(&mut self.actions);
        self.propagated.append(&mut actions.replication_batches);
        self.collect_jobs(core, &mut actions);
        for (to, message) in actions.messages.drain(..) {
            self.path_counts.count_message(&message);
            let Err(message) = self.serve_lent(core, to.index(), message) else { continue };
            let due = self.random_due_turn();
            let link = self.links.entry((core, to.index())).or_default();
            if link.len() >= self.params.ring {
                self.cores[core].requeue_message(to, message);
            } else {
                // Preserve order: a message is never due before its predecessor.
                let due = link.back().map_or(due, |(last, _)| due.max(*last));
                link.push_back((due, message));
            }
        }
        for action in actions.storage.pool.drain(..) {
            self.start_io(core, action);
        }
        actions.disk_ops.drain(..).for_each(|operation| self.start_cold_read(core, operation));
        for range in actions.storage.scrub_reads.drain(..) {
            assert!(self.reads[core].is_none(), "one read is in flight per core");
            self.reads[core] = Some((range, self.turn + self.params.delay_max));
        }
        self.fatal_error = self.fatal_error.take().or(actions.storage.fatal_error.take());
        self.execute_socket_actions(core, &mut actions);
    }
}

fn new_core(params: &SimParams, shared: &Arc<SharedState>, shard: Shard) -> Core {
    let config = CoreConfig {
        id: CoreId(shard.config().index),
        cores: params.cores,
        shard: shard.config().clone(),
        commit: match params.is_durable {
            true if shard.persistence_domain().is_dax() => CommitMode::Immediate,
            true => CommitMode::Reported,
            false => CommitMode::Volatile,
        },
        peer_credit: params.credit,
        // Even seeds use a tiny limit, so that messages are split constantly.
        message_bytes_max: if params.seed.is_multiple_of(2) { 64 } else { MESSAGE_BYTES_MAX },
        seed: params.seed,
        stopwatch: Stopwatch(read_stopwatch),
        call_clock: Stopwatch::STOPPED,
        script_clock: read_script_clock,
        handlers: eagle_node::command::handlers(),
    };
    Core::with_shard(&config, Arc::clone(shared), shard)
}

/// The kind of completion that an operation reports.
fn completion_kind(action: &StorageOp) -> StorageOpKind {
    match action {
        StorageOp::Write { .. } => StorageOpKind::Write,
        StorageOp::Sync => StorageOpKind::Sync,
        StorageOp::Grow(_) | StorageOp::Allocate(_) => StorageOpKind::Grow,
        StorageOp::Punch(_) => StorageOpKind::Punch,
        StorageOp::GrowStage(_) => StorageOpKind::GrowStage,
    }
}

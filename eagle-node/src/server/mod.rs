//! The runtime: all code that deals with glommio, io_uring, sockets, clocks and threads. It starts
//! each core on a pinned thread, turns I/O into events for the cores, and performs their actions.
//!
//! ```text
//!  main thread:    preflight ─▶ pools ─▶ listeners ─▶ a thread a core, pinned (cpus) ─▶ wakes stuck cores (watchdog), waits for the end
//!                                              └─ glommio executor
//!                                                    └─ core loop: core, io_uring, connections, mesh
//!  signals thread: SIGTERM, SIGINT ─▶ main thread ─▶ replicas have all ─▶ all cores drain ─▶ the end (shutdown)
//!  cluster thread: agrees with the other nodes of a cluster (cluster::driver)
//!  snapshot thread: writes snapshots from what the cores send it (datadir::snapshot)
//!   replicas thread: sends the cores' writes to replicas ([`crate::replication::primary`])
//!  tls threads:    encrypt for replicas, and for links to other servers (client::tls_proxy)
//!  admin thread:   HTTP; asks the cores how they are, which they say with their next tick (http)
//! ```
//!
//! Besides shutdown, the main thread applies `CONFIG SET` for process-wide settings (`settings`).
//!
//! Invariants: a core is only accessed by its own thread. The runtime makes no decisions about
//! data, so it needs no simulation.

mod core_thread;
mod http;
pub(crate) mod jobs;
mod offload_pool;
pub mod preflight;
mod progress_bar;
mod settings;
mod shutdown;
mod start;
mod watchdog;

use std::{
    io,
    ops::RangeInclusive,
    sync::{
        Arc,
        atomic::Ordering,
        mpsc::{self, Receiver, Sender},
    },
    thread,
    time::Duration,
};

use eagle_pmem::MapMode;
use eagle_shard::shard::ShardConfig;

use self::{
    core_thread::Start,
    http::{Admin, Source},
    jobs::Intake,
    progress_bar::Progress,
    settings::Settings,
    start::Data,
    watchdog::Vigil,
};
pub use crate::os::{
    listener::Address, signal::hold_back as hold_signals_back, start_error::StartError,
};
use crate::{
    client::{Door, Doors},
    cluster::driver::Control,
    config::{self, Config, PoolMode},
    core::{
        CoreConfig,
        durability::commit_gate::CommitMode,
        event::End,
        metrics::timing::Stopwatch,
        rpc::{message::Message, outbox::MESSAGE_BYTES_MAX},
    },
    datadir::{
        pools::{Fresh, Pool, Pools},
        snapshot,
    },
    import::files::Plan,
    origin::{CoreId, monotonic_ns},
    os::{
        allocator,
        clock::Clock,
        cpus::Cpus,
        entropy::entropy,
        host,
        listener::ListenConfig,
        ring_mesh::{self, Alarm, Mesh},
        sigbus, signal,
        supervisor::Supervisor,
    },
    replication::replica::role_file::restore_role,
    runtime::{core_loop::jobs::Sent, handles::Handles, lending, ring},
    shared::{published::Published, shutdown::Ending},
};

/// How often the main thread refreshes the memory usage.
const LOOK: Duration = Duration::from_secs(1);
/// How often it probes how long requests wait for their cores. Not a multiple of the cores' tick,
/// which would always sample them in the same phase.
const PROBE: Duration = Duration::from_millis(270);
/// Maximum number of ordinary requests that a core may have in flight to each other core.
const CREDIT: u32 = 4096;
/// Maximum size of a shard's log. This is address space, not memory, and exceeds a core's share of
/// the memory of any machine.
const SHARD_BYTES_MAX: u64 = 256 << 30;
/// The range of extent sizes in a shard's log. A 64 KiB chunk of a long string fits into any of
/// them. Otherwise a full cache would need adjacent free extents for it.
const EXTENT_BYTES: RangeInclusive<u64> = 128 << 10..=1 << 20;
/// Minimum number of extents in a shard's share of `maxmemory`, because some are open or kept for
/// reuse and do not count.
const EXTENTS_OF_LIMIT: u64 = 256;

/// Serves until a signal or `SHUTDOWN` arrives, and all received requests are answered.
///
/// # Errors
/// The node could not start, or a core failed.
pub fn run(config: Config) -> Result<(), StartError> {
    let (tell, told) = mpsc::channel();
    let teller = tell.clone();
    let on_signal = move |asked: signal::Asked| {
        tracing::warn!("Received {} scheduling shutdown...", asked.name());
        // The receiver is only gone when the process is exiting anyway.
        let _ = teller.send(Notice::Signal);
    };
    signal::watch(on_signal)
        .map_err(|error| StartError::System { what: "start a thread", error })?;
    sigbus::watch().map_err(|error| StartError::System { what: "handle SIGBUS", error })?;
    Node::begin(config, tell, told)?.wait()
}

/// A running node.
#[derive(Debug)]
pub struct Node {
    addresses: Vec<Address>,
    handles: Handles,
    alarm: Alarm,
    tell: Sender<Notice>,
    told: Receiver<Notice>,
    /// The number of cores started, each on its own thread.
    cores: usize,
    /// Metrics and health.
    admin: Option<Admin>,
    /// The locks on the pools, held until exit.
    pools: Option<Pools>,
    /// Readiness has been announced.
    told_ready: bool,
    supervisor: Supervisor,
    vigil: Vigil,
    intake: Intake,
    progress: Progress,
}

/// A message to the main thread.
#[derive(Debug)]
enum Notice {
    /// A signal requests a shutdown.
    Signal,
    /// A client requests a shutdown, or aborts one.
    End(End),
    /// A core submits a job.
    BackgroundJob(Sent),
    /// A core is serving, on this thread.
    Serving(CoreId, libc::pid_t),
    /// A core has loaded its data.
    Loaded,
    /// A core has exited, or could not start.
    Ended(Result<(), StartError>),
}

impl Node {
    /// Starts a node without handling signals. Port 0 means any free port.
    ///
    /// # Errors
    /// The node could not start.
    pub fn start(config: Config) -> Result<Self, StartError> {
        let (tell, told) = mpsc::channel();
        Self::begin(config, tell, told)
    }

    /// The addresses on which it listened at startup.
    #[must_use]
    pub fn addresses(&self) -> &[Address] {
        &self.addresses
    }

    /// Returns a function that requests a shutdown from any thread.
    pub fn ask_end(&self) -> impl Fn() + Send + use<> {
        let tell = self.tell.clone();
        move || {
            // The receiver is only gone once the node has stopped.
            let _ = tell.send(Notice::End(End::Orderly));
        }
    }

    fn begin(
        mut config: Config,
        tell: Sender<Notice>,
        told: Receiver<Notice>,
    ) -> Result<Self, StartError> {
        allocator::keep_buffers(host::memory_for(config.maxmemory));
        signal::allow_interrupts()
            .map_err(|error| StartError::System { what: "handle SIGURG", error })?;
        let supervisor = Supervisor::find(config.supervised);
        start::enter_directory(&mut config)?;
        let admin = Admin::start(&mut config)?;
        if !config.aclfile.is_empty() {
            config = config::users::load(&config).map_err(StartError::Users)?;
        }
        let cpus = Cpus::of_this_process()?;
        let mut folders = Pools::take(&config)?;
        restore_role(&mut config).map_err(StartError::Pools)?;
        let rest = folders.as_mut().and_then(|folders| folders.rest.take());
        start::decide_size(&mut config, folders.as_ref(), &cpus)?;
        let cores = config.shards;
        let listening = start::listen(&config)?;
        let meshes = ring_mesh::mesh(cores)
            .map_err(|error| StartError::System { what: "make an eventfd", error })?;
        let (ending, clock) = (Arc::new(Ending::default()), Clock::start());
        let now = clock.now();
        let Data { fresh, pools, plan, loading } =
            start::open_pools(&config, &mut folders, &cpus, now)?;
        log_pools(&config);
        let shared = start::share(config, folders.as_ref(), loading, &supervisor, now)?;
        let positions = start::record_positions(&shared, folders.as_ref(), &pools)?;
        let alarm = meshes[0].alarm();
        let bell = alarm.clone();
        let (doors, cores_doors) = Doors::new(cores, Box::new(move || bell.ring()));
        let doors = Arc::new(doors);
        let ends = (&ending, &alarm);
        let control = Control::start(&shared, &doors, positions, clock, ends)?.map(Arc::new);
        let no_thread = |error| StartError::System { what: "start a thread", error };
        let bell = alarm.clone();
        let replicas = start::replicas(&shared, move || bell.ring(), rest).map_err(no_thread)?;
        let snapshots = snapshot::start(cores, shared.clone(), alarm.clone(), replicas.clone())
            .map_err(no_thread)?;
        let follower = start::follower(&doors, &shared, &replicas, &ending).map_err(no_thread)?;
        let mover =
            start::mover(&doors, &shared, &replicas, control.as_ref()).map_err(no_thread)?;
        let addresses = listening.addresses();
        let listening = Arc::new(Published::new(Arc::new(listening)));
        let handles = Handles { shared, listening, clock, cores, ending, snapshots, replicas };
        let mut node = Self {
            addresses,
            handles,
            alarm,
            tell,
            told,
            cores: 0,
            admin,
            pools: folders,
            told_ready: false,
            supervisor,
            vigil: Vigil::new(),
            intake: Intake::new(doors, follower, control, mover),
            progress: Progress::default(),
        };
        if let Some(admin) = &node.admin {
            admin.know(Source::new(&node.handles));
        }
        node.start_cores(&cpus, fresh, meshes, pools, cores_doors)?;
        node.load(plan)?;
        node.tell_ready();
        Ok(node)
    }

    /// Starts all cores, and waits until they serve.
    fn start_cores(
        &mut self,
        cpus: &Cpus,
        fresh: Fresh,
        meshes: Vec<Mesh<Box<Message>>>,
        pools: Vec<Option<Pool>>,
        doors: Vec<Door>,
    ) -> Result<(), StartError> {
        let cores = u16::try_from(meshes.len()).expect("as many as are configured");
        let ends =
            meshes.into_iter().zip(lending::ends((0..cores).map(|id| cpus.node_of_core(id))));
        for (((core, (mesh, lending)), pool), door) in (0..cores).zip(ends).zip(pools).zip(doors) {
            let start = Start {
                config: core_config(
                    CoreId(core),
                    &self.handles.shared.config().1,
                    fresh,
                    pool.as_ref(),
                ),
                handles: self.handles.clone(),
                mesh,
                lending,
                cpus: cpus.clone(),
                pool,
                inquiry: self.admin.as_ref().map(Admin::inquiry),
                outlet: self.intake.control.as_ref().map(|control| control.outlet()),
                door,
            };
            self.spawn(start)
                .map_err(|error| StartError::System { what: "start a thread", error })?;
            self.cores += 1;
        }
        self.until_serving()
    }

    /// Starts the import, if there is one, and replication from the configured primary.
    fn load(&self, plan: Option<Plan>) -> Result<(), StartError> {
        host::refresh(&self.handles.shared);
        // Nothing is loaded yet, so this is the program's own memory.
        let program_bytes = self.handles.shared.rss_bytes.load(Ordering::Relaxed)
            + self.cores as u64 * ring::INPUT_BYTES;
        self.handles.shared.program_bytes.store(program_bytes, Ordering::Relaxed);
        if let Some(plan) = plan {
            self.import(plan)?;
        }
        let of = self.handles.shared.config().1.replica.of.clone();
        if let Some(control) = &self.intake.control {
            control.lead_follower(self.intake.follower.clone());
        } else if !of.is_empty() {
            self.intake.follower.follow(&of).map_err(StartError::Import)?;
        }
        Ok(())
    }

    /// Announces that the node is ready, once it is.
    fn tell_ready(&mut self) {
        let loading = &self.handles.shared.loading;
        if self.told_ready || loading.is_on() {
            return;
        }
        self.told_ready = true;
        if loading.started_unix_ms() > 0 {
            let took_ms = loading.took_ms();
            tracing::info!("DB loaded from disk: {}.{:03} seconds", took_ms / 1000, took_ms % 1000);
        }
        for address in &self.addresses {
            tracing::info!("Ready to accept connections {address}");
        }
        self.supervisor.ready();
    }

    /// Starts importing another server's files.
    fn import(&self, plan: Plan) -> Result<(), StartError> {
        let (doors, shared, tell) =
            (self.intake.doors.clone(), self.handles.shared.clone(), self.tell.clone());
        let work = move || {
            let notice = match plan.run(&doors, &shared) {
                Err(why) if !doors.are_shut() => Notice::Ended(Err(StartError::Import(why))),
                _ => Notice::Loaded,
            };
            // The receiver is only gone when the process is exiting anyway.
            let _ = tell.send(notice);
        };
        let spawned = thread::Builder::new().name("import".to_owned()).spawn(work);
        spawned.map(drop).map_err(|error| StartError::System { what: "start a thread", error })
    }

    /// Reports progress while loading.
    fn tell_progress(&mut self) {
        let bytes = self.handles.shared.loading.bytes();
        if self.progress.show(self.handles.shared.loading.is_on(), bytes) {
            return;
        }
        if self.handles.shared.loading.is_on() && bytes.bytes_total > 0 {
            let percent = 100.0 * bytes.bytes_done as f64 / bytes.bytes_total as f64;
            let far = format!("Loading: {percent:.1} % of {} MB", bytes.bytes_total >> 20);
            tracing::info!("{far}");
            self.supervisor.status(&far);
        }
    }

    /// Starts a core's thread. It is never joined: its last message reports its exit, and its
    /// memory is freed with the process.
    fn spawn(&self, start: Start) -> io::Result<()> {
        let tell = self.tell.clone();
        let name = format!("core-{}", start.config.id.0);
        let thread = thread::Builder::new().name(name).spawn(move || {
            let (result, core) = match start.serve(&tell) {
                Ok(core) => (Ok(()), Some(core)),
                Err(error) => (Err(error), None),
            };
            // The receiver is only gone when the process is exiting anyway.
            let _ = tell.send(Notice::Ended(result));
            drop(core);
        });
        thread.map(drop)
    }

    /// Waits until all cores serve. If one cannot, the others stop as well.
    fn until_serving(&mut self) -> Result<(), StartError> {
        let mut serving = 0;
        while serving < self.cores {
            match self.told.recv().expect("this thread has a sender") {
                Notice::Serving(core, thread) => {
                    self.vigil.add(core, thread);
                    serving += 1;
                }
                Notice::Loaded => {}
                Notice::Ended(Err(error)) => {
                    self.handles.ending.draining.store(true, Ordering::Release);
                    self.handles.ending.drained.store(usize::MAX, Ordering::Release);
                    self.alarm.ring();
                    return Err(error);
                }
                Notice::End(_) | Notice::Signal => self.ask_end()(),
                Notice::BackgroundJob(sent) => self.run(sent),
                Notice::Ended(Ok(())) => unreachable!("no core exits before shutdown"),
            }
        }
        Ok(())
    }

    fn run(&self, sent: Sent) {
        let settings = Settings { handles: &self.handles, alarm: &self.alarm };
        sent.run(&settings, &self.intake);
    }
}

fn core_config(id: CoreId, config: &Config, fresh: Fresh, pool: Option<&Pool>) -> CoreConfig {
    let superblock = pool.map(|pool| pool.file.superblock());
    let capacity_max = match config.pool_size_max {
        0 => SHARD_BYTES_MAX,
        bytes => SHARD_BYTES_MAX.min(bytes / u64::from(config.shards)),
    };
    let shard = ShardConfig {
        index: id.0,
        count: config.shards,
        slot_map: superblock.map_or(fresh.slot_map, |superblock| superblock.slot_map),
        seed: superblock.map_or(fresh.hash_seed, |superblock| superblock.hash_seed),
        databases: config.databases,
        extent_size: superblock.map_or(fresh.extent_bytes, |superblock| superblock.extent_bytes),
        capacity_max,
        in_place: pool.is_none(),
        string_len_max: usize::try_from(config.proto_max_bulk_len).unwrap_or(usize::MAX),
        huge_pages: !config.disable_thp,
        growth_bytes_min: eagle_pmem::GROWTH_BYTES_MIN,
        packed: config.packed(),
        sparse_bytes_max: config.hll_sparse_max_bytes as usize,
        pool_id: superblock.map_or(fresh.pool_id, |superblock| superblock.pool_id),
        map: match config.pool {
            PoolMode::Dax => MapMode::Dax,
            PoolMode::File => MapMode::File,
            PoolMode::Auto | PoolMode::None => MapMode::Auto,
        },
    };
    CoreConfig {
        id,
        cores: config.shards,
        shard,
        commit: if pool.is_some() { CommitMode::Reported } else { CommitMode::Immediate },
        credit: CREDIT,
        message_bytes_max: MESSAGE_BYTES_MAX,
        seed: entropy(),
        watch: Stopwatch(monotonic_ns),
        call_clock: Stopwatch(monotonic_ns),
        script_clock: monotonic_ns,
        runs: crate::command::runs(),
    }
}

/// Logs the persistence settings.
fn log_pools(config: &Config) {
    match config.pool {
        PoolMode::None => tracing::info!("Pools: none. Data is in memory only"),
        _ => tracing::info!("Pools: {} shards, sync {}", config.shards, config.sync().name()),
    }
}

/// The extent size, which is smaller under a low memory limit. A limit set later does not change
/// it.
fn extent_bytes(maxmemory: u64, shards: u16) -> usize {
    let fit =
        if maxmemory == 0 { u64::MAX } else { maxmemory / u64::from(shards) / EXTENTS_OF_LIMIT };
    let fit = fit.clamp(*EXTENT_BYTES.start(), *EXTENT_BYTES.end());
    1 << fit.ilog2()
}

impl<'a> From<&'a Config> for ListenConfig<'a> {
    fn from(config: &'a Config) -> Self {
        Self {
            bind: &config.bind,
            port: (config.port != 0).then_some(config.port),
            tls_port: (config.tls.port != 0).then_some(config.tls.port),
            unix: &config.unixsocket,
            unix_mode: config.unixsocketperm,
            backlog: config.tcp_backlog,
            keepalive_s: config.tcp_keepalive_s,
            shard_ports: config.cluster.shard_ports,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extents_are_small_where_memory_is() {
        // 1/256 of a shard's share, as a power of two between 128 KiB and 1 MiB. The largest
        // without a limit.
        let sizes = [
            (0, 1),
            (1 << 30, 1),
            (1 << 30, 2),
            (300 << 20, 4),
            (64 << 20, 1),
            (1 << 20, 2),
            (1, 1),
        ];
        let sizes = sizes.map(|(maxmemory, shards)| extent_bytes(maxmemory, shards) >> 10);
        assert_eq!(sizes, [1024, 1024, 1024, 256, 256, 128, 128]);
    }
}

//! The server process: starts a node's threads, runs its main thread, and shuts it down.
//!
//! ```text
//!   preflight ─▶ lock the directory ─▶ listen ─▶ open pools ─▶ service threads ─▶ cores ─▶ ready
//!   SIGTERM, SIGINT or SHUTDOWN ─▶ replicas catch up ─▶ cores drain their clients ─▶ exit
//! ```
//!
//! | module | contents |
//! | --- | --- |
//! | [`preflight`] | checks of the kernel and of resource limits |
//! | `resource_plan` | the I/O backend and the number of shards that fit those limits |
//! | `start` | the directory, listeners, pools and shared state, before the cores start |
//! | `launch` | `daemonize`, `pidfile` and `unixsocketgroup` |
//! | `core_thread` | a core's pinned thread, which runs the event loop of `crate::runtime` |
//! | `jobs`, `job_error` | background jobs that the cores submit, and their errors |
//! | `offload_pool` | the threads that run offloaded commands |
//! | `settings` | `CONFIG SET` for process-wide settings |
//! | `upgrade` | `UPGRADE FINALIZE` |
//! | `http` | the admin port: metrics and health checks |
//! | `watchdog` | detects and wakes stuck cores |
//! | `progress_bar` | loading progress on a terminal |
//! | `pool_repair` | restarts the server after a disk error, once the disk works again |
//! | `restart` | replaces the process where only a start helps |
//! | `main_loop`, `shutdown` | the main thread's loop, and the steps of a shutdown |
//!
//! A *core* is a pinned thread that serves one shard and its own clients, and a *pool* is a shard's
//! log file. The *mesh* carries messages between cores. With a *lender*, a thread runs a sleeping
//! core itself instead of waking it. *Loopback* listeners let the other threads connect to the
//! cores as clients. `shared.config()` returns a version number and the configuration.

mod core_thread;
mod following;
mod http;
mod job_error;
pub(crate) mod jobs;
pub(crate) mod launch;
mod main_loop;
mod offload_pool;
mod pool_repair;
pub mod preflight;
mod progress_bar;
pub(crate) mod resource_plan;
pub(crate) mod restart;
mod settings;
mod shutdown;
mod start;
mod upgrade;
mod watchdog;

use std::{
    io,
    sync::{
        Arc,
        atomic::Ordering,
        mpsc::{self, Receiver, Sender},
    },
    thread,
    time::Duration,
};

use eagle_pmem::{MapMode, test_hooks::sizes};
use eagle_shard::shard::ShardConfig;

use self::{
    core_thread::CoreThreadArgs,
    http::{AdminServer, StatsSource},
    jobs::JobContext,
    pool_repair::PoolRepair,
    progress_bar::LoadProgressBar,
    settings::ProcessSettings,
    start::StartupData,
    watchdog::CoreWatchdog,
};
use crate::{
    backup::BackupService,
    client::{LoopbackListener, LoopbackListeners},
    cluster::driver::ClusterHandle,
    config::{Config, PoolMode},
    core::{
        CoreConfig,
        event::ShutdownRequest,
        metrics::timing::Stopwatch,
        rpc::{message::PeerMessage, outbox::MESSAGE_BYTES_MAX},
    },
    datadir::{
        contents::StartupPlan,
        index_definitions,
        pool_names::PoolName,
        pools::{NewPoolParams, Pool, PoolSet},
        set_aside,
        snapshot::{self, SnapshotSender},
        status::StatusRecorder,
    },
    discovery::DiscoveryServer,
    engine::durability::commit_gate::CommitMode,
    last_run::RunEnd,
    log::pluralize,
    origin::CoreId,
    os::{
        address_space::SHARD_BYTES_MAX,
        allocator,
        clock::{NodeClock, monotonic_ns},
        cpus::CpuPlacement,
        entropy::entropy,
        host,
        listener::ListenConfig,
        ring_mesh::{self, CoreMesh, CoreWaker},
        signal,
        supervisor::ServiceNotifier,
        threads::spawn_named,
    },
    replication::{
        primary::{ReplSender, SavedBacklog},
        replica::resume_file::ResumeFile,
    },
    runtime::{core_loop::jobs::SubmittedJob, handles::NodeHandles, lending, ring},
    shared::{
        SharedState,
        published::RcuCell,
        shutdown::{RestartReason, ShutdownState},
        status::events::EventKind,
    },
};

pub use crate::os::{
    listener::ListenAddress, signal::block_shutdown_signals, start_error::StartError,
};
/// How often the main thread refreshes the memory usage.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// How often it probes how long requests wait for their cores. Not a multiple of the cores' tick,
/// which would always sample them in the same phase.
const PROBE_INTERVAL: Duration = Duration::from_millis(270);
/// The size of the smallest extent (the unit of allocation) in a shard's log. A 64 KiB chunk of a
/// long string fits into it. Otherwise a full cache would need adjacent free extents for a chunk.
const EXTENT_BYTES_MIN: u64 = 128 << 10;
/// The usual number of extents in a shard's share of `maxmemory`, because some are open or kept for
/// reuse and do not count.
const EXTENTS_PER_LIMIT_MIN: u64 = 256;

/// Serves until a signal or `SHUTDOWN` arrives, and all received requests are answered.
///
/// # Errors
/// The node could not start, or a core failed.
pub fn run(config: Config) -> Result<(), StartError> {
    let (sender, receiver) = mpsc::channel();
    let signal_sender = sender.clone();
    let on_signal = move |signal: signal::ShutdownSignal| {
        tracing::warn!("Received {} scheduling shutdown...", signal.name());
        // The receiver is only gone when the process is exiting anyway.
        let _ = signal_sender.send(MainEvent::Signal);
    };
    signal::spawn_signal_thread(on_signal)
        .map_err(|error| StartError::System { operation: "start a thread", error })?;
    let initial = config.clone();
    match ServerNode::start(config, sender, receiver) {
        // Other cores may still use their pools, so only a new process can set them aside.
        Err(StartError::Damaged(message)) if restart::may_heal(&initial) => {
            Err(restart::restart_starting(RestartReason::Damage(message), &initial))
        }
        started => started?.wait(),
    }
}

/// A running node.
#[derive(Debug)]
struct ServerNode {
    addresses: Vec<ListenAddress>,
    handles: NodeHandles,
    waker: CoreWaker,
    sender: Sender<MainEvent>,
    receiver: Receiver<MainEvent>,
    /// The number of cores started, each on its own thread.
    cores: usize,
    /// Metrics and health.
    admin: Option<AdminServer>,
    /// Does the disk I/O for those, and records the start and the stop.
    status_recorder: Option<StatusRecorder>,
    /// `sentinel-port` and `primary-port`.
    discovery: Option<DiscoveryServer>,
    backup: Option<BackupService>,
    /// The locks on the pools (the shards' log files), held until exit.
    pools: Option<PoolSet>,
    /// Readiness has been announced.
    has_announced_ready: bool,
    supervisor: ServiceNotifier,
    watchdog: CoreWatchdog,
    pool_repair: PoolRepair,
    job_context: JobContext,
    progress: LoadProgressBar,
}

/// A message to the main thread.
#[derive(Debug)]
enum MainEvent {
    /// A signal requests a shutdown.
    Signal,
    /// A client requests a shutdown, or aborts one.
    Shutdown(ShutdownRequest),
    /// A core submits a job.
    BackgroundJob(SubmittedJob),
    /// A core is serving, on this thread.
    Serving(CoreId, libc::pid_t),
    /// A core has loaded its data.
    Loaded,
    /// A core has exited, or could not start.
    CoreExited(Result<(), StartError>),
}

/// The startup error for data that cannot be loaded from a file or from a primary.
fn import_error(error: impl std::fmt::Display) -> StartError {
    StartError::Import(error.to_string())
}

/// Applies the process-wide settings that precede everything else.
fn prepare_process(config: &Config) -> Result<(), StartError> {
    BackupService::check_settings(config)?;
    allocator::tune_malloc(host::usable_memory(config.maxmemory), config.tiering);
    crate::script::REPORTED_VERSION.get_or_init(|| config.redis_version.clone());
    signal::allow_interrupts()
        .map_err(|error| StartError::System { operation: "handle SIGURG", error })
}

/// Starts the threads for replication, snapshots, role changes and slot migration.
fn start_services(
    shared: &Arc<SharedState>,
    loopback: Arc<LoopbackListeners>,
    cluster: Option<Arc<ClusterHandle>>,
    shutdown: &Arc<ShutdownState>,
    clock: NodeClock,
    waker: &CoreWaker,
    (saved_backlog, resume_file): (Option<SavedBacklog>, Option<ResumeFile>),
) -> io::Result<(ReplSender, SnapshotSender, JobContext)> {
    let (cores, core_waker) = (shared.config().1.shards, waker.clone());
    let replicas =
        start::start_replication(shared, move |core| core_waker.signal(core), saved_backlog)?;
    let snapshots = snapshot::start(cores, shared.clone(), waker.clone(), replicas.clone())?;
    let replica_controller = start::start_replica_controller(
        &loopback,
        shared,
        &replicas,
        shutdown,
        clock,
        resume_file,
    )?;
    let migrator = start::start_migrator(&loopback, shared, &replicas, cluster.as_ref())?;
    Ok((replicas, snapshots, JobContext::new(loopback, replica_controller, cluster, migrator)))
}

impl ServerNode {
    /// Starts a node. In a cluster, the position recorder saves how far the pools are written, to
    /// detect a stale copy at the next start.
    fn start(
        mut config: Config,
        sender: Sender<MainEvent>,
        receiver: Receiver<MainEvent>,
    ) -> Result<Self, StartError> {
        prepare_process(&config)?;
        let supervisor = restart::attach_supervisor(&config);
        start::enter_directory(&mut config)?;
        let admin = AdminServer::start(&mut config)?;
        let mut config = start::load_users(config)?;
        let mut cpus = CpuPlacement::of_this_process(&config);
        let mut pool_set = start::lock_pools(&config, &receiver)?;
        start::restore_role_and_data(&mut config, &receiver)?;
        let io_backend = start::plan_resources(&mut config, pool_set.as_ref(), &mut cpus)?;
        let (cores, listeners) = (config.shards, start::listen(&config)?);
        let meshes = ring_mesh::mesh(cores)
            .map_err(|error| StartError::System { operation: "make an eventfd", error })?;
        let (shutdown, clock) = (Arc::new(ShutdownState::default()), NodeClock::start());
        let now = clock.now();
        let StartupData { params: pool_params, pools, plan, state } =
            start::open_pools(&config, &mut pool_set, &cpus, now)?;
        let host = (&supervisor, io_backend, &cpus);
        let shared = start::create_shared(config, pool_set.as_ref(), state, host, now)?;
        let recorder = start::start_position_recorder(&shared, pool_set.as_ref(), &pools)?;
        let (waker, core_waker) = (meshes[0].waker(), meshes[0].waker());
        let (loopback, core_listeners) =
            LoopbackListeners::new(cores, Box::new(move || core_waker.wake_all()));
        let loopback = Arc::new(loopback);
        let handle = ClusterHandle::start(&shared, &loopback, recorder, clock, (&shutdown, &waker));
        let cluster = handle?.map(Arc::new);

        let resume_file = pool_set.as_ref().and_then(|it| it.open_resume_files(&pools, &shared));
        let saved = (pool_set.as_mut().and_then(|it| it.saved_backlog.take()), resume_file);
        let (replicas, snapshots, job_context) =
            start_services(&shared, loopback, cluster, &shutdown, clock, &waker, saved)
                .map_err(|error| StartError::System { operation: "start a thread", error })?;
        let addresses = listeners.addresses();
        let handles = NodeHandles {
            shared,
            listeners: Arc::new(RcuCell::new(Arc::new(listeners))),
            clock,
            cores,
            io_backend,
            shutdown,
            snapshots,
            replicas,
        };
        let mut node = Self {
            addresses,
            handles,
            waker,
            sender,
            receiver,
            cores: 0,
            admin,
            status_recorder: None,
            discovery: None,
            backup: None,
            pools: pool_set,
            has_announced_ready: false,
            supervisor,
            watchdog: CoreWatchdog::new(),
            pool_repair: PoolRepair::new(&pools),
            job_context,
            progress: LoadProgressBar::default(),
        };
        node.start_cores(&cpus, pool_params, meshes, pools, core_listeners)?;
        node.start_loading(plan)?;
        Ok(node)
    }

    /// Starts all cores, the ports that lead to them and the backup. Waits until the cores serve.
    fn start_cores(
        &mut self,
        cpus: &CpuPlacement,
        pool_params: NewPoolParams,
        meshes: Vec<CoreMesh<Box<PeerMessage>>>,
        pools: Vec<Option<Pool>>,
        loopback: Vec<LoopbackListener>,
    ) -> Result<(), StartError> {
        if let Some(admin) = &self.admin {
            admin.attach_node(StatsSource::new(&self.handles, self.waker.clone()));
        }
        if let Some(pool_set) = &mut self.pools {
            pool_set.names = pools.iter().flatten().map(|pool| PoolName::of(&pool.file)).collect();
        }
        let end = self.pools.as_ref().map(|pools| pools.found.last_run.end);
        let has_crashed = matches!(end, Some(RunEnd::Crashed | RunEnd::PowerLost));
        let started =
            StatusRecorder::start(self.handles.shared.clone(), has_crashed, self.admin.is_some());
        let failed = |error| StartError::System { operation: "start a thread", error };
        self.status_recorder = Some(started.map_err(failed)?);
        let JobContext { loopback: own_cores, cluster, .. } = &self.job_context;
        self.discovery = DiscoveryServer::start(&self.handles, own_cores, cluster.as_ref())?;
        let NodeHandles { shared, replicas, clock, .. } = &self.handles;
        self.backup = BackupService::start(shared, replicas, *clock)?;
        let cores = u16::try_from(meshes.len()).expect("as many as are configured");
        let endpoints = meshes.into_iter().zip(lending::create_lenders(
            (0..cores).map(|id| cpus.numa_node_of_core(id)),
            shared.host.cpus,
        ));
        for (((core, (mesh, lender)), pool), listener) in
            (0..cores).zip(endpoints).zip(pools).zip(loopback)
        {
            let args = CoreThreadArgs {
                config: core_config(
                    CoreId(core),
                    &self.handles.shared.config().1,
                    pool_params,
                    pool.as_ref(),
                ),
                handles: self.handles.clone(),
                mesh,
                lender,
                cpus: cpus.clone(),
                pool,
                stats_reporter: self.admin.as_ref().map(AdminServer::stats_reporter),
                publish_sender: self
                    .job_context
                    .cluster
                    .as_ref()
                    .map(|cluster| cluster.publisher.sender.clone()),
                loopback: listener,
            };
            self.spawn_core(args)
                .map_err(|error| StartError::System { operation: "start a thread", error })?;
            self.cores += 1;
        }
        self.wait_until_serving()
    }

    /// Starts the import, if there is one, and replication from the configured primary.
    fn start_loading(&mut self, plan: StartupPlan) -> Result<(), StartError> {
        host::refresh(&self.handles.shared);
        // Nothing is loaded yet, so this is the program's own memory.
        let program_bytes = self.handles.shared.rss_bytes.load(Ordering::Relaxed)
            + self.cores as u64 * ring::INPUT_TOTAL_BYTES;
        self.handles.shared.program_bytes.store(program_bytes, Ordering::Relaxed);
        for warning in &plan.warnings {
            let shared = &self.handles.shared;
            shared.status.events.record(EventKind::Warning, shared.started_unix_ms, warning);
        }
        set_aside::delete_when_replaced(&self.handles.shared);
        if let Some(plan) = plan.import {
            self.start_import(move |loopback, shared| {
                start::run_import(&plan, loopback, shared).map_err(import_error)
            })?;
        } else if let Some(kind) = plan.unfinished_flush {
            self.start_import(move |loopback, shared| {
                index_definitions::recover_flush(loopback, shared, kind).map_err(import_error)
            })?;
        }
        let primary = self.handles.shared.config().1.replica.primary.clone();
        if let Some(cluster) = &self.job_context.cluster {
            cluster.attach_replica_controller(self.job_context.replica_controller.clone());
        } else if !primary.is_empty() {
            self.job_context.replica_controller.replicate_from(&primary).map_err(import_error)?;
        }
        self.announce_ready();
        Ok(())
    }

    /// Records the run once the pools are loaded, and announces that the node is ready, once it is.
    fn announce_ready(&mut self) {
        let SharedState { loading, epochs, .. } = &*self.handles.shared;
        if let Some(pools) = &mut self.pools
            && loading.finish_record(|| pools.record_set_version(epochs.common_set_version()))
        {
            self.waker.wake_all();
        }
        if self.has_announced_ready || loading.is_loading() {
            return;
        }
        self.has_announced_ready = true;
        if loading.started_unix_ms() > 0 {
            let took_ms = loading.duration_ms();
            tracing::info!("DB loaded from disk: {}.{:03} seconds", took_ms / 1000, took_ms % 1000);
        }
        for address in &self.addresses {
            tracing::info!("Ready to accept connections {address}");
        }
        self.supervisor.notify_ready();
        launch::detach();
    }

    /// Starts the thread that completes the data after the pools are loaded.
    fn start_import<F>(&self, import: F) -> Result<(), StartError>
    where
        F: FnOnce(&LoopbackListeners, &SharedState) -> Result<(), StartError> + Send + 'static,
    {
        let (loopback, shared, sender) =
            (self.job_context.loopback.clone(), self.handles.shared.clone(), self.sender.clone());
        let work = move || {
            let event = match import(&loopback, &shared) {
                Err(reason) if !loopback.is_closed() => MainEvent::CoreExited(Err(reason)),
                _ => MainEvent::Loaded,
            };
            // The receiver is only gone when the process is exiting anyway.
            let _ = sender.send(event);
        };
        let spawned = spawn_named("import", work);
        spawned.map(drop).map_err(|error| StartError::System { operation: "start a thread", error })
    }

    /// Reports progress while loading.
    fn report_progress(&mut self) {
        launch::detach_if_overdue();
        let bytes = self.handles.shared.loading.bytes();
        if self.progress.show(self.handles.shared.loading.is_loading(), bytes) {
            return;
        }
        if self.handles.shared.loading.is_loading() && bytes.bytes_total > 0 {
            let percent = 100.0 * bytes.bytes_done as f64 / bytes.bytes_total as f64;
            let status = format!("Loading: {percent:.1} % of {} MB", bytes.bytes_total >> 20);
            tracing::info!("{status}");
            self.supervisor.notify_status(&status);
        }
    }

    /// Starts a core's thread. It is never joined: its last message reports its exit, and its
    /// memory is freed with the process.
    fn spawn_core(&self, args: CoreThreadArgs) -> io::Result<()> {
        let sender = self.sender.clone();
        let name = format!("core-{}", args.config.id.0);
        let thread = thread::Builder::new().name(name).spawn(move || {
            let (result, core) = match args.serve(&sender) {
                Ok(core) => (Ok(()), Some(core)),
                Err(error) => (Err(error), None),
            };
            // The receiver is only gone when the process is exiting anyway.
            let _ = sender.send(MainEvent::CoreExited(result));
            drop(core);
        });
        thread.map(drop)
    }

    /// Waits until all cores serve. If one cannot, the others stop as well.
    fn wait_until_serving(&mut self) -> Result<(), StartError> {
        let (mut serving, mut postponed) = (0, Vec::new());
        while serving < self.cores {
            match self.receiver.recv().expect("this thread has a sender") {
                MainEvent::Serving(core, thread) => {
                    self.watchdog.add(core, thread);
                    serving += 1;
                }
                MainEvent::Loaded => {}
                MainEvent::CoreExited(Err(error)) => {
                    self.handles.shutdown.draining.store(true, Ordering::Release);
                    // No core waits for the others, although they still count themselves.
                    self.handles.shutdown.drained_cores.fetch_add(self.cores, Ordering::AcqRel);
                    self.waker.wake_all();
                    return Err(error);
                }
                event @ (MainEvent::Shutdown(_) | MainEvent::Signal) => postponed.push(event),
                MainEvent::BackgroundJob(job) => self.run_job(job),
                MainEvent::CoreExited(Ok(())) => unreachable!("no core exits before shutdown"),
            }
        }
        postponed.into_iter().for_each(|event| drop(self.sender.send(event)));
        Ok(())
    }

    fn run_job(&self, job: SubmittedJob) {
        let settings = ProcessSettings { handles: &self.handles, waker: &self.waker };
        job.run(&settings, &self.job_context);
    }
}

fn core_config(
    id: CoreId,
    config: &Config,
    pool_params: NewPoolParams,
    pool: Option<&Pool>,
) -> CoreConfig {
    // An existing pool's header (its superblock) overrides the parameters for new pools.
    let superblock = pool.map(|pool| pool.file.superblock());
    let shard = ShardConfig {
        index: id.0,
        shard_count: config.shards,
        slot_map: superblock.map_or(pool_params.slot_map, |superblock| superblock.slot_map),
        seed: superblock.map_or(pool_params.hash_seed, |superblock| superblock.hash_seed),
        databases: config.databases,
        extent_size: superblock
            .map_or(pool_params.extent_bytes, |superblock| superblock.extent_bytes),
        capacity_max: config.shard_bytes_max.unwrap_or(SHARD_BYTES_MAX),
        is_memory_only: pool.is_none(),
        string_len_max: usize::try_from(config.proto_max_bulk_len).unwrap_or(usize::MAX),
        huge_pages: !config.disable_thp,
        growth_bytes_min: eagle_pmem::GROWTH_BYTES_MIN,
        packed_limits: config.packed_limits(),
        hll_sparse_bytes_max: config.hll_sparse_max_bytes as usize,
        pool_id: superblock.map_or(pool_params.pool_id, |superblock| superblock.pool_id),
        map_mode: match config.pool {
            PoolMode::Dax => MapMode::Dax,
            PoolMode::DaxEmulated => MapMode::EmulatedDax,
            PoolMode::File => MapMode::File,
            PoolMode::Auto | PoolMode::None => MapMode::Auto,
        },
        ..ShardConfig::default()
    };
    CoreConfig {
        id,
        cores: config.shards,
        shard,
        // With a pool, replies wait until the event loop reports that the writes are done.
        commit: if pool.is_some() { CommitMode::Reported } else { CommitMode::Volatile },
        peer_credit: sizes::IN_FLIGHT_REQUESTS_MAX.get() as u32,
        message_bytes_max: MESSAGE_BYTES_MAX,
        seed: entropy(),
        stopwatch: Stopwatch(monotonic_ns),
        call_clock: Stopwatch(monotonic_ns),
        script_clock: monotonic_ns,
        handlers: crate::command::handlers(),
    }
}

/// Logs the persistence settings.
fn log_pools(config: &Config) {
    match config.pool {
        PoolMode::None => tracing::info!("Pools: none. Data is in memory only"),
        _ => tracing::info!(
            "Pools: {}, sync {}",
            pluralize(config.shards, "shard"),
            config.sync().name()
        ),
    }
    if config.declines_persistence && config.pool != PoolMode::None {
        tracing::warn!(
            "Despite 'save \"\"' and 'appendonly no', all data is written to the pools, because \
             the folder has some or the configuration needs them"
        );
    }
}

/// The extent size, which is smaller under a low memory limit. A limit set later does not change
/// it.
fn extent_bytes(maxmemory: u64, shards: u16) -> usize {
    // The smallest extent is half empty with one chunk of a long string. Only tiny shares use it.
    const TINY_SHARE_BYTES: u64 = 16 << 20;
    let share = if maxmemory == 0 { u64::MAX } else { maxmemory / u64::from(shards) };
    let least = EXTENT_BYTES_MIN * if share < TINY_SHARE_BYTES { 1 } else { 2 };
    1 << (share / EXTENTS_PER_LIMIT_MIN).clamp(least, sizes::EXTENT_BYTES.get() as u64).ilog2()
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
            shard_ports: config.cluster.first_shard_port,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extents_shrink_with_the_memory_limit() {
        // 1/256 of a shard's share, as a power of two between 128 KiB and 1 MiB. The largest
        // without a limit.
        let sizes = [
            (0, 1),
            (1 << 30, 1),
            (1 << 30, 2),
            (300 << 20, 4),
            (64 << 20, 1),
            (100 << 20, 4),
            (1 << 20, 2),
            (1, 1),
        ];
        let sizes = sizes.map(|(maxmemory, shards)| extent_bytes(maxmemory, shards) >> 10);
        assert_eq!(sizes, [1024, 1024, 1024, 256, 256, 256, 128, 128]);
    }
}

//! Setup before a node's cores start: its directory, its numbers of shards and clients, its
//! listeners, its pools (the shards' log files), and the cores' shared state.
//!
//! A *core* is a thread that serves one shard. *Loopback* listeners let other threads connect to
//! the cores as clients. `Config::set_auto_value` sets a directive without affecting `CONFIG
//! REWRITE`.

use std::{
    io,
    path::Path,
    sync::{Arc, mpsc::Receiver},
    thread,
    time::{Duration, Instant},
};

use eagle_pmem::{SlotMap, test_hooks::sizes};

use super::{
    MainEvent, core_config, extent_bytes, import_error, launch, log_pools, preflight,
    resource_plan::{DefaultShards, ResourcePlan, WantedShards},
    restart,
};
use crate::{
    backup::startup,
    client::{LoopbackListeners, tls_proxy},
    cluster::{
        driver::{
            ClusterHandle, has_damaged_state, has_in_sync_peer, seed_survey::has_in_sync_seed,
        },
        failover::{boot_file, position_file::PositionRecorder},
        migration::SlotMigrator,
        restored::RestoredNode,
    },
    config::{self, Config, PoolMode},
    core::jobs::ClusterChange,
    datadir::{
        contents::{self, StartupPlan},
        functions, index_definitions,
        pools::{NewPoolParams, Pool, PoolSet, on_file},
        scrub_file,
        set_aside::{self, PoolReplacement},
        snapshot,
    },
    file_ops,
    import::{error::ImportError, files::ImportPlan, sync_files::remove_sync_snapshot},
    log::pluralize,
    origin::{CoreId, TurnTime},
    os::{
        address_space,
        clock::NodeClock,
        cpus::{self, CpuPlacement},
        entropy::entropy,
        host::{self, oom},
        listen_addresses::ListenerSet,
        listener::ListenConfig,
        start_error::StartError,
        supervisor::ServiceNotifier,
        threads::spawn_named,
        tls::loaded::{self, LoadedTls},
    },
    release::{FeatureVersion, state::FeatureState},
    replication::{
        primary::{self, ReplEvent},
        replica::{
            ReplicaController, WritePause, relay::RelayFn, resume_file::ResumeFile,
            role_file::restore_role,
        },
    },
    runtime::ring::IoBackend,
    shared::{
        HostInfo, SharedState,
        cluster::pool_positions::PoolPositions,
        colocation::KeyColocation,
        epochs::EpochTracker,
        heartbeat::CoreHeartbeats,
        loading::LoadingProgress,
        replication::{data_set::DataSetState, replicas::ReplicaRegistry},
        shutdown::{RestartReason, ShutdownState},
        status::missing_keys,
        sync_positions::SyncPositions,
    },
};

/// How long `restore-if-empty` may take before a signal interrupts it.
const RESTORE_GRACE: Duration = Duration::from_secs(3);

/// Enters the node's directory, and sets the OOM score.
pub(super) fn enter_directory(config: &mut Config) -> Result<(), StartError> {
    preflight::drop_unwanted_pools(config);
    config.launch.is_restart = restart::reason().is_some();
    preflight::enter_directory(config)?;
    if let Ok(path) = std::env::current_dir() {
        config.working_dir = path.display().to_string();
        config.launch.data_dir =
            (config.pool != PoolMode::None).then(|| config.working_dir.clone());
    }
    if let Err(error) = oom::adjust(config) {
        tracing::warn!("Unable to write oom_score_adj: {error}");
    }
    Ok(())
}

/// Adds the users of the ACL file, if there is one, or those from before a restart.
pub(super) fn load_users(mut config: Config) -> Result<Config, StartError> {
    if !config.aclfile.is_empty() {
        config = config::users::load(&config).map_err(StartError::Users)?;
    }
    restart::restore_users(&mut config)?;
    Ok(config)
}

/// Locks the pools. First sets them aside if the server has restarted to replace them.
pub(super) fn lock_pools(
    config: &Config,
    events: &Receiver<MainEvent>,
) -> Result<Option<PoolSet>, StartError> {
    let replacement = match restart::reason() {
        Some(RestartReason::Damage(_)) if has_in_sync_peer(Path::new(&config.cluster.file)) => {
            Some(PoolReplacement::FullSync)
        }
        Some(RestartReason::Damage(_)) if may_join_anew(config, events)? => {
            set_aside::move_member(config)?;
            None
        }
        Some(RestartReason::Damage(message)) => return Err(StartError::Damaged(message.clone())),
        Some(RestartReason::Restore) => Some(PoolReplacement::Restore),
        Some(RestartReason::Transaction | RestartReason::Storage) | None => None,
    };
    set_aside::move_pools(config, replacement)?;
    let pool_set = PoolSet::lock_dirs(config)?;
    if let Some(pools) = pool_set.as_ref().filter(|pools| pools.is_empty() || config.accept_damage)
    {
        on_file(&pools.dir().join(missing_keys::FILE_NAME), file_ops::unlink)?;
    }
    Ok(pool_set)
}

/// Whether a member has a damaged state file, and its failover group works without it. The others
/// may be starting too, so it waits for a while, unless a signal arrives.
fn may_join_anew(config: &Config, events: &Receiver<MainEvent>) -> Result<bool, StartError> {
    const ATTEMPTS: usize = 60;
    if config.cluster.is_failover_group()
        && !config.cluster.seed_nodes.is_empty()
        && has_damaged_state(Path::new(&config.cluster.file))
    {
        tracing::warn!("This node joins its group as a new one, if another node is in sync");
        for _ in 0..ATTEMPTS {
            if has_in_sync_seed(config)? {
                return Ok(true);
            }
            if events.recv_timeout(Duration::from_secs(1)).is_ok() {
                break;
            }
        }
    }
    Ok(false)
}

/// Applies a role that `REPLICAOF` or `FAILOVER` set in an earlier run. Then carries out
/// `restore-if-empty`, which a signal interrupts.
pub(super) fn restore_role_and_data(
    config: &mut Config,
    events: &Receiver<MainEvent>,
) -> Result<(), StartError> {
    restore_role(config).map_err(|error| StartError::Pools(error.to_string()))?;
    if config.backup.may_ask_store() {
        restore_if_empty(config, events)?;
    }
    RestoredNode::check_protection(config)
        .map_err(|error| StartError::Backup("requirepass", error.to_string()))
}

fn restore_if_empty(config: &mut Config, events: &Receiver<MainEvent>) -> Result<(), StartError> {
    let (copy, is_founder) = (config.clone(), restart::reason() == Some(&RestartReason::Restore));
    let thread = spawn_named("restore", move || startup::restore_if_empty(&copy, is_founder))
        .map_err(|error| StartError::System { operation: "start a thread", error })?;
    let since = Instant::now();
    while !thread.is_finished() {
        // Most starts end this at once, and then stop as usual after a signal.
        thread::sleep(Duration::from_millis(1));
        if since.elapsed() > RESTORE_GRACE && events.try_recv().is_ok() {
            return Err(StartError::Backup("restore-if-empty", "It was interrupted".to_owned()));
        }
    }
    config.backup.has_asked_store = thread.join().expect("a panic aborts")?;
    Ok(())
}

/// Decides the number of shards and clients, within what the configuration and the machine allow.
/// Places the cores, and returns the I/O backend.
pub(super) fn plan_resources(
    config: &mut Config,
    pool_set: Option<&PoolSet>,
    cpus: &mut CpuPlacement,
) -> Result<IoBackend, StartError> {
    if let Some(pool_set) = pool_set
        && let Some(shards) = pool_set.shard_count(config.shards)?
    {
        config.set_auto_value("shards", shards);
    }
    let is_default = config.shards == 0;
    let mut count = config.shards;
    if is_default {
        let default = DefaultShards::for_this_system(config, cpus);
        tracing::info!("Using {}, {}", pluralize(default.count, "shard"), default.reason);
        count = default.count;
    }
    let plan = ResourcePlan::for_this_system(config, WantedShards { count, is_default }, 0)?;
    if is_default {
        config.set_auto_value("shards", plan.shards);
    }
    plan.log();
    cpus.place_cores(config, plan.shards);
    log_cpu_restrictions(config, cpus);
    let listeners = 2 * config.bind.len() + 1;
    let clients = preflight::effective_maxclients(config.maxclients, config.shards, listeners)?;
    config.set_auto_value("maxclients", clients);
    fit_pools_into_address_space(config);
    Ok(plan.backend)
}

/// Logs what a sandbox withholds from the placement of the cores.
fn log_cpu_restrictions(config: &Config, cpus: &CpuPlacement) {
    if !config.server_cpulist.is_empty() && !cpus.is_from_list() {
        tracing::warn!("server-cpulist names no CPU that this process may use, and is ignored");
    } else if cpus.is_from_list() && usize::from(config.shards) > cpus.count() {
        tracing::warn!(
            "{} shards share the {} of server-cpulist",
            config.shards,
            pluralize(cpus.count(), "CPU")
        );
    }
    if let Err(error) = cpus::check_pinning() {
        tracing::warn!(
            "Threads may not be pinned to CPUs here, so the shards run unpinned: {error}"
        );
    }
    if !cpus::has_sysfs() {
        tracing::warn!("/sys is not mounted, so NUMA nodes and cgroup limits are unknown");
    }
}

/// Lowers `pool-size-max` if the pools could not reserve their address ranges otherwise.
fn fit_pools_into_address_space(config: &mut Config) {
    if let Some(bytes) = address_space::pool_size_limit(config.pool_size_max, config.shards) {
        tracing::warn!(
            "The address space is limited (ulimit -v, vm.overcommit_memory or the kernel's address \
             width), so pool-size-max has been reduced to {}mb",
            bytes >> 20
        );
        config.set_auto_value("pool-size-max", bytes);
    }
    // Otherwise each pool reserves the maximum, because `CONFIG SET` can raise the limit.
    config.shard_bytes_max = address_space::pool_size_limit(0, config.shards)
        .map(|bytes| (bytes / u64::from(config.shards)).min(config.pool_size_max));
}

/// Starts listening for clients.
pub(super) fn listen(config: &Config) -> Result<ListenerSet, StartError> {
    LoadedTls::load(config).map_err(StartError::Tls)?.install();
    let listeners = ListenerSet::new(&ListenConfig::from(config), config.shards)?;
    launch::set_socket_group(config);
    launch::write_pid_file(config);
    Ok(listeners)
}

/// A node's data, before its cores load it.
pub(super) struct StartupData {
    /// The parameters of new pools.
    pub(super) params: NewPoolParams,
    /// Indexed by core.
    pub(super) pools: Vec<Option<Pool>>,
    /// The pending import, and the warnings about data that is not loaded.
    pub(super) plan: StartupPlan,
    /// The progress of loading, the data's feature version and ID, and the ID of the run.
    pub(super) state: (LoadingProgress, FeatureState, DataSetState, u64),
}

/// Opens or creates the pools of all cores.
pub(super) fn open_pools(
    config: &Config,
    pool_set: &mut Option<PoolSet>,
    cpus: &CpuPlacement,
    now: TurnTime,
) -> Result<StartupData, StartError> {
    let plan = match pool_set {
        Some(pool_set) => contents::inspect(config, &pool_set.found)?,
        None => contents::preview(config)?,
    };
    plan.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
    pool_set.iter().try_for_each(|pool_set| pool_set.recover_stages(config))?;
    // This precedes new pools, which would count as those of 0.1.0 after a crash.
    let features = open_features(config, &plan);
    let data_set = contents::open_data_set(config, &plan)?;
    let cores = config.shards;
    // Per-shard ports can only be announced for contiguous slots.
    let slot_map =
        if config.cluster.first_shard_port > 0 { SlotMap::Blocks } else { SlotMap::Modulo };
    let extent_bytes = new_extent_bytes(config)?;
    // The pools store a digest of the `together` patterns. If it or the number of shards changes,
    // the keys are redistributed.
    let colocation_digest =
        KeyColocation::new(&config.colocated_patterns, slot_map, cores).digest();
    let (hash_seed, pool_id) = (entropy(), entropy());
    let params = NewPoolParams { hash_seed, pool_id, extent_bytes, slot_map, colocation_digest };
    let numa_nodes: Vec<Option<usize>> =
        (0..cores).map(|core| cpus.numa_node_of_core(core)).collect();
    let dir = config.data_dir();
    let new_seed = pool_set.as_ref().filter(|pools| pools.is_empty()).map(|_| hash_seed);
    let first_pool = pool_set.as_ref().and_then(|pools| pools.found.first_pool);
    contents::protect_unloaded(config, &plan, first_pool, hash_seed).map_err(import_error)?;
    let loads = vec![pool_set.is_some(); usize::from(cores)];
    let mut loading = LoadingProgress::begin(&loads, now.unix.0);
    if let Some(import_plan) = &plan.import {
        import_plan.start(config, &loading).map_err(import_error)?;
    } else if pool_set.is_some() {
        remove_sync_snapshot(dir);
    }
    if plan.unfinished_flush.is_some() {
        loading.begin_import(0, now.unix.0);
    }
    let (mut pools, mut run_id) = (Vec::from_iter((0..cores).map(|_| None)), 0);
    if let Some(pool_set) = pool_set {
        functions::recover_change(config)?;
        index_definitions::recover_change(config)?;
        run_id = pool_set.begin_run(config, &plan, pool_id)?;
        let shard = core_config(CoreId(0), config, params, None).shard;
        let layout = (params, &config.colocated_patterns[..]);
        pool_set.reshard_if_needed(&numa_nodes, layout, &shard, config)?;
        let opened = pool_set.open(&numa_nodes, params)?;
        let first = opened[0].file.superblock();
        loading.await_record();
        match new_seed {
            Some(_) => pool_set.record_pools(first),
            None => loading.first_set_version = first.set_version + 1,
        }
        pools = opened.into_iter().map(Some).collect();
    }
    if new_seed.is_some() && plan.import.is_some() {
        contents::remove_old_definitions(dir).map_err(import_error)?;
    }
    eagle_pmem::reached!("pools_opened");
    log_pools(config);
    Ok(StartupData { params, pools, plan, state: (loading, features, data_set, run_id) })
}

/// The size of the extents of new pools. Fails if the limit on their size leaves too few extents.
fn new_extent_bytes(config: &Config) -> Result<usize, StartError> {
    let cores = config.shards;
    let size_for = if config.tiering { tiered_extent_bytes } else { extent_bytes };
    let bytes =
        size_for(config.maxmemory, cores).min(pool_extent_bytes_max(config.pool_size_max, cores));
    let needed_bytes = (eagle_pmem::RESERVE_EXTENTS + 1) as u64 * bytes as u64 * u64::from(cores);
    if (1..needed_bytes).contains(&config.pool_size_max) {
        return Err(StartError::PoolSize { needed_bytes });
    }
    Ok(bytes)
}

/// The feature version of the data, which is stored if the node keeps any on disk.
fn open_features(config: &Config, plan: &StartupPlan) -> FeatureState {
    match plan.feature_version {
        None if config.pool == PoolMode::None && config.save.is_empty() => {
            return FeatureState::default();
        }
        Some(version) if version < FeatureVersion::NEWEST => tracing::info!(
            "The data keeps feature version {version}, so the previous release can still open it. \
             'eagle-node upgrade finalize' completes the upgrade"
        ),
        _ => {}
    }
    FeatureState::in_dir(config.data_dir(), plan.feature_version)
}

/// Runs the import at startup. If that is a full sync that was interrupted and cannot be loaded,
/// the server starts empty, because its primary has the data.
pub(super) fn run_import(
    plan: &ImportPlan,
    loopback: &LoopbackListeners,
    shared: &SharedState,
) -> Result<(), ImportError> {
    let (mut result, config) = (plan.run(loopback, shared), shared.config().1);
    if plan.is_sync() && result.as_ref().is_err_and(ImportError::may_be_transient) {
        result = plan.run(loopback, shared);
    }
    if result.is_ok() {
        startup::remove_imported_files(&config);
    }
    let is_kept = loopback.is_closed() || config.pool == PoolMode::None;
    if is_kept || !remove_sync_snapshot(config.data_dir()) {
        return result;
    }
    let Err(error) = result else { return Ok(()) };
    tracing::error!("The interrupted full sync cannot be loaded, so this server is empty: {error}");
    ImportPlan::find(&config, true, true)?.map_or(Err(error), |plan| plan.run(loopback, shared))
}

/// The extent size with tiering. A shard's share of `maxmemory` must hold some extents. But each
/// one in memory may be a mapping of its own, and a process gets only 65,530 by default.
fn tiered_extent_bytes(maxmemory: u64, shards: u16) -> usize {
    const EXTENTS_PER_SHARE_MIN: u64 = 16;
    const EXTENTS_IN_MEMORY_MAX: u64 = 16_384;
    let limit = if maxmemory == 0 { 1 << 30 } else { maxmemory };
    let affordable = limit / u64::from(shards) / EXTENTS_PER_SHARE_MIN;
    let usual = affordable.clamp(256 << 10, sizes::EXTENT_BYTES.get() as u64);
    1 << usual.max(limit / EXTENTS_IN_MEMORY_MAX).min(8 << 20).ilog2()
}

/// The maximum size of an extent (the log's unit of allocation) that gives a small pool enough
/// extents, because some are open or reserved for deletes.
fn pool_extent_bytes_max(pool_size_max: u64, shards: u16) -> usize {
    const EXTENTS_MIN: u64 = 32;
    // A smaller extent holds only one chunk of a long string, and is half empty then.
    const BYTES_MIN: u64 = 256 << 10;
    match pool_size_max {
        0 => usize::MAX,
        bytes => 1 << (bytes / u64::from(shards) / EXTENTS_MIN).max(BYTES_MIN).ilog2(),
    }
}

/// Creates the state that all cores share.
pub(super) fn create_shared(
    config: Config,
    pool_set: Option<&PoolSet>,
    (loading, features, data_set, run_id): (LoadingProgress, FeatureState, DataSetState, u64),
    (supervisor, io_backend, cpus): (&ServiceNotifier, IoBackend, &CpuPlacement),
    now: TurnTime,
) -> Result<Arc<SharedState>, StartError> {
    let cpus = match config.scheduler_cpus {
        0 => {
            std::thread::available_parallelism().map_or(1, |all| all.get().min(cpus.count()) as u16)
        }
        count => count,
    };
    let cores = config.shards;
    let mut shared = SharedState::new(config, entropy(), now.unix.0, now.mono_us);
    shared.wall_clock = Some(crate::os::clock::unix_us);
    shared.host = HostInfo {
        supervisor: supervisor.name(),
        io_backend: io_backend.name(),
        cpus,
        ..host::read()
    };
    // A core may answer INFO before all others have started.
    host::refresh(&shared);
    host::memory_monitor::read_cgroup_limit(&shared);
    shared.client_permits.set_files_max(preflight::connection_files_max(&shared.config().1));
    shared.heartbeat = CoreHeartbeats::new(cores);
    shared.replicas = ReplicaRegistry::new(cores);
    // This also applies to a new pool, which takes a moment to get ready.
    shared.loading = loading;
    shared.features = features;
    (shared.data_set, shared.recorded_run) = (data_set, run_id);
    *shared.oversized = restart::oversized_transactions();
    shared.status.set_certificate_expiries(loaded::current().expiries);
    // An *epoch* is a round in which the cores agree on which transactions are durable on all
    // shards.
    shared.epochs = EpochTracker::new(cores.into());
    shared.sync_positions = SyncPositions::new(cores);
    if pool_set.is_some() {
        shared.pool_positions = PoolPositions::new(cores);
    }
    if let Some(pool_set) = pool_set {
        shared.primary_link.set_local_writes(pool_set.found.has_local_writes());
        shared.scrub_progress = scrub_file::load(pool_set.dir(), cores.into());
        shared.integrity.missing_keys.open(pool_set.dir()).map_err(|error| {
            let message = format!("'{}' cannot be read: {error}", missing_keys::FILE_NAME);
            match error.raw_os_error() {
                None | Some(libc::EIO) => StartError::Damaged(message),
                Some(_) => StartError::Pools(message),
            }
        })?;
        functions::open(&mut shared, pool_set.dir())?;
        index_definitions::open(&mut shared, pool_set.dir())?;
    }
    Ok(Arc::new(shared))
}

/// Starts recording how far the pools are written, if this is a cluster node with pools. Then an
/// unsafe shutdown has had its effect, and its count is recorded.
pub(super) fn start_position_recorder(
    shared: &Arc<SharedState>,
    pool_set: Option<&PoolSet>,
    pools: &[Option<Pool>],
) -> Result<Option<Arc<PositionRecorder>>, StartError> {
    let Some(pool_set) = pool_set else { return Ok(None) };
    let files: Vec<_> = pools.iter().flatten().map(|pool| &pool.file).collect();
    let start =
        || PositionRecorder::start(shared, pool_set.dir(), pool_set.at_startup.as_ref(), &files);
    let recorder = match shared.config().1.cluster.has_control_plane() {
        true => start().map(Some),
        false => boot_file::forget_incarnation(pool_set.dir()).map(|()| None),
    };
    let recorder = recorder.map_err(|error| StartError::System {
        operation: "record the positions of the pools",
        error,
    })?;
    let counts = &pool_set.shutdown_counts;
    if let Some(count) = counts.highest() {
        shared.unsafe_shutdowns.get_or_init(|| (count, counts.unsafe_shutdown().is_some()));
    }
    counts.store();
    Ok(recorder)
}

/// Starts the replication thread. `wake_cores` wakes a core, or all of them.
pub(super) fn start_replication(
    shared: &Arc<SharedState>,
    wake_cores: impl Fn(Option<CoreId>) + Send + 'static,
    saved_backlog: Option<primary::SavedBacklog>,
) -> io::Result<primary::ReplSender> {
    primary::start(shared, Box::new(wake_cores), saved_backlog, tls_proxy::connect)
}

/// The pause of writes during `FAILOVER`.
struct FailoverPause(Arc<ShutdownState>);

impl WritePause for FailoverPause {
    fn set_paused(&self, is_paused: bool) {
        self.0.for_failover.set(is_paused);
    }

    fn has_paused(&self, cores: usize) -> bool {
        self.0.for_failover.are_all_quiescent(cores)
    }
}

/// Starts the replica controller. It carries out `REPLICAOF` and `FAILOVER`, and relays the
/// primary's stream to the node's own replicas.
pub(super) fn start_replica_controller(
    loopback: &Arc<LoopbackListeners>,
    shared: &Arc<SharedState>,
    repl_sender: &primary::ReplSender,
    shutdown: &Arc<ShutdownState>,
    clock: NodeClock,
    resume_file: Option<ResumeFile>,
) -> io::Result<ReplicaController> {
    let pause = Box::new(FailoverPause(shutdown.clone()));
    ReplicaController::start(
        loopback.clone(),
        shared.clone(),
        clock,
        tls_proxy::connect,
        relay_to(repl_sender),
        pause,
        resume_file,
    )
}

fn relay_to(repl_sender: &primary::ReplSender) -> RelayFn {
    let sender = repl_sender.clone();
    Arc::new(move |message| sender.deliver(ReplEvent::Relayed(message)))
}

/// Starts the slot migration threads, in a cluster.
pub(super) fn start_migrator(
    loopback: &Arc<LoopbackListeners>,
    shared: &Arc<SharedState>,
    repl_sender: &primary::ReplSender,
    cluster: Option<&Arc<ClusterHandle>>,
) -> io::Result<Option<Arc<SlotMigrator>>> {
    let has_slots = shared.config().1.cluster.is_enabled;
    let Some(cluster) = cluster.filter(|_| has_slots).cloned() else { return Ok(None) };
    let propose = Box::new(move |entry| cluster.submit_change(ClusterChange::Propose(entry)));
    let (loopback, shared) = (loopback.clone(), shared.clone());
    let sender = repl_sender.clone();
    let propagate = Box::new(move |ping| {
        sender.send(primary::ReplEvent::Receipt(ping, crate::import::files::unix_ms()));
    });
    SlotMigrator::start(
        loopback,
        shared,
        tls_proxy::connect,
        (relay_to(repl_sender), propagate),
        propose,
        snapshot::lower_thread_priority,
    )
    .map(Some)
}

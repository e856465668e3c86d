//! A core's thread: sets up its CPU, its pool (the shard's log file) and the core itself.
//!
//! A *core* is the state machine that serves one shard and its own clients. The *mesh* carries
//! messages between cores. With the *lender*, a thread runs a sleeping core itself instead of
//! waking it. The *loopback* listener accepts connections from the node's other threads. A
//! *checkpoint* is a saved copy of the shard's index.

use std::{
    fs::File,
    os::fd::AsFd,
    sync::{atomic::Ordering, mpsc::Sender},
    time::Duration,
};

use eagle_pmem::{PersistenceDomain, PoolError};
use eagle_shard::shard::Shard;
use glommio::{CpuSet, LocalExecutorBuilder, Placement};

use super::MainEvent;
use crate::{
    client::LoopbackListener,
    cluster::driver::PublishSender,
    config::TIERING_NEEDS_FILE,
    core::{Core, CoreConfig, rpc::message::PeerMessage},
    datadir::{
        pool_names::PoolName,
        pools::{self, Pool},
        search_indexes,
    },
    engine::durability::commit_gate::CommitMode,
    file_ops,
    os::{
        cpus::{self, CpuNumber, CpuPlacement},
        device::BlockDevice,
        ring_mesh::CoreMesh,
        start_error::StartError,
        threads,
    },
    runtime::{
        checkpoint::CheckpointFile,
        core_loop::{self, CoreLoopParts},
        handles::NodeHandles,
        lending::CoreLender,
        ring::IoBackend,
        stats_request::StatsReporter,
    },
    shared::SharedState,
};

/// The size of an executor's registered buffers. The default of 10 MiB is meant for heavy direct
/// I/O.
const EXECUTOR_IO_BYTES: usize = 64 << 10;
/// The size of the executor's three rings, which perform no I/O.
const EXECUTOR_RING_ENTRIES: usize = 16;
/// The executor's preemption timer: a year. If it expired before the task starts, the executor
/// would park and never start it (see [`crate::runtime::core_loop`]).
const PREEMPT_TIMER: Duration = Duration::from_secs(365 * 24 * 3600);

/// The inputs of a core's thread.
pub(super) struct CoreThreadArgs {
    pub(super) config: CoreConfig,
    pub(super) handles: NodeHandles,
    pub(super) mesh: CoreMesh<Box<PeerMessage>>,
    pub(super) lender: CoreLender,
    pub(super) cpus: CpuPlacement,
    pub(super) pool: Option<Pool>,
    pub(super) stats_reporter: Option<StatsReporter>,
    pub(super) publish_sender: Option<PublishSender>,
    pub(super) loopback: LoopbackListener,
}

impl CoreThreadArgs {
    /// Places this thread, and runs the core until shutdown. Returns the core in a box, because
    /// each frame of the executor would keep room for a copy resident.
    pub(super) fn serve(self, sender: &Sender<MainEvent>) -> Result<Box<Core>, StartError> {
        let core = self.config.id.0;
        if let Err(error) = self.cpus.bind_memory(core) {
            tracing::warn!("Shard {core} cannot bind its memory to its NUMA node: {error}");
        }
        let pinned = self.cpus.confine_this_thread(core);
        // If no thread may be pinned, that was logged once.
        if let (Err(error), Ok(())) = (&pinned, cpus::check_pinning()) {
            tracing::warn!(
                "Shard {core} cannot be confined to its CPUs, and runs unpinned: {error}"
            );
        }
        if self.handles.io_backend != IoBackend::IoUring {
            // glommio needs io_uring.
            return self.run(sender);
        }
        let cpu = pinned.ok().and(self.cpus.pinned_cpu(core));
        let executor = LocalExecutorBuilder::new(executor_placement(cpu))
            .io_memory(EXECUTOR_IO_BYTES)
            .ring_depth(EXECUTOR_RING_ENTRIES)
            .preempt_timer(PREEMPT_TIMER)
            .make()
            .map_err(|error| StartError::Core { core, reason: error.to_string() })?;
        executor.run(async { self.run(sender) })
    }

    /// Opens the pool, creates the core, and runs it until shutdown.
    fn run(self, sender: &Sender<MainEvent>) -> Result<Box<Core>, StartError> {
        let Self {
            config,
            handles,
            mesh,
            lender,
            pool,
            stats_reporter,
            publish_sender,
            loopback,
            ..
        } = self;
        let shared = handles.shared.clone();
        let id = config.id;
        let core_error = |reason: String| StartError::Core { core: id.0, reason };
        let (shard, growth_file) = open_shard(pool, &config, shared.config().1.accept_damage)?;
        if shared.config().1.tiering && shard.persistence_domain().is_dax() {
            return Err(core_error(format!("tiering is refused: {TIERING_NEEDS_FILE}")));
        }
        let file = shard.pool_file().map(|file| file.as_fd().try_clone_to_owned()).transpose();
        let file = file.map_err(|error| core_error(error.to_string()))?;
        let checkpoint = shard
            .pool_file()
            .map(|file| CheckpointFile::new(file.path()))
            .transpose()
            .map_err(|error| core_error(error.to_string()))?;
        let commit = CommitMode::of(&shard);
        log_pool(id.0, &shard);
        let mut core = Core::with_shard(&CoreConfig { commit, ..config }, shared, shard);
        search_indexes::restore(core.shard_mut(), id.0, handles.shared.config().1.accept_damage);
        let loaded = notifier(sender, |()| MainEvent::Loaded);
        let pool = file.zip(growth_file).zip(checkpoint);
        let node = handles.shared.clone();
        let shutdown = handles.shutdown.clone();
        let parts = CoreLoopParts {
            core,
            handles,
            mesh,
            lender,
            request_shutdown: notifier(sender, MainEvent::Shutdown),
            on_loaded: Box::new(move || loaded(())),
            pool: pool.map(|((file, growth_file), checkpoint)| (file, growth_file, checkpoint)),
            submit_job: notifier(sender, MainEvent::BackgroundJob),
            stats_reporter,
            publish_sender,
            loopback,
        };
        let serving = || {
            let _ = sender.send(MainEvent::Serving(id, threads::current_id()));
        };
        let mut core = core_loop::run(parts, serving)
            .map_err(|error| classify(core_error(error.to_string()), &node))?;
        // All data is written and synced, so a checkpoint makes the next start fast.
        if core.engine.is_storage_settled()
            && !core.engine.has_storage_failed()
            && !core.engine.is_recovering()
            && !is_unlinked(core.shard())
        {
            pools::write_checkpoint(core.shard());
            shutdown.has_persisted_keys.fetch_or(core.shard().usage().keys > 0, Ordering::AcqRel);
            shutdown.persisted_cores.fetch_add(1, Ordering::AcqRel);
            search_indexes::save_at_shutdown(core.shard_mut(), node.config().1.shutdown_timeout_s);
        }
        Ok(Box::new(core))
    }
}

fn is_unlinked(shard: &Shard) -> bool {
    // A checkpoint that may not be the pool's does more harm than a missing one.
    let name = shard.pool_file().map(PoolName::of);
    name.is_some_and(|name| file_ops::retry(|| name.is_unlinked()).unwrap_or(true))
}

/// Marks a core's error if damage has caused it.
fn classify(error: StartError, shared: &SharedState) -> StartError {
    let is_damage = shared.integrity.has_failed_to_load.load(Ordering::Acquire);
    if is_damage { StartError::Damaged(error.to_string()) } else { error }
}

/// The placement of the executor of a thread that is pinned to this CPU. glommio panics unless it
/// finds that CPU in `/sys`, and may bind to it.
fn executor_placement(cpu: Option<CpuNumber>) -> Placement {
    let is_known =
        |cpu| CpuSet::online().is_ok_and(|online| online.iter().any(|known| known.cpu == cpu));
    match cpu {
        Some(CpuNumber(cpu)) if cpus::has_sysfs() && is_known(cpu) => Placement::Fixed(cpu),
        _ => Placement::Unbound,
    }
}

/// Creates a callback that notifies the main thread. The receiver is only gone when the process is
/// exiting anyway.
fn notifier<T: 'static>(
    sender: &Sender<MainEvent>,
    make_event: impl Fn(T) -> MainEvent + 'static,
) -> Box<dyn Fn(T)> {
    let sender = sender.clone();
    Box::new(move |value| {
        let _ = sender.send(make_event(value));
    })
}

/// Opens a core's shard, on its pool if it has one. Also returns a second handle to the pool's
/// file, through which it grows.
fn open_shard(
    pool: Option<Pool>,
    config: &CoreConfig,
    accept_damage: bool,
) -> Result<(Shard, Option<File>), StartError> {
    let opened = match pool {
        Some(pool) => pool
            .into_shard(&config.shard, accept_damage)
            .map(|(shard, growth_file)| (shard, Some(growth_file))),
        None => Shard::new(config.shard.clone()).map(|shard| (shard, None)),
    };
    opened.map_err(|error| match error {
        PoolError::Capacity { bytes_min, .. } => {
            StartError::PoolSize { needed_bytes: bytes_min * u64::from(config.cores) }
        }
        error => StartError::Core { core: config.id.0, reason: error.to_string() },
    })
}

/// Logs the location of a core's pool.
fn log_pool(core: u16, shard: &Shard) {
    let Some(file) = shard.pool_file() else {
        return;
    };
    let path = file.path();
    let node = BlockDevice::of(path)
        .numa_node
        .map_or_else(String::new, |node| format!(", NUMA node {node}"));
    match shard.persistence_domain() {
        PersistenceDomain::Dax(mode) => {
            let line = format!(
                "Pool of shard {core}: {}, persistent memory (DAX, {}){node}: {}",
                path.display(),
                mode.write_back.name(),
                mode.protection.guarantee()
            );
            if mode.protection.is_durable() {
                tracing::info!("{line}");
            } else {
                tracing::warn!("{line}");
            }
        }
        _ => tracing::info!("Pool of shard {core}: {}, an ordinary file{node}", path.display()),
    }
}

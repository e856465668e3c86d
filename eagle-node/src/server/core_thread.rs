//! A core's thread: sets up its executor, its pool and the core itself.

use std::{
    fs::File,
    os::fd::AsFd,
    sync::{atomic::Ordering, mpsc::Sender},
    time::Duration,
};

use eagle_pmem::{Domain, PoolError};
use eagle_shard::shard::Shard;
use glommio::{LocalExecutorBuilder, Placement};

use super::Notice;
use crate::{
    client::Door,
    cluster::driver::Outlet,
    core::{Core, CoreConfig, durability::commit_gate::CommitMode, rpc::message::Message},
    datadir::pools::{self, Pool},
    os::{cpus::Cpus, device::Device, ring_mesh::Mesh, start_error::StartError},
    runtime::{
        checkpoint::CheckpointFile,
        core_loop::{self, Parts},
        handles::Handles,
        lending::Lending,
        stats_request::Inquiry,
    },
};

/// The size of an executor's registered buffers. The default of 10 MiB is meant for heavy direct
/// I/O.
const EXECUTOR_IO_BYTES: usize = 64 << 10;
/// The executor's preemption timer: a year. If it expired before the task starts, the executor
/// would park and never start it (see [`crate::runtime::core_loop`]).
const PREEMPT: Duration = Duration::from_secs(365 * 24 * 3600);

/// The inputs of a core's thread.
pub(super) struct Start {
    pub(super) config: CoreConfig,
    pub(super) handles: Handles,
    pub(super) mesh: Mesh<Box<Message>>,
    pub(super) lending: Lending,
    pub(super) cpus: Cpus,
    pub(super) pool: Option<Pool>,
    pub(super) inquiry: Option<Inquiry>,
    pub(super) outlet: Option<Outlet>,
    pub(super) door: Door,
}

impl Start {
    /// Creates the executor on this thread, and runs the core until shutdown. Returns the core.
    pub(super) fn serve(self, tell: &Sender<Notice>) -> Result<Core, StartError> {
        let core = self.config.id.0;
        if let Err(error) = self.cpus.bind_memory(core) {
            tracing::warn!("Core {core} cannot bind its memory to its NUMA node: {error}");
        }
        let executor = LocalExecutorBuilder::new(Placement::Fixed(self.cpus.of_core(core).0))
            .io_memory(EXECUTOR_IO_BYTES)
            .preempt_timer(PREEMPT)
            .make()
            .map_err(|error| StartError::Core { core, why: error.to_string() })?;
        executor.run(async { self.run(tell) })
    }

    /// Opens the pool, creates the core, and runs it until shutdown.
    fn run(self, tell: &Sender<Notice>) -> Result<Core, StartError> {
        let Self { config, handles, mesh, lending, pool, inquiry, outlet, door, .. } = self;
        let shared = handles.shared.clone();
        let id = config.id;
        let cannot = |why: String| StartError::Core { core: id.0, why };
        let (shard, growth_file) = open(pool, &config, shared.config().1.accept_damage)?;
        let file = shard.pool_file().map(|file| file.as_fd().try_clone_to_owned()).transpose();
        let file = file.map_err(|error| cannot(error.to_string()))?;
        let checkpoint = shard
            .pool_file()
            .map(|file| CheckpointFile::new(&pools::checkpoint_path(file.path())))
            .transpose()
            .map_err(|error| cannot(error.to_string()))?;
        let at_once = shard.commits_at_once();
        let commit = if at_once { CommitMode::Immediate } else { CommitMode::Reported };
        log_pool(id.0, &shard);
        let core = Core::with_shard(&CoreConfig { commit, ..config }, shared, shard);
        let loaded = teller(tell, |()| Notice::Loaded);
        let pool = file.zip(growth_file).zip(checkpoint);
        let kept = handles.ending.kept.clone();
        let parts = Parts {
            core,
            handles,
            mesh,
            lending,
            ask_end: teller(tell, Notice::End),
            loaded: Box::new(move || loaded(())),
            pool: pool.map(|((file, growth_file), checkpoint)| (file, growth_file, checkpoint)),
            job: teller(tell, Notice::BackgroundJob),
            inquiry,
            outlet,
            door,
        };
        let serving = || {
            // SAFETY: gettid has no preconditions.
            let thread = unsafe { libc::gettid() };
            let _ = tell.send(Notice::Serving(id, thread));
        };
        let core = core_loop::run(parts, serving).map_err(|error| cannot(error.to_string()))?;
        if core.is_settled() && !core.has_failed() && !core.is_recovering() {
            pools::write_checkpoint(core.shard());
            kept.fetch_add(1, Ordering::AcqRel);
        }
        Ok(core)
    }
}

/// Creates a callback that notifies the main thread. The receiver is only gone when the process is
/// exiting anyway.
fn teller<T: 'static>(
    tell: &Sender<Notice>,
    notice: impl Fn(T) -> Notice + 'static,
) -> Box<dyn Fn(T)> {
    let tell = tell.clone();
    Box::new(move |what| {
        let _ = tell.send(notice(what));
    })
}

/// Opens a core's shard, on its pool if it has one. Also returns a second handle to the pool's
/// file.
fn open(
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
            StartError::PoolSize { need_bytes: bytes_min * u64::from(config.cores) }
        }
        error => StartError::Core { core: config.id.0, why: error.to_string() },
    })
}

/// Logs the location of a core's pool.
fn log_pool(core: u16, shard: &Shard) {
    let Some(file) = shard.pool_file() else {
        return;
    };
    let path = file.path();
    let node = Device::of(path).node.map_or_else(String::new, |node| format!(", NUMA node {node}"));
    match shard.domain() {
        Domain::Dax(write_back) => tracing::info!(
            "Pool of core {core}: {}, persistent memory (DAX, {}){node}: every commit is durable \
             at once",
            path.display(),
            write_back.name()
        ),
        _ => tracing::info!("Pool of core {core}: {}, an ordinary file{node}", path.display()),
    }
}

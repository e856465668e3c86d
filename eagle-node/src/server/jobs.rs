//! Runs the background jobs of the cores (the threads that serve the shards): work that a command
//! waits for, and that must not block its core.
//!
//! The main thread applies settings itself, so that changes from two clients are serialized. File
//! I/O runs on a separate thread, because a hung disk must not block the main thread, which pings
//! systemd's watchdog.

use std::sync::{Arc, Mutex, PoisonError, atomic::Ordering, mpsc::Sender};

use eagle_resp::RespValue;

use super::{
    following, job_error::JobError, offload_pool::OffloadPool, settings::ProcessSettings, upgrade,
};
use crate::{
    client::{LoopbackListeners, connection::ServerConnection, tls_proxy},
    cluster::{
        ClusterChangeError,
        driver::ClusterHandle,
        migration::{
            SlotMigrator, empty_check::change_if_empty, error::MigrationError,
            migrate_command::migrate,
        },
        sharing,
    },
    config::{Config, rewrite, users},
    core::{
        jobs::{BackgroundJob, ClusterChange, JobTask, SharedChange},
        offload::OffloadJob,
    },
    datadir::{functions, index_definitions},
    os::{ring_mesh::CoreWaker, threads::spawn_named},
    replication::replica::{ReplicaController, role_file::record_rewritten_role},
    runtime::core_loop::jobs::{JobResult, SubmittedJob},
    shared::SharedState,
    topology::TopologyEntry,
};

/// How long a change of definitions waits for a disk that stalls.
const SYNC_TIMEOUT_MS: &[u8] = b"5000";

/// The services that jobs use, mostly to talk to other servers.
#[derive(Clone, Debug)]
pub(crate) struct JobContext {
    /// Lets a job connect to this node's own cores as a client.
    pub(crate) loopback: Arc<LoopbackListeners>,
    pub(crate) replica_controller: Arc<ReplicaController>,
    /// `None` outside a cluster.
    pub(crate) cluster: Option<Arc<ClusterHandle>>,
    /// Migrates slots, in a cluster.
    pub(crate) migrator: Option<Arc<SlotMigrator>>,
    /// Runs offloaded commands: expensive ones that a core hands to a worker thread.
    offload_pool: Arc<OffloadPool>,
}

impl JobContext {
    pub(crate) fn new(
        loopback: Arc<LoopbackListeners>,
        replica_controller: ReplicaController,
        cluster: Option<Arc<ClusterHandle>>,
        migrator: Option<Arc<SlotMigrator>>,
    ) -> Self {
        Self {
            loopback,
            replica_controller: Arc::new(replica_controller),
            cluster,
            migrator,
            offload_pool: Arc::default(),
        }
    }
}

impl SubmittedJob {
    /// Runs the job, inline or on its own thread, and notifies the core.
    pub(super) fn run(self, settings: &ProcessSettings<'_>, context: &JobContext) {
        // `command_id` identifies the waiting command on its core.
        let Self { job: BackgroundJob { fan_out: command_id, task, author }, reply_to } = self;
        if let JobTask::ConfigSet(configure) = &task {
            let result = settings.apply(configure).map(|()| 0).map_err(JobError::ConfigSet);
            return send_result(&reply_to, settings.waker, command_id, result);
        }
        // A shared change cannot be taken back, so the directives that may fail come first.
        if let JobTask::Share(
            SharedChange::SetPassword(configure) | SharedChange::SetDirectives(configure),
        ) = &task
            && Config::needs_runtime(&configure.pairs())
            && let [_, others] = configure.split_password()
            && let Err(error) = settings.apply(&others).map_err(JobError::ConfigSet)
        {
            return send_result(&reply_to, settings.waker, command_id, Err(error));
        }
        if let JobTask::Offload(job) = task {
            return offload(job, settings, &context.offload_pool, &reply_to, command_id);
        }
        if let JobTask::QueryNodes(requests) = task {
            let waker = settings.waker.clone();
            return match &context.cluster {
                Some(cluster) => {
                    let on_result = move |result: Result<(), _>| {
                        let result = result.map(|()| 0).map_err(JobError::NodeQuery);
                        send_result(&reply_to, &waker, command_id, result);
                    };
                    cluster.send_searches(requests, Box::new(on_result));
                }
                None => send_result(&reply_to, &waker, command_id, Err(JobError::NoCluster)),
            };
        }
        let (shared, waker, sender) =
            (settings.handles.shared.clone(), settings.waker.clone(), reply_to.clone());
        let mut context = context.clone();
        if let Some((cluster, author)) = context.cluster.as_mut().zip(author) {
            *cluster = Arc::new(cluster.on_behalf_of(author));
        }
        let work = move || {
            let result = run_blocking_job(&task, &shared, &context);
            send_result(&sender, &waker, command_id, result);
        };
        if let Err(error) = spawn_named("job", work) {
            send_result(&reply_to, settings.waker, command_id, Err(JobError::NoThread(error)));
        }
    }
}

/// Runs a job that may block, on the job's own thread.
fn run_blocking_job(
    task: &JobTask,
    shared: &SharedState,
    context: &JobContext,
) -> Result<i64, JobError> {
    match task {
        JobTask::Cluster(changes) => {
            changes.iter().try_for_each(|change| change_cluster(context, shared, change))?;
            return Ok(changes.len() as i64);
        }
        JobTask::Share(change) => {
            let cluster = context.cluster.as_ref().ok_or(JobError::NoCluster)?;
            return sharing::share(shared, cluster, change).map_err(JobError::Sharing);
        }
        JobTask::Follow(source) => following::follow(shared, context, source)?,
        JobTask::TakeOver => following::take_over(shared, context)?,
        JobTask::FinalizeUpgrade => {
            upgrade::finalize(shared, context.cluster.as_deref()).map_err(JobError::Finalize)?;
        }
        JobTask::ImportSlots { id, attempt } => {
            if let Some(migrator) = &context.migrator {
                migrator.prepare_incoming(*id, *attempt)?;
            }
        }
        JobTask::AwaitSlotMigration(id) => {
            if let Some(migrator) = &context.migrator {
                migrator.wait_for_migration_end(*id)?;
            }
        }
        JobTask::ClusterIfEmpty { slot, error: reason, cluster_change } => {
            // The change is refused with `reason` if this node has keys, or keys of `slot`.
            let propose = |change: &ClusterChange| change_cluster(context, shared, change);
            change_if_empty(&context.loopback, shared, (*slot, reason), cluster_change, propose)?;
        }
        JobTask::ReplicaOf { primary, is_deferred: true } => {
            // Deferred: the client's transaction holds key locks, which the replication link may
            // wait for.
            context.replica_controller.replicate_from_async(primary)?;
        }
        JobTask::ReplicaOf { primary, is_deferred: false } => {
            context.replica_controller.replicate_from(primary)?;
        }
        JobTask::Failover { request, is_deferred } => match (&context.cluster, request) {
            (Some(group), Some(request)) => group.fail_over(request)?,
            _ => context.replica_controller.fail_over(request.clone(), *is_deferred)?,
        },
        JobTask::Migrate { args, database, migrated } => {
            let (loopback, args) = (&context.loopback, args.as_args());
            let results = (migrated, context.migrator.as_deref());
            let has_keys =
                migrate(loopback, shared, tls_proxy::connect, database.0, args, results)?;
            return Ok(i64::from(has_keys));
        }
        JobTask::ChangeIndexDefinitions(argv) => {
            let cluster = context.cluster.as_ref().filter(|_| {
                shared.config().1.cluster.is_enabled && !shared.imports_index_definitions()
            });
            let Some(cluster) = cluster else { return define(task, shared, context) };
            return Ok(index_definitions::change_in_cluster(shared, cluster, argv.as_args())?);
        }
        JobTask::ChangeLibraries(_, None) => return define(task, shared, context),
        _ => return perform_file_job(task, shared),
    }
    Ok(0)
}

/// Changes libraries or index definitions, while all keys are locked. Their files are synced, so
/// the earlier writes are synced first: a power failure must not keep only the later change.
fn define(task: &JobTask, shared: &SharedState, context: &JobContext) -> Result<i64, JobError> {
    // A change within a transaction is stored after its commit, which is synced.
    if shared.libraries_file.is_some()
        && !shared.loading.is_loading()
        && !shared.has_uncommitted_flush.load(Ordering::SeqCst)
    {
        let reply = context.loopback.connect(0).and_then(|stream| {
            ServerConnection::loopback(stream).call(&[b"WAITAOF", b"1", b"0", SYNC_TIMEOUT_MS])
        });
        // A replica cannot refuse what its primary has done.
        if !matches!(reply, Ok(RespValue::Array(counts)) if counts[0] == RespValue::Integer(1))
            && shared.config().1.replica.is_primary()
        {
            let is_stopping = context.loopback.is_closed();
            return Err(if is_stopping { JobError::ShuttingDown } else { JobError::NotSynced });
        }
    }
    perform_file_job(task, shared)
}

/// Runs an offloaded command on the thread pool, and notifies the core.
fn offload(
    job: Arc<OffloadJob>,
    settings: &ProcessSettings<'_>,
    pool: &OffloadPool,
    reply_to: &Sender<JobResult>,
    command_id: u32,
) {
    let (waker, sender) = (settings.waker.clone(), reply_to.clone());
    let work = Box::new(move || {
        job.run();
        send_result(&sender, &waker, command_id, Ok(0));
    });
    if let Err(error) = pool.submit(usize::from(settings.handles.cores), work) {
        send_result(reply_to, settings.waker, command_id, Err(JobError::NoThread(error)));
    }
}

/// Applies a change through the control plane, the Raft group that decides members and slots.
/// Another node may have just requested the same one.
fn change_cluster(
    context: &JobContext,
    shared: &SharedState,
    cluster_change: &ClusterChange,
) -> Result<(), ClusterChangeError> {
    let Some(cluster) = &context.cluster else {
        return Err(ClusterChangeError::Disabled);
    };
    if let ClusterChange::Propose(TopologyEntry::SlotMigrating { to, .. }) = cluster_change
        && let Some(migrator) = &context.migrator
        && let Err(reason) = migrator.send_libraries(*to, &mut Arc::default())
    {
        if matches!(reason, MigrationError::LibraryDiffers { .. }) {
            return Err(ClusterChangeError::Refused(format!("ERR The slot stays: {reason}")));
        }
        tracing::warn!("Node {to} has not got the function libraries of this node: {reason}");
    }
    match cluster.submit_change(cluster_change.clone()) {
        Err(_) if is_already_applied(shared, cluster_change) => Ok(()),
        result => result,
    }
}

/// Whether the change is already in effect: the slots belong to their new owner or have left the
/// node that deletes them, the forgotten node is gone, or this node is the primary.
fn is_already_applied(shared: &SharedState, cluster_change: &ClusterChange) -> bool {
    let Some(view) = shared.cluster.view() else { return false };
    match cluster_change {
        ClusterChange::Propose(TopologyEntry::SlotAssign { slots, from: Some(from), to }) => {
            let has_expected_owner = |owner| to.map_or(owner != *from, |to| owner == to);
            slots.iter().all(|slot| view.topology.owner(slot).is_some_and(has_expected_owner))
        }
        ClusterChange::Propose(TopologyEntry::NodeForget { node }) => {
            view.topology.node(*node).is_none()
        }
        ClusterChange::Handover => {
            view.topology.group_of(view.me).is_some_and(|group| group.primary == view.me)
        }
        _ => false,
    }
}

fn send_result(
    reply_to: &Sender<JobResult>,
    waker: &CoreWaker,
    command_id: u32,
    result: Result<i64, JobError>,
) {
    // The core is only gone at shutdown.
    let _ = reply_to.send((command_id, result.map_err(|error| error.to_string())));
    waker.wake_all();
}

/// Runs a file job for a test node, which has no job threads. Returns what its core would get.
#[cfg(test)]
pub(crate) fn run_file_job(task: &JobTask, shared: &SharedState) -> Result<i64, String> {
    perform_file_job(task, shared).map_err(|error| error.to_string())
}

/// Runs a file job. Returns an integer for the reply.
fn perform_file_job(task: &JobTask, shared: &SharedState) -> Result<i64, JobError> {
    /// Two jobs may touch the same file.
    static FILES: Mutex<()> = Mutex::new(());
    let _one_at_a_time = FILES.lock().unwrap_or_else(PoisonError::into_inner);
    let (_, config) = shared.config();
    let done = match task {
        JobTask::ChangeIndexDefinitions(argv) => {
            return Ok(index_definitions::change(shared, argv.as_args())?);
        }
        JobTask::MarkFlush(kind) => {
            index_definitions::mark_flush(shared, *kind);
            Ok(())
        }
        JobTask::StoreIndexDefinitions(id) => {
            return Ok(index_definitions::store_current(shared, *id)?);
        }
        JobTask::ConfigSet(_)
        | JobTask::Offload(_)
        | JobTask::ReplicaOf { .. }
        | JobTask::Failover { .. }
        | JobTask::Migrate { .. }
        | JobTask::QueryNodes(_)
        | JobTask::Cluster(_)
        | JobTask::Share(..)
        | JobTask::Follow(_)
        | JobTask::TakeOver
        | JobTask::FinalizeUpgrade
        | JobTask::ImportSlots { .. }
        | JobTask::AwaitSlotMigration(_)
        | JobTask::ClusterIfEmpty { .. } => {
            unreachable!("these are not file jobs")
        }
        JobTask::RewriteConfigFile { include_defaults } => {
            rewrite_config(shared, *include_defaults)
        }
        JobTask::SaveUsers => users::save(&config).map_err(|error| {
            tracing::warn!("the users could not be written to {}: {error}", config.aclfile);
            JobError::SaveUsers
        }),
        JobTask::ChangeLibraries(change, enclosing) => {
            functions::change(shared, change, *enclosing).map_err(JobError::Libraries)
        }
        JobTask::CommitLibraries(id) => {
            functions::commit_change(shared, *id).map_err(JobError::Libraries)
        }
        JobTask::LoadUsers(author) => shared.change_config(|current| {
            author.check(&current.acl)?;
            users::load(current).map_err(JobError::LoadUsers)
        }),
    };
    done.map(|()| 0)
}

fn rewrite_config(shared: &SharedState, include_defaults: bool) -> Result<(), JobError> {
    let mut config = Config::clone(&shared.config().1);
    // A deferred `REPLICAOF` counts, although it is not applied yet.
    if let Some(next) = config.replica.pending_primary.take() {
        config.replica.primary = next;
    }
    if config.cluster.has_control_plane() {
        // The cluster determines the node's primary.
        config.replica.primary.clear();
    }
    rewrite::rewrite_file(&config, include_defaults).map_err(|reason| {
        tracing::warn!("CONFIG REWRITE of {} failed: {reason}", config.config_file);
        JobError::RewriteConfig(reason)
    })?;
    if let Some(dir) = config.launch.data_dir.as_ref().filter(|dir| **dir != config.working_dir) {
        tracing::warn!("'dir' was saved as '{dir}', because CONFIG SET does not move the pools");
    }
    record_rewritten_role(shared, &config.replica.primary);
    if !config.cluster.is_failover_group() {
        return Ok(());
    }
    shared.change_config(|current| {
        let mut changed = current.clone();
        changed.record_rewritten(&config);
        Ok(changed)
    })
}

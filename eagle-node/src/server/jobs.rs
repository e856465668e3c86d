//! Runs the cores' background jobs.
//!
//! The main thread applies settings itself, so that changes from two clients are serialized. File
//! I/O runs on a separate thread, because a hung disk must not block the main thread, which pings
//! systemd's watchdog.

use std::{
    sync::{Arc, Mutex, PoisonError, mpsc::Sender},
    thread,
};

use super::{offload_pool::OffloadPool, settings::ProcessSettings};
use crate::{
    client::{LoopbackListeners, tls_proxy},
    cluster::{
        driver::ClusterHandle,
        migration::{SlotMigrator, empty_check::change_if_empty, migrate_command::migrate},
    },
    config::{rewrite, users},
    core::{
        jobs::{BackgroundJob, ClusterChange, JobTask},
        offload::OffloadJob,
    },
    datadir::{functions, index_definitions},
    os::ring_mesh::CoreWaker,
    replication::replica::{ReplicaController, role_file::record_rewritten_role},
    runtime::core_loop::jobs::{JobResult, SubmittedJob},
    shared::SharedState,
    topology::TopologyEntry,
};

/// The services that jobs use, mostly to talk to other servers.
#[derive(Clone, Debug)]
pub(crate) struct JobContext {
    pub(crate) loopback: Arc<LoopbackListeners>,
    pub(crate) replica_controller: Arc<ReplicaController>,
    /// `None` outside a cluster.
    pub(crate) control: Option<Arc<ClusterHandle>>,
    /// Migrates slots, in a cluster.
    pub(crate) migrator: Option<Arc<SlotMigrator>>,
    /// Runs offloaded commands.
    offload_pool: Arc<OffloadPool>,
}

impl JobContext {
    pub(crate) fn new(
        loopback: Arc<LoopbackListeners>,
        replica_controller: ReplicaController,
        control: Option<Arc<ClusterHandle>>,
        migrator: Option<Arc<SlotMigrator>>,
    ) -> Self {
        Self {
            loopback,
            replica_controller: Arc::new(replica_controller),
            control,
            migrator,
            offload_pool: Arc::default(),
        }
    }
}

impl SubmittedJob {
    /// Runs the job, inline or on its own thread, and notifies the core.
    pub(super) fn run(self, settings: &ProcessSettings<'_>, context: &JobContext) {
        let Self { job: BackgroundJob { fan_out, task }, reply_to } = self;
        if let JobTask::ConfigSet(configure) = &task {
            let result =
                settings.apply(configure).map(|()| 0).map_err(|error| format!("ERR {error}"));
            return send_result(&reply_to, settings.waker, fan_out, result);
        }
        if let JobTask::Offload(job) = task {
            return offload(job, settings, &context.offload_pool, &reply_to, fan_out);
        }
        if let JobTask::QueryNodes(requests) = task {
            let waker = settings.waker.clone();
            return match &context.control {
                Some(control) => {
                    let on_result = move |result| send_result(&reply_to, &waker, fan_out, result);
                    control.send_searches(requests, Box::new(on_result));
                }
                None => send_result(&reply_to, &waker, fan_out, Err("ERR no cluster".to_owned())),
            };
        }
        let (shared, waker, sender) =
            (settings.handles.shared.clone(), settings.waker.clone(), reply_to.clone());
        let context = context.clone();
        let work = move || {
            let result = run_blocking_job(&task, &shared, &context);
            send_result(&sender, &waker, fan_out, result);
        };
        if let Err(error) = thread::Builder::new().name("errand".to_owned()).spawn(work) {
            send_result(
                &reply_to,
                settings.waker,
                fan_out,
                Err(format!("ERR no thread for it: {error}")),
            );
        }
    }
}

/// Runs a job that may block, on the job's own thread.
fn run_blocking_job(
    task: &JobTask,
    shared: &SharedState,
    context: &JobContext,
) -> Result<i64, String> {
    match task {
        JobTask::Cluster(changes) => changes
            .iter()
            .try_for_each(|cluster_change| {
                change_cluster(context, shared, cluster_change).map(drop)
            })
            .map(|()| changes.len() as i64),
        JobTask::ImportSlots { id, attempt } => {
            let prepared =
                context.migrator.as_ref().map(|migrator| migrator.prepare_incoming(*id, *attempt));
            prepared.transpose().map(|_| 0)
        }
        JobTask::AwaitSlots(id) => {
            let ended =
                context.migrator.as_ref().map(|migrator| migrator.wait_for_migration_end(*id));
            ended.transpose().map(|_| 0)
        }
        JobTask::ClusterIfEmpty { slot, error: reason, cluster_change } => {
            let change =
                |cluster_change: &ClusterChange| change_cluster(context, shared, cluster_change);
            change_if_empty(&context.loopback, shared, (*slot, reason), cluster_change, change)
                .map(|()| 0)
        }
        JobTask::ReplicaOf { primary, is_deferred: is_async } => {
            replicate_from(&context.replica_controller, primary, *is_async)
        }
        JobTask::Failover { request, is_deferred: is_async } => {
            context.replica_controller.fail_over(request.clone(), *is_async).map(|()| 0)
        }
        JobTask::Migrate { args: argv, database, migrated } => {
            let (loopback, args) = (&context.loopback, argv.as_args());
            migrate(loopback, shared, tls_proxy::connect, database.0, args, migrated).map(i64::from)
        }
        JobTask::ChangeDefinitions(argv) => match &context.control {
            Some(control) => index_definitions::change_in_cluster(shared, control, argv.as_args()),
            None => run_file_job(task, shared),
        },
        _ => run_file_job(task, shared),
    }
}

/// Makes the server a replica of this host and port, or a primary.
fn replicate_from(
    replica_controller: &ReplicaController,
    primary: &str,
    is_async: bool,
) -> Result<i64, String> {
    if is_async {
        replica_controller.replicate_from_async(primary);
        return Ok(0);
    }
    replica_controller.replicate_from(primary).map(|()| 0)
}

/// Runs an offloaded command on the thread pool, and notifies the core.
fn offload(
    job: Arc<OffloadJob>,
    settings: &ProcessSettings<'_>,
    pool: &OffloadPool,
    reply_to: &Sender<JobResult>,
    fan_out: u32,
) {
    let (waker, sender) = (settings.waker.clone(), reply_to.clone());
    let work = Box::new(move || {
        job.run();
        send_result(&sender, &waker, fan_out, Ok(0));
    });
    if let Err(error) = pool.submit(usize::from(settings.handles.cores), work) {
        send_result(
            reply_to,
            settings.waker,
            fan_out,
            Err(format!("ERR no thread for it: {error}")),
        );
    }
}

/// Applies a change through the control plane. Another node may have just requested the same one.
fn change_cluster(
    context: &JobContext,
    shared: &SharedState,
    cluster_change: &ClusterChange,
) -> Result<i64, String> {
    let Some(control) = &context.control else {
        return Err("ERR This instance has cluster support disabled".to_owned());
    };
    if let ClusterChange::Change(TopologyEntry::SlotMigrating { to, .. }) = cluster_change
        && let Some(migrator) = &context.migrator
        && let Err(reason) = migrator.send_libraries(*to, &mut Arc::default())
    {
        tracing::warn!("Node {to} has not got the function libraries of this node: {reason}");
    }
    match control.submit_change(cluster_change.clone()) {
        Err(_) if is_already_applied(shared, cluster_change) => Ok(0),
        result => result.map(|()| 0),
    }
}

/// Whether the change is already in effect: the slots belong to their new owner or have left the
/// node that deletes them, the forgotten node is gone, or this node is the primary.
fn is_already_applied(shared: &SharedState, cluster_change: &ClusterChange) -> bool {
    let Some(view) = shared.cluster.view() else { return false };
    match cluster_change {
        ClusterChange::Change(TopologyEntry::SlotAssign { slots, from: Some(from), to }) => {
            let has_expected_owner = |owner| to.map_or(owner != *from, |to| owner == to);
            slots.iter().all(|slot| view.topology.owner(slot).is_some_and(has_expected_owner))
        }
        ClusterChange::Change(TopologyEntry::NodeForget { node }) => {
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
    fan_out: u32,
    result: Result<i64, String>,
) {
    // The core is only gone at shutdown.
    let _ = reply_to.send((fan_out, result));
    waker.wake_all();
}

/// Runs a file job. Returns an integer for the reply, or the error.
pub(crate) fn run_file_job(task: &JobTask, shared: &SharedState) -> Result<i64, String> {
    /// Two jobs may touch the same file.
    static FILES: Mutex<()> = Mutex::new(());
    let _one_at_a_time = FILES.lock().unwrap_or_else(PoisonError::into_inner);
    let (_, config) = shared.config();
    let done = match task {
        JobTask::ChangeDefinitions(argv) => {
            return index_definitions::change(shared, argv.as_args());
        }
        JobTask::StoreDefinitions => return index_definitions::store_current(shared),
        JobTask::ConfigSet(_)
        | JobTask::Offload(_)
        | JobTask::ReplicaOf { .. }
        | JobTask::Failover { .. }
        | JobTask::Migrate { .. }
        | JobTask::QueryNodes(_)
        | JobTask::Cluster(_)
        | JobTask::ImportSlots { .. }
        | JobTask::AwaitSlots(_)
        | JobTask::ClusterIfEmpty { .. } => {
            unreachable!("these are not file jobs")
        }
        JobTask::RewriteFile { is_exhaustive } => {
            let mut config = (*config).clone();
            if let Some(next) = config.replica.pending_primary.take() {
                config.replica.primary = next;
            }
            if config.cluster.is_enabled {
                // The cluster determines the node's primary.
                config.replica.primary.clear();
            }
            let rewritten = rewrite::rewrite_file(&config, *is_exhaustive);
            rewritten.map(|()| record_rewritten_role(shared, &config.replica.primary)).map_err(
                |reason| {
                    tracing::warn!("CONFIG REWRITE of {} failed: {reason}", config.config_file);
                    format!("ERR Rewriting config file: {reason}")
                },
            )
        }
        JobTask::SaveUsers => users::save(&config).map_err(|error| {
            tracing::warn!("the users could not be written to {}: {error}", config.aclfile);
            "ERR There was an error trying to save the ACLs. Please check the server logs for more \
             information"
                .to_owned()
        }),
        JobTask::ChangeLibraries(change) => functions::change(shared, change),
        JobTask::LoadUsers => {
            shared.change_config(users::load).map_err(|error| format!("ERR {error}"))
        }
    };
    done.map(|()| 0)
}

//! Runs the cores' background jobs.
//!
//! The main thread applies settings itself, so that changes from two clients are serialized. File
//! I/O runs on a separate thread, because a hung disk must not block the main thread, which pings
//! systemd's watchdog.

use std::{
    sync::{Arc, Mutex, PoisonError, mpsc::Sender},
    thread,
};

use super::{offload_pool::OffloadPool, settings::Settings};
use crate::{
    client::{Doors, tls_proxy},
    cluster::{
        driver::Control,
        migration::{Mover, empty_check::change_if_empty, migrate_command::migrate},
    },
    config::{rewrite, users},
    core::{
        jobs::{BackgroundJob, ClusterChange, Task},
        offload::OffloadJob,
    },
    datadir::{functions, index_definitions},
    os::ring_mesh::Alarm,
    replication::replica::{Follower, role_file::note_rewritten_role},
    runtime::core_loop::jobs::{Answer, Sent},
    shared::Shared,
    topology::Entry,
};

/// The services that jobs use, mostly to talk to other servers.
#[derive(Clone, Debug)]
pub(crate) struct Intake {
    pub(crate) doors: Arc<Doors>,
    pub(crate) follower: Arc<Follower>,
    /// `None` outside a cluster.
    pub(crate) control: Option<Arc<Control>>,
    /// Migrates slots, in a cluster.
    pub(crate) mover: Option<Arc<Mover>>,
    /// Runs offloaded commands.
    offload_pool: Arc<OffloadPool>,
}

impl Intake {
    pub(crate) fn new(
        doors: Arc<Doors>,
        follower: Follower,
        control: Option<Arc<Control>>,
        mover: Option<Arc<Mover>>,
    ) -> Self {
        Self { doors, follower: Arc::new(follower), control, mover, offload_pool: Arc::default() }
    }
}

impl Sent {
    /// Runs the job, inline or on its own thread, and notifies the core.
    pub(super) fn run(self, settings: &Settings<'_>, intake: &Intake) {
        let Self { job: BackgroundJob { fan_out, task }, answer } = self;
        if let Task::Configure(configure) = &task {
            let result =
                settings.change(configure).map(|()| 0).map_err(|error| format!("ERR {error}"));
            return tell(&answer, settings.alarm, fan_out, result);
        }
        if let Task::Offload(job) = task {
            return offload(job, settings, &intake.offload_pool, &answer, fan_out);
        }
        if let Task::AskNodes(questions) = task {
            let alarm = settings.alarm.clone();
            return match &intake.control {
                Some(control) => {
                    let told = move |result| tell(&answer, &alarm, fan_out, result);
                    control.ask(questions, Box::new(told));
                }
                None => tell(&answer, &alarm, fan_out, Err("ERR no cluster".to_owned())),
            };
        }
        let (shared, alarm, sender) =
            (settings.handles.shared.clone(), settings.alarm.clone(), answer.clone());
        let intake = intake.clone();
        let work = move || {
            let result = match &task {
                Task::Cluster(wishes) => wishes
                    .iter()
                    .try_for_each(|cluster_change| {
                        change_cluster(&intake, &shared, cluster_change).map(drop)
                    })
                    .map(|()| wishes.len() as i64),
                Task::TakeSlots { id, number } => {
                    let taken = intake.mover.as_ref().map(|mover| mover.take(*id, *number));
                    taken.transpose().map(|_| 0)
                }
                Task::AwaitSlots(id) => {
                    let ended = intake.mover.as_ref().map(|mover| mover.await_end(*id));
                    ended.transpose().map(|_| 0)
                }
                Task::ClusterIfEmpty { slot, why, cluster_change } => {
                    let change = |cluster_change: &ClusterChange| {
                        change_cluster(&intake, &shared, cluster_change)
                    };
                    change_if_empty(&intake.doors, &shared, (*slot, why), cluster_change, change)
                        .map(|()| 0)
                }
                Task::Follow { of, is_later } => follow(&intake.follower, of, *is_later),
                Task::Failover { request, is_later } => {
                    intake.follower.fail_over(request.clone(), *is_later).map(|()| 0)
                }
                Task::Migrate { words, database, moved } => {
                    let (doors, args) = (&intake.doors, words.as_args());
                    migrate(doors, &shared, tls_proxy::open, database.0, args, moved).map(i64::from)
                }
                Task::ChangeDefinitions(words) => match &intake.control {
                    Some(control) => index_definitions::agree(&shared, control, words.as_args()),
                    None => do_with_files(&task, &shared),
                },
                _ => do_with_files(&task, &shared),
            };
            tell(&sender, &alarm, fan_out, result);
        };
        if let Err(error) = thread::Builder::new().name("errand".to_owned()).spawn(work) {
            tell(&answer, settings.alarm, fan_out, Err(format!("ERR no thread for it: {error}")));
        }
    }
}

/// Makes the server a replica of this host and port, or a primary.
fn follow(follower: &Follower, of: &str, is_later: bool) -> Result<i64, String> {
    if is_later {
        follower.follow_soon(of);
        return Ok(0);
    }
    follower.follow(of).map(|()| 0)
}

/// Runs an offloaded command on the thread pool, and notifies the core.
fn offload(
    job: Arc<OffloadJob>,
    settings: &Settings<'_>,
    pool: &OffloadPool,
    answer: &Sender<Answer>,
    fan_out: u32,
) {
    let (alarm, sender) = (settings.alarm.clone(), answer.clone());
    let work = Box::new(move || {
        job.run();
        tell(&sender, &alarm, fan_out, Ok(0));
    });
    if let Err(error) = pool.submit(usize::from(settings.handles.cores), work) {
        tell(answer, settings.alarm, fan_out, Err(format!("ERR no thread for it: {error}")));
    }
}

/// Applies a change through the control plane. Another node may have just requested the same one.
fn change_cluster(
    intake: &Intake,
    shared: &Shared,
    cluster_change: &ClusterChange,
) -> Result<i64, String> {
    let Some(control) = &intake.control else {
        return Err("ERR This instance has cluster support disabled".to_owned());
    };
    if let ClusterChange::Change(Entry::SlotMigrating { to, .. }) = cluster_change
        && let Some(mover) = &intake.mover
        && let Err(why) = mover.send_libraries(*to, &mut Arc::default())
    {
        tracing::warn!("Node {to} has not got the function libraries of this node: {why}");
    }
    match control.grant(cluster_change.clone()) {
        Err(_) if is_so(shared, cluster_change) => Ok(0),
        result => result.map(|()| 0),
    }
}

/// Whether the change is already in effect: the slots belong to their new owner or have left the
/// node that deletes them, the forgotten node is gone, or this node is the primary.
fn is_so(shared: &Shared, cluster_change: &ClusterChange) -> bool {
    let Some(view) = shared.cluster.view() else { return false };
    match cluster_change {
        ClusterChange::Change(Entry::SlotAssign { slots, from: Some(from), to }) => {
            let is_so = |owner| to.map_or(owner != *from, |to| owner == to);
            slots.iter().all(|slot| view.topology.owner(slot).is_some_and(is_so))
        }
        ClusterChange::Change(Entry::NodeForget { node }) => view.topology.node(*node).is_none(),
        ClusterChange::Succeed => {
            view.topology.group_of(view.me).is_some_and(|group| group.primary == view.me)
        }
        _ => false,
    }
}

fn tell(answer: &Sender<Answer>, alarm: &Alarm, fan_out: u32, result: Result<i64, String>) {
    // The core is only gone at shutdown.
    let _ = answer.send((fan_out, result));
    alarm.ring();
}

/// Runs a file job. Returns an integer for the reply, or the error.
pub(crate) fn do_with_files(task: &Task, shared: &Shared) -> Result<i64, String> {
    /// Two jobs may touch the same file.
    static FILES: Mutex<()> = Mutex::new(());
    let _one_at_a_time = FILES.lock().unwrap_or_else(PoisonError::into_inner);
    let (_, config) = shared.config();
    let done = match task {
        Task::ChangeDefinitions(words) => {
            return index_definitions::change(shared, words.as_args());
        }
        Task::StoreDefinitions => return index_definitions::store_present(shared),
        Task::Configure(_)
        | Task::Offload(_)
        | Task::Follow { .. }
        | Task::Failover { .. }
        | Task::Migrate { .. }
        | Task::AskNodes(_)
        | Task::Cluster(_)
        | Task::TakeSlots { .. }
        | Task::AwaitSlots(_)
        | Task::ClusterIfEmpty { .. } => {
            unreachable!("these are not file jobs")
        }
        Task::RewriteFile { is_whole } => {
            let mut config = (*config).clone();
            if let Some(next) = config.replica.next.take() {
                config.replica.of = next;
            }
            if config.cluster.is_enabled {
                // The cluster determines the node's primary.
                config.replica.of.clear();
            }
            let rewritten = rewrite::rewrite_file(&config, *is_whole);
            rewritten.map(|()| note_rewritten_role(shared, &config.replica.of)).map_err(|why| {
                tracing::warn!("CONFIG REWRITE of {} failed: {why}", config.config_file);
                format!("ERR Rewriting config file: {why}")
            })
        }
        Task::SaveUsers => users::save(&config).map_err(|error| {
            tracing::warn!("the users could not be written to {}: {error}", config.aclfile);
            "ERR There was an error trying to save the ACLs. Please check the server logs for more \
             information"
                .to_owned()
        }),
        Task::ChangeLibraries(change) => functions::change(shared, change),
        Task::LoadUsers => {
            shared.change_config(users::load).map_err(|complaint| format!("ERR {complaint}"))
        }
    };
    done.map(|()| 0)
}

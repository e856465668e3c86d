//! The table of *conditions*: each state of a node in which requests fail, or a promise is at risk.
//!
//! The probes, `/health`, the metrics, the log and the status page all read this table. Tests check
//! that each row has its alert in `deploy/monitoring/alerts.yml`, and an entry in the manual.

use eagle_shard::slot::SLOT_COUNT;

use super::{
    AdminAccess, AdminView, replicas,
    state::{
        ReadinessState::{
            self, Draining, Joining, Loading, NotServing, Ready, RefusingWrites, Starting, Syncing,
        },
        cluster_availability,
    },
};
use crate::{
    core::metrics::stats::{ClusterAvailability, StatsSnapshot},
    shared::{
        budget::CoreUsage,
        cluster::MembershipWait,
        replication::{backup::BackupState, replicas::CopyState},
    },
};

/// How long replies may wait for a write or sync before the disk counts as hung, in microseconds.
const DISK_WAIT_US_MAX: u64 = 5_000_000;
/// For how long a crash, or a client that was turned away, is shown, in microseconds.
const RECENT_US: u64 = 600_000_000;
/// A condition is logged once so many consecutive samples have found it.
const SAMPLES_TO_LOG: u32 = 3;

/// A row of the table.
#[derive(Debug)]
pub struct Condition {
    /// Its name in JSON, metrics and the log.
    pub name: &'static str,
    /// The state that it gives the node. With `Ready`, the probes ignore it.
    pub(super) state: ReadinessState,
    /// The alert that fires if it lasts.
    pub alert: &'static str,
    /// Returns its cause and remedy while the node has it.
    find: fn(&AdminView, AdminAccess) -> Option<String>,
}

const fn row(
    name: &'static str,
    state: ReadinessState,
    alert: &'static str,
    find: fn(&AdminView, AdminAccess) -> Option<String>,
) -> Condition {
    Condition { name, state, alert, find }
}

/// All conditions. The first one that a node has decides its state.
pub static CONDITIONS: [Condition; 26] = [
    row("draining", Draining, "EagleDrainingLong", draining),
    row("loading", Loading, "EagleLoadingLong", loading),
    row("shard_stuck", NotServing, "EagleNotServing", shard_stuck),
    row("starting", Starting, "EagleDown", starting),
    row("cluster_down", NotServing, "EagleNotServing", cluster_down),
    row("replica_out_of_sync", Syncing, "EagleNotReadyLong", replica_out_of_sync),
    row("replica_refuses_reads", NotServing, "EagleNotServing", replica_refuses_reads),
    row("replica_empty", Syncing, "EagleNotReadyLong", replica_empty),
    row("disk_failed", RefusingWrites, "EagleRefusesWrites", disk_failed),
    row("disk_hung", RefusingWrites, "EagleRefusesWrites", disk_hung),
    row("pool_deleted", RefusingWrites, "EagleRefusesWrites", pool_deleted),
    row("pool_full", RefusingWrites, "EagleRefusesWrites", pool_full),
    row("too_few_replicas", RefusingWrites, "EagleRefusesWrites", too_few_replicas),
    row("memory_full", RefusingWrites, "EagleRefusesWrites", memory_full),
    row("cgroup_full", RefusingWrites, "EagleRefusesWrites", cgroup_full),
    row("cluster_read_only", RefusingWrites, "EagleRefusesWrites", cluster_read_only),
    row("script_busy", RefusingWrites, "EagleRefusesWrites", script_busy),
    row("paused", RefusingWrites, "EagleRefusesWrites", paused),
    row("joining", Joining, "EagleNotReadyLong", joining),
    row("keys_damaged", Ready, "EagleKeysDamaged", keys_damaged),
    row("no_replica_in_sync", Ready, "EagleDegraded", no_replica_in_sync),
    row("link_down", Ready, "EagleReplicationBroken", link_down),
    row("snapshot_failed", Ready, "EagleSnapshotFailed", snapshot_failed),
    row("backup_failing", Ready, "EagleBackupFailing", backup_failing),
    row("crashed", Ready, "EagleCrashed", crashed),
    row("clients_dropped", Ready, "EagleDropsClients", clients_dropped),
];

/// The conditions that a node has, each with its reason.
pub(super) fn current(view: &AdminView, access: AdminAccess) -> Vec<(&'static Condition, String)> {
    CONDITIONS.iter().filter_map(|it| Some((it, (it.find)(view, access)?))).collect()
}

/// What the conditions need to know of earlier samples.
#[derive(Debug, Default)]
pub struct ConditionHistory {
    /// For each row, how many consecutive samples have found it.
    samples: [u32; CONDITIONS.len()],
    dropped_clients: u64,
    /// When that count last grew, in monotonic microseconds.
    last_drop_us: Option<u64>,
}

/// Takes a sample, and logs the conditions that have begun or ended. A start and a stop have their
/// own lines.
pub(super) fn record_sample(view: &mut AdminView) {
    let dropped = reports(view).map(|(_, it)| &it.stats).map(|stats| {
        stats.rejected_connections + stats.evicted_clients + stats.closed_by_output_limit
    });
    let dropped = dropped.sum();
    if dropped > std::mem::replace(&mut view.conditions.dropped_clients, dropped) {
        view.conditions.last_drop_us = Some(view.now.mono_us);
    }
    for (nth, Condition { name, state, find, .. }) in CONDITIONS.iter().enumerate() {
        let reason = find(view, AdminAccess::NoLogin)
            .filter(|_| !matches!(state, Starting | Loading | Draining));
        let samples = &mut view.conditions.samples[nth];
        let before = std::mem::take(samples);
        if let Some(reason) = reason {
            *samples = before.saturating_add(1);
            if *samples == SAMPLES_TO_LOG {
                tracing::warn!("The condition {name} has begun: {reason}");
            }
        } else if before >= SAMPLES_TO_LOG {
            tracing::info!("The condition {name} has ended");
        }
    }
}

/// The cores that have reported, with their numbers.
fn reports(view: &AdminView) -> impl Iterator<Item = (usize, &StatsSnapshot)> {
    view.cores.iter().enumerate().filter_map(|(nth, core)| Some((nth, core.metrics.as_ref()?)))
}

/// The names of these shards, if there are any.
fn shard_names(shards: impl Iterator<Item = usize>) -> Option<String> {
    let names = Vec::from_iter(shards.map(|nth| format!("shard {nth}")));
    (!names.is_empty()).then(|| names.join(", "))
}

fn shards_with(view: &AdminView, predicate: fn(&StatsSnapshot) -> bool) -> Option<String> {
    shard_names(reports(view).filter(|(_, it)| predicate(it)).map(|(nth, _)| nth))
}

fn draining(view: &AdminView, _: AdminAccess) -> Option<String> {
    view.is_draining.then(|| "the server is shutting down".to_owned())
}

fn loading(view: &AdminView, _: AdminAccess) -> Option<String> {
    let loading = &view.shared.loading;
    let bytes = loading.is_loading().then(|| loading.bytes())?;
    Some(format!("{} of {} bytes of the pools are loaded", bytes.bytes_done, bytes.bytes_total))
}

/// The watchdog has found a core in a wait that will never end.
fn shard_stuck(view: &AdminView, _: AdminAccess) -> Option<String> {
    let shards = shard_names(view.shared.heartbeat.stuck_cores().into_iter())?;
    Some(format!("{shards} is stuck. Restart the server if it does not recover"))
}

fn starting(view: &AdminView, _: AdminAccess) -> Option<String> {
    let silent = (0..view.cores.len()).filter(|core| view.cores[*core].metrics.is_none());
    Some(format!("{} is starting", shard_names(silent)?))
}

fn cluster_down(view: &AdminView, _: AdminAccess) -> Option<String> {
    (cluster_availability(view) == ClusterAvailability::Down).then(|| cluster_down_reason(view))
}

fn cluster_read_only(view: &AdminView, _: AdminAccess) -> Option<String> {
    (cluster_availability(view) == ClusterAvailability::ReadOnly).then(|| cluster_down_reason(view))
}

fn cluster_down_reason(view: &AdminView) -> String {
    let cluster = view.shared.cluster.view();
    let assigned = cluster.as_ref().map_or(0, |cluster| cluster.topology.assigned_slot_count());
    let is_group = view.config.cluster.is_failover_group();
    let conflict = cluster.as_ref().and_then(|cluster| cluster.raft.group_conflict.as_ref());
    if let Some(conflict) = conflict {
        return conflict.clone();
    }
    let reason = if assigned < SLOT_COUNT && is_group {
        "it has no primary yet. Start all nodes of cluster-join, and read their logs".to_owned()
    } else if assigned < SLOT_COUNT {
        format!("{assigned} of {SLOT_COUNT} slots have an owner. Give each slot an owner")
    } else {
        "this node does not reach a majority of the nodes. Start them, and check the network"
            .to_owned()
    };
    format!("the {} is down: {reason}", if is_group { "failover group" } else { "cluster" })
}

/// Why a replica lacks some of its primary's data.
fn link_state(view: &AdminView, access: AdminAccess) -> String {
    let link = view.shared.primary_link.status();
    match (link.is_up, &*link.down_reason) {
        (true, _) => "it is catching up",
        (false, "") if link.is_syncing => "a full sync is in progress",
        (false, "") => "it has no link yet",
        (false, reason) => access.error_text(reason),
    }
    .to_owned()
}

/// A member that could not take over. Its primary must not be stopped meanwhile.
fn replica_out_of_sync(view: &AdminView, access: AdminAccess) -> Option<String> {
    let cluster = view.shared.cluster.view()?;
    let config = &view.config.cluster;
    // A node that has just joined a failover group is no replica yet.
    let group = match config.is_failover_group() && !config.is_witness {
        true => cluster.topology.failover_group()?,
        false => cluster.topology.group_of(cluster.me)?,
    };
    // An asynchronous replica is never in sync, and only needs its link.
    let is_current =
        group.in_sync.contains(&cluster.me) || config.is_async && view.shared.primary_link.is_up();
    (group.primary != cluster.me && !is_current).then(|| {
        let reason = link_state(view, access);
        format!("this replica does not have all keys of {}: {reason}", group.primary)
    })
}

fn lacks_link(view: &AdminView) -> bool {
    let is_replica = !view.config.replica.primary.is_empty() && !view.config.cluster.is_witness;
    is_replica && !view.shared.primary_link.is_up()
}

fn replica_refuses_reads(view: &AdminView, access: AdminAccess) -> Option<String> {
    (lacks_link(view) && !view.config.replica.serves_stale).then(|| {
        let reason = link_state(view, access);
        format!("'replica-serve-stale-data' is no, and this replica has no link: {reason}")
    })
}

/// A reader would take each key for missing. A member is judged by its group's state instead.
fn replica_empty(view: &AdminView, access: AdminAccess) -> Option<String> {
    let is_empty = || reports(view).all(|(_, it)| it.databases.iter().all(|db| db.keys == 0));
    (lacks_link(view) && view.shared.cluster.view().is_none() && is_empty())
        .then(|| format!("this replica has no data yet: {}", link_state(view, access)))
}

fn disk_failed(view: &AdminView, _: AdminAccess) -> Option<String> {
    let shards = shards_with(view, |it| it.has_storage_failed)?;
    Some(format!("{shards} cannot write to the disk. Check the disk, then restart the server"))
}

fn disk_hung(view: &AdminView, _: AdminAccess) -> Option<String> {
    let shards = shards_with(view, |it| it.disk_wait_us > DISK_WAIT_US_MAX)?;
    Some(format!("writes wait, because the disk of {shards} does not answer. Check the disk"))
}

fn pool_deleted(view: &AdminView, _: AdminAccess) -> Option<String> {
    (view.shared.integrity.has_unlinked_pool())
        .then(|| "a pool was deleted or replaced. Reads work. See the log".to_owned())
}

fn pool_full(view: &AdminView, _: AdminAccess) -> Option<String> {
    let shards = shards_with(view, |it| it.lacks_storage_space && !it.has_storage_failed)?;
    Some(format!(
        "the pool of {shards} cannot grow: the disk is full, or 'pool-size-max' is reached. Reads \
         and deletes work. Free disk space, or delete keys"
    ))
}

fn too_few_replicas(view: &AdminView, _: AdminAccess) -> Option<String> {
    let (replica, good) = (&view.config.replica, view.shared.replicas.good_count());
    if !replica.primary.is_empty() {
        return None;
    } else if good < replica.min_replicas as usize {
        return Some(format!(
            "'min-replicas-to-write' is {}, and there are {good} such replicas. Reads work. Start \
             more replicas, or check their links",
            replica.min_replicas
        ));
    }
    (view.shared.replicas.copy_state() == CopyState::Refusing).then(|| {
        "no replica is in sync, so only one disk would have a write. Repair a replica, or set \
         'single-copy-writes yes'"
            .to_owned()
    })
}

fn memory_full(view: &AdminView, _: AdminAccess) -> Option<String> {
    let (budget, limit) = (&view.shared.budget, view.config.maxmemory);
    let lacks_memory = reports(view).any(|(_, it)| it.lacks_memory);
    // With an empty `CoreUsage`, "elsewhere" means on any core.
    (limit > 0 && lacks_memory && !budget.can_free_elsewhere(CoreUsage::default())).then(|| {
        let used = budget.used_bytes();
        format!(
            "{used} bytes are used, the program included, 'maxmemory' is {limit}, and no key may \
             be evicted. Reads and deletes work. Delete keys, or raise 'maxmemory'. For a cache, \
             set 'maxmemory-policy allkeys-lru'"
        )
    })
}

fn cgroup_full(view: &AdminView, _: AdminAccess) -> Option<String> {
    let is_full = view.config.cgroup_oom_guard
        && view.config.replica.is_primary()
        && view.shared.physical_budget(&view.config).growth_bytes_max() == Some(0);
    is_full.then(|| {
        "the data fills the memory limit of the cgroup. Reads and deletes work. Raise that limit, \
         or set 'maxmemory' to 80 % of it and a 'maxmemory-policy'"
            .to_owned()
    })
}

fn script_busy(view: &AdminView, _: AdminAccess) -> Option<String> {
    (view.shared.count_busy_scripts() > 0).then(|| {
        "a script has exceeded 'busy-reply-threshold', so the commands on its keys get BUSY. Send \
         SCRIPT KILL or FUNCTION KILL"
            .to_owned()
    })
}

fn paused(view: &AdminView, _: AdminAccess) -> Option<String> {
    let (actions, ms) =
        reports(view).find_map(|(_, it)| it.paused.filter(|_| it.has_client_pause))?;
    let seconds = ms.div_ceil(1000);
    Some(format!("{actions} commands are paused for another {seconds} s. Send CLIENT UNPAUSE"))
}

/// The operator must not stop the next node yet, although this one serves.
fn joining(view: &AdminView, _: AdminAccess) -> Option<String> {
    joining_reason(view).map(str::to_owned)
}

fn joining_reason(view: &AdminView) -> Option<&'static str> {
    if view.config.follows_source() && !view.shared.primary_link.is_up() {
        return Some("the group is not in sync with the server that it follows");
    }
    let cluster = view.shared.cluster.view()?;
    let (voters, config) = (&cluster.raft.voters, &view.config.cluster);
    // The leader waits for a silent voter. The many learners of a cluster must stay ready
    // meanwhile.
    let up =
        voters.iter().filter(|it| cluster.links.get(it).is_some_and(|link| link.is_up)).count();
    let replaces_voter = config.is_failover_group()
        && !config.is_async
        && !voters.contains(&cluster.me)
        && voters.len() >= 3
        && up <= voters.len() / 2 + 1;
    Some(match cluster.raft.membership_wait.or(replaces_voter.then_some(MembershipWait::Vote))? {
        MembershipWait::Announcement => "the leader does not have this node's announcement yet",
        MembershipWait::Predecessor => "the lost node that had this address is still a member",
        MembershipWait::Vote => "this node does not vote yet",
    })
}

fn keys_damaged(view: &AdminView, _: AdminAccess) -> Option<String> {
    let shards = shards_with(view, |it| !it.damaged_keys.is_empty())?;
    Some(format!("reads of some keys of {shards} get IOERR. Check the disk, and write them again"))
}

fn no_replica_in_sync(view: &AdminView, _: AdminAccess) -> Option<String> {
    let reasons = replicas::degraded_reasons(view);
    (!reasons.is_empty()).then(|| reasons.join("; "))
}

fn link_down(view: &AdminView, access: AdminAccess) -> Option<String> {
    lacks_link(view).then(|| format!("this replica gets no writes: {}", link_state(view, access)))
}

fn snapshot_failed(view: &AdminView, access: AdminAccess) -> Option<String> {
    let error =
        view.shared.snapshots.has_failed().then(|| view.shared.status.snapshot_error.load())?;
    Some(format!("the snapshot has failed: {}", access.error_text(&error)))
}

fn backup_failing(view: &AdminView, access: AdminAccess) -> Option<String> {
    let backup = view.shared.backup.load();
    matches!(backup.state, BackupState::Failing | BackupState::Foreign)
        .then(|| format!("the backup has failed: {}", access.error_text(&backup.error)))
}

fn crashed(view: &AdminView, _: AdminAccess) -> Option<String> {
    let is_recent = view.now.mono_us < view.shared.started_mono_us + RECENT_US;
    (is_recent && view.shared.status.follows_crash())
        .then(|| "the previous process did not shut down. Read the end of its log".to_owned())
}

fn clients_dropped(view: &AdminView, _: AdminAccess) -> Option<String> {
    (view.now.mono_us < view.conditions.last_drop_us? + RECENT_US).then(|| {
        "clients were refused or closed by 'maxclients', 'maxmemory-clients' or \
         'client-output-buffer-limit'. INFO stats counts them"
            .to_owned()
    })
}

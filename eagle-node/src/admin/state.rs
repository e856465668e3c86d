//! The node's state for readiness and liveness checks, and the reasons why it is not ready.

use std::time::Duration;

use eagle_shard::slot::SLOT_COUNT;

use super::{AdminAccess, AdminView};
use crate::{
    core::metrics::stats::{ClusterAvailability, StatsSnapshot},
    shared::{budget::CoreUsage, cluster::MembershipWait, replication::replicas::CopyState},
};

/// How long a core may be unresponsive before it counts as hung. Far longer than any command that a
/// client would wait for.
const UNRESPONSIVE_MAX: Duration = Duration::from_secs(60);

/// The overall state of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReadinessState {
    /// Starting up; not all cores have reported yet.
    Starting,
    /// Loading its data from the pools (the shards' storage files).
    Loading,
    /// Finishing the requests that have arrived and accepting no new ones.
    Draining,
    /// Running, but not serving some or all of its keys.
    NotServing,
    /// A cluster replica that is not *in sync*: it may lack writes that its primary has
    /// acknowledged.
    Syncing,
    /// Serving, but rejecting some writes.
    RefusingWrites,
    /// Serving, but its cluster may not survive the loss of another node yet.
    Joining,
    /// Serving all commands.
    Ready,
}

impl ReadinessState {
    /// Whether a load balancer may send clients.
    pub(super) fn is_serving(self) -> bool {
        matches!(self, Self::Ready | Self::Joining | Self::RefusingWrites)
    }

    /// All states.
    pub(super) const ALL: [Self; 8] = [
        Self::Starting,
        Self::Loading,
        Self::Draining,
        Self::NotServing,
        Self::Syncing,
        Self::RefusingWrites,
        Self::Joining,
        Self::Ready,
    ];

    /// Its name in JSON and metrics.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Loading => "loading",
            Self::Draining => "draining",
            Self::NotServing => "not_serving",
            Self::Syncing => "syncing",
            Self::RefusingWrites => "refusing_writes",
            Self::Joining => "joining",
            Self::Ready => "ready",
        }
    }
}

/// The node's state, and the reasons why it is not ready.
pub(super) fn state(
    view: Option<&AdminView>,
    access: AdminAccess,
) -> (ReadinessState, Vec<String>) {
    let Some(view) = view else {
        return (ReadinessState::Starting, vec!["the server is starting".to_owned()]);
    };
    if view.is_draining {
        return (ReadinessState::Draining, vec!["the server is shutting down".to_owned()]);
    }
    let loading = &view.shared.loading;
    if loading.is_loading() {
        let bytes = loading.bytes();
        let reason =
            format!("{} of {} bytes of the pools are loaded", bytes.bytes_done, bytes.bytes_total);
        return (ReadinessState::Loading, vec![reason]);
    }
    // Cores that the watchdog has found in a wait that will never end.
    let stuck = view.shared.heartbeat.stuck_cores();
    if !stuck.is_empty() {
        let reason =
            |core| format!("shard {core} is stuck. Restart the server if it does not recover");
        return (ReadinessState::NotServing, stuck.iter().map(reason).collect());
    }
    let unreported: Vec<usize> =
        (0..view.cores.len()).filter(|core| view.cores[*core].metrics.is_none()).collect();
    if !unreported.is_empty() {
        return (
            ReadinessState::Starting,
            unreported.iter().map(|core| format!("shard {core} is starting")).collect(),
        );
    }
    let cluster = cluster_availability(view);
    if cluster == ClusterAvailability::Down {
        return (ReadinessState::NotServing, vec![cluster_down_reason(view)]);
    }
    if let Some(reason) = out_of_sync_reason(view, access) {
        return (ReadinessState::Syncing, vec![reason]);
    }
    let mut rejections = write_rejections(view);
    if cluster == ClusterAvailability::ReadOnly {
        rejections.push(cluster_down_reason(view));
    }
    if !rejections.is_empty() {
        return (ReadinessState::RefusingWrites, rejections);
    }
    match joining_reason(view) {
        Some(reason) => (ReadinessState::Joining, vec![reason.to_owned()]),
        None => (ReadinessState::Ready, Vec::new()),
    }
}

/// Why the operator must not stop the next node yet, although this one serves.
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

/// Why a load balancer must not send the primary's clients here. Empty if it may. A primary that
/// refuses writes still qualifies, because its clients must be able to delete keys.
pub(super) fn reasons_against_primary(
    view: Option<&AdminView>,
    access: AdminAccess,
) -> Vec<String> {
    let (state, reasons) = state(view, access);
    let Some(view) = view.filter(|_| state.is_serving()) else { return reasons };
    let role = role(view);
    if role != "primary" {
        vec![format!("this node is a {role}")]
    } else if cluster_availability(view) != ClusterAvailability::Up
        || view.shared.failover_group().is_some_and(|group| !group.is_serving)
    {
        vec!["a majority of the nodes has not confirmed this node as the primary".to_owned()]
    } else {
        Vec::new()
    }
}

/// `primary`, `replica` or `witness`, whether or not the node serves.
pub(super) fn role(view: &AdminView) -> &'static str {
    let is_replica = view.shared.cluster.view().is_some_and(|cluster| {
        cluster.topology.group_of(cluster.me).is_none_or(|group| group.primary != cluster.me)
    });
    if view.config.cluster.is_witness {
        "witness"
    } else if is_replica || !view.config.replica.primary.is_empty() {
        "replica"
    } else {
        "primary"
    }
}

/// Whether the node has started and only the cluster keeps it from serving. The cluster may need
/// this node in order to form or to reach a majority. A replica may need a full sync first.
pub(super) fn is_waiting_for_cluster(view: &AdminView) -> bool {
    let (state, _) = state(Some(view), AdminAccess::NoLogin);
    matches!(state, ReadinessState::NotServing | ReadinessState::Syncing | ReadinessState::Joining)
        && view.shared.heartbeat.stuck_cores().is_empty()
}

/// Why this replica could not take over, if so. Its primary must not be stopped meanwhile.
fn out_of_sync_reason(view: &AdminView, access: AdminAccess) -> Option<String> {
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
        let link = view.shared.primary_link.status();
        let reason = match (link.is_up, &*link.down_reason) {
            (true, _) => "it is catching up",
            (false, "") if link.is_syncing => "a full sync is in progress",
            (false, "") => "it has no link yet",
            (false, reason) => access.error_text(reason),
        };
        format!("this replica does not have all keys of {}: {reason}", group.primary)
    })
}

/// The cluster's availability to clients: the minimum over all cores.
pub(super) fn cluster_availability(view: &AdminView) -> ClusterAvailability {
    let metrics = view.cores.iter().filter_map(|core| core.metrics.as_ref());
    metrics.map(|metrics| metrics.availability).min().unwrap_or(ClusterAvailability::Up)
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

fn write_rejections(view: &AdminView) -> Vec<String> {
    let mut reasons = Vec::new();
    let failed = matching_core_names(view, |metrics| metrics.has_storage_failed);
    if !failed.is_empty() {
        reasons.push(format!(
            "{failed} cannot write to the disk. Check the disk, then restart the server"
        ));
    }
    if view.shared.integrity.has_unlinked_pool() {
        reasons.push("a pool was deleted or replaced. Reads work. See the log".to_owned());
    }
    let full = matching_core_names(view, |metrics| {
        metrics.lacks_storage_space && !metrics.has_storage_failed
    });
    if !full.is_empty() {
        reasons.push(format!(
            "the pool of {full} cannot grow: the disk is full, or 'pool-size-max' is reached. \
             Reads and deletes work. Free disk space, or delete keys"
        ));
    }
    let (replica, good) = (&view.config.replica, view.shared.replicas.good_count());
    if replica.primary.is_empty() && good < replica.min_replicas as usize {
        reasons.push(format!(
            "'min-replicas-to-write' is {}, and there are {good} such replicas. Reads work. Start \
             more replicas, or check their links",
            replica.min_replicas
        ));
    }
    if replica.primary.is_empty() && view.shared.replicas.copy_state() == CopyState::Refusing {
        reasons.push(
            "no replica is in sync, so only one disk would have a write. Repair a replica, or set \
             'single-copy-writes yes'"
                .to_owned(),
        );
    }
    let (budget, limit) = (&view.shared.budget, view.config.maxmemory);
    let lacks_memory = view
        .cores
        .iter()
        .filter_map(|core| core.metrics.as_ref())
        .any(|metrics| metrics.lacks_memory);
    // With an empty `CoreUsage`, "elsewhere" means on any core.
    if limit > 0 && lacks_memory && !budget.can_free_elsewhere(CoreUsage::default()) {
        let used = budget.used_bytes();
        reasons.push(format!(
            "{used} bytes are used, the program included, 'maxmemory' is {limit}, and no key may \
             be evicted. Reads and deletes work. Delete keys, or raise 'maxmemory'. For a cache, \
             set 'maxmemory-policy allkeys-lru'"
        ));
    }
    if view.config.cgroup_oom_guard
        && replica.is_primary()
        && view.shared.physical_budget(&view.config).growth_bytes_max() == Some(0)
    {
        reasons.push(
            "the data fills the memory limit of the cgroup. Reads and deletes work. Raise that \
             limit, or set 'maxmemory' to 80 % of it and a 'maxmemory-policy'"
                .to_owned(),
        );
    }
    reasons
}

/// The names of the cores whose metrics match the predicate.
fn matching_core_names(view: &AdminView, predicate: fn(&StatsSnapshot) -> bool) -> String {
    let cores = view.cores.iter().enumerate();
    let cores = cores.filter(|(_, core)| core.metrics.as_ref().is_some_and(predicate));
    cores.map(|(core, _)| format!("shard {core}")).collect::<Vec<_>>().join(", ")
}

/// The cores that have been unresponsive for long enough to count as hung. During shutdown, an
/// unresponsive core is not hung.
pub(super) fn hung_cores(view: &AdminView) -> Vec<usize> {
    let is_hung =
        |core: &usize| !view.is_draining && view.cores[*core].unresponsive_for > UNRESPONSIVE_MAX;
    (0..view.cores.len()).filter(is_hung).collect()
}

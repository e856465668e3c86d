//! The node's state for readiness and liveness checks, and the reasons why it is not ready.

use std::time::Duration;

use eagle_shard::slot::SLOT_COUNT;

use super::View;
use crate::{
    core::metrics::stats::{ClusterAvailability, Figures},
    shared::budget::MemoryPart,
};

/// How long a core may be unresponsive before it counts as hung. Far longer than any command that a
/// client would wait for.
const SILENT_MAX: Duration = Duration::from_secs(60);

/// The overall state of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// Starting up; not all cores have reported yet.
    Starting,
    /// Loading its pools.
    Loading,
    /// Finishing the requests that have arrived and accepting no new ones.
    Draining,
    /// Running, but not serving some or all of its keys.
    NotServing,
    /// A cluster replica that is not in sync with its primary.
    Syncing,
    /// Serving, but rejecting some writes.
    RefusingWrites,
    /// Serving all commands.
    Ready,
}

impl State {
    /// All states.
    pub(super) const ALL: [Self; 7] = [
        Self::Starting,
        Self::Loading,
        Self::Draining,
        Self::NotServing,
        Self::Syncing,
        Self::RefusingWrites,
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
            Self::Ready => "ready",
        }
    }
}

/// The node's state, and the reasons why it is not ready.
pub(super) fn state(view: Option<&View>) -> (State, Vec<String>) {
    let Some(view) = view else { return (State::Starting, vec!["the node starts".to_owned()]) };
    if view.is_draining {
        return (State::Draining, vec!["the node was asked to end".to_owned()]);
    }
    let loading = &view.shared.loading;
    if loading.is_on() {
        let bytes = loading.bytes();
        let why =
            format!("{} of {} bytes of the pools are loaded", bytes.bytes_done, bytes.bytes_total);
        return (State::Loading, vec![why]);
    }
    let stuck = view.shared.pulse.stuck();
    if !stuck.is_empty() {
        let why = |core| {
            format!("core {core} is stuck and answers nobody. Restart the server if it stays so")
        };
        return (State::NotServing, stuck.iter().map(why).collect());
    }
    let silent: Vec<usize> =
        (0..view.cores.len()).filter(|core| view.cores[*core].figures.is_none()).collect();
    if !silent.is_empty() {
        return (
            State::Starting,
            silent.iter().map(|core| format!("core {core} has not said anything yet")).collect(),
        );
    }
    let cluster = cores_serve(view);
    if cluster == ClusterAvailability::Nothing {
        return (State::NotServing, vec![why_cluster_is_down(view)]);
    }
    if let Some(why) = why_out_of_sync(view) {
        return (State::Syncing, vec![why]);
    }
    let mut refusals = refusals(view);
    if cluster == ClusterAvailability::Reads {
        refusals.push(why_cluster_is_down(view));
    }
    (if refusals.is_empty() { State::Ready } else { State::RefusingWrites }, refusals)
}

/// Whether the node has started and only the cluster keeps it from serving. The cluster may need
/// this node in order to form or to reach a majority. A replica may need a full sync first.
pub(super) fn is_kept_by_cluster(view: &View) -> bool {
    matches!(state(Some(view)).0, State::NotServing | State::Syncing)
        && view.shared.pulse.stuck().is_empty()
}

/// Why this replica could not take over, if so. Its primary must not be stopped meanwhile.
fn why_out_of_sync(view: &View) -> Option<String> {
    let cluster = view.shared.cluster.view()?;
    let group = cluster.topology.group_of(cluster.me)?;
    let is_behind = group.primary != cluster.me && !group.in_sync.contains(&cluster.me);
    is_behind.then(|| {
        let link = view.shared.following.link();
        let why = match (link.is_up, &*link.why) {
            (true, _) => "it catches up",
            (false, "") if link.is_copying => "it copies them",
            (false, "") => "it has no link yet",
            (false, why) => why,
        };
        format!("this replica does not have all keys of {}: {why}", group.primary)
    })
}

/// The cluster's availability to clients: the minimum over all cores.
pub(super) fn cores_serve(view: &View) -> ClusterAvailability {
    let figures = view.cores.iter().filter_map(|core| core.figures.as_ref());
    figures.map(|figures| figures.serves).min().unwrap_or(ClusterAvailability::Everything)
}

fn why_cluster_is_down(view: &View) -> String {
    let cluster = view.shared.cluster.view();
    let assigned = cluster.as_ref().map_or(0, |cluster| cluster.topology.assigned());
    let why = if assigned < SLOT_COUNT {
        format!("{assigned} of {SLOT_COUNT} slots have an owner. Give each slot an owner")
    } else {
        "this node does not reach a majority of the nodes. Start them, and check the network"
            .to_owned()
    };
    format!("the cluster is down: {why}")
}

fn refusals(view: &View) -> Vec<String> {
    let mut reasons = Vec::new();
    let failed = cores_that(view, |figures| figures.has_failed);
    if !failed.is_empty() {
        reasons.push(format!(
            "{failed} cannot write to the disk. Check the disk, then restart the server"
        ));
    }
    let full = cores_that(view, |figures| figures.lacks_space && !figures.has_failed);
    if !full.is_empty() {
        reasons.push(format!(
            "the pool of {full} cannot grow: the disk is full, or 'pool-size-max' is reached. \
             Reads and deletes work. Free disk space, or delete keys"
        ));
    }
    let (replica, good) = (&view.config.replica, view.shared.replicas.good());
    if replica.of.is_empty() && good < replica.least as usize {
        reasons.push(format!(
            "'min-replicas-to-write' is {}, and there are {good} such replicas. Reads work. Start \
             more replicas, or look why they do not follow",
            replica.least
        ));
    }
    let (budget, limit) = (&view.shared.budget, view.config.maxmemory);
    let lacks_memory = view
        .cores
        .iter()
        .filter_map(|core| core.figures.as_ref())
        .any(|figures| figures.lacks_memory);
    if limit > 0 && lacks_memory && !budget.relief_beside(MemoryPart::default()) {
        let used = budget.used();
        reasons.push(format!(
            "{used} bytes are used, the program included, 'maxmemory' is {limit}, and no key may \
             be evicted. Reads and deletes work. Delete keys, or raise 'maxmemory'"
        ));
    }
    reasons
}

/// The names of the cores whose metrics match the predicate.
fn cores_that(view: &View, are_so: fn(&Figures) -> bool) -> String {
    let cores = view.cores.iter().enumerate();
    let cores = cores.filter(|(_, core)| core.figures.as_ref().is_some_and(are_so));
    cores.map(|(core, _)| format!("core {core}")).collect::<Vec<_>>().join(", ")
}

/// The cores that have been unresponsive for long enough to count as hung. During shutdown, an
/// unresponsive core is not hung.
pub(super) fn silent_cores(view: &View) -> Vec<usize> {
    let is_silent = |core: &usize| !view.is_draining && view.cores[*core].silent > SILENT_MAX;
    (0..view.cores.len()).filter(is_silent).collect()
}

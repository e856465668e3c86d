//! The node's state for readiness and liveness checks. It follows from the [`conditions`].

use std::time::Duration;

use super::{AdminAccess, AdminView, conditions};
use crate::core::metrics::stats::ClusterAvailability;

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
    /// acknowledged. Or another replica that has no data yet.
    Syncing,
    /// Serving, but rejecting or delaying some writes.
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
    let found = conditions::current(view, access);
    let state = found.first().map_or(ReadinessState::Ready, |(condition, _)| condition.state);
    let own =
        found.into_iter().filter(|(it, _)| it.state == state && state != ReadinessState::Ready);
    (state, own.map(|(_, reason)| reason).collect())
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

/// The cluster's availability to clients: the minimum over all cores.
pub(super) fn cluster_availability(view: &AdminView) -> ClusterAvailability {
    let metrics = view.cores.iter().filter_map(|core| core.metrics.as_ref());
    metrics.map(|metrics| metrics.availability).min().unwrap_or(ClusterAvailability::Up)
}

/// The cores that have been unresponsive for long enough to count as hung. During shutdown, an
/// unresponsive core is not hung.
pub(super) fn hung_cores(view: &AdminView) -> Vec<usize> {
    let is_hung =
        |core: &usize| !view.is_draining && view.cores[*core].unresponsive_for > UNRESPONSIVE_MAX;
    (0..view.cores.len()).filter(is_hung).collect()
}

//! Automatic rebalancing (`cluster-rebalance auto`): a node that has just joined takes its share of
//! the slots, or becomes a replica.
//!
//! It acts once the topology has been stable for a while. If another node is faster, the change is
//! rejected and this node retries later.

use std::time::{Duration, Instant};

use super::{Mover, empty_check::change_if_empty};
use crate::{
    core::jobs::ClusterChange,
    shared::cluster::View,
    topology::{Entry, NodeId},
};

/// How long the topology must have been unchanged.
const SETTLED: Duration = Duration::from_secs(5);
/// How long a node waits if another new node is the better replica, so that the other goes first.
const SETTLED_FOR_SECOND_CHOICE: Duration = Duration::from_secs(12);

/// The last topology version that this node saw, and since when.
#[derive(Debug)]
pub(super) struct Settled {
    version: u64,
    since: Instant,
}

impl Settled {
    pub(super) fn new() -> Self {
        Self { version: 0, since: Instant::now() }
    }

    /// Whether the topology has been unchanged for a while, and this node reaches all primaries.
    fn is_so(&mut self, view: &View) -> bool {
        let is_reached =
            |node: NodeId| node == view.me || view.links.get(&node).is_some_and(|link| link.is_up);
        let version = view.topology.version();
        if self.version != version || !view.topology.groups().all(|group| is_reached(group.primary))
        {
            *self = Self { version, since: Instant::now() };
        }
        self.since.elapsed() >= SETTLED
    }
}

impl Mover {
    /// Takes slots or becomes a replica, if the node is new and has no keys.
    pub(super) fn take_part(&self, settled: &mut Settled) {
        const HAS_KEYS: &str = "this node has keys";
        let takes_share = self.shared.config().1.cluster.takes_share > 0;
        let Some(view) = self.leading_view().filter(|_| takes_share) else { return };
        if !settled.is_so(&view) {
            return;
        }
        let Some(part) = view.topology.part_of_new(view.me) else { return };
        if let Entry::Replicate { of, .. } = part
            && view.topology.has_better_replica(view.me, of)
            && settled.since.elapsed() < SETTLED_FOR_SECOND_CHOICE
        {
            return;
        }
        *settled = Settled::new();
        let what = match &part {
            Entry::Replicate { of, .. } => format!("replicates the node {of}"),
            Entry::MoveBegin { moves } => {
                let slots: usize = moves.iter().map(|of| of.slots.len()).sum();
                format!("takes {slots} slots from others")
            }
            _ => return,
        };
        let part = Entry::IfSame { version: view.topology.version(), entry: Box::new(part) };
        let change = |change: &ClusterChange| match change {
            ClusterChange::Change(entry) => (self.change)(entry.clone()).map(|()| 0),
            _ => Ok(0),
        };
        let wish = ClusterChange::Change(part);
        match change_if_empty(&self.doors, &self.shared, (None, HAS_KEYS), &wish, change) {
            Ok(()) => tracing::info!("This node is new in its cluster, and {what}"),
            Err(why) => tracing::info!(
                "This node is new in its cluster, and does not take part yet: {}",
                why.trim_start_matches("ERR ")
            ),
        }
    }
}

//! The failover group's state as clients may see it, and the notification of its changes.
//!
//! A node that has lost contact with the majority cannot know who the primary is. After
//! `cluster-node-timeout` it names none, so that its clients turn to another node.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use tokio::sync::{Notify, watch};

use crate::{
    import::files::unix_ms,
    shared::{
        SharedState,
        cluster::failover_group::{GroupMember, GroupStatus},
    },
};

/// How often the state is read without a notification, because a timeout sends none.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The group at one moment.
#[derive(Clone, Debug)]
pub(super) struct GroupSnapshot {
    pub(super) status: GroupStatus,
    /// Whether this node has had contact with the majority recently enough to name the primary.
    is_current: bool,
    /// Whether it has not heard the primary for so long that it forwards no clients.
    pub(super) has_lost_primary: bool,
}

impl GroupSnapshot {
    /// The primary to which clients are sent, if this node knows it.
    pub(super) fn primary(&self) -> Option<&GroupMember> {
        self.status.primary_member().filter(|_| self.is_current)
    }

    /// Whether they differ in more than replication offsets and leases.
    fn differs_from(&self, other: &Self) -> bool {
        fn members(snapshot: &GroupSnapshot) -> impl Iterator<Item = impl PartialEq> {
            let members = snapshot.status.members.iter();
            members.map(|of| (of.id, &of.addresses, of.role, of.is_up, of.is_in_sync))
        }
        (self.is_current, self.status.primary) != (other.is_current, other.status.primary)
            || self.has_lost_primary != other.has_lost_primary
            || !members(self).eq(members(other))
    }
}

/// Reads the group's state, and notifies the tasks that wait for a change.
pub(super) struct GroupTracker {
    shared: Arc<SharedState>,
    /// When a Raft leader was last known.
    last_quorum: Mutex<Option<Instant>>,
    changes: watch::Sender<Arc<GroupSnapshot>>,
}

impl GroupTracker {
    /// Starts tracking. The node must be in a failover group, and have published its first view.
    pub(super) fn new(shared: &Arc<SharedState>) -> Self {
        let changes = watch::Sender::new(Arc::new(read_snapshot(shared, &mut None)));
        Self { shared: Arc::clone(shared), last_quorum: Mutex::default(), changes }
    }

    /// The current state.
    pub(super) fn snapshot(&self) -> GroupSnapshot {
        let mut last_quorum = self.last_quorum.lock().unwrap_or_else(PoisonError::into_inner);
        read_snapshot(&self.shared, &mut last_quorum)
    }

    /// A receiver of the state as of its last change. Its replication offsets are out of date.
    pub(super) fn subscribe(&self) -> watch::Receiver<Arc<GroupSnapshot>> {
        self.changes.subscribe()
    }

    /// Sends each change to the receivers, forever.
    pub(super) async fn publish_changes(&self) {
        let published = Arc::new(Notify::new());
        let notifier = Arc::clone(&published);
        self.shared.cluster.on_change(move || notifier.notify_one());
        loop {
            let snapshot = self.snapshot();
            if snapshot.differs_from(&self.changes.borrow()) {
                self.changes.send_replace(Arc::new(snapshot));
            }
            let _ = tokio::time::timeout(POLL_INTERVAL, published.notified()).await;
        }
    }
}

fn read_snapshot(shared: &SharedState, last_quorum: &mut Option<Instant>) -> GroupSnapshot {
    let status = shared.failover_group().expect("the ports need a failover group");
    if status.has_quorum {
        *last_quorum = Some(Instant::now());
    }
    let (_, config) = shared.config();
    let timeout = Duration::from_millis(config.failover_timeout_ms());
    let is_current = status.is_serving || last_quorum.is_some_and(|at| at.elapsed() < timeout);
    let has_lost_primary = (shared.cluster.view().zip(status.primary))
        .is_some_and(|(view, primary)| view.has_lost_contact(primary, &config, unix_ms()));
    GroupSnapshot { status, is_current, has_lost_primary }
}

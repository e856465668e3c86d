//! Graceful failover: a group's primary hands over to a replica. No client loses its connection.
//!
//! ```text
//!   pause writes ─▶ in-sync replicas catch up ─▶ Raft entry ─▶ replicate the new primary ─▶ MOVED
//!        ▲                     │
//!        └─ resume writes ◀────┴─ timeout
//! ```
//!
//! It is triggered by `CLUSTER FAILOVER`, and by shutdown. In a failover group it is also triggered
//! by `FAILOVER`, and the old primary closes its clients' connections in place of `MOVED`.
//!
//! A *group* is a primary with its replicas. The *in-sync* members of a group are those that have
//! all acknowledged writes. A core is *quiescent* once it has paused writes and has none in
//! progress.

use std::{
    fmt,
    sync::{
        Arc, Mutex,
        mpsc::{self, Receiver},
    },
    thread,
    time::{Duration, Instant},
};

use tokio::sync::mpsc::Sender;

use crate::{
    cluster::{ClusterChangeError, driver::ControlEvent},
    core::jobs::ClusterChange,
    os::ring_mesh::CoreWaker,
    shared::{
        SharedState, cluster::ClusterView, replication::failover::FailoverRequest,
        shutdown::ShutdownState,
    },
    topology::{NodeId, ReplicaGroup, TopologyEntry},
};

/// How long paused writes wait for writes in progress.
const QUIESCE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the replica has to get elected and start serving.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(3);
/// How long shutdown waits for some replica to be in sync.
const IN_SYNC_TIMEOUT: Duration = Duration::from_secs(10);
/// How long writes wait for the new primary's first command, once the link to it is up.
const FIRST_COMMAND_TIMEOUT: Duration = Duration::from_millis(200);
/// The polling interval.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Why a graceful failover has failed. The text is the error reply for the client.
#[derive(Debug)]
pub(crate) enum HandoverError {
    InProgress,
    WritesTimedOut,
    NoReplica,
    UnknownTarget,
    Election(ClusterChangeError),
}

impl fmt::Display for HandoverError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::InProgress => f.write_str("ERR Another failover is under way"),
            Self::WritesTimedOut => {
                f.write_str("ERR Some writes take too long. Try again, or add FORCE")
            }
            Self::NoReplica => f.write_str("ERR No replica is in sync"),
            Self::UnknownTarget => {
                f.write_str("ERR FAILOVER target HOST and PORT is not a replica.")
            }
            Self::Election(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for HandoverError {}

/// Performs graceful failovers. See the [module](self).
#[derive(Clone, Debug)]
pub(crate) struct PrimaryHandover {
    shared: Arc<SharedState>,
    shutdown: Arc<ShutdownState>,
    waker: CoreWaker,
    /// The queue of the cluster thread, which proposes changes through Raft.
    events: Sender<ControlEvent>,
    /// Locked during a failover.
    in_progress: Arc<Mutex<()>>,
}

/// Pauses writes until it is dropped.
struct WritePauseGuard<'s>(&'s PrimaryHandover);

impl<'s> WritePauseGuard<'s> {
    fn new(handover: &'s PrimaryHandover) -> Self {
        handover.shutdown.for_handover.set(true);
        handover.waker.wake_all();
        Self(handover)
    }
}

impl Drop for WritePauseGuard<'_> {
    fn drop(&mut self) {
        self.0.shutdown.for_handover.set(false);
        self.0.waker.wake_all();
    }
}

/// The group of which this node is the primary, if the cluster can elect another.
fn own_group_if_primary(view: &ClusterView) -> Option<&ReplicaGroup> {
    let group = view.topology.group_of(view.me)?;
    (group.primary == view.me && view.raft.leader.is_some()).then_some(group)
}

/// Whether another node is alive and may become the primary without an operator's command.
fn is_candidate(view: &ClusterView, node: NodeId) -> bool {
    view.links.get(&node).is_some_and(|link| link.is_up && !link.no_failover)
}

/// The in-sync replica that takes over at shutdown, preferably a healthy one.
fn choose_candidate(view: &ClusterView) -> Option<NodeId> {
    let in_sync = own_group_if_primary(view)?.in_sync.iter().copied();
    in_sync
        .filter(|node| is_candidate(view, *node))
        .min_by_key(|node| view.links[node].is_unhealthy)
}

impl PrimaryHandover {
    pub(crate) fn new(
        shared: &Arc<SharedState>,
        (shutdown, waker): (&Arc<ShutdownState>, &CoreWaker),
        events: &Sender<ControlEvent>,
    ) -> Self {
        Self {
            shared: Arc::clone(shared),
            shutdown: Arc::clone(shutdown),
            waker: waker.clone(),
            events: events.clone(),
            in_progress: Arc::default(),
        }
    }

    pub(crate) fn wake_cores(&self) {
        self.waker.wake_all();
    }

    /// Hands over to an in-sync replica: the given one, or any. If a write does not finish in time,
    /// the node continues with `is_forced`, and otherwise aborts.
    pub(crate) fn hand_over(
        &self,
        to: Option<NodeId>,
        is_forced: bool,
    ) -> Result<(), HandoverError> {
        self.hand_over_within(to, is_forced, QUIESCE_TIMEOUT)
    }

    /// Carries out a client's `FAILOVER` on the primary of a failover group.
    pub(crate) fn fail_over(&self, request: &FailoverRequest) -> Result<(), HandoverError> {
        let view = self.shared.cluster.view().ok_or(HandoverError::NoReplica)?;
        let group = own_group_if_primary(&view).ok_or(HandoverError::NoReplica)?;
        let find_replica = |(host, port): &(String, u16)| {
            let replicas = group.replicas.keys().filter_map(|node| view.topology.node(*node));
            let mut named = replicas.filter(|node| {
                let at = &node.addresses;
                [&at.host, &at.hostname].iter().any(|name| name.eq_ignore_ascii_case(host))
                    && *port > 0
                    && [at.port, at.tls_port].contains(port)
            });
            named.next_back().map(|node| node.id).ok_or(HandoverError::UnknownTarget)
        };
        let to = request.target.as_ref().map(find_replica).transpose()?;
        // The group would have no primary until the election of a dead node has timed out.
        if to.is_some_and(|to| view.links.get(&to).is_none_or(|link| !link.is_up)) {
            return Err(HandoverError::NoReplica);
        }
        self.hand_over_within(to, request.is_forced, request.timeout.unwrap_or(QUIESCE_TIMEOUT))
    }

    /// Like [`Self::hand_over`], with a time limit for the writes in progress.
    fn hand_over_within(
        &self,
        to: Option<NodeId>,
        is_forced: bool,
        timeout: Duration,
    ) -> Result<(), HandoverError> {
        let Ok(_guard) = self.in_progress.try_lock() else {
            return Err(HandoverError::InProgress);
        };
        let _pause = WritePauseGuard::new(self);
        let started = Instant::now();
        while !self.shutdown.for_handover.are_all_quiescent(self.shared.replicas.cores()) {
            if started.elapsed() >= timeout && is_forced {
                break;
            }
            if started.elapsed() >= timeout {
                return Err(HandoverError::WritesTimedOut);
            }
            thread::sleep(POLL_INTERVAL);
        }
        if !self.shared.config().1.cluster.waits_for_replicas {
            // No reply has waited for the replicas, so they may still lack acknowledged writes.
            while !self.shared.replicas.are_all_caught_up() && started.elapsed() < timeout {
                thread::sleep(POLL_INTERVAL);
            }
        }
        let view = self.shared.cluster.view();
        let candidate = view.as_deref().and_then(|view| {
            Some((
                to.or_else(|| choose_candidate(view))?,
                own_group_if_primary(view)?.primary_epoch,
            ))
        });
        let Some((node, primary_epoch)) = candidate else {
            return Err(HandoverError::NoReplica);
        };
        // This primary's lease (its time-limited right to serve) may still be valid.
        self.elect(TopologyEntry::ElectPrimary {
            node,
            primary_epoch,
            is_forced: false,
            have_leases_ended: false,
        })
        .map_err(HandoverError::Election)
    }

    /// Waits until the entry is applied, and until this node replicates the new primary.
    fn elect(&self, entry: TopologyEntry) -> Result<(), ClusterChangeError> {
        let (deadline, end) = (Instant::now() + ELECTION_TIMEOUT, self.shared.replicas.offset());
        let (sender, receiver) = mpsc::channel();
        // The receiver is gone if the result comes too late.
        let sender = Box::new(move |result| drop(sender.send(result)));
        let change = ControlEvent::ClusterChange(ClusterChange::Propose(entry), sender);
        self.events.blocking_send(change).map_err(|_| ClusterChangeError::ShuttingDown)?;
        receiver.recv_timeout(ELECTION_TIMEOUT).unwrap_or(Err(ClusterChangeError::Undecided))?;
        while !self.shared.primary_link.is_up() && Instant::now() < deadline {
            thread::sleep(POLL_INTERVAL);
        }
        // The new primary is serving once it continues the stream.
        let deadline = deadline.min(Instant::now() + FIRST_COMMAND_TIMEOUT);
        while self.shared.primary_link.status().received_offset <= end && Instant::now() < deadline
        {
            thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Whether the node is the primary of a group with a live replica that may take over.
    fn has_candidate(&self) -> bool {
        let view = self.shared.cluster.view();
        view.as_deref().is_some_and(|view| {
            own_group_if_primary(view)
                .is_some_and(|group| group.replicas.keys().any(|node| is_candidate(view, *node)))
        })
    }

    /// Hands over to a replica before shutdown. If none is in sync it waits, because one may have
    /// just started. The receiver gets whether one has taken over. Returns `None` if there is no
    /// candidate.
    pub(crate) fn start_shutdown_handover(&self, timeout: Duration) -> Option<Receiver<bool>> {
        if !self.has_candidate() {
            return None;
        }
        let (sender, receiver) = mpsc::channel();
        let handover = self.clone();
        let work = move || {
            let deadline = Instant::now() + timeout.min(IN_SYNC_TIMEOUT);
            let shared = &handover.shared;
            let is_ready = || {
                let candidate = shared.cluster.view().and_then(|view| choose_candidate(&view));
                shared.replicas.in_sync_count() > 0 && candidate.is_some()
            };
            while !is_ready() && handover.has_candidate() && Instant::now() < deadline {
                thread::sleep(POLL_INTERVAL);
            }
            if let Err(reason) = handover.hand_over(None, true) {
                tracing::warn!("No replica takes over: {reason}");
            }
            // The node may have exited meanwhile.
            let _ = sender.send(handover.shared.primary_link.is_up());
        };
        thread::Builder::new().name("handover".to_owned()).spawn(work).ok()?;
        Some(receiver)
    }
}

//! The handover: a planned failover, in which a group's primary passes its role to a replica. It is
//! a state machine with no clock or I/O, which a thread (`driver::handover`) and the group
//! simulator drive.
//!
//! ```text
//!   AwaitingCandidate ─▶ Draining ─▶ Electing ─▶ Connecting ─▶ AwaitingStream ─▶ Finished
//!                           └───────────┴─ timeout or rejection ─────────────────────▲
//!                        └──────────────── writes are paused ───────────────┘
//! ```
//!
//! - The election is proposed when the replicas have all writes. So none is lost even if replies do
//!   not wait for replicas, and the old primary needs no full sync.
//! - The paused clients continue when the new primary serves, and get `MOVED`. In a failover group
//!   their connections are closed instead.
//! - Every handover ends in bounded time, and resumes writes.
//!
//! `CLUSTER FAILOVER` and a shutdown start one, and so does `FAILOVER` in a failover group.
//!
//! A *group* is a primary with its replicas. The *in-sync* members of a group are those that have
//! all acknowledged writes. A core is *quiescent* once it has paused writes and has none in
//! progress. A *lease* is a primary's time-limited right to serve.

use std::collections::VecDeque;

use crate::{
    cluster::ClusterChangeError,
    shared::{SharedState, cluster::ClusterView},
    topology::{NodeId, ReplicaGroup, TopologyEntry},
};

/// How long paused writes wait for writes in progress, unless the request has its own limit.
const DRAIN_TIMEOUT_MS: u64 = 2_000;
/// How long the replica has to get elected and start serving.
const ELECTION_TIMEOUT_MS: u64 = 3_000;
/// How long a shutdown waits for some replica to be in sync.
const CANDIDATE_TIMEOUT_MS: u64 = 10_000;
/// How long writes wait for the new primary's first command, once the link to it is up.
const FIRST_COMMAND_TIMEOUT_MS: u64 = 200;

/// Why a handover has failed. The text is the error reply for the client.
#[derive(Debug, thiserror::Error)]
pub enum HandoverError {
    /// Another one is running.
    #[error("ERR Another failover is under way")]
    InProgress,
    /// Writes in progress have not finished in time.
    #[error("ERR Some writes take too long. Try again, or add FORCE")]
    WritesTimedOut,
    /// No replica can take over, or this node is not the primary.
    #[error("ERR No replica is in sync")]
    NoReplica,
    /// The replica has a lower memory limit, which the data exceeds.
    #[error(
        "ERR The new primary would evict keys, because its 'maxmemory' is lower. Set that on the \
         primary for all nodes"
    )]
    WouldEvict,
    /// No replica has the requested address.
    #[error("ERR FAILOVER target HOST and PORT is not a replica.")]
    UnknownTarget,
    /// The election was rejected, or is not decided in time.
    #[error("{0}")]
    Election(ClusterChangeError),
}

/// The parameters of a handover.
#[derive(Clone, Copy, Debug)]
pub struct HandoverRequest {
    /// The next primary. `None` for any in-sync replica.
    pub target: Option<NodeId>,
    /// How long it waits for writes in progress.
    pub drain_timeout_ms: u64,
    /// It continues if they have not finished by then, and does not fail.
    pub is_forced: bool,
    /// The group would fail over anyway, so the next primary may have a lower memory limit.
    pub may_evict: bool,
    /// How long it waits for an in-sync replica, before it pauses writes.
    pub candidate_timeout_ms: u64,
}

impl HandoverRequest {
    /// An operator's request.
    #[must_use]
    pub fn to(target: Option<NodeId>) -> Self {
        Self {
            target,
            drain_timeout_ms: DRAIN_TIMEOUT_MS,
            is_forced: false,
            may_evict: false,
            candidate_timeout_ms: 0,
        }
    }

    /// The request before a shutdown that may take this long. It waits for a replica, which may
    /// have just started. `None` if no live replica may take over.
    #[must_use]
    pub fn for_shutdown(view: &ClusterView, timeout_ms: u64) -> Option<Self> {
        let candidate_timeout_ms = timeout_ms.min(CANDIDATE_TIMEOUT_MS);
        has_live_replica(view).then(|| Self {
            is_forced: true,
            may_evict: true,
            candidate_timeout_ms,
            ..Self::to(None)
        })
    }
}

/// The state of the node, on which the progress of a handover depends.
#[derive(Clone, Copy, Debug)]
pub struct HandoverInput<'a> {
    /// The cluster.
    pub view: &'a ClusterView,
    /// All cores are quiescent.
    pub is_quiescent: bool,
    /// The replicas have the writes of all cores that are quiescent.
    pub are_replicas_caught_up: bool,
    /// How many replicas are in sync.
    pub in_sync_count: usize,
    /// The end of this node's replication stream.
    pub offset: u64,
    /// The offset that the link to a primary has received. `None` while it is down.
    pub link_offset: Option<u64>,
    /// The memory that the data takes.
    pub used_bytes: u64,
}

impl<'a> HandoverInput<'a> {
    /// Reads the state of replication. `is_quiescent` must have been read before.
    #[must_use]
    pub fn read(shared: &SharedState, view: &'a ClusterView, is_quiescent: bool) -> Self {
        let (replicas, link) = (&shared.replicas, &shared.primary_link);
        // If replies wait for the replicas, so does a core before it is quiescent.
        let do_replies_wait = shared.config().1.cluster.waits_for_replicas;
        Self {
            view,
            is_quiescent,
            are_replicas_caught_up: do_replies_wait || replicas.are_all_caught_up(),
            in_sync_count: replicas.in_sync_count(),
            offset: replicas.offset(),
            link_offset: link.is_up().then(|| link.status().received_offset),
            used_bytes: shared.budget.used_bytes(),
        }
    }
}

/// Something that has happened to the handover.
#[derive(Debug)]
pub enum HandoverEvent {
    /// The proposal was applied on this node, or has failed.
    Decided(Result<(), ClusterChangeError>),
}

/// Something that the driver must do. Actions are performed in order.
#[derive(Debug)]
pub enum HandoverAction {
    /// Pause writes on all cores.
    PauseWrites,
    /// Propose this entry, and report [`HandoverEvent::Decided`].
    Propose(Box<TopologyEntry>),
    /// End the pause.
    ResumeWrites,
    /// Report the result. This is the last action.
    Finish(Result<(), HandoverError>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HandoverPhase {
    /// No replica is in sync yet.
    AwaitingCandidate,
    /// Writes in progress finish, and reach the replicas.
    Draining,
    /// The election is proposed.
    Electing,
    /// This node connects to the new primary, which waits for that or for the end of its lease.
    Connecting,
    /// The new primary is serving once it continues the stream.
    AwaitingStream,
    Finished,
}

/// A handover. See the [module](self).
#[derive(Debug)]
pub struct HandoverMachine {
    request: HandoverRequest,
    phase: HandoverPhase,
    /// When the phase times out.
    deadline_ms: u64,
    /// The end of this node's stream when it proposed the election.
    final_offset: u64,
    actions: VecDeque<HandoverAction>,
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

/// Whether the node is the primary of a group with a live replica that may take over.
fn has_live_replica(view: &ClusterView) -> bool {
    own_group_if_primary(view)
        .is_some_and(|group| group.replicas.keys().any(|node| is_candidate(view, *node)))
}

/// The in-sync replica that takes over if the request names none, preferably one that is healthy,
/// and that is not among those which `would_evict`.
fn choose_candidate(view: &ClusterView, would_evict: &[NodeId]) -> Option<NodeId> {
    let in_sync = own_group_if_primary(view)?.in_sync.iter().copied();
    in_sync
        .filter(|node| is_candidate(view, *node))
        .min_by_key(|node| (view.links[node].is_unhealthy, would_evict.contains(node)))
}

/// The target of `FAILOVER`: the live replica at this host and port, or `None` for any.
pub(crate) fn find_target(
    view: &ClusterView,
    address: Option<&(String, u16)>,
) -> Result<Option<NodeId>, HandoverError> {
    let group = own_group_if_primary(view).ok_or(HandoverError::NoReplica)?;
    let Some((host, port)) = address else { return Ok(None) };
    let replicas = group.replicas.keys().filter_map(|node| view.topology.node(*node));
    let mut named = replicas.filter(|node| {
        let at = &node.addresses;
        [&at.host, &at.hostname].iter().any(|name| name.eq_ignore_ascii_case(host))
            && *port > 0
            && [at.port, at.tls_port].contains(port)
    });
    let target = named.next_back().ok_or(HandoverError::UnknownTarget)?.id;
    // The group would have no primary until the election of a dead node has timed out.
    let is_up = view.links.get(&target).is_some_and(|link| link.is_up);
    is_up.then_some(Some(target)).ok_or(HandoverError::NoReplica)
}

impl HandoverMachine {
    /// Starts a handover. [`Self::poll`] must follow.
    #[must_use]
    pub fn new(request: HandoverRequest, now_ms: u64) -> Self {
        Self {
            request,
            phase: HandoverPhase::AwaitingCandidate,
            deadline_ms: now_ms + request.candidate_timeout_ms,
            final_offset: 0,
            actions: VecDeque::new(),
        }
    }

    /// Takes the next action.
    pub fn next_action(&mut self) -> Option<HandoverAction> {
        self.actions.pop_front()
    }

    /// Handles an event. [`Self::poll`] must follow.
    pub fn handle(&mut self, event: HandoverEvent) {
        match event {
            _ if self.phase != HandoverPhase::Electing => {}
            HandoverEvent::Decided(Ok(())) => self.phase = HandoverPhase::Connecting,
            HandoverEvent::Decided(Err(error)) => self.finish(Err(HandoverError::Election(error))),
        }
    }

    /// Advances by one phase, if the node's state or the time allows that.
    pub fn poll(&mut self, input: &HandoverInput<'_>, now_ms: u64) {
        let is_late = now_ms >= self.deadline_ms;
        match self.phase {
            HandoverPhase::AwaitingCandidate => {
                let is_ready =
                    input.in_sync_count > 0 && choose_candidate(input.view, &[]).is_some();
                if is_ready || is_late || !has_live_replica(input.view) {
                    self.actions.push_back(HandoverAction::PauseWrites);
                    self.phase = HandoverPhase::Draining;
                    self.deadline_ms = now_ms.saturating_add(self.request.drain_timeout_ms);
                }
            }
            HandoverPhase::Draining => self.poll_draining(input, now_ms),
            HandoverPhase::Electing if is_late => {
                self.finish(Err(HandoverError::Election(ClusterChangeError::Undecided)));
            }
            HandoverPhase::Connecting if input.link_offset.is_some() || is_late => {
                self.phase = HandoverPhase::AwaitingStream;
                self.deadline_ms = self.deadline_ms.min(now_ms + FIRST_COMMAND_TIMEOUT_MS);
            }
            HandoverPhase::AwaitingStream
                if input.link_offset > Some(self.final_offset) || is_late =>
            {
                self.finish(Ok(()));
            }
            _ => {}
        }
    }

    fn poll_draining(&mut self, input: &HandoverInput<'_>, now_ms: u64) {
        let view = input.view;
        let is_deposed = view.topology.group_of(view.me).is_none_or(|of| of.primary != view.me);
        if is_deposed {
            return self.finish(Err(HandoverError::NoReplica));
        }
        let is_quiescent = input.is_quiescent;
        if !(is_quiescent && input.are_replicas_caught_up) && now_ms < self.deadline_ms {
            return;
        }
        if !is_quiescent && !self.request.is_forced {
            return self.finish(Err(HandoverError::WritesTimedOut));
        }
        let would_evict = view.topology.nodes_that_would_evict(view.me, input.used_bytes);
        let target = self.request.target.or_else(|| choose_candidate(view, &would_evict));
        let Some((node, group)) = target.zip(own_group_if_primary(view)) else {
            return self.finish(Err(HandoverError::NoReplica));
        };
        if would_evict.contains(&node) && !self.request.may_evict {
            return self.finish(Err(HandoverError::WouldEvict));
        }
        // The cluster rejects a target that is out of sync by then. This node may not learn of the
        // election, and serve reads until its lease ends.
        let (primary_epoch, is_forced, have_leases_ended) = (group.primary_epoch, false, false);
        let entry =
            TopologyEntry::ElectPrimary { node, primary_epoch, is_forced, have_leases_ended };
        self.actions.push_back(HandoverAction::Propose(Box::new(entry)));
        (self.phase, self.final_offset) = (HandoverPhase::Electing, input.offset);
        self.deadline_ms = now_ms + ELECTION_TIMEOUT_MS;
    }

    fn finish(&mut self, result: Result<(), HandoverError>) {
        self.phase = HandoverPhase::Finished;
        self.actions.push_back(HandoverAction::ResumeWrites);
        self.actions.push_back(HandoverAction::Finish(result));
    }
}

//! The cluster thread, which performs the I/O of the control plane ([`crate::cluster`]). No core
//! ever waits for it.
//!
//! ```text
//!   proposals from jobs ──────▶ ┌─────────┐ ─▶ store: one transaction per ready batch
//!   frames from other nodes ──▶ │ cluster │ ─▶ links: frames to other nodes
//!   a tick every 100 ms ──────▶ └─ thread ┘ ─▶ shared::cluster: the view for cores and metrics
//! ```
//!
//! Invariant: a frame that acknowledges a write is sent only after that write is durable. If a
//! write fails, the thread retries it and does nothing else, so the other nodes consider this one
//! down. After a failed sync, that lasts until the node restarts ([`super::raft::store_file`]).
//!
//! The *control plane* is the I/O-free state machine through which nodes agree, by Raft, on the
//! *topology*: nodes, slots and roles. A *ready batch* is its pending I/O, as in raft-rs. A *group*
//! is a primary with its replicas. A *lease* is a primary's time-limited right to serve. A node's
//! *incarnation* is an ID of its data.

mod actions;
mod handover;
mod health_checks;
mod heartbeats;
mod own_indexes;
mod pool_report;
mod publisher;
mod reconcile;
mod recover_command;
pub(crate) mod seed_survey;
mod setup;
mod submit;
mod users;

use std::{
    collections::BTreeMap,
    fmt,
    net::{IpAddr, TcpListener},
    sync::{
        Arc, Mutex, PoisonError,
        atomic::Ordering,
        mpsc::{self, RecvTimeoutError},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use eagle_pmem::test_hooks::sizes;
use tokio::{
    sync::{
        mpsc::{Receiver, Sender, UnboundedSender, channel, unbounded_channel},
        oneshot,
    },
    time::{MissedTickBehavior, interval},
};

use self::publisher::MessagePublisher;
pub(crate) use self::publisher::PublishSender;
use self::{
    handover::HandoverDriver,
    health_checks::HealthChecks,
    reconcile::ReconcileState,
    setup::{check_stored_kind, local_node_of, open_control_plane},
    users::UserSync,
};
pub(crate) use self::{
    recover_command::{detach, has_damaged_state, has_in_sync_peer, recover},
    setup::{bus_options, bus_port_of},
};
pub(crate) use super::bus::{
    connection::{BusOptions, BusSocket},
    forwarding::ForwardingError,
};
use super::{
    bus::{
        admission::KnownMembers,
        frame::BusFrame,
        links::{BusLinks, unix_ms},
        listener,
        relay::InboundRelay,
        search::{NodeQueryError, PendingSearch, SearchCallback, SearchClient},
    },
    failover::position_file::PositionRecorder,
    raft::store::ClusterStore,
};
use crate::{
    client::LoopbackListeners,
    cluster::{
        ClusterChangeError, ClusterRequest, ClusterResponse, ControlPlane, NodeAddress, NodeStatus,
        PrimaryLease, RaftTuning, RpcError, StateWrite, StoreError, WaiterId,
        settings::SettingsSync,
    },
    config::Config,
    core::{
        author::ChangeAuthor,
        jobs::{ClusterChange, NodeRequests},
    },
    os::{clock::NodeClock, ring_mesh::CoreWaker, start_error::StartError, threads::spawn_named},
    replication::replica::{ReplicaController, cluster_role::RoleTracker, read_synced_group},
    shared::{SharedState, replication::failover::FailoverRequest, shutdown::ShutdownState},
    topology::{NodeId, TopologyNode},
};

/// The tick interval, at which the leader also sends Raft heartbeats.
const TICK: Duration = Duration::from_millis(100);
/// A voter starts an election after 1 to 2 seconds without a leader. A voter that is silent for 30
/// seconds is replaced.
const RAFT_TUNING: RaftTuning = RaftTuning {
    election_ticks: 10..20,
    voter_timeout_ticks: 300,
    entries_max: sizes::RAFT_ENTRIES_MAX.default as usize,
};
/// Ticks between heartbeats to the voters, and between refreshes of the links in the view.
const HEARTBEAT_TICKS: u64 = 10;
/// The capacity of the thread's event queue.
const EVENT_QUEUE_LEN: usize = 1024;
/// Maximum number of Raft messages handled in one batch.
const MESSAGE_BATCH_MAX: usize = 64;
/// The delay before a failed write is retried.
const WRITE_RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long shutdown waits for the transfer of Raft leadership.
const TRANSFER_TIMEOUT: Duration = Duration::from_millis(800);

/// Reports the result of a client's change.
pub(super) type ReplyCallback = Box<dyn FnOnce(Result<(), ClusterChangeError>) + Send>;

/// A message to the cluster thread.
pub(super) enum ControlEvent {
    /// With the version of the shared users that have permitted it, if it depends on them.
    ClusterChange(ClusterChange, Option<u64>, ReplyCallback),
    Raft {
        cluster: u64,
        node: NodeId,
        from: NodeAddress,
        message: Vec<u8>,
    },
    Heartbeat {
        cluster: u64,
        node: NodeId,
        from: NodeAddress,
        node_status: Option<NodeStatus>,
    },
    Request {
        request: ClusterRequest,
        from: IpAddr,
        reply: oneshot::Sender<ClusterResponse>,
    },
    Response {
        request_id: u64,
        result: Result<ClusterResponse, RpcError>,
    },
    /// This node's local address on a connection with another node.
    LocalAddress(IpAddr),
    /// Another node has connected, and whether the two have admitted each other.
    NodeConnection(NodeId, bool),
    /// Attaches the node's replica controller, which makes it a primary or a replica.
    AttachReplica(Arc<ReplicaController>),
    /// This node has a proposal as the primary of its group.
    Proposal,
    /// The node is shutting down and should transfer Raft leadership. The sender is dropped once
    /// that is done.
    Shutdown(mpsc::Sender<()>),
}

impl fmt::Debug for ControlEvent {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("ControlEvent")
    }
}

/// The handle of a running node's cluster thread.
#[derive(Clone, Debug)]
pub(crate) struct ClusterHandle {
    /// The options for connections to other nodes.
    pub(crate) bus: BusOptions,
    events: Sender<ControlEvent>,
    pub(crate) publisher: MessagePublisher,
    searches: UnboundedSender<PendingSearch>,
    /// Hands the primary's role over to a replica.
    handover: HandoverDriver,
    thread: Arc<Mutex<Option<JoinHandle<()>>>>,
    shared: Arc<SharedState>,
    /// The client for which this handle submits changes, if its user is shared.
    author: Option<Box<ChangeAuthor>>,
    /// Records how far the pools (the shards' log files) are written. `None` if the node has none.
    pub(crate) position_recorder: Option<Arc<PositionRecorder>>,
}

/// Spawns the tasks that send searches and accept connections. Returns the queue of the first.
fn spawn_bus_tasks(
    runtime: &tokio::runtime::Runtime,
    listeners: (u16, Vec<TcpListener>),
    bus: &BusOptions,
    events: &Sender<ControlEvent>,
    inbound: &InboundRelay,
) -> UnboundedSender<PendingSearch> {
    let (searches, search_receiver) = unbounded_channel();
    runtime.spawn(SearchClient::new(bus.clone(), inbound.clone()).serve(search_receiver));
    runtime.spawn(listener::serve_port(listeners, bus.clone(), events.clone(), inbound.clone()));
    searches
}

/// Runs the control plane on its own thread.
fn spawn_thread(
    runtime: tokio::runtime::Runtime,
    cluster_thread: ClusterThread,
    events: Receiver<ControlEvent>,
) -> std::io::Result<thread::JoinHandle<()>> {
    spawn_named("cluster", move || {
        runtime.block_on(cluster_thread.run(events));
        // A DNS lookup may hang, so shutdown does not wait for it.
        runtime.shutdown_background();
    })
}

impl ClusterHandle {
    /// Starts the control plane, in a cluster or a failover group. The first view is published when
    /// this returns.
    pub(crate) fn start(
        shared: &Arc<SharedState>,
        loopback: &Arc<LoopbackListeners>,
        position_recorder: Option<Arc<PositionRecorder>>,
        clock: NodeClock,
        shutdown_handles: (&Arc<ShutdownState>, &CoreWaker),
    ) -> Result<Option<Self>, StartError> {
        let (config_version, config) = shared.config();
        if !config.cluster.has_control_plane() {
            return Ok(None);
        }
        let port = bus_port_of(&config)
            .map_err(|error| StartError::Cluster("cluster-port", error.to_string()))?;
        let incarnation = pool_report::initial_incarnation(position_recorder.as_deref());
        let (store, control_plane) =
            open_control_plane(&config, port, incarnation, shared.features.version())?;
        let former_group = control_plane.identity.former_group;
        let has_left = control_plane.identity.has_left_cluster || former_group.is_some();
        let bus = setup::member_bus_options(shared, clock, control_plane.id(), &store.node_key)?;
        let listeners = listener::listen(&config, port)?;
        let (events, receiver) = channel(EVENT_QUEUE_LEN);
        let mut cluster_thread = ClusterThread {
            control_plane,
            store,
            links: BusLinks::new(bus.clone(), events.clone()),
            bus,
            shared: Arc::clone(shared),
            events: events.clone(),
            config_version,
            port,
            is_port_local: listeners.iter().all(setup::is_loopback),
            is_unprotected: false,
            members_version: None,
            position_recorder,
            ticks: 0,
            has_stopped: false,
            last_waiter_id: 0,
            pending_changes: BTreeMap::new(),
            pending_requests: BTreeMap::new(),
            last_heard: BTreeMap::new(),
            are_links_outdated: false,
            shutdown: None,
            roles: RoleTracker::default(),
            replica_controller: None,
            handover: HandoverDriver::new(shared, shutdown_handles, &events),
            clock,
            lease: PrimaryLease::default(),
            checks: HealthChecks::default(),
            users: UserSync::new(shared),
            settings: SettingsSync::default(),
            reconcile: ReconcileState::new(&config).map_err(StartError::File)?,
        };
        cluster_thread.start_pool_check();
        let system = |error| StartError::System { operation: "start the cluster's thread", error };
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(system)?;
        runtime.block_on(cluster_thread.process_ready());
        check_stored_kind(&cluster_thread.control_plane, &config)?;
        cluster_thread.warn_if_unprotected(&shared.config().1);
        let group = read_synced_group(config.data_dir()).map_err(StartError::File)?;
        cluster_thread.roles = RoleTracker::at_start(shared, group.or(former_group), has_left);
        Self::spawn(runtime, cluster_thread, (listeners, receiver), loopback)
            .map(Some)
            .map_err(system)
    }

    /// Starts the thread and the tasks of the cluster port.
    fn spawn(
        runtime: tokio::runtime::Runtime,
        state: ClusterThread,
        (listeners, receiver): (Vec<TcpListener>, Receiver<ControlEvent>),
        loopback: &Arc<LoopbackListeners>,
    ) -> std::io::Result<Self> {
        let inbound = InboundRelay { loopback: Arc::clone(loopback), shared: state.shared.clone() };
        let searches =
            spawn_bus_tasks(&runtime, (state.port, listeners), &state.bus, &state.events, &inbound);
        Ok(Self {
            bus: state.bus.clone(),
            events: state.events.clone(),
            publisher: MessagePublisher::start(&state.bus, &state.shared)?,
            searches,
            handover: state.handover.clone(),
            shared: inbound.shared,
            author: None,
            position_recorder: state.position_recorder.clone(),
            thread: Arc::new(Mutex::new(Some(spawn_thread(runtime, state, receiver)?))),
        })
    }

    /// Sends search requests to other nodes. `on_result` is called when all have responded.
    pub(crate) fn send_searches(&self, requests: NodeRequests, on_result: SearchCallback) {
        if let Err(error) = self.searches.send(PendingSearch { requests, on_result }) {
            (error.0.on_result)(Err(NodeQueryError::ShuttingDown));
        }
    }

    /// From now on the replica controller follows the topology.
    pub(crate) fn attach_replica_controller(&self, replica_controller: Arc<ReplicaController>) {
        // The thread only exits at shutdown.
        let _ = self.events.blocking_send(ControlEvent::AttachReplica(replica_controller));
    }

    /// Carries out a client's `FAILOVER` on the primary of a failover group.
    pub(crate) fn fail_over(&self, request: &FailoverRequest) -> Result<(), ClusterChangeError> {
        let result = self.handover.fail_over(request);
        result.map_err(|error| ClusterChangeError::Refused(error.to_string()))
    }

    /// Hands over to a replica before shutdown. See [`HandoverDriver::start_for_shutdown`].
    pub(crate) fn start_shutdown_handover(
        &self,
        timeout: Duration,
    ) -> Option<mpsc::Receiver<bool>> {
        self.handover.start_for_shutdown(timeout)
    }

    /// Transfers Raft leadership, and waits briefly for that. Then this node stops taking part in
    /// Raft.
    pub(crate) fn shut_down(&self) {
        let Some(thread) = self.thread.lock().unwrap_or_else(PoisonError::into_inner).take() else {
            return;
        };
        let (done_sender, done) = mpsc::channel();
        if self.events.try_send(ControlEvent::Shutdown(done_sender)).is_err() {
            return;
        }
        match done.recv_timeout(TRANSFER_TIMEOUT) {
            // Dropping the sender was the thread's last action.
            Err(RecvTimeoutError::Disconnected) => drop(thread.join()),
            _ => tracing::warn!("No other node leads the cluster yet"),
        }
    }
}

/// The state of the cluster thread.
struct ClusterThread {
    control_plane: ControlPlane,
    store: ClusterStore,
    links: BusLinks,
    bus: BusOptions,
    shared: Arc<SharedState>,
    events: Sender<ControlEvent>,
    /// The configuration version that the control plane knows.
    config_version: u64,
    /// The cluster port.
    port: u16,
    /// No other host can reach it.
    is_port_local: bool,
    /// It accepts other hosts without a secret or password.
    is_unprotected: bool,
    /// What the cluster port knows: the cluster ID and the applied index.
    members_version: Option<(u64, u64)>,
    position_recorder: Option<Arc<PositionRecorder>>,
    ticks: u64,
    has_stopped: bool,
    last_waiter_id: WaiterId,
    pending_changes: BTreeMap<WaiterId, ReplyCallback>,
    pending_requests: BTreeMap<WaiterId, oneshot::Sender<ClusterResponse>>,
    /// When each node was last heard, in monotonic microseconds.
    last_heard: BTreeMap<NodeId, u64>,
    /// The links in the published view need a refresh.
    are_links_outdated: bool,
    /// During shutdown: a sender that is dropped once leadership is transferred, and whether
    /// another node could lead.
    shutdown: Option<(mpsc::Sender<()>, bool)>,
    /// Detects when the topology changes this node's role.
    roles: RoleTracker,
    /// Applies role changes. `None` until it has started.
    replica_controller: Option<Arc<ReplicaController>>,
    handover: HandoverDriver,
    clock: NodeClock,
    lease: PrimaryLease,
    checks: HealthChecks,
    users: UserSync,
    settings: SettingsSync,
    reconcile: ReconcileState,
}

pub(super) fn bus_address_of(node: &TopologyNode) -> NodeAddress {
    NodeAddress { host: node.addresses.host.clone(), port: node.addresses.bus_port }
}

impl ClusterThread {
    async fn run(mut self, mut receiver: Receiver<ControlEvent>) {
        let events = self.events.clone();
        // If the queue is full, the next tick finds the proposal.
        self.shared
            .cluster
            .set_proposal_waker(move || drop(events.try_send(ControlEvent::Proposal)));
        let mut ticks = interval(TICK);
        // After a stall, catching up on missed ticks would only start an election too early.
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = ticks.tick() => self.tick(),
                event = receiver.recv() => {
                    let event = event.expect("this thread has a sender");
                    self.handle_event_batch(event, &mut receiver);
                }
            }
            self.process_ready().await;
            if let Some((_, can_transfer)) = self.shutdown
                && !(can_transfer && self.control_plane.raft_member().is_leader())
            {
                return;
            }
        }
    }

    fn tick(&mut self) {
        self.ticks += 1;
        let is_changed = self.config_version != self.shared.config_version();
        if is_changed {
            let (version, config) = self.shared.config();
            self.config_version = version;
            // The incarnation, here 0, is ignored.
            self.control_plane.set_local_node(local_node_of(&config, self.port, 0));
            self.warn_if_unprotected(&config);
        }
        self.exchange_pool_state();
        self.report_status();
        self.control_plane.raft_member.halves_election_timeout =
            setup::halves_election_timeout(&self.shared.config().1);
        self.control_plane.tick();
        self.reconcile_topology();
        self.submit_pending_proposal();
        if self.shutdown.is_some() {
            // The first attempt may have got lost.
            self.control_plane.transfer_leadership(None);
        }
        self.are_links_outdated |= self.ticks.is_multiple_of(HEARTBEAT_TICKS);
        if !self.send_heartbeats(is_changed) {
            return;
        }
        self.publish_view(true);
        self.offer_configured_users();
    }

    fn submit_pending_proposal(&mut self) {
        if let Some(change) = self.shared.cluster.proposal() {
            self.control_plane.propose_once(&change);
        }
    }

    /// Whether the node's group has replicas.
    fn has_replicated_group(&self) -> bool {
        let group = self.control_plane.topology().group_of(self.control_plane.id());
        group.is_some_and(|group| !group.replicas.is_empty())
    }

    fn own_status(&self) -> Option<NodeStatus> {
        let offset = self.shared.replicas.offset();
        let node_status = self.control_plane.own_status(offset, self.roles.awaits_election())?;
        let no_failover = self.shared.config().1.cluster.declines_failover();
        let health = node_status.outage.map_or(self.checks.health(), |_| node_status.health);
        Some(NodeStatus { health, no_failover, ..node_status })
    }

    /// Reports the node's status, and asks the leader to renew its lease.
    fn report_status(&mut self) {
        let timeout =
            self.shared.config().1.failover_timeout_ms().div_ceil(TICK.as_millis() as u64);
        self.checks.tick(&self.shared, &self.control_plane, timeout);
        self.checks.hand_over_if_damaged(&self.shared, &self.handover);
        self.control_plane.elections.confirms_users = self.shared.config().1.cluster.shares_users();
        self.control_plane.report_own_status(self.own_status(), timeout);
        // The request is sent on the next tick, so not before now.
        self.lease.record_request_time(
            self.control_plane.raft_member().now_tick() + 1,
            self.clock.mono_us(),
        );
    }

    fn warn_if_unprotected(&mut self, config: &Config) {
        let is_unprotected = !self.is_port_local
            && !config.protected_mode
            && config.cluster.secret.is_empty()
            && config.acl.has_anonymous_cluster_admin();
        if !std::mem::replace(&mut self.is_unprotected, is_unprotected) && is_unprotected {
            let (port, uses_tls) = (self.port, config.cluster.uses_tls);
            let condition = if uses_tls { " with a trusted certificate" } else { "" };
            tracing::warn!(
                "This node has no password: whoever reaches port {port}{condition} can change the \
                 cluster. Set requirepass or cluster-secret"
            );
        }
    }

    /// Passes a change of the members to the cluster port.
    fn publish_members(&mut self) {
        let (control_plane, member) = (&self.control_plane, self.control_plane.raft_member());
        let version = (control_plane.cluster_id(), member.applied_index());
        if self.members_version.replace(version) != Some(version) {
            let key = Arc::clone(&self.store.node_key);
            let members = KnownMembers::new(&control_plane.identity, key, member);
            self.bus.admission.set_members(members);
        }
    }

    /// Handles an event. After a Raft message it handles further queued ones, so that one write
    /// covers them all.
    fn handle_event_batch(
        &mut self,
        mut event: ControlEvent,
        receiver: &mut Receiver<ControlEvent>,
    ) {
        for left in (0..MESSAGE_BATCH_MAX).rev() {
            let is_message =
                matches!(event, ControlEvent::Raft { .. } | ControlEvent::Heartbeat { .. });
            self.handle_event(event);
            if !is_message || left == 0 {
                return;
            }
            let Ok(next) = receiver.try_recv() else { return };
            event = next;
        }
    }

    fn handle_event(&mut self, event: ControlEvent) {
        match event {
            ControlEvent::ClusterChange(change, users_version, on_result) => {
                self.last_waiter_id += 1;
                self.pending_changes.insert(self.last_waiter_id, on_result);
                self.control_plane.submit_change(self.last_waiter_id, change, users_version);
            }
            ControlEvent::Raft { cluster, node, from, message } => {
                self.last_heard.insert(node, self.clock.mono_us());
                self.control_plane.on_raft_message(cluster, node, from, &message);
            }
            // `cluster-join` may also name this node.
            ControlEvent::Heartbeat { node, .. } if node == self.control_plane.id() => {}
            ControlEvent::Heartbeat { cluster, node, from, node_status } => {
                self.on_heartbeat(cluster, node, from, node_status);
            }
            ControlEvent::Request { request, from, reply } => {
                self.last_waiter_id += 1;
                self.pending_requests.insert(self.last_waiter_id, reply);
                self.control_plane.on_request(self.last_waiter_id, request, from);
            }
            ControlEvent::Response { request_id, result } => {
                self.control_plane.on_response(request_id, result);
            }
            ControlEvent::LocalAddress(address) => {
                self.control_plane.observe_local_address(address);
                // A link may have connected.
                self.are_links_outdated = true;
            }
            ControlEvent::NodeConnection(node, is_admitted) => {
                self.control_plane.on_node_connection(node, is_admitted);
            }
            ControlEvent::AttachReplica(replica_controller) => {
                self.replica_controller = Some(replica_controller);
            }
            ControlEvent::Proposal => self.submit_pending_proposal(),
            ControlEvent::Shutdown(done_sender) => {
                self.shutdown = Some((done_sender, self.control_plane.transfer_leadership(None)));
            }
        }
    }

    /// Performs the control plane's pending I/O and actions.
    async fn process_ready(&mut self) {
        while let Some(ready) = self.control_plane.next_ready() {
            let is_written = ready.write != StateWrite::default();
            if is_written || !ready.messages.is_empty() {
                self.send_raft_messages(ready.messages);
                // Lets the links send now, so that the other nodes write in parallel with this one.
                tokio::task::yield_now().await;
            }
            if let Some(joined) = &ready.write.new_log {
                own_indexes::set_aside(&self.shared, joined);
            }
            let started_us = self.clock.mono_us();
            if let Err(reason) = self.persist(&ready.write).await {
                self.control_plane.stop(&reason.to_string());
                break;
            }
            if is_written {
                self.control_plane.record_write_time((self.clock.mono_us() - started_us) / 1000);
            }
            let messages = self.control_plane.on_persisted();
            if self.bus.node_id.set(self.control_plane.id()) {
                // Open connections were authenticated with the old node ID.
                self.links.retain(|_| false);
            }
            self.send_raft_messages(messages);
        }
        self.adopt_feature_version().await;
        if let Some(reason) = self.control_plane.raft_member().stop_reason()
            && !std::mem::replace(&mut self.has_stopped, true)
        {
            tracing::error!("This node no longer follows its cluster: {reason}");
        }
        self.publish_view(true);
        for action in self.control_plane.take_actions() {
            self.perform_action(action);
        }
    }

    /// Puts the topology's feature version into effect on this node.
    async fn adopt_feature_version(&mut self) {
        let version = self.control_plane.topology().feature_version();
        self.store.set_feature_version(version);
        if !self.control_plane.is_stopped()
            && let Err(reason) = self.persist(&StateWrite::default()).await
        {
            self.control_plane.stop(&reason.to_string());
        }
        self.shared.features.adopt(version);
    }

    /// Waits until a change is on disk. Fails if that can never be known.
    async fn persist(&mut self, write: &StateWrite) -> Result<(), StoreError> {
        let mut has_failed = false;
        loop {
            match self.store.write(write) {
                Ok(()) if has_failed => {
                    tracing::info!("The node takes part in its cluster again");
                    return Ok(());
                }
                Ok(()) => return Ok(()),
                Err(error) if error.is_permanent() => {
                    self.shared.integrity.has_cluster_file_failed.store(true, Ordering::Release);
                    return Err(error);
                }
                Err(reason) => {
                    if !std::mem::replace(&mut has_failed, true) {
                        tracing::error!(
                            "{reason}. This node takes no part in its cluster until that succeeds"
                        );
                        self.publish_view(false);
                    }
                    tokio::time::sleep(WRITE_RETRY_DELAY).await;
                }
            }
        }
    }

    fn send_raft_messages(&mut self, messages: Vec<(NodeAddress, Vec<u8>)>) {
        let (cluster, from) =
            (self.control_plane.cluster_id(), self.control_plane.sender_address());
        for (to, message) in messages {
            let frame = BusFrame::Raft { from: from.clone(), message }.encode(cluster);
            self.links.send(&to, frame.into());
        }
    }

    /// Nodes whose link is down, and the seconds since each was last heard.
    fn unreachable_nodes(&self) -> BTreeMap<NodeId, Option<u64>> {
        let Some(view) = self.shared.cluster.view() else { return BTreeMap::new() };
        let now_ms = unix_ms();
        let silence_s = |heard_ms: u64| now_ms.saturating_sub(heard_ms) / 1000;
        let down = view.links.iter().filter(|(_, link)| !link.is_up);
        down.map(|(node, link)| {
            let heard_ms = link.last_seen_unix_ms;
            (*node, (heard_ms > 0).then(|| silence_s(heard_ms)))
        })
        .collect()
    }

    /// Publishes the view if it has changed. Unless `is_active`, it reports no leader, because the
    /// node is not taking part in Raft.
    fn publish_view(&mut self, is_active: bool) {
        let mut view = self.control_plane.view();
        // These come first, so that a new primary has them when it learns of its election.
        self.sync_users();
        self.settings.adopt(&self.shared, &view.topology, view.me);
        self.publish_members();
        view.raft.leader = view.raft.leader.filter(|_| is_active);
        let requested_us = self.lease.renew(self.control_plane.last_lease_tick());
        // A replica's requests only confirm its users, which need not wake the cores.
        if view.topology.group_of(view.me).is_some_and(|group| group.primary == view.me) {
            view.raft.lease_requested_us = requested_us;
        }
        view.raft.is_reopening_slots = self.is_reopening_slots();
        let known = self.shared.cluster.view();
        let is_same = known.as_ref().is_some_and(|known| {
            (known.me, &known.topology, &known.raft) == (view.me, &view.topology, &view.raft)
        });
        let mut is_published = !is_same;
        // This runs after each message, and the links take time for each node.
        if std::mem::take(&mut self.are_links_outdated) || !is_same {
            let others = view.topology.nodes().filter(|node| node.id != view.me);
            view.links = others.map(|node| (node.id, self.link_to(node))).collect();
            is_published |= known.is_some_and(|known| known.links != view.links);
        }
        let is_awaited = self.control_plane.is_failover_group() || view.topology.has_shared_state();
        // Cores must redirect clients to the new primary before they reject writes.
        if is_published {
            self.shared.cluster.publish(view.clone());
        }
        if is_published && (self.has_replicated_group() || is_awaited) {
            // Clients may be waiting until this node serves, or knows where to redirect them.
            self.handover.wake_cores();
        }
        if let Some(replica_controller) =
            self.replica_controller.as_ref().filter(|_| self.shutdown.is_none())
            && let Some((role, has_foreign_data)) =
                self.roles.poll_change(&view, &self.shared.config().1)
        {
            replica_controller.apply_cluster_role(&role, has_foreign_data);
        }
    }
}

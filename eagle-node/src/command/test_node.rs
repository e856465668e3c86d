//! [`TestNode`] runs a node with a few cores in one thread, for command tests: it takes a request
//! and returns the reply's bytes.
//!
//! Messages between cores are delivered at once and in order. Delays and losses are covered by the
//! simulator.

use std::{cell::Cell, collections::BTreeMap, net::SocketAddr, sync::Arc};

use eagle_resp::{Args, OwnedArgs, encode_into};
use eagle_shard::{
    call::{DbId, UnixMs},
    slot::{SLOT_COUNT, SlotId},
};

use crate::{
    acl::login::CertificateNames,
    config::Config,
    core::{
        Core, CoreConfig,
        blocked::pause_state::PausePurpose,
        event::{CoreActions, CoreEvent},
        jobs::{BackgroundJob, ClusterChange, JobTask},
        metrics::timing::Stopwatch,
        rpc::outbox::MESSAGE_BYTES_MAX,
    },
    origin::{ConnId, CoreId, PeerAddr, TurnTime},
    server::jobs::run_file_job,
    shared::{
        SharedState,
        cluster::broadcast::BroadcastOrder,
        cluster::{ClusterView, RaftStatus},
        replication::{acks::AckCounter, replicas::ReplicaRegistry},
    },
    topology::{
        GroupId, NodeEndpoints, NodeId, Topology, TopologyEntry, TopologyError, TopologyNode,
        TopologyProposal,
    },
};

thread_local! {
    /// Advances on every read, so that a simple command takes 1.5 microseconds.
    static CALL_CLOCK_NS: Cell<u64> = const { Cell::new(1) };
    static STOPWATCH_NS: Cell<u64> = const { Cell::new(1) };
    /// How far the stopwatch advances on every read.
    static STOPWATCH_STEP_NS: Cell<u64> = const { Cell::new(0) };
}

/// A connection to a test node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TestClient {
    core: usize,
    conn: ConnId,
}

/// A node whose cores all run in the test's thread.
pub(super) struct TestNode {
    pub(super) cores: Vec<Core>,
    pub(super) now: TurnTime,
    connected: u32,
    /// Bytes sent to clients and not yet read by the test.
    received: Vec<(TestClient, Vec<u8>)>,
    closed: Vec<TestClient>,
    /// Messages that clients published, to be broadcast to other nodes.
    pub(super) broadcast: Vec<u8>,
    broadcast_order: BroadcastOrder,
    pub(super) shut_down: bool,
    /// Clients' requests for replica acknowledgements.
    acks: Vec<Arc<AckCounter>>,
    /// When the node last renewed its lease as the primary.
    lease_us: u64,
}

impl TestNode {
    pub(super) fn new(cores: u16, config: Config) -> Self {
        let now =
            TurnTime { unix: UnixMs(1_700_000_000_123), unix_sub_us: 456, mono_us: 5_000_000 };
        let mut shared = SharedState::new(config, 1, now.unix.0, now.mono_us);
        shared.replicas = ReplicaRegistry::new(cores);
        let shared = Arc::new(shared);
        let core = |index| {
            let config = CoreConfig {
                peer_credit: 64,
                message_bytes_max: MESSAGE_BYTES_MAX,
                stopwatch: Stopwatch(|| {
                    STOPWATCH_NS.with(|now| now.replace(now.get() + STOPWATCH_STEP_NS.get()))
                }),
                call_clock: Stopwatch(|| CALL_CLOCK_NS.replace(CALL_CLOCK_NS.get() + 1500)),
                ..CoreConfig::small(index, cores)
            };
            Core::new(&config, Arc::clone(&shared)).expect("memory for a shard")
        };
        Self {
            cores: (0..cores).map(core).collect(),
            now,
            connected: 0,
            received: Vec::new(),
            closed: Vec::new(),
            broadcast: Vec::new(),
            broadcast_order: BroadcastOrder::default(),
            shut_down: false,
            acks: Vec::new(),
            lease_us: 0,
        }
    }

    /// Connects a client to this core, from 127.0.0.1 and a unique port starting at 50000.
    pub(super) fn connect(&mut self, core: usize) -> TestClient {
        let port = 50_000 + self.connected as u16;
        let remote = SocketAddr::from(([127, 0, 0, 1], port));
        self.connect_from(core, remote)
    }

    pub(super) fn connect_from(&mut self, core: usize, remote: SocketAddr) -> TestClient {
        self.accept(core, PeerAddr::Tcp { remote, local: SocketAddr::from(([127, 0, 0, 1], 6379)) })
    }

    /// Connects a client to the given local address.
    pub(super) fn connect_at(&mut self, core: usize, local: SocketAddr) -> TestClient {
        self.accept(
            core,
            PeerAddr::Tcp { remote: SocketAddr::from(([127, 0, 0, 1], 60_000)), local },
        )
    }

    /// Connects a client whose certificate has these URIs.
    pub(super) fn connect_with_uris(&mut self, core: usize, uris: &[&str]) -> TestClient {
        let uris = uris.iter().map(|uri| uri.as_bytes().to_vec()).collect();
        let (client, names) = (self.connect(core), &CertificateNames { common_name: None, uris });
        self.step(core, CoreEvent::CertificateVerified { conn: client.conn, names });
        client
    }

    /// Connects as one of the node's own threads.
    pub(super) fn connect_internal(&mut self, core: usize) -> TestClient {
        self.accept(core, PeerAddr::INTERNAL)
    }

    /// Connects as a node thread that works for a command which has locked its keys.
    pub(super) fn connect_lock_holder(&mut self, core: usize) -> TestClient {
        self.accept(core, PeerAddr::LOCK_HOLDER)
    }

    fn accept(&mut self, core: usize, peer: PeerAddr) -> TestClient {
        let conn = ConnId { index: self.connected, generation: 0 };
        self.connected += 1;
        let client = TestClient { core, conn };
        self.received.push((client, Vec::new()));
        self.step(core, CoreEvent::Accepted { conn, peer, fd: 8 });
        self.run_until_idle();
        client
    }

    /// Sends a request of space-separated arguments (`""` is an empty one) and returns all output.
    pub(super) fn call(&mut self, client: TestClient, request: &str) -> String {
        let args: OwnedArgs = request
            .split(' ')
            .map(|arg| if arg == "\"\"" { &b""[..] } else { arg.as_bytes() })
            .collect();
        self.request(client, args.as_args())
    }

    /// Sends a request with these arguments and returns all output.
    pub(super) fn request(&mut self, client: TestClient, args: Args<'_>) -> String {
        let mut bytes = Vec::new();
        encode_into(&mut bytes, args);
        self.send(client, bytes)
    }

    /// Sends a request of space-separated arguments without waiting, so it overlaps the next
    /// request.
    pub(super) fn call_nowait(&mut self, client: TestClient, request: &str) {
        let args: OwnedArgs = request.split(' ').map(str::as_bytes).collect();
        let mut bytes = Vec::new();
        encode_into(&mut bytes, args.as_args());
        self.step(client.core, CoreEvent::Received { conn: client.conn, bytes: &mut bytes });
    }

    /// Sends raw bytes and returns all output.
    pub(super) fn send(&mut self, client: TestClient, mut bytes: Vec<u8>) -> String {
        self.cores[client.core].check_lease(self.now.mono_us);
        self.step(client.core, CoreEvent::Received { conn: client.conn, bytes: &mut bytes });
        self.run_until_idle();
        self.read(client)
    }

    /// The output that the client received since its last read.
    pub(super) fn read(&mut self, client: TestClient) -> String {
        let (_, bytes) = self
            .received
            .iter_mut()
            .find(|(known, _)| *known == client)
            .expect("a client of this node");
        String::from_utf8(std::mem::take(bytes)).expect("replies of these tests are text")
    }

    /// Ends the client's input, as when it closes its connection.
    pub(super) fn close_input(&mut self, client: TestClient) {
        self.step(client.core, CoreEvent::EndOfStream { conn: client.conn });
        self.run_until_idle();
    }

    /// Breaks the client's connection.
    pub(super) fn break_connection(&mut self, client: TestClient) {
        while self.cores[client.core].needs_connection(client.conn) {
            self.run_until_idle();
        }
        self.step(client.core, CoreEvent::Disconnected { conn: client.conn });
        self.run_until_idle();
    }

    /// Simulates `count` replicas acknowledging all writes.
    pub(super) fn replicas_acknowledge(&mut self, count: usize) {
        self.acks.iter().for_each(|acks| acks.set_count(count));
        self.cores[0].shared().replicas.signal_satisfied_waits();
        self.run_until_idle();
    }

    /// The number of requests between cores that await a response.
    pub(super) fn requests_in_flight(&self) -> u64 {
        self.cores.iter().map(Core::requests_in_flight).sum()
    }

    pub(super) fn is_closed(&self, client: TestClient) -> bool {
        self.closed.contains(&client)
    }

    /// Makes each later timing sample measure `us` microseconds.
    pub(super) fn set_sample_duration_us(&self, us: u64) {
        STOPWATCH_STEP_NS.set(1000 * us);
    }

    /// Advances the clocks.
    pub(super) fn advance(&mut self, ms: u64) {
        self.now.unix.0 += ms;
        self.now.mono_us += ms * 1000;
    }

    /// Runs the periodic tick and background work on all cores.
    pub(super) fn tick(&mut self) {
        for core in 0..self.cores.len() {
            self.step(core, CoreEvent::Tick);
            self.step(core, CoreEvent::Background { units: 1000, idle: true });
        }
        self.run_until_idle();
    }

    /// Creates a cluster node that owns the lower half of the slots. Another node owns the rest.
    pub(super) fn clustered(cores: u16, settings: &[(&[u8], &[u8])]) -> Self {
        let settings = [&[(&b"cluster-enabled"[..], &b"yes"[..])], settings].concat();
        let mut config = Config::default();
        for (name, value) in settings {
            let row = crate::config::table::find(name).expect("a directive");
            row.set(&mut config, value).expect("a valid value");
        }
        let fixture = Self::new(cores, config);
        let (mut topology, all) = (Topology::default(), SLOT_COUNT as u16);
        for (number, slots) in [(1, 0..all / 2), (2, all / 2..all)] {
            let host = format!("10.0.0.{number}");
            let addresses =
                NodeEndpoints { host, port: 7000, bus_port: 17000, ..NodeEndpoints::default() };
            let node = TopologyNode { id: NodeId::new([number; 20]), incarnation: 1, addresses };
            let slots = slots.filter_map(SlotId::new).collect();
            let entry = TopologyEntry::node_join(node, GroupId::new([number + 100; 20]), slots);
            topology
                .apply(&TopologyProposal { request_id: u128::from(number), entry })
                .expect("a new node");
        }
        fixture.publish(topology);
        fixture
    }

    fn publish(&self, topology: Topology) {
        let me = NodeId::new([1; 20]);
        let raft = RaftStatus {
            leader: Some(me),
            lease_requested_us: self.lease_us,
            ..RaftStatus::default()
        };
        let view = ClusterView { me, topology: Arc::new(topology), raft, links: BTreeMap::new() };
        self.cores[0].shared().cluster.publish(view);
    }

    /// Applies an entry at once, as a single-node cluster would.
    pub(super) fn apply_entry(&self, entry: TopologyEntry) -> Result<(), TopologyError> {
        let view = self.cores[0].shared().cluster.view().expect("a cluster node");
        let mut topology = Topology::clone(&view.topology);
        let request_id = 1000 + u128::from(self.cores[0].shared().cluster.version());
        topology.apply(&TopologyProposal { request_id, entry })?;
        self.publish(topology);
        Ok(())
    }

    /// Freezes a slot, as the source of a migration does. `None` releases it.
    pub(super) fn freeze_slot(&mut self, slot: Option<SlotId>) {
        let slots = slot.map(|slot| Arc::new([slot].into_iter().collect()));
        self.cores[0].shared().cluster.freeze_slots(slots.as_ref());
        self.tick();
    }

    /// Hides the keys of a slot, as the target of a migration does. `None` shows them.
    pub(super) fn hide_slot(&mut self, slot: Option<SlotId>) {
        for core in &mut self.cores {
            let slots = slot.map(|slot| Arc::new([slot].into_iter().collect()));
            core.shard_mut().set_foreign_slots(slots);
        }
    }

    /// Starts or ends the write pause of a planned failover.
    pub(super) fn pause_for_handover(&mut self, is_paused: bool) {
        for core in 0..self.cores.len() {
            self.step(core, CoreEvent::PauseWrites(PausePurpose::Handover, is_paused));
        }
        self.tick();
    }

    /// Renews the lease, without a turn of any core.
    pub(super) fn renew_lease(&mut self) {
        self.lease_us = self.now.mono_us;
        let view = self.cores[0].shared().cluster.view().expect("a cluster node");
        self.publish(Topology::clone(&view.topology));
    }

    /// Renews the lease, and confirms that all in-sync replicas have reached the offset that the
    /// node had when it was elected.
    pub(super) fn confirm_primary(&mut self) {
        self.lease_us = self.now.mono_us;
        let shared = Arc::clone(self.cores[0].shared());
        let view = shared.cluster.view().expect("a cluster node");
        let group = view.topology.group_of(view.me).expect("a member");
        shared.cluster.confirm_election(group.primary_epoch);
        self.publish(Topology::clone(&view.topology));
        self.run_until_idle();
    }

    /// Identifies when the node became the primary.
    pub(super) fn primary_since(&self) -> u64 {
        let view = self.cores[0].shared().cluster.view().expect("a cluster node");
        view.topology.group_of(view.me).expect("a member").primary_epoch
    }

    /// Makes later replies wait for replicas, which have received nothing yet.
    pub(super) fn wait_for_replicas(&mut self) {
        self.cores[0].shared().replicas.set_generation(1);
        self.run_until_idle();
    }

    /// Simulates the replicas catching up with all changes so far.
    pub(super) fn catch_up_replicas(&mut self) {
        const ACKED_BATCH: u64 = 1000;
        let shared = Arc::clone(self.cores[0].shared());
        (0..self.cores.len())
            .for_each(|core| shared.replicas.set_acked_batch(CoreId(core as u16), ACKED_BATCH));
        self.run_until_idle();
    }

    /// Marks the link to the primary as up and synced.
    pub(super) fn link_up(&self) {
        self.cores[0]
            .shared()
            .primary_link
            .mark_up(crate::shared::replication::primary_link::SyncKind::Full);
    }

    fn change_cluster(&self, cluster_change: &ClusterChange) -> Result<(), String> {
        match cluster_change {
            ClusterChange::Propose(entry) => {
                self.apply_entry(entry.clone()).map_err(|error| error.to_string())
            }
            ClusterChange::Meet { host, port, .. } => {
                Err(format!("ERR nobody is at {host}:{port}"))
            }
            ClusterChange::Reset { .. }
            | ClusterChange::Handover
            | ClusterChange::GroupFailover => Ok(()),
        }
    }

    pub(super) fn key_count(&mut self, slot: Option<SlotId>) -> usize {
        let count = |core: &mut Core| match slot {
            Some(slot) => core.shard_mut().len_in_slot(DbId(0), slot),
            None => core.shard().len(DbId(0)),
        };
        self.cores.iter_mut().map(count).sum()
    }

    fn step(&mut self, core: usize, event: CoreEvent<'_>) {
        let mut actions = CoreActions::default();
        self.cores[core].step(event, self.now, &mut actions);
        self.apply_actions(core, actions);
    }

    /// Runs turns on all cores until they are all idle.
    fn run_until_idle(&mut self) {
        let mut idle_rounds = 0;
        while idle_rounds < 3 {
            let mut busy = false;
            for core in 0..self.cores.len() {
                let mut actions = CoreActions::default();
                self.cores[core].end_turn(self.now, &mut actions);
                busy |= !actions.send.is_empty()
                    || !actions.messages.is_empty()
                    || !actions.close.is_empty();
                busy |= !actions.jobs.is_empty() || self.cores[core].has_sliced_command();
                self.apply_actions(core, actions);
            }
            idle_rounds = if busy { 0 } else { idle_rounds + 1 };
        }
    }

    fn apply_actions(&mut self, core: usize, actions: CoreActions) {
        for conn in actions.send {
            let mut bytes = Vec::new();
            if self.cores[core].take_output(conn, &mut bytes) {
                let client = TestClient { core, conn };
                let len = bytes.len();
                let (_, received) =
                    self.received.iter_mut().find(|(known, _)| *known == client).expect("a client");
                received.extend_from_slice(&bytes);
                self.step(core, CoreEvent::Sent { conn, bytes: len });
            }
        }
        for BackgroundJob { fan_out, task, .. } in actions.jobs {
            let shared = &Arc::clone(self.cores[core].shared());
            let mut merge_arg = 0;
            let result = match &task {
                // There is no process to reconfigure, so the change is only published.
                JobTask::ConfigSet(configure) => shared
                    .change_config(|current| configure.apply_to(current))
                    .map_err(|error| format!("ERR {error}")),
                JobTask::Cluster(changes) => changes
                    .iter()
                    .try_for_each(|cluster_change| self.change_cluster(cluster_change)),
                JobTask::ReplicaOf { primary, .. } => shared.change_config(|current| {
                    let mut config = current.clone();
                    primary.clone_into(&mut config.replica.primary);
                    Ok::<_, String>(config)
                }),
                JobTask::ClusterIfEmpty { slot, error, cluster_change } => {
                    match self.key_count(slot.map(|(slot, _)| slot)) {
                        0 => self.change_cluster(cluster_change),
                        _ => Err(error.clone()),
                    }
                }
                task => run_file_job(task, shared).map(|number| merge_arg = number),
            };
            self.step(core, CoreEvent::JobDone { fan_out, result: result.map(|()| merge_arg) });
        }
        for batch in actions.cluster_broadcast {
            self.cores[core].shared().cluster.traffic.unqueue(batch.bytes_len());
            self.broadcast_order.add(batch);
            self.broadcast.extend(std::iter::from_fn(|| self.broadcast_order.take_due()).flatten());
        }
        for (to, message) in actions.messages {
            self.step(to.index(), CoreEvent::Message { from: CoreId(core as u16), message });
        }
        for conn in actions.close.into_iter().chain(actions.lingering_close) {
            self.closed.push(TestClient { core, conn });
            self.step(core, CoreEvent::Disconnected { conn });
        }
        self.shut_down |= !actions.shutdown.is_empty();
        self.acks.extend(actions.ack_waits);
    }
}

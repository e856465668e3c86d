//! [`Trial`] runs a node with a few cores in one thread, for command tests: it takes a request and
//! returns the reply's bytes.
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
    config::Config,
    core::{
        Core, CoreConfig,
        event::{Actions, Event},
        jobs::{BackgroundJob, ClusterChange, Task},
        metrics::timing::Stopwatch,
        rpc::outbox::MESSAGE_BYTES_MAX,
    },
    origin::{ConnId, CoreId, Now, Peer},
    server::jobs::do_with_files,
    shared::{
        Shared,
        cluster::{Raft, View},
        replication::{acks::Acks, replicas::Replicas},
    },
    topology::{Addresses, Entry, GroupId, Node, NodeId, Proposal, Refusal, Topology},
};

thread_local! {
    /// Advances on every read, so that a simple command takes 1.5 microseconds.
    static CALL_CLOCK_NS: Cell<u64> = const { Cell::new(1) };
    static WATCH_NS: Cell<u64> = const { Cell::new(1) };
    /// How far the stopwatch advances on every read.
    static LAP_NS: Cell<u64> = const { Cell::new(0) };
}

/// A connection to a test node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Client {
    core: usize,
    conn: ConnId,
}

/// A node whose cores all run in the test's thread.
pub(super) struct Trial {
    cores: Vec<Core>,
    pub(super) now: Now,
    connected: u32,
    /// Bytes sent to clients and not yet read by the test.
    received: Vec<(Client, Vec<u8>)>,
    closed: Vec<Client>,
    /// Messages that clients published, to be broadcast to other nodes.
    pub(super) broadcast: Vec<u8>,
    pub(super) shut_down: bool,
    /// Clients' requests for replica acknowledgements.
    acks: Vec<Arc<Acks>>,
    /// When the node last renewed its lease as the primary.
    lease_us: u64,
}

impl Trial {
    pub(super) fn new(cores: u16, config: Config) -> Self {
        let now = Now { unix: UnixMs(1_700_000_000_123), unix_sub_us: 456, mono_us: 5_000_000 };
        let mut shared = Shared::new(config, 1, now.unix.0, now.mono_us);
        shared.replicas = Replicas::of(cores);
        let shared = Arc::new(shared);
        let core = |index| {
            let config = CoreConfig {
                credit: 64,
                message_bytes_max: MESSAGE_BYTES_MAX,
                watch: Stopwatch(|| WATCH_NS.with(|now| now.replace(now.get() + LAP_NS.get()))),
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
            shut_down: false,
            acks: Vec::new(),
            lease_us: 0,
        }
    }

    /// Connects a client to this core, from 127.0.0.1 and a unique port starting at 50000.
    pub(super) fn connect(&mut self, core: usize) -> Client {
        let port = 50_000 + self.connected as u16;
        let remote = SocketAddr::from(([127, 0, 0, 1], port));
        self.connect_from(core, remote)
    }

    pub(super) fn connect_from(&mut self, core: usize, remote: SocketAddr) -> Client {
        self.accept(core, Peer::Tcp { remote, local: SocketAddr::from(([127, 0, 0, 1], 6379)) })
    }

    /// Connects a client to the given local address.
    pub(super) fn connect_at(&mut self, core: usize, local: SocketAddr) -> Client {
        self.accept(core, Peer::Tcp { remote: SocketAddr::from(([127, 0, 0, 1], 60_000)), local })
    }

    /// Connects as one of the node's own threads.
    pub(super) fn enter(&mut self, core: usize) -> Client {
        self.accept(core, Peer::Node { holds: false })
    }

    /// Connects as a node thread that works for a command which has locked its keys.
    pub(super) fn help(&mut self, core: usize) -> Client {
        self.accept(core, Peer::Node { holds: true })
    }

    fn accept(&mut self, core: usize, peer: Peer) -> Client {
        let conn = ConnId { index: self.connected, generation: 0 };
        self.connected += 1;
        let client = Client { core, conn };
        self.received.push((client, Vec::new()));
        self.step(core, Event::Accepted { conn, peer, fd: 8 });
        self.run();
        client
    }

    /// Sends a request of space-separated arguments (`""` is an empty one) and returns all output.
    pub(super) fn ask(&mut self, client: Client, request: &str) -> String {
        let args: OwnedArgs = request
            .split(' ')
            .map(|word| if word == "\"\"" { &b""[..] } else { word.as_bytes() })
            .collect();
        self.request(client, args.as_args())
    }

    /// Sends a request with these arguments and returns all output.
    pub(super) fn request(&mut self, client: Client, args: Args<'_>) -> String {
        let mut bytes = Vec::new();
        encode_into(&mut bytes, args);
        self.send(client, bytes)
    }

    /// Sends a request of space-separated arguments without waiting, so it overlaps the next
    /// request.
    pub(super) fn begin(&mut self, client: Client, request: &str) {
        let args: OwnedArgs = request.split(' ').map(str::as_bytes).collect();
        let mut bytes = Vec::new();
        encode_into(&mut bytes, args.as_args());
        self.step(client.core, Event::Received { conn: client.conn, bytes: &mut bytes });
    }

    /// Sends raw bytes and returns all output.
    pub(super) fn send(&mut self, client: Client, mut bytes: Vec<u8>) -> String {
        self.cores[client.core].check_lease(self.now.mono_us);
        self.step(client.core, Event::Received { conn: client.conn, bytes: &mut bytes });
        self.run();
        self.read(client)
    }

    /// The output that the client received since its last read.
    pub(super) fn read(&mut self, client: Client) -> String {
        let (_, bytes) = self
            .received
            .iter_mut()
            .find(|(known, _)| *known == client)
            .expect("a client of this node");
        String::from_utf8(std::mem::take(bytes)).expect("replies of these tests are text")
    }

    /// Ends the client's input, as when it closes its connection.
    pub(super) fn leave(&mut self, client: Client) {
        self.step(client.core, Event::EndOfStream { conn: client.conn });
        self.run();
    }

    /// Breaks the client's connection.
    pub(super) fn vanish(&mut self, client: Client) {
        while self.cores[client.core].needs(client.conn) {
            self.run();
        }
        self.step(client.core, Event::Gone { conn: client.conn });
        self.run();
    }

    /// Simulates `count` replicas acknowledging all writes.
    pub(super) fn replicas_acknowledge(&mut self, count: usize) {
        self.acks.iter().for_each(|acks| acks.note(count));
        self.cores[0].shared().replicas.note_enough();
        self.run();
    }

    /// The number of requests between cores that await a response.
    pub(super) fn questions(&self) -> u64 {
        self.cores.iter().map(Core::requests_in_flight).sum()
    }

    pub(super) fn is_closed(&self, client: Client) -> bool {
        self.closed.contains(&client)
    }

    /// Makes each later timing sample measure `us` microseconds.
    pub(super) fn laps_take(&self, us: u64) {
        LAP_NS.set(1000 * us);
    }

    /// Advances the clocks.
    pub(super) fn advance(&mut self, ms: u64) {
        self.now.unix.0 += ms;
        self.now.mono_us += ms * 1000;
    }

    /// Runs the periodic tick and background work on all cores.
    pub(super) fn tick(&mut self) {
        for core in 0..self.cores.len() {
            self.step(core, Event::Tick);
            self.step(core, Event::Background { units: 1000, idle: true });
        }
        self.run();
    }

    /// Creates a cluster node that owns the lower half of the slots. Another node owns the rest.
    pub(super) fn clustered(cores: u16, settings: &[(&[u8], &[u8])]) -> Self {
        let settings = [&[(&b"cluster-enabled"[..], &b"yes"[..])], settings].concat();
        let mut config = Config::default();
        for (name, value) in settings {
            let row = crate::config::table::find(name).expect("a directive");
            row.set(&mut config, value).expect("a valid value");
        }
        let trial = Self::new(cores, config);
        let (mut topology, all) = (Topology::default(), SLOT_COUNT as u16);
        for (number, slots) in [(1, 0..all / 2), (2, all / 2..all)] {
            let host = format!("10.0.0.{number}");
            let addresses = Addresses { host, port: 7000, bus_port: 17000, ..Addresses::default() };
            let node = Node { id: NodeId::new([number; 20]), incarnation: 1, addresses };
            let slots = slots.filter_map(SlotId::new).collect();
            let entry = Entry::NodeJoin { node, group: GroupId::new([number + 100; 20]), slots };
            topology.apply(&Proposal { request: u128::from(number), entry }).expect("a new node");
        }
        trial.publish(topology);
        trial
    }

    fn publish(&self, topology: Topology) {
        let me = NodeId::new([1; 20]);
        let raft = Raft { leader: Some(me), lease_us: self.lease_us, ..Raft::default() };
        let view = View { me, topology: Arc::new(topology), raft, links: BTreeMap::new() };
        self.cores[0].shared().cluster.publish(view);
    }

    /// Applies an entry at once, as a single-node cluster would.
    pub(super) fn change(&self, entry: Entry) -> Result<(), Refusal> {
        let view = self.cores[0].shared().cluster.view().expect("a cluster node");
        let mut topology = Topology::clone(&view.topology);
        let request = 1000 + u128::from(self.cores[0].shared().cluster.version());
        topology.apply(&Proposal { request, entry })?;
        self.publish(topology);
        Ok(())
    }

    /// Renews the lease, and confirms that all in-sync replicas have reached the offset that the
    /// node had when it was elected.
    pub(super) fn confirm(&mut self) {
        self.lease_us = self.now.mono_us;
        let shared = Arc::clone(self.cores[0].shared());
        let view = shared.cluster.view().expect("a cluster node");
        let group = view.topology.group_of(view.me).expect("a member");
        shared.cluster.confirm(group.since);
        self.publish(Topology::clone(&view.topology));
        self.run();
    }

    /// Identifies when the node became the primary.
    pub(super) fn since(&self) -> u64 {
        let view = self.cores[0].shared().cluster.view().expect("a cluster node");
        view.topology.group_of(view.me).expect("a member").since
    }

    /// Makes later replies wait for replicas, which have received nothing yet.
    pub(super) fn wait_for_replicas(&mut self) {
        self.cores[0].shared().replicas.announce(1);
        self.run();
    }

    /// Simulates the replicas catching up with all changes so far.
    pub(super) fn replicas_have_all(&mut self) {
        const PARTS: u64 = 1000;
        let shared = Arc::clone(self.cores[0].shared());
        (0..self.cores.len()).for_each(|core| shared.replicas.keep(CoreId(core as u16), PARTS));
        self.run();
    }

    /// Marks the link to the primary as up and synced.
    pub(super) fn link_up(&self) {
        self.cores[0].shared().following.goes_up(true);
    }

    fn change_cluster(&self, cluster_change: &ClusterChange) -> Result<(), String> {
        match cluster_change {
            ClusterChange::Change(entry) => {
                self.change(entry.clone()).map_err(|refusal| refusal.to_string())
            }
            ClusterChange::Meet { host, port, .. } => {
                Err(format!("ERR nobody is at {host}:{port}"))
            }
            ClusterChange::Reset { .. } | ClusterChange::Succeed => Ok(()),
        }
    }

    pub(super) fn keys_left(&mut self, slot: Option<SlotId>) -> usize {
        let count = |core: &mut Core| match slot {
            Some(slot) => core.shard_mut().len_in_slot(DbId(0), slot),
            None => core.shard().len(DbId(0)),
        };
        self.cores.iter_mut().map(count).sum()
    }

    fn step(&mut self, core: usize, event: Event<'_>) {
        let mut actions = Actions::default();
        self.cores[core].step(event, self.now, &mut actions);
        self.act(core, actions);
    }

    /// Runs turns on all cores until they are all idle.
    fn run(&mut self) {
        let mut quiet = 0;
        while quiet < 3 {
            let mut busy = false;
            for core in 0..self.cores.len() {
                let mut actions = Actions::default();
                self.cores[core].end_turn(self.now, &mut actions);
                busy |= !actions.send.is_empty()
                    || !actions.post.is_empty()
                    || !actions.close.is_empty();
                busy |= !actions.jobs.is_empty() || self.cores[core].is_slicing();
                self.act(core, actions);
            }
            quiet = if busy { 0 } else { quiet + 1 };
        }
    }

    fn act(&mut self, core: usize, actions: Actions) {
        for conn in actions.send {
            let mut bytes = Vec::new();
            if self.cores[core].take_output(conn, &mut bytes) {
                let client = Client { core, conn };
                let len = bytes.len();
                let (_, received) =
                    self.received.iter_mut().find(|(known, _)| *known == client).expect("a client");
                received.extend_from_slice(&bytes);
                self.step(core, Event::Sent { conn, bytes: len });
            }
        }
        for BackgroundJob { fan_out, task } in actions.jobs {
            let shared = &Arc::clone(self.cores[core].shared());
            let mut note = 0;
            let result = match &task {
                // There is no process to reconfigure, so the change is only published.
                Task::Configure(configure) => shared
                    .change_config(|present| present.with(&configure.pairs(), configure.is_local))
                    .map_err(|error| format!("ERR {error}")),
                Task::Cluster(wishes) => {
                    wishes.iter().try_for_each(|cluster_change| self.change_cluster(cluster_change))
                }
                Task::Follow { of, .. } => shared.change_config(|present| {
                    let mut config = present.clone();
                    of.clone_into(&mut config.replica.of);
                    Ok::<_, String>(config)
                }),
                Task::ClusterIfEmpty { slot, why, cluster_change } => {
                    match self.keys_left(slot.map(|(slot, _)| slot)) {
                        0 => self.change_cluster(cluster_change),
                        _ => Err(why.clone()),
                    }
                }
                task => do_with_files(task, shared).map(|number| note = number),
            };
            self.step(core, Event::Done { fan_out, result: result.map(|()| note) });
        }
        for commands in actions.broadcast {
            self.cores[core].shared().cluster.traffic.unqueue(commands.len() as u64);
            self.broadcast.extend(commands);
        }
        for (to, message) in actions.post {
            self.step(to.index(), Event::Message { from: CoreId(core as u16), message });
        }
        for conn in actions.close.into_iter().chain(actions.dismiss) {
            self.closed.push(Client { core, conn });
            self.step(core, Event::Gone { conn });
        }
        self.shut_down |= actions.shutdown.is_some();
        self.acks.extend(actions.acks);
    }
}

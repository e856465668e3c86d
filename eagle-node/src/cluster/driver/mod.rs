//! The cluster thread, which performs the I/O of the control plane ([`crate::cluster`]). No core
//! ever waits for it.
//!
//! ```text
//!   cores ─▶ job: a proposal ▶ ┌────────────────┐ ─▶ store: one transaction per ready batch
//!  cluster port ─▶ frames ──▶ │ cluster thread │ ─▶ links: frames to other nodes
//!  a tick each 100 ms ──────▶ └────────────────┘ ─▶ shared::cluster: the view ─▶ cores, metrics
//! ```
//!
//! What always holds: a frame that promises something leaves after the write that it promises. If
//! the disk refuses a write, the thread tries it again and does nothing else. Then the other nodes
//! take this one for dead, which is right: it could promise nothing. If a sync fails, that lasts
//! until the node starts again ([`super::raft::store_file`]).

mod health_checks;
mod pool_report;
mod recover_command;

use std::{
    collections::BTreeMap,
    net::{IpAddr, TcpListener},
    path::Path,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
        mpsc::{self, RecvTimeoutError},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use bytes::Bytes;
use tokio::{
    sync::{
        mpsc::{Receiver, Sender, UnboundedSender, channel, unbounded_channel},
        oneshot,
    },
    time::{MissedTickBehavior, interval},
};

use self::health_checks::HealthChecks;
pub(crate) use self::recover_command::recover;
pub(crate) use super::bus::connection::BusOptions;
use super::{
    bus::{
        address_book::Places,
        connection::{NEEDS_SECRET, Name, Tls},
        frame::Frame,
        links::{Links, unix_ms},
        listener,
        relay::{self, Inlet},
        search::{Asker, Asking, TellFound},
    },
    failover::{handover::Succession, position_file::PositionRecorder},
    raft::store::{Refusal, Store},
};
use crate::{
    client::Doors,
    cluster::{
        Act, Answer, Health, Home, Identity, Kept, Lease, NodeAddress, Plane, Question, Silence,
        Standing, Ticket, Tuning, Write, found,
    },
    config::Config,
    core::jobs::{ClusterChange, NodeQuestions},
    os::{clock::Clock, ring_mesh::Alarm, start_error::StartError, tls::certificates},
    replication::replica::{Follower, cluster_role::Roles, copied_group},
    shared::{
        Shared,
        cluster::{NodeLink, View},
        shutdown::Ending,
    },
    topology::{Addresses, Node, NodeId, Topology},
};

/// The tick interval, at which the leader also sends Raft heartbeats.
const TICK: Duration = Duration::from_millis(100);
/// A voter starts an election after 1 to 2 seconds without a leader. A voter that is silent for 30
/// seconds is replaced.
const TUNING: Tuning = Tuning { election: 10..20, gone: 300, entries_max: 512 };
/// Ticks between heartbeats to each node, and between refreshes of the view.
const ALIVE: u64 = 10;
/// The same in a group with replicas.
const ALIVE_IN_GROUP: u64 = 3;
/// Milliseconds of silence after which a member is looked for at other addresses.
const LOST_MS: u64 = 5_000;
/// The capacity of the thread's event queue.
const EVENTS: usize = 1024;
/// Maximum number of Raft messages handled in one batch.
const TOGETHER: usize = 64;
/// The delay before a failed write is retried.
const WRITE_AGAIN: Duration = Duration::from_secs(1);
/// How long shutdown waits for the transfer of Raft leadership.
const HAND_OVER_MAX: Duration = Duration::from_millis(800);
/// The offset of the cluster port from the client port.
const PORT_ABOVE: u16 = 10_000;

/// Queues published messages for the other nodes. It never blocks.
pub(crate) type Outlet = UnboundedSender<Vec<u8>>;

/// Reports the result of a client's change.
pub(super) type Tell = Box<dyn FnOnce(Result<(), String>) + Send>;

/// A message to the cluster thread.
pub(super) enum Event {
    ClusterChange(ClusterChange, Tell),
    Raft {
        cluster: u64,
        node: NodeId,
        from: NodeAddress,
        message: Vec<u8>,
    },
    Alive {
        cluster: u64,
        node: NodeId,
        from: NodeAddress,
        standing: Option<Standing>,
    },
    Question {
        question: Question,
        from: IpAddr,
        reply: oneshot::Sender<Answer>,
    },
    Answered {
        number: u64,
        result: Result<Answer, Silence>,
    },
    /// This node's local address on a connection with another node.
    Seen(IpAddr),
    /// Attaches the node's replica controller.
    Follower(Arc<Follower>),
    /// This node has a proposal as the primary of its group.
    Wish,
    /// The node is shutting down and should transfer Raft leadership. The sender is dropped once
    /// that is done.
    End(mpsc::Sender<()>),
}

impl std::fmt::Debug for Event {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str("Event")
    }
}

/// The handle of a running node's cluster thread.
#[derive(Debug)]
pub(crate) struct Control {
    events: Sender<Event>,
    outlet: Outlet,
    searches: UnboundedSender<Asking>,
    succession: Succession,
    thread: Mutex<Option<JoinHandle<()>>>,
    /// `None` if the node has no pools.
    pub(crate) positions: Option<Arc<PositionRecorder>>,
}

/// The cluster port of a configuration.
pub(crate) fn port_of(config: &Config) -> Result<u16, String> {
    let client_port = if config.port == 0 { config.tls.port } else { config.port };
    match config.cluster.port {
        0 => client_port.checked_add(PORT_ABOVE).ok_or_else(|| {
            format!(
                "It would be {client_port} and 10000, which is no port: set it to one that is free."
            )
        }),
        port => Ok(port),
    }
}

/// The options for connections to other nodes.
pub(crate) fn terms_of(config: &Config, node: Option<NodeId>) -> Result<BusOptions, StartError> {
    let tls = match config.cluster.speaks_tls {
        true => Some(certificates::for_nodes(&config.tls).map_err(StartError::Tls)?),
        false => None,
    };
    let tls = tls.map(|(accepts, opens)| Tls { opens, accepts });
    let secret = config.cluster.secret.0.clone().into();
    // `eagle-node cluster` may connect to nodes on any host.
    let is_open = Arc::new(AtomicBool::new(node.is_none()));
    let (name, places, traffic) = (Name::new(node), Places::default(), Arc::default());
    Ok(BusOptions { name, secret, is_open, places, tls, traffic })
}

/// Parses `host:port`, with a node's client port. The cluster port follows an `@` if it is not
/// 10000 higher.
pub(crate) fn place_of(word: &str) -> Option<NodeAddress> {
    let (client, bus) =
        word.split_once('@').map_or((word, None), |(client, bus)| (client, Some(bus)));
    let (host, port) = client.rsplit_once(':')?;
    let port = match bus {
        Some(bus) => bus.parse().ok()?,
        None => port.parse::<u16>().ok()?.checked_add(PORT_ABOVE)?,
    };
    let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
    (!host.is_empty()).then_some(NodeAddress { host, port })
}

/// This node's addresses according to the configuration.
fn home_of(config: &Config, bus_port: u16, incarnation: u64) -> Home {
    let told = &config.cluster.announced;
    let or = |announced: u16, own: u16| if announced == 0 { own } else { announced };
    let addresses = Addresses {
        host: told.ip.clone(),
        hostname: told.hostname.clone(),
        nodename: told.nodename.clone(),
        zone: config.cluster.zone.clone(),
        port: or(told.port, config.port),
        tls_port: or(told.tls_port, config.tls.port),
        bus_port: or(told.bus_port, bus_port),
        shard_ports: match config.cluster.shard_ports {
            0 => Vec::new(),
            first => (first..).take(usize::from(config.shards)).collect(),
        },
        node_timeout_ms: config.failover_ms(),
    };
    Home { incarnation, addresses, learns_host: told.ip.is_empty() }
}

/// Opens the node's cluster state file. A new file gets a single-node cluster.
fn open_store(config: &Config, home: &Home) -> Result<(Store, (Identity, Kept)), String> {
    let (mut store, kept) = Store::open(Path::new(&config.cluster.file))?;
    if let Some(kept) = kept {
        return Ok((store, kept));
    }
    let (identity, kept) = found(None, home, &mut fastrand::Rng::new());
    let (identity, begins) = (Some(identity), Some(kept));
    let write = Write { identity, begins, ..Write::default() };
    store.write(&write).map_err(Refusal::why)?;
    Ok((store, (write.identity.expect("set above"), write.begins.expect("set above"))))
}

/// The seed nodes from `cluster-join`.
fn nodes_to_join(config: &Config) -> Result<Vec<NodeAddress>, StartError> {
    let nodes: Option<Vec<NodeAddress>> =
        config.cluster.join.iter().map(|word| place_of(word)).collect();
    nodes.ok_or_else(|| {
        StartError::Cluster(
            "cluster-join",
            "Each node is a host and a port, with a colon between them.".to_owned(),
        )
    })
}

/// Warns about an empty cluster secret, if other hosts can reach this node.
fn warn_of_no_secret(config: &Config, listeners: &[TcpListener], port: u16, is_open: bool) {
    let is_local = |listener: &TcpListener| {
        listener.local_addr().is_ok_and(|address| address.ip().to_canonical().is_loopback())
    };
    if !config.cluster.secret.0.is_empty() || listeners.iter().all(is_local) {
        return;
    }
    if is_open {
        tracing::warn!(
            "cluster-secret is empty: whoever reaches port {port} can change the cluster. To \
             change that, stop all nodes, and start them with the same cluster-secret"
        );
    } else {
        tracing::warn!("{NEEDS_SECRET}");
    }
}

/// Runs the control plane on its own thread.
fn spawn_thread(
    runtime: tokio::runtime::Runtime,
    host: Host,
    events: Receiver<Event>,
) -> std::io::Result<thread::JoinHandle<()>> {
    thread::Builder::new().name("cluster".to_owned()).spawn(move || {
        runtime.block_on(host.run(events));
        // A DNS lookup may hang, so shutdown does not wait for it.
        runtime.shutdown_background();
    })
}

impl Control {
    /// Starts the control plane, if cluster mode is enabled. The first view is published when this
    /// returns.
    pub(crate) fn start(
        shared: &Arc<Shared>,
        doors: &Arc<Doors>,
        positions: Option<Arc<PositionRecorder>>,
        clock: Clock,
        ends: (&Arc<Ending>, &Alarm),
    ) -> Result<Option<Self>, StartError> {
        let (configured, config) = shared.config();
        if !config.cluster.is_enabled {
            return Ok(None);
        }
        let port = port_of(&config).map_err(|why| StartError::Cluster("cluster-port", why))?;
        let unusable = |why| StartError::Cluster("cluster-config-file", format!("{why}."));
        let home = home_of(&config, port, pool_report::incarnation(positions.as_deref()));
        let (store, (identity, kept)) = open_store(&config, &home).map_err(unusable)?;
        let (mut terms, has_left) = (terms_of(&config, Some(identity.id))?, identity.has_left);
        terms.traffic = Arc::clone(&shared.cluster.traffic);
        let (listeners, seeks) = (listener::listen(&config, port)?, nodes_to_join(&config)?);
        let plane = Plane::new(identity, kept, home, TUNING, &seeks, fastrand::u64(..))
            .map_err(unusable)?;
        let (events, told) = channel(EVENTS);
        let mut host = Host {
            plane,
            store,
            links: Links::new(terms.clone(), events.clone()),
            terms: terms.clone(),
            shared: Arc::clone(shared),
            events: events.clone(),
            configured,
            port,
            positions: positions.clone(),
            ticks: 0,
            has_halted: false,
            tickets: 0,
            wishes: BTreeMap::new(),
            questions: BTreeMap::new(),
            heard: BTreeMap::new(),
            ending: None,
            roles: Roles::default(),
            follower: None,
            succession: Succession::new(shared, ends, &events),
            clock,
            lease: Lease::default(),
            checks: HealthChecks::default(),
        };
        let succession = host.succession.clone();
        host.begin_pool_check();
        host.tend_gate(&config);
        warn_of_no_secret(&config, &listeners, port, terms.is_open.load(Ordering::Relaxed));
        let system = |error| StartError::System { what: "start the cluster's thread", error };
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(system)?;
        runtime.block_on(host.drive());
        host.roles = Roles::at_start(shared, copied_group(Path::new(&config.dir)), has_left);
        let ((outlet, published), (searches, asked)) = (unbounded_channel(), unbounded_channel());
        let links = Links::new(terms.clone(), events.clone());
        runtime.spawn(relay::send(published, links, Arc::clone(shared)));
        let inlet = Inlet { doors: Arc::clone(doors), shared: Arc::clone(shared) };
        runtime.spawn(Asker::new(terms.clone(), inlet.clone()).serve(asked));
        for listener in listeners {
            runtime.spawn(listener::accept(listener, terms.clone(), events.clone(), inlet.clone()));
        }
        let thread = Mutex::new(Some(spawn_thread(runtime, host, told).map_err(system)?));
        Ok(Some(Self { events, outlet, searches, succession, thread, positions }))
    }

    /// Sends search requests to other nodes. `tell` is called when all have responded.
    pub(crate) fn ask(&self, questions: NodeQuestions, tell: TellFound) {
        if let Err(error) = self.searches.send(Asking { questions, tell }) {
            (error.0.tell)(Err("ERR The node ends".to_owned()));
        }
    }

    /// The queue through which cores forward published messages.
    pub(crate) fn outlet(&self) -> Outlet {
        self.outlet.clone()
    }

    /// From now on the replica controller follows the topology.
    pub(crate) fn lead_follower(&self, follower: Arc<Follower>) {
        // The thread only exits at shutdown.
        let _ = self.events.blocking_send(Event::Follower(follower));
    }

    /// Submits a client's change, and waits for the result.
    pub(crate) fn grant(&self, wish: ClusterChange) -> Result<(), String> {
        let (tell, told) = mpsc::channel();
        let tell = Box::new(move |result| {
            // The job waits for the result.
            let _ = tell.send(result);
        });
        let ended = |_| "ERR The node ends".to_owned();
        self.events.blocking_send(Event::ClusterChange(wish, tell)).map_err(|_| ended(()))?;
        told.recv().map_err(|_| ended(()))?
    }

    /// Hands over to a replica before shutdown. See [`Succession::seek_heir`].
    pub(crate) fn seek_heir(&self, most: Duration) -> Option<mpsc::Receiver<bool>> {
        self.succession.seek_heir(most)
    }

    /// Transfers Raft leadership, and waits briefly for that. Then this node stops taking part in
    /// Raft.
    pub(crate) fn end(&self) {
        let Some(thread) = self.thread.lock().unwrap_or_else(PoisonError::into_inner).take() else {
            return;
        };
        let (ends, ended) = mpsc::channel();
        if self.events.try_send(Event::End(ends)).is_err() {
            return;
        }
        match ended.recv_timeout(HAND_OVER_MAX) {
            // Dropping the sender was the thread's last action.
            Err(RecvTimeoutError::Disconnected) => drop(thread.join()),
            _ => tracing::warn!("No other node leads the cluster yet"),
        }
    }
}

/// The state of the cluster thread.
struct Host {
    plane: Plane,
    store: Store,
    links: Links,
    terms: BusOptions,
    shared: Arc<Shared>,
    events: Sender<Event>,
    /// The configuration version that the control plane knows.
    configured: u64,
    /// The cluster port.
    port: u16,
    positions: Option<Arc<PositionRecorder>>,
    ticks: u64,
    has_halted: bool,
    tickets: Ticket,
    wishes: BTreeMap<Ticket, Tell>,
    questions: BTreeMap<Ticket, oneshot::Sender<Answer>>,
    /// When each node was last heard, in Unix milliseconds.
    heard: BTreeMap<NodeId, u64>,
    /// During shutdown: a sender that is dropped once leadership is transferred, and whether
    /// another node could lead.
    ending: Option<(mpsc::Sender<()>, bool)>,
    roles: Roles,
    /// Applies role changes. `None` until it has started.
    follower: Option<Arc<Follower>>,
    succession: Succession,
    clock: Clock,
    lease: Lease,
    checks: HealthChecks,
}

pub(super) fn place_of_node(node: &Node) -> NodeAddress {
    NodeAddress { host: node.addresses.host.clone(), port: node.addresses.bus_port }
}

impl Host {
    async fn run(mut self, mut told: Receiver<Event>) {
        let events = self.events.clone();
        // If the queue is full, the next tick finds the proposal.
        self.shared.cluster.tell_of_wishes(move || drop(events.try_send(Event::Wish)));
        let mut ticks = interval(TICK);
        // After a stall, catching up on missed ticks would only start an election too early.
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = ticks.tick() => self.tick(),
                event = told.recv() => {
                    self.take_letters(event.expect("this thread has a sender"), &mut told);
                }
            }
            self.drive().await;
            if let Some((_, has_heir)) = self.ending
                && !(has_heir && self.plane.member().is_leader())
            {
                return;
            }
        }
    }

    fn tick(&mut self) {
        self.ticks += 1;
        let is_changed = self.configured != self.shared.config_version();
        if is_changed {
            let (version, config) = self.shared.config();
            self.configured = version;
            self.plane.set_home(home_of(&config, self.port, 0));
            self.tend_gate(&config);
        }
        self.exchange_pool_state();
        self.stand();
        self.plane.tick();
        self.want_wish();
        if self.ending.is_some() {
            // The first attempt may have got lost.
            self.plane.hand_over(None);
        }
        let every = if self.is_in_group() { ALIVE_IN_GROUP } else { ALIVE };
        if !self.ticks.is_multiple_of(every) && !is_changed {
            return;
        }
        let me = self.plane.id();
        let topology = Arc::clone(self.plane.topology());
        let mut places: Vec<NodeAddress> =
            topology.nodes().filter(|node| node.id != me).map(place_of_node).collect();
        places.extend(self.places_of_lost(&topology));
        self.links.keep(&places);
        let standing = self.standing();
        let alive = Frame::Alive { from: self.plane.here(), port: self.port, standing };
        let alive = Bytes::from(alive.encode(self.plane.cluster()));
        for place in &places {
            self.links.send(place, alive.clone());
        }
        self.heard.retain(|node, _| topology.node(*node).is_some());
        self.tend_gate(&self.shared.config().1);
        self.publish(true);
    }

    fn want_wish(&mut self) {
        if let Some(wish) = self.shared.cluster.wish() {
            self.plane.want(&wish);
        }
    }

    /// Whether the node's group has replicas.
    fn is_in_group(&self) -> bool {
        let group = self.plane.topology().group_of(self.plane.id());
        group.is_some_and(|group| !group.replicas.is_empty())
    }

    fn standing(&self) -> Option<Standing> {
        let place = self.shared.replicas.offset();
        let standing = self.plane.standing(place, self.roles.waits())?;
        let no_failover = self.shared.config().1.cluster.no_failover;
        Some(Standing { health: self.checks.health(), no_failover, ..standing })
    }

    /// Reports the node's status, and asks the leader to renew its lease.
    fn stand(&mut self) {
        let timeout = self.shared.config().1.failover_ms().div_ceil(TICK.as_millis() as u64);
        self.checks.tick(&self.shared, &self.plane, timeout);
        self.plane.stand(self.standing(), timeout);
        // The request is sent on the next tick, so not before now.
        self.lease.ask(self.plane.member().now() + 1, self.clock.mono_us());
    }

    /// Further addresses to try for members that have been silent for a while: their host names,
    /// and the addresses in `cluster-join`. This is how nodes find each other if all come back at
    /// new addresses at once.
    fn places_of_lost(&self, topology: &Topology) -> Vec<NodeAddress> {
        let (me, now) = (self.plane.id(), unix_ms());
        let is_lost = |node: &&Node| {
            let heard = self.heard.get(&node.id).copied().unwrap_or_default();
            node.id != me && now.saturating_sub(heard) > LOST_MS
        };
        let lost: Vec<&Node> = topology.nodes().filter(is_lost).collect();
        if lost.is_empty() {
            return Vec::new();
        }
        let names =
            lost.into_iter().map(|node| &node.addresses).filter(|at| !at.hostname.is_empty());
        let named = names.map(|at| NodeAddress { host: at.hostname.clone(), port: at.bus_port });
        let (_, config) = self.shared.config();
        named.chain(config.cluster.join.iter().filter_map(|word| place_of(word))).collect()
    }

    /// Decides whether an empty secret is accepted from other hosts: it is if protected mode is
    /// off, or if the cluster already has such nodes. Those formed it without a secret, perhaps
    /// with an older release. Adding one needs a stop of all nodes, so an upgrade must not require
    /// it.
    fn tend_gate(&self, config: &Config) {
        let is_far = |node: &Node| match node.addresses.host.parse::<IpAddr>() {
            Ok(address) => !address.to_canonical().is_loopback(),
            Err(_) => !matches!(&*node.addresses.host, "" | "localhost"),
        };
        let (me, topology) = (self.plane.id(), self.plane.topology());
        let has_far = topology.nodes().any(|node| node.id != me && is_far(node));
        self.terms.is_open.store(!config.protected_mode || has_far, Ordering::Relaxed);
    }

    /// Handles an event. After a Raft message it handles further queued ones, so that one write
    /// covers them all.
    fn take_letters(&mut self, mut event: Event, told: &mut Receiver<Event>) {
        for left in (0..TOGETHER).rev() {
            let is_letter = matches!(event, Event::Raft { .. } | Event::Alive { .. });
            self.take(event);
            if !is_letter || left == 0 {
                return;
            }
            let Ok(next) = told.try_recv() else { return };
            event = next;
        }
    }

    fn take(&mut self, event: Event) {
        match event {
            Event::ClusterChange(wish, tell) => {
                self.tickets += 1;
                self.wishes.insert(self.tickets, tell);
                self.plane.wish(self.tickets, wish);
            }
            Event::Raft { cluster, node, from, message } => {
                self.heard.insert(node, unix_ms());
                self.plane.hear(cluster, node, from, &message);
            }
            // `cluster-join` may also name this node.
            Event::Alive { node, .. } if node == self.plane.id() => {}
            Event::Alive { cluster, node, from, standing } => {
                match standing {
                    _ if cluster != self.plane.cluster() => {}
                    Some(standing) => self.plane.stands(node, standing),
                    None => self.plane.withdraw_candidate(node),
                }
                self.heard.insert(node, unix_ms());
                // An older release does not send its address.
                if from.port > 0 {
                    self.plane.lives_at(cluster, node, from);
                }
            }
            Event::Question { question, from, reply } => {
                self.tickets += 1;
                self.questions.insert(self.tickets, reply);
                self.plane.asked(self.tickets, question, from);
            }
            Event::Answered { number, result } => self.plane.answered(number, result),
            Event::Seen(address) => self.plane.seen_at(address),
            Event::Follower(follower) => self.follower = Some(follower),
            Event::Wish => self.want_wish(),
            Event::End(ends) => self.ending = Some((ends, self.plane.hand_over(None))),
        }
    }

    /// Performs the control plane's pending I/O and actions.
    async fn drive(&mut self) {
        while let Some(turn) = self.plane.turn() {
            if !turn.send.is_empty() {
                self.send(turn.send);
                // Lets the links send now, so that the other nodes write in parallel with this one.
                tokio::task::yield_now().await;
            }
            if let Err(why) = self.write(&turn.write).await {
                self.plane.stop(&why);
                break;
            }
            let letters = self.plane.written();
            if self.terms.name.set(self.plane.id()) {
                // Open connections were authenticated with the old node ID.
                self.links.keep(&[]);
            }
            self.send(letters);
        }
        if let Some(why) = self.plane.member().halted()
            && !std::mem::replace(&mut self.has_halted, true)
        {
            tracing::error!("This node no longer follows its cluster: {why}");
        }
        self.publish(true);
        for act in self.plane.take_acts() {
            match act {
                Act::PassOn(to, letter) => self.send(vec![(to, letter)]),
                Act::Ask { number, at, question } => {
                    let (terms, events) = (self.terms.clone(), self.events.clone());
                    tokio::spawn(async move {
                        let result = terms.ask(&at, question).await;
                        if let Ok((_, here)) = &result {
                            let _ = events.send(Event::Seen(here.ip())).await;
                        }
                        let result = result.map(|(answer, _)| answer);
                        // The receiver is only gone at shutdown.
                        let _ = events.send(Event::Answered { number, result }).await;
                    });
                }
                Act::Reply(ticket, mut answer) => {
                    if let Answer::Status(status) = &mut answer {
                        status.unreached = self.unreached();
                    }
                    if let Some(reply) = self.questions.remove(&ticket) {
                        // The other node may have given up.
                        let _ = reply.send(answer);
                    }
                }
                Act::HandOver(ticket, to) => {
                    let (succession, reply) =
                        (self.succession.clone(), self.questions.remove(&ticket));
                    let work = move || {
                        let result = succession.hand_over(Some(to), false);
                        let answer = result.map_or_else(Answer::Refused, |()| Answer::Done);
                        if let Some(reply) = reply {
                            // The other node may have given up.
                            let _ = reply.send(answer);
                        }
                    };
                    // Without a thread the other node gets no response, and proposes the failover
                    // itself.
                    let _ = thread::Builder::new().name("heir".to_owned()).spawn(work);
                }
                Act::Tell(ticket, result) => {
                    if let Some(tell) = self.wishes.remove(&ticket) {
                        tell(result);
                    }
                }
            }
        }
    }

    /// Waits until a change is on disk. Fails if that can never be known.
    async fn write(&mut self, write: &Write) -> Result<(), String> {
        let mut was_refused = false;
        loop {
            match self.store.write(write) {
                Ok(()) if was_refused => {
                    tracing::info!("The node takes part in its cluster again");
                    return Ok(());
                }
                Ok(()) => return Ok(()),
                Err(Refusal::ForGood(why)) => return Err(why),
                Err(Refusal::Once(why)) => {
                    if !std::mem::replace(&mut was_refused, true) {
                        tracing::error!(
                            "{why}. This node takes no part in its cluster until that succeeds"
                        );
                        self.publish(false);
                    }
                    tokio::time::sleep(WRITE_AGAIN).await;
                }
            }
        }
    }

    fn send(&mut self, letters: Vec<(NodeAddress, Vec<u8>)>) {
        let (cluster, from) = (self.plane.cluster(), self.plane.here());
        for (to, message) in letters {
            let frame = Frame::Raft { from: from.clone(), message }.encode(cluster);
            self.links.send(&to, frame.into());
        }
    }

    /// Nodes whose link is down, and the seconds since each was last heard.
    fn unreached(&self) -> BTreeMap<NodeId, Option<u64>> {
        let Some(view) = self.shared.cluster.view() else { return BTreeMap::new() };
        let now_ms = unix_ms();
        let silence_s = |heard_ms: u64| now_ms.saturating_sub(heard_ms) / 1000;
        let down = view.links.iter().filter(|(_, link)| !link.is_up);
        down.map(|(node, link)| {
            let heard_ms = link.heard_unix_ms;
            (*node, (heard_ms > 0).then(|| silence_s(heard_ms)))
        })
        .collect()
    }

    /// Publishes the view if it has changed. A node that is not taking part reports no leader.
    fn publish(&mut self, takes_part: bool) {
        let mut view = self.plane.view();
        view.raft.leader = view.raft.leader.filter(|_| takes_part);
        view.raft.lease_us = self.lease.renew(self.plane.last_answer());
        for node in view.topology.nodes().filter(|node| node.id != view.me) {
            let health = self.links.health(&place_of_node(node));
            let standing = self.plane.standing_of(node.id).unwrap_or_default();
            let link = NodeLink {
                no_failover: standing.no_failover,
                is_unhealthy: standing.health != Health::Healthy,
                is_up: health.is_some_and(|health| health.is_up.load(Ordering::Acquire)),
                heard_unix_ms: self.heard.get(&node.id).copied().unwrap_or_default(),
                since_unix_ms: health
                    .map_or(0, |health| health.since_unix_ms.load(Ordering::Relaxed)),
                unsent_bytes: health
                    .map_or(0, |health| health.unsent_bytes.load(Ordering::Relaxed)),
            };
            let is_up = link.is_up && link.is_heard(unix_ms());
            view.links.insert(node.id, NodeLink { is_up, ..link });
        }
        let flags = |link: &NodeLink| (link.no_failover, link.is_unhealthy);
        let is_new = |known: Arc<View>| {
            // Each message updates when a node was last heard. That alone can wait for the next
            // second.
            let is_minor = (known.me, &known.topology, &known.raft)
                == (view.me, &view.topology, &view.raft)
                && known.links.values().map(flags).eq(view.links.values().map(flags));
            !is_minor || self.ticks.is_multiple_of(ALIVE) && known.links != view.links
        };
        let is_published = self.shared.cluster.view().is_none_or(is_new);
        // Cores must redirect clients to the new primary before they reject writes.
        if is_published {
            self.shared.cluster.publish(view.clone());
        }
        if is_published && self.is_in_group() {
            // Clients may be waiting until this node serves, or knows where to redirect them.
            self.succession.wake_cores();
        }
        if let Some(follower) = self.follower.as_ref().filter(|_| self.ending.is_none())
            && let Some((role, is_elsewhere)) = self.roles.tend(&view, &self.shared.config().1)
        {
            follower.follow_cluster(&role, is_elsewhere);
        }
    }
}

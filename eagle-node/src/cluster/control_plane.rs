//! A node's control plane: its Raft member, its pending proposals, and its state while it joins or
//! leaves a cluster ([`crate::cluster::membership`]).
//!
//! ```text
//!   client proposals ─────▶ ┌─────────┐ ─▶ ready: Raft messages and a write ─▶ persisted
//!   peer requests ────────▶ │ control │ ─▶ actions: requests to peers, and responses
//!   Raft messages, ticks ─▶ └─ plane ─┘ ─▶ view: published to the cores
//! ```
//!
//! The host processes ready batches one at a time, then takes the actions. It publishes the view
//! before it tells a client that its change was applied.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    net::IpAddr,
    sync::Arc,
};

use super::{
    failover::{election::Elections, pool_check::PoolCheck},
    raft::{
        log::{Kept, LogWrite},
        member::{Member, Tuning},
        message::{self, Letter},
        routing::Ways,
    },
    replacement::Replacement,
};
use crate::{
    cluster::{
        membership::{Course, Purpose},
        messages::{Answer, Identity, NodeAddress, Question, Status},
    },
    core::jobs::ClusterChange,
    shared::cluster::{PoolState, Raft, View},
    topology::{Addresses, Entry, GroupId, Node, NodeId, Proposal, Refusal, SlotSet, Topology},
};

/// Ticks until a proposal is retried.
const AGAIN: u64 = 5;
/// Maximum number of Raft messages remembered per tick for deduplication.
const LETTERS_MAX: usize = 4096;
/// Ticks after which an undecided proposal times out.
pub(super) const PATIENCE: u64 = 80;
/// The error reply for that timeout.
pub(super) const UNDECIDED: &str =
    "ERR The cluster has not decided in time. The change may still come";

/// The reason why a cloned node stops when it starts at another address.
const OLD_LOG: &str = "its log is an old copy, and is of a node at another address. If that node \
     is gone, run 'eagle-node cluster transfer' at another node, and start this one again";

/// Identifies a waiting client or node. The host chooses it.
pub type Ticket = u64;

/// A client or another node that waits for the result of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Waiter {
    /// A client.
    Client(Ticket),
    /// Another node, or `eagle-node cluster`.
    Asker(Ticket),
    /// Another node that is joining.
    Joiner(Ticket),
    /// Nobody waits: the node made the proposal itself.
    Nobody,
}

/// An action for the host, in addition to the ready batches.
#[derive(Clone, Debug, PartialEq)]
pub enum Act {
    /// Send a request to another node. The host calls [`Plane::answered`] with its ID.
    Ask {
        /// The request ID.
        number: u64,
        /// The receiver.
        at: NodeAddress,
        /// The request.
        question: Question,
    },
    /// Respond to a request.
    Reply(Ticket, Answer),
    /// Hand the node's group over to this replica, and respond with the result.
    HandOver(Ticket, NodeId),
    /// Forward another member's Raft message to its receiver.
    PassOn(NodeAddress, Vec<u8>),
    /// Reply to a client: its change was applied, or failed with this error.
    Tell(Ticket, Result<(), String>),
}

/// The reason why a request got no response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Silence {
    /// The request may have arrived.
    pub may_have_arrived: bool,
    /// A human-readable reason.
    pub why: String,
}

/// A change to the node's persistent state.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Write {
    /// Replaces the node's identity.
    pub identity: Option<Identity>,
    /// Replaces the whole log, because the node starts in another cluster.
    pub begins: Option<Kept>,
    /// A change to the log.
    pub log: LogWrite,
}

/// The I/O that the host must perform before the control plane continues.
#[derive(Debug, Default, PartialEq)]
pub struct Turn {
    /// Encoded Raft messages for other nodes.
    pub send: Vec<(NodeAddress, Vec<u8>)>,
    /// Must be on disk before [`Plane::written`] is called.
    pub write: Write,
}

/// The local node's addresses and incarnation, as far as it knows them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Home {
    /// See [`Node::incarnation`].
    pub incarnation: u64,
    /// The node's addresses.
    pub addresses: Addresses,
    /// No host is configured: the node learns it from connections with other nodes.
    pub learns_host: bool,
}

#[derive(Debug)]
struct Request {
    waiter: Waiter,
    proposal: Proposal,
    again: u64,
    until: u64,
}

/// A pending write that comes from the control plane itself, not from Raft.
#[derive(Debug)]
pub(super) struct Own {
    pub(super) write: Write,
    /// Notified once the write is durable.
    pub(super) granted: Option<Waiter>,
}

/// The control plane of a node, as a state machine.
#[derive(Debug)]
pub struct Plane {
    pub(super) identity: Identity,
    pub(super) home: Home,
    pub(super) member: Member,
    pub(super) tuning: Tuning,
    /// The last known address of each member. Includes members that were forgotten and do not know
    /// it yet, and members that joined or moved after the last entry applied here.
    places: BTreeMap<u64, NodeAddress>,
    /// The addresses last seen in the topology.
    placed: BTreeMap<u64, NodeAddress>,
    ways: Ways,
    /// Checksums of the Raft messages received since the last tick.
    letters: BTreeSet<u32>,
    requests: Vec<Request>,
    pub(super) own: VecDeque<Own>,
    is_own_turn: bool,
    pub(super) course: Course,
    pub(super) asked: BTreeMap<u64, Purpose>,
    /// Nodes that a client has invited into the cluster.
    pub(super) invited: Vec<(Waiter, NodeId, u64)>,
    pub(super) seeks: Vec<NodeAddress>,
    /// Request IDs of other nodes' join proposals: those proposed here since startup, and those
    /// that never will be.
    pub(super) taken: VecDeque<u128>,
    pub(super) refused: VecDeque<u128>,
    pub(super) now: u64,
    /// The last tick at which there was a leader.
    led: u64,
    /// The host at which other nodes reach this one, and whether it was learned since startup.
    pub(super) learned: String,
    has_learned: bool,
    /// A write has failed, so the state on disk is unknown until a restart.
    is_stopped: bool,
    pub(super) rng: fastrand::Rng,
    pub(super) elections: Elections,
    pub(super) pools: PoolCheck,
    pub(super) replacement: Replacement,
    pub(super) acts: Vec<Act>,
    asks: u64,
}

/// Bootstraps a new node: returns its identity and the log of its single-node cluster.
#[must_use]
pub fn found(id: Option<NodeId>, home: &Home, rng: &mut fastrand::Rng) -> (Identity, Kept) {
    let id = id.unwrap_or_else(|| NodeId::new(std::array::from_fn(|_| rng.u8(..))));
    let node = Node { id, incarnation: home.incarnation, addresses: home.addresses.clone() };
    let group = GroupId::new(std::array::from_fn(|_| rng.u8(..)));
    let entry = Entry::NodeJoin { node, group, slots: SlotSet::default() };
    let mut topology = Topology::default();
    topology.apply(&Proposal { request: rng.u128(..), entry }).expect("the first node joins");
    let identity = Identity { id, cluster: rng.u64(1..), since: 1, joining: None, has_left: false };
    (identity, Kept::founded(id.raft(), &topology))
}

pub(super) fn place_of(node: &Node) -> NodeAddress {
    NodeAddress { host: node.addresses.host.clone(), port: node.addresses.bus_port }
}

/// The node's host as recorded in the topology. Empty if the node does not learn its host.
pub(super) fn learned_from(topology: &Topology, me: NodeId, home: &Home) -> String {
    let known = topology.node(me).filter(|_| home.learns_host);
    known.map(|node| node.addresses.host.clone()).unwrap_or_default()
}

impl Plane {
    /// Resumes a node from its persistent state. If it is alone, it looks for its cluster at the
    /// `seeks` addresses. `seed` must differ at each start, because request IDs are derived from
    /// it.
    ///
    /// # Errors
    /// The persistent state is unusable.
    pub fn new(
        identity: Identity,
        kept: Kept,
        home: Home,
        tuning: Tuning,
        seeks: &[NodeAddress],
        seed: u64,
    ) -> Result<Self, String> {
        let mut rng = fastrand::Rng::with_seed(seed);
        let member = Member::new(identity.id.raft(), kept, tuning.clone(), rng.u64(..))?;
        let course = match identity.joining {
            Some(_) => {
                Course::Joining { waiter: Waiter::Nobody, since: 0, again: 0, may_be_known: true }
            }
            None => Course::Settled,
        };
        let is_alone = member.topology().nodes().count() == 1;
        let learned = learned_from(member.topology(), identity.id, &home);
        let asks = rng.u64(..) >> 1;
        Ok(Self {
            identity,
            home,
            member,
            tuning,
            places: BTreeMap::new(),
            placed: BTreeMap::new(),
            ways: Ways::default(),
            letters: BTreeSet::new(),
            requests: Vec::new(),
            own: VecDeque::new(),
            is_own_turn: false,
            taken: VecDeque::new(),
            refused: VecDeque::new(),
            course,
            asked: BTreeMap::new(),
            invited: Vec::new(),
            seeks: if is_alone { seeks.to_vec() } else { Vec::new() },
            now: 0,
            led: 0,
            learned,
            has_learned: false,
            is_stopped: false,
            rng,
            elections: Elections::default(),
            pools: PoolCheck::default(),
            replacement: Replacement::default(),
            acts: Vec::new(),
            asks,
        })
    }

    /// Advances time by one tick.
    pub fn tick(&mut self) {
        if self.is_stopped {
            return;
        }
        self.now += 1;
        self.letters.clear();
        self.member.tick();
        if self.member.leader().is_some() {
            self.led = self.now;
        }
        let now = self.now;
        let (late, waiting) = std::mem::take(&mut self.requests)
            .into_iter()
            .partition(|request| request.until <= now);
        self.requests = waiting;
        let late: Vec<Request> = late;
        for request in late {
            self.tell(request.waiter, Err(UNDECIDED.to_owned()));
        }
        self.tend_groups();
        self.propose();
        self.tend_home();
        self.replace_predecessor();
        self.tend_course();
    }

    /// Drops the matching proposals, so that they are not retried.
    pub(super) fn forget_requests(&mut self, is_it: impl Fn(u128) -> bool) {
        self.requests.retain(|known| !is_it(known.proposal.request));
    }

    /// Handles a Raft message received from `node`, which is reachable at `from`. Its author or its
    /// receiver may be another member.
    pub fn hear(&mut self, cluster: u64, node: NodeId, from: NodeAddress, bytes: &[u8]) {
        if cluster != self.identity.cluster {
            return;
        }
        let Some(message) = message::read(bytes) else { return };
        let (author, sender) = (message.from, node.raft());
        self.look_up_places();
        if message.to != self.member.id() {
            if author == sender
                && let Some(to) = self.places.get(&message.to)
            {
                self.acts.push(Act::PassOn(to.clone(), bytes.to_vec()));
            }
            return;
        }
        let by = (author != sender).then_some(sender);
        if by.is_none() {
            // A forwarded message comes from the forwarder's address.
            self.places.insert(author, from);
        }
        let name = self.topology().nodes().map(|node| node.id).find(|id| id.raft() == author);
        if let Some(name) = name {
            self.elections.hear(name, self.now);
        }
        self.ways.hear(author, by, message::is_answer(&message), self.now);
        // A message sent over two routes arrives twice. If both copies were answered over two
        // routes, and the leader reacted to each response, a busy cluster would do nothing else.
        if self.letters.len() < LETTERS_MAX && !self.letters.insert(crc32fast::hash(bytes)) {
            return;
        }
        if self.member.has_lost_entries(&message) && !self.is_at_known_address() {
            return self.member.halt(OLD_LOG);
        }
        self.member.hear(message);
    }

    /// Whether the node is at the address in its log. If not, it may be a clone of a live node.
    fn is_at_known_address(&self) -> bool {
        let here = self.me().addresses;
        self.topology().node(self.identity.id).is_some_and(|Node { addresses: known, .. }| {
            known.bus_port == here.bus_port
                && (known.host == here.host
                    || !here.hostname.is_empty() && known.hostname == here.hostname)
        })
    }

    /// Records that `node` is alive at this address. A learner sends no Raft message until it hears
    /// from the leader, so this is how it is found after a move.
    pub fn lives_at(&mut self, cluster: u64, node: NodeId, place: NodeAddress) {
        self.notice_heartbeat(cluster, node, &place);
        if cluster == self.identity.cluster {
            self.look_up_places();
            self.places.insert(node.raft(), place);
        }
    }

    /// Submits a client's change.
    pub fn wish(&mut self, ticket: Ticket, wish: ClusterChange) {
        let waiter = Waiter::Client(ticket);
        if self.is_stopped {
            return self.tell(waiter, Err(self.why_stopped()));
        }
        match wish {
            ClusterChange::Change(entry) => {
                if matches!(entry, Entry::Lead { is_forced: true, .. }) {
                    self.accept_stale_pools();
                }
                let proposal = self.proposal(entry);
                self.request(waiter, proposal);
            }
            ClusterChange::Meet { host, bus_port, .. } => {
                self.meet(waiter, NodeAddress { host, port: bus_port });
            }
            ClusterChange::Reset { is_hard } => self.leave(waiter, is_hard),
            ClusterChange::Succeed => self.succeed(waiter),
        }
    }

    /// Proposes a change on the node's own behalf, unless it is pending or decided.
    pub fn want(&mut self, proposal: &Proposal) {
        let request = proposal.request;
        let is_asked = self.requests.iter().any(|known| known.proposal.request == request);
        if !self.is_stopped && !is_asked && !self.topology().has_decided(request) {
            self.request(Waiter::Nobody, proposal.clone());
        }
    }

    /// The next ready batch, if there is anything to do.
    pub fn turn(&mut self) -> Option<Turn> {
        if self.is_stopped {
            return None;
        }
        if let Some(own) = self.own.front() {
            self.is_own_turn = true;
            return Some(Turn { write: own.write.clone(), ..Turn::default() });
        }
        let turn = self.member.turn()?;
        let write = Write { log: turn.write, ..Write::default() };
        Some(Turn { send: self.addressed(turn.send), write })
    }

    /// Called when the last batch's write is durable. Returns the messages to send.
    pub fn written(&mut self) -> Vec<(NodeAddress, Vec<u8>)> {
        if std::mem::take(&mut self.is_own_turn) {
            let own = self.own.pop_front().expect("it was written");
            self.begin(own);
            return Vec::new();
        }
        let led = self.led_since();
        let outcome = self.member.written();
        if self.led_since().is_some_and(|since| Some(since) != led) {
            // A new primary serves only once it has a lease.
            self.member.ask();
        }
        for (request, result) in outcome.applied {
            let place =
                self.requests.iter().position(|waiting| waiting.proposal.request == request);
            if let Some(place) = place {
                let waiter = self.requests.remove(place).waiter;
                self.tell(waiter, result.map_err(|refusal: Refusal| refusal.to_string()));
            }
        }
        self.tend_invited();
        self.addressed(outcome.send)
    }

    /// Called when the last batch's write has failed, so the state on disk is unknown until a
    /// restart. The node stops taking part in Raft. Pending changes may still be applied.
    pub fn stop(&mut self, why: &str) {
        self.is_stopped = true;
        self.member.halt(why);
        let own = std::mem::take(&mut self.own).into_iter().filter_map(|own| own.granted);
        let requests = std::mem::take(&mut self.requests).into_iter().map(|request| request.waiter);
        let invited = std::mem::take(&mut self.invited).into_iter().map(|(waiter, ..)| waiter);
        let waiters: Vec<Waiter> =
            own.chain(requests).chain(invited).chain(self.course.take_waiter()).collect();
        for waiter in waiters {
            self.tell(waiter, Err(UNDECIDED.to_owned()));
        }
    }

    /// The error reply for requests to a stopped node.
    pub(super) fn why_stopped(&self) -> String {
        format!(
            "ERR This node takes no part in its cluster: {}",
            self.member.halted().unwrap_or_default()
        )
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.is_stopped
    }

    /// Takes the pending actions.
    pub fn take_acts(&mut self) -> Vec<Act> {
        std::mem::take(&mut self.acts)
    }

    /// The cluster as this node sees it, without link states.
    #[must_use]
    pub fn view(&self) -> View {
        let topology = Arc::clone(self.topology());
        let names: BTreeMap<u64, NodeId> =
            topology.nodes().map(|node| (node.id.raft(), node.id)).collect();
        let named = |id: &u64| names.get(id).copied();
        let pools = self.pool_state();
        let raft = Raft {
            term: self.member.term(),
            leader: self
                .member
                .leader()
                .filter(|_| self.member.is_current() && pools == PoolState::Current)
                .as_ref()
                .and_then(named),
            voters: self.member.conf().voters.iter().filter_map(named).collect(),
            committed: self.member.committed(),
            applied: self.member.applied(),
            lease_us: 0,
            lease_ms: self.lease_ms(),
            pools,
        };
        View { me: self.identity.id, topology, raft, links: BTreeMap::new() }
    }

    /// Records a local address seen on an incoming or outgoing connection with another node.
    pub fn seen_at(&mut self, address: IpAddr) {
        let known: Option<IpAddr> = self.learned.parse().ok();
        let is_better = match known {
            None => true,
            Some(known) => !address.is_loopback() && (known.is_loopback() || !self.has_learned),
        };
        if is_better {
            self.learned = address.to_string();
            self.has_learned = true;
        }
    }

    /// Updates the node's addresses after a configuration change. The incarnation is kept.
    pub fn set_home(&mut self, home: Home) {
        self.home = Home { incarnation: self.home.incarnation, ..home };
    }

    /// The node's cluster bus address. The host is empty until the node knows it.
    #[must_use]
    pub fn here(&self) -> NodeAddress {
        place_of(&self.me())
    }

    /// The node's ID.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.identity.id
    }

    /// The cluster's ID.
    #[must_use]
    pub fn cluster(&self) -> u64 {
        self.identity.cluster
    }

    /// The node's Raft member.
    #[must_use]
    pub fn member(&self) -> &Member {
        &self.member
    }

    /// Transfers Raft leadership, if this node is the leader. Returns false if no other node could
    /// lead.
    pub fn hand_over(&mut self, to: Option<NodeId>) -> bool {
        self.member.hand_over(to.map(NodeId::raft))
    }

    /// The current topology.
    #[must_use]
    pub fn topology(&self) -> &Arc<Topology> {
        self.member.topology()
    }

    pub(super) fn status(&self) -> Status {
        let View { me, topology, raft, .. } = self.view();
        let Raft { term, leader, voters, committed, applied, .. } = raft;
        let halted = self.member.halted().map(str::to_owned);
        // The host fills in the link states.
        let (node, unreached, stale) = (me, BTreeMap::new(), self.why_stale());
        Status {
            node,
            leader,
            term,
            committed,
            applied,
            voters,
            halted,
            stale,
            unreached,
            topology,
        }
    }

    /// Whether the node is a single-node cluster, with no former member left in the Raft group.
    pub(crate) fn is_alone(&self) -> bool {
        let conf = self.member.conf();
        let others = [&conf.learners, &conf.voters_outgoing].iter().any(|ids| !ids.is_empty());
        self.topology().nodes().count() == 1 && conf.voters == [self.identity.id.raft()] && !others
    }

    /// Ticks since there last was a leader.
    pub(super) fn leaderless(&self) -> u64 {
        self.now - self.led
    }

    /// The node's addresses, including the learned host.
    pub(super) fn home(&self) -> Home {
        let mut home = self.home.clone();
        if home.learns_host {
            home.addresses.host.clone_from(&self.learned);
        }
        home
    }

    pub(crate) fn me(&self) -> Node {
        let Home { incarnation, addresses, .. } = self.home();
        Node { id: self.identity.id, incarnation, addresses }
    }

    pub(super) fn proposal(&mut self, entry: Entry) -> Proposal {
        Proposal { request: self.rng.u128(..), entry }
    }

    /// Proposes a change repeatedly until it is applied or times out.
    pub(super) fn request(&mut self, waiter: Waiter, proposal: Proposal) {
        let until = self.now + PATIENCE;
        self.requests.push(Request { waiter, proposal, again: 0, until });
        self.propose();
    }

    /// While the node is joining another cluster, nothing is proposed in the old one.
    fn propose(&mut self) {
        if matches!(self.course, Course::Joining { .. })
            || !self.own.is_empty()
            || self.member.leader().is_none()
        {
            return;
        }
        for request in self.requests.iter_mut().filter(|request| request.again <= self.now) {
            request.again = self.now + AGAIN;
            self.member.propose(&request.proposal);
        }
    }

    /// Announces a change of this node's addresses or incarnation to the cluster.
    pub(super) fn tend_home(&mut self) {
        let Some(known) = self.topology().node(self.identity.id) else { return };
        let Some(entry) = self.announcement(known) else { return };
        let is_lost = self.me().addresses.host.is_empty() && !self.is_alone();
        let is_asked = |request: &Request| match &request.proposal.entry {
            Entry::IfSame { entry, .. } => matches!(**entry, Entry::NodeAddress { .. }),
            entry => matches!(entry, Entry::NodeAddress { .. }),
        };
        if !is_lost && self.member.leader().is_some() && !self.requests.iter().any(is_asked) {
            let proposal = self.proposal(entry);
            self.request(Waiter::Nobody, proposal);
        }
    }

    pub(super) fn tell(&mut self, waiter: Waiter, result: Result<(), String>) {
        let act = match (waiter, result) {
            (Waiter::Nobody, _) => return,
            (Waiter::Client(ticket), result) => Act::Tell(ticket, result),
            (Waiter::Joiner(ticket), Ok(())) => {
                let (cluster, index) = (self.identity.cluster, self.member.applied());
                Act::Reply(
                    ticket,
                    Answer::Joined { cluster, index, topology: Arc::clone(self.topology()) },
                )
            }
            (Waiter::Joiner(ticket), Err(why)) if why == UNDECIDED => {
                Act::Reply(ticket, Answer::Undecided)
            }
            (Waiter::Asker(ticket), Ok(())) => Act::Reply(ticket, Answer::Done),
            (Waiter::Asker(ticket) | Waiter::Joiner(ticket), Err(why)) => {
                Act::Reply(ticket, Answer::Refused(why))
            }
        };
        self.acts.push(act);
    }

    pub(super) fn ask(&mut self, at: NodeAddress, question: Question, purpose: Purpose) {
        self.asks += 1;
        self.asked.insert(self.asks, purpose);
        self.acts.push(Act::Ask { number: self.asks, at, question });
    }

    /// Updates the addresses of members that have changed in the topology.
    fn look_up_places(&mut self) {
        let topology = Arc::clone(self.topology());
        for node in topology.nodes() {
            let (member, place) = (node.id.raft(), place_of(node));
            if self.placed.get(&member) != Some(&place) {
                self.placed.insert(member, place.clone());
                self.places.insert(member, place);
            }
        }
    }

    /// Routes messages. Messages to members with an unknown address are dropped.
    fn addressed(&mut self, letters: Vec<Letter>) -> Vec<(NodeAddress, Vec<u8>)> {
        if letters.is_empty() {
            return Vec::new();
        }
        self.look_up_places();
        let me = self.member.id();
        let members = self.topology().nodes().map(|node| node.id.raft());
        let others: Vec<u64> = members.filter(|member| *member != me).collect();
        let mut addressed = Vec::new();
        for Letter { to, bytes, is_answer } in letters {
            let choice = self.ways.choose(to, is_answer, &others, self.now, &mut self.rng);
            let ways = choice.is_straight.then_some(to).into_iter().chain(choice.by);
            let places = ways.filter_map(|way| self.places.get(&way));
            addressed.extend(places.map(|place| (place.clone(), bytes.clone())));
        }
        addressed
    }
}

//! The control plane of a node: its member of the Raft group, the requests that wait for it, and
//! the node's way into a cluster and out of it ([`crate::cluster::membership`]).
//!
//! ```text
//!  a client's Wish ───▶ ┌───────┐ ─▶ turn: letters and a write ─▶ written
//!  another's Question ▶ │ Plane │ ─▶ acts: questions to others, and answers
//!  letters, ticks ────▶ └───────┘ ─▶ view: published for the cores
//! ```
//!
//! The host carries out turns one after the other, then takes the acts. It publishes the view
//! before it tells a client that a wish is granted.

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

/// Ticks until a proposal is tried again.
const AGAIN: u64 = 5;
/// Letters of a tick that are remembered.
const LETTERS_MAX: usize = 4096;
/// Ticks after which a client or node is told that nothing was decided.
pub(super) const PATIENCE: u64 = 80;
/// What they are told.
pub(super) const UNDECIDED: &str =
    "ERR The cluster has not decided in time. The change may still come";

/// Why a copy of a node stops that has started at another address.
const OLD_LOG: &str = "its log is an old copy, and is of a node at another address. If that node \
     is gone, run 'eagle-node cluster transfer' at another node, and start this one again";

/// Identifies a client or a node that waits. The host chooses it.
pub type Ticket = u64;

/// A client or another node that waits for the result of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Waiter {
    /// A client.
    Client(Ticket),
    /// Another node, or `eagle-node cluster`.
    Asker(Ticket),
    /// Another node, which joins.
    Joiner(Ticket),
    /// Nobody: the node itself wants it.
    Nobody,
}

/// What the host does besides turns.
#[derive(Clone, Debug, PartialEq)]
pub enum Act {
    /// Ask another node. The host calls [`Plane::answered`] with this number.
    Ask {
        /// The number.
        number: u64,
        /// The node.
        at: NodeAddress,
        /// The question.
        question: Question,
    },
    /// Answer a question.
    Reply(Ticket, Answer),
    /// Let this replica take over the node's group, and answer the question with how that went.
    HandOver(Ticket, NodeId),
    /// Send a letter of another member on to its receiver.
    PassOn(NodeAddress, Vec<u8>),
    /// Tell a client that its wish is granted, or the error line.
    Tell(Ticket, Result<(), String>),
}

/// Why there is no answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Silence {
    /// The question may have arrived.
    pub may_have_arrived: bool,
    /// The reason, for people.
    pub why: String,
}

/// A change of what the node has on disk.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Write {
    /// Replaces what the node keeps of itself.
    pub identity: Option<Identity>,
    /// Replaces the whole log: the node begins in another cluster.
    pub begins: Option<Kept>,
    /// A change of the log.
    pub log: LogWrite,
}

/// What is to be done before the plane goes on.
#[derive(Debug, Default, PartialEq)]
pub struct Turn {
    /// Messages for other nodes, with the number of the cluster.
    pub send: Vec<(NodeAddress, Vec<u8>)>,
    /// Must be on disk before [`Plane::written`] is called.
    pub write: Write,
}

/// Where a node is reached, as far as it knows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Home {
    /// See [`Node::incarnation`].
    pub incarnation: u64,
    /// Where it is reached.
    pub addresses: Addresses,
    /// The configuration does not say at which host: the node learns it from connections of others.
    pub learns_host: bool,
}

#[derive(Debug)]
struct Request {
    waiter: Waiter,
    proposal: Proposal,
    again: u64,
    until: u64,
}

/// A change of the plane's own that waits to be written.
#[derive(Debug)]
pub(super) struct Own {
    pub(super) write: Write,
    /// Waits for it.
    pub(super) granted: Option<Waiter>,
}

/// The control plane of a node, as a state machine.
#[derive(Debug)]
pub struct Plane {
    pub(super) identity: Identity,
    pub(super) home: Home,
    pub(super) member: Member,
    pub(super) tuning: Tuning,
    /// Where each member was last known to be. Some were forgotten, and still have to hear of it.
    /// Some have joined or moved since the last entry that is applied here.
    places: BTreeMap<u64, NodeAddress>,
    /// Where the topology said last that they are.
    placed: BTreeMap<u64, NodeAddress>,
    ways: Ways,
    /// Checksums of the letters that have come since the last tick.
    letters: BTreeSet<u32>,
    requests: Vec<Request>,
    pub(super) own: VecDeque<Own>,
    is_own_turn: bool,
    pub(super) course: Course,
    pub(super) asked: BTreeMap<u64, Purpose>,
    /// Nodes that a client wants to see in the cluster.
    pub(super) invited: Vec<(Waiter, NodeId, u64)>,
    pub(super) seeks: Vec<NodeAddress>,
    /// Numbers of proposals to take in other nodes: those that were made here since the start, and
    /// those that never will be.
    pub(super) taken: VecDeque<u128>,
    pub(super) refused: VecDeque<u128>,
    pub(super) now: u64,
    /// When there was a leader last.
    led: u64,
    /// The host at which others find this node, and whether it was learned since the start.
    pub(super) learned: String,
    has_learned: bool,
    /// Only a start shows what is on disk.
    is_stopped: bool,
    pub(super) rng: fastrand::Rng,
    pub(super) elections: Elections,
    pub(super) pools: PoolCheck,
    pub(super) replacement: Replacement,
    pub(super) acts: Vec<Act>,
    asks: u64,
}

/// A new node: what it keeps of itself, and the log of its cluster of one.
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

/// The host at which others find a node, as they have told it. Empty: it is not to be learned.
pub(super) fn learned_from(topology: &Topology, me: NodeId, home: &Home) -> String {
    let known = topology.node(me).filter(|_| home.learns_host);
    known.map(|node| node.addresses.host.clone()).unwrap_or_default()
}

impl Plane {
    /// A node goes on from what it has on disk. It looks for the cluster at the places that it
    /// `seeks` if it is alone. `seed` is another one at each start: requests get their numbers from
    /// it.
    ///
    /// # Errors
    /// What is on disk cannot be used.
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

    /// Some time has passed.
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

    /// Requests that are not to be proposed again.
    pub(super) fn forget_requests(&mut self, is_it: impl Fn(u128) -> bool) {
        self.requests.retain(|known| !is_it(known.proposal.request));
    }

    /// A letter has come from a node of a cluster, which is reached at this place. Its author or
    /// its receiver may be another member.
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
            // A letter that was passed on comes from the place of another.
            self.places.insert(author, from);
        }
        let name = self.topology().nodes().map(|node| node.id).find(|id| id.raft() == author);
        if let Some(name) = name {
            self.elections.hear(name, self.now);
        }
        self.ways.hear(author, by, message::is_answer(&message), self.now);
        // A letter that takes two ways comes twice. If both were answered on two ways, and the
        // leader wrote again after each answer, a busy cluster would do nothing else.
        if self.letters.len() < LETTERS_MAX && !self.letters.insert(crc32fast::hash(bytes)) {
            return;
        }
        if self.member.has_lost_entries(&message) && !self.is_at_known_address() {
            return self.member.halt(OLD_LOG);
        }
        self.member.hear(message);
    }

    /// Whether the node is where its log says. Elsewhere, it may be a clone of a node that lives.
    fn is_at_known_address(&self) -> bool {
        let here = self.me().addresses;
        self.topology().node(self.identity.id).is_some_and(|Node { addresses: known, .. }| {
            known.bus_port == here.bus_port
                && (known.host == here.host
                    || !here.hostname.is_empty() && known.hostname == here.hostname)
        })
    }

    /// Another node of a cluster lives, and is reached at this place. A member that does not vote
    /// writes no letter before it hears the leader. If it has moved, this is how it is found.
    pub fn lives_at(&mut self, cluster: u64, node: NodeId, place: NodeAddress) {
        self.notice_heartbeat(cluster, node, &place);
        if cluster == self.identity.cluster {
            self.look_up_places();
            self.places.insert(node.raft(), place);
        }
    }

    /// A client wants a change.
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

    /// The node itself wants something, until it is decided.
    pub fn want(&mut self, proposal: &Proposal) {
        let request = proposal.request;
        let is_asked = self.requests.iter().any(|known| known.proposal.request == request);
        if !self.is_stopped && !is_asked && !self.topology().has_decided(request) {
            self.request(Waiter::Nobody, proposal.clone());
        }
    }

    /// The next turn, if there is anything to do.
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

    /// The write of the last turn is on disk. Returns messages to be sent.
    pub fn written(&mut self) -> Vec<(NodeAddress, Vec<u8>)> {
        if std::mem::take(&mut self.is_own_turn) {
            let own = self.own.pop_front().expect("it was written");
            self.begin(own);
            return Vec::new();
        }
        let led = self.led_since();
        let outcome = self.member.written();
        if self.led_since().is_some_and(|since| Some(since) != led) {
            // It serves when it has an answer.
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

    /// The write of the last turn has failed, and only a start shows what is on disk. The node
    /// promises nothing any more. What clients and nodes wait for may still come.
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

    /// The error line for what the node does no more.
    pub(super) fn why_stopped(&self) -> String {
        format!(
            "ERR This node takes no part in its cluster: {}",
            self.member.halted().unwrap_or_default()
        )
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.is_stopped
    }

    /// What the host does next, besides turns.
    pub fn take_acts(&mut self) -> Vec<Act> {
        std::mem::take(&mut self.acts)
    }

    /// The cluster as this node sees it, without links.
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

    /// Another node has reached this one at this address, or this node has reached another from it.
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

    /// The configuration says anew where the node is reached. Its incarnation stays.
    pub fn set_home(&mut self, home: Home) {
        self.home = Home { incarnation: self.home.incarnation, ..home };
    }

    /// Where other nodes reach this one. The host is empty while the node does not know it.
    #[must_use]
    pub fn here(&self) -> NodeAddress {
        place_of(&self.me())
    }

    /// The node's name.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.identity.id
    }

    /// The number of the node's cluster.
    #[must_use]
    pub fn cluster(&self) -> u64 {
        self.identity.cluster
    }

    /// The node's member of the Raft group.
    #[must_use]
    pub fn member(&self) -> &Member {
        &self.member
    }

    /// Lets another node lead, if this one does. False: no other could lead.
    pub fn hand_over(&mut self, to: Option<NodeId>) -> bool {
        self.member.hand_over(to.map(NodeId::raft))
    }

    /// The present topology.
    #[must_use]
    pub fn topology(&self) -> &Arc<Topology> {
        self.member.topology()
    }

    pub(super) fn status(&self) -> Status {
        let View { me, topology, raft, .. } = self.view();
        let Raft { term, leader, voters, committed, applied, .. } = raft;
        let halted = self.member.halted().map(str::to_owned);
        // The host knows the links.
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

    /// Whether the node is a cluster of one, and nobody else still has to hear that.
    pub(crate) fn is_alone(&self) -> bool {
        let conf = self.member.conf();
        let others = [&conf.learners, &conf.voters_outgoing].iter().any(|ids| !ids.is_empty());
        self.topology().nodes().count() == 1 && conf.voters == [self.identity.id.raft()] && !others
    }

    /// Ticks since there was a leader.
    pub(super) fn leaderless(&self) -> u64 {
        self.now - self.led
    }

    /// Where the node is reached, with what it has learned.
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

    /// Proposes something until it is applied, or nobody wants to wait any longer.
    pub(super) fn request(&mut self, waiter: Waiter, proposal: Proposal) {
        let until = self.now + PATIENCE;
        self.requests.push(Request { waiter, proposal, again: 0, until });
        self.propose();
    }

    /// While the node is on its way into another cluster, nothing is proposed in the old one.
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

    /// Tells the cluster if this node is reached elsewhere now, or has other data.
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

    /// Takes over where members are, if the topology has changed that.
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

    /// Letters to members whose place is unknown are lost.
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

//! A deterministic simulator of the control planes of a cluster. One seed determines the whole run.
//!
//! | fault | why the cluster survives it |
//! | --- | --- |
//! | a message is lost, delayed, duplicated or reordered | Raft retransmits, and orders by index |
//! | a node is partitioned, one way or both ways | the majority elects a leader |
//! | a link between two nodes fails, likewise | other nodes relay their messages |
//! | a node pauses, then receives everything at once | it learns that its term is over |
//! | a node crashes before, during or after a write | it only acknowledges persisted state |
//!
//! After each turn the simulator checks that a term has one leader, that a log index always has the
//! same entry on all nodes, and that a restarted node reports no leader until it has caught up, so
//! that it serves no slot that it has lost.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use eagle_node::{
    cluster::{
        Act, Answer, Home, Identity, Kept, NodeAddress, Plane, Question, Silence, Standing, Ticket,
        Tuning, Watermark, Write, failover::incarnation, found,
    },
    core::jobs::ClusterChange,
    topology::{Addresses, NodeId, Topology},
};

/// The RPC timeout, in ticks.
const ANSWER_MAX: u64 = 60;

/// A bug to inject, which the simulator must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Planted {
    /// None.
    Nothing,
    /// A crash may lose terms and votes.
    ForgetsVotes,
    /// A crash may lose log entries.
    ForgetsEntries,
}

/// A fault on one direction of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trouble {
    /// All messages are lost.
    Lost,
    /// Half of the messages are lost.
    Lossy,
    /// Messages are held until the fault ends, as with TCP.
    Held,
    /// Messages are delayed by this many ticks.
    Late(u64),
}

/// A node with its disk.
struct Host {
    plane: Option<Plane>,
    identity: Identity,
    kept: Kept,
    home: Home,
    /// Its stored watermarks of other nodes' directories.
    watermarks: BTreeMap<NodeId, Watermark>,
    /// Its current address.
    place: NodeAddress,
    down_until: u64,
    paused_until: u64,
    /// The node's cluster at its last start, and the index applied in that cluster by then.
    began: (u64, u64),
    /// The cluster and the index up to which entries have been checked since that start.
    checked: (u64, u64),
}

/// A message in flight.
#[derive(Clone)]
enum Parcel {
    Letter { cluster: u64, node: NodeId, at: NodeAddress, bytes: Vec<u8> },
    Alive { node: NodeId, standing: Standing },
    Question { number: u64, question: Question },
    Answer { number: u64, result: Result<Answer, Silence> },
}

/// A cluster and the network between its nodes.
pub struct World {
    /// The source of all randomness.
    pub rng: fastrand::Rng,
    /// Ticks since the start.
    pub now: u64,
    /// Whether random faults are injected.
    pub is_rough: bool,
    /// Whether nodes check their pools at each start, which requires pool reports.
    pub checks_pools: bool,
    /// The results returned to clients since this was last cleared.
    pub told: Vec<(Ticket, Result<(), String>)>,
    planted: Planted,
    hosts: Vec<Host>,
    parcels: BTreeMap<(u64, u64), (usize, usize, Parcel)>,
    sent: u64,
    cuts: BTreeSet<(usize, usize)>,
    /// The number of Raft messages sent so far.
    pub letters: u64,
    /// Directed links that stay cut.
    pub broken: BTreeSet<(usize, usize)>,
    /// Directed links with a lasting fault.
    pub troubles: BTreeMap<(usize, usize), Trouble>,
    /// Received requests by ticket: the requesting node and its request number.
    questions: BTreeMap<Ticket, (usize, u64)>,
    leaders: BTreeMap<(u64, u64), NodeId>,
    entries: BTreeMap<(u64, u64), (u64, Vec<u8>)>,
}

fn address(place: &NodeAddress) -> IpAddr {
    place.host.parse().expect("an address")
}

fn tuning(host: usize) -> Tuning {
    // raft-rs picks the timeout with its own RNG. A range of one value makes it deterministic.
    let election = 10 + 3 * host;
    Tuning { election: election..election + 1, gone: 150, entries_max: 16 }
}

impl World {
    /// Creates nodes that have not met yet.
    #[must_use]
    pub fn new(seed: u64, nodes: usize, planted: Planted) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed);
        let host = |index| {
            let place = NodeAddress { host: format!("10.0.0.{}", index + 1), port: 16379 };
            let NodeAddress { host, port } = place.clone();
            // With odd seeds, nodes discover their own addresses, as without cluster-announce-ip.
            let learns_host = seed % 2 == 1;
            let host = if learns_host { String::new() } else { host };
            let addresses = Addresses { host, port: 6379, bus_port: port, ..Addresses::default() };
            let home = Home { incarnation: index as u64, addresses, learns_host };
            let (identity, kept) = found(None, &home, &mut rng);
            Host {
                plane: None,
                identity,
                kept,
                home,
                watermarks: BTreeMap::new(),
                place,
                down_until: 0,
                paused_until: 0,
                began: (0, 0),
                checked: (0, 0),
            }
        };
        let hosts = (0..nodes).map(host).collect();
        Self {
            rng,
            now: 0,
            is_rough: false,
            checks_pools: false,
            told: Vec::new(),
            planted,
            hosts,
            parcels: BTreeMap::new(),
            sent: 0,
            cuts: BTreeSet::new(),
            letters: 0,
            broken: BTreeSet::new(),
            troubles: BTreeMap::new(),
            questions: BTreeMap::new(),
            leaders: BTreeMap::new(),
            entries: BTreeMap::new(),
        }
    }

    /// The control plane of a node that is up.
    #[must_use]
    pub fn plane(&self, host: usize) -> Option<&Plane> {
        self.hosts[host].plane.as_ref()
    }

    /// Mutable access to the control plane of a node that is up.
    pub fn plane_mut(&mut self, host: usize) -> Option<&mut Plane> {
        self.hosts[host].plane.as_mut()
    }

    /// Whether a node is paused.
    #[must_use]
    pub fn is_paused(&self, host: usize) -> bool {
        self.hosts[host].paused_until > self.now
    }

    /// Pauses a node for some ticks.
    pub fn pause(&mut self, host: usize, ticks: u64) {
        self.hosts[host].paused_until = self.now + ticks;
    }

    /// Gives a node unrelated data at its next start, and returns the new incarnation.
    pub fn lose_data(&mut self, host: usize) -> u64 {
        // No other node has this incarnation.
        let incarnation = incarnation::unrelated(self.incarnation(host), self.rng.u64(..));
        self.set_incarnation(host, incarnation);
        incarnation
    }

    /// The incarnation with which a node starts next.
    #[must_use]
    pub fn incarnation(&self, host: usize) -> u64 {
        self.hosts[host].home.incarnation
    }

    /// Sets the incarnation for a node's next start.
    pub fn set_incarnation(&mut self, host: usize, incarnation: u64) {
        self.hosts[host].home.incarnation = incarnation;
    }

    /// Sets the `cluster-node-timeout` that a node announces from its next start on.
    pub fn set_timeout(&mut self, host: usize, ms: u64) {
        self.hosts[host].home.addresses.node_timeout_ms = ms;
    }

    /// The watermark that a node has stored for another node.
    #[must_use]
    pub fn watermark(&self, host: usize, of: NodeId) -> Option<Watermark> {
        let stored = &self.hosts[host].watermarks;
        self.plane(host).map_or(stored, Plane::watermarks).get(&of).copied()
    }

    /// The node ID.
    #[must_use]
    pub fn id(&self, host: usize) -> NodeId {
        self.hosts[host].identity.id
    }

    /// The node at an address.
    #[must_use]
    pub fn host_at(&self, name: &str) -> Option<usize> {
        self.hosts.iter().position(|host| host.place.host == name)
    }

    /// Sends a node's status to all other nodes.
    pub fn tell_standing(&mut self, host: usize, standing: Standing) {
        let node = self.hosts[host].identity.id;
        for other in (0..self.hosts.len()).filter(|other| *other != host) {
            let place = self.hosts[other].place.clone();
            self.send(host, &place, &Parcel::Alive { node, standing });
        }
    }

    /// The topology that a node has on disk or in use.
    #[must_use]
    pub fn topology(&self, host: usize) -> Option<&Topology> {
        Some(self.plane(host)?.topology())
    }

    /// Submits a client's change request to a node. There is no reply if the node is down.
    ///
    /// # Errors
    /// If an invariant is violated.
    pub fn wish(&mut self, host: usize, ticket: Ticket, wish: ClusterChange) -> Result<(), String> {
        if let Some(plane) = &mut self.hosts[host].plane {
            plane.wish(ticket, wish);
            self.drive(host)?;
        }
        Ok(())
    }

    /// Submits a `CLUSTER MEET` to a node.
    ///
    /// # Errors
    /// As with [`Self::wish`].
    pub fn meet(&mut self, host: usize, ticket: Ticket, other: usize) -> Result<(), String> {
        let NodeAddress { host: name, port } = self.hosts[other].place.clone();
        self.wish(host, ticket, ClusterChange::Meet { host: name, port: 6379, bus_port: port })
    }

    /// Runs one tick.
    ///
    /// # Errors
    /// As with [`Self::wish`].
    pub fn step(&mut self) -> Result<(), String> {
        self.now += 1;
        if !self.is_rough {
            self.cuts.clear();
        } else if self.rng.u8(..) == 0 {
            self.cut();
        }
        for host in 0..self.hosts.len() {
            let (rough, now) = (self.is_rough, self.now);
            if rough && self.rng.u16(0..500) == 0 {
                self.crash(host);
            }
            if rough && self.rng.u16(0..500) == 0 {
                self.hosts[host].paused_until = now + self.rng.u64(1..60);
            }
            if self.hosts[host].plane.is_none() && self.hosts[host].down_until <= now {
                let Host { identity, kept, home, .. } = &self.hosts[host];
                let seed = self.rng.u64(..);
                let plane = Plane::new(
                    identity.clone(),
                    kept.clone(),
                    home.clone(),
                    tuning(host),
                    &[],
                    seed,
                );
                let cluster = identity.cluster;
                self.hosts[host].began = (cluster, self.applied(cluster));
                self.hosts[host].checked = (0, 0);
                let mut plane = plane?;
                if self.checks_pools {
                    plane.begin_pool_check(self.hosts[host].watermarks.clone());
                }
                self.hosts[host].plane = Some(plane);
            }
            if self.hosts[host].paused_until <= now
                && let Some(plane) = &mut self.hosts[host].plane
            {
                plane.tick();
                self.drive(host)?;
            }
        }
        self.deliver()
    }

    /// Partitions a node from all others, or from a single one. Heals earlier partitions.
    fn cut(&mut self) {
        self.cuts.clear();
        let nodes = self.hosts.len();
        let alone = self.rng.usize(..nodes);
        let kind = self.rng.u8(0..4);
        let only = self.rng.bool().then(|| self.rng.usize(..nodes));
        let is_cut = |other: &usize| *other != alone && only.is_none_or(|only| only == *other);
        for other in (0..nodes).filter(is_cut) {
            if kind & 1 > 0 {
                self.cuts.insert((alone, other));
            }
            if kind & 2 > 0 {
                self.cuts.insert((other, alone));
            }
        }
    }

    fn crash(&mut self, host: usize) {
        let ticks = self.rng.u64(1..80);
        self.stop(host, ticks);
    }

    /// Crashes a node. It restarts after `ticks`.
    pub fn stop(&mut self, host: usize, ticks: u64) {
        let host = &mut self.hosts[host];
        if let Some(plane) = host.plane.take() {
            host.watermarks.clone_from(plane.watermarks());
            host.home.incarnation = plane.checked_incarnation().unwrap_or(host.home.incarnation);
        }
        host.down_until = self.now + ticks;
    }

    /// Gives a node a new address, which it announces to the others.
    pub fn move_away(&mut self, host: usize) {
        let host = &mut self.hosts[host];
        host.place.port += 1;
        host.place.host = host.place.host.replace("10.0.0.", "10.0.1.");
        host.home.addresses.bus_port = host.place.port;
        if !host.home.learns_host {
            host.home.addresses.host.clone_from(&host.place.host);
        }
        if let Some(plane) = &mut host.plane {
            plane.set_home(host.home.clone());
        }
    }

    fn send(&mut self, from: usize, to: &NodeAddress, parcel: &Parcel) {
        let Some(to) = self.hosts.iter().position(|host| host.place == *to) else { return };
        let is_letter = matches!(parcel, Parcel::Letter { .. });
        self.letters += u64::from(is_letter);
        let trouble = self.troubles.get(&(from, to)).copied();
        let is_cut = self.cuts.contains(&(from, to))
            || trouble == Some(Trouble::Lost)
            || trouble == Some(Trouble::Lossy) && self.rng.bool()
            || self.broken.contains(&(from, to))
            || self.is_rough && self.rng.u8(0..20) == 0;
        if let Parcel::Question { number, .. } = parcel {
            // Schedule the timeout, which comes after any response.
            let silence = Silence { may_have_arrived: !is_cut, why: "no answer".to_owned() };
            let answer = Parcel::Answer { number: *number, result: Err(silence) };
            self.sent += 1;
            self.parcels.insert((self.now + ANSWER_MAX, self.sent), (from, from, answer));
        }
        if is_cut {
            return;
        }
        let copies = if is_letter && self.is_rough && self.rng.u8(0..20) == 0 { 2 } else { 1 };
        let late = if self.is_rough { 6 } else { 1 };
        let lag = if let Some(Trouble::Late(ticks)) = trouble { ticks } else { 0 };
        for _ in 0..copies {
            self.sent += 1;
            let at = (self.now + lag + self.rng.u64(0..late), self.sent);
            self.parcels.insert(at, (from, to, parcel.clone()));
        }
    }

    fn deliver(&mut self) -> Result<(), String> {
        while let Some(entry) = self.parcels.first_entry()
            && entry.key().0 <= self.now
        {
            let ((_, number), (from, to, parcel)) = entry.remove_entry();
            if self.is_paused(to) || self.troubles.get(&(from, to)) == Some(&Trouble::Held) {
                self.parcels.insert((self.now + 1, number), (from, to, parcel));
                continue;
            }
            let asker = address(&self.hosts[from].place);
            let Host { plane, place, .. } = &mut self.hosts[to];
            let Some(plane) = plane else { continue };
            plane.seen_at(address(place));
            match parcel {
                Parcel::Letter { cluster, node, at, bytes } => {
                    plane.hear(cluster, node, at, &bytes);
                    if self.is_rough && self.rng.bool() {
                        // The node receives further messages before it writes.
                        continue;
                    }
                }
                Parcel::Alive { node, standing } => plane.stands(node, standing),
                Parcel::Answer { number, result } => plane.answered(number, result),
                Parcel::Question { number: asked, question } => {
                    self.questions.insert(number, (from, asked));
                    plane.asked(number, question, asker);
                }
            }
            self.drive(to)?;
        }
        Ok(())
    }

    /// Executes a control plane's pending actions. The node may crash at each step.
    fn drive(&mut self, host: usize) -> Result<(), String> {
        while let Some(plane) = &mut self.hosts[host].plane
            && let Some(turn) = plane.turn()
        {
            let cluster = plane.cluster();
            self.post(host, cluster, turn.send);
            if self.crashes(host) {
                return Ok(());
            }
            self.write(host, turn.write);
            if self.crashes(host) {
                return Ok(());
            }
            let plane = self.hosts[host].plane.as_mut().expect("it has not crashed");
            let letters = plane.written();
            self.post(host, cluster, letters);
            self.check(host)?;
        }
        let acts = self.hosts[host].plane.as_mut().map(Plane::take_acts).unwrap_or_default();
        for act in acts {
            match act {
                Act::Ask { number, at, question } => {
                    self.send(host, &at, &Parcel::Question { number, question });
                }
                Act::Reply(ticket, answer) => {
                    if let Some((asker, number)) = self.questions.remove(&ticket) {
                        let place = self.hosts[asker].place.clone();
                        self.send(host, &place, &Parcel::Answer { number, result: Ok(answer) });
                    }
                }
                Act::HandOver(ticket, _) => {
                    // There are no cores with writes in flight here, so the requester does the
                    // rest.
                    if let Some((asker, number)) = self.questions.remove(&ticket) {
                        let place = self.hosts[asker].place.clone();
                        let result = Ok(Answer::Busy);
                        self.send(host, &place, &Parcel::Answer { number, result });
                    }
                }
                Act::PassOn(to, letter) => {
                    let cluster = self.hosts[host].plane.as_ref().map_or(0, Plane::cluster);
                    self.post(host, cluster, vec![(to, letter)]);
                }
                Act::Tell(ticket, result) => self.told.push((ticket, result)),
            }
        }
        Ok(())
    }

    fn post(&mut self, from: usize, cluster: u64, letters: Vec<(NodeAddress, Vec<u8>)>) {
        let Host { identity, place, .. } = &self.hosts[from];
        let (node, at) = (identity.id, place.clone());
        for (to, bytes) in letters {
            self.send(from, &to, &Parcel::Letter { cluster, node, at: at.clone(), bytes });
        }
    }

    fn crashes(&mut self, host: usize) -> bool {
        let crashes = self.is_rough && self.rng.u16(0..1000) == 0;
        if crashes {
            self.crash(host);
        }
        crashes
    }

    fn write(&mut self, host: usize, mut write: Write) {
        let planted = self.planted != Planted::Nothing && self.rng.u8(0..4) == 0;
        let host = &mut self.hosts[host];
        if let Some(identity) = write.identity {
            host.identity = identity;
        }
        if let Some(kept) = write.begins {
            host.kept = kept;
        }
        if planted && self.planted == Planted::ForgetsVotes {
            write.log.hard = None;
        }
        if planted && self.planted == Planted::ForgetsEntries {
            write.log.entries.clear();
        }
        host.kept.write(&write.log);
    }

    /// Checks the invariants, comparing a node's applied entries with those of all other nodes.
    fn check(&mut self, host: usize) -> Result<(), String> {
        let Some(plane) = &self.hosts[host].plane else { return Ok(()) };
        let (member, cluster, me) = (plane.member(), plane.cluster(), plane.view().me);
        if let Some(why) = member.halted() {
            return Err(format!("node {host} stopped: {why}"));
        }
        if member.lacks_acknowledged() {
            return Err(format!("node {host} has lost entries that it has acknowledged"));
        }
        if member.is_leader() {
            let leader = *self.leaders.entry((cluster, member.term())).or_insert(me);
            if leader != me {
                return Err(format!("term {} has two leaders", member.term()));
            }
        }
        let (began_in, applied) = self.hosts[host].began;
        if began_in == cluster && member.applied() < applied && plane.view().raft.leader.is_some() {
            return Err(format!("node {host} would serve slots that it has lost"));
        }
        let checked =
            if self.hosts[host].checked.0 == cluster { self.hosts[host].checked.1 } else { 0 };
        let applied = member.applied();
        let entries = if applied > checked { member.entries() } else { Vec::new() };
        self.hosts[host].checked = (cluster, applied);
        for entry in entries.into_iter().filter(|entry| entry.index > checked) {
            let seen = (entry.term, entry.data.to_vec());
            let first = self.entries.entry((cluster, entry.index)).or_insert_with(|| seen.clone());
            if *first != seen {
                return Err(format!("entry {} differs on node {host}", entry.index));
            }
        }
        Ok(())
    }

    /// Whether an entry with this text was applied in any cluster.
    #[must_use]
    pub fn has_applied(&self, text: &str) -> bool {
        self.entries.values().any(|(_, data)| memchr::memmem::find(data, text.as_bytes()).is_some())
    }

    /// The highest index that any node has ever applied in a cluster.
    #[must_use]
    pub fn applied(&self, cluster: u64) -> u64 {
        let entries = self.entries.range((cluster, 0)..=(cluster, u64::MAX));
        entries.last().map_or(1, |((_, index), _)| *index)
    }
}

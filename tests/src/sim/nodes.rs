//! The simulator of a cluster: the control planes of some nodes, without machines. One seed decides
//! everything.
//!
//! | what may happen | why the cluster survives it |
//! | --- | --- |
//! | a letter is lost, late, doubled, or overtakes another | Raft sends it again and knows the order |
//! | a node is cut off, in one direction or in both | the majority elects a leader among itself |
//! | a link between two nodes breaks, in the same ways | others pass their letters on |
//! | a node pauses, and then takes everything at once | its term is over, and it hears that |
//! | a node crashes before, during or after a write | it promises only what is on disk |
//!
//! After each turn the simulator checks: a term has a single leader; an index of a cluster's log
//! has the same entry on all nodes, at all times; a node that was away names no leader until it has
//! caught up, and so serves no slot that it has lost.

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

/// Ticks after which a question has no answer.
const ANSWER_MAX: u64 = 60;

/// An error that is planted to see that the simulator finds it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Planted {
    /// None.
    Nothing,
    /// A crash may take back terms and votes.
    ForgetsVotes,
    /// A crash may take back entries.
    ForgetsEntries,
}

/// What is wrong with the way from one node to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trouble {
    /// Nothing arrives.
    Lost,
    /// Half of the letters are lost.
    Lossy,
    /// Everything arrives when the trouble is over, as with TCP.
    Held,
    /// Everything takes so many ticks longer.
    Late(u64),
}

/// A node with its disk.
struct Host {
    plane: Option<Plane>,
    identity: Identity,
    kept: Kept,
    home: Home,
    /// What it has stored of other nodes' folders.
    watermarks: BTreeMap<NodeId, Watermark>,
    /// Where others reach it now.
    place: NodeAddress,
    down_until: u64,
    paused_until: u64,
    /// The cluster in which the node was when it started last, and what was applied there by then.
    began: (u64, u64),
    /// The cluster and the index up to which entries were compared since then.
    checked: (u64, u64),
}

/// What is on its way.
#[derive(Clone)]
enum Parcel {
    Letter { cluster: u64, node: NodeId, at: NodeAddress, bytes: Vec<u8> },
    Alive { node: NodeId, standing: Standing },
    Question { number: u64, question: Question },
    Answer { number: u64, result: Result<Answer, Silence> },
}

/// A cluster and the network between its nodes.
pub struct World {
    /// Chance.
    pub rng: fastrand::Rng,
    /// Ticks since the beginning.
    pub now: u64,
    /// Whether anything goes wrong.
    pub is_rough: bool,
    /// Whether nodes check their pools at each start. Then they need reports of these.
    pub checks_pools: bool,
    /// What clients were told since this was last emptied.
    pub told: Vec<(Ticket, Result<(), String>)>,
    planted: Planted,
    hosts: Vec<Host>,
    parcels: BTreeMap<(u64, u64), (usize, usize, Parcel)>,
    sent: u64,
    cuts: BTreeSet<(usize, usize)>,
    /// Letters that were sent so far.
    pub letters: u64,
    /// Ways that stay cut, from one node to another.
    pub broken: BTreeSet<(usize, usize)>,
    /// Ways that stay troubled, from one node to another.
    pub troubles: BTreeMap<(usize, usize), Trouble>,
    /// Questions that were received, by ticket: the node that asks, and its number for the
    /// question.
    questions: BTreeMap<Ticket, (usize, u64)>,
    leaders: BTreeMap<(u64, u64), NodeId>,
    entries: BTreeMap<(u64, u64), (u64, Vec<u8>)>,
}

fn address(place: &NodeAddress) -> IpAddr {
    place.host.parse().expect("an address")
}

fn tuning(host: usize) -> Tuning {
    // raft-rs draws the time from a source of its own. A range of one number pins it.
    let election = 10 + 3 * host;
    Tuning { election: election..election + 1, gone: 150, entries_max: 16 }
}

impl World {
    /// Nodes that know nothing of each other.
    #[must_use]
    pub fn new(seed: u64, nodes: usize, planted: Planted) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed);
        let host = |index| {
            let place = NodeAddress { host: format!("10.0.0.{}", index + 1), port: 16379 };
            let NodeAddress { host, port } = place.clone();
            // Every other cluster finds out where its nodes are, as without cluster-announce-ip.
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

    /// The same, to be told something.
    pub fn plane_mut(&mut self, host: usize) -> Option<&mut Plane> {
        self.hosts[host].plane.as_mut()
    }

    /// Whether a node does nothing for a while.
    #[must_use]
    pub fn is_paused(&self, host: usize) -> bool {
        self.hosts[host].paused_until > self.now
    }

    /// A node does nothing for some ticks.
    pub fn pause(&mut self, host: usize, ticks: u64) {
        self.hosts[host].paused_until = self.now + ticks;
    }

    /// The next start of a node finds other data.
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

    /// Changes that incarnation.
    pub fn set_incarnation(&mut self, host: usize, incarnation: u64) {
        self.hosts[host].home.incarnation = incarnation;
    }

    /// The `cluster-node-timeout` that a node announces from its next start on.
    pub fn set_timeout(&mut self, host: usize, ms: u64) {
        self.hosts[host].home.addresses.node_timeout_ms = ms;
    }

    /// The watermark that a node has of another one.
    #[must_use]
    pub fn watermark(&self, host: usize, of: NodeId) -> Option<Watermark> {
        let stored = &self.hosts[host].watermarks;
        self.plane(host).map_or(stored, Plane::watermarks).get(&of).copied()
    }

    /// The name of a node.
    #[must_use]
    pub fn id(&self, host: usize) -> NodeId {
        self.hosts[host].identity.id
    }

    /// The node at an address.
    #[must_use]
    pub fn host_at(&self, name: &str) -> Option<usize> {
        self.hosts.iter().position(|host| host.place.host == name)
    }

    /// A node tells all others how it stands.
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

    /// A client of a node wants a change. It is not answered if the node is down.
    ///
    /// # Errors
    /// What must never happen has happened.
    pub fn wish(&mut self, host: usize, ticket: Ticket, wish: ClusterChange) -> Result<(), String> {
        if let Some(plane) = &mut self.hosts[host].plane {
            plane.wish(ticket, wish);
            self.drive(host)?;
        }
        Ok(())
    }

    /// A client wants two nodes to meet.
    ///
    /// # Errors
    /// As with [`Self::wish`].
    pub fn meet(&mut self, host: usize, ticket: Ticket, other: usize) -> Result<(), String> {
        let NodeAddress { host: name, port } = self.hosts[other].place.clone();
        self.wish(host, ticket, ClusterChange::Meet { host: name, port: 6379, bus_port: port })
    }

    /// A tick passes.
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

    /// Cuts a node off from all others, or breaks its link to a single one. Heals all other ways.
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

    /// Ends a node at once. It starts again after some ticks.
    pub fn stop(&mut self, host: usize, ticks: u64) {
        let host = &mut self.hosts[host];
        if let Some(plane) = host.plane.take() {
            host.watermarks.clone_from(plane.watermarks());
            host.home.incarnation = plane.checked_incarnation().unwrap_or(host.home.incarnation);
        }
        host.down_until = self.now + ticks;
    }

    /// Gives a node another address. It tells the others.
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
            // The end of waiting comes behind any answer.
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
                        // It takes the next letters before it writes.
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

    /// Carries out what a plane wants done. The node may crash at each point.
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
                    // Here are no cores with writes under way. The asker does the rest.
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

    /// Compares what a node has applied with what any other ever has.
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
                return Err(format!("entry {} is another on node {host}", entry.index));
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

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
//! that it serves no slot that it has lost. After each tick it checks the same of a node that is
//! cut off, whether it votes or not, and that no lease comes from a leader that was replaced.

mod zones;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
};

use eagle_node::{
    cluster::{
        ClusterRequest, ClusterResponse, ControlAction, ControlPlane, GenerationWatermark,
        LocalNode, NodeAddress, NodeIdentity, NodeStatus, PersistedLog, RaftTuning, RpcError,
        StateWrite, WaiterId, bootstrap, failover::incarnation,
    },
    core::jobs::ClusterChange,
    topology::{NodeEndpoints, NodeId, Topology},
};

/// The RPC timeout, in ticks.
const RPC_TIMEOUT_TICKS: u64 = 60;
/// The addresses in each subnet.
const SUBNET_HOSTS: usize = 250;
/// Ticks between heartbeats to all nodes: a multiple of the interval of the other heartbeats.
const BROADCAST_TICKS: u64 = 21;

/// A bug to inject, which the simulator must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RaftBug {
    /// None.
    Nothing,
    /// A crash may lose terms and votes.
    ForgetsVotes,
    /// A crash may lose log entries.
    ForgetsEntries,
}

/// A fault on one direction of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkFault {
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
struct SimHost {
    control: Option<ControlPlane>,
    identity: NodeIdentity,
    persisted: PersistedLog,
    home: LocalNode,
    /// In a failover group: whether it starts with data of its own.
    has_data: bool,
    /// Its stored watermarks of other nodes' directories.
    watermarks: BTreeMap<NodeId, GenerationWatermark>,
    /// Its current address.
    address: NodeAddress,
    down_until: u64,
    paused_until: u64,
    /// Its ticks since it last received a Raft message.
    silent_ticks: usize,
    /// The node's cluster at its last start, and the index applied in that cluster by then.
    applied_at_start: (u64, u64),
    /// The cluster and the index up to which entries have been checked since that start.
    checked: (u64, u64),
    /// Its log was replaced with an old copy at some time.
    has_old_log: bool,
    /// Its next start finds that the log is a copy.
    finds_copy: bool,
    /// The generation of its directory at its next start, if that is simulated.
    generation: Option<u64>,
    /// How long each write to its disk takes.
    write_ms: u64,
    /// For each of its recent ticks, the highest index that any node had applied before it.
    applied_before_tick: BTreeMap<u64, u64>,
}

/// A message in flight.
#[derive(Clone)]
enum BusMessage {
    Raft { cluster: u64, node: NodeId, at: NodeAddress, bytes: Vec<u8> },
    Heartbeat { node: NodeId, status: NodeStatus },
    Address { cluster: u64, node: NodeId, at: NodeAddress },
    Request { number: u64, request: ClusterRequest },
    Response { number: u64, result: Result<ClusterResponse, RpcError> },
}

/// A cluster and the network between its nodes.
pub struct SimCluster {
    /// The source of all randomness.
    pub rng: fastrand::Rng,
    /// Ticks since the start.
    pub now: u64,
    /// Whether random faults are injected.
    pub has_faults: bool,
    /// Whether nodes check their pools at each start, which requires pool reports.
    pub checks_pools: bool,
    /// Nodes that start get the same election timeout, so they split their votes.
    pub has_equal_timeouts: bool,
    /// An operator has accepted an old log, so a term or an index may be used again.
    pub allows_lost_entries: bool,
    /// The results returned to clients since this was last cleared.
    pub results: Vec<(WaiterId, Result<(), String>)>,
    bug: RaftBug,
    hosts: Vec<SimHost>,
    hosts_by_id: BTreeMap<NodeId, usize>,
    in_flight: BTreeMap<(u64, u64), (usize, usize, BusMessage)>,
    sent: u64,
    cuts: BTreeSet<(usize, usize)>,
    /// The number of Raft messages sent so far.
    pub raft_messages_sent: u64,
    /// Directed links that stay cut.
    pub cut_links: BTreeSet<(usize, usize)>,
    /// Directed links with a lasting fault.
    pub link_faults: BTreeMap<(usize, usize), LinkFault>,
    /// Received requests by ticket: the requesting node and its request number.
    requests: BTreeMap<WaiterId, (usize, u64)>,
    leaders: BTreeMap<(u64, u64), NodeId>,
    entries: BTreeMap<(u64, u64), (u64, Vec<u8>)>,
}

/// What a node of a failover group starts as.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupNodeKind {
    /// It has no data.
    Empty,
    /// It has been a standalone server.
    WithData,
    /// It only votes.
    Witness,
}

fn ip_of(address: &NodeAddress) -> IpAddr {
    address.host.parse().expect("an address")
}

fn tuning(host: usize) -> RaftTuning {
    // raft-rs picks the timeout with its own RNG. A range of one value makes it deterministic.
    let election = 10 + 3 * (host % 9);
    RaftTuning { election_ticks: election..election + 1, voter_timeout_ticks: 150, entries_max: 16 }
}

impl SimCluster {
    /// Creates nodes that have not met yet.
    #[must_use]
    pub fn new(seed: u64, nodes: usize, bug: RaftBug) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed);
        let host = |index| {
            let address = NodeAddress {
                host: format!("10.{}.0.{}", index / SUBNET_HOSTS, index % SUBNET_HOSTS + 1),
                port: 16379,
            };
            let NodeAddress { host, port } = address.clone();
            // With odd seeds, nodes discover their own addresses, as without cluster-announce-ip.
            let learns_host = seed % 2 == 1;
            let host = if learns_host { String::new() } else { host };
            let addresses =
                NodeEndpoints { host, port: 6379, bus_port: port, ..NodeEndpoints::default() };
            let home = LocalNode {
                incarnation: index as u64,
                addresses,
                learns_host,
                ..LocalNode::default()
            };
            let (identity, persisted) = bootstrap(None, &home, &mut rng);
            SimHost {
                control: None,
                identity,
                persisted,
                home,
                has_data: false,
                watermarks: BTreeMap::new(),
                address,
                down_until: 0,
                paused_until: 0,
                silent_ticks: 0,
                applied_at_start: (0, 0),
                checked: (0, 0),
                has_old_log: false,
                finds_copy: false,
                generation: None,
                write_ms: 0,
                applied_before_tick: BTreeMap::new(),
            }
        };
        let hosts = (0..nodes).map(host).collect();
        Self {
            rng,
            now: 0,
            has_faults: false,
            checks_pools: false,
            has_equal_timeouts: false,
            allows_lost_entries: false,
            results: Vec::new(),
            bug,
            hosts,
            hosts_by_id: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            sent: 0,
            cuts: BTreeSet::new(),
            raft_messages_sent: 0,
            cut_links: BTreeSet::new(),
            link_faults: BTreeMap::new(),
            requests: BTreeMap::new(),
            leaders: BTreeMap::new(),
            entries: BTreeMap::new(),
        }
    }

    /// The control plane of a node that is up.
    #[must_use]
    pub fn control_plane(&self, host: usize) -> Option<&ControlPlane> {
        self.hosts[host].control.as_ref()
    }

    /// Mutable access to the control plane of a node that is up.
    pub fn control_plane_mut(&mut self, host: usize) -> Option<&mut ControlPlane> {
        self.hosts[host].control.as_mut()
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
        let incarnation = incarnation::new_lineage(self.incarnation(host), self.rng.u64(..));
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

    /// Sets the generation of a node's directory for its next start.
    pub fn set_generation(&mut self, host: usize, generation: u64) {
        self.hosts[host].generation = Some(generation);
    }

    /// A backup of a node's Raft log.
    #[must_use]
    pub fn back_up_log(&self, host: usize) -> PersistedLog {
        self.hosts[host].persisted.clone()
    }

    /// Gives a stopped node an old log. Its next start detects a copy, but not a volume snapshot.
    pub fn restore_log(&mut self, host: usize, backup: PersistedLog, is_copy: bool) {
        let host = &mut self.hosts[host];
        (host.persisted, host.has_old_log, host.finds_copy) = (backup, true, is_copy);
    }

    /// Sets the `cluster-node-timeout` that a node announces from its next start on.
    pub fn set_timeout(&mut self, host: usize, ms: u64) {
        self.hosts[host].home.addresses.node_timeout_ms = ms;
    }

    /// Makes a node part of a failover group from its next start on. All nodes are its seeds.
    pub fn set_group_node(&mut self, host: usize, kind: GroupNodeKind) {
        let host = &mut self.hosts[host];
        "main".clone_into(&mut host.home.addresses.failover_group);
        host.home.addresses.is_witness = kind == GroupNodeKind::Witness;
        host.has_data = kind == GroupNodeKind::WithData;
    }

    /// The watermark that a node has stored for another node.
    #[must_use]
    pub fn watermark(&self, host: usize, of: NodeId) -> Option<GenerationWatermark> {
        let stored = &self.hosts[host].watermarks;
        self.control_plane(host).map_or(stored, ControlPlane::watermarks).get(&of).copied()
    }

    /// Gives the machine of a stopped node a new boot ID.
    pub fn reboot(&mut self, host: usize) {
        self.hosts[host].watermarks.values_mut().for_each(|stored| stored.is_before_reboot = true);
    }

    /// The node ID.
    #[must_use]
    pub fn id(&self, host: usize) -> NodeId {
        self.hosts[host].identity.id
    }

    /// The node at an address.
    #[must_use]
    pub fn host_at(&self, name: &str) -> Option<usize> {
        self.hosts.iter().position(|host| host.address.host == name)
    }

    /// Sends a node's status to its group and the voters, and at times to all other nodes.
    pub fn broadcast_status(&mut self, host: usize, status: NodeStatus) {
        let Some(plane) = self.control_plane(host) else { return };
        let node = plane.id();
        let receivers: Vec<usize> = if self.now.is_multiple_of(BROADCAST_TICKS) {
            (0..self.hosts.len()).collect()
        } else {
            plane
                .status_receivers()
                .iter()
                .filter_map(|id| self.hosts_by_id.get(id))
                .copied()
                .collect()
        };
        for other in receivers.into_iter().filter(|other| *other != host) {
            self.send_to_host(host, other, &BusMessage::Heartbeat { node, status });
        }
    }

    /// The topology that a node has on disk or in use.
    #[must_use]
    pub fn topology(&self, host: usize) -> Option<&Topology> {
        Some(self.control_plane(host)?.topology())
    }

    /// Submits a client's change request to a node. There is no reply if the node is down.
    ///
    /// # Errors
    /// If an invariant is violated.
    pub fn propose(
        &mut self,
        host: usize,
        ticket: WaiterId,
        change: ClusterChange,
    ) -> Result<(), String> {
        if let Some(plane) = &mut self.hosts[host].control {
            plane.submit_change(ticket, change, None);
            self.drive(host)?;
        }
        Ok(())
    }

    /// Submits a `CLUSTER MEET` to a node.
    ///
    /// # Errors
    /// As with [`Self::propose`].
    pub fn meet(&mut self, host: usize, ticket: WaiterId, other: usize) -> Result<(), String> {
        let NodeAddress { host: name, port } = self.hosts[other].address.clone();
        self.propose(host, ticket, ClusterChange::Meet { host: name, port: 6379, bus_port: port })
    }

    /// Runs one tick.
    ///
    /// # Errors
    /// As with [`Self::propose`].
    pub fn step(&mut self) -> Result<(), String> {
        self.now += 1;
        if !self.has_faults {
            self.cuts.clear();
        } else if self.rng.u8(..) == 0 {
            self.partition_randomly();
        }
        for host in 0..self.hosts.len() {
            let (is_faulty, now) = (self.has_faults, self.now);
            if is_faulty && self.rng.u16(0..500) == 0 {
                self.crash(host);
            }
            if is_faulty && self.rng.u16(0..500) == 0 {
                self.hosts[host].paused_until = now + self.rng.u64(1..60);
            }
            if self.hosts[host].control.is_none() && self.hosts[host].down_until <= now {
                let SimHost { identity, persisted, home, .. } = &self.hosts[host];
                let seed = self.rng.u64(..);
                let seeds = self.hosts.iter().filter(|_| !home.addresses.failover_group.is_empty());
                let seeds: Vec<NodeAddress> = seeds.map(|host| host.address.clone()).collect();
                let plane = ControlPlane::new(
                    identity.clone(),
                    persisted.clone(),
                    home.clone(),
                    RaftTuning {
                        entries_max: self.hosts.len().max(16),
                        ..tuning(if self.has_equal_timeouts { 0 } else { host })
                    },
                    &seeds,
                    seed,
                );
                let cluster = identity.cluster;
                self.hosts[host].applied_at_start = (cluster, self.applied(cluster));
                self.hosts[host].checked = (0, 0);
                let mut plane = plane?;
                self.hosts_by_id.insert(plane.id(), host);
                plane.report_loaded_data(self.hosts[host].has_data);
                if self.checks_pools {
                    plane.start_pool_check(self.hosts[host].watermarks.clone());
                }
                plane.report_initial_generation(self.hosts[host].generation);
                if std::mem::take(&mut self.hosts[host].finds_copy) {
                    plane.report_copied_log();
                }
                self.hosts[host].control = Some(plane);
            }
            if self.hosts[host].paused_until <= now
                && let Some(plane) = &mut self.hosts[host].control
            {
                plane.tick();
                self.record_tick(host);
                self.drive(host)?;
                self.check_isolation(host)?;
                self.check_lease(host)?;
            }
        }
        self.deliver()
    }

    /// Partitions a node from all others, or from a single one. Heals earlier partitions.
    fn partition_randomly(&mut self) {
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
        if let Some(plane) = host.control.take() {
            host.watermarks.clone_from(plane.watermarks());
            host.home.incarnation = plane.checked_incarnation().unwrap_or(host.home.incarnation);
        }
        host.applied_before_tick.clear();
        host.down_until = self.now + ticks;
    }

    /// Gives a node a new address, which it announces to the others.
    pub fn change_address(&mut self, host: usize) {
        let host = &mut self.hosts[host];
        host.address.port += 1;
        host.address.host = host.address.host.replace("10.0.0.", "10.0.1.");
        host.home.addresses.bus_port = host.address.port;
        if !host.home.learns_host {
            host.home.addresses.host.clone_from(&host.address.host);
        }
        if let Some(plane) = &mut host.control {
            plane.set_local_node(host.home.clone());
        }
    }

    /// Gives each of two stopped nodes the other's address.
    pub fn swap_addresses(&mut self, first: usize, second: usize) {
        let moves = [(first, second), (second, first)];
        for (host, address) in moves.map(|(host, to)| (host, self.hosts[to].address.clone())) {
            let host = &mut self.hosts[host];
            host.home.addresses.bus_port = address.port;
            if !host.home.learns_host {
                host.home.addresses.host.clone_from(&address.host);
            }
            host.address = address;
        }
    }

    /// Sends a node's address to the addresses in its topology, as its heartbeats do.
    pub fn broadcast_address(&mut self, host: usize) {
        let Some(plane) = self.control_plane(host) else { return };
        let (cluster, node, topology) = (plane.cluster_id(), plane.id(), plane.topology().clone());
        let at = self.hosts[host].address.clone();
        for to in topology.nodes().map(|member| &member.addresses) {
            let to = NodeAddress { host: to.host.clone(), port: to.bus_port };
            if to != at {
                self.send(host, &to, &BusMessage::Address { cluster, node, at: at.clone() });
            }
        }
    }

    fn send(&mut self, from: usize, to: &NodeAddress, message: &BusMessage) {
        // Most nodes keep their first address, which saves a search among hundreds.
        let octets = to.host.parse().map(|ip: Ipv4Addr| ip.octets().map(usize::from));
        let first = octets.map(|[_, subnet, _, host]| subnet * SUBNET_HOSTS + host - 1);
        let has_address = |at: &usize| self.hosts.get(*at).is_some_and(|host| host.address == *to);
        if let Some(to) = first.into_iter().chain(0..self.hosts.len()).find(has_address) {
            self.send_to_host(from, to, message);
        }
    }

    fn send_to_host(&mut self, from: usize, to: usize, message: &BusMessage) {
        let is_raft = matches!(message, BusMessage::Raft { .. });
        self.raft_messages_sent += u64::from(is_raft);
        let fault = self.link_faults.get(&(from, to)).copied();
        let is_cut = self.cuts.contains(&(from, to))
            || fault == Some(LinkFault::Lost)
            || fault == Some(LinkFault::Lossy) && self.rng.bool()
            || self.cut_links.contains(&(from, to))
            || self.has_faults && self.rng.u8(0..20) == 0;
        if let BusMessage::Request { number, .. } = message {
            // Schedule the timeout, which comes after any response.
            let error = RpcError {
                may_have_arrived: !is_cut,
                is_denied: false,
                reason: "no answer".to_owned(),
            };
            let response = BusMessage::Response { number: *number, result: Err(error) };
            self.sent += 1;
            self.in_flight
                .insert((self.now + RPC_TIMEOUT_TICKS, self.sent), (from, from, response));
        }
        if is_cut {
            return;
        }
        let copies = if is_raft && self.has_faults && self.rng.u8(0..20) == 0 { 2 } else { 1 };
        let late = if self.has_faults { 6 } else { 1 };
        let lag = if let Some(LinkFault::Late(ticks)) = fault { ticks } else { 0 };
        for _ in 0..copies {
            self.sent += 1;
            let at = (self.now + lag + self.rng.u64(0..late), self.sent);
            self.in_flight.insert(at, (from, to, message.clone()));
        }
    }

    fn deliver(&mut self) -> Result<(), String> {
        while let Some(entry) = self.in_flight.first_entry()
            && entry.key().0 <= self.now
        {
            let ((_, number), (from, to, message)) = entry.remove_entry();
            if self.is_paused(to) || self.link_faults.get(&(from, to)) == Some(&LinkFault::Held) {
                self.in_flight.insert((self.now + 1, number), (from, to, message));
                continue;
            }
            let requester = ip_of(&self.hosts[from].address);
            let SimHost { control, address, silent_ticks, .. } = &mut self.hosts[to];
            let Some(control) = control else { continue };
            control.observe_local_address(ip_of(address));
            match message {
                BusMessage::Raft { cluster, node, at, bytes } => {
                    *silent_ticks = 0;
                    control.on_raft_message(cluster, node, at, &bytes);
                    if self.has_faults && self.rng.bool() {
                        // The node receives further messages before it writes.
                        continue;
                    }
                }
                BusMessage::Heartbeat { node, status } => control.record_status(node, status),
                BusMessage::Address { cluster, node, at } => {
                    control.on_peer_alive(cluster, node, at);
                }
                BusMessage::Response { number, result } => control.on_response(number, result),
                BusMessage::Request { number: request_number, request } => {
                    self.requests.insert(number, (from, request_number));
                    control.on_request(number, request, requester);
                }
            }
            self.drive(to)?;
        }
        Ok(())
    }

    /// Executes a control plane's pending actions. The node may crash at each step.
    fn drive(&mut self, host: usize) -> Result<(), String> {
        while let Some(plane) = &mut self.hosts[host].control
            && let Some(turn) = plane.next_ready()
        {
            let cluster = plane.cluster_id();
            self.send_raft(host, cluster, turn.messages);
            if self.maybe_crash(host) {
                return Ok(());
            }
            self.persist(host, turn.write);
            if self.maybe_crash(host) {
                return Ok(());
            }
            let plane = self.hosts[host].control.as_mut().expect("it has not crashed");
            let messages = plane.on_persisted();
            self.send_raft(host, cluster, messages);
            self.check_invariants(host)?;
        }
        let actions =
            self.hosts[host].control.as_mut().map(ControlPlane::take_actions).unwrap_or_default();
        for action in actions {
            match action {
                ControlAction::SendRequest { request_id, address, request } => {
                    self.send(host, &address, &BusMessage::Request { number: request_id, request });
                }
                ControlAction::Respond(ticket, response) => {
                    if let Some((requester, request_id)) = self.requests.remove(&ticket) {
                        let address = self.hosts[requester].address.clone();
                        self.send(
                            host,
                            &address,
                            &BusMessage::Response { number: request_id, result: Ok(response) },
                        );
                    }
                }
                ControlAction::HandOver(ticket, _) => {
                    // There are no cores with writes in flight here, so the requester does the
                    // rest.
                    if let Some((requester, request_id)) = self.requests.remove(&ticket) {
                        let address = self.hosts[requester].address.clone();
                        let result = Ok(ClusterResponse::Busy);
                        self.send(
                            host,
                            &address,
                            &BusMessage::Response { number: request_id, result },
                        );
                    }
                }
                ControlAction::Forward(to, message) => {
                    let cluster =
                        self.hosts[host].control.as_ref().map_or(0, ControlPlane::cluster_id);
                    self.send_raft(host, cluster, vec![(to, message)]);
                }
                ControlAction::ReplyToClient(ticket, result) => self.results.push((ticket, result)),
            }
        }
        Ok(())
    }

    fn send_raft(&mut self, from: usize, cluster: u64, messages: Vec<(NodeAddress, Vec<u8>)>) {
        let SimHost { identity, address, .. } = &self.hosts[from];
        let (node, at) = (identity.id, address.clone());
        for (to, bytes) in messages {
            self.send(from, &to, &BusMessage::Raft { cluster, node, at: at.clone(), bytes });
        }
    }

    fn maybe_crash(&mut self, host: usize) -> bool {
        let crashes = self.has_faults && self.rng.u16(0..1000) == 0;
        if crashes {
            self.crash(host);
        }
        crashes
    }

    fn persist(&mut self, host: usize, mut write: StateWrite) {
        let is_faulty = self.bug != RaftBug::Nothing && self.rng.u8(0..4) == 0;
        let host = &mut self.hosts[host];
        if let Some(plane) = host.control.as_mut().filter(|_| write != StateWrite::default()) {
            plane.record_write_time(host.write_ms);
            host.paused_until = host.paused_until.max(self.now) + host.write_ms / 100;
        }
        if let Some(identity) = write.identity {
            host.identity = identity;
        }
        if let Some(persisted) = write.new_log {
            host.persisted = persisted;
            host.applied_before_tick.clear();
        }
        if is_faulty && self.bug == RaftBug::ForgetsVotes {
            write.log.hard_state = None;
        }
        if is_faulty && self.bug == RaftBug::ForgetsEntries {
            write.log.entries.clear();
        }
        host.persisted.apply_write(&write.log);
    }

    /// Counts a tick, and checks that a node that is cut off has no leader. With one it would serve
    /// its keys, and never ask whether it is still a member.
    fn check_isolation(&mut self, host: usize) -> Result<(), String> {
        let SimHost { control, silent_ticks, .. } = &mut self.hosts[host];
        let Some(member) = control.as_ref().map(ControlPlane::raft_member) else { return Ok(()) };
        let is_majority = member.is_leader() && member.conf_state().voters.len() == 1;
        *silent_ticks = if is_majority { 0 } else { *silent_ticks + 1 };
        // A leader checks its quorum once per timeout, so it may need two.
        if *silent_ticks > 2 * tuning(host).election_ticks.end && member.leader().is_some() {
            return Err(format!("node {host} is cut off, and would still serve: {member:?}"));
        }
        Ok(())
    }

    fn record_tick(&mut self, host: usize) {
        let Some(plane) = self.control_plane(host) else { return };
        let (tick, applied) = (plane.raft_member().now_tick(), self.applied(plane.cluster_id()));
        let ticks = &mut self.hosts[host].applied_before_tick;
        ticks.insert(tick, applied);
        if ticks.len() > RPC_TIMEOUT_TICKS as usize {
            ticks.pop_first();
        }
    }

    /// Checks that a node with a lease knows all that was decided before it requested that lease.
    /// Otherwise it could serve beside its successor.
    fn check_lease(&mut self, host: usize) -> Result<(), String> {
        let SimHost { control, applied_before_tick, .. } = &mut self.hosts[host];
        let Some(plane) = control else { return Ok(()) };
        let decided = plane.last_lease_tick().and_then(|tick| applied_before_tick.get(&tick));
        let is_stale = decided.is_some_and(|index| *index > plane.raft_member().applied_index());
        if is_stale && !self.allows_lost_entries {
            return Err(format!("node {host} has a lease from a leader that was replaced"));
        }
        Ok(())
    }

    /// Checks the invariants, comparing a node's applied entries with those of all other nodes.
    fn check_invariants(&mut self, host: usize) -> Result<(), String> {
        let Some(plane) = &self.hosts[host].control else { return Ok(()) };
        let (member, cluster, me) = (plane.raft_member(), plane.cluster_id(), plane.id());
        if let Some(reason) = member.stop_reason() {
            return Err(format!("node {host} stopped: {reason}"));
        }
        if member.lacks_acked_entries() && !self.hosts[host].has_old_log {
            return Err(format!("node {host} has lost entries that it has acknowledged"));
        }
        if member.is_leader() {
            let leader = *self.leaders.entry((cluster, member.term())).or_insert(me);
            if leader != me && !self.allows_lost_entries {
                return Err(format!("term {} has two leaders", member.term()));
            }
        }
        let (start_cluster, applied) = self.hosts[host].applied_at_start;
        if start_cluster == cluster
            && member.applied_index() < applied
            && plane.view().raft.leader.is_some()
        {
            return Err(format!("node {host} would serve slots that it has lost"));
        }
        let checked =
            if self.hosts[host].checked.0 == cluster { self.hosts[host].checked.1 } else { 0 };
        let applied = member.applied_index();
        let entries = if applied > checked { member.entries() } else { Vec::new() };
        self.hosts[host].checked = (cluster, applied);
        for entry in entries.into_iter().filter(|entry| entry.index > checked) {
            let seen = (entry.term, entry.data.to_vec());
            let first = self.entries.entry((cluster, entry.index)).or_insert_with(|| seen.clone());
            if *first != seen && !self.allows_lost_entries {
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

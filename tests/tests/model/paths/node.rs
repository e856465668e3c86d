//! A simulated node with a forced path and a replica, which runs cases and reports their effects.

use std::collections::BTreeMap;

use eagle_node::{
    config::{AllowedClients, Config},
    origin::ConnId,
};
use eagle_resp::{RespValue, value::frame_len};
use eagle_shard::{call::UnixMs, spec::CommandGroup};
use eagle_tests::{
    cluster::text,
    raw_client::encode,
    sim::{
        ExecutionPath, SimNode, SimParams,
        link::{SimReplication, has_error},
    },
};

use super::{
    ArgList,
    case::{CROSSING_BYTES, CallContext, NodeState, PathCase},
    compare::{CaseOutcome, parse_all, parse_counters, show},
    words,
};

pub(super) type SimClient = (usize, ConnId);

/// The turns within which a node must reply, or become idle.
pub(super) const TURNS_MAX: u64 = 20_000;

pub(super) fn sim_params(seed: u64, shards: usize, is_durable: bool) -> SimParams {
    SimParams { seed, cores: shards as u16, credit: 32, ring: 16, is_durable, delay_max: 2 }
}

pub(super) fn encode_all(requests: &[ArgList]) -> Vec<u8> {
    let one = |args: &ArgList| encode(&args.iter().map(Vec::as_slice).collect::<Vec<_>>());
    requests.iter().map(one).collect::<Vec<_>>().concat()
}

/// Waits for `count` replies, and takes all that the client has received.
pub(super) fn receive(sim: &mut SimNode, conn: SimClient, count: usize) -> Vec<u8> {
    let mut end = 0;
    for _ in 0..count {
        let next = |sim: &SimNode| frame_len(&sim.connection(conn).received[end..]).expect("RESP");
        assert!(sim.run_until(TURNS_MAX, |sim| next(sim).is_some()), "a request has no reply");
        end += next(sim).expect("it has arrived");
    }
    let bytes = sim.connection(conn).received.clone();
    sim.clear_received(conn);
    bytes
}

/// Sends a pipeline, and returns its replies.
pub(super) fn call(sim: &mut SimNode, conn: SimClient, requests: &[ArgList]) -> Vec<RespValue> {
    if !requests.is_empty() {
        sim.deliver_in_turn(conn, &encode_all(requests));
    }
    parse_all(&receive(sim, conn, requests.len()))
}

struct ReplicaNode {
    sim: SimNode,
    link: SimReplication,
    operator: SimClient,
}

/// A node for the cases of one state.
pub(super) struct PathNode {
    pub(super) sim: SimNode,
    path: ExecutionPath,
    replica: Option<ReplicaNode>,
    operator: SimClient,
    client: SimClient,
    client_id: String,
    subscriber: SimClient,
}

impl PathNode {
    pub(super) fn new(state: NodeState, shards: usize, path: ExecutionPath) -> Self {
        let config = Config { enable_debug_command: AllowedClients::Yes, ..Config::default() };
        let seed = state as u64 + path as u64;
        let mut sim = match state {
            NodeState::Durable | NodeState::ColdKeys | NodeState::OneColdShard => {
                SimNode::with_stages(sim_params(seed, shards, true), config.clone())
            }
            _ => SimNode::with_config(sim_params(seed, shards, false), config.clone()),
        };
        sim.force_path(path);
        let [operator, client, subscriber] = [0, 0, shards - 1].map(|core| sim.connect(core));
        let client_id = show(&call(&mut sim, client, &[words("CLIENT ID")])[0]);
        let mut node = Self { sim, path, replica: None, operator, client, client_id, subscriber };
        node.command("CONFIG SET timeout 0 latency-tracking no");
        node.command("DEBUG SET-ACTIVE-EXPIRE 0");
        // Events make `RENAME` take locks, so one state has a replica without them.
        if !matches!(state, NodeState::Minimal | NodeState::RestrictedUser) {
            node.subscribe("KAmnoc");
        }
        if state != NodeState::Minimal {
            node.attach_replica(config);
        }
        if state == NodeState::ColdKeys {
            node.sim.enable_cold_records();
        } else if state == NodeState::OneColdShard {
            node.sim.enable_cold_records_on(shards - 1);
        }
        if state == NodeState::RestrictedUser {
            node.command("ACL SETUSER app on nopass ~* +@all");
            call(&mut node.sim, client, &[words("AUTH app any")]);
        }
        node
    }

    /// Enables these keyspace events for [`Self::take_events`].
    pub(super) fn subscribe(&mut self, flags: &str) {
        self.command(&format!("CONFIG SET notify-keyspace-events {flags}"));
        call(&mut self.sim, self.subscriber, &[words("PSUBSCRIBE __keyspace@*")]);
    }

    /// The digest of its replica, once that has caught up.
    pub(super) fn replica_digest(&mut self) -> RespValue {
        self.await_replica();
        let replica = self.replica.as_mut().expect("it has a replica");
        call(&mut replica.sim, replica.operator, &[words("DEBUG DIGEST")]).remove(0)
    }

    fn attach_replica(&mut self, config: Config) {
        let mut sim = SimNode::with_config(sim_params(1, 1, false), config);
        let operator = sim.connect(0);
        call(&mut sim, operator, &["CONFIG SET timeout 0", "REPLICAOF primary 6379"].map(words));
        self.sim.process.writes_files = true;
        self.replica = Some(ReplicaNode { sim, link: SimReplication::new(&self.sim), operator });
        self.await_replica();
    }

    /// Runs a case on an empty keyspace.
    pub(super) fn run(&mut self, case: &PathCase) -> CaseOutcome {
        self.prepare(case);
        self.await_idle();
        self.sim.clear_received(self.subscriber);
        self.sim.set_ticks(false);
        let (replies, took_path) = self.run_requests(case);
        self.sim.set_ticks(true);
        let core = &self.sim.cores[0];
        let is_in_state = case.state != NodeState::CrossingMaxmemory
            || core.shared().budget.used_bytes() > core.config().maxmemory;
        self.leave_state(case);
        let counters = parse_counters(&text(&self.command("INFO stats commandstats errorstats")));
        self.await_idle();
        let (mut events, mut misses) = (self.take_events(), BTreeMap::new());
        for (key, events) in &mut events {
            misses.insert(key.clone(), events.extract_if(.., |event| *event == "keymiss").count());
        }
        let data = read_data(&mut self.sim, self.operator, case);
        self.await_replica();
        let replica = self.replica.as_mut();
        let replica_data = replica.map(|node| read_data(&mut node.sim, node.operator, case));
        self.delete_keys(case);
        let took_path = took_path && is_in_state;
        CaseOutcome { replies, data, replica_data, events, misses, counters, took_path }
    }

    fn prepare(&mut self, case: &PathCase) {
        self.set_time(case.time);
        self.sim.has_slow_scripts = case.context == CallContext::YieldingScript;
        call(&mut self.sim, self.client, &[words(&format!("HELLO {}", case.protocol()))]);
        self.commands(&case.setup);
        if case.state == NodeState::CrossingMaxmemory {
            // Without this, compacting the garbage of earlier cases would make room for the write.
            self.command("CONFIG SET maxmemory 1");
            self.await_idle();
            let used = self.sim.cores[0].shared().budget.used_bytes();
            self.command(&format!("CONFIG SET maxmemory {}", used + CROSSING_BYTES / 2));
        }
        self.command("CONFIG RESETSTAT");
    }

    /// Returns the client's replies, and whether its last requests took the node's path.
    fn run_requests(&mut self, case: &PathCase) -> (Vec<u8>, bool) {
        self.sim.send(self.client, &encode_all(&case.early_requests));
        let mut replies = receive(&mut self.sim, self.client, case.early_requests.len());
        self.commands(&case.state_change);
        self.set_time(UnixMs(case.time.0 + 1000));
        self.await_idle();
        let requests = encode_all(&case.requests);
        let before = ExecutionPath::ALL.map(|path| self.sim.path_count(path));
        // Only a pipeline that arrives in one piece is committed as a batch.
        match case.context {
            CallContext::Pipeline => self.sim.deliver_to_idle_node(self.client, &requests),
            _ => self.sim.send(self.client, &requests),
        }
        if case.context != CallContext::Blocked {
            replies.extend(receive(&mut self.sim, self.client, case.requests.len()));
        }
        self.await_idle();
        let took = |path| self.sim.path_count(path) > before[path as usize];
        for other in [ExecutionPath::Lending, ExecutionPath::Holds, ExecutionPath::Shipping] {
            assert!(other == self.path || !took(other), "{other:?} is off, but was taken");
        }
        let took_path = took(self.path);
        if case.context == CallContext::Blocked {
            for args in &case.late_setup {
                // It fails if the client has created the key with another type.
                call(&mut self.sim, self.operator, std::slice::from_ref(args));
                self.await_idle();
            }
            self.command(&format!("CLIENT UNBLOCK {}", self.client_id));
            replies.extend(receive(&mut self.sim, self.client, case.requests.len()));
        }
        (replies, took_path)
    }

    fn leave_state(&mut self, case: &PathCase) {
        let lines = match case.state {
            NodeState::AboveMaxmemory => vec!["CONFIG SET maxmemory 0".to_owned()],
            NodeState::RestrictedUser => vec!["ACL SETUSER app allkeys +@all".to_owned()],
            NodeState::CrossingMaxmemory => {
                vec!["CONFIG SET maxmemory 0".to_owned(), format!("DEL {}", case.other_key)]
            }
            // When an unused key is found to have expired is not specified.
            NodeState::ExpiredKeys => {
                case.command.keys.iter().map(|key| format!("EXISTS {}", key.name)).collect()
            }
            _ => Vec::new(),
        };
        self.commands(&lines.iter().map(|line| words(line)).collect::<Vec<_>>());
    }

    /// Avoids `FLUSHALL` if it can, after which a pool takes long to grow again.
    fn delete_keys(&mut self, case: &PathCase) {
        let names = case.command.keys.iter().map(|key| &key.name).chain([&case.other_key]);
        self.commands(&names.map(|name| words(&format!("DEL {name}"))).collect::<Vec<_>>());
        if self.sim.cores.iter().any(|core| core.shard().usage().keys > 0) {
            self.command("FLUSHALL");
        }
    }

    /// The events of each key in their order.
    pub(super) fn take_events(&mut self) -> BTreeMap<String, Vec<String>> {
        let mut events: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for message in parse_all(&receive(&mut self.sim, self.subscriber, 0)) {
            let RespValue::Array(parts) = message else { panic!("{message:?} is no message") };
            events.entry(show(&parts[2])).or_default().push(show(&parts[3]));
        }
        events
    }

    pub(super) fn set_time(&mut self, time: UnixMs) {
        self.sim.wall_clock = Some(time);
        self.replica.iter_mut().for_each(|replica| replica.sim.wall_clock = Some(time));
    }

    pub(super) fn command(&mut self, line: &str) -> RespValue {
        self.commands(&[words(line)]).remove(0)
    }

    /// Sends commands of the operator, which must succeed.
    pub(super) fn commands(&mut self, requests: &[ArgList]) -> Vec<RespValue> {
        let replies = call(&mut self.sim, self.operator, requests);
        if let Some((args, reply)) = requests.iter().zip(&replies).find(|pair| has_error(pair.1)) {
            panic!("the operator's {} fails: {}", args[0].escape_ascii(), show(reply));
        }
        replies
    }

    pub(super) fn await_idle(&mut self) {
        assert!(self.sim.run_until(TURNS_MAX, SimNode::is_idle), "the node stays busy");
    }

    fn await_replica(&mut self) {
        let Some(ReplicaNode { sim, link, .. }) = &mut self.replica else { return };
        for _ in 0..TURNS_MAX {
            link.forward(&mut self.sim, sim).unwrap_or_else(|error| panic!("{error}"));
            if link.is_caught_up(&self.sim) {
                return;
            }
            self.sim.step();
            sim.step();
        }
        panic!("the replica does not catch up");
    }
}

/// The digest of all data, and what it omits: expiry times and pending entries.
fn read_data(sim: &mut SimNode, conn: SimClient, case: &PathCase) -> BTreeMap<String, String> {
    let mut lines = Vec::new();
    let keys = &case.command.keys;
    let has_stream = keys.iter().any(|key| key.group == Some(CommandGroup::Stream));
    for key in keys {
        lines.push(format!("PEXPIRETIME {}", key.name));
        lines.extend(has_stream.then(|| format!("XPENDING {} a", key.name)));
    }
    // It comes last, because a database with only expired keys counts until they are deleted.
    lines.push("DEBUG DIGEST".to_owned());
    let replies = call(sim, conn, &lines.iter().map(|line| words(line)).collect::<Vec<_>>());
    assert!(!replies.last().is_some_and(has_error), "there is no digest: {replies:?}");
    lines.into_iter().zip(replies.iter().map(show)).collect()
}

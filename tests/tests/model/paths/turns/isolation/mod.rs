//! Tests that nothing gets into the middle of a command, a script or an `EXEC` that yields.
//!
//! ```text
//!  seed ─▶ a command that yields, ─┬─▶ all at once, beside caching clients ─┬─▶ the same replies,
//!          and other clients       └─▶ one at a time, in each order ────────┘   data and events
//! ```

mod cache;
mod case;
mod departures;
mod scenarios;

use std::collections::BTreeMap;

use eagle_resp::RespValue;
use eagle_shard::call::UnixMs;
use eagle_tests::{
    first_seeds,
    sim::{ExecutionPath, SimNode},
};
use fastrand::Rng;

use self::{
    cache::CachingClient,
    case::{IsolationCase, MOVER, SUBJECT},
};
use super::{LOW_LIMITS, NO_LIMITS, set_limits};
use crate::paths::{
    SHARDS,
    case::NodeState,
    commands::CommandSampler,
    compare::{parse_all, replies_match, show},
    node::{PathNode, SimClient, TURNS_MAX, call, encode_all, receive},
    words,
};

const TIME: UnixMs = UnixMs(1_800_000_000_000);

/// What the clients have seen of a case.
struct RunOutcome {
    /// The replies of each client.
    replies: Vec<Vec<u8>>,
    digest: RespValue,
    events: BTreeMap<String, Vec<String>>,
}

impl RunOutcome {
    fn matches(&self, other: &Self, case: &IsolationCase) -> bool {
        let mut pairs = self.replies.iter().zip(&other.replies).enumerate();
        (&self.digest, &self.events) == (&other.digest, &other.events)
            && pairs.all(|(client, (own, other))| {
                own == other || client == SUBJECT && replies_match(case.command.spec, own, other)
            })
    }

    fn describe(&self) -> String {
        let last = |bytes: &Vec<u8>| parse_all(bytes).last().map(show).unwrap_or_default();
        let replies =
            self.replies.iter().map(|it| format!("{:.300}", last(it).replace("PONG ", "")));
        format!("{:?} {} {:?}", Vec::from_iter(replies), show(&self.digest), self.events)
    }
}

/// A node with the clients of a case, and their IDs.
struct CaseNode {
    node: PathNode,
    clients: Vec<(SimClient, String)>,
}

impl CaseNode {
    fn new(mut node: PathNode, rng: &mut Rng) -> Self {
        node.subscribe("KA");
        node.set_time(TIME);
        let clients = (0..case::CLIENTS).map(|_| connect(&mut node.sim, rng)).collect();
        Self { node, clients }
    }

    /// Creates the keys, and lets clients watch them or block.
    fn prepare(&mut self, case: &IsolationCase) {
        self.node.commands(&case.setup);
        for (client, request) in &case.early_requests {
            self.send_and_settle(*client, &encode_all(std::slice::from_ref(request)));
        }
        self.node.take_events();
    }

    fn send_and_settle(&mut self, client: usize, bytes: &[u8]) {
        self.node.sim.deliver_in_turn(self.clients[client].0, bytes);
        self.node.await_idle();
    }

    fn unblock(&mut self, client: usize) {
        self.node.command(&format!("CLIENT UNBLOCK {}", self.clients[client].1));
    }

    fn finish(&mut self) -> RunOutcome {
        (MOVER..case::CLIENTS).for_each(|client| self.unblock(client));
        let digest = self.node.command("DEBUG DIGEST");
        self.node.await_idle();
        let replies = self.clients.iter().map(|(at, _)| receive(&mut self.node.sim, *at, 1));
        RunOutcome { replies: replies.collect(), digest, events: self.node.take_events() }
    }

    /// Runs the operations one at a time. The mover's source has its item from the start.
    fn run_in_order(&mut self, case: &IsolationCase, order: &[usize]) -> RunOutcome {
        self.node.command("FLUSHALL");
        self.prepare(case);
        self.node.commands(std::slice::from_ref(&case.mover_push));
        for (client, requests) in order.iter().map(|nth| &case.operations[*nth]) {
            self.send_and_settle(*client, &encode_all(requests));
        }
        self.finish()
    }

    /// Starts the operations at random turns, with the tick off, so that a lost wake-up is a hang.
    /// Also returns the order in which they ended.
    fn run_at_once(&mut self, case: &IsolationCase, rng: &mut Rng) -> (RunOutcome, Vec<usize>) {
        self.prepare(case);
        let sim = &mut self.node.sim;
        let (mut caches, writer) = (CachingClient::all(sim, case, rng), connect(sim, rng).0);
        let span = sim.cores.len() as u64 * rng.u64(4..24);
        let mut starts = Vec::from_iter(case.operations.iter().map(|_| rng.u64(..span)));
        // The command begins before the producer.
        starts[..3].sort_unstable();
        let (writes_at, mut ended) = (rng.u64(..span), Vec::new());
        let mut sent = vec![false; starts.len()];
        let mut awaited = case.early_reply_counts();
        sim.set_ticks(false);
        for turn in 0.. {
            assert!(turn < TURNS_MAX, "only the operations {ended:?} have ended");
            for (nth, (client, requests)) in case.operations.iter().enumerate() {
                let at = self.clients[*client].0;
                if !sent[nth] && turn >= starts[nth] && case.may_follow(&ended, nth) {
                    (sent[nth], awaited[*client]) = (true, awaited[*client] + requests.len());
                    sim.deliver_in_turn(at, &encode_all(requests));
                } else if sent[nth]
                    && !ended.contains(&nth)
                    && has_replies(sim, at, awaited[*client])
                {
                    ended.push(nth);
                }
            }
            if turn == writes_at {
                sim.deliver_in_turn(writer, &encode_all(&case.other_writes()));
            }
            let is_running = ended.len() < starts.len();
            caches.iter_mut().for_each(|cache| cache.poll(sim, is_running, rng));
            if !is_running && sim.is_idle() && caches.iter().all(CachingClient::is_idle) {
                break;
            }
            sim.step();
        }
        sim.set_ticks(true);
        caches.iter_mut().for_each(|cache| cache.assert_is_fresh(sim));
        self.node.command("DEL log");
        let mut outcome = self.finish();
        outcome.events.remove("__keyspace@0__:log");
        (outcome, ended)
    }
}

/// Connects a client to any core. Also returns its ID.
fn connect(sim: &mut SimNode, rng: &mut Rng) -> (SimClient, String) {
    let at = sim.connect(rng.usize(..sim.cores.len()));
    (at, show(&call(sim, at, &[words("CLIENT ID")])[0]))
}

fn has_replies(sim: &SimNode, at: SimClient, count: usize) -> bool {
    let skip = |start: usize, _| {
        let rest = &sim.connection(at).received[start..];
        Some(start + eagle_resp::value::frame_len(rest).expect("RESP")?)
    };
    (0..count).try_fold(0, skip).is_some()
}

/// All orders that begin with `first` and keep that of each client, from the `likely` one on.
fn serial_orders(case: &IsolationCase, likely: &[usize], first: &[usize]) -> Vec<Vec<usize>> {
    if first.len() == likely.len() {
        return vec![first.to_vec()];
    }
    let next = likely.iter().filter(|nth| !first.contains(nth) && case.may_follow(first, **nth));
    next.flat_map(|nth| serial_orders(case, likely, &[first, &[*nth]].concat())).collect()
}

fn yielding_node(rng: &mut Rng) -> PathNode {
    let shards = if rng.u8(..3) == 0 { 1 } else { SHARDS };
    // The second state only stands for a replica without pools.
    let state = if rng.u8(..4) == 0 { NodeState::Durable } else { NodeState::ExpiredKeys };
    let mut node = PathNode::new(state, shards, rng.choice(ExecutionPath::ALL).expect("a path"));
    (node.sim.rng, node.sim.has_slow_scripts) = (rng.fork(), true);
    node.sim.params.delay_max = rng.u64(..6);
    set_limits(&mut node.sim, LOW_LIMITS);
    if rng.u8(..4) == 0 {
        node.command("CONFIG SET tracking-table-max-keys 1");
    }
    node
}

/// Shows the case if the test or a core panics.
struct FailureContext<'c>(u64, &'c IsolationCase);

impl Drop for FailureContext<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("EAGLE_SEED={}:\n{}", self.0, self.1);
        }
    }
}

#[test]
fn yielding_commands_have_a_serial_order() {
    // The replica ends equal too, and no cache stays stale.
    let one_shard = PathNode::new(NodeState::Minimal, 1, ExecutionPath::Holds);
    let mut serial = CaseNode::new(one_shard, &mut Rng::with_seed(0));
    set_limits(&mut serial.node.sim, NO_LIMITS);
    let mut sampler = CommandSampler::new();
    for seed in first_seeds(120, 0..3000) {
        let rng = &mut Rng::with_seed(seed);
        let case = IsolationCase::new(seed, &mut sampler, rng);
        let _context = FailureContext(seed, &case);
        let mut concurrent = CaseNode::new(yielding_node(rng), rng);
        let (outcome, ended) = concurrent.run_at_once(&case, rng);
        assert_eq!(concurrent.node.replica_digest(), outcome.digest, "the replica differs");
        let orders = serial_orders(&case, &ended, &[]);
        assert!(
            orders.iter().any(|order| serial.run_in_order(&case, order).matches(&outcome, &case)),
            "no serial order gives\n{}\nThe order {ended:?} gives\n{}",
            outcome.describe(),
            serial.run_in_order(&case, &ended).describe()
        );
    }
}

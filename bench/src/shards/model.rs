//! `eagle-bench shards-model`: simulates a node whose cores are all busy, to compare holding cores
//! with locking keys, and the settings of `pipeline-order`, on more CPUs than the machine has. It
//! starts no server.
//!
//! Each core has a thread with a CPU of its own, and clients that send pipelines of single-key
//! commands and of `MSET`s on random keys. A thread works in *turns*. A command on another core's
//! key travels there as a message at the end of the turn. An `MSET` either locks its keys in two
//! round trips, or *holds* its cores: between two turns its thread queues for them all, and they do
//! nothing else until its next turn has ended. Keys never conflict, and the CPUs share no cache.
//!
//! In a *strict* pipeline, a command waits for the earlier ones unless they are on its shard.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::mem;

use anyhow::Result;
use fastrand::Rng;

use crate::report::{BenchReport, ReportTable};

const CLIENTS_PER_CORE: usize = 24;
const PIPELINE: u32 = 16;
const MSET_KEYS: usize = 10;
/// A turn starts no further pipeline after this many nanoseconds, as in the server.
const TURN_BUDGET_NS: u64 = 500_000;
/// How long an idle thread takes to notice new work, in nanoseconds.
const WAKE_NS: u64 = 10_000;
const SIMULATED_NS: u64 = 100_000_000;
/// The server locks keys while a core runs more than this many single-key commands per transaction.
const BUSY_COMMANDS_PER_TRANSACTION: u32 = 4;

/// Arguments of `shards-model`: the costs in nanoseconds. `bench/results/shards.md` derives them.
#[derive(clap::Args, Clone, Copy)]
pub(crate) struct ModelCosts {
    /// Receiving, decoding and answering a pipelined request
    #[arg(long, default_value_t = 500)]
    request_ns: u64,
    /// Reading or writing one key
    #[arg(long, default_value_t = 450)]
    key_ns: u64,
    /// Sending a command to another core, and its response back
    #[arg(long, default_value_t = 1000)]
    message_ns: u64,
    /// Calling a held shard
    #[arg(long, default_value_t = 500)]
    call_ns: u64,
    /// Locking, preparing and unlocking on one shard
    #[arg(long, default_value_t = 3000)]
    locks_ns: u64,
    /// Ending a turn, on the thread's own core and on each held one
    #[arg(long, default_value_t = 2000)]
    turn_ns: u64,
}

/// How `MSET` runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MsetMethod {
    Holds,
    Locks,
}

/// A node and its clients, which are spread evenly over its cores.
#[derive(Clone, Copy)]
struct ModelLoad {
    cores: usize,
    clients: usize,
    mset_percent: u32,
    method: MsetMethod,
    is_strict: bool,
}

impl ModelLoad {
    /// Enough clients to keep all cores busy, whose commands on single keys form runs.
    fn busy(cores: usize, mset_percent: u32, method: MsetMethod) -> Self {
        Self { cores, clients: cores * CLIENTS_PER_CORE, mset_percent, method, is_strict: false }
    }
}

#[derive(Clone, Copy)]
enum CoreMessage {
    /// Work of this many nanoseconds for a client, which awaits the response.
    Request {
        client: usize,
        ns: u64,
    },
    Response {
        client: usize,
    },
}

#[derive(Default)]
struct ModelClient {
    /// The requests of its pipeline that have not started, and the responses that it awaits.
    unstarted: u32,
    pending: u32,
    /// The core of its last single-key command, and whether that has yet to start.
    owner: usize,
    awaits_order: bool,
    /// The core of each key of its next `MSET`, once that is drawn.
    mset: Vec<usize>,
    /// How many round trips that `MSET` has started.
    round_trips: u8,
}

#[derive(Default)]
struct ModelCore {
    inbox: Vec<CoreMessage>,
    runnable: VecDeque<usize>,
    /// The threads that have or want this core, in order. The first has it.
    queue: VecDeque<usize>,
    /// The cores that its thread has or is queued for, and those that its clients need next.
    held: Vec<usize>,
    wanted: Vec<usize>,
    /// Its thread is in a turn, and these messages leave at the end.
    outbox: Option<Vec<(usize, CoreMessage)>>,
}

struct NodeModel {
    costs: ModelCosts,
    load: ModelLoad,
    rng: Rng,
    cores: Vec<ModelCore>,
    clients: Vec<ModelClient>,
    /// When each running turn ends, with its thread.
    turn_ends: BinaryHeap<Reverse<(u64, usize)>>,
    completed: u64,
}

impl NodeModel {
    /// The requests per second of a node.
    fn rate(costs: ModelCosts, load: ModelLoad) -> f64 {
        let ModelLoad { cores, clients, .. } = load;
        let new_core = |id: usize| ModelCore {
            runnable: (id..clients).step_by(cores).collect(),
            ..ModelCore::default()
        };
        let new_client = || ModelClient { unstarted: PIPELINE, ..ModelClient::default() };
        let mut node = Self {
            costs,
            load,
            rng: Rng::with_seed(1),
            cores: (0..cores).map(new_core).collect(),
            clients: (0..clients).map(|_| new_client()).collect(),
            turn_ends: BinaryHeap::new(),
            completed: 0,
        };
        (0..cores).for_each(|id| node.queue_for_turn(id, 0));
        while let Some(Reverse((now_ns, id))) = node.turn_ends.pop()
            && now_ns < SIMULATED_NS
        {
            node.end_turn(id, now_ns);
        }
        node.completed as f64 * 1e9 / SIMULATED_NS as f64
    }

    /// Queues a thread for its own core and the wanted ones, if it has work and is not queued yet.
    fn queue_for_turn(&mut self, id: usize, now_ns: u64) {
        let core = &mut self.cores[id];
        if !core.held.is_empty() || core.inbox.is_empty() && core.runnable.is_empty() {
            return;
        }
        let mut held = mem::take(&mut core.wanted);
        held.push(id);
        held.sort_unstable();
        held.dedup();
        held.iter().for_each(|other| self.cores[*other].queue.push_back(id));
        self.cores[id].held = held;
        self.try_start_turn(id, now_ns);
    }

    /// Runs a thread's turn if it has all its cores.
    fn try_start_turn(&mut self, id: usize, now_ns: u64) {
        let has_core = |other: &usize| self.cores[*other].queue.front() == Some(&id);
        if self.cores[id].outbox.is_some() || !self.cores[id].held.iter().all(has_core) {
            return;
        }
        let (mut outbox, mut ns) = (Vec::new(), 0);
        for message in mem::take(&mut self.cores[id].inbox) {
            match message {
                CoreMessage::Request { client, ns: work_ns } => {
                    ns += work_ns;
                    outbox.push((client % self.load.cores, CoreMessage::Response { client }));
                }
                CoreMessage::Response { client } => {
                    self.clients[client].pending -= 1;
                    if self.clients[client].pending == 0 {
                        self.cores[id].runnable.push_back(client);
                    }
                }
            }
        }
        let mut later = Vec::new();
        while let Some(client) = self.cores[id].runnable.pop_front() {
            ns += self.run_client(id, client, &mut outbox);
            later.extend((self.clients[client].pending == 0).then_some(client));
            if ns >= TURN_BUDGET_NS {
                break;
            }
        }
        let core = &mut self.cores[id];
        core.runnable.extend(later);
        core.outbox = Some(outbox);
        ns += self.costs.turn_ns * core.held.len() as u64;
        self.turn_ends.push(Reverse((now_ns + ns, id)));
    }

    /// Starts a client's requests until it has to wait. Returns the nanoseconds that this takes.
    fn run_client(
        &mut self,
        id: usize,
        client: usize,
        outbox: &mut Vec<(usize, CoreMessage)>,
    ) -> u64 {
        let ModelCosts { request_ns, key_ns, message_ns, .. } = self.costs;
        let (cores, mut ns) = (self.cores.len(), 0);
        if self.clients[client].unstarted == 0 {
            self.completed += u64::from(PIPELINE);
            self.clients[client].unstarted = PIPELINE;
        }
        while self.clients[client].unstarted > 0 {
            let state = &mut self.clients[client];
            let is_drawn = mem::take(&mut state.awaits_order) || !state.mset.is_empty();
            if !is_drawn && self.rng.u32(..100) < self.load.mset_percent {
                state.mset = (0..MSET_KEYS).map(|_| self.rng.usize(..cores)).collect();
            }
            if state.mset.is_empty() {
                let owner = if is_drawn { state.owner } else { self.rng.usize(..cores) };
                let changes_shard = mem::replace(&mut state.owner, owner) != owner;
                if self.load.is_strict && changes_shard && state.pending > 0 {
                    state.awaits_order = true;
                    break;
                }
                ns += if owner == id { key_ns } else { message_ns / 2 };
                if owner != id {
                    outbox.push((
                        owner,
                        CoreMessage::Request { client, ns: key_ns + message_ns / 2 },
                    ));
                    state.pending += 1;
                }
            } else {
                let (mset_ns, is_done) = self.advance_mset(id, client, outbox);
                ns += mset_ns;
                if !is_done {
                    break;
                }
            }
            ns += request_ns;
            self.clients[client].unstarted -= 1;
        }
        ns
    }

    /// Takes the next step of a client's `MSET`. Returns its nanoseconds, and whether it is done.
    fn advance_mset(
        &mut self,
        id: usize,
        client: usize,
        outbox: &mut Vec<(usize, CoreMessage)>,
    ) -> (u64, bool) {
        let ModelCosts { key_ns, call_ns, locks_ns, .. } = self.costs;
        let (state, core) = (&mut self.clients[client], &mut self.cores[id]);
        let mut owners = state.mset.clone();
        owners.sort_unstable();
        let parts = owners.chunk_by(|a, b| a == b).map(|keys| (keys[0], keys.len() as u64));
        if self.load.method == MsetMethod::Holds {
            // A direct call does not overtake the client's earlier requests.
            if state.pending > 0 {
                return (0, false);
            }
            if owners.iter().any(|owner| !core.held.contains(owner)) {
                core.wanted.extend(owners);
                return (0, false);
            }
            state.mset.clear();
            return (parts.map(|(_, keys)| call_ns + keys * key_ns).sum(), true);
        }
        if state.round_trips == 2 {
            (state.round_trips, state.mset) = (0, Vec::new());
            return (0, true);
        }
        // Each side of each round trip pays a quarter. The second one writes the keys.
        let mut ns = 0;
        for (owner, keys) in parts {
            let work_ns = locks_ns / 4 + u64::from(state.round_trips) * keys * key_ns;
            outbox.push((owner, CoreMessage::Request { client, ns: work_ns }));
            (state.pending, ns) = (state.pending + 1, ns + locks_ns / 4);
        }
        state.round_trips += 1;
        (ns, false)
    }

    /// Releases a thread's cores and delivers its messages.
    fn end_turn(&mut self, id: usize, now_ns: u64) {
        let outbox = self.cores[id].outbox.take().unwrap_or_default();
        outbox.iter().for_each(|(to, message)| self.cores[*to].inbox.push(*message));
        let held = mem::take(&mut self.cores[id].held);
        for other in &held {
            self.cores[*other].queue.pop_front();
        }
        for other in held {
            if let Some(next) = self.cores[other].queue.front().copied() {
                self.try_start_turn(next, now_ns);
            }
        }
        self.queue_for_turn(id, now_ns);
        outbox.iter().for_each(|(to, _)| self.queue_for_turn(*to, now_ns + WAKE_NS));
    }
}

/// The server's choice on busy cores: locks among many single-key commands, and otherwise whichever
/// method reaches the higher rate.
fn chosen_method(mset_percent: u32, hold_rate: f64, lock_rate: f64) -> MsetMethod {
    let is_busy = 100 - mset_percent > BUSY_COMMANDS_PER_TRANSACTION * mset_percent;
    if is_busy || lock_rate > hold_rate { MsetMethod::Locks } else { MsetMethod::Holds }
}

/// Prints the simulated rates.
pub(crate) fn run(costs: ModelCosts) -> Result<()> {
    let mut report = BenchReport::new("Busy cores, simulated", None);
    report.print_paragraph("Requests per second, as a multiple of one shard's for the same mix.");
    let mut table = ReportTable::new(&["cores", "MSET", "holds", "locks", "the server's choice"]);
    let one_shard = ModelCosts { call_ns: 0, ..costs };
    for cores in [2, 8, 64] {
        for percent in [0, 1, 10, 100] {
            let base = NodeModel::rate(one_shard, ModelLoad::busy(1, percent, MsetMethod::Holds));
            let [holds, locks] = [MsetMethod::Holds, MsetMethod::Locks].map(|method| {
                NodeModel::rate(costs, ModelLoad::busy(cores, percent, method)) / base
            });
            let choice = format!("{:?}", chosen_method(percent, holds, locks)).to_lowercase();
            let (cores, mix) = (cores.to_string(), format!("{percent} %"));
            table.row(vec![cores, mix, format!("{holds:.1}"), format!("{locks:.1}"), choice]);
        }
    }
    report.table("rates", &table);
    report.print_paragraph("Pipelined SET by messages, with each setting of pipeline-order.");
    report.table("pipeline order", &pipeline_order_table(costs));
    report.finish()
}

fn pipeline_order_table(costs: ModelCosts) -> ReportTable {
    let mut table = ReportTable::new(&["cores", "connections", "runs", "strict"]);
    let one_shard = ModelLoad::busy(1, 0, MsetMethod::Locks);
    let base = NodeModel::rate(costs, one_shard);
    for cores in [8, 64] {
        for clients in [1, 50, cores * CLIENTS_PER_CORE] {
            let [runs, strict] = [false, true].map(|is_strict| {
                let load = ModelLoad { cores, clients, is_strict, ..one_shard };
                format!("{:.2}", NodeModel::rate(costs, load) / base)
            });
            table.row(vec![cores.to_string(), clients.to_string(), runs, strict]);
        }
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    const COSTS: ModelCosts = ModelCosts {
        request_ns: 5000,
        key_ns: 5000,
        message_ns: 0,
        call_ns: 0,
        locks_ns: 0,
        turn_ns: 0,
    };

    #[test]
    fn free_messages_scale_and_holds_of_all_cores_do_not() {
        // A request takes 10 us, and an `MSET` 55 us.
        let rate = |cores, percent, method| {
            NodeModel::rate(COSTS, ModelLoad::busy(cores, percent, method))
        };
        assert!((90e3..=100e3).contains(&rate(1, 0, MsetMethod::Locks)));
        assert!((300e3..=400e3).contains(&rate(4, 0, MsetMethod::Locks)));
        assert!((10e3..=20e3).contains(&rate(4, 100, MsetMethod::Holds)));
        assert!((40e3..=73e3).contains(&rate(4, 100, MsetMethod::Locks)));
    }

    #[test]
    fn a_strict_pipeline_pays_a_round_trip_for_each_change_of_shard() {
        // That is two wake-ups of 10 us. Many connections hide them.
        let strict =
            |cores| ModelLoad { is_strict: true, ..ModelLoad::busy(cores, 0, MsetMethod::Locks) };
        let alone = ModelLoad { clients: 1, ..strict(64) };
        assert!((33e3..=36e3).contains(&NodeModel::rate(COSTS, alone)));
        assert!(NodeModel::rate(COSTS, ModelLoad { is_strict: false, ..alone }) > 100e3);
        assert!((300e3..=400e3).contains(&NodeModel::rate(COSTS, strict(4))));
    }
}

//! Histories of clients that pipeline. The commands of each connection must take effect in order:
//! for other clients, in the replication stream, on replicas, and after a process crash.

use std::collections::BTreeMap;

use eagle_node::config::{Config, PipelineOrder, SyncMode};
use eagle_shard::call::DbId;
use eagle_tests::{
    cluster::text,
    first_seeds,
    raw_client::encode,
    sim::{ExecutionPath, SimNode, SimParams},
};
use fastrand::Rng;

use super::{
    AtomicOp, CLIENTS, KEYS, command_on, is_linearizable, keyed_command, keys,
    recorder::{HistoryRecorder, take_replies},
    replica::{is_stream_ordered, states_seen_on_replica},
};
use crate::replication_stream::{start_stream, stream};

/// No further pipeline starts once a history has this many operations.
const OPERATIONS: usize = 100;
/// The usual length of a series of one write command, as in a bulk load.
const RUN_LEN: usize = 8;
/// A script yields several times in a loop of this length.
const YIELDING_LOOPS: u32 = 100_000;

/// How often each situation has occurred.
type CoverageCounts = BTreeMap<&'static str, u64>;

/// The commands that clients draw.
struct PipelineWorkload {
    rng: Rng,
    /// The keys of commands on one key.
    hot_keys: Vec<String>,
    /// There are no other commands.
    is_plain: bool,
    scripts_use_all: bool,
}

impl PipelineWorkload {
    fn plain_command(&mut self, names: &[&str]) -> AtomicOp {
        let (name, key) = (names[self.rng.usize(..names.len())], self.rng.choice(&self.hot_keys));
        AtomicOp::Single(command_on(name, key.cloned(), &mut self.rng))
    }

    fn operation(&mut self) -> AtomicOp {
        if self.is_plain || self.rng.bool() {
            return self.plain_command(&["SET", "SET", "INCR", "GET", "GET"]);
        }
        let (key, rng) = (self.rng.choice(&self.hot_keys), &mut self.rng);
        let commands = match rng.bool() {
            true => ["INCR", "SET"].map(|name| command_on(name, key.cloned(), rng)),
            false => [keyed_command(rng), keyed_command(rng)],
        };
        match rng.u8(..8) {
            0..3 => AtomicOp::Single(keyed_command(rng)),
            3 | 4 => AtomicOp::Transaction(commands.into()),
            5 => AtomicOp::DeclaredScript(commands.into(), 0),
            6 => AtomicOp::DeclaredScript(commands.into(), rng.u32(..YIELDING_LOOPS / 2)),
            _ => AtomicOp::random(rng, self.scripts_use_all),
        }
    }

    /// Only one client sends runs, and two mostly read, because the search tries each order of
    /// concurrent writes.
    fn pipeline(&mut self, client: usize) -> Vec<AtomicOp> {
        let (name, count, others) = match client {
            0 if self.rng.u8(..3) == 0 => {
                let name = if self.rng.bool() { "SET" } else { "INCR" };
                (name, self.rng.usize(RUN_LEN - 1..RUN_LEN + 3), 2)
            }
            0 | 1 => ("SET", self.rng.usize(..3), self.rng.usize(1..5)),
            _ => ("GET", self.rng.usize(2..7), self.rng.usize(..2)),
        };
        let mut pipeline: Vec<_> = (0..others).map(|_| self.operation()).collect();
        let at = self.rng.usize(..=others);
        pipeline.splice(at..at, (0..count).map(|_| self.plain_command(&[name])));
        pipeline
    }
}

/// A node with a replication stream. If it `is_gated`, its replies wait for replicas.
fn new_primary(params: SimParams, mut config: Config, has_stage: bool, is_gated: bool) -> SimNode {
    if is_gated {
        config.cluster.failover_group = "group".into();
    }
    let new_node = if has_stage { SimNode::with_stages } else { SimNode::with_config };
    let mut sim = new_node(params, config);
    start_stream(&mut sim);
    if is_gated {
        sim.enable_replica_gate();
    }
    sim
}

/// A history in progress, whose node and workload are drawn from a seed.
struct PipelineCase {
    recorder: HistoryRecorder,
    workload: PipelineWorkload,
    config: Config,
    rng: Rng,
}

impl PipelineCase {
    fn new(seed: u64, pipeline_order: PipelineOrder) -> Self {
        let mut rng = Rng::with_seed(seed ^ 0x0DE2);
        let config = Config {
            pipeline_order,
            sync: rng.choice([SyncMode::EverySec, SyncMode::EverySec, SyncMode::Always]),
            script_undeclared_keys: rng.bool(),
            lends_cores: rng.u8(..8) > 0,
            ..Config::default()
        };
        let cores = if rng.u8(..4) == 0 { rng.u16(5..=8) } else { rng.u16(2..=4) };
        let params = SimParams { cores, ..SimParams::random(seed) };
        let ack_interval = (rng.u8(..4) == 0).then(|| rng.u64(1..60));
        let mut sim = new_primary(params, config.clone(), rng.bool(), ack_interval.is_some());
        sim.enable_moves_by_seed();
        if rng.u8(..5) == 0 {
            sim.enable_cold_records();
        }
        let mut recorder = HistoryRecorder::new(sim);
        recorder.ack_interval = ack_interval;
        let mut hot_keys = keys();
        rng.shuffle(&mut hot_keys);
        hot_keys.truncate(rng.usize(2..=KEYS));
        let (is_plain, scripts_use_all) = (rng.bool(), config.script_undeclared_keys);
        let workload = PipelineWorkload { rng: rng.fork(), hot_keys, is_plain, scripts_use_all };
        Self { recorder, workload, config, rng }
    }

    fn step(&mut self) {
        let client = self.rng.usize(..CLIENTS);
        if self.recorder.is_idle(client) && self.recorder.history.len() < OPERATIONS {
            let pipeline = self.workload.pipeline(client);
            match self.rng.bool() {
                true => self.recorder.send(client, &pipeline),
                false => self.recorder.deliver(client, &pipeline),
            }
        }
        self.recorder.step();
    }

    /// Continues while the disk of one core hangs, so that the logs of the others get ahead.
    /// Returns whether a client has filled its stage.
    fn stall_a_disk(&mut self) -> bool {
        const FILLING_WRITES: usize = 48;
        let sim = &mut self.recorder.sim;
        let key = &self.workload.hot_keys[0];
        let core = sim.cores.iter().position(|it| it.owns_key(key.as_bytes())).expect("an owner");
        let filler = sim.cores[core].shard().stage().is_some().then(|| sim.connect(core));
        sim.stalled[core] = true;
        if let Some(filler) = filler {
            let set = encode(&[b"SET", key.as_bytes(), &[b'x'; 3000]]).repeat(FILLING_WRITES);
            sim.deliver_in_turn(filler, &[encode(&[b"SELECT", b"2"]), set].concat());
        }
        (0..self.rng.u32(100..300)).for_each(|_| self.step());
        let needs_only_stage =
            self.config.sync == Some(SyncMode::EverySec) && self.recorder.ack_interval.is_none();
        let is_stopped = |at| take_replies(&mut self.recorder.sim, at, FILLING_WRITES).is_none();
        needs_only_stage && filler.is_some_and(is_stopped)
    }

    /// Whether `INFO` counts each `GET` of a plain workload as one call and one lookup.
    fn counts_reads_once(&mut self) -> bool {
        let HistoryRecorder { sim, history, .. } = &mut self.recorder;
        let reads = history.iter().filter(|entry| entry.operation.only_reads_keys()).count();
        let operator = sim.connect(0);
        let info = text(&sim.request(operator, &["INFO", "stats", "commandstats"]));
        let field = |name: &str| -> usize {
            let (_, rest) = info.split_once(name).expect(name);
            rest.split(['\r', ',']).next().and_then(|digits| digits.parse().ok()).expect(name)
        };
        field("cmdstat_get:calls=") == reads
            && field("keyspace_hits:") + field("keyspace_misses:") == reads
    }

    /// Records the history, and returns the checks that it fails.
    fn run(&mut self, coverage: &mut CoverageCounts) -> Vec<&'static str> {
        let mut count = |name, times: u64| *coverage.entry(name).or_default() += times;
        let crashes = self.recorder.sim.params.is_durable && self.rng.bool();
        let end = if crashes { self.rng.usize(..OPERATIONS / 2) } else { usize::MAX };
        while self.recorder.completed() < end.min(self.recorder.history.len().max(OPERATIONS)) {
            self.step();
        }
        count("full stages", (crashes && self.rng.u8(..4) > 0 && self.stall_a_disk()).into());
        let sim = &self.recorder.sim;
        let stats = || sim.cores.iter().map(|core| core.stats());
        count("waits", stats().map(|it| it.pipeline_order_waits).sum());
        count("repeated reads", stats().map(|it| it.pipeline_repeated_reads).sum());
        count("lent turns", sim.path_count(ExecutionPath::Lending));
        count("shipped transactions", sim.path_count(ExecutionPath::Shipping));
        count("moves", sim.move_count());
        if self.workload.is_plain {
            let turns: u64 = stats().map(|it| it.lent_turns).sum();
            count("holds for commands", turns - sim.path_count(ExecutionPath::Lending));
        }
        let ((stream, _), mut checks) = (stream(sim), Vec::new());
        if crashes {
            let interrupted = self.recorder.history.len() - self.recorder.completed();
            count("interrupted operations", interrupted as u64);
            self.recorder.crash(&self.config, true, &mut self.rng);
        } else {
            checks.push(("statistics", !self.workload.is_plain || self.counts_reads_once()));
            self.recorder.read_all();
        }
        if !crashes && self.rng.bool() {
            let seen = states_seen_on_replica(&stream, &mut self.rng);
            count("states seen on replicas", seen.unwrap_or(0));
            checks.push(("replica", seen.is_some()));
        }
        let history = &self.recorder.history;
        checks.push(("stream", is_stream_ordered(history, &stream)));
        checks.push((if crashes { "crash" } else { "clients" }, is_linearizable(history)));
        checks.into_iter().filter_map(|(name, holds)| (!holds).then_some(name)).collect()
    }
}

/// A history, with a line for each operation.
fn describe(recorder: &HistoryRecorder) -> String {
    let lines = recorder.history.iter().map(|entry| {
        let (place, reply) = (entry.after.count_ones(), entry.reply.as_ref().map(text));
        format!("{}..{} after {place}: {:?}: {reply:?}", entry.sent, entry.ended, entry.operation)
    });
    lines.collect::<Vec<_>>().join("\n")
}

#[test]
fn pipelines_take_effect_in_order() {
    // On 2 to 8 shards. Each seed draws the paths between cores, moves of connections, the sync
    // mode, stages, cold records, waits for replicas, and a crash.
    let mut coverage = CoverageCounts::new();
    for seed in first_seeds(64, 0..400) {
        let mut case = PipelineCase::new(seed, PipelineOrder::Strict);
        let failed = case.run(&mut coverage);
        assert!(failed.is_empty(), "EAGLE_SEED={seed}: {failed:?}\n{}", describe(&case.recorder));
    }
    let is_covered = coverage.len() == 9 && coverage.values().all(|times| *times > 0);
    let is_frequent = |name| coverage.get(name).is_some_and(|times| *times >= 50);
    let frequent = ["waits", "repeated reads", "holds for commands", "states seen on replicas"];
    let is_sample = !eagle_tests::runs_all_seeds();
    assert!(is_sample || is_covered && frequent.into_iter().all(is_frequent), "{coverage:?}");
}

#[test]
#[ignore = "slow"]
fn an_order_by_shard_fails_the_checks_of_a_strict_order() {
    // So the checks work.
    let mut unfailed = vec!["clients", "stream"];
    let fails_all = (0..400).any(|seed| {
        let failed = PipelineCase::new(seed, PipelineOrder::Shard).run(&mut CoverageCounts::new());
        unfailed.retain(|check| !failed.contains(check));
        unfailed.is_empty()
    });
    assert!(fails_all, "it passes {unfailed:?}");
    assert!(
        (0..100).any(|seed| !is_linearizable(
            &crash_between_shards(seed, PipelineOrder::Shard).history
        ))
    );
}

/// Some way to write to these keys.
fn write_to(keys: &[String], rng: &mut Rng) -> Vec<AtomicOp> {
    let form = rng.u8(..10);
    let mut command = |name, keys: &[String]| command_on(name, keys.iter().cloned(), rng);
    let (set, mset) = (command("SET", &keys[..1]), command("MSET", keys));
    match form {
        0..4 => vec![AtomicOp::Single(set)],
        4 => vec![AtomicOp::Single(mset)],
        5 => vec![AtomicOp::Transaction(vec![mset, set])],
        6 => vec![AtomicOp::DeclaredScript(vec![set], 0)],
        7 => vec![AtomicOp::DeclaredScript(vec![set], YIELDING_LOOPS)],
        8 => vec![AtomicOp::Script(vec![set])],
        _ => {
            let keys = keys.chunks(1).cycle().take(RUN_LEN);
            keys.map(|key| AtomicOp::Single(command("SET", key))).collect()
        }
    }
}

/// A pipeline writes to one shard, perhaps reads, and writes to the others. The first shard has no
/// stage. Its disk hangs at first, and again once the others change. Then the node is killed.
fn crash_between_shards(seed: u64, pipeline_order: PipelineOrder) -> HistoryRecorder {
    let mut rng = Rng::with_seed(seed ^ 0xC2A5);
    let sync = rng.choice([SyncMode::EverySec, SyncMode::Always]);
    let config = Config { pipeline_order, sync, ..Config::default() };
    let params = SimParams { seed, cores: 4, credit: 8, ring: 4, is_durable: true, delay_max: 4 };
    let mut sim = SimNode::with_config(params, config.clone());
    if rng.bool() {
        sim.set_holding(true);
    }
    let (first, others): (Vec<_>, Vec<_>) =
        keys().into_iter().partition(|key| sim.cores[0].owns_key(key.as_bytes()));
    let mut recorder = HistoryRecorder::new(sim);
    let mut pipeline = write_to(&first, &mut rng);
    if rng.bool() {
        pipeline.push(AtomicOp::Single(command_on("MGET", others.clone(), &mut rng)));
    }
    pipeline.extend(write_to(&others, &mut rng));
    recorder.deliver(rng.usize(..2), &pipeline);
    // The write of a script that yields reaches the disk before its commit does.
    let yields = matches!(pipeline[0], AtomicOp::DeclaredScript(_, YIELDING_LOOPS));
    while recorder.sim.cores[1..].iter().all(|core| core.shard().len(DbId(0)) == 0) {
        recorder.sim.stalled[0] = !yields && recorder.sim.turn < 60;
        recorder.step();
    }
    recorder.sim.stalled[0] = true;
    (0..100).for_each(|_| recorder.step());
    recorder.crash(&config, true, &mut rng);
    recorder
}

#[test]
fn no_write_survives_a_crash_without_the_earlier_ones() {
    // The first write is on the client's own core in half of the seeds.
    for seed in first_seeds(24, 0..200) {
        let recorder = crash_between_shards(seed, PipelineOrder::Strict);
        assert!(is_linearizable(&recorder.history), "EAGLE_SEED={seed}\n{}", describe(&recorder));
    }
}

/// Delivers 30 commands that change shards all the time, to a node with stages.
fn start_mixed_pipeline(
    seed: u64,
    path: ExecutionPath,
    sync: SyncMode,
    is_gated: bool,
) -> HistoryRecorder {
    let params = SimParams { seed, cores: 4, credit: 64, ring: 4, is_durable: true, delay_max: 3 };
    let config = Config { sync: Some(sync), ..Config::default() };
    let mut recorder = HistoryRecorder::new(new_primary(params, config, true, is_gated));
    recorder.sim.force_path(path);
    assert!(recorder.sim.run_until(1000, SimNode::is_idle));
    recorder.sim.syncs.fill(0);
    let (names, mut rng) = (["SET", "INCR", "GET", "SET", "GET"].repeat(6), Rng::with_seed(seed));
    let operation = |(name, key)| match command_on(name, [key], &mut rng) {
        line if path == ExecutionPath::Shipping => AtomicOp::DeclaredScript(vec![line], 0),
        line => AtomicOp::Single(line),
    };
    let keys = keys().into_iter().cycle().skip(seed as usize % KEYS);
    recorder.deliver(0, &names.into_iter().zip(keys).map(operation).collect::<Vec<_>>());
    recorder
}

/// Runs until the node waits for nothing but the test.
fn settle(recorder: &mut HistoryRecorder) {
    (0..700).for_each(|_| recorder.step());
}

#[test]
fn a_pipeline_shares_its_syncs_and_its_round_trip_to_replicas() {
    // All commands run while the first sync or acknowledgement is outstanding, and none is
    // answered. Each shard then needs one more sync, and one for the end of the epoch. On held
    // cores, no request is sent.
    use ExecutionPath::{Holds, Lending, Messages, Shipping};
    for (seed, path) in first_seeds(1, 0..6)
        .flat_map(|seed| [Messages, Lending, Holds, Shipping].map(|path| (seed, path)))
    {
        let case = format!("EAGLE_SEED={seed}: {path:?}");
        let mut synced = start_mixed_pipeline(seed, path, SyncMode::Always, false);
        synced.sim.syncs_stalled.fill(true);
        settle(&mut synced);
        assert_eq!(synced.completed(), 0, "{case}");
        synced.sim.syncs_stalled.fill(false);
        while !synced.is_idle(0) {
            synced.step();
        }
        assert!(synced.sim.syncs.iter().all(|syncs| *syncs <= 3), "{case}: {:?}", synced.sim.syncs);

        let mut gated = start_mixed_pipeline(seed, path, SyncMode::EverySec, true);
        settle(&mut gated);
        assert_eq!(gated.completed(), 0, "{case}");
        gated.sim.acknowledge_stream();
        settle(&mut gated);
        assert!(gated.is_idle(0), "{case}: {} replies after one round trip", gated.completed());
        for recorder in [synced, gated] {
            assert!(is_linearizable(&recorder.history), "{case}\n{}", describe(&recorder));
            match path {
                Holds => assert_eq!(recorder.sim.path_count(Messages), 0, "{case}"),
                _ => assert!(recorder.sim.path_count(path) >= 10, "{case}"),
            }
        }
    }
}

#[test]
fn a_pipeline_that_waits_for_its_order_is_answered_in_few_sends() {
    // Each wait takes several simulated milliseconds, as between saturated cores.
    let mut recorder = start_mixed_pipeline(0, ExecutionPath::Messages, SyncMode::EverySec, false);
    while !recorder.is_idle(0) {
        recorder.step();
    }
    let stats = || recorder.sim.cores.iter().map(|core| core.stats());
    let waits: u64 = stats().map(|it| it.pipeline_order_waits).sum();
    let sends: u64 = stats().map(|it| it.writes).sum();
    assert!(waits >= 10 && 2 * sends <= waits, "{sends} sends for {waits} waits");
}

#[test]
fn no_kind_of_command_stops_a_pipeline_for_a_late_replica() {
    // Each follows writes to other shards, on each path, in pools with and without a stage. The
    // whole pipeline runs before the first acknowledgement, which then releases all replies.
    let kinds = [
        "PUBLISH news 1",
        "EVAL return(redis.call(ARGV[1],ARGV[2])) 0 INCR id",
        "MULTI\r\nINCR a\r\nINCR b\r\nINCR c\r\nEXEC",
        "MSET a 1 b 2 c 3",
        "WATCH a\r\nUNWATCH",
    ];
    let cases = ExecutionPath::ALL.into_iter().flat_map(|path| [(path, true), (path, false)]);
    for (seed, (path, has_stages)) in (0..).zip(cases) {
        let params =
            SimParams { seed, cores: 4, credit: 64, ring: 4, is_durable: true, delay_max: 2 };
        let mut sim = new_primary(params, Config::default(), has_stages, true);
        sim.force_path(path);
        for (nth, kind) in kinds.iter().enumerate() {
            let (client, case) = (sim.connect(nth % 4), format!("{kind}, {path:?}, {has_stages}"));
            let writes = keys().into_iter().take(3).map(|key| format!("SET {key} 1\r\n{kind}\r\n"));
            sim.deliver_in_turn(client, (writes.collect::<String>() + "ECHO end\r\n").as_bytes());
            let has_run = |sim: &SimNode| {
                let session = sim.cores[client.0].sessions().find(|it| it.conn == client.1);
                session.and_then(|it| it.activity.last_command).is_some_and(|it| it.name == "echo")
            };
            assert!(sim.run_until(2000, has_run), "{case}");
            assert!(
                !sim.run_until(100, |sim| !sim.connection(client).received.is_empty()),
                "{case}"
            );
            sim.acknowledge_stream();
            let is_answered = |sim: &SimNode| sim.connection(client).received.ends_with(b"end\r\n");
            assert!(sim.run_until(2000, is_answered), "{case}");
        }
    }
}

#[test]
fn a_transaction_that_arrives_in_one_piece_is_answered_in_one_send() {
    // It locks its keys, which takes several simulated milliseconds.
    let params =
        SimParams { seed: 1, cores: 4, credit: 64, ring: 4, is_durable: true, delay_max: 1 };
    let mut sim = new_primary(params, Config::default(), true, false);
    sim.force_path(ExecutionPath::Locks);
    let client = sim.connect(0);
    assert!(sim.run_until(1000, SimNode::is_idle));
    let before = sim.cores[0].stats().writes;
    sim.deliver_in_turn(client, b"MULTI\r\nINCR a\r\nINCR b\r\nINCRBY c 7\r\nEXEC\r\n");
    assert!(sim.run_until(1000, |sim| sim.connection(client).received.ends_with(b":7\r\n")));
    assert!(sim.path_count(ExecutionPath::Locks) > 0);
    assert_eq!(sim.cores[0].stats().writes - before, 1);
}

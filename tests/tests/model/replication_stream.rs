//! Tests the replication stream of simulated nodes: a server that applies it ends up with the same
//! data.

use std::{sync::Arc, time::Instant};

use eagle_node::{
    config::{Config, EvictionPolicy},
    engine::replication::{StreamBatch, StreamEvent},
    origin::{ConnId, CoreId},
    replication::{
        primary::{
            ReplEvent, ReplicationSource, SavedBacklog, backlog::Backlog, merge::StreamMerger,
        },
        replica::relay::ReplPosition,
    },
    shared::SharedState,
};
use eagle_resp::RespValue;
use eagle_shard::{
    call::DbId,
    command,
    spec::{CommandFlags, CommandRunner, CommandSpec, DataType},
};
use eagle_tests::{
    grammar::CommandGenerator,
    raw_client::encode,
    seeds,
    sim::{SimNode, SimParams},
};

const DATABASES: u16 = 2;

fn params(seed: u64) -> SimParams {
    let mut rng = fastrand::Rng::with_seed(seed ^ 0xF011);
    SimParams {
        seed,
        cores: rng.u16(1..=4),
        credit: if rng.bool() { 2 } else { rng.u32(2..=64) },
        ring: if rng.bool() { 1 } else { 16 },
        is_durable: rng.bool(),
        delay_max: rng.u64(0..=10),
    }
}

/// All write commands except flushes, which are generated separately and rarely.
fn write_specs() -> impl Iterator<Item = &'static CommandSpec> {
    command::all_commands()
        .flat_map(|row| {
            if row.subcommands.is_empty() { std::slice::from_ref(row) } else { row.subcommands }
        })
        .filter(|row| {
            matches!(row.run, CommandRunner::Shard(_))
                && !row.flags.contains(CommandFlags::ADMIN)
                && row.writes()
        })
        .filter(|row| !["flushall", "flushdb"].contains(&row.name))
}

/// The requests of one operation: a command, a transaction or a script.
fn requests(grammar: &CommandGenerator, rng: &mut fastrand::Rng) -> Vec<Vec<Vec<u8>>> {
    let text =
        |line: &str| line.split(' ').map(|word| word.as_bytes().to_vec()).collect::<Vec<_>>();
    let keys = |rng: &mut fastrand::Rng| [0; 3].map(|_| format!("key:{}", rng.u8(0..12)));
    match rng.u8(0..30) {
        0 => vec![text("SELECT 1"), grammar.command(rng).1, text("SELECT 0")],
        1..6 => {
            let count = rng.usize(1..5);
            let within = (0..count).map(|_| grammar.command(rng).1);
            [text("MULTI")].into_iter().chain(within).chain([text("EXEC")]).collect()
        }
        6..9 => {
            let [a, b, c] = keys(rng);
            let source = "redis.call('DEL',KEYS[1]) redis.call('RPUSH',KEYS[1],ARGV[1],2) \
                redis.call('COPY',KEYS[1],KEYS[2],'REPLACE') return redis.pcall('SPOP',KEYS[3])";
            let mut args = vec![b"EVAL".to_vec(), source.as_bytes().to_vec()];
            args.extend(text(&format!("3 {a} {b} {c} {}", rng.u8(..))));
            vec![args]
        }
        9..12 => {
            let [a, b, c] = keys(rng);
            vec![text(&format!("MSET {a} {} {b} 2 {c} 3", rng.u8(..)))]
        }
        12 if rng.u8(0..4) == 0 => vec![text("FLUSHALL")],
        _ => vec![grammar.command(rng).1],
    }
}

type RequestGenerator = fn(&CommandGenerator, &mut fastrand::Rng) -> Vec<Vec<Vec<u8>>>;

/// The same for a few time series and their rules.
fn series_requests(_: &CommandGenerator, rng: &mut fastrand::Rng) -> Vec<Vec<Vec<u8>>> {
    let ([a, b], [time, other]) = ([0; 2].map(|_| rng.u8(..7)), [0; 2].map(|_| rng.u8(..)));
    let lines = match rng.u8(..16) {
        0..4 => format!("TS.CREATE {b};TS.CREATERULE {a} {b} AGGREGATION sum 20"),
        4 => format!("RENAME {a} {b}"),
        5 => format!("TS.DELETERULE {a} {b};TS.DEL {a} {time} +"),
        6..9 => format!("TS.MADD {a} {time} 1 {b} {} 2 {a} {other} 3", time / 20 * 20),
        9 => format!("MULTI;TS.ADD {a} {time} 4;RENAMENX {a} {b};EXEC"),
        10 => format!("EVAL redis.call('TS.ADD',KEYS[1],{time},5) 1 {a}"),
        _ => format!("TS.ADD {a} {time} 6;TS.ADD {a} {other} 7"),
    };
    lines.split(';').map(|line| line.split(' ').map(Vec::from).collect()).collect()
}

/// The same for keys that expire while reads of several shards wait for them.
fn expiring_requests(_: &CommandGenerator, rng: &mut fastrand::Rng) -> Vec<Vec<Vec<u8>>> {
    let ([a, b, c], ms) = ([0; 3].map(|_| rng.u8(..7)), rng.u8(1..20));
    let lines = match rng.u8(..10) {
        0..3 => format!("MULTI;SET {a} 1 PX {ms};SET {b} 2 PX {ms};EXEC"),
        3 => format!("MSET {a} {ms} {b} {ms}"),
        4 => format!("SET {a} {ms}"),
        5 => format!("MULTI;GET {a};GET {b};EXEC"),
        6 => format!("LCS {a} {b}"),
        _ => format!("{} {a} {b} {c}", ["MGET", "EXISTS", "TOUCH"][rng.usize(..3)]),
    };
    lines.split(';').map(|line| line.split(' ').map(Vec::from).collect()).collect()
}

/// The same for keys and fields that expire in the background, just before a command that locks
/// them, reads them from another shard, or yields.
fn background_requests(_: &CommandGenerator, rng: &mut fastrand::Rng) -> Vec<Vec<Vec<u8>>> {
    let ([a, b, c], ms) = ([0; 3].map(|_| rng.u8(..7)), rng.u8(1..60));
    let script = "redis.call('STRLEN',KEYS[1])for\ti=1,150000\tdo\tend";
    let lines = match rng.u8(..10) {
        0..2 => format!("SADD s{a} {ms};PEXPIRE s{a} {ms}"),
        2..4 => format!("HSET h{a} f 1 g 2;HPEXPIRE h{a} {ms} FIELDS 1 f"),
        4 => format!("SADD s{a} 0;PERSIST s{a};HSET h{b} f 3"),
        5 => format!("EVAL_RO {script} 1 other;EVAL_RO {script} 1 other"),
        6 | 7 => "MULTI;SWAPDB 0 1;EXEC".to_owned(),
        _ => format!("SUNIONSTORE d{} s{a} s{b} s{c}", rng.u32(..)),
    };
    lines.split(';').map(|line| line.split(' ').map(Vec::from).collect()).collect()
}

/// The same for a cache, in which a check of `maxmemory` evicts just before a script that yields.
fn evicting_requests(_: &CommandGenerator, rng: &mut fastrand::Rng) -> Vec<Vec<Vec<u8>>> {
    let [a, b] = [0; 2].map(|_| rng.u8(..24));
    let script = "redis.call('STRLEN',KEYS[1])for\ti=1,150000\tdo\tend";
    let lines = match rng.u8(..10) {
        8 => format!("COPY {a} {b} REPLACE;BITOP OR {a} {b} {} {}", a / 2, b / 2),
        9 => format!("COPY {a} {b} REPLACE;MULTI;SET {a} 1;SWAPDB 0 1;EXEC"),
        0 => format!("COPY {a} {b} REPLACE;MULTI;SET {a} 1;DISCARD;EVAL_RO {script} 1 {a}"),
        1 => format!("SETRANGE {a} 40000 v;MSET {a} 1 {b} 2;EVAL_RO {script} 1 {b}"),
        2..5 => format!("SET {a} {}", "v".repeat(rng.usize(..30_000))),
        _ => format!("SET {a} {b}"),
    };
    lines.split(';').map(|line| line.split(' ').map(Vec::from).collect()).collect()
}

/// Cuts all shards, as for a full sync.
pub(crate) fn start_stream(sim: &mut SimNode) {
    let shared = sim.cores[0].shared().clone();
    shared.replicas.request_full_sync();
    let cuts = |sim: &SimNode| {
        let all = sim.propagated.iter().flat_map(|stream| &stream.events);
        all.filter(|(event, _)| matches!(event, StreamEvent::SnapshotCut(_))).count()
    };
    let cores = sim.cores.len();
    assert!(sim.run_until(20_000, |sim| cuts(sim) == cores), "all shards are cut");
    shared.snapshots.end_for_full_sync();
}

/// The replication stream since the first cut, and whether all its transactions have ended.
pub(crate) fn stream(sim: &SimNode) -> (Vec<u8>, bool) {
    let (mut merge, mut stream) = (StreamMerger::default(), Backlog::default());
    for part in &sim.propagated {
        let mut start = 0;
        for (event, end) in &part.events {
            let bytes = &part.bytes[start..*end];
            start = *end;
            match event {
                StreamEvent::Commands { db, count, transaction } => {
                    merge.add_commands((*db, *count), *transaction, bytes, &mut stream);
                }
                StreamEvent::TransactionEnd(transaction) => {
                    merge.end_transaction(*transaction, &mut stream);
                }
                _ => {}
            }
        }
    }
    let mut all = Vec::new();
    while let bytes @ [_, ..] = stream.bytes_from(all.len() as u64) {
        all.extend_from_slice(bytes);
    }
    (all, merge.buffered_bytes() == 0)
}

/// Each key with the digest of its value and its expiry.
fn dump_keys(sim: &mut SimNode) -> Vec<String> {
    let (now, mut all) = (sim.now().unix, Vec::new());
    let at = sim.connect(0);
    for db in 0..DATABASES {
        sim.request(at, &["SELECT", &db.to_string()]);
        let RespValue::Array(keys) = sim.request(at, &["KEYS", "*"]) else { panic!("keys") };
        for key in keys {
            let RespValue::Bulk(key) = key else { panic!("a key") };
            for core in &mut sim.cores {
                let shard = core.shard_mut();
                if let Some(found) = shard.find(DbId(db), shard.key(&key), now) {
                    let (digest, expiry) = (shard.value_digest(found), shard.expiry(found));
                    all.push(format!("{db} {} {digest} {expiry:?}", key.escape_ascii()));
                }
            }
        }
    }
    all.sort();
    all
}

fn replies(sim: &SimNode, at: (usize, ConnId)) -> Vec<RespValue> {
    let mut bytes = &sim.connection(at).received[..];
    std::iter::from_fn(|| {
        let (value, len) = RespValue::parse(bytes).expect("well-formed")?;
        bytes = &bytes[len..];
        Some(value)
    })
    .collect()
}

fn has_error(value: &RespValue) -> bool {
    match value {
        RespValue::Error(_) => true,
        RespValue::Array(values) => values.iter().any(has_error),
        _ => false,
    }
}

/// What a run has left and propagated.
struct ReplayCounts {
    keys: usize,
    evictions: u64,
    deletes: u64,
}

/// Runs writes on all cores, then applies the stream to another node.
fn run_and_replay(seed: u64, config: &Config, requests: RequestGenerator) -> ReplayCounts {
    let params = params(seed);
    let mut sim = SimNode::with_config(params.clone(), config.clone());
    start_stream(&mut sim);
    // Values of the registered types are small, so memory would rarely fill up with them.
    let is_drawn =
        |row: &&CommandSpec| config.maxmemory == 0 || DataType::of_group(row.group).is_none();
    let grammar = CommandGenerator::new(write_specs().filter(is_drawn), 12, sim.now().unix.0);
    let clients: Vec<_> = (0..2 * sim.cores.len())
        .map(|client| sim.connect(client % params.cores as usize))
        .collect();
    let mut rng = fastrand::Rng::with_seed(seed);
    for _ in 0..150 {
        let at = clients[rng.usize(..clients.len())];
        for args in requests(&grammar, &mut rng) {
            sim.send(at, &encode(&args.iter().map(Vec::as_slice).collect::<Vec<_>>()));
        }
        for _ in 0..rng.usize(0..30) {
            sim.step();
        }
    }
    for at in &clients {
        sim.send(*at, &encode(&[b"PING"]));
        let ended =
            sim.run_until(200_000, |sim| sim.connection(*at).received.ends_with(b"+PONG\r\n"));
        assert!(ended, "EAGLE_SEED={seed}: all is answered");
    }
    (0..500).for_each(|_| sim.step());

    let on_primary = dump_keys(&mut sim);
    let (mut stream, is_complete) = stream(&sim);
    assert!(is_complete, "EAGLE_SEED={seed}: all transactions have ended");
    stream.extend(encode(&[b"PING"]));
    let mut replica =
        SimNode::new(SimParams { cores: 1, is_durable: false, credit: 64, ring: 16, ..params });
    // Only the stream may remove keys there.
    replica.wall_clock = Some(replica.now().unix);
    let at = replica.connect(0);
    replica.deliver(at, &stream);
    let ended =
        replica.run_until(200_000, |sim| sim.connection(at).received.ends_with(b"+PONG\r\n"));
    assert!(ended, "EAGLE_SEED={seed}: the stream ends");
    let errors: Vec<RespValue> = replies(&replica, at).into_iter().filter(has_error).collect();
    assert!(errors.is_empty(), "EAGLE_SEED={seed}: {errors:?}");
    replica.wall_clock = Some(sim.now().unix);
    let on_replica = dump_keys(&mut replica);
    let differ: Vec<_> = on_primary.iter().filter(|line| !on_replica.contains(line)).collect();
    let extra: Vec<_> = on_replica.iter().filter(|line| !on_primary.contains(line)).collect();
    assert!(
        differ.is_empty() && extra.is_empty(),
        "EAGLE_SEED={seed}: only primary {differ:#?}, only replica {extra:#?}"
    );
    let evictions = sim.cores.iter().map(|core| core.shard().stats.evicted).sum();
    let deletes = stream.windows(7).filter(|bytes| bytes == b"\r\nDeL\r\n").count() as u64;
    ReplayCounts { keys: on_primary.len(), evictions, deletes }
}

#[test]
fn applying_the_stream_reproduces_the_data() {
    // Many clients concurrently run cross-shard commands, transactions and scripts, with random
    // delays between cores.
    let keys: Vec<usize> =
        seeds(0..30).map(|seed| run_and_replay(seed, &Config::default(), requests).keys).collect();
    assert!(keys.iter().sum::<usize>() > 5 * keys.len(), "{keys:?} keys were compared");
}

#[test]
fn a_replica_applies_compaction_rules_in_the_same_order() {
    // Clients write to sources and destinations while others link and rename them.
    seeds(0..10).for_each(|seed| _ = run_and_replay(seed, &Config::default(), series_requests));
}

#[test]
fn an_expiry_that_a_reader_finds_is_propagated_before_later_writes() {
    seeds(0..30).for_each(|seed| _ = run_and_replay(seed, &Config::default(), expiring_requests));
}

#[test]
fn a_background_expiry_is_propagated_before_later_commands() {
    seeds(0..30).for_each(|seed| _ = run_and_replay(seed, &Config::default(), background_requests));
}

#[test]
fn evictions_are_propagated_to_replicas() {
    // Also while another client's transaction or script has locked the key.
    let config = Config {
        maxmemory: 128 << 10,
        maxmemory_policy: EvictionPolicy::AllKeysRandom,
        ..Config::default()
    };
    let evicted: Vec<u64> =
        seeds(0..20).map(|seed| run_and_replay(seed, &config, requests).evictions).collect();
    assert!(evicted.iter().sum::<u64>() > evicted.len() as u64, "{evicted:?} keys were evicted");
    for seed in seeds(0..30) {
        let counts = run_and_replay(seed, &config, evicting_requests);
        assert_eq!(counts.deletes, counts.evictions, "EAGLE_SEED={seed}: each is propagated once");
    }
}

#[test]
fn the_offset_covers_a_transaction_whose_end_is_still_queued() {
    // Its reply has left by then. Only its end puts it into the stream.
    let (shared, now) = (Arc::new(SharedState::new(Config::default(), 1, 0, 0)), Instant::now());
    let position = ReplPosition { id: "own".into(), last_write: 9, end: 9, db: 0 };
    let saved = SavedBacklog { position, previous_id: None, start: 9, bytes: Vec::new() };
    let mut source = ReplicationSource::new(shared.clone(), Box::new(|_| ()), Some(saved), now);
    let (owner, bytes) = ((CoreId(0), ConnId { index: 0, generation: 0 }), encode(&[b"DEL", b"k"]));
    let queue = |event, bytes: Vec<u8>| {
        let batch = StreamBatch { events: vec![(event, bytes.len())], bytes, ..Default::default() };
        assert!(shared.replicas.queue(batch.bytes.len() as u64, batch.ends_transaction()));
        ReplEvent::Batch(batch)
    };
    let (start, len) = (shared.replicas.offset(), bytes.len() as u64);
    let status = || (shared.replicas.offset() - start, shared.replicas.are_all_caught_up());
    let commands = StreamEvent::Commands { db: DbId(0), count: 1, transaction: Some(owner) };
    source.handle_event(queue(commands, bytes), now);
    assert_eq!(status(), (0, true), "a running transaction does not count");
    let end = queue(StreamEvent::TransactionEnd(owner), Vec::new());
    assert_eq!(status(), (len, false));
    source.handle_event(end, now);
    assert_eq!(status(), (len + encode(&[b"SELECT", b"0"]).len() as u64, true));
}

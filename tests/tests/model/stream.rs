//! Tests the replication stream of simulated nodes: a server that applies it ends up with the same
//! data.

use eagle_node::{
    config::{Config, EvictionPolicy},
    core::replication::StreamEvent,
    origin::ConnId,
    replication::primary::{backlog::Backlog, merge::Merge},
};
use eagle_resp::Value;
use eagle_shard::{
    call::DbId,
    command,
    spec::{Flags, Group, Run, Spec},
};
use eagle_tests::{
    grammar::Grammar,
    seeds,
    sim::{Plan, Sim},
    wire::encode,
};

const DATABASES: u16 = 2;

fn plan(seed: u64) -> Plan {
    let mut rng = fastrand::Rng::with_seed(seed ^ 0xF011);
    Plan {
        seed,
        cores: rng.u16(1..=4),
        credit: if rng.bool() { 2 } else { rng.u32(2..=64) },
        ring: if rng.bool() { 1 } else { 16 },
        commits: rng.bool(),
        delay_max: rng.u64(0..=10),
    }
}

/// All write commands except flushes, which are generated separately and rarely.
fn rows() -> impl Iterator<Item = &'static Spec> {
    command::rows()
        .flat_map(|row| {
            if row.subcommands.is_empty() { std::slice::from_ref(row) } else { row.subcommands }
        })
        .filter(|row| {
            matches!(row.run, Run::Shard(_)) && !row.flags.contains(Flags::ADMIN) && row.writes()
        })
        .filter(|row| !["flushall", "flushdb"].contains(&row.name))
}

/// The requests of one operation: a command, a transaction or a script.
fn requests(grammar: &Grammar, rng: &mut fastrand::Rng) -> Vec<Vec<Vec<u8>>> {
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
            let mut words = vec![b"EVAL".to_vec(), source.as_bytes().to_vec()];
            words.extend(text(&format!("3 {a} {b} {c} {}", rng.u8(..))));
            vec![words]
        }
        9..12 => {
            let [a, b, c] = keys(rng);
            vec![text(&format!("MSET {a} {} {b} 2 {c} 3", rng.u8(..)))]
        }
        12 if rng.u8(0..4) == 0 => vec![text("FLUSHALL")],
        _ => vec![grammar.command(rng).1],
    }
}

/// Cuts all shards, as for a full sync.
fn begin(sim: &mut Sim) {
    let shared = sim.cores[0].shared().clone();
    shared.replicas.ask_for_copy();
    let cuts = |sim: &Sim| {
        let all = sim.told.iter().flat_map(|stream| &stream.list);
        all.filter(|(what, _)| matches!(what, StreamEvent::Cut(_))).count()
    };
    let cores = sim.cores.len();
    assert!(sim.run_until(20_000, |sim| cuts(sim) == cores), "all shards are cut");
    shared.snapshots.end_copy();
}

/// The replication stream since the first cut.
fn stream(sim: &Sim) -> Vec<u8> {
    let (mut merge, mut stream) = (Merge::default(), Backlog::default());
    for part in &sim.told {
        let mut start = 0;
        for (what, end) in &part.list {
            let bytes = &part.bytes[start..*end];
            start = *end;
            match what {
                StreamEvent::Commands { db, count, transaction } => {
                    merge.take((*db, *count), *transaction, bytes, &mut stream);
                }
                StreamEvent::End(transaction) => merge.end(*transaction, &mut stream),
                _ => {}
            }
        }
    }
    assert_eq!(merge.kept(), 0, "all units have ended");
    let mut all = Vec::new();
    while let bytes @ [_, ..] = stream.from(all.len() as u64) {
        all.extend_from_slice(bytes);
    }
    all
}

/// Each key with the digest of its value and its expiry.
fn shown(sim: &mut Sim) -> Vec<String> {
    let (now, mut all) = (sim.now().unix, Vec::new());
    let at = sim.connect(0);
    for db in 0..DATABASES {
        sim.ask(at, &["SELECT", &db.to_string()]);
        let Value::Array(keys) = sim.ask(at, &["KEYS", "*"]) else { panic!("keys") };
        for key in keys {
            let Value::Bulk(key) = key else { panic!("a key") };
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

fn replies(sim: &Sim, at: (usize, ConnId)) -> Vec<Value> {
    let mut bytes = &sim.connection(at).received[..];
    std::iter::from_fn(|| {
        let (value, len) = Value::parse(bytes).expect("well-formed")?;
        bytes = &bytes[len..];
        Some(value)
    })
    .collect()
}

fn has_error(value: &Value) -> bool {
    match value {
        Value::Error(_) => true,
        Value::Array(values) => values.iter().any(has_error),
        _ => false,
    }
}

/// Runs writes on all cores, then applies the stream to another node. Returns the number of keys
/// and of evictions.
fn follow(seed: u64, config: &Config) -> (usize, u64) {
    let plan = plan(seed);
    let mut sim = Sim::with_config(plan.clone(), config.clone());
    begin(&mut sim);
    // Documents and Bloom filters are small, so memory would rarely fill up with them.
    let is_drawn =
        |row: &&Spec| config.maxmemory == 0 || ![Group::Json, Group::Bloom].contains(&row.group);
    let grammar = Grammar::new(rows().filter(is_drawn), 12, sim.now().unix.0);
    let clients: Vec<_> =
        (0..2 * sim.cores.len()).map(|client| sim.connect(client % plan.cores as usize)).collect();
    let mut rng = fastrand::Rng::with_seed(seed);
    for _ in 0..150 {
        let at = clients[rng.usize(..clients.len())];
        for words in requests(&grammar, &mut rng) {
            sim.send(at, &encode(&words.iter().map(Vec::as_slice).collect::<Vec<_>>()));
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

    let ours = shown(&mut sim);
    let mut stream = stream(&sim);
    stream.extend(encode(&[b"PING"]));
    let mut replica = Sim::new(Plan { cores: 1, commits: false, credit: 64, ring: 16, ..plan });
    let at = replica.connect(0);
    replica.deliver(at, &stream);
    let ended =
        replica.run_until(200_000, |sim| sim.connection(at).received.ends_with(b"+PONG\r\n"));
    assert!(ended, "EAGLE_SEED={seed}: the stream ends");
    let errors: Vec<Value> = replies(&replica, at).into_iter().filter(has_error).collect();
    assert!(errors.is_empty(), "EAGLE_SEED={seed}: {errors:?}");
    let theirs = shown(&mut replica);
    let differ: Vec<_> = ours.iter().filter(|line| !theirs.contains(line)).collect();
    let odd: Vec<_> = theirs.iter().filter(|line| !ours.contains(line)).collect();
    assert!(
        differ.is_empty() && odd.is_empty(),
        "EAGLE_SEED={seed}: only primary {differ:#?}, only replica {odd:#?}"
    );
    (ours.len(), sim.cores.iter().map(|core| core.shard().stats.evicted).sum())
}

#[test]
fn a_server_that_does_what_the_stream_says_has_the_same_data() {
    // Many clients concurrently run cross-shard commands, transactions and scripts, with random
    // delays between cores.
    let keys: Vec<usize> = seeds(0..30).map(|seed| follow(seed, &Config::default()).0).collect();
    assert!(keys.iter().sum::<usize>() > 5 * keys.len(), "{keys:?} keys were compared");
}

#[test]
fn what_is_evicted_is_gone_there_too() {
    // Also while another client's transaction or script has locked the key.
    let config = Config {
        maxmemory: 128 << 10,
        maxmemory_policy: EvictionPolicy::AllKeysRandom,
        ..Config::default()
    };
    let evicted: Vec<u64> = seeds(0..20).map(|seed| follow(seed, &config).1).collect();
    assert!(evicted.iter().sum::<u64>() > evicted.len() as u64, "{evicted:?} keys were evicted");
}

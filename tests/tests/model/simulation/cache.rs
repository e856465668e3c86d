//! Tests eviction under random writes: no write is rejected, memory stays near the limit, and keys
//! are evicted only while the cache is full.

use eagle_node::{
    config::{Config, EvictionPolicy},
    origin::ConnId,
};
use eagle_resp::RespValue;
use eagle_tests::{
    first_seeds,
    raw_client::encode,
    seeds,
    sim::{SimNode, SimParams},
};
use fastrand::Rng;

use super::{params, tag_of};

/// `maxmemory`, or `pool-size-max` divided by the shards.
const LIMIT: u64 = 8 << 20;
/// The maximum value size, which is larger than an extent.
const VALUE_BYTES_MAX: usize = 280_000;
/// The maximum number of turns (milliseconds) without any reply.
const STALL_TURNS_MAX: u64 = 20_000;
const CLIENTS: usize = 5;

const SET_COMPUTED: &str = "return redis.call('HSET', ARGV[1], 'body', ARGV[2])";
const SET_DECLARED: &str = "return redis.call('SET', KEYS[1], ARGV[1])";
const SET_MANY: &str =
    "for n = 1, 12 do redis.call('SET', ARGV[1] .. n, string.rep('v', 20000)) end";

/// The limit that triggers eviction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CacheLimit {
    Memory,
    Pool,
}

/// Generates random requests.
struct CacheWorkload {
    rng: Rng,
    /// The prefix of all keys. A hash tag puts them on one shard.
    prefix: String,
    keys: usize,
    flushes: bool,
}

impl CacheWorkload {
    /// A new key of a type.
    fn new_key(&mut self, kind: &str) -> String {
        self.keys += 1;
        format!("{}{kind}:{}", self.prefix, self.keys)
    }

    /// One of a few frequently reused keys.
    fn hot_key(&mut self, kind: &str) -> String {
        format!("{}{kind}:hot{}", self.prefix, self.rng.u8(..3))
    }

    fn value(&mut self) -> String {
        let most = [300, 20_000, 20_000, 60_000, 60_000, VALUE_BYTES_MAX][self.rng.usize(..6)];
        "v".repeat(self.rng.usize(1..most))
    }

    /// A random write command.
    fn command(&mut self) -> Vec<String> {
        let (value, new, other) = (self.value(), self.new_key("any"), self.new_key("any"));
        let [string, set, list] = ["string", "set", "list"].map(|kind| self.hot_key(kind));
        let short = &value[..value.len().min(20_000)];
        let args: &[&str] = match self.rng.u8(..18) {
            0 => &["SET", &string, &value],
            1 => &["MSET", &new, &value, &other, short],
            2 => &["MSETNX", &new, &value, &other, short],
            3 => &["HSET", &new, "a", &value, "b", short],
            4 => &["RPUSH", &new, &value, short],
            5 => &["XADD", &new, "*", "field", &value],
            6 => &["COPY", &string, &new],
            7 => &["SETRANGE", &new, "100000", short],
            8 => &["APPEND", &new, &value],
            9 => &["SADD", &set, &"m".repeat(self.rng.usize(1..12) * 1_000)],
            10 => &["SUNIONSTORE", &new, &set, &self.hot_key("set")],
            11 => &["BITOP", "OR", &new, &string, &self.hot_key("string")],
            12 => &["JSON.SET", &new, "$", &format!("[\"{short}\",\"{short}\"]")],
            13 => &["BF.RESERVE", &new, "0.001", "20000"],
            14 => &["RPUSH", &list, short],
            15 => &["LMOVE", &list, &new, "LEFT", "LEFT"],
            _ => &["SET", &new, &value],
        };
        args.iter().map(|word| (*word).to_owned()).collect()
    }

    /// The requests of one client operation.
    fn requests(&mut self) -> Vec<Vec<String>> {
        let one = |args: &[&str]| vec![args.iter().map(|word| (*word).to_owned()).collect()];
        let (key, value) = (self.new_key("any"), self.value());
        match self.rng.u16(..400) {
            0 if self.flushes => one(&[["FLUSHALL", "FLUSHDB"][self.rng.usize(..2)]]),
            1..3 => one(&["BGSAVE", "SCHEDULE"]),
            3..10 => one(&["BLMOVE", &self.hot_key("list"), &key, "LEFT", "LEFT", "0.2"]),
            10..40 => one(&["EVAL", SET_COMPUTED, "0", &key, &value]),
            40..60 => one(&["EVAL", SET_DECLARED, "1", &key, &value]),
            60..70 => one(&["EVAL", SET_MANY, "0", &format!("{key}:")]),
            70..110 => {
                let commands = (0..self.rng.usize(1..4)).map(|_| self.command()).collect();
                [one(&["MULTI"]), one(&["INCR", "counter"]), commands, one(&["EXEC"])].concat()
            }
            // A delayed write must not be overtaken by its client's later requests.
            110..150 => {
                let (first, second) = (one(&["SET", &key, &value]), one(&["SET", &key, "last"]));
                [first, second, one(&["GET", &key])].concat()
            }
            _ => vec![self.command()],
        }
    }
}

/// A client, and the names of the commands whose replies it awaits.
struct CacheClient {
    at: (usize, ConnId),
    awaited: Vec<String>,
}

impl CacheClient {
    /// Sends a pipeline. Returns its length in bytes.
    fn send(&mut self, sim: &mut SimNode, workload: &mut CacheWorkload) -> usize {
        let mut bytes = Vec::new();
        for args in (0..sim.rng.usize(1..3)).flat_map(|_| workload.requests()) {
            bytes.extend(encode(&args.iter().map(String::as_bytes).collect::<Vec<_>>()));
            self.awaited.push(args[0].clone());
        }
        sim.deliver_in_turn(self.at, &bytes);
        bytes.len()
    }

    /// Checks the received replies. Returns whether there were any.
    fn check_replies(&mut self, sim: &mut SimNode, case: &str) -> bool {
        let (received, mut done) = (&sim.connection(self.at).received, 0);
        while let Some((reply, len)) = RespValue::parse(&received[done..]).expect("well-formed") {
            let name = self.awaited.remove(0);
            let parts = if let RespValue::Array(parts) = &reply { &parts[..] } else { &[] };
            for part in parts.iter().chain([&reply]) {
                if let (RespValue::Error(line), false) = (part, name == "BGSAVE") {
                    panic!("{case}: {name} gets {}", String::from_utf8_lossy(line));
                }
            }
            let is_last = [RespValue::Null, RespValue::Bulk(b"last".to_vec())].contains(&reply);
            assert!(name != "GET" || is_last, "{case}: a write was overtaken");
            done += len;
        }
        let rest = received[done..].to_vec();
        sim.set_received(self.at, rest);
        done > 0
    }
}

fn new_cache(params: SimParams, bound: CacheLimit, policy: EvictionPolicy) -> SimNode {
    let config = Config {
        maxmemory: if bound == CacheLimit::Memory { LIMIT } else { 0 },
        pool_size_max: if bound == CacheLimit::Pool {
            LIMIT * u64::from(params.cores)
        } else {
            1 << 30
        },
        maxmemory_policy: policy,
        ..Config::default()
    };
    let mut sim = SimNode::with_config(params, config);
    sim.process.writes_files = true;
    sim
}

fn live_bytes(sim: &SimNode) -> Vec<u64> {
    sim.cores.iter().map(|core| core.shard().usage().log_live_bytes).collect()
}

fn evicted(sim: &SimNode) -> Vec<u64> {
    sim.cores.iter().map(|core| core.shard().stats.evicted).collect()
}

/// Runs one turn, and checks that a shard evicts only if much of the cache is live data.
fn step(sim: &mut SimNode, bound: CacheLimit, case: &str) {
    let (evicted_before, live) = (evicted(sim), live_bytes(sim).iter().sum::<u64>());
    // Both limits are the node's, so a shard with few keys evicts too if they are the best victims.
    let limit = if bound == CacheLimit::Pool { LIMIT * sim.cores.len() as u64 } else { LIMIT };
    sim.step();
    for (core, evicted) in evicted(sim).into_iter().enumerate() {
        assert!(
            evicted == evicted_before[core] || live > limit / 2,
            "{case}: core {core} evicts while {live} bytes are live"
        );
    }
    if bound == CacheLimit::Pool {
        return;
    }
    let shards = sim.cores.iter().map(eagle_node::core::Core::shard);
    let taken: u64 = shards.map(eagle_shard::shard::Shard::memory_bytes).sum();
    assert!(taken < LIMIT * 3 / 2, "{case}: {taken} bytes are taken");
}

/// Writes several times the capacity of the cache.
fn overfill(seed: u64, bound: CacheLimit) {
    let mut rng = Rng::with_seed(seed ^ 0xCAC4E);
    let params =
        SimParams { is_durable: bound == CacheLimit::Pool || rng.u8(..4) > 0, ..params(seed) };
    let policies =
        [EvictionPolicy::AllKeysLru, EvictionPolicy::AllKeysLfu, EvictionPolicy::AllKeysRandom];
    let policy = policies[rng.usize(..3)];
    let case = format!("EAGLE_SEED={seed}, {policy:?}, {params:?}");
    let cores = usize::from(params.cores);
    let mut sim = new_cache(params, bound, policy);
    let writer = |client| CacheClient { at: sim.connect(client % cores), awaited: Vec::new() };
    let mut writers: Vec<CacheClient> = (0..CLIENTS).map(writer).collect();
    let mut workload = CacheWorkload { rng, prefix: String::new(), keys: 0, flushes: false };
    let all_bytes = LIMIT as usize * if bound == CacheLimit::Pool { cores } else { 1 };
    let skewed = [0, 1].map(|core| format!("{{{}}}", tag_of(core)));
    for (phase, prefix) in ["", &skewed[0], &skewed[1], ""].into_iter().enumerate() {
        (workload.prefix, workload.flushes) = (prefix.to_owned(), phase == 3);
        let mut left = if prefix.is_empty() { 3 * all_bytes / 2 } else { LIMIT as usize };
        let mut answered_at = sim.turn;
        while left > 0 || writers.iter().any(|writer| !writer.awaited.is_empty()) {
            for writer in &mut writers {
                if writer.check_replies(&mut sim, &case) {
                    answered_at = sim.turn;
                }
                if left > 0 && writer.awaited.is_empty() {
                    left = left.saturating_sub(writer.send(&mut sim, &mut workload));
                }
            }
            step(&mut sim, bound, &case);
            assert!(sim.turn - answered_at < STALL_TURNS_MAX, "{case}: writers wait for ever");
        }
    }
    assert!(evicted(&sim).iter().sum::<u64>() > 0, "{case}: the cache was full");
    sim.cores.iter().for_each(|core| core.shard().check().expect("a consistent shard"));
}

#[test]
#[ignore = "slow"]
fn a_cache_at_maxmemory_refuses_no_write() {
    // Commands, transactions and scripts of all sizes, on all shards or on one, beside flushes and
    // snapshots.
    first_seeds(6, 0..30).for_each(|seed| overfill(seed, CacheLimit::Memory));
}

#[test]
#[ignore = "slow"]
fn a_cache_with_a_full_pool_refuses_no_write() {
    // The same with the pool as the limit, where space is reclaimed only after syncs and epochs.
    first_seeds(2, 0..30).for_each(|seed| overfill(seed, CacheLimit::Pool));
}

#[test]
fn a_nearly_empty_shard_keeps_its_new_keys() {
    // Old keys of one shard fill the memory. A burst of new keys on the other shard evicts the old
    // ones, although their core is idle.
    for seed in seeds(0..10) {
        let params = SimParams { cores: 2, delay_max: 2, ..params(seed) };
        let mut sim = new_cache(params, CacheLimit::Memory, EvictionPolicy::AllKeysLru);
        let value = [b'v'; 10_000];
        for (core, count) in [(0, 1_000), (1, 200)] {
            let (at, tag) = (sim.connect(core), tag_of(core as u16));
            let set = |nth| encode(&[b"SET", format!("{{{tag}}}:{nth}").as_bytes(), &value]);
            for batch in (0..count).step_by(50) {
                sim.clear_received(at);
                sim.deliver_in_turn(at, &(batch..batch + 50).flat_map(set).collect::<Vec<u8>>());
                let is_done = |sim: &SimNode| sim.connection(at).received == b"+OK\r\n".repeat(50);
                assert!(sim.run_until(STALL_TURNS_MAX, is_done), "EAGLE_SEED={seed}");
            }
        }
        assert_eq!(sim.cores[1].shard().usage().keys, 200, "EAGLE_SEED={seed}");
    }
}

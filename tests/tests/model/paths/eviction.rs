//! Eviction with skewed keys: the node's best victims go first, whichever shard has them.

use eagle_node::config::Config;
use eagle_resp::RespValue;
use eagle_tests::sim::{ExecutionPath, SimNode};

use super::{
    SHARDS,
    commands::shard_tags,
    node::{SimClient, call, receive, sim_params},
    words,
};

/// The limit has room for about 3,000 values.
const LIMIT: &str = "13mb";
const VALUE_BYTES: usize = 4000;

/// A cache on several shards.
struct CacheNode {
    sim: SimNode,
    client: SimClient,
    /// The directive that limits it.
    limit: &'static str,
    case: String,
}

impl CacheNode {
    /// One for each limit, with and without a pool. The paths take turns, beginning at `first`.
    fn all(policy: &str, first: usize) -> impl Iterator<Item = Self> {
        let kinds = [("maxmemory", false), ("maxmemory", true), ("pool-size-max", true)];
        (first..).zip(kinds).map(move |(nth, (limit, has_pool))| {
            let (params, path) = (sim_params(1, SHARDS, has_pool), ExecutionPath::ALL[nth % 5]);
            // A limit at the start chooses the size of the extents.
            let pool_size_max = if limit == "maxmemory" { 0 } else { 13 << 20 };
            let mut sim =
                SimNode::with_config(params, Config { pool_size_max, ..Config::default() });
            sim.force_path(path);
            let case = format!("{policy}, {limit}, pool: {has_pool}, {path:?}");
            let mut node = Self { client: sim.connect(0), sim, limit, case };
            node.repeat(1, "CONFIG SET lfu-log-factor 0 lfu-decay-time 0");
            node.run(&[format!("CONFIG SET maxmemory-policy {policy} {limit} {LIMIT}")]);
            node
        })
    }

    /// Runs commands, in which `@` is a value. Returns the sum of their integer replies.
    fn run(&mut self, lines: &[String]) -> i64 {
        let value = |word: Vec<u8>| if word == b"@" { vec![b'v'; VALUE_BYTES] } else { word };
        let requests: Vec<_> =
            lines.iter().map(|line| words(line).into_iter().map(value).collect()).collect();
        let replies = requests.chunks(20).flat_map(|part| call(&mut self.sim, self.client, part));
        let number = |reply| match reply {
            RespValue::Error(line) => panic!("{}: {}", self.case, line.escape_ascii()),
            RespValue::Integer(number) => number,
            _ => 0,
        };
        replies.map(number).sum()
    }

    /// The same for so many commands, in which `#` is their number.
    fn repeat(&mut self, count: usize, line: &str) -> i64 {
        self.run(&(0..count).map(|n| line.replace('#', &n.to_string())).collect::<Vec<_>>())
    }

    fn wait(&mut self, seconds: u64) {
        self.sim.turn += 1000 * seconds;
        self.sim.run_until(500, |_| false);
    }
}

#[test]
#[ignore = "slow"]
fn the_best_victims_of_the_node_go_first() {
    // One shard has a third of the memory: a large hash and a tenant's keys, which are in use. The
    // stale keys of two other shards make room for new ones.
    let [_, tenant, first, second] = shard_tags();
    for (nth, policy) in
        ["allkeys-lru", "allkeys-lfu", "volatile-lru", "volatile-ttl"].iter().enumerate()
    {
        for mut node in CacheNode::all(policy, nth) {
            node.repeat(700, &format!("SET {first}stale:# @ EX 10000"));
            node.repeat(700, &format!("SET {second}stale:# @ EX 10000"));
            node.wait(60);
            node.repeat(800, &format!("HSET {tenant}hash # @"));
            node.repeat(200, &format!("SET {tenant}used:# @ EX 50000"));
            node.repeat(200, &format!("STRLEN {tenant}used:#"));
            node.wait(0);
            for round in 0..40 {
                node.repeat(25, &format!("SET {tenant}new:{round}:# @ EX 50000"));
                let bytes = node.repeat(25, &format!("STRLEN {tenant}new:{round}:#"));
                assert_eq!(bytes as usize, 25 * VALUE_BYTES, "{}", node.case);
            }
            let kept = node.repeat(200, &format!("EXISTS {tenant}used:#"))
                + node.run(&[format!("HLEN {tenant}hash")]);
            let stale = node.repeat(700, &format!("EXISTS {first}stale:# {second}stale:#"));
            assert!(kept == 1000 && (1..1400).contains(&stale), "{}: {kept}, {stale}", node.case);
        }
    }
}

#[test]
fn a_large_queue_does_not_make_its_shard_lose_more_keys() {
    // By a random policy all keys are equally good victims.
    let tags = shard_tags();
    for mut node in CacheNode::all("volatile-random", 0) {
        node.repeat(1500, &format!("RPUSH {}queue @", tags[1]));
        node.repeat(3000, "SET # @ EX 10000");
        let keys: Vec<_> = node.sim.cores.iter().map(|core| core.shard().usage().keys).collect();
        assert!(keys.iter().all(|count| *count < 2 * keys[1]), "{}: {keys:?}", node.case);
    }
}

#[test]
#[ignore = "slow"]
fn a_value_that_moves_to_another_shard_counts_once() {
    // The cache has no room for a second copy. Afterwards its limit holds as before.
    let tags = shard_tags();
    for (nth, create) in ["HSET key # @", "APPEND key @"].into_iter().enumerate() {
        for mut node in CacheNode::all("allkeys-lru", 2 * nth) {
            node.repeat(1500, "SET # @");
            node.repeat(1000, &create.replace("key", &tags[1]));
            for (from, to) in [(1, 2), (2, 0), (0, 1)] {
                node.run(&[format!("RENAME {} {}", tags[from], tags[to]), "SET 0 @".to_owned()]);
                node.wait(1);
                assert_eq!(node.repeat(1, "DBSIZE"), 1501, "{create}: {}", node.case);
            }
            node.repeat(1500, "SET more:# @");
            node.wait(1);
            let live: u64 =
                node.sim.cores.iter().map(|core| core.shard().usage().log_live_bytes).sum();
            assert!(live <= 13 << 20, "{create}: {}: {live}", node.case);
        }
    }
}

#[test]
fn a_lowered_limit_takes_only_the_excess_and_no_key_in_use() {
    // The only key of one shard is a large hash. The stale keys of the others must shrink by half.
    let tags = shard_tags();
    for mut node in CacheNode::all("allkeys-lru", 1) {
        tags[1..].iter().for_each(|tag| _ = node.repeat(700, &format!("SET {tag}# @")));
        node.wait(60);
        node.repeat(500, &format!("HSET {} # @", tags[0]));
        node.run(&[format!("CONFIG SET {} 7mb", node.limit)]);
        (0..6).for_each(|_| node.wait(0));
        let (fields, keys) = (node.run(&[format!("HLEN {}", tags[0])]), node.repeat(1, "DBSIZE"));
        assert!(fields == 500 && (900..1400).contains(&keys), "{}: {fields}, {keys}", node.case);
    }
}

#[test]
fn a_shard_beyond_its_share_of_tracked_keys_leaves_no_stale_value() {
    // Each key is invalidated once: when the table is trimmed, or when the key changes.
    let tag = &shard_tags()[1];
    for mut node in CacheNode::all("noeviction", 0) {
        node.repeat(1, "CONFIG SET tracking-table-max-keys 100");
        let listener = node.sim.connect(2);
        let setup = [words("CLIENT ID"), words("SUBSCRIBE __redis__:invalidate")];
        let RespValue::Integer(id) = call(&mut node.sim, listener, &setup)[0] else {
            panic!("no ID")
        };
        node.repeat(1, &format!("CLIENT TRACKING on REDIRECT {id}"));
        node.repeat(80, &format!("GET {tag}tracked:#"));
        node.repeat(80, &format!("SET {tag}tracked:# new"));
        node.wait(0);
        let messages = receive(&mut node.sim, listener, 1);
        let keys = messages.windows(8).filter(|bytes| bytes == b"tracked:").count();
        assert_eq!(keys, 80, "{}", node.case);
    }
}

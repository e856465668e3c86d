//! Tests long-running cache and session workloads: removed keys must not leak memory or pool space.
//!
//! Uses real processes with small limits and a file pool. `EAGLE_SEED` selects the case.
//! `EAGLE_LONG` runs more cases, with more rounds each.

use std::time::{Duration, Instant};

use eagle_resp::RespValue;
use eagle_tests::{
    process::{ServerProcess, eagledb_path},
    raw_client::{RawClient, encode},
    rounds, seeds,
    wait::{wait_for, wait_until},
};
use fastrand::Rng;

/// The minimum number of keys after any round, relative to the first round that hit the limit. It
/// varies because memory is released in units larger than a record.
const HELD_MIN: f64 = 0.85;
/// The extra memory that an emptied database may use: two units of log memory and a minimal table.
const EMPTY_MAX: u64 = 2 << 20;
/// Requests sent before their replies are read.
const PIPELINE: usize = 500;
/// The maximum overhead per key, from which tests compute how many keys fit.
const OVERHEAD: usize = 40;
const KEY_BYTES: usize = 12;

/// A server with a limit, and a client.
struct CacheServer {
    process: ServerProcess,
    conn: RawClient,
    fresh: u64,
}

/// Counts the outcomes of requests.
#[derive(Debug, Default, PartialEq)]
struct RequestCounts {
    done: u64,
    rejected: u64,
    /// The first rejected request and its reply.
    first_rejection: Option<String>,
}

impl CacheServer {
    fn new(arguments: &[&str]) -> Self {
        let process = ServerProcess::eagledb(arguments);
        let mut conn = RawClient::connect(process.address());
        let fresh = used_memory(&mut conn);
        Self { process, conn, fresh }
    }

    /// Sends requests in pipelines. Counts OOM errors, and panics on any other error.
    fn send(&mut self, requests: impl Iterator<Item = Vec<u8>>) -> RequestCounts {
        let (mut counts, mut requests) = (RequestCounts::default(), requests.peekable());
        while requests.peek().is_some() {
            let batch: Vec<Vec<u8>> = requests.by_ref().take(PIPELINE).collect();
            self.conn.write(&batch.concat()).expect("the server reads");
            for request in &batch {
                let reply = match self.conn.reply().expect("the server replies") {
                    // The reply of a transaction with one command.
                    RespValue::Array(mut replies) if replies.len() == 1 => replies.remove(0),
                    reply => reply,
                };
                match reply {
                    RespValue::Error(line) if line.starts_with(b"OOM") => {
                        let prefix = request[..request.len().min(40)].escape_ascii();
                        let reply = String::from_utf8_lossy(&line);
                        counts.first_rejection.get_or_insert_with(|| format!("{prefix}: {reply}"));
                        counts.rejected += 1;
                    }
                    RespValue::Error(line) => {
                        panic!("{}\n{}", String::from_utf8_lossy(&line), self.process.log())
                    }
                    _ => counts.done += 1,
                }
            }
        }
        counts
    }

    fn keys(&mut self) -> u64 {
        match self.conn.call(&["DBSIZE"]) {
            RespValue::Integer(count) => count.try_into().expect("a count"),
            other => panic!("DBSIZE answers {other:?}"),
        }
    }

    /// Waits until the database is empty and its memory has been released.
    fn assert_empty(&mut self, case: &str) {
        wait_for(|| {
            // `used_memory` includes neither tombstones nor dead records.
            let parts = ["used_memory:", "log_live_bytes:", "log_dead_bytes:"];
            let used: u64 = parts.iter().map(|part| memory_field(&mut self.conn, part)).sum();
            let (keys, used) = (self.keys(), used.saturating_sub(self.fresh));
            if keys == 0 && used <= EMPTY_MAX {
                return Ok(());
            }
            Err(format!("{case}: {keys} keys and {used} bytes are left of what is gone"))
        });
    }
}

fn used_memory(conn: &mut RawClient) -> u64 {
    memory_field(conn, "used_memory:")
}

fn memory_field(conn: &mut RawClient, prefix: &str) -> u64 {
    let RespValue::Bulk(text) = conn.call(&["INFO", "memory"]) else { panic!("INFO is text") };
    let text = String::from_utf8(text).expect("text");
    let line = text.lines().find_map(|line| line.strip_prefix(prefix));
    line.and_then(|line| line.parse().ok()).expect("a number")
}

fn key(number: usize) -> Vec<u8> {
    let key = format!("key:{number:08}").into_bytes();
    assert_eq!(key.len(), KEY_BYTES);
    key
}

/// Like [`rounds`], for the factors of a case. They multiply, so each grows at most fourfold.
fn scaled(usual: usize, long: usize) -> usize {
    rounds(usual, long).min(4 * long)
}

/// The parameters of a randomized test, derived from its seed.
#[derive(Debug)]
struct CacheCase {
    limit_mib: usize,
    policy: &'static str,
    shards: usize,
    /// The range of value sizes.
    sizes: (usize, usize),
}

impl CacheCase {
    fn new(rng: &mut Rng) -> Self {
        let policies = ["allkeys-lru", "allkeys-lfu", "allkeys-random"];
        let sizes = [(1, 30), (100, 101), (8, 2_000), (1_000, 1_001), (10, 30_000)];
        Self {
            limit_mib: [8, 12, 16, 20][rng.usize(0..4)] * scaled(1, 1),
            policy: policies[rng.usize(0..policies.len())],
            shards: rng.usize(1..3),
            sizes: sizes[rng.usize(0..sizes.len())],
        }
    }

    fn start(&self, policy: &str) -> CacheServer {
        let (limit, shards) = (format!("{}mb", self.limit_mib), self.shards.to_string());
        CacheServer::new(&[
            "--maxmemory",
            &limit,
            "--maxmemory-policy",
            policy,
            "--shards",
            &shards,
        ])
    }

    /// The number of keys that would take `times` times the limit.
    fn keys(&self, times: f64) -> usize {
        let mean = usize::midpoint(self.sizes.0, self.sizes.1) + KEY_BYTES;
        (times * (self.limit_mib << 20) as f64 / mean as f64) as usize
    }

    fn value(&self, rng: &mut Rng) -> Vec<u8> {
        vec![b'v'; rng.usize(self.sizes.0..self.sizes.1)]
    }
}

#[test]
#[ignore = "slow"]
fn a_cache_holds_as_many_keys_after_any_round_and_refuses_none() {
    // Each round writes more new keys than fit, and a mixed workload follows. Nothing is rejected,
    // and a flush releases all memory.
    for seed in seeds(0..3).take(rounds(1, 3)) {
        let mut rng = Rng::with_seed(seed);
        let case = CacheCase::new(&mut rng);
        let name = format!("seed {seed}, {case:?}");
        let mut cache = case.start(case.policy);
        let (count, mut first) = (case.keys(1.5), 0);
        for round in 0..scaled(2, 3) {
            let numbers = round * count..(round + 1) * count;
            let counts = cache
                .send(numbers.map(|number| encode(&[b"SET", &key(number), &case.value(&mut rng)])));
            assert_eq!(counts.rejected, 0, "{name}, round {round}");
            let held = cache.keys();
            if round == 0 {
                first = held;
            }
            assert!(
                held as f64 >= first as f64 * HELD_MIN,
                "{name}: {held} keys after round {round}, {first} at first"
            );
        }
        let mix = (0..count).map(|_| {
            let key = key(rng.usize(0..count));
            match rng.u8(0..8) {
                0..4 => encode(&[b"SET", &key, &case.value(&mut rng)]),
                4 | 5 => encode(&[b"SET", &key, &case.value(&mut rng), b"PX", b"300"]),
                6 => encode(&[b"DEL", &key]),
                _ => encode(&[b"APPEND", &key, b"more"]),
            }
        });
        let requests: Vec<Vec<u8>> = mix.collect();
        assert_eq!(cache.send(requests.into_iter()).rejected, 0, "{name}, mix");
        cache.send(std::iter::once(encode(&[b"FLUSHALL"])));
        cache.assert_empty(&name);
    }
}

const SET_BY_SCRIPT: &[u8] = b"return redis.call('SET', KEYS[1], ARGV[1])";

#[test]
#[ignore = "slow"]
fn a_full_pool_is_no_reason_to_refuse() {
    // The pool fills long before memory does. Every write succeeds: single and cross-shard
    // commands, transactions, scripts, and values larger than an extent.
    let limits = ["--pool-size-max", "16mb", "--maxmemory", "50mb"];
    for shards in ["2", "1"].into_iter().take(rounds(1, 2)) {
        let cases = [
            ("allkeys-lru", 1_000),
            ("allkeys-random", 20_000),
            ("allkeys-lru", 60_000),
            ("allkeys-lru", 200_000),
        ];
        for (policy, bytes) in cases {
            let arguments = ["--maxmemory-policy", policy, "--shards", shards];
            let mut cache = CacheServer::new(&[&limits[..], &arguments].concat());
            let value = vec![b'v'; bytes];
            let requests = (0..40_000_000 / bytes).flat_map(|number| {
                let (name, set) = (key(number), encode(&[b"SET", &key(number), &value]));
                match number % if bytes > 50_000 { 10 } else { 50 } {
                    0 => vec![encode(&[b"MSET", &name, &value, &key(number + 1), &value])],
                    1 => vec![encode(&[b"MULTI"]), set, encode(&[b"EXEC"])],
                    2 => vec![encode(&[b"EVAL", SET_BY_SCRIPT, b"1", &name, &value])],
                    3 if bytes < 100_000 => vec![encode(&[b"HSET", &name, b"f", &value])],
                    4 if bytes < 100_000 => vec![encode(&[b"RPUSH", &name, &value, &value])],
                    5 if bytes < 100_000 => vec![encode(&[b"XADD", &name, b"*", b"f", &value])],
                    _ => vec![set],
                }
            });
            let case = format!("{bytes} bytes, {policy}, {shards} shards");
            let counts = cache.send(requests);
            assert_eq!(counts.rejected, 0, "{case}: {counts:?}");
            assert!(cache.keys() * bytes as u64 > 2_000_000, "{case}: {} keys", cache.keys());
        }
    }
}

#[test]
fn values_of_many_extents_fit_a_full_pool() {
    // Its free extents are scattered. The commands that copy a value do not know its size when they
    // lock their keys.
    let limit = ["--pool-size-max", "24mb", "--maxmemory-policy", "allkeys-lru", "--shards", "2"];
    let (mut cache, small, large) =
        (CacheServer::new(&limit), [b'v'; 10_000], vec![b'v'; 2_000_000]);
    cache.send((0..2_800).map(|number| encode(&[b"SET", &key(number), &small])));
    for round in 0..6 {
        let (source, copy) = (format!("source{round}"), format!("copy{round}"));
        let sets = (0..300).map(|nth| encode(&[b"SET", &key(10_000 * round + nth), &small]));
        let set = encode(&[b"SET", source.as_bytes(), &large]);
        let name = [&b"COPY"[..], b"BITOP"][round % 2];
        let store = match name {
            b"COPY" => encode(&[name, source.as_bytes(), copy.as_bytes()]),
            _ => encode(&[name, b"NOT", copy.as_bytes(), source.as_bytes()]),
        };
        let counts = cache.send(sets.chain([set, store]));
        assert_eq!(counts.rejected, 0, "round {round}: {counts:?}");
    }
}

#[test]
fn a_cache_fills_up_again_after_a_flush() {
    // The flush is a transaction, and nothing after it can be compacted until it is stable.
    let limit = ["--maxmemory", "5mb", "--maxmemory-policy", "allkeys-lru", "--shards", "3"];
    let (mut cache, value) = (CacheServer::new(&limit), [b'v'; 1_000]);
    for round in 0..3 {
        let sets = (0..10_000).map(|number| encode(&[b"SET", &key(number), &value]));
        let counts = cache.send(std::iter::once(encode(&[b"FLUSHALL"])).chain(sets));
        assert_eq!(counts.rejected, 0, "round {round}: {counts:?}");
        assert!(cache.keys() > 2_500, "round {round}: {} keys", cache.keys());
    }
}

#[test]
fn scripts_that_lock_all_keys_evict_before_they_begin() {
    // They run back to back, so that all keys are locked almost all the time.
    const SCRIPT: &[u8] = b"return redis.call('HSET', 'page:' .. ARGV[1], 'body', ARGV[2])";
    let limit = ["--maxmemory", "10mb", "--maxmemory-policy", "allkeys-lru", "--shards", "3"];
    let (mut cache, value) = (CacheServer::new(&limit), vec![b'v'; 100_000]);
    let scripts = (0..300).map(|number| encode(&[b"EVAL", SCRIPT, b"0", &key(number), &value]));
    let counts = cache.send(scripts);
    assert_eq!(counts.rejected, 0, "{counts:?}");
    // Writers stop waiting for a shard that is stalled, which then evicts later.
    wait_until("the limit is reached", || cache.keys() <= 110);
    assert!(cache.keys() >= 50, "{} keys", cache.keys());
}

#[test]
fn snapshots_succeed_during_overwrites_in_a_pool_that_is_a_third_full() {
    // Each key is overwritten several times while the snapshots are written.
    let mut cache = CacheServer::new(&["--pool-size-max", "32mb", "--shards", "2"]);
    let (value, mut rng) = ([b'v'; 4_000], Rng::with_seed(1));
    cache.send((0..2_500).map(|number| encode(&[b"SET", &key(number), &value])));
    let mut saver = RawClient::connect(cache.process.address());
    let mut save = move || {
        let started = Instant::now();
        let reply = saver.call(&["SAVE"]);
        let is_saved = reply == RespValue::Simple(b"OK".to_vec());
        // By design, a stalled snapshot fails once writers have waited this long for its space.
        assert!(is_saved || started.elapsed() >= Duration::from_secs(5), "{reply:?}");
        is_saved
    };
    std::thread::scope(|scope| {
        let saves = scope.spawn(move || (0..4).for_each(|_| wait_until("it saves", &mut save)));
        while !saves.is_finished() {
            let sets = (0..2_500).map(|_| encode(&[b"SET", &key(rng.usize(..2_500)), &value]));
            assert_eq!(cache.send(sets).rejected, 0);
        }
    });
}

#[test]
fn a_burst_of_overwrites_waits_for_the_space_that_it_frees() {
    // No key may be evicted, and the keys take less than half of the pool.
    let mut cache = CacheServer::new(&["--pool-size-max", "32mb", "--shards", "1"]);
    let (value, mut rng) = ([b'v'; 4000], Rng::with_seed(1));
    let counts =
        cache.send((0..30_000).map(|_| encode(&[b"SET", &key(rng.usize(..3500)), &value])));
    assert_eq!(counts.rejected, 0, "{counts:?}");
}

#[test]
fn a_lower_limit_evicts_no_more_keys_than_necessary() {
    // The limit drops to 60 % of the usage, on several shards. About that fraction of the keys
    // stays, including the recently used ones.
    for shards in ["4", "2"].into_iter().take(rounds(1, 2)) {
        let mut cache = CacheServer::new(&["--shards", shards]);
        cache.conn.call(&["CONFIG", "SET", "maxmemory-policy", "allkeys-lru"]);
        // Enough keys that the baseline memory hardly matters.
        let (count, value) = (40_000, [b'v'; 1_000]);
        cache.send((0..count).map(|number| encode(&[b"SET", &key(number), &value])));
        // The other keys must be idle for at least this long.
        std::thread::sleep(Duration::from_millis(2_100));
        let hot = count / 4;
        cache.send((0..hot).map(|number| encode(&[b"GET", &key(number)])));
        let limit = (used_memory(&mut cache.conn) as f64 * 0.6) as u64;
        cache.conn.call(&["CONFIG", "SET", "maxmemory", &limit.to_string()]);
        wait_until("the limit is reached", || {
            assert_eq!(cache.conn.call(&["SET", "new", "1"]), RespValue::Simple(b"OK".to_vec()));
            used_memory(&mut cache.conn) <= limit
        });
        // Time for needless evictions to show.
        std::thread::sleep(Duration::from_millis(500));
        let case = format!("{shards} shards");
        let kept = cache.keys() as f64 / count as f64;
        assert!((0.5..0.65).contains(&kept), "{case}: {kept} of the keys are left");
        let names: Vec<Vec<u8>> = (0..hot).map(key).collect();
        let args: Vec<&[u8]> =
            std::iter::once(&b"EXISTS"[..]).chain(names.iter().map(|name| &name[..])).collect();
        let RespValue::Integer(hot_kept) = cache.conn.command(&args) else { panic!("a count") };
        assert!(
            hot_kept as f64 > 0.9 * hot as f64,
            "{case}: {hot_kept} of {hot} hot keys are left"
        );
    }
}

#[test]
fn expired_sessions_free_their_space() {
    // Half the capacity is live at a time, without eviction. No write is rejected, however many
    // came before.
    for seed in seeds(0..1).take(rounds(1, 1)) {
        let mut rng = Rng::with_seed(seed);
        let case = CacheCase { limit_mib: 16, ..CacheCase::new(&mut rng) };
        let name = format!("seed {seed}, {case:?}");
        let mut cache = case.start("noeviction");
        let live = (case.limit_mib << 19)
            / (usize::midpoint(case.sizes.0, case.sizes.1) + KEY_BYTES + OVERHEAD);
        for round in 0..scaled(3, 8) {
            let numbers = round * live..(round + 1) * live;
            let set =
                |number| encode(&[b"SET", &key(number), &case.value(&mut rng), b"PX", b"200"]);
            assert_eq!(cache.send(numbers.map(set)).rejected, 0, "{name}, round {round}");
            cache.assert_empty(&format!("{name}, round {round}"));
        }
    }
}

#[test]
fn deleted_keys_free_their_space() {
    // Fills until a write is rejected, then deletes every key, which must never be rejected. The
    // next round has the same capacity.
    for seed in seeds(0..1).take(rounds(1, 1)) {
        let mut rng = Rng::with_seed(seed);
        let case = CacheCase { limit_mib: 16, ..CacheCase::new(&mut rng) };
        let name = format!("seed {seed}, {case:?}");
        let mut cache = case.start("noeviction");
        let (count, mut first) = (case.keys(1.1), 0);
        for round in 0..scaled(2, 5) {
            let numbers = round * count..(round + 1) * count;
            let counts = cache.send(
                numbers
                    .clone()
                    .map(|number| encode(&[b"SET", &key(number), &case.value(&mut rng)])),
            );
            assert!(counts.rejected > 0, "{name}, round {round}: the keys exceed the limit");
            if round == 0 {
                first = counts.done;
            }
            let held = counts.done;
            assert!(
                held as f64 >= first as f64 * HELD_MIN,
                "{name}: {held} keys in round {round}, {first} at first"
            );
            let counts = cache.send(numbers.map(|number| encode(&[b"DEL", &key(number)])));
            assert_eq!(counts.rejected, 0, "{name}, round {round}: DEL");
            cache.assert_empty(&format!("{name}, round {round}"));
        }
    }
}

#[test]
fn a_full_server_refuses_libraries_and_subscriptions() {
    // They take memory too. Leaving a channel is still possible.
    let server = ServerProcess::eagledb(&["--shards", "2", "--pool", "none"]);
    let mut conn = RawClient::connect(server.address());
    conn.call(&["SET", "key", &"v".repeat(100_000)]);
    conn.call(&["CONFIG", "SET", "maxmemory", "1"]);
    let is_refused = |reply| matches!(reply, RespValue::Error(line) if line.starts_with(b"OOM"));
    wait_until("it is full", || is_refused(conn.call(&["SET", "more", "1"])));
    let library = "#!lua name=one\nredis.register_function('one', function() return 1 end)";
    assert!(is_refused(conn.call(&["FUNCTION", "LOAD", library])));
    for name in ["SUBSCRIBE", "PSUBSCRIBE", "SSUBSCRIBE"] {
        assert!(is_refused(conn.call(&[name, "channel"])), "{name}");
    }
    assert!(!is_refused(conn.call(&["UNSUBSCRIBE", "channel"])));
}

#[test]
fn idle_times_and_counts_survive_a_restart_a_snapshot_and_a_full_sync() {
    // Without a pool, the server starts from its snapshot. The replica has other shards.
    let metrics = [("allkeys-lru", "IDLETIME", 7000..9000), ("volatile-lfu", "FREQ", 77..78)];
    for (policy, option, expected) in metrics {
        for pool in [&[][..], &["--pool", "none"]] {
            let common = [pool, &["--maxmemory-policy", policy, "--lfu-decay-time", "0"]].concat();
            let arguments = [&common[..], &["--shards", "2"]].concat();
            let CacheServer { mut process, mut conn, .. } = CacheServer::new(&arguments);
            conn.call(&["HSET", "hash", "field", "value"]);
            let RespValue::Bulk(payload) = conn.call(&["DUMP", "hash"]) else { panic!("no dump") };
            let score = i64::midpoint(expected.start, expected.end).to_string();
            let (option, score) = (option.as_bytes(), score.as_bytes());
            for number in 0..10 {
                conn.command(&[b"RESTORE", &key(number), b"9000000", &payload, option, score]);
            }
            conn.send(&[b"SHUTDOWN", b"SAVE"]);
            wait_until("it exits", || process.wait(Duration::from_secs(1)).is_some());
            let primary =
                ServerProcess::start_in(&eagledb_path(), &process.dir_handle(), &arguments);
            let port = primary.port().to_string();
            let link = ["--shards", "3", "--replicaof", "127.0.0.1", &port];
            let replica = ServerProcess::eagledb(&[&common[..], &link].concat());
            for server in [&primary, &replica] {
                let mut conn = RawClient::connect(server.address());
                wait_until("it has the keys", || conn.call(&["DBSIZE"]) == RespValue::Integer(11));
                for number in 0..10 {
                    let reply = conn.command(&[b"OBJECT", option, &key(number)]);
                    let is_kept = matches!(reply, RespValue::Integer(it) if expected.contains(&it));
                    assert!(is_kept, "{common:?}: {reply:?}");
                }
            }
        }
    }
}

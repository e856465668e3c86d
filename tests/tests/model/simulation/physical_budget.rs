//! Tests the physical budget with a simulated cgroup.

use std::sync::atomic::Ordering::Relaxed;

use eagle_resp::RespValue;
use eagle_tests::{
    first_seeds,
    sim::{SimNode, SimParams},
};

use super::{background::run_pipeline, params, request};

const LIMIT: u64 = 12 << 20;
const VALUE_BYTES: usize = 8000;

/// The seeds alternate between pools and none, and between one core and three.
fn node_in_cgroup(seed: u64) -> SimNode {
    let (is_durable, cores) = (seed & 1 == 0, if seed & 2 == 0 { 3 } else { 1 });
    let sim = SimNode::new(SimParams { cores, is_durable, delay_max: 2, ..params(seed) });
    sim.cores[0].shared().physical_memory.cgroup_limit.store(LIMIT, Relaxed);
    sim
}

/// The memory of all shards, with their dead space.
pub(super) fn footprint_bytes(sim: &SimNode) -> u64 {
    sim.cores.iter().map(|core| core.shard().footprint()).map(|it| it.live + it.surplus).sum()
}

fn is_refusal(reply: &RespValue) -> bool {
    matches!(reply, RespValue::Error(line) if String::from_utf8_lossy(line).contains("cgroup"))
}

#[test]
#[ignore = "slow"]
fn dead_space_stays_within_the_cgroup() {
    // The data takes about two thirds, and buffers a sixth. Nothing is refused or evicted.
    for seed in first_seeds(4, 0..16) {
        let (mut sim, keys) = (node_in_cgroup(seed), 900);
        sim.cores[0].shared().physical_memory.overhead.store(LIMIT / 6, Relaxed);
        let client = sim.connect(0);
        request(&mut sim, client, &["CONFIG", "SET", "maxmemory-policy", "allkeys-lru"]);
        for nth in 0..3 * keys {
            let key = if nth < keys { nth } else { sim.rng.i64(0..keys) }.to_string();
            let value = "v".repeat(VALUE_BYTES - sim.rng.usize(..500));
            let reply = request(&mut sim, client, &["SET", &key, &value]);
            assert_eq!(reply, RespValue::Simple(b"OK".to_vec()), "seed {seed}");
            let used = footprint_bytes(&sim);
            assert!(used + LIMIT / 6 < LIMIT, "seed {seed}: {used} bytes after {nth} writes");
        }
        assert_eq!(request(&mut sim, client, &["DBSIZE"]), RespValue::Integer(keys));
    }
}

#[test]
fn a_stalled_stream_gets_the_long_wait_near_the_cgroup() {
    // Each timeout doubles the queue, so the soft limit's waits would soon fill the cgroup.
    let mut sim = node_in_cgroup(2);
    let (client, value) = (sim.connect(0), "v".repeat(VALUE_BYTES));
    let memory = &sim.cores[0].shared().physical_memory;
    memory.overhead.store(LIMIT / 4 * 3, Relaxed);
    memory.unwritten_stream.store(LIMIT / 3, Relaxed);
    let started_us = sim.now().mono_us;
    (0..40).for_each(|key| _ = request(&mut sim, client, &["SET", &key.to_string(), &value]));
    let waited_us = sim.now().mono_us - started_us;
    assert!((5_000_000..8_000_000).contains(&waited_us), "{waited_us} us");
}

#[test]
#[ignore = "slow"]
fn a_primary_refuses_data_that_would_fill_the_cgroup() {
    // So do commands on several shards and scripts. The directive and deletes end that.
    for seed in first_seeds(2, 0..16) {
        let (mut sim, value) = (node_in_cgroup(seed), "v".repeat(VALUE_BYTES));
        let client = sim.connect(0);
        let mut call = |args: &[&str]| request(&mut sim, client, args);
        let stored =
            (0..2000).take_while(|key| !is_refusal(&call(&["SET", &key.to_string(), &value])));
        let percent = (stored.count() * VALUE_BYTES * 100) as u64 / LIMIT;
        assert!((70..90).contains(&percent), "seed {seed}: {percent} %");
        call(&["CONFIG", "SET", "cgroup-oom-guard", "no"]);
        assert!((0..60).all(|key| !is_refusal(&call(&["SET", &format!("more{key}"), &value]))));
        call(&["CONFIG", "SET", "cgroup-oom-guard", "yes"]);
        let writes: [&[&str]; 3] = [
            &["INCR", "a"],
            &["MSET", "a", "1", "b", "1", "c", "1"],
            &["EVAL", "return redis.call('SET', KEYS[1], 1)", "1", "b"],
        ];
        assert_eq!(writes.map(|args| is_refusal(&call(args))), [true; 3], "seed {seed}");
        assert_eq!(call(&["EXISTS", "a", "b", "c"]), RespValue::Integer(0));
        assert!((0..300).all(|key| call(&["DEL", &key.to_string()]) == RespValue::Integer(1)));
        assert_eq!(writes.map(|args| is_refusal(&call(args))), [false; 3], "seed {seed}");
    }
}

#[test]
fn only_a_cache_makes_room_for_the_overhead() {
    // The data takes 96 % of `maxmemory`, and the overhead nearly all the rest of the cgroup.
    for (policy, percents) in [("allkeys-lru", 85..89), ("volatile-lru", 95..99)] {
        let (mut sim, value, maxmemory) =
            (node_in_cgroup(3), "v".repeat(VALUE_BYTES), LIMIT / 5 * 4);
        sim.cores[0].shared().physical_memory.overhead.store(LIMIT / 6, Relaxed);
        let client = sim.connect(0);
        let limit = format!("CONFIG SET maxmemory {maxmemory} maxmemory-policy {policy}");
        run_pipeline(&mut sim, client, &[limit]);
        (0..1200).for_each(|key| run_pipeline(&mut sim, client, &[format!("SET {key} {value}")]));
        sim.run_until(100, |_| false);
        let percent = sim.cores[0].shard().memory_bytes() * 100 / maxmemory;
        assert!(percents.contains(&percent), "{policy}: {percent} %");
    }
}

//! Tests scripts at a full pool, and requests that are larger than `maxmemory`, on each path.

use eagle_node::config::EvictionPolicy;

use super::*;

/// The size of all pools together.
const POOL_BYTES: usize = 8 << 20;

fn small_pools() -> impl Iterator<Item = (ExecutionPath, SimNode)> {
    nodes_by_path(params(1), Config { pool_size_max: POOL_BYTES as u64, ..Config::default() })
}

fn is_oom(reply: &RespValue) -> bool {
    let RespValue::Error(line) = reply else { return false };
    assert!(String::from_utf8_lossy(line).contains("OOM "), "{}", line.escape_ascii());
    true
}

#[test]
fn a_script_waits_for_the_space_of_overwritten_values() {
    // It writes three times the pool's size, and much more than its arguments.
    let script = "return redis.call('SET', KEYS[1], string.rep(ARGV[1], 400))";
    for (path, mut sim) in small_pools() {
        let (at, [_, key, _], piece) = (sim.connect(0), keys_by_core(&sim, "k"), "x".repeat(1000));
        for _ in 0..3 * POOL_BYTES / 400_000 {
            let reply = pipeline(&mut sim, at, &[&["EVAL", script, "1", &key, &piece]]);
            assert!(!is_oom(&reply), "{path:?}");
        }
    }
}

#[test]
#[ignore = "slow"]
fn a_full_pool_refuses_a_script_as_a_whole() {
    // Its first write grows the data, or deletes and so admits it as at `maxmemory`.
    for (first, counter_core, expected) in
        [("RPUSH', KEYS[1], 1", 2, 50..100), ("LPOP', KEYS[1]", 1, 150..151)]
    {
        let second = "redis.call('SET', KEYS[2], string.rep(ARGV[1], 90))";
        let (script, piece) = (format!("redis.call('{first}) {second}"), "x".repeat(1000));
        for (path, mut sim) in small_pools() {
            let clients = [0, 1].map(|core| sim.connect(core));
            let (at, tags) = (clients[0], keys_by_core(&sim, "k"));
            let list = &tags[counter_core];
            pipeline(&mut sim, at, &[&[&["RPUSH", list][..], &["1"; 200]].concat()]);
            let keys: Vec<_> = (0..150).map(|number| format!("{{{}}}{number}", tags[1])).collect();
            let run = |sim: &mut SimNode, number: usize| {
                let eval = ["EVAL", &script, "2", list, &keys[number], &piece];
                !is_oom(&pipeline(sim, clients[number % 2], &[&eval]))
            };
            let done = (0..keys.len()).filter(|number| run(&mut sim, *number)).count();
            assert!(expected.contains(&done), "{path:?}: {done} scripts have run");
            let RespValue::Integer(len) = sim.request(at, &["LLEN", list]) else {
                panic!("no length")
            };
            assert_eq!(len.abs_diff(200), done as u64, "{path:?}: {first}");
            for key in &keys {
                assert!(!is_oom(&pipeline(&mut sim, at, &[&["DEL", key]])), "{path:?}");
            }
            assert!(run(&mut sim, 0), "{path:?}: there is space again");
        }
    }
}

#[test]
fn a_script_that_has_begun_exceeds_the_limit() {
    // It writes half as much again. The next one is refused.
    let script = "for _ = 1, 1600 do redis.call('RPUSH', KEYS[1], string.rep('x', 8000)) end";
    for (path, mut sim) in small_pools() {
        let (at, [_, key, _]) = (sim.connect(0), keys_by_core(&sim, "k"));
        for is_refused in [false, true] {
            assert_eq!(
                is_oom(&sim.request(at, &["EVAL", script, "1", &key])),
                is_refused,
                "{path:?}"
            );
            assert_eq!(sim.request(at, &["LLEN", &key]), RespValue::Integer(1600));
        }
        assert_eq!(sim.request(at, &["DEL", &key]), RespValue::Integer(1));
    }
}

#[test]
fn a_request_larger_than_maxmemory_evicts_nothing() {
    // It is refused as a whole, on the client's shard and on another.
    let maxmemory_policy = EvictionPolicy::AllKeysLru;
    let config = Config { maxmemory: 2 << 20, maxmemory_policy, ..Config::default() };
    let (value, script) = ("x".repeat(3 << 20), "return redis.call('SET', KEYS[1], ARGV[1])");
    for (path, mut sim) in nodes_by_path(params(1), config) {
        let (at, [a, b, c]) = (sim.connect(0), keys_by_core(&sim, "k"));
        sim.request(at, &["MSET", &a, "1", &b, "1", &c, "1"]);
        let part = &value[..1 << 20];
        let cases: [&[&[&str]]; 6] = [
            &[&["SET", &a, &value]],
            &[&["MSET", &a, part, &b, part, &c, part]],
            &[&["APPEND", &b, &value]],
            &[&["MSET", &a, "2", &b, &value]],
            &[&["MULTI"], &["INCR", &c], &["SET", &b, &value], &["EXEC"]],
            &[&["EVAL", script, "1", &b, &value]],
        ];
        for requests in cases {
            assert!(is_oom(&pipeline(&mut sim, at, requests)), "{path:?}: {}", requests[0][0]);
        }
        sim.run_until(500, |_| false);
        assert_eq!(sim.request(at, &["MGET", &a, &b, &c]), RespValue::Array(vec![bulk("1"); 3]));
    }
}

//! Tests direct transactions of clients whose replies promise a sync (`sync always`).
//!
//! All keys are counters that only grow. So a reply that shows a value promises at least that value
//! after a power loss. Each counter has a copy on another shard, which must never be ahead of it.

use std::collections::{HashMap, VecDeque};

use eagle_node::{
    config::{Config, SyncMode},
    engine::durability::StorageOpKind,
};
use eagle_resp::RespValue;
use eagle_tests::{
    seeds,
    sim::{SimNode, SimParams},
};
use fastrand::Rng;

use super::{ConnHandle, PAUSE, direct_count, holding, keys_by_core, params, received, send};

const INCREMENT_BOTH: &str = "return {redis.call('INCR', KEYS[1]), redis.call('INCR', KEYS[2])}";
const READ_AND_INCREMENT: &str = "return {redis.call('GET', ARGV[1]), redis.call('INCR', ARGV[2])}";
const READ_BOTH: &str = "return {redis.call('GET', KEYS[1]), redis.call('GET', KEYS[2])}";

fn always() -> Config {
    Config { sync: Some(SyncMode::Always), ..Config::default() }
}

/// A client, and the keys whose values each of its next replies shows.
struct CounterClient {
    at: ConnHandle,
    waits_for_syncs: bool,
    pending: VecDeque<Vec<String>>,
}

impl CounterClient {
    fn send_random(&mut self, sim: &mut SimNode, counters: &[(String, String)], rng: &mut Rng) {
        let [(a, copy), (b, _)] = [(); 2].map(|()| &counters[rng.usize(..counters.len())]);
        let pause = if rng.u8(..8) == 0 { PAUSE } else { "" };
        let copy_script = format!(
            "local value = redis.call('GET', KEYS[1]) or '0' {pause} \
             redis.call('SET', KEYS[2], value) return {{value, value}}"
        );
        let (requests, shown): (&[&[&str]], &[&String]) = match rng.u8(..10) {
            0 => (&[&["INCR", a]], &[a]),
            1 => (&[&["GET", a]], &[a]),
            2 => (&[&["MGET", a, b, copy]], &[a, b, copy]),
            3 => (&[&["MULTI"], &["INCR", a], &["INCR", b], &["EXEC"]], &[a, b]),
            4 => (&[&["MULTI"], &["INCR", a], &["EXEC"]], &[a]),
            5 => (&[&["EVAL", INCREMENT_BOTH, "2", a, b]], &[a, b]),
            6 => (&[&["EVAL", READ_AND_INCREMENT, "0", a, b]], &[a, b]),
            7 | 8 if self.waits_for_syncs => (&[&["EVAL", &copy_script, "2", a, copy]], &[a, copy]),
            _ => (&[&["EVAL_RO", READ_BOTH, "2", a, b]], &[a, b]),
        };
        send(sim, self.at, requests);
        self.pending.extend(requests[1..].iter().map(|_| Vec::new()));
        self.pending.push_back(shown.iter().map(|key| (*key).clone()).collect());
    }

    /// Adds what the received replies promise.
    fn take_replies(&mut self, sim: &mut SimNode, promised: &mut HashMap<String, i64>) {
        let (received, mut done) = (&sim.connection(self.at).received, 0);
        while let Some((reply, len)) = RespValue::parse(&received[done..]).expect("well-formed") {
            done += len;
            let keys = self.pending.pop_front().expect("a request was sent");
            let values = if let RespValue::Array(values) = reply { values } else { vec![reply] };
            for (key, value) in keys.into_iter().zip(&values).filter(|_| self.waits_for_syncs) {
                let least = promised.entry(key).or_default();
                *least = number(value).max(*least);
            }
        }
        let rest = received[done..].to_vec();
        sim.set_received(self.at, rest);
    }
}

fn number(value: &RespValue) -> i64 {
    match value {
        RespValue::Integer(number) => *number,
        RespValue::Bulk(text) => String::from_utf8_lossy(text).parse().expect("a number"),
        RespValue::Null => 0,
        other => panic!("{other:?} is no number"),
    }
}

/// Checks what a power loss would leave now.
fn check_power_loss(
    sim: &SimNode,
    counters: &[(String, String)],
    promised: &HashMap<String, i64>,
    rng: &mut Rng,
) {
    let images = (0..sim.cores.len()).map(|core| sim.power_loss_image(core, rng)).collect();
    let mut node = SimNode::open(sim.params.clone(), Config::default(), images);
    assert!(
        node.run_until(100_000, |node| node.cores.iter().all(|core| !core.engine.is_recovering()))
    );
    let (at, case) =
        (node.connect(0), format!("EAGLE_SEED={}, turn {}", sim.params.seed, sim.turn));
    for (counter, copy) in counters {
        let values = [counter, copy].map(|key| number(&node.request(at, &["GET", key])));
        for (key, value) in [counter, copy].into_iter().zip(values) {
            let least = promised.get(key).copied().unwrap_or_default();
            assert!(value >= least, "{case}: {key} is {value}, but a reply has shown {least}");
        }
        assert!(values[0] >= values[1], "{case}: {copy} is ahead of {counter}: {values:?}");
    }
}

#[test]
fn no_power_loss_takes_what_a_synced_reply_has_shown() {
    // Pipelines of clients in both modes, on nodes in every mode, while one shard at a time cannot
    // sync.
    for seed in seeds(0..12) {
        let mut rng = Rng::with_seed(seed);
        let sync = [SyncMode::Always, SyncMode::EverySec, SyncMode::No][seed as usize % 3];
        let params = SimParams { credit: if rng.bool() { 1 } else { 8 }, ..params(seed) };
        let config = Config { sync: Some(sync), ..Config::default() };
        let mut sim = holding(SimNode::with_stages(params, config));
        let mut counters = Vec::new();
        for prefix in ["x", "y", "z"] {
            let mut copies = keys_by_core(&sim, &format!("copy:{prefix}"));
            copies.rotate_left(1);
            counters.extend(keys_by_core(&sim, prefix).into_iter().zip(copies));
        }
        let mut clients: Vec<CounterClient> = (0..6)
            .map(|nth| {
                let (at, waits_for_syncs) = (sim.connect(nth % 3), nth < 4 || seed % 2 == 0);
                let mode = if waits_for_syncs { "always" } else { "no" };
                sim.request(at, &["CLIENT", "DURABILITY", mode]);
                sim.clear_received(at);
                CounterClient { at, waits_for_syncs, pending: VecDeque::new() }
            })
            .collect();
        let mut promised = HashMap::new();
        for _ in 0..15 {
            let stalled = rng.usize(..3);
            for turn in 0..300 {
                sim.syncs_stalled[stalled] = turn >= 150;
                for client in &mut clients {
                    client.take_replies(&mut sim, &mut promised);
                    if client.pending.is_empty() && rng.u8(..60) == 0 {
                        for _ in 0..rng.usize(1..4) {
                            client.send_random(&mut sim, &counters, &mut rng);
                        }
                    }
                }
                sim.step();
            }
            check_power_loss(&sim, &counters, &promised, &mut rng);
            sim.syncs_stalled[stalled] = false;
        }
        sim.run_until(3_000, |_| false);
        for client in &mut clients {
            client.take_replies(&mut sim, &mut promised);
            assert!(client.pending.is_empty(), "EAGLE_SEED={seed}: each request gets its reply");
        }
        assert!(direct_count(&sim) > 20, "EAGLE_SEED={seed}: transactions are direct");
    }
}

#[test]
fn a_synced_read_waits_for_all_parts_of_a_transaction_with_locks() {
    // Its writer has not waited for a sync. A rollback would also take the later write.
    for reads_later_write in [false, true] {
        let config = Config { lends_cores: false, ..Config::default() };
        let mut sim = SimNode::with_stages(params(1), config);
        let ([_, b, c], [_, _, later]) = (keys_by_core(&sim, "k"), keys_by_core(&sim, "later"));
        let [writer, reader] = [0, 2].map(|core| sim.connect(core));
        sim.request(reader, &["CLIENT", "DURABILITY", "always"]);
        sim.syncs_stalled[1] = true;
        sim.request(writer, &["MSET", &b, "1", &c, "1"]);
        sim.request(writer, &["SET", &later, "1"]);
        // This makes the reader's shard sync.
        send(&mut sim, writer, &[&["WAITAOF", "1", "0", "0"]]);
        sim.run_until(500, |_| false);
        sim.clear_received(reader);
        send(&mut sim, reader, &[&["GET", if reads_later_write { &later } else { &c }]]);
        sim.run_until(1_000, |_| false);
        assert_eq!((received(&sim, reader).as_str(), direct_count(&sim)), ("", 0));
        sim.syncs_stalled[1] = false;
        assert!(sim.run_until(2_000, |sim| received(sim, reader) == "$1\r\n1\r\n"));
    }
}

#[test]
fn transactions_on_the_same_keys_share_their_syncs() {
    // With locks, each would wait for the sync of the one before it.
    let mut sim = holding(SimNode::with_stages(params(1), always()));
    let [_, b, c] = keys_by_core(&sim, "k");
    let clients: Vec<ConnHandle> = (0..20).map(|_| sim.connect(0)).collect();
    sim.run_until(200, |_| false);
    let syncs_before = sim.syncs[2];
    sim.syncs_stalled[2] = true;
    for at in &clients {
        send(&mut sim, *at, &[&["EVAL", INCREMENT_BOTH, "2", &b, &c]]);
    }
    sim.run_until(2_000, |_| false);
    assert_eq!(direct_count(&sim), 20);
    assert!(clients.iter().all(|at| received(&sim, *at).is_empty()));
    sim.syncs_stalled[2] = false;
    assert!(sim.run_until(2_000, |sim| clients.iter().all(|at| !received(sim, *at).is_empty())));
    assert!(sim.syncs[2] - syncs_before <= 3, "{} syncs", sim.syncs[2] - syncs_before);
}

#[test]
fn a_failed_sync_ends_the_waits_of_other_cores() {
    // The client's core has written a part that the next start may roll back, so it stops writing.
    // A later write to the third shard would be rolled back with it, and is refused too.
    let mut sim = holding(SimNode::with_stages(params(1), always()));
    let ([a, b, c], [_, _, other]) = (keys_by_core(&sim, "k"), keys_by_core(&sim, "other"));
    let [writer, later, third] = [0, 0, 0].map(|core| sim.connect(core));
    sim.run_until(200, |_| false);
    sim.syncs_stalled[1] = true;
    send(&mut sim, writer, &[&["MSET", &a, "1", &b, "1"]]);
    sim.run_until(500, |_| false);
    assert!(sim.fail_io(1, StorageOpKind::Sync, 5));
    assert!(sim.run_until(500, |sim| sim.connection(writer).closed));
    assert_eq!(received(&sim, writer), "");
    let reply = sim.request(later, &["SET", &a, "2"]);
    assert!(matches!(&reply, RespValue::Error(line) if line.starts_with(b"MISCONF")), "{reply:?}");
    let both: &[&[&str]] = &[&["MULTI"], &["INCR", &c], &["INCR", &other], &["EXEC"]];
    send(&mut sim, third, both);
    assert!(sim.run_until(500, |sim| received(sim, third).contains("MISCONF")));
    assert!(!received(&sim, third).contains(":1"));
}

//! Tests direct transactions in the simulator: scripts, `EXEC` and multi-shard commands that hold
//! cores instead of locking keys. The other simulations hold cores with half of their seeds.

mod hot_keys;
mod limits;
mod multi_key;
mod order;
mod pipelines;
mod shipping;
mod synced;
mod tracking;

use eagle_node::{config::Config, core::moves::steering::report_load, origin::ConnId};
use eagle_resp::RespValue;
use eagle_tests::{
    raw_client::encode,
    seeds,
    sim::{ExecutionPath, SimNode, SimParams},
};

type ConnHandle = (usize, ConnId);

/// Computes for so long that it yields.
const PAUSE: &str = "for i = 1, 30000 do end";

fn params(seed: u64) -> SimParams {
    SimParams { seed, cores: 3, credit: 8, ring: 4, is_durable: true, delay_max: 3 }
}

fn holding(mut sim: SimNode) -> SimNode {
    sim.set_holding(true);
    sim
}

/// A node for each path that a transaction can take.
fn nodes_by_path(
    params: SimParams,
    config: Config,
) -> impl Iterator<Item = (ExecutionPath, SimNode)> {
    [ExecutionPath::Holds, ExecutionPath::Locks, ExecutionPath::Shipping].into_iter().map(
        move |path| {
            let mut sim = SimNode::with_stages(params.clone(), config.clone());
            sim.force_path(path);
            (path, sim)
        },
    )
}

/// Delivers requests in one piece, and returns the last reply.
fn pipeline(sim: &mut SimNode, at: ConnHandle, requests: &[&[&str]]) -> RespValue {
    let encoded =
        |args: &&[&str]| encode(&args.iter().map(|arg| arg.as_bytes()).collect::<Vec<_>>());
    sim.clear_received(at);
    sim.deliver_to_idle_node(at, &requests.iter().map(encoded).collect::<Vec<_>>().concat());
    let (mut end, mut last) = (0, RespValue::Null);
    for args in requests {
        let next =
            |sim: &SimNode| RespValue::parse(&sim.connection(at).received[end..]).expect("RESP");
        assert!(sim.run_until(20_000, |sim| next(sim).is_some()), "{} has no reply", args[0]);
        let (reply, len) = next(sim).expect("it has arrived");
        (last, end) = (reply, end + len);
    }
    last
}

/// A key with this prefix on each core.
fn keys_by_core(sim: &SimNode, prefix: &str) -> [String; 3] {
    [0, 1, 2].map(|core: usize| {
        let mut keys = (0..).map(|number: u32| format!("{prefix}{number}"));
        keys.find(|key| sim.cores[core].owns_key(key.as_bytes())).expect("each shard has keys")
    })
}

fn send(sim: &mut SimNode, at: ConnHandle, requests: &[&[&str]]) {
    for args in requests {
        sim.send(at, &encode(&args.iter().map(|word| word.as_bytes()).collect::<Vec<_>>()));
    }
}

/// Sends requests one at a time, and returns the last reply.
fn request_all(sim: &mut SimNode, at: ConnHandle, requests: &[&[&str]]) -> RespValue {
    requests.iter().map(|args| sim.request(at, args)).last().expect("there is a request")
}

fn direct_count(sim: &SimNode) -> u64 {
    sim.cores.iter().map(|core| core.stats().direct_transactions).sum()
}

fn bulk(text: &str) -> RespValue {
    RespValue::Bulk(text.into())
}

fn received(sim: &SimNode, at: ConnHandle) -> String {
    String::from_utf8_lossy(&sim.connection(at).received).into_owned()
}

#[test]
fn direct_transactions_send_no_requests() {
    // Each kind of transaction, with keys on other cores than the client's.
    let mut sim = holding(SimNode::with_stages(params(1), Config::default()));
    let (at, [a, b, c], [from, _, to]) =
        (sim.connect(0), keys_by_core(&sim, "k"), keys_by_core(&sim, "list"));
    let any_key = "return redis.call('MGET', ARGV[1], ARGV[2])";
    let both = |first, second| RespValue::Array(vec![first, second]);
    let cases: [(&[&[&str]], RespValue); 6] = [
        (&[&["MSETNX", &a, "1", &b, "2", &c, "3"]], RespValue::Integer(1)),
        (&[&["EVAL", "return redis.call('INCR', KEYS[1])", "1", &c]], RespValue::Integer(4)),
        (&[&["EVAL", any_key, "0", &c, &b]], both(bulk("4"), bulk("2"))),
        (
            &[&["MULTI"], &["RPUSH", &from, "x"], &["DEL", &a, &b], &["EXEC"]],
            both(RespValue::Integer(1), RespValue::Integer(2)),
        ),
        (&[&["LMOVE", &from, &to, "LEFT", "LEFT"]], bulk("x")),
        (&[&["EXISTS", &from, &to, &a, &c]], RespValue::Integer(2)),
    ];
    for (count, (requests, expected)) in (1..).zip(cases) {
        assert_eq!(request_all(&mut sim, at, requests), expected, "{requests:?}");
        assert_eq!(direct_count(&sim), count, "{requests:?}");
    }
    assert!(sim.cores.iter().all(|core| core.stats().peer_requests_served == 0));
}

#[test]
fn unwritten_parts_delay_the_reply_and_lock_only_their_keys() {
    // Without a stage each part needs a write. The last shard's write hangs.
    let script = "redis.call('SET', KEYS[1], 1) return redis.call('SET', KEYS[2], 1)";
    for kind in 0..4 {
        let mut sim = holding(SimNode::with_config(params(2), Config::default()));
        let [writer, reader, other] = [0, 1, 1].map(|core| sim.connect(core));
        let ([_, b, c], [_, free, _]) = (keys_by_core(&sim, "k"), keys_by_core(&sim, "free"));
        let kinds: [&[&[&str]]; 4] = [
            &[&["MSET", &b, "1", &c, "1"]],
            &[&["MULTI"], &["SET", &b, "1"], &["SET", &c, "1"], &["EXEC"]],
            &[&["EVAL", script, "2", &b, &c]],
            &[&["EVAL", script, "2", &c, &c]],
        ];
        let (last, before) = kinds[kind].split_last().expect("there is a request");
        before.iter().for_each(|args| drop(sim.request(writer, args)));
        sim.run_until(200, |_| false);
        sim.clear_received(writer);
        sim.stalled[2] = true;
        send(&mut sim, writer, &[last]);
        sim.run_until(300, |_| false);
        send(&mut sim, reader, &[&["GET", if kind == 3 { &c } else { &b }]]);
        assert_eq!(sim.request(other, &["INCR", &free]), RespValue::Integer(1));
        let is_answered = |sim: &SimNode, at| !received(sim, at).is_empty();
        let has_any = |sim: &SimNode| is_answered(sim, writer) || is_answered(sim, reader);
        assert!(!sim.run_until(1000, has_any), "{last:?} waits");
        sim.stalled[2] = false;
        assert!(sim.run_until(2000, |sim| is_answered(sim, writer) && is_answered(sim, reader)));
        assert_eq!(received(&sim, reader), "$1\r\n1\r\n");
    }
}

#[test]
fn a_change_to_a_watched_key_on_a_held_core_aborts_exec() {
    // The transaction itself does not use the shard of the watched key.
    let mut sim = holding(SimNode::with_stages(params(3), Config::default()));
    let ([watcher, other], [_, b, c]) =
        ([0, 1].map(|core| sim.connect(core)), keys_by_core(&sim, "k"));
    for is_changed in [true, false] {
        sim.request(watcher, &["WATCH", &c]);
        if is_changed {
            sim.request(other, &["MSET", &b, "1", &c, "1"]);
        }
        let before = direct_count(&sim);
        let reply = request_all(&mut sim, watcher, &[&["MULTI"], &["INCR", &b], &["EXEC"]]);
        assert_eq!(
            reply == RespValue::Array(vec![RespValue::Integer(2)]),
            !is_changed,
            "{reply:?}"
        );
        assert_eq!(direct_count(&sim), before + 1);
    }
}

#[test]
fn blocked_clients_are_served_between_direct_transactions() {
    // The first item is gone before its transaction ends. The blocked client gets the second,
    // although the next transaction of the pipeline asks for it.
    // Several seeds, because the end of a turn between the two transactions also serves it.
    for seed in 0..16 {
        let mut sim = holding(SimNode::with_stages(params(seed), Config::default()));
        let ([pusher, blocked], keys) =
            ([0, 1].map(|core| sim.connect(core)), keys_by_core(&sim, "k"));
        // The list is on the pusher's core, or on a held one.
        let (list, other) = (&keys[seed as usize % 2 * 2], &keys[1]);
        send(&mut sim, blocked, &[&["BLPOP", list, "0"]]);
        sim.run_until(200, |_| false);
        let requests: [&[&str]; 6] = [
            &["MULTI"],
            &["RPUSH", list, "first", "second"],
            &["LPOP", list],
            &["SET", other, "1"],
            &["EXEC"],
            &["EXISTS", list, other],
        ];
        send(&mut sim, pusher, &requests);
        assert!(
            sim.run_until(2000, |sim| received(sim, blocked).ends_with("second\r\n")),
            "{seed}"
        );
        assert!(
            sim.run_until(2000, |sim| received(sim, pusher).ends_with("+OK\r\n:1\r\n")),
            "{seed}"
        );
        assert_eq!(direct_count(&sim), 2, "{seed}");
    }
}

/// A request that gives all keys one value: directly, or with locks from some point on.
fn random_write(keys: &[String; 3], rng: &mut fastrand::Rng) -> Vec<Vec<String>> {
    let ([a, b, c], value) = (keys.each_ref().map(String::as_str), rng.u32(..).to_string());
    let between = ["", PAUSE, "redis.call('PUBLISH', 'channel', 1)", "redis.call('DBSIZE')"];
    let script = |table: &str, between: &str| {
        let set = |nth: u8| format!("redis.call('SET', {table}[{nth}], ARGV[#ARGV])");
        format!("{} {between} {} {}", set(1), set(2), set(3))
    };
    let (declared, any) =
        (script("KEYS", between[rng.usize(..3)]), script("ARGV", between[rng.usize(..4)]));
    let requests: &[&[&str]] = match rng.u8(..6) {
        0 => &[&["MSET", a, &value, b, &value, c, &value]],
        1 => &[&["MULTI"], &["SET", c, &value], &["MSET", a, &value, b, &value], &["EXEC"]],
        2 => &[&["MULTI"], &["MSET", a, &value, c, &value], &["COPY", a, b, "REPLACE"], &["EXEC"]],
        3 | 4 => &[&["EVAL", &declared, "3", c, a, b, &value]],
        _ => &[&["EVAL", &any, "0", b, c, a, &value]],
    };
    requests.iter().map(|args| args.iter().map(|word| (*word).to_owned()).collect()).collect()
}

#[test]
fn transactions_stay_atomic_when_they_take_their_locks_midway() {
    // Each client pipelines writes and reads on one of two sets of keys, so a transaction may begin
    // before the previous one of its client is unlocked everywhere.
    let (mut direct, mut locked) = (0, 0);
    for seed in seeds(0..16) {
        let (params, config) =
            (SimParams { delay_max: seed % 12, ..params(seed) }, Config::default());
        let mut sim = holding(SimNode::with_stages(params, config.clone()));
        let sets = ["k", "other"].map(|prefix| keys_by_core(&sim, prefix));
        let clients: Vec<_> = (0..4).map(|client| sim.connect(client % 3)).collect();
        send(&mut sim, clients[3], &[&["SUBSCRIBE", "channel"]]);
        let mut rng = fastrand::Rng::with_seed(seed);
        for _ in 0..50 {
            let at = clients[rng.usize(..3)];
            let mut pipeline = Vec::new();
            for _ in 0..rng.usize(1..4) {
                let keys = &sets[rng.usize(..2)];
                let read = || vec![[&["MGET".to_owned()], &keys[..]].concat()];
                for args in if rng.bool() { read() } else { random_write(keys, &mut rng) } {
                    pipeline.extend(encode(&args.iter().map(String::as_bytes).collect::<Vec<_>>()));
                }
            }
            // In one piece, its transactions form a batch.
            if sim.connection(at).is_input_drained() && rng.bool() {
                sim.deliver_to_idle_node(at, &pipeline);
            } else {
                sim.send(at, &pipeline);
            }
            sim.run_until(rng.u64(..90), |_| false);
        }
        let mut replies = Vec::new();
        for at in &clients[..3] {
            let mut bytes = &sim.connection(*at).received[..];
            while let Some((reply, len)) = RespValue::parse(bytes).expect("well-formed") {
                bytes = &bytes[len..];
                replies.push(reply);
            }
        }
        direct += direct_count(&sim);
        locked += sim.cores.iter().map(|core| core.stats().peer_requests_served).sum::<u64>();
        sim.restart(&config, rng.bool(), &mut rng).expect("the pools open");
        sim.run_until(100, |_| false);
        let at = sim.connect(0);
        replies.extend(sets.iter().map(|[a, b, c]| sim.request(at, &["MGET", a, b, c])));
        for reply in replies {
            assert!(!matches!(reply, RespValue::Error(_)), "EAGLE_SEED={seed}: {reply:?}");
            if let RespValue::Array(values) = &reply
                && let [first, second, third] = &values[..]
            {
                assert!(first == second && second == third, "EAGLE_SEED={seed}: {values:?}");
            }
        }
    }
    assert!(direct > 0 && locked > 0, "{direct} were direct, and {locked} requests were served");
}

#[test]
fn a_core_that_is_busy_with_single_keys_is_only_held_for_scripts_on_all_keys() {
    // Once its long pipeline has ended, it is held for `MGET` again.
    let mut sim = holding(SimNode::new(SimParams { is_durable: false, ..params(5) }));
    sim.enable_moves(0);
    let ([at, pipelining], [a, b, _]) =
        ([0, 1].map(|core| sim.connect(core)), keys_by_core(&sim, "k"));
    let flood = format!("GET {b}\r\n").repeat(40_000);
    sim.deliver(pipelining, flood.as_bytes());
    sim.run_until(40, |_| false);
    let report = |sim: &mut SimNode, busy_us| {
        let now = sim.now();
        report_load(&mut sim.cores[1], (busy_us, 0), 100_000, now);
    };
    report(&mut sim, 100_000);
    sim.request(at, &["MGET", &a, &b]);
    assert_eq!(direct_count(&sim), 0);
    sim.request(at, &["EVAL", "return redis.call('GET', ARGV[1])", "0", &b]);
    assert_eq!(direct_count(&sim), 1);
    assert!(sim.run_until(20_000, |sim| !sim.cores[1].has_work()));
    report(&mut sim, 0);
    sim.request(at, &["MGET", &a, &b]);
    assert_eq!(direct_count(&sim), 2);
}

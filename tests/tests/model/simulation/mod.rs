//! Tests of complete nodes in the simulator. `EAGLE_SEED=n` reruns the seed that a failure printed.

mod background;
mod cache;
mod compaction;
mod flush;
mod full_sync;
mod links;
mod memory;
mod offload;
mod physical_budget;
mod scan;
mod steady_state;
mod time_series;

use eagle_node::engine::durability::StorageOpKind;
use eagle_resp::RespValue;
use eagle_shard::slot::SlotId;
use eagle_tests::{
    first_seeds,
    raw_client::encode,
    seeds,
    sim::{SimNode, SimParams, client::ModelClient},
};

fn params(seed: u64) -> SimParams {
    let mut rng = fastrand::Rng::with_seed(seed ^ 0x51a7);
    SimParams {
        seed,
        cores: rng.u16(1..=4),
        credit: if rng.bool() { 1 } else { rng.u32(1..=64) },
        ring: if rng.bool() { 1 } else { 16 },
        is_durable: rng.bool(),
        delay_max: rng.u64(0..=20),
    }
}

/// Two clients per core, each with its own keys.
fn two_clients_per_core(sim: &mut SimNode) -> Vec<ModelClient> {
    let cores = usize::from(sim.params.cores);
    (0..2 * cores).map(|name| ModelClient::new(sim, name % cores, name, 6)).collect()
}

/// A hash tag that maps to the given one of two cores.
fn tag_of(core: u16) -> String {
    let owned = |tag: &String| SlotId::of(tag.as_bytes()).get() % 2 == core;
    (0..100).map(|tag: u32| tag.to_string()).find(owned).expect("a tag of that shard")
}

#[test]
fn each_connection_sees_its_own_commands_in_order() {
    // Clients pipeline at random depth on their own keys while shards reply late, and each reply is
    // checked against a model. Some seeds have rings and credits of one.
    for seed in first_seeds(70, 0..300) {
        let params = params(seed);
        let mut sim = SimNode::new(params.clone());
        let mut clients = two_clients_per_core(&mut sim);
        for _ in 0..40 {
            for client in &mut clients {
                if sim.rng.u8(0..3) == 0 {
                    let depth = sim.rng.usize(1..30);
                    client.send_pipeline(&mut sim, depth);
                }
            }
            for _ in 0..sim.rng.usize(1..60) {
                sim.step();
            }
            for client in &mut clients {
                client.check_replies(&sim);
            }
        }
        let mut rest = 20_000;
        while clients.iter().any(|client| !client.is_idle()) {
            sim.step();
            for client in &mut clients {
                client.check_replies(&sim);
            }
            rest -= 1;
            assert!(rest > 0, "seed {seed}: every request is answered");
        }
    }
}

/// Counts the complete replies in `bytes`.
fn count_replies(mut bytes: &[u8]) -> usize {
    let mut count = 0;
    while let Some(len) = eagle_resp::value::frame_len(bytes).expect("well-formed") {
        bytes = &bytes[len..];
        count += 1;
    }
    count
}

/// Sends one command and returns its reply.
fn request(sim: &mut SimNode, at: (usize, eagle_node::origin::ConnId), args: &[&str]) -> RespValue {
    sim.request(at, args)
}

#[test]
fn concurrent_renames_neither_lose_nor_duplicate_keys() {
    // Many clients concurrently move tokens between keys of several shards with RENAMENX. At the
    // end each token exists exactly once.
    for seed in first_seeds(80, 0..150) {
        let params = SimParams { cores: 3, ..params(seed) };
        let mut sim = SimNode::new(params);
        let first = sim.connect(0);
        for token in 0..4 {
            request(&mut sim, first, &["SET", &format!("place{token}"), &format!("token{token}")]);
        }
        let clients: Vec<_> = (0..6).map(|client| sim.connect(client % 3)).collect();
        for _ in 0..30 {
            for at in &clients {
                let (from, to) = (sim.rng.u8(0..8), sim.rng.u8(0..8));
                let args = ["RENAMENX".into(), format!("place{from}"), format!("place{to}")];
                let args: Vec<&[u8]> = args.iter().map(|word: &String| word.as_bytes()).collect();
                sim.send(*at, &encode(&args));
            }
            for _ in 0..20 {
                sim.step();
            }
        }
        let answered = |sim: &SimNode, at| count_replies(&sim.connection(at).received) == 30;
        let all = |sim: &SimNode| clients.iter().all(|at| answered(sim, *at));
        assert!(sim.run_until(50_000, all), "seed {seed}: every rename is answered");
        let mut tokens: Vec<String> = Vec::new();
        for index in 0..8 {
            if let RespValue::Bulk(token) =
                request(&mut sim, first, &["GET", &format!("place{index}")])
            {
                tokens.push(String::from_utf8(token).expect("a token"));
            }
        }
        tokens.sort();
        assert_eq!(tokens, ["token0", "token1", "token2", "token3"], "seed {seed}");
    }
}

#[test]
fn a_pause_stops_all_writes_and_loses_none() {
    // Clients on all cores pipeline. Once PAUSE WRITE has replied no shard changes, except for
    // commands that had already locked their keys. After UNPAUSE all replies arrive in order and as
    // expected.
    for seed in first_seeds(40, 0..100) {
        let params = params(seed);
        let mut sim = SimNode::new(params.clone());
        let mut clients = two_clients_per_core(&mut sim);
        let operator = sim.connect(0);
        for round in 0..4 {
            for client in &mut clients {
                let depth = sim.rng.usize(1..60);
                client.send_pipeline(&mut sim, depth);
            }
            for _ in 0..sim.rng.usize(0..40) {
                sim.step();
            }
            let pause = request(&mut sim, operator, &["CLIENT", "PAUSE", "100000000", "WRITE"]);
            assert_eq!(pause, RespValue::Simple(b"OK".to_vec()), "seed {seed}");
            // Let commands that already hold their locks finish.
            for _ in 0..3_000 {
                sim.step();
            }
            let writes = |sim: &SimNode| {
                sim.cores.iter().map(|core| core.shard().log_position()).collect::<Vec<_>>()
            };
            let sizes = |sim: &SimNode| {
                sim.cores.iter().map(|core| core.shard().usage().keys).collect::<Vec<_>>()
            };
            let before = (writes(&sim), sizes(&sim));
            for client in &mut clients {
                let depth = sim.rng.usize(1..20);
                client.send_pipeline(&mut sim, depth);
            }
            for _ in 0..1_000 {
                sim.step();
            }
            if !params.is_durable {
                assert_eq!(
                    before.1,
                    sizes(&sim),
                    "seed {seed}, round {round}: the shards are still"
                );
            } else {
                assert_eq!(
                    before,
                    (writes(&sim), sizes(&sim)),
                    "seed {seed}, round {round}: nothing is written"
                );
            }
            let unpause = request(&mut sim, operator, &["CLIENT", "UNPAUSE"]);
            assert_eq!(unpause, RespValue::Simple(b"OK".to_vec()), "seed {seed}");
            let mut rest = 50_000;
            while clients.iter().any(|client| !client.is_idle()) {
                sim.step();
                for client in &mut clients {
                    client.check_replies(&sim);
                }
                rest -= 1;
                assert!(rest > 0, "seed {seed}: every request is answered");
            }
        }
    }
}

#[test]
fn an_acknowledged_pause_holds_back_writes_in_flight() {
    // Clients on all cores set keys, mostly on other cores. Once PAUSE WRITE has replied no key is
    // added, although requests are still in flight. After UNPAUSE all keys exist.
    for seed in seeds(0..100) {
        let params = SimParams { cores: 3, credit: 64, ring: 16, ..params(seed) };
        let mut sim = SimNode::new(params);
        let operator = sim.connect(0);
        let clients: Vec<_> = (0..6).map(|client| sim.connect(client % 3)).collect();
        for (client, at) in clients.iter().enumerate() {
            for key in 0..100 {
                sim.send(*at, &encode(&[b"SET", format!("key{client}:{key}").as_bytes(), b"v"]));
            }
        }
        for _ in 0..sim.rng.usize(0..60) {
            sim.step();
        }
        let keys =
            |sim: &SimNode| sim.cores.iter().map(|core| core.shard().usage().keys).sum::<usize>();
        request(&mut sim, operator, &["CLIENT", "PAUSE", "100000000", "WRITE"]);
        let paused = keys(&sim);
        for _ in 0..2_000 {
            sim.step();
            assert_eq!(keys(&sim), paused, "seed {seed}");
        }
        request(&mut sim, operator, &["CLIENT", "UNPAUSE"]);
        assert!(sim.run_until(50_000, |sim| keys(sim) == 600), "seed {seed}: {} keys", keys(&sim));
        let answered = |sim: &SimNode| {
            clients.iter().all(|at| count_replies(&sim.connection(*at).received) == 100)
        };
        assert!(sim.run_until(50_000, answered), "seed {seed}: every SET is answered");
    }
}

#[test]
fn clients_of_all_cores_are_listed_and_killed_at_once() {
    // With any delay between cores, each client is listed once, and KILL closes and counts all
    // others before it replies. Their commands may or may not execute, but the node keeps serving.
    for seed in seeds(0..100) {
        let params = params(seed);
        let cores = usize::from(params.cores);
        let mut sim = SimNode::new(params);
        let operator = sim.connect(seed as usize % cores);
        let clients: Vec<_> = (0..7).map(|client| sim.connect(client % cores)).collect();
        let listed = |sim: &mut SimNode| match request(sim, operator, &["CLIENT", "LIST"]) {
            RespValue::Bulk(text) => {
                text.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()).count()
            }
            other => panic!("a list, not {other:?}"),
        };
        assert_eq!(listed(&mut sim), 8, "seed {seed}");
        for at in &clients {
            sim.send(*at, &encode(&[b"MSET", b"a", b"1", b"b", b"2", b"c", b"3"]));
        }
        for _ in 0..sim.rng.usize(0..20) {
            sim.step();
        }
        let killed = request(&mut sim, operator, &["CLIENT", "KILL", "TYPE", "normal"]);
        assert_eq!(killed, RespValue::Integer(7), "seed {seed}");
        assert!(
            clients.iter().all(|at| sim.connection(*at).closed),
            "seed {seed}: closed before the reply"
        );
        assert_eq!(listed(&mut sim), 1, "seed {seed}");
        assert_eq!(
            request(&mut sim, operator, &["DEL", "x"]),
            RespValue::Integer(0),
            "seed {seed}"
        );
    }
}

/// Whether a write gets a reply while its commit is stalled, from a client of the same or another
/// core.
fn leaks_before_commit(is_durable: bool) -> bool {
    let mut sim =
        SimNode::new(SimParams { seed: 7, cores: 2, credit: 8, ring: 4, is_durable, delay_max: 0 });
    let clients = [sim.connect(0), sim.connect(1)];
    sim.stalled = vec![true; 2];
    for (index, at) in clients.iter().enumerate() {
        for key in 0..8 {
            let key = format!("k{index}{key}");
            sim.send(*at, &encode(&[b"SET", key.as_bytes(), b"v"]));
        }
    }
    for _ in 0..2_000 {
        sim.step();
    }
    clients.iter().any(|at| !sim.connection(*at).received.is_empty())
}

#[test]
fn no_reply_is_sent_before_its_commit() {
    // While commits are stalled no client gets OK. The canary is a core that treats commits as
    // immediate, and does reply.
    assert!(!leaks_before_commit(true));
    assert!(leaks_before_commit(false), "the test can fail");
}

#[test]
fn a_read_waits_for_the_commit_of_its_value() {
    // Another connection's GET of an uncommitted write waits for that commit. A GET of a committed
    // key does not.
    let mut sim = SimNode::new(SimParams {
        seed: 9,
        cores: 1,
        credit: 8,
        ring: 4,
        is_durable: true,
        delay_max: 0,
    });
    let (writer, reader) = (sim.connect(0), sim.connect(0));
    request(&mut sim, writer, &["SET", "old", "1"]);
    sim.stalled[0] = true;
    sim.send(writer, &encode(&[b"SET", b"new", b"2"]));
    for _ in 0..200 {
        sim.step();
    }
    assert_eq!(request(&mut sim, reader, &["GET", "old"]), RespValue::Bulk(b"1".to_vec()));
    let before = sim.connection(reader).received.len();
    sim.send(reader, &encode(&[b"GET", b"new"]));
    for _ in 0..200 {
        sim.step();
    }
    assert_eq!(sim.connection(reader).received.len(), before, "what is not committed is not shown");
    sim.stalled[0] = false;
    assert!(sim.run_until(200, |sim| sim.connection(reader).received.len() > before));
}

#[test]
fn a_reply_does_not_wait_for_later_commands() {
    // A PING is followed by writes to each core that never commit. The PONG is still sent.
    let mut sim = SimNode::new(SimParams {
        seed: 10,
        cores: 2,
        credit: 8,
        ring: 4,
        is_durable: true,
        delay_max: 0,
    });
    sim.stalled = vec![true; 2];
    let client = sim.connect(0);
    let mut pipeline = encode(&[b"PING"]);
    for key in 0..8 {
        pipeline.extend(encode(&[b"SET", format!("k{key}").as_bytes(), b"v"]));
    }
    sim.send(client, &pipeline);
    assert!(sim.run_until(10_000, |sim| sim.connection(client).received == b"+PONG\r\n"));
}

/// A key that this core owns, slightly longer than `len`.
fn key_of(sim: &SimNode, core: usize, len: usize) -> String {
    let keys = (0..).map(|nth: u32| format!("{nth}{}", "k".repeat(len)));
    keys.into_iter()
        .find(|key| sim.cores[core].owns_key(key.as_bytes()))
        .expect("there are infinitely many")
}

#[test]
fn unlocking_a_long_key_blocks_no_other_client() {
    // Unlocking a 5 MB key after RENAME fills the outbox with a message that has no response.
    // Another client that finds the outbox full must still proceed on an otherwise idle node. This
    // takes over 30 s, because the key goes through 40 simulations.
    for delay in 0..40 {
        let mut sim = SimNode::new(SimParams {
            seed: delay,
            cores: 2,
            credit: 8,
            ring: 4,
            is_durable: false,
            delay_max: 0,
        });
        let (renamer, other) = (sim.connect(0), sim.connect(0));
        let (long, here, there) =
            (key_of(&sim, 1, 5 << 20), key_of(&sim, 0, 1), key_of(&sim, 1, 1));
        sim.deliver(renamer, &encode(&[b"RENAME", long.as_bytes(), here.as_bytes()]));
        let get = encode(&[b"GET", there.as_bytes()]);
        let answered = |sim: &SimNode| sim.connection(other).received.len();
        for _ in 0..40 {
            // The rest arrives in a later turn, after that turn's messages.
            sim.deliver(other, &get[..get.len() - 1]);
            sim.send(other, &get[get.len() - 1..]);
            let before = answered(&sim);
            assert!(
                sim.run_until(1_000, |sim| answered(sim) > before),
                "seed {delay}: GET is answered"
            );
        }
        assert_eq!(sim.connection(renamer).received, b"-ERR no such key\r\n");
    }
}

#[test]
fn a_cross_shard_command_may_have_many_keys() {
    // `eagle-bench deadlines` checks that its time is not quadratic.
    let mut sim = SimNode::new(SimParams {
        seed: 3,
        cores: 2,
        credit: 8,
        ring: 4,
        is_durable: false,
        delay_max: 0,
    });
    let client = sim.connect(0);
    let keys: Vec<String> = (0..100_000).map(|key| format!("key:{key}")).collect();
    let pairs = keys.iter().flat_map(|key| [key.as_bytes(), b"v"]);
    let args: Vec<&[u8]> = std::iter::once(&b"MSETNX"[..]).chain(pairs).collect();
    sim.deliver(client, &encode(&args));
    assert!(
        sim.run_until(20_000, |sim| sim.connection(client).received == b":1\r\n"),
        "MSETNX is answered"
    );
}

#[test]
fn a_client_that_never_reads_is_disconnected_after_the_timeout() {
    // A client that reads none of its replies counts as idle. One that reads, however slowly, does
    // not.
    let mut sim = SimNode::new(SimParams {
        seed: 4,
        cores: 1,
        credit: 8,
        ring: 4,
        is_durable: false,
        delay_max: 0,
    });
    let operator = sim.connect(0);
    assert_eq!(
        request(&mut sim, operator, &["CONFIG", "SET", "timeout", "10"]),
        RespValue::Simple(b"OK".to_vec())
    );
    let (stuck, slow) = (sim.connect(0), sim.connect(0));
    for at in [stuck, slow] {
        sim.stop_reading(at);
        sim.deliver(at, &encode(&[b"ECHO", "x".repeat(100).as_bytes()]));
    }
    for _ in 0..50 {
        for _ in 0..500 {
            sim.step();
        }
        sim.read_some(slow, 1);
    }
    assert!(sim.connection(stuck).closed, "idle for 25 seconds");
    assert!(!sim.connection(slow).closed, "a byte every half second is activity");
}

#[test]
fn a_failed_commit_acknowledges_nothing() {
    // Connections with pending replies are closed. Later writes are rejected, and committed keys
    // stay readable.
    let mut sim = SimNode::new(SimParams {
        seed: 11,
        cores: 2,
        credit: 8,
        ring: 4,
        is_durable: true,
        delay_max: 0,
    });
    let settled = sim.connect(0);
    for key in 0..8 {
        request(&mut sim, settled, &["SET", &format!("old{key}"), "1"]);
    }
    sim.stalled = vec![true; 2];
    let writers = [sim.connect(0), sim.connect(1)];
    for (index, at) in writers.iter().enumerate() {
        for key in 0..8 {
            let key = format!("new{index}{key}");
            sim.send(*at, &encode(&[b"SET", key.as_bytes(), b"v"]));
        }
    }
    for _ in 0..400 {
        sim.step();
    }
    let fail = |sim: &mut SimNode, core| sim.fail_io(core, StorageOpKind::Write, 5);
    assert!(fail(&mut sim, 0) && fail(&mut sim, 1), "both shards had a commit in flight");
    assert!(sim.run_until(400, |sim| { writers.iter().all(|at| sim.connection(*at).closed) }));
    for at in &writers {
        assert!(sim.connection(*at).received.is_empty(), "nothing was acknowledged");
    }
    let later = sim.connect(1);
    for key in 0..8 {
        assert_eq!(
            request(&mut sim, later, &["GET", &format!("old{key}")]),
            RespValue::Bulk(b"1".to_vec())
        );
        let RespValue::Error(line) = request(&mut sim, later, &["SET", &format!("old{key}"), "2"])
        else {
            panic!("a writer is refused");
        };
        assert!(line.starts_with(b"MISCONF"));
    }
}

#[test]
fn a_large_hash_moves_whole_between_cores() {
    // While it moves in slices with delayed messages, other clients see it completely under one
    // name or not at all. In the end it has its new name, all fields and both field expiries.
    const FIELDS: usize = 3000;
    for seed in seeds(0..10) {
        let mut sim = SimNode::new(SimParams {
            seed,
            cores: 2,
            credit: 2,
            ring: 2,
            is_durable: seed % 2 == 0,
            delay_max: 3,
        });
        let (owner, other) = (sim.connect(0), sim.connect(1));
        for first in (0..FIELDS).step_by(500) {
            let fields: Vec<String> =
                (first..first + 500).flat_map(|n| [format!("f{n}"), format!("v{n}")]).collect();
            let mut args = vec!["HSET", "k0"];
            args.extend(fields.iter().map(String::as_str));
            assert_eq!(request(&mut sim, owner, &args), RespValue::Integer(500));
        }
        let time = "70000000000000";
        let expiry_reply =
            request(&mut sim, owner, &["HPEXPIREAT", "k0", time, "FIELDS", "2", "f7", "f2998"]);
        assert_eq!(expiry_reply, RespValue::Array(vec![RespValue::Integer(1); 2]));
        let slots: Vec<String> = (0..20).map(|n| format!("k{n}")).collect();
        let (mut from, mut moves) = (0, 0);
        for to in 1..20 {
            let before = sim.connection(owner).received.len();
            sim.send(owner, &encode(&[b"RENAME", slots[from].as_bytes(), slots[to].as_bytes()]));
            let mut reads = 0;
            while sim.connection(owner).received.len() == before {
                let names = [slots[from].as_str(), slots[to].as_str()];
                let lens = names.map(|name| request(&mut sim, other, &["HLEN", name]));
                assert!(
                    lens.iter().all(|len| [0, FIELDS as i64].map(RespValue::Integer).contains(len)),
                    "EAGLE_SEED={seed}: {lens:?} of {names:?}"
                );
                reads += 1;
                assert!(reads < 10_000, "EAGLE_SEED={seed}: the move ends");
            }
            moves += 1;
            from = to;
        }
        assert_eq!(moves, 19);
        assert_eq!(
            request(&mut sim, other, &["HLEN", &slots[from]]),
            RespValue::Integer(FIELDS as i64)
        );
        assert_eq!(
            request(&mut sim, other, &["HGET", &slots[from], "f2999"]),
            RespValue::Bulk(b"v2999".to_vec())
        );
        let times = request(
            &mut sim,
            other,
            &["HPEXPIRETIME", &slots[from], "FIELDS", "3", "f7", "f8", "f2998"],
        );
        assert_eq!(
            times,
            RespValue::Array(
                [70_000_000_000_000, -1, 70_000_000_000_000].map(RespValue::Integer).to_vec()
            )
        );
        assert_eq!(
            request(&mut sim, other, &["EXISTS", "k0", "k1", "k2", "k18"]),
            RespValue::Integer(0)
        );
        sim.cores.iter().for_each(|core| core.shard().check().expect("a consistent shard"));
    }
}

#[test]
fn copying_a_large_hash_does_not_block_other_clients() {
    // A COPY within a shard, sent to its core or another, runs in slices. Meanwhile the core serves
    // other clients, which see all of the copy or nothing. A FLUSHALL in between removes both keys.
    const FIELDS: usize = 12_000;
    for seed in seeds(0..12) {
        let (cores, flushes) = (1 + (seed % 2) as u16, seed % 3 == 2);
        let mut sim = SimNode::new(SimParams {
            seed,
            cores,
            credit: 2,
            ring: 2,
            is_durable: seed % 4 < 2,
            delay_max: 3,
        });
        let far = usize::from(cores) - 1;
        for (nth, home) in [0, far].into_iter().enumerate() {
            let (copier, other, reader) = (sim.connect(home), sim.connect(0), sim.connect(far));
            for first in (0..FIELDS).step_by(1000) {
                let fields: Vec<String> = (first..first + 1000)
                    .flat_map(|n| [format!("f{n}"), format!("v{n}")])
                    .collect();
                let mut args = vec!["HSET", "{k}from"];
                args.extend(fields.iter().map(String::as_str));
                request(&mut sim, copier, &args);
            }
            let (before, seen_len) =
                (sim.connection(copier).received.len(), sim.connection(reader).received.len());
            sim.send(copier, &encode(&[b"COPY", b"{k}from", b"{k}to", b"REPLACE"]));
            sim.send(reader, &encode(&[b"HLEN", b"{k}to"]));
            let mut served = 0;
            while sim.connection(copier).received.len() == before {
                assert_eq!(
                    request(&mut sim, other, &["SET", "{k}beside", "v"]),
                    RespValue::Simple("OK".into())
                );
                served += 1;
                if flushes && served == 3 {
                    request(&mut sim, other, &["FLUSHALL"]);
                }
                assert!(served < 10_000, "EAGLE_SEED={seed}: the copy ends");
            }
            assert!(
                served >= 3,
                "EAGLE_SEED={seed}: {served} commands beside a copy of some forty slices"
            );
            let seen = String::from_utf8(sim.connection(reader).received[seen_len..].to_vec())
                .expect("a number");
            assert!([":0\r\n", ":12000\r\n", ""].contains(&&*seen), "EAGLE_SEED={seed}: {seen}");
            let lens = ["{k}from", "{k}to"].map(|name| request(&mut sim, copier, &["HLEN", name]));
            let all = RespValue::Integer(if flushes { 0 } else { FIELDS as i64 });
            assert_eq!(lens, [all.clone(), all], "EAGLE_SEED={seed} {nth}");
            request(&mut sim, copier, &["FLUSHALL"]);
            sim.cores.iter().for_each(|core| core.shard().check().expect("a consistent shard"));
        }
    }
}

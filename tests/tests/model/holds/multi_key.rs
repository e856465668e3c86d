//! Commands on several shards: sources read in place, blocked clients, and `WATCH`.

use eagle_node::config::Config;
use eagle_resp::RespValue;
use eagle_tests::sim::{SimNode, SimParams};

use super::{ConnHandle, direct_count, holding, keys_by_core, params, received, request_all, send};

fn node(seed: u64) -> SimNode {
    holding(SimNode::with_stages(params(seed), Config::default()))
}

/// Runs a command, in which `@0` to `@2` stand for hash tags of the three cores.
fn run(sim: &mut SimNode, at: ConnHandle, tags: &[String; 3], line: &str) -> RespValue {
    let replace =
        |line: String, (nth, tag)| line.replace(&format!("@{nth}"), &format!("{{{tag}}}"));
    let line = tags.iter().enumerate().fold(line.to_owned(), replace);
    sim.request(at, &line.split(' ').collect::<Vec<_>>())
}

fn requests_served(sim: &SimNode) -> Vec<u64> {
    sim.cores.iter().map(|core| core.stats().peer_requests_served).collect()
}

#[test]
fn a_large_source_stays_on_its_shard() {
    // With holds no step is a message. With locks the command runs, and so counts its hits, on the
    // shard of the large key. Replies and stored results equal those of one shard.
    let numbers = |step: usize| (0..600 * step).map(|n| (n / step).to_string()).collect::<Vec<_>>();
    let [members, scored] = [1, 2].map(|step| numbers(step).join(" "));
    let large = [format!("SADD @2set {members}"), format!("ZADD @2zset {scored}")];
    for is_holding in [true, false] {
        let (mut sim, single) = (node(1), SimParams { cores: 1, ..params(1) });
        let mut single = SimNode::with_stages(single, Config::default());
        sim.set_holding(is_holding);
        let (at, single_at, tags) = (sim.connect(0), single.connect(0), keys_by_core(&sim, "t"));
        let mut compare = |sim: &mut SimNode, line: &str| {
            let expected = run(&mut single, single_at, &tags, line);
            assert_eq!(run(sim, at, &tags, line), expected, "{line}");
        };
        for line in [&large[0], &large[1], "SADD @1few 7 x", "GEOADD @2zset 13 52 city"] {
            compare(&mut sim, line);
        }
        for line in [
            "SINTER @1few @2set",
            "ZINTER 2 @1few @2zset WITHSCORES",
            "SDIFFSTORE @0out @1few @2set",
            "SINTERSTORE @0out @1missing @2set",
            "SINTERSTORE @0out @2zset @2set",
            "ZRANGESTORE @0out @2zset 3 9",
            "ZINTERSTORE @0out 2 @0out @2zset",
            "ZUNIONSTORE @0out 2 @1few @2zset WEIGHTS 2 0.5",
            "GEOSEARCHSTORE @0out @2zset FROMMEMBER city BYRADIUS 1 km",
        ] {
            let hits = |sim: &SimNode| sim.cores[2].shard().stats.hits;
            let before = (direct_count(&sim), requests_served(&sim), hits(&sim));
            compare(&mut sim, line);
            if is_holding {
                assert_eq!((direct_count(&sim) - 1, requests_served(&sim)), (before.0, before.1));
            } else {
                assert!(hits(&sim) > before.2, "{line}");
            }
            compare(&mut sim, "SORT @0out ALPHA");
            compare(&mut sim, "ZRANGE @0out 0 -1 WITHSCORES");
        }
    }
}

#[test]
fn one_shard_serves_a_client_that_waits_on_several() {
    // All three shards get an item at about the same time. Each waiter gets exactly one, and no
    // step is sent to a shard.
    for seed in 0..12 {
        let mut sim = node(seed);
        let (keys, waiters) = (keys_by_core(&sim, "q"), [0, 1].map(|core| sim.connect(core)));
        let ([a, b, c], pushers) = (&keys, [0, 1, 2].map(|core| sim.connect(core)));
        for waiter in waiters {
            send(&mut sim, waiter, &[&["BRPOP", a, b, c, "0"]]);
            sim.run_until(200, |_| false);
        }
        for (pusher, key) in pushers.into_iter().zip(&keys) {
            send(&mut sim, pusher, &[&["LPUSH", key, "job"]]);
        }
        let is_done = |sim: &SimNode| {
            waiters.iter().all(|at| received(sim, *at).ends_with("job\r\n"))
                && pushers.iter().all(|at| received(sim, *at) == ":1\r\n")
        };
        assert!(sim.run_until(3000, is_done), "{seed}");
        assert_ne!(received(&sim, waiters[0]), received(&sim, waiters[1]));
        assert_eq!(requests_served(&sim), [0; 3], "{seed}");
        let reader = sim.connect(0);
        assert_eq!(sim.request(reader, &["EXISTS", a, b, c]), RespValue::Integer(1));
    }
}

#[test]
fn a_served_client_takes_nothing_from_its_other_shards() {
    // They still list it for a while. Their items stay, or go to the client that waits behind it.
    for seed in 0..6 {
        let mut sim = node(seed);
        let ([worker, next, pusher], mut keys) =
            ([0, 1, 2].map(|core| sim.connect(core)), keys_by_core(&sim, "q"));
        for round in 0..6 {
            keys.rotate_left(1);
            let [a, b, c] = &keys;
            for at in [worker, next] {
                send(&mut sim, at, &[&["BRPOP", a, b, c, "0"]]);
                sim.run_until(200, |_| false);
            }
            for (at, key) in [(worker, a), (next, b)] {
                sim.request(pusher, &["LPUSH", key, "job"]);
                let reply = format!("*2\r\n${}\r\n{key}\r\n$3\r\njob\r\n", key.len());
                assert!(sim.run_until(3000, |sim| received(sim, at) == reply), "{seed}, {round}");
                sim.clear_received(at);
            }
            if round % 2 == 0 {
                sim.request(pusher, &["LPUSH", c, "job"]);
                assert_eq!(sim.request(pusher, &["DEL", a, b, c]), RespValue::Integer(1));
            }
        }
    }
}

#[test]
fn a_waiter_gets_its_first_key_of_those_that_a_transaction_fills() {
    // Whichever shard is served or unlocked first.
    for seed in 0..16 {
        let mut sim = node(seed);
        let ([waiter, pusher], mut keys) =
            ([0, 1].map(|core| sim.connect(core)), keys_by_core(&sim, "q"));
        keys.rotate_left(seed as usize % 3);
        let [a, b, c] = &keys;
        send(&mut sim, waiter, &[&["BLPOP", a, b, c, "0"]]);
        sim.run_until(200, |_| false);
        sim.set_holding(seed % 2 == 0);
        let pushes: [&[&str]; 4] =
            [&["MULTI"], &["LPUSH", c, "low"], &["LPUSH", b, "high"], &["EXEC"]];
        request_all(&mut sim, pusher, &pushes);
        assert!(sim.run_until(3000, |sim| received(sim, waiter).ends_with("high\r\n")), "{seed}");
        assert_eq!(sim.request(pusher, &["LLEN", c]), RespValue::Integer(1));
    }
}

#[test]
fn watch_follows_the_earlier_commands_of_its_pipeline() {
    // `DISCARD` drops the first watch by a message, which must not drop the second. The client's
    // own script before `WATCH` is no change, even if it is shipped and yields.
    let script = format!("{} return redis.call('INCR', KEYS[1])", super::PAUSE);
    for seed in 0..12 {
        let mut sim = node(seed);
        let ([client, other], [_, _, key]) =
            ([0, 1].map(|core| sim.connect(core)), keys_by_core(&sim, "k"));
        let is_changed = seed % 2 == 0;
        if is_changed {
            send(&mut sim, client, &[&["WATCH", &key], &["MULTI"], &["DISCARD"]]);
        } else {
            sim.set_shipping();
            send(&mut sim, client, &[&["EVAL", &script, "1", &key]]);
        }
        send(&mut sim, client, &[&["WATCH", &key], &["PING"]]);
        assert!(sim.run_until(5000, |sim| received(sim, client).ends_with("PONG\r\n")), "{seed}");
        sim.clear_received(client);
        sim.request(other, &[if is_changed { "INCR" } else { "GET" }, &key]);
        let reply = request_all(&mut sim, client, &[&["MULTI"], &["EXEC"]]);
        assert_eq!(reply != RespValue::Array(Vec::new()), is_changed, "{seed}");
    }
}

#[test]
fn a_result_does_not_outlive_its_unwritten_source() {
    // The source is on the client's core, whose disk hangs. Nobody sees the result before the
    // source is written, and a crash does not leave it behind alone.
    let script = "return redis.call('SET', KEYS[2], redis.call('GET', KEYS[1]))";
    for seed in 0..16 {
        let mut sim = SimNode::with_config(params(seed), Config::default());
        sim.set_holding(seed & 1 == 0);
        let ([writer, copier, reader], [a, b, _]) =
            ([0, 0, 1].map(|core| sim.connect(core)), keys_by_core(&sim, "k"));
        let copy: &[&str] =
            if seed & 2 == 0 { &["BITOP", "OR", &b, &a] } else { &["EVAL", script, "2", &a, &b] };
        sim.stalled[0] = true;
        for (at, command) in
            [(writer, &["SET", &a, "x"][..]), (copier, copy), (reader, &["GET", &b])]
        {
            send(&mut sim, at, &[command]);
            assert!(
                !sim.run_until(400, |sim| !received(sim, at).is_empty()),
                "{seed}: {command:?}"
            );
        }
        sim.stalled[0] = false;
        let is_written = seed & 4 == 0;
        if is_written {
            assert!(sim.run_until(3000, |sim| received(sim, reader) == "$1\r\nx\r\n"), "{seed}");
        }
        sim.restart(&Config::default(), true, &mut fastrand::Rng::with_seed(seed))
            .expect("it opens");
        sim.run_until(100, |_| false);
        let at = sim.connect(0);
        let expected = RespValue::Integer(is_written.into());
        assert_eq!(sim.request(at, &["EXISTS", &b]), expected, "{seed}");
    }
}

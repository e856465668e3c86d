//! Tests that requests and notifications keep their order on each path.

use eagle_tests::{cluster::text, first_seeds};

use super::*;

#[test]
fn node_commands_follow_the_earlier_requests_of_their_client() {
    // The script yields before it writes. `WATCH` must not see that write, and `INFO` must.
    let script = format!("for j = 1, 10 do {PAUSE} end return redis.call('INCR', KEYS[1])");
    for (path, mut sim) in nodes_by_path(params(1), Config::default()) {
        sim.has_slow_scripts = true;
        let (at, [_, key, _]) = (sim.connect(0), keys_by_core(&sim, "k"));
        let eval = ["EVAL", &script, "1", &key];
        let info = text(&pipeline(&mut sim, at, &[&eval, &["INFO", "keyspace"]]));
        assert!(info.contains("keys=1,"), "{path:?}: {info}");
        let requests = [&eval[..], &["WATCH", &key], &["MULTI"], &["GET", &key], &["EXEC"]];
        assert_eq!(
            pipeline(&mut sim, at, &requests),
            RespValue::Array(vec![bulk("2")]),
            "{path:?}"
        );
    }
}

#[test]
fn a_refused_command_keeps_the_watches() {
    // Neither command ends a transaction that has not begun.
    let mut sim = SimNode::new(params(1));
    let at = sim.connect(0);
    for name in ["DISCARD", "EXEC"] {
        let requests: [&[&str]; 5] =
            [&["WATCH", "k"], &[name], &["INCR", "k"], &["MULTI"], &["EXEC"]];
        pipeline(&mut sim, at, &requests);
        assert!(received(&sim, at).ends_with("*-1\r\n"), "{name}");
    }
}

#[test]
fn a_replaced_function_never_sees_the_data_of_its_successor() {
    // A transaction changes the key and the library while calls arrive. The new function is
    // missing, writes, or cannot be shipped.
    let library = |flags: &str, body: &str| {
        let function = format!("callback=function(keys, args) {body} end, flags={{{flags}}}");
        format!("#!lua name=lib\nredis.register_function{{function_name='f', {function}}}")
    };
    let old = library("'no-writes'", "return redis.call('GET', keys[1])");
    let writer = library("", "return redis.call('APPEND', keys[1], '')");
    let any_key = library("'no-writes'", "return redis.call('DBSIZE')");
    let changes: [(&[&str], _); 3] = [
        (&["FUNCTION", "FLUSH"], RespValue::Error("ERR Function not found".into())),
        (&["FUNCTION", "LOAD", "REPLACE", &writer], RespValue::Integer(3)),
        (&["FUNCTION", "LOAD", "REPLACE", &any_key], RespValue::Integer(1)),
    ];
    for seed in first_seeds(4, 0..40) {
        for (path, mut sim) in nodes_by_path(params(seed), Config::default()) {
            let ([at, admin], [_, key, _]) =
                ([0, 2].map(|core| sim.connect(core)), keys_by_core(&sim, "k"));
            for (change, expected) in &changes {
                pipeline(
                    &mut sim,
                    admin,
                    &[&["FUNCTION", "LOAD", "REPLACE", &old], &["SET", &key, "old"]],
                );
                pipeline(&mut sim, admin, &[&["MULTI"], change, &["SET", &key, "new"]]);
                assert_eq!(sim.request(at, &["FCALL", "f", "1", &key]), bulk("old"));
                send(&mut sim, admin, &[&["EXEC"]]);
                let mut replies = (0..1000).map(|_| sim.request(at, &["FCALL", "f", "1", &key]));
                let reply = replies.find(|reply| *reply != bulk("old"));
                assert_eq!(reply.as_ref(), Some(expected), "EAGLE_SEED={seed}: {path:?}");
                assert!(sim.run_until(2000, |sim| received(sim, admin).contains("*2")));
            }
            assert!(sim.path_count(path) > 0, "{path:?}");
        }
    }
}

#[test]
fn messages_and_keyspace_events_arrive_in_one_order() {
    // From single commands, pipelines and scripts. As between real cores, what was posted before a
    // turn arrives in that turn.
    let script = "redis.call('SET', KEYS[1], 1) redis.call('PUBLISH', 'news', 'done')";
    for (seed, cores) in first_seeds(3, 0..30).flat_map(|seed| [(seed, 1), (seed, 3)]) {
        let params = SimParams { cores, ring: 64, delay_max: 0, ..params(2 * seed + 1) };
        for (path, mut sim) in nodes_by_path(params, Config::default()) {
            let at = sim.connect(0);
            sim.request(at, &["CONFIG", "SET", "notify-keyspace-events", "E$"]);
            let readers: Vec<_> = (0..cores).map(|core| sim.connect(core.into())).collect();
            for reader in &readers {
                sim.request(*reader, &["PSUBSCRIBE", "*"]);
            }
            let mut expected = Vec::new();
            for key in (0..8).map(|number| format!("key{number}")) {
                let (set, publish) = (["SET", &key, "1"], ["PUBLISH", "news", "done"]);
                let count = request_all(&mut sim, at, &[&set, &publish]);
                assert_eq!(count, RespValue::Integer(cores.into()));
                pipeline(&mut sim, at, &[&set, &publish, &["EVAL", script, "1", &key]]);
                expected.extend([&key, "done"].repeat(3).into_iter().map(str::to_owned));
            }
            sim.run_until(200, |_| false);
            for all in readers.iter().map(|reader| received(&sim, *reader)) {
                let messages =
                    all.lines().filter(|line| line.starts_with("key") || *line == "done");
                assert_eq!(messages.collect::<Vec<_>>(), expected, "EAGLE_SEED={seed}: {path:?}");
            }
        }
    }
}

#[test]
fn unsent_keyspace_events_commit_no_part_of_another_transaction() {
    // The EXEC is too long to hold cores. It continues in turns in which MSET has held some.
    for seed in first_seeds(4, 0..20) {
        let mut sim = holding(SimNode::with_stages(params(seed), Config::default()));
        let [long, short, reader] = [0, 0, 1].map(|core| sim.connect(core));
        let ([own, _, third], [a, b, _]) = (keys_by_core(&sim, "set"), keys_by_core(&sim, "k"));
        sim.request(short, &["CONFIG", "SET", "notify-keyspace-events", "EA"]);
        sim.request(reader, &["PSUBSCRIBE", "*"]);
        let pair: [&[&str]; 2] = [&["SADD", &own, "x"], &["SUNIONSTORE", &own, &own]];
        request_all(&mut sim, long, &[&["MULTI"], &["SADD", &third, "x"]]);
        pipeline(&mut sim, long, &pair.repeat(600));
        sim.clear_received(long);
        send(&mut sim, long, &[&["EXEC"]]);
        for _ in 0..200 {
            send(&mut sim, short, &[&["MSET", &a, "1", &b, "1"]]);
            sim.run_until(1, |_| false);
        }
        let is_complete = |sim: &SimNode| received(sim, long).lines().count() == 1202;
        assert!(sim.run_until(20_000, is_complete), "EAGLE_SEED={seed}");
    }
}

#[test]
fn keyspace_events_keep_their_order_if_the_holder_stalls() {
    // The released cores run before the holder has posted its messages.
    let mut sim = SimNode::new(SimParams { ring: 64, delay_max: 0, ..params(1) });
    sim.set_holding(true);
    let (at, [own, second, third]) = (sim.connect(0), keys_by_core(&sim, "key"));
    sim.request(at, &["RPUSH", &second, "item"]);
    sim.request(at, &["CONFIG", "SET", "notify-keyspace-events", "El"]);
    let readers = [1, 2].map(|core| sim.connect(core));
    for reader in readers {
        sim.request(reader, &["PSUBSCRIBE", "*"]);
    }
    let mut expected = Vec::new();
    for [from, to] in [[&second, &own], [&own, &third], [&third, &second]] {
        sim.run_until(200, |_| false);
        sim.deliver_and_stall(at, &encode(&[b"RPOPLPUSH", from.as_bytes(), to.as_bytes()]), 100);
        expected.extend([to, from]);
    }
    sim.run_until(200, |_| false);
    for all in readers.map(|reader| received(&sim, reader)) {
        assert_eq!(Vec::from_iter(all.lines().filter(|line| line.starts_with("key"))), expected);
    }
}

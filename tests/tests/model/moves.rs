//! Tests moves of connections between cores in the simulator. The tests of linearizability and
//! atomicity also move connections, with half of their seeds.

use eagle_node::{
    config::Config,
    core::{event::CoreEvent, moves::steering::report_load},
    origin::ConnId,
};
use eagle_resp::RespValue;
use eagle_tests::{
    raw_client::encode,
    seeds,
    sim::{SimNode, SimParams, client::ModelClient},
};

type ConnHandle = (usize, ConnId);

/// A node that tries to move a random client every few turns.
fn restless_node(seed: u64) -> SimNode {
    let mut sim = SimNode::new(SimParams { delay_max: seed % 7, ..SimParams::random(seed) });
    sim.enable_moves(2 + seed % 5);
    sim
}

fn send(sim: &mut SimNode, at: ConnHandle, args: &[&str]) {
    sim.send(at, &encode(&args.iter().map(|word| word.as_bytes()).collect::<Vec<_>>()));
}

fn received(sim: &SimNode, at: ConnHandle) -> String {
    String::from_utf8_lossy(&sim.connection(at).received).into_owned()
}

/// The received lines that start with this prefix, without it.
fn lines_with(sim: &SimNode, at: ConnHandle, prefix: &str) -> Vec<String> {
    received(sim, at).lines().filter_map(|line| Some(line.strip_prefix(prefix)?.into())).collect()
}

fn text(reply: RespValue) -> String {
    match reply {
        RespValue::Bulk(bytes) => String::from_utf8(bytes).expect("text"),
        RespValue::Integer(number) => number.to_string(),
        other => panic!("{other:?}"),
    }
}

fn idle(sim: &mut SimNode) {
    let turns = sim.rng.u64(..30);
    sim.run_until(turns, |_| false);
}

#[test]
fn pipelines_keep_their_order_while_their_connections_move() {
    // The next pipeline is sent before the last one has its replies.
    for seed in seeds(0..12) {
        let mut sim = restless_node(seed);
        let mut clients: Vec<_> =
            (0..3).map(|name| ModelClient::new(&mut sim, 0, name, 6)).collect();
        for _ in 0..12 {
            clients.iter_mut().for_each(|client| client.send_pipeline(&mut sim, 8));
            sim.run_until(60, |_| false);
        }
        for _ in 0..2000 {
            clients.iter_mut().for_each(|client| client.check_replies(&sim));
            if clients.iter().all(ModelClient::is_idle) {
                break;
            }
            sim.run_until(50, |_| false);
        }
        assert!(clients.iter().all(ModelClient::is_idle), "EAGLE_SEED={seed}: all are answered");
        assert!(sim.move_count() > 0, "EAGLE_SEED={seed}");
    }
}

#[test]
fn moving_subscribers_get_each_message_once_and_in_order() {
    // One has subscribed to a channel, one to a pattern, and one to keyspace events.
    for seed in seeds(0..12) {
        let mut sim = restless_node(seed);
        let [publisher, channel, pattern, events] = [0, 0, 1, 1].map(|core| sim.connect(core));
        sim.request(publisher, &["CONFIG", "SET", "notify-keyspace-events", "E$"]);
        sim.request(channel, &["SUBSCRIBE", "news"]);
        sim.request(pattern, &["PSUBSCRIBE", "n*"]);
        sim.request(events, &["SUBSCRIBE", "__keyevent@0__:set"]);
        let expected: Vec<String> = (0..60).map(|number| number.to_string()).collect();
        for number in &expected {
            let item = format!("item{number}");
            let count = sim.request(publisher, &["PUBLISH", "news", &item]);
            assert_eq!(count, RespValue::Integer(2), "EAGLE_SEED={seed}");
            sim.request(publisher, &["SET", &item, "1"]);
            // The simulator's queues are slower than real ones, so events wait for each other.
            let has_event = |sim: &SimNode| received(sim, events).ends_with(&format!("{item}\r\n"));
            assert!(sim.run_until(2000, has_event), "EAGLE_SEED={seed}: {item}");
            idle(&mut sim);
        }
        sim.run_until(300, |_| false);
        for at in [channel, pattern, events] {
            assert_eq!(lines_with(&sim, at, "item"), expected, "EAGLE_SEED={seed}");
        }
        assert!(sim.move_count() > 10, "EAGLE_SEED={seed}: {} moves", sim.move_count());
    }
}

#[test]
fn moving_clients_get_each_invalidation_once() {
    // Two read each key twice, and one of those redirects. Another tracks by prefix. Every fourth
    // round flushes instead of writing the key.
    for seed in seeds(0..12) {
        let mut sim = restless_node(seed);
        let [writer, own, bcast, redirecting, target] =
            [0, 0, 1, 0, 1].map(|core| sim.connect(core));
        for at in [own, bcast, target] {
            sim.request(at, &["HELLO", "3"]);
        }
        let id = text(sim.request(target, &["CLIENT", "ID"]));
        sim.request(own, &["CLIENT", "TRACKING", "ON"]);
        sim.request(bcast, &["CLIENT", "TRACKING", "ON", "BCAST", "PREFIX", "key"]);
        sim.request(redirecting, &["CLIENT", "TRACKING", "ON", "REDIRECT", &id]);
        for round in 0..32 {
            let key = format!("key{round}");
            for at in [own, redirecting, own, redirecting] {
                sim.request(at, &["GET", &key]);
            }
            if round % 4 == 1 {
                // The sweep for a closed client must keep the entries of those that have moved.
                let closed = sim.connect(0);
                sim.request(closed, &["CLIENT", "TRACKING", "ON"]);
                sim.request(closed, &["GET", &key]);
                sim.disconnect(closed);
                sim.run_until(60, |_| false);
            }
            [own, bcast, target].into_iter().for_each(|at| sim.clear_received(at));
            let (write, keys): (&[&str], _) = match round % 4 {
                3 => (&["FLUSHALL"], "_\r\n".to_owned()),
                _ => (&["SET", &key, "1"], format!("*1\r\n${}\r\n{key}\r\n", key.len())),
            };
            sim.request(writer, write);
            let expected = format!(">2\r\n$10\r\ninvalidate\r\n{keys}");
            for at in [own, bcast, target] {
                sim.run_until(2000, |sim| !received(sim, at).is_empty());
                idle(&mut sim);
                assert_eq!(received(&sim, at), expected, "EAGLE_SEED={seed}: round {round}");
            }
        }
        assert!(sim.move_count() > 10, "EAGLE_SEED={seed}: {} moves", sim.move_count());
    }
}

#[test]
fn each_moving_client_is_listed_and_killed_once() {
    // It keeps its ID, name and database. Its memory is no longer counted afterwards.
    for seed in seeds(0..12) {
        let mut sim = restless_node(seed);
        let [admin, clients @ ..] = [0, 0, 1, 0, 1].map(|core| sim.connect(core));
        for at in clients {
            sim.request(at, &["CLIENT", "SETNAME", "moving"]);
            sim.request(at, &["SELECT", "3"]);
        }
        for _ in 0..40 {
            let list = text(sim.request(admin, &["CLIENT", "LIST"]));
            let lines =
                list.lines().filter(|line| line.contains("=moving ") && line.contains("db=3"));
            let ids: Vec<&str> = lines.filter_map(|line| line.split(' ').next()).collect();
            assert_eq!(ids, ["id=2", "id=3", "id=4", "id=5"], "EAGLE_SEED={seed}");
            idle(&mut sim);
        }
        let killed = sim.request(admin, &["CLIENT", "KILL", "TYPE", "NORMAL"]);
        assert_eq!(killed, RespValue::Integer(4), "EAGLE_SEED={seed}");
        assert!(sim.move_count() > 10, "EAGLE_SEED={seed}: {} moves", sim.move_count());
        sim.disconnect(admin);
        let is_empty = |sim: &SimNode| {
            sim.cores.iter().all(|core| core.open_connections() == 0 && core.clients_bytes() == 0)
        };
        assert!(sim.run_until(2000, is_empty), "EAGLE_SEED={seed}");
    }
}

#[test]
fn a_script_is_cached_on_the_core_that_its_client_moves_to() {
    // `EVAL` informs the other cores without waiting for them. The links are slow, and other
    // clients keep sending messages to all cores.
    for seed in seeds(0..4) {
        let params =
            SimParams { seed, cores: 3, credit: 64, ring: 16, is_durable: false, delay_max: 80 };
        let mut other = SimNode::new(SimParams { cores: 1, ..params.clone() });
        let (loader, mut sim) = (other.connect(0), SimNode::new(params));
        sim.enable_moves(2);
        let [at, busy @ ..] = [0, 1, 2].map(|core| sim.connect(core));
        // Clients that watch keys stay on their cores.
        busy.into_iter().for_each(|at| drop(sim.request(at, &["WATCH", "key"])));
        for number in 0..40 {
            let script = format!("return {number}");
            let sha = text(other.request(loader, &["SCRIPT", "LOAD", &script]));
            for args in [["EVAL", &script, "0"], ["EVALSHA", &sha, "0"]] {
                busy.into_iter()
                    .for_each(|at| sim.send(at, b"GET a\r\nGET b\r\nGET c\r\nGET d\r\n"));
                assert_eq!(sim.request(at, &args), RespValue::Integer(number), "EAGLE_SEED={seed}");
                idle(&mut sim);
            }
        }
        assert!(sim.move_count() > 10, "EAGLE_SEED={seed}: {} moves", sim.move_count());
    }
}

#[test]
fn connections_go_to_their_shard_or_gather_unless_moves_are_off() {
    // Three clients use all shards at once, one uses one key, and one uses single keys everywhere.
    // With seed 1 each core has a CPU, and with seed 2 they share two.
    for (is_on, seed, expected) in [
        (true, 1, ([0, 1, 2, 2, 1], 1)),
        (true, 2, ([0, 0, 0, 2, 0], 4)),
        (false, 1, ([0, 1, 2, 0, 1], 0)),
    ] {
        let params =
            SimParams { seed, cores: 4, credit: 8, ring: 4, is_durable: false, delay_max: 1 };
        let mut sim = SimNode::with_config(params, Config::default());
        sim.set_holding(true);
        sim.enable_moves(0);
        let clients = [0, 1, 2, 0, 1].map(|core| sim.connect(core));
        sim.request(
            clients[0],
            &["CONFIG", "SET", "move-connections", if is_on { "yes" } else { "no" }],
        );
        let keys = (0..).map(|number: u32| format!("key{number}"));
        let hot = keys.clone().find(|key| sim.cores[2].owns_key(key.as_bytes())).expect("a key");
        for key in keys.take(200) {
            let mget = ["MGET", "a", "b", "c", "d", "e", "f", "g", "h"];
            sim.request(clients[0], &["EVAL", "return redis.call('GET', ARGV[1])", "0", &key]);
            sim.request(clients[1], &mget);
            send(&mut sim, clients[2], &["MULTI"]);
            send(&mut sim, clients[2], &mget);
            send(&mut sim, clients[2], &["EXEC"]);
            sim.request(clients[3], &["INCR", &hot]);
            sim.request(clients[4], &["GET", &key]);
        }
        let (cores, moves) = (clients.map(|at| sim.core_of(at)), sim.move_count());
        assert_eq!((cores, moves), expected);
    }
}

#[test]
fn one_thread_serves_a_small_node_until_it_is_saturated() {
    // A client with keys on all shards joins that thread, which sends only long commands.
    let params =
        SimParams { seed: 1, cores: 3, credit: 8, ring: 4, is_durable: false, delay_max: 1 };
    let mut sim = SimNode::with_config(params, Config::default());
    sim.set_holding(true);
    sim.enable_moves(0);
    let now = sim.now();
    report_load(&mut sim.cores[0], (0, 0), 100_000, now);
    let (client, keys) = (sim.connect(1), (0..100).map(|number| format!("key{number}")));
    for key in keys.clone() {
        sim.request(client, &["RPUSH", &key, "item"]);
    }
    assert_eq!(sim.core_of(client), 0);
    let key = keys.clone().find(|key| sim.cores[2].owns_key(key.as_bytes())).expect("a key");
    let is_sent = |sim: &mut SimNode, line: &str| {
        let before = sim.cores[2].stats().peer_requests_served;
        sim.clear_received(client);
        sim.deliver_to_idle_node(client, format!("{}\r\n", line.replace("KEY", &key)).as_bytes());
        assert!(sim.run_until(10_000, |sim| received(sim, client).starts_with(':')), "{line}");
        sim.cores[2].stats().peer_requests_served > before
    };
    assert!(!is_sent(&mut sim, "LPOS KEY item"));
    assert!(!is_sent(&mut sim, &format!("RPUSH KEY{}", " another-item".repeat(2000))));
    assert!(is_sent(&mut sim, "LPOS KEY item") && !is_sent(&mut sim, "LLEN KEY"));
    let now = sim.now();
    report_load(&mut sim.cores[0], (100_000, 0), 100_000, now);
    assert!(is_sent(&mut sim, "LLEN KEY"));
}

#[test]
fn moving_clients_are_unblocked_paused_and_deleted_with_their_user() {
    // Each happens while a move of the client may be in progress.
    for seed in seeds(0..16) {
        let mut sim = restless_node(seed);
        let [admin, at] = [0, 1].map(|core| sim.connect(core));
        sim.request(admin, &["ACL", "SETUSER", "mover", "on", ">secret", "~*", "+@all"]);
        sim.request(at, &["AUTH", "mover", "secret"]);
        for round in 0..4 {
            idle(&mut sim);
            sim.clear_received(at);
            send(&mut sim, at, &["BLPOP", "list", "0"]);
            assert!(sim.run_until(2000, |sim| sim.cores[sim.core_of(at)].blocked_clients() == 1));
            assert_eq!(sim.request(admin, &["CLIENT", "UNBLOCK", "2"]), RespValue::Integer(1));
            assert!(sim.run_until(2000, |sim| received(sim, at) == "*-1\r\n"), "EAGLE_SEED={seed}");
            idle(&mut sim);
            sim.request(admin, &["CLIENT", "PAUSE", "100000", "WRITE"]);
            send(&mut sim, at, &["INCR", "count"]);
            assert!(!sim.run_until(100, |sim| received(sim, at) != "*-1\r\n"), "EAGLE_SEED={seed}");
            sim.request(admin, &["CLIENT", "UNPAUSE"]);
            let reply = format!(":{}\r\n", round + 1);
            assert!(sim.run_until(2000, |sim| received(sim, at).ends_with(&reply)));
        }
        idle(&mut sim);
        sim.request(admin, &["ACL", "DELUSER", "mover"]);
        send(&mut sim, at, &["INCR", "count"]);
        assert!(sim.run_until(2000, |sim| sim.connection(at).closed), "EAGLE_SEED={seed}");
        assert_eq!(text(sim.request(admin, &["GET", "count"])), "4", "EAGLE_SEED={seed}");
    }
}

#[test]
fn a_shutdown_answers_the_requests_that_moving_clients_have_sent() {
    // A core counts as drained from the first time that it is, as in the runtime.
    for seed in seeds(0..40) {
        let mut sim = restless_node(seed);
        let clients = [0, 1, 0].map(|core| sim.connect(core));
        for (name, at) in clients.into_iter().enumerate() {
            let pipeline: String = (0..40).map(|key| format!("INCR {name}:{key}\r\n")).collect();
            sim.deliver_in_turn(at, pipeline.as_bytes());
        }
        idle(&mut sim);
        sim.broadcast(|| CoreEvent::Drain);
        let mut drained = vec![false; sim.cores.len()];
        let is_drained = sim.run_until(20_000, |sim| {
            drained.iter_mut().zip(&sim.cores).for_each(|(was, core)| *was |= core.is_drained());
            !drained.contains(&false)
        });
        assert!(is_drained, "EAGLE_SEED={seed}");
        for at in clients {
            assert_eq!(received(&sim, at), ":1\r\n".repeat(40), "EAGLE_SEED={seed}");
        }
    }
}

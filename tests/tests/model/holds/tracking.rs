//! Tests client-side caching (`CLIENT TRACKING`) with direct transactions.

use super::*;

/// The keys for which a client has received invalidations, sorted.
fn invalidated_keys(sim: &SimNode, at: ConnHandle) -> Vec<String> {
    let text = received(sim, at);
    let mut keys: Vec<_> =
        text.lines().filter(|line| line.starts_with("key")).map(str::to_owned).collect();
    keys.sort_unstable();
    keys
}

/// Reads or changes the three keys in one request, in a way that depends on `kind`.
fn use_keys(sim: &mut SimNode, at: ConnHandle, keys: &[String; 3], writes: bool, kind: u8) {
    let [a, b, c] = keys.each_ref().map(String::as_str);
    let (command, value) = if writes { ("APPEND", ", 'x'") } else { ("GET", "") };
    let script = |table: &str| {
        format!("for _, key in ipairs({table}) do redis.call('{command}', key{value}) end")
    };
    let reply = match kind {
        0 if writes => sim.request(at, &["MSET", a, "1", b, "1", c, "1"]),
        0 => sim.request(at, &["MGET", a, b, c]),
        1 => sim.request(at, &["EVAL", &script("ARGV"), "0", a, b, c]),
        _ => {
            sim.request(at, &["MULTI"]);
            for key in [a, b, c] {
                sim.request(at, &[command, key, "x"][..2 + usize::from(writes)]);
            }
            sim.request(at, &["EXEC"])
        }
    };
    assert!(!matches!(reply, RespValue::Error(_)), "{reply:?}");
}

#[test]
fn direct_transactions_track_and_invalidate_each_key_once() {
    // Clients on all cores read keys of all shards, or track their prefix. Then one of three others
    // writes them.
    for seed in seeds(0..9) {
        let mut sim = holding(SimNode::with_stages(params(seed), Config::default()));
        let mut rng = fastrand::Rng::with_seed(seed);
        let [writers, readers, listeners] =
            [(); 3].map(|()| [0, 1, 2].map(|core| sim.connect(core)));
        for (clients, options) in [(readers, 3), (listeners, 6)] {
            for at in clients {
                sim.request(at, &["HELLO", "3"]);
                sim.request(at, &["CLIENT", "TRACKING", "ON", "BCAST", "PREFIX", "key"][..options]);
            }
        }
        for round in 0..8 {
            let (keys, before) = (keys_by_core(&sim, &format!("key{round}-")), direct_count(&sim));
            readers.into_iter().for_each(|at| use_keys(&mut sim, at, &keys, false, rng.u8(..3)));
            let clients = [readers, listeners].concat();
            clients.iter().for_each(|at| sim.clear_received(*at));
            use_keys(&mut sim, writers[rng.usize(..3)], &keys, true, rng.u8(..3));
            sim.run_until(500, |_| false);
            let mut expected = keys.to_vec();
            expected.sort_unstable();
            for at in clients {
                assert_eq!(invalidated_keys(&sim, at), expected, "EAGLE_SEED={seed}: {round}");
                sim.clear_received(at);
            }
            assert!(direct_count(&sim) > before, "EAGLE_SEED={seed}: round {round}");
        }
    }
}

#[test]
fn a_writer_gets_its_own_invalidations_with_its_reply() {
    // The invalidations of held cores do not take the way of messages.
    for seed in seeds(0..6) {
        let mut sim = holding(SimNode::with_stages(params(seed), Config::default()));
        let (at, keys) = (sim.connect(0), keys_by_core(&sim, "key"));
        sim.request(at, &["HELLO", "3"]);
        sim.request(at, &["CLIENT", "TRACKING", "ON"]);
        use_keys(&mut sim, at, &keys, false, 0);
        sim.clear_received(at);
        let [a, b, c] = &keys;
        let before = direct_count(&sim);
        sim.deliver_to_idle_node(at, format!("MSET {a} 1 {b} 1 {c} 1\r\n").as_bytes());
        assert!(sim.run_until(2000, |sim| received(sim, at).contains("+OK")));
        assert_eq!(direct_count(&sim), before + 1, "EAGLE_SEED={seed}");
        assert_eq!(invalidated_keys(&sim, at).len(), 3, "EAGLE_SEED={seed}");
    }
}

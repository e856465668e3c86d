//! Tests pipelines whose multi-shard commands share a commit, or whose transactions are shipped.

use super::*;

/// A random request on few keys, as one or several commands.
fn random_request(rng: &mut fastrand::Rng) -> Vec<Vec<String>> {
    let [a, b, c] = [(); 3].map(|()| format!("k{}", rng.u8(..6)));
    let [from, to] = [(); 2].map(|()| format!("list{}", rng.u8(..4)));
    let value = rng.u32(..).to_string().repeat(if rng.u8(..8) == 0 { 900 } else { 1 });
    let [pop_end, push_end] = [(); 2].map(|()| if rng.bool() { "LEFT" } else { "RIGHT" });
    let pause = if rng.u8(..4) == 0 { PAUSE } else { "" };
    let script = format!(
        "redis.call('APPEND', KEYS[1], 'a') {pause} return redis.call('APPEND', KEYS[1], 'b')"
    );
    let any_key = script.replacen("KEYS[1]", "ARGV[1]", 1).replace("KEYS[1]", "ARGV[2]");
    let writes: [&[&str]; 4] =
        [&["APPEND", &a, &value], &["SET", &b, "1"], &["LPOP", &from], &["INCR", &c]];
    let requests: &[&[&str]] = match rng.u8(..21) {
        19.. => &writes.repeat(10),
        0..3 => &[&["MSET", &a, &value, &b, &value, &c, &value]],
        3 | 4 => &[&["MGET", &a, &b, &from, &c]],
        5 => &[&["DEL", &a, &b]],
        6 => &[&["MSETNX", &a, &value, &b, &value]],
        7 | 8 => &[&["LMOVE", &from, &to, pop_end, push_end]],
        9 => &[&["RPOPLPUSH", &from, &a]],
        10 => &[&["RPUSH", &from, &value, "x"]],
        11 => &[&["LRANGE", &from, "0", "-1"], &["STRLEN", &a]],
        12 => &[&["MULTI"], &["APPEND", &a, "c"], &["INCR", &a], &["GET", &a], &["EXEC"]],
        13 => &[&["MULTI"], &["STRLEN", &a], &["EXISTS", &b], &["EXEC"]],
        14 => &[&["MULTI"], &["APPEND", &a, "d"], &["APPEND", &b, "e"], &["EXEC"]],
        15 => &[&["EVAL", &any_key, "0", &a, &b]],
        _ => &[&["EVAL", &script, "1", &a]],
    };
    requests.iter().map(|args| args.iter().map(|word| (*word).to_owned()).collect()).collect()
}

/// The replies to a random pipeline, while the disks stall now and then.
fn run_pipeline(sim: &mut SimNode, seed: u64) -> String {
    let (at, mut rng) = (sim.connect(0), fastrand::Rng::with_seed(seed));
    for round in 0..12 {
        let requests: Vec<_> = (0..12).flat_map(|_| random_request(&mut rng)).collect();
        let encoded =
            |args: &Vec<String>| encode(&args.iter().map(String::as_bytes).collect::<Vec<_>>());
        let end = format!("end{round}");
        let bytes: Vec<u8> = requests.iter().flat_map(encoded).collect();
        sim.deliver_to_idle_node(at, &[bytes, encode(&[b"ECHO", end.as_bytes()])].concat());
        let stalled = rng.usize(..6) % (2 * sim.cores.len());
        sim.stalled.get_mut(stalled).into_iter().for_each(|is_stalled| *is_stalled = true);
        sim.run_until(30, |_| false);
        sim.stalled.fill(false);
        let suffix = format!("{end}\r\n");
        let has_ended = |sim: &SimNode| sim.connection(at).received.ends_with(suffix.as_bytes());
        assert!(sim.run_until(50_000, has_ended), "EAGLE_SEED={seed}: round {round} ends");
    }
    received(sim, at)
}

#[test]
fn pipelines_get_the_replies_of_one_shard() {
    // With holds and with shipping, with stages that fill up and without any.
    for seed in seeds(0..12) {
        let one_shard = SimParams { cores: 1, ..params(seed) };
        let expected = run_pipeline(&mut SimNode::with_stages(one_shard, Config::default()), seed);
        let new = if seed % 3 == 0 { SimNode::with_config } else { SimNode::with_stages };
        let mut sim = holding(new(params(seed), Config::default()));
        if seed % 2 == 1 {
            sim.set_shipping();
        }
        assert!(run_pipeline(&mut sim, seed) == expected, "EAGLE_SEED={seed}");
        let shipped = sim.cores[0].stats().shipped_transactions;
        assert!(direct_count(&sim) + shipped > 0, "EAGLE_SEED={seed}");
    }
}

#[test]
fn a_local_script_follows_commands_whose_events_are_unsent() {
    // The pipeline holds other cores when the script begins. Its slow command must not make the
    // core commit the events, and with them half of the script.
    for seed in seeds(0..4) {
        let mut sim = holding(SimNode::with_stages(params(seed), Config::default()));
        let [client, subscriber] = [0, 1].map(|core| sim.connect(core));
        sim.request(client, &["CONFIG", "SET", "notify-keyspace-events", "KA"]);
        sim.request(subscriber, &["PSUBSCRIBE", "*"]);
        let script = b"redis.call('RPUSH', KEYS[1], 'a') redis.call('LREM', KEYS[1], 0, 'b')";
        let requests = (0..12).flat_map(|nth| {
            let [string, list] = ["string", "list"].map(|name| format!("{name}{nth}").into_bytes());
            [encode(&[b"INCR", &string]), encode(&[b"EVAL", script, b"1", &list])]
        });
        sim.deliver_to_idle_node(client, &requests.collect::<Vec<_>>().concat());
        let has_all = |sim: &SimNode| received(sim, subscriber).matches("rpush").count() == 12;
        assert!(sim.run_until(50_000, has_all), "EAGLE_SEED={seed}");
    }
}

#[test]
fn consecutive_commands_write_their_markers_once() {
    // Ten commands in a pipeline take less of the log than the same ten sent one at a time.
    let log_bytes = |is_pipelined: bool| {
        let mut sim = holding(SimNode::with_stages(params(1), Config::default()));
        let (at, [a, b, c]) = (sim.connect(0), keys_by_core(&sim, "k"));
        let request = ["MSET", &a, "1", &b, "2", &c, "3"];
        let before = sim.cores[1].shard().log_position();
        if is_pipelined {
            sim.deliver_to_idle_node(at, &encode(&request.map(str::as_bytes)).repeat(10));
            assert!(sim.run_until(500, |sim| received(sim, at) == "+OK\r\n".repeat(10)));
        } else {
            request_all(&mut sim, at, &[&request[..]; 10]);
        }
        assert_eq!(direct_count(&sim), 10);
        sim.cores[1].shard().log_position().raw() - before.raw()
    };
    assert!(2 * log_bytes(true) < log_bytes(false));
}

#[test]
fn only_a_deep_pipeline_of_writes_shares_its_commits() {
    // Its writes are members of a batch, and so count as direct transactions.
    for (rounds, is_shared) in [(3, false), (40, true)] {
        let mut sim = holding(SimNode::with_stages(params(1), Config::default()));
        let (at, [a, b, c]) = (sim.connect(0), keys_by_core(&sim, "k"));
        let round = format!("SET {b} 1\r\nSET {c} 1\r\nSET {a} 1\r\n");
        sim.deliver_to_idle_node(at, round.repeat(rounds).as_bytes());
        assert!(sim.run_until(500, |sim| received(sim, at) == "+OK\r\n".repeat(3 * rounds)));
        assert_eq!(direct_count(&sim), if is_shared { 3 * rounds as u64 } else { 0 });
    }
}

#[test]
fn no_reply_of_a_batch_is_sent_before_all_its_writes() {
    // Without a stage each part needs a write, and the last shard's hangs. Only the first command
    // writes there. The keys of all its commands stay locked meanwhile.
    let mut sim = holding(SimNode::with_config(params(2), Config::default()));
    let ([writer, reader], [a, b, c]) =
        ([0, 1].map(|core| sim.connect(core)), keys_by_core(&sim, "k"));
    sim.stalled[2] = true;
    let pipeline = format!("MSET {a} 1 {c} 1\r\nMSET {a} 2 {b} 2\r\nMGET {b} {c}\r\nGET {a}\r\n");
    sim.deliver_to_idle_node(writer, pipeline.as_bytes());
    sim.run_until(300, |_| false);
    send(&mut sim, reader, &[&["GET", &b]]);
    let has_reply =
        |sim: &SimNode| [writer, reader].iter().any(|at| !received(sim, *at).is_empty());
    assert!(!sim.run_until(1000, has_reply));
    sim.stalled[2] = false;
    let replies = "+OK\r\n+OK\r\n*2\r\n$1\r\n2\r\n$1\r\n1\r\n$1\r\n2\r\n";
    let is_done =
        |sim: &SimNode| received(sim, writer) == replies && received(sim, reader) == "$1\r\n2\r\n";
    assert!(sim.run_until(2000, is_done), "{}", received(&sim, writer));
    assert_eq!(direct_count(&sim), 4);
}

#[test]
fn batched_transactions_on_single_shards_wait_for_each_write() {
    // Two of the three shards cannot write. The batch ends while the client queues a transaction.
    let mut sim = holding(SimNode::with_config(params(2), Config::default()));
    let (at, [a, b, c]) = (sim.connect(0), keys_by_core(&sim, "k"));
    (sim.stalled[1], sim.stalled[2]) = (true, true);
    let increment = |key: &String| format!("MULTI\r\nINCR {key}\r\nEXEC\r\n");
    let pipeline = [&b, &c, &a].map(increment).concat() + &format!("MULTI\r\nINCR {b}\r\n");
    sim.deliver_to_idle_node(at, pipeline.as_bytes());
    for core in [1, 2] {
        assert!(!sim.run_until(500, |sim| received(sim, at).contains(':')), "core {core}");
        sim.stalled[core] = false;
    }
    send(&mut sim, at, &[&["EXEC"]]);
    let reply = |count: u8| format!("+OK\r\n+QUEUED\r\n*1\r\n:{count}\r\n");
    assert!(sim.run_until(2000, |sim| received(sim, at) == [1, 1, 1, 2].map(reply).concat()));
    sim.restart(&Config::default(), true, &mut fastrand::Rng::with_seed(1)).expect("it opens");
    sim.run_until(100, |_| false);
    let at = sim.connect(0);
    let values = RespValue::Array(["1", "2", "1"].map(bulk).into());
    assert_eq!(sim.request(at, &["MGET", &a, &b, &c]), values);
}

#[test]
fn a_blocked_client_is_served_between_the_commands_of_a_batch() {
    // The second command would take the item back.
    for seed in 0..8 {
        let mut sim = holding(SimNode::with_stages(params(seed), Config::default()));
        let ([mover, blocked], [_, from, to]) =
            ([0, 1].map(|core| sim.connect(core)), keys_by_core(&sim, "list"));
        sim.request(mover, &["RPUSH", &from, "x"]);
        sim.clear_received(mover);
        send(&mut sim, blocked, &[&["BLPOP", &to, "0"]]);
        sim.run_until(200, |_| false);
        sim.deliver_to_idle_node(
            mover,
            format!("RPOPLPUSH {from} {to}\r\nRPOPLPUSH {to} {from}\r\n").as_bytes(),
        );
        assert!(sim.run_until(2000, |sim| received(sim, mover) == "$1\r\nx\r\n$-1\r\n"), "{seed}");
        assert!(sim.run_until(2000, |sim| received(sim, blocked).ends_with("x\r\n")), "{seed}");
    }
}

#[test]
fn a_steady_load_of_transactions_causes_few_syncs() {
    // An epoch begins each second, and syncs a shard twice, besides the periodic sync.
    let mut sim = holding(SimNode::with_stages(params(1), Config::default()));
    let (at, [a, b, c]) = (sim.connect(0), keys_by_core(&sim, "k"));
    let (start_us, syncs_before) = (sim.now().mono_us, sim.syncs[1]);
    while sim.now().mono_us < start_us + 3_000_000 {
        sim.deliver_to_idle_node(at, format!("MSET {a} 1 {b} 1 {c} 1\r\n").as_bytes());
        sim.run_until(6, |_| false);
    }
    let syncs = sim.syncs[1] - syncs_before;
    assert!((2..=12).contains(&syncs), "{syncs} syncs");
}

//! Tests atomic slot migration between real nodes, under writes and with nodes killed at any step.
//! No acknowledged write is lost or duplicated.

#![expect(clippy::print_stdout, reason = "the output shows which node was killed when")]

mod commands;
mod crossings;
mod definitions;
mod expiry;
mod key_by_key;

use std::{
    collections::BTreeMap,
    env,
    io::{Read as _, Write as _},
    net::{SocketAddr, TcpStream},
    ops::RangeInclusive,
    panic::{AssertUnwindSafe, catch_unwind},
    process::Command,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use eagle_resp::Value;
use eagle_shard::slot::SlotId;
use eagle_tests::{
    cluster::{Cluster, ClusterClient, Node, PATIENCE, text},
    process::eagledb_path,
    wire::{Wire, encode},
};

/// The `cluster-node-timeout` in tests that kill nodes.
const TIMEOUT_MS: &str = "1500";

fn until(cluster: &Cluster, what: &str, mut is_so: impl FnMut() -> bool) {
    let until = Instant::now() + PATIENCE;
    while !is_so() {
        if Instant::now() > until {
            let logs = cluster.nodes.iter().map(|node| node.process.log());
            panic!("{what}: {}", logs.collect::<Vec<_>>().join("\n-----\n"));
        }
        thread::sleep(Duration::from_millis(10));
    }
}

/// Sends a request on a new connection. Returns `None` after a short timeout.
fn ask(node: SocketAddr, words: &[&str]) -> Option<Value> {
    let mut stream = TcpStream::connect_timeout(&node, Duration::from_millis(300)).ok()?;
    stream.set_read_timeout(Some(Duration::from_secs(5))).ok()?;
    let words: Vec<&[u8]> = words.iter().map(|word| word.as_bytes()).collect();
    stream.write_all(&encode(&words)).ok()?;
    let (mut received, mut chunk) = (Vec::new(), [0; 64 << 10]);
    loop {
        match stream.read(&mut chunk) {
            Ok(read @ 1..) => received.extend_from_slice(&chunk[..read]),
            _ => return None,
        }
        if let Ok(Some((value, _))) = Value::parse(&received) {
            return Some(value);
        }
    }
}

/// The fields of the newest migration that a node knows.
fn newest(node: SocketAddr) -> BTreeMap<String, String> {
    let Some(Value::Array(moves)) = ask(node, &["CLUSTER", "GETSLOTMIGRATIONS"]) else {
        return BTreeMap::new();
    };
    let Some(Value::Array(fields)) = moves.first() else { return BTreeMap::new() };
    fields.chunks(2).map(|pair| (text(&pair[0]), text(&pair[1]))).collect()
}

fn state(node: SocketAddr) -> String {
    newest(node).remove("state").unwrap_or_default()
}

/// The index, ID and slots of each primary, according to the first reachable node.
fn primaries(cluster: &Cluster) -> Vec<(usize, String, String)> {
    let of = |line: &str| {
        let words: Vec<&str> = line.split(' ').collect();
        let port: u16 = words[1].split(['@', ':']).nth(1)?.parse().ok()?;
        let node = (0..cluster.nodes.len()).find(|node| cluster.port(*node) == port)?;
        let slots = words.get(8..).unwrap_or_default().join(" ");
        words[2].contains("master").then(|| (node, words[0].to_owned(), slots))
    };
    for node in &cluster.nodes {
        if let Some(reply) = ask(node.process.address(), &["CLUSTER", "NODES"]) {
            return text(&reply).lines().filter_map(of).collect();
        }
    }
    Vec::new()
}

/// Slots that the first of three nodes has.
const FIRST: RangeInclusive<u16> = 0..=5460;
/// Slots that the second of two nodes has.
const SECOND: RangeInclusive<u16> = 8192..=16383;

/// A key in one of these slots, with this number.
fn key(slots: &RangeInclusive<u16>, number: usize) -> String {
    let names = (0..).map(|tag| format!("{{{tag}}}:{number}"));
    let is_it = |name: &String| slots.contains(&SlotId::of(name.as_bytes()).get());
    names.skip(10 * number).find(is_it).expect("there are such names")
}

/// Clients append to lists in these slots while `work` migrates them `moves` times. No append is
/// lost or duplicated, and each client is redirected once per migration.
fn while_clients_append(port: u16, slots: &RangeInclusive<u16>, moves: u32, work: impl FnOnce()) {
    let is_over = &AtomicBool::new(false);
    thread::scope(|scope| {
        let append = move |writer: usize| {
            let (mut client, name) = (ClusterClient::new(port), key(slots, writer));
            let (list, mut pushed) = (format!("{name}:list"), 0);
            while !is_over.load(Ordering::Acquire) {
                pushed += 1;
                let reply = client.ask(&["RPUSH", &list, &pushed.to_string()]);
                assert_eq!(reply, Value::Integer(pushed), "{list}");
                assert_eq!(client.ask(&["LLEN", &list]), Value::Integer(pushed));
            }
            (client.sent_on, pushed)
        };
        let writers: Vec<_> = (0..3).map(|writer| scope.spawn(move || append(writer))).collect();
        let done = catch_unwind(AssertUnwindSafe(work));
        is_over.store(true, Ordering::Release);
        for writer in writers {
            let ([moved, asked, again], pushed) = writer.join().expect("no write was lost");
            println!("{pushed} writes, redirected {moved} times");
            // The last migration may have finished after its last request.
            assert!([moves, moves - 1].contains(&moved), "{moved}");
            assert_eq!([asked, again], [0; 2]);
        }
        done.expect("the slots have moved");
    });
}

/// How many slots each node has, as the first one knows it.
fn shares(cluster: &Cluster) -> Vec<usize> {
    let mut shares = vec![0; cluster.nodes.len()];
    for (node, _, slots) in primaries(cluster) {
        let size = |range: &str| {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            let number = |text: &str| text.parse::<usize>().expect("a slot");
            number(last) + 1 - number(first)
        };
        shares[node] = slots.split_whitespace().map(size).sum();
    }
    shares
}

#[test]
fn new_nodes_take_their_shares_by_themselves() {
    // Two nodes start at the same time, and take their shares one after the other.
    let mut cluster = Cluster::start(3, &["--pool", "none", "--shards", "2"]);
    cluster.create(3);
    let place = cluster.place(0);
    let words = ["--pool", "none", "--shards", "2", "--cluster-rebalance", "auto"];
    let words = [&words[..], &["--cluster-join", &place]].concat();
    let port = cluster.port(0);
    // These slots go to the fourth node.
    while_clients_append(port, &(4096..=5460), 1, || {
        cluster.nodes.extend([Node::start(&words), Node::start(&words)]);
        let is_even = |shares: Vec<usize>| shares.iter().all(|share| (3276..3278).contains(share));
        until(&cluster, "each has a fifth", || is_even(shares(&cluster)));
    });
}

/// Runs `eagle-node cluster` against the first node, and checks that it succeeds.
fn manage(cluster: &Cluster, words: &[&str]) {
    let node = &cluster.nodes[0];
    let (port, bus) = (cluster.port(0).to_string(), node.bus.to_string());
    let mut command = Command::new(eagledb_path());
    command.arg("cluster").args(words).args(["--port", &port, "--cluster-port", &bus]);
    let output = command.output().expect("it runs");
    assert!(output.status.success(), "{words:?}: {output:?}");
}

#[test]
fn a_tool_deals_slots_and_empties_a_node() {
    // Rebalancing by memory gives each node about the same number of slots if there is little data.
    let cluster = Cluster::start(3, &["--pool", "none", "--shards", "1"]);
    let (port, bus) = (cluster.port(0).to_string(), cluster.nodes[0].bus.to_string());
    for node in [1, 2] {
        let met = cluster.wire(node).text(&["CLUSTER", "MEET", "127.0.0.1", &port, &bus]);
        assert_eq!(text(&met), "OK");
    }
    assert_eq!(text(&cluster.wire(0).text(&["CLUSTER", "ADDSLOTSRANGE", "0", "16383"])), "OK");
    let mut client = ClusterClient::new(cluster.port(0));
    for number in 0..50 {
        client.ask(&["SET", &format!("key:{number}"), &"x".repeat(100 * number)]);
    }
    manage(&cluster, &["rebalance", "--by", "memory"]);
    let dealt = shares(&cluster);
    assert!(dealt.iter().all(|share| (5300..5600).contains(share)), "{dealt:?}");
    manage(&cluster, &["drain", &cluster.id(1)]);
    let dealt = shares(&cluster);
    assert!(dealt[1] == 0 && dealt.iter().sum::<usize>() == 16384, "{dealt:?}");
    for number in 0..50 {
        let reply = client.ask(&["STRLEN", &format!("key:{number}")]);
        assert_eq!(reply, Value::Integer(100 * number));
    }
}

/// Subscribes to the deletions of each node.
fn deletions(cluster: &Cluster) -> Vec<Wire> {
    let subscribe = |node| {
        let mut wire = cluster.wire(node);
        wire.text(&["SUBSCRIBE", "__keyevent@0__:del"]);
        wire
    };
    (0..cluster.nodes.len()).map(subscribe).collect()
}

#[test]
fn clients_are_sent_on_once() {
    // Values of all types migrate back and forth while clients write. There is no other error, and
    // no key is left behind or visible too early. Removing migrated keys emits no deletion events.
    let words = ["--pool", "none", "--shards", "2", "--notify-keyspace-events", "Eg"];
    let cluster = Cluster::start(3, &words);
    cluster.create(3);
    let deletions = deletions(&cluster);
    let mut client = ClusterClient::new(cluster.port(0));
    for number in 0..300 {
        let name = key(&FIRST, number);
        for words in [
            vec!["SET", &name, "1"],
            vec!["HSET", &format!("{name}h"), "a", "1", "b", "2"],
            vec!["RPUSH", &format!("{name}l"), "x", "y"],
            vec!["ZADD", &format!("{name}z"), "1", "m"],
            vec!["XADD", &format!("{name}x"), "1-1", "f", "v"],
            vec!["SET", &format!("{name}e"), "1", "PX", "1"],
        ] {
            client.ask(&words);
        }
    }
    let ids: Vec<String> = (0..3).map(|node| cluster.id(node)).collect();
    let count = |cluster: &Cluster| -> i64 { cluster.sizes().iter().sum() };
    while_clients_append(cluster.port(0), &FIRST, 4, || {
        for (from, to) in [(0, 1), (1, 0), (0, 2), (2, 0)] {
            let words = ["CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", "0", "5460", "NODE", &ids[to]];
            let source = cluster.nodes[from].process.address();
            until(&cluster, "it begins", || {
                ask(source, &words) == Some(Value::Simple(b"OK".to_vec()))
            });
            until(&cluster, "the slots move", || state(source) == "success");
            let target = cluster.nodes[to].process.address();
            until(&cluster, "the target knows it", || state(target) == "success");
        }
    });
    let expected = 300 * 5 + 3;
    until(&cluster, "no key is left behind", || count(&cluster) == expected);
    for (node, mut wire) in deletions.into_iter().enumerate() {
        let is_here = |key: &String| cluster.wire(node).text(&["DEL", key]) == Value::Integer(0);
        let unknown = (0..).map(|number| format!("unknown:{number}")).find(is_here);
        let unknown = unknown.expect("a key of this node");
        cluster.wire(node).text(&["SET", &unknown, "1"]);
        cluster.wire(node).text(&["DEL", &unknown]);
        let Ok(Value::Array(told)) = wire.reply() else { panic!("an event") };
        assert_eq!(told.last().map(text), Some(unknown), "node {node}");
    }
    for number in 0..300 {
        let name = key(&FIRST, number);
        assert_eq!(text(&client.ask(&["GET", &name])), "1");
        assert_eq!(client.ask(&["HLEN", &format!("{name}h")]), Value::Integer(2));
        assert_eq!(client.ask(&["ZCARD", &format!("{name}z")]), Value::Integer(1));
        assert_eq!(client.ask(&["XLEN", &format!("{name}x")]), Value::Integer(1));
    }
}

/// Two primaries, each with half of the slots and a replica.
fn two_groups(arguments: &[&str]) -> Cluster {
    let words = [&["--cluster-node-timeout", TIMEOUT_MS], arguments].concat();
    let cluster = Cluster::start(4, &words);
    let (port, bus) = (cluster.port(0).to_string(), cluster.nodes[0].bus.to_string());
    let ids: Vec<String> = (0..4).map(|node| cluster.id(node)).collect();
    let ok = |node: usize, words: &[&str]| {
        until(&cluster, &words.join(" "), || text(&cluster.wire(node).text(words)) == "OK");
    };
    (1..4).for_each(|node| ok(node, &["CLUSTER", "MEET", "127.0.0.1", &port, &bus]));
    ok(0, &["CLUSTER", "ADDSLOTSRANGE", "0", "8191"]);
    ok(1, &["CLUSTER", "ADDSLOTSRANGE", "8192", "16383"]);
    ok(2, &["CLUSTER", "REPLICATE", &ids[0]]);
    ok(3, &["CLUSTER", "REPLICATE", &ids[1]]);
    cluster
}

/// Like `two_groups`, with replicas in sync and a timeout that a busy machine does not reach.
fn stable_groups(arguments: &[&str]) -> Cluster {
    let cluster = two_groups(&[&["--cluster-node-timeout", "30000"], arguments].concat());
    (0..2).for_each(|primary| await_in_sync(&cluster, primary, 1));
    cluster
}

fn await_in_sync(cluster: &Cluster, primary: usize, replicas: usize) {
    let is_so = || cluster.field(primary, "eagle_replicas_in_sync") == replicas.to_string();
    until(cluster, "the number of replicas in sync", is_so);
}

/// Sends a command until the reply is `OK`.
fn insist(cluster: &Cluster, node: usize, words: &[&str]) {
    until(cluster, &words.join(" "), || text(&cluster.wire(node).text(words)) == "OK");
}

/// Fails over to a replica gracefully, and waits until the old primary is in sync with it.
fn fail_over(cluster: &Cluster, replica: usize) {
    until(cluster, "the replica takes over", || {
        cluster.field(replica, "role") == "master" || {
            cluster.wire(replica).text(&["CLUSTER", "FAILOVER"]);
            false
        }
    });
    await_in_sync(cluster, replica, 1);
}

/// Appends numbers to a list until stopped. Returns those that were acknowledged.
fn write(nodes: &[SocketAddr], key: &str, is_over: &AtomicBool) -> Vec<u64> {
    let (mut acknowledged, mut at, mut rng) = (Vec::new(), nodes[0], fastrand::Rng::new());
    let mut number = 1;
    while !is_over.load(Ordering::Acquire) {
        match ask(at, &["RPUSH", key, &number.to_string()]) {
            Some(Value::Integer(len)) => {
                acknowledged.push(number);
                assert!(len >= acknowledged.len() as i64, "{key}: {len} of {acknowledged:?}");
                number += 1;
            }
            Some(Value::Error(line)) => {
                let line = String::from_utf8_lossy(&line).into_owned();
                let port = line.rsplit(':').next().and_then(|port| port.parse::<u16>().ok());
                let place = nodes.iter().find(|node| Some(node.port()) == port);
                at = place.copied().unwrap_or(nodes[rng.usize(..nodes.len())]);
                thread::sleep(Duration::from_millis(2));
            }
            // The write may have executed.
            _ => {
                number += 1;
                at = nodes[rng.usize(..nodes.len())];
                thread::sleep(Duration::from_millis(5));
            }
        }
    }
    acknowledged
}

/// Kills and restarts a node during a migration, which must still finish.
fn harm(cluster: &mut Cluster, rng: &mut fastrand::Rng, victim: usize) {
    let mut found = Vec::new();
    until(cluster, "both groups have a primary", || {
        found = primaries(cluster);
        found.len() == 2
            && found.iter().all(|(node, ..)| cluster.field(*node, "eagle_replicas_in_sync") == "1")
    });
    let has = |slots: &str| slots.split(['-', ' ']).next() == Some("0");
    let source = found.iter().position(|(.., slots)| has(slots)).expect("an owner of slot 0");
    let (source, target) = (&found[source], &found[1 - source]);
    let at = cluster.nodes[source.0].process.address();
    let words = ["CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", "0", "8191", "NODE", &target.1];
    until(cluster, "it begins", || ask(at, &words) == Some(Value::Simple(b"OK".to_vec())));
    let name = newest(at).remove("name").unwrap_or_default();
    let step = ["connecting", "snapshotting", "replicating", "failover-paused"][rng.usize(..4)];
    let (begun, most) = (Instant::now(), Duration::from_secs(3));
    while begun.elapsed() < most && ![step, "success"].contains(&&*state(at)) {}
    thread::sleep(Duration::from_micros(rng.u64(..30_000)));
    let others: Vec<usize> = (0..cluster.nodes.len())
        .filter(|node| found.iter().all(|(primary, ..)| primary != node))
        .collect();
    let node = [source.0, target.0, others[0], others[1]][victim];
    println!("node {node} is killed while the move is {} ({step})", state(at));
    cluster.nodes[node].process.signal("KILL");
    cluster.nodes[node].process.wait(PATIENCE).expect("it is killed");
    if rng.bool() {
        thread::sleep(Duration::from_millis(rng.u64(..4000)));
    }
    cluster.nodes[node].begin_again();
    until(cluster, "the slots have moved, or stay", || {
        let nodes = cluster.nodes.iter();
        let known: Vec<_> = nodes.map(|node| newest(node.process.address())).collect();
        let is_active = |of: &BTreeMap<String, String>| {
            let state = of.get("state").map_or("", |state| state);
            of.get("name") == Some(&name) && !["success", "failed", "cancelled"].contains(&state)
        };
        known.iter().any(|of| of.get("name") == Some(&name)) && !known.iter().any(is_active)
    });
}

#[test]
fn no_write_is_lost_or_doubled_when_a_node_dies_while_slots_move() {
    // Source, target and their replicas, each once at a random step; 100 rounds with EAGLE_LONG=1.
    let seed = env::var("EAGLE_SEED").ok().and_then(|seed| seed.parse().ok());
    let seed = seed.unwrap_or_else(|| fastrand::u64(..));
    println!("EAGLE_SEED={seed}");
    let mut rng = fastrand::Rng::with_seed(seed);
    let mut cluster = two_groups(&["--shards", "1"]);
    let nodes: Vec<SocketAddr> = cluster.nodes.iter().map(|node| node.process.address()).collect();
    let mut client = ClusterClient::new(cluster.port(0));
    let fixed: Vec<String> = (0..200).map(|number| key(&FIRST, number)).collect();
    fixed.iter().for_each(|name| assert_eq!(text(&client.ask(&["SET", name, name])), "OK"));
    let rounds = if env::var("EAGLE_LONG").is_ok_and(|long| long == "1") { 100 } else { 4 };
    let is_over = &AtomicBool::new(false);
    let written: Vec<(String, Vec<u64>)> = thread::scope(|scope| {
        let nodes = &nodes;
        let writers: Vec<_> = (0..4)
            .map(|writer| {
                let name =
                    format!("{}:list", key(if writer > 0 { &FIRST } else { &SECOND }, writer));
                scope.spawn(move || {
                    let written = write(nodes, &name, is_over);
                    (name, written)
                })
            })
            .collect();
        let harmed = catch_unwind(AssertUnwindSafe(|| {
            (0..rounds).for_each(|round| harm(&mut cluster, &mut rng, round % 4));
        }));
        is_over.store(true, Ordering::Release);
        let written = writers.into_iter().map(|writer| writer.join().expect("it writes"));
        let written = written.collect();
        harmed.expect("each death is survived");
        written
    });
    let mut client = ClusterClient::new(cluster.port(0));
    for (name, acknowledged) in &written {
        let Value::Array(found) = client.ask(&["LRANGE", name, "0", "-1"]) else {
            panic!("a list")
        };
        let found: Vec<u64> = found.iter().filter_map(|word| text(word).parse().ok()).collect();
        assert!(found.windows(2).all(|pair| pair[0] < pair[1]), "{name}: {found:?}");
        let lost: Vec<&u64> =
            acknowledged.iter().filter(|number| !found.contains(number)).collect();
        assert!(lost.is_empty() && !found.is_empty(), "{name}: {lost:?} are lost");
        println!("{name}: {} writes", acknowledged.len());
    }
    fixed.iter().for_each(|name| assert_eq!(text(&client.ask(&["GET", name])), *name));
}

//! Tests atomic slot migration between real nodes, under writes and with nodes killed at any step.
//! No acknowledged write is lost or duplicated.

mod commands;
mod definitions;
mod expiry;
mod key_by_key;
mod open_slot;
mod previous_release;
mod search;

use std::{
    collections::BTreeMap,
    io::{Read as _, Write as _},
    net::{SocketAddr, TcpStream},
    ops::RangeInclusive,
    panic::{AssertUnwindSafe, catch_unwind},
    process::Command,
    sync::atomic::{AtomicBool, AtomicI64, Ordering},
    thread,
    time::{Duration, Instant},
};

use eagle_resp::RespValue;
use eagle_shard::slot::SlotId;
use eagle_tests::{
    cluster::{
        CLUSTER_TIMEOUT, ClusterClient, ClusterNode, LONG_TIMEOUT_MS, TestCluster, fault_seed, text,
    },
    process::eagledb_path,
    raw_client::{RawClient, encode},
    rounds, wait,
};

/// The `cluster-node-timeout` in tests that kill nodes.
const TIMEOUT_MS: u64 = 1_500;
/// The pause between the requests of a client, which would otherwise keep a CPU busy.
const CLIENT_PAUSE: Duration = Duration::from_millis(5);

fn wait_until(cluster: &TestCluster, what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + CLUSTER_TIMEOUT;
    while !condition() {
        if Instant::now() > deadline {
            let logs = cluster.nodes.iter().map(|node| node.process.log());
            panic!("{what}: {}", logs.collect::<Vec<_>>().join("\n-----\n"));
        }
        thread::sleep(Duration::from_millis(20));
    }
}

/// Sends a request on a new connection. Returns `None` if the node is down or closes it.
fn send_command(node: SocketAddr, args: &[&str]) -> Option<RespValue> {
    let mut stream = TcpStream::connect(node).ok()?;
    stream.set_read_timeout(Some(CLUSTER_TIMEOUT)).ok()?;
    let args: Vec<&[u8]> = args.iter().map(|word| word.as_bytes()).collect();
    stream.write_all(&encode(&args)).ok()?;
    let (mut received, mut chunk) = (Vec::new(), [0; 64 << 10]);
    loop {
        match stream.read(&mut chunk) {
            Ok(read @ 1..) => received.extend_from_slice(&chunk[..read]),
            _ => return None,
        }
        if let Ok(Some((value, _))) = RespValue::parse(&received) {
            return Some(value);
        }
    }
}

/// The fields of the newest migration that a node knows.
fn newest_migration(node: SocketAddr) -> BTreeMap<String, String> {
    let Some(RespValue::Array(moves)) = send_command(node, &["CLUSTER", "GETSLOTMIGRATIONS"])
    else {
        return BTreeMap::new();
    };
    let Some(RespValue::Array(fields)) = moves.first() else { return BTreeMap::new() };
    fields.chunks(2).map(|pair| (text(&pair[0]), text(&pair[1]))).collect()
}

pub(crate) fn migration_state(node: SocketAddr) -> String {
    newest_migration(node).remove("state").unwrap_or_default()
}

/// The index, ID and slots of each primary, according to the first reachable node.
fn primaries(cluster: &TestCluster) -> Vec<(usize, String, String)> {
    let of = |line: &str| {
        let args: Vec<&str> = line.split(' ').collect();
        let port: u16 = args[1].split(['@', ':']).nth(1)?.parse().ok()?;
        let node = (0..cluster.nodes.len()).find(|node| cluster.port(*node) == port)?;
        let slots = args.get(8..).unwrap_or_default().join(" ");
        args[2].contains("master").then(|| (node, args[0].to_owned(), slots))
    };
    for node in &cluster.nodes {
        if let Some(reply) = send_command(node.process.address(), &["CLUSTER", "NODES"]) {
            return text(&reply).lines().filter_map(of).collect();
        }
    }
    Vec::new()
}

/// Slots that the first of three nodes has.
const FIRST_SLOTS: RangeInclusive<u16> = 0..=5460;
/// Slots that the second of two nodes has.
const SECOND_SLOTS: RangeInclusive<u16> = 8192..=16383;

/// A key in one of these slots, with this number.
fn key(slots: &RangeInclusive<u16>, number: usize) -> String {
    let names = (0..).map(|tag| format!("{{{tag}}}:{number}"));
    let is_in_range = |name: &String| slots.contains(&SlotId::of(name.as_bytes()).get());
    names.skip(10 * number).find(is_in_range).expect("there are such names")
}

/// Clients append to lists in these slots while `work` migrates them `migrations` times. No append
/// is lost or duplicated, and each client is redirected once per migration. Between two migrations,
/// `work` calls its argument, which waits until each client has appended again.
fn while_clients_append(
    port: u16,
    slots: &RangeInclusive<u16>,
    migrations: u32,
    work: impl FnOnce(&dyn Fn()),
) {
    let stop = &AtomicBool::new(false);
    let counts = &[(); 3].map(|()| AtomicI64::new(0));
    let await_appends = || {
        for count in counts {
            // The first of them may have been in flight.
            let enough = count.load(Ordering::Acquire) + 2;
            wait::wait_until("each client appends", || count.load(Ordering::Acquire) >= enough);
        }
    };
    thread::scope(|scope| {
        let append = move |writer: usize| {
            let (mut client, name) = (ClusterClient::new(port), key(slots, writer));
            let (list, mut pushed) = (format!("{name}:list"), 0);
            while !stop.load(Ordering::Acquire) {
                pushed += 1;
                let reply = client.request(&["RPUSH", &list, &pushed.to_string()]);
                assert_eq!(reply, RespValue::Integer(pushed), "{list}");
                assert_eq!(client.request(&["LLEN", &list]), RespValue::Integer(pushed));
                counts[writer].store(pushed, Ordering::Release);
                thread::sleep(CLIENT_PAUSE);
            }
            (client.redirects, pushed)
        };
        let writers: Vec<_> = (0..3).map(|writer| scope.spawn(move || append(writer))).collect();
        let done = catch_unwind(AssertUnwindSafe(|| {
            await_appends();
            work(&await_appends);
            await_appends();
        }));
        stop.store(true, Ordering::Release);
        for writer in writers {
            let ([moved, ask_count, again], pushed) = writer.join().expect("no write was lost");
            println!("{pushed} writes, redirected {moved} times");
            assert_eq!(moved, migrations);
            assert_eq!([ask_count, again], [0; 2]);
        }
        done.expect("the slots have moved");
    });
}

/// How many slots each node has, as the first one knows it.
fn slot_counts(cluster: &TestCluster) -> Vec<usize> {
    let mut counts = vec![0; cluster.nodes.len()];
    for (node, _, slots) in primaries(cluster) {
        let size = |range: &str| {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            let number = |text: &str| text.parse::<usize>().expect("a slot");
            number(last) + 1 - number(first)
        };
        counts[node] = slots.split_whitespace().map(size).sum();
    }
    counts
}

#[test]
#[ignore = "needs redis-cli"]
fn new_nodes_take_their_shares_by_themselves() {
    // Two nodes start at the same time, and take their shares one after the other.
    let mut cluster = TestCluster::start(3, &["--pool", "none", "--shards", "2"]);
    cluster.create(3);
    let address = cluster.bus_address(0);
    let args = ["--pool", "none", "--shards", "2", "--cluster-rebalance", "auto"];
    let args = [&args[..], &["--cluster-join", &address]].concat();
    let port = cluster.port(0);
    // These slots go to the fourth node.
    while_clients_append(port, &(4096..=5460), 1, |_| {
        cluster.nodes.extend([ClusterNode::start(&args), ClusterNode::start(&args)]);
        let is_even = |counts: Vec<usize>| counts.iter().all(|share| (3276..3278).contains(share));
        wait_until(&cluster, "each has a fifth", || is_even(slot_counts(&cluster)));
    });
}

/// Runs `eagle-node cluster` against the first node, and checks that it succeeds.
fn run_cluster_tool(cluster: &TestCluster, args: &[&str]) {
    cluster.await_agreement();
    let node = &cluster.nodes[0];
    let (port, bus) = (cluster.port(0).to_string(), node.bus_port.to_string());
    let mut command = Command::new(eagledb_path());
    command.arg("cluster").args(args).args(["--port", &port, "--cluster-port", &bus]);
    let output = command.output().expect("it runs");
    assert!(output.status.success(), "{args:?}: {output:?}");
    cluster.await_agreement();
}

#[test]
#[ignore = "slow"]
fn the_cluster_tool_rebalances_and_drains() {
    // Rebalancing by memory gives each node about the same number of slots if there is little data.
    let cluster = TestCluster::start(3, &["--pool", "none", "--shards", "1"]);
    (1..3).for_each(|node| cluster.meet(node, 0));
    assert_eq!(text(&cluster.connect(0).call(&["CLUSTER", "ADDSLOTSRANGE", "0", "16383"])), "OK");
    let mut client = ClusterClient::new(cluster.port(0));
    for number in 0..50 {
        client.request(&["SET", &format!("key:{number}"), &"x".repeat(100 * number)]);
    }
    run_cluster_tool(&cluster, &["rebalance", "--by", "memory"]);
    let counts = slot_counts(&cluster);
    assert!(counts.iter().all(|share| (5300..5600).contains(share)), "{counts:?}");
    run_cluster_tool(&cluster, &["drain", &cluster.id(1)]);
    let counts = slot_counts(&cluster);
    assert!(counts[1] == 0 && counts.iter().sum::<usize>() == 16384, "{counts:?}");
    for number in 0..50 {
        let reply = client.request(&["STRLEN", &format!("key:{number}")]);
        assert_eq!(reply, RespValue::Integer(100 * number));
    }
}

/// Subscribes to the deletions of each node.
fn deletions(cluster: &TestCluster) -> Vec<RawClient> {
    let subscribe = |node| {
        let mut conn = cluster.connect(node);
        conn.call(&["SUBSCRIBE", "__keyevent@0__:del"]);
        conn
    };
    (0..cluster.nodes.len()).map(subscribe).collect()
}

#[test]
#[ignore = "needs redis-cli"]
fn clients_are_redirected_once_per_migration() {
    // Values of all types migrate back and forth while clients write. There is no other error, and
    // no key is left behind or visible too early. Removing migrated keys emits no deletion events.
    let args = ["--pool", "none", "--shards", "2", "--notify-keyspace-events", "Eg"];
    let cluster = TestCluster::start(3, &args);
    cluster.create(3);
    let deletions = deletions(&cluster);
    let mut client = ClusterClient::new(cluster.port(0));
    for number in 0..300 {
        let name = key(&FIRST_SLOTS, number);
        for args in [
            vec!["SET", &name, "1"],
            vec!["HSET", &format!("{name}h"), "a", "1", "b", "2"],
            vec!["RPUSH", &format!("{name}l"), "x", "y"],
            vec!["ZADD", &format!("{name}z"), "1", "m"],
            vec!["XADD", &format!("{name}x"), "1-1", "f", "v"],
            vec!["SET", &format!("{name}e"), "1", "PX", "1"],
        ] {
            client.request(&args);
        }
    }
    let ids: Vec<String> = (0..3).map(|node| cluster.id(node)).collect();
    let count = |cluster: &TestCluster| -> i64 { cluster.key_counts().iter().sum() };
    while_clients_append(cluster.port(0), &FIRST_SLOTS, 4, |await_appends| {
        for (from, to) in [(0, 1), (1, 0), (0, 2), (2, 0)] {
            let args = ["CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", "0", "5460", "NODE", &ids[to]];
            let source = cluster.nodes[from].process.address();
            wait_until(&cluster, "it begins", || {
                send_command(source, &args) == Some(RespValue::Simple(b"OK".to_vec()))
            });
            wait_until(&cluster, "the slots move", || migration_state(source) == "success");
            let target = cluster.nodes[to].process.address();
            wait_until(&cluster, "the target knows it", || migration_state(target) == "success");
            await_appends();
        }
    });
    let expected = 300 * 5 + 3;
    wait_until(&cluster, "no key is left behind", || count(&cluster) == expected);
    for (node, mut conn) in deletions.into_iter().enumerate() {
        let is_here =
            |key: &String| cluster.connect(node).call(&["DEL", key]) == RespValue::Integer(0);
        let unknown = (0..).map(|number| format!("unknown:{number}")).find(is_here);
        let unknown = unknown.expect("a key of this node");
        cluster.connect(node).call(&["SET", &unknown, "1"]);
        cluster.connect(node).call(&["DEL", &unknown]);
        let Ok(RespValue::Array(event)) = conn.reply() else { panic!("an event") };
        assert_eq!(event.last().map(text), Some(unknown), "node {node}");
    }
    for number in 0..300 {
        let name = key(&FIRST_SLOTS, number);
        assert_eq!(text(&client.request(&["GET", &name])), "1");
        assert_eq!(client.request(&["HLEN", &format!("{name}h")]), RespValue::Integer(2));
        assert_eq!(client.request(&["ZCARD", &format!("{name}z")]), RespValue::Integer(1));
        assert_eq!(client.request(&["XLEN", &format!("{name}x")]), RespValue::Integer(1));
    }
}

/// Two primaries, each with half of the slots and a replica in sync.
fn stable_groups(arguments: &[&str]) -> TestCluster {
    let cluster = TestCluster::start(4, arguments);
    let ids: Vec<String> = (0..4).map(|node| cluster.id(node)).collect();
    let ok = |node: usize, args: &[&str]| {
        wait_until(&cluster, &args.join(" "), || text(&cluster.connect(node).call(args)) == "OK");
    };
    (1..4).for_each(|node| cluster.meet(node, 0));
    ok(0, &["CLUSTER", "ADDSLOTSRANGE", "0", "8191"]);
    ok(1, &["CLUSTER", "ADDSLOTSRANGE", "8192", "16383"]);
    ok(2, &["CLUSTER", "REPLICATE", &ids[0]]);
    ok(3, &["CLUSTER", "REPLICATE", &ids[1]]);
    (0..2).for_each(|primary| await_in_sync(&cluster, primary, 1));
    cluster
}

fn await_in_sync(cluster: &TestCluster, primary: usize, replicas: usize) {
    let condition =
        || cluster.info_field(primary, "eagle_replicas_in_sync") == replicas.to_string();
    wait_until(cluster, "the number of replicas in sync", condition);
}

/// Sends a command until the reply is `OK`.
pub(crate) fn retry_until_ok(cluster: &TestCluster, node: usize, args: &[&str]) {
    wait_until(cluster, &args.join(" "), || text(&cluster.connect(node).call(args)) == "OK");
}

/// Fails over to a replica gracefully, and waits until the old primary is in sync with it.
fn fail_over(cluster: &TestCluster, replica: usize) {
    cluster.fail_over(replica);
    await_in_sync(cluster, replica, 1);
}

/// Appends numbers to a list until stopped. Returns those that were acknowledged.
fn run_writer(nodes: &[SocketAddr], key: &str, stop: &AtomicBool) -> Vec<u64> {
    let (mut acknowledged, mut at, mut rng) = (Vec::new(), nodes[0], fastrand::Rng::with_seed(1));
    let mut number = 1;
    while !stop.load(Ordering::Acquire) {
        thread::sleep(2 * CLIENT_PAUSE);
        match send_command(at, &["RPUSH", key, &number.to_string()]) {
            Some(RespValue::Integer(len)) => {
                acknowledged.push(number);
                assert!(len >= acknowledged.len() as i64, "{key}: {len} of {acknowledged:?}");
                number += 1;
            }
            Some(RespValue::Error(line)) => {
                let line = String::from_utf8_lossy(&line).into_owned();
                let port = line.rsplit(':').next().and_then(|port| port.parse::<u16>().ok());
                let address = nodes.iter().find(|node| Some(node.port()) == port);
                at = address.copied().unwrap_or(nodes[rng.usize(..nodes.len())]);
            }
            // The write may have executed.
            _ => {
                number += 1;
                at = nodes[rng.usize(..nodes.len())];
            }
        }
    }
    acknowledged
}

/// Starts to migrate the first half of the slots to the other group, if both groups are healthy.
/// Returns the source, the target and the name of the migration.
fn try_to_start_migration(cluster: &TestCluster) -> Option<(usize, usize, String)> {
    let found = <[_; 2]>::try_from(primaries(cluster)).ok()?;
    let is_healthy = |node: usize| cluster.info_field(node, "eagle_replicas_in_sync") == "1";
    found.iter().all(|(node, ..)| is_healthy(*node)).then_some(())?;
    let source =
        found.iter().position(|(.., slots)| slots.split(['-', ' ']).next() == Some("0"))?;
    let ((source, ..), (target, target_id, _)) = (&found[source], &found[1 - source]);
    let at = cluster.nodes[*source].process.address();
    let args = ["CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", "0", "8191", "NODE", target_id];
    (text(&send_command(at, &args)?) == "OK").then_some(())?;
    Some((*source, *target, newest_migration(at).remove("name")?))
}

/// Kills and restarts a node during a migration, which must still finish.
fn kill_during_migration(cluster: &mut TestCluster, rng: &mut fastrand::Rng, victim: usize) {
    // A node that has just restarted may still name the previous primaries or owners.
    let (source, target, name) = wait::wait_for(|| {
        try_to_start_migration(cluster).ok_or_else(|| "a migration begins".to_owned())
    });
    let at = cluster.nodes[source].process.address();
    let step = ["connecting", "snapshotting", "replicating", "failover-paused"][rng.usize(..4)];
    let (started, most) = (Instant::now(), Duration::from_secs(3));
    while started.elapsed() < most && ![step, "success"].contains(&&*migration_state(at)) {
        thread::sleep(Duration::from_millis(1));
    }
    thread::sleep(Duration::from_micros(rng.u64(..30_000)));
    let others: Vec<usize> =
        (0..cluster.nodes.len()).filter(|node| ![source, target].contains(node)).collect();
    let node = [source, target, others[0], others[1]][victim];
    println!("node {node} is killed while the move is {} ({step})", migration_state(at));
    cluster.nodes[node].process.signal("KILL");
    cluster.nodes[node].process.wait(CLUSTER_TIMEOUT).expect("it is killed");
    if rng.bool() {
        thread::sleep(Duration::from_millis(rng.u64(..4000)));
    }
    cluster.nodes[node].start_again();
    wait_until(cluster, "the slots have moved, or stay", || {
        let nodes = cluster.nodes.iter();
        let known: Vec<_> = nodes.map(|node| newest_migration(node.process.address())).collect();
        let is_active = |of: &BTreeMap<String, String>| {
            let status = of.get("state").map_or("", |status| status);
            of.get("name") == Some(&name) && !["success", "failed", "cancelled"].contains(&status)
        };
        known.iter().any(|of| of.get("name") == Some(&name)) && !known.iter().any(is_active)
    });
}

#[test]
#[ignore = "slow"]
fn no_write_is_lost_or_doubled_when_a_node_dies_while_slots_move() {
    // Source, target and their replicas, each once at a random step.
    let mut rng = fastrand::Rng::with_seed(fault_seed(1));
    let mut cluster = stable_groups(&["--shards", "1"]);
    let nodes: Vec<SocketAddr> = cluster.nodes.iter().map(|node| node.process.address()).collect();
    let mut client = ClusterClient::new(cluster.port(0));
    let fixed: Vec<String> = (0..200).map(|number| key(&FIRST_SLOTS, number)).collect();
    fixed.iter().for_each(|name| assert_eq!(text(&client.request(&["SET", name, name])), "OK"));
    cluster.await_voters(3);
    cluster.set_node_timeout(TIMEOUT_MS);
    let stop = &AtomicBool::new(false);
    let written: Vec<(String, Vec<u64>)> = thread::scope(|scope| {
        let nodes = &nodes;
        let writers: Vec<_> = (0..4)
            .map(|writer| {
                let name = format!(
                    "{}:list",
                    key(if writer > 0 { &FIRST_SLOTS } else { &SECOND_SLOTS }, writer)
                );
                scope.spawn(move || {
                    let written = run_writer(nodes, &name, stop);
                    (name, written)
                })
            })
            .collect();
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            (0..rounds(4, 10))
                .for_each(|round| kill_during_migration(&mut cluster, &mut rng, round % 4));
            cluster.set_node_timeout(LONG_TIMEOUT_MS);
        }));
        stop.store(true, Ordering::Release);
        let written = writers.into_iter().map(|writer| writer.join().expect("it writes"));
        let written = written.collect();
        outcome.expect("each death is survived");
        written
    });
    let mut client = ClusterClient::new(cluster.port(0));
    for (name, acknowledged) in &written {
        let RespValue::Array(found) = client.request(&["LRANGE", name, "0", "-1"]) else {
            panic!("a list")
        };
        let found: Vec<u64> = found.iter().filter_map(|word| text(word).parse().ok()).collect();
        assert!(found.windows(2).all(|pair| pair[0] < pair[1]), "{name}: {found:?}");
        let lost: Vec<&u64> =
            acknowledged.iter().filter(|number| !found.contains(number)).collect();
        assert!(lost.is_empty() && !found.is_empty(), "{name}: {lost:?} are lost");
        println!("{name}: {} writes", acknowledged.len());
    }
    fixed.iter().for_each(|name| assert_eq!(text(&client.request(&["GET", name])), *name));
}

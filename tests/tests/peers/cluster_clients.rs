//! Tests Redis Cluster clients and tools against real nodes: redis-cli creates the cluster and
//! migrates slots, client libraries use it, and no acknowledged write is lost during migration.

use std::{
    collections::BTreeMap,
    process::{Command, Stdio},
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use eagle_resp::RespValue;
use eagle_shard::slot::SlotId;
use eagle_tests::{
    cluster::{CLUSTER_TIMEOUT, ClusterClient, ClusterNode, TestCluster, text},
    oracles,
    ports::free_ports,
    rounds,
    wait::wait_until,
};

#[test]
#[ignore = "needs redis-cli"]
fn redis_cli_creates_and_changes_a_cluster() {
    // The keys stay available through create, reshard, add-node, fix, check and del-node. They are
    // in the lowest slots, which redis-cli migrates first.
    let cluster = TestCluster::start(4, &["--pool", "none", "--shards", "2"]);
    cluster.create(3);
    let first = cluster.address(0);
    let mut client = ClusterClient::new(cluster.port(0));
    let is_low = |key: &String| SlotId::of(key.as_bytes()).get() < 30;
    let keys: Vec<String> =
        (0..).map(|number| format!("key:{number}")).filter(is_low).take(200).collect();
    keys.iter().for_each(|key| assert_eq!(text(&client.request(&["SET", key, key])), "OK"));
    let ids: Vec<String> = (0..4).map(|node| cluster.id(node)).collect();
    let reshard = |from: usize, to: usize| {
        let flags =
            ["--cluster-from", &ids[from], "--cluster-to", &ids[to], "--cluster-slots", "10"];
        let _ = cluster.run_cluster_cli("reshard", &[&[first.as_str()][..], &flags].concat());
    };
    reshard(0, 1);
    let _ = cluster.run_cluster_cli("add-node", &[&cluster.bus_address(3), &first]);
    reshard(0, 3);
    let sizes = cluster.key_counts();
    assert!(
        [0, 1, 3].iter().all(|node| sizes[*node] > 0) && sizes.iter().sum::<i64>() == 200,
        "{sizes:?}"
    );
    // A client started a migration, moved one key or all of them, and disconnected.
    for (key, moves_all) in [(&keys[0], false), (&keys[1], true)] {
        let slot = SlotId::of(key.as_bytes()).get().to_string();
        let get = |node: usize| text(&cluster.connect(node).call(&["GET", key]));
        let from = (0..4).find(|node| get(*node) == **key).expect("a node has the key");
        let to = (from + 1) % 3;
        let send_command = |node: usize, args: &[&str]| cluster.connect(node).call(args);
        for (node, args) in [
            (to, &["CLUSTER", "SETSLOT", &slot, "IMPORTING", &ids[from]][..]),
            (from, &["CLUSTER", "SETSLOT", &slot, "MIGRATING", &ids[to]]),
        ] {
            assert_eq!(text(&send_command(node, args)), "OK");
        }
        cluster.await_agreement();
        let RespValue::Array(here) =
            send_command(from, &["CLUSTER", "GETKEYSINSLOT", &slot, "100"])
        else {
            panic!("a list of keys")
        };
        let port = cluster.port(to).to_string();
        for moved in here.iter().take(if moves_all { 100 } else { 1 }) {
            let name = text(moved);
            let args = ["MIGRATE", "127.0.0.1", &port, &name, "0", "50000"];
            assert_eq!(text(&send_command(from, &args)), "OK");
        }
        let fixed = cluster.run_cluster_cli("fix", &[&first]);
        assert!(fixed.contains(&format!("Fixing open slot {slot}")), "{fixed}");
        let checked = cluster.run_cluster_cli("check", &[&first]);
        assert!(!checked.contains("[WARNING]"), "{fixed} {checked}");
        assert_eq!(text(&client.request(&["GET", key])), **key, "{fixed}");
    }
    reshard(3, 0);
    let _ = cluster.run_cluster_cli("del-node", &[&first, &ids[3]]);
    let checked = cluster.run_cluster_cli("check", &[&first]);
    assert!(
        checked.contains("[OK] All 16384 slots covered.") && !checked.contains("[WARNING]"),
        "{checked}"
    );
    assert_eq!(cluster.key_counts()[3], 0);
    keys.iter().for_each(|key| assert_eq!(text(&client.request(&["GET", key])), *key));
    assert!(client.redirects[0] > 0, "it was redirected");
}

#[test]
fn a_node_rejoins_its_cluster_after_a_restart() {
    // The node keeps its keys and slots, and accepts topology changes.
    let mut node = ClusterNode::start(&["--shards", "2"]);
    let send_command = |node: &ClusterNode, args: &[&str]| {
        let deadline = Instant::now() + CLUSTER_TIMEOUT;
        loop {
            let reply = text(&node.connect().call(args));
            if !reply.starts_with("CLUSTERDOWN") || Instant::now() > deadline {
                return reply;
            }
            thread::sleep(Duration::from_millis(10));
        }
    };
    assert_eq!(send_command(&node, &["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]), "OK");
    assert_eq!(send_command(&node, &["SET", "key", "value"]), "OK");
    assert_eq!(send_command(&node, &["CLUSTER", "DELSLOTS", "16383"]), "OK");
    node.restart("TERM");
    assert_eq!(send_command(&node, &["CLUSTER", "ADDSLOTS", "16383"]), "OK");
    assert_eq!(node.cluster_info("slots_assigned"), "16384");
    assert_eq!(send_command(&node, &["GET", "key"]), "value");
}

#[test]
#[ignore = "needs redis-cli"]
fn clients_use_a_cluster() {
    // redis-py, ioredis and redis-benchmark discover the slots, also with one port per shard.
    for shard_ports in [false, true] {
        let ports: Vec<String> = (0..3).map(|_| free_ports(2).to_string()).collect();
        let mut cluster = TestCluster { nodes: Vec::new() };
        for port in &ports {
            let port = if shard_ports { port } else { "0" };
            let args = ["--pool", "none", "--shards", "2", "--shard-ports", port];
            cluster.nodes.push(ClusterNode::start(&args));
        }
        cluster.create(3);
        let port = cluster.port(0).to_string();
        let mut commands = Vec::from(["cluster.py", "cluster.js"].map(oracles::client_script));
        for command in &mut commands {
            command.arg(&port);
        }
        let mut benchmark = Command::new("redis-benchmark");
        benchmark.args([
            "--cluster",
            "-p",
            &port,
            "-t",
            "set,get",
            "-n",
            "3000",
            "-r",
            "1000",
            "-q",
        ]);
        commands.push(benchmark);
        for mut command in commands {
            let output = command.output().expect("it runs");
            let printed = [output.stdout, output.stderr].concat();
            let printed = String::from_utf8_lossy(&printed);
            assert!(output.status.success() && !printed.contains("rror"), "{command:?}: {printed}");
        }
    }
}

/// A program for each client library, which appends to a list in slot 3300.
fn appenders() -> Vec<Command> {
    let mut commands = vec![oracles::client_script("moves.py")];
    for library in ["ioredis", "redis"] {
        let mut command = oracles::client_script("moves.js");
        command.arg(library);
        commands.push(command);
    }
    commands
}

#[test]
#[ignore = "needs Python"]
fn client_libraries_are_redirected_once_by_an_atomic_migration() {
    // redis-py, ioredis and node-redis append to a list while its slot migrates, and check each
    // length. The nodes count exactly one error reply, a MOVED. There is no third node, because it
    // could learn of the migration late and report the old owner. The nodes have pools, because a
    // target without one rejects the source's WAITAOF.
    let cluster = TestCluster::start(2, &["--shards", "2"]);
    let send_command = |node: usize, args: &[&str]| text(&cluster.connect(node).call(args));
    assert_eq!(send_command(0, &["CLUSTER", "ADDSLOTSRANGE", "0", "8191"]), "OK");
    assert_eq!(send_command(1, &["CLUSTER", "ADDSLOTSRANGE", "8192", "16383"]), "OK");
    cluster.meet(1, 0);
    cluster.await_agreement();
    wait_until("both nodes serve", || {
        cluster.nodes.iter().all(|node| node.cluster_info("state") == "ok")
    });
    let len = |node: usize| match cluster.connect(node).call(&["LLEN", "{b}list"]) {
        RespValue::Integer(len) => len,
        other => panic!("{other:?}"),
    };
    for (round, mut command) in appenders().into_iter().enumerate() {
        let (from, to) = (round % 2, 1 - round % 2);
        command.arg(cluster.port(0).to_string()).stderr(Stdio::piped());
        let program = command.spawn().expect("it runs");
        wait_until("the program appends", || len(from) > 10);
        (0..2).for_each(|node| assert_eq!(send_command(node, &["CONFIG", "RESETSTAT"]), "OK"));
        let id = cluster.id(to);
        let args = ["CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", "3000", "3999", "NODE", &id];
        assert_eq!(send_command(from, &args), "OK");
        wait_until("the slots move", || {
            let slots = send_command(to, &["CLUSTER", "NODES"]);
            let own = slots.lines().find(|line| line.contains("myself")).unwrap_or_default();
            own.contains([" 0-8191", " 3000-3999"][to])
        });
        let before = len(to);
        wait_until("the program continues", || len(to) > before + 10);
        assert_eq!(send_command(to, &["SET", "{b}end", "1"]), "OK");
        let output = program.wait_with_output().expect("it ends");
        let printed = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{command:?}: {printed}");
        let errors: String =
            (0..2).map(|node| send_command(node, &["INFO", "errorstats"])).collect();
        let errors: Vec<&str> = errors.lines().filter(|line| line.contains(":count=")).collect();
        assert_eq!(errors, ["errorstat_MOVED:count=1"], "{command:?}");
        assert_eq!(cluster.connect(to).call(&["DEL", "{b}list", "{b}end"]), RespValue::Integer(2));
    }
}

#[test]
#[ignore = "needs redis-cli"]
fn no_write_is_lost_while_slots_move() {
    // Slots migrate back and forth, key by key, while clients write and delete. Each key has one
    // writer, which always knows its value. It goes on until a client has got an ASK.
    const WRITERS: u64 = 4;
    const TAGS: u64 = 8;
    const MIGRATIONS_MIN: usize = 12;
    let seconds = rounds(0, 60) as u64;
    let has_asked = &AtomicBool::new(false);
    let cluster = TestCluster::start(3, &["--pool", "none", "--shards", "2"]);
    cluster.create(3);
    let (stop, port) = (&AtomicBool::new(false), cluster.port(0));
    let left = thread::scope(|scope| {
        let writers: Vec<_> = (0..WRITERS)
            .map(|writer| scope.spawn(move || run_writer(writer, port, stop, has_asked)))
            .collect();
        let deadline = Instant::now() + Duration::from_secs(seconds);
        let end = StopOnDrop(stop);
        let (ids, mut moved, mut rng) = (
            (0..3).map(|node| cluster.id(node)).collect::<Vec<_>>(),
            0,
            fastrand::Rng::with_seed(WRITERS),
        );
        while Instant::now() < deadline
            || moved < MIGRATIONS_MIN
            || !has_asked.load(Ordering::Relaxed)
        {
            assert!(Instant::now() < deadline + 3 * CLUSTER_TIMEOUT, "no ASK in {moved} moves");
            let slot = SlotId::of(format!("{{{}}}", rng.u64(..TAGS)).as_bytes());
            moved += usize::from(cluster.move_slot(&ids, slot, rng.usize(1..3)).is_some());
        }
        drop(end);
        writers.into_iter().map(|writer| writer.join().expect("no write was lost")).sum::<i64>()
    });
    assert_eq!(cluster.key_counts().iter().sum::<i64>(), left, "each key is on one node");
}

/// Stops the writers on drop, even if a migration failed.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Release);
    }
}

/// Reads and then writes or deletes keys until stopped. Returns the number of remaining keys.
fn run_writer(writer: u64, port: u16, stop: &AtomicBool, has_asked: &AtomicBool) -> i64 {
    let (mut client, mut rng) = (ClusterClient::new(port), fastrand::Rng::with_seed(writer));
    let mut state: BTreeMap<String, String> = BTreeMap::new();
    let mut number = 0;
    while !stop.load(Ordering::Acquire) {
        let key = format!("{{{}}}:{writer}:{}", rng.u32(..8), rng.u32(..20));
        let seen = client.request(&["GET", &key]);
        has_asked.fetch_or(client.redirects[1] > 0, Ordering::Relaxed);
        let wanted =
            state.get(&key).map_or(RespValue::Null, |value| RespValue::Bulk(value.clone().into()));
        assert_eq!(seen, wanted, "{key} of writer {writer}");
        if rng.u32(..4) == 0 {
            let had = i64::from(state.remove(&key).is_some());
            assert_eq!(
                client.request(&["DEL", &key]),
                RespValue::Integer(had),
                "{key} of writer {writer}"
            );
        } else {
            number += 1;
            let value = format!("{number}");
            assert_eq!(text(&client.request(&["SET", &key, &value])), "OK");
            state.insert(key, value);
        }
    }
    for (key, value) in &state {
        assert_eq!(text(&client.request(&["GET", key])), *value, "{key} of writer {writer}");
    }
    state.len() as i64
}

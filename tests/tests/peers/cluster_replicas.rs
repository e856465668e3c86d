//! Tests replicas in a cluster of real nodes: redis-cli adds, changes and removes them, and client
//! libraries read from them.

use std::{
    env,
    path::Path,
    process::Command,
    thread,
    time::{Duration, Instant},
};

use eagle_shard::slot::SlotId;
use eagle_tests::{
    cluster::{Cluster, ClusterClient, Node, PATIENCE, text},
    documents,
    process::Process,
    wire::Wire,
};

fn until(what: &str, mut is_so: impl FnMut() -> bool) {
    let until = Instant::now() + PATIENCE;
    while !is_so() {
        assert!(Instant::now() < until, "{what}");
        thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn redis_cli_makes_replicas_and_clients_read_from_them() {
    // create, add-node, rebalance, check and del-node. redis-py and ioredis find the replicas by
    // themselves, and read there.
    let mut cluster = Cluster::start(6, &["--pool", "none", "--shards", "1"]);
    cluster.create_with_replicas(1);
    until("replicas are connected", || (3..6).all(|node| cluster.follows(node)));
    let script = |name| Path::new(env!("CARGO_MANIFEST_DIR")).join("clients").join(name);
    let port = cluster.port(0).to_string();
    let mut commands = Vec::new();
    match env::var_os("EAGLE_PYTHON") {
        Some(python) => commands.push((Command::new(python), script("replicas.py"))),
        None => println!("skipped: redis-py is not installed (EAGLE_PYTHON is not set)"),
    }
    match env::var_os("EAGLE_NODE_MODULES") {
        Some(modules) => {
            let mut command = Command::new("node");
            command.env("NODE_PATH", modules);
            commands.push((command, script("replicas.js")));
        }
        None => println!("skipped: ioredis is not installed (EAGLE_NODE_MODULES is not set)"),
    }
    for (mut command, script) in commands {
        let output = command.arg(script).arg(&port).output().expect("it runs");
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{command:?}: {said}");
        let reads: Vec<String> = (3..6).map(|node| cluster.field(node, "cmdstat_get")).collect();
        assert!(reads.iter().all(|line| line.starts_with("calls=")), "{command:?}: {reads:?}");
    }
    let (first, keys) = (cluster.address(0), cluster.sizes());
    cluster.nodes.push(Node::start(&["--pool", "none", "--shards", "1"]));
    let (new, primary) = (cluster.place(6), cluster.id(0));
    let flags = ["--cluster-slave", "--cluster-master-id", &primary];
    let _ = cluster.manage("add-node", &[&[&*new, &first][..], &flags].concat());
    until("it has completed a full sync", || cluster.follows(6) && cluster.sizes()[6] == keys[0]);
    let _ = cluster.manage("rebalance", &[&first]);
    let checked = cluster.manage("check", &[&first]);
    assert!(checked.contains("2 additional replica(s)") && !checked.contains("[WARNING]"));
    let _ = cluster.manage("del-node", &[&first, &cluster.id(6)]);
    until("it has left without its keys", || {
        cluster.sizes()[6] == 0 && cluster.field(6, "role") == "master"
    });
}

#[test]
fn a_replica_follows_again_after_a_restart() {
    // After a graceful shutdown no full sync is needed, even for the old primary.
    let mut cluster = Cluster::start(2, &["--shards", "2"]);
    let ask = |cluster: &Cluster, node: usize, words: &[&str]| {
        assert_eq!(text(&cluster.wire(node).text(words)), "OK", "{words:?}");
    };
    let (port, bus) = (cluster.port(0).to_string(), cluster.nodes[0].bus.to_string());
    ask(&cluster, 0, &["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]);
    ask(&cluster, 1, &["CLUSTER", "MEET", "127.0.0.1", &port, &bus]);
    ask(&cluster, 1, &["CLUSTER", "REPLICATE", &cluster.id(0)]);
    until("it has completed a full sync", || cluster.follows(1));
    // The primary hands over to the other node before it exits.
    for (round, node) in [1, 0, 1].into_iter().enumerate() {
        until("it is in sync", || {
            (0..2).any(|node| cluster.field(node, "eagle_replicas_in_sync") == "1")
        });
        let value = round.to_string();
        assert_eq!(text(&ClusterClient::new(cluster.port(0)).ask(&["SET", "a", &value])), "OK");
        cluster.nodes[node].restart("TERM");
        let mut replica = 0;
        until("one replicates the other", || {
            replica = usize::from(cluster.follows(1));
            cluster.follows(replica) && {
                let mut wire = cluster.wire(replica);
                wire.text(&["READONLY"]);
                text(&wire.text(&["GET", "a"])) == value
            }
        });
        // The initial full sync was counted by the previous process.
        let copies = cluster.field(replica, "eagle_link_copies");
        assert_eq!(copies, "0", "{}", cluster.nodes[replica].process.log());
    }
}

#[test]
fn documents_and_filters_move_while_they_change() {
    // Randomly changes JSON documents and Bloom filters while their slots migrate between three
    // primaries with a replica each. Every reply, and the final data on primaries and replicas,
    // must match a standalone node.
    const MOVES: usize = 60;
    // These commands use two keys, or all keys.
    const APART: [&str; 5] = ["JSON.MSET", "RENAME", "COPY", "MOVE", "FLUSHDB"];
    let (alone, mut rng) = (Process::eagledb(&["--pool", "none"]), fastrand::Rng::with_seed(38));
    let cluster = Cluster::start(6, &["--pool", "none", "--shards", "1"]);
    cluster.create_with_replicas(1);
    let ids: Vec<String> = (0..3).map(|node| cluster.id(node)).collect();
    let mut client = ClusterClient::new(cluster.port(0));
    let mut model = Wire::connect(alone.address());
    let documents = (0..5).map(|number| format!("document:{number}"));
    let names: Vec<String> =
        documents.chain((0..3).map(|number| format!("filter:{number}"))).collect();
    thread::scope(|scope| {
        let mover = scope.spawn(|| {
            let slots = names.iter().map(|name| SlotId::of(name.as_bytes())).cycle();
            slots.filter_map(|slot| cluster.move_slot(&ids, slot, 1)).take(MOVES).count()
        });
        while !mover.is_finished() {
            let words = documents::change(&mut rng);
            let words: Vec<&str> =
                words.iter().map(|word| str::from_utf8(word).expect("text")).collect();
            if !APART.contains(&words[0]) {
                assert_eq!(client.ask(&words), model.text(&words), "{words:?}");
            }
        }
    });
    for name in &names {
        let shows: &[&[&str]] = match name.starts_with("filter") {
            true => &[&["BF.INFO", name], &["BF.SCANDUMP", name, "0"], &["BF.SCANDUMP", name, "1"]],
            false => &[&["JSON.GET", name], &["TYPE", name]],
        };
        for words in shows {
            let wanted = model.text(words);
            assert_eq!(client.ask(words), wanted, "{words:?}");
            until("a replica shows the same", || {
                (3..6).any(|node| {
                    let mut wire = cluster.wire(node);
                    wire.text(&["READONLY"]);
                    wire.text(words) == wanted
                })
            });
        }
    }
}

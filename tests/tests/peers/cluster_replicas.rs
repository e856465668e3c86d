//! Tests replicas in a cluster of real nodes: redis-cli adds, changes and removes them, and client
//! libraries read from them.

use std::{
    thread,
    time::{Duration, Instant},
};

use eagle_shard::slot::SlotId;
use eagle_tests::{
    cluster::{CLUSTER_TIMEOUT, ClusterClient, ClusterNode, TestCluster, text},
    documents, oracles,
    process::ServerProcess,
    raw_client::RawClient,
};

fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + CLUSTER_TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "{what}");
        thread::sleep(Duration::from_millis(20));
    }
}

#[test]
#[ignore = "needs redis-cli"]
fn redis_cli_makes_replicas_and_clients_read_from_them() {
    // create, add-node, rebalance, check and del-node. redis-py and ioredis find the replicas by
    // themselves, and read there.
    let mut cluster = TestCluster::start(6, &["--pool", "none", "--shards", "1"]);
    cluster.create_with_replicas(1);
    wait_until("replicas are connected", || (3..6).all(|node| cluster.is_link_up(node)));
    let port = cluster.port(0).to_string();
    for mut command in ["replicas.py", "replicas.js"].map(oracles::client_script) {
        let output = command.arg(&port).output().expect("it runs");
        let printed = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{command:?}: {printed}");
        let reads: Vec<String> =
            (3..6).map(|node| cluster.info_field(node, "cmdstat_get")).collect();
        assert!(reads.iter().all(|line| line.starts_with("calls=")), "{command:?}: {reads:?}");
    }
    let (first, keys) = (cluster.address(0), cluster.key_counts());
    cluster.nodes.push(ClusterNode::start(&["--pool", "none", "--shards", "1"]));
    let (new, primary) = (cluster.bus_address(6), cluster.id(0));
    let flags = ["--cluster-slave", "--cluster-master-id", &primary];
    let _ = cluster.run_cluster_cli("add-node", &[&[&*new, &first][..], &flags].concat());
    wait_until("it has completed a full sync", || {
        cluster.is_link_up(6) && cluster.key_counts()[6] == keys[0]
    });
    let _ = cluster.run_cluster_cli("rebalance", &[&first]);
    let checked = cluster.run_cluster_cli("check", &[&first]);
    assert!(checked.contains("2 additional replica(s)") && !checked.contains("[WARNING]"));
    let _ = cluster.run_cluster_cli("del-node", &[&first, &cluster.id(6)]);
    wait_until("it has left without its keys", || {
        cluster.key_counts()[6] == 0 && cluster.info_field(6, "role") == "master"
    });
}

#[test]
fn a_replica_resumes_after_a_restart() {
    // After a graceful shutdown no full sync is needed, even for the old primary.
    let mut cluster = TestCluster::start(2, &["--shards", "2"]);
    let send_command = |cluster: &TestCluster, node: usize, args: &[&str]| {
        assert_eq!(text(&cluster.connect(node).call(args)), "OK", "{args:?}");
    };
    send_command(&cluster, 0, &["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]);
    cluster.meet(1, 0);
    send_command(&cluster, 1, &["CLUSTER", "REPLICATE", &cluster.id(0)]);
    wait_until("it has completed a full sync", || cluster.is_link_up(1));
    // The primary hands over to the other node before it exits.
    for (round, node) in [1, 0, 1].into_iter().enumerate() {
        wait_until("it is in sync", || {
            (0..2).any(|node| cluster.info_field(node, "eagle_replicas_in_sync") == "1")
        });
        let value = round.to_string();
        assert_eq!(text(&ClusterClient::new(cluster.port(0)).request(&["SET", "a", &value])), "OK");
        cluster.nodes[node].restart("TERM");
        let mut replica = 0;
        wait_until("one replicates the other", || {
            replica = usize::from(cluster.is_link_up(1));
            cluster.is_link_up(replica) && {
                let mut conn = cluster.connect(replica);
                conn.call(&["READONLY"]);
                text(&conn.call(&["GET", "a"])) == value
            }
        });
        // The initial full sync was counted by the previous process.
        let full_syncs = cluster.info_field(replica, "eagle_link_copies");
        assert_eq!(full_syncs, "0", "{}", cluster.nodes[replica].process.log());
    }
}

#[test]
#[ignore = "needs redis-cli"]
fn documents_and_filters_move_while_they_change() {
    // Randomly changes JSON documents and Bloom filters while their slots migrate between three
    // primaries with a replica each. Every reply, and the final data on primaries and replicas,
    // must match a standalone node.
    let migrations = eagle_tests::rounds(16, 60);
    // These commands use two keys, or all keys.
    const MULTI_KEY: [&str; 5] = ["JSON.MSET", "RENAME", "COPY", "MOVE", "FLUSHDB"];
    let (standalone, mut rng) =
        (ServerProcess::eagledb(&["--pool", "none"]), fastrand::Rng::with_seed(38));
    let cluster = TestCluster::start(6, &["--pool", "none", "--shards", "1"]);
    cluster.create_with_replicas(1);
    let ids: Vec<String> = (0..3).map(|node| cluster.id(node)).collect();
    let mut client = ClusterClient::new(cluster.port(0));
    let mut model = RawClient::connect(standalone.address());
    let documents = (0..5).map(|number| format!("document:{number}"));
    let names: Vec<String> =
        documents.chain((0..3).map(|number| format!("filter:{number}"))).collect();
    thread::scope(|scope| {
        let mover = scope.spawn(|| {
            let slots = names.iter().map(|name| SlotId::of(name.as_bytes())).cycle();
            slots.filter_map(|slot| cluster.move_slot(&ids, slot, 1)).take(migrations).count()
        });
        while !mover.is_finished() {
            let args = documents::change(&mut rng);
            let args: Vec<&str> =
                args.iter().map(|word| str::from_utf8(word).expect("text")).collect();
            if !MULTI_KEY.contains(&args[0]) {
                assert_eq!(client.request(&args), model.call(&args), "{args:?}");
            }
        }
    });
    for name in &names {
        let queries: &[&[&str]] = match name.starts_with("filter") {
            true => &[&["BF.INFO", name], &["BF.SCANDUMP", name, "0"], &["BF.SCANDUMP", name, "1"]],
            false => &[&["JSON.GET", name], &["TYPE", name]],
        };
        for args in queries {
            let wanted = model.call(args);
            assert_eq!(client.request(args), wanted, "{args:?}");
            wait_until("a replica shows the same", || {
                (3..6).any(|node| {
                    let mut conn = cluster.connect(node);
                    conn.call(&["READONLY"]);
                    conn.call(args) == wanted
                })
            });
        }
    }
}

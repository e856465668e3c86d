//! Partitions, kills and suspends real nodes, each in its own network namespace. The others
//! continue, and the cluster recovers afterwards.

use std::{
    net::TcpStream,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use eagle_tests::{
    cluster::{CLUSTER_TIMEOUT, text},
    hosts::VirtualHosts,
    process::{ServerProcess, eagledb_path, run_eagledb},
    raw_client::RawClient,
    wait::{wait_for, wait_until},
};
use serde_json::Value;
use tempfile::TempDir;

/// Each node has a host of its own, so they can have the same ports.
const PORT: u16 = 7000;
const SECRET: [&str; 2] = ["--cluster-secret", "a secret of this test"];

/// Three nodes, each with a third of the slots.
struct NamespacedCluster {
    hosts: VirtualHosts,
    dirs: [Arc<TempDir>; 3],
    nodes: [Option<ServerProcess>; 3],
}

impl NamespacedCluster {
    /// Fails if network namespaces are unavailable.
    fn start() -> Self {
        let hosts = VirtualHosts::new(3);
        let dirs = std::array::from_fn(|_| Arc::new(TempDir::new().expect("a directory")));
        let mut cluster = Self { hosts, dirs, nodes: [None, None, None] };
        (0..3).for_each(|node| cluster.start_node(node));
        cluster.await_leader();
        for (node, range) in
            [["0", "5460"], ["5461", "10922"], ["10923", "16383"]].iter().enumerate()
        {
            assert_eq!(
                cluster.request(node, &["CLUSTER", "ADDSLOTSRANGE", range[0], range[1]]),
                "OK"
            );
        }
        cluster
    }

    fn start_node(&mut self, node: usize) {
        let own = self.hosts.address(node);
        let first = format!("{}:{PORT}", self.hosts.address(0));
        let args = ["--shards", "1", "--cluster-enabled", "yes", "--cluster-join", &first];
        let settings = ["--cluster-node-timeout", "2000", "--bind", "127.0.0.1", &own];
        let args = [&args[..], &SECRET, &settings].concat();
        let start = || ServerProcess::start_at(&eagledb_path(), &self.dirs[node], PORT, &[], &args);
        self.nodes[node] = Some(self.hosts.run_on(node, start).expect("it starts"));
    }

    fn node(&mut self, node: usize) -> &mut ServerProcess {
        self.nodes[node].as_mut().expect("it runs")
    }

    /// Sends a command from the node's own host, which partitions do not affect.
    fn request(&self, node: usize, args: &[&str]) -> String {
        let address = ([127, 0, 0, 1], PORT).into();
        text(&self.hosts.run_on(node, || RawClient::connect(address)).call(args))
    }

    fn status(&self, node: usize) -> Value {
        let port = PORT.to_string();
        let args = [&["cluster", "status", "--json", "--port", &port][..], &SECRET].concat();
        let (_, output) = self.hosts.run_on(node, || run_eagledb(&args));
        serde_json::from_str(&output).unwrap_or(Value::Null)
    }

    /// Waits until the nodes know all three and agree on a leader. Returns the leader.
    fn await_leader(&self) -> usize {
        let deadline = Instant::now() + CLUSTER_TIMEOUT;
        loop {
            let all: Vec<Value> = (0..3).map(|node| self.status(node)).collect();
            let leader = &all[0]["leader"];
            let is_complete = |status: &Value| {
                status["leader"] == *leader
                    && status["topology"]["nodes"].as_object().is_some_and(|nodes| nodes.len() == 3)
                    && status["voters"].as_array().is_some_and(|voters| voters.len() == 3)
            };
            let index =
                all.iter().position(|status| !leader.is_null() && status["node"] == *leader);
            match index {
                Some(index) if all.iter().all(is_complete) => return index,
                _ => assert!(Instant::now() < deadline, "{all:#?}"),
            }
            thread::sleep(Duration::from_millis(50));
        }
    }

    /// Commits a topology change through a node, which needs a majority.
    fn commit_change(&self, node: usize) {
        self.wait_for(node, &["CLUSTER", "SETSLOT", "1", "STABLE"], "OK");
    }

    /// Waits until a node gives the expected reply.
    fn wait_for(&self, node: usize, args: &[&str], wanted: &str) {
        wait_for(|| match self.request(node, args) {
            reply if reply == wanted => Ok(()),
            reply => Err(format!("{args:?} of node {node}: {reply}")),
        });
    }

    fn term(&self, node: usize) -> u64 {
        wait_for(|| self.status(node)["term"].as_u64().ok_or_else(|| "a term".to_owned()))
    }
}

/// A key of each node.
const KEYS: [&str; 3] = ["b", "c", "a"];

#[test]
#[ignore = "long: needs network namespaces"]
fn nodes_continue_without_a_partitioned_node() {
    // First a Raft follower, whose return must cause no election, then the leader.
    let cluster = NamespacedCluster::start();
    for (node, key) in KEYS.iter().enumerate() {
        cluster.wait_for(node, &["SET", key, "1"], "OK");
    }
    for is_leader in [false, true] {
        cut_off_and_reconnect(&cluster, is_leader);
    }
}

/// Cuts off the leader or a follower.
fn cut_off_and_reconnect(cluster: &NamespacedCluster, is_leader: bool) {
    let leader = cluster.await_leader();
    let gone = if is_leader { leader } else { (leader + 1) % 3 };
    let (other, third, key) = ((gone + 1) % 3, (gone + 2) % 3, KEYS[gone]);
    cluster.hosts.set_connected(gone, false);
    cluster.commit_change(other);

    // It may have lost its slots by now, so it serves them only if stale reads are allowed.
    let down = "CLUSTERDOWN The cluster is down";
    cluster.wait_for(gone, &["GET", key], down);
    let setting = |name: &str, value: &str| {
        assert_eq!(cluster.request(gone, &["CONFIG", "SET", name, value]), "OK");
    };
    setting("cluster-require-full-coverage", "no");
    assert_eq!(cluster.request(gone, &["GET", key]), down);
    setting("cluster-allow-reads-when-down", "yes");
    cluster.wait_for(gone, &["GET", key], "1");
    assert_eq!(
        cluster.request(gone, &["SET", key, "2"]),
        "CLUSTERDOWN The cluster is down and only accepts read commands"
    );
    setting("cluster-allow-reads-when-down", "no");
    cluster.wait_for(other, &["SET", KEYS[other], "1"], "OK");

    // It knows the changes that it missed by the time it serves again.
    let epoch = |node| {
        let info = cluster.request(node, &["CLUSTER", "INFO"]);
        let line = info.lines().find(|line| line.starts_with("cluster_current_epoch"));
        line.map(str::to_owned)
    };
    // The node that has the highest epoch keeps it.
    let bumps =
        |node: &usize| cluster.request(*node, &["CLUSTER", "BUMPEPOCH"]).starts_with("BUMPED");
    let bumped =
        wait_for(|| [third, other].into_iter().find(bumps).ok_or_else(|| "a new epoch".to_owned()));
    assert!(cluster.term(gone) <= cluster.term(bumped), "its return would force an election");
    cluster.hosts.set_connected(gone, true);
    cluster.wait_for(gone, &["SET", key, "1"], "OK");
    assert_eq!(epoch(gone), epoch(bumped));
}

#[test]
#[ignore = "long: needs network namespaces"]
fn nodes_continue_when_the_link_between_two_breaks() {
    // The link between the leader and another node fails. The third relays their messages, so all
    // know the leader, serve their keys and can change the cluster.
    let cluster = NamespacedCluster::start();
    let leader = cluster.await_leader();
    let other = (leader + 1) % 3;
    cluster.hosts.set_link([leader, other], false);
    // Wait until `cluster-node-timeout` has passed and open connections are dropped.
    thread::sleep(Duration::from_secs(5));
    for (node, key) in KEYS.iter().enumerate() {
        cluster.wait_for(node, &["SET", key, "1"], "OK");
    }
    cluster.commit_change(other);
    cluster.await_leader();
    cluster.hosts.set_link([leader, other], true);
    cluster.commit_change(other);
}

#[test]
#[ignore = "long: needs network namespaces"]
fn nodes_continue_when_their_leader_dies_stops_or_exits() {
    // Each time the leader is replaced, and comes back with its keys.
    let mut cluster = NamespacedCluster::start();
    for (node, key) in KEYS.iter().enumerate() {
        cluster.wait_for(node, &["SET", key, "1"], "OK");
    }
    for signal in ["KILL", "STOP", "TERM"] {
        let gone = cluster.await_leader();
        cluster.node(gone).signal(signal);
        cluster.commit_change((gone + 1) % 3);
        if signal == "STOP" {
            cluster.node(gone).signal("CONT");
        } else {
            assert!(cluster.node(gone).wait(CLUSTER_TIMEOUT).is_some());
            cluster.start_node(gone);
        }
        cluster.wait_for(gone, &["GET", KEYS[gone]], "1");
    }
}

#[test]
#[ignore = "long: needs network namespaces"]
fn both_ends_give_up_a_replication_link_that_loses_its_packets() {
    // No timeout of the protocol ends. First the replica waits for a reply with nothing to send,
    // then both ends retransmit.
    let hosts = VirtualHosts::new(2);
    let servers = [0, 1].map(|host| {
        let (dir, own) = (Arc::new(TempDir::new().expect("a directory")), hosts.address(host));
        let args = format!("--protected-mode no --repl-timeout 86400 --bind 127.0.0.1 {own}");
        let args: Vec<&str> = args.split(' ').collect();
        let start = || ServerProcess::start_at(&eagledb_path(), &dir, PORT, &[], &args);
        hosts.run_on(host, start).expect("it starts")
    });
    let expect = |host: usize, args: &[&str], wanted: &str| {
        let mut client = hosts.run_on(host, || RawClient::connect(([127, 0, 0, 1], PORT).into()));
        wait_for(|| match text(&client.call(args)) {
            reply if reply.contains(wanted) => Ok(()),
            reply => Err(format!("'{wanted}' in {reply}")),
        });
    };
    servers[0].signal("STOP");
    expect(1, &["REPLICAOF", &hosts.address(0), &PORT.to_string()], "OK");
    wait_for(|| {
        // The queues of the primary's socket: nothing to send, and the 33 bytes of a PING to read.
        let sockets = std::fs::read_to_string(format!("/proc/{}/net/tcp", servers[0].pid()));
        let sockets = sockets.expect("the process exists");
        if sockets.contains(" 00000000:00000021 ") { Ok(()) } else { Err(sockets) }
    });
    hosts.set_link([0, 1], false);
    assert!(servers[1].wait_for_log("No link to"));
    servers[0].signal("CONT");
    hosts.set_link([0, 1], true);
    expect(1, &["INFO", "replication"], "master_link_status:up");

    hosts.set_link([0, 1], false);
    expect(0, &["SET", "key", "value"], "OK");
    expect(0, &["INFO", "replication"], "connected_slaves:0");
    expect(1, &["INFO", "replication"], "master_link_status:down");
    hosts.set_link([0, 1], true);
    expect(1, &["GET", "key"], "value");
    expect(0, &["INFO", "stats"], "sync_full:1\r");
}

#[test]
#[ignore = "long: needs network namespaces"]
fn a_new_node_refuses_other_hosts() {
    // It has neither a password nor a secret. `protected-mode no` opens all but the admin port.
    let hosts = VirtualHosts::new(2);
    let (dir, own) = (Arc::new(TempDir::new().expect("a directory")), hosts.address(0));
    let args = format!("--cluster-enabled yes --admin-port 9121 --bind 127.0.0.1 {own}");
    let args: Vec<&str> = args.split(' ').collect();
    let start = || ServerProcess::start_at(&eagledb_path(), &dir, PORT, &[], &args);
    let server = hosts.run_on(0, start).expect("it starts");
    let connect = |host: usize, ip: &str| {
        let address = format!("{ip}:{PORT}").parse().expect("an address");
        hosts.run_on(host, || RawClient::connect(address))
    };
    let answers = |host: usize, ip: &str| {
        let args = ["cluster", "status", "--bind", ip, "--port", &PORT.to_string()];
        hosts.run_on(host, || run_eagledb(&args)).0 == 0
    };
    wait_until("the cluster port answers", || answers(0, "127.0.0.1"));
    assert!(!answers(1, &own) && server.wait_for_log("was closed: it is on another host"));
    assert!(text(&connect(1, &own).reply().expect("a refusal")).starts_with("DENIED"));

    connect(0, "127.0.0.1").call(&["CONFIG", "SET", "protected-mode", "no"]);
    wait_until("the other host is accepted", || answers(1, &own));
    assert!(server.wait_for_log("can change the cluster"));
    assert_eq!(text(&connect(1, &own).call(&["PING"])), "PONG");
    assert!(hosts.run_on(0, || TcpStream::connect(("127.0.0.1", 9121))).is_ok());
    assert!(hosts.run_on(1, || TcpStream::connect((own.as_str(), 9121))).is_err());
}

#[test]
#[ignore = "long: needs network namespaces"]
fn a_cluster_on_several_hosts_keeps_running_without_a_secret() {
    // It is formed without protected mode, and restarts with it. To a node, each address but a
    // loopback address is that of another host.
    let hosts = VirtualHosts::new(1);
    let own = hosts.address(0);
    let nodes = [PORT, PORT + 1].map(|port| (port, Arc::new(TempDir::new().expect("a directory"))));
    for (assigned, mode) in [(1, "no"), (2, "yes")] {
        let args = format!(
            "--shards 1 --cluster-enabled yes --cluster-join {own}:{PORT} --bind {own} 127.0.0.1 \
             --cluster-announce-ip {own} --protected-mode {mode}"
        );
        let args: Vec<&str> = args.split(' ').collect();
        let servers = nodes.each_ref().map(|(port, dir)| {
            let start = || ServerProcess::start_at(&eagledb_path(), dir, *port, &[], &args);
            hosts.run_on(0, start).expect("it starts")
        });
        let call = |node: usize, args: &[&str]| {
            let address = servers[node].address();
            text(&hosts.run_on(0, || RawClient::connect(address)).call(args))
        };
        let all_report =
            |field: &str| (0..2).all(|node| call(node, &["CLUSTER", "INFO"]).contains(field));
        wait_until("the nodes meet", || all_report("known_nodes:2"));
        wait_until("a change reaches both", || {
            call(1, &["CLUSTER", "ADDSLOTS", &assigned.to_string()]);
            all_report(&format!("slots_assigned:{assigned}"))
        });
        // With protected mode, only the members' keys count.
        let status = ["cluster", "status", "--bind", &own, "--port", &PORT.to_string()];
        assert_eq!(hosts.run_on(0, || run_eagledb(&status)).0 == 0, mode == "no");
    }
}

#[test]
#[ignore = "long: needs network namespaces"]
fn protected_mode_refuses_clients_but_no_member() {
    // The password is removed, and the replica must connect again.
    let hosts = VirtualHosts::new(1);
    let own = hosts.address(0);
    let args = format!(
        "--shards 2 --failover-group main --cluster-join {own}:{PORT} --bind {own} 127.0.0.1 \
         --cluster-announce-ip {own} --requirepass pw --cluster-node-timeout 3600000"
    );
    let args: Vec<&str> = args.split(' ').collect();
    let servers = [PORT, PORT + 1].map(|port| {
        let dir = Arc::new(TempDir::new().expect("a directory"));
        let start = || ServerProcess::start_at(&eagledb_path(), &dir, port, &[], &args);
        hosts.run_on(0, start).expect("it starts")
    });
    let call = |line: &str| {
        let mut client = hosts.run_on(0, || RawClient::connect(servers[0].address()));
        client.call(&["AUTH", "default", "pw"]);
        text(&client.call(&Vec::from_iter(line.split(' '))))
    };
    wait_until("a replica", || call("INFO replication").contains("eagle_replicas_in_sync:1"));
    assert_eq!(call("ACL SETUSER default nopass"), "OK");
    assert_eq!(call("CLIENT KILL TYPE replica"), "Integer(1)");
    assert_eq!(call("SET key value"), "OK");
    for (request, error) in [
        (&["PING"][..], "DENIED"),
        (&["AUTH", "default", "pw"], "DENIED"),
        (&["HELLO", "3"], "DENIED"),
        (&["AUTH", "cluster node", "pw"], "WRONGPASS"),
    ] {
        let address = format!("{own}:{PORT}").parse().expect("an address");
        let mut client = hosts.run_on(0, || RawClient::connect(address));

        assert!(text(&client.call(request)).starts_with(error), "{request:?}");
        assert!(client.reply().is_err());
    }
}

//! Tests clusters of real local nodes: discovery, consensus, and surviving a killed node.
//! `model/consensus.rs` covers network faults.

use std::{
    fs::Permissions,
    os::unix::fs::PermissionsExt as _,
    sync::Arc,
    time::{Duration, Instant},
};

use eagle_tests::{
    cluster::{ClusterClient, TestCluster, text},
    ports::free_port,
    process::{ServerProcess, eagledb_path, run_eagledb},
    raw_client::RawClient,
    wait::wait_for,
};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use serde_json::Value;
use tempfile::TempDir;

const SECRET: &str = "a secret of this test";
/// How long nodes may take to find each other on a busy machine.
const FORM_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause between polls of the status, each of which starts a process.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A node with its cluster port.
struct JoiningNode {
    process: ServerProcess,
    bus: String,
    arguments: Vec<String>,
}

impl JoiningNode {
    /// Starts a node that joins the one whose bus port is `first`.
    fn start(bus: u16, first: u16, secret: &str) -> Self {
        Self::start_with(bus, first, secret, &[])
    }

    fn start_with(bus: u16, first: u16, secret: &str, more: &[&str]) -> Self {
        let (bus, join) = (bus.to_string(), format!("127.0.0.1:1@{first}"));
        let args =
            ["--pool", "none", "--shards", "1", "--cluster-enabled", "yes", "--cluster-port", &bus];
        let args =
            [&args[..], &["--cluster-join", &join, "--cluster-secret", secret], more].concat();
        let process = ServerProcess::eagledb(&args);
        Self { process, arguments: args.into_iter().map(str::to_owned).collect(), bus }
    }

    /// Restarts the node in the same directory.
    fn restart(self) -> Self {
        let Self { process, bus, arguments } = self;
        let data_dir = process.dir_handle();
        drop(process);
        let args: Vec<&str> = arguments.iter().map(String::as_str).collect();
        let process = ServerProcess::start_in(&eagledb_path(), &data_dir, &args);
        Self { process, bus, arguments }
    }

    fn run_cli(&self, args: &[&str], secret: &str) -> (i32, String) {
        let flags = ["--cluster-port", &self.bus, "--cluster-secret", secret];
        run_eagledb(&[&["cluster"], args, &flags].concat())
    }

    /// Commits an entry. A proposal may time out during an election.
    fn commit_change(&self) {
        let mut conn = RawClient::connect(self.process.address());
        wait_for(|| {
            let reply = text(&conn.call(&["CLUSTER", "SETSLOT", "1", "STABLE"]));
            if reply == "OK" { Ok(()) } else { Err(reply) }
        });
    }

    fn status(&self) -> Value {
        // The tool gives up on a node that stalls.
        wait_for(|| {
            let (_, text) = self.run_cli(&["status", "--json"], SECRET);
            serde_json::from_str(&text).map_err(|_| text)
        })
    }
}

fn start_three() -> [JoiningNode; 3] {
    let ports = [free_port(), free_port(), free_port()];
    ports.map(|port| JoiningNode::start(port, ports[0], SECRET))
}

/// Waits until these nodes agree on a leader in a cluster of `count` nodes. Returns the leader's
/// index.
fn await_leader(nodes: &[&JoiningNode], count: usize) -> usize {
    let deadline = Instant::now() + FORM_TIMEOUT;
    loop {
        let all: Vec<Value> = nodes.iter().map(|node| node.status()).collect();
        let leader = &all[0]["leader"];
        let is_complete = |status: &Value| {
            let known = status["topology"]["nodes"].as_object().map_or(0, serde_json::Map::len);
            known == count
                && status["leader"] == *leader
                && status["voters"].as_array().is_some_and(|v| v.len() == 3)
        };
        let index = all.iter().position(|status| !leader.is_null() && status["node"] == *leader);
        match index {
            Some(index) if all.iter().all(is_complete) => return index,
            _ => assert!(Instant::now() < deadline, "{all:#?}"),
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

#[test]
fn three_nodes_agree_and_survive_their_leader() {
    // After the leader is killed, another leads and the status shows the unreachable node. That
    // node rejoins from its directory with a new client port. Then the leader shuts down.
    let mut nodes: Vec<JoiningNode> = start_three().into_iter().collect();
    let remove_leader = |nodes: &mut Vec<JoiningNode>| {
        // A change of voters is complete once a later entry has committed.
        let leader = await_leader(&nodes.iter().collect::<Vec<_>>(), 3);
        nodes[leader].commit_change();
        nodes.remove(await_leader(&nodes.iter().collect::<Vec<_>>(), 3))
    };
    let killed = remove_leader(&mut nodes);
    let name = killed.status()["node"].clone();
    killed.process.signal("KILL");
    await_leader(&nodes.iter().collect::<Vec<_>>(), 3);
    wait_for(|| {
        let (_, text) = nodes[0].run_cli(&["status"], SECRET);
        let line = text.lines().find(|line| line.starts_with(name.as_str().expect("a name")));
        if line.is_some_and(|line| line.contains(" not reached for ")) {
            Ok(())
        } else {
            std::thread::sleep(POLL_INTERVAL);
            Err(text)
        }
    });
    nodes.push(killed.restart());
    assert_eq!(nodes[2].status()["node"], name);

    let mut ended = remove_leader(&mut nodes);
    let term = ended.status()["term"].as_u64().expect("a term");
    ended.process.signal("TERM");
    assert!(ended.process.wait(FORM_TIMEOUT).is_some_and(|status| status.success()));
    let leader = await_leader(&nodes.iter().collect::<Vec<_>>(), 3);
    assert!(nodes[leader].status()["term"].as_u64() > Some(term));
}

#[test]
fn announced_addresses_reach_all_nodes() {
    // The leader and another node are reconfigured at run time. The client address may differ from
    // the bus address, and the nodes still reach each other.
    let nodes = start_three();
    let all: Vec<&JoiningNode> = nodes.iter().collect();
    let leader = await_leader(&all, 3);
    let free = free_port().to_string();
    let directives = [
        ("cluster-announce-ip", "host", "127.0.0.9", ""),
        ("cluster-announce-bus-port", "bus_port", &free, "0"),
        ("cluster-announce-port", "port", &free, "0"),
        ("cluster-announce-hostname", "hostname", "a.example", ""),
        ("cluster-announce-human-nodename", "nodename", "ada", ""),
    ];
    for at in [leader, (leader + 1) % 3] {
        let name = nodes[at].status()["node"].as_str().expect("a name").to_owned();
        for (directive, field, value, default) in directives {
            let shown = |value: &str| {
                let mut conn = RawClient::connect(nodes[at].process.address());
                assert_eq!(text(&conn.call(&["CONFIG", "SET", directive, value])), "OK");
                let deadline = Instant::now() + FORM_TIMEOUT;
                let is_known = |node: &&JoiningNode| {
                    let status = node.status();
                    let known = status["topology"]["nodes"][&name]["addresses"][field].to_string();
                    known.trim_matches('"') == value
                };
                while !all.iter().all(is_known) {
                    assert!(
                        Instant::now() < deadline,
                        "{directive} {value}: {:#}",
                        nodes[at].status()
                    );
                    std::thread::sleep(POLL_INTERVAL);
                }
            };
            shown(value);
            let mut conn = RawClient::connect(nodes[at].process.address());
            nodes[at].commit_change();
            conn.call(&["CONFIG", "SET", directive, default]);
        }
    }
    await_leader(&all, 3);
}

#[test]
fn a_node_that_comes_back_elsewhere_is_found() {
    // Only one of two nodes votes. Each restarts with another bus port.
    let ports = [free_port(), free_port()];
    let mut nodes: Vec<JoiningNode> =
        ports.iter().map(|port| JoiningNode::start(*port, ports[0], SECRET)).collect();
    // Each must learn the other's new address first, or the next move would separate them.
    let knows_all = |status: &Value, nodes: &[JoiningNode]| {
        let known = status["topology"]["nodes"].as_object();
        let is_known = |node: &JoiningNode| {
            let (mut known, port) = (
                known.into_iter().flat_map(serde_json::Map::values),
                node.bus.parse::<u16>().expect("a port"),
            );
            known.any(|known| known["addresses"]["bus_port"] == port)
        };
        !status["leader"].is_null() && nodes.iter().all(is_known)
    };
    let await_addresses = |nodes: &[JoiningNode]| {
        let deadline = Instant::now() + FORM_TIMEOUT;
        while !nodes.iter().all(|node| knows_all(&node.status(), nodes)) {
            let shown = |node: &JoiningNode| format!("{:#} {}", node.status(), node.process.log());
            assert!(Instant::now() < deadline, "{} {}", shown(&nodes[0]), shown(&nodes[1]));
            std::thread::sleep(POLL_INTERVAL);
        }
    };
    await_addresses(&nodes);
    for at in [0, 1] {
        let JoiningNode { process, mut arguments, .. } = nodes.remove(at);
        let (data_dir, bus) = (process.dir_handle(), free_port().to_string());
        drop(process);
        let index = arguments.iter().position(|word| word == "--cluster-port").expect("it is set");
        arguments[index + 1].clone_from(&bus);
        let args: Vec<&str> = arguments.iter().map(String::as_str).collect();
        let process = ServerProcess::start_in(&eagledb_path(), &data_dir, &args);
        nodes.insert(at, JoiningNode { process, bus, arguments });
        await_addresses(&nodes);
    }
}

#[test]
fn nodes_that_all_come_back_elsewhere_find_each_other() {
    // Each has a new bus port, so every stored address is stale. `cluster-join` names the new ones.
    let nodes = start_three();
    await_leader(&nodes.each_ref(), 3);
    let ended = nodes.map(|JoiningNode { process, arguments, .. }| {
        let data_dir = process.dir_handle();
        drop(process);
        (data_dir, arguments)
    });
    let ports = [(); 3].map(|()| free_port());
    let join = ports.map(|port| format!("127.0.0.1:1@{port}")).join(" ");
    let mut nodes = Vec::new();
    for ((data_dir, mut arguments), port) in ended.into_iter().zip(ports) {
        for (flag, value) in
            [("--cluster-port", port.to_string()), ("--cluster-join", join.clone())]
        {
            let index = arguments.iter().position(|word| word == flag).expect("it is set");
            arguments[index + 1] = value;
        }
        let args: Vec<&str> = arguments.iter().map(String::as_str).collect();
        let process = ServerProcess::start_in(&eagledb_path(), &data_dir, &args);
        nodes.push(JoiningNode { process, bus: port.to_string(), arguments });
    }
    await_leader(&nodes.iter().collect::<Vec<_>>(), 3);
}

#[test]
fn a_node_without_the_secret_stays_outside() {
    // Neither side can decode the other's frames, and both report why.
    let port = free_port();
    let inside = JoiningNode::start(port, port, SECRET);
    let outside = JoiningNode::start(free_port(), port, "another secret");
    let (code, text) = inside.run_cli(&["status"], "another secret");
    assert!(code == 2 && text.contains("has another cluster-secret"), "{code} {text}");
    assert!(inside.process.wait_for_log("was closed: it has another cluster-secret"));
    let (_, text) = outside.run_cli(&["status", "--json"], "another secret");
    let status: Value = serde_json::from_str(&text).expect("JSON");
    assert_eq!(
        status["topology"]["nodes"].as_object().map(serde_json::Map::len),
        Some(1),
        "{text}"
    );
}

#[test]
fn a_node_leaves_and_another_is_made_leader() {
    // Uses `eagle-node cluster`. Each subcommand reports what it did, and the nodes agree.
    let [first, second, third] = start_three();
    let all = [&first, &second, &third];
    let leader = await_leader(&all, 3);
    let next = all[(leader + 1) % 3].status()["node"].as_str().expect("a name").to_owned();
    // Raft abandons the transfer if that node stalls.
    let text = wait_for(|| match first.run_cli(&["transfer", &next], SECRET) {
        (0, text) => Ok(text),
        (_, text) => Err(text),
    });
    assert_eq!(text, format!("Node {next} leads now.\nServer: {}\n", first.process.address()));
    let (code, text) = third.run_cli(&["leave"], SECRET);
    assert_eq!(
        (code, text),
        (0, format!("The node is alone now.\nServer: {}\n", third.process.address()))
    );
    let status = third.status();
    assert_eq!(
        status["topology"]["nodes"].as_object().map(serde_json::Map::len),
        Some(1),
        "{status:#}"
    );
    assert_eq!(status["leader"], status["node"]);
    wait_for(|| match first.run_cli(&["status"], SECRET) {
        (0, text) if text.matches("127.0.0.1:").count() == 2 => Ok(()),
        (_, text) => Err(text),
    });
}

#[test]
#[ignore = "needs redis-cli"]
fn nodes_without_a_majority_recover_with_their_keys_and_slots() {
    // One of three nodes is lost. Recovery of another is rejected while the third runs. Once both
    // have recovered, they meet again and take over the lost node's slots.
    let mut cluster = TestCluster::start(3, &["--shards", "1", "--cluster-secret", SECRET]);
    cluster.create(3);
    cluster.await_voters(3);
    let mut client = ClusterClient::new(cluster.port(0));
    // Keys of the first two nodes.
    let keys = ["b", "c"];
    keys.iter().for_each(|key| assert_eq!(text(&client.request(&["SET", key, key])), "OK"));
    cluster.nodes.pop();
    let stop = |node: &mut ServerProcess| {
        node.signal("TERM");
        assert!(node.wait(FORM_TIMEOUT).is_some());
    };
    let recover = |cluster: &TestCluster, node: usize| {
        let (bus, dir) =
            (cluster.nodes[node].bus_port.to_string(), cluster.nodes[node].process.dir());
        let dir = dir.display().to_string();
        let args = ["cluster", "recover", "--dir", &dir, "--cluster-port", &bus];
        run_eagledb(&[&args[..], &["--cluster-secret", SECRET]].concat())
    };
    let (code, output) = recover(&cluster, 0);
    assert!(code == 2 && output.contains("in use by another node"), "{output}");
    stop(&mut cluster.nodes[0].process);
    let (code, output) = recover(&cluster, 0);
    assert!(code == 1 && output.contains("has a majority"), "{code} {output}");
    stop(&mut cluster.nodes[1].process);
    for (node, slots) in ["0-5460", "5461-10922"].into_iter().enumerate() {
        let output = format!("The node is a cluster of its own now, with the slots {slots}.\n");
        let dir = cluster.nodes[node].process.dir().display();
        assert_eq!(recover(&cluster, node), (0, format!("{output}Folder: {dir}\n")));
    }
    cluster.nodes.iter_mut().for_each(eagle_tests::cluster::ClusterNode::start_again);
    cluster.meet(0, 1);
    let reply = cluster.connect(0).call(&["CLUSTER", "ADDSLOTSRANGE", "10923", "16383"]);
    assert_eq!(
        (text(&reply), cluster.nodes[0].cluster_info("slots_assigned")),
        ("OK".into(), "16384".into())
    );
    let mut client = ClusterClient::new(cluster.port(1));
    keys.iter().for_each(|key| assert_eq!(text(&client.request(&["GET", key])), **key));
}

#[test]
#[ignore = "long: needs the right to attach with ptrace"]
fn a_node_whose_disk_fails_rejects_changes_until_restarted() {
    // One sync of its file fails. That all later ones succeed proves nothing.
    let dir = Arc::new(TempDir::new().expect("a directory"));
    let program = dir.path().join("program");
    let fault = "-e trace=fdatasync -e inject=fdatasync:error=EIO:when=7";
    let path = eagledb_path();
    let script = format!(
        "#!/bin/sh\nexec strace -D -f -qq -o /dev/null {fault} {} \"$@\"\n",
        path.display()
    );
    std::fs::write(&program, script).expect("written");
    std::fs::set_permissions(&program, Permissions::from_mode(0o755)).expect("it may run");
    let bus = free_port().to_string();
    let args =
        ["--pool", "none", "--shards", "1", "--cluster-enabled", "yes", "--cluster-port", &bus];
    let mut node = ServerProcess::start_in(&program, &dir, &args);
    let add = |node: &ServerProcess, slot: u16| {
        let reply =
            RawClient::connect(node.address()).call(&["CLUSTER", "ADDSLOTS", &slot.to_string()]);
        text(&reply)
    };
    let replies: Vec<String> = (0..9).map(|slot| add(&node, slot)).collect();
    let granted = replies.iter().take_while(|reply| *reply == "OK").count();
    assert!(granted < 8, "{replies:?}");
    let refused = "ERR This node takes no part in its cluster: ";
    assert!(replies[granted + 1..].iter().all(|reply| reply.starts_with(refused)), "{replies:?}");
    assert!(node.wait_for_log("Start the node again"));
    node.signal("TERM");
    assert!(node.wait(FORM_TIMEOUT).is_some());
    let node = ServerProcess::start_in(&path, &dir, &args);
    assert_eq!(add(&node, 9), "OK");
}

/// Creates a CA and a certificate for a name that no node has. Returns the TLS directives for them.
fn certificates(dir: &TempDir) -> Vec<String> {
    let path = |name: &str| dir.path().join(name).display().to_string();
    let (authority, key) =
        (KeyPair::generate().expect("a key"), KeyPair::generate().expect("a key"));
    let mut params = CertificateParams::new(Vec::new()).expect("no names");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(rcgen::DnType::CommonName, "authority");
    let own = params.self_signed(&authority).expect("signed");
    let issuer = Issuer::new(params, authority);
    let node = CertificateParams::new(vec!["node.example".to_owned()]).expect("a name");
    let node = node.signed_by(&key, &issuer).expect("signed");
    let files = [("ca", own.pem()), ("cert", node.pem()), ("key", key.serialize_pem())];
    let directives = ["--tls-ca-cert-file", "--tls-cert-file", "--tls-key-file"];
    let named = directives.into_iter().zip(files).flat_map(|(directive, (name, text))| {
        std::fs::write(path(name), text).expect("written");
        [directive.to_owned(), path(name)]
    });
    named.chain(["--tls-cluster".to_owned(), "yes".to_owned()]).collect()
}

#[test]
fn nodes_speak_tls_with_each_other() {
    // With certificates of one authority two nodes form a cluster. A node without TLS stays
    // outside.
    let dir = TempDir::new().expect("a directory");
    let tls = certificates(&dir);
    let tls: Vec<&str> = tls.iter().map(String::as_str).collect();
    let first = free_port();
    let nodes = [first, free_port()].map(|port| JoiningNode::start_with(port, first, SECRET, &tls));
    let known = |node: &JoiningNode, args: &[&str]| {
        let (_, text) = node.run_cli(&[&["status", "--json"], args].concat(), SECRET);
        let status: Value = serde_json::from_str(&text).unwrap_or(Value::Null);
        status["topology"]["nodes"].as_object().map(serde_json::Map::len)
    };
    let deadline = Instant::now() + FORM_TIMEOUT;
    while nodes.iter().any(|node| known(node, &tls) != Some(2)) {
        assert!(Instant::now() < deadline, "{}", nodes[1].process.log());
        std::thread::sleep(POLL_INTERVAL);
    }
    let plain = JoiningNode::start(free_port(), first, SECRET);
    assert!(nodes[0].process.wait_for_log("to the cluster port was closed"));
    assert_eq!(known(&nodes[0], &[]), None, "it answers only with TLS");
    let known = |node, args| wait_for(|| known(node, args).ok_or_else(|| "a status".to_owned()));
    assert_eq!((known(&plain, &[]), known(&nodes[0], &tls)), (1, 2));
}

#[test]
fn clients_are_told_the_address_that_is_announced_for_them() {
    // Nothing connects to it. Once the directives are unset, clients get the node's own address.
    let server = eagle_tests::process::ServerProcess::eagledb(&[
        "--cluster-enabled",
        "yes",
        "--cluster-announce-client-ipv4",
        "127.0.0.9",
        "--cluster-announce-client-ipv6",
        "::1",
        "--cluster-announce-client-port",
        "31001",
    ]);
    let mut conn = eagle_tests::raw_client::RawClient::connect(server.address());
    let shows = |conn: &mut eagle_tests::raw_client::RawClient, name: &str| {
        conn.call(&["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]);
        let reply = conn.call_raw(&[b"CLUSTER", name.as_bytes()]).escape_ascii().to_string();
        reply.contains("127.0.0.9") && reply.contains(":31001")
    };
    for name in ["SLOTS", "SHARDS", "NODES"] {
        eagle_tests::wait::wait_until(name, || shows(&mut conn, name));
    }
    conn.call(&["CONFIG", "SET", "cluster-announce-client-ipv4", ""]);
    eagle_tests::wait::wait_until("it is unset", || !shows(&mut conn, "NODES"));
}

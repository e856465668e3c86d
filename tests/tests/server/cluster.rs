//! Tests clusters of real local nodes: discovery, consensus, and surviving a killed node.
//! `model/consensus.rs` covers network faults.

use std::{
    fs::Permissions,
    os::unix::fs::PermissionsExt as _,
    sync::Arc,
    time::{Duration, Instant},
};

use eagle_tests::{
    cluster::{Cluster, ClusterClient, text},
    ports::free_port,
    process::{Process, eagledb_path, run_eagledb},
    wire::Wire,
};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use serde_json::Value;
use tempfile::TempDir;

const SECRET: &str = "a secret of this test";
/// How long nodes may take to find each other on a busy machine.
const FORM_MAX: Duration = Duration::from_secs(30);

/// A node with its cluster port.
struct Node {
    process: Process,
    bus: String,
    arguments: Vec<String>,
}

impl Node {
    /// Starts a node that joins the one whose bus port is `first`.
    fn start(bus: u16, first: u16, secret: &str) -> Self {
        Self::start_with(bus, first, secret, &[])
    }

    fn start_with(bus: u16, first: u16, secret: &str, more: &[&str]) -> Self {
        let (bus, join) = (bus.to_string(), format!("127.0.0.1:1@{first}"));
        let words =
            ["--pool", "none", "--shards", "1", "--cluster-enabled", "yes", "--cluster-port", &bus];
        let words =
            [&words[..], &["--cluster-join", &join, "--cluster-secret", secret], more].concat();
        let process = Process::eagledb(&words);
        Self { process, arguments: words.into_iter().map(str::to_owned).collect(), bus }
    }

    /// Restarts the node in the same directory.
    fn restart(self) -> Self {
        let Self { process, bus, arguments } = self;
        let folder = process.folder();
        drop(process);
        let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
        let process = Process::start_in(&eagledb_path(), &folder, &words);
        Self { process, bus, arguments }
    }

    fn tell(&self, words: &[&str], secret: &str) -> (i32, String) {
        let flags = ["--cluster-port", &self.bus, "--cluster-secret", secret];
        run_eagledb(&[&["cluster"], words, &flags].concat())
    }

    fn status(&self) -> Value {
        let (_, text) = self.tell(&["status", "--json"], SECRET);
        serde_json::from_str(&text).unwrap_or(Value::Null)
    }
}

fn three() -> [Node; 3] {
    let ports = [free_port(), free_port(), free_port()];
    ports.map(|port| Node::start(port, ports[0], SECRET))
}

/// Waits until these nodes agree on a leader in a cluster of `count` nodes. Returns the leader's
/// index.
fn agree(nodes: &[&Node], count: usize, most: Duration) -> usize {
    let until = Instant::now() + most;
    loop {
        let all: Vec<Value> = nodes.iter().map(|node| node.status()).collect();
        let leader = &all[0]["leader"];
        let is_whole = |status: &Value| {
            let known = status["topology"]["nodes"].as_object().map_or(0, serde_json::Map::len);
            known == count
                && status["leader"] == *leader
                && status["voters"].as_array().is_some_and(|v| v.len() == 3)
        };
        let place = all.iter().position(|status| !leader.is_null() && status["node"] == *leader);
        match place {
            Some(place) if all.iter().all(is_whole) => return place,
            _ => assert!(Instant::now() < until, "{all:#?}"),
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}

#[test]
fn three_nodes_agree_and_go_on_without_their_leader() {
    // After the leader is killed, another leads within 5 s and the status shows the unreachable
    // node. That node rejoins from its directory with a new client port. After a graceful shutdown
    // of the leader, another leads within 1 s.
    let mut nodes: Vec<Node> = three().into_iter().collect();
    let leader = agree(&nodes.iter().collect::<Vec<_>>(), 3, FORM_MAX);
    let killed = nodes.remove(leader);
    let name = killed.status()["node"].clone();
    killed.process.signal("KILL");
    let begun = Instant::now();
    agree(&nodes.iter().collect::<Vec<_>>(), 3, Duration::from_secs(5));
    println!("another leads after {:?}", begun.elapsed());
    let (_, text) = nodes[0].tell(&["status"], SECRET);
    let line = text.lines().find(|line| line.starts_with(name.as_str().expect("a name")));
    assert!(line.is_some_and(|line| line.contains(" not reached for ")), "{text}");
    let back = killed.restart();
    assert_eq!(back.status()["node"], name);
    nodes.push(back);
    let leader = agree(&nodes.iter().collect::<Vec<_>>(), 3, FORM_MAX);
    let mut ended = nodes.remove(leader);
    let term = ended.status()["term"].as_u64().expect("a term");
    ended.process.signal("TERM");
    let begun = Instant::now();
    let led = |status: &Value| status["term"].as_u64() > Some(term) && !status["leader"].is_null();
    while !led(&nodes[0].status()) {
        assert!(begun.elapsed() < Duration::from_secs(1), "{:?}", nodes[0].status());
    }
    println!("another leads after {:?}", begun.elapsed());
    assert!(ended.process.wait(Duration::from_secs(20)).is_some_and(|status| status.success()));
}

#[test]
fn what_a_node_announces_holds_everywhere() {
    // The leader and another node are reconfigured at run time. The client address may differ from
    // the bus address, and the nodes still reach each other.
    let nodes = three();
    let all: Vec<&Node> = nodes.iter().collect();
    let leader = agree(&all, 3, FORM_MAX);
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
                let mut wire = Wire::connect(nodes[at].process.address());
                assert_eq!(text(&wire.text(&["CONFIG", "SET", directive, value])), "OK");
                let until = Instant::now() + FORM_MAX;
                let is_known = |node: &&Node| {
                    let status = node.status();
                    let known = status["topology"]["nodes"][&name]["addresses"][field].to_string();
                    known.trim_matches('"') == value
                };
                while !all.iter().all(is_known) {
                    assert!(
                        Instant::now() < until,
                        "{directive} {value}: {:#}",
                        nodes[at].status()
                    );
                }
            };
            shown(value);
            let mut wire = Wire::connect(nodes[at].process.address());
            assert_eq!(text(&wire.text(&["CLUSTER", "SETSLOT", "1", "STABLE"])), "OK");
            wire.text(&["CONFIG", "SET", directive, default]);
        }
    }
    agree(&all, 3, FORM_MAX);
}

#[test]
fn a_node_that_comes_back_elsewhere_is_found() {
    // Only one of two nodes votes. Each restarts with another bus port.
    let ports = [free_port(), free_port()];
    let mut nodes: Vec<Node> =
        ports.iter().map(|port| Node::start(*port, ports[0], SECRET)).collect();
    // Each must learn the other's new address first, or the next move would separate them.
    let knows_all = |status: &Value, nodes: &[Node]| {
        let known = status["topology"]["nodes"].as_object();
        let is_known = |node: &Node| {
            let (mut known, port) = (
                known.into_iter().flat_map(serde_json::Map::values),
                node.bus.parse::<u16>().expect("a port"),
            );
            known.any(|known| known["addresses"]["bus_port"] == port)
        };
        !status["leader"].is_null() && nodes.iter().all(is_known)
    };
    let agree = |nodes: &[Node]| {
        let until = Instant::now() + FORM_MAX;
        while !nodes.iter().all(|node| knows_all(&node.status(), nodes)) {
            let shown = |node: &Node| format!("{:#} {}", node.status(), node.process.log());
            assert!(Instant::now() < until, "{} {}", shown(&nodes[0]), shown(&nodes[1]));
            std::thread::sleep(Duration::from_millis(50));
        }
    };
    agree(&nodes);
    for at in [0, 1] {
        let Node { process, mut arguments, .. } = nodes.remove(at);
        let (folder, bus) = (process.folder(), free_port().to_string());
        drop(process);
        let place = arguments.iter().position(|word| word == "--cluster-port").expect("it is set");
        arguments[place + 1].clone_from(&bus);
        let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
        let process = Process::start_in(&eagledb_path(), &folder, &words);
        nodes.insert(at, Node { process, bus, arguments });
        agree(&nodes);
    }
}

#[test]
fn nodes_that_all_come_back_elsewhere_find_each_other() {
    // Each has a new bus port, so every stored address is stale. `cluster-join` names the new ones.
    let nodes = three();
    agree(&nodes.each_ref(), 3, FORM_MAX);
    let ended = nodes.map(|Node { process, arguments, .. }| {
        let folder = process.folder();
        drop(process);
        (folder, arguments)
    });
    let ports = [(); 3].map(|()| free_port());
    let join = ports.map(|port| format!("127.0.0.1:1@{port}")).join(" ");
    let mut nodes = Vec::new();
    for ((folder, mut arguments), port) in ended.into_iter().zip(ports) {
        for (flag, value) in
            [("--cluster-port", port.to_string()), ("--cluster-join", join.clone())]
        {
            let place = arguments.iter().position(|word| word == flag).expect("it is set");
            arguments[place + 1] = value;
        }
        let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
        let process = Process::start_in(&eagledb_path(), &folder, &words);
        nodes.push(Node { process, bus: port.to_string(), arguments });
    }
    agree(&nodes.iter().collect::<Vec<_>>(), 3, FORM_MAX);
}

#[test]
fn a_node_without_the_secret_stays_outside() {
    // Neither side can decode the other's frames, and both report why.
    let port = free_port();
    let inside = Node::start(port, port, SECRET);
    let outside = Node::start(free_port(), port, "another secret");
    let (code, text) = inside.tell(&["status"], "another secret");
    assert!(code == 2 && text.contains("has another cluster-secret"), "{code} {text}");
    assert!(inside.process.says("was closed: it has another cluster-secret"));
    let (_, text) = outside.tell(&["status", "--json"], "another secret");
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
    let [first, second, third] = three();
    let all = [&first, &second, &third];
    let leader = agree(&all, 3, FORM_MAX);
    let next = all[(leader + 1) % 3].status()["node"].as_str().expect("a name").to_owned();
    let (code, text) = first.tell(&["transfer", &next], SECRET);
    assert_eq!((code, text), (0, format!("Node {next} leads now.\n")));
    let (code, text) = third.tell(&["leave"], SECRET);
    assert_eq!((code, &*text), (0, "The node is alone now.\n"));
    let status = third.status();
    assert_eq!(
        status["topology"]["nodes"].as_object().map(serde_json::Map::len),
        Some(1),
        "{status:#}"
    );
    assert_eq!(status["leader"], status["node"]);
    let (code, text) = first.tell(&["status"], SECRET);
    assert!(code == 0 && text.matches("127.0.0.1:").count() == 2, "{text}");
}

#[test]
fn nodes_without_a_majority_begin_anew_with_their_keys_and_slots() {
    // One of three nodes is lost. Recovery of another is rejected while the third runs. Once both
    // have recovered, they meet again and take over the lost node's slots.
    let mut cluster = Cluster::start(3, &["--shards", "1", "--cluster-secret", SECRET]);
    cluster.create(3);
    let mut client = ClusterClient::new(cluster.port(0));
    // Keys of the first two nodes.
    let keys = ["b", "c"];
    keys.iter().for_each(|key| assert_eq!(text(&client.ask(&["SET", key, key])), "OK"));
    cluster.nodes.pop();
    let end = |node: &mut Process| {
        node.signal("TERM");
        assert!(node.wait(FORM_MAX).is_some());
    };
    let recover = |cluster: &Cluster, node: usize| {
        let (bus, dir) = (cluster.nodes[node].bus.to_string(), cluster.nodes[node].process.dir());
        let dir = dir.display().to_string();
        let words = ["cluster", "recover", "--dir", &dir, "--cluster-port", &bus];
        run_eagledb(&[&words[..], &["--cluster-secret", SECRET]].concat())
    };
    let (code, said) = recover(&cluster, 0);
    assert!(code == 2 && said.contains("in use by another node"), "{said}");
    end(&mut cluster.nodes[0].process);
    let (code, said) = recover(&cluster, 0);
    assert!(code == 1 && said.contains("has a majority"), "{code} {said}");
    end(&mut cluster.nodes[1].process);
    for (node, slots) in ["0-5460", "5461-10922"].into_iter().enumerate() {
        let said = format!("The node is a cluster of its own now, with the slots {slots}.\n");
        assert_eq!(recover(&cluster, node), (0, said));
    }
    cluster.nodes.iter_mut().for_each(eagle_tests::cluster::Node::begin_again);
    let (port, bus) = (cluster.port(1).to_string(), cluster.nodes[1].bus.to_string());
    let reply = cluster.wire(0).text(&["CLUSTER", "MEET", "127.0.0.1", &port, &bus]);
    assert_eq!(text(&reply), "OK");
    let reply = cluster.wire(0).text(&["CLUSTER", "ADDSLOTSRANGE", "10923", "16383"]);
    assert_eq!(
        (text(&reply), cluster.nodes[0].info("slots_assigned")),
        ("OK".into(), "16384".into())
    );
    let mut client = ClusterClient::new(cluster.port(1));
    keys.iter().for_each(|key| assert_eq!(text(&client.ask(&["GET", key])), **key));
}

#[test]
fn a_node_whose_disk_fails_promises_nothing_until_it_starts_again() {
    // One sync of its file fails. That all later ones succeed proves nothing.
    if std::process::Command::new("strace").arg("-V").output().is_err() {
        return println!("skipped: strace is not here");
    }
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
    let words =
        ["--pool", "none", "--shards", "1", "--cluster-enabled", "yes", "--cluster-port", &bus];
    let mut node = Process::start_in(&program, &dir, &words);
    let add = |node: &Process, slot: u16| {
        let reply = Wire::connect(node.address()).text(&["CLUSTER", "ADDSLOTS", &slot.to_string()]);
        text(&reply)
    };
    let replies: Vec<String> = (0..9).map(|slot| add(&node, slot)).collect();
    let granted = replies.iter().take_while(|reply| *reply == "OK").count();
    assert!(granted < 8, "{replies:?}");
    let refused = "ERR This node takes no part in its cluster: ";
    assert!(replies[granted + 1..].iter().all(|reply| reply.starts_with(refused)), "{replies:?}");
    assert!(node.says("Start the node again"));
    node.signal("TERM");
    assert!(node.wait(FORM_MAX).is_some());
    let node = Process::start_in(&path, &dir, &words);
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
    let nodes = [first, free_port()].map(|port| Node::start_with(port, first, SECRET, &tls));
    let known = |node: &Node, words: &[&str]| {
        let (_, text) = node.tell(&[&["status", "--json"], words].concat(), SECRET);
        let status: Value = serde_json::from_str(&text).unwrap_or(Value::Null);
        status["topology"]["nodes"].as_object().map(serde_json::Map::len)
    };
    let until = Instant::now() + FORM_MAX;
    while nodes.iter().any(|node| known(node, &tls) != Some(2)) {
        assert!(Instant::now() < until, "{}", nodes[1].process.log());
        std::thread::sleep(Duration::from_millis(50));
    }
    let plain = Node::start(free_port(), first, SECRET);
    assert_eq!(known(&nodes[0], &[]), None, "it answers only with TLS");
    std::thread::sleep(Duration::from_secs(2));
    assert_eq!((known(&plain, &[]), known(&nodes[0], &tls)), (Some(1), Some(2)));
}

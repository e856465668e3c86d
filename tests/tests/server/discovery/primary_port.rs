//! Tests `primary-port`: it leads to the primary from any node, with or without TLS, and the
//! primary knows where a forwarded client comes from.

use std::{
    fs,
    net::{Shutdown, SocketAddr},
    process::Command,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use eagle_resp::RespValue;
use eagle_tests::{
    cluster::{CLUSTER_TIMEOUT, LONG_TIMEOUT},
    group_ports::{GroupWithPorts, call_once},
    hosts::VirtualHosts,
    ports::free_port,
    process::{ServerProcess, eagledb_path},
    raw_client::RawClient,
};

use super::{assert_closes, call, flatten};

#[test]
fn every_node_leads_to_the_primary_until_it_changes() {
    // Then all connections close, also those that are blocked or subscribed, and new ones reach the
    // new primary.
    let group = GroupWithPorts::start(&LONG_TIMEOUT);
    let value: Vec<u8> = (0..1_000_000_u32).map(|at| (at % 251) as u8).collect();
    let (mut primary, mut clients) = (group.wait_until_in_sync(), Vec::new());
    for round in 0..2 {
        let port = format!("port {}", group.nodes[primary].process.port());
        for (index, node) in group.nodes.iter().enumerate() {
            let mut client = group.wait_for("it leads to the primary", || {
                let found = call_once(node.primary_port, &["CONFIG", "GET", "port"]).ok()?;
                (flatten(&found) == port).then(|| RawClient::connect(node.primary_port))
            });
            let own = client.stream().local_addr().expect("an address");
            let addresses = format!(" addr={own} laddr={} ", node.primary_port);
            assert!(call(&mut client, "CLIENT INFO").contains(&addresses));
            assert_eq!(call(&mut client, "CONFIG RESETSTAT"), "OK");
            let audited = format!("audit user=default addr={own} ");
            assert!(group.nodes[primary].process.wait_for_log(&audited));
            assert_eq!(call(&mut client, "SELECT 3"), "OK");
            assert_eq!(call(&mut client, "INCR count"), (3 * round + index + 1).to_string());
            assert_eq!(flatten(&client.command(&[b"SET", b"large", &value])), "OK");
            assert!(matches!(client.call(&["GET", "large"]), RespValue::Bulk(got) if got == value));

            // A client that has ended its output still gets its replies.
            let mut brief = RawClient::connect(node.primary_port);
            assert_eq!(call(&mut brief, "PING"), "PONG");
            brief.send(&[b"ECHO", b"last"]);
            brief.stream().shutdown(Shutdown::Write).expect("it is open");
            assert_eq!(flatten(&brief.reply().expect("a reply")), "last");
            assert_closes(&mut brief);

            let [mut blocked, mut subscriber] =
                [(); 2].map(|()| RawClient::connect(node.primary_port));
            assert_eq!(call(&mut blocked, "PING"), "PONG");
            blocked.send(&[b"BLPOP", b"nothing", b"0"]);
            assert_eq!(call(&mut subscriber, "SUBSCRIBE a"), "subscribe a 1");
            clients.extend([client, blocked, subscriber]);
        }
        if round == 0 {
            primary = group.fail_over(primary);
            clients.drain(..).for_each(|mut client| assert_closes(&mut client));
        }
    }
}

#[test]
fn a_client_that_arrives_during_a_failover_waits_for_the_new_primary() {
    // One of the two nodes becomes the primary itself. The write of a client that has given up
    // meanwhile is dropped.
    let mut group = GroupWithPorts::start(&["--cluster-node-timeout", "4000", "--shards", "1"]);
    // The change of voters is complete once a later Raft entry has committed.
    group.fail_over(0);
    let old = group.wait_until_in_sync();
    let survivors = [1, 2].map(|nth| group.nodes[(old + nth) % 3].primary_port);
    group.nodes[old].process.signal("KILL");
    assert!(group.nodes[old].process.wait(CLUSTER_TIMEOUT).is_some());
    for address in survivors {
        RawClient::connect(address).send(&[b"SET", b"abandoned", b"1"]);
    }
    // On a very busy machine the election may be over already, and then those writes are valid.
    let names_old = |nth: usize| {
        let reply = call_once(group.nodes[(old + nth) % 3].sentinel, &["SENTINEL", "MASTERS"]);
        flatten(&reply.expect("a reply"))
            .contains(&format!(" port {} ", group.nodes[old].process.port()))
    };
    let allowed: &[&str] = if names_old(1) && names_old(2) { &["0"] } else { &["0", "1"] };
    thread::scope(|scope| {
        for address in survivors {
            let group = &group;
            scope.spawn(move || {
                group.wait_for("it is served", || {
                    // On a busy machine, the election may outlast a client's patience.
                    let reply = flatten(&call_once(address, &["EXISTS", "abandoned"]).ok()?);
                    let is_served = !reply.starts_with("MASTERDOWN");
                    is_served.then(|| assert!(allowed.contains(&reply.as_str()), "{reply}"))
                });
            });
        }
    });
}

#[test]
#[ignore = "needs redis-cli"]
fn both_ports_take_tls_and_demand_its_certificates() {
    // Plain clients work too, because `port` is set. Each gets the primary's port of its own kind.
    let dir = tempfile::tempdir().expect("a directory");
    let [cert, key] = ["crt", "key"].map(|name| dir.path().join(name).display().to_string());
    let pair = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).expect("a certificate");
    fs::write(&cert, pair.cert.pem()).expect("a file");
    fs::write(&key, pair.signing_key.serialize_pem()).expect("a file");
    let tls_ports = [(); 3].map(|()| free_port());
    let group = GroupWithPorts::start_each(|node| {
        let flags = format!(
            "--tls-port {} --tls-cert-file {cert} --tls-key-file {key} --tls-ca-cert-file {cert} \
             --tls-cluster yes --shards 1",
            tls_ports[node]
        );
        flags.split(' ').chain(LONG_TIMEOUT).map(str::to_owned).collect()
    });
    let primary = group.wait_until_in_sync();
    let cli = |at: SocketAddr, identity: &[&str], request: &str| {
        let mut command = Command::new("redis-cli");
        command.args(["--tls", "--cacert", &cert, "-p", &at.port().to_string()]).args(identity);
        let output = command.args(request.split(' ')).output().expect("redis-cli is installed");
        String::from_utf8_lossy(&output.stdout).trim().replace('\n', " ")
    };
    let (identity, lookup) =
        (["--cert", &cert, "--key", &key], "SENTINEL GET-MASTER-ADDR-BY-NAME main");
    for node in &group.nodes {
        assert_eq!(cli(node.primary_port, &identity, "SETRANGE key 299999 x"), "300000");
        assert_eq!(cli(node.primary_port, &identity, "GET key").len(), 300_000);
        assert_eq!(
            cli(node.sentinel, &identity, lookup),
            format!("127.0.0.1 {}", tls_ports[primary])
        );
        assert_eq!([node.sentinel, node.primary_port].map(|at| cli(at, &[], "PING")), ["", ""]);
        let plain = call(&mut RawClient::connect(node.sentinel), lookup);
        assert_eq!(plain, format!("127.0.0.1 {}", group.nodes[primary].process.port()));
        assert_eq!(call(&mut RawClient::connect(node.primary_port), "STRLEN key"), "300000");
    }
    // Without `port`, a plain client is taken for a broken TLS client.
    let replica = &group.nodes[(primary + 1) % 3];
    assert_eq!(
        cli(([127, 0, 0, 1], tls_ports[(primary + 1) % 3]).into(), &identity, "CONFIG SET port 0"),
        "OK"
    );
    for port in [replica.sentinel, replica.primary_port] {
        assert!(call_once(port, &["PING"]).is_err());
    }
}

/// Starts a node of a group of the first two hosts.
pub(super) fn start_on(hosts: &VirtualHosts, host: usize) -> ServerProcess {
    let flags = format!(
        "--bind * --failover-group main --cluster-join {}:6379 {}:6379 --cluster-secret secret \
         --primary-port 6380 --sentinel-port 26379 --enable-debug-command local --shards 1 \
         --auth-failures-per-minute 1 --protected-mode no",
        hosts.address(0),
        hosts.address(1)
    );
    let args: Vec<&str> = flags.split(' ').chain(LONG_TIMEOUT).collect();
    let dir = Arc::new(tempfile::tempdir().expect("a directory"));
    let start = || ServerProcess::start_at(&eagledb_path(), &dir, 6379, &[], &args);
    hosts.run_on(host, start).expect("it starts")
}

#[test]
#[ignore = "long: needs network namespaces"]
fn a_forwarded_client_does_not_pass_for_a_local_one() {
    // Host 0 is the primary, host 1 forwards, and host 2 has only clients.
    let hosts = VirtualHosts::new(3);
    let nodes = [0, 1].map(|host| start_on(&hosts, host));
    let connect = |from: usize, to: usize, port: u16| {
        let ip = if from == to { "127.0.0.1".to_owned() } else { hosts.address(to) };
        let address = SocketAddr::new(ip.parse().expect("an address"), port);
        hosts.run_on(from, || RawClient::connect(address))
    };
    let deadline = Instant::now() + CLUSTER_TIMEOUT;
    let info = || hosts.run_on(0, || call_once(nodes[0].address(), &["INFO", "replication"]));
    while !info().is_ok_and(|info| flatten(&info).contains("eagle_replicas_in_sync:1")) {
        assert!(Instant::now() < deadline, "{}{}", nodes[0].log(), nodes[1].log());
        thread::sleep(Duration::from_millis(50));
    }
    assert_eq!(call(&mut connect(0, 0, 6380), "DEBUG SLEEP 0"), "OK");
    for (from, to) in [(1, 1), (2, 1), (2, 0)] {
        let mut client = connect(from, to, 6380);
        assert!(call(&mut client, "DEBUG SLEEP 0").contains("not allowed"), "{from} to {to}");
        let address = format!(" addr={}:", hosts.address(from));
        assert!(call(&mut client, "CLIENT INFO").contains(&address), "{from} to {to}");
    }

    // Guesses lock out the client's host, and not the others that the same node forwards.
    let mut admins = [0, 1].map(|host| connect(host, host, 6379));
    assert_eq!(call(&mut admins[0], "ACL SETUSER app on >word"), "OK");
    assert!(call(&mut connect(2, 1, 6380), "AUTH app guess").starts_with("WRONGPASS"));
    assert!(call(&mut connect(2, 0, 6379), "AUTH app word").contains("too many failed"));
    assert_eq!(call(&mut connect(1, 1, 6380), "AUTH app word"), "OK");

    // Protected mode applies on the forwarding node, and on the primary.
    let is_denied =
        |from, to, port| call(&mut connect(from, to, port), "PING").starts_with("DENIED");
    assert_eq!(call(&mut admins[1], "CONFIG SET protected-mode yes"), "OK");
    assert!(is_denied(2, 1, 6380) && is_denied(2, 1, 26379) && !is_denied(1, 1, 6380));
    assert_eq!(call(&mut admins[0], "CONFIG SET protected-mode yes"), "OK");
    assert!(is_denied(1, 1, 6380) && is_denied(2, 0, 6380) && !is_denied(0, 0, 6380));
}

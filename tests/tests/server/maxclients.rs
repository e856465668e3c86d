//! Tests that a server at `maxclients` still admits replicas and migrations, and nobody else.

use eagle_tests::{
    cluster::{LONG_TIMEOUT, TestCluster, text},
    group_ports::{GroupWithPorts, call_once},
    ports::free_port,
    process::ServerProcess,
    raw_client::{RawClient, encode},
    wait::{wait_for, wait_until},
};

use crate::{discovery::call, sandbox::RestrictedServer};

const REFUSAL: &str = "ERR max number of clients reached";

/// Returns the only client that the server has room for.
fn fill(server: &ServerProcess) -> RawClient {
    let mut admin = RawClient::connect(server.address());
    assert_eq!(call(&mut admin, "CONFIG SET maxclients 1"), "OK");
    admin
}

#[test]
fn a_replica_syncs_while_both_servers_are_full() {
    // It logs in, and connects to its own cores. Silent clients do not keep it out.
    let servers = [(); 2].map(|()| ServerProcess::eagledb(&["--shards", "1"]));
    let [mut primary, mut replica] = servers.each_ref().map(fill);
    assert_eq!(call(&mut primary, "SET key value"), "OK");
    assert_eq!(call(&mut primary, "CONFIG SET requirepass word"), "OK");
    assert_eq!(call(&mut replica, "CONFIG SET masterauth word"), "OK");
    let silent = [(); 50].map(|()| RawClient::connect(servers[0].address()));
    assert_eq!(call(&mut replica, &format!("REPLICAOF 127.0.0.1 {}", servers[0].port())), "OK");
    wait_until("it has the key", || call(&mut replica, "EXISTS key") == "1");
    for mut client in silent {
        assert_eq!(text(&client.reply().expect("an error")), REFUSAL);
    }
    for request in ["PING", "PING x", "AUTH word", "HELLO 3 AUTH default word", "GET key"] {
        assert_eq!(call(&mut RawClient::connect(servers[0].address()), request), REFUSAL);
    }
}

#[test]
fn the_reserve_for_nodes_is_bounded() {
    // A connection that closes makes room for the next.
    let server = ServerProcess::eagledb(&["--shards", "1"]);
    let _admin = fill(&server);
    let connect = || {
        let mut node = RawClient::connect(server.address());
        let reply = call(&mut node, "PING eagledb-node");
        if reply == "eagledb-node" { Ok(node) } else { Err(reply) }
    };
    let mut nodes: Vec<RawClient> = (0..64).map(|_| wait_for(connect)).collect();
    assert_eq!(connect().err().as_deref(), Some(REFUSAL));
    nodes.pop();
    wait_for(connect);
}

#[test]
fn the_reserves_leave_descriptors_for_a_snapshot() {
    // Under a limit of open files that even root cannot raise, as many connect as it allows.
    let restricted = RestrictedServer::new(
        "ulimit -n 200\nprefix='setpriv --bounding-set -sys_resource --inh-caps -sys_resource'\n\
         $prefix true || prefix=",
    );
    let sentinel_port = free_port();
    let options = format!("--shards 1 --failover-group main --sentinel-port {sentinel_port}");
    let server = ServerProcess::start(&restricted.path(), &Vec::from_iter(options.split(' ')));
    let mut admin = RawClient::connect(server.address());
    wait_until("the group", || call(&mut admin, "SET key value") == "OK");
    let connect = |port| {
        let mut client = RawClient::connect(([127, 0, 0, 1], port).into());
        client.write(&encode(&[b"PING", b"eagledb-node"])).ok()?;
        client.reply().is_ok_and(|reply| text(&reply) != REFUSAL).then_some(client)
    };
    wait_until("the Sentinel port", || connect(sentinel_port).is_some());
    let ports = [sentinel_port, server.port()];
    let clients = ports.map(|port| Vec::from_iter((0..200).map_while(|_| connect(port))));
    assert!(clients[0].len() > 64 && !clients[1].is_empty());
    assert_eq!(call(&mut admin, "SAVE"), "OK");
}

#[test]
fn a_full_group_fails_over_and_gets_its_replicas_back() {
    // The request comes from a Sentinel client, and the replicas log in with the secret.
    let flags = ["--shards", "1", "--cluster-secret", "secret"];
    let group = GroupWithPorts::start(&[&LONG_TIMEOUT[..], &flags].concat());
    let old = group.wait_until_in_sync();
    let _admins: Vec<RawClient> = group.nodes.iter().map(|node| fill(&node.process)).collect();
    let new = group.fail_over(old);
    assert_eq!(group.wait_until_in_sync(), new);
    let reply = call_once(group.nodes[new].process.address(), &["PING"]);
    assert_eq!(text(&reply.expect("an error")), REFUSAL);
}

#[test]
#[ignore = "needs redis-cli"]
fn slots_migrate_between_full_nodes() {
    // The key `b` is in slot 3300, and the function has to follow it.
    let cluster = TestCluster::start(3, &["--shards", "1"]);
    cluster.create(3);
    cluster.await_agreement();
    let request = format!("CLUSTER MIGRATESLOTS SLOTSRANGE 3300 3300 NODE {}", cluster.id(1));
    let [mut source, mut target] = [0, 1].map(|node| fill(&cluster.nodes[node].process));
    let library = "#!lua name=lib\nredis.register_function('one', function() return 1 end)";
    assert_eq!(text(&source.call_when_ready(&["SET", "b", "value"])), "OK");
    assert_eq!(text(&source.call(&["FUNCTION", "LOAD", library])), "lib");
    wait_until("it begins", || call(&mut source, &request) == "OK");
    wait_until("the key has moved", || call(&mut target, "EXISTS b") == "1");
    assert_eq!(call(&mut target, "FCALL one 1 b"), "1");
}

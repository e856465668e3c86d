//! Tests how a forwarded connection ends: it loses no request of a client that needs no replies,
//! and has no effect after its client has turned to another node.

use std::{
    fs,
    net::{Shutdown, SocketAddr},
    thread,
    time::{Duration, Instant},
};

use eagle_tests::{
    cluster::LONG_TIMEOUT,
    group_ports::{GroupWithPorts, call_once},
    hosts::VirtualHosts,
    process::ServerProcess,
    raw_client::RawClient,
    wait::wait_until,
};

use super::{assert_closes, call, flatten, primary_port::start_on, wait_for_reply};

/// How long a client waits for a reply before it gives up. Any longer time does as well.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(1);

/// Names a connection `old`, which also shows that it has reached the primary.
fn named(mut client: RawClient) -> RawClient {
    assert_eq!(call(&mut client, "CLIENT SETNAME old"), "OK");
    client
}

fn wait_until_old_clients_are_gone(primary: &mut RawClient) {
    wait_until("they are gone", || !call(primary, "CLIENT LIST").contains("name=old"));
}

fn suspend(process: &ServerProcess) {
    process.signal("STOP");
    wait_until("all threads have stopped", || {
        let threads = fs::read_dir(format!("/proc/{}/task", process.pid())).expect("it runs");
        let mut states =
            threads.flatten().flat_map(|at| fs::read_to_string(at.path().join("stat")));
        states.all(|state| state.contains(") T ") || state.contains("(iou-"))
    });
}

#[test]
fn only_the_requests_of_a_client_that_has_timed_out_are_dropped() {
    // The forwarding node is suspended meanwhile, so it finds each connection closed already.
    let group = GroupWithPorts::start(&[&LONG_TIMEOUT[..], &["--shards", "1"]].concat());
    let index = group.wait_until_in_sync();
    let mut primary = RawClient::connect(group.nodes[index].process.address());
    let forwarder = &group.nodes[(index + 1) % 3];
    let connect = || RawClient::connect(forwarder.primary_port);
    let (established, mut hasty) = (named(connect()), named(connect()));
    suspend(&forwarder.process);
    let mut waiting = [established, connect()];
    waiting.iter_mut().for_each(|client| client.send(&[b"SET", b"key", b"old"]));
    let started = Instant::now();
    hasty.write("INCR count\r\n".repeat(4000).as_bytes()).expect("it is buffered");
    drop(hasty);
    // If this thread has stalled in between, the client counts as one that has waited.
    let has_waited = started.elapsed() > Duration::from_millis(150);
    thread::sleep(CLIENT_TIMEOUT);
    for client in &waiting {
        client.stream().shutdown(Shutdown::Write).expect("it is open");
    }
    forwarder.process.signal("CONT");
    waiting.iter_mut().for_each(assert_closes);
    wait_until_old_clients_are_gone(&mut primary);
    assert_eq!(call(&mut primary, "EXISTS key"), "0");
    let count = call(&mut primary, "INCRBY count 0");
    assert!(count == "4000" || has_waited, "{count}");

    // These are enough to reuse source ports.
    for count in 1..200 {
        assert_eq!(call(&mut connect(), "INCR short"), count.to_string());
    }
}

#[test]
fn the_clients_of_a_suspended_forwarder_take_no_jobs() {
    // Its kernel still answers, so only the missing heartbeats show it.
    let group = GroupWithPorts::start(&LONG_TIMEOUT);
    let index = group.wait_until_in_sync();
    let (primary, forwarder) =
        (group.nodes[index].process.address(), &group.nodes[(index + 1) % 3]);
    let mut workers = [(); 4].map(|()| named(RawClient::connect(forwarder.primary_port)));
    workers.iter_mut().for_each(|worker| worker.send(&[b"BLPOP", b"jobs", b"0"]));
    wait_for_reply(primary, "INFO clients", "blocked_clients:4");
    suspend(&forwarder.process);
    wait_for_reply(primary, "CONFIG SET cluster-node-timeout 4000", "OK");
    wait_for_reply(primary, "INFO clients", "blocked_clients:0");
    wait_for_reply(primary, "CONFIG SET cluster-node-timeout 3600000", "OK");
    forwarder.process.signal("CONT");
    group.wait_until_in_sync();
    wait_for_reply(primary, "RPUSH jobs job", "1");
    wait_for_reply(primary, "LINDEX jobs 0", "job");
    assert!(workers.iter_mut().all(|worker| worker.reply().is_err()));
}

/// Host 0 is the primary, host 1 forwards, and host 2 has the clients. The node timeout never ends.
struct ForwardingHosts {
    nodes: [ServerProcess; 2],
    hosts: VirtualHosts,
}

impl ForwardingHosts {
    fn start() -> Self {
        let hosts = VirtualHosts::new(3);
        let nodes = [0, 1].map(|host| start_on(&hosts, host));
        let (primary, in_sync) = (nodes[0].address(), "eagle_replicas_in_sync:1");
        hosts.run_on(0, || wait_for_reply(primary, "INFO replication", in_sync));
        Self { nodes, hosts }
    }

    fn primary_port(&self, host: usize) -> SocketAddr {
        SocketAddr::new(self.hosts.address(host).parse().expect("an address"), 6380)
    }

    fn connect(&self, host: usize) -> RawClient {
        let address = self.primary_port(host);
        self.hosts.run_on(2, || RawClient::connect(address))
    }
}

#[test]
#[ignore = "long: needs network namespaces"]
fn a_request_is_not_delivered_after_its_connection_has_closed() {
    // First the client gives up during a partition, and then the forwarding node is killed in one.
    let group = ForwardingHosts::start();
    let mut primary = group.connect(0);
    for is_killed in [false, true] {
        let mut client = named(group.connect(1));
        group.hosts.set_link([0, 1], false);
        client.send(&[b"SET", b"key", b"old"]);
        thread::sleep(CLIENT_TIMEOUT);
        match is_killed {
            true => group.nodes[1].signal("KILL"),
            false => client.stream().shutdown(Shutdown::Write).expect("it is open"),
        }
        assert_closes(&mut client);
        group.hosts.set_link([0, 1], true);
        wait_until_old_clients_are_gone(&mut primary);
        assert!(!call(&mut primary, "INFO commandstats").contains("cmdstat_set:"));
    }
}

#[test]
#[ignore = "long: needs network namespaces"]
fn both_ends_close_a_blocked_client_of_a_node_that_is_cut_off() {
    // Neither receives anything from the other.
    let group = ForwardingHosts::start();
    let (mut primary, mut worker) = (group.connect(0), named(group.connect(1)));
    // The reply acknowledges both requests, so the connection is idle afterwards.
    worker.write(b"PING\r\nBLPOP jobs 0\r\n").expect("it is sent");
    assert_eq!(flatten(&worker.reply().expect("a reply")), "PONG");
    wait_until("the reply is acknowledged", || {
        let sockets = group.hosts.run_on(0, || fs::read_to_string("/proc/thread-self/net/tcp"));
        let is_sent = |line: &str| {
            line.split_whitespace().nth(4).is_some_and(|queues| queues.starts_with("00000000:"))
        };
        sockets.expect("a table").lines().skip(1).all(is_sent)
    });
    group.hosts.set_link([0, 1], false);
    assert_closes(&mut worker);
    wait_until_old_clients_are_gone(&mut primary);
}

#[test]
#[ignore = "long: needs network namespaces"]
fn short_connections_do_not_use_up_the_ports_of_a_forwarder() {
    // It serves five times as many connections as it has ports.
    let group = ForwardingHosts::start();
    let limit = || fs::write("/proc/sys/net/ipv4/ip_local_port_range", "40000 40299");
    group.hosts.run_on(1, limit).expect("the namespace has its own range");
    let address = group.primary_port(1);
    group.hosts.run_on(2, || {
        for _ in 0..1500 {
            assert_eq!(flatten(&call_once(address, &["PING"]).expect("a reply")), "PONG");
        }
    });
}

#[test]
fn a_slow_reader_gets_its_popped_elements_after_a_planned_failover() {
    // They exceed all socket buffers, and it waits longer than a silent primary may.
    let group = GroupWithPorts::start(&LONG_TIMEOUT);
    let old = group.wait_until_in_sync();
    let mut producer = RawClient::connect(group.nodes[old].process.address());
    let job = "j".repeat(500_000);
    (0..40).for_each(|_| drop(producer.call(&["RPUSH", "jobs", &job])));
    let mut worker = RawClient::connect(group.nodes[(old + 1) % 3].primary_port);
    worker.write(&b"LPOP jobs\r\n".repeat(40)).expect("it is open");
    wait_until("jobs are taken", || call(&mut producer, "LLEN jobs") != "40");
    let new = group.nodes[group.fail_over(old)].process.address();
    thread::sleep(Duration::from_secs(3));
    let taken = (0..40).map_while(|_| worker.reply().ok()).count();
    assert_eq!(call(&mut RawClient::connect(new), "LLEN jobs"), (40 - taken).to_string());
}

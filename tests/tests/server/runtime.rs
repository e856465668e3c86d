//! Tests the runtime of a real process: sleeping cores wake up, buffer exhaustion is temporary,
//! idle connections are cheap, cores are pinned, and shutdown is bounded.

use std::{
    collections::BTreeSet,
    fs, thread,
    time::{Duration, Instant},
};

use eagle_resp::RespValue;
use eagle_tests::{
    process::ServerProcess,
    raw_client::{RawClient, encode},
    rounds,
    wait::{TIMEOUT, wait_for, wait_until},
};

fn node(arguments: &[&str]) -> ServerProcess {
    let all: Vec<&str> = ["--shards", "2"].iter().chain(arguments).copied().collect();
    ServerProcess::eagledb(&all)
}

fn ok() -> RespValue {
    RespValue::Simple(b"OK".to_vec())
}

/// A field of a `/proc` status file, as text. Empty if its thread has ended.
fn status(path: &str, field: &str) -> String {
    let Ok(text) = fs::read_to_string(path) else { return String::new() };
    let line = text.lines().find_map(|line| line.strip_prefix(field)).expect("a field");
    line.trim_start_matches(':').trim().to_owned()
}

#[test]
fn clients_are_answered_after_any_pause() {
    // Pauses of up to a few milliseconds catch a core spinning, asleep or about to sleep. Half of
    // the commands go to the other core, which mostly sleeps too.
    let node = node(&[]);
    let address = node.address();
    let run_client = |client: u64| {
        let (mut conn, mut rng) = (RawClient::connect(address), fastrand::Rng::with_seed(client));
        for round in 0..rounds(300, 1_500) {
            let (key, value) = (format!("{client}:{}", rng.u32(0..1_000)), round.to_string());
            assert_eq!(conn.call(&["SET", &key, &value]), ok());
            assert_eq!(conn.call(&["GET", &key]), RespValue::Bulk(value.into_bytes()));
            thread::sleep(Duration::from_micros(rng.u64(0..2_500)));
        }
    };
    thread::scope(|scope| (0..4).for_each(|client| drop(scope.spawn(move || run_client(client)))));
}

#[test]
fn more_input_at_once_than_there_are_buffers_is_all_served() {
    // 600 clients each send 40 KiB before reading any reply, so some receives find no buffer and
    // must be re-armed.
    let node = node(&[]);
    let mut conns: Vec<RawClient> = (0..600).map(|_| RawClient::connect(node.address())).collect();
    for round in 0..3 {
        for (client, conn) in conns.iter_mut().enumerate() {
            let value = format!("{client}/{round}/").repeat(4_000);
            conn.write(&encode(&[b"SET", format!("k{client}").as_bytes(), value.as_bytes()]))
                .expect("written");
        }
        for conn in &mut conns {
            assert_eq!(conn.reply().expect("a reply"), ok());
        }
    }
    for (client, conn) in conns.iter_mut().enumerate() {
        let value = format!("{client}/2/").repeat(4_000);
        assert_eq!(conn.call(&["GET", &format!("k{client}")]), RespValue::Bulk(value.into_bytes()));
    }
}

#[test]
fn an_idle_connection_costs_less_than_four_kibibytes() {
    // Compares resident memory before and after 2,000 connections that have each been served once.
    // Mapped files do not count, because the kernel decides how much of them is resident.
    const CLIENTS: u64 = 2_000;
    let node = node(&[]);
    let path = format!("/proc/{}/status", node.pid());
    let resident_kib = || -> u64 {
        let text = status(&path, "RssAnon");
        text.trim_end_matches(" kB").parse().expect("a number")
    };
    assert_eq!(
        RawClient::connect(node.address()).call(&["PING"]),
        RespValue::Simple(b"PONG".to_vec())
    );
    let before = resident_kib();
    let mut conns: Vec<RawClient> =
        (0..CLIENTS).map(|_| RawClient::connect(node.address())).collect();
    for (client, conn) in conns.iter_mut().enumerate() {
        assert_eq!(conn.call(&["SET", &format!("{}", client % 10), "v"]), ok());
    }
    let each = resident_kib().saturating_sub(before) * 1024 / CLIENTS;
    println!("{each} bytes a connection");
    assert!(each < 4096, "{each} bytes a connection");
}

#[test]
fn each_core_is_pinned_to_one_cpu() {
    // Threads are named after their cores, including the executors' blocking threads, and each may
    // run on only one CPU. One core may already reply while another's thread is named but not yet
    // pinned.
    let node = node(&["--pin-cores", "yes"]);
    let cores = || -> Vec<(String, String)> {
        let tasks = fs::read_dir(format!("/proc/{}/task", node.pid())).expect("ours");
        let paths = tasks.map(|task| task.expect("a thread").path().join("status"));
        let statuses = paths.map(|path| path.to_str().expect("text").to_owned());
        let named =
            statuses.map(|path| (status(&path, "Name"), status(&path, "Cpus_allowed_list")));
        named.filter(|(name, _)| name.starts_with("core-")).collect()
    };
    let are_pinned = |cores: &[(String, String)]| {
        let names: BTreeSet<&str> = cores.iter().map(|(name, _)| name.as_str()).collect();
        names.into_iter().eq(["core-0", "core-1"])
            && cores.iter().all(|(_, cpus)| cpus.parse::<u32>().is_ok())
    };
    wait_for(|| {
        let seen = cores();
        if are_pinned(&seen) { Ok(()) } else { Err(format!("{seen:?}")) }
    });
}

/// A client that requests far more than the sockets buffer and reads nothing, so that the node
/// cannot drain.
fn never_reading(node: &ServerProcess) -> RawClient {
    let mut conn = RawClient::connect(node.address());
    let value = "x".repeat(8 << 20);
    assert_eq!(conn.call(&["SET", "large", &value]), ok());
    conn.write(&encode(&[b"GET", b"large"]).repeat(8)).expect("written");
    wait_until("the replies begin", || !conn.has_no_input());
    conn
}

#[test]
fn shutdown_waits_for_slow_readers_only_until_the_timeout() {
    // With a reader that never reads, SIGTERM ends the node after shutdown-timeout, with exit code
    // 0.
    let mut node = node(&["--shutdown-timeout", "1"]);
    let _reader = never_reading(&node);
    let started = Instant::now();
    node.signal("TERM");
    let status = node.wait(TIMEOUT).expect("it ends");
    assert_eq!(status.code(), Some(0), "{}", node.log());
    assert!(started.elapsed() >= Duration::from_millis(900), "{:?}", started.elapsed());
}

#[test]
fn a_second_signal_ends_the_node_at_once() {
    // As in Redis: SIGINT after another signal ends it with exit code 1. A second SIGTERM, which
    // some supervisors send, changes nothing.
    let mut node = node(&["--shutdown-timeout", "600"]);
    let _reader = never_reading(&node);
    node.signal("TERM");
    assert!(node.wait_for_log("User requested shutdown"), "{}", node.log());
    assert!(node.wait(Duration::from_millis(300)).is_none(), "{}", node.log());
    node.signal("TERM");
    assert!(node.wait(Duration::from_millis(300)).is_none(), "{}", node.log());
    node.signal("INT");
    let status = node.wait(TIMEOUT).expect("it ends");
    assert_eq!(status.code(), Some(1), "{}", node.log());
}

//! Replication outside a cluster, between EagleDBs and with Redis and Valkey.

mod failover;
mod link;
mod modules;
mod roles;
mod scripts;

use std::{
    net::TcpListener,
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use eagle_resp::Value;
use eagle_tests::{
    cluster::text,
    oracles,
    process::Process,
    wire::{Wire, encode},
};

const WAIT: Duration = Duration::from_secs(60);

fn eagledb(arguments: &[&str]) -> Process {
    Process::eagledb(&[&["--shards", "2"], arguments].concat())
}

/// Debian's Redis, Redis 8 and Valkey 9. None has modules for JSON or Bloom filters.
fn other_programs() -> Vec<PathBuf> {
    let programs = [Some(PathBuf::from("redis-server")), oracles::redis8(), oracles::valkey9()];
    programs.into_iter().flatten().collect()
}

fn other(program: &Path) -> Process {
    Process::start(program, &["--save", "", "--repl-diskless-sync-delay", "0"])
}

fn connect(server: &Process) -> Wire {
    Wire::connect(server.address())
}

/// Sends a space-separated command and returns the reply as text.
fn ask(wire: &mut Wire, line: &str) -> String {
    show(&wire.text(&line.split(' ').collect::<Vec<_>>()))
}

fn show(reply: &Value) -> String {
    match reply {
        Value::Integer(number) => number.to_string(),
        Value::Array(parts) => {
            format!("[{}]", parts.iter().map(show).collect::<Vec<_>>().join(", "))
        }
        other => text(other),
    }
}

fn request(server: &Process, line: &str) -> String {
    ask(&mut connect(server), line)
}

/// A field of `INFO`. Empty if the connection is killed meanwhile, as Sentinel does.
fn field(server: &Process, name: &str) -> String {
    let mut wire = connect(server);
    let info = wire.write(&encode(&[b"INFO"])).and_then(|()| wire.reply());
    let info = info.map(|info| text(&info)).unwrap_or_default();
    let value = info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    value.unwrap_or_default().to_owned()
}

fn until(what: &str, mut is_so: impl FnMut() -> bool) {
    let deadline = Instant::now() + WAIT;
    while !is_so() {
        assert!(Instant::now() < deadline, "not in time: {what}");
        thread::sleep(Duration::from_millis(20));
    }
}

fn await_field(server: &Process, name: &str, value: &str) {
    let deadline = Instant::now() + WAIT;
    while field(server, name) != value {
        assert!(Instant::now() < deadline, "{name} is not {value}:\n{}", server.log());
        thread::sleep(Duration::from_millis(20));
    }
}

fn replicaof(replica: &Process, port: u16) {
    assert_eq!(request(replica, &format!("REPLICAOF 127.0.0.1 {port}")), "OK");
}

/// Waits until both sides of the link agree that it is up.
fn await_link(replica: &Process, primary: &Process) {
    await_field(replica, "master_link_status", "up");
    let online = format!("port={},state=online", replica.port());
    until("the replica is online", || request(primary, "INFO replication").contains(&online));
}

fn replicate(replica: &Process, primary: &Process) {
    replicaof(replica, primary.port());
    await_link(replica, primary);
}

/// A port on which nothing ever replies.
fn silent_port() -> (TcpListener, u16) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let port = listener.local_addr().expect("an address").port();
    (listener, port)
}

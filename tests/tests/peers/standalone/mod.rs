//! Replication outside a cluster, between EagleDBs and with Redis and Valkey.

mod arrays;
mod failover;
mod link;
mod modules;
mod moving;
mod roles;
mod scripts;
mod vector_chunks;
mod vector_sets;

use std::{
    net::TcpListener,
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use eagle_resp::RespValue;
use eagle_tests::{
    cluster::text,
    oracles,
    process::ServerProcess,
    raw_client::{RawClient, encode},
};

const TIMEOUT: Duration = Duration::from_secs(60);

fn eagledb(arguments: &[&str]) -> ServerProcess {
    ServerProcess::eagledb(&[&["--shards", "2"], arguments].concat())
}

/// Debian's Redis, Redis 8 and Valkey 9. None has modules for JSON or Bloom filters.
fn other_programs() -> Vec<PathBuf> {
    oracles::servers().into()
}

fn start_other(program: &Path) -> ServerProcess {
    ServerProcess::start(program, &["--save", "", "--repl-diskless-sync-delay", "0"])
}

fn connect(server: &ServerProcess) -> RawClient {
    RawClient::connect(server.address())
}

/// Sends a space-separated command and returns the reply as text.
fn send_command(conn: &mut RawClient, line: &str) -> String {
    show(&conn.call(&line.split(' ').collect::<Vec<_>>()))
}

fn show(reply: &RespValue) -> String {
    match reply {
        RespValue::Integer(number) => number.to_string(),
        RespValue::Array(parts) => {
            format!("[{}]", parts.iter().map(show).collect::<Vec<_>>().join(", "))
        }
        value => text(value),
    }
}

fn request(server: &ServerProcess, line: &str) -> String {
    send_command(&mut connect(server), line)
}

/// A field of `INFO`. Empty if the connection is killed meanwhile, as Sentinel does.
fn field(server: &ServerProcess, name: &str) -> String {
    let mut conn = connect(server);
    let info = conn.write(&encode(&[b"INFO"])).and_then(|()| conn.reply());
    let info = info.map(|info| text(&info)).unwrap_or_default();
    let value = info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    value.unwrap_or_default().to_owned()
}

fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "not in time: {what}");
        thread::sleep(Duration::from_millis(20));
    }
}

fn await_field(server: &ServerProcess, name: &str, value: &str) {
    let deadline = Instant::now() + TIMEOUT;
    while field(server, name) != value {
        assert!(Instant::now() < deadline, "{name} is not {value}:\n{}", server.log());
        thread::sleep(Duration::from_millis(20));
    }
}

fn replicaof(replica: &ServerProcess, port: u16) {
    assert_eq!(request(replica, &format!("REPLICAOF 127.0.0.1 {port}")), "OK");
}

/// Waits until both sides of the link agree that it is up.
fn await_link(replica: &ServerProcess, primary: &ServerProcess) {
    await_field(replica, "master_link_status", "up");
    let online = format!("port={},state=online", replica.port());
    wait_until("the replica is online", || request(primary, "INFO replication").contains(&online));
}

fn replicate(replica: &ServerProcess, primary: &ServerProcess) {
    replicaof(replica, primary.port());
    await_link(replica, primary);
}

/// A port on which nothing ever replies.
fn silent_port() -> (TcpListener, u16) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let port = listener.local_addr().expect("an address").port();
    (listener, port)
}

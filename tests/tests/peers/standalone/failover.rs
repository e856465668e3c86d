//! `FAILOVER` swaps a primary and a replica, and loses no write.

use std::{
    fs,
    io::{Read, Write},
    net::{TcpListener, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread,
};

use eagle_resp::{Value, value::skip};
use eagle_tests::{oracles, process::Process, wire::Wire};
use tempfile::TempDir;

use super::{
    ask, await_field, await_link, connect, eagledb, field, other, other_programs, replicaof,
    replicate, request, show, silent_port, until,
};

const STATE: &str = "master_failover_state";
const BOTH: &str = "redis.call('INCR', KEYS[2]) return redis.call('INCR', KEYS[1])";

/// Fails over while clients increment counters until they are rejected. The new primary must have
/// every count.
fn swap_under_load(old: &Process, new: &Process, command: &str) {
    let counts = [(); 3].map(|()| AtomicU64::new(0));
    let prefix = field(old, "master_replid");
    thread::scope(|scope| {
        for (client, count) in counts.iter().enumerate() {
            let (mut wire, key) = (connect(old), format!("{prefix}:{client}"));
            let words: &[&str] = if client == 0 { &["EVAL", BOTH, "2"] } else { &["INCR"] };
            scope.spawn(move || {
                let keys = [&key, "shared"];
                let words = [words, &keys[..if client == 0 { 2 } else { 1 }]].concat();
                loop {
                    match wire.text(&words) {
                        Value::Integer(value) => count.store(value as u64, Ordering::Relaxed),
                        refusal => {
                            return assert!(show(&refusal).contains("READONLY"), "{refusal:?}");
                        }
                    }
                }
            });
        }
        until("clients write", || counts.iter().all(|count| count.load(Ordering::Relaxed) > 20));
        assert_eq!(request(old, command), "OK");
    });
    await_field(old, STATE, "no-failover");
    assert_eq!(field(new, "role"), "master", "{}{}", old.log(), new.log());
    await_link(old, new);
    for (client, count) in counts.iter().enumerate() {
        let stored = request(new, &format!("GET {prefix}:{client}"));
        assert_eq!(stored, count.load(Ordering::Relaxed).to_string());
    }
    assert_eq!(request(new, &format!("SET after {prefix}")), "OK");
    until("the old primary replicates", || request(old, "GET after") == prefix);
}

fn to(target: &Process) -> String {
    format!("FAILOVER TO 127.0.0.1 {}", target.port())
}

#[test]
fn eagledbs_swap_roles_without_a_full_sync() {
    // There and back, with different numbers of shards.
    let (first, second) =
        (Process::eagledb(&["--shards", "1"]), Process::eagledb(&["--shards", "8"]));
    replicate(&second, &first);
    swap_under_load(&first, &second, "FAILOVER");
    swap_under_load(&second, &first, &to(&first));
    assert_eq!([&first, &second].map(|server| field(server, "sync_full")), ["1", "0"]);
}

#[test]
fn redis_and_valkey_hand_over_and_take_back() {
    // EagleDB is the target of their FAILOVER, and they are the target of its own.
    for program in other_programs() {
        let (theirs, ours) = (other(&program), eagledb(&[]));
        replicate(&ours, &theirs);
        swap_under_load(&theirs, &ours, &to(&ours));
        swap_under_load(&ours, &theirs, &to(&theirs));
        assert_eq!([&theirs, &ours].map(|server| field(server, "sync_full")), ["1", "0"]);
    }
}

#[test]
fn a_target_with_its_own_replica_is_promoted() {
    // It serves that replica under a replication ID of its own.
    let (primary, target, last) = (eagledb(&[]), eagledb(&[]), eagledb(&[]));
    replicate(&target, &primary);
    replicate(&last, &target);
    swap_under_load(&primary, &target, &to(&target));
    until("the last has all", || request(&last, "GET after") == request(&target, "GET after"));
}

#[test]
fn paused_writes_go_on_after_a_timeout_or_an_abort() {
    // The target is suspended. Reads are served meanwhile.
    let (primary, replica) = (eagledb(&[]), eagledb(&[]));
    replicate(&replica, &primary);
    replica.signal("STOP");
    let (mut operator, mut writer) = (connect(&primary), connect(&primary));
    assert_eq!(ask(&mut writer, "INCR count"), "1");
    assert_eq!(ask(&mut operator, "FAILOVER TIMEOUT 100"), "OK");
    await_field(&primary, STATE, "no-failover");
    let forced = format!("{} TIMEOUT 1 FORCE", to(&replica));
    assert_eq!(ask(&mut operator, "FAILOVER"), "OK");
    assert_eq!(field(&primary, STATE), "waiting-for-sync");
    writer.send(&[b"INCR", b"count"]);
    await_field(&primary, "blocked_clients", "1");
    assert_eq!(ask(&mut operator, "GET count"), "1");
    assert_eq!(ask(&mut operator, "FAILOVER"), "ERR FAILOVER already in progress.");
    let refusal = ask(&mut operator, "REPLICAOF NO ONE");
    assert_eq!(refusal, "ERR REPLICAOF not allowed while failing over.");
    assert_eq!(ask(&mut operator, "FAILOVER ABORT"), "OK");
    assert_eq!(writer.reply().expect("a reply"), Value::Integer(2));
    assert_eq!(ask(&mut operator, &forced), "OK");
    await_field(&primary, "role", "slave");
    assert_eq!(field(&primary, STATE), "failover-in-progress");
    assert_eq!(ask(&mut operator, "FAILOVER ABORT"), "OK");
    assert_eq!(ask(&mut writer, "INCR count"), "3");
    replica.signal("CONT");
    until("the replica catches up", || request(&replica, "GET count") == "3");
    assert_eq!(field(&replica, "role"), "slave");
}

#[test]
fn a_forced_failover_promotes_a_target_that_lags() {
    // The old primary discards the writes that the target lacks.
    let (primary, replica) = (eagledb(&[]), eagledb(&[]));
    replicate(&replica, &primary);
    assert_eq!(request(&replica, "CLIENT PAUSE 600000 WRITE"), "OK");
    request(&primary, "SET key late");
    assert_eq!(request(&primary, &format!("{} FORCE TIMEOUT 50", to(&replica))), "OK");
    await_field(&primary, "role", "slave");
    request(&replica, "CLIENT UNPAUSE");
    await_link(&primary, &replica);
    assert_eq!(request(&primary, "GET key"), request(&replica, "GET key"));
}

#[test]
fn the_primary_stays_if_the_target_refuses() {
    // Its user may not send PSYNC there. The replica continues without a full sync.
    let (primary, replica) = (eagledb(&[]), eagledb(&[]));
    replicate(&replica, &primary);
    assert_eq!(request(&replica, "ACL SETUSER default -psync"), "OK");
    for wrong in ["FAILOVER TO 127.0.0.1 0", "FAILOVER FORCE TIMEOUT 1"] {
        assert!(request(&primary, wrong).starts_with("ERR FAILOVER "));
    }
    assert_eq!(request(&primary, &to(&replica)), "OK");
    await_field(&primary, STATE, "no-failover");
    assert_eq!(request(&primary, "SET key value"), "OK");
    until("the replica continues", || request(&replica, "GET key") == "value");
    assert_eq!(field(&primary, "sync_full"), "1");
    request(&replica, "ACL SETUSER default +psync");
    let refusal = request(&replica, "PSYNC other 1 FAILOVER");
    assert_eq!(refusal, "ERR PSYNC FAILOVER replid must match my replid.");
    assert_eq!(field(&replica, "role"), "slave");
}

/// Accepts a connection and relays its handshake to a server. Returns the connection and the
/// withheld reply to `PSYNC`.
fn relay_handshake(listener: &TcpListener, server: &Process) -> (TcpStream, Vec<u8>) {
    let (mut client, mut wire) = (listener.accept().expect("a client").0, connect(server));
    loop {
        let mut request = Vec::new();
        while skip(&request).expect("a request").is_none() {
            let mut byte = [0];
            client.read_exact(&mut byte).expect("a request");
            request.extend(byte);
        }
        wire.write(&request).expect("the server reads");
        let reply = wire.reply_bytes().expect("a reply");
        if request.windows(5).any(|word| word == b"PSYNC") {
            return (client, reply);
        }
        client.write_all(&reply).expect("the client reads");
    }
}

#[test]
fn a_lost_reply_does_not_make_two_primaries() {
    // The target is promoted, but the connection breaks before its reply.
    let (proxy, port) = silent_port();
    let primary = eagledb(&[]);
    let replica = eagledb(&["--replica-announce-port", &port.to_string()]);
    replicaof(&replica, primary.port());
    await_field(&replica, "master_link_status", "up");
    assert_eq!(request(&primary, "FAILOVER"), "OK");
    let (_, reply) = relay_handshake(&proxy, &replica);
    assert!(reply.starts_with(b"+CONTINUE"), "{}", reply.escape_ascii());
    let (mut again, reply) = relay_handshake(&proxy, &replica);
    assert_eq!([&primary, &replica].map(|server| field(server, "role")), ["slave", "master"]);
    assert_eq!(field(&primary, STATE), "failover-in-progress");
    again.write_all(&reply).expect("the old primary reads");
    await_field(&primary, STATE, "no-failover");
    assert_eq!(field(&primary, "role"), "slave");
}

#[test]
fn sentinel_of_valkey_coordinates_a_failover() {
    // It sends CLIENT PAUSE and FAILOVER in one transaction, and ends the pause itself.
    let Some(valkey) = oracles::valkey9() else { return };
    let (primary, replica) = (eagledb(&[]), eagledb(&[]));
    replicate(&replica, &primary);
    let dir = Arc::new(TempDir::new().expect("a directory"));
    let file = dir.path().join("sentinel.conf");
    let monitor = format!("sentinel monitor main 127.0.0.1 {} 1\n", primary.port());
    fs::write(&file, monitor).expect("a file");
    let sentinel = Process::start_in(&valkey, &dir, &[file.to_str().expect("text"), "--sentinel"]);
    let mut wire = Wire::connect(sentinel.address());
    request(&primary, "SET before 1");
    until("it begins", || ask(&mut wire, "SENTINEL FAILOVER main COORDINATED") == "OK");
    let expected = format!("[127.0.0.1, {}]", replica.port());
    until("it ends", || ask(&mut wire, "SENTINEL GET-MASTER-ADDR-BY-NAME main") == expected);
    drop(sentinel);
    await_field(&primary, "master_link_status", "up");
    assert_eq!(request(&replica, "INCR before"), "2");
    until("the old primary replicates", || request(&primary, "GET before") == "2");
    assert_eq!(field(&replica, "sync_full"), "0");
}

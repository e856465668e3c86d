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

use eagle_resp::{RespValue, value::frame_len};
use eagle_tests::{group_ports::call_once, oracles, process::ServerProcess, raw_client::RawClient};
use tempfile::TempDir;

use super::{
    await_field, await_link, connect, eagledb, field, other_programs, replicaof, replicate,
    request, send_command, show, silent_port, start_other, wait_until,
};

const STATE: &str = "master_failover_state";
const INCR_BOTH: &str = "redis.call('INCR', KEYS[2]) return redis.call('INCR', KEYS[1])";

/// Fails over while clients increment counters until they are rejected. The new primary must have
/// every count.
fn swap_under_load(old: &ServerProcess, new: &ServerProcess, command: &str) {
    let counts = [(); 3].map(|()| AtomicU64::new(0));
    let prefix = field(old, "master_replid");
    thread::scope(|scope| {
        for (client, count) in counts.iter().enumerate() {
            let (mut conn, key) = (connect(old), format!("{prefix}:{client}"));
            let args: &[&str] = if client == 0 { &["EVAL", INCR_BOTH, "2"] } else { &["INCR"] };
            scope.spawn(move || {
                let keys = [&key, "shared"];
                let args = [args, &keys[..if client == 0 { 2 } else { 1 }]].concat();
                loop {
                    match conn.call(&args) {
                        RespValue::Integer(value) => count.store(value as u64, Ordering::Relaxed),
                        error => {
                            return assert!(show(&error).contains("READONLY"), "{error:?}");
                        }
                    }
                }
            });
        }
        wait_until("clients write", || {
            counts.iter().all(|count| count.load(Ordering::Relaxed) > 20)
        });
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
    wait_until("the old primary replicates", || request(old, "GET after") == prefix);
}

fn failover_to(target: &ServerProcess) -> String {
    format!("FAILOVER TO 127.0.0.1 {}", target.port())
}

#[test]
fn eagledbs_swap_roles_without_a_full_sync() {
    // There and back, with different numbers of shards.
    let (first, second) =
        (ServerProcess::eagledb(&["--shards", "1"]), ServerProcess::eagledb(&["--shards", "8"]));
    replicate(&second, &first);
    swap_under_load(&first, &second, "FAILOVER");
    swap_under_load(&second, &first, &failover_to(&first));
    assert_eq!([&first, &second].map(|server| field(server, "sync_full")), ["1", "0"]);
}

#[test]
#[ignore = "needs Redis"]
fn redis_and_valkey_hand_over_and_take_back() {
    // EagleDB is the target of their FAILOVER, and they are the target of its own.
    for program in other_programs() {
        let (theirs, ours) = (start_other(&program), eagledb(&[]));
        replicate(&ours, &theirs);
        swap_under_load(&theirs, &ours, &failover_to(&ours));
        swap_under_load(&ours, &theirs, &failover_to(&theirs));
        assert_eq!([&theirs, &ours].map(|server| field(server, "sync_full")), ["1", "0"]);
    }
}

#[test]
fn a_target_with_its_own_replica_is_promoted() {
    // It serves that replica under a replication ID of its own.
    let (primary, target, last) = (eagledb(&[]), eagledb(&[]), eagledb(&[]));
    replicate(&target, &primary);
    replicate(&last, &target);
    swap_under_load(&primary, &target, &failover_to(&target));
    wait_until("the last has all", || request(&last, "GET after") == request(&target, "GET after"));
}

#[test]
fn paused_writes_resume_after_a_timeout_or_an_abort() {
    // The target is suspended. Reads are served meanwhile.
    let (primary, replica) = (eagledb(&[]), eagledb(&[]));
    replicate(&replica, &primary);
    replica.signal("STOP");
    let (mut operator, mut writer) = (connect(&primary), connect(&primary));
    assert_eq!(send_command(&mut writer, "INCR count"), "1");
    assert_eq!(send_command(&mut operator, "FAILOVER TIMEOUT 100"), "OK");
    await_field(&primary, STATE, "no-failover");
    let forced = format!("{} TIMEOUT 1 FORCE", failover_to(&replica));
    assert_eq!(send_command(&mut operator, "FAILOVER"), "OK");
    assert_eq!(field(&primary, STATE), "waiting-for-sync");
    writer.send(&[b"INCR", b"count"]);
    await_field(&primary, "blocked_clients", "1");
    assert_eq!(send_command(&mut operator, "GET count"), "1");
    assert_eq!(send_command(&mut operator, "FAILOVER"), "ERR FAILOVER already in progress.");
    let error = send_command(&mut operator, "REPLICAOF NO ONE");
    assert_eq!(error, "ERR REPLICAOF not allowed while failing over.");
    assert_eq!(send_command(&mut operator, "FAILOVER ABORT"), "OK");
    assert_eq!(writer.reply().expect("a reply"), RespValue::Integer(2));
    assert_eq!(send_command(&mut operator, &forced), "OK");
    await_field(&primary, "role", "slave");
    assert_eq!(field(&primary, STATE), "failover-in-progress");
    assert_eq!(send_command(&mut operator, "FAILOVER ABORT"), "OK");
    assert_eq!(send_command(&mut writer, "INCR count"), "3");
    replica.signal("CONT");
    wait_until("the replica catches up", || request(&replica, "GET count") == "3");
    assert_eq!(field(&replica, "role"), "slave");
}

#[test]
fn a_forced_failover_promotes_a_target_that_lags() {
    // The old primary discards the writes that the target lacks.
    let (primary, replica) = (eagledb(&[]), eagledb(&[]));
    replicate(&replica, &primary);
    assert_eq!(request(&replica, "CLIENT PAUSE 600000 WRITE"), "OK");
    request(&primary, "SET key late");
    assert_eq!(request(&primary, &format!("{} FORCE TIMEOUT 50", failover_to(&replica))), "OK");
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
    assert_eq!(request(&primary, &failover_to(&replica)), "OK");
    await_field(&primary, STATE, "no-failover");
    assert_eq!(request(&primary, "SET key value"), "OK");
    wait_until("the replica continues", || request(&replica, "GET key") == "value");
    assert_eq!(field(&primary, "sync_full"), "1");
    request(&replica, "ACL SETUSER default +psync");
    let error = request(&replica, "PSYNC other 1 FAILOVER");
    assert_eq!(error, "ERR PSYNC FAILOVER replid must match my replid.");
    assert_eq!(field(&replica, "role"), "slave");
}

/// Accepts a connection and relays its handshake to a server. Returns the connection and the
/// withheld reply to `PSYNC`.
fn relay_handshake(listener: &TcpListener, server: &ServerProcess) -> (TcpStream, Vec<u8>) {
    let (mut client, mut conn) = (listener.accept().expect("a client").0, connect(server));
    loop {
        let mut request = Vec::new();
        while frame_len(&request).expect("a request").is_none() {
            let mut byte = [0];
            client.read_exact(&mut byte).expect("a request");
            request.extend(byte);
        }
        conn.write(&request).expect("the server reads");
        let reply = conn.reply_bytes().expect("a reply");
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
    wait_until("the replica is online", || field(&primary, "slave0").contains("state=online"));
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
fn a_transaction_ends_the_pause_around_a_failover() {
    // Valkey's Sentinel pauses writes together with FAILOVER, and resumes them afterwards.
    let (primary, replica) = (eagledb(&[]), eagledb(&[]));
    replicate(&replica, &primary);
    let mut conn = connect(&primary);
    conn.run_pipeline(["MULTI", "CLIENT PAUSE 3600000 WRITE", &failover_to(&replica)]);
    assert_eq!(send_command(&mut conn, "EXEC"), "[OK, OK]");
    await_field(&primary, "master_link_status", "up");
    await_field(&primary, STATE, "no-failover");
    conn.run_pipeline(["MULTI", "CLIENT KILL TYPE normal", "CLIENT UNPAUSE", "EXEC"]);
    await_field(&primary, "paused_reason", "none");
}

#[test]
#[ignore = "needs Valkey"]
fn sentinel_of_valkey_coordinates_a_failover() {
    // The old primary becomes a replica without a full sync.
    let valkey = oracles::valkey9();
    let (primary, replica) = (eagledb(&[]), eagledb(&[]));
    replicate(&replica, &primary);
    let dir = Arc::new(TempDir::new().expect("a directory"));
    let file = dir.path().join("sentinel.conf");
    let monitor = format!("sentinel monitor main 127.0.0.1 {} 1\n", primary.port());
    fs::write(&file, monitor).expect("a file");
    let sentinel =
        ServerProcess::start_in(&valkey, &dir, &[file.to_str().expect("text"), "--sentinel"]);
    let mut conn = RawClient::connect(sentinel.address());
    crate::sentinel::hurry(&sentinel);
    request(&primary, "SET before 1");
    wait_until("it begins", || {
        send_command(&mut conn, "SENTINEL FAILOVER main COORDINATED") == "OK"
    });
    let expected = format!("[127.0.0.1, {}]", replica.port());
    wait_until("it ends", || {
        send_command(&mut conn, "SENTINEL GET-MASTER-ADDR-BY-NAME main") == expected
    });
    // It names the new primary before it has ended the pause.
    assert!(sentinel.wait_for_log("+switch-master"), "{}", sentinel.log());
    drop(sentinel);
    await_field(&primary, "master_link_status", "up");
    // Sentinel sends CLIENT UNPAUSE once, and closes the connection without awaiting the reply.
    wait_until("the pause ends", || call_once(primary.address(), &["CLIENT", "UNPAUSE"]).is_ok());
    assert_eq!(request(&replica, "INCR before"), "2");
    wait_until("the old primary replicates", || request(&primary, "GET before") == "2");
    assert_eq!(field(&replica, "sync_full"), "0");
}

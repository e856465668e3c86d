//! Scripts and functions obey `min-replicas-to-write` and the role of the server.

use eagle_tests::{oracles, process::ServerProcess};

use super::{
    await_field, connect, eagledb, replicate, request, send_command, show, silent_port, start_other,
};

const SCRIPTS: [&str; 9] = [
    "#!lua\nreturn 1",
    "#!lua flags=allow-stale\nreturn 1",
    "#!lua flags=no-writes\nreturn 1",
    "#!lua flags=no-writes,allow-stale\nreturn redis.call('ECHO', 'a')",
    "#!lua flags=no-writes,allow-stale\nreturn redis.call('GET', KEYS[1])",
    "return 1",
    "return redis.call('GET', KEYS[1])",
    "return redis.call('SET', KEYS[1], 1)",
    "redis.pcall('SET', KEYS[1], 1) return redis.pcall('SET', KEYS[2], 1)",
];
const LIBRARY: &str = "#!lua name=lib\nredis.register_function('write', function() return 1 end) \
                       redis.register_function{function_name='read', flags={'no-writes'}, \
                       callback=function() return 1 end}";

/// The replies to all scripts, alone and in a transaction, in each state that rejects some.
fn replies(server: &ServerProcess, silent: u16) -> Vec<String> {
    let mut conn = connect(server);
    conn.call(&["FUNCTION", "LOAD", LIBRARY]);
    let name = show(&conn.call(&["SCRIPT", "LOAD", SCRIPTS[0]]));
    let mut calls = SCRIPTS.map(|script| ["EVAL", script]).to_vec();
    calls.extend([["EVALSHA", &name], ["FCALL", "write"], ["FCALL", "read"]]);
    let mut replies = Vec::new();
    for state in [
        "CONFIG SET min-replicas-to-write 1",
        &format!("REPLICAOF 127.0.0.1 {silent}"),
        "CONFIG SET replica-serve-stale-data no",
    ] {
        assert_eq!(send_command(&mut conn, state), "OK");
        for call in &calls {
            let args = [call[0], call[1], "2", "a", "b"];
            let alone = show(&conn.call(&args));
            send_command(&mut conn, "MULTI");
            let queued = show(&conn.call(&args));
            replies.push(format!(
                "{state}: {call:?}: {alone}, {queued}, {}",
                send_command(&mut conn, "EXEC")
            ));
        }
        replies.push(send_command(&mut conn, "EXISTS a b"));
    }
    replies
}

#[test]
#[ignore = "needs Redis"]
fn scripts_are_refused_as_by_redis() {
    // Scripts with flags are rejected before they start, and others at their first write.
    let redis = oracles::redis8();
    let (_listener, silent) = silent_port();
    let expected = replies(&start_other(&redis), silent);
    for shards in ["1", "8"] {
        let ours = replies(&ServerProcess::eagledb(&["--shards", shards]), silent);
        ours.iter().zip(&expected).for_each(|(ours, expected)| assert_eq!(ours, expected));
    }
}

#[test]
fn nothing_is_written_once_the_replica_is_gone() {
    // This includes commands queued while it was connected, and node-level commands.
    let (primary, replica) = (eagledb(&["--min-replicas-to-write", "1"]), eagledb(&[]));
    replicate(&replica, &primary);
    await_field(&primary, "min_slaves_good_slaves", "1");
    let (mut conn, mut queued) = (connect(&primary), connect(&primary));
    let write = ["EVAL", SCRIPTS[7], "1", "a"];
    assert_eq!(show(&conn.call(&write)), "OK");
    send_command(&mut queued, "MULTI");
    queued.call(&["EVAL", "#!lua\nreturn redis.call('DEL', KEYS[1])", "1", "a"]);
    drop(replica);
    await_field(&primary, "min_slaves_good_slaves", "0");
    assert!(show(&conn.call(&write)).starts_with("NOREPLICAS"));
    assert!(
        send_command(&mut queued, "EXEC")
            .starts_with("EXECABORT Transaction discarded because of: NOREPL")
    );
    let migrate = format!("MIGRATE 127.0.0.1 {} a 1 1000", primary.port());
    for line in [&migrate, "FT.CREATE i SCHEMA t TEXT", "FUNCTION FLUSH", "BLPOP list 0"] {
        assert!(send_command(&mut conn, line).starts_with("NOREPLICAS"), "{line}");
    }
    assert_eq!(request(&primary, "GET a"), "1");
}

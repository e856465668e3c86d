//! A replica gets no data for which it lacks a module or a database.

use std::{
    io::{BufRead, BufReader, Read},
    net::Shutdown,
};

use eagle_resp::RespValue;
use eagle_shard::types::TYPES;
use eagle_tests::{process::ServerProcess, raw_client::RawClient};

use super::{
    await_field, await_link, connect, eagledb, field, other_programs, replicaof, replicate,
    request, send_command, show, silent_port, start_other, wait_until,
};

#[test]
#[ignore = "needs Redis"]
fn a_full_sync_is_refused_to_a_replica_that_could_not_load_it() {
    // The replica stays up, keeps its data and gets the reason. It syncs once the key is deleted.
    let cases = [
        ("0", "JSON.SET key $ 1", "lacks the module for JSON"),
        ("0", "BF.ADD key item", "lacks the module for Bloom"),
        ("20", "SET key value", "needs 'databases 21'"),
    ];
    for (program, (db, write, reason)) in other_programs().iter().cycle().zip(cases) {
        let (primary, replica) = (eagledb(&["--databases", "32"]), start_other(program));
        let mut conn = connect(&primary);
        for line in ["SET plain 1", &format!("SELECT {db}"), write] {
            send_command(&mut conn, line);
        }
        request(&replica, "SET own 1");
        replicaof(&replica, primary.port());
        assert!(replica.wait_for_log(reason), "{}{}", replica.log(), primary.log());
        assert_eq!(request(&replica, "MGET own plain"), "[1, Null]");
        assert_eq!(field(&primary, "sync_full"), "0");
        send_command(&mut conn, "DEL key");
        await_link(&replica, &primary);
        assert_eq!(request(&replica, "MGET own plain"), "[Null, 1]");
    }
}

#[test]
#[ignore = "needs Redis"]
fn a_replica_is_disconnected_before_a_command_that_it_lacks() {
    // It has everything before that transaction, does not count for WAIT, and later resyncs
    // completely.
    let source = eagledb(&[]);
    request(&source, "JSON.SET key $ 1");
    let RespValue::Bulk(payload) = connect(&source).call(&["DUMP", "key"]) else {
        panic!("a payload")
    };
    let writes: [&[&[u8]]; 3] = [
        &[b"RESTORE", b"key", b"0", &payload],
        &[b"JSON.SET", b"key", b"$", b"1"],
        &[b"BF.ADD", b"key", b"item"],
    ];
    for (program, write) in other_programs().iter().cycle().zip(writes) {
        let (primary, replica) = (eagledb(&[]), start_other(program));
        replicate(&replica, &primary);
        let mut conn = connect(&primary);
        // Longer than a backlog block, and its contents resemble a command that needs a module.
        conn.call(&["SET", "before", &"*1\r\n$8\r\njson.set\r\n".repeat(9000)]);
        send_command(&mut conn, "FT.CREATE index SCHEMA title TEXT");
        assert_eq!(send_command(&mut conn, "WAIT 1 0"), "1");
        send_command(&mut conn, "MULTI");
        send_command(&mut conn, "SET within 1");
        conn.command(write);
        send_command(&mut conn, "EXEC");
        assert_eq!(send_command(&mut conn, "WAIT 1 300"), "0");
        assert!(replica.wait_for_log("lacks the module"), "{}{}", replica.log(), primary.log());
        assert_eq!(request(&replica, "EXISTS before within"), "1");
        assert_eq!(field(&primary, "sync_partial_ok"), "0");
        send_command(&mut conn, "DEL key");
        wait_until("it syncs again", || request(&replica, "GET within") == "1");
    }
}

/// Sends the handshake of a Redis that listens on this port. Returns the reply to `PSYNC`.
fn handshake(conn: &mut RawClient, port: u16) -> String {
    handshake_at(conn, port, ["?", "-1"])
}

/// The same with a replication ID and an offset.
fn handshake_at(conn: &mut RawClient, port: u16, [id, offset]: [&str; 2]) -> String {
    send_command(conn, &format!("REPLCONF listening-port {port}"));
    send_command(conn, "REPLCONF capa eof capa psync2");
    conn.send(&[b"PSYNC", id.as_bytes(), offset.as_bytes()]);
    let mut line = String::new();
    while line.trim().is_empty() {
        let read = BufReader::with_capacity(1, conn.stream()).read_line(&mut line);
        assert!(read.expect("a reply") > 0, "the connection is closed");
    }
    line.trim().to_owned()
}

/// An EagleDB that stands in for a Redis with modules, because its `INFO` reports the same ones.
fn replica_with_modules(primary_port: u16, arguments: &[&str]) -> ServerProcess {
    eagledb(&[&["--replicaof", "127.0.0.1", &primary_port.to_string()], arguments].concat())
}

#[test]
fn a_replica_with_the_modules_gets_documents() {
    // Both in the full sync and in the stream. The primary authenticates to it with the shared
    // password.
    let (password, (_listener, silent)) = (["--requirepass", "secret"], silent_port());
    let (primary, replica) = (eagledb(&password), replica_with_modules(silent, &password));
    let (mut client, mut link) = (connect(&primary), connect(&primary));
    for conn in [&mut client, &mut link] {
        send_command(conn, "AUTH secret");
    }
    send_command(&mut client, "JSON.SET document $ 1");
    assert!(handshake(&mut link, replica.port()).starts_with("+FULLRESYNC"), "{}", primary.log());
    send_command(&mut client, "BF.ADD filter last-item");
    let mut received = Vec::new();
    while !received.windows(9).any(|word| word == b"last-item") {
        let mut chunk = [0; 4096];
        let read = link.stream().read(&mut chunk).expect("the stream");
        assert!(read > 0, "{}", primary.log());
        received.extend_from_slice(&chunk[..read]);
    }
}

#[test]
fn a_replica_that_cannot_be_asked_needs_the_operator() {
    // Its address belongs to a primary, or it requires a password that it has not proved to know.
    let (_listener, silent) = silent_port();
    let primary = eagledb(&["--masterauth", "secret"]);
    let locked = replica_with_modules(silent, &["--requirepass", "secret"]);
    request(&primary, "JSON.SET document $ 1");
    for (port, reason) in [(primary.port(), "is no replica"), (locked.port(), "NOAUTH")] {
        let reply = handshake(&mut connect(&primary), port);
        assert!(reply.contains(reason) && reply.contains("replicas-have-modules"), "{reply}");
    }
    let set = connect(&primary).call(&["CONFIG", "SET", "replicas-have-modules", "yes"]);
    assert_eq!(show(&set), "OK");
    assert!(handshake(&mut connect(&primary), locked.port()).starts_with("+FULLRESYNC"));
    await_field(&primary, "sync_full", "1");
}

#[test]
fn an_older_eagledb_gets_only_the_types_that_it_announces() {
    // For each type that some release lacks: the stream ends before its first command, and neither
    // a partial resync nor a full sync delivers it, whatever the operator says about modules.
    let primary = eagledb(&["--replicas-have-modules", "yes"]);
    request(&primary, "JSON.SET document $ 1");
    for (port, lacking) in (1..).zip(TYPES.iter().filter(|it| it.format_version > 9)) {
        let older = || {
            let mut link = connect(&primary);
            send_command(&mut link, "REPLCONF capa eagledb");
            for other in TYPES.iter().filter(|it| it.format_version > 9 && *it != lacking) {
                send_command(&mut link, &format!("REPLCONF capa eagle-type-{}", other.name()));
            }
            link
        };
        let mut link = older();
        let reply = handshake(&mut link, port);
        let ["+FULLRESYNC", id, offset] = reply.split(' ').collect::<Vec<_>>()[..] else {
            panic!("{}: {reply}", lacking.title)
        };
        request(&primary, &format!("SET before-{port} 1"));
        for line in (lacking.samples.create)(&format!("withheld-{port}"), 3) {
            request(&primary, &line);
        }
        let mut received = Vec::new();
        link.stream().read_to_end(&mut received).expect("the primary closes the link");
        let has = |key: &str| String::from_utf8_lossy(&received).contains(&format!("{key}-{port}"));
        assert!(has("before") && !has("withheld"), "{}", received.escape_ascii());
        let next = (offset.parse::<u64>().expect("an offset") + 1).to_string();
        let reply = handshake_at(&mut older(), port, [id, &next]);
        assert!(reply.contains(&format!("has no {}", lacking.title)), "{reply}");
    }
}

#[test]
fn an_older_eagledb_resumes_from_the_backlog_on_disk() {
    // That part of the stream is checked too, so it ends before the array.
    let primary = eagledb(&[]);
    let older = || {
        let mut link = connect(&primary);
        send_command(&mut link, "REPLCONF capa eagledb");
        link
    };
    let mut link = older();
    let reply = handshake(&mut link, 1);
    let ["+FULLRESYNC", id, offset] = reply.split(' ').collect::<Vec<_>>()[..] else {
        panic!("{reply}")
    };
    wait_until("the replica has acknowledged", || {
        link.send(&[b"REPLCONF", b"ACK", offset.as_bytes()]);
        field(&primary, "slave0").contains(&format!("online,offset={offset},"))
    });
    link.send(&[b"REPLCONF", b"ACK", offset.as_bytes()]);
    link.stream().shutdown(Shutdown::Write).expect("it is connected");
    await_field(&primary, "connected_slaves", "0");

    let (mut conn, value) = (connect(&primary), "v".repeat(20_000));
    for nth in 0..200 {
        conn.call(&["SET", &format!("key-{nth}"), &value]);
        if nth == 50 {
            send_command(&mut conn, "ARSET withheld 0 x");
        }
    }
    wait_until("the array's command has left memory", || {
        field(&primary, "repl_backlog_first_byte_offset").parse().is_ok_and(|at: u64| at > 2 << 20)
    });
    let next = (offset.parse::<u64>().expect("an offset") + 1).to_string();
    let (mut link, mut received) = (older(), String::new());
    assert_eq!(handshake_at(&mut link, 1, [id, &next]), format!("+CONTINUE {id}"));
    link.stream().read_to_string(&mut received).expect("the primary closes the link");
    assert_eq!((received.matches(&value).count(), received.contains("withheld")), (51, false));
}

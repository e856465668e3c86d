//! Tests the real binary: sockets, signals, limits and startup errors.

use std::{
    io::{Read, Write},
    net::{Shutdown, TcpListener, TcpStream},
    os::unix::net::UnixStream,
    process::Command,
    time::Duration,
};

use eagle_resp::RespValue;
use eagle_tests::{
    clock::TestClock,
    cluster::ClusterNode,
    is_long,
    process::{ServerProcess, eagledb_path, run_eagledb},
    raw_client::{RawClient, encode},
    rounds,
    wait::{TIMEOUT, wait_for, wait_until},
};

fn node(arguments: &[&str]) -> ServerProcess {
    let all: Vec<&str> =
        ["--pool", "none", "--shards", "2"].iter().chain(arguments).copied().collect();
    ServerProcess::eagledb(&all)
}

fn ok() -> RespValue {
    RespValue::Simple(b"OK".to_vec())
}

/// Reads until the server closes the connection.
fn read_to_end(stream: &mut TcpStream) -> Vec<u8> {
    stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    let mut bytes = Vec::new();
    stream.read_to_end(&mut bytes).expect("the server closes");
    bytes
}

#[test]
fn sigterm_serves_what_has_arrived_and_exits_with_0() {
    // Ten thousand requests are in flight when the signal arrives. Those already read get complete
    // replies, in order.
    let mut node = node(&[]);
    let mut conn = RawClient::connect(node.address());
    assert_eq!(conn.call(&["SET", "k", "v"]), ok());
    let pipeline = encode(&[b"INCR", b"n"]).repeat(10_000);
    conn.write(&pipeline).expect("written");
    assert_eq!(conn.reply().expect("a reply"), RespValue::Integer(1));
    node.signal("TERM");
    let mut expected = 2;
    while let Ok(reply) = conn.reply() {
        assert_eq!(reply, RespValue::Integer(expected));
        expected += 1;
    }
    let status = node.wait(TIMEOUT).expect("it ends");
    assert_eq!(status.code(), Some(0), "{}", node.log());
}

#[test]
fn shutdown_ends_the_node() {
    // The command closes the connection without a reply, as Redis does, and the process exits with
    // 0.
    let mut node = node(&[]);
    let mut conn = RawClient::connect(node.address());
    conn.write(b"SHUTDOWN NOSAVE\r\n").expect("written");
    assert!(conn.reply().is_err());
    assert_eq!(node.wait(TIMEOUT).expect("it ends").code(), Some(0), "{}", node.log());
}

#[test]
fn startup_errors_name_their_cause() {
    // A used port, an unknown directive, a bad value or a missing directory gives exit code 1 and
    // names the cause.
    let taken = TcpListener::bind(("127.0.0.1", 0)).expect("a port");
    let port = taken.local_addr().expect("bound").port().to_string();
    let dir = tempfile::tempdir().expect("a directory");
    let dir = dir.path().to_str().expect("text");
    for (arguments, cause) in [
        (vec!["--port", &port, "--bind", "127.0.0.1", "--dir", dir], port.as_str()),
        (vec!["--no-such-directive", "1"], "no-such-directive"),
        (vec!["--port", "99999999"], "port"),
        (vec!["--dir", "/nowhere/at/all", "--port", "0"], "/nowhere/at/all"),
        (vec!["--appendonly", "yes", "--pool", "none"], "appendonly"),
        (vec!["/no/such/file.conf"], "/no/such/file.conf"),
        (
            vec!["--logfile", "/nowhere/log"],
            "command line: 'logfile': cannot write the log file '/nowhere/log'",
        ),
    ] {
        let (code, text) = run_eagledb(&arguments);
        assert_eq!(code, 1, "{arguments:?}: {text}");
        assert!(text.contains(cause), "{arguments:?}: {text}");
        assert!(!text.contains("panicked"), "{arguments:?}: {text}");
    }
}

#[test]
fn startup_errors_name_the_directive_its_line_and_the_remedy() {
    // A used port, a missing or read-only directory, or an invalid socket path is set in a file and
    // detected at startup.
    let taken = TcpListener::bind(("127.0.0.1", 0)).expect("a port");
    let port = taken.local_addr().expect("bound").port();
    let dir = tempfile::tempdir().expect("a directory");
    let (dir, file) = (dir.path().to_str().expect("text"), dir.path().join("eagledb.conf"));
    let path = file.to_str().expect("text");
    let here = format!("bind 127.0.0.1\ndir {dir}\n");
    for (text, location, remedy) in [
        (format!("{here}port {port}\n"), "line 3: 'port': ", "choose another --port."),
        (
            format!("{here}\n# a comment\ndir /nowhere/at/all\n"),
            "line 5: 'dir': ",
            "set --dir to one that exists.",
        ),
        (
            format!("{here}port 0\nunixsocket /nowhere/socket\n"),
            "line 4: 'unixsocket': ",
            "correct --bind, --port or --unixsocket.",
        ),
        (format!("dir {dir}\nport 6379\nbind -192.0.2.1\n"), "line 3: 'bind': ", "correct --bind."),
        (
            format!("{here}port 0\npool-size-max 512kb\n"),
            "line 4: 'pool-size-max': ",
            "raise it, set it to 0 for no bound, or use fewer --shards.",
        ),
        (
            format!("{here}port 0\ntls-port 1\n"),
            "line 4: 'tls-port': ",
            "name the file, or set tls-port to 0.",
        ),
        (
            format!("{here}include /nowhere/at.all\n"),
            "line 3: cannot read the configuration file '/nowhere/at.all': ",
            "name one that is there and that this user may read",
        ),
        (
            format!("{here}maxclients none\n"),
            "line 3: 'maxclients': ",
            "argument couldn't be parsed into an integer; for example: maxclients 10000",
        ),
    ] {
        std::fs::write(&file, &text).expect("written");
        let (code, printed) = run_eagledb(&[path, "--shards", "1"]);
        let line = printed.lines().last().expect("a line");
        assert!(
            code == 1 && line.starts_with(&format!("{path}, {location}")) && line.ends_with(remedy),
            "{text}: {printed}"
        );
    }
}

/// Checks that a start fails under an option of `ulimit`, with an error that has these parts.
fn assert_start_fails_under(limit: &str, backend: &str, parts: [&str; 2]) {
    let dir = tempfile::tempdir().expect("a directory");
    let options = format!("--port 0 --admin-port 0 --shards 1 --io-backend {backend}");
    let node = format!("'{}' {options} --dir '{}'", eagledb_path().display(), dir.path().display());
    // Drop capabilities, because they override the limits.
    let bare = "[ $(id -u) -ne 0 ] || bare='setpriv --bounding-set -all --inh-caps -all'";
    let script = format!("{bare}; ulimit {limit}; exec $bare {node}");
    let output = Command::new("bash").args(["-c", &script]).output().expect("bash runs");
    let printed = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{printed}");
    assert!(parts.iter().all(|part| printed.contains(part)), "{printed}");
}

#[test]
fn too_few_open_files_fail_the_start() {
    // The error names the limit to raise.
    assert_start_fails_under("-n 20", "auto", ["open files are needed", "ulimit -n"]);
}

#[test]
#[ignore = "long: needs io_uring"]
fn too_little_locked_memory_fails_a_start_with_io_uring() {
    // The error names the limit to raise.
    assert_start_fails_under("-l 64", "io_uring", ["'io-backend': ", "LimitMEMLOCK=infinity"]);
}

#[test]
fn a_configuration_file_in_redis_grammar_is_the_first_argument() {
    // Covers quotes, comments and blank lines. A later flag overrides the file.
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("eagledb.conf");
    std::fs::write(&file, "# a comment\n\nmaxclients 17\nrequirepass \"pass word\"\ntimeout 42\n")
        .expect("written");
    let path = file.to_str().expect("text").to_owned();
    let node = ServerProcess::eagledb(&[&path, "--pool", "none", "--timeout", "43"]);
    let mut conn = RawClient::connect(node.address());
    assert_eq!(conn.call(&["PING"]), RespValue::Error(b"NOAUTH Authentication required.".to_vec()));
    assert_eq!(conn.call(&["AUTH", "pass word"]), ok());
    let get = |conn: &mut RawClient, name: &str| conn.call(&["CONFIG", "GET", name]);
    let pair = |name: &str, value: &str| {
        RespValue::Array(vec![
            RespValue::Bulk(name.as_bytes().to_vec()),
            RespValue::Bulk(value.as_bytes().to_vec()),
        ])
    };
    assert_eq!(get(&mut conn, "maxclients"), pair("maxclients", "17"));
    assert_eq!(get(&mut conn, "timeout"), pair("timeout", "43"));
}

#[test]
fn a_client_over_the_limit_gets_redis_error() {
    // The eleventh client gets an error and is closed. When one leaves, the next is served.
    let node = node(&["--maxclients", "10"]);
    let mut clients = vec![RawClient::connect(node.address())];
    // Wait until the server has noticed that the startup probe disconnected.
    let is_alone = |client: &mut RawClient| match client.call(&["CLIENT", "LIST"]) {
        RespValue::Bulk(list) => list.iter().filter(|byte| **byte == b'\n').count() == 1,
        other => panic!("{other:?}"),
    };
    wait_until("it is the only client", || is_alone(&mut clients[0]));
    clients.extend((1..10).map(|_| RawClient::connect(node.address())));
    for client in &mut clients {
        assert_eq!(client.call(&["PING"]), RespValue::Simple(b"PONG".to_vec()));
    }
    let mut late = TcpStream::connect(node.address()).expect("accepted");
    assert_eq!(read_to_end(&mut late), b"-ERR max number of clients reached\r\n");
    drop(clients.pop());
    wait_until("a client slot is free again", || {
        let mut next = RawClient::connect(node.address());
        let reply = next.write(b"PING\r\n").and_then(|()| next.reply());
        reply.is_ok_and(|reply| reply == RespValue::Simple(b"PONG".to_vec()))
    });
}

#[test]
fn an_idle_client_is_closed_and_a_busy_one_is_not() {
    // The timeout is an hour, and the busy client sends a command every 20 minutes.
    let clock = TestClock::new();
    let node = ServerProcess::eagledb_with(&clock.variables(), &["--timeout", "3600"]);
    let [mut busy, mut idle] = [(); 2].map(|()| RawClient::connect(node.address()));
    let pong = RespValue::Simple(b"PONG".to_vec());
    assert_eq!(idle.call(&["PING"]), pong);
    // The idle time starts when the core learns that the reply was sent, which may be steps later.
    let mut minutes = 0;
    wait_until("the idle client is closed", || {
        assert_eq!(busy.call(&["PING"]), pong);
        clock.advance_monotonic(Duration::from_secs(1200));
        minutes += 20;
        !idle.has_no_input()
    });
    assert!(minutes >= 60, "it was closed after {minutes} minutes");
    assert_eq!(idle.reply().expect_err("it is closed").kind(), std::io::ErrorKind::UnexpectedEof);
    assert_eq!(busy.call(&["PING"]), pong);
}

#[test]
fn an_idle_client_whose_tracking_is_redirected_stays_open() {
    // Its subscriber would not learn that the invalidations have ended. Two clients that track for
    // themselves are closed one after the other, so the core has checked all its clients.
    let clock = TestClock::new();
    let arguments = ["--shards", "1", "--timeout", "3600"];
    let node = ServerProcess::eagledb_with(&clock.variables(), &arguments);
    let [mut subscriber, mut reader] = [(); 2].map(|()| RawClient::connect(node.address()));
    let RespValue::Integer(id) = subscriber.call(&["CLIENT", "ID"]) else { panic!("an ID") };
    subscriber.call(&["SUBSCRIBE", "__redis__:invalidate"]);
    assert_eq!(reader.call(&["CLIENT", "TRACKING", "ON", "REDIRECT", &id.to_string()]), ok());
    assert_eq!(reader.call_when_ready(&["GET", "page"]), RespValue::Null);
    for _ in 0..2 {
        let mut idle = RawClient::connect(node.address());
        idle.call(&["HELLO", "3"]);
        assert_eq!(idle.call(&["CLIENT", "TRACKING", "ON"]), ok());
        wait_until("the other client is closed", || {
            clock.advance_monotonic(Duration::from_secs(1200));
            !idle.has_no_input()
        });
    }
    assert_eq!(reader.call(&["SET", "page", "new"]), ok());
    assert!(subscriber.reply_bytes().expect("an invalidation").ends_with(b"page\r\n"));
}

#[test]
fn a_pipeline_is_answered_although_nothing_is_read_meanwhile() {
    // As redis-py does: all requests are written before the first reply is read.
    let node = node(&[]);
    let mut conn = RawClient::connect(node.address());
    let value = vec![b'v'; 100];
    assert_eq!(conn.command(&[b"SET", b"key", &value]), ok());
    assert_eq!(conn.command(&[b"SET", b"other", &value]), ok());
    let mut pipeline = Vec::new();
    for index in 0..100_000 {
        pipeline.extend(encode(&[b"GET", if index % 2 == 0 { b"key" } else { b"other" }]));
    }
    conn.write(&pipeline).expect("the server keeps reading");
    for _ in 0..100_000 {
        assert_eq!(conn.reply().expect("a reply"), RespValue::Bulk(value.clone()));
    }
}

#[test]
fn a_slow_reader_is_cut_off_at_its_output_limit() {
    // It never reads, and is closed once its replies exceed the hard limit. Other clients are
    // unaffected.
    let node = node(&["--client-output-buffer-limit", "normal 1mb 0 0"]);
    let mut other = RawClient::connect(node.address());
    assert_eq!(other.command(&[b"SET", b"big", &vec![b'v'; 100_000]]), ok());
    let mut slow = TcpStream::connect(node.address()).expect("accepted");
    slow.set_write_timeout(Some(TIMEOUT)).expect("a timeout");
    let request = encode(&[b"GET", b"big"]);
    let cut = (0..100_000).any(|_| slow.write_all(&request).is_err());
    // Data in the kernel's buffers may still be read. All replies would be 10 GB.
    slow.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    let mut left = 100 << 20;
    let mut buffer = vec![0; 1 << 20];
    let mut ended = cut;
    while !ended {
        match slow.read(&mut buffer) {
            Ok(0) => ended = true,
            Ok(count) => left -= count.min(left),
            Err(error) if error.kind() == std::io::ErrorKind::ConnectionReset => ended = true,
            Err(error) => panic!("the connection ends: {error}"),
        }
        assert!(left > 0, "the server closes the connection");
    }
    assert_eq!(other.call(&["PING"]), RespValue::Simple(b"PONG".to_vec()));
}

#[test]
fn a_byte_at_a_time_is_enough() {
    // Each byte of a multibulk and an inline request is sent in its own packet.
    let node = node(&[]);
    let mut conn = RawClient::connect(node.address());
    let mut bytes = encode(&[b"SET", b"k", b"value"]);
    bytes.extend_from_slice(b"get \"k\"\r\n");
    for byte in bytes {
        conn.write(&[byte]).expect("written");
    }
    assert_eq!(conn.reply().expect("a reply"), ok());
    assert_eq!(conn.reply().expect("a reply"), RespValue::Bulk(b"value".to_vec()));
}

#[test]
fn after_half_close_the_replies_still_come() {
    // The client shuts down its sending side, and gets all replies before EOF.
    let node = node(&[]);
    let mut stream = TcpStream::connect(node.address()).expect("accepted");
    stream.write_all(&encode(&[b"INCR", b"n"]).repeat(1000)).expect("written");
    stream.shutdown(Shutdown::Write).expect("half closed");
    let replies = read_to_end(&mut stream);
    let expected: String = (1..=1000).map(|n| format!(":{n}\r\n")).collect();
    assert_eq!(String::from_utf8_lossy(&replies), expected);
}

#[test]
fn a_blocked_client_is_closed_although_much_input_precedes_its_eof() {
    // Otherwise it would stay blocked, and pop an item that nobody receives.
    let node = node(&[]);
    let mut stream = TcpStream::connect(node.address()).expect("accepted");
    stream.write_all(&encode(&[b"BLPOP", b"queue", b"30"])).expect("written");
    stream.write_all(&encode(&[b"SET", b"k", &[b'x'; 1000]]).repeat(8000)).expect("written");
    stream.shutdown(Shutdown::Write).expect("half closed");
    assert!(read_to_end(&mut stream).is_empty());
}

#[test]
fn a_protocol_error_gets_the_redis_reply_and_a_close() {
    // Complete requests before the error still get replies.
    let node = node(&[]);
    for (bytes, expected) in [
        (
            &b"PING\r\n*1\r\n!\r\n"[..],
            &b"+PONG\r\n-ERR Protocol error: expected '$', got '!'\r\n"[..],
        ),
        (b"*99999999999\r\n", b"-ERR Protocol error: invalid multibulk length\r\n"),
        (b"*1\r\n$-5\r\n", b"-ERR Protocol error: invalid bulk length\r\n"),
        (b"set \"a\r\n", b"-ERR Protocol error: unbalanced quotes in request\r\n"),
    ] {
        let mut stream = TcpStream::connect(node.address()).expect("accepted");
        stream.write_all(bytes).expect("written");
        assert_eq!(
            String::from_utf8_lossy(&read_to_end(&mut stream)),
            String::from_utf8_lossy(expected)
        );
    }
}

#[test]
fn a_large_value_goes_in_and_out() {
    // 64 MB; 512 MB, the limit, with EAGLE_LONG. One byte more than the limit is refused.
    let node = node(&["--proto-max-bulk-len", "512mb"]);
    let len = if is_long() { 512 << 20 } else { 64 << 20 };
    let mut conn = RawClient::connect(node.address());
    let period: Vec<u8> = (0..=u8::MAX).flat_map(|byte| [byte; 7]).collect();
    let mut value = period.repeat(len / period.len() + 1);
    value.truncate(len);
    assert_eq!(conn.command(&[b"SET", b"big", &value]), ok());
    assert_eq!(conn.call(&["STRLEN", "big"]), RespValue::Integer(len as i64));
    assert!(conn.call(&["GET", "big"]) == RespValue::Bulk(value), "the same bytes");
    conn.write(b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$536870913\r\n").expect("written");
    assert_eq!(
        conn.reply().expect("a reply"),
        RespValue::Error(b"ERR Protocol error: invalid bulk length".to_vec())
    );
}

#[test]
fn a_unix_socket_serves_too() {
    // With the configured permissions.
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("eagledb.sock");
    let node = node(&["--unixsocket", path.to_str().expect("text"), "--unixsocketperm", "700"]);
    let mut stream = UnixStream::connect(&path).expect("accepted");
    stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    stream.write_all(b"PING\r\n").expect("written");
    let mut reply = [0; 7];
    stream.read_exact(&mut reply).expect("a reply");
    assert_eq!(&reply, b"+PONG\r\n");
    let mode =
        std::os::unix::fs::PermissionsExt::mode(&path.metadata().expect("there").permissions());
    assert_eq!(mode & 0o777, 0o700);
    drop(node);
}

#[test]
fn two_thousand_connections_are_served() {
    // All are open at once, and each gets two replies. EAGLE_LONG uses ten thousand.
    let count = if is_long() { 9_900 } else { 2_000 };
    let node = node(&[]);
    let mut conns: Vec<RawClient> =
        (0..count).map(|_| RawClient::connect(node.address())).collect();
    for round in 0..2 {
        for (index, conn) in conns.iter_mut().enumerate() {
            conn.write(&encode(&[b"ECHO", format!("{round}:{index}").as_bytes()]))
                .expect("written");
        }
        for (index, conn) in conns.iter_mut().enumerate() {
            let expected = RespValue::Bulk(format!("{round}:{index}").into_bytes());
            assert_eq!(conn.reply().expect("a reply"), expected);
        }
    }
}

#[test]
fn scan_finds_every_key_on_all_shards() {
    // A full iteration over two shards returns every stable key, while other keys are added and
    // removed.
    let node = node(&[]);
    let mut conn = RawClient::connect(node.address());
    for key in 0..3_000 {
        conn.write(&encode(&[b"SET", format!("stays:{key}").as_bytes(), b"v"])).expect("written");
    }
    for _ in 0..3_000 {
        assert_eq!(conn.reply().expect("a reply"), ok());
    }
    let mut found = std::collections::BTreeSet::new();
    let mut cursor = b"0".to_vec();
    for round in 0.. {
        conn.command(&[b"SET", format!("comes:{round}").as_bytes(), b"v"]);
        conn.command(&[b"DEL", format!("comes:{}", round / 2).as_bytes()]);
        let RespValue::Array(parts) =
            conn.command(&[b"SCAN", &cursor, b"MATCH", b"stays:*", b"COUNT", b"50"])
        else {
            panic!("cursor and keys");
        };
        let [RespValue::Bulk(next), RespValue::Array(keys)] = &parts[..] else {
            panic!("cursor and keys: {parts:?}")
        };
        found.extend(keys.iter().map(|key| format!("{key:?}")));
        cursor.clone_from(next);
        if cursor == b"0" {
            break;
        }
    }
    assert_eq!(found.len(), 3_000);
}

/// A numeric field of INFO.
fn info_number(conn: &mut RawClient, name: &str) -> u64 {
    let RespValue::Bulk(text) = conn.call(&["INFO", "everything"]) else { panic!("a text") };
    let text = String::from_utf8(text).expect("text");
    let field = text
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
        .expect("a field of INFO");
    field.trim().parse().expect("a number")
}

#[test]
#[ignore = "slow"]
fn keys_written_after_a_flush_stay_while_their_core_sleeps() {
    // Both cores were evicting until just before each flush. An earlier read would wake the core
    // that should sleep. A quarter of a second is two of its ticks.
    let node = node(&["--maxmemory", "20mb", "--maxmemory-policy", "allkeys-lru"]);
    let (mut conn, value) = (RawClient::connect(node.address()), [b'v'; 1_000]);
    for round in 0..rounds(3, 8) {
        for first in (0..24_000).step_by(500) {
            let names = (first..first + 500).map(|number| format!("key:{number}"));
            let pipeline: Vec<u8> =
                names.flat_map(|name| encode(&[b"SET", name.as_bytes(), &value])).collect();
            conn.write(&pipeline).expect("written");
            (0..500).for_each(|_| assert_eq!(conn.reply().expect("a reply"), ok()));
        }
        assert_eq!(conn.call(&["FLUSHALL"]), ok());
        let names = (0..20).map(|nth| format!("new:{nth}"));
        names.for_each(|name| assert_eq!(conn.command(&[b"SET", name.as_bytes(), &value]), ok()));
        std::thread::sleep(Duration::from_millis(250));
        assert_eq!(conn.call(&["DBSIZE"]), RespValue::Integer(20), "round {round}");
    }
    assert!(info_number(&mut conn, "evicted_keys") > 0);
}

#[test]
#[ignore = "slow"]
fn memory_stays_within_maxmemory_while_several_times_as_much_is_written() {
    // Checks both used_memory and RSS, allowing 12 MiB for the rings, heaps and stacks of two
    // cores. No write is rejected, and a lower limit is reached without further writes.
    const LIMIT: u64 = 48 << 20;
    let node = node(&["--maxmemory", "48mb", "--maxmemory-policy", "allkeys-lru"]);
    let mut conn = RawClient::connect(node.address());
    // The server measures its memory when all cores have started.
    assert!(node.wait_for_log("Ready to accept connections"));
    let empty = info_number(&mut conn, "used_memory_rss");
    let times = if is_long() { 10 } else { 3 };
    let (value, batch) = ([b'v'; 1_000], 500);
    for first in (0..times * LIMIT / 1_000).step_by(batch) {
        let names = (first..first + batch as u64).map(|number| format!("key:{number}"));
        let pipeline: Vec<u8> =
            names.flat_map(|name| encode(&[b"SET", name.as_bytes(), &value])).collect();
        conn.write(&pipeline).expect("written");
        for _ in 0..batch {
            assert_eq!(conn.reply().expect("a reply"), ok());
        }
    }
    // Memory is fully used now, and dead records are compacted away shortly after.
    let full = info_number(&mut conn, "used_memory");
    assert!(full < LIMIT * 102 / 100 && full > LIMIT * 8 / 10, "{full} of {LIMIT}");
    wait_for(|| {
        let [used, resident, exceeded_ms] =
            ["used_memory", "used_memory_rss", "current_eviction_exceeded_time"]
                .map(|name| info_number(&mut conn, name));
        let fits = used <= LIMIT && resident - empty < LIMIT * 102 / 100 + (12 << 20);
        if fits && exceeded_ms == 0 {
            return Ok(());
        }
        Err(format!("{used} used, {resident} resident, {empty} when it was empty"))
    });
    assert!(info_number(&mut conn, "evicted_keys") > (times - 2) * LIMIT / 1_000);
    assert_eq!(conn.call(&["CONFIG", "SET", "maxmemory", "16mb"]), ok());
    wait_until("the limit is reached", || info_number(&mut conn, "used_memory") <= 16 << 20);
    assert!(matches!(conn.call(&["DBSIZE"]), RespValue::Integer(keys) if keys > 10_000));
}

#[test]
fn a_silent_node_is_detected_whatever_the_wall_clock_does() {
    // Its connections stay open, so only the time since its last heartbeat shows the failure.
    let (clock, other) = (TestClock::new(), ClusterNode::start(&[]));
    let bus_port = eagle_tests::ports::free_port().to_string();
    let options = ["--cluster-enabled", "yes", "--cluster-port", &bus_port];
    let node = ServerProcess::eagledb_with(&clock.variables(), &options);
    let mut client = RawClient::connect(node.address());
    let ports = [other.process.port(), other.bus_port].map(|port| port.to_string());
    let meet = ["CLUSTER", "MEET", "127.0.0.1", &ports[0], &ports[1]];
    wait_until("the nodes meet", || client.call(&meet) == ok());
    let mut link_is = |state: &str| {
        let reply = client.call_raw(&[b"CLUSTER", b"NODES"]);
        String::from_utf8_lossy(&reply).lines().any(|line| {
            let fields: Vec<&str> = line.split(' ').collect();
            fields.get(7) == Some(&state) && fields[5] != "0" && !line.contains("myself")
        })
    };
    wait_until("a heartbeat arrives", || link_is("connected"));
    other.process.signal("STOP");
    clock.set_back(Duration::from_secs(600));
    wait_until("the link is down", || link_is("disconnected"));
    other.process.signal("CONT");
}

#[test]
fn expired_documents_are_found_again_after_the_clock_is_set_back() {
    // Nothing deletes them meanwhile, as on a replica. One index is built while they are expired.
    let (clock, day) = (TestClock::new(), Duration::from_secs(86_400));
    let node = ServerProcess::eagledb_with(&clock.variables(), &["--enable-debug-command", "yes"]);
    let mut client = RawClient::connect(node.address());
    client.run_pipeline(["DEBUG SET-ACTIVE-EXPIRE 0", "FT.CREATE old SCHEMA t TAG"]);
    client.run_pipeline(["HSET a t x", "EXPIRE a 60", "HSET b t x u y", "HEXPIRE b 60 FIELDS 1 t"]);
    clock.advance(day);
    client.run_pipeline(["FT.CREATE new SCHEMA t TAG"]);
    for (step, count) in [(Duration::ZERO, 0), (day, 2)] {
        clock.set_back(step);
        for index in ["old", "new"] {
            let reply = client.call(&["FT.SEARCH", index, "@t:{ x }", "LIMIT", "0", "0"]);
            assert_eq!(reply, RespValue::Array(vec![RespValue::Integer(count)]), "{index}");
        }
    }
}

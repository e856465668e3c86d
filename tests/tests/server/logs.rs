//! Tests the log of a real process: its contents, its destination, and that it never blocks.

use std::{
    fs,
    io::{BufRead, BufReader},
    process::{Command, Stdio},
};

use eagle_resp::RespValue;
use eagle_tests::{
    ports::free_port,
    process::{NO_ADMIN_PORT, ServerProcess, eagledb_path, run_eagledb},
    raw_client::RawClient,
    wait::wait_until,
};

fn ok() -> RespValue {
    RespValue::Simple(b"OK".to_vec())
}

#[test]
fn large_replies_that_wait_for_a_commit_are_logged() {
    // The client replaces values on two shards and gets the old ones, in replies that wait for the
    // pool.
    let node = ServerProcess::eagledb(&["--pool", "file", "--shards", "2"]);
    let mut conn = RawClient::connect(node.address());
    let set = ["CONFIG", "SET", "commandlog-reply-larger-than", "1000"];
    assert_eq!(conn.call(&set), ok());
    let (keys, value) = (["a", "b", "c", "d"], "x".repeat(2000));
    for key in keys {
        assert_eq!(conn.call(&["SET", key, &value]), ok());
    }
    for key in keys {
        assert!(
            matches!(conn.call(&["GETSET", key, "y"]), RespValue::Bulk(old) if old.len() == 2000)
        );
    }
    let len = ["COMMANDLOG", "LEN", "large-reply"];
    assert_eq!(conn.call(&len), RespValue::Integer(keys.len() as i64));
}

#[test]
fn log_lines_identify_clients_and_hold_no_secrets() {
    // In a JSON log file, client events carry the client's ID and address. At debug level, set at
    // run time, so does each request with its command. No key, value, password, name or client
    // error is logged. The file may be rotated meanwhile.
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("eagle.log");
    let mut node = ServerProcess::eagledb(&[
        "--pool",
        "none",
        "--shards",
        "2",
        "--log-file",
        path.to_str().expect("text"),
        "--log-json",
        "yes",
        "--log-level",
        "verbose",
    ]);
    let mut conn = RawClient::connect(node.address());
    let RespValue::Integer(id) = conn.call(&["CLIENT", "ID"]) else { panic!("an id") };
    let args: [&[&str]; 8] = [
        &["SET", "hush1", "hush2"],
        &["CONFIG", "SET", "requirepass", "hush3"],
        &["AUTH", "hush3"],
        &["AUTH", "hush4", "hush5"],
        &["HELLO", "2", "AUTH", "default", "hush3", "SETNAME", "hush6"],
        &["hush7", "hush8"],
        &["GET", "hush1", "hush9"],
        &["MGET", "hush1", "hush2"],
    ];
    args.iter().for_each(|request| drop(conn.call(request)));
    assert_eq!(conn.call(&["CONFIG", "SET", "loglevel", "debug"]), ok());
    args.iter().for_each(|request| drop(conn.call(request)));
    let moved = dir.path().join("eagle.log.1");
    fs::rename(&path, &moved).expect("moved");
    assert_eq!(conn.call(&["CONFIG", "SET", "loglevel", "notice"]), ok());
    conn.call(&["SET", "hush1", "hush2"]);
    let address = conn.stream().local_addr().expect("bound").to_string();
    node.signal("TERM");
    assert!(node.wait(std::time::Duration::from_secs(60)).expect("it ends").success());
    let read = |path| fs::read_to_string(path).expect("a log");
    let (before, after) = (read(&moved), read(&path));
    let lines: Vec<serde_json::Value> = before
        .lines()
        .chain(after.lines())
        .map(|line| serde_json::from_str(line).expect("JSON"))
        .collect();
    let with_message = |message: &'static str| {
        lines.iter().filter(move |line| line["fields"]["message"] == message)
    };
    let requests = |command: &str| {
        with_message("executed").filter(|line| line["span"]["command"] == command).count()
    };
    assert_eq!(
        [requests("set"), requests("mget"), requests("auth")],
        [1, 1, 2],
        "only while they were asked for"
    );
    let is_ours = |line: &serde_json::Value| {
        let spans = line["spans"].as_array().expect("spans");
        spans
            .iter()
            .any(|span| span["name"] == "connection" && span["id"] == id && span["addr"] == address)
    };
    assert!(
        with_message("executed").all(is_ours)
            && with_message("Accepted").filter(|line| is_ours(line)).count() == 1
    );
    let changes = with_message("audit").map(|line| &line["fields"]).filter(|fields| {
        fields["action"].as_str().is_some_and(|it| it.starts_with("CONFIG SET loglevel "))
    });
    assert_eq!(changes.filter(|it| it["id"] == id && it["addr"] == address).count(), 2);
    assert!(!before.contains("hush") && !after.contains("hush"), "{before}{after}");
    assert!(after.contains("EagleDB has stopped"), "the last message is written: {after}");
}

#[test]
fn nobody_waits_for_a_log_that_nobody_reads() {
    // Stdout is a full pipe. Commands still get replies, and dropped lines are counted.
    let port = free_port().to_string();
    let mut node = Command::new(eagledb_path())
        .env(NO_ADMIN_PORT.0, NO_ADMIN_PORT.1)
        .args([
            "--port",
            &port,
            "--bind",
            "127.0.0.1",
            "--pool",
            "none",
            "--shards",
            "1",
            "--loglevel",
            "debug",
        ])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .expect("it starts");
    let address = format!("127.0.0.1:{port}").parse().expect("an address");
    wait_until("it listens", || std::net::TcpStream::connect(address).is_ok());
    let mut conn = RawClient::connect(address);
    conn.call_when_ready(&["PING"]);
    let lost = |conn: &mut RawClient| {
        let RespValue::Bulk(info) = conn.call(&["INFO", "server"]) else { panic!("text") };
        let info = String::from_utf8(info).expect("text");
        let line = info
            .lines()
            .find_map(|line| line.strip_prefix("eagle_log_lines_lost:"))
            .expect("a line");
        line.parse::<u64>().expect("a number")
    };
    assert_eq!(lost(&mut conn), 0);
    let requests: Vec<u8> = b"PING\r\n".repeat(1000);
    let mut rounds = 0;
    while lost(&mut conn) == 0 {
        conn.write(&requests).expect("it reads");
        (0..1000).for_each(|_| {
            assert_eq!(conn.reply().expect("a reply"), RespValue::Simple(b"PONG".to_vec()));
        });
        rounds += 1;
        assert!(rounds < 1000, "a pipe and a queue hold less than that");
    }
    assert_eq!(conn.call(&["CONFIG", "SET", "loglevel", "nothing"]), ok());
    // Before the kill, because the log's thread may not have written anything yet.
    let mut lines = BufReader::new(node.stdout.take().expect("piped")).lines();
    assert!(lines.any(|line| line.expect("a line").contains("connection{id=")));
    node.kill().expect("it runs");
    node.wait().expect("a child");
}

#[test]
fn startup_errors_are_also_in_the_log_file() {
    // A port in use gives the same message as on stderr.
    let blocker = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let port = blocker.local_addr().expect("bound").port().to_string();
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("eagledb.log");
    let arguments = ["--port", &port, "--pool", "none", "--logfile", file.to_str().expect("text")];
    let (code, output) = run_eagledb(&arguments);
    assert!(code == 1 && output.contains("Somebody already listens"), "{output}");
    let log = fs::read_to_string(&file).expect("a log");
    assert!(log.contains(output.trim()), "{log:?} lacks {output:?}");
}

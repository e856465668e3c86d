//! Tests what the log says about a crash: the report, and the warning of the next start.

use std::{fs, os::unix::process::ExitStatusExt, time::Duration};

use eagle_tests::{
    cluster::text,
    ports::free_port,
    process::{ServerProcess, eagledb_path},
    raw_client::RawClient,
};

const TIMEOUT: Duration = Duration::from_secs(60);
const SIGABRT: i32 = 6;

fn start(arguments: &[&str]) -> (ServerProcess, RawClient) {
    let common = ["--pool", "none", "--shards", "1", "--enable-debug-command", "yes"];
    let server = ServerProcess::eagledb(&[&common[..], arguments].concat());
    let mut conn = RawClient::connect(server.address());
    assert_eq!(text(&conn.call_when_ready(&["SET", "hush1", "hush2"])), "OK");
    (server, conn)
}

fn assert_dies_of(server: &mut ServerProcess, signal: i32) {
    assert_eq!(server.wait(TIMEOUT).expect("it ends").signal(), Some(signal), "{}", server.log());
}

#[test]
fn a_panic_is_reported_with_its_function_and_command_but_no_data() {
    // The panic's message has the key. The log is a JSON file that was just rotated.
    let (mut server, mut conn) = start(&["--logfile", "own.log", "--log-json", "yes"]);
    let path = server.dir().join("own.log");
    fs::rename(&path, path.with_extension("1")).expect("a log");
    conn.write(b"DEBUG PANIC hush1\r\n").expect("the server reads");
    assert_dies_of(&mut server, SIGABRT);
    let log = fs::read_to_string(path).expect("a new log");
    for line in log.lines() {
        let json: serde_json::Value = serde_json::from_str(line).expect(line);
        assert!(json["fields"]["message"].is_string() && json["timestamp"].is_string(), "{line}");
    }
    for part in [
        "panicked at eagle-node/src/command/debug.rs:",
        &format!("version={} arch=", eagle_node::VERSION),
        "thread=core-0 command=debug",
        "eagle_node::command::debug::begin",
    ] {
        assert!(log.contains(part), "{part}: {log}");
    }
    assert!(log.matches("has crashed").count() == 1 && !log.contains("hush"), "{log}");
}

#[test]
fn each_fatal_signal_is_reported_and_kills_the_process() {
    // The stack continues below the signal handler.
    for (name, signal) in [("ILL", 4), ("ABRT", SIGABRT), ("BUS", 7), ("FPE", 8), ("SEGV", 11)] {
        let (mut server, _conn) = start(&[]);
        server.signal(name);
        assert_dies_of(&mut server, signal);
        let log = server.log();
        assert!(log.contains(&format!("ERROR EagleDB has crashed (SIG{name}): process")), "{log}");
        assert!(log.contains("command=none") && log.contains("eagle_node::server::"), "{log}");
    }
}

#[test]
fn the_report_can_be_disabled() {
    // At the start, and at run time.
    for at_start in ["no", "yes"] {
        let (mut server, mut conn) = start(&["--crash-log-enabled", at_start]);
        if at_start == "yes" {
            assert_eq!(text(&conn.call(&["CONFIG", "SET", "crash-log-enabled", "no"])), "OK");
        }
        server.signal("ABRT");
        assert_dies_of(&mut server, SIGABRT);
        assert!(!server.log().contains("has crashed"), "{}", server.log());
    }
}

#[test]
fn only_the_start_after_an_unclean_stop_warns() {
    // With and without an admin port.
    for admin_port in [0, free_port()].map(|port| port.to_string()) {
        let dir = tempfile::tempdir().expect("a directory").into();
        let arguments = ["--pool", "file", "--shards", "1", "--admin-port", &admin_port];
        let warnings = ["KILL", "TERM", "TERM"].map(|signal| {
            let mut server = ServerProcess::start_in(&eagledb_path(), &dir, &arguments);
            assert!(server.wait_for_log("Ready to accept"));
            server.signal(signal);
            server.wait(TIMEOUT).expect("it ends");
            let log = server.log();
            fs::remove_file(server.dir().join("log")).expect("a log");
            log.contains("The last stop was unclean")
        });
        assert_eq!(warnings, [false, true, false]);
    }
}

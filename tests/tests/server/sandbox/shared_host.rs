//! The defaults suit a host that the server shares with other programs and users.

use std::{fs, os::unix::fs::PermissionsExt};

use eagle_resp::RespValue;
use eagle_tests::{process::ServerProcess, raw_client::RawClient};

use super::RestrictedServer;

/// A server to which hwloc reports eight cores with two CPUs each.
fn on_eight_cores() -> RestrictedServer {
    RestrictedServer::new("export HWLOC_SYNTHETIC='core:8 pu:2'")
}

fn topology(server: &RestrictedServer, options: &str) -> String {
    let line = format!("topology --pool none {options}");
    server.run(&line.split_whitespace().collect::<Vec<_>>()).0
}

/// The number of shards in a new folder. This machine's memory and CPU quota also limit it.
fn default_shards(server: &RestrictedServer, options: &str) -> usize {
    topology(server, options).lines().filter(|line| line.starts_with("core ")).count()
}

#[test]
fn cores_are_pinned_if_they_fill_the_cpus_or_the_operator_says_so() {
    // Each case has the CPU of the second core.
    let (server, any) = (on_eight_cores(), "chosen by the kernel");
    for (options, cpu) in [
        ("--shards 7", any),
        ("--shards 8", "2"),
        ("--shards 16", "2"),
        ("--shards 17", any),
        ("--shards 8 --pin-cores no", any),
        ("--shards 2 --pin-cores yes", "2"),
        ("--shards 2 --server-cpulist 3,9-13", "9"),
        ("--shards 2 --server_cpulist 1-15:4", "5"),
        ("--shards 2 --server-cpulist 99,x", any),
    ] {
        let text = topology(&server, options);
        assert!(text.contains(&format!("core 1:  CPU {cpu},")), "{options}: {text}");
    }
}

#[test]
fn default_shards_follow_the_limits_and_the_doctor_agrees() {
    // The doctor also notices a folder that was created under a lower limit.
    let server = on_eight_cores();
    let unlimited = default_shards(&server, "");
    for (options, shards) in [
        ("--maxmemory 100mb", 1),
        ("--maxmemory 128mb", 1),
        ("--maxmemory 256mb", 4),
        ("--pool-size-max 400mb", 3),
        ("--server-cpulist 0-9", 5),
    ] {
        let shards = unlimited.min(shards);
        assert_eq!(default_shards(&server, options), shards, "{options}");
        let line = format!("doctor --port 0 --pool none {options}");
        let (report, _) = server.run(&line.split(' ').collect::<Vec<_>>());
        assert!(report.contains(&super::doctor_shards(shards)), "{options}: {report}");
    }
    let options = ["--shards", "0", "--pool", "file", "--maxmemory", "100mb"];
    let small = ServerProcess::start(&server.path(), &options);
    let dir = small.dir().to_str().expect("text");
    let advises = |shards| {
        let (report, _) = server.run(&["doctor", "--port", "0", "--dir", dir, "--shards", shards]);
        report.contains("the data folder has 1, and this machine could use")
    };
    assert_eq!((advises("0"), advises("1")), (unlimited > 1, false));
}

#[test]
fn data_files_are_private() {
    // The Unix socket follows the umask. A umask that excludes others may admit the group.
    for (umask, data_mode, socket_mode) in [("002", 0o600, 0o775), ("027", 0o640, 0o750)] {
        let restricted = RestrictedServer::new(&format!("umask {umask}"));
        let options = ["--shards", "1", "--pool", "file", "--unixsocket", "socket"];
        let server = ServerProcess::start(&restricted.path(), &options);
        RawClient::connect(server.address()).call(&["SAVE"]);
        let modes = ["shard-00.pool", "snapshots/dump.rdb", "socket"].map(|name| {
            fs::metadata(server.dir().join(name)).expect("a file").permissions().mode() & 0o777
        });
        assert_eq!(modes, [data_mode, data_mode, socket_mode], "umask {umask}");
        let snapshot = server.dir().join("snapshots/dump.rdb");
        fs::set_permissions(&snapshot, fs::Permissions::from_mode(0o644)).expect("its mode");
        RawClient::connect(server.address()).call(&["SAVE"]);
        let mode = fs::metadata(snapshot).expect("a file").permissions().mode();
        assert_eq!(mode & 0o777, 0o644, "a snapshot keeps the mode of the one that it replaces");
    }
}

#[test]
fn clients_and_scripts_see_the_configured_redis_version() {
    // Anything but three numbers is refused.
    let server = ServerProcess::eagledb(&["--shards", "1", "--redis-version", "8.2.1"]);
    let (mut client, version) =
        (RawClient::connect(server.address()), RespValue::Bulk(b"8.2.1".to_vec()));
    let RespValue::Bulk(info) = client.call(&["INFO", "server"]) else { panic!("no text") };
    assert!(String::from_utf8_lossy(&info).contains("redis_version:8.2.1\r\n"));
    assert!(matches!(client.call(&["HELLO"]), RespValue::Array(fields) if fields[3] == version));
    let reply =
        client.call(&["EVAL", "return {redis.REDIS_VERSION, redis.REDIS_VERSION_NUM}", "0"]);
    assert_eq!(reply, RespValue::Array(vec![version, RespValue::Integer(0x0008_0201)]));
    let program = RestrictedServer::new("");
    for wrong in ["8", "8.0.0.1", "8.0.256", "8.0.x"] {
        assert!(topology(&program, &format!("--redis-version {wrong}")).contains("three numbers"));
    }
}

#[test]
fn the_short_help_fits_one_screen() {
    // One of the 24 lines is left for the prompt.
    let (text, _) = RestrictedServer::new("").run(&["-h"]);
    assert!(text.lines().count() < 24 && text.lines().all(|line| line.len() <= 80), "{text}");
    assert!(["--help", "--maxmemory ", "doctor"].iter().all(|word| text.contains(word)), "{text}");
}

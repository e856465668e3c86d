//! Starts in a directory that the server cannot write.

use std::{fs, os::unix::fs::PermissionsExt};

use eagle_resp::RespValue;
use eagle_tests::{process::ServerProcess, raw_client::RawClient};
use tempfile::TempDir;

use super::RestrictedServer;

/// Without its capabilities, root obeys the mode of a directory.
const DROP_CAPABILITIES: &str =
    "[ $(id -u) -ne 0 ] || prefix='setpriv --bounding-set -all --inh-caps -all'";

#[test]
fn a_server_without_pools_serves_and_replicates_in_a_read_only_directory() {
    // Only SAVE fails.
    let (restricted, dir) = (RestrictedServer::new(DROP_CAPABILITIES), TempDir::new().expect("it"));
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o555)).expect("its mode");
    let dir = dir.path().to_str().expect("text");
    let options = ["--dir", dir, "--shards", "1", "--pool", "none"];
    let primary = ServerProcess::start(&restricted.path(), &options);
    assert!(primary.wait_for_log("is not writable"), "{}", primary.log());
    let mut client = RawClient::connect(primary.address());
    client.call(&["SET", "k", "v"]);
    assert!(matches!(client.call(&["SAVE"]), RespValue::Error(_)));

    let port = primary.port().to_string();
    let replica_options = [&options[..], &["--replicaof", "127.0.0.1", &port]].concat();
    let replica = ServerProcess::start(&restricted.path(), &replica_options);
    assert!(replica.wait_for_log("Copied 1 keys"), "{}\n{}", replica.log(), primary.log());

    // With pools it cannot serve. The doctor agrees in both cases.
    for (pool, can_serve) in [("none", true), ("auto", false)] {
        let arguments = ["doctor", "--dir", dir, "--port", "0", "--pool", pool];
        let (report, _) = restricted.run(&arguments);
        assert!(report.contains("is not writable"), "{report}");
        assert_eq!(!report.contains("cannot serve"), can_serve, "{report}");
    }
    let (output, code) = restricted.run(&["--dir", dir, "--port", "0", "--admin-port", "0"]);
    assert!(code == Some(1) && output.contains("is not writable"), "{output}");
}

#[test]
fn the_flags_of_a_pure_cache_need_no_writable_directory() {
    // Both flags are needed, and the server does not start empty beside pools.
    let (restricted, dir) = (RestrictedServer::new(DROP_CAPABILITIES), TempDir::new().expect("it"));
    let set_mode = |mode| {
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(mode)).expect("its mode");
    };
    let path = dir.path().to_str().expect("text");
    let options =
        ["--dir", path, "--shards", "1", "--pool", "auto", "--appendonly", "no", "--save", ""];
    let can_serve = |options: &[&str]| {
        restricted.run(&[&["doctor", "--port", "0"], options].concat()).1 != Some(2)
    };
    set_mode(0o555);
    assert!(can_serve(&options) && !can_serve(&options[..8]));
    for (mode, options, pools) in
        [(0o555, &options[..], "Pools: none"), (0o755, &options[..8], "Pools: 1 shard,")]
    {
        set_mode(mode);
        let server = ServerProcess::start(&restricted.path(), options);
        let reply = RawClient::connect(server.address()).call(&["INCR", "k"]);
        assert!(reply == RespValue::Integer(1) && server.wait_for_log(pools), "{}", server.log());
    }
    set_mode(0o555);
    assert!(!can_serve(&options));
    set_mode(0o755);
}

//! A restart keeps the role that a failover has given a server, unless the operator has changed
//! `replicaof` since.

use std::{fs, sync::Arc};

use eagle_tests::process::{ServerProcess, eagledb_path};
use tempfile::TempDir;

use super::{TIMEOUT, await_link, eagledb, field, replicaof, request, silent_port};

/// Kills a server and restarts it in the same directory.
fn restart(server: &mut ServerProcess, arguments: &[&str]) {
    server.signal("KILL");
    server.wait(TIMEOUT).expect("it ends");
    let arguments = [arguments, &["--shards", "2"]].concat();
    let started = ServerProcess::start_at(
        &eagledb_path(),
        &server.dir_handle(),
        server.port(),
        &[],
        &arguments,
    );
    *server = started.expect("it starts");
}

#[test]
fn a_restart_does_not_undo_a_failover() {
    // Neither server can rewrite its configuration.
    let mut first = eagledb(&[]);
    let configured = ["--replicaof", "127.0.0.1", &first.port().to_string()];
    let mut second = eagledb(&configured);
    await_link(&second, &first);
    request(&second, "REPLICAOF NO ONE");
    replicaof(&first, second.port());
    assert_eq!(request(&second, "SET key new"), "OK");
    restart(&mut second, &configured);
    restart(&mut first, &[]);
    await_link(&first, &second);
    assert_eq!(request(&first, "GET key"), "new");
}

#[test]
fn the_last_change_of_the_role_wins() {
    // The change may come from a client or from editing the file. A flag overrides a rewritten
    // file.
    let (listeners, ports): (Vec<_>, Vec<_>) = (0..2).map(|_| silent_port()).unzip();
    let dir = Arc::new(TempDir::new().expect("a directory"));
    let file = dir.path().join("eagle.conf");
    let configure =
        |port| fs::write(&file, format!("replicaof 127.0.0.1 {port}\n")).expect("a file");
    configure(ports[0]);
    let path = file.to_str().expect("text");
    let mut server = ServerProcess::start_in(&eagledb_path(), &dir, &[path, "--shards", "2"]);
    let mut change_and_restart = |lines: &[&str], edit: Option<u16>, arguments: &[&str]| {
        for line in lines {
            assert_eq!(request(&server, line), "OK", "{line}");
        }
        edit.into_iter().for_each(configure);
        restart(&mut server, &[&[path], arguments].concat());
        field(&server, "master_port").parse::<u16>().ok()
    };
    let promote = ["REPLICAOF NO ONE", "CONFIG REWRITE"];
    assert_eq!(change_and_restart(&promote[..1], None, &[]), None);
    assert_eq!(change_and_restart(&[], None, &[]), None);
    assert_eq!(change_and_restart(&[], Some(ports[1]), &[]), Some(ports[1]));
    assert_eq!(change_and_restart(&[], Some(ports[0]), &[]), Some(ports[0]));
    assert_eq!(change_and_restart(&promote, Some(ports[0]), &[]), Some(ports[0]));
    let demote = format!("REPLICAOF 127.0.0.1 {}", ports[1]);
    assert_eq!(change_and_restart(&[promote[0], promote[1], &demote], None, &[]), Some(ports[1]));
    let flag = ["--replicaof", "127.0.0.1", &ports[0].to_string()];
    assert_eq!(change_and_restart(&[], None, &flag), Some(ports[0]));
    assert_eq!(change_and_restart(&promote, None, &flag), None);
    drop(listeners);
}

//! All tools name a server as redis-cli does, and change no other server.

use std::fs;

use eagle_tests::{
    cluster::ClusterNode, ports::free_port, process::ServerProcess, wait::wait_until,
};

use super::{ToolRunner, start};
use crate::backup::fixture::{TestStore, await_state, await_upload, call};

fn is_finalized(server: &ServerProcess) -> bool {
    fs::read_to_string(server.dir().join("eagle.features")).expect("a file").trim() != "1"
}

/// A backup with the keys `a`, `b` and `c`, and an index.
fn small_backup() -> TestStore {
    let store = TestStore::new();
    let server = start(&format!("--backup-url {}", store.url));
    await_state(server.address(), "ok");
    for line in ["MSET a old b old c old", "FT.CREATE docs SCHEMA n NUMERIC"] {
        assert_eq!(call(server.address(), line), "OK");
    }
    await_upload(server.address());
    store
}

#[test]
fn finalize_changes_only_the_server_of_the_folder_or_file() {
    // Another server has the default port. It may not reveal its folder.
    for options in ["", "--rename-command CONFIG hidden"] {
        let other = start(options);
        let tool = ToolRunner::new(other.port());
        let named = start(&format!("{} {options}", tool.write("named.conf", "timeout 0\n")));
        let (dir, port) = (named.dir().display(), named.port());
        tool.write("dir.conf", format!("dir {dir}\n"));
        for line in [
            "named.conf",
            "dir.conf",
            "--dir .",
            &format!("--dir {dir}"),
            &format!("--dir {dir} -p {}", other.port()),
        ] {
            tool.assert_fails(&format!("upgrade finalize {line}"), 2, "Name the right one");
        }
        tool.write("port.conf", format!("port {port}\n"));
        tool.assert_fails("upgrade finalize port.conf", 2, "does not use");
        assert!(!is_finalized(&named));
        let line = format!("upgrade finalize -h 127.0.0.1 -p {port} --dir {dir}");
        assert_eq!(tool.run(&line, 0).stderr, format!("Server: {}\n", named.address()));
        assert!(is_finalized(&named) && !is_finalized(&other));
        tool.run(&format!("upgrade finalize --dir {}", other.dir().display()), 0);
        assert!(is_finalized(&other));
    }
}

#[test]
fn finalize_ignores_no_argument_that_names_another_server() {
    // None of these gives a client port, and another server has the default one.
    let other = start("");
    let (tool, port) = (ToolRunner::new(other.port()), free_port());
    tool.write("relative.conf", "dir .\n");
    for (line, reason) in [
        ("--unixsocket named.sock", "Name the right one"),
        (&format!("--tls-port {port}"), "Name the right one"),
        (&format!("--cluster-port {port}"), "Name the right one"),
        ("--include relative.conf", "Name the right one"),
        ("--bind 127.0.0.1 relative.conf", "Only addresses"),
        (&format!("--bind 127.0.0.1 -p{port}"), "Only addresses"),
    ] {
        tool.assert_fails(&format!("upgrade finalize {line}"), 2, reason);
    }
    assert!(!is_finalized(&other));
}

#[test]
fn a_cluster_is_changed_only_through_the_named_node() {
    // Another node has the default ports.
    let [named, other] = [(); 2].map(|()| ClusterNode::start(&["--shards", "1"]));
    let mut tool = ToolRunner::new(other.process.port());
    tool.variables.push(("EAGLE_CONF_DEFAULT_CLUSTER_PORT", other.bus_port.to_string()));
    let (dir, port) = (named.process.dir().display(), named.process.port());
    for action in ["leave", "transfer", "rebalance", &format!("drain {}", "0".repeat(40))] {
        tool.assert_fails(&format!("cluster {action} --dir {dir}"), 2, "does not use");
        let line = format!("cluster {action} -p {port} --cluster-port {}", other.bus_port);
        tool.assert_fails(&line, 2, "another node's");
    }
    let printed = tool.assert_prints(&format!("cluster leave --dir {dir} -p {port}"), "alone");
    assert_eq!(printed, format!("Server: {}\n", named.process.address()));
    let id = call(named.process.address(), "CLUSTER MYID");
    wait_until("a leader", || named.raft_status()["leader"].is_string());
    tool.assert_prints(&format!("cluster --json status --dir {dir} -p {port}"), &id);
}

#[test]
fn all_tools_take_the_same_addresses_and_logins() {
    // The password of the user has characters that are special in a URL.
    let (store, mut tool, tls_port) = (small_backup(), ToolRunner::new(free_port()), free_port());
    let [pem, _] = ["tls.pem", "other.pem"].map(|name| {
        let pair = rcgen::generate_simple_self_signed(["db".to_owned()]).expect("a certificate");
        tool.write(name, pair.cert.pem() + &pair.signing_key.serialize_pem())
    });
    let options = format!(
        "--shards 1 --requirepass secret --user ann on >p@+&=s ~* +@all --unixsocket socket \
         --tls-port {tls_port} --tls-cert-file {pem} --tls-key-file {pem} --tls-ca-cert-file {pem} \
         --tls-auth-clients optional"
    );
    let node = ClusterNode::start(&options.split(' ').collect::<Vec<_>>());
    wait_until("a leader", || node.raft_status()["leader"].is_string());
    let (port, dir) = (node.process.port(), node.process.dir().display());
    let restore = format!("backup restore {} --match none", store.url);
    let tools = [("upgrade status", "release"), ("cluster status", "leader"), (&restore, "Keys")];
    for (command, text) in tools {
        for options in [
            format!("-h localhost -p {port} -a secret"),
            format!("-s {dir}/socket --user ann --pass p@+&=s"),
            format!("-u redis://ann:p%40+&=s@127.0.0.1:{port}/0"),
            format!("-u rediss://secret@127.0.0.1:{tls_port} --cacert tls.pem"),
            format!("-p {tls_port} -a secret --tls --cacertdir . --cert tls.pem --key tls.pem"),
        ] {
            tool.assert_prints(&format!("{command} {options}"), text);
        }
        for (options, reason) in [
            (format!("-p {port}"), "REDISCLI_AUTH"),
            (format!("-p {port} --user ann -a secret"), "WRONGPASS"),
            (format!("-p {tls_port} --tls"), "--cacert"),
            (format!("-p {tls_port} --tls --cacert other.pem"), "certificate"),
            (format!("-u redis://127.0.0.1:{port}/3"), "database"),
            (format!("-u http://127.0.0.1:{port}"), "HOST:PORT"),
        ] {
            tool.assert_fails(&format!("{command} {options}"), 2, reason);
        }
    }
    tool.variables.push(("REDISCLI_AUTH", "secret".to_owned()));
    for (command, text) in tools {
        tool.assert_prints(&format!("{command} -p {port}"), text);
    }
    let released = format!("--into 127.0.0.1:{tls_port} --tls tls.pem tls.pem tls.pem");
    tool.assert_prints(&format!("{restore} {released} --user ann --password p@+&=s"), "Keys");
}

#[test]
fn a_dry_run_counts_keys_and_changes_nothing() {
    // One key exists already. A pattern that matches only that key causes no warning.
    let (store, server, tool) = (small_backup(), start(""), ToolRunner::new(free_port()));
    let address = server.address();
    call(address, "SET a new");
    let state = || ["MGET a b c", "FT._LIST"].map(|line| call(address, line));
    let restore = |options: &str, text| {
        let line = format!("backup restore {} --into redis://{address} {options}", store.url);
        tool.assert_prints(&line, text)
    };
    let before = state();
    assert!(restore("--dry-run", "add: 2, replace: 0, keep: 1").contains("Would keep \"a\""));
    restore("--dry-run --replace", "add: 2, replace: 1, keep: 0");
    assert!(restore("--match x*", "restored: 0").contains("No key of the backup matches \"x*\""));
    assert!(!restore("--match a", "restored: 0").contains("No key"));
    assert_eq!(state(), before);
    assert!(restore("", "restored: 2").contains(&format!("Server: {address}\n")));
    assert!(state().iter().zip(&before).all(|(after, before)| after != before));
}

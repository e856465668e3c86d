//! Which feature version a node gets, and what it then writes. These tests need no older program.

use std::fs;

use eagle_node::release::FeatureVersion;
use eagle_pmem::{BATCH_FORMAT_VERSION, PoolFile};
use eagle_tests::{
    process::{ServerProcess, eagledb_path, run_eagledb},
    raw_client::RawClient,
    wait::{TIMEOUT, wait_until},
};

use super::fixture::{
    DeploymentKind, TestDeployment, feature_file, new_dir, previous_version, random_writes,
};
use crate::{
    backup::fixture::{TestStore, await_state, await_upload, call},
    group_network::info_field,
};

const NEWEST: FeatureVersion = FeatureVersion::NEWEST;

#[test]
fn only_a_new_directory_gets_the_newest_version() {
    // With pools and with snapshots alone. A restart changes no version.
    for options in [&["--pool", "file"][..], &["--pool", "none", "--save", "3600 1"]] {
        let dir = new_dir(None);
        let version_at_start = || {
            let server = ServerProcess::start_in(&eagledb_path(), &dir, options);
            assert_eq!(call(server.address(), "SAVE"), "OK");
            let info = call(server.address(), "INFO server");
            info_field(&info, "eagle_feature_version").parse::<FeatureVersion>().expect("a version")
        };
        assert_eq!([version_at_start(), version_at_start()], [NEWEST; 2]);
        // As 0.1.0 leaves it.
        fs::remove_file(feature_file(&dir)).expect("it exists");
        assert_eq!([version_at_start(), version_at_start()], [FeatureVersion::FIRST; 2]);
    }
}

#[test]
fn an_unknown_version_is_refused() {
    // By a start and by `check`: the version of a later release, and a damaged file.
    for (contents, reason) in [("99\n", "start a newer release"), ("0", "no feature version")] {
        let dir = new_dir(None);
        fs::write(feature_file(&dir), contents).expect("a file");
        let (code, text) = run_eagledb(&["check", "--dir", dir.path().to_str().expect("text")]);
        assert!(code == 2 && text.contains(reason), "{text}");
        let port = eagle_tests::ports::free_port();
        assert!(ServerProcess::start_at(&eagledb_path(), &dir, port, &[], &[]).is_none());
    }
}

#[test]
fn the_tool_logs_in_with_the_options_of_the_server() {
    // Without the password, then with it over TCP and over the socket.
    let dir = new_dir(Some(previous_version()));
    let options = ["--requirepass", "secret", "--unixsocket", "socket"];
    let server = ServerProcess::start_in(&eagledb_path(), &dir, &options);
    let tool = |action, more: &[&str]| {
        let dir = dir.path().to_str().expect("text");
        run_eagledb(&[&["upgrade", action, "--dir", dir, "--port"], more].concat())
    };
    let port = server.port().to_string();
    assert_eq!(tool("finalize", &[&port]).0, 2);
    let (code, text) = tool("status", &[&[&*port], &options[..]].concat());
    assert!(code == 0 && text.contains(&format!("raises it to {NEWEST}")), "{text}");
    let (code, text) = tool("finalize", &[&["0"], &options[..]].concat());
    assert!(code == 0 && text.contains(&format!("feature version  {NEWEST}\nServer: ")), "{text}");
}

#[test]
fn a_chinese_index_waits_for_the_finalization() {
    // 0.2.0 could not read its definition.
    let dir = new_dir(Some("2".parse().expect("a version")));
    let server = ServerProcess::start_in(&eagledb_path(), &dir, &[]);
    let create = || call(server.address(), "FT.CREATE i LANGUAGE chinese SCHEMA t TEXT");
    assert!(create().contains("eagle-node upgrade finalize"));
    call(server.address(), "UPGRADE FINALIZE");
    assert_eq!(create(), "OK");
}

/// A deployment with the previous version, which a node keeps even if it has lost its directory.
fn upgraded(kind: DeploymentKind) -> TestDeployment {
    let mut nodes = TestDeployment::form(kind, &eagledb_path(), Some(previous_version()));
    let replica = nodes.nodes().rfind(|node| !nodes.is_primary(*node)).expect("a replica");
    nodes.dirs[replica] = new_dir(None);
    nodes.restart(replica, "TERM", &eagledb_path());
    nodes.await_feature_version(previous_version());
    nodes
}

/// Each node has the newest version without asking another.
fn assert_is_stored(mut nodes: TestDeployment) {
    nodes.nodes().for_each(|node| nodes.stop(node, "KILL"));
    for node in nodes.nodes() {
        assert!(nodes.start(node, &eagledb_path()));
        assert_eq!(nodes.info(node, "eagle_feature_version"), NEWEST.to_string());
        nodes.stop(node, "KILL");
    }
}

#[test]
fn replicas_follow_the_version_of_their_primary() {
    // An older replica prevents the finalization. Then it reaches the end of the chain.
    let nodes = upgraded(DeploymentKind::Standalone);
    nodes.finalize(1, 1, "finalize there");

    // The handshake of 0.1.0.
    let mut older = RawClient::connect(nodes.network.nodes[0]);
    older.call(&["REPLCONF", "listening-port", "7", "capa", "eagledb"]);
    older.send(&[b"PSYNC", b"?", b"-1"]);
    wait_until("it is attached", || nodes.info(0, "connected_slaves") == "2");
    nodes.finalize(0, 1, "An older release runs on 127.0.0.1:7:");
    drop(older);
    wait_until("it is gone", || nodes.info(0, "connected_slaves") == "1");

    let full_syncs = || [0, 1].map(|node| nodes.info(node, "sync_full"));
    let before = full_syncs();
    nodes.finalize(0, 0, "feature version");
    nodes.await_feature_version(NEWEST);
    nodes.await_replicas();
    assert_eq!(full_syncs(), before);
    assert_is_stored(nodes);
}

#[test]
fn a_group_agrees_on_its_version_once_all_nodes_respond() {
    // A stopped node might come back with an older release.
    let mut nodes = upgraded(DeploymentKind::Group);
    nodes.stop(2, "TERM");
    nodes.finalize(0, 1, "Its release is unknown");
    let status = nodes.tool(0, ["cluster", "status"]).1;
    assert!(status.contains(&format!("features version {}\n", previous_version())), "{status}");
    assert!(status.contains("release  unknown on "), "{status}");
    assert!(nodes.start(2, &eagledb_path()));
    nodes.await_replicas();
    nodes.finalize(2, 0, "feature version");
    nodes.await_feature_version(NEWEST);
    assert_is_stored(nodes);
}

#[test]
fn shards_order_their_writes_only_with_the_newest_version() {
    // The previous release cannot read the marks.
    for version in [previous_version(), NEWEST] {
        let dir = new_dir(Some(version));
        let mut server = ServerProcess::start_in(&eagledb_path(), &dir, &["--shards", "2"]);
        RawClient::connect(server.address()).run_pipeline(["SET a 1", "SET b 1"]);
        server.signal("TERM");
        server.wait(TIMEOUT).expect("it stops");
        let pool = PoolFile::open_read_only(&dir.path().join("shard-00.pool")).expect("a pool");
        assert_eq!(pool.superblock().version == BATCH_FORMAT_VERSION, version == NEWEST);
    }
}

#[test]
fn files_have_the_formats_of_the_feature_version() {
    // After each write command has succeeded. This fails if a newer format is written too early.
    for version in [FeatureVersion::FIRST, previous_version(), NEWEST] {
        let (dir, store, formats) = (new_dir(Some(version)), TestStore::new(), version.formats());
        let options = ["--shards", "1", "--backup-url", &store.url];
        let mut server = ServerProcess::start_in(&eagledb_path(), &dir, &options);
        await_state(server.address(), "ok");
        let mut conn = RawClient::connect(server.address());
        random_writes().run_remaining(&mut conn);
        conn.run_pipeline(["RPUSH integers 1", &format!("RPUSH nodes{}", " 12345".repeat(9000))]);
        conn.run_pipeline(["FT.CREATE saved PREFIX 1 doc: SCHEMA text TEXT", "HSET doc:1 text a"]);
        wait_until("the index is built", || {
            call(server.address(), "FT.SEARCH saved * LIMIT 0 0").contains("(1)")
        });
        await_upload(server.address());
        server.signal("TERM");
        server.wait(TIMEOUT).expect("it stops");

        let pool = PoolFile::open_read_only(&dir.path().join("shard-00.pool")).expect("a pool");
        // A single shard needs no batch marks.
        assert_eq!(pool.superblock().version, formats.pool.min(BATCH_FORMAT_VERSION - 1));
        let indexes = fs::read(dir.path().join("shard-00.search")).expect("saved indexes");
        let header = format!("eagle search indexes {}, 0.1.0", formats.indexes);
        assert!(memchr::memmem::find(&indexes, header.as_bytes()).is_some());
        let segment = fs::read(&store.objects("segment")[0]).expect("a segment");
        assert_eq!(segment[8..12], formats.backup.to_le_bytes());
    }
}

//! Replicas, imports and snapshots that work on several cores at once.

use std::sync::Arc;

use eagle_tests::{
    ports::free_ports,
    process::{ServerProcess, eagledb_path},
    raw_client::RawClient,
};
use tempfile::TempDir;

use super::{
    cases::{assert_converges, encode_lines},
    catch_up, compare, counter, eagledb, info, replicate, send_command, wait_until, with_lag,
};

const LARGE_HOST: [&str; 2] = ["--shards", "8"];

/// Writes whose result depends on their order: long runs on single keys, and a few others.
fn ordered_writes(seed: u64) -> Vec<String> {
    let mut rng = fastrand::Rng::with_seed(seed);
    let write = |nth| {
        let (key, other) = (rng.u8(..40), rng.u8(40..50));
        match rng.u16(..3000) {
            0 => format!("SELECT {}", rng.u8(..2)),
            1 => format!("LMOVE list:{key} list:{other} RIGHT LEFT"),
            2 => format!("COPY text:{key} text:{other} REPLACE"),
            3 => format!("DEL text:{key} list:{key}"),
            4..10 => format!("DEL text:{key}"),
            10..1000 => format!("RPUSH list:{key} {nth}"),
            _ => format!("APPEND text:{key} {nth}"),
        }
    };
    (0..15_000).map(write).collect()
}

fn write_all(server: &ServerProcess, writes: &[String]) {
    RawClient::connect(server.address()).run_pipeline(writes);
}

/// The pools of the replica keep the slot map of shard ports, which it no longer has.
fn pair() -> (ServerProcess, ServerProcess) {
    let ports = free_ports(8).to_string();
    let mut earlier =
        ServerProcess::eagledb(&[&LARGE_HOST[..], &["--shard-ports", &ports]].concat());
    ServerProcess::kill_all([&mut earlier]);
    let replica = ServerProcess::start_in(&eagledb_path(), &earlier.dir_handle(), &LARGE_HOST);
    let primary = eagledb(1, "none");
    replicate(&replica, &primary);
    catch_up(&primary, &replica);
    (primary, replica)
}

#[test]
fn a_lagging_replica_applies_each_write_once_and_in_order() {
    // The second time it is killed once it has begun.
    let (primary, mut replica) = pair();
    with_lag(&replica, || write_all(&primary, &ordered_writes(1)));
    assert_converges(&primary, &replica);
    let [sent, applied] = [&primary, &replica].map(|server| info(server, "cmdstat_append"));
    assert!(applied.starts_with(&sent[..=sent.find(',').expect("the calls")]), "{applied}");
    let offset = counter(&replica, "slave_repl_offset");
    with_lag(&replica, || write_all(&primary, &ordered_writes(2)));
    wait_until(&replica, "it begins", || counter(&replica, "slave_repl_offset") > offset);
    ServerProcess::kill_all([&mut replica]);
    let port = primary.port().to_string();
    let arguments = [&LARGE_HOST[..], &["--replicaof", "127.0.0.1", &port]].concat();
    assert_converges(
        &primary,
        &ServerProcess::start_in(&eagledb_path(), &replica.dir_handle(), &arguments),
    );
}

#[test]
fn an_error_within_a_large_batch_names_its_command_and_leads_to_a_full_sync() {
    // A client of the replica has given a key another type.
    let (primary, replica) = pair();
    assert_eq!(send_command(&replica, "CONFIG SET replica-read-only no"), "OK");
    assert_eq!(send_command(&replica, "SET diverged text"), "OK");
    let mut writes = ordered_writes(3);
    writes.retain(|write| !write.starts_with("SELECT"));
    writes[12_000] = "RPUSH diverged element".into();
    with_lag(&replica, || write_all(&primary, &writes));
    wait_until(&replica, "it syncs again", || info(&primary, "sync_full") == "2");
    catch_up(&primary, &replica);
    assert_eq!(compare(&primary, &replica), Ok(()));
    assert!(replica.log().contains("'rpush (redacted)': WRONGTYPE"), "{}", replica.log());
}

#[test]
fn an_import_and_a_snapshot_on_several_threads_keep_all_data() {
    // Some values are longer than the block that a thread buffers.
    let (mut writes, mut rng) = (ordered_writes(4), fastrand::Rng::with_seed(4));
    for (nth, len) in [1_300_000, 600_000, 1_100_000, 200_000].into_iter().enumerate() {
        let value: String = (0..len).map(|_| rng.alphanumeric()).collect();
        writes.push(format!("SET long:{nth} {value}"));
    }
    let (reference, replica) = (eagledb(1, "none"), eagledb(2, "none"));
    write_all(&reference, &writes);
    let dir = Arc::new(TempDir::new().expect("a directory"));
    let lines: Vec<&str> = writes.iter().map(String::as_str).collect();
    std::fs::write(dir.path().join("appendonly.aof"), encode_lines(&lines)).expect("a file");
    let arguments = [&LARGE_HOST[..], &["--appendonly", "yes"]].concat();
    let imported = ServerProcess::start_in(&eagledb_path(), &dir, &arguments);
    assert_eq!(compare(&reference, &imported), Ok(()));
    replicate(&replica, &imported);
    assert_converges(&imported, &replica);
}

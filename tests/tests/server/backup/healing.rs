//! A backup stays right through damaged keys, old snapshots and unmounted volumes.

use std::fs;

use eagle_tests::wait::wait_until;

use super::fixture::{TestStore, await_state, await_upload, backup_info, call, new_dir, run, stop};
use crate::damage::flip_bit;

#[test]
fn a_damaged_key_keeps_no_other_out_of_the_backup() {
    // A part of a list is damaged. A restore names it, and survives a later write that needs it.
    // The older snapshot outlasts its retention, and a whole one follows once the key is gone.
    let (store, options) = (TestStore::new(), "--backup-retention 1");
    let server = store.start(&new_dir(), options, "ok");
    let items = format!(" {}", "v".repeat(500)).repeat(200);
    run(server.address(), &format!("RPUSH list{items} token=1234{items}; SET sound 1"));
    let dir = stop(server, "TERM");
    let whole = store.objects("rdb").remove(0);
    flip_bit(dir.path(), "token=1234");
    let server = store.start(&dir, options, "ok");
    wait_until("the damage", || backup_info(server.address(), "last_error").contains("postponed"));
    await_state(server.address(), "ok");
    stop(server, "KILL");
    let server = store.start(&dir, options, "ok");
    let address = server.address();
    assert!(backup_info(address, "last_error").contains("lacks the damaged keys"));
    run(address, "RENAME list {list}renamed; SET later 2");
    await_upload(address);
    assert!(whole.exists());
    assert!(store.tool("verify", &[]).1.contains("the key \"list\" in database 0 is damaged"));
    let restored = store.restore("");
    assert_eq!(
        ["sound", "later"].map(|key| call(restored.address(), &format!("GET {key}"))),
        ["1", "2"]
    );
    assert!(restored.wait_for_log("The snapshot lacks a key: on its server, (redacted)"));
    run(address, "DEL {list}renamed");
    wait_until("a whole snapshot", || backup_info(address, "last_error").is_empty());
}

#[test]
fn only_a_final_snapshot_continues_the_backup() {
    // After the crash, the snapshot lacks a write that the backup has.
    let (store, options) = (TestStore::new(), "--pool none --save 3600 1");
    let server = store.start(&new_dir(), options, "ok");
    run(server.address(), "SET key old");
    let server = store.start(&stop(server, "TERM"), options, "ok");
    run(server.address(), "SET key new");
    await_upload(server.address());
    store.start(&stop(server, "KILL"), options, "foreign");
    assert_eq!(call(store.restore("").address(), "GET key"), "new");
}

#[test]
fn a_promoted_replica_does_not_create_the_folder_of_its_primary() {
    // It has never seen the volume. Its backup works once that is mounted.
    let store = TestStore::new();
    let primary = store.start(&new_dir(), "", "ok");
    fs::remove_file(store.url.trim_start_matches("file://")).expect("the link");
    let options = format!("--replicaof 127.0.0.1 {}", primary.port());
    let replica = store.start(&new_dir(), &options, "standby");
    wait_until("the link", || call(replica.address(), "INFO").contains("master_link_status:up"));
    stop(primary, "KILL");
    run(replica.address(), "REPLICAOF NO ONE");
    await_state(replica.address(), "failing");
    store.set_reachable(true);
    await_state(replica.address(), "ok");
}

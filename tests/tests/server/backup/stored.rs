//! A stored backup of format 1, which every later release must restore, and damage to copies of it.
//!
//! It has one timeline. Its first snapshot is empty, and the second is between [`BEFORE`] and
//! [`AFTER`]. Never replace it: for a new format, add a folder.

use std::{fs, path::Path};

use eagle_tests::{cluster::text, raw_client::RawClient, wait::wait_until};

use super::fixture::{
    TestStore, await_upload, call, copy_dir, new_dir, note_digest, run, stop, take_snapshot,
};

const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/fixtures/backup-v1");
const LIBRARY: &str = "#!lua name=lib\nredis.register_function('one', function() return 'one' end)";
const BEFORE: &str = "SET early 1; RPUSH list a b; JSON.SET doc $ {\"n\":1}; HSET hash f 1; \
    HPEXPIREAT hash 9000000000000 FIELDS 1 f; SET renewed 1 PX 60000; SELECT 5; SET other 5";
/// The stream splits the first transaction, because not all replicas know `FT.CREATE`.
const AFTER: &str = "INCR renewed; PERSIST renewed; SELECT 5; INCR other; PUBLISH channel 1; SELECT 0; \
    MULTI; SET first 1; FT.CREATE docs ON JSON SCHEMA $.n AS n NUMERIC; SET second 1; EXEC; \
    MULTI; SET third 1; FLUSHALL; EXEC; SET last 1";

fn stored_copy() -> TestStore {
    let store = TestStore::new();
    copy_dir(Path::new(FOLDER), &store.folder());
    store
}

fn record() -> TestStore {
    let store = TestStore::new();
    let server = store.start(&new_dir(), "", "ok");
    assert_eq!(
        text(&RawClient::connect(server.address()).call(&["FUNCTION", "LOAD", LIBRARY])),
        "lib"
    );
    run(server.address(), BEFORE);
    take_snapshot(server.address());
    run(server.address(), AFTER);
    await_upload(server.address());
    stop(server, "TERM");
    store
}

#[test]
fn a_position_restores_all_before_its_transaction() {
    // From the stored backup, and from a new one with the same writes.
    let new = record();
    if std::env::var_os("EAGLE_BLESS").is_some() && !Path::new(FOLDER).exists() {
        copy_dir(&new.folder(), Path::new(FOLDER));
    }
    for store in [stored_copy(), new] {
        store.lines("verify", &[]);
        assert_eq!(store.position_of("first"), store.position_of("second"));
        assert_eq!(store.position_of("third"), store.position_of("flushall"));
        assert!(store.lines("find", &["other"])[1].ends_with("Z 5 INCR \"other\""));
        assert!(store.tool("find", &["1"]).1.starts_with("No write has"), "a value is no key");
        assert!(store.lines("find", &["last", "--since", "2999-01-01T00:00:00+01:00"]).is_empty());
        let restored = store.restore(&store.position_of("FLUSHALL"));
        for (line, expected) in [
            ("EXISTS early first second", "(3)"),
            ("EXISTS third last", "(0)"),
            ("GET renewed", "2"),
            ("LINDEX list 1", "b"),
            ("HPEXPIRETIME hash FIELDS 1 f", "9000000000000"),
            ("JSON.GET doc", "{\"n\":1}"),
            ("FT.DROPINDEX docs", "OK"),
            ("FCALL one 0", "one"),
            ("INFO keyspace", "db5:keys=1,"),
        ] {
            let reply = call(restored.address(), line);
            assert!(reply.contains(expected), "{line}: {reply}");
        }
    }
}

#[test]
fn damage_is_found_and_affects_only_the_restores_that_need_the_object() {
    // An earlier snapshot stands in for a damaged one, and a later one for a damaged segment.
    let damages: [fn(&Path); 3] = [
        |path| {
            let mut bytes = fs::read(path).unwrap();
            let middle = bytes.len() / 2;
            bytes[middle] ^= 1;
            fs::write(path, bytes).unwrap();
        },
        |path| fs::write(path, "").unwrap(),
        |path| fs::remove_file(path).unwrap(),
    ];
    for (damage, reason) in damages.into_iter().zip(["is damaged", "is damaged", "The backup "]) {
        let store = stored_copy();
        let (early, segments) = (store.position_of("list"), store.objects("segment"));
        damage(&segments[0]);
        assert_eq!(store.tool("verify", &[]).0, 1);
        store.assert_refuses(&["--until", &early], reason);
        store.restore_dir(&[]);
        damage(&segments[segments.len() - 2]);
        store.assert_refuses(&[], reason);

        let store = stored_copy();
        let snapshots = store.objects("rdb");
        damage(&snapshots[1]);
        assert_eq!(call(store.restore("").address(), "GET last"), "1");
        damage(&snapshots[0]);
        assert_eq!(store.tool("verify", &[]).0, 1);
        store.assert_refuses(&[], reason);
    }
}

#[test]
fn what_cannot_be_restored_is_refused() {
    // Times outside the backup, a wrong position, a time without a zone, a used folder, no store.
    let store = stored_copy();
    store.assert_refuses(&["--until", "2001-01-01T00:00:00Z"], "The nearest later time");
    store.assert_refuses(&["--until", "2999-01-01T00:00:00Z"], "The nearest earlier time");
    store.assert_refuses(&["--until", &(store.position_of("last") + "99")], "No transaction");
    let ranges: serde_json::Value =
        serde_json::from_str(&store.tool("list", &["--json"]).1).unwrap();
    let [_, (dir, _)] = ["from", "until"]
        .map(|end| store.restore_dir(&["--until", ranges[0][end].as_str().unwrap()]));
    let dir = dir.path().to_str().unwrap();
    for (args, reason) in
        [(&[dir][..], "not empty"), (&[dir, "--until", "2026-01-31T23:59:59"], "zone")]
    {
        let (code, printed) = store.tool("restore", args);
        assert!(code == 2 && printed.contains(reason), "{printed}");
    }
    assert_eq!(store.tool("verify", &["--max-age", "1"]).0, 1);
    store.lines("verify", &["--max-age", "9999w"]);
    assert!(TestStore::new().tool("list", &[]).1.contains("no backup"));
    store.set_reachable(false);
    assert_eq!(store.tool("list", &[]).0, 2);
    assert_eq!(TestStore::new().tool("verify", &[]).0, 1);
}

#[test]
fn a_store_that_loses_its_snapshot_gets_another() {
    // It is deleted while segments are being uploaded.
    let store = TestStore::new();
    let server = store.start(&new_dir(), "", "ok");
    call(server.address(), "SET early 1");
    store.objects("rdb").iter().try_for_each(fs::remove_file).expect("a snapshot");
    wait_until("a new snapshot is stored", || {
        call(server.address(), "INCR count");
        !store.objects("rdb").is_empty()
    });
    let state = note_digest(server.address());
    await_upload(server.address());
    store.assert_restores(&state);
}

//! The backup of a standalone server to a folder.

use std::{
    fs,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    thread,
};

use eagle_node::backup::format_time;
use eagle_tests::{
    clock::TestClock,
    mount::TmpfsMount,
    process::{ServerProcess, eagledb_path, run_eagledb},
    raw_client::RawClient,
    wait::wait_until,
};

use super::fixture::{
    TestStore, await_state, await_upload, backup_info, backup_number, call, copy_dir, new_dir,
    next_ms, note_digest, run, stop, take_snapshot, write_megabytes,
};

#[test]
fn a_time_under_load_has_the_acknowledged_transactions() {
    // Each restore has those that were acknowledged before its time, none that was sent after it,
    // and no part of one. The transactions span shards.
    let store = TestStore::new();
    let server = store.start(&new_dir(), "", "ok");
    assert!(call(server.address(), "INFO replication").contains("connected_slaves:0"));
    let (acked, is_done) = (AtomicU64::new(0), AtomicBool::new(false));
    let count = || acked.load(Ordering::SeqCst);
    let points = thread::scope(|scope| {
        scope.spawn(|| {
            let mut client = RawClient::connect(server.address());
            while !is_done.load(Ordering::SeqCst) {
                client.run_pipeline(["MULTI", "INCR a", "INCR b", "INCR c", "EXEC"]);
                acked.fetch_add(1, Ordering::SeqCst);
            }
        });
        let points = [20, 60, 100].map(|least| {
            wait_until("transactions", || count() >= least);
            (count(), next_ms(), count() + 1)
        });
        is_done.store(true, Ordering::SeqCst);
        points
    });
    stop(server, "TERM");
    for (fewest, unix_ms, most) in points {
        let restored = store.restore(&format_time(unix_ms));
        let [a, b, c] = ["GET a", "GET b", "GET c"].map(|line| call(restored.address(), line));
        assert!(
            a == b && b == c && (fewest..=most).contains(&a.parse().unwrap()),
            "{a} {b} {c}: {fewest} to {most}"
        );
    }
}

#[test]
fn the_tools_and_the_first_start_count_keys_and_writes() {
    // The backup begins with two keys, and one write follows.
    let store = TestStore::new();
    let server = ServerProcess::start_in(&eagledb_path(), &new_dir(), &["--shards", "2"]);
    run(server.address(), "SET a 1; SET b 2");
    let server = store.start(&stop(server, "TERM"), "", "ok");
    run(server.address(), "SET c 3");
    stop(server, "TERM");
    let verified = store.lines("verify", &[]).concat();
    assert!(verified.ends_with("writes: 1, keys in all snapshots: 2"), "{verified}");
    let (dir, summary) = store.restore_dir(&[]);
    assert!(summary.ends_with("and 1 write"), "{summary}");
    let restored = ServerProcess::start_in(&eagledb_path(), &dir, &["--shards", "2"]);
    assert!(restored.wait_for_log("2 keys in its snapshot, then 1 command "), "{}", restored.log());
}

#[test]
fn a_clean_restart_continues_the_timeline_unless_the_folder_is_an_old_copy() {
    // The first shutdown is during an outage, and a key expires while the server is down. The copy
    // would reuse the numbers of segments that the original has uploaded since, so it needs a
    // transfer.
    let store = TestStore::new();
    let server = store.start(&new_dir(), "", "ok");
    store.set_reachable(false);
    run(server.address(), "SELECT 3; SET a 1");
    await_state(server.address(), "failing");
    let mut points = vec![note_digest(server.address())];
    run(server.address(), "SET brief 5 PX 200");
    let expiry_ms = next_ms() + 200;
    let (dir, copy) = (stop(server, "TERM"), new_dir());
    copy_dir(dir.path(), copy.path());
    store.set_reachable(true);
    wait_until("the expiry", || next_ms() > expiry_ms);
    for (dir, timelines) in [(dir, 1), (copy, 2)] {
        let server = store.start(&dir, "", if timelines == 1 { "ok" } else { "foreign" });
        if timelines == 2 {
            store.transfer_to(server.address());
        }
        run(server.address(), &format!("INCR brief; SET run:{timelines} 1"));
        points.push(note_digest(server.address()));
        stop(server, "TERM");
        assert_eq!(
            (store.lines("list", &[]).len(), store.objects("rdb").len()),
            (timelines, timelines)
        );
    }
    store.lines("verify", &[]);
    points.iter().for_each(|point| store.assert_restores(point));
}

#[test]
fn a_clock_that_is_set_back_begins_a_new_timeline() {
    // The first clock is over an hour ahead. Its timeline would give that time to all later writes.
    let (mut store, clock) = (TestStore::new(), TestClock::new());
    store.variables = clock.variables().map(|(name, value)| (name.into(), value.into())).into();
    let dir = stop(store.start(&new_dir(), "", "ok"), "TERM");
    store.variables.clear();
    let server = store.start(&dir, "", "ok");
    wait_until("a snapshot", || backup_number(server.address(), "snapshot_ms") < next_ms());
    run(server.address(), "SET a 1");
    let point = note_digest(server.address());
    run(server.address(), "SET a 2");
    stop(server, "TERM");
    store.assert_restores(&point);
    assert_eq!(call(store.restore("").address(), "GET a"), "2");
    // The timelines of 0.1.0 have no claims, and so no certain order.
    fs::remove_dir_all(store.folder().join("claims")).unwrap();
    store.assert_refuses(&[], "in the future");
}

#[test]
fn only_a_replica_takes_over_a_used_url() {
    // An empty server starts only on request, and changes nothing in the store. It may once it has
    // replicated.
    let store = TestStore::new();
    let primary = store.start(&new_dir(), "", "ok");
    run(primary.address(), "SET a 1");
    for is_reachable in [false, true] {
        store.set_reachable(is_reachable);
        assert!(store.launch(&new_dir(), "", ServerProcess::start_at).is_none());
    }
    let other = store.start(&new_dir(), "--restore-if-empty no", "foreign");
    run(other.address(), "SET foreign 1");
    assert!(backup_info(other.address(), "last_error").contains("choose a new URL"));
    for line in ["CONFIG SET backup-url /elsewhere", "CONFIG SET backup-retention 1"] {
        assert!(call(other.address(), line).contains("immutable"), "{line}");
    }
    run(other.address(), &format!("REPLICAOF 127.0.0.1 {}", primary.port()));
    wait_until("the sync", || call(other.address(), "INFO").contains("link_status:up"));
    await_state(other.address(), "standby");
    assert_eq!(store.objects("rdb").len(), 1);
    stop(primary, "KILL");
    run(other.address(), "REPLICAOF NO ONE");
    await_state(other.address(), "ok");
    run(other.address(), "INCR a");
    stop(other, "TERM");
    assert_eq!(call(store.restore("").address(), "GET a"), "2");
}

#[test]
fn a_snapshot_that_survives_its_volume_does_not_hide_the_backup() {
    // The backup has a later write.
    let (store, snapshots) = (TestStore::new(), new_dir());
    let options = format!("--snapshot-dir {}", snapshots.path().display());
    let server = store.start(&new_dir(), &options, "ok");
    run(server.address(), "SET a old; SAVE; SET a new");
    stop(server, "TERM");
    assert!(store.launch(&new_dir(), &options, ServerProcess::start_at).is_none());
    let server = store.start(&new_dir(), &(options + " --restore-if-empty yes"), "ok");
    assert_eq!(call(server.address(), "GET a"), "new");
}

#[test]
fn retention_deletes_only_old_objects_with_and_without_a_stream() {
    // Other files stay. With `backup-interval 0` there are no segments, until that is changed.
    let store = TestStore::new();
    fs::write(store.folder().join("notes.rdb"), "mine").unwrap();
    let options = "--backup-interval 0 --backup-snapshot-interval 1 --backup-retention 1";
    let server = store.start(&new_dir(), options, "ok");
    let (address, oldest) = (server.address(), store.objects("rdb").remove(0));
    run(address, "SET a 1");
    await_upload(address);
    wait_until("the deletion of a snapshot", || !oldest.exists());
    assert!(store.objects("segment").is_empty());
    let dir = stop(server, "TERM");
    assert_eq!(call(store.restore("").address(), "GET a"), "1");

    let server = store.start(&dir, options, "ok");
    run(server.address(), "CONFIG SET backup-interval 1");
    wait_until("a segment", || !store.objects("segment").is_empty());
    let oldest = store.objects("segment").remove(0);
    wait_until("the deletion of a segment", || !oldest.exists());
    run(server.address(), "INCR a");
    stop(server, "TERM");
    store.lines("verify", &[]);
    assert_eq!(call(store.restore("").address(), "GET a"), "2");
    assert!(store.folder().join("notes.rdb").exists());
}

#[test]
fn a_failed_snapshot_is_reported_and_repeated() {
    // A file is in the place of `snapshot-dir`. `rdbchecksum no` does not apply to a backup.
    let (store, dir) = (TestStore::new(), new_dir());
    let server = store.start(&dir, "--rdbchecksum no", "ok");
    let blocked = dir.path().join("snapshots");
    fs::remove_dir(&blocked).and_then(|()| fs::write(&blocked, "")).unwrap();
    run(server.address(), "CONFIG SET backup-snapshot-interval 1");
    await_state(server.address(), "failing");
    await_upload(server.address());
    fs::remove_file(blocked).unwrap();
    take_snapshot(server.address());
    await_state(server.address(), "ok");
    stop(server, "TERM");
    store.lines("verify", &[]);
    assert_eq!(store.lines("list", &[]).len(), 1, "the stream had no gap");
}

#[test]
fn an_invalid_url_is_refused_and_not_repeated() {
    // It may have a password.
    let dir = new_dir();
    for url in ["file://key:hunter2@/a", "file:///a?secret=hunter2", "hunter2", "file://hunter2/a"]
    {
        let serve = ["--dir", dir.path().to_str().unwrap(), "--port", "0", "--backup-url", url];
        for (args, expected) in [(&serve[..], 1), (&["backup", "list", url], 2)] {
            let (code, printed) = run_eagledb(args);
            assert!(
                code == expected
                    && printed.contains("s3://BUCKET/PATH")
                    && !printed.contains("hunter2"),
                "{printed}"
            );
        }
    }
}

#[test]
#[ignore = "long: mounts a file system, which needs root"]
fn a_full_spool_ends_the_timeline_and_loses_nothing_that_it_has() {
    // Clients keep writing. The snapshots are on another file system, and may be streamed.
    let disk = TmpfsMount::new(40);
    let (store, dir) = (TestStore::new(), new_dir());
    std::os::unix::fs::symlink(disk.path(), dir.path().join("backup-spool")).unwrap();
    let server = store.start(&dir, "", "ok");
    let address = server.address();
    store.set_reachable(false);
    write_megabytes(address, [1]);
    let spooled = note_digest(address);
    write_megabytes(address, [2; 5]);
    wait_until("a full spool", || backup_info(address, "last_error").contains("spool is full"));
    let bytes = backup_number(address, "spool_bytes");
    write_megabytes(address, [3; 5]);
    let (gap, _) = note_digest(address);
    assert_eq!(backup_number(address, "spool_bytes"), bytes);
    store.set_reachable(true);
    await_state(address, "ok");
    let later = note_digest(address);
    stop(server, "TERM");
    store.assert_restores(&spooled);
    store.assert_refuses(&["--until", &gap], "The nearest later time");
    store.assert_restores(&later);
}

#[test]
#[ignore = "long: mounts a file system, which needs root"]
fn a_snapshot_that_does_not_fit_the_spool_is_streamed() {
    // It takes two parts. The first attempt meets an outage.
    let disk = TmpfsMount::new(8);
    let (store, dir) = (TestStore::new(), new_dir());
    let server = ServerProcess::start_in(&eagledb_path(), &dir, &["--shards", "2"]);
    call(server.address(), "DBSIZE");
    write_megabytes(server.address(), 0..10);
    for folder in ["backup-spool", "temporary"] {
        std::os::unix::fs::symlink(disk.path(), dir.path().join(folder)).unwrap();
    }
    store.set_reachable(false);
    let server = store.start(
        &stop(server, "TERM"),
        "--snapshot-dir temporary --rdbcompression no",
        "failing",
    );
    store.set_reachable(true);
    await_state(server.address(), "ok");
    let point = note_digest(server.address());
    await_upload(server.address());
    store.assert_restores(&point);
    store.lines("verify", &[]);
}

#[test]
fn an_old_copy_uploads_none_of_the_timelines_that_it_began_in_an_outage() {
    // Its first claim shows that it is a copy. The second still has the ID of the original.
    let store = TestStore::new();
    let (dir, copy) = (stop(store.start(&new_dir(), "", "ok"), "KILL"), new_dir());
    copy_dir(dir.path(), copy.path());
    stop(store.start(&dir, "", "ok"), "TERM");
    let snapshots = store.objects("rdb").len();
    let spooled = || {
        let files = fs::read_dir(copy.path().join("backup-spool")).expect("a spool").flatten();
        files.filter(|file| file.path().extension().is_some_and(|it| it == "rdb")).count()
    };
    store.set_reachable(false);
    for count in 1..=2 {
        let server = store.start(&copy, "", "failing");
        wait_until("a snapshot", || spooled() == count);
        stop(server, "KILL");
    }
    store.set_reachable(true);
    let _server = store.start(&copy, "", "foreign");
    wait_until("an empty spool", || spooled() == 0);
    assert_eq!(store.objects("rdb").len(), snapshots);
}

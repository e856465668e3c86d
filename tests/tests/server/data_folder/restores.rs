//! The restores that `random` does not draw, and pools that vanish under a running server.

use std::{fs, sync::Arc};

use eagle_tests::{
    cluster::text,
    ports::free_port,
    process::{ServerProcess, run_eagledb},
    raw_client::{RawClient, encode},
    wait::{TIMEOUT, wait_until},
};
use tempfile::TempDir;

use super::{
    call, check, contains, copy_files, files_in, load_function, new_folder, shell, start, stop,
    table::snapshot, try_start,
};

const PUT_BACK: &str = "cp -p dump.rdb upload; mv upload dump.rdb";

fn run_in(folder: &TempDir, script: &str) {
    shell(folder.path(), script, folder.path());
}

/// A server that was flushed after a snapshot of 1,000 keys.
fn flushed_server() -> (Arc<TempDir>, ServerProcess) {
    let server = start(&new_folder(), &["--enable-debug-command", "yes"]);
    for line in ["DEBUG POPULATE 1000", "SAVE", "FLUSHALL"] {
        assert_eq!(call(&server, line), "OK");
    }
    (server.dir_handle(), server)
}

#[test]
fn a_snapshot_that_is_not_imported_stops_each_start() {
    // In the last two cases, another run has used the folder without a record.
    for case in ["key", "function", "index", "crash", "in place", "damaged", "0.4.0", "full disk"] {
        let ((folder, server), port) = (flushed_server(), free_port().to_string());
        match case {
            "key" => assert_eq!(call(&server, "SET key value"), "OK"),
            "function" => load_function(&server, "one"),
            "index" => assert_eq!(call(&server, "FT.CREATE index SCHEMA name TEXT"), "OK"),
            _ => {}
        }
        if case == "crash" {
            drop(server);
        } else {
            stop(server);
        }
        let other = "printf x >>dump.rdb";
        match case {
            "crash" => run_in(&folder, other),
            "in place" => run_in(&folder, "cp -p dump.rdb upload; cp -p upload dump.rdb"),
            "damaged" => run_in(&folder, "head -c -2000 dump.rdb >upload; mv upload dump.rdb"),
            "0.4.0" => run_in(&folder, &format!("sed -i 's/ {{.*//' eagle.pools; {other}")),
            "full disk" => run_in(&folder, &format!("{other}; echo 1 >eagle.lock")),
            _ => run_in(&folder, PUT_BACK),
        }
        let (dir, path) = (folder.path().to_str().expect("text"), folder.path().join("dump.rdb"));
        let (code, report) = check(folder.path(), &[]);
        assert!(code == 2 && report.contains(path.to_str().expect("text")), "{case}: {report}");
        let (_, report) =
            run_eagledb(&["doctor", "--bind", "127.0.0.1", "--port", &port, "--dir", dir]);
        assert!(report.contains(path.to_str().expect("text")), "{case}: {report}");
        assert!((0..2).all(|_| try_start(&folder, &[]).is_none()), "{case}");
        run_in(&folder, "rm dump.rdb");
        assert_eq!(call(&start(&folder, &[]), "DBSIZE"), if case == "key" { "1" } else { "0" });
    }
}

#[test]
fn a_replica_keeps_a_snapshot_that_was_put_back() {
    // Nor does that file stop a start after the promotion.
    let ((folder, server), port) = (flushed_server(), free_port().to_string());
    assert_eq!(call(&server, &format!("REPLICAOF 127.0.0.1 {port}")), "OK");
    stop(server);
    fs::write(folder.path().join("dump.rdb"), snapshot("backup")).expect("a file");
    let server = start(&folder, &[]);
    assert!(server.wait_for_log("dump.rdb' is not loaded"));
    assert_eq!(call(&server, "REPLICAOF NO ONE"), "OK");
    drop(server);
    let server = start(&folder, &[]);
    assert_eq!([call(&server, "DBSIZE"), call(&server, "SAVE")], ["0", "OK"]);
    assert!(files_in(folder.path(), "-unloaded-") == [snapshot("backup")]);
}

#[test]
fn a_snapshot_that_an_earlier_start_has_seen_counts_when_it_is_put_back() {
    // A later one has replaced it meanwhile.
    let (folder, server) = flushed_server();
    run_in(&folder, "cp dump.rdb backup");
    stop(server);
    let server = start(&folder, &[]);
    assert_eq!(call(&server, "SAVE"), "OK");
    drop(server);
    run_in(&folder, "mv backup dump.rdb");
    assert!(try_start(&folder, &[]).is_none());
}

#[test]
fn no_file_replaces_missing_pools_until_their_record_is_removed() {
    // It may be older than the pools of an unmounted volume.
    for (name, contents) in [
        ("appendonly.aof", encode(&[b"SET", b"source", b"placed"])),
        ("dump.rdb", snapshot("placed")),
    ] {
        let (folder, options) = (new_folder(), ["--appendonly", "yes"]);
        stop(start(&folder, &options));
        fs::write(folder.path().join(name), contents).expect("a file");
        run_in(&folder, "rm shard-*");
        assert!(try_start(&folder, &options).is_none(), "{name}");
        run_in(&folder, "rm eagle.pools");
        assert_eq!(call(&start(&folder, &options), "GET source"), "placed");
    }
}

#[test]
fn a_new_file_beside_the_snapshot_of_deleted_pools_stops_the_start() {
    // Without the record of files, it cannot be told from the server's own.
    for script in ["true", "rm *.known"] {
        let (folder, server) = flushed_server();
        run_in(&folder, "rm shard-*");
        stop(server);
        run_in(&folder, &format!("{script}; rm dump.rdb"));
        fs::write(folder.path().join("dump.rdb"), snapshot("backup")).expect("a file");
        assert!(try_start(&folder, &[]).is_none(), "{script}");
        run_in(&folder, "rm dump.rdb");
        assert_eq!(call(&start(&folder, &[]), "DBSIZE"), "0", "{script}");
    }
}

#[test]
fn an_older_append_only_file_is_not_skipped_for_the_own_snapshot() {
    // A copy keeps the time of its original.
    let (folder, server) = flushed_server();
    stop(server);
    let aof = encode(&[b"SET", b"source", b"placed"]);
    fs::write(folder.path().join("appendonly.aof"), aof).expect("a file");
    run_in(&folder, "touch -d 2020-01-01 appendonly.aof; rm shard-* eagle.pools");
    assert!(try_start(&folder, &[]).is_none());
}

#[test]
fn pools_that_return_after_their_replacement_stop_the_start() {
    // They lack the writes since then. A `load-snapshot` from before is no new file.
    let (folder, options) = (new_folder(), ["--load-snapshot", "seed.rdb"]);
    fs::write(folder.path().join("seed.rdb"), snapshot("seed")).expect("a file");
    let server = start(&folder, &options);
    assert_eq!(call(&server, "SET source later"), "OK");
    run_in(&folder, "mkdir volume; mv shard-* volume; rm eagle.pools");
    stop(server);
    let server = start(&folder, &options);
    assert_eq!(call(&server, "GETDEL source"), "later");
    stop(server);
    run_in(&folder, "rm shard-*; mv volume/* .");
    assert!(try_start(&folder, &options).is_none());
    let server = start(&folder, &[&options[..], &["--accept-damage", "yes"]].concat());
    assert_eq!([call(&server, "GET source"), call(&server, "SAVE")], ["later", "OK"]);
    assert!(!files_in(folder.path(), "-unloaded-").is_empty());
}

#[test]
fn no_snapshot_is_imported_into_pools_that_another_folder_has_filled() {
    // The record says that the pools are empty. The other folder is a new one, or a copy.
    for script in ["true", "cp -a . OTHER"] {
        let (folder, other) = (new_folder(), new_folder());
        let other_path = other.path().display().to_string();
        stop(start(&folder, &[]));
        run_in(&folder, &script.replace("OTHER", &other_path));
        let server = start(&other, &[]);
        assert_eq!(call(&server, "SET source pools"), "OK");
        stop(server);
        run_in(&folder, &format!("cp -a {other_path}/shard-* ."));
        fs::write(folder.path().join("dump.rdb"), snapshot("older")).expect("a file");
        let options = ["--accept-damage", "yes"];
        assert!(try_start(&folder, &options).is_none());
        run_in(&folder, "rm dump.rdb");
        assert_eq!(call(&start(&folder, &options), "GET source"), "pools");
    }
}

#[test]
fn a_snapshot_is_imported_after_a_start_that_has_failed() {
    // That start has touched the pools, which are still empty.
    let (folder, server) = flushed_server();
    stop(server);
    fs::write(folder.path().join("dump.rdb"), snapshot("placed")).expect("a file");
    assert!(try_start(&folder, &["--unixsocket", "/missing/socket"]).is_none());
    assert_eq!(call(&start(&folder, &[]), "GET source"), "placed");
}

#[test]
fn the_own_snapshot_never_stands_in_for_missing_pools() {
    // Neither a stop without them, new attributes nor a lost record make it one that was put there.
    for (is_running, script) in
        [(true, "true"), (false, "chmod 444 dump.rdb"), (false, "rm *.known")]
    {
        let (folder, mut server) = flushed_server();
        assert_eq!(call(&server, "SET key friday"), "OK");
        let hide = || run_in(&folder, "mkdir -p away; mv shard-* away");
        is_running.then(hide);
        RawClient::connect(server.address()).send(&[b"SHUTDOWN", b"NOSAVE"]);
        server.wait(TIMEOUT).expect("it ends");
        (!is_running).then(hide);
        run_in(&folder, script);
        assert!(try_start(&folder, &[]).is_none(), "{script}");
        run_in(&folder, if is_running { "mv away/* ." } else { "mv away/* .; rm dump.rdb" });
        assert_eq!(call(&start(&folder, &[]), "GET key"), "friday", "{script}");
    }
}

#[test]
fn load_snapshot_may_stay_in_a_configuration() {
    // The server's own snapshots replace one of the files. Other contents stop the start.
    for name in ["dump.rdb", "other.rdb"] {
        let (folder, options) = (new_folder(), ["--load-snapshot", name]);
        fs::write(folder.path().join(name), snapshot("first")).expect("a file");
        for count in ["1", "2", "3"] {
            let server = start(&folder, &options);
            assert_eq!([call(&server, "INCR starts"), call(&server, "SAVE")], [count, "OK"]);
        }
        fs::write(folder.path().join(name), snapshot("second")).expect("a file");
        assert!(try_start(&folder, &options).is_none());
    }
}

#[test]
fn cp_onto_the_snapshot_in_dir_leaves_the_newest_snapshot() {
    // It overwrites the file in place.
    let (folder, _server) = flushed_server();
    run_in(&folder, "cp snapshots/dump.rdb own; echo x >dump.rdb; cmp own snapshots/dump.rdb");
}

#[test]
fn the_marker_of_another_run_drops_no_index() {
    // An older release leaves it in place, and so does an archive that is unpacked.
    let folder = new_folder();
    let server = start(&folder, &[]);
    assert_eq!(call(&server, "FT.CREATE index SCHEMA name TEXT"), "OK");
    let indexes = call(&server, "FT._LIST");
    drop(server);
    for marker in ["", "12345"] {
        fs::write(folder.path().join("eagle.flushing"), marker).expect("a file");
        assert_eq!(call(&start(&folder, &[]), "FT._LIST"), indexes);
    }
}

#[test]
fn an_imported_snapshot_reaches_the_replicas() {
    // They must not resume where the stop has left them.
    let (folder, server) = flushed_server();
    let replica = start(&new_folder(), &["--replicaof", "127.0.0.1", &server.port().to_string()]);
    wait_until("the link is up", || call(&replica, "INFO replication").contains("status:up"));
    stop(server);
    fs::write(folder.path().join("dump.rdb"), snapshot("backup")).expect("a file");
    let server = start(&folder, &[]);
    call(&replica, &format!("REPLICAOF 127.0.0.1 {}", server.port()));
    wait_until("the replica has the key", || call(&replica, "EXISTS source") == "1");
}

#[test]
fn an_archive_without_checkpoints_restores_over_a_later_state() {
    // Releases up to 0.3 have no file of that name until their first checkpoint.
    let (folder, archive) = (new_folder(), new_folder());
    assert_eq!(call(&start(&folder, &[]), "SET key old"), "OK");
    let has_birth_times = fs::metadata(folder.path()).is_ok_and(|it| it.created().is_ok());
    let files = if has_birth_times { "*.pool eagle.pools" } else { "shard-* eagle.pools" };
    copy_files(folder.path(), files, archive.path());
    shell(folder.path(), r#"find . -name '*.stage' -exec cp {} "$0" ';'"#, archive.path());
    let server = start(&folder, &[]);
    assert_eq!(call(&server, "SET key new"), "OK");
    stop(server);
    // The clock of the file system advances in steps.
    shell(folder.path(), r#"sleep 0.02; tar -cC "$0" . | tar -x"#, archive.path());
    assert_eq!(call(&start(&folder, &[]), "GET key"), "old");
}

#[test]
fn deleted_pools_are_saved_although_a_write_could_not_commit() {
    // The failed write leaves keys that no reply may expose.
    let folder = new_folder();
    let mut server = start(&folder, &["--enable-debug-command", "yes"]);
    assert_eq!(call(&server, "MSET a 1 b 1 c 1 d 1"), "OK");
    assert_eq!(call(&server, "DEBUG STORAGE FAIL-WRITE 5"), "OK");
    let mut client = RawClient::connect(server.address());
    client.call(&["CLIENT", "DURABILITY", "always"]);
    client.send(&[b"SET", b"a", &vec![b'v'; 5 << 20]]);
    assert!(server.wait_for_log("pool failed"));
    run_in(&folder, "rm shard-*");
    server.signal("TERM");
    assert!(server.wait(TIMEOUT).is_some(), "{}", server.log());
    assert_eq!(call(&start(&folder, &[]), "DBSIZE"), "4");
}

#[test]
fn writes_are_refused_while_a_pool_is_unlinked() {
    // Reads work, and writes resume when it is back. SHUTDOWN saves even without the folder.
    let (folder, mut server) = flushed_server();
    assert_eq!(call(&server, "MSET a 1 b 1 c 1 d 1"), "OK");
    run_in(&folder, "mv shard-01.pool away");
    let is_refused = |line: &str| call(&server, line).starts_with("MISCONF A pool was deleted");
    wait_until("writes fail", || {
        ["a", "b", "c", "d"].iter().all(|key| is_refused(&format!("SET {key} 1")))
    });
    for line in [
        "MSET a 2 b 2 c 2 d 2",
        "DEL a b c d",
        "RENAME a c",
        "FLUSHALL",
        "EVAL redis.call('DEL','a') 0",
        "EVAL redis.call('DEL','a') 1 a",
        "EVAL redis.call('DEL','c') 1 c",
    ] {
        assert!(is_refused(line), "{line}");
    }
    let mut client = RawClient::connect(server.address());
    for command in [&["DEL", "a"][..], &["DEL", "c"], &["DEL", "a", "b", "c", "d"]] {
        assert_eq!(text(&client.call(&["MULTI"])), "OK");
        client.call(command);
        client.call(&["EXEC"]);
    }
    assert_eq!([call(&server, "EXISTS a b c d"), call(&server, "GET a")], ["4", "1"]);
    run_in(&folder, "mv away shard-01.pool");
    wait_until("writes resume", || call(&server, "SET a 3") == "OK");
    fs::remove_dir_all(folder.path()).expect("a folder");
    client.send(&[b"SHUTDOWN"]);
    assert!(server.wait(TIMEOUT).expect("it ends").success());
    assert_eq!(call(&start(&folder, &[]), "GET a"), "3");
}

#[test]
fn a_replica_with_an_unlinked_pool_follows_its_primary() {
    // A refused write would start a full sync that cannot end.
    let (server, folder) = (start(&new_folder(), &[]), new_folder());
    let replica = start(&folder, &["--replicaof", "127.0.0.1", &server.port().to_string()]);
    wait_until("the link is up", || call(&replica, "INFO replication").contains("status:up"));
    run_in(&folder, "mv shard-01.pool away");
    assert!(replica.wait_for_log("was deleted, moved or replaced"));
    assert_eq!(call(&server, "MSET a 1 b 1 c 1 d 1"), "OK");
    wait_until("the replica has the keys", || call(&replica, "EXISTS a b c d") == "4");
}

#[test]
fn a_restore_under_a_running_server_loses_neither_state() {
    // The stop must not write its checkpoints beside the restored pools.
    let (folder, archive) = (new_folder(), new_folder());
    let server = start(&folder, &[]);
    assert_eq!(call(&server, "SET key monday"), "OK");
    stop(server);
    copy_files(folder.path(), "shard-* eagle.*", archive.path());
    let server = start(&folder, &[]);
    assert_eq!(call(&server, "SET key friday"), "OK");
    shell(folder.path(), r#"tar -cC "$0" . | tar -x"#, archive.path());
    stop(server);
    let server = start(&folder, &[]);
    assert_eq!([call(&server, "GET key"), call(&server, "SAVE")], ["monday", "OK"]);
    assert!(contains(&files_in(&folder.path().join("snapshots"), "-unloaded-").concat(), "friday"));
}

#[test]
fn save_works_without_the_folder() {
    // The log advises it.
    let (folder, server) = flushed_server();
    fs::remove_dir_all(folder.path()).expect("a folder");
    wait_until("SAVE works", || call(&server, "SAVE") == "OK");
    assert!(fs::metadata(folder.path().join("dump.rdb")).is_ok());
}

#[test]
fn a_snapshot_that_replaces_the_pools_of_a_running_server_is_loaded() {
    // The server's own old snapshot does not count, even without its record.
    for (script, keys) in [
        ("cp dump.rdb .upload; rm -r ./*; mv .upload dump.rdb", "1000"),
        ("rm -r shard-* eagle.*", "1"),
    ] {
        let (folder, server) = flushed_server();
        assert_eq!(call(&server, "SET key friday"), "OK");
        run_in(&folder, script);
        stop(server);
        assert_eq!(call(&start(&folder, &[]), "DBSIZE"), keys);
        assert!(contains(&files_in(&folder.path().join("snapshots"), ".rdb").concat(), "friday"));
    }
}

#[test]
fn a_renamed_folder_keeps_its_data() {
    // The stop must not leave a second copy under the old name.
    let ((folder, server), moved) = (flushed_server(), new_folder());
    fs::rename(folder.path(), moved.path()).expect("a folder");
    assert_eq!(call(&server, "SET a 1"), "OK");
    stop(server);
    assert!(fs::metadata(folder.path()).is_err());
    assert_eq!(call(&start(&moved, &[]), "GET a"), "1");
}

#[test]
fn an_interrupted_import_of_a_placed_snapshot_takes_no_other_file() {
    // The server's own snapshot is newer, and has the flushed keys.
    for (script, keys) in [("touch -d 2020-01-01 old; mv old dump.rdb", "1"), ("rm dump.rdb", "0")]
    {
        let (folder, server) = flushed_server();
        stop(server);
        fs::write(folder.path().join("old"), snapshot("backup")).expect("a file");
        run_in(&folder, &format!("{script}; printf ./dump.rdb >eagle.importing"));
        assert_eq!(call(&start(&folder, &["--appendonly", "no"]), "DBSIZE"), keys);
    }
}

#[test]
fn a_snapshot_under_another_name_does_not_make_the_old_one_placed() {
    // Otherwise the start after the deletion would import the old one.
    let folder = new_folder();
    let server = start(&folder, &["--enable-protected-configs", "yes"]);
    for name in ["other.rdb", "dump.rdb"] {
        assert_eq!(call(&server, "SAVE"), "OK");
        assert_eq!(call(&server, &format!("CONFIG SET dbfilename {name}")), "OK");
    }
    assert_eq!(call(&server, "SET key friday"), "OK");
    run_in(&folder, "rm shard-*");
    stop(server);
    assert_eq!(call(&start(&folder, &[]), "GET key"), "friday");
}

#[test]
fn a_resharding_keeps_the_pools_in_a_folder_with_two_paths() {
    // The new pools must not be taken for the old ones, whose paths are canonical.
    for dirs in [".", "link"] {
        let folder = new_folder();
        run_in(&folder, "mkdir pools; ln -s pools link");
        for (shards, count) in [("2", "1"), ("1", "2"), ("3", "3")] {
            let server = start(&folder, &["--pool-dirs", dirs, "--shards", shards]);
            assert_eq!(call(&server, "INCR starts"), count, "{dirs}");
        }
    }
}

#[test]
fn the_data_of_deleted_pools_is_found_in_another_directory() {
    // The stop saves it there.
    let (folder, other) = (new_folder(), new_folder());
    let server = start(&folder, &["--enable-protected-configs", "yes"]);
    let set_dir = format!("CONFIG SET dir {}", other.path().display());
    assert_eq!([call(&server, "SET key friday"), call(&server, &set_dir)], ["OK"; 2]);
    run_in(&folder, "rm shard-*");
    stop(server);
    assert_eq!(call(&start(&folder, &[]), "GET key"), "friday");
}

#[test]
fn a_copy_does_not_finish_the_resharding_of_its_original() {
    // It would remove its own marker, and then its new pools.
    let (folder, copy, options) = (new_folder(), new_folder(), ["--pool-dirs", "a b"]);
    run_in(&folder, "mkdir a b");
    stop(start(&folder, &options));
    run_in(&folder, r#"printf '+%s\n' "$0"/*/shard-00.pool "$0"/*/shard-01.pool >eagle.dealt"#);
    copy_files(folder.path(), "a b eagle.*", copy.path());
    assert!(try_start(&copy, &options).is_none());
    assert_eq!(files_in(copy.path(), "eagle.dealt").len(), 1);
}

#[test]
fn a_start_finishes_a_resharding_into_another_folder() {
    // The new pool has its final name, and the old one is not removed yet.
    let folder = new_folder();
    let server = start(&folder, &["--shards", "1"]);
    assert_eq!(call(&server, "SET key friday"), "OK");
    stop(server);
    run_in(&folder, "mkdir a; cp shard-00.pool a");
    run_in(&folder, r#"printf '%s\n' "-$0/shard-00.pool" "+$0/a/shard-00.pool" >eagle.dealt"#);
    let server = start(&folder, &["--shards", "1", "--pool-dirs", "a"]);
    assert_eq!(call(&server, "GET key"), "friday");
}

#[test]
fn config_set_dir_may_name_a_renamed_folder() {
    // If the pools counted as unlinked, writes would fail, and the stop would take a snapshot.
    let (folder, moved) = (new_folder(), new_folder());
    let server = start(&folder, &["--enable-protected-configs", "yes"]);
    fs::rename(folder.path(), moved.path()).expect("a folder");
    assert_eq!(call(&server, &format!("CONFIG SET dir {}", moved.path().display())), "OK");
    assert_eq!(call(&server, "SET a 1"), "OK");
    stop(server);
    assert!(fs::metadata(moved.path().join("dump.rdb")).is_err());
    assert_eq!(call(&start(&moved, &[]), "GET a"), "1");
}

#[test]
fn a_forced_shutdown_right_after_a_deletion_attempts_a_snapshot() {
    // It also stops if that fails, here because a file has the name of `snapshot-dir`.
    for (script, keys) in [("rm shard-*", "1"), ("rm -rf shard-* snapshots; touch snapshots", "0")]
    {
        let folder = new_folder();
        let mut server = start(&folder, &[]);
        assert_eq!(call(&server, "SET key friday"), "OK");
        run_in(&folder, script);
        let mut client = RawClient::connect(server.address());
        client.send(&[b"SHUTDOWN", b"FORCE"]);
        assert!(server.wait(TIMEOUT).expect("it ends").success());
        assert_eq!(server.log().contains("The shutdown is forced"), keys == "0");
        if keys == "0" {
            assert!(try_start(&folder, &[]).is_none());
            run_in(&folder, "rm snapshots eagle.pools");
        }
        assert_eq!(call(&start(&folder, &[]), "DBSIZE"), keys);
    }
}

#[test]
fn an_import_into_new_pools_has_only_the_definitions_of_its_snapshot() {
    // The later ones are kept in files that no start loads.
    for script in ["rm shard-* eagle.pools", "rm *.pool eagle.pools"] {
        let folder = new_folder();
        let server = start(&folder, &[]);
        let define = |name: &str| {
            load_function(&server, name);
            assert_eq!(call(&server, &format!("FT.CREATE {name} SCHEMA name TEXT")), "OK");
        };
        let list =
            |server: &ServerProcess| ["FUNCTION LIST", "FT._LIST"].map(|it| call(server, it));
        define("monday");
        let saved = list(&server);
        assert_eq!(call(&server, "SAVE"), "OK");
        define("friday");
        stop(server);
        run_in(&folder, &format!("{script}; {PUT_BACK}"));
        assert_eq!(list(&start(&folder, &[])), saved);
        assert_eq!(files_in(folder.path(), "eagle-").len(), 2);
    }
}

#[test]
fn a_copy_of_the_last_stop_over_its_folder_imports_nothing() {
    // The snapshot has the flushed keys. The clock of the file system advances in steps.
    let ((folder, server), archive) = (flushed_server(), new_folder());
    stop(server);
    shell(folder.path(), r#"cp -a . "$0"; sleep 0.02; cp -a "$0"/. ."#, archive.path());
    assert_eq!(call(&start(&folder, &[]), "DBSIZE"), "0");
}

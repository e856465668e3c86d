//! Tests the backups that operators make with files: `dump.rdb`, downloads, and copies of the data
//! folder. None may silently be old, mixed, ignored or overwritten.

mod newer_servers;
mod other_servers;
mod random;
mod restores;
mod table;

use std::{
    fs,
    io::{BufRead as _, BufReader, Read as _},
    path::Path,
    process::Command,
    sync::Arc,
    time::Duration,
};

use eagle_pmem::{PoolFile, SUPERBLOCK_BYTES, Superblock};
use eagle_resp::RespValue;
use eagle_tests::{
    clock::TestClock,
    cluster::text,
    mount::limited_file_system,
    ports::free_port,
    process::{ServerProcess, eagledb_path, run_eagledb},
    raw_client::RawClient,
    wait::{TIMEOUT, wait_until},
};
use tempfile::TempDir;

fn new_folder() -> Arc<TempDir> {
    Arc::new(TempDir::new().expect("a folder"))
}

fn try_start(folder: &Arc<TempDir>, options: &[&str]) -> Option<ServerProcess> {
    let options = [&["--shards", "2"], options].concat();
    ServerProcess::start_at(&eagledb_path(), folder, free_port(), &[], &options)
}

fn start(folder: &Arc<TempDir>, options: &[&str]) -> ServerProcess {
    try_start(folder, options).expect("it starts")
}

fn stop(mut server: ServerProcess) {
    server.signal("TERM");
    assert!(server.wait(TIMEOUT).expect("it ends").success());
}

fn call(server: &ServerProcess, line: &str) -> String {
    match RawClient::connect(server.address()).call(&line.split(' ').collect::<Vec<_>>()) {
        RespValue::Integer(number) => number.to_string(),
        reply => text(&reply),
    }
}

fn check(dir: &Path, options: &[&str]) -> (i32, String) {
    run_eagledb(&[&["check", "--dir", dir.to_str().expect("text")], options].concat())
}

fn copy_files(from: &Path, patterns: &str, to: &Path) {
    shell(from, &format!("cp --archive --sparse=always {patterns} \"$0\""), to);
}

/// Runs a script in a folder, with another path as `$0`.
fn shell(dir: &Path, script: &str, other: &Path) {
    let status = Command::new("sh").args(["-ec", script]).arg(other).current_dir(dir).status();
    assert!(status.expect("sh runs").success(), "{script}");
}

fn load_function(server: &ServerProcess, name: &str) {
    let code = format!("#!lua name={name}\nredis.register_function('{name}', function() end)");
    assert_eq!(
        text(&RawClient::connect(server.address()).call(&["FUNCTION", "LOAD", &code])),
        name
    );
}

/// The contents of the files whose names contain this text.
fn files_in(dir: &Path, name: &str) -> Vec<Vec<u8>> {
    let files = fs::read_dir(dir).expect("a folder").flatten();
    let files = files.filter(|file| file.file_name().to_string_lossy().contains(name));
    files.map(|file| fs::read(file.path()).expect("a file")).collect()
}

/// Cuts a pool off after its superblocks and its first extent.
fn truncate(pool: &Path) {
    let extent_bytes = PoolFile::open(pool).expect("a pool").superblock().extent_bytes;
    let file = fs::File::options().write(true).open(pool).expect("a pool");
    file.set_len((2 * SUPERBLOCK_BYTES + extent_bytes) as u64).expect("a shorter file");
}

fn contains(bytes: &[u8], text: &str) -> bool {
    bytes.windows(text.len()).any(|window| window == text.as_bytes())
}

#[test]
fn the_snapshot_in_dir_is_always_the_newest() {
    // It replaces the imported file, with `snapshot-dir` in `dir`, equal to it, and on another file
    // system. A backup that is put there while the server runs is kept.
    let elsewhere = TempDir::new_in("/dev/shm").expect("a folder");
    for snapshot_dir in ["snapshots", ".", elsewhere.path().to_str().expect("text")] {
        let folder = new_folder();
        let (dir, path) = (folder.path(), folder.path().join("dump.rdb"));
        fs::write(&path, table::snapshot("imported")).expect("a file");
        let server = start(&folder, &["--snapshot-dir", snapshot_dir]);
        for day in ["monday", "friday"] {
            call(&server, &format!("SET source {day}"));
            assert_eq!(call(&server, "SAVE"), "OK");
            for path in [&path, &dir.join(snapshot_dir).join("dump.rdb")] {
                assert!(contains(&fs::read(path).expect("a snapshot"), day), "{snapshot_dir}");
            }
        }
        fs::write(&path, table::snapshot("backup")).expect("a file");
        assert_eq!(call(&server, "SAVE"), "OK");
        assert_eq!(files_in(dir, "-unloaded-"), [table::snapshot("backup")], "{snapshot_dir}");
        assert_eq!(files_in(dir, "-imported-"), [table::snapshot("imported")], "{snapshot_dir}");
        assert!(contains(&fs::read(&path).expect("a snapshot"), "friday"), "{snapshot_dir}");
    }
}

#[test]
fn the_snapshot_of_lost_pools_is_kept_if_it_is_not_loaded() {
    // The server wrote it itself, but now starts as a replica whose primary is away.
    let (original, folder) = (new_folder(), new_folder());
    let server = start(&original, &[]);
    assert_eq!([call(&server, "SET key precious"), call(&server, "SAVE")], ["OK"; 2]);
    copy_files(original.path(), "dump.rdb *.known", folder.path());
    let replica = start(&folder, &["--replicaof", "127.0.0.1", &free_port().to_string()]);
    assert_eq!(call(&replica, "SAVE"), "OK");
    assert!(contains(&files_in(folder.path(), "-unloaded-").concat(), "precious"));
}

#[test]
fn restored_pools_neither_erase_data_nor_are_erased() {
    // Older pools are put beside a newer snapshot, and then into the folder of a failed import.
    let [folder, backup, failed] = [new_folder(), new_folder(), new_folder()];
    stop(start(&folder, &[]));
    copy_files(folder.path(), "shard-*", backup.path());
    let server = start(&folder, &[]);
    assert_eq!([call(&server, "SET key friday"), call(&server, "SAVE")], ["OK"; 2]);
    stop(server);
    copy_files(backup.path(), "shard-*", folder.path());
    assert!(try_start(&folder, &[]).is_none());
    let server = start(&folder, &["--accept-damage", "yes"]);
    assert!(server.wait_for_log("dump.rdb' is not loaded"));
    assert_eq!(call(&server, "SAVE"), "OK");
    assert!(contains(&files_in(folder.path(), "-unloaded-").concat(), "friday"));
    stop(server);

    fs::write(failed.path().join("dump.rdb"), "damaged").expect("a file");
    assert!(try_start(&failed, &[]).is_none());
    copy_files(folder.path(), "*", failed.path());
    let (code, report) = check(failed.path(), &[]);
    assert!(code == 2 && report.contains("not those of its unfinished import"), "{report}");
    assert!(try_start(&failed, &[]).is_none());
}

#[test]
fn servers_without_pools_can_share_a_folder() {
    // Each has its own `snapshot-dir`, loads its own data, and leaves no extra files.
    let folder = new_folder();
    for (name, count) in [("one", "1"), ("two", "1"), ("one", "2"), ("two", "2")] {
        let server = start(&folder, &["--pool", "none", "--snapshot-dir", name]);
        assert_eq!([call(&server, "INCR starts"), call(&server, "SAVE")], [count, "OK"]);
        assert_eq!(files_in(&folder.path().join(name), "").len(), 1);
    }
}

#[test]
fn older_pools_are_refused_after_a_crash_and_take_no_newer_stage() {
    // The newest writes are in the stages, which belong to the pools that come back.
    let [folder, older, away] = [new_folder(), new_folder(), new_folder()];
    let server = start(&folder, &[]);
    assert_eq!(call(&server, "SET old 1"), "OK");
    stop(server);
    copy_files(folder.path(), "*.pool", older.path());
    for (options, keys) in [(&[][..], "4"), (&["--accept-damage", "yes"], "1")] {
        let server = start(&folder, &["--sync", "no"]);
        assert_eq!(call(&server, "MSET a 1 b 2 c 3"), "OK");
        drop(server);
        shell(folder.path(), r#"mv *.pool "$0""#, away.path());
        copy_files(older.path(), "*.pool", folder.path());
        assert!(try_start(&folder, &[]).is_none());
        if options.is_empty() {
            shell(away.path(), r#"mv *.pool "$0""#, folder.path());
        }
        assert_eq!(call(&start(&folder, options), "DBSIZE"), keys);
    }
    assert_eq!(files_in(folder.path(), "-unloaded-").len(), 2);
    // The pools that were replaced lack the writes since then.
    stop(start(&folder, &[]));
    shell(away.path(), r#"mv *.pool "$0""#, folder.path());
    assert!(try_start(&folder, &[]).is_none());
}

#[test]
fn the_pools_that_a_replica_has_replaced_by_older_ones_are_refused() {
    // They lack what it has written since, also as a primary.
    let [folder, older, away] = [new_folder(), new_folder(), new_folder()];
    stop(start(&folder, &[]));
    copy_files(folder.path(), "*.pool", older.path());
    (0..2).for_each(|_| stop(start(&folder, &[])));
    copy_files(folder.path(), "*.pool", away.path());
    copy_files(older.path(), "*.pool", folder.path());
    let replica = start(&folder, &["--replicaof", "127.0.0.1 1"]);
    assert_eq!(call(&replica, "REPLICAOF NO ONE"), "OK");
    stop(replica);
    copy_files(away.path(), "*.pool", folder.path());
    assert!(try_start(&folder, &[]).is_none());
}

#[test]
fn a_start_gives_both_superblocks_of_each_pool_its_version() {
    // So a bad bit in one loses nothing after a crash, and any single older pool is refused.
    let [folder, older] = [new_folder(), new_folder()];
    stop(start(&folder, &[]));
    copy_files(folder.path(), "shard-01.pool", older.path());
    let server = start(&folder, &["--sync", "no"]);
    assert_eq!(call(&server, "MSET a 1 b 2 c 3 d 4"), "OK");
    drop(server);
    for at in [20, SUPERBLOCK_BYTES + 20] {
        let copy = new_folder();
        copy_files(folder.path(), "shard-* eagle.*", copy.path());
        let path = copy.path().join("shard-01.pool");
        let mut bytes = fs::read(&path).expect("a pool");
        bytes[at] ^= 4;
        fs::write(path, bytes).expect("a pool");
        assert_eq!(call(&start(&copy, &[]), "DBSIZE"), "4");
    }
    copy_files(older.path(), "shard-01.pool", folder.path());
    assert!(try_start(&folder, &[]).is_none());
}

#[test]
fn a_server_without_persistence_leaves_its_folder_empty() {
    // The folder has only the log that the test keeps there.
    let folder = new_folder();
    for _ in 0..2 {
        let server = start(&folder, &["--pool", "auto", "--save", "", "--appendonly", "no"]);
        assert_eq!(call(&server, "INCR starts"), "1");
        stop(server);
        assert_eq!(files_in(folder.path(), "").len(), 1);
    }
}

#[test]
fn a_download_has_all_writes_before_its_request() {
    // An earlier download is stalled, so its snapshot is still at hand.
    let server = ServerProcess::eagledb(&["--pool", "none", "--rdbcompression", "no"]);
    call(&server, &format!("SET large {}", "x".repeat(16 << 20)));
    let request = || {
        let mut client = RawClient::connect(server.address());
        client.call(&["REPLCONF", "rdb-only", "1"]);
        client.send(&[b"SYNC"]);
        let mut reader = BufReader::new(client.stream().try_clone().expect("a socket"));
        let mut lines = reader.by_ref().lines().map(|line| line.expect("a line"));
        let len = lines.find_map(|line| line.strip_prefix('$')?.parse().ok()).expect("a length");
        reader.take(len)
    };
    let _stalled = request();
    assert_eq!(call(&server, "SET order:last paid"), "OK");
    let mut file = Vec::new();
    request().read_to_end(&mut file).expect("a snapshot");
    assert!(String::from_utf8_lossy(&file).contains("order:last"));
}

fn open_pool(dir: &Path, shard: u16) -> PoolFile {
    PoolFile::open(&dir.join(format!("shard-{shard:02}.pool"))).expect("a pool")
}

#[test]
fn pools_from_two_copies_of_a_running_server_are_refused() {
    // The folder that kill -9 leaves is accepted. After `accept-damage`, so is the mixed one.
    let (clock, earlier) = (TestClock::new(), new_folder());
    let server = ServerProcess::eagledb_with(&clock.variables(), &["--sync", "no"]);
    let folder = server.dir_handle();
    copy_files(folder.path(), "shard-01.pool", earlier.path());
    wait_until("the pools advance", || {
        clock.advance_monotonic(Duration::from_secs(60));
        open_pool(folder.path(), 0).superblock().set_version >= 3
    });
    drop(server);
    assert_eq!(check(folder.path(), &[]).0, 0);
    copy_files(folder.path(), "shard-00.pool", earlier.path());
    let (code, report) = check(earlier.path(), &[]);
    assert!(code == 2 && report.contains("shard-01.pool' is an older copy"), "{report}");
    assert!(try_start(&earlier, &[]).is_none());
    assert!(start(&earlier, &["--accept-damage", "yes"]).wait_for_log("is an older copy"));
    assert_eq!(call(&start(&earlier, &[]), "PING"), "PONG");
}

#[test]
fn a_crash_between_the_superblocks_of_two_pools_is_harmless() {
    // One pool is a step ahead, again and again.
    let folder = new_folder();
    stop(start(&folder, &[]));
    for shard in [0, 0, 1] {
        let mut pool = open_pool(folder.path(), shard);
        let set_version = pool.superblock().set_version + 1;
        pool.write_superblock(&Superblock { set_version, ..*pool.superblock() }).expect("a write");
        assert_eq!(check(folder.path(), &[]).0, 0);
        stop(start(&folder, &[]));
    }
}

#[test]
fn a_start_raises_a_set_version_that_is_ahead_of_the_record() {
    // So it is after a crash of a server that has run for ten minutes.
    let [folder, older] = [new_folder(), new_folder()];
    stop(start(&folder, &[]));
    for shard in [0, 1, 0, 1] {
        let mut pool = open_pool(folder.path(), shard);
        let set_version = pool.superblock().set_version + 1;
        pool.write_superblock(&Superblock { set_version, ..*pool.superblock() }).expect("a write");
    }
    copy_files(folder.path(), "*.pool", older.path());
    let server = start(&folder, &[]);
    assert!(server.wait_for_log("Ready to accept"));
    drop(server);
    copy_files(older.path(), "*.pool", folder.path());
    assert!(try_start(&folder, &[]).is_none());
}

#[test]
fn a_pool_that_lacks_data_of_its_checkpoint_fails_the_check() {
    // The pool has no record of its length, and looks sound by itself.
    let (folder, options) = (new_folder(), ["--shards", "1", "--enable-debug-command", "yes"]);
    let server = start(&folder, &options);
    assert_eq!(call(&server, "DEBUG POPULATE 3000 key 1000"), "OK");
    stop(server);
    let mut pool = open_pool(folder.path(), 0);
    pool.write_superblock(&Superblock { file_bytes_min: 0, ..*pool.superblock() })
        .expect("a write");
    truncate(pool.path());
    assert_eq!(check(folder.path(), &[]).0, 1);
    assert!(try_start(&folder, &options).is_none());
}

#[test]
fn a_copy_with_an_interrupted_step_leaves_its_original_alone() {
    // The markers of a first start and of resharding have the paths of the original's pools.
    let original = new_folder();
    let server = start(&original, &[]);
    assert_eq!(call(&server, "MSET a 1 b 2 c 3"), "OK");
    stop(server);
    let pool = |shard: u16| format!("{}/shard-0{shard}.pool", original.path().display());

    let copy = new_folder();
    copy_files(original.path(), "shard-00.pool", copy.path());
    fs::write(copy.path().join("eagle.creating"), format!("{}\0{}\0", pool(0), pool(1)))
        .expect("a marker");
    assert_eq!(call(&start(&copy, &[]), "DBSIZE"), "0");

    let copy = new_folder();
    let dir = copy.path();
    copy_files(original.path(), "*.pool", dir);
    stop(start(&copy, &["--shards", "1"]));
    fs::rename(dir.join("shard-00.pool"), dir.join("shard-00.dealt")).expect("a new pool");
    copy_files(original.path(), "*.pool *.checkpoint", dir);
    fs::write(dir.join("eagle.dealt"), format!("-{0}\n-{1}\n+{0}\n", pool(0), pool(1)))
        .expect("a marker");
    let (code, report) = check(dir, &[]);
    assert!(code == 0 && report.contains("keys: 3"), "{report}");
    assert_eq!(call(&start(&copy, &["--shards", "1"]), "DBSIZE"), "3");
    assert_eq!(call(&start(&original, &[]), "DBSIZE"), "3");
}

#[test]
fn check_reads_all_files_that_a_start_needs() {
    // The pools are in two folders. Each other file is damaged in turn.
    let (folder, other) = (new_folder(), new_folder());
    let (dirs, bus_port) = (format!(". {}", other.path().display()), free_port().to_string());
    let options = ["--pool-dirs", &dirs, "--cluster-enabled", "yes", "--cluster-port", &bus_port];
    stop(start(&folder, &options));
    assert_eq!([&options[..2], &[]].map(|options| check(folder.path(), options).0), [0, 2]);
    for name in ["eagle.search", "eagle.role", "nodes.conf"] {
        fs::write(folder.path().join(name), "damaged").expect("a file");
        let (code, report) = check(folder.path(), &options[..2]);
        assert!(code == 2 && report.contains(name), "{report}");
        assert!(try_start(&folder, &options).is_none(), "{name}");
        fs::remove_file(folder.path().join(name)).expect("the file");
    }
}

#[test]
fn a_failed_start_without_the_pools_never_costs_their_data() {
    // That start lacks `pool-dirs`, and cannot create files of a pool's size. Without a snapshot it
    // leaves the marker of new pools, and with one also that of an import.
    for has_snapshot in [false, true] {
        let (folder, pools) = (new_folder(), new_folder());
        let options = ["--pool-dirs", pools.path().to_str().expect("text")];
        let server = start(&folder, &options);
        assert!(!has_snapshot || call(&server, "SAVE") == "OK");
        assert_eq!(call(&server, "MSET a 1 b 2 c 3"), "OK");
        stop(server);
        fs::remove_file(folder.path().join("eagle.pools")).expect("a record");
        let script = "ulimit -f 8; exec \"$0\" --bind 127.0.0.1 --admin-port 0 --port $1 --dir .";
        let mut failing = Command::new("sh");
        failing.args(["-c", script]).arg(eagledb_path()).arg(free_port().to_string());
        assert!(!failing.current_dir(folder.path()).output().expect("sh runs").status.success());
        assert!(folder.path().join("eagle.creating").exists());
        if has_snapshot {
            assert!(try_start(&folder, &options).is_none());
            fs::remove_file(folder.path().join("eagle.importing")).expect("a marker");
        }
        assert_eq!(call(&start(&folder, &options), "DBSIZE"), "3");
    }
}

#[test]
fn files_that_a_mistaken_start_would_replace_are_kept() {
    // A backup under its dated name, and then the functions of pools that are not mounted.
    let [folder, pools, mount_point] = [new_folder(), new_folder(), new_folder()];
    let snapshots = folder.path().join("snapshots");
    fs::create_dir(&snapshots).expect("a folder");
    fs::write(snapshots.join("dump-20260131T020000Z.rdb"), "backup").expect("a file");
    let server = start(&folder, &["--pool-dirs", pools.path().to_str().expect("text")]);
    assert_eq!(call(&server, "SAVE"), "OK");
    assert_eq!(files_in(&snapshots, "-unloaded-"), [b"backup"]);
    load_function(&server, "one");
    stop(server);
    let functions = files_in(folder.path(), "eagle.functions");
    fs::remove_file(folder.path().join("eagle.pools")).expect("a record");
    stop(start(&folder, &["--pool-dirs", mount_point.path().to_str().expect("text")]));
    assert!(files_in(folder.path(), "-unloaded-").contains(&functions[0]));
}

#[test]
fn a_file_system_may_lack_all_optional_operations() {
    // The data survives a stop and a crash, and the doctor names each restriction.
    let (folder, variables) = (new_folder(), limited_file_system());
    let options =
        ["--shards", "2", "--pool", "file", "--io-backend", "epoll", "--snapshot-keep", "2"];
    for round in ["1", "2", "3"] {
        let server =
            ServerProcess::start_at(&eagledb_path(), &folder, free_port(), &variables, &options)
                .expect("it starts");
        load_function(&server, &format!("function{round}"));
        assert_eq!(call(&server, "SETRANGE long 5000000 x"), "5000001");
        assert_eq!([call(&server, "SAVE"), call(&server, "INCR starts")], ["OK", round]);
        assert!(folder.path().join("dump.rdb").exists());
        if round == "1" {
            stop(server);
        }
    }
    let mut doctor = Command::new(eagledb_path());
    doctor.args(["doctor", "--bind", "127.0.0.1", "--port", &free_port().to_string()]);
    doctor.args(options).envs(variables).current_dir(folder.path());
    let report = doctor.output().expect("it runs").stdout;
    for text in
        ["cannot sync folders", "no shared mappings", "no chmod", "no hard links", "can serve"]
    {
        assert!(contains(&report, text), "{}", String::from_utf8_lossy(&report));
    }
}

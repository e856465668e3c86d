//! The files that other servers leave in a folder. They are built here, byte by byte, because the
//! tests run neither KeyDB, nor Dragonfly, nor a later Redis.

use std::{fs, sync::Arc};

use eagle_resp::RespValue;
use eagle_tests::{
    process::ServerProcess,
    raw_client::{RawClient, encode},
    wait::{TIMEOUT, wait_until},
};
use tempfile::TempDir;

use super::{call, check, copy_files, files_in, new_folder, shell, start, stop, table::snapshot};

/// A type or an opcode, followed by short strings. `#N` is the number N.
pub(super) fn item(kind: u8, words: &str) -> Vec<u8> {
    let encoded = words.split(' ').flat_map(|word| match word.strip_prefix('#') {
        Some(number) => vec![number.parse().expect("a number")],
        None => [&[word.len() as u8], word.as_bytes()].concat(),
    });
    [kind].into_iter().chain(encoded).collect()
}

pub(super) fn expiry(unix_ms: u64) -> Vec<u8> {
    [&[252], &unix_ms.to_le_bytes()[..]].concat()
}

pub(super) fn file_with(magic: &str, items: &[Vec<u8>]) -> Vec<u8> {
    [magic.as_bytes(), &items.concat(), b"\xff", &[0; 8]].concat()
}

pub(super) fn folder_with(magic: &str, items: &[Vec<u8>]) -> Arc<TempDir> {
    let (folder, bytes) = (new_folder(), file_with(magic, items));
    fs::write(folder.path().join("dump.rdb"), bytes).expect("a file");
    folder
}

pub(super) fn assert_refused(folder: &TempDir, reason: &str) {
    let (code, report) = check(folder.path(), &[]);
    assert!(code != 0 && report.contains(reason), "{report}");
}

#[test]
fn keys_of_keydb_keep_their_expiry() {
    // An auxiliary field stands between the two. The expiry of a member is not dropped in silence.
    let keys =
        [("a", "mvcc-tstamp 1", 1 << 44), ("b", "other 1", 1 << 44), ("c", "mvcc-tstamp 1", 5)];
    let key = |(key, aux, ms)| [expiry(ms), item(250, aux), item(0, &format!("{key} v"))].concat();
    let mut items = keys.map(key).to_vec();
    items.extend([item(2, "set #1 tea"), item(250, "keydb-subexpire-key tea")]);
    let folder = folder_with("REDIS0009", &items);
    assert_refused(&folder, "the expiry of member 'tea'");
    let server = start(&folder, &["--skip-unknown", "yes"]);
    let times = ["a", "b", "c", "set"].map(|key| call(&server, &format!("PEXPIRETIME {key}")));
    assert_eq!(times, [1_i64 << 44, 1 << 44, -2, -1].map(|ms| ms.to_string()));
}

#[test]
fn the_types_of_dragonfly_are_loaded_or_named() {
    // A document with an expiry and both kinds of flags, expiring fields, and expiring members.
    let items = [
        [expiry(1 << 44), vec![220, 3, 0, 0, 0, 7, 0, 0, 0], item(30, r#"json {"n":1}"#)].concat(),
        item(31, "hash #3 kept 1 -1 later 2 4000000000 gone 3 5"),
        item(32, "timed #2 a 4000000000 b -1"),
        item(32, "set #2 a -1 b -1"),
    ];
    let folder = folder_with("REDIS0009", &items);
    assert_refused(&folder, "key 'timed' (set)");
    let server = start(&folder, &["--skip-unknown", "yes"]);
    let lines = ["JSON.GET json", "PEXPIRETIME json", "SCARD set", "EXISTS timed"];
    assert_eq!(lines.map(|line| call(&server, line)), [r#"{"n":1}"#, "17592186044416", "2", "0"]);
    let times = RespValue::Array([-1, 5_675_209_600, -2].map(RespValue::Integer).to_vec());
    assert_eq!(call(&server, "HEXPIRETIME hash FIELDS 3 kept later gone"), format!("{times:?}"));
}

#[test]
fn a_later_version_is_judged_by_its_contents() {
    // There, the type numbers of Dragonfly may mean something else.
    for (magic, version, kind) in [("REDIS0017", 17, 40), ("VALKEY085", 85, 30)] {
        let known = item(0, "known value");
        let with = |unknown| folder_with(magic, &[known.clone(), unknown]);
        let reason = format!("key 'new' has a value of the unknown type {kind}");
        assert_refused(&with(item(kind, "new 1")), &reason);
        assert_refused(&with(vec![240]), "unknown opcode 240 after key 'known'");
        let server = start(&with(Vec::new()), &[]);
        assert!(server.wait_for_log(&format!("RDB version {version}")));
        let payload = [item(0, "value"), vec![version], vec![0; 9]].concat();
        RawClient::connect(server.address()).command(&[b"RESTORE", b"restored", b"0", &payload]);
        assert_eq!([call(&server, "GET known"), call(&server, "GET restored")], ["value"; 2]);
    }
}

#[test]
fn the_corrupt_tail_of_the_last_aof_is_dropped_on_request() {
    // Zeros after a command, within one, and within a transaction, which is dropped as a whole.
    let set = |key: &[u8]| encode(&[b"SET", key, b"v"]);
    let open_transaction = [encode(&[b"MULTI"]), set(b"lost")].concat();
    for (whole, torn) in [(&[][..], 0), (&[], 20), (&open_transaction, 0)] {
        let bytes = [&set(b"kept")[..], whole, &set(b"torn")[..torn], &vec![0; 1_100_000]].concat();
        let folder = new_folder();
        let path = folder.path().join("appendonly.aof");
        fs::write(&path, &bytes).expect("a file");
        let [less, size] = [1_099_999, 1_100_000].map(|zeros| (zeros + torn).to_string());
        let (option, manifest) = ("--aof-load-corrupt-tail-max-size", "two.manifest");
        assert_refused(&folder, &format!("ends in 1100000 zeros. '{} {size}'", &option[2..]));
        assert_ne!(check(folder.path(), &[option, &less]).0, 0);
        let twice = "file appendonly.aof seq 1 type i\n".repeat(2);
        fs::write(folder.path().join(manifest), twice).expect("a file");
        let (code, report) = check(folder.path(), &[option, &size, "--load-snapshot", manifest]);
        assert!(code != 0 && report.contains("no command"), "{report}");
        let server = start(&folder, &[option, &size, "--aof-load-truncated", "no"]);
        assert_eq!([call(&server, "DBSIZE"), call(&server, "GET kept")], ["1", "v"]);
        assert!(server.wait_for_log("zeros. It is not loaded"));
        assert!(whole.is_empty() || server.wait_for_log("unfinished transaction at byte 30"));
        assert!(fs::read(path).expect("a file") == bytes);
    }
}

/// Returns whether it has succeeded.
fn rewrite_aof(server: &ServerProcess) -> bool {
    call(server, "BGREWRITEAOF");
    wait_until("the rewrite", || call(server, "INFO").contains("aof_rewrite_in_progress:0"));
    call(server, "INFO").contains("aof_last_bgrewrite_status:ok")
}

#[test]
fn a_rewrite_is_in_progress_until_each_checkpoint_is_complete() {
    // Backup scripts copy the folder as soon as `aof_rewrite_in_progress` is 0.
    let folder = new_folder();
    let server = start(&folder, &["--shards", "2"]);
    call(&server, "MSET a 1 b 2 c 3 d 4 e 5 f 6 g 7 h 8");
    // The second rewrite has nothing to write.
    for _ in 0..2 {
        assert!(rewrite_aof(&server));
        for name in ["shard-00.checkpoint", "shard-01.checkpoint"] {
            assert!(!fs::read(folder.path().join(name)).expect("a checkpoint").is_empty());
        }
    }
}

#[test]
fn imported_append_only_files_stay_current() {
    // A folder and a single file, also after a restart. Data that Redis has added since is kept.
    // So are the imported files, under another name.
    for (name, pool) in
        [("appendonlydir", "file"), ("appendonlydir", "none"), ("appendonly.aof", "file")]
    {
        let (folder, options) = (new_folder(), ["--pool", pool]);
        let (path, is_folder) = (folder.path().join(name), name == "appendonlydir");
        if is_folder {
            fs::create_dir(&path).expect("a folder");
            let manifest = path.join("appendonly.aof.manifest");
            fs::write(manifest, "file base.rdb seq 1 type b\n").expect("a file");
        }
        let part = |name| if is_folder { path.join(name) } else { path.clone() };
        fs::write(part("base.rdb"), snapshot("redis")).expect("a file");
        let copied_value = || {
            let copy = new_folder();
            copy_files(folder.path(), name, copy.path());
            call(&start(&copy, &["--pool", "none"]), "GET source")
        };
        let mut server = start(&folder, &options);
        call(&server, "SET source shutdown");
        let mut conn = RawClient::connect(server.address());
        conn.send(&[b"SHUTDOWN", b"SAVE"]);
        server.wait(TIMEOUT).expect("it ends");
        assert_eq!(copied_value(), "shutdown");

        let server = start(&folder, &options);
        call(&server, "SET source rewrite");
        assert!(rewrite_aof(&server) && !server.log().contains("not loaded"));
        assert_eq!(copied_value(), "rewrite");
        assert!(!is_folder || files_in(&path, "").len() == 3);
        let copy = new_folder();
        copy_files(folder.path(), "*-imported-*", &copy.path().join(name));
        assert_eq!(call(&start(&copy, &["--pool", "none"]), "GET source"), "redis");

        let last = part("appendonly.aof.2.incr.aof");
        fs::remove_file(&last).expect("it exists");
        fs::write(last, encode(&[b"SET", b"source", b"added"])).expect("a file");
        assert!(!rewrite_aof(&server));
        assert_eq!(copied_value(), "added");
    }
}

#[test]
fn each_stop_updates_the_files_of_redis_while_its_originals_exist() {
    // So Redis finds all writes when it returns. NOSAVE, and deleting the originals, prevent that.
    let folder = folder_with("REDIS0009", &[item(0, "stop none")]);
    for (how, saved) in [("TERM", "TERM"), ("NOW", "NOW"), ("NOSAVE", "NOW"), ("deleted", "NOW")] {
        let mut server = start(&folder, &[]);
        call(&server, &format!("SET stop {how}"));
        if how == "deleted" {
            shell(folder.path(), "rm dump-*-imported-*", folder.path());
        }
        if how.starts_with("NO") {
            RawClient::connect(server.address()).send(&[b"SHUTDOWN", how.as_bytes()]);
            assert!(server.wait(TIMEOUT).expect("it ends").success());
        } else {
            stop(server);
        }
        let copy = new_folder();
        copy_files(folder.path(), "dump.rdb", copy.path());
        assert_eq!(call(&start(&copy, &["--pool", "none"]), "GET stop"), saved);
        // As `cp -r` of the folder does.
        shell(folder.path(), "touch -d 2020-01-01 *", folder.path());
    }
}

#[test]
fn the_files_of_a_running_redis_stay_as_they_are() {
    // This test holds the last part open, as an idle Redis does. They are replaced once it stops.
    let folder = new_folder();
    let manifest = b"file base.rdb seq 1 type b\nfile incr.aof seq 1 type i\n";
    let files = [
        ("appendonlydir/incr.aof", Vec::new()),
        ("appendonlydir/base.rdb", snapshot("base")),
        ("appendonlydir/appendonly.aof.manifest", manifest.to_vec()),
        ("dump.rdb", snapshot("dump")),
    ];
    let files = files.map(|(name, bytes)| (folder.path().join(name), bytes));
    fs::create_dir(folder.path().join("appendonlydir")).expect("a folder");
    files.iter().for_each(|(path, bytes)| fs::write(path, bytes).expect("a file"));
    let are_unchanged =
        || files.each_ref().map(|(path, bytes)| fs::read(path).is_ok_and(|now| now == *bytes));
    let redis = fs::File::options().append(true).open(&files[0].0).expect("a file");
    let server = start(&folder, &["--appendonly", "yes"]);
    assert_eq!(call(&server, "SAVE"), "OK");
    assert!(!rewrite_aof(&server) && server.wait_for_log("another server has it open"));
    assert_eq!(are_unchanged(), [true; 4]);
    drop(redis);
    assert!(rewrite_aof(&server));
    assert_eq!(are_unchanged(), [false; 4]);
}

#[test]
fn a_snapshot_of_redis_in_snapshot_dir_does_not_hide_its_aof() {
    // An AOF that is not loaded is never updated, so a move back would lose all new writes.
    let folder = folder_with("REDIS0009", &[item(0, "from snapshot")]);
    let aof = folder.path().join("appendonly.aof");
    fs::write(&aof, encode(&[b"SET", b"from", b"aof"])).expect("a file");
    fs::File::open(aof).and_then(|aof| aof.set_modified(std::time::UNIX_EPOCH)).expect("a time");
    let server = start(&folder, &["--appendonly", "yes", "--snapshot-dir", "."]);
    assert_eq!(call(&server, "STRLEN from"), "3");
}

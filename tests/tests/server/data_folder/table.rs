//! Walks the manual's table "What a start loads". Each row's folder is built from the words of its
//! first column, and `check` and a real start must both do what the other columns say.

use std::{
    fs::{self, File},
    os::unix::fs::symlink,
    path::Path,
    sync::Arc,
    time::{Duration, SystemTime},
};

use eagle_tests::{ports::free_port, raw_client::encode};
use tempfile::TempDir;

use super::{call, check, copy_files, files_in, new_folder, start, stop, truncate, try_start};

const MANUAL: &str = include_str!("../../../../deploy/manual/backup.md");
const MANIFEST: &str = "appendonlydir/appendonly.aof.manifest";

/// An RDB file without a checksum, in which the key `source` has this value.
pub(super) fn snapshot(source: &str) -> Vec<u8> {
    let head = b"REDIS0010\xfe\x00\x00\x06source";
    [&head[..], &[source.len() as u8], source.as_bytes(), b"\xff", &[0; 8]].concat()
}

/// Copies of one server's folder after two consecutive shutdowns.
fn two_backups() -> [Arc<TempDir>; 2] {
    let [older, newer] = [new_folder(), new_folder()];
    stop(start(&older, &[]));
    copy_files(older.path(), "*.pool", newer.path());
    let server = start(&newer, &[]);
    assert_eq!([call(&server, "SET source pools"), call(&server, "SAVE")], ["OK"; 2]);
    stop(server);
    [older, newer]
}

fn add(item: &str, dir: &Path, modified: SystemTime, [older, newer]: &[Arc<TempDir>; 2]) {
    let write = |name: &str, bytes: &[u8]| {
        let path = dir.join(name);
        fs::create_dir_all(path.parent().expect("a folder")).expect("a folder");
        fs::write(&path, bytes).expect("a file");
        File::open(path).and_then(|file| file.set_modified(modified)).expect("its time");
    };
    match item {
        "nothing" => {}
        "eagle.pools without its pools" => copy_files(newer.path(), "eagle.pools", dir),
        "pools" => copy_files(newer.path(), "*.pool", dir),
        "their snapshot" => copy_files(newer.path(), "snapshots dump.rdb *.known", dir),
        "one of them missing" => fs::remove_file(dir.join("shard-01.pool")).expect("a pool"),
        "one of them older" => copy_files(older.path(), "shard-01.pool", dir),
        "one of them truncated" => truncate(&dir.join("shard-01.pool")),
        "appendonlydir" => {
            write("appendonlydir/base.rdb", &snapshot("base"));
            write("appendonlydir/incr.aof", &encode(&[b"SET", b"source", b"appendonlydir"]));
            write(MANIFEST, b"file base.rdb seq 1 type b\nfile incr.aof seq 1 type i\n");
        }
        "no manifest in it" => fs::remove_file(dir.join(MANIFEST)).expect("a manifest"),
        // Not even root can read a link to itself.
        "unreadable appendonlydir" => {
            symlink("appendonlydir", dir.join("appendonlydir")).expect("a link");
        }
        "its unfinished import" => {
            copy_files(newer.path(), "*.pool", dir);
            write("eagle.importing", b"other.rdb");
        }
        "dump.rdb" | "snapshots/dump.rdb" | "other.rdb" | "dump-summary.dfs" => {
            write(item, &snapshot(item));
        }
        _ => write(item.strip_prefix("damaged ").expect(item), &snapshot(item)[..24]),
    }
}

/// Asserts that an output warns about exactly this file, or about none.
fn assert_warns(output: &str, dir: &Path, about: &str, row: &str) {
    let is_warning = |line: &&str| line.contains("is not loaded") || line.contains("has pools");
    let name = format!("{}/{}", dir.display(), if about == "pools" { "shard-00" } else { about });
    let warnings: Vec<&str> = output.lines().filter(is_warning).collect();
    assert_eq!(warnings.len(), usize::from(!about.is_empty()), "{row}\n{output}");
    let names_it = |line: &&str| line.split("is not loaded").take(1).any(|it| it.contains(&name));
    assert!(warnings.iter().all(names_it), "{row}\n{output}");
}

fn walk_row(row: &str, backups: &[Arc<TempDir>; 2]) {
    let row = &row.replace('`', "").replace("HOST PORT", &format!("127.0.0.1 {}", free_port()));
    let cells: Vec<&str> = row.split('|').map(str::trim).collect();
    let ["", contents, options, loaded, warned, ""] = cells[..] else { panic!("{row}") };
    let (folder, options) = (new_folder(), options.split_whitespace().collect::<Vec<_>>());
    let dir = folder.path();
    for (day, item) in (1..).zip(contents.split(", ")) {
        add(item, dir, SystemTime::UNIX_EPOCH + Duration::from_secs(day * 86_400), backups);
    }
    let (code, report) = check(dir, &options);
    let has_data = !["nothing", "refuses to start"].contains(&loaded);
    assert_eq!(code, if has_data { 0 } else { 2 }, "{row}\n{report}");
    let Some(server) = try_start(&folder, &options) else {
        assert_eq!(loaded, "refuses to start", "{row}");
        let log = fs::read_to_string(dir.join("log")).expect("a log");
        let reason = report.lines().last().expect("a reason");
        return assert!(log.contains(reason), "{row}\n{report}\n{log}");
    };
    let is_empty = call(&server, "DBSIZE") == "0";
    let source = if is_empty { "nothing".to_owned() } else { call(&server, "GET source") };
    assert_eq!(source, loaded, "{row}");
    assert!(server.wait_for_log("Ready to accept"), "{row}");
    assert_warns(&server.log(), dir, warned, row);
    assert_warns(&report, dir, warned, row);

    assert_eq!([call(&server, "SAVE"), call(&server, "SAVE")], ["OK"; 2], "{row}");
    let kept = [files_in(dir, "-unloaded-"), files_in(&dir.join("snapshots"), "-unloaded-")];
    let expected = Vec::from_iter(warned.ends_with("dump.rdb").then(|| snapshot(warned)));
    assert_eq!(kept.concat(), expected, "{row}");
}

#[test]
fn check_and_the_start_do_what_the_manual_says() {
    // Both give the same reasons and warnings, and later snapshots keep each file that was not
    // loaded.
    let (_, section) = MANUAL.split_once("## What a start loads").expect("the section");
    let lines = section.lines().skip_while(|line| !line.starts_with("| ---")).skip(1);
    let rows: Vec<&str> = lines.take_while(|line| line.starts_with('|')).collect();
    assert!(rows.len() > 20, "{rows:?}");
    let backups = two_backups();
    rows.iter().for_each(|row| walk_row(row, &backups));
}

//! Walks a table of folders. Each is built from the words of its row's first column, oldest first,
//! and `check` and a real start must both do what the other columns say.

use std::{
    fs::{self, File},
    os::unix::fs::symlink,
    path::Path,
    sync::Arc,
    time::{Duration, SystemTime},
};

use eagle_tests::{ports::free_port, raw_client::encode};
use tempfile::TempDir;

use super::{
    call, check, copy_files, files_in, new_folder, shell, start, stop, truncate, try_start,
};

/// The contents of a folder, the options, what the server loads, and the file that it warns about.
const ROWS: &str = "\
| nothing | | nothing | |
| pools, their snapshot | | pools | |
| pools, their record, their snapshot | | pools | |
| pools, dump.rdb | | pools | dump.rdb |
| pools, their record, dump.rdb | | refuses to start | |
| pools, their record, dump.rdb | --appendonly no | refuses to start | |
| pools, their record, dump.rdb | --appendonly yes | pools | dump.rdb |
| pools, their record, dump.rdb | --replicaof HOST PORT | pools | dump.rdb |
| pools, their record, appendonlydir | | refuses to start | |
| pools, their record, appendonlydir | --appendonly no | pools | appendonlydir |
| pools, their record, other.rdb | --load-snapshot other.rdb | refuses to start | |
| pools, the record of 0.4.0, other.rdb | --load-snapshot other.rdb | pools | other.rdb |
| pools, the record of 0.4.0, their snapshot | | pools | |
| pools, the record of 0.4.0, dump.rdb | | refuses to start | |
| pools, dump.rdb, the record of 0.4.0 | | pools | dump.rdb |
| pools | --pool none | refuses to start | |
| pools | --save --appendonly no | pools | |
| their record | | refuses to start | |
| their record | --pool none | refuses to start | |
| their record | --save --appendonly no | refuses to start | |
| their record | --replicaof HOST PORT | nothing | |
| their record, their snapshot | | refuses to start | |
| their record, dump.rdb | | refuses to start | |
| the record of 0.4.0, dump.rdb | | refuses to start | |
| their record, other.rdb | --load-snapshot other.rdb | refuses to start | |
| pools, one of them missing | | refuses to start | |
| pools, one of them older | | refuses to start | |
| pools, their record, all of them older | | refuses to start | |
| pools, one of them truncated | | refuses to start | |
| pools, damaged eagle.functions | | refuses to start | |
| dump.rdb | | dump.rdb | |
| snapshots/dump.rdb | | snapshots/dump.rdb | |
| snapshots/dump.rdb | --pool none | snapshots/dump.rdb | |
| snapshots/dump.rdb, dump.rdb | | dump.rdb | snapshots/dump.rdb |
| dump.rdb, snapshots/dump.rdb | | refuses to start | |
| appendonlydir | | appendonlydir | |
| appendonlydir | --appendonly no | nothing | appendonlydir |
| appendonlydir, dump.rdb | | refuses to start | |
| appendonlydir, dump.rdb | --snapshot-dir . | refuses to start | |
| appendonlydir, dump.rdb | --appendonly yes | appendonlydir | dump.rdb |
| appendonlydir, snapshots/dump.rdb | --appendonly yes | snapshots/dump.rdb | appendonlydir |
| appendonlydir, no manifest in it | | refuses to start | |
| unreadable appendonlydir | | refuses to start | |
| dump.rdb, damaged snapshots/dump.rdb | | refuses to start | |
| other.rdb | | nothing | other.rdb |
| dump-summary.dfs | | nothing | dump-summary.dfs |
| dump-summary.dfs | --load-snapshot dump-summary.dfs | refuses to start | |
| other.rdb, dump.rdb | --load-snapshot other.rdb | other.rdb | dump.rdb |
| dump.rdb | --replicaof HOST PORT | nothing | dump.rdb |
| an unfinished import from elsewhere | | refuses to start | |
| snapshots/dump.rdb, an unfinished import from elsewhere | | refuses to start | |
| other.rdb, its unfinished import | | other.rdb | |
| other.rdb, dump.rdb, its unfinished restore | --load-snapshot other.rdb | dump.rdb | other.rdb |
| damaged other.rdb, its unfinished import, dump.rdb | --load-snapshot dump.rdb | dump.rdb | |";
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
        "their record" => copy_files(newer.path(), "eagle.pools", dir),
        "the record of 0.4.0" => {
            shell(
                newer.path(),
                r#"sleep 0.02; cut -d ' ' -f 1,2 eagle.pools >"$0"/eagle.pools"#,
                dir,
            );
        }
        "pools" => copy_files(newer.path(), "*.pool", dir),
        "their snapshot" => copy_files(newer.path(), "snapshots dump.rdb *.known", dir),
        "one of them missing" => fs::remove_file(dir.join("shard-01.pool")).expect("a pool"),
        "one of them older" => copy_files(older.path(), "shard-01.pool", dir),
        "all of them older" => copy_files(older.path(), "*.pool", dir),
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
        "an unfinished import from elsewhere" => {
            copy_files(newer.path(), "*.pool", dir);
            write("eagle.importing", b"/unmounted/other.rdb");
        }
        "its unfinished import" | "its unfinished restore" => {
            copy_files(newer.path(), "*.pool", dir);
            let file = if item.ends_with("import") { "other.rdb" } else { "./dump.rdb" };
            write("eagle.importing", file.as_bytes());
        }
        "dump.rdb" | "snapshots/dump.rdb" | "other.rdb" | "dump-summary.dfs" => {
            write(item, &snapshot(item));
        }
        _ => write(item.strip_prefix("damaged ").expect(item), &snapshot(item)[..24]),
    }
}

/// Asserts that an output warns about exactly this file, or about none.
fn assert_warns(output: &str, dir: &Path, about: &str, row: &str) {
    let is_warning = |line: &&str| line.contains("is not loaded");
    let name = format!("{}/{about}", dir.display());
    let warnings: Vec<&str> = output.lines().filter(is_warning).collect();
    assert_eq!(warnings.len(), usize::from(!about.is_empty()), "{row}\n{output}");
    let names_it = |line: &&str| line.split("is not loaded").take(1).any(|it| it.contains(&name));
    assert!(warnings.iter().all(names_it), "{row}\n{output}");
}

fn walk_row(row: &str, backups: &[Arc<TempDir>; 2]) {
    let row = &row.replace("HOST PORT", &format!("127.0.0.1 {}", free_port()));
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
fn check_and_the_start_agree_on_each_folder() {
    // Both give the same reasons and warnings, and later snapshots keep each file that was not
    // loaded.
    let backups = two_backups();
    ROWS.lines().for_each(|row| walk_row(row, &backups));
}

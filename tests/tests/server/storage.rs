//! Tests real processes with file pools: locked, slow, full and failing storage, and recovery after
//! a restart.

mod transactions;

use std::{sync::Arc, time::Duration};

use eagle_resp::RespValue;
use eagle_tests::{
    mount::TmpfsMount,
    process::{ServerProcess, eagledb_path, run_eagledb},
    raw_client::RawClient,
    wait::{wait_for, wait_until},
};
use tempfile::TempDir;

use crate::sandbox::RestrictedServer;

/// How long a process may take to exit, even on a loaded machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A shutdown that times out would write no checkpoint.
const OPTIONS: [&str; 2] = ["--shutdown-timeout", "3600"];

fn ok() -> RespValue {
    RespValue::Simple(b"OK".to_vec())
}

fn node(arguments: &[&str]) -> (ServerProcess, RawClient) {
    let all = [&OPTIONS[..], &["--enable-debug-command", "yes"], arguments].concat();
    let node = ServerProcess::eagledb(&all);
    let conn = RawClient::connect(node.address());
    (node, conn)
}

/// For faults of writes and syncs, which persistent memory does not need.
fn file_node(arguments: &[&str]) -> (ServerProcess, RawClient) {
    node(&[&["--pool", "file"], arguments].concat())
}

/// Starts a node in the directory of one that has exited.
fn restart_in(data_dir: &Arc<TempDir>, arguments: &[&str]) -> (ServerProcess, RawClient) {
    let all = [&OPTIONS[..], arguments].concat();
    let node = ServerProcess::start_in(&eagledb_path(), data_dir, &all);
    let conn = RawClient::connect(node.address());
    (node, conn)
}

fn info(conn: &mut RawClient, field: &str) -> String {
    let RespValue::Bulk(text) = conn.call(&["INFO", "persistence"]) else { panic!("INFO is text") };
    let text = String::from_utf8(text).expect("text");
    let prefix = format!("{field}:");
    let line = text.lines().find_map(|line| line.strip_prefix(&prefix));
    line.unwrap_or_else(|| panic!("{field} is in {text}")).to_owned()
}

/// Waits until no write is pending that an injected fault would hit before the test's own.
fn sync_writes(conn: &mut RawClient) {
    assert_eq!(conn.call(&["SET", "before", "1"]), ok());
    let synced = RespValue::Array(vec![RespValue::Integer(1), RespValue::Integer(0)]);
    assert_eq!(conn.call(&["WAITAOF", "1", "0", "0"]), synced);
}

fn is_misconf(reply: &RespValue) -> bool {
    matches!(reply, RespValue::Error(line) if line.starts_with(b"MISCONF"))
}

#[test]
fn a_directory_serves_one_process() {
    // The second process exits immediately and names the first. Once that has exited, even by kill
    // -9, the directory is free.
    let (mut first, _) = node(&["--shards", "1"]);
    let dir = first.dir().to_str().expect("text").to_owned();
    let (code, text) =
        run_eagledb(&["--port", "0", "--unixsocket", &format!("{dir}/s"), "--dir", &dir]);
    assert_eq!(code, 1, "{text}");
    assert!(text.contains(&format!("in use by process {}", first.pid())), "{text}");
    let data_dir = first.dir_handle();
    first.signal("KILL");
    first.wait(TIMEOUT).expect("it ends");
    restart_in(&data_dir, &[]);
}

/// The reply to DEBUG DIGEST.
fn digest(conn: &mut RawClient) -> RespValue {
    conn.call(&["DEBUG", "DIGEST"])
}

#[test]
fn keys_are_resharded_when_the_shard_count_changes() {
    // Strings, small and large hashes, expiries and two databases survive resharding from 3 shards
    // to 2, to 5 after kill -9, and back. Without a configured number, the server uses that of the
    // pools.
    let (mut server, mut conn) = node(&["--shards", "3", "--enable-debug-command", "yes"]);
    conn.run_pipeline((0..3000).map(|number| format!("SET key:{number} value:{number}")));
    conn.call(&["SET", "long", &"long ".repeat(100_000)]);
    conn.call(&["PEXPIREAT", "key:7", "9999999999999"]);
    conn.run_pipeline((0..2000).map(|number| format!("HSET large field:{number} v")));
    conn.call(&["HSET", "small", "field", "value"]);
    conn.call(&["SELECT", "3"]);
    conn.call(&["SET", "other", "database"]);
    let before = digest(&mut conn);
    for (signal, shards) in [("TERM", "2"), ("KILL", "5"), ("TERM", "3"), ("KILL", "0")] {
        let data_dir = server.dir_handle();
        server.signal(signal);
        server.wait(TIMEOUT).expect("it ends");
        (server, conn) =
            restart_in(&data_dir, &["--shards", shards, "--enable-debug-command", "yes"]);
        assert_eq!(digest(&mut conn), before, "with {shards} shards");
        let RespValue::Bulk(text) = conn.call(&["INFO", "server"]) else { panic!("INFO is text") };
        let expected = if shards == "0" { "3" } else { shards };
        assert!(String::from_utf8_lossy(&text).contains(&format!("\r\nshards:{expected}\r\n")));
        conn.call(&["SET", "written", shards]);
        conn.call(&["DEL", "written"]);
    }
}

#[test]
fn a_thousand_databases_are_kept() {
    // Keys are set, moved, swapped and flushed in high databases, and survive a graceful shutdown,
    // kill -9 and resharding. There is no database after the last.
    const MANY: [&str; 2] = ["--databases", "1000"];
    let (mut server, mut conn) = node(&[&MANY[..], &["--shards", "2"]].concat());
    let mut send_command = |line: &str| conn.call(&line.split(' ').collect::<Vec<_>>());
    for line in ["SELECT 999", "SET here 1", "SET there 2"] {
        assert_eq!(send_command(line), ok(), "{line}");
    }
    assert_eq!(send_command("MOVE there 500"), RespValue::Integer(1));
    assert_eq!(send_command("COPY here copy DB 700"), RespValue::Integer(1));
    assert_eq!(send_command("SWAPDB 3 700"), ok());
    let out_of_range = RespValue::Error(b"ERR DB index is out of range".to_vec());
    assert_eq!(
        (send_command("SELECT 1000"), send_command("SWAPDB 0 1000")),
        (out_of_range.clone(), out_of_range)
    );
    for (signal, shards) in [("TERM", "2"), ("KILL", "2"), ("TERM", "3")] {
        let data_dir = server.dir_handle();
        server.signal(signal);
        server.wait(TIMEOUT).expect("it ends");
        (server, conn) = restart_in(&data_dir, &[&MANY[..], &["--shards", shards]].concat());
        let RespValue::Bulk(text) = conn.call(&["INFO", "keyspace"]) else {
            panic!("INFO is text")
        };
        let text = String::from_utf8(text).expect("text");
        let found: Vec<&str> =
            text.lines().skip(1).filter_map(|line| line.split(',').next()).collect();
        assert_eq!(found, ["db3:keys=1", "db500:keys=1", "db999:keys=1"], "{shards} shards");
    }
    assert_eq!((conn.call(&["SELECT", "3"]), conn.call(&["FLUSHDB"])), (ok(), ok()));
    assert_eq!((conn.call(&["DBSIZE"]), conn.call(&["FLUSHALL"])), (RespValue::Integer(0), ok()));
    assert_eq!(conn.call(&["SELECT", "999"]), ok());
    assert_eq!(conn.call(&["GET", "here"]), RespValue::Null);
}

#[test]
fn acknowledged_writes_survive_kill_9() {
    // In each mode, several times in one directory, the last acknowledged state of sets, overwrites
    // and deletes is recovered.
    for mode in ["always", "everysec", "no"] {
        let (mut node, mut conn) = node(&["--shards", "2", "--sync", mode]);
        let data_dir = node.dir_handle();
        for round in 0..4 {
            conn.run_pipeline((0..200).map(|key| format!("SET key{key} {mode}-{round}-{key}")));
            assert_eq!(conn.call(&["DEL", &format!("key{round}")]), RespValue::Integer(1));
            node.signal("KILL");
            node.wait(TIMEOUT).expect("it ends");
            (node, conn) = restart_in(&data_dir, &["--sync", mode]);
            assert_eq!(
                conn.call(&["DBSIZE"]),
                RespValue::Integer(199),
                "{mode}, round {round}: {}",
                node.log()
            );
            for key in 0..200 {
                let expected = if key == round {
                    RespValue::Null
                } else {
                    RespValue::Bulk(format!("{mode}-{round}-{key}").into_bytes())
                };
                assert_eq!(
                    conn.call(&["GET", &format!("key{key}")]),
                    expected,
                    "{mode}, round {round}"
                );
            }
            assert_eq!(info(&mut conn, "loading"), "0");
        }
    }
}

#[test]
fn acknowledged_writes_survive_a_graceful_shutdown() {
    // Covers SIGTERM and SHUTDOWN, which always persists, with values of all sizes. The next start
    // reports how many keys it loaded.
    let (mut node, mut conn) = node(&["--shards", "2"]);
    let data_dir = node.dir_handle();
    let sizes = [0, 1, 100, 5_000, 100_000, 3_000_000];
    for (nth, size) in sizes.into_iter().enumerate() {
        assert_eq!(conn.call(&["SET", &format!("key{nth}"), &"v".repeat(size)]), ok());
    }
    for end in ["TERM", "SHUTDOWN", "SHUTDOWN SAVE"] {
        match end {
            "TERM" => node.signal("TERM"),
            _ => conn.send(&end.split(' ').map(str::as_bytes).collect::<Vec<_>>()),
        }
        assert!(node.wait(TIMEOUT).expect("it ends").success(), "{}", node.log());
        (node, conn) = restart_in(&data_dir, &[]);
        for (nth, size) in sizes.into_iter().enumerate() {
            let RespValue::Bulk(value) = conn.call(&["GET", &format!("key{nth}")]) else {
                panic!("after {end}: key{nth}")
            };
            assert_eq!(value.len(), size);
        }
        assert_eq!(
            info(&mut conn, "rdb_last_load_keys_loaded"),
            sizes.len().to_string(),
            "after {end}"
        );
    }
}

#[test]
fn a_slow_sync_delays_only_clients_that_require_it() {
    // Syncs take an hour. Reads, PING and writes that need no sync are served meanwhile, and
    // WAITAOF reports no sync. A connection that requires a sync gets no reply.
    let (node, mut conn) = file_node(&["--shards", "2", "--sync", "no"]);
    assert_eq!(conn.call(&["SET", "before", "1"]), ok());
    assert_eq!(conn.call(&["DEBUG", "STORAGE", "DELAY-SYNC", "3600000"]), ok());
    for key in 0..100 {
        assert_eq!(conn.call(&["SET", &format!("key{key}"), "v"]), ok());
        assert_eq!(conn.call(&["GET", "before"]), RespValue::Bulk(b"1".to_vec()));
    }
    let mut strict = RawClient::connect(node.address());
    assert_eq!(strict.call(&["CLIENT", "DURABILITY", "always"]), ok());
    strict.send(&[b"SET", b"key0", b"w"]);
    assert_eq!(conn.call(&["PING"]), RespValue::Simple(b"PONG".to_vec()));
    let none = RespValue::Array(vec![RespValue::Integer(0), RespValue::Integer(0)]);
    assert_eq!(conn.call(&["WAITAOF", "1", "0", "100"]), none);
    wait_until("a sync is pending", || info(&mut conn, "aof_pending_bio_fsync") != "0");
    assert!(strict.has_no_input(), "an unsynced write is not acknowledged under always");
}

#[test]
fn short_writes_are_done_in_full() {
    // Each write completes in two parts. No client sees an error, and acknowledged writes survive
    // kill -9.
    let (mut node, mut conn) = file_node(&["--shards", "1", "--sync", "always"]);
    assert_eq!(conn.call(&["DEBUG", "STORAGE", "SHORT-WRITE"]), ok());
    for key in 0..50 {
        assert_eq!(conn.call(&["SET", &format!("key{key}"), &"v".repeat(10_000)]), ok());
    }
    let data_dir = node.dir_handle();
    node.signal("KILL");
    node.wait(TIMEOUT).expect("it ends");
    let (_node, mut conn) = restart_in(&data_dir, &[]);
    assert_eq!(conn.call(&["DBSIZE"]), RespValue::Integer(50));
}

#[test]
fn a_failing_disk_stops_writes_but_not_reads() {
    // The waiting client is closed. Writes are rejected while the fault lasts, reads are
    // served, and INFO shows the error. The exit code of a stop reports it too, and the next start
    // is unaffected.
    for fault in ["FAIL-WRITE", "FAIL-SYNC"] {
        let (mut node, mut conn) = file_node(&["--shards", "1", "--sync", "always"]);
        assert_eq!(conn.call(&["SET", "before", "1"]), ok());
        assert_eq!(info(&mut conn, "aof_last_write_status"), "ok");
        assert_eq!(conn.call(&["DEBUG", "STORAGE", fault, "5"]), ok());
        let mut writer = RawClient::connect(node.address());
        writer.send(&[b"SET", b"key", b"v"]);
        assert!(writer.reply().is_err(), "{fault}: nothing is acknowledged");
        assert!(is_misconf(&conn.call(&["SET", "key", "w"])), "{fault}");
        assert_eq!(conn.call(&["GET", "before"]), RespValue::Bulk(b"1".to_vec()));
        assert_eq!(info(&mut conn, "aof_last_write_status"), "err");
        assert!(node.wait_for_log("Input/output error"), "{}", node.log());
        let data_dir = node.dir_handle();
        node.signal("TERM");
        assert_eq!(node.wait(TIMEOUT).expect("it ends").code(), Some(1), "{}", node.log());
        let (_node, mut conn) = restart_in(&data_dir, &[]);
        assert_eq!(conn.call(&["GET", "before"]), RespValue::Bulk(b"1".to_vec()), "{fault}");
        assert_eq!(conn.call(&["SET", "key", "w"]), ok());
    }
}

#[test]
fn a_write_that_finds_no_space_is_tried_again() {
    // The waiting client gets its reply once there is space. Meanwhile other writes are rejected,
    // and reads are served.
    for mode in ["always", "everysec"] {
        let (node, mut conn) = file_node(&["--shards", "1", "--sync", mode]);
        sync_writes(&mut conn);
        assert_eq!(conn.call(&["DEBUG", "STORAGE", "FAIL-WRITE", "28"]), ok());
        let mut writer = RawClient::connect(node.address());
        writer.send(&[b"SET", b"key", b"v"]);
        assert!(node.wait_for_log("There is no space for a write"), "{}", node.log());
        assert!(is_misconf(&conn.call(&["SET", "other", "w"])), "{mode}");
        assert_eq!(conn.call(&["GET", "before"]), RespValue::Bulk(b"1".to_vec()));
        assert_eq!(conn.call(&["DEBUG", "STORAGE", "OFF"]), ok());
        assert_eq!(writer.reply().expect("there is room"), ok(), "{mode}");
        wait_until("writes resume", || conn.call(&["SET", "other", "w"]) == ok());
        let data_dir = node.dir_handle();
        node.signal("KILL");
        drop(node);
        let (_node, mut conn) = restart_in(&data_dir, &[]);
        assert_eq!(
            conn.call(&["MGET", "key", "other"]),
            RespValue::Array([b"v", b"w"].map(|v| RespValue::Bulk(v.to_vec())).into())
        );
    }
}

#[test]
fn writes_acknowledged_before_a_failed_write_survive() {
    // Under everysec, replies are sent before the write, which then fails. Further writes are
    // rejected. Acknowledged ones stay readable and survive both a shutdown and a kill.
    for signal in ["TERM", "KILL"] {
        let (mut node, mut conn) = file_node(&["--shards", "1", "--sync", "everysec"]);
        sync_writes(&mut conn);
        assert_eq!(conn.call(&["DEBUG", "STORAGE", "FAIL-WRITE", "5"]), ok());
        // One write only: a second could run in the turn of the failure, and would get no reply.
        conn.send(&[b"SET", b"counter", b"7"]);
        assert_eq!(conn.reply().expect("a reply"), ok());
        wait_until("the write fails", || info(&mut conn, "aof_last_write_status") == "err");
        assert!(is_misconf(&conn.call(&["SET", "counter", "8"])));
        let last = RespValue::Bulk(b"7".to_vec());
        assert_eq!(conn.call(&["GET", "counter"]), last);
        let data_dir = node.dir_handle();
        node.signal(signal);
        node.wait(TIMEOUT).expect("it ends");
        let (_node, mut conn) = restart_in(&data_dir, &[]);
        assert_eq!(conn.call(&["GET", "counter"]), last, "after {signal}");
        assert_eq!(conn.call(&["SET", "counter", "0"]), ok());
    }
}

/// The number of records that the server read at startup, from its log.
fn records_loaded(node: &ServerProcess) -> usize {
    // The log also has the lines of earlier starts.
    let first_line = format!("pid={}, just started", node.pid());
    let count = |log: &str| {
        let (_, this_start) = log.split_once(&first_line)?;
        this_start.split_once("has loaded ")?.1.split_once(' ')?.0.parse().ok()
    };
    wait_for(|| count(&node.log()).ok_or_else(|| "the records are counted".to_owned()))
}

#[test]
fn a_start_after_kill_9_reads_what_came_after_the_last_checkpoint() {
    // Keys, hashes and a long string are overwritten and deleted while checkpoints are written.
    // After each kill, the next start reads only part of the records and recovers everything.
    let often = ["--shards", "1", "--checkpoint-bytes", "100kb", "--enable-debug-command", "yes"];
    let (mut server, mut conn) = node(&often);
    let data_dir = server.dir_handle();
    for round in 0..3 {
        let writes = |number: usize| {
            let mut lines = vec![format!("SET key:{number} value:{number}:of:{round}")];
            if number.is_multiple_of(10) {
                lines.push(format!("HSET large field:{number} {round}"));
                lines.push(format!("DEL key:{}", number / 2));
            }
            if number.is_multiple_of(1000) {
                lines.push(format!("SETRANGE long {} here", number * 300));
            }
            lines
        };
        conn.run_pipeline((0..5000).flat_map(writes));
        // The next checkpoint may have begun before these writes. The one after it covers them.
        let checkpoint = || std::fs::read(data_dir.path().join("shard-00.checkpoint")).ok();
        for nth in 0..2 {
            let previous = checkpoint();
            conn.call(&["SET", &format!("padding:{round}:{nth}"), &"v".repeat(1 << 20)]);
            wait_until("a checkpoint is written", || checkpoint() != previous);
        }
        conn.run_pipeline((5000..6000).flat_map(writes));
        let before = digest(&mut conn);
        server.signal("KILL");
        server.wait(TIMEOUT).expect("it ends");
        (server, conn) = restart_in(&data_dir, &often);
        assert_eq!(digest(&mut conn), before, "round {round}: {}", server.log());
        assert!(records_loaded(&server) < 6000 * (round + 1), "round {round}: {}", server.log());
    }
}

#[test]
fn a_corrupt_checkpoint_is_reported_and_not_used() {
    // After a graceful shutdown, `check` accepts it. With a flipped bit anywhere, `check` reports
    // it, startup removes it with a log message, and no data is lost.
    let (mut server, mut conn) = node(&["--shards", "1"]);
    let (data_dir, path) = (server.dir_handle(), server.dir().join("shard-00.checkpoint"));
    for number in 0..500 {
        assert_eq!(conn.call(&["SET", &format!("key:{number}"), "v"]), ok());
    }
    let before = digest(&mut conn);
    for damaged_part in [0, 3, 7, 9] {
        server.signal("TERM");
        assert!(server.wait(TIMEOUT).expect("it ends").success(), "{}", server.log());
        let dir = data_dir.path().to_str().expect("text");
        let (code, text) = run_eagledb(&["check", "--dir", dir]);
        assert!(code == 0 && text.contains("checkpoint: sound"), "{text}");
        let mut bytes = std::fs::read(&path).expect("a checkpoint");
        // Corruption of the trailing padding would not matter.
        let at = (bytes.len() - 64) * damaged_part / 10;
        let at = (at..bytes.len()).find(|at| bytes[*at] != 0).expect("not all is zeros");
        bytes[at] ^= 8;
        std::fs::write(&path, bytes).expect("a file");
        let (code, text) = run_eagledb(&["check", "--dir", dir, "--json"]);
        assert!(code == 1 && text.contains("\"checkpoint\": \"damaged\""), "byte {at}: {text}");
        (server, conn) = restart_in(&data_dir, &["--enable-debug-command", "yes"]);
        assert!(server.wait_for_log("is damaged, or does not fit"), "{}", server.log());
        assert_eq!(digest(&mut conn), before, "byte {at}");
    }
}

#[test]
fn a_checkpoint_that_cannot_be_written_harms_nobody() {
    // A directory is in the way of its file. The error is logged, clients are served, and all data
    // survives kill -9.
    let (server, _) = node(&["--shards", "1"]);
    let data_dir = server.dir_handle();
    drop(server);
    let path = data_dir.path().join("shard-00.checkpoint.new");
    std::fs::create_dir(&path).expect("a directory");
    let (mut server, mut conn) = restart_in(&data_dir, &["--checkpoint-bytes", "10kb"]);
    wait_until("a checkpoint fails", || {
        conn.run_pipeline((0..1000).map(|number| format!("SET key:{number} v")));
        server.log().contains("cannot write a checkpoint: Is a directory")
    });
    server.signal("KILL");
    server.wait(TIMEOUT).expect("it ends");
    let (_server, mut conn) = restart_in(&data_dir, &[]);
    assert_eq!(conn.call(&["DBSIZE"]), RespValue::Integer(1000));
}

#[test]
#[ignore = "long: needs root, to mount a file system"]
fn a_full_disk_refuses_writers_and_nobody_else() {
    // The pool fails to grow with ENOSPC.
    let mount = TmpfsMount::new(24);
    let pools = mount.path().join("pools");
    std::fs::create_dir(&pools).expect("a directory");
    check_full_storage(|| node(&["--shards", "1", "--dir", pools.to_str().expect("text")]));
}

#[test]
fn a_file_size_limit_refuses_writers_and_nobody_else() {
    // The pool fails to grow with EFBIG.
    let dir = Arc::new(TempDir::new().expect("a directory"));
    let limited = RestrictedServer::new("ulimit -f 24576");
    check_full_storage(|| {
        let node = ServerProcess::start_in(&limited.path(), &dir, &["--shards", "1"]);
        let conn = RawClient::connect(node.address());
        (node, conn)
    });
}

#[test]
fn a_file_size_limit_fails_a_save_without_killing_the_server() {
    // The kernel sends SIGXFSZ to the thread that writes, which by default ends the process.
    let limited = RestrictedServer::new("ulimit -f 256");
    let options = ["--pool", "none", "--rdbcompression", "no"];
    let node = ServerProcess::start(&limited.path(), &options);
    let mut conn = RawClient::connect(node.address());
    assert_eq!(conn.call(&["SET", "key", &"v".repeat(1_000_000)]), ok());
    assert!(matches!(conn.call(&["SAVE"]), RespValue::Error(_)));
    assert_eq!(conn.call(&["SET", "key", "short"]), ok());
    assert_eq!(conn.call(&["SAVE"]), ok());
}

/// Fills a node that has 24 MB of storage. Writes then get -OOM, not MISCONF. Reads and deletes
/// continue, writes resume after deletes, and all acknowledged writes survive kill -9.
fn check_full_storage(start: impl Fn() -> (ServerProcess, RawClient)) {
    let (mut node, mut conn) = start();
    let value = "v".repeat(100_000);
    let mut count = 0;
    let error = loop {
        match conn.call(&["SET", &format!("key{count}"), &value]) {
            RespValue::Simple(_) => count += 1,
            other => break other,
        }
        assert!(count < 1_000, "24 MB hold no 100");
    };
    assert!(
        matches!(&error, RespValue::Error(line) if line.starts_with(b"OOM")),
        "after {count}: {error:?}"
    );
    assert!(count > 50, "{count} values of 100 KB fit into 24 MB");
    assert_eq!(conn.call(&["GET", "key0"]), RespValue::Bulk(value.clone().into_bytes()));
    for key in 0..count / 2 {
        assert_eq!(conn.call(&["DEL", &format!("key{key}")]), RespValue::Integer(1));
    }
    // Space is used again as soon as it is safe, which is after a sync or two.
    wait_until("writes resume", || conn.call(&["SET", "again", &value]) == ok());
    node.signal("KILL");
    node.wait(TIMEOUT).expect("it ends");
    let (_node, mut conn) = start();
    assert_eq!(conn.call(&["DBSIZE"]), RespValue::Integer(count - count / 2 + 1));
}

#[test]
#[ignore = "long: needs root, to mount a file system"]
fn deletes_work_after_each_start_on_a_full_disk() {
    // Each delete spans both shards. Each start leaves half-empty extents, which could use up the
    // space reserved for deletes. After a kill it may take a sync or two until there is space.
    let mount = TmpfsMount::new(40);
    let pools = mount.path().join("pools");
    std::fs::create_dir(&pools).expect("a directory");
    let dir = pools.to_str().expect("text").to_owned();
    let start = || {
        let node = ServerProcess::eagledb(&["--shards", "2", "--dir", &dir]);
        let conn = RawClient::connect(node.address());
        (node, conn)
    };
    let (mut node, mut conn) = start();
    let (value, mut count, mut refused) = ("v".repeat(10_000), 0, 0);
    while refused < 20 {
        let is_set = conn.call(&["SET", &format!("key{count}"), &value]) == ok();
        count += 1;
        refused += u32::from(!is_set);
    }
    for round in 0..8 {
        node.signal(if round % 2 == 0 { "TERM" } else { "KILL" });
        node.wait(TIMEOUT).expect("it ends");
        (node, conn) = start();
        let keys: Vec<String> = (0..10).map(|key| format!("key{}", 10 * round + key)).collect();
        let args: Vec<&str> = ["DEL"].into_iter().chain(keys.iter().map(String::as_str)).collect();
        wait_until("the keys are deleted", || matches!(conn.call(&args), RespValue::Integer(_)));
        assert_eq!(
            conn.call(&["EXISTS", &keys[0], &keys[9]]),
            RespValue::Integer(0),
            "round {round}"
        );
    }
}

#[test]
#[ignore = "long: mounts a file system"]
fn a_full_disk_keeps_the_record_of_the_last_stop() {
    // Another program has taken the last block.
    for signal in ["TERM", "KILL"] {
        let mount = TmpfsMount::new(40);
        let start = || ServerProcess::eagledb(&["--dir", mount.path().to_str().expect("text")]);
        let (mut node, filler) = (start(), mount.path().join("filler"));
        std::fs::write(&filler, vec![1; 40 << 20]).expect_err("the disk is full");
        node.signal(signal);
        node.wait(TIMEOUT).expect("it ends");
        std::fs::remove_file(filler).expect("it exists");
        let node = start();
        assert!(node.wait_for_log("Ready to accept"));
        assert_eq!(node.log().contains("The last stop was unclean"), signal == "KILL");
    }
}

#[test]
fn a_command_over_several_shards_is_refused_whole() {
    // One of two shards is full. MSET sets nothing on the other, and DEL deletes on both.
    let (node, mut conn) = node(&["--shards", "2"]);
    assert_eq!(conn.call(&["SET", "{a}first", "1"]), ok());
    wait_until("its pool grows", || {
        info(&mut conn, "eagle_pool_allocated_bytes")
            .parse::<u64>()
            .is_ok_and(|bytes| bytes > 4 << 20)
    });
    assert_eq!(conn.call(&["DEBUG", "STORAGE", "ENOSPC-GROWTH", "1"]), ok());
    let value = "v".repeat(100_000);
    let is_full =
        |reply: &RespValue| matches!(reply, RespValue::Error(line) if line.starts_with(b"OOM"));
    let count = (0..10_000)
        .find(|number| is_full(&conn.call(&["SET", &format!("{{a}}{number}"), &value])))
        .expect("a pool that cannot grow fills up");
    let other = ["{b}", "{c}", "{d}", "{e}", "{f}", "{g}"]
        .into_iter()
        .find(|tag| conn.call(&["SET", &format!("{tag}before"), &value]) == ok())
        .expect("the other shard has space");
    for number in 0..10 {
        let (here, there) = (format!("{{a}}new{number}"), format!("{other}new{number}"));
        let reply = conn.call(&["MSET", &there, "small", &here, &value]);
        let found = conn.call(&["EXISTS", &there, &here]);
        let expected = if is_full(&reply) { 0 } else { 2 };
        assert_eq!(found, RespValue::Integer(expected), "{reply:?}: {}", node.log());
    }
    for number in 0..count.min(10) {
        assert_eq!(
            conn.call(&["DEL", &format!("{{a}}{number}"), &format!("{other}before")]),
            RespValue::Integer(if number == 0 { 2 } else { 1 })
        );
    }
}

#[test]
fn a_cache_with_a_full_pool_takes_long_values_by_the_dozen() {
    // MSETs of 100 to 200 KB over both shards: keys are evicted for them, and none is refused.
    let (node, mut conn) = node(&[
        "--shards",
        "2",
        "--pool-size-max",
        "16mb",
        "--maxmemory",
        "100mb",
        "--maxmemory-policy",
        "allkeys-lru",
    ]);
    let values = [100_000, 150_000, 200_000].map(|len| "v".repeat(len));
    for number in 0..150 {
        let keys: Vec<String> = (0..3).map(|nth| format!("key{number}:{nth}")).collect();
        let pairs = keys.iter().zip(&values).flat_map(|(key, value)| [&key[..], &value[..]]);
        let args: Vec<&str> = ["MSET"].into_iter().chain(pairs).collect();
        assert_eq!(conn.call(&args), ok(), "MSET {number}: {}", node.log());
    }
}

#[test]
fn an_unreadable_page_ends_the_process_and_is_logged() {
    // The file is truncated while it is mapped. Reading a key there terminates the process, which
    // logs the pool and the offset. The next start detects the missing data.
    let (mut server, mut conn) = node(&["--shards", "1"]);
    for key in 0..40 {
        assert_eq!(conn.call(&["SET", &format!("key{key}"), &"v".repeat(1_000_000)]), ok());
    }
    let data_dir = server.dir_handle();
    server.signal("TERM");
    assert!(server.wait(TIMEOUT).expect("it ends").success(), "{}", server.log());
    let (mut server, mut conn) = restart_in(&data_dir, &["--scrub-mb-per-second", "0"]);
    // Until then records are read by system calls, whose errors end nothing.
    wait_until("the pool is verified", || {
        ["eagle_cold_bytes", "eagle_unverified_bytes"].iter().all(|it| info(&mut conn, it) == "0")
    });
    let pool = server.dir().join("shard-00.pool");
    let file = std::fs::File::options().write(true).open(&pool).expect("a pool");
    file.set_len(1 << 20).expect("a shorter file");
    // In one write, because the first request may end the process.
    let gets: Vec<String> = (0..40).map(|key| format!("GET key{key}\r\n")).collect();
    conn.write(gets.concat().as_bytes()).expect("the server reads");
    let status = server.wait(TIMEOUT).expect("it ends");
    assert_eq!(std::os::unix::process::ExitStatusExt::signal(&status), Some(7), "{status}");
    let log = server.log();
    let message = format!("of '{}' can be neither read nor written", pool.display());
    assert!(log.contains("(SIGBUS): byte 0x") && log.contains(&message), "{log}");
    let dir = server.dir().to_str().expect("text").to_owned();
    let (code, text) =
        run_eagledb(&["--port", "0", "--unixsocket", &format!("{dir}/s"), "--dir", &dir]);
    assert!(code == 1 && text.contains("has only 1048576 of its"), "{code}: {text}");
}

#[test]
fn space_that_is_not_needed_goes_back_to_the_file_system() {
    // After FLUSHALL most of the file is hole-punched. The space is reused, the data survives kill
    // -9, and `check` accepts the holes.
    let (mut node, mut conn) = node(&["--shards", "1"]);
    let value = "v".repeat(1_000_000);
    let fill = |conn: &mut RawClient| {
        for key in 0..100 {
            assert_eq!(conn.call(&["SET", &format!("key{key}"), &value]), ok());
        }
    };
    let allocated = |conn: &mut RawClient| {
        info(conn, "eagle_pool_allocated_bytes").parse::<u64>().expect("a number")
    };
    fill(&mut conn);
    assert!(allocated(&mut conn) > 100_000_000);
    assert_eq!(conn.call(&["FLUSHALL"]), ok());
    wait_until("the space is returned", || allocated(&mut conn) < 60_000_000);
    // That figure falls when the holes are requested, and this one rises when they exist.
    wait_until("the holes are punched", || {
        let punched: u64 = info(&mut conn, "eagle_punched_bytes").parse().expect("a number");
        let pool = std::fs::metadata(node.dir().join("shard-00.pool")).expect("a pool");
        punched > 0 && std::os::unix::fs::MetadataExt::blocks(&pool) * 512 < 60_000_000
    });
    let data_dir = node.dir_handle();
    node.signal("KILL");
    node.wait(TIMEOUT).expect("it ends");
    let dir = node.dir().to_str().expect("text").to_owned();
    let (code, text) = run_eagledb(&["check", "--dir", &dir]);
    assert_eq!(code, 0, "{text}");
    let (mut node, mut conn) = restart_in(&data_dir, &[]);
    assert!(allocated(&mut conn) < 60_000_000, "it is found with its holes");
    fill(&mut conn);
    node.signal("KILL");
    node.wait(TIMEOUT).expect("it ends");
    let (code, text) = run_eagledb(&["check", "--dir", &dir]);
    assert_eq!(code, 0, "{text}");
    let (_node, mut conn) = restart_in(&data_dir, &[]);
    for key in 0..100 {
        assert_eq!(conn.call(&["STRLEN", &format!("key{key}")]), RespValue::Integer(1_000_000));
    }
}

#[test]
fn a_pool_that_cannot_grow_keeps_serving() {
    // With injected ENOSPC, writes succeed while they fit and then get -OOM. They resume when there
    // is space again.
    let (node, mut conn) = node(&["--shards", "1"]);
    assert_eq!(conn.call(&["DEBUG", "STORAGE", "ENOSPC-GROWTH"]), ok());
    let value = "v".repeat(1_000_000);
    let mut count = 0;
    let error = loop {
        match conn.call(&["SET", &format!("key{count}"), &value]) {
            RespValue::Simple(_) => count += 1,
            other => break other,
        }
        assert!(count < 10_000, "a pool that does not grow fills up");
    };
    assert!(
        matches!(&error, RespValue::Error(line) if line.starts_with(b"OOM")),
        "after {count}: {error:?}"
    );
    assert!(node.wait_for_log("cannot grow: No space left on device"), "{}", node.log());
    assert_ne!(info(&mut conn, "eagle_growths_failed"), "0");
    assert_eq!(conn.call(&["DEBUG", "STORAGE", "OFF"]), ok());
    wait_until("writes resume", || conn.call(&["SET", "again", &value]) == ok());
}

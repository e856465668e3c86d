//! Tests snapshots of real processes: other servers load them, they are consistent under load, and
//! they stay intact after a crash or on a full disk.

use std::{
    fs,
    path::Path,
    process::Command,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    time::{Duration, Instant},
};

use eagle_resp::RespValue;
use eagle_tests::{
    clock::TestClock,
    mount::TmpfsMount,
    oracles,
    process::{ServerProcess, eagledb_path, run_eagledb},
    raw_client::RawClient,
    wait::wait_until,
};
use tempfile::TempDir;

/// How long anything may take, even on a loaded machine.
const TIMEOUT: Duration = Duration::from_secs(120);

fn ok() -> RespValue {
    RespValue::Simple(b"OK".to_vec())
}

fn text(value: &RespValue) -> String {
    match value {
        RespValue::Bulk(bytes) | RespValue::Simple(bytes) | RespValue::Error(bytes) => {
            String::from_utf8_lossy(bytes).into_owned()
        }
        other => panic!("text, not {other:?}"),
    }
}

fn info(conn: &mut RawClient, field: &str) -> String {
    let all = text(&conn.call(&["INFO", "persistence"]));
    let line = all.lines().find_map(|line| line.strip_prefix(&format!("{field}:")));
    line.unwrap_or_else(|| panic!("{field} is in {all}")).to_owned()
}

/// Waits for the end of a snapshot, and returns whether it succeeded.
fn wait_for_snapshot(conn: &mut RawClient) -> bool {
    let deadline = Instant::now() + TIMEOUT;
    while info(conn, "rdb_bgsave_in_progress") == "1" {
        assert!(Instant::now() < deadline, "the snapshot ends");
        std::thread::sleep(Duration::from_millis(5));
    }
    info(conn, "rdb_last_bgsave_status") == "ok"
}

fn snapshot_of(node: &ServerProcess) -> std::path::PathBuf {
    node.dir().join("snapshots/dump.rdb")
}

/// Starts a third-party server from a snapshot.
fn start_reader(binary: &Path, snapshot: &Path) -> (ServerProcess, RawClient) {
    let data_dir = std::sync::Arc::new(TempDir::new().expect("a temporary directory"));
    fs::copy(snapshot, data_dir.path().join("dump.rdb")).expect("the snapshot is there");
    let arguments = ["--save", "", "--appendonly", "no", "--enable-debug-command", "yes"];
    let server = ServerProcess::start_in(binary, &data_dir, &arguments);
    let conn = RawClient::connect(server.address());
    (server, conn)
}

/// Values of all types, short and long ones, in two databases, some with an expiry.
fn fill(conn: &mut RawClient) {
    let long = "abc".repeat(50_000);
    for n in 0..40 {
        let key = |kind: &str| format!("{kind}:{n}");
        let many: Vec<String> =
            (0..n * n).map(|item| format!("{}", item * 7919 % 10_007)).collect();
        let with = |name: &str, kind: &str, step: usize| -> Vec<String> {
            let items = many.iter().flat_map(|item| std::iter::repeat_n(item.clone(), step));
            [name.to_owned(), key(kind)]
                .into_iter()
                .chain(["1".to_owned()].into_iter().cycle().take(step))
                .chain(items)
                .collect()
        };
        let commands = [
            vec!["SET".to_owned(), key("string"), many.join(",")],
            vec!["SETRANGE".to_owned(), key("long"), (n * 10_000).to_string(), long.clone()],
            with("RPUSH", "list", 1),
            with("SADD", "set", 1),
            with("HSET", "hash", 2),
            with("ZADD", "sorted", 2),
            vec![
                "XADD".to_owned(),
                key("stream"),
                format!("{}-1", n + 1),
                "field".to_owned(),
                "value".to_owned(),
            ],
            vec![
                "XADD".to_owned(),
                key("stream"),
                "*".to_owned(),
                "other".to_owned(),
                "value".to_owned(),
            ],
            vec![
                "XGROUP".to_owned(),
                "CREATE".to_owned(),
                key("stream"),
                "group".to_owned(),
                "0".to_owned(),
            ],
            vec!["PEXPIREAT".to_owned(), key("list"), "4102444800123".to_owned()],
        ];
        for command in commands {
            let args: Vec<&str> = command.iter().map(String::as_str).collect();
            let reply = conn.call(&args);
            assert!(!matches!(reply, RespValue::Error(_)), "{}: {reply:?}", args[0]);
        }
    }
    conn.call(&[
        "XREADGROUP",
        "GROUP",
        "group",
        "consumer",
        "COUNT",
        "1",
        "STREAMS",
        "stream:7",
        ">",
    ]);
    assert_eq!(conn.call(&["SELECT", "5"]), ok());
    assert_eq!(conn.call(&["SET", "elsewhere", "1", "PXAT", "4102444800000"]), ok());
    assert_eq!(conn.call(&["SELECT", "0"]), ok());
}

#[test]
#[ignore = "needs Redis"]
fn other_servers_load_all_types() {
    // From nodes with and without a pool: the digest of all keys is the same, and so are expiries
    // and consumers.
    let readers = oracles::servers();
    for pool in ["file", "none"] {
        let node = ServerProcess::eagledb(&[
            "--pool",
            pool,
            "--shards",
            "2",
            "--enable-debug-command",
            "yes",
        ]);
        let mut conn = RawClient::connect(node.address());
        fill(&mut conn);
        let library = "#!lua name=mine\nredis.register_function('seven', function() return 7 end)";
        assert_eq!(text(&conn.call(&["FUNCTION", "LOAD", library])), "mine");
        assert_eq!(conn.call(&["SAVE"]), ok());
        let digest = conn.call(&["DEBUG", "DIGEST"]);
        for binary in &readers {
            let (_start_reader, mut other) = start_reader(binary, &snapshot_of(&node));
            assert_eq!(
                other.call(&["DEBUG", "DIGEST"]),
                digest,
                "{} reads pool {pool}",
                binary.display()
            );
            for args in [
                &["PEXPIRETIME", "list:9"][..],
                &["XPENDING", "stream:7", "group"],
                &["XLEN", "stream:7"],
                &["STRLEN", "long:39"],
                &["DBSIZE"],
                &["FCALL", "seven", "0"],
            ] {
                assert_eq!(other.call(args), conn.call(args), "{args:?}");
            }
        }
    }
}

#[test]
#[ignore = "needs Redis"]
fn a_snapshot_preserves_stream_idempotency_state() {
    // Another node loads a short and a long stream, and still deduplicates a resent entry. Redis
    // can read the file too.
    let node = ServerProcess::eagledb(&["--pool", "none", "--shards", "2"]);
    let mut conn = RawClient::connect(node.address());
    let long = "x".repeat(2000);
    for (stream, entries) in [("short", 1), ("long", 300)] {
        for _ in 0..entries {
            assert!(matches!(
                conn.call(&["XADD", stream, "*", "field", &long]),
                RespValue::Bulk(_)
            ));
        }
        let settings = ["XCFGSET", stream, "IDMP-DURATION", "5000", "IDMP-MAXSIZE", "20"];
        assert_eq!(conn.call(&settings), ok());
        assert_eq!(conn.call(&["EXPIRE", stream, "10000"]), RespValue::Integer(1));
    }
    let resend = |conn: &mut RawClient, stream: &str| {
        text(&conn.call(&["XADD", stream, "IDMP", "producer", "order-7", "*", "field", "value"]))
    };
    let ids = ["short", "long"].map(|stream| resend(&mut conn, stream));
    assert_eq!(conn.call(&["SAVE"]), ok());
    let snapshot = snapshot_of(&node);
    let path = snapshot.to_str().expect("text");
    let copy =
        ServerProcess::eagledb(&["--pool", "none", "--shards", "2", "--load-snapshot", path]);
    let mut conn = RawClient::connect(copy.address());
    for (stream, id) in ["short", "long"].into_iter().zip(ids) {
        assert_eq!(resend(&mut conn, stream), id, "{stream}");
    }
    let (_start_reader, mut other) = start_reader(&oracles::redis7(), &snapshot);
    for (stream, entries) in [("short", 2), ("long", 301)] {
        assert_eq!(other.call(&["XLEN", stream]), RespValue::Integer(entries));
        assert!(matches!(other.call(&["TTL", stream]), RespValue::Integer(1..)));
    }
}

#[test]
fn consumers_keep_their_times_in_a_copy() {
    // One has stopped, one gets no more entries, and one never got any. A short stream loads as one
    // value, and a long one by commands.
    let clock = TestClock::new();
    let variables: Vec<_> = clock.variables().into_iter().collect();
    let node = ServerProcess::eagledb_with(&variables, &["--pool", "none"]);
    let mut conn = RawClient::connect(node.address());
    let value = (0..500).map(|_| fastrand::alphanumeric()).collect::<String>();
    for (key, entries) in [("short", 3), ("long", 1000)] {
        conn.run_pipeline((0..entries).map(|_| format!("XADD {key} * field {value}")));
        conn.call(&["XGROUP", "CREATE", key, "g", "0"]);
        for (name, count) in [("stopped", "1"), ("starved", "0"), ("new", "1"), ("starved", "1")] {
            conn.call(&["XREADGROUP", "GROUP", "g", name, "COUNT", count, "STREAMS", key, ">"]);
            clock.advance(Duration::from_secs(5));
        }
    }
    assert_eq!(conn.call(&["SAVE"]), ok());
    let snapshot = snapshot_of(&node);
    let arguments = ["--pool", "none", "--load-snapshot", snapshot.to_str().expect("text")];
    let copy = ServerProcess::eagledb_with(&variables, &arguments);
    let mut other = RawClient::connect(copy.address());
    let consumers =
        |conn: &mut RawClient, key| conn.call_when_ready(&["XINFO", "CONSUMERS", key, "g"]);
    for key in ["short", "long"] {
        let expected = consumers(&mut conn, key);
        assert_eq!(consumers(&mut other, key), expected, "{key}");
        let RespValue::Bulk(payload) = conn.call(&["DUMP", key]) else { panic!("no payload") };
        assert_eq!(conn.command(&[b"RESTORE", b"copy", b"0", &payload, b"REPLACE"]), ok());
        assert_eq!(consumers(&mut conn, "copy"), expected, "{key}");
    }
}

#[test]
fn deleted_entries_stay_pending_in_a_snapshot() {
    // They were deleted or trimmed, from streams that load as one value or entry by entry.
    let node = ServerProcess::eagledb(&["--pool", "none"]);
    let (mut conn, mut streams) = (RawClient::connect(node.address()), Vec::new());
    let mut rng = fastrand::Rng::with_seed(0);
    for entries in [5, 300] {
        for cut in ["XDEL # 2-0", "XTRIM # MINID 3", "XTRIM # MAXLEN 0"] {
            let stream = format!("stream:{}", streams.len());
            for id in 1..=entries {
                // Random data stays large after compression.
                let long: String =
                    std::iter::repeat_with(|| rng.alphanumeric()).take(3000).collect();
                conn.call(&["XADD", &stream, &format!("{id}-0"), "field", &long]);
            }
            let group = ["XGROUP CREATE # g 0", "XREADGROUP GROUP g c STREAMS # >"];
            for line in group.into_iter().chain([cut]).map(|line| line.replace('#', &stream)) {
                let reply = conn.call(&line.split(' ').collect::<Vec<_>>());
                assert!(!matches!(reply, RespValue::Error(_)), "{line}: {reply:?}");
            }
            streams.push((stream, entries));
        }
    }
    assert_eq!(conn.call(&["SAVE"]), ok());
    let snapshot = snapshot_of(&node);
    let copy = ServerProcess::eagledb(&["--load-snapshot", snapshot.to_str().expect("text")]);
    let mut other = RawClient::connect(copy.address());
    for (stream, entries) in &streams {
        let pending = other.call(&["XPENDING", stream, "g"]);
        assert!(
            matches!(&pending, RespValue::Array(all) if all[0] == RespValue::Integer(*entries))
        );
        assert_eq!(pending, conn.call(&["XPENDING", stream, "g"]), "{stream}");
    }
}

#[test]
#[ignore = "needs Redis"]
fn a_snapshot_under_load_is_point_in_time() {
    // Clients increment pairs of keys on different shards, each pair in a transaction, and grow
    // large values. In the snapshot each pair is equal, at least what was acknowledged before
    // BGSAVE, and at most what was sent before its reply.
    const PAIRS: usize = 6;
    // A later panic would wait for the clients for ever.
    oracles::redis7();
    for pool in ["file", "none"] {
        let node = ServerProcess::eagledb(&[
            "--pool",
            pool,
            "--shards",
            "2",
            "--enable-debug-command",
            "yes",
        ]);
        let (sent, acknowledged): ([AtomicU64; PAIRS], [AtomicU64; PAIRS]) = Default::default();
        let stop = AtomicBool::new(false);
        std::thread::scope(|scope| {
            for pair in 0..PAIRS {
                let (sent, acknowledged, stop, address) =
                    (&sent[pair], &acknowledged[pair], &stop, node.address());
                scope.spawn(move || {
                    let mut conn = RawClient::connect(address);
                    let [one, other, long] =
                        ["one", "other", "long"].map(|name| format!("{name}:{pair}"));
                    for number in 1_u64.. {
                        if stop.load(Ordering::SeqCst) {
                            break;
                        }
                        sent.store(number, Ordering::SeqCst);
                        let number_text = number.to_string();
                        conn.call(&["MULTI"]);
                        conn.call(&["SET", &one, &number_text]);
                        conn.call(&["RPUSH", &long, &number_text]);
                        conn.call(&["SET", &other, &number_text]);
                        assert!(matches!(conn.call(&["EXEC"]), RespValue::Array(_)));
                        acknowledged.store(number, Ordering::SeqCst);
                    }
                });
            }
            let mut conn = RawClient::connect(node.address());
            for round in 0..4 {
                for number in &acknowledged {
                    let before = number.load(Ordering::SeqCst);
                    wait_until("each client writes", || {
                        number.load(Ordering::SeqCst) > before + 10
                    });
                }
                let least: Vec<u64> =
                    acknowledged.iter().map(|number| number.load(Ordering::SeqCst)).collect();
                assert_eq!(text(&conn.call(&["BGSAVE"])), "Background saving started");
                let most: Vec<u64> =
                    sent.iter().map(|number| number.load(Ordering::SeqCst)).collect();
                assert!(wait_for_snapshot(&mut conn), "{}", node.log());
                let (_start_reader, mut other) =
                    start_reader(&oracles::redis7(), &snapshot_of(&node));
                for pair in 0..PAIRS {
                    let number = |value: RespValue| {
                        if value == RespValue::Null {
                            0
                        } else {
                            text(&value).parse().expect("a number")
                        }
                    };
                    let [one, two] = ["one", "other"]
                        .map(|name| number(other.call(&["GET", &format!("{name}:{pair}")])));
                    assert_eq!(one, two, "pool {pool}, round {round}, pair {pair}");
                    assert!(
                        (least[pair]..=most[pair]).contains(&one),
                        "{} <= {one} <= {}",
                        least[pair],
                        most[pair]
                    );
                    assert_eq!(
                        other.call(&["LLEN", &format!("long:{pair}")]),
                        RespValue::Integer(one as i64)
                    );
                }
            }
            stop.store(true, Ordering::SeqCst);
        });
    }
}

#[test]
#[ignore = "needs Redis"]
fn a_crash_leaves_a_whole_snapshot() {
    // The node is killed at various points of the next snapshot. The file is the old or the new
    // one, and always loads.
    let mut node = ServerProcess::eagledb(&["--shards", "2"]);
    let mut conn = RawClient::connect(node.address());
    fill(&mut conn);
    assert_eq!(conn.call(&["SET", "round", "0"]), ok());
    assert_eq!(conn.call(&["SAVE"]), ok());
    let mut least = 0;
    for round in 1..=8_u64 {
        assert_eq!(conn.call(&["SET", "round", &round.to_string()]), ok());
        assert_eq!(text(&conn.call(&["BGSAVE"])), "Background saving started");
        std::thread::sleep(Duration::from_millis(round * round * 5));
        let data_dir = node.dir_handle();
        node.signal("KILL");
        node.wait(TIMEOUT).expect("it ends");
        let (_start_reader, mut other) = start_reader(&oracles::redis7(), &snapshot_of(&node));
        let saved: u64 = text(&other.call(&["GET", "round"])).parse().expect("a number");
        assert!((least..=round).contains(&saved), "{least} <= {saved} <= {round}");
        least = saved;
        node = ServerProcess::start_in(&eagledb_path(), &data_dir, &[]);
        conn = RawClient::connect(node.address());
        assert_eq!(text(&conn.call(&["GET", "round"])), round.to_string());
    }
    assert_eq!(conn.call(&["SAVE"]), ok());
    let names = fs::read_dir(node.dir().join("snapshots")).expect("a directory").count();
    assert_eq!(names, 1, "nothing is left of snapshots that were not finished");
}

#[test]
#[ignore = "long: needs the right to mount a tmpfs"]
fn a_full_disk_fails_the_snapshot_and_nothing_else() {
    // The old file stays, the reason is logged, writes continue, and the next snapshot succeeds
    // once there is space.
    let mount = TmpfsMount::new(8);
    let data_dir = mount.path().to_str().expect("text");
    let node = ServerProcess::eagledb(&[
        "--pool",
        "none",
        "--shards",
        "2",
        "--rdbcompression",
        "no",
        "--snapshot-dir",
        data_dir,
    ]);
    let mut conn = RawClient::connect(node.address());
    assert_eq!(conn.call(&["SET", "key", "small"]), ok());
    assert_eq!(conn.call(&["SAVE"]), ok());
    let before = fs::read(mount.path().join("dump.rdb")).expect("a snapshot");
    for number in 0..100 {
        assert_eq!(conn.call(&["SET", &format!("key:{number}"), &"v".repeat(200_000)]), ok());
    }
    assert!(text(&conn.call(&["SAVE"])).starts_with("ERR the snapshot failed"));
    assert!(node.wait_for_log("No space left on device"), "{}", node.log());
    assert_eq!(info(&mut conn, "rdb_last_bgsave_status"), "err");
    assert_eq!(fs::read(mount.path().join("dump.rdb")).expect("the old snapshot"), before);
    assert_eq!(
        fs::read_dir(mount.path()).expect("a directory").count(),
        1,
        "what was written takes no space"
    );
    for number in 0..99 {
        assert_eq!(conn.call(&["DEL", &format!("key:{number}")]), RespValue::Integer(1));
    }
    assert_eq!(conn.call(&["SAVE"]), ok());
    assert_eq!(info(&mut conn, "rdb_last_bgsave_status"), "ok");
}

#[test]
#[ignore = "needs Redis"]
fn snapshots_are_taken_as_configured() {
    // Covers save points, an interval and SHUTDOWN, and keeps the configured number of old
    // snapshots.
    let arguments =
        ["--pool", "none", "--shards", "2", "--snapshot-keep", "3", "--dbfilename", "mine.rdb"];
    let clock = TestClock::new();
    let mut node = ServerProcess::eagledb_with(&clock.variables(), &arguments);
    let mut conn = RawClient::connect(node.address());
    let saves = |conn: &mut RawClient| info(conn, "rdb_saves").parse::<u64>().expect("a number");
    assert_eq!(conn.call(&["SET", "key", "1"]), ok());
    assert_eq!(info(&mut conn, "rdb_changes_since_last_save"), "1");
    clock.advance(Duration::from_secs(86_400));
    // Time for a wrong snapshot to begin.
    std::thread::sleep(Duration::from_millis(300));
    assert_eq!(saves(&mut conn), 0, "none is taken by itself");
    assert_eq!(conn.call(&["CONFIG", "SET", "save", "1 1"]), ok());
    wait_until("a snapshot is taken", || {
        clock.advance(Duration::from_secs(1));
        saves(&mut conn) > 0
    });
    assert_eq!(info(&mut conn, "rdb_changes_since_last_save"), "0");
    assert_eq!(conn.call(&["CONFIG", "SET", "save", "", "snapshot-interval", "1"]), ok());
    // Older snapshots are named after the second of their file's time, which the kernel sets.
    let (data_dir, mut dated) = (node.dir().join("snapshots"), std::collections::HashSet::new());
    wait_until("more are taken than kept", || {
        clock.advance(Duration::from_secs(1));
        let files = fs::read_dir(&data_dir).expect("a directory").flatten();
        let names = files.filter_map(|file| file.file_name().into_string().ok());
        dated.extend(names.filter(|name| name.starts_with("mine-")));
        dated.len() >= 3
    });
    assert_eq!(conn.call(&["CONFIG", "SET", "snapshot-interval", "0"]), ok());
    assert!(wait_for_snapshot(&mut conn));
    // One more may have been due.
    wait_until("three are kept", || fs::read_dir(&data_dir).expect("a directory").count() == 3);
    assert_eq!(conn.call(&["SET", "key", "last"]), ok());
    conn.write(b"SHUTDOWN SAVE\r\n").expect("the server reads");
    assert!(node.wait(TIMEOUT).expect("it ends").success());
    let (_start_reader, mut other) = start_reader(&oracles::redis7(), &data_dir.join("mine.rdb"));
    assert_eq!(text(&other.call(&["GET", "key"])), "last");
    let checked =
        Command::new("redis-check-rdb").arg(data_dir.join("mine.rdb")).output().expect("it runs");
    assert!(checked.status.success(), "{}", String::from_utf8_lossy(&checked.stdout));
}

#[test]
#[ignore = "slow"]
fn a_snapshot_of_many_blocks_is_loaded_whole() {
    // Several threads read its blocks. A changed byte in any of them is detected, and the error
    // names the offset.
    let arguments = ["--shards", "2", "--pool", "none", "--enable-debug-command", "yes"];
    let node = ServerProcess::eagledb(&arguments);
    let mut conn = RawClient::connect(node.address());
    fill(&mut conn);
    assert_eq!(conn.call(&["DEBUG", "POPULATE", "40000", "key", "400"]), ok());
    assert_eq!(conn.call(&["CONFIG", "SET", "rdbcompression", "no"]), ok());
    assert_eq!(conn.call(&["SAVE"]), ok());
    let expected = conn.call(&["DEBUG", "DIGEST"]);
    let snapshot = snapshot_of(&node);
    let path = snapshot.to_str().expect("text");
    let arguments = ["--shards", "3", "--enable-debug-command", "yes", "--load-snapshot", path];
    let loaded = ServerProcess::eagledb(&arguments);
    assert_eq!(RawClient::connect(loaded.address()).call(&["DEBUG", "DIGEST"]), expected);
    let bytes = fs::read(&snapshot).expect("a snapshot");
    assert!(bytes.len() > 4 * (4 << 20), "{} bytes are several blocks", bytes.len());
    for offset in [6 << 20, bytes.len() / 2, bytes.len() - 1000] {
        let mut changed = bytes.clone();
        changed[offset] ^= 1;
        fs::write(&snapshot, &changed).expect("written");
        let data_dir = TempDir::new().expect("a directory");
        let dir = data_dir.path().to_str().expect("text");
        let arguments = ["--port", "0", "--shards", "2", "--dir", dir, "--load-snapshot", path];
        let (code, output) = run_eagledb(&arguments);
        assert!(
            code == 1 && output.contains("dump.rdb': ") && output.contains("(at byte "),
            "{output}"
        );
    }
}

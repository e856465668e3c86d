//! Tests migration from Redis: files written by real servers load completely, and a live server is
//! replicated until EagleDB takes over.

use std::{
    fs,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use eagle_resp::RespValue;
use eagle_tests::{
    clock::TestClock,
    cluster::{LONG_TIMEOUT, text},
    group_ports::{GroupWithPorts, call_once},
    oracles,
    ports::free_port,
    process::{ServerProcess, eagledb_path, run_eagledb},
    raw_client::RawClient,
};
use tempfile::TempDir;

/// The timeout for conditions that normally hold quickly.
const TIMEOUT: Duration = Duration::from_secs(60);
const DEBUG: [&str; 2] = ["--enable-debug-command", "yes"];

fn send_command(conn: &mut RawClient, line: &str) -> RespValue {
    conn.call(&line.split(' ').collect::<Vec<_>>())
}

fn expect_ok(conn: &mut RawClient, args: &[&str]) {
    let reply = conn.call(args);
    assert!(!matches!(reply, RespValue::Error(_)), "{args:?}: {reply:?}");
}

/// Keys of each type, short and long, with and without an expiry, in two databases.
fn fill(conn: &mut RawClient) {
    for line in [
        "SET string text",
        "SET integer -1234567",
        "SET expiring soon PXAT 32503680000000",
        "RPUSH list 1 text 70000",
        "SADD integers 1 -5 70000",
        "SADD words a b 3",
        "HSET hash a 1 b text",
        "PEXPIREAT hash 32503680000000",
        "ZADD board 1 a 2.5 b -inf c inf d",
        "XADD stream 1-1 a 1 b 2",
        "XADD stream 1-2 a 3 b 4",
        "XDEL stream 1-2",
        "XGROUP CREATE stream readers 0",
        "XREADGROUP GROUP readers one COUNT 2 STREAMS stream >",
        "PFADD counted a b c",
        "SELECT 3",
        "SET elsewhere 1",
        "SELECT 0",
    ] {
        expect_ok(conn, &line.split(' ').collect::<Vec<_>>());
    }
    let long = "compressible ".repeat(40_000);
    expect_ok(conn, &["SET", "long", &long]);
    // Large enough to be loaded as commands.
    for part in 0..12 {
        let items: Vec<String> =
            (0..1000).map(|item| format!("{part}:{item} {}", "x".repeat(20))).collect();
        let with = |head: &[&'static str], each: &dyn Fn(&str) -> Vec<String>| -> Vec<String> {
            head.iter()
                .map(|word| (*word).to_owned())
                .chain(items.iter().flat_map(|item| each(item)))
                .collect()
        };
        for request in [
            with(&["RPUSH", "many-items"], &|item| vec![item.to_owned()]),
            with(&["SADD", "many-members"], &|item| vec![item.to_owned()]),
            with(&["HSET", "many-fields"], &|item| vec![item.to_owned(), "value".to_owned()]),
            with(&["ZADD", "many-scores"], &|item| vec![item.len().to_string(), item.to_owned()]),
        ] {
            expect_ok(conn, &request.iter().map(String::as_str).collect::<Vec<_>>());
        }
        let add = |number| format!("XADD many-entries {}-{number} field {number:x>26}", part + 1);
        conn.run_pipeline((0..items.len()).step_by(2).map(add));
    }
    expect_ok(conn, &["XGROUP", "CREATE", "many-entries", "group", "2-0"]);
    expect_ok(
        conn,
        &["XREADGROUP", "GROUP", "group", "reader", "COUNT", "9", "STREAMS", "many-entries", ">"],
    );
}

/// All keys with their types, digests and expiries, and the groups of streams.
fn dump_keys(conn: &mut RawClient) -> Vec<String> {
    let mut all = Vec::new();
    for database in ["0", "3"] {
        expect_ok(conn, &["SELECT", database]);
        let RespValue::Array(names) = send_command(conn, "KEYS *") else { panic!("names") };
        for name in names {
            let RespValue::Bulk(name) = name else { panic!("a name") };
            let name = String::from_utf8(name).expect("text");
            let mut line = format!("{database} {name}");
            for command in ["TYPE", "DEBUG DIGEST-VALUE", "PEXPIRETIME"] {
                line += &format!(" {:?}", send_command(conn, &format!("{command} {name}")));
            }
            if line.contains("stream") || name == "many-entries" {
                line += &format!(" {:?}", send_command(conn, &format!("XINFO GROUPS {name}")));
            }
            all.push(line);
        }
    }
    expect_ok(conn, &["SELECT", "0"]);
    all.sort();
    all
}

/// Waits until the node has finished loading, and returns a connection.
fn connect_when_loaded(node: &ServerProcess) -> RawClient {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let mut conn = RawClient::connect(node.address());
        match send_command(&mut conn, "GET nothing") {
            RespValue::Error(line) if line.starts_with(b"LOADING") && Instant::now() < deadline => {
                thread::sleep(Duration::from_millis(10));
            }
            RespValue::Null => return conn,
            other => panic!("{other:?}: {}", node.log()),
        }
    }
}

fn start(data_dir: &Arc<TempDir>, arguments: &[&str]) -> ServerProcess {
    ServerProcess::start_in(
        &eagledb_path(),
        data_dir,
        &[&["--shards", "2"], &DEBUG[..], arguments].concat(),
    )
}

fn stop(mut process: ServerProcess, signal: &str) -> Arc<TempDir> {
    process.signal(signal);
    process.wait(TIMEOUT).expect("it ends");
    process.dir_handle()
}

fn copy_dir(from: &Path, to: &Path) {
    for entry in fs::read_dir(from).expect("a directory") {
        let path = entry.expect("an entry").path();
        let target = to.join(path.file_name().expect("a name"));
        if path.is_dir() {
            fs::create_dir(&target).expect("a directory");
            copy_dir(&path, &target);
        } else {
            fs::copy(&path, &target).expect("a copy");
        }
    }
}

#[test]
#[ignore = "needs Redis"]
fn snapshots_and_logs_of_real_servers_are_loaded_whole() {
    // An empty node imports the files of each server from its directory. A restart does not import
    // them again.
    for binary in oracles::servers() {
        let arguments = [&["--save", "", "--appendonly", "yes"], &DEBUG[..]].concat();
        let other = ServerProcess::start(&binary, &arguments);
        let mut conn = RawClient::connect(other.address());
        fill(&mut conn);
        expect_ok(&mut conn, &["SAVE"]);
        let expected = dump_keys(&mut conn);
        expect_ok(&mut conn, &["SET", "later", "1"]);
        let data_dir = stop(other, "TERM");
        let snapshot = data_dir.path().join("dump.rdb");
        let (code, output) = run_eagledb(&["snapshot", "verify", snapshot.to_str().expect("text")]);
        assert!(code == 0 && output.contains("is sound"), "{output}");

        let import_dir = Arc::new(TempDir::new().expect("a directory"));
        fs::copy(&snapshot, import_dir.path().join("dump.rdb")).expect("a copy");
        let node = start(&import_dir, &[]);
        assert_eq!(dump_keys(&mut connect_when_loaded(&node)), expected, "{}", binary.display());
        expect_ok(&mut connect_when_loaded(&node), &["DEL", "string"]);
        let node = start(&stop(node, "KILL"), &[]);
        assert_eq!(
            dump_keys(&mut connect_when_loaded(&node)).len(),
            expected.len() - 1,
            "{}",
            binary.display()
        );
        drop(node);

        // An AOF does not record a group's entries-read, so compare with the server after it has
        // reloaded its own.
        let other = ServerProcess::start_in(&binary, &data_dir, &arguments);
        let expected = dump_keys(&mut RawClient::connect(other.address()));
        stop(other, "TERM");
        let import_dir = Arc::new(TempDir::new().expect("a directory"));
        copy_dir(data_dir.path(), import_dir.path());
        let node = start(&import_dir, &["--appendonly", "yes"]);
        assert_eq!(
            dump_keys(&mut connect_when_loaded(&node)),
            expected,
            "the log of {}",
            binary.display()
        );
    }
}

#[test]
#[ignore = "needs Redis"]
fn a_corrupt_snapshot_is_rejected_with_its_offset() {
    // The node refuses to start and reports the offset. It loads an intact replacement.
    let other = ServerProcess::redis();
    fill(&mut RawClient::connect(other.address()));
    expect_ok(&mut RawClient::connect(other.address()), &["SAVE"]);
    let expected = dump_keys(&mut RawClient::connect(other.address()));
    let intact = fs::read(other.dir().join("dump.rdb")).expect("a snapshot");
    let data_dir = TempDir::new().expect("a directory");
    let path = data_dir.path().join("dump.rdb");
    let run = |bytes: &[u8]| {
        fs::write(&path, bytes).expect("written");
        let dir = data_dir.path().to_str().expect("text");
        run_eagledb(&["--port", "0", "--shards", "1", "--dir", dir])
    };
    let (code, output) = run(&intact[..intact.len() / 2]);
    assert!(code == 1 && output.contains(&format!("(at byte {})", intact.len() / 2)), "{output}");
    let mut changed = intact.clone();
    // Redis orders its keys randomly, and corruption within a value may be reported by key instead.
    let name = changed.windows(9).position(|bytes| bytes == b"elsewhere").expect("a key");
    changed[name] ^= 1;
    let (code, output) = run(&changed);
    assert!(code == 1 && output.contains("dump.rdb") && output.contains("at byte"), "{output}");
    fs::write(&path, &intact).expect("written");
    let node = start(&Arc::new(data_dir), &[]);
    assert!(node.wait_for_log("An import was interrupted"), "{}", node.log());
    assert_eq!(dump_keys(&mut connect_when_loaded(&node)), expected);
}

#[test]
#[ignore = "needs Redis"]
fn an_interrupted_import_starts_over() {
    // The node is killed at various points. It serves nothing until the import is complete.
    let other = ServerProcess::redis();
    fill(&mut RawClient::connect(other.address()));
    expect_ok(&mut RawClient::connect(other.address()), &["SAVE"]);
    let expected = dump_keys(&mut RawClient::connect(other.address()));
    let mut data_dir = Arc::new(TempDir::new().expect("a directory"));
    let intact = fs::read(other.dir().join("dump.rdb")).expect("a snapshot");
    // Without its last byte the import cannot finish, however late the signal comes.
    for (missing, wait_ms) in [(1, 0), (1, 20), (1, 60), (0, 60), (0, 150), (0, 300)] {
        fs::write(data_dir.path().join("dump.rdb"), &intact[..intact.len() - missing])
            .expect("written");
        let mut child = std::process::Command::new(eagledb_path())
            .args(["--port", "0", "--admin-port", "0", "--shards", "2", "--dir"])
            .arg(data_dir.path())
            .stdout(std::process::Stdio::null())
            .spawn()
            .expect("it starts");
        wait_until("pools are created", &other, || data_dir.path().join("shard-01.pool").exists());
        thread::sleep(Duration::from_millis(wait_ms));
        child.kill().expect("a child");
        child.wait().expect("it ends");
        assert!(missing == 0 || data_dir.path().join("eagle.importing").exists());
    }
    let node = start(&data_dir, &[]);
    assert_eq!(dump_keys(&mut connect_when_loaded(&node)), expected);
    assert!(!data_dir.path().join("eagle.importing").exists());
    data_dir = stop(node, "TERM");
    assert_eq!(dump_keys(&mut connect_when_loaded(&start(&data_dir, &[]))), expected);
}

/// A field of `INFO replication`.
fn replication_field(conn: &mut RawClient, name: &str) -> String {
    let RespValue::Bulk(text) = send_command(conn, "INFO replication") else { panic!("a text") };
    let text = String::from_utf8(text).expect("text");
    text.lines()
        .find_map(|line| line.strip_prefix(&format!("{name}:")))
        .unwrap_or_default()
        .to_owned()
}

fn wait_until(what: &str, node: &ServerProcess, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "{what}: {}", node.log());
        thread::sleep(Duration::from_millis(10));
    }
}

#[test]
#[ignore = "needs Redis"]
fn a_server_is_replicated_and_replaced_without_a_lost_write() {
    // Clients write throughout, and the link breaks once. In the end both have the same data, and
    // EagleDB accepts writes.
    for binary in oracles::servers() {
        let delay = ["--save", "", "--repl-diskless-sync-delay", "0"];
        let other = ServerProcess::start(&binary, &[&delay[..], &DEBUG[..]].concat());
        let mut remote = RawClient::connect(other.address());
        fill(&mut remote);
        let node = ServerProcess::eagledb(&[&["--shards", "2"], &DEBUG[..]].concat());
        let mut local = RawClient::connect(node.address());
        expect_ok(&mut local, &["SET", "of-before", "1"]);
        let should_stop = Arc::new(AtomicBool::new(false));
        let writers: Vec<_> = (0..3)
            .map(|writer| {
                let (address, should_stop) = (other.address(), should_stop.clone());
                thread::spawn(move || {
                    let (mut conn, mut count) = (RawClient::connect(address), 0);
                    while !should_stop.load(Ordering::Acquire) {
                        count += 1;
                        let text = count.to_string();
                        expect_ok(
                            &mut conn,
                            &["SET", &format!("w{writer}:{}", count % 100), &text],
                        );
                        for line in
                            ["MULTI", "INCR a:all", "INCR b:all", "SPOP many-members", "EXEC"]
                        {
                            expect_ok(&mut conn, &line.split(' ').collect::<Vec<_>>());
                        }
                        thread::sleep(Duration::from_millis(5));
                    }
                })
            })
            .collect();
        let port = other.port().to_string();
        expect_ok(&mut local, &["REPLICAOF", "127.0.0.1", &port]);
        wait_until("the link is up", &node, || {
            replication_field(&mut local, "master_link_status") == "up"
        });
        let refused = send_command(&mut local, "SET a 1");
        assert!(matches!(refused, RespValue::Error(line) if line.starts_with(b"READONLY")));
        expect_ok(&mut remote, &["CLIENT", "KILL", "TYPE", "replica"]);
        wait_until("the link resumes", &node, || {
            replication_field(&mut local, "eagle_link_resumptions") == "1"
        });
        should_stop.store(true, Ordering::Release);
        writers.into_iter().for_each(|writer| writer.join().expect("a writer"));
        wait_until("all took effect", &node, || {
            replication_field(&mut local, "slave_repl_offset")
                == replication_field(&mut remote, "master_repl_offset")
        });
        assert_eq!(dump_keys(&mut local), dump_keys(&mut remote), "{}", binary.display());
        expect_ok(&mut local, &["REPLICAOF", "NO", "ONE"]);
        expect_ok(&mut local, &["SET", "a", "1"]);
        assert_eq!(replication_field(&mut local, "role"), "master");
    }
}

#[test]
#[ignore = "needs Redis"]
fn a_group_follows_a_server_and_takes_over_under_writes() {
    // Each node then has all that the server has acknowledged, and the server stays paused.
    for binary in [oracles::redis8(), oracles::valkey9()] {
        let other =
            ServerProcess::start(&binary, &["--save", "", "--repl-diskless-sync-delay", "0"]);
        fill(&mut RawClient::connect(other.address()));
        let group = GroupWithPorts::start(&[&LONG_TIMEOUT[..], &["--shards", "2"]].concat());
        let primary = &group.nodes[group.wait_until_in_sync()].process;
        let (mut local, address) = (RawClient::connect(primary.address()), other.address());
        let writer = thread::spawn(move || {
            let counts = (0..).map_while(|_| call_once(address, &["INCR", "count"]).ok());
            counts.inspect(|_| thread::sleep(Duration::from_millis(2))).last()
        });
        expect_ok(&mut local, &["REPLICAOF", "127.0.0.1", &other.port().to_string()]);
        wait_until("it takes over", primary, || {
            text(&send_command(&mut local, "REPLICAOF TAKE OVER")) == "OK"
        });
        for node in &group.nodes {
            let servers = [address, node.process.address()].map(|it| it.to_string());
            let (code, report) = run_eagledb(&["compare", &servers[0], &servers[1]]);
            assert!(code == 0 && report.contains("differences: 0"), "{report}");
        }
        drop(other);
        let acknowledged = writer.join().expect("a writer");
        assert_eq!(Some(send_command(&mut local, "INCRBY count 0")), acknowledged);
    }
}

#[test]
#[ignore = "needs Valkey"]
fn fields_that_expire_come_with_their_times() {
    // From Valkey 9 and Redis 8, by full sync, by the replication stream and by DUMP.
    for binary in [oracles::valkey9(), oracles::redis8()] {
        let clock = TestClock::new();
        let other = ServerProcess::oracle(&binary, &clock.variables());
        let node = ServerProcess::eagledb_with(&clock.variables(), &[]);
        let mut remote = RawClient::connect(other.address());
        expect_ok(&mut remote, &["CONFIG", "SET", "repl-diskless-sync-delay", "0"]);
        let mut local = RawClient::connect(node.address());
        let expiring = |conn: &mut RawClient, key: &str| {
            expect_ok(conn, &["HSET", key, "token", "secret", "name", "Ada", "soon", "gone"]);
            expect_ok(conn, &["HPEXPIREAT", key, "32503680000000", "FIELDS", "1", "token"]);
            expect_ok(conn, &["HPEXPIRE", key, "3000", "FIELDS", "1", "soon"]);
        };
        expiring(&mut remote, "copied");
        expect_ok(&mut local, &["REPLICAOF", "127.0.0.1", &other.port().to_string()]);
        wait_until("the link is up", &node, || {
            replication_field(&mut local, "master_link_status") == "up"
        });
        expiring(&mut remote, "told");
        for soon in [clock.now_ms() as i64 + 3000, -2] {
            let expected =
                RespValue::Array([32_503_680_000_000, -1, soon].map(RespValue::Integer).to_vec());
            for key in ["copied", "told"] {
                let times = format!("HPEXPIRETIME {key} FIELDS 3 token name soon");
                wait_until("the times are there", &node, || {
                    send_command(&mut local, &times) == expected
                });
            }
            clock.advance(Duration::from_secs(4));
        }
        assert_eq!(replication_field(&mut local, "master_link_status"), "up", "{}", node.log());
        expect_ok(&mut local, &["REPLICAOF", "NO", "ONE"]);
        let RespValue::Bulk(payload) = send_command(&mut remote, "DUMP told") else {
            panic!("a payload")
        };
        local.send(&[b"RESTORE", b"restored", b"0", &payload]);
        assert_eq!(local.reply().expect("a reply"), RespValue::Simple(b"OK".to_vec()));
        assert_eq!(
            send_command(&mut local, "HPEXPIRETIME restored FIELDS 1 token"),
            RespValue::Array(vec![RespValue::Integer(32_503_680_000_000)])
        );
    }
}

#[test]
#[ignore = "needs Redis"]
fn keys_migrate_both_ways() {
    // From EagleDB to Redis and back. Missing keys are reported, and existing ones are only
    // overwritten with REPLACE.
    let clocks = [TestClock::new(), TestClock::new()];
    clocks[1].advance(Duration::from_secs(7));
    let node = ServerProcess::eagledb_with(&clocks[0].variables(), &[]);
    let other = ServerProcess::oracle(&oracles::redis7(), &clocks[1].variables());
    let (mut remote, mut local) =
        (RawClient::connect(other.address()), RawClient::connect(node.address()));
    expect_ok(&mut local, &["MSET", "a", "1", "b", "2", "c", "3"]);
    expect_ok(&mut local, &["PEXPIREAT", "a", "32503680000000"]);
    let migrate = |conn: &mut RawClient, port: u16, rest: &str| {
        send_command(conn, &format!("MIGRATE 127.0.0.1 {port} {rest}"))
    };
    let keys = |conn: &mut RawClient, port: u16, options: &[&str]| {
        let port = port.to_string();
        conn.call(&[&["MIGRATE", "127.0.0.1", &port, "", "0", "60000"], options].concat())
    };
    let ok = RespValue::Simple(b"OK".to_vec());
    assert_eq!(keys(&mut local, other.port(), &["KEYS", "a", "b", "missing"]), ok);
    assert_eq!(send_command(&mut local, "EXISTS a b c"), RespValue::Integer(1));
    assert_eq!(
        send_command(&mut remote, "MGET a b"),
        RespValue::Array(["1", "2"].map(|text| RespValue::Bulk(text.into())).to_vec())
    );
    // The remaining TTL is sent, because clocks may differ.
    let expiry = send_command(&mut remote, "PEXPIRETIME a");
    let ahead_ms = (clocks[1].now_ms() - clocks[0].now_ms()) as i64;
    assert_eq!(expiry, RespValue::Integer(32_503_680_000_000 + ahead_ms));
    assert_eq!(
        migrate(&mut local, other.port(), "a 0 60000"),
        RespValue::Simple(b"NOKEY".to_vec())
    );
    assert_eq!(migrate(&mut local, other.port(), "c 0 60000 COPY"), ok);
    let busy = migrate(&mut local, other.port(), "c 0 60000");
    let expected = b"ERR Target instance replied with error: BUSYKEY";
    assert!(matches!(&busy, RespValue::Error(line) if line.starts_with(expected)));
    assert_eq!(migrate(&mut local, other.port(), "c 0 60000 REPLACE"), ok);
    assert_eq!(keys(&mut remote, node.port(), &["REPLACE", "KEYS", "a", "b", "c"]), ok);
    assert_eq!(
        (send_command(&mut local, "EXISTS a b c"), send_command(&mut remote, "DBSIZE")),
        (RespValue::Integer(3), RespValue::Integer(0))
    );
    let unreachable = migrate(&mut local, free_port(), "c 0 100");
    assert!(matches!(unreachable, RespValue::Error(line) if line.starts_with(b"IOERR")));
}

//! Tests migration from Redis: files written by real servers load completely, and a live server is
//! replicated until EagleDB takes over.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use eagle_resp::Value;
use eagle_tests::{
    process::{Process, eagledb_path, run_eagledb},
    wire::Wire,
};
use tempfile::TempDir;

/// The timeout for conditions that normally hold quickly.
const WAIT: Duration = Duration::from_secs(60);
const DEBUG: [&str; 2] = ["--enable-debug-command", "yes"];

/// The installed third-party servers: Redis 7.0, Valkey 9 and Redis 8.
fn others() -> Vec<PathBuf> {
    let named = named(&["EAGLE_VALKEY9_BIN", "EAGLE_REDIS8_BIN"]);
    [vec![PathBuf::from("redis-server")], named].concat()
}

/// The server binaries that these variables name.
fn named(variables: &[&str]) -> Vec<PathBuf> {
    variables.iter().filter_map(std::env::var_os).map(PathBuf::from).collect()
}

fn ask(wire: &mut Wire, line: &str) -> Value {
    wire.text(&line.split(' ').collect::<Vec<_>>())
}

fn done(wire: &mut Wire, words: &[&str]) {
    let reply = wire.text(words);
    assert!(!matches!(reply, Value::Error(_)), "{words:?}: {reply:?}");
}

/// Keys of each type, short and long, with and without an expiry, in two databases.
fn fill(wire: &mut Wire) {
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
        done(wire, &line.split(' ').collect::<Vec<_>>());
    }
    let long = "compressible ".repeat(40_000);
    done(wire, &["SET", "long", &long]);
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
            done(wire, &request.iter().map(String::as_str).collect::<Vec<_>>());
        }
        for (number, item) in items.iter().enumerate().step_by(2) {
            done(wire, &["XADD", "many-entries", &format!("{}-{number}", part + 1), "field", item]);
        }
    }
    done(wire, &["XGROUP", "CREATE", "many-entries", "group", "2-0"]);
    done(
        wire,
        &["XREADGROUP", "GROUP", "group", "reader", "COUNT", "9", "STREAMS", "many-entries", ">"],
    );
}

/// All keys with their types, digests and expiries, and the groups of streams.
fn shown(wire: &mut Wire) -> Vec<String> {
    let mut all = Vec::new();
    for database in ["0", "3"] {
        done(wire, &["SELECT", database]);
        let Value::Array(names) = ask(wire, "KEYS *") else { panic!("names") };
        for name in names {
            let Value::Bulk(name) = name else { panic!("a name") };
            let name = String::from_utf8(name).expect("text");
            let mut line = format!("{database} {name}");
            for command in ["TYPE", "DEBUG DIGEST-VALUE", "PEXPIRETIME"] {
                line += &format!(" {:?}", ask(wire, &format!("{command} {name}")));
            }
            if line.contains("stream") || name == "many-entries" {
                line += &format!(" {:?}", ask(wire, &format!("XINFO GROUPS {name}")));
            }
            all.push(line);
        }
    }
    done(wire, &["SELECT", "0"]);
    all.sort();
    all
}

/// Waits until the node has finished loading, and returns a connection.
fn loaded(node: &Process) -> Wire {
    let until = Instant::now() + WAIT;
    loop {
        let mut wire = Wire::connect(node.address());
        match ask(&mut wire, "GET nothing") {
            Value::Error(line) if line.starts_with(b"LOADING") && Instant::now() < until => {
                thread::sleep(Duration::from_millis(10));
            }
            Value::Null => return wire,
            other => panic!("{other:?}: {}", node.log()),
        }
    }
}

fn start(folder: &Arc<TempDir>, arguments: &[&str]) -> Process {
    Process::start_in(
        &eagledb_path(),
        folder,
        &[&["--shards", "2"], &DEBUG[..], arguments].concat(),
    )
}

fn end(mut process: Process, signal: &str) -> Arc<TempDir> {
    process.signal(signal);
    process.wait(WAIT).expect("it ends");
    process.folder()
}

fn copied(from: &Path, to: &Path) {
    for entry in fs::read_dir(from).expect("a directory") {
        let path = entry.expect("an entry").path();
        let target = to.join(path.file_name().expect("a name"));
        if path.is_dir() {
            fs::create_dir(&target).expect("a directory");
            copied(&path, &target);
        } else {
            fs::copy(&path, &target).expect("a copy");
        }
    }
}

#[test]
fn snapshots_and_logs_of_real_servers_are_loaded_whole() {
    // An empty node imports the files of each server from its directory. A restart does not import
    // them again.
    for binary in others() {
        let arguments = [&["--save", "", "--appendonly", "yes"], &DEBUG[..]].concat();
        let other = Process::start(&binary, &arguments);
        let mut wire = Wire::connect(other.address());
        fill(&mut wire);
        done(&mut wire, &["SAVE"]);
        let expected = shown(&mut wire);
        done(&mut wire, &["SET", "later", "1"]);
        let folder = end(other, "TERM");
        let snapshot = folder.path().join("dump.rdb");
        let (code, said) = run_eagledb(&["snapshot", "verify", snapshot.to_str().expect("text")]);
        assert!(code == 0 && said.contains("is sound"), "{said}");

        let beside = Arc::new(TempDir::new().expect("a directory"));
        fs::copy(&snapshot, beside.path().join("dump.rdb")).expect("a copy");
        let node = start(&beside, &[]);
        assert_eq!(shown(&mut loaded(&node)), expected, "{}", binary.display());
        done(&mut loaded(&node), &["DEL", "string"]);
        let node = start(&end(node, "KILL"), &[]);
        assert_eq!(shown(&mut loaded(&node)).len(), expected.len() - 1, "{}", binary.display());
        drop(node);

        // An AOF does not record a group's entries-read, so compare with the server after it has
        // reloaded its own.
        let other = Process::start_in(&binary, &folder, &arguments);
        let expected = shown(&mut Wire::connect(other.address()));
        end(other, "TERM");
        let beside = Arc::new(TempDir::new().expect("a directory"));
        copied(folder.path(), beside.path());
        let node = start(&beside, &["--appendonly", "yes"]);
        assert_eq!(shown(&mut loaded(&node)), expected, "the log of {}", binary.display());
    }
}

#[test]
fn a_damaged_snapshot_is_refused_with_its_place() {
    // The node refuses to start and reports the offset. It loads an intact replacement.
    let other = Process::redis();
    fill(&mut Wire::connect(other.address()));
    done(&mut Wire::connect(other.address()), &["SAVE"]);
    let expected = shown(&mut Wire::connect(other.address()));
    let whole = fs::read(other.dir().join("dump.rdb")).expect("a snapshot");
    let folder = TempDir::new().expect("a directory");
    let path = folder.path().join("dump.rdb");
    let run = |bytes: &[u8]| {
        fs::write(&path, bytes).expect("written");
        let dir = folder.path().to_str().expect("text");
        run_eagledb(&["--port", "0", "--shards", "1", "--dir", dir])
    };
    let (code, said) = run(&whole[..whole.len() / 2]);
    assert!(code == 1 && said.contains(&format!("(at byte {})", whole.len() / 2)), "{said}");
    let mut changed = whole.clone();
    // Redis orders its keys randomly, and corruption within a value may be reported by key instead.
    let name = changed.windows(9).position(|bytes| bytes == b"elsewhere").expect("a key");
    changed[name] ^= 1;
    let (code, said) = run(&changed);
    assert!(code == 1 && said.contains("dump.rdb") && said.contains("at byte"), "{said}");
    fs::write(&path, &whole).expect("written");
    let node = start(&Arc::new(folder), &[]);
    assert!(node.says("An import was interrupted"), "{}", node.log());
    assert_eq!(shown(&mut loaded(&node)), expected);
}

#[test]
fn an_interrupted_import_begins_again() {
    // The node is killed at various points. It serves nothing until the import is complete.
    let other = Process::redis();
    fill(&mut Wire::connect(other.address()));
    done(&mut Wire::connect(other.address()), &["SAVE"]);
    let expected = shown(&mut Wire::connect(other.address()));
    let mut folder = Arc::new(TempDir::new().expect("a directory"));
    fs::copy(other.dir().join("dump.rdb"), folder.path().join("dump.rdb")).expect("a copy");
    let mut interrupted = 0;
    for wait_ms in [0, 20, 60, 150, 300] {
        let mut child = std::process::Command::new(eagledb_path())
            .args(["--port", "0", "--admin-port", "0", "--shards", "2", "--dir"])
            .arg(folder.path())
            .stdout(std::process::Stdio::null())
            .spawn()
            .expect("it starts");
        let until = Instant::now() + WAIT;
        while !folder.path().join("shard-01.pool").exists() && Instant::now() < until {
            thread::sleep(Duration::from_millis(1));
        }
        thread::sleep(Duration::from_millis(wait_ms));
        child.kill().expect("it runs");
        child.wait().expect("it ends");
        interrupted += u32::from(folder.path().join("eagle.importing").exists());
    }
    assert!(interrupted > 0, "no import was interrupted");
    let node = start(&folder, &[]);
    assert_eq!(shown(&mut loaded(&node)), expected);
    assert!(!folder.path().join("eagle.importing").exists());
    folder = end(node, "TERM");
    assert_eq!(shown(&mut loaded(&start(&folder, &[]))), expected);
}

/// A field of `INFO replication`.
fn link(wire: &mut Wire, name: &str) -> String {
    let Value::Bulk(text) = ask(wire, "INFO replication") else { panic!("a text") };
    let text = String::from_utf8(text).expect("text");
    text.lines()
        .find_map(|line| line.strip_prefix(&format!("{name}:")))
        .unwrap_or_default()
        .to_owned()
}

fn until(what: &str, node: &Process, mut holds: impl FnMut() -> bool) {
    let end = Instant::now() + WAIT;
    while !holds() {
        assert!(Instant::now() < end, "{what}: {}", node.log());
        thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn a_server_is_followed_and_replaced_without_a_lost_write() {
    // Clients write throughout, and the link breaks once. In the end both have the same data, and
    // EagleDB accepts writes.
    for binary in others() {
        let delay = ["--save", "", "--repl-diskless-sync-delay", "0"];
        let other = Process::start(&binary, &[&delay[..], &DEBUG[..]].concat());
        let mut there = Wire::connect(other.address());
        fill(&mut there);
        let node = Process::eagledb(&[&["--shards", "2"], &DEBUG[..]].concat());
        let mut here = Wire::connect(node.address());
        done(&mut here, &["SET", "of-before", "1"]);
        let ends = Arc::new(AtomicBool::new(false));
        let writers: Vec<_> = (0..3)
            .map(|writer| {
                let (address, ends) = (other.address(), ends.clone());
                thread::spawn(move || {
                    let (mut wire, mut count) = (Wire::connect(address), 0);
                    while !ends.load(Ordering::Acquire) {
                        count += 1;
                        let text = count.to_string();
                        done(&mut wire, &["SET", &format!("w{writer}:{}", count % 100), &text]);
                        for line in
                            ["MULTI", "INCR a:all", "INCR b:all", "SPOP many-members", "EXEC"]
                        {
                            done(&mut wire, &line.split(' ').collect::<Vec<_>>());
                        }
                        thread::sleep(Duration::from_millis(5));
                    }
                })
            })
            .collect();
        let port = other.port().to_string();
        done(&mut here, &["REPLICAOF", "127.0.0.1", &port]);
        until("the link is up", &node, || link(&mut here, "master_link_status") == "up");
        assert!(
            matches!(ask(&mut here, "SET a 1"), Value::Error(line) if line.starts_with(b"READONLY"))
        );
        done(&mut there, &["CLIENT", "KILL", "TYPE", "replica"]);
        until("the link resumes", &node, || link(&mut here, "eagle_link_resumptions") == "1");
        ends.store(true, Ordering::Release);
        writers.into_iter().for_each(|writer| writer.join().expect("a writer"));
        until("all took effect", &node, || {
            link(&mut here, "slave_repl_offset") == link(&mut there, "master_repl_offset")
        });
        assert_eq!(shown(&mut here), shown(&mut there), "{}", binary.display());
        done(&mut here, &["REPLICAOF", "NO", "ONE"]);
        done(&mut here, &["SET", "a", "1"]);
        assert_eq!(link(&mut here, "role"), "master");
    }
}

#[test]
fn fields_that_expire_come_with_their_times() {
    // From Valkey 9 and Redis 8, by full sync, by the replication stream and by DUMP.
    for binary in named(&["EAGLE_VALKEY9_BIN", "EAGLE_REDIS8_BIN"]) {
        let other = Process::start(&binary, &["--save", "", "--repl-diskless-sync-delay", "0"]);
        let (node, mut there) = (Process::eagledb(&[]), Wire::connect(other.address()));
        let mut here = Wire::connect(node.address());
        let expiring = |wire: &mut Wire, key: &str| {
            done(wire, &["HSET", key, "token", "secret", "name", "Ada", "soon", "gone"]);
            done(wire, &["HPEXPIREAT", key, "32503680000000", "FIELDS", "1", "token"]);
            done(wire, &["HPEXPIRE", key, "3000", "FIELDS", "1", "soon"]);
        };
        expiring(&mut there, "copied");
        done(&mut here, &["REPLICAOF", "127.0.0.1", &other.port().to_string()]);
        until("the link is up", &node, || link(&mut here, "master_link_status") == "up");
        expiring(&mut there, "told");
        for key in ["copied", "told"] {
            let times = format!("HPEXPIRETIME {key} FIELDS 3 token name soon");
            let expected = [32_503_680_000_000, -1, -2].map(Value::Integer).to_vec();
            until("the times are there", &node, || {
                ask(&mut here, &times) == Value::Array(expected.clone())
            });
        }
        assert_eq!(link(&mut here, "master_link_status"), "up", "{}", node.log());
        done(&mut here, &["REPLICAOF", "NO", "ONE"]);
        let Value::Bulk(payload) = ask(&mut there, "DUMP told") else { panic!("a payload") };
        here.send(&[b"RESTORE", b"restored", b"0", &payload]);
        assert_eq!(here.reply().expect("a reply"), Value::Simple(b"OK".to_vec()));
        assert_eq!(
            ask(&mut here, "HPEXPIRETIME restored FIELDS 1 token"),
            Value::Array(vec![Value::Integer(32_503_680_000_000)])
        );
    }
}

#[test]
fn keys_migrate_both_ways() {
    // From EagleDB to Redis and back. Missing keys are reported, and existing ones are only
    // overwritten with REPLACE.
    let (other, node) = (Process::redis(), Process::eagledb(&["--shards", "2"]));
    let (mut there, mut here) = (Wire::connect(other.address()), Wire::connect(node.address()));
    done(&mut here, &["MSET", "a", "1", "b", "2", "c", "3"]);
    done(&mut here, &["PEXPIREAT", "a", "32503680000000"]);
    let migrate = |wire: &mut Wire, port: u16, rest: &str| {
        ask(wire, &format!("MIGRATE 127.0.0.1 {port} {rest}"))
    };
    let keys = |wire: &mut Wire, port: u16, options: &[&str]| {
        let port = port.to_string();
        wire.text(&[&["MIGRATE", "127.0.0.1", &port, "", "0", "5000"], options].concat())
    };
    let ok = Value::Simple(b"OK".to_vec());
    assert_eq!(keys(&mut here, other.port(), &["KEYS", "a", "b", "missing"]), ok);
    assert_eq!(ask(&mut here, "EXISTS a b c"), Value::Integer(1));
    assert_eq!(
        ask(&mut there, "MGET a b"),
        Value::Array(["1", "2"].map(|text| Value::Bulk(text.into())).to_vec())
    );
    // The remaining TTL is sent, because clocks may differ.
    let expiry = ask(&mut there, "PEXPIRETIME a");
    assert!(
        matches!(expiry, Value::Integer(at) if (at - 32_503_680_000_000).abs() < 10_000),
        "{expiry:?}"
    );
    assert_eq!(migrate(&mut here, other.port(), "a 0 5000"), Value::Simple(b"NOKEY".to_vec()));
    assert_eq!(migrate(&mut here, other.port(), "c 0 5000 COPY"), ok);
    let busy = migrate(&mut here, other.port(), "c 0 5000");
    assert!(
        matches!(&busy, Value::Error(line) if line.starts_with(b"ERR Target instance replied with \
                                                                error: BUSYKEY"))
    );
    assert_eq!(migrate(&mut here, other.port(), "c 0 5000 REPLACE"), ok);
    assert_eq!(keys(&mut there, node.port(), &["REPLACE", "KEYS", "a", "b", "c"]), ok);
    assert_eq!(
        (ask(&mut here, "EXISTS a b c"), ask(&mut there, "DBSIZE")),
        (Value::Integer(3), Value::Integer(0))
    );
    assert!(
        matches!(migrate(&mut here, 1, "c 0 100"), Value::Error(line) if line.starts_with(b"IOERR"))
    );
}

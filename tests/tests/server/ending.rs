//! Tests graceful shutdown, including during a snapshot and while replicas lag.

use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use eagle_resp::Value;
use eagle_tests::{
    process::{Process, eagledb_path},
    wire::{Wire, encode},
};
use tempfile::TempDir;

const WAIT: Duration = Duration::from_secs(60);

fn ask(wire: &mut Wire, line: &str) -> Value {
    wire.text(&line.split(' ').collect::<Vec<_>>())
}

fn ok() -> Value {
    Value::Simple(b"OK".to_vec())
}

fn has(wire: &mut Wire, line: &str) -> bool {
    let (Value::Bulk(text) | Value::Verbatim { text, .. }) = ask(wire, "INFO") else {
        panic!("a text")
    };
    String::from_utf8(text).expect("text").lines().any(|found| found.starts_with(line))
}

fn until(what: &str, mut is_so: impl FnMut() -> bool) {
    let until = Instant::now() + WAIT;
    while !is_so() {
        assert!(Instant::now() < until, "{what}");
        thread::sleep(Duration::from_millis(5));
    }
}

/// Starts a node that has a snapshot of one key and is writing another of many keys.
fn saving(arguments: &[&str]) -> (Process, Wire, PathBuf) {
    let own = ["--shards", "2", "--pool", "none", "--enable-debug-command", "yes"];
    let node = Process::eagledb(&[&own[..], arguments].concat());
    let mut wire = Wire::connect(node.address());
    assert_eq!(ask(&mut wire, "SET first text"), ok());
    assert_eq!(ask(&mut wire, "SAVE"), ok());
    assert_eq!(ask(&mut wire, "DEBUG POPULATE 200000 key 100"), ok());
    let started = Value::Simple(b"Background saving started".to_vec());
    assert_eq!(ask(&mut wire, "BGSAVE"), started);
    assert_eq!(ask(&mut wire, "SET last text"), ok());
    assert!(has(&mut wire, "rdb_bgsave_in_progress:1"), "it takes a while");
    let folder = node.dir().join("snapshots");
    (node, wire, folder)
}

/// How many of these keys a snapshot has.
fn keys_in(snapshot: &Path, keys: &str) -> Value {
    let dir = snapshot.parent().expect("a directory").to_str().expect("text");
    let reader = Process::start(Path::new("redis-server"), &["--save", "", "--dir", dir]);
    ask(&mut Wire::connect(reader.address()), &format!("EXISTS {keys}"))
}

#[test]
fn a_snapshot_under_way_is_given_up_at_the_end() {
    // Its partial file is removed, and the previous snapshot stays.
    let (mut node, _wire, folder) = saving(&[]);
    let before = fs::read(folder.join("dump.rdb")).expect("the first snapshot");
    let begun = Instant::now();
    node.signal("TERM");
    assert_eq!(node.wait(WAIT).expect("it ends").code(), Some(0), "{}", node.log());
    assert!(begun.elapsed() < Duration::from_secs(10), "{:?}", begun.elapsed());
    let names: Vec<_> = fs::read_dir(&folder)
        .expect("a directory")
        .map(|file| file.expect("a file").file_name())
        .collect();
    assert_eq!(names, ["dump.rdb"], "{}", node.log());
    assert_eq!(fs::read(folder.join("dump.rdb")).expect("it is there"), before);
}

#[test]
fn a_last_snapshot_takes_the_place_of_the_one_under_way() {
    // It includes all later writes. It is taken on SHUTDOWN SAVE, and on a signal if save points
    // are set.
    for (arguments, by_client) in [(&[][..], true), (&["--save", "3600 1"], false)] {
        let (mut node, mut wire, folder) = saving(arguments);
        if by_client {
            wire.write(b"SHUTDOWN SAVE\r\n").expect("the server reads");
        } else {
            node.signal("TERM");
        }
        assert_eq!(node.wait(WAIT).expect("it ends").code(), Some(0), "{}", node.log());
        let found = keys_in(&folder.join("dump.rdb"), "first last key:0 key:199999");
        assert_eq!(found, Value::Integer(4), "{}", node.log());
    }
}

#[test]
fn without_a_pool_the_last_snapshot_has_all_that_was_acknowledged() {
    // Clients increment counters while it is written. Further shutdown requests do not interrupt
    // it, and the next start loads it.
    for by_client in [true, false] {
        let (mut node, mut wire, folder) = saving(&["--save", "3600 1"]);
        let address = node.address();
        let mut other = Wire::connect(address);
        let count = |client: u8| {
            let (mut wire, mut last) = (Wire::connect(address), 0);
            loop {
                let incr = encode(&[b"INCR", format!("count:{client}").as_bytes()]);
                match wire.write(&incr).and_then(|()| wire.reply()) {
                    Ok(Value::Integer(count)) => last = count,
                    _ => return last,
                }
            }
        };
        let counts = thread::scope(|scope| {
            let clients = [0, 1, 2, 3].map(|client| scope.spawn(move || count(client)));
            thread::sleep(Duration::from_millis(50));
            if by_client {
                wire.write(b"SHUTDOWN SAVE\r\n").expect("the server reads");
            } else {
                node.signal("TERM");
            }
            thread::sleep(Duration::from_millis(50));
            other.write(b"SHUTDOWN NOSAVE\r\n").expect("the server reads");
            node.signal("TERM");
            assert_eq!(node.wait(WAIT).expect("it ends").code(), Some(0), "{}", node.log());
            clients.map(|client| client.join().expect("it counts"))
        });
        let dir = folder.to_str().expect("text");
        let reader = Process::start(Path::new("redis-server"), &["--save", "", "--dir", dir]);
        let found =
            ask(&mut Wire::connect(reader.address()), "MGET count:0 count:1 count:2 count:3");
        let expected =
            Value::Array(counts.map(|count| Value::Bulk(count.to_string().into_bytes())).into());
        assert_eq!(found, expected, "{}", node.log());
        let copy = Arc::new(TempDir::new().expect("a temporary directory"));
        fs::create_dir(copy.path().join("snapshots")).expect("a directory");
        fs::copy(folder.join("dump.rdb"), copy.path().join("snapshots/dump.rdb")).expect("a copy");
        let arguments = ["--pool", "none", "--save", "3600 1"];
        let again = Process::start_in(&eagledb_path(), &copy, &arguments);
        let mut wire = Wire::connect(again.address());
        assert_eq!(ask(&mut wire, "MGET count:0 count:1 count:2 count:3"), expected);
    }
}

/// A primary and a suspended Redis replica.
fn lagging(timeout_s: &str) -> (Process, Process) {
    let primary = Process::eagledb(&["--shards", "2", "--shutdown-timeout", timeout_s]);
    let replica = Process::start(Path::new("redis-server"), &["--save", ""]);
    let mut other = Wire::connect(replica.address());
    ask(&mut other, &format!("REPLICAOF 127.0.0.1 {}", primary.port()));
    until("the link is up", || has(&mut other, "master_link_status:up"));
    let mut wire = Wire::connect(primary.address());
    assert_eq!(ask(&mut wire, "SET key 1"), ok());
    assert_eq!(ask(&mut wire, "WAIT 1 0"), Value::Integer(1));
    replica.signal("STOP");
    assert_eq!(ask(&mut wire, "SET key 2"), ok());
    (primary, replica)
}

#[test]
fn the_end_waits_for_replicas_that_lag() {
    // Reads continue and writes wait. The shutdown can be aborted. Once the replica has caught up
    // the node exits, without acknowledging the paused writes.
    let (mut primary, replica) = lagging("600");
    let [mut one, mut two] = [(); 2].map(|()| Wire::connect(primary.address()));
    primary.signal("TERM");
    assert!(primary.says("Waiting for replicas before shutting down."));
    thread::sleep(Duration::from_millis(300));
    one.send(&[b"SET", b"key", b"3"]);
    assert_eq!(ask(&mut two, "GET key"), Value::Bulk(b"2".to_vec()));
    assert_eq!(ask(&mut two, "SHUTDOWN ABORT"), ok());
    assert_eq!(one.reply().expect("a reply"), ok());
    let none = Value::Error(b"ERR No shutdown in progress.".to_vec());
    until("the shutdown is aborted", || ask(&mut two, "SHUTDOWN ABORT") == none);
    two.write(b"SHUTDOWN\r\n").expect("the server reads");
    until("it waits again", || primary.log().matches("Waiting for replicas").count() == 2);
    let mut three = Wire::connect(primary.address());
    assert!(two.is_silent(), "SHUTDOWN gets no reply while it waits");
    assert_eq!(ask(&mut three, "SHUTDOWN ABORT"), ok());
    let called_off = b"ERR Errors trying to SHUTDOWN. Check logs.".to_vec();
    assert_eq!(two.reply().expect("a reply"), Value::Error(called_off));
    two.write(b"SHUTDOWN\r\n").expect("the server reads");
    until("it waits once more", || primary.log().matches("Waiting for replicas").count() == 3);
    thread::sleep(Duration::from_millis(300));
    one.send(&[b"INCR", b"key"]);
    thread::sleep(Duration::from_millis(300));
    assert!(one.is_silent(), "the write is held back");
    replica.signal("CONT");
    assert_eq!(primary.wait(WAIT).expect("it ends").code(), Some(0), "{}", primary.log());
    assert!(one.reply().is_err(), "the write that was held back has no reply");
    assert!(primary.says("1 of 1 replicas are in sync when shutting down."));
    let mut other = Wire::connect(replica.address());
    assert_eq!(ask(&mut other, "GET key"), Value::Bulk(b"3".to_vec()));
    let again = Process::start_in(&eagledb_path(), &primary.folder(), &["--shards", "2"]);
    let mut wire = Wire::connect(again.address());
    assert_eq!(ask(&mut wire, "GET key"), Value::Bulk(b"3".to_vec()));
}

#[test]
fn the_end_waits_for_replicas_no_longer_than_the_timeout() {
    // SHUTDOWN NOW does not wait at all.
    for (request, timeout_s) in [("SHUTDOWN", "1"), ("SHUTDOWN NOW", "600")] {
        let (mut primary, _replica) = lagging(timeout_s);
        let begun = Instant::now();
        let mut wire = Wire::connect(primary.address());
        wire.write(format!("{request}\r\n").as_bytes()).expect("the server reads");
        assert_eq!(primary.wait(WAIT).expect("it ends").code(), Some(0), "{}", primary.log());
        assert_eq!(begun.elapsed() >= Duration::from_secs(1), request == "SHUTDOWN");
    }
}

/// Pipelines INCR and two-key MSET until the server is gone.
fn write_on(address: SocketAddr, [count, left, right]: &[String; 3]) {
    const PIPELINE: usize = 32;
    let mut wire = Wire::connect(address);
    for round in 0_u64.. {
        let (mut request, value) = (Vec::new(), round.to_string());
        for number in 0..PIPELINE {
            request.extend(match number % 8 {
                0 => encode(&[b"MSET", left.as_bytes(), value.as_bytes(), right.as_bytes(), b"-"]),
                _ => encode(&[b"INCR", count.as_bytes()]),
            });
        }
        if wire.write(&request).is_err() || (0..PIPELINE).any(|_| wire.reply().is_err()) {
            return;
        }
    }
}

/// Runs `meanwhile` while clients write on all cores, then waits for the node to exit.
fn ended_under_load(
    folder: &Arc<TempDir>,
    meanwhile: impl FnOnce(&Process, &mut Wire, &str) -> Value,
) -> Value {
    const CLIENTS: usize = 8;
    // The node exits only after it has replied to everything, however long that takes.
    let arguments =
        ["--pool", "file", "--shards", "2", "--sync", "always", "--shutdown-timeout", "600"];
    let mut node = Process::start_in(&eagledb_path(), folder, &arguments);
    let address = node.address();
    let keys: Vec<[String; 3]> = (0..CLIENTS)
        .map(|client| ["count", "left", "right"].map(|name| format!("{name}:{client}")))
        .collect();
    let names = keys.concat().join(" ");
    let seen = thread::scope(|scope| {
        for keys in &keys {
            scope.spawn(move || write_on(address, keys));
        }
        let mut wire = Wire::connect(address);
        let exist = format!("EXISTS {names}");
        until("all write", || ask(&mut wire, &exist) == Value::Integer(3 * CLIENTS as i64));
        thread::sleep(Duration::from_millis(20));
        let seen = meanwhile(&node, &mut wire, &format!("MGET {names}"));
        assert_eq!(node.wait(WAIT).expect("it ends").code(), Some(0), "{}", node.log());
        seen
    });
    let node = Process::start_in(&eagledb_path(), folder, &arguments);
    let found = ask(&mut Wire::connect(node.address()), &format!("MGET {names}"));
    if seen == Value::Null { found } else { assert_same(&seen, found) }
}

fn assert_same(seen: &Value, found: Value) -> Value {
    assert_eq!(seen, &found, "what was there at the pause is there after the restart");
    found
}

#[test]
fn busy_clients_do_not_keep_the_node_from_ending() {
    // They keep sending, both after a signal and after SHUTDOWN.
    for by_client in [true, false] {
        let folder = Arc::new(TempDir::new().expect("a temporary directory"));
        ended_under_load(&folder, |node, wire, _| {
            if by_client {
                wire.write(b"SHUTDOWN\r\n").expect("the server reads");
            } else {
                node.signal("TERM");
            }
            Value::Null
        });
    }
}

#[test]
fn a_busy_script_that_has_written_is_not_waited_for() {
    // SHUTDOWN NOSAVE stops the node immediately, as in Redis. The script's writes are rolled back,
    // and all earlier ones survive.
    let own = ["--pool", "file", "--shards", "2", "--busy-reply-threshold", "50"];
    let mut node = Process::eagledb(&own);
    let (folder, mut wire) = (node.folder(), Wire::connect(node.address()));
    assert_eq!(ask(&mut wire, "SET before 1"), ok());
    let mut runner = Wire::connect(node.address());
    runner.send(&[b"EVAL", b"redis.call('set', 'half', 1) while true do end", b"0"]);
    until("the script is busy", || matches!(ask(&mut wire, "GET half"), Value::Error(_)));
    let begun = Instant::now();
    wire.write(b"SHUTDOWN NOSAVE\r\n").expect("the server reads");
    assert!(node.wait(WAIT).expect("it ends").success(), "{}", node.log());
    assert!(begun.elapsed() < Duration::from_secs(5), "{}", node.log());
    let node = Process::start_in(&eagledb_path(), &folder, &own);
    let found = ask(&mut Wire::connect(node.address()), "MGET before half");
    assert_eq!(found, Value::Array(vec![Value::Bulk(b"1".to_vec()), Value::Null]));
}

#[test]
fn after_a_pause_of_writes_nothing_changes_until_the_end() {
    // In a switchover, the data at the time CLIENT PAUSE replies is what the next server starts
    // from. Single-shard and cross-shard writes are always in flight. Reads continue.
    for _ in 0..5 {
        let folder = Arc::new(TempDir::new().expect("a temporary directory"));
        ended_under_load(&folder, |_, wire, all| {
            assert_eq!(ask(wire, "CLIENT PAUSE 600000 WRITE"), ok());
            let paused = ask(wire, all);
            wire.write(b"SHUTDOWN\r\n").expect("the server reads");
            paused
        });
    }
}

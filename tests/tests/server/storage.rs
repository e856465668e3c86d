//! Tests real processes with file pools: locked, slow, full and failing storage, and recovery after
//! a restart.

use std::{sync::Arc, time::Duration};

use eagle_resp::Value;
use eagle_tests::{
    mount::Mount,
    process::{Process, eagledb_path, run_eagledb},
    wire::Wire,
};
use tempfile::TempDir;

/// How long a process may take to exit, even on a loaded machine.
const WAIT: Duration = Duration::from_secs(60);

fn ok() -> Value {
    Value::Simple(b"OK".to_vec())
}

fn node(arguments: &[&str]) -> (Process, Wire) {
    let all: Vec<&str> = ["--pool", "file", "--enable-debug-command", "yes"]
        .iter()
        .chain(arguments)
        .copied()
        .collect();
    let node = Process::eagledb(&all);
    let wire = Wire::connect(node.address());
    (node, wire)
}

/// Starts a node in the directory of one that has exited.
fn again(folder: &Arc<TempDir>, arguments: &[&str]) -> (Process, Wire) {
    let all: Vec<&str> = ["--pool", "file"].iter().chain(arguments).copied().collect();
    let node = Process::start_in(&eagledb_path(), folder, &all);
    let wire = Wire::connect(node.address());
    (node, wire)
}

fn info(wire: &mut Wire, field: &str) -> String {
    let Value::Bulk(text) = wire.text(&["INFO", "persistence"]) else { panic!("INFO is text") };
    let text = String::from_utf8(text).expect("text");
    let begin = format!("{field}:");
    let line = text.lines().find_map(|line| line.strip_prefix(&begin));
    line.unwrap_or_else(|| panic!("{field} is in {text}")).to_owned()
}

fn is_misconf(reply: &Value) -> bool {
    matches!(reply, Value::Error(line) if line.starts_with(b"MISCONF"))
}

#[test]
fn a_folder_serves_one_process() {
    // The second process exits immediately and names the first. Once that has exited, even by kill
    // -9, the directory is free.
    let (mut first, _) = node(&["--shards", "1"]);
    let dir = first.dir().to_str().expect("text").to_owned();
    let (code, text) =
        run_eagledb(&["--port", "0", "--unixsocket", &format!("{dir}/s"), "--dir", &dir]);
    assert_eq!(code, 1, "{text}");
    assert!(text.contains(&format!("in use by process {}", first.pid())), "{text}");
    let folder = first.folder();
    first.signal("KILL");
    first.wait(WAIT).expect("it ends");
    again(&folder, &[]);
}

/// The reply to DEBUG DIGEST.
fn digest(wire: &mut Wire) -> Value {
    wire.text(&["DEBUG", "DIGEST"])
}

#[test]
fn keys_are_dealt_out_to_another_number_of_shards() {
    // Strings, small and large hashes, expiries and two databases survive resharding from 3 shards
    // to 2, to 5 after kill -9, and back. Without a configured number, the server uses that of the
    // pools.
    let (mut server, mut wire) = node(&["--shards", "3", "--enable-debug-command", "yes"]);
    for number in 0..3000 {
        wire.text(&["SET", &format!("key:{number}"), &format!("value {number}")]);
    }
    wire.text(&["SET", "long", &"long ".repeat(100_000)]);
    wire.text(&["PEXPIREAT", "key:7", "9999999999999"]);
    for number in 0..2000 {
        wire.text(&["HSET", "large", &format!("field:{number}"), "v"]);
    }
    wire.text(&["HSET", "small", "field", "value"]);
    wire.text(&["SELECT", "3"]);
    wire.text(&["SET", "other", "database"]);
    let before = digest(&mut wire);
    for (signal, shards) in [("TERM", "2"), ("KILL", "5"), ("TERM", "3"), ("KILL", "0")] {
        let folder = server.folder();
        server.signal(signal);
        server.wait(WAIT).expect("it ends");
        (server, wire) = again(&folder, &["--shards", shards, "--enable-debug-command", "yes"]);
        assert_eq!(digest(&mut wire), before, "with {shards} shards");
        let Value::Bulk(text) = wire.text(&["INFO", "server"]) else { panic!("INFO is text") };
        let expected = if shards == "0" { "3" } else { shards };
        assert!(String::from_utf8_lossy(&text).contains(&format!("\r\nshards:{expected}\r\n")));
        wire.text(&["SET", "written", shards]);
        wire.text(&["DEL", "written"]);
    }
}

#[test]
fn a_thousand_databases_are_kept() {
    // Keys are set, moved, swapped and flushed in high databases, and survive a graceful shutdown,
    // kill -9 and resharding. There is no database after the last.
    const MANY: [&str; 2] = ["--databases", "1000"];
    let (mut server, mut wire) = node(&[&MANY[..], &["--shards", "2"]].concat());
    let mut ask = |line: &str| wire.text(&line.split(' ').collect::<Vec<_>>());
    for line in ["SELECT 999", "SET here 1", "SET there 2"] {
        assert_eq!(ask(line), ok(), "{line}");
    }
    assert_eq!(ask("MOVE there 500"), Value::Integer(1));
    assert_eq!(ask("COPY here copy DB 700"), Value::Integer(1));
    assert_eq!(ask("SWAPDB 3 700"), ok());
    let out_of_range = Value::Error(b"ERR DB index is out of range".to_vec());
    assert_eq!((ask("SELECT 1000"), ask("SWAPDB 0 1000")), (out_of_range.clone(), out_of_range));
    for (signal, shards) in [("TERM", "2"), ("KILL", "2"), ("TERM", "3")] {
        let folder = server.folder();
        server.signal(signal);
        server.wait(WAIT).expect("it ends");
        (server, wire) = again(&folder, &[&MANY[..], &["--shards", shards]].concat());
        let Value::Bulk(text) = wire.text(&["INFO", "keyspace"]) else { panic!("INFO is text") };
        let text = String::from_utf8(text).expect("text");
        let found: Vec<&str> =
            text.lines().skip(1).filter_map(|line| line.split(',').next()).collect();
        assert_eq!(found, ["db3:keys=1", "db500:keys=1", "db999:keys=1"], "{shards} shards");
    }
    assert_eq!((wire.text(&["SELECT", "3"]), wire.text(&["FLUSHDB"])), (ok(), ok()));
    assert_eq!((wire.text(&["DBSIZE"]), wire.text(&["FLUSHALL"])), (Value::Integer(0), ok()));
    assert_eq!(wire.text(&["SELECT", "999"]), ok());
    assert_eq!(wire.text(&["GET", "here"]), Value::Null);
}

#[test]
fn what_was_acknowledged_is_there_after_kill_9() {
    // In each mode, several times in one directory, the last acknowledged state of sets, overwrites
    // and deletes is recovered.
    for mode in ["always", "everysec", "no"] {
        let (mut node, mut wire) = node(&["--shards", "2", "--sync", mode]);
        let folder = node.folder();
        for round in 0..4 {
            for key in 0..200 {
                let (key, value) = (format!("key{key}"), format!("{mode}-{round}-{key}"));
                wire.send(&[b"SET", key.as_bytes(), value.as_bytes()]);
                let reply = wire.reply().unwrap_or_else(|error| panic!("{error}: {}", node.log()));
                assert_eq!(reply, ok());
            }
            assert_eq!(wire.text(&["DEL", &format!("key{round}")]), Value::Integer(1));
            node.signal("KILL");
            node.wait(WAIT).expect("it ends");
            (node, wire) = again(&folder, &["--sync", mode]);
            assert_eq!(
                wire.text(&["DBSIZE"]),
                Value::Integer(199),
                "{mode}, round {round}: {}",
                node.log()
            );
            for key in 0..200 {
                let expected = if key == round {
                    Value::Null
                } else {
                    Value::Bulk(format!("{mode}-{round}-{key}").into_bytes())
                };
                assert_eq!(
                    wire.text(&["GET", &format!("key{key}")]),
                    expected,
                    "{mode}, round {round}"
                );
            }
            assert_eq!(info(&mut wire, "loading"), "0");
        }
    }
}

#[test]
fn what_was_acknowledged_is_there_after_an_orderly_end() {
    // Covers SIGTERM and SHUTDOWN, which always persists, with values of all sizes. The next start
    // reports how many keys it loaded.
    let (mut node, mut wire) = node(&["--shards", "2"]);
    let folder = node.folder();
    let sizes = [0, 1, 100, 5_000, 100_000, 3_000_000];
    for (nth, size) in sizes.into_iter().enumerate() {
        assert_eq!(wire.text(&["SET", &format!("key{nth}"), &"v".repeat(size)]), ok());
    }
    for end in ["TERM", "SHUTDOWN", "SHUTDOWN SAVE"] {
        match end {
            "TERM" => node.signal("TERM"),
            _ => wire.send(&end.split(' ').map(str::as_bytes).collect::<Vec<_>>()),
        }
        assert!(node.wait(WAIT).expect("it ends").success(), "{}", node.log());
        (node, wire) = again(&folder, &[]);
        for (nth, size) in sizes.into_iter().enumerate() {
            let Value::Bulk(value) = wire.text(&["GET", &format!("key{nth}")]) else {
                panic!("after {end}: key{nth}")
            };
            assert_eq!(value.len(), size);
        }
        assert_eq!(
            info(&mut wire, "rdb_last_load_keys_loaded"),
            sizes.len().to_string(),
            "after {end}"
        );
    }
}

#[test]
fn a_slow_sync_keeps_those_waiting_who_asked_for_it() {
    // Syncs take an hour. Reads, PING and writes under everysec are served meanwhile, and WAITAOF
    // reports no sync. A connection that requires a sync gets no reply.
    let (node, mut wire) = node(&["--shards", "2"]);
    assert_eq!(wire.text(&["SET", "before", "1"]), ok());
    assert_eq!(wire.text(&["DEBUG", "STORAGE", "DELAY-SYNC", "3600000"]), ok());
    for key in 0..100 {
        assert_eq!(wire.text(&["SET", &format!("key{key}"), "v"]), ok());
        assert_eq!(wire.text(&["GET", "before"]), Value::Bulk(b"1".to_vec()));
    }
    let mut strict = Wire::connect(node.address());
    assert_eq!(strict.text(&["CLIENT", "DURABILITY", "always"]), ok());
    strict.send(&[b"SET", b"key0", b"w"]);
    assert_eq!(wire.text(&["PING"]), Value::Simple(b"PONG".to_vec()));
    let none = Value::Array(vec![Value::Integer(0), Value::Integer(0)]);
    assert_eq!(wire.text(&["WAITAOF", "1", "0", "100"]), none);
    assert_ne!(info(&mut wire, "aof_pending_bio_fsync"), "0");
    assert!(strict.is_silent(), "an unsynced write is not acknowledged under always");
}

#[test]
fn short_writes_are_done_in_full() {
    // Each write completes in two parts. No client sees an error, and acknowledged writes survive
    // kill -9.
    let (mut node, mut wire) = node(&["--shards", "1", "--sync", "always"]);
    assert_eq!(wire.text(&["DEBUG", "STORAGE", "SHORT-WRITE"]), ok());
    for key in 0..50 {
        assert_eq!(wire.text(&["SET", &format!("key{key}"), &"v".repeat(10_000)]), ok());
    }
    let folder = node.folder();
    node.signal("KILL");
    node.wait(WAIT).expect("it ends");
    let (_node, mut wire) = again(&folder, &[]);
    assert_eq!(wire.text(&["DBSIZE"]), Value::Integer(50));
}

#[test]
fn failed_writes_and_syncs_are_final() {
    // The waiting client is closed. Writes stay rejected after the storage recovers, reads are
    // served, and INFO shows the error. The process shuts down cleanly, and the next start is
    // unaffected.
    for fault in ["FAIL-WRITE", "FAIL-SYNC"] {
        let (mut node, mut wire) = node(&["--shards", "1", "--sync", "always"]);
        assert_eq!(wire.text(&["SET", "before", "1"]), ok());
        assert_eq!(info(&mut wire, "aof_last_write_status"), "ok");
        assert_eq!(wire.text(&["DEBUG", "STORAGE", fault, "5"]), ok());
        let mut writer = Wire::connect(node.address());
        writer.send(&[b"SET", b"key", b"v"]);
        assert!(writer.reply().is_err(), "{fault}: nothing is acknowledged");
        assert_eq!(wire.text(&["DEBUG", "STORAGE", "OFF"]), ok());
        assert!(is_misconf(&wire.text(&["SET", "key", "w"])), "{fault}");
        assert_eq!(wire.text(&["GET", "before"]), Value::Bulk(b"1".to_vec()));
        assert_eq!(info(&mut wire, "aof_last_write_status"), "err");
        assert!(node.says("Input/output error"), "{}", node.log());
        let folder = node.folder();
        node.signal("TERM");
        assert!(node.wait(WAIT).expect("it ends").success(), "{}", node.log());
        let (_node, mut wire) = again(&folder, &[]);
        assert_eq!(wire.text(&["GET", "before"]), Value::Bulk(b"1".to_vec()), "{fault}");
        assert_eq!(wire.text(&["SET", "key", "w"]), ok());
    }
}

#[test]
fn a_write_that_finds_no_space_is_tried_again() {
    // The waiting client gets its reply once there is space. Meanwhile other writes are rejected,
    // and reads are served.
    for mode in ["always", "everysec"] {
        let (node, mut wire) = node(&["--shards", "1", "--sync", mode]);
        assert_eq!(wire.text(&["SET", "before", "1"]), ok());
        assert_eq!(wire.text(&["DEBUG", "STORAGE", "FAIL-WRITE", "28"]), ok());
        let mut writer = Wire::connect(node.address());
        writer.send(&[b"SET", b"key", b"v"]);
        assert!(node.says("There is no space for a write"), "{}", node.log());
        assert!(is_misconf(&wire.text(&["SET", "other", "w"])), "{mode}");
        assert_eq!(wire.text(&["GET", "before"]), Value::Bulk(b"1".to_vec()));
        assert_eq!(wire.text(&["DEBUG", "STORAGE", "OFF"]), ok());
        assert_eq!(writer.reply().expect("there is room"), ok(), "{mode}");
        let goes_on = (0..600).any(|_| {
            std::thread::sleep(Duration::from_millis(100));
            wire.text(&["SET", "other", "w"]) == ok()
        });
        assert!(goes_on, "{mode}: {}", node.log());
        let folder = node.folder();
        node.signal("KILL");
        drop(node);
        let (_node, mut wire) = again(&folder, &[]);
        assert_eq!(
            wire.text(&["MGET", "key", "other"]),
            Value::Array([b"v", b"w"].map(|v| Value::Bulk(v.to_vec())).into())
        );
    }
}

#[test]
fn what_was_acknowledged_before_a_write_failed_is_kept() {
    // Under everysec, replies are sent before the write, which then fails. Further writes are
    // rejected. Acknowledged ones stay readable and survive both a shutdown and a kill.
    for signal in ["TERM", "KILL"] {
        let (mut node, mut wire) = node(&["--shards", "1", "--sync", "everysec"]);
        assert_eq!(wire.text(&["DEBUG", "STORAGE", "FAIL-WRITE", "5"]), ok());
        let refused = (0..100_000).find(|number| {
            let reply = wire.text(&["SET", "counter", &number.to_string()]);
            assert!(reply == ok() || is_misconf(&reply), "{reply:?}");
            reply != ok()
        });
        let last = refused.expect("a write is tried within a second") - 1;
        let last = Value::Bulk(last.to_string().into_bytes());
        assert_eq!(wire.text(&["GET", "counter"]), last);
        assert_eq!(info(&mut wire, "aof_last_write_status"), "err");
        let folder = node.folder();
        node.signal(signal);
        node.wait(WAIT).expect("it ends");
        let (_node, mut wire) = again(&folder, &[]);
        assert_eq!(wire.text(&["GET", "counter"]), last, "after {signal}");
        assert_eq!(wire.text(&["SET", "counter", "0"]), ok());
    }
}

/// The number of records that the server read at startup, from its log.
fn records_loaded(node: &Process) -> usize {
    assert!(node.says("has loaded "), "it has loaded something");
    let log = node.log();
    let (_, behind) =
        log.split_once("has loaded ").unwrap_or_else(|| panic!("it has loaded something: {log}"));
    behind
        .split_once(' ')
        .and_then(|(number, _)| number.parse().ok())
        .unwrap_or_else(|| panic!("a number: {log}"))
}

#[test]
fn a_start_after_kill_9_reads_what_came_after_the_last_checkpoint() {
    // Keys, hashes and a long string are overwritten and deleted while checkpoints are written.
    // After each kill, the next start reads only part of the records and recovers everything.
    let often = ["--shards", "1", "--checkpoint-bytes", "100kb", "--enable-debug-command", "yes"];
    let (mut server, mut wire) = node(&often);
    let folder = server.folder();
    for round in 0..3 {
        for number in 0..6000 {
            wire.text(&["SET", &format!("key:{number}"), &format!("value {number} of {round}")]);
            if number % 10 == 0 {
                wire.text(&["HSET", "large", &format!("field:{number}"), &round.to_string()]);
                wire.text(&["DEL", &format!("key:{}", number / 2)]);
            }
            if number % 1000 == 0 {
                wire.text(&["SETRANGE", "long", &(number * 300).to_string(), "here"]);
            }
        }
        let path = server.dir().join("shard-00.checkpoint");
        let has_come = (0..600).any(|_| {
            std::thread::sleep(Duration::from_millis(20));
            // The first checkpoint is taken as early as possible, and may cover little.
            path.exists() && server.log().matches("wrote a checkpoint").count() > 1
        });
        assert!(has_come, "{}", server.log());
        let before = digest(&mut wire);
        server.signal("KILL");
        server.wait(WAIT).expect("it ends");
        (server, wire) = again(&folder, &often);
        assert_eq!(digest(&mut wire), before, "round {round}: {}", server.log());
        assert!(records_loaded(&server) < 6000 * (round + 1), "round {round}: {}", server.log());
    }
}

#[test]
fn a_damaged_checkpoint_is_named_and_not_used() {
    // After a graceful shutdown, `check` accepts it. With a flipped bit anywhere, `check` reports
    // it, startup removes it with a log message, and no data is lost.
    let (mut server, mut wire) = node(&["--shards", "1"]);
    let (folder, path) = (server.folder(), server.dir().join("shard-00.checkpoint"));
    for number in 0..500 {
        assert_eq!(wire.text(&["SET", &format!("key:{number}"), "v"]), ok());
    }
    let before = digest(&mut wire);
    for damaged_part in [0, 3, 7, 9] {
        server.signal("TERM");
        assert!(server.wait(WAIT).expect("it ends").success(), "{}", server.log());
        let dir = folder.path().to_str().expect("text");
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
        (server, wire) = again(&folder, &["--enable-debug-command", "yes"]);
        assert!(server.says("is damaged, or does not fit"), "{}", server.log());
        assert_eq!(digest(&mut wire), before, "byte {at}");
    }
}

#[test]
fn a_checkpoint_that_cannot_be_written_harms_nobody() {
    // A directory is in the way of its file. The error is logged, clients are served, and all data
    // survives kill -9.
    let (server, _) = node(&["--shards", "1"]);
    let folder = server.folder();
    drop(server);
    let path = folder.path().join("shard-00.checkpoint.new");
    std::fs::create_dir(&path).expect("a directory");
    let (mut server, mut wire) = again(&folder, &["--checkpoint-bytes", "10kb"]);
    let has_come = (0..600).any(|nth| {
        for number in 0..1000 {
            assert_eq!(wire.text(&["SET", &format!("key:{number}"), &nth.to_string()]), ok());
        }
        server.log().contains("cannot write a checkpoint: Is a directory")
    });
    assert!(has_come, "{}", server.log());
    server.signal("KILL");
    server.wait(WAIT).expect("it ends");
    let (_server, mut wire) = again(&folder, &[]);
    assert_eq!(wire.text(&["DBSIZE"]), Value::Integer(1000));
}

#[test]
fn a_full_disk_refuses_writers_and_nobody_else() {
    // A full disk gives -OOM, not MISCONF. Reads and deletes continue, writes resume after deletes,
    // and all acknowledged writes survive kill -9.
    let Some(mount) = Mount::new(24) else { return };
    let pools = mount.path().join("pools");
    std::fs::create_dir(&pools).expect("a directory");
    let dir = pools.to_str().expect("text").to_owned();
    let start = || {
        let node = Process::eagledb(&["--pool", "file", "--shards", "1", "--dir", &dir]);
        let wire = Wire::connect(node.address());
        (node, wire)
    };
    let (mut node, mut wire) = start();
    let value = "v".repeat(100_000);
    let mut count = 0;
    let refusal = loop {
        match wire.text(&["SET", &format!("key{count}"), &value]) {
            Value::Simple(_) => count += 1,
            other => break other,
        }
        assert!(count < 1_000, "24 MB hold no 100");
    };
    assert!(
        matches!(&refusal, Value::Error(line) if line.starts_with(b"OOM")),
        "after {count}: {refusal:?}"
    );
    assert!(count > 50, "{count} values of 100 KB fit into 24 MB");
    assert_eq!(wire.text(&["GET", "key0"]), Value::Bulk(value.clone().into_bytes()));
    for key in 0..count / 2 {
        assert_eq!(wire.text(&["DEL", &format!("key{key}")]), Value::Integer(1));
    }
    // Space is used again as soon as it is safe, which is after a sync or two.
    let again = (0..600).any(|_| {
        std::thread::sleep(Duration::from_millis(100));
        wire.text(&["SET", "again", &value]) == ok()
    });
    assert!(again, "there is space after deletes: {}", node.log());
    node.signal("KILL");
    node.wait(WAIT).expect("it ends");
    let (_node, mut wire) = start();
    assert_eq!(wire.text(&["DBSIZE"]), Value::Integer(count - count / 2 + 1));
}

#[test]
fn deletes_go_on_after_each_start_on_a_full_disk() {
    // Each delete spans both shards. Each start leaves half-empty extents, which could use up the
    // space reserved for deletes. After a kill it may take a sync or two until there is space.
    let Some(mount) = Mount::new(40) else { return };
    let pools = mount.path().join("pools");
    std::fs::create_dir(&pools).expect("a directory");
    let dir = pools.to_str().expect("text").to_owned();
    let start = || {
        let node = Process::eagledb(&["--pool", "file", "--shards", "2", "--dir", &dir]);
        let wire = Wire::connect(node.address());
        (node, wire)
    };
    let (mut node, mut wire) = start();
    let (value, mut count, mut refused) = ("v".repeat(10_000), 0, 0);
    while refused < 20 {
        let is_set = wire.text(&["SET", &format!("key{count}"), &value]) == ok();
        count += 1;
        refused += u32::from(!is_set);
    }
    for round in 0..8 {
        node.signal(if round % 2 == 0 { "TERM" } else { "KILL" });
        node.wait(WAIT).expect("it ends");
        (node, wire) = start();
        let keys: Vec<String> = (0..10).map(|key| format!("key{}", 10 * round + key)).collect();
        let words: Vec<&str> = ["DEL"].into_iter().chain(keys.iter().map(String::as_str)).collect();
        let is_gone = (0..100).any(|_| {
            matches!(wire.text(&words), Value::Integer(_)) || {
                std::thread::sleep(Duration::from_millis(100));
                false
            }
        });
        assert!(is_gone, "round {round}: {}", node.log());
        assert_eq!(wire.text(&["EXISTS", &keys[0], &keys[9]]), Value::Integer(0), "round {round}");
    }
}

#[test]
fn a_command_over_several_shards_is_refused_whole() {
    // One of two shards is full. MSET sets nothing on the other, and DEL deletes on both.
    let (node, mut wire) = node(&["--shards", "2", "--pool-size-max", "16mb"]);
    let value = "v".repeat(100_000);
    let is_full = |reply: &Value| matches!(reply, Value::Error(line) if line.starts_with(b"OOM"));
    let count = (0..10_000)
        .find(|number| is_full(&wire.text(&["SET", &format!("{{a}}{number}"), &value])))
        .expect("a pool with a limit fills up");
    let other = ["{b}", "{c}", "{d}", "{e}", "{f}", "{g}"]
        .into_iter()
        .find(|tag| wire.text(&["SET", &format!("{tag}before"), &value]) == ok())
        .expect("the other shard has space");
    for number in 0..10 {
        let (here, there) = (format!("{{a}}new{number}"), format!("{other}new{number}"));
        let reply = wire.text(&["MSET", &there, "small", &here, &value]);
        let found = wire.text(&["EXISTS", &there, &here]);
        let expected = if is_full(&reply) { 0 } else { 2 };
        assert_eq!(found, Value::Integer(expected), "{reply:?}: {}", node.log());
    }
    for number in 0..count.min(10) {
        assert_eq!(
            wire.text(&["DEL", &format!("{{a}}{number}"), &format!("{other}before")]),
            Value::Integer(if number == 0 { 2 } else { 1 })
        );
    }
}

#[test]
fn a_cache_with_a_full_pool_takes_long_values_by_the_dozen() {
    // MSETs of 100 to 200 KB over both shards: keys are evicted for them, and none is refused.
    let (node, mut wire) = node(&[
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
        let words: Vec<&str> = ["MSET"].into_iter().chain(pairs).collect();
        assert_eq!(wire.text(&words), ok(), "MSET {number}: {}", node.log());
    }
}

#[test]
fn a_page_that_cannot_be_read_ends_the_process_by_its_name() {
    // The file is truncated while it is mapped. Reading a key there terminates the process, which
    // logs the pool and the offset. The next start detects the missing data.
    let (mut server, mut wire) = node(&["--shards", "1"]);
    for key in 0..40 {
        assert_eq!(wire.text(&["SET", &format!("key{key}"), &"v".repeat(1_000_000)]), ok());
    }
    let folder = server.folder();
    server.signal("TERM");
    assert!(server.wait(WAIT).expect("it ends").success(), "{}", server.log());
    let (mut server, mut wire) = again(&folder, &["--scrub-mb-per-second", "0"]);
    let pool = server.dir().join("shard-00.pool");
    let file = std::fs::File::options().write(true).open(&pool).expect("a pool");
    file.set_len(1 << 20).expect("a shorter file");
    for key in 0..40 {
        wire.send(&[b"GET", format!("key{key}").as_bytes()]);
    }
    let status = server.wait(WAIT).expect("it ends");
    assert_eq!(std::os::unix::process::ExitStatusExt::signal(&status), Some(7), "{status}");
    let log = server.log();
    let said = format!("of '{}' can be neither read nor written", pool.display());
    assert!(log.contains("(SIGBUS): byte 0x") && log.contains(&said), "{log}");
    let dir = server.dir().to_str().expect("text").to_owned();
    let (code, text) = run_eagledb(&[
        "--port",
        "0",
        "--pool",
        "file",
        "--unixsocket",
        &format!("{dir}/s"),
        "--dir",
        &dir,
    ]);
    assert!(code == 1 && text.contains("damaged places"), "{code}: {text}");
}

#[test]
fn space_that_is_not_needed_goes_back_to_the_file_system() {
    // After FLUSHALL most of the file is hole-punched. The space is reused, the data survives kill
    // -9, and `check` accepts the holes.
    let (mut node, mut wire) = node(&["--shards", "1"]);
    let value = "v".repeat(1_000_000);
    let fill = |wire: &mut Wire| {
        for key in 0..100 {
            assert_eq!(wire.text(&["SET", &format!("key{key}"), &value]), ok());
        }
    };
    let allocated = |wire: &mut Wire| {
        info(wire, "eagle_pool_allocated_bytes").parse::<u64>().expect("a number")
    };
    fill(&mut wire);
    assert!(allocated(&mut wire) > 100_000_000);
    assert_eq!(wire.text(&["FLUSHALL"]), ok());
    let is_given_back = (0..600).any(|_| {
        std::thread::sleep(Duration::from_millis(100));
        allocated(&mut wire) < 60_000_000
    });
    assert!(is_given_back, "{} bytes: {}", allocated(&mut wire), node.log());
    assert_ne!(info(&mut wire, "eagle_punched_bytes"), "0");
    let folder = node.folder();
    node.signal("KILL");
    node.wait(WAIT).expect("it ends");
    let dir = node.dir().to_str().expect("text").to_owned();
    let (code, text) = run_eagledb(&["check", "--dir", &dir]);
    assert_eq!(code, 0, "{text}");
    let (mut node, mut wire) = again(&folder, &[]);
    assert!(allocated(&mut wire) < 60_000_000, "it is found with its holes");
    fill(&mut wire);
    node.signal("KILL");
    node.wait(WAIT).expect("it ends");
    let (code, text) = run_eagledb(&["check", "--dir", &dir]);
    assert_eq!(code, 0, "{text}");
    let (_node, mut wire) = again(&folder, &[]);
    for key in 0..100 {
        assert_eq!(wire.text(&["STRLEN", &format!("key{key}")]), Value::Integer(1_000_000));
    }
}

#[test]
fn a_pool_that_cannot_grow_goes_on_with_what_it_has() {
    // With injected ENOSPC, writes succeed while they fit and then get -OOM. They resume when there
    // is space again.
    let (node, mut wire) = node(&["--shards", "1"]);
    assert_eq!(wire.text(&["DEBUG", "STORAGE", "ENOSPC-GROWTH"]), ok());
    let value = "v".repeat(1_000_000);
    let mut count = 0;
    let refusal = loop {
        match wire.text(&["SET", &format!("key{count}"), &value]) {
            Value::Simple(_) => count += 1,
            other => break other,
        }
        assert!(count < 10_000, "a pool that does not grow fills up");
    };
    assert!(
        matches!(&refusal, Value::Error(line) if line.starts_with(b"OOM")),
        "after {count}: {refusal:?}"
    );
    assert!(node.says("cannot grow: No space left on device"), "{}", node.log());
    assert_ne!(info(&mut wire, "eagle_growths_failed"), "0");
    assert_eq!(wire.text(&["DEBUG", "STORAGE", "OFF"]), ok());
    let again = (0..600).any(|_| {
        std::thread::sleep(Duration::from_millis(100));
        wire.text(&["SET", "again", &value]) == ok()
    });
    assert!(again, "{}", node.log());
}

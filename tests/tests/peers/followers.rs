//! Tests EagleDB as the primary of other servers: Redis, Valkey, another EagleDB, and tools that
//! use the replication protocol.

use std::{
    io::{Read, Write},
    net::TcpStream,
    path::{Path, PathBuf},
    process::Command,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use eagle_resp::Value;
use eagle_tests::{
    process::{Process, eagledb_path},
    wire::{Wire, encode},
};

/// The timeout for conditions that normally hold quickly.
const WAIT: Duration = Duration::from_secs(60);
const DEBUG: [&str; 2] = ["--enable-debug-command", "yes"];

fn eagledb(arguments: &[&str]) -> Process {
    Process::eagledb(&[&["--shards", "2", "--pool", "none"], &DEBUG[..], arguments].concat())
}

/// The environment variables with the paths of Valkey and Redis 8.
const VALKEYS: [&str; 1] = ["EAGLE_VALKEY9_BIN"];
const REDIS_8: &str = "EAGLE_REDIS8_BIN";

/// The server binaries that these variables name.
fn named(variables: &[&str]) -> Vec<PathBuf> {
    variables.iter().filter_map(std::env::var_os).map(PathBuf::from).collect()
}

/// The binaries of all installed servers, including EagleDB.
fn followers() -> Vec<PathBuf> {
    let own = vec![PathBuf::from("redis-server"), eagledb_path()];
    [own, named(&VALKEYS), named(&[REDIS_8])].concat()
}

fn follower(binary: &Path, of: &Process) -> Process {
    let own: &[&str] = if binary == eagledb_path() {
        &["--shards", "2"]
    } else if named(&VALKEYS).iter().any(|valkey| valkey == binary) {
        // It requests a dual-channel full sync, and falls back to a single connection.
        &["--save", "", "--dual-channel-replication-enabled", "yes"]
    } else {
        &["--save", ""]
    };
    let follower = Process::start(binary, &[own, &DEBUG[..]].concat());
    let reply =
        ask(&mut Wire::connect(follower.address()), &format!("REPLICAOF 127.0.0.1 {}", of.port()));
    assert_eq!(reply, Value::Simple(b"OK".to_vec()));
    follower
}

fn ask(wire: &mut Wire, line: &str) -> Value {
    wire.text(&line.split(' ').collect::<Vec<_>>())
}

/// A field of `INFO`.
fn field(wire: &mut Wire, name: &str) -> String {
    let (Value::Bulk(text) | Value::Verbatim { text, .. }) = ask(wire, "INFO") else {
        panic!("a text")
    };
    let text = String::from_utf8(text).expect("text");
    let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    line.unwrap_or_default().to_owned()
}

fn until(what: &str, mut is_so: impl FnMut() -> bool) {
    let until = Instant::now() + WAIT;
    while !is_so() {
        assert!(Instant::now() < until, "{what}");
        thread::sleep(Duration::from_millis(20));
    }
}

fn digest(process: &Process) -> Value {
    ask(&mut Wire::connect(process.address()), "DEBUG DIGEST")
}

/// Waits until a replica has reached the primary's offset.
fn catches_up(primary: &Process, follower: &Process) {
    let (mut wire, mut other) =
        (Wire::connect(primary.address()), Wire::connect(follower.address()));
    until("the replica catches up", || {
        let offset = field(&mut wire, "master_repl_offset");
        let done = field(&mut other, "slave_repl_offset");
        field(&mut other, "master_link_status") == "up" && done == offset
    });
}

/// Writes of all types, with expiries, transactions and scripts over several shards.
fn write(wire: &mut Wire, round: usize) {
    let script = "redis.call('INCR',KEYS[1]) redis.call('SADD',KEYS[2],ARGV[1]) return \
                  redis.call('SPOP',KEYS[2])";
    for line in [
        "SET string:# text:#",
        "SET expiring:# text EX 1000",
        "SET gone:# text PX 20",
        "INCRBYFLOAT float 0.1",
        "RPUSH list # # #",
        "LMOVE list other-list LEFT RIGHT",
        "SADD set # a b",
        "SADD odd #",
        "SPOP set",
        "SUNIONSTORE union:# set odd",
        "HSET hash:# field # other 2",
        "HINCRBYFLOAT hash:# field 1.5",
        "ZADD board # member:#",
        "ZPOPMIN board",
        "XADD stream MAXLEN ~ 100 * field #",
        "XREADGROUP GROUP readers one COUNT 1 STREAMS stream >",
        "PFADD counted #",
        "MSET a:# # b # c:# # d #",
        "RENAME a:# renamed:#",
        "COPY renamed:# copied:#",
        "EXPIRE copied:# 500",
        "MULTI",
        "INCR b",
        "LPUSH list x",
        "GETDEL c:#",
        "EXEC",
    ] {
        let line = line.replace('#', &round.to_string());
        let reply = ask(wire, &line);
        assert!(!matches!(reply, Value::Error(_)), "{line}: {reply:?}");
    }
    let reply = wire.text(&["EVAL", script, "2", "counter", "odd", &round.to_string()]);
    assert!(!matches!(reply, Value::Error(_)), "{reply:?}");
}

#[test]
fn the_first_replica_has_the_pops_that_follow_its_copy() {
    // With one shard, a blocking pop may run in the same turn as the cut that begins the stream.
    // About every second try has such a pop.
    for _ in 0..8 {
        let primary =
            Process::eagledb(&[&["--shards", "1", "--pool", "none"], &DEBUG[..]].concat());
        let ends = AtomicBool::new(false);
        let replica = thread::scope(|scope| {
            for list in ["a", "b", "c"] {
                let (mut wire, ends) = (Wire::connect(primary.address()), &ends);
                let pops = encode(&[b"BLPOP", list.as_bytes(), b"0"]).repeat(40);
                let items = [&["RPUSH", list][..], &["item"; 41]].concat();
                scope.spawn(move || {
                    while !ends.load(Ordering::Relaxed) {
                        wire.text(&items);
                        wire.write(&pops).expect("the primary reads");
                        (0..40).for_each(|_| drop(wire.reply().expect("an item")));
                    }
                });
            }
            let replica = follower(&eagledb_path(), &primary);
            let mut wire = Wire::connect(replica.address());
            until("the link is up", || field(&mut wire, "master_link_status") == "up");
            ends.store(true, Ordering::Relaxed);
            replica
        });
        catches_up(&primary, &replica);
        assert_eq!(digest(&replica), digest(&primary));
    }
}

#[test]
fn a_replica_keeps_deleted_entries_pending_as_its_primary_does() {
    // A node that imports a slot receives such entries by XCLAIM, and propagates them.
    let primary = eagledb(&[]);
    let replica = follower(&eagledb_path(), &primary);
    let mut wire = Wire::connect(primary.address());
    ask(&mut wire, "XADD stream 5-0 field value");
    ask(&mut wire, "XGROUP CREATE stream g $");
    catches_up(&primary, &replica);
    ask(&mut wire, "XCLAIM stream g c 0 2-0 5-0 FORCE JUSTID KEEPDELETED");
    catches_up(&primary, &replica);
    let pending = ask(&mut Wire::connect(replica.address()), "XPENDING stream g");
    assert!(matches!(&pending, Value::Array(all) if all[0] == Value::Integer(2)), "{pending:?}");
}

#[test]
fn other_servers_follow_while_clients_write() {
    // They attach during the writes, and all end up with the same data. A broken link resumes
    // without another full sync.
    let primary = eagledb(&[]);
    let mut wire = Wire::connect(primary.address());
    ask(&mut wire, "XGROUP CREATE stream readers $ MKSTREAM");
    (0..200).for_each(|round| write(&mut wire, round));
    let ends = AtomicBool::new(false);
    let followers = thread::scope(|scope| {
        for name in 1..3 {
            let (address, ends) = (primary.address(), &ends);
            scope.spawn(move || {
                let mut wire = Wire::connect(address);
                let mut round = name * 1_000_000;
                while !ends.load(Ordering::Relaxed) {
                    write(&mut wire, round);
                    round += 1;
                }
            });
        }
        let followers: Vec<Process> =
            followers().iter().map(|binary| follower(binary, &primary)).collect();
        for follower in &followers {
            let mut wire = Wire::connect(follower.address());
            until("the link is up", || field(&mut wire, "master_link_status") == "up");
        }
        let (copies, count) = (field(&mut wire, "sync_full"), followers.len());
        assert_eq!(ask(&mut wire, "CLIENT KILL TYPE replica"), Value::Integer(count as i64));
        until("the links resume", || field(&mut wire, "sync_partial_ok") == count.to_string());
        assert_eq!(field(&mut wire, "sync_full"), copies);
        thread::sleep(Duration::from_millis(300));
        ends.store(true, Ordering::Relaxed);
        followers
    });
    // Wait for the short-lived keys to expire.
    thread::sleep(Duration::from_millis(300));
    for follower in &followers {
        catches_up(&primary, follower);
        assert_eq!(digest(follower), digest(&primary), "{}", follower.log());
    }
    assert_eq!(field(&mut wire, "connected_slaves"), followers.len().to_string());
}

/// Creates a hash with one field that expires in the far future and one that never does.
fn set_fields(wire: &mut Wire, key: &str) {
    ask(wire, &format!("HSET {key} token secret name Ada"));
    ask(wire, &format!("HPEXPIREAT {key} 32503680000000 FIELDS 1 token"));
}

#[test]
fn fields_that_expire_are_copied_to_servers_that_know_them() {
    // Other servers are rejected before they flush their data. They get a full sync once no such
    // field is left, for whatever reason.
    let (primary, old) = (eagledb(&[]), Process::redis());
    let (mut wire, mut other) = (Wire::connect(primary.address()), Wire::connect(old.address()));
    set_fields(&mut wire, "gone");
    ask(&mut wire, "DEL gone");
    set_fields(&mut wire, "hash");
    ask(&mut other, "SET own text");
    ask(&mut other, &format!("REPLICAOF 127.0.0.1 {}", primary.port()));
    let binaries = [vec![eagledb_path()], named(&["EAGLE_VALKEY9_BIN", REDIS_8])].concat();
    for binary in binaries {
        let follower = follower(&binary, &primary);
        catches_up(&primary, &follower);
        let mut wire = Wire::connect(follower.address());
        let times = ask(&mut wire, "HPEXPIRETIME hash FIELDS 2 token name");
        let expected = [32_503_680_000_000, -1].map(Value::Integer).to_vec();
        assert_eq!(times, Value::Array(expected), "{}", binary.display());
    }
    until("it is refused", || old.log().contains("hashes with fields that expire"));
    assert_eq!(ask(&mut other, "GET own"), Value::Bulk(b"text".to_vec()), "{}", old.log());
    ask(&mut wire, "HPERSIST hash FIELDS 1 token");
    catches_up(&primary, &old);
    assert_eq!(ask(&mut other, "HGET hash token"), Value::Bulk(b"secret".to_vec()));
    assert_eq!(ask(&mut other, "GET own"), Value::Null);
}

#[test]
fn servers_that_do_not_know_fields_that_expire_lose_no_transaction() {
    // Redis 7.0 gets everything but the expiry time, and deletes the field when it expires on the
    // primary.
    let primary = eagledb(&[]);
    let replicas = [PathBuf::from("redis-server"), eagledb_path()];
    let replicas = replicas.map(|binary| follower(&binary, &primary));
    let mut wires = [&replicas[0], &replicas[1]].map(|replica| Wire::connect(replica.address()));
    for wire in &mut wires {
        until("the link is up", || field(wire, "master_link_status") == "up");
    }
    let mut wire = Wire::connect(primary.address());
    for line in [
        "MULTI",
        "SET before 1",
        "HSETEX hash PX 3000 FIELDS 2 token secret other secret",
        "HSET hash other text",
        "SET after 1",
        "EXEC",
    ] {
        let reply = ask(&mut wire, line);
        assert!(!matches!(reply, Value::Error(_)), "{line}: {reply:?}");
    }
    let script = "return redis.call('HSETEX',KEYS[1],'EX',1000,'FIELDS',1,'a','b')";
    wire.text(&["EVAL", script, "1", "by-script"]);
    assert_eq!(ask(&mut wire, "WAIT 2 0"), Value::Integer(2));
    for wire in &mut wires {
        let one = Value::Bulk(b"1".to_vec());
        assert_eq!(ask(wire, "MGET before after"), Value::Array(vec![one.clone(), one]));
        assert_eq!(ask(wire, "HGET hash token"), Value::Bulk(b"secret".to_vec()));
        assert_eq!(ask(wire, "HGET by-script a"), Value::Bulk(b"b".to_vec()));
    }
    let times = ask(&mut wires[1], "HTTL hash FIELDS 2 token other");
    assert!(
        matches!(&times, Value::Array(times) if matches!(times[0], Value::Integer(1..))
        && times[1] == Value::Integer(-1)),
        "{times:?}"
    );
    for wire in &mut wires {
        until("the field expires", || ask(wire, "HGET hash token") == Value::Null);
        assert_eq!(ask(wire, "HGET hash other"), Value::Bulk(b"text".to_vec()));
    }
}

#[test]
fn replicas_are_told_what_waiting_clients_take() {
    // The element may be pushed by a command, a transaction or a script, on any core.
    let script = "redis.call('RPUSH', KEYS[1], 'one', 'two')";
    for shards in ["1", "2"] {
        let primary =
            Process::eagledb(&[&["--shards", shards, "--pool", "none"][..], &DEBUG].concat());
        let replica = follower(Path::new("redis-server"), &primary);
        let mut wire = Wire::connect(primary.address());
        until("the link is up", || field(&mut wire, "slave0").contains("state=online"));
        for key in 0..8 {
            for push in ["RPUSH # one two", "MULTI|RPUSH # one two|EXEC", "EVAL"] {
                let key = format!("list:{key}");
                let waits = ["BRPOP # 0", "BLMOVE # other:# LEFT LEFT 0", "BLPOP # none:# 0"];
                let mut waiting = Vec::new();
                for (blocked, request) in (1..).zip(waits) {
                    let mut client = Wire::connect(primary.address());
                    let request = request.replace('#', &key);
                    client.send(&request.split(' ').map(str::as_bytes).collect::<Vec<_>>());
                    waiting.push(client);
                    until("it waits", || {
                        field(&mut wire, "blocked_clients") == blocked.to_string()
                    });
                }
                if push == "EVAL" {
                    wire.text(&["EVAL", script, "1", &key]);
                } else {
                    push.split('|').for_each(|line| drop(ask(&mut wire, &line.replace('#', &key))));
                }
                ask(&mut wire, &format!("RPUSH {key} three"));
                waiting.iter_mut().for_each(|client| drop(client.reply().expect("an item")));
            }
        }
        catches_up(&primary, &replica);
        assert_eq!(digest(&replica), digest(&primary), "{shards} shards");
        assert_eq!(ask(&mut wire, "DBSIZE"), Value::Integer(8));
    }
}

#[test]
fn a_replica_counts_when_clients_can_read_there() {
    // Covers a server's first replica, and a replica that switches from another server. Loading the
    // keys takes a while.
    let [old, new] = [(); 2].map(|()| eagledb(&[]));
    let mut wires = [&old, &new].map(|server| Wire::connect(server.address()));
    for (wire, text) in wires.iter_mut().zip(["old", "new"]) {
        ask(wire, "DEBUG POPULATE 20000");
        ask(wire, &format!("SET key {text}"));
    }
    let replica = eagledb(&[]);
    let mut other = Wire::connect(replica.address());
    for (server, wire, text) in [(&old, 0, "old"), (&new, 1, "new"), (&old, 0, "old")] {
        wires[wire].send(&[b"SET", b"key", text.as_bytes()]);
        wires[wire].send(&[b"WAIT", b"1", b"0"]);
        assert_eq!(wires[wire].reply().expect("a reply"), Value::Simple(b"OK".to_vec()));
        ask(&mut other, &format!("REPLICAOF 127.0.0.1 {}", server.port()));
        assert_eq!(wires[wire].reply().expect("a reply"), Value::Integer(1));
        assert_eq!(ask(&mut other, "GET key"), Value::Bulk(text.into()));
    }
}

#[test]
fn a_replica_that_never_reads_is_closed() {
    // It is closed at the output buffer limit for replicas. Other clients are served, and memory
    // stays bounded.
    let primary = eagledb(&["--client-output-buffer-limit", "replica 2mb 0 0"]);
    let mut silent = TcpStream::connect(primary.address()).expect("it listens");
    silent.write_all(b"PSYNC ? -1\r\n").expect("it is sent");
    let mut wire = Wire::connect(primary.address());
    until("it is a replica", || field(&mut wire, "slave0").contains("state=online"));
    let value = "x".repeat(100_000);
    for number in 0..400 {
        assert_eq!(
            wire.text(&["SET", &format!("key:{}", number % 10), &value]),
            Value::Simple(b"OK".to_vec())
        );
    }
    until("it is closed", || field(&mut wire, "connected_slaves") == "0");
    assert!(primary.log().contains("client-output-buffer-limit"), "{}", primary.log());
    until("the backlog is small again", || {
        field(&mut wire, "repl_backlog_histlen").parse::<u64>().unwrap() < 2 << 20
    });
}

#[test]
fn redis_cli_takes_a_snapshot() {
    // redis-server loads the file.
    let primary = eagledb(&[]);
    let mut wire = Wire::connect(primary.address());
    ask(&mut wire, "XGROUP CREATE stream readers $ MKSTREAM");
    (0..100).for_each(|round| write(&mut wire, round));
    thread::sleep(Duration::from_millis(100));
    let folder = std::sync::Arc::new(tempfile::TempDir::new().expect("a directory"));
    let file = folder.path().join("dump.rdb");
    let port = primary.port().to_string();
    let output = Command::new("redis-cli")
        .args(["-p", &port, "--rdb"])
        .arg(&file)
        .output()
        .expect("redis-cli runs");
    assert!(output.status.success(), "{output:?}");
    let other = Process::start_in(
        Path::new("redis-server"),
        &folder,
        &[&["--save", ""], &DEBUG[..]].concat(),
    );
    assert_eq!(digest(&other), digest(&primary));

    // With only functions requested, Redis loads them and no key.
    let library = "#!lua name=mine\nredis.register_function('seven', function() return 7 end)";
    wire.text(&["FUNCTION", "LOAD", library]);
    let mut command = Command::new("redis-cli");
    let output = command.args(["-p", &port, "--functions-rdb"]).arg(&file).output();
    assert!(output.as_ref().is_ok_and(|output| output.status.success()), "{output:?}");
    let other = Process::start_in(Path::new("redis-server"), &folder, &["--save", ""]);
    let mut other = Wire::connect(other.address());
    assert_eq!(ask(&mut other, "FCALL seven 0"), Value::Integer(7));
    assert_eq!(ask(&mut other, "DBSIZE"), Value::Integer(0));
}

#[test]
fn a_live_move_out_loses_no_acknowledged_write() {
    // Clients increment counters. Writes are paused, Redis catches up and takes over, and the
    // clients continue there.
    let primary = eagledb(&[]);
    let replica = follower(Path::new("redis-server"), &primary);
    let mut other = Wire::connect(replica.address());
    until("the link is up", || field(&mut other, "master_link_status") == "up");
    let has_moved = AtomicBool::new(false);
    let counts = thread::scope(|scope| {
        let clients: Vec<_> = (0..4)
            .map(|client| {
                let (from, to, has_moved) = (primary.address(), replica.address(), &has_moved);
                scope.spawn(move || {
                    let (mut wire, mut count) = (Wire::connect(from), 0);
                    let key = format!("counter:{client}");
                    for _ in 0..2000 {
                        if has_moved.load(Ordering::Acquire) {
                            break;
                        }
                        // A paused write gets no reply, so it is not acknowledged.
                        let stream = wire.stream().try_clone().expect("a socket");
                        stream.set_read_timeout(Some(Duration::from_secs(1))).expect("a timeout");
                        wire.send(&[b"INCR", key.as_bytes()]);
                        match wire.reply() {
                            Ok(Value::Integer(now)) => count = now,
                            _ => break,
                        }
                    }
                    until("it has moved", || has_moved.load(Ordering::Acquire));
                    let mut wire = Wire::connect(to);
                    let Value::Integer(now) = ask(&mut wire, &format!("INCR {key}")) else {
                        panic!("a number")
                    };
                    (count, now)
                })
            })
            .collect();
        thread::sleep(Duration::from_millis(200));
        let mut wire = Wire::connect(primary.address());
        assert_eq!(ask(&mut wire, "CLIENT PAUSE 100000 WRITE"), Value::Simple(b"OK".to_vec()));
        catches_up(&primary, &replica);
        assert_eq!(ask(&mut other, "REPLICAOF NO ONE"), Value::Simple(b"OK".to_vec()));
        has_moved.store(true, Ordering::Release);
        clients.into_iter().map(|client| client.join().expect("it counts")).collect::<Vec<_>>()
    });
    for (acknowledged, now) in counts {
        assert!(
            acknowledged > 0 && now == acknowledged + 1,
            "{acknowledged} were acknowledged, then came {now}"
        );
    }
}

#[test]
fn clients_see_who_follows() {
    // Covers ROLE, INFO, CLIENT LIST and min-replicas-to-write.
    let primary = eagledb(&["--min-replicas-to-write", "1"]);
    let mut wire = Wire::connect(primary.address());
    let refused = Value::Error(b"NOREPLICAS Not enough good replicas to write.".to_vec());
    assert_eq!(ask(&mut wire, "SET key value"), refused);
    let replica = follower(Path::new("redis-server"), &primary);
    until("writes are taken", || ask(&mut wire, "SET key value") != refused);
    let port = replica.port();
    let shown = field(&mut wire, "slave0");
    assert!(
        shown.starts_with(&format!("ip=127.0.0.1,port={port},state=online,offset=")),
        "{shown}"
    );
    let Value::Array(role) = ask(&mut wire, "ROLE") else { panic!("a list") };
    let Value::Array(replicas) = &role[2] else { panic!("a list") };
    assert!(matches!(&replicas[0], Value::Array(facts)
            if facts[1] == Value::Bulk(port.to_string().into_bytes())));
    let Value::Bulk(list) = ask(&mut wire, "CLIENT LIST TYPE replica") else { panic!("a text") };
    let list = String::from_utf8(list).expect("text");
    assert!(list.lines().count() == 1 && list.contains(" flags=S "), "{list}");
    // An invalid REPLCONF gets an error.
    let mut stream = TcpStream::connect(primary.address()).expect("it listens");
    stream.write_all(b"REPLCONF nothing 1\r\n").expect("it is sent");
    let mut reply = [0; 100];
    let len = stream.read(&mut reply).expect("a reply");
    assert_eq!(&reply[..len], b"-ERR Unrecognized REPLCONF option: nothing\r\n");
}

#[test]
fn clients_wait_for_replicas() {
    // WAIT returns the number of replicas that have the client's writes, on any shard. A stopped
    // replica does not count, and blocks no other client.
    let primary = eagledb(&[]);
    let replicas: Vec<Process> = [PathBuf::from("redis-server"), eagledb_path()]
        .iter()
        .map(|binary| follower(binary, &primary))
        .collect();
    let mut wires: Vec<Wire> =
        replicas.iter().map(|replica| Wire::connect(replica.address())).collect();
    for wire in &mut wires {
        until("the link is up", || field(wire, "master_link_status") == "up");
    }
    let mut wire = Wire::connect(primary.address());
    let begun = Instant::now();
    for round in 0..40 {
        let key = format!("key:{round}");
        // Pipeline a single-shard write, a cross-shard write and WAIT.
        wire.send(&[b"SET", key.as_bytes(), b"text"]);
        wire.send(&[b"MSET", b"a", key.as_bytes(), b"b", key.as_bytes(), b"c", key.as_bytes()]);
        wire.send(&[b"WAIT", b"2", b"60000"]);
        let replies: Vec<Value> = (0..3).map(|_| wire.reply().expect("a reply")).collect();
        assert_eq!(replies[2], Value::Integer(2));
        for other in &mut wires {
            let text = Value::Bulk(key.clone().into_bytes());
            assert_eq!(ask(other, &format!("GET {key}")), Value::Bulk(b"text".to_vec()));
            assert_eq!(
                ask(other, "MGET a b c"),
                Value::Array(vec![text.clone(), text.clone(), text])
            );
        }
    }
    // Unless asked, replicas acknowledge only once per second.
    assert!(begun.elapsed() < Duration::from_secs(20), "they are asked: {:?}", begun.elapsed());
    replicas[0].signal("STOP");
    ask(&mut wire, "SET key more");
    let begun = Instant::now();
    wire.send(&[b"WAIT", b"2", b"400"]);
    let mut other = Wire::connect(primary.address());
    assert_eq!(ask(&mut other, "SET other text"), Value::Simple(b"OK".to_vec()));
    assert!(begun.elapsed() < Duration::from_millis(400), "another client does not wait");
    assert_eq!(wire.reply().expect("a reply"), Value::Integer(1));
    assert!(begun.elapsed() >= Duration::from_millis(400), "it waits for its time");
    ask(&mut wire, "MULTI");
    ask(&mut wire, "WAIT 2 0");
    assert!(matches!(ask(&mut wire, "EXEC"), Value::Array(replies) if replies.len() == 1));
    replicas[0].signal("CONT");
    assert_eq!(ask(&mut wire, "WAIT 2 0"), Value::Integer(2));
    let Value::Error(line) = ask(&mut wires[1], "WAIT 0 0") else { panic!("a replica has none") };
    assert!(line.starts_with(b"ERR WAIT cannot be used with replica instances."));
}

#[test]
fn clients_wait_for_the_logs_of_replicas() {
    // WAITAOF counts a replica once it has synced the writes: an EagleDB with pools, or a Valkey
    // with an AOF. A replica without persistence never counts.
    let primary = eagledb(&[]);
    let mut replicas = vec![Process::eagledb(&["--shards", "2"])];
    if let Some(valkey) = std::env::var_os("EAGLE_VALKEY9_BIN") {
        replicas.push(Process::start(Path::new(&valkey), &["--appendonly", "yes"]));
    }
    let logs = replicas.len();
    replicas.push(eagledb(&[]));
    let mut wire = Wire::connect(primary.address());
    for replica in &replicas {
        let mut other = Wire::connect(replica.address());
        ask(&mut other, &format!("REPLICAOF 127.0.0.1 {}", primary.port()));
        until("the link is up", || field(&mut other, "master_link_status") == "up");
    }
    let count = |local: i64, replicas: usize| {
        Value::Array(vec![Value::Integer(local), Value::Integer(replicas as i64)])
    };
    for round in 0..2 {
        ask(&mut wire, &format!("SET key:{round} text"));
        assert_eq!(ask(&mut wire, &format!("WAITAOF 0 {logs} 60000")), count(0, logs));
    }
    ask(&mut wire, "SET key text");
    assert_eq!(ask(&mut wire, &format!("WAITAOF 0 {} 2500", logs + 1)), count(0, logs));
}

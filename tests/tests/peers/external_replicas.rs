//! Tests EagleDB as the primary of other servers: Redis, Valkey, another EagleDB, and tools that
//! use the replication protocol.

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::TcpStream,
    path::{Path, PathBuf},
    process::Command,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use eagle_resp::RespValue;
use eagle_tests::{
    oracles,
    process::{ServerProcess, eagledb_path},
    raw_client::{RawClient, encode},
    rounds,
    wait::wait_until,
};

const DEBUG: [&str; 2] = ["--enable-debug-command", "yes"];

fn eagledb(arguments: &[&str]) -> ServerProcess {
    ServerProcess::eagledb(&[&["--shards", "2", "--pool", "none"], &DEBUG[..], arguments].concat())
}

/// The binaries of all servers, including EagleDB.
fn replica_binaries() -> Vec<PathBuf> {
    vec![oracles::redis7(), eagledb_path(), oracles::valkey9(), oracles::redis8()]
}

fn start_replica(binary: &Path, of: &ServerProcess) -> ServerProcess {
    let own: &[&str] = if binary == eagledb_path() {
        &["--shards", "2"]
    } else if binary == oracles::valkey9() {
        // It requests a dual-channel full sync, and falls back to a single connection.
        &["--save", "", "--dual-channel-replication-enabled", "yes"]
    } else {
        &["--save", ""]
    };
    let replica = ServerProcess::start(binary, &[own, &DEBUG[..]].concat());
    let reply = send_command(
        &mut RawClient::connect(replica.address()),
        &format!("REPLICAOF 127.0.0.1 {}", of.port()),
    );
    assert_eq!(reply, RespValue::Simple(b"OK".to_vec()));
    replica
}

fn send_command(conn: &mut RawClient, line: &str) -> RespValue {
    conn.call(&line.split(' ').collect::<Vec<_>>())
}

/// A field of `INFO`.
fn field(conn: &mut RawClient, name: &str) -> String {
    let (RespValue::Bulk(text) | RespValue::Verbatim { text, .. }) = send_command(conn, "INFO")
    else {
        panic!("a text")
    };
    let text = String::from_utf8(text).expect("text");
    let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    line.unwrap_or_default().to_owned()
}

fn digest(process: &ServerProcess) -> RespValue {
    send_command(&mut RawClient::connect(process.address()), "DEBUG DIGEST")
}

/// Waits until two servers have the same keys, of which some may still have to expire.
fn wait_for_same_keys(primary: &ServerProcess, other: &ServerProcess) {
    wait_until("both have the same keys", || digest(other) == digest(primary));
}

/// Waits until a replica has reached the primary's offset.
fn wait_for_catch_up(primary: &ServerProcess, replica: &ServerProcess) {
    let (mut conn, mut other) =
        (RawClient::connect(primary.address()), RawClient::connect(replica.address()));
    wait_until("the replica catches up", || {
        let offset = field(&mut conn, "master_repl_offset");
        let done = field(&mut other, "slave_repl_offset");
        field(&mut other, "master_link_status") == "up" && done == offset
    });
}

/// Writes of all types, with expiries, transactions and scripts over several shards.
fn write_all_types(conn: &mut RawClient, round: usize) {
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
        let reply = send_command(conn, &line);
        assert!(!matches!(reply, RespValue::Error(_)), "{line}: {reply:?}");
    }
    let reply = conn.call(&["EVAL", script, "2", "counter", "odd", &round.to_string()]);
    assert!(!matches!(reply, RespValue::Error(_)), "{reply:?}");
}

#[test]
fn the_first_replica_gets_the_pops_after_its_full_sync() {
    // With one shard, a blocking pop may run in the same turn as the cut that begins the stream.
    // About every second try has such a pop.
    for _ in 0..rounds(4, 8) {
        let primary =
            ServerProcess::eagledb(&[&["--shards", "1", "--pool", "none"], &DEBUG[..]].concat());
        let stop = AtomicBool::new(false);
        let replica = thread::scope(|scope| {
            for list in ["a", "b", "c"] {
                let (mut conn, stop) = (RawClient::connect(primary.address()), &stop);
                let pops = encode(&[b"BLPOP", list.as_bytes(), b"0"]).repeat(40);
                let items = [&["RPUSH", list][..], &["item"; 41]].concat();
                scope.spawn(move || {
                    while !stop.load(Ordering::Relaxed) {
                        conn.call(&items);
                        conn.write(&pops).expect("the primary reads");
                        (0..40).for_each(|_| drop(conn.reply().expect("an item")));
                    }
                });
            }
            let replica = start_replica(&eagledb_path(), &primary);
            let mut conn = RawClient::connect(replica.address());
            wait_until("the link is up", || field(&mut conn, "master_link_status") == "up");
            stop.store(true, Ordering::Relaxed);
            replica
        });
        wait_for_catch_up(&primary, &replica);
        assert_eq!(digest(&replica), digest(&primary));
    }
}

#[test]
fn a_replica_keeps_deleted_entries_pending_as_its_primary_does() {
    // A node that imports a slot receives such entries by XCLAIM, and propagates them.
    let primary = eagledb(&[]);
    let replica = start_replica(&eagledb_path(), &primary);
    let mut conn = RawClient::connect(primary.address());
    send_command(&mut conn, "XADD stream 5-0 field value");
    send_command(&mut conn, "XGROUP CREATE stream g $");
    wait_for_catch_up(&primary, &replica);
    send_command(&mut conn, "XCLAIM stream g c 0 2-0 5-0 FORCE JUSTID KEEPDELETED");
    wait_for_catch_up(&primary, &replica);
    let pending = send_command(&mut RawClient::connect(replica.address()), "XPENDING stream g");
    assert!(
        matches!(&pending, RespValue::Array(all) if all[0] == RespValue::Integer(2)),
        "{pending:?}"
    );
}

#[test]
#[ignore = "needs Redis"]
fn other_servers_replicate_while_clients_write() {
    // They attach during the writes, and all end up with the same data. A broken link resumes
    // without another full sync.
    let binaries = replica_binaries();
    let primary = eagledb(&["--repl-backlog-size", "256mb"]);
    let mut conn = RawClient::connect(primary.address());
    send_command(&mut conn, "XGROUP CREATE stream readers $ MKSTREAM");
    (0..200).for_each(|round| write_all_types(&mut conn, round));
    let stop = AtomicBool::new(false);
    let replicas = thread::scope(|scope| {
        for name in 1..3 {
            let (address, stop) = (primary.address(), &stop);
            scope.spawn(move || {
                let mut conn = RawClient::connect(address);
                let mut round = name * 1_000_000;
                while !stop.load(Ordering::Relaxed) {
                    write_all_types(&mut conn, round);
                    round += 1;
                    // Otherwise the amount of data would grow with the speed of the machine.
                    thread::sleep(Duration::from_millis(10));
                }
            });
        }
        let replicas: Vec<ServerProcess> =
            binaries.iter().map(|binary| start_replica(binary, &primary)).collect();
        for replica in &replicas {
            let mut conn = RawClient::connect(replica.address());
            wait_until("the link is up", || field(&mut conn, "master_link_status") == "up");
        }
        let (full_syncs, count) = (field(&mut conn, "sync_full"), replicas.len());
        assert_eq!(
            send_command(&mut conn, "CLIENT KILL TYPE replica"),
            RespValue::Integer(count as i64)
        );
        wait_until("the links resume", || field(&mut conn, "sync_partial_ok") == count.to_string());
        assert_eq!(field(&mut conn, "sync_full"), full_syncs);
        (200..220).for_each(|round| write_all_types(&mut conn, round));
        stop.store(true, Ordering::Relaxed);
        replicas
    });

    for replica in &replicas {
        wait_for_catch_up(&primary, replica);
        wait_for_same_keys(&primary, replica);
    }
    assert_eq!(field(&mut conn, "connected_slaves"), replicas.len().to_string());
}

/// Creates a hash with one field that expires in the far future and one that never does.
fn set_fields(conn: &mut RawClient, key: &str) {
    send_command(conn, &format!("HSET {key} token secret name Ada"));
    send_command(conn, &format!("HPEXPIREAT {key} 32503680000000 FIELDS 1 token"));
}

#[test]
#[ignore = "needs Redis"]
fn field_expiries_sync_only_to_servers_that_support_them() {
    // Other servers are rejected before they flush their data. They get a full sync once no such
    // field is left, for whatever reason.
    let (primary, old) = (eagledb(&[]), ServerProcess::redis());
    let (mut conn, mut other) =
        (RawClient::connect(primary.address()), RawClient::connect(old.address()));
    set_fields(&mut conn, "gone");
    send_command(&mut conn, "DEL gone");
    set_fields(&mut conn, "hash");
    send_command(&mut other, "SET own text");
    send_command(&mut other, &format!("REPLICAOF 127.0.0.1 {}", primary.port()));
    for binary in [eagledb_path(), oracles::valkey9(), oracles::redis8()] {
        let replica = start_replica(&binary, &primary);
        wait_for_catch_up(&primary, &replica);
        let mut conn = RawClient::connect(replica.address());
        let times = send_command(&mut conn, "HPEXPIRETIME hash FIELDS 2 token name");
        let expected = [32_503_680_000_000, -1].map(RespValue::Integer).to_vec();
        assert_eq!(times, RespValue::Array(expected), "{}", binary.display());
    }
    wait_until("it is refused", || old.log().contains("hashes with fields that expire"));
    assert_eq!(
        send_command(&mut other, "GET own"),
        RespValue::Bulk(b"text".to_vec()),
        "{}",
        old.log()
    );
    send_command(&mut conn, "HPERSIST hash FIELDS 1 token");
    wait_for_catch_up(&primary, &old);
    assert_eq!(send_command(&mut other, "HGET hash token"), RespValue::Bulk(b"secret".to_vec()));
    assert_eq!(send_command(&mut other, "GET own"), RespValue::Null);
}

#[test]
#[ignore = "needs Redis"]
fn servers_that_do_not_know_fields_that_expire_lose_no_transaction() {
    // Redis 7.0 gets everything but the expiry time, and deletes the field when it expires on the
    // primary.
    let primary = eagledb(&[]);
    let replicas = [oracles::redis7(), eagledb_path()];
    let replicas = replicas.map(|binary| start_replica(&binary, &primary));
    let mut conns =
        [&replicas[0], &replicas[1]].map(|replica| RawClient::connect(replica.address()));
    for conn in &mut conns {
        wait_until("the link is up", || field(conn, "master_link_status") == "up");
    }
    let mut conn = RawClient::connect(primary.address());
    for line in [
        "MULTI",
        "SET before 1",
        "HSETEX hash EX 1000 FIELDS 2 token secret other secret",
        "HSET hash other text",
        "SET after 1",
        "EXEC",
    ] {
        let reply = send_command(&mut conn, line);
        assert!(!matches!(reply, RespValue::Error(_)), "{line}: {reply:?}");
    }
    let script = "return redis.call('HSETEX',KEYS[1],'EX',1000,'FIELDS',1,'a','b')";
    conn.call(&["EVAL", script, "1", "by-script"]);
    assert_eq!(send_command(&mut conn, "WAIT 2 0"), RespValue::Integer(2));
    for conn in &mut conns {
        let one = RespValue::Bulk(b"1".to_vec());
        assert_eq!(
            send_command(conn, "MGET before after"),
            RespValue::Array(vec![one.clone(), one])
        );
        assert_eq!(send_command(conn, "HGET hash token"), RespValue::Bulk(b"secret".to_vec()));
        assert_eq!(send_command(conn, "HGET by-script a"), RespValue::Bulk(b"b".to_vec()));
    }
    let times = send_command(&mut conns[1], "HTTL hash FIELDS 2 token other");
    assert!(
        matches!(&times, RespValue::Array(times) if matches!(times[0], RespValue::Integer(1..))
        && times[1] == RespValue::Integer(-1)),
        "{times:?}"
    );
    send_command(&mut conn, "HPEXPIRE hash 100 FIELDS 1 token");
    for conn in &mut conns {
        wait_until("the field expires", || {
            send_command(conn, "HGET hash token") == RespValue::Null
        });
        assert_eq!(send_command(conn, "HGET hash other"), RespValue::Bulk(b"text".to_vec()));
    }
}

#[test]
#[ignore = "needs Redis"]
fn pops_of_blocked_clients_are_propagated() {
    // The element may be pushed by a command, a transaction or a script, on any core.
    let script = "redis.call('RPUSH', KEYS[1], 'one', 'two')";
    for shards in ["1", "2"] {
        let primary =
            ServerProcess::eagledb(&[&["--shards", shards, "--pool", "none"][..], &DEBUG].concat());
        let replica = start_replica(&oracles::redis7(), &primary);
        let mut conn = RawClient::connect(primary.address());
        wait_until("the link is up", || field(&mut conn, "slave0").contains("state=online"));
        for key in 0..8 {
            for push in ["RPUSH # one two", "MULTI|RPUSH # one two|EXEC", "EVAL"] {
                let key = format!("list:{key}");
                let waits = ["BRPOP # 0", "BLMOVE # other:# LEFT LEFT 0", "BLPOP # none:# 0"];
                let mut waiting = Vec::new();
                for (blocked, request) in (1..).zip(waits) {
                    let mut client = RawClient::connect(primary.address());
                    let request = request.replace('#', &key);
                    client.send(&request.split(' ').map(str::as_bytes).collect::<Vec<_>>());
                    waiting.push(client);
                    wait_until("it waits", || {
                        field(&mut conn, "blocked_clients") == blocked.to_string()
                    });
                }
                if push == "EVAL" {
                    conn.call(&["EVAL", script, "1", &key]);
                } else {
                    push.split('|')
                        .for_each(|line| drop(send_command(&mut conn, &line.replace('#', &key))));
                }
                send_command(&mut conn, &format!("RPUSH {key} three"));
                waiting.iter_mut().for_each(|client| drop(client.reply().expect("an item")));
            }
        }
        wait_for_catch_up(&primary, &replica);
        assert_eq!(digest(&replica), digest(&primary), "{shards} shards");
        assert_eq!(send_command(&mut conn, "DBSIZE"), RespValue::Integer(8));
    }
}

#[test]
fn a_replica_counts_when_clients_can_read_there() {
    // Covers a server's first replica, and a replica that switches from another server. Loading the
    // keys takes a while.
    let [old, new] = [(); 2].map(|()| eagledb(&[]));
    let mut conns = [&old, &new].map(|server| RawClient::connect(server.address()));
    for (conn, text) in conns.iter_mut().zip(["old", "new"]) {
        send_command(conn, "DEBUG POPULATE 20000");
        send_command(conn, &format!("SET key {text}"));
    }
    let replica = eagledb(&[]);
    let mut other = RawClient::connect(replica.address());
    for (server, conn, text) in [(&old, 0, "old"), (&new, 1, "new"), (&old, 0, "old")] {
        conns[conn].send(&[b"SET", b"key", text.as_bytes()]);
        conns[conn].send(&[b"WAIT", b"1", b"0"]);
        assert_eq!(conns[conn].reply().expect("a reply"), RespValue::Simple(b"OK".to_vec()));
        send_command(&mut other, &format!("REPLICAOF 127.0.0.1 {}", server.port()));
        assert_eq!(conns[conn].reply().expect("a reply"), RespValue::Integer(1));
        assert_eq!(send_command(&mut other, "GET key"), RespValue::Bulk(text.into()));
    }
}

#[test]
fn a_replica_that_never_reads_is_closed() {
    // It is closed at the output buffer limit for replicas. Other clients are served, and memory
    // stays bounded.
    let primary = eagledb(&["--client-output-buffer-limit", "replica 2mb 0 0"]);
    let mut silent = TcpStream::connect(primary.address()).expect("it listens");
    silent.write_all(b"PSYNC ? -1\r\n").expect("it is sent");
    let mut conn = RawClient::connect(primary.address());
    wait_until("it is a replica", || field(&mut conn, "slave0").contains("state=online"));
    let value = "x".repeat(100_000);
    for number in 0..400 {
        assert_eq!(
            conn.call(&["SET", &format!("key:{}", number % 10), &value]),
            RespValue::Simple(b"OK".to_vec())
        );
    }
    wait_until("it is closed", || field(&mut conn, "connected_slaves") == "0");
    assert!(primary.wait_for_log("client-output-buffer-limit"), "{}", primary.log());
    wait_until("the backlog is small again", || {
        field(&mut conn, "repl_backlog_histlen").parse::<u64>().unwrap() < 2 << 20
    });
}

#[test]
#[ignore = "needs redis-cli"]
fn redis_cli_takes_a_snapshot() {
    // redis-server loads the file.
    let primary = eagledb(&[]);
    let mut conn = RawClient::connect(primary.address());
    send_command(&mut conn, "XGROUP CREATE stream readers $ MKSTREAM");
    (0..100).for_each(|round| write_all_types(&mut conn, round));
    let dir = std::sync::Arc::new(tempfile::TempDir::new().expect("a directory"));
    let file = dir.path().join("dump.rdb");
    let port = primary.port().to_string();
    let output = Command::new("redis-cli")
        .args(["-p", &port, "--rdb"])
        .arg(&file)
        .output()
        .expect("redis-cli runs");
    assert!(output.status.success(), "{output:?}");
    let other =
        ServerProcess::start_in(&oracles::redis7(), &dir, &[&["--save", ""], &DEBUG[..]].concat());
    wait_for_same_keys(&primary, &other);

    // With only functions requested, Redis loads them and no key.
    let library = "#!lua name=mine\nredis.register_function('seven', function() return 7 end)";
    conn.call(&["FUNCTION", "LOAD", library]);
    let mut command = Command::new("redis-cli");
    let output = command.args(["-p", &port, "--functions-rdb"]).arg(&file).output();
    assert!(output.as_ref().is_ok_and(|output| output.status.success()), "{output:?}");
    let other = ServerProcess::start_in(&oracles::redis7(), &dir, &["--save", ""]);
    let mut other = RawClient::connect(other.address());
    assert_eq!(send_command(&mut other, "FCALL seven 0"), RespValue::Integer(7));
    assert_eq!(send_command(&mut other, "DBSIZE"), RespValue::Integer(0));
}

#[test]
#[ignore = "needs Redis"]
fn a_live_migration_to_redis_loses_no_acknowledged_write() {
    // Clients increment counters. Writes are paused, Redis catches up and takes over, and the
    // clients continue there.
    let primary = eagledb(&[]);
    let replica = start_replica(&oracles::redis7(), &primary);
    let mut other = RawClient::connect(replica.address());
    wait_until("the link is up", || field(&mut other, "master_link_status") == "up");
    let counts = thread::scope(|scope| {
        let clients = [0, 1, 2, 3].map(|client| {
            let (mut conn, to) = (RawClient::connect(primary.address()), replica.address());
            scope.spawn(move || {
                let (key, mut count) = (format!("counter:{client}"), 0);
                let incr = encode(&[b"INCR", key.as_bytes()]);
                // A paused write gets no reply. The shutdown closes its connection.
                while let Ok(RespValue::Integer(now)) =
                    conn.write(&incr).and_then(|()| conn.reply())
                {
                    count = now;
                }
                let RespValue::Integer(now) = RawClient::connect(to).call(&["INCR", &key]) else {
                    panic!("a number")
                };
                (count, now)
            })
        });
        let mut conn = RawClient::connect(primary.address());
        wait_until("all count", || {
            send_command(&mut conn, "EXISTS counter:0 counter:1 counter:2 counter:3")
                == RespValue::Integer(4)
        });
        assert_eq!(
            send_command(&mut conn, "CLIENT PAUSE 100000 WRITE"),
            RespValue::Simple(b"OK".to_vec())
        );
        wait_for_catch_up(&primary, &replica);
        assert_eq!(send_command(&mut other, "REPLICAOF NO ONE"), RespValue::Simple(b"OK".to_vec()));
        conn.send(&[b"SHUTDOWN", b"NOW"]);
        clients.map(|client| client.join().expect("it counts"))
    });
    for (acknowledged, now) in counts {
        assert!(
            acknowledged > 0 && now == acknowledged + 1,
            "{acknowledged} were acknowledged, then came {now}"
        );
    }
}

#[test]
#[ignore = "needs Redis"]
fn clients_see_the_attached_replicas() {
    // Covers ROLE, INFO, CLIENT LIST and min-replicas-to-write.
    let primary = eagledb(&["--min-replicas-to-write", "1"]);
    let mut conn = RawClient::connect(primary.address());
    let refused = RespValue::Error(b"NOREPLICAS Not enough good replicas to write.".to_vec());
    assert_eq!(send_command(&mut conn, "SET key value"), refused);
    let replica = start_replica(&oracles::redis7(), &primary);
    wait_until("writes are taken", || send_command(&mut conn, "SET key value") != refused);
    let port = replica.port();
    let shown = field(&mut conn, "slave0");
    assert!(
        shown.starts_with(&format!("ip=127.0.0.1,port={port},state=online,offset=")),
        "{shown}"
    );
    let RespValue::Array(role) = send_command(&mut conn, "ROLE") else { panic!("a list") };
    let RespValue::Array(replicas) = &role[2] else { panic!("a list") };
    assert!(matches!(&replicas[0], RespValue::Array(facts)
            if facts[1] == RespValue::Bulk(port.to_string().into_bytes())));
    let RespValue::Bulk(list) = send_command(&mut conn, "CLIENT LIST TYPE replica") else {
        panic!("a text")
    };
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
#[ignore = "needs Redis"]
fn clients_wait_for_replicas() {
    // WAIT returns the number of replicas that have the client's writes, on any shard. A stopped
    // replica does not count, and blocks no other client.
    let primary = eagledb(&[]);
    let replicas: Vec<ServerProcess> = [oracles::redis7(), eagledb_path()]
        .iter()
        .map(|binary| start_replica(binary, &primary))
        .collect();
    let mut conns: Vec<RawClient> =
        replicas.iter().map(|replica| RawClient::connect(replica.address())).collect();
    for conn in &mut conns {
        wait_until("the link is up", || field(conn, "master_link_status") == "up");
    }
    let mut conn = RawClient::connect(primary.address());
    for round in 0..40 {
        let key = format!("key:{round}");
        // Pipeline a single-shard write, a cross-shard write and WAIT.
        conn.send(&[b"SET", key.as_bytes(), b"text"]);
        conn.send(&[b"MSET", b"a", key.as_bytes(), b"b", key.as_bytes(), b"c", key.as_bytes()]);
        conn.send(&[b"WAIT", b"2", b"60000"]);
        let replies: Vec<RespValue> = (0..3).map(|_| conn.reply().expect("a reply")).collect();
        assert_eq!(replies[2], RespValue::Integer(2));
        for other in &mut conns {
            let text = RespValue::Bulk(key.clone().into_bytes());
            assert_eq!(
                send_command(other, &format!("GET {key}")),
                RespValue::Bulk(b"text".to_vec())
            );
            assert_eq!(
                send_command(other, "MGET a b c"),
                RespValue::Array(vec![text.clone(), text.clone(), text])
            );
        }
    }
    replicas[0].signal("STOP");
    send_command(&mut conn, "SET key more");
    assert_eq!(send_command(&mut conn, "WAIT 1 0"), RespValue::Integer(1));
    let started = Instant::now();
    assert_eq!(send_command(&mut conn, "WAIT 2 400"), RespValue::Integer(1));
    assert!(started.elapsed() >= Duration::from_millis(400), "it waits for its time");
    send_command(&mut conn, "MULTI");
    send_command(&mut conn, "WAIT 2 0");
    assert!(
        matches!(send_command(&mut conn, "EXEC"), RespValue::Array(replies) if replies.len() == 1)
    );
    conn.send(&[b"WAIT", b"2", b"0"]);
    let mut other = RawClient::connect(primary.address());
    assert_eq!(send_command(&mut other, "SET other text"), RespValue::Simple(b"OK".to_vec()));
    assert!(conn.has_no_input(), "another client does not wait");
    replicas[0].signal("CONT");
    assert_eq!(conn.reply().expect("a reply"), RespValue::Integer(2));
    let RespValue::Error(line) = send_command(&mut conns[1], "WAIT 0 0") else {
        panic!("a replica has none")
    };
    assert!(line.starts_with(b"ERR WAIT cannot be used with replica instances."));
}

#[test]
fn wait_asks_replicas_for_their_offset() {
    // Unless asked, replicas acknowledge only once per second.
    let primary = eagledb(&[]);
    let [mut link, mut conn] = [(); 2].map(|()| RawClient::connect(primary.address()));
    link.send(&[b"PSYNC", b"?", b"-1"]);
    wait_until("it is a replica", || field(&mut conn, "slave0").contains("state=online"));
    send_command(&mut conn, "SET key value");
    conn.send(&[b"WAIT", b"1", b"0"]);
    let mut lines = BufReader::new(link.stream()).split(b'\n');
    wait_until("it is asked", || {
        lines.next().expect("an open link").expect("a line").eq_ignore_ascii_case(b"GETACK\r")
    });
}

#[test]
#[ignore = "needs Valkey"]
fn clients_wait_for_the_logs_of_replicas() {
    // WAITAOF counts a replica once it has synced the writes: an EagleDB with pools, or a Valkey
    // with an AOF. A replica without persistence never counts.
    let primary = eagledb(&[]);
    let mut replicas = vec![ServerProcess::eagledb(&["--shards", "2"])];
    replicas.push(ServerProcess::start(&oracles::valkey9(), &["--appendonly", "yes"]));
    let logs = replicas.len();
    replicas.push(eagledb(&[]));
    let mut conn = RawClient::connect(primary.address());
    for replica in &replicas {
        let mut other = RawClient::connect(replica.address());
        send_command(&mut other, &format!("REPLICAOF 127.0.0.1 {}", primary.port()));
        wait_until("the link is up", || field(&mut other, "master_link_status") == "up");
    }
    let count = |local: i64, replicas: usize| {
        RespValue::Array(vec![RespValue::Integer(local), RespValue::Integer(replicas as i64)])
    };
    for round in 0..2 {
        send_command(&mut conn, &format!("SET key:{round} text"));
        assert_eq!(send_command(&mut conn, &format!("WAITAOF 0 {logs} 60000")), count(0, logs));
    }
    assert_eq!(send_command(&mut conn, &format!("WAITAOF 0 {} 1500", logs + 1)), count(0, logs));
}

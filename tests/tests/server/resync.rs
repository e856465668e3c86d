//! Tests that a replica resumes after `kill -9` and applies each command exactly once, and that it
//! takes a full sync when its position is in doubt.

mod limits;
mod order;
mod output_buffer;
pub(crate) mod rewind;
mod writable;

use std::{
    fs, thread,
    time::{Duration, Instant},
};

use eagle_resp::RespValue;
use eagle_tests::{
    cluster::{TestCluster, text},
    process::{ServerProcess, eagledb_path},
    raw_client::{RawClient, encode},
    seeds,
};
use fastrand::Rng;

/// Transfers between the accounts keep their sum at 0.
const ACCOUNTS: [&str; 6] = ["a0", "a1", "a2", "a3", "a4", "a5"];
/// Commands over eight shards take long on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(180);
const DEBUG: [&str; 2] = ["--enable-debug-command", "yes"];

fn call(server: &ServerProcess, line: &str) -> String {
    text(&RawClient::connect(server.address()).call(&line.split(' ').collect::<Vec<_>>()))
}

fn field(conn: &mut RawClient, name: &str) -> String {
    let all = text(&conn.call(&["INFO", "replication", "stats"]));
    let value = all.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    value.unwrap_or_default().to_owned()
}

fn number(server: &ServerProcess, name: &str) -> u64 {
    field(&mut RawClient::connect(server.address()), name).parse().expect("a number")
}

fn wait_until(server: &ServerProcess, what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "{what}: {}", server.log());
        thread::sleep(Duration::from_millis(5));
    }
}

/// Waits until a replica has applied the stream up to an offset. Checks meanwhile that it shows no
/// part of a transfer.
pub(crate) fn await_offset(replica: &ServerProcess, offset: u64) {
    let mut conn = RawClient::connect(replica.address());
    wait_until(replica, "the replica catches up", || {
        // It may be loading, and a cluster node redirects.
        if let RespValue::Array(balances) = conn.call(&[&["MGET"], &ACCOUNTS[..]].concat()) {
            let balance = |value: &RespValue| text(value).parse::<i64>().unwrap_or(0);
            assert_eq!(balances.iter().map(balance).sum::<i64>(), 0, "{balances:?}");
        }
        field(&mut conn, "master_link_status") == "up"
            && field(&mut conn, "slave_repl_offset").parse().is_ok_and(|at: u64| at >= offset)
    });
}

fn assert_converges(primary: &ServerProcess, replica: &ServerProcess, full_syncs: u64, case: &str) {
    await_offset(replica, number(primary, "master_repl_offset"));
    let digests = [primary, replica].map(|server| call(server, "DEBUG DIGEST"));
    assert_eq!(digests[0].len(), 40, "{digests:?}");
    assert_eq!(digests[0], digests[1], "{case}: {}", replica.log());
    assert_eq!(number(primary, "sync_full"), full_syncs, "{case}: {}", replica.log());
}

/// One command or transaction. None can be repeated or left out without a trace.
fn random_unit(rng: &mut Rng, tag: &str) -> Vec<String> {
    let [a, b, c] = [(); 3].map(|()| format!("{tag}{}", rng.u8(..24)));
    let (n, is_cluster) = (rng.u32(1..1000), !tag.is_empty());
    let mut transfer = |count: usize| {
        let moves = (0..count).flat_map(|_| {
            let [from, to] = [(); 2].map(|()| ACCOUNTS[rng.usize(..ACCOUNTS.len())]);
            [format!("DECRBY {tag}{from} {n}"), format!("INCRBY {tag}{to} {n}")]
        });
        moves.collect::<Vec<_>>()
    };
    let line = match n % 20 {
        // Longer than a batch of the replica. Its first and last commands belong together.
        _ if n < 5 => {
            let mut lines = transfer(10);
            lines.insert(1, format!("SET p{a} {}", "p".repeat(70_000)));
            return atomic(lines);
        }
        0..=1 => return atomic(transfer(2)),
        2 if !is_cluster => {
            let other = ["SELECT 3".into(), format!("INCR n{a}"), "SELECT 0".into()];
            return atomic([transfer(1), other.into()].concat());
        }
        3 if !is_cluster => {
            return vec!["SELECT 5".into(), format!("APPEND t{a} {n}"), "SELECT 0".into()];
        }
        4 => format!("LMOVE l{a} l{b} LEFT RIGHT"),
        5 => format!("SUNIONSTORE s{a} s{b} s{c}"),
        6 => format!("SMOVE s{a} s{b} {}", n % 7),
        7 => format!("SADD s{a} {} {n}", n % 7),
        8 => format!("COPY l{a} c{b} REPLACE"),
        9 => format!("RENAME c{a} r{b}"),
        10 => format!("MSET t{a} {n} u{b} {n}"),
        11 => format!("PUBLISH news {n}"),
        12..=13 => format!("RPUSH l{a} {n}"),
        14 => format!("APPEND t{a} {n}"),
        15 => format!("HINCRBY h{a} {} {n}", n % 5),
        16 => format!("ZINCRBY z{a} {n} {}", n % 200),
        // With these, a few hundred commands fill a batch.
        17 => format!("APPEND v{a} {n:04000}"),
        _ => format!("INCR n{a}"),
    };
    vec![line]
}

fn atomic(lines: Vec<String>) -> Vec<String> {
    [vec!["MULTI".to_owned()], lines, vec!["EXEC".to_owned()]].concat()
}

/// Runs random writes on keys with this hash tag. `meanwhile` runs while the primary is at work.
fn write(
    primary: &ServerProcess,
    rng: &mut Rng,
    (tag, units): (&str, usize),
    meanwhile: impl FnOnce(),
) {
    let lines: Vec<String> = (0..units).flat_map(|_| random_unit(rng, tag)).collect();
    send_lines(primary, &lines, meanwhile);
}

fn send_lines(primary: &ServerProcess, lines: &[String], meanwhile: impl FnOnce()) {
    let request = |line: &String| encode(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
    let requests: Vec<u8> = lines.iter().flat_map(request).collect();
    let mut conn = RawClient::connect(primary.address());
    thread::scope(|scope| {
        scope.spawn(|| {
            conn.write(&requests).expect("the primary reads");
            for line in lines {
                let reply = conn.reply().expect("a reply");
                let is_error = matches!(reply, RespValue::Error(_));
                assert!(!is_error || line.starts_with("RENAME"), "{line}: {reply:?}");
            }
        });
        meanwhile();
    });
}

fn start_pair(shards: u64) -> (ServerProcess, ServerProcess) {
    let primary =
        ServerProcess::eagledb(&[&DEBUG[..], &["--pool", "none", "--shards", "3"]].concat());
    let (of, shards) = (format!("127.0.0.1 {}", primary.port()), shards.to_string());
    let replica =
        ServerProcess::eagledb(&[&DEBUG[..], &["--shards", &shards, "--replicaof", &of]].concat());
    await_offset(&replica, 0);
    (primary, replica)
}

/// Kills a replica at once, calls `meanwhile`, and starts it with further arguments.
fn crash(
    replica: ServerProcess,
    primary: &ServerProcess,
    arguments: &[&str],
    meanwhile: impl FnOnce(),
) -> ServerProcess {
    let (dir, port) = (replica.dir_handle(), replica.port());
    drop(replica);
    meanwhile();
    let of = format!("127.0.0.1 {}", primary.port());
    let arguments = [&DEBUG[..], &["--replicaof", &of], arguments].concat();
    ServerProcess::start_at(&eagledb_path(), &dir, port, &[], &arguments).expect("it starts again")
}

#[test]
fn a_killed_replica_applies_each_command_exactly_once() {
    // It is killed at random offsets, both while it catches up and while it follows live writes.
    for seed in seeds(0..3) {
        let (mut rng, case) = (Rng::with_seed(seed), format!("EAGLE_SEED={seed}"));
        let (primary, mut replica) = start_pair([2, 8, 1][seed as usize % 3]);
        let sync = ["everysec", "always", "no"][(seed / 3) as usize % 3];
        for round in 0..4 {
            let before = number(&primary, "master_repl_offset");
            let arguments = ["--sync", sync];
            if round % 2 == 0 {
                let stop_at = before + rng.u64(1..5000);
                let mut running = Some(replica);
                write(&primary, &mut rng, ("", 250), || {
                    let replica = running.take().expect("it runs");
                    await_offset(&replica, stop_at);
                    running = Some(crash(replica, &primary, &arguments, || ()));
                });
                replica = running.expect("it runs");
            } else {
                let work = || write(&primary, &mut rng, ("", 500), || ());
                replica = crash(replica, &primary, &arguments, work);
                await_offset(&replica, rng.u64(before..number(&primary, "master_repl_offset")));
                replica = crash(replica, &primary, &arguments, || ());
            }
        }
        assert_converges(&primary, &replica, 1, &case);
    }
}

#[test]
fn a_lagging_replica_applies_large_batches_on_all_shards_exactly_once() {
    // Nearly all commands have one key, so the batches grow. It is killed while it catches up.
    for seed in seeds(0..2) {
        let (mut rng, case) = (Rng::with_seed(seed), format!("EAGLE_SEED={seed}"));
        let (primary, mut replica) = start_pair([8, 4][seed as usize % 2]);
        call(&primary, "CONFIG SET repl-backlog-size 64mb");
        for _ in 0..2 {
            let before = number(&primary, "master_repl_offset");
            let unit = |n: u32| match rng.u8(..30) {
                0 => random_unit(&mut rng, ""),
                _ => vec![format!("APPEND log{} {n:0100}", rng.u16(..1000))],
            };
            let lines: Vec<_> = (0..15_000).flat_map(unit).collect();
            replica = crash(replica, &primary, &[], || send_lines(&primary, &lines, || ()));
            await_offset(&replica, rng.u64(before..number(&primary, "master_repl_offset")));
            replica = crash(replica, &primary, &[], || ());
        }
        assert_converges(&primary, &replica, 1, &case);
    }
}

#[test]
fn a_replica_resumes_after_commands_that_are_not_atomic_with_its_position() {
    // Their effects are in other files than the pools, or replace the record with the position.
    let (primary, mut replica) = start_pair(2);
    let mut rng = Rng::with_seed(1);
    let library = "#!lua name=one\nredis.register_function('one', function() return 1 end)";
    let commands: [&[&str]; 4] = [
        &["SWAPDB", "3", "5"],
        &["FUNCTION", "LOAD", library],
        &["FT.CREATE", "index", "PREFIX", "1", "h", "SCHEMA", "1", "NUMERIC"],
        &["FLUSHALL"],
    ];
    for command in commands {
        let reply = RawClient::connect(primary.address()).call(command);
        assert!(!matches!(reply, RespValue::Error(_)), "{reply:?}");
        write(&primary, &mut rng, ("", 100), || ());
        await_offset(&replica, number(&primary, "master_repl_offset"));
        replica = crash(replica, &primary, &[], || write(&primary, &mut rng, ("", 50), || ()));
        assert_converges(&primary, &replica, 1, command[0]);
        for query in ["FUNCTION LIST", "FT._LIST"] {
            let lists = [&primary, &replica].map(|server| {
                RawClient::connect(server.address()).call(&query.split(' ').collect::<Vec<_>>())
            });
            assert_eq!(lists[0], lists[1]);
        }
    }
}

#[test]
fn a_replica_in_doubt_takes_a_full_sync() {
    // Each case follows a crash, after which the replica would otherwise resume.
    let (primary, mut replica) = start_pair(2);
    let (mut rng, dir) = (Rng::with_seed(2), replica.dir_handle());
    let mut write_and_wait = |replica: &ServerProcess| {
        write(&primary, &mut rng, ("", 100), || ());
        await_offset(replica, number(&primary, "master_repl_offset"));
    };
    write_and_wait(&replica);
    replica = crash(replica, &primary, &["--shards", "3"], || ());
    assert_converges(&primary, &replica, 2, "another number of shards");

    write_and_wait(&replica);
    replica = crash(replica, &primary, &[], || {
        let alone = ServerProcess::start_in(&eagledb_path(), &dir, &[]);
        wait_until(&alone, "it takes a write", || call(&alone, "SET own 1") == "OK");
    });
    assert_converges(&primary, &replica, 3, "it has run as a primary");

    write_and_wait(&replica);
    assert_eq!(call(&replica, "REPLICAOF NO ONE"), "OK");
    wait_until(&replica, "it takes a write", || call(&replica, "SET own 1") == "OK");
    replica = crash(replica, &primary, &[], || {
        fs::remove_file(dir.path().join("eagle.role")).expect("the role was saved");
    });
    assert_converges(&primary, &replica, 4, "it was promoted");

    write_and_wait(&replica);
    replica = crash(replica, &primary, &[], || {
        let [pool, copy] = ["shard-01.pool", "copy"].map(|name| dir.path().join(name));
        fs::copy(&pool, &copy).and_then(|_| fs::rename(&copy, &pool)).expect("a copy");
    });
    assert_converges(&primary, &replica, 5, "a pool is a copy");
}

#[test]
fn a_batch_with_a_failed_command_is_not_trusted_after_a_crash() {
    // The file of before the failure is put back, as if the link had never read the error. The
    // command fails on the shard of the batch's first key, and on the other one.
    for key in ["b", "c", "d"] {
        let (primary, replica) = start_pair(2);
        let replica = crash(replica, &primary, &["--databases", "8"], || ());
        let path = replica.dir().join("eagle.resume");
        call(&primary, &format!("INCR {key}"));
        await_offset(&replica, number(&primary, "master_repl_offset"));
        let full_syncs = number(&primary, "sync_full");
        // It cannot repair itself before it is killed.
        assert_eq!(call(&replica, "CONFIG SET masteruser nobody masterauth wrong"), "OK");
        let before = fs::read(&path).expect("the position is recorded");
        let lines = ["MULTI", "INCR a", &format!("MOVE {key} 9"), "INCR a", "EXEC"];
        RawClient::connect(primary.address()).run_pipeline(lines);
        wait_until(&replica, "it diverges", || number(&replica, "eagle_link_divergences") == 1);
        let replica = crash(replica, &primary, &[], || fs::write(&path, before).expect("a file"));
        assert_converges(&primary, &replica, full_syncs + 1, key);
    }
}

#[test]
fn the_backlog_for_a_replica_that_is_away_is_kept_on_disk() {
    // The replica misses several times the default `repl-backlog-size`.
    let (primary, replica) = start_pair(2);
    let (mut conn, value) = (RawClient::connect(primary.address()), "v".repeat(100_000));
    wait_until(&primary, "the replica has acknowledged", || {
        conn.call(&["INCR", "n"]);
        conn.call(&["WAIT", "1", "1000"]) == RespValue::Integer(1)
    });
    let replica = crash(replica, &primary, &[], || {
        for number in 0..60 {
            conn.call(&["APPEND", &format!("long{}", number % 7), &format!("{number}{value}")]);
        }
        wait_until(&primary, "the backlog leaves the memory", || {
            number(&primary, "repl_backlog_histlen") < 2 << 20
        });
    });
    assert_converges(&primary, &replica, 1, "6 MB were written meanwhile");
}

#[test]
fn a_replica_that_is_killed_during_a_full_sync_is_not_left_empty() {
    // Its primary is gone too, so the data can only come from its own folder.
    let [primary, replica] = [(); 2].map(|()| ServerProcess::eagledb(&DEBUG));
    assert_eq!(call(&primary, "DEBUG POPULATE 30000"), "OK");
    assert_eq!(call(&replica, "SET old 1"), "OK");
    assert_eq!(call(&replica, &format!("REPLICAOF 127.0.0.1 {}", primary.port())), "OK");
    let (digest, dir) = (call(&primary, "DEBUG DIGEST"), replica.dir_handle());
    // The old data is gone. Usually the new data is still loading then.
    wait_until(&replica, "the full sync loads", || call(&replica, "GET old") != "1");
    drop((replica, primary));
    let replica = ServerProcess::start_in(&eagledb_path(), &dir, &DEBUG);
    wait_until(&replica, "it has loaded", || !call(&replica, "GET old").contains("LOADING"));
    assert_eq!(call(&replica, "DEBUG DIGEST"), digest, "{}", replica.log());
    wait_until(&replica, "the snapshot is removed", || !dir.path().join("eagle.sync").exists());
}

/// A cluster of a primary, which is the first node, and two replicas.
fn start_cluster() -> TestCluster {
    let cluster = TestCluster::start(3, &DEBUG);
    let expect_ok = |node: usize, line: &str| {
        let server = &cluster.nodes[node].process;
        wait_until(server, line, || call(server, line) == "OK");
    };
    expect_ok(0, "CLUSTER ADDSLOTSRANGE 0 16383");
    let meet = format!("CLUSTER MEET 127.0.0.1 {} {}", cluster.port(0), cluster.nodes[0].bus_port);
    for node in 1..3 {
        expect_ok(node, &meet);
        expect_ok(node, &format!("CLUSTER REPLICATE {}", cluster.id(0)));
    }
    cluster
}

#[test]
fn a_killed_cluster_replica_rejoins_without_a_full_sync() {
    // It is killed under load, while the replies of its primary wait for it.
    let mut cluster = start_cluster();
    let (first, others) = cluster.nodes.split_at_mut(1);
    let (primary, mut rng) = (&first[0].process, Rng::with_seed(3));
    let await_in_sync = || {
        wait_until(primary, "all are in sync", || {
            number(primary, "eagle_replicas_in_sync") == 2 && call(primary, "SET ready 1") == "OK"
        });
    };
    await_in_sync();
    let full_syncs = number(primary, "sync_full");
    for node in [0, 1, 0] {
        let stop_at = number(primary, "master_repl_offset") + rng.u64(1..5000);
        let tag = format!("{{{}}}", rng.u8(..));
        write(primary, &mut rng, (&tag, 250), || {
            await_offset(&others[node].process, stop_at);
            others[node].restart("KILL");
        });
        await_offset(&others[node].process, number(primary, "master_repl_offset"));
        await_in_sync();
    }
    others.iter().for_each(|node| assert_converges(primary, &node.process, full_syncs, "cluster"));
}

#[test]
fn a_promotion_survives_a_restart_after_a_change_of_dir() {
    // The role is stored beside the pools, where the next start reads it.
    let (primary, replica) = start_pair(2);
    let replica = crash(replica, &primary, &["--enable-protected-configs", "yes"], || ());
    await_offset(&replica, number(&primary, "master_repl_offset"));
    let other = tempfile::tempdir().expect("a directory");
    assert_eq!(call(&replica, &format!("CONFIG SET dir {}", other.path().display())), "OK");
    assert_eq!(call(&replica, "REPLICAOF NO ONE"), "OK");
    wait_until(&replica, "it takes a write", || call(&replica, "SET own 1") == "OK");
    let promoted = crash(replica, &primary, &[], || ());
    assert_eq!(field(&mut RawClient::connect(promoted.address()), "role"), "master");
}

#[test]
fn writes_to_a_missing_database_change_no_other() {
    // The replica may still be promoted. The key in database 5 makes each full sync fail.
    let (primary, replica) = start_pair(2);
    let replica = crash(replica, &primary, &["--databases", "5"], || ());
    assert_eq!(call(&primary, "SET k kept"), "OK");
    await_offset(&replica, number(&primary, "master_repl_offset"));
    let lines = ["MULTI", "INCR a", "SELECT 5", "SET k other", "SELECT 0", "INCR a", "EXEC"];
    RawClient::connect(primary.address()).run_pipeline(lines);
    wait_until(&replica, "it diverges", || number(&replica, "eagle_link_divergences") == 1);
    assert_eq!(call(&replica, "GET k"), "kept");
}

/// A primary, and a replica that has evicted its only key.
fn start_evicting_pair() -> (ServerProcess, ServerProcess) {
    let (primary, replica) = start_pair(2);
    assert_eq!(call(&primary, "SET k v"), "OK");
    await_offset(&replica, number(&primary, "master_repl_offset"));
    let limit = "replica-ignore-maxmemory no maxmemory-policy allkeys-random maxmemory 1";
    assert_eq!(call(&replica, &format!("CONFIG SET {limit}")), "OK");
    wait_until(&replica, "it evicts", || number(&replica, "evicted_keys") == 1);
    (primary, replica)
}

#[test]
fn a_replica_that_has_evicted_keys_takes_a_full_sync_after_a_clean_restart() {
    // Its settings no longer tell that it has evicted.
    let (primary, mut replica) = start_evicting_pair();
    assert_eq!(call(&replica, "CONFIG SET maxmemory 0 replica-read-only no"), "OK");
    replica.signal("TERM");
    assert!(replica.wait(TIMEOUT).is_some_and(|status| status.success()));
    let replica = crash(replica, &primary, &[], || ());
    assert_converges(&primary, &replica, 2, "it has evicted a key");
}

#[test]
fn a_replica_below_its_memory_limit_resumes_after_a_clean_restart() {
    // A full sync would remove the write of its own client.
    let (primary, mut replica) = start_pair(2);
    let settings = "CONFIG SET replica-ignore-maxmemory no maxmemory 1gb replica-read-only no";
    assert_eq!(call(&replica, settings), "OK");
    assert_eq!(call(&replica, "SET own kept"), "OK");
    replica.signal("TERM");
    assert!(replica.wait(TIMEOUT).is_some_and(|status| status.success()));
    let replica = crash(replica, &primary, &[], || ());
    assert_eq!(call(&primary, "SET k v"), "OK");
    wait_until(&replica, "it follows", || call(&replica, "GET k") == "v");
    assert_eq!(call(&replica, "GET own"), "kept");
    // It still knows that it differs, so its own replicas must get that write.
    assert_eq!(call(&replica, "REPLICAOF NO ONE"), "OK");
    wait_until(&replica, "it takes a write", || call(&replica, "SET later 1") == "OK");
    assert_eq!(call(&primary, &format!("REPLICAOF 127.0.0.1 {}", replica.port())), "OK");
    wait_until(&primary, "it has the write", || call(&primary, "GET later") == "1");
    assert_eq!(call(&primary, "GET own"), "kept");
}

#[test]
fn a_replica_that_has_evicted_keys_offers_no_partial_resync() {
    // It no longer has a memory limit when it is promoted.
    let (primary, replica) = start_evicting_pair();
    assert_eq!(call(&replica, "CONFIG SET maxmemory 0"), "OK");
    assert_eq!(call(&replica, "REPLICAOF NO ONE"), "OK");
    wait_until(&replica, "it takes a write", || call(&replica, "SET own 1") == "OK");
    assert_eq!(call(&primary, &format!("REPLICAOF 127.0.0.1 {}", replica.port())), "OK");
    assert_converges(&replica, &primary, 1, "it has evicted a key");
}

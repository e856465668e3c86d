//! Tests that a former primary replicates its successor without a full sync, and ends up with
//! exactly the successor's data.

use std::{
    fs, io,
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::{Duration, Instant},
};

use eagle_resp::RespValue;
use eagle_tests::{
    cluster::text,
    process::{ServerProcess, eagledb_path},
    raw_client::{RawClient, encode},
    rounds, seeds,
};
use fastrand::Rng;

use super::{
    DEBUG, TIMEOUT, assert_converges, await_offset, call, field, number, random_unit,
    start_cluster, wait_until, write,
};

/// Limits the rate of the load, so that a stalled test does not overflow the journal.
const LOAD_PAUSE: Duration = Duration::from_millis(4);

/// Whether the file system of the servers' folders allows a key journal.
pub(crate) fn can_keep_journal() -> bool {
    let file = tempfile::tempfile().expect("a temporary file");
    eagle_pmem::overwrites_in_place(&file).expect("a file system")
}

fn start_primary_and_replica(shards: [&str; 2]) -> (ServerProcess, ServerProcess) {
    let [primary, replica] =
        shards.map(|shards| ServerProcess::eagledb(&[&DEBUG[..], &["--shards", shards]].concat()));
    replicate(&replica, &primary);
    await_journal(&primary, &replica);
    (primary, replica)
}

pub(crate) fn replicate(replica: &ServerProcess, primary: &ServerProcess) {
    assert_eq!(call(replica, &format!("REPLICAOF 127.0.0.1 {}", primary.port())), "OK");
}

/// Waits until each shard of the primary has a point in its journal, and the replica is past them.
pub(crate) fn await_journal(primary: &ServerProcess, replica: &ServerProcess) {
    wait_until(primary, "it keeps a journal", || {
        call(primary, "INFO replication").contains("eagle_rewind_ready:1")
    });
    await_offset(replica, number(primary, "master_repl_offset"));
}

fn restart(server: ServerProcess, meanwhile: impl FnOnce()) -> ServerProcess {
    let (dir, port) = (server.dir_handle(), server.port());
    drop(server);
    meanwhile();
    let server = ServerProcess::start_at(&eagledb_path(), &dir, port, &[], &DEBUG);
    let server = server.expect("it starts again");
    wait_until(&server, "it has loaded", || !call(&server, "GET a0").contains("LOADING"));
    server
}

/// Writes over three connections until `work` has returned. The server may die meanwhile.
fn with_load(server: &ServerProcess, rng: &mut Rng, tag: &str, work: impl FnOnce()) {
    let conns = [(); 3].map(|()| RawClient::connect(server.address()));
    thread::scope(|scope| {
        // Dropping the senders ends the threads, also if `work` panics.
        let _senders = conns.map(|mut conn| {
            let (mut rng, (sender, stop)) = (rng.fork(), mpsc::channel::<()>());
            scope.spawn(move || {
                while write_pipeline(&mut conn, &mut rng, tag).is_ok()
                    && stop.recv_timeout(LOAD_PAUSE) == Err(RecvTimeoutError::Timeout)
                {
                }
            });
            sender
        });
        work();
    });
}

fn write_pipeline(conn: &mut RawClient, rng: &mut Rng, tag: &str) -> io::Result<()> {
    let mut lines: Vec<String> = Vec::new();
    for _ in 0..4 {
        // Most of these keys change only once, so a key that is overlooked stays wrong.
        let [a, b] = [(); 2].map(|()| format!("{tag}o{}", rng.u16(..)));
        lines.extend(random_unit(rng, tag));
        lines.extend([format!("INCR {a}"), format!("MSET {a}x 1 {b}y 2")]);
    }
    let request = |line: &String| encode(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
    conn.write(&lines.iter().flat_map(request).collect::<Vec<_>>())?;
    lines.iter().try_for_each(|_| conn.reply().map(drop))
}

fn await_writes(primary: &ServerProcess, bytes: u64) {
    let offset = number(primary, "master_repl_offset") + bytes;
    wait_until(primary, "the load runs", || number(primary, "master_repl_offset") >= offset);
}

/// Waits until the requests of closed connections have run.
fn await_idle(server: &ServerProcess) {
    wait_until(server, "the load ends", || {
        call(server, "CLIENT LIST TYPE normal").lines().count() == 1
    });
}

#[test]
#[ignore = "needs a file system that overwrites in place, such as ext4"]
fn a_killed_primary_is_rewound_under_load() {
    // The two servers swap roles twice. The primary is killed with or without writes that only it
    // has. It restarts as a primary and takes another write, and rejoins while its successor works.
    assert!(can_keep_journal());
    for seed in seeds(0..3) {
        let (mut rng, case) = (Rng::with_seed(seed), format!("EAGLE_SEED={seed}"));
        let shards = [["2", "1"], ["8", "2"], ["1", "3"]][seed as usize % 3];
        let (mut primary, mut replica) = start_primary_and_replica(shards);
        for _ in 0..2 {
            let sync = ["everysec", "always", "no"][rng.usize(..3)];
            assert_eq!(call(&primary, &format!("CONFIG SET sync {sync}")), "OK");
            let (before, after) = (rng.u64(1..20_000), rng.u64(..10_000) * u64::from(rng.bool()));
            with_load(&primary, &mut rng, "", || {
                await_writes(&primary, before);
                if after > 0 {
                    assert_eq!(call(&replica, "REPLICAOF NO ONE"), "OK");
                    await_writes(&primary, after);
                }
                primary.signal("KILL");
            });
            assert_eq!(call(&replica, "REPLICAOF NO ONE"), "OK");
            let former = restart(primary, || write(&replica, &mut rng, ("", 50), || ()));
            assert_eq!(call(&former, "SET own 1"), "OK");
            with_load(&replica, &mut rng, "", || {
                replicate(&former, &replica);
                await_offset(&former, 0);
            });
            await_idle(&replica);
            assert_converges(&replica, &former, 0, &case);
            assert_eq!(number(&former, "eagle_link_rewinds"), 1, "{case}");
            (primary, replica) = (replica, former);
            await_journal(&primary, &replica);
        }
    }
}

#[test]
#[ignore = "needs a file system that overwrites in place, such as ext4"]
fn a_read_that_began_before_a_rewind_sees_no_part_of_it() {
    // A rewind deletes the changed keys shard by shard, while MGETs are on their way to the shards.
    assert!(can_keep_journal());
    let keys: Vec<String> = (0..32).map(|key| format!("key{key}")).collect();
    let mset = |value: usize| format!("MSET {} {value}", keys.join(&format!(" {value} ")));
    let mget: Vec<&str> = ["MGET"].into_iter().chain(keys.iter().map(String::as_str)).collect();
    let (mut primary, mut replica) = start_primary_and_replica(["4", "4"]);
    for round in 1..=rounds(3, 30) {
        assert_eq!(call(&replica, "REPLICAOF NO ONE"), "OK");
        assert_eq!([call(&primary, &mset(0)), call(&replica, &mset(round))], ["OK"; 2]);
        let read_until_rewound = || {
            let (mut conn, started) = (RawClient::connect(primary.address()), Instant::now());
            loop {
                assert!(started.elapsed() < TIMEOUT, "no rewind: {}", primary.log());
                let RespValue::Array(values) = conn.call_when_ready(&mget) else {
                    panic!("a list")
                };
                assert!(values.iter().all(|value| *value == values[0]), "{values:?}");
                if text(&values[0]) != "0" {
                    return assert_eq!(text(&values[0]), round.to_string());
                }
            }
        };
        thread::scope(|scope| {
            (0..8).for_each(|_| drop(scope.spawn(read_until_rewound)));
            replicate(&primary, &replica);
        });
        (primary, replica) = (replica, primary);
        await_journal(&primary, &replica);
    }
}

#[test]
#[ignore = "needs a file system that overwrites in place, such as ext4"]
fn a_rewind_replaces_what_has_changed_in_any_way() {
    // Each case has a write on the deposed primary, one on its successor, and whether these allow a
    // rewind. The primary does not crash.
    assert!(can_keep_journal());
    let library = |name| {
        format!(
            "FUNCTION LOAD #!lua\u{a0}name={name}\nredis.register_function('{name}',function()end)"
        )
    };
    let long_key = format!("SET {} 1", "k".repeat(20_000));
    let cases = [
        ("MOVE m1 2", "MOVE m2 3", true),
        ("COPY m3 m4 DB 4", "COPY m4 m5 DB 5", true),
        ("PEXPIRE m5 1", "SORT list ALPHA STORE sorted", true),
        ("HEXPIRE hash 1000 FIELDS 1 f", "XGROUP CREATE stream group 0 MKSTREAM", true),
        (&library("one"), &library("two"), true),
        ("FLUSHDB", "SET a 1", false),
        ("SET a 2", "SWAPDB 0 2", false),
        (&long_key, "SET a 3", false),
        ("FT.CREATE index SCHEMA f TEXT", "SET a 4", false),
    ];
    let (mut primary, mut replica) = start_primary_and_replica(["2", "3"]);
    let run = |server: &ServerProcess, line: &str| {
        let args: Vec<String> = line.split(' ').map(|arg| arg.replace('\u{a0}', " ")).collect();
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        let reply = RawClient::connect(server.address()).call(&args);
        assert!(!matches!(reply, RespValue::Error(_)), "{line}: {reply:?}");
        reply
    };
    for line in ["MSET m1 1 m2 2 m3 3 m4 4 m5 5", "RPUSH list b a", "HSET hash f v"] {
        run(&primary, line);
    }
    for (own, later, is_rewound) in cases {
        await_journal(&primary, &replica);
        assert_eq!(call(&replica, "REPLICAOF NO ONE"), "OK");
        run(&primary, own);
        run(&replica, later);
        let (full_syncs, rewinds) =
            (number(&replica, "sync_full"), number(&replica, "eagle_sync_rewinds"));
        replicate(&primary, &replica);
        assert_converges(&replica, &primary, full_syncs + u64::from(!is_rewound), own);
        assert_eq!(
            number(&replica, "eagle_sync_rewinds"),
            rewinds + u64::from(is_rewound),
            "{own}"
        );
        for query in ["FUNCTION LIST", "FT._LIST", "HPEXPIRETIME hash FIELDS 1 f"] {
            assert_eq!(run(&primary, query), run(&replica, query), "{own}");
        }
        (primary, replica) = (replica, primary);
    }
}

#[test]
#[ignore = "needs a file system that overwrites in place, such as ext4"]
fn a_journal_is_not_trusted_after_a_pool_was_replaced() {
    // The copy lacks nothing, but that is not known.
    assert!(can_keep_journal());
    let (primary, replica) = start_primary_and_replica(["2", "2"]);
    assert_eq!(call(&replica, "REPLICAOF NO ONE"), "OK");
    assert_eq!(call(&primary, "SET own 1"), "OK");
    let dir = primary.dir_handle();
    let former = restart(primary, || {
        let [pool, copy] = ["shard-01.pool", "copy"].map(|name| dir.path().join(name));
        fs::copy(&pool, &copy).and_then(|_| fs::rename(&copy, &pool)).expect("a copy");
    });
    replicate(&former, &replica);
    assert_converges(&replica, &former, 1, "a pool is a copy");
}

#[test]
#[ignore = "needs a file system that overwrites in place, such as ext4"]
fn a_journal_is_not_trusted_after_a_failed_sync() {
    // The pool may have writes that were never recorded.
    assert!(can_keep_journal());
    let (primary, replica) = start_primary_and_replica(["2", "2"]);
    for line in ["DEBUG STORAGE FAIL-SYNC 5", "SET own 1"] {
        call(&primary, line);
    }
    assert!(primary.wait_for_log("pool failed"));
    wait_until(&primary, "it has no journal", || {
        call(&primary, "INFO replication").contains("eagle_rewind_ready:0")
    });
    assert_eq!(call(&replica, "REPLICAOF NO ONE"), "OK");
    let former = restart(primary, || {});
    replicate(&former, &replica);
    assert_converges(&replica, &former, 1, "a sync has failed");
}

#[test]
#[ignore = "needs a file system that overwrites in place, such as ext4"]
fn a_rewind_that_is_interrupted_is_finished_by_the_next_start() {
    // The successor is gone too. The stream since its promotion is longer than the backlog.
    assert!(can_keep_journal());
    let (primary, replica) = start_primary_and_replica(["2", "2"]);
    assert_eq!(call(&primary, "MSET kept 1 old 1"), "OK");
    await_journal(&primary, &replica);
    assert_eq!(call(&replica, "REPLICAOF NO ONE"), "OK");
    assert_eq!(call(&primary, "SET own 1"), "OK");
    assert_eq!(call(&replica, "DEBUG POPULATE 15000 key 200"), "OK");
    assert_eq!(call(&replica, "SET old 2"), "OK");
    wait_until(&replica, "the backlog leaves the memory", || {
        number(&replica, "repl_backlog_histlen") < 2 << 20
    });
    let digest = call(&replica, "DEBUG DIGEST");
    replicate(&primary, &replica);
    // Usually the new data is still loading then.
    wait_until(&primary, "the rewind loads", || call(&primary, "GET old") != "1");
    primary.signal("KILL");
    assert_eq!(number(&replica, "eagle_sync_rewinds"), 1, "{}", replica.log());
    let former = restart(primary, || drop(replica));
    assert_eq!(call(&former, "DEBUG DIGEST"), digest, "{}", former.log());
    wait_until(&former, "the files are removed", || !former.dir().join("eagle.rewind").exists());
}

#[test]
#[ignore = "needs a file system that overwrites in place, such as ext4"]
fn a_killed_cluster_primary_rejoins_without_a_full_sync() {
    // It is killed under load and restarts at once, so another node is elected without a timeout.
    assert!(can_keep_journal());
    let mut cluster = start_cluster();
    let mut rng = Rng::with_seed(4);
    cluster.await_voters(3);
    let old = cluster.await_primary(2);
    let others = [(old + 1) % 3, (old + 2) % 3];
    let process = &cluster.nodes[old].process;
    others.iter().for_each(|node| await_journal(process, &cluster.nodes[*node].process));
    with_load(process, &mut rng, "{a}", || {
        await_writes(process, 15_000);
        process.signal("KILL");
    });
    assert!(cluster.nodes[old].process.wait(TIMEOUT).is_some());
    cluster.nodes[old].start_again();
    let new = cluster.await_primary(2);
    let [former, primary] = [old, new].map(|node| &cluster.nodes[node].process);
    write(primary, &mut rng, ("{a}", 50), || ());
    for replica in (0..3).filter(|node| *node != new).map(|node| &cluster.nodes[node].process) {
        await_offset(replica, number(primary, "master_repl_offset"));
        assert_eq!(
            call(replica, "DEBUG DIGEST"),
            call(primary, "DEBUG DIGEST"),
            "{}",
            replica.log()
        );
    }
    // A busy machine may have taken both replicas out of sync, so that it is elected again.
    let counts = ["eagle_link_rewinds", "eagle_link_copies"]
        .map(|name| field(&mut cluster.connect(old), name));
    assert!(new == old || counts == ["1", "0"], "{counts:?}: {}{}", former.log(), primary.log());
}

//! Takes a small and a large value of each registered type through every way in which a server
//! stores or transfers data. The commands come from the type's samples.

mod fixture;
mod moving;
mod redis_snapshots;
mod sketch_limits;
mod streams;
mod time_series;

use eagle_resp::RespValue;
use eagle_shard::slot::SlotId;
use eagle_tests::{
    cluster::{TestCluster, text},
    process::{ServerProcess, eagledb_path},
    raw_client::RawClient,
    wait::{wait_for, wait_until},
};

use self::fixture::{DEBUG, SampleSet, start, tag_of_shard};
use crate::{
    backup::fixture::{TestStore, await_state, await_upload, call},
    migration::{migration_state, retry_until_ok},
    resync::{
        await_offset,
        rewind::{await_journal, can_keep_journal, replicate},
    },
};

#[track_caller]
fn run(server: &ServerProcess, line: &str) {
    assert_eq!(call(server.address(), line), "OK", "{line}");
}

fn info(server: &ServerProcess, name: &str) -> u64 {
    let all = call(server.address(), "INFO");
    let value = all.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    value.and_then(|value| value.parse().ok()).unwrap_or_else(|| panic!("no {name} in {all}"))
}

/// Kills a server, and starts another in its folder.
fn crash(server: ServerProcess, options: &[&str]) -> ServerProcess {
    let dir = server.dir_handle();
    drop(server);
    ServerProcess::start_in(&eagledb_path(), &dir, &[&DEBUG, options].concat())
}

#[test]
fn each_type_is_restored_and_renamed_across_shards() {
    // In both cases the key is absent in between.
    let server = start(&[]);
    let (mut samples, mut conn) =
        (SampleSet::create(&server), RawClient::connect(server.address()));
    for value in &samples.values {
        let RespValue::Bulk(payload) = value.call(&mut conn, "DUMP k") else { panic!("a payload") };
        assert_eq!(value.call(&mut conn, "DEL k"), RespValue::Integer(1));
        let reply = conn.command(&[b"RESTORE", value.key.as_bytes(), b"0", &payload]);
        assert_eq!(text(&reply), "OK", "{}", value.key);
    }
    samples.check_and_change(&server);

    let other = tag_of_shard(1);
    for value in &samples.values {
        value.call(&mut conn, &format!("RENAME k {other}"));
        assert_eq!(value.call(&mut conn, &format!("RENAMENX {other} k")), RespValue::Integer(1));
    }
    samples.check_and_change(&server);
}

#[test]
fn each_type_survives_a_snapshot_and_a_crash() {
    // The snapshot is loaded into an empty folder. The later changes are only in the pools.
    let first = start(&[]);
    let mut samples = SampleSet::create(&first);
    run(&first, "SAVE");
    let file = first.dir().join("snapshots/dump.rdb");
    let second = start(&["--shards", "3", "--load-snapshot", file.to_str().expect("text")]);
    samples.check_and_change(&second);
    samples.run_random_commands(&second);
    samples.check_and_change(&crash(second, &[]));
}

#[test]
fn each_type_is_replicated_and_rewound() {
    // One replica gets the values from the stream, and a later one from a full sync. That one is
    // promoted, and both primaries change the values in different ways.
    let (primary, early, late) = (start(&[]), start(&["--shards", "1"]), start(&["--shards", "3"]));
    replicate(&early, &primary);
    await_offset(&early, 0);
    let mut samples = SampleSet::create(&primary);
    replicate(&late, &primary);
    await_offset(&late, info(&primary, "master_repl_offset"));
    samples.check(&late);
    samples.change(&primary);
    samples.run_random_commands(&primary);
    for replica in [&early, &late] {
        await_offset(replica, info(&primary, "master_repl_offset"));
        samples.check(replica);
    }
    assert_eq!(info(&primary, "sync_full"), 2);

    drop(early);
    if !can_keep_journal() {
        return;
    }
    await_journal(&primary, &late);
    run(&late, "REPLICAOF NO ONE");
    let mut conn = RawClient::connect(primary.address());
    for value in &samples.values {
        for line in value.changes(1000) {
            value.call(&mut conn, &line);
        }
    }
    samples.change(&late);
    replicate(&primary, &late);
    await_offset(&primary, info(&late, "master_repl_offset"));
    run(&primary, "REPLICAOF NO ONE");
    samples.check_and_change(&primary);
    assert_eq!(["eagle_sync_rewinds", "sync_full"].map(|name| info(&late, name)), [1, 0]);
}

#[test]
fn each_type_migrates_with_its_slot() {
    // The slot moves atomically, and then back key by key. Only its owner answers the reads.
    let cluster = TestCluster::start(2, &DEBUG);
    retry_until_ok(&cluster, 0, &["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]);
    cluster.meet(1, 0);
    cluster.await_agreement();
    let [first, second] = [0, 1].map(|node| &cluster.nodes[node].process);
    let (ids, tag) = ([0, 1].map(|node| cluster.id(node)), tag_of_shard(0));
    let mut samples = SampleSet::with_source_tag(first, &tag);

    let slot = SlotId::of(tag.as_bytes());
    // With a second slot, the target stays a primary when the first has moved back.
    let [from, to] = [slot.get(), slot.get() + 1].map(|slot| slot.to_string());
    let args = ["CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", &from, &to, "NODE", &ids[1]];
    retry_until_ok(&cluster, 0, &args);
    wait_until("the slot moves", || migration_state(first.address()) == "success");
    wait_until("the source deletes its keys", || cluster.key_counts()[0] == 0);
    cluster.await_agreement();
    samples.check_and_change(second);

    assert_eq!(wait_for(|| cluster.move_slot(&ids, slot, 1).ok_or_else(String::new)), (1, 0));
    cluster.await_agreement();
    samples.check_and_change(first);
}

#[test]
fn each_type_is_restored_from_a_backup() {
    // The values are older than the backup, so its snapshot has them. Its segments have changes.
    let (store, server) = (TestStore::new(), start(&[]));
    let mut samples = SampleSet::create(&server);
    let server = crash(server, &["--backup-url", &store.url]);
    await_state(server.address(), "ok");
    await_upload(server.address());
    samples.change(&server);
    await_upload(server.address());
    for value in &samples.values {
        assert!(!store.lines("find", &[&value.key]).is_empty(), "no change of {}", value.key);
    }
    samples.check_and_change(&store.restore(""));
}

#[test]
fn each_type_is_evicted_as_a_whole() {
    // The sources have no expiry, and stay. No record of an evicted value becomes part of the next
    // value of its key, even after a crash.
    let server = start(&["--maxmemory-policy", "volatile-lru"]);
    let mut samples = SampleSet::create(&server);
    samples.run(&server, "EXPIRE k 1000000");
    run(&server, "CONFIG SET maxmemory 1");
    let count = samples.values.len();
    wait_until("the keys are evicted", || info(&server, "evicted_keys") == count as u64);
    run(&server, "CONFIG SET maxmemory 0");
    let left = RawClient::connect(server.address()).call(&["DBSIZE"]);
    assert_eq!(left, RespValue::Integer(count as i64));
    samples.run(&server, "COPY source k REPLACE");
    samples.check_and_change(&crash(server, &[]));
}

#[test]
fn each_type_is_read_and_changed_while_cold() {
    // A record that a command's planner misses counts as a stall.
    let server = start(&["--pool", "file", "--tiering", "yes"]);
    let mut samples = SampleSet::create(&server);
    // Only full extents leave the memory, once they are synced.
    samples.run(&server, "DEBUG POPULATE 400 padding 8000");
    call(server.address(), "WAITAOF 1 0 0");
    samples.is_cold = true;
    wait_until("values are read from the disk", || {
        samples.run(&server, "DUMP k");
        info(&server, "eagle_disk_reads") > 0
    });
    samples.run_random_commands(&server);
    samples.check_and_change(&server);
    assert_eq!(info(&server, "eagle_disk_stalls"), 0);
}

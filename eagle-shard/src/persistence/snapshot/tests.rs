//! Tests that a snapshot equals the shard's state at the cut, while the shard keeps changing.

use eagle_resp::{OwnedArgs, Protocol, Reply};

use super::*;
use crate::{
    WorkBudget,
    call::Call,
    command::{self, START_SNAPSHOT},
    keyspace::digest::DataDigest,
    rdb::{RdbFormat, format::RdbHeader},
    spec::{CommandRunner, CommandSpec},
};

const DATABASES: u16 = 3;

/// Commands that create, change and remove values of all types: `K` is a key, `N` a number, `V` a
/// value.
const COMMANDS: &[&str] = &[
    "SET K V",
    "SET K V EX 1000",
    "APPEND K V",
    "SETRANGE K N V",
    "SETRANGE K 200000 V",
    "INCR K",
    "DEL K",
    "EXPIRE K 100",
    "PERSIST K",
    "RPUSH K V N V",
    "LPUSH K N",
    "LPOP K",
    "LSET K 0 V",
    "SADD K N N N",
    "SADD K V",
    "SREM K N",
    "HSET K N V N V",
    "HSET K V N",
    "HDEL K N",
    "ZADD K N V N N",
    "ZINCRBY K N N",
    "ZREM K N",
    "XADD K * N V",
    "XADD K * N V N V",
    "XTRIM K MAXLEN 50",
    "FLUSHDB",
    "SWAPDB 0 1",
];

struct RandomWorkload {
    shard: Shard,
    rng: fastrand::Rng,
    now: UnixMs,
}

impl RandomWorkload {
    fn new(is_memory_only: bool, seed: u64) -> Self {
        let config = ShardConfig {
            is_memory_only,
            seed,
            databases: DATABASES,
            extent_size: 256 << 10,
            capacity_max: 256 << 20,
            ..ShardConfig::default()
        };
        let rng = fastrand::Rng::with_seed(seed);
        Self { shard: Shard::new(config).expect("a shard"), rng, now: UnixMs(1_700_000_000_000) }
    }

    fn execute(&mut self, spec: &'static CommandSpec, db: DbId, args: &OwnedArgs) {
        let (mut out, now) = (Vec::new(), self.now);
        let reply = Reply::new(&mut out, Protocol::Resp2);
        self.shard.execute(&mut Call {
            spec,
            db,
            args: args.as_args(),
            now,
            reply,
            first_key_hash: None,
            sources: &[],
        });
    }

    /// Sets a key and does a slice of background work. Returns whether the write succeeded.
    fn set(&mut self, key: u32) -> bool {
        let spec = command::all_commands().find(|spec| spec.name == "set").expect("a command");
        let (key, mut out) = (format!("key:{key}"), Vec::new());
        let args: OwnedArgs = [b"set", key.as_bytes(), &[7; 200]].into_iter().collect();
        let (args, reply) = (args.as_args(), Reply::new(&mut out, Protocol::Resp2));
        self.shard.execute(&mut Call {
            spec,
            db: DbId(0),
            args,
            now: self.now,
            reply,
            first_key_hash: None,
            sources: &[],
        });
        self.shard.commit();
        self.shard.run_background(self.now, WorkBudget { records: 100, is_idle: true });
        out == b"+OK\r\n"
    }

    fn step(&mut self) {
        let any = self.rng.usize(0..COMMANDS.len() * 40);
        // Flushes and swaps are rare.
        let command = COMMANDS[if any < COMMANDS.len() { any } else { any % (COMMANDS.len() - 2) }];
        let rng = &mut self.rng;
        let parts = command.split(' ').map(|word| match word {
            "K" => format!("key:{}", rng.u32(0..60)).into_bytes(),
            "N" => rng.u32(0..3000).to_string().into_bytes(),
            "V" => vec![
                rng.u8(b'a'..=b'z');
                if rng.u8(0..20) == 0 { rng.usize(0..5000) } else { rng.usize(1..40) }
            ],
            word => word.as_bytes().to_vec(),
        });
        let parts: Vec<Vec<u8>> = parts.collect();
        let args: OwnedArgs = parts.iter().map(Vec::as_slice).collect();
        let spec = command::all_commands()
            .find(|spec| parts[0].eq_ignore_ascii_case(spec.name.as_bytes()))
            .expect("a command");
        assert!(matches!(spec.run, CommandRunner::Shard(_)));
        let db = DbId(self.rng.u16(0..DATABASES));
        self.execute(spec, db, &args);
        self.now.0 += 1;
        if self.rng.u8(0..8) == 0 {
            self.shard.commit();
            let records = self.rng.usize(0..300);
            self.shard.run_background(self.now, WorkBudget { records, is_idle: self.rng.bool() });
        }
    }

    fn digests(&self) -> Vec<DataDigest> {
        (0..DATABASES).map(|db| self.shard.digest(DbId(db), self.now)).collect()
    }
}

fn digests_of(frozen: &mut FrozenShard, now: UnixMs) -> Vec<DataDigest> {
    let ids: Vec<_> = frozen.shard.collections.tables().map(|(id, _)| id).collect();
    for id in ids {
        frozen.shard.set_ordered(id, true);
    }
    (0..DATABASES).map(|db| frozen.shard.digest(DbId(db), now)).collect()
}

fn header_of<'s>(cut: &SnapshotCut, sizes: &'s [(DbId, u64, u64)]) -> RdbHeader<'s> {
    RdbHeader {
        format: RdbFormat::Plain,
        target: None,
        types: &[],
        redis_version: "7.2.4",
        eagle_version: "test",
        created_at: cut.taken_at,
        memory_bytes: cut.memory_bytes,
        functions: &[],
        definitions: &[],
        sizes,
        compresses: true,
        has_checksum: true,
    }
}

/// Starts snapshots, changes the shard while the index is written, and compares digests.
fn compare(in_place: bool, seed: u64) {
    let mut workload = RandomWorkload::new(in_place, seed);
    for round in 0..6 {
        (0..4000).for_each(|_| workload.step());
        workload.shard.request_checkpoint();
        let (digests, now) = (workload.digests(), workload.now);
        workload.execute(&START_SNAPSHOT, DbId(0), &[&b"#cut"[..], b"7"].into_iter().collect());
        let cut = *workload.shard.take_snapshot_cut().expect("it was cut");
        assert_eq!((cut.number, workload.shard.snapshot_in_progress()), (7, Some(7)));
        let mut index = Vec::new();
        loop {
            (0..20).for_each(|_| workload.step());
            if let Some((bytes, is_last)) = workload.shard.take_snapshot_bytes(10_000) {
                index.extend_from_slice(&bytes);
                if is_last {
                    break;
                }
            }
        }
        (0..2000).for_each(|_| workload.step());
        let index = MappedCheckpoint::from_bytes(&index, cut.log_position.pool_id)
            .expect("the index is whole");
        let sizes = cut.db_sizes.clone();
        let header = header_of(&cut, &sizes);
        let mut frozen = FrozenShard::open(cut, &index).expect("the index is the one of the cut");
        let frozen_digests = digests_of(&mut frozen, now);
        assert_eq!(frozen_digests, digests, "round {round}, in place: {in_place}, seed {seed}");
        let mut file = RdbWriter::begin(Vec::new(), &header);
        let mut keys = 0;
        frozen.write(&mut file, || keys += 1).expect("writing to a Vec succeeds");
        assert_eq!(keys, header.sizes.iter().map(|(_, keys, _)| keys).sum::<u64>());
        // The same again, while the shard reuses what the reader has passed.
        let mut again = RdbWriter::begin(Vec::new(), &header);
        frozen
            .write_and_release(&mut again, || (0..8).for_each(|_| workload.step()))
            .expect("a Vec");
        assert!(again.finish(&[]).expect("a Vec") == file.finish(&[]).expect("a Vec"));
        workload.shard.commit();
        assert_eq!(workload.shard.snapshot_pinned_bytes(), 0);
        workload.shard.check().expect("the log's accounts");
    }
}

#[test]
#[ignore = "slow"]
fn snapshot_equals_the_state_at_the_cut() {
    // Values of all types are changed, moved, flushed and swapped while the index is written, with
    // and without a pool.
    for seed in 0..4 {
        compare(true, seed);
        compare(false, seed);
    }
}

#[test]
fn a_flush_of_all_keys_does_not_change_a_snapshot() {
    // The flush comes before the index is written, and after more and more of it.
    for (is_memory_only, slices) in [(true, 0), (true, 30), (true, 100), (true, 200), (false, 30)] {
        let mut workload = RandomWorkload::new(is_memory_only, 3);
        (0..3000).for_each(|_| workload.step());
        let (digests, now) = (workload.digests(), workload.now);
        let (shard, slice) = (&mut workload.shard, WorkBudget { records: 16, is_idle: true });
        shard.start_snapshot(1);
        let cut = *shard.take_snapshot_cut().expect("a cut");
        for _ in 0..slices {
            shard.run_background(now, slice);
        }
        shard.flush_all().expect("space for the flush records");
        let index = loop {
            shard.run_background(now, slice);
            if let Some((index, _)) = shard.take_snapshot_bytes(usize::MAX) {
                break index;
            }
        };
        let index = MappedCheckpoint::from_bytes(&index, cut.log_position.pool_id).expect("whole");
        let mut frozen = FrozenShard::open(cut, &index).expect("the index is the one of the cut");
        assert_eq!(digests_of(&mut frozen, now), digests, "after {slices} slices");
    }
}

#[test]
fn a_snapshot_releases_what_it_has_passed() {
    // Each key is overwritten just before the snapshot reads it, which would double the log.
    for in_place in [true, false] {
        let mut workload = RandomWorkload::new(in_place, 3);
        assert!((0..20_000).all(|key| workload.set(key)));
        workload.shard.start_snapshot(1);
        let cut = *workload.shard.take_snapshot_cut().expect("a cut");
        let index = loop {
            workload.shard.run_background(workload.now, WorkBudget { records: 99, is_idle: true });
            if let Some((index, _)) = workload.shard.take_snapshot_bytes(usize::MAX) {
                break MappedCheckpoint::from_bytes(&index, cut.log_position.pool_id);
            }
        };
        let mut file = RdbWriter::begin(Vec::new(), &header_of(&cut, &[]));
        let frozen = FrozenShard::open(cut, &index.expect("whole")).expect("its index");
        let (mut key, mut peak) = (0, 0);
        let overwrite = || {
            assert!(workload.set(key));
            (key, peak) = (key + 1, workload.shard.snapshot_pinned_bytes().max(peak));
        };
        frozen.write_and_release(&mut file, overwrite).expect("a Vec");
        assert_eq!((file.keys(), peak), (20_000, 256 << 10), "in place: {in_place}");
    }
}

#[test]
fn the_index_of_another_cut_is_refused() {
    // The first cut does not pin the records that the second index names.
    let mut workload = RandomWorkload::new(true, 3);
    let [first, second] = [1, 2].map(|number| {
        assert!(workload.set(number));
        workload.shard.start_snapshot(number.into());
        *workload.shard.take_snapshot_cut().expect("a cut")
    });
    let index = loop {
        workload.shard.run_background(workload.now, WorkBudget { records: 99, is_idle: true });
        if let Some((index, _)) = workload.shard.take_snapshot_bytes(usize::MAX) {
            break MappedCheckpoint::from_bytes(&index, first.log_position.pool_id).expect("whole");
        }
    };
    assert!(FrozenShard::open(first, &index).is_none());
    assert!(FrozenShard::open(second, &index).is_some());
}

#[test]
fn aborted_snapshot_leaks_nothing() {
    // It is aborted before its index is complete, by a new cut, and while a checkpoint waits for
    // it.
    let mut workload = RandomWorkload::new(false, 9);
    (0..3000).for_each(|_| workload.step());
    for number in 1..6 {
        workload.shard.start_snapshot(number);
        workload.shard.request_checkpoint();
        (0..50).for_each(|_| workload.step());
    }
    workload.shard.abort_snapshot();
    assert_eq!(workload.shard.snapshot_in_progress(), None);
    (0..3000).for_each(|_| workload.step());
    assert!(workload.shard.checkpoint_position().is_some(), "the checkpoint was taken then");
    workload.shard.commit();
    assert_eq!(workload.shard.snapshot_pinned_bytes(), 0);
    workload.shard.check().expect("the log's accounts");
}

#[test]
#[ignore = "slow"]
fn records_pinned_by_a_snapshot_are_not_compacted() {
    // Their space is not free before the snapshot ends, so copies would only take more memory.
    for in_place in [true, false] {
        let mut workload = RandomWorkload::new(in_place, 3);
        let write = |workload: &mut RandomWorkload, key: u32| assert!(workload.set(key));
        (0..20_000).for_each(|key| write(&mut workload, key));
        workload.shard.start_snapshot(1);
        (0..20_000).filter(|key| key % 3 > 0).for_each(|key| write(&mut workload, key));
        assert_eq!(workload.shard.stats.moved_bytes, 0, "in place: {in_place}");
        // Newer extents are compacted meanwhile, and the old ones afterwards.
        let before = workload.shard.log.usage().bytes_used;
        for round in 0..5 {
            let keys = (0..20_000).filter(|key| key % 3 > 0 && key % 7 != round);
            keys.for_each(|key| write(&mut workload, key));
        }
        assert!(workload.shard.log.usage().bytes_used < before * 3 / 2, "in place: {in_place}");
        workload.shard.abort_snapshot();
        (0..1000).for_each(|_| write(&mut workload, 0));
        // With a pool, that much is only compacted in a pause.
        let (later, idle) =
            (UnixMs(workload.now.0 + 1000), WorkBudget { records: 100, is_idle: true });
        while workload.shard.run_background(later, idle).has_more_work {}
        let usage = workload.shard.log.usage();
        assert!(usage.bytes_dead * 4 < usage.bytes_used, "{usage:?}");
        workload.shard.check().expect("the log's accounts");
    }
}

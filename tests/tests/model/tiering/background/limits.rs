//! The limits on memory, on the index and on the pool, large tables, and damage.

use eagle_pmem::MappedCheckpoint;
use eagle_shard::{EvictPolicy, EvictionConfig, EvictionOrder, call::DbId};

use super::{EXTENT_BYTES, Host, config, with_value, words};

const MB: u64 = 1 << 20;

impl Host {
    /// Runs a write once it is admitted, and takes a turn after every `per_turn` on average.
    pub(super) fn load(&mut self, line: &str, value_len: usize, per_turn: u8) {
        self.wait_for_admission();
        self.run(&with_value(line, value_len));
        if self.rng.u8(0..per_turn) == 0 {
            self.turn();
        }
    }

    fn exists(&mut self, key: &str) -> bool {
        self.run(&words(&format!("EXISTS {key}"))) == b":1\r\n"
    }

    fn set_policy(&mut self, volatile: bool, order: EvictionOrder) {
        let policy = Some(EvictPolicy { volatile, order });
        self.shard.set_eviction(EvictionConfig { policy, ..EvictionConfig::default() });
    }
}

#[test]
fn memory_and_pool_stay_bounded_with_ten_times_the_data() {
    // Overwrites outrun the rate limit of compaction. Then reads alone fill the cache.
    let (limit, keys, value_len) = (4 * MB, 5000, 8000);
    let mut host = Host::empty(1 << 30);
    host.maxmemory = Some(limit);
    host.shard.set_tiering_rate(MB);
    host.set_policy(false, EvictionOrder::Lru);
    let (mut memory_max, mut pool_max) = (0, 0);
    for step in 0..6 * keys {
        let key = if step < keys { step } else { host.rng.u64(0..keys) };
        if step < 5 * keys {
            host.load(&format!("SET key:{key}"), value_len, 8);
        } else {
            assert!(host.run(&words(&format!("GET key:{key}"))).len() > value_len);
            host.turn();
        }
        let usage = host.shard.usage();
        (memory_max, pool_max) = (memory_max.max(usage.memory), pool_max.max(usage.log_bytes));
    }
    assert!((limit * 9 / 10..limit * 11 / 10).contains(&memory_max), "{memory_max} in memory");
    assert!(pool_max < keys * value_len as u64 * 5 / 2, "{pool_max} in the pool");
    assert_eq!((host.shard.usage().keys as u64, host.shard.stats.evicted), (keys, 0));
    host.maxmemory = Some(limit / 2);
    host.turn_until("shrinking", |shard| shard.memory_bytes() <= limit / 2);
    host.check();
}

#[test]
fn background_loads_keep_their_rate() {
    // Most of the data is deleted. An idle shard compacts it, but no faster than it may.
    let mut host = Host::empty(1 << 30);
    (0..4000).for_each(|key| drop(host.run(&with_value(&format!("SET key:{key}"), 8000))));
    (0..4000).filter(|key| key % 4 > 0).for_each(|key| {
        host.run(&words(&format!("DEL key:{key}")));
    });
    host.shard.set_tiering_rate(8 * EXTENT_BYTES as u64);
    host.make_all_cold();
    host.turn_until("the end of the writers' debt", |shard| shard.cold_stats().extent_loads > 70);
    (0..300).for_each(|_| host.turn());
    let before = host.shard.cold_stats().extent_loads;
    (0..2000).for_each(|_| host.turn());
    let loads = host.shard.cold_stats().extent_loads - before;
    assert!((12..22).contains(&loads), "{loads} loads in two seconds");
}

#[test]
fn flushed_records_are_freed_far_above_the_memory_limit() {
    // Each key's patches are in other extents. Only a dense extent is loaded as a whole.
    for (value_len, others_per_key) in [(2000, 0), (15_000, 0), (15_000, 6), (60_000, 1)] {
        let (mut host, keys) = (Host::empty(1 << 30), 200);
        let other = |host: &mut Host, name: String| {
            host.execute(DbId(1), &with_value(&format!("SET {name}"), 15_000));
        };
        for key in 0..keys {
            host.run(&with_value(&format!("SET key:{key}"), value_len));
            host.run(&words(&format!("APPEND key:{key} first")));
            (0..others_per_key).for_each(|at| other(&mut host, format!("{key}:{at}")));
        }
        for key in 0..keys {
            host.run(&words(&format!("APPEND key:{key} second")));
            other(&mut host, key.to_string());
        }
        host.make_all_cold();
        host.maxmemory = Some(EXTENT_BYTES as u64);
        let others_bytes = keys * (others_per_key + 1) * 15_100;
        host.run(&words("FLUSHDB"));
        host.turn_until("freeing", |shard| {
            assert!(shard.memory_bytes() < 3 * MB, "{} in memory", shard.memory_bytes());
            shard.usage().log_live_bytes < others_bytes
        });
        let reads = host.shard.cold_stats().disk_reads;
        assert!(reads < 10 * keys, "{reads} reads for values of {value_len} bytes");
        host.turn_until("the end of the cache", |shard| shard.memory_bytes() < MB);
        host.check();
    }
}

#[test]
fn a_full_pool_evicts_cold_keys_by_the_policy() {
    // Keys that expire late, or are read often, stay.
    use EvictionOrder::{Lfu, Lru, Random, Ttl};
    for (volatile, order) in [(false, Lru), (false, Lfu), (false, Random), (true, Ttl), (true, Lru)]
    {
        let mut host = Host::empty(1 << 30);
        host.shard.set_pool_limit(8 * MB, &std::sync::Arc::default());
        host.maxmemory = Some(2 * MB);
        host.set_policy(volatile, order);
        (0..50).for_each(|key| host.load(&format!("SETEX kept:{key} 9000000"), 4000, 4));
        for key in 0..5000 {
            host.now.0 += 20;
            host.load(&format!("SETEX key:{key} 100000"), 4000, 4);
            if matches!(order, Lru | Lfu) {
                host.run(&words(&format!("GET kept:{}", key % 50)));
            }
        }
        let kept = (0..50).filter(|key| host.exists(&format!("kept:{key}"))).count();
        assert!(order == Random || kept >= 45, "{order:?}: {kept} stayed");
        let keys = host.shard.usage().keys;
        assert!((1000..2000).contains(&keys), "{order:?}: {keys} keys are left");
        host.check();
    }
}

#[test]
fn the_policy_acts_when_the_index_fills_memory() {
    // Writes are rejected at 80 % of the limit. With a policy, new keys replace old ones instead.
    let limit = MB;
    let mut host = Host::empty(1 << 30);
    host.maxmemory = Some(limit);
    let mset = |host: &mut Host, batch: usize| {
        let pairs = (0..100).map(|key| format!(" {batch}:{key} value")).collect::<String>();
        host.wait_for_admission();
        let reply = host.execute(DbId(0), &words(&format!("MSET{pairs}")));
        host.turn();
        reply == b"+OK\r\n"
    };
    let batches = (0..2000).take_while(|batch| mset(&mut host, *batch)).count();
    let bytes = host.shard.untierable_bytes();
    assert!((limit * 79 / 100..limit * 85 / 100).contains(&bytes), "rejected at {bytes}");
    assert!(host.shard.has_cold_data() && host.shard.rejects_writes_for_index());
    host.set_policy(false, EvictionOrder::Lru);
    for batch in batches..batches + 300 {
        assert!(mset(&mut host, batch), "no write is rejected under a policy");
        assert!(host.shard.untierable_bytes() < limit * 9 / 10);
    }
    let keys = host.shard.usage().keys;
    assert!(host.shard.stats.evicted > 20_000 && keys > batches * 70, "{keys} keys are left");
}

#[test]
fn segments_with_cold_keys_are_split_in_the_background() {
    // Keys with one hash tag, and the members of one set, need their records for a split once there
    // are about 100,000.
    for (command, item) in [("MSET", "{tag}# v"), ("SADD set", "member-#")] {
        let mut host = Host::empty(1 << 30);
        for batch in 0..112 {
            let items =
                (batch * 1000..(batch + 1) * 1000).map(|n| item.replace('#', &n.to_string()));
            host.run(&words(&format!("{command} {}", items.collect::<Vec<_>>().join(" "))));
            if batch == 85 {
                host.make_all_cold();
            }
        }
        host.sync();
        let reads = host.shard.cold_stats().disk_reads;
        let mut idle_turns = 0;
        while idle_turns < 3 {
            host.complete_all_reads();
            let budget = eagle_shard::WorkBudget { records: 4000, is_idle: false };
            let has_work = host.shard.run_background(host.now, budget).has_more_work;
            idle_turns = if has_work || host.shard.has_disk_ops() { 0 } else { idle_turns + 1 };
        }
        host.assert_no_stalls("a split");
        assert!(command != "MSET" || host.shard.cold_stats().disk_reads > reads + 100);
        host.check();
    }
}

#[test]
fn members_with_one_score_are_moved_without_stalls() {
    // The ordered index compares their records, which are in other extents.
    let mut host = Host::empty(1 << 30);
    let mut members: Vec<u32> = (0..6000).collect();
    host.rng.shuffle(&mut members);
    for batch in members.chunks(200) {
        let pairs = batch.iter().map(|member| format!(" 1 {member:0>40}")).collect::<String>();
        host.run(&words(&format!("ZADD ranking{pairs}")));
        (0..8).for_each(|_| drop(host.run(&with_value("SET filler", 8000))));
    }
    host.make_all_cold();
    host.turn_until("compaction", |shard| shard.stats.moved_records > 3000);
    assert!(host.shard.cold_stats().disk_reads > 10, "some members were compared");
    host.check();
}

#[test]
fn a_queue_does_not_have_the_cold_data_copied_again_and_again() {
    // Dead records among 8 MB of cold values keep its 8 MB of tombstones needed.
    let mut host = Host::empty(1 << 30);
    host.maxmemory = Some(4 * MB);
    (0..1000).for_each(|key| host.load(&format!("SET cold:{key}"), 8000, 8));
    for job in 0..4000 {
        host.load(&format!("SET {job:02000}"), 10, 1);
        host.turn();
        host.run(&words(&format!("DEL {job:02000}")));
        if job % 20 == 0 {
            host.load(&format!("SET cold:{}", job / 20 * 37 % 1000), 8000, 8);
        }
    }
    let (moved, left) = (host.shard.stats.moved_bytes, host.shard.usage().log_tombstone_bytes);
    assert!(moved < 20 * MB && left < 7 * MB, "{moved} bytes moved, {left} of tombstones left");
    host.check();
}

#[test]
fn a_pool_of_thousands_of_extents_is_compacted_from_samples() {
    // Deleted keys stay deleted, although their tombstones are dropped by outdated floors.
    let config = eagle_shard::shard::ShardConfig { extent_size: 64 << 10, ..config(1 << 30) };
    let mut host = Host::open(&config, &[0; 8192], None);
    host.maxmemory = Some(4 * MB);
    (0..6400).for_each(|key| host.load(&format!("SET key:{key}"), 20_000, 8));
    for key in (0..6400).filter(|key| key % 3 > 0) {
        host.run(&words(&format!("DEL key:{key}")));
        host.load(&format!("SET other:{}", key % 10), 2000, 8);
    }
    host.turn_until("compaction", |shard| {
        let usage = shard.usage();
        usage.log_dead_bytes * 100 <= usage.log_bytes * 40
    });
    host.sync();
    let image = &host.file;
    assert!(image.len() > 2048 * config.extent_size);
    assert_eq!(Host::open(&config, image, None).shard.usage().keys, 6400_usize.div_ceil(3) + 10);
}

#[test]
fn compaction_reports_a_damaged_cold_extent_and_leaves_it_alone() {
    // The damage is in a live record. The other records of its extent stay readable.
    let mut host = Host::empty(1 << 30);
    host.run(&words("SET damaged the-original-value"));
    host.run(&words("SET intact value"));
    for key in 0..100 {
        host.run(&with_value(&format!("SET key:{}", key % 2), 20_000));
        // The first extent has the least to copy, and so is compacted first.
        if key > 10 {
            host.run(&with_value(&format!("SET small:{key}"), 100));
        }
    }
    host.shard.prepare_shutdown();
    host.sync();
    let dir = tempfile::tempdir().expect("a directory");
    let (path, pool_id) = (dir.path().join("checkpoint"), host.shard.config().pool_id);
    let mut writer = eagle_pmem::CheckpointWriter::create(&path, pool_id).expect("a file");
    host.shard.write_checkpoint(&mut writer).expect("the file can be written");
    writer.finish().expect("the file can be written");
    let checkpoint = std::fs::read(&path).expect("it is there");
    let checkpoint = MappedCheckpoint::from_bytes(&checkpoint, pool_id).expect("it is whole");
    let mut image = host.file;
    let at = image.windows(12).position(|bytes| bytes == b"the-original").expect("it is there");
    image[at] ^= 1;

    let mut host = Host::open(&config(1 << 30), &image, Some(&checkpoint));
    host.make_all_cold();
    host.turn_until("the report", |shard| shard.scrub_stats().damaged > 0);
    (0..200).for_each(|_| host.turn());
    assert!(host.shard.stats.moved_records > 20, "the other extents are compacted");
    assert_eq!(host.shard.take_scrub_damage().len(), 1);
    assert_eq!(host.execute(DbId(0), &words("GET damaged")), b"-Failed");
    assert_eq!(host.run(&words("GET intact")), b"$5\r\nvalue\r\n");
}

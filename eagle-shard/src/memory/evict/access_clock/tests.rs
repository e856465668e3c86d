//! Tests of idle times and LFU counts after a crash: with downtime, moved records, a slow
//! checkpoint, a slow replay, or another policy.

use eagle_pmem::MappedCheckpoint;

use super::*;
use crate::{
    EvictPolicy, EvictionConfig, WorkBudget, call::DbId, shard::ShardConfig, value::StringEncoding,
};

const DB: DbId = DbId(0);
const KEYS: u32 = 3000;
const ORDERS: [EvictionOrder; 2] = [EvictionOrder::Lru, EvictionOrder::Lfu];

/// A cache with its pool and its checkpoint.
struct PersistentCache {
    shard: Shard,
    pool: Vec<u8>,
    checkpoint: Option<MappedCheckpoint>,
    now: UnixMs,
}

/// The idle time or the LFU count that a key is given.
fn score_of(number: u32) -> u64 {
    10 + u64::from(number % 50)
}

impl PersistentCache {
    fn filled(order: EvictionOrder) -> Self {
        let config =
            ShardConfig { extent_size: 64 << 10, capacity_max: 64 << 20, ..ShardConfig::default() };
        let (shard, now) = (Shard::new(config).expect("a shard"), UnixMs(1_700_000_040_000));
        let mut cache = Self { shard, pool: vec![0; 8192], checkpoint: None, now };
        cache.restart(order, 0);
        for number in 0..KEYS {
            cache.set(number);
            let (name, score) = (number.to_le_bytes(), score_of(number));
            for info in [AccessInfo::IdleSeconds(score), AccessInfo::LfuCount(score as u8)] {
                cache.shard.set_access_info(DB, cache.shard.key(&name), info);
            }
        }
        cache.sync();
        cache
    }

    fn set(&mut self, number: u32) {
        let name = number.to_le_bytes();
        let key = self.shard.key(&name);
        let old = self.shard.find(DB, key, self.now);
        self.shard.put_string(DB, key, old, &[1; 100], None, StringEncoding::Raw).expect("space");
    }

    fn score(&self, number: u32) -> u64 {
        let found = self.shard.find_even_if_expired(DB, self.shard.key(&number.to_le_bytes()));
        let (shard, found) = (&self.shard, found.expect("the key exists"));
        let idle = shard.idle_ms(found).map(|ms| ms / 1000);
        idle.or(shard.frequency(found).map(u64::from)).expect("one of the metrics")
    }

    fn changed_scores(&self) -> u32 {
        (0..KEYS).map(|number| u32::from(self.score(number) != score_of(number))).sum()
    }

    fn wait(&mut self, seconds: u64) {
        self.now.0 += 1000 * seconds;
        self.shard.set_time(self.now);
    }

    /// Several rounds, because freed extents are recorded after a sync.
    fn sync(&mut self) {
        for _ in 0..4 {
            let commit = self.shard.commit();
            let (position, ranges) = (commit.position, commit.ranges.to_vec());
            for range in ranges {
                let (start, end) = (range.start as usize, range.end as usize);
                self.pool.resize(self.pool.len().max(end), 0);
                self.pool[start..end].copy_from_slice(self.shard.pool_bytes(range));
            }
            self.shard.on_written(position);
            let marker = self.shard.begin_sync();
            self.shard.end_sync(marker);
        }
    }

    fn take_checkpoint(&mut self, after_cut: impl FnOnce(&mut Self)) {
        self.shard.request_checkpoint();
        self.shard.continue_checkpoint(0);
        assert!(self.shard.checkpoint_position().is_some());
        after_cut(self);
        let mut bytes = Vec::new();
        while !self.shard.is_checkpoint_complete() {
            self.shard.run_background(self.now, WorkBudget { records: 1000, is_idle: false });
            bytes.extend(self.shard.take_checkpoint_bytes());
        }
        self.sync();
        self.shard.end_checkpoint();
        let checkpoint = MappedCheckpoint::from_bytes(&bytes, self.shard.config.pool_id);
        self.checkpoint = Some(checkpoint.expect("it is whole"));
    }

    /// So many seconds pass before each slice of the replay.
    fn restart(&mut self, order: EvictionOrder, seconds: u64) {
        let (config, checkpoint) = (&self.shard.config, self.checkpoint.as_ref());
        self.shard = Shard::with_image(config, &self.pool, checkpoint, false).expect("a shard");
        let policy = Some(EvictPolicy { volatile: false, order });
        self.shard.set_eviction(EvictionConfig { policy, ..EvictionConfig::default() });
        while self.shard.replay.is_some() {
            self.now.0 += 1000 * seconds;
            self.shard.continue_loading(self.now, 100).expect("an intact pool");
        }
        self.sync();
    }
}

#[test]
fn downtime_does_not_count() {
    // Each restart continues the clock of the one before. Then time passes as usual.
    for (order, later) in ORDERS.into_iter().zip([70, 9]) {
        let mut cache = PersistentCache::filled(order);
        for seconds in [3, 200, 1_000_000] {
            cache.take_checkpoint(|_| ());
            cache.restart(order, seconds);
            assert_eq!(cache.changed_scores(), 0, "{order:?}, {seconds} s");
        }
        cache.wait(60);
        assert_eq!(cache.score(0), later);
    }
}

#[test]
fn counts_decay_at_the_same_time_on_all_shards() {
    // That is at each full minute, whenever a shard took its checkpoint.
    let mut cache = PersistentCache::filled(EvictionOrder::Lfu);
    cache.take_checkpoint(|_| ());
    cache.restart(EvictionOrder::Lfu, 119);
    assert_eq!(cache.score(0), 10);
    cache.wait(1);
    assert_eq!(cache.score(0), 9);
}

#[test]
fn replay_keeps_the_stamps_of_moved_keys_and_the_counts_of_written_ones() {
    // The extents of the checkpoint are freed, so its entries are found only by their hashes.
    for (order, written) in ORDERS.into_iter().zip([[0, 0], [10, 5]]) {
        let mut cache = PersistentCache::filled(order);
        cache.take_checkpoint(|_| ());
        let log = &cache.shard.log;
        let full: Vec<_> = log.extents().map(|(id, _)| id).filter(|id| log.can_walk(*id)).collect();
        for extent in full {
            cache.shard.start_walk(extent);
            cache.shard.finish_compaction();
        }
        assert!(cache.shard.stats.moved_records > u64::from(KEYS / 2));
        cache.set(0);
        cache.set(KEYS);
        cache.sync();
        cache.restart(order, 70);
        assert!(cache.changed_scores() < KEYS * 3 / 100, "{order:?}: {}", cache.changed_scores());
        assert_eq!([cache.score(0), cache.score(KEYS)], written);
    }
}

#[test]
fn a_key_that_is_read_during_a_checkpoint_is_not_idle() {
    // Its stamp is later than the cut.
    let mut cache = PersistentCache::filled(EvictionOrder::Lru);
    cache.take_checkpoint(|cache| {
        cache.wait(5);
        assert!(cache.shard.find_for_read(DB, cache.shard.key(&[0; 4]), cache.now).is_some());
    });
    cache.restart(EvictionOrder::Lru, 100);
    assert_eq!([cache.score(0), cache.score(1)], [0, score_of(1) + 5]);
}

#[test]
fn a_start_with_the_other_metric_resets_the_stamps() {
    // A stamp holds an idle time or an LFU count, and neither can be read as the other.
    let [lru, lfu] = ORDERS;
    for (before, after, initial) in [(lru, lfu, 5), (lfu, lru, 0)] {
        let mut cache = PersistentCache::filled(before);
        cache.take_checkpoint(|_| ());
        cache.restart(after, 100);
        assert!((0..KEYS).all(|number| cache.score(number) == initial), "{after:?}");
    }
}

#[test]
fn the_idle_times_of_the_previous_encoding_are_converted() {
    // Read as they are, hours would become months. The previous release must discard ours.
    let mut cache = PersistentCache::filled(EvictionOrder::Lru);
    let (clock, name) = (cache.shard.save_access_clock(), 0_u32.to_le_bytes());
    let [flags, upper, lower] = clock.to_words();
    assert_ne!(flags & IS_RESETTING, 0);
    assert_eq!(SavedAccessClock::from_words([flags, upper, lower]), Some(clock));
    let old = SavedAccessClock::from_words([MARKER | IS_USED, upper, lower]).expect("a clock");
    for (level, unit_bits, idle) in [(0, 0, 100), (1, 3, 1500), (2, 6, 9000), (3, 10, 200_000)] {
        let stamp = level << 8 | u16::from(((clock.time.0 / 1000 - idle) >> unit_bits) as u8);
        let found = cache.shard.find_after_reserve(DB, cache.shard.key(&name));
        let index = &mut cache.shard.databases[0].key_index;
        index.set_access_stamp(found.pos, found.entry.with_access_stamp(stamp));
        old.convert_stamps(index);
        assert!(cache.score(0).abs_diff(idle) <= idle / 10, "{idle}: {}", cache.score(0));
    }
}

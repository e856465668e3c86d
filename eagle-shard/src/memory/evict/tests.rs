//! Tests of eviction: which keys are evicted, which must not be, and hit ratios compared with Redis
//! and with exact LRU and LFU.
//!
//! The traces are Zipfian, with simulated time. At a thousand requests a second keys are evicted
//! after seconds, at one a second after hours, so every level of the LRU stamp is exercised. `cargo
//! test -p eagle-shard hit_ratio -- --nocapture` prints the ratios.

#![allow(clippy::print_stderr, reason = "the test prints the hit ratios")]

use std::collections::{BTreeSet, HashMap};

use super::*;
use crate::{
    call::KeyRef, persistence::compact::ReclaimUrgency, shard::ShardConfig, value::StringEncoding,
};

const DB: DbId = DbId(0);
const START: UnixMs = UnixMs(1_700_000_000_000);

fn shard(policy: Option<EvictPolicy>) -> Shard {
    let mut shard = Shard::new(ShardConfig { seed: 7, ..ShardConfig::default() }).expect("a shard");
    shard.set_eviction(EvictionConfig { policy, ..EvictionConfig::default() });
    shard.set_time(START);
    shard
}

fn put(shard: &mut Shard, db: DbId, name: &str, expiry: Option<UnixMs>) {
    let key = shard.key(name.as_bytes());
    shard.put_string(db, key, None, b"value", expiry, StringEncoding::Raw).expect("room");
}

fn has(shard: &Shard, db: DbId, name: &str) -> bool {
    shard.find_even_if_expired(db, shard.key(name.as_bytes())).is_some()
}

const fn policy(volatile: bool, order: EvictionOrder) -> EvictPolicy {
    EvictPolicy { volatile, order }
}

#[test]
fn volatile_policies_evict_only_keys_with_an_expiry() {
    // One key in a thousand has an expiry. All of them are evicted, in every database, and then no
    // more.
    for order in [EvictionOrder::Lru, EvictionOrder::Lfu, EvictionOrder::Random, EvictionOrder::Ttl]
    {
        let mut shard = shard(Some(policy(true, order)));
        for number in 0..20_000 {
            let expiry = (number % 1000 == 0).then_some(UnixMs(START.0 + 1_000_000 + number));
            put(&mut shard, DbId((number % 3) as u16), &number.to_string(), expiry);
        }
        for left in (0..20).rev() {
            assert!(shard.can_evict_now() && shard.evict_one(), "{order:?}");
            assert_eq!(
                shard.databases.iter().map(|database| database.expiring_keys).sum::<usize>(),
                left
            );
        }
        assert!(!shard.can_evict_now() && !shard.evict_one());
        assert_eq!((shard.usage().keys, shard.stats.evicted), (19_980, 20));
        shard.check().expect("the log's accounts");
    }
}

#[test]
fn allkeys_policies_can_evict_every_key() {
    // All keys are evicted, with and without tombstones. Without a policy none is.
    assert!(!shard(None).evict_one());
    for is_memory_only in [true, false] {
        for order in [EvictionOrder::Lru, EvictionOrder::Lfu, EvictionOrder::Random] {
            let mut shard = Shard::new(ShardConfig { is_memory_only, ..ShardConfig::default() })
                .expect("a shard");
            shard.set_eviction(EvictionConfig {
                policy: Some(policy(false, order)),
                ..EvictionConfig::default()
            });
            (0..3_000).for_each(|number| {
                put(&mut shard, DbId(number as u16 % 2), &number.to_string(), None);
            });
            for left in (0..3_000).rev() {
                assert!(shard.evict_one());
                assert_eq!(shard.usage().keys, left);
            }
            assert!(!shard.evict_one());
            shard.flush_tombstones();
            let shared = shard.tombstones().map(|offset| shard.log.read(offset).value().len());
            assert_eq!(shared.sum::<usize>(), if is_memory_only { 0 } else { 12 * 3_000 });
            shard.check().expect("the log's accounts");
        }
    }
}

#[test]
fn random_policy_ignores_key_age() {
    // The random policy evicts old and new keys equally often, also during compaction walks.
    for is_memory_only in [true, false] {
        let config =
            ShardConfig { extent_size: 64 << 10, is_memory_only, ..ShardConfig::default() };
        let mut shard = Shard::new(config).expect("a shard");
        let policy = Some(policy(false, EvictionOrder::Random));
        shard.set_eviction(EvictionConfig { policy, ..EvictionConfig::default() });
        for number in 0..20_000_u64 {
            shard.set_time(UnixMs(START.0 + 10 * number));
            put(&mut shard, DB, &number.to_string(), None);
        }
        shard.commit();
        while shard.len(DB) > 12_000 {
            if !shard.evicts_during_compaction()
                || shard.reclaim(64, ReclaimUrgency::Evicting).is_none()
            {
                assert!(shard.evict_one());
            }
        }
        let left = |numbers: std::ops::Range<u64>| {
            numbers.filter(|number| has(&shard, DB, &number.to_string())).count()
        };
        let halves = [left(0..10_000), left(10_000..20_000)];
        assert!(
            halves.iter().all(|half| (5_000..7_000).contains(half)),
            "{is_memory_only}: {halves:?}"
        );
    }
}

#[test]
fn a_clock_that_is_set_back_makes_nothing_idle() {
    // The clock is set back by ten seconds or an hour, then corrected. Idle times are unaffected,
    // and a key just accessed is not idle.
    let mut shard = shard(Some(policy(false, EvictionOrder::Lru)));
    put(&mut shard, DB, "key", None);
    let mut steady = START.0;
    for ahead_ms in [0, 10_000, 3_600_000, 0, 20_000] {
        steady += 5_000;
        let now = UnixMs(steady - ahead_ms);
        shard.set_monotonic_time(now, UnixMs(steady));
        shard.run_background(now, crate::WorkBudget { records: 100, is_idle: true });
        let found = shard.find_even_if_expired(DB, shard.key(b"key")).expect("it is there");
        assert_eq!(shard.idle_ms(found), Some(5_000), "{ahead_ms} ms behind");
        let found = shard.record_access(DB, found);
        assert_eq!(shard.idle_ms(found), Some(0));
    }
}

#[test]
fn ttl_policy_evicts_the_soonest_to_expire() {
    // Of a thousand keys, the first hundred evicted are among the three hundred that expire
    // soonest.
    let mut shard = shard(Some(policy(true, EvictionOrder::Ttl)));
    for number in 0..1_000 {
        put(&mut shard, DB, &number.to_string(), Some(UnixMs(START.0 + 1_000 * (number + 1))));
    }
    (0..100).for_each(|_| assert!(shard.evict_one()));
    let gone: Vec<u64> =
        (0..1_000).filter(|number| !has(&shard, DB, &number.to_string())).collect();
    assert_eq!(gone.len(), 100);
    assert!(gone.iter().filter(|number| **number < 300).count() >= 95, "{gone:?}");
}

#[test]
fn a_candidate_that_is_used_stays() {
    // Keys that were cold when sampled but accessed since are not evicted.
    let mut shard = shard(Some(policy(false, EvictionOrder::Lru)));
    (0..200).for_each(|number| put(&mut shard, DB, &number.to_string(), None));
    shard.set_time(UnixMs(START.0 + 50_000));
    (200..400).for_each(|number| put(&mut shard, DB, &number.to_string(), None));
    assert!(shard.evict_one());
    let now = UnixMs(START.0 + 60_000);
    shard.set_time(now);
    for number in 0..200 {
        let key = shard.key(&number.to_string().into_bytes()).hashed;
        let name = number.to_string();
        if has(&shard, DB, &name) {
            let key = KeyRef { bytes: name.as_bytes(), hashed: key };
            shard.find_for_read(DB, key, now);
        }
    }
    let before: Vec<u32> = (0..200).filter(|number| has(&shard, DB, &number.to_string())).collect();
    (0..150).for_each(|_| assert!(shard.evict_one()));
    assert!(before.iter().all(|number| has(&shard, DB, &number.to_string())));
}

#[test]
fn switching_between_lru_and_lfu_resets_all_stamps() {
    // With few keys the reset is immediate: to the initial count for LFU, to the current time for
    // LRU.
    let mut shard = shard(None);
    (0..1_000).for_each(|number| put(&mut shard, DB, &number.to_string(), None));
    let found =
        |shard: &Shard| shard.find_even_if_expired(DB, shard.key(b"77")).expect("it is there");
    shard.set_time(UnixMs(START.0 + 100_000));
    assert_eq!(
        (shard.idle_ms(found(&shard)), shard.frequency(found(&shard))),
        (Some(100_000), None)
    );
    let lfu = EvictionConfig {
        policy: Some(policy(true, EvictionOrder::Lfu)),
        ..EvictionConfig::default()
    };
    shard.set_eviction(lfu);
    assert_eq!((shard.idle_ms(found(&shard)), shard.frequency(found(&shard))), (None, Some(5)));
    let again = found(&shard);
    assert_eq!(shard.record_access(DB, again).entry.access_stamp() & 0xff, 6);
    shard.set_eviction(EvictionConfig { log_factor: 3, ..lfu });
    assert_eq!(shard.frequency(found(&shard)), Some(6), "another factor keeps the counts");
    shard.set_eviction(EvictionConfig::default());
    assert_eq!(shard.idle_ms(found(&shard)), Some(0));
}

/// A cache of fixed capacity that inserts each key it misses.
trait CacheModel {
    /// Returns whether the access was a hit.
    fn access(&mut self, key: u32, now: UnixMs) -> bool;
}

/// A shard used as a cache.
struct ShardCache {
    shard: Shard,
    capacity: usize,
}

impl CacheModel for ShardCache {
    fn access(&mut self, key: u32, now: UnixMs) -> bool {
        let name = key.to_le_bytes();
        let shard = &mut self.shard;
        if shard.now.0 / 1000 != now.0 / 1000 {
            shard.run_background(now, crate::WorkBudget { records: 1_000, is_idle: false });
        }
        shard.set_time(now);
        let key = shard.key(&name);
        if shard.find_for_read(DB, key, now).is_some() {
            return true;
        }
        if shard.len(DB) == self.capacity {
            assert!(shard.evict_one());
        }
        shard.put_string(DB, key, None, b"", None, StringEncoding::Raw).expect("room");
        false
    }
}

/// A model of how Redis 7 evicts by default: five samples, a pool of sixteen, and clocks of one
/// second (LRU) and one minute (LFU).
struct RedisModel {
    metric: AccessMetric,
    capacity: usize,
    /// Key, clock of its last access, and count.
    keys: Vec<(u32, u64, u8)>,
    indexes: HashMap<u32, usize>,
    /// Key and idleness, the idlest last.
    pool: Vec<(u32, u64)>,
    rng: fastrand::Rng,
}

impl RedisModel {
    fn new(metric: AccessMetric, capacity: usize) -> Self {
        let rng = fastrand::Rng::with_seed(3);
        Self { metric, capacity, keys: Vec::new(), indexes: HashMap::new(), pool: Vec::new(), rng }
    }

    fn clock(&self, now: UnixMs) -> u64 {
        now.0 / if self.metric == AccessMetric::Lru { 1_000 } else { 60_000 }
    }

    /// The LFU count, which falls by one for each idle minute.
    fn count(&self, index: usize, now: UnixMs) -> u8 {
        let (_, clock, count) = self.keys[index];
        count.saturating_sub((self.clock(now) - clock).min(255) as u8)
    }

    fn idleness(&self, index: usize, now: UnixMs) -> u64 {
        match self.metric {
            AccessMetric::Lru => self.clock(now) - self.keys[index].1,
            AccessMetric::Lfu { .. } => 255 - u64::from(self.count(index, now)),
        }
    }

    fn evict(&mut self, now: UnixMs) {
        loop {
            for _ in 0..5 {
                let index = self.rng.usize(..self.keys.len());
                let (key, idleness) = (self.keys[index].0, self.idleness(index, now));
                if self.pool.iter().any(|known| known.0 == key)
                    || self.pool.len() == CANDIDATES_MAX && idleness <= self.pool[0].1
                {
                    continue;
                }
                if self.pool.len() == CANDIDATES_MAX {
                    self.pool.remove(0);
                }
                let at = self.pool.partition_point(|known| known.1 < idleness);
                self.pool.insert(at, (key, idleness));
            }
            while let Some((key, _)) = self.pool.pop() {
                if let Some(index) = self.indexes.remove(&key) {
                    self.keys.swap_remove(index);
                    if let Some((moved, ..)) = self.keys.get(index) {
                        self.indexes.insert(*moved, index);
                    }
                    return;
                }
            }
        }
    }
}

impl CacheModel for RedisModel {
    fn access(&mut self, key: u32, now: UnixMs) -> bool {
        let clock = self.clock(now);
        if let Some(index) = self.indexes.get(&key).copied() {
            let count = self.count(index, now);
            // The probability of an increment with the default `lfu-log-factor`.
            let odds = 1.0 / (f64::from(count.saturating_sub(5)) * 10.0 + 1.0);
            let count = count.saturating_add(u8::from(self.rng.f64() < odds));
            self.keys[index] = (key, clock, count);
            return true;
        }
        if self.keys.len() == self.capacity {
            self.evict(now);
        }
        self.indexes.insert(key, self.keys.len());
        self.keys.push((key, clock, 5));
        false
    }
}

/// Exact LRU, or exact LFU over the whole trace.
struct ExactModel {
    by_uses: bool,
    capacity: usize,
    time: u64,
    uses: HashMap<u32, u64>,
    rank: HashMap<u32, (u64, u64)>,
    order: BTreeSet<(u64, u64, u32)>,
}

impl ExactModel {
    fn new(by_uses: bool, capacity: usize) -> Self {
        Self {
            by_uses,
            capacity,
            time: 0,
            uses: HashMap::new(),
            rank: HashMap::new(),
            order: BTreeSet::new(),
        }
    }
}

impl CacheModel for ExactModel {
    fn access(&mut self, key: u32, _: UnixMs) -> bool {
        self.time += 1;
        let uses = self.uses.entry(key).or_insert(0);
        *uses += 1;
        let rank = (if self.by_uses { *uses } else { 0 }, self.time);
        let before = self.rank.insert(key, rank);
        if let Some((uses, time)) = before {
            self.order.remove(&(uses, time, key));
        } else if self.order.len() == self.capacity {
            let (.., out) = self.order.pop_first().expect("it is full");
            self.rank.remove(&out);
        }
        self.order.insert((rank.0, rank.1, key));
        before.is_some()
    }
}

/// Generates keys with a Zipf distribution.
struct ZipfKeys {
    sums: Vec<f64>,
    rng: fastrand::Rng,
}

impl ZipfKeys {
    fn new(keys: u32, exponent: f64, seed: u64) -> Self {
        let mut sum = 0.0;
        let add = |rank: u32| {
            sum += 1.0 / f64::from(rank + 1).powf(exponent);
            sum
        };
        Self { sums: (0..keys).map(add).collect(), rng: fastrand::Rng::with_seed(seed) }
    }

    fn next(&mut self) -> u32 {
        let at = self.rng.f64() * self.sums[self.sums.len() - 1];
        self.sums.partition_point(|sum| *sum <= at) as u32
    }
}

/// The hit ratio of a cache for a trace, after warm-up.
fn hit_ratio(
    cache: &mut dyn CacheModel,
    keys: u32,
    exponent: f64,
    requests: u32,
    per_second: f64,
) -> f64 {
    let mut zipf = ZipfKeys::new(keys, exponent, 1);
    let mut hits = 0;
    for nth in 0..requests {
        // The hot keys change halfway through the trace, so a policy must adapt.
        let key = if nth < requests / 2 { zipf.next() } else { (zipf.next() + keys / 2) % keys };
        let now = UnixMs(START.0 + (f64::from(nth) * 1000.0 / per_second) as u64);
        hits += u32::from(cache.access(key, now) && nth >= requests / 10);
    }
    f64::from(hits) / f64::from(requests - requests / 10)
}

#[test]
#[ignore = "slow"]
fn hit_ratios_are_those_of_redis_or_better() {
    // Zipfian traces at three request rates: never two percent below Redis' hit ratio, and mostly
    // above.
    let (keys, capacity, requests) = (20_000, 2_000, 200_000);
    let frequency = AccessMetric::Lfu { log_factor: 10, decay_minutes: 1 };
    for (order, metric) in
        [(EvictionOrder::Lru, AccessMetric::Lru), (EvictionOrder::Lfu, frequency)]
    {
        for exponent in [0.7, 0.99, 1.2] {
            for per_second in [1_000.0, 50.0, 1.0] {
                let ratio = |cache: &mut dyn CacheModel| {
                    hit_ratio(cache, keys, exponent, requests, per_second)
                };
                let mut eagle = ShardCache { shard: shard(Some(policy(false, order))), capacity };
                let eagle = ratio(&mut eagle);
                let redis = ratio(&mut RedisModel::new(metric, capacity));
                let exact = ratio(&mut ExactModel::new(order == EvictionOrder::Lfu, capacity));
                eprintln!(
                    "{order:?}, zipf {exponent}, {per_second} a second: {:.2} %, Redis 7 {:.2} %, \
                     exact {:.2} %",
                    eagle * 100.0,
                    redis * 100.0,
                    exact * 100.0
                );
                assert!(
                    eagle >= redis * 0.98,
                    "{order:?} {exponent} {per_second}: {eagle} against {redis}"
                );
            }
        }
    }
}

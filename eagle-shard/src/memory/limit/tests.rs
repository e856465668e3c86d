//! Tests of shards near the memory limit: usage stays within it, only keys that the policy allows
//! are lost, and dead records cause no eviction.

#![allow(clippy::print_stderr, reason = "a random test names its seed")]

use std::collections::BTreeMap;

use eagle_pmem::RecordSizes;

use super::*;
use crate::{
    EvictPolicy, EvictionConfig, EvictionOrder, WorkBudget,
    call::{DbId, UnixMs},
    shard::ShardConfig,
    tests::seed,
    value::{HASH, StringEncoding},
};

const DB: DbId = DbId(0);
const LIMIT: u64 = 3 << 20;

/// A single shard with a memory limit, driven as a core would drive it.
struct LimitedShard {
    shard: Shard,
    limit: u64,
    now: UnixMs,
    peak: u64,
}

impl LimitedShard {
    fn new(is_memory_only: bool, policy: Option<EvictPolicy>) -> Self {
        let config =
            ShardConfig { extent_size: 64 << 10, is_memory_only, ..ShardConfig::default() };
        let mut shard = Shard::new(config).expect("a shard");
        shard.set_eviction(EvictionConfig { policy, ..EvictionConfig::default() });
        Self { shard, limit: LIMIT, now: UnixMs(1_700_000_000_000), peak: 0 }
    }

    /// Ends a turn: optionally a slice of background work, then a commit and a new memory budget.
    fn turn(&mut self, background: bool) {
        if background {
            self.shard.run_background(self.now, WorkBudget { records: 64, is_idle: false });
        }
        self.shard.commit();
        let taken = self.shard.memory_bytes();
        self.peak = self.peak.max(taken);
        let free_bytes = self.limit as i64 - taken as i64;
        self.shard.set_memory_budget(Some(MemoryBudget {
            limit: self.limit,
            free_bytes,
            others_can_free: false,
            others_can_evict: EvictAbility::Nothing,
            is_sweeping: false,
            shard_allowance: None,
        }));
    }

    fn set(&mut self, name: &[u8], value: &[u8], expiry: Option<UnixMs>) -> Result<(), Error> {
        self.shard.now = self.now;
        self.shard.admit_write(name.len() + value.len())?;
        let key = self.shard.key(name);
        let old = self.shard.find(DB, key, self.now);
        self.shard.put_string(DB, key, old, value, expiry, StringEncoding::Raw)
    }

    fn get(&mut self, name: &[u8]) -> Option<Vec<u8>> {
        let key = self.shard.key(name);
        let found = self.shard.find_for_read(DB, key, self.now)?;
        Some(self.shard.record(found).value().to_vec())
    }

    fn delete(&mut self, name: &[u8]) -> bool {
        let key = self.shard.key(name);
        let reserved = self.shard.reserve_tombstones(RecordSizes::contiguous(200));
        let found = self.shard.find(DB, key, self.now);
        if let (Some(found), Ok(())) = (found, reserved) {
            self.shard.remove(DB, key, found);
            return true;
        }
        false
    }
}

const ORDERS: [EvictionOrder; 4] =
    [EvictionOrder::Lru, EvictionOrder::Lfu, EvictionOrder::Random, EvictionOrder::Ttl];

#[test]
#[ignore = "slow"]
fn only_keys_evicted_by_the_policy_are_lost() {
    // Random writes of ten times the limit. Every missing key is counted as evicted, and under a
    // volatile policy had an expiry. All others have their last value.
    let seed = seed();
    let mut rng = fastrand::Rng::with_seed(seed);
    for in_place in [true, false] {
        for (volatile, order) in ORDERS.iter().flat_map(|order| [(true, *order), (false, *order)]) {
            if !volatile && order == EvictionOrder::Ttl {
                continue;
            }
            let mut fixture = LimitedShard::new(in_place, Some(EvictPolicy { volatile, order }));
            let mut model = BTreeMap::<Vec<u8>, (Vec<u8>, bool)>::new();
            let mut written = 0;
            while written < 10 * LIMIT {
                let name = format!("key:{}", rng.u32(..60_000)).into_bytes();
                if rng.u8(..10) == 0 {
                    fixture.delete(&name);
                    model.remove(&name);
                } else {
                    let value = vec![rng.u8(..); rng.usize(..1_000)];
                    // Few without an expiry, so that they fit the limit.
                    let expiry = (rng.u8(..60) > 0).then_some(UnixMs(fixture.now.0 + 1_000_000));
                    match fixture.set(&name, &value, expiry) {
                        Ok(()) => drop(model.insert(name, (value.clone(), expiry.is_some()))),
                        Err(error) => panic!(
                            "{error:?} with {order:?}, volatile {volatile}, in place {in_place}"
                        ),
                    }
                    written += value.len() as u64;
                }
                if rng.u8(..8) == 0 {
                    fixture.now.0 += 3;
                    fixture.turn(rng.bool());
                }
            }
            let mut missing = 0;
            for (name, (value, volatile_key)) in &model {
                match fixture.get(name) {
                    Some(found) => assert_eq!(&found, value),
                    None => {
                        missing += 1;
                        assert!(*volatile_key || !volatile, "a key without expiry is gone");
                    }
                }
            }
            let stats = fixture.shard.stats;
            assert_eq!(fixture.shard.usage().keys + missing, model.len());
            assert!(stats.evicted >= missing as u64 && missing > 0);
            assert!(
                fixture.peak < LIMIT + LIMIT / 50,
                "{} taken of {LIMIT}, {order:?}, in place {in_place}",
                fixture.peak
            );
            fixture.shard.check().expect("the log's accounts");
        }
    }
}

#[test]
fn noeviction_rejects_writes_but_reuses_dead_space() {
    // Fills up to the limit and deletes a third of the keys. Their space is reusable, although it
    // is scattered and no background work runs.
    for in_place in [true, false] {
        let mut fixture = LimitedShard::new(in_place, None);
        let value = [7; 500];
        let name = |number: u32| format!("key:{number}").into_bytes();
        let mut number = 0;
        loop {
            fixture.turn(false);
            match fixture.set(&name(number), &value, None) {
                Ok(()) => number += 1,
                Err(error) => break assert_eq!(error, Error::OutOfMemory),
            }
        }
        assert!(
            fixture.shard.memory_bytes() > LIMIT - 1_000 && fixture.peak < LIMIT + 1_000,
            "{} of {LIMIT}",
            fixture.peak
        );
        assert!(u64::from(number) * 540 > LIMIT * 9 / 10, "{number} keys fit");
        (0..number).step_by(3).for_each(|number| assert!(fixture.delete(&name(number))));
        let mut more = 0;
        loop {
            fixture.turn(false);
            if fixture.set(&name(1_000_000 + more), &value, None).is_err() {
                break;
            }
            more += 1;
        }
        assert!(
            more > number / 3 * 8 / 10,
            "{more} more after a third of {number} was deleted, in place {in_place}"
        );
        assert!(
            (0..number)
                .all(|number| number.is_multiple_of(3) || fixture.get(&name(number)).is_some())
        );
        fixture.shard.check().expect("the log's accounts");
    }
}

#[test]
fn dead_records_cause_no_eviction() {
    // A keyspace that fits the limit is overwritten ten times with values of other sizes: no key is
    // evicted.
    for in_place in [true, false] {
        let mut fixture = LimitedShard::new(
            in_place,
            Some(EvictPolicy { volatile: false, order: EvictionOrder::Lru }),
        );
        let mut rng = fastrand::Rng::with_seed(1);
        let keys = (LIMIT * 70 / 100 / 580) as u32;
        for _ in 0..11 * keys {
            let name = format!("key:{}", rng.u32(..keys));
            fixture.set(name.as_bytes(), &vec![1; rng.usize(400..600)], None).expect("room");
            fixture.turn(true);
        }
        assert_eq!(fixture.shard.stats.evicted, 0, "in place {in_place}");
        assert!(fixture.peak <= LIMIT);
    }
}

#[test]
fn a_lower_limit_is_reached_in_slices() {
    // From 3 MiB to 1 MiB: no slice exceeds its budget, and a few hundred slices are enough.
    let mut fixture =
        LimitedShard::new(true, Some(EvictPolicy { volatile: false, order: EvictionOrder::Lru }));
    for number in 0..20_000_u32 {
        fixture.set(&number.to_le_bytes(), &[1; 500], None).expect("room");
        fixture.turn(true);
    }
    fixture.limit = 1 << 20;
    let (mut slices, mut evicted) = (0, fixture.shard.stats.evicted);
    fixture.turn(false);
    while fixture.shard.should_free_memory() {
        fixture.turn(true);
        let now = fixture.shard.stats.evicted;
        // A walk finishes its batch of 16 records.
        assert!(now - evicted < 64 + 16);
        (slices, evicted) = (slices + 1, now);
        assert!(slices < 5_000, "{} left of {}", fixture.shard.free_memory_bytes(), fixture.limit);
    }
    assert!(slices > 50 && fixture.shard.memory_bytes() < 1 << 20);
}

#[test]
fn large_value_evicts_until_it_fits() {
    // Values of an eighth of the limit among small keys: eviction continues until they fit, or
    // nearly.
    let mut fixture =
        LimitedShard::new(true, Some(EvictPolicy { volatile: false, order: EvictionOrder::Lru }));
    for number in 0..20_000_u32 {
        fixture.set(&number.to_le_bytes(), &[1; 100], None).expect("room");
        fixture.turn(true);
    }
    for number in 0..100_u32 {
        fixture
            .set(
                &[b"large", &number.to_le_bytes()[..]].concat(),
                &vec![2; LIMIT as usize / 8],
                None,
            )
            .expect("room");
        fixture.turn(true);
        assert!(fixture.shard.memory_bytes() < LIMIT + LIMIT / 4);
    }
    (0..200).for_each(|_| fixture.turn(true));
    assert!(fixture.shard.memory_bytes() < LIMIT);
    fixture.shard.check().expect("the log's accounts");
}

#[test]
#[ignore = "slow"]
fn removed_keys_free_their_memory() {
    // Over several rounds, many times more keys than fit are expired, deleted or evicted. Each
    // round finds as much space as the first, and almost no memory is used at the end.
    for (name, policy) in [
        ("expire", None),
        ("delete", None),
        ("evict", Some(EvictPolicy { volatile: false, order: EvictionOrder::Lru })),
    ] {
        let mut fixture = LimitedShard::new(false, policy);
        let mut held = Vec::new();
        for round in 0..12 {
            let mut taken = 0;
            for number in 0..30_000_u32 {
                let key = format!("{name}:{round}:{number}").into_bytes();
                let expiry = (name == "expire").then_some(UnixMs(fixture.now.0 + 1_000));
                if name != "evict" && taken == 15_000 {
                    break;
                }
                match fixture.set(&key, &[7; 100], expiry) {
                    Ok(()) => taken += 1,
                    Err(error) => panic!("round {round} of {name}: {error:?} after {taken} keys"),
                }
                if number % 16 == 0 {
                    fixture.turn(true);
                }
            }
            held.push(fixture.shard.len(DB));
            if name == "delete" {
                for number in 0..15_000_u32 {
                    assert!(
                        fixture.delete(format!("{name}:{round}:{number}").as_bytes()),
                        "a delete is accepted"
                    );
                }
            }
            fixture.now.0 += 2_000;
            (0..2_000).for_each(|_| fixture.turn(true));
        }
        let (least, peak) =
            (held.iter().min().expect("rounds"), held.iter().max().expect("rounds"));
        eprintln!("{name}: {held:?} keys, {} bytes in the end", fixture.shard.memory_bytes());
        assert!(least * 10 >= peak * 9, "{name}: {held:?}");
        if name == "evict" {
            // A record of 128 bytes, about 18 in the index, 12 in a shared tombstone, and a tenth
            // for everything else.
            assert!(*least as u64 * 175 > LIMIT, "{name}: {held:?}");
            fixture.shard.flush_db(DB).expect("space for a marker");
        }
        for _ in 0..100 {
            fixture.now.0 += 300;
            fixture.shard.run_background(fixture.now, WorkBudget { records: 512, is_idle: true });
            fixture.turn(false);
        }
        let left = fixture.shard.footprint();
        assert!(left.live + left.surplus < 150_000, "{name}: {left:?}");
        fixture.shard.check().expect("the log's accounts");
    }
}

const LRU: Option<EvictPolicy> = Some(EvictPolicy { volatile: false, order: EvictionOrder::Lru });

impl LimitedShard {
    /// Each second, reads the keys `hot:0` and so on, and writes new ones of 3 % of the limit.
    fn churn(&mut self, seconds: u32, hot_keys: u32) {
        for _ in 0..seconds {
            self.now.0 += 1000;
            self.turn(true);
            assert!((0..hot_keys).all(|nth| self.get(format!("hot:{nth}").as_bytes()).is_some()));
            for nth in 0..200 {
                let name = format!("{}:{nth}", self.now.0);
                self.set(name.as_bytes(), &[1; 440], None).expect("room");
                self.turn(false);
            }
        }
    }

    /// Stores a value of about this size: a string, or a hash with a record for each field.
    fn set_page(&mut self, nth: u32, bytes: usize, is_hash: bool) {
        let name = format!("page:{nth}");
        if !is_hash {
            return self.set(name.as_bytes(), &vec![2; bytes], None).expect("room");
        }
        self.shard.config.packed_limits.hash.entries_max = 2;
        let fields: Vec<_> = (0..bytes / 130).map(usize::to_le_bytes).collect();
        let entries = fields.iter().map(|field| (&field[..], &[2; 100][..]));
        let key = self.shard.key(name.as_bytes());
        self.shard.put_entries(&HASH, DB, key, None, entries).expect("room");
    }
}

#[test]
fn unused_values_are_evicted_whatever_their_size_and_their_neighbors() {
    // A quarter of the cache is in a few keys: by themselves, or among more bytes of hot keys.
    let kinds = [(7_000, false), (30_000, false), (200_000, false), (30_000, true)];
    for (nth, (bytes, is_hash)) in kinds.into_iter().enumerate() {
        for (hot_per_page, in_place) in [(0, nth % 2 == 0), (bytes / 1500, nth % 2 == 1)] {
            let (mut fixture, pages) = (LimitedShard::new(in_place, LRU), 800_000 / bytes);
            fixture.turn(true);
            for page in 0..pages {
                fixture.set_page(page, bytes as usize, is_hash);
                for hot in page * hot_per_page..(page + 1) * hot_per_page {
                    fixture.set(format!("hot:{hot}").as_bytes(), &[3; 2500], None).expect("room");
                }
            }
            fixture.churn(80, pages * hot_per_page);
            let exists = |page: &u32| fixture.get(format!("page:{page}").as_bytes()).is_some();
            let left = (0..pages).filter(exists).count();
            assert!(left <= pages as usize / 20, "{left} of {bytes} B, {is_hash}, {hot_per_page}");
            fixture.shard.check().expect("the log's accounts");
        }
    }
}

#[test]
fn eviction_neither_copies_a_hot_set_nor_leaves_dead_space() {
    // Two thirds of the cache stay hot, while the rest is replaced five times.
    for in_place in [true, false] {
        let mut fixture = LimitedShard::new(in_place, LRU);
        for hot in 0..1000 {
            fixture.set(format!("hot:{hot}").as_bytes(), &[3; 2000], None).expect("room");
        }
        fixture.churn(60, 1000);
        let (moved, dead) = (fixture.shard.stats.moved_bytes, fixture.shard.log.usage().bytes_dead);
        assert!(moved < LIMIT / 4 && dead < LIMIT / 20, "{in_place}: {moved} moved, {dead} dead");
    }
}

#[test]
fn adjacent_keys_of_large_values_are_evicted_only_as_needed() {
    // New expiry times put all their key records into one extent, which is probed or walked.
    for (is_hash, is_walked) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut fixture = LimitedShard::new(false, LRU);
        fixture.turn(true);
        (0..60).for_each(|page| fixture.set_page(page, 30_000, is_hash));
        let (shard, mut extents) = (&mut fixture.shard, Vec::new());
        for name in (0..60).map(|page| format!("page:{page}")) {
            let (key, expiry) = (shard.key(name.as_bytes()), UnixMs(2 * fixture.now.0));
            let found = shard.find_after_reserve(DB, key);
            shard.set_expiry(DB, key, found, Some(expiry)).expect("room");
            extents.push(shard.log.extent_of(shard.find_after_reserve(DB, key).offset()));
        }
        shard.log.seal_all();
        shard.commit();
        if is_walked {
            shard.start_walk(extents[30]);
        }
        assert!((0..1000).any(|_| shard.evict_step().is_some() && shard.stats.evicted > 0));
        assert!(shard.stats.evicted <= 3, "{is_hash}, {is_walked}: {}", shard.stats.evicted);
    }
}

#[test]
fn small_hot_keys_outlast_fewer_large_unused_ones() {
    // The hot keys are the oldest. They are nine tenths of the keys, but a tenth of the bytes.
    for in_place in [true, false] {
        let mut fixture = LimitedShard::new(in_place, LRU);
        fixture.turn(true);
        for hot in 0..3000 {
            fixture.set(format!("hot:{hot}").as_bytes(), &[3; 60], None).expect("room");
        }
        (0..380).for_each(|page| fixture.set_page(page, 7_000, false));
        fixture.churn(8, 3000);
        assert!(fixture.shard.stats.evicted > 0);
    }
}

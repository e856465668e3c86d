//! Tests of the whole index: against a `HashMap`, during scans, with colliding hashes, and its
//! memory usage.

#![allow(clippy::print_stderr, reason = "tests print their seed and what they measured")]

use super::{resize::EMPTY_BYTES_MAX, *};
use crate::slot::{SLOT_COUNT, SlotId};
pub(super) use crate::tests::seed;
use std::collections::{HashMap, HashSet};

/// A table and a `HashMap` as its model. Key `n` has the record offset `n`, and `hash` computes its
/// hash.
struct TableFixture<H: Fn(u64) -> HashedKey> {
    dash: Dash,
    model: HashMap<u64, IndexEntry>,
    hash: H,
}

impl<H: Fn(u64) -> HashedKey> TableFixture<H> {
    fn new(hash: H) -> Self {
        TableFixture { dash: Dash::new(), model: HashMap::new(), hash }
    }

    fn find(&self, key: u64) -> Option<EntryPos> {
        self.dash.find((self.hash)(key), |word| word.offset() == key)
    }

    fn insert(&mut self, key: u64) {
        let word = IndexEntry::new(key, (key % 8) as u8).with_access_stamp((key % 1024) as u16);
        let pos = self.dash.insert((self.hash)(key), word, |word| (self.hash)(word.offset()).hash);
        assert_eq!(without_window(self.dash.entry(pos)), word);
        self.model.insert(key, word);
    }

    fn remove(&mut self, key: u64) {
        let pos = self.find(key).expect("present");
        assert_eq!(
            Some(without_window(self.dash.remove(pos, (self.hash)(key)))),
            self.model.remove(&key)
        );
    }

    /// Checks that the table equals the model, and that all counters and invariants hold.
    fn check(&mut self) {
        assert_eq!(self.dash.len(), self.model.len());
        let all: HashMap<u64, IndexEntry> =
            self.dash.iter().map(|(_, word)| (word.offset(), without_window(word))).collect();
        assert_eq!(all, self.model);
        let mut slots = HashMap::new();
        for key in self.model.keys() {
            let pos = self.find(*key).expect("what was inserted is found");
            assert_eq!(self.dash.entry(pos).offset(), *key);
            *slots.entry((self.hash)(*key).slot.get()).or_insert(0) += 1;
        }
        for slot in 0..SLOT_COUNT as u16 {
            let slot = SlotId::new(slot).unwrap();
            let slot_of = |word: IndexEntry| (self.hash)(word.offset()).slot;
            assert_eq!(
                self.dash.len_in_slot(slot, slot_of),
                slots.get(&slot.get()).copied().unwrap_or(0)
            );
        }
        let heap: usize = self.dash.segments.iter().map(|segment| segment.bytes()).sum();
        assert_eq!(self.dash.segment_bytes, heap);
    }
}

/// A word without its position window.
fn without_window(word: IndexEntry) -> IndexEntry {
    word.with_cached_bits(0)
}

fn uniform(key: u64) -> HashedKey {
    HashedKey::of_key(7, format!("key:{key}").as_bytes())
}

/// All in one slot, so that one directory takes everything.
fn one_slot(key: u64) -> HashedKey {
    HashedKey::of_key(7, format!("{{tag}}:{key}").as_bytes())
}

/// 2000 keys share each hash.
fn colliding(key: u64) -> HashedKey {
    HashedKey::of_element(KeyHash::of(7, &(key / 2000).to_le_bytes()))
}

fn agrees_with_a_map<H: Fn(u64) -> HashedKey>(hash: H, keys: u64, steps: usize) {
    let seed = seed();
    let mut rng = fastrand::Rng::with_seed(seed);
    let mut fixture = TableFixture::new(hash);
    for phase in 0..6 {
        // Alternating phases of mostly inserts and mostly removals make segments split, grow, merge
        // and shrink.
        let inserts_of_8 = [7, 2, 6, 0, 7, 1][phase];
        for _ in 0..steps {
            let key = rng.u64(..keys);
            let located = fixture.dash.locate((fixture.hash)(key));
            match (fixture.find(key), rng.u8(..8) < inserts_of_8) {
                (None, true) => fixture.insert(key),
                (None, false) => assert!(!fixture.model.contains_key(&key)),
                (Some(pos), true) => {
                    let word = IndexEntry::new(key, 1)
                        .with_access_stamp(rng.u16(..1024))
                        .with_expiry(rng.bool());
                    fixture.dash.set(pos, word);
                    fixture.model.insert(key, word);
                }
                (Some(_), false) => fixture.remove(key),
            }
            let found = fixture.dash.find_at(located, |word| word.offset() == key);
            assert_eq!(found.is_some(), fixture.model.contains_key(&key));
        }
        fixture.check();
    }
    let rest: Vec<u64> = fixture.model.keys().copied().collect();
    rest.into_iter().for_each(|key| fixture.remove(key));
    fixture.check();
    assert!(
        fixture.dash.bytes() <= EMPTY_BYTES_MAX + SLOT_COUNT * 4,
        "memory comes back: {}",
        fixture.dash.bytes()
    );
}

#[test]
fn agrees_with_a_map_on_uniform_keys() {
    // Random sequences of insert, replace, find and remove behave as on a HashMap.
    agrees_with_a_map(uniform, 60_000, 80_000);
}

#[test]
#[ignore = "slow"]
fn agrees_with_a_map_in_one_slot() {
    // The same when a single directory takes everything, deep enough to renew the windows of words.
    agrees_with_a_map(one_slot, 400_000, 500_000);
}

#[test]
#[ignore = "slow"]
fn agrees_with_a_map_on_colliding_hashes() {
    // The same when 2000 keys at a time have one hash.
    agrees_with_a_map(colliding, 10_000, 10_000);
}

#[test]
#[ignore = "slow"]
fn equal_hashes_end_in_a_larger_stash() {
    // 10,000 keys with one hash are all inserted and found, with memory proportional to their
    // number.
    let mut fixture =
        TableFixture::new(|_| HashedKey::of_element(KeyHash::from_raw(0x0123_4567_89ab_cdef)));
    for key in 0..10_000 {
        fixture.insert(key);
    }
    fixture.check();
    let bytes = fixture.dash.bytes() - SLOT_COUNT * 4;
    assert!(bytes < 10_000 * 32, "{bytes} bytes");
    for key in 0..10_000 {
        fixture.remove(key);
    }
    fixture.check();
}

#[test]
#[ignore = "slow"]
fn scan_visits_every_stable_element() {
    // A scan visits every key that stays, while bursts of inserts and removals split and merge
    // segments.
    let seed = seed();
    let mut rng = fastrand::Rng::with_seed(seed);
    for round in 0..24 {
        let hash = [uniform, one_slot, colliding][round % 3];
        let mut fixture = TableFixture::new(hash);
        let total = [300, 5_000, 40_000][rng.usize(..3)];
        let stable: HashSet<u64> = (0..total).filter(|_| rng.u8(..10) == 0).collect();
        (0..total).for_each(|key| fixture.insert(key));
        let mut seen = HashSet::new();
        let mut cursor = DashCursor::START;
        let mut calls = 0;
        loop {
            cursor = fixture.dash.scan(cursor, |word, pos| {
                assert_eq!(fixture.dash.entry(pos), word);
                seen.insert(word.offset());
            });
            if cursor == DashCursor::START {
                break;
            }
            assert_eq!(DashCursor::from_raw(cursor.raw()), Some(cursor));
            calls += 1;
            if calls % 50 == 0 {
                let grow = rng.bool();
                for _ in 0..total / 8 {
                    let key = rng.u64(..total * 2);
                    match fixture.model.contains_key(&key) {
                        false if grow => fixture.insert(key),
                        true if !grow && !stable.contains(&key) => fixture.remove(key),
                        _ => {}
                    }
                }
            }
        }
        let missed: Vec<_> = stable.difference(&seen).collect();
        assert!(missed.is_empty(), "round {round} missed {missed:?}, EAGLE_SEED={seed}");
    }
}

#[test]
fn scan_without_changes_visits_each_entry_once() {
    // Without changes in between a scan returns every element exactly once, and ends.
    for hash in [uniform, one_slot, colliding] {
        let mut fixture = TableFixture::new(hash);
        (0..30_000).for_each(|key| fixture.insert(key));
        let mut seen = Vec::new();
        let mut cursor = DashCursor::START;
        loop {
            cursor = fixture.dash.scan(cursor, |word, _| seen.push(word.offset()));
            if cursor == DashCursor::START {
                break;
            }
        }
        seen.sort_unstable();
        assert!(seen.iter().copied().eq(0..30_000));
    }
}

#[test]
fn scan_accepts_any_client_cursor() {
    // Any cursor from a client yields zero or more elements, and a later cursor or the end.
    let mut fixture = TableFixture::new(uniform);
    (0..5_000).for_each(|key| fixture.insert(key));
    let mut rng = fastrand::Rng::with_seed(crate::tests::seed());
    for _ in 0..10_000 {
        let cursor = DashCursor::from_raw(rng.u64(..1 << CURSOR_BITS)).unwrap();
        let next = fixture.dash.scan(cursor, |_, _| {});
        assert!(next > cursor || next == DashCursor::START);
    }
    assert_eq!(DashCursor::from_raw(1 << CURSOR_BITS), None);
}

#[test]
fn stages_of_a_lookup_lead_to_the_word() {
    // The candidate for a present key is nearly always its own word. An absent key rarely has one.
    let mut fixture = TableFixture::new(uniform);
    (0..100_000).for_each(|key| fixture.insert(key));
    let candidate = |key| {
        let at = fixture.dash.locate(uniform(key));
        fixture.dash.prefetch_entries(at);
        fixture.dash.likely_match(at).map(IndexEntry::offset)
    };
    let right = (0..100_000).filter(|key| candidate(*key) == Some(*key)).count();
    let wrong = (100_000..200_000).filter(|key| candidate(*key).is_some()).count();
    eprintln!("candidates: {right} of 100000 right, {wrong} of 100000 absent keys have one");
    assert!(right > 95_000 && wrong < 3_000);
}

#[test]
fn sweeps_find_all_expired_entries() {
    // An entry is due from its expiry time until a sweep updates the bound, wherever inserts and
    // removals move it. A sweep reads few other entries.
    let seed = seed();
    let mut rng = fastrand::Rng::with_seed(seed);
    let mut fixture = TableFixture::new(uniform);
    let expiry = |key: u64| 1_000 + key * 7 % 100_000;
    let (mut read, mut expired) = (0, 0);
    for now in (1_000..60_000).step_by(1_000) {
        for _ in 0..1_500 {
            let key = rng.u64(..100_000);
            if fixture.find(key).is_none() && expiry(key) > now {
                fixture.insert(key);
                let pos = fixture.find(key).unwrap();
                fixture.dash.set(pos, fixture.dash.entry(pos).with_expiry(true));
                fixture.model.insert(key, without_window(fixture.dash.entry(pos)));
                fixture.dash.record_expiry(pos, expiry(key));
            }
        }
        for _ in 0..500 {
            let key = rng.u64(..100_000);
            if fixture.model.contains_key(&key) {
                fixture.remove(key);
            }
        }
        let (mut gone, mut from) = (Vec::new(), SegmentId::FIRST);
        while let Some(segment) = fixture.dash.next_due_segment(from, now) {
            let due: Vec<IndexEntry> = fixture.dash.due_entries(segment, now).collect();
            let mut visited = Vec::new();
            fixture.dash.update_due_bounds(segment, now, |word| {
                visited.push(word);
                let at = expiry(word.offset());
                if at <= now {
                    gone.push(word.offset());
                }
                (at > now).then_some(at)
            });
            assert_eq!(visited, due);
            read += due.len();
            from = segment.next();
        }
        expired += gone.len();
        assert_eq!(fixture.dash.next_due_segment(SegmentId::FIRST, now), None);
        gone.into_iter().for_each(|key| fixture.remove(key));
        assert!(
            fixture.model.keys().all(|key| expiry(*key) > now),
            "all that was due is gone, EAGLE_SEED={seed}"
        );
    }
    fixture.check();
    eprintln!("{read} records read to expire {expired}");
    assert!(expired > 1_000 && read < expired * 30);
}

#[test]
fn a_reserved_table_is_not_rebuilt() {
    // Filling a presized table moves almost nothing and takes little more memory, and the table
    // works normally.
    let mut fixture = TableFixture::new(uniform);
    fixture.dash.reserve(200_000);
    let (reserved, segments) = (fixture.dash.bytes(), fixture.dash.segments.len());
    (0..200_000).for_each(|key| fixture.insert(key));
    let used = fixture.dash.bytes();
    fixture.check();
    assert_eq!(fixture.dash.segments.len(), segments, "no segment was split");
    assert!(used < reserved * 102 / 100, "{reserved} reserved, {used} used");
    assert!(used < 200_000 * 15);
    (0..200_000).for_each(|key| fixture.remove(key));
    fixture.check();
}

#[test]
#[ignore = "slow"]
fn random_entries_are_spread() {
    // Sparse or dense, no entry is drawn far more often than its share, and an empty index has
    // none.
    let mut rng = fastrand::Rng::with_seed(seed());
    assert_eq!(Dash::new().random(&mut rng), None);
    for count in [1, 40, 1_000, 20_000] {
        let mut fixture = TableFixture::new(uniform);
        (0..count).for_each(|key| fixture.insert(key));
        let mut draws = HashMap::new();
        for _ in 0..count * 50 {
            let pos = fixture.dash.random(&mut rng).unwrap();
            *draws.entry(fixture.dash.entry(pos).offset()).or_insert(0) += 1;
        }
        let drawn = draws.len() as u64;
        assert!(drawn * 100 >= count * 99, "{drawn} of {count}");
        assert!(
            draws.values().all(|times| *times < 50 * 12),
            "most {:?} of {count}",
            draws.values().max()
        );
    }
}

#[test]
fn clear_returns_the_old_entries() {
    // After `clear` the index is empty and small, and the returned table has all entries.
    let mut fixture = TableFixture::new(uniform);
    (0..10_000).for_each(|key| fixture.insert(key));
    let located = fixture.dash.locate(uniform(1));
    let before = fixture.dash.clear();
    assert_eq!((before.len(), fixture.dash.len()), (10_000, 0));
    assert_eq!(fixture.dash.bytes(), 0);
    assert_eq!(fixture.dash.find_at(located, |_| true), None);
    assert_eq!(fixture.dash.likely_match(located), None);
}

#[test]
fn an_empty_or_small_table_is_small() {
    // 16 empty databases take nothing, 1,000 keys under 100 KiB, 1,000 elements of a collection
    // under 17 KiB.
    assert_eq!(Dash::new().bytes(), 0);
    let (mut keys, mut elements) = (Dash::new(), Dash::new());
    for n in 0..1_000 {
        let element = KeyHash::of(1, &n.to_string().into_bytes());
        keys.insert(uniform(n), IndexEntry::new(n, 0), |word| uniform(word.offset()).hash);
        elements.insert(HashedKey::of_element(element), IndexEntry::new(n, 0), |_| -> KeyHash {
            unreachable!("read at so small a size")
        });
    }
    eprintln!("1000 keys: {} B, 1000 elements: {} B", keys.bytes(), elements.bytes());
    assert!(keys.bytes() < 100 << 10);
    assert!(elements.bytes() < 17 << 10);
}

#[test]
fn segments_are_full_before_they_split() {
    // Over more than 500 splits, the mean load factor of a full-size segment at its split is above
    // 95 %.
    let seed = seed();
    let mut rng = fastrand::Rng::with_seed(seed);
    let mut loads = HashMap::<usize, Vec<f64>>::new();
    for _ in 0..600 {
        let mut segment = Segment::for_root(0);
        loop {
            let hash = KeyHash::from_raw(rng.u64(..));
            if segment
                .insert(HashPosition::new(0, hash), hash.fingerprint(), IndexEntry::new(1, 0))
                .is_some()
            {
                continue;
            }
            let load = segment.count() as f64 / segment.capacity() as f64;
            loads.entry(segment.capacity() / BUCKET_ENTRIES).or_default().push(load);
            if segment.is_full_size() {
                break;
            }
            segment = segment.grown();
        }
    }
    let mut stages: Vec<_> = loads.into_iter().collect();
    stages.sort_unstable_by_key(|(buckets, _)| *buckets);
    let mut mean = 0.0;
    for (buckets, loads) in stages {
        mean = loads.iter().sum::<f64>() / loads.len() as f64;
        let worst = loads.iter().copied().fold(1.0, f64::min);
        eprintln!(
            "{buckets:3} buckets: mean {:.1} %, worst {:.1} % of {}",
            mean * 100.0,
            worst * 100.0,
            loads.len()
        );
    }
    assert!(mean > 0.95);
}

#[test]
#[ignore = "slow"]
fn index_bytes_per_key_are_bounded() {
    // The index takes at most 13.7 bytes per key on average and 17.6 at worst, at sizes spread over
    // a doubling.
    let mut dash = Dash::new();
    let mut rng = fastrand::Rng::with_seed(3);
    let mut sizes = Vec::new();
    for thousands in [1_000, 1_200, 1_400, 1_700, 2_000] {
        while dash.len() < thousands * 1_000 {
            let hashed =
                HashedKey::of_key(5, format!("key:{:010}", rng.u64(..10_000_000_000)).as_bytes());
            dash.insert(hashed, IndexEntry::new(dash.len() as u64, 0), |_| -> KeyHash {
                unreachable!("read at so small a depth")
            });
        }
        let size = dash.bytes() as f64 / dash.len() as f64;
        eprintln!("{thousands} K keys: {size:.2} bytes a key");
        sizes.push(size);
    }
    let mean = sizes.iter().sum::<f64>() / sizes.len() as f64;
    eprintln!("mean {mean:.2}");
    assert!(mean <= 13.7 && sizes.iter().all(|size| *size <= 17.6));
}

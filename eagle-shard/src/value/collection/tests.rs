//! Model-based tests of hashes and sets: random operations that cross from packed to large, mixed
//! with operations on keys.
//!
//! Like the keyspace tests ([`crate::tests`]), but in one database and with small limits, so that
//! most keys alternate between packed and large. The shard must match the model in fields, values,
//! encoding and expiry, and for a packed hash in order too. `EAGLE_SEED` repeats a run.

#![allow(clippy::print_stderr, reason = "a random test names its seed")]

use std::{collections::BTreeMap, ops::ControlFlow};

use eagle_pmem::RecordSizes;

use super::*;
use crate::{
    CopyProgress, ExportCursor, ExportedValue, WorkBudget,
    call::UnixMs,
    dash::DashCursor,
    shard::ShardConfig,
    tests::seed,
    value::{
        EncodingLimits, HASH, RankBound, SET, SORTED_SET, ScoreBytes, StringEncoding, decode_score,
    },
};

const DB: DbId = DbId(0);
const LIMITS: PackedLimits = PackedLimits { entries_max: 24, item_bytes_max: 30, integers_max: 40 };
/// With these limits, packed collections reach several KiB and are changed by patches.
const WIDE: PackedLimits = PackedLimits { entries_max: 200, item_bytes_max: 30, integers_max: 400 };

/// The model's value for a key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct ModelCollection {
    /// In insertion order.
    fields: Vec<(Vec<u8>, Vec<u8>)>,
    /// Empty for a hash that is packed.
    encoding: &'static str,
    expiry: Option<UnixMs>,
}

impl ModelCollection {
    fn set(&mut self, field: &[u8], value: &[u8]) -> bool {
        if let Some(pair) = self.fields.iter_mut().find(|pair| pair.0 == field) {
            pair.1 = value.to_vec();
            return false;
        }
        self.fields.push((field.to_vec(), value.to_vec()));
        true
    }

    /// Adds members one by one, and tracks the encoding that Redis reports.
    fn add_members(&mut self, members: &[Vec<u8>], limits: PackedLimits) -> usize {
        let integer = |member: &[u8]| {
            let number = str::from_utf8(member).ok()?.parse::<i64>().ok()?;
            (number.to_string().as_bytes() == member).then_some(number)
        };
        let (texts_max, integers_max) = (limits.entries_max, limits.integers_max);
        let before = self.fields.len();
        self.encoding = match self.encoding {
            "" if integer(&members[0]).is_some() && members.len() <= integers_max => "intset",
            "" | "listpack" if members.len() <= texts_max => "listpack",
            "intset" if members.len() <= integers_max => "intset",
            _ => "hashtable",
        };
        for member in members {
            if !self.set(member, &[]) {
                continue;
            }
            let len = self.fields.len();
            let fits_as_text = len <= texts_max && member.len() <= limits.item_bytes_max;
            self.encoding = match self.encoding {
                "intset" if integer(member).is_some() => {
                    self.fields.sort_by_key(|pair| integer(&pair.0));
                    if len <= integers_max { "intset" } else { "hashtable" }
                }
                "intset" | "listpack" if fits_as_text => "listpack",
                _ => "hashtable",
            };
        }
        self.fields.len() - before
    }
}

struct CollectionModelTest {
    shard: Shard,
    shape: &'static CollectionType,
    model: BTreeMap<Vec<u8>, ModelCollection>,
    rng: fastrand::Rng,
    now: UnixMs,
    /// The number of distinct fields.
    fields: u32,
    /// One in this many of the eligible items is too long for a packed hash.
    long_every: u32,
    rejected: usize,
}

fn shard(is_memory_only: bool, capacity_max: u64) -> Shard {
    let config = ShardConfig {
        extent_size: 256 << 10,
        capacity_max,
        is_memory_only,
        packed_limits: EncodingLimits {
            hash: LIMITS,
            set: LIMITS,
            sorted_set: LIMITS,
            list: LIMITS,
            stream: LIMITS,
        },
        ..ShardConfig::default()
    };
    Shard::new(config).expect("a shard")
}

impl CollectionModelTest {
    fn new(shard: Shard, shape: &'static CollectionType, seed: u64, fields: u32) -> Self {
        let now = UnixMs(1_700_000_000_000);
        Self {
            shard,
            shape,
            model: BTreeMap::new(),
            rng: fastrand::Rng::with_seed(seed),
            now,
            fields,
            long_every: 1,
            rejected: 0,
        }
    }

    fn run(&mut self, steps: usize) {
        for step in 0..steps {
            self.shard.now = self.now;
            // As before a command, which does not start without space for its tombstones.
            if self.shard.reserve_tombstones(RecordSizes::contiguous(80 * 100)).is_err() {
                self.rejected += 1;
                self.background();
                continue;
            }
            self.step();
            if step % 4000 == 0 {
                self.shard.check().expect("the log's accounts");
            }
        }
        for name in self.model.keys().cloned().collect::<Vec<_>>() {
            self.compare(&name);
        }
        self.shard.check().expect("the log's accounts");
    }

    fn step(&mut self) {
        let name = self.random_name();
        match self.rng.u32(0..1000) {
            0..400 => self.set(&name),
            400..560 => self.delete_fields(&name),
            560..700 => self.compare(&name),
            700..730 => self.expire(&name),
            730..750 => self.remove(&name),
            750..790 => self.transfer(&name, true),
            790..820 => self.transfer(&name, false),
            820..850 => self.export_and_import(&name),
            850..870 => self.put_string(&name),
            870..872 => self.flush(),
            872..880 => self.now.0 += self.rng.u64(0..2000),
            880..882 => self.shard.reload(),
            882..985 => self.background(),
            _ => drop(self.shard.commit()),
        }
    }

    fn random_name(&mut self) -> Vec<u8> {
        format!("key:{}", self.rng.u32(0..20)).into_bytes()
    }

    /// A random hash field or member. For some sets it is nearly always an integer.
    fn random_field(&mut self, name: &[u8]) -> Vec<u8> {
        let number = self.rng.u32(0..self.fields);
        if self.shape.items_per_entry == 1
            && name.ends_with(b"5")
            && self.rng.u32(0..self.fields * self.long_every) > 0
        {
            return (i64::from(number) * 1_000_000_007_003 - 300).to_string().into_bytes();
        }
        // Some are too long for a packed hash.
        if number % 50 == 49 && self.rng.u32(0..self.long_every) == 0 {
            format!("{number:0>40}")
        } else if self.shape.items_per_entry == 1 || self.shape.element_order == ElementOrder::Score
        {
            format!("member:{number:0>21}")
        } else {
            format!("f{number}")
        }
        .into_bytes()
    }

    fn random_value(&mut self) -> Vec<u8> {
        if self.shape.element_order == ElementOrder::Score {
            let score =
                f64::from(self.rng.i32(-300..300)) / if self.rng.u8(..8) == 0 { 7.0 } else { 1.0 };
            return ScoreBytes::encode(score).as_slice().to_vec();
        }
        let len = match self.rng.u32(0..100) {
            0..60 => 8,
            60..97 => self.rng.usize(0..=30),
            _ if self.rng.u32(0..self.long_every) > 0 => 16,
            97..99 => self.rng.usize(0..400),
            _ => self.rng.usize(0..20_000),
        };
        vec![self.rng.alphanumeric() as u8; len]
    }

    /// The model's hash unless it has expired.
    fn expected(&mut self, name: &[u8]) -> Option<ModelCollection> {
        let model = self.model.get(name)?;
        if model.expiry.is_some_and(|at| at <= self.now) {
            self.model.remove(name);
            return None;
        }
        Some(model.clone())
    }

    fn find(&mut self, name: &[u8]) -> Option<FoundKey> {
        let found = self.shard.find(DB, self.shard.key(name), self.now);
        assert_eq!(found.is_some(), self.expected(name).is_some(), "{}", name.escape_ascii());
        found
    }

    /// Applies `change` to the model if the shard's operation succeeded.
    fn apply_if_ok<T>(
        &mut self,
        done: &Result<T, Error>,
        change: impl FnOnce(&mut BTreeMap<Vec<u8>, ModelCollection>),
    ) {
        match done {
            Ok(_) => change(&mut self.model),
            Err(error) => {
                assert_eq!(*error, self.shard.out_of_space_error());
                self.rejected += 1;
            }
        }
    }

    fn compare(&mut self, name: &[u8]) {
        let (found, expected) = (self.find(name), self.expected(name));
        let (Some(found), Some(expected)) = (found, expected) else {
            return;
        };
        let hash = self.shard.entries(self.shape, found).expect("its type");
        let mut actual = Vec::new();
        hash.for_each(|(field, value)| actual.push((field.to_vec(), value.to_vec())));
        assert_eq!(hash.len(), actual.len());
        for (field, value) in &expected.fields {
            assert_eq!(hash.get(field), Some(value.as_slice()), "{}", field.escape_ascii());
        }
        assert_eq!(hash.get(b"none"), None);
        let mut scanned = Vec::new();
        let mut cursor = DashCursor::START;
        loop {
            cursor =
                hash.scan(cursor, |(field, value)| scanned.push((field.to_vec(), value.to_vec())));
            if cursor == DashCursor::START {
                break;
            }
        }
        let random = hash.random(&mut self.rng, |(field, value)| (field.to_vec(), value.to_vec()));
        assert!(actual.contains(&random));
        let mut fields = expected.fields.clone();
        if self.shape.element_order != ElementOrder::None {
            self.compare_order(hash, &fields);
        }
        if expected.encoding == self.shape.encodings[2] {
            [&mut actual, &mut scanned, &mut fields].into_iter().for_each(|pairs| pairs.sort());
        }
        assert!(
            actual == fields && scanned == fields,
            "all fields and no others, in their order while packed"
        );
        let encoding = if expected.encoding.is_empty() { "listpack" } else { expected.encoding };
        assert_eq!(
            (self.shard.encoding_name(found), self.shard.expiry(found)),
            (encoding, expected.expiry)
        );
    }

    /// Ranks, bounds and walks in both directions.
    fn compare_order(&self, set: CollectionView<'_>, fields: &[(Vec<u8>, Vec<u8>)]) {
        let mut rng = fastrand::Rng::with_seed(fields.len() as u64);
        let at = rng.usize(..fields.len());
        for is_reverse in [false, true] {
            let mut walked = Vec::new();
            set.for_each_from_rank(at, is_reverse, |(item, value)| {
                walked.push((item.to_vec(), value.to_vec()));
                ControlFlow::Continue(())
            });
            let expected: Vec<_> = if is_reverse {
                fields[..=at].iter().rev().cloned().collect()
            } else {
                fields[at..].to_vec()
            };
            assert!(walked == expected, "entries in their order");
        }
        let (item, value) = &fields[at];
        assert_eq!(set.rank(item), Some((at, value.as_slice())));
        assert_eq!(set.rank(b"none"), None);
        let score = decode_score(value);
        for bound in
            [RankBound::Score(score), RankBound::AfterScore(score), RankBound::Score(score + 0.5)]
        {
            let before = fields
                .iter()
                .filter(|(item, value)| bound.is_after_scored(item, decode_score(value)));
            assert_eq!(set.count_before(bound), before.count(), "{bound:?}");
        }
    }

    fn set(&mut self, name: &[u8]) {
        let count = [1, 1, 1, 2, 5, 40][self.rng.usize(0..6)];
        let is_set = self.shape.items_per_entry == 1;
        let value = |test: &mut Self| if is_set { Vec::new() } else { test.random_value() };
        let pairs: Vec<_> = (0..count).map(|_| (self.random_field(name), value(self))).collect();
        let old = self.find(name);
        let key = self.shard.key(name);
        let given = pairs.iter().map(|(field, value)| (field.as_slice(), value.as_slice()));
        let done = self.shard.put_entries(self.shape, DB, key, old, given);
        let mut model = self.expected(name).unwrap_or_default();
        let limits = *(self.shape.packed_limits)(&self.shard.config.packed_limits);
        let members: Vec<_> = pairs.iter().map(|pair| pair.0.clone()).collect();
        let added = if is_set {
            model.add_members(&members, limits)
        } else {
            pairs.iter().filter(|(field, value)| model.set(field, value)).count()
        };
        let is_long = |item: &[u8]| item.len() > limits.item_bytes_max;
        let is_large = pairs.len() > limits.entries_max
            || model.fields.len() > limits.entries_max
            || pairs.iter().any(|(field, value)| is_long(field) || is_long(value));
        if !is_set && is_large {
            model.encoding = self.shape.encodings[2];
        }
        if let Ok(new) = done {
            assert_eq!(new, added);
        }
        if self.shape.element_order == ElementOrder::Score {
            model.fields.sort_by(|a, b| {
                decode_score(&a.1).total_cmp(&decode_score(&b.1)).then_with(|| a.0.cmp(&b.0))
            });
        }
        self.apply_if_ok(&done, |all| drop(all.insert(name.to_vec(), model)));
    }

    fn delete_fields(&mut self, name: &[u8]) {
        let count = [1, 1, 3, 30][self.rng.usize(0..4)];
        let fields: Vec<_> = (0..count).map(|_| self.random_field(name)).collect();
        let Some(found) = self.find(name) else {
            return;
        };
        let key = self.shard.key(name);
        let done =
            self.shard.remove_entries(self.shape, DB, key, found, fields.iter().map(Vec::as_slice));
        let mut model = self.expected(name).expect("the shard has it");
        let before = model.fields.len();
        model.fields.retain(|pair| !fields.contains(&pair.0));
        if let Ok(removed) = done {
            assert_eq!(removed, before - model.fields.len());
        }
        self.apply_if_ok(&done, |all| match model.fields.is_empty() {
            true => drop(all.remove(name)),
            false => drop(all.insert(name.to_vec(), model)),
        });
    }

    fn expire(&mut self, name: &[u8]) {
        let expiry = self.rng.bool().then(|| UnixMs(self.now.0 + self.rng.u64(1..20_000)));
        if let Some(found) = self.find(name) {
            let key = self.shard.key(name);
            let done = self.shard.set_expiry(DB, key, found, expiry);
            self.apply_if_ok(&done, |all| {
                all.get_mut(name).expect("the shard had it").expiry = expiry;
            });
        }
    }

    fn remove(&mut self, name: &[u8]) {
        if let Some(found) = self.find(name) {
            let key = self.shard.key(name);
            self.shard.remove(DB, key, found);
            self.model.remove(name);
        }
    }

    /// Replaces a hash with a string, and deletes that.
    fn put_string(&mut self, name: &[u8]) {
        let old = self.find(name);
        let key = self.shard.key(name);
        let value = self.random_value();
        if self.shard.put_string(DB, key, old, &value, None, StringEncoding::Auto).is_ok() {
            let found = self.shard.find(DB, key, self.now).expect("it was put");
            assert!(matches!(self.shard.entries(self.shape, found), Err(Error::WrongType)));
            self.shard.remove(DB, key, found);
            self.model.remove(name);
        }
    }

    fn transfer(&mut self, name: &[u8], is_move: bool) {
        let to = self.random_name();
        let Some(found) = self.find(name).filter(|_| *name != *to) else {
            return;
        };
        let (from, to_key) = ((DB, self.shard.key(name)), (DB, self.shard.key(&to)));
        let done = if is_move {
            self.shard.move_key(from, found, to_key)
        } else {
            self.shard.copy_key(from, found, to_key)
        };
        let model = self.expected(name).expect("the shard has it");
        self.apply_if_ok(&done, |all| {
            if is_move {
                all.remove(name);
            }
            all.insert(to, model);
        });
    }

    /// Exports and imports a hash slice by slice, as COPY across shards does, with background work
    /// in between. Sometimes aborts midway.
    fn export_and_import(&mut self, name: &[u8]) {
        let to = self.random_name();
        if self.find(name).is_none() || *name == *to {
            return;
        }
        let to_key = self.shard.key(&to);
        let mut next = Some(ExportCursor::START);
        while let Some(cursor) = next {
            let found = self.find(name).expect("nothing happens to it meanwhile");
            let exported = self.shard.export(found, cursor);
            next = ExportedValue::next_slice(exported.as_bytes());
            let exported =
                ExportedValue::from_bytes(exported.as_bytes().to_vec()).expect("what was exported");
            let done = self.shard.import(DB, to_key, &exported, true, self.now);
            if let Err(error) = done {
                assert_eq!(error, self.shard.out_of_space_error());
                self.rejected += 1;
                return;
            }
            if next.is_some() && self.rng.u32(0..10) == 0 {
                self.shard.abort_import(DB, to_key);
                return;
            }
            self.background();
        }
        let model = self.expected(name).expect("the shard has it");
        self.model.insert(to, model);
    }

    fn flush(&mut self) {
        let done = self.shard.flush_all();
        self.apply_if_ok(&done, BTreeMap::clear);
    }

    fn background(&mut self) {
        let budget = WorkBudget { records: self.rng.usize(0..300), is_idle: self.rng.bool() };
        self.shard.run_background(self.now, budget);
    }
}

#[test]
#[ignore = "slow"]
fn a_collection_is_a_map_while_memory_is_plenty() {
    // First few fields, so that most hashes stay packed; then thousands, in tables that split,
    // merge and are freed in slices. On both kinds of log, with constant compaction.
    let seed = seed();
    for in_place in [true, false] {
        for (shape, fields, steps) in [&HASH, &SET, &SORTED_SET]
            .into_iter()
            .flat_map(|shape| [(shape, 60, 30_000), (shape, 8_000, 10_000)])
        {
            let mut test = CollectionModelTest::new(shard(in_place, 1 << 30), shape, seed, fields);
            if fields > 1000 {
                test.grow(3, 150);
            }
            test.run(steps);
            assert_eq!(test.rejected, 0, "there was room for everything");
        }
    }
}

#[test]
#[ignore = "slow"]
fn a_patched_collection_is_a_map() {
    // Hashes of several KiB that are patched, merged and sometimes made large; both with plenty of
    // memory and with so few extents that records move constantly.
    let (seed, mut moved) = (seed(), 0);
    for (shape, capacity_max, fields) in [
        (&HASH, 1 << 30, 190),
        (&HASH, 1 << 30, 230),
        (&HASH, 768 << 10, 190),
        (&SET, 1 << 30, 190),
        (&SET, 768 << 10, 190),
        (&SORTED_SET, 1 << 30, 190),
        (&SORTED_SET, 768 << 10, 190),
    ] {
        let (extent_size, is_memory_only) = (64 << 10, false);
        let config = ShardConfig {
            extent_size,
            capacity_max,
            is_memory_only,
            packed_limits: EncodingLimits {
                hash: WIDE,
                set: WIDE,
                sorted_set: WIDE,
                list: WIDE,
                stream: WIDE,
            },
            ..ShardConfig::default()
        };
        let shard = Shard::new(config).expect("a shard");
        let mut test = CollectionModelTest::new(shard, shape, seed, fields);
        test.long_every = 100;
        for _ in 0..if capacity_max < 1 << 20 { 6 } else { 4 } {
            test.grow(20, 12);
            test.run(5_000);
        }
        let stats = test.shard.stats;
        eprintln!(
            "{} patches, {} folded, {} refused",
            stats.patches, stats.merged_patches, test.rejected
        );
        assert!(stats.patches > 300 && stats.merged_patches > 30, "{stats:?}");
        moved += stats.moved_records;
    }
    assert!(moved > 1_000, "{moved} records were moved");
}

#[test]
#[ignore = "slow"]
fn a_collection_is_a_map_while_memory_is_short() {
    // Writes succeed or are rejected. Nothing is lost or half done, and deletes free space.
    let seed = seed();
    for (in_place, shape) in [true, false]
        .into_iter()
        .flat_map(|kind| [&HASH, &SET, &SORTED_SET].map(|shape| (kind, shape)))
    {
        let mut test = CollectionModelTest::new(
            shard(in_place, if shape.name == "hash" { 2 << 20 } else { 1 << 20 }),
            shape,
            seed,
            8_000,
        );
        test.grow(12, 400);
        test.run(8_000);
        assert!(
            test.rejected > 0,
            "memory was short: {} {in_place} {:?}",
            shape.name,
            test.shard.usage()
        );
    }
}

impl CollectionModelTest {
    /// Sets fields of `keys` keys `times` times, to get tables with many segments.
    fn grow(&mut self, keys: usize, times: usize) {
        for key in 0..keys {
            let name = format!("key:{key}").into_bytes();
            (0..times).for_each(|_| self.set(&name));
        }
    }
}

#[test]
#[ignore = "slow"]
fn elements_take_few_bytes() {
    // Hashes of 100 fields (4 + 16 bytes) and of 1000 (5 + 16), built interleaved. Measures live
    // bytes per element, including its share of key and index.
    for (hashes, fields, bytes_max) in [(2_000, 100, 26.0), (200, 1_000, 55.0)] {
        let mut shard = Shard::new(ShardConfig { extent_size: 1 << 20, ..ShardConfig::default() })
            .expect("a shard");
        let now = UnixMs(1_700_000_000_000);
        for field in 0..fields {
            for hash in 0..hashes {
                let (name, field) = (
                    format!("hash:{hash:0>5}"),
                    format!("{field:0>4}{}", if fields > 100 { "f" } else { "" }),
                );
                let key = shard.key(name.as_bytes());
                let old = shard.find(DB, key, now);
                shard
                    .put_entries(
                        &HASH,
                        DB,
                        key,
                        old,
                        std::iter::once((field.as_bytes(), &[b'v'; 16][..])),
                    )
                    .expect("room");
            }
            shard.commit();
            shard.run_background(now, WorkBudget { records: 1000, is_idle: true });
        }
        let usage = shard.usage();
        let bytes = usage.log_live_bytes as usize + usage.index_bytes + usage.other_bytes;
        let per_element = bytes as f64 / f64::from(hashes * fields);
        let footprint = shard.footprint();
        let in_all = (footprint.live + footprint.surplus) as f64 / f64::from(hashes * fields);
        eprintln!(
            "{fields} fields: {per_element:.1} B an element, {in_all:.1} with what is dead and \
             extents not full"
        );
        assert!(per_element <= bytes_max, "{per_element}");
        let found = shard.find(DB, shard.key(b"hash:00000"), now).expect("a hash");
        let reported = shard.memory_usage(found) as f64 / f64::from(fields);
        assert!(
            (reported / per_element - 1.0).abs() < 0.2,
            "MEMORY USAGE says {reported} an element"
        );
    }
}

#[test]
fn removing_a_large_hash_touches_only_its_head() {
    // A rename, delete or expiry immediately touches only the head record, whatever the number of
    // fields. The elements are marked dead in slices, and then their memory is free.
    for in_place in [true, false] {
        let mut shard = shard(in_place, 1 << 30);
        let now = UnixMs(1_700_000_000_000);
        shard.now = now;
        let fill = |shard: &mut Shard| {
            let key = shard.key(b"key");
            let fields: Vec<_> = (0..50_000u32).map(|n| n.to_string().into_bytes()).collect();
            shard
                .put_entries(
                    &HASH,
                    DB,
                    key,
                    None,
                    fields.iter().map(|field| (field.as_slice(), &b"value"[..])),
                )
                .expect("room");
        };
        let sweep = |shard: &mut Shard, now: UnixMs| {
            let mut slices = 0;
            while !shard.lazy_free.is_empty() {
                shard.run_background(now, WorkBudget { records: 100, is_idle: false });
                slices += 1;
            }
            // While work is left over, the next fill would count as one turn that has to pay.
            let budget = WorkBudget { records: 100, is_idle: false };
            assert!((0..100_000).any(|_| !shard.run_background(now, budget).has_more_work));
            shard.check().expect("the log's accounts");
            slices
        };
        for scenario in ["delete", "expire", "overwrite"] {
            fill(&mut shard);
            let (key, new) = (shard.key(b"key"), shard.key(b"new"));
            let found = shard.find(DB, key, now).expect("it was set");
            let before = shard.usage();
            shard.move_key((DB, key), found, (DB, new)).expect("room");
            let found = shard.find(DB, new, now).expect("it was renamed");
            assert_eq!(shard.entries(&HASH, found).expect("a hash").len(), 50_000);
            match scenario {
                "delete" => shard.remove(DB, new, found),
                "expire" => {
                    shard.set_expiry(DB, new, found, Some(UnixMs(now.0 + 1))).expect("room");
                    assert!(shard.find(DB, new, UnixMs(now.0 + 1)).is_none());
                }
                _ => {
                    shard
                        .put_string(DB, new, Some(found), b"v", None, StringEncoding::Auto)
                        .expect("room");
                    let found = shard.find(DB, new, now).expect("a string");
                    shard.remove(DB, new, found);
                }
            }
            let after = shard.usage();
            assert!(
                before.log_live_bytes.abs_diff(after.log_live_bytes) < 300,
                "{scenario}: elements are not touched"
            );
            assert!(
                before.memory.abs_diff(after.memory) < 100_000,
                "{scenario}: their memory still counts"
            );
            assert!(sweep(&mut shard, now) > 20, "{scenario}: in slices");
            let after = shard.usage();
            // The log frees its extents later; only that nothing in them is live is certain.
            assert!(
                after.log_live_bytes < 1000 && after.other_bytes < before.other_bytes / 2,
                "{scenario}: {after:?}"
            );
        }
    }
}

#[test]
fn a_large_hash_is_copied_in_slices() {
    // Between slices other keys are written, records move and tables are rebuilt. The copy is
    // invisible until complete, and then has every field and the expiry. If the source is deleted
    // or replaced meanwhile, nothing of the copy remains.
    let now = UnixMs(1_700_000_000_000);
    for (in_place, scenario) in [true, false]
        .into_iter()
        .flat_map(|in_place| (0..4).map(move |scenario| (in_place, scenario)))
    {
        let mut shard = shard(in_place, 1 << 30);
        let (from, to) = ((DB, shard.key(b"from")), (DbId(1), shard.key(b"to")));
        let fields: Vec<_> = (0..20_000u32).map(|number| number.to_string().into_bytes()).collect();
        let fill = |shard: &mut Shard, db: DbId, value: &[u8]| {
            let old = shard.find(db, from.1, now);
            shard
                .put_entries(
                    &HASH,
                    db,
                    from.1,
                    old,
                    fields.iter().map(|field| (field.as_slice(), value)),
                )
                .expect("room");
        };
        fill(&mut shard, DB, b"short");
        fill(&mut shard, DB, b"a value that is longer");
        let found = shard.find(DB, from.1, now).expect("it was set");
        shard.set_expiry(DB, from.1, found, Some(UnixMs(now.0 + 1_000))).expect("room");
        assert!(shard.is_copied_in_slices(DB, from.1));
        let (mut cursor, mut slices) = (ExportCursor::START, 0);
        let copied = loop {
            match shard.copy_slice(from, to, slices % 2 == 0, cursor, now).expect("room") {
                CopyProgress::Partial(next) => cursor = next,
                copied => break copied,
            }
            slices += 1;
            assert!(shard.find(to.0, to.1, now).is_none(), "not seen before it is whole");
            let other = shard.key(b"other");
            let old = shard.find(DB, other, now);
            shard
                .put_string(DB, other, old, &vec![b'v'; 5_000], None, StringEncoding::Raw)
                .expect("room");
            shard.run_background(now, WorkBudget { records: 500, is_idle: true });
            match (scenario, slices) {
                (1, 30) => shard.reload(),
                (2, 30) => shard.flush_db(DB).expect("room"),
                (3, 30) => {
                    shard.flush_db(DB).expect("room");
                    fill(&mut shard, DB, b"another");
                }
                _ => {}
            }
        };
        if scenario < 2 {
            assert_eq!(copied, CopyProgress::Complete);
            assert!((20_000 / 300..20_000 / 256).contains(&slices), "{slices} slices");
            let found = shard.find(to.0, to.1, now).expect("it was copied");
            assert_eq!(shard.expiry(found), Some(UnixMs(now.0 + 1_000)));
            let hash = shard.entries(&HASH, found).expect("a hash");
            assert_eq!(hash.len(), fields.len());
            assert!(fields.iter().all(|field| hash.get(field) == Some(b"a value that is longer")));
        } else {
            assert_eq!((copied, slices), (CopyProgress::Nothing, 30));
            assert!(shard.find(to.0, to.1, now).is_none() && shard.pending_imports.is_empty());
        }
        shard.check().expect("the log's accounts");
    }
}

#[test]
fn copy_that_runs_out_of_memory_leaves_nothing() {
    // A hash fills more than half of a shard: a slice of its copy is rejected, and the earlier
    // slices are discarded.
    let (mut shard, now) = (shard(true, 4 << 20), UnixMs(1_700_000_000_000));
    let (from, to) = ((DB, shard.key(b"from")), (DB, shard.key(b"to")));
    for number in 0..28_000u32 {
        let (field, old) = (number.to_string().into_bytes(), shard.find(DB, from.1, now));
        shard
            .put_entries(&HASH, DB, from.1, old, std::iter::once((&field[..], &[b'v'; 64][..])))
            .expect("room");
    }
    let found = shard.find(DB, from.1, now).expect("it was set");
    assert_eq!(shard.copy_key(from, found, to), Err(Error::OutOfMemory));
    assert!(shard.find(DB, to.1, now).is_none() && shard.pending_imports.is_empty());
    let found = shard.find(DB, from.1, now).expect("it stays");
    assert_eq!(shard.entries(&HASH, found).expect("a hash").len(), 28_000);
    shard.check().expect("the log's accounts");
}

//! Model-based tests of the keyspace: random operations, with background work in between, compared
//! with a map.
//!
//! A run puts, overwrites, appends, expires, renames, flushes and swaps, advances time, and runs
//! background slices of random size. The model is a `BTreeMap`. The shard must match it at each
//! step for the keys touched, and at the end for all keys, and [`Shard::check`] verifies the log.
//! `EAGLE_SEED` repeats a run.

#![allow(clippy::print_stderr, reason = "a random test names its seed")]

use std::{collections::BTreeMap, ops::ControlFlow};

use eagle_pmem::RecordSizes;

use crate::{
    ExportCursor, WorkBudget,
    call::{DbId, KeyRef, UnixMs},
    dash::DashCursor,
    error::Error,
    keyspace::FoundKey,
    shard::{Shard, ShardConfig},
    value::StringEncoding,
};

/// The model's value for a key.
#[derive(Clone, Debug)]
struct ModelString {
    bytes: Vec<u8>,
    expiry: Option<UnixMs>,
    encoding: StringEncoding,
}

impl PartialEq for ModelString {
    fn eq(&self, other: &Self) -> bool {
        // A value that is long enough to be split is `raw` to clients, whatever wrote it.
        (&self.bytes, self.expiry) == (&other.bytes, other.expiry)
            && (self.encoding == other.encoding || self.bytes.len() >= 512)
    }
}

type ModelKey = (u16, Vec<u8>);

/// The number of databases used.
const DATABASES: u16 = 3;

struct KeyspaceModelTest {
    shard: Shard,
    model: BTreeMap<ModelKey, ModelString>,
    rng: fastrand::Rng,
    now: UnixMs,
    /// The number of distinct keys.
    keys: u32,
    /// One in this many values is above 64 KiB.
    large_every: u32,
    rejected: usize,
}

/// The seed of a random test: `EAGLE_SEED`, or else a fixed one, so that no run fails by chance.
pub(crate) fn seed() -> u64 {
    let seed = std::env::var("EAGLE_SEED").map_or(1, |seed| seed.parse().expect("a number"));
    eprintln!("EAGLE_SEED={seed}");
    seed
}

impl KeyspaceModelTest {
    fn new(config: ShardConfig, seed: u64, keys: u32, large_every: u32) -> Self {
        let shard = Shard::new(config).expect("a shard");
        let (model, now) = (BTreeMap::new(), UnixMs(1_700_000_000_000));
        Self {
            shard,
            model,
            rng: fastrand::Rng::with_seed(seed),
            now,
            keys,
            large_every,
            rejected: 0,
        }
    }

    fn run(&mut self, steps: usize) {
        for _ in 0..steps {
            self.shard.now = self.now;
            // As before a command, which does not start without space for its tombstones.
            if self.shard.reserve_tombstones(RecordSizes::contiguous(5 * 400)).is_err() {
                self.rejected += 1;
                self.background();
                continue;
            }
            self.step();
        }
        self.compare_all();
        self.shard.check().expect("the log's accounts");
    }

    fn step(&mut self) {
        let (db, bytes) = self.random_name();
        let name = (db.0, bytes.clone());
        let key = self.shard.key(&bytes);
        match self.rng.u32(0..1000) {
            0..400 => self.put(db, key, name),
            400..460 => self.append(db, key, name),
            460..520 => self.set_range(db, key, name),
            520..580 => self.expire(db, key, &name),
            580..700 => self.delete(db, key, &name),
            700..800 => self.compare(db, key, &name),
            800..830 => self.transfer(db, key, &name, true),
            830..860 => self.transfer(db, key, &name, false),
            860..880 => self.export_and_import(db, key, &name),
            880..881 => self.flush(db),
            881..884 => self.swap(),
            884..900 => self.now.0 += self.rng.u64(0..2000),
            900..985 => self.background(),
            _ => drop(self.shard.commit()),
        }
    }

    fn random_name(&mut self) -> (DbId, Vec<u8>) {
        let number = self.rng.u32(0..self.keys);
        // A few keys are long enough for the long form of a record.
        let text = if number.is_multiple_of(97) {
            format!("{number:0>300}")
        } else {
            format!("key:{number}")
        };
        (DbId(self.rng.u16(0..DATABASES)), text.into_bytes())
    }

    fn random_bytes(&mut self) -> Vec<u8> {
        let rng = &mut self.rng;
        let len = match rng.u32(0..100) {
            _ if rng.u32(0..self.large_every) == 0 => rng.usize(65_000..300_000),
            0..20 => return rng.i64(-1000..1000).to_string().into_bytes(),
            20..80 => rng.usize(0..100),
            80..99 => rng.usize(0..2000),
            _ => rng.usize(0..65_536),
        };
        let first = rng.u8(..);
        (0..len).map(|at| first.wrapping_add((at % 251) as u8)).collect()
    }

    fn random_expiry(&mut self) -> Option<UnixMs> {
        (self.rng.u32(0..3) == 0).then(|| UnixMs(self.now.0 + self.rng.u64(1..20_000)))
    }

    /// The model's value unless it has expired.
    fn expected(&mut self, name: &ModelKey) -> Option<ModelString> {
        let value = self.model.get(name)?;
        if value.expiry.is_some_and(|at| at <= self.now) {
            self.model.remove(name);
            return None;
        }
        Some(value.clone())
    }

    fn compare(&mut self, db: DbId, key: KeyRef<'_>, name: &ModelKey) {
        let found = self.shard.find_for_read(db, key, self.now);
        let expected = self.expected(name);
        let actual = found.map(|found| read_value(&self.shard, found));
        assert!(
            actual == expected,
            "{name:?}: shown {:?}, expected {:?}",
            brief(&actual),
            brief(&expected)
        );
    }

    fn compare_all(&mut self) {
        let mut scanned = Vec::new();
        for db in (0..DATABASES).map(DbId) {
            let mut cursor = DashCursor::START;
            loop {
                cursor = self.shard.scan(db, cursor, self.now, |key, _| {
                    scanned.push((db.0, key.to_vec()));
                });
                if cursor == DashCursor::START {
                    break;
                }
            }
        }
        scanned.sort();
        scanned.dedup();
        let now = self.now;
        self.model.retain(|_, value| value.expiry.is_none_or(|at| at > now));
        assert!(scanned.iter().eq(self.model.keys()), "a scan shows the keys that there are");
        for name in scanned {
            let key = self.shard.key(&name.1);
            self.compare(DbId(name.0), key, &name);
        }
        let mut listed = 0;
        for db in (0..DATABASES).map(DbId) {
            self.shard.for_each_key((db, b""), now, |_| {
                listed += 1;
                ControlFlow::Continue(())
            });
            let is_empty = !self.model.keys().any(|name| name.0 == db.0);
            assert_eq!(self.shard.random_key(db, now).is_none(), is_empty);
        }
        assert_eq!(listed, self.model.len());
    }

    /// Applies `change` to the model if the shard's operation succeeded.
    fn apply_if_ok<T>(
        &mut self,
        done: &Result<T, Error>,
        change: impl FnOnce(&mut BTreeMap<ModelKey, ModelString>),
    ) {
        match done {
            Ok(_) => change(&mut self.model),
            Err(error) => {
                assert_eq!(*error, self.shard.out_of_space_error());
                self.rejected += 1;
            }
        }
    }

    fn put(&mut self, db: DbId, key: KeyRef<'_>, name: ModelKey) {
        let old = self.shard.find(db, key, self.now);
        let bytes = match old {
            // Often of the same length, so that it can be overwritten in place.
            Some(found) if self.rng.bool() => {
                vec![self.rng.u8(..); self.shard.string_len(found).expect("a string")]
            }
            _ => self.random_bytes(),
        };
        let encoding =
            [StringEncoding::Auto, StringEncoding::Text, StringEncoding::Raw][self.rng.usize(0..3)];
        let encoding = if bytes.len() > 65_536 { StringEncoding::Raw } else { encoding };
        let value = ModelString { bytes, expiry: self.random_expiry(), encoding };
        let done = self.shard.put_string(db, key, old, &value.bytes, value.expiry, encoding);
        self.expected(&name);
        self.apply_if_ok(&done, |model| drop(model.insert(name, value)));
    }

    fn append(&mut self, db: DbId, key: KeyRef<'_>, name: ModelKey) {
        let tail = self.random_bytes();
        let old = self.shard.find(db, key, self.now);
        let done = self.shard.append_string(db, key, old, &tail);
        let before = self.expected(&name);
        let is_new = before.is_none();
        let mut value = before.unwrap_or(ModelString {
            bytes: Vec::new(),
            expiry: None,
            encoding: StringEncoding::Auto,
        });
        value.bytes.extend_from_slice(&tail);
        if (!is_new && !tail.is_empty()) || value.bytes.len() > 65_536 {
            value.encoding = StringEncoding::Raw;
        }
        if let Ok(len) = done {
            assert_eq!(len, value.bytes.len());
        }
        self.apply_if_ok(&done, |model| drop(model.insert(name, value)));
    }

    fn set_range(&mut self, db: DbId, key: KeyRef<'_>, name: ModelKey) {
        let bytes = self.random_bytes();
        let far = if self.rng.u32(0..self.large_every) == 0 { 400_000 } else { 200 };
        let at = self.rng.usize(0..far);
        let old = self.shard.find(db, key, self.now);
        let done = self.shard.set_range(db, key, old, at, &bytes);
        let before = self.expected(&name);
        if bytes.is_empty() {
            assert_eq!(done, Ok(before.map_or(0, |value| value.bytes.len())));
            return;
        }
        let mut value = before.unwrap_or(ModelString {
            bytes: Vec::new(),
            expiry: None,
            encoding: StringEncoding::Raw,
        });
        let len = value.bytes.len().max(at + bytes.len());
        value.bytes.resize(len, 0);
        value.bytes[at..at + bytes.len()].copy_from_slice(&bytes);
        value.encoding = StringEncoding::Raw;
        self.apply_if_ok(&done, |model| drop(model.insert(name, value)));
    }

    fn expire(&mut self, db: DbId, key: KeyRef<'_>, name: &ModelKey) {
        let Some(found) = self.shard.find(db, key, self.now) else {
            assert_eq!(self.expected(name), None);
            return;
        };
        let expiry = self.random_expiry();
        let done = self.shard.set_expiry(db, key, found, expiry);
        self.apply_if_ok(&done, |model| {
            model.get_mut(name).expect("the shard had it").expiry = expiry;
        });
    }

    fn delete(&mut self, db: DbId, key: KeyRef<'_>, name: &ModelKey) {
        let found = self.shard.find(db, key, self.now);
        assert_eq!(found.is_some(), self.expected(name).is_some());
        if let Some(found) = found {
            self.shard.remove(db, key, found);
        }
        self.model.remove(name);
    }

    /// Moves or copies a value to another name.
    fn transfer(&mut self, db: DbId, key: KeyRef<'_>, name: &ModelKey, is_move: bool) {
        let (to_db, to_bytes) = self.random_name();
        let to_name = (to_db.0, to_bytes.clone());
        let Some(found) = self.shard.find(db, key, self.now) else {
            return;
        };
        if *name == to_name {
            return;
        }
        let to = (to_db, self.shard.key(&to_bytes));
        let value = self.expected(name).expect("the shard has it");
        let done = if is_move {
            self.shard.move_key((db, key), found, to)
        } else {
            self.shard.copy_key((db, key), found, to)
        };
        self.apply_if_ok(&done, |model| {
            if is_move {
                model.remove(name);
            }
            model.insert(to_name, value);
        });
    }

    /// Exports a value and imports it under another name, as RENAME across shards does.
    fn export_and_import(&mut self, db: DbId, key: KeyRef<'_>, name: &ModelKey) {
        let (to_db, to_bytes) = self.random_name();
        let to_name = (to_db.0, to_bytes.clone());
        let Some(found) = self.shard.find(db, key, self.now) else {
            return;
        };
        let exported = self.shard.export(found, ExportCursor::START);
        let exported = crate::ExportedValue::from_bytes(exported.as_bytes().to_vec())
            .expect("what was exported");
        let (value, replace) = (self.expected(name).expect("the shard has it"), self.rng.bool());
        let to = self.shard.key(&to_bytes);
        let done = self.shard.import(to_db, to, &exported, replace, self.now);
        let exists = self.expected(&to_name).is_some();
        if let Ok(imported) = done {
            assert_eq!(imported, replace || !exists);
        }
        self.apply_if_ok(&done, |model| {
            if replace || !exists {
                model.insert(to_name, value);
            }
        });
    }

    fn flush(&mut self, db: DbId) {
        if self.rng.u32(0..4) == 0 {
            let done = self.shard.flush_all();
            self.apply_if_ok(&done, BTreeMap::clear);
        } else {
            let done = self.shard.flush_db(db);
            self.apply_if_ok(&done, |model| model.retain(|name, _| name.0 != db.0));
        }
    }

    fn swap(&mut self) {
        let (first, second) = (self.rng.u16(0..DATABASES), self.rng.u16(0..DATABASES));
        let done = self.shard.swap_dbs(DbId(first), DbId(second));
        let other = |db| match db {
            _ if db == first => second,
            _ if db == second => first,
            _ => db,
        };
        self.apply_if_ok(&done, |model| {
            *model = std::mem::take(model)
                .into_iter()
                .map(|((db, key), value)| ((other(db), key), value))
                .collect();
        });
    }

    fn background(&mut self) {
        let budget = WorkBudget { records: self.rng.usize(0..300), is_idle: self.rng.bool() };
        self.shard.run_background(self.now, budget);
    }
}

fn read_value(shard: &Shard, found: FoundKey) -> ModelString {
    let bytes = shard.string(found).expect("a string").to_vec();
    ModelString { bytes, expiry: shard.expiry(found), encoding: shard.string_encoding(found) }
}

fn brief(value: &Option<ModelString>) -> Option<(usize, Option<UnixMs>, StringEncoding)> {
    value.as_ref().map(|value| (value.bytes.len(), value.expiry, value.encoding))
}

#[test]
#[ignore = "slow"]
fn overwriting_for_ever_takes_bounded_memory() {
    // A 10 MB keyspace is overwritten a hundred times with values of other lengths, on both kinds
    // of log, with background slices too small to keep up on their own. Memory stays within the
    // lazy bound on dead space plus a few extents.
    let seed = seed();
    const KEYS: usize = 20_000;
    const LEN_MAX: usize = 1000;
    for is_memory_only in [true, false] {
        let config = ShardConfig {
            is_memory_only,
            extent_size: 256 << 10,
            capacity_max: 1 << 30,
            ..ShardConfig::default()
        };
        let mut shard = Shard::new(config).expect("a shard");
        let mut rng = fastrand::Rng::with_seed(seed);
        let (mut now, mut worst) = (UnixMs(1_700_000_000_000), 0.0f64);
        for round in 0..100 {
            for step in 0..KEYS {
                let name = format!("key:{}", if round == 0 { step } else { rng.usize(..KEYS) });
                let key = shard.key(name.as_bytes());
                let old = shard.find(DbId(0), key, now);
                let value = vec![b'v'; rng.usize(..LEN_MAX)];
                shard
                    .put_string(DbId(0), key, old, &value, None, StringEncoding::Auto)
                    .expect("room");
                if step % 64 == 0 {
                    shard.commit();
                    shard.run_background(now, WorkBudget { records: 1, is_idle: false });
                }
            }
            now.0 += 100;
            let usage = shard.usage();
            if round > 0 {
                worst = worst.max(usage.log_bytes as f64 / usage.log_live_bytes as f64);
            }
        }
        let usage = shard.usage();
        eprintln!(
            "in place {is_memory_only}: {} MB alive, in use at most {worst:.2} times as much, {} MB \
             moved for 1000 MB written",
            usage.log_live_bytes >> 20,
            shard.stats.moved_bytes >> 20
        );
        let bound = if is_memory_only { 1.75 } else { 2.25 };
        assert!(worst < bound, "{worst}");
        shard.check().expect("the log's accounts");
    }
}

#[test]
#[ignore = "slow"]
fn deleting_for_ever_takes_bounded_memory() {
    // A persistent log keeps a tombstone for each deleted key, and drops it when the deleted record
    // is gone. Setting and deleting fifty times the memory in use, among keys that stay, does not
    // increase it.
    let mut shard = Shard::new(small_config(false, 1 << 30)).expect("a shard");
    let (now, mut worst) = (UnixMs(1_700_000_000_000), 0);
    for number in 0..1_000_000u32 {
        let name = number.to_string();
        let key = shard.key(name.as_bytes());
        shard
            .put_string(DbId(0), key, None, &[b'v'; 20], None, StringEncoding::Auto)
            .expect("room");
        let old = number.saturating_sub(2000);
        if !old.is_multiple_of(500) {
            let name = old.to_string();
            let key = shard.key(name.as_bytes());
            if let Some(found) = shard.find(DbId(0), key, now) {
                shard.reserve_tombstones(RecordSizes::contiguous(100)).expect("room");
                shard.remove(DbId(0), key, found);
            }
        }
        if number.is_multiple_of(64) {
            shard.commit();
            shard.run_background(now, WorkBudget { records: 64, is_idle: false });
            worst = worst.max(shard.usage().log_bytes);
        }
    }
    let usage = shard.usage();
    eprintln!(
        "{} keys, {} KiB alive, {} KiB in use at most",
        usage.keys,
        usage.log_live_bytes >> 10,
        worst >> 10
    );
    assert!(usage.keys < 5000 && worst < 6 << 20, "a million tombstones would take 24 MB");
    shard.check().expect("the log's accounts");
}

fn small_config(is_memory_only: bool, capacity_max: u64) -> ShardConfig {
    ShardConfig {
        extent_size: 256 << 10,
        capacity_max,
        is_memory_only,
        databases: DATABASES,
        ..ShardConfig::default()
    }
}

#[test]
#[ignore = "slow"]
fn keyspace_is_a_map_while_memory_is_plenty() {
    // First a few frequently changed keys, then enough keys to split the index, on both kinds of
    // log.
    let seed = seed();
    for in_place in [true, false] {
        for (keys, large_every) in [(60, 30), (20_000, 1000)] {
            let mut test =
                KeyspaceModelTest::new(small_config(in_place, 1 << 30), seed, keys, large_every);
            for _ in 0..3 {
                test.run(12_000);
            }
            assert_eq!(test.rejected, 0, "there was room for everything");
        }
    }
}

#[test]
fn keyspace_is_a_map_while_memory_is_short() {
    // With space for a fraction of the data, writes succeed or are rejected. Nothing is lost, and
    // deletes free space.
    let seed = seed();
    for in_place in [true, false] {
        let mut test = KeyspaceModelTest::new(small_config(in_place, 5 << 20), seed, 3000, 20);
        for _ in 0..3 {
            test.run(12_000);
        }
        assert!(test.rejected > 0, "memory was short");
    }
}

/// Runs a command in database 0, and asserts that it succeeds.
pub(crate) fn execute(shard: &mut Shard, line: &str, now: UnixMs) {
    use eagle_resp::{OwnedArgs, Protocol, Reply};

    let args: OwnedArgs = line.split(' ').map(str::as_bytes).collect();
    let name = line.split(' ').next();
    let spec = crate::command::all_commands().find(|spec| name == Some(spec.name)).unwrap();
    let mut out = Vec::new();
    let (args, reply) = (args.as_args(), Reply::new(&mut out, Protocol::Resp2));
    let (db, first_key_hash) = (DbId(0), None);
    shard.execute(&mut crate::call::Call {
        spec,
        args,
        db,
        now,
        first_key_hash,
        sources: &[],
        reply,
    });
    assert!(out[0] != b'-', "{line}: {}", out.escape_ascii());
}

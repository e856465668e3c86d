//! Model test of the log against plain maps: after any operations, every live record reads back as
//! written and all accounting is correct.
//!
//! Random changes run against a small log that is always low on space, so that compaction runs
//! constantly. For a replayed log, the committed ranges are also copied to a plain vector that acts
//! as the file. At the end that is recovered on its own, and must have the same live keys.

#![allow(clippy::print_stderr, reason = "a random test prints the seed that repeats it")]

use eagle_pmem::layout::{ExtentHeader, SUPERBLOCKS_BYTES, extent_header, record_bytes_max};
use eagle_pmem::{
    CollectionId, CompactionPolicy, EXPIRY_MS_MAX, ExtentSeed, ExtentState, ExtentWalk, Log,
    LogConfig, PoolOffset, Record, RecordEdit, RecordKind, RecordParts,
};
use fastrand::Rng;
use std::collections::HashMap;

const POOL_ID: u64 = 0xEA61E;
const EXTENT: usize = 64 << 10;
const EXTENTS_MAX: usize = 48;

/// The model's expectation of a record.
#[derive(Clone, PartialEq, Debug)]
struct ExpectedRecord {
    offset: PoolOffset,
    tag: u8,
    db: u16,
    expiry: Option<u64>,
    id: Option<CollectionId>,
    value: Vec<u8>,
}

impl ExpectedRecord {
    fn parts<'a>(&self, key: &'a [u8], value: &'a [&'a [u8]]) -> RecordParts<'a> {
        RecordParts {
            tag: self.tag,
            db: self.db,
            expiry: self.expiry,
            id: self.id,
            ..RecordParts::new(RecordKind::String, key, value)
        }
    }
}

/// A log, the map that it must agree with and, if it is replayed, the file that its commits would
/// write.
struct LogFixture {
    log: Log,
    model: HashMap<Vec<u8>, ExpectedRecord>,
    /// The keys by record offset, for picking a random one and recognizing live records.
    keys: HashMap<PoolOffset, Vec<u8>>,
    file: Vec<u8>,
    walk: Option<ExtentWalk>,
    rng: Rng,
}

impl LogFixture {
    fn new(is_recoverable: bool, rng: Rng) -> Self {
        let capacity_bytes = (EXTENTS_MAX * EXTENT) as u64;
        let config = LogConfig {
            extent_bytes: EXTENT,
            is_recoverable,
            ..LogConfig::new(POOL_ID, capacity_bytes)
        };
        Self {
            log: Log::anonymous(config).expect("a log"),
            model: HashMap::new(),
            keys: HashMap::new(),
            file: Vec::new(),
            walk: None,
            rng,
        }
    }

    /// Picks from few keys, so that most writes overwrite. Some keys are long.
    fn random_key(&mut self) -> Vec<u8> {
        let number = self.rng.u32(..400);
        let len = if number.is_multiple_of(10) { 300 } else { 14 };
        format!("{number:0len$}").into_bytes()
    }

    fn random_record(&mut self) -> ExpectedRecord {
        let len = match self.rng.u32(..1000) {
            0..5 => self.rng.usize(..EXTENT * 3),
            5..30 => self.rng.usize(..EXTENT / 2),
            _ => self.rng.usize(..200),
        };
        ExpectedRecord {
            offset: PoolOffset::from_raw(0),
            tag: self.rng.u8(..),
            db: if self.rng.bool() { self.rng.u16(..) } else { 0 },
            expiry: self.rng.bool().then(|| self.rng.u64(..=EXPIRY_MS_MAX)),
            id: self.rng.bool().then(|| CollectionId::from_raw(self.rng.u64(..1 << 41))),
            value: std::iter::repeat_with(|| self.rng.u8(..)).take(len).collect(),
        }
    }

    /// Reserves space as a shard would, compacting until it succeeds.
    fn reserve(&mut self, bytes: usize) {
        while self.log.reserve(bytes).is_err() {
            assert!(
                self.compact(usize::MAX),
                "there is always something to compact: {:?}",
                self.log.usage()
            );
        }
    }

    /// Walks at most `steps` records of an extent, and moves those that the model knows. An
    /// unfinished walk is continued by the next call.
    fn compact(&mut self, steps: usize) -> bool {
        let policy =
            if self.rng.bool() { CompactionPolicy::CostBenefit } else { CompactionPolicy::Greedy };
        let walk = self
            .walk
            .take()
            .or_else(|| Some(self.log.start_walk(self.log.pick_victim(policy, 1)?)));
        let Some(mut walk) = walk else {
            return false;
        };
        for _ in 0..steps {
            let Some(found) = self.log.walk_next(&mut walk) else {
                return true;
            };
            let (offset, version, kind) = (found.offset, found.version, found.record.kind());
            if let Some(key) = self.keys.remove(&offset) {
                let moved = self.log.relocate(offset, version).expect("space for compaction");
                self.model.get_mut(&key).expect("a known key").offset = moved;
                self.keys.insert(moved, key);
            } else if kind == RecordKind::Tombstone {
                self.log.relocate(offset, version).expect("space for compaction");
            }
        }
        self.walk = Some(walk);
        true
    }

    /// Points the model at a key's new record, and kills the old one.
    fn update_model(&mut self, key: &[u8], expected: ExpectedRecord) {
        self.keys.insert(expected.offset, key.to_vec());
        if let Some(old) = self.model.insert(key.to_vec(), expected) {
            self.keys.remove(&old.offset);
            self.log.mark_dead(old.offset);
        }
    }

    fn set(&mut self) {
        let (key, mut expected) = (self.random_key(), self.random_record());
        let cut = self.rng.usize(..=expected.value.len());
        let value = expected.value.clone();
        let pieces = [&value[..cut], &value[cut..]];
        let parts = expected.parts(&key, &pieces);
        if let Some(old) = self.model.get(&key)
            && self.log.overwrite(old.offset, &parts)
        {
            expected.offset = old.offset;
            self.model.insert(key, expected);
            return;
        }
        self.reserve(parts.bytes());
        expected.offset = if self.rng.bool() {
            self.log.append(&parts)
        } else {
            let parts = RecordParts { value: &[], ..parts };
            self.log.append_with(&parts, value.len(), |buffer| buffer.copy_from_slice(&value))
        };
        self.update_model(&key, expected);
    }

    fn delete(&mut self) {
        let key = self.random_key();
        let Some(old) = self.model.get(&key) else {
            return;
        };
        let bytes = self.log.delete_bytes(old.offset);
        while self.log.reserve_for_removal(bytes).is_err() {
            assert!(self.compact(usize::MAX), "{:?}", self.log.usage());
        }
        let old = self.model.remove(&key).expect("it is there");
        self.keys.remove(&old.offset);
        self.log.delete(old.offset);
    }

    /// Extends a key's value, in place if possible and otherwise by appending a new record.
    fn extend(&mut self) {
        let key = self.random_key();
        let Some(mut expected) = self.model.get(&key).cloned() else {
            return;
        };
        let more = expected.value.len().min(50);
        expected.value.extend_from_within(..more);
        if self.log.overwrite_value(expected.offset, &[&expected.value]) {
            self.model.insert(key, expected);
            return;
        }
        self.reserve(record_bytes_max(key.len(), expected.value.len()));
        let source = self.model[&key].offset;
        let parts = expected.parts(&key, &[]);
        expected.offset =
            self.log.append_from(source, &parts, expected.value.len(), |old, buffer| {
                let (start, end) = buffer.split_at_mut(old.value().len());
                start.copy_from_slice(old.value());
                end.copy_from_slice(&old.value()[..more]);
            });
        self.update_model(&key, expected);
    }

    /// Copies a key's record to another key, or changes its expiry.
    fn copy(&mut self) {
        let (from, to) = (self.random_key(), self.random_key());
        let Some(mut expected) = self.model.get(&from).cloned() else {
            return;
        };
        expected.expiry = self.rng.bool().then(|| self.rng.u64(..=EXPIRY_MS_MAX));
        expected.db = self.rng.u16(..3);
        self.reserve(record_bytes_max(to.len(), expected.value.len()));
        let edit = RecordEdit {
            key: Some(&to),
            db: Some(expected.db),
            expiry: Some(expected.expiry),
            ..RecordEdit::default()
        };
        expected.offset = self.log.append_copy(self.model[&from].offset, &edit);
        self.update_model(&to, expected);
    }

    fn change_in_place(&mut self) {
        let key = self.random_key();
        let Some(expected) = self.model.get_mut(&key) else {
            return;
        };
        let at = self.rng.u64(..=EXPIRY_MS_MAX);
        if self.log.set_expiry(expected.offset, at) {
            expected.expiry = Some(at);
        }
        if self.log.change_value(expected.offset, |value| value.fill(3)) {
            expected.value.fill(3);
        }
    }

    /// Sets several keys in one group.
    fn set_group(&mut self) {
        let count = self.rng.usize(1..40);
        let mut group: Vec<(Vec<u8>, ExpectedRecord)> = Vec::new();
        for _ in 0..count {
            let (key, expected) = (self.random_key(), self.random_record());
            group.retain(|(other, _)| *other != key);
            group.push((key, expected));
        }
        let bytes = group
            .iter()
            .map(|(key, expected)| record_bytes_max(key.len(), expected.value.len()))
            .sum();
        self.reserve(bytes);
        self.log.begin_group(bytes);
        for (key, mut expected) in group {
            let value = expected.value.clone();
            expected.offset = self.log.append(&expected.parts(&key, &[&value]));
            self.update_model(&key, expected);
        }
        self.log.end_group();
    }

    fn commit(&mut self) {
        let ranges = self.log.commit().ranges.to_vec();
        if !self.log.is_recoverable() {
            return;
        }
        for range in ranges {
            let (start, end) = (range.start as usize, range.end as usize);
            if self.file.len() < end {
                self.file.resize(end, 0);
            }
            self.file[start..end].copy_from_slice(self.log.bytes(range));
        }
    }

    fn step(&mut self) {
        match self.rng.u32(..100) {
            0..50 => self.set(),
            50..65 => self.delete(),
            65..75 => self.extend(),
            75..80 => self.copy(),
            80..88 => self.change_in_place(),
            88..90 => self.set_group(),
            90..98 => drop(self.compact(20)),
            _ => self.commit(),
        }
    }

    /// Compares the log with the model.
    fn check(&self) {
        for (key, expected) in &self.model {
            let record = self.log.read(expected.offset);
            assert!(record.key() == key && record.value() == expected.value, "key {key:?}");
            assert_eq!((record.tag(), record.db()), (expected.tag, expected.db));
            assert_eq!((record.expiry(), record.id()), (expected.expiry, expected.id));
        }
        // It is unknown which tombstones of a partly walked extent were moved. Otherwise all
        // tombstones are live.
        if self.walk.is_none() || !self.log.is_recoverable() {
            let tombstone = |offset| self.log.read(offset).kind() == RecordKind::Tombstone;
            let live = |offset| self.keys.contains_key(&offset) || tombstone(offset);
            self.log.check(live).expect("a consistent log");
        }
        let usage = self.log.usage();
        assert!(usage.extents <= EXTENTS_MAX);
        assert_eq!(usage.bytes_live + usage.bytes_dead, usage.bytes_used);
        let open =
            self.log.extents().filter(|(_, extent)| extent.state() == ExtentState::Open).count();
        assert!(open <= 2, "{open} extents are open");
    }
}

/// Reads a file as recovery would, knowing only the pool's ID and extent size. Returns the live
/// records by key.
fn recover(file: &[u8]) -> HashMap<Vec<u8>, ExpectedRecord> {
    let start_of = |index: usize| SUPERBLOCKS_BYTES + index * EXTENT;
    let count = file.len().saturating_sub(SUPERBLOCKS_BYTES).div_ceil(EXTENT);
    let mut headers: Vec<(usize, ExtentHeader)> = (0..count)
        .filter_map(|index| {
            let bytes = file.get(start_of(index)..start_of(index) + extent_header::BYTES)?;
            Some((index, ExtentHeader::parse(bytes.try_into().expect("a header's bytes")).ok()?))
        })
        .collect();
    // An extent in the body of a run may still have the header of an earlier use. The higher
    // sequence wins.
    headers.sort_by_key(|(_, header)| std::cmp::Reverse(header.sequence));
    let mut taken = vec![false; count];
    let mut newest: HashMap<Vec<u8>, (u64, Option<ExpectedRecord>)> = HashMap::new();
    for (index, header) in headers {
        let run = index..(index + header.run_len as usize).min(count);
        if taken[run.clone()].iter().any(|taken| *taken) {
            continue;
        }
        taken[run.clone()].fill(true);
        let end = start_of(run.end).min(file.len());
        replay(&file[..end], start_of(index), &header, &mut newest);
    }
    newest.into_iter().filter_map(|(key, (_, expected))| Some((key, expected?))).collect()
}

fn replay(
    file: &[u8],
    start: usize,
    header: &ExtentHeader,
    newest: &mut HashMap<Vec<u8>, (u64, Option<ExpectedRecord>)>,
) {
    let seed = ExtentSeed::new(POOL_ID, header.sequence);
    let mut at = start + extent_header::BYTES;
    let mut ordinal = 0;
    while at < file.len() {
        let offset = PoolOffset::from_raw(at as u64 / 8);
        let Ok(record) = Record::parse(&file[at..], seed, offset) else {
            break;
        };
        let version = record.version().unwrap_or(header.version_base + ordinal);
        let expected = (record.kind() != RecordKind::Tombstone).then(|| to_expected(&record));
        let entry = newest.entry(record.key().to_vec()).or_default();
        if version > entry.0 {
            *entry = (version, expected);
        } else if version == entry.0 {
            // A moved record, and its original in an extent that was freed but not reused.
            assert_eq!(entry.1, expected, "one version of a key is one thing");
        }
        ordinal += 1;
        at += record.stored_bytes();
    }
}

fn to_expected(record: &Record<'_>) -> ExpectedRecord {
    ExpectedRecord {
        offset: PoolOffset::from_raw(0),
        tag: record.tag(),
        db: record.db(),
        expiry: record.expiry(),
        id: record.id(),
        value: record.value().to_vec(),
    }
}

fn seed() -> u64 {
    let given = std::env::var("EAGLE_SEED").ok().and_then(|seed| seed.parse().ok());
    let seed = given.unwrap_or(1);
    eprintln!("EAGLE_SEED={seed}");
    seed
}

const fn steps() -> usize {
    30_000
}

#[test]
fn the_log_agrees_with_a_map() {
    // 30,000 random changes in a non-replayed log, with in-place overwrites, compaction and runs.
    // It is compared with a map every 500 steps.
    let mut fixture = LogFixture::new(false, Rng::with_seed(seed()));
    for step in 0..steps() {
        fixture.step();
        if step % 500 == 0 {
            fixture.check();
        }
    }
    fixture.check();
}

#[test]
fn committed_ranges_are_enough_to_recover_the_log() {
    // The same with tombstones, groups and versions. The committed ranges alone hold every live
    // key.
    let mut fixture = LogFixture::new(true, Rng::with_seed(seed()));
    for step in 0..steps() / 3 {
        fixture.step();
        if step % 500 == 0 {
            fixture.check();
        }
    }
    while fixture.walk.is_some() {
        fixture.compact(20);
    }
    fixture.commit();
    fixture.check();
    let recovered = recover(&fixture.file);
    let (recovered_keys, keys) = (recovered.len(), fixture.model.len());
    for (key, expected) in fixture.model {
        let found = recovered.get(&key).expect("a live key is recovered");
        let expected = ExpectedRecord { offset: found.offset, ..expected };
        assert!(*found == expected, "key {key:?} differs: {found:?}, {expected:?}");
    }
    assert_eq!(recovered_keys, keys, "a dead key came back");
}

#[test]
fn overwriting_for_ever_stays_within_bounds() {
    // 10,000 keys are overwritten 50 times with values that never fit in place. A log of 1.7 times
    // the live size is enough.
    let keys: u32 = 10_000;
    let live = u64::from(keys) * 96;
    let capacity_bytes = (live * 17 / 10).max(8 * EXTENT as u64);
    let config = LogConfig { extent_bytes: EXTENT, ..LogConfig::new(POOL_ID, capacity_bytes) };
    let mut log = Log::anonymous(config).expect("a log");
    let mut rng = Rng::with_seed(seed());
    let mut offsets: Vec<Option<PoolOffset>> = vec![None; keys as usize];
    let mut copied = 0;
    let writes = keys * 50;
    for write in 0..writes {
        let number = if write < keys { write } else { rng.u32(..keys) };
        let len = 64 + 8 * (write as usize / keys as usize % 2);
        let value = vec![number as u8; len];
        while log.reserve(record_bytes_max(14, len)).is_err() {
            copied += compact_once(&mut log, &mut offsets);
        }
        let key = format!("{number:014}");
        let offset = log.append(&RecordParts::new(RecordKind::String, key.as_bytes(), &[&value]));
        if let Some(old) = offsets[number as usize].replace(offset) {
            log.mark_dead(old);
        }
    }
    assert!(log.usage().bytes <= capacity_bytes);
    log.check(|offset| offsets.contains(&Some(offset))).expect("a consistent log");
    eprintln!("{copied} records copied for {writes} written, {:?}", log.usage());
}

fn compact_once(log: &mut Log, offsets: &mut [Option<PoolOffset>]) -> u64 {
    let victim = log.pick_victim(CompactionPolicy::CostBenefit, 5).expect("dead space to win");
    let mut walk = log.start_walk(victim);
    let mut copied = 0;
    while let Some(found) = log.walk_next(&mut walk) {
        let key = std::str::from_utf8(found.record.key()).expect("digits");
        let number: usize = key.parse().expect("a number");
        let (offset, version) = (found.offset, found.version);
        if offsets[number] == Some(offset) {
            offsets[number] = Some(log.relocate(offset, version).expect("space for compaction"));
            copied += 1;
        }
    }
    copied
}

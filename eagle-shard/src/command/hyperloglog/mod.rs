//! HyperLogLog: a string of at most 12 KB that estimates the number of distinct elements added.
//!
//! The format is that of Redis (`sketch`), so `GET` and `SET` can carry a value between the two
//! servers. `PFCOUNT` caches the estimate in the value, as Redis does. It is still a read command:
//! it skips the caching when writes are not allowed.
//!
//! To *raise* a register is to set it to at least a value. Sources may be on other shards
//! (`internal::sources`).

use std::borrow::Cow;

use smallvec::SmallVec;

use super::{first_key_at, internal::sources};
use crate::{
    call::Call,
    error::Error,
    keyspace::change::KeyEvent,
    shard::Shard,
    spec::{
        AclCategories, CommandFlags, CommandGroup, CommandRoute, CommandRunner, CommandSpec,
        KeyFlags, KeySpec, MultiKeyPlan, TimeClass, WorkBound,
    },
    value::{StringEncoding, StringRef, patch::edits::StringDiff},
};

pub(super) mod debug;
mod dense;
mod estimate;
mod sketch;
mod sparse;

use estimate::{HllRegisters, RegisterUpdate};
use sketch::HllSketch;

/// Spec defaults for HyperLogLog commands.
const HYPERLOGLOG_DEFAULTS: CommandSpec = CommandSpec {
    categories: AclCategories::HYPERLOGLOG,
    route: CommandRoute::Keys(MultiKeyPlan::Single),
    group: CommandGroup::HyperLogLog,
    ..CommandSpec::BLANK
};

pub(super) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "pfadd",
        work: WorkBound::Arguments,
        syntax: "key [element...]",
        arity: -2,
        flags: CommandFlags::WRITE_DENYOOM_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RW_INSERT)],
        since: "2.8.9",
        complexity: "O(1) per element",
        time_class: TimeClass::NearlyConstant,
        summary: "Records elements in a HyperLogLog, and reports whether it changed.",
        run: CommandRunner::Shard(pfadd),
        ..HYPERLOGLOG_DEFAULTS
    },
    CommandSpec {
        name: "pfcount",
        work: WorkBound::Arguments,
        syntax: "key...",
        arity: -2,
        flags: CommandFlags::READONLY,
        keys: &[KeySpec::rest(1, 1, KeyFlags::RW.union(KeyFlags::ACCESS))
            .with_notes("The estimate is cached in the value, which counts as a write")],
        route: CommandRoute::Keys(MultiKeyPlan::Fetch),
        since: "2.8.9",
        complexity: "O(1) per key. Only the estimate for a single key is cached.",
        time_class: TimeClass::NearlyConstant,
        summary: "Estimates how many distinct elements the given HyperLogLogs have recorded.",
        run: CommandRunner::Shard(pfcount),
        ..HYPERLOGLOG_DEFAULTS
    },
    CommandSpec {
        name: "pfmerge",
        work: WorkBound::Arguments,
        syntax: "destkey [sourcekey...]",
        arity: -2,
        flags: CommandFlags::WRITE_DENYOOM,
        keys: &[
            KeySpec::one(1, KeyFlags::RW.union(KeyFlags::ACCESS).union(KeyFlags::INSERT)),
            KeySpec::rest(2, 1, KeyFlags::RO_ACCESS),
        ],
        route: CommandRoute::Keys(MultiKeyPlan::Fetch),
        since: "2.8.9",
        complexity: "O(N) for N keys of 16,384 registers each",
        summary: "Updates a HyperLogLog to the union of itself and the sources.",
        run: CommandRunner::Shard(pfmerge),
        ..HYPERLOGLOG_DEFAULTS
    },
];

const NOT_HLL: Error = Error::Message("WRONGTYPE Key is not a valid HyperLogLog string value.");
const CORRUPTED: Error = Error::Message("INVALIDOBJ Corrupted HLL object detected");

/// The bytes of a string that has a valid HyperLogLog header.
///
/// # Errors
/// The string is not a HyperLogLog.
fn sketch_bytes(string: StringRef<'_>) -> Result<Cow<'_, [u8]>, Error> {
    sketch::header(&string).and_then(|_| string.to_short()).ok_or(NOT_HLL)
}

fn pfadd(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    let elements = call.args.iter().skip(2).map(RegisterUpdate::for_element);
    let sparse_max = shard.config().hll_sparse_bytes_max;
    let old = shard.find(call.db, key, call.now);
    let mut sketch = match old {
        Some(found) => {
            let string = shard.string(found)?;
            if let Some(changes) = sketch::dense_changes(&string, elements.clone()) {
                if !changes.is_empty() {
                    let ranges: SmallVec<_, 4> =
                        changes.iter().map(|(at, bytes)| (*at, &bytes[..])).collect();
                    shard.set_ranges(call.db, key, old, &ranges)?;
                    shard.notify(call.db, key, KeyEvent::PFADD);
                }
                call.reply.integer(i64::from(!changes.is_empty()));
                return Ok(());
            }
            HllSketch::new(&sketch_bytes(string)?)
        }
        None => HllSketch::empty(),
    };
    let mut diff = shard.begin_diff(sketch.bytes());
    let changes = raise_all(&mut sketch, elements, sparse_max, &mut diff)? || old.is_none();
    if changes {
        sketch.invalidate_cache();
        diff.record(sketch.bytes());
    }
    if changes || old.is_some_and(|found| shard.string_encoding(found) != StringEncoding::Raw) {
        shard.put_edited_string((call.db, key), old, sketch.bytes(), &diff)?;
    }
    if changes {
        shard.notify(call.db, key, KeyEvent::PFADD);
    }
    call.reply.integer(i64::from(changes));
    Ok(())
}

/// Raises registers, and records each change. Returns whether there was any.
fn raise_all(
    sketch: &mut HllSketch,
    updates: impl Iterator<Item = RegisterUpdate>,
    sparse_max: usize,
    diff: &mut StringDiff,
) -> Result<bool, Error> {
    let mut has_changed = false;
    for update in updates {
        if sketch.raise(update, sparse_max).ok_or(CORRUPTED)? {
            has_changed = true;
            diff.record(sketch.bytes());
        }
    }
    Ok(has_changed)
}

fn pfcount(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    if call.args.len() > 2 {
        let merged = MergedSketch::from_strings(sources::strings(shard, call, 1..call.args.len()))?;
        call.reply.integer(merged.registers.count() as i64);
        return Ok(());
    }
    let key = first_key_at(shard, call, 1)?;
    let Some(found) = shard.find_for_read(call.db, key, call.now) else {
        call.reply.integer(0);
        return Ok(());
    };
    let string = shard.string(found)?;
    let cached = sketch::cached_count(&sketch::header(&string).ok_or(NOT_HLL)?);
    let count = match cached {
        Some(count) => count,
        None => sketch::count(&sketch_bytes(string)?).ok_or(CORRUPTED)?,
    };
    let is_raw = shard.string_encoding(found) == StringEncoding::Raw;
    // It may run as a write. As in Redis, the value then also gets the `raw` encoding.
    if (cached.is_none() || !is_raw) && shard.exec_options.removes_expired {
        let (at, estimate) = sketch::encode_cached_count(count);
        // If there is no space to cache the estimate, it is recomputed next time.
        if shard.set_range(call.db, key, Some(found), at, &estimate).is_ok() {
            shard.notify(call.db, key, KeyEvent::MODIFIED);
        }
    }
    call.reply.integer(count as i64);
    Ok(())
}

fn pfmerge(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let merged = MergedSketch::from_strings(sources::strings(shard, call, 1..call.args.len()))?;
    let key = first_key_at(shard, call, 1)?;
    let old = shard.find(call.db, key, call.now);
    let before = old.map(|found| sketch_bytes(shard.string(found)?)).transpose()?;
    let mut sketch = before.as_deref().map_or_else(HllSketch::empty, HllSketch::new);
    let mut diff = StringDiff::default();
    if merged.is_dense {
        sketch.set_dense(&merged.registers);
    } else {
        diff = shard.begin_diff(sketch.bytes());
        let sparse_max = shard.config().hll_sparse_bytes_max;
        // Each update scans the sketch, so those without effect are skipped.
        let mut own = HllRegisters::default();
        sketch::merge_into(sketch.bytes(), &mut own).ok_or(CORRUPTED)?;
        let is_higher = |update: &RegisterUpdate| update.value > own.0[update.register];
        raise_all(
            &mut sketch,
            merged.registers.nonzero().filter(is_higher),
            sparse_max,
            &mut diff,
        )?;
    }
    sketch.invalidate_cache();
    diff.record(sketch.bytes());
    if let Some(changes) = before.and_then(|before| sketch.changes_since(&before)) {
        shard.set_ranges(call.db, key, old, &changes)?;
    } else {
        shard.put_edited_string((call.db, key), old, sketch.bytes(), &diff)?;
    }
    shard.notify(call.db, key, KeyEvent::PFADD);
    call.reply.ok();
    Ok(())
}

/// Estimates the number of distinct elements in constant memory.
#[derive(Default)]
pub(super) struct CardinalityEstimator(HllRegisters);

impl CardinalityEstimator {
    pub(super) fn add(&mut self, element: &[u8]) {
        let RegisterUpdate { register, value } = RegisterUpdate::for_element(element);
        self.0.raise(register, 1, value);
    }

    pub(crate) fn count(&self) -> usize {
        self.0.count() as usize
    }
}

/// The union of several sketches: the maximum of each register, and whether any was dense.
#[derive(Default)]
struct MergedSketch {
    registers: HllRegisters,
    is_dense: bool,
}

impl MergedSketch {
    fn from_strings(strings: Vec<Result<Option<StringRef<'_>>, Error>>) -> Result<Self, Error> {
        let mut merged = Self::default();
        for string in strings {
            if let Some(string) = string? {
                let bytes = &*sketch_bytes(string)?;
                merged.is_dense |= sketch::is_dense(bytes);
                sketch::merge_into(bytes, &mut merged.registers).ok_or(CORRUPTED)?;
            }
        }
        Ok(merged)
    }
}

//! HyperLogLog: a string of at most 12 KB that estimates the number of distinct elements added.
//!
//! The format is that of Redis (`sketch`), so `GET` and `SET` can carry a value between the two
//! servers. `PFCOUNT` caches the estimate in the value, as Redis does. It is still a read command:
//! it skips the caching when writes are not allowed.

use super::{first_key, internal::sources};
use crate::{
    call::Call,
    error::Error,
    keyspace::change::Event,
    shard::Shard,
    spec::{Categories, Flags, Group, KeyFlags, KeySpec, Route, Run, Spec, Steps},
    value::{Encoding, StringRef},
};

pub(super) mod debug;
mod estimate;
mod sketch;
mod sparse;

use estimate::{RegisterUpdate, Registers};
use sketch::Sketch;

/// Spec defaults for HyperLogLog commands.
const HYPERLOGLOG: Spec = Spec {
    categories: Categories::HYPERLOGLOG,
    route: Route::Keys(Steps::Single),
    group: Group::HyperLogLog,
    ..Spec::BLANK
};

pub(super) const ROWS: &[Spec] = &[
    Spec {
        name: "pfadd",
        syntax: "key [element...]",
        arity: -2,
        flags: Flags::GROW_FAST,
        keys: &[KeySpec::one(1, KeyFlags::EXTEND)],
        since: "2.8.9",
        complexity: "O(1) to add every element.",
        summary: "Adds elements to a HyperLogLog key. Creates the key if it doesn't exist.",
        run: Run::Shard(pfadd),
        ..HYPERLOGLOG
    },
    Spec {
        name: "pfcount",
        syntax: "key...",
        arity: -2,
        flags: Flags::READONLY,
        keys: &[KeySpec::rest(1, 1, KeyFlags::RW.union(KeyFlags::ACCESS)).noted(
            "RW because it may change the internal representation of the key, and propagate \
                    to replicas",
        )],
        route: Route::Keys(Steps::Fetch),
        since: "2.8.9",
        complexity: "O(1) with a very small average constant time when called with a single key. \
                     O(N) with N being the number of keys, and much bigger constant times, when \
                     called with multiple keys.",
        summary: "Returns the approximated cardinality of the set(s) observed by the HyperLogLog \
                  key(s).",
        run: Run::Shard(pfcount),
        ..HYPERLOGLOG
    },
    Spec {
        name: "pfmerge",
        syntax: "destkey [sourcekey...]",
        arity: -2,
        flags: Flags::GROW,
        keys: &[
            KeySpec::one(1, KeyFlags::RW.union(KeyFlags::ACCESS).union(KeyFlags::INSERT)),
            KeySpec::rest(2, 1, KeyFlags::SHOW),
        ],
        route: Route::Keys(Steps::Fetch),
        since: "2.8.9",
        complexity: "O(N) to merge N HyperLogLogs, but with high constant times.",
        summary: "Merges one or more HyperLogLog values into a single key.",
        run: Run::Shard(pfmerge),
        ..HYPERLOGLOG
    },
];

const NONE: Error = Error::Line("WRONGTYPE Key is not a valid HyperLogLog string value.");
const CORRUPTED: Error = Error::Line("INVALIDOBJ Corrupted HLL object detected");

/// The bytes of a string that has a valid HyperLogLog header.
///
/// # Errors
/// The string is not a HyperLogLog.
fn bytes_of(string: StringRef<'_>) -> Result<&[u8], Error> {
    match string {
        StringRef::Whole(bytes) if sketch::is_sketch(bytes) => Ok(bytes),
        _ => Err(NONE),
    }
}

fn pfadd(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key(shard, call, 1)?;
    let elements = call.args.iter().skip(2).map(RegisterUpdate::of);
    let sparse_max = shard.config().sparse_bytes_max;
    let old = shard.find(call.db, key, call.now);
    let (mut sketch, until) = match old {
        Some(found) => {
            let bytes = bytes_of(shard.string(found)?)?;
            let is_held = shard.encoding(found) == Encoding::Raw;
            if is_held
                && sketch::is_dense(bytes)
                && elements.clone().all(|place| sketch::has(bytes, place))
            {
                // The common case for a large set, which needs no copy.
                call.reply.integer(0);
                return Ok(());
            }
            (Sketch::new(bytes), shard.expiry(found))
        }
        None => (Sketch::empty(), None),
    };
    let mut changes = old.is_none();
    for place in elements {
        changes |= sketch.raise(place, sparse_max).ok_or(CORRUPTED)?;
    }
    if changes {
        sketch.forget_count();
    }
    if changes || old.is_some_and(|found| shard.encoding(found) != Encoding::Raw) {
        shard.put_string(call.db, key, old, sketch.bytes(), until, Encoding::Raw)?;
    }
    if changes {
        shard.changed(call.db, key, Event::PFADD);
    }
    call.reply.integer(i64::from(changes));
    Ok(())
}

fn pfcount(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    if call.args.len() > 2 {
        let merged = Merged::of(sources::strings(shard, call, 1..call.args.len()))?;
        call.reply.integer(merged.registers.count() as i64);
        return Ok(());
    }
    let key = first_key(shard, call, 1)?;
    let Some(found) = shard.find_read(call.db, key, call.now) else {
        call.reply.integer(0);
        return Ok(());
    };
    let bytes = bytes_of(shard.string(found)?)?;
    let noted = sketch::noted_count(bytes);
    let count = match noted {
        Some(count) => count,
        None => sketch::count(bytes).ok_or(CORRUPTED)?,
    };
    let is_held = shard.encoding(found) == Encoding::Raw;
    if (noted.is_none() || !is_held) && shard.manner.removes {
        let (at, estimate) = sketch::note(count);
        // If there is no space to cache the estimate, it is recomputed next time.
        if shard.set_range(call.db, key, Some(found), at, &estimate).is_ok() {
            shard.changed(call.db, key, Event::TOUCHED);
        }
    }
    call.reply.integer(count as i64);
    Ok(())
}

fn pfmerge(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let merged = Merged::of(sources::strings(shard, call, 1..call.args.len()))?;
    let key = first_key(shard, call, 1)?;
    let old = shard.find(call.db, key, call.now);
    let (mut sketch, until) = match old {
        Some(found) => (Sketch::new(bytes_of(shard.string(found)?)?), shard.expiry(found)),
        None => (Sketch::empty(), None),
    };
    if merged.is_dense {
        sketch.make_dense().ok_or(CORRUPTED)?;
    }
    for place in merged.registers.places() {
        sketch.raise(place, shard.config().sparse_bytes_max).ok_or(CORRUPTED)?;
    }
    sketch.forget_count();
    shard.put_string(call.db, key, old, sketch.bytes(), until, Encoding::Raw)?;
    shard.changed(call.db, key, Event::PFADD);
    call.reply.ok();
    Ok(())
}

/// Estimates the number of distinct elements in constant memory.
#[derive(Default)]
pub(super) struct Estimate(Registers);

impl Estimate {
    pub(super) fn add(&mut self, element: &[u8]) {
        let RegisterUpdate { register, value } = RegisterUpdate::of(element);
        self.0.raise(register, 1, value);
    }

    pub(crate) fn count(&self) -> usize {
        self.0.count() as usize
    }
}

/// The union of several sketches: the maximum of each register, and whether any was dense.
#[derive(Default)]
struct Merged {
    registers: Registers,
    is_dense: bool,
}

impl Merged {
    fn of(strings: Vec<Result<Option<StringRef<'_>>, Error>>) -> Result<Self, Error> {
        let mut merged = Self::default();
        for string in strings {
            if let Some(string) = string? {
                let bytes = bytes_of(string)?;
                merged.is_dense |= sketch::is_dense(bytes);
                sketch::merge_into(bytes, &mut merged.registers).ok_or(CORRUPTED)?;
            }
        }
        Ok(merged)
    }
}

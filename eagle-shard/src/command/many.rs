//! Multi-key string commands: `MGET`, `MSET`, `MSETNX` and `MSETEX`.
//!
//! The node splits `MGET` and `MSET` across shards by key. Here all keys are on one shard, and are
//! prefetched in batches.

use eagle_resp::{Args, OwnedArgs};

use super::{
    STRING,
    args::{self, Condition, Lifetime, Options, SetOptions},
    each_key,
};
use crate::{
    call::{Call, DbId, Key, UnixMs},
    error::Error,
    keyspace::{Found, change::Event},
    shard::Shard,
    spec::{Effect, Flags, KeyFlags, KeySpec, Merge, Route, Run, Spec, Steps, Traits},
    value::Encoding,
};

pub(super) const ROWS: &[Spec] = &[
    Spec {
        name: "mget",
        syntax: "key...",
        arity: -2,
        flags: Flags::READ_FAST,
        keys: &[KeySpec::rest(1, 1, KeyFlags::SHOW)],
        tips: &["request_policy:multi_shard"],
        route: Route::Split(Merge::PerKey),
        since: "1.0.0",
        complexity: "O(N) where N is the number of keys to retrieve.",
        summary: "Atomically returns the string values of one or more keys.",
        run: Run::Shard(mget),
        ..STRING
    },
    Spec {
        name: "mset",
        syntax: "{data: key value}...",
        arity: -3,
        flags: Flags::GROW,
        keys: &[KeySpec::rest(1, 2, KeyFlags::REPLACE)],
        tips: &["request_policy:multi_shard", "response_policy:all_succeeded"],
        route: Route::Split(Merge::Ok),
        since: "1.0.1",
        complexity: "O(N) where N is the number of keys to set.",
        summary: "Atomically creates or modifies the string values of one or more keys.",
        run: Run::Shard(mset),
        ..STRING
    },
    Spec {
        name: "msetnx",
        traits: Traits::KEEPS_OLD,
        syntax: "{data: key value}...",
        arity: -3,
        flags: Flags::GROW,
        keys: &[KeySpec::rest(1, 2, KeyFlags::CREATE)],
        route: Route::Keys(Steps::SetAll),
        since: "1.0.1",
        complexity: "O(N) where N is the number of keys to set.",
        summary: "Atomically modifies the string values of one or more keys only when all keys \
                  don't exist.",
        run: Run::Shard(mset_if),
        ..STRING
    },
    Spec {
        name: "msetex",
        effect: Effect::Strings,
        syntax: "numkeys:integer {data: key value}... [condition: NX | XX] [expiration: EX seconds \
                 | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | \
                 KEEPTTL]",
        arity: -4,
        flags: Flags::GROW.union(Flags::MOVABLEKEYS),
        keys: &[KeySpec::counted(2, 2, KeyFlags::REPLACE)],
        route: Route::Keys(Steps::SetAll),
        since: "8.4.0",
        complexity: "O(N) where N is the number of keys to set.",
        summary: "Atomically sets multiple string keys with an optional shared expiration in a \
                  single operation.",
        run: Run::Shard(mset_if),
        ..STRING
    },
];

fn mget(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let (db, now) = (call.db, call.now);
    let reply = &mut call.reply;
    reply.array(call.args.len() - 1);
    let shown = each_key(shard, db, call.args, call.first, 1, |shard, _, key| {
        // A key of another type counts as missing.
        match shard.find_read(db, key, now).map(|found| shard.string(found)) {
            Some(Ok(string)) => string.write_bulk(reply),
            Some(Err(_)) | None => reply.null(),
        }
        // The error only stops the loop: a truncated reply is never sent.
        if reply.is_cut() { Err(Error::OutOfRange) } else { Ok(()) }
    });
    if reply.is_cut() { Ok(()) } else { shown }
}

const BAD_COUNT: Error = Error::Line("ERR invalid numkeys value");
const BAD_PAIRS: Error = Error::Line("ERR wrong number of key-value pairs");

/// The key-value pairs to set, with their condition and expiry.
struct Batch<'a> {
    /// One ignored argument, then the keys and values.
    pairs: Args<'a>,
    condition: Condition<'a>,
    expiry: Expires,
}

/// The expiry of keys that are set together.
#[derive(Clone, Copy)]
enum Expires {
    Never,
    At(UnixMs),
    /// `KEEPTTL`: each key keeps its expiry.
    AsBefore,
}

impl<'a> Batch<'a> {
    /// Parses an `MSET`, `MSETNX` or `MSETEX`.
    fn parse(spec: &Spec, args: Args<'a>, now: UnixMs) -> Result<Self, Error> {
        if !is_counted(spec) {
            let condition = if spec.traits.contains(Traits::KEEPS_OLD) {
                Condition::IfAbsent
            } else {
                Condition::Always
            };
            let whole = Self { pairs: args, condition, expiry: Expires::Never };
            return if spec.keys_are_whole(args) {
                Ok(whole)
            } else {
                Err(Error::Arity(spec.name))
            };
        }
        let count = args.get(1).and_then(|count| args::int(count).ok()).filter(|count| *count > 0);
        let end = 2 + 2 * count.ok_or(BAD_COUNT)? as usize;
        if args.len() < end {
            return Err(BAD_PAIRS);
        }
        let options = SetOptions::parse(Options::new(args, end))?;
        if options.get || matches!(options.condition, Condition::If(_)) {
            return Err(Error::Syntax);
        }
        let expiry = match options.lifetime {
            Lifetime::Until(expiry) => Expires::At(expiry.time(now, spec)?),
            Lifetime::Keep => Expires::AsBefore,
            Lifetime::Unsaid | Lifetime::Persist => Expires::Never,
        };
        Ok(Self { pairs: args.first(end).from(1), condition: options.condition, expiry })
    }

    /// Emits the keyspace events for a key that was set.
    fn tell(&self, shard: &mut Shard, db: DbId, key: Key<'_>) {
        shard.changed(db, key, Event::STORED);
        if matches!(self.expiry, Expires::At(_)) {
            shard.changed(db, key, Event::EXPIRE);
        }
    }

    /// Whether the keys may be set, if `found` of `keys` exist.
    fn may_set(&self, found: usize, keys: usize) -> bool {
        match self.condition {
            Condition::IfAbsent => found == 0,
            Condition::IfPresent => found == keys,
            Condition::Always | Condition::If(_) => true,
        }
    }
}

/// Whether a multi-shard `MSETNX` or `MSETEX` may set its keys, if `found` of `keys` exist.
///
/// # Errors
/// The arguments are invalid.
pub fn may_set(
    spec: &Spec,
    args: Args<'_>,
    now: UnixMs,
    found: usize,
    keys: usize,
) -> Result<bool, Error> {
    Ok(Batch::parse(spec, args, now)?.may_set(found, keys))
}

/// Builds one shard's part of an `MSETNX` or `MSETEX`, after the condition was checked on all keys.
/// `is_here` selects that shard's keys.
pub fn part(
    spec: &Spec,
    args: Args<'_>,
    is_here: impl Fn(&[u8]) -> bool,
) -> (&'static Spec, OwnedArgs) {
    let here: Vec<usize> = spec.key_indices(args).filter(|index| is_here(&args[*index])).collect();
    let is_counted = is_counted(spec);
    let spec_of_part = if is_counted { MSETEX } else { super::MSET };
    let mut part = OwnedArgs::default();
    part.push(spec_of_part.name.as_bytes());
    if is_counted {
        part.push(here.len().to_string().as_bytes());
    }
    for index in here {
        part.push(&args[index]);
        part.push(&args[index + 1]);
    }
    if is_counted {
        let options = 2 + 2 * spec.key_indices(args).count();
        args.from(options).iter().for_each(|option| part.push(option));
    }
    (spec_of_part, part)
}

/// Whether an argument gives the number of pairs, as in `MSETEX`.
fn is_counted(spec: &Spec) -> bool {
    spec.keys.iter().any(|range| range.last == KeySpec::COUNTED)
}

static MSETEX: &Spec = super::row(ROWS, "msetex");

fn mset(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let batch = Batch::parse(call.spec, call.args, call.now)?;
    set_all(shard, call, &batch)?;
    call.reply.ok();
    Ok(())
}

/// `MSETNX` and `MSETEX`.
fn mset_if(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let batch = Batch::parse(call.spec, call.args, call.now)?;
    let (db, now) = (call.db, call.now);
    let (mut found, mut keys) = (0, 0);
    if batch.condition != Condition::Always {
        each_key(shard, db, batch.pairs, call.first, 2, |shard, _, key| {
            found += usize::from(shard.exists(db, key, now));
            keys += 1;
            Ok(())
        })?;
    }
    let sets = batch.may_set(found, keys);
    if sets {
        set_all(shard, call, &batch)?;
    }
    call.reply.integer(i64::from(sets));
    Ok(())
}

/// Sets all keys atomically, also across a crash, however long the values are.
fn set_all(shard: &mut Shard, call: &Call<'_>, batch: &Batch<'_>) -> Result<(), Error> {
    let (db, now, args) = (call.db, call.now, batch.pairs);
    let expiry = |shard: &Shard, old: Option<Found>| match batch.expiry {
        Expires::Never => None,
        Expires::At(time) => Some(time),
        Expires::AsBefore => old.and_then(|found| shard.expiry(found)),
    };
    let pairs =
        (1..args.len()).step_by(2).filter_map(|at| Some((args.get(at)?, args.get(at + 1)?)));
    if shard.begin_strings(pairs)? {
        let done = each_key(shard, db, args, call.first, 2, |shard, index, key| {
            let old = shard.find(db, key, now);
            shard.put_string_of_group(db, key, old, &args[index + 1], expiry(shard, old));
            shard.overwrote(db, key, old);
            batch.tell(shard, db, key);
            Ok(())
        });
        shard.end_strings();
        return done;
    }
    each_key(shard, db, args, call.first, 2, |shard, index, key| {
        let old = shard.find(db, key, now);
        shard.put_string(db, key, old, &args[index + 1], expiry(shard, old), Encoding::Natural)?;
        shard.overwrote(db, key, old);
        batch.tell(shard, db, key);
        Ok(())
    })
}

//! Multi-key string commands: `MGET`, `MSET`, `MSETNX` and `MSETEX`.
//!
//! The node (the server layer above the shards) splits `MGET` and `MSET` across shards by key, or
//! lets `MGET` read other shards in place (`internal::sources`). Keys are prefetched in batches.
//!
//! `MultiKeyPlan::SetAll` checks the condition on all shards before it sets any key.
//! `ReplEffect::SetStrings` replicates each key as a `SET`. A reply is *truncated* once it exceeds
//! the client's output limit.

use eagle_resp::{Args, OwnedArgs};

use super::{
    STRING_DEFAULTS,
    args::{self, OptionParser, SetCondition, SetOptions, TtlOption},
    for_each_key,
    internal::sources,
};
use crate::{
    call::{Call, DbId, KeyRef, KeySource, UnixMs},
    error::Error,
    keyspace::{FoundKey, change::KeyEvent},
    shard::Shard,
    spec::{
        CommandFlags, CommandRoute, CommandRunner, CommandSpec, CommandTraits, KeyFlags, KeySpec,
        MultiKeyPlan, ReplEffect, ReplyMerge, WorkBound,
    },
    value::StringEncoding,
};

pub(super) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "mget",
        work: WorkBound::StringCursor(|_| true),
        traits: CommandTraits::READS_SOURCES,
        syntax: "key...",
        arity: -2,
        flags: CommandFlags::READ_FAST,
        keys: &[KeySpec::rest(1, 1, KeyFlags::RO_ACCESS)],
        tips: &["request_policy:multi_shard"],
        route: CommandRoute::Split(ReplyMerge::PerKey),
        since: "1.0.0",
        complexity: "O(N) for N keys",
        summary: "Reads several strings, with null for each key that holds none.",
        run: CommandRunner::Shard(mget),
        ..STRING_DEFAULTS
    },
    CommandSpec {
        name: "mset",
        work: WorkBound::Arguments,
        traits: CommandTraits::REPLACES_KEYS,
        syntax: "{data: key value}...",
        arity: -3,
        flags: CommandFlags::WRITE_DENYOOM,
        keys: &[KeySpec::rest(1, 2, KeyFlags::OW_UPDATE)],
        tips: &["request_policy:multi_shard", "response_policy:all_succeeded"],
        route: CommandRoute::Split(ReplyMerge::Ok),
        since: "1.0.1",
        complexity: "O(N) for N keys",
        summary: "Writes several strings in one atomic step.",
        run: CommandRunner::Shard(mset),
        ..STRING_DEFAULTS
    },
    CommandSpec {
        name: "msetnx",
        work: WorkBound::Arguments,
        traits: CommandTraits::NO_OVERWRITE,
        syntax: "{data: key value}...",
        arity: -3,
        flags: CommandFlags::WRITE_DENYOOM,
        keys: &[KeySpec::rest(1, 2, KeyFlags::OW_INSERT)],
        route: CommandRoute::Keys(MultiKeyPlan::SetAll),
        since: "1.0.1",
        complexity: "O(N) for N keys",
        summary: "Like MSET, but writes nothing if any of the keys exists.",
        run: CommandRunner::Shard(mset_if),
        ..STRING_DEFAULTS
    },
    CommandSpec {
        name: "msetex",
        work: WorkBound::Arguments,
        repl_effect: ReplEffect::SetStrings,
        syntax: "numkeys:integer {data: key value}... [condition: NX | XX] [expiration: EX seconds \
                 | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | \
                 KEEPTTL]",
        arity: -4,
        flags: CommandFlags::WRITE_DENYOOM.union(CommandFlags::MOVABLEKEYS),
        keys: &[KeySpec::counted(2, 2, KeyFlags::OW_UPDATE)],
        route: CommandRoute::Keys(MultiKeyPlan::SetAll),
        since: "8.4.0",
        complexity: "O(N) for N keys",
        summary: "Like MSET, with an optional TTL and a condition on the keys' existence.",
        run: CommandRunner::Shard(mset_if),
        ..STRING_DEFAULTS
    },
];

fn mget(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let (db, args) = (call.db, call.args);
    call.reply.array(args.len() - 1);
    let result = for_each_key(shard, db, args, call.first_key_hash, 1, |shard, index, key| {
        // A key of another type counts as missing.
        let source = sources::find(shard, call, index, key);
        match (source.string(), source) {
            (Ok(Some(string)), KeySource::Stored(owner, _)) => {
                string.write_stored(owner, &mut call.reply);
            }
            (Ok(Some(string)), _) => string.write_bulk(&mut call.reply),
            _ => call.reply.null(),
        }
        // The error only stops the loop: a truncated reply is never sent.
        if call.reply.is_truncated() { Err(Error::OutOfRange) } else { Ok(()) }
    });
    if call.reply.is_truncated() { Ok(()) } else { result }
}

const BAD_COUNT: Error = Error::Message("ERR invalid numkeys value");
const BAD_PAIRS: Error = Error::Message("ERR wrong number of key-value pairs");

/// The key-value pairs to set, with their condition and expiry.
struct MsetBatch<'a> {
    /// One ignored argument, then the keys and values.
    pairs: Args<'a>,
    condition: SetCondition<'a>,
    expiry: MsetExpiry,
}

/// The expiry of keys that are set together.
#[derive(Clone, Copy)]
enum MsetExpiry {
    Never,
    At(UnixMs),
    /// `KEEPTTL`: each key keeps its expiry.
    Keep,
}

impl<'a> MsetBatch<'a> {
    /// Parses an `MSET`, `MSETNX` or `MSETEX`.
    fn parse(spec: &CommandSpec, args: Args<'a>, now: UnixMs) -> Result<Self, Error> {
        if !is_counted(spec) {
            let condition = if spec.traits.contains(CommandTraits::NO_OVERWRITE) {
                SetCondition::IfAbsent
            } else {
                SetCondition::Always
            };
            let whole = Self { pairs: args, condition, expiry: MsetExpiry::Never };
            return if spec.keys_are_complete(args) {
                Ok(whole)
            } else {
                Err(Error::Arity(spec.name))
            };
        }
        let count =
            args.get(1).and_then(|count| args::integer_i32(count).ok()).filter(|count| *count > 0);
        let end = 2 + 2 * count.ok_or(BAD_COUNT)? as usize;
        if args.len() < end {
            return Err(BAD_PAIRS);
        }
        let options = SetOptions::parse(OptionParser::new(args, end))?;
        if options.get || matches!(options.condition, SetCondition::If(_)) {
            return Err(Error::Syntax);
        }
        let expiry = match options.ttl {
            TtlOption::Expire(expiry) => MsetExpiry::At(expiry.resolve(now, spec)?),
            TtlOption::Keep => MsetExpiry::Keep,
            TtlOption::Unspecified | TtlOption::Persist => MsetExpiry::Never,
        };
        Ok(Self { pairs: args.first(end).from(1), condition: options.condition, expiry })
    }

    /// Emits the keyspace events for a key that was set.
    fn notify_set(&self, shard: &mut Shard, db: DbId, key: KeyRef<'_>) {
        if matches!(self.expiry, MsetExpiry::At(_)) {
            shard.notify(db, key, KeyEvent::EXPIRE);
        }
        shard.notify(db, key, KeyEvent::STORED);
    }

    /// Whether the keys may be set, if `found` of `keys` exist.
    fn may_set(&self, found: usize, keys: usize) -> bool {
        match self.condition {
            SetCondition::IfAbsent => found == 0,
            SetCondition::IfPresent => found == keys,
            SetCondition::Always | SetCondition::If(_) => true,
        }
    }
}

/// Whether a multi-shard `MSETNX` or `MSETEX` may set its keys, if `found` of `keys` exist.
///
/// # Errors
/// The arguments are invalid.
pub fn may_set(
    spec: &CommandSpec,
    args: Args<'_>,
    now: UnixMs,
    found: usize,
    keys: usize,
) -> Result<bool, Error> {
    Ok(MsetBatch::parse(spec, args, now)?.may_set(found, keys))
}

/// Builds one shard's part of an `MSETNX` or `MSETEX`, after the condition was checked on all keys.
/// `is_here` selects that shard's keys, by their position among the keys.
pub fn command_for_shard(
    spec: &CommandSpec,
    args: Args<'_>,
    is_here: impl Fn(usize) -> bool,
) -> (&'static CommandSpec, OwnedArgs) {
    let here: Vec<_> =
        spec.key_indices(args).enumerate().filter(|(nth, _)| is_here(*nth)).collect();
    let is_counted = is_counted(spec);
    let spec_of_part = if is_counted { MSETEX } else { super::MSET };
    let mut shard_args = OwnedArgs::default();
    shard_args.push(spec_of_part.name.as_bytes());
    if is_counted {
        shard_args.push(here.len().to_string().as_bytes());
    }
    for (_, index) in here {
        shard_args.push(&args[index]);
        shard_args.push(&args[index + 1]);
    }
    if is_counted {
        let options = 2 + 2 * spec.key_indices(args).count();
        args.from(options).iter().for_each(|option| shard_args.push(option));
    }
    (spec_of_part, shard_args)
}

/// Whether an argument gives the number of pairs, as in `MSETEX`.
fn is_counted(spec: &CommandSpec) -> bool {
    spec.keys.iter().any(|range| range.last == KeySpec::AFTER_NUMKEYS)
}

static MSETEX: &CommandSpec = super::find_spec(COMMANDS, "msetex");

fn mset(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let batch = MsetBatch::parse(call.spec, call.args, call.now)?;
    set_all(shard, call, &batch)?;
    call.reply.ok();
    Ok(())
}

/// `MSETNX` and `MSETEX`.
fn mset_if(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let batch = MsetBatch::parse(call.spec, call.args, call.now)?;
    let (db, now) = (call.db, call.now);
    let (mut found, mut keys) = (0, 0);
    if batch.condition != SetCondition::Always {
        for_each_key(shard, db, batch.pairs, call.first_key_hash, 2, |shard, _, key| {
            found += usize::from(shard.exists(db, key, now));
            keys += 1;
            Ok(())
        })?;
    }
    let sets = batch.may_set(found, keys);
    if sets {
        set_all(shard, call, &batch)?;
    } else {
        for_each_key(shard, db, batch.pairs, call.first_key_hash, 2, |shard, _, key| {
            shard.find(db, key, now);
            Ok(())
        })?;
    }
    call.reply.integer(i64::from(sets));
    Ok(())
}

/// Sets all keys atomically, also across a crash, however long the values are.
fn set_all(shard: &mut Shard, call: &Call<'_>, batch: &MsetBatch<'_>) -> Result<(), Error> {
    let (db, now, args) = (call.db, call.now, batch.pairs);
    let expiry = |shard: &Shard, old: Option<FoundKey>| match batch.expiry {
        MsetExpiry::Never => None,
        MsetExpiry::At(time) => Some(time),
        MsetExpiry::Keep => old.and_then(|found| shard.expiry(found)),
    };
    let pairs =
        (1..args.len()).step_by(2).filter_map(|at| Some((args.get(at)?, args.get(at + 1)?)));
    // Recovery applies a group of log records together or not at all. Without persistence this
    // returns false, and no group is needed.
    if shard.begin_string_group(pairs)? {
        let result = for_each_key(shard, db, args, call.first_key_hash, 2, |shard, index, key| {
            let old = shard.find(db, key, now);
            shard.put_string_in_group(db, key, old, &args[index + 1], expiry(shard, old));
            shard.notify_overwrite(db, key, old);
            batch.notify_set(shard, db, key);
            Ok(())
        });
        shard.end_string_group();
        return result;
    }
    for_each_key(shard, db, args, call.first_key_hash, 2, |shard, index, key| {
        let old = shard.find(db, key, now);
        shard.put_string(
            db,
            key,
            old,
            &args[index + 1],
            expiry(shard, old),
            StringEncoding::Auto,
        )?;
        shard.notify_overwrite(db, key, old);
        batch.notify_set(shard, db, key);
        Ok(())
    })
}

//! The command table and the handlers of all commands that run on a shard.
//!
//! Each file holds one command family: its command specs first, then the handlers. All keys of a
//! handler are on its shard. A handler either writes exactly one reply, or returns an error before
//! it has written anything.
//!
//! The layer above the shards (`eagle-node`) handles commands over several shards. It splits a
//! command by key, or moves values with the internal commands whose names begin with `#`
//! ([`internal::transfer`]). No client can call those.
//!
//! - [`string`], [`compare`], [`multi_key`], [`counter`], [`increx`], [`range`], [`lcs`]: strings;
//! - [`throttle`]: rate limits;
//! - [`bitmap`] and [`hyperloglog`]: bit operations and cardinality estimates on strings;
//! - [`hash`]: hashes; [`set`]: sets;
//! - [`list`]: lists; [`sorted_set`]: sorted sets;
//! - [`geo`]: geospatial commands on sorted sets;
//! - [`blocking`]: blocking commands for lists and sorted sets;
//! - [`stream`]: streams and consumer groups;
//! - [`json`]: JSON documents;
//! - [`sort`]: `SORT` for lists, sets and sorted sets;
//! - [`dump`]: values in Redis' serialization format;
//! - [`search`]: indexes over hashes and JSON documents; `suggest`: autocomplete;
//! - [`expiry`], [`key`], [`scan`], [`database`], [`object`]: keys of any type;
//! - [`lookup`] finds a spec by name, and [`describe`] writes the replies of `COMMAND`;
//! - [`internal::sources`] has what a command reads under several keys;
//! - [`mod@access`] computes key flags that depend on options;
//! - [`args`] parses options, integers and times.
//!
//! Keyspace hits and misses are counted as in Redis: by reads, not by writes. `SET` with `GET`,
//! `GETSET`, `GETDEL` and `GETEX` read first, so they count.

use eagle_resp::Args;
use smallvec::SmallVec;

use crate::{
    call::{Call, DbId, KeyRef},
    dash::{HashedKey, LookupHint},
    error::Error,
    keyspace::FoundKey,
    shard::Shard,
    spec::{AclCategories, CommandGroup, CommandRoute, CommandSpec, MultiKeyPlan},
    types::TYPES,
};

pub mod access;
pub mod args;
pub mod bitmap;
pub mod blocking;
pub mod compare;
pub mod counter;
pub mod database;
pub mod describe;
pub mod dump;
pub mod effect;
mod entries;
pub mod expiry;
pub mod geo;
pub mod hash;
pub mod hyperloglog;
pub mod increx;
pub mod internal;
pub mod json;
pub mod key;
pub mod lcs;
pub mod list;
pub mod lookup;
pub mod memory;
pub mod multi_key;
pub mod object;
pub mod range;
pub mod request_check;
pub mod scan;
pub mod search;
pub mod set;
pub mod sort;
pub mod sorted_set;
pub mod stream;
pub mod string;
mod suggest;
pub mod syntax;
pub mod throttle;

pub use access::key_flags_for;
pub use internal::sources::{
    ESTIMATE_WORK, FETCH_RESULT, FETCH_VALUE, READ_WITH_FETCHED, SOURCE_LENGTH,
    STORE_AND_PROPAGATE, STORE_RESULT, USE_KEYS, VIEW_KEYS, WRITE_WITH_FETCHED,
};
pub use internal::transfer::{ABORT_IMPORT, COPY, DELETE_RENAMED, EXPORT, IMPORT, START_SNAPSHOT};
pub use json::put::CHECK_MSET as CHECK_JSON;
pub use key::{CopyOptions, parse_copy};
pub use scan::{SHARD_RANDOMKEY, SHARD_SCAN};
pub use search::SHARD_SEARCH;

/// Families in the order of the command reference.
const FAMILIES: [&[CommandSpec]; 52] = [
    string::COMMANDS,
    compare::COMMANDS,
    multi_key::COMMANDS,
    counter::COMMANDS,
    increx::COMMANDS,
    throttle::COMMANDS,
    range::COMMANDS,
    lcs::COMMANDS,
    bitmap::COMMANDS,
    bitmap::field::COMMANDS,
    bitmap::operation::COMMANDS,
    hyperloglog::COMMANDS,
    hyperloglog::debug::COMMANDS,
    hash::COMMANDS,
    hash::counter::COMMANDS,
    hash::scan::COMMANDS,
    hash::expiry::COMMANDS,
    list::COMMANDS,
    list::pop::COMMANDS,
    list::lmove::COMMANDS,
    list::search::COMMANDS,
    set::COMMANDS,
    set::scan::COMMANDS,
    set::algebra::COMMANDS,
    set::smove::COMMANDS,
    sorted_set::COMMANDS,
    sorted_set::range::COMMANDS,
    sorted_set::pop::COMMANDS,
    sorted_set::algebra::COMMANDS,
    sorted_set::scan::COMMANDS,
    geo::COMMANDS,
    geo::search::COMMANDS,
    blocking::COMMANDS,
    stream::COMMANDS,
    stream::range::COMMANDS,
    stream::read::COMMANDS,
    stream::group::COMMANDS,
    stream::pending::COMMANDS,
    stream::claim::COMMANDS,
    stream::release::COMMANDS,
    stream::delete::COMMANDS,
    stream::producers::COMMANDS,
    stream::info::COMMANDS,
    expiry::COMMANDS,
    key::COMMANDS,
    scan::COMMANDS,
    sort::COMMANDS,
    dump::COMMANDS,
    database::COMMANDS,
    object::COMMANDS,
    search::COMMANDS,
    suggest::COMMANDS,
];

/// The specs of all shard commands. A container command is one spec that holds its subcommands.
pub fn all_commands() -> impl Iterator<Item = &'static CommandSpec> {
    FAMILIES.into_iter().flatten().chain(TYPES.iter().flat_map(|data_type| data_type.specs()))
}

/// `DEL`, for commands that delete keys on several shards.
pub static DEL: &CommandSpec = find_spec(key::COMMANDS, "del");
/// `EXISTS`, for commands that look for keys on several shards.
pub static EXISTS: &CommandSpec = find_spec(key::COMMANDS, "exists");
/// `MSET`, for commands that set keys on several shards.
pub static MSET: &CommandSpec = find_spec(multi_key::COMMANDS, "mset");

/// Finds a spec by name at compile time.
const fn find_spec(specs: &'static [CommandSpec], name: &str) -> &'static CommandSpec {
    let mut i = 0;
    while i < specs.len() {
        if bytes_eq(specs[i].name.as_bytes(), name.as_bytes()) {
            return &specs[i];
        }
        i += 1;
    }
    panic!("no command has this name")
}

const fn bytes_eq(a: &[u8], b: &[u8]) -> bool {
    let mut i = 0;
    while i < a.len() && i < b.len() && a[i] == b[i] {
        i += 1;
    }
    i == a.len() && i == b.len()
}

/// Spec defaults for string commands.
const STRING_DEFAULTS: CommandSpec = CommandSpec {
    categories: AclCategories::STRING,
    route: CommandRoute::Keys(MultiKeyPlan::Single),
    group: CommandGroup::String,
    ..CommandSpec::BLANK
};

/// Spec defaults for commands on keys of any type.
const GENERIC_DEFAULTS: CommandSpec = CommandSpec {
    categories: AclCategories::KEYSPACE,
    route: CommandRoute::Keys(MultiKeyPlan::Single),
    group: CommandGroup::Generic,
    ..CommandSpec::BLANK
};

/// The first key, which is the argument at `index`. Reuses its hash if that was computed to route
/// the command.
#[inline]
pub(crate) fn first_key_at<'a>(
    shard: &Shard,
    call: &Call<'a>,
    index: usize,
) -> Result<KeyRef<'a>, Error> {
    let bytes = call.arg(index)?;
    Ok(match call.first_key_hash {
        Some(hashed) => KeyRef { bytes, hashed },
        None => shard.key(bytes),
    })
}

/// Looks up a key without updating its access statistics. Counts a hit or a miss.
#[inline]
fn peek_key(shard: &mut Shard, call: &Call<'_>, key: KeyRef<'_>) -> Option<FoundKey> {
    let found = shard.peek(call.db, key, call.now);
    match found {
        Some(_) => shard.record_hit(),
        None => shard.record_miss(call.db, key),
    }
    found
}

/// Discards the reply written since `reply_start`, for a command that fails after it started to
/// reply.
#[cold]
pub(crate) fn discard_reply(call: &mut Call<'_>, reply_start: usize, error: Error) -> Error {
    call.reply.out.truncate(reply_start);
    error
}

/// The number of keys that are prefetched together.
const PREFETCH_BATCH: usize = 32;

/// Prefetches for lookups of these keys. Each stage is a short loop, so that its misses overlap.
#[inline]
fn prefetch_keys(
    shard: &Shard,
    db: DbId,
    keys: &[HashedKey],
    prefetch_record: impl Fn(LookupHint),
) {
    let mut hints = SmallVec::<LookupHint, PREFETCH_BATCH>::new();
    for key in keys {
        hints.push(shard.prefetch_bucket(db, *key));
    }
    hints.iter().for_each(|at| shard.prefetch_entries(db, *at));
    hints.iter().copied().for_each(prefetch_record);
}

/// Calls `visit` with the index and the key of arguments 1, 1 + `step`, and so on. Prefetches each
/// batch of keys before its first lookup. Stops at the first error.
fn for_each_key<'a>(
    shard: &mut Shard,
    db: DbId,
    args: Args<'a>,
    first_key_hash: Option<HashedKey>,
    step: usize,
    mut visit: impl FnMut(&mut Shard, usize, KeyRef<'a>) -> Result<(), Error>,
) -> Result<(), Error> {
    if args.len() <= 1 + step {
        // A single key needs no prefetching.
        let bytes = args.get(1).ok_or(Error::Syntax)?;
        let hashed = first_key_hash.unwrap_or_else(|| shard.key(bytes).hashed);
        return visit(shard, 1, KeyRef { bytes, hashed });
    }
    if !shard.prefetched_keys.is_empty() {
        return (0..shard.prefetched_keys.len()).try_for_each(|nth| {
            let (index, hashed) = (1 + nth * step, shard.prefetched_keys[nth]);
            visit(shard, index, KeyRef { bytes: args.get(index).ok_or(Error::Syntax)?, hashed })
        });
    }
    let (mut first_key_hash, mut next) = (first_key_hash, 1);
    while next < args.len() {
        let (first, mut batch) = (next, SmallVec::<HashedKey, PREFETCH_BATCH>::new());
        while next < args.len() && batch.len() < PREFETCH_BATCH {
            batch.push(first_key_hash.take().unwrap_or_else(|| shard.key(&args[next]).hashed));
            next += step;
        }
        prefetch_keys(shard, db, &batch, |at| _ = shard.prefetch_record(db, at));
        for (nth, hashed) in batch.iter().enumerate() {
            let index = first + nth * step;
            visit(
                shard,
                index,
                KeyRef { bytes: args.get(index).ok_or(Error::Syntax)?, hashed: *hashed },
            )?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;

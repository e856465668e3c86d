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
};

pub mod access;
pub mod args;
pub mod bitmap;
pub mod blocking;
pub mod bloom;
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

pub use access::access;
pub use internal::sources::{COMBINE, COMPUTE, FETCH};
pub use internal::transfer::{ABANDON, COPY, CUT, EXPORT, IMPORT, MOVED};
pub use json::put::CHECK as CHECK_JSON;
pub use key::{CopyOptions, parse_copy};
pub use scan::{RANDOM, SCAN};
pub use search::SHARD_SEARCH;

/// Families in the order of the command reference.
const FAMILIES: [&[CommandSpec]; 57] = [
    string::ROWS,
    compare::ROWS,
    multi_key::ROWS,
    counter::ROWS,
    increx::ROWS,
    throttle::ROWS,
    range::ROWS,
    lcs::ROWS,
    bitmap::ROWS,
    bitmap::field::ROWS,
    bitmap::operation::ROWS,
    hyperloglog::ROWS,
    hyperloglog::debug::ROWS,
    hash::ROWS,
    hash::counter::ROWS,
    hash::scan::ROWS,
    hash::expiry::ROWS,
    list::ROWS,
    list::pop::ROWS,
    list::lmove::ROWS,
    list::search::ROWS,
    set::ROWS,
    set::scan::ROWS,
    set::algebra::ROWS,
    set::smove::ROWS,
    sorted_set::ROWS,
    sorted_set::range::ROWS,
    sorted_set::pop::ROWS,
    sorted_set::algebra::ROWS,
    sorted_set::scan::ROWS,
    geo::ROWS,
    geo::search::ROWS,
    blocking::ROWS,
    stream::ROWS,
    stream::range::ROWS,
    stream::read::ROWS,
    stream::group::ROWS,
    stream::pending::ROWS,
    stream::claim::ROWS,
    stream::release::ROWS,
    stream::delete::ROWS,
    stream::producers::ROWS,
    stream::info::ROWS,
    json::put::ROWS,
    json::get::ROWS,
    json::array::ROWS,
    json::scalar::ROWS,
    bloom::ROWS,
    expiry::ROWS,
    key::ROWS,
    scan::ROWS,
    sort::ROWS,
    dump::ROWS,
    database::ROWS,
    object::ROWS,
    search::ROWS,
    suggest::ROWS,
];

/// The specs of all shard commands. A container command is one spec that holds its subcommands.
pub fn rows() -> impl Iterator<Item = &'static CommandSpec> {
    FAMILIES.into_iter().flatten()
}

/// `DEL`, for commands that delete keys on several shards.
pub static DEL: &CommandSpec = find_spec(key::ROWS, "del");
/// `EXISTS`, for commands that look for keys on several shards.
pub static EXISTS: &CommandSpec = find_spec(key::ROWS, "exists");
/// `MSET`, for commands that set keys on several shards.
pub static MSET: &CommandSpec = find_spec(multi_key::ROWS, "mset");

/// Finds a spec by name at compile time.
const fn find_spec(rows: &'static [CommandSpec], name: &str) -> &'static CommandSpec {
    let mut i = 0;
    while i < rows.len() {
        if bytes_eq(rows[i].name.as_bytes(), name.as_bytes()) {
            return &rows[i];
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
const STRING: CommandSpec = CommandSpec {
    categories: AclCategories::STRING,
    route: CommandRoute::Keys(MultiKeyPlan::Single),
    group: CommandGroup::String,
    ..CommandSpec::BLANK
};

/// Spec defaults for commands on keys of any type.
const GENERIC: CommandSpec = CommandSpec {
    categories: AclCategories::KEYSPACE,
    route: CommandRoute::Keys(MultiKeyPlan::Single),
    group: CommandGroup::Generic,
    ..CommandSpec::BLANK
};

/// The first key, which is the argument at `index`. Reuses its hash if the router computed it.
#[inline]
fn first_key<'a>(shard: &Shard, call: &Call<'a>, index: usize) -> Result<KeyRef<'a>, Error> {
    let bytes = call.arg(index)?;
    Ok(match call.first {
        Some(hashed) => KeyRef { bytes, hashed },
        None => shard.key(bytes),
    })
}

/// Looks up a key without updating its access statistics. Counts a hit or a miss.
#[inline]
fn peek_key(shard: &mut Shard, call: &Call<'_>, key: KeyRef<'_>) -> Option<FoundKey> {
    let found = shard.find(call.db, key, call.now);
    match found {
        Some(_) => shard.stats.hits += 1,
        None => shard.record_miss(call.db, key),
    }
    found
}

/// Discards the reply written since `reply_start`, for a command that fails after it started to
/// reply.
#[cold]
fn discard_reply(call: &mut Call<'_>, reply_start: usize, error: Error) -> Error {
    call.reply.out.truncate(reply_start);
    error
}

/// The number of keys that are prefetched together.
const PREFETCH_BATCH: usize = 16;

/// Calls `visit` with the index and the key of arguments 1, 1 + `step`, and so on. Prefetches each
/// batch of keys before its first lookup. Stops at the first error.
fn for_each_key<'a>(
    shard: &mut Shard,
    db: DbId,
    args: Args<'a>,
    first: Option<HashedKey>,
    step: usize,
    mut visit: impl FnMut(&mut Shard, usize, KeyRef<'a>) -> Result<(), Error>,
) -> Result<(), Error> {
    if args.len() <= 1 + step {
        // A single key needs no prefetching.
        let bytes = args.get(1).ok_or(Error::Syntax)?;
        let hashed = first.unwrap_or_else(|| shard.key(bytes).hashed);
        return visit(shard, 1, KeyRef { bytes, hashed });
    }
    let mut keys = args.iter().enumerate().skip(1).step_by(step);
    let mut first = first;
    loop {
        let mut batch: SmallVec<[(usize, KeyRef<'a>, LookupHint); PREFETCH_BATCH]> =
            SmallVec::new();
        for (index, bytes) in keys.by_ref().take(PREFETCH_BATCH) {
            let hashed = first.take().unwrap_or_else(|| shard.key(bytes).hashed);
            batch.push((index, KeyRef { bytes, hashed }, shard.prefetch_bucket(db, hashed)));
        }
        for (_, _, at) in &batch {
            shard.prefetch_words(db, *at);
        }
        for (_, _, at) in &batch {
            shard.prefetch_record(db, *at);
        }
        for (index, key, _) in &batch {
            visit(shard, *index, *key)?;
        }
        if batch.len() < PREFETCH_BATCH {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests;

//! The command table and the handlers of all commands that run on a shard.
//!
//! Each file holds one command family: its table rows (specs) first, then the handlers. All keys of
//! a handler are on its shard. A handler either writes exactly one reply, or returns an error
//! before it has written anything.
//!
//! The node takes care of commands over several shards. It splits a command by key, or moves values
//! with the rows whose names begin with `#` ([`internal::transfer`]). No client can call those.
//!
//! - [`string`], [`compare`], [`many`], [`counter`], [`increx`], [`range`], [`lcs`]: strings;
//! - [`throttle`]: rate limits;
//! - [`bitmap`] and [`hyperloglog`]: bit operations and cardinality estimates on strings;
//! - [`hash`]: hashes; [`set`]: sets;
//! - [`list`]: lists; [`sorted_set`]: sorted sets;
//! - [`geo`]: geospatial commands on sorted sets;
//! - [`waiting`]: blocking commands for lists and sorted sets;
//! - [`stream`]: streams;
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
    call::{Call, DbId, Key},
    dash::{Hashed, Located},
    error::Error,
    keyspace::Found,
    shard::Shard,
    spec::{Categories, Group, Route, Spec, Steps},
};

pub mod access;
pub mod args;
pub mod bitmap;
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
pub mod many;
pub mod memory;
pub mod object;
pub mod range;
pub mod refusal;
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
pub mod waiting;

pub use access::access;
pub use internal::sources::{COMBINE, COMPUTE, FETCH};
pub use internal::transfer::{ABANDON, COPY, CUT, EXPORT, IMPORT, MOVED};
pub use json::put::CHECK as CHECK_JSON;
pub use key::{CopyOptions, parse_copy};
pub use scan::{RANDOM, SCAN};
pub use search::SEARCH_SHARE;

/// Families in the order of the command reference.
const FAMILIES: [&[Spec]; 57] = [
    string::ROWS,
    compare::ROWS,
    many::ROWS,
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
    hash::walk::ROWS,
    hash::expiry::ROWS,
    list::ROWS,
    list::pop::ROWS,
    list::pass::ROWS,
    list::search::ROWS,
    set::ROWS,
    set::walk::ROWS,
    set::algebra::ROWS,
    set::shift::ROWS,
    sorted_set::ROWS,
    sorted_set::range::ROWS,
    sorted_set::pop::ROWS,
    sorted_set::algebra::ROWS,
    sorted_set::walk::ROWS,
    geo::ROWS,
    geo::search::ROWS,
    waiting::ROWS,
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
    json::show::ROWS,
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
pub fn rows() -> impl Iterator<Item = &'static Spec> {
    FAMILIES.into_iter().flatten()
}

/// `DEL`, for commands that delete keys on several shards.
pub static DEL: &Spec = row(key::ROWS, "del");
/// `EXISTS`, for commands that look for keys on several shards.
pub static EXISTS: &Spec = row(key::ROWS, "exists");
/// `MSET`, for commands that set keys on several shards.
pub static MSET: &Spec = row(many::ROWS, "mset");

/// Finds a spec by name at compile time.
const fn row(rows: &'static [Spec], name: &str) -> &'static Spec {
    let mut i = 0;
    while i < rows.len() {
        if same(rows[i].name.as_bytes(), name.as_bytes()) {
            return &rows[i];
        }
        i += 1;
    }
    panic!("no command has this name")
}

const fn same(a: &[u8], b: &[u8]) -> bool {
    let mut i = 0;
    while i < a.len() && i < b.len() && a[i] == b[i] {
        i += 1;
    }
    i == a.len() && i == b.len()
}

/// Spec defaults for string commands.
const STRING: Spec = Spec {
    categories: Categories::STRING,
    route: Route::Keys(Steps::Single),
    group: Group::String,
    ..Spec::BLANK
};

/// Spec defaults for commands on keys of any type.
const GENERIC: Spec = Spec {
    categories: Categories::KEYSPACE,
    route: Route::Keys(Steps::Single),
    group: Group::Generic,
    ..Spec::BLANK
};

/// The first key, which is the argument at `index`. Reuses its hash if the router computed it.
#[inline]
fn first_key<'a>(shard: &Shard, call: &Call<'a>, index: usize) -> Result<Key<'a>, Error> {
    let bytes = call.arg(index)?;
    Ok(match call.first {
        Some(hashed) => Key { bytes, hashed },
        None => shard.key(bytes),
    })
}

/// Looks up a key without updating its access statistics. Counts a hit or a miss.
#[inline]
fn look(shard: &mut Shard, call: &Call<'_>, key: Key<'_>) -> Option<Found> {
    let found = shard.find(call.db, key, call.now);
    match found {
        Some(_) => shard.stats.hits += 1,
        None => shard.missed(call.db, key),
    }
    found
}

/// Discards the reply written since `begin`, for a command that fails after it started to reply.
#[cold]
fn unsay(call: &mut Call<'_>, begin: usize, error: Error) -> Error {
    call.reply.out.truncate(begin);
    error
}

/// The number of keys that are prefetched together.
const ROUND: usize = 16;

/// Calls `act` with the index and the key of arguments 1, 1 + `step`, and so on. Prefetches each
/// batch of keys before its first lookup. Stops at the first error.
fn each_key<'a>(
    shard: &mut Shard,
    db: DbId,
    args: Args<'a>,
    first: Option<Hashed>,
    step: usize,
    mut act: impl FnMut(&mut Shard, usize, Key<'a>) -> Result<(), Error>,
) -> Result<(), Error> {
    if args.len() <= 1 + step {
        // A single key needs no prefetching.
        let bytes = args.get(1).ok_or(Error::Syntax)?;
        let hashed = first.unwrap_or_else(|| shard.key(bytes).hashed);
        return act(shard, 1, Key { bytes, hashed });
    }
    let mut keys = args.iter().enumerate().skip(1).step_by(step);
    let mut first = first;
    loop {
        let mut round: SmallVec<[(usize, Key<'a>, Located); ROUND]> = SmallVec::new();
        for (index, bytes) in keys.by_ref().take(ROUND) {
            let hashed = first.take().unwrap_or_else(|| shard.key(bytes).hashed);
            round.push((index, Key { bytes, hashed }, shard.prefetch_bucket(db, hashed)));
        }
        for (_, _, at) in &round {
            shard.prefetch_words(db, *at);
        }
        for (_, _, at) in &round {
            shard.prefetch_record(db, *at);
        }
        for (index, key, _) in &round {
            act(shard, *index, *key)?;
        }
        if round.len() < ROUND {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests;

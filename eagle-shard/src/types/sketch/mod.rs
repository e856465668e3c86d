//! What the probabilistic types (*sketches*) share.
//!
//! A sketch is stored like a hash. The entry with the empty key is its *header*. The entries depend
//! only on the state that its RDB value has, so a replica has the same ones after a full sync.
//!
//! A command is a function of a [`SketchLookup`] that replies, and returns the entries to write. So
//! the same function is its planner for tiering ([`crate::spec::ValueReads`]).

pub(super) mod pages;

use std::{any::Any, cell::RefCell, collections::BTreeMap, ops::RangeInclusive};

use eagle_resp::{Reply, number::parse_u64};
use smallvec::SmallVec;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128_with_seed};

use self::pages::SparsePages;
use crate::{
    call::{Call, KeySource},
    command::{discard_reply, first_key_at, internal::sources},
    error::Error,
    keyspace::{FoundKey, change::KeyEvent},
    murmur::hash32,
    rdb::{RdbItems, RdbValue},
    shard::Shard,
    spec::{
        BuiltinModule, CommandFlags, CommandRoute, CommandSpec, DataType, KeyFlags, KeySpec,
        MultiKeyPlan, TimeClass,
    },
    tiering::PlannedValue,
    value::{
        CollectionType, CollectionView, EntryRef, HASH, PackedLimits, ValueType,
        defaults::ValueDefaults, derived::DerivedCache, large_collection_id,
    },
};

pub(super) static MODULE: BuiltinModule = BuiltinModule {
    name: "bf",
    version: 80_200,
    valkey_name: Some("bf"),
    libraries: &["redisbloom", "rebloom", "valkeybloom"],
    directive_prefixes: &["bf-", "bf.", "cf-"],
};

/// The first pool format with sketches other than Bloom filters.
pub(super) const SKETCHES_VERSION: u32 = 9;
pub(super) const HEADER_KEY: &[u8] = b"";
/// Enough for the largest capacity at an error rate of 0.1 %. Each snapshot takes time for a
/// filter's whole size, even if it is empty.
const FILTER_BYTES_MAX: u64 = 2 << 30;

/// The size up to which a filter of this size grows. It must not depend on the feature version,
/// which a replica learns at another point of the stream than its primary.
pub(super) const fn growth_bytes_max(bytes: u64) -> u64 {
    if bytes > pages::BYTES_MAX { FILTER_BYTES_MAX } else { pages::BYTES_MAX }
}

/// A merge reads each source as a whole, as often as it is named.
const MERGE_SOURCES_MAX: usize = 2000;
/// A change up to this size is subject only to the usual check of `maxmemory`, before the command.
const UNCHECKED_BYTES_MAX: u64 = 1 << 20;

/// Like [`KeyEvent::MODIFIED`], for a new key. Both trigger `WATCH` and client-side caching, but no
/// keyspace notification.
pub(super) const CREATED: KeyEvent = KeyEvent { name: "created", ..KeyEvent::MODIFIED };

/// The storage of a sketch with this type number and name.
pub(super) const fn collection_type(number: u8, name: &'static str) -> CollectionType {
    CollectionType {
        value_type: ValueType::Collection(number),
        name,
        encodings: ["raw"; 3],
        redis_type: 5,
        // About 1 KiB: a patch of several pages costs more than a record for each.
        packed_limits: |_| &PackedLimits { entries_max: 9, item_bytes_max: 4096, integers_max: 0 },
        ..HASH
    }
}

pub(super) const WRITE_DEFAULTS: CommandSpec = CommandSpec {
    arity: -3,
    flags: CommandFlags::WRITE_DENYOOM,
    route: CommandRoute::Keys(MultiKeyPlan::Single),
    since: "8.0.0",
    keys: &[KeySpec::one(1, KeyFlags::RW_UPDATE)],
    ..CommandSpec::BLANK
};

pub(super) const READ_DEFAULTS: CommandSpec = CommandSpec {
    flags: CommandFlags::READONLY,
    keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
    ..WRITE_DEFAULTS
};

/// For `destination numkeys source...`.
pub(super) const MERGE_DEFAULTS: CommandSpec = CommandSpec {
    arity: -4,
    route: CommandRoute::Keys(MultiKeyPlan::Fetch),
    flags: CommandFlags::WRITE_DENYOOM.union(CommandFlags::MOVABLEKEYS),
    keys: &[KeySpec::one(1, KeyFlags::RW_UPDATE), KeySpec::counted(3, 1, KeyFlags::RO_ACCESS)],
    ..WRITE_DEFAULTS
};

/// Marks a command that uses only the header.
pub(super) const fn fast(spec: &CommandSpec) -> CommandSpec {
    let flags = spec.flags.union(CommandFlags::FAST);
    CommandSpec { flags, complexity: "O(1)", time_class: TimeClass::Constant, ..*spec }
}

/// Spec defaults with the handler and the planner of a [`SketchQuery`] or a [`SketchUpdate`].
/// `GROUP` and `COLLECTION` are those of the caller.
macro_rules! spec {
    (fast $kind:tt $function:expr) => {
        sketch::fast(&sketch::spec!($kind $function))
    };
    (query $function:expr) => {
        sketch::spec!($function, run_query, plan_query, READ_DEFAULTS)
    };
    (update $function:expr) => {
        sketch::spec!($function, run_update, plan_update, WRITE_DEFAULTS)
    };
    ($function:expr, $run:ident, $plan:ident, $defaults:ident) => {
        CommandSpec {
            group: GROUP,
            run: $crate::spec::CommandRunner::Shard(|shard, call| {
                sketch::$run(shard, call, &COLLECTION, $function)
            }),
            value_reads: $crate::spec::ValueReads::Planned(|value, call| {
                sketch::$plan(value, call, &COLLECTION, $function)
            }),
            ..sketch::$defaults
        }
    };
}
pub(super) use spec;

/// The error is that of a key of another type. Commands differ in whether and when they report it.
pub(super) type SketchLookup<'a> = Result<SketchView<'a>, Error>;
/// A read command.
pub(super) type SketchQuery = fn(SketchLookup<'_>, &mut Call<'_>) -> Result<(), Error>;
/// A write command. Its reply is discarded if it fails, or if its change cannot be stored.
pub(super) type SketchUpdate =
    fn(SketchLookup<'_>, &mut Call<'_>, &UpdateContext<'_>) -> UpdateResult;
pub(super) type UpdateResult = Result<SketchChange, Error>;

/// Keys and values in turns. An empty value stands for no entry.
pub(super) type OwnedEntries = RdbItems;

/// The settings of the server that a write depends on.
pub(super) struct UpdateContext<'a> {
    pub(super) defaults: &'a ValueDefaults,
    /// Another server has accepted the command, so the limits for clients do not apply.
    pub(super) is_replicated: bool,
    /// See [`crate::shard::ExecOptions::allows_oversized`].
    allows_oversized: bool,
    change_bytes_max: u64,
}

impl<'a> UpdateContext<'a> {
    /// For the command that the shard is running.
    pub(super) fn of_command(shard: &'a Shard) -> Self {
        Self::new(shard, shard.exec_options.is_replicated, shard.exec_options.allows_oversized)
    }

    fn new(shard: &'a Shard, is_replicated: bool, allows_oversized: bool) -> Self {
        let limit = shard.data_bytes_max().filter(|_| !is_replicated);
        let change_bytes_max = limit.unwrap_or(u64::MAX).max(UNCHECKED_BYTES_MAX);
        Self { defaults: &shard.value_defaults, is_replicated, allows_oversized, change_bytes_max }
    }

    /// Whether a sketch may have any size, because another server has accepted it.
    pub(super) fn allows_any_size(&self) -> bool {
        self.is_replicated && self.allows_oversized
    }

    /// The size of the largest new filter.
    pub(super) fn filter_bytes_max(&self) -> u64 {
        if self.allows_oversized { FILTER_BYTES_MAX } else { pages::BYTES_MAX }
    }

    /// Whether a new filter may have this size.
    pub(super) fn allows_filter(&self, bytes: u64) -> bool {
        bytes <= self.filter_bytes_max() || self.allows_any_size()
    }

    /// Refuses a change that is larger than `maxmemory`. A short item can add many pages, so the
    /// size of the request does not bound it.
    pub(super) fn check_size(&self, pages: &SparsePages<'_>) -> Result<(), Error> {
        (pages.changed_bytes() <= self.change_bytes_max).then_some(()).ok_or(Error::OutOfMemory)
    }
}

/// What a command writes.
pub(super) enum SketchChange {
    None,
    /// These entries change.
    Partial(OwnedEntries),
    /// These entries replace all others.
    Whole(OwnedEntries),
}

/// The entries under a key.
pub(super) enum SketchView<'a> {
    Missing,
    /// With its key, except for a planner, which must not rely on a cached form.
    Stored(CollectionView<'a>, Option<(&'a Shard, FoundKey)>),
    /// A copy from another shard.
    Fetched(BTreeMap<&'a [u8], &'a [u8]>),
}

impl<'a> SketchView<'a> {
    pub(super) fn open(
        shard: &'a Shard,
        found: Option<FoundKey>,
        collection: &'static CollectionType,
    ) -> Result<Self, Error> {
        let Some(found) = found else { return Ok(Self::Missing) };
        Ok(Self::Stored(shard.entries(collection, found)?, Some((shard, found))))
    }

    /// For a large sketch: the cache of derived forms, and its owner there. A write that takes a
    /// form may put back the one for its result.
    pub(super) fn derived_forms(&self) -> Option<(&'a RefCell<DerivedCache>, u64)> {
        let Self::Stored(_, Some((shard, found))) = *self else { return None };
        Some((&shard.derived_forms, large_collection_id(shard.record(found))?.raw()))
    }

    /// Lets `visit` read a form that is cached until the next write. `derive` also returns its
    /// size. No two states of a large sketch of the type may have the same header.
    pub(super) fn with_derived<T: Any + Send>(
        &self,
        derive: impl FnOnce() -> Result<(T, usize), Error>,
        visit: impl FnOnce(&T) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let Self::Stored(_, Some((shard, found))) = *self else { return visit(&derive()?.0) };
        let seed = shard.config().seed;
        let (owner, stamp) = match self.derived_forms() {
            Some((_, id)) => {
                (id, xxh3_128_with_seed(self.get(HEADER_KEY).unwrap_or_default(), seed))
            }
            None => {
                (xxh3_64(shard.record(found).key()), shard.patch_stack(found).content_hash(seed))
            }
        };
        let mut cache = shard.derived_forms.borrow_mut();
        let form = cache.take(owner, stamp).map_or_else(|| derive().map(Box::new), Ok)?;
        let (result, bytes) = (visit(&form.0), form.1);
        cache.put(owner, stamp, form, bytes);
        result
    }

    #[inline]
    pub(super) fn get(&self, key: &[u8]) -> Option<&'a [u8]> {
        match self {
            Self::Missing => None,
            Self::Stored(entries, _) => entries.get(key),
            Self::Fetched(entries) => entries.get(key).copied(),
        }
    }

    /// A header of 64-bit words. `None` if the key does not exist.
    pub(super) fn header<const WORDS: usize>(&self) -> Option<[u64; WORDS]> {
        decode_words(self.get(HEADER_KEY)?)
    }

    pub(super) fn exists(&self) -> bool {
        !matches!(self, Self::Missing)
    }

    /// Visits all entries, in no particular order.
    pub(super) fn for_each(&self, mut emit: impl FnMut(EntryRef<'_>)) {
        match self {
            Self::Missing => {}
            Self::Stored(entries, _) => entries.for_each(emit),
            Self::Fetched(entries) => entries.iter().for_each(|(key, value)| emit((key, value))),
        }
    }
}

pub(super) fn run_query(
    shard: &mut Shard,
    call: &mut Call<'_>,
    collection: &'static CollectionType,
    query: SketchQuery,
) -> Result<(), Error> {
    let found = shard.find_for_read(call.db, first_key_at(shard, call, 1)?, call.now);
    query(SketchView::open(shard, found, collection), call)
}

pub(super) fn plan_query(
    value: &PlannedValue<'_>,
    call: &mut Call<'_>,
    collection: &'static CollectionType,
    query: SketchQuery,
) -> Result<(), Error> {
    query(value.entries(collection).map(|stored| SketchView::Stored(stored, None)), call)
}

pub(super) fn run_update(
    shard: &mut Shard,
    call: &mut Call<'_>,
    collection: &'static CollectionType,
    update: impl FnOnce(SketchLookup<'_>, &mut Call<'_>, &UpdateContext<'_>) -> UpdateResult,
) -> Result<(), Error> {
    let (key, reply_start) = (first_key_at(shard, call, 1)?, call.reply.out.len());
    let found = shard.find(call.db, key, call.now);
    let context = UpdateContext::of_command(shard);
    let view = SketchView::open(shard, found, collection);
    let owner = view.as_ref().ok().and_then(SketchView::derived_forms).map(|forms| forms.1);
    let change = update(view, call, &context);
    let stored = match change {
        Ok(SketchChange::None) => return Ok(()),
        Ok(SketchChange::Partial(entries)) if entries.len() == 0 => Ok(()),
        Ok(SketchChange::Partial(entries)) => {
            shard.update_entries(collection, (call.db, key), found, entries.pairs())
        }
        Ok(SketchChange::Whole(entries)) => {
            shard.overwrite_entries(collection, (call.db, key), found, entries.pairs())
        }
        Err(error) => Err(error),
    };
    if let Some(owner) = owner.filter(|_| stored.is_err()) {
        shard.derived_forms.get_mut().take::<()>(owner, 0);
    }
    stored.map_err(|error| discard_reply(call, reply_start, error))?;
    shard.notify(call.db, key, if found.is_some() { KeyEvent::MODIFIED } else { CREATED });
    Ok(())
}

pub(super) fn plan_update(
    value: &PlannedValue<'_>,
    call: &mut Call<'_>,
    collection: &'static CollectionType,
    update: SketchUpdate,
) -> Result<(), Error> {
    let stored = value.entries(collection)?;
    // The options of the shard are still those of the previous command.
    let context = UpdateContext::new(value.shard, value.shard.is_replica, true);
    let change = update(Ok(SketchView::Stored(stored, None)), call, &context)?;
    if let SketchChange::Partial(entries) = change {
        stored.fetch_items(entries.pairs().map(|(key, _)| key));
    }
    Ok(())
}

pub(super) fn rdb_value(data_type: &'static DataType, entries: &OwnedEntries) -> RdbValue {
    RdbValue::Module(data_type, entries.pairs().map(|it| (it.0.to_vec(), it.1.to_vec())).collect())
}

/// The `count` sources of a merge, on whichever shards.
pub(super) fn merge_sources<'s, 'c: 's>(
    shard: &'s mut Shard,
    call: &Call<'c>,
    collection: &'static CollectionType,
    count: usize,
) -> Result<Vec<SketchView<'s>>, Error> {
    if count > MERGE_SOURCES_MAX {
        return Err(Error::Message("ERR too many source keys"));
    }
    let open = |source| match source {
        KeySource::Local | KeySource::Missing => Ok(SketchView::Missing),
        KeySource::Stored(shard, found) => SketchView::open(shard, Some(found), collection),
        KeySource::Fetched(bytes) => {
            Ok(SketchView::Fetched(sources::fetched_entries(bytes, collection)?.collect()))
        }
    };
    sources::find_all(shard, call, 3..3 + count).map(open).collect()
}

/// The cell of an item in each row of a table with this width. The RDB format fixes the hash.
#[inline]
pub(super) fn row_cells(item: &[u8], width: u64, depth: u64) -> SmallVec<usize, 12> {
    let mut cells = SmallVec::new();
    for row in 0..depth {
        cells.push((row * width + u64::from(hash32(item, row as u32)) % width) as usize);
    }
    cells
}

pub(super) fn decode_words<const WORDS: usize>(bytes: &[u8]) -> Option<[u64; WORDS]> {
    Some(bytes.as_chunks().0.first_chunk::<WORDS>()?.map(u64::from_le_bytes))
}

/// Fails if the key exists, with whichever type.
pub(super) fn require_missing(view: SketchLookup<'_>, error: &'static str) -> Result<(), Error> {
    view.is_ok_and(|view| !view.exists()).then_some(()).ok_or(Error::Message(error))
}

/// Parses an integer in a range.
pub(super) fn integer_in(
    text: &[u8],
    range: RangeInclusive<u64>,
    error: &'static str,
) -> Result<u64, Error> {
    parse_u64(text).filter(|number| range.contains(number)).ok_or(Error::Message(error))
}

/// Writes entries of the map that an `INFO` command replies with.
pub(super) fn reply_fields(fields: &[(&str, u64)], reply: &mut Reply<'_>) {
    for (name, number) in fields {
        reply.simple(name);
        reply.integer(i64::try_from(*number).unwrap_or(i64::MAX));
    }
}

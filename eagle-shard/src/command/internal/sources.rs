//! The input values (*sources*) of multi-key commands, on this shard or on others.
//!
//! A handler gets its inputs here, and need not know where they are stored ([`KeySource`]). If the
//! node (the server layer above the shards) holds all their shards, the handler reads them in
//! place. Otherwise the node locks the keys, and copies values with these commands:
//!
//! | command                                                   | reply                     |
//! | --------------------------------------------------------- | ------------------------- |
//! | `#length key`                                             | members, and 1 if large   |
//! | `#fetch key`                                              | a type tag and the value  |
//! | `#combine keys key... count argument... [index value]...` | the inner command's reply |
//! | `#estimate keys key... count argument...`                 | its work on these keys    |
//! | `#view key...`                                            | `OK`                      |
//! | `#store key event value`                                  | the number of members     |
//!
//! `#combine` gets its shard's keys, the whole command, and the `#fetch` reply for the key at each
//! other `index`. `#compute` is the same for read-only commands. `#result` is the same for a set or
//! sorted set whose destination is on another shard: it replies with the arguments of `#store`.
//!
//! The shard that runs the handler counts the hits and misses of all sources, so they do not depend
//! on where the keys are.

use std::ops::Range;

use eagle_pmem::RecordKind;
use eagle_resp::Args;

use crate::{
    call::{Call, DbId, KeyRef, KeySource, STRING_TAG, UnixMs},
    command::{GENERIC_DEFAULTS, all_commands, args, first_key_at, set, sorted_set},
    error::Error,
    keyspace::{FoundKey, change::KeyEvent},
    offload::WorkEstimate,
    shard::{ExecOptions, Shard},
    spec::{
        CommandFlags, CommandRoute, CommandRunner, CommandSpec, DataType, KeyFlags, KeySpec,
        MultiKeyPlan, ReplEffect, ValueReads,
    },
    tiering::{FetchRequest, PlannedValue},
    types::TYPES,
    value::{
        self, CollectionType, EntryRef, StringRef,
        packed::{PackedItems, write_item},
    },
};

impl<'a> KeySource<'a> {
    /// Its string: `None` if the key does not exist, and an error if it has another type.
    #[inline]
    pub(crate) fn string(self) -> Result<Option<StringRef<'a>>, Error> {
        match self {
            Self::Local | Self::Missing => Ok(None),
            Self::Stored(shard, found) => shard.string(found).map(Some),
            Self::Fetched([STRING_TAG, string @ ..]) => Ok(Some(StringRef::Whole(string))),
            Self::Fetched(_) => Err(Error::WrongType),
        }
    }
}

impl Shard {
    /// Prepares for [`Self::find_source`].
    #[inline]
    pub fn begin_source_reads(&mut self, now: UnixMs, options: ExecOptions) {
        self.set_time(now);
        self.exec_options = options;
    }

    /// Looks up a key that a command on another shard reads in place, and updates its access stamp.
    /// An expired key is missing, and sets `has_expired`: only a command can remove it.
    #[inline]
    pub fn find_source(
        &mut self,
        db: DbId,
        key: KeyRef<'_>,
        has_expired: &mut bool,
    ) -> Option<FoundKey> {
        let found = self.find_even_if_expired(db, key)?;
        let may_expire = found.entry.has_expiry() && !self.exec_options.is_replicated;
        if may_expire && self.has_expired(found, self.now) {
            *has_expired = true;
            return None;
        }
        Some(self.record_access(db, found))
    }

    /// Whether a key has a large value, of many records. Its own record must be in memory.
    #[must_use]
    pub fn has_large_value(&self, db: DbId, key: KeyRef<'_>) -> bool {
        let found = self.find_even_if_expired(db, key);
        found.is_some_and(|found| self.record(found).kind() == RecordKind::Head)
    }
}

/// `#length key`
pub static SOURCE_LENGTH: CommandSpec = CommandSpec {
    name: "#length",
    value_reads: ValueReads::Head,
    run: CommandRunner::Shard(length),
    ..FETCH_VALUE
};

/// `#fetch key`
pub static FETCH_VALUE: CommandSpec = CommandSpec {
    name: "#fetch",
    syntax: "key",
    arity: 2,
    flags: CommandFlags::READONLY,
    keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
    value_reads: ValueReads::Planned(plan_fetch),
    run: CommandRunner::Shard(fetch),
    ..GENERIC_DEFAULTS
};

/// `#combine keys key... count argument... [index value]...`
pub static WRITE_WITH_FETCHED: CommandSpec = CommandSpec {
    name: "#combine",
    repl_effect: ReplEffect::Nested,
    syntax: "keys:integer key... count:integer argument... [data: index value]...",
    arity: -5,
    flags: CommandFlags::WRITE_DENYOOM,
    keys: &[KeySpec::counted(2, 1, KeyFlags::RW_ACCESS_UPDATE)],
    value_reads: ValueReads::Head,
    keyspace_planner: Some(plan_combine),
    run: CommandRunner::Shard(combine),
    ..GENERIC_DEFAULTS
};

/// `#compute keys key... count argument... [index value]...`
pub static READ_WITH_FETCHED: CommandSpec = CommandSpec {
    name: "#compute",
    flags: CommandFlags::READONLY,
    keys: &[KeySpec::counted(2, 1, KeyFlags::RO_ACCESS)],
    ..WRITE_WITH_FETCHED
};

/// `#result keys key... count argument... [index value]...`
pub static FETCH_RESULT: CommandSpec = CommandSpec { name: "#result", ..READ_WITH_FETCHED };

/// `#estimate keys key... count argument...`
pub static ESTIMATE_WORK: CommandSpec = CommandSpec {
    name: "#estimate",
    keyspace_planner: Some(estimate),
    run: CommandRunner::Shard(|shard, call| estimate(shard, call)),
    ..READ_WITH_FETCHED
};

/// `#view key...`
///
/// Accesses the sources of an offloaded command. The node then calls [`Shard::view_keys`].
pub static VIEW_KEYS: CommandSpec = CommandSpec {
    name: "#view",
    syntax: "key...",
    arity: -2,
    keys: &[KeySpec::rest(1, 1, KeyFlags::RO_ACCESS)],
    run: CommandRunner::Shard(access),
    ..SOURCE_LENGTH
};

/// `#use key...`
///
/// Counts a use of the keys of a multi-shard write that changes nothing.
pub static USE_KEYS: CommandSpec = CommandSpec { name: "#use", ..VIEW_KEYS };

const STORE: CommandSpec = CommandSpec {
    name: "#store",
    repl_effect: ReplEffect::Nothing,
    syntax: "key event value",
    arity: 4,
    flags: CommandFlags::WRITE_DENYOOM,
    keys: &[KeySpec::one(1, KeyFlags::OW_UPDATE)],
    value_reads: ValueReads::Head,
    run: CommandRunner::Shard(store),
    ..GENERIC_DEFAULTS
};

/// `#store key event value`
pub static STORE_RESULT: CommandSpec = STORE;

/// The same for a command that is not propagated verbatim.
pub static STORE_AND_PROPAGATE: CommandSpec =
    CommandSpec { repl_effect: ReplEffect::ChangedKeys, ..STORE };

/// The events of the commands that call [`store_entries`], and the types of their results.
static STORE_EVENTS: [(KeyEvent, &CollectionType); 9] = [
    (KeyEvent::SINTERSTORE, &value::SET),
    (KeyEvent::SUNIONSTORE, &value::SET),
    (KeyEvent::SDIFFSTORE, &value::SET),
    (KeyEvent::ZINTERSTORE, &value::SORTED_SET),
    (KeyEvent::ZUNIONSTORE, &value::SORTED_SET),
    (KeyEvent::ZDIFFSTORE, &value::SORTED_SET),
    (KeyEvent::ZRANGESTORE, &value::SORTED_SET),
    (KeyEvent::GEORADIUSSTORE, &value::SORTED_SET),
    (KeyEvent::GEOSEARCHSTORE, &value::SORTED_SET),
];

/// The type tag of a registered type. Its name and its entries follow, as packed items.
const ENTRIES_TAG: u8 = b'e';

fn length(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let found = shard.find_visible(call.db, first_key_at(shard, call, 1)?, call.now);
    let types = [&value::SET, &value::SORTED_SET];
    let set = types.into_iter().find_map(|type_info| shard.entries(type_info, found?).ok());
    let is_large = found.is_some_and(|it| shard.record(it).kind() == RecordKind::Head);
    call.reply.array(2);
    call.reply.integer(set.map_or(0, |set| set.len()) as i64);
    call.reply.integer(i64::from(is_large));
    Ok(())
}

fn access(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    for key in call.args.from(1) {
        shard.find(call.db, shard.key(key), call.now);
    }
    call.reply.ok();
    Ok(())
}

fn fetch(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    let Some(found) = shard.find_for_read(call.db, key, call.now) else {
        call.reply.null();
        return Ok(());
    };
    if let Ok(entries) = shard.entries(&value::SORTED_SET, found) {
        sorted_set::source::write_fetched(entries, &mut call.reply);
        return Ok(());
    }
    if let Some(DataType { collection: type_info, .. }) =
        DataType::of_value(found.value_type()).filter(|it| has_sources(it))
    {
        let mut bytes = vec![ENTRIES_TAG];
        write_item(&mut bytes, type_info.name.as_bytes());
        shard.entries(type_info, found)?.for_each(|(item, value)| {
            write_item(&mut bytes, item);
            write_item(&mut bytes, value);
        });
        call.reply.bulk(&bytes);
        return Ok(());
    }
    match (shard.string(found), shard.entries(&value::SET, found)) {
        (Ok(string), _) => call.reply.bulk_with(string.len() + 1, |out| {
            out.push(STRING_TAG);
            string.for_each(|piece| out.extend_from_slice(piece));
        }),
        (_, Ok(entries)) => set::source::write_fetched(entries, &mut call.reply),
        _ => call.reply.bulk(b"?"),
    }
    Ok(())
}

/// Whether a type has a command that reads values on other shards.
fn has_sources(data_type: &DataType) -> bool {
    data_type.specs().any(|spec| spec.route == CommandRoute::Keys(MultiKeyPlan::Fetch))
}

/// The entries in the `#fetch` reply for a value of a registered type.
pub(crate) fn fetched_entries<'a>(
    fetched: &'a [u8],
    type_info: &'static CollectionType,
) -> Result<impl Iterator<Item = EntryRef<'a>>, Error> {
    let mut items =
        PackedItems::from(fetched.strip_prefix(&[ENTRIES_TAG]).ok_or(Error::WrongType)?, 0);
    items.next().filter(|name| *name == type_info.name.as_bytes()).ok_or(Error::WrongType)?;
    Ok(std::iter::from_fn(move || Some((items.next()?, items.next()?))))
}

/// The inner command of `#combine` with its arguments, and the fetched values.
fn parse_combine<'a>(call: &Call<'a>) -> Result<(&'static CommandSpec, Args<'a>, Args<'a>), Error> {
    let at = 2 + call.spec.key_indices(call.args).count();
    let end = at + 1 + parse_usize(call.arg(at)?)?;
    let (command, fetched) = (call.args.first(end).from(at + 1), call.args.from(end));
    let name = command.get(0).ok_or(Error::Syntax)?;
    let spec =
        all_commands().find(|spec| args::is_keyword(name, spec.name)).ok_or(Error::Syntax)?;
    Ok((spec, command, fetched))
}

fn combine(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let (spec, command, fetched) = parse_combine(call)?;
    let CommandRunner::Shard(run) = spec.run else { return Err(Error::Syntax) };
    let mut sources = vec![KeySource::Local; command.len()];
    for (name, value) in fetched.iter().zip(fetched.iter().skip(1)).step_by(2) {
        *sources.get_mut(parse_usize(name)?).ok_or(Error::Syntax)? =
            if value.is_empty() { KeySource::Missing } else { KeySource::Fetched(value) };
    }
    (call.spec, call.args, call.first_key_hash) = (spec, command, None);
    shard.protect_sources(call);
    call.with_sources(&sources, |call| run(shard, call))
}

fn estimate(shard: &Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let ((spec, args, _), mut total) = (parse_combine(call)?, WorkEstimate::default());
    let local: ahash::AHashSet<_> =
        call.spec.key_indices(call.args).map(|at| &call.args[at]).collect();
    let request = FetchRequest { spec, args, db: call.db, now: call.now };
    for index in spec.key_indices(args).filter(|at| local.contains(&args[*at])) {
        total.add(shard.estimate_work(&request, index));
    }
    call.reply.bulk(&total.to_bytes());
    Ok(())
}

fn store(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let (name, mut items) = (call.arg(2)?, PackedItems::from(call.arg(3)?, 0));
    let kind = STORE_EVENTS.iter().find(|(event, _)| event.name.as_bytes() == name);
    let entries = std::iter::from_fn(move || Some((items.next()?, items.next()?)));
    store_entries(shard, call, 1, *kind.ok_or(Error::Syntax)?, entries)
}

/// Replaces the key at an argument index with a set or sorted set, and replies with its length. An
/// empty one deletes the key. For a key on another shard, replies with the arguments of `#store`.
pub(crate) fn store_entries<'e>(
    shard: &mut Shard,
    call: &mut Call<'_>,
    destination: usize,
    (event, type_info): (KeyEvent, &'static CollectionType),
    entries: impl Iterator<Item = EntryRef<'e>> + Clone,
) -> Result<(), Error> {
    if remote(call.sources, destination).is_some() {
        let mut bytes = Vec::new();
        entries.flat_map(<[_; 2]>::from).for_each(|item| write_item(&mut bytes, item));
        call.reply.array(2);
        call.reply.bulk(event.name.as_bytes());
        call.reply.bulk(&bytes);
        return Ok(());
    }
    let (key, count) = (shard.key(call.arg(destination)?), entries.clone().count());
    let old = shard.find(call.db, key, call.now);
    if count > 0 {
        shard.replace_entries(type_info, call.db, key, old, entries)?;
        shard.notify_overwrite(call.db, key, old);
        shard.notify(call.db, key, event);
    } else if let Some(found) = old {
        shard.remove(call.db, key, found);
        shard.notify(call.db, key, KeyEvent::DEL);
    }
    call.reply.integer(count as i64);
    Ok(())
}

/// The source of the key at an argument index, if that is on another shard.
#[inline]
fn remote<'a>(sources: &[KeySource<'a>], index: usize) -> Option<KeySource<'a>> {
    sources.get(index).copied().filter(|source| !matches!(source, KeySource::Local))
}

/// Like [`Shard::find_for_read`], for the key at an argument index, on whichever shard.
#[inline]
pub(crate) fn find<'s, 'c: 's>(
    shard: &'s mut Shard,
    call: &Call<'c>,
    index: usize,
    key: KeyRef<'_>,
) -> KeySource<'s> {
    let Some(source) = remote(call.sources, index) else {
        let found = shard.find_for_read(call.db, key, call.now);
        return found.map_or(KeySource::Missing, |found| KeySource::Stored(shard, found));
    };
    match source {
        KeySource::Missing => shard.record_miss(call.db, key),
        _ => shard.record_hit(),
    }
    source
}

/// The same for the keys at these indices, in order.
pub(crate) fn find_all<'s, 'c: 's>(
    shard: &'s mut Shard,
    call: &Call<'c>,
    keys: Range<usize>,
) -> impl Iterator<Item = KeySource<'s>> + use<'s, 'c> {
    // Removing an expired key moves no record, so the earlier keys can still be read.
    let (sources, mut local) = (call.sources, Vec::with_capacity(keys.len()));
    for (index, bytes) in keys.clone().zip(call.args.from(keys.start)) {
        let mut found = None;
        match remote(sources, index) {
            None => found = shard.find_for_read(call.db, shard.key(bytes), call.now),
            Some(KeySource::Missing) => shard.record_miss(call.db, shard.key(bytes)),
            Some(_) => shard.record_hit(),
        }
        local.push(found);
    }
    let shard = &*shard;
    keys.zip(local).map(move |(index, found)| {
        let local = found.map_or(KeySource::Missing, |found| KeySource::Stored(shard, found));
        remote(sources, index).unwrap_or(local)
    })
}

fn parse_usize(argument: &[u8]) -> Result<usize, Error> {
    usize::try_from(args::integer(argument)?).map_err(|_| Error::Syntax)
}

/// The strings under the keys at these indices, in order: `None` for a key that does not exist, an
/// error for one of another type.
pub(crate) fn strings<'s, 'c: 's>(
    shard: &'s mut Shard,
    call: &Call<'c>,
    keys: Range<usize>,
) -> Vec<Result<Option<StringRef<'s>>, Error>> {
    find_all(shard, call, keys).map(KeySource::string).collect()
}

fn plan_fetch(value: &PlannedValue<'_>, _: &mut Call<'_>) -> Result<(), Error> {
    let types = [&value::SORTED_SET, &value::SET];
    let registered = TYPES.iter().filter(|it| has_sources(it)).map(|it| it.collection);
    match types.into_iter().chain(registered).find_map(|type_info| value.entries(type_info).ok()) {
        Some(entries) => entries.fetch_all(),
        None => value.fetch_bytes(0..usize::MAX)?,
    }
    Ok(())
}

/// The inner command's planner does not know the fetched values, so its inputs are fetched whole.
fn plan_combine(shard: &Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let (spec, args, _) = parse_combine(call)?;
    for index in spec.key_indices(args) {
        if let Some(found) = shard.fetch_key(call.db, shard.key(&args[index]))
            && spec.reads_value(args, index)
        {
            PlannedValue::new(shard, call, index, found).fetch_all();
        }
    }
    Ok(())
}

//! The input values (*sources*) of multi-key commands, on this shard or on others.
//!
//! A handler gets its inputs here, and need not know where they are stored. If its keys are on
//! several shards, the node (the server layer above the shards) locks them all and runs two steps:
//!
//! | command                                                   | reply                    |
//! | --------------------------------------------------------- | ------------------------ |
//! | `#fetch key`                                              | a type tag and the value |
//! | `#combine keys key... count argument... [index value]...` | that of the command      |
//!
//! `#combine` runs on the shard of the command's first key, so a result is stored on the right
//! shard. It gets that shard's keys, the whole command, and the `#fetch` reply for the key at each
//! other `index`. `#compute` is the same for read-only commands.
//!
//! To be read across shards, a type needs a tag and a function like `strings`.

use std::ops::{ControlFlow, Range};

use eagle_resp::Args;

use crate::{
    call::{Call, FetchedValues},
    command::{GENERIC_DEFAULTS, all_commands, args, first_key_at, set, sorted_set},
    error::Error,
    keyspace::FoundKey,
    shard::Shard,
    spec::{CommandFlags, CommandRunner, CommandSpec, KeyFlags, KeySpec, ReplEffect, ValueReads},
    tiering::PlannedValue,
    value::{self, StringRef, packed::write_item},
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

/// The type tag of a string.
const STRING_TAG: u8 = b's';
/// The type tag of a list.
pub(crate) const LIST_TAG: u8 = b'l';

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
    if let Ok(list) = shard.entries(&value::LIST, found) {
        let mut bytes = vec![LIST_TAG];
        bytes.extend_from_slice(&(list.len() as u64).to_le_bytes());
        // All items from index 0 on, not in reverse. Each is written with its length.
        list.for_each_list_item(0, false, |item| {
            write_item(&mut bytes, item);
            ControlFlow::Continue(())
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
    for at in (0..fetched.len()).step_by(2) {
        let (name, value) = (&fetched[at], fetched[at + 1].to_vec());
        // A name with `=` stands for a key that a `SORT` pattern names, and has no argument index.
        if name.starts_with(b"=") {
            shard.fetched_values.derived.insert(name.to_vec(), value);
        } else {
            shard.fetched_values.by_arg_index.push((parse_usize(name)?, value));
        }
    }
    (call.spec, call.args) = (spec, command);
    let result = run(shard, call);
    shard.fetched_values = FetchedValues::default();
    result
}

/// Looks up the keys at these indices on this shard, in order.
pub(crate) fn find_all(
    shard: &mut Shard,
    call: &Call<'_>,
    keys: Range<usize>,
) -> Vec<Option<FoundKey>> {
    // The first pass counts hits and removes expired keys. After it, no entry moves.
    for (index, bytes) in keys.clone().zip(call.args.from(keys.start)) {
        if shard.fetched_values.get(index).is_none() {
            shard.find_for_read(call.db, shard.key(bytes), call.now);
        }
    }
    let found = keys.filter_map(|index| call.args.get(index));
    found.map(|bytes| shard.find(call.db, shard.key(bytes), call.now)).collect()
}

fn parse_usize(argument: &[u8]) -> Result<usize, Error> {
    usize::try_from(args::integer(argument)?).map_err(|_| Error::Syntax)
}

/// The strings under the keys at these indices, in order: `None` for a key that does not exist, an
/// error for one of another type.
pub(crate) fn strings<'s>(
    shard: &'s mut Shard,
    call: &Call<'_>,
    keys: Range<usize>,
) -> Vec<Result<Option<StringRef<'s>>, Error>> {
    let found = find_all(shard, call, keys.clone());
    let shard = &*shard;
    let to_value = |(index, found)| match (shard.fetched_values.get(index), found) {
        (Some([]), _) => Ok(None),
        (Some([STRING_TAG, string @ ..]), _) => Ok(Some(StringRef::Whole(string))),
        (Some(_), _) => Err(Error::WrongType),
        (None, Some(found)) => shard.string(found).map(Some),
        (None, None) => Ok(None),
    };
    keys.zip(found).map(to_value).collect()
}

fn plan_fetch(value: &PlannedValue<'_>, _: &mut Call<'_>) -> Result<(), Error> {
    let types = [&value::SORTED_SET, &value::LIST, &value::SET];
    match types.into_iter().find_map(|type_info| value.entries(type_info).ok()) {
        Some(entries) => entries.fetch_all(),
        None => value.fetch_bytes(0..usize::MAX)?,
    }
    Ok(())
}

/// The inner command's planner does not know the fetched values, so its inputs are fetched whole.
/// It looks up the keys of other shards here too.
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

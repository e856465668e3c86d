//! `XGROUP`: creates, repositions and destroys consumer groups, and manages their consumers.
//!
//! A `StreamView` buffers a command's changes, and `Shard::change_stream` writes them. A group's
//! `read` is its `entries-read` counter, `None` if unknown.

use super::{STREAM_DEFAULTS, ids, reply_no_group, reply_subcommand_error, write_help};
use crate::{
    call::{Call, KeyRef},
    command::{
        args::{self, OptionParser, is_keyword},
        first_key_at,
    },
    error::Error,
    keyspace::{FoundKey, change::KeyEvent},
    shard::Shard,
    spec::{
        AclCategories, CommandFlags, CommandRoute, CommandRunner, CommandSpec, KeyFlags, KeySpec,
        TimeClass, ValueReads, WorkBound,
    },
    tiering::PlannedValue,
    value::stream::{ConsumerGroup, StreamId},
};

pub(in crate::command) const COMMANDS: &[CommandSpec] = &[CommandSpec {
    name: "xgroup",
    arity: -2,
    flags: CommandFlags::empty(),
    categories: AclCategories::empty(),
    route: CommandRoute::Local,
    since: "5.0.0",
    complexity: "See each subcommand.",
    summary: "Manages the consumer groups of a stream.",
    subcommands: &[
        CommandSpec {
            name: "xgroup|create",
            work: WorkBound::Arguments,
            syntax: "key group {id-selector: id | $:new-id} [MKSTREAM] [ENTRIESREAD \
                     entriesread:integer]",
            arity: -5,
            flags: CommandFlags::WRITE_DENYOOM,
            keys: &[KeySpec::one(2, KeyFlags::RW_INSERT)],
            since: "5.0.0",
            complexity: "O(1)",
            time_class: TimeClass::Constant,
            summary: "Adds a group that reads the entries after a given ID.",
            history: &[("7.0.0", "The group's count of read entries can be given.")],
            value_reads: ValueReads::Planned(plan_group),
            run: CommandRunner::Shard(create),
            ..STREAM_DEFAULTS
        },
        CommandSpec {
            name: "xgroup|createconsumer",
            work: WorkBound::Arguments,
            syntax: "key group consumer",
            arity: 5,
            flags: CommandFlags::WRITE_DENYOOM,
            keys: &[KeySpec::one(2, KeyFlags::RW_INSERT)],
            since: "6.2.0",
            complexity: "O(1)",
            time_class: TimeClass::Constant,
            summary: "Registers a consumer with a group before its first read.",
            value_reads: ValueReads::Planned(plan_consumer),
            run: CommandRunner::Shard(create_consumer),
            ..STREAM_DEFAULTS
        },
        CommandSpec {
            name: "xgroup|delconsumer",
            work: WorkBound::Unbounded,
            syntax: "key group consumer",
            arity: 5,
            flags: CommandFlags::WRITE,
            keys: &[KeySpec::one(2, KeyFlags::RW.union(KeyFlags::DELETE))],
            since: "5.0.0",
            complexity: "O(1)",
            time_class: TimeClass::Constant,
            summary: "Drops a consumer, and returns how many entries it had pending.",
            value_reads: ValueReads::Planned(plan_removal),
            run: CommandRunner::Shard(delete_consumer),
            ..STREAM_DEFAULTS
        },
        CommandSpec {
            name: "xgroup|destroy",
            work: WorkBound::Unbounded,
            syntax: "key group",
            arity: 4,
            flags: CommandFlags::WRITE,
            keys: &[KeySpec::one(2, KeyFlags::RW.union(KeyFlags::DELETE))],
            since: "5.0.0",
            complexity: "O(N) for a group with N pending entries",
            summary: "Drops a group with its consumers and its pending entries list.",
            value_reads: ValueReads::Planned(plan_removal),
            run: CommandRunner::Shard(destroy),
            ..STREAM_DEFAULTS
        },
        CommandSpec {
            name: "xgroup|help",
            work: WorkBound::Arguments,
            arity: 2,
            flags: CommandFlags::LOADING.union(CommandFlags::STALE),
            route: CommandRoute::Local,
            since: "5.0.0",
            complexity: "O(1)",
            time_class: TimeClass::Constant,
            summary: "Lists the subcommands of XGROUP.",
            run: CommandRunner::Shard(help),
            ..STREAM_DEFAULTS
        },
        CommandSpec {
            name: "xgroup|setid",
            work: WorkBound::Arguments,
            syntax: "key group {id-selector: id | $:new-id} [ENTRIESREAD entriesread:integer]",
            arity: -5,
            flags: CommandFlags::WRITE,
            keys: &[KeySpec::one(2, KeyFlags::RW_UPDATE)],
            since: "5.0.0",
            complexity: "O(1)",
            time_class: TimeClass::Constant,
            summary: "Makes a group continue reading after a given ID.",
            history: &[("7.0.0", "The group's count of read entries can be given.")],
            value_reads: ValueReads::Planned(plan_group),
            run: CommandRunner::Shard(set_id),
            ..STREAM_DEFAULTS
        },
    ],
    run: CommandRunner::Container,
    ..STREAM_DEFAULTS
}];

const HELP: [&str; 17] = [
    "XGROUP <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "CREATE <key> <groupname> <id|$> [option]",
    "    Add a group that reads the entries after <id>, or with $ only future ones.",
    "    * MKSTREAM",
    "      Accept a missing key, which becomes a stream without entries.",
    "    * ENTRIESREAD entries_read",
    "      Count this many entries as already read when computing the lag.",
    "CREATECONSUMER <key> <groupname> <consumer>",
    "    Register a consumer before its first read.",
    "DELCONSUMER <key> <groupname> <consumer>",
    "    Drop a consumer. Its entries are no longer pending.",
    "DESTROY <key> <groupname>",
    "    Drop a group with its consumers and its pending entries list.",
    "SETID <key> <groupname> <id|$> [ENTRIESREAD entries_read]",
    "    Make a group continue reading after <id>.",
    "HELP",
    "    List these subcommands.",
];

const NO_KEY: Error = Error::Message(
    "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use \
     the MKSTREAM option to create an empty stream automatically.",
);
const BAD_READ: Error = Error::Message("ERR value for ENTRIESREAD must be positive or -1");
const BUSY: Error = Error::Message("BUSYGROUP Consumer Group name already exists");

fn help(_: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    write_help(&mut call.reply, &HELP);
    Ok(())
}

/// The options of `CREATE` and `SETID`.
#[derive(Default)]
struct GroupOptions {
    makes_stream: bool,
    read: Option<u64>,
    /// The subcommand has too many arguments. This error is reported last.
    has_extra_args: bool,
}

impl GroupOptions {
    /// `ENTRIESREAD`: a group cannot have read more entries than were added.
    fn entries_read(&self, added: u64) -> Option<u64> {
        self.read.map(|read| read.min(added))
    }

    /// `None` for an unknown option.
    fn parse(call: &Call<'_>, creates: bool) -> Result<Option<Self>, Error> {
        let mut parsed = Self {
            has_extra_args: call.args.len() > if creates { 8 } else { 7 },
            ..Self::default()
        };
        let mut options = OptionParser::new(call.args, 5);
        while let Some(option) = options.next() {
            if creates && is_keyword(option, "MKSTREAM") {
                parsed.makes_stream = true;
            } else if is_keyword(option, "ENTRIESREAD")
                && let Some(text) = options.next()
            {
                parsed.read = match args::integer(text)? {
                    -1 => None,
                    read => Some(u64::try_from(read).map_err(|_| BAD_READ)?),
                };
            } else {
                return Ok(None);
            }
        }
        Ok(Some(parsed))
    }
}

/// Parses the last-delivered ID of a group. `$` means `last`.
fn parse_start_id(
    text: &[u8],
    last: StreamId,
    parse: fn(&[u8], u64) -> Result<StreamId, Error>,
) -> Result<StreamId, Error> {
    if text == b"$" { Ok(last) } else { parse(text, 0) }
}

fn create(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let Some(options) = GroupOptions::parse(call, true)? else {
        reply_subcommand_error(call, "XGROUP");
        return Ok(());
    };
    let (key, name) = (first_key_at(shard, call, 2)?, call.arg(3)?);
    let old = shard.find(call.db, key, call.now);
    let mut stream = shard.stream(old)?;
    if old.is_none() && !options.makes_stream {
        return Err(NO_KEY);
    }
    if options.has_extra_args {
        reply_subcommand_error(call, "XGROUP");
        return Ok(());
    }
    let last = parse_start_id(call.arg(4)?, stream.metadata().last_id, ids::parse)?;
    if stream.group(name).is_some() {
        return Err(BUSY);
    }
    if old.is_none() {
        let mut meta = stream.metadata();
        // A new stream gets the configured limits for idempotent producers (`XADD ... IDMP`).
        meta.producers = shard.value_defaults.producer_settings();
        stream.set_metadata(meta);
    }
    stream.add_group(name, last, options.entries_read(stream.metadata().entries_added));
    let changes = stream.into_changes();
    shard.change_stream(call.db, key, old, &changes)?;
    let event =
        if old.is_some() { KeyEvent::XGROUP_CREATE } else { KeyEvent::XGROUP_CREATE_STREAM };
    shard.notify(call.db, key, event);
    call.reply.ok();
    Ok(())
}

/// Looks up the subcommand's stream and group. If the group does not exist, writes the error reply
/// and returns `None`.
fn find_group<'a>(
    shard: &mut Shard,
    call: &mut Call<'a>,
) -> Result<Option<(KeyRef<'a>, FoundKey, ConsumerGroup)>, Error> {
    let (key, name) = (first_key_at(shard, call, 2)?, call.arg(3)?);
    let old = shard.find(call.db, key, call.now);
    let group = shard.stream(old)?.group(name);
    let found = old.ok_or(NO_KEY)?;
    if group.is_none() {
        reply_no_group(
            call,
            [b"No such consumer group '", name, b"' for key name '", key.bytes, b"'"],
        );
    }
    Ok(group.map(|group| (key, found, group)))
}

fn set_id(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let Some(options) = GroupOptions::parse(call, false)? else {
        reply_subcommand_error(call, "XGROUP");
        return Ok(());
    };
    let Some((key, found, group)) = find_group(shard, call)? else { return Ok(()) };
    if options.has_extra_args {
        reply_subcommand_error(call, "XGROUP");
        return Ok(());
    }
    let mut stream = shard.stream(Some(found))?;
    let last_delivered = parse_start_id(call.arg(4)?, stream.metadata().last_id, ids::parse_any)?;
    let read = options.entries_read(stream.metadata().entries_added);
    stream.set_group(call.arg(3)?, ConsumerGroup { last_delivered, read, ..group });
    let changes = stream.into_changes();
    shard.change_stream(call.db, key, Some(found), &changes)?;
    shard.notify(call.db, key, KeyEvent::XGROUP_SETID);
    call.reply.ok();
    Ok(())
}

fn destroy(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let (key, name) = (first_key_at(shard, call, 2)?, call.arg(3)?);
    let old = shard.find(call.db, key, call.now);
    let group = shard.stream(old)?.group(name);
    let found = old.ok_or(NO_KEY)?;
    if let Some(group) = group {
        shard.remove_group((call.db, key), found, (name, group))?;
        shard.notify(call.db, key, KeyEvent::XGROUP_DESTROY);
    }
    call.reply.integer(i64::from(group.is_some()));
    Ok(())
}

fn create_consumer(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let Some((key, found, mut group)) = find_group(shard, call)? else { return Ok(()) };
    let mut stream = shard.stream(Some(found))?;
    let name = call.arg(4)?;
    let is_new = stream.consumer(group, name).is_none();
    if is_new {
        stream.add_consumer((call.arg(3)?, &mut group), name, call.now.0);
        let changes = stream.into_changes();
        shard.change_stream(call.db, key, Some(found), &changes)?;
        shard.notify(call.db, key, KeyEvent::XGROUP_CREATECONSUMER);
    }
    call.reply.integer(i64::from(is_new));
    Ok(())
}

fn delete_consumer(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let Some((key, found, group)) = find_group(shard, call)? else { return Ok(()) };
    let name = call.arg(4)?;
    let mut pending = 0;
    if let Some(consumer) = shard.stream(Some(found))?.consumer(group, name) {
        let (at, consumer) = ((call.db, key), (name, consumer));
        pending = shard.remove_consumer(at, found, group, consumer)?;
        shard.notify(call.db, key, KeyEvent::XGROUP_DELCONSUMER);
    }
    call.reply.integer(pending as i64);
    Ok(())
}

fn plan_group(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let mut stream = value.stream()?;
    stream.add_group(call.arg(3)?, StreamId::ZERO, None);
    stream.fetch_changes(None);
    Ok(())
}

fn plan_consumer(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let (mut stream, name) = (value.stream()?, call.arg(3)?);
    if let Some(mut group) = stream.group(name) {
        stream.add_consumer((name, &mut group), call.arg(4)?, call.now.0);
        stream.fetch_changes(None);
    }
    Ok(())
}

fn plan_removal(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let (stream, name) = (value.stream()?, call.arg(3)?);
    if let Some(group) = stream.group(name) {
        stream.fetch_group_removal((name, group), call.args.get(4));
    }
    Ok(())
}

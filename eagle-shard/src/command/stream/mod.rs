//! Basic stream commands: `XADD`, `XLEN`, `XTRIM` and `XSETID`.
//!
//! - [`delete`] deletes entries by ID;
//! - [`range`] returns the entries between two IDs;
//! - [`read`] delivers new entries, with or without a consumer group;
//! - [`group`] manages groups and consumers, [`pending`] the pending entries list (PEL), and
//!   [`claim`] and [`release`] hand pending entries to other consumers;
//! - [`producers`] implements idempotent producers;
//! - [`wait`] lets clients block for new entries;
//! - [`info`] implements `XINFO`;
//! - `ids` parses IDs, and `trim` the trimming options.
//!
//! Replies and errors match those of Redis.
//!
//! A `StreamView` buffers a command's changes, and `Shard::change_stream` writes them.
//! `meta.producers` has the settings and counters of idempotent producers (`IDMP`). Replicas get
//! `XADD` with the generated ID, and `XTRIM` with the resulting length.

use eagle_resp::Reply;

use super::{
    args::{self, OptionParser, is_keyword},
    first_key_at,
};
use crate::{
    call::{Call, KeyRef},
    error::Error,
    keyspace::{FoundKey, change::KeyEvent},
    shard::Shard,
    spec::{
        AclCategories, CommandFlags, CommandGroup, CommandRoute, CommandRunner, CommandSpec,
        KeyFlags, KeySpec, MultiKeyPlan, ReplEffect, TimeClass, ValueReads, WorkBound,
    },
    tiering::PlannedValue,
    value::stream::{FIELDS_BYTES_MAX, IdempotencyKey, StreamId, StreamView, encode_fields},
};

pub mod claim;
pub mod delete;
pub(super) mod effect;
pub mod group;
mod ids;
pub mod info;
pub mod pending;
pub mod producers;
pub mod range;
pub mod read;
pub mod release;
mod trim;
pub mod wait;

use trim::{NewId, RefPolicy};

/// Spec defaults for stream commands.
const STREAM_DEFAULTS: CommandSpec = CommandSpec {
    categories: AclCategories::STREAM,
    route: CommandRoute::Keys(MultiKeyPlan::Single),
    group: CommandGroup::Stream,
    ..CommandSpec::BLANK
};

pub(super) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "xadd",
        work: WorkBound::Arguments,
        repl_effect: ReplEffect::StreamAdd,
        syntax: "key [NOMKSTREAM@6.2.0] [condition@8.2.0: KEEPREF | DELREF | ACKED] \
                 [idmp@8.6.0: IDMPAUTO producer-id | IDMP {idmp-ids: producer-id idempotent-id}] \
                 [trim: {strategy: MAXLEN | MINID@6.2.0} [operator: =:equal | ~:approximately] \
                 threshold [LIMIT@6.2.0 count]] {id-selector: *:auto-id | id} {data: field \
                 value}...",
        arity: -5,
        flags: CommandFlags::WRITE_DENYOOM_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RW_UPDATE)
            .with_notes("Trimming may remove entries, so this is more than an insertion")],
        tips: &["nondeterministic_output"],
        since: "5.0.0",
        complexity: "O(1), plus O(N) to trim N entries",
        time_class: TimeClass::NearlyConstant,
        summary: "Adds an entry to the end of a stream and returns its ID. It can also trim.",
        history: &[
            ("6.2.0", "New options: `NOMKSTREAM`, `MINID`, `LIMIT`."),
            ("7.0.0", "An ID of `<ms>-*` gets the next sequence number."),
            ("8.2.0", "New options: `KEEPREF`, `DELREF`, `ACKED`."),
            ("8.6.0", "New options: `IDMP`, `IDMPAUTO`."),
        ],
        value_reads: ValueReads::Planned(plan_add),
        run: CommandRunner::Shard(xadd),
        ..STREAM_DEFAULTS
    },
    CommandSpec {
        name: "xlen",
        work: WorkBound::Arguments,
        syntax: "key",
        arity: 2,
        flags: CommandFlags::READ_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RO)],
        since: "5.0.0",
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Counts the entries of a stream.",
        value_reads: ValueReads::Planned(|value, _| value.stream().map(|stream| _ = stream.len())),
        run: CommandRunner::Shard(xlen),
        ..STREAM_DEFAULTS
    },
    CommandSpec {
        name: "xtrim",
        work: WorkBound::RemovalCursor(trim::slice_trim),
        repl_effect: ReplEffect::StreamTrim,
        syntax: "key {trim: {strategy: MAXLEN | MINID@6.2.0} [operator: =:equal | ~:approximately] \
                 threshold [LIMIT@6.2.0 count] [condition@8.2.0: KEEPREF | DELREF | ACKED]}",
        arity: -4,
        flags: CommandFlags::WRITE,
        keys: &[KeySpec::one(1, KeyFlags::RW.union(KeyFlags::DELETE))],
        tips: &["nondeterministic_output"],
        since: "5.0.0",
        complexity: "O(N) for N dropped entries",
        summary: "Drops the oldest entries of a stream, down to a length or up to an ID.",
        history: &[
            ("6.2.0", "New options: `MINID`, `LIMIT`."),
            ("8.2.0", "New options: `KEEPREF`, `DELREF`, `ACKED`."),
        ],
        value_reads: ValueReads::Planned(plan_trim),
        run: CommandRunner::Shard(xtrim),
        ..STREAM_DEFAULTS
    },
    CommandSpec {
        name: "xsetid",
        work: WorkBound::Arguments,
        syntax: "key last-id [ENTRIESADDED@7.0.0 entries-added:integer] [MAXDELETEDID@7.0.0 \
                 max-deleted-id]",
        arity: -3,
        flags: CommandFlags::WRITE_DENYOOM_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RW_UPDATE)],
        since: "5.0.0",
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Overwrites the last generated ID of a stream, and optionally its counters.",
        history: &[(
            "7.0.0",
            "The count of added entries and the highest deleted ID can be given.",
        )],
        value_reads: ValueReads::Planned(plan_set_id),
        run: CommandRunner::Shard(xsetid),
        ..STREAM_DEFAULTS
    },
];

const ZERO_ID: Error = Error::Message("ERR The ID specified in XADD must be greater than 0-0");
const NO_MORE_IDS: Error =
    Error::Message("ERR The stream has exhausted the last possible ID, unable to add more items");
const OLD_ID: Error = Error::Message(
    "ERR The ID specified in XADD is equal or smaller than the target stream top item",
);
const TOO_LARGE: Error = Error::Message("ERR Elements are too large to be stored");
const NEGATIVE_ADDED: Error = Error::Message("ERR entries_added must be positive");
const BELOW_GIVEN: Error = Error::Message(
    "ERR The ID specified in XSETID is smaller than the provided max_deleted_entry_id",
);
const BELOW_DELETED: Error =
    Error::Message("ERR The ID specified in XSETID is smaller than current max_deleted_entry_id");
const BELOW_LAST: Error =
    Error::Message("ERR The ID specified in XSETID is smaller than the target stream top item");
const BELOW_LENGTH: Error = Error::Message(
    "ERR The entries_added specified in XSETID is smaller than the target stream length",
);

/// Opens a stream for reading, if the key exists. Counts a hit or a miss.
fn open_stream<'s>(
    shard: &'s mut Shard,
    call: &Call<'_>,
    key: KeyRef<'_>,
) -> Result<Option<StreamView<'s>>, Error> {
    match shard.find_for_read(call.db, key, call.now) {
        Some(found) => shard.stream(Some(found)).map(Some),
        None => Ok(None),
    }
}

/// Writes a command's changes to its stream, if there are any.
fn apply_changes(
    shard: &mut Shard,
    call: &Call<'_>,
    key: KeyRef<'_>,
    old: Option<FoundKey>,
    changes: &crate::value::stream::StreamChanges,
) -> Result<(), Error> {
    if changes.is_empty() { Ok(()) } else { shard.change_stream(call.db, key, old, changes) }
}

/// Replies with a `NOGROUP` error, whose text depends on the command.
fn reply_no_group(call: &mut Call<'_>, parts: [&[u8]; 5]) {
    let mut line = b"NOGROUP ".to_vec();
    // As in C, each string ends at a zero byte.
    parts
        .iter()
        .for_each(|part| line.extend(part.split(|byte| *byte == 0).next().unwrap_or_default()));
    call.reply.error_bytes(&line);
}

/// Replies with the error for a subcommand's invalid arguments.
fn reply_subcommand_error(call: &mut Call<'_>, container: &str) {
    let name: Vec<u8> = call.args.get(1).unwrap_or_default().iter().copied().take(128).collect();
    let mut line = b"ERR unknown subcommand or wrong number of arguments for '".to_vec();
    line.extend_from_slice(&name);
    line.extend_from_slice(format!("'. Try {container} HELP.").as_bytes());
    call.reply.error_bytes(&line);
}

/// Writes the help of a container.
fn write_help(reply: &mut Reply<'_>, lines: &[&str]) {
    reply.array(lines.len());
    lines.iter().for_each(|line| reply.simple(line));
}

/// The options, the ID and the fields of `XADD`. A command from the primary is parsed more
/// leniently (`parse_executed`; the flag is `is_xadd`).
fn parse_xadd<'a>(
    call: &Call<'a>,
    is_replicated: bool,
) -> Result<(trim::TrimOptions<'a>, NewId, eagle_resp::Args<'a>), Error> {
    let options = match is_replicated {
        true => trim::TrimOptions::parse_executed(call.args, true)?,
        false => trim::TrimOptions::parse(call.args, true)?,
    };
    let arity = Error::Arity(call.spec.name);
    let (id, fields_at) = options.id.ok_or(arity)?;
    let fields = call.args.from(fields_at);
    if fields.is_empty() || fields.len() % 2 == 1 {
        return Err(arity);
    }
    if id == NewId::Explicit(StreamId::ZERO) {
        return Err(ZERO_ID);
    }
    Ok((options, id, fields))
}

/// `removed_stream_ids` passes the IDs trimmed with `DELREF` or `ACKED` to replication.
fn xadd(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let (options, id, fields) = parse_xadd(call, shard.exec_options.is_replicated)?;
    let key = first_key_at(shard, call, 1)?;
    let old = shard.find(call.db, key, call.now);
    let limits = shard.config().packed_limits.stream;
    let mut stream = shard.stream(old)?;
    if old.is_none() && options.no_mkstream {
        call.reply.null();
        return Ok(());
    }
    let name = producers::idempotent_id(shard, options.idmp, fields);
    let sent = options.idmp.map(|(producer, _)| IdempotencyKey { producer, id: &name });
    let mut meta = stream.metadata();
    meta.producers = old.map_or(shard.value_defaults.producer_settings(), |_| meta.producers);
    let find = |now_ms| producers::find_duplicate(&stream, (options.idmp, fields), now_ms);
    let duplicate = match sent {
        // The primary has decided. Redis propagates a duplicate with `*`, and others with an ID. At
        // time 0, no idempotent ID has expired.
        Some(_) if shard.exec_options.is_replicated => {
            (id == NewId::Auto && old.is_some()).then(|| find(0).unwrap_or(meta.last_id))
        }
        sent => sent.and_then(|_| find(call.now.0)),
    };
    if let Some(id) = duplicate {
        // A duplicate need not be propagated to replicas.
        meta.producers.duplicates += 1;
        stream.set_metadata(meta);
        let changes = stream.into_changes();
        apply_changes(shard, call, key, old, &changes)?;
        ids::write(id, &mut call.reply);
        return Ok(());
    }
    let id = new_id(id, meta.last_id, call.now.0)?;
    let bytes_max = fields.bytes_len() + 5 * fields.len();
    if bytes_max > FIELDS_BYTES_MAX {
        return Err(TOO_LARGE);
    }
    (meta.last_id, meta.entries_added) = (id, meta.entries_added + 1);
    meta.producers.added += u64::from(sent.is_some());
    let mut trimmed =
        options.trim.map_or(0, |trim| trim.entries_to_trim(&stream, Some((id, fields)), &limits));
    let is_plain = sent.is_none()
        && (trimmed == 0 || options.policy == RefPolicy::KeepRef && trimmed <= stream.len());
    if old.is_some()
        && is_plain
        && let Some(change) = stream.plan_end_change(trimmed, Some((id, bytes_max)))
    {
        let fields = encode_fields(fields.iter());
        shard.change_stream_ends(change, Some((&meta, &fields)))?;
        shard.removed_stream_ids.clear();
    } else {
        stream.set_metadata(meta);
        let removed = add_and_trim(&mut stream, &options, (id, fields), trimmed);
        if options.policy == RefPolicy::Acked && stream.group_count() > 0 {
            trimmed = removed.len();
        }
        sent.into_iter().for_each(|sent| stream.track_idempotent(sent, id, call.now.0));
        let changes = stream.into_changes();
        shard.change_stream(call.db, key, old, &changes)?;
        shard.removed_stream_ids = removed;
    }
    shard.notify(call.db, key, KeyEvent::XADD);
    if trimmed > 0 {
        shard.notify(call.db, key, KeyEvent::XTRIM);
    }
    ids::write(id, &mut call.reply);
    Ok(())
}

/// Adds an entry, unless it is among the `trimmed` first ones, and removes those. Returns what
/// [`trim::TrimSpec::apply`] does.
fn add_and_trim(
    stream: &mut StreamView<'_>,
    options: &trim::TrimOptions<'_>,
    (id, fields): trim::NewEntry<'_>,
    trimmed: usize,
) -> Vec<StreamId> {
    let keeps_unacked = options.policy == RefPolicy::Acked && stream.group_count() > 0;
    if trimmed == 0 || trimmed <= stream.len() || keeps_unacked {
        stream.add(id, fields.iter());
    }
    options.trim.map_or_else(Vec::new, |trim| trim.apply(stream, trimmed, options.policy))
}

/// The ID of a new entry after the last one.
fn new_id(requested: NewId, last: StreamId, now_ms: u64) -> Result<StreamId, Error> {
    let next = last.next().ok_or(NO_MORE_IDS)?;
    let id = match requested {
        NewId::Auto if now_ms > last.ms => StreamId { ms: now_ms, seq: 0 },
        NewId::Auto => next,
        NewId::AutoSeq(ms) if ms == last.ms => {
            Some(next).filter(|next| next.ms == ms).ok_or(OLD_ID)?
        }
        NewId::AutoSeq(ms) => StreamId { ms, seq: 0 },
        NewId::Explicit(id) => id,
    };
    if id <= last { Err(OLD_ID) } else { Ok(id) }
}

fn xlen(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    let len = open_stream(shard, call, key)?.map_or(0, |stream| stream.len());
    call.reply.integer(len as i64);
    Ok(())
}

fn xtrim(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let trim::TrimOptions { trim, policy, .. } = match shard.exec_options.is_replicated {
        true => trim::TrimOptions::parse_executed(call.args, false)?,
        false => trim::TrimOptions::parse(call.args, false)?,
    };
    let key = first_key_at(shard, call, 1)?;
    let old = shard.find(call.db, key, call.now);
    let limits = shard.config().packed_limits.stream;
    let mut stream = shard.stream(old)?;
    let mut trimmed = trim.map_or(0, |trim| trim.entries_to_trim(&stream, None, &limits));
    let mut removed = Vec::new();
    if trimmed > 0
        && policy == RefPolicy::KeepRef
        && let Some(change) = stream.plan_end_change(trimmed, None)
    {
        shard.change_stream_ends(change, None)?;
    } else if let Some(trim) = trim {
        removed = trim.apply(&mut stream, trimmed, policy);
        if policy == RefPolicy::Acked && stream.group_count() > 0 {
            trimmed = removed.len();
        }
        let changes = stream.into_changes();
        apply_changes(shard, call, key, old, &changes)?;
    }
    shard.removed_stream_ids = removed;
    if trimmed > 0 {
        shard.notify(call.db, key, KeyEvent::XTRIM);
    }
    call.reply.integer(trimmed as i64);
    Ok(())
}

fn xsetid(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let last = ids::parse(call.arg(2)?, 0)?;
    let (mut added, mut max_deleted) = (None, StreamId::ZERO);
    let mut options = OptionParser::new(call.args, 3);
    while let Some(option) = options.next() {
        if is_keyword(option, "ENTRIESADDED") {
            added =
                Some(u64::try_from(args::integer(options.value()?)?).map_err(|_| NEGATIVE_ADDED)?);
        } else if is_keyword(option, "MAXDELETEDID") {
            max_deleted = ids::parse(options.value()?, 0)?;
            if last < max_deleted {
                return Err(BELOW_GIVEN);
            }
        } else {
            return Err(Error::Syntax);
        }
    }
    let key = first_key_at(shard, call, 1)?;
    let old = shard.find(call.db, key, call.now).ok_or(Error::NoSuchKey)?;
    let mut stream = shard.stream(Some(old))?;
    let (mut meta, len) = (stream.metadata(), stream.len());
    if last < meta.max_deleted {
        return Err(BELOW_DELETED);
    }
    if len > 0 && last < stream.last_id() {
        return Err(BELOW_LAST);
    }
    if len > 0 && added.is_some_and(|added| added < len as u64) {
        return Err(BELOW_LENGTH);
    }
    meta.last_id = last;
    meta.entries_added = added.unwrap_or(meta.entries_added);
    if max_deleted != StreamId::ZERO {
        meta.max_deleted = max_deleted;
    }
    stream.set_metadata(meta);
    let changes = stream.into_changes();
    shard.change_stream(call.db, key, Some(old), &changes)?;
    shard.notify(call.db, key, KeyEvent::XSETID);
    call.reply.ok();
    Ok(())
}

/// Plans as if the entry were new. For a duplicate, that reads more.
fn plan_add(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let ((options, id, fields), mut stream) = (parse_xadd(call, true)?, value.stream()?);
    if options.trim.is_some() {
        value.shard.log.allow_fetch_excess();
    }
    let meta = stream.metadata();
    let name = producers::idempotent_id(value.shard, options.idmp, fields);
    let sent = options.idmp.map(|(producer, _)| IdempotencyKey { producer, id: &name });
    // At this time all have expired, so it tries each ID.
    producers::find_duplicate(&stream, (options.idmp, fields), u64::MAX);
    stream.set_metadata(meta);
    let id = new_id(id, meta.last_id, call.now.0).ok().filter(|_| stream.is_fetched());
    let Some(id) = id else {
        stream.fetch_changes(None);
        return Ok(());
    };
    let limits = value.shard.config().packed_limits.stream;
    let trimmed =
        options.trim.map_or(0, |trim| trim.entries_to_trim(&stream, Some((id, fields)), &limits));
    let is_plain = sent.is_none()
        && (trimmed == 0 || options.policy == RefPolicy::KeepRef && trimmed <= stream.len());
    let change = stream.plan_end_change(trimmed, Some((id, fields.bytes_len() + 5 * fields.len())));
    match change.filter(|_| is_plain) {
        Some(change) => stream.fetch_end_change(change, options.trim.is_some()),
        None if stream.is_fetched() => {
            add_and_trim(&mut stream, &options, (id, fields), trimmed);
            sent.into_iter().for_each(|sent| stream.track_idempotent(sent, id, call.now.0));
            stream.fetch_changes(options.trim.map(|_| &[][..]));
        }
        None => {}
    }
    Ok(())
}

fn plan_trim(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let (options, mut stream) =
        (trim::TrimOptions::parse_executed(call.args, false)?, value.stream()?);
    let (trim, limits) =
        (options.trim.ok_or(Error::Syntax)?, value.shard.config().packed_limits.stream);
    let trimmed = trim.entries_to_trim(&stream, None, &limits);
    match stream.plan_end_change(trimmed, None).filter(|_| options.policy == RefPolicy::KeepRef) {
        Some(change) => stream.fetch_end_change(change, true),
        None => {
            trim.apply(&mut stream, trimmed, options.policy);
            stream.fetch_changes(Some(&[]));
        }
    }
    Ok(())
}

fn plan_set_id(value: &PlannedValue<'_>, _: &mut Call<'_>) -> Result<(), Error> {
    let mut stream = value.stream()?;
    let _ = (stream.len(), stream.last_id());
    stream.set_metadata(stream.metadata());
    stream.fetch_changes(None);
    Ok(())
}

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
//! Based on `t_stream.c` of Redis 7.2.

use eagle_resp::Reply;

use super::{
    args::{self, Options, is},
    first_key,
};
use crate::{
    call::{Call, Key},
    error::Error,
    keyspace::{Found, change::Event},
    shard::Shard,
    spec::{Categories, Effect, Flags, Group, KeyFlags, KeySpec, Route, Run, Spec, Steps},
    value::stream::{FIELDS_BYTES_MAX, Sent, Stream, StreamId},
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

use trim::{Needed, NewId};

/// Spec defaults for stream commands.
const STREAM: Spec = Spec {
    categories: Categories::STREAM,
    route: Route::Keys(Steps::Single),
    group: Group::Stream,
    ..Spec::BLANK
};

pub(super) const ROWS: &[Spec] = &[
    Spec {
        name: "xadd",
        effect: Effect::Added,
        syntax: "key [NOMKSTREAM@6.2.0] [condition@8.2.0: KEEPREF | DELREF | ACKED] \
                 [idmp@8.6.0: IDMPAUTO producer-id | IDMP {idmp-ids: producer-id idempotent-id}] \
                 [trim: {strategy: MAXLEN | MINID@6.2.0} [operator: =:equal | ~:approximately] \
                 threshold [LIMIT@6.2.0 count]] {id-selector: *:auto-id | id} {data: field \
                 value}...",
        arity: -5,
        flags: Flags::GROW_FAST,
        keys: &[KeySpec::one(1, KeyFlags::CHANGE)
            .noted("UPDATE instead of INSERT because of the optional trimming feature")],
        tips: &["nondeterministic_output"],
        since: "5.0.0",
        complexity: "O(1) when adding a new entry, O(N) when trimming where N being the number of \
                     entries evicted.",
        summary: "Appends a new message to a stream. Creates the key if it doesn't exist.",
        history: &[
            (
                "6.2.0",
                "Added the `NOMKSTREAM` option, `MINID` trimming strategy and the `LIMIT` option.",
            ),
            ("7.0.0", "Added support for the `<ms>-*` explicit ID form."),
            ("8.2.0", "Added the `KEEPREF`, `DELREF` and `ACKED` options."),
            ("8.6.0", "Added the `IDMP` and `IDMPAUTO` options."),
        ],
        run: Run::Shard(xadd),
        ..STREAM
    },
    Spec {
        name: "xlen",
        syntax: "key",
        arity: 2,
        flags: Flags::READ_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RO)],
        since: "5.0.0",
        complexity: "O(1)",
        summary: "Return the number of messages in a stream.",
        run: Run::Shard(xlen),
        ..STREAM
    },
    Spec {
        name: "xtrim",
        effect: Effect::Trimmed,
        syntax: "key {trim: {strategy: MAXLEN | MINID@6.2.0} [operator: =:equal | ~:approximately] \
                 threshold [LIMIT@6.2.0 count] [condition@8.2.0: KEEPREF | DELREF | ACKED]}",
        arity: -4,
        flags: Flags::WRITE,
        keys: &[KeySpec::one(1, KeyFlags::RW.union(KeyFlags::DELETE))],
        tips: &["nondeterministic_output"],
        since: "5.0.0",
        complexity: "O(N), with N being the number of evicted entries. Constant times are very \
                     small however, since entries are organized in macro nodes containing multiple \
                     entries that can be released with a single deallocation.",
        summary: "Deletes messages from the beginning of a stream.",
        history: &[
            ("6.2.0", "Added the `MINID` trimming strategy and the `LIMIT` option."),
            ("8.2.0", "Added the `KEEPREF`, `DELREF` and `ACKED` options."),
        ],
        run: Run::Shard(xtrim),
        ..STREAM
    },
    Spec {
        name: "xsetid",
        syntax: "key last-id [ENTRIESADDED@7.0.0 entries-added:integer] [MAXDELETEDID@7.0.0 \
                 max-deleted-id]",
        arity: -3,
        flags: Flags::GROW_FAST,
        keys: &[KeySpec::one(1, KeyFlags::CHANGE)],
        since: "5.0.0",
        complexity: "O(1)",
        summary: "An internal command for replicating stream values.",
        history: &[("7.0.0", "Added the `entries_added` and `max_deleted_entry_id` arguments.")],
        run: Run::Shard(xsetid),
        ..STREAM
    },
];

const ZERO_ID: Error = Error::Line("ERR The ID specified in XADD must be greater than 0-0");
const NO_MORE_IDS: Error =
    Error::Line("ERR The stream has exhausted the last possible ID, unable to add more items");
const OLD_ID: Error =
    Error::Line("ERR The ID specified in XADD is equal or smaller than the target stream top item");
const TOO_LARGE: Error = Error::Line("ERR Elements are too large to be stored");
const NEGATIVE_ADDED: Error = Error::Line("ERR entries_added must be positive");
const BELOW_GIVEN: Error =
    Error::Line("ERR The ID specified in XSETID is smaller than the provided max_deleted_entry_id");
const BELOW_DELETED: Error =
    Error::Line("ERR The ID specified in XSETID is smaller than current max_deleted_entry_id");
const BELOW_LAST: Error =
    Error::Line("ERR The ID specified in XSETID is smaller than the target stream top item");
const BELOW_LENGTH: Error = Error::Line(
    "ERR The entries_added specified in XSETID is smaller than the target stream length",
);

/// Opens a stream for reading, if the key exists. Counts a hit or a miss.
fn read<'s>(
    shard: &'s mut Shard,
    call: &Call<'_>,
    key: Key<'_>,
) -> Result<Option<Stream<'s>>, Error> {
    match shard.find_read(call.db, key, call.now) {
        Some(found) => shard.stream(Some(found)).map(Some),
        None => Ok(None),
    }
}

/// Writes a command's changes to its stream, if there are any.
fn change(
    shard: &mut Shard,
    call: &Call<'_>,
    key: Key<'_>,
    old: Option<Found>,
    changes: &crate::value::stream::Changes,
) -> Result<(), Error> {
    if changes.is_empty() { Ok(()) } else { shard.change_stream(call.db, key, old, changes) }
}

/// Replies with a `NOGROUP` error, whose text depends on the command.
fn no_group(call: &mut Call<'_>, parts: [&[u8]; 5]) {
    let mut line = b"NOGROUP ".to_vec();
    // As in C, each string ends at a zero byte.
    parts
        .iter()
        .for_each(|part| line.extend(part.split(|byte| *byte == 0).next().unwrap_or_default()));
    call.reply.error_bytes(&line);
}

/// Replies with the error for a subcommand's invalid arguments.
fn refuse_words(call: &mut Call<'_>, container: &str) {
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

fn xadd(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let options = match shard.manner.replays {
        true => trim::Options::parse_executed(call.args, true)?,
        false => trim::Options::parse(call.args, true)?,
    };
    let arity = Error::Arity(call.spec.name);
    let (id, fields_at) = options.id.ok_or(arity)?;
    let fields = call.args.from(fields_at);
    if fields.is_empty() || fields.len() % 2 == 1 {
        return Err(arity);
    }
    if id == NewId::Is(StreamId::ZERO) {
        return Err(ZERO_ID);
    }
    let key = first_key(shard, call, 1)?;
    let old = shard.find(call.db, key, call.now);
    let limits = shard.config().packed.stream;
    let mut stream = shard.stream(old)?;
    if old.is_none() && options.only_old {
        call.reply.null();
        return Ok(());
    }
    let name = producers::name(options.sent, fields);
    let sent = options.sent.map(|(producer, _)| Sent { producer, name: &name });
    let mut facts = stream.facts();
    let duplicate = match sent {
        // The primary has decided. Redis propagates a duplicate with `*`, and others with an ID.
        Some(sent) if shard.manner.replays => {
            (id == NewId::Any && old.is_some()).then(|| stream.sent(sent, 0).unwrap_or(facts.last))
        }
        sent => sent.and_then(|sent| stream.sent(sent, call.now.0)),
    };
    if let Some(id) = duplicate {
        // A duplicate need not be propagated to replicas.
        facts.producers.duplicates += 1;
        stream.set_facts(facts);
        let changes = stream.into_changes();
        change(shard, call, key, old, &changes)?;
        ids::write(id, &mut call.reply);
        return Ok(());
    }
    let id = new_id(id, facts.last, call.now.0)?;
    if fields.bytes_len() + 5 * fields.len() > FIELDS_BYTES_MAX {
        return Err(TOO_LARGE);
    }
    (facts.last, facts.added) = (id, facts.added + 1);
    facts.producers.added += u64::from(sent.is_some());
    stream.set_facts(facts);
    let trimmed = options.trim.map_or(0, |trim| trim.count(&stream, Some((id, fields)), &limits));
    let is_needed = options.needed == Needed::Kept && stream.group_count() > 0;
    if trimmed <= stream.len() || is_needed {
        stream.add(id, fields.iter());
    }
    let gone =
        options.trim.map_or_else(Vec::new, |trim| trim.apply(&mut stream, trimmed, options.needed));
    if let Some(sent) = sent {
        stream.remember(sent, id, call.now.0);
    }
    let changes = stream.into_changes();
    shard.change_stream(call.db, key, old, &changes)?;
    shard.gone_entries = gone;
    shard.changed(call.db, key, Event::XADD);
    if trimmed > 0 {
        shard.changed(call.db, key, Event::XTRIM);
    }
    ids::write(id, &mut call.reply);
    Ok(())
}

/// The ID of a new entry after the last one.
fn new_id(wanted: NewId, last: StreamId, now_ms: u64) -> Result<StreamId, Error> {
    let next = last.next().ok_or(NO_MORE_IDS)?;
    let id = match wanted {
        NewId::Any if now_ms > last.ms => StreamId { ms: now_ms, seq: 0 },
        NewId::Any => next,
        NewId::At(ms) if ms == last.ms => Some(next).filter(|next| next.ms == ms).ok_or(OLD_ID)?,
        NewId::At(ms) => StreamId { ms, seq: 0 },
        NewId::Is(id) => id,
    };
    if id <= last { Err(OLD_ID) } else { Ok(id) }
}

fn xlen(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key(shard, call, 1)?;
    let len = read(shard, call, key)?.map_or(0, |stream| stream.len());
    call.reply.integer(len as i64);
    Ok(())
}

fn xtrim(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let trim::Options { trim, needed, .. } = match shard.manner.replays {
        true => trim::Options::parse_executed(call.args, false)?,
        false => trim::Options::parse(call.args, false)?,
    };
    let key = first_key(shard, call, 1)?;
    let old = shard.find(call.db, key, call.now);
    let limits = shard.config().packed.stream;
    let mut stream = shard.stream(old)?;
    let (mut trimmed, mut gone) = (0, Vec::new());
    if let Some(trim) = trim {
        trimmed = trim.count(&stream, None, &limits);
        gone = trim.apply(&mut stream, trimmed, needed);
        if needed == Needed::Kept && stream.group_count() > 0 {
            trimmed = gone.len();
        }
    }
    let changes = stream.into_changes();
    change(shard, call, key, old, &changes)?;
    shard.gone_entries = gone;
    if trimmed > 0 {
        shard.changed(call.db, key, Event::XTRIM);
    }
    call.reply.integer(trimmed as i64);
    Ok(())
}

fn xsetid(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let last = ids::parse(call.arg(2)?, 0)?;
    let (mut added, mut max_deleted) = (None, StreamId::ZERO);
    let mut options = Options::new(call.args, 3);
    while let Some(word) = options.next() {
        if is(word, "ENTRIESADDED") {
            added =
                Some(u64::try_from(args::integer(options.value()?)?).map_err(|_| NEGATIVE_ADDED)?);
        } else if is(word, "MAXDELETEDID") {
            max_deleted = ids::parse(options.value()?, 0)?;
            if last < max_deleted {
                return Err(BELOW_GIVEN);
            }
        } else {
            return Err(Error::Syntax);
        }
    }
    let key = first_key(shard, call, 1)?;
    let old = shard.find(call.db, key, call.now).ok_or(Error::NoSuchKey)?;
    let mut stream = shard.stream(Some(old))?;
    let (mut facts, len) = (stream.facts(), stream.len());
    if last < facts.max_deleted {
        return Err(BELOW_DELETED);
    }
    if len > 0 && last < stream.last() {
        return Err(BELOW_LAST);
    }
    if len > 0 && added.is_some_and(|added| added < len as u64) {
        return Err(BELOW_LENGTH);
    }
    facts.last = last;
    facts.added = added.unwrap_or(facts.added);
    if max_deleted != StreamId::ZERO {
        facts.max_deleted = max_deleted;
    }
    stream.set_facts(facts);
    let changes = stream.into_changes();
    shard.change_stream(call.db, key, Some(old), &changes)?;
    shard.changed(call.db, key, Event::XSETID);
    call.reply.ok();
    Ok(())
}

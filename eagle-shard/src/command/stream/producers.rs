//! Idempotent producers: an entry that a producer resends is not added twice.
//!
//! `XADD` with `IDMP` or `IDMPAUTO` gives an entry an idempotent ID. `XCFGSET` changes the
//! settings, and `XIDMPRECORD` replicates the IDs.
//!
//! The IDs are persisted with the stream, and are included in `DUMP` payloads and `BGSAVE` files,
//! where EagleDB reads them and Redis and Valkey skip them.
//!
//! `ReplEffect::VerbatimSeparate` replicates a command outside any `MULTI`, because older servers
//! do not know it. `KeyEvent::INTERNAL` marks the key as written, without a keyspace notification.

use eagle_resp::Args;

use super::{STREAM_DEFAULTS, apply_changes, ids};
use crate::{
    call::Call,
    command::{
        args::{OptionParser, integer, is_keyword},
        first_key_at,
    },
    error::Error,
    keyspace::change::KeyEvent,
    shard::Shard,
    spec::{
        CommandFlags, CommandRunner, CommandSpec, KeyFlags, KeySpec, ReplEffect, TimeClass,
        ValueReads, WorkBound,
    },
    tiering::PlannedValue,
    value::stream::{
        IdempotencyKey, StreamId, StreamView,
        producers::{derive_idempotency_id, derive_legacy_id},
    },
};

pub(in crate::command) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "xcfgset",
        work: WorkBound::Arguments,
        repl_effect: ReplEffect::VerbatimSeparate,
        syntax: "key [IDMP-DURATION duration:integer] [IDMP-MAXSIZE maxsize:integer]",
        arity: -2,
        flags: CommandFlags::WRITE_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RW_UPDATE)],
        since: "8.6.0",
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Changes how many idempotent IDs a stream remembers, and for how long.",
        value_reads: ValueReads::Planned(plan_configure),
        run: CommandRunner::Shard(xcfgset),
        ..STREAM_DEFAULTS
    },
    CommandSpec {
        name: "xidmprecord",
        work: WorkBound::Arguments,
        repl_effect: ReplEffect::VerbatimSeparate,
        syntax: "key producer-id idempotent-id id",
        arity: 5,
        flags: CommandFlags::WRITE_DENYOOM_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RW_UPDATE)],
        since: "8.6.0",
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Attaches a producer's idempotent ID to an entry. Used by replication.",
        is_internal: true,
        value_reads: ValueReads::Planned(plan_record),
        run: CommandRunner::Shard(xidmprecord),
        ..STREAM_DEFAULTS
    },
];

const NO_PARAMETER: Error = Error::Message("ERR At least one parameter must be specified");
const BAD_DURATION: Error = Error::Message("ERR IDMP-DURATION must be between 1 and 86400 seconds");
const BAD_SIZE: Error = Error::Message("ERR IDMP-MAXSIZE must be between 1 and 10000 entries");
const OTHER_ENTRY: Error =
    Error::Message("ERR IID already exists for this producer with a different stream ID");

/// The format of the replication stream from which on `IDMPAUTO` stores the IDs of Redis.
const REDIS_IDS_VERSION: u32 = 4;

/// The producer ID of an `XADD`, with the idempotent ID if it gives one.
type IdmpOption<'a> = Option<(&'a [u8], Option<&'a [u8]>)>;

fn pairs(fields: Args<'_>) -> impl Iterator<Item = (&[u8], &[u8])> {
    fields.iter().zip(fields.iter().skip(1)).step_by(2)
}

/// The idempotent ID of a new entry: the one that the producer gave, or else one derived from the
/// fields.
pub(super) fn idempotent_id(shard: &Shard, idmp: IdmpOption<'_>, fields: Args<'_>) -> Vec<u8> {
    match idmp {
        None => Vec::new(),
        Some((_, Some(idempotent_id))) => idempotent_id.to_vec(),
        Some((_, None)) if shard.allows_stream_format(REDIS_IDS_VERSION) => {
            derive_idempotency_id(pairs(fields)).to_vec()
        }
        Some((_, None)) => derive_legacy_id(pairs(fields)).to_vec(),
    }
}

/// The entry that an `XADD` repeats. Its ID may be from before or after an upgrade.
pub(super) fn find_duplicate(
    stream: &StreamView<'_>,
    (idmp, fields): (IdmpOption<'_>, Args<'_>),
    now_ms: u64,
) -> Option<StreamId> {
    let (producer, given) = idmp?;
    let find = |id: &[u8]| stream.find_duplicate(IdempotencyKey { producer, id }, now_ms);
    match given {
        Some(id) => find(id),
        None => find(&derive_idempotency_id(pairs(fields)))
            .or_else(|| find(&derive_legacy_id(pairs(fields)))),
    }
}

fn xcfgset(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let number = |text: &[u8], max: i64, error: Error| {
        let number = integer(text)?;
        if (1..=max).contains(&number) { Ok(number.unsigned_abs()) } else { Err(error) }
    };
    let key = first_key_at(shard, call, 1)?;
    let old = shard.find(call.db, key, call.now).ok_or(Error::NoSuchKey)?;
    let mut stream = shard.stream(Some(old))?;
    let (mut duration_s, mut names_max) = (None, None);
    let mut options = OptionParser::new(call.args, 2);
    while let Some(option) = options.next() {
        if is_keyword(option, "IDMP-DURATION") {
            duration_s = Some(number(options.value()?, 86_400, BAD_DURATION)?);
        } else if is_keyword(option, "IDMP-MAXSIZE") {
            names_max = Some(number(options.value()?, 10_000, BAD_SIZE)?);
        } else {
            return Err(Error::Syntax);
        }
    }
    if duration_s.or(names_max).is_none() {
        return Err(NO_PARAMETER);
    }
    let mut meta = stream.metadata();
    let before = (meta.producers.duration_s(), meta.producers.ids_max());
    let now = (duration_s.unwrap_or(before.0), names_max.unwrap_or(before.1));
    if now != before {
        (meta.producers.duration_s, meta.producers.ids_max) = now;
        stream.clear_producers();
        stream.set_metadata(meta);
    }
    let changes = stream.into_changes();
    apply_changes(shard, call, key, Some(old), &changes)?;
    if now != before {
        shard.notify(call.db, key, KeyEvent::INTERNAL);
    }
    call.reply.ok();
    Ok(())
}

fn xidmprecord(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let idmp = IdempotencyKey { producer: call.arg(2)?, id: call.arg(3)? };
    let id = ids::parse(call.arg(4)?, 0)?;
    if idmp.producer.is_empty() {
        return Err(Error::Message("ERR producer ID must be non-empty"));
    }
    if idmp.id.is_empty() {
        return Err(Error::Message("ERR idempotent ID must be non-empty"));
    }
    let key = first_key_at(shard, call, 1)?;
    let old = shard.find(call.db, key, call.now).ok_or(Error::NoSuchKey)?;
    // The source of a replayed command also remembers IDs of trimmed entries, and expires IDs by
    // its own clock.
    let is_checked = !shard.exec_options.is_replicated;
    let mut stream = shard.stream(Some(old))?;
    if id > stream.metadata().last_id || is_checked && !stream.contains(id) {
        return Err(Error::Message("ERR No such message in stream"));
    }
    // An ID counts as long as it is stored, however old its entry is: at time 0, none has expired.
    match stream.find_duplicate(idmp, 0).filter(|_| is_checked) {
        Some(known) if known == id => {
            call.reply.ok();
            return Ok(());
        }
        Some(_) => return Err(OTHER_ENTRY),
        None => {}
    }
    let mut meta = stream.metadata();
    meta.producers.added += 1;
    stream.set_metadata(meta);
    stream.track_idempotent(idmp, id, call.now.0);
    let changes = stream.into_changes();
    apply_changes(shard, call, key, Some(old), &changes)?;
    shard.notify(call.db, key, KeyEvent::INTERNAL);
    call.reply.ok();
    Ok(())
}

fn plan_configure(value: &PlannedValue<'_>, _: &mut Call<'_>) -> Result<(), Error> {
    let mut stream = value.stream()?;
    stream.clear_producers();
    stream.set_metadata(stream.metadata());
    stream.fetch_changes(None);
    Ok(())
}

fn plan_record(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let idmp = IdempotencyKey { producer: call.arg(2)?, id: call.arg(3)? };
    let (id, mut stream) = (ids::parse(call.arg(4)?, 0)?, value.stream()?);
    let _ = (stream.contains(id), stream.find_duplicate(idmp, 0));
    stream.set_metadata(stream.metadata());
    stream.track_idempotent(idmp, id, call.now.0);
    stream.fetch_changes(None);
    Ok(())
}

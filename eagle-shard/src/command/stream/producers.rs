//! Idempotent producers: an entry that a producer resends is not added twice.
//!
//! `XADD` with `IDMP` or `IDMPAUTO` gives an entry an idempotent ID. `XCFGSET` changes the
//! settings, and `XIDMPRECORD` replicates the IDs.
//!
//! The IDs are stored in the pool, and in `DUMP` payloads and `BGSAVE` files, where EagleDB reads
//! them and Redis and Valkey skip them. The IDs that Redis derives from fields (`IDMPAUTO`) differ
//! from ours.

use eagle_resp::Args;

use super::{STREAM, change, ids};
use crate::{
    call::Call,
    command::{
        args::{Options, integer, is},
        first_key,
    },
    error::Error,
    keyspace::change::Event,
    shard::Shard,
    spec::{Effect, Flags, KeyFlags, KeySpec, Run, Spec},
    value::stream::{Sent, producers::name_of},
};

pub(in crate::command) const ROWS: &[Spec] = &[
    Spec {
        name: "xcfgset",
        effect: Effect::SameApart,
        syntax: "key [IDMP-DURATION duration:integer] [IDMP-MAXSIZE maxsize:integer]",
        arity: -2,
        flags: Flags::WRITE_FAST,
        keys: &[KeySpec::one(1, KeyFlags::CHANGE)],
        since: "8.6.0",
        complexity: "O(1)",
        summary: "Sets the IDMP configuration parameters for a stream.",
        run: Run::Shard(xcfgset),
        ..STREAM
    },
    Spec {
        name: "xidmprecord",
        effect: Effect::SameApart,
        syntax: "key producer-id idempotent-id id",
        arity: 5,
        flags: Flags::GROW_FAST,
        keys: &[KeySpec::one(1, KeyFlags::CHANGE)],
        since: "8.6.0",
        complexity: "O(1)",
        summary: "An internal command for replicating the idempotent IDs of a stream.",
        is_internal: true,
        run: Run::Shard(xidmprecord),
        ..STREAM
    },
];

const NOTHING: Error = Error::Line("ERR At least one parameter must be specified");
const BAD_DURATION: Error = Error::Line("ERR IDMP-DURATION must be between 1 and 86400 seconds");
const BAD_SIZE: Error = Error::Line("ERR IDMP-MAXSIZE must be between 1 and 10000 entries");
const OTHER_ENTRY: Error =
    Error::Line("ERR IID already exists for this producer with a different stream ID");

/// The idempotent ID of an entry: the one that the producer gave, or else one derived from the
/// fields.
pub(super) fn name(sent: Option<(&[u8], Option<&[u8]>)>, fields: Args<'_>) -> Vec<u8> {
    match sent {
        None => Vec::new(),
        Some((_, Some(name))) => name.to_vec(),
        Some((_, None)) => {
            name_of((0..fields.len()).step_by(2).map(|at| (&fields[at], &fields[at + 1]))).to_vec()
        }
    }
}

fn xcfgset(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let number = |text: &[u8], most: i64, error: Error| {
        let number = integer(text)?;
        if (1..=most).contains(&number) { Ok(number.unsigned_abs()) } else { Err(error) }
    };
    let key = first_key(shard, call, 1)?;
    let old = shard.find(call.db, key, call.now).ok_or(Error::NoSuchKey)?;
    let mut stream = shard.stream(Some(old))?;
    let (mut duration_s, mut names_max) = (None, None);
    let mut options = Options::new(call.args, 2);
    while let Some(word) = options.next() {
        if is(word, "IDMP-DURATION") {
            duration_s = Some(number(options.value()?, 86_400, BAD_DURATION)?);
        } else if is(word, "IDMP-MAXSIZE") {
            names_max = Some(number(options.value()?, 10_000, BAD_SIZE)?);
        } else {
            return Err(Error::Syntax);
        }
    }
    if duration_s.or(names_max).is_none() {
        return Err(NOTHING);
    }
    let mut facts = stream.facts();
    let before = (facts.producers.duration_s(), facts.producers.names_max());
    let now = (duration_s.unwrap_or(before.0), names_max.unwrap_or(before.1));
    if now != before {
        (facts.producers.duration_s, facts.producers.names_max) = now;
        stream.forget_producers();
        stream.set_facts(facts);
    }
    let changes = stream.into_changes();
    change(shard, call, key, Some(old), &changes)?;
    if now != before {
        shard.changed(call.db, key, Event::WITHIN);
    }
    call.reply.ok();
    Ok(())
}

fn xidmprecord(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let sent = Sent { producer: call.arg(2)?, name: call.arg(3)? };
    let id = ids::parse(call.arg(4)?, 0)?;
    if sent.producer.is_empty() {
        return Err(Error::Line("ERR producer ID must be non-empty"));
    }
    if sent.name.is_empty() {
        return Err(Error::Line("ERR idempotent ID must be non-empty"));
    }
    let key = first_key(shard, call, 1)?;
    let old = shard.find(call.db, key, call.now).ok_or(Error::NoSuchKey)?;
    // The source of a replayed command also remembers IDs of trimmed entries, and expires IDs by
    // its own clock.
    let is_checked = !shard.manner.replays;
    let mut stream = shard.stream(Some(old))?;
    if id > stream.facts().last || is_checked && !stream.has(id) {
        return Err(Error::Line("ERR No such message in stream"));
    }
    // An ID counts as long as it is stored, however old its entry is.
    match stream.sent(sent, 0).filter(|_| is_checked) {
        Some(known) if known == id => {
            call.reply.ok();
            return Ok(());
        }
        Some(_) => return Err(OTHER_ENTRY),
        None => {}
    }
    let mut facts = stream.facts();
    facts.producers.added += 1;
    stream.set_facts(facts);
    stream.remember(sent, id, call.now.0);
    let changes = stream.into_changes();
    change(shard, call, key, Some(old), &changes)?;
    shard.changed(call.db, key, Event::WITHIN);
    call.reply.ok();
    Ok(())
}

//! `BLOCK` for stream reads: a client blocks until a stream has an entry for it.
//!
//! The handler of `XREAD` writes the timeout reply ([`crate::command::blocking`]), and the node
//! (the server layer above the shards) retries when a stream changes. It first runs [`CHECK_READY`]
//! to check whether a retry would succeed, because many clients may block on the same stream, and a
//! group read is a write. Commands whose names begin with `#` are internal: no client can send
//! them.

use eagle_resp::{Args, OwnedArgs};

use super::{STREAM_DEFAULTS, claim, read::XreadRequest};
use crate::{
    call::{Call, DbId, KeyRef, UnixMs},
    error::Error,
    shard::Shard,
    spec::{CommandFlags, CommandRunner, CommandSpec, KeyFlags, KeySpec, ValueReads, stream_keys},
    tiering::PlannedValue,
    value::stream::{IdText, StreamId},
};

/// Checks whether an `XREAD` or `XREADGROUP` would return anything. Replies 0 if it would now, the
/// milliseconds until a pending entry becomes claimable if there is one, and null otherwise.
pub static CHECK_READY: CommandSpec = CommandSpec {
    name: "#xnews",
    syntax: "[GROUP {group-block: group consumer}] [COUNT count] [BLOCK milliseconds] [NOACK] \
             STREAMS {streams: key... id...}",
    arity: -4,
    flags: CommandFlags::READONLY,
    keys: &[KeySpec::streams(1, KeyFlags::RO_ACCESS)],
    value_reads: ValueReads::Planned(plan_check),
    run: CommandRunner::Shard(check_ready),
    ..STREAM_DEFAULTS
};

/// Replies with the ID that `$` stands for.
pub static LAST_ID: CommandSpec = CommandSpec {
    name: "#xlast",
    syntax: "key",
    arity: 2,
    flags: CommandFlags::READONLY,
    keys: &[KeySpec::one(1, KeyFlags::RO)],
    value_reads: ValueReads::Planned(|value, _| value.stream().map(|stream| _ = stream.metadata())),
    run: CommandRunner::Shard(reply_last_id),
    ..STREAM_DEFAULTS
};

/// The `BLOCK` timeout of an `XREAD` or `XREADGROUP` in milliseconds, where 0 means forever. `None`
/// if it does not block or is invalid.
#[must_use]
pub fn block_ms(args: Args<'_>) -> Option<u64> {
    XreadRequest::parse_either(args).ok()?.block
}

/// The blocked command, restricted to the keys at these indices.
///
/// # Panics
/// If the command is malformed.
#[must_use]
pub fn command_for_keys(args: Args<'_>, indices: &[usize]) -> OwnedArgs {
    let request = XreadRequest::parse_either(args).expect("the command was parsed before");
    let keys = indices.iter().map(|index| &args[*index]);
    let ids = indices.iter().map(|index| &args[index + request.keys.len()]);
    args.first(request.keys.start).iter().chain(keys).chain(ids).collect()
}

/// Whether a command also waits for other consumers' unacknowledged entries (`CLAIM`).
#[must_use]
pub fn has_claim(args: Args<'_>) -> bool {
    XreadRequest::parse_either(args).is_ok_and(|request| request.claim_idle_ms.is_some())
}

/// Indices of the keys whose ID is `$`.
#[must_use]
pub fn dollar_key_indices(args: Args<'_>) -> Vec<usize> {
    let keys = stream_keys(args).unwrap_or_default();
    let count = keys.len();
    keys.filter(|index| args.get(index + count) == Some(b"$")).collect()
}

/// Replaces each `$` with the next of these IDs, since `$` means the last entry at the time of
/// blocking.
#[must_use]
pub fn resolve_dollar_ids<'a>(
    args: Args<'a>,
    mut last_ids: impl Iterator<Item = &'a [u8]>,
) -> OwnedArgs {
    let count = stream_keys(args).unwrap_or_default().len();
    let ids: Vec<usize> = dollar_key_indices(args).iter().map(|index| index + count).collect();
    let resolve = |(at, arg)| if ids.contains(&at) { last_ids.next().unwrap_or(arg) } else { arg };
    args.iter().enumerate().map(resolve).collect()
}

/// The last ID that a stream has generated.
pub fn last_id(shard: &Shard, db: DbId, key: KeyRef<'_>, now: UnixMs) -> Vec<u8> {
    let found = shard.find_visible(db, key, now);
    let stream = found.and_then(|found| shard.stream(Some(found)).ok());
    stream
        .map_or(StreamId::ZERO, |stream| stream.metadata().last_id)
        .write(&mut IdText::default())
        .to_vec()
}

fn reply_last_id(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = shard.key(call.arg(1)?);
    call.reply.bulk(&last_id(shard, call.db, key, call.now));
    Ok(())
}

fn check_ready(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let request = XreadRequest::parse_either(call.args)?;
    // Each stream comes with the ID after which it is read, `None` for `>`.
    let Some(streams) = request.streams(shard, call)? else { return Ok(()) };
    let mut ready_in_ms: Option<u64> = None;
    for (key, after) in streams {
        let Some(found) = shard.find(call.db, key, call.now) else { continue };
        let stream = shard.stream(Some(found))?;
        let group = request.group_and_consumer.and_then(|(group, _)| stream.group(group));
        let in_ms = match (after, group) {
            (Some(after), None) => (stream.last_id() > after).then_some(0),
            (None, Some(group)) if stream.last_id() > group.last_delivered => Some(0),
            (None, Some(group)) => request
                .claim_idle_ms
                .and_then(|idle_ms| claim::idle_in_ms(&stream, group, idle_ms, call.now.0)),
            // A read of a consumer's history returns at once, even if it is empty.
            _ => Some(0),
        };
        ready_in_ms = ready_in_ms.into_iter().chain(in_ms).min();
    }
    match ready_in_ms {
        Some(ms) => call.reply.integer(i64::try_from(ms).unwrap_or(i64::MAX)),
        None => call.reply.null(),
    }
    Ok(())
}

fn plan_check(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let (request, stream) = (XreadRequest::parse_either(call.args)?, value.stream()?);
    let group = request.group_and_consumer.and_then(|(group, _)| stream.group(group));
    let (_, last) = (stream.metadata(), stream.last_id());
    if let Some((group, idle_ms)) = group.zip(request.claim_idle_ms)
        && last <= group.last_delivered
    {
        claim::idle_in_ms(&stream, group, idle_ms, call.now.0);
    }
    Ok(())
}

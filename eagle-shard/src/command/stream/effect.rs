//! Propagation of stream commands that add, trim or deliver entries. They are rewritten to give the
//! same result on every server, whatever its clock.
//!
//! The *effect* of a command is the commands that replicas run in its place. Those added with
//! `add_for_newer_servers` are kept apart, because an older Redis does not know them. If a rewrite
//! returns `None`, the whole value of the key is sent.

use eagle_resp::RespValue;

use super::{delete, ids, read::XreadRequest, trim};
use crate::{
    command::effect::{EffectBuffer, ExecutedCommand},
    shard::Shard,
    spec::ReplEffect,
    value::stream::{IdText, PendingEntry, StreamId, StreamView},
};

/// Adds the effect of a command on a stream.
pub(in crate::command) fn propagate(
    shard: &Shard,
    executed: &ExecutedCommand<'_>,
    out: &mut EffectBuffer,
) {
    let rewritten = match executed.spec.repl_effect {
        ReplEffect::StreamAdd => propagate_added(shard, executed, out),
        ReplEffect::StreamTrim => propagate_trimmed(shard, executed, out),
        ReplEffect::StreamDelete { options } => propagate_deleted(shard, executed, options, out),
        ReplEffect::StreamGroupRead => propagate_read(shard, executed, out),
        ReplEffect::StreamClaim { first } => propagate_claimed(shard, executed, first, out),
        _ => None,
    };
    if rewritten.is_none() {
        executed
            .spec
            .key_indices(executed.args)
            .for_each(|at| shard.propagate_key(executed.db, &executed.args[at], out));
    }
}

fn stream<'s>(
    shard: &'s Shard,
    executed: &ExecutedCommand<'_>,
    key: &[u8],
) -> Option<StreamView<'s>> {
    shard.stream(Some(shard.peek_bytes(executed.db, key).1?)).ok()
}

/// Propagates a trim to the current length.
fn propagate_length(stream: &StreamView<'_>, key: &[u8], out: &mut EffectBuffer) {
    out.add(&[b"XTRIM", key, b"MAXLEN", b"=", stream.len().to_string().as_bytes()]);
}

fn propagate_added(
    shard: &Shard,
    executed: &ExecutedCommand<'_>,
    out: &mut EffectBuffer,
) -> Option<()> {
    let (args, key) = (executed.args, &executed.args[1]);
    // The flag is `is_xadd`.
    let options = trim::TrimOptions::parse_executed(args, true).ok()?;
    let (stream, (_, fields)) = (stream(shard, executed, key)?, options.id?);
    let (id, mut text) = (stream.metadata().last_id, IdText::default());
    let argv = [&b"XADD"[..], key, id.write(&mut text)].into_iter().chain(args.iter().skip(fields));
    out.add(&argv.collect::<Vec<_>>());
    if options.trim.is_some() {
        propagate_trimmed(shard, executed, out)?;
    }
    // A replica may have other defaults for a new stream. Standard ones are only sent with the
    // first idempotent ID, because older servers do not know the command.
    let meta = stream.metadata();
    let is_first_idempotent = options.idmp.is_some() && meta.producers.added == 1;
    if is_first_idempotent || meta.entries_added == 1 && meta.producers.duration_s != 0 {
        let [duration, ids_max] =
            [meta.producers.duration_s(), meta.producers.ids_max()].map(|limit| limit.to_string());
        let head = [&b"XCFGSET"[..], key, b"IDMP-DURATION", duration.as_bytes()];
        out.add_for_newer_servers(&[&head[..], &[b"IDMP-MAXSIZE", ids_max.as_bytes()]].concat());
    }
    // `IDMP` or `IDMPAUTO`: the replica records the idempotent ID too.
    if let Some((producer, _)) = options.idmp {
        let name = super::producers::idempotent_id(shard, options.idmp, args.from(fields));
        out.add_for_newer_servers(&[b"XIDMPRECORD", key, producer, &name, id.write(&mut text)]);
    }
    Some(())
}

/// Propagates the trimmed entries: the oldest ones, or those that no group needs.
fn propagate_trimmed(
    shard: &Shard,
    executed: &ExecutedCommand<'_>,
    out: &mut EffectBuffer,
) -> Option<()> {
    let key = &executed.args[1];
    let stream = stream(shard, executed, key)?;
    // The IDs that the command trimmed. Empty if it only removed the oldest entries, and left the
    // groups alone.
    let removed = &shard.removed_stream_ids[..];
    match removed.last().filter(|last| !stream.is_empty() && **last > stream.first_id()) {
        None => {
            propagate_length(&stream, key, out);
            propagate_unreferenced(&stream, key, removed, out);
        }
        // `ACKED` has kept older entries. Unlike a trim, `XDEL` raises the stream's greatest
        // deleted ID. So it only has an effect on servers that do not know `ACKED`.
        Some(last) => {
            let mut text = IdText::default();
            out.add_for_newer_servers(&[
                b"XTRIM",
                key,
                b"MINID",
                last.next()?.write(&mut text),
                b"ACKED",
            ]);
            with_ids(&[b"XDEL", key], removed, |argv| out.add_for_newer_servers(argv));
        }
    }
    Some(())
}

/// Calls `add` with a command that ends with these IDs, if there are any.
fn with_ids(head: &[&[u8]], ids: &[StreamId], add: impl FnOnce(&[&[u8]])) {
    let texts: Vec<Vec<u8>> =
        ids.iter().map(|id| id.write(&mut IdText::default()).to_vec()).collect();
    if !texts.is_empty() {
        add(&head.iter().copied().chain(texts.iter().map(Vec::as_slice)).collect::<Vec<_>>());
    }
}

/// Propagates the removal of these IDs from the pending entries of all groups.
fn propagate_unreferenced(
    stream: &StreamView<'_>,
    key: &[u8],
    ids: &[StreamId],
    out: &mut EffectBuffer,
) {
    if !ids.is_empty() {
        for (name, _) in &stream.all_groups() {
            with_ids(&[b"XACK", key, name], ids, |argv| out.add(argv));
        }
    }
}

fn propagate_deleted(
    shard: &Shard,
    executed: &ExecutedCommand<'_>,
    options: usize,
    out: &mut EffectBuffer,
) -> Option<()> {
    let (args, key) = (executed.args, &executed.args[1]);
    let group = args.get(2).filter(|_| options > 2);
    let (policy, ids) = delete::parse(args, options).ok()?;
    let RespValue::Array(replies) = RespValue::parse(executed.reply).ok().flatten()?.0 else {
        return None;
    };
    let ids_where = |predicate: fn(i64) -> bool| -> Vec<StreamId> {
        let pairs = ids.iter().zip(&replies);
        let found =
            pairs.filter(|(_, reply)| matches!(reply, RespValue::Integer(n) if predicate(*n)));
        found.map(|(id, _)| *id).collect()
    };
    let (acked, stream) = (ids_where(|reply| reply > 0), stream(shard, executed, key)?);
    if let Some(group) = group {
        with_ids(&[b"XACK", key, group], &acked, |argv| out.add(argv));
    }
    with_ids(&[b"XDEL", key], &ids_where(|reply| reply == 1), |argv| out.add(argv));
    if policy == trim::RefPolicy::DelRef {
        // They may have been pending although the entries were deleted earlier.
        propagate_unreferenced(&stream, key, if group.is_some() { &acked } else { &ids }, out);
    }
    Some(())
}

/// The IDs in a reply of entries or of bare IDs, excluding deleted entries.
fn ids_in_reply(entries: &RespValue) -> Vec<StreamId> {
    let (RespValue::Array(entries) | RespValue::Set(entries)) = entries else { return Vec::new() };
    let id = |entry: &RespValue| match entry {
        RespValue::Bulk(id) => ids::parse(id, 0).ok(),
        RespValue::Array(entry) => match &entry[..] {
            [RespValue::Bulk(id), RespValue::Array(_), ..] => ids::parse(id, 0).ok(),
            _ => None,
        },
        _ => None,
    };
    entries.iter().filter_map(id).collect()
}

fn propagate_read(
    shard: &Shard,
    executed: &ExecutedCommand<'_>,
    out: &mut EffectBuffer,
) -> Option<()> {
    let reply = RespValue::parse(executed.reply).ok().flatten()?.0;
    let streams: Vec<(Vec<u8>, RespValue)> = match reply {
        RespValue::Map(streams) => {
            streams.into_iter().filter_map(|(key, entries)| Some((bulk(key)?, entries))).collect()
        }
        RespValue::Array(streams) => {
            let pair = |stream| match stream {
                RespValue::Array(mut pair) if pair.len() == 2 => {
                    Some((pair.pop()?, bulk(pair.pop()?)?))
                }
                _ => None,
            };
            streams.into_iter().filter_map(pair).map(|(entries, key)| (key, entries)).collect()
        }
        RespValue::Null => Vec::new(),
        _ => return None,
    };
    // Other options may precede `GROUP`.
    let (group, consumer) = XreadRequest::parse_either(executed.args).ok()?.group_and_consumer?;
    // A consumer may be created even if nothing is delivered to it.
    for change in shard
        .changes()
        .modified()
        .filter(|change| !streams.iter().any(|(key, _)| key == change.key))
    {
        out.add(&[b"XGROUP", b"CREATECONSUMER", change.key, group, consumer]);
    }
    for (key, entries) in &streams {
        let stream = stream(shard, executed, key)?;
        out.add(&[b"XGROUP", b"CREATECONSUMER", key, group, consumer]);
        propagate_pending(&stream, [key, group, consumer], &ids_in_reply(entries), out);
        propagate_group(&stream, key, group, out);
    }
    Some(())
}

fn bulk(value: RespValue) -> Option<Vec<u8>> {
    if let RespValue::Bulk(bytes) = value { Some(bytes) } else { None }
}

/// Propagates the read position of a group.
fn propagate_group(stream: &StreamView<'_>, key: &[u8], name: &[u8], out: &mut EffectBuffer) {
    let Some(group) = stream.group(name) else { return };
    let read = group.read.map_or(-1, |read| i64::try_from(read).unwrap_or(i64::MAX)).to_string();
    let mut text = IdText::default();
    out.add(&[
        b"XGROUP",
        b"SETID",
        key,
        name,
        group.last_delivered.write(&mut text),
        b"ENTRIESREAD",
        read.as_bytes(),
    ]);
}

fn propagate_claimed(
    shard: &Shard,
    executed: &ExecutedCommand<'_>,
    first: Option<usize>,
    out: &mut EffectBuffer,
) -> Option<()> {
    let [key, group, consumer] = [1, 2, 3].map(|at| &executed.args[at]);
    let (stream, reply) =
        (stream(shard, executed, key)?, RespValue::parse(executed.reply).ok().flatten()?.0);
    let claimed = match (first, &reply) {
        (Some(first), _) => {
            executed.args.from(first).iter().map_while(|text| ids::parse(text, 0).ok()).collect()
        }
        (_, RespValue::Array(parts)) if parts.len() == 3 => {
            [ids_in_reply(&parts[1]), ids_in_reply(&parts[2])].concat()
        }
        _ => return None,
    };
    out.add(&[b"XGROUP", b"CREATECONSUMER", key, group, consumer]);
    propagate_pending(&stream, [key, group, consumer], &claimed, out);
    propagate_group(&stream, key, group, out);
    // Only `KEEPDELETED` leaves such entries pending. The commands above have removed them.
    // Without IDs, it sets the consumer's times.
    let group = stream.group(group)?;
    let sets_times = claimed.is_empty()
        && first.is_some_and(|at| {
            executed.args.from(at).iter().any(|it| it.eq_ignore_ascii_case(b"KEEPDELETED"))
        });
    if sets_times
        || claimed.iter().any(|id| !stream.contains(*id) && stream.pending(group, *id).is_some())
    {
        out.add_for_newer_servers(&executed.args.iter().collect::<Vec<_>>());
    }
    Some(())
}

/// Propagates the pending state of these entries in a group.
fn propagate_pending(
    stream: &StreamView<'_>,
    names: [&[u8]; 3],
    ids: &[StreamId],
    out: &mut EffectBuffer,
) {
    let [key, name, consumer] = names;
    let Some(group) = stream.group(name) else { return };
    let owner = stream.consumer(group, consumer).map(|consumer| consumer.number);
    let text = |id: &StreamId| id.write(&mut IdText::default()).to_vec();
    let mut removed = Vec::new();
    // Most entries share their delivery time and count, so they are batched.
    let mut batches: Vec<(PendingEntry, Vec<Vec<u8>>)> = Vec::new();
    for id in ids {
        match stream.pending(group, *id) {
            None => removed.push(text(id)),
            Some(pending) if Some(pending.consumer) != owner => {}
            Some(pending) => match batches.last_mut().filter(|(before, _)| *before == pending) {
                Some((_, same)) => same.push(text(id)),
                None => batches.push((pending, vec![text(id)])),
            },
        }
    }
    if !removed.is_empty() {
        let argv = [&b"XACK"[..], key, name].into_iter().chain(removed.iter().map(Vec::as_slice));
        out.add(&argv.collect::<Vec<_>>());
    }
    for (PendingEntry { delivered_ms, delivery_count, .. }, ids) in &batches {
        let (time, count) = (delivered_ms.to_string(), delivery_count.to_string());
        let head = [&b"XCLAIM"[..], key, name, consumer, b"0"]
            .into_iter()
            .chain(ids.iter().map(Vec::as_slice));
        let tail =
            [&b"TIME"[..], time.as_bytes(), b"RETRYCOUNT", count.as_bytes(), b"FORCE", b"JUSTID"];
        out.add(&head.chain(tail).collect::<Vec<_>>());
    }
}

//! Propagation of stream commands that add, trim or deliver entries. They are rewritten to give the
//! same result on every server, whatever its clock.

use eagle_resp::Value;

use super::{delete, ids, trim};
use crate::{
    command::effect::{Commands, Done},
    shard::Shard,
    spec::Effect,
    value::stream::{IdText, Pending, Stream, StreamId},
};

/// Adds the effect of a command on a stream.
pub(in crate::command) fn tell(shard: &Shard, done: &Done<'_>, out: &mut Commands) {
    let told = match done.spec.effect {
        Effect::Added => tell_added(shard, done, out),
        Effect::Trimmed => tell_trimmed(shard, done, out),
        Effect::Deleted { options } => tell_deleted(shard, done, options, out),
        Effect::Read => tell_read(shard, done, out),
        Effect::Claimed { first } => tell_claimed(shard, done, first, out),
        _ => None,
    };
    if told.is_none() {
        done.spec
            .key_indices(done.args)
            .for_each(|at| shard.tell_key(done.db, &done.args[at], out));
    }
}

fn stream<'s>(shard: &'s Shard, done: &Done<'_>, key: &[u8]) -> Option<Stream<'s>> {
    shard.stream(Some(shard.seen(done.db, key).1?)).ok()
}

/// Propagates a trim to the current length.
fn tell_length(stream: &Stream<'_>, key: &[u8], out: &mut Commands) {
    out.add(&[b"XTRIM", key, b"MAXLEN", b"=", stream.len().to_string().as_bytes()]);
}

fn tell_added(shard: &Shard, done: &Done<'_>, out: &mut Commands) -> Option<()> {
    let (args, key) = (done.args, &done.args[1]);
    let options = trim::Options::parse_executed(args, true).ok()?;
    let (stream, (_, fields)) = (stream(shard, done, key)?, options.id?);
    let (id, mut text) = (stream.facts().last, IdText::default());
    let words =
        [&b"XADD"[..], key, id.write(&mut text)].into_iter().chain(args.iter().skip(fields));
    out.add(&words.collect::<Vec<_>>());
    if options.trim.is_some() {
        tell_trimmed(shard, done, out)?;
    }
    if let Some((producer, _)) = options.sent {
        let name = super::producers::name(options.sent, args.from(fields));
        out.add_apart(&[b"XIDMPRECORD", key, producer, &name, id.write(&mut text)]);
    }
    Some(())
}

/// Propagates the trimmed entries: the oldest ones, or those that no group needs.
fn tell_trimmed(shard: &Shard, done: &Done<'_>, out: &mut Commands) -> Option<()> {
    let key = &done.args[1];
    let stream = stream(shard, done, key)?;
    let gone = &shard.gone_entries[..];
    match gone.last().filter(|last| !stream.is_empty() && **last > stream.first()) {
        None => {
            tell_length(&stream, key, out);
            tell_unreferenced(&stream, key, gone, out);
        }
        // `ACKED` has kept older entries. Unlike a trim, `XDEL` raises the stream's greatest
        // deleted ID. So it only has an effect on servers that do not know `ACKED`.
        Some(last) => {
            let mut text = IdText::default();
            out.add_apart(&[b"XTRIM", key, b"MINID", last.next()?.write(&mut text), b"ACKED"]);
            with_ids(&[b"XDEL", key], gone, |words| out.add_apart(words));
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
fn tell_unreferenced(stream: &Stream<'_>, key: &[u8], ids: &[StreamId], out: &mut Commands) {
    if !ids.is_empty() {
        for (name, _) in &stream.all_groups() {
            with_ids(&[b"XACK", key, name], ids, |words| out.add(words));
        }
    }
}

fn tell_deleted(shard: &Shard, done: &Done<'_>, options: usize, out: &mut Commands) -> Option<()> {
    let (args, key) = (done.args, &done.args[1]);
    let group = args.get(2).filter(|_| options > 2);
    let (needed, ids) = delete::parse(args, options).ok()?;
    let Value::Array(replies) = Value::parse(done.reply).ok().flatten()?.0 else { return None };
    let are = |is_it: fn(i64) -> bool| -> Vec<StreamId> {
        let pairs = ids.iter().zip(&replies);
        let found = pairs.filter(|(_, reply)| matches!(reply, Value::Integer(n) if is_it(*n)));
        found.map(|(id, _)| *id).collect()
    };
    let (acked, stream) = (are(|reply| reply > 0), stream(shard, done, key)?);
    if let Some(group) = group {
        with_ids(&[b"XACK", key, group], &acked, |words| out.add(words));
    }
    with_ids(&[b"XDEL", key], &are(|reply| reply == 1), |words| out.add(words));
    if needed == trim::Needed::Gone {
        // They may have been pending although the entries were deleted earlier.
        tell_unreferenced(&stream, key, if group.is_some() { &acked } else { &ids }, out);
    }
    Some(())
}

/// The IDs in a reply of entries or of bare IDs, excluding deleted entries.
fn shown(entries: &Value) -> Vec<StreamId> {
    let (Value::Array(entries) | Value::Set(entries)) = entries else { return Vec::new() };
    let id = |entry: &Value| match entry {
        Value::Bulk(id) => ids::parse(id, 0).ok(),
        Value::Array(entry) => match &entry[..] {
            [Value::Bulk(id), Value::Array(_), ..] => ids::parse(id, 0).ok(),
            _ => None,
        },
        _ => None,
    };
    entries.iter().filter_map(id).collect()
}

fn tell_read(shard: &Shard, done: &Done<'_>, out: &mut Commands) -> Option<()> {
    let reply = Value::parse(done.reply).ok().flatten()?.0;
    let streams: Vec<(Vec<u8>, Value)> = match reply {
        Value::Map(streams) => {
            streams.into_iter().filter_map(|(key, entries)| Some((bulk(key)?, entries))).collect()
        }
        Value::Array(streams) => {
            let pair = |stream| match stream {
                Value::Array(mut pair) if pair.len() == 2 => {
                    Some((pair.pop()?, bulk(pair.pop()?)?))
                }
                _ => None,
            };
            streams.into_iter().filter_map(pair).map(|(entries, key)| (key, entries)).collect()
        }
        Value::Null => Vec::new(),
        _ => return None,
    };
    let (group, consumer) = (&done.args[2], &done.args[3]);
    // A consumer may be created even if nothing is delivered to it.
    for change in
        shard.changes().changed().filter(|change| !streams.iter().any(|(key, _)| key == change.key))
    {
        out.add(&[b"XGROUP", b"CREATECONSUMER", change.key, group, consumer]);
    }
    for (key, entries) in &streams {
        let stream = stream(shard, done, key)?;
        out.add(&[b"XGROUP", b"CREATECONSUMER", key, group, consumer]);
        tell_pending(&stream, [key, group, consumer], &shown(entries), out);
        tell_group(&stream, key, group, out);
    }
    Some(())
}

fn bulk(value: Value) -> Option<Vec<u8>> {
    if let Value::Bulk(bytes) = value { Some(bytes) } else { None }
}

/// Propagates the read position of a group.
fn tell_group(stream: &Stream<'_>, key: &[u8], name: &[u8], out: &mut Commands) {
    let Some(group) = stream.group(name) else { return };
    let read = group.read.map_or(-1, |read| i64::try_from(read).unwrap_or(i64::MAX)).to_string();
    let mut text = IdText::default();
    out.add(&[
        b"XGROUP",
        b"SETID",
        key,
        name,
        group.last.write(&mut text),
        b"ENTRIESREAD",
        read.as_bytes(),
    ]);
}

fn tell_claimed(
    shard: &Shard,
    done: &Done<'_>,
    first: Option<usize>,
    out: &mut Commands,
) -> Option<()> {
    let [key, group, consumer] = [1, 2, 3].map(|at| &done.args[at]);
    let (stream, reply) = (stream(shard, done, key)?, Value::parse(done.reply).ok().flatten()?.0);
    let claimed = match (first, &reply) {
        (Some(first), _) => {
            done.args.from(first).iter().map_while(|text| ids::parse(text, 0).ok()).collect()
        }
        (_, Value::Array(parts)) if parts.len() == 3 => {
            [shown(&parts[1]), shown(&parts[2])].concat()
        }
        _ => return None,
    };
    out.add(&[b"XGROUP", b"CREATECONSUMER", key, group, consumer]);
    tell_pending(&stream, [key, group, consumer], &claimed, out);
    tell_group(&stream, key, group, out);
    // Only `KEEPDELETED` leaves such entries pending. The commands above have removed them.
    let group = stream.group(group)?;
    if claimed.iter().any(|id| !stream.has(*id) && stream.pending(group, *id).is_some()) {
        out.add_apart(&done.args.iter().collect::<Vec<_>>());
    }
    Some(())
}

/// Propagates the pending state of these entries in a group.
fn tell_pending(stream: &Stream<'_>, names: [&[u8]; 3], ids: &[StreamId], out: &mut Commands) {
    let [key, name, consumer] = names;
    let Some(group) = stream.group(name) else { return };
    let owner = stream.consumer(group, consumer).map(|consumer| consumer.number);
    let text = |id: &StreamId| id.write(&mut IdText::default()).to_vec();
    let mut gone = Vec::new();
    // Most entries share their delivery time and count, so they are batched.
    let mut together: Vec<(Pending, Vec<Vec<u8>>)> = Vec::new();
    for id in ids {
        match stream.pending(group, *id) {
            None => gone.push(text(id)),
            Some(pending) if Some(pending.consumer) != owner => {}
            Some(pending) => match together.last_mut().filter(|(before, _)| *before == pending) {
                Some((_, same)) => same.push(text(id)),
                None => together.push((pending, vec![text(id)])),
            },
        }
    }
    if !gone.is_empty() {
        let words = [&b"XACK"[..], key, name].into_iter().chain(gone.iter().map(Vec::as_slice));
        out.add(&words.collect::<Vec<_>>());
    }
    for (Pending { delivered_ms, deliveries, .. }, ids) in &together {
        let (time, count) = (delivered_ms.to_string(), deliveries.to_string());
        let head = [&b"XCLAIM"[..], key, name, consumer, b"0"]
            .into_iter()
            .chain(ids.iter().map(Vec::as_slice));
        let tail =
            [&b"TIME"[..], time.as_bytes(), b"RETRYCOUNT", count.as_bytes(), b"FORCE", b"JUSTID"];
        out.add(&head.chain(tail).collect::<Vec<_>>());
    }
}

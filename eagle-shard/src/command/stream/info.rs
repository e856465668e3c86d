//! `XINFO`: reports on streams, groups and consumers.
//!
//! Redis reports the nodes of its radix tree. There is no such tree here, so the numbers are those
//! that Redis would have if the entries had only been appended.

use std::ops::ControlFlow;

use eagle_resp::Reply;

use super::{
    STREAM, ids, no_group,
    pending::{names, owned},
    range, read,
    read::Progress,
    refuse_words, write_help,
};
use crate::{
    call::Call,
    command::{args::is, first_key},
    error::Error,
    shard::Shard,
    spec::{Categories, Flags, KeyFlags, KeySpec, Route, Run, Spec},
    value::stream::{Consumer, Group, Stream, StreamId},
};

pub(in crate::command) const ROWS: &[Spec] = &[Spec {
    name: "xinfo",
    arity: -2,
    flags: Flags::empty(),
    categories: Categories::empty(),
    route: Route::Home,
    since: "5.0.0",
    complexity: "Depends on subcommand.",
    summary: "A container for stream introspection commands.",
    subcommands: &[
        Spec {
            name: "xinfo|consumers",
            syntax: "key group",
            arity: 4,
            flags: Flags::READONLY,
            keys: &[KeySpec::one(2, KeyFlags::SHOW)],
            tips: &["nondeterministic_output"],
            since: "5.0.0",
            complexity: "O(1)",
            summary: "Returns a list of the consumers in a consumer group.",
            history: &[("7.2.0", "Added the `inactive` field, and changed the meaning of `idle`.")],
            run: Run::Shard(consumers),
            ..STREAM
        },
        Spec {
            name: "xinfo|groups",
            syntax: "key",
            arity: 3,
            flags: Flags::READONLY,
            keys: &[KeySpec::one(2, KeyFlags::SHOW)],
            since: "5.0.0",
            complexity: "O(1)",
            summary: "Returns a list of the consumer groups of a stream.",
            history: &[("7.0.0", "Added the `entries-read` and `lag` fields")],
            run: Run::Shard(groups),
            ..STREAM
        },
        Spec {
            name: "xinfo|help",
            arity: 2,
            flags: Flags::LOADING.union(Flags::STALE),
            route: Route::Home,
            since: "5.0.0",
            complexity: "O(1)",
            summary: "Returns helpful text about the different subcommands.",
            run: Run::Shard(help),
            ..STREAM
        },
        Spec {
            name: "xinfo|stream",
            syntax: "key [full-block: FULL [COUNT count]]",
            arity: -3,
            flags: Flags::READONLY,
            keys: &[KeySpec::one(2, KeyFlags::SHOW)],
            since: "5.0.0",
            complexity: "O(1)",
            summary: "Returns information about a stream.",
            history: &[
                ("6.0.0", "Added the `FULL` modifier."),
                (
                    "7.0.0",
                    "Added the `max-deleted-entry-id`, `entries-added`, `recorded-first-entry-id`, \
                     `entries-read` and `lag` fields",
                ),
                ("7.2.0", "Added the `active-time` field, and changed the meaning of `seen-time`."),
                ("8.6.0", "Added fields of idempotent IDs."),
            ],
            run: Run::Shard(stream),
            ..STREAM
        },
    ],
    run: Run::Container,
    ..STREAM
}];

const HELP: [&str; 9] = [
    "XINFO <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "CONSUMERS <key> <groupname>",
    "    Show consumers of <groupname>.",
    "GROUPS <key>",
    "    Show the stream consumer groups.",
    "STREAM <key> [FULL [COUNT <count>]",
    "    Show information about the stream.",
    "HELP",
    "    Prints this help.",
];

/// The default `COUNT` of `FULL`.
const SHOWN: usize = 10;

fn help(_: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    write_help(&mut call.reply, &HELP);
    Ok(())
}

fn number(name: &str, number: i64, reply: &mut Reply<'_>) {
    reply.bulk(name.as_bytes());
    reply.integer(number);
}

fn id(name: &str, id: StreamId, reply: &mut Reply<'_>) {
    reply.bulk(name.as_bytes());
    ids::write(id, reply);
}

fn known(name: &str, number: Option<i64>, reply: &mut Reply<'_>) {
    reply.bulk(name.as_bytes());
    match number {
        Some(number) => reply.integer(number),
        None => reply.null(),
    }
}

fn groups(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key(shard, call, 2)?;
    let stream = read(shard, call, key)?.ok_or(Error::NoSuchKey)?;
    let (progress, reply) = (Progress::new(&stream), &mut call.reply);
    reply.array(stream.group_count());
    stream.groups(|name, group| {
        reply.map(6);
        reply.bulk(b"name");
        reply.bulk(name);
        number("consumers", stream.consumer_count(group) as i64, reply);
        number("pending", stream.pending_count(group) as i64, reply);
        write_progress(&progress, group, reply);
    });
    Ok(())
}

fn write_progress(progress: &Progress, group: Group, reply: &mut Reply<'_>) {
    id("last-delivered-id", group.last, reply);
    known("entries-read", group.read.map(|read| read as i64), reply);
    known("lag", progress.lag(group), reply);
}

fn consumers(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let (key, group_name) = (first_key(shard, call, 2)?, call.arg(3)?);
    let stream = read(shard, call, key)?.ok_or(Error::NoSuchKey)?;
    let Some(group) = stream.group(group_name) else {
        no_group(
            call,
            [b"No such consumer group '", group_name, b"' for key name '", key.bytes, b"'"],
        );
        return Ok(());
    };
    let (now_ms, reply) = (call.now.0, &mut call.reply);
    let since = |ms: u64| now_ms as i64 - ms as i64;
    reply.array(stream.consumer_count(group));
    stream.consumers(group, |name, consumer| {
        reply.map(4);
        reply.bulk(b"name");
        reply.bulk(name);
        number("pending", stream.owned_count(group, consumer) as i64, reply);
        number("idle", since(consumer.seen_ms).max(0), reply);
        number("inactive", consumer.active_ms.map_or(-1, since), reply);
    });
    Ok(())
}

fn stream(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key(shard, call, 2)?;
    let node = shard.config().packed.stream.entries_max.max(1);
    let stream = read(shard, call, key)?.ok_or(Error::NoSuchKey)?;
    let has = |at: usize, name: &str| call.args.get(at).is_some_and(|word| is(word, name));
    let shown = match call.args.len() {
        3 => None,
        4 if has(3, "FULL") => Some(SHOWN),
        6 if has(3, "FULL") && has(4, "COUNT") => {
            Some(usize::try_from(crate::command::args::integer(call.arg(5)?)?).unwrap_or(SHOWN))
        }
        _ => {
            refuse_words(call, "XINFO");
            return Ok(());
        }
    };
    let (facts, len, reply) = (stream.facts(), stream.len(), &mut call.reply);
    let nodes = len.div_ceil(node) as i64;
    reply.map(if shown.is_some() { 15 } else { 16 });
    number("length", len as i64, reply);
    number("radix-tree-keys", nodes, reply);
    number("radix-tree-nodes", nodes + 1, reply);
    id("last-generated-id", facts.last, reply);
    id("max-deleted-entry-id", facts.max_deleted, reply);
    number("entries-added", facts.added as i64, reply);
    id("recorded-first-entry-id", stream.first(), reply);
    let producers = facts.producers;
    number("idmp-duration", producers.duration_s() as i64, reply);
    number("idmp-maxsize", producers.names_max() as i64, reply);
    number("pids-tracked", stream.producer_count() as i64, reply);
    number("iids-tracked", stream.name_count() as i64, reply);
    number("iids-added", producers.added as i64, reply);
    number("iids-duplicates", producers.duplicates as i64, reply);
    if let Some(count) = shown {
        reply.bulk(b"entries");
        range::write(&stream, (StreamId::ZERO, StreamId::MAX), false, count, reply);
        write_groups(&stream, count, reply);
        return Ok(());
    }
    number("groups", stream.group_count() as i64, reply);
    for (name, is_down) in [("first-entry", false), ("last-entry", true)] {
        reply.bulk(name.as_bytes());
        let begin = reply.out.len();
        stream.range(StreamId::ZERO, StreamId::MAX, is_down, |id, fields| {
            range::write_entry(id, &fields, reply);
            ControlFlow::Break(())
        });
        if reply.out.len() == begin {
            reply.null();
        }
    }
    Ok(())
}

/// Writes the groups with up to `count` pending entries each. 0 means all.
fn write_groups(stream: &Stream<'_>, count: usize, reply: &mut Reply<'_>) {
    let progress = Progress::new(stream);
    reply.bulk(b"groups");
    reply.array(stream.group_count());
    stream.groups(|name, group| {
        let (names, released) = (names(stream, group), stream.released_count(group));
        reply.map(8);
        reply.bulk(b"name");
        reply.bulk(name);
        write_progress(&progress, group, reply);
        number("pel-count", stream.pending_count(group) as i64, reply);
        number("nacked-count", released as i64, reply);
        reply.bulk(b"pending");
        let (header, mut shown) = (reply.deferred(), 0);
        stream.pendings(group, StreamId::ZERO, |id, pending| {
            reply.array(4);
            ids::write(id, reply);
            reply.bulk(names.get(&pending.consumer).map(Vec::as_slice).unwrap_or_default());
            reply.integer(pending.delivered_ms as i64);
            reply.integer(pending.deliveries as i64);
            shown += 1;
            if shown == count { ControlFlow::Break(()) } else { reply.flow() }
        });
        reply.array_at(header, shown);
        reply.bulk(b"consumers");
        reply.array(stream.consumer_count(group));
        stream.consumers(group, |name, consumer| {
            write_consumer(stream, group, (name, consumer), count, reply);
        });
    });
}

fn write_consumer(
    stream: &Stream<'_>,
    group: Group,
    (name, consumer): (&[u8], Consumer),
    count: usize,
    reply: &mut Reply<'_>,
) {
    reply.map(5);
    reply.bulk(b"name");
    reply.bulk(name);
    number("seen-time", consumer.seen_ms as i64, reply);
    number("active-time", consumer.active_ms.map_or(-1, |ms| ms as i64), reply);
    number("pel-count", stream.owned_count(group, consumer) as i64, reply);
    reply.bulk(b"pending");
    let (header, mut shown) = (reply.deferred(), 0);
    owned(stream, group, consumer, StreamId::ZERO, |id, pending| {
        reply.array(3);
        ids::write(id, reply);
        reply.integer(pending.delivered_ms as i64);
        reply.integer(pending.deliveries as i64);
        shown += 1;
        if shown == count { ControlFlow::Break(()) } else { reply.flow() }
    });
    reply.array_at(header, shown);
}

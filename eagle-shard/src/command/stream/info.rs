//! `XINFO`: reports on streams, groups and consumers.
//!
//! Redis reports the nodes of its radix tree. There is no such tree here, so the numbers are those
//! that Redis would have if the entries had only been appended.

use std::ops::ControlFlow;

use eagle_resp::Reply;

use super::{
    STREAM_DEFAULTS, ids, open_stream,
    pending::{consumer_names, for_each_pending_of_consumer},
    range,
    read::GroupProgress,
    reply_no_group, reply_subcommand_error, write_help,
};
use crate::{
    call::Call,
    command::{args::is_keyword, first_key_at},
    error::Error,
    shard::Shard,
    spec::{
        AclCategories, CommandFlags, CommandRoute, CommandRunner, CommandSpec, KeyFlags, KeySpec,
        TimeClass, ValueReads, WorkBound,
    },
    tiering::PlannedValue,
    value::stream::{ConsumerGroup, StreamConsumer, StreamId, StreamView},
};

pub(in crate::command) const COMMANDS: &[CommandSpec] = &[CommandSpec {
    name: "xinfo",
    arity: -2,
    flags: CommandFlags::empty(),
    categories: AclCategories::empty(),
    route: CommandRoute::Local,
    since: "5.0.0",
    complexity: "See each subcommand.",
    summary: "Reports the state of a stream, its groups or their consumers.",
    subcommands: &[
        CommandSpec {
            name: "xinfo|consumers",
            work: WorkBound::Unbounded,
            syntax: "key group",
            arity: 4,
            flags: CommandFlags::READONLY,
            keys: &[KeySpec::one(2, KeyFlags::RO_ACCESS)],
            tips: &["nondeterministic_output"],
            since: "5.0.0",
            complexity: "O(1)",
            time_class: TimeClass::Constant,
            summary: "Reports the pending count and idle time of each consumer of a group.",
            history: &[(
                "7.2.0",
                "`idle` counts from the last attempt to read, `inactive` from the last success.",
            )],
            value_reads: ValueReads::Planned(|value, call| reply_consumers(&value.stream()?, call)),
            run: CommandRunner::Shard(consumers),
            ..STREAM_DEFAULTS
        },
        CommandSpec {
            name: "xinfo|groups",
            work: WorkBound::Arguments,
            syntax: "key",
            arity: 3,
            flags: CommandFlags::READONLY,
            keys: &[KeySpec::one(2, KeyFlags::RO_ACCESS)],
            since: "5.0.0",
            complexity: "O(1)",
            time_class: TimeClass::Constant,
            summary: "Reports the position, pending count and lag of each group of a stream.",
            history: &[("7.0.0", "New in the reply: `entries-read`, `lag`.")],
            value_reads: ValueReads::Planned(plan_groups),
            run: CommandRunner::Shard(groups),
            ..STREAM_DEFAULTS
        },
        CommandSpec {
            name: "xinfo|help",
            work: WorkBound::Arguments,
            arity: 2,
            flags: CommandFlags::LOADING.union(CommandFlags::STALE),
            route: CommandRoute::Local,
            since: "5.0.0",
            complexity: "O(1)",
            time_class: TimeClass::Constant,
            summary: "Lists the subcommands of XINFO.",
            run: CommandRunner::Shard(help),
            ..STREAM_DEFAULTS
        },
        CommandSpec {
            name: "xinfo|stream",
            work: WorkBound::Unbounded,
            syntax: "key [full-block: FULL [COUNT count]]",
            arity: -3,
            flags: CommandFlags::READONLY,
            keys: &[KeySpec::one(2, KeyFlags::RO_ACCESS)],
            since: "5.0.0",
            complexity: "O(1)",
            time_class: TimeClass::Constant,
            summary: "Reports a stream's length, IDs and counters, or with FULL its contents.",
            history: &[
                ("6.0.0", "New option: `FULL`."),
                (
                    "7.0.0",
                    "New in the reply: `entries-added`, `entries-read`, `lag`, \
                     `max-deleted-entry-id`, `recorded-first-entry-id`.",
                ),
                (
                    "7.2.0",
                    "`seen-time` is the last attempt to read, `active-time` the last success.",
                ),
                ("8.6.0", "The reply has the settings and counters of idempotent producers."),
            ],
            value_reads: ValueReads::Planned(|value, call| reply_stream(&value.stream()?, 1, call)),
            run: CommandRunner::Shard(stream),
            ..STREAM_DEFAULTS
        },
    ],
    run: CommandRunner::Container,
    ..STREAM_DEFAULTS
}];

const HELP: [&str; 9] = [
    "XINFO <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "CONSUMERS <key> <groupname>",
    "    Report the pending count and idle time of each consumer.",
    "GROUPS <key>",
    "    Report the position, pending count and lag of each group.",
    "STREAM <key> [FULL [COUNT <count>]",
    "    Report the length, IDs and counters. FULL adds entries, groups and consumers.",
    "HELP",
    "    List these subcommands.",
];

/// The default `COUNT` of `FULL`.
const DEFAULT_FULL_COUNT: usize = 10;

fn help(_: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    write_help(&mut call.reply, &HELP);
    Ok(())
}

fn write_integer_field(name: &str, value: i64, reply: &mut Reply<'_>) {
    reply.bulk(name.as_bytes());
    reply.integer(value);
}

fn id(name: &str, id: StreamId, reply: &mut Reply<'_>) {
    reply.bulk(name.as_bytes());
    ids::write(id, reply);
}

fn write_optional_field(name: &str, value: Option<i64>, reply: &mut Reply<'_>) {
    reply.bulk(name.as_bytes());
    match value {
        Some(value) => reply.integer(value),
        None => reply.null(),
    }
}

fn groups(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key_at(shard, call, 2)?;
    let stream = open_stream(shard, call, key)?.ok_or(Error::NoSuchKey)?;
    write_group_summaries(&stream, &mut call.reply);
    Ok(())
}

fn plan_groups(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    write_group_summaries(&value.stream()?, &mut call.reply);
    Ok(())
}

fn write_group_summaries(stream: &StreamView<'_>, reply: &mut Reply<'_>) {
    let progress = GroupProgress::new(stream);
    reply.array(stream.group_count());
    stream.for_each_group(|name, group| {
        reply.map(6);
        reply.bulk(b"name");
        reply.bulk(name);
        write_integer_field("consumers", stream.consumer_count(group) as i64, reply);
        write_integer_field("pending", stream.pending_count(group) as i64, reply);
        write_progress(&progress, group, reply);
    });
}

fn write_progress(progress: &GroupProgress, group: ConsumerGroup, reply: &mut Reply<'_>) {
    id("last-delivered-id", group.last_delivered, reply);
    write_optional_field("entries-read", group.read.map(|read| read as i64), reply);
    write_optional_field("lag", progress.lag(group), reply);
}

fn consumers(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key_at(shard, call, 2)?;
    reply_consumers(&open_stream(shard, call, key)?.ok_or(Error::NoSuchKey)?, call)
}

fn reply_consumers(stream: &StreamView<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let (key, group_name) = (call.arg(2)?, call.arg(3)?);
    let Some(group) = stream.group(group_name) else {
        reply_no_group(
            call,
            [b"No such consumer group '", group_name, b"' for key name '", key, b"'"],
        );
        return Ok(());
    };
    let (now_ms, reply) = (call.now.0, &mut call.reply);
    let since = |ms: u64| now_ms as i64 - ms as i64;
    reply.array(stream.consumer_count(group));
    stream.for_each_consumer(group, |name, consumer| {
        reply.map(4);
        reply.bulk(b"name");
        reply.bulk(name);
        write_integer_field(
            "pending",
            stream.consumer_pending_count(group, consumer) as i64,
            reply,
        );
        write_integer_field("idle", since(consumer.seen_ms).max(0), reply);
        write_integer_field("inactive", consumer.active_ms.map_or(-1, since), reply);
    });
    Ok(())
}

fn stream(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key_at(shard, call, 2)?;
    // Entries per node: `stream-node-max-entries`.
    let node = shard.config().packed_limits.stream.entries_max.max(1);
    reply_stream(&open_stream(shard, call, key)?.ok_or(Error::NoSuchKey)?, node, call)
}

fn reply_stream(stream: &StreamView<'_>, node: usize, call: &mut Call<'_>) -> Result<(), Error> {
    let has = |at: usize, name: &str| call.args.get(at).is_some_and(|arg| is_keyword(arg, name));
    let full_count = match call.args.len() {
        3 => None,
        4 if has(3, "FULL") => Some(DEFAULT_FULL_COUNT),
        6 if has(3, "FULL") && has(4, "COUNT") => Some(
            usize::try_from(crate::command::args::integer(call.arg(5)?)?)
                .unwrap_or(DEFAULT_FULL_COUNT),
        ),
        _ => {
            reply_subcommand_error(call, "XINFO");
            return Ok(());
        }
    };
    let (meta, len, reply) = (stream.metadata(), stream.len(), &mut call.reply);
    let nodes = len.div_ceil(node) as i64;
    reply.map(if full_count.is_some() { 15 } else { 16 });
    write_integer_field("length", len as i64, reply);
    write_integer_field("radix-tree-keys", nodes, reply);
    write_integer_field("radix-tree-nodes", nodes + 1, reply);
    id("last-generated-id", meta.last_id, reply);
    id("max-deleted-entry-id", meta.max_deleted, reply);
    write_integer_field("entries-added", meta.entries_added as i64, reply);
    id("recorded-first-entry-id", stream.first_id(), reply);
    let producers = meta.producers;
    write_integer_field("idmp-duration", producers.duration_s() as i64, reply);
    write_integer_field("idmp-maxsize", producers.ids_max() as i64, reply);
    write_integer_field("pids-tracked", stream.producer_count() as i64, reply);
    write_integer_field("iids-tracked", stream.idempotency_id_count() as i64, reply);
    write_integer_field("iids-added", producers.added as i64, reply);
    write_integer_field("iids-duplicates", producers.duplicates as i64, reply);
    if let Some(count) = full_count {
        reply.bulk(b"entries");
        // `false`: oldest first.
        range::write(stream, (StreamId::ZERO, StreamId::MAX), false, count, reply);
        write_groups(stream, count, reply);
        return Ok(());
    }
    write_integer_field("groups", stream.group_count() as i64, reply);
    for (name, is_reverse) in [("first-entry", false), ("last-entry", true)] {
        reply.bulk(name.as_bytes());
        let begin = reply.out.len();
        stream.range(StreamId::ZERO, StreamId::MAX, is_reverse, |id, fields| {
            range::write_entry(id, &fields, reply);
            ControlFlow::Break(())
        });
        if reply.out.len() == begin {
            reply.null();
        }
    }
    Ok(())
}

/// Writes the groups with up to `count` pending entries each. 0 means all. *Released* entries are
/// those that `XNACK` left without an owner.
fn write_groups(stream: &StreamView<'_>, count: usize, reply: &mut Reply<'_>) {
    let progress = GroupProgress::new(stream);
    reply.bulk(b"groups");
    reply.array(stream.group_count());
    stream.for_each_group(|name, group| {
        let (names, released) = (consumer_names(stream, group), stream.released_count(group));
        reply.map(8);
        reply.bulk(b"name");
        reply.bulk(name);
        write_progress(&progress, group, reply);
        write_integer_field("pel-count", stream.pending_count(group) as i64, reply);
        write_integer_field("nacked-count", released as i64, reply);
        reply.bulk(b"pending");
        let (header, mut written) = (reply.defer_header(), 0);
        stream.for_each_pending(group, StreamId::ZERO, |id, pending| {
            reply.array(4);
            ids::write(id, reply);
            reply.bulk(names.get(&pending.consumer).map(Vec::as_slice).unwrap_or_default());
            reply.integer(pending.delivered_ms as i64);
            reply.integer(pending.delivery_count as i64);
            written += 1;
            if written == count { ControlFlow::Break(()) } else { reply.break_if_truncated() }
        });
        reply.set_deferred_array(header, written);
        reply.bulk(b"consumers");
        reply.array(stream.consumer_count(group));
        stream.for_each_consumer(group, |name, consumer| {
            write_consumer(stream, group, (name, consumer), count, reply);
        });
    });
}

fn write_consumer(
    stream: &StreamView<'_>,
    group: ConsumerGroup,
    (name, consumer): (&[u8], StreamConsumer),
    count: usize,
    reply: &mut Reply<'_>,
) {
    reply.map(5);
    reply.bulk(b"name");
    reply.bulk(name);
    write_integer_field("seen-time", consumer.seen_ms as i64, reply);
    write_integer_field("active-time", consumer.active_ms.map_or(-1, |ms| ms as i64), reply);
    write_integer_field("pel-count", stream.consumer_pending_count(group, consumer) as i64, reply);
    reply.bulk(b"pending");
    let (header, mut written) = (reply.defer_header(), 0);
    for_each_pending_of_consumer(stream, group, consumer, StreamId::ZERO, |id, pending| {
        reply.array(3);
        ids::write(id, reply);
        reply.integer(pending.delivered_ms as i64);
        reply.integer(pending.delivery_count as i64);
        written += 1;
        if written == count { ControlFlow::Break(()) } else { reply.break_if_truncated() }
    });
    reply.set_deferred_array(header, written);
}

//! `XACK` and `XPENDING`: acknowledge and list the entries that were delivered to consumers.
//!
//! A `StreamView` buffers a command's changes, and `apply_changes` writes them.
//! `KeyEvent::INTERNAL` marks the key as written, without a keyspace notification. A pending entry
//! refers to its consumer by number. A *released* entry is one that `XNACK` left without an owner.

use std::{collections::HashMap, ops::ControlFlow};

use eagle_resp::Reply;

use super::{STREAM_DEFAULTS, apply_changes, ids, open_stream, range, reply_no_group};
use crate::{
    call::Call,
    command::{
        args::{self, is_keyword},
        first_key_at,
    },
    error::Error,
    keyspace::change::KeyEvent,
    shard::Shard,
    spec::{
        CommandFlags, CommandRunner, CommandSpec, CommandTraits, KeyFlags, KeySpec, TimeClass,
        ValueReads, WorkBound,
    },
    tiering::PlannedValue,
    value::stream::{ConsumerGroup, PendingEntry, StreamConsumer, StreamId, StreamView},
};

pub(in crate::command) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "xack",
        work: WorkBound::Arguments,
        syntax: "key group id...",
        arity: -4,
        flags: CommandFlags::WRITE_FAST,
        traits: CommandTraits::ONLY_REMOVES,
        keys: &[KeySpec::one(1, KeyFlags::RW_UPDATE)],
        since: "5.0.0",
        complexity: "O(1) per ID",
        time_class: TimeClass::NearlyConstant,
        summary: "Marks entries as processed, so that they are no longer pending in a group.",
        value_reads: ValueReads::Planned(plan_ack),
        run: CommandRunner::Shard(xack),
        ..STREAM_DEFAULTS
    },
    CommandSpec {
        name: "xpending",
        work: WorkBound::Unbounded,
        syntax: "key group [filters: [IDLE@6.2.0 min-idle-time:integer] start:string end:string \
                 count [consumer]]",
        arity: -3,
        flags: CommandFlags::READONLY,
        keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
        tips: &["nondeterministic_output"],
        since: "5.0.0",
        complexity: "O(N) for N scanned entries, or for N consumers in the summary form",
        summary: "Summarizes or lists the entries that a group has read but not acknowledged.",
        history: &[("6.2.0", "`IDLE` filters by idle time, and a leading `(` excludes a bound.")],
        value_reads: ValueReads::Planned(plan_pending),
        run: CommandRunner::Shard(xpending),
        ..STREAM_DEFAULTS
    },
];

fn xack(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    let found = shard.find_for_read(call.db, key, call.now);
    let mut stream = shard.stream(found)?;
    let Some(group) = stream.group(call.arg(2)?) else {
        call.reply.integer(0);
        return Ok(());
    };
    let ids =
        call.args.from(3).iter().map(|text| ids::parse(text, 0)).collect::<Result<Vec<_>, _>>()?;
    let mut acked = 0;
    for id in ids {
        acked += i64::from(stream.remove_pending(group, id));
    }
    let changes = stream.into_changes();
    apply_changes(shard, call, key, found, &changes)?;
    if acked > 0 {
        shard.notify(call.db, key, KeyEvent::INTERNAL);
    }
    call.reply.integer(acked);
    Ok(())
}

/// The filter arguments of `XPENDING`.
struct PendingFilter<'a> {
    idle_ms_min: i64,
    from: StreamId,
    to: StreamId,
    count: usize,
    consumer: Option<&'a [u8]>,
}

impl<'a> PendingFilter<'a> {
    /// `None` for the summary form.
    fn parse(call: &Call<'a>) -> Result<Option<Self>, Error> {
        let (mut at, mut idle_ms_min) = (3, 0);
        match call.args.len() {
            3 => return Ok(None),
            6..=9 => {}
            _ => return Err(Error::Syntax),
        }
        if is_keyword(call.arg(3)?, "IDLE") {
            idle_ms_min = args::integer(call.arg(4)?)?;
            at = 5;
        }
        let count = range::count(call.arg(at + 2)?)?;
        let (from, to) = (ids::parse_start(call.arg(at)?)?, ids::parse_end(call.arg(at + 1)?)?);
        Ok(Some(Self { idle_ms_min, from, to, count, consumer: call.args.get(at + 3) }))
    }
}

fn xpending(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let filter = PendingFilter::parse(call)?;
    let (key, name) = (first_key_at(shard, call, 1)?, call.arg(2)?);
    let stream = open_stream(shard, call, key)?;
    let Some((stream, group)) =
        stream.and_then(|stream| stream.group(name).map(|group| (stream, group)))
    else {
        reply_no_group(call, [b"No such key '", key.bytes, b"' or consumer group '", name, b"'"]);
        return Ok(());
    };
    match filter {
        None => write_summary(&stream, group, &mut call.reply),
        Some(filter) => write_filtered(&stream, group, &filter, call.now.0, &mut call.reply),
    }
    Ok(())
}

fn write_summary(stream: &StreamView<'_>, group: ConsumerGroup, reply: &mut Reply<'_>) {
    let mut first = None;
    stream.for_each_pending(group, StreamId::ZERO, |id, _| {
        first = Some(id);
        ControlFlow::Break(())
    });
    reply.array(4);
    reply.integer(stream.pending_count(group) as i64);
    let Some((first, last)) = first.zip(stream.last_pending(group)) else {
        reply.null();
        reply.null();
        return reply.null_array();
    };
    ids::write(first, reply);
    ids::write(last, reply);
    let (header, mut written, counts) =
        (reply.defer_header(), 0, stream.pending_counts_by_consumer(group));
    stream.try_for_each_consumer(group, |name, consumer| {
        if let Ok(at) = counts.binary_search_by_key(&consumer.number, |(number, _)| *number) {
            reply.array(2);
            reply.bulk(name);
            reply.bulk_integer(counts[at].1 as i64);
            written += 1;
        }
        if written == counts.len() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    });
    reply.set_deferred_array(header, written);
}

/// The names of a group's consumers that have pending entries, by consumer number.
pub(super) fn consumer_names(
    stream: &StreamView<'_>,
    group: ConsumerGroup,
) -> HashMap<u64, Vec<u8>> {
    let (mut consumer_names, owners) = (HashMap::new(), stream.pending_counts_by_consumer(group));
    stream.try_for_each_consumer(group, |name, consumer| {
        if owners.binary_search_by_key(&consumer.number, |(number, _)| *number).is_ok() {
            consumer_names.insert(consumer.number, name.to_vec());
        }
        if consumer_names.len() == owners.len() {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    });
    consumer_names
}

fn write_filtered(
    stream: &StreamView<'_>,
    group: ConsumerGroup,
    filter: &PendingFilter<'_>,
    now_ms: u64,
    reply: &mut Reply<'_>,
) {
    let owner = filter.consumer.map(|name| stream.consumer(group, name));
    if filter.count == 0 || owner == Some(None) {
        return reply.array(0);
    }
    let (header, mut written) = (reply.defer_header(), 0);
    let consumer_names =
        if owner.is_none() { consumer_names(stream, group) } else { HashMap::new() };
    let mut write_entry = |id: StreamId, pending: PendingEntry| {
        let idle_ms = now_ms as i64 - pending.delivered_ms as i64;
        if id > filter.to {
            return ControlFlow::Break(());
        }
        if filter.idle_ms_min != 0 && idle_ms < filter.idle_ms_min {
            return ControlFlow::Continue(());
        }
        reply.array(4);
        ids::write(id, reply);
        reply.bulk(
            filter
                .consumer
                .or(consumer_names.get(&pending.consumer).map(Vec::as_slice))
                .unwrap_or_default(),
        );
        reply.integer(if pending.is_released() { -1 } else { idle_ms.max(0) });
        reply.integer(pending.delivery_count as i64);
        written += 1;
        if written == filter.count { ControlFlow::Break(()) } else { reply.break_if_truncated() }
    };
    match owner.flatten() {
        Some(consumer) => {
            for_each_pending_of_consumer(stream, group, consumer, filter.from, write_entry);
        }
        None => stream.for_each_pending(group, filter.from, &mut write_entry),
    }
    reply.set_deferred_array(header, written);
}

/// Visits the pending entries of a consumer from an ID on, until `emit` breaks.
pub(super) fn for_each_pending_of_consumer(
    stream: &StreamView<'_>,
    group: ConsumerGroup,
    consumer: StreamConsumer,
    from: StreamId,
    mut emit: impl FnMut(StreamId, PendingEntry) -> ControlFlow<()>,
) {
    stream.for_each_consumer_pending(group, consumer, from, |id| match stream.pending(group, id) {
        Some(pending) => emit(id, pending),
        None => ControlFlow::Continue(()),
    });
}

fn plan_ack(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let mut stream = value.stream()?;
    let Some(group) = stream.group(call.arg(2)?) else { return Ok(()) };
    for text in call.args.from(3).iter() {
        stream.remove_pending(group, ids::parse(text, 0)?);
    }
    stream.fetch_changes(None);
    Ok(())
}

fn plan_pending(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let (filter, stream) = (PendingFilter::parse(call)?, value.stream()?);
    let Some(group) = stream.group(call.arg(2)?) else { return Ok(()) };
    match filter {
        None => write_summary(&stream, group, &mut call.reply),
        Some(filter) => write_filtered(&stream, group, &filter, call.now.0, &mut call.reply),
    }
    Ok(())
}

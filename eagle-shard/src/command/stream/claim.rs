//! `XCLAIM` and `XAUTOCLAIM`: transfer pending entries to another consumer.
//!
//! A `StreamView` buffers a command's changes, and `Shard::change_stream` writes them. A *released*
//! entry is one that `XNACK` left without an owner; `release_order` is 0 for all others.
//! `KeyEvent::INTERNAL` marks the key as written, without a keyspace notification.
//! `ReplEffect::StreamClaim` replicates the resulting pending entries, whose IDs are the arguments
//! from `first` on, or else in the reply.

use std::ops::ControlFlow;

use eagle_resp::{Reply, number};

use super::{STREAM_DEFAULTS, ids, range, reply_no_group};
use crate::{
    call::{Call, KeyRef},
    command::{
        args::{OptionParser, is_keyword},
        discard_reply, first_key_at,
    },
    error::Error,
    keyspace::{FoundKey, change::KeyEvent},
    shard::Shard,
    spec::{
        CommandFlags, CommandRunner, CommandSpec, KeyFlags, KeySpec, ReplEffect, TimeClass,
        ValueReads, WorkBound,
    },
    tiering::PlannedValue,
    value::stream::{
        ConsumerGroup, EntryFields, PendingEntry, StreamConsumer, StreamId, StreamView,
    },
};

pub(in crate::command) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "xclaim",
        work: WorkBound::Arguments,
        repl_effect: ReplEffect::StreamClaim { first: Some(5) },
        syntax: "key group consumer min-idle-time id... [IDLE ms:integer] [TIME \
                 unix-time-milliseconds] [RETRYCOUNT count] [FORCE] [JUSTID] [LASTID lastid]",
        arity: -6,
        flags: CommandFlags::WRITE_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RW_UPDATE)],
        tips: &["nondeterministic_output"],
        since: "5.0.0",
        complexity: "O(log(N)) per ID, for a group with N pending entries",
        summary: "Assigns the named pending entries to a consumer, if they are idle long enough.",
        value_reads: ValueReads::Planned(plan_claim),
        run: CommandRunner::Shard(xclaim),
        ..STREAM_DEFAULTS
    },
    CommandSpec {
        name: "xautoclaim",
        work: WorkBound::Arguments,
        repl_effect: ReplEffect::StreamClaim { first: None },
        syntax: "key group consumer min-idle-time start:string [COUNT count] [JUSTID]",
        arity: -6,
        flags: CommandFlags::WRITE_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RW.union(KeyFlags::DELETE))],
        tips: &["nondeterministic_output"],
        since: "6.2.0",
        complexity: "O(1) per scanned entry, for at most 10*COUNT entries",
        time_class: TimeClass::NearlyConstant,
        summary: "Scans a group's pending entries, and assigns the idle ones to a consumer.",
        history: &[(
            "7.0.0",
            "The reply also lists the pending IDs whose entries no longer exist.",
        )],
        value_reads: ValueReads::Planned(plan_autoclaim),
        run: CommandRunner::Shard(xautoclaim),
        ..STREAM_DEFAULTS
    },
];

const BAD_IDLE: Error = Error::Message("ERR Invalid min-idle-time argument for XCLAIM");
const BAD_AUTO_IDLE: Error = Error::Message("ERR Invalid min-idle-time argument for XAUTOCLAIM");
const BAD_IDLE_OPTION: Error = Error::Message("ERR Invalid IDLE option argument for XCLAIM");
const BAD_TIME_OPTION: Error = Error::Message("ERR Invalid TIME option argument for XCLAIM");
const BAD_RETRY_OPTION: Error = Error::Message("ERR Invalid RETRYCOUNT option argument for XCLAIM");
const BAD_COUNT: Error = Error::Message("ERR COUNT must be > 0");

/// The number of entries that `XAUTOCLAIM` scans per entry that it may claim.
const SCANNED_PER_CLAIM: usize = 10;
/// The default `COUNT` of `XAUTOCLAIM`.
const DEFAULT_COUNT: usize = 100;
/// The maximum `COUNT` of `XAUTOCLAIM`.
const COUNT_MAX: i64 = i64::MAX / 16;

/// Looks up the stream and the group. If the group does not exist, writes the error reply and
/// returns `None`.
fn find_group<'a>(
    shard: &mut Shard,
    call: &mut Call<'a>,
) -> Result<Option<(KeyRef<'a>, FoundKey, ConsumerGroup)>, Error> {
    let (key, name) = (first_key_at(shard, call, 1)?, call.arg(2)?);
    let found = shard.find_for_read(call.db, key, call.now);
    let group = shard.stream(found)?.group(name);
    if group.is_none() {
        reply_no_group(call, [b"No such key '", key.bytes, b"' or consumer group '", name, b"'"]);
    }
    Ok(found.zip(group).map(|(found, group)| (key, found, group)))
}

/// The claiming consumer, which is created if needed.
fn claiming_consumer(
    stream: &mut StreamView<'_>,
    group: &mut ConsumerGroup,
    call: &Call<'_>,
) -> Result<StreamConsumer, Error> {
    let (group_name, name, now_ms) = (call.arg(2)?, call.arg(3)?, call.now.0);
    Ok(match stream.consumer(*group, name) {
        Some(consumer) => StreamConsumer { seen_ms: now_ms, ..consumer },
        None => stream.add_consumer((group_name, group), name, now_ms),
    })
}

/// Whether an entry has been idle for at least this long. Always true for 0 or less.
fn is_idle(pending: PendingEntry, idle_ms_min: i64, now_ms: u64) -> bool {
    idle_ms_min <= 0 || now_ms as i64 - pending.delivered_ms as i64 >= idle_ms_min
}

/// The entries that `XREADGROUP` claims: up to `count` (0 means all) that have been idle for this
/// long. Released entries come first, then the oldest deliveries.
pub(super) fn idle_entries(
    stream: &StreamView<'_>,
    group: ConsumerGroup,
    idle_ms_min: i64,
    now_ms: u64,
    count: usize,
) -> Vec<(StreamId, PendingEntry)> {
    let count = if count == 0 { usize::MAX } else { count };
    let until_ms = match idle_ms_min {
        ..=0 => Some(u64::MAX),
        _ => now_ms.checked_sub(idle_ms_min.unsigned_abs()),
    };
    until_ms.map_or_else(Vec::new, |until_ms| stream.oldest_pending(group, until_ms, count))
}

/// The milliseconds until some pending entry has been idle for this long, if there is any.
pub(super) fn idle_in_ms(
    stream: &StreamView<'_>,
    group: ConsumerGroup,
    idle_ms_min: i64,
    now_ms: u64,
) -> Option<u64> {
    let (_, oldest) = stream.oldest_pending(group, u64::MAX, 1).pop()?;
    Some(oldest.delivered_ms.saturating_add(idle_ms_min.unsigned_abs()).saturating_sub(now_ms))
}

/// Writes an entry that `XREADGROUP` claims, with its idle time and previous delivery count.
pub(super) fn write_claimed(
    stream: &StreamView<'_>,
    id: StreamId,
    before: PendingEntry,
    now_ms: u64,
    reply: &mut Reply<'_>,
) {
    if let Some(fields) = stream.entry(id) {
        let idle_ms = now_ms.saturating_sub(before.delivered_ms) as i64;
        write_with_stats(id, &fields, (idle_ms, before.delivery_count as i64), reply);
    }
}

/// Writes a new entry in the same format as claimed ones.
pub(super) fn write_new(id: StreamId, fields: &EntryFields<'_>, reply: &mut Reply<'_>) {
    write_with_stats(id, fields, (0, 0), reply);
}

fn write_with_stats(
    id: StreamId,
    fields: &EntryFields<'_>,
    (idle_ms, deliveries): (i64, i64),
    reply: &mut Reply<'_>,
) {
    reply.array(4);
    ids::write(id, reply);
    reply.array(fields.iter().count());
    fields.iter().for_each(|item| reply.bulk(item));
    reply.integer(idle_ms);
    reply.integer(deliveries);
}

/// Writes claimed entries, or only their IDs.
fn write_claimed_list(
    stream: &StreamView<'_>,
    claimed: &[StreamId],
    just_ids: bool,
    reply: &mut Reply<'_>,
) {
    reply.array(claimed.len());
    if just_ids {
        return claimed.iter().for_each(|id| ids::write(*id, reply));
    }
    stream.for_each_entry(claimed, |id, fields| match fields {
        Some(fields) => range::write_entry(id, &fields, reply),
        None => ids::write(id, reply),
    });
}

/// The options of `XCLAIM`.
#[derive(Default)]
struct ClaimOptions {
    delivered_ms: Option<i64>,
    /// The `TIME` before the last one.
    earlier_time_ms: Option<i64>,
    deliveries: Option<u64>,
    is_forced: bool,
    /// `KEEPDELETED`, an EagleDB extension: deleted entries stay pending. It is used to load a
    /// snapshot, which may contain such entries. Without IDs, it sets the consumer's seen time to
    /// the first `TIME`, and its active time to the second. For 0.4.0, that form changes nothing.
    keeps_deleted: bool,
    just_ids: bool,
    last: StreamId,
}

impl ClaimOptions {
    /// Sets the times of a consumer that is being loaded.
    fn set_times(&self, consumer: &mut StreamConsumer) {
        let times = self.earlier_time_ms.into_iter().chain(self.delivered_ms);
        let mut times = times.map(|ms| ms.max(0).unsigned_abs());
        if let Some(seen_ms) = times.next() {
            (consumer.seen_ms, consumer.active_ms) = (seen_ms, times.next());
        }
    }

    /// Parses the options from an argument on. For an unknown option, writes the error reply and
    /// returns `None`.
    fn parse(call: &mut Call<'_>, mut at: usize) -> Result<Option<Self>, Error> {
        let mut options = Self::default();
        while let Some(option) = call.args.get(at) {
            let integer = |text, error| number::parse_i64(text).ok_or(error);
            at += match call.args.get(at + 1) {
                _ if is_keyword(option, "FORCE") => {
                    options.is_forced = true;
                    1
                }
                _ if is_keyword(option, "JUSTID") => {
                    options.just_ids = true;
                    1
                }
                _ if is_keyword(option, "KEEPDELETED") && options.is_forced && options.just_ids => {
                    options.keeps_deleted = true;
                    1
                }
                Some(text) if is_keyword(option, "IDLE") => {
                    options.delivered_ms =
                        Some((call.now.0 as i64).wrapping_sub(integer(text, BAD_IDLE_OPTION)?));
                    2
                }
                Some(text) if is_keyword(option, "TIME") => {
                    options.earlier_time_ms =
                        options.delivered_ms.replace(integer(text, BAD_TIME_OPTION)?);
                    2
                }
                Some(text) if is_keyword(option, "RETRYCOUNT") => {
                    options.deliveries = u64::try_from(integer(text, BAD_RETRY_OPTION)?).ok();
                    2
                }
                Some(text) if is_keyword(option, "LASTID") => {
                    options.last = ids::parse(text, 0)?;
                    2
                }
                _ => {
                    let name = option.split(|byte| *byte == 0).next().unwrap_or_default();
                    call.reply
                        .error_bytes(&[b"ERR Unrecognized XCLAIM option '", name, b"'"].concat());
                    return Ok(None);
                }
            };
        }
        Ok(Some(options))
    }
}

fn xclaim(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let Some((key, found, mut group)) = find_group(shard, call)? else { return Ok(()) };
    let idle_ms_min = number::parse_i64(call.arg(4)?).ok_or(BAD_IDLE)?;
    // The first argument that is not an ID starts the options.
    let ids: Vec<StreamId> =
        call.args.from(5).iter().map_while(|text| ids::parse(text, 0).ok()).collect();
    let Some(options) = ClaimOptions::parse(call, 5 + ids.len())? else { return Ok(()) };
    let now_ms = call.now.0;
    // The primary's clock may be ahead of this one.
    let latest_ms = if shard.exec_options.is_replicated { u64::MAX } else { now_ms };
    let delivered_ms = options
        .delivered_ms
        .and_then(|ms| u64::try_from(ms).ok())
        .map_or(now_ms, |ms| ms.min(latest_ms));
    let mut stream = shard.stream(Some(found))?;
    if options.last > group.last_delivered {
        group.last_delivered = options.last;
        stream.set_group(call.arg(2)?, group);
    }
    let is_new = stream.consumer(group, call.arg(3)?).is_none();
    let mut consumer = claiming_consumer(&mut stream, &mut group, call)?;
    if options.keeps_deleted && ids.is_empty() {
        options.set_times(&mut consumer);
    }
    let mut claimed = Vec::new();
    for id in ids {
        let before = stream.pending(group, id);
        if !stream.contains(id) && !options.keeps_deleted {
            stream.remove_pending(group, id);
            continue;
        }
        let pending = match before {
            Some(pending) if !is_idle(pending, idle_ms_min, now_ms) => continue,
            Some(pending) => pending,
            None if options.is_forced => {
                PendingEntry { delivery_count: 1, ..PendingEntry::default() }
            }
            None => continue,
        };
        let delivery_count = options
            .deliveries
            .unwrap_or(pending.delivery_count_after(u64::from(!options.just_ids)));
        let pending = PendingEntry {
            consumer: consumer.number,
            delivered_ms,
            delivery_count,
            release_order: 0,
        };
        stream.set_pending(group, id, pending);
        consumer.active_ms = Some(now_ms);
        claimed.push(id);
    }
    stream.set_consumer(group, call.arg(3)?, consumer);
    let reply_start = call.reply.out.len();
    write_claimed_list(&stream, &claimed, options.just_ids, &mut call.reply);
    let changes = stream.into_changes();
    shard
        .change_stream(call.db, key, Some(found), &changes)
        .map_err(|error| discard_reply(call, reply_start, error))?;
    shard.notify(
        call.db,
        key,
        if is_new { KeyEvent::XGROUP_CREATECONSUMER } else { KeyEvent::INTERNAL },
    );
    Ok(())
}

/// Parses the `COUNT` and `JUSTID` options of `XAUTOCLAIM`.
fn parse_autoclaim_options(call: &Call<'_>) -> Result<(usize, bool), Error> {
    let (mut count, mut just_ids) = (DEFAULT_COUNT, false);
    let mut options = OptionParser::new(call.args, 6);
    while let Some(option) = options.next() {
        if is_keyword(option, "JUSTID") {
            just_ids = true;
        } else if is_keyword(option, "COUNT") {
            let given =
                number::parse_i64(options.value()?).filter(|count| (1..=COUNT_MAX).contains(count));
            count = given.ok_or(BAD_COUNT)? as usize;
        } else {
            return Err(Error::Syntax);
        }
    }
    Ok((count, just_ids))
}

/// The pending entries that `XAUTOCLAIM` has selected.
#[derive(Default)]
struct AutoclaimScan {
    claimed: Vec<(StreamId, PendingEntry)>,
    /// Those that the stream no longer has.
    deleted: Vec<StreamId>,
    /// How many were not idle for long enough.
    skipped: usize,
    /// Where the next scan begins.
    next: StreamId,
}

impl AutoclaimScan {
    /// Whether it has reached one of the two limits that `COUNT` sets.
    fn is_complete(&self, count: usize) -> bool {
        let selected = self.claimed.len() + self.deleted.len();
        selected.max((selected + self.skipped) / SCANNED_PER_CLAIM) >= count
    }
}

fn scan_pending(
    stream: &StreamView<'_>,
    group: ConsumerGroup,
    (from, count): (StreamId, usize),
    idle_ms_min: i64,
    now_ms: u64,
) -> AutoclaimScan {
    let mut scan = AutoclaimScan::default();
    stream.for_each_pending(group, from, |id, pending| {
        if scan.is_complete(count) {
            scan.next = id;
            return ControlFlow::Break(());
        }
        match (stream.contains(id), is_idle(pending, idle_ms_min, now_ms)) {
            (true, true) => scan.claimed.push((id, pending)),
            (true, false) => scan.skipped += 1,
            (false, _) => scan.deleted.push(id),
        }
        ControlFlow::Continue(())
    });
    scan
}

fn xautoclaim(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let idle_ms_min = number::parse_i64(call.arg(4)?).ok_or(BAD_AUTO_IDLE)?;
    let from = ids::parse_start(call.arg(5)?)?;
    let (count, just_ids) = parse_autoclaim_options(call)?;
    let Some((key, found, mut group)) = find_group(shard, call)? else { return Ok(()) };
    let (mut stream, now_ms) = (shard.stream(Some(found))?, call.now.0);
    let is_new = stream.consumer(group, call.arg(3)?).is_none();
    let mut consumer = claiming_consumer(&mut stream, &mut group, call)?;
    let AutoclaimScan { mut claimed, deleted, next, .. } =
        scan_pending(&stream, group, (from, count), idle_ms_min, now_ms);
    deleted.iter().for_each(|id| _ = stream.remove_pending(group, *id));
    for (_, pending) in &mut claimed {
        let delivery_count = pending.delivery_count_after(u64::from(!just_ids));
        let (number, delivered_ms) = (consumer.number, now_ms);
        *pending =
            PendingEntry { consumer: number, delivered_ms, delivery_count, release_order: 0 };
        consumer.active_ms = Some(now_ms);
    }
    stream.set_all_pending(group, &claimed);
    stream.set_consumer(group, call.arg(3)?, consumer);
    let (reply_start, reply) = (call.reply.out.len(), &mut call.reply);
    reply.array(3);
    ids::write(next, reply);
    let claimed: Vec<StreamId> = claimed.into_iter().map(|(id, _)| id).collect();
    write_claimed_list(&stream, &claimed, just_ids, reply);
    reply.array(deleted.len());
    deleted.into_iter().for_each(|id| ids::write(id, reply));
    let changes = stream.into_changes();
    shard
        .change_stream(call.db, key, Some(found), &changes)
        .map_err(|error| discard_reply(call, reply_start, error))?;
    shard.notify(
        call.db,
        key,
        if is_new { KeyEvent::XGROUP_CREATECONSUMER } else { KeyEvent::INTERNAL },
    );
    Ok(())
}

/// Fetches for claiming these entries, as if all were pending and idle.
fn fetch_claims(
    mut stream: StreamView<'_>,
    call: &Call<'_>,
    mut group: ConsumerGroup,
    (ids, keeps_deleted): (&[StreamId], bool),
) -> Result<(), Error> {
    let consumer = claiming_consumer(&mut stream, &mut group, call)?;
    for id in ids {
        if stream.entry(*id).is_some() || keeps_deleted {
            stream.set_pending(
                group,
                *id,
                PendingEntry { consumer: consumer.number, ..PendingEntry::default() },
            );
        } else {
            stream.remove_pending(group, *id);
        }
    }
    // The reply reads on after each claimed entry.
    for id in ids {
        range::fetch(&stream, (*id, StreamId::MAX), false, ids.len().min(2));
    }
    stream.set_group(call.arg(2)?, group);
    stream.set_consumer(group, call.arg(3)?, consumer);
    if stream.is_fetched() {
        stream.fetch_changes(Some(ids));
    }
    Ok(())
}

fn plan_claim(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let stream = value.stream()?;
    let Some(group) = stream.group(call.arg(2)?) else { return Ok(()) };
    let ids: Vec<_> = call.args.from(5).iter().map_while(|text| ids::parse(text, 0).ok()).collect();
    let options = ClaimOptions::parse(call, 5 + ids.len())?.ok_or(Error::Syntax)?;
    fetch_claims(stream, call, group, (&ids, options.keeps_deleted))
}

fn plan_autoclaim(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let idle_ms_min = number::parse_i64(call.arg(4)?).ok_or(BAD_AUTO_IDLE)?;
    let (from, (count, _)) = (ids::parse_start(call.arg(5)?)?, parse_autoclaim_options(call)?);
    let stream = value.stream()?;
    let Some(group) = stream.group(call.arg(2)?) else { return Ok(()) };
    let scan = scan_pending(&stream, group, (from, count), idle_ms_min, call.now.0);
    let ids: Vec<_> = scan.claimed.into_iter().map(|(id, _)| id).chain(scan.deleted).collect();
    fetch_claims(stream, call, group, (&ids, false))
}

//! `XREAD` and `XREADGROUP`: deliver new entries to any reader, or each to one consumer of a group.
//!
//! If the streams are on several shards (`MultiKeyPlan::Streams`), the server runs one
//! *single-stream command* per key, and merges the replies. A handler does not block: it sets
//! `block_timeout`, and the server retries later. A `StreamView` buffers a command's changes.
//! `KeyEvent::INTERNAL` marks the key as written, without a keyspace notification.

use std::ops::{ControlFlow, Range};

use eagle_resp::{Args, OwnedArgs, Protocol, Reply, RespValue, number, reply::DeferredHeader};

use super::{
    STREAM_DEFAULTS, claim, ids,
    range::{self, ReplyBudget},
    reply_no_group,
};
use crate::{
    call::{Call, KeyRef},
    command::{args::is_keyword, discard_reply},
    error::Error,
    keyspace::change::KeyEvent,
    shard::Shard,
    spec::{
        CommandFlags, CommandRoute, CommandRunner, CommandSpec, KeyFlags, KeySpec, MultiKeyPlan,
        ReplEffect, ValueReads, WorkBound, stream_keys,
    },
    tiering::PlannedValue,
    value::stream::{
        ConsumerGroup, PendingEntry, StreamChanges, StreamConsumer, StreamId, StreamMeta,
        StreamView,
    },
};

pub(in crate::command) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "xread",
        work: WorkBound::Unbounded,
        syntax: "[COUNT count] [MAXCOUNT@8.10.0 maxcount:integer] [MAXSIZE@8.10.0 maxsize:integer] \
                 [BLOCK milliseconds] STREAMS {streams: key... id...}",
        arity: -4,
        flags: CommandFlags::BLOCKING
            .union(CommandFlags::READONLY)
            .union(CommandFlags::MOVABLEKEYS),
        keys: &[KeySpec::streams(1, KeyFlags::RO_ACCESS)],
        since: "5.0.0",
        summary: "Reads the entries after a given ID from each stream, and can wait for new ones.",
        history: &[
            ("7.4.0", "The ID `+` reads the last entry."),
            ("8.10.0", "New options: `MAXCOUNT`, `MAXSIZE`."),
        ],
        route: CommandRoute::Keys(MultiKeyPlan::Streams),
        value_reads: ValueReads::Planned(plan_read),
        run: CommandRunner::Shard(xread),
        ..STREAM_DEFAULTS
    },
    CommandSpec {
        name: "xreadgroup",
        work: WorkBound::Unbounded,
        repl_effect: ReplEffect::StreamGroupRead,
        syntax: "GROUP {group-block: group consumer} [COUNT count] [MAXCOUNT@8.10.0 \
                 maxcount:integer] [MAXSIZE@8.10.0 maxsize:integer] [BLOCK milliseconds] \
                 [CLAIM@8.4.0 min-idle-time:integer] [NOACK] STREAMS {streams: key... id...}",
        arity: -7,
        flags: CommandFlags::BLOCKING.union(CommandFlags::WRITE).union(CommandFlags::MOVABLEKEYS),
        keys: &[KeySpec::streams(4, KeyFlags::RO_ACCESS)],
        since: "5.0.0",
        complexity: "O(K+N) for K streams and N delivered entries",
        summary: "Delivers a group's unread entries to a consumer, or repeats its pending ones.",
        history: &[
            ("8.4.0", "New option: `CLAIM`."),
            ("8.10.0", "New options: `MAXCOUNT`, `MAXSIZE`."),
        ],
        route: CommandRoute::Keys(MultiKeyPlan::Streams),
        value_reads: ValueReads::Planned(plan_read_group),
        run: CommandRunner::Shard(xreadgroup),
        ..STREAM_DEFAULTS
    },
];

/// Validates an `XREADGROUP` without running it. If the streams are on several shards, all are
/// checked before any changes.
pub static CHECK_XREADGROUP: CommandSpec = CHECK_SPEC;
const CHECK_SPEC: CommandSpec = CommandSpec {
    name: "#xreadgroup",
    syntax: "GROUP {group-block: group consumer} [COUNT count] [BLOCK milliseconds] [NOACK] \
             STREAMS {streams: key... id...}",
    arity: -7,
    flags: CommandFlags::READONLY,
    keys: &[KeySpec::streams(4, KeyFlags::RO_ACCESS)],
    // Entries that cannot be fetched must fail the command before any stream delivers.
    value_reads: ValueReads::Planned(plan_read_group),
    run: CommandRunner::Shard(check),
    ..STREAM_DEFAULTS
};

/// Fails unless the changes of an `XREADGROUP` to the streams of one shard fit into its pool.
pub static RESERVE_XREADGROUP: CommandSpec =
    CommandSpec { name: "#xreadgroup-space", run: CommandRunner::Shard(reserve), ..CHECK_SPEC };

/// The admission of any write leaves room for this many pending entries.
const ADMITTED_ENTRIES: usize = 256;
/// That holds if the names of their group and consumer together are no longer than this.
const ADMITTED_NAME_BYTES: usize = 1 << 10;

const BAD_TIMEOUT: Error = Error::Message("ERR timeout is not an integer or out of range");
const NEGATIVE_TIMEOUT: Error = Error::Message("ERR timeout is negative");
const NO_GROUP_OPTION: Error = Error::Message(
    "ERR The GROUP option is only supported by XREADGROUP. You called XREAD instead.",
);
const NO_NOACK_OPTION: Error = Error::Message(
    "ERR The NOACK option is only supported by XREADGROUP. You called XREAD instead.",
);
const NO_CLAIM_OPTION: Error = Error::Message(
    "ERR The CLAIM option is only supported by XREADGROUP. You called XREAD instead.",
);
const IDLE_NO_INTEGER: Error =
    Error::Message("ERR min-idle-time is not an integer or out of range");
const BAD_IDLE: Error = Error::Message("ERR min-idle-time must be a positive integer");
const BAD_LIMIT: Error = Error::Message("ERR MAXCOUNT and MAXSIZE must be positive integers");
const MISSING_GROUP: Error = Error::Message("ERR Missing GROUP option for XREADGROUP");
const UNBALANCED: Error = Error::Message(
    "ERR Unbalanced 'xread' list of streams: for each stream key an ID, '+', or '$' must be \
     specified.",
);
const UNBALANCED_GROUP: Error = Error::Message(
    "ERR Unbalanced 'xreadgroup' list of streams: for each stream key an ID or '>' must be \
     specified.",
);
const DOLLAR_WITH_GROUP: Error = Error::Message(
    "ERR The $ ID is meaningless in the context of XREADGROUP: you want to read the history of \
     this consumer by specifying a proper ID, or use the > ID to get new messages. The $ ID would \
     just return an empty result set.",
);
const NEW_ID_WITHOUT_GROUP: Error = Error::Message(
    "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> \
     option.",
);

/// A stream, and the ID after which it is read: `None` for `>`.
pub(super) type ReadFrom<'a> = (KeyRef<'a>, Option<StreamId>);

/// The parsed arguments of `XREAD` or `XREADGROUP`.
pub(super) struct XreadRequest<'a> {
    /// The maximum number of entries per stream. 0 means all.
    count: usize,
    /// `BLOCK`: the timeout in milliseconds.
    pub(super) block: Option<u64>,
    /// The names of group and consumer.
    pub(super) group_and_consumer: Option<(&'a [u8], &'a [u8])>,
    /// `NOACK`: entries are acknowledged on delivery.
    no_ack: bool,
    /// `CLAIM`: pending entries that have been idle for this many milliseconds are delivered first.
    pub(super) claim_idle_ms: Option<i64>,
    /// `MAXCOUNT` and `MAXSIZE`: the limits for all streams together.
    budget: ReplyBudget,
    /// The argument indices of their values.
    budget_args: [Option<usize>; 2],
    /// The argument indices of the keys. The same number of IDs follows them.
    pub(super) keys: Range<usize>,
}

/// Parses the value of `MAXCOUNT` or `MAXSIZE`.
fn parse_limit(text: &[u8]) -> Result<usize, Error> {
    let number = number::parse_i64(text).and_then(|number| usize::try_from(number).ok());
    number.filter(|number| *number > 0).ok_or(BAD_LIMIT)
}

impl<'a> XreadRequest<'a> {
    /// Parses either `XREADGROUP` or `XREAD`.
    pub(super) fn parse_either(args: Args<'a>) -> Result<Self, Error> {
        Self::parse(args, true).or_else(|_| Self::parse(args, false))
    }

    fn parse(args: Args<'a>, has_group: bool) -> Result<Self, Error> {
        let mut at = 1;
        let (mut count, mut block, mut group_and_consumer, mut no_ack) = (0, None, None, false);
        let (mut claim_idle_ms, mut budget) = (None, ReplyBudget::UNLIMITED);
        let mut budget_args = [None; 2];
        while let Some(option) = args.get(at) {
            at += match (args.get(at + 1), args.get(at + 2)) {
                (Some(ms), _) if is_keyword(option, "BLOCK") => {
                    let ms = number::parse_i64(ms).ok_or(BAD_TIMEOUT)?;
                    block = Some(u64::try_from(ms).map_err(|_| NEGATIVE_TIMEOUT)?);
                    2
                }
                (Some(text), _) if is_keyword(option, "COUNT") => {
                    count = range::count(text)?;
                    2
                }
                (Some(text), _) if is_keyword(option, "MAXCOUNT") => {
                    (budget.entries, budget_args[0]) = (parse_limit(text)?, Some(at + 1));
                    2
                }
                (Some(text), _) if is_keyword(option, "MAXSIZE") => {
                    (budget.bytes, budget_args[1]) = (parse_limit(text)?, Some(at + 1));
                    2
                }
                (Some(_), _) if is_keyword(option, "CLAIM") && !has_group => {
                    return Err(NO_CLAIM_OPTION);
                }
                (Some(ms), _) if is_keyword(option, "CLAIM") => {
                    let ms = number::parse_i64(ms).ok_or(IDLE_NO_INTEGER)?;
                    claim_idle_ms = Some((ms >= 0).then_some(ms).ok_or(BAD_IDLE)?);
                    2
                }
                (Some(_), _) if is_keyword(option, "STREAMS") => {
                    let remaining = args.len() - at - 1;
                    if remaining % 2 == 1 {
                        return Err(if has_group { UNBALANCED_GROUP } else { UNBALANCED });
                    }
                    if has_group && group_and_consumer.is_none() {
                        return Err(MISSING_GROUP);
                    }
                    return Ok(Self {
                        count,
                        block,
                        group_and_consumer,
                        no_ack,
                        claim_idle_ms,
                        budget,
                        budget_args,
                        keys: at + 1..at + 1 + remaining / 2,
                    });
                }
                (Some(_), Some(_)) if is_keyword(option, "GROUP") && !has_group => {
                    return Err(NO_GROUP_OPTION);
                }
                (Some(group), Some(consumer)) if is_keyword(option, "GROUP") => {
                    group_and_consumer = Some((group, consumer));
                    3
                }
                _ if is_keyword(option, "NOACK") && !has_group => return Err(NO_NOACK_OPTION),
                _ if is_keyword(option, "NOACK") => {
                    no_ack = true;
                    1
                }
                _ => return Err(Error::Syntax),
            };
        }
        Err(Error::Syntax)
    }

    /// The most entries that one stream may yield.
    fn count_max(&self) -> usize {
        if self.count == 0 { self.budget.entries } else { self.count.min(self.budget.entries) }
    }

    /// The keyspace event for reading a stream, which may create a consumer.
    fn event(&self, stream: &StreamView<'_>) -> KeyEvent {
        let consumer = self.group_and_consumer.map(|(group, name)| {
            stream.group(group).and_then(|group| stream.consumer(group, name))
        });
        if consumer == Some(None) { KeyEvent::XGROUP_CREATECONSUMER } else { KeyEvent::INTERNAL }
    }

    /// Resolves the streams. If one lacks the group, writes the error reply and returns `Ok(None)`.
    pub(super) fn streams(
        &self,
        shard: &mut Shard,
        call: &mut Call<'a>,
    ) -> Result<Option<Vec<ReadFrom<'a>>>, Error> {
        let mut streams = Vec::with_capacity(self.keys.len());
        for at in self.keys.clone() {
            let (key, text) = (shard.key(call.arg(at)?), call.arg(at + self.keys.len())?);
            let stream = super::open_stream(shard, call, key)?;
            if let Some((group, _)) = self.group_and_consumer
                && stream.as_ref().is_none_or(|stream| stream.group(group).is_none())
            {
                let end = b"' in XREADGROUP with GROUP option";
                reply_no_group(
                    call,
                    [b"No such key '", key.bytes, b"' or consumer group '", group, end],
                );
                return Ok(None);
            }
            let after = match (text, self.group_and_consumer) {
                (b"$", Some(_)) => return Err(DOLLAR_WITH_GROUP),
                (b"$", None) => {
                    Some(stream.map_or(StreamId::ZERO, |stream| stream.metadata().last_id))
                }
                // The last entry or, if there is none, the next one.
                (b"+", None) => Some(stream.map_or(StreamId::ZERO, |stream| {
                    stream.last_id().previous().unwrap_or(stream.metadata().last_id)
                })),
                (b">", Some(_)) => None,
                (b">", None) => return Err(NEW_ID_WITHOUT_GROUP),
                _ => Some(ids::parse(text, 0)?),
            };
            streams.push((key, after));
        }
        Ok(Some(streams))
    }
}

/// The single-stream `XREAD` or `XREADGROUP` for the key at argument `index`.
///
/// # Panics
/// If the command has no keys.
#[must_use]
pub fn single_stream_command(args: Args<'_>, index: usize) -> OwnedArgs {
    let keys = stream_keys(args).expect("the command has keys");
    args.first(keys.start).iter().chain([&args[index], &args[index + keys.len()]]).collect()
}

/// Like [`single_stream_command`], with `MAXCOUNT` and `MAXSIZE` reduced by the replies for the
/// earlier streams. `None` if they are used up.
///
/// # Panics
/// If the command is invalid.
#[must_use]
pub fn single_stream_command_within_limits(
    args: Args<'_>,
    index: usize,
    before: &[Vec<u8>],
) -> Option<OwnedArgs> {
    let request = XreadRequest::parse_either(args).expect("it was checked");
    let entries = |stream: &[u8]| match RespValue::parse(stream) {
        Ok(Some((RespValue::Array(entries), _))) => entries.len(),
        _ => 0,
    };
    // Each stream's reply has its name, then its entries.
    let streams = streams_in(before).filter_map(|part| part.strip_prefix(b"*2\r\n").or(Some(part)));
    let streams = streams.map(|part| {
        let name = RespValue::parse(part).ok().flatten().map_or(0, |(_, len)| len);
        // As on one shard, only the entries count, and not the header of their array.
        let header = part[name..].iter().position(|byte| *byte == b'\n').map_or(0, |at| at + 1);
        (entries(&part[name..]), part.len() - name - header)
    });
    let spent = streams.fold((0, 0), |all, part| (all.0 + part.0, all.1 + part.1));
    let left = ReplyBudget {
        entries: request.budget.entries.saturating_sub(spent.0),
        bytes: request.budget.bytes.saturating_sub(spent.1),
    };
    let (entries, bytes) = (left.entries.to_string(), left.bytes.to_string());
    let part = single_stream_command(args, index);
    let part_args = part.as_args();
    let value = |at: usize| match request.budget_args {
        [entries_at, _] if entries_at == Some(at) => entries.as_bytes(),
        [_, bytes_at] if bytes_at == Some(at) => bytes.as_bytes(),
        _ => &part_args[at],
    };
    (!left.is_spent()).then(|| (0..part_args.len()).map(value).collect())
}

/// Whether a command has `MAXCOUNT` or `MAXSIZE`.
#[must_use]
pub fn is_limited(args: Args<'_>) -> bool {
    XreadRequest::parse_either(args).is_ok_and(|request| request.budget != ReplyBudget::UNLIMITED)
}

/// The streams in the replies to the single-stream commands. Each reply has one stream, or is null.
fn streams_in(replies: &[Vec<u8>]) -> impl Iterator<Item = &[u8]> + Clone {
    replies.iter().filter_map(|shard_reply| {
        shard_reply.strip_prefix(b"*1\r\n").or(shard_reply.strip_prefix(b"%1\r\n"))
    })
}

/// Whether any reply to a single-stream command has a stream.
#[must_use]
pub fn has_any_stream(replies: &[Vec<u8>]) -> bool {
    streams_in(replies).next().is_some()
}

/// Merges the replies to all single-stream commands into one.
pub fn merge_replies(replies: &[Vec<u8>], reply: &mut Reply<'_>) {
    let streams = streams_in(replies);
    match (streams.clone().count(), reply.protocol) {
        (0, _) => reply.null_array(),
        (count, Protocol::Resp2) => reply.array(count),
        (count, Protocol::Resp3) => reply.map(count),
    }
    streams.for_each(|stream_reply| reply.out.extend_from_slice(stream_reply));
}

fn check(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    if XreadRequest::parse(call.args, true)?.streams(shard, call)?.is_some() {
        call.reply.ok();
    }
    Ok(())
}

/// Whether an `XREADGROUP` may deliver so many entries that it needs [`RESERVE_XREADGROUP`].
#[must_use]
pub fn may_be_large(args: Args<'_>) -> bool {
    XreadRequest::parse(args, true).is_ok_and(|it| {
        it.count_max().saturating_mul(it.keys.len()) > ADMITTED_ENTRIES
            || args.first(it.keys.start).bytes_len() > ADMITTED_NAME_BYTES
    })
}

fn reserve(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let request = XreadRequest::parse(call.args, true)?;
    let Some(streams) = request.streams(shard, call)? else { return Ok(()) };
    let (mut bytes, mut unused) = (0, Vec::new());
    for (key, after) in streams {
        let Some(mut stream) = super::open_stream(shard, call, key)? else { continue };
        unused.clear();
        let reply = Reply::new(&mut unused, call.reply.protocol);
        let (mut trial, mut budget) = (Call { reply, ..*call }, request.budget);
        deliver(&mut stream, &mut trial, &request, (key.bytes, after), &mut budget);
        let changes = stream.into_changes();
        bytes +=
            shard.stream_change_bytes_max(key, shard.find_after_reserve(call.db, key), &changes);
    }
    shard.prepare_space_for_step(bytes)?;
    call.reply.ok();
    Ok(())
}

/// Fills in the number of streams at the start of the reply.
fn write_count(header: DeferredHeader, written: usize, reply: &mut Reply<'_>) {
    match reply.protocol {
        Protocol::Resp2 => reply.set_deferred_array(header, written),
        Protocol::Resp3 => reply.set_deferred_map(header, written),
    }
}

/// Writes the name of a stream, which precedes its entries.
fn write_name(key: &[u8], reply: &mut Reply<'_>) {
    if reply.protocol == Protocol::Resp2 {
        reply.array(2);
    }
    reply.bulk(key);
}

fn xread(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let request = XreadRequest::parse(call.args, false)?;
    let Some(streams) = request.streams(shard, call)? else { return Ok(()) };
    let (header, mut written, mut budget) = (call.reply.defer_header(), 0, request.budget);
    for (key, after) in streams {
        if budget.is_spent() {
            break;
        }
        let Some(stream) = super::open_stream(shard, call, key)? else { continue };
        if let Some(from) = after.and_then(StreamId::next)
            && stream.last_id() >= from
        {
            write_name(key.bytes, &mut call.reply);
            let (range, limits) = ((from, StreamId::MAX), (request.count, &mut budget));
            // `false`: oldest first.
            range::write_within(&stream, range, false, limits, &mut call.reply);
            written += 1;
        }
    }
    match written {
        0 => {
            shard.block_timeout = request.block;
            call.reply.null_array();
        }
        _ => write_count(header, written, &mut call.reply),
    }
    Ok(())
}

fn xreadgroup(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let request = XreadRequest::parse(call.args, true)?;
    let Some(streams) = request.streams(shard, call)? else { return Ok(()) };
    let reply_start = call.reply.out.len();
    let (header, mut written) = (call.reply.defer_header(), 0);
    let (mut changed, mut budget): (Vec<ChangedStream<'_>>, _) = (Vec::new(), request.budget);
    for (key, after) in streams {
        if budget.is_spent() {
            break;
        }
        if changed.iter().any(|(before, ..)| before.bytes == key.bytes) {
            // A repeated stream must see the changes made so far.
            apply_all_changes(shard, call, &mut changed)
                .map_err(|error| discard_reply(call, reply_start, error))?;
        }
        let Some(mut stream) = super::open_stream(shard, call, key)? else { continue };
        let event = request.event(&stream);
        let from = (key.bytes, after);
        written += usize::from(deliver(&mut stream, call, &request, from, &mut budget));
        changed.push((key, stream.into_changes(), event));
    }
    apply_all_changes(shard, call, &mut changed)
        .map_err(|error| discard_reply(call, reply_start, error))?;
    match written {
        0 => {
            shard.block_timeout = request.block;
            call.reply.null_array();
        }
        _ => write_count(header, written, &mut call.reply),
    }
    Ok(())
}

/// A stream, the changes from reading it, and their keyspace event.
type ChangedStream<'a> = (KeyRef<'a>, StreamChanges, KeyEvent);

/// Writes the changes of all streams atomically, also across a crash.
fn apply_all_changes(
    shard: &mut Shard,
    call: &Call<'_>,
    changed: &mut Vec<ChangedStream<'_>>,
) -> Result<(), Error> {
    let change = |shard: &mut Shard, (key, changes, event): ChangedStream<'_>| {
        let found = shard.find_after_reserve(call.db, key);
        shard.change_stream(call.db, key, Some(found), &changes)?;
        shard.notify(call.db, key, event);
        Ok(())
    };
    if changed.len() < 2 {
        return changed.drain(..).try_for_each(|one| change(shard, one));
    }
    let bytes = |(key, changes, _): &ChangedStream<'_>| {
        shard.stream_change_bytes_max(*key, shard.find_after_reserve(call.db, *key), changes)
    };
    let bytes = changed.iter().map(bytes).sum();
    // Reserving log space may compact the log, which is why each key is looked up again.
    shard.reserve_space(bytes)?;
    shard.atomically(bytes, |shard| changed.drain(..).try_for_each(|one| change(shard, one)))
}

/// Delivers entries of a stream to a consumer. Returns false if there are none, in which case the
/// reply omits the stream.
fn deliver(
    stream: &mut StreamView<'_>,
    call: &mut Call<'_>,
    request: &XreadRequest<'_>,
    (key, after): (&[u8], Option<StreamId>),
    budget: &mut ReplyBudget,
) -> bool {
    let (group_name, name) = request.group_and_consumer.expect("it has a group");
    let Some(mut group) = stream.group(group_name) else { return false };
    let now_ms = call.now.0;
    let mut consumer = match stream.consumer(group, name) {
        Some(consumer) => StreamConsumer { seen_ms: now_ms, ..consumer },
        None => stream.add_consumer((group_name, &mut group), name, now_ms),
    };
    let reply = &mut call.reply;
    let idle = match request.claim_idle_ms.filter(|_| after.is_none()) {
        Some(ms) => claim::idle_entries(stream, group, ms, now_ms, request.count),
        None => Vec::new(),
    };
    let is_served = after.is_some() || stream.last_id() > group.last_delivered || !idle.is_empty();
    if is_served {
        write_name(key, reply);
        let (header, mut ids) = (reply.defer_header(), Vec::new());
        let pending = PendingEntry {
            consumer: consumer.number,
            delivered_ms: now_ms,
            ..PendingEntry::default()
        };
        if let Some(after) = after {
            ids = redeliver_pending(
                stream,
                (group, consumer),
                after,
                (request.count, now_ms),
                budget,
                reply,
            );
        } else {
            let _ = idle.into_iter().try_for_each(|(id, before)| {
                let flow = budget
                    .write(reply, |reply| claim::write_claimed(stream, id, before, now_ms, reply));
                let delivery_count = before.delivery_count_after(1);
                stream.set_pending(group, id, PendingEntry { delivery_count, ..pending });
                ids.push(id);
                flow
            });
            let claimed = ids.len();
            if claimed > 0 {
                consumer.active_ms = Some(now_ms);
            }
            if !budget.is_spent() && (request.count == 0 || claimed < request.count) {
                deliver_new(stream, &mut group, request, &mut ids, budget, reply);
                stream.set_group(group_name, group);
            }
            if !request.no_ack && ids.len() > claimed {
                consumer.active_ms = Some(now_ms);
                let pending = PendingEntry { delivery_count: 1, ..pending };
                let all: Vec<_> = ids[claimed..].iter().map(|id| (*id, pending)).collect();
                stream.set_all_pending(group, &all);
            }
        }
        reply.set_deferred_array(header, ids.len());
    }
    stream.set_consumer(group, name, consumer);
    is_served
}

/// Writes the entries that are new to a group, and appends their IDs to `ids`.
fn deliver_new(
    stream: &StreamView<'_>,
    group: &mut ConsumerGroup,
    request: &XreadRequest<'_>,
    ids: &mut Vec<StreamId>,
    budget: &mut ReplyBudget,
    reply: &mut Reply<'_>,
) {
    let progress = GroupProgress::new(stream);
    let Some(from) = group.last_delivered.next() else { return };
    stream.range(from, StreamId::MAX, false, |id, fields| {
        progress.advance(group, id);
        ids.push(id);
        let flow = budget.write(reply, |reply| match request.claim_idle_ms {
            Some(_) => claim::write_new(id, &fields, reply),
            None => range::write_entry(id, &fields, reply),
        });
        if ids.len() == request.count { ControlFlow::Break(()) } else { flow }
    });
}

/// Redelivers the entries that a consumer has not acknowledged. Returns their IDs.
fn redeliver_pending(
    stream: &mut StreamView<'_>,
    (group, consumer): (ConsumerGroup, StreamConsumer),
    after: StreamId,
    (count, now_ms): (usize, u64),
    budget: &mut ReplyBudget,
    reply: &mut Reply<'_>,
) -> Vec<StreamId> {
    let mut ids = Vec::new();
    if let Some(from) = after.next() {
        stream.for_each_consumer_pending(group, consumer, from, |id| {
            ids.push(id);
            if ids.len() == count { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
    }
    let mut written = 0;
    let _ = ids.iter().try_for_each(|id| {
        written += 1;
        let flow = match (stream.entry(*id), stream.pending(group, *id)) {
            (Some(fields), Some(pending)) => {
                let flow = budget.write(reply, |reply| range::write_entry(*id, &fields, reply));
                let delivery_count = pending.delivery_count_after(1);
                let pending = PendingEntry { delivered_ms: now_ms, delivery_count, ..pending };
                drop(fields);
                stream.set_pending(group, *id, pending);
                flow
            }
            _ => budget.write(reply, |reply| {
                // The entry was deleted.
                reply.array(2);
                ids::write(*id, reply);
                reply.null_array();
            }),
        };
        // An oversized reply is truncated later, so all entries count as delivered.
        if budget.is_spent() { flow } else { ControlFlow::Continue(()) }
    });
    ids.truncate(written);
    ids
}

/// Computes the `entries-read` and `lag` of consumer groups.
///
/// The two add up to the number of entries ever added, so either gives the other. A group's own
/// counter gives the first, and a position at an end of the stream gives the second. Without
/// either, clients see null, as they do with Redis.
pub(super) struct GroupProgress {
    meta: StreamMeta,
    len: u64,
    first: StreamId,
}

impl GroupProgress {
    pub(super) fn new(stream: &StreamView<'_>) -> Self {
        Self { meta: stream.metadata(), len: stream.len() as u64, first: stream.first_id() }
    }

    /// The number of entries not yet delivered to a group. `None` if it is unknown.
    pub(super) fn lag(&self, group: ConsumerGroup) -> Option<i64> {
        let counted = self.counter(group).map(|read| self.complement(read));
        counted.or_else(|| self.entries_after(group.last_delivered)).map(|lag| lag as i64)
    }

    /// Moves a group to the next entry, which has this ID.
    fn advance(&self, group: &mut ConsumerGroup, id: StreamId) {
        let counted = self.counter(*group).map(|read| read + 1);
        group.read = counted.or_else(|| self.entries_after(id).map(|lag| self.complement(lag)));
        group.last_delivered = id;
    }

    /// Converts between `entries-read` and `lag`.
    fn complement(&self, count: u64) -> u64 {
        self.meta.entries_added.saturating_sub(count)
    }

    /// A group's count of read entries, unless trimming or deletion has reached its position.
    fn counter(&self, group: ConsumerGroup) -> Option<u64> {
        let at = group.last_delivered;
        group.read.filter(|_| self.len > 0 && at >= self.first && at > self.meta.max_deleted)
    }

    /// The number of entries after an ID at the tail, or at the head of a stream without gaps.
    fn entries_after(&self, id: StreamId) -> Option<u64> {
        let is_tail = self.len == 0 || id == self.meta.last_id;
        let is_head = id <= self.first && self.meta.max_deleted < self.first;
        if is_tail { Some(0) } else { is_head.then(|| self.len - u64::from(id == self.first)) }
    }
}

fn plan_read(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let (request, stream) = (XreadRequest::parse(call.args, false)?, value.stream()?);
    let last = stream.last_id();
    let after = match call.arg(value.key_index + request.keys.len())? {
        b"$" => stream.metadata().last_id,
        b"+" => last.previous().unwrap_or(stream.metadata().last_id),
        text => ids::parse(text, 0)?,
    };
    if let Some(from) = after.next().filter(|from| last >= *from) {
        range::fetch(&stream, (from, StreamId::MAX), false, request.count_max());
    }
    Ok(())
}

fn plan_check(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let (name, _) =
        XreadRequest::parse(call.args, true)?.group_and_consumer.ok_or(MISSING_GROUP)?;
    _ = value.stream()?.group(name);
    Ok(())
}

fn plan_read_group(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    plan_check(value, call)?;
    // The propagation looks for the pending entries even if there are none.
    let request = XreadRequest { no_ack: false, ..XreadRequest::parse(call.args, true)? };
    let (key, mut stream) = (call.arg(value.key_index)?, value.stream()?);
    // A repeated stream continues from the changes of its first read.
    if request.keys.clone().any(|at| at < value.key_index && &call.args[at] == key) {
        value.fetch_all();
    }
    let after = match call.arg(value.key_index + request.keys.len())? {
        b">" => None,
        text => Some(ids::parse(text, 0)?),
    };
    deliver(&mut stream, call, &request, (key, after), &mut { request.budget });
    if stream.is_fetched() {
        stream.fetch_changes(None);
    }
    Ok(())
}

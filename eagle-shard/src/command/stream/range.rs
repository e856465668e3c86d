//! `XRANGE` and `XREVRANGE`, and the reply format of an entry.
//!
//! A reply is *truncated* once it exceeds the client's output limit, and is then never sent.

use std::ops::ControlFlow;

use eagle_resp::Reply;

use super::{STREAM_DEFAULTS, ids, open_stream};
use crate::{
    call::Call,
    command::{
        args::{self, OptionParser, is_keyword},
        first_key_at,
    },
    error::Error,
    offload::ReadPlan,
    shard::Shard,
    spec::{CommandFlags, CommandRunner, CommandSpec, KeyFlags, KeySpec, ValueReads, WorkBound},
    tiering::PlannedValue,
    value::stream::{EntryFields, StreamId, StreamView},
};

pub(in crate::command) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "xrange",
        work: WorkBound::ReadCursor(|value, call| slice_range(value, call, [2, 3], false)),
        syntax: "key start:string end:string [COUNT count]",
        arity: -4,
        flags: CommandFlags::READONLY,
        keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
        since: "5.0.0",
        complexity: "O(N) for N returned entries",
        summary: "Reads the stream entries between two IDs, oldest first.",
        history: &[("6.2.0", "A leading `(` excludes a bound.")],
        value_reads: ValueReads::Planned(|value, call| plan_range(value, call, [2, 3], false)),
        run: CommandRunner::Shard(xrange),
        ..STREAM_DEFAULTS
    },
    CommandSpec {
        name: "xrevrange",
        work: WorkBound::ReadCursor(|value, call| slice_range(value, call, [3, 2], true)),
        syntax: "key end:string start:string [COUNT count]",
        arity: -4,
        flags: CommandFlags::READONLY,
        keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
        since: "5.0.0",
        complexity: "O(N) for N returned entries",
        summary: "Reads the stream entries between two IDs, newest first.",
        history: &[("6.2.0", "A leading `(` excludes a bound.")],
        value_reads: ValueReads::Planned(|value, call| plan_range(value, call, [3, 2], true)),
        run: CommandRunner::Shard(xrevrange),
        ..STREAM_DEFAULTS
    },
];

/// Parses an entry count. A negative count means 0.
pub(super) fn count(text: &[u8]) -> Result<usize, Error> {
    args::integer(text).map(|count| usize::try_from(count).unwrap_or(0))
}

/// Writes an entry.
pub(super) fn write_entry(id: StreamId, fields: &EntryFields<'_>, reply: &mut Reply<'_>) {
    reply.array(2);
    ids::write(id, reply);
    reply.array(fields.iter().count());
    fields.iter().for_each(|item| reply.bulk(item));
}

/// The remaining entry and byte limits of a reply. An entry that exceeds them is still written, but
/// is the last.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ReplyBudget {
    pub(super) entries: usize,
    pub(super) bytes: usize,
}

impl ReplyBudget {
    pub(super) const UNLIMITED: Self = Self { entries: usize::MAX, bytes: usize::MAX };

    pub(super) fn is_spent(&self) -> bool {
        self.entries == 0 || self.bytes == 0
    }

    /// Writes an entry, and returns whether another may follow.
    pub(super) fn write(
        &mut self,
        reply: &mut Reply<'_>,
        write: impl FnOnce(&mut Reply<'_>),
    ) -> ControlFlow<()> {
        let begin = reply.out.len();
        write(reply);
        self.entries -= 1;
        self.bytes = self.bytes.saturating_sub(reply.out.len().saturating_sub(begin));
        if self.is_spent() { ControlFlow::Break(()) } else { reply.break_if_truncated() }
    }
}

/// Writes up to `count` entries between two IDs, in either direction. 0 means all.
pub(super) fn write(
    stream: &StreamView<'_>,
    (from, to): (StreamId, StreamId),
    is_reverse: bool,
    count: usize,
    reply: &mut Reply<'_>,
) {
    let mut budget = ReplyBudget::UNLIMITED;
    write_within(stream, (from, to), is_reverse, (count, &mut budget), reply);
}

/// Writes the entries between two IDs, within a budget.
pub(super) fn write_within(
    stream: &StreamView<'_>,
    (from, to): (StreamId, StreamId),
    is_reverse: bool,
    (count, budget): (usize, &mut ReplyBudget),
    reply: &mut Reply<'_>,
) {
    let (header, mut written) = (reply.defer_header(), 0);
    stream.range(from, to, is_reverse, |id, fields| {
        let flow = budget.write(reply, |reply| write_entry(id, &fields, reply));
        written += 1;
        if written == count { ControlFlow::Break(()) } else { flow }
    });
    reply.set_deferred_array(header, written);
}

fn xrange(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    reply_range(shard, call, [2, 3], false)
}

fn xrevrange(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    reply_range(shard, call, [3, 2], true)
}

fn reply_range(
    shard: &mut Shard,
    call: &mut Call<'_>,
    [start, end]: [usize; 2],
    is_reverse: bool,
) -> Result<(), Error> {
    let range = (ids::parse_start(call.arg(start)?)?, ids::parse_end(call.arg(end)?)?);
    let limit = parse_limit(call)?;
    let key = first_key_at(shard, call, 1)?;
    match (open_stream(shard, call, key)?, limit) {
        (None, _) => call.reply.array(0),
        (Some(_), Some(0)) => call.reply.null_array(),
        (Some(stream), _) => write(&stream, range, is_reverse, limit.unwrap_or(0), &mut call.reply),
    }
    Ok(())
}

/// Parses the `COUNT` option.
fn parse_limit(call: &Call<'_>) -> Result<Option<usize>, Error> {
    let mut limit = None;
    let mut options = OptionParser::new(call.args, 4);
    while let Some(option) = options.next() {
        if !is_keyword(option, "COUNT") {
            return Err(Error::Syntax);
        }
        limit = Some(count(options.value()?)?);
    }
    Ok(limit)
}

fn plan_range(
    value: &PlannedValue<'_>,
    call: &Call<'_>,
    [start, end]: [usize; 2],
    is_reverse: bool,
) -> Result<(), Error> {
    let range = (ids::parse_start(call.arg(start)?)?, ids::parse_end(call.arg(end)?)?);
    let limit = parse_limit(call)?;
    if limit != Some(0) {
        fetch(&value.stream()?, range, is_reverse, limit.unwrap_or(0));
    }
    Ok(())
}

/// Fetches what [`write()`] reads.
pub(super) fn fetch(
    stream: &StreamView<'_>,
    (from, to): (StreamId, StreamId),
    is_reverse: bool,
    count: usize,
) {
    let mut visited = 0;
    stream.range(from, to, is_reverse, |_, _| {
        visited += 1;
        if visited == count { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    });
}

fn slice_range(
    value: &PlannedValue<'_>,
    call: &Call<'_>,
    [start, end]: [usize; 2],
    is_reverse: bool,
) -> Result<ReadPlan, Error> {
    let (from, to) = (ids::parse_start(call.arg(start)?)?, ids::parse_end(call.arg(end)?)?);
    let ranks = value.stream()?.ranks_between(from, to);
    let count = ranks.len().min(parse_limit(call)?.unwrap_or(usize::MAX));
    let start = if is_reverse { ranks.end - count } else { ranks.start };
    Ok(ReadPlan::ranks(start..start + count, is_reverse, |(key, fields), reply| {
        write_entry(StreamId::from_bytes(key), &EntryFields(fields.into()), reply);
    }))
}

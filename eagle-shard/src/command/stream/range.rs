//! `XRANGE` and `XREVRANGE`, and the reply format of an entry.

use std::ops::ControlFlow;

use eagle_resp::Reply;

use super::{STREAM, ids, read};
use crate::{
    call::Call,
    command::{
        args::{self, Options, is},
        first_key,
    },
    error::Error,
    shard::Shard,
    spec::{Flags, KeyFlags, KeySpec, Run, Spec},
    value::stream::{Fields, Stream, StreamId},
};

pub(in crate::command) const ROWS: &[Spec] = &[
    Spec {
        name: "xrange",
        syntax: "key start:string end:string [COUNT count]",
        arity: -4,
        flags: Flags::READONLY,
        keys: &[KeySpec::one(1, KeyFlags::SHOW)],
        since: "5.0.0",
        complexity: "O(N) with N being the number of elements being returned. If N is constant \
                     (e.g. always asking for the first 10 elements with COUNT), you can consider \
                     it O(1).",
        summary: "Returns the messages from a stream within a range of IDs.",
        history: &[("6.2.0", "Added exclusive ranges.")],
        run: Run::Shard(xrange),
        ..STREAM
    },
    Spec {
        name: "xrevrange",
        syntax: "key end:string start:string [COUNT count]",
        arity: -4,
        flags: Flags::READONLY,
        keys: &[KeySpec::one(1, KeyFlags::SHOW)],
        since: "5.0.0",
        complexity: "O(N) with N being the number of elements returned. If N is constant (e.g. \
                     always asking for the first 10 elements with COUNT), you can consider it \
                     O(1).",
        summary: "Returns the messages from a stream within a range of IDs in reverse order.",
        history: &[("6.2.0", "Added exclusive ranges.")],
        run: Run::Shard(xrevrange),
        ..STREAM
    },
];

/// Parses an entry count. A negative count means 0.
pub(super) fn count(text: &[u8]) -> Result<usize, Error> {
    args::integer(text).map(|count| usize::try_from(count).unwrap_or(0))
}

/// Writes an entry.
pub(super) fn write_entry(id: StreamId, fields: &Fields<'_>, reply: &mut Reply<'_>) {
    reply.array(2);
    ids::write(id, reply);
    reply.array(fields.iter().count());
    fields.iter().for_each(|item| reply.bulk(item));
}

/// The remaining entry and byte limits of a reply. An entry that exceeds them is still written, but
/// is the last.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Budget {
    pub(super) entries: usize,
    pub(super) bytes: usize,
}

impl Budget {
    pub(super) const ENDLESS: Self = Self { entries: usize::MAX, bytes: usize::MAX };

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
        if self.is_spent() { ControlFlow::Break(()) } else { reply.flow() }
    }
}

/// Writes up to `count` entries between two IDs, in either direction. 0 means all.
pub(super) fn write(
    stream: &Stream<'_>,
    (from, to): (StreamId, StreamId),
    is_down: bool,
    count: usize,
    reply: &mut Reply<'_>,
) {
    let mut budget = Budget::ENDLESS;
    write_within(stream, (from, to), is_down, (count, &mut budget), reply);
}

/// Writes the entries between two IDs, within a budget.
pub(super) fn write_within(
    stream: &Stream<'_>,
    (from, to): (StreamId, StreamId),
    is_down: bool,
    (count, budget): (usize, &mut Budget),
    reply: &mut Reply<'_>,
) {
    let (header, mut shown) = (reply.deferred(), 0);
    stream.range(from, to, is_down, |id, fields| {
        let goes_on = budget.write(reply, |reply| write_entry(id, &fields, reply));
        shown += 1;
        if shown == count { ControlFlow::Break(()) } else { goes_on }
    });
    reply.array_at(header, shown);
}

fn xrange(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    show(shard, call, [2, 3], false)
}

fn xrevrange(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    show(shard, call, [3, 2], true)
}

fn show(
    shard: &mut Shard,
    call: &mut Call<'_>,
    [start, end]: [usize; 2],
    is_down: bool,
) -> Result<(), Error> {
    let range = (ids::start(call.arg(start)?)?, ids::end(call.arg(end)?)?);
    let mut wanted = None;
    let mut options = Options::new(call.args, 4);
    while let Some(word) = options.next() {
        if !is(word, "COUNT") {
            return Err(Error::Syntax);
        }
        wanted = Some(count(options.value()?)?);
    }
    let key = first_key(shard, call, 1)?;
    match (read(shard, call, key)?, wanted) {
        (None, _) => call.reply.array(0),
        (Some(_), Some(0)) => call.reply.null_array(),
        (Some(stream), _) => write(&stream, range, is_down, wanted.unwrap_or(0), &mut call.reply),
    }
    Ok(())
}

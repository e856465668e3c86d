//! Handlers shared by hashes, sets and sorted sets: cursor scans and random sampling.
//!
//! As in Redis, one scan returns all of a packed collection, whatever the cursor and `COUNT`. A
//! large collection is scanned by hash table bucket. An invalid cursor counts as the end.

use std::ops::ControlFlow;

use eagle_resp::{
    Protocol, Reply,
    number::{F64_TEXT_MAX, format_f64},
};

use super::{
    args::{self, Options, is},
    first_key, scan,
};
use crate::{
    call::{Call, Key},
    dash::Cursor,
    error::Error,
    shard::Shard,
    value::{Entries, Entry, HASH, Shape, decode_score, order::Order},
};

const COUNT_RANGE: Error = Error::Line(
    "ERR value is out of range, value must between -9223372036854775807 and 9223372036854775807",
);

/// The largest count allowed with values, or with repetition.
const COUNT_MAX: i64 = i64::MAX / 2;

/// Opens a collection for reading, if the key exists.
pub(super) fn read<'s>(
    shard: &'s mut Shard,
    call: &Call<'_>,
    key: Key<'_>,
    shape: &'static Shape,
) -> Result<Option<Entries<'s>>, Error> {
    match shard.find_read(call.db, key, call.now) {
        Some(found) if Shard::is_timed(found) => {
            let found = shard.without_expired(call.db, key, found, std::iter::empty());
            found.map(|found| shard.entries(shape, found)).transpose()
        }
        Some(found) => shard.entries(shape, found).map(Some),
        None => Ok(None),
    }
}

/// `HSCAN`, `SSCAN` and `ZSCAN`.
pub(super) fn scan(
    shard: &mut Shard,
    call: &mut Call<'_>,
    shape: &'static Shape,
) -> Result<(), Error> {
    let key = first_key(shard, call, 1)?;
    let cursor = scan::parse_cursor(call.arg(2)?).ok_or(Error::InvalidCursor)?;
    let Some(entries) = read(shard, call, key, shape)? else {
        scan::write_header(&mut call.reply, Cursor::START, 0);
        return Ok(());
    };
    let (filter, wanted) =
        scan::Filter::parse_elements(Options::new(call.args, 3), shape.digest == HASH.digest)?;
    let cursor = if entries.is_large() { cursor } else { 0 };
    let reply = &mut call.reply;
    let (header, mut shown) = (reply.deferred(), 0);
    let step = if filter.hides_values { 1 } else { shape.step };
    let next = scan::visit(cursor, wanted, |cursor, visited| {
        let next = entries.scan(cursor, |(item, value)| {
            *visited += 1;
            if filter.takes_name(item) {
                reply.bulk(item);
                if step > 1 {
                    write_value(shape, value, reply);
                }
                shown += step;
            }
        });
        reply.flow().map_continue(|()| next)
    });
    reply.put_at(header, |reply| scan::write_header(reply, next, shown));
    Ok(())
}

/// Writes a value for a scan, where scores are strings in both protocols.
fn write_value(shape: &Shape, value: &[u8], reply: &mut Reply<'_>) {
    if shape.order == Order::Score {
        let mut text = [0; F64_TEXT_MAX];
        return reply.bulk(format_f64(decode_score(value), &mut text).as_bytes());
    }
    reply.bulk(value);
}

/// `HRANDFIELD`, `SRANDMEMBER` and `ZRANDMEMBER`.
pub(super) fn random(
    shard: &mut Shard,
    call: &mut Call<'_>,
    shape: &'static Shape,
) -> Result<(), Error> {
    let key = first_key(shard, call, 1)?;
    let picked = Picked::parse(call, shape)?;
    let mut rng = shard.rng.fork();
    let entries = read(shard, call, key, shape)?;
    let reply = &mut call.reply;
    match (entries, picked) {
        (None, None) => reply.null(),
        (None, Some(_)) => reply.array(0),
        (Some(entries), None) => entries.random(&mut rng, |(item, _)| reply.bulk(item)),
        // More than a reply can hold.
        (Some(_), Some(picked)) if picked.count < -COUNT_MAX => return Err(Error::OutOfRange),
        (Some(entries), Some(picked)) => picked.write(entries, &mut rng, reply),
    }
    Ok(())
}

/// How many entries to sample, and what to return for each.
#[derive(Clone, Copy)]
struct Picked {
    /// The number of distinct entries. If negative, entries may repeat.
    count: i64,
    with_values: bool,
    /// Whether values are written as scores.
    has_scores: bool,
}

impl Picked {
    /// `None` if the command has no count, and so returns one entry.
    fn parse(call: &Call<'_>, shape: &Shape) -> Result<Option<Self>, Error> {
        let Some(count) = call.args.get(2) else {
            return Ok(None);
        };
        if shape.step == 1 && call.args.len() > 3 {
            return Err(Error::Syntax);
        }
        let count = args::integer(count)?;
        if count == i64::MIN {
            return Err(COUNT_RANGE);
        }
        let with_values = match (call.args.get(3), call.args.len()) {
            (None, _) => false,
            (Some(word), 4)
                if is(
                    word,
                    if shape.order == Order::Score { "WITHSCORES" } else { "WITHVALUES" },
                ) =>
            {
                true
            }
            _ => return Err(Error::Syntax),
        };
        if with_values && !(-COUNT_MAX..=COUNT_MAX).contains(&count) {
            return Err(Error::OutOfRange);
        }
        Ok(Some(Self { count, with_values, has_scores: shape.order == Order::Score }))
    }

    fn write(self, entries: Entries<'_>, rng: &mut fastrand::Rng, reply: &mut Reply<'_>) {
        let wanted = usize::try_from(self.count.unsigned_abs()).unwrap_or(usize::MAX);
        if self.count < 0 {
            self.header(wanted, reply);
            // The sender of the reply detects that it was truncated.
            let _ =
                (0..wanted).try_for_each(|_| entries.random(rng, |entry| self.entry(entry, reply)));
            return;
        }
        let count = wanted.min(entries.len());
        self.header(count, reply);
        entries.pick(count, rng, |entry| self.entry(entry, reply));
    }

    fn header(self, count: usize, reply: &mut Reply<'_>) {
        let nested = reply.protocol == Protocol::Resp3;
        reply.array(if self.with_values && !nested { 2 * count } else { count });
    }

    /// Writes an entry. Breaks if the reply is truncated.
    fn entry(self, (item, value): Entry<'_>, reply: &mut Reply<'_>) -> ControlFlow<()> {
        if self.with_values && reply.protocol == Protocol::Resp3 {
            reply.array(2);
        }
        reply.bulk(item);
        match (self.with_values, self.has_scores) {
            (true, true) => reply.double(decode_score(value)),
            (true, false) => reply.bulk(value),
            (false, _) => {}
        }
        reply.flow()
    }
}

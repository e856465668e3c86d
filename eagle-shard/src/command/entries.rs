//! Handlers shared by hashes, sets and sorted sets: cursor scans and random sampling.
//!
//! As in Redis, one scan returns all of a packed collection (a small one, stored in one record),
//! whatever the cursor and `COUNT`. A large collection (one record per entry) is scanned by hash
//! table bucket. An invalid cursor counts as the end.
//!
//! An *entry* is an item (a field or member) with its value or score. `items_per_entry` is 1 for a
//! set, which has no values, and 2 otherwise. A reply is *truncated* once it exceeds the client's
//! output limit, and is then never sent.

use std::ops::ControlFlow;

use eagle_resp::{
    Protocol, Reply,
    number::{F64_TEXT_MAX, format_f64},
};

use super::{
    args::{self, OptionParser, is_keyword},
    first_key_at, scan,
};
use crate::{
    call::{Call, KeyRef},
    dash::DashCursor,
    error::Error,
    keyspace::FoundKey,
    offload::{
        ValueWork,
        estimate::{INSERT_NS, READ_NS},
    },
    shard::Shard,
    spec::CommandGroup,
    tiering::PlannedValue,
    value::{CollectionType, CollectionView, EntryRef, HASH, decode_score, order::ElementOrder},
};

/// A copy of a member or list item. Most are short, and need no allocation.
pub(super) type OwnedItem = smallvec::SmallVec<u8, 24>;

const COUNT_RANGE: Error = Error::Message(
    "ERR value is out of range, value must between -9223372036854775807 and 9223372036854775807",
);

/// The largest count allowed with values, or with repetition.
const COUNT_MAX: i64 = i64::MAX / 2;

/// Opens a collection for reading, if the key exists.
pub(super) fn open_for_read<'s>(
    shard: &'s mut Shard,
    call: &Call<'_>,
    key: KeyRef<'_>,
    type_info: &'static CollectionType,
) -> Result<Option<CollectionView<'s>>, Error> {
    find_for_read(shard, call, key).map(|found| shard.entries(type_info, found)).transpose()
}

/// The lookup of [`open_for_read`].
#[inline]
pub(super) fn find_for_read(
    shard: &mut Shard,
    call: &Call<'_>,
    key: KeyRef<'_>,
) -> Option<FoundKey> {
    let found = shard.find_for_read(call.db, key, call.now)?;
    if !Shard::is_expiring_hash(found) {
        return Some(found);
    }
    shard.remove_if_all_expired(call.db, key, found)
}

/// `HSCAN`, `SSCAN` and `ZSCAN`.
pub(super) fn scan(
    shard: &mut Shard,
    call: &mut Call<'_>,
    type_info: &'static CollectionType,
) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    let cursor = scan::parse_cursor(call.arg(2)?).ok_or(Error::InvalidCursor)?;
    let Some(entries) = open_for_read(shard, call, key, type_info)? else {
        scan::write_header(&mut call.reply, DashCursor::START, 0);
        return Ok(());
    };
    let (filter, wanted) = scan::ScanFilter::parse_elements(
        OptionParser::new(call.args, 3),
        type_info.redis_type == HASH.redis_type,
    )?;
    let cursor = if entries.is_multi_record() { cursor } else { 0 };
    let reply = &mut call.reply;
    let (header_at, mut written) = (reply.defer_header(), 0);
    let step = if filter.no_values { 1 } else { type_info.items_per_entry };
    let is_in_memory = |next| entries.is_bucket_in_memory(next);
    let next = scan::visit_buckets(cursor, wanted, is_in_memory, |cursor, visited| {
        let next = entries.scan(cursor, |(item, value)| {
            *visited += 1;
            if filter.matches_name(item) {
                reply.bulk(item);
                if step > 1 {
                    write_value(type_info, value, reply);
                }
                written += step;
            }
        });
        reply.break_if_truncated().map_continue(|()| next)
    });
    reply.insert_at(header_at, |reply| scan::write_header(reply, next, written));
    Ok(())
}

/// Writes a value for a scan, where scores are strings in both protocols.
fn write_value(type_info: &CollectionType, value: &[u8], reply: &mut Reply<'_>) {
    if type_info.element_order == ElementOrder::Score {
        let mut text = [0; F64_TEXT_MAX];
        return reply.bulk(format_f64(decode_score(value), &mut text).as_bytes());
    }
    reply.bulk(value);
}

/// `HRANDFIELD`, `SRANDMEMBER` and `ZRANDMEMBER`.
pub(super) fn random(
    shard: &mut Shard,
    call: &mut Call<'_>,
    type_info: &'static CollectionType,
) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    let sample = SampleRequest::parse(call, type_info)?;
    let mut rng = shard.rng.fork();
    let entries = open_for_read(shard, call, key, type_info)?;
    let reply = &mut call.reply;
    match (entries, sample) {
        (None, None) => reply.null(),
        (None, Some(_)) => reply.array(0),
        (Some(entries), None) => entries.random(&mut rng, |(item, _)| reply.bulk(item)),
        // More than a reply can hold.
        (Some(_), Some(sample)) if sample.count < -COUNT_MAX => return Err(Error::OutOfRange),
        (Some(entries), Some(sample)) => sample.write(entries, &mut rng, reply),
    }
    Ok(())
}

/// How many entries to sample, and what to return for each.
#[derive(Clone, Copy)]
struct SampleRequest {
    /// The number of distinct entries. If negative, entries may repeat.
    count: i64,
    with_values: bool,
    /// Whether values are written as scores.
    has_scores: bool,
}

impl SampleRequest {
    /// `None` if the command has no count, and so returns one entry.
    fn parse(call: &Call<'_>, type_info: &CollectionType) -> Result<Option<Self>, Error> {
        let Some(count) = call.args.get(2) else {
            return Ok(None);
        };
        if type_info.items_per_entry == 1 && call.args.len() > 3 {
            return Err(Error::Syntax);
        }
        let count = args::integer(count)?;
        if count == i64::MIN {
            return Err(COUNT_RANGE);
        }
        let with_values = match (call.args.get(3), call.args.len()) {
            (None, _) => false,
            (Some(option), 4)
                if is_keyword(
                    option,
                    if type_info.element_order == ElementOrder::Score {
                        "WITHSCORES"
                    } else {
                        "WITHVALUES"
                    },
                ) =>
            {
                true
            }
            _ => return Err(Error::Syntax),
        };
        if with_values && !(-COUNT_MAX..=COUNT_MAX).contains(&count) {
            return Err(Error::OutOfRange);
        }
        Ok(Some(Self {
            count,
            with_values,
            has_scores: type_info.element_order == ElementOrder::Score,
        }))
    }

    fn write(self, entries: CollectionView<'_>, rng: &mut fastrand::Rng, reply: &mut Reply<'_>) {
        let wanted = usize::try_from(self.count.unsigned_abs()).unwrap_or(usize::MAX);
        if self.count < 0 {
            self.write_header(wanted, reply);
            // The sender of the reply detects that it was truncated.
            let _ = (0..wanted)
                .try_for_each(|_| entries.random(rng, |entry| self.write_entry(entry, reply)));
            return;
        }
        let count = wanted.min(entries.len());
        self.write_header(count, reply);
        entries.sample(count, rng, |entry| self.write_entry(entry, reply));
    }

    fn write_header(self, count: usize, reply: &mut Reply<'_>) {
        let nested = reply.protocol == Protocol::Resp3;
        reply.array(if self.with_values && !nested { 2 * count } else { count });
    }

    /// Writes an entry. Breaks if the reply is truncated.
    fn write_entry(self, (item, value): EntryRef<'_>, reply: &mut Reply<'_>) -> ControlFlow<()> {
        if self.with_values && reply.protocol == Protocol::Resp3 {
            reply.array(2);
        }
        reply.bulk(item);
        match (self.with_values, self.has_scores) {
            (true, true) => reply.double(decode_score(value)),
            (true, false) => reply.bulk(value),
            (false, _) => {}
        }
        reply.break_if_truncated()
    }
}

/// The planner of a command whose arguments after the key are members.
pub(super) fn plan_lookups(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    value.any_entries()?.fetch_items(call.args.from(2).iter());
    Ok(())
}

/// The planner of a command that removes those members.
pub(super) fn plan_removal(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    value.any_entries()?.fetch_removal(call.args.from(2).iter());
    Ok(())
}

/// The planner of [`scan`].
pub(super) fn plan_scan(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let cursor = scan::parse_cursor(call.arg(2)?).ok_or(Error::InvalidCursor)?;
    let (_, wanted) = scan::ScanFilter::parse_elements(OptionParser::new(call.args, 3), true)?;
    let entries = value.any_entries()?;
    scan::fetch_buckets(value.shard, cursor, wanted, |at, visited| {
        entries.fetch_bucket(at, visited)
    });
    Ok(())
}

/// The planner of [`random`].
pub(super) fn plan_random(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let count = call.args.get(2).map_or(Ok(-1), args::integer)?;
    let wanted = usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX);
    value.any_entries()?.fetch_random(wanted, count >= 0);
    Ok(())
}

/// The argument indices of the keys that a command over several sets reads.
fn source_indices<'a>(call: &Call<'a>) -> impl Iterator<Item = usize> + use<'a> {
    call.spec.keys.last().map(|keys| keys.indices(call.args)).into_iter().flatten()
}

/// The planner of an intersection, which looks up the members of the smallest set in the others.
pub(super) fn plan_intersection(
    value: &PlannedValue<'_>,
    call: &mut Call<'_>,
) -> Result<(), Error> {
    let sets = source_indices(call).map(|at| value.other_entries(&call.args[at]));
    let sets: Vec<_> = sets.collect();
    // With a key that is missing or of another type, nothing is read.
    let sets = sets.into_iter().collect::<Option<Vec<_>>>().unwrap_or_default();
    let (own, smallest) = (value.any_entries()?, sets.iter().min_by_key(|set| set.len()));
    match smallest {
        Some(smallest) if smallest.len() < own.len() => smallest.fetch_in(&own),
        Some(_) => own.fetch_all(),
        None => {}
    }
    Ok(())
}

/// The planner of a difference, which looks up the members of the first set in the others, unless
/// those are small.
pub(super) fn plan_difference(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let (own, count) = (value.any_entries()?, source_indices(call).count());
    let first = source_indices(call).next().and_then(|at| value.other_entries(&call.args[at]));
    match first {
        Some(first) if first.len() * count < own.len() => first.fetch_in(&own),
        Some(_) => own.fetch_all(),
        None => {}
    }
    Ok(())
}

/// The time for which a command on several sets iterates over one, with a lookup in `sets` of them.
fn iteration_time(value: &PlannedValue<'_>, call: &Call<'_>, sets: usize) -> usize {
    /// The assumed number of members that are visited for each one that counts towards a `LIMIT`.
    const VISITS_PER_MATCH: usize = 16;
    let limit = call.args.len() - 2;
    let limit = is_keyword(&call.args[limit], "LIMIT")
        .then(|| eagle_resp::number::parse_u64(&call.args[limit + 1]));
    let limit = limit.flatten().filter(|limit| *limit > 0).unwrap_or(u64::MAX) as usize;
    let inserts =
        usize::from(call.spec.writes()) + usize::from(call.spec.group == CommandGroup::SortedSet);
    value.time_for(limit.saturating_mul(VISITS_PER_MATCH), sets * READ_NS + inserts * INSERT_NS)
}

pub(super) fn estimate_union(
    value: &PlannedValue<'_>,
    call: &Call<'_>,
) -> Result<ValueWork, Error> {
    Ok(ValueWork::Adds(iteration_time(value, call, 1)))
}

pub(super) fn estimate_intersection(
    value: &PlannedValue<'_>,
    call: &Call<'_>,
) -> Result<ValueWork, Error> {
    // Most members are missing in the first other set.
    Ok(ValueWork::Limits(iteration_time(value, call, 2)))
}

pub(super) fn estimate_difference(
    value: &PlannedValue<'_>,
    call: &Call<'_>,
) -> Result<ValueWork, Error> {
    let is_first = source_indices(call).next() == Some(value.key_index);
    Ok(ValueWork::Adds(if is_first { iteration_time(value, call, 2) } else { 0 }))
}

/// The node divides a large negative count into steps.
pub(super) fn estimate_random(
    value: &PlannedValue<'_>,
    call: &Call<'_>,
) -> Result<ValueWork, Error> {
    let count = usize::try_from(args::integer(call.arg(2)?)?).unwrap_or(0);
    Ok(ValueWork::Adds(value.time_for(count, 2 * READ_NS)))
}

//! The commands that read elements by index, or describe an array.

use std::ops::ControlFlow;

use eagle_resp::{Reply, number::parse_i64};

use super::{
    SLICE_SIZE, SPARSE_COUNT_MAX, SPARSE_COUNT_MIN,
    commands::{ArraySource, parse_index, parse_limit, parse_range, reply_unsigned},
    page::ArrayValue,
    view::{ArrayView, INDEX_MAX, ring_ranges},
};
use crate::{
    call::{Call, is_keyword},
    error::Error,
};

/// `ARGETRANGE` replies for unused indexes too, so the size of the array does not bound it.
const RANGE_LEN_MAX: u64 = 1_000_000;

pub(super) fn get(source: ArraySource<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    reply_value(source.open(call)?.get(parse_index(call.arg(2)?)?), &mut call.reply);
    Ok(())
}

pub(super) fn get_many(source: ArraySource<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let array = source.open(call)?;
    let indexes = call.args.iter().skip(2).map(parse_index).collect::<Result<Vec<_>, _>>()?;
    call.reply.array(indexes.len());
    indexes.into_iter().for_each(|index| reply_value(array.get(index), &mut call.reply));
    Ok(())
}

pub(super) fn get_range(source: ArraySource<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let ([start, end], array) = (parse_range(call, 2)?, source.open(call)?);
    if start.abs_diff(end) >= RANGE_LEN_MAX {
        return Err(Error::Message("ERR range exceeds maximum of 1000000 items"));
    }
    call.reply.array(start.abs_diff(end) as usize + 1);
    reply_range(array, [start, end], &mut call.reply);
    Ok(())
}

pub(super) fn last_items(source: ArraySource<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let wanted = parse_i64(call.arg(2)?).ok_or(Error::Message("ERR invalid COUNT"))?;
    let array = match call.args.len() {
        _ if wanted <= 0 => ArrayView(None),
        4 if !is_keyword(call.arg(3)?, "REV") => return Err(Error::Syntax),
        5.. => return Err(Error::Arity(call.spec.name)),
        _ => source.open(call)?,
    };
    let (header, len) = (array.header()?, array.len()?);
    let (count, reply) = (header.count.min(wanted.unsigned_abs()), &mut call.reply);
    reply.array(count as usize);
    if count > 0 {
        let ranges = ring_ranges(header.insert_index.checked_sub(1).unwrap_or(len - 1), count, len);
        match call.args.len() {
            4 => ranges.for_each(|range| reply_range(array, range, reply)),
            _ => ranges.rev().for_each(|[high, low]| reply_range(array, [low, high], reply)),
        }
    }
    Ok(())
}

pub(super) fn scan(source: ArraySource<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let range = parse_range(call, 2)?;
    let limit = match call.args.len() {
        4 => usize::MAX,
        6 if is_keyword(call.arg(4)?, "LIMIT") => parse_limit(call.arg(5)?)?,
        6 => return Err(Error::Syntax),
        _ => return Err(Error::Arity(call.spec.name)),
    };
    reply_matches(source.open(call)?, range, (limit, true), &mut call.reply, |_| true);
    Ok(())
}

/// Replies with the indexes of up to `limit` matching elements.
pub(super) fn reply_matches(
    array: ArrayView<'_>,
    range: [u64; 2],
    (limit, with_values): (usize, bool),
    reply: &mut Reply<'_>,
    mut is_match: impl FnMut(ArrayValue<'_>) -> bool,
) {
    let (header, mut count) = (reply.defer_header(), 0);
    array.scan(range, |(index, value)| {
        if is_match(value) {
            count += 1;
            if with_values {
                reply.array(2);
            }
            reply_unsigned(index, reply);
            if with_values {
                value.reply(reply);
            }
        }
        if count < limit { reply.break_if_truncated() } else { ControlFlow::Break(()) }
    });
    reply.set_deferred_array(header, count);
}

pub(super) fn len(source: ArraySource<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    reply_unsigned(source.open(call)?.len()?, &mut call.reply);
    Ok(())
}

pub(super) fn count(source: ArraySource<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    reply_unsigned(source.open(call)?.header()?.count, &mut call.reply);
    Ok(())
}

pub(super) fn next(source: ArraySource<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    match source.open(call)?.header()?.insert_index {
        index @ ..=INDEX_MAX => reply_unsigned(index, &mut call.reply),
        _ => call.reply.null(),
    }
    Ok(())
}

/// Redis describes its memory layout here. These figures describe how the elements are distributed
/// over *slices*, which are aligned ranges of indexes.
pub(super) fn info(source: ArraySource<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let is_full = call.args.len() > 2;
    if call.args.len() > 3 || is_full && !is_keyword(call.arg(2)?, "FULL") {
        return Err(Error::Syntax);
    }
    let [slice_size, sparse_min, sparse_max] = [&SLICE_SIZE, &SPARSE_COUNT_MIN, &SPARSE_COUNT_MAX]
        .map(|directive| source.shard().value_defaults.get(directive) as u64);
    let array = source.open(call)?;
    let (header, len, reply) = (array.header()?, array.len()?, &mut call.reply);
    if header.count == 0 {
        return Err(Error::NoSuchKey);
    }
    let slices = used_slices(array, slice_size).count() as u64;
    let fields = [
        ("count", header.count),
        ("len", len),
        ("next-insert-index", Some(header.insert_index).filter(|it| *it <= INDEX_MAX).unwrap_or(0)),
        ("slices", slices),
        ("directory-size", slices),
        ("super-dir-entries", 0),
        ("slice-size", slice_size),
    ];
    reply.map(fields.len() + if is_full { 5 } else { 0 });
    reply_fields(&fields, reply);
    if !is_full {
        return Ok(());
    }
    let (mut dense, mut dense_count, mut dense_size) = (0, 0, 0);
    for range in used_slices(array, slice_size) {
        let (mut count, mut span) = (0, 0);
        array.for_each(range, |(index, _)| (count, span) = (count + 1, index - range[0] + 1));
        if count > sparse_max || count > sparse_min && count == span {
            dense += 1;
            dense_count += count;
            dense_size += span.next_power_of_two();
        }
    }
    reply_fields(&[("dense-slices", dense), ("sparse-slices", slices - dense)], reply);
    for (name, sum, divisor) in [
        ("avg-dense-size", dense_size, dense),
        ("avg-dense-fill", dense_count, dense_size),
        ("avg-sparse-size", header.count - dense_count, slices - dense),
    ] {
        reply.bulk(name.as_bytes());
        reply.double(sum as f64 / divisor.max(1) as f64);
    }
    Ok(())
}

/// For each slice that has elements, the range from the first of them to its end.
fn used_slices(array: ArrayView<'_>, slice_size: u64) -> impl Iterator<Item = [u64; 2]> {
    let slice_from = move |start| {
        let mut slice = None;
        array.scan([start, INDEX_MAX], |(index, _)| {
            slice = Some([index, INDEX_MAX.min(index | (slice_size - 1))]);
            ControlFlow::Break(())
        });
        slice
    };
    let next = move |&[_, end]: &[u64; 2]| if end < INDEX_MAX { slice_from(end + 1) } else { None };
    std::iter::successors(slice_from(0), next)
}

fn reply_fields(fields: &[(&str, u64)], reply: &mut Reply<'_>) {
    for (name, number) in fields {
        reply.bulk(name.as_bytes());
        reply_unsigned(*number, reply);
    }
}

/// Replies with a value or null for each index of a range.
fn reply_range(array: ArrayView<'_>, [start, end]: [u64; 2], reply: &mut Reply<'_>) {
    let mut replied = 0;
    array.scan([start, end], |(index, value)| {
        (replied..start.abs_diff(index)).for_each(|_| reply.null());
        value.reply(reply);
        replied = start.abs_diff(index) + 1;
        reply.break_if_truncated()
    });
    (replied..=start.abs_diff(end)).for_each(|_| reply.null());
}

fn reply_value(value: Option<ArrayValue<'_>>, reply: &mut Reply<'_>) {
    match value {
        Some(value) => value.reply(reply),
        None => reply.null(),
    }
}

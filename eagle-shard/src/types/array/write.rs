//! The commands that change an array.

use std::ops::ControlFlow;

use eagle_resp::number::parse_i64;

use super::{
    change::ArrayChange,
    commands::{ArrayLookup, UpdateResult, parse_index, parse_position, parse_range},
    page::ArrayValue,
    view::{ArrayView, ring_ranges},
};
use crate::{call::Call, error::Error};

pub(super) fn set(array: ArrayLookup<'_>, call: &Call<'_>) -> UpdateResult {
    let start = parse_index(call.arg(2)?)?;
    let end = start.checked_add(call.args.len() as u64 - 3);
    let end = end.ok_or(Error::Message("ERR array index overflow"))?;
    let change = ArrayChange::set(array?, (start..end).zip(values(call, 3)).collect())?;
    Ok((change.count_difference(), Some(change)))
}

pub(super) fn set_many(array: ArrayLookup<'_>, call: &Call<'_>) -> UpdateResult {
    let element = |at| Ok((parse_index(call.arg(at)?)?, ArrayValue::new(call.arg(at + 1)?)));
    let elements = pair_positions(call)?.map(element).collect::<Result<_, Error>>()?;
    let change = ArrayChange::set(array?, elements)?;
    Ok((change.count_difference(), Some(change)))
}

pub(super) fn delete(array: ArrayLookup<'_>, call: &Call<'_>) -> UpdateResult {
    remove(array, call.args.iter().skip(2).map(|text| parse_index(text).map(|index| [index; 2])))
}

pub(super) fn delete_ranges(array: ArrayLookup<'_>, call: &Call<'_>) -> UpdateResult {
    let ascending = |[start, end]: [u64; 2]| [start.min(end), start.max(end)];
    remove(array, pair_positions(call)?.map(|at| parse_range(call, at).map(ascending)))
}

pub(super) fn seek(array: ArrayLookup<'_>, call: &Call<'_>) -> UpdateResult {
    let (position, mut change) = (parse_position(call.arg(2)?)?, ArrayChange::new(array?)?);
    change.header.insert_index = position;
    Ok(if change.header.count == 0 { (0, None) } else { (1, Some(change)) })
}

pub(super) fn insert(array: ArrayLookup<'_>, call: &Call<'_>) -> UpdateResult {
    let start = array?.header()?.insert_index;
    let end = start.checked_add(call.args.len() as u64 - 2);
    let end = end.ok_or(Error::Message("ERR insert index overflow"))?;
    let mut change = ArrayChange::set(array?, (start..end).zip(values(call, 2)).collect())?;
    change.header.insert_index = end;
    Ok((end - 1, Some(change)))
}

pub(super) fn insert_in_ring(array: ArrayLookup<'_>, call: &Call<'_>) -> UpdateResult {
    let size = match parse_i64(call.arg(2)?).ok_or(Error::Message("ERR invalid size"))? {
        ..=0 => return Err(Error::Message("ERR size must be positive")),
        size => size.unsigned_abs(),
    };
    let (mut array, mut elements) = (array?, Vec::new());
    let (len, mut next) = (array.len()?, array.header()?.insert_index);
    // A ring that shrinks, or grows after it has wrapped, is rebuilt with its oldest element at 0.
    if size < len || size > len && (1..len).contains(&next) {
        let last = next.checked_sub(1).map_or(len - 1, |last| last % len);
        elements.extend((0..).zip(newest_run(array, last, size.min(len), len).into_iter().rev()));
        (array, next) = (ArrayView(None), elements.len() as u64);
    }
    for value in values(call, 3) {
        elements.push((next % size, value));
        next = next % size + 1;
    }
    let mut change = ArrayChange::set(array, elements)?;
    change.header.insert_index = next;
    Ok((next - 1, Some(change)))
}

/// Up to `count` values of a ring from `last` backwards, as far as the first gap.
fn newest_run(array: ArrayView<'_>, last: u64, count: u64, len: u64) -> Vec<ArrayValue<'_>> {
    let (mut run, mut expected) = (Vec::new(), last);
    for range in ring_ranges(last, count, len) {
        array.scan(range, |(index, value)| {
            if index != expected {
                return ControlFlow::Break(());
            }
            run.push(value);
            expected = index.checked_sub(1).unwrap_or(len - 1);
            ControlFlow::Continue(())
        });
    }
    run
}

fn remove(
    array: ArrayLookup<'_>,
    ranges: impl Iterator<Item = Result<[u64; 2], Error>>,
) -> UpdateResult {
    let ranges = ranges.collect::<Result<_, _>>()?;
    let change = ArrayChange::remove(array?, ranges)?;
    let removed = change.count_difference();
    Ok((removed, (removed > 0).then_some(change)))
}

fn values<'a>(call: &Call<'a>, first: usize) -> impl Iterator<Item = ArrayValue<'a>> {
    call.args.iter().skip(first).map(ArrayValue::new)
}

/// Where each pair of arguments after the key begins.
fn pair_positions(call: &Call<'_>) -> Result<impl Iterator<Item = usize>, Error> {
    let len = call.args.len();
    len.is_multiple_of(2).then(|| (2..len).step_by(2)).ok_or(Error::Arity(call.spec.name))
}

//! `AROP`: one result from a range of elements. Arithmetic skips those that are not numbers, and
//! has the 80-bit precision that Redis has on x86-64.

use std::ops::{BitAnd, BitOr, BitXor};

use eagle_resp::number::LongDouble;

use super::{
    commands::{ArraySource, parse_range},
    page::ArrayValue,
    rdb::as_double,
};
use crate::{
    call::{Call, is_keyword},
    error::Error,
};

#[derive(Clone, Copy)]
enum ArrayOperation {
    /// For integers, with `None` for an overflow, and for all numbers, with `None` for NaN.
    Arithmetic(fn(i64, i64) -> Option<i64>, fn(LongDouble, LongDouble) -> Option<LongDouble>),
    Bitwise(fn(i64, i64) -> i64),
    CountEqual,
    CountAll,
}

const OPERATIONS: [(&str, ArrayOperation); 8] = [
    ("SUM", ArrayOperation::Arithmetic(i64::checked_add, LongDouble::sum)),
    (
        "MIN",
        ArrayOperation::Arithmetic(
            |a, b| Some(a.min(b)),
            |min, next| Some(if next < min { next } else { min }),
        ),
    ),
    (
        "MAX",
        ArrayOperation::Arithmetic(
            |a, b| Some(a.max(b)),
            |max, next| Some(if next > max { next } else { max }),
        ),
    ),
    ("AND", ArrayOperation::Bitwise(i64::bitand)),
    ("OR", ArrayOperation::Bitwise(i64::bitor)),
    ("XOR", ArrayOperation::Bitwise(i64::bitxor)),
    ("MATCH", ArrayOperation::CountEqual),
    ("USED", ArrayOperation::CountAll),
];

pub(super) fn aggregate(source: ArraySource<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let (range, operation) = (parse_range(call, 2)?, parse_operation(call)?);
    let array = source.open(call)?;
    match operation {
        ArrayOperation::Arithmetic(combine_integers, combine) => {
            let (mut exact, mut result, mut is_nan) = (None, None, false);
            array.for_each(range, |(_, value)| {
                // The emulated format holds each `i64`, so leading integers need not use it.
                if let (ArrayValue::Integer(next), None) = (value, &result)
                    && let Some(both) = exact.map_or(Some(next), |it| combine_integers(it, next))
                {
                    exact = Some(both);
                } else if let Some(next) = number(value) {
                    let earlier = result.or_else(|| exact.map(LongDouble::from_i64));
                    result = earlier.map_or(Some(next), |earlier| combine(earlier, next));
                    is_nan |= result.is_none();
                }
            });
            match result.or_else(|| exact.map(LongDouble::from_i64)) {
                _ if is_nan => call.reply.bulk(b"nan"),
                Some(result) => call.reply.bulk(result.format_17g().as_bytes()),
                None => call.reply.null(),
            }
        }
        ArrayOperation::Bitwise(combine) => {
            let mut result = None;
            array.for_each(range, |(_, value)| {
                result = result.into_iter().chain(integer(value)).reduce(combine);
            });
            match result {
                Some(result) => call.reply.integer(result),
                None => call.reply.null(),
            }
        }
        ArrayOperation::CountEqual | ArrayOperation::CountAll => {
            let (wanted, mut count) = (call.args.get(5).map(ArrayValue::new), 0);
            array.for_each(range, |(_, value)| {
                count += i64::from(wanted.is_none_or(|wanted| wanted == value));
            });
            call.reply.integer(count);
        }
    }
    Ok(())
}

fn parse_operation(call: &Call<'_>) -> Result<ArrayOperation, Error> {
    let found = OPERATIONS.iter().find(|(name, _)| is_keyword(&call.args[4], name));
    match (found.ok_or(Error::Message("ERR unknown operation"))?.1, call.args.len()) {
        (ArrayOperation::CountEqual, 6) => Ok(ArrayOperation::CountEqual),
        (ArrayOperation::CountEqual, _) => {
            Err(Error::Message("ERR MATCH requires a value argument"))
        }
        (operation, 5) => Ok(operation),
        _ => Err(Error::Arity(call.spec.name)),
    }
}

fn number(value: ArrayValue<'_>) -> Option<LongDouble> {
    match value {
        ArrayValue::Integer(integer) => Some(LongDouble::from_i64(integer)),
        ArrayValue::Bytes(text) => {
            as_double(text).map(LongDouble::from_f64).or_else(|| LongDouble::parse(text))
        }
    }
}

fn integer(value: ArrayValue<'_>) -> Option<i64> {
    if let ArrayValue::Integer(integer) = value { Some(integer) } else { number(value)?.to_i64() }
}

//! Arrays as Redis 8.8 serializes and digests them.
//!
//! ```text
//!  count │ 0, or 1 and the index before the insert position │ (index │ tag │ value)...
//! ```

use eagle_resp::number::{F64_TEXT_MAX, format_f64};

use super::{
    COLLECTION, TYPE,
    change::sort_unique,
    page::{ArrayPage, ArrayValue, PAGE_BYTES_MAX, PageBuilder},
    view::{ArrayHeader, ArrayView, HEADER_KEY, INDEX_MAX},
};
use crate::{
    keyspace::{FoundKey, digest::DataDigest},
    rdb::{
        DecodeError, RdbItems, RdbValue,
        format::{RdbSink, put_number},
        native::{ArgvSink, RdbInput},
        read::RdbReader,
    },
    shard::Shard,
    value::EntryRef,
};

/// The tags of values. Integers and doubles take eight bytes.
const STRING: u64 = 0;
const INTEGER: u64 = 1;
const DOUBLE: u64 = 2;
const SHORT_STRING: u64 = 3;
const SHORT_STRING_BYTES_MAX: usize = 7;
/// Redis keeps a double without these bits.
const DROPPED_BITS: u64 = 0b11;

/// A command of [`to_commands`] ends once its arguments have so many bytes.
const COMMAND_BYTES_MAX: usize = 8 << 10;
/// Redis digests each unused index, which takes too long in a sparse array. So the digests are
/// equal only if no gap is longer than this.
const DIGESTED_GAP_MAX: u64 = 64;

pub(super) fn write(shard: &Shard, found: FoundKey, out: &mut dyn RdbSink) {
    let array = ArrayView(shard.entries(&COLLECTION, found).ok());
    // A start with `accept-damage` may have lost records, and a wrong count would make the rest of
    // a snapshot unreadable.
    let mut count = 0;
    array.scan([0, INDEX_MAX], |_| {
        count += 1;
        out.control_flow()
    });
    put_number(out, count);
    if count == 0 {
        return;
    }
    let insert_index = array.header().unwrap_or_default().insert_index;
    put_number(out, u64::from(insert_index > 0));
    if insert_index > 0 {
        put_number(out, insert_index - 1);
    }
    array.scan([0, INDEX_MAX], |(index, value)| {
        put_number(out, index);
        write_value(value, out);
        out.control_flow()
    });
}

fn write_value(value: ArrayValue<'_>, out: &mut dyn RdbSink) {
    let (tag, word) = match value {
        ArrayValue::Integer(integer) => (INTEGER, integer.to_le_bytes()),
        ArrayValue::Bytes(text) => {
            let Some(double) = as_double(text) else {
                let is_short = text.len() <= SHORT_STRING_BYTES_MAX;
                put_number(out, if is_short { SHORT_STRING } else { STRING });
                return out.put_string(text);
            };
            (DOUBLE, double.to_le_bytes())
        }
    };
    put_number(out, tag);
    out.put(&word);
}

/// As in Redis, the indexes may have any order, and may repeat.
pub(super) fn read(reader: &mut RdbReader<'_>, _: u64) -> Result<RdbValue, DecodeError> {
    let (mut header, mut indexes, mut texts) =
        (read_header(reader).ok_or(DecodeError::PARAMETERS)?, Vec::new(), RdbItems::default());
    for _ in 0..header.count {
        indexes.push(read_index(reader).ok_or(DecodeError::Invalid("indexes"))?);
        texts.push(&read_value(reader).ok_or(DecodeError::CONTENTS)?);
    }
    let mut elements = indexes.into_iter().zip(texts.iter().map(ArrayValue::new)).collect();
    sort_unique(&mut elements);
    header.count = elements.len() as u64;
    let pages = PageBuilder::build(&elements, PAGE_BYTES_MAX).into_iter();
    let entries = pages.map(|(index, page)| (index.to_be_bytes().to_vec(), page));
    Ok(RdbValue::Module(&TYPE, entries.chain([(HEADER_KEY.to_vec(), header.encode())]).collect()))
}

pub(super) fn to_commands(input: &mut dyn RdbInput, key: &[u8], emit: ArgvSink<'_>) -> Option<()> {
    let (header, mut digits) = (read_header(input)?, itoa::Buffer::new());
    let (mut arguments, mut bytes) = (RdbItems::default(), 0);
    for left in (0..header.count).rev() {
        let (index, text) = (digits.format(read_index(input)?), read_value(input)?);
        arguments.extend([index.as_bytes(), &text]);
        bytes += index.len() + text.len();
        if left == 0 || bytes >= COMMAND_BYTES_MAX {
            emit(&[b"ARMSET", key].into_iter().chain(arguments.iter()).collect::<Vec<_>>())?;
            (arguments, bytes) = (RdbItems::default(), 0);
        }
    }
    emit(&[b"ARSEEK", key, digits.format(header.insert_index).as_bytes()])
}

fn read_header(input: &mut dyn RdbInput) -> Option<ArrayHeader> {
    let count = input.read_number().filter(|count| *count > 0)?;
    let insert_index = match input.read_number()? {
        0 => 0,
        1 => read_index(input)? + 1,
        _ => return None,
    };
    Some(ArrayHeader { count, insert_index })
}

fn read_index(input: &mut dyn RdbInput) -> Option<u64> {
    input.read_number().filter(|index| *index <= INDEX_MAX)
}

fn read_value(input: &mut dyn RdbInput) -> Option<Vec<u8>> {
    match input.read_number()? {
        STRING => input.read_string(),
        SHORT_STRING => input.read_string().filter(|text| text.len() <= SHORT_STRING_BYTES_MAX),
        INTEGER => Some(input.read_word()?.cast_signed().to_string().into_bytes()),
        DOUBLE => Some(double_text(f64::from_bits(input.read_word()? & !DROPPED_BITS))),
        _ => None,
    }
}

/// The double that Redis keeps in place of a string, because it prints as that string again.
pub(super) fn as_double(text: &[u8]) -> Option<f64> {
    let is_plain = |byte: &u8| matches!(byte, b'0'..=b'9' | b'-' | b'.');
    let text = Some(text).filter(|text| text.len() <= F64_TEXT_MAX && text.iter().all(is_plain))?;
    let double: f64 = str::from_utf8(text).ok()?.parse().ok()?;
    (double.to_bits() & DROPPED_BITS == 0 && double_text(double) == text).then_some(double)
}

/// A whole number ends in `.0`.
fn double_text(double: f64) -> Vec<u8> {
    let mut text = format_f64(double, &mut [0; F64_TEXT_MAX]).as_bytes().to_vec();
    if text.iter().all(|byte| matches!(byte, b'0'..=b'9' | b'-')) {
        text.extend_from_slice(b".0");
    }
    text
}

/// The digest depends neither on the pages nor, as in Redis, on the insert position.
pub(super) fn digest((key, bytes): EntryRef<'_>, next_index: &mut u64, digest: &mut DataDigest) {
    let Some(key) = key.first_chunk().filter(|key| **key != HEADER_KEY) else { return };
    let page = ArrayPage { first_index: u64::from_be_bytes(*key), bytes };
    for (index, value) in page.elements() {
        match index - std::mem::replace(next_index, index + 1) {
            gap @ ..=DIGESTED_GAP_MAX => (0..gap).for_each(|_| digest.mix(b"(null)")),
            gap => digest.combine(&gap.to_be_bytes()),
        }
        value.with_text(|text| digest.mix(text));
    }
}

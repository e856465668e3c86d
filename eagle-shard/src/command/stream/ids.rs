//! Parses stream IDs: complete, without a sequence number, or as range bounds.

use eagle_resp::Reply;

use crate::{
    error::Error,
    value::stream::{IdText, StreamId},
};

pub(super) const INVALID: Error =
    Error::Message("ERR Invalid stream ID specified as stream command argument");
const INVALID_START: Error = Error::Message("ERR invalid start ID for the interval");
const INVALID_END: Error = Error::Message("ERR invalid end ID for the interval");

/// The maximum length of an ID in bytes.
const TEXT_MAX: usize = 127;

/// Parses an ID. The sequence number defaults to `default_seq`.
pub(super) fn parse(text: &[u8], default_seq: u64) -> Result<StreamId, Error> {
    let (ms, seq) = split_id(text).ok_or(INVALID)?;
    let seq = seq.map_or(Some(default_seq), number).ok_or(INVALID)?;
    Ok(StreamId { ms, seq })
}

/// Parses an ID, or `-` and `+` for the smallest and the largest ID.
pub(super) fn parse_any(text: &[u8], default_seq: u64) -> Result<StreamId, Error> {
    match text {
        b"-" => Ok(StreamId::ZERO),
        b"+" => Ok(StreamId::MAX),
        _ => parse(text, default_seq),
    }
}

/// The time of an ID that ends in `-*`.
pub(super) fn parse_time(text: &[u8]) -> Option<u64> {
    split_id(text).filter(|(_, seq)| *seq == Some(b"*")).map(|(ms, _)| ms)
}

/// Parses the start of a range. A leading `(` makes it exclusive.
pub(super) fn parse_start(text: &[u8]) -> Result<StreamId, Error> {
    match text {
        [b'(', id @ ..] if !id.is_empty() => parse(id, 0)?.next().ok_or(INVALID_START),
        _ => parse_any(text, 0),
    }
}

/// Parses the end of a range. A leading `(` makes it exclusive.
pub(super) fn parse_end(text: &[u8]) -> Result<StreamId, Error> {
    match text {
        [b'(', id @ ..] if !id.is_empty() => parse(id, u64::MAX)?.previous().ok_or(INVALID_END),
        _ => parse_any(text, u64::MAX),
    }
}

/// Splits an ID into its time and the text after the first dash. As in C, a zero byte ends the
/// text.
fn split_id(text: &[u8]) -> Option<(u64, Option<&[u8]>)> {
    let text = text.split(|byte| *byte == 0).next().filter(|_| text.len() <= TEXT_MAX)?;
    let mut parts = text.splitn(2, |byte| *byte == b'-');
    Some((number(parts.next()?)?, parts.next()))
}

/// Parses a number, which may have leading zeros.
fn number(text: &[u8]) -> Option<u64> {
    let digits = text.strip_prefix(b"+").unwrap_or(text);
    let add = |number: u64, digit: &u8| {
        let digit = u64::from(digit.checked_sub(b'0').filter(|digit| *digit < 10)?);
        number.checked_mul(10)?.checked_add(digit)
    };
    if digits.is_empty() { None } else { digits.iter().try_fold(0, add) }
}

/// Writes an ID as a bulk string.
pub(super) fn write(id: StreamId, reply: &mut Reply<'_>) {
    reply.bulk(id.write(&mut IdText::default()));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_read_as_redis_reads_them() {
        // Checked against XRANGE of Redis 7.0.15.
        let id = |ms, seq| Ok(StreamId { ms, seq });
        for (text, expected) in [
            ("5", id(5, 9)),
            ("5-7", id(5, 7)),
            ("0012-+3", id(12, 3)),
            ("18446744073709551615-18446744073709551615", Ok(StreamId::MAX)),
            ("18446744073709551616", Err(INVALID)),
            ("5-", Err(INVALID)),
            ("-5", Err(INVALID)),
            ("-", Err(INVALID)),
            ("+", Err(INVALID)),
            ("5-*", Err(INVALID)),
            (" 5", Err(INVALID)),
            ("5-6-7", Err(INVALID)),
            ("", Err(INVALID)),
        ] {
            assert_eq!(parse(text.as_bytes(), 9), expected, "{text}");
        }
        assert_eq!(
            (parse_start(b"(5-7"), parse_start(b"(+"), parse_end(b"(5")),
            (id(5, 8), Err(INVALID), id(5, u64::MAX - 1))
        );
        assert_eq!(
            (parse_end(b"(0-0"), parse_end(b"+"), parse_start(b"-")),
            (Err(INVALID_END), Ok(StreamId::MAX), id(0, 0))
        );
        assert_eq!(
            (parse_time(b"5-*"), parse_time(b"5-1"), parse_time(b"*")),
            (Some(5), None, None)
        );
    }
}

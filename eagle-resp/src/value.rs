//! [`RespValue`] is a decoded reply. It is used by clients and tests, and for merging the replies
//! of several shards.
//!
//! - [`RespValue::parse`] builds an owned tree.
//! - [`frame_len`] finds where a reply ends. It neither allocates nor recurses.
//! - [`array_header`] reads the header of an array. With it, the arrays of several shards are
//!   joined as bytes.
//!
//! All three accept bytes that end anywhere. `Ok(None)` means that more bytes are needed.
//!
//! Source: RESP3 specification, without streamed values, which Redis does not send.

use memchr::memchr;

use crate::number::parse_i64;

/// The maximum nesting depth. Redis' deepest reply (`COMMAND DOCS`) needs about ten levels.
pub const DEPTH_MAX: usize = 128;
/// The maximum length of a line. Errors may quote a request, and big numbers may be long.
const LINE_LEN_MAX: usize = 1024 * 1024;

/// A reply of RESP2 or RESP3.
#[derive(Clone, Debug, PartialEq)]
pub enum RespValue {
    /// `+`: a simple string.
    Simple(Vec<u8>),
    /// `-` or `!`: an error, with its code and message.
    Error(Vec<u8>),
    /// `:`
    Integer(i64),
    /// `$`
    Bulk(Vec<u8>),
    /// `_`, `$-1` or `*-1`: no value.
    Null,
    /// `*`
    Array(Vec<RespValue>),
    /// `%`: pairs in the order received.
    Map(Vec<(RespValue, RespValue)>),
    /// `~`
    Set(Vec<RespValue>),
    /// `>`: a push message.
    Push(Vec<RespValue>),
    /// `,`
    Double(f64),
    /// `#`
    Boolean(bool),
    /// `(`: decimal digits.
    BigNumber(Vec<u8>),
    /// `=`: a verbatim string.
    Verbatim {
        /// Three letters, `txt` or `mkd`.
        format: [u8; 3],
        /// The text itself.
        text: Vec<u8>,
    },
    /// `|`: attribute pairs, and the value that they describe.
    Attribute(Vec<(RespValue, RespValue)>, Box<RespValue>),
}

/// Why bytes are not a valid reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RespValueError {
    /// No reply begins with this byte.
    #[error("no reply begins with '{}'", .0.escape_ascii())]
    UnknownType(u8),
    /// The line of a header or a short value is invalid for its type, or is unterminated.
    #[error("malformed line in a reply")]
    InvalidLine,
    /// A bulk is not followed by a line end.
    #[error("a bulk string is not followed by a line end")]
    BulkEnd,
    /// Nested deeper than [`DEPTH_MAX`].
    #[error("a reply is nested deeper than {DEPTH_MAX}")]
    TooDeep,
}

impl RespValue {
    /// Reads the reply at the start of `bytes`, and its length. `None` if it is incomplete.
    pub fn parse(bytes: &[u8]) -> Result<Option<(Self, usize)>, RespValueError> {
        let mut at = 0;
        let value = parse_at(bytes, &mut at, 0)?;
        Ok(value.map(|value| (value, at)))
    }
}

/// The length of the reply at the start of `bytes`, at any depth. `None` if it is incomplete.
pub fn frame_len(bytes: &[u8]) -> Result<Option<usize>, RespValueError> {
    let mut at = 0;
    let mut left = 1usize;
    while left > 0 {
        let Some(next_item) = parse_item(bytes, &mut at)? else {
            return Ok(None);
        };
        left = match next_item {
            ReplyItem::Aggregate(_, n) => (left - 1).saturating_add(n),
            ReplyItem::Attribute(n) => left.saturating_add(n),
            _ => left - 1,
        };
    }
    Ok(Some(at))
}

/// The number of elements and the length of the header, if the reply is an array, a set or a push.
/// `None` if it is another reply or null, or if its header is incomplete.
pub fn array_header(bytes: &[u8]) -> Result<Option<(usize, usize)>, RespValueError> {
    let mut at = 0;
    Ok(match bytes.first() {
        Some(b'*' | b'~' | b'>') => match parse_item(bytes, &mut at)? {
            Some(ReplyItem::Aggregate(_, n)) => Some((n, at)),
            _ => None,
        },
        _ => None,
    })
}

/// A parsed header, with its value if it is a scalar.
enum ReplyItem<'a> {
    Leaf(u8, &'a [u8]),
    Null,
    /// The type byte, and the number of elements that follow.
    Aggregate(u8, usize),
    /// The number of attribute replies that precede the value they describe.
    Attribute(usize),
}

fn parse_item<'a>(
    bytes: &'a [u8],
    at: &mut usize,
) -> Result<Option<ReplyItem<'a>>, RespValueError> {
    let Some(&kind) = bytes.get(*at) else {
        return Ok(None);
    };
    if !b"+-:$*%~>,#(=!|_".contains(&kind) {
        return Err(RespValueError::UnknownType(kind));
    }
    let rest = &bytes[*at + 1..];
    let Some(len) = memchr(b'\r', &rest[..rest.len().min(LINE_LEN_MAX)]) else {
        return if rest.len() >= LINE_LEN_MAX {
            Err(RespValueError::InvalidLine)
        } else {
            Ok(None)
        };
    };
    match rest.get(len + 1) {
        None => return Ok(None),
        Some(b'\n') => {}
        Some(_) => return Err(RespValueError::InvalidLine),
    }
    let line = &rest[..len];
    let next = *at + 1 + len + 2;
    let number = || parse_i64(line).ok_or(RespValueError::InvalidLine);
    let found = match kind {
        b'$' | b'=' | b'!' => match usize::try_from(number()?) {
            Ok(len) => {
                let Some(after) = bytes[next..].get(len..) else {
                    return Ok(None);
                };
                if after.len() < 2 {
                    return Ok(None);
                }
                if !after.starts_with(b"\r\n") {
                    return Err(RespValueError::BulkEnd);
                }
                *at = next + len + 2;
                return Ok(Some(ReplyItem::Leaf(kind, &bytes[next..next + len])));
            }
            Err(_) if line == b"-1" && kind == b'$' => ReplyItem::Null,
            Err(_) => return Err(RespValueError::InvalidLine),
        },
        b'*' | b'~' | b'>' | b'%' | b'|' => match usize::try_from(number()?) {
            Ok(n) if kind == b'%' => ReplyItem::Aggregate(kind, n.saturating_mul(2)),
            Ok(n) if kind == b'|' => ReplyItem::Attribute(n.saturating_mul(2)),
            Ok(n) => ReplyItem::Aggregate(kind, n),
            Err(_) if line == b"-1" && kind == b'*' => ReplyItem::Null,
            Err(_) => return Err(RespValueError::InvalidLine),
        },
        b'_' if line.is_empty() => ReplyItem::Null,
        b'_' => return Err(RespValueError::InvalidLine),
        _ => ReplyItem::Leaf(kind, line),
    };
    *at = next;
    Ok(Some(found))
}

fn parse_at(
    bytes: &[u8],
    at: &mut usize,
    depth: usize,
) -> Result<Option<RespValue>, RespValueError> {
    if depth > DEPTH_MAX {
        return Err(RespValueError::TooDeep);
    }
    let Some(next_item) = parse_item(bytes, at)? else {
        return Ok(None);
    };
    Ok(Some(match next_item {
        ReplyItem::Null => RespValue::Null,
        ReplyItem::Leaf(kind, text) => parse_leaf(kind, text)?,
        ReplyItem::Aggregate(b'%', n) => match pairs(bytes, at, depth, n)? {
            Some(pairs) => RespValue::Map(pairs),
            None => return Ok(None),
        },
        ReplyItem::Attribute(n) => {
            let Some(pairs) = pairs(bytes, at, depth, n)? else {
                return Ok(None);
            };
            let Some(value) = parse_at(bytes, at, depth + 1)? else {
                return Ok(None);
            };
            RespValue::Attribute(pairs, Box::new(value))
        }
        ReplyItem::Aggregate(kind, n) => {
            let mut parts = Vec::new();
            for _ in 0..n {
                let Some(part) = parse_at(bytes, at, depth + 1)? else {
                    return Ok(None);
                };
                parts.push(part);
            }
            match kind {
                b'*' => RespValue::Array(parts),
                b'~' => RespValue::Set(parts),
                _ => RespValue::Push(parts),
            }
        }
    }))
}

/// `n` replies as pairs.
fn pairs(
    bytes: &[u8],
    at: &mut usize,
    depth: usize,
    n: usize,
) -> Result<Option<Vec<(RespValue, RespValue)>>, RespValueError> {
    let mut pairs = Vec::new();
    for _ in 0..n / 2 {
        let Some(key) = parse_at(bytes, at, depth + 1)? else {
            return Ok(None);
        };
        let Some(value) = parse_at(bytes, at, depth + 1)? else {
            return Ok(None);
        };
        pairs.push((key, value));
    }
    Ok(Some(pairs))
}

fn parse_leaf(kind: u8, text: &[u8]) -> Result<RespValue, RespValueError> {
    Ok(match kind {
        b'+' => RespValue::Simple(text.to_vec()),
        b'-' | b'!' => RespValue::Error(text.to_vec()),
        b':' => RespValue::Integer(
            parse_i64(text.strip_prefix(b"+").unwrap_or(text))
                .ok_or(RespValueError::InvalidLine)?,
        ),
        b'$' => RespValue::Bulk(text.to_vec()),
        b',' => {
            let text = std::str::from_utf8(text).map_err(|_| RespValueError::InvalidLine)?;
            RespValue::Double(text.parse().map_err(|_| RespValueError::InvalidLine)?)
        }
        b'#' => match text {
            b"t" => RespValue::Boolean(true),
            b"f" => RespValue::Boolean(false),
            _ => return Err(RespValueError::InvalidLine),
        },
        b'(' => {
            let digits =
                text.strip_prefix(b"-").or_else(|| text.strip_prefix(b"+")).unwrap_or(text);
            if digits.is_empty() || !digits.iter().all(u8::is_ascii_digit) {
                return Err(RespValueError::InvalidLine);
            }
            RespValue::BigNumber(text.to_vec())
        }
        _ => match text {
            [a, b, c, b':', text @ ..] => {
                RespValue::Verbatim { format: [*a, *b, *c], text: text.to_vec() }
            }
            _ => return Err(RespValueError::InvalidLine),
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Protocol, Reply};

    fn bulk(text: &str) -> RespValue {
        RespValue::Bulk(text.into())
    }

    /// Encoded replies and their values.
    fn samples() -> Vec<(&'static [u8], RespValue)> {
        use RespValue::*;
        vec![
            (b"+OK\r\n", Simple(b"OK".to_vec())),
            (b"+\r\n", Simple(b"".to_vec())),
            (b"-ERR no\r\n", Error(b"ERR no".to_vec())),
            (b"!6\r\nERR\r\nx\r\n", Error(b"ERR\r\nx".to_vec())),
            (b":-12\r\n", Integer(-12)),
            (b"$0\r\n\r\n", bulk("")),
            (b"$4\r\n\r\n\r\n\r\n", bulk("\r\n\r\n")),
            (b"$-1\r\n", Null),
            (b"*-1\r\n", Null),
            (b"_\r\n", Null),
            (b"*0\r\n", Array(vec![])),
            (b"*2\r\n*1\r\n:1\r\n$1\r\na\r\n", Array(vec![Array(vec![Integer(1)]), bulk("a")])),
            (
                b"%1\r\n+k\r\n~1\r\n:1\r\n",
                Map(vec![(Simple(b"k".to_vec()), Set(vec![Integer(1)]))]),
            ),
            (b">2\r\n+m\r\n#t\r\n", Push(vec![Simple(b"m".to_vec()), Boolean(true)])),
            (b",1.5\r\n", Double(1.5)),
            (b",-inf\r\n", Double(f64::NEG_INFINITY)),
            (b",1e+30\r\n", Double(1e30)),
            (
                b"(-123456789012345678901234567890\r\n",
                BigNumber(b"-123456789012345678901234567890".to_vec()),
            ),
            (b"=6\r\ntxt:hi\r\n", Verbatim { format: *b"txt", text: b"hi".to_vec() }),
            (
                b"|1\r\n+ttl\r\n:5\r\n*1\r\n_\r\n",
                Attribute(vec![(Simple(b"ttl".to_vec()), Integer(5))], Box::new(Array(vec![Null]))),
            ),
        ]
    }

    #[test]
    fn every_kind_is_read_and_skipped() {
        // Each complete reply is read and skipped to its last byte, whatever follows. If a byte is
        // missing, neither happens.
        for (bytes, value) in samples() {
            let shown = bytes.escape_ascii();
            for follows in [&b""[..], b"+next\r\n", b"\xff"] {
                let more = [bytes, follows].concat();
                assert_eq!(
                    RespValue::parse(&more),
                    Ok(Some((value.clone(), bytes.len()))),
                    "{shown}"
                );
                assert_eq!(frame_len(&more), Ok(Some(bytes.len())), "{shown}");
            }
            for len in 0..bytes.len() {
                assert_eq!(RespValue::parse(&bytes[..len]), Ok(None), "{len} bytes of {shown}");
                assert_eq!(frame_len(&bytes[..len]), Ok(None), "{len} bytes of {shown}");
            }
        }
    }

    #[test]
    fn malformed_replies_are_reported() {
        // Bytes that no server should send are an error. They never cause a panic, or an allocation
        // larger than the input.
        use RespValueError::*;
        let rows: &[(&[u8], RespValueError)] = &[
            (b"x\r\n", UnknownType(b'x')),
            (b"\r\n", UnknownType(b'\r')),
            (b":\r\n", InvalidLine),
            (b":1x\r\n", InvalidLine),
            (b"+a\rb\r\n", InvalidLine),
            (b"$-2\r\n", InvalidLine),
            (b"$x\r\n", InvalidLine),
            (b"$1\r\nabc\r\n", BulkEnd),
            (b"*-2\r\n", InvalidLine),
            (b"~-1\r\n", InvalidLine),
            (b"%-1\r\n", InvalidLine),
            (b"_x\r\n", InvalidLine),
            (b"#x\r\n", InvalidLine),
            (b",x\r\n", InvalidLine),
            (b"(12x\r\n", InvalidLine),
            (b"(-\r\n", InvalidLine),
            (b"=3\r\ntxt\r\n", InvalidLine),
            (b"*1\r\nx\r\n", UnknownType(b'x')),
        ];
        for (bytes, error) in rows {
            assert_eq!(RespValue::parse(bytes), Err(*error), "{}", bytes.escape_ascii());
        }
        assert_eq!(RespValue::parse(&[b'+'; LINE_LEN_MAX + 1]), Err(InvalidLine));
        assert_eq!(RespValue::parse(b"*9223372036854775807\r\n:1\r\n"), Ok(None));
        assert_eq!(frame_len(b"%9223372036854775807\r\n%9223372036854775807\r\n"), Ok(None));
        assert_eq!(frame_len(b"$9223372036854775807\r\n"), Ok(None));
    }

    #[test]
    fn depth_is_bounded() {
        // The deepest allowed value is read, and a deeper one is refused. Skipping takes any depth.
        let nested = |depth: usize| [b"*1\r\n".repeat(depth), b":1\r\n".to_vec()].concat();
        assert!(matches!(RespValue::parse(&nested(DEPTH_MAX)), Ok(Some(_))));
        assert_eq!(RespValue::parse(&nested(DEPTH_MAX + 1)), Err(RespValueError::TooDeep));
        let deep = nested(100_000);
        assert_eq!(frame_len(&deep), Ok(Some(deep.len())));
    }

    #[test]
    fn array_headers_are_found() {
        // Arrays, sets and pushes have parts and a header. Nothing else does.
        assert_eq!(array_header(b"*2\r\n:1\r\n"), Ok(Some((2, 4))));
        assert_eq!(array_header(b"~10\r\n"), Ok(Some((10, 5))));
        assert_eq!(array_header(b">0\r\n"), Ok(Some((0, 4))));
        for other in [&b"*-1\r\n"[..], b"*1\r", b"%1\r\n", b"$1\r\na\r\n", b""] {
            assert_eq!(array_header(other), Ok(None), "{}", other.escape_ascii());
        }
    }

    #[test]
    fn encoded_replies_parse_to_the_same_value() {
        // Random trees that the encoder writes are read back unchanged.
        let mut random = crate::test_random();
        for _ in 0..2000 {
            let value = random_value(&mut random, 4);
            let mut out = Vec::new();
            write(&value, &mut Reply::new(&mut out, Protocol::Resp3));
            assert_eq!(frame_len(&out), Ok(Some(out.len())));
            assert_eq!(RespValue::parse(&out), Ok(Some((value, out.len()))));
        }
    }

    fn random_value(random: &mut fastrand::Rng, depth: u32) -> RespValue {
        let mut text =
            |n| (0..random.usize(..n)).map(|_| random.u8(b' '..b'~')).collect::<Vec<u8>>();
        let text = text(30);
        let parts = if depth == 0 { 0 } else { random.usize(..4) };
        let part = |random: &mut fastrand::Rng| random_value(random, depth.saturating_sub(1));
        match random.u8(..13) {
            0 => RespValue::Simple(text),
            1 => RespValue::Error(text),
            2 => RespValue::Integer(random.i64(..) >> random.u32(..64)),
            3 => RespValue::Bulk(text),
            4 => RespValue::Null,
            5 => RespValue::Array((0..parts).map(|_| part(random)).collect()),
            6 => RespValue::Map((0..parts).map(|_| (part(random), part(random))).collect()),
            7 => RespValue::Set((0..parts).map(|_| part(random)).collect()),
            8 => RespValue::Push((0..parts).map(|_| part(random)).collect()),
            9 => RespValue::Double(random.f64() * 1e6),
            10 => RespValue::Boolean(random.bool()),
            11 => RespValue::BigNumber(random.u64(..).to_string().into_bytes()),
            _ => RespValue::Verbatim { format: *b"mkd", text },
        }
    }

    fn write(value: &RespValue, reply: &mut Reply<'_>) {
        let utf8 = |text: &[u8]| String::from_utf8(text.to_vec()).expect("ASCII");
        match value {
            RespValue::Simple(text) => reply.simple(&utf8(text)),
            RespValue::Error(text) => reply.error_bytes(text),
            RespValue::Integer(n) => reply.integer(*n),
            RespValue::Bulk(text) => reply.bulk(text),
            RespValue::Null => reply.null(),
            RespValue::Array(parts) => {
                reply.array(parts.len());
                parts.iter().for_each(|part| write(part, reply));
            }
            RespValue::Set(parts) => {
                reply.set(parts.len());
                parts.iter().for_each(|part| write(part, reply));
            }
            RespValue::Push(parts) => {
                reply.push(parts.len());
                parts.iter().for_each(|part| write(part, reply));
            }
            RespValue::Map(pairs) => {
                reply.map(pairs.len());
                for (key, value) in pairs {
                    write(key, reply);
                    write(value, reply);
                }
            }
            RespValue::Double(n) => reply.double(*n),
            RespValue::Boolean(yes) => reply.boolean(*yes),
            RespValue::BigNumber(digits) => reply.big_number(&utf8(digits)),
            RespValue::Verbatim { format, text } => reply.verbatim(&utf8(format), text),
            RespValue::Attribute(..) => unreachable!("not generated"),
        }
    }
}

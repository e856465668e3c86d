//! The reply encoder.
//!
//! [`Reply`] appends to the output buffer of a connection, in the protocol that the client chose
//! with `HELLO`. RESP2 lacks some types, and Redis replaces them: a map becomes a flat array, a set
//! and a push an array. A double, a big number and a verbatim text become a bulk, and a boolean 0
//! or 1.
//!
//! An encoder may have a size limit ([`Reply::with_limit`]). The first element that does not fit
//! *truncates* the reply: nothing more is appended, and the caller must not send it. Handlers that
//! visit many elements stop at [`Reply::break_if_truncated`].
//!
//! An encoder with [`ReplyReferences`] need not copy long strings ([`Reply::bulk_shared`]).
//!
//! Invariants:
//! - A reply of n elements is its header ([`Reply::array`] and the like) and exactly n replies
//!   after it, or 2n for a map. The encoder does not count them.
//! - A line (simple string, error) never contains a line end.
//!
//! The bytes follow the RESP3 specification, and match those that Redis 7.2 sends.

use std::{ops::ControlFlow, sync::Arc};

use crate::{
    number::{F64_TEXT_MAX, LongDouble, format_f64_bytes},
    pieces::{ReplyReferences, SharedBytes},
};

/// The protocol version of a client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Protocol {
    /// The protocol of every client until it sends `HELLO 3`.
    #[default]
    Resp2,
    /// With maps, sets, doubles, booleans and pushes.
    Resp3,
}

/// The shortest string that [`Reply::bulk_owned`] does not copy.
const MOVED_LEN_MIN: usize = 32 << 10;

/// Encodes replies into an output buffer.
#[derive(Debug)]
pub struct Reply<'a> {
    /// Where replies are appended.
    pub out: &'a mut Vec<u8>,
    /// The protocol of the client.
    pub protocol: Protocol,
    /// The length that `out` stays below; 0 once the reply is truncated.
    end: usize,
    /// What each element counts for when a header is checked against that limit, in bytes.
    element_bytes: u8,
    /// The shared bytes of this reply, which `out` lacks. `None` if all must be copied.
    pub references: Option<&'a mut ReplyReferences>,
}

/// The position of a header whose count is known only later; see [`Reply::defer_header`].
#[derive(Clone, Copy, Debug)]
#[must_use = "a deferred header must be written"]
pub struct DeferredHeader(usize);

/// The state of a reply before [`Reply::begin_attempt`].
#[derive(Clone, Copy, Debug)]
#[must_use = "an attempt must be ended"]
pub struct ReplyAttempt {
    len: usize,
    end: usize,
}

impl<'a> Reply<'a> {
    /// An encoder that appends to `out`.
    pub fn new(out: &'a mut Vec<u8>, protocol: Protocol) -> Self {
        Self { out, protocol, end: usize::MAX, element_bytes: REPLY_LEN_MIN, references: None }
    }

    /// An encoder that appends at most `capacity` bytes to `out`.
    pub fn with_limit(out: &'a mut Vec<u8>, protocol: Protocol, capacity: usize) -> Self {
        let end = out.len().saturating_add(capacity).saturating_add(1);
        Self { out, protocol, end, element_bytes: REPLY_LEN_MIN, references: None }
    }

    /// Whether the reply was truncated, and must not be sent.
    #[inline]
    pub fn is_truncated(&self) -> bool {
        self.end == 0
    }

    /// Marks the reply as truncated.
    pub fn set_truncated(&mut self) {
        self.end = 0;
    }

    /// The bytes that can still be added before the reply is truncated.
    pub fn remaining(&self) -> usize {
        self.end.saturating_sub(self.out.len() + 1)
    }

    /// Lowers the limit to `bytes` more. A header fails at once if its elements would exceed that
    /// with `element_bytes` each.
    #[inline]
    pub fn begin_attempt(&mut self, bytes: usize, element_bytes: u8) -> ReplyAttempt {
        let before = ReplyAttempt { len: self.out.len(), end: self.end };
        (self.end, self.element_bytes) = (self.end.min(before.len + bytes + 1), element_bytes);
        before
    }

    /// Restores the limit. Returns whether the attempt has fitted, and discards it otherwise.
    #[inline]
    pub fn end_attempt(&mut self, before: ReplyAttempt) -> bool {
        let has_fitted = !self.is_truncated();
        if !has_fitted {
            self.discard(before.len);
        }
        (self.end, self.element_bytes) = (before.end, REPLY_LEN_MIN);
        has_fitted
    }

    /// Removes the whole reply, which begins at `start`.
    #[cold]
    pub fn discard(&mut self, start: usize) {
        self.out.truncate(start);
        if let Some(references) = &mut self.references {
            **references = ReplyReferences::default();
        }
    }

    /// Whether to continue: breaks once the reply is truncated.
    #[inline]
    pub fn break_if_truncated(&self) -> ControlFlow<()> {
        if self.is_truncated() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }

    /// Whether this many bytes fit. If not, the reply is truncated.
    #[inline]
    fn fits(&mut self, len: usize) -> bool {
        let fits = self.out.len().saturating_add(len) < self.end;
        if !fits {
            self.end = 0;
        }
        fits
    }

    /// Appends encoded bytes.
    #[inline]
    fn put(&mut self, bytes: &[u8]) {
        if self.fits(bytes.len()) {
            self.out.extend_from_slice(bytes);
        }
    }

    /// A simple string, such as `+PONG`. Panics in debug builds if it contains a line end.
    pub fn simple(&mut self, text: &str) {
        debug_assert!(!text.contains(['\r', '\n']), "a simple string is one line");
        self.line(b'+', text.as_bytes());
    }

    /// `+OK`.
    #[inline]
    pub fn ok(&mut self) {
        self.put(b"+OK\r\n");
    }

    /// An integer.
    pub fn integer(&mut self, n: i64) {
        match n {
            0 => self.put(b":0\r\n"),
            1 => self.put(b":1\r\n"),
            _ => self.line(b':', itoa::Buffer::new().format(n).as_bytes()),
        }
    }

    /// A bulk string.
    #[inline]
    pub fn bulk(&mut self, bytes: &[u8]) {
        if bytes.len() <= SHORT_LEN_MAX && self.out.len() + bytes.len() < self.end {
            push_short_bulk(self.out, bytes);
        } else {
            self.long_bulk(bytes);
        }
    }

    #[inline(never)]
    fn long_bulk(&mut self, bytes: &[u8]) {
        self.bulk_with(bytes.len(), |out| out.extend_from_slice(bytes));
    }

    /// A bulk string of `len` bytes, which `write` appends if they fit. Panics if it appends
    /// another number of bytes.
    pub fn bulk_with(&mut self, len: usize, write: impl FnOnce(&mut Vec<u8>)) {
        if !self.fits(len) {
            return;
        }
        self.out.reserve(len + HEADER_LEN_MAX + 2);
        self.header(b'$', len);
        let start = self.out.len();
        write(self.out);
        assert_eq!(self.out.len() - start, len, "a bulk has the length that its header says");
        self.out.extend_from_slice(b"\r\n");
    }

    /// A bulk string of `len` bytes, given in `runs`. Those for which `share` returns a reference
    /// are not copied, but count towards the limit.
    pub fn bulk_shared<'r>(
        &mut self,
        len: usize,
        runs: impl IntoIterator<Item = &'r [u8]>,
        share: impl Fn(&[u8]) -> Option<Arc<dyn SharedBytes>>,
    ) {
        if !self.fits(len) {
            return;
        }
        self.header(b'$', len);
        let mut left = len;
        for run in runs {
            if let Some(references) = &mut self.references
                && let Some(shared) = share(run)
            {
                references.push(self.out.len(), shared);
                self.end -= run.len();
            } else {
                // If the first run cannot be shared, the others are likely to be copied too.
                self.out.reserve(if left == len { len + 2 } else { 0 });
                self.out.extend_from_slice(run);
            }
            left -= run.len();
        }
        assert_eq!(left, 0, "a bulk has the length that its header says");
        self.out.extend_from_slice(b"\r\n");
    }

    /// A bulk string. A long one becomes the output buffer if that is empty, to save memory.
    pub fn bulk_owned(&mut self, bytes: Vec<u8>) {
        let len = bytes.len();
        if len < MOVED_LEN_MIN || !self.out.is_empty() || len + HEADER_LEN_MAX >= self.remaining() {
            return self.bulk(&bytes);
        }
        *self.out = bytes;
        self.out.reserve_exact(HEADER_LEN_MAX + 2);
        self.insert_at(DeferredHeader(0), |reply| reply.header(b'$', len));
        self.out.extend_from_slice(b"\r\n");
    }

    /// A bulk string made of `parts`.
    pub fn bulk_parts(&mut self, parts: &[&[u8]]) {
        let len = parts.iter().map(|part| part.len()).sum();
        self.bulk_with(len, |out| {
            for part in parts {
                out.extend_from_slice(part);
            }
        });
    }

    /// An integer as a bulk string.
    pub fn bulk_integer(&mut self, n: i64) {
        self.bulk(itoa::Buffer::new().format(n).as_bytes());
    }

    /// A null reply.
    pub fn null(&mut self) {
        let null: &[u8] = match self.protocol {
            Protocol::Resp2 => b"$-1\r\n",
            Protocol::Resp3 => b"_\r\n",
        };
        self.put(null);
    }

    /// A null reply in place of an array.
    pub fn null_array(&mut self) {
        let null: &[u8] = match self.protocol {
            Protocol::Resp2 => b"*-1\r\n",
            Protocol::Resp3 => b"_\r\n",
        };
        self.put(null);
    }

    /// The header of an array of `n` replies.
    #[inline]
    pub fn array(&mut self, n: usize) {
        if self.fits(n.saturating_mul(self.element_bytes.into())) {
            self.header(b'*', n);
        }
    }

    /// The header of a map of `n` pairs: 2n replies, alternating keys and values.
    pub fn map(&mut self, n: usize) {
        if self.fits(n.saturating_mul(2 * usize::from(self.element_bytes))) {
            self.map_header(n);
        }
    }

    /// The header of a set of `n` replies.
    pub fn set(&mut self, n: usize) {
        if self.fits(n.saturating_mul(self.element_bytes.into())) {
            self.set_header(n);
        }
    }

    fn map_header(&mut self, n: usize) {
        match self.protocol {
            Protocol::Resp2 => self.header(b'*', 2 * n),
            Protocol::Resp3 => self.header(b'%', n),
        }
    }

    fn set_header(&mut self, n: usize) {
        match self.protocol {
            Protocol::Resp2 => self.header(b'*', n),
            Protocol::Resp3 => self.header(b'~', n),
        }
    }

    /// The header of a push message of `n` replies.
    pub fn push(&mut self, n: usize) {
        match self.protocol {
            Protocol::Resp2 => self.header(b'*', n),
            Protocol::Resp3 => self.header(b'>', n),
        }
    }

    /// The header of `n` attribute pairs for the next reply. Panics in RESP2, which has no
    /// attributes.
    pub fn attribute(&mut self, n: usize) {
        assert_eq!(self.protocol, Protocol::Resp3, "RESP2 has no attributes");
        self.header(b'|', n);
    }

    /// Marks the current position for a header whose count is known only after its elements are
    /// written.
    pub fn defer_header(&mut self) -> DeferredHeader {
        DeferredHeader(self.out.len())
    }

    /// Writes the header of an array of `n` at `position`, and moves what was written since.
    pub fn set_deferred_array(&mut self, position: DeferredHeader, n: usize) {
        self.insert_at(position, |reply| reply.header(b'*', n));
    }

    /// Writes the header of a map of `n` pairs at `position`, and moves what was written since.
    pub fn set_deferred_map(&mut self, position: DeferredHeader, n: usize) {
        self.insert_at(position, |reply| reply.map_header(n));
    }

    /// Writes the header of a set of `n` at `position`, and moves what was written since.
    pub fn set_deferred_set(&mut self, position: DeferredHeader, n: usize) {
        self.insert_at(position, |reply| reply.set_header(n));
    }

    /// A floating point number, in the digits of [`crate::number::format_f64`].
    pub fn double(&mut self, n: f64) {
        let mut text = [0; F64_TEXT_MAX];
        self.double_text(format_f64_bytes(n, &mut text));
    }

    /// A floating point number that is already formatted.
    pub fn double_text(&mut self, text: &[u8]) {
        match self.protocol {
            Protocol::Resp2 => self.bulk(text),
            Protocol::Resp3 => self.line(b',', text),
        }
    }

    /// A floating point number with up to 17 decimals, as Redis writes degrees.
    pub fn decimal(&mut self, n: f64) {
        let mut text = Vec::with_capacity(F64_TEXT_MAX);
        LongDouble::from_f64(n).write(&mut text);
        self.double_text(&text);
    }

    /// True or false.
    pub fn boolean(&mut self, yes: bool) {
        let text: &[u8] = match (self.protocol, yes) {
            (Protocol::Resp2, true) => b":1\r\n",
            (Protocol::Resp2, false) => b":0\r\n",
            (Protocol::Resp3, true) => b"#t\r\n",
            (Protocol::Resp3, false) => b"#f\r\n",
        };
        self.out.extend_from_slice(text);
    }

    /// An integer of any size, given as its decimal digits.
    pub fn big_number(&mut self, digits: &str) {
        match self.protocol {
            Protocol::Resp2 => self.bulk(digits.as_bytes()),
            Protocol::Resp3 => self.line(b'(', digits.as_bytes()),
        }
    }

    /// A verbatim string. `format` has three letters: `txt` or `mkd`.
    pub fn verbatim(&mut self, format: &str, text: &[u8]) {
        match self.protocol {
            Protocol::Resp2 => self.bulk(text),
            Protocol::Resp3 => {
                assert_eq!(format.len(), 3, "the kind of a verbatim text has three letters");
                if !self.fits(text.len()) {
                    return;
                }
                self.header(b'=', text.len() + 4);
                self.out.extend_from_slice(format.as_bytes());
                self.out.push(b':');
                self.out.extend_from_slice(text);
                self.out.extend_from_slice(b"\r\n");
            }
        }
    }

    /// An error: its code and message, without the `-`.
    pub fn error_line(&mut self, line: &str) {
        self.error_bytes(line.as_bytes());
    }

    /// An error that may quote the client's bytes. As in Redis, trailing line endings are dropped,
    /// and others become spaces.
    pub fn error_bytes(&mut self, line: &[u8]) {
        let is_line_end = |byte: &u8| matches!(byte, b'\r' | b'\n');
        let len = line.iter().rposition(|byte| !is_line_end(byte)).map_or(0, |last| last + 1);
        if !self.fits(len) {
            return;
        }
        self.out.push(b'-');
        self.out
            .extend(line[..len].iter().map(|byte| if is_line_end(byte) { b' ' } else { *byte }));
        self.out.extend_from_slice(b"\r\n");
    }

    fn line(&mut self, kind: u8, text: &[u8]) {
        if !self.fits(text.len()) {
            return;
        }
        if text.len() <= SHORT_LEN_MAX {
            return push_short_line(self.out, [kind], text);
        }
        self.out.reserve(text.len() + 3);
        self.out.push(kind);
        self.out.extend_from_slice(text);
        self.out.extend_from_slice(b"\r\n");
    }

    fn header(&mut self, kind: u8, n: usize) {
        if n < 10 {
            self.out.extend_from_slice(&[kind, b'0' + n as u8, b'\r', b'\n']);
        } else if n < 100 {
            self.out.extend_from_slice(&[
                kind,
                b'0' + (n / 10) as u8,
                b'0' + (n % 10) as u8,
                b'\r',
                b'\n',
            ]);
        } else if n < 1000 {
            let [a, b, c] = [n / 100, n / 10 % 10, n % 10].map(|digit| b'0' + digit as u8);
            self.out.extend_from_slice(&[kind, a, b, c, b'\r', b'\n']);
        } else {
            self.line(kind, itoa::Buffer::new().format(n).as_bytes());
        }
    }

    /// Writes at `position`, and moves what was written since.
    pub fn insert_at(&mut self, position: DeferredHeader, write: impl FnOnce(&mut Self)) {
        debug_assert!(self.references.as_ref().is_none_or(|it| it.is_empty()), "they do not move");
        let end = self.out.len();
        write(self);
        let len = self.out.len() - end;
        self.out[position.0..].rotate_right(len);
    }
}

/// The type byte, 20 digits and the line ending.
const HEADER_LEN_MAX: usize = 23;
/// The shortest reply, `_\r\n`.
const REPLY_LEN_MIN: u8 = 3;
/// The longest text that is copied without `memcpy`.
const SHORT_LEN_MAX: usize = 32;
/// Enough for such a text with its header and line ending.
const SHORT_LINE_BYTES: usize = SHORT_LEN_MAX + 8;

/// Appends a bulk string of up to [`SHORT_LEN_MAX`] bytes.
///
/// As a parameter, `out` is known not to alias its contents, so its fields are loaded only once.
#[inline(never)]
fn push_short_bulk(out: &mut Vec<u8>, text: &[u8]) {
    if out.capacity() - out.len() < SHORT_LINE_BYTES {
        return grow_and_push_short_bulk(out, text);
    }
    let n = text.len() as u8;
    match text.len() {
        ..10 => push_short_line(out, [b'$', b'0' + n, b'\r', b'\n'], text),
        10..16 => push_short_line(out, [b'$', b'1', b'0' + n - 10, b'\r', b'\n'], text),
        _ => push_short_line(out, [b'$', b'0' + n / 10, b'0' + n % 10, b'\r', b'\n'], text),
    }
}

/// Called last, so that its caller saves no registers.
#[cold]
#[inline(never)]
fn grow_and_push_short_bulk(out: &mut Vec<u8>, text: &[u8]) {
    out.reserve(SHORT_LINE_BYTES);
    push_short_bulk(out, text);
}

/// Appends a prefix, a short text and a line ending, with one check of the capacity and no call of
/// `memcpy`. These would take longer than the copy.
#[inline(always)]
fn push_short_line<const P: usize>(out: &mut Vec<u8>, prefix: [u8; P], text: &[u8]) {
    match text.len() {
        16.. => push_ends::<P, 16>(out, prefix, text),
        8..16 => push_ends::<P, 8>(out, prefix, text),
        4..8 => push_ends::<P, 4>(out, prefix, text),
        2..4 => push_ends::<P, 2>(out, prefix, text),
        1 => push_ends::<P, 1>(out, prefix, text),
        0 => push_ends::<P, 0>(out, prefix, text),
    }
}

/// Appends a line whose text of `N` to 2 `N` bytes is copied as its first and its last `N`.
#[inline(always)]
fn push_ends<const P: usize, const N: usize>(out: &mut Vec<u8>, prefix: [u8; P], text: &[u8]) {
    let (Some(&first), Some(&last)) = (text.first_chunk::<N>(), text.last_chunk::<N>()) else {
        unreachable!("the text has at least N bytes")
    };
    let (start, end) = (out.len(), P + text.len().min(2 * N));
    out.extend_from_slice(&[0; SHORT_LINE_BYTES][..2 * N + 8]);
    let line = &mut out[start..];
    line[..P].copy_from_slice(&prefix);
    line[P..P + N].copy_from_slice(&first);
    line[end - N..end].copy_from_slice(&last);
    line[end..end + 2].copy_from_slice(b"\r\n");
    out.truncate(start + end + 2);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The output of `encode` in each protocol, with `|` for line endings.
    fn encode_both(encode: impl Fn(&mut Reply<'_>)) -> [String; 2] {
        [Protocol::Resp2, Protocol::Resp3].map(|protocol| {
            let mut out = b"before".to_vec();
            encode(&mut Reply::new(&mut out, protocol));
            let text = String::from_utf8(out.split_off(6)).expect("ASCII");
            assert_eq!(out, b"before");
            text.replace("\r\n", "|")
        })
    }

    /// A reply, and its text in each protocol.
    type ReplyCase = (fn(&mut Reply<'_>), [&'static str; 2]);

    #[test]
    fn replies_are_those_of_redis() {
        // Each kind of reply in RESP2 and RESP3.
        let rows: &[ReplyCase] = &[
            (|r| r.ok(), ["+OK|"; 2]),
            (|r| r.simple("PONG"), ["+PONG|"; 2]),
            (|r| r.integer(0), [":0|"; 2]),
            (|r| r.integer(1), [":1|"; 2]),
            (|r| r.integer(-1), [":-1|"; 2]),
            (|r| r.integer(i64::MIN), [":-9223372036854775808|"; 2]),
            (|r| r.bulk(b""), ["$0||"; 2]),
            (|r| r.bulk(b"a|b"), ["$3|a|b|"; 2]),
            (|r| r.bulk(&[b'x'; 10]), ["$10|xxxxxxxxxx|"; 2]),
            (|r| r.bulk_parts(&[b"ab", b"", b"cd"]), ["$4|abcd|"; 2]),
            (|r| r.bulk_with(2, |out| out.extend_from_slice(b"ab")), ["$2|ab|"; 2]),
            (|r| r.bulk_integer(-12), ["$3|-12|"; 2]),
            (|r| r.null(), ["$-1|", "_|"]),
            (|r| r.null_array(), ["*-1|", "_|"]),
            (|r| r.array(0), ["*0|"; 2]),
            (|r| r.array(1_048_576), ["*1048576|"; 2]),
            (|r| r.map(2), ["*4|", "%2|"]),
            (|r| r.set(99), ["*99|", "~99|"]),
            (|r| r.push(3), ["*3|", ">3|"]),
            (|r| r.double(0.1), ["$3|0.1|", ",0.1|"]),
            (|r| r.double(1e30), ["$5|1e+30|", ",1e+30|"]),
            (|r| r.double(f64::NEG_INFINITY), ["$4|-inf|", ",-inf|"]),
            (|r| r.double(f64::NAN), ["$3|nan|", ",nan|"]),
            (|r| r.boolean(true), [":1|", "#t|"]),
            (|r| r.boolean(false), [":0|", "#f|"]),
            (|r| r.big_number("-123"), ["$4|-123|", "(-123|"]),
            (|r| r.verbatim("txt", b"hi"), ["$2|hi|", "=6|txt:hi|"]),
            (|r| r.error_line("ERR no"), ["-ERR no|"; 2]),
            (|r| r.error_line("ERR a\r\nb\nc\r\n\n"), ["-ERR a  b c|"; 2]),
            (|r| r.error_line("\n"), ["-|"; 2]),
        ];
        for (encode, expected) in rows {
            assert_eq!(encode_both(encode), *expected);
        }
        let mut out = Vec::new();
        Reply::new(&mut out, Protocol::Resp3).attribute(1);
        assert_eq!(out, b"|1\r\n");
    }

    #[test]
    fn a_header_may_come_last() {
        // A deferred header is inserted at its position, before everything written since. Deferred
        // headers nest.
        let encoded = encode_both(|reply| {
            let outer = reply.defer_header();
            reply.integer(7);
            let inner = reply.defer_header();
            (0..12).for_each(|n| reply.integer(n % 2));
            reply.set_deferred_map(inner, 6);
            let none = reply.defer_header();
            reply.set_deferred_set(none, 0);
            reply.set_deferred_array(outer, 3);
        });
        let pairs = ":0|:1|".repeat(6);
        assert_eq!(encoded, [format!("*3|:7|*12|{pairs}*0|"), format!("*3|:7|%6|{pairs}~0|")]);
    }

    #[test]
    fn lengths_of_every_size_are_right() {
        // A bulk of any length up to 2000 bytes is read back whole.
        let bytes = vec![b'x'; 2000];
        for len in 0..=bytes.len() {
            let mut out = Vec::new();
            Reply::new(&mut out, Protocol::Resp2).bulk(&bytes[..len]);
            assert_eq!(out, [format!("${len}\r\n").as_bytes(), &bytes[..len], b"\r\n"].concat());
        }
    }

    #[test]
    fn a_reply_ends_where_it_does_not_fit() {
        // Elements are appended up to the first that does not fit. A header whose elements cannot
        // fit truncates the reply at once.
        let encode_limited = |capacity: usize, encode: &dyn Fn(&mut Reply<'_>)| {
            let mut out = b"before".to_vec();
            let mut reply = Reply::with_limit(&mut out, Protocol::Resp2, capacity);
            encode(&mut reply);
            let (is_truncated, break_if_truncated) =
                (reply.is_truncated(), reply.break_if_truncated());
            assert_eq!(is_truncated, break_if_truncated.is_break());
            (is_truncated, out.len() - "before".len())
        };
        let elements = |reply: &mut Reply<'_>| {
            reply.array(1000);
            (0..1000).for_each(|_| reply.bulk(b"element"));
            reply.ok();
        };
        assert_eq!(
            encode_limited(1 << 20, &elements),
            (false, "*1000\r\n".len() + 1000 * "$7\r\nelement\r\n".len() + 5)
        );
        let (is_truncated, len) = encode_limited(5000, &elements);
        assert!(is_truncated && (4980..5020).contains(&len), "{len}");
        assert_eq!(encode_limited(2000, &elements), (true, 0));
        assert_eq!(encode_limited(1 << 40, &|reply| reply.array(i64::MAX as usize)), (true, 0));
        assert_eq!(
            encode_limited(100, &|reply| reply
                .bulk_with(1000, |_| unreachable!("it does not fit"))),
            (true, 0)
        );
        // A deferred header counts only its own length, not that of its parts.
        let defer_header = |reply: &mut Reply<'_>| {
            let position = reply.defer_header();
            (0..100).for_each(|_| reply.null());
            reply.set_deferred_array(position, 100);
        };
        assert_eq!(encode_limited(520, &defer_header), (false, 506));
    }

    #[test]
    #[should_panic(expected = "a bulk has the length that its header says")]
    fn a_bulk_with_a_wrong_length_panics() {
        // Writing a different number of bytes than declared panics, because the client could not
        // parse what follows.
        encode_both(|reply| reply.bulk_with(3, |out| out.push(b'x')));
    }

    impl SharedBytes for Vec<u8> {
        fn bytes(&self) -> &[u8] {
            self
        }
    }

    #[test]
    fn shared_runs_are_not_copied_but_count_towards_the_limit() {
        // Only the runs of three bytes are shared.
        let share = |run: &[u8]| (run.len() == 3).then(|| Arc::new(run.to_vec()) as _);
        let (mut out, mut references) = (b"before".to_vec(), ReplyReferences::default());
        let mut reply = Reply::with_limit(&mut out, Protocol::Resp2, 20);
        reply.references = Some(&mut references);
        reply.bulk_shared(8, b"abcdefgh".chunks(3), share);
        assert_eq!(reply.remaining(), 6);
        reply.bulk_shared(8, b"abcdefgh".chunks(3), share);
        assert!(reply.is_truncated());
        assert_eq!(out, b"before$8\r\ngh\r\n");
        assert_eq!(crate::pieces::concat(references.into_pieces(&out, 6)), b"$8\r\nabcdefgh\r\n");
    }

    #[test]
    fn texts_of_every_short_length_are_copied_whole() {
        // Each range of lengths has its own copy.
        for len in 0..SHORT_LEN_MAX + 3 {
            let (text, mut out): (String, _) = (('A'..).take(len).collect(), Vec::new());
            let mut reply = Reply::new(&mut out, Protocol::Resp2);
            reply.bulk(text.as_bytes());
            reply.simple(&text);
            assert_eq!(out, format!("${len}\r\n{text}\r\n+{text}\r\n").as_bytes());
        }
    }
}

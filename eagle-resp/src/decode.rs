//! The request decoder: turns received bytes, which may end anywhere, into requests.
//!
//! A request is multibulk (`*2\r\n$3\r\nGET\r\n$1\r\nk\r\n`) or inline (`GET k\r\n`). Nearly every
//! request is complete in the buffer. The fast path then reads it in one pass, straight into the
//! batch (`ArgsBatch`), which holds each request as the byte ranges of its arguments.
//!
//! If bytes are missing or invalid, a second decoder takes over, which is resumable and reports the
//! errors. Its state is the connection's [`Decoder`]: the ranges found so far, and how far it has
//! searched the current line. All positions are relative to the start of the request, so the caller
//! may move an unfinished request, and no byte is read twice.
//!
//! Invariants:
//! - the same bytes give the same requests and the same error, however they were split;
//! - memory grows with the bytes received, not with the numbers that a header claims;
//! - as in Redis, the two bytes after an argument, and the one after the `\r` of a header, are
//!   skipped without a check.
//!
//! Differences from Redis: a zero byte in a header or an inline line is an ordinary byte, whereas
//! Redis' `strchr` stops there and waits. Limits are exact, whereas Redis checks them only when a
//! read ends beyond them.
//!
//! Otherwise, the accepted requests and the errors match those of Redis 7.2.

mod fast_path;

use memchr::{memchr, memchr2};

use crate::{
    error::ProtocolError,
    number::parse_i64,
    request::{ArgRange, ArgsBatch},
    words,
};

/// The maximum number of arguments before the client has authenticated.
const UNAUTHENTICATED_ARGS_MAX: u32 = 10;
/// The maximum argument length before the client has authenticated.
const UNAUTHENTICATED_BULK_LEN_MAX: usize = 16 * 1024;
/// The number of ranges for which an idle decoder retains memory: 128 bytes.
const RANGES_RETAINED: usize = 16;

/// Size limits for a client's requests.
#[derive(Clone, Copy, Debug)]
pub struct DecodeLimits {
    /// The maximum length of one argument (`proto-max-bulk-len`). A whole request stays below 4 GiB
    /// in any case.
    pub bulk_len_max: usize,
    /// The maximum number of arguments of a request.
    pub args_max: usize,
    /// The maximum length of an inline request or a header line, without the line ending.
    pub inline_len_max: usize,
    /// Whether the client has authenticated, or need not. Until then, decode one request at a time:
    /// the next may be `AUTH`, and the requests after it have the usual limits.
    pub authenticated: bool,
}

impl Default for DecodeLimits {
    /// 512 MiB per argument, 1 Mi arguments, 64 KiB per line, authenticated.
    fn default() -> Self {
        Self {
            bulk_len_max: 512 * 1024 * 1024,
            args_max: 1024 * 1024,
            inline_len_max: 64 * 1024,
            authenticated: true,
        }
    }
}

/// The result of one call of [`Decoder::decode`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DecodeResult {
    /// The bytes of complete requests and empty lines, counted from where decoding started. The
    /// bytes after them are an incomplete or invalid request, or exceed the requested number of
    /// requests.
    pub consumed: usize,
    /// Bytes missing from the current argument, including its line end. 0 if there is no current
    /// argument.
    pub bytes_needed: usize,
    /// Why the bytes after the consumed ones are not a request. The requests before them are valid.
    pub error: Option<ProtocolError>,
}

/// The state of a partly received request.
#[derive(Debug, Default)]
pub struct Decoder {
    /// Arguments whose header was read. The last one may end beyond the received bytes.
    ranges: Vec<ArgRange>,
    /// The position at which to resume the search for the end of the current line.
    search_from: u32,
    /// The number of arguments whose header was not read yet. Also 0 if the count is not known yet.
    args_left: u32,
}

const _: () = assert!(size_of::<Decoder>() == 32);

/// One step of the resumable decoder.
enum DecodeStep {
    /// More bytes are needed: at least this many, unless it is 0.
    NeedMore(usize),
    /// A request of this length. Its ranges are in the decoder.
    Request(usize),
    /// This many bytes without a request: an empty line, or a multibulk without arguments.
    Empty(usize),
}

impl Decoder {
    /// A decoder for a new connection. It allocates nothing until a request arrives in parts.
    pub fn new() -> Self {
        Self::default()
    }

    /// Appends up to `max` complete requests of `bytes[from..]` to `out`. Their ranges count from
    /// the start of `bytes`.
    ///
    /// `bytes[from..]` must begin where the last call stopped consuming. Inline requests are
    /// unescaped in place, which changes the consumed bytes. To decode them again, call
    /// [`ArgsBatch::restore_inline_bytes`] first. After an error, close the connection.
    ///
    /// Panics if `bytes` has 4 GiB or more.
    pub fn decode(
        &mut self,
        bytes: &mut [u8],
        from: usize,
        limits: &DecodeLimits,
        max: usize,
        out: &mut ArgsBatch,
    ) -> DecodeResult {
        assert!(u32::try_from(bytes.len()).is_ok(), "a buffer stays below 4 GiB");
        let mut start = from;
        let mut count = 0;
        let mut bytes_needed = 0;
        let mut error = None;
        while count < max && start < bytes.len() {
            if self.is_idle()
                && limits.authenticated
                && let Some(end) = fast_path::multibulk(bytes, start, limits, out)
            {
                start = end;
                count += 1;
                continue;
            }
            match self.step(bytes, start, limits, out) {
                Ok(DecodeStep::Request(len)) => {
                    self.emit_request(start, start + len, out);
                    start += len;
                    count += 1;
                }
                Ok(DecodeStep::Empty(len)) => {
                    self.reset();
                    start += len;
                }
                Ok(DecodeStep::NeedMore(missing)) => {
                    bytes_needed = missing;
                    break;
                }
                Err(failure) => {
                    self.reset();
                    error = Some(failure);
                    break;
                }
            }
        }
        DecodeResult { consumed: start - from, bytes_needed, error }
    }

    /// Whether no request is partly received.
    pub fn is_idle(&self) -> bool {
        self.search_from == 0
    }

    /// The arguments of the partly received request whose headers have arrived. Positions are
    /// relative to its start. The last one may end beyond the received bytes.
    pub fn partial_ranges(&self) -> &[ArgRange] {
        &self.ranges
    }

    /// Heap bytes held.
    pub fn memory_bytes(&self) -> usize {
        self.ranges.capacity() * size_of::<ArgRange>()
    }

    /// Continues the request that starts at `start`. Positions are relative to that.
    fn step(
        &mut self,
        bytes: &mut [u8],
        start: usize,
        limits: &DecodeLimits,
        out: &mut ArgsBatch,
    ) -> Result<DecodeStep, ProtocolError> {
        let rest = &mut bytes[start..];
        if rest[0] == b'*' {
            self.multibulk(rest, limits)
        } else {
            self.inline(rest, start, limits, out)
        }
    }

    fn inline(
        &mut self,
        bytes: &mut [u8],
        start: usize,
        limits: &DecodeLimits,
        out: &mut ArgsBatch,
    ) -> Result<DecodeStep, ProtocolError> {
        let newline = match self.find_line_end(b'\n', bytes, 0, limits) {
            LineEnd::At(newline) => newline,
            LineEnd::NotYet => return Ok(DecodeStep::NeedMore(0)),
            LineEnd::TooLong => return Err(ProtocolError::InlineTooBig),
        };
        let line = &mut bytes[..newline];
        let line = match line {
            [line @ .., b'\r'] => line,
            line => line,
        };
        let original = memchr2(b'"', b'\'', line).map(|_| line.to_vec());
        let split_result = words::split_in_place(line, &mut self.ranges);
        if let Some(original) = original {
            if split_result.is_err() {
                line.copy_from_slice(&original);
            } else {
                out.keep_original(start, original);
            }
        }
        split_result.map_err(|words::UnbalancedQuote| ProtocolError::UnbalancedQuotes)?;
        let len = newline + 1;
        Ok(if self.ranges.is_empty() { DecodeStep::Empty(len) } else { DecodeStep::Request(len) })
    }

    fn multibulk(
        &mut self,
        bytes: &[u8],
        limits: &DecodeLimits,
    ) -> Result<DecodeStep, ProtocolError> {
        let mut header = match self.ranges.last() {
            Some(last) => last.end as usize + 2,
            None if self.args_left > 0 => memchr(b'\r', bytes).expect("the count was read") + 2,
            None => {
                let Some((count, next)) = self.count(bytes, limits)? else {
                    return Ok(DecodeStep::NeedMore(0));
                };
                if count == 0 {
                    return Ok(DecodeStep::Empty(next));
                }
                self.args_left = count;
                self.search_from = next as u32;
                next
            }
        };
        while self.args_left > 0 && header < bytes.len() {
            let Some(range) = self.bulk(bytes, header, limits)? else {
                return Ok(DecodeStep::NeedMore(0));
            };
            self.ranges.push(range);
            self.args_left -= 1;
            header = range.end as usize + 2;
            self.search_from = range.end + 2;
        }
        if self.args_left == 0 && header <= bytes.len() {
            return Ok(DecodeStep::Request(header));
        }
        Ok(DecodeStep::NeedMore(header.saturating_sub(bytes.len())))
    }

    /// The number of arguments, and the position of the first argument's header. A negative number
    /// counts as 0.
    fn count(
        &mut self,
        bytes: &[u8],
        limits: &DecodeLimits,
    ) -> Result<Option<(u32, usize)>, ProtocolError> {
        let end = match self.find_line_end(b'\r', bytes, 0, limits) {
            LineEnd::At(end) => end,
            LineEnd::NotYet => return Ok(None),
            LineEnd::TooLong => return Err(ProtocolError::MultibulkCountTooBig),
        };
        let count = parse_i64(&bytes[1..end])
            .and_then(|count| u32::try_from(count.max(0)).ok())
            .filter(|&count| count as usize <= limits.args_max)
            .ok_or(ProtocolError::MultibulkLength)?;
        if !limits.authenticated && count > UNAUTHENTICATED_ARGS_MAX {
            return Err(ProtocolError::UnauthenticatedMultibulkLength);
        }
        Ok(Some((count, end + 2)))
    }

    /// The range of the argument whose header is at `header`.
    fn bulk(
        &mut self,
        bytes: &[u8],
        header: usize,
        limits: &DecodeLimits,
    ) -> Result<Option<ArgRange>, ProtocolError> {
        let end = match self.find_line_end(b'\r', bytes, header, limits) {
            LineEnd::At(end) => end,
            LineEnd::NotYet => return Ok(None),
            LineEnd::TooLong => return Err(ProtocolError::BulkCountTooBig),
        };
        if bytes[header] != b'$' {
            return Err(ProtocolError::ExpectedBulk(bytes[header]));
        }
        let len = parse_i64(&bytes[header + 1..end])
            .and_then(|len| usize::try_from(len).ok())
            .filter(|&len| len <= limits.bulk_len_max)
            .ok_or(ProtocolError::BulkLength)?;
        if !limits.authenticated && len > UNAUTHENTICATED_BULK_LEN_MAX {
            return Err(ProtocolError::UnauthenticatedBulkLength);
        }
        let start = end + 2;
        // A request that does not fit in a 4 GiB buffer is reported as an overlong argument.
        let after = u32::try_from(start.saturating_add(len).saturating_add(2))
            .map_err(|_| ProtocolError::BulkLength)?;
        Ok(Some(ArgRange { start: start as u32, end: after - 2 }))
    }

    /// Finds the end of the line that starts at `line`, resuming the previous search. The end
    /// counts as found once the byte after `\r` has arrived too.
    fn find_line_end(
        &mut self,
        end: u8,
        bytes: &[u8],
        line: usize,
        limits: &DecodeLimits,
    ) -> LineEnd {
        let from = self.search_from.max(line as u32) as usize;
        let limit = bytes.len().min(line + limits.inline_len_max + 1);
        match bytes.get(from..limit).and_then(|rest| memchr(end, rest)) {
            Some(i) if end == b'\r' && from + i + 1 >= bytes.len() => {
                self.search_from = (from + i) as u32;
                LineEnd::NotYet
            }
            Some(i) => LineEnd::At(from + i),
            None if bytes.len() - line > limits.inline_len_max => LineEnd::TooLong,
            None => {
                self.search_from = bytes.len() as u32;
                LineEnd::NotYet
            }
        }
    }

    /// Moves the complete request at `start..end` to `out`.
    fn emit_request(&mut self, start: usize, end: usize, out: &mut ArgsBatch) {
        let first = out.start_request();
        out.ranges_mut().extend(self.ranges.iter().map(|range| range.shifted(start as u32)));
        out.finish_request(first, end as u32);
        self.reset();
    }

    /// Prepares for the next request.
    fn reset(&mut self) {
        self.search_from = 0;
        self.args_left = 0;
        if self.ranges.capacity() > RANGES_RETAINED {
            self.ranges = Vec::new();
        }
        self.ranges.clear();
    }
}

/// The result of searching for the end of a line.
enum LineEnd {
    /// At this position.
    At(usize),
    /// Beyond the received bytes.
    NotYet,
    /// Beyond the limit.
    TooLong,
}

#[cfg(test)]
mod tests;

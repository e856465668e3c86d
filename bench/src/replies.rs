//! Cheap reply counting: a workload knows what its replies look like, so most are compared instead
//! of parsed.

use std::fmt;

use memchr::memchr;

/// The size from which an incomplete reply is skipped instead of buffered.
const LARGE_BYTES: usize = 4096;

/// What every reply to a list of requests looks like.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum ExpectedReply {
    /// Always the same length, beginning with `head` and ending with a line feed.
    Fixed {
        /// The bytes that each reply begins with.
        head: Vec<u8>,
        /// The bytes of a whole reply.
        length: usize,
    },
    /// An integer reply of whatever value.
    Integer,
}

/// An unexpected reply: its first line, or the part of it that has arrived.
#[derive(Debug, PartialEq)]
pub(crate) struct UnexpectedReply(String);

impl fmt::Display for UnexpectedReply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "unexpected reply: {}", self.0)
    }
}

impl std::error::Error for UnexpectedReply {}

/// The number and size of the complete replies in a buffer.
#[derive(Debug, PartialEq)]
pub(crate) struct ScannedReplies {
    /// Whole replies.
    pub(crate) replies: usize,
    /// Their total bytes. The rest is the start of the next reply.
    pub(crate) bytes: usize,
}

impl ExpectedReply {
    /// A simple reply, such as `+OK`.
    pub(crate) fn simple(line: &str) -> Self {
        let head = format!("+{line}\r\n").into_bytes();
        Self::Fixed { length: head.len(), head }
    }

    /// A bulk reply of this many bytes.
    pub(crate) fn bulk(length: usize) -> Self {
        let head = format!("${length}\r\n").into_bytes();
        Self::Fixed { length: head.len() + length + 2, head }
    }

    /// The remaining bytes of a large reply that starts with these bytes. 0 if they are too few to
    /// know, or if the reply is small.
    pub(crate) fn remaining_bytes(&self, bytes: &[u8]) -> usize {
        match self {
            ExpectedReply::Fixed { head, length }
                if *length >= LARGE_BYTES && bytes.starts_with(head) =>
            {
                length - bytes.len()
            }
            _ => 0,
        }
    }

    /// Counts the whole replies at the beginning of the bytes and checks each.
    pub(crate) fn scan(&self, bytes: &[u8]) -> Result<ScannedReplies, UnexpectedReply> {
        match self {
            ExpectedReply::Fixed { head, length } => scan_fixed(bytes, head, *length),
            ExpectedReply::Integer => scan_integers(bytes),
        }
    }
}

fn scan_fixed(bytes: &[u8], head: &[u8], length: usize) -> Result<ScannedReplies, UnexpectedReply> {
    let whole = bytes.chunks_exact(length);
    let rest = whole.remainder();
    let mut scanned = ScannedReplies { replies: 0, bytes: 0 };
    for reply in whole {
        if !reply.starts_with(head) || reply[length - 1] != b'\n' {
            let rest = &bytes[scanned.bytes..];
            return if is_unfinished_error(rest) {
                Ok(scanned)
            } else {
                Err(unexpected_reply(rest))
            };
        }
        scanned.replies += 1;
        scanned.bytes += length;
    }
    // An error may be shorter than the expected reply, so check the part that has arrived.
    let compared = rest.len().min(head.len());
    if rest[..compared] != head[..compared] && !is_unfinished_error(rest) {
        return Err(unexpected_reply(rest));
    }
    Ok(scanned)
}

fn scan_integers(bytes: &[u8]) -> Result<ScannedReplies, UnexpectedReply> {
    let mut scanned = ScannedReplies { replies: 0, bytes: 0 };
    while let Some(first) = bytes.get(scanned.bytes) {
        if *first != b':' {
            return Err(unexpected_reply(&bytes[scanned.bytes..]));
        }
        let Some(end) = memchr(b'\n', &bytes[scanned.bytes..]) else {
            break;
        };
        scanned.replies += 1;
        scanned.bytes += end + 1;
    }
    Ok(scanned)
}

/// Whether the bytes are the start of an error line that is still incomplete.
fn is_unfinished_error(bytes: &[u8]) -> bool {
    bytes.first() == Some(&b'-') && memchr(b'\r', bytes).is_none()
}

fn unexpected_reply(bytes: &[u8]) -> UnexpectedReply {
    let end = memchr(b'\r', bytes).unwrap_or(bytes.len()).min(200);
    UnexpectedReply(String::from_utf8_lossy(&bytes[..end]).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whole_replies_are_counted_and_the_rest_left() {
        // Replies of several kinds, of which the last is truncated.
        let expect = ExpectedReply::bulk(3);
        assert_eq!(
            expect.scan(b"$3\r\nabc\r\n$3\r\nxyz\r\n$3\r"),
            Ok(ScannedReplies { replies: 2, bytes: 18 })
        );
        assert_eq!(
            ExpectedReply::Integer.scan(b":1\r\n:22\r\n:3"),
            Ok(ScannedReplies { replies: 2, bytes: 9 })
        );
        assert_eq!(
            ExpectedReply::simple("OK").scan(b""),
            Ok(ScannedReplies { replies: 0, bytes: 0 })
        );
    }

    #[test]
    fn the_rest_of_a_large_reply_is_known_from_its_head() {
        let large = ExpectedReply::bulk(5000);
        assert_eq!(large.remaining_bytes(b"$5000\r\nabc"), 5000 + 2 - 3);
        assert_eq!(large.remaining_bytes(b"$500"), 0);
        assert_eq!(ExpectedReply::bulk(50).remaining_bytes(b"$50\r\nabc"), 0);
    }

    #[test]
    fn an_unexpected_reply_is_reported_with_its_line() {
        // An error in place of a reply ends the measurement with its text.
        let error_line = |expect: ExpectedReply, bytes: &[u8]| expect.scan(bytes).unwrap_err().0;
        assert_eq!(error_line(ExpectedReply::simple("OK"), b"+OK\r\n-OOM full\r\n"), "-OOM full");
        assert_eq!(error_line(ExpectedReply::bulk(64), b"$-1\r\n"), "$-1");
        assert_eq!(error_line(ExpectedReply::Integer, b":1\r\n+OK\r\n"), "+OK");
        assert_eq!(error_line(ExpectedReply::bulk(3), b"$3\r\nabcd\r\n"), "$3");
    }
}

//! An incremental parser for the commands in another server's AOF or replication stream.

/// Precedes the commands of a transaction that a primary has split up because some replicas may not
/// know all of them. To Redis and Valkey it is just a `PING`.
pub(crate) const SPLIT_MULTI_BEGIN: &[u8] = b"*2\r\n$4\r\nPING\r\n$11\r\neagle-multi\r\n";
/// Ends a split transaction. Any `PING` will do, so that a new primary ends what the old one
/// started.
pub(crate) const SPLIT_MULTI_END: &[u8] = b"*1\r\n$4\r\nPING\r\n";

/// The bytes are not a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("what is there is no command")]
pub(crate) struct InvalidRequest;

/// A buffer of received bytes, and the parse position in it.
#[derive(Debug, Default)]
pub(crate) struct RequestParser {
    bytes: Vec<u8>,
    consumed: usize,
}

impl RequestParser {
    /// Appends received bytes.
    pub(crate) fn extend(&mut self, bytes: &[u8]) {
        self.bytes.drain(..self.consumed);
        self.consumed = 0;
        self.bytes.extend_from_slice(bytes);
    }

    /// The number of bytes that do not form a complete request yet.
    pub(crate) fn pending_bytes(&self) -> usize {
        self.bytes.len() - self.consumed
    }

    /// The next request, if it is complete.
    pub(crate) fn next(&mut self) -> Result<Option<&[u8]>, InvalidRequest> {
        let rest = &self.bytes[self.consumed..];
        let len = match rest.first() {
            None => return Ok(None),
            Some(b'*') => request_len(rest)?,
            // An AOF comment, or a keepalive newline.
            Some(b'#' | b'\n' | b'\r') => {
                rest.iter().position(|byte| *byte == b'\n').map(|at| at + 1)
            }
            Some(_) => return Err(InvalidRequest),
        };
        let Some(len) = len else { return Ok(None) };
        self.consumed += len;
        Ok(Some(&self.bytes[self.consumed - len..self.consumed]))
    }
}

/// The arguments of a request. Empty for a comment.
pub(crate) fn split_args(request: &[u8]) -> Vec<&[u8]> {
    iter_args(request).collect()
}

/// The same, parsed on demand.
#[inline]
pub(crate) fn iter_args(request: &[u8]) -> impl Iterator<Item = &[u8]> {
    let (count, mut at) = read_header(request, 0, b'*').ok().flatten().unwrap_or_default();
    (0..count).map_while(move |_| {
        let (len, start) = read_header(request, at, b'$').ok()??;
        at = start + len + 2;
        request.get(start..start + len)
    })
}

/// The length of the request at the start of `bytes`, if it is complete.
fn request_len(bytes: &[u8]) -> Result<Option<usize>, InvalidRequest> {
    let Some((count, mut at)) = read_header(bytes, 0, b'*')? else { return Ok(None) };
    for _ in 0..count {
        let Some((len, start)) = read_header(bytes, at, b'$')? else { return Ok(None) };
        at = start + len + 2;
        match bytes.get(at - 2..at) {
            None => return Ok(None),
            Some(b"\r\n") => {}
            Some(_) => return Err(InvalidRequest),
        }
    }
    Ok(Some(at))
}

/// The number in a line such as `$12` that starts at `at`, and the position after that line. `None`
/// if it is incomplete.
#[inline]
fn read_header(
    bytes: &[u8],
    at: usize,
    kind: u8,
) -> Result<Option<(usize, usize)>, InvalidRequest> {
    const DIGITS_MAX: usize = 10;
    let Some((first, rest)) = bytes.get(at..).and_then(<[u8]>::split_first) else {
        return Ok(None);
    };
    let (mut number, mut digits) = (0, 0);
    while let Some(digit @ b'0'..=b'9') = rest.get(digits).filter(|_| digits < DIGITS_MAX) {
        (number, digits) = (10 * number + usize::from(digit - b'0'), digits + 1);
    }
    match rest[digits..] {
        _ if *first != kind => Err(InvalidRequest),
        [b'\r', b'\n', ..] if digits > 0 => Ok(Some((number, at + digits + 3))),
        [] | [b'\r'] => Ok(None),
        _ => Err(InvalidRequest),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_parsed_as_bytes_arrive() {
        // Byte by byte, with a comment before and a partial request after.
        let mut requests = RequestParser::default();
        let mut found = Vec::new();
        for byte in b"#TS:1\r\n*2\r\n$3\r\nGET\r\n$1\r\na\r\n*1\r\n$4\r\nPI" {
            requests.extend(&[*byte]);
            found.extend(requests.next().expect("requests").map(<[u8]>::to_vec));
        }
        assert_eq!(
            found.iter().map(|request| split_args(request)).collect::<Vec<_>>(),
            [vec![], vec![&b"GET"[..], b"a"]]
        );
        assert_eq!(requests.pending_bytes(), 10);
        requests.extend(b"x");
        assert_eq!(requests.next(), Ok(None));
        assert!(RequestParser { bytes: b"hello".to_vec(), consumed: 0 }.next().is_err());
    }
}

//! Reads and merges the replies of shards.

use eagle_resp::{
    Protocol, Reply, ReplyPiece,
    pieces::append_bytes,
    value::{array_header, frame_len},
};
use eagle_shard::spec::ReplyMerge;

/// Merges the replies of several shards. The first error wins.
pub(crate) fn merge_parts(
    merge: ReplyMerge,
    key_parts: &[u16],
    parts: &[Vec<u8>],
    protocol: Protocol,
    out: &mut Vec<u8>,
) {
    if let Some(error) = parts.iter().find(|part| part.first() == Some(&b'-')) {
        out.extend_from_slice(error);
        return;
    }
    out.reserve(parts.iter().map(Vec::len).sum());
    let mut reply = Reply::new(out, protocol);
    match merge {
        ReplyMerge::Ok => reply.ok(),
        ReplyMerge::Sum => reply.integer(parts.iter().map(|part| reply_integer(part)).sum()),
        ReplyMerge::PerKey => {
            let header = |part: &[u8]| part.iter().take_while(|byte| **byte != b'\n').count() + 1;
            let mut rest: Vec<_> = parts.iter().map(|part| &part[header(part)..]).collect();
            reply.array(key_parts.len());
            for part in key_parts {
                let part = &mut rest[usize::from(*part)];
                let (first, others) = part.split_at(element_len(part));
                out.extend_from_slice(first);
                *part = others;
            }
        }
        ReplyMerge::Concat => {
            let heads: Vec<(usize, usize)> =
                parts.iter().map(|part| reply_array_header(part).expect("an array")).collect();
            reply.array(heads.iter().map(|(count, _)| count).sum());
            for (part, (_, start)) in parts.iter().zip(heads) {
                out.extend_from_slice(&part[start..]);
            }
        }
    }
}

/// Merges replies in pieces as [`ReplyMerge::PerKey`] does. Their elements are bulk strings or
/// null.
pub(crate) fn merge_pieces(key_parts: &[u16], parts: &[Vec<ReplyPiece>]) -> Vec<ReplyPiece> {
    if let Some(error) = parts.iter().find(|part| part[0].starts_with(b"-")) {
        return error.clone();
    }
    // The remaining pieces of each part, and the offset in the first.
    let start = |first: &[u8]| reply_array_header(first).expect("an array").1;
    let mut rest = Vec::from_iter(parts.iter().map(|part| (&part[..], start(&part[0]))));
    let mut header = Vec::new();
    Reply::new(&mut header, Protocol::Resp2).array(key_parts.len());
    let mut merged = vec![ReplyPiece::Owned(header)];
    for part in key_parts {
        let (pieces, at) = &mut rest[usize::from(*part)];
        let mut left = element_len(&pieces[0][*at..]);
        while left > 0 {
            let len = left.min(pieces[0].len() - *at);
            match &pieces[0] {
                ReplyPiece::Owned(bytes) => append_bytes(&mut merged, &bytes[*at..*at + len]),
                shared @ ReplyPiece::Shared(_) => merged.push(shared.clone()),
            }
            (left, *at) = (left - len, *at + len);
            if *at == pieces[0].len() {
                (*pieces, *at) = (&pieces[1..], 0);
            }
        }
    }
    merged
}

/// An error reply, which is the same in both protocols.
pub(crate) fn encode_error(line: impl AsRef<[u8]>) -> Vec<u8> {
    let mut reply = Vec::new();
    Reply::new(&mut reply, Protocol::Resp2).error_bytes(line.as_ref());
    reply
}

// Replies from our own shards are complete and well-formed. Anything else is a bug.

/// The length of an array, and the offset of its first element. `None` for other replies.
pub(crate) fn reply_array_header(reply: &[u8]) -> Option<(usize, usize)> {
    array_header(reply).expect("a shard's reply is well-formed")
}

/// The length in bytes of the first of several replies.
#[inline]
pub(crate) fn element_len(replies: &[u8]) -> usize {
    // Nearly all elements are bulk strings.
    if let [b'$', first @ b'0'..=b'9', rest @ ..] = replies {
        let digits = rest.iter().take_while(|byte| **byte != b'\r');
        let add_digit = |(len, header): (usize, usize), digit: &u8| {
            (10 * len + usize::from(digit - b'0'), header + 1)
        };
        let (len, header) = digits.fold((usize::from(first - b'0'), "$0\r\n".len()), add_digit);
        return header + len + "\r\n".len();
    }
    frame_len(replies).expect("a shard's reply is well-formed").expect("a shard's reply is whole")
}

/// The encoded elements of an array.
pub(crate) fn reply_elements(reply: &[u8]) -> impl Iterator<Item = &[u8]> {
    let (count, start) = reply_array_header(reply).expect("an array");
    let mut rest = &reply[start..];
    (0..count).map(move |_| {
        let (first, others) = rest.split_at(element_len(rest));
        rest = others;
        first
    })
}

/// The number in `:n\r\n`.
pub(crate) fn reply_integer(reply: &[u8]) -> i64 {
    let digits = reply.strip_prefix(b":").and_then(|rest| rest.strip_suffix(b"\r\n"));
    digits.and_then(eagle_resp::number::parse_i64).expect("a shard's reply is an integer")
}

/// The number in `$len\r\nn\r\n`.
pub(crate) fn bulk_number(reply: &[u8]) -> u64 {
    reply_bulk(reply).and_then(eagle_resp::number::parse_u64).expect("a shard's cursor is a number")
}

/// The contents of a bulk string; `None` for null.
pub(crate) fn reply_bulk(reply: &[u8]) -> Option<&[u8]> {
    let (kind, rest) = reply.split_first()?;
    if *kind != b'$' {
        return None;
    }
    let line = rest.iter().position(|byte| *byte == b'\r')?;
    let len =
        eagle_resp::number::parse_i64(&rest[..line]).and_then(|len| usize::try_from(len).ok())?;
    rest.get(line + 2..line + 2 + len)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn merged(merge: ReplyMerge, key_parts: &[u16], parts: &[&[u8]]) -> Vec<u8> {
        let parts: Vec<Vec<u8>> = parts.iter().map(|part| part.to_vec()).collect();
        let mut out = Vec::new();
        merge_parts(merge, key_parts, &parts, Protocol::Resp2, &mut out);
        out
    }

    #[test]
    fn parts_become_one_reply() {
        // Covers each policy, and an error, which takes precedence.
        assert_eq!(merged(ReplyMerge::Ok, &[], &[b"+OK\r\n", b"+OK\r\n"]), b"+OK\r\n");
        assert_eq!(merged(ReplyMerge::Sum, &[], &[b":2\r\n", b":40\r\n"]), b":42\r\n");
        assert_eq!(
            merged(
                ReplyMerge::PerKey,
                &[1, 0, 1],
                &[b"*1\r\n$1\r\nb\r\n", b"*2\r\n$1\r\na\r\n$-1\r\n"]
            ),
            b"*3\r\n$1\r\na\r\n$1\r\nb\r\n$-1\r\n"
        );
        assert_eq!(merged(ReplyMerge::Concat, &[], &[b"*1\r\n+a\r\n", b"*0\r\n"]), b"*1\r\n+a\r\n");
        assert_eq!(merged(ReplyMerge::Sum, &[], &[b":2\r\n", b"-ERR no\r\n"]), b"-ERR no\r\n");
    }

    #[test]
    fn bulks_are_read() {
        assert_eq!(reply_bulk(b"$3\r\nabc\r\n"), Some(&b"abc"[..]));
        assert_eq!(reply_bulk(b"$-1\r\n"), None);
        assert_eq!(bulk_number(b"$2\r\n17\r\n"), 17);
    }
}

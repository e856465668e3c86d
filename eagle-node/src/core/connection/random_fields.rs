//! Sliced execution of `HRANDFIELD`, `SRANDMEMBER` and `ZRANDMEMBER` with a large negative count.
//! Such a count allows repeats, so a small request can ask for any number of fields.
//!
//! The key is locked, and each turn samples one slice ([`crate::core::transaction::coordinator`]),
//! so the core serves other clients in between. Other commands on the key wait. The slices form a
//! single reply, with the usual limit ([`crate::core::connection::output_limit`]).

use eagle_resp::{Args, OwnedArgs, Protocol, Reply, number::parse_i64, value::array_header};

/// Fields per slice: about 50 us for a large hash, under a millisecond for a packed one.
const SLICE: u64 = 1024;

/// The progress of such a command.
#[derive(Debug, Default)]
pub(crate) struct Picking {
    /// The fields that remain to be sampled. Set once the first slice shows that the key has any.
    left: u64,
    reply: Vec<u8>,
}

/// The state of the command after a slice.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Picked {
    /// Another slice is needed.
    More,
    /// It is complete, with this reply.
    All(Vec<u8>),
    /// It fails because the reply exceeds its limit.
    TooLong,
}

/// The number of fields that a request asks for, if it must be sliced.
pub(crate) fn count_of(args: Args<'_>) -> Option<u64> {
    let count = parse_i64(args.get(2)?).filter(|count| *count < 0)?.unsigned_abs();
    let is_whole = args.len() == 3 || (args.len() == 4 && is_with_values(&args[3]));
    // The shard refuses what is out of range.
    (is_whole && count > SLICE && count <= i64::MAX as u64 / 2).then_some(count)
}

/// `WITHVALUES` of `HRANDFIELD`, `WITHSCORES` of `ZRANDMEMBER`. The shard refuses the wrong one.
fn is_with_values(word: &[u8]) -> bool {
    word.eq_ignore_ascii_case(b"WITHVALUES") || word.eq_ignore_ascii_case(b"WITHSCORES")
}

impl Picking {
    /// The arguments that sample the next slice for the request `args`.
    pub(crate) fn next(&self, args: Args<'_>) -> OwnedArgs {
        let wanted = if self.reply.is_empty() { SLICE } else { self.left.min(SLICE) };
        let count = format!("-{wanted}");
        args.iter()
            .enumerate()
            .map(|(at, argument)| if at == 2 { count.as_bytes() } else { argument })
            .collect()
    }

    /// Appends a slice to the reply, which is limited to `room` bytes.
    pub(crate) fn add(
        &mut self,
        slice: &[u8],
        args: Args<'_>,
        protocol: Protocol,
        room: usize,
    ) -> Picked {
        let (replies, start) = match array_header(slice).expect("a shard's reply is well-formed") {
            Some((replies, start)) if replies > 0 => (replies as u64, start),
            // The key is missing or has the wrong type.
            _ => return Picked::All(slice.to_vec()),
        };
        if self.reply.is_empty() {
            let count = count_of(args).expect("that is why there are slices");
            self.left = count;
            // In RESP2, each value is a separate array element.
            let replies = count.saturating_mul(replies / SLICE);
            let mut reply = Reply::within(&mut self.reply, protocol, room);
            reply.array(usize::try_from(replies).unwrap_or(usize::MAX));
            if reply.is_cut() {
                return Picked::TooLong;
            }
        }
        self.reply.extend_from_slice(&slice[start..]);
        self.left -= self.left.min(SLICE);
        match self.left {
            _ if self.reply.len() > room => Picked::TooLong,
            0 => Picked::All(std::mem::take(&mut self.reply)),
            _ => Picked::More,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args(request: &str) -> OwnedArgs {
        request.split(' ').map(str::as_bytes).collect()
    }

    #[test]
    fn only_many_fields_are_picked_in_slices() {
        // The shard alone handles small counts, distinct fields, and requests that it refuses.
        for (request, count) in [
            ("HRANDFIELD h -1025", Some(1025)),
            ("HRANDFIELD h -1025 withvalues", Some(1025)),
            ("HRANDFIELD h -1024", None),
            ("HRANDFIELD h 5000", None),
            ("HRANDFIELD h", None),
            ("HRANDFIELD h -5000 x", None),
            ("HRANDFIELD h -5000 WITHVALUES x", None),
            ("HRANDFIELD h -9223372036854775807", None),
        ] {
            assert_eq!(count_of(args(request).as_args()), count, "{request}");
        }
    }

    #[test]
    fn slices_become_one_reply() {
        // 2500 fields take three slices. An oversized reply fails up front if possible, or else as
        // soon as it exceeds the limit.
        let request = args("HRANDFIELD h -2500");
        let slice = |len: usize| format!("*{len}\r\n{}", "$1\r\na\r\n".repeat(len)).into_bytes();
        let pick = |room: usize| {
            let mut picking = Picking::default();
            let mut wanted = Vec::new();
            loop {
                let next = picking.next(request.as_args());
                let len = next.as_args()[2][1..]
                    .iter()
                    .fold(0, |len, digit| 10 * len + usize::from(digit - b'0'));
                wanted.push(len);
                match picking.add(&slice(len), request.as_args(), Protocol::Resp2, room) {
                    Picked::More => {}
                    end => return (wanted, end),
                }
            }
        };
        assert_eq!(pick(1 << 20), (vec![1024, 1024, 452], Picked::All(slice(2500))));
        assert_eq!(pick(12_000), (vec![1024, 1024], Picked::TooLong));
        assert_eq!(pick(7_000), (vec![1024], Picked::TooLong));
        let mut picking = Picking::default();
        let none = picking.add(b"*0\r\n", request.as_args(), Protocol::Resp2, 100);
        assert_eq!(none, Picked::All(b"*0\r\n".to_vec()));
    }
}

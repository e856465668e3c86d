//! Incremental execution of `HRANDFIELD`, `SRANDMEMBER` and `ZRANDMEMBER` with a large negative
//! count. Such a count allows repeats, so a small request can ask for any number of fields.
//!
//! The key is locked, and each event loop turn samples a limited number of fields (a *slice*, see
//! [`crate::core::transaction::coordinator`]), so the core serves other clients in between. Other
//! commands on the key wait. The slices form a single reply, with the usual limit
//! ([`crate::core::connection::output_limit`]).

use eagle_resp::{Args, OwnedArgs, Protocol, Reply, number::parse_i64, value::array_header};

/// Fields per slice: about 50 us for a large hash, under a millisecond for a small one in the
/// packed encoding.
const SLICE_FIELDS: u64 = 1024;

/// The progress of such a command.
#[derive(Debug, Default)]
pub(crate) struct RandomSampler {
    /// The fields that remain to be sampled. Set once the first slice shows that the key has any.
    remaining: u64,
    reply: Vec<u8>,
}

/// The state of the command after a slice.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum SampleProgress {
    /// Another slice is needed.
    More,
    /// It is complete, with this reply.
    Complete(Vec<u8>),
    /// It fails because the reply exceeds its limit.
    TooLong,
}

/// The number of fields that a request asks for, if it must be sliced.
pub(crate) fn sliced_count(args: Args<'_>) -> Option<u64> {
    let count = parse_i64(args.get(2)?).filter(|count| *count < 0)?.unsigned_abs();
    let is_well_formed = args.len() == 3 || (args.len() == 4 && is_with_values(&args[3]));
    // The shard refuses what is out of range.
    (is_well_formed && count > SLICE_FIELDS && count <= i64::MAX as u64 / 2).then_some(count)
}

/// `WITHVALUES` of `HRANDFIELD`, `WITHSCORES` of `ZRANDMEMBER`. The shard refuses the wrong one.
fn is_with_values(arg: &[u8]) -> bool {
    arg.eq_ignore_ascii_case(b"WITHVALUES") || arg.eq_ignore_ascii_case(b"WITHSCORES")
}

impl RandomSampler {
    /// The arguments that sample the next slice for the request `args`.
    pub(crate) fn next_slice_args(&self, args: Args<'_>) -> OwnedArgs {
        let wanted =
            if self.reply.is_empty() { SLICE_FIELDS } else { self.remaining.min(SLICE_FIELDS) };
        let count = format!("-{wanted}");
        args.iter()
            .enumerate()
            .map(|(at, argument)| if at == 2 { count.as_bytes() } else { argument })
            .collect()
    }

    /// Appends a slice to the reply, which is limited to `bytes_max` bytes.
    pub(crate) fn append_slice(
        &mut self,
        slice: &[u8],
        args: Args<'_>,
        protocol: Protocol,
        bytes_max: usize,
    ) -> SampleProgress {
        let (replies, start) = match array_header(slice).expect("a shard's reply is well-formed") {
            Some((replies, start)) if replies > 0 => (replies as u64, start),
            // The key is missing or has the wrong type.
            _ => return SampleProgress::Complete(slice.to_vec()),
        };
        if self.reply.is_empty() {
            let count = sliced_count(args).expect("that is why there are slices");
            self.remaining = count;
            // In RESP2, each value is a separate array element.
            let replies = count.saturating_mul(replies / SLICE_FIELDS);
            let mut reply = Reply::with_limit(&mut self.reply, protocol, bytes_max);
            reply.array(usize::try_from(replies).unwrap_or(usize::MAX));
            if reply.is_truncated() {
                return SampleProgress::TooLong;
            }
        }
        self.reply.extend_from_slice(&slice[start..]);
        self.remaining -= self.remaining.min(SLICE_FIELDS);
        match self.remaining {
            _ if self.reply.len() > bytes_max => SampleProgress::TooLong,
            0 => SampleProgress::Complete(std::mem::take(&mut self.reply)),
            _ => SampleProgress::More,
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
            assert_eq!(sliced_count(args(request).as_args()), count, "{request}");
        }
    }

    #[test]
    fn slices_become_one_reply() {
        // 2500 fields take three slices. An oversized reply fails up front if possible, or else as
        // soon as it exceeds the limit.
        let request = args("HRANDFIELD h -2500");
        let slice = |len: usize| format!("*{len}\r\n{}", "$1\r\na\r\n".repeat(len)).into_bytes();
        let pick = |bytes_max: usize| {
            let mut sampler = RandomSampler::default();
            let mut wanted = Vec::new();
            loop {
                let next = sampler.next_slice_args(request.as_args());
                let len = next.as_args()[2][1..]
                    .iter()
                    .fold(0, |len, digit| 10 * len + usize::from(digit - b'0'));
                wanted.push(len);
                match sampler.append_slice(
                    &slice(len),
                    request.as_args(),
                    Protocol::Resp2,
                    bytes_max,
                ) {
                    SampleProgress::More => {}
                    end => return (wanted, end),
                }
            }
        };
        assert_eq!(pick(1 << 20), (vec![1024, 1024, 452], SampleProgress::Complete(slice(2500))));
        assert_eq!(pick(12_000), (vec![1024, 1024], SampleProgress::TooLong));
        assert_eq!(pick(7_000), (vec![1024], SampleProgress::TooLong));
        let mut sampler = RandomSampler::default();
        let none = sampler.append_slice(b"*0\r\n", request.as_args(), Protocol::Resp2, 100);
        assert_eq!(none, SampleProgress::Complete(b"*0\r\n".to_vec()));
    }
}

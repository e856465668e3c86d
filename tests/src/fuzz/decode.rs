//! Fuzzes the request decoder. The requests must not depend on how the input is split, ranges must
//! stay inside the buffer, and memory must be bounded by the input size.
//!
//! The first input byte selects limits and batch size ([`DecoderConfig`]), and the second seeds the
//! splits. The rest is the client's byte stream.

use eagle_resp::{Args, ArgsBatch, DecodeLimits, Decoder, Protocol, ProtocolError, Reply};

/// Heap bytes allowed per byte received. The worst case is an inline request with one empty
/// argument, `''\n`: three bytes need a range (8), a header (12) and the original line (32 + 2), in
/// vectors with up to twice the needed capacity.
const MEMORY_PER_BYTE: usize = 36;
/// Fixed heap allowance for the minimum capacity of the vectors.
const MEMORY_BASE: usize = 384;

/// The configuration encoded in the first input byte.
struct DecoderConfig {
    limits: DecodeLimits,
    /// The maximum number of requests per decoder call.
    max: usize,
}

impl DecoderConfig {
    fn from_byte(byte: u8) -> Self {
        let authenticated = byte & 1 == 0;
        // Small limits can be reached by small inputs.
        let limits = if byte & 2 == 0 {
            DecodeLimits { authenticated, ..DecodeLimits::default() }
        } else {
            DecodeLimits { bulk_len_max: 24, args_max: 12, inline_len_max: 16, authenticated }
        };
        Self { limits, max: [usize::MAX, 1, 2, 7][usize::from(byte >> 2 & 3)] }
    }
}

/// The result of decoding an input.
#[derive(Debug, PartialEq)]
struct DecodeOutcome {
    requests: Vec<Vec<Vec<u8>>>,
    /// Where each request ended.
    ends: Vec<usize>,
    consumed: usize,
    error: Option<ProtocolError>,
}

/// Checks the decoder with any input.
pub fn decode(data: &[u8]) {
    let [choice, seed, bytes @ ..] = data else {
        return;
    };
    let choice = DecoderConfig::from_byte(*choice);
    let whole = run(bytes, &choice, [bytes.len()].into_iter());
    let mut random = fastrand::Rng::with_seed(u64::from(*seed));
    let longest = random.usize(1..40);
    let split = run(bytes, &choice, std::iter::repeat_with(|| random.usize(..=longest)));
    assert_eq!(split, whole, "the requests depend on how the input is split");
    if bytes.len() < 512 {
        assert_eq!(run(bytes, &choice, std::iter::repeat(1)), whole, "byte by byte");
    }
    for request in &whole.requests {
        assert_eq!(round_trip(request), *request, "a request does not survive being encoded");
    }
}

/// Decodes `bytes` in chunks of the given lengths. The unconsumed tail moves to the front of the
/// buffer.
fn run(
    bytes: &[u8],
    choice: &DecoderConfig,
    mut chunk_lens: impl Iterator<Item = usize>,
) -> DecodeOutcome {
    let mut decoder = Decoder::new();
    let mut batch = ArgsBatch::new();
    let mut outcome = DecodeOutcome { requests: vec![], ends: vec![], consumed: 0, error: None };
    let mut buffer = Vec::new();
    let mut rest = bytes;
    while !rest.is_empty() && outcome.error.is_none() {
        let len = chunk_lens.next().expect("enough pieces").min(rest.len());
        buffer.extend_from_slice(&rest[..len]);
        rest = &rest[len..];
        let mut from = 0;
        loop {
            batch.clear();
            let received = buffer.clone();
            let decoded = decoder.decode(&mut buffer, from, &choice.limits, choice.max, &mut batch);
            let memory = decoder.memory_bytes() + batch.memory_bytes();
            assert!(
                memory <= MEMORY_BASE + MEMORY_PER_BYTE * (bytes.len() - rest.len()),
                "holds {memory} bytes"
            );
            assert!(batch.len() <= choice.max, "more requests than asked for");
            let mut restored = buffer.clone();
            batch.restore_inline_bytes(from, &mut restored);
            assert_eq!(restored, received, "what was decoded can be decoded again");
            check_offsets(&batch, &buffer, from, from + decoded.consumed);
            for i in 0..batch.len() {
                outcome.requests.push(batch.args(i, &buffer).iter().map(Vec::from).collect());
                outcome.ends.push(outcome.consumed + batch.end(i) - from);
            }
            from += decoded.consumed;
            outcome.consumed += decoded.consumed;
            outcome.error = decoded.error;
            if decoded.error.is_some() {
                break;
            }
            if batch.len() < choice.max {
                assert!(decoder.is_idle() == (from == buffer.len()), "idle, and bytes are left");
                break;
            }
        }
        buffer.drain(..from);
    }
    outcome
}

/// Checks that the requests are in order between `from` and `to`, and their arguments in order
/// within them.
fn check_offsets(batch: &ArgsBatch, buffer: &[u8], from: usize, to: usize) {
    let offset_of = |arg: &[u8]| arg.as_ptr() as usize - buffer.as_ptr() as usize;
    let mut at = from;
    for i in 0..batch.len() {
        assert!(!batch.args(i, buffer).is_empty(), "a request has a name");
        for arg in batch.args(i, buffer) {
            assert!(offset_of(arg) >= at, "arguments overlap");
            at = offset_of(arg) + arg.len();
        }
        assert!(batch.end(i) >= at && batch.end(i) <= to, "a request ends out of range");
        at = batch.end(i);
    }
}

/// Encodes a request as multibulk and decodes it again.
fn round_trip(request: &[Vec<u8>]) -> Vec<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut reply = Reply::new(&mut bytes, Protocol::Resp2);
    reply.array(request.len());
    request.iter().for_each(|arg| reply.bulk(arg));
    let mut batch = ArgsBatch::new();
    let decoded = Decoder::new().decode(&mut bytes, 0, &DecodeLimits::default(), 1, &mut batch);
    assert_eq!((decoded.consumed, decoded.error), (bytes.len(), None));
    let args: Args<'_> = batch.args(0, &bytes);
    args.iter().map(Vec::from).collect()
}

//! Fuzzes command execution. A node with one or two cores must stay responsive, send well-formed
//! replies and keep its shards consistent.
//!
//! The first input byte configures the node ([`FuzzConfig`]), and the second seeds delays and
//! packet splits. The rest is the client's byte stream. It runs on complete cores in the simulator,
//! so everything but the sockets is production code.

use eagle_node::config::Config;
use eagle_resp::{ArgsBatch, DecodeLimits, Decoder, value};

use crate::{
    raw_client::encode,
    sim::{SimNode, SimParams},
};

/// The maximum string length. It bounds memory use without limiting which code runs.
const STRING_LEN_MAX: usize = 1 << 20;
/// The maximum number of turns to wait for replies.
const TURNS_MAX: u64 = 20_000;
/// After this many turns without output, no more is expected.
const TURNS_QUIET: u64 = 200;

/// The configuration encoded in the first input byte.
struct FuzzConfig {
    cores: u16,
    is_durable: bool,
}

impl FuzzConfig {
    fn from_byte(byte: u8) -> Self {
        Self { cores: 1 + u16::from(byte & 1), is_durable: byte & 2 != 0 }
    }
}

/// Executes arbitrary input as commands.
///
/// # Panics
/// If an invariant is violated.
pub fn command(data: &[u8]) {
    let [choice, seed, bytes @ ..] = data else { return };
    let FuzzConfig { cores, is_durable } = FuzzConfig::from_byte(*choice);
    let params =
        SimParams { seed: u64::from(*seed), cores, credit: 4, ring: 2, is_durable, delay_max: 3 };
    let config = Config { proto_max_bulk_len: STRING_LEN_MAX as u64, ..Config::default() };
    let mut sim = SimNode::with_config(params, config);
    let client = sim.connect(0);
    sim.send(client, bytes);
    let (mut seen, mut quiet) = (0, 0);
    for _ in 0..TURNS_MAX {
        sim.step();
        let connection = sim.connection(client);
        quiet = if connection.received.len() == seen && connection.is_input_drained() {
            quiet + 1
        } else {
            0
        };
        seen = connection.received.len();
        if quiet > TURNS_QUIET {
            break;
        }
    }
    let replies = count_replies(&sim.connection(client).received);
    // Monitors and subscribers also receive pushed messages.
    let has = |name: &[u8]| bytes.windows(name.len()).any(|word| word.eq_ignore_ascii_case(name));
    assert!(
        has(b"monitor") || has(b"subscribe") || replies <= count_requests(bytes),
        "at most one reply a request, and one to a protocol error"
    );
    let other = sim.connect(usize::from(cores) - 1);
    sim.send(other, &encode(&[b"PING"]));
    assert!(
        sim.run_until(TURNS_MAX, |sim| count_replies(&sim.connection(other).received) == 1),
        "the node stays responsive"
    );
    for core in &sim.cores {
        core.shard().check().unwrap_or_else(|error| panic!("a shard is inconsistent: {error:?}"));
    }
}

/// Counts the complete replies in `bytes`. Panics on malformed RESP.
fn count_replies(mut bytes: &[u8]) -> usize {
    let mut total = 0;
    while !bytes.is_empty() {
        match value::frame_len(bytes) {
            Ok(Some(len)) => bytes = &bytes[len..],
            // The last reply may be incomplete.
            Ok(None) => return total,
            Err(error) => panic!("no reply: {error:?} in {:?}", String::from_utf8_lossy(bytes)),
        }
        total += 1;
    }
    total
}

/// Counts the requests in `bytes`, including a malformed one.
fn count_requests(bytes: &[u8]) -> usize {
    let mut batch = ArgsBatch::new();
    let limits = DecodeLimits { bulk_len_max: STRING_LEN_MAX, ..DecodeLimits::default() };
    let decoded = Decoder::new().decode(&mut bytes.to_vec(), 0, &limits, usize::MAX, &mut batch);
    batch.len() + usize::from(decoded.error.is_some())
}

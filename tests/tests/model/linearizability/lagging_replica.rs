//! A replica that lags applies large batches, whose shards run in parallel.

use std::collections::VecDeque;

use eagle_node::{
    origin::PeerAddr,
    replication::replica::link_machine::{LinkAction, LinkEvent},
};
use eagle_resp::{RespValue, encode};
use eagle_tests::{
    cluster::text,
    seeds,
    sim::{SimNode, SimParams, link::has_error},
};

use super::{recorder::take_replies, replica::connected_link};

const KEYS: usize = 13;
const WRITES: usize = 3000;
/// The writes between two commands on several keys.
const RUN_LEN: usize = 400;

/// Long names make the batches large. The last key is the target of the copies.
fn key(nth: usize) -> String {
    format!("{nth:0200}")
}

/// Increments the keys in turn, and sometimes copies one of them.
fn stream() -> Vec<u8> {
    let commands = |nth: usize| {
        let (key, copy) = (key(nth % KEYS), key(KEYS));
        let increment = encode(&[b"INCR", key.as_bytes()]);
        if !nth.is_multiple_of(RUN_LEN) {
            return increment;
        }
        let copy = encode(&[b"COPY", key.as_bytes(), copy.as_bytes(), b"REPLACE"]);
        [encode(&[b"MULTI"]), increment, copy, encode(&[b"EXEC"])].concat()
    };
    (0..WRITES).flat_map(commands).collect()
}

/// The number of writes that a reader sees, which must be a prefix of the stream.
fn visible_writes(sim: &mut SimNode, seed: u64) -> usize {
    let (reader, keys) = (sim.connect(0), (0..=KEYS).map(key).collect::<Vec<_>>());
    let request: Vec<&str> = ["MGET"].into_iter().chain(keys.iter().map(String::as_str)).collect();
    let RespValue::Array(values) = sim.request(reader, &request) else { panic!("no values") };
    let number = |value: &RespValue| match value {
        RespValue::Null => 0,
        _ => text(value).parse().expect("a number"),
    };
    let values: Vec<usize> = values.iter().map(number).collect();
    let count: usize = values[..KEYS].iter().sum();
    let copy = count.checked_sub(1).map_or(0, |last| last / RUN_LEN * RUN_LEN / KEYS + 1);
    let expected = (0..KEYS).map(|nth| count.saturating_sub(nth).div_ceil(KEYS)).chain([copy]);
    assert_eq!(values, expected.collect::<Vec<_>>(), "EAGLE_SEED={seed}");
    count
}

#[test]
fn only_prefixes_of_the_stream_are_seen() {
    // With an odd seed, it is killed at a random turn.
    for seed in seeds(0..8) {
        let mut rng = fastrand::Rng::with_seed(seed);
        let params = SimParams { cores: 4, is_durable: true, ..SimParams::random(seed) };
        let (mut link, mut sim) = (connected_link(&params), SimNode::new(params));
        let appliers = [0, 1, 2, 3].map(|core| sim.connect_as(core, PeerAddr::INTERNAL));
        link.handle(LinkEvent::Received(&stream()), 0).expect("a valid stream");
        let (mut batches, mut seen) = (VecDeque::new(), 0);
        while seen < WRITES && (seed % 2 == 0 || rng.u8(..100) > 0) {
            link.poll(0).expect("no time passes");
            while let Some(action) = link.next_action() {
                if let LinkAction::Apply(batch) = action {
                    sim.deliver_to_idle_node(appliers[batch.core], &batch.to_bytes());
                    batches.push_back((appliers[batch.core], batch.requests().count()));
                }
            }
            sim.step();
            assert!(sim.turn < 100_000, "EAGLE_SEED={seed}: the replica applies the stream");
            if let Some(&(applier, count)) = batches.front()
                && let Some(replies) = take_replies(&mut sim, applier, count)
            {
                assert!(!replies.iter().any(has_error), "EAGLE_SEED={seed}: {replies:?}");
                batches.pop_front();
                link.handle(LinkEvent::BatchApplied, 0).expect("a batch is in flight");
            }
            if rng.u8(..60) == 0 {
                seen = visible_writes(&mut sim, seed);
            }
        }
        let requests: u64 = sim.cores.iter().map(|core| core.stats().peer_requests_served).sum();
        assert!(requests < WRITES as u64 / 3, "EAGLE_SEED={seed}: {requests} single requests");
        let config = sim.cores[0].config().clone();
        sim.restart(&config, true, &mut rng).expect("the pools open");
        assert!(visible_writes(&mut sim, seed) >= seen, "EAGLE_SEED={seed}");
    }
}

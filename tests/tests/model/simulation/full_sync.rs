//! Tests full syncs under concurrent writes.

use eagle_node::{engine::replication::StreamEvent, origin::ConnId};
use eagle_tests::{
    raw_client::encode,
    seeds,
    sim::{SimNode, SimParams},
};

use super::{count_replies, params};

/// An MSET or an MGET of several keys.
fn command<'k>(keys: &'k [String], rng: &mut fastrand::Rng) -> Vec<&'k [u8]> {
    let (some, writes) = (&keys[..rng.usize(2..keys.len())], rng.u8(0..4) > 0);
    let args = some
        .iter()
        .flat_map(|key| [key.as_bytes()].into_iter().chain(writes.then_some(&b"value"[..])));
    [if writes { &b"MSET"[..] } else { b"MGET" }].into_iter().chain(args).collect()
}

/// The number of shard cuts for full syncs so far.
fn cuts(sim: &SimNode) -> usize {
    let events = sim.propagated.iter().flat_map(|stream| &stream.events);
    events.filter(|(event, _)| matches!(event, StreamEvent::SnapshotCut(_))).count()
}

#[test]
fn cross_shard_commands_continue_during_full_syncs() {
    // Clients on all cores continuously send MSET and MGET while full syncs run. Sometimes the last
    // replica disconnects before the next one. Every command must get a reply.
    const FULL_SYNCS: usize = 3;
    for seed in seeds(0..60) {
        let mut sim = SimNode::new(SimParams { cores: 2 + (seed % 3) as u16, ..params(seed) });
        let (shared, cores) = (sim.cores[0].shared().clone(), sim.cores.len());
        let clients: Vec<_> = (0..2 * cores).map(|client| sim.connect(client % cores)).collect();
        let keys: Vec<String> = (0..20).map(|key| format!("key:{key}")).collect();
        let mut sent = vec![0; clients.len()];
        let (mut full_syncs, mut is_requested, mut turns) = (0, false, 0);
        let has_all = |sim: &SimNode, (at, sent): (&(usize, ConnId), &usize)| {
            count_replies(&sim.connection(*at).received) == *sent
        };
        while full_syncs < FULL_SYNCS
            || !clients.iter().zip(&sent).all(|client| has_all(&sim, client))
        {
            for (at, sent) in clients.iter().zip(&mut sent) {
                if full_syncs < FULL_SYNCS && has_all(&sim, (at, sent)) {
                    let args = command(&keys, &mut sim.rng);
                    sim.send(*at, &encode(&args));
                    *sent += 1;
                }
            }
            if full_syncs < FULL_SYNCS && !is_requested && sim.rng.u8(0..50) == 0 {
                is_requested = true;
                shared.replicas.request_full_sync();
            }
            if cuts(&sim) == (full_syncs + 1) * cores {
                shared.snapshots.end_for_full_sync();
                shared.replicas.set_streaming(sim.rng.bool());
                (full_syncs, is_requested) = (full_syncs + 1, false);
            }
            sim.step();
            turns += 1;
            assert!(turns < 200_000, "EAGLE_SEED={seed}: {full_syncs} full syncs, and all replies");
        }
    }
}

//! Tests full syncs under concurrent writes.

use eagle_node::{core::replication::StreamEvent, origin::ConnId};
use eagle_tests::{
    seeds,
    sim::{Plan, Sim},
    wire::encode,
};

use super::{plan, replies};

/// An MSET or an MGET of several keys.
fn command<'k>(keys: &'k [String], rng: &mut fastrand::Rng) -> Vec<&'k [u8]> {
    let (some, writes) = (&keys[..rng.usize(2..keys.len())], rng.u8(0..4) > 0);
    let words = some
        .iter()
        .flat_map(|key| [key.as_bytes()].into_iter().chain(writes.then_some(&b"value"[..])));
    [if writes { &b"MSET"[..] } else { b"MGET" }].into_iter().chain(words).collect()
}

/// The number of shard cuts for full syncs so far.
fn cuts(sim: &Sim) -> usize {
    let told = sim.told.iter().flat_map(|stream| &stream.list);
    told.filter(|(what, _)| matches!(what, StreamEvent::Cut(_))).count()
}

#[test]
fn commands_over_several_shards_go_on_while_replicas_are_copied() {
    // Clients on all cores continuously send MSET and MGET while full syncs run. Sometimes the last
    // replica disconnects before the next one. Every command must get a reply.
    const COPIES: usize = 3;
    for seed in seeds(0..60) {
        let mut sim = Sim::new(Plan { cores: 2 + (seed % 3) as u16, ..plan(seed) });
        let (shared, cores) = (sim.cores[0].shared().clone(), sim.cores.len());
        let clients: Vec<_> = (0..2 * cores).map(|client| sim.connect(client % cores)).collect();
        let keys: Vec<String> = (0..20).map(|key| format!("key:{key}")).collect();
        let mut sent = vec![0; clients.len()];
        let (mut copies, mut is_asked, mut turns) = (0, false, 0);
        let has_all = |sim: &Sim, (at, sent): (&(usize, ConnId), &usize)| {
            replies(&sim.connection(*at).received) == *sent
        };
        while copies < COPIES || !clients.iter().zip(&sent).all(|client| has_all(&sim, client)) {
            for (at, sent) in clients.iter().zip(&mut sent) {
                if copies < COPIES && has_all(&sim, (at, sent)) {
                    let words = command(&keys, &mut sim.rng);
                    sim.send(*at, &encode(&words));
                    *sent += 1;
                }
            }
            if copies < COPIES && !is_asked && sim.rng.u8(0..50) == 0 {
                is_asked = true;
                shared.replicas.ask_for_copy();
            }
            if cuts(&sim) == (copies + 1) * cores {
                shared.snapshots.end_copy();
                shared.replicas.turn(sim.rng.bool());
                (copies, is_asked) = (copies + 1, false);
            }
            sim.step();
            turns += 1;
            assert!(turns < 200_000, "EAGLE_SEED={seed}: {copies} full syncs, and all replies");
        }
    }
}

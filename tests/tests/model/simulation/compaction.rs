//! What compaction keeps and copies under loads that are not uniform.

use eagle_node::origin::ConnId;
use eagle_tests::sim::{SimNode, SimParams};

use super::{background::run_pipeline, params};

const COLD_KEYS: usize = 8000;
const COLD_VALUE_BYTES: usize = 4000;
const COLD_BYTES: u64 = (COLD_KEYS * COLD_VALUE_BYTES) as u64;

fn node() -> (SimNode, (usize, ConnId)) {
    let mut sim = SimNode::new(SimParams { cores: 1, is_durable: true, delay_max: 0, ..params(0) });
    let client = sim.connect(0);
    (sim, client)
}

/// The same with a sync at each commit. Otherwise most dead space would wait for one.
fn synced_node() -> (SimNode, (usize, ConnId)) {
    let (mut sim, client) = node();
    run_pipeline(&mut sim, client, &["CONFIG SET appendfsync always".to_owned()]);
    (sim, client)
}

fn set_cold(key: usize) -> String {
    format!("SET cold:{key} {}", "v".repeat(COLD_VALUE_BYTES))
}

#[test]
fn cold_data_keeps_neither_dead_jobs_nor_their_tombstones() {
    // Jobs of twice its size pass, while a little of it is overwritten. Each job is updated once.
    let ((mut sim, client), value) = (synced_node(), "v".repeat(1000));
    (0..COLD_KEYS).for_each(|key| run_pipeline(&mut sim, client, &[set_cold(key)]));
    for first in (0..20_000).step_by(50) {
        let job = |nth| {
            let set = format!("SET {:0400} {value}", nth + 50);
            [set.clone(), set, format!("DEL {nth:0400}")]
        };
        // With more of it among them, a busy core would leave obsolete tombstones for longer.
        let cold = (first % 250 == 0).then(|| set_cold(sim.rng.usize(..COLD_KEYS)));
        let lines = Vec::from_iter((first..first + 50).flat_map(job).chain(cold));
        run_pipeline(&mut sim, client, &lines);
        let usage = sim.cores[0].shard().usage();
        assert!(usage.log_dead_bytes < COLD_BYTES / 6, "{first}: {usage:?}");
        assert!(usage.log_tombstone_bytes < COLD_BYTES / 25, "{first}: {usage:?}");
    }
    let moved = sim.cores[0].shard().stats.moved_bytes;
    // A tombstone is copied once, because the extent of its job is not reusable yet.
    assert!(moved < 20_000 * 424 + COLD_BYTES / 8, "{moved} bytes");
}

#[test]
fn a_dead_lock_among_cold_data_does_not_keep_each_later_tombstone() {
    // All extents of the cold data have dead records of the lock.
    let (mut sim, client) = synced_node();
    let lock = [format!("SET {:0100} 1", 0), format!("DEL {:0100}", 0)];
    for key in 0..COLD_KEYS {
        run_pipeline(&mut sim, client, &[&lock[..], &[set_cold(key)]].concat());
    }
    let locks = Vec::from_iter(lock.iter().cycle().take(200).cloned());
    (0..600).for_each(|_| run_pipeline(&mut sim, client, &locks));
    let shard = sim.cores[0].shard();
    assert!(shard.usage().log_tombstone_bytes < COLD_BYTES / 8, "{:?}", shard.usage());
    assert!(shard.stats.moved_bytes < COLD_BYTES / 2, "{}", shard.stats.moved_bytes);
}

#[test]
fn the_head_of_a_queue_is_not_copied_before_it_dies() {
    // The oldest extents are the only ones with dead records.
    let (mut sim, client) = node();
    (0..3 * COLD_KEYS).for_each(|key| run_pipeline(&mut sim, client, &[set_cold(key % COLD_KEYS)]));
    let moved = sim.cores[0].shard().stats.moved_bytes;
    assert!(moved < COLD_BYTES / 10, "{moved} bytes");
}

#[test]
fn a_renewed_expiry_does_not_rewrite_a_short_value() {
    // That holds from the second renewal on, and still after the value has changed.
    let ((mut sim, client), value) = (node(), "v".repeat(200));
    for (key, write) in [("a", format!("SET a {value} EX 90")), ("b", format!("HSET b f {value}"))]
    {
        let renew = format!("EXPIRE {key} 100");
        run_pipeline(&mut sim, client, &[write.clone(), renew.clone(), renew.clone()]);
        run_pipeline(&mut sim, client, &[write.replace('v', "w")]);
        let before = sim.cores[0].shard().log_position().raw();
        run_pipeline(&mut sim, client, &[renew]);
        let written = sim.cores[0].shard().log_position().raw() - before;
        assert!((1..100).contains(&written), "{key}: {written} bytes");
    }
}

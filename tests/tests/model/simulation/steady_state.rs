//! Data of a constant size is replaced until the log has turned over ten times. It takes 99 % of
//! `maxmemory`, which is 80 % of a cgroup. Nothing is refused or evicted, and memory and disk space
//! level off.

use std::sync::atomic::Ordering::Relaxed;

use eagle_tests::{
    churn::{ITEMS, LOADS, VALUE_BYTES, commands},
    first_seeds,
    sim::{SimNode, SimParams},
};

use super::{background::run_pipeline, params, physical_budget::footprint_bytes};

const ITEMS_PER_PIPELINE: usize = 8;

fn moved_bytes(sim: &SimNode) -> u64 {
    sim.cores.iter().map(|core| core.shard().stats.moved_bytes).sum()
}

fn churn(seed: u64) {
    let (add, replace) = LOADS[seed as usize % LOADS.len()];
    let (cores, is_durable) =
        (1 + (seed / 2 % 2) as u16, !(seed / LOADS.len() as u64).is_multiple_of(3));
    let mut sim = SimNode::new(SimParams { cores, is_durable, delay_max: 2, ..params(seed) });
    let (client, case) = (sim.connect(0), format!("EAGLE_SEED={seed}, {replace}"));
    (0..ITEMS).for_each(|item| run_pipeline(&mut sim, client, &commands(add, item, 0)));

    // A record grows by its version when it is first moved. So small a cgroup has no room for
    // that beside `maxmemory`.
    let data: u64 = sim.cores.iter().map(|core| core.shard().memory_bytes()).sum();
    let records = add.matches('#').count().max(1) * ITEMS;
    let locks = replace.matches(" NX ").count() * usize::from(cores) * VALUE_BYTES;
    let maxmemory = (data + (8 * records + locks) as u64) * 100 / 99;
    let (cgroup, policy) =
        (maxmemory * 5 / 4 + 4, ["noeviction", "allkeys-lru"][seed as usize % 2]);
    sim.cores[0].shared().physical_memory.cgroup_limit.store(cgroup, Relaxed);
    let limit = format!("CONFIG SET maxmemory {maxmemory} maxmemory-policy {policy}");
    run_pipeline(&mut sim, client, &[limit]);

    let (mut generations, mut disk_bytes) = ([0; ITEMS], [0_u64; 10]);
    for disk in &mut disk_bytes {
        let (mut written, end) = (0, moved_bytes(&sim) + maxmemory);
        while written + moved_bytes(&sim) < end {
            written += (ITEMS_PER_PIPELINE * VALUE_BYTES) as u64;
            let lines = Vec::from_iter((0..ITEMS_PER_PIPELINE).flat_map(|_| {
                let item = sim.rng.usize(..ITEMS);
                generations[item] += 1;
                commands(replace, item, generations[item])
            }));
            run_pipeline(&mut sim, client, &lines);
            let used = footprint_bytes(&sim);
            assert!(used < cgroup, "{case}: {used} of {cgroup} bytes");
        }
        *disk = sim.cores.iter().map(|core| core.shard().pool_file_bytes()).sum();
    }
    // A late sync may make a pool take one more step. Without reuse, the pools would take five.
    let steps = u64::from(cores) * eagle_pmem::GROWTH_BYTES_MIN;
    assert!(disk_bytes[9] <= disk_bytes[4] + steps, "{case}: {disk_bytes:?}");
    for core in &sim.cores {
        assert_eq!(core.shard().stats.evicted, 0, "{case}");
        core.shard().check().expect("a consistent shard");
    }
}

#[test]
fn dead_space_causes_no_refusal_and_no_eviction() {
    // The first seeds run each load without a pool, which is cheaper, and the next ones with.
    first_seeds(12, 0..108).for_each(churn);
}

#[test]
fn moving_small_records_does_not_fill_maxmemory() {
    // Compaction adds 8 bytes to most of these records, which is several times the free memory.
    const KEYS: usize = 80_000;
    let mut sim = SimNode::new(SimParams { cores: 1, is_durable: true, delay_max: 0, ..params(0) });
    let (client, set) = (sim.connect(0), |key: usize| format!("SET key:{key:010} {key:064}"));
    for first in (0..KEYS).step_by(100) {
        run_pipeline(&mut sim, client, &Vec::from_iter((first..first + 100).map(set)));
    }
    let data = sim.cores[0].shard().memory_bytes();
    run_pipeline(&mut sim, client, &[format!("CONFIG SET maxmemory {}", data * 100 / 99)]);
    while moved_bytes(&sim) < data / 2 {
        let lines = Vec::from_iter((0..100).map(|_| set(sim.rng.usize(..KEYS))));
        run_pipeline(&mut sim, client, &lines);
    }
    let shard = sim.cores[0].shard();
    assert!(shard.footprint().live > data * 100 / 99 && shard.memory_bytes() <= data);
}

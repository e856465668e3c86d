//! Data of a constant size is replaced until the log has turned over ten times. It takes 99 % of
//! `maxmemory`, which is 80 % of a cgroup. Nothing is refused or evicted, and memory and disk space
//! level off.

use std::sync::atomic::Ordering::Relaxed;

use eagle_tests::{
    first_seeds,
    sim::{SimNode, SimParams},
};

use super::{background::run_pipeline, params, physical_budget::footprint_bytes};

const ITEMS: usize = 1000;
const VALUE_BYTES: usize = 4000;
const ITEMS_PER_PIPELINE: usize = 8;

/// The commands that add an item, and those that replace one. `#` is its number, `%` that of its
/// collection, `@` its new value and `!` its old one.
const LOADS: [(&str, &str); 9] = [
    ("SET # @", "SET # @"),
    ("SET # @ EX 100000", "DEL #;SET # @ EX 100000"),
    // Locks with long names leave tombstones, while the other data hardly changes.
    ("MSET # @ count:# 0", "SET @ 1 NX EX 30;DEL @;SET count:# 1"),
    ("HSET % # @", "HDEL % #;HSET % # @"),
    ("SADD % @", "SREM % !;SADD % @"),
    ("ZADD % # @", "ZREM % !;ZADD % # @"),
    ("RPUSH % @", "LPOP %;RPUSH % @"),
    ("XADD % * field @", "XADD % MAXLEN 250 * field @"),
    ("JSON.SET # $ {\"a\":\"@\"}", "JSON.SET # $ {\"a\":\"@\"}"),
];

fn commands(pattern: &str, item: usize, generation: usize) -> Vec<String> {
    let value =
        |generation: usize| format!("{item:04}{generation:04}") + &"v".repeat(VALUE_BYTES - 8);
    let word = |word: &str| match word {
        "%" => format!("collection:{}", item % 4),
        "!" => value(generation - 1),
        _ if word.contains('@') => word.replace('@', &value(generation)),
        _ => word.replace('#', &item.to_string()),
    };
    pattern.split(';').map(|line| Vec::from_iter(line.split(' ').map(word)).join(" ")).collect()
}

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

    // A record grows by its version when it is first moved.
    let data: u64 = sim.cores.iter().map(|core| core.shard().memory_bytes()).sum();
    let records = add.matches('#').count().max(1) * ITEMS;
    let maxmemory = (data + 8 * records as u64) * 100 / 99;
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
    assert!(disk_bytes[9] <= disk_bytes[4] * 5 / 4, "{case}: {disk_bytes:?}");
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

//! Rewinds of former primaries in simulated groups. After each failover all members have the keys
//! of the primary, and no acknowledged write is lost. `EAGLE_SEED=n` reruns the seed that a failure
//! printed.

use eagle_tests::{
    first_seeds,
    sim::{
        group::rewind::{
            LoadCounts,
            RewindRound::{self, FormerPrimaryFlushes, Interrupted, SuccessorFlushes, Undisturbed},
            SimRewind,
        },
        with_cold_records,
    },
};

/// Failovers per seed.
const ROUNDS: usize = 8;

/// Returns the counts of each member.
fn run(seed: u64, rounds: &[RewindRound]) -> Vec<LoadCounts> {
    let is_failover_group = seed % 4 != 1 || rounds.contains(&SuccessorFlushes);
    let run = || {
        let mut sim = SimRewind::new(seed, is_failover_group)?;
        rounds.iter().try_for_each(|round| sim.run_round(*round))?;
        sim.finish()
    };
    let counts = run().unwrap_or_else(|reason| panic!("EAGLE_SEED={seed}: {reason}"));
    assert!(counts.iter().any(|of| of.rewinds > 0), "EAGLE_SEED={seed}: {counts:?}");
    counts
}

#[test]
fn a_former_primary_gets_the_keys_of_its_successor_without_a_full_sync() {
    // It was killed or partitioned, and has more writes than its replicas, or fewer.
    for seed in first_seeds(4, 0..30) {
        run(seed, &[Undisturbed; ROUNDS]);
    }
}

#[test]
fn no_fault_during_a_rewind_leaves_different_keys() {
    // Either side crashes, the link fails, or a third node takes over.
    let counts = first_seeds(2, 0..30).flat_map(|seed| run(seed, &[Interrupted; ROUNDS]));
    assert!(counts.map(|of| of.repeated_rewinds).sum::<u64>() > 0, "no crash has hit a load");
}

#[test]
fn a_flush_on_either_side_of_a_failover_leaves_no_different_keys() {
    // Neither the journal nor the stream names the keys, so it takes a full sync.
    for seed in first_seeds(2, 0..30) {
        run(seed, &[Undisturbed, Undisturbed, FormerPrimaryFlushes, SuccessorFlushes]);
    }
}

#[test]
fn a_former_primary_is_rewound_while_its_records_are_cold() {
    // Transactions then keep their locks while they wait for the disk.
    for seed in first_seeds(1, 0..30) {
        with_cold_records(|| run(seed, &[Undisturbed, Undisturbed, Interrupted, Interrupted]));
    }
}

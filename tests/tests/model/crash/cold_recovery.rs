//! The crash test with recoveries that read as from the disk. Those examine only the values that
//! have changed since the checkpoint, and leave a search for the remaining *orphans* (elements and
//! patches without a key) to background work.

use eagle_shard::WorkBudget;
use eagle_tests::{
    crash_storage::{CrashStorage, FileStorage, InjectedBug},
    seeds,
};

use super::{CrashFixture, CrashWorkload, digest};

/// More slices than loading all extents and searching them takes.
const SLICES_MAX: usize = 10_000;

impl<K: CrashStorage> CrashFixture<K> {
    /// Sometimes ends the search at once. Otherwise it runs beside commands, compaction and
    /// checkpoints, and the next crash may interrupt it.
    pub(super) fn after_cold_recovery(&mut self) -> Result<(), String> {
        self.orphan_searches += u32::from(self.shard.is_searching_orphans());
        self.shard.set_tiering(false);
        if self.rng.u8(0..3) == 0 { self.finish_cold_start() } else { Ok(()) }
    }

    /// Loads all extents, and checks that no orphan is left.
    fn finish_cold_start(&mut self) -> Result<(), String> {
        for _ in 0..SLICES_MAX {
            if !self.shard.is_searching_orphans() && !self.shard.has_cold_data() {
                return self.shard.check().map_err(|error| error.to_string());
            }
            self.shard.run_background(self.now, WorkBudget { records: 300, is_idle: false });
            self.shard.complete_reads();
        }
        Err("the work after a cold start does not end".to_owned())
    }
}

/// Runs the crash test, and returns the number of searches for orphans.
fn run_cold(workload: CrashWorkload, seed_count: u64) -> u32 {
    let run = |seed| {
        let mut fixture = CrashFixture::<FileStorage>::new(seed, workload, InjectedBug::None);
        fixture.recovers_cold = true;
        if let Err(error) = fixture.run(250).and_then(|()| fixture.finish_cold_start()) {
            panic!("EAGLE_SEED={seed}: {error}");
        }
        assert_eq!(digest(&fixture.shard, fixture.now), digest(&fixture.model, fixture.now));
        fixture.orphan_searches
    };
    seeds(0..seed_count).map(run).sum()
}

#[test]
#[ignore = "slow"]
fn a_cold_recovery_keeps_all_values_and_no_orphans() {
    // Heads and patch bases are moved, replaced and deleted, and their extents are reused.
    let workloads = [
        CrashWorkload::All,
        CrashWorkload::WideHashes,
        CrashWorkload::Sets,
        CrashWorkload::SmallChanges,
        CrashWorkload::LongChanges,
    ];
    let searches: u32 = workloads.into_iter().map(|workload| run_cold(workload, 2)).sum();
    assert!(searches > 0 || !eagle_tests::runs_all_seeds(), "no head was stale");
}

#[test]
#[ignore = "slow"]
fn a_cold_recovery_keeps_the_order_of_elements() {
    // The numbers of unpacked items come from the checkpoint, and replay maintains them.
    for workload in [CrashWorkload::Ordered, CrashWorkload::Streams, CrashWorkload::Documents] {
        run_cold(workload, 1);
    }
}

#[test]
#[ignore = "slow"]
fn a_cold_recovery_keeps_large_strings_and_no_removed_keys() {
    // Flushes and shared tombstones remove keys of the checkpoint, and chunks are stale.
    let removing = [CrashWorkload::FillAndFlush, CrashWorkload::Sessions];
    for workload in removing.into_iter().chain([CrashWorkload::LargeStrings]) {
        run_cold(workload, 1);
    }
}

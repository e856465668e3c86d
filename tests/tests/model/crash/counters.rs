//! Crashes of a shard whose counters pass the limits of their fields.

use eagle_pmem::CollectionId;
use eagle_tests::{
    crash_storage::{FileStorage, InjectedBug},
    first_seeds,
};

use super::{CrashFixture, CrashWorkload};

#[test]
fn a_shard_recovers_where_ids_become_wide_and_checkpoint_numbers_wrap() {
    // It has old values with the lowest ids, which the first wide ones must not be taken for.
    use CrashWorkload::{All, LargeStrings, LongChanges, Ordered, Sets, SmallChanges};
    for seed in first_seeds(6, 0..24) {
        let workload =
            [SmallChanges, Sets, All, LongChanges, LargeStrings, Ordered][seed as usize % 6];
        let mut fixture = CrashFixture::<FileStorage>::new(seed, workload, InjectedBug::None);
        fixture.recovers_cold = seed % 4 == 2;
        for _ in 0..8 {
            let result = fixture.run(15).and_then(|()| fixture.crash());
            result.unwrap_or_else(|error| panic!("EAGLE_SEED={seed}: {error}"));
            fixture.shard.advance_counters((1 << CollectionId::NARROW_BITS) - 3, u32::MAX);
        }
    }
}

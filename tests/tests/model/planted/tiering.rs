//! The mutations of tiering.

use super::errors::{DetectingTest, SourceMutation};

const PIPELINES: DetectingTest = DetectingTest {
    file: "tests/tests/model/tiering/requests.rs",
    target: "--test model",
    name: "tiering::requests::pipelines_on_cold_keys_keep_their_order",
};
const REUSE: DetectingTest = DetectingTest {
    name: "tiering::requests::a_reused_extent_never_shows_its_old_records",
    ..PIPELINES
};
const CRASHES: DetectingTest = DetectingTest {
    file: "tests/tests/model/transactions.rs",
    target: "--test model",
    name: "transactions::whole_transactions_survive_crashes_while_they_wait_for_reads",
};
const BACKGROUND: DetectingTest = DetectingTest {
    file: "tests/tests/model/tiering/background/random.rs",
    target: "--test model",
    name: "tiering::background::random::\
           background_work_on_cold_extents_never_stalls_and_survives_crashes",
};

/// Mutations of the record cache, of the requests that wait for it, and of background work.
pub(crate) const MUTATIONS: &[SourceMutation] = &[
    SourceMutation {
        name: "an extent becomes cold before it is synced",
        file: "eagle-pmem/src/log/cold/mod.rs",
        original: "self.is_recovered()\n            && self.is_compactable(id)",
        mutated: "self.is_recovered() && self.extents.get(id).state == ExtentState::Sealed",
        found_by: REUSE,
    },
    SourceMutation {
        name: "a cached copy outlives its extent",
        file: "eagle-pmem/src/log/cold/mod.rs",
        original: "self.extents.get(self.extent_of(offset)).sequence",
        mutated: "self.extents.get(self.extent_of(offset)).sequence.min(1)",
        found_by: REUSE,
    },
    SourceMutation {
        name: "a pinned copy leaves the cache",
        file: "eagle-pmem/src/log/cold/cache.rs",
        original: "self.get_mut(offset).expect(\"it was found above\").copy = Some(moved);",
        mutated: "self.get_mut(offset).expect(\"it was found above\").copy = None;",
        found_by: DetectingTest {
            file: "eagle-pmem/src/log/cold/cache.rs",
            target: "--package eagle-pmem --lib",
            name: "log::cold::cache::tests::eviction_keeps_the_copies_that_are_pinned_or_used_again",
        },
    },
    SourceMutation {
        name: "Prepare passes a request that waits for the disk",
        file: "eagle-node/src/core/tiering/parked.rs",
        original: "!is_ordered(request.kind)",
        mutated: "!is_ordered(request.kind) || request.kind == RequestKind::Prepare",
        found_by: CRASHES,
    },
    SourceMutation {
        name: "a command in memory passes one of its client that waits for the disk",
        file: "eagle-node/src/core/tiering/parked.rs",
        original: "!has_queue && plan::is_ready_or_sliced(&core.engine.shard, context)",
        mutated: "plan::is_ready_or_sliced(&core.engine.shard, context)",
        found_by: PIPELINES,
    },
    SourceMutation {
        name: "a script's write that has waited for the disk is not part of its transaction",
        file: "eagle-node/src/core/tiering/parked.rs",
        original: "core.enlist_shard(from, request.conn);",
        mutated: "let _ = from;",
        found_by: CRASHES,
    },
    SourceMutation {
        name: "an expiry is lost when its extent becomes cold",
        file: "eagle-shard/src/memory/expire.rs",
        original: "Some(self.walker.expiries.bound_for(&self.log, offset, keys, now))",
        mutated: "Some(UnixMs::MAX.0)",
        found_by: BACKGROUND,
    },
];

//! The mutations of the rule for the readers of a log, and another read of freed memory.

use super::errors::{DetectingTest, SourceMutation};

const OVERLAPS: DetectingTest = DetectingTest {
    file: "tests/tests/model/tiering/readers.rs",
    target: "--test model",
    name: "tiering::readers::overlapping_readers_change_no_record",
};
const SNAPSHOTS: DetectingTest = DetectingTest {
    file: "eagle-shard/src/persistence/snapshot/tests.rs",
    target: "--package eagle-shard --lib",
    name: "persistence::snapshot::tests::a_snapshot_releases_what_it_has_passed",
};
const UNMAPS: DetectingTest = DetectingTest {
    file: "eagle-pmem/src/log/cold/remap.rs",
    target: "--package eagle-pmem --lib",
    name: "log::cold::remap::tests::a_view_reads_from_the_file_what_has_left_memory",
};

pub(super) const MUTATIONS: &[SourceMutation] = &[
    SourceMutation {
        name: "a snapshot reads an extent that it has released",
        file: "eagle-shard/src/persistence/snapshot.rs",
        original: "order::step_of(&self.shard.log, db, keys[0].1)",
        mutated: "order::step_of(&self.shard.log, db, keys[0].1) + 1",
        found_by: SNAPSHOTS,
    },
    SourceMutation {
        name: "a command reads an extent that was freed",
        file: "eagle-pmem/src/log/pin.rs",
        original: "Some(extent.sequence) < it.brief_below",
        mutated: "Some(extent.sequence + 1) < it.brief_below",
        found_by: OVERLAPS,
    },
    SourceMutation {
        name: "a freed extent does not wait for its references",
        file: "eagle-pmem/src/log/pin.rs",
        original: "!pins.has(&run, VIEWS | REFERENCES)",
        mutated: "!pins.has(&run, VIEWS)",
        found_by: OVERLAPS,
    },
    SourceMutation {
        name: "a snapshot unmaps an extent that is in memory",
        file: "eagle-pmem/src/log/pin/rule.rs",
        original: "is_own && has(ON_DISK)",
        mutated: "is_own",
        found_by: OVERLAPS,
    },
    SourceMutation {
        name: "a snapshot unmaps an extent that it does not pin",
        file: "eagle-pmem/src/log/pin/rule.rs",
        original: "guard.owns(index) == Some(true)",
        mutated: "true",
        found_by: UNMAPS,
    },
    SourceMutation {
        name: "the reply to a script's call is read after it was freed",
        file: "eagle-node/src/script/stack/calls.rs",
        original: "push_reply(stack, &*reply)",
        mutated: "{ let freed = (*reply).to_vec().as_ptr(); \
              std::hint::black_box(freed.read_volatile()); push_reply(stack, &*reply) }",
        found_by: DetectingTest {
            file: "tests/tests/server/sandbox/checkers.rs",
            target: "--test server",
            name: "sandbox::checkers::memcheck_finds_no_error_under_a_mixed_load",
        },
    },
];

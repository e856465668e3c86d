//! The mutations that drop a tombstone while a record that it deletes is left.

use super::errors::{DetectingTest, SourceMutation};

const BESIDE_COLD_DATA: DetectingTest = DetectingTest {
    file: "tests/tests/model/crash/tombstones.rs",
    target: "--test model",
    name: "crash::tombstones::no_removed_key_returns_beside_cold_data",
};

pub(crate) const MUTATIONS: &[SourceMutation] = &[
    SourceMutation {
        name: "a later death in a filtered extent is not added",
        file: "eagle-pmem/src/log/tombstone/filter.rs",
        original: "filter.insert(self.read(offset));",
        mutated: "",
        found_by: BESIDE_COLD_DATA,
    },
    SourceMutation {
        name: "the filter lacks the records that died before a checkpoint",
        file: "eagle-pmem/src/log/tombstone/filter.rs",
        original: "unmarked_bytes != self.extents.get(id).live_bytes",
        mutated: "false",
        found_by: BESIDE_COLD_DATA,
    },
    SourceMutation {
        name: "a tombstone ignores the extents that are not filtered",
        file: "eagle-pmem/src/log/tombstone.rs",
        original: "version < bounds.filtered_floor",
        mutated: "true",
        found_by: BESIDE_COLD_DATA,
    },
    SourceMutation {
        name: "an extent counts as filtered after its filter is discarded",
        file: "eagle-pmem/src/log/tombstone.rs",
        original: "Some(death.filter_generation) == self.filter_generation",
        mutated: "death.filter_generation > 0",
        found_by: BESIDE_COLD_DATA,
    },
    SourceMutation {
        name: "the newest of a key's tombstones is dropped with the others",
        file: "eagle-pmem/src/log/tombstone/filter.rs",
        original: "newest.0 > version",
        mutated: "newest.0 >= version",
        found_by: BESIDE_COLD_DATA,
    },
];

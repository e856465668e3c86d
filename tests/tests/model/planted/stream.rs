//! Mutations of the order of the replication stream, and of its offset.

use super::errors::{DetectingTest, SourceMutation};

const BACKGROUND: DetectingTest = DetectingTest {
    file: "tests/tests/model/replication_stream.rs",
    target: "--test model",
    name: "replication_stream::a_background_expiry_is_propagated_before_later_commands",
};
const EVICTIONS: DetectingTest = DetectingTest {
    name: "replication_stream::evictions_are_propagated_to_replicas",
    ..BACKGROUND
};
const OFFSET: DetectingTest = DetectingTest {
    name: "replication_stream::the_offset_covers_a_transaction_whose_end_is_still_queued",
    ..BACKGROUND
};

/// The mutations.
pub(crate) const MUTATIONS: &[SourceMutation] = &[
    SourceMutation {
        name: "an expiry in the background is propagated with the next command",
        file: "eagle-node/src/engine/admission.rs",
        original: "self.propagate_removals();",
        mutated: "",
        found_by: BACKGROUND,
    },
    SourceMutation {
        name: "an eviction before a command is propagated twice",
        file: "eagle-node/src/engine/replication/mod.rs",
        original: "std::mem::take(&mut stream.propagated_removals)",
        mutated: "stream.propagated_removals = 0; 0",
        found_by: EVICTIONS,
    },
    SourceMutation {
        name: "the offset omits a transaction whose end is queued",
        file: "eagle-node/src/shared/replication/replicas.rs",
        original: "self.buffered.load(Ordering::Acquire)",
        mutated: "0",
        found_by: OFFSET,
    },
];

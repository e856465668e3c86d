//! Mutations of the order of the replication stream, and of its offset.

use super::errors::{DetectingTest, SourceMutation};

const BACKGROUND: DetectingTest = DetectingTest {
    file: "tests/tests/model/replication_stream.rs",
    target: "--test model",
    name: "replication_stream::a_background_expiry_is_propagated_before_later_commands",
};
const OFFSET: DetectingTest = DetectingTest {
    name: "replication_stream::the_offset_covers_a_transaction_whose_end_is_still_queued",
    ..BACKGROUND
};

/// The mutations.
pub(crate) const MUTATIONS: &[SourceMutation] = &[
    SourceMutation {
        name: "an expiry in the background is propagated with the next command",
        file: "eagle-node/src/engine/removals.rs",
        original: "self.collect_changes();\n        result",
        mutated: "result",
        found_by: BACKGROUND,
    },
    SourceMutation {
        name: "the offset omits a transaction whose end is queued",
        file: "eagle-node/src/shared/replication/replicas.rs",
        original: "self.buffered.load(Ordering::Acquire)",
        mutated: "0",
        found_by: OFFSET,
    },
];

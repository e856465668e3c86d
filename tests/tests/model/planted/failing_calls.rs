//! Mutations of the rules for failed system calls.

use super::errors::{DetectingTest, SourceMutation};

const CHOSEN_CALLS: DetectingTest = DetectingTest {
    file: "tests/tests/server/failing_calls/mod.rs",
    target: "--test server",
    name: "failing_calls::the_calls_that_data_depends_on_may_fail",
};

/// The mutations.
pub(crate) const MUTATIONS: &[SourceMutation] = &[
    SourceMutation {
        name: "any error counts as a missing file",
        file: "eagle-node/src/file_ops.rs",
        original: "matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)",
        mutated: "true",
        found_by: CHOSEN_CALLS,
    },
    SourceMutation {
        name: "a file stays replaced although its sync has failed",
        file: "eagle-node/src/file_ops.rs",
        original: "change(before.as_deref())",
        mutated: "Ok(())",
        found_by: CHOSEN_CALLS,
    },
];

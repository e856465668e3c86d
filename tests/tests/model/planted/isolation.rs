//! The mutations of isolation: what may get into the middle of a transaction, or of its reply.

use super::errors::{DetectingTest, SourceMutation};

const YIELDING: DetectingTest = DetectingTest {
    file: "tests/tests/model/paths/turns/isolation/mod.rs",
    target: "--test model",
    name: "paths::turns::isolation::yielding_commands_have_a_serial_order",
};

pub(crate) const MUTATIONS: &[SourceMutation] = &[
    SourceMutation {
        name: "isolation: a woken client ignores the locks of its other keys",
        file: "eagle-node/src/core/blocked/keys.rs",
        original: "self.key_hashes.len() > 1",
        mutated: "false",
        found_by: YIELDING,
    },
    SourceMutation {
        name: "isolation: a command overtakes a woken client that waits for a lock",
        file: "eagle-node/src/engine/locks.rs",
        original: "key == COUPLED_KEYS && (exclusive > 0 || writes && shared > 0)",
        mutated: "false",
        found_by: YIELDING,
    },
    SourceMutation {
        name: "isolation: an invalidation overtakes the reply of a woken reader",
        file: "eagle-node/src/core/blocked/serving.rs",
        original: "self.may_cache_reply(waiter)",
        mutated: "false",
        found_by: YIELDING,
    },
    SourceMutation {
        name: "isolation: a push message goes between the parts of a reply",
        file: "eagle-node/src/core/connection/replies/parts.rs",
        original: "self.defer_push(bytes);",
        mutated: "self.out.extend_from_slice(bytes);",
        found_by: YIELDING,
    },
];

//! Mutations that let a reply leave before the data that it shows is durable.

use super::errors::{DetectingTest, SourceMutation};

const SOCKET_BYTES: DetectingTest = DetectingTest {
    file: "tests/tests/model/socket_bytes.rs",
    target: "--test model",
    name: "socket_bytes::no_byte_shows_a_write_that_a_crash_or_failover_loses",
};

pub(crate) const MUTATIONS: &[SourceMutation] = &[
    SourceMutation {
        name: "early reply: only the last byte of a transaction waits",
        file: "eagle-node/src/core/connection/replies/parts.rs",
        original: "self.add_gate(from, commit);",
        mutated: "self.add_gate(self.out.len().saturating_sub(1).max(from), commit);",
        found_by: SOCKET_BYTES,
    },
    SourceMutation {
        name: "early reply: no key is dirty on persistent memory",
        file: "eagle-node/src/engine/execute.rs",
        original: "self.is_durable && context.meta.spec.writes()",
        mutated: "false",
        found_by: SOCKET_BYTES,
    },
    SourceMutation {
        name: "early reply: readers do not wait for a single shard's prepare record",
        file: "eagle-node/src/engine/transactions.rs",
        original: "!participant.is_multi_shard",
        mutated: "false",
        found_by: SOCKET_BYTES,
    },
    SourceMutation {
        name: "early reply: only the end of a reply in pieces waits",
        file: "eagle-node/src/core/connection/replies/pieces.rs",
        original: "self.gate_at_end(gate);",
        mutated: "",
        found_by: DetectingTest {
            file: "eagle-node/src/core/connection/replies/tests.rs",
            target: "--package eagle-node --lib",
            name: "core::connection::replies::tests::pieces_leave_when_their_copies_would",
        },
    },
];

//! Mutations of the key journal and of the rewind of a former primary. The group simulator detects
//! them by keys that differ, or by a full sync that was not needed.

use super::errors::{DetectingTest, SourceMutation};

const UNDISTURBED: DetectingTest = DetectingTest {
    file: "tests/tests/model/rewind.rs",
    target: "--test model",
    name: "rewind::a_former_primary_gets_the_keys_of_its_successor_without_a_full_sync",
};
const INTERRUPTED: DetectingTest =
    DetectingTest { name: "rewind::no_fault_during_a_rewind_leaves_different_keys", ..UNDISTURBED };
const FLUSHED: DetectingTest = DetectingTest {
    name: "rewind::a_flush_on_either_side_of_a_failover_leaves_no_different_keys",
    ..UNDISTURBED
};

const CHANGED_KEYS: &str = "eagle-node/src/replication/rewind/changed_keys.rs";
const JOURNAL: &str = "eagle-node/src/shared/replication/key_journal.rs";
const RECORDER: &str = "eagle-node/src/engine/replication/journal.rs";
const SUCCESSOR: &str = "eagle-node/src/replication/primary/rewind.rs";

pub(crate) const MUTATIONS: &[SourceMutation] = &[
    SourceMutation {
        name: "a rewind omits the former primary's own keys",
        file: "eagle-node/src/replication/rewind/mod.rs",
        original: "keys.insert((db, key.to_vec()));",
        mutated: "",
        found_by: UNDISTURBED,
    },
    SourceMutation {
        name: "a rewind starts at a journal point after the branch",
        file: JOURNAL,
        original: "*at <= offset",
        mutated: "true",
        found_by: UNDISTURBED,
    },
    SourceMutation {
        name: "a rewind starts at a journal point within a transaction",
        file: RECORDER,
        original: "engine.locks.is_empty() && engine.transactions.is_empty()",
        mutated: "true",
        found_by: UNDISTURBED,
    },
    SourceMutation {
        name: "a rewind starts at a journal point that the log has not reached",
        file: RECORDER,
        original: "*position <= written",
        mutated: "true",
        found_by: UNDISTURBED,
    },
    SourceMutation {
        name: "a rewind's journal is discarded at a restart",
        file: RECORDER,
        original: "journal.is_some_and(|it| it.has_points())",
        mutated: "false",
        found_by: UNDISTURBED,
    },
    SourceMutation {
        name: "a rewind starts at a journal point of another stream",
        file: JOURNAL,
        original: "*of == stream",
        mutated: "true",
        found_by: INTERRUPTED,
    },
    SourceMutation {
        name: "a rewind ignores a flush of the former primary",
        file: RECORDER,
        original: "change.key.is_empty()",
        mutated: "false",
        found_by: FLUSHED,
    },
    SourceMutation {
        name: "a rewind ignores a flush of the successor",
        file: CHANGED_KEYS,
        original: "keys.peek().ok_or_else(unknown)?;",
        mutated: "",
        found_by: FLUSHED,
    },
    SourceMutation {
        name: "a rewind that is impossible does not become a full sync",
        file: SUCCESSOR,
        original: "!state.files.iter().any(|(formats, _)| *formats == SyncFormats::REWIND)",
        mutated: "false",
        found_by: FLUSHED,
    },
    SourceMutation {
        name: "a rewind omits the last command before its snapshot",
        file: SUCCESSOR,
        original: "self.branch_offset(link)?..end",
        mutated: "self.branch_offset(link)?..end - 1",
        found_by: UNDISTURBED,
    },
    SourceMutation {
        name: "a rewind ignores the database of the successor's writes",
        file: CHANGED_KEYS,
        original: "*db = db_at(1)?;",
        mutated: "",
        found_by: UNDISTURBED,
    },
    SourceMutation {
        name: "a rewind omits the destination of MOVE",
        file: CHANGED_KEYS,
        original: "self.add((db_at(2)?, &args[1]));",
        mutated: "",
        found_by: UNDISTURBED,
    },
    SourceMutation {
        name: "a rewind omits the destination of COPY",
        file: CHANGED_KEYS,
        original: "self.add((db_at(at + 1)?, &args[2]));",
        mutated: "",
        found_by: UNDISTURBED,
    },
];

//! The mutations by which several shards no longer act as one server.

use super::errors::{DetectingTest, SourceMutation};

const WORK: DetectingTest = DetectingTest {
    file: "tests/tests/model/paths/work.rs",
    target: "--test model",
    name: "paths::work::a_script_deletes_by_pattern_without_ticks",
};
const EVICTION: DetectingTest = DetectingTest {
    file: "tests/tests/model/paths/eviction.rs",
    name: "paths::eviction::the_best_victims_of_the_node_go_first",
    ..WORK
};

pub(crate) const MUTATIONS: &[SourceMutation] = &[
    SourceMutation {
        name: "what a core writes after its commit waits for a tick",
        file: "eagle-node/src/core/rpc/serve.rs",
        original: "self.ongoing.has_run_since_commit = true;",
        mutated: "",
        found_by: WORK,
    },
    SourceMutation {
        name: "a key wakes the next client when the first has to lock again",
        file: "eagle-node/src/core/rpc/serve.rs",
        original: "!meta.locks_again",
        mutated: "true",
        found_by: DetectingTest {
            name: "paths::work::a_job_costs_the_same_however_many_workers_wait",
            ..WORK
        },
    },
    SourceMutation {
        name: "a shard evicts although another has colder keys",
        file: "eagle-shard/src/memory/evict/rating.rs",
        original: "own.coldness < coldness_min",
        mutated: "false",
        found_by: EVICTION,
    },
    SourceMutation {
        name: "a value that moves to another shard counts twice",
        file: "eagle-shard/src/memory/transit.rs",
        original: "bytes >= VALUE_BYTES_MIN",
        mutated: "false",
        found_by: DetectingTest {
            name: "paths::eviction::a_value_that_moves_to_another_shard_counts_once",
            ..EVICTION
        },
    },
];

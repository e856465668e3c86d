//! Mutations of the rules for power failures in a replication group, and for replicas that lag.

use super::errors::{DetectingTest, SourceMutation};

const OUTAGE: DetectingTest = DetectingTest {
    file: "tests/tests/model/failover/power_loss.rs",
    target: "--test model",
    name: "failover::power_loss::synced_writes_survive_with_whichever_majority_returns",
};
const PROMISE: DetectingTest = DetectingTest {
    name: "failover::power_loss::no_reply_promises_a_sync_that_an_in_sync_replica_lacks",
    ..OUTAGE
};
const PRIMARY: DetectingTest = DetectingTest {
    name: "failover::power_loss::the_primary_wins_after_a_power_failure_of_all_nodes",
    ..OUTAGE
};
const CUT_OFF: DetectingTest = DetectingTest {
    name: "failover::power_loss::a_node_that_alone_has_lost_power_waits_for_those_that_are_cut_off",
    ..OUTAGE
};
const LAG: DetectingTest = DetectingTest {
    name: "failover::power_loss::writes_continue_without_a_replica_that_makes_no_progress",
    ..OUTAGE
};
const JOIN: DetectingTest = DetectingTest {
    file: "eagle-node/src/replication/primary/in_sync/tests.rs",
    target: "--package eagle-node --lib",
    name: "replication::primary::in_sync::tests::a_replica_joins_only_with_all_promised_syncs",
};

/// The mutations.
pub(crate) const MUTATIONS: &[SourceMutation] = &[
    SourceMutation {
        name: "a synced reply does not wait for the syncs of replicas",
        file: "eagle-node/src/replication/primary/in_sync.rs",
        original: "all.min(progress.synced_offset)",
        mutated: "all.min(progress.offset?)",
        found_by: OUTAGE,
    },
    SourceMutation {
        name: "WAITAOF does not wait for the syncs of replicas",
        file: "eagle-node/src/core/rpc/gated.rs",
        original: "replicas.batch_for_read(std::iter::empty(), true, level)",
        mutated: "0",
        found_by: PROMISE,
    },
    SourceMutation {
        name: "a synced read does not wait for the syncs of replicas",
        file: "eagle-node/src/engine/execute.rs",
        original: "(context.key_hashes(engine.hash_seed), &context.meta)",
        mutated: "(context.key_hashes(engine.hash_seed), &super::request::RequestMeta {
            durability: crate::engine::durability::commit_gate::DurabilityLevel::Written,
            ..context.meta
        })",
        found_by: PROMISE,
    },
    SourceMutation {
        name: "a replica reports all that it has applied as synced",
        file: "eagle-node/src/replication/replica/fsync_ack.rs",
        original: "self.always_since.is_some_and(|since| since <= self.synced_offset)",
        mutated: "true",
        found_by: OUTAGE,
    },
    SourceMutation {
        name: "a node leaves the in-sync set after a power failure",
        file: "eagle-node/src/cluster/failover/pool_check.rs",
        original: "own != known && !incarnation::is_stale(own, known)",
        mutated: "own != known && false",
        found_by: OUTAGE,
    },
    SourceMutation {
        name: "a replica is preferred to the primary after a power failure",
        file: "eagle-node/src/cluster/failover/power_loss.rs",
        original: "(*node == group.primary, status.replication_offset)",
        mutated: "(true, status.replication_offset)",
        found_by: PRIMARY,
    },
    SourceMutation {
        name: "a node that has lost power does not wait for one that is cut off",
        file: "eagle-node/src/cluster/failover/power_loss.rs",
        original: "!is_majority_outage",
        mutated: "!is_majority_outage && false",
        found_by: CUT_OFF,
    },
    SourceMutation {
        name: "a replica that receives nothing stays in sync",
        file: "eagle-node/src/replication/primary/in_sync.rs",
        original: "self.apply_lag.lag_ms(now_ms) >= LAG_TIMEOUT_MS",
        mutated: "false",
        found_by: LAG,
    },
    SourceMutation {
        name: "a replica that lags delays replies by trying to join",
        file: "eagle-node/src/replication/primary/in_sync.rs",
        original: "progress.keeps_up(now_ms)",
        mutated: "true",
        found_by: LAG,
    },
    SourceMutation {
        name: "a replica joins before it has synced what was promised",
        file: "eagle-node/src/replication/primary/in_sync.rs",
        original: "progress.synced_offset >= self.client_synced_offset",
        mutated: "true",
        found_by: JOIN,
    },
];

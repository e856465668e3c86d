//! The mutations of direct transactions (`eagle-node/src/core/hold`).

use super::errors::{DetectingTest, SourceMutation};

const CRASHES: DetectingTest = DetectingTest {
    file: "tests/tests/model/transactions.rs",
    target: "--test model",
    name: "transactions::whole_direct_transactions_survive_crashes",
};
const MIDWAY: DetectingTest = DetectingTest {
    file: "tests/tests/model/holds.rs",
    target: "--test model",
    name: "holds::transactions_stay_atomic_when_they_take_their_locks_midway",
};
const UNWRITTEN: DetectingTest = DetectingTest {
    name: "holds::unwritten_parts_delay_the_reply_and_lock_only_their_keys",
    ..MIDWAY
};
const WATCH: DetectingTest =
    DetectingTest { name: "holds::a_change_to_a_watched_key_on_a_held_core_aborts_exec", ..MIDWAY };
const STREAM: DetectingTest = DetectingTest {
    file: "tests/tests/model/replication_stream.rs",
    target: "--test model",
    name: "replication_stream::applying_the_stream_reproduces_the_data",
};
const PIPELINES: DetectingTest = DetectingTest {
    file: "tests/tests/model/holds/pipelines.rs",
    target: "--test model",
    name: "holds::pipelines::a_blocked_client_is_served_between_the_commands_of_a_batch",
};
const SYNCED: DetectingTest = DetectingTest {
    file: "tests/tests/model/holds/synced.rs",
    target: "--test model",
    name: "holds::synced::no_power_loss_takes_what_a_synced_reply_has_shown",
};
const DIRECT: &str = "eagle-node/src/core/hold/direct.rs";

pub(crate) const MUTATIONS: &[SourceMutation] = &[
    SourceMutation {
        name: "a direct transaction writes no markers",
        file: DIRECT,
        original: "writers.len() > 1",
        mutated: "false",
        found_by: CRASHES,
    },
    SourceMutation {
        name: "a direct transaction writes no commit record",
        file: DIRECT,
        original: "core.engine.shard.append_transaction_commit(transaction);",
        mutated: "let _ = transaction;",
        found_by: CRASHES,
    },
    SourceMutation {
        name: "a direct transaction replies before its parts are written",
        file: DIRECT,
        original: "writers.iter().all(|id| commit_now(core_at(home, id), now))",
        mutated: "true",
        found_by: UNWRITTEN,
    },
    SourceMutation {
        name: "a direct transaction ignores locked keys",
        file: DIRECT,
        original: "core.engine.locks.must_wait(kind, plan.writes(), client, \
                   plan.hashes_on(id))",
        mutated: "core.engine.locks.must_wait(kind, plan.writes(), client, [])",
        found_by: MIDWAY,
    },
    SourceMutation {
        name: "a direct transaction begins before its client's last unlock has arrived",
        file: DIRECT,
        original: "core_at(home, id).peers.links[from.index()].unlocks_served.get(conn) != sent",
        mutated: "false",
        found_by: MIDWAY,
    },
    SourceMutation {
        name: "a direct transaction that takes its locks leaves its writes unmarked",
        file: DIRECT,
        original: "mark.as_ref().filter(|_| writers.contains(id))",
        mutated: "mark.as_ref().filter(|mark| writers.contains(id) \
                  && mark.step != TransactionStep::PieceEnd)",
        found_by: MIDWAY,
    },
    SourceMutation {
        name: "a direct transaction leaves its blocked clients to the end of the turn",
        file: DIRECT,
        original: "core.serve_ready_keys(now);",
        mutated: "let _ = now;",
        found_by: PIPELINES,
    },
    SourceMutation {
        name: "a direct transaction checks only the watched keys of its own core",
        file: "eagle-node/src/core/hold/watch.rs",
        original: "home.colocation.shard_of_key(key)",
        mutated: "client.0",
        found_by: WATCH,
    },
    SourceMutation {
        name: "a direct transaction leaves its changes in the streams of the held cores",
        file: "eagle-node/src/core/hold/mod.rs",
        original: "home.engine.replication.take_pending_from(&mut core.engine.replication);",
        mutated: "let _ = core;",
        found_by: STREAM,
    },
    SourceMutation {
        name: "a synced reply does not wait for the syncs of held shards",
        file: DIRECT,
        original: "unsynced.map_or(0, |_| sync_round::require_round(&mut home.engine))",
        mutated: "0",
        found_by: SYNCED,
    },
    SourceMutation {
        name: "a synced reply does not wait for what it has read on a held shard",
        file: DIRECT,
        original: "core.engine.read_log_position(context)",
        mutated: "None",
        found_by: SYNCED,
    },
    SourceMutation {
        name: "a synced transaction writes no markers where it has read unsynced data",
        file: DIRECT,
        original: "core_at(home, *id).engine.gate.is_dirty(level)",
        mutated: "false",
        found_by: SYNCED,
    },
    SourceMutation {
        name: "a synced reply waits only for the position before the holder's markers",
        file: DIRECT,
        original: "current(home).level == DurabilityLevel::Synced && writers.contains(home.id)",
        mutated: "false",
        found_by: SYNCED,
    },
    SourceMutation {
        name: "a sync round misses the parts of direct transactions",
        file: DIRECT,
        original: "core.shared.sync_positions.require(core.id, position);",
        mutated: "let _ = position;",
        found_by: SYNCED,
    },
    SourceMutation {
        name: "a sync round misses the parts of transactions with locks",
        file: "eagle-node/src/engine/transactions.rs",
        original: "self.shared.sync_positions.require(self.id, durable_position.position);",
        mutated: "let _ = durable_position;",
        found_by: DetectingTest {
            name: "holds::synced::a_synced_read_waits_for_all_parts_of_a_transaction_with_locks",
            ..SYNCED
        },
    },
    SourceMutation {
        name: "a batch that waits for its writes sends its earlier replies",
        file: "eagle-node/src/core/hold/batch.rs",
        original: "replies.withhold(reply_bytes);",
        mutated: "replies.withhold(reply_bytes.min(0));",
        found_by: DetectingTest {
            name: "holds::pipelines::no_reply_of_a_batch_is_sent_before_all_its_writes",
            ..PIPELINES
        },
    },
    SourceMutation {
        name: "a batch leaves its blocked clients to its end",
        file: "eagle-node/src/core/hold/batch.rs",
        original: "member.cores.iter().any(&mut has_ready_keys)",
        mutated: "member.cores.iter().take(0).any(&mut has_ready_keys)",
        found_by: PIPELINES,
    },
    SourceMutation {
        name: "later requests overtake a shipped script that yields",
        file: "eagle-node/src/core/transaction/shipping/proxy.rs",
        original: "home.engine.locks.block_client((from, request.conn));",
        mutated: "let _ = from;",
        found_by: DetectingTest {
            file: "tests/tests/model/holds/shipping.rs",
            name: "holds::shipping::later_requests_to_its_shard_wait_for_a_script_that_yields",
            ..PIPELINES
        },
    },
];

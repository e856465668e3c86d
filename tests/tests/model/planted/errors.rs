//! The mutation type, and the mutations of the transaction protocol.

/// A test that a mutation must fail.
#[derive(PartialEq, Eq)]
pub(crate) struct DetectingTest {
    pub(crate) file: &'static str,
    /// The target arguments of `cargo test`.
    pub(crate) target: &'static str,
    pub(crate) name: &'static str,
}

const CRASHES: DetectingTest = DetectingTest {
    file: "tests/tests/model/transactions.rs",
    target: "--test model",
    name: "transactions::whole_transactions_survive_crashes",
};
const WAITS: DetectingTest =
    DetectingTest { name: "transactions::a_reply_waits_for_each_shard_that_writes", ..CRASHES };
const LINEARIZABILITY: DetectingTest = DetectingTest {
    file: "tests/tests/model/linearizability.rs",
    target: "--test model",
    name: "linearizability::operations_have_an_order_that_explains_all_replies",
};
const ATOMICITY: DetectingTest = DetectingTest {
    file: "tests/tests/model/atomic.rs",
    target: "--test model",
    name: "atomic::nobody_sees_a_part_of_a_command",
};
const DECISIONS: DetectingTest = DetectingTest {
    file: "eagle-shard/src/persistence/recovery/tests.rs",
    target: "--package eagle-shard --lib",
    name: "persistence::recovery::tests::random_crashes_leave_whole_transactions",
};
const COMPACTION: DetectingTest = DetectingTest {
    file: "eagle-pmem/src/log/recover/tests.rs",
    target: "--package eagle-pmem --lib",
    name: "log::recover::tests::compaction_skips_unstable_transactions",
};

/// A source change that breaks a guarantee.
pub(crate) struct SourceMutation {
    pub(crate) name: &'static str,
    pub(crate) file: &'static str,
    /// Statements or an expression that occur exactly once in the file.
    pub(crate) original: &'static str,
    /// The faulty replacement.
    pub(crate) mutated: &'static str,
    pub(crate) found_by: DetectingTest,
}

/// Mutations of the transaction protocol (`eagle-node/src/core/transaction/commit.rs`).
pub(crate) const MUTATIONS: &[SourceMutation] = &[
    SourceMutation {
        name: "a shard responds before its prepare record is written",
        file: "eagle-node/src/core/transaction/commit.rs",
        original: "Some(self.engine.prepare(client, shards, request.meta.durability))",
        mutated: "self.engine.prepare(client, shards, request.meta.durability); None",
        found_by: CRASHES,
    },
    SourceMutation {
        name: "with 'sync always' a shard responds when its part is written, not synced",
        file: "eagle-node/src/core/transaction/commit.rs",
        original: "(fan_out.conn, fan_out.meta.durability)",
        mutated: "(fan_out.conn, RequestMeta::internal(DEL).durability)",
        found_by: WAITS,
    },
    SourceMutation {
        name: "the reply to EXEC waits for its own shard only",
        file: "eagle-node/src/core/transaction/commit.rs",
        original: "writers.iter().any(|shard| shard != self.id.0)",
        mutated: "!writers.contains(self.id.0)",
        found_by: WAITS,
    },
    SourceMutation {
        name: "what a shard writes for another core has no mark",
        file: "eagle-node/src/engine/transactions.rs",
        original: "if let Some(id) = transaction {
            self.shard.end_group(Some(&TransactionMark { id, step: TransactionStep::PieceEnd }));
        }",
        mutated: "if transaction.is_some() { self.shard.end_group(None); }",
        found_by: CRASHES,
    },
    SourceMutation {
        name: "the slices of a script are not one transaction",
        file: "eagle-node/src/engine/transactions.rs",
        original: "let id = self.transactions.coordinated[&conn].id;
            self.shard.end_group(Some(&TransactionMark { id, step: TransactionStep::PieceEnd }));",
        mutated: "self.shard.end_group(None);",
        found_by: CRASHES,
    },
    SourceMutation {
        name: "no Commit is written when keys are unlocked",
        file: "eagle-node/src/engine/transactions.rs",
        original: "self.shard.append_transaction_commit(participant.id);",
        mutated: "",
        found_by: CRASHES,
    },
    SourceMutation {
        name: "GET does not wait for a key that a transaction has locked",
        file: "eagle-node/src/engine/locks.rs",
        original: "self.is_taken(writes, key)",
        mutated: "self.locked.contains_key(&key) && (writes || kind.takes_locks())",
        found_by: LINEARIZABILITY,
    },
    SourceMutation {
        name: "MSET locks its keys as if it only read them",
        file: "eagle-node/src/core/transaction/per_shard.rs",
        original: "(batch.spec, scope)",
        mutated: "(crate::table::spec_by_name(\"mget\"), scope)",
        found_by: ATOMICITY,
    },
    SourceMutation {
        name: "a script with tagged keys locks nothing",
        file: "eagle-node/src/core/transaction/plan.rs",
        original: "LockedKeys::whole_shards(spec, self.sole_core(home))",
        mutated: "LockedKeys::new(spec, Vec::new())",
        found_by: DetectingTest {
            name: "atomic::nobody_sees_a_part_of_a_script_that_locks_one_shard",
            ..ATOMICITY
        },
    },
    SourceMutation {
        name: "keys are locked in any order",
        file: "eagle-node/src/core/locks.rs",
        original: "self.expect_responses(index, 1);",
        mutated: "if self.id.0 == 1 { nth = locks.shards.len() - 1 - nth; }
                  self.expect_responses(index, 1);",
        found_by: ATOMICITY,
    },
    SourceMutation {
        name: "an epoch ends before all shards have synced",
        file: "eagle-node/src/shared/epochs.rs",
        original: "is_synced.then(|| oldest.unwrap_or(epoch).min(epoch))",
        mutated: "Some(oldest.unwrap_or(epoch).min(epoch))",
        found_by: CRASHES,
    },
    SourceMutation {
        name: "an epoch takes transactions under way for stable",
        file: "eagle-node/src/engine/epoch.rs",
        original: "self.transactions.oldest_epoch().map_or(number, |oldest| oldest.min(number))",
        mutated: "number",
        found_by: DetectingTest {
            name: "transactions::a_script_that_outlasts_epochs_is_rolled_back",
            ..CRASHES
        },
    },
    SourceMutation {
        name: "transactions after a start have the names of transactions before it",
        file: "eagle-node/src/engine/durability/recovery.rs",
        original: "self.shared.epochs.raise_epoch(decision.epoch_max + 1);",
        mutated: "",
        found_by: CRASHES,
    },
    SourceMutation {
        name: "recovery counts a transaction of which one shard has its prepare record",
        file: "eagle-shard/src/persistence/recovery.rs",
        original: "writers.peek().is_some() && writers.all(is_present)",
        mutated: "writers.any(is_present)",
        found_by: CRASHES,
    },
    SourceMutation {
        name: "recovery forgets Commits",
        file: "eagle-shard/src/persistence/recovery.rs",
        original: "!transactions.is_complete(marker.id, &ends)",
        mutated: "false",
        found_by: CRASHES,
    },
    SourceMutation {
        name: "recovery takes back only the last piece of a transaction",
        file: "eagle-shard/src/persistence/recovery.rs",
        original: "markers[*at].step.ends_piece()",
        mutated: "matches!(markers[*at].step, TransactionStep::Prepare(_))",
        found_by: CRASHES,
    },
    SourceMutation {
        name: "compaction moves records of transactions that are not stable",
        file: "eagle-pmem/src/log/storage.rs",
        original: "extent.kind == ExtentKind::Compacted || self.is_before_unstable(extent.sequence)",
        mutated: "true",
        found_by: COMPACTION,
    },
    SourceMutation {
        name: "freed space is used again before transactions are stable",
        file: "eagle-pmem/src/sync/freed.rs",
        original: "first.is_some_and(|extent| {
            self.transactions_stable_to.is_some_and(|position| position < extent.freed_at)
        })",
        mutated: "{ let _ = first; false }",
        found_by: CRASHES,
    },
    SourceMutation {
        name: "recovery moves the end of each log once at most",
        file: "eagle-shard/src/persistence/recovery.rs",
        original: "if !has_moved {
            break;
        }",
        mutated: "break;",
        found_by: DECISIONS,
    },
];

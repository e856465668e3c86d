//! The mutation type, and the mutations of the transaction protocol.

/// A test that a mutation must fail.
#[derive(PartialEq, Eq)]
pub(crate) struct Test {
    pub(crate) file: &'static str,
    /// The target arguments of `cargo test`.
    pub(crate) target: &'static str,
    pub(crate) name: &'static str,
}

const CRASHES: Test = Test {
    file: "tests/tests/model/transactions.rs",
    target: "--test model",
    name: "transactions::whole_transactions_survive_crashes",
};
const WAITS: Test =
    Test { name: "transactions::a_reply_waits_for_each_shard_that_writes", ..CRASHES };
const ORDERS: Test = Test {
    file: "tests/tests/model/linearizability.rs",
    target: "--test model",
    name: "linearizability::operations_have_an_order_that_explains_all_replies",
};
const LOOKS: Test = Test {
    file: "tests/tests/model/atomic.rs",
    target: "--test model",
    name: "atomic::nobody_sees_a_part_of_a_command",
};
const DECISIONS: Test = Test {
    file: "eagle-shard/src/persistence/recovery/tests.rs",
    target: "--package eagle-shard --lib",
    name: "persistence::recovery::tests::random_crashes_leave_whole_transactions",
};
const COMPACTION: Test = Test {
    file: "eagle-pmem/src/log/recover/tests.rs",
    target: "--package eagle-pmem --lib",
    name: "log::recover::tests::compaction_passes_over_transactions_that_are_not_stable",
};

/// A source change that breaks a guarantee.
pub(crate) struct Planted {
    pub(crate) name: &'static str,
    pub(crate) file: &'static str,
    /// Statements or an expression that occur exactly once in the file.
    pub(crate) now: &'static str,
    /// The faulty replacement.
    pub(crate) then: &'static str,
    pub(crate) found_by: Test,
}

/// Mutations of the transaction protocol (`eagle-node/src/core/transaction/commit.rs`).
pub(crate) const ERRORS: &[Planted] = &[
    Planted {
        name: "a shard responds before its prepare record is written",
        file: "eagle-node/src/core/transaction/commit.rs",
        now: "self.respond_durable(from, request.request_id, args.bytes_len(), durable_position);",
        then: "let position = eagle_pmem::Position::default();
               let durable_position = DurablePosition { position, ..durable_position };
               self.respond_durable(from, request.request_id, args.bytes_len(), durable_position);",
        found_by: CRASHES,
    },
    Planted {
        name: "with 'sync always' a shard responds when its part is written, not synced",
        file: "eagle-node/src/core/transaction/commit.rs",
        now: "context_of(args.as_args(), level)",
        then: "context_of(args.as_args(), level.min(Level::Written))",
        found_by: WAITS,
    },
    Planted {
        name: "the reply to EXEC waits for its own shard only",
        file: "eagle-node/src/core/transaction/commit.rs",
        now: "writers.iter().any(|shard| shard != self.id.0)",
        then: "!writers.contains(self.id.0)",
        found_by: WAITS,
    },
    Planted {
        name: "what a shard writes for another core has no mark",
        file: "eagle-node/src/core/transaction/commit.rs",
        now: "if let Some(id) = transaction {
            self.shard.end_group(Some(&TransactionMark { id, step: TransactionStep::Write }));
        }",
        then: "if transaction.is_some() { self.shard.end_group(None); }",
        found_by: CRASHES,
    },
    Planted {
        name: "the slices of a script are not one transaction",
        file: "eagle-node/src/core/transaction/commit.rs",
        now: "let id = self.ongoing.transactions.coordinated[&conn].id;
            self.shard.end_group(Some(&TransactionMark { id, step: TransactionStep::Write }));",
        then: "self.shard.end_group(None);",
        found_by: CRASHES,
    },
    Planted {
        name: "no Commit is written when keys are unlocked",
        file: "eagle-node/src/core/transaction/commit.rs",
        now: "self.shard.append_commit(part.id);",
        then: "",
        found_by: CRASHES,
    },
    Planted {
        name: "GET does not wait for a key that a transaction has locked",
        file: "eagle-node/src/core/locks/table.rs",
        now: "self.locked.get(&key).is_some_and(|readers| writes || *readers == WRITER)",
        then: "self.locked.contains_key(&key) && (writes || kind.locks())",
        found_by: ORDERS,
    },
    Planted {
        name: "MSET locks its keys as if it only read them",
        file: "eagle-node/src/core/transaction/per_shard.rs",
        now: "LockedKeys::of(batch.spec, self.by_shard(keys))",
        then: "LockedKeys::of(table::named(\"mget\"), self.by_shard(keys))",
        found_by: LOOKS,
    },
    Planted {
        name: "a script with tagged keys locks nothing",
        file: "eagle-node/src/core/transaction/multi.rs",
        now: "LockedKeys::whole_shards(spec, [self.together.shard_of_slot(slot)])",
        then: "{ let _ = slot; LockedKeys::of(spec, Vec::new()) }",
        found_by: Test {
            name: "atomic::nobody_sees_a_part_of_a_script_that_locks_one_shard",
            ..LOOKS
        },
    },
    Planted {
        name: "keys are locked in any order",
        file: "eagle-node/src/core/locks/acquire.rs",
        now: "locks.shards.get(locked)",
        then: "locks.shards.iter().rev().nth(locked)
                   .filter(|_| self.id.0 == 1)
                   .or(locks.shards.get(locked).filter(|_| self.id.0 != 1))",
        found_by: LOOKS,
    },
    Planted {
        name: "an epoch ends before all shards have synced",
        file: "eagle-node/src/shared/epochs.rs",
        now: "is_synced.then(|| oldest.unwrap_or(epoch).min(epoch))",
        then: "Some(oldest.unwrap_or(epoch).min(epoch))",
        found_by: CRASHES,
    },
    Planted {
        name: "an epoch takes transactions under way for stable",
        file: "eagle-node/src/core/transaction/epoch.rs",
        now: "self.ongoing.transactions.oldest().map_or(number, |oldest| oldest.min(number))",
        then: "number",
        found_by: CRASHES,
    },
    Planted {
        name: "transactions after a start have the names of transactions before it",
        file: "eagle-node/src/core/durability/recovery.rs",
        now: "parts.epochs.raise(epochs.max().unwrap_or_default().max(noted) + 1);",
        then: "",
        found_by: CRASHES,
    },
    Planted {
        name: "recovery counts a transaction of which one shard has its prepare record",
        file: "eagle-shard/src/persistence/recovery.rs",
        now: "writers.peek().is_some() && writers.all(is_there)",
        then: "writers.any(is_there)",
        found_by: CRASHES,
    },
    Planted {
        name: "recovery forgets Commits",
        file: "eagle-shard/src/persistence/recovery.rs",
        now: "mark.step == TransactionStep::Commit && !transactions.is_whole(mark.id, &ends)",
        then: "false",
        found_by: CRASHES,
    },
    Planted {
        name: "recovery takes back only the last piece of a transaction",
        file: "eagle-shard/src/persistence/recovery.rs",
        now: "marks[*at].step != TransactionStep::Commit
                && !transactions.is_whole(marks[*at].id, &ends)",
        then: "matches!(marks[*at].step, TransactionStep::Prepare(_)) && !transactions.is_whole(marks[*at].id, &ends)",
        found_by: CRASHES,
    },
    Planted {
        name: "compaction moves records of transactions that are not stable",
        file: "eagle-pmem/src/log/storage.rs",
        now: "extent.kind == ExtentKind::Compacted || self.is_before_unstable(extent.sequence)",
        then: "true",
        found_by: COMPACTION,
    },
    Planted {
        name: "freed space is used again before transactions are stable",
        file: "eagle-pmem/src/sync/freed.rs",
        now: "first.is_some_and(|dying| self.stable_to.is_some_and(|position| position < dying.freed_at))",
        then: "{ let _ = first; false }",
        found_by: CRASHES,
    },
    Planted {
        name: "recovery moves the end of each log once at most",
        file: "eagle-shard/src/persistence/recovery.rs",
        now: "if !has_moved {
            break;
        }",
        then: "break;",
        found_by: DECISIONS,
    },
];

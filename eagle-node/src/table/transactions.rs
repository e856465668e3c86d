//! Command metadata of transactions: MULTI, EXEC, ...

use eagle_shard::spec::{Categories, Flags, Group, KeyFlags, KeySpec, Spec, Traits};

const ALWAYS: Flags = Flags::NOSCRIPT
    .union(Flags::LOADING)
    .union(Flags::STALE)
    .union(Flags::FAST)
    .union(Flags::ALLOW_BUSY);

const TRANSACTIONS: Spec = Spec {
    categories: Categories::TRANSACTION,
    group: Group::Transactions,
    complexity: "O(1)",
    ..Spec::BLANK
};

pub(crate) const ROWS: &[Spec] = &[
    Spec {
        name: "discard",
        arity: 1,
        flags: ALWAYS,
        since: "2.0.0",
        complexity: "O(N), when N is the number of queued commands",
        summary: "Discards a transaction.",
        ..TRANSACTIONS
    },
    Spec {
        name: "exec",
        traits: Traits::SHOWN_LAST,
        arity: 1,
        flags: Flags::NOSCRIPT.union(Flags::LOADING).union(Flags::STALE).union(Flags::SKIP_SLOWLOG),
        since: "1.2.0",
        complexity: "Depends on commands in the transaction",
        summary: "Executes all commands in a transaction.",
        ..TRANSACTIONS
    },
    Spec {
        name: "multi",
        arity: 1,
        flags: ALWAYS.union(Flags::NO_MULTI),
        since: "1.2.0",
        summary: "Starts a transaction.",
        ..TRANSACTIONS
    },
    Spec {
        name: "unwatch",
        arity: 1,
        flags: ALWAYS,
        since: "2.2.0",
        summary: "Forgets about watched keys of a transaction.",
        ..TRANSACTIONS
    },
    Spec {
        name: "watch",
        syntax: "key...",
        arity: -2,
        flags: ALWAYS.union(Flags::NO_MULTI),
        keys: &[KeySpec::rest(1, 1, KeyFlags::RO)],
        since: "2.2.0",
        complexity: "O(1) for every key.",
        summary: "Monitors changes to keys to determine the execution of a transaction.",
        ..TRANSACTIONS
    },
];

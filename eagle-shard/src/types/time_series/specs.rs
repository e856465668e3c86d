//! The rows of the command table.

use super::{GROUP, batch, options::after, read, rules, write};
use crate::{
    keyspace::relations::links::LinkScope,
    search::search_single_shard,
    spec::{
        AclCategories, CommandFlags, CommandRoute, CommandRunner, CommandSpec, CommandTraits,
        KeyFlags, KeySpec, MultiKeyPlan, ReplEffect, ReplyMerge, SearchKind, TimeClass, ValueReads,
        WorkBound,
    },
};

const BY_LABELS: CommandSpec = CommandSpec {
    flags: CommandFlags::READONLY,
    group: GROUP,
    since: "8.0.0",
    value_reads: ValueReads::Head,
    run: CommandRunner::Shard(search_single_shard),
    ..CommandSpec::BLANK
};
const READ: CommandSpec = CommandSpec {
    keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
    route: CommandRoute::Keys(MultiKeyPlan::Single),
    ..BY_LABELS
};
const WRITE: CommandSpec = CommandSpec {
    flags: CommandFlags::WRITE_DENYOOM,
    keys: &[KeySpec::one(1, KeyFlags::RW_UPDATE)],
    repl_effect: ReplEffect::Recorded,
    ..READ
};
const RULE: CommandSpec = CommandSpec {
    keys: &[KeySpec::one(1, KeyFlags::RW_ACCESS_UPDATE), KeySpec::one(2, KeyFlags::RW_UPDATE)],
    route: CommandRoute::Keys(MultiKeyPlan::Linked),
    ..WRITE
};

/// A spec with its function, and the test of whether that may follow links.
macro_rules! spec {
    ($base:ident, $command:expr, $applies:expr) => {
        CommandSpec {
            links: Some(&linked!($command, $applies)),
            keyspace_planner: Some(|shard, call| {
                batch::plan($command, shard, call, &mut LinkScope::default())
            }),
            run: CommandRunner::Shard(|shard, call| {
                batch::run($command, shard, call, &mut LinkScope::default())
            }),
            ..$base
        }
    };
}

/// A syntax with the options of a series, or with those of a range.
macro_rules! syntax {
    (series $head:literal) => {
        syntax!(settings concat!($head, " [ENCODING encoding]"))
    };
    (settings $head:expr) => {
        concat!(
            $head,
            " [RETENTION retention:integer] [CHUNK_SIZE size:integer] \
             [DUPLICATE_POLICY policy] [ignore: IGNORE milliseconds:integer difference:double] \
             [labels: LABELS {pairs: label text}...]"
        )
    };
    (range $head:literal, $tail:literal) => {
        concat!(
            $head,
            " [LATEST] [FILTER_BY_TS time:integer...] [values: FILTER_BY_VALUE min:double \
             max:double] [COUNT count:integer] [buckets: [ALIGN alignment] AGGREGATION aggregator \
             duration:integer [BUCKETTIMESTAMP edge] [EMPTY]]",
            $tail
        )
    };
}

const RANGES_SYNTAX: &str = syntax!(
    range "from to",
    " [EXCLUDEEMPTY] [labels: WITHLABELS | SELECTED_LABELS label...] FILTER matcher... \
     [group: GROUPBY label REDUCE aggregator]"
);

pub(super) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "ts.create",
        work: WorkBound::Arguments,
        syntax: syntax!(series "key"),
        arity: -2,
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        categories: AclCategories::FAST,
        summary: "Sets up an empty time series.",
        ..spec!(WRITE, write::create, |_| false)
    },
    CommandSpec {
        name: "ts.alter",
        work: WorkBound::Arguments,
        syntax: syntax!(settings "key"),
        arity: -2,
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Changes the options or the labels of a time series.",
        ..spec!(WRITE, write::alter, |_| false)
    },
    CommandSpec {
        name: "ts.add",
        work: WorkBound::Arguments,
        syntax: syntax!(series "key timestamp value:double [ON_DUPLICATE policy]"),
        arity: -4,
        complexity: "O(R) for R rules",
        summary: "Adds a sample to a time series, which is created if it is missing.",
        ..spec!(WRITE, write::add, |_| true)
    },
    CommandSpec {
        name: "ts.madd",
        work: WorkBound::Arguments,
        syntax: "{samples: key timestamp value:double}...",
        arity: -4,
        keys: &[KeySpec::rest(1, 3, KeyFlags::RW_UPDATE)],
        tips: &["request_policy:multi_shard"],
        route: CommandRoute::Split(ReplyMerge::PerKey),
        complexity: "O(N*R) for N samples and R rules",
        summary: "Adds samples to existing time series.",
        ..spec!(WRITE, write::add_many, |_| true)
    },
    CommandSpec {
        name: "ts.incrby",
        work: WorkBound::Arguments,
        syntax: syntax!(series "key value:double [TIMESTAMP timestamp]"),
        arity: -3,
        complexity: "O(R) for R rules",
        summary: "Adds a sample whose value is that of the latest one plus a number.",
        ..spec!(WRITE, write::increment::<1>, |_| true)
    },
    CommandSpec {
        name: "ts.decrby",
        work: WorkBound::Arguments,
        syntax: syntax!(series "key value:double [TIMESTAMP timestamp]"),
        arity: -3,
        complexity: "O(R) for R rules",
        summary: "Adds a sample whose value is that of the latest one minus a number.",
        ..spec!(WRITE, write::increment::<-1>, |_| true)
    },
    CommandSpec {
        name: "ts.del",
        work: WorkBound::Unbounded,
        syntax: "key from to",
        arity: 4,
        flags: CommandFlags::WRITE,
        traits: CommandTraits::ONLY_REMOVES,
        complexity: "O(N) for N samples in the range",
        summary: "Removes the samples in a range of time.",
        ..spec!(WRITE, write::delete, |_| true)
    },
    CommandSpec {
        name: "ts.createrule",
        work: WorkBound::Arguments,
        syntax: "source destination AGGREGATION aggregator duration:integer [alignment:integer]",
        arity: -6,
        complexity: "O(R) for R rules",
        categories: AclCategories::FAST,
        summary: "Makes a time series write aggregates of its new samples to another.",
        ..spec!(RULE, rules::create_rule, |_| true)
    },
    CommandSpec {
        name: "ts.deleterule",
        work: WorkBound::Arguments,
        syntax: "source destination",
        arity: 3,
        flags: CommandFlags::WRITE,
        traits: CommandTraits::ONLY_REMOVES,
        complexity: "O(R) for R rules",
        categories: AclCategories::FAST,
        summary: "Removes a compaction rule, and keeps its destination.",
        ..spec!(RULE, rules::delete_rule, |_| true)
    },
    CommandSpec {
        name: "ts.get",
        work: WorkBound::Arguments,
        syntax: "key [LATEST]",
        arity: -2,
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        categories: AclCategories::FAST,
        summary: "Reads the latest sample of a time series.",
        ..spec!(READ, read::get, |args| after(args, "LATEST").is_some())
    },
    CommandSpec {
        name: "ts.range",
        work: WorkBound::Offload(read::estimate_range),
        syntax: syntax!(range "key from to", ""),
        arity: -4,
        complexity: "O(N) for N samples in the range",
        summary: "Reads or aggregates the samples in a range of time.",
        ..spec!(READ, read::range::<false>, |args| after(args, "LATEST").is_some())
    },
    CommandSpec {
        name: "ts.revrange",
        work: WorkBound::Offload(read::estimate_range),
        syntax: syntax!(range "key from to", ""),
        arity: -4,
        complexity: "O(N) for N samples in the range",
        summary: "Reads or aggregates the samples in a range of time, latest first.",
        ..spec!(READ, read::range::<true>, |args| after(args, "LATEST").is_some())
    },
    CommandSpec {
        name: "ts.info",
        work: WorkBound::Unbounded,
        syntax: "key [DEBUG]",
        arity: -2,
        complexity: "O(R) for R rules",
        categories: AclCategories::FAST,
        summary: "Reports the size, options, labels and rules of a time series.",
        ..spec!(READ, read::info, |_| true)
    },
    CommandSpec {
        name: "ts.mget",
        work: WorkBound::Steps,
        syntax: "[LATEST] [labels: WITHLABELS | SELECTED_LABELS label...] FILTER matcher...",
        arity: -3,
        route: CommandRoute::Search(SearchKind::Labels("ts.mget")),
        complexity: "O(N) for N series with a label of the filter",
        summary: "Reads the latest sample of each time series with certain labels.",
        ..BY_LABELS
    },
    CommandSpec {
        name: "ts.mrange",
        work: WorkBound::Steps,
        syntax: RANGES_SYNTAX,
        arity: -5,
        route: CommandRoute::Search(SearchKind::Labels("ts.mrange")),
        complexity: "O(N) for N samples in the range",
        summary: "Reads a range of each time series with certain labels.",
        ..BY_LABELS
    },
    CommandSpec {
        name: "ts.mrevrange",
        work: WorkBound::Steps,
        syntax: RANGES_SYNTAX,
        arity: -5,
        route: CommandRoute::Search(SearchKind::Labels("ts.mrevrange")),
        complexity: "O(N) for N samples in the range",
        summary: "Reads a range of each time series with certain labels, latest first.",
        ..BY_LABELS
    },
    CommandSpec {
        name: "ts.queryindex",
        work: WorkBound::Steps,
        syntax: "matcher...",
        arity: -2,
        route: CommandRoute::Search(SearchKind::Labels("ts.queryindex")),
        complexity: "O(N) for N series with a label of the filter",
        summary: "Lists the time series with certain labels.",
        ..BY_LABELS
    },
];

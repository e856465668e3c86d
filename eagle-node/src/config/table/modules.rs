//! The directives of the modules that come with Redis 8. Those of a registered data type are in
//! its descriptor. Names and bounds follow `redis-full.conf`.
//!
//! A row is `live(name, syntax, default, field, help)` for a directive that takes effect, and
//! `long` adds its full description. `ConfigField::Search` has its name in `FT.CONFIG`. An `inert`
//! directive is accepted but has no effect, and an `unsupported` one accepts only its default.
//! `hidden` keeps it out of `CONFIG GET` patterns.

use eagle_shard::{spec::DirectiveRange, types::TYPES};

use super::{ConfigField, DirectiveSpec, inert, live, unsupported};
use crate::config::{format::ValueFormat, grammar::CustomSyntax};

const U32: i64 = u32::MAX as i64;
const MAX: i64 = i64::MAX;

const SCORERS: &[&str] = &[
    "BM25STD",
    "BM25STD.NORM",
    "BM25STD.TANH",
    "BM25",
    "TFIDF",
    "TFIDF.DOCNORM",
    "DISMAX",
    "DOCSCORE",
];

/// The effective directives come first, in the order of the generated configuration file.
#[rustfmt::skip]
pub(super) const MODULES: &[DirectiveSpec] = &[
    live("search-timeout", ValueFormat::Integer(0, MAX), "500", ConfigField::Search("TIMEOUT"),
        "milliseconds that a search may take, 0 for no limit")
        .long("How many milliseconds a search may take. 0 is no limit. Each search directive that \
               is set overrides, on this server, the value that FT.CONFIG SET has stored."),
    live("search-on-timeout", ValueFormat::Choice(&["return", "fail"]), "return",
        ConfigField::Search("ON_TIMEOUT"),
        "what a search does when it times out")
        .long("Whether a search that times out returns what it has found, or fails."),
    live("search-default-dialect", ValueFormat::Integer(1, 4), "1",
        ConfigField::Search("DEFAULT_DIALECT"),
        "query syntax of searches without DIALECT")
        .long("The version of the query syntax for searches without DIALECT."),
    live("search-default-scorer", ValueFormat::Choice(SCORERS), "BM25STD",
        ConfigField::Search("DEFAULT_SCORER"),
        "scoring function of searches without SCORER")
        .long("The scoring function for searches without SCORER."),
    live("search-min-prefix", ValueFormat::Integer(1, MAX), "1", ConfigField::Search("MINPREFIX"),
        "shortest prefix that a query may search for")
        .long("How many characters a prefix in a query must have."),
    live("search-max-search-results", ValueFormat::Integer(0, 1 << 31), "1000000",
        ConfigField::Search("MAXSEARCHRESULTS"),
        "results of FT.SEARCH at most")
        .long("How many results FT.SEARCH may return. 2147483648 is no limit."),
    live("search-max-aggregate-results", ValueFormat::Integer(0, 1 << 31), "2147483648",
        ConfigField::Search("MAXAGGREGATERESULTS"),
        "results of FT.AGGREGATE at most")
        .long("How many results FT.AGGREGATE may return. 2147483648 is no limit."),
    live("search-cursor-max-idle", ValueFormat::Integer(1, MAX), "300000",
        ConfigField::Search("CURSOR_MAX_IDLE"),
        "milliseconds until an idle cursor is deleted")
        .long("After how many milliseconds an idle cursor of FT.AGGREGATE is deleted, at the \
               latest."),

    unsupported("search-ext-load", ValueFormat::Text, "",
        "search extensions cannot be loaded; remove the directive").startup_only(),

    inert("search-_bg-index-mem-pct-thr", ValueFormat::Integer(0, 100), "100").hidden(),
    inert("search-_bg-index-oom-pause-time", ValueFormat::Integer(0, U32), "0").hidden(),
    inert("search-_free-resource-on-thread", ValueFormat::Flag, "yes").hidden(),
    inert("search-_numeric-compress", ValueFormat::Flag, "no").hidden(),
    inert("search-_numeric-ranges-parents", ValueFormat::Integer(0, 2), "0").hidden(),
    inert("search-_print-profile-clock", ValueFormat::Flag, "yes").hidden(),
    inert("search-_prioritize-intersect-union-children", ValueFormat::Flag, "no").hidden(),
    inert("search-bg-index-sleep-gap", ValueFormat::Integer(1, U32), "100"),
    inert("search-bm25std-tanh-factor", ValueFormat::Integer(1, 10_000), "4"),
    inert("search-conn-per-shard", ValueFormat::Integer(0, U32), "0"),
    inert("search-cursor-reply-threshold", ValueFormat::Integer(1, MAX), "1"),
    inert("search-enable-unstable-features", ValueFormat::Flag, "no"),
    inert("search-fork-gc-clean-threshold", ValueFormat::Integer(0, MAX), "100"),
    inert("search-fork-gc-retry-interval", ValueFormat::Integer(1, MAX), "5"),
    inert("search-fork-gc-run-interval", ValueFormat::Integer(1, MAX), "30"),
    inert("search-fork-gc-sleep-before-exit", ValueFormat::Integer(0, MAX), "0"),
    inert("search-friso-ini", ValueFormat::Text, "").startup_only(),
    inert("search-gc-scan-size", ValueFormat::Integer(1, MAX), "100"),
    inert("search-index-cursor-limit", ValueFormat::Integer(0, MAX), "128"),
    inert("search-indexer-yield-every-ops", ValueFormat::Integer(1, U32), "1000"),
    inert("search-io-threads", ValueFormat::Integer(1, MAX), "1"),
    inert("search-max-aggregate-groups", ValueFormat::Integer(0, MAX), "1000000"),
    inert("search-max-doctablesize", ValueFormat::Integer(1, 100_000_000), "1000000"),
    inert("search-max-prefix-expansions", ValueFormat::Integer(1, MAX), "200"),
    inert("search-min-operation-workers", ValueFormat::Integer(0, MAX), "4"),
    inert("search-min-phonetic-term-len", ValueFormat::Integer(1, MAX), "3"),
    inert("search-min-stem-len", ValueFormat::Integer(2, U32), "4"),
    inert("search-multi-text-slop", ValueFormat::Integer(1, U32), "100"),
    inert("search-no-gc", ValueFormat::Flag, "no"),
    inert("search-no-mem-pools", ValueFormat::Flag, "no"),
    inert("search-on-oom", ValueFormat::Choice(&["return", "fail", "ignore"]), "return"),
    inert("search-partial-indexed-docs", ValueFormat::Flag, "no"),
    inert("search-raw-docid-encoding", ValueFormat::Flag, "no"),
    inert("search-threads", ValueFormat::Integer(1, MAX), "20"),
    inert("search-tiered-hnsw-buffer-limit", ValueFormat::Integer(0, MAX), "1024"),
    inert("search-topology-validation-timeout", ValueFormat::Integer(0, MAX), "30000"),
    inert("search-union-iterator-heap", ValueFormat::Integer(1, MAX), "20"),
    inert("search-vss-max-resize", ValueFormat::Integer(0, U32), "0"),
    inert("search-workers", ValueFormat::Integer(0, MAX), "0"),
    inert("search-workers-priority-bias-threshold", ValueFormat::Integer(0, MAX), "1"),
    inert("ts-num-threads", ValueFormat::Integer(1, 16), "3").startup_only(),
];

/// The rows for the directives of the registered data types.
pub(super) fn type_rows() -> impl Iterator<Item = DirectiveSpec> {
    TYPES.iter().flat_map(|data_type| data_type.directives).map(|directive| {
        let format = match directive.range {
            DirectiveRange::Integer(min, max) => ValueFormat::Integer(min, max),
            DirectiveRange::PowerOfTwo(min, max) => {
                ValueFormat::Custom(CustomSyntax::PowerOfTwo(min, max))
            }
            DirectiveRange::Probability => ValueFormat::Custom(CustomSyntax::Probability),
            DirectiveRange::Choice(words) => ValueFormat::Choice(words),
            DirectiveRange::Text([_, example], _) => {
                ValueFormat::Custom(CustomSyntax::OfType(directive.name, example))
            }
        };
        // The table is built once.
        let default = match directive.range {
            DirectiveRange::Choice(&[text, ..]) | DirectiveRange::Text([text, _], _) => text,
            _ => directive.default.to_string().leak(),
        };
        let row = live(directive.name, format, default, ConfigField::DataType, directive.doc);
        DirectiveSpec { alias: directive.alias, ..row.long(directive.long_doc) }
    })
}

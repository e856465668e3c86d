//! The specs of the search commands that read indexes. [`crate::search`] implements them. The
//! commands that change indexes belong to the node, the server layer above the shards.
//!
//! With `CommandRoute::Search`, a *coordinator* on the client's core queries every shard with
//! `#search`, and merges the responses. `search_single_shard` is the handler that does all of that
//! on one shard. `indexes` says which argument names an index, for ACL checks.

use crate::{
    search::{exec::shard_commands, search_single_shard},
    spec::{
        AclCategories, CommandFlags, CommandGroup, CommandRoute, CommandRunner, CommandSpec,
        IndexAccess, SearchKind, TimeClass, WorkBound,
    },
};

/// Spec defaults for search commands.
const SEARCH_DEFAULTS: CommandSpec = CommandSpec {
    categories: AclCategories::SEARCH,
    flags: CommandFlags::READONLY,
    route: CommandRoute::Local,
    group: CommandGroup::Search,
    complexity: "O(1)",
    time_class: TimeClass::Constant,
    ..CommandSpec::BLANK
};

/// `#search <request> ...`: the request that a search coordinator sends to a shard.
pub static SHARD_SEARCH: CommandSpec = CommandSpec {
    name: "#search",
    syntax: "question [argument]...",
    arity: -2,
    run: CommandRunner::Shard(shard_commands::shard_search),
    ..SEARCH_DEFAULTS
};

const QUERY_OPTIONS: &str = "index query [PARAMS {params: nargs:integer {param: name value}...}] \
                             [DIALECT dialect:integer]";

pub(super) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "ft.search",
        work: WorkBound::Steps,
        syntax: "index query [NOCONTENT] [VERBATIM] [NOSTOPWORDS] [WITHSCORES] [WITHPAYLOADS] \
                 [WITHSORTKEYS] [FILTER {filter: numeric-field min:double max:double}]... \
                 [GEOFILTER {geo-filter: geo-field lon:double lat:double radius:double unit}]... \
                 [INKEYS {in-keys: count name...}] [INFIELDS {in-fields: count field...}] [RETURN \
                 {return: count identifier...}] [SUMMARIZE] [HIGHLIGHT] [SLOP slop:integer] \
                 [TIMEOUT timeout:integer] [INORDER] [LANGUAGE language] [SCORER scorer] \
                 [EXPLAINSCORE] [SORTBY {sortby: field [order: ASC | DESC]}] [LIMIT {limit: \
                 offset num:integer}] [PARAMS {params: nargs:integer {param: name value}...}] \
                 [DIALECT dialect:integer]",
        arity: -3,
        route: CommandRoute::Search(SearchKind::Documents),
        indexes: IndexAccess::FIRST,
        since: "1.0.0",
        complexity: "O(N) for N candidate documents",
        time_class: TimeClass::Variable,
        summary: "Finds the documents of an index that match a query.",
        run: CommandRunner::Shard(search_single_shard),
        ..SEARCH_DEFAULTS
    },
    CommandSpec {
        name: "ft.aggregate",
        work: WorkBound::Steps,
        syntax: "index query [VERBATIM] [ADDSCORES] [LOAD {load: count field...}] [TIMEOUT \
                 timeout:integer] [GROUPBY {groupby: nargs:integer property... [REDUCE {reduce: \
                 function nargs:integer arg... [AS name]}]...}]... [SORTBY {sortby: nargs:integer \
                 {sort: property order}... [MAX num:integer]}] [APPLY {apply: expression AS \
                 name}]... [LIMIT {limit: offset num:integer}] [FILTER filter] [WITHCURSOR] [COUNT \
                 read-size:integer] [MAXIDLE idle-time:integer] [PARAMS {params: nargs:integer \
                 {param: name value}...}] [SCORER scorer] [DIALECT dialect:integer]",
        arity: -3,
        route: CommandRoute::Search(SearchKind::Rows),
        indexes: IndexAccess::FIRST,
        since: "1.1.0",
        complexity: "O(N) for N matching documents",
        time_class: TimeClass::Variable,
        summary: "Groups, computes, filters and sorts rows made from the matches of a query.",
        run: CommandRunner::Shard(search_single_shard),
        ..SEARCH_DEFAULTS
    },
    CommandSpec {
        name: "ft.hybrid",
        work: WorkBound::Steps,
        syntax: "index SEARCH query VSIM field vector [option]...",
        arity: -7,
        route: CommandRoute::Search(SearchKind::Hybrid),
        indexes: IndexAccess::FIRST,
        since: "8.4.0",
        complexity: "The cost of the text query plus that of the vector query",
        time_class: TimeClass::Variable,
        summary: "Ranks documents by a text query and by a vector, and fuses the two rankings.",
        run: CommandRunner::Shard(search_single_shard),
        ..SEARCH_DEFAULTS
    },
    CommandSpec {
        name: "ft.profile",
        work: WorkBound::Steps,
        syntax: "index {querytype: SEARCH | AGGREGATE} [LIMITED] QUERY query [option]...",
        arity: -5,
        route: CommandRoute::Search(SearchKind::Profile),
        indexes: IndexAccess::FIRST,
        since: "2.2.0",
        complexity: "O(N)",
        time_class: TimeClass::Variable,
        summary: "Runs a query, and returns its timings along with its results.",
        run: CommandRunner::Shard(search_single_shard),
        ..SEARCH_DEFAULTS
    },
    CommandSpec {
        name: "ft.explain",
        work: WorkBound::Arguments,
        syntax: QUERY_OPTIONS,
        arity: -3,
        indexes: IndexAccess::FIRST,
        since: "1.0.0",
        summary: "Shows how a query is parsed, as one string.",
        run: CommandRunner::Shard(shard_commands::explain),
        ..SEARCH_DEFAULTS
    },
    CommandSpec {
        name: "ft.explaincli",
        work: WorkBound::Arguments,
        syntax: QUERY_OPTIONS,
        arity: -3,
        indexes: IndexAccess::FIRST,
        since: "1.0.0",
        summary: "Shows how a query is parsed, as an array of lines.",
        run: CommandRunner::Shard(shard_commands::explain_lines),
        ..SEARCH_DEFAULTS
    },
    CommandSpec {
        name: "ft.info",
        work: WorkBound::Arguments,
        syntax: "index",
        arity: 2,
        categories: AclCategories::SEARCH.union(AclCategories::NOT_IN_READ),
        route: CommandRoute::Search(SearchKind::Info),
        indexes: IndexAccess::FIRST,
        since: "1.0.0",
        summary: "Describes an index: its definition, fields, size and indexing progress.",
        run: CommandRunner::Shard(search_single_shard),
        ..SEARCH_DEFAULTS
    },
    CommandSpec {
        name: "ft._list",
        work: WorkBound::Arguments,
        syntax: "",
        arity: 1,
        categories: AclCategories::SEARCH.union(AclCategories::ADMIN),
        since: "2.0.0",
        summary: "Lists the names of the search indexes.",
        run: CommandRunner::Shard(shard_commands::list_indexes),
        ..SEARCH_DEFAULTS
    },
    CommandSpec {
        name: "ft.aliaslist",
        work: WorkBound::Arguments,
        syntax: "index",
        arity: 2,
        indexes: IndexAccess::FIRST,
        since: "8.10.0",
        complexity: "O(N) for N aliases",
        time_class: TimeClass::Variable,
        summary: "Lists the aliases that refer to an index.",
        run: CommandRunner::Shard(shard_commands::aliases),
        ..SEARCH_DEFAULTS
    },
    CommandSpec {
        name: "ft.tagvals",
        work: WorkBound::Unbounded,
        syntax: "index field-name",
        arity: 3,
        route: CommandRoute::Search(SearchKind::Tags),
        indexes: IndexAccess::FIRST,
        since: "1.0.0",
        complexity: "O(N) for N distinct tags",
        time_class: TimeClass::Variable,
        categories: AclCategories::SEARCH.union(AclCategories::DANGEROUS),
        summary: "Lists each value that occurs in a TAG field of an index.",
        run: CommandRunner::Shard(search_single_shard),
        ..SEARCH_DEFAULTS
    },
    CommandSpec {
        name: "ft.spellcheck",
        work: WorkBound::Unbounded,
        syntax: "index query [DISTANCE distance:integer] [TERMS {terms: {inclusion: INCLUDE | \
                 EXCLUDE} dictionary}]... [DIALECT dialect:integer]",
        arity: -3,
        route: CommandRoute::Search(SearchKind::Spelling),
        indexes: IndexAccess::FIRST,
        since: "1.4.0",
        complexity: "O(N) for N distinct words",
        time_class: TimeClass::Variable,
        summary: "Proposes similar terms for the query terms that an index lacks.",
        run: CommandRunner::Shard(search_single_shard),
        ..SEARCH_DEFAULTS
    },
    CommandSpec {
        name: "ft.dictdump",
        work: WorkBound::Unbounded,
        syntax: "dict",
        arity: 2,
        since: "1.4.0",
        complexity: "O(N) for N words",
        time_class: TimeClass::Variable,
        summary: "Lists the words of a spelling dictionary.",
        run: CommandRunner::Shard(shard_commands::dictdump),
        ..SEARCH_DEFAULTS
    },
    CommandSpec {
        name: "ft.syndump",
        work: WorkBound::Unbounded,
        syntax: "index",
        arity: 2,
        indexes: IndexAccess::FIRST,
        since: "1.2.0",
        complexity: "O(N) for N synonyms",
        time_class: TimeClass::Variable,
        summary: "Lists the terms that have synonyms in an index, each with its groups.",
        run: CommandRunner::Shard(shard_commands::synonyms),
        ..SEARCH_DEFAULTS
    },
    CommandSpec {
        name: "ft.cursor",
        arity: -2,
        flags: CommandFlags::empty(),
        categories: AclCategories::empty(),
        since: "1.1.0",
        complexity: "See each subcommand.",
        time_class: TimeClass::Variable,
        summary: "Pages through the result of FT.AGGREGATE WITHCURSOR.",
        run: CommandRunner::Container,
        subcommands: &[
            CommandSpec {
                name: "ft.cursor|read",
                work: WorkBound::Arguments,
                syntax: "index cursor-id:integer [COUNT read-size:integer]",
                arity: -4,
                route: CommandRoute::Search(SearchKind::NextRows),
                indexes: IndexAccess::Named(&[2]),
                since: "1.1.0",
                summary: "Returns the next rows of an aggregation.",
                run: CommandRunner::Shard(search_single_shard),
                ..SEARCH_DEFAULTS
            },
            CommandSpec {
                name: "ft.cursor|del",
                work: WorkBound::Arguments,
                syntax: "index cursor-id:integer",
                arity: 4,
                route: CommandRoute::Search(SearchKind::DeleteCursor),
                indexes: IndexAccess::Named(&[2]),
                since: "1.1.0",
                summary: "Closes a cursor, and discards its unread rows.",
                run: CommandRunner::Shard(search_single_shard),
                ..SEARCH_DEFAULTS
            },
        ],
        ..SEARCH_DEFAULTS
    },
];

//! The specs of the search commands that read indexes. [`crate::search`] implements them. The
//! commands that change indexes belong to the node.

use crate::{
    search::{converse, exec::shard_commands},
    spec::{Categories, Flags, Group, Indexes, Route, Run, SearchTopic, Spec},
};

/// Spec defaults for search commands.
const SEARCH: Spec = Spec {
    categories: Categories::SEARCH,
    flags: Flags::READONLY,
    route: Route::Home,
    group: Group::Search,
    complexity: "O(1)",
    ..Spec::BLANK
};

/// `#search question ...`: the request that a search coordinator sends to a shard.
pub static SEARCH_SHARE: Spec = Spec {
    name: "#search",
    syntax: "question [argument]...",
    arity: -2,
    run: Run::Shard(shard_commands::share),
    ..SEARCH
};

const QUERY_OPTIONS: &str = "index query [PARAMS {params: nargs:integer {param: name value}...}] \
                             [DIALECT dialect:integer]";

pub(super) const ROWS: &[Spec] = &[
    Spec {
        name: "ft.search",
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
        route: Route::Search(SearchTopic::Documents),
        indexes: Indexes::FIRST,
        since: "1.0.0",
        complexity: "O(N) where N is the number of documents that may match",
        summary: "Searches the index with a textual query, returning either documents or just ids",
        run: Run::Shard(converse),
        ..SEARCH
    },
    Spec {
        name: "ft.aggregate",
        syntax: "index query [VERBATIM] [ADDSCORES] [LOAD {load: count field...}] [TIMEOUT \
                 timeout:integer] [GROUPBY {groupby: nargs:integer property... [REDUCE {reduce: \
                 function nargs:integer arg... [AS name]}]...}]... [SORTBY {sortby: nargs:integer \
                 {sort: property order}... [MAX num:integer]}] [APPLY {apply: expression AS \
                 name}]... [LIMIT {limit: offset num:integer}] [FILTER filter] [WITHCURSOR] [COUNT \
                 read-size:integer] [MAXIDLE idle-time:integer] [PARAMS {params: nargs:integer \
                 {param: name value}...}] [SCORER scorer] [DIALECT dialect:integer]",
        arity: -3,
        route: Route::Search(SearchTopic::Rows),
        indexes: Indexes::FIRST,
        since: "1.1.0",
        complexity: "O(N) where N is the number of documents that match",
        summary: "Run a search query on an index and perform aggregate transformations on the \
                  results",
        run: Run::Shard(converse),
        ..SEARCH
    },
    Spec {
        name: "ft.hybrid",
        syntax: "index SEARCH query VSIM field vector [option]...",
        arity: -7,
        route: Route::Search(SearchTopic::Hybrid),
        indexes: Indexes::FIRST,
        since: "8.4.0",
        complexity: "O(N+M) where N is the complexity of the text search and M is the complexity \
                     of the vector search",
        summary: "Performs hybrid search combining text search and vector similarity search",
        run: Run::Shard(converse),
        ..SEARCH
    },
    Spec {
        name: "ft.profile",
        syntax: "index {querytype: SEARCH | AGGREGATE} [LIMITED] QUERY query [option]...",
        arity: -5,
        route: Route::Search(SearchTopic::Profile),
        indexes: Indexes::FIRST,
        since: "2.2.0",
        complexity: "O(N)",
        summary: "Performs a `FT.SEARCH` or `FT.AGGREGATE` command and collects performance \
                  information",
        run: Run::Shard(converse),
        ..SEARCH
    },
    Spec {
        name: "ft.explain",
        syntax: QUERY_OPTIONS,
        arity: -3,
        indexes: Indexes::FIRST,
        since: "1.0.0",
        summary: "Returns the execution plan for a complex query",
        run: Run::Shard(shard_commands::explain),
        ..SEARCH
    },
    Spec {
        name: "ft.explaincli",
        syntax: QUERY_OPTIONS,
        arity: -3,
        indexes: Indexes::FIRST,
        since: "1.0.0",
        summary: "Returns the execution plan for a complex query",
        run: Run::Shard(shard_commands::explain_lines),
        ..SEARCH
    },
    Spec {
        name: "ft.info",
        syntax: "index",
        arity: 2,
        categories: Categories::SEARCH.union(Categories::SHOWS_NO_KEYS),
        route: Route::Search(SearchTopic::Facts),
        indexes: Indexes::FIRST,
        since: "1.0.0",
        summary: "Returns information and statistics on the index",
        run: Run::Shard(converse),
        ..SEARCH
    },
    Spec {
        name: "ft._list",
        syntax: "",
        arity: 1,
        categories: Categories::SEARCH.union(Categories::ADMIN),
        since: "2.0.0",
        summary: "Returns a list of all existing indexes",
        run: Run::Shard(shard_commands::list),
        ..SEARCH
    },
    Spec {
        name: "ft.aliaslist",
        syntax: "index",
        arity: 2,
        indexes: Indexes::FIRST,
        since: "8.10.0",
        complexity: "O(N) where N is the number of aliases",
        summary: "Returns the aliases of an index",
        run: Run::Shard(shard_commands::aliases),
        ..SEARCH
    },
    Spec {
        name: "ft.tagvals",
        syntax: "index field-name",
        arity: 3,
        route: Route::Search(SearchTopic::Tags),
        indexes: Indexes::FIRST,
        since: "1.0.0",
        complexity: "O(N) where N is the number of distinct tags",
        summary: "Returns the distinct tags indexed in a Tag field",
        run: Run::Shard(converse),
        ..SEARCH
    },
    Spec {
        name: "ft.spellcheck",
        syntax: "index query [DISTANCE distance:integer] [TERMS {terms: {inclusion: INCLUDE | \
                 EXCLUDE} dictionary}]... [DIALECT dialect:integer]",
        arity: -3,
        route: Route::Search(SearchTopic::Spelling),
        indexes: Indexes::FIRST,
        since: "1.4.0",
        complexity: "O(N) where N is the number of distinct words",
        summary: "Performs spelling correction on a query, returning suggestions for misspelled \
                  terms",
        run: Run::Shard(converse),
        ..SEARCH
    },
    Spec {
        name: "ft.dictdump",
        syntax: "dict",
        arity: 2,
        since: "1.4.0",
        complexity: "O(N), where N is the size of the dictionary",
        summary: "Dumps all terms in the given dictionary",
        run: Run::Shard(shard_commands::dictionary),
        ..SEARCH
    },
    Spec {
        name: "ft.syndump",
        syntax: "index",
        arity: 2,
        indexes: Indexes::FIRST,
        since: "1.2.0",
        complexity: "O(N) where N is the number of synonyms",
        summary: "Dumps the contents of a synonym group",
        run: Run::Shard(shard_commands::synonyms),
        ..SEARCH
    },
    Spec {
        name: "ft.cursor",
        arity: -2,
        flags: Flags::empty(),
        categories: Categories::empty(),
        since: "1.1.0",
        complexity: "Depends on subcommand.",
        summary: "A container for the commands of cursors",
        run: Run::Container,
        subcommands: &[
            Spec {
                name: "ft.cursor|read",
                syntax: "index cursor-id:integer [COUNT read-size:integer]",
                arity: -4,
                route: Route::Search(SearchTopic::NextRows),
                indexes: Indexes::Named(&[2]),
                since: "1.1.0",
                summary: "Reads from a cursor",
                run: Run::Shard(converse),
                ..SEARCH
            },
            Spec {
                name: "ft.cursor|del",
                syntax: "index cursor-id:integer",
                arity: 4,
                route: Route::Search(SearchTopic::ForgetRows),
                indexes: Indexes::Named(&[2]),
                since: "1.1.0",
                summary: "Deletes a cursor",
                run: Run::Shard(converse),
                ..SEARCH
            },
        ],
        ..SEARCH
    },
];

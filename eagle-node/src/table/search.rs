//! Command metadata of the commands that change indexes: FT.CREATE, FT.ALIASADD, ... The read
//! commands are in the shards' table.
//!
//! `indexes` says which indexes a command uses, for ACL checks of the keys that they cover: the one
//! that it creates or drops, or those named by its first argument or at the given positions.

use eagle_shard::spec::{
    AclCategories, CommandFlags, CommandGroup, CommandRunner, CommandSpec, IndexAccess,
};

const SEARCH: CommandSpec = CommandSpec {
    categories: AclCategories::SEARCH,
    group: CommandGroup::Search,
    complexity: "O(1)",
    ..CommandSpec::BLANK
};

/// Template of the commands that change the definitions.
const CHANGE: CommandSpec =
    CommandSpec { flags: CommandFlags::WRITE.union(CommandFlags::NOSCRIPT), ..SEARCH };

/// Template of the changes that allocate memory.
const GROW: CommandSpec =
    CommandSpec { flags: CHANGE.flags.union(CommandFlags::DENYOOM), ..CHANGE };

const SCHEMA: &str = "index [ON {data-type: HASH | JSON}] [PREFIX {prefix: count prefix...}] \
                      [FILTER filter] [LANGUAGE default-lang] [LANGUAGE_FIELD lang-attribute] \
                      [SCORE default-score:double] [SCORE_FIELD score-attribute] [PAYLOAD_FIELD \
                      payload-attribute] [MAXTEXTFIELDS] [TEMPORARY seconds:integer] [NOOFFSETS] \
                      [NOHL] [NOFIELDS] [NOFREQS] [STOPWORDS {stopwords: count stopword...}] \
                      [SKIPINITIALSCAN] SCHEMA {field: field-name field-type}... [option]...";

pub(crate) const SPECS: &[CommandSpec] = &[
    CommandSpec {
        name: "ft.create",
        syntax: SCHEMA,
        arity: -5,
        indexes: IndexAccess::Created,
        since: "1.0.0",
        complexity: "O(K) at creation where K is the number of fields, O(N) if scanning the \
                     keyspace is triggered, where N is the number of keys in the keyspace",
        summary: "Creates an index with the given spec",
        ..GROW
    },
    CommandSpec {
        name: "ft._createifnx",
        syntax: SCHEMA,
        arity: -5,
        indexes: IndexAccess::Created,
        since: "2.0.0",
        complexity: "As of FT.CREATE",
        summary: "Creates an index with the given spec, unless there is one of that name",
        ..GROW
    },
    CommandSpec {
        name: "ft.alter",
        syntax: "index [SKIPINITIALSCAN] SCHEMA ADD {field: field-name field-type}... [option]...",
        arity: -6,
        indexes: IndexAccess::FIRST,
        since: "1.0.0",
        complexity: "O(N) where N is the number of keys in the keyspace",
        summary: "Adds a new field to the index",
        ..GROW
    },
    CommandSpec {
        name: "ft.dropindex",
        syntax: "index [delete-docs: DD]",
        arity: -2,
        indexes: IndexAccess::Dropped,
        since: "2.0.0",
        complexity: "O(1) or O(N) if documents are deleted, where N is the number of keys in the \
                     keyspace",
        summary: "Deletes the index",
        ..CHANGE
    },
    CommandSpec {
        name: "ft.aliasadd",
        syntax: "alias index",
        arity: 3,
        indexes: IndexAccess::Named(&[2]),
        since: "1.0.0",
        summary: "Adds an alias to the index",
        ..CHANGE
    },
    CommandSpec {
        name: "ft.aliasupdate",
        syntax: "alias index",
        arity: 3,
        indexes: IndexAccess::Named(&[1, 2]),
        since: "1.0.0",
        summary: "Adds or updates an alias to the index",
        ..CHANGE
    },
    CommandSpec {
        name: "ft.aliasdel",
        syntax: "alias",
        arity: 2,
        indexes: IndexAccess::FIRST,
        since: "1.0.0",
        summary: "Deletes an alias from the index",
        ..CHANGE
    },
    CommandSpec {
        name: "ft.dictadd",
        syntax: "dict term...",
        arity: -3,
        since: "1.4.0",
        summary: "Adds terms to a dictionary",
        ..GROW
    },
    CommandSpec {
        name: "ft.dictdel",
        syntax: "dict term...",
        arity: -3,
        since: "1.4.0",
        summary: "Deletes terms from a dictionary",
        ..CHANGE
    },
    CommandSpec {
        name: "ft.synupdate",
        syntax: "index synonym-group-id [SKIPINITIALSCAN] term...",
        arity: -4,
        indexes: IndexAccess::FIRST,
        since: "1.2.0",
        summary: "Creates or updates a synonym group with additional terms",
        ..GROW
    },
    CommandSpec {
        name: "ft.config",
        arity: -2,
        flags: CommandFlags::empty(),
        categories: AclCategories::empty(),
        since: "1.0.0",
        complexity: "Depends on subcommand.",
        summary: "A container for the settings of searches",
        run: CommandRunner::Container,
        subcommands: &[
            CommandSpec {
                name: "ft.config|get",
                syntax: "option",
                arity: 3,
                flags: CommandFlags::ADMIN,
                since: "1.0.0",
                summary: "Retrieves runtime configuration options",
                ..SEARCH
            },
            CommandSpec {
                name: "ft.config|set",
                syntax: "option value",
                arity: 4,
                flags: CHANGE.flags.union(CommandFlags::ADMIN),
                since: "1.0.0",
                summary: "Sets runtime configuration options",
                ..SEARCH
            },
        ],
        ..SEARCH
    },
];

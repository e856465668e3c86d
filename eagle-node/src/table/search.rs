//! Command metadata of the commands that change indexes: FT.CREATE, FT.ALIASADD, ... The read
//! commands are in the shards' table.
//!
//! `indexes` says which indexes a command uses, for ACL checks of the keys that they cover: the one
//! that it creates or drops, or those named by its first argument or at the given positions.

use eagle_shard::spec::{
    AclCategories, AuditRule, CommandFlags, CommandGroup, CommandRunner, CommandSpec, IndexAccess,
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
        complexity: "O(K) for K fields, then O(N) to index N existing keys",
        summary: "Defines a search index over hashes or JSON documents.",
        ..GROW
    },
    CommandSpec {
        name: "ft._createifnx",
        syntax: SCHEMA,
        arity: -5,
        indexes: IndexAccess::Created,
        since: "2.0.0",
        complexity: "That of FT.CREATE",
        summary: "Like FT.CREATE, but does nothing if the index exists.",
        ..GROW
    },
    CommandSpec {
        name: "ft.alter",
        syntax: "index [SKIPINITIALSCAN] SCHEMA ADD {field: field-name field-type}... [option]...",
        arity: -6,
        indexes: IndexAccess::FIRST,
        since: "1.0.0",
        complexity: "O(N) to index N existing keys again",
        summary: "Extends an index's schema with more fields.",
        ..GROW
    },
    CommandSpec {
        name: "ft.dropindex",
        audit: AuditRule::ALL_ARGS,
        syntax: "index [delete-docs: DD]",
        arity: -2,
        indexes: IndexAccess::Dropped,
        since: "2.0.0",
        complexity: "O(1), or O(N) to delete N documents too",
        categories: AclCategories::SEARCH.union(AclCategories::DANGEROUS),
        summary: "Removes a search index, and with DD its documents.",
        ..CHANGE
    },
    CommandSpec {
        name: "ft.aliasadd",
        syntax: "alias index",
        arity: 3,
        indexes: IndexAccess::Named(&[2]),
        since: "1.0.0",
        summary: "Gives an index a second name.",
        ..CHANGE
    },
    CommandSpec {
        name: "ft.aliasupdate",
        syntax: "alias index",
        arity: 3,
        indexes: IndexAccess::Named(&[1, 2]),
        since: "1.0.0",
        summary: "Points an alias at an index, whether or not the alias exists.",
        ..CHANGE
    },
    CommandSpec {
        name: "ft.aliasdel",
        syntax: "alias",
        arity: 2,
        indexes: IndexAccess::FIRST,
        since: "1.0.0",
        summary: "Removes an alias. Its index stays.",
        ..CHANGE
    },
    CommandSpec {
        name: "ft.dictadd",
        syntax: "dict term...",
        arity: -3,
        since: "1.4.0",
        summary: "Puts words into a spelling dictionary.",
        ..GROW
    },
    CommandSpec {
        name: "ft.dictdel",
        syntax: "dict term...",
        arity: -3,
        since: "1.4.0",
        summary: "Takes words out of a spelling dictionary.",
        ..CHANGE
    },
    CommandSpec {
        name: "ft.synupdate",
        syntax: "index synonym-group-id [SKIPINITIALSCAN] term...",
        arity: -4,
        indexes: IndexAccess::FIRST,
        since: "1.2.0",
        summary: "Makes words synonyms, by putting them into a group.",
        ..GROW
    },
    CommandSpec {
        name: "ft.config",
        arity: -2,
        flags: CommandFlags::empty(),
        categories: AclCategories::empty(),
        since: "1.0.0",
        complexity: "See each subcommand.",
        summary: "Reads and changes search settings.",
        run: CommandRunner::Container,
        subcommands: &[
            CommandSpec {
                name: "ft.config|get",
                audit: AuditRule::Never,
                syntax: "option",
                arity: 3,
                flags: CommandFlags::ADMIN,
                since: "1.0.0",
                summary: "Shows search settings with their values.",
                ..SEARCH
            },
            CommandSpec {
                name: "ft.config|set",
                audit: AuditRule::ALL_ARGS,
                syntax: "option value",
                arity: 4,
                flags: CHANGE.flags.union(CommandFlags::ADMIN),
                since: "1.0.0",
                summary: "Changes a search setting.",
                ..SEARCH
            },
        ],
        ..SEARCH
    },
];

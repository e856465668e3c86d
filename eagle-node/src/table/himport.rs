//! Command metadata of HIMPORT.
//!
//! A *fieldset* is a named list of field names that a connection prepares once, to create many
//! hashes from values alone.

use eagle_shard::{
    command::hash::import::set,
    spec::{
        AclCategories, CommandFlags, CommandGroup, CommandRoute, CommandRunner, CommandSpec,
        KeyFlags, KeySpec, MultiKeyPlan, ReplEffect, WorkBound,
    },
};

pub(crate) const HIMPORT: CommandSpec = CommandSpec {
    categories: AclCategories::HASH,
    group: CommandGroup::Hash,
    since: "8.10.0",
    complexity: "O(1)",
    ..CommandSpec::BLANK
};

pub(crate) const SPECS: &[CommandSpec] = &[CommandSpec {
    name: "himport",
    arity: -2,
    categories: AclCategories::empty(),
    complexity: "See each subcommand.",
    summary: "Loads many hashes that share their field names.",
    subcommands: &[
        CommandSpec {
            name: "himport|discard",
            syntax: "fieldset-name",
            arity: 3,
            summary: "Forgets one of this client's fieldsets.",
            ..HIMPORT
        },
        CommandSpec {
            name: "himport|discardall",
            arity: 2,
            complexity: "O(N) for N fieldsets",
            summary: "Forgets all of this client's fieldsets.",
            ..HIMPORT
        },
        CommandSpec {
            name: "himport|prepare",
            syntax: "fieldset-name field...",
            arity: -4,
            flags: CommandFlags::DENYOOM,
            tips: &["request_policy:all_shards"],
            complexity: "O(N*log(N)) for N fields",
            summary: "Names a list of fields, for this client's HIMPORT SET.",
            ..HIMPORT
        },
        CommandSpec {
            name: "himport|set",
            work: WorkBound::Arguments,
            syntax: "key fieldset-name value...",
            arity: -5,
            flags: CommandFlags::WRITE_DENYOOM,
            keys: &[KeySpec::one(2, KeyFlags::OW_UPDATE)],
            // It runs on the shard that owns its one key.
            route: CommandRoute::Keys(MultiKeyPlan::Single),
            // Replicas do not have the fieldset, so they get the key's new value.
            repl_effect: ReplEffect::ChangedKeys,
            complexity: "O(N) for N fields",
            summary: "Stores a hash, given one value for each field of a fieldset.",
            run: CommandRunner::Shard(set),
            ..HIMPORT
        },
    ],
    run: CommandRunner::Container,
    ..HIMPORT
}];

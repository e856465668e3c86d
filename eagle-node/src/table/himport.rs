//! Command metadata of HIMPORT.

use eagle_shard::{
    command::hash::import::set,
    spec::{Categories, Effect, Flags, Group, KeyFlags, KeySpec, Route, Run, Spec, Steps},
};

pub(crate) const HIMPORT: Spec = Spec {
    categories: Categories::HASH,
    group: Group::Hash,
    since: "8.10.0",
    complexity: "O(1)",
    ..Spec::BLANK
};

pub(crate) const ROWS: &[Spec] = &[Spec {
    name: "himport",
    arity: -2,
    categories: Categories::empty(),
    complexity: "Depends on subcommand.",
    summary: "A container for commands that create hashes from prepared names of fields.",
    subcommands: &[
        Spec {
            name: "himport|discard",
            syntax: "fieldset-name",
            arity: 3,
            summary: "Removes a fieldset from the connection.",
            ..HIMPORT
        },
        Spec {
            name: "himport|discardall",
            arity: 2,
            complexity: "O(N) where N is the number of fieldsets.",
            summary: "Removes all fieldsets from the connection.",
            ..HIMPORT
        },
        Spec {
            name: "himport|prepare",
            syntax: "fieldset-name field...",
            arity: -4,
            flags: Flags::DENYOOM,
            tips: &["request_policy:all_shards"],
            complexity: "O(N*log(N)) where N is the number of fields.",
            summary: "Defines a session-local fieldset that maps a name to a sorted set of field \
                      names.",
            ..HIMPORT
        },
        Spec {
            name: "himport|set",
            syntax: "key fieldset-name value...",
            arity: -5,
            flags: Flags::GROW,
            keys: &[KeySpec::one(2, KeyFlags::REPLACE)],
            route: Route::Keys(Steps::Single),
            effect: Effect::Keys,
            complexity: "O(N) where N is the number of fields in the fieldset.",
            summary: "Creates a fieldset-based hash from values supplied in the order matching a \
                      previously prepared fieldset.",
            run: Run::Shard(set),
            ..HIMPORT
        },
    ],
    run: Run::Container,
    ..HIMPORT
}];

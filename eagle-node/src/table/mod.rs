//! The facts of all commands: the shards' rows and the node's own, found by name.
//!
//! The shards' rows come from [`eagle_shard::command`]. The node's own (PING, CLIENT, CONFIG, ...)
//! are rows of the same type, one file a family. The functions that execute them are in
//! [`crate::command`]; nothing here knows them. Each row, subcommands included, has a number, by
//! which functions are found and statistics are kept.

use std::sync::LazyLock;

use ahash::AHashMap;
use eagle_resp::Args;
use eagle_shard::{
    command::{lookup::Lookup, refusal},
    spec::{KeyFlags, KeySpec, Spec},
};

pub(crate) mod acl;
pub(crate) mod channels;
pub(crate) mod client;
pub(crate) mod cluster;
pub(crate) mod config;
pub(crate) mod connection;
pub(crate) mod debug;
pub(crate) mod himport;
pub(crate) mod hotkeys;
pub(crate) mod introspection;
pub(crate) mod latency;
pub(crate) mod memory;
pub(crate) mod modules;
pub(crate) mod monitor;
pub mod names;
pub(crate) mod replication;
pub(crate) mod saving;
pub(crate) mod scripting;
pub(crate) mod search;
pub(crate) mod server;
pub(crate) mod slowlog;
pub(crate) mod transactions;
pub(crate) mod waiting;

/// A command as dispatch finds it.
#[derive(Debug)]
pub struct Row {
    /// Its facts.
    pub spec: &'static Spec,
    /// Its number in the table, below [`row_count`].
    pub index: u16,
    /// A container's subcommands.
    pub rows: Vec<Row>,
}

impl Row {
    fn subcommand(&self, name: &[u8]) -> Option<&Self> {
        // Behind the container's name and the bar.
        let start = self.spec.name.len() + 1;
        self.rows.iter().find(|row| row.spec.name.as_bytes()[start..].eq_ignore_ascii_case(name))
    }
}

/// What a request's name leads to.
#[derive(Clone, Copy, Debug)]
pub enum Found {
    /// This command.
    Row(&'static Row),
    /// No command.
    Unknown,
    /// A container, but none of its subcommands.
    UnknownSubcommand(&'static Row),
}

/// The node's own rows, a family a slice.
pub(crate) const ROWS: [&[Spec]; 22] = [
    acl::ROWS,
    connection::ROWS,
    client::ROWS,
    cluster::ROWS,
    introspection::ROWS,
    latency::ROWS,
    config::ROWS,
    debug::ROWS,
    himport::ROWS,
    hotkeys::ROWS,
    memory::ROWS,
    modules::ROWS,
    monitor::ROWS,
    replication::ROWS,
    saving::ROWS,
    server::ROWS,
    slowlog::ROWS,
    transactions::ROWS,
    channels::ROWS,
    scripting::ROWS,
    search::ROWS,
    waiting::ROWS,
];

pub(crate) struct Table {
    rows: Vec<Row>,
    count: u16,
    lookup: Lookup,
}

pub(crate) static TABLE: LazyLock<Table> = LazyLock::new(Table::new);

impl Table {
    fn new() -> Self {
        let specs = || eagle_shard::command::rows().chain(ROWS.into_iter().flatten());
        let mut table = Self { rows: Vec::new(), count: 0, lookup: Lookup::new(specs()) };
        for spec in specs() {
            let mut row = table.row(spec);
            row.rows = spec.subcommands.iter().map(|sub| table.row(sub)).collect();
            table.rows.push(row);
        }
        table
    }

    fn row(&mut self, spec: &'static Spec) -> Row {
        self.count += 1;
        Row { spec, index: self.count - 1, rows: Vec::new() }
    }
}

/// All commands; a container's subcommands are within it.
pub fn rows() -> impl Iterator<Item = &'static Row> {
    TABLE.rows.iter()
}

/// All commands and subcommands.
pub fn all_rows() -> impl Iterator<Item = &'static Row> {
    rows().flat_map(|row| std::iter::once(row).chain(&row.rows))
}

/// How many rows there are, subcommands included: one more than the highest [`Row::index`].
#[must_use]
pub fn row_count() -> usize {
    usize::from(TABLE.count)
}

/// What a request means, by its first argument or, in a container, its first two.
#[inline]
#[must_use]
pub fn find(args: Args<'_>) -> Found {
    let table = &*TABLE;
    let Some(row) =
        args.get(0).and_then(|name| table.lookup.position(name)).map(|index| &table.rows[index])
    else {
        return Found::Unknown;
    };
    within(row, args)
}

/// What a request of this command or container means.
#[inline]
pub(crate) fn within(row: &'static Row, args: Args<'_>) -> Found {
    match args.get(1) {
        Some(name) if !row.rows.is_empty() => {
            row.subcommand(name).map_or(Found::UnknownSubcommand(row), Found::Row)
        }
        _ => Found::Row(row),
    }
}

/// The row of a full name as `COMMAND INFO` takes it: `get`, `config|set`.
#[must_use]
pub fn find_named(name: &[u8]) -> Option<&'static Row> {
    all_rows().find(|row| name.eq_ignore_ascii_case(row.spec.name.as_bytes()))
}

/// The facts of the command of this name, lower case.
///
/// # Panics
///
/// If there is none.
#[must_use]
pub fn named(name: &str) -> &'static Spec {
    find_named(name.as_bytes()).expect("a command of the table").spec
}

/// The row with these facts.
///
/// # Panics
///
/// If there is none: only specs of the table come here.
#[must_use]
pub fn row(spec: &Spec) -> &'static Row {
    find_row(spec).expect("a spec of the table")
}

/// The row with these facts. Requests that only cores and nodes send each other have none.
#[must_use]
pub fn find_row(spec: &Spec) -> Option<&'static Row> {
    static BY_NAME: LazyLock<AHashMap<&str, &Row>> =
        LazyLock::new(|| all_rows().map(|row| (row.spec.name, row)).collect());
    BY_NAME.get(spec.name).copied()
}

/// What a request does with the keys of one range, which may depend on its options.
#[must_use]
pub fn access(spec: &Spec, keys: &KeySpec, args: Args<'_>) -> KeyFlags {
    eagle_shard::command::access(spec, keys, args)
}

/// Redis' line for a name that is of no command.
#[must_use]
pub fn unknown_command(args: Args<'_>) -> Vec<u8> {
    refusal::unknown_command(args)
}

/// Redis' line for a subcommand that its container does not have.
#[must_use]
pub fn unknown_subcommand(container: &Row, args: Args<'_>) -> Vec<u8> {
    refusal::unknown_subcommand(container.spec, args)
}

//! The command table: metadata of all shard-level and node-level commands, with lookup by name.
//!
//! The shards' commands come from [`eagle_shard::command`]. The node's own (PING, CLIENT, CONFIG,
//! ...) are rows of the same type, one file per family. Their handlers are in [`crate::command`],
//! on which this module does not depend. Each row, including subcommands, has an index for looking
//! up its handler and statistics.

use std::sync::LazyLock;

use ahash::AHashMap;
use eagle_resp::Args;
use eagle_shard::{
    command::{lookup::SpecLookup, request_check},
    spec::{CommandSpec, KeyFlags, KeySpec},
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
pub(crate) mod persistence;
pub(crate) mod replication;
pub(crate) mod scripting;
pub(crate) mod search;
pub(crate) mod server;
pub(crate) mod slowlog;
pub(crate) mod transactions;
pub(crate) mod upgrade;
pub(crate) mod wait;

/// A row of the command table, as used for dispatch.
#[derive(Debug)]
pub struct CommandRow {
    /// The command's metadata.
    pub spec: &'static CommandSpec,
    /// Its index in the table, below [`row_count`].
    pub index: u16,
    /// [`CommandSpec::is_audited`], in the form that costs other commands least.
    pub is_audited: bool,
    /// A container's subcommands.
    pub subcommands: Vec<CommandRow>,
}

impl CommandRow {
    fn subcommand(&self, name: &[u8]) -> Option<&Self> {
        // Skips the container's name and the `|`.
        let start = self.spec.name.len() + 1;
        self.subcommands
            .iter()
            .find(|row| row.spec.name.as_bytes()[start..].eq_ignore_ascii_case(name))
    }
}

/// The result of looking up a request's command.
#[derive(Clone, Copy, Debug)]
pub enum FoundCommand {
    /// A known command.
    Command(&'static CommandRow),
    /// An unknown command.
    Unknown,
    /// A container command with an unknown subcommand.
    UnknownSubcommand(&'static CommandRow),
}

/// The node-level commands, one slice per family.
pub(crate) const SPECS: [&[CommandSpec]; 23] = [
    acl::SPECS,
    connection::SPECS,
    client::SPECS,
    cluster::SPECS,
    introspection::SPECS,
    latency::SPECS,
    config::SPECS,
    debug::SPECS,
    himport::SPECS,
    hotkeys::SPECS,
    memory::SPECS,
    modules::SPECS,
    monitor::SPECS,
    replication::SPECS,
    persistence::SPECS,
    server::SPECS,
    slowlog::SPECS,
    transactions::SPECS,
    channels::SPECS,
    scripting::SPECS,
    search::SPECS,
    upgrade::SPECS,
    wait::SPECS,
];

pub(crate) struct CommandTable {
    rows: Vec<CommandRow>,
    count: u16,
    lookup: SpecLookup,
}

pub(crate) static TABLE: LazyLock<CommandTable> = LazyLock::new(CommandTable::new);

impl CommandTable {
    fn new() -> Self {
        let specs = || eagle_shard::command::all_commands().chain(SPECS.into_iter().flatten());
        let mut table = Self { rows: Vec::new(), count: 0, lookup: SpecLookup::new(specs()) };
        for spec in specs() {
            let mut row = table.new_row(spec);
            row.subcommands = spec.subcommands.iter().map(|sub| table.new_row(sub)).collect();
            table.rows.push(row);
        }
        table
    }

    fn new_row(&mut self, spec: &'static CommandSpec) -> CommandRow {
        self.count += 1;
        CommandRow {
            spec,
            index: self.count - 1,
            is_audited: spec.is_audited(),
            subcommands: Vec::new(),
        }
    }
}

/// All top-level commands. Subcommands are nested in their container.
pub fn rows() -> impl Iterator<Item = &'static CommandRow> {
    TABLE.rows.iter()
}

/// All commands and subcommands.
pub fn all_rows() -> impl Iterator<Item = &'static CommandRow> {
    rows().flat_map(|row| std::iter::once(row).chain(&row.subcommands))
}

/// The number of rows, including subcommands: one more than the highest [`CommandRow::index`].
#[must_use]
pub fn row_count() -> usize {
    usize::from(TABLE.count)
}

/// Looks up a request's command by its first argument or, for a container, its first two.
#[inline(always)]
#[must_use]
pub fn find(args: Args<'_>) -> FoundCommand {
    match args.get(0).and_then(row_by_name) {
        Some(row) if row.subcommands.is_empty() => FoundCommand::Command(row),
        Some(row) => resolve_subcommand(row, args),
        None => FoundCommand::Unknown,
    }
}

/// As the only caller of the hash lookup, it has that inlined.
#[inline(never)]
fn row_by_name(name: &[u8]) -> Option<&'static CommandRow> {
    let table = &*TABLE;
    Some(&table.rows[table.lookup.position(name)?])
}

/// Looks up a command by its name or, for a container, by its name and first argument.
pub(crate) fn find_by_name(name: &[u8], first: Option<&[u8]>) -> Option<&'static CommandRow> {
    let row = row_by_name(name)?;
    if row.subcommands.is_empty() { Some(row) } else { row.subcommand(first?) }
}

/// Resolves the subcommand of a request, if `row` is a container.
#[inline]
pub(crate) fn resolve_subcommand(row: &'static CommandRow, args: Args<'_>) -> FoundCommand {
    match args.get(1) {
        Some(name) if !row.subcommands.is_empty() => {
            row.subcommand(name).map_or(FoundCommand::UnknownSubcommand(row), FoundCommand::Command)
        }
        _ => FoundCommand::Command(row),
    }
}

/// Looks up a row by its full name as in `COMMAND INFO`: `get`, `config|set`.
#[must_use]
pub fn find_named(name: &[u8]) -> Option<&'static CommandRow> {
    let exact = rows_by_name().get(name).copied();
    exact.or_else(|| all_rows().find(|row| name.eq_ignore_ascii_case(row.spec.name.as_bytes())))
}

/// The metadata of the command with this lower-case name.
///
/// # Panics
///
/// If there is no such command.
#[must_use]
pub fn spec_by_name(name: &str) -> &'static CommandSpec {
    find_named(name.as_bytes()).expect("a command of the table").spec
}

/// The row of this spec.
///
/// # Panics
///
/// If the spec is not in the table.
#[must_use]
pub fn row(spec: &CommandSpec) -> &'static CommandRow {
    find_row(spec).expect("a spec of the table")
}

/// The row of this spec. Internal requests between cores and nodes have none.
#[must_use]
pub fn find_row(spec: &CommandSpec) -> Option<&'static CommandRow> {
    rows_by_name().get(spec.name.as_bytes()).copied()
}

fn rows_by_name() -> &'static AHashMap<&'static [u8], &'static CommandRow> {
    static BY_NAME: LazyLock<AHashMap<&[u8], &CommandRow>> =
        LazyLock::new(|| all_rows().map(|row| (row.spec.name.as_bytes(), row)).collect());
    &BY_NAME
}

/// The access flags of one key range of a request, which may depend on its options.
#[must_use]
pub fn key_access(spec: &CommandSpec, keys: &KeySpec, args: Args<'_>) -> KeyFlags {
    eagle_shard::command::key_flags_for(spec, keys, args)
}

/// Redis' error line for an unknown command.
#[must_use]
pub fn unknown_command(args: Args<'_>) -> Vec<u8> {
    request_check::unknown_command(args)
}

/// Redis' error line for an unknown subcommand.
#[must_use]
pub fn unknown_subcommand(container: &CommandRow, args: Args<'_>) -> Vec<u8> {
    request_check::unknown_subcommand(container.spec, args)
}

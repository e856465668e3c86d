//! The command line: starts the server, or runs a subcommand, which may use any module.
//!
//! One clap tree, `ToolCommand`, gives the parser, the help, the man page and the completions.
//! Directives follow Redis' grammar, which clap cannot express, so they pass through it as trailing
//! arguments. Results go to standard output, and errors and progress to standard error.

mod arguments;
mod backup;
mod check;
mod cluster;
mod compare;
mod doctor;
mod generate;
mod help;
mod placement;
mod rebalance;
mod serve;
mod slot_weights;
mod snapshot;
mod target;
mod topology;
mod upgrade;

use std::{
    fmt::Display,
    io::{self, Write},
    process::ExitCode,
};

use clap::{CommandFactory, Parser};

use self::arguments::{DirectiveArgs, ParsedArguments};
use crate::config::file_modes;

/// Redis-compatible key-value server, one shard a core
#[derive(Parser)]
#[command(name = "eagle-node", no_binary_name = true, bin_name = "eagle-node")]
#[command(args_override_self = true)]
enum ToolCommand {
    /// Shows the cores, NUMA nodes and directories that a server would use, and why.
    Topology(DirectiveArgs),
    /// Checks whether this machine suits a server, and says what to change.
    #[command(after_help = "Exit code 0: nothing to change, 1: something, 2: it would not start.")]
    Doctor(doctor::DoctorArgs),
    /// Reads a data folder as a start would, and changes nothing.
    #[command(after_help = "Exit code 0: sound, 1: damaged, 2: refused or without data.")]
    Check(check::CheckArgs),
    /// Shows and manages a cluster or failover group.
    #[command(after_help = "Exit code 0: done, 1: refused or no leader, 2: no answer.")]
    Cluster(cluster::ClusterArgs),
    /// Shows the feature version of a server, or raises it once all nodes are upgraded.
    #[command(subcommand, after_help = "Exit code 0: done, 1: refused, 2: no answer.")]
    Upgrade(upgrade::UpgradeAction),
    /// Inspects or splits a snapshot of Redis, Valkey or EagleDB.
    #[command(subcommand, after_help = "Exit code 0: sound, 1: damaged, 2: unreadable.")]
    Snapshot(snapshot::SnapshotAction),
    /// Inspects a backup, or restores it into a folder or, with --into, a live server.
    #[command(subcommand, after_help = backup::HELP_NOTES)]
    Backup(backup::BackupAction),
    /// Compares the keys and functions of two servers, such as a Redis and its successor.
    #[command(after_help = "Exit code 0: equal, 1: different, 2: no answer.")]
    Compare(compare::CompareArgs),
    /// Prints the annotated default configuration, the man page, or shell completions.
    Generate {
        /// The file to print.
        what: generate::GeneratedFile,
    },
}

/// The text for standard output and the exit code, unless the subcommand could not do its work.
type ToolResult = Result<(String, u8), ToolError>;

/// A message for standard error, and the exit code. Any error converts to it, with code 2.
#[derive(Debug)]
struct ToolError {
    message: String,
    code: u8,
}

impl ToolError {
    fn new(code: u8, reason: impl Display) -> Self {
        Self { message: reason.to_string().trim_start_matches("ERR ").to_owned(), code }
    }

    fn refused(reason: impl Display) -> Self {
        Self::new(1, reason)
    }
}

impl<E: Display> From<E> for ToolError {
    fn from(error: E) -> Self {
        Self::new(2, error)
    }
}

/// Does what the arguments of the process ask for.
pub fn run() -> ExitCode {
    file_modes::make_new_files_private();
    let words = std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned());
    let result = execute(&words.collect::<Vec<_>>()).and_then(|(text, code)| {
        // A server prints nothing, and its log's thread may be blocked while it has the lock.
        if text.is_empty() {
            return Ok(code);
        }
        match io::stdout().write_all(text.as_bytes()) {
            // A reader such as `head` may close the pipe early.
            Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error.into()),
            _ => Ok(code),
        }
    });
    ExitCode::from(result.unwrap_or_else(|ToolError { message, code }| {
        print_diagnostic(message.trim_end());
        code
    }))
}

/// The first arguments that select a subcommand.
#[must_use]
pub fn subcommand_names() -> Vec<String> {
    ToolCommand::command().get_subcommands().map(|it| it.get_name().to_owned()).collect()
}

fn execute(words: &[String]) -> ToolResult {
    eagle_pmem::test_hooks::init().map_err(ToolError::refused)?;
    let command = match arguments::parse(words)? {
        ParsedArguments::Print(text) => return Ok((text, 0)),
        ParsedArguments::Serve(directives) => return serve::run(&directives),
        ParsedArguments::Tool(command) => *command,
    };
    match command {
        ToolCommand::Topology(directives) => {
            let config = directives.load().map_err(ToolError::refused)?.config;
            Ok((topology::describe(&config).map_err(ToolError::refused)?, 0))
        }
        ToolCommand::Doctor(args) => Ok(doctor::run(&args)),
        ToolCommand::Check(args) => check::run(args),
        ToolCommand::Cluster(args) => cluster::run(args),
        ToolCommand::Upgrade(action) => upgrade::run(&action),
        ToolCommand::Snapshot(action) => snapshot::run(&action),
        ToolCommand::Backup(action) => backup::run(&action),
        ToolCommand::Compare(args) => compare::run(&args),
        ToolCommand::Generate { what } => Ok((generate::run(what), 0)),
    }
}

/// Writes a line to standard error. If that fails, there is nowhere else to report to.
fn print_diagnostic(line: &str) {
    let _ = writeln!(io::stderr(), "{line}");
}

//! The version and the help of the server, from the clap tree and the table of directives.

use std::path::Path;

use clap::CommandFactory;

use super::{ToolCommand, subcommand_names};
use crate::config::{
    format::ValueFormat,
    table::{ConfigField, TABLE, find, groups::GROUPS},
};

/// The version line, in the format that tools expect from `redis-server --version`.
/// Launchers that call the program by that name compare the first number with Redis' releases.
pub(super) fn version() -> String {
    let (own, redis) = (crate::VERSION, crate::REDIS_VERSION);
    if std::env::args_os().next().is_some_and(|name| Path::new(&name).ends_with("redis-server")) {
        format!("Redis server v={redis} (EagleDB {own})\n")
    } else {
        format!("EagleDB server v={own} (as Redis {redis})\n")
    }
}

/// The width of the help, in columns.
const WIDTH: usize = 100;

/// The start of the help.
const USAGE: &str = "\
Usage: eagle-node [FILE] [--DIRECTIVE VALUE...]... [-]

Serves clients of Redis. FILE is a configuration like redis.conf, and - reads it
from standard input. Each directive is also a variable and a flag. Flags win
over variables, and variables over the file:

  EAGLE_CONF_MAXMEMORY=1gb eagle-node --port 7000 --dir /tmp

  -h                  prints a summary
  --help              prints all commands and directives
  -v, --version       prints the version
";
const COMMANDS_HEADING: &str = "Other commands, which `eagle-node help COMMAND` explains:";

/// The directives that `-h` shows.
const COMMON_DIRECTIVES: [&str; 9] = [
    "port",
    "bind",
    "requirepass",
    "dir",
    "sync",
    "maxmemory",
    "maxmemory-policy",
    "shards",
    "replicaof",
];

/// The help for a terminal of 80 columns and 24 lines.
pub(super) fn summary() -> String {
    let mut text = USAGE.to_owned();
    for row in COMMON_DIRECTIVES.iter().filter_map(|name| find(name.as_bytes())) {
        text.push_str(&format!("  --{:<17} {}\n", row.name, row.doc));
    }
    format!("{text}\n{COMMANDS_HEADING}\n  {}\n", subcommand_names().join(", "))
}

pub(super) fn full() -> String {
    let commands = ToolCommand::command().help_template("{subcommands}").render_help();
    let mut text = format!("{USAGE}\n{COMMANDS_HEADING}\n\n{commands}");
    text.push_str(
        "\nDirectives, with their defaults. A star: only at start. `eagle-node generate config` \
         explains them.\n",
    );
    for group in GROUPS {
        text.push_str(&format!("\n{}:\n", group.title));
        for row in group.rows() {
            let name = format!("{}{}", row.name, if row.is_mutable { "" } else { " *" });
            let default = if row.default.is_empty() { "\"\"" } else { row.default };
            text.push_str(&format!("  {name:<34} {} [{default}]\n", row.doc));
            if let ValueFormat::Choice(words) = row.format {
                text.push_str(&format!("{:36} {}\n", "", words.join("|")));
            }
        }
    }
    text.push_str("\nEagleDB does not have these features yet:\n\n");
    for row in TABLE.iter() {
        if let ConfigField::Unsupported(reason) = row.field {
            text.push_str(&format!("  {:<34} {reason}\n", row.name));
        }
    }
    text.push_str("\nThese directives of Redis and Valkey are accepted and do nothing:\n\n");
    let mut line = String::new();
    for row in TABLE.iter().filter(|row| matches!(row.field, ConfigField::Inert)) {
        if line.len() + 2 + row.name.len() > WIDTH {
            text.push_str(&format!(" {}\n", std::mem::take(&mut line)));
        }
        line.extend([" ", row.name]);
    }
    format!("{text} {line}\n")
}

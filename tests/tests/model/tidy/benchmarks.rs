//! Each data command has a row in the benchmark that compares a release with the previous one.

use std::fs;

use eagle_node::table;
use eagle_shard::spec::{CommandGroup, CommandSpec};

use super::{assert_none, root};

const ROWS_PATH: &str = "bench/src/workloads/commands.txt";

const WITHOUT_ROW: [&str; 7] = [
    // These wait for another server, or for the disk.
    "migrate",
    "wait",
    "waitaof",
    // It needs an LFU policy.
    "object|freq",
    // Only tests and other servers send these.
    "pfdebug",
    "pfselftest",
    "vloadchunk",
];

fn needs_row(spec: &CommandSpec) -> bool {
    use CommandGroup::{Cluster, Connection, PubSub, Scripting, Server, Transactions};
    !matches!(spec.group, Cluster | Connection | PubSub | Scripting | Server | Transactions)
        && !spec.is_internal
        && spec.subcommands.is_empty()
        && !spec.name.ends_with("|help")
        && !WITHOUT_ROW.contains(&spec.name)
}

/// The commands that no row of this text measures.
fn commands_without_row(text: &str) -> Vec<String> {
    let rows = text.split("\ndata ").filter_map(|block| Some(block.split_once("\neach ")?.1));
    let commands: Vec<&str> = rows.flat_map(|rows| rows.split(['|', ';'])).collect();
    let has_row = |name: &str| {
        let name = name.to_uppercase();
        commands.iter().any(|command| {
            let mut words = command.split_whitespace();
            name.split('|').all(|word| words.next() == Some(word))
        })
    };
    let specs = table::all_rows().map(|row| row.spec);
    specs.filter(|it| needs_row(it) && !has_row(it.name)).map(|it| it.name.to_owned()).collect()
}

#[test]
fn each_data_command_has_a_row() {
    // A removed row is noticed, although the command still loads the data of other rows.
    let text = fs::read_to_string(root().join(ROWS_PATH)).expect("text");
    assert_none(&format!("commands without a row in {ROWS_PATH}"), &commands_without_row(&text));
    assert_eq!(commands_without_row(&text.replace("| GEOADD ", "| PING ")), ["geoadd"]);
}

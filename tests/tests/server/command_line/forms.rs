//! The forms and exit codes of release 0.2.0, the help, and the stream that errors go to.

use eagle_node::{config::table::TABLE, tool::subcommand_names};
use eagle_tests::{cluster::ClusterNode, ports::free_port, wait::wait_until};

use super::{ToolRunner, start};
use crate::backup::fixture::call;

const SNAPSHOT: &[u8] = b"REDIS0011\xfe\x00\x00\x01a\x01b\xff\0\0\0\0\0\0\0\0";

fn runner_with_files() -> ToolRunner {
    let tool = ToolRunner::new(free_port());
    tool.write("dump.rdb", SNAPSHOT);
    tool.write("cut.rdb", &SNAPSHOT[..14]);
    tool.write("my.conf", "shards 3\n");
    tool
}

#[test]
fn released_forms_work_without_a_server() {
    // Scripts depend on these lines. None of them writes to standard error.
    let tool = runner_with_files();
    for (lines, text) in [
        ("-v; --version; version; topology -v; doctor --version; upgrade status -v", "server v="),
        ("-h; --help; help; help maxmemory; topology help; --help --port 1", "maxmemory"),
        ("upgrade finalize -h; upgrade status my.conf --help; backup restore -h", "Usage:"),
        ("backup help; backup help restore; snapshot help info; snapshot split -h", "Usage:"),
        ("topology my.conf; topology --shards=3 -; topology - --shards␣3", "shards:  3"),
        ("topology my.conf --save --bind 127.0.0.1 -::1 --requirepass -h", "shards:  3"),
        ("topology --requirepass --s3cr3t --SHARDS 3", "shards:  3"),
        ("check --dir .; check --dir=. my.conf; check --dir . --port 1 --dir none", "imports it"),
        ("check --json --dir .; check --dir . --pool file --json", "\"sound\""),
        ("snapshot verify dump.rdb; snapshot info -- dump.rdb", "read to its end"),
        ("snapshot verify --json dump.rdb; snapshot info dump.rdb --json", "\"version\": 11"),
        ("snapshot split dump.rdb rest commands", "creates 0 keys"),
        ("generate config; generate man; generate bash; generate zsh; generate fish", "maxmemory"),
        ("upgrade formats", "0.1.0"),
        ("cluster detach --dir .; cluster detach my.conf", "of its own"),
    ] {
        for line in lines.split("; ") {
            assert_eq!(tool.assert_prints(line, text), "", "{line}");
        }
    }
    for name in subcommand_names() {
        tool.assert_prints(&format!("{name} -h"), "Usage:");
        tool.assert_prints(&format!("{name} --help"), "Usage:");
    }
    // A finding is a result, whatever the exit code.
    for (line, code, text) in [
        ("doctor --json my.conf --dir none", 2, "\"failure\""),
        ("doctor my.conf --dir none --json --json", 2, "\"failure\""),
        ("check --dir none --json", 2, "\"unreadable\""),
        ("snapshot verify cut.rdb", 1, "at byte"),
    ] {
        assert!(tool.run(line, code).stdout.contains(text), "{line}");
    }
}

#[test]
fn released_forms_take_the_arguments_of_the_server() {
    // Its password and its `user` directives look like options of the tool.
    let (server, mut tool) = (start("--requirepass -p"), ToolRunner::new(free_port()));
    tool.variables.push(("REDISCLI_AUTH", "of-another-server".to_owned()));
    let (port, dir) = (server.port(), server.dir().display());
    tool.write("my.conf", format!("port {port}\nrequirepass -p\n"));
    for options in [
        "my.conf",
        "my.conf --user a on >b -@all --user c -@all --bind 127.0.0.1 -::1 -",
        &format!("--port {port} --requirepass -p --dir {dir}"),
        &format!("--port={port} --masteruser default --masterauth -p"),
    ] {
        tool.assert_prints(&format!("upgrade status {options}"), "feature version");
        tool.assert_prints(&format!("upgrade finalize {options}"), "feature version");
    }
}

#[test]
fn released_forms_manage_a_cluster() {
    // The options of an action may come before or after the arguments of the node.
    let (node, tool) = (ClusterNode::start(&["--shards", "1"]), ToolRunner::new(free_port()));
    wait_until("a leader", || node.raft_status()["leader"].is_string());
    let (id, dir) = (call(node.process.address(), "CLUSTER MYID"), node.process.dir().display());
    tool.write("my.conf", format!("cluster-port {}\ndir {dir}\n", node.bus_port));
    for (line, text) in [
        ("status my.conf", "(this node)"),
        ("status --json my.conf", "\"leader\""),
        ("status my.conf --save --json", "\"leader\""),
        (&format!("transfer {id} my.conf"), "leads now"),
        ("leave my.conf --json", "alone already"),
    ] {
        tool.assert_prints(&format!("cluster {line}"), text);
    }
    let unknown = "0".repeat(40);
    for (line, code) in [
        ("rebalance my.conf", 0),
        ("rebalance --by keys my.conf", 0),
        ("rebalance my.conf --by memory", 0),
        ("status my.conf --by keys", 2),
        (&format!("drain {unknown} my.conf"), 1),
        (&format!("transfer {unknown} my.conf"), 1),
        ("recover my.conf", 2),
        ("detach my.conf", 2),
    ] {
        tool.run(&format!("cluster {line}"), code);
    }
}

#[test]
fn errors_go_to_standard_error() {
    // Standard output stays empty, because users pipe it into files and into redis-cli.
    let tool = runner_with_files();
    for (lines, code, reason) in [
        ("docter", 1, "or did you mean 'eagle-node doctor'?"),
        ("--nosuch 1; topology --nosuch 1", 1, "no such directive"),
        ("check --dir . --nosuch; upgrade status --nosuch; cluster leave --nosuch", 2, "no such"),
        ("backup; check; cluster; generate; snapshot; upgrade; upgrade formats x", 2, "Usage:"),
        ("cluster stats", 2, "'status'"),
        ("generate conf; cluster drain my.conf; cluster rebalance --by x", 2, "invalid value"),
        ("upgrade finalize -h --port 0; upgrade finalize -p", 2, "a value is required"),
        ("upgrade status; cluster status -s none", 2, "The server at"),
        ("snapshot indexes none; snapshot info none; snapshot split none a b", 2, "'none'"),
        ("snapshot verify my.conf; snapshot indexes my.conf", 2, "'my.conf'"),
        ("snapshot indexes cut.rdb; snapshot split cut.rdb a b", 1, "at byte"),
        ("check --dir none; cluster recover --dir none; backup list file:///none", 2, "none"),
        ("backup restore url; backup restore url --replace", 2, "required"),
        ("backup restore url dir --dry-run; backup restore url dir -s x", 2, "cannot be used"),
        ("backup restore url --into x -s x; upgrade status -s x -p 0", 2, "cannot be used"),
    ] {
        lines.split("; ").for_each(|line| tool.assert_fails(line, code, reason));
    }
}

#[test]
fn the_help_and_the_generated_files_cover_all_levels() {
    // They name the actions of a subcommand, and the options of those.
    let tool = ToolRunner::new(free_port());
    let help = tool.run("--help", 0).stdout;
    TABLE.iter().for_each(|row| assert!(help.contains(row.name), "{}", row.name));
    assert!(help.contains("--into"));
    for name in subcommand_names() {
        assert!(help.contains(&format!("\n  {name} ")), "{name}");
        tool.assert_prints(&format!("help {name}"), &format!("Usage: eagle-node {name} "));
    }
    tool.assert_prints("help backup restore", "--dry-run");
    tool.assert_prints("cluster drain --help", "-h <HOST>");
    for file in ["man", "bash", "zsh", "fish"] {
        let text = tool.run(&format!("generate {file}"), 0).stdout.replace("\\-", "-");
        for word in ["dry-run", "max-age", "cacert", "split", "detach"] {
            assert!(text.contains(word), "{file}: {word}");
        }
    }
}

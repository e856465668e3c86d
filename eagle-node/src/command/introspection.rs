//! The COMMAND command: describes the command table to clients. A *row* of the table is a command
//! or subcommand. `rows` yields the top-level ones, and `all_rows` the subcommands too.

use eagle_shard::{
    command::{args::is_keyword, describe},
    error::Error,
    glob,
    spec::{CommandFlags, KeySpec},
};

use super::modules;
use crate::{
    core::{
        Core,
        call::{NodeCall, NodeHandler, reply_help as write_help},
    },
    table::{CommandRow, FoundCommand, all_rows, find, find_named, key_access, rows},
};

pub(super) const HANDLERS: &[(&str, NodeHandler)] = &[
    ("command", NodeHandler::Local(info)),
    ("command|count", NodeHandler::Local(count)),
    ("command|docs", NodeHandler::Local(docs)),
    ("command|getkeys", NodeHandler::Local(getkeys)),
    ("command|getkeysandflags", NodeHandler::Local(getkeysandflags)),
    ("command|help", NodeHandler::Local(help)),
    ("command|info", NodeHandler::Local(info)),
    ("command|list", NodeHandler::Local(list)),
];

const HELP: &[&str] = &[
    "(no subcommand)",
    "    Describes the arity, flags and keys of every command.",
    "COUNT",
    "    Tells how many commands the server knows.",
    "LIST",
    "    Names all commands, or those that match a filter.",
    "INFO [<command-name> ...]",
    "    Describes the arity, flags and keys of commands. The default is all.",
    "DOCS [<command-name> ...]",
    "    Describes the purpose, history and arguments of commands. The default is all.",
    "GETKEYS <full-command>",
    "    Tells which arguments of a request are keys.",
    "GETKEYSANDFLAGS <full-command>",
    "    Tells which arguments of a request are keys, and how each is used.",
];

fn help(_: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    write_help("COMMAND", HELP, &mut call.reply);
    Ok(())
}

fn count(_: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    call.reply.integer(rows().count() as i64);
    Ok(())
}

fn info(_: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    let reply = &mut call.reply;
    if call.args.len() <= 2 {
        reply.array(rows().count());
        rows().for_each(|row| describe::write_info(row.spec, reply));
        return Ok(());
    }
    reply.array(call.args.len() - 2);
    for name in call.args.iter().skip(2) {
        if reply.is_truncated() {
            break;
        }
        match find_named(name) {
            Some(row) => describe::write_info(row.spec, reply),
            None => reply.null(),
        }
    }
    Ok(())
}

fn docs(_: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    let reply = &mut call.reply;
    let named: Vec<&CommandRow> = if call.args.len() == 2 {
        rows().collect()
    } else {
        call.args.iter().skip(2).filter_map(find_named).collect()
    };
    reply.map(named.len());
    for row in named {
        if reply.is_truncated() {
            break;
        }
        describe::write_docs(row.spec, reply);
    }
    Ok(())
}

fn list(_: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    let args = call.args;
    let listed: Vec<&CommandRow> = match (args.len(), args.get(2), args.get(3), args.get(4)) {
        (2, ..) => all_rows().collect(),
        (5, Some(filter), Some(by), Some(value)) if is_keyword(filter, "FILTERBY") => match by {
            by if is_keyword(by, "MODULE") => {
                all_rows().filter(|row| modules::has_group(value, row.spec.group)).collect()
            }
            by if is_keyword(by, "ACLCAT") => {
                all_rows().filter(|row| is_in_category(row, value)).collect()
            }
            by if is_keyword(by, "PATTERN") => {
                all_rows().filter(|row| matches(value, row)).collect()
            }
            _ => return Err(Error::Syntax),
        },
        _ => return Err(Error::Syntax),
    };
    call.reply.set(listed.len());
    for row in listed {
        call.reply.bulk(row.spec.name.as_bytes());
    }
    Ok(())
}

fn is_in_category(row: &CommandRow, category: &[u8]) -> bool {
    describe::categories(row.spec).iter().any(|own| is_keyword(category, own))
}

fn matches(pattern: &[u8], row: &CommandRow) -> bool {
    glob::matches(pattern, row.spec.name.as_bytes(), glob::MatchCase::Ignore)
}

/// Looks up the command that starts at the third argument. Fails unless it has keys and a valid
/// argument count. `AFTER_NUMKEYS` marks a range of keys that is preceded by their number.
fn command_with_keys(call: &NodeCall<'_>) -> Result<&'static CommandRow, Error> {
    let args = call.args.from(2);
    match find(args) {
        FoundCommand::Unknown | FoundCommand::UnknownSubcommand(_) => {
            Err(Error::Message("ERR Invalid command specified"))
        }
        FoundCommand::Command(row) if row.spec.keys.is_empty() => {
            Err(Error::Message("ERR The command has no key arguments"))
        }
        FoundCommand::Command(row) if !row.spec.accepts_argc(args.len()) => {
            Err(Error::Message("ERR Invalid number of arguments specified for command"))
        }
        FoundCommand::Command(row)
            if !row.spec.flags.contains(CommandFlags::NO_MANDATORY_KEYS)
                && (row.spec.key_indices(args).next().is_none()
                    || row.spec.keys.iter().any(|keys| {
                        keys.last == KeySpec::AFTER_NUMKEYS && keys.indices(args).next().is_none()
                    })) =>
        {
            Err(Error::Message("ERR Invalid arguments specified for command"))
        }
        FoundCommand::Command(row) => Ok(row),
    }
}

fn getkeys(_: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    let row = command_with_keys(call)?;
    let args = call.args.from(2);
    call.reply.array(row.spec.key_indices(args).count());
    for index in row.spec.key_indices(args) {
        call.reply.bulk(&args[index]);
    }
    Ok(())
}

fn getkeysandflags(_: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    let row = command_with_keys(call)?;
    let args = call.args.from(2);
    call.reply.array(row.spec.key_indices(args).count());
    for keys in row.spec.keys {
        let access = key_access(row.spec, keys, args);
        for index in keys.indices(args) {
            call.reply.array(2);
            call.reply.bulk(&args[index]);
            describe::write_key_flags(access, &mut call.reply);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{super::test_node::TestNode, *};
    use crate::config::Config;

    #[test]
    fn keys_are_found_in_any_command() {
        // Recorded from Valkey 8.1.8.
        let mut fixture = TestNode::new(1, Config::default());
        let client = fixture.connect(0);
        for (request, reply) in [
            ("COMMAND GETKEYS get a", "*1\r\n$1\r\na"),
            ("COMMAND GETKEYS mset a 1 b 2", "*2\r\n$1\r\na\r\n$1\r\nb"),
            ("COMMAND GETKEYS object freq a", "*1\r\n$1\r\na"),
            ("COMMAND GETKEYS get", "-ERR Invalid number of arguments specified for command"),
            ("COMMAND GETKEYS eval script 1 a b", "*1\r\n$1\r\na"),
            ("COMMAND GETKEYS eval script 0 a", "*0"),
            ("COMMAND GETKEYS fcall name 5 a", "*0"),
            ("COMMAND GETKEYSANDFLAGS evalsha_ro name 0", "*0"),
            ("COMMAND GETKEYS zunion 0 a", "-ERR Invalid arguments specified for command"),
            ("COMMAND GETKEYS ping", "-ERR The command has no key arguments"),
            ("COMMAND GETKEYS nosuch a", "-ERR Invalid command specified"),
            ("COMMAND GETKEYSANDFLAGS set a b", "*1\r\n*2\r\n$1\r\na\r\n*2\r\n+OW\r\n+update"),
            (
                "COMMAND GETKEYSANDFLAGS set a b get",
                "*1\r\n*2\r\n$1\r\na\r\n*3\r\n+RW\r\n+access\r\n+update",
            ),
            (
                "COMMAND GETKEYSANDFLAGS set get get",
                "*1\r\n*2\r\n$3\r\nget\r\n*2\r\n+OW\r\n+update",
            ),
            (
                "COMMAND GETKEYSANDFLAGS copy a b",
                "*2\r\n*2\r\n$1\r\na\r\n*2\r\n+RO\r\n+access\r\n*2\r\n$1\r\nb\r\n*2\r\n+OW\r\n\
                 +update",
            ),
        ] {
            assert_eq!(fixture.call(client, request), format!("{reply}\r\n"), "{request}");
        }
    }

    #[test]
    fn the_table_is_counted_listed_and_described() {
        // COUNT is the number of table rows. Filters match by name and category. Unknown commands
        // are null or omitted.
        let mut fixture = TestNode::new(1, Config::default());
        let client = fixture.connect(0);
        let mut send = |request: &str| fixture.call(client, request);
        let count = rows().count();
        assert_eq!(send("COMMAND COUNT"), format!(":{count}\r\n"));
        for request in ["COMMAND", "COMMAND INFO"] {
            assert!(send(request).starts_with(&format!("*{count}\r\n*10\r\n")), "{request}");
        }
        assert!(send("COMMAND DOCS").starts_with(&format!("*{}\r\n", 2 * count)));
        assert!(send("COMMAND LIST").starts_with(&format!("*{}\r\n", all_rows().count())));
        assert_eq!(send("COMMAND LIST FILTERBY PATTERN config|S*"), "*1\r\n$10\r\nconfig|set\r\n");
        assert!(send("COMMAND LIST FILTERBY ACLCAT String").contains("$6\r\nappend\r\n"));
        assert_eq!(send("COMMAND LIST FILTERBY ACLCAT nosuch"), "*0\r\n");
        assert_eq!(send("COMMAND LIST FILTERBY MODULE x"), "*0\r\n");
        assert_eq!(send("COMMAND LIST FILTERBY FOO bar"), "-ERR syntax error\r\n");
        assert_eq!(send("COMMAND LIST FOO"), "-ERR syntax error\r\n");
        assert_eq!(send("COMMAND INFO nosuch config|nosuch"), "*2\r\n$-1\r\n$-1\r\n");
        assert!(
            send("COMMAND INFO config|get")
                .starts_with("*1\r\n*10\r\n$10\r\nconfig|get\r\n:-3\r\n")
        );
        assert_eq!(send("COMMAND DOCS nosuch"), "*0\r\n");
        assert!(send("COMMAND DOCS nosuch time").starts_with("*2\r\n$4\r\ntime\r\n"));
        assert_eq!(send("COMMAND FOO"), "-ERR unknown subcommand 'FOO'. Try COMMAND HELP.\r\n");
    }
}

//! The MODULE command. Modules cannot be loaded, but the built-in equivalents are listed under
//! their Redis module names, because clients check the list before they use those commands.

use std::fmt::Write as _;

use eagle_shard::{command::args::is, error::Error, spec::Group};

use super::info::NodeFigures;
use crate::core::{
    Core,
    call::{NodeCall, NodeRun, help as write_help},
};

pub(super) const RUNS: &[(&str, NodeRun)] =
    &[("module|help", NodeRun::Here(help)), ("module|list", NodeRun::Here(list))];

const HELP: &[&str] = &["LIST", "    Return a list of loaded modules."];

/// A Redis module whose commands are built in.
struct Module {
    name: &'static str,
    /// The module version whose replies the built-in commands match.
    version: u32,
    group: Group,
}

const MODULES: &[Module] = &[
    Module { name: "ReJSON", version: 80_200, group: Group::Json },
    Module { name: "bf", version: 80_200, group: Group::Bloom },
    Module { name: "search", version: 21_005, group: Group::Search },
];

/// The command group of the module with this name.
pub(super) fn group_of(name: &[u8]) -> Option<Group> {
    MODULES.iter().find(|module| is(name, module.name)).map(|module| module.group)
}

/// Writes the `INFO modules` section.
pub(super) fn describe(_: &NodeFigures<'_>, text: &mut String) {
    for Module { name, version, .. } in MODULES {
        let _ = write!(
            text,
            "module:name={name},ver={version},api=1,filters=0,usedby=[],using=[],\
             options=[handle-io-errors]\r\n"
        );
    }
}

fn help(_: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    write_help("MODULE", HELP, &mut call.reply);
    Ok(())
}

fn list(_: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    let reply = &mut call.reply;
    reply.array(MODULES.len());
    for Module { name, version, .. } in MODULES {
        reply.map(4);
        reply.bulk(b"name");
        reply.bulk(name.as_bytes());
        reply.bulk(b"ver");
        reply.integer(i64::from(*version));
        reply.bulk(b"path");
        reply.bulk(b"");
        reply.bulk(b"args");
        reply.array(0);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::trial::Trial;
    use crate::config::Config;

    #[test]
    fn what_is_built_in_is_told_as_modules() {
        // Clients query the modules before they use their commands.
        let mut trial = Trial::new(1, Config::default());
        let client = trial.connect(0);
        let mut ask = |request: &str| trial.ask(client, request);
        assert!(ask("MODULE LIST").starts_with(
            "*3\r\n*8\r\n$4\r\nname\r\n$6\r\nReJSON\r\n$3\r\nver\r\n:80200\r\n$4\r\npath\r\n$0\r\n\r\n\
             $4\r\nargs\r\n*0\r\n"
        ));
        assert!(ask("INFO modules").contains("module:name=bf,ver=80200,api=1,"));
        assert!(ask("COMMAND LIST FILTERBY MODULE rejson").contains("$9\r\njson.mget\r\n"));
    }
}

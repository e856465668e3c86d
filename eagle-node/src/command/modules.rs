//! The MODULE command. Modules cannot be loaded, but the built-in equivalents are listed under
//! their Redis module names, because clients check the list before they use those commands.

use std::fmt::Write as _;

use eagle_shard::{
    command::args::is_keyword,
    error::Error,
    spec::{BuiltinModule, CommandGroup, DataType},
};

use super::info::InfoContext;
use crate::{
    config::loadmodule::{SEARCH_MODULE, builtin_modules},
    core::{
        Core,
        call::{NodeCall, NodeHandler, reply_help as write_help},
    },
};

pub(super) const HANDLERS: &[(&str, NodeHandler)] =
    &[("module|help", NodeHandler::Local(help)), ("module|list", NodeHandler::Local(list))];

const HELP: &[&str] = &["LIST", "    Names the built-in modules and their versions."];

/// Whether the commands of a group belong to the module with this name.
pub(super) fn has_group(name: &[u8], group: CommandGroup) -> bool {
    let module = DataType::of_group(group).and_then(DataType::module).unwrap_or(&SEARCH_MODULE);
    group.is_module() && is_keyword(name, module.name)
}

/// Writes the `INFO modules` section.
pub(super) fn write_info(_: &InfoContext<'_, ()>, text: &mut String) {
    for BuiltinModule { name, version, .. } in builtin_modules() {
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
    reply.array(builtin_modules().len());
    for BuiltinModule { name, version, .. } in builtin_modules() {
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
    use super::super::test_node::TestNode;
    use crate::config::Config;

    #[test]
    fn builtin_features_are_listed_as_modules() {
        // Clients query the modules before they use their commands.
        let mut fixture = TestNode::new(1, Config::default());
        let client = fixture.connect(0);
        let mut send = |request: &str| fixture.call(client, request);
        assert!(send("MODULE LIST").starts_with(
            "*5\r\n*8\r\n$4\r\nname\r\n$6\r\nReJSON\r\n$3\r\nver\r\n:80200\r\n$4\r\npath\r\n$0\r\n\r\n\
             $4\r\nargs\r\n*0\r\n"
        ));
        assert!(send("INFO modules").contains("module:name=bf,ver=80200,api=1,"));
        assert!(send("COMMAND LIST FILTERBY MODULE rejson").contains("$9\r\njson.mget\r\n"));
    }
}

//! `eagle-node upgrade status | finalize | formats`: shows and raises the feature version
//! ([`crate::release`]) of a running server.

use clap::Subcommand;

use super::{
    ToolError, ToolResult, print_diagnostic,
    target::{ServerArgs, check_reply},
};
use crate::release::format_table;

#[derive(Subcommand)]
pub(super) enum UpgradeAction {
    /// Shows the release and the feature version of a running server.
    Status(ServerArgs),
    /// Raises the feature version of a server with its replicas, group or cluster.
    #[command(after_help = "It refuses while a node is older. Afterwards you cannot go back.")]
    Finalize(ServerArgs),
    /// Shows the formats of each release.
    Formats,
}

pub(super) fn run(action: &UpgradeAction) -> ToolResult {
    let (UpgradeAction::Status(args) | UpgradeAction::Finalize(args)) = action else {
        return Ok((format_table(), 0));
    };
    let server = args.resolve()?;
    let mut connection = server.connect().map_err(|error| server.error(error))?;
    let info = connection.request_info("server").map_err(|error| server.error(error))?;
    let Some(release) = info.value("eagledb_version") else {
        return Err(ToolError::refused("The server is no EagleDB, or this user may not run INFO."));
    };
    server.verify()?;
    server.verify_listeners(&mut connection)?;
    let [mut version, newest] = ["eagle_feature_version", "eagle_feature_version_max"]
        .map(|name| info.number(name).unwrap_or(1));
    if let UpgradeAction::Finalize(_) = action {
        print_diagnostic(&format!("Server: {server}"));
        if newest == 1 {
            let reason = format!("The server still runs {release}: upgrade it first.");
            return Err(ToolError::refused(reason));
        }
        let reply = connection.call(&[b"UPGRADE", b"FINALIZE"]);
        check_reply(reply.map_err(|error| server.error(error))?).map_err(ToolError::refused)?;
        version = newest;
    }
    let note = match version < newest {
        true => format!(" ('eagle-node upgrade finalize' raises it to {newest})"),
        false => String::new(),
    };
    Ok((format!("release          {release}\nfeature version  {version}{note}\n"), 0))
}

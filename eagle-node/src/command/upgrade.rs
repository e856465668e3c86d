//! The UPGRADE command: raises the feature version ([`crate::release`]).

use eagle_shard::error::Error;

use crate::core::{
    Core,
    call::{NodeCall, NodeHandler, StartOutcome, merge_ok, reload_config_on_core, reply_help},
    jobs::JobTask,
};

pub(super) const HANDLERS: &[(&str, NodeHandler)] = &[
    (
        "upgrade|finalize",
        NodeHandler::AllCores { begin: finalize, per_core: reload_config_on_core, merge: merge_ok },
    ),
    ("upgrade|help", NodeHandler::Local(help)),
];

const HELP: &[&str] = &[
    "FINALIZE",
    "    Raises the feature version, which ends the way back to the previous release.",
];

fn help(_: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    reply_help("UPGRADE", HELP, &mut call.reply);
    Ok(())
}

fn finalize(_: &mut Core, _: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    Ok(StartOutcome::BackgroundJob(JobTask::FinalizeUpgrade))
}

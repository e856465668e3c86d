//! The handler interface of node commands (those that no shard executes): how a core calls a
//! handler, and what it returns.

use eagle_resp::{Args, Protocol, Reply};
use eagle_shard::{call::DbId, error::Error, spec::CommandSpec};

use super::Core;
use crate::{
    core::{
        blocked::timers::ReplyDelay,
        connection::Session,
        event::ShutdownOptions,
        jobs::JobTask,
        rpc::report::{CoreReport, ReportPayload, SubscriptionKind},
        transaction::{script_cache::ScriptSource, snapshot::AfterSnapshot},
    },
    origin::{ConnId, CoreId, TurnTime},
};

/// The handler of a node command.
#[derive(Clone, Copy, Debug)]
pub enum NodeHandler {
    /// Runs on the client's core only. Writes one reply, unless it returns an error.
    Local(fn(&mut Core, &mut NodeCall<'_>) -> Result<(), Error>),
    /// Like [`Self::Local`], but runs immediately between `MULTI` and `EXEC` instead of being
    /// queued.
    LocalUnqueued(fn(&mut Core, &mut NodeCall<'_>) -> Result<(), Error>),
    /// `EXEC`: runs the client's queued transaction.
    Transaction,
    /// A script, or a function.
    Script {
        /// How the request identifies it: by source text, SHA-1 or function name.
        source: ScriptSource,
        /// It must not write.
        is_read_only: bool,
    },
    /// `HIMPORT SET`: the shard executes it with a fieldset that the client has prepared.
    HashImport,
    /// Runs on all cores. The client's core starts it, each core reports (including the client's,
    /// once the calling session is back in its `SessionTable`), and the client's core merges the
    /// reports, in core order, into one reply.
    AllCores {
        /// Validates the arguments and does the work that is needed only once.
        begin: fn(&mut Core, &mut NodeCall<'_>) -> Result<StartOutcome, Error>,
        /// Runs on each core.
        per_core: fn(&mut Core, &CoreCall<'_>) -> CoreReport,
        /// Writes the reply.
        merge: fn(&mut Core, &MergeCall<'_>, Vec<CoreReport>, &mut Reply<'_>),
    },
    /// Like [`Self::AllCores`], but it may read records from the disk, or delay its reply.
    AllCoresPlanned {
        /// Validates the arguments and does the work that is needed only once.
        begin: fn(&mut Core, &mut NodeCall<'_>) -> Result<StartOutcome, Error>,
        /// Fetches what `per_core` will read ([`eagle_shard::tiering`]).
        plan: fn(&Core, &CoreCall<'_>),
        /// Runs on each core.
        per_core: fn(&mut Core, &CoreCall<'_>) -> CoreReport,
        /// Writes the reply, and returns its delay.
        merge: fn(&mut Core, &MergeCall<'_>, Vec<CoreReport>, &mut Reply<'_>) -> Option<ReplyDelay>,
    },
}

/// How an all-cores command proceeds after its `begin` handler. To *fan out* is to run `per_core`
/// on the cores, each of which then sends a report to the client's core.
#[derive(Debug)]
pub enum StartOutcome {
    /// All cores report.
    FanOut,
    /// All cores report, and the merge receives this value.
    FanOutWith(i64),
    /// Only these cores report. Unlike with `FanOut`, the connection's later requests may run
    /// meanwhile. A message gets its number on each core as a further argument.
    FanOutTo(Vec<CoreId>),
    /// Likewise, for a message that these cores deliver.
    Publish(SubscriptionKind, Vec<CoreId>),
    /// Too many requests are in flight to one of the cores. The command is retried later.
    RetryLater,
    /// The handler has stopped the session. The command is retried when that resumes.
    Waits,
    /// Locks the command's keys, and then restarts it as if in a transaction.
    LockKeysAndRestart,
    /// Likewise with all keys, so that no other transaction or script is in progress.
    LockAllAndRestart,
    /// Runs this background job. Then all cores report.
    BackgroundJob(JobTask),
    /// All shards take a snapshot.
    Snapshot(AfterSnapshot),
    /// The main thread shuts the node down. `None` aborts that.
    Shutdown(Option<ShutdownOptions>),
    /// The reply has already been written.
    Replied,
}

/// A core's part of an all-cores command.
#[derive(Clone, Copy, Debug)]
pub struct CoreCall<'a> {
    /// The command's arguments; index 0 is the name.
    pub args: Args<'a>,
    /// The current time on this core.
    pub now: TurnTime,
    /// The requesting core.
    pub from: CoreId,
    /// The connection that sent the command, on that core.
    pub conn: ConnId,
    /// That connection's database.
    pub db: DbId,
}

/// The per-core handler of a command that may have changed the configuration.
pub(crate) fn reload_config_on_core(core: &mut Core, _: &CoreCall<'_>) -> CoreReport {
    core.reload_config();
    CoreReport { core: core.id(), payload: ReportPayload::Done }
}

/// The merge handler of a command that replies OK.
pub(crate) fn merge_ok(_: &mut Core, _: &MergeCall<'_>, _: Vec<CoreReport>, reply: &mut Reply<'_>) {
    reply.ok();
}

/// Replies with Redis 7's error for a subcommand that checks its own argument count.
pub(crate) fn reply_subcommand_arity_error(call: &mut NodeCall<'_>, container: &str) {
    let name = &call.args[1];
    let display_name = String::from_utf8_lossy(&name[..name.len().min(128)]).into_owned();
    let line = format!(
        "ERR unknown subcommand or wrong number of arguments for '{display_name}'. Try {container} HELP."
    );
    call.reply.error_bytes(line.as_bytes());
}

/// Replies with a container command's help, in Redis' layout.
pub(crate) fn reply_help(container: &str, lines: &[&str], reply: &mut Reply<'_>) {
    reply.array(lines.len() + 3);
    reply.simple(&format!("{container} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"));
    for line in lines {
        reply.simple(line);
    }
    reply.simple("HELP");
    reply.simple("    Lists these subcommands.");
}

/// A call of a node command on the client's core.
#[derive(Debug)]
pub struct NodeCall<'a> {
    /// The command's spec.
    pub spec: &'static CommandSpec,
    /// Its arguments; index 0 is the name.
    pub args: Args<'a>,
    /// The connection that sent it.
    pub session: &'a mut Session,
    /// The current time.
    pub now: TurnTime,
    /// The reply writer.
    pub reply: Reply<'a>,
}

/// The merge step of an all-cores command, once all reports have arrived.
#[derive(Debug)]
pub struct MergeCall<'a> {
    /// The command's spec.
    pub spec: &'static CommandSpec,
    /// Its arguments; index 0 is the name.
    pub args: Args<'a>,
    /// The connection that sent it.
    pub conn: ConnId,
    /// That connection's protocol.
    pub protocol: Protocol,
    /// The current time.
    pub now: TurnTime,
    /// The value that `begin` passed on.
    pub merge_arg: i64,
}

impl NodeHandler {
    /// Whether other cores may run a part of it.
    pub(crate) fn uses_other_cores(self) -> bool {
        matches!(self, Self::AllCores { .. } | Self::AllCoresPlanned { .. })
    }
}

//! The functions of the node's own commands: how a core calls them, and what they return.

use std::ops::Range;

use eagle_resp::{Args, Protocol, Reply};
use eagle_shard::{Digest, call::DbId, error::Error, spec::Spec};

use super::Core;
use crate::{
    acl,
    core::{
        blocked::timers::Delay,
        connection::Session,
        durability::commit_gate::DurablePosition,
        jobs::{LogJob, Task},
        metrics::{
            hot_keys,
            latency_events::LatencyEvents,
            slowlog,
            stats::{Figures, MemoryFigures},
        },
        transaction::{
            script::ScriptSource,
            script_cache::{KillResult, RunningScript},
            snapshot::AfterSnapshot,
        },
    },
    origin::{ConnId, CoreId, Now},
    table::row,
};

/// The function of one of the node's own commands.
#[derive(Clone, Copy, Debug)]
pub enum NodeRun {
    /// On the client's core alone. Writes one reply, unless it returns an error.
    Here(fn(&mut Core, &mut NodeCall<'_>) -> Result<(), Error>),
    /// As [`Self::Here`], and also between `MULTI` and `EXEC`, where it runs at once and is not
    /// queued.
    AtOnce(fn(&mut Core, &mut NodeCall<'_>) -> Result<(), Error>),
    /// `EXEC`: the transaction that the client has begun.
    Transaction,
    /// A script, or a function.
    Script {
        /// What the request names: a text, a hash or a function.
        source: ScriptSource,
        /// It must not write.
        is_read_only: bool,
    },
    /// `HIMPORT SET`: the shard executes it, with the fields that the client has named before.
    Fields,
    /// On all cores. The client's core begins, each core reports (the client's core too, with all
    /// its sessions in place), and the client's core merges the reports, in the order of the cores,
    /// into one reply.
    Every {
        /// Checks the arguments and does what is to be done once.
        begin: fn(&mut Core, &mut NodeCall<'_>) -> Result<Begin, Error>,
        /// A core's part.
        each: fn(&mut Core, &CoreCall<'_>) -> CoreReport,
        /// Writes the reply.
        merge: fn(&mut Core, &MergeCall<'_>, Vec<CoreReport>, &mut Reply<'_>),
    },
    /// As [`Self::Every`], but the reply may leave later than it is made.
    EveryLater {
        /// As there.
        begin: fn(&mut Core, &mut NodeCall<'_>) -> Result<Begin, Error>,
        /// As there.
        each: fn(&mut Core, &CoreCall<'_>) -> CoreReport,
        /// As there. Returns until when the reply is delayed.
        merge: fn(&mut Core, &MergeCall<'_>, Vec<CoreReport>, &mut Reply<'_>) -> Option<Delay>,
    },
}

/// What `begin` of a command of all cores decided.
#[derive(Debug)]
pub enum Begin {
    /// All cores report.
    FanOut,
    /// All cores report, and the merge gets this number.
    Noted(i64),
    /// These cores report, while the connection goes on.
    Request(Vec<CoreId>),
    /// One of the cores has too many requests in flight: the command begins again later.
    Wait,
    /// The keys that it names are locked first. Then it begins again, as within a transaction.
    Lock,
    /// The same with all keys, so that no other transaction or script is half done then.
    LockAll,
    /// The process does this background job, and the log says so. Then all cores report.
    BackgroundJob(Task, LogJob),
    /// All shards take a snapshot.
    Snapshot(AfterSnapshot),
    /// The reply is written already.
    Replied,
}

/// A request to a core for its part of a command of all cores.
#[derive(Clone, Copy, Debug)]
pub struct CoreCall<'a> {
    /// The command's arguments; index 0 is the name.
    pub args: Args<'a>,
    /// The time here.
    pub now: Now,
    /// The core that sends the request.
    pub from: CoreId,
    /// The connection that sent the command, on that core.
    pub conn: ConnId,
    /// That connection's database.
    pub db: DbId,
}

/// Replies with an error whose text varies, and counts it.
pub(crate) fn refuse(core: &mut Core, call: &mut NodeCall<'_>, line: &[u8]) {
    let stats = core.stats_mut();
    stats.failed_call(row(call.spec));
    stats.error(Some(row(call.spec)), line);
    call.reply.error_bytes(line);
}

/// Replies with an error to a command of all cores, and counts it.
pub(crate) fn refuse_merged(
    core: &mut Core,
    call: &MergeCall<'_>,
    line: &str,
    reply: &mut Reply<'_>,
) {
    let stats = core.stats_mut();
    stats.failed_call(row(call.spec));
    stats.error(Some(row(call.spec)), line.as_bytes());
    reply.error_line(line);
}

/// A core's part of a command that may have changed the configuration.
pub(crate) fn follow(core: &mut Core, _: &CoreCall<'_>) -> CoreReport {
    core.reload_config();
    CoreReport { core: core.id(), part: Report::Done }
}

/// The merge of a command whose reply is OK.
pub(crate) fn merge_ok(_: &mut Core, _: &MergeCall<'_>, _: Vec<CoreReport>, reply: &mut Reply<'_>) {
    reply.ok();
}

/// Replies that a subcommand has too many words, as Redis 7 does for subcommands that count their
/// own.
pub(crate) fn refuse_count(core: &mut Core, call: &mut NodeCall<'_>, container: &str) {
    let name = &call.args[1];
    let shown = String::from_utf8_lossy(&name[..name.len().min(128)]).into_owned();
    let line = format!(
        "ERR unknown subcommand or wrong number of arguments for '{shown}'. Try {container} HELP."
    );
    refuse(core, call, line.as_bytes());
}

/// Replies with the help of a container, as Redis lays it out.
pub(crate) fn help(container: &str, lines: &[&str], reply: &mut Reply<'_>) {
    reply.array(lines.len() + 3);
    reply.simple(&format!("{container} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"));
    for line in lines {
        reply.simple(line);
    }
    reply.simple("HELP");
    reply.simple("    Prints this help.");
}

/// A call of a node command on the client's core.
#[derive(Debug)]
pub struct NodeCall<'a> {
    /// Its row.
    pub spec: &'static Spec,
    /// Its arguments; index 0 is the name.
    pub args: Args<'a>,
    /// The connection that sent it.
    pub session: &'a mut Session,
    /// The time.
    pub now: Now,
    /// Where the reply goes.
    pub reply: Reply<'a>,
}

/// The merge of a command of all cores, once all reports are in.
#[derive(Debug)]
pub struct MergeCall<'a> {
    /// Its row.
    pub spec: &'static Spec,
    /// Its arguments; index 0 is the name.
    pub args: Args<'a>,
    /// The connection that sent it.
    pub conn: ConnId,
    /// That connection's protocol.
    pub protocol: Protocol,
    /// The time.
    pub now: Now,
    /// The number from `begin`.
    pub note: i64,
}

/// A core's part of a node command, as it reports it.
#[derive(Debug)]
pub struct CoreReport {
    /// The core that reports.
    pub core: CoreId,
    /// Its report.
    pub part: Report,
}

/// The kinds of reports.
#[derive(Debug)]
pub enum Report {
    /// It is done.
    Done,
    /// Its figures: for `INFO`.
    Figures(Box<Figures>),
    /// Its clients, each with its ID and line: for `CLIENT LIST`.
    Clients(Vec<(u64, String)>),
    /// Digests of its part of each database that has keys: for `DEBUG DIGEST`.
    Digests(Vec<(DbId, Digest)>),
    /// Descriptions of its keys, with their places among the arguments: for `DEBUG OBJECT`.
    Texts(Vec<(usize, String)>),
    /// Its memory: for `MEMORY`.
    Memory(Box<MemoryFigures>),
    /// So many of its clients were closed: for `CLIENT KILL`.
    Killed(u64),
    /// Whether it had the blocked client, and has unblocked it: for `CLIENT UNBLOCK`.
    Unblocked(bool),
    /// Counts, in the order of the arguments: for `PUBLISH` and `PUBSUB`.
    Counts(Vec<u64>),
    /// Names of channels or patterns: for `PUBSUB`.
    Names(Vec<Vec<u8>>),
    /// Its ACL log: for `ACL LOG`.
    Denials(Vec<acl::log::Entry>),
    /// Its costly commands: for `SLOWLOG` and `COMMANDLOG`.
    CommandLog(Vec<slowlog::Entry>),
    /// Its part of `HOTKEYS`, if that was asked.
    HotKeys(Option<Box<hot_keys::Found>>),
    /// Whether slots may have further keys, and some of them: for `CLUSTER SYNCSLOTS`.
    Scanned(Result<(u64, Vec<Vec<u8>>), Error>),
    /// Its latency events: for `LATENCY`.
    LatencyEvents(Box<LatencyEvents>),
    /// How its busy scripts have ended: for `SCRIPT KILL` and `FUNCTION KILL`.
    Ended(Option<KillResult>),
    /// The script or function that has run longest: for `FUNCTION STATS`.
    Running(Option<RunningScript>),
    /// Whether all that it had written before the request is synced: for `WAITAOF`.
    Synced(bool),
    /// A busy script keeps it from pausing: for `CLIENT PAUSE`.
    Busy,
    /// [`Self::Killed`] follows when no write of the victims is in progress.
    WhenKilled {
        /// The number of connections that were closed.
        count: u64,
        /// The clients among them.
        victims: Vec<ConnId>,
    },
    /// The report follows when the core is still: for `CLIENT PAUSE`.
    WhenStill,
    /// [`Self::Synced`] follows: for `WAITAOF`.
    WhenSynced {
        /// When this position is durable.
        durable_position: DurablePosition,
        /// Not before the beginning of this time, and at its end at the latest (monotonic
        /// microseconds).
        due_us: Range<u64>,
    },
}

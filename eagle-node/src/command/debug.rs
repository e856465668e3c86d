//! The DEBUG command, which tests use to manipulate and inspect a server. `enable-debug-command`
//! controls who may call it.
//!
//! It covers the subcommands that Redis' test suite uses and that make sense here. Those on keys
//! run on the owning cores, those on the whole dataset on all cores. `SLEEP` pauses commands on all
//! cores, like a sleeping Redis, while the event loops keep running
//! ([`crate::core::blocked::pause`]). Unknown subcommands get Redis' error. Switches for features
//! that EagleDB lacks are accepted and ignored.

use eagle_resp::{Args, Reply, number};
use eagle_shard::{
    DataDigest,
    call::DbId,
    command::args::{self, is_keyword},
    error::Error,
    glob,
};

use self::populate::PopulateArgs;
use super::config;
use crate::{
    audit::AuditOutcome,
    core::{
        Core,
        blocked::{
            pause_state::{PauseMode, PausePurpose},
            timers::ReplyDelay,
        },
        call::{
            CoreCall, MergeCall, NodeCall, NodeHandler, StartOutcome, reply_help as write_help,
            reply_subcommand_arity_error,
        },
        connection::Session,
        dispatch::audit_trail,
        moves,
        rpc::report::{CoreReport, ReportPayload},
        tiering::{self, DebugColdMode},
    },
    origin::CoreId,
    shared::faults::StorageFault,
};

mod populate;
mod samples;

/// How long `MOVE-CLIENT` tries, in microseconds.
const MOVE_US_MAX: u64 = 1_000_000;
/// The longest sleep, in milliseconds: about 30 years.
const SLEEP_MS_MAX: f64 = 1e12;

pub(super) const HANDLERS: &[(&str, NodeHandler)] =
    &[("debug", NodeHandler::AllCoresPlanned { begin, plan, per_core, merge })];

const HELP: &[&str] = &[
    "CHANGE-REPL-ID",
    "    Starts a new replication history, so that replicas cannot resume.",
    "COLD <NOW|ALL|OFF>",
    "    NOW drops all synced records from memory. ALL does so repeatedly, and makes commands",
    "    wait for all other records too. OFF ends that.",
    "CONFIG-REWRITE-FORCE-ALL",
    "    Writes every directive to the configuration file, changed or not.",
    "DIGEST",
    "    Hashes all data, for comparison with another server.",
    "DIGEST-VALUE <key> [<key> ...]",
    "    Hashes each key's value.",
    "ERROR <string>",
    "    Replies with <string> as an error.",
    "LOG <message>",
    "    Logs the message.",
    "MOVE-CLIENT <id> <core>",
    "    Moves a client to another core, if that becomes possible within a second.",
    "LOADAOF",
    "    Like RELOAD, because the log takes the place of the AOF.",
    "OBJECT <key>",
    "    Describes how a value is stored.",
    "PANIC [<message>]",
    "    Crashes the server, which logs a crash report.",
    "PAUSE-CRON <0|1>",
    "    With 1, periodic work stops: expired keys and idle clients stay.",
    "POPULATE <count> [<prefix>] [<size>]",
    "    Fills the database with numbered strings. The default prefix is 'key'.",
    "PROTOCOL <type>",
    "    Sends an example of a RESP type: array, attrib, bignum, double, false, integer, map,",
    "    null, push, set, string, true or verbatim.",
    "QUICKLIST-PACKED-THRESHOLD <size>",
    "    Accepted for compatibility, without effect.",
    "RELOAD [option ...]",
    "    Rebuilds the index from the log. Accepts MERGE, NOFLUSH and NOSAVE, but loads no",
    "    file.",
    "REPLYBUFFER PEAK-RESET-TIME <NEVER|RESET|time>",
    "REPLYBUFFER RESIZING <0|1>",
    "    Accepted for compatibility, without effect.",
    "SET-ACTIVE-EXPIRE <0|1>",
    "    With 0, an expired key stays until a command uses it.",
    "SLEEP <seconds>",
    "    Makes all clients wait this long, such as 0.5.",
    "STORAGE <fault> [core]",
    "    Injects a fault into the pool of one core or of all: DELAY-SYNC <ms>, FAIL-WRITE",
    "    <errno>, FAIL-SYNC <errno>, SHORT-WRITE or ENOSPC-GROWTH. OFF ends all faults.",
    "STRINGMATCH-LEN <len> <pattern>",
    "    Tells whether <pattern> matches a string of <len> times 'a'.",
];

/// A subcommand that fans out to all cores.
enum DebugTask<'a> {
    /// Drops records from memory.
    Cold(DebugColdMode),
    /// Computes the digest of all databases.
    Digest,
    /// Computes the digests of the given keys' values.
    ValueDigests,
    /// Describes a key's value.
    Object,
    /// Rebuilds each shard's hash index from its log of records.
    Reload,
    /// Rewrites the configuration file with every directive.
    RewriteFile,
    /// Enables or disables active expiry.
    ActiveExpire(bool),
    /// Pauses or resumes periodic tasks.
    PauseCron(bool),
    /// Creates keys.
    Populate(PopulateArgs<'a>),
    /// Sleeps for this many milliseconds.
    Sleep(u64),
    /// Moves the client with this ID to a core.
    MoveClient(i64, i64),
}

impl<'a> DebugTask<'a> {
    /// Parses the subcommand. `None` if it does not fan out.
    fn parse(args: Args<'a>) -> Result<Option<Self>, Error> {
        let name = &args[1];
        let task = match args.len() {
            2 if is_keyword(name, "DIGEST") => Some(Self::Digest),
            2.. if is_keyword(name, "DIGEST-VALUE") => Some(Self::ValueDigests),
            2.. if is_keyword(name, "RELOAD") => Some(Self::Reload),
            2 if is_keyword(name, "LOADAOF") => Some(Self::Reload),
            3 if is_keyword(name, "COLD") => Some(Self::Cold(match &args[2] {
                mode if is_keyword(mode, "NOW") => DebugColdMode::Now,
                mode if is_keyword(mode, "ALL") => DebugColdMode::All,
                mode if is_keyword(mode, "OFF") => DebugColdMode::Off,
                _ => return Err(Error::Syntax),
            })),
            3 if is_keyword(name, "OBJECT") => Some(Self::Object),
            3 if is_keyword(name, "SET-ACTIVE-EXPIRE") => {
                Some(Self::ActiveExpire(leading_integer(&args[2]) != 0))
            }
            3 if is_keyword(name, "PAUSE-CRON") => {
                Some(Self::PauseCron(leading_integer(&args[2]) != 0))
            }
            3..=5 if is_keyword(name, "POPULATE") => {
                Some(Self::Populate(PopulateArgs::parse(args)?))
            }
            4 if is_keyword(name, "MOVE-CLIENT") => {
                Some(Self::MoveClient(args::integer(&args[2])?, args::integer(&args[3])?))
            }
            2 if is_keyword(name, "CONFIG-REWRITE-FORCE-ALL") => Some(Self::RewriteFile),
            3 if is_keyword(name, "SLEEP") => {
                let seconds = str::from_utf8(&args[2])
                    .ok()
                    .and_then(|text| text.parse::<f64>().ok())
                    .unwrap_or(0.0);
                Some(Self::Sleep((seconds * 1000.0).clamp(0.0, SLEEP_MS_MAX) as u64))
            }
            _ => None,
        };
        Ok(task)
    }

    /// Parses arguments that were validated before the fan-out.
    fn parse_validated(args: Args<'a>) -> Self {
        Self::parse(args).ok().flatten().expect("validated before the fan-out")
    }
}

/// Parses the leading digits of a text, or 0 if there are none, like C's `atoi`.
fn leading_integer(text: &[u8]) -> i64 {
    let len = text.iter().take_while(|byte| byte.is_ascii_digit()).count();
    number::parse_i64(&text[..len]).unwrap_or(0)
}

fn begin(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    const NOT_ALLOWED: &str = "ERR DEBUG command not allowed. If the enable-debug-command option \
                               is set to \"local\", you can run it from a local connection, \
                               otherwise you need to set this option in the configuration file, \
                               and then restart the server.";
    const OPTIONS: &str = "ERR DEBUG RELOAD only supports the MERGE, NOFLUSH and NOSAVE options.";
    const NO_FILE: &str = "ERR Error trying to load the RDB dump, check server logs.";
    if !core.config().enable_debug_command.allows(call.session.peer.is_local()) {
        return Err(Error::Message(NOT_ALLOWED));
    }
    match DebugTask::parse(call.args)? {
        Some(DebugTask::Populate(keys))
            if keys.has_values_longer_than(core.config().proto_max_bulk_len) =>
        {
            Err(Error::StringTooLong)
        }
        Some(DebugTask::Reload) => {
            let known = |option: &[u8]| {
                ["MERGE", "NOFLUSH", "NOSAVE"].iter().any(|arg| is_keyword(option, arg))
            };
            if !call.args.iter().skip(2).all(known) {
                return Err(Error::Message(OPTIONS));
            }
            // No RDB file is written, so there is none to load in place of the current data.
            if call.args.iter().skip(2).any(|option| is_keyword(option, "NOSAVE")) {
                return Err(Error::Message(NO_FILE));
            }
            Ok(fan_out_atomically(call.session))
        }
        Some(DebugTask::MoveClient(_, to)) if !(0..core.cores().into()).contains(&to) => {
            Err(Error::Message("ERR no such core"))
        }
        // A value that is read from the disk in rounds must not change meanwhile.
        Some(DebugTask::Digest | DebugTask::ValueDigests) => Ok(fan_out_atomically(call.session)),
        Some(DebugTask::RewriteFile) => config::rewrite(core, true),
        Some(_) => Ok(StartOutcome::FanOut),
        None if call.args.len() <= 3 && is_keyword(&call.args[1], "PANIC") => {
            audit_trail::record(call.session, call.spec, call.args, AuditOutcome::Started);
            panic!("DEBUG PANIC {}", call.args.iter().nth(2).unwrap_or_default().escape_ascii())
        }
        None => run_locally(core, call).map(|()| StartOutcome::Replied),
    }
}

/// Fans out at a point where no transaction or script is in progress.
fn fan_out_atomically(session: &Session) -> StartOutcome {
    // `LockAllAndRestart` locks all keys and calls this again, with `keys_are_locked` true.
    if session.keys_are_locked() { StartOutcome::FanOut } else { StartOutcome::LockAllAndRestart }
}

/// Runs the subcommands that need only the client's core.
fn run_locally(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    let args = call.args;
    match (args.len(), &args[1]) {
        (2, name) if is_keyword(name, "HELP") => write_help("DEBUG", HELP, &mut call.reply),
        (2, name) if is_keyword(name, "CHANGE-REPL-ID") => {
            core.shared().replication_id.reset();
            call.reply.ok();
        }
        (3, name) if is_keyword(name, "LOG") => {
            tracing::warn!("DEBUG LOG: {}", String::from_utf8_lossy(&args[2]));
            call.reply.ok();
        }
        (3, name) if is_keyword(name, "ERROR") => {
            let line: Vec<u8> = args[2]
                .iter()
                .map(|byte| if b"\r\n".contains(byte) { b' ' } else { *byte })
                .collect();
            call.reply.error_bytes(&line);
        }
        (3, name) if is_keyword(name, "QUICKLIST-PACKED-THRESHOLD") => {
            const INVALID_THRESHOLD: &str =
                "ERR argument must be a memory value bigger than 1 and smaller than 4gb";
            const THRESHOLD_MAX: u64 = 4 << 30;
            let bytes = crate::config::format::parse_size(&args[2])
                .ok_or(Error::Message(INVALID_THRESHOLD))?;
            if bytes >= THRESHOLD_MAX {
                return Err(Error::Message(INVALID_THRESHOLD));
            }
            call.reply.ok();
        }
        (3, name) if is_keyword(name, "PROTOCOL") => samples::write(&args[2], &mut call.reply)?,
        (4, name) if is_keyword(name, "REPLYBUFFER") && is_keyword(&args[2], "PEAK-RESET-TIME") => {
            if !is_keyword(&args[3], "NEVER") && !is_keyword(&args[3], "RESET") {
                args::integer(&args[3])?;
            }
            call.reply.ok();
        }
        (4, name) if is_keyword(name, "REPLYBUFFER") && is_keyword(&args[2], "RESIZING") => {
            call.reply.ok();
        }
        (3, name)
            if is_keyword(name, "SET-DISABLE-DENY-SCRIPTS")
                || is_keyword(name, "SET-SKIP-CHECKSUM-VALIDATION") =>
        {
            call.reply.ok();
        }
        (3..=5, name) if is_keyword(name, "STORAGE") => inject_storage_fault(core, call)?,
        (4, name) if is_keyword(name, "STRINGMATCH-LEN") => {
            const LEN_MAX: i64 = 1 << 20;
            let len = args::integer(&args[2])?;
            if !(0..=LEN_MAX).contains(&len) {
                return Err(Error::Message(
                    "ERR value is out of range, must be between 0 and 1048576",
                ));
            }
            let text = vec![b'a'; len as usize];
            let matches = glob::matches(&args[3], &text, glob::MatchCase::Sensitive);
            call.reply.integer(i64::from(matches));
        }
        _ => reply_subcommand_arity_error(call, "DEBUG"),
    }
    Ok(())
}

/// Injects faults into the I/O of the shards' storage files, or clears them.
fn inject_storage_fault(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    let args = call.args;
    let arg = &args[2];
    let number = |at: usize| args.get(at).ok_or(Error::Syntax).and_then(args::integer);
    let code =
        |at| i32::try_from(number(at)?).ok().filter(|code| *code > 0).ok_or(Error::NotInteger);
    let (fault, next) = match arg {
        arg if is_keyword(arg, "OFF") => {
            core.shared().faults.clear();
            call.reply.ok();
            return Ok(());
        }
        arg if is_keyword(arg, "DELAY-SYNC") => {
            let ms = u64::try_from(number(3)?).map_err(|_| Error::NotInteger)?;
            (StorageFault::DelaySync(ms), 4)
        }
        arg if is_keyword(arg, "FAIL-WRITE") => (StorageFault::FailWrite(code(3)?), 4),
        arg if is_keyword(arg, "FAIL-SYNC") => (StorageFault::FailSync(code(3)?), 4),
        arg if is_keyword(arg, "SHORT-WRITE") => (StorageFault::ShortWrite, 3),
        arg if is_keyword(arg, "ENOSPC-GROWTH") => (StorageFault::NoSpace, 3),
        _ => return Err(Error::Syntax),
    };
    let only_core = match args.len() - next {
        0 => None,
        1 => Some(CoreId(u16::try_from(number(next)?).map_err(|_| Error::NotInteger)?)),
        _ => return Err(Error::Syntax),
    };
    tracing::warn!(
        "The storage fault {fault:?} is injected on {}",
        only_core.map_or("all cores".to_owned(), |core| format!("core {}", core.0))
    );
    core.shared().faults.set(fault, only_core);
    call.reply.ok();
    Ok(())
}

fn plan(core: &Core, call: &CoreCall<'_>) {
    let (shard, now) = (core.shard(), call.now.unix);
    let mut keys =
        call.args.iter().skip(2).filter(|key| core.owns_key(key)).map(|key| shard.key(key));
    match DebugTask::parse_validated(call.args) {
        DebugTask::Digest => {
            let mut databases =
                (0..core.config().databases).map(DbId).filter(|db| shard.len(*db) > 0);
            databases.all(|db| shard.fetch_digest(db, now));
        }
        DebugTask::ValueDigests => _ = keys.all(|key| shard.fetch_value_digest(call.db, key, now)),
        DebugTask::Object => keys.for_each(|key| shard.fetch_description(call.db, key)),
        _ => {}
    }
}

fn per_core(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    let now = call.now;
    let payload = match DebugTask::parse_validated(call.args) {
        DebugTask::Digest => {
            let databases =
                (0..core.config().databases).map(DbId).filter(|db| core.shard().len(*db) > 0);
            ReportPayload::Digests(
                databases.map(|db| (db, core.shard().digest(db, now.unix))).collect(),
            )
        }
        DebugTask::ValueDigests => {
            ReportPayload::KeyDescriptions(describe_keys(core, call, |core, found| {
                core.shard().value_digest(found).to_string()
            }))
        }
        DebugTask::Object => {
            ReportPayload::KeyDescriptions(describe_keys(core, call, |core, found| {
                describe_object(core, found, call)
            }))
        }
        DebugTask::Cold(mode) => {
            tiering::debug_cold(core, mode);
            ReportPayload::Done
        }
        DebugTask::Reload if !core.shard().verify_all() => {
            ReportPayload::KeyDescriptions(vec![(0, eagle_shard::tiering::READ_FAILED.to_owned())])
        }
        DebugTask::Reload => {
            core.shard_mut().reload();
            ReportPayload::Done
        }
        DebugTask::RewriteFile => ReportPayload::Done,
        DebugTask::MoveClient(id, to) => {
            let found = core.sessions().find(|session| session.id as i64 == id);
            let Some(conn) = found.map(|session| session.conn) else {
                return CoreReport { core: core.id(), payload: ReportPayload::Done };
            };
            moves::force(core, conn, CoreId(to as u16), now.mono_us + MOVE_US_MAX);
            ReportPayload::Counts(vec![1])
        }
        DebugTask::ActiveExpire(on) => {
            core.set_active_expiry(on);
            ReportPayload::Done
        }
        DebugTask::PauseCron(is_paused) => {
            core.pause_cron(is_paused);
            ReportPayload::Done
        }
        DebugTask::Populate(keys) => match keys.create_keys(core, call) {
            // The reply promises the same durability as a reply to SET. The core reports once its
            // writes are synced, without a deadline.
            Ok(()) => core.report_synced_in_window(0..u64::MAX),
            Err(error) => {
                let mut line = String::new();
                error.write(&mut line);
                ReportPayload::KeyDescriptions(vec![(0, line)])
            }
        },
        DebugTask::Sleep(ms) => {
            core.pause(PausePurpose::Sleep, PauseMode::All, ms, now);
            ReportPayload::Done
        }
    };
    CoreReport { core: core.id(), payload }
}

/// Describes each key argument that this core owns. Returns the descriptions with their argument
/// indexes.
fn describe_keys(
    core: &Core,
    call: &CoreCall<'_>,
    describe: impl Fn(&Core, eagle_shard::keyspace::FoundKey) -> String,
) -> Vec<(usize, String)> {
    let mut descriptions = Vec::new();
    for (index, bytes) in call.args.iter().enumerate().skip(2) {
        if !core.owns_key(bytes) {
            continue;
        }
        let key = core.shard().key(bytes);
        if let Some(found) = core.shard().find_visible(call.db, key, call.now.unix) {
            descriptions.push((index, describe(core, found)));
        }
    }
    descriptions
}

/// The line of `DEBUG OBJECT`. The address is the record's offset in its log, and the length is the
/// value's size in bytes.
fn describe_object(
    core: &Core,
    found: eagle_shard::keyspace::FoundKey,
    call: &CoreCall<'_>,
) -> String {
    let shard = core.shard();
    // The idle time is unknown under an LFU policy.
    let idle_s = shard.idle_ms(found).unwrap_or(0) / 1000;
    let used_s = call.now.unix.0 / 1000 - idle_s;
    // Redis' LRU clock has 24 bits.
    const LRU_MASK: u64 = (1 << 24) - 1;
    format!(
        "Value at:{:#x} refcount:1 encoding:{} serializedlength:{} lru:{} \
         lru_seconds_idle:{idle_s}",
        shard.record_offset(found),
        shard.encoding_name(found),
        shard.serialized_bytes(found),
        used_s & LRU_MASK,
    )
}

fn merge(
    _: &mut Core,
    call: &MergeCall<'_>,
    reports: Vec<CoreReport>,
    reply: &mut Reply<'_>,
) -> Option<ReplyDelay> {
    match DebugTask::parse_validated(call.args) {
        DebugTask::Digest => reply.simple(&merge_digests(reports).to_string()),
        DebugTask::ValueDigests => {
            let descriptions = collect_descriptions(reports);
            reply.array(call.args.len() - 2);
            for index in 2..call.args.len() {
                let text =
                    descriptions.iter().find(|(at, _)| *at == index).map(|(_, text)| text.clone());
                reply.simple(&text.unwrap_or_else(|| DataDigest::default().to_string()));
            }
        }
        DebugTask::Object => match collect_descriptions(reports).first() {
            Some((_, text)) => reply.simple(text),
            None => reply.error_line("ERR no such key"),
        },
        DebugTask::Populate(_) | DebugTask::Reload => {
            let error = reports.into_iter().find_map(|report| match report.payload {
                ReportPayload::KeyDescriptions(mut descriptions) => descriptions.pop(),
                _ => None,
            });
            match error {
                Some((_, line)) => reply.error_line(&line),
                None => reply.ok(),
            }
        }
        DebugTask::MoveClient(..) => {
            match reports.iter().all(|report| matches!(report.payload, ReportPayload::Done)) {
                true => reply.error_line("ERR No such client"),
                false => reply.ok(),
            }
        }
        DebugTask::Cold(_)
        | DebugTask::RewriteFile
        | DebugTask::ActiveExpire(_)
        | DebugTask::PauseCron(_) => reply.ok(),
        DebugTask::Sleep(ms) => {
            reply.ok();
            return Some(ReplyDelay::sleep(ms.saturating_mul(1000), call.now));
        }
    }
    None
}

fn collect_descriptions(reports: Vec<CoreReport>) -> Vec<(usize, String)> {
    let descriptions = |report: CoreReport| match report.payload {
        ReportPayload::KeyDescriptions(descriptions) => descriptions,
        other => unreachable!("expected key descriptions, got {other:?}"),
    };
    reports.into_iter().flat_map(descriptions).collect()
}

fn merge_digests(reports: Vec<CoreReport>) -> DataDigest {
    let mut databases: std::collections::BTreeMap<DbId, DataDigest> =
        std::collections::BTreeMap::new();
    for report in reports {
        match report.payload {
            ReportPayload::Digests(digests) => {
                digests
                    .into_iter()
                    .for_each(|(db, digest)| databases.entry(db).or_default().merge(digest));
            }
            other => unreachable!("expected digests, got {other:?}"),
        }
    }
    DataDigest::from_databases(databases)
}

#[cfg(test)]
mod tests {
    use super::super::test_node::TestNode;
    use crate::config::{AllowedClients, Config};

    fn allowed() -> Config {
        Config { enable_debug_command: AllowedClients::Local, ..Config::default() }
    }

    #[test]
    fn debug_requires_enable_debug_command() {
        // Disabled by default; `local` allows clients on this host, and `yes` all. The error is
        // that of redis-server 7.0.15.
        let denied = "-ERR DEBUG command not allowed. If the enable-debug-command option is set \
                       to \"local\", you can run it from a local connection, otherwise you need to \
                       set this option in the configuration file, and then restart the server.\r\n";
        for (enable, local, remote) in [
            (AllowedClients::No, denied, denied),
            (AllowedClients::Local, "+OK\r\n", denied),
            (AllowedClients::Yes, "+OK\r\n", "+OK\r\n"),
        ] {
            let config =
                Config { enable_debug_command: enable, protected_mode: false, ..Config::default() };
            let mut fixture = TestNode::new(1, config);
            let local_client = fixture.connect(0);
            let remote_client = fixture.connect_from(0, "192.0.2.1:5000".parse().unwrap());
            assert_eq!(fixture.call(local_client, "DEBUG SLEEP 0"), local);
            assert_eq!(fixture.call(remote_client, "DEBUG RELOAD"), remote);
        }
    }

    #[test]
    fn replies_are_those_of_redis() {
        // Recorded from redis-server 7.0.15 and run on two shards. STRINGMATCH-LEN is from other
        // versions.
        let mut fixture = TestNode::new(2, allowed());
        let client = fixture.connect(0);
        let unknown = |name: &str| {
            format!(
                "-ERR unknown subcommand or wrong number of arguments for '{name}'. Try DEBUG HELP."
            )
        };
        fixture.call(client, "SET k hello");
        fixture.call(client, "SET n 12");
        for (request, reply) in [
            ("DEBUG", "-ERR wrong number of arguments for 'debug' command"),
            ("DEBUG FOO", unknown("FOO").as_str()),
            ("DEBUG JMAP", &unknown("JMAP")),
            ("DEBUG SLEEP", &unknown("SLEEP")),
            ("DEBUG SLEEP abc", "+OK"),
            ("DEBUG SLEEP -1", "+OK"),
            ("DEBUG OBJECT nokey", "-ERR no such key"),
            ("DEBUG OBJECT k fast", &unknown("OBJECT")),
            ("DEBUG SET-ACTIVE-EXPIRE 1", "+OK"),
            ("DEBUG SET-ACTIVE-EXPIRE", &unknown("SET-ACTIVE-EXPIRE")),
            ("DEBUG DIGEST", "+9a8936193228f38027dec6816abd15aa511220ec"),
            (
                "DEBUG DIGEST-VALUE k nokey",
                "*2\r\n+36b23a1456b2dce2c3ed252c456761301dba8060\r\n\
                 +0000000000000000000000000000000000000000",
            ),
            ("DEBUG DIGEST-VALUE", "*0"),
            ("DEBUG STRINGMATCH-LEN 10 a*a", ":1"),
            ("DEBUG STRINGMATCH-LEN 10 a*b", ":0"),
            ("DEBUG CHANGE-REPL-ID", "+OK"),
            ("DEBUG QUICKLIST-PACKED-THRESHOLD 100", "+OK"),
            (
                "DEBUG QUICKLIST-PACKED-THRESHOLD 5gb",
                "-ERR argument must be a memory value bigger than 1 and smaller than 4gb",
            ),
            ("DEBUG RELOAD", "+OK"),
            ("DEBUG LOADAOF", "+OK"),
            (
                "DEBUG RELOAD FOO",
                "-ERR DEBUG RELOAD only supports the MERGE, NOFLUSH and NOSAVE options.",
            ),
            ("DEBUG LOG hi", "+OK"),
            ("DEBUG ERROR x", "-x"),
            ("MGET k n", "*2\r\n$5\r\nhello\r\n$2\r\n12"),
        ] {
            assert_eq!(fixture.call(client, request), format!("{reply}\r\n"), "{request}");
        }
        let object_line = fixture.call(client, "DEBUG OBJECT k");
        assert!(
            object_line.starts_with("+Value at:0x") && object_line.contains(" encoding:embstr "),
            "{object_line}"
        );
        assert!(object_line.ends_with(" lru_seconds_idle:0\r\n"), "{object_line}");
    }

    #[test]
    fn describing_an_expired_key_does_not_remove_it() {
        // On a replica, only the primary may. It may have removed the TTL meanwhile.
        let mut fixture = TestNode::new(1, allowed());
        let client = fixture.connect(0);
        fixture.call(client, "SET k v PX 5");
        fixture.advance(10);
        assert_eq!(fixture.call(client, "DEBUG OBJECT k"), "-ERR no such key\r\n");
        fixture.call(client, "DEBUG DIGEST-VALUE k");
        assert_eq!(fixture.key_count(None), 1);
    }

    #[test]
    fn debug_sleep_delays_all_replies() {
        // The reply is sent after the sleep, as are the replies to all requests that arrived
        // meanwhile, on any core.
        let mut fixture = TestNode::new(2, allowed());
        let (one, other) = (fixture.connect(0), fixture.connect(1));
        assert_eq!(fixture.call(one, "DEBUG SLEEP 0.5"), "");
        assert_eq!(fixture.call(other, "PING"), "");
        fixture.advance(400);
        fixture.tick();
        assert_eq!((fixture.read(one), fixture.read(other)), (String::new(), String::new()));
        fixture.advance(100);
        fixture.tick();
        assert_eq!(
            (fixture.read(one).as_str(), fixture.read(other).as_str()),
            ("+OK\r\n", "+PONG\r\n")
        );
    }

    #[test]
    fn expired_keys_remain_while_active_expiry_is_off() {
        // With SET-ACTIVE-EXPIRE 0, expired keys remain but are invisible to reads. With 1 they are
        // removed.
        let mut fixture = TestNode::new(2, allowed());
        let client = fixture.connect(0);
        assert_eq!(fixture.call(client, "DEBUG SET-ACTIVE-EXPIRE 0"), "+OK\r\n");
        for key in ["a", "b", "c"] {
            fixture.call(client, &format!("SET {key} v PX 10"));
        }
        fixture.advance(1000);
        fixture.tick();
        assert_eq!(fixture.call(client, "DBSIZE"), ":3\r\n");
        assert_eq!(fixture.call(client, "GET a"), "$-1\r\n");
        assert_eq!(fixture.call(client, "DBSIZE"), ":2\r\n");
        assert_eq!(fixture.call(client, "DEBUG SET-ACTIVE-EXPIRE 1"), "+OK\r\n");
        fixture.tick();
        assert_eq!(fixture.call(client, "DBSIZE"), ":0\r\n");
    }
}

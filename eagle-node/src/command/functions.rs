//! The FCALL and FUNCTION commands. Function libraries are identical on all cores.
//!
//! ```text
//!  FUNCTION LOAD ─▶ lock all keys ─▶ a job runs it, writes the file ─▶ all cores reload ─▶ reply
//! ```
//!
//! All keys are locked meanwhile, so functions never change within a transaction.
//!
//! Replies and errors match those of Redis 7.2.

use eagle_resp::Reply;
use eagle_shard::{
    command::args::is_keyword,
    error::Error,
    glob::{self, MatchCase},
};

use crate::{
    acl::NODE_USER,
    core::{
        Core,
        call::{
            CoreCall, MergeCall, NodeCall, NodeHandler, StartOutcome, merge_ok,
            reply_help as write_help, reply_subcommand_arity_error,
        },
        connection::Session,
        jobs::JobTask,
        rpc::report::{CoreReport, ReportPayload},
        transaction::script_cache::{BUSY_SCRIPT, RunningScript, ScriptSource},
    },
    script::library::{
        FunctionLibrary, LibraryChange, LibraryOrigin, RestorePolicy, parse_library_name,
    },
};

pub(super) const HANDLERS: &[(&str, NodeHandler)] = &[
    ("fcall", NodeHandler::Script { source: ScriptSource::Function, is_read_only: false }),
    ("fcall_ro", NodeHandler::Script { source: ScriptSource::Function, is_read_only: true }),
    (
        "function|delete",
        NodeHandler::AllCores { begin: delete, per_core: reload_libraries, merge: merge_ok },
    ),
    ("function|dump", reading(dump)),
    (
        "function|flush",
        NodeHandler::AllCores { begin: flush, per_core: reload_libraries, merge: merge_ok },
    ),
    ("function|help", NodeHandler::Local(help)),
    (
        "function|kill",
        NodeHandler::AllCores { begin: begin_fan_out, per_core: kill_each, merge: kill_merge },
    ),
    ("function|list", reading(list)),
    (
        "function|load",
        NodeHandler::AllCores { begin: load, per_core: reload_libraries, merge: load_merge },
    ),
    (
        "function|restore",
        NodeHandler::AllCores { begin: restore, per_core: reload_libraries, merge: merge_ok },
    ),
    (
        "function|stats",
        NodeHandler::AllCores { begin: begin_fan_out, per_core: stats_each, merge: stats },
    ),
];

/// The handler of a command that shows the libraries. It replies from the client's core.
const fn reading(
    begin: fn(&mut Core, &mut NodeCall<'_>) -> Result<StartOutcome, Error>,
) -> NodeHandler {
    NodeHandler::AllCores {
        begin,
        per_core: |core, _| CoreReport { core: core.id(), payload: ReportPayload::Done },
        merge: merge_ok,
    }
}

const HELP: &[&str] = &[
    "LOAD [REPLACE] <FUNCTION CODE>",
    "    Runs a library's source code, and keeps the functions that it registers. REPLACE",
    "    overwrites a library of the same name.",
    "DELETE <LIBRARY NAME>",
    "    Unloads one library.",
    "LIST [LIBRARYNAME PATTERN] [WITHCODE]",
    "    Describes the libraries and their functions. LIBRARYNAME filters by a glob pattern,",
    "    and WITHCODE adds the source code.",
    "STATS",
    "    Shows the longest-running function, and counts libraries and functions.",
    "KILL",
    "    Stops busy functions that have not written yet.",
    "FLUSH [ASYNC|SYNC]",
    "    Unloads every library. The two modes do the same.",
    "DUMP",
    "    Exports the libraries for FUNCTION RESTORE.",
    "RESTORE <PAYLOAD> [FLUSH|APPEND|REPLACE]",
    "    Imports the libraries that FUNCTION DUMP has exported. If a library exists, APPEND",
    "    (the default) fails and REPLACE overwrites it. FLUSH unloads all libraries first.",
    "    Two libraries can never share a function name.",
];

fn help(_: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    write_help("FUNCTION", HELP, &mut call.reply);
    Ok(())
}

fn load(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    let (mut replaces, last) = (false, call.args.len() - 1);
    for option in call.args.iter().take(last).skip(2) {
        if !is_keyword(option, "REPLACE") {
            let line = [b"ERR Unknown option given: ", option].concat();
            call.reply.error_bytes(&line);
            return Ok(StartOutcome::Replied);
        }
        replaces = true;
    }
    let origin = origin_of(call.session);
    Ok(begin_change(core, call.session, || LibraryChange::Load {
        source: call.args[last].to_vec(),
        replaces,
        origin,
    }))
}

fn load_merge(_: &mut Core, call: &MergeCall<'_>, _: Vec<CoreReport>, reply: &mut Reply<'_>) {
    reply.bulk(parse_library_name(&call.args[call.args.len() - 1]).unwrap_or_default().as_bytes());
}

fn delete(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    Ok(begin_change(core, call.session, || LibraryChange::Delete { name: call.args[2].to_vec() }))
}

fn flush(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    match (call.args.len(), call.args.get(2)) {
        (2, _) => {}
        (3, Some(arg)) if is_keyword(arg, "ASYNC") || is_keyword(arg, "SYNC") => {}
        (3, _) => return Err(Error::Message("ERR FUNCTION FLUSH only supports SYNC|ASYNC option")),
        _ => {
            reply_subcommand_arity_error(call, "FUNCTION");
            return Ok(StartOutcome::Replied);
        }
    }
    Ok(begin_change(core, call.session, || LibraryChange::Flush))
}

fn restore(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    if call.args.len() > 4 {
        reply_subcommand_arity_error(call, "FUNCTION");
        return Ok(StartOutcome::Replied);
    }
    let policy = match call.args.get(3) {
        None => RestorePolicy::Append,
        Some(arg) if is_keyword(arg, "APPEND") => RestorePolicy::Append,
        Some(arg) if is_keyword(arg, "REPLACE") => RestorePolicy::Replace,
        Some(arg) if is_keyword(arg, "FLUSH") => RestorePolicy::Flush,
        Some(_) => {
            const INVALID_POLICY: &str =
                "ERR Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.";
            return Err(Error::Message(INVALID_POLICY));
        }
    };
    let origin = origin_of(call.session);
    Ok(begin_change(core, call.session, || LibraryChange::Restore {
        payload: call.args[2].to_vec(),
        policy,
        origin,
    }))
}

/// Another node of the cluster sends its libraries with its slots.
fn origin_of(session: &Session) -> LibraryOrigin {
    match session.options.source.is_replayed() || session.user.name() == NODE_USER {
        true => LibraryOrigin::Stored,
        false => LibraryOrigin::Client,
    }
}

/// Changes and persists the libraries in a background job; all cores then reload them.
fn begin_change(
    core: &mut Core,
    session: &mut Session,
    make_change: impl FnOnce() -> LibraryChange,
) -> StartOutcome {
    // `LockAllAndRestart` locks all keys and calls this again, with `keys_are_locked` true.
    if session.keys_are_locked() {
        let enclosing = core.enclose_library_change(session);
        StartOutcome::BackgroundJob(JobTask::ChangeLibraries(make_change(), enclosing))
    } else {
        StartOutcome::LockAllAndRestart
    }
}

fn reload_libraries(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    core.refresh_libraries();
    // The client's core sends all libraries to the replicas, as a part of its transaction.
    if core.id() == call.from {
        let payload = core.scripts().libraries.dump();
        core.engine
            .propagate_command(Some(call.conn), &[b"FUNCTION", b"RESTORE", &payload, b"FLUSH"]);
    }
    CoreReport { core: core.id(), payload: ReportPayload::Done }
}

/// Whether a command must lock all keys before it reads the libraries.
fn waits_for_change(core: &Core, session: &Session) -> bool {
    !session.keys_are_locked() && core.shared().library_guards.is_changing()
}

fn dump(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    if waits_for_change(core, call.session) {
        return Ok(StartOutcome::LockAllAndRestart);
    }
    call.reply.bulk(&core.scripts().libraries.dump());
    Ok(StartOutcome::Replied)
}

fn list(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    if waits_for_change(core, call.session) {
        return Ok(StartOutcome::LockAllAndRestart);
    }
    let (mut pattern, mut has_code) = (None, false);
    let mut args = call.args.iter().skip(2);
    while let Some(arg) = args.next() {
        if !has_code && is_keyword(arg, "WITHCODE") {
            has_code = true;
        } else if pattern.is_none() && is_keyword(arg, "LIBRARYNAME") {
            pattern =
                Some(args.next().ok_or(Error::Message("ERR library name argument was not given"))?);
        } else {
            let line = [b"ERR Unknown argument ", arg].concat();
            call.reply.error_bytes(&line);
            return Ok(StartOutcome::Replied);
        }
    }
    let is_match = |library: &&std::sync::Arc<FunctionLibrary>| {
        pattern.is_none_or(|pattern| {
            glob::matches(pattern, library.name.as_bytes(), MatchCase::Ignore)
        })
    };
    let libraries = core.scripts().libraries.clone();
    let matching: Vec<_> = libraries.iter().filter(is_match).collect();
    call.reply.array(matching.len());
    for library in matching {
        describe_library(library, has_code, &mut call.reply);
    }
    Ok(StartOutcome::Replied)
}

fn describe_library(library: &FunctionLibrary, has_code: bool, reply: &mut Reply<'_>) {
    reply.map(if has_code { 4 } else { 3 });
    reply.bulk(b"library_name");
    reply.bulk(library.name.as_bytes());
    reply.bulk(b"engine");
    reply.bulk(b"LUA");
    reply.bulk(b"functions");
    reply.array(library.functions.len());
    for member in &library.functions {
        reply.map(3);
        reply.bulk(b"name");
        reply.bulk(member.name.as_bytes());
        reply.bulk(b"description");
        match &member.description {
            Some(text) => reply.bulk(text.as_bytes()),
            None => reply.null(),
        }
        reply.bulk(b"flags");
        reply.set(member.declared_flags.names().count());
        member.declared_flags.names().for_each(|flag| reply.simple(flag));
    }
    if has_code {
        reply.bulk(b"library_code");
        reply.bulk(&library.source);
    }
}

pub(super) fn begin_fan_out(_: &mut Core, _: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    Ok(StartOutcome::FanOut)
}

/// Kills this core's busy scripts or functions, unless they have written.
pub(super) fn kill_each(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    let payload =
        ReportPayload::ScriptKilled(core.kill_busy_scripts(is_keyword(&call.args[0], "FUNCTION")));
    CoreReport { core: core.id(), payload }
}

pub(super) fn kill_merge(
    _: &mut Core,
    _: &MergeCall<'_>,
    reports: Vec<CoreReport>,
    reply: &mut Reply<'_>,
) {
    let found = reports.into_iter().filter_map(|report| match report.payload {
        ReportPayload::ScriptKilled(found) => found,
        _ => None,
    });
    // The results are ordered from best to worst, so the command succeeds if any core killed a
    // script.
    match found.min() {
        Some(ended) => match ended.error_line() {
            None => reply.ok(),
            Some(line) => reply.error_line(line),
        },
        None => reply.error_line("NOTBUSY No scripts in execution right now."),
    }
}

fn stats_each(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    CoreReport {
        core: core.id(),
        payload: ReportPayload::LongestScript(core.longest_running_script(call.now)),
    }
}

fn stats(core: &mut Core, _: &MergeCall<'_>, reports: Vec<CoreReport>, reply: &mut Reply<'_>) {
    let runs = reports.into_iter().filter_map(|report| match report.payload {
        ReportPayload::LongestScript(run) => run,
        _ => None,
    });
    let longest: Option<RunningScript> = runs.max_by_key(|run| run.elapsed_ms);
    if longest.as_ref().is_some_and(|run| run.is_busy && !run.is_function) {
        return reply.error_line(BUSY_SCRIPT);
    }
    reply.map(2);
    reply.bulk(b"running_script");
    match longest.filter(|run| run.is_function) {
        None => reply.null(),
        Some(run) => {
            reply.map(3);
            reply.bulk(b"name");
            reply.bulk(run.name.as_bytes());
            reply.bulk(b"command");
            reply.array(run.command.as_args().len());
            run.command.as_args().iter().for_each(|arg| reply.bulk(arg));
            reply.bulk(b"duration_ms");
            reply.integer(run.elapsed_ms as i64);
        }
    }
    let libraries = core.scripts().libraries.clone();
    reply.bulk(b"engines");
    reply.map(1);
    reply.bulk(b"LUA");
    reply.map(2);
    reply.bulk(b"libraries_count");
    reply.integer(libraries.iter().len() as i64);
    reply.bulk(b"functions_count");
    reply.integer(libraries.iter().map(|library| library.functions.len() as i64).sum());
}

#[cfg(test)]
mod tests {
    use eagle_resp::OwnedArgs;

    use super::super::test_node::{TestClient, TestNode};
    use crate::config::Config;

    fn request(fixture: &mut TestNode, client: TestClient, args: &[&str]) -> String {
        let args: OwnedArgs = args.iter().map(|arg| arg.as_bytes()).collect();
        fixture.request(client, args.as_args()).replace("\r\n", " ")
    }

    #[test]
    fn functions_are_the_same_on_all_cores() {
        // A library is loaded, replaced and deleted on one core, and called on the other with keys
        // of both.
        const LIBRARY: &str = "#!lua name=lib\nredis.register_function('sum', function(keys, args) \
                               local sum = 0 for _, key in ipairs(keys) do sum = sum + \
                               redis.call('incrby', key, args[1]) end return sum end)";
        let mut fixture = TestNode::new(2, Config::default());
        let (one, other) = (fixture.connect(0), fixture.connect(1));
        assert_eq!(request(&mut fixture, one, &["FUNCTION", "LOAD", LIBRARY]), "$3 lib ");
        for (sum, client) in [(":6 ", one), (":12 ", other)] {
            assert_eq!(
                request(&mut fixture, client, &["FCALL", "sum", "3", "a", "b", "c", "2"]),
                sum
            );
        }
        let replaced = LIBRARY.replace("incrby", "decrby");
        assert_eq!(
            request(&mut fixture, one, &["FUNCTION", "LOAD", "REPLACE", &replaced]),
            "$3 lib "
        );
        assert_eq!(request(&mut fixture, other, &["FCALL", "sum", "3", "a", "b", "c", "4"]), ":0 ");
        assert_eq!(request(&mut fixture, other, &["FUNCTION", "DELETE", "lib"]), "+OK ");
        assert_eq!(
            request(&mut fixture, one, &["FCALL", "sum", "0", "1"]),
            "-ERR Function not found "
        );
        assert_eq!(fixture.requests_in_flight(), 0);
    }
}

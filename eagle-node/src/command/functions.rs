//! The FCALL and FUNCTION commands. Function libraries are identical on all cores.
//!
//! ```text
//!  FUNCTION LOAD ─▶ lock all keys ─▶ a job runs it, writes the file ─▶ all cores reload ─▶ reply
//! ```
//!
//! All keys are locked meanwhile, so functions never change within a transaction.
//!
//! Reference: `functions.c` of Redis 7.2.

use eagle_resp::{Args, Reply};
use eagle_shard::{
    command::args::is,
    error::Error,
    glob::{self, Case},
};

use crate::{
    config::Config,
    core::{
        Core,
        call::{
            Begin, CoreCall, CoreReport, MergeCall, NodeCall, NodeRun, Report, help as write_help,
            merge_ok, refuse, refuse_count, refuse_merged,
        },
        connection::Session,
        jobs::Task,
        transaction::{
            busy_script::BUSY_SCRIPT, script::ScriptSource, script_cache::RunningScript,
        },
    },
    origin::CoreId,
    script::library::{Change, Library, Policy, name_of},
};

pub(super) const RUNS: &[(&str, NodeRun)] = &[
    ("fcall", NodeRun::Script { source: ScriptSource::Function, is_read_only: false }),
    ("fcall_ro", NodeRun::Script { source: ScriptSource::Function, is_read_only: true }),
    ("function|delete", NodeRun::Every { begin: delete, each: follow, merge: merge_ok }),
    ("function|dump", NodeRun::Here(dump)),
    ("function|flush", NodeRun::Every { begin: flush, each: follow, merge: merge_ok }),
    ("function|help", NodeRun::Here(help)),
    ("function|kill", NodeRun::Every { begin: gather, each: kill_each, merge: killed }),
    ("function|list", NodeRun::Here(list)),
    ("function|load", NodeRun::Every { begin: load, each: follow, merge: loaded }),
    ("function|restore", NodeRun::Every { begin: restore, each: follow, merge: merge_ok }),
    ("function|stats", NodeRun::Every { begin: gather, each: stats_each, merge: stats }),
];

const HELP: &[&str] = &[
    "LOAD [REPLACE] <FUNCTION CODE>",
    "    Create a new library with the given library name and code.",
    "DELETE <LIBRARY NAME>",
    "    Delete the given library.",
    "LIST [LIBRARYNAME PATTERN] [WITHCODE]",
    "    Return general information on all the libraries:",
    "    * Library name",
    "    * The engine used to run the Library",
    "    * Library description",
    "    * Functions list",
    "    * Library code (if WITHCODE is given)",
    "    It also possible to get only function that matches a pattern using LIBRARYNAME argument.",
    "STATS",
    "    Return information about the current function running:",
    "    * Function name",
    "    * Command used to run the function",
    "    * Duration in MS that the function is running",
    "    If no function is running, return nil",
    "    In addition, returns a list of available engines.",
    "KILL",
    "    Kill the current running function.",
    "FLUSH [ASYNC|SYNC]",
    "    Delete all the libraries.",
    "    When called without the optional mode argument, the behavior is determined by the",
    "    lazyfree-lazy-user-flush configuration directive. Valid modes are:",
    "    * ASYNC: Asynchronously flush the libraries.",
    "    * SYNC: Synchronously flush the libraries.",
    "DUMP",
    "    Return a serialized payload representing the current libraries, can be restored using \
     FUNCTION RESTORE command",
    "RESTORE <PAYLOAD> [FLUSH|APPEND|REPLACE]",
    "    Restore the libraries represented by the given payload, it is possible to give a restore \
     policy to",
    "    control how to handle existing libraries (default APPEND):",
    "    * FLUSH: delete all existing libraries.",
    "    * APPEND: appends the restored libraries to the existing libraries. On collision, abort.",
    "    * REPLACE: appends the restored libraries to the existing libraries, On collision, \
     replace the old",
    "      libraries with the new libraries (notice that even on this option there is a chance of \
     failure",
    "      in case of functions name collision with another library).",
];

fn help(_: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    write_help("FUNCTION", HELP, &mut call.reply);
    Ok(())
}

fn load(core: &mut Core, call: &mut NodeCall<'_>) -> Result<Begin, Error> {
    let (mut replaces, last) = (false, call.args.len() - 1);
    for option in call.args.iter().take(last).skip(2) {
        if !is(option, "REPLACE") {
            let line = [b"ERR Unknown option given: ", option].concat();
            refuse(core, call, &line);
            return Ok(Begin::Replied);
        }
        replaces = true;
    }
    Ok(change(call.session, || Change::Load { source: call.args[last].to_vec(), replaces }))
}

fn loaded(_: &mut Core, call: &MergeCall<'_>, _: Vec<CoreReport>, reply: &mut Reply<'_>) {
    reply.bulk(name_of(&call.args[call.args.len() - 1]).unwrap_or_default().as_bytes());
}

fn delete(_: &mut Core, call: &mut NodeCall<'_>) -> Result<Begin, Error> {
    Ok(change(call.session, || Change::Delete { name: call.args[2].to_vec() }))
}

fn flush(core: &mut Core, call: &mut NodeCall<'_>) -> Result<Begin, Error> {
    match (call.args.len(), call.args.get(2)) {
        (2, _) => {}
        (3, Some(word)) if is(word, "ASYNC") || is(word, "SYNC") => {}
        (3, _) => return Err(Error::Line("ERR FUNCTION FLUSH only supports SYNC|ASYNC option")),
        _ => {
            refuse_count(core, call, "FUNCTION");
            return Ok(Begin::Replied);
        }
    }
    Ok(change(call.session, || Change::Flush))
}

fn restore(core: &mut Core, call: &mut NodeCall<'_>) -> Result<Begin, Error> {
    if call.args.len() > 4 {
        refuse_count(core, call, "FUNCTION");
        return Ok(Begin::Replied);
    }
    let policy = match call.args.get(3) {
        None => Policy::Append,
        Some(word) if is(word, "APPEND") => Policy::Append,
        Some(word) if is(word, "REPLACE") => Policy::Replace,
        Some(word) if is(word, "FLUSH") => Policy::Flush,
        Some(_) => {
            const WRONG: &str =
                "ERR Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.";
            return Err(Error::Line(WRONG));
        }
    };
    Ok(change(call.session, || Change::Restore { payload: call.args[2].to_vec(), policy }))
}

/// Changes and persists the libraries in a background job; all cores then reload them.
fn change(session: &Session, change: impl FnOnce() -> Change) -> Begin {
    if session.keys_are_locked() {
        Begin::BackgroundJob(Task::ChangeLibraries(change()), log_changed)
    } else {
        Begin::LockAll
    }
}

fn log_changed(_: &Config, args: Args<'_>) {
    tracing::debug!(
        "the libraries of functions were changed by FUNCTION {}",
        String::from_utf8_lossy(&args[1])
    );
}

fn follow(core: &mut Core, _: &CoreCall<'_>) -> CoreReport {
    core.follow_libraries();
    if core.id() == CoreId(0) {
        let all = core.scripts().libraries.dump();
        core.propagate_command(None, &[b"FUNCTION", b"RESTORE", &all, b"FLUSH"]);
    }
    CoreReport { core: core.id(), part: Report::Done }
}

fn dump(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    call.reply.bulk(&core.scripts().libraries.dump());
    Ok(())
}

fn list(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    let (mut pattern, mut has_code) = (None, false);
    let mut words = call.args.iter().skip(2);
    while let Some(word) = words.next() {
        if !has_code && is(word, "WITHCODE") {
            has_code = true;
        } else if pattern.is_none() && is(word, "LIBRARYNAME") {
            pattern =
                Some(words.next().ok_or(Error::Line("ERR library name argument was not given"))?);
        } else {
            let line = [b"ERR Unknown argument ", word].concat();
            refuse(core, call, &line);
            return Ok(());
        }
    }
    let is_asked = |library: &&std::sync::Arc<Library>| {
        pattern.is_none_or(|pattern| glob::matches(pattern, library.name.as_bytes(), Case::Ignore))
    };
    let libraries = core.scripts().libraries.clone();
    let wanted: Vec<_> = libraries.iter().filter(is_asked).collect();
    call.reply.array(wanted.len());
    for library in wanted {
        describe(library, has_code, &mut call.reply);
    }
    Ok(())
}

fn describe(library: &Library, has_code: bool, reply: &mut Reply<'_>) {
    reply.map(if has_code { 4 } else { 3 });
    reply.bulk(b"library_name");
    reply.bulk(library.name.as_bytes());
    reply.bulk(b"engine");
    reply.bulk(b"LUA");
    reply.bulk(b"functions");
    reply.array(library.members.len());
    for member in &library.members {
        reply.map(3);
        reply.bulk(b"name");
        reply.bulk(member.name.as_bytes());
        reply.bulk(b"description");
        match &member.description {
            Some(text) => reply.bulk(text.as_bytes()),
            None => reply.null(),
        }
        reply.bulk(b"flags");
        reply.set(member.declared.names().count());
        member.declared.names().for_each(|flag| reply.simple(flag));
    }
    if has_code {
        reply.bulk(b"library_code");
        reply.bulk(&library.source);
    }
}

pub(super) fn gather(_: &mut Core, _: &mut NodeCall<'_>) -> Result<Begin, Error> {
    Ok(Begin::FanOut)
}

/// Kills this core's busy scripts or functions, unless they have written.
pub(super) fn kill_each(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    let part = Report::Ended(core.end_busy_scripts(is(&call.args[0], "FUNCTION")));
    CoreReport { core: core.id(), part }
}

pub(super) fn killed(
    core: &mut Core,
    call: &MergeCall<'_>,
    reports: Vec<CoreReport>,
    reply: &mut Reply<'_>,
) {
    let found = reports.into_iter().filter_map(|report| match report.part {
        Report::Ended(found) => found,
        _ => None,
    });
    // The command succeeds if any core killed a script.
    match found.min() {
        Some(ended) => match ended.line() {
            None => reply.ok(),
            Some(line) => refuse_merged(core, call, line, reply),
        },
        None => refuse_merged(core, call, "NOTBUSY No scripts in execution right now.", reply),
    }
}

fn stats_each(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    CoreReport { core: core.id(), part: Report::Running(core.longest_run(call.now)) }
}

fn stats(core: &mut Core, call: &MergeCall<'_>, reports: Vec<CoreReport>, reply: &mut Reply<'_>) {
    let runs = reports.into_iter().filter_map(|report| match report.part {
        Report::Running(run) => run,
        _ => None,
    });
    let longest: Option<RunningScript> = runs.max_by_key(|run| run.ms);
    if longest.as_ref().is_some_and(|run| run.is_busy && !run.is_function) {
        return refuse_merged(core, call, BUSY_SCRIPT, reply);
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
            run.command.as_args().iter().for_each(|word| reply.bulk(word));
            reply.bulk(b"duration_ms");
            reply.integer(run.ms as i64);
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
    reply.integer(libraries.iter().map(|library| library.members.len() as i64).sum());
}

#[cfg(test)]
mod tests {
    use eagle_resp::OwnedArgs;

    use super::super::trial::{Client, Trial};
    use crate::config::Config;

    fn request(trial: &mut Trial, client: Client, words: &[&str]) -> String {
        let args: OwnedArgs = words.iter().map(|word| word.as_bytes()).collect();
        trial.request(client, args.as_args()).replace("\r\n", " ")
    }

    #[test]
    fn functions_are_the_same_on_all_cores() {
        // A library is loaded, replaced and deleted on one core, and called on the other with keys
        // of both.
        const LIBRARY: &str = "#!lua name=lib\nredis.register_function('sum', function(keys, args) \
                               local sum = 0 for _, key in ipairs(keys) do sum = sum + \
                               redis.call('incrby', key, args[1]) end return sum end)";
        let mut trial = Trial::new(2, Config::default());
        let (one, other) = (trial.connect(0), trial.connect(1));
        assert_eq!(request(&mut trial, one, &["FUNCTION", "LOAD", LIBRARY]), "$3 lib ");
        for (sum, client) in [(":6 ", one), (":12 ", other)] {
            assert_eq!(
                request(&mut trial, client, &["FCALL", "sum", "3", "a", "b", "c", "2"]),
                sum
            );
        }
        let replaced = LIBRARY.replace("incrby", "decrby");
        assert_eq!(
            request(&mut trial, one, &["FUNCTION", "LOAD", "REPLACE", &replaced]),
            "$3 lib "
        );
        assert_eq!(request(&mut trial, other, &["FCALL", "sum", "3", "a", "b", "c", "4"]), ":0 ");
        assert_eq!(request(&mut trial, other, &["FUNCTION", "DELETE", "lib"]), "+OK ");
        assert_eq!(
            request(&mut trial, one, &["FCALL", "sum", "0", "1"]),
            "-ERR Function not found "
        );
        assert_eq!(trial.questions(), 0);
    }
}

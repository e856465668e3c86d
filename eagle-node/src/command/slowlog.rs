//! SLOWLOG and COMMANDLOG: merges the expensive commands of all cores into one log, newest first.

use eagle_resp::{Reply, number};
use eagle_shard::error::Error;

use crate::core::{
    Core,
    call::{
        Begin, CoreCall, CoreReport, MergeCall, NodeCall, NodeRun, Report, help as write_help,
        refuse_count,
    },
    metrics::slowlog::{Entry, Kind},
};

/// The default number of entries that GET returns.
const SHOWN: usize = 10;

pub(super) const RUNS: &[(&str, NodeRun)] = &[
    ("commandlog|get", NodeRun::Every { begin: get_begin, each: get_each, merge: get }),
    ("commandlog|help", NodeRun::Here(commandlog_help)),
    ("commandlog|len", NodeRun::Every { begin, each, merge: len }),
    ("commandlog|reset", NodeRun::Every { begin, each: reset_each, merge: reset }),
    ("slowlog|get", NodeRun::Every { begin: get_begin, each: get_each, merge: get }),
    ("slowlog|help", NodeRun::Here(help)),
    ("slowlog|len", NodeRun::Every { begin, each, merge: len }),
    ("slowlog|reset", NodeRun::Every { begin, each: reset_each, merge: reset }),
];

const HELP: &[&str] = &[
    "GET [<count>]",
    "    Return top <count> entries from the slowlog (default: 10, -1 mean all).",
    "    Entries are made of:",
    "    id, timestamp, time in microseconds, arguments array, client IP and port,",
    "    client name",
    "LEN",
    "    Return the length of the slowlog.",
    "RESET",
    "    Reset the slowlog.",
];

const COMMANDLOG_HELP: &[&str] = &[
    "GET <count> (slow|large-request|large-reply)",
    "    Return the newest <count> entries of a log (-1: all of them). Entries are made of:",
    "    id, timestamp, time in microseconds or size in bytes, arguments array,",
    "    client IP and port, client name",
    "LEN (slow|large-request|large-reply)",
    "    Return the length of a log.",
    "RESET (slow|large-request|large-reply)",
    "    Reset a log.",
];

fn help(_: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    write_help("SLOWLOG", HELP, &mut call.reply);
    Ok(())
}

fn commandlog_help(_: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    write_help("COMMANDLOG", COMMANDLOG_HELP, &mut call.reply);
    Ok(())
}

/// Parses the log type. SLOWLOG has no such argument.
fn kind(word: Option<&[u8]>) -> Result<Kind, Error> {
    const UNKNOWN: &str =
        "ERR type should be one of the following: slow, large-request, large-reply";
    word.map_or(Ok(Kind::Slow), |word| Kind::named(word).ok_or(Error::Line(UNKNOWN)))
}

fn begin(_: &mut Core, call: &mut NodeCall<'_>) -> Result<Begin, Error> {
    kind(call.args.get(2)).map(|_| Begin::FanOut)
}

/// Parses the entry count, where -1 means all. `None` if it is invalid.
fn count(word: Option<&[u8]>) -> Option<usize> {
    match word.map(number::parse_i64) {
        None => Some(SHOWN),
        Some(Some(-1)) => Some(usize::MAX),
        Some(Some(count)) => usize::try_from(count).ok(),
        Some(None) => None,
    }
}

fn get_begin(core: &mut Core, call: &mut NodeCall<'_>) -> Result<Begin, Error> {
    // COMMANDLOG GET always has both arguments.
    if call.args.len() > 3 && call.spec.arity < 0 {
        refuse_count(core, call, "SLOWLOG");
        return Ok(Begin::Replied);
    }
    if count(call.args.get(2)).is_none() {
        return Err(Error::Line("ERR count should be greater than or equal to -1"));
    }
    kind(call.args.get(3)).map(|_| Begin::FanOut)
}

fn report(core: &Core, word: Option<&[u8]>) -> CoreReport {
    let kind = kind(word).unwrap_or(Kind::Slow);
    let entries = core.command_log(kind).entries().cloned().collect();
    CoreReport { core: core.id(), part: Report::CommandLog(entries) }
}

fn each(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    report(core, call.args.get(2))
}

fn get_each(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    report(core, call.args.get(3))
}

/// Merges the entries of all cores, newest first, up to the log's maximum length.
fn together(core: &Core, word: Option<&[u8]>, reports: Vec<CoreReport>) -> Vec<Entry> {
    let entries = reports.into_iter().flat_map(|report| match report.part {
        Report::CommandLog(entries) => entries,
        other => unreachable!("expected log entries, got {other:?}"),
    });
    let mut entries: Vec<Entry> = entries.collect();
    entries.sort_unstable_by_key(|entry| std::cmp::Reverse(entry.id));
    let len_max = kind(word).unwrap_or(Kind::Slow).len_max(core.config());
    entries.truncate(usize::try_from(len_max).unwrap_or(usize::MAX));
    entries
}

fn get(core: &mut Core, call: &MergeCall<'_>, reports: Vec<CoreReport>, reply: &mut Reply<'_>) {
    let mut entries = together(core, call.args.get(3), reports);
    entries.truncate(count(call.args.get(2)).expect("validated before the fan-out"));
    reply.array(entries.len());
    for entry in entries {
        reply.array(6);
        reply.integer(entry.id as i64);
        reply.integer(entry.unix_s as i64);
        reply.integer(entry.amount as i64);
        reply.array(entry.words.len());
        entry.words.iter().for_each(|word| reply.bulk(word));
        reply.bulk(entry.client.as_bytes());
        reply.bulk(&entry.name);
    }
}

fn len(core: &mut Core, call: &MergeCall<'_>, reports: Vec<CoreReport>, reply: &mut Reply<'_>) {
    reply.integer(together(core, call.args.get(2), reports).len() as i64);
}

fn reset_each(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    core.command_log_mut(kind(call.args.get(2)).unwrap_or(Kind::Slow)).clear();
    CoreReport { core: core.id(), part: Report::Done }
}

fn reset(_: &mut Core, _: &MergeCall<'_>, _: Vec<CoreReport>, reply: &mut Reply<'_>) {
    reply.ok();
}

#[cfg(test)]
mod tests {
    use super::super::trial::Trial;
    use crate::config::Config;

    #[test]
    fn slow_commands_are_named_wherever_they_are_executed() {
        // On two cores, a slow command is logged once with its client, whether its keys are local,
        // remote or on both. Passwords are redacted.
        let config = Config { slowlog_slower_than_us: 5000, ..Config::default() };
        let mut trial = Trial::new(2, config);
        let (one, other) = (trial.connect(0), trial.connect(1));
        trial.ask(other, "CLIENT SETNAME them");
        trial.laps_take(6000);
        for key in ["a", "b", "c", "d"] {
            trial.ask(one, &format!("SET {key} v"));
            trial.ask(other, &format!("GET {key}"));
        }
        trial.ask(other, "DEL a b c d");
        trial.ask(other, "RENAME a b");
        trial.ask(one, "HELLO 2 AUTH default secret");
        trial.ask(one, "NOSUCH");
        trial.laps_take(0);
        assert_eq!(trial.ask(one, "SLOWLOG LEN"), ":11\r\n");
        let log = trial.ask(other, "SLOWLOG GET -1");
        for key in ["a", "b", "c", "d"] {
            let set = format!(
                "*3\r\n$3\r\nSET\r\n$1\r\n{key}\r\n$1\r\nv\r\n$15\r\n127.0.0.1:50000\r\n$0\r\n\r\n"
            );
            let get = format!(
                "*2\r\n$3\r\nGET\r\n$1\r\n{key}\r\n$15\r\n127.0.0.1:50001\r\n$4\r\nthem\r\n"
            );
            assert!(
                log.matches(&set).count() == 1 && log.matches(&get).count() == 1,
                "{key}: {log}"
            );
        }
        assert!(
            log.contains("$3\r\nDEL\r\n")
                && log.contains("$6\r\nRENAME\r\n$1\r\na\r\n$1\r\nb\r\n")
                && !log.contains("secret")
                && log.contains("$10\r\n(redacted)\r\n"),
            "{log}"
        );
        assert!(
            log.starts_with("*11\r\n*6\r\n:10\r\n:1700000000\r\n:6000\r\n*5\r\n$5\r\nHELLO\r\n"),
            "{log}"
        );
        assert_eq!(trial.ask(one, "SLOWLOG GET 1").matches("*6").count(), 1);
        assert_eq!(trial.ask(one, "CONFIG SET slowlog-max-len 3"), "+OK\r\n");
        assert_eq!(trial.ask(one, "SLOWLOG LEN"), ":3\r\n");
        assert_eq!(trial.ask(one, "SLOWLOG RESET"), "+OK\r\n");
        assert_eq!(trial.ask(other, "SLOWLOG GET"), "*0\r\n");
    }

    #[test]
    fn a_sleep_is_a_slow_command() {
        // The logged duration is the sleep time, and there is one entry although all cores took
        // part.
        let config =
            Config { enable_debug_command: crate::config::Allowed::Yes, ..Config::default() };
        let mut trial = Trial::new(2, config);
        let client = trial.connect(1);
        trial.ask(client, "DEBUG SLEEP 0.02");
        trial.advance(20);
        trial.tick();
        let log = trial.ask(client, "SLOWLOG GET");
        assert!(
            log.contains(
                "*1\r\n*6\r\n:0\r\n:1700000000\r\n:20000\r\n*3\r\n$5\r\nDEBUG\r\n$5\r\nSLEEP\r\n"
            ),
            "{log}"
        );
    }

    #[test]
    fn large_requests_and_replies_are_noted_wherever_they_are_executed() {
        // On two cores, with thresholds from a few bytes to a megabyte. Covers writing and reading
        // a local or remote string, and a command with keys on both cores.
        for (bound, len) in [(500, 600), (1 << 20, 1_100_000), (100_000, 300_000)] {
            let mut trial = Trial::new(2, Config::default());
            let (one, other) = (trial.connect(0), trial.connect(1));
            for directive in ["request", "reply"] {
                let set = format!("CONFIG SET commandlog-{directive}-larger-than {bound}");
                assert_eq!(trial.ask(one, &set), "+OK\r\n");
            }
            let value = "x".repeat(len);
            for key in ["a", "b", "c", "d"] {
                assert_eq!(trial.ask(one, &format!("SET {key} {value}")), "+OK\r\n");
                assert!(trial.ask(other, &format!("GET {key}")).len() > len);
                trial.ask(other, &format!("STRLEN {key}"));
            }
            assert!(trial.ask(one, "MGET a b c d").len() > 4 * len);
            assert_eq!(trial.ask(one, "COMMANDLOG LEN large-request"), ":4\r\n", "{bound}");
            let log = trial.ask(one, "COMMANDLOG GET -1 large-reply");
            assert!(log.starts_with("*5\r\n*6\r\n:4\r\n"), "{bound}: {log}");
            let size = format!(":{}\r\n*2\r\n$3\r\nGET\r\n", len + len.to_string().len() + 5);
            assert_eq!(log.matches(&size).count(), 4, "{bound}: {log}");
            assert_eq!(trial.ask(one, "COMMANDLOG LEN slow"), ":0\r\n");
            assert_eq!(trial.ask(one, "COMMANDLOG RESET large-reply"), "+OK\r\n");
            assert_eq!(trial.ask(other, "COMMANDLOG LEN large-reply"), ":0\r\n");
            assert_eq!(trial.ask(other, "COMMANDLOG LEN large-request"), ":4\r\n");
        }
    }
}

//! CLIENT PAUSE and CLIENT UNPAUSE. The reply is sent once all cores have paused
//! ([`crate::core::blocked::pause`]).

use eagle_resp::{Args, Reply, number};
use eagle_shard::{command::args::is, error::Error};

use crate::core::{
    Core,
    blocked::pause::{Paused, Purpose},
    call::{
        Begin, CoreCall, CoreReport, MergeCall, NodeCall, NodeRun, Report, merge_ok, refuse_count,
        refuse_merged,
    },
};

pub(super) const PAUSE: NodeRun =
    NodeRun::Every { begin: pause_begin, each: pause_each, merge: pause_merge };
pub(super) const UNPAUSE: NodeRun =
    NodeRun::Every { begin: unpause_begin, each: unpause_each, merge: merge_ok };

/// Parses the pause mode and the duration in milliseconds.
fn parse(args: Args<'_>) -> Result<(Paused, u64), Error> {
    let what = match args.get(3) {
        None => Paused::All,
        Some(mode) if is(mode, "ALL") => Paused::All,
        Some(mode) if is(mode, "WRITE") => Paused::Writes,
        Some(_) => return Err(Error::Line("ERR CLIENT PAUSE mode must be WRITE or ALL")),
    };
    let ms = number::parse_i64(&args[2])
        .ok_or(Error::Line("ERR timeout is not an integer or out of range"))?;
    let ms = u64::try_from(ms).map_err(|_| Error::Line("ERR timeout is negative"))?;
    // The duration must not overflow when converted to microseconds.
    if ms > u64::MAX / 2000 {
        return Err(Error::Line("ERR timeout is out of range"));
    }
    Ok((what, ms))
}

fn pause_begin(core: &mut Core, call: &mut NodeCall<'_>) -> Result<Begin, Error> {
    if call.args.len() > 4 {
        refuse_count(core, call, "CLIENT");
        return Ok(Begin::Replied);
    }
    parse(call.args)?;
    // The pause would have to wait for the script to finish.
    if core.has_busy_scripts() { Err(core.busy_error()) } else { Ok(Begin::FanOut) }
}

fn pause_each(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    let (what, ms) = parse(call.args).expect("validated before the fan-out");
    core.pause(Purpose::Client, what, ms, call.now);
    CoreReport { core: core.id(), part: Report::WhenStill }
}

#[expect(clippy::needless_pass_by_value, reason = "the signature of all merges")]
fn pause_merge(
    core: &mut Core,
    call: &MergeCall<'_>,
    reports: Vec<CoreReport>,
    reply: &mut Reply<'_>,
) {
    if reports.iter().any(|report| matches!(report.part, Report::Busy)) {
        core.call_off_pause();
        refuse_merged(core, call, core.busy_line(), reply);
    } else {
        reply.ok();
    }
}

fn unpause_begin(_: &mut Core, _: &mut NodeCall<'_>) -> Result<Begin, Error> {
    Ok(Begin::FanOut)
}

fn unpause_each(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    core.unpause(Purpose::Client, call.now);
    CoreReport { core: core.id(), part: Report::Done }
}

#[cfg(test)]
mod tests {
    use eagle_resp::OwnedArgs;

    use super::super::trial::Trial;
    use crate::config::Config;

    #[test]
    fn writes_wait_on_all_cores_and_reads_do_not() {
        // Until UNPAUSE, a client's commands after a write also wait, and replies stay in order.
        let mut trial = Trial::new(2, Config::default());
        let (one, other) = (trial.connect(0), trial.connect(1));
        for key in ["a", "b", "c", "d"] {
            trial.ask(one, &format!("SET {key} old"));
        }
        assert_eq!(trial.ask(one, "CLIENT PAUSE 100000 WRITE"), "+OK\r\n");
        let publisher = trial.connect(0);
        assert_eq!(trial.ask(publisher, "PUBLISH channel text"), "");
        for key in ["a", "b", "c", "d"] {
            assert_eq!(trial.ask(one, &format!("GET {key}")), "$3\r\nold\r\n");
            assert_eq!(trial.ask(other, &format!("SET {key} new")), "");
            assert_eq!(trial.ask(other, &format!("GET {key}")), "");
        }
        trial.advance(99_000);
        assert_eq!(trial.ask(one, "MGET a b"), "*2\r\n$3\r\nold\r\n$3\r\nold\r\n");
        assert_eq!(trial.ask(one, "CLIENT UNPAUSE"), "+OK\r\n");
        assert_eq!(trial.read(other), "+OK\r\n$3\r\nnew\r\n".repeat(4));
        assert_eq!(trial.ask(one, "MGET a b"), "*2\r\n$3\r\nnew\r\n$3\r\nnew\r\n");
        assert_eq!(trial.read(publisher), ":0\r\n");
    }

    #[test]
    fn scripts_that_write_nothing_are_reads() {
        // A script is read-only if it declares `no-writes` or is called with an `_RO` command. All
        // others wait, even if they do not write.
        let mut trial = Trial::new(2, Config::default());
        let client = trial.connect(0);
        let call = |trial: &mut Trial, client, name: &str, source: &str| {
            let words = [name, source, "1", "a"].map(str::as_bytes);
            trial.request(client, words.into_iter().collect::<OwnedArgs>().as_args())
        };
        let library = "#!lua name=lib\nredis.register_function{function_name='f', \
                       callback=function() return 1 end, flags={'no-writes'}}";
        let words = ["FUNCTION", "LOAD", library].map(str::as_bytes);
        trial.request(client, words.into_iter().collect::<OwnedArgs>().as_args());
        assert_eq!(trial.ask(client, "CLIENT PAUSE 100000 WRITE"), "+OK\r\n");
        let silent = "#!lua flags=no-writes\nreturn 1";
        for (name, source, is_read) in [
            ("EVAL", silent, true),
            ("EVAL_RO", "return 1", true),
            ("FCALL", "f", true),
            ("EVAL", "return 1", false),
            ("EVAL", "#!lua\nreturn 1", false),
        ] {
            let client = trial.connect(1);
            let reply = call(&mut trial, client, name, source);
            assert_eq!(reply, if is_read { ":1\r\n" } else { "" }, "{name} {source}");
        }
    }

    #[test]
    fn a_pause_waits_for_no_client_that_waits() {
        // Clients block on keys of one and of two shards, and a transaction issues a pause itself.
        // Data that arrives before the pause is served; later writes wait.
        let mut trial = Trial::new(2, Config::default());
        let [one, two, three, operator] = [0, 1, 0, 1].map(|core| trial.connect(core));
        assert_eq!(trial.ask(one, "BLPOP a 0"), "");
        assert_eq!(trial.ask(two, "BLMOVE b a LEFT LEFT 0"), "");
        assert_eq!(trial.ask(three, "BLPOP a b c d e 0"), "");
        for (request, reply) in [
            ("MULTI", "+OK\r\n"),
            ("RPUSH f 1", "+QUEUED\r\n"),
            ("CLIENT PAUSE 100000 WRITE", "+QUEUED\r\n"),
            ("EXEC", "*2\r\n:1\r\n+OK\r\n"),
        ] {
            assert_eq!(trial.ask(operator, request), reply, "{request}");
        }
        assert_eq!(trial.ask(operator, "LLEN f"), ":1\r\n");
        assert_eq!(trial.ask(operator, "CLIENT PAUSE 100000 WRITE"), "+OK\r\n");
        assert_eq!(trial.ask(operator, "CLIENT UNPAUSE"), "+OK\r\n");
        assert_eq!(trial.ask(operator, "RPUSH e 1"), ":1\r\n");
        assert_eq!(trial.read(three), "*2\r\n$1\r\ne\r\n$1\r\n1\r\n");
    }

    #[test]
    fn everything_waits_until_its_time_is_over() {
        // ALL is the default and also blocks UNPAUSE. A second, shorter pause does not shorten the
        // first.
        let mut trial = Trial::new(2, Config::default());
        let (one, other) = (trial.connect(0), trial.connect(1));
        assert_eq!(trial.ask(one, "CLIENT PAUSE 500"), "+OK\r\n");
        assert_eq!(trial.ask(one, "PING"), "");
        assert_eq!(trial.ask(other, "CLIENT UNPAUSE"), "");
        trial.advance(400);
        trial.tick();
        assert_eq!((trial.read(one), trial.read(other)), (String::new(), String::new()));
        trial.advance(100);
        trial.tick();
        assert_eq!(
            (trial.read(one).as_str(), trial.read(other).as_str()),
            ("+PONG\r\n", "+OK\r\n")
        );
        assert_eq!(trial.ask(one, "CLIENT PAUSE 500 WRITE"), "+OK\r\n");
        assert_eq!(trial.ask(one, "CLIENT PAUSE 100 ALL"), "+OK\r\n");
        trial.advance(300);
        trial.tick();
        assert_eq!(trial.ask(other, "PING"), "");
        trial.advance(200);
        trial.tick();
        assert_eq!(trial.read(other), "+PONG\r\n");
    }

    #[test]
    fn expired_keys_stay_while_writes_wait() {
        // Expired keys are invisible but not deleted during the pause, and are deleted afterwards.
        let mut trial = Trial::new(1, Config::default());
        let client = trial.connect(0);
        trial.ask(client, "SET k v PX 100");
        trial.ask(client, "CLIENT PAUSE 10000 WRITE");
        trial.advance(5000);
        trial.tick();
        assert_eq!(trial.ask(client, "GET k"), "$-1\r\n");
        assert_eq!(trial.ask(client, "DBSIZE"), ":1\r\n");
        trial.ask(client, "CLIENT UNPAUSE");
        trial.tick();
        assert_eq!(trial.ask(client, "DBSIZE"), ":0\r\n");
    }

    #[test]
    fn what_waits_is_forgotten_when_its_client_has_gone() {
        // Covers both cores, and both orderly and broken disconnects. The remaining clients are
        // served. Matches redis-server 7.0.15.
        let mut trial = Trial::new(2, Config::default());
        let (one, stays) = (trial.connect(0), trial.connect(1));
        assert_eq!(trial.ask(one, "CLIENT PAUSE 100000 WRITE"), "+OK\r\n");
        assert_eq!(trial.ask(stays, "INCR b"), "");
        for core in [0, 1, 0, 1] {
            let (leaves, vanishes) = (trial.connect(core), trial.connect(core));
            for key in ["a", "b", "c", "d"] {
                assert_eq!(trial.ask(leaves, &format!("INCR {key}")), "");
                assert_eq!(trial.ask(vanishes, &format!("INCR {key}")), "");
            }
            assert!(trial.ask(one, "INFO clients").contains("\r\nblocked_clients:3\r\n"));
            trial.leave(leaves);
            trial.vanish(vanishes);
            assert!(trial.is_closed(leaves));
            assert!(trial.ask(one, "INFO clients").contains("\r\nblocked_clients:1\r\n"));
        }
        // A client that only reads gets its reply, even though it sends nothing more.
        let reads = trial.connect(0);
        assert_eq!(trial.ask(reads, "MGET a b"), "*2\r\n$-1\r\n$-1\r\n");
        trial.leave(reads);
        assert_eq!(trial.ask(one, "CLIENT UNPAUSE"), "+OK\r\n");
        assert_eq!(trial.read(stays), ":1\r\n");
        assert_eq!(trial.ask(one, "MGET a b c d"), "*4\r\n$-1\r\n$1\r\n1\r\n$-1\r\n$-1\r\n");
        assert!(trial.ask(one, "INFO clients").contains("\r\nblocked_clients:0\r\n"));
    }

    #[test]
    fn clients_that_are_held_back_are_shown_as_blocked() {
        // CLIENT LIST shows the paused command, and CLIENT UNBLOCK does not apply. Matches Valkey
        // 8.1.8.
        let mut trial = Trial::new(2, Config::default());
        let (one, other) = (trial.connect(0), trial.connect(1));
        trial.ask(one, "CLIENT PAUSE 100000 WRITE");
        trial.ask(other, "SET k v");
        let list = trial.ask(one, "CLIENT LIST ID 2");
        assert!(list.contains(" flags=b ") && list.contains(" cmd=set "), "{list}");
        assert_eq!(trial.ask(one, "CLIENT UNBLOCK 2"), ":0\r\n");
        trial.ask(one, "CLIENT UNPAUSE");
        assert_eq!(trial.read(other), "+OK\r\n");
        assert!(trial.ask(one, "CLIENT LIST ID 2").contains(" flags=N "));
    }

    #[test]
    fn wrong_arguments_are_refused_as_in_redis() {
        // Recorded from redis-server 7.0.15 and Valkey 9.1.2.
        let mut trial = Trial::new(2, Config::default());
        let client = trial.connect(0);
        for (request, reply) in [
            ("CLIENT PAUSE", "-ERR wrong number of arguments for 'client|pause' command"),
            ("CLIENT PAUSE abc", "-ERR timeout is not an integer or out of range"),
            ("CLIENT PAUSE 1.5", "-ERR timeout is not an integer or out of range"),
            ("CLIENT PAUSE -1", "-ERR timeout is negative"),
            ("CLIENT PAUSE 9223372036854775807", "-ERR timeout is out of range"),
            ("CLIENT PAUSE 10 FOO", "-ERR CLIENT PAUSE mode must be WRITE or ALL"),
            ("CLIENT UNPAUSE x", "-ERR wrong number of arguments for 'client|unpause' command"),
            ("CLIENT UNPAUSE", "+OK"),
            ("CLIENT PAUSE 0", "+OK"),
            ("CLIENT UNBLOCK 1", ":0"),
            ("CLIENT UNBLOCK 1 timeout", ":0"),
            ("CLIENT UNBLOCK abc", "-ERR value is not an integer or out of range"),
            ("CLIENT UNBLOCK 1 FOO", "-ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR"),
            ("CLIENT GETREDIR", ":-1"),
            (
                "CLIENT TRACKINGINFO",
                "*6\r\n$5\r\nflags\r\n*1\r\n$3\r\noff\r\n$8\r\nredirect\r\n:-1\r\n$8\r\n\
                 prefixes\r\n*0",
            ),
        ] {
            assert_eq!(trial.ask(client, request), format!("{reply}\r\n"), "{request}");
        }
    }
}

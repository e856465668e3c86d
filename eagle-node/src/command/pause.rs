//! CLIENT PAUSE and CLIENT UNPAUSE. The reply is sent once all cores have paused
//! ([`crate::core::blocked::pause`]).

use eagle_resp::{Args, Reply, number};
use eagle_shard::{command::args::is_keyword, error::Error};

use crate::core::{
    Core,
    blocked::pause_state::PauseMode,
    call::{
        CoreCall, MergeCall, NodeCall, NodeHandler, StartOutcome, merge_ok,
        reply_subcommand_arity_error,
    },
    rpc::report::{CoreReport, ReportPayload},
};

pub(super) const PAUSE: NodeHandler =
    NodeHandler::AllCores { begin: pause_begin, per_core: pause_each, merge: pause_merge };
pub(super) const UNPAUSE: NodeHandler =
    NodeHandler::AllCores { begin: unpause_begin, per_core: unpause_each, merge: merge_ok };

/// Parses the pause mode and the duration in milliseconds.
fn parse(args: Args<'_>) -> Result<(PauseMode, u64), Error> {
    let scope = match args.get(3) {
        None => PauseMode::All,
        Some(mode) if is_keyword(mode, "ALL") => PauseMode::All,
        Some(mode) if is_keyword(mode, "WRITE") => PauseMode::Writes,
        Some(_) => return Err(Error::Message("ERR CLIENT PAUSE mode must be WRITE or ALL")),
    };
    let ms = number::parse_i64(&args[2])
        .ok_or(Error::Message("ERR timeout is not an integer or out of range"))?;
    let ms = u64::try_from(ms).map_err(|_| Error::Message("ERR timeout is negative"))?;
    // The duration must not overflow when converted to microseconds.
    if ms > u64::MAX / 2000 {
        return Err(Error::Message("ERR timeout is out of range"));
    }
    Ok((scope, ms))
}

fn pause_begin(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    if call.args.len() > 4 {
        reply_subcommand_arity_error(call, "CLIENT");
        return Ok(StartOutcome::Replied);
    }
    let (mode, ms) = parse(call.args)?;
    // The pause would have to wait for the script to finish.
    if core.has_busy_scripts() {
        return Err(Error::Message(core.busy_script_message()));
    }
    let now_us = call.now.mono_us;
    core.shared().client_pause.extend(mode == PauseMode::All, now_us + ms * 1000, now_us);
    Ok(StartOutcome::FanOut)
}

fn pause_each(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    core.refresh_client_pause(call.now);
    // The core reports once its writes in progress have finished, or reports `ScriptBusy`.
    CoreReport { core: core.id(), payload: ReportPayload::WhenQuiescent }
}

#[expect(clippy::needless_pass_by_value, reason = "the signature of all merges")]
fn pause_merge(
    core: &mut Core,
    _: &MergeCall<'_>,
    reports: Vec<CoreReport>,
    reply: &mut Reply<'_>,
) {
    if reports.iter().any(|report| matches!(report.payload, ReportPayload::ScriptBusy)) {
        core.abort_pause();
        reply.error_line(core.busy_script_message());
    } else {
        reply.ok();
    }
}

fn unpause_begin(core: &mut Core, _: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    core.shared().client_pause.clear();
    Ok(StartOutcome::FanOut)
}

fn unpause_each(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    core.refresh_client_pause(call.now);
    CoreReport { core: core.id(), payload: ReportPayload::Done }
}

#[cfg(test)]
mod tests {
    use eagle_resp::OwnedArgs;

    use super::super::test_node::TestNode;
    use crate::config::Config;

    #[test]
    fn writes_wait_on_all_cores_and_reads_do_not() {
        // Until UNPAUSE, a client's commands after a write also wait, and replies stay in order.
        let mut fixture = TestNode::new(2, Config::default());
        let (one, other) = (fixture.connect(0), fixture.connect(1));
        for key in ["a", "b", "c", "d"] {
            fixture.call(one, &format!("SET {key} old"));
        }
        assert_eq!(fixture.call(one, "CLIENT PAUSE 100000 WRITE"), "+OK\r\n");
        let publisher = fixture.connect(0);
        assert_eq!(fixture.call(publisher, "PUBLISH channel text"), "");
        for key in ["a", "b", "c", "d"] {
            assert_eq!(fixture.call(one, &format!("GET {key}")), "$3\r\nold\r\n");
            assert_eq!(fixture.call(other, &format!("SET {key} new")), "");
            assert_eq!(fixture.call(other, &format!("GET {key}")), "");
        }
        fixture.advance(99_000);
        assert_eq!(fixture.call(one, "MGET a b"), "*2\r\n$3\r\nold\r\n$3\r\nold\r\n");
        assert_eq!(fixture.call(one, "CLIENT UNPAUSE"), "+OK\r\n");
        assert_eq!(fixture.read(other), "+OK\r\n$3\r\nnew\r\n".repeat(4));
        assert_eq!(fixture.call(one, "MGET a b"), "*2\r\n$3\r\nnew\r\n$3\r\nnew\r\n");
        assert_eq!(fixture.read(publisher), ":0\r\n");
    }

    #[test]
    fn scripts_that_write_nothing_are_reads() {
        // A script is read-only if it declares `no-writes` or is called with an `_RO` command. All
        // others wait, even if they do not write.
        let mut fixture = TestNode::new(2, Config::default());
        let client = fixture.connect(0);
        let call = |fixture: &mut TestNode, client, name: &str, source: &str| {
            let args = [name, source, "1", "a"].map(str::as_bytes);
            fixture.request(client, args.into_iter().collect::<OwnedArgs>().as_args())
        };
        let library = "#!lua name=lib\nredis.register_function{function_name='f', \
                       callback=function() return 1 end, flags={'no-writes'}}";
        let args = ["FUNCTION", "LOAD", library].map(str::as_bytes);
        fixture.request(client, args.into_iter().collect::<OwnedArgs>().as_args());
        assert_eq!(fixture.call(client, "CLIENT PAUSE 100000 WRITE"), "+OK\r\n");
        let read_only = "#!lua flags=no-writes\nreturn 1";
        for (name, source, is_read) in [
            ("EVAL", read_only, true),
            ("EVAL_RO", "return 1", true),
            ("FCALL", "f", true),
            ("EVAL", "return 1", false),
            ("EVAL", "#!lua\nreturn 1", false),
        ] {
            let client = fixture.connect(1);
            let reply = call(&mut fixture, client, name, source);
            assert_eq!(reply, if is_read { ":1\r\n" } else { "" }, "{name} {source}");
        }
    }

    #[test]
    fn a_pause_does_not_wait_for_blocked_clients() {
        // Clients block on keys of one and of two shards, and a transaction issues a pause itself.
        // Data that arrives before the pause is served; later writes wait.
        let mut fixture = TestNode::new(2, Config::default());
        let [one, two, three, operator] = [0, 1, 0, 1].map(|core| fixture.connect(core));
        assert_eq!(fixture.call(one, "BLPOP a 0"), "");
        assert_eq!(fixture.call(two, "BLMOVE b a LEFT LEFT 0"), "");
        assert_eq!(fixture.call(three, "BLPOP a b c d e 0"), "");
        for (request, reply) in [
            ("MULTI", "+OK\r\n"),
            ("RPUSH f 1", "+QUEUED\r\n"),
            ("CLIENT PAUSE 100000 WRITE", "+QUEUED\r\n"),
            ("EXEC", "*2\r\n:1\r\n+OK\r\n"),
        ] {
            assert_eq!(fixture.call(operator, request), reply, "{request}");
        }
        assert_eq!(fixture.call(operator, "LLEN f"), ":1\r\n");
        assert_eq!(fixture.call(operator, "CLIENT PAUSE 100000 WRITE"), "+OK\r\n");
        assert_eq!(fixture.call(operator, "CLIENT UNPAUSE"), "+OK\r\n");
        assert_eq!(fixture.call(operator, "RPUSH e 1"), ":1\r\n");
        assert_eq!(fixture.read(three), "*2\r\n$1\r\ne\r\n$1\r\n1\r\n");
    }

    #[test]
    fn a_transaction_pauses_although_a_write_waits_for_its_locks() {
        // That write cannot finish first. The pause must still be in effect after the reply.
        let mut fixture = TestNode::new(2, Config::default());
        let (operator, writer) = (fixture.connect(0), fixture.connect(0));
        for request in ["MULTI", "MSET a 1 b 1", "CLIENT PAUSE 100000 WRITE"] {
            fixture.call(operator, request);
        }
        fixture.call_nowait(operator, "EXEC");
        assert_eq!(fixture.call(writer, "RENAME a b"), "");
        fixture.advance(1000);
        fixture.tick();
        assert_eq!(fixture.read(operator), "*2\r\n+OK\r\n+OK\r\n");
        assert_eq!(fixture.read(writer), "+OK\r\n");
        assert_eq!(fixture.call(writer, "SET a 2"), "");
    }

    #[test]
    fn pause_all_blocks_everything_until_it_expires() {
        // ALL is the default and also blocks UNPAUSE. A second, shorter pause does not shorten the
        // first.
        let mut fixture = TestNode::new(2, Config::default());
        let (one, other) = (fixture.connect(0), fixture.connect(1));
        assert_eq!(fixture.call(one, "CLIENT PAUSE 500"), "+OK\r\n");
        assert_eq!(fixture.call(one, "PING"), "");
        assert_eq!(fixture.call(other, "CLIENT UNPAUSE"), "");
        fixture.advance(400);
        fixture.tick();
        assert_eq!((fixture.read(one), fixture.read(other)), (String::new(), String::new()));
        fixture.advance(100);
        fixture.tick();
        assert_eq!(
            (fixture.read(one).as_str(), fixture.read(other).as_str()),
            ("+PONG\r\n", "+OK\r\n")
        );
        assert_eq!(fixture.call(one, "CLIENT PAUSE 500 WRITE"), "+OK\r\n");
        assert_eq!(fixture.call(one, "CLIENT PAUSE 100 ALL"), "+OK\r\n");
        fixture.advance(300);
        fixture.tick();
        assert_eq!(fixture.call(other, "PING"), "");
        fixture.advance(200);
        fixture.tick();
        assert_eq!(fixture.read(other), "+PONG\r\n");
    }

    #[test]
    fn expired_keys_stay_while_writes_wait() {
        // Expired keys are invisible but not deleted during the pause, and are deleted afterwards.
        let mut fixture = TestNode::new(1, Config::default());
        let client = fixture.connect(0);
        fixture.call(client, "SET k v PX 100");
        fixture.call(client, "CLIENT PAUSE 10000 WRITE");
        fixture.advance(5000);
        fixture.tick();
        assert_eq!(fixture.call(client, "GET k"), "$-1\r\n");
        assert_eq!(fixture.call(client, "DBSIZE"), ":1\r\n");
        fixture.call(client, "CLIENT UNPAUSE");
        fixture.tick();
        assert_eq!(fixture.call(client, "DBSIZE"), ":0\r\n");
    }

    #[test]
    fn paused_commands_are_dropped_on_disconnect() {
        // Covers both cores, and both orderly and broken disconnects. The remaining clients are
        // served. Matches redis-server 7.0.15.
        let mut fixture = TestNode::new(2, Config::default());
        let (one, remaining) = (fixture.connect(0), fixture.connect(1));
        assert_eq!(fixture.call(one, "CLIENT PAUSE 100000 WRITE"), "+OK\r\n");
        assert_eq!(fixture.call(remaining, "INCR b"), "");
        for core in [0, 1, 0, 1] {
            let (closing, broken) = (fixture.connect(core), fixture.connect(core));
            for key in ["a", "b", "c", "d"] {
                assert_eq!(fixture.call(closing, &format!("INCR {key}")), "");
                assert_eq!(fixture.call(broken, &format!("INCR {key}")), "");
            }
            assert!(fixture.call(one, "INFO clients").contains("\r\nblocked_clients:3\r\n"));
            fixture.close_input(closing);
            fixture.break_connection(broken);
            assert!(fixture.is_closed(closing));
            assert!(fixture.call(one, "INFO clients").contains("\r\nblocked_clients:1\r\n"));
        }
        // A client that only reads gets its reply, even though it sends nothing more.
        let reader = fixture.connect(0);
        assert_eq!(fixture.call(reader, "MGET a b"), "*2\r\n$-1\r\n$-1\r\n");
        fixture.close_input(reader);
        assert_eq!(fixture.call(one, "CLIENT UNPAUSE"), "+OK\r\n");
        assert_eq!(fixture.read(remaining), ":1\r\n");
        assert_eq!(fixture.call(one, "MGET a b c d"), "*4\r\n$-1\r\n$1\r\n1\r\n$-1\r\n$-1\r\n");
        assert!(fixture.call(one, "INFO clients").contains("\r\nblocked_clients:0\r\n"));
    }

    #[test]
    fn paused_clients_are_shown_as_blocked() {
        // CLIENT LIST shows the paused command, and CLIENT UNBLOCK does not apply. Matches Valkey
        // 8.1.8.
        let mut fixture = TestNode::new(2, Config::default());
        let (one, other) = (fixture.connect(0), fixture.connect(1));
        fixture.call(one, "CLIENT PAUSE 100000 WRITE");
        fixture.call(other, "SET k v");
        let list = fixture.call(one, "CLIENT LIST ID 2");
        assert!(list.contains(" flags=b ") && list.contains(" cmd=set "), "{list}");
        assert_eq!(fixture.call(one, "CLIENT UNBLOCK 2"), ":0\r\n");
        fixture.call(one, "CLIENT UNPAUSE");
        assert_eq!(fixture.read(other), "+OK\r\n");
        assert!(fixture.call(one, "CLIENT LIST ID 2").contains(" flags=N "));
    }

    #[test]
    fn wrong_arguments_are_refused_as_in_redis() {
        // Recorded from redis-server 7.0.15 and Valkey 9.1.2.
        let mut fixture = TestNode::new(2, Config::default());
        let client = fixture.connect(0);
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
            assert_eq!(fixture.call(client, request), format!("{reply}\r\n"), "{request}");
        }
    }
}

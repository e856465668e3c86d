//! MULTI, EXEC, DISCARD, WATCH and UNWATCH. The implementation is in [`crate::core`].

use eagle_shard::error::Error;

use crate::core::{
    Core,
    call::{CoreCall, NodeCall, NodeHandler, StartOutcome, merge_ok},
    hold::{self, direct::HoldOutcome},
    rpc::report::{CoreReport, ReportPayload},
};

pub(super) const HANDLERS: &[(&str, NodeHandler)] = &[
    // `LocalUnqueued` runs at once between `MULTI` and `EXEC`, instead of being queued.
    ("discard", NodeHandler::LocalUnqueued(discard)),
    ("exec", NodeHandler::Transaction),
    ("multi", NodeHandler::Local(multi)),
    ("unwatch", NodeHandler::AllCores { begin: unwatch, per_core: unwatch_each, merge: merge_ok }),
    ("watch", NodeHandler::AllCores { begin: watch, per_core: watch_each, merge: merge_ok }),
];

fn multi(_: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    call.session.begin_multi();
    call.reply.ok();
    Ok(())
}

fn discard(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    if !call.session.is_queueing_multi() {
        return Err(Error::Message("ERR DISCARD without MULTI"));
    }
    core.discard_transaction(call.session);
    call.reply.ok();
    Ok(())
}

#[expect(clippy::unnecessary_wraps, reason = "the signature of all begin functions")]
fn watch(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    let (db, keys) = (call.session.db, call.args.from(1));
    let outcome = match hold::watch::add(core, call.session, keys, call.now) {
        HoldOutcome::Waits => return Ok(StartOutcome::Waits),
        HoldOutcome::UsesLocks => StartOutcome::FanOut,
        HoldOutcome::Direct => {
            call.reply.ok();
            StartOutcome::Replied
        }
    };
    keys.iter().for_each(|key| call.session.watched_keys.add(db, key));
    Ok(outcome)
}

/// Each core watches those keys that it owns, for the client with this core and connection.
fn watch_each(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    for key in call.args.from(1) {
        if core.owns_key(key) {
            core.engine.watch_key((call.from, call.conn), call.db, key, call.now);
        }
    }
    CoreReport { core: core.id(), payload: ReportPayload::Done }
}

#[expect(clippy::unnecessary_wraps, reason = "the signature of all begin functions")]
fn unwatch(_: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    if call.session.watched_keys.is_empty() {
        call.reply.ok();
        return Ok(StartOutcome::Replied);
    }
    call.session.watched_keys.clear();
    Ok(StartOutcome::FanOut)
}

fn unwatch_each(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    core.engine.unwatch_local((call.from, call.conn));
    CoreReport { core: core.id(), payload: ReportPayload::Done }
}

#[cfg(test)]
mod tests {
    use super::super::test_node::TestNode;
    use crate::config::Config;

    #[test]
    fn swapping_in_an_expired_key_does_not_change_a_missing_one() {
        // The key is missing before and after, although nothing has removed it yet.
        for (ttl_ms, reply) in [(5, "*0\r\n"), (5000, "*-1\r\n")] {
            let mut fixture = TestNode::new(1, Config::default());
            fixture.cores[0].engine.shard.active_expire = false;
            let (client, other) = (fixture.connect(0), fixture.connect(0));
            fixture.call(other, "SELECT 3");
            fixture.call(other, &format!("SET lease old PX {ttl_ms}"));
            fixture.advance(50);
            fixture.call(client, "WATCH lease");
            fixture.call(other, "SWAPDB 0 3");
            fixture.call(client, "MULTI");
            assert_eq!(fixture.call(client, "EXEC"), reply);
        }
    }

    #[test]
    fn replies_are_those_of_redis() {
        // On one, two and three shards. Unlike Redis, Valkey aborts after a stray MULTI or WATCH.
        for cores in 1..4 {
            let mut fixture = TestNode::new(cores, Config::default());
            let client = fixture.connect(0);
            for (request, reply) in [
                ("MULTI", "+OK"),
                ("MULTI", "-ERR MULTI calls can not be nested"),
                ("EXEC", "*0"),
                ("MULTI", "+OK"),
                ("WATCH a", "-ERR WATCH inside MULTI is not allowed"),
                ("EXEC", "*0"),
                ("WATCH a", "+OK"),
                ("SET a 1", "+OK"),
                ("MULTI", "+OK"),
                ("GET a", "+QUEUED"),
                ("EXEC", "*-1"),
                ("MULTI", "+OK"),
                ("FOO", "-ERR unknown command 'FOO', with args beginning with: "),
                ("GET a", "+QUEUED"),
                ("EXEC", "-EXECABORT Transaction discarded because of previous errors."),
                ("MULTI", "+OK"),
                ("GET", "-ERR wrong number of arguments for 'get' command"),
                ("DISCARD", "+OK"),
                ("MULTI", "+OK"),
                ("INCR a", "+QUEUED"),
                ("LPUSH a 1", "+QUEUED"),
                ("BLPOP q p 0", "+QUEUED"),
                ("BLMOVE q p LEFT LEFT 0", "+QUEUED"),
                ("XREAD BLOCK 0 STREAMS s t u $ $ $", "+QUEUED"),
                ("UNWATCH", "+QUEUED"),
                ("SELECT 1", "+QUEUED"),
                ("MSET a 5 b 6 c 7 d 8", "+QUEUED"),
                ("RENAME a e", "+QUEUED"),
                ("MGET a b c d e", "+QUEUED"),
                ("DBSIZE", "+QUEUED"),
                ("DEL b c d e f", "+QUEUED"),
                ("EXISTS e", "+QUEUED"),
                (
                    "EXEC",
                    "*13\r\n:2\r\n-WRONGTYPE Operation against a key holding the wrong kind of \
                     value\r\n*-1\r\n$-1\r\n*-1\r\n+OK\r\n+OK\r\n+OK\r\n+OK\r\n*5\r\n$-1\r\n$1\r\n\
                     6\r\n$1\r\n7\r\n$1\r\n8\r\n$1\r\n5\r\n:4\r\n:4\r\n:0",
                ),
                ("GET a", "$-1"),
                ("SELECT 0", "+OK"),
                ("GET a", "$1\r\n2"),
                ("EXEC", "-ERR EXEC without MULTI"),
                ("DISCARD", "-ERR DISCARD without MULTI"),
                ("MULTI", "+OK"),
                ("EXEC", "*0"),
                ("MULTI", "+OK"),
                ("SET a 3", "+QUEUED"),
                ("FLUSHALL", "+QUEUED"),
                ("SET z 3", "+QUEUED"),
                ("KEYS *", "+QUEUED"),
                ("EXEC", "*4\r\n+OK\r\n+OK\r\n+OK\r\n*1\r\n$1\r\nz"),
                ("MULTI", "+OK"),
                ("SET a 1", "+QUEUED"),
                (
                    "EXEC now",
                    "-EXECABORT Transaction discarded because of: wrong number of arguments for \
                     'exec' command",
                ),
                ("MULTI", "+OK"),
                ("SSUBSCRIBE c", "+QUEUED"),
                ("MONITOR", "+QUEUED"),
                (
                    "EXEC",
                    "*2\r\n-ERR SSUBSCRIBE isn't allowed for a DENY BLOCKING client\r\n\
                     -ERR MONITOR isn't allowed for DENY BLOCKING client",
                ),
                ("MULTI", "+OK"),
                ("SUBSCRIBE c", "+QUEUED"),
                ("GET none", "+QUEUED"),
                ("UNSUBSCRIBE c", "+QUEUED"),
                (
                    "EXEC",
                    "*3\r\n*3\r\n$9\r\nsubscribe\r\n$1\r\nc\r\n:1\r\n$-1\r\n*3\r\n$11\r\n\
                     unsubscribe\r\n$1\r\nc\r\n:0",
                ),
                ("MULTI", "+OK"),
                ("RESET", "+RESET"),
                ("EXEC", "-ERR EXEC without MULTI"),
            ] {
                assert_eq!(
                    fixture.call(client, request),
                    format!("{reply}\r\n"),
                    "{request} on {cores}"
                );
            }
            assert_eq!(fixture.requests_in_flight(), 0);
        }
    }

    #[test]
    fn reply_skip_in_a_transaction_applies_after_exec() {
        // As in Redis, SKIP inside a transaction drops the reply to the first command after it.
        let mut fixture = TestNode::new(2, Config::default());
        let client = fixture.connect(0);
        for request in ["MULTI", "CLIENT REPLY SKIP", "SET a 1"] {
            fixture.call(client, request);
        }
        assert_eq!(fixture.call(client, "EXEC"), "*2\r\n+OK\r\n");
        assert_eq!(fixture.call(client, "PING"), "");
        assert_eq!(fixture.call(client, "PING"), "+PONG\r\n");
    }

    #[test]
    fn a_watched_key_that_changes_stops_a_transaction() {
        // Any kind of change by another client aborts it. Commands that change nothing do not.
        for cores in 1..4 {
            let mut fixture = TestNode::new(cores, Config::default());
            let (client, other) = (fixture.connect(0), fixture.connect(usize::from(cores - 1)));
            for (change, aborts) in [
                ("SET a 2", true),
                ("SET a 1", true),
                ("SET a 1 NX", false),
                ("GET a", false),
                ("DEL none", false),
                ("DEL a", true),
                ("EXPIRE a 100", true),
                ("RENAME a c", true),
                ("FLUSHALL", true),
                ("SWAPDB 0 1", true),
                ("SADD set m", false),
                ("SADD set n", true),
                ("SET none 1", true),
                ("SELECT 3", false),
                ("XADD stream 2-0 a 1", true),
                ("XDEL stream 1-0", true),
                ("XGROUP CREATE stream other $", false),
                ("XGROUP CREATE none g $ MKSTREAM", true),
                ("XREADGROUP GROUP group me STREAMS stream >", false),
                ("XGROUP DESTROY stream group", false),
                ("XSETID stream 9-0", false),
            ] {
                for request in [
                    "SELECT 0",
                    "FLUSHALL",
                    "SET a 1",
                    "SADD set m",
                    "XADD stream 1-0 a 1",
                    "XGROUP CREATE stream group 0",
                ] {
                    fixture.call(other, request);
                }
                assert_eq!(fixture.call(client, "WATCH a none set a stream"), "+OK\r\n");
                fixture.call(other, change);
                assert_eq!(fixture.call(client, "MULTI"), "+OK\r\n");
                assert_eq!(fixture.call(client, "PING"), "+QUEUED\r\n");
                let reply = if aborts { "*-1\r\n" } else { "*1\r\n+PONG\r\n" };
                assert_eq!(fixture.call(client, "EXEC"), reply, "{change} on {cores}");
                assert_eq!(fixture.call(client, "MULTI"), "+OK\r\n");
                assert_eq!(fixture.call(client, "EXEC"), "*0\r\n", "EXEC clears the watches");
            }
            assert_eq!(fixture.call(client, "WATCH a"), "+OK\r\n");
            fixture.call(other, "SET a 3");
            assert_eq!(fixture.call(client, "UNWATCH"), "+OK\r\n");
            fixture.call(client, "MULTI");
            assert_eq!(fixture.call(client, "EXEC"), "*0\r\n");
        }
    }

    #[test]
    fn an_expired_key_is_a_changed_one() {
        // Unless it had already expired when it was watched. Neither notifications nor the time of
        // the actual deletion make a difference.
        let mut fixture = TestNode::new(2, Config::default());
        let (client, other) = (fixture.connect(0), fixture.connect(0));
        for event_flags in ["\"\"", "KEA"] {
            fixture.call(client, &format!("CONFIG SET notify-keyspace-events {event_flags}"));
            for is_deleted in [false, true] {
                for (before, reply) in [(false, "*-1\r\n"), (true, "*0\r\n")] {
                    fixture.call(client, "SET a 1 PX 100");
                    if before {
                        fixture.advance(200);
                    }
                    fixture.call(client, "WATCH a");
                    fixture.advance(200);
                    if is_deleted {
                        fixture.call(other, "GET a");
                        fixture.tick();
                    }
                    fixture.call(client, "MULTI");
                    assert_eq!(fixture.call(client, "EXEC"), reply, "{event_flags} {is_deleted}");
                }
            }
        }
    }

    #[test]
    fn blocked_clients_do_not_see_intermediate_transaction_state() {
        // A client blocked on a list gets only what remains when the transaction ends.
        for cores in 1..4 {
            let mut fixture = TestNode::new(cores, Config::default());
            let (client, blocked) = (fixture.connect(0), fixture.connect(usize::from(cores - 1)));
            assert_eq!(fixture.call(blocked, "BLPOP list 0"), "");
            for request in ["MULTI", "RPUSH list a b", "LPOP list", "SET k v"] {
                fixture.call(client, request);
            }
            assert_eq!(fixture.call(client, "EXEC"), "*3\r\n:2\r\n$1\r\na\r\n+OK\r\n");
            assert_eq!(fixture.read(blocked), "*2\r\n$4\r\nlist\r\n$1\r\nb\r\n");
            for request in ["MULTI", "RPUSH list a b", "DEL list"] {
                fixture.call(client, request);
            }
            assert_eq!(fixture.call(blocked, "BLPOP list 0"), "");
            assert_eq!(fixture.call(client, "EXEC"), "*2\r\n:2\r\n:1\r\n");
            assert_eq!(fixture.read(blocked), "");
        }
    }

    #[test]
    fn a_disconnect_discards_the_transaction_and_watches() {
        // Nothing is executed before EXEC. The client's keys are unlocked and its watches removed.
        let mut fixture = TestNode::new(3, Config::default());
        let other = fixture.connect(1);
        for requests in [&["WATCH a b c"][..], &["WATCH a", "MULTI", "SET a 1"]] {
            let client = fixture.connect(0);
            for request in requests {
                fixture.call(client, request);
            }
            fixture.break_connection(client);
            assert_eq!(fixture.call(other, "MGET a b c"), "*3\r\n$-1\r\n$-1\r\n$-1\r\n");
            assert_eq!(fixture.call(other, "MSET a 1 b 2 c 3"), "+OK\r\n");
            fixture.call(other, "FLUSHALL");
        }
        assert_eq!(fixture.requests_in_flight(), 0);
    }
}

//! The MONITOR command: streams the commands of all clients as they arrive
//! ([`crate::core::notify::monitor`]).

use eagle_resp::Reply;
use eagle_shard::error::Error;

use crate::core::{
    Core,
    call::{CoreCall, MergeCall, NodeCall, NodeHandler, StartOutcome},
    rpc::report::{CoreReport, ReportPayload},
    users,
};

pub(super) const HANDLERS: &[(&str, NodeHandler)] =
    &[("monitor", NodeHandler::AllCores { begin, per_core, merge })];

/// A client that is already monitoring gets no reply, as in Redis.
fn begin(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    // That is, in a transaction or script.
    if call.session.keys_are_locked() {
        return Err(Error::Message("ERR MONITOR isn't allowed for DENY BLOCKING client"));
    }
    users::start_feed(core, call);
    Ok(if core.add_monitor(call.session) { StartOutcome::FanOut } else { StartOutcome::Replied })
}

/// Each core learns which cores have monitors, and so where to send its commands.
fn per_core(core: &mut Core, _: &CoreCall<'_>) -> CoreReport {
    core.refresh_monitor_cores();
    CoreReport { core: core.id(), payload: ReportPayload::Done }
}

fn merge(_: &mut Core, _: &MergeCall<'_>, _: Vec<CoreReport>, reply: &mut Reply<'_>) {
    reply.ok();
}

#[cfg(test)]
mod tests {
    use super::super::test_node::TestNode;
    use crate::config::{AllowedClients, Config};

    #[test]
    fn commands_of_all_cores_are_shown() {
        // Each core has a monitor, and clients of both cores use keys of both. A monitor sees its
        // own commands, but no admin commands, rejected commands or passwords. Monitoring ends on
        // RESET or disconnect.
        let mut fixture = TestNode::new(2, Config::default());
        let (one, other) = (fixture.connect(0), fixture.connect(1));
        let (local_monitor, remote_monitor) = (fixture.connect(0), fixture.connect(1));
        fixture.call(one, "SET unseen v");
        assert_eq!(fixture.call(local_monitor, "MONITOR"), "+OK\r\n");
        assert_eq!(fixture.call(remote_monitor, "MONITOR"), "+OK\r\n");
        assert_eq!(fixture.call(local_monitor, "MONITOR"), "");
        for request in [
            "SET a 1",
            "SET b 2",
            "MGET a b",
            "CONFIG GET port",
            "NOSUCH",
            "GET",
            "INCR nonumber\"",
            "SELECT 3",
        ] {
            fixture.call(one, request);
        }
        fixture.call(other, "AUTH default secret");
        fixture.call(remote_monitor, "PING");
        let line = |db: u16, port: u16, args: &str| {
            format!("+1700000000.123456 [{db} 127.0.0.1:{port}] {args}\r\n")
        };
        let expected = [
            line(0, 50000, r#""SET" "a" "1""#),
            line(0, 50000, r#""SET" "b" "2""#),
            line(0, 50000, r#""MGET" "a" "b""#),
            line(0, 50000, r#""INCR" "nonumber\"""#),
            line(3, 50000, r#""SELECT" "3""#),
            line(0, 50001, r#""AUTH" "(redacted)" "(redacted)""#),
            line(0, 50003, r#""PING""#),
        ];
        assert_eq!(fixture.read(local_monitor), expected.concat());
        // The reply to its own command was already read, along with the earlier lines.
        assert_eq!(
            fixture.call(remote_monitor, "PING"),
            "+PONG\r\n".to_owned() + &line(0, 50003, r#""PING""#)
        );
        fixture.read(local_monitor);
        assert!(fixture.call(one, "CLIENT LIST").matches(" flags=O ").count() == 2);
        assert_eq!(fixture.call(local_monitor, "RESET"), "+RESET\r\n");
        fixture.call(other, "PING");
        assert_eq!(fixture.read(local_monitor), "");
        assert_eq!(fixture.read(remote_monitor).lines().count(), 2, "the reset, then the ping");
        fixture.call(remote_monitor, "QUIT");
        fixture.call(one, "PING");
        assert!(
            fixture.is_closed(remote_monitor)
                && !fixture.call(one, "CLIENT LIST").contains(" flags=O ")
        );
    }

    #[test]
    fn internal_steps_of_a_command_are_not_shown() {
        // MIGRATE reads keys through an internal thread. A primary is shown with an address and a
        // port, like a client, because redis-py splits the two.
        let mut fixture = TestNode::new(2, Config::default());
        let monitor = fixture.connect(0);
        assert_eq!(fixture.call(monitor, "MONITOR"), "+OK\r\n");
        let (primary, helper) = (fixture.connect_internal(1), fixture.connect_lock_holder(1));
        fixture.call(primary, "SET a 1");
        fixture.call(helper, "DEL a");
        let shown = "+1700000000.123456 [0 node:0] \"SET\" \"a\" \"1\"\r\n";
        assert_eq!(fixture.read(monitor), shown);
    }

    #[test]
    fn a_restarted_script_is_shown_once() {
        // The script reads declared and undeclared keys, both standalone and in a transaction.
        let script = "redis.call('get', KEYS[1]) redis.call('get', 'b') return redis.call('get', \
                      'undeclared')";
        let args = ["EVAL", script, "1", "a"];
        let eval: eagle_resp::OwnedArgs = args.iter().map(|arg| arg.as_bytes()).collect();
        for cores in 1..4 {
            for is_transaction in [false, true] {
                let mut fixture = TestNode::new(cores, Config::default());
                let (client, monitor) = (fixture.connect(0), fixture.connect(0));
                fixture.call(monitor, "MONITOR");
                if is_transaction {
                    fixture.call(client, "MULTI");
                }
                fixture.request(client, eval.as_args());
                if is_transaction {
                    fixture.call(client, "EXEC");
                }
                let shown = fixture.read(monitor);
                let calls: Vec<&str> =
                    shown.lines().filter_map(|line| line.split("lua] ").nth(1)).collect();
                let expected = [r#""get" "a""#, r#""get" "b""#, r#""get" "undeclared""#];
                assert_eq!(calls, expected, "{cores} cores: {shown}");
                assert_eq!(shown.matches("EVAL").count(), 1, "{cores} cores: {shown}");
            }
        }
    }

    #[test]
    fn a_monitor_with_replies_off_sees_nothing() {
        // Matches redis-server 7.0.15 and Valkey 8.1.
        let mut fixture = TestNode::new(2, Config::default());
        let (client, monitor) = (fixture.connect(0), fixture.connect(1));
        fixture.call(monitor, "MONITOR");
        fixture.call(monitor, "CLIENT REPLY OFF");
        fixture.call(client, "SET a 1");
        assert_eq!(fixture.read(monitor), "");
        assert!(fixture.call(monitor, "CLIENT REPLY ON").starts_with("+OK\r\n"));
        fixture.read(monitor);
        fixture.call(client, "SET a 2");
        assert!(fixture.read(monitor).contains(r#""SET" "a" "2""#));
        fixture.call(monitor, "CLIENT REPLY SKIP");
        fixture.call(client, "SET a 3");
        assert!(!fixture.read(monitor).contains(r#""SET" "a" "3""#));
    }

    #[test]
    fn a_monitor_never_times_out() {
        // Other clients are closed after `timeout` seconds, except during `DEBUG PAUSE-CRON`.
        let config = Config { enable_debug_command: AllowedClients::Local, ..Config::default() };
        let mut fixture =
            TestNode::new(2, config.with_changes(&[(b"timeout", b"5")], true).unwrap());
        let (monitor, idle, active) = (fixture.connect(0), fixture.connect(1), fixture.connect(0));
        assert_eq!(fixture.call(monitor, "MONITOR"), "+OK\r\n");
        let pass = |fixture: &mut TestNode| {
            for _ in 0..20 {
                fixture.advance(1000);
                fixture.tick();
                fixture.call(active, "PING");
            }
        };
        fixture.call(active, "DEBUG PAUSE-CRON 1");
        pass(&mut fixture);
        assert!(!fixture.is_closed(idle));
        fixture.call(active, "DEBUG PAUSE-CRON 0");
        pass(&mut fixture);
        assert!(
            fixture.is_closed(idle) && !fixture.is_closed(monitor) && !fixture.is_closed(active)
        );
    }

    #[test]
    fn a_slow_monitor_is_disconnected() {
        // The pub/sub output buffer limit applies, and the monitored client is unaffected. (The
        // test node drains all output at once, so the test needs a single line above the limit.)
        let config = Config::default()
            .with_changes(&[(b"client-output-buffer-limit", b"pubsub 1000 0 0")], true)
            .unwrap();
        let mut fixture = TestNode::new(2, config);
        let (client, monitor) = (fixture.connect(0), fixture.connect(1));
        assert_eq!(fixture.call(monitor, "MONITOR"), "+OK\r\n");
        assert_eq!(fixture.call(client, &format!("SET a {}", "x".repeat(900))), "+OK\r\n");
        assert!(!fixture.is_closed(monitor));
        assert_eq!(fixture.call(client, &format!("SET a {}", "x".repeat(1000))), "+OK\r\n");
        assert!(fixture.is_closed(monitor));
        assert_eq!(fixture.call(client, "PING"), "+PONG\r\n");
    }
}

//! The MONITOR command: streams the commands of all clients as they arrive
//! ([`crate::core::metrics::monitor`]).

use eagle_resp::Reply;
use eagle_shard::error::Error;

use crate::core::{
    Core,
    call::{Begin, CoreCall, CoreReport, MergeCall, NodeCall, NodeRun, Report},
};

pub(super) const RUNS: &[(&str, NodeRun)] = &[("monitor", NodeRun::Every { begin, each, merge })];

/// A client that is already monitoring gets no reply, as in Redis.
fn begin(core: &mut Core, call: &mut NodeCall<'_>) -> Result<Begin, Error> {
    if call.session.keys_are_locked() {
        return Err(Error::Line("ERR MONITOR isn't allowed for DENY BLOCKING client"));
    }
    Ok(if core.watch(call.session) { Begin::FanOut } else { Begin::Replied })
}

fn each(core: &mut Core, _: &CoreCall<'_>) -> CoreReport {
    core.look_for_watchers();
    CoreReport { core: core.id(), part: Report::Done }
}

fn merge(_: &mut Core, _: &MergeCall<'_>, _: Vec<CoreReport>, reply: &mut Reply<'_>) {
    reply.ok();
}

#[cfg(test)]
mod tests {
    use super::super::trial::Trial;
    use crate::config::{Allowed, Config};

    #[test]
    fn commands_of_all_cores_are_shown() {
        // Each core has a monitor, and clients of both cores use keys of both. A monitor sees its
        // own commands, but no admin commands, rejected commands or passwords. Monitoring ends on
        // RESET or disconnect.
        let mut trial = Trial::new(2, Config::default());
        let (one, other) = (trial.connect(0), trial.connect(1));
        let (near, far) = (trial.connect(0), trial.connect(1));
        trial.ask(one, "SET unseen v");
        assert_eq!(trial.ask(near, "MONITOR"), "+OK\r\n");
        assert_eq!(trial.ask(far, "MONITOR"), "+OK\r\n");
        assert_eq!(trial.ask(near, "MONITOR"), "");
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
            trial.ask(one, request);
        }
        trial.ask(other, "AUTH default secret");
        trial.ask(far, "PING");
        let line = |db: u16, port: u16, words: &str| {
            format!("+1700000000.123456 [{db} 127.0.0.1:{port}] {words}\r\n")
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
        assert_eq!(trial.read(near), expected.concat());
        // The reply to its own command was already read, along with the earlier lines.
        assert_eq!(trial.ask(far, "PING"), "+PONG\r\n".to_owned() + &line(0, 50003, r#""PING""#));
        trial.read(near);
        assert!(trial.ask(one, "CLIENT LIST").matches(" flags=O ").count() == 2);
        assert_eq!(trial.ask(near, "RESET"), "+RESET\r\n");
        trial.ask(other, "PING");
        assert_eq!(trial.read(near), "");
        assert_eq!(trial.read(far).lines().count(), 2, "the reset, then the ping");
        trial.ask(far, "QUIT");
        trial.ask(one, "PING");
        assert!(trial.is_closed(far) && !trial.ask(one, "CLIENT LIST").contains(" flags=O "));
    }

    #[test]
    fn what_a_command_does_step_by_step_is_not_shown() {
        // MIGRATE reads keys through an internal thread. A primary is shown with an address and a
        // port, like a client, because redis-py splits the two.
        let mut trial = Trial::new(2, Config::default());
        let watcher = trial.connect(0);
        assert_eq!(trial.ask(watcher, "MONITOR"), "+OK\r\n");
        let (follower, helper) = (trial.enter(1), trial.help(1));
        trial.ask(follower, "SET a 1");
        trial.ask(helper, "DEL a");
        let shown = "+1700000000.123456 [0 node:0] \"SET\" \"a\" \"1\"\r\n";
        assert_eq!(trial.read(watcher), shown);
    }

    #[test]
    fn a_script_that_begins_again_is_shown_once() {
        // The script reads declared and undeclared keys, both standalone and in a transaction.
        let script = "redis.call('get', KEYS[1]) redis.call('get', 'b') return redis.call('get', \
                      'undeclared')";
        let words = ["EVAL", script, "1", "a"];
        let eval: eagle_resp::OwnedArgs = words.iter().map(|word| word.as_bytes()).collect();
        for cores in 1..4 {
            for is_transaction in [false, true] {
                let mut trial = Trial::new(cores, Config::default());
                let (client, watcher) = (trial.connect(0), trial.connect(0));
                trial.ask(watcher, "MONITOR");
                if is_transaction {
                    trial.ask(client, "MULTI");
                }
                trial.request(client, eval.as_args());
                if is_transaction {
                    trial.ask(client, "EXEC");
                }
                let shown = trial.read(watcher);
                let calls: Vec<&str> =
                    shown.lines().filter_map(|line| line.split("lua] ").nth(1)).collect();
                let expected = [r#""get" "a""#, r#""get" "b""#, r#""get" "undeclared""#];
                assert_eq!(calls, expected, "{cores} cores: {shown}");
                assert_eq!(shown.matches("EVAL").count(), 1, "{cores} cores: {shown}");
            }
        }
    }

    #[test]
    fn who_wants_no_replies_is_shown_nothing() {
        // Matches redis-server 7.0.15 and Valkey 8.1.
        let mut trial = Trial::new(2, Config::default());
        let (client, watcher) = (trial.connect(0), trial.connect(1));
        trial.ask(watcher, "MONITOR");
        trial.ask(watcher, "CLIENT REPLY OFF");
        trial.ask(client, "SET a 1");
        assert_eq!(trial.read(watcher), "");
        assert!(trial.ask(watcher, "CLIENT REPLY ON").starts_with("+OK\r\n"));
        trial.read(watcher);
        trial.ask(client, "SET a 2");
        assert!(trial.read(watcher).contains(r#""SET" "a" "2""#));
        trial.ask(watcher, "CLIENT REPLY SKIP");
        trial.ask(client, "SET a 3");
        assert!(!trial.read(watcher).contains(r#""SET" "a" "3""#));
    }

    #[test]
    fn a_watcher_is_never_idle() {
        // Other clients are closed after `timeout` seconds, except during `DEBUG PAUSE-CRON`.
        let config = Config { enable_debug_command: Allowed::Local, ..Config::default() };
        let mut trial = Trial::new(2, config.with(&[(b"timeout", b"5")], true).unwrap());
        let (watcher, idle, active) = (trial.connect(0), trial.connect(1), trial.connect(0));
        assert_eq!(trial.ask(watcher, "MONITOR"), "+OK\r\n");
        let pass = |trial: &mut Trial| {
            for _ in 0..20 {
                trial.advance(1000);
                trial.tick();
                trial.ask(active, "PING");
            }
        };
        trial.ask(active, "DEBUG PAUSE-CRON 1");
        pass(&mut trial);
        assert!(!trial.is_closed(idle));
        trial.ask(active, "DEBUG PAUSE-CRON 0");
        pass(&mut trial);
        assert!(trial.is_closed(idle) && !trial.is_closed(watcher) && !trial.is_closed(active));
    }

    #[test]
    fn who_does_not_read_is_cut_off() {
        // The pub/sub output buffer limit applies, and the monitored client is unaffected. (The
        // test node drains all output at once, so the test needs a single line above the limit.)
        let config = Config::default()
            .with(&[(b"client-output-buffer-limit", b"pubsub 1000 0 0")], true)
            .unwrap();
        let mut trial = Trial::new(2, config);
        let (client, watcher) = (trial.connect(0), trial.connect(1));
        assert_eq!(trial.ask(watcher, "MONITOR"), "+OK\r\n");
        assert_eq!(trial.ask(client, &format!("SET a {}", "x".repeat(900))), "+OK\r\n");
        assert!(!trial.is_closed(watcher));
        assert_eq!(trial.ask(client, &format!("SET a {}", "x".repeat(1000))), "+OK\r\n");
        assert!(trial.is_closed(watcher));
        assert_eq!(trial.ask(client, "PING"), "+PONG\r\n");
    }
}

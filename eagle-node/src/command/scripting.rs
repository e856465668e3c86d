//! The EVAL family and SCRIPT. [`crate::core`] runs the scripts; function libraries are in
//! [`super::functions`].

use eagle_resp::Reply;
use eagle_shard::{command::args::is_keyword, error::Error};

use super::{
    acl::share,
    functions::{begin_fan_out, kill_each, kill_merge},
};
use crate::{
    core::{
        Core,
        call::{
            CoreCall, MergeCall, NodeCall, NodeHandler, StartOutcome, merge_ok,
            reply_help as write_help,
        },
        cluster::shared_scripts,
        jobs::SharedChange,
        rpc::report::{CoreReport, ReportPayload},
        transaction::script_cache::ScriptSource,
    },
    script::sha1_hex,
};

pub(super) const HANDLERS: &[(&str, NodeHandler)] = &[
    ("eval", NodeHandler::Script { source: ScriptSource::Text, is_read_only: false }),
    ("eval_ro", NodeHandler::Script { source: ScriptSource::Text, is_read_only: true }),
    ("evalsha", NodeHandler::Script { source: ScriptSource::Sha1, is_read_only: false }),
    ("evalsha_ro", NodeHandler::Script { source: ScriptSource::Sha1, is_read_only: true }),
    ("script|exists", NodeHandler::Local(exists)),
    ("script|flush", NodeHandler::AllCores { begin: flush, per_core: flush_each, merge: merge_ok }),
    ("script|help", NodeHandler::Local(help)),
    (
        "script|kill",
        NodeHandler::AllCores { begin: begin_fan_out, per_core: kill_each, merge: kill_merge },
    ),
    ("script|load", NodeHandler::AllCores { begin: load, per_core: load_each, merge: load_merge }),
    ("script|show", NodeHandler::Local(show)),
];

const HELP: &[&str] = &[
    "EXISTS <sha1> [<sha1> ...]",
    "    Tells for each SHA-1 whether its script is cached.",
    "FLUSH [ASYNC|SYNC]",
    "    Forgets all cached scripts.",
    "KILL",
    "    Stops busy scripts that have not written yet.",
    "LOAD <script>",
    "    Caches a script for EVALSHA, and returns its SHA-1.",
    "SHOW <sha1>",
    "    Returns the source code of a cached script.",
];

fn help(_: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    write_help("SCRIPT", HELP, &mut call.reply);
    Ok(())
}

fn exists(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    call.reply.array(call.args.len() - 2);
    for name in call.args.from(2) {
        let name = String::from_utf8_lossy(name).to_lowercase();
        call.reply.integer(i64::from(core.scripts().contains(&name)));
    }
    Ok(())
}

fn show(core: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    let name = String::from_utf8_lossy(&call.args[2]).to_lowercase();
    let source = core.scripts().source(&name);
    call.reply.bulk(source.ok_or(Error::Message("NOSCRIPT No matching script."))?);
    Ok(())
}

fn flush(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    match (call.args.len(), call.args.get(2)) {
        (2, _) => {}
        (3, Some(arg)) if is_keyword(arg, "ASYNC") || is_keyword(arg, "SYNC") => {}
        _ => return Err(Error::Message("ERR SCRIPT FLUSH only support SYNC|ASYNC option")),
    }
    // Locks all keys and then runs again, so that no script disappears in the middle of a
    // transaction.
    Ok(if !call.session.keys_are_locked() {
        StartOutcome::LockAllAndRestart
    } else if core.config().cluster.shares_scripts() && !call.session.is_internal() {
        share(SharedChange::FlushScripts)
    } else {
        StartOutcome::FanOut
    })
}

fn flush_each(core: &mut Core, _: &CoreCall<'_>) -> CoreReport {
    shared_scripts::flush(core);
    CoreReport { core: core.id(), payload: ReportPayload::Done }
}

fn load(core: &mut Core, call: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    if let Err(error) = core.scripts().check_syntax(&call.args[2]) {
        call.reply.error_bytes(format!("ERR {error}").as_bytes());
        return Ok(StartOutcome::Replied);
    }
    // Internal sessions, such as the replication link, are not limited.
    if !call.session.is_internal() && !core.scripts().can_load(&call.args[2]) {
        return Err(Error::Message(
            "OOM loaded scripts would take more than half of 'maxmemory-clients'. Use SCRIPT FLUSH",
        ));
    }
    if !call.session.is_internal() && shared_scripts::needs_sharing(core, &call.args[2]) {
        return Ok(share(SharedChange::LoadScript(call.args[2].to_vec())));
    }
    // Cached at once, so that it counts towards the limit for the next client in this event loop
    // turn. `true` pins it: it is not evicted, and stays until `SCRIPT FLUSH`.
    core.scripts().insert(&call.args[2], true);
    Ok(StartOutcome::FanOut)
}

fn load_each(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    core.scripts().insert(&call.args[2], true);
    CoreReport { core: core.id(), payload: ReportPayload::Done }
}

fn load_merge(_: &mut Core, call: &MergeCall<'_>, _: Vec<CoreReport>, reply: &mut Reply<'_>) {
    reply.bulk(sha1_hex(&call.args[2]).as_bytes());
}

#[cfg(test)]
mod tests {
    use eagle_resp::OwnedArgs;

    use super::super::test_node::TestNode;
    use crate::config::Config;

    #[test]
    fn commands_that_wait_for_a_busy_script_are_refused() {
        // Single-shard and multi-shard commands are rejected, whether sent before or after the
        // script became busy. EXEC discards its transaction, as in Redis. Commands on other keys
        // proceed, and all do once the script has ended.
        for cores in 1..4 {
            let mut fixture = TestNode::new(cores, Config::default());
            let (runner, operator) = (fixture.connect(0), fixture.connect(0));
            let source = "redis.call('get', KEYS[1]) while true do end";
            let endless: OwnedArgs =
                [b"EVAL", source.as_bytes(), b"1", b"held"].into_iter().collect();
            fixture.call(operator, "SET held v");
            assert_eq!(fixture.request(runner, endless.as_args()), "");
            let requests = [
                "GET held",
                "MGET a held b c",
                "DEL a b c held",
                "RENAME a held",
                "BLPOP held 0",
                "BLPOP a b c held 0",
                "SORT a BY w_*",
                "KEYS *",
                "SCAN 0",
                "DBSIZE",
                "RANDOMKEY",
                "FLUSHALL",
                "BGSAVE",
                "SCRIPT FLUSH",
                "EXEC",
                "CLIENT PAUSE 100000 WRITE",
            ];
            let waiting = requests.map(|request| {
                let client = fixture.connect(usize::from(cores - 1));
                if request == "EXEC" {
                    fixture.call(client, "MULTI");
                    fixture.call(client, "GET held");
                }
                (client, request, fixture.call(client, request))
            });
            fixture.advance(5_000);
            fixture.tick();
            let assert_busy = |reply: &str, request: &str| {
                let prefix = match request {
                    "EXEC" => "-EXECABORT Transaction discarded because of: BUSY ",
                    _ => "-BUSY ",
                };
                assert!(reply.starts_with(prefix), "{request} on {cores}: {reply}");
            };
            for (client, request, before) in waiting {
                assert_eq!(before, "", "{request} on {cores}");
                assert_busy(&fixture.read(client), request);
                if request != "EXEC" {
                    assert_busy(&fixture.call(client, request), request);
                }
                assert_eq!(fixture.call(client, "GET free"), "$-1\r\n", "{request} on {cores}");
            }
            assert_eq!(fixture.call(operator, "SCRIPT KILL"), "+OK\r\n");
            assert!(fixture.read(runner).starts_with("-ERR Script killed by user"));
            assert_eq!(fixture.call(operator, "MGET held a"), "*2\r\n$1\r\nv\r\n$-1\r\n");
            assert_eq!(fixture.requests_in_flight(), 0);
        }
    }

    #[test]
    fn a_client_that_is_blocked_already_is_not_refused() {
        // One of its keys receives an item while a busy script has locked another. The client stays
        // blocked, is served when the script ends, and can still be unblocked.
        for is_unblocked in [false, true] {
            let mut fixture = TestNode::new(3, Config::default());
            let (runner, operator) = (fixture.connect(0), fixture.connect(0));
            let blocked = fixture.connect(2);
            assert_eq!(fixture.call(blocked, "BLPOP a b c held d e f 0"), "");
            let source = "redis.call('get', KEYS[1]) while true do end";
            let endless: OwnedArgs =
                [b"EVAL", source.as_bytes(), b"1", b"held"].into_iter().collect();
            assert_eq!(fixture.request(runner, endless.as_args()), "");
            fixture.advance(5_000);
            fixture.tick();
            for key in ["a", "b", "c", "d", "e", "f"] {
                assert_eq!(fixture.call(operator, &format!("RPUSH {key} x")), ":1\r\n");
                fixture.tick();
            }
            assert_eq!(fixture.read(blocked), "");
            assert!(fixture.call(operator, "INFO clients").contains("blocked_clients:1\r\n"));
            if is_unblocked {
                let id = fixture.call(operator, "CLIENT LIST").lines().find_map(|line| {
                    let (id, rest) = line.split_once(' ')?;
                    rest.contains("cmd=blpop").then(|| id.replace("id=", ""))
                });
                let id = id.expect("it is listed");
                assert_eq!(fixture.call(operator, &format!("CLIENT UNBLOCK {id}")), ":1\r\n");
                fixture.tick();
                assert_eq!(fixture.read(blocked), "*-1\r\n");
            }
            assert_eq!(fixture.call(operator, "SCRIPT KILL"), "+OK\r\n");
            fixture.tick();
            let popped = if is_unblocked { "" } else { "*2\r\n$1\r\na\r\n$1\r\nx\r\n" };
            assert_eq!(fixture.read(blocked), popped);
        }
    }

    #[test]
    #[ignore = "slow"]
    fn a_script_with_tagged_keys_locks_only_their_shard() {
        // The keys have a hash tag or match a pattern. The client is on their core or on another.
        for (tag, core) in [("{q}", 0), ("{q}", 1), ("{q}", 2), ("bull:q:", 0), ("bull:q:", 1)] {
            let colocated_patterns = vec!["bull:*:".to_owned()];
            let config =
                Config { script_keys_share_tag: true, colocated_patterns, ..Config::default() };
            let mut fixture = TestNode::new(3, config);
            let (runner, operator) = (fixture.connect(core), fixture.connect(0));
            let eval = |fixture: &mut TestNode, source: &str| {
                let key = format!("{tag}a");
                let arguments = ["EVAL", source, "1", &key, tag];
                fixture.request(
                    runner,
                    arguments.map(str::as_bytes).into_iter().collect::<OwnedArgs>().as_args(),
                )
            };
            let own =
                "redis.call('set', ARGV[1] .. 'b', 1) return redis.call('incr', ARGV[1] .. 'b')";
            assert_eq!(eval(&mut fixture, own), ":2\r\n");
            // Before its first write, a script can be restarted with all shards locked.
            let before =
                "redis.call('get', 'x') redis.call('set', 'y', 7) return redis.call('dbsize')";
            assert_eq!(eval(&mut fixture, before), ":2\r\n");
            for stray in ["redis.call('set', 'y', 8)", "redis.call('flushall')"] {
                let reply = eval(&mut fixture, &format!("redis.call('del', KEYS[1]) {stray}"));
                assert!(reply.contains("a key without the tag of its keys"), "{reply}");
            }
            assert_eq!(fixture.call(operator, "GET y"), "$1\r\n7\r\n");
            assert_eq!(
                eval(&mut fixture, "redis.call('get', ARGV[1] .. 'b') while true do end"),
                ""
            );
            fixture.advance(5_000);
            fixture.tick();
            assert!(fixture.call(operator, &format!("GET {tag}c")).starts_with("-BUSY"));
            let is_served = |key: &u8| fixture.call(operator, &format!("GET k{key}")) == "$-1\r\n";
            let served = (0..60).filter(is_served).count();
            assert!((30..50).contains(&served), "two shards of three serve: {served}");
            assert_eq!(fixture.call(operator, "SCRIPT KILL"), "+OK\r\n");
            assert!(fixture.read(runner).starts_with("-ERR Script killed by user"));
            assert_eq!(fixture.call(operator, &format!("GET {tag}b")), "$1\r\n2\r\n");
            assert_eq!(fixture.requests_in_flight(), 0);
        }
    }

    #[test]
    fn a_script_in_use_stays_cached_on_all_cores() {
        // Only one core runs it, while more scripts come and go than a cache holds.
        let mut fixture = TestNode::new(2, Config::default());
        let (runner, other) = (fixture.connect(0), fixture.connect(1));
        let [used, unused] = ["return(-1)", "return(0)"].map(|it| super::sha1_hex(it.as_bytes()));
        fixture.call(runner, "EVAL return(-1) 0");
        for number in 0..600 {
            fixture.call(runner, &format!("EVAL return({number}) 0"));
            assert_eq!(fixture.call(runner, &format!("EVALSHA {used} 0")), ":-1\r\n");
        }
        let cached = fixture.call(other, &format!("SCRIPT EXISTS {used} {unused}"));
        assert_eq!(cached, "*2\r\n:1\r\n:0\r\n");
    }

    #[test]
    fn the_busy_error_of_a_function_names_function_kill() {
        // The BUSY error names FUNCTION KILL.
        let mut fixture = TestNode::new(2, Config::default());
        let (runner, operator) = (fixture.connect(0), fixture.connect(1));
        let source = "#!lua name=lib\nredis.register_function('endless', function() while true do \
                      end end)";
        let load: OwnedArgs = [b"FUNCTION", &b"LOAD"[..], source.as_bytes()].into_iter().collect();
        fixture.request(operator, load.as_args());
        assert_eq!(fixture.call(runner, "FCALL endless 1 held"), "");
        fixture.advance(5_000);
        fixture.tick();
        let line = "-BUSY Redis is busy running a script. You can only call FUNCTION KILL or \
                    SHUTDOWN NOSAVE.\r\n";
        assert_eq!(fixture.call(operator, "GET held"), line);
        assert_eq!(fixture.call(operator, "SCRIPT KILL"), line);
        assert_eq!(fixture.call(operator, "FUNCTION KILL"), "+OK\r\n");
    }

    #[test]
    fn scripts_call_commands_on_all_shards() {
        // Keys may be on any shard, declared or not. Errors match Redis. Settings made by a script
        // end with it.
        const NAME: &str = "e0e1f9fabfc9d4800c877a703b823ac0578ff8db";
        for cores in 1..4 {
            let mut fixture = TestNode::new(cores, Config::default());
            let client = fixture.connect(0);
            let mut eval = |script: &str, rest: &str| {
                let args: OwnedArgs = [b"EVAL", script.as_bytes()]
                    .into_iter()
                    .chain(rest.split(' ').map(str::as_bytes))
                    .collect();
                fixture.request(client, args.as_args()).replace("\r\n", " ")
            };
            for (script, rest, reply) in [
                ("return 1", "0", ":1 "),
                (
                    "redis.call('set', KEYS[1], ARGV[1]) return redis.call('get', KEYS[1])",
                    "1 a x",
                    "$1 x ",
                ),
                (
                    "for i = 1, 50 do redis.call('set', 'k' .. i, i) end return \
                     redis.call('dbsize')",
                    "0",
                    ":51 ",
                ),
                (
                    "return redis.call('mget', 'k1', 'k2', 'k50', 'none')",
                    "0",
                    "*4 $1 1 $1 2 $2 50 $-1 ",
                ),
                ("redis.call('rename', 'k1', 'k3') return redis.call('get', 'k3')", "0", "$1 1 "),
                ("redis.call('select', 1) return redis.call('dbsize')", "0", ":0 "),
                ("return redis.call('get', 'k2')", "0", "$1 2 "),
                ("return redis.call('blpop', 'none', 0)", "0", "$-1 "),
                ("redis.setresp(3) return type(redis.call('hgetall', 'x').map)", "0", "$5 table "),
                (
                    "return redis.pcall('incr', 'a')",
                    "0",
                    "-ERR value is not an integer or out of range ",
                ),
                (
                    "return redis.pcall('subscribe', 'a')",
                    "0",
                    "-ERR This Redis command is not allowed from script ",
                ),
                (
                    "return redis.pcall('nosuch')",
                    "0",
                    "-ERR Unknown Redis command called from script ",
                ),
                ("return 1", "-1", "-ERR Number of keys can't be negative "),
                ("return 1", "2 a", "-ERR Number of keys can't be greater than number of args "),
            ] {
                assert_eq!(eval(script, rest), reply, "{script} on {cores}");
            }
            let error = eval("return redis.call('incr', 'a')", "0");
            assert!(
                error.starts_with("-ERR value is not an integer or out of range script: "),
                "{error}"
            );
            assert_eq!(fixture.call(client, &format!("EVALSHA {NAME} 0")), ":1\r\n");
            let others: Vec<_> =
                (0..usize::from(cores)).map(|core| fixture.connect(core)).collect();
            for other in others {
                assert_eq!(
                    fixture.call(other, &format!("EVALSHA {NAME} 0")),
                    ":1\r\n",
                    "every core knows it"
                );
            }
            assert_eq!(
                fixture.call(client, &format!("SCRIPT EXISTS {NAME} x")),
                "*2\r\n:1\r\n:0\r\n"
            );
            for (request, reply) in [
                ("MULTI", "+OK"),
                ("SET a 5", "+QUEUED"),
                (&format!("EVALSHA {NAME} 0"), "+QUEUED"),
                ("GET a", "+QUEUED"),
                ("EXEC", "*3\r\n+OK\r\n:1\r\n$1\r\n5"),
            ] {
                assert_eq!(fixture.call(client, request), format!("{reply}\r\n"));
            }
            assert_eq!(fixture.call(client, "SCRIPT FLUSH"), "+OK\r\n");
            let none = "-NOSCRIPT No matching script. Please use EVAL.\r\n";
            assert_eq!(fixture.call(client, &format!("EVALSHA {NAME} 0")), none);
            assert_eq!(fixture.requests_in_flight(), 0);
        }
    }

    #[test]
    fn acl_check_cmd_reports_the_users_permissions() {
        // Checks commands, keys and arguments as a real call would, and an unknown command.
        let mut fixture = TestNode::new(2, Config::default());
        let client = fixture.connect(0);
        fixture.call(client, "ACL SETUSER app on nopass ~app:* +@all -get");
        fixture.call(client, "AUTH app any");
        for (arguments, reply) in [
            ("'set', 'app:a', 1", ":1\r\n"),
            ("'set', 'other', 1", "$-1\r\n"),
            ("'get', 'app:a'", "$-1\r\n"),
            ("'nosuch'", "-ERR Invalid command passed to redis.acl_check_cmd() script: "),
            ("", "-ERR Please specify at least one argument for this redis lib call"),
        ] {
            let script = format!("return redis.acl_check_cmd({arguments})");
            let args: OwnedArgs = ["EVAL", &script, "0"].iter().map(|arg| arg.as_bytes()).collect();
            let found = fixture.request(client, args.as_args());
            assert!(found.starts_with(reply), "{arguments}: {found}");
        }
    }

    #[test]
    fn blocked_clients_do_not_see_intermediate_script_state() {
        // A client blocked on a list gets only what remains when the script ends.
        for cores in 1..4 {
            let mut fixture = TestNode::new(cores, Config::default());
            let client = fixture.connect(0);
            for (script, left) in [
                ("redis.call('rpush',KEYS[1],'a') return redis.call('del',KEYS[1])", ""),
                (
                    "redis.call('rpush',KEYS[1],'a','b') redis.call('lpop',KEYS[1]) return 1",
                    "*2\r\n$4\r\nlist\r\n$1\r\nb\r\n",
                ),
            ] {
                let blocked = fixture.connect(usize::from(cores - 1));
                assert_eq!(fixture.call(blocked, "BLPOP list 0"), "");
                let args: OwnedArgs =
                    ["EVAL", script, "1", "list"].iter().map(|arg| arg.as_bytes()).collect();
                assert_eq!(fixture.request(client, args.as_args()), ":1\r\n", "on {cores}");
                assert_eq!(fixture.read(blocked), left, "on {cores}");
                assert_eq!(fixture.call(client, "EXISTS list"), ":0\r\n", "on {cores}");
                fixture.break_connection(blocked);
            }
        }
    }
}

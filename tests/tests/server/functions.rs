//! Tests functions and scripts in the real binary: what survives a crash, and how a script affects
//! other clients.

use std::{fs, time::Duration};

use eagle_resp::RespValue;
use eagle_tests::{
    clock::TestClock,
    process::{ServerProcess, eagledb_path},
    raw_client::RawClient,
    wait::wait_until,
};

const LIBRARY: &str = "#!lua name=lib\nredis.register_function('add', function(keys, args) \
    return redis.call('INCRBY', keys[1], args[1]) end)";

/// An endless script with this loop body.
fn endless(body: &str) -> String {
    format!("while true do {body} end")
}

/// Lua code that logs its first argument, and then runs until the test advances the clock.
/// It only notices that once it is busy.
const AWAIT_CLOCK: &str = "local second = redis.call('TIME')[1] \
                           redis.log(redis.LOG_WARNING, ARGV[1]) \
                           while redis.call('TIME')[1] == second do end";

fn error(reply: &RespValue) -> String {
    match reply {
        RespValue::Error(line) => String::from_utf8_lossy(line).into_owned(),
        other => panic!("an error, not {other:?}"),
    }
}

/// Waits until a script has locked this key for longer than the threshold. A request that comes
/// before that waits first.
fn await_busy(conn: &mut RawClient, key: &str) {
    wait_until("the script is busy", || match conn.call(&["GET", key]) {
        RespValue::Null => false,
        reply => error(&reply).starts_with("BUSY "),
    });
}

#[test]
fn functions_outlive_a_crash() {
    // Each change, including a deletion, survives kill -9, on whichever core the client is.
    let mut node = ServerProcess::eagledb(&["--shards", "2"]);
    let dir = node.dir_handle();
    for round in 0..3 {
        let mut conn = RawClient::connect(node.address());
        let loaded = if round == 0 {
            vec!["FUNCTION", "LOAD", LIBRARY]
        } else {
            vec!["FUNCTION", "LOAD", "REPLACE", LIBRARY]
        };
        assert_eq!(conn.call(&loaded), RespValue::Bulk(b"lib".to_vec()));
        assert_eq!(
            conn.call(&["FCALL", "add", "1", "n", "5"]),
            RespValue::Integer(5 * (round + 1))
        );
        node.signal("KILL");
        node.wait(Duration::from_secs(60)).expect("it ends");
        node = ServerProcess::start_in(&eagledb_path(), &dir, &["--shards", "2"]);
    }
    for _ in 0..4 {
        let mut conn = RawClient::connect(node.address());
        assert_eq!(conn.call(&["FCALL", "add", "1", "n", "0"]), RespValue::Integer(15));
    }
    assert_eq!(
        RawClient::connect(node.address()).call(&["FUNCTION", "DELETE", "lib"]),
        RespValue::Simple(b"OK".to_vec())
    );
    node.signal("KILL");
    node.wait(Duration::from_secs(60)).expect("it ends");
    node = ServerProcess::start_in(&eagledb_path(), &dir, &["--shards", "2"]);
    assert_eq!(
        RawClient::connect(node.address()).call(&["FUNCTION", "LIST"]),
        RespValue::Array(Vec::new())
    );
}

#[test]
#[ignore = "needs Redis"]
fn libraries_cross_between_servers() {
    // By FUNCTION DUMP and RESTORE, both ways.
    let (node, redis) = (ServerProcess::eagledb(&["--shards", "2"]), ServerProcess::redis());
    for (from, to) in [(&node, &redis), (&redis, &node)] {
        let (mut from, mut to) =
            (RawClient::connect(from.address()), RawClient::connect(to.address()));
        from.call(&["FUNCTION", "FLUSH"]);
        from.call(&["FUNCTION", "LOAD", LIBRARY]);
        let RespValue::Bulk(payload) = from.call(&["FUNCTION", "DUMP"]) else {
            panic!("a payload")
        };
        to.send(&[b"FUNCTION", b"RESTORE", &payload, b"FLUSH"]);
        assert_eq!(to.reply().expect("a reply"), RespValue::Simple(b"OK".to_vec()));
        to.call(&["DEL", "n"]);
        assert_eq!(to.call(&["FCALL", "add", "1", "n", "7"]), RespValue::Integer(7));
    }
}

#[test]
fn an_endless_script_holds_its_own_keys_only() {
    // Other clients on all cores continue. Those that need its key get BUSY after the threshold,
    // and the script can be killed.
    let node = ServerProcess::eagledb(&["--shards", "2", "--busy-reply-threshold", "300"]);
    let mut script = RawClient::connect(node.address());
    let mut others: Vec<RawClient> = (0..4).map(|_| RawClient::connect(node.address())).collect();
    let source = endless("redis.call('GET', KEYS[1])");
    script.send(&[b"EVAL", source.as_bytes(), b"1", b"held"]);
    await_busy(&mut others[0], "held");
    for (number, other) in others.iter_mut().enumerate() {
        for key in 0..5 {
            let key = format!("free:{number}:{key}");
            assert_eq!(other.call(&["SET", &key, "1"]), RespValue::Simple(b"OK".to_vec()));
            let own = "return redis.call('INCR', KEYS[1])";
            assert_eq!(other.call(&["EVAL", own, "1", &key]), RespValue::Integer(2));
        }
    }

    assert!(error(&others[0].call(&["GET", "held"])).starts_with("BUSY "));
    assert!(error(&others[1].call(&["GET", "held"])).starts_with("BUSY "));
    assert!(error(&others[1].call(&["FUNCTION", "KILL"])).starts_with("BUSY "));
    assert_eq!(others[2].call(&["SCRIPT", "KILL"]), RespValue::Simple(b"OK".to_vec()));
    let line = error(&script.reply().expect("a reply"));
    assert!(line.starts_with("ERR Script killed by user with SCRIPT KILL. script: "), "{line}");
    assert_eq!(others[0].call(&["GET", "held"]), RespValue::Null);
    assert!(error(&others[0].call(&["SCRIPT", "KILL"])).starts_with("NOTBUSY "));
}

#[test]
fn an_endless_script_that_locks_all_keys_makes_others_get_busy() {
    // As in Redis they get BUSY, while PING and INFO work. A script that catches errors can be
    // killed too.
    let clock = TestClock::new();
    let node = ServerProcess::eagledb_with(
        &clock.variables(),
        &["--shards", "2", "--busy-reply-threshold", "300"],
    );
    let (mut script, mut other) =
        (RawClient::connect(node.address()), RawClient::connect(node.address()));
    let source = endless("pcall(redis.call, 'GET', 'any')");
    script.send(&[b"EVAL", source.as_bytes(), b"0"]);
    await_busy(&mut other, "x");
    for request in [
        &["SET", "x", "1"][..],
        &["EVAL", "return 1", "0"],
        &["MGET", "a", "b", "c", "d"],
        &["DBSIZE"],
    ] {
        assert!(error(&other.call(request)).starts_with("BUSY "), "{request:?}");
    }
    assert_eq!(other.call(&["PING"]), RespValue::Simple(b"PONG".to_vec()));
    assert_eq!(other.call(&["SCRIPT", "KILL"]), RespValue::Simple(b"OK".to_vec()));
    assert!(error(&script.reply().expect("a reply")).starts_with("ERR Script killed by user"));
    // A script that has written runs until it finishes.
    let writes = format!("redis.call('SET', 'x', 1) {AWAIT_CLOCK} return 7");
    script.send(&[b"EVAL", writes.as_bytes(), b"0", b"x is written"]);
    assert!(node.wait_for_log("x is written"));
    await_busy(&mut other, "x");
    assert!(error(&other.call(&["SCRIPT", "KILL"])).starts_with("UNKILLABLE "));
    clock.advance(Duration::from_secs(1));
    assert_eq!(script.reply().expect("a reply"), RespValue::Integer(7));
    assert_eq!(other.call(&["GET", "x"]), RespValue::Bulk(b"1".to_vec()));
}

#[test]
fn a_script_may_use_keys_that_it_does_not_declare() {
    // Even if its source hides them: it is restarted if it has not written yet, and gets an error
    // in the rare case that it has.
    const HIDDEN: &str = "local key = KEYS[1] local other = {key} key, other[1] = ARGV[1], 1 \
                          return redis.call('INCR', key)";
    let node = ServerProcess::eagledb(&["--shards", "2"]);
    let mut conn = RawClient::connect(node.address());
    for (number, key) in (1..).zip(["a", "a", "a"]) {
        assert_eq!(conn.call(&["EVAL", HIDDEN, "1", "x", key]), RespValue::Integer(number));
    }
    assert_eq!(conn.call(&["EVAL", "return redis.call('INCR', 'a')", "0"]), RespValue::Integer(4));
    assert_eq!(
        conn.call(&["CONFIG", "SET", "script-undeclared-keys", "no"]),
        RespValue::Simple(b"OK".to_vec())
    );
    let line = error(&conn.call(&["EVAL", "return redis.call('INCR', 'a')", "0"]));
    assert!(
        line.starts_with("ERR Script attempted to access a key that it did not declare script: "),
        "{line}"
    );
    assert_eq!(
        conn.call(&["EVAL", "return redis.call('INCR', KEYS[1])", "1", "a"]),
        RespValue::Integer(5)
    );
}

#[test]
fn no_key_expires_while_a_script_runs() {
    // A script sees a key, runs for longer than its TTL, and still sees it, on both cores. The key
    // expires afterwards. So a script that finds a counter never increments it after its expiry.
    // The script's last loop gives active expiry a tick in which to remove the key.
    let script = format!(
        "local before = redis.call('EXISTS', KEYS[1]) {AWAIT_CLOCK} \
         local expired = os.clock() while os.clock() - expired < 0.12 do end \
         return {{before, redis.call('EXISTS', KEYS[1])}}"
    );
    for pool in ["file", "none"] {
        let clock = TestClock::new();
        let flags = ["--shards", "2", "--pool", pool, "--busy-reply-threshold", "1"];
        let node = ServerProcess::eagledb_with(&clock.variables(), &flags);
        let mut conn = RawClient::connect(node.address());
        for key in ["a", "b", "c", "d"] {
            conn.call(&["SET", key, "v", "PX", "100"]);
            let message = format!("the script has seen {key}");
            conn.send(&["EVAL", &script, "1", key, &message].map(str::as_bytes));
            assert!(node.wait_for_log(&message));
            clock.advance(Duration::from_secs(1));
            let both = RespValue::Array(vec![RespValue::Integer(1); 2]);
            assert_eq!(conn.reply().expect("a reply"), both, "{key}, pool {pool}");
            assert_eq!(conn.call(&["EXISTS", key]), RespValue::Integer(0));
        }
    }
}

#[test]
fn a_call_that_waits_for_locks_runs_either_version_of_its_function_to_the_end() {
    // Only the second version uses a key that it does not declare.
    let versions = ["", "redis.call('INCR', 'count')"].map(|more| {
        format!(
            "#!lua name=lib\nredis.register_function('move', function(keys) \
             redis.call('DECR', keys[1]) {more} return redis.call('INCR', keys[2]) end)"
        )
    });
    for shards in ["1", "4"] {
        let node = ServerProcess::eagledb(&["--shards", shards]);
        let mut admin = RawClient::connect(node.address());
        let mut callers = Vec::from_iter((0..8).map(|_| RawClient::connect(node.address())));
        admin.call(&["FUNCTION", "LOAD", &versions[0]]);
        for round in 1..=100 {
            admin.send(&["FUNCTION", "LOAD", "REPLACE", &versions[round % 2]].map(str::as_bytes));
            for caller in &mut callers {
                caller.write(&b"FCALL move 2 from to\r\n".repeat(4)).expect("it reads");
            }
            assert_eq!(admin.reply().expect("a reply"), RespValue::Bulk(b"lib".to_vec()));
            for reply in callers.iter_mut().flat_map(|it| [(); 4].map(|()| it.reply())) {
                assert!(matches!(reply, Ok(RespValue::Integer(_))), "{reply:?}");
            }
        }
    }
}

#[test]
fn a_script_that_restarts_has_the_present_permissions() {
    // Its other hash tag makes it restart. It would then read a write from after the revocation.
    const SCRIPT: &str = "repeat until redis.call('INFO', 'commandstats'):find('cmdstat_echo') \
        return redis.call('GET', '{a}secret')";
    let node = ServerProcess::eagledb(&["--shards", "4", "--script-keys-share-tag", "yes"]);
    let [mut admin, mut user] = [(); 2].map(|()| RawClient::connect(node.address()));
    admin.call(&["ACL", "SETUSER", "eve", "on", ">pw", "~*", "+@all"]);
    user.call(&["AUTH", "eve", "pw"]);
    user.send(&["EVAL", SCRIPT, "1", "{b}key"].map(str::as_bytes));
    wait_until("the script runs", || {
        eagle_tests::cluster::text(&admin.call(&["INFO", "commandstats"])).contains("cmdstat_eval:")
    });
    admin.call(&["ACL", "SETUSER", "eve", "resetkeys", "~{b}*"]);
    admin.call(&["SET", "{a}secret", "later"]);
    admin.call(&["ECHO", "end"]);
    assert!(error(&user.reply().expect("a reply")).contains("key"));
}

#[test]
fn no_client_sees_the_libraries_from_the_middle_of_a_transaction() {
    // The transaction deletes the library, and loads it again after a script that awaits a command.
    const AWAIT_ECHO: &str = "redis.log(redis.LOG_WARNING, 'it is deleted') \
        repeat until redis.call('INFO', 'commandstats'):find('cmdstat_echo')";
    let node = ServerProcess::eagledb(&["--shards", "4"]);
    let [mut admin, mut other] = [(); 2].map(|()| RawClient::connect(node.address()));
    admin.call(&["FUNCTION", "LOAD", LIBRARY]);
    let reads: [&[&str]; 3] =
        [&["FCALL", "add", "1", "n", "0"], &["FUNCTION", "LIST"], &["FUNCTION", "DUMP"]];
    let before = reads.map(|read| other.call(read));
    admin.call(&["MULTI"]);
    admin.call(&["FUNCTION", "DELETE", "lib"]);
    admin.call(&["EVAL", AWAIT_ECHO, "0"]);
    admin.call(&["FUNCTION", "LOAD", LIBRARY]);
    admin.send(&[b"EXEC"]);
    assert!(node.wait_for_log("it is deleted"));
    let readers = reads.map(|read| {
        let mut reader = RawClient::connect(node.address());
        reader.send(&Vec::from_iter(read.iter().map(|arg| arg.as_bytes())));
        reader
    });
    other.call(&["ECHO", "continue"]);
    assert_eq!(readers.map(|mut reader| reader.reply().expect("a reply")), before);
}

#[test]
fn a_variable_of_a_library_has_one_value() {
    // Clients of all cores count in it, with calls that write or only read, and that may yield.
    const COUNTER: &str = "#!lua name=ids\nlocal last = 0 \
        local function count(keys, args) \
          local before, start = last, os.clock() redis.call('EXISTS', keys[1]) \
          while os.clock() - start < tonumber(args[1]) do end \
          last = before + 1 return last end \
        redis.register_function('write', count) \
        redis.register_function{function_name = 'read', callback = count, flags = {'no-writes'}}";
    const CALLS: &[u8] = b"FCALL write 1 a 0\r\nFCALL_RO read 1 b 0.001\r\nFCALL read 1 c 0\r\n\
        FCALL write 1 d 0.001\r\n";
    for shards in ["1", "4"] {
        let node = ServerProcess::eagledb(&["--shards", shards]);
        let mut callers = Vec::from_iter((0..8).map(|_| RawClient::connect(node.address())));
        for admin in 0..3 {
            callers[admin].call(&["FUNCTION", "LOAD", "REPLACE", COUNTER]);
            callers.iter_mut().for_each(|it| it.write(&CALLS.repeat(5)).expect("it reads"));
            let replies = callers.iter_mut().flat_map(|it| [(); 20].map(|()| it.reply()));
            let mut numbers = Vec::from_iter(replies.map(|reply| match reply {
                Ok(RespValue::Integer(number)) => number,
                other => panic!("a number, not {other:?}"),
            }));
            numbers.sort_unstable();
            assert_eq!(numbers, Vec::from_iter(1..=160));
        }
    }
}

#[test]
fn a_library_with_variables_frees_garbage_and_does_not_delay_others_while_busy() {
    // Its only interpreter is never replaced, and calls that only read wait for it.
    const LIBRARY: &str = "#!lua name=one\nlocal calls = 0 \
        redis.register_function('fill', function(keys, args) calls = calls + 1 \
          local all = {} for i = 1, tonumber(args[1]) do all[i] = ('v'):rep(1e6) .. i end \
          return collectgarbage('count') end) \
        redis.register_function{function_name = 'loop', flags = {'no-writes'}, \
          callback = function() while true do end end}";
    let node = ServerProcess::eagledb(&["--shards", "4"]);
    let [mut conn, mut looping] = [(); 2].map(|()| RawClient::connect(node.address()));
    conn.call(&["FUNCTION", "LOAD", LIBRARY]);
    let kilobytes = ["100", "0"].map(|count| conn.call(&["FCALL", "fill", "0", count]));
    assert!(matches!(kilobytes, [RespValue::Integer(90_000..), RespValue::Integer(..9_000)]));

    conn.call(&["CONFIG", "SET", "busy-reply-threshold", "10"]);
    looping.write(b"FCALL_RO loop 0\r\n").expect("it reads");
    let is_busy = |reply| matches!(reply, RespValue::Error(line) if line.starts_with(b"BUSY "));
    wait_until("the function is busy", || is_busy(conn.call(&["DEL", "key"])));
    assert!(is_busy(conn.call(&["FCALL_RO", "loop", "0"])));
}

#[test]
fn a_crash_keeps_a_library_only_with_the_writes_of_its_transaction() {
    // It comes within the transaction, or after it. A directory in place of the libraries' file
    // leaves them pending after the commit, as a crash at that moment does.
    const ENDLESS: &str = "redis.log(redis.LOG_WARNING, 'it runs') while true do end";
    let doubling = LIBRARY.replace("args[1]", "2 * args[1]");
    for (shards, moment) in ["1", "4"].into_iter().flat_map(|it| [(it, 0), (it, 1), (it, 2)]) {
        let mut node = ServerProcess::eagledb(&["--shards", shards]);
        let (dir, mut conn) = (node.dir_handle(), RawClient::connect(node.address()));
        let [file, aside] = ["eagle.functions", "aside"].map(|name| dir.path().join(name));
        conn.call(&["FUNCTION", "LOAD", LIBRARY]);
        conn.call(&["MULTI"]);
        conn.call(&["FUNCTION", "LOAD", "REPLACE", &doubling]);
        conn.call(&["SET", "n", "10"]);
        if moment == 0 {
            conn.call(&["EVAL", ENDLESS, "0"]);
        } else if moment == 1 {
            fs::rename(&file, &aside).and_then(|()| fs::create_dir(&file)).expect("a directory");
        }
        conn.send(&[b"EXEC"]);
        assert!(if moment == 0 {
            node.wait_for_log("it runs")
        } else {
            conn.reply().is_ok() == (moment == 2)
        });
        node.signal("KILL");
        node.wait(Duration::from_secs(60)).expect("it ends");
        if moment == 1 {
            fs::remove_dir(&file).and_then(|()| fs::rename(&aside, &file)).expect("the old file");
        }
        let node = ServerProcess::start_in(&eagledb_path(), &dir, &["--shards", shards]);
        let sum = RawClient::connect(node.address()).call(&["FCALL", "add", "1", "n", "1"]);
        assert_eq!(sum, RespValue::Integer(if moment == 0 { 1 } else { 12 }), "{shards} {moment}");
        let names = fs::read_dir(dir.path()).expect("a folder").flatten().map(|it| it.file_name());
        assert_eq!(names.filter(|name| name.to_string_lossy().contains("pending")).count(), 0);
    }
}

#[test]
fn a_crash_keeps_a_change_of_indexes_only_with_its_transaction() {
    // It comes within the transaction, or after it.
    const ENDLESS: &str = "redis.log(redis.LOG_WARNING, 'it runs') while true do end";
    for (shards, is_committed) in ["1", "4"].into_iter().flat_map(|it| [(it, false), (it, true)]) {
        let mut node = ServerProcess::eagledb(&["--shards", shards]);
        let (dir, mut conn) = (node.dir_handle(), RawClient::connect(node.address()));
        conn.call(&["FT.CREATE", "old", "SCHEMA", "name", "TEXT"]);
        (0..20).for_each(|nth| drop(conn.call(&["HSET", &format!("doc{nth}"), "name", "a"])));
        conn.call(&["MULTI"]);
        conn.call(&["SET", "key", "1"]);
        conn.call(&["FT.DROPINDEX", "old", "DD"]);
        conn.call(&["FT.CREATE", "new", "SCHEMA", "name", "TEXT"]);
        conn.call(if is_committed { &["PING"] } else { &["EVAL", ENDLESS, "0"] });
        conn.send(&[b"EXEC"]);
        assert!(if is_committed { conn.reply().is_ok() } else { node.wait_for_log("it runs") });
        node.signal("KILL");
        node.wait(Duration::from_secs(60)).expect("it ends");
        let node = ServerProcess::start_in(&eagledb_path(), &dir, &["--shards", shards]);
        let mut conn = RawClient::connect(node.address());
        let keys = RespValue::Integer(if is_committed { 1 } else { 20 });
        assert_eq!(conn.call_when_ready(&["DBSIZE"]), keys);
        let name = RespValue::Bulk(if is_committed { "new" } else { "old" }.into());
        assert_eq!(conn.call(&["FT._LIST"]), RespValue::Array(vec![name]), "{shards}");
    }
}

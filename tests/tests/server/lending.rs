//! Tests lending and holding: threads run other cores, and their writes there are durable.

use std::{thread, time::Duration};

use eagle_resp::RespValue;
use eagle_tests::{
    cluster::{CLUSTER_TIMEOUT, text},
    process::{ServerProcess, eagledb_path},
    raw_client::RawClient,
    wait::wait_until,
};

/// Keys per round, enough that each shard has some.
const KEYS: usize = 16;
/// The script names no key, so it locks all shards.
const SCRIPT: &str = "for key = 0, ARGV[1] - 1 do redis.call('INCR', 'key:' .. key) end";

fn stat(conn: &mut RawClient, name: &str) -> u64 {
    let info = text(&conn.call(&["INFO", "stats"]));
    let field = info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    field.expect("the field").parse().expect("a number")
}

fn lent_turns(conn: &mut RawClient) -> u64 {
    stat(conn, "lent_turns")
}

/// A slow client adds 2 to each key: once by a command, and once by a script.
fn run_round(conn: &mut RawClient) {
    for key in 0..KEYS {
        thread::sleep(Duration::from_millis(1));
        assert!(matches!(conn.call(&["INCR", &format!("key:{key}")]), RespValue::Integer(_)));
    }
    assert_eq!(conn.call(&["EVAL", SCRIPT, "0", &KEYS.to_string()]), RespValue::Null);
}

#[test]
fn writes_on_a_borrowed_core_survive_a_kill() {
    // With `always`, a borrower must leave the sync to the core's own thread.
    for sync in ["everysec", "always"] {
        let arguments = ["--shards", "4", "--sync", sync];
        let mut node = ServerProcess::eagledb(&arguments);
        let (mut conn, mut rounds) = (RawClient::connect(node.address()), 0);
        wait_until("cores are borrowed", || {
            run_round(&mut conn);
            rounds += 1;
            // Each `INFO` borrows up to three cores itself.
            lent_turns(&mut conn) >= 100 + 3 * rounds
        });
        node.signal("KILL");
        node.wait(CLUSTER_TIMEOUT).expect("it ends");
        let node = ServerProcess::start_in(&eagledb_path(), &node.dir_handle(), &arguments);
        let mut conn = RawClient::connect(node.address());
        for key in 0..KEYS {
            let value = text(&conn.call(&["GET", &format!("key:{key}")]));
            assert_eq!(value, (2 * rounds).to_string(), "{sync}: key {key}");
        }
    }
}

#[test]
fn concurrent_direct_transactions_are_atomic_and_survive_a_kill() {
    // Clients on all cores increment all keys, by scripts and by transactions, and read them.
    const CLIENTS: usize = 8;
    const ROUNDS: usize = 30;
    let arguments = ["--shards", "4", "--busy-reply-threshold", "3600000"];
    let mut node = ServerProcess::eagledb(&arguments);
    let (address, keys) = (node.address(), (0..KEYS).map(|key| format!("key:{key}")));
    let keys: Vec<String> = keys.collect();
    let read: Vec<&str> = ["MGET"].into_iter().chain(keys.iter().map(String::as_str)).collect();
    let common_value = |conn: &mut RawClient| {
        let RespValue::Array(values) = conn.call(&read) else { panic!("MGET has values") };
        assert!(values.iter().all(|value| *value == values[0]), "{values:?}");
        text(&values[0])
    };
    let run_client = || {
        let mut conn = RawClient::connect(address);
        for _ in 0..ROUNDS {
            assert_eq!(conn.call(&["EVAL", SCRIPT, "0", &KEYS.to_string()]), RespValue::Null);
            common_value(&mut conn);
            conn.call(&["MULTI"]);
            keys.iter().for_each(|key| drop(conn.call(&["INCR", key])));
            assert!(matches!(conn.call(&["EXEC"]), RespValue::Array(_)));
        }
    };
    thread::scope(|scope| (0..CLIENTS).for_each(|_| drop(scope.spawn(run_client))));
    assert!(stat(&mut RawClient::connect(address), "direct_transactions") > 0);
    node.signal("KILL");
    node.wait(CLUSTER_TIMEOUT).expect("it ends");
    let node = ServerProcess::start_in(&eagledb_path(), &node.dir_handle(), &arguments);
    let value = common_value(&mut RawClient::connect(node.address()));
    assert_eq!(value, (2 * CLIENTS * ROUNDS).to_string());
}

#[test]
fn writes_on_held_cores_reach_the_slow_log() {
    // Their replies wait for a sync on the core that has run them.
    let node = ServerProcess::eagledb(&[
        "--shards",
        "2",
        "--sync",
        "always",
        "--slowlog-log-slower-than",
        "0",
        "--slowlog-max-len",
        "1000",
    ]);
    let mut conn = RawClient::connect(node.address());
    assert_eq!(text(&conn.call(&["SLOWLOG", "RESET"])), "OK");
    (0..150).for_each(|key| _ = conn.call(&["SET", &format!("key:{key}"), "value"]));
    assert_eq!(conn.call(&["SLOWLOG", "LEN"]), RespValue::Integer(151));
}

#[test]
fn a_suspended_script_is_logged_once_with_its_whole_time() {
    // It takes many time slices: on either shard, on both, in a transaction, and until it fails.
    let script = "for i = 1, 2e7 do end return redis.call('GET', KEYS[1])";
    for lends in ["yes", "no"] {
        let node = ServerProcess::eagledb(&["--shards", "2", "--lend-cores", lends]);
        let mut conn = RawClient::connect(node.address());
        conn.run_pipeline(["CONFIG SET slowlog-log-slower-than 0"]);
        for (rest, is_queued) in
            [("1 a", false), ("1 b", false), ("2 a b", false), ("1 b", true), ("0", false)]
        {
            conn.run_pipeline(["SLOWLOG RESET", "CONFIG RESETSTAT"]);
            conn.run_pipeline(is_queued.then_some("MULTI"));
            conn.call(&["EVAL", script].into_iter().chain(rest.split(' ')).collect::<Vec<_>>());
            conn.run_pipeline(is_queued.then_some("EXEC"));
            let log = conn.call_raw(&[b"SLOWLOG", b"GET", b"-1"]);
            let log = String::from_utf8(log).expect("text");
            let lines: Vec<&str> = log.lines().collect();
            let entries: Vec<_> = lines.windows(4).filter(|lines| lines[3] == "EVAL").collect();
            assert_eq!(entries.len(), 1, "{rest}: {log}");
            let stats = text(&conn.call(&["INFO", "commandstats"]));
            let expected = format!("cmdstat_eval:calls=1,usec={},", &entries[0][0][1..]);
            assert!(stats.contains(&expected), "{rest}: {expected} in {stats}");
        }
    }
}

#[test]
fn no_core_is_borrowed_when_lending_is_off() {
    // The directive takes effect at once, also for cores that sleep.
    let node = ServerProcess::eagledb(&["--shards", "4", "--pool", "none"]);
    let mut conn = RawClient::connect(node.address());
    assert_eq!(text(&conn.call(&["CONFIG", "SET", "lend-cores", "no"])), "OK");
    let before = lent_turns(&mut conn);
    (0..3).for_each(|_| run_round(&mut conn));
    assert_eq!(lent_turns(&mut conn), before);
    assert_eq!(stat(&mut conn, "direct_transactions"), 0);
}

//! Tests lending: threads run sleeping cores, and their writes there are durable.

use std::{
    thread,
    time::{Duration, Instant},
};

use eagle_resp::RespValue;
use eagle_tests::{
    cluster::{CLUSTER_TIMEOUT, text},
    process::{ServerProcess, eagledb_path},
    raw_client::RawClient,
};

/// Keys per round, enough that each shard has some.
const KEYS: usize = 16;
/// The script names no key, so it locks all shards.
const SCRIPT: &str = "for key = 0, ARGV[1] - 1 do redis.call('INCR', 'key:' .. key) end";

fn lent_turns(conn: &mut RawClient) -> u64 {
    let info = text(&conn.call(&["INFO", "stats"]));
    let field = info.lines().find_map(|line| line.strip_prefix("lent_turns:"));
    field.expect("the field").parse().expect("a number")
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
        let (mut conn, mut rounds, started) =
            (RawClient::connect(node.address()), 0, Instant::now());
        while lent_turns(&mut conn) < 100 {
            assert!(started.elapsed() < CLUSTER_TIMEOUT, "no core is borrowed");
            run_round(&mut conn);
            rounds += 1;
        }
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
fn no_core_is_borrowed_when_lending_is_off() {
    // The directive takes effect at once, also for cores that sleep.
    let node = ServerProcess::eagledb(&["--shards", "4", "--pool", "none"]);
    let mut conn = RawClient::connect(node.address());
    assert_eq!(text(&conn.call(&["CONFIG", "SET", "lend-cores", "no"])), "OK");
    let before = lent_turns(&mut conn);
    (0..3).for_each(|_| run_round(&mut conn));
    assert_eq!(lent_turns(&mut conn), before);
}

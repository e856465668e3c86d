//! Tests lending: threads run sleeping cores, and their writes there are durable.

use std::{
    thread,
    time::{Duration, Instant},
};

use eagle_resp::Value;
use eagle_tests::{
    cluster::{PATIENCE, text},
    process::{Process, eagledb_path},
    wire::Wire,
};

/// Keys per round, enough that each shard has some.
const KEYS: usize = 16;
/// The script names no key, so it locks all shards.
const SCRIPT: &str = "for key = 0, ARGV[1] - 1 do redis.call('INCR', 'key:' .. key) end";

fn lent_turns(wire: &mut Wire) -> u64 {
    let info = text(&wire.text(&["INFO", "stats"]));
    let field = info.lines().find_map(|line| line.strip_prefix("lent_turns:"));
    field.expect("the field").parse().expect("a number")
}

/// A slow client adds 2 to each key: once by a command, and once by a script.
fn round(wire: &mut Wire) {
    for key in 0..KEYS {
        thread::sleep(Duration::from_millis(1));
        assert!(matches!(wire.text(&["INCR", &format!("key:{key}")]), Value::Integer(_)));
    }
    assert_eq!(wire.text(&["EVAL", SCRIPT, "0", &KEYS.to_string()]), Value::Null);
}

#[test]
fn what_a_borrower_has_written_outlives_the_process() {
    // With `always`, a borrower must leave the sync to the core's own thread.
    for sync in ["everysec", "always"] {
        let arguments = ["--shards", "4", "--sync", sync];
        let mut node = Process::eagledb(&arguments);
        let (mut wire, mut rounds, begun) = (Wire::connect(node.address()), 0, Instant::now());
        while lent_turns(&mut wire) < 100 {
            assert!(begun.elapsed() < PATIENCE, "no core is borrowed");
            round(&mut wire);
            rounds += 1;
        }
        node.signal("KILL");
        node.wait(PATIENCE).expect("it ends");
        let node = Process::start_in(&eagledb_path(), &node.folder(), &arguments);
        let mut wire = Wire::connect(node.address());
        for key in 0..KEYS {
            let value = text(&wire.text(&["GET", &format!("key:{key}")]));
            assert_eq!(value, (2 * rounds).to_string(), "{sync}: key {key}");
        }
    }
}

#[test]
fn no_core_is_borrowed_without_leave() {
    // The directive takes effect at once, also for cores that sleep.
    let node = Process::eagledb(&["--shards", "4", "--pool", "none"]);
    let mut wire = Wire::connect(node.address());
    assert_eq!(text(&wire.text(&["CONFIG", "SET", "lend-cores", "no"])), "OK");
    let before = lent_turns(&mut wire);
    (0..3).for_each(|_| round(&mut wire));
    assert_eq!(lent_turns(&mut wire), before);
}

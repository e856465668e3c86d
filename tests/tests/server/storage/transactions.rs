//! Tests transactions on two shards when a disk fills or fails.
//!
//! The keys b and d are on shard 0, and a and c on shard 1. If the pauses of a test miss the moment
//! that it describes, the transaction runs or is refused as a whole anyway.

use std::time::Duration;

use eagle_resp::RespValue;
use eagle_tests::{
    raw_client::RawClient,
    wait::{wait_for, wait_until},
};

use super::{file_node, ok, restart_in};

const OPTIONS: [&str; 6] =
    ["--shards", "2", "--sync", "always", "--busy-reply-threshold", "3600000"];
const SLOW_SCRIPT: &[u8] = b"redis.call('exists', KEYS[1]) for i = 1, 6e7 do end";

fn pause() {
    std::thread::sleep(Duration::from_millis(50));
}

/// The reply to a read, once that is not refused.
fn integer(conn: &mut RawClient, command: &[&str]) -> i64 {
    wait_for(|| match conn.call(command) {
        RespValue::Integer(integer) => Ok(integer),
        other => Err(format!("{other:?}")),
    })
}

fn has_called(conn: &mut RawClient, command: &str) -> bool {
    let stats = conn.call_raw(&[b"INFO", b"commandstats"]);
    String::from_utf8_lossy(&stats).contains(&format!("cmdstat_{command}:"))
}

#[test]
fn a_command_that_has_begun_finishes_on_a_full_disk() {
    // It has locked one shard, and waits for a script on the other.
    for [locked, awaited, other] in [[b"a", b"b", b"c"], [b"b", b"a", b"d"]] {
        let (node, mut conn) = file_node(&OPTIONS);
        let [mut script, mut writer, mut filler] =
            [(); 3].map(|()| RawClient::connect(node.address()));
        assert_eq!(conn.call(&["MSET", "c", "0", "d", "0"]), ok());
        script.send(&[b"EVAL", SLOW_SCRIPT, b"1", awaited]);
        pause();
        writer.send(&[b"MSET", locked, b"1", awaited, b"1"]);
        pause();
        assert_eq!(conn.call(&["DEBUG", "STORAGE", "FAIL-WRITE", "28"]), ok());
        filler.send(&[b"SET", other, b"1"]);
        pause();
        script.reply().expect("it ends");
        pause();
        assert_eq!(conn.call(&["DEBUG", "STORAGE", "OFF"]), ok());
        let count = if writer.reply().expect("there is space") == ok() { 2 } else { 0 };
        assert_eq!(integer(&mut conn, &["EXISTS", "a", "b"]), count);
    }
}

#[test]
fn a_script_that_has_written_may_read_on_a_full_disk() {
    // Its first write finds no space. A refused read would end it before the second.
    const SCRIPT: &[u8] = b"redis.call('lpop', KEYS[1]) for i = 1, 6e7 do end \
        redis.call('llen', KEYS[1]) redis.call('exists', KEYS[1], KEYS[2]) \
        return redis.call('lpop', KEYS[2])";
    for [first, second] in [[b"a", b"b"], [b"b", b"a"]] {
        let (node, mut conn) = file_node(&OPTIONS);
        let mut script = RawClient::connect(node.address());
        conn.run_pipeline(["RPUSH a 1", "RPUSH b 1"]);
        assert_eq!(conn.call(&["DEBUG", "STORAGE", "FAIL-WRITE", "28"]), ok());
        script.send(&[b"EVAL", SCRIPT, b"2", first, second]);
        wait_until("it reads", || has_called(&mut conn, "llen") || !script.has_no_input());
        pause();
        assert_eq!(conn.call(&["DEBUG", "STORAGE", "OFF"]), ok());
        let is_refused = matches!(script.reply().expect("there is space"), RespValue::Error(_));
        assert_eq!(integer(&mut conn, &["EXISTS", "a", "b"]), 2 * i64::from(is_refused));
    }
}

#[test]
fn a_script_that_cannot_write_does_not_wait_for_a_full_disk() {
    // Its transaction has locked all keys, so other clients would wait too.
    let (node, mut conn) = file_node(&OPTIONS);
    let mut writer = RawClient::connect(node.address());
    assert_eq!(conn.call(&["SET", "b", "0"]), ok());
    assert_eq!(conn.call(&["DEBUG", "STORAGE", "FAIL-WRITE", "28", "0"]), ok());
    writer.send(&[b"SET", b"b", b"1"]);
    assert!(node.wait_for_log("There is no space for a write"), "{}", node.log());
    conn.run_pipeline(["MULTI", "PING"]);
    conn.call(&["EVAL", "return redis.call('get', 'b')", "0"]);
    assert!(matches!(conn.call(&["EXEC"]), RespValue::Array(_)));
    // A sync would have to include the earlier write.
    assert_eq!(conn.call(&["CLIENT", "DURABILITY", "everysec"]), ok());
    assert_eq!(conn.call(&["SET", "a", "1"]), ok());
}

#[test]
fn a_crash_keeps_no_result_of_an_unwritten_value() {
    // The script begins right after a write to b that is too long to be staged. That key is on the
    // client's core, where reads do not wait. With an I/O error, it reads until the shard gives up.
    const SCRIPT: &[u8] = b"redis.call('set', 'a', 0) for i = 1, 3e7 do end \
        local length = redis.call('strlen', 'b') \
        while ARGV[1] == '5' and length > 0 and redis.pcall('strlen', 'b') == length do \
        for i = 1, 1e6 do end end redis.call('incrby', 'a', length)";
    for errno in ["28", "5"] {
        let (node, mut conn) = file_node(&[&OPTIONS[..], &["--lend-cores", "no"]].concat());
        let [mut slow, mut writer, mut script] =
            [(); 3].map(|()| RawClient::connect(node.address()));
        let id = integer(&mut script, &["CLIENT", "ID"]).to_string();
        wait_until("it moves", || conn.call(&["DEBUG", "MOVE-CLIENT", &id, "0"]) == ok());
        assert_eq!(script.call(&["SET", "b", ""]), ok());
        assert_eq!(conn.call(&["DEBUG", "STORAGE", "FAIL-WRITE", errno, "0"]), ok());
        slow.send(&[b"EVAL", SLOW_SCRIPT, b"1", b"b"]);
        pause();
        writer.send(&[b"SET", b"b", &vec![b'x'; 8 << 20]]);
        pause();
        script.send(&[b"EVAL", SCRIPT, b"2", b"a", b"b", errno.as_bytes()]);
        wait_until("it ends", || has_called(&mut conn, "incrby") || !script.has_no_input());
        pause();
        let data_dir = node.dir_handle();
        node.signal("KILL");
        drop(node);
        let (_node, mut conn) = restart_in(&data_dir, &OPTIONS);
        let result = integer(&mut conn, &["INCRBY", "a", "0"]);
        assert!(result <= integer(&mut conn, &["STRLEN", "b"]), "errno {errno}: {result}");
    }
}

//! Tests that hash field expiry survives every kind of restart of a real process.

use std::{
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use eagle_resp::RespValue;
use eagle_tests::{
    process::{ServerProcess, eagledb_path},
    raw_client::RawClient,
};
use tempfile::TempDir;

/// How long a process may take to exit, even on a loaded machine.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The field counts of a packed hash and of a large one.
const SIZES: [(&str, usize); 2] = [("packed", 40), ("large", 1500)];

fn start(dir: &Arc<TempDir>, checkpoint_bytes: &str) -> (ServerProcess, RawClient) {
    let arguments = ["--pool", "file", "--shards", "2", "--checkpoint-bytes", checkpoint_bytes];
    let node = ServerProcess::start_in(&eagledb_path(), dir, &arguments);
    let conn = RawClient::connect(node.address());
    (node, conn)
}

fn now_ms() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970");
    u64::try_from(now.as_millis()).expect("64 bits")
}

/// Sends a command about fields of a hash.
fn field_command(conn: &mut RawClient, command: &[&str], fields: &[String]) -> RespValue {
    let count = fields.len().to_string();
    let mut args = command.to_vec();
    args.extend(["FIELDS", &count]);
    args.extend(fields.iter().map(String::as_str));
    conn.call(&args)
}

/// The fields whose number modulo three is `remainder`.
fn third(size: usize, remainder: usize) -> Vec<String> {
    (0..size)
        .filter(|number| number % 3 == remainder)
        .map(|number| format!("field:{number}"))
        .collect()
}

/// Checks the number of fields of a hash.
fn assert_len(conn: &mut RawClient, key: &str, expected: usize) {
    assert_eq!(conn.call(&["HLEN", key]), RespValue::Integer(expected as i64), "{key}");
}

#[test]
fn fields_keep_their_values_and_expiries_across_restarts() {
    // A third of the fields expire while the server is down, a third later, and a third never.
    // Kills and shutdowns make it recover from the log, from a checkpoint, and from both.
    let dir = Arc::new(TempDir::new().expect("a directory"));
    let later = now_ms() + 1_000_000;
    for (round, signal) in ["KILL", "TERM", "KILL", "KILL", "TERM"].into_iter().enumerate() {
        // The last two rounds write checkpoints while serving.
        let (mut node, mut conn) = start(&dir, if round < 3 { "0" } else { "65536" });
        let soon = now_ms() + 1000;
        for (name, size) in SIZES {
            let key = format!("{name}:{round}");
            let pairs = (0..size)
                .flat_map(|number| [format!("field:{number}"), format!("{round}.{number}")]);
            let args: Vec<String> =
                ["HSET".to_owned(), key.clone()].into_iter().chain(pairs).collect();
            let args: Vec<&str> = args.iter().map(String::as_str).collect();
            assert_eq!(conn.call(&args), RespValue::Integer(size as i64));
            for (remainder, time) in [(0, later + round as u64), (1, soon)] {
                let set = field_command(
                    &mut conn,
                    &["HPEXPIREAT", &key, &time.to_string()],
                    &third(size, remainder),
                );
                let all = |code| {
                    RespValue::Array(vec![RespValue::Integer(code); third(size, remainder).len()])
                };
                // After a stall the time has passed, and the fields are deleted at once.
                assert!(set == all(1) || set == all(2) && now_ms() >= time, "{key}: {set:?}");
            }
            let gone = format!("gone:{name}:{round}");
            conn.call(&[
                "HSETEX",
                &gone,
                "PXAT",
                &soon.to_string(),
                "FIELDS",
                "2",
                "a",
                "1",
                "b",
                "2",
            ]);
        }
        node.signal(signal);
        node.wait(TIMEOUT).expect("it ends");
        std::thread::sleep(Duration::from_millis(soon.saturating_sub(now_ms()) + 1));
        let (mut node, mut conn) = start(&dir, "0");
        for (before, (name, size)) in
            (0..=round).flat_map(|before| SIZES.map(|size| (before, size)))
        {
            let key = format!("{name}:{before}");
            assert_len(&mut conn, &key, size - third(size, 1).len());
            let times = [
                RespValue::Integer((later + before as u64) as i64),
                RespValue::Integer(-2),
                RespValue::Integer(-1),
            ];
            for (remainder, time) in times.into_iter().enumerate() {
                let fields = third(size, remainder);
                let found = field_command(&mut conn, &["HPEXPIRETIME", &key], &fields);
                assert_eq!(
                    found,
                    RespValue::Array(vec![time; fields.len()]),
                    "{key}, round {round}"
                );
            }
            let value = RespValue::Bulk(format!("{before}.3").into_bytes());
            assert_eq!(conn.call(&["HGET", &key, "field:3"]), value, "{key}");
            let gone = format!("gone:{name}:{before}");
            assert_eq!(conn.call(&["HGETALL", &gone]), RespValue::Array(Vec::new()), "{gone}");
        }
        // Keys without remaining fields are removed without being accessed.
        let keys = RespValue::Integer(2 * (round as i64 + 1));
        let deadline = std::time::Instant::now() + TIMEOUT;
        while conn.call(&["DBSIZE"]) != keys {
            assert!(std::time::Instant::now() < deadline, "DBSIZE is {:?}", conn.call(&["DBSIZE"]));
            std::thread::sleep(Duration::from_millis(20));
        }
        node.signal(if round % 2 == 0 { "TERM" } else { "KILL" });
        node.wait(TIMEOUT).expect("it ends");
    }
}

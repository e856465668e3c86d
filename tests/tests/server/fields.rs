//! Tests that hash field expiry survives every kind of restart of a real process.

use std::{
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use eagle_resp::Value;
use eagle_tests::{
    process::{Process, eagledb_path},
    wire::Wire,
};
use tempfile::TempDir;

/// How long a process may take to exit, even on a loaded machine.
const WAIT: Duration = Duration::from_secs(60);
/// The field counts of a packed hash and of a large one.
const SIZES: [(&str, usize); 2] = [("packed", 40), ("large", 1500)];

fn start(folder: &Arc<TempDir>, checkpoint_bytes: &str) -> (Process, Wire) {
    let arguments = ["--pool", "file", "--shards", "2", "--checkpoint-bytes", checkpoint_bytes];
    let node = Process::start_in(&eagledb_path(), folder, &arguments);
    let wire = Wire::connect(node.address());
    (node, wire)
}

fn now_ms() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970");
    u64::try_from(now.as_millis()).expect("64 bits")
}

/// Sends a command about fields of a hash.
fn ask(wire: &mut Wire, command: &[&str], fields: &[String]) -> Value {
    let count = fields.len().to_string();
    let mut words = command.to_vec();
    words.extend(["FIELDS", &count]);
    words.extend(fields.iter().map(String::as_str));
    wire.text(&words)
}

/// The fields whose number modulo three is `rest`.
fn third(size: usize, rest: usize) -> Vec<String> {
    (0..size).filter(|number| number % 3 == rest).map(|number| format!("field:{number}")).collect()
}

/// Checks the number of fields of a hash.
fn assert_len(wire: &mut Wire, key: &str, expected: usize) {
    assert_eq!(wire.text(&["HLEN", key]), Value::Integer(expected as i64), "{key}");
}

#[test]
fn fields_keep_their_values_and_times_over_every_end() {
    // A third of the fields expire while the server is down, a third later, and a third never.
    // Kills and shutdowns make it recover from the log, from a checkpoint, and from both.
    let folder = Arc::new(TempDir::new().expect("a directory"));
    let later = now_ms() + 1_000_000;
    for (round, signal) in ["KILL", "TERM", "KILL", "KILL", "TERM"].into_iter().enumerate() {
        // The last two rounds write checkpoints while serving.
        let (mut node, mut wire) = start(&folder, if round < 3 { "0" } else { "65536" });
        let soon = now_ms() + 2500;
        for (name, size) in SIZES {
            let key = format!("{name}:{round}");
            let pairs = (0..size)
                .flat_map(|number| [format!("field:{number}"), format!("{round}.{number}")]);
            let words: Vec<String> =
                ["HSET".to_owned(), key.clone()].into_iter().chain(pairs).collect();
            let words: Vec<&str> = words.iter().map(String::as_str).collect();
            assert_eq!(wire.text(&words), Value::Integer(size as i64));
            for (rest, time) in [(0, later + round as u64), (1, soon)] {
                let set =
                    ask(&mut wire, &["HPEXPIREAT", &key, &time.to_string()], &third(size, rest));
                assert_eq!(
                    set,
                    Value::Array(vec![Value::Integer(1); third(size, rest).len()]),
                    "{key}"
                );
            }
            let gone = format!("gone:{name}:{round}");
            wire.text(&[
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
        node.wait(WAIT).expect("it ends");
        std::thread::sleep(Duration::from_millis(soon.saturating_sub(now_ms()) + 1));
        let (mut node, mut wire) = start(&folder, "0");
        for (before, (name, size)) in
            (0..=round).flat_map(|before| SIZES.map(|size| (before, size)))
        {
            let key = format!("{name}:{before}");
            assert_len(&mut wire, &key, size - third(size, 1).len());
            let times = [
                Value::Integer((later + before as u64) as i64),
                Value::Integer(-2),
                Value::Integer(-1),
            ];
            for (rest, time) in times.into_iter().enumerate() {
                let fields = third(size, rest);
                let found = ask(&mut wire, &["HPEXPIRETIME", &key], &fields);
                assert_eq!(found, Value::Array(vec![time; fields.len()]), "{key}, round {round}");
            }
            let value = Value::Bulk(format!("{before}.3").into_bytes());
            assert_eq!(wire.text(&["HGET", &key, "field:3"]), value, "{key}");
            let gone = format!("gone:{name}:{before}");
            assert_eq!(wire.text(&["HGETALL", &gone]), Value::Array(Vec::new()), "{gone}");
        }
        // Keys without remaining fields are removed without being accessed.
        let keys = Value::Integer(2 * (round as i64 + 1));
        let until = std::time::Instant::now() + WAIT;
        while wire.text(&["DBSIZE"]) != keys {
            assert!(std::time::Instant::now() < until, "DBSIZE is {:?}", wire.text(&["DBSIZE"]));
            std::thread::sleep(Duration::from_millis(20));
        }
        node.signal(if round % 2 == 0 { "TERM" } else { "KILL" });
        node.wait(WAIT).expect("it ends");
    }
}

//! Tests that hash field expiry survives every kind of restart of a real process.

use std::{sync::Arc, time::Duration};

use eagle_resp::RespValue;
use eagle_tests::{
    clock::TestClock,
    ports::free_port,
    process::{ServerProcess, eagledb_path},
    raw_client::RawClient,
    wait::wait_until,
};
use tempfile::TempDir;

/// How long a process may take to exit, even on a loaded machine.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The field counts of a packed hash and of a large one.
const SIZES: [(&str, usize); 2] = [("packed", 40), ("large", 1500)];

fn start(
    dir: &Arc<TempDir>,
    clock: &TestClock,
    checkpoint_bytes: &str,
) -> (ServerProcess, RawClient) {
    let arguments = ["--shards", "2", "--checkpoint-bytes", checkpoint_bytes];
    let node =
        ServerProcess::start_at(&eagledb_path(), dir, free_port(), &clock.variables(), &arguments)
            .expect("it starts");
    let conn = RawClient::connect(node.address());
    (node, conn)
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
    let clock = TestClock::new();
    let later = clock.now_ms() + 100_000_000;
    for (round, signal) in ["KILL", "TERM", "KILL", "KILL", "TERM"].into_iter().enumerate() {
        // The last two rounds write checkpoints while serving.
        let (mut node, mut conn) = start(&dir, &clock, if round < 3 { "0" } else { "65536" });
        let soon = clock.now_ms() + 1000;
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
                let all_set = vec![RespValue::Integer(1); third(size, remainder).len()];
                assert_eq!(set, RespValue::Array(all_set), "{key}");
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
        clock.advance(Duration::from_millis(1001));
        let (mut node, mut conn) = start(&dir, &clock, "0");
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
        wait_until("the empty hashes are removed", || {
            // Active expiry runs at intervals of the wall clock.
            clock.advance(Duration::from_millis(100));
            conn.call(&["DBSIZE"]) == keys
        });
        node.signal(if round % 2 == 0 { "TERM" } else { "KILL" });
        node.wait(TIMEOUT).expect("it ends");
    }
}

#[test]
fn a_read_on_a_replica_removes_no_field() {
    // Its clock is ahead, so the field has expired only there. The primary then keeps it for good.
    let clocks = [(); 2].map(|()| TestClock::new());
    let servers = clocks.each_ref().map(|it| ServerProcess::eagledb_with(&it.variables(), &[]));
    let [mut primary, mut replica] = servers.each_ref().map(|it| RawClient::connect(it.address()));
    let call =
        |conn: &mut RawClient, line: &str| conn.call_when_ready(&Vec::from_iter(line.split(' ')));
    call(&mut replica, &format!("REPLICAOF 127.0.0.1 {}", servers[0].port()));
    call(&mut primary, "HSET hash field value other value");
    call(&mut primary, "HEXPIRE hash 100 FIELDS 1 field");
    assert_eq!(call(&mut primary, "WAIT 1 0"), RespValue::Integer(1));
    clocks[1].advance(Duration::from_secs(7200));
    let missing = RespValue::Array(vec![RespValue::Integer(-2)]);
    assert_eq!(call(&mut replica, "HTTL hash FIELDS 1 field"), missing);
    call(&mut primary, "HPERSIST hash FIELDS 1 field");
    assert_eq!(call(&mut primary, "WAIT 1 0"), RespValue::Integer(1));
    assert_eq!(call(&mut replica, "HGET hash field"), RespValue::Bulk("value".into()));
}

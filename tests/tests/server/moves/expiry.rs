//! Tests keys and fields whose TTL is extended upstream: by a migration source, a primary, or a
//! tool in import mode. They look expired until the extension arrives, and a full sync must not
//! omit them meanwhile.

use eagle_tests::process::Process;

use super::*;

/// Gives all keys and fields this expiry, in Unix milliseconds.
fn expire_all_at(wire: &mut Wire, time: &str, fields: &[String]) {
    let count = fields.len().to_string();
    let mut large = vec!["HPEXPIREAT", "large", time, "FIELDS", &count];
    large.extend(fields.iter().map(String::as_str));
    let ones = |count| Value::Array(vec![Value::Integer(1); count]);
    assert_eq!(wire.text(&["PEXPIREAT", "string", time]), Value::Integer(1));
    assert_eq!(wire.text(&["PEXPIREAT", "doc", time]), Value::Integer(1));
    assert_eq!(wire.text(&["HPEXPIREAT", "small", time, "FIELDS", "1", "f"]), ones(1));
    assert_eq!(wire.text(&large), ones(fields.len()));
}

fn await_reply(server: &Process, words: &[&str], expected: &Value) {
    let until = Instant::now() + PATIENCE;
    loop {
        let reply = Wire::connect(server.address()).text(words);
        if reply == *expected {
            return;
        }
        assert!(Instant::now() < until, "{words:?}: {reply:?}\n{}", server.log());
        thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn a_full_sync_has_what_only_looks_expired() {
    // Import mode applies commands as the target of a slot migration does, without a race against
    // the clock.
    let target = Process::eagledb(&["--shards", "2", "--import-mode", "yes"]);
    let mut feed = Wire::connect(target.address());
    assert_eq!(text(&feed.text(&["CLIENT", "IMPORT-SOURCE", "ON"])), "OK");
    feed.text(&["FT.CREATE", "i", "PREFIX", "1", "doc", "SCHEMA", "t", "TAG"]);
    feed.text(&["SET", "string", "1"]);
    feed.text(&["HSET", "doc", "t", "a"]);
    feed.text(&["HSET", "small", "f", "1"]);
    let fields: Vec<String> = (0..5000).map(|number| format!("field:{number}")).collect();
    let pairs = fields.iter().flat_map(|field| [&**field, "some bytes of a value"]);
    feed.text(&["HSET", "large"].into_iter().chain(pairs).collect::<Vec<_>>());
    expire_all_at(&mut feed, "1000", &fields);
    let replica = Process::eagledb(&["--shards", "3"]);
    Wire::connect(replica.address()).text(&["REPLICAOF", "127.0.0.1", &target.port().to_string()]);
    feed.text(&["SET", "synced", "1"]);
    await_reply(&replica, &["EXISTS", "synced"], &Value::Integer(1));
    expire_all_at(&mut feed, "32503680000000", &fields);
    for server in [&target, &replica] {
        await_reply(server, &["EXISTS", "string", "doc"], &Value::Integer(2));
        await_reply(server, &["HLEN", "small"], &Value::Integer(1));
        await_reply(server, &["HLEN", "large"], &Value::Integer(5000));
        let found = Value::Array(vec![Value::Integer(1)]);
        await_reply(server, &["FT.SEARCH", "i", "@t:{a}", "LIMIT", "0", "0"], &found);
    }
}

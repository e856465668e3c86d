//! Tests keys and fields whose TTL is extended upstream: by a migration source, a primary, or a
//! tool in import mode. They look expired until the extension arrives, and a full sync must not
//! omit them meanwhile.

use eagle_tests::process::ServerProcess;

use super::*;

/// Gives all keys and fields this expiry, in Unix milliseconds.
fn expire_all_at(conn: &mut RawClient, time: &str, fields: &[String]) {
    let count = fields.len().to_string();
    let mut large = vec!["HPEXPIREAT", "large", time, "FIELDS", &count];
    large.extend(fields.iter().map(String::as_str));
    let ones = |count| RespValue::Array(vec![RespValue::Integer(1); count]);
    assert_eq!(conn.call(&["PEXPIREAT", "string", time]), RespValue::Integer(1));
    assert_eq!(conn.call(&["PEXPIREAT", "doc", time]), RespValue::Integer(1));
    assert_eq!(conn.call(&["HPEXPIREAT", "small", time, "FIELDS", "1", "f"]), ones(1));
    assert_eq!(conn.call(&large), ones(fields.len()));
}

fn await_reply(server: &ServerProcess, args: &[&str], expected: &RespValue) {
    let deadline = Instant::now() + CLUSTER_TIMEOUT;
    loop {
        let reply = RawClient::connect(server.address()).call(args);
        if reply == *expected {
            return;
        }
        assert!(Instant::now() < deadline, "{args:?}: {reply:?}\n{}", server.log());
        thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn a_full_sync_has_what_only_looks_expired() {
    // Import mode applies commands as the target of a slot migration does, without a race against
    // the clock.
    let target = ServerProcess::eagledb(&["--shards", "2", "--import-mode", "yes"]);
    let mut importer = RawClient::connect(target.address());
    assert_eq!(text(&importer.call(&["CLIENT", "IMPORT-SOURCE", "ON"])), "OK");
    importer.call(&["FT.CREATE", "i", "PREFIX", "1", "doc", "SCHEMA", "t", "TAG"]);
    importer.call(&["SET", "string", "1"]);
    importer.call(&["HSET", "doc", "t", "a"]);
    importer.call(&["HSET", "small", "f", "1"]);
    let fields: Vec<String> = (0..5000).map(|number| format!("field:{number}")).collect();
    let pairs = fields.iter().flat_map(|field| [&**field, "some bytes of a value"]);
    importer.call(&["HSET", "large"].into_iter().chain(pairs).collect::<Vec<_>>());
    expire_all_at(&mut importer, "1000", &fields);
    let replica = ServerProcess::eagledb(&["--shards", "3"]);
    RawClient::connect(replica.address()).call(&[
        "REPLICAOF",
        "127.0.0.1",
        &target.port().to_string(),
    ]);
    importer.call(&["SET", "synced", "1"]);
    await_reply(&replica, &["EXISTS", "synced"], &RespValue::Integer(1));
    expire_all_at(&mut importer, "32503680000000", &fields);
    for server in [&target, &replica] {
        await_reply(server, &["EXISTS", "string", "doc"], &RespValue::Integer(2));
        await_reply(server, &["HLEN", "small"], &RespValue::Integer(1));
        await_reply(server, &["HLEN", "large"], &RespValue::Integer(5000));
        let found = RespValue::Array(vec![RespValue::Integer(1)]);
        await_reply(server, &["FT.SEARCH", "i", "@t:{a}", "LIMIT", "0", "0"], &found);
    }
}

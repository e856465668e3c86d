//! Tests that a read removes nothing, and that a writable replica keeps its writes to itself.

use eagle_resp::RespValue;
use eagle_tests::{cluster, process::ServerProcess, raw_client::RawClient};

use super::{DEBUG, await_offset, number, wait_until};

fn text(value: &RespValue) -> String {
    if let RespValue::Integer(number) = value { number.to_string() } else { cluster::text(value) }
}

fn call(server: &ServerProcess, line: &str) -> String {
    text(&RawClient::connect(server.address()).call(&Vec::from_iter(line.split(' '))))
}

fn start_replica(primary: &ServerProcess, shards: &str, options: &[&str]) -> ServerProcess {
    let of = format!("127.0.0.1 {}", primary.port());
    let own = ["--pool", "none", "--shards", shards, "--replicaof", &of];
    let replica = ServerProcess::eagledb(&[&DEBUG[..], &own, options].concat());
    await_offset(&replica, 0);
    replica
}

/// A primary without active expiry.
fn start_primary(shards: &str, options: &[&str]) -> ServerProcess {
    let primary = ServerProcess::eagledb(&[&DEBUG[..], &["--shards", shards], options].concat());
    RawClient::connect(primary.address()).call_when_ready(&["DBSIZE"]);
    assert_eq!(call(&primary, "DEBUG SET-ACTIVE-EXPIRE 0"), "OK");
    primary
}

fn run(server: &ServerProcess, lines: &[&str]) {
    for line in lines {
        let reply = RawClient::connect(server.address()).call(&Vec::from_iter(line.split(' ')));
        assert!(!matches!(reply, RespValue::Error(_)), "{line}: {reply:?}");
    }
}

/// Waits until the TTLs of 1 ms that were set so far are over.
fn await_expiry(server: &ServerProcess) {
    run(server, &["SET clock 1 PX 2"]);
    wait_until(server, "time passes", || call(server, "EXISTS clock") == "0");
}

#[test]
fn an_expired_key_is_removed_after_the_transaction_that_has_read_it() {
    // On each path. A single read is followed by the removal at once.
    for (shards, lends) in [("1", "yes"), ("4", "yes"), ("4", "no")] {
        let primary = start_primary(shards, &["--lend-cores", lends]);
        let replica = start_replica(&primary, "1", &[]);
        run(&primary, &["SET a 1 PX 1", "SET b 1 PX 1", "HSETEX h PX 1 FIELDS 1 f 1"]);
        await_expiry(&primary);
        let mut conn = RawClient::connect(primary.address());
        assert_eq!(conn.call(&["GET", "a"]), RespValue::Null);
        assert_eq!(text(&conn.call(&["DBSIZE"])), "2");
        for line in ["MULTI", "SET new 1", "EXISTS b", "HLEN h", "DBSIZE"] {
            conn.call(&Vec::from_iter(line.split(' ')));
        }
        let RespValue::Array(replies) = conn.call(&["EXEC"]) else { panic!("it runs") };
        assert_eq!(Vec::from_iter(replies.iter().map(text)), ["OK", "0", "0", "3"]);
        assert_eq!(text(&conn.call(&["DBSIZE"])), "1");
        wait_until(&replica, "it gets the removals", || call(&replica, "GET new") == "1");
        wait_until(&replica, "it gets the removals", || call(&replica, "DBSIZE") == "1");
    }
}

#[test]
fn a_write_on_a_replica_leaves_its_expired_sources() {
    // The primary may have extended their TTLs. The destinations are on all shards.
    let sources = [
        ("string", "SET string 1"),
        ("set", "SADD set 1"),
        ("zset", "GEOADD zset 1 1 a"),
        ("hll", "PFADD hll 1"),
        ("weight1", "SET weight1 1"),
    ];
    let writes = [
        "COPY string @",
        "COPY string string DB 1",
        "BITOP OR @ string string",
        "SUNIONSTORE @ set",
        "SINTERSTORE @ kept set",
        "SDIFFSTORE @ kept set",
        "SORT set STORE @",
        "SORT kept BY weight* GET weight* STORE @",
        "ZUNIONSTORE @ 2 zset set",
        "ZRANGESTORE @ zset 0 -1",
        "GEORADIUS zset 1 1 1 km STORE @",
        "GEOSEARCHSTORE @ zset FROMLONLAT 1 1 BYRADIUS 1 km",
        "PFMERGE @ hll",
    ];
    for (shards, lends) in [("1", "yes"), ("4", "yes"), ("4", "no")] {
        let primary = start_primary("1", &[]);
        let options = ["--replica-read-only", "no", "--lend-cores", lends];
        let replica = start_replica(&primary, shards, &options);
        for (key, line) in sources {
            run(&primary, &[line, &format!("PEXPIRE {key} 1")]);
        }
        run(&primary, &["SADD kept 1"]);
        await_expiry(&primary);
        await_offset(&replica, number(&primary, "master_repl_offset"));
        for (write, nth) in writes.iter().flat_map(|write| (0..8).map(move |nth| (write, nth))) {
            let destination = format!("to{nth}");
            run(&replica, &[&write.replace('@', &destination), &format!("DEL {destination}")]);
            assert_eq!(call(&replica, "DBSIZE"), "6", "{write} on {shards} shards");
        }
        // A source that is also the destination is replaced.
        run(&replica, &["SUNIONSTORE set set kept"]);
        assert_eq!([call(&replica, "TTL set"), call(&replica, "DBSIZE")], ["-1", "6"]);
    }
}

#[test]
fn the_replicas_of_a_writable_replica_get_only_the_writes_of_its_primary() {
    // Also those that a client has made first. They get the others after a promotion.
    let primary = start_primary("1", &[]);
    let middle = start_replica(&primary, "4", &["--replica-read-only", "no"]);
    let last = start_replica(&middle, "2", &[]);
    let await_write = |value: &str| {
        run(&primary, &[&format!("SET mark {value}")]);
        wait_until(&last, "it follows", || call(&last, "GET mark") == value);
    };
    run(&primary, &["MSET a 1 b 1 c 1 d 1"]);
    await_write("1");
    let script = "EVAL return(redis.call('incr',KEYS[1])) 1 counter";
    run(&middle, &["FLUSHALL", "MSET own 1 other 1", "RENAME own x", "COPY x y", script]);
    run(&middle, &["SADD set 1"]);
    run(&primary, &["DEL a", "DEL b c", "SADD set 1"]);
    await_write("2");
    let digests = || [&primary, &middle, &last].map(|server| call(server, "DEBUG DIGEST"));
    wait_until(&last, "it equals the primary", || digests()[0] == digests()[2]);
    assert_eq!(number(&middle, "sync_full"), 1);
    run(&middle, &["REPLICAOF NO ONE"]);
    wait_until(&last, "it gets all keys", || digests()[1] == digests()[2]);
}

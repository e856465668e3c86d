//! Snapshots and removals of values that are larger than `maxmemory`.

use std::fs;

use eagle_resp::RespValue;
use eagle_tests::cluster::text;

use super::{TieredServer, assert_no_stalls, call_all, write_all};

#[test]
fn more_than_fits_in_memory_can_be_removed_at_once() {
    // A command may fetch 4 MiB from each shard. These need more.
    let mut server = TieredServer::start("--shards 2 --maxmemory 8mb");
    let value = "v".repeat(20_000);
    let keys: String = (0..800).map(|key| format!(" {key}")).collect();
    let cases = [
        ("RPUSH list ", "LTRIM list -1 -1", "LLEN list"),
        ("XADD stream * field ", "XTRIM stream MAXLEN 1", "XLEN stream"),
        ("XADD stream * field ", "XADD stream MAXLEN 1 * field value", "XLEN stream"),
        ("ZADD ranking # #", "ZREMRANGEBYRANK ranking 1 -1", "ZCARD ranking"),
        ("SET # ", &format!("DEL{keys}"), "EXISTS 0 799 800"),
    ];
    for (write, removal, count) in cases {
        write_all(&mut server.conn, (0..=800).map(|n| write.replace('#', &n.to_string()) + &value));
        server.expect_ok("DEBUG COLD NOW");
        let reply = server.call(removal);
        assert!(!matches!(reply, RespValue::Error(_)), "{removal:.30}: {}", text(&reply));
        assert_eq!(server.call(count), RespValue::Integer(1), "{count}");
    }
    assert_no_stalls(&mut server.conn);
    server.process.signal("KILL");
    server.start_again();
    assert_eq!(server.call("DBSIZE"), RespValue::Integer(4));
    for (.., count) in cases {
        assert_eq!(server.call(count), RespValue::Integer(1), "{count} after a crash");
    }
}

#[test]
fn a_snapshot_reads_a_cold_collection_in_file_order() {
    // In the order of its hash table, each member would cost a read of the disk. The snapshot shows
    // the order in which they were read.
    let mut server = TieredServer::start("--shards 1 --maxmemory 8mb");
    let members = |batch| (0..1000).map(move |n| format!(" member:{:05}", batch * 1000 + n));
    let lines = (0..40).map(|batch| format!("SADD set{}", members(batch).collect::<String>()));
    write_all(&mut server.conn, lines);
    server.expect_ok("DEBUG COLD NOW");
    server.expect_ok("SAVE");
    let file = fs::read(server.process.dir().join("snapshots/dump.rdb")).expect("a snapshot");
    let found: Vec<_> = file.windows(12).filter(|bytes| bytes.starts_with(b"member:")).collect();
    let jumps = found.windows(2).filter(|pair| pair[0] > pair[1]).count();
    assert!(found.len() == 40_000 && jumps < 100, "{jumps} jumps in {} members", found.len());
}

/// A server on which a command may fetch 4 MiB from each shard, with twice as much cold data from
/// 400 writes. In `write`, `#` stands for the number of each.
fn server_beyond_fetch_limit(write: &str) -> TieredServer {
    let mut server = TieredServer::start("--shards 4 --maxmemory 16mb");
    let value = "v".repeat(20_000);
    write_all(&mut server.conn, (0..400).map(|n| write.replace('#', &n.to_string()) + &value));
    server.call("WAITAOF 1 0 0");
    server.expect_ok("DEBUG COLD ALL");
    server
}

#[test]
fn a_refused_read_of_several_streams_delivers_nothing() {
    // The entries of one stream exceed the limit. The others are on other shards.
    let mut server = server_beyond_fetch_limit("XADD a * field ");
    for key in ["a", "b", "c", "d"] {
        server.call(&format!("XADD {key} * field value"));
        server.expect_ok(&format!("XGROUP CREATE {key} g 0"));
    }
    let reply = server.call("XREADGROUP GROUP g c NOACK STREAMS a b c d > > > >");
    assert!(matches!(reply, RespValue::Error(line) if line.starts_with(b"OOM")));
    let reply = server.call("XREADGROUP GROUP g c NOACK STREAMS b c d > > >");
    assert!(matches!(reply, RespValue::Array(streams) if streams.len() == 3));
}

#[test]
fn a_write_to_several_shards_is_not_refused_in_part() {
    // The old values on one shard exceed the limit, and no lock request has fetched them.
    let mut server = server_beyond_fetch_limit("SET {a}# ");
    let pairs: String = (0..400).map(|n| format!(" {{a}}{n} 1")).collect();
    server.expect_ok(&format!("EVAL return^redis.call('MSET',unpack(ARGV)) 0 b 1 c 1 d 1{pairs}"));
    for key in ["{a}0", "b", "c", "d"] {
        assert_eq!(text(&server.call(&format!("GET {key}"))), "1", "{key}");
    }
}

#[test]
fn a_watch_aborts_a_transaction_whose_keys_exceed_the_fetch_limit() {
    // The lock request cannot fetch all keys, which does not refuse a transaction of reads.
    let mut server = server_beyond_fetch_limit("SET {a}# ");
    server.expect_ok("WATCH {a}0");
    server.expect_ok("SET {a}0 changed");
    server.expect_ok("MULTI");
    call_all(&mut server.conn, (0..400).map(|n| format!("STRLEN {{a}}{n}")));
    assert_eq!(server.call("EXEC"), RespValue::Null);
}

#[test]
fn small_records_among_large_ones_do_not_exceed_the_fetch_limit() {
    // By the mean size of the records around them, these 400 bytes are twice the limit.
    let mut server = TieredServer::start("--shards 4 --maxmemory 16mb");
    let value = "v".repeat(40_000);
    write_all(&mut server.conn, (0..400).map(|n| format!("MSET {{a}}{n} 1 {{a}}:{n} {value}")));
    server.call("WAITAOF 1 0 0");
    server.expect_ok("DEBUG COLD ALL");
    let keys: String = (0..400).map(|n| format!(" {{a}}{n}")).collect();
    let values = (0..400).map(|_| RespValue::Bulk("1".into())).collect();
    assert_eq!(server.call(&format!("MGET{keys}")), RespValue::Array(values));
    assert_no_stalls(&mut server.conn);
}

//! Old, large and refused values of Redis' modules, and the stream that a Redis replica gets.

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    net::TcpStream,
    sync::Arc,
};

use eagle_resp::RespValue;
use eagle_shard::rdb::format::put_number;
use eagle_tests::{
    cluster::text,
    fuzz::crc64,
    process::{ServerProcess, eagledb_path, run_eagledb},
    raw_client::RawClient,
    wait::{TIMEOUT, wait_until},
};

use super::{await_offset, call, fixture::tag_of_shard, info, replicate, run, start};
use crate::search_import::follow;

/// The ids of module types, with version 0.
const SERIES: u64 = 0x4d20_c1f9_360f_1000;
const T_DIGEST: u64 = 0x4c32_12f9_360f_1000;

/// A module value after its type byte. A field is an integer, a double with a point, or a string
/// after a quote.
fn module_value(id: u64, fields: &str) -> Vec<u8> {
    let mut out = Vec::new();
    put_number(&mut out, id);
    for field in fields.split_whitespace() {
        if let Some(string) = field.strip_prefix('\'') {
            out.extend([5, string.len() as u8].into_iter().chain(string.bytes()));
        } else if let Ok(number) = field.parse() {
            out.push(2);
            put_number(&mut out, number);
        } else {
            out.push(4);
            out.extend(field.parse::<f64>().expect("a double").to_le_bytes());
        }
    }
    out.push(0);
    out
}

fn snapshot(values: &[(&str, Vec<u8>)]) -> Vec<u8> {
    let keys = values
        .iter()
        .flat_map(|(key, value)| [&[7, key.len() as u8], key.as_bytes(), value].concat());
    b"REDIS0012\xfe\x00".iter().copied().chain(keys).chain([0xff]).chain([0; 8]).collect()
}

fn restore(conn: &mut RawClient, key: &str, value: &[u8]) -> String {
    let mut payload = [&[7], value, &[10, 0]].concat();
    payload.extend(crc64(&payload).to_le_bytes());
    text(&conn.command(&[b"RESTORE", key.as_bytes(), b"0", &payload, b"REPLACE"]))
}

#[test]
fn a_rule_of_each_encoding_version_keeps_its_open_bucket() {
    // The bucket at 10 has had the values 9 and 7, and gets 8. The layouts are built here.
    let server = start(&[]);
    let mut conn = RawClient::connect(server.address());
    for version in 2..=9 {
        let only = |versions: std::ops::Range<u64>, fields: &'static str| {
            if versions.contains(&version) { fields } else { "" }
        };
        let series = |source: &str, rules: &str| {
            let (policy, ignore) = (only(3..10, "0"), only(8..10, "0 0.0"));
            let fields = format!("'k 0 4096 1 0 0.0 0 {policy} {source} {ignore} 0 {rules} 0");
            module_value(SERIES + version, &fields)
        };
        for (kind, state, flag, result) in [
            (1, "-1.7976931348623157e308 7.0", only(0..6, "'\0"), "7"),
            (2, "9.0 1.7976931348623157e308", only(0..6, "'\0"), "9"),
            (3, "16.0", only(3..7, "0"), "24"),
            (4, "16.0 2.0", only(4..10, "0"), "8"),
            (5, "2.0", only(3..7, "0"), "3"),
            (6, "9.0", only(3..10, "0"), "9"),
            (8, "9.0 7.0", only(0..6, "'\0"), "2"),
        ] {
            let (alignment, is_open) = (only(6..10, "0"), only(9..10, "1"));
            let rule = format!("1 'to 10 {alignment} {kind} 10 {is_open} {state} {flag}");
            assert_eq!(restore(&mut conn, "from", &series("0", &rule)), "OK", "{version}: {rule}");
            assert_eq!(restore(&mut conn, "to", &series("1 'from", "0")), "OK");
            conn.run_pipeline(["TS.MADD from 15 8 from 20 0"]);
            let sample = vec![RespValue::Integer(10), RespValue::Simple(result.into())];
            assert_eq!(conn.call(&["TS.GET", "to"]), RespValue::Array(sample), "{version}: {rule}");
        }
    }
    // The first two versions have single samples.
    for (version, encoding) in [(0, ""), (1, "0")] {
        let fields = format!("'k 0 360 {encoding} 1 'a 'b 0 2 5 1.5 6 2.5");
        assert_eq!(restore(&mut conn, "old", &module_value(SERIES + version, &fields)), "OK");
        assert_eq!(conn.call(&["TS.DEL", "old", "5", "6"]), RespValue::Integer(2));
    }
}

#[test]
fn each_refused_key_is_named_with_its_reason() {
    // By `snapshot verify`, and by `skip-unknown` if the log may have names. By default it may not.
    let dump = snapshot(&[
        ("alien", module_value(0, "1")),
        ("newer", module_value(SERIES + 99, "1")),
        ("broken", module_value(T_DIGEST, "100.0 1.0 2.0 610 5 0 0 5.0 0.0")),
        ("fine", module_value(T_DIGEST, "20000.0 4.5 4.5 120010 0 1 0 0.0 1.0")),
    ]);
    let reasons = [
        "key 'alien' (AAAAAAAAA): EagleDB has no type for it",
        "key 'newer' (TSDB-TYPE): its encoding version 99 is not supported",
        "key 'broken' (TDIS-TYPE): its centroids are malformed or out of range",
    ];
    let file = tempfile::NamedTempFile::new().expect("a file");
    fs::write(&file, &dump).expect("it is written");
    let path = file.path().to_str().expect("text");
    let (code, listed) = run_eagledb(&["snapshot", "verify", path]);
    assert_eq!((code, listed.lines().count()), (0, 4), "{listed}");
    let skipping = start(&[
        "--load-snapshot",
        path,
        "--skip-unknown",
        "yes",
        "--hide-user-data-from-log",
        "no",
    ]);
    for reason in reasons {
        assert!(listed.contains(reason) && skipping.wait_for_log(reason), "{reason}: {listed}");
    }
    assert_eq!(call(skipping.address(), "TDIGEST.MAX fine"), "4.5");
    let (replica, _primary) = follow::<&str>(dump, &[], &[]);
    assert!(replica.wait_for_log(&reasons[0].replace("alien", "(redacted)")), "{}", replica.log());
    assert!(!replica.log().contains("broken"), "{}", replica.log());
}

#[test]
fn large_filters_are_loaded_in_chunks() {
    // Each has a sub-filter with runs of random bytes and of zeros, and the first has grown.
    let primary = start(&[]);
    let (mut conn, mut rng) = (RawClient::connect(primary.address()), fastrand::Rng::with_seed(1));
    conn.run_pipeline([
        "BF.RESERVE BF 0.001 8 EXPANSION 32768",
        "BF.MADD BF 1 2 3 4 5 6 7 8 9 10",
        "CF.RESERVE CF 500000",
        "EXPIRE CF 1000000",
    ]);
    for (key, end) in ["BF", "CF"].into_iter().flat_map(|key| [(key, "150100"), (key, "450001")]) {
        let data: Vec<u8> = (0..150_000).map(|_| rng.u8(..)).collect();
        let name = format!("{key}.LOADCHUNK");
        let reply = conn.command(&[name.as_bytes(), key.as_bytes(), end.as_bytes(), &data]);
        assert_eq!(text(&reply), "OK");
    }
    let replica = start(&["--shards", "3"]);
    replicate(&replica, &primary);
    await_offset(&replica, info(&primary, "master_repl_offset"));
    assert_eq!(call(replica.address(), "DEBUG DIGEST"), call(primary.address(), "DEBUG DIGEST"));
}

#[test]
fn oversized_sketches_wait_until_an_upgrade_is_finalized() {
    // The previous release could neither load nor replicate them.
    let dir = Arc::new(tempfile::tempdir().expect("a directory"));
    fs::write(dir.path().join("eagle.features"), "1\n").expect("a file");
    let server = ServerProcess::start_in(&eagledb_path(), &dir, &["--pool", "file"]);
    let mut conn = RawClient::connect(server.address());
    let digest = module_value(T_DIGEST, "20000.0 4.5 4.5 120010 0 1 0 0.0 1.0");
    let lines = ["BF.RESERVE bloom 0.001 300000000", "CF.RESERVE cuckoo 1000000000"];
    assert!(restore(&mut conn, "digest", &digest).contains("upgrade finalize"));
    assert!(lines.iter().all(|line| call(server.address(), line).contains("Insufficient memory")));
    // Its second sub-filter has 581 MiB.
    run(&server, "BF.RESERVE grown 1e-300 103 EXPANSION 32768");
    conn.run_pipeline((0..103).map(|item| format!("BF.ADD grown {item}")));
    assert_eq!(call(server.address(), "BF.ADD grown more"), "ERR problem inserting into filter");

    run(&server, "UPGRADE FINALIZE");
    // Growth does not depend on the version, which a replica may learn later.
    assert_eq!(call(server.address(), "BF.ADD grown more"), "ERR problem inserting into filter");
    assert_eq!(restore(&mut conn, "digest", &digest), "OK");
    lines.iter().for_each(|line| run(&server, line));
    for line in ["BF.ADD bloom a", "BF.EXISTS bloom a", "CF.ADD cuckoo a"] {
        assert_eq!(call(server.address(), line), "Integer(1)", "{line}");
    }
}

#[test]
fn a_redis_replica_gets_only_forms_that_it_accepts() {
    // A small and a large sketch are copied within a shard and to another, also in a transaction.
    let (primary, replica) = (start(&[]), start(&[]));
    replicate(&replica, &primary);
    await_offset(&replica, 0);
    let mut redis = TcpStream::connect(primary.address()).expect("a connection");
    redis
        .set_read_timeout(Some(TIMEOUT))
        .and_then(|()| redis.write_all(b"SYNC\r\n"))
        .expect("sent");
    wait_until("it is online", || {
        call(primary.address(), "INFO replication").matches("state=online").count() == 2
    });
    let (mut conn, tags) = (RawClient::connect(primary.address()), [0, 1].map(tag_of_shard));
    for (source, capacity) in [100, 1_000_000].map(|it| (format!("{}{it}", tags[0]), it)) {
        let items = Vec::from_iter((0..400).map(|item| item.to_string())).join(" ");
        conn.run_pipeline([format!("BF.INSERT {source} CAPACITY {capacity} ITEMS {items}")]);
        for copy in tags.each_ref().map(|tag| format!("{tag}{capacity}:new")) {
            assert_eq!(conn.call(&["COPY", &source, &copy, "DB", "1"]), RespValue::Integer(1));
            conn.run_pipeline(["MULTI".to_owned(), format!("COPY {source} {copy}")]);
            assert_eq!(text(&conn.call(&["EXEC"])), "Array([Integer(1)])");
        }
    }
    conn.run_pipeline(["TS.ADD s 1 .5", "TS.MADD s 2 +6", "JSON.SET j $ [2049] FPHA FP16"]);
    conn.run_pipeline(["COPY j document", "SET the-end 1"]);
    let lines = BufReader::new(redis).split(b'\n').map(|line| line.expect("the stream"));
    let words = lines.map(|line| String::from_utf8_lossy(&line).trim().to_uppercase());
    let words: Vec<_> = words.take_while(|word| word != "THE-END").collect();
    let count = |wanted| words.iter().filter(|word| *word == wanted).count();
    assert_eq!(["RESTORE", "COPY", "0.5", "[2048.0]"].map(count), [8, 1, 1, 1]);
    assert_eq!([".5", "+6", "FPHA"].map(count), [0; 3]);
    await_offset(&replica, info(&primary, "master_repl_offset"));
    assert_eq!(call(replica.address(), "DEBUG DIGEST"), call(primary.address(), "DEBUG DIGEST"));
}

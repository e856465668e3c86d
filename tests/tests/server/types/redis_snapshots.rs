//! Loads what Redis 8.8 has written with RedisBloom and RedisTimeSeries 8.8.0.
//!
//! Each case of `fixtures/redis-modules/cases.json.xz` has a snapshot in base64 (`rdb`), `reads`
//! with Redis' `replies`, and further `writes` with the `later_replies` to the same reads. Strings
//! are bytes in Latin-1.

use std::process::Command;

use base64::{Engine, prelude::BASE64_STANDARD};
use eagle_resp::RespValue;
use eagle_shard::rdb::snapshot::{KeyContent, RdbItem, RdbParser};
use eagle_tests::{cluster::text, raw_client::RawClient};
use serde_json::Value;

use super::start;

fn items(value: &Value) -> &[Value] {
    value.as_array().expect("an array")
}

fn bytes(value: &Value) -> Vec<u8> {
    match value {
        Value::String(latin1) => latin1.chars().map(|char| char as u8).collect(),
        number => number.to_string().into_bytes(),
    }
}

fn send(conn: &mut RawClient, command: &Value) -> RespValue {
    let args: Vec<_> = items(command).iter().map(bytes).collect();
    conn.command(&Vec::from_iter(args.iter().map(Vec::as_slice)))
}

/// The first difference of two replies. Numbers in strings may differ by a share of `tolerance`.
fn difference(ours: &RespValue, theirs: &Value, tolerance: f64) -> Option<String> {
    let is_equal = match (ours, theirs) {
        (RespValue::Array(ours), Value::Array(theirs)) if ours.len() == theirs.len() => {
            // How a t-digest stores its observations is internal.
            let is_internal = |name: &str| {
                ["nodes", "weight", "compressions", "usage"].iter().any(|end| name.ends_with(end))
            };
            return (0..ours.len())
                .filter(|at| *at == 0 || !theirs[at - 1].as_str().is_some_and(is_internal))
                .find_map(|at| difference(&ours[at], &theirs[at], tolerance));
        }
        (RespValue::Integer(ours), _) => theirs == ours,
        (RespValue::Null, _) => theirs.is_null(),
        (RespValue::Bulk(string) | RespValue::Simple(string), Value::String(other)) => {
            let numbers = text(ours).parse::<f64>().ok().zip(other.parse::<f64>().ok());
            *string == bytes(theirs)
                || numbers.is_some_and(|(a, b)| (a - b).abs() <= tolerance * b.abs())
        }
        _ => false,
    };
    (!is_equal).then(|| format!("{:.200}, not {:.200}", text(ours), theirs.to_string()))
}

fn load(conn: &mut RawClient, snapshot: &[u8]) {
    assert_eq!(text(&conn.call(&["FLUSHALL"])), "OK");
    let mut parser = RdbParser::new(snapshot).expect("a snapshot");
    loop {
        match parser.next().expect("it is whole") {
            RdbItem::Key(key) => {
                let KeyContent::Payload(payload) = &key.value else { panic!("{key:?}") };
                assert_eq!(text(&conn.command(&[b"RESTORE", &key.name, b"0", payload])), "OK");
            }
            RdbItem::End { .. } => return,
            item => assert!(matches!(item, RdbItem::Aux { .. } | RdbItem::Database(0)), "{item:?}"),
        }
    }
}

#[test]
fn the_values_of_real_modules_continue_as_in_redis() {
    // Rules may lead to another shard.
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/fixtures/redis-modules/cases.json.xz");
    let json = Command::new("xz").args(["-dc", path]).output().expect("xz runs").stdout;
    let cases: Vec<Value> = serde_json::from_slice(&json).expect("JSON");
    assert_eq!(cases.len(), 63);
    let server = start(&["--shards", "3"]);
    let (mut conn, mut found) = (RawClient::connect(server.address()), Vec::new());
    for case in &cases {
        let name = case["name"].as_str().expect("a name");
        let tolerance = if name.starts_with("tdigest") { 0.02 } else { 1e-9 };
        load(&mut conn, &BASE64_STANDARD.decode(bytes(&case["rdb"])).expect("base64"));
        for (writes, stage) in [(&[][..], "replies"), (items(&case["writes"]), "later_replies")] {
            writes.iter().for_each(|write| drop(send(&mut conn, write)));
            for (read, reply) in items(&case["reads"]).iter().zip(items(&case[stage])) {
                let differs = difference(&send(&mut conn, read), reply, tolerance);
                found.extend(differs.map(|how| format!("{name}, {stage}, {}: {how}", read[0])));
            }
        }
    }
    let expected = [
        // Redis has cut the item off at its zero byte, so the snapshot has another item.
        "topk binary, later_replies, \"TOPK.LIST\": \
         Array([Bulk([97, 0, 98]), Integer(2), Bulk([97]), Integer(1)]), not [\"a\",2]",
        // Redis does not see a single observation until another follows.
        "tdigest 1, replies, \"TDIGEST.QUANTILE\": 107.57714171864546, not \"nan\"",
    ];
    assert_eq!(found, expected);
}

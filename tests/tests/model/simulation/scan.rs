//! `SCAN` over several shards.

use eagle_node::origin::ConnId;
use eagle_resp::RespValue;
use eagle_tests::{
    seeds,
    sim::{SimNode, SimParams},
};

use super::{params, request};

/// Sends a `SCAN` and returns the cursor and the keys.
fn scan(sim: &mut SimNode, at: (usize, ConnId), args: &[&str]) -> (String, Vec<String>) {
    let text = |value: &RespValue| match value {
        RespValue::Bulk(text) => String::from_utf8(text.clone()).expect("text"),
        other => panic!("a text, not {other:?}"),
    };
    match &request(sim, at, args) {
        RespValue::Array(parts) => match &parts[..] {
            [cursor, RespValue::Array(keys)] => (text(cursor), keys.iter().map(text).collect()),
            parts => panic!("a cursor and keys, not {parts:?}"),
        },
        other => panic!("a cursor and keys, not {other:?}"),
    }
}

#[test]
fn a_scan_continues_across_shards_until_count_is_reached() {
    // As in Redis, one call suffices for a few keys, whichever shards they are on. In a larger
    // database each call but the last examines at least COUNT keys, even if few match.
    const KEYS: usize = 300;
    const COUNT: usize = 20;
    for seed in seeds(0..30) {
        let mut sim = SimNode::new(SimParams { cores: 1 + (seed % 4) as u16, ..params(seed) });
        let at = sim.connect(0);
        assert_eq!(scan(&mut sim, at, &["SCAN", "0"]), ("0".into(), vec![]), "EAGLE_SEED={seed}");
        for few in 1..=5 {
            request(&mut sim, at, &["SET", &format!("key:{few}"), "v"]);
            let (cursor, keys) = scan(&mut sim, at, &["SCAN", "0"]);
            assert_eq!((&*cursor, keys.len()), ("0", few), "EAGLE_SEED={seed}");
        }
        for key in 0..KEYS {
            request(&mut sim, at, &["SET", &format!("key:{key}"), "v"]);
        }
        for (pattern, matching) in [("*", KEYS), ("key:?5", 9)] {
            let (mut cursor, mut calls, mut seen) = ("0".to_owned(), 0, Vec::new());
            while calls == 0 || cursor != "0" {
                let args = ["SCAN", &cursor, "MATCH", pattern, "COUNT", &COUNT.to_string()];
                let (next, keys) = scan(&mut sim, at, &args);
                let is_enough = next == "0" || pattern != "*" || keys.len() >= COUNT;
                assert!(is_enough, "EAGLE_SEED={seed}: {} keys up to {next}", keys.len());
                seen.extend(keys);
                (cursor, calls) = (next, calls + 1);
            }
            assert!(calls <= KEYS / COUNT + 1, "EAGLE_SEED={seed}: {calls} calls");
            seen.sort();
            seen.dedup();
            assert_eq!(seen.len(), matching, "EAGLE_SEED={seed}: {pattern}");
        }
    }
}

//! `SCAN` over several shards.

use eagle_node::origin::ConnId;
use eagle_resp::Value;
use eagle_tests::{
    seeds,
    sim::{Plan, Sim},
};

use super::{ask, plan};

/// Sends a `SCAN` and returns the cursor and the keys.
fn scan(sim: &mut Sim, at: (usize, ConnId), words: &[&str]) -> (String, Vec<String>) {
    let text = |value: &Value| match value {
        Value::Bulk(text) => String::from_utf8(text.clone()).expect("text"),
        other => panic!("a text, not {other:?}"),
    };
    match &ask(sim, at, words) {
        Value::Array(parts) => match &parts[..] {
            [cursor, Value::Array(keys)] => (text(cursor), keys.iter().map(text).collect()),
            parts => panic!("a cursor and keys, not {parts:?}"),
        },
        other => panic!("a cursor and keys, not {other:?}"),
    }
}

#[test]
fn a_scan_goes_on_over_shards_until_it_has_looked_at_enough_keys() {
    // As in Redis, one call suffices for a few keys, whichever shards they are on. In a larger
    // database each call but the last examines at least COUNT keys, even if few match.
    const KEYS: usize = 300;
    const COUNT: usize = 20;
    for seed in seeds(0..30) {
        let mut sim = Sim::new(Plan { cores: 1 + (seed % 4) as u16, ..plan(seed) });
        let at = sim.connect(0);
        assert_eq!(scan(&mut sim, at, &["SCAN", "0"]), ("0".into(), vec![]), "EAGLE_SEED={seed}");
        for few in 1..=5 {
            ask(&mut sim, at, &["SET", &format!("key:{few}"), "v"]);
            let (cursor, keys) = scan(&mut sim, at, &["SCAN", "0"]);
            assert_eq!((&*cursor, keys.len()), ("0", few), "EAGLE_SEED={seed}");
        }
        for key in 0..KEYS {
            ask(&mut sim, at, &["SET", &format!("key:{key}"), "v"]);
        }
        for (pattern, matching) in [("*", KEYS), ("key:?5", 9)] {
            let (mut cursor, mut calls, mut seen) = ("0".to_owned(), 0, Vec::new());
            while calls == 0 || cursor != "0" {
                let words = ["SCAN", &cursor, "MATCH", pattern, "COUNT", &COUNT.to_string()];
                let (next, keys) = scan(&mut sim, at, &words);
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

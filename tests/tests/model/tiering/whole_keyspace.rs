//! Tests a simulated node with tiering on commands that read all keys, or much of one value.

use eagle_node::config::{AllowedClients, Config};
use eagle_resp::RespValue;
use eagle_tests::sim::{SimNode, SimParams};

/// A node with pools. With `is_tiered`, all of its records are cold.
fn node(cores: u16, is_tiered: bool) -> SimNode {
    let params = SimParams { cores, is_durable: true, delay_max: 2, ..SimParams::random(1) };
    let config = Config {
        tiering: is_tiered,
        enable_debug_command: AllowedClients::Yes,
        ..Config::default()
    };
    let mut sim = SimNode::with_config(params, config);
    if is_tiered {
        sim.enable_cold_records();
    }
    sim
}

#[test]
fn a_tiered_node_replies_like_one_with_all_data_in_memory() {
    // The document is long enough for its commands to run on another thread.
    let pairs: Vec<String> = (0..1500).map(|nth| format!("key:{nth} {nth}")).collect();
    let (pairs, long) = (pairs.join(" "), "v".repeat(5000));
    let document = format!("[{}]", vec![format!("\"{}\"", "d".repeat(900)); 320].join(","));
    let script = [
        format!("MSET {pairs}"),
        format!("HSET large {pairs}"),
        format!("HSET h a {long} b 1"),
        format!("SADD s {long}"),
        format!("ZADD z 1 {long}"),
        format!("JSON.SET j $ {document}"),
    ];
    let queries = [
        "KEYS key:1?7",
        "KEYS nothing",
        "DEBUG DIGEST",
        "DEBUG DIGEST-VALUE large h j nokey",
        "OBJECT ENCODING h",
        "OBJECT ENCODING s",
        "OBJECT ENCODING z",
        "JSON.STRLEN j $..*",
        "JSON.STRAPPEND j $[7,8] \"e\"",
        "COPY large copy",
        "RENAME copy moved",
        "SWAPDB 1 2",
        "SWAPDB 1 2",
        "DEBUG DIGEST",
    ];
    for cores in [1, 3] {
        let mut nodes =
            [node(cores, false), node(cores, true)].map(|mut sim| (sim.connect(0), sim));
        for line in script.iter().map(String::as_str).chain(queries) {
            let [warm, cold] = nodes.each_mut().map(|(client, sim)| {
                let mut reply = sim.request(*client, &line.split(' ').collect::<Vec<_>>());
                if let RespValue::Array(keys) = &mut reply
                    && line.starts_with("KEYS")
                {
                    keys.sort_by_key(|key| format!("{key:?}"));
                }
                reply
            });
            assert!(!matches!(warm, RespValue::Error(_)), "{line:.40}: {warm:?}");
            assert_eq!(warm, cold, "{line:.40}");
        }
        // The hash is one record only with tiering.
        let [warm, cold] = nodes.each_mut().map(|(client, sim)| {
            match sim.request(*client, &["MEMORY", "USAGE", "h"]) {
                RespValue::Integer(bytes) => bytes,
                other => panic!("{other:?}"),
            }
        });
        assert!(cold + 200 < warm, "{cold} and {warm} bytes");
        assert!(nodes[1].1.cores.iter().all(|core| core.shard().cold_stats().stalls == 0));
    }
}

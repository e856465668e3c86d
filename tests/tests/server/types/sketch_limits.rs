//! Sketch commands at the limits of memory, pool space and work.

use eagle_resp::RespValue;
use eagle_tests::{process::ServerProcess, raw_client::RawClient};

use super::{await_offset, call, info, replicate, run, start, text};

/// Appends `count` numbers to a command line, each followed by `suffix`.
fn call_with_items(server: &ServerProcess, line: &str, count: usize, suffix: &str) -> String {
    let items: Vec<_> = (0..count).map(|number| format!("{number}{suffix}")).collect();
    call(server.address(), &format!("{line} {}", items.join(" ")))
}

#[test]
fn a_change_larger_than_maxmemory_is_refused_except_on_a_replica() {
    // Each item adds about 128 pages. The refusal changes and evicts nothing.
    let server = start(&["--maxmemory", "4mb", "--maxmemory-policy", "allkeys-lru"]);
    let (create, increment) = ("CMS.INITBYDIM cms 1000000 128", "CMS.INCRBY cms");
    for line in [create, "TOPK.RESERVE top 3 500000 128 0.9", "BF.RESERVE bf 1e-38 9000000"] {
        run(&server, line);
    }
    let digest = call(server.address(), "DEBUG DIGEST");
    for line in [increment, "TOPK.INCRBY top", "BF.MADD bf"] {
        let reply = call_with_items(&server, line, 250, " 1");
        assert!(reply.starts_with("OOM"), "{line}: {reply}");
    }
    assert_eq!(call(server.address(), "DEBUG DIGEST"), digest);

    let primary = start(&[]);
    replicate(&server, &primary);
    run(&primary, create);
    await_offset(&server, info(&primary, "master_repl_offset"));
    call_with_items(&primary, increment, 250, " 1");
    await_offset(&server, info(&primary, "master_repl_offset"));
    assert_eq!(call(server.address(), "CMS.QUERY cms 249"), "Array([Integer(1)])");
    assert_eq!(info(&primary, "sync_full"), 1);
}

#[test]
fn a_full_cuckoo_filter_refuses_a_command_with_too_many_relocations() {
    // The whole command would take 6 billion steps. The items that did fit are not stored.
    let server = start(&[]);
    run(&server, "CF.RESERVE k 4 EXPANSION 0 MAXITERATIONS 65535");
    let reply = call_with_items(&server, "CF.INSERT k ITEMS", 100_000, "");
    assert_eq!(reply, "ERR the filter is too full for so many items at once");
    assert_eq!(call(server.address(), "CF.EXISTS k 0"), "Integer(0)");
}

#[test]
fn cuckoo_filters_and_arrays_delete_items_in_a_full_pool() {
    // The first of each has a record for each page, and the second is packed.
    let server = start(&["--shards", "1", "--pool-size-max", "16mb"]);
    let mut conn = RawClient::connect(server.address());
    let keys = ["10000", "1000"];
    for key in keys {
        call_with_items(&server, &format!("CF.INSERT {key} CAPACITY {key} ITEMS"), 100, "");
    }
    for (key, count) in keys.into_iter().zip([10_000, 200]) {
        call_with_items(&server, &format!("ARINSERT array:{key}"), count, "");
    }
    for len in [100_000, 3000, 10] {
        let set = |nth| text(&conn.call(&["SET", &format!("{len}:{nth}"), &"v".repeat(len)]));
        let refusal = (0..100_000).map(set).find(|reply| reply != "OK");
        assert!(refusal.is_some_and(|reply| reply.starts_with("OOM")));
    }
    for (key, item) in keys.into_iter().flat_map(|key| (0..100).map(move |item| (key, item))) {
        for (name, key) in [("CF.DEL", key), ("ARDEL", &format!("array:{key}"))] {
            let reply = conn.call(&[name, key, &item.to_string()]);
            assert_eq!(reply, RespValue::Integer(1), "{key} {item}");
        }
    }
}

#[test]
fn a_top_k_list_refuses_a_command_with_too_many_draws() {
    // Each item collides in all rows, with a count that hardly ever decays: 12 billion draws.
    let server = start(&[]);
    run(&server, "TOPK.RESERVE k 1 1 128 0.9");
    assert_eq!(call(server.address(), "TOPK.INCRBY k first 300"), "Array([Null])");
    let digest = call(server.address(), "DEBUG DIGEST");
    let reply = call_with_items(&server, "TOPK.INCRBY k", 1000, " 100000");
    assert_eq!(reply, "TopK: too many large increments at once");
    assert_eq!(call(server.address(), "DEBUG DIGEST"), digest);
}

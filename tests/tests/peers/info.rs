//! Compares INFO with real servers, so that tools find each field in the expected section.

use std::collections::BTreeMap;

use eagle_resp::RespValue;
use eagle_tests::{cluster::text, process::ServerProcess, raw_client::RawClient};

/// The fields of Redis 8.8 that EagleDB lacks.
const ONLY_REDIS_8: [&str; 25] = [
    "active_clients",
    "allocator_muzzy",
    "avg_pipeline_length",
    "avg_pipeline_length_cnt",
    "avg_pipeline_length_sum",
    "db0_distrib_strings_sizes",
    "eventloop_cycles_with_clients_processing",
    "expired_keys_active",
    "expired_subkeys_active",
    "io_thread_0",
    "io_threaded_total_prefetch_batches",
    "io_threaded_total_prefetch_entries",
    "mem_clients_normal_shared",
    "mem_clients_normal_unshared",
    "mem_cluster_slot_migration_input_buffer",
    "mem_cluster_slot_migration_input_buffer_peak",
    "mem_cluster_slot_migration_output_buffer",
    "mem_overhead_db_hashtable_rehashing",
    "mem_replica_full_sync_buffer",
    "rdb_saves_consecutive_failures",
    "slowlog_commands_count",
    "slowlog_commands_time_ms_max",
    "slowlog_commands_time_ms_sum",
    "total_client_processing_events",
    "used_memory_peak_time",
];

/// Names of the fields by section, in their order.
fn fields(conn: &mut RawClient) -> BTreeMap<String, Vec<String>> {
    let text = text(&conn.call(&["INFO", "everything"]));
    let mut sections: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let mut section = String::new();
    for line in text.lines().filter(|line| !line.is_empty()) {
        match line.strip_prefix("# ") {
            Some(title) => {
                section = title.to_owned();
                sections.insert(section.clone(), Vec::new());
            }
            None => {
                let (name, _) = line.split_once(':').unwrap_or_else(|| panic!("no field: {line}"));
                sections.get_mut(&section).expect("fields are in sections").push(name.to_owned());
            }
        }
    }
    sections
}

/// Connects and runs a fixed set of commands, so that the command sections have the same lines.
fn warmed_up(process: &ServerProcess) -> RawClient {
    let mut conn = RawClient::connect(process.address());
    for args in [
        &["SET", "k", "v", "EX", "100"][..],
        &["GET", "k"],
        &["GET"],
        &["INCR", "k"],
        &["CONFIG", "GET", "hz"],
    ] {
        conn.call(args);
    }
    conn
}

#[test]
#[ignore = "needs Redis"]
fn all_fields_of_redis_are_there_in_its_order() {
    // Every field of Redis 7.0 is in the same section, in the same relative order.
    let (node, redis) = (ServerProcess::eagledb(&["--shards", "2"]), ServerProcess::redis());
    let (ours, theirs) = (fields(&mut warmed_up(&node)), fields(&mut warmed_up(&redis)));
    for (section, names) in &theirs {
        let own = ours.get(section).unwrap_or_else(|| panic!("no section {section}"));
        let index_of = |name: &String| own.iter().position(|field| field == name);
        let missing: Vec<&String> = names.iter().filter(|name| index_of(name).is_none()).collect();
        assert!(missing.is_empty(), "{section}: {missing:?} are missing");
        // Commands are in the order of each server's own command table.
        if section != "Commandstats" && section != "Latencystats" {
            assert!(
                names.iter().map(index_of).is_sorted(),
                "{section}: {own:?} is not in the order of {names:?}"
            );
        }
    }
}

#[test]
#[ignore = "needs Redis"]
fn fields_of_redis_8_are_present_or_listed() {
    // The missing fields concern Redis' own threads and allocator, or are newer than the version
    // that we report.
    let redis = ServerProcess::redis8();
    let node = ServerProcess::eagledb(&["--shards", "1"]);
    let (ours, theirs) = (fields(&mut warmed_up(&node)), fields(&mut warmed_up(&redis)));
    let mut missing: Vec<&str> = Vec::new();
    for (section, names) in &theirs {
        let own = ours.get(section).map(Vec::as_slice).unwrap_or_default();
        missing.extend(names.iter().filter(|name| !own.contains(name)).map(String::as_str));
    }
    missing.sort_unstable();
    assert_eq!(missing, ONLY_REDIS_8);
}

#[test]
#[ignore = "needs Redis"]
fn key_sizes_are_those_of_redis() {
    // Each type has lengths around the limits of bins and encodings, in two databases.
    let servers = [ServerProcess::eagledb(&["--shards", "3"]), ServerProcess::redis8()];
    let [ours, theirs] = servers.each_ref().map(|server| {
        let mut conn = RawClient::connect(server.address());
        conn.call(&["SET", "empty", ""]);
        for len in [1, 2, 3, 4, 127, 128, 129, 1023, 1024, 5000] {
            let items =
                |between: &str| String::from_iter((0..len).map(|n| format!(" {n}{between}{n}")));
            let (single, pairs) = (items("0"), items(" "));
            conn.run_pipeline([
                &*format!("SELECT {}", len % 2),
                &format!("RPUSH list{len}{single}"),
                &format!("SADD set{len}{single}"),
                &format!("ZADD zset{len}{pairs}"),
                &format!("HSET hash{len}{pairs}"),
                &format!("HSET timed{len}{pairs}"),
                &format!("HEXPIRE timed{len} 1000 FIELDS 1 0"),
                &format!("SETRANGE bits{len} {} x", len * len),
                &format!("SET number{len} {len}"),
                &format!("XADD stream{len} * a 1"),
            ]);
        }
        conn.call(&["INFO", "keysizes"])
    });
    assert_eq!(text(&ours), text(&theirs));
    assert!(text(&ours).contains("db1_distrib_zsets_items:1=1,2=1,64=1,128=1,512=1"));
}

#[test]
fn key_sizes_of_a_large_shard_are_estimated() {
    // It has more keys than a sample, and a quarter of them are longer.
    let node = ServerProcess::eagledb(&["--shards", "1", "--enable-debug-command", "yes"]);
    let mut conn = RawClient::connect(node.address());
    conn.run_pipeline(["DEBUG POPULATE 240000 short 10", "DEBUG POPULATE 80000 long 40"]);
    let info = text(&conn.call(&["INFO", "keysizes"]));
    let (short, long) = info.split_once(":8=").and_then(|it| it.1.split_once(",32=")).unwrap();
    for (count, expected) in [(short, 240_000), (long, 80_000)] {
        assert!(count.trim().parse::<u32>().unwrap().abs_diff(expected) < 2000, "{info}");
    }
}

#[test]
fn latencies_and_times_to_live_are_shown_and_true() {
    // After a thousand calls, two commands have ordered percentiles, and none without tracking. The
    // average TTL matches the keys.
    let node = ServerProcess::eagledb(&["--shards", "2"]);
    let mut conn = RawClient::connect(node.address());
    for key in 0..1000 {
        let (key, ttl) = (format!("key{key}"), if key % 2 == 0 { "1000" } else { "3000" });
        conn.call(&["SET", &key, "v", "EX", ttl]);
        conn.call(&["GET", &key]);
    }
    let info = |conn: &mut RawClient, section: &str| match conn.call(&["INFO", section]) {
        RespValue::Bulk(text) => String::from_utf8(text).expect("text"),
        other => panic!("text, not {other:?}"),
    };
    let stats = info(&mut conn, "latencystats");
    for name in ["get", "set"] {
        let prefix = format!("latency_percentiles_usec_{name}:p50=");
        let line = stats
            .lines()
            .find_map(|line| line.strip_prefix(&prefix))
            .unwrap_or_else(|| panic!("{name} of {stats}"));
        let numbers: Vec<f64> = line
            .split(',')
            .map(|part| part.rsplit('=').next().unwrap_or("").parse().expect("a number"))
            .collect();
        assert!(numbers.len() == 3 && numbers.is_sorted() && numbers[0] > 0.0, "{line}");
    }
    let keyspace = info(&mut conn, "keyspace");
    let ttl = keyspace
        .split("avg_ttl=")
        .nth(1)
        .and_then(|rest| rest.split(',').next()?.parse::<u64>().ok())
        .expect("a mean");
    assert!((1_500_000..2_500_000).contains(&ttl), "{keyspace}");
    conn.call(&[
        "CONFIG",
        "SET",
        "latency-tracking",
        "no",
        "latency-tracking-info-percentiles",
        "50",
    ]);
    assert!(!info(&mut conn, "latencystats").contains("usec_get"));
    conn.call(&["CONFIG", "SET", "latency-tracking", "yes"]);
    conn.call(&["GET", "key1"]);
    let stats = info(&mut conn, "latencystats");
    assert!(stats.contains("usec_get:p50=") && !stats.contains("p99"), "{stats}");
}

/// Scripts that hit command errors, raise their own, or both.
const FAILING_SCRIPTS: [&str; 20] = [
    "return redis.pcall('incr', 's')",
    "return redis.call('incr', 's')",
    "redis.pcall('incr', 's') return 1",
    "redis.pcall('lpush', 's') return 1",
    "redis.pcall('lpush', 's', '1') return 1",
    "redis.pcall('nosuch', 's') return 1",
    "return redis.call('nosuch', 's')",
    "redis.pcall('subscribe', 's') return 1",
    "redis.pcall() redis.pcall('set', {}) return 1",
    "return redis.call('set', {})",
    "return redis.error_reply('MY own')",
    "return {err='own'}",
    "return {1, {2, redis.pcall('incr', 's')}, {err='TWO errors'}}",
    "error('x')",
    "error({err='FOO x'})",
    "error(redis.pcall('incr', 's'))",
    "return redis.error_reply(redis.pcall('incr', 's').err)",
    "local _, e = pcall(redis.call, 'incr', 's') return e",
    "local _, e = pcall(redis.call, 'incr', 's') error(e)",
    "return syntax(",
];

#[test]
#[ignore = "needs Redis"]
fn errors_of_scripts_are_counted_as_in_redis() {
    // After each script, the error counts and the rejected and failed calls match. Also covers
    // transactions and read-only scripts.
    let (node, redis) = (ServerProcess::eagledb(&["--shards", "2"]), ServerProcess::redis());
    let counted = |conn: &mut RawClient, requests: &[&[&str]]| {
        conn.call(&["CONFIG", "RESETSTAT"]);
        requests.iter().for_each(|request| drop(conn.call(request)));
        let RespValue::Bulk(info) = conn.call(&["INFO", "everything"]) else { panic!("a text") };
        let info = String::from_utf8(info).expect("text");
        let is_relevant = |line: &&str| {
            line.starts_with("errorstat_")
                || line.starts_with("total_error_replies")
                || line.starts_with("cmdstat_")
                    && !(line.contains("rejected_calls=0") && line.contains("failed_calls=0"))
        };
        let without_times = |line: &str| {
            let kept = line.split(',').filter(|part| !part.starts_with("usec"));
            kept.collect::<Vec<_>>().join(",")
        };
        let mut lines: Vec<String> = info.lines().filter(is_relevant).map(without_times).collect();
        lines.sort_unstable();
        lines
    };
    let [mut ours, mut theirs] =
        [&node, &redis].map(|process| RawClient::connect(process.address()));
    for conn in [&mut ours, &mut theirs] {
        conn.call(&["SET", "s", "text"]);
    }
    for script in FAILING_SCRIPTS {
        for requests in [
            &[&["EVAL", script, "0"][..]][..],
            &[&["EVAL", script, "1", "s"]],
            &[&["EVAL_RO", script, "0"]],
            &[&["MULTI"], &["EVAL", script, "0"], &["EXEC"]],
        ] {
            let [ours, theirs] = [&mut ours, &mut theirs].map(|conn| counted(conn, requests));
            assert_eq!(ours, theirs, "{requests:?}");
        }
    }
}

//! Tests the admin port of real servers: metric names, health, readiness and limits, with a real
//! Prometheus and a real browser.
//!
//! `EAGLE_PROMETHEUS` names a directory with `prometheus` and `promtool`, and `EAGLE_CHROMIUM` a
//! browser. `deploy/test.sh --all` sets both.

mod devtools;
mod login;
mod page;
mod status;

use std::{
    collections::BTreeSet,
    fs,
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    process::{Child, Command, Stdio},
    sync::Arc,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use eagle_resp::RespValue;
use eagle_tests::{
    http::{self, send_raw},
    oracles,
    ports::free_port,
    process::{NO_ADMIN_PORT, ServerProcess, run_eagledb},
    raw_client::{RawClient, encode},
    wait::{wait_for, wait_until},
};

/// The timeout of any step, long enough for a loaded machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A server and its admin port.
fn node(arguments: &[&str]) -> (ServerProcess, SocketAddr) {
    let port = free_port();
    let named = port.to_string();
    let all = [&["--admin-port", &named, "--enable-debug-command", "yes"], arguments].concat();
    (ServerProcess::eagledb(&all), SocketAddr::from(([127, 0, 0, 1], port)))
}

fn get(address: SocketAddr, path: &str) -> http::HttpResponse {
    http::get(address, path).unwrap_or_else(|error| panic!("{path}: {error}"))
}

fn metrics(address: SocketAddr) -> String {
    wait_for(|| {
        let response = get(address, "/metrics");
        if response.status == 200 { Ok(response.body) } else { Err(response.body) }
    })
}

/// The value of the metric with exactly these labels.
fn metric_value(metrics: &str, metric: &str) -> Option<f64> {
    metrics.lines().find_map(|line| line.strip_prefix(metric)?.strip_prefix(' ')?.parse().ok())
}

fn info(conn: &mut RawClient) -> String {
    let RespValue::Bulk(text) = conn.call(&["INFO", "everything"]) else { panic!("a text") };
    String::from_utf8(text).expect("text")
}

fn field<'a>(info: &'a str, name: &str) -> &'a str {
    info.lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
        .unwrap_or_else(|| panic!("{name}: {info}"))
}

fn lines(fixture: &str) -> impl Iterator<Item = &str> {
    fixture.lines().filter(|line| !line.starts_with('#') && !line.is_empty())
}

/// Mixed traffic: writes, hits, misses, expiries, and failed and rejected commands.
fn send_traffic(conn: &mut RawClient) {
    for key in 0..50 {
        let key = format!("key{key}");
        assert_eq!(conn.call(&["SET", &key, "value"]), RespValue::Simple(b"OK".to_vec()));
        assert_eq!(conn.call(&["GET", &key]), RespValue::Bulk(b"value".to_vec()));
    }
    assert_eq!(conn.call(&["GET", "none"]), RespValue::Null);
    assert_eq!(conn.call(&["PEXPIRE", "key7", "3600000"]), RespValue::Integer(1));
    assert!(matches!(conn.call(&["INCR", "key1"]), RespValue::Error(_)));
    assert!(matches!(conn.call(&["GET"]), RespValue::Error(_)));
    assert!(matches!(conn.call(&["NOSUCH"]), RespValue::Error(_)));
}

/// Sends the traffic, and returns the first metrics that have all of it. Stats are reused for a
/// moment, and each core reports at its own time.
fn metrics_after_traffic(conn: &mut RawClient, admin: SocketAddr) -> String {
    send_traffic(conn);
    let expected = [
        ("redis_keyspace_hits_total", 50.0),
        ("redis_keyspace_misses_total", 1.0),
        ("redis_db_keys_expiring{db=\"db0\"}", 1.0),
        ("redis_errors_total{err=\"ERR\"}", 3.0),
        ("redis_connected_clients", 1.0),
    ];
    wait_for(|| {
        let text = metrics(admin);
        let has = |(name, value): &(&str, f64)| metric_value(&text, name) == Some(*value);
        if expected.iter().all(has) { Ok(text) } else { Err(text) }
    })
}

/// Waits until the node is not ready, in this state and for this reason.
fn await_not_ready(admin: SocketAddr, state: &str, reason: &str) {
    wait_for(|| match ready(admin) {
        (503, report)
            if report["state"] == state && report["reasons"].to_string().contains(reason) =>
        {
            Ok(())
        }
        (status, report) => Err(format!("{status} {report}")),
    });
}

fn ready(address: SocketAddr) -> (u16, serde_json::Value) {
    let response = get(address, "/ready");
    (response.status, serde_json::from_str(&response.body).expect("JSON"))
}

#[test]
fn metrics_have_the_names_that_dashboards_ask_for() {
    // Covers all metrics of redis_exporter and of its dashboards' queries. Each has help and type,
    // and none is duplicated.
    let (node, admin) = node(&["--shards", "2"]);
    let text = metrics_after_traffic(&mut RawClient::connect(node.address()), admin);
    let sampled: BTreeSet<&str> = text
        .lines()
        .filter(|line| !line.starts_with('#'))
        .filter_map(|line| line.split(['{', ' ']).next())
        .collect();
    for name in lines(include_str!("../../../fixtures/redis-exporter-metrics.txt")) {
        assert!(sampled.contains(name), "{name} of {sampled:?}");
    }
    for query in lines(include_str!("../../../fixtures/dashboard-queries.txt")) {
        let args = query.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        for name in args.filter(|word| word.starts_with("redis_") || word.starts_with("eagle_")) {
            assert!(sampled.contains(name), "{name} of {query}");
        }
    }
    let families: Vec<&str> =
        text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next()).collect();
    assert_eq!(families.iter().collect::<BTreeSet<_>>().len(), families.len());
    for family in &families {
        assert!(text.contains(&format!("# HELP {family} ")), "{family}");
    }
    let series =
        text.lines().filter(|line| !line.starts_with('#')).filter_map(|line| line.rsplit_once(' '));
    let series: Vec<&str> = series.map(|(series, _)| series).collect();
    assert_eq!(series.iter().collect::<BTreeSet<_>>().len(), series.len());
}

#[test]
fn metrics_agree_with_info() {
    // After traffic on two cores, compares the counters, keys, commands, errors and histograms that
    // do not change between the two reads.
    let (node, admin) = node(&["--shards", "2"]);
    let mut conn = RawClient::connect(node.address());
    let text = metrics_after_traffic(&mut conn, admin);
    let info = info(&mut conn);
    for (metric, name) in [
        ("redis_keyspace_hits_total", "keyspace_hits"),
        ("redis_keyspace_misses_total", "keyspace_misses"),
        ("redis_connected_clients", "connected_clients"),
        ("redis_connections_received_total", "total_connections_received"),
        ("redis_total_error_replies", "total_error_replies"),
        ("redis_memory_used_dataset_bytes", "used_memory_dataset"),
        ("redis_rdb_changes_since_last_save", "rdb_changes_since_last_save"),
        ("redis_process_id", "process_id"),
        ("eagle_shards", "shards"),
    ] {
        assert_eq!(
            metric_value(&text, metric),
            field(&info, name).parse().ok(),
            "{metric} and {name}"
        );
    }
    assert!(info.contains("db0:keys=50,expires=1,"), "{info}");
    assert_eq!(metric_value(&text, "redis_db_keys{db=\"db0\"}"), Some(50.0));
    assert_eq!(metric_value(&text, "redis_db_keys_expiring{db=\"db0\"}"), Some(1.0));
    let keys = |shard| {
        metric_value(&text, &format!("eagle_keys_total{{shard=\"{shard}\"}}")).expect("a shard")
    };
    assert!(keys(0) > 0.0 && keys(1) > 0.0 && keys(0) + keys(1) == 50.0);
    for cmd in ["get", "set", "incr", "pexpire"] {
        let stats: Vec<(&str, f64)> = field(&info, &format!("cmdstat_{cmd}"))
            .split(',')
            .filter_map(|pair| pair.split_once('='))
            .filter_map(|(name, value)| Some((name, value.parse().ok()?)))
            .collect();
        let stat = |wanted| stats.iter().find(|(name, _)| *name == wanted).map(|(_, value)| *value);
        let of = |metric: &str| metric_value(&text, &format!("{metric}{{cmd=\"{cmd}\"}}"));
        assert_eq!(of("redis_commands_total"), stat("calls"), "{cmd}");
        assert_eq!(of("redis_commands_failed_calls_total"), stat("failed_calls"), "{cmd}");
        assert_eq!(of("redis_commands_rejected_calls_total"), stat("rejected_calls"), "{cmd}");
        assert_eq!(of("eagle_command_duration_seconds_count"), stat("calls"), "{cmd}");
        let us = of("redis_commands_duration_seconds_total").expect("a time") * 1e6;
        assert!((us - stat("usec").expect("a time")).abs() <= 1.0, "{cmd}");
        let summed = of("eagle_command_duration_seconds_sum").expect("a time") * 1e6;
        assert!((us - summed).abs() < 1e-3, "{cmd}: {us} and {summed}");
    }
    let errors = |cmd: &str| {
        metric_value(&text, &format!("eagle_command_errors_total{{cmd=\"{cmd}\",error=\"ERR\"}}"))
    };
    assert_eq!([errors("incr"), errors("get"), errors("")], [Some(1.0); 3]);
    assert_eq!(metric_value(&text, "redis_errors_total{err=\"ERR\"}"), Some(3.0));
    for core in 0..2 {
        let waits = format!("eagle_core_message_wait_seconds_count{{core=\"{core}\"}}");
        wait_until(&waits, || metric_value(&metrics(admin), &waits) > Some(0.0));
    }
    let health: serde_json::Value =
        serde_json::from_str(&get(admin, "/health").body).expect("JSON");
    assert_eq!((&health["keys"], &health["state"]), (&50.into(), &"ready".into()));
    assert_eq!(
        (&health["totals"]["keyspace_hits"], &health["totals"]["errors"]["ERR"]),
        (&50.into(), &3.into())
    );
}

#[test]
fn slow_commands_show_as_slowlog_and_latency_have_them() {
    // A script of at least 10 ms is the newest slow log entry, on any core, and a latency spike.
    const SLOW: &str = "local begun = os.clock() while os.clock() - begun < 0.01 do end return 0";
    let (node, admin) = node(&["--slowlog-log-slower-than", "-1"]);
    let mut conn = RawClient::connect(node.address());
    wait_until("the log is empty", || {
        metric_value(&metrics(admin), "redis_slowlog_length") == Some(0.0)
    });
    // Nothing is recorded before or after it, because a stall can make any command slow.
    let set =
        |us, ms| ["CONFIG", "SET", "slowlog-log-slower-than", us, "latency-monitor-threshold", ms];
    conn.call(&set("1000", "1"));
    assert_eq!(conn.call(&["EVAL", SLOW, "0"]), RespValue::Integer(0));
    conn.call(&set("-1", "0"));
    let RespValue::Array(entries) = conn.call(&["SLOWLOG", "GET", "1"]) else { panic!("entries") };
    let Some(RespValue::Array(newest)) = entries.first() else {
        panic!("it was slow: {entries:?}")
    };
    let (RespValue::Integer(id), RespValue::Integer(us)) = (&newest[0], &newest[2]) else {
        panic!("numbers: {newest:?}")
    };

    let RespValue::Array(spikes) = conn.call(&["LATENCY", "LATEST"]) else { panic!("events") };
    let Some(RespValue::Array(spike)) = spikes.first() else { panic!("a spike: {spikes:?}") };
    let (RespValue::Bulk(event), RespValue::Integer(unix_s)) = (&spike[0], &spike[1]) else {
        panic!("a spike: {spike:?}")
    };
    let name =
        format!("redis_latency_spike_last{{event_name=\"{}\"}}", String::from_utf8_lossy(event));
    let expected = [
        ("redis_slowlog_last_id", *id as f64),
        ("redis_last_slow_execution_duration_seconds", *us as f64 / 1e6),
        (&name, *unix_s as f64),
    ];
    wait_for(|| {
        let text = metrics(admin);
        let has = |(name, value): &(&str, f64)| metric_value(&text, name) == Some(*value);
        let has_entry = metric_value(&text, "redis_slowlog_length") > Some(0.0);
        if has_entry && expected.iter().all(has) { Ok(()) } else { Err(text) }
    });
}

#[test]
fn ready_only_while_writes_are_accepted() {
    // The node is not ready while the pool cannot grow, or after a failed write or sync until a
    // restart. It stays live throughout.
    let (node, admin) = node(&["--pool", "file", "--shards", "2", "--sync", "always"]);
    let mut conn = RawClient::connect(node.address());
    wait_until("it is ready", || ready(admin).0 == 200);
    assert_eq!(
        conn.call(&["DEBUG", "STORAGE", "ENOSPC-GROWTH"]),
        RespValue::Simple(b"OK".to_vec())
    );
    let value = "v".repeat(1 << 20);
    let mut count = 0;
    while !matches!(conn.call(&["SET", &format!("key{count}"), &value]), RespValue::Error(_)) {
        count += 1;
        assert!(count < 10_000, "a pool that does not grow fills up");
    }
    await_not_ready(admin, "refusing_writes", "cannot grow");
    assert_eq!(get(admin, "/live").status, 200);
    assert_eq!(conn.call(&["DEBUG", "STORAGE", "OFF"]), RespValue::Simple(b"OK".to_vec()));
    wait_until("there is space again", || ready(admin).0 == 200);
    // Each pool retries its growth by itself, and a refused write would cause no sync.
    wait_until("all pools have grown", || {
        (0..20).all(|key| {
            matches!(conn.call(&["SET", &format!("key{key}"), "w"]), RespValue::Simple(_))
        })
    });
    assert_eq!(
        conn.call(&["DEBUG", "STORAGE", "FAIL-SYNC", "5", "1"]),
        RespValue::Simple(b"OK".to_vec())
    );
    let mut writer = RawClient::connect(node.address());
    for key in 0..20 {
        // The failed sync may end the connection before all requests are sent.
        let request = encode(&[b"SET", format!("key{key}").as_bytes(), b"v"]);
        if writer.write(&request).is_err() {
            break;
        }
    }
    await_not_ready(admin, "refusing_writes", "shard 1 cannot write");
    assert!(metrics(admin).contains("\neagle_pool_failed{shard=\"1\"} 1\n"));
    assert_eq!([get(admin, "/livez").status, get(admin, "/healthz").status], [200, 200]);
}

#[test]
fn not_ready_while_its_cluster_is_down() {
    // A node that serves no key is live. It gets no traffic until all slots have an owner, unless
    // reads are allowed when down or full coverage is not required.
    let port = free_port().to_string();
    let (node, admin) = node(&["--cluster-enabled", "yes", "--cluster-port", &port]);
    let mut conn = RawClient::connect(node.address());
    let mut expect_ok = |args: &[&str]| {
        assert_eq!(conn.call(args), RespValue::Simple(b"OK".to_vec()), "{args:?}");
    };
    let probe = |path: &str| get(admin, path).status;
    let expect_statuses = |expected: [u16; 3]| {
        wait_until("the probes follow", || ["/ready", "/serving", "/live"].map(probe) == expected);
    };
    expect_statuses([503, 503, 200]);
    await_not_ready(admin, "not_serving", "0 of 16384 slots have an owner");
    expect_ok(&["CLUSTER", "ADDSLOTSRANGE", "0", "16382"]);
    expect_ok(&["CONFIG", "SET", "cluster-allow-reads-when-down", "yes"]);
    expect_statuses([503, 200, 200]);
    expect_ok(&["CONFIG", "SET", "cluster-require-full-coverage", "no"]);
    expect_statuses([200; 3]);
    expect_ok(&["CONFIG", "SET", "cluster-require-full-coverage", "yes"]);
    expect_statuses([503, 200, 200]);
    expect_ok(&["CLUSTER", "ADDSLOTS", "16383"]);
    expect_statuses([200; 3]);
}

#[test]
fn not_ready_while_memory_is_full() {
    // From the first rejected write until memory is available again.
    let (node, admin) = node(&["--shards", "2", "--maxmemory", "16mb"]);
    let mut conn = RawClient::connect(node.address());
    let value = "v".repeat(10_000);
    let full = (0..10_000).find(|key| {
        matches!(conn.call(&["SET", &format!("key{key}"), &value]), RespValue::Error(_))
    });
    assert!(full.is_some(), "a limit of 16 MB holds");
    await_not_ready(admin, "refusing_writes", "'maxmemory'");
    assert_eq!(conn.call(&["FLUSHALL"]), RespValue::Simple(b"OK".to_vec()));
    wait_until("there is space again", || ready(admin).0 == 200);
}

#[test]
fn the_history_is_recorded_before_the_first_request() {
    // After 3000 writes, a later request sees them in the commands, latency, keys and memory.
    const WRITES: usize = 3000;
    let (node, admin) = node(&["--shards", "2"]);
    let history = || -> serde_json::Value {
        serde_json::from_str(&get(admin, "/history").body).expect("JSON")
    };
    let samples = |history: &serde_json::Value| history["unix_ms"].as_array().map_or(0, Vec::len);
    wait_until("the history begins", || samples(&history()) > 0);
    let mut conn = RawClient::connect(node.address());
    conn.run_pipeline((0..WRITES).map(|key| format!("SET key{key} value")));
    let last = |history: &serde_json::Value, name: &str| history[name].as_array()?.last().cloned();
    let history = wait_for(|| {
        let history = history();
        // A sample without commands has no latency.
        let is_idle = last(&history, "p99_us") == Some(serde_json::Value::Null);
        let has_keys = last(&history, "keys") == Some(WRITES.into());
        if is_idle && has_keys { Ok(history) } else { Err(history.to_string()) }
    });
    let latest = |name: &str| last(&history, name);
    let (used, resident) = (latest("memory_bytes"), latest("rss_bytes"));
    let bytes = |value: Option<serde_json::Value>| value.and_then(|value| value.as_u64());
    assert!(bytes(used) > Some(100_000) && bytes(resident) > Some(1 << 20), "{history}");
    let column = |name: &str| -> Vec<Option<f64>> {
        history[name].as_array().expect("a list").iter().map(serde_json::Value::as_f64).collect()
    };
    // The rates depend on when the cores report. The unit tests of the history check their values.
    assert!(column("commands_per_s").iter().any(|rate| *rate > Some(0.0)), "{history}");
    let pairs: Vec<_> = column("p50_us").into_iter().zip(column("p99_us")).collect();
    assert!(
        pairs.iter().all(|(p50, p99)| p50 <= p99) && pairs.iter().any(|(p50, _)| p50.is_some())
    );
}

#[test]
fn not_ready_while_a_pool_is_as_large_as_it_may_be() {
    // The same for 'pool-size-max'. The error names that limit, not maxmemory.
    let (node, admin) = node(&["--pool", "file", "--shards", "1", "--pool-size-max", "64mb"]);
    let mut conn = RawClient::connect(node.address());
    let value = "v".repeat(100_000);
    let refused =
        (0..10_000).find_map(|key| match conn.call(&["SET", &format!("key{key}"), &value]) {
            RespValue::Error(line) => Some(String::from_utf8(line).expect("text")),
            _ => None,
        });
    let refused = refused.expect("64 MB hold no 1000 MB");
    assert!(refused.starts_with("OOM ") && refused.contains("'pool-size-max'"), "{refused}");
    // A finished checkpoint may free some space, so keep writing. Use new keys, because compaction
    // can keep up with overwrites of one key.
    let mut more = 0;
    wait_until("it says that the pool is full", || {
        more += 1;
        conn.call(&["SET", &format!("more{more}"), &value]);
        ready(admin).0 == 503
    });
    assert_eq!(conn.call(&["FLUSHALL"]), RespValue::Simple(b"OK".to_vec()));
    wait_until("there is space again", || ready(admin).0 == 200);
}

#[test]
fn not_ready_while_it_drains_and_while_it_loads() {
    // A client that does not read its reply delays shutdown, and the node reports that it is
    // draining. The next start reports its loading progress.
    let (mut node, admin) = node(&["--shards", "1", "--shutdown-timeout", "3600"]);
    let mut conn = RawClient::connect(node.address());
    let value = vec![b'v'; 64 << 20];
    conn.send(&[b"SET", b"key", &value]);
    assert_eq!(conn.reply().expect("a reply"), RespValue::Simple(b"OK".to_vec()));
    conn.send(&[b"GET", b"key"]);
    let unread = |text: &str| metric_value(text, "redis_client_recent_max_output_buffer_bytes");
    wait_until("the reply is on its way", || unread(&metrics(admin)) > Some(1e6));
    node.signal("TERM");
    await_not_ready(admin, "draining", "");
    assert_eq!(get(admin, "/live").status, 200);
    assert!(metrics(admin).contains("\neagle_state{state=\"draining\"} 1\n"));
    assert!(conn.reply().expect("answered before the end") == RespValue::Bulk(value.clone()));
    node.wait(TIMEOUT).expect("it ends");
    let data_dir = node.dir_handle();
    let mut seen = BTreeSet::new();
    // A client that polls from before the start sees the node come up, with a consistent status in
    // every response.
    let stop = Arc::new(AtomicBool::new(false));
    let poller = thread::spawn({
        let stop = Arc::clone(&stop);
        move || {
            while !stop.load(Ordering::Relaxed) {
                if let Ok(response) = http::get(admin, "/ready") {
                    let report: serde_json::Value =
                        serde_json::from_str(&response.body).expect("JSON");
                    seen.insert((
                        response.status,
                        report["state"].as_str().expect("a text").to_owned(),
                    ));
                }
                thread::sleep(Duration::from_millis(1));
            }
            seen
        }
    });
    let port = admin.port().to_string();
    let binary = eagle_tests::process::eagledb_path();
    let again =
        ServerProcess::start_in(&binary, &data_dir, &["--admin-port", &port, "--shards", "1"]);
    wait_until("it is ready", || ready(admin).0 == 200);
    stop.store(true, Ordering::Relaxed);
    let seen = poller.join().expect("the polling thread");
    let ok = |(code, state): &(u16, String)| (*code == 200) == (state == "ready");
    assert!(seen.iter().all(ok), "{seen:?}");
    let mut conn = RawClient::connect(again.address());
    assert!(conn.call(&["GET", "key"]) == RespValue::Bulk(value));
    let loading = &serde_json::from_str::<serde_json::Value>(&get(admin, "/health").body)
        .expect("JSON")["loading"];
    assert_eq!(
        (&loading["is_on"], &loading["loaded_bytes"]),
        (&false.into(), &loading["total_bytes"])
    );
}

#[test]
fn stalled_http_clients_block_nobody() {
    // More clients than the connection limit send nothing or half a request. Others are served once
    // those time out, and commands throughout. Oversized headers and other methods are rejected.
    let (node, admin) = node(&["--shards", "1"]);
    let mut conn = RawClient::connect(node.address());
    assert_eq!(
        send_raw(admin, "POST /metrics HTTP/1.1\r\nHost: e\r\nContent-Length: 0\r\n\r\n")
            .expect("405")
            .status,
        405
    );
    let head = format!("GET / HTTP/1.1\r\nHost: e\r\nX: {}\r\n\r\n", "x".repeat(7000));
    assert_eq!(send_raw(admin, &head).expect("fits").status, 200);
    let mut large = TcpStream::connect(admin).expect("accepted");
    large.set_read_timeout(Some(TIMEOUT)).expect("a read timeout");
    // It may be closed before all of it is sent.
    let _ = large.write_all(
        format!("GET / HTTP/1.1\r\nHost: e\r\nX: {}\r\n\r\n", "x".repeat(1 << 20)).as_bytes(),
    );
    let mut response = Vec::new();
    let _ = large.read_to_end(&mut response);
    assert!(
        response.is_empty() || response.starts_with(b"HTTP/1.1 431 "),
        "{}",
        String::from_utf8_lossy(&response)
    );
    let mut hung: Vec<TcpStream> =
        (0..40).map(|_| TcpStream::connect(admin).expect("accepted")).collect();
    for stream in &mut hung {
        // Connections beyond the limit are already closed.
        let _ = stream.write_all(b"GET /metrics HTTP/1.1\r\nHos");
    }
    assert_eq!(conn.call(&["PING"]), RespValue::Simple(b"PONG".to_vec()));
    wait_until("the hung ones are closed", || {
        http::get(admin, "/ready").is_ok_and(|response| response.status == 200)
    });
    // Only one of them may have been closed so far.
    let page =
        || send_raw(admin, "GET / HTTP/1.1\r\nHost: e\r\n\r\n").map_err(|error| error.to_string());
    let head = wait_for(page).head.to_lowercase();
    assert!(
        head.contains("content-security-policy: default-src 'none'")
            && head.contains("connection: close"),
        "{head}"
    );
}

#[test]
fn servers_on_one_host_have_ports_of_their_own() {
    // Without a configured port, each server takes the next free one, logs it and reports it in
    // CONFIG GET.
    let servers = [0, 1, 2].map(|_| {
        let server = ServerProcess::eagledb_with(&[(NO_ADMIN_PORT.0, "")], &["--shards", "1"]);
        let RespValue::Array(pair) =
            RawClient::connect(server.address()).call(&["CONFIG", "GET", "admin-port"])
        else {
            panic!("a name and a value")
        };
        let RespValue::Bulk(port) = &pair[1] else { panic!("a text") };
        let port: u16 = String::from_utf8_lossy(port).parse().expect("a port");
        assert!(server.wait_for_log(&format!("http://127.0.0.1:{port}/")), "{}", server.log());
        assert_eq!(get(SocketAddr::from(([127, 0, 0, 1], port)), "/live").status, 200);
        assert!(port >= 9121 && (port == 9121 || server.log().contains("Port 9121 is taken")));
        (port, server)
    });
    let ports: BTreeSet<u16> = servers.iter().map(|(port, _)| *port).collect();
    assert_eq!(ports.len(), 3);
}

#[test]
fn a_used_admin_port_gives_a_one_line_error() {
    // The error says what is wrong, where, and what to do. Port 0 disables it, and a foreign
    // address is named.
    let (_node, admin) = node(&["--shards", "1"]);
    let dir = tempfile::tempdir().expect("a directory");
    let dir = dir.path().to_str().expect("text");
    let port = admin.port().to_string();
    let (code, report) = run_eagledb(&["--port", "0", "--dir", dir, "--admin-port", &port]);
    let last = report.lines().last().unwrap_or_default();
    assert_eq!(code, 1, "{report}");
    let wanted = format!(
        "command line: 'admin-port': Somebody already listens on {admin}, where metrics and health \
         are to be: give each node of a host its own"
    );
    assert!(last.starts_with(&wanted) && last.contains("--admin-port 0"), "{report}");
    let (code, report) = run_eagledb(&[
        "--port",
        "0",
        "--dir",
        dir,
        "--admin-port",
        &port,
        "--admin-bind",
        "192.0.2.1",
    ]);
    assert!(
        code == 1 && report.contains("192.0.2.1") && report.contains("correct --admin-bind"),
        "{report}"
    );
    assert!(
        !ServerProcess::eagledb(&["--admin-port", "0", "--shards", "1"])
            .log()
            .contains("Status page")
    );
}

/// A child process that is killed on drop.
struct ChildGuard(Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        // It may have exited already.
        if self.0.try_wait().is_ok_and(|status| status.is_none()) {
            self.0.kill().expect("a running child can be killed");
            self.0.wait().expect("a killed child ends");
        }
    }
}

#[test]
#[ignore = "needs Prometheus"]
fn promtool_reads_the_metrics() {
    // The format parses. The only lint warnings are about names that others chose (redis_exporter,
    // and eagle_keys_total).
    let data_dir = oracles::installed_path("EAGLE_PROMETHEUS");
    let (node, admin) = node(&["--shards", "2"]);
    let text = metrics_after_traffic(&mut RawClient::connect(node.address()), admin);
    let mut promtool = Command::new(data_dir.join("promtool"))
        .args(["check", "metrics"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("promtool runs");
    promtool.stdin.take().expect("piped").write_all(text.as_bytes()).expect("it reads");
    let output = promtool.wait_with_output().expect("it ends");
    let report = String::from_utf8_lossy(&output.stderr).into_owned()
        + &String::from_utf8_lossy(&output.stdout);
    assert!(
        matches!(output.status.code(), Some(0 | 3)),
        "3: it is read, and there are remarks: {report}"
    );
    for remark in report.lines() {
        assert!(
            remark.starts_with("redis_") || remark.starts_with("eagle_keys_total "),
            "{remark}"
        );
    }
}

#[test]
#[ignore = "needs Prometheus"]
fn prometheus_scrapes_and_answers_the_queries_of_dashboards() {
    // A real Prometheus scrapes every second under traffic, and each query returns a number.
    let data_dir = oracles::installed_path("EAGLE_PROMETHEUS");
    let (node, admin) = node(&["--shards", "2", "--maxmemory", "1gb"]);
    let dir = tempfile::tempdir().expect("a directory");
    let config = dir.path().join("prometheus.yml");
    let scrape = format!(
        "global: {{ scrape_interval: 1s }}\nscrape_configs:\n- job_name: eagle\n  static_configs: \
         [ {{ targets: ['{admin}'] }} ]\n"
    );
    fs::write(&config, scrape).expect("written");
    let web = SocketAddr::from(([127, 0, 0, 1], free_port()));
    let log = fs::File::create(dir.path().join("log")).expect("a log");
    let prometheus = Command::new(data_dir.join("prometheus"))
        .arg(format!("--config.file={}", config.display()))
        .arg(format!("--storage.tsdb.path={}", dir.path().join("data").display()))
        .arg(format!("--web.listen-address={web}"))
        .stdout(Stdio::null())
        .stderr(Stdio::from(log))
        .spawn()
        .expect("prometheus runs");
    let _prometheus = ChildGuard(prometheus);
    let mut conn = RawClient::connect(node.address());
    let run_query = |query: &str| -> Vec<f64> {
        let query = query.replace("$i", &admin.to_string());
        let escaped: String = query.bytes().map(|byte| format!("%{byte:02X}")).collect();
        let Ok(response) = http::get(web, &format!("/api/v1/query?query={escaped}")) else {
            return Vec::new();
        };
        let body: serde_json::Value = serde_json::from_str(&response.body).unwrap_or_default();
        if response.status == 503 {
            // It is still starting.
            return Vec::new();
        }
        assert_eq!(body["status"], "success", "{query}: {body}");
        let value = |one: &serde_json::Value| {
            one["value"][1].as_str().and_then(|sample| sample.parse().ok())
        };
        body["data"]["result"].as_array().expect("a vector").iter().filter_map(value).collect()
    };
    for query in lines(include_str!("../../../fixtures/dashboard-queries.txt")) {
        wait_until(query, || {
            let has_result = run_query(query).iter().any(|sample| sample.is_finite());
            if !has_result {
                send_traffic(&mut conn);
                // Nothing changes until the next scrape.
                thread::sleep(Duration::from_millis(250));
            }
            has_result
        });
    }
    // A scrape that times out leaves no samples.
    wait_until("it is up", || run_query("redis_up") == [1.0]);
    wait_until("it has all keys", || run_query("sum(redis_db_keys)") == [50.0]);
}

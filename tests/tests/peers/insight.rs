//! Checks that the requests of RedisInsight get replies of the same shape as from redis-server.
//!
//! The requests are those that it sends over RESP2 to connect, browse keys, edit a hash and inspect
//! the server. Values may differ, but types, fixed lengths and field names may not. Built-in
//! equivalents of Redis modules must be detectable the way RedisInsight detects them.

use eagle_resp::RespValue;
use eagle_tests::{process::ServerProcess, raw_client::RawClient};

/// The requests in order. Spaces separate arguments, and `~` is a space within one.
const REQUESTS: &[&str] = &[
    "CLIENT SETNAME redisinsight-common-0123abcd",
    "INFO",
    "CLUSTER INFO",
    "INFO server",
    "INFO keyspace",
    "CONFIG GET databases",
    "CONFIG GET maxmemory*",
    "CONFIG GET slowlog*",
    "DBSIZE",
    "COMMAND INFO get hset",
    "COMMAND COUNT",
    "ACL WHOAMI",
    "SELECT 0",
    "SET text hello~world",
    "SET number 42 EX 1000",
    "HSET user name Ada born 1815",
    "SCAN 0 MATCH * COUNT 10000",
    "SCAN 0 MATCH * COUNT 10000 TYPE hash",
    "SCAN 0 MATCH user* COUNT 10000 TYPE string",
    "TYPE user",
    "TYPE none",
    "TTL text",
    "TTL number",
    "TTL none",
    "PTTL number",
    "MEMORY USAGE user SAMPLES 0",
    "MEMORY USAGE none SAMPLES 0",
    "OBJECT ENCODING user",
    "OBJECT ENCODING number",
    "OBJECT ENCODING none",
    "OBJECT IDLETIME text",
    "OBJECT REFCOUNT text",
    "OBJECT FREQ text",
    "STRLEN text",
    "GETRANGE text 0 4999",
    "GET text",
    "HLEN user",
    "HSCAN user 0 MATCH * COUNT 500",
    "HSCAN user 0 MATCH na* COUNT 500",
    "HGET user name",
    "HSET user name Countess",
    "HDEL user born none",
    "EXPIRE user 1000",
    "PERSIST user",
    "RENAMENX text title",
    "RENAMENX title user",
    "UNLINK title",
    "DEL none",
    "CLIENT LIST",
    "CLIENT INFO",
    "CLIENT ID",
    "CLIENT GETNAME",
    "MEMORY STATS",
    "MEMORY DOCTOR",
    "TIME",
    "LOLWUT",
    "CONFIG GET no-such-directive",
    "CONFIG SET slowlog-max-len 64",
    "CONFIG SET slowlog-log-slower-than 5000",
    "CONFIG GET slowlog-max-len",
    "CONFIG SET slowlog-log-slower-than -1",
    "SLOWLOG RESET",
    "SLOWLOG GET 50",
    "SLOWLOG LEN",
    "CONFIG SET slowlog-log-slower-than 0",
    "SET slow command~that~is~slow",
    "CONFIG SET slowlog-log-slower-than -1",
    "SLOWLOG GET 50",
    "SLOWLOG LEN",
    "SLOWLOG RESET",
    "LATENCY LATEST",
    "LATENCY HISTORY command",
    "SELECT 99",
    "FLUSHDB",
];

/// The `INFO` fields that its overview and key analysis compute with.
const NUMBERS: [&str; 12] = [
    "uptime_in_seconds",
    "uptime_in_days",
    "connected_clients",
    "used_memory",
    "used_memory_peak",
    "total_system_memory",
    "total_commands_processed",
    "instantaneous_ops_per_sec",
    "keyspace_hits",
    "keyspace_misses",
    "total_connections_received",
    "cluster_enabled",
];

fn split_request(request: &str) -> Vec<String> {
    request.split(' ').map(|word| word.replace('~', " ")).collect()
}

fn send_command(conn: &mut RawClient, request: &str) -> RespValue {
    let args = split_request(request);
    conn.call(&args.iter().map(String::as_str).collect::<Vec<_>>())
}

/// The types and lengths of a reply. Replies of server-specific length are described by type only.
fn shape(request: &str, reply: &RespValue) -> String {
    const ANY_LENGTH: [&str; 2] = ["MEMORY STATS", "CONFIG GET"];
    match reply {
        RespValue::Integer(_) => "integer".to_owned(),
        RespValue::Bulk(_) => "bulk".to_owned(),
        RespValue::Simple(text) => format!("+{}", String::from_utf8_lossy(text)),
        RespValue::Error(line) => format!("-{}", String::from_utf8_lossy(line)),
        RespValue::Null => "null".to_owned(),
        RespValue::Array(items) if ANY_LENGTH.iter().any(|any| request.starts_with(any)) => {
            assert!(items.len().is_multiple_of(2), "{request}: pairs");
            "pairs".to_owned()
        }
        RespValue::Array(items) => {
            format!("{:?}", items.iter().map(|item| shape(request, item)).collect::<Vec<_>>())
        }
        other => panic!("{request}: {other:?} is not RESP2"),
    }
}

/// The part of a reply that a program may rely on: its shape, plus its values unless they are
/// server-specific.
fn relied_upon(request: &str, reply: &RespValue) -> String {
    let own = [
        "SLOWLOG GET",
        "INFO",
        "CLIENT",
        "MEMORY",
        "OBJECT",
        "TIME",
        "LOLWUT",
        "SCAN",
        "COMMAND COUNT",
        "DBSIZE",
        "TTL",
        "PTTL",
    ];
    let shape = shape(request, reply);
    if let (true, RespValue::Array(items)) = (request.starts_with("CONFIG GET"), reply) {
        // Their order is that of a hash table.
        let mut pairs: Vec<String> = items
            .as_chunks::<2>()
            .0
            .iter()
            .map(|pair| format!("{}={}", bulk(&pair[0]), bulk(&pair[1])))
            .collect();
        // Later servers have these too, but the oracle is Redis 7.0.
        let later = ["slowlog-entry-", "maxmemory-scripts="];
        pairs.retain(|pair| !later.iter().any(|name| pair.starts_with(name)));
        pairs.sort();
        return pairs.join(" ");
    }
    if request.starts_with("COMMAND INFO") || own.iter().any(|own| request.starts_with(own)) {
        shape
    } else {
        format!("{shape} {reply:?}")
    }
}

fn bulk(value: &RespValue) -> String {
    match value {
        RespValue::Bulk(text) => String::from_utf8(text.clone()).expect("text"),
        other => panic!("a bulk, not {other:?}"),
    }
}

#[test]
#[ignore = "needs Redis"]
fn insight_requests_get_replies_shaped_like_redis() {
    // Compares one and two shards with redis-server 7.0: types, lengths, exact errors, and values
    // that come from the data.
    for shards in ["1", "2"] {
        let (node, redis) = (
            ServerProcess::eagledb(&["--shards", shards, "--pool", "none"]),
            ServerProcess::redis(),
        );
        let (mut ours, mut theirs) =
            (RawClient::connect(node.address()), RawClient::connect(redis.address()));
        for request in REQUESTS {
            let (our, their) =
                (send_command(&mut ours, request), send_command(&mut theirs, request));
            if request.starts_with("SCAN") {
                // The number of calls per iteration is server-specific.
                assert_eq!(
                    scan_all(&mut ours, request),
                    scan_all(&mut theirs, request),
                    "{request}"
                );
                continue;
            }
            if *request == "COMMAND INFO get hset" {
                // Flags and categories are sets, and versions add to them.
                for reply in [&our, &their] {
                    let RespValue::Array(rows) = reply else { panic!("{reply:?}") };
                    assert!(
                        rows.iter()
                            .all(|row| matches!(row, RespValue::Array(facts) if facts.len() == 10)),
                        "{reply:?}"
                    );
                }
                continue;
            }
            assert_eq!(
                relied_upon(request, &our),
                relied_upon(request, &their),
                "{request}, {shards} shards"
            );
        }
    }
}

/// All keys of an iteration, sorted.
fn scan_all(conn: &mut RawClient, request: &str) -> Vec<String> {
    let (mut cursor, mut keys) = ("0".to_owned(), Vec::new());
    loop {
        let mut args = split_request(request);
        args[1] = cursor;
        let RespValue::Array(reply) =
            conn.call(&args.iter().map(String::as_str).collect::<Vec<_>>())
        else {
            panic!("{request}")
        };
        let RespValue::Array(found) = &reply[1] else { panic!("{request}") };
        keys.extend(found.iter().map(bulk));
        cursor = bulk(&reply[0]);
        if cursor == "0" {
            keys.sort();
            return keys;
        }
    }
}

/// Reads lines of MONITOR, without the time and the client's address.
fn read_monitor(conn: &mut RawClient, count: usize) -> Vec<String> {
    let line = |conn: &mut RawClient| {
        let RespValue::Simple(line) = conn.reply().expect("a line") else { panic!("a line") };
        let line = String::from_utf8(line).expect("text");
        let (time, rest) = line.split_once(' ').expect("a time");
        assert!(time.len() == 17 && time.parse::<f64>().is_ok(), "{line}");
        let (db, rest) =
            rest.strip_prefix('[').and_then(|rest| rest.split_once(' ')).expect("a database");
        let (address, args) = rest.split_once("] ").expect("an address");
        assert!(address.parse::<std::net::SocketAddr>().is_ok(), "{line}");
        format!("[{db}] {args}")
    };
    (0..count).map(|_| line(conn)).collect()
}

#[test]
#[ignore = "needs Redis"]
fn the_insight_profiler_sees_what_redis_shows() {
    // MONITOR shows the same lines whichever shard has the key, and no admin commands, rejected
    // commands or passwords.
    for shards in ["1", "2"] {
        let (node, redis) = (
            ServerProcess::eagledb(&["--shards", shards, "--pool", "none"]),
            ServerProcess::redis(),
        );
        let seen = [&node, &redis].map(|server| {
            let (mut watcher, mut client) =
                (RawClient::connect(server.address()), RawClient::connect(server.address()));
            assert_eq!(watcher.call(&["MONITOR"]), RespValue::Simple(b"OK".to_vec()));
            for request in [
                "SET a 1",
                "get b",
                "SET quoted \"\\~tab\tline\r\n",
                "MGET a b c",
                "INCR quoted",
                "SELECT 3",
                "GET",
                "NOSUCH x",
                "CONFIG GET port",
                "CLIENT LIST",
                "CLIENT SETNAME me",
                "AUTH default secret",
                "AUTH secret",
                "HELLO 2 AUTH default secret SETNAME me",
                "SLOWLOG GET",
                "SLOWLOG HELP",
                "KEYS *",
                "PING",
            ] {
                send_command(&mut client, request);
            }
            client.send(&[b"SET", b"bytes\x00\xff\x07\x08", "\u{e9}".as_bytes()]);
            client.reply().expect("a reply");
            read_monitor(&mut watcher, 14)
        });
        assert_eq!(seen[0], seen[1], "{shards} shards");
    }
}

#[test]
fn the_server_details_that_insight_reads_are_present() {
    // Covers INFO numbers, the keyspace line, the full configuration and the command docs.
    let node = ServerProcess::eagledb(&["--shards", "2", "--pool", "none"]);
    let mut conn = RawClient::connect(node.address());
    conn.call(&["SET", "k", "v", "EX", "100"]);
    let info = bulk(&send_command(&mut conn, "INFO"));
    let field =
        |name: &str| info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    for name in NUMBERS {
        let value = field(name).unwrap_or_else(|| panic!("{name} is missing"));
        assert!(value.parse::<f64>().is_ok(), "{name}:{value}");
    }
    assert_eq!([field("redis_mode"), field("role")], [Some("standalone"), Some("master")]);
    assert!(field("redis_version").is_some_and(|version| version.starts_with("7.")));
    assert!(
        field("db0").is_some_and(|line| line.starts_with("keys=1,expires=1,avg_ttl=")),
        "{info}"
    );

    let RespValue::Array(pairs) = send_command(&mut conn, "CONFIG GET *") else {
        panic!("an array")
    };
    let names: Vec<String> = pairs.iter().step_by(2).map(bulk).collect();
    for name in [
        "databases",
        "maxmemory",
        "maxmemory-policy",
        "slowlog-max-len",
        "slowlog-log-slower-than",
        "save",
    ] {
        assert!(names.iter().any(|known| known == name), "{name}");
    }

    let RespValue::Array(docs) = send_command(&mut conn, "COMMAND DOCS") else {
        panic!("an array")
    };
    assert!(docs.len() > 100, "a name and its documentation in turn");
    for doc in docs.iter().skip(1).step_by(2) {
        let RespValue::Array(facts) = doc else { panic!("{doc:?}") };
        let names: Vec<String> = facts.iter().step_by(2).map(bulk).collect();
        for name in ["summary", "since", "group"] {
            assert!(names.iter().any(|known| known == name), "{name} of {names:?}");
        }
    }
}

#[test]
fn insight_detects_search_and_json() {
    // It checks module names, commands, and their replies on an empty server.
    let node = ServerProcess::eagledb(&["--shards", "1", "--pool", "none"]);
    let mut conn = RawClient::connect(node.address());
    let RespValue::Array(modules) = send_command(&mut conn, "MODULE LIST") else {
        panic!("an array")
    };
    let name = |module: &RespValue| match module {
        RespValue::Array(facts) => bulk(&facts[1]),
        other => panic!("an array, not {other:?}"),
    };
    assert_eq!(
        modules.iter().map(name).collect::<Vec<_>>(),
        ["ReJSON", "bf", "vectorset", "timeseries", "search"]
    );
    let RespValue::Array(rows) = send_command(&mut conn, "COMMAND INFO ft.create json.get") else {
        panic!("an array")
    };
    assert!(rows.iter().all(|row| matches!(row, RespValue::Array(facts) if facts.len() == 10)));
    assert_eq!(send_command(&mut conn, "FT._LIST"), RespValue::Array(Vec::new()));
    assert_eq!(send_command(&mut conn, "JSON.GET user"), RespValue::Null);
}

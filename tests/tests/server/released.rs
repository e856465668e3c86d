//! Backward compatibility tests: data stored by released versions loads completely, and their
//! public interface still exists.
//!
//! Each directory in `tests/fixtures/released` is named after a format version and the commit that
//! wrote it:
//!
//! - `*.tar.xz`: a server's data directory, and `*.json.xz`: its contents, as `{database: {key:
//!   [type, expiry in Unix milliseconds or -1, value]}}` with bytes in Base64 ([`value_of`]);
//! - `*.replies.json`: searches and function calls on that data, each with its reply;
//! - `cluster.tar.xz` and `group.tar.xz`: the directories of three nodes, named after their ports;
//! - `backup.tar.xz`: a continuous backup, and `backup.json.xz`: a time, and the data at that time;
//! - `vector-index.chunks`: a saved HNSW graph, for a unit test of the vector index;
//! - `interface.json`: commands, directives, metrics, fields of INFO and routes.

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
    time::{Duration, Instant},
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use eagle_resp::RespValue;
use eagle_tests::{
    cluster::{CLUSTER_TIMEOUT, text},
    hosts::VirtualHosts,
    http,
    ports::free_port,
    process::{ServerProcess, eagledb_path},
    raw_client::{RawClient, encode},
    wait::wait_for,
};
use serde_json::Value as Json;
use tempfile::TempDir;

use crate::backup::fixture::TestStore;

/// The directories of all releases.
fn releases() -> Vec<PathBuf> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/released");
    let releases: Vec<PathBuf> = root
        .read_dir()
        .expect("a directory")
        .map(|entry| entry.expect("an entry").path())
        .collect();
    assert!(!releases.is_empty());
    releases
}

fn json(text: &[u8]) -> Json {
    serde_json::from_slice(text).expect("JSON")
}

fn compressed_json(path: &Path) -> Json {
    let output = Command::new("xz").args(["--decompress", "--stdout"]).arg(path).output();
    json(&output.expect("xz runs").stdout)
}

/// The archives with this name, of the releases that have one.
fn archives(name: &str) -> Vec<PathBuf> {
    let mut archives: Vec<PathBuf> = releases().iter().map(|release| release.join(name)).collect();
    archives.retain(|archive| archive.exists());
    assert!(!archives.is_empty());
    archives
}

/// Starts the nodes whose directories an archive has.
fn start_nodes(archive: &Path, ports: [u16; 3], options: &str) -> [ServerProcess; 3] {
    let (all, options) = (unpack(archive), options.split(' ').collect::<Vec<_>>());
    ports.map(|port| {
        let dir = Arc::new(TempDir::new().expect("a temporary directory"));
        std::fs::rename(all.path().join(port.to_string()), dir.path()).expect("it moves");
        ServerProcess::start_at(&eagledb_path(), &dir, port, &[], &options).expect("it starts")
    })
}

fn bytes(text: &Json) -> Vec<u8> {
    STANDARD.decode(text.as_str().expect("text")).expect("Base64")
}

/// Unpacks an archive into a temporary directory.
fn unpack(archive: &Path) -> Arc<TempDir> {
    let dir = Arc::new(TempDir::new().expect("a temporary directory"));
    let mut tar = Command::new("tar");
    tar.arg("--extract")
        .arg("--strip-components=1")
        .arg("--file")
        .arg(archive)
        .arg("--directory")
        .arg(dir.path());
    assert!(tar.status().expect("tar runs").success(), "{}", archive.display());
    dir
}

/// Converts a reply to the fixture format: Base64 strings, integers and null.
fn json_of(reply: RespValue) -> Json {
    match reply {
        RespValue::Bulk(text) | RespValue::Simple(text) => STANDARD.encode(text).into(),
        RespValue::Integer(number) => number.into(),
        RespValue::Array(items) => items.into_iter().map(json_of).collect(),
        RespValue::Null => Json::Null,
        other => panic!("{other:?}"),
    }
}

/// The items of a list, in pairs.
fn pairs(list: &Json) -> impl Iterator<Item = [Json; 2]> {
    list.as_array().expect("a list").chunks(2).map(|pair| [pair[0].clone(), pair[1].clone()])
}

/// Sorts a list, for an unordered comparison.
fn sorted(list: Json) -> Vec<Json> {
    let Json::Array(mut list) = list else { panic!("a list") };
    list.sort_by_cached_key(ToString::to_string);
    list
}

/// The requests that read the type, the expiry time and the contents of a key.
fn read_requests(kind: &str, key: &[u8]) -> Vec<u8> {
    let items: Vec<String>;
    let read: &[&[u8]] = match kind {
        "string" => &[b"GET", key],
        "list" => &[b"LRANGE", key, b"0", b"-1"],
        "set" => &[b"SMEMBERS", key],
        "zset" => &[b"ZRANGE", key, b"0", b"-1", b"WITHSCORES"],
        "hash" => &[b"HGETALL", key],
        "stream" => &[b"XRANGE", key, b"-", b"+"],
        "ReJSON-RL" => &[b"JSON.GET", key],
        "MBbloom--" => &[b"BF.CARD", key],
        "TopK-TYPE" => &[b"TOPK.LIST", key, b"WITHCOUNT"],
        "TDIS-TYPE" => &[b"TDIGEST.MIN", key],
        "TSDB-TYPE" => &[b"TS.RANGE", key, b"-", b"+"],
        "vectorset" => &[b"VRANGE", key, b"-", b"+", b"10000"],
        "array" => &[b"ARSCAN", key, b"0", b"1000000000000"],
        "MBbloomCF" | "CMSk-TYPE" => {
            let name: &[u8] = if kind == "MBbloomCF" { b"CF.MEXISTS" } else { b"CMS.QUERY" };
            items = (0..500).map(|number| format!("item:{number}")).collect();
            &[name, key].into_iter().chain(items.iter().map(String::as_bytes)).collect::<Vec<_>>()
        }
        _ => panic!("{kind}"),
    };
    [encode(&[b"TYPE", key]), encode(&[b"PEXPIRETIME", key]), encode(read)].concat()
}

/// Completes the contents of a key, from [`read_requests`], to the fixture format:
///
/// - for a hash `[field, value]`, plus the field's expiry time if it has one;
/// - for a Bloom filter its cardinality, and a digit for each of `item:0` to `item:1999`;
/// - for a sorted set `[member, score]`;
/// - for a stream `[entries, last ID, highest deleted ID, entries added, groups]`, with each group
///   as `[name, last ID, consumers, [[ID, consumer, deliveries], ...]]`.
fn value_of(conn: &mut RawClient, kind: &str, key: &[u8], contents: Json) -> Json {
    let mut send_command = |args: &[&[u8]]| json_of(conn.command(args));
    match kind {
        "zset" => pairs(&contents).map(Json::from).collect(),
        "hash" => {
            let fields: Vec<[Json; 2]> = pairs(&contents).collect();
            let (count, names) =
                (fields.len().to_string(), fields.iter().map(|[name, _]| bytes(name)));
            let names: Vec<Vec<u8>> = names.collect();
            let mut args = vec![&b"HPEXPIRETIME"[..], key, b"FIELDS", count.as_bytes()];
            args.extend(names.iter().map(Vec::as_slice));
            let times = send_command(&args);
            let times = times.as_array().expect("times").iter().cloned();
            let with_time = |([name, value], time): ([Json; 2], Json)| match time {
                time if time == -1 => Json::from([name, value]),
                time => Json::from([name, value, time]),
            };
            fields.into_iter().zip(times).map(with_time).collect()
        }
        "stream" => {
            let about = send_command(&[b"XINFO", b"STREAM", key]);
            let [last, deleted, added] =
                ["last-generated-id", "max-deleted-entry-id", "entries-added"]
                    .map(|name| lookup_field(&about, name));
            let groups = send_command(&[b"XINFO", b"GROUPS", key]);
            let groups = groups.as_array().expect("groups").iter().map(|group| {
                let [name, last, consumers] = ["name", "last-delivered-id", "consumers"]
                    .map(|name| lookup_field(group, name));
                let pending =
                    send_command(&[b"XPENDING", key, &bytes(&name), b"-", b"+", b"100000"]);
                let pending = pending.as_array().expect("entries").iter();
                // Skip the idle time, which is between the consumer and the delivery count.
                let pending = pending
                    .map(|entry| Json::from([&entry[0], &entry[1], &entry[3]].map(Json::clone)));
                Json::from([name, last, consumers, pending.collect()])
            });
            let groups = groups.collect();
            Json::from([contents, last, deleted, added, groups])
        }
        "MBbloom--" => {
            let items: Vec<String> = (0..2000).map(|number| format!("item:{number}")).collect();
            let mut args = vec![&b"BF.MEXISTS"[..], key];
            args.extend(items.iter().map(String::as_bytes));
            let found = send_command(&args);
            let digits: String =
                found.as_array().expect("a list").iter().map(ToString::to_string).collect();
            Json::from([contents, digits.into()])
        }
        _ => redis8_value_of(conn, kind, key, contents),
    }
}

/// The same for the further types of Redis 8.
fn redis8_value_of(conn: &mut RawClient, kind: &str, key: &[u8], contents: Json) -> Json {
    let mut call = |args: &[&[u8]]| json_of(conn.command(args));
    match kind {
        "TDIS-TYPE" => Json::from([
            contents,
            call(&[b"TDIGEST.MAX", key]),
            call(&[b"TDIGEST.RANK", key, b"1e18"]),
        ]),
        "TSDB-TYPE" => {
            let info = call(&[b"TS.INFO", key]);
            let fields = ["retentionTime", "labels", "sourceKey", "rules"];
            [contents].into_iter().chain(fields.map(|name| lookup_field(&info, name))).collect()
        }
        "vectorset" => {
            let element = |name: &Json| {
                let vector = call(&[b"VEMB", key, &bytes(name)]);
                Json::from([name.clone(), vector, call(&[b"VGETATTR", key, &bytes(name)])])
            };
            contents.as_array().expect("elements").iter().map(element).collect()
        }
        "array" => Json::from([contents, call(&[b"ARNEXT", key])]),
        _ => contents,
    }
}

/// Looks up a name in a flat list of names and values.
fn lookup_field(list: &Json, name: &str) -> Json {
    let found = pairs(list).find(|[other, _]| bytes(other) == name.as_bytes());
    found.map(|[_, value]| value).unwrap_or_else(|| panic!("no {name}"))
}

/// Compares all data of a server with a fixture, and returns the number of keys.
fn assert_holds(server: &ServerProcess, expected: &Json) -> usize {
    let mut conn = RawClient::connect(server.address());
    let mut keys = 0;
    for (db, expected) in expected.as_object().expect("databases") {
        conn.call(&["SELECT", db]);
        let expected = expected.as_object().expect("keys");
        assert_eq!(
            conn.call(&["DBSIZE"]),
            RespValue::Integer(expected.len() as i64),
            "database {db}"
        );
        let decode = |(key, entry)| (STANDARD.decode(key).expect("Base64"), entry);
        let entries: Vec<(Vec<u8>, &Json)> = expected.iter().map(decode).collect();
        entries.chunks(200).for_each(|batch| assert_holds_keys(&mut conn, db, batch));
        keys += entries.len();
    }
    keys
}

/// Compares keys of the selected database with their entries in a fixture, in one pipeline.
fn assert_holds_keys(conn: &mut RawClient, db: &str, entries: &[(Vec<u8>, &Json)]) {
    let requests = entries
        .iter()
        .flat_map(|(key, entry)| read_requests(entry[0].as_str().expect("a type"), key));
    conn.write(&requests.collect::<Vec<u8>>()).expect("the server reads");
    let replies: Vec<[RespValue; 3]> =
        entries.iter().map(|_| [(); 3].map(|()| conn.reply().expect("a reply"))).collect();
    for ((key, entry), [found_kind, expiry, contents]) in entries.iter().zip(replies) {
        let name = format!("{} of database {db}", String::from_utf8_lossy(key));
        let kind = entry[0].as_str().expect("a type");
        assert_eq!(found_kind, RespValue::Simple(kind.into()), "{name}");
        assert_eq!(expiry, RespValue::Integer(entry[1].as_i64().expect("a time")), "{name}");
        let found = value_of(conn, kind, key, json_of(contents));
        let is_unordered = matches!(kind, "hash" | "set");
        let is_same =
            found == entry[2] || is_unordered && sorted(found) == sorted(entry[2].clone());
        assert!(is_same, "{name} has another value");
    }
}

/// Sends the requests in a file, if it exists, and compares the replies.
fn assert_replies(server: &ServerProcess, path: &str) {
    let Ok(cases) = std::fs::read(path) else { return };
    let mut conn = RawClient::connect(server.address());
    for case in json(&cases).as_array().expect("a list") {
        let args = case[0].as_array().expect("a request").iter();
        let args: Vec<&str> = args.map(|arg| arg.as_str().expect("text")).collect();
        // Indexes are rebuilt in the background after a start.
        wait_until(&args.join(" "), || match conn.call(&args) {
            RespValue::Error(_) => false,
            reply => json_of(reply) == case[1],
        });
    }
}

fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + CLUSTER_TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "{what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
#[ignore = "long: needs a network namespace"]
fn a_cluster_of_a_released_version_serves_all_its_keys() {
    // Its ports are fixed, so it gets a network namespace of its own.
    let hosts = VirtualHosts::new(1);
    for archive in archives("cluster.tar.xz") {
        hosts.run_on(0, || {
            let nodes =
                start_nodes(&archive, [7411, 7412, 7413], "--cluster-enabled yes --shards 2");
            let mut conns = nodes.each_ref().map(|node| RawClient::connect(node.address()));
            for number in 0..2000 {
                let (key, value) = (format!("k:{number}"), number.to_string().into_bytes());
                let value = RespValue::Bulk(value);
                wait_until(&key, || {
                    conns.iter_mut().any(|conn| conn.call(&["GET", &key]) == value)
                });
            }
            wait_until("the replica is in sync", || {
                let info = |conn: &mut RawClient| text(&conn.call(&["INFO", "replication"]));
                conns.iter_mut().any(|conn| info(conn).contains("eagle_replicas_in_sync:1"))
            });
        });
    }
}

#[test]
#[ignore = "long: needs a network namespace"]
fn a_group_of_a_released_version_serves_its_keys_users_and_scripts() {
    let hosts = VirtualHosts::new(1);
    let options = "--failover-group main --tiering yes --maxmemory 64mb \
                   --cluster-join 127.0.0.1:7421 127.0.0.1:7422 127.0.0.1:7423";
    for archive in archives("group.tar.xz") {
        hosts.run_on(0, || {
            let nodes = start_nodes(&archive, [7421, 7422, 7423], options);
            let mut conn = wait_for(|| {
                let is_complete = |node: &&ServerProcess| {
                    let info = RawClient::connect(node.address()).call(&["INFO", "replication"]);
                    ["role:master", "connected_slaves:2", "eagle_replicas_in_sync:2"]
                        .iter()
                        .all(|line| text(&info).contains(line))
                };
                let primary = nodes.iter().find(is_complete).ok_or("the replicas are in sync")?;
                Ok(RawClient::connect(primary.address()))
            });
            let stored =
                std::fs::read_to_string(unpack(&archive).path().join("7421/eagle.features"));
            let version =
                format!("eagle_feature_version:{}\r", stored.as_deref().unwrap_or("1").trim());
            assert!(text(&conn.call(&["INFO", "server"])).contains(&version));
            conn.call(&["SELECT", "3"]);
            for number in 0..2000 {
                let value = conn.call_when_ready(&["GET", &format!("k:{number}")]);
                assert_eq!(text(&value), number.to_string());
            }
            let returns_one = "e0e1f9fabfc9d4800c877a703b823ac0578ff8db";
            assert_eq!(conn.call(&["EVALSHA", returns_one, "0"]), RespValue::Integer(1));
            assert_eq!(text(&conn.call(&["AUTH", "app", "example"])), "OK");
        });
    }
}

#[test]
fn a_backup_of_a_released_version_restores() {
    // It ends with a FLUSHALL, so the time of the restore matters.
    for archive in archives("backup.tar.xz") {
        let expected = compressed_json(&archive.with_file_name("backup.json.xz"));
        let (objects, mut store) = (unpack(&archive), TestStore::new());
        store.url = format!("file://{}", objects.path().display());
        let server = store.restore(expected["until"].as_str().expect("a time"));
        assert!(assert_holds(&server, &expected["data"]) > 100);
    }
}

#[test]
fn data_of_released_versions_loads_completely() {
    // For directories left by SIGTERM and by `kill -9`, checks all databases, types, values and
    // expiries at the first start and, after a write, at the second.
    let mut dirs = 0;
    for release in releases() {
        for file in
            release.read_dir().expect("a directory").map(|entry| entry.expect("an entry").path())
        {
            let Some(name) = file.to_str().and_then(|name| name.strip_suffix(".tar.xz")) else {
                continue;
            };
            if ["/cluster", "/group", "/backup"].iter().any(|other| name.ends_with(other)) {
                continue;
            }
            let expected = compressed_json(Path::new(&format!("{name}.json.xz")));
            let dir = unpack(&file);
            let has_index_file = dir.path().join("shard-00.search").exists();
            for _ in 0..2 {
                let mut server = ServerProcess::start_in(&eagledb_path(), &dir, &[]);
                assert!(assert_holds(&server, &expected) > 1000, "{name}");
                assert_replies(&server, &format!("{name}.replies.json"));
                assert!(!has_index_file || server.wait_for_log("loaded its search indexes"));
                let mut conn = RawClient::connect(server.address());
                assert_eq!(
                    conn.call(&["SET", "of this version", "1"]),
                    RespValue::Simple(b"OK".to_vec())
                );
                assert_eq!(conn.call(&["DEL", "of this version"]), RespValue::Integer(1));
                server.signal("TERM");
                assert!(
                    server.wait(Duration::from_secs(60)).is_some_and(|status| status.success())
                );
            }
            dirs += 1;
        }
    }
    assert!(dirs >= 2, "{dirs}");
}

/// The names of one kind in a release's interface.
fn names<'a>(interface: &'a Json, kind: &str) -> Vec<&'a str> {
    let names: Vec<&str> = interface[kind]
        .as_array()
        .expect(kind)
        .iter()
        .map(|name| name.as_str().expect("a name"))
        .collect();
    assert!(!names.is_empty());
    names
}

#[test]
fn the_interface_of_released_versions_still_exists() {
    // Uses the setup from which the lists were made: two shards, a pool, and a few executed
    // commands.
    for release in releases() {
        let interface = json(&std::fs::read(release.join("interface.json")).expect("a file"));
        let admin = free_port();
        let port = admin.to_string();
        let server =
            ServerProcess::eagledb(&["--admin-port", &port, "--shards", "2", "--pool", "file"]);
        let (admin, mut conn) =
            (SocketAddr::from(([127, 0, 0, 1], admin)), RawClient::connect(server.address()));
        for line in [
            "SET a 1",
            "GET a",
            "HSET h f v",
            "INCR a",
            "PING",
            "COMMAND",
            "COMMAND COUNT",
            "INFO",
            "NONE",
        ] {
            conn.call(&line.split(' ').collect::<Vec<_>>());
        }
        for name in names(&interface, "directives") {
            let RespValue::Array(pair) = conn.call(&["CONFIG", "GET", name]) else {
                panic!("CONFIG GET answers a list")
            };
            assert_eq!(pair.len(), 2, "{name}");
        }
        for name in names(&interface, "commands") {
            let RespValue::Array(rows) = conn.call(&["COMMAND", "INFO", name]) else {
                panic!("COMMAND INFO answers a list")
            };
            assert!(matches!(&rows[..], [RespValue::Array(_)]), "{name}: {rows:?}");
        }
        let RespValue::Bulk(info) = conn.call(&["INFO", "everything"]) else {
            panic!("INFO is text")
        };
        let info = String::from_utf8(info).expect("text");
        let fields: BTreeSet<&str> =
            info.lines().filter_map(|line| Some(line.split_once(':')?.0)).collect();
        for name in names(&interface, "info") {
            assert!(fields.contains(name), "{name} of INFO");
        }
        let mut metrics = String::new();
        for name in names(&interface, "metrics") {
            // The first response may have the stats from before the commands.
            let has_it = |metrics: &str| metrics.contains(&format!("# TYPE {name} "));
            wait_until(&format!("{name} of the metrics"), || {
                has_it(&metrics) || {
                    metrics = http::get(admin, "/metrics").expect("an answer").body;
                    false
                }
            });
        }
        for route in names(&interface, "routes") {
            assert_ne!(http::get(admin, route).expect("an answer").status, 404, "{route}");
        }
    }
}

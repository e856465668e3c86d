//! The configuration files, ACL files and command lines of Redis 8.8 and Valkey 9.1 work unchanged.
//!
//! The files are those that the installed servers ship or write.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use eagle_node::config::{Config, StartupConfig, file::ConfigBuilder, table};
use eagle_resp::RespValue;
use eagle_tests::{
    oracles,
    process::{ServerProcess, eagledb_path},
    raw_client::RawClient,
};

const SMALL: [&str; 4] = ["--shards", "1", "--pool", "none"];

/// Directives that accept only their defaults, because other values would have no effect.
const UNSUPPORTED: [&str; 5] =
    ["bind-source-addr", "cluster-databases", "locale-collate", "rdma-port", "socket-mark-id"];

fn peers() -> impl Iterator<Item = PathBuf> {
    [oracles::redis8(), oracles::valkey9()].into_iter()
}

/// The strings and integers of a reply, in order.
fn flatten(reply: &RespValue) -> Vec<String> {
    match reply {
        RespValue::Bulk(bytes) | RespValue::Simple(bytes) | RespValue::Error(bytes) => {
            vec![String::from_utf8_lossy(bytes).into_owned()]
        }
        RespValue::Integer(number) => vec![number.to_string()],
        RespValue::Array(items) => items.iter().flat_map(flatten).collect(),
        _ => Vec::new(),
    }
}

fn call(server: &ServerProcess, line: &str) -> Vec<String> {
    flatten(&RawClient::connect(server.address()).call(&line.split(' ').collect::<Vec<_>>()))
}

fn write(dir: &Path, name: &str, text: &str) -> String {
    let path = dir.join(name);
    fs::write(&path, text).expect("written");
    path.display().to_string()
}

fn read_line(line: &str) -> Result<(), String> {
    ConfigBuilder::default().read_text(line.as_bytes(), "a.conf", 0).map_err(|error| error.reason)
}

#[test]
#[ignore = "needs Redis"]
fn the_shipped_file_of_redis_starts_with_its_modules() {
    // It is included as by redis-full.conf. Each example in its comments is accepted too, unless it
    // asks for a protection or an effect that is refused.
    let binary = oracles::redis8();
    let shipped = binary.parent().expect("a folder").join("../etc/redis.conf");
    let dir = tempfile::tempdir().expect("a directory");
    let mut full = format!("include {}\n", shipped.display());
    for module in ["redisbloom", "redisearch", "rejson", "redistimeseries"] {
        full += &format!("loadmodule ./modules/{module}.so\n");
    }
    let node = ServerProcess::eagledb(&[&write(dir.path(), "full.conf", &full), "--shards", "1"]);
    assert_eq!(call(&node, "JSON.SET a $ 1"), ["OK"]);
    assert_eq!(call(&node, "TS.CREATE b"), ["OK"]);
    let redis = ServerProcess::redis8();
    let text = fs::read_to_string(shipped).expect("readable");
    let mut examples = 0;
    for line in text.lines().filter_map(|line| line.strip_prefix("# ")) {
        let [name, value] = line.split(' ').collect::<Vec<_>>()[..] else { continue };
        let is_refused = name.starts_with("tls-") || UNSUPPORTED.contains(&name);
        if name.contains('-')
            && !is_refused
            && call(&redis, &format!("CONFIG GET {name}")).len() == 2
        {
            let is_valid = call(&redis, &format!("CONFIG SET {name} {value}")) == ["OK"];
            assert!(!is_valid || read_line(line).is_ok(), "{line}: {:?}", read_line(line));
            examples += usize::from(is_valid);
            if name.starts_with("min-replicas") {
                call(&redis, &format!("CONFIG SET {name} 0"));
            }
        }
    }
    assert!(examples > 50, "{examples}");
}

#[test]
#[ignore = "needs Redis"]
fn a_file_with_every_directive_of_a_peer_gives_the_same_values() {
    // The peer writes all its directives, including hidden ones.
    for binary in peers() {
        let dir = tempfile::tempdir().expect("a directory");
        let file = write(dir.path(), "all.conf", "enable-debug-command yes\nsave \"\"\n");
        let peer = ServerProcess::start(&binary, &[&file]);
        assert_eq!(call(&peer, "DEBUG CONFIG-REWRITE-FORCE-ALL"), ["OK"]);
        let node = ServerProcess::eagledb(&[&[&file[..]][..], &SMALL].concat());
        let text = fs::read_to_string(&file).expect("readable");
        let names: Vec<&str> = text.lines().filter_map(|line| line.split(' ').next()).collect();
        assert!(names.len() > 150, "{text}");
        for name in names.iter().filter(|name| !["dir", "port", "maxclients"].contains(name)) {
            let request = format!("CONFIG GET {name}");
            assert_eq!(call(&node, &request), call(&peer, &request));
        }
    }
}

#[test]
#[ignore = "needs Redis"]
fn every_keyword_and_bound_of_a_peer_is_accepted() {
    // The peer's error for an invalid value lists them.
    for binary in peers() {
        let peer = ServerProcess::start(&binary, &["--save", ""]);
        let mut conn = RawClient::connect(peer.address());
        for pair in call(&peer, "CONFIG GET *").as_chunks::<2>().0 {
            let name = &pair[0];
            let row = table::find(name.as_bytes()).unwrap_or_else(|| panic!("{name}"));
            let mut set =
                |value: &str| flatten(&conn.call(&["CONFIG", "SET", name, value])).concat();
            let is_text = matches!(row.format, eagle_node::config::format::ValueFormat::Text);
            let is_refused = name.starts_with("tls-") || UNSUPPORTED.contains(&name.as_str());
            if is_text || is_refused || name.ends_with("bind") {
                continue;
            }
            let error = set("-9999999999999");
            let values: Vec<&str> = match error.split_once("following: ") {
                Some((_, keywords)) => keywords.split(", ").collect(),
                None => error.split_once(" between ").map_or_else(Vec::new, |(_, bounds)| {
                    bounds.split(' ').filter(|word| word.parse::<i64>().is_ok()).collect()
                }),
            };
            for value in values {
                assert_eq!(read_line(&format!("{name} {value}")), Ok(()), "{name} {value}");
            }
        }
    }
}

#[test]
#[ignore = "needs Redis"]
fn rules_for_all_commands_and_categories_of_a_peer_load_and_are_saved() {
    // The file has a comment and CRLF. The rules are listed as the peer lists them, also after they
    // were saved to the ACL file or to the configuration file and read again.
    for binary in peers() {
        let dir = tempfile::tempdir().expect("a directory");
        let peer = ServerProcess::start(&binary, &["--save", ""]);
        let categories = call(&peer, "ACL CAT").into_iter().map(|name| format!("@{name}"));
        let names: Vec<String> = categories.chain(call(&peer, "COMMAND LIST")).collect();
        let line = |user: &str, all: &str, sign: char| {
            let rules: Vec<String> = names.iter().map(|name| format!("{sign}{name}")).collect();
            format!("user {user} on nopass ~* {all} {}", rules.join(" "))
        };
        let lines = [line("allowed", "-@all", '+'), line("denied", "+@all", '-')];
        let listed = |server: &ServerProcess| {
            let users = call(server, "ACL LIST").join("\n").replace(" alldbs", "");
            users.to_ascii_lowercase()
        };
        for line in &lines {
            assert_eq!(call(&peer, &line.replacen("user", "ACL SETUSER", 1)), ["OK"]);
        }
        let text = format!("# The shop\r\n{}\r\n  # The end\r\n", lines.join("\r\n"));
        let acl_file = write(dir.path(), "users.acl", &text);
        let config_file = write(dir.path(), "users.conf", &text);
        if binary == oracles::redis8() {
            let redis = ServerProcess::start(&binary, &["--save", "", "--aclfile", &acl_file]);
            assert_eq!(listed(&redis), listed(&peer));
        }
        for (arguments, save) in
            [(&["--aclfile", &acl_file][..], "ACL SAVE"), (&[&config_file[..]], "CONFIG REWRITE")]
        {
            for _ in 0..2 {
                let node = ServerProcess::eagledb(&[arguments, &SMALL].concat());
                assert_eq!(listed(&node), listed(&peer));
                assert_eq!(call(&node, save), ["OK"]);
            }
        }
    }
}

#[test]
#[ignore = "needs Redis"]
fn common_command_lines_give_the_values_of_redis() {
    // `|` separates the arguments. Compared are the directives that the flags name.
    let binary = oracles::redis8();
    let dir = tempfile::tempdir().expect("a directory");
    let file = write(dir.path(), "redis.conf", "save 900 1\nmaxmemory 1GB\n");
    for line in [
        "FILE|--masterauth|x|--save||--save|60|1|--appendonly|yes|--maxmemory|100M",
        "FILE|--save|60 1|--loglevel|warning|--protected-mode|no|--daemonize|no",
        "--save|\"\"|--appendonly|no|--maxmemory-policy|allkeys-lru|--notify-keyspace-events|Exa",
        "--save|''|--masterauth|--s3cr3t|--maxmemory 256mb|--appendfsync everysec",
        "--save|--io-threads|4|--client-output-buffer-limit|pubsub 0 0 0|--logfile|",
    ] {
        let arguments: Vec<String> =
            line.split('|').map(|arg| arg.replace("FILE", &file)).collect();
        let Ok(StartupConfig { config, .. }) = Config::from_args(&arguments, &[]) else {
            panic!("{line}: {:?}", Config::from_args(&arguments, &[]))
        };
        let redis = ServerProcess::start(
            &binary,
            &arguments.iter().map(String::as_str).collect::<Vec<_>>(),
        );
        let names = arguments.iter().filter_map(|arg| arg.strip_prefix("--")?.split(' ').next());
        for name in names.filter(|name| table::find(name.as_bytes()).is_some()) {
            assert_eq!(
                config.value(name),
                call(&redis, &format!("CONFIG GET {name}"))[1],
                "{line}"
            );
        }
    }
}

#[test]
fn a_password_that_users_override_is_reported() {
    // As in Redis, the default user of an ACL file or of a `user` line wins over `requirepass`.
    let dir = tempfile::tempdir().expect("a directory");
    let users = write(dir.path(), "users", "user default on nopass ~* +@all\n");
    for flag in ["--aclfile", "--include"] {
        let node =
            ServerProcess::eagledb(&[&[flag, &users, "--requirepass", "x"][..], &SMALL].concat());
        assert!(node.wait_for_log("requirepass has no effect"), "{}", node.log());
    }
}

#[test]
#[ignore = "needs Redis"]
fn stream_and_slow_log_directives_act_as_in_redis() {
    // New streams get the configured limits, and older ones keep theirs.
    let redis = ServerProcess::redis8();
    let transcript = |server: &ServerProcess| {
        for line in [
            "XADD old 1-1 f v",
            "CONFIG SET stream-idmp-duration 7 stream-idmp-maxsize 1",
            "XADD old 1-2 f v",
            "XGROUP CREATE empty g $ MKSTREAM",
            "XADD new IDMP p a * f v",
            "XADD new IDMP p b * f v",
            "XADD new IDMP p a * f v",
            "CONFIG SET slowlog-entry-max-argc 3 slowlog-entry-max-string-len 5",
            "CONFIG SET slowlog-log-slower-than 0",
            "SADD key-name a b c",
        ] {
            assert!(!call(server, line)[0].starts_with("ERR"), "{line}");
        }
        let mut seen = call(server, "SLOWLOG GET 1")[3..6].to_vec();
        for key in ["old", "empty", "new"] {
            let info = call(server, &format!("XINFO STREAM {key}"));
            for field in ["length", "idmp-duration", "idmp-maxsize"] {
                seen.push(
                    info[info.iter().position(|name| name == field).expect(field) + 1].clone(),
                );
            }
        }
        seen
    };
    assert_eq!(transcript(&ServerProcess::eagledb(&["--shards", "2"])), transcript(&redis));
}

#[test]
fn a_replica_creates_values_with_the_defaults_of_its_primary() {
    // The replica does not have the primary's directives.
    let module = ["--loadmodule", "redisbloom.so", "INITIAL_SIZE", "400", "ERROR_RATE", "0.001"];
    let primary = ServerProcess::eagledb(
        &[&module[..], &["--bf-expansion-factor", "3", "--stream-idmp-maxsize", "5"]].concat(),
    );
    let port = primary.port().to_string();
    let replica =
        ServerProcess::eagledb(&[&SMALL[..], &["--replicaof", "127.0.0.1", &port]].concat());
    let mut conn = RawClient::connect(primary.address());
    let mut write = |line: &str| {
        let reply = flatten(&conn.call(&line.split(' ').collect::<Vec<_>>()));
        assert!(!reply[0].starts_with("ERR"), "{line}: {reply:?}");
        assert_eq!(conn.call(&["WAIT", "1", "0"]), RespValue::Integer(1));
    };
    write("SET synced 1");
    for (line, capacity, expansion) in [
        ("BF.ADD a NOCREATE", "400", Some("3")),
        ("BF.MADD b ITEMS y", "400", Some("3")),
        ("BF.INSERT c CAPACITY 9 ITEMS x", "9", Some("3")),
        ("BF.INSERT c NOCREATE ITEMS y", "9", Some("3")),
        ("BF.INSERT d EXPANSION 4 ITEMS x", "400", Some("4")),
        ("BF.INSERT e NONSCALING ITEMS x", "400", None),
        ("BF.RESERVE f 0.1 50", "50", Some("3")),
        ("BF.RESERVE g 0.1 50 NONSCALING", "50", None),
    ] {
        write(line);
        let key = line.split(' ').nth(1).expect("a key");
        assert_eq!(call(&primary, &format!("BF.INFO {key} CAPACITY")), [capacity], "{line}");
        let factor = call(&primary, &format!("BF.INFO {key} EXPANSION"));
        assert_eq!(factor.first().map(String::as_str), expansion, "{line}");
        let dump =
            |server: &ServerProcess| RawClient::connect(server.address()).call(&["DUMP", key]);
        assert_eq!(dump(&replica), dump(&primary), "{line}");
    }
    // For cuckoo filters, the replica may also have its own.
    let own = "CONFIG SET cf-bucket-size 9 cf-max-iterations 1 cf-max-expansions 1";
    assert_eq!(call(&replica, own), ["OK"]);
    write("CONFIG SET cf-initial-size 4 cf-expansion-factor 2 cf-max-expansions 2");
    for (line, size) in [
        ("CF.RESERVE h 8", "64"),
        ("CF.ADD i x", "60"),
        ("CF.INSERT i ITEMS a b c d", "84"),
        ("CF.INSERTNX j CAPACITY 16 ITEMS x", "72"),
    ] {
        write(line);
        let key = line.split(' ').nth(1).expect("a key");
        assert_eq!(call(&primary, &format!("CF.INFO {key}"))[1], size, "{line}");
        let dump =
            |server: &ServerProcess| RawClient::connect(server.address()).call(&["DUMP", key]);
        assert_eq!(dump(&replica), dump(&primary), "{line}");
    }
    assert_eq!(call(&primary, "CF.ADD i y"), ["Maximum expansions reached"]);
    write("XGROUP CREATE s g $ MKSTREAM");
    write("XADD s IDMP p a * f v");
    assert_eq!(call(&replica, "XINFO STREAM s"), call(&primary, "XINFO STREAM s"));
}

#[test]
fn search_directives_and_ft_config_reach_the_same_settings() {
    // A directive overrides the stored setting, also after a flush and a restart. A setting without
    // a directive stays stored.
    let home = Arc::new(tempfile::tempdir().expect("a directory"));
    let file = write(home.path(), "a.conf", "loadmodule redisearch.so MAXSEARCHRESULTS 5\n");
    let start = || ServerProcess::start_in(&eagledb_path(), &home, &[&file, "--shards", "2"]);
    let run = |node: &ServerProcess, steps: &[(&str, &str)]| {
        for (line, reply) in steps {
            assert_eq!(call(node, line).join(" "), *reply, "{line}");
        }
    };
    let node = start();
    run(
        &node,
        &[
            ("FT.CONFIG SET TIMEOUT 70", "OK"),
            ("FT.CONFIG SET MINPREFIX 3", "OK"),
            ("CONFIG GET search-timeout", "search-timeout 70"),
            ("CONFIG SET search-timeout 0", "OK"),
            ("FLUSHALL", "OK"),
            ("FT.CREATE i SCHEMA t TEXT", "OK"),
            ("FT.CONFIG GET TIMEOUT", "TIMEOUT 0"),
            ("FT.CONFIG GET MAXSEARCHRESULTS", "MAXSEARCHRESULTS 5"),
        ],
    );
    assert!(call(&node, "FT.SEARCH i * LIMIT 0 6")[0].contains("LIMIT exceeds maximum of 5"));
    run(
        &node,
        &[
            ("FT.CONFIG SET MAXSEARCHRESULTS 6", "OK"),
            ("FT.SEARCH i * LIMIT 0 6", "0"),
            ("CONFIG REWRITE", "OK"),
        ],
    );
    drop(node);
    run(
        &start(),
        &[
            ("CONFIG GET search-max-search-results", "search-max-search-results 6"),
            ("CONFIG GET search-timeout", "search-timeout 0"),
            ("CONFIG GET search-min-prefix", "search-min-prefix 3"),
        ],
    );
}

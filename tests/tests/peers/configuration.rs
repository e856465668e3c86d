//! Compares configuration handling with real servers: all directives are known, invalid values get
//! the same errors, and CONFIG REWRITE produces the same lines.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
    sync::Arc,
};

use eagle_resp::RespValue;
use eagle_tests::{
    oracles,
    process::{ServerProcess, eagledb_path, run_eagledb},
    raw_client::RawClient,
};

/// Directives whose default is not Redis 7.0's, and why.
const OTHER_DEFAULTS: [(&str, &str); 5] = [
    ("appendonly", "pools keep all data unless asked not to"),
    ("dir", "each server's own"),
    ("port", "each server's own"),
    ("save", "pools keep all data, and snapshots are taken when asked for"),
    ("timeout", "idle clients are closed after five minutes"),
];

/// Directives that reject an invalid value differently from Redis 7.0, and why.
const OTHER_ERRORS: [(&str, &str); 8] = [
    ("bind-source-addr", "any address is refused, because it would have no effect"),
    ("cluster-link-sendbuf-limit", "2^64 and more are too much, not the number that is left over"),
    ("loglevel", "Redis 7.2 knows `nothing`"),
    ("maxmemory", "2^64 and more are too much, not the number that is left over"),
    ("maxmemory-clients", "2^64 and more are the most there is, not the number that is left over"),
    ("maxmemory-policy", "Redis 8 knows policies by the last change (`lrm`)"),
    ("maxmemory-samples", "at most 64, as in Redis 7.2"),
    ("repl-diskless-load", "Redis 8 and Valkey 9 know more policies"),
];

/// Parts of our error messages for features that are not supported yet.
const NOT_YET: [&str; 5] = [
    "not available yet",
    "with 'pool none' nothing is kept",
    "are read again by CONFIG SET",
    "are chosen by rustls",
    "with a passphrase are not supported",
];

/// Pairs of `CONFIG GET`.
fn config_get(conn: &mut RawClient, name: &str) -> BTreeMap<String, String> {
    let RespValue::Array(items) = conn.call(&["CONFIG", "GET", name]) else {
        panic!("CONFIG GET {name}: no array")
    };
    items.as_chunks::<2>().0.iter().map(|pair| (text(&pair[0]), text(&pair[1]))).collect()
}

fn text(value: &RespValue) -> String {
    match value {
        RespValue::Bulk(bytes) | RespValue::Simple(bytes) | RespValue::Error(bytes) => {
            String::from_utf8_lossy(bytes).into_owned()
        }
        other => panic!("text, not {other:?}"),
    }
}

fn connected(process: &ServerProcess) -> RawClient {
    RawClient::connect(process.address())
}

#[test]
#[ignore = "needs Redis"]
fn every_directive_of_redis_and_valkey_is_known() {
    // Their files and tools must not fail on a name, and patterns must match the same directives.
    let node = ServerProcess::eagledb(&["--shards", "1"]);
    let mut ours = connected(&node);
    let shown = config_get(&mut ours, "*");
    let mut unknown = BTreeSet::new();
    let peers = [ServerProcess::redis(), ServerProcess::redis8(), ServerProcess::valkey()];
    for peer in peers {
        let names = config_get(&mut connected(&peer), "*").into_keys();
        unknown.extend(names.filter(|name| !shown.contains_key(name)));
    }
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/directives-valkey-9.1.2.txt");
    let recorded = fs::read_to_string(path).expect("a fixture");
    for name in recorded.lines().filter(|line| !line.is_empty() && !line.starts_with("##")) {
        if config_get(&mut ours, name).is_empty() {
            unknown.insert(name.to_owned());
        }
    }
    assert!(unknown.is_empty(), "unknown: {unknown:?}");
}

#[test]
#[ignore = "needs Redis"]
fn defaults_are_those_of_redis() {
    // Covers all directives of Redis 7.0 except the listed ones, and checks that the list is not
    // stale.
    let (node, redis) =
        (ServerProcess::eagledb(&["--shards", "1"]), ServerProcess::start(&oracles::redis7(), &[]));
    let (mut ours, mut theirs) = (connected(&node), connected(&redis));
    let theirs = config_get(&mut theirs, "*");
    let mut differs = |name: &str, value: &str| {
        config_get(&mut ours, name).get(name).is_none_or(|our| our != value)
    };
    let differing: Vec<&str> = theirs
        .iter()
        .filter(|(name, value)| differs(name, value))
        .map(|(name, _)| name.as_str())
        .collect();
    let listed: Vec<&str> = OTHER_DEFAULTS.iter().map(|(name, _)| *name).collect();
    assert_eq!(differing, listed);
}

#[test]
#[ignore = "needs Redis"]
fn invalid_values_get_the_errors_of_redis() {
    // Sets each directive of Redis 7.0 to mostly invalid values. Both servers accept it, or return
    // the same error.
    let (node, redis) = (ServerProcess::eagledb(&["--shards", "1"]), ServerProcess::redis());
    let (mut ours, mut theirs) = (connected(&node), connected(&redis));
    let mut mismatches = String::new();
    let mut differing = BTreeSet::new();
    let listed = |name: &str| OTHER_ERRORS.iter().any(|(listed, _)| *listed == name);
    let values =
        ["zzz zzz", "", "-1", "7%", "101%", "1kbb", "99999999999999999999", "9223372036854775807"];
    for name in config_get(&mut theirs, "*").into_keys() {
        for value in values {
            let our = text(&ours.call(&["CONFIG", "SET", &name, value]));
            let their = text(&theirs.call(&["CONFIG", "SET", &name, value]));
            let not_yet = NOT_YET.iter().any(|reason| our.contains(reason));
            if our != their && !not_yet {
                differing.insert(name.clone());
                if !listed(&name) {
                    mismatches +=
                        &format!("CONFIG SET {name} '{value}'\n  ours   {our}\n  theirs {their}\n");
                }
            } else if our == "OK" {
                let shown = (config_get(&mut ours, &name), config_get(&mut theirs, &name));
                if shown.0 != shown.1 {
                    differing.insert(name.clone());
                    if !listed(&name) {
                        mismatches += &format!(
                            "{name} '{value}' is shown as {:?}, not {:?}\n",
                            shown.0, shown.1
                        );
                    }
                }
            }
        }
    }
    assert!(mismatches.is_empty(), "\n{mismatches}");
    for (name, _) in OTHER_ERRORS {
        assert!(differing.contains(name), "{name}: no difference any more");
    }
}

#[test]
fn unsupported_durability_or_security_settings_are_rejected() {
    // Rejected in the file (with its line number), as a flag and in CONFIG SET. Values that request
    // nothing are accepted.
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("eagledb.conf");
    let path = file.to_str().expect("text");
    for line in ["tls-ciphers ALL", "tls-key-file-pass secret", "rename-command GET set"] {
        fs::write(&file, format!("# first\n{line}\n")).expect("written");
        let (code, printed) = run_eagledb(&[path]);
        let name = line.split(' ').next().expect("a name");
        assert_eq!(code, 1, "{line}: {printed}");
        assert!(printed.contains(&format!("{path}, line 2: '{name}': ")), "{line}: {printed}");
    }
    fs::write(&file, "# first\nappendonly yes\npool none\n").expect("written");
    let (code, printed) = run_eagledb(&[path]);
    assert_eq!(code, 1, "{printed}");
    assert!(
        printed
            .contains(&format!("{path}, line 2: 'appendonly': with 'pool none' nothing is kept")),
        "{printed}"
    );
    fs::write(
        &file,
        "pool none\nsave \"\"\nappendonly no\ntls-port 0\naclfile \"\"\nactivedefrag yes\n",
    )
    .expect("written");
    let node = ServerProcess::eagledb(&[path, "--shards", "1"]);
    let mut conn = connected(&node);
    for (name, value) in [("appendonly", "yes"), ("tls-ciphers", "ALL")] {
        let error = text(&conn.call(&["CONFIG", "SET", "timeout", "9", name, value]));
        let prefix = format!("ERR CONFIG SET failed (possibly related to argument '{name}') - ");
        assert!(
            error.starts_with(&prefix) && NOT_YET.iter().any(|reason| error.contains(reason)),
            "{error}"
        );
    }
    assert_eq!(config_get(&mut conn, "timeout")["timeout"], "300", "of several pairs none was set");
    assert!(
        node.wait_for_log("directive 'activedefrag' is accepted but has no effect"),
        "{}",
        node.log()
    );
}

#[test]
fn the_environment_is_a_source() {
    // A directive from the environment takes effect. An unknown one gives a one-line error and exit
    // code 1.
    let run = |variable: &str, value: &str| {
        let output = std::process::Command::new(eagledb_path())
            .env(variable, value)
            .output()
            .expect("the binary runs");
        (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    let (code, printed) = run("EAGLE_CONF_PORTS", "1");
    assert_eq!(code, Some(1), "{printed}");
    assert_eq!(
        printed,
        "environment variable EAGLE_CONF_PORTS: 'ports': no such directive; did you mean 'port'?\n"
    );
    let (code, printed) = run("EAGLE_CONF_TLS_CIPHERS", "ALL");
    assert_eq!(code, Some(1), "{printed}");
    assert!(
        printed.starts_with("environment variable EAGLE_CONF_TLS_CIPHERS: 'tls-ciphers': "),
        "{printed}"
    );
}

#[test]
#[ignore = "needs Redis"]
fn a_file_is_rewritten_to_the_lines_that_redis_writes() {
    // With the same file and changes, existing lines keep their position and spelling. Added lines
    // match, apart from their order and server-specific directives.
    let dir = tempfile::tempdir().expect("a directory");
    let written = "# comment one\n\n\nmaxmemory 100mb\nhash-max-ziplist-entries 64\n\
                   hash-max-listpack-entries 65\nclient-output-buffer-limit normal 1mb 0 0\n   \
                   save   \"\"\nsave \"\"\n  \n# within\ntimeout    5\nrequirepass foo\ninclude \
                   INCLUDED\nlatency-tracking-info-percentiles 50\noom-score-adj-values 0 1 2\n\
                   notify-keyspace-events Kg\nunixsocketperm 700\nhz 20\n# last\n";
    let included = dir.path().join("included.conf");
    fs::write(&included, "slowlog-max-len 5\n").expect("written");
    let rewritten = |name: &str, start: fn(&[&str]) -> ServerProcess| {
        let file = dir.path().join(name);
        fs::write(&file, written.replace("INCLUDED", included.to_str().expect("text")))
            .expect("written");
        let process = start(&[file.to_str().expect("text")]);
        let mut conn = connected(&process);
        let mut send_command = |args: &[&str]| text(&conn.call(args));
        assert_eq!(send_command(&["AUTH", "foo"]), "OK");
        let changes = [
            ("timeout", "0"),
            ("requirepass", ""),
            ("maxmemory", "2000000"),
            ("maxclients", "500"),
            ("proto-max-bulk-len", "600mb"),
            ("maxmemory-clients", "5%"),
            ("dynamic-hz", "no"),
            ("slowlog-log-slower-than", "-1"),
            ("client-output-buffer-limit", "normal 2mb 1kb 7 pubsub 0 0 0"),
            ("oom-score-adj-values", "5 6 7"),
            ("zset-max-ziplist-value", "65"),
            ("proc-title-template", "{title} \"quoted\""),
        ];
        for (directive, value) in changes {
            assert_eq!(send_command(&["CONFIG", "SET", directive, value]), "OK", "{directive}");
        }
        assert_eq!(send_command(&["CONFIG", "REWRITE"]), "OK");
        let text = fs::read_to_string(&file).expect("readable");
        let (before, added) =
            text.split_once("\n# Generated by CONFIG REWRITE\n").expect("something is added");
        let own = [
            "dir ",
            "pidfile ",
            "user ",
            "port ",
            "bind ",
            "pool ",
            "shards ",
            "logfile ",
            "admin-port ",
            "io-backend ",
        ];
        let added = added.lines().filter(|line| !own.iter().any(|prefix| line.starts_with(prefix)));
        (before.to_owned(), added.map(str::to_owned).collect::<BTreeSet<_>>())
    };
    let ours = rewritten("ours.conf", ServerProcess::eagledb);
    let theirs =
        rewritten("theirs.conf", |arguments| ServerProcess::start(&oracles::redis7(), arguments));
    assert_eq!(ours.0, theirs.0);
    assert_eq!(ours.1, theirs.1);
}

#[test]
#[ignore = "needs Redis"]
fn repeated_and_empty_directives_behave_as_in_redis() {
    // The same file gives the same value, also after a rewrite.
    let dir = tempfile::tempdir().expect("a directory");
    let included = dir.path().join("included.conf");
    fs::write(&included, "save 5 5\nsave 6 6\n").expect("written");
    for (name, lines) in [
        ("save", "save 900 1\nsave 300 10 60 10000"),
        ("save", "save 900 1\nsave"),
        ("save", "save"),
        ("save", "save 900 1\nsave \"\"\nsave 60 1"),
        ("save", "INCLUDE\nsave 900 1"),
        ("save", "save 900 1\nINCLUDE"),
        ("client-output-buffer-limit", "client-output-buffer-limit"),
        (
            "client-output-buffer-limit",
            "client-output-buffer-limit normal 1mb 2mb 3\nclient-output-buffer-limit pubsub 4mb \
             5mb 6",
        ),
        ("oom-score-adj-values", "oom-score-adj-values 1 2 3\noom-score-adj-values 4 5 6"),
        ("notify-keyspace-events", "notify-keyspace-events K\nnotify-keyspace-events E"),
        ("latency-tracking-info-percentiles", "latency-tracking-info-percentiles"),
        ("shutdown-on-sigint", "shutdown-on-sigint save\nshutdown-on-sigint now"),
        ("replicaof", "slaveof no one"),
        ("replicaof", "replicaof NO ONE"),
    ] {
        let lines = lines.replace("INCLUDE", &format!("include {}", included.display()));
        // The rewritten file names the directory, so both starts must use the same one.
        let home = Arc::new(tempfile::tempdir().expect("a directory"));
        let value = |file: &str, start: &dyn Fn(&[&str]) -> ServerProcess| {
            let file = dir.path().join(file);
            fs::write(&file, format!("{lines}\n")).expect("written");
            let shown = || {
                let process = start(&[file.to_str().expect("text")]);
                let mut conn = connected(&process);
                let shown = config_get(&mut conn, name)[name].clone();
                assert_eq!(text(&conn.call(&["CONFIG", "REWRITE"])), "OK");
                shown
            };
            (shown(), shown())
        };
        let (ours, again) = value("ours.conf", &ServerProcess::eagledb);
        let (theirs, _) = value("theirs.conf", &|arguments| {
            ServerProcess::start_in(&oracles::redis7(), &home, arguments)
        });
        assert_eq!((&ours, &again), (&theirs, &ours), "{lines}");
    }
}

#[test]
fn a_rewritten_file_starts_with_the_users_of_an_included_one() {
    // Changed, deleted and new users are preserved. A deleted user is disabled, because the
    // included file still defines it. Auto-detected values are not written.
    let dir = tempfile::tempdir().expect("a directory");
    let (file, included) = (dir.path().join("eagledb.conf"), dir.path().join("users.conf"));
    fs::write(&included, "user alice on >secret ~a:* +@all\nuser bob on nopass +ping\n")
        .expect("written");
    fs::write(
        &file,
        format!("user carol on nopass +ping\ninclude {}\npool none\n", included.display()),
    )
    .expect("written");
    let path = file.to_str().expect("text");
    let users = |conn: &mut RawClient| {
        let RespValue::Array(lines) = conn.call(&["ACL", "LIST"]) else { panic!("no array") };
        lines.iter().map(text).collect::<Vec<_>>()
    };
    let node = ServerProcess::start(&eagledb_path(), &[path]);
    let mut conn = connected(&node);
    for args in [
        &["ACL", "SETUSER", "alice", "-get"][..],
        &["ACL", "SETUSER", "dave", "on", "nopass", "+ping"],
    ] {
        assert_eq!(text(&conn.call(args)), "OK");
    }
    assert_eq!(conn.call(&["ACL", "DELUSER", "bob"]), RespValue::Integer(1));
    assert_eq!(text(&conn.call(&["CONFIG", "REWRITE"])), "OK");
    let before = users(&mut conn);
    drop(node);
    let rewritten = fs::read_to_string(&file).expect("readable");
    assert!(!rewritten.contains("shards") && !rewritten.contains("maxclients"), "{rewritten}");
    let node = ServerProcess::start(&eagledb_path(), &[path]);
    let mut after = users(&mut connected(&node));
    after.retain(|line| !line.starts_with("user bob off "));
    assert_eq!(after, before, "{rewritten}");
}

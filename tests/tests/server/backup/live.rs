//! `backup restore --into`. The tests of clusters and groups restore into those.

use std::time::Duration;

use eagle_tests::{
    clock::TestClock, process::ServerProcess, raw_client::RawClient, wait::wait_until,
};

use super::fixture::{
    TestStore, await_upload, call, new_dir, note_digest, run, stop, write_megabytes,
};

const LIBRARY: &str = "#!lua name=lib\nredis.register_function('one', function() return 'one' end)";

#[test]
fn a_flush_is_undone_in_the_live_server() {
    // The keys are binary, large, linked and in two databases. One has been written again since.
    let store = TestStore::new();
    let server = store.start(&new_dir(), "", "ok");
    let (address, mut client) = (server.address(), RawClient::connect(server.address()));
    client.command(&[b"SET", b"\0\n\xff", b"1"]);
    client.call(&["FUNCTION", "LOAD", LIBRARY]);
    write_megabytes(address, [1]);
    run(address, "TS.CREATE raw ENCODING UNCOMPRESSED; TS.CREATE hourly");
    let samples = (1..40_000).map(|time| format!(" raw {time} {}", fastrand::f64()));
    run(address, &format!("TS.MADD{}", samples.collect::<String>()));
    run(address, "TS.CREATERULE raw hourly AGGREGATION avg 3600000");
    run(address, "FT.CREATE docs SCHEMA n NUMERIC; FT.ALIASADD alias docs");
    run(address, "SET order:1 old PXAT 9000000000000; SELECT 3; SET order:2 old");
    let (until, digest) = note_digest(address);
    run(address, "FLUSHALL; FUNCTION FLUSH; SET order:1 new");
    await_upload(address);
    let restore = |into: &ServerProcess, options: &str| {
        let line = format!("--until {until} --into {} {options}", into.address());
        store.tool("restore", &line.split_whitespace().collect::<Vec<_>>())
    };
    for (options, [restored, kept], value) in
        [("--match order:*", [1, 1], "new"), ("", [4, 2], "new"), ("--replace", [6, 0], "old")]
    {
        let (code, printed) = restore(&server, options);
        assert!(
            code == 0 && printed.contains(&format!("{restored}, kept as they are: {kept}")),
            "{printed}"
        );
        assert_eq!(printed.matches("Kept \"").count(), kept, "{printed}");
        assert_eq!(call(address, "GET order:1"), value);
    }
    let (_, printed) = restore(&server, "");
    for line in [r#"Kept "\x00\n\xff" in database 0"#, r#"Kept "order:2" in database 3"#] {
        assert!(printed.contains(line), "{printed}");
    }
    assert_eq!(call(address, "DEBUG DIGEST"), digest);
    assert_eq!(call(address, "PEXPIRETIME order:1"), "Integer(9000000000000)");
    run(address, "FCALL one 0; FT.INFO alias; TS.DELETERULE raw hourly");

    let other = ServerProcess::eagledb(&["--databases", "2", "--requirepass", "secret"]);
    assert_eq!(restore(&other, "").0, 2);
    let (code, printed) = restore(&other, "--password secret --match order:*");
    assert!(code == 1 && printed.contains("Refused: 1, such as \"order:2\""), "{printed}");
}

#[test]
fn an_undo_brings_back_only_what_the_mistake_has_removed() {
    // After the flush, clients end a session elsewhere, and work off a queue that it had emptied.
    let store = TestStore::new();
    let server = store.start(&new_dir(), "", "ok");
    let address = server.address();
    run(address, "MSET session 1 order:1 1 order:2 1 order:3 1 order:4 1");
    run(address, "SELECT 1; SET page 1; RPUSH jobs old; FLUSHDB; RPUSH jobs new; LPOP jobs");
    // This only reads the flushed key.
    run(address, "SELECT 1; SADD new 1; SUNIONSTORE all page new");
    run(address, "DEL order:1; DEL order:2; SET order:3 2; DEL order:3; DEL session; DEL order:4");
    await_upload(address);
    let positions = |name: &str| {
        let lines = store.lines("find", &[name, "--since", "10m"]);
        let deletions = lines.iter().filter(|line| line.contains("DEL") || line.contains("FLUSH"));
        Vec::from_iter(deletions.map(|line| line.split(' ').next().expect("a word").to_owned()))
    };
    let undo = |until: &str, options: &[&str]| {
        let into = address.to_string();
        let (code, printed) =
            store.tool("restore", &[&["--until", until, "--into", &into], options].concat());
        assert_eq!(code, 0, "{printed}");
        printed
    };
    let printed = undo(&positions("FLUSHDB")[0], &[]);
    for line in ["restored: 1, kept as they are: 1", r#"Kept "jobs""#, r#"Left "session""#] {
        assert!(printed.contains(line), "{printed}");
    }
    assert_eq!(call(address, "DBSIZE"), "Integer(0)");
    let orders = positions("order:*");
    undo(&orders[0], &["--through", &orders[2]]);
    let existing = ["session", "order:1", "order:2", "order:3", "order:4"]
        .map(|key| call(address, &format!("EXISTS {key}")) == "Integer(1)");
    assert_eq!(existing, [false, true, true, false, false]);
    undo(&orders[0], &["--all-keys"]);
    assert_eq!(call(address, "DBSIZE"), "Integer(5)");
}

#[test]
fn a_mass_deletion_is_found_among_expiries() {
    // All keys match the pattern. An ordinary deletion precedes the mistake by two seconds.
    let (mut store, clock) = (TestStore::new(), TestClock::new());
    store.variables = clock.variables().map(|(name, value)| (name.into(), value.into())).into();
    let server = store.start(&new_dir(), "", "ok");
    let address = server.address();
    (0..30).for_each(|n| run(address, &format!("SET user:{n} 1; SET user:t{n} 1 EX 1")));
    run(address, "DEL user:29");
    clock.advance(Duration::from_secs(2));
    wait_until("the expiries", || call(address, "DBSIZE") == "Integer(29)");
    (0..20).for_each(|n| run(address, &format!("DEL user:{n}")));
    let server = store.start(&stop(server, "TERM"), "", "ok");
    let (_, printed) = store.tool("find", &["user:*"]);
    assert!(printed.matches(" DEL ").count() == 21 && printed.contains("shown: 30"), "{printed}");
    assert!(store.tool("find", &["user:t0"]).1.contains(r#"DEL "user:t0" (expired or evicted)"#));
    let (_, rest) = printed.split_once("named 20 keys: ").expect("a mass deletion");
    let options = format!("{} --into {}", rest.lines().next().expect("a line"), server.address());
    assert!(options.contains(" --match 'user:*'"), "{options}");
    store.lines("restore", &Vec::from_iter(options.split(' ').map(|it| it.trim_matches('\''))));
    assert_eq!(call(server.address(), "DBSIZE"), "Integer(29)");
}

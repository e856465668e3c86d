//! A server that restarts itself, and the clean restart of a replica in a chain.

use std::{fs, os::unix::fs::MetadataExt as _};

use eagle_tests::{
    process::{ServerProcess, eagledb_path},
    wait::{TIMEOUT, wait_until},
};
use rustix::process::{Pid, Resource, Rlimit, prlimit};

use crate::{
    group_network::{Connection, PATIENCE, info_field, show, words},
    sandbox::RestrictedServer,
};

fn connect(server: &ServerProcess) -> Connection {
    Connection::open(server.address(), PATIENCE).expect("it listens")
}

/// Makes a server with one shard restart itself, by a script that exceeds the limit on file sizes.
pub(crate) fn force_restart(server: &ServerProcess, client: &mut Connection) {
    outgrow_disk(server, client);
    await_restart(server);
}

fn outgrow_disk(server: &ServerProcess, client: &mut Connection) {
    const SCRIPT: &str =
        "redis.call('set', 'a', 1) redis.call('set', 'a', ('v'):rep(1000):rep(30000))";
    let limit = Rlimit { current: Some(20 << 20), maximum: Some(20 << 20) };
    prlimit(Pid::from_raw(server.pid() as i32), Resource::Fsize, limit).expect("it is ours");
    assert_eq!(client.request(&["EVAL", SCRIPT, "1", "a"]), None);
}

fn await_restart(server: &ServerProcess) {
    wait_until("the restart", || {
        server.log().split_once("restarts itself").is_some_and(|log| log.1.contains("Ready to"))
    });
}

#[test]
fn a_restart_changes_neither_the_settings_nor_the_process() {
    // `appendfsync` is set to its default, which `appendonly no` would otherwise lower.
    let flags = ["--shards", "1", "--unixsocket", "socket", "--oom-score-adj-values", "7 8 9"];
    let server = ServerProcess::start(&RestrictedServer::new("umask 002").path(), &flags);
    let score =
        || fs::read_to_string(format!("/proc/{}/oom_score_adj", server.pid())).expect("it runs");
    let socket_mode = || fs::metadata(server.dir().join("socket")).expect("a socket").mode();
    let state = || (score(), socket_mode(), connect(&server).text("CONFIG GET *"));
    let (original_score, mut client) = (score(), connect(&server));
    for setting in ["appendonly no", "appendfsync everysec", "oom-score-adj yes"] {
        assert_eq!(client.text(&format!("CONFIG SET {setting}")), "OK");
    }
    let before = state();
    force_restart(&server, &mut client);
    assert_eq!(state(), before);
    assert_eq!(connect(&server).text("CONFIG SET oom-score-adj no"), "OK");
    assert_eq!(score(), original_score);
}

#[test]
fn a_node_that_shares_its_users_keeps_its_new_password() {
    // Its command line still has the old one.
    let flags = "--shards 1 --cluster-enabled yes --cluster-share-users yes --requirepass old";
    let server = ServerProcess::eagledb(&flags.split(' ').collect::<Vec<_>>());
    let mut client = connect(&server);
    for line in
        ["AUTH old", "CLUSTER ADDSLOTSRANGE 0 16383", "SET a 0", "CONFIG SET requirepass new"]
    {
        wait_until(line, || client.text(line) == "OK");
    }
    force_restart(&server, &mut client);
    assert!(connect(&server).text("AUTH old").starts_with("WRONGPASS"));
    assert_eq!(connect(&server).text("AUTH new"), "OK");
}

#[test]
fn a_script_that_outgrows_the_disk_is_dropped_by_a_restart() {
    // The limit on file sizes stands in for the disk. Settings, users and the process ID stay, also
    // through a second restart, and `ps` never shows the secrets of the flags.
    const SCRIPT: &str = "local value = ('v'):rep(1000):rep(1000) redis.call('incr', 'count') \
        for nth = 1, 60 do redis.pcall('set', nth, value) end";
    let flags = ["--shards", "1", "--cluster-secret", "--hidden", "--masterauth=hidden"];
    let server = ServerProcess::eagledb(&flags);
    let limit = Rlimit { current: Some(40 << 20), maximum: Some(40 << 20) };
    prlimit(Pid::from_raw(server.pid() as i32), Resource::Fsize, limit).expect("it is ours");
    let mut client = connect(&server);
    for line in ["SET count 0", "ACL SETUSER app on >app ~* +@all", "CONFIG SET requirepass set"] {
        assert_eq!(client.text(line), "OK");
    }
    for name in ["first", "second"] {
        assert_eq!(client.request(&["EVAL", &format!("{SCRIPT} -- {name}"), "1", name]), None);
        wait_until("a write", || {
            let Some(next) = Connection::open(server.address(), PATIENCE) else { return false };
            client = next;
            client.text("AUTH app app") == "OK" && client.text("SET small 1") == "OK"
        });
        let retry = client.request(&["EVAL", &format!("{SCRIPT} -- first"), "1", "other", "token"]);
        assert!(show(&retry.expect("no restart")).starts_with("OOM"));
        assert_eq!(["GET count", "DBSIZE"].map(|line| client.text(line)), ["0", "2"]);
        assert_eq!(client.text("CONFIG GET requirepass"), "requirepass set");
        assert_eq!(client.text("CONFIG GET cluster-secret"), "cluster-secret --hidden");
        assert!(connect(&server).text("PING").starts_with("NOAUTH"));
        let shown = fs::read_to_string(format!("/proc/{}/cmdline", server.pid()));
        let expected = "--shards\x001\0--cluster-secret\0********\0--masterauth=******\0";
        assert!(shown.as_ref().is_ok_and(|line| line.ends_with(expected)), "{shown:?}");
    }
    assert!(!server.log().contains("has reset"), "{}", server.log());
}

#[test]
#[ignore = "slow"]
fn the_retry_of_a_dropped_transaction_is_refused_on_each_path() {
    // The keys are on either shard, or on both. The arguments do not show the size of the value.
    const SCRIPT: &str = "EVAL redis.call('incr',KEYS[1])redis.call('setrange',KEYS[2],0,('v'):rep(1000):rep(30000))";
    let server = ServerProcess::eagledb(&["--shards", "2"]);
    let limit = Rlimit { current: Some(20 << 20), maximum: Some(20 << 20) };
    prlimit(Pid::from_raw(server.pid() as i32), Resource::Fsize, limit).expect("it is ours");
    for (count, large) in [("{a}n", "a"), ("{b}n", "b"), ("{a}n", "b"), ("{b}n", "a")] {
        let script = format!("{SCRIPT}--{count}{large} 2 {count} {large}");
        let bits = format!(
            "MULTI;INCR {count};SETRANGE {large} 30000000 v;BITOP NOT {large} {large};EXEC"
        );
        let queued = script.replacen("--", "--queued", 1);
        for lines in [format!("MULTI;INCR {count};GET {large};{queued};EXEC"), script, bits] {
            let requests: Vec<_> = lines.split(';').map(words).collect();
            let run_id = |mut to: Connection| {
                let info = to.text("INFO server");
                (to.text("MSET {a}x 1 {b}x 1") == "OK")
                    .then(|| info_field(&info, "run_id").to_owned())
            };
            let before = run_id(connect(&server));
            assert_eq!(connect(&server).pipeline(&requests), None, "{lines}");
            wait_until("the restart", || {
                let now = Connection::open(server.address(), PATIENCE).and_then(run_id);
                now.is_some() && now != before
            });
            let retry = connect(&server).pipeline(&requests).map(|reply| show(&reply));
            assert!(
                retry.as_ref().is_some_and(|it| it.contains("not fit before")),
                "{lines}: {retry:?}"
            );
            assert_eq!(connect(&server).text("DBSIZE"), "2");
        }
    }
}

#[test]
fn a_script_restarts_the_server_only_once() {
    // It first runs in an `EXEC`, as in a pipeline of many clients. The retries have other keys.
    const SCRIPT: &str =
        "redis.call('set',KEYS[1],1)redis.call('set',KEYS[1],('v'):rep(1000):rep(30000))";
    let server = ServerProcess::eagledb(&["--shards", "2"]);
    let limit = Rlimit { current: Some(20 << 20), maximum: Some(20 << 20) };
    prlimit(Pid::from_raw(server.pid() as i32), Resource::Fsize, limit).expect("it is ours");
    let run = |lines: String| {
        connect(&server).pipeline(&Vec::from_iter(lines.split(';').map(words))).map(|it| show(&it))
    };
    assert_eq!(run(format!("MULTI;INCR n;EVAL {SCRIPT} 1 a;EXEC")), None);
    await_restart(&server);
    let name = run(format!("SCRIPT LOAD {SCRIPT}")).expect("a name").to_uppercase();
    for lines in [
        format!("EVAL {SCRIPT} 1 b"),
        format!("EVALSHA {name} 1 c"),
        format!("MULTI;INCR m;EVAL {SCRIPT} 1 d;EXEC"),
        format!("MULTI;INCR m;EVALSHA {name} 1 e;EXEC"),
    ] {
        let reply = run(lines.clone()).expect("no restart");
        assert!(reply.contains("not fit before"), "{lines}: {reply}");
    }
    assert_eq!(connect(&server).text("DBSIZE"), "0");
}

#[test]
fn a_read_of_several_streams_that_does_not_fit_takes_no_entry() {
    // It restarts no server. Without the limit, the pool grows for it.
    const READ: &str = "XREADGROUP GROUP g c STREAMS a b c d > > > >";
    for policy in ["noeviction", "allkeys-lru"] {
        let server = ServerProcess::eagledb(&["--shards", "4", "--maxmemory-policy", policy]);
        let mut client = connect(&server);
        for (key, count) in [("a", 1), ("b", 1), ("c", 1), ("d", 200_000)] {
            assert_eq!(client.text(&format!("XGROUP CREATE {key} g 0 MKSTREAM")), "OK");
            let script = format!("for\ti=1,{count}\tdo\tredis.call('XADD',KEYS[1],i,'n',i)end");
            client.text(&format!("EVAL {script} 1 {key}"));
        }
        let size = |name: String| fs::metadata(server.dir().join(name)).expect("a pool").len();
        let largest = (0..4).map(|shard| size(format!("shard-0{shard}.pool"))).max();
        let set_limit = |current| {
            let limit = Rlimit { current, maximum: None };
            prlimit(Pid::from_raw(server.pid() as i32), Resource::Fsize, limit).expect("it is ours")
        };
        set_limit(largest);
        assert!(client.text(READ).starts_with("OOM"), "{policy}");
        assert!(client.text("XPENDING a g").starts_with('0'), "{policy}");
        set_limit(None);
        wait_until("the read fits", || {
            client.send(&["CLIENT REPLY SKIP", READ].map(words));
            client.text("XPENDING a g").starts_with('1')
        });
    }
}

#[test]
fn a_replica_with_a_replica_stops_under_writes_and_resumes() {
    // It would otherwise wait for a timeout that never ends.
    let options = |of: &ServerProcess| {
        format!("--shards 1 --shutdown-timeout 3600 --replicaof 127.0.0.1 {}", of.port())
    };
    let follow = |of: &ServerProcess, dir| {
        let options = options(of);
        let server =
            ServerProcess::start_in(&eagledb_path(), &dir, &Vec::from_iter(options.split(' ')));
        wait_until("the link", || connect(&server).text("INFO").contains("master_link_status:up"));
        server
    };
    let new_dir = || std::sync::Arc::new(tempfile::tempdir().expect("a folder"));
    let primary = ServerProcess::eagledb(&["--shards", "1"]);
    let mut middle = follow(&primary, new_dir());
    let (_last, mut client) = (follow(&middle, new_dir()), connect(&primary));
    middle.signal("TERM");
    wait_until("it stops", || {
        (0..50).for_each(|_| drop(client.call("INCR count")));
        middle.wait(std::time::Duration::from_millis(1)).is_some()
    });
    let middle = follow(&primary, middle.dir_handle());
    wait_until("it catches up", || connect(&middle).text("GET count") == client.text("GET count"));
    assert_eq!(info_field(&client.text("INFO stats"), "sync_full"), "1");
}

#[test]
fn the_cluster_port_follows_bind_without_a_restart() {
    // It opens at the new address, and closes there again.
    let port = eagle_tests::ports::free_port();
    let server =
        ServerProcess::eagledb(&["--cluster-enabled", "yes", "--cluster-port", &port.to_string()]);
    for (bind, is_open) in [("127.0.0.1 127.0.0.2", true), ("127.0.0.1", false)] {
        connect(&server).request(&["CONFIG", "SET", "bind", bind]);
        wait_until(bind, || std::net::TcpStream::connect(("127.0.0.2", port)).is_ok() == is_open);
    }
}

#[test]
fn without_its_configuration_file_a_server_exits_or_serves_reads() {
    // After a disk error it waits for the file. It cannot wait to drop a transaction.
    const REASON: &str = "its configuration file cannot be read again";
    let folder = tempfile::tempdir().expect("a folder");
    let [file, away] = ["eagle.conf", "away"].map(|name| folder.path().join(name));
    fs::write(&file, "enable-debug-command yes\n").expect("a file");
    let flags =
        [file.to_str().expect("text"), "--shards", "1", "--pool", "file", "--sync", "always"];
    let mut server = ServerProcess::start(&eagledb_path(), &flags);
    fs::rename(&file, &away).expect("a file");
    for line in ["SET kept 1", "DEBUG STORAGE FAIL-SYNC 5"] {
        assert_eq!(connect(&server).text(line), "OK");
    }
    assert_ne!(connect(&server).text("SET lost 1"), "OK");
    assert_eq!(connect(&server).text("DEBUG STORAGE OFF"), "OK");
    assert!(server.wait_for_log(&format!("still not usable: {REASON}")));
    assert_eq!(connect(&server).text("GET kept"), "1");
    fs::rename(&away, &file).expect("a file");
    await_restart(&server);
    wait_until("a write", || connect(&server).text("SET kept 2") == "OK");

    fs::remove_file(&file).expect("a file");
    outgrow_disk(&server, &mut connect(&server));
    assert_eq!(server.wait(TIMEOUT).expect("it exits").code(), Some(1));
    assert!(server.log().rsplit_once("restarts itself").is_some_and(|log| log.1.contains(REASON)));
}

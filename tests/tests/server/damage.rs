//! A bit flips in the pool of a stopped server: what clients, replicas and operators see.

use std::{fs, os::unix::fs::FileExt, path::Path};

use eagle_tests::{
    cluster::{TestCluster, text},
    process::{ServerProcess, eagledb_path, run_eagledb},
    raw_client::RawClient,
    wait::wait_until,
};

use crate::{
    backup::fixture::call,
    cluster_operation::replicate,
    group_network::{Connection, PATIENCE},
};

/// Flips a bit of this text, wherever a pool has it.
pub(crate) fn flip_bit(dir: &Path, needle: &str) {
    let mut count = 0;
    let paths = (0..).map(|shard| dir.join(format!("shard-0{shard}.pool")));
    for path in paths.take_while(|path| path.exists()) {
        let bytes = fs::read(&path).expect("a pool");
        let file = fs::File::options().write(true).open(&path).expect("a pool");
        for at in memchr::memmem::find_iter(&bytes, needle) {
            file.write_all_at(&[bytes[at] ^ 4], at as u64).expect("it is written");
            count += 1;
        }
        file.sync_data().expect("it is synced");
    }
    assert!(count > 0, "no pool has {needle}");
}

fn stop(server: &mut ServerProcess) {
    server.signal("TERM");
    assert!(server.wait(PATIENCE).is_some_and(|status| status.success()), "{}", server.log());
}

fn restart(server: &ServerProcess, options: &[&str]) -> ServerProcess {
    let server = ServerProcess::start_in(&eagledb_path(), &server.dir_handle(), options);
    RawClient::connect(server.address()).call_when_ready(&["DBSIZE"]);
    server
}

fn await_info(server: &ServerProcess, expected: &str) {
    wait_until(expected, || call(server.address(), "INFO").contains(expected));
}

fn check_status(server: &ServerProcess) -> i32 {
    run_eagledb(&["check", "--dir", server.dir().to_str().expect("text")]).0
}

/// A stopped server with 100 intact keys, a string with a damaged value, and a hash with a damaged
/// name. They are in its last sync.
fn damaged_server() -> ServerProcess {
    let mut server = ServerProcess::eagledb(&["--pool", "file", "--shards", "3"]);
    let mut conn = RawClient::connect(server.address());
    conn.run_pipeline(["SET account balance=1000", "HSET customer name ada"]);
    conn.run_pipeline((0..100).map(|key| format!("SET key:{key} {key}")));
    assert_eq!(text(&conn.call(&["SAVE"])), "OK");
    stop(&mut server);
    ["balance=1000", "customer"].iter().for_each(|needle| flip_bit(server.dir(), needle));
    server
}

#[test]
fn a_crash_after_accepted_damage_takes_no_write_of_other_shards() {
    // Those follow writes in an extent whose header is damaged, and which that start has erased.
    let options = ["--pool", "file", "--shards", "2", "--sync", "no"];
    let mut server = ServerProcess::eagledb(&options);
    let mut conn = RawClient::connect(server.address());
    (0..50).for_each(|key| _ = conn.call(&["SET", &format!("key:{key}."), "value"]));
    conn.call(&["WAITAOF", "1", "0", "0"]);
    server.signal("KILL");
    server.wait(PATIENCE);
    let path = server.dir().join("shard-01.pool");
    let bytes = fs::read(&path).expect("a pool");
    let is_here = |key: &u32| memchr::memmem::find(&bytes, format!("key:{key}.").as_bytes());
    let others = (0..50).filter(|key| is_here(key).is_none()).count();
    let mut pages = (0..bytes.len()).step_by(4096).rev();
    let at = pages.find(|at| bytes[*at..].starts_with(b"EAGLE")).expect("a header") + 20;
    let file = fs::File::options().write(true).open(&path).expect("a pool");
    file.write_all_at(&[bytes[at] ^ 4], at as u64).expect("it is written");
    for _ in 0..2 {
        let server = restart(&server, &[&options[..], &["--accept-damage", "yes"]].concat());
        assert_eq!(call(server.address(), "DBSIZE"), format!("Integer({others})"));
    }
}

/// Checks the snapshot and the replica of a [`damaged_server`].
fn check_incomplete_copies(server: &ServerProcess, replica: &ServerProcess) {
    let load = |path: &Path| {
        let path = path.to_str().expect("text");
        let copy = ServerProcess::eagledb(&["--pool", "none", "--load-snapshot", path]);
        RawClient::connect(copy.address()).call_when_ready(&["DBSIZE"]);
        copy
    };
    await_info(replica, "master_link_status:up");
    for copy in [replica, &load(&server.dir().join("snapshots/dump.incomplete.rdb"))] {
        await_info(copy, "db0:keys=100,");
        await_info(copy, "eagle_damaged_keys:2");
        for line in ["GET account", "EXISTS customer", "MGET key:1 key:2 key:3 account"] {
            assert!(call(copy.address(), line).contains("IOERR"), "{line}");
        }
    }
    let mut files = fs::read_dir(replica.dir().join("snapshots")).expect("a folder").flatten();
    let kept = files.find(|file| file.file_name().to_string_lossy().starts_with("before-sync"));
    assert_eq!(call(load(&kept.expect("it is kept").path()).address(), "GET account"), "earlier");
    // A server that would not list the keys gets no snapshot.
    let mut other = Connection::open(server.address(), PATIENCE).expect("it listens");
    other.send(&[["SYNC"]]);
    assert!(server.wait_for_log("The snapshot for replicas failed"));
}

#[test]
fn a_damaged_key_is_named_and_its_bytes_reach_nobody() {
    // A snapshot and a replica get all other keys, and the earlier ones are kept.
    for tiering in ["no", "yes"] {
        let mut server =
            restart(&damaged_server(), &["--tiering", tiering, "--enable-debug-command", "yes"]);
        let (address, path) = (server.address(), server.dir().join("snapshots/dump.rdb"));
        let snapshot = fs::read(&path).expect("it was saved");
        assert_ne!(call(address, "SAVE"), "OK");
        assert_eq!(fs::read(&path).expect("it stays"), snapshot);
        for line in [
            "GET account",
            "HGETALL customer",
            "EXISTS customer",
            "SET account 1 NX",
            "SET account 1 KEEPTTL",
            "MGET key:1 key:2 key:3 account",
            "MSETNX a 1 b 2 c 3 account 4",
            "RENAME account key:1",
            "KEYS *",
            "EVAL return(redis.call('GET',KEYS[1])) 1 account",
            "DEBUG DIGEST",
            "DEBUG RELOAD",
        ] {
            let reply = call(address, line);
            assert!(reply.contains("IOERR"), "{line}: {reply}");
        }
        assert!(call(address, "SET account 1 EX never").starts_with("ERR"));
        for key in ["account", "customer"] {
            await_info(&server, &format!(":db=0,key=\"{key}\""));
            assert!(server.wait_for_log("the key (redacted) in database 0 is damaged"));
            assert!(!server.log().contains(key), "{}", server.log());
        }
        let scan = "local at, names = 0, {} repeat local page = redis.call('SCAN', at) at = page[1] \
                    for _, name in ipairs(page[2]) do names[#names + 1] = name end until at == '0' \
                    table.sort(names) return #names .. ' ' .. names[1] .. ' ' .. names[2]";
        wait_until("a scan lists all keys", || {
            text(&RawClient::connect(address).call(&["EVAL", scan, "0"])) == "102 account customer"
        });

        let replica = ServerProcess::eagledb(&["--shards", "2"]);
        call(replica.address(), "SET account earlier");
        call(replica.address(), &format!("REPLICAOF 127.0.0.1 {}", server.port()));
        check_incomplete_copies(&server, &replica);

        assert_eq!(call(address, "MSET a 1 b 2 c 3 account new"), "OK");
        let mut conn = RawClient::connect(address);
        assert_eq!(conn.call_raw(&[b"DEL", b"a", b"b", b"c", b"customer"]), b":4\r\n");
        assert!(call(address, "INFO").contains("eagle_damaged_keys:0"));
        await_info(&replica, "eagle_damaged_keys:0");
        await_info(&replica, "db0:keys=101,");
        assert_eq!(call(replica.address(), "GET account"), "new");
        await_info(&server, "eagle_damaged_extents:0");
        stop(&mut server);
        assert_eq!(check_status(&server), 0);
    }
}

#[test]
fn accept_damage_removes_only_the_damaged_records() {
    // Resharding refuses to copy them.
    let stopped = damaged_server();
    assert_eq!(check_status(&stopped), 1);
    let (dir, port) = (stopped.dir().to_str().expect("text"), stopped.port().to_string());
    let (status, output) = run_eagledb(&[
        "--dir",
        dir,
        "--shards",
        "2",
        "--bind",
        "127.0.0.1",
        "--port",
        &port,
        "--admin-port",
        "0",
    ]);
    assert!(status == 1 && output.contains("is damaged at byte"), "{status}: {output}");
    let mut server = restart(&stopped, &["--accept-damage", "yes"]);
    let info = call(server.address(), "INFO");
    assert!(info.contains("db0:keys=100,"), "{info}");
    stop(&mut server);
    assert_eq!(check_status(&server), 0);
}

#[test]
fn a_damaged_primary_of_a_cluster_hands_over_and_syncs_again() {
    // A command finds the damage, in a record that tiering has moved to the disk.
    let options =
        ["--shards", "2", "--pool", "file", "--tiering", "yes", "--enable-debug-command", "yes"];
    let cluster = TestCluster::start(3, &options);
    replicate(&cluster);
    let damaged = &cluster.nodes[cluster.await_primary(2)].process;
    let mut conn = RawClient::connect(damaged.address());
    conn.run_pipeline(["SET account balance=1000"]);
    conn.run_pipeline((0..300).map(|key| format!("SET {{account}}{key} {}", "v".repeat(8000))));
    wait_until("the key is cold", || {
        conn.run_pipeline(["WAITAOF 1 0 0", "DEBUG COLD NOW"]);
        !text(&conn.call(&["INFO"])).contains("eagle_cold_bytes:0")
    });
    flip_bit(damaged.dir(), "balance=1000");
    assert_ne!(text(&conn.call(&["GET", "account"])), "falance=1000");
    assert!(damaged.wait_for_log("has a damaged key, and hands over"), "{}", damaged.log());
    await_info(damaged, "role:slave");
    wait_until("the key is healed", || {
        conn.call(&["READONLY"]);
        text(&conn.call(&["GET", "account"])) == "balance=1000"
    });
}

#[test]
fn a_transaction_that_names_a_damaged_key_writes_nothing() {
    // The payers are on all shards. The second script may use any key. Other transactions run.
    // The first ones select the database themselves, and may precede the verification.
    let server = restart(&damaged_server(), &[]);
    let mut conn = RawClient::connect(server.address());
    conn.run_pipeline(["SELECT 1", "MULTI", "SELECT 0", "DEL key:10", "GETDEL account"]);
    assert!(text(&conn.call(&["EXEC"])).contains("of: IOERR"));
    let script = "redis.call('SELECT', 0) redis.call('DEL', KEYS[1]) redis.call('INCR', KEYS[2])";
    assert!(text(&conn.call(&["EVAL", script, "2", "key:10", "account"])).contains("IOERR"));
    conn.call(&["SELECT", "0"]);
    for payer in (10..16).map(|nth| format!("key:{nth}")) {
        for payee in ["KEYS[2]", "ARGV[1]"] {
            let script = format!("redis.call('DEL', KEYS[1]) redis.call('HSET', {payee}, 'a', 1)");
            let reply = text(&conn.call(&["EVAL", &script, "2", &payer, "customer", "customer"]));
            assert!(reply.contains("IOERR"), "{reply}");
        }
        for (payee, expected) in [("account", "of: IOERR"), ("sound", "Integer(1)")] {
            conn.run_pipeline(["MULTI", &format!("DEL {payer}"), &format!("GETDEL {payee}")]);
            let reply = text(&conn.call(&["EXEC"]));
            assert!(reply.contains(expected), "{payer}, {payee}: {reply}");
        }
    }
}

#[test]
fn a_key_that_was_damaged_on_the_primary_stays_damaged_until_it_is_replaced() {
    // The primary still writes to the intact end of the list. The replica restarts with other
    // shards after a crash, and is promoted.
    let mut primary = ServerProcess::eagledb(&["--shards", "1"]);
    let items = format!(" {}", "v".repeat(500)).repeat(200);
    call(primary.address(), &format!("RPUSH list{items} token=1234{items}"));
    call(primary.address(), "MSET a token=1234 b token=1234 c token=1234 sound 1");
    stop(&mut primary);
    flip_bit(primary.dir(), "token=1234");
    let primary = restart(&primary, &[]);
    let mut replica = ServerProcess::eagledb(&["--shards", "2"]);
    call(replica.address(), &format!("REPLICAOF 127.0.0.1 {}", primary.port()));
    await_info(&replica, "master_link_status:up");
    RawClient::connect(primary.address()).run_pipeline(["RPUSH list more", "SET sound 2"]);
    wait_until("the write", || call(replica.address(), "GET sound") == "2");
    assert!(call(primary.address(), "INFO").contains("sync_full:1"));
    call(replica.address(), "REPLICAOF NO ONE");
    replica.signal("KILL");
    replica.wait(PATIENCE);
    let mut promoted = restart(&replica, &["--shards", "3"]);
    for line in ["LLEN list", "INCR a", "SET a 1 NX", "RENAME b new", "COPY c new", "SUNION a b c"]
    {
        assert!(call(promoted.address(), line).contains("IOERR"), "{line}");
    }
    assert_eq!(call(promoted.address(), "DEL list a"), "Integer(2)");
    RawClient::connect(promoted.address()).run_pipeline(["SET b 1", "INCR b", "SWAPDB 0 5"]);
    stop(&mut promoted);
    let promoted = restart(&promoted, &[]);
    await_info(&promoted, "eagle_damaged_keys:1\r\neagle_damaged_key0:db=5,key=\"c\"");
    call(promoted.address(), "FLUSHALL");
    await_info(&promoted, "eagle_damaged_keys:0");
}

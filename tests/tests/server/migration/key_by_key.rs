//! Tests key-by-key migration with `MIGRATE`, as in `redis-cli --cluster reshard`. Whichever node
//! fails at any step, no write is lost and no deleted key reappears.

use eagle_tests::process::ServerProcess;

use super::*;

/// The slot of the hash tag `{b}`. The first node has it.
const SLOT: &str = "3300";

fn start_migration(cluster: &TestCluster) {
    retry_until_ok(cluster, 1, &["CLUSTER", "SETSLOT", SLOT, "IMPORTING", &cluster.id(0)]);
    retry_until_ok(cluster, 0, &["CLUSTER", "SETSLOT", SLOT, "MIGRATING", &cluster.id(1)]);
    cluster.await_agreement();
}

/// Sends `MIGRATE` with these options from the first node to the second.
fn migrate(cluster: &TestCluster, timeout_ms: &str, options: &[&str]) -> String {
    let port = cluster.port(1).to_string();
    let args = ["MIGRATE", "127.0.0.1", &port, "", "0", timeout_ms];
    text(&cluster.connect(0).call(&[&args, options].concat()))
}

fn sorted_keys(conn: &mut RawClient) -> Vec<String> {
    let RespValue::Array(keys) = conn.call(&["KEYS", "*"]) else { return Vec::new() };
    let mut keys: Vec<String> = keys.iter().map(text).collect();
    keys.sort();
    keys
}

#[test]
fn replicas_delete_the_keys_that_have_moved() {
    // Covers a single MIGRATE, one among other writes of a transaction or script, and a partly
    // rejected one.
    for shards in ["1", "3"] {
        let [source, replica, target] =
            [(); 3].map(|()| ServerProcess::eagledb(&["--shards", shards]));
        let [mut client, mut to_replica, mut to_target] =
            [&source, &replica, &target].map(|server| RawClient::connect(server.address()));
        to_replica.call(&["REPLICAOF", "127.0.0.1", &source.port().to_string()]);
        let await_replica = |client: &mut RawClient| {
            let deadline = Instant::now() + CLUSTER_TIMEOUT;
            while client.call(&["WAIT", "1", "200"]) != RespValue::Integer(1) {
                assert!(Instant::now() < deadline, "{}", replica.log());
            }
        };
        client.call(&["MSET", "a", "1", "b", "1", "c", "1", "busy", "1", "copied", "1"]);
        await_replica(&mut client);
        to_target.call(&["SET", "busy", "2"]);
        let port = target.port().to_string();
        let migrate = |options: &[&'static str]| {
            [&["MIGRATE", "127.0.0.1", &*port, "", "0", "30000"], options].concat()
        };
        assert_eq!(text(&client.call(&migrate(&["KEYS", "a", "none"]))), "OK");
        assert_eq!(text(&client.call(&migrate(&["KEYS", "a"]))), "NOKEY");
        assert_eq!(text(&client.call(&migrate(&["COPY", "KEYS", "copied"]))), "OK");
        assert!(text(&client.call(&migrate(&["KEYS", "b", "busy", "c"]))).contains("BUSYKEY"));
        client.call(&["MULTI"]);
        client.call(&["MSET", "gone", "1", "again", "1"]);
        client.call(&migrate(&["KEYS", "gone", "again"]));
        client.call(&["SET", "again", "2"]);
        assert_eq!(
            client.call(&["EXEC"]),
            RespValue::Array(vec![RespValue::Simple(b"OK".to_vec()); 3])
        );
        let script = "redis.call('SET', KEYS[1], 1) \
                      return redis.call('MIGRATE', '127.0.0.1', ARGV[1], KEYS[1], 0, 30000)";
        assert_eq!(text(&client.call(&["EVAL", script, "1", "scripted", &port])), "OK");
        await_replica(&mut client);
        assert_eq!(sorted_keys(&mut client), ["again", "busy", "copied"]);
        assert_eq!(sorted_keys(&mut to_replica), ["again", "busy", "copied"], "{shards} shards");
        let moved = ["a", "again", "b", "busy", "c", "copied", "gone", "scripted"];
        assert_eq!(sorted_keys(&mut to_target), moved);
    }
}

#[test]
fn the_slow_log_has_one_entry_for_migrate() {
    // The internal commands that read and delete the keys are not logged.
    let [source, target] = [(); 2].map(|()| ServerProcess::eagledb(&["--shards", "3"]));
    let (mut client, port) = (RawClient::connect(source.address()), target.port().to_string());
    client.call(&["MSET", "a", "1", "b", "1", "c", "1"]);
    client.call(&["CONFIG", "SET", "slowlog-log-slower-than", "0"]);
    client.call(&["SLOWLOG", "RESET"]);
    client.call(&["MIGRATE", "127.0.0.1", &port, "", "0", "30000", "KEYS", "a", "b", "c"]);
    let RespValue::Array(entries) = client.call(&["SLOWLOG", "GET", "50"]) else {
        panic!("a list")
    };
    let name = |entry: &RespValue| {
        let RespValue::Array(fields) = entry else { panic!("an entry") };
        let RespValue::Array(args) = &fields[3] else { panic!("its words") };
        text(&args[0]).to_uppercase()
    };
    assert_eq!(entries.iter().map(name).collect::<Vec<_>>(), ["MIGRATE", "SLOWLOG"]);
}

#[test]
#[ignore = "needs redis-cli"]
fn failovers_of_both_sides_lose_no_write() {
    // Migrated keys were written or deleted on the target. Another key is on both nodes, as after
    // an interrupted MIGRATE, and is deleted after the failover.
    let cluster = stable_groups(&["--shards", "2"]);
    let mut client = ClusterClient::new(cluster.port(0));
    for key in ["{b}written", "{b}deleted", "{b}both", "{b}changed", "{b}stays"] {
        assert_eq!(client.request(&["RPUSH", key, "a"]), RespValue::Integer(1));
    }
    start_migration(&cluster);
    assert_eq!(migrate(&cluster, "30000", &["KEYS", "{b}written", "{b}deleted"]), "OK");
    assert_eq!(migrate(&cluster, "30000", &["COPY", "KEYS", "{b}both", "{b}changed"]), "OK");
    assert_eq!(client.request(&["RPUSH", "{b}written", "b"]), RespValue::Integer(2));
    assert_eq!(client.request(&["RPUSH", "{b}changed", "b"]), RespValue::Integer(2));
    assert_eq!(client.request(&["DEL", "{b}deleted"]), RespValue::Integer(1));
    fail_over(&cluster, 2);
    assert_eq!(client.request(&["DEL", "{b}both"]), RespValue::Integer(1));
    fail_over(&cluster, 3);
    let check = |client: &mut ClusterClient| {
        for (key, len) in
            [("written", 2), ("deleted", 0), ("both", 0), ("changed", 2), ("stays", 1)]
        {
            assert_eq!(
                client.request(&["LLEN", &format!("{{b}}{key}")]),
                RespValue::Integer(len),
                "{key}"
            );
        }
    };
    check(&mut client);
    let fixed = cluster.run_cluster_cli("fix", &[&cluster.address(2)]);
    assert!(fixed.contains("Moving slot 3300"), "{fixed}");
    check(&mut client);
}

#[test]
#[ignore = "needs redis-cli"]
fn a_deleted_key_stays_deleted_after_a_restart_of_the_source() {
    // The source has no replica, and the target has a copy of the key.
    let mut cluster = TestCluster::start(3, &["--shards", "2"]);
    cluster.create(3);
    ClusterClient::new(cluster.port(0)).request(&["SET", "{b}both", "1"]);
    start_migration(&cluster);
    assert_eq!(migrate(&cluster, "30000", &["COPY", "KEYS", "{b}both"]), "OK");
    cluster.nodes[0].restart("KILL");
    wait_until(&cluster, "it has loaded", || cluster.info_field(0, "loading") == "0");
    let mut client = ClusterClient::new(cluster.port(0));
    assert_eq!(client.request(&["DEL", "{b}both"]), RespValue::Integer(1));
    assert_eq!(client.request(&["GET", "{b}both"]), RespValue::Null);
}

#[test]
fn a_deleted_key_stays_deleted_after_a_timeout() {
    // The target has the key, but does not acknowledge it while its replica is suspended.
    let cluster = stable_groups(&["--shards", "1"]);
    let mut client = ClusterClient::new(cluster.port(0));
    client.request(&["SET", "{b}key", "1"]);
    start_migration(&cluster);
    cluster.nodes[3].process.signal("STOP");
    println!("MIGRATE: {}", migrate(&cluster, "300", &["KEYS", "{b}key"]));
    assert_eq!(client.request(&["DEL", "{b}key"]), RespValue::Integer(1));
    cluster.nodes[3].process.signal("CONT");
    assert_eq!(client.request(&["GET", "{b}key"]), RespValue::Null);
}

#[test]
fn a_late_restore_overwrites_nothing() {
    // It may come from a connection of an earlier run of the source, or of a replaced primary.
    let cluster = stable_groups(&["--shards", "2"]);
    let mut client = ClusterClient::new(cluster.port(0));
    client.request(&["SET", "{b}key", "old"]);
    let RespValue::Bulk(payload) = client.request(&["DUMP", "{b}key"]) else { panic!("a payload") };
    let restore = [&b"RESTORE-ASKING"[..], b"{b}key", b"0", &payload, b"REPLACE"];
    start_migration(&cluster);
    let source = ["CLUSTER", "SYNCSLOTS", "SOURCE", &cluster.id(0), "0", "earlier"];
    let (mut earlier, mut replaced) = (cluster.connect(1), cluster.connect(1));
    assert_eq!(text(&earlier.call(&source)), "OK");
    assert_eq!(migrate(&cluster, "30000", &["KEYS", "{b}key"]), "OK");
    client.request(&["SET", "{b}key", "new"]);
    assert_eq!(text(&replaced.call(&source)), "OK");
    assert!(text(&earlier.command(&restore)).starts_with("TRYAGAIN"));
    fail_over(&cluster, 2);
    wait_until(&cluster, "the target knows the new primary", || {
        text(&cluster.connect(1).call(&source)).starts_with("TRYAGAIN")
    });
    assert!(text(&replaced.command(&restore)).starts_with("TRYAGAIN"));
    assert_eq!(text(&client.request(&["GET", "{b}key"])), "new");
}

#[test]
fn ask_and_migrate_wait_for_the_replicas_of_the_source() {
    // A suspended replica still has the key. Until it is out of sync, no client on any core may
    // learn that the key is gone.
    let cluster = stable_groups(&["--shards", "2"]);
    ClusterClient::new(cluster.port(0)).request(&["SET", "{b}key", "1"]);
    start_migration(&cluster);
    cluster.nodes[2].process.signal("STOP");
    let is_out_of_sync = || cluster.info_field(0, "eagle_replicas_in_sync") == "0";
    thread::scope(|scope| {
        for client in 0..6 {
            let (mut conn, is_out_of_sync) = (cluster.connect(0), &is_out_of_sync);
            let script = ["EVAL", "return redis.call('GET', KEYS[1])", "1", "{b}key"];
            scope.spawn(move || {
                let args = if client < 4 { &["GET", "{b}key"][..] } else { &script };
                while text(&conn.call(args)) == "1" {
                    thread::sleep(Duration::from_millis(1));
                }
                assert!(is_out_of_sync(), "{args:?}");
            });
        }
        scope.spawn(|| {
            let mut conn = cluster.connect(0);
            while conn.call(&["CLUSTER", "COUNTKEYSINSLOT", SLOT]) == RespValue::Integer(1) {
                thread::sleep(Duration::from_millis(1));
            }
            assert!(is_out_of_sync(), "the slot is empty");
        });
        assert_eq!(migrate(&cluster, "30000", &["KEYS", "{b}key"]), "OK");
        assert!(is_out_of_sync());
    });
    cluster.nodes[2].process.signal("CONT");
}

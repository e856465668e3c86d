//! Tests key-by-key migration with `MIGRATE`, as in `redis-cli --cluster reshard`. Whichever node
//! fails at any step, no write is lost and no deleted key reappears.

use eagle_tests::process::Process;

use super::*;

/// The slot of the hash tag `{b}`. The first node has it.
const SLOT: &str = "3300";

fn start_migration(cluster: &Cluster) {
    insist(cluster, 1, &["CLUSTER", "SETSLOT", SLOT, "IMPORTING", &cluster.id(0)]);
    insist(cluster, 0, &["CLUSTER", "SETSLOT", SLOT, "MIGRATING", &cluster.id(1)]);
}

/// Sends `MIGRATE` with these options from the first node to the second.
fn migrate(cluster: &Cluster, timeout_ms: &str, options: &[&str]) -> String {
    let port = cluster.port(1).to_string();
    let words = ["MIGRATE", "127.0.0.1", &port, "", "0", timeout_ms];
    text(&cluster.wire(0).text(&[&words, options].concat()))
}

fn sorted_keys(wire: &mut Wire) -> Vec<String> {
    let Value::Array(keys) = wire.text(&["KEYS", "*"]) else { return Vec::new() };
    let mut keys: Vec<String> = keys.iter().map(text).collect();
    keys.sort();
    keys
}

#[test]
fn replicas_delete_the_keys_that_have_moved() {
    // Covers a single MIGRATE, one among other writes of a transaction or script, and a partly
    // rejected one.
    for shards in ["1", "3"] {
        let [source, replica, target] = [(); 3].map(|()| Process::eagledb(&["--shards", shards]));
        let [mut client, mut copy, mut there] =
            [&source, &replica, &target].map(|server| Wire::connect(server.address()));
        copy.text(&["REPLICAOF", "127.0.0.1", &source.port().to_string()]);
        let await_replica = |client: &mut Wire| {
            let until = Instant::now() + PATIENCE;
            while client.text(&["WAIT", "1", "200"]) != Value::Integer(1) {
                assert!(Instant::now() < until, "{}", replica.log());
            }
        };
        client.text(&["MSET", "a", "1", "b", "1", "c", "1", "busy", "1", "copied", "1"]);
        await_replica(&mut client);
        there.text(&["SET", "busy", "2"]);
        let port = target.port().to_string();
        let migrate = |options: &[&'static str]| {
            [&["MIGRATE", "127.0.0.1", &*port, "", "0", "30000"], options].concat()
        };
        assert_eq!(text(&client.text(&migrate(&["KEYS", "a", "none"]))), "OK");
        assert_eq!(text(&client.text(&migrate(&["KEYS", "a"]))), "NOKEY");
        assert_eq!(text(&client.text(&migrate(&["COPY", "KEYS", "copied"]))), "OK");
        assert!(text(&client.text(&migrate(&["KEYS", "b", "busy", "c"]))).contains("BUSYKEY"));
        client.text(&["MULTI"]);
        client.text(&["MSET", "gone", "1", "again", "1"]);
        client.text(&migrate(&["KEYS", "gone", "again"]));
        client.text(&["SET", "again", "2"]);
        assert_eq!(client.text(&["EXEC"]), Value::Array(vec![Value::Simple(b"OK".to_vec()); 3]));
        let script = "redis.call('SET', KEYS[1], 1) \
                      return redis.call('MIGRATE', '127.0.0.1', ARGV[1], KEYS[1], 0, 30000)";
        assert_eq!(text(&client.text(&["EVAL", script, "1", "scripted", &port])), "OK");
        await_replica(&mut client);
        assert_eq!(sorted_keys(&mut client), ["again", "busy", "copied"]);
        assert_eq!(sorted_keys(&mut copy), ["again", "busy", "copied"], "{shards} shards");
        let moved = ["a", "again", "b", "busy", "c", "copied", "gone", "scripted"];
        assert_eq!(sorted_keys(&mut there), moved);
    }
}

#[test]
fn the_slow_log_has_one_entry_for_migrate() {
    // The internal commands that read and delete the keys are not logged.
    let [source, target] = [(); 2].map(|()| Process::eagledb(&["--shards", "3"]));
    let (mut client, port) = (Wire::connect(source.address()), target.port().to_string());
    client.text(&["MSET", "a", "1", "b", "1", "c", "1"]);
    client.text(&["CONFIG", "SET", "slowlog-log-slower-than", "0"]);
    client.text(&["SLOWLOG", "RESET"]);
    client.text(&["MIGRATE", "127.0.0.1", &port, "", "0", "30000", "KEYS", "a", "b", "c"]);
    let Value::Array(entries) = client.text(&["SLOWLOG", "GET", "50"]) else { panic!("a list") };
    let name = |entry: &Value| {
        let Value::Array(fields) = entry else { panic!("an entry") };
        let Value::Array(words) = &fields[3] else { panic!("its words") };
        text(&words[0]).to_uppercase()
    };
    assert_eq!(entries.iter().map(name).collect::<Vec<_>>(), ["MIGRATE", "SLOWLOG"]);
}

#[test]
fn failovers_of_both_sides_lose_no_write() {
    // Migrated keys were written or deleted on the target. Another key is on both nodes, as after
    // an interrupted MIGRATE, and is deleted after the failover.
    let cluster = stable_groups(&["--shards", "2"]);
    let mut client = ClusterClient::new(cluster.port(0));
    for key in ["{b}written", "{b}deleted", "{b}both", "{b}changed", "{b}stays"] {
        assert_eq!(client.ask(&["RPUSH", key, "a"]), Value::Integer(1));
    }
    start_migration(&cluster);
    assert_eq!(migrate(&cluster, "30000", &["KEYS", "{b}written", "{b}deleted"]), "OK");
    assert_eq!(migrate(&cluster, "30000", &["COPY", "KEYS", "{b}both", "{b}changed"]), "OK");
    assert_eq!(client.ask(&["RPUSH", "{b}written", "b"]), Value::Integer(2));
    assert_eq!(client.ask(&["RPUSH", "{b}changed", "b"]), Value::Integer(2));
    assert_eq!(client.ask(&["DEL", "{b}deleted"]), Value::Integer(1));
    fail_over(&cluster, 2);
    assert_eq!(client.ask(&["DEL", "{b}both"]), Value::Integer(1));
    fail_over(&cluster, 3);
    let check = |client: &mut ClusterClient| {
        for (key, len) in
            [("written", 2), ("deleted", 0), ("both", 0), ("changed", 2), ("stays", 1)]
        {
            assert_eq!(client.ask(&["LLEN", &format!("{{b}}{key}")]), Value::Integer(len), "{key}");
        }
    };
    check(&mut client);
    let fixed = cluster.manage("fix", &[&cluster.address(2)]);
    assert!(fixed.contains("Moving slot 3300"), "{fixed}");
    check(&mut client);
}

#[test]
fn a_deleted_key_stays_deleted_after_a_restart_of_the_source() {
    // The source has no replica, and the target has a copy of the key.
    let mut cluster = Cluster::start(3, &["--shards", "2"]);
    cluster.create(3);
    ClusterClient::new(cluster.port(0)).ask(&["SET", "{b}both", "1"]);
    start_migration(&cluster);
    assert_eq!(migrate(&cluster, "30000", &["COPY", "KEYS", "{b}both"]), "OK");
    cluster.nodes[0].restart("KILL");
    until(&cluster, "it has loaded", || cluster.field(0, "loading") == "0");
    let mut client = ClusterClient::new(cluster.port(0));
    assert_eq!(client.ask(&["DEL", "{b}both"]), Value::Integer(1));
    assert_eq!(client.ask(&["GET", "{b}both"]), Value::Null);
}

#[test]
fn a_deleted_key_stays_deleted_after_a_timeout() {
    // The target has the key, but does not acknowledge it while its replica is suspended.
    let cluster = stable_groups(&["--shards", "1"]);
    let mut client = ClusterClient::new(cluster.port(0));
    client.ask(&["SET", "{b}key", "1"]);
    start_migration(&cluster);
    cluster.nodes[3].process.signal("STOP");
    println!("MIGRATE: {}", migrate(&cluster, "300", &["KEYS", "{b}key"]));
    assert_eq!(client.ask(&["DEL", "{b}key"]), Value::Integer(1));
    cluster.nodes[3].process.signal("CONT");
    assert_eq!(client.ask(&["GET", "{b}key"]), Value::Null);
}

#[test]
fn a_late_restore_overwrites_nothing() {
    // It may come from a connection of an earlier run of the source, or of a replaced primary.
    let cluster = stable_groups(&["--shards", "2"]);
    let mut client = ClusterClient::new(cluster.port(0));
    client.ask(&["SET", "{b}key", "old"]);
    let Value::Bulk(payload) = client.ask(&["DUMP", "{b}key"]) else { panic!("a payload") };
    let restore = [&b"RESTORE-ASKING"[..], b"{b}key", b"0", &payload, b"REPLACE"];
    start_migration(&cluster);
    let source = ["CLUSTER", "SYNCSLOTS", "SOURCE", &cluster.id(0), "0", "earlier"];
    let (mut earlier, mut replaced) = (cluster.wire(1), cluster.wire(1));
    assert_eq!(text(&earlier.text(&source)), "OK");
    assert_eq!(migrate(&cluster, "30000", &["KEYS", "{b}key"]), "OK");
    client.ask(&["SET", "{b}key", "new"]);
    assert_eq!(text(&replaced.text(&source)), "OK");
    assert!(text(&earlier.command(&restore)).starts_with("TRYAGAIN"));
    fail_over(&cluster, 2);
    until(&cluster, "the target knows the new primary", || {
        text(&cluster.wire(1).text(&source)).starts_with("TRYAGAIN")
    });
    assert!(text(&replaced.command(&restore)).starts_with("TRYAGAIN"));
    assert_eq!(text(&client.ask(&["GET", "{b}key"])), "new");
}

#[test]
fn ask_and_migrate_wait_for_the_replicas_of_the_source() {
    // A suspended replica still has the key. Until it is out of sync, no client on any core may
    // learn that the key is gone.
    let cluster = stable_groups(&["--shards", "2"]);
    ClusterClient::new(cluster.port(0)).ask(&["SET", "{b}key", "1"]);
    start_migration(&cluster);
    cluster.nodes[2].process.signal("STOP");
    let is_out_of_sync = || cluster.field(0, "eagle_replicas_in_sync") == "0";
    thread::scope(|scope| {
        for client in 0..6 {
            let (mut wire, is_out_of_sync) = (cluster.wire(0), &is_out_of_sync);
            let script = ["EVAL", "return redis.call('GET', KEYS[1])", "1", "{b}key"];
            scope.spawn(move || {
                let words = if client < 4 { &["GET", "{b}key"][..] } else { &script };
                while text(&wire.text(words)) == "1" {
                    thread::sleep(Duration::from_millis(1));
                }
                assert!(is_out_of_sync(), "{words:?}");
            });
        }
        scope.spawn(|| {
            let mut wire = cluster.wire(0);
            while wire.text(&["CLUSTER", "COUNTKEYSINSLOT", SLOT]) == Value::Integer(1) {
                thread::sleep(Duration::from_millis(1));
            }
            assert!(is_out_of_sync(), "the slot is empty");
        });
        assert_eq!(migrate(&cluster, "30000", &["KEYS", "{b}key"]), "OK");
        assert!(is_out_of_sync());
    });
    cluster.nodes[2].process.signal("CONT");
}

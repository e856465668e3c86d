//! Tests of a cluster node against a topology that the test publishes: where commands are served,
//! and the replies of CLUSTER.

use eagle_shard::slot::SlotId;

use super::super::test_node::{TestClient, TestNode};
use crate::topology::{
    GroupId, NodeEndpoints, NodeId, SlotNumber, SlotSet, TopologyEntry, TopologyNode,
};

const ME: NodeId = NodeId::new([1; 20]);
const OTHER: NodeId = NodeId::new([2; 20]);

/// Asserts the reply to each request. This node owns the slots below 8192, including those of `b`
/// (3300), `f` (3168) and `{b}...`. The other node owns `foo` (12182).
fn assert_replies(fixture: &mut TestNode, client: TestClient, replies: &[(&str, &str)]) {
    for (request, reply) in replies {
        assert_eq!(fixture.call(client, request), format!("{reply}\r\n"), "{request}");
    }
}

fn slot_of(key: &str) -> SlotNumber {
    SlotNumber(SlotId::of(key.as_bytes()))
}

const CROSS_SLOT: &str = "-CROSSSLOT Keys in request don't hash to the same slot";
const MOVED: &str = "-MOVED 12182 10.0.0.2:7000";

#[test]
fn a_command_is_served_where_its_slot_is() {
    // Recorded from a cluster of redis-server 7.0.15, on one, two and three shards.
    for cores in 1..4 {
        let mut fixture = TestNode::clustered(cores, &[]);
        let client = fixture.connect(0);
        assert_replies(
            &mut fixture,
            client,
            &[
                ("SET b 1", "+OK"),
                ("SET foo 1", MOVED),
                ("MGET foo b", CROSS_SLOT),
                ("MSET {b}1 1 {b}2 2", "+OK"),
                ("MGET {b}1 {b}2 {b}3", "*3\r\n$1\r\n1\r\n$1\r\n2\r\n$-1"),
                ("RENAME b foo", CROSS_SLOT),
                ("RENAME {b}1 {b}3", "+OK"),
                ("XREAD STREAMS foo 0", MOVED),
                ("PUBLISH foo x", ":0"),
                ("SPUBLISH foo x", MOVED),
                ("SPUBLISH b x", ":0"),
                ("MOVE b 1", "-ERR MOVE is not allowed in cluster mode"),
                (
                    "COPY b {b}4 DB 1",
                    "-ERR Copying to another database is not allowed in cluster mode",
                ),
                ("COPY b {b}4", ":1"),
                (
                    "SORT b BY w_*",
                    "-ERR BY option of SORT denied in Cluster mode when keys formed by the pattern \
                     may be in different slots.",
                ),
                ("SELECT 1", "-ERR SELECT is not allowed in cluster mode"),
                ("SELECT 0", "+OK"),
                ("SWAPDB 0 1", "-ERR SWAPDB is not allowed in cluster mode"),
                ("REPLICAOF NO ONE", "-ERR REPLICAOF not allowed in cluster mode."),
                ("READONLY", "+OK"),
                ("GET foo", MOVED),
                ("ASKING", "+OK"),
                ("GET foo", MOVED),
                ("DBSIZE", ":4"),
            ],
        );
        assert_eq!(fixture.requests_in_flight(), 0);
    }
}

#[test]
fn a_transaction_is_limited_to_one_slot() {
    // A rejected request aborts the transaction. Requests for different slots are rejected at EXEC.
    for cores in 1..4 {
        let mut fixture = TestNode::clustered(cores, &[]);
        let client = fixture.connect(0);
        assert_replies(
            &mut fixture,
            client,
            &[
                ("MULTI", "+OK"),
                ("SET b 1", "+QUEUED"),
                ("SET foo 1", MOVED),
                ("EXEC", "-EXECABORT Transaction discarded because of previous errors."),
                ("MULTI", "+OK"),
                ("SET b 1", "+QUEUED"),
                ("SET f 1", "+QUEUED"),
                ("EXEC", CROSS_SLOT),
                ("MULTI", "+OK"),
                ("SET b 1", "+QUEUED"),
                ("SPUBLISH f 1", "+QUEUED"),
                ("EXEC", CROSS_SLOT),
                ("EXEC", "-ERR EXEC without MULTI"),
                ("WATCH b", "+OK"),
                ("MULTI", "+OK"),
                ("GET f", "+QUEUED"),
                ("SELECT 1", "+QUEUED"),
                ("EXEC", "*2\r\n$-1\r\n-ERR SELECT is not allowed in cluster mode"),
                ("GET b", "$-1"),
            ],
        );
    }
}

#[test]
fn a_replica_serves_reads_after_readonly() {
    // Reads are served after READONLY, once a full sync is complete. Everything else is redirected
    // to the primary.
    for cores in 1..4 {
        let mut fixture = TestNode::clustered(cores, &[]);
        let client = fixture.connect(0);
        let full = "-ERR To set a master the node must be empty and without assigned slots.";
        let replicate = format!("CLUSTER REPLICATE {OTHER}");
        assert_replies(&mut fixture, client, &[(&replicate, full), ("SET b 1", "+OK")]);
        let slots = (0..8192).filter_map(SlotId::new).collect();
        fixture
            .apply_entry(TopologyEntry::SlotAssign { slots, from: Some(ME), to: Some(OTHER) })
            .expect("this node owns the slots");
        fixture.tick();
        assert_replies(
            &mut fixture,
            client,
            &[
                (&replicate, full),
                ("FLUSHALL", "+OK"),
                (&replicate, "+OK"),
                (&replicate, "+OK"),
                (&format!("CLUSTER REPLICATE {ME}"), "-ERR Can't replicate myself"),
                ("READONLY", "+OK"),
                ("GET foo", MOVED),
            ],
        );
        fixture.link_up();
        assert_replies(
            &mut fixture,
            client,
            &[
                ("GET foo", "$-1"),
                ("MGET {foo}1 {foo}2", "*2\r\n$-1\r\n$-1"),
                ("MGET foo b", CROSS_SLOT),
                ("SET foo 1", MOVED),
                ("SPUBLISH foo x", MOVED),
                ("EVAL return(redis.call('get',KEYS[1])) 1 foo", "$-1"),
                ("EVAL_RO return(redis.call('get',KEYS[1])) 1 foo", "$-1"),
                ("EVAL_RO return(redis.call('get','{foo}1')) 1 foo", "$-1"),
                ("MULTI", "+OK"),
                ("GET foo", "+QUEUED"),
                ("EXEC", "*1\r\n$-1"),
                ("MULTI", "+OK"),
                ("SET foo 1", MOVED),
                ("EXEC", "-EXECABORT Transaction discarded because of previous errors."),
                ("READWRITE", "+OK"),
                ("GET foo", MOVED),
                ("CLUSTER SETSLOT 5 STABLE", "-ERR You can use SETSLOT only with masters."),
                (&format!("CLUSTER REPLICAS {ME}"), "-ERR The specified node is not a master"),
            ],
        );
        let line = format!("{ME} 10.0.0.1:7000@17000 myself,slave {OTHER} 0 0 3 connected");
        assert!(fixture.call(client, "CLUSTER NODES").contains(&format!("{line}\n")));
        let replicas = fixture.call(client, &format!("CLUSTER REPLICAS {OTHER}"));
        assert_eq!(replicas, format!("*1\r\n${}\r\n{line}\r\n", line.len()));
        let slots = fixture.call(client, "CLUSTER SLOTS");
        assert!(slots.starts_with("*1\r\n*4\r\n:0\r\n:16383\r\n"), "{slots}");
        assert!(slots.find(&OTHER.to_string()) < slots.find(&ME.to_string()), "{slots}");
        let shards = fixture.call(client, "CLUSTER SHARDS");
        assert!(shards.starts_with("*1\r\n") && shards.contains("replica\r\n"), "{shards}");
    }
}

#[test]
fn a_script_uses_the_keys_of_this_node() {
    // Keys need not be declared. A script with a shebang and no flags is limited to one slot.
    for cores in 1..4 {
        let mut fixture = TestNode::clustered(cores, &[]);
        let client = fixture.connect(0);
        let get = |key: &str| format!("return{{redis.pcall('set','{key}','1')}}");
        let mut eval = |source: &str, keys: &[&str]| {
            let count = keys.len().to_string();
            let args = ["EVAL", source, &count].into_iter().chain(keys.iter().copied());
            let args: eagle_resp::OwnedArgs = args.map(str::as_bytes).collect();
            fixture.request(client, args.as_args())
        };
        assert_eq!(eval("return 1", &[]), ":1\r\n");
        assert_eq!(eval("return redis.call('set', KEYS[1], 1)", &["b"]), "+OK\r\n");
        assert_eq!(eval("return 1", &["foo"]), format!("{MOVED}\r\n"));
        assert_eq!(eval("return 1", &["b", "foo"]), format!("{CROSS_SLOT}\r\n"));
        let foreign = "*1\r\n-ERR Script attempted to access a non local key in a cluster node\r\n";
        assert_eq!(eval(&get("foo"), &[]), foreign);
        assert_eq!(eval(&get("b"), &[]), "*1\r\n+OK\r\n");
        let two = "redis.call('set', 'b', 1) return {redis.pcall('set', 'f', 1)}";
        assert_eq!(eval(two, &[]), "*1\r\n+OK\r\n");
        let cross_slot =
            "*1\r\n-ERR Script attempted to access keys that do not hash to the same slot\r\n";
        assert_eq!(eval(&format!("#!lua\n{two}"), &[]), cross_slot);
        let no_cluster = "-ERR Can not run script on cluster, 'no-cluster' flag is set.\r\n";
        assert_eq!(eval("#!lua flags=no-cluster\nreturn 1", &[]), no_cluster);
        // A key among the other arguments is not declared.
        for rest in [&["0", "foo"][..], &["1", "b", "foo"]] {
            let args = [&["EVAL", "return {redis.pcall('set', ARGV[1], 1)}"], rest].concat();
            let args: eagle_resp::OwnedArgs = args.into_iter().map(str::as_bytes).collect();
            assert_eq!(fixture.request(client, args.as_args()), foreign);
        }
    }
}

#[test]
fn a_migrating_slot_redirects_missing_keys() {
    // Keys that are still here are served, and missing ones are redirected with ASK. A multi-key
    // command needs all its keys here.
    for cores in 1..4 {
        let mut fixture = TestNode::clustered(cores, &[]);
        let client = fixture.connect(0);
        let waiting = fixture.connect(usize::from(cores - 1));
        assert_replies(
            &mut fixture,
            client,
            &[("MSET b 1 {b}1 1", "+OK"), ("SADD {b}set m", ":1")],
        );
        assert_eq!(fixture.call(waiting, "BLPOP {b}list 0"), "");
        let slot = slot_of("b");
        fixture
            .apply_entry(TopologyEntry::SlotMigrating { slot, from: ME, to: OTHER })
            .expect("this node owns the slotser");
        fixture.tick();
        let ask = "-ASK 3300 10.0.0.2:7000";
        assert_eq!(fixture.read(waiting), format!("{ask}\r\n"), "it is served there from now on");
        let again = "-TRYAGAIN Multiple keys request during rehashing of slot";
        assert_replies(
            &mut fixture,
            client,
            &[
                ("GET b", "$1\r\n1"),
                ("SET b 2", "+OK"),
                ("GET {b}none", ask),
                ("SET {b}none 1", ask),
                ("MGET b {b}1", "*2\r\n$1\r\n2\r\n$1\r\n1"),
                ("MGET b {b}none", again),
                ("MGET {b}none {b}more", ask),
                ("SRANDMEMBER {b}set 1", "*1\r\n$1\r\nm"),
                ("COPY b {b}none", again),
                ("BLPOP {b}list 0", ask),
                ("DEL b", ":1"),
                ("GET b", ask),
                ("MULTI", "+OK"),
                ("SET {b}1 5", "+QUEUED"),
                ("GET f", "+QUEUED"),
                ("EXEC", CROSS_SLOT),
                ("MULTI", "+OK"),
                ("SET {b}1 5", "+QUEUED"),
                ("EXEC", "*1\r\n+OK"),
                ("EVAL return(redis.call('get',KEYS[1])) 1 {b}1", "$1\r\n5"),
                ("EVAL return(redis.call('get',KEYS[1])) 1 {b}none", ask),
                ("EVAL return(redis.call('get',KEYS[1]..ARGV[1])) 1 {b}none x", ask),
                ("CLUSTER SETSLOT 3300 STABLE", "+OK"),
                ("SET b 3", "+OK"),
                ("EXISTS b {b}none", ":1"),
            ],
        );
        assert_eq!(fixture.requests_in_flight(), 0);
    }
}

#[test]
fn a_frozen_slot_redirects_only_after_its_release() {
    // The source learns of the new owner before the target does.
    for cores in 1..4 {
        let mut fixture = TestNode::clustered(cores, &[]);
        let clients = [0, 1, 2, 3, 4].map(|number| fixture.connect(number % usize::from(cores)));
        let [blocked, early, late, queueing, subscriber] = clients;
        assert_eq!(fixture.call(blocked, "BLPOP b 0"), "");
        let slot = SlotId::of(b"b");
        fixture.freeze_slot(Some(slot));
        assert_eq!(fixture.call(early, "SET b 1"), "");
        let slots = [slot].into_iter().collect();
        fixture
            .apply_entry(TopologyEntry::SlotAssign { slots, from: Some(ME), to: Some(OTHER) })
            .expect("this node owns the slot");
        fixture.tick();
        let others = [("GET foo", MOVED), ("GET f", "$-1"), ("MULTI", "+OK")];
        assert_replies(&mut fixture, queueing, &others);
        fixture.call_nowait(late, "GET b");
        fixture.call_nowait(queueing, "SET b 2");
        fixture.call_nowait(subscriber, "SSUBSCRIBE b");
        fixture.tick();
        assert_eq!(clients.map(|client| fixture.read(client)), [""; 5]);
        fixture.freeze_slot(None);
        let moved = "-MOVED 3300 10.0.0.2:7000\r\n";
        assert_eq!(clients.map(|client| fixture.read(client)), [moved; 5]);
        assert_eq!(fixture.requests_in_flight(), 0);
    }
}

#[test]
fn an_importing_slot_is_served_after_asking() {
    // ASKING applies to the next command, even a refused one, or to a whole transaction.
    // RESTORE-ASKING implies it.
    for cores in 1..4 {
        let mut fixture = TestNode::clustered(cores, &[]);
        let client = fixture.connect(0);
        let importing = format!("CLUSTER SETSLOT 12182 IMPORTING {OTHER}");
        assert_replies(
            &mut fixture,
            client,
            &[
                (&importing, "+OK"),
                ("SET foo 1", MOVED),
                ("ASKING", "+OK"),
                ("SET foo 1", "+OK"),
                ("GET foo", MOVED),
                ("ASKING", "+OK"),
                ("MGET foo {foo}1", "-TRYAGAIN Multiple keys request during rehashing of slot"),
                ("SET foo 9", MOVED),
                ("ASKING", "+OK"),
                ("GET", "-ERR wrong number of arguments for 'get' command"),
                ("SET foo 9", MOVED),
                ("ASKING", "+OK"),
                ("MULTI", "+OK"),
                ("SET {foo}1 1", "+QUEUED"),
                ("INCR foo", "+QUEUED"),
                ("EXEC", "-TRYAGAIN Multiple keys request during rehashing of slot"),
                ("ASKING", "+OK"),
                ("MULTI", "+OK"),
                ("INCR foo", "+QUEUED"),
                ("INCR foo", "+QUEUED"),
                ("EXEC", "*2\r\n:2\r\n:3"),
                ("INCR foo", MOVED),
                ("RESTORE-ASKING {foo}2 0 x", "-ERR DUMP payload version or checksum are wrong"),
                ("RESTORE {foo}2 0 x", MOVED),
                ("CLUSTER COUNTKEYSINSLOT 12182", ":1"),
                (&format!("CLUSTER SETSLOT 12182 NODE {ME}"), "+OK"),
                ("GET foo", "$1\r\n3"),
            ],
        );
    }
}

#[test]
fn a_shard_subscriber_is_unsubscribed_when_its_slot_migrates() {
    // Subscriptions in other slots are unaffected.
    let mut fixture = TestNode::clustered(2, &[]);
    let (client, subscriber) = (fixture.connect(0), fixture.connect(1));
    fixture.call(subscriber, "SSUBSCRIBE b");
    fixture.call(subscriber, "SSUBSCRIBE f");
    assert_eq!(fixture.call(client, &format!("CLUSTER SETSLOT 3300 NODE {OTHER}")), "+OK\r\n");
    assert_eq!(fixture.read(subscriber), "*3\r\n$12\r\nsunsubscribe\r\n$1\r\nb\r\n:1\r\n");
    assert_eq!(fixture.call(client, "SPUBLISH f x"), ":1\r\n");
}

#[test]
fn the_port_of_a_shard_shows_its_keys() {
    // Clients query every port that they know and combine the replies.
    let mut fixture = TestNode::clustered(2, &[(b"shard-ports", b"7100")]);
    let client = fixture.connect(0);
    for number in 0..40 {
        fixture.call(client, &format!("SET {{b}}{number} v"));
        fixture.call(client, &format!("SET {{f}}{number} v"));
        fixture.call(client, &format!("SET {{c}}{number} v"));
    }
    let at = |fixture: &mut TestNode, core: u16| {
        let local = std::net::SocketAddr::from(([127, 0, 0, 1], 7100 + core));
        let client = fixture.connect_at(usize::from(core), local);
        let size = fixture.call(client, "DBSIZE");
        let scanned = fixture.call(client, "SCAN 0 COUNT 1000").matches("$5\r\n{").count();
        assert_eq!(fixture.call(client, "FLUSHALL"), "+OK\r\n");
        assert_eq!(fixture.call(client, "DBSIZE"), ":0\r\n");
        (size[1..].trim().parse::<usize>().expect("a number"), scanned)
    };
    let (one, other) = (at(&mut fixture, 0), at(&mut fixture, 1));
    assert!(one.0 > 0 && other.0 > 0 && one.0 + other.0 == 120, "{one:?} {other:?}");
    assert!(one.1 > 0 && other.1 > 0 && one.1 + other.1 == 90, "{one:?} {other:?}");
}

#[test]
fn endpoints_are_shown_as_preferred() {
    // Recorded from redis-server 7.0.15: an unknown endpoint is an empty string in CLUSTER SHARDS
    // and null in CLUSTER SLOTS, and a missing hostname is `?` in both.
    for (preferred, in_shards, in_slots) in [
        ("ip", "$8\r\n10.0.0.2\r\n", "$8\r\n10.0.0.2\r\n"),
        ("hostname", "$1\r\n?\r\n", "$1\r\n?\r\n"),
        ("unknown-endpoint", "$0\r\n\r\n", "$-1\r\n"),
    ] {
        let setting = (&b"cluster-preferred-endpoint-type"[..], preferred.as_bytes());
        let mut fixture = TestNode::clustered(1, &[setting]);
        let client = fixture.connect(0);
        let shards = fixture.call(client, "CLUSTER SHARDS");
        assert!(shards.contains(&format!("endpoint\r\n{in_shards}")), "{preferred}: {shards}");
        let slots = fixture.call(client, "CLUSTER SLOTS");
        assert!(slots.contains(&format!(":16383\r\n*4\r\n{in_slots}")), "{preferred}: {slots}");
    }
}

#[test]
fn a_cluster_without_all_slots_serves_what_is_allowed() {
    // No keys are served by default; the configuration can allow reads and channels.
    for (settings, read, write, publish) in [
        (&[][..], "-CLUSTERDOWN The cluster is down", "-CLUSTERDOWN The cluster is down", ":0"),
        (
            &[(&b"cluster-allow-reads-when-down"[..], &b"yes"[..])],
            "$-1",
            "-CLUSTERDOWN The cluster is down and only accepts read commands",
            ":0",
        ),
        (&[(&b"cluster-require-full-coverage"[..], &b"no"[..])], "$-1", "+OK", ":0"),
    ] {
        let mut fixture = TestNode::clustered(2, settings);
        let client = fixture.connect(0);
        assert_replies(
            &mut fixture,
            client,
            &[("CLUSTER DELSLOTS 1", "+OK"), ("GET b", read), ("SET b 1", write)],
        );
        assert_replies(
            &mut fixture,
            client,
            &[("SPUBLISH b x", publish), ("CLUSTER ADDSLOTS 1", "+OK"), ("SET b 1", "+OK")],
        );
        assert!(fixture.call(client, "CLUSTER INFO").contains("cluster_state:ok\r\n"));
    }
}

#[test]
fn errors_match_those_of_redis() {
    // Recorded from redis-server 7.0.15, and SLOT-STATS from Valkey 8.1.8.
    let mut fixture = TestNode::clustered(2, &[]);
    let client = fixture.connect(0);
    let range = "-ERR Invalid or out of range slot";
    let integer = "-ERR value is not an integer or out of range";
    let action = "-ERR Invalid CLUSTER SETSLOT action or number of arguments. Try CLUSTER HELP";
    assert_replies(
        &mut fixture,
        client,
        &[
            ("CLUSTER", "-ERR wrong number of arguments for 'cluster' command"),
            ("CLUSTER FOO", "-ERR unknown subcommand 'FOO'. Try CLUSTER HELP."),
            ("CLUSTER KEYSLOT foo", ":12182"),
            ("CLUSTER COUNTKEYSINSLOT x", integer),
            ("CLUSTER COUNTKEYSINSLOT 99999", "-ERR Invalid slot"),
            ("CLUSTER GETKEYSINSLOT 5 x", integer),
            ("CLUSTER GETKEYSINSLOT 5 -1", "-ERR Invalid slot or number of keys"),
            ("CLUSTER GETKEYSINSLOT 99999 1", "-ERR Invalid slot or number of keys"),
            ("CLUSTER REPLICAS x", "-ERR Unknown node x"),
            ("CLUSTER MEET x y", "-ERR Invalid TCP base port specified: y"),
            (
                "CLUSTER MEET 127.0.0.1 99999",
                "-ERR Invalid node address specified: 127.0.0.1:99999",
            ),
            (
                "CLUSTER MEET 127.0.0.1 9223372036854775807",
                "-ERR Invalid node address specified: 127.0.0.1:9223372036854775807",
            ),
            ("CLUSTER FORGET x", "-ERR Unknown node x"),
            ("CLUSTER ADDSLOTS x", range),
            ("CLUSTER DELSLOTS 1 1", "-ERR Slot 1 specified multiple times"),
            (
                "CLUSTER ADDSLOTSRANGE 5 3",
                "-ERR start slot number 5 is greater than end slot number 3",
            ),
            (
                "CLUSTER ADDSLOTSRANGE 5 6 7",
                "-ERR wrong number of arguments for 'cluster|addslotsrange' command",
            ),
            ("CLUSTER ADDSLOTS 1", "-ERR Slot 1 is already busy"),
            ("CLUSTER DELSLOTS 1", "+OK"),
            ("CLUSTER DELSLOTS 1", "-ERR Slot 1 is already unassigned"),
            ("CLUSTER ADDSLOTS 1", "+OK"),
            ("CLUSTER DELSLOTS 12182", "+OK"),
            ("GET foo", MOVED),
            ("CLUSTER SETSLOT 5 FOO", action),
            ("CLUSTER SETSLOT 5 NODE x", "-ERR Unknown node x"),
            ("CLUSTER SETSLOT 9000 MIGRATING x", "-ERR I'm not the owner of hash slot 9000"),
            ("CLUSTER SETSLOT 9000 IMPORTING x", "-ERR I don't know about node x"),
            ("CLUSTER SETSLOT x STABLE", range),
            ("CLUSTER SETSLOT 5 STABLE x", action),
            ("CLUSTER SET-CONFIG-EPOCH -1", "-ERR Invalid config epoch specified: -1"),
            ("CLUSTER REPLICATE x", "-ERR Unknown node x"),
            ("CLUSTER FAILOVER", "-ERR You should send CLUSTER FAILOVER to a replica"),
            ("CLUSTER RESET x", "-ERR syntax error"),
            (
                "CLUSTER SLOT-STATS SLOTSRANGE 3 1",
                "-ERR Start slot number 3 is greater than end slot number 1",
            ),
            ("CLUSTER SLOT-STATS ORDERBY foo", "-ERR Unrecognized sort metric for ORDERBY."),
            ("CLUSTER SAVECONFIG", "+OK"),
        ],
    );
}

#[test]
fn keys_of_a_slot_are_not_shown_while_a_script_changes_them() {
    // The caller waits for the script to finish, and gets BUSY if it runs too long.
    let mut fixture = TestNode::clustered(2, &[]);
    let runner = fixture.connect(0);
    let source = "redis.call('get', KEYS[1]) while true do end";
    let args = ["EVAL", source, "1", "b"];
    let endless: eagle_resp::OwnedArgs = args.iter().map(|arg| arg.as_bytes()).collect();
    assert_eq!(fixture.request(runner, endless.as_args()), "");
    let waiting_clients =
        ["CLUSTER COUNTKEYSINSLOT 3300", "CLUSTER GETKEYSINSLOT 3300 10"].map(|request| {
            let client = fixture.connect(1);
            assert_eq!(fixture.call(client, request), "", "{request}");
            client
        });
    fixture.advance(5_000);
    fixture.tick();
    for client in waiting_clients {
        assert!(fixture.read(client).starts_with("-BUSY "));
    }
}

#[test]
fn only_an_empty_slot_can_be_reassigned() {
    // Keys are counted and listed by the core that owns them.
    let mut fixture = TestNode::clustered(3, &[]);
    let client = fixture.connect(0);
    let assign = format!("CLUSTER SETSLOT 3300 NODE {OTHER}");
    let full = "-ERR Can't assign hashslot 3300 to a different node while I still hold keys for \
                this hash slot.";
    assert_replies(
        &mut fixture,
        client,
        &[
            ("MSET b 1 {b}1 1", "+OK"),
            ("CLUSTER COUNTKEYSINSLOT 3300", ":2"),
            (
                "CLUSTER SLOT-STATS ORDERBY KEY-COUNT LIMIT 1",
                "*1\r\n*2\r\n:3300\r\n*2\r\n$9\r\nkey-count\r\n:2",
            ),
            (&assign, full),
            ("DEL b", ":1"),
            ("CLUSTER GETKEYSINSLOT 3300 10", "*1\r\n$4\r\n{b}1"),
            ("DEL {b}1", ":1"),
            (&assign, "+OK"),
            ("GET b", "-MOVED 3300 10.0.0.2:7000"),
        ],
    );
    let nodes = fixture.call(client, "CLUSTER NODES");
    let me = format!("{ME} 10.0.0.1:7000@17000 myself,master - 0 0 1 connected 0-3299 3301-8191\n");
    assert!(nodes.contains(&me), "{nodes}");
    let slots = fixture.call(client, "CLUSTER SLOTS");
    let one = format!(
        "*3\r\n:3300\r\n:3300\r\n*4\r\n$8\r\n10.0.0.2\r\n:7000\r\n$40\r\n{OTHER}\r\n*0\r\n"
    );
    assert!(slots.starts_with("*4\r\n") && slots.contains(&one), "{slots}");
}

#[test]
fn addslots_after_delslots_takes_a_slot_from_its_owner() {
    // This is how `redis-cli --cluster fix` claims a slot. It works on any core, for a few seconds.
    for cores in 1..4 {
        let mut fixture = TestNode::clustered(cores, &[]);
        let (client, other) = (fixture.connect(0), fixture.connect(usize::from(cores - 1)));
        let busy = "-ERR Slot 9001 is already busy";
        assert_replies(
            &mut fixture,
            client,
            &[
                ("CLUSTER DELSLOTS 9000 12182", "+OK"),
                ("GET foo", MOVED),
                ("CLUSTER ADDSLOTS 9000 9001", busy),
            ],
        );
        assert_replies(
            &mut fixture,
            other,
            &[("CLUSTER ADDSLOTS 12182", "+OK"), ("GET foo", "$-1")],
        );
        assert_replies(
            &mut fixture,
            client,
            &[
                ("SET foo 1", "+OK"),
                ("MULTI", "+OK"),
                ("CLUSTER DELSLOTS 5 9001", "+QUEUED"),
                ("CLUSTER ADDSLOTSRANGE 5 5 9000 9001", "+QUEUED"),
                ("EXEC", "*2\r\n+OK\r\n+OK"),
                ("CLUSTER DELSLOTS 9002", "+OK"),
            ],
        );
        fixture.advance(20_000);
        assert_replies(
            &mut fixture,
            other,
            &[("CLUSTER ADDSLOTS 9002", "-ERR Slot 9002 is already busy")],
        );
    }
}

#[test]
fn without_cluster_mode_all_is_refused() {
    // Recorded from redis-server 7.0.15. Tools send READONLY to every server.
    let mut fixture = TestNode::new(1, crate::config::Config::default());
    let client = fixture.connect(0);
    let disabled = "-ERR This instance has cluster support disabled";
    let requests =
        ["READONLY", "readwrite", "ASKING", "CLUSTER INFO", "CLUSTER KEYSLOT a", "CLUSTER HELP"];
    requests
        .into_iter()
        .for_each(|request| assert_replies(&mut fixture, client, &[(request, disabled)]));
    assert_replies(
        &mut fixture,
        client,
        &[("READONLY x", "-ERR wrong number of arguments for 'readonly' command")],
    );
}

#[test]
fn published_messages_are_broadcast_to_other_nodes_once() {
    // Order is preserved even if a core is overloaded and a command is retried. Messages from other
    // nodes are not forwarded, and shard channels stay on this node.
    let mut fixture = TestNode::clustered(2, &[]);
    let (client, subscriber, relay) =
        (fixture.connect(0), fixture.connect(1), fixture.connect_internal(0));
    fixture.call(subscriber, "SUBSCRIBE news");
    let publish = |number: usize| {
        let text = format!("{number:03}");
        format!("*3\r\n$7\r\nPUBLISH\r\n$4\r\nnews\r\n$3\r\n{text}\r\n")
    };
    let requests: String = (0..500).map(publish).collect();
    assert_eq!(fixture.send(client, requests.clone().into_bytes()), ":1\r\n".repeat(500));
    assert_eq!(String::from_utf8_lossy(&fixture.broadcast), requests);
    let message =
        |number: usize| format!("*3\r\n$7\r\nmessage\r\n$4\r\nnews\r\n$3\r\n{number:03}\r\n");
    assert_eq!(fixture.read(subscriber), (0..500).map(message).collect::<String>());
    fixture.broadcast.clear();
    assert_eq!(fixture.call(relay, "CLIENT REPLY OFF"), "");
    assert_eq!(fixture.send(relay, publish(7).into_bytes()), "");
    assert_eq!(fixture.read(subscriber), message(7));
    assert_eq!(fixture.call(client, "SPUBLISH b x"), ":0\r\n");
    assert_eq!(fixture.broadcast, b"");
    fixture.call(subscriber, "UNSUBSCRIBE");
    fixture.call(client, "SUBSCRIBE news");
    fixture.call(subscriber, "CLIENT PAUSE 10000 ALL");
    fixture.send(relay, publish(8).into_bytes());
    assert_eq!(fixture.read(client), message(8), "a pause is for clients");
}

#[test]
fn a_scan_of_the_cluster_goes_from_slot_to_slot() {
    // This node owns the first 8192 slots. Each key is returned once, and the client is redirected
    // where the other node's slots start. A cursor from another server run restarts its slots.
    for cores in 1..4 {
        let mut fixture = TestNode::clustered(cores, &[]);
        let client = fixture.connect(0);
        for nth in 0..40 {
            fixture.call(client, &format!("SET {{b}}{nth} 1"));
        }
        fixture.call(client, "SET f 1");
        fixture.call(client, "RPUSH {f}list 1");
        let next = |reply: &str| reply.lines().nth(2).expect("a cursor").to_owned();
        let (mut cursor, mut found) = ("0".to_owned(), String::new());
        while !cursor.starts_with('-') {
            let reply = fixture.call(client, &format!("CLUSTERSCAN {cursor} COUNT 10"));
            if reply.starts_with("-MOVED 8192 10.0.0.2:7000") {
                break;
            }
            cursor = next(&reply);
            found += &reply;
        }
        let keys = ["$4\r\n{b}0\r\n", "$5\r\n{b}39\r\n", "$1\r\nf\r\n", "$7\r\n{f}list\r\n"];
        assert_eq!(keys.map(|key| found.matches(key).count()), [1; 4], "{cores}");
        let first = fixture.call(client, "CLUSTERSCAN 0 SLOT 3300");
        let mut cursor = next(&first);
        let mut keys = 0;
        while cursor != "0" {
            let reply = fixture.call(client, &format!("CLUSTERSCAN {cursor} SLOT 3300 MATCH *1*"));
            cursor = next(&reply);
            keys += reply.matches("\n{b}").count();
        }
        assert_eq!(keys, 13, "{cores}");
        let (_, text) = first.split_once("-{").expect("a hash tag");
        let text = &text[..text.find('}').expect("a closing brace")];
        let again =
            fixture.call(client, &format!("CLUSTERSCAN 77-{{{text}}}-9999 COUNT 1000 SLOT 3300"));
        assert_eq!(again.matches("\n{b}").count(), 40, "{again}");
        let typed = fixture.call(client, "CLUSTERSCAN 0-{f}-0 TYPE list SLOT 3168");
        assert!(typed.contains("{f}list") && !typed.contains("$1\r\nf\r\n"), "{typed}");
        for (request, error) in [
            ("CLUSTERSCAN b", "-ERR invalid cursor"),
            ("CLUSTERSCAN 0-{f}-0 SLOT 3300", "-ERR the cursor is of another slot than SLOT names"),
            ("CLUSTERSCAN 0 SLOT 16384", "-ERR Invalid or out of range slot"),
            ("CLUSTERSCAN 0 SLOT 1 SLOT 1", "-ERR syntax error"),
            ("CLUSTERSCAN 0 COUNT 0", "-ERR syntax error"),
            ("CLUSTERSCAN 0-{foo}-0", MOVED),
        ] {
            assert_eq!(fixture.call(client, request), format!("{error}\r\n"), "{request}");
        }
    }
}

/// Adds a replica of this node, and re-elects this node as the primary.
fn elect(fixture: &mut TestNode) {
    let third = NodeId::new([3; 20]);
    let group = GroupId::new([103; 20]);
    let node = TopologyNode { id: third, incarnation: 1, addresses: NodeEndpoints::default() };
    for entry in [
        TopologyEntry::node_join(node, group, SlotSet::default()),
        TopologyEntry::Replicate { node: third, primary: ME },
        TopologyEntry::ElectPrimary {
            node: ME,
            primary_epoch: 0,
            is_forced: false,
            have_leases_ended: true,
        },
    ] {
        fixture.apply_entry(entry).expect("a valid change");
    }
}

#[test]
fn an_old_primary_redirects_only_after_its_handover() {
    // It learns of the election before the new primary does. Keys of other groups do not wait.
    for cores in 1..4 {
        let mut fixture = TestNode::clustered(cores, &[]);
        let (reader, writer) = (fixture.connect(0), fixture.connect(usize::from(cores - 1)));
        elect(&mut fixture);
        fixture.confirm_primary();
        fixture.pause_for_handover(true);
        let election = TopologyEntry::ElectPrimary {
            node: NodeId::new([3; 20]),
            primary_epoch: fixture.primary_since(),
            is_forced: true,
            have_leases_ended: true,
        };
        fixture.apply_entry(election).expect("a valid change");
        assert_replies(&mut fixture, reader, &[("GET foo", MOVED)]);
        assert_eq!([fixture.call(reader, "GET b"), fixture.call(writer, "SET b 1")], [""; 2]);
        fixture.pause_for_handover(false);
        assert_eq!([fixture.read(reader), fixture.read(writer)], ["-MOVED 3300 :0\r\n"; 2]);
    }
}

#[test]
fn clients_wait_for_a_node_that_is_about_to_serve() {
    // The node was just elected and its replicas may lag. Keys of other nodes are still redirected.
    // The wait is bounded, and does not apply to a primary that was partitioned.
    for cores in 1..4 {
        let mut fixture = TestNode::clustered(cores, &[]);
        let (client, other) = (fixture.connect(0), fixture.connect(usize::from(cores - 1)));
        assert_replies(&mut fixture, client, &[("SET b 1", "+OK")]);
        elect(&mut fixture);
        assert_eq!(fixture.call(client, "GET b"), "");
        assert_replies(
            &mut fixture,
            other,
            &[("MULTI", "+OK"), ("GET foo", MOVED), ("DISCARD", "+OK")],
        );
        fixture.confirm_primary();
        assert_eq!(fixture.read(client), "$1\r\n1\r\n");
        let down = "-CLUSTERDOWN The cluster is down";
        fixture.advance(10_000);
        assert_replies(&mut fixture, client, &[("GET b", down), ("GET foo", MOVED)]);
        fixture.confirm_primary();
        assert_replies(&mut fixture, client, &[("GET b", "$1\r\n1")]);
        let primary_epoch = fixture.primary_since();
        let again = TopologyEntry::ElectPrimary {
            node: ME,
            primary_epoch,
            is_forced: false,
            have_leases_ended: true,
        };
        fixture.apply_entry(again).expect("a valid change");
        assert_eq!(fixture.call(client, "GET b"), "");
        fixture.advance(4_000);
        fixture.tick();
        assert_eq!(fixture.read(client), format!("{down}\r\n"));
    }
}

#[test]
fn a_transaction_that_only_reads_locks_no_key_while_a_replica_hangs() {
    // The replica lacks the data that was read, so the reply is held back. Other clients can change
    // the key meanwhile.
    for cores in 1..4 {
        for at in 0..usize::from(cores) {
            let mut fixture = TestNode::clustered(cores, &[]);
            let (writer, reader) = (fixture.connect(0), fixture.connect(at));
            fixture.wait_for_replicas();
            assert_eq!(fixture.call(writer, "SET b 1"), "");
            assert_replies(&mut fixture, reader, &[("MULTI", "+OK"), ("GET b", "+QUEUED")]);
            let partial_reply = fixture.call(reader, "EXEC");
            assert!(!partial_reply.contains('$'), "{partial_reply}");
            assert_eq!(
                (fixture.call(writer, "DEL b"), fixture.key_count(None)),
                (String::new(), 0)
            );
            assert_eq!(fixture.read(reader), "");
            fixture.catch_up_replicas();
            assert_eq!(partial_reply + &fixture.read(reader), "*1\r\n$1\r\n1\r\n");
            assert_eq!(fixture.read(writer), "+OK\r\n:1\r\n");
        }
    }
}

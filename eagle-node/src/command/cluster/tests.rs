//! Tests of a cluster node against a topology that the test publishes: where commands are served,
//! and the replies of CLUSTER.

use eagle_shard::slot::SlotId;

use super::super::trial::{Client, Trial};
use crate::topology::{Addresses, Entry, GroupId, Node, NodeId, SlotNumber, SlotSet};

const ME: NodeId = NodeId::new([1; 20]);
const OTHER: NodeId = NodeId::new([2; 20]);

/// Asserts the reply to each request. This node owns the slots below 8192, including those of `b`
/// (3300), `f` (3168) and `{b}...`. The other node owns `foo` (12182).
fn all(trial: &mut Trial, client: Client, replies: &[(&str, &str)]) {
    for (request, reply) in replies {
        assert_eq!(trial.ask(client, request), format!("{reply}\r\n"), "{request}");
    }
}

fn slot_of(key: &str) -> SlotNumber {
    SlotNumber(SlotId::of(key.as_bytes()))
}

const CROSSES: &str = "-CROSSSLOT Keys in request don't hash to the same slot";
const MOVED: &str = "-MOVED 12182 10.0.0.2:7000";

#[test]
fn a_command_is_served_where_its_slot_is() {
    // Recorded from a cluster of redis-server 7.0.15, on one, two and three shards.
    for cores in 1..4 {
        let mut trial = Trial::clustered(cores, &[]);
        let client = trial.connect(0);
        all(
            &mut trial,
            client,
            &[
                ("SET b 1", "+OK"),
                ("SET foo 1", MOVED),
                ("MGET foo b", CROSSES),
                ("MSET {b}1 1 {b}2 2", "+OK"),
                ("MGET {b}1 {b}2 {b}3", "*3\r\n$1\r\n1\r\n$1\r\n2\r\n$-1"),
                ("RENAME b foo", CROSSES),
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
        assert_eq!(trial.questions(), 0);
    }
}

#[test]
fn a_transaction_is_of_one_slot() {
    // A rejected request aborts the transaction. Requests for different slots are rejected at EXEC.
    for cores in 1..4 {
        let mut trial = Trial::clustered(cores, &[]);
        let client = trial.connect(0);
        all(
            &mut trial,
            client,
            &[
                ("MULTI", "+OK"),
                ("SET b 1", "+QUEUED"),
                ("SET foo 1", MOVED),
                ("EXEC", "-EXECABORT Transaction discarded because of previous errors."),
                ("MULTI", "+OK"),
                ("SET b 1", "+QUEUED"),
                ("SET f 1", "+QUEUED"),
                ("EXEC", CROSSES),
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
fn a_replica_serves_what_clients_read_there() {
    // Reads are served after READONLY, once a full sync is complete. Everything else is redirected
    // to the primary.
    for cores in 1..4 {
        let mut trial = Trial::clustered(cores, &[]);
        let client = trial.connect(0);
        let full = "-ERR To set a master the node must be empty and without assigned slots.";
        let replicate = format!("CLUSTER REPLICATE {OTHER}");
        all(&mut trial, client, &[(&replicate, full), ("SET b 1", "+OK")]);
        let slots = (0..8192).filter_map(SlotId::new).collect();
        trial
            .change(Entry::SlotAssign { slots, from: Some(ME), to: Some(OTHER) })
            .expect("this node owns the slots");
        trial.tick();
        all(
            &mut trial,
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
        trial.link_up();
        all(
            &mut trial,
            client,
            &[
                ("GET foo", "$-1"),
                ("MGET {foo}1 {foo}2", "*2\r\n$-1\r\n$-1"),
                ("MGET foo b", CROSSES),
                ("SET foo 1", MOVED),
                ("SSUBSCRIBE foo", MOVED),
                ("EVAL return(redis.call('get',KEYS[1])) 1 foo", "$-1"),
                ("EVAL_RO return(redis.call('get',KEYS[1])) 1 foo", "$-1"),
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
        assert!(trial.ask(client, "CLUSTER NODES").contains(&format!("{line}\n")));
        let replicas = trial.ask(client, &format!("CLUSTER REPLICAS {OTHER}"));
        assert_eq!(replicas, format!("*1\r\n${}\r\n{line}\r\n", line.len()));
        let slots = trial.ask(client, "CLUSTER SLOTS");
        assert!(slots.starts_with("*1\r\n*4\r\n:0\r\n:16383\r\n"), "{slots}");
        assert!(slots.find(&OTHER.to_string()) < slots.find(&ME.to_string()), "{slots}");
        let shards = trial.ask(client, "CLUSTER SHARDS");
        assert!(shards.starts_with("*1\r\n") && shards.contains("replica\r\n"), "{shards}");
    }
}

#[test]
fn a_script_uses_the_keys_of_this_node() {
    // Keys need not be declared. A script with a shebang and no flags is limited to one slot.
    for cores in 1..4 {
        let mut trial = Trial::clustered(cores, &[]);
        let client = trial.connect(0);
        let get = |key: &str| format!("return{{redis.pcall('set','{key}','1')}}");
        let mut eval = |source: &str, keys: &[&str]| {
            let count = keys.len().to_string();
            let words = ["EVAL", source, &count].into_iter().chain(keys.iter().copied());
            let words: eagle_resp::OwnedArgs = words.map(str::as_bytes).collect();
            trial.request(client, words.as_args())
        };
        assert_eq!(eval("return 1", &[]), ":1\r\n");
        assert_eq!(eval("return redis.call('set', KEYS[1], 1)", &["b"]), "+OK\r\n");
        assert_eq!(eval("return 1", &["foo"]), format!("{MOVED}\r\n"));
        assert_eq!(eval("return 1", &["b", "foo"]), format!("{CROSSES}\r\n"));
        let foreign = "*1\r\n-ERR Script attempted to access a non local key in a cluster node\r\n";
        assert_eq!(eval(&get("foo"), &[]), foreign);
        assert_eq!(eval(&get("b"), &[]), "*1\r\n+OK\r\n");
        let two = "redis.call('set', 'b', 1) return {redis.pcall('set', 'f', 1)}";
        assert_eq!(eval(two, &[]), "*1\r\n+OK\r\n");
        let crosses =
            "*1\r\n-ERR Script attempted to access keys that do not hash to the same slot\r\n";
        assert_eq!(eval(&format!("#!lua\n{two}"), &[]), crosses);
        let shuns = "-ERR Can not run script on cluster, 'no-cluster' flag is set.\r\n";
        assert_eq!(eval("#!lua flags=no-cluster\nreturn 1", &[]), shuns);
    }
}

#[test]
fn a_slot_that_leaves_takes_its_keys_one_by_one() {
    // Keys that are still here are served, and missing ones are redirected with ASK. A multi-key
    // command needs all its keys here.
    for cores in 1..4 {
        let mut trial = Trial::clustered(cores, &[]);
        let client = trial.connect(0);
        let waiting = trial.connect(usize::from(cores - 1));
        all(&mut trial, client, &[("MSET b 1 {b}1 1", "+OK"), ("SADD {b}set m", ":1")]);
        assert_eq!(trial.ask(waiting, "BLPOP {b}list 0"), "");
        let slot = slot_of("b");
        trial
            .change(Entry::SlotMigrating { slot, from: ME, to: OTHER })
            .expect("this node owns the slotser");
        trial.tick();
        let ask = "-ASK 3300 10.0.0.2:7000";
        assert_eq!(trial.read(waiting), format!("{ask}\r\n"), "it is served there from now on");
        let again = "-TRYAGAIN Multiple keys request during rehashing of slot";
        all(
            &mut trial,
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
                ("EXEC", CROSSES),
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
        assert_eq!(trial.questions(), 0);
    }
}

#[test]
fn a_slot_that_comes_is_served_to_those_that_ask() {
    // ASKING applies to the next command or to a whole transaction. RESTORE-ASKING implies it.
    for cores in 1..4 {
        let mut trial = Trial::clustered(cores, &[]);
        let client = trial.connect(0);
        let importing = format!("CLUSTER SETSLOT 12182 IMPORTING {OTHER}");
        all(
            &mut trial,
            client,
            &[
                (&importing, "+OK"),
                ("SET foo 1", MOVED),
                ("ASKING", "+OK"),
                ("SET foo 1", "+OK"),
                ("GET foo", MOVED),
                ("ASKING", "+OK"),
                ("MGET foo {foo}1", "-TRYAGAIN Multiple keys request during rehashing of slot"),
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
fn a_listener_hears_that_its_slot_leaves() {
    // Subscriptions in other slots are unaffected.
    let mut trial = Trial::clustered(2, &[]);
    let (client, listener) = (trial.connect(0), trial.connect(1));
    trial.ask(listener, "SSUBSCRIBE b");
    trial.ask(listener, "SSUBSCRIBE f");
    assert_eq!(trial.ask(client, &format!("CLUSTER SETSLOT 3300 NODE {OTHER}")), "+OK\r\n");
    assert_eq!(trial.read(listener), "*3\r\n$12\r\nsunsubscribe\r\n$1\r\nb\r\n:1\r\n");
    assert_eq!(trial.ask(client, "SPUBLISH f x"), ":1\r\n");
}

#[test]
fn the_port_of_a_shard_shows_its_keys() {
    // Clients query every port that they know and combine the replies.
    let mut trial = Trial::clustered(2, &[(b"shard-ports", b"7100")]);
    let client = trial.connect(0);
    for number in 0..40 {
        trial.ask(client, &format!("SET {{b}}{number} v"));
        trial.ask(client, &format!("SET {{f}}{number} v"));
        trial.ask(client, &format!("SET {{c}}{number} v"));
    }
    let at = |trial: &mut Trial, core: u16| {
        let local = std::net::SocketAddr::from(([127, 0, 0, 1], 7100 + core));
        let client = trial.connect_at(usize::from(core), local);
        let size = trial.ask(client, "DBSIZE");
        let scanned = trial.ask(client, "SCAN 0 COUNT 1000").matches("$5\r\n{").count();
        assert_eq!(trial.ask(client, "FLUSHALL"), "+OK\r\n");
        assert_eq!(trial.ask(client, "DBSIZE"), ":0\r\n");
        (size[1..].trim().parse::<usize>().expect("a number"), scanned)
    };
    let (one, other) = (at(&mut trial, 0), at(&mut trial, 1));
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
        let mut trial = Trial::clustered(1, &[setting]);
        let client = trial.connect(0);
        let shards = trial.ask(client, "CLUSTER SHARDS");
        assert!(shards.contains(&format!("endpoint\r\n{in_shards}")), "{preferred}: {shards}");
        let slots = trial.ask(client, "CLUSTER SLOTS");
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
        let mut trial = Trial::clustered(2, settings);
        let client = trial.connect(0);
        all(
            &mut trial,
            client,
            &[("CLUSTER DELSLOTS 1", "+OK"), ("GET b", read), ("SET b 1", write)],
        );
        all(
            &mut trial,
            client,
            &[("SPUBLISH b x", publish), ("CLUSTER ADDSLOTS 1", "+OK"), ("SET b 1", "+OK")],
        );
        assert!(trial.ask(client, "CLUSTER INFO").contains("cluster_state:ok\r\n"));
    }
}

#[test]
fn mistakes_are_named_as_redis_names_them() {
    // Recorded from redis-server 7.0.15, and SLOT-STATS from Valkey 8.1.8.
    let mut trial = Trial::clustered(2, &[]);
    let client = trial.connect(0);
    let range = "-ERR Invalid or out of range slot";
    let integer = "-ERR value is not an integer or out of range";
    let action = "-ERR Invalid CLUSTER SETSLOT action or number of arguments. Try CLUSTER HELP";
    all(
        &mut trial,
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
    let mut trial = Trial::clustered(2, &[]);
    let runner = trial.connect(0);
    let source = "redis.call('get', KEYS[1]) while true do end";
    let words = ["EVAL", source, "1", "b"];
    let endless: eagle_resp::OwnedArgs = words.iter().map(|word| word.as_bytes()).collect();
    assert_eq!(trial.request(runner, endless.as_args()), "");
    let asked = ["CLUSTER COUNTKEYSINSLOT 3300", "CLUSTER GETKEYSINSLOT 3300 10"].map(|request| {
        let client = trial.connect(1);
        assert_eq!(trial.ask(client, request), "", "{request}");
        client
    });
    trial.advance(5_000);
    trial.tick();
    for client in asked {
        assert!(trial.read(client).starts_with("-BUSY "));
    }
}

#[test]
fn the_node_gives_a_slot_away_when_it_is_empty() {
    // Keys are counted and listed by the core that owns them.
    let mut trial = Trial::clustered(3, &[]);
    let client = trial.connect(0);
    let give = format!("CLUSTER SETSLOT 3300 NODE {OTHER}");
    let full = "-ERR Can't assign hashslot 3300 to a different node while I still hold keys for \
                this hash slot.";
    all(
        &mut trial,
        client,
        &[
            ("MSET b 1 {b}1 1", "+OK"),
            ("CLUSTER COUNTKEYSINSLOT 3300", ":2"),
            (
                "CLUSTER SLOT-STATS ORDERBY KEY-COUNT LIMIT 1",
                "*1\r\n*2\r\n:3300\r\n*2\r\n$9\r\nkey-count\r\n:2",
            ),
            (&give, full),
            ("DEL b", ":1"),
            ("CLUSTER GETKEYSINSLOT 3300 10", "*1\r\n$4\r\n{b}1"),
            ("DEL {b}1", ":1"),
            (&give, "+OK"),
            ("GET b", "-MOVED 3300 10.0.0.2:7000"),
        ],
    );
    let nodes = trial.ask(client, "CLUSTER NODES");
    let me = format!("{ME} 10.0.0.1:7000@17000 myself,master - 0 0 1 connected 0-3299 3301-8191\n");
    assert!(nodes.contains(&me), "{nodes}");
    let slots = trial.ask(client, "CLUSTER SLOTS");
    let one = format!(
        "*3\r\n:3300\r\n:3300\r\n*4\r\n$8\r\n10.0.0.2\r\n:7000\r\n$40\r\n{OTHER}\r\n*0\r\n"
    );
    assert!(slots.starts_with("*4\r\n") && slots.contains(&one), "{slots}");
}

#[test]
fn a_slot_that_was_deleted_here_comes_from_its_owner() {
    // This is how `redis-cli --cluster fix` claims a slot. It works on any core, for a few seconds.
    for cores in 1..4 {
        let mut trial = Trial::clustered(cores, &[]);
        let (client, other) = (trial.connect(0), trial.connect(usize::from(cores - 1)));
        let busy = "-ERR Slot 9001 is already busy";
        all(
            &mut trial,
            client,
            &[
                ("CLUSTER DELSLOTS 9000 12182", "+OK"),
                ("GET foo", MOVED),
                ("CLUSTER ADDSLOTS 9000 9001", busy),
            ],
        );
        all(&mut trial, other, &[("CLUSTER ADDSLOTS 12182", "+OK"), ("GET foo", "$-1")]);
        all(
            &mut trial,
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
        trial.advance(20_000);
        all(&mut trial, other, &[("CLUSTER ADDSLOTS 9002", "-ERR Slot 9002 is already busy")]);
    }
}

#[test]
fn without_cluster_mode_all_is_refused() {
    // Recorded from redis-server 7.0.15. Tools send READONLY to every server.
    let mut trial = Trial::new(1, crate::config::Config::default());
    let client = trial.connect(0);
    let disabled = "-ERR This instance has cluster support disabled";
    let requests =
        ["READONLY", "readwrite", "ASKING", "CLUSTER INFO", "CLUSTER KEYSLOT a", "CLUSTER HELP"];
    requests.into_iter().for_each(|request| all(&mut trial, client, &[(request, disabled)]));
    all(
        &mut trial,
        client,
        &[("READONLY x", "-ERR wrong number of arguments for 'readonly' command")],
    );
}

#[test]
fn what_clients_publish_goes_to_the_other_nodes_once() {
    // Order is preserved even if a core is overloaded and a command is retried. Messages from other
    // nodes are not forwarded, and shard channels stay on this node.
    let mut trial = Trial::clustered(2, &[]);
    let (client, listener, relay) = (trial.connect(0), trial.connect(1), trial.enter(0));
    trial.ask(listener, "SUBSCRIBE news");
    let publish = |number: usize| {
        let text = format!("{number:03}");
        format!("*3\r\n$7\r\nPUBLISH\r\n$4\r\nnews\r\n$3\r\n{text}\r\n")
    };
    let all: String = (0..500).map(publish).collect();
    assert_eq!(trial.send(client, all.clone().into_bytes()), ":1\r\n".repeat(500));
    assert_eq!(String::from_utf8_lossy(&trial.broadcast), all);
    let message =
        |number: usize| format!("*3\r\n$7\r\nmessage\r\n$4\r\nnews\r\n$3\r\n{number:03}\r\n");
    assert_eq!(trial.read(listener), (0..500).map(message).collect::<String>());
    trial.broadcast.clear();
    assert_eq!(trial.ask(relay, "CLIENT REPLY OFF"), "");
    assert_eq!(trial.send(relay, publish(7).into_bytes()), "");
    assert_eq!(trial.read(listener), message(7));
    assert_eq!(trial.ask(client, "SPUBLISH b x"), ":0\r\n");
    assert_eq!(trial.broadcast, b"");
    trial.ask(listener, "UNSUBSCRIBE");
    trial.ask(client, "SUBSCRIBE news");
    trial.ask(listener, "CLIENT PAUSE 10000 ALL");
    trial.send(relay, publish(8).into_bytes());
    assert_eq!(trial.read(client), message(8), "a pause is for clients");
}

#[test]
fn a_scan_of_the_cluster_goes_from_slot_to_slot() {
    // This node owns the first 8192 slots. Each key is returned once, and the client is redirected
    // where the other node's slots start. A cursor from another server run restarts its slots.
    for cores in 1..4 {
        let mut trial = Trial::clustered(cores, &[]);
        let client = trial.connect(0);
        for nth in 0..40 {
            trial.ask(client, &format!("SET {{b}}{nth} 1"));
        }
        trial.ask(client, "SET f 1");
        trial.ask(client, "RPUSH {f}list 1");
        let next = |said: &str| said.lines().nth(2).expect("a cursor").to_owned();
        let (mut cursor, mut found) = ("0".to_owned(), String::new());
        while !cursor.starts_with('-') {
            let said = trial.ask(client, &format!("CLUSTERSCAN {cursor} COUNT 10"));
            if said.starts_with("-MOVED 8192 10.0.0.2:7000") {
                break;
            }
            cursor = next(&said);
            found += &said;
        }
        let keys = ["$4\r\n{b}0\r\n", "$5\r\n{b}39\r\n", "$1\r\nf\r\n", "$7\r\n{f}list\r\n"];
        assert_eq!(keys.map(|key| found.matches(key).count()), [1; 4], "{cores}");
        let first = trial.ask(client, "CLUSTERSCAN 0 SLOT 3300");
        let mut cursor = next(&first);
        let mut keys = 0;
        while cursor != "0" {
            let said = trial.ask(client, &format!("CLUSTERSCAN {cursor} SLOT 3300 MATCH *1*"));
            cursor = next(&said);
            keys += said.matches("\n{b}").count();
        }
        assert_eq!(keys, 13, "{cores}");
        let (_, text) = first.split_once("-{").expect("a hash tag");
        let text = &text[..text.find('}').expect("a closing brace")];
        let again =
            trial.ask(client, &format!("CLUSTERSCAN 77-{{{text}}}-9999 COUNT 1000 SLOT 3300"));
        assert_eq!(again.matches("\n{b}").count(), 40, "{again}");
        let typed = trial.ask(client, "CLUSTERSCAN 0-{f}-0 TYPE list SLOT 3168");
        assert!(typed.contains("{f}list") && !typed.contains("$1\r\nf\r\n"), "{typed}");
        for (request, error) in [
            ("CLUSTERSCAN b", "-ERR invalid cursor"),
            ("CLUSTERSCAN 0-{f}-0 SLOT 3300", "-ERR the cursor is of another slot than SLOT names"),
            ("CLUSTERSCAN 0 SLOT 16384", "-ERR Invalid or out of range slot"),
            ("CLUSTERSCAN 0 SLOT 1 SLOT 1", "-ERR syntax error"),
            ("CLUSTERSCAN 0 COUNT 0", "-ERR syntax error"),
            ("CLUSTERSCAN 0-{foo}-0", MOVED),
        ] {
            assert_eq!(trial.ask(client, request), format!("{error}\r\n"), "{request}");
        }
    }
}

/// Adds a replica of this node, and re-elects this node as the primary.
fn elect(trial: &mut Trial) {
    let third = NodeId::new([3; 20]);
    let group = GroupId::new([103; 20]);
    let node = Node { id: third, incarnation: 1, addresses: Addresses::default() };
    for entry in [
        Entry::NodeJoin { node, group, slots: SlotSet::default() },
        Entry::Replicate { node: third, of: ME },
        Entry::Lead { node: ME, since: 0, is_forced: false, has_ended: true },
    ] {
        trial.change(entry).expect("a valid change");
    }
}

#[test]
fn clients_wait_for_a_node_that_is_about_to_serve() {
    // The node was just elected and its replicas may lag. Keys of other nodes are still redirected.
    // The wait is bounded, and does not apply to a primary that was partitioned.
    for cores in 1..4 {
        let mut trial = Trial::clustered(cores, &[]);
        let (client, other) = (trial.connect(0), trial.connect(usize::from(cores - 1)));
        all(&mut trial, client, &[("SET b 1", "+OK")]);
        elect(&mut trial);
        assert_eq!(trial.ask(client, "GET b"), "");
        all(&mut trial, other, &[("MULTI", "+OK"), ("GET foo", MOVED), ("DISCARD", "+OK")]);
        trial.confirm();
        assert_eq!(trial.read(client), "$1\r\n1\r\n");
        let down = "-CLUSTERDOWN The cluster is down";
        trial.advance(10_000);
        all(&mut trial, client, &[("GET b", down), ("GET foo", MOVED)]);
        trial.confirm();
        all(&mut trial, client, &[("GET b", "$1\r\n1")]);
        let since = trial.since();
        let again = Entry::Lead { node: ME, since, is_forced: false, has_ended: true };
        trial.change(again).expect("a valid change");
        assert_eq!(trial.ask(client, "GET b"), "");
        trial.advance(4_000);
        trial.tick();
        assert_eq!(trial.read(client), format!("{down}\r\n"));
    }
}

#[test]
fn a_transaction_that_only_reads_locks_no_key_while_a_replica_hangs() {
    // The replica lacks the data that was read, so the reply is held back. Other clients can change
    // the key meanwhile.
    for cores in 1..4 {
        for at in 0..usize::from(cores) {
            let mut trial = Trial::clustered(cores, &[]);
            let (writer, reader) = (trial.connect(0), trial.connect(at));
            trial.wait_for_replicas();
            assert_eq!(trial.ask(writer, "SET b 1"), "");
            all(&mut trial, reader, &[("MULTI", "+OK"), ("GET b", "+QUEUED")]);
            let begun = trial.ask(reader, "EXEC");
            assert!(!begun.contains('$'), "{begun}");
            assert_eq!((trial.ask(writer, "DEL b"), trial.keys_left(None)), (String::new(), 0));
            assert_eq!(trial.read(reader), "");
            trial.replicas_have_all();
            assert_eq!(begun + &trial.read(reader), "*1\r\n$1\r\n1\r\n");
            assert_eq!(trial.read(writer), "+OK\r\n:1\r\n");
        }
    }
}

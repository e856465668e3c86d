//! Tests of blocking commands: what blocked clients receive, in which order, and what they must not
//! pop.

use std::sync::Arc;

use eagle_shard::slot::SlotId;

use super::test_node::{TestClient, TestNode};
use crate::config::Config;

const WRONG_TYPE: &str = "-WRONGTYPE Operation against a key holding the wrong kind of value\r\n";

/// Connects a client and sends a request that blocks.
fn connect_blocked(fixture: &mut TestNode, core: usize, request: &str) -> TestClient {
    let client = fixture.connect(core);
    assert_eq!(fixture.call(client, request), "", "{request} waits");
    client
}

/// A reply to `BLPOP`.
fn pop_reply(key: &str, item: &str) -> String {
    format!("*2\r\n${}\r\n{key}\r\n${}\r\n{item}\r\n", key.len(), item.len())
}

#[test]
fn keys_of_other_types_do_not_unblock_clients() {
    // The client stays blocked while the core continues, and is served once a key has the right
    // type. With two cores, keys a and c are on one, b and d on the other.
    for cores in [1, 2] {
        for (blocking, wrong, right, reply) in [
            ("BLPOP a 0", "SET a v", "RPUSH a x", pop_reply("a", "x")),
            ("BRPOP a b 0", "ZADD a 1 m", "RPUSH b x", pop_reply("b", "x")),
            ("BLMPOP 0 2 a b LEFT", "HSET b f v", "RPUSH a x", {
                "*2\r\n$1\r\na\r\n*1\r\n$1\r\nx\r\n".to_owned()
            }),
            ("BLMOVE a b LEFT LEFT 0", "SADD a v", "RPUSH a x", "$1\r\nx\r\n".to_owned()),
            ("BZPOPMIN a b 0", "RPUSH a x", "ZADD a 1 m", {
                "*3\r\n$1\r\na\r\n$1\r\nm\r\n$1\r\n1\r\n".to_owned()
            }),
            ("XREAD BLOCK 0 STREAMS a b 0 0", "SET a v", "XADD a 1-1 f v", {
                "*1\r\n*2\r\n$1\r\na\r\n*1\r\n*2\r\n$3\r\n1-1\r\n*2\r\n$1\r\nf\r\n$1\r\nv\r\n"
                    .to_owned()
            }),
        ] {
            let mut fixture = TestNode::new(cores, Config::default());
            let other = fixture.connect(0);
            let client = connect_blocked(&mut fixture, 0, blocking);
            for request in [wrong, "SET e v", "DEL a b", wrong] {
                assert!(!fixture.call(other, request).is_empty(), "{request} while {blocking}");
                assert_eq!(fixture.read(client), "", "{blocking} | {request}");
            }
            fixture.call(other, "DEL a b");
            fixture.call(other, right);
            assert_eq!(fixture.read(client), reply, "{blocking} | {right} on {cores} cores");
            assert_eq!(fixture.requests_in_flight(), 0);
        }
    }
}

#[test]
fn a_client_that_claims_gets_an_entry_as_soon_as_it_is_idle() {
    // Another consumer has read the entry and never acknowledges it. The entry becomes claimable
    // after the idle time, or when that consumer releases it. Tested with streams on one core and
    // on two.
    for (cores, streams) in [(1, "s >"), (2, "s >"), (2, "s t > >")] {
        for releases in [false, true] {
            let mut fixture = TestNode::new(cores, Config::default());
            let other = fixture.connect(0);
            for stream in ["s", "t"] {
                fixture.call(other, &format!("XGROUP CREATE {stream} g $ MKSTREAM"));
            }
            let request = format!("XREADGROUP GROUP g b BLOCK 0 CLAIM 500 STREAMS {streams}");
            // The client blocks before any entry exists.
            let client = connect_blocked(&mut fixture, usize::from(cores) - 1, &request);
            let consumer =
                connect_blocked(&mut fixture, 0, "XREADGROUP GROUP g a BLOCK 0 STREAMS s >");
            fixture.call(other, "XADD s 1-1 f v");
            assert!(fixture.read(client).contains("1-1"), "a new entry is for the first");
            fixture.call(other, "XADD s 2-1 f v");
            assert!(fixture.read(consumer).contains("2-1"));
            assert_eq!(fixture.call(other, "XACK s g 1-1"), ":1\r\n");
            assert_eq!(fixture.call(client, &request), "");
            fixture.advance(499);
            fixture.tick();
            assert_eq!(fixture.read(client), "", "{cores} cores, {streams}: too early");
            if releases {
                assert_eq!(fixture.call(other, "XNACK s g FAIL IDS 1 2-1"), ":1\r\n");
            } else {
                fixture.advance(1);
                fixture.tick();
            }
            let claimed = fixture.read(client);
            assert!(claimed.contains("2-1"), "{cores} cores, {streams}, {releases}: {claimed}");
            assert!(fixture.call(other, "XPENDING s g").contains("$1\r\nb\r\n"));
        }
    }
}

#[test]
fn a_move_to_a_key_of_the_wrong_type_fails() {
    // The item goes to the next client.
    for cores in [1, 2] {
        for target in ["b", "c"] {
            let mut fixture = TestNode::new(cores, Config::default());
            let other = fixture.connect(0);
            fixture.call(other, &format!("SET {target} v"));
            let mover = connect_blocked(&mut fixture, 0, &format!("BRPOPLPUSH a {target} 0"));
            let next = connect_blocked(&mut fixture, 0, "BLPOP a 0");
            assert_eq!(fixture.call(other, "RPUSH a x"), ":1\r\n");
            assert_eq!(fixture.read(mover), WRONG_TYPE);
            assert_eq!(fixture.read(next), pop_reply("a", "x"));
        }
    }
}

#[test]
fn clients_are_served_in_the_order_in_which_they_came() {
    // This also holds when only some clients block on keys of several cores. An item that one
    // client moves is served to the next.
    for cores in [1, 2, 5] {
        let mut fixture = TestNode::new(cores, Config::default());
        let other = fixture.connect(0);
        let blocking =
            ["BLPOP a b 0", "BLPOP b 0", "BLPOP d c b a 0", "BRPOP b 0", "BLPOP a b c 0"];
        let clients: Vec<TestClient> = blocking
            .iter()
            .enumerate()
            .map(|(at, request)| connect_blocked(&mut fixture, at % usize::from(cores), request))
            .collect();
        for (item, client) in clients.iter().enumerate() {
            assert_eq!(fixture.call(other, &format!("RPUSH b {item}")), ":1\r\n");
            assert_eq!(
                fixture.read(*client),
                pop_reply("b", &item.to_string()),
                "{}",
                blocking[item]
            );
        }
        let chain = ["BLMOVE a b LEFT LEFT 0", "BLMOVE b c LEFT LEFT 0", "BLPOP c 0"];
        let chain = chain.map(|request| connect_blocked(&mut fixture, 0, request));
        fixture.call(other, "RPUSH a x");
        let replies = chain.map(|client| fixture.read(client));
        assert_eq!(replies, ["$1\r\nx\r\n", "$1\r\nx\r\n", &pop_reply("c", "x")]);
        assert_eq!(fixture.call(other, "EXISTS a b c d"), ":0\r\n");
        assert!(fixture.call(other, "INFO clients").contains("\r\nblocked_clients:0\r\n"));
    }
}

#[test]
fn a_pop_that_finds_data_needs_no_message_and_overtakes_no_client() {
    // The second key has an item, so the pipeline continues.
    let mut fixture = TestNode::new(1, Config::default());
    let client = fixture.connect(0);
    let replies = fixture.send(client, b"RPUSH a x\r\nBLPOP b a 0\r\nLLEN a\r\n".to_vec());
    assert_eq!(replies, format!(":1\r\n{}:0\r\n", pop_reply("a", "x")));
    assert!(fixture.call(client, "INFO everything").contains("commands_of_other_cores:0\r\n"));
    // The first item is for the earlier client, and the last pop finds none.
    let earlier = connect_blocked(&mut fixture, 0, "BLPOP a 0");
    let replies = fixture.send(client, b"RPUSH a x y\r\nBLPOP a 0\r\nBLPOP a 0\r\n".to_vec());
    assert_eq!(replies, format!(":2\r\n{}", pop_reply("a", "y")));
    assert_eq!(fixture.read(earlier), pop_reply("a", "x"));
    fixture.call(earlier, "RPUSH a z");
    assert_eq!(fixture.read(client), pop_reply("a", "z"));
}

#[test]
fn group_readers_are_unblocked_when_the_group_is_removed() {
    // The group goes when the stream is removed, overwritten with another type or expires.
    // Rewinding a group serves no client until the next entry arrives.
    const GONE: &str = "-NOGROUP No such key 's' or consumer group 'g' in XREADGROUP with GROUP \
                        option\r\n";
    for cores in [1, 2] {
        for (request, reply) in [
            ("DEL s", GONE),
            ("SET s v", WRONG_TYPE),
            ("RENAME s t", GONE),
            ("MOVE s 1", GONE),
            ("SWAPDB 0 1", GONE),
            ("FLUSHALL", GONE),
            ("XGROUP DESTROY s g", GONE),
            ("PEXPIRE s 50", GONE),
        ] {
            let mut fixture = TestNode::new(cores, Config::default());
            let other = fixture.connect(0);
            fixture.call(other, "XADD s 1-1 f v");
            fixture.call(other, "XGROUP CREATE s g $");
            let reader =
                connect_blocked(&mut fixture, 0, "XREADGROUP GROUP g c BLOCK 0 STREAMS s >");
            fixture.call(other, "XGROUP SETID s g 0");
            assert_eq!(fixture.read(reader), "");
            fixture.call(other, request);
            fixture.advance(100);
            fixture.tick();
            assert_eq!(fixture.read(reader), reply, "{request} on {cores} cores");
        }
    }
}

#[test]
fn a_client_pops_nothing_after_losing_key_permission() {
    // The client gets the error when an item arrives, and the item remains for the next client. A
    // client whose user was deleted is closed at once.
    for cores in [1, 2] {
        for request in ["BLPOP a 0", "BLPOP a b 0", "BLMOVE a b LEFT LEFT 0"] {
            let mut fixture = TestNode::new(cores, Config::default());
            let other = fixture.connect(0);
            fixture.call(other, "ACL SETUSER bob on nopass ~* &* +@all");
            let [revoked, allowed, deleted] = [(); 3].map(|()| {
                let client = fixture.connect(0);
                assert_eq!(fixture.call(client, "AUTH bob x"), "+OK\r\n");
                client
            });
            assert_eq!(fixture.call(revoked, request), "");
            fixture.call(other, "ACL SETUSER bob resetkeys ~b");
            assert_eq!(fixture.read(revoked), "", "it waits on");
            assert_eq!(fixture.call(allowed, "BLPOP b 0"), "");
            fixture.call(other, "RPUSH a x");
            assert_eq!(fixture.read(revoked), "-NOPERM No permissions to access a key\r\n");
            assert_eq!(fixture.call(other, "LRANGE a 0 -1"), "*1\r\n$1\r\nx\r\n");
            assert!(fixture.call(other, "ACL LOG").contains("$3\r\nbob\r\n"));
            let stats = fixture.call(other, "INFO commandstats");
            let name = request.split(' ').next().unwrap().to_lowercase();
            let line = stats.lines().find(|line| line.starts_with(&format!("cmdstat_{name}:")));
            assert!(line.is_some_and(|line| line.contains(",rejected_calls=1,")), "{stats}");
            fixture.call(other, "ACL SETUSER bob ~*");
            assert_eq!(fixture.call(deleted, "BLPOP c 0"), "");
            fixture.call(other, "ACL DELUSER bob");
            assert!(fixture.is_closed(allowed) && fixture.is_closed(deleted));
            fixture.call(other, "RPUSH c x");
            assert_eq!(fixture.call(other, "LLEN c"), ":1\r\n");
        }
    }
}

#[test]
fn a_client_is_not_idle_between_its_pop_and_its_reply() {
    // It was blocked for longer than `timeout`. Then its reply waits for the replicas.
    let mut fixture = TestNode::clustered(1, &[(b"timeout", b"1")]);
    fixture.wait_for_replicas();
    let client = connect_blocked(&mut fixture, 0, "BLPOP b 0");
    fixture.advance(2000);
    let producer = fixture.connect(0);
    fixture.call(producer, "RPUSH b x");
    (0..10).for_each(|_| fixture.tick());
    fixture.advance(2000);
    (0..10).for_each(|_| fixture.tick());
    fixture.catch_up_replicas();
    assert_eq!(fixture.read(client), pop_reply("b", "x"));
    assert_eq!(fixture.read(producer), ":1\r\n");
}

#[test]
fn a_served_client_waits_for_the_replicas_only_once() {
    // A handover would not wait for a second acknowledgement, to the client's own core.
    let mut fixture = TestNode::clustered(2, &[]);
    let owner = fixture.cores[0].core_of_slot(SlotId::new(3300).expect("the slot of b"));
    let producer = fixture.connect(owner.index());
    fixture.wait_for_replicas();
    let client = connect_blocked(&mut fixture, 1 - owner.index(), "BLPOP b 0");
    fixture.call(producer, "RPUSH b x");
    assert_eq!(fixture.read(client), "");
    fixture.cores[0].shared().replicas.set_acked_batch(owner, 1000);
    fixture.tick();
    assert_eq!(fixture.read(client), pop_reply("b", "x"));
}

#[test]
fn a_demotion_sends_the_replies_that_precede_a_dropped_one() {
    // The first could be that of a pop. The key of the read may be on another core.
    for core in 0..2 {
        let mut fixture = TestNode::clustered(2, &[]);
        let shared = Arc::clone(fixture.cores[0].shared());
        let (client, other) = (fixture.connect(core), fixture.connect(0));
        fixture.wait_for_replicas();
        fixture.call(other, "SET b unreplicated");
        fixture.call_nowait(client, "PING");
        fixture.call_nowait(client, "GET b");
        if fixture.cores[0].core_of_slot(SlotId::new(3300).expect("that of b")).index() != core {
            fixture.tick();
            assert_eq!(fixture.read(client), "", "it is held back for the second");
        }
        let demote = |config: &Config| {
            let mut config = config.clone();
            config.replica.primary = "10.0.0.3 7000".to_owned();
            Ok::<_, String>(config)
        };
        shared.change_config(demote).expect("a valid change");
        fixture.tick();
        assert_eq!(fixture.read(client), "+PONG\r\n", "{core}");
        assert!(fixture.is_closed(client), "{core}");
    }
}

#[test]
fn the_end_of_input_drops_a_pipeline_only_if_its_command_blocks() {
    // The input ends while the pop is on its way to the shard of its key.
    for (core, key, count) in [(0, "a", 2), (1, "a", 2), (0, "c", 1), (1, "c", 1)] {
        let mut fixture = TestNode::new(2, Config::default());
        let (client, other) = (fixture.connect(core), fixture.connect(0));
        fixture.call(other, "RPUSH a x");
        fixture.call_nowait(client, &format!("BLPOP {key} 0"));
        fixture.call_nowait(client, "INCR n");
        fixture.close_input(client);
        assert!(fixture.is_closed(client));
        assert_eq!(fixture.call(other, "INCR n"), format!(":{count}\r\n"), "{core} {key}");
    }
}

#[test]
fn a_client_that_blocks_after_its_input_has_ended_is_disconnected() {
    // The command waits behind one that needs the other core, so the end of the input comes first.
    for request in ["BLPOP a 0", "BLPOP b 0", "BLPOP a b 0"] {
        let mut fixture = TestNode::new(2, Config::default());
        let client = fixture.connect(1);
        fixture.call_nowait(client, "RENAMENX a b");
        fixture.call_nowait(client, request);
        fixture.close_input(client);
        assert!(fixture.is_closed(client), "{request}");
    }
}

#[test]
fn nothing_is_popped_for_a_killed_client() {
    // The item remains, whether the client blocked on keys of one core or of two.
    for request in ["BLPOP a 0", "BLPOP b 0", "BLPOP a b 0"] {
        let mut fixture = TestNode::new(2, Config::default());
        let other = fixture.connect(0);
        connect_blocked(&mut fixture, 1, request);
        assert_eq!(fixture.call(other, "CLIENT KILL SKIPME yes"), ":1\r\n");
        fixture.call(other, "RPUSH a x");
        fixture.call(other, "RPUSH b x");
        assert_eq!(fixture.call(other, "EXISTS a b"), ":2\r\n");
        assert!(fixture.call(other, "INFO clients").contains("\r\nblocked_clients:0\r\n"));
    }
}

#[test]
fn clients_are_unblocked_when_the_server_becomes_a_replica() {
    // Blocked clients get an error and are closed; they pop nothing that arrives later. Clients
    // that block afterwards are served by the replica.
    const LINE: &str = "-UNBLOCKED force unblock from blocking operation, instance state changed \
                        (master -> replica?)\r\n";
    let mut fixture = TestNode::new(2, Config::default());
    let other = fixture.connect(0);
    let requests =
        ["BLPOP a 0", "BLPOP b 0", "BLPOP a b 0", "XREAD BLOCK 0 STREAMS s $", "WAIT 1 0"];
    let clients: Vec<TestClient> = requests
        .iter()
        .flat_map(|request| [0, 1].map(|core| (core, request)))
        .map(|(core, request)| connect_blocked(&mut fixture, core, request))
        .collect();
    assert_eq!(fixture.call(other, "REPLICAOF 127.0.0.1 1"), "+OK\r\n");
    for client in clients {
        assert_eq!(fixture.read(client), LINE);
        assert!(fixture.is_closed(client));
    }
    let primary = fixture.connect_internal(0);
    fixture.call(primary, "RPUSH a x");
    let reader = connect_blocked(&mut fixture, 1, "XREAD BLOCK 0 STREAMS s $");
    fixture.call(primary, "XADD s 1-1 f v");
    assert!(fixture.read(reader).starts_with("*1\r\n"));
    assert_eq!(fixture.call(other, "LLEN a"), ":1\r\n");
    assert!(fixture.call(other, "INFO clients").contains("\r\nblocked_clients:0\r\n"));
}

#[test]
fn a_blocked_command_counts_once_in_logs_and_stats() {
    // The slow log has the blocked command and its duration, besides the command that unblocked it.
    // MONITOR shows the command when it starts to block.
    for cores in [1, 2] {
        for request in ["BLPOP a 0", "BLPOP a b 0"] {
            let config = Config { slowlog_slower_than_us: 0, ..Config::default() };
            let mut fixture = TestNode::new(cores, config);
            let (other, watcher) = (fixture.connect(0), fixture.connect(0));
            fixture.call(other, "CONFIG SET notify-keyspace-events KEA");
            fixture.call(watcher, "MONITOR");
            let client = connect_blocked(&mut fixture, usize::from(cores) - 1, request);
            fixture.call(other, "RPUSH a x");
            assert_eq!(fixture.read(client), pop_reply("a", "x"));
            let shown = fixture.read(watcher);
            let position = |word: &str| shown.find(&format!("\"{word}\"")).expect("it is shown");
            assert!(position("BLPOP") < position("RPUSH") && shown.matches("BLPOP").count() == 1);
            let log = fixture.call(other, "SLOWLOG GET -1");
            assert_eq!(log.matches("$5\r\nBLPOP\r\n").count(), 1, "{log}");
            let stats = fixture.call(other, "INFO commandstats");
            assert!(stats.contains("cmdstat_blpop:calls=1,"), "{stats}");
        }
    }
}

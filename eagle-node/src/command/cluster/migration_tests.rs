//! Tests of work that is in progress during a slot migration.

use eagle_shard::slot::SlotId;

use super::super::test_node::TestNode;
use crate::{
    config::Config,
    topology::{NodeId, SlotNumber, TopologyEntry},
};

#[test]
fn an_index_build_includes_incoming_keys() {
    // Searches find them as soon as the node owns their slot.
    let mut fixture = TestNode::new(2, Config::default());
    let client = fixture.connect(0);
    fixture.hide_slot(Some(SlotId::of(b"b")));
    assert_eq!(fixture.call(client, "HSET b t x"), ":1\r\n");
    assert_eq!(fixture.call(client, "FT.CREATE i SCHEMA t TAG"), "+OK\r\n");
    (0..100).for_each(|_| fixture.tick());
    assert_eq!(fixture.call(client, "FT.SEARCH i * LIMIT 0 0"), "*1\r\n:0\r\n");
    fixture.hide_slot(None);
    assert_eq!(fixture.call(client, "FT.SEARCH i * LIMIT 0 0"), "*1\r\n:1\r\n");
}

#[test]
fn a_drop_deletes_no_incoming_key() {
    // At its source, it may not be a document.
    let mut fixture = TestNode::new(2, Config::default());
    let client = fixture.connect(0);
    fixture.hide_slot(Some(SlotId::of(b"b")));
    assert_eq!(fixture.call(client, "FT.CREATE i SCHEMA t TAG"), "+OK\r\n");
    assert_eq!(fixture.call(client, "HSET a t x"), ":1\r\n");
    assert_eq!(fixture.call(client, "HSET b t x"), ":1\r\n");
    assert_eq!(fixture.call(client, "FT.DROPINDEX i DD"), "+OK\r\n");
    fixture.hide_slot(None);
    assert_eq!(fixture.call(client, "EXISTS a"), ":0\r\n");
    assert_eq!(fixture.call(client, "EXISTS b"), ":1\r\n");
}

#[test]
fn a_freeze_does_not_stop_a_script_halfway() {
    // The script requests its locks before the freeze, and runs during it. One that starts later
    // for another slot cannot write to the frozen one.
    const EVAL: &str = "EVAL redis.call('incr',KEYS[1])return(redis.call('incr','{b}2')) 1";
    for cores in 1..4 {
        let mut fixture = TestNode::clustered(cores, &[]);
        let client = fixture.connect(0);
        assert_eq!(fixture.call(client, &format!("{EVAL} b")), ":1\r\n");
        fixture.call_nowait(client, &format!("{EVAL} b"));
        fixture.freeze_slot(Some(SlotId::of(b"b")));
        assert_eq!(fixture.read(client), ":2\r\n");
        assert!(fixture.call(client, &format!("{EVAL} f")).contains("non local key"));
    }
}

#[test]
fn a_pop_that_a_busy_script_has_delayed_waits_for_its_frozen_slot() {
    // After an ACL change the client is woken with locks. It releases them for a pause, and then
    // finds its key busy. The target of the migration would not get its pop.
    let mut fixture =
        TestNode::clustered(2, &[(b"cluster-share-users", b"no"), (b"busy-reply-threshold", b"1")]);
    let [operator, runner, blocked] = [0, 0, 1].map(|core| fixture.connect(core));
    assert_eq!(fixture.call(blocked, "BLPOP b 0"), "");
    assert_eq!(fixture.call(operator, "ACL SETUSER other"), "+OK\r\n");
    fixture.call_nowait(operator, "RPUSH b x");
    fixture.pause_for_handover(true);
    assert_eq!(fixture.read(operator), ":1\r\n");
    assert_eq!(fixture.send(runner, b"EVAL_RO 'while true do end' 1 b\r\n".to_vec()), "");
    fixture.advance(2);
    fixture.tick();
    fixture.pause_for_handover(false);
    assert_eq!(fixture.call(operator, "SCRIPT KILL"), "+OK\r\n");
    fixture.freeze_slot(Some(SlotId::of(b"b")));
    assert_eq!(fixture.read(blocked), "");
    fixture.advance(100);
    fixture.freeze_slot(None);
    assert_eq!(fixture.read(blocked), "*2\r\n$1\r\nb\r\n$1\r\nx\r\n");
}

#[test]
fn no_key_of_a_frozen_slot_expires() {
    // The target has the key, and may own it already. If the slot stays here, it expires here.
    let mut fixture = TestNode::clustered(2, &[(b"notify-keyspace-events", b"Ex")]);
    let [client, subscriber] = [0, 1].map(|core| fixture.connect(core));
    fixture.call(subscriber, "SUBSCRIBE __keyevent@0__:expired");
    assert_eq!(fixture.call(client, "SET b 1 PX 10"), "+OK\r\n");
    for (frozen, events) in [(Some(SlotId::of(b"b")), 0), (None, 1)] {
        fixture.freeze_slot(frozen);
        for _ in 0..20 {
            fixture.advance(100);
            fixture.tick();
        }
        assert_eq!(fixture.read(subscriber).matches("expired").count(), events);
    }
}

#[test]
fn a_script_uses_only_keys_that_have_not_migrated() {
    // Undeclared keys are checked on each core, also if an argument names them.
    let mut fixture = TestNode::clustered(3, &[]);
    let clients = [0, 1, 2].map(|core| fixture.connect(core));
    assert_eq!(fixture.call(clients[0], "MSET b 1 {b}1 1"), "+OK\r\n");
    let [from, to] = [1, 2].map(|byte| NodeId::new([byte; 20]));
    let entry = TopologyEntry::SlotMigrating { slot: SlotNumber(SlotId::of(b"b")), from, to };
    fixture.apply_entry(entry).expect("this node owns the slot");
    fixture.tick();
    for client in clients {
        for (key, prefix) in [("ARGV[1]", "{b}"), ("'{b}'..ARGV[1]", "")] {
            let eval = format!("EVAL return(redis.call('set',{key},2)) 1 b {prefix}");
            assert_eq!(fixture.call(client, &format!("{eval}1")), "+OK\r\n");
            assert!(fixture.call(client, &format!("{eval}2")).contains("non local key"));
        }
    }
    assert_eq!(fixture.call(clients[0], "DBSIZE"), ":2\r\n");
    assert_eq!(fixture.requests_in_flight(), 0);
}

#[test]
fn a_multi_step_call_uses_only_keys_that_have_not_migrated() {
    // The result is the same on each core. Keys that a pattern names may be missing.
    let mut fixture = TestNode::clustered(3, &[]);
    let clients = [0, 1, 2].map(|core| fixture.connect(core));
    assert_eq!(fixture.call(clients[0], "MSET b 1 {b}to 1"), "+OK\r\n");
    assert_eq!(fixture.call(clients[0], "SADD {b}set 1"), ":1\r\n");
    let [from, to] = [1, 2].map(|byte| NodeId::new([byte; 20]));
    let entry = TopologyEntry::SlotMigrating { slot: SlotNumber(SlotId::of(b"b")), from, to };
    fixture.apply_entry(entry).expect("this node owns the slot");
    fixture.tick();
    for client in clients {
        for (call, key, start) in [
            ("COPY {b}set {b}to REPLACE", "{b}set", ":1\r\n"),
            ("COPY {b}set {b}to REPLACE", "{b}to", ":1\r\n"),
            ("SORT {b}set BY {b}w*", "{b}set", "*1\r\n"),
            ("SORT {b}set BY {b}w* STORE {b}to", "{b}to", ":1\r\n"),
            ("SRANDMEMBER {b}set -1025", "{b}set", "*1025\r\n"),
        ] {
            let eval = format!("EVAL return(redis.call(unpack(ARGV))) 1 b {call}");
            let reply = fixture.call(client, &eval);
            assert!(reply.starts_with(start), "{call}: {reply}");
            let reply = fixture.call(client, &eval.replace(key, "{b}moved"));
            assert!(reply.contains("non local key"), "{call}: {reply}");
        }
    }
    assert_eq!(fixture.call(clients[0], "DBSIZE"), ":3\r\n");
    assert_eq!(fixture.requests_in_flight(), 0);
}

#[test]
fn a_migrating_slot_redirects_expired_keys() {
    // The key is still stored, because nothing removes it here.
    let mut fixture = TestNode::clustered(1, &[]);
    let client = fixture.connect(0);
    fixture.cores[0].set_active_expiry(false);
    assert_eq!(fixture.call(client, "SET b 1 PX 5"), "+OK\r\n");
    let (slot, [from, to]) = (SlotNumber(SlotId::of(b"b")), [1, 2].map(|it| NodeId::new([it; 20])));
    fixture.apply_entry(TopologyEntry::SlotMigrating { slot, from, to }).expect("it owns the slot");
    fixture.advance(10);
    fixture.tick();
    assert_eq!(fixture.call(client, "GET b"), "-ASK 3300 10.0.0.2:7000\r\n");
    assert_eq!(fixture.call(client, "DBSIZE"), ":1\r\n");
}

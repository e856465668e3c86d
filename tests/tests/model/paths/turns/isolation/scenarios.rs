//! What the seeded test does not draw: time that passes, indexes, and a caching client's writes.

use eagle_node::core::event::CoreEvent;
use eagle_shard::call::UnixMs;
use eagle_tests::sim::ExecutionPath;

use super::{TIME, case::SPIN};
use crate::paths::{
    SHARDS,
    case::NodeState,
    compare::{parse_all, show},
    node::{PathNode, SimClient, call, encode_all, receive},
    words,
};

/// Runs a test on one shard, and on several with locks and with holds.
fn on_each_node(test: impl Fn(&mut PathNode)) {
    use ExecutionPath::{Holds, Locks};
    for (shards, path) in [(1, Holds), (SHARDS, Locks), (SHARDS, Holds)] {
        let mut node = PathNode::new(NodeState::Minimal, shards, path);
        node.sim.has_slow_scripts = true;
        node.set_time(TIME);
        test(&mut node);
    }
}

/// Sends requests on a new connection, and gives them time to run or to wait.
fn start(node: &mut PathNode, lines: &str) -> SimClient {
    let at = node.sim.connect(0);
    let mut requests = Vec::from_iter(lines.split(';').map(words));
    // A script calls a command twice, with a long pause between.
    for args in requests.iter_mut().filter(|args| args[0].starts_with(b"EVAL")) {
        let call = format!("redis.call({})", String::from_utf8_lossy(&args[1]));
        let slices = 240 / node.sim.cores.len();
        let source =
            format!("local a = {call} for j = 1, {slices} do {SPIN} end return {{a, {call}}}");
        args[1] = source.into_bytes();
    }
    node.sim.deliver_in_turn(at, &encode_all(&requests));
    node.sim.run_until(60, |_| false);
    at
}

/// All that a client has received, once that is at least `count` replies.
fn replies(node: &mut PathNode, at: SimClient, count: usize) -> String {
    Vec::from_iter(parse_all(&receive(&mut node.sim, at, count)).iter().map(show)).join(" ")
}

#[test]
fn no_reader_removes_a_key_that_expires_during_a_script() {
    // The readers share its lock, on one key or on all, and see the key as missing.
    on_each_node(|node| {
        for script in ["EVAL_RO 'GET',KEYS[1] 1 k", "EVAL_RO 'GET','k' 0"] {
            node.set_time(TIME);
            node.command("SET k v PX 10");
            let script = start(node, script);
            node.set_time(UnixMs(TIME.0 + 20));
            let reader = start(node, "GET k;MGET k a b;MULTI;GET k;EXEC;KEYS *;RANDOMKEY");
            assert_eq!(replies(node, reader, 7), "Null [Null Null Null] OK QUEUED [Null] [] Null");
            assert_eq!(replies(node, script, 0), "", "it is still running");
            assert_eq!(replies(node, script, 1), "[v v]");
        }
    });
}

#[test]
fn a_push_waits_until_the_clients_that_it_wakes_can_run() {
    // So its item neither expires meanwhile, nor arrives after a later one.
    on_each_node(|node| {
        let first = start(node, "BLMOVE {q}wait {q}active LEFT LEFT 0");
        let second = start(node, "BLMOVE {q}wait {q}other LEFT RIGHT 0");
        let script = start(node, "EVAL 'LLEN',KEYS[1] 1 {q}active");
        let lines = "MULTI;RPUSH {q}wait a b;PEXPIRE {q}wait 10;EXEC;RPUSH {q}other later";
        let producer = start(node, lines);
        assert_eq!(replies(node, script, 0), "", "it is still running");
        assert_eq!(replies(node, producer, 5), "OK QUEUED QUEUED [2 1] 2");
        assert_eq!([first, second].map(|at| replies(node, at, 1)), ["a", "b"]);
    });
}

#[test]
fn a_pop_behind_a_script_prefers_its_first_key() {
    // Both keys get their items in one transaction.
    on_each_node(|node| {
        let worker = start(node, "BLPOP {q}high {q}low {q}active 0");
        start(node, "EVAL 'LLEN',KEYS[1] 1 {q}active");
        start(node, "MULTI;RPUSH {q}low a;RPUSH {q}high b;EXEC");
        assert_eq!(replies(node, worker, 1), "[{q}high b]");
    });
}

/// Sources and targets on two shards, in both orders.
const KEY_PAIRS: [(&str, &str); 2] = [("{a}1", "{b}1"), ("{b}2", "{a}2")];

#[test]
fn no_later_command_takes_the_item_of_a_client_that_waits_for_a_lock() {
    // A script has locked its other key. The rivals are a command and a transaction.
    on_each_node(|node| {
        for (source, target) in KEY_PAIRS {
            for (wait, reply) in [
                (format!("BLMOVE {source} {target} LEFT LEFT 0"), "a".to_owned()),
                (format!("BLMPOP 0 2 {target}0 {source} LEFT"), format!("[{source} [a]]")),
            ] {
                let worker = start(node, &wait);
                let script = start(node, &format!("EVAL 'LLEN',KEYS[1] 2 {target} {target}0"));
                start(node, &format!("RPUSH {source} a"));
                let rival = start(node, &format!("LPOP {source}"));
                let other = start(node, &format!("MULTI;LPOP {source};EXEC"));
                replies(node, script, 1);
                assert_eq!(replies(node, rival, 1), "Null");
                assert_eq!(replies(node, other, 3), "OK QUEUED [Null]");
                assert_eq!(replies(node, worker, 1), reply);
            }
        }
    });
}

#[test]
fn a_woken_client_yields_to_a_transaction_that_has_locked_its_other_key() {
    // Each would wait for the other. If the client loses its item, it is still first in the queue.
    on_each_node(|node| {
        for (source, target) in KEY_PAIRS {
            let first = start(node, &format!("BLMOVE {source} {target} LEFT LEFT 0"));
            let second = start(node, &format!("BLPOP {source} 0"));
            let script = start(node, &format!("EVAL 'LLEN',KEYS[1] 1 {target}"));
            let rival = start(node, &format!("MULTI;EXISTS {target};LPOP {source};EXEC"));
            start(node, &format!("RPUSH {source} a"));
            replies(node, script, 1);
            let is_lost = replies(node, rival, 4).ends_with("a]");
            start(node, &format!("RPUSH {source} b c"));
            assert_eq!(replies(node, first, 1), if is_lost { "b" } else { "a" });
            replies(node, second, 1);
        }
    });
}

#[test]
fn a_woken_client_is_checked_after_its_last_wait() {
    // The server stops taking writes while the client waits for its destination.
    let mut node = PathNode::new(NodeState::Minimal, SHARDS, ExecutionPath::Locks);
    let node = &mut node;
    node.sim.has_slow_scripts = true;
    for (source, target) in KEY_PAIRS {
        let worker = start(node, &format!("BLMOVE {source} {target} LEFT LEFT 0"));
        let script = start(node, &format!("EVAL_RO 'LLEN',KEYS[1] 1 {target}"));
        start(node, &format!("RPUSH {source} a"));
        start(node, "CONFIG SET min-replicas-to-write 1");
        assert_eq!(replies(node, script, 0), "", "it is still running");
        assert!(replies(node, worker, 1).starts_with("-NOREPLICAS"));
        node.command("CONFIG SET min-replicas-to-write 0");
        assert_eq!(show(&node.command(&format!("LPOP {source}"))), "a");
    }
}

#[test]
fn a_move_within_a_shard_that_blocks_again_locks_both_keys() {
    // After an ACL change its own core runs it. If that is not the shard's, the item expires first.
    on_each_node(|node| {
        let push = ["MULTI", "RPUSH {q}a x", "PEXPIRE {q}a 10", "EXEC"].map(words);
        let cores = node.sim.cores.len();
        for (nth, line) in
            ["BLMOVE {q}a {q}b LEFT LEFT 0", "BRPOPLPUSH {q}a {q}b 0"].into_iter().enumerate()
        {
            for core in 0..cores {
                node.set_time(TIME);
                let (worker, producer) =
                    (node.sim.connect((core + 1) % cores), node.sim.connect(core));
                node.sim.deliver_in_turn(worker, &encode_all(&[words(line)]));
                node.await_idle();
                node.command(&format!("ACL SETUSER user{nth}{core}"));
                node.await_idle();
                node.sim.deliver_in_turn(producer, &encode_all(&push));
                node.set_time(UnixMs(TIME.0 + 20));
                replies(node, producer, 4);
                node.await_idle();
                node.command("RPUSH {q}a y");
                let moved = replies(node, worker, 1);
                assert_eq!(show(&node.command("LPOP {q}b")), moved);
                node.command("DEL {q}a");
            }
        }
    });
}

#[test]
fn a_client_that_disconnects_while_it_waits_for_locks_pops_nothing() {
    // A script has locked one of its keys. The other gets an item before or after the disconnect.
    on_each_node(|node| {
        for (source, other) in [("{a}1", "{b}1"), ("{b}2", "{a}2"), ("{a}3", "{c}3")] {
            let (pop, push) =
                (format!("BLMPOP 0 2 {source} {other} LEFT"), format!("RPUSH {source} x"));
            for is_woken in [true, false] {
                let blocked = is_woken.then(|| start(node, &pop));
                let script = start(node, &format!("EVAL 'LLEN',KEYS[1] 1 {other}"));
                let next = start(node, if is_woken { &push } else { &pop });
                node.sim.disconnect(blocked.unwrap_or(next));
                let producer = if is_woken { next } else { start(node, &push) };
                replies(node, script, 1);
                replies(node, producer, 1);
                node.await_idle();
                assert_eq!(show(&node.command(&format!("LPOP {source}"))), "x");
            }
        }
    });
}

#[test]
fn a_transaction_whose_user_is_deleted_during_its_lock_wait_unlocks_its_keys() {
    // Its request has more arguments than a client may send without a login.
    on_each_node(|node| {
        node.command("ACL SETUSER app on nopass ~* +@all");
        let script = start(node, "EVAL 'LLEN',KEYS[1] 1 k");
        start(node, "AUTH app any;MULTI;RPUSH k 1 2 3 4 5 6 7 8 9 10;EXEC");
        node.command("ACL DELUSER app");
        replies(node, script, 1);
        node.await_idle();
        node.command("DEL k");
    });
}

#[test]
fn a_shutdown_does_not_stop_a_script_within_a_transaction() {
    // The script has not written, but its transaction has.
    on_each_node(|node| {
        let client = start(node, "MULTI;INCR k;EVAL 'GET',KEYS[1] 1 k;EXEC");
        node.sim.broadcast(|| CoreEvent::Drain);
        assert_eq!(replies(node, client, 4), "OK QUEUED QUEUED [1 [1 1]]");
    });
}

#[test]
fn the_script_of_a_killed_client_gets_the_reply_to_a_sliced_read() {
    // It has written before the kill, and needs that reply for its second write.
    on_each_node(|node| {
        node.command("SADD s member");
        let slices = 240 / node.sim.cores.len();
        let source = format!(
            "redis.call('SET', KEYS[1], 0) for j = 1, {slices} do {SPIN} end \
             redis.call('SET', KEYS[1], #redis.call('SRANDMEMBER', KEYS[2], -2000))"
        );
        let mut request = words("EVAL source 2 k s");
        request[1] = source.into_bytes();
        let client = start(node, "CLIENT ID");
        let id = replies(node, client, 1);
        node.sim.deliver_in_turn(client, &encode_all(&[request]));
        node.sim.run_until(60, |_| false);
        node.command(&format!("CLIENT KILL ID {id}"));
        assert_eq!(show(&node.command("GET k")), "2000");
    });
}

#[test]
fn a_client_that_a_script_wakes_takes_no_item_of_an_earlier_client() {
    // The push happens during the script, and so counts as later.
    on_each_node(|node| {
        let first = start(node, "BLMOVE {q}wait {q}active LEFT LEFT 0");
        let second = start(node, "BLPOP {q}wait {q}active 0");
        start(node, "EVAL 'RPUSH',KEYS[1],'own' 1 {q}active");
        start(node, "RPUSH {q}wait a");
        assert_eq!(replies(node, second, 1), "[{q}active own]");
        assert_eq!(replies(node, first, 1), "a");
    });
}

#[test]
fn a_key_that_is_coupled_with_a_busy_one_is_busy() {
    // The blocked client itself is not refused.
    on_each_node(|node| {
        node.command("CONFIG SET busy-reply-threshold 100");
        let worker = start(node, "BLMOVE {q}wait {q}active LEFT LEFT 0");
        let script = start(node, "EVAL 'LLEN',KEYS[1] 1 {q}active");
        let producer = start(node, "RPUSH {q}wait refused");
        assert!(replies(node, producer, 1).starts_with("-BUSY"));
        assert_eq!(replies(node, script, 1), "[0 0]");
        start(node, "RPUSH {q}wait a");
        assert_eq!(replies(node, worker, 1), "a");
    });
}

#[test]
fn an_index_that_is_dropped_in_a_transaction_deletes_no_locked_document() {
    // The transaction names no key, but must wait for the script.
    on_each_node(|node| {
        node.commands(&["FT.CREATE i SCHEMA f TAG", "HSET doc f v"].map(words));
        let script = start(node, "EVAL 'HGET',KEYS[1],'f' 1 doc");
        let dropper = start(node, "MULTI;FT.DROPINDEX i DD;EXEC;EXISTS doc");
        assert_eq!(replies(node, script, 1), "[v v]");
        assert_eq!(replies(node, dropper, 4), "OK QUEUED [OK] 0");
    });
}

fn tracking_client(node: &mut PathNode, options: &str) -> SimClient {
    let at = node.sim.connect(0);
    call(&mut node.sim, at, &["HELLO 3", &format!("CLIENT TRACKING {options}")].map(words));
    at
}

#[test]
fn noloop_hides_no_write_of_another_client_in_the_same_turn() {
    // `BCAST` sends one invalidation for both writes.
    on_each_node(|node| {
        let (own, other) = (tracking_client(node, "ON BCAST NOLOOP"), node.sim.connect(0));
        node.sim.deliver(own, b"SET k own\r\n");
        node.sim.deliver_in_turn(other, b"SET k other\r\n");
        assert!(replies(node, own, 2).starts_with("OK Push"));
    });
}

#[test]
fn a_read_invalidates_an_expired_key_that_it_may_not_remove() {
    // A script has a shared lock on it.
    on_each_node(|node| {
        node.command("SET k v PX 10");
        let at = tracking_client(node, "ON");
        call(&mut node.sim, at, &[words("GET k")]);
        let script = start(node, "EVAL_RO 'GET',KEYS[1] 1 k");
        node.set_time(UnixMs(TIME.0 + 20));
        start(node, "GET k");
        assert!(replies(node, at, 1).starts_with("Push"));
        assert_eq!(replies(node, script, 0), "", "it is still running");
    });
}

#[test]
fn noloop_hides_no_expiry_of_a_field() {
    // The client's own read removes the field.
    on_each_node(|node| {
        node.commands(&["HSET h a 1", "HPEXPIRE h 10 FIELDS 1 a"].map(words));
        let at = tracking_client(node, "ON NOLOOP");
        call(&mut node.sim, at, &[words("HGETALL h")]);
        node.set_time(UnixMs(TIME.0 + 20));
        node.sim.deliver_in_turn(at, b"HGET h a\r\n");
        assert!(replies(node, at, 2).starts_with("Null Push"));
    });
}

#[test]
fn an_invalidation_follows_the_reply_of_the_script_that_has_read_its_key() {
    // The script changes the key itself, and then yields.
    on_each_node(|node| {
        let at = tracking_client(node, "ON");
        let source = format!(
            "local old = redis.call('GET', KEYS[1]) redis.call('SET', KEYS[1], 1) {SPIN} return old"
        );
        for key in ["a", "b", "c", "d"] {
            let request = ["EVAL", &source, "1", key].map(|arg| arg.as_bytes().to_vec());
            node.sim.deliver_in_turn(at, &encode_all(&[request.to_vec()]));
            assert!(replies(node, at, 2).starts_with("Null Push"), "{key}");
        }
    });
}

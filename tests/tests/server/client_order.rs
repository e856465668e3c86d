//! Tests that a reply to one client is ordered with its effects on other clients, on any core.

use std::{thread, time::Duration};

use eagle_resp::Value;
use eagle_tests::{cluster::text, process::Process, wire::Wire};

/// Keeps its key locked for 150 ms.
const HOLD: &str = "redis.call('get', KEYS[1]) local begun = os.clock() \
                    while os.clock() - begun < 0.15 do end";

fn connect(node: &Process) -> Wire {
    Wire::connect(node.address())
}

#[test]
fn no_write_of_a_killed_client_follows_the_kill() {
    // The victim's write waits for a key that a script has locked. The killer then writes the
    // victim's other key, and that value stays.
    let node = Process::eagledb(&["--shards", "3"]);
    let [mut killer, mut holder] = [(); 2].map(|()| connect(&node));
    for round in 0..12 {
        let (locked, owned) = (format!("locked:{round}"), format!("owned:{round}"));
        let mut victim = connect(&node);
        let Value::Integer(id) = victim.text(&["CLIENT", "ID"]) else { panic!("an ID") };
        killer.text(&["SET", &locked, "old"]);
        holder.send(&[b"EVAL", HOLD.as_bytes(), b"1", locked.as_bytes()]);
        thread::sleep(Duration::from_millis(30));
        let requests = match round % 3 {
            0 => format!("MSET {locked} old {owned} old\r\n"),
            1 => format!("RENAME {locked} {owned}\r\n"),
            _ => format!("MULTI\r\nSET {locked} old\r\nSET {owned} old\r\nEXEC\r\n"),
        };
        victim.write(requests.as_bytes()).expect("sent");
        thread::sleep(Duration::from_millis(30));
        assert_eq!(killer.text(&["CLIENT", "KILL", "ID", &id.to_string()]), Value::Integer(1));
        killer.text(&["SET", &owned, "new"]);
        holder.reply().expect("the script ends");
        // This queues after anything that still waits for the lock.
        killer.text(&["MGET", &locked, &owned]);
        assert_eq!(text(&killer.text(&["GET", &owned])), "new", "{requests}");
    }
}

#[test]
fn a_killed_client_takes_no_element() {
    // It was blocked, and the push immediately follows the kill. A kill inside a transaction also
    // gets a reply.
    let node = Process::eagledb(&["--shards", "3"]);
    let mut killer = connect(&node);
    for round in 0..30 {
        let (key, mut victim) = (format!("queue:{round}"), connect(&node));
        let Value::Integer(id) = victim.text(&["CLIENT", "ID"]) else { panic!("an ID") };
        victim.send(&[b"BLPOP", key.as_bytes(), b"0"]);
        let requests = format!("CLIENT KILL ID {id}\r\nRPUSH {key} job\r\nLLEN {key}\r\n");
        killer.write(requests.as_bytes()).expect("sent");
        let replies = [(); 3].map(|()| killer.reply().expect("a reply"));
        assert_eq!(replies, [1, 1, 1].map(Value::Integer), "round {round}");
    }
    let mut victim = connect(&node);
    victim.text(&["PING"]);
    killer.text(&["MULTI"]);
    killer.text(&["CLIENT", "KILL", "TYPE", "normal"]);
    assert!(matches!(killer.text(&["EXEC"]), Value::Array(_)));
}

#[test]
fn an_invalidation_comes_before_the_reply_to_a_later_command() {
    // The writer has its reply before the reader sends PING. By key, and by prefix.
    let node = Process::eagledb(&["--shards", "3"]);
    let mut writer = connect(&node);
    for mode in [&["CLIENT", "TRACKING", "ON"][..], &["CLIENT", "TRACKING", "ON", "BCAST"]] {
        let mut reader = connect(&node);
        reader.text(&["HELLO", "3"]);
        reader.text(mode);
        for round in 0..1500 {
            let key = format!("page:{}:{round}", mode.len());
            assert_eq!(reader.text(&["GET", &key]), Value::Null);
            writer.text(&["SET", &key, "new"]);
            let first = reader.text(&["PING"]);
            assert!(matches!(first, Value::Push(_)), "{mode:?}, round {round}: {first:?}");
            assert_eq!(text(&reader.reply().expect("a reply")), "PONG");
        }
    }
}

#[test]
fn a_pause_of_writes_stops_only_transactions_that_may_write() {
    // A script with the no-writes flag is not paused. One without it is, and so is PUBLISH.
    const READS: &str = "#!lua flags=no-writes\nreturn redis.call('exists', KEYS[1])";
    let node = Process::eagledb(&["--shards", "3"]);
    let mut operator = connect(&node);
    let name = text(&operator.text(&["SCRIPT", "LOAD", READS]));
    operator.text(&["CLIENT", "PAUSE", "3600000", "WRITE"]);
    let begin = |request: &[&str]| {
        let mut client = connect(&node);
        client.text(&["MULTI"]);
        client.text(request);
        client.send(&[b"EXEC"]);
        client
    };
    let stopped = [begin(&["EVAL", "return 0", "0"]), begin(&["PUBLISH", "channel", "text"])];
    let zero = Value::Array(vec![Value::Integer(0)]);
    for request in [["EVAL", READS, "1", "a"], ["EVALSHA", &name, "1", "a"]] {
        assert_eq!(begin(&request).reply().expect("a reply"), zero);
    }
    assert!(stopped.iter().all(Wire::is_silent));
    operator.text(&["CLIENT", "UNPAUSE"]);
    for mut client in stopped {
        assert_eq!(client.reply().expect("a reply"), zero);
    }
}

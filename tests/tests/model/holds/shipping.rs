//! Tests scripts and `EXEC` that are shipped to the core of their keys.

use eagle_node::config::SyncMode;

use super::*;

const INCREMENT: &str = "return redis.call('INCR', KEYS[1])";

fn shipping(config: Config) -> SimNode {
    let mut sim = SimNode::with_stages(params(4), config);
    sim.set_shipping();
    sim
}

fn error_line(reply: RespValue) -> String {
    let RespValue::Error(line) = reply else { panic!("{reply:?} is no error") };
    String::from_utf8_lossy(&line).into_owned()
}

#[test]
fn each_transaction_is_one_request_and_none_waits_for_another() {
    // The first shard's sync hangs, and so does the first reply. The others have run by then, also
    // the one on the client's own core.
    let mut sim = shipping(Config { sync: Some(SyncMode::Always), ..Config::default() });
    let ([at, other], [a, b, c]) = ([0, 2].map(|core| sim.connect(core)), keys_by_core(&sim, "k"));
    sim.syncs_stalled[1] = true;
    let requests: [&[&str]; 6] = [
        &["EVAL", INCREMENT, "1", &b],
        &["MULTI"],
        &["INCR", &c],
        &["INCR", &c],
        &["EXEC"],
        &["EVAL", INCREMENT, "1", &a],
    ];
    send(&mut sim, at, &requests);
    sim.run_until(1000, |_| false);
    assert_eq!(received(&sim, at), "");
    assert_eq!(sim.cores.iter().map(|core| core.stats().peer_requests_served).sum::<u64>(), 3);
    // A reply that promises a sync would wait for the earlier write of the first shard too.
    sim.request(other, &["CLIENT", "DURABILITY", "everysec"]);
    assert_eq!(sim.request(other, &["MGET", &a, &c]), RespValue::Array(vec![bulk("1"), bulk("2")]));
    sim.syncs_stalled[1] = false;
    let replies = ":1\r\n+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n:1\r\n:2\r\n:1\r\n";
    assert!(sim.run_until(2000, |sim| received(sim, at) == replies), "{}", received(&sim, at));
    assert_eq!(sim.cores[0].stats().shipped_transactions, 2);
}

#[test]
fn a_transaction_with_a_malformed_command_gets_all_its_replies() {
    // The argument in the place of that command's first key belongs to a third shard.
    let mut sim = shipping(Config::default());
    let (at, [_, b, c]) = (sim.connect(0), keys_by_core(&sim, "k"));
    for request in [&["MULTI"][..], &["INCR", &b], &["SINTERCARD", "-1", &c], &["INCR", &b]] {
        sim.request(at, request);
    }
    let RespValue::Array(replies) = sim.request(at, &["EXEC"]) else { panic!("no array") };
    let is_complete =
        matches!(replies[..], [RespValue::Integer(1), RespValue::Error(_), RespValue::Integer(2)]);
    assert!(is_complete, "{replies:?}");
}

#[test]
fn a_shipped_script_has_the_database_and_permissions_of_its_client() {
    // The next client on that core has its own again.
    let mut sim = shipping(Config::default());
    let ([limited, other], [_, b, _]) =
        ([0; 2].map(|core| sim.connect(core)), keys_by_core(&sim, "k"));
    sim.request(other, &["ACL", "SETUSER", "app", "on", ">secret", "~*", "+@all", "-incr"]);
    request_all(&mut sim, limited, &[&["AUTH", "app", "secret"], &["SELECT", "3"]]);
    let set = "return redis.call('SET', KEYS[1], 7)";
    sim.request(limited, &["EVAL", set, "1", &b]);
    let line = error_line(sim.request(limited, &["EVAL", INCREMENT, "1", &b]));
    assert!(line.contains("no permissions to run the 'incr' command"), "{line}");
    assert_eq!(sim.request(other, &["EVAL", INCREMENT, "1", &b]), RespValue::Integer(1));
    assert_eq!(sim.request(limited, &["GET", &b]), bulk("7"));
    assert_eq!(sim.cores[0].stats().shipped_transactions, 3);
}

#[test]
fn later_requests_to_its_shard_wait_for_a_script_that_yields() {
    // Another client must not see the second write of the pipeline without the first.
    let mut sim = shipping(Config::default());
    let [writer, reader] = [0, 1].map(|core| sim.connect(core));
    let ([_, first, _], [_, second, _]) = (keys_by_core(&sim, "k"), keys_by_core(&sim, "then"));
    let script = format!("for j = 1, 30 do {PAUSE} end {INCREMENT}");
    let requests = [&["EVAL", &script, "1", &first][..], &["SET", &second, "1"]];
    let encoded =
        |args: &[&str]| encode(&args.iter().map(|arg| arg.as_bytes()).collect::<Vec<_>>());
    sim.deliver(writer, &requests.map(encoded).concat());
    assert!(sim.run_until(500, |sim| sim.cores[1].stats().peer_requests_served > 0));
    sim.deliver(reader, format!("GET {second}\r\n").as_bytes());
    assert!(sim.run_until(5000, |sim| received(sim, writer) == ":1\r\n+OK\r\n"));
    assert_eq!(received(&sim, reader), "$-1\r\n");
}

#[test]
fn a_busy_shipped_script_can_be_killed() {
    // Meanwhile a transaction on its key is refused, as in Redis.
    let mut sim = shipping(Config { busy_reply_threshold_ms: 1, ..Config::default() });
    let ([at, other], [_, b, _]) = ([0, 2].map(|core| sim.connect(core)), keys_by_core(&sim, "k"));
    send(&mut sim, at, &[&["EVAL", "redis.call('GET', KEYS[1]) while true do end", "1", &b]]);
    assert!(sim.run_until(5000, |sim| sim.cores[0].has_busy_scripts()));
    let line = error_line(request_all(&mut sim, other, &[&["MULTI"], &["GET", &b], &["EXEC"]]));
    assert!(line.starts_with("EXECABORT Transaction discarded because of: BUSY"), "{line}");
    assert_eq!(sim.request(other, &["SCRIPT", "KILL"]), RespValue::Simple("OK".into()));
    assert!(sim.run_until(2000, |sim| received(sim, at).contains("Script killed by user")));
    assert_eq!(sim.request(other, &["INCR", &b]), RespValue::Integer(1));
    assert_eq!(sim.cores[0].stats().shipped_transactions, 1);
}

#[test]
fn a_shipped_script_continues_after_it_has_waited_for_the_disk() {
    // The fields of a large hash are only fetched when the script asks for them.
    let mut sim = shipping(Config::default());
    let (at, [_, key, _]) = (sim.connect(0), keys_by_core(&sim, "k"));
    let fill = "for n = 1, 1000 do redis.call('HSET', KEYS[1], 'field' .. n, n) end";
    sim.request(at, &["EVAL", fill, "1", &key]);
    sim.enable_cold_records();
    let served = |sim: &SimNode| sim.cores[1].stats().peer_requests_served;
    let before = served(&sim);
    let add = "return redis.call('HINCRBY', KEYS[1], 'field' .. ARGV[1], 1)";
    for number in (1..1000).step_by(100) {
        sim.run_until(200, |_| false);
        let reply = sim.request(at, &["EVAL", add, "1", &key, &number.to_string()]);
        assert_eq!(reply, RespValue::Integer(number + 1));
    }
    assert!(sim.cores[0].stats().shipped_transactions >= 10);
    assert!(served(&sim) > before + 10, "calls that wait are served as requests");
}

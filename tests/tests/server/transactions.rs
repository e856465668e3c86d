//! Tests concurrent cross-shard transactions: no client sees a partial one.

use std::thread;

use eagle_resp::RespValue;
use eagle_tests::{process::ServerProcess, raw_client::RawClient, rounds};

const ACCOUNTS: usize = 12;
const START: i64 = 1000;

fn account(number: usize) -> String {
    format!("account:{number}")
}

/// Pipelines a transaction, reads all its replies and returns that of `EXEC`.
fn transact(conn: &mut RawClient, requests: &[Vec<String>]) -> RespValue {
    send(conn, requests);
    (0..=requests.len()).for_each(|_| drop(conn.reply().expect("a reply")));
    conn.reply().expect("the reply of EXEC")
}

fn send(conn: &mut RawClient, requests: &[Vec<String>]) {
    let multi = [vec!["MULTI".to_owned()]];
    let exec = [vec!["EXEC".to_owned()]];
    for args in multi.iter().chain(requests).chain(&exec) {
        conn.send(&args.iter().map(String::as_bytes).collect::<Vec<_>>());
    }
}

fn transfer(rng: &mut fastrand::Rng) -> Vec<Vec<String>> {
    let (from, to, amount) =
        (rng.usize(..ACCOUNTS), rng.usize(..ACCOUNTS), rng.u8(1..50).to_string());
    vec![
        vec!["DECRBY".into(), account(from), amount.clone()],
        vec!["INCRBY".into(), account(to), amount],
    ]
}

/// Runs a transfer as a script.
fn transfer_by_script(conn: &mut RawClient, requests: &[Vec<String>]) -> RespValue {
    const SCRIPT: &str =
        "redis.call('DECRBY', KEYS[1], ARGV[1]) return redis.call('INCRBY', KEYS[2], ARGV[1])";
    conn.call(&["EVAL", SCRIPT, "2", &requests[0][1], &requests[1][1], &requests[0][2]])
}

/// The sum of all accounts, read by a single command.
fn total(conn: &mut RawClient) -> i64 {
    let all: Vec<String> =
        std::iter::once("MGET".to_owned()).chain((0..ACCOUNTS).map(account)).collect();
    let reply = conn.call(&all.iter().map(String::as_str).collect::<Vec<_>>());
    let RespValue::Array(balances) = reply else { panic!("balances: {reply:?}") };
    let number = |value: &RespValue| match value {
        RespValue::Bulk(bytes) => {
            std::str::from_utf8(bytes).expect("digits").parse::<i64>().expect("a number")
        }
        other => panic!("a balance, not {other:?}"),
    };
    balances.iter().map(number).sum()
}

#[test]
fn no_client_sees_a_partial_transfer() {
    // Money moves between accounts on all shards by EXEC and by scripts, also from clients that
    // disconnect before the reply. The total never changes.
    for pool in ["none", "file"] {
        let node = ServerProcess::eagledb(&[
            "--shards",
            "3",
            "--pool",
            pool,
            "--busy-reply-threshold",
            "3600000",
        ]);
        let address = node.address();
        let mut conn = RawClient::connect(address);
        for number in 0..ACCOUNTS {
            conn.call(&["SET", &account(number), &START.to_string()]);
        }
        let sum = START * ACCOUNTS as i64;
        thread::scope(|scope| {
            let writers = [0, 1, 2].map(|seed| {
                scope.spawn(move || {
                    let (mut rng, mut conn) =
                        (fastrand::Rng::with_seed(seed), RawClient::connect(address));
                    for _ in 0..rounds(500, 5_000) {
                        let requests = transfer(&mut rng);
                        if rng.u8(0..20) == 0 {
                            send(&mut conn, &requests);
                            conn = RawClient::connect(address);
                        } else if rng.u8(0..4) == 0 {
                            let reply = transfer_by_script(&mut conn, &requests);
                            assert!(matches!(reply, RespValue::Integer(_)), "{reply:?}");
                        } else {
                            let reply = transact(&mut conn, &requests);
                            assert!(
                                matches!(&reply, RespValue::Array(replies) if replies.len() == 2),
                                "{reply:?}"
                            );
                        }
                    }
                })
            });
            while !writers.iter().all(|writer| writer.is_finished()) {
                assert_eq!(total(&mut conn), sum);
            }
        });
        assert_eq!(total(&mut conn), sum);
    }
}

#[test]
fn a_watched_counter_loses_no_step() {
    // Clients increment a counter with WATCH, GET and SET. Every EXEC that succeeded must count.
    let node = ServerProcess::eagledb(&["--shards", "2"]);
    let address = node.address();
    let counted: usize = thread::scope(|scope| {
        let clients: Vec<_> = (0..4)
            .map(|_| {
                scope.spawn(move || {
                    let (mut conn, mut counted) = (RawClient::connect(address), 0);
                    while counted < rounds(200, 2_000) {
                        conn.call(&["WATCH", "counter"]);
                        let value = match conn.call(&["GET", "counter"]) {
                            RespValue::Bulk(bytes) => String::from_utf8(bytes)
                                .expect("digits")
                                .parse::<i64>()
                                .expect("a number"),
                            _ => 0,
                        };
                        let set =
                            vec!["SET".to_owned(), "counter".to_owned(), (value + 1).to_string()];
                        counted += usize::from(transact(&mut conn, &[set]) != RespValue::Null);
                    }
                    counted
                })
            })
            .collect();
        clients.into_iter().map(|client| client.join().expect("it ends")).sum()
    });
    let value = RawClient::connect(address).call(&["GET", "counter"]);
    assert_eq!(value, RespValue::Bulk(counted.to_string().into_bytes()));
}

#[test]
fn a_script_runs_after_any_number_of_commands_in_a_transaction() {
    // The script waits for the replies of other shards, which queue up behind that of EXEC.
    let node = ServerProcess::eagledb(&["--shards", "3", "--lend-cores", "no"]);
    let mut conn = RawClient::connect(node.address());
    for count in [100, 2100, 5000] {
        let mut requests: Vec<Vec<String>> =
            (0..count).map(|number| vec!["INCR".into(), account(number % ACCOUNTS)]).collect();
        requests.push(vec!["EVAL".into(), "return 7".into(), "0".into()]);
        let RespValue::Array(replies) = transact(&mut conn, &requests) else { panic!("replies") };
        assert_eq!((replies.len(), replies.last()), (count + 1, Some(&RespValue::Integer(7))));
    }
    assert_eq!(total(&mut conn), 7200);
}

#[test]
fn a_transaction_ends_if_the_reply_that_its_script_awaits_is_too_long() {
    // The client is disconnected, and the keys must be unlocked all the same. The two keys have
    // different shards, so one of the replies comes from another core.
    let node = ServerProcess::eagledb(&["--shards", "2", "--lend-cores", "no", "--pool", "none"]);
    let mut conn = RawClient::connect(node.address());
    conn.call(&["CONFIG", "SET", "client-output-buffer-limit", "normal 1mb 0 0"]);
    for (ended, key) in (1..).zip(["a", "b"]) {
        // Within a transaction, a shard sends up to 128 MB whatever the limit.
        conn.call(&["SETRANGE", key, "140000000", "x"]);
        let mut other = RawClient::connect(node.address());
        let read = ["GETRANGE", key, "0", "-1"].map(str::to_owned).to_vec();
        let script = ["EVAL", "redis.call('INCR', 'ended')", "0"].map(str::to_owned).to_vec();
        send(&mut other, &[read, script]);
        while other.reply().is_ok() {}
        assert_eq!(conn.call(&["INCRBY", "ended", "0"]), RespValue::Integer(ended));
    }
}

#[test]
fn a_skipped_reply_stays_skipped_while_its_command_takes_locks() {
    // The second script starts again, because it uses a key that it has not declared.
    let server = ServerProcess::eagledb(&["--shards", "4"]);
    let mut conn = RawClient::connect(server.address());
    for line in [
        "EVAL|return redis.call('MSET', KEYS[1], 1, KEYS[2], 2)|2|a|b",
        "EVAL|return redis.call('GET', KEYS[1] .. 'x')|1|a",
        "FUNCTION|FLUSH",
    ] {
        for request in ["CLIENT|REPLY|SKIP", line, "ECHO|end"] {
            conn.send(&request.split('|').map(str::as_bytes).collect::<Vec<_>>());
        }
        assert_eq!(conn.reply().expect("a reply"), RespValue::Bulk(b"end".to_vec()), "{line}");
    }
}

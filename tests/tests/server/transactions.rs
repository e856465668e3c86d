//! Tests concurrent cross-shard transactions: no client sees a partial one.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use eagle_resp::Value;
use eagle_tests::{process::Process, wire::Wire};

const ACCOUNTS: usize = 12;
const START: i64 = 1000;
const RUN: Duration = Duration::from_secs(2);

fn account(number: usize) -> String {
    format!("account:{number}")
}

/// Pipelines a transaction, reads all its replies and returns that of `EXEC`.
fn transact(wire: &mut Wire, requests: &[Vec<String>]) -> Value {
    send(wire, requests);
    (0..=requests.len()).for_each(|_| drop(wire.reply().expect("a reply")));
    wire.reply().expect("the reply of EXEC")
}

fn send(wire: &mut Wire, requests: &[Vec<String>]) {
    let multi = [vec!["MULTI".to_owned()]];
    let exec = [vec!["EXEC".to_owned()]];
    for words in multi.iter().chain(requests).chain(&exec) {
        wire.send(&words.iter().map(String::as_bytes).collect::<Vec<_>>());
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
fn transfer_by_script(wire: &mut Wire, requests: &[Vec<String>]) -> Value {
    const SCRIPT: &str =
        "redis.call('DECRBY', KEYS[1], ARGV[1]) return redis.call('INCRBY', KEYS[2], ARGV[1])";
    wire.text(&["EVAL", SCRIPT, "2", &requests[0][1], &requests[1][1], &requests[0][2]])
}

/// The sum of all accounts, read by a single command.
fn total(wire: &mut Wire) -> i64 {
    let all: Vec<String> =
        std::iter::once("MGET".to_owned()).chain((0..ACCOUNTS).map(account)).collect();
    let reply = wire.text(&all.iter().map(String::as_str).collect::<Vec<_>>());
    let Value::Array(balances) = reply else { panic!("balances: {reply:?}") };
    let number = |value: &Value| match value {
        Value::Bulk(bytes) => {
            std::str::from_utf8(bytes).expect("digits").parse::<i64>().expect("a number")
        }
        other => panic!("a balance, not {other:?}"),
    };
    balances.iter().map(number).sum()
}

#[test]
fn nobody_sees_a_part_of_a_transfer() {
    // Money moves between accounts on all shards by EXEC and by scripts, also from clients that
    // disconnect before the reply. The total never changes.
    for pool in ["none", "file"] {
        let node = Process::eagledb(&["--shards", "3", "--pool", pool]);
        let (address, stop) = (node.address(), AtomicBool::new(false));
        let mut wire = Wire::connect(address);
        for number in 0..ACCOUNTS {
            wire.text(&["SET", &account(number), &START.to_string()]);
        }
        let sum = START * ACCOUNTS as i64;
        thread::scope(|scope| {
            for seed in 0..3 {
                let stop = &stop;
                scope.spawn(move || {
                    let (mut rng, mut wire) =
                        (fastrand::Rng::with_seed(seed), Wire::connect(address));
                    while !stop.load(Ordering::Relaxed) {
                        let requests = transfer(&mut rng);
                        if rng.u8(0..20) == 0 {
                            send(&mut wire, &requests);
                            wire = Wire::connect(address);
                        } else if rng.u8(0..4) == 0 {
                            let reply = transfer_by_script(&mut wire, &requests);
                            assert!(matches!(reply, Value::Integer(_)), "{reply:?}");
                        } else {
                            let reply = transact(&mut wire, &requests);
                            assert!(
                                matches!(&reply, Value::Array(replies) if replies.len() == 2),
                                "{reply:?}"
                            );
                        }
                    }
                });
            }
            let (begun, mut looks) = (Instant::now(), 0);
            while begun.elapsed() < RUN {
                assert_eq!(total(&mut wire), sum, "after {looks} reads");
                looks += 1;
            }
            stop.store(true, Ordering::Relaxed);
            assert!(looks > 20, "others have their turn: {looks}");
        });
        assert_eq!(total(&mut wire), sum);
    }
}

#[test]
fn a_watched_counter_loses_no_step() {
    // Clients increment a counter with WATCH, GET and SET. Every EXEC that succeeded must count.
    let node = Process::eagledb(&["--shards", "2"]);
    let address = node.address();
    let counted: i64 = thread::scope(|scope| {
        let clients: Vec<_> = (0..4)
            .map(|_| {
                scope.spawn(move || {
                    let (mut wire, mut counted) = (Wire::connect(address), 0);
                    let begun = Instant::now();
                    while begun.elapsed() < RUN {
                        wire.text(&["WATCH", "counter"]);
                        let value = match wire.text(&["GET", "counter"]) {
                            Value::Bulk(bytes) => String::from_utf8(bytes)
                                .expect("digits")
                                .parse::<i64>()
                                .expect("a number"),
                            _ => 0,
                        };
                        let set =
                            vec!["SET".to_owned(), "counter".to_owned(), (value + 1).to_string()];
                        counted += i64::from(transact(&mut wire, &[set]) != Value::Null);
                    }
                    counted
                })
            })
            .collect();
        clients.into_iter().map(|client| client.join().expect("it ends")).sum()
    });
    let value = Wire::connect(address).text(&["GET", "counter"]);
    assert_eq!(value, Value::Bulk(counted.to_string().into_bytes()));
    assert!(counted > 100, "{counted}");
}

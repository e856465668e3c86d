//! Scripts and transactions over several shards stay atomic while each of their steps waits for the
//! disk. Clients move money between accounts, and the total never changes.

use std::thread;

use eagle_resp::RespValue;
use eagle_tests::{cluster::text, raw_client::RawClient, seeds, wait::wait_until};
use fastrand::Rng;

use super::{TieredServer, assert_no_stalls, call, call_all, write_all};

const ACCOUNTS: usize = 12;
const BALANCE: i64 = 1000;
const CLIENTS: u64 = 4;
const TRANSFERS: usize = 15;

/// Each account is a large hash, so a step reads its key first, and then its field.
const TRANSFER: &str = "redis.call('HINCRBY',A,'balance',-N)^redis.call('HINCRBY',B,'balance',N)";

/// The keys of all accounts, each after a space.
fn account_keys() -> String {
    (0..ACCOUNTS).map(|account| format!(" account:{account}")).collect()
}

fn number(reply: &RespValue) -> i64 {
    text(reply).parse().unwrap_or_else(|_| panic!("a number: {}", text(reply)))
}

/// The total of all accounts, by a transaction or by a script.
fn total(conn: &mut RawClient, is_script: bool) -> i64 {
    let reply = if is_script {
        let script =
            "local^r={}^for^i,k^in^ipairs(KEYS)^do^r[i]=redis.call('HGET',k,'balance')^end";
        call(conn, &format!("EVAL_RO {script}^return^r {ACCOUNTS}{}", account_keys()))
    } else {
        let reads = (0..ACCOUNTS).map(|account| format!("HGET account:{account} balance"));
        let lines = ["MULTI".into()].into_iter().chain(reads).chain(["EXEC".into()]);
        call_all(conn, lines).pop().expect("a reply")
    };
    let RespValue::Array(balances) = reply else { panic!("{}", text(&reply)) };
    balances.iter().map(number).sum()
}

/// Moves money in a random way, and adds the changes that were made to `changes`.
fn transfer(conn: &mut RawClient, rng: &mut Rng, changes: &mut [i64]) {
    let (from, amount) = (rng.usize(..ACCOUNTS), rng.i64(1..50));
    let to = (from + rng.usize(1..ACCOUNTS)) % ACCOUNTS;
    let (from_key, to_key) = (format!("account:{from}"), format!("account:{to}"));
    let script = |a: &str, b: &str| {
        let calls = TRANSFER.replace(",A,", &format!(",{a},")).replace(",B,", &format!(",{b},"));
        format!("local^N=ARGV[1]+0^{calls}^return^1")
    };
    let exec = |debit: String| {
        vec!["MULTI".into(), debit, format!("HINCRBY {to_key} balance {amount}"), "EXEC".into()]
    };
    let lines = match rng.u8(..4) {
        0 => vec![format!("EVAL {} 2 {from_key} {to_key} {amount}", script("KEYS[1]", "KEYS[2]"))],
        // This script does not declare its keys.
        1 => vec![format!("EVAL {} 0 {amount} {from_key} {to_key}", script("ARGV[2]", "ARGV[3]"))],
        2 => exec(format!("HINCRBY {from_key} balance -{amount}")),
        _ => {
            call(conn, &format!("WATCH {from_key}"));
            let balance = number(&call(conn, &format!("HGET {from_key} balance")));
            exec(format!("HSET {from_key} balance {}", balance - amount))
        }
    };
    match call_all(conn, lines).pop().expect("a reply") {
        RespValue::Null => {}
        RespValue::Integer(1) | RespValue::Array(_) => {
            changes[from] -= amount;
            changes[to] += amount;
        }
        other => panic!("{}", text(&other)),
    }
}

/// Returns the changes of the balances.
fn run_client(mut conn: RawClient, seed: u64) -> Vec<i64> {
    let (mut rng, mut changes) = (Rng::with_seed(seed), vec![0; ACCOUNTS]);
    for _ in 0..TRANSFERS {
        transfer(&mut conn, &mut rng, &mut changes);
        if rng.u8(..4) == 0 {
            assert_eq!(total(&mut conn, rng.bool()), ACCOUNTS as i64 * BALANCE, "seed {seed}");
        }
        let mark = rng.u32(..);
        call(&mut conn, &format!("MSET a {mark} b {mark} c {mark} d {mark}"));
        let RespValue::Array(marks) = call(&mut conn, "MGET a b c d") else { panic!("values") };
        assert!(marks.iter().all(|mark| *mark == marks[0]), "seed {seed}: {marks:?}");
    }
    changes
}

#[test]
fn transfers_between_cold_accounts_are_atomic() {
    // Each acknowledged transfer is applied once, and survives `kill -9`.
    for seed in seeds(0..3) {
        let (shards, backend) = [(2, "auto"), (8, "auto"), (3, "epoll")][seed as usize % 3];
        let mut server = TieredServer::start(&format!("--shards {shards} --io-backend {backend}"));
        let note = "x".repeat(20_000);
        let open = |account| format!("HSET account:{account} balance {BALANCE} note {note}");
        write_all(&mut server.conn, (0..ACCOUNTS).map(open));
        // These fill the extents that have the accounts.
        write_all(&mut server.conn, (0..shards * 80).map(|key| format!("SET other:{key} {note}")));
        server.call("WAITAOF 1 0 0");
        server.expect_ok("DEBUG COLD ALL");
        // Records leave memory only once their epoch has ended.
        wait_until("an account is on the disk", || {
            server.call("HSTRLEN account:0 note");
            server.info("eagle_disk_reads") > 0
        });
        let reads_before = server.info("eagle_disk_reads");
        let start_client = |client| {
            let conn = RawClient::connect(server.process.address());
            thread::spawn(move || run_client(conn, seed * CLIENTS + client))
        };
        let clients: Vec<_> = (0..CLIENTS).map(start_client).collect();
        let mut expected = [BALANCE; ACCOUNTS];
        for changes in clients.into_iter().map(|client| client.join().expect("it succeeds")) {
            expected.iter_mut().zip(changes).for_each(|(balance, change)| *balance += change);
        }
        assert!(server.info("eagle_disk_reads") > reads_before);
        server.restart("KILL");
        let reads = (0..ACCOUNTS).map(|account| format!("HGET account:{account} balance"));
        let balances: Vec<i64> = call_all(&mut server.conn, reads).iter().map(number).collect();
        assert_eq!(balances, expected, "seed {seed}");
        assert_no_stalls(&mut server.conn);
    }
}

//! Money moves between accounts on all shards, by transactions and scripts, while the server is
//! killed repeatedly. After each start the total is unchanged, each cross-shard `MSET` is atomic,
//! and nothing acknowledged is lost.

use std::{
    sync::{Arc, atomic::AtomicU64, atomic::Ordering::Relaxed},
    time::Duration,
};

use eagle_resp::RespValue;
use eagle_tests::{
    process::{ServerProcess, eagledb_path},
    raw_client::{RawClient, encode},
    rounds, seeds,
    wait::wait_until,
};
use fastrand::Rng;
use tempfile::TempDir;

const WRITERS: usize = 4;
const ACCOUNTS: usize = 12;
const INITIAL_BALANCE: i64 = 10_000;
/// Marker keys per writer, which always share one value. There are enough that each of three shards
/// has some.
const MARKERS: usize = 8;
/// How long a process may take to exit, even on a loaded machine.
const TIMEOUT: Duration = Duration::from_secs(60);

const SCRIPT: &[u8] =
    b"redis.call('DECRBY', KEYS[1], ARGV[1]) return redis.call('INCRBY', KEYS[2], ARGV[1])";

/// The last value sent to a writer's markers, and the last one acknowledged.
#[derive(Debug, Default)]
struct MarkerValues {
    sent: AtomicU64,
    acknowledged: AtomicU64,
}

fn names(of: &str, count: usize) -> Vec<String> {
    (0..count).map(|nth| format!("{of}:{nth}")).collect()
}

fn transfer(rng: &mut Rng) -> (usize, Vec<u8>) {
    let [from, to] = [0; 2].map(|_| format!("account:{}", rng.usize(..ACCOUNTS)));
    let amount = rng.u32(1..100).to_string();
    let [from, to, amount] = [from.as_bytes(), to.as_bytes(), amount.as_bytes()];
    if rng.bool() {
        return (1, encode(&[b"EVAL", SCRIPT, b"2", from, to, amount]));
    }
    let requests: [&[&[u8]]; 4] =
        [&[b"MULTI"], &[b"DECRBY", from, amount], &[b"INCRBY", to, amount], &[b"EXEC"]];
    (requests.len(), requests.iter().flat_map(|args| encode(args)).collect())
}

/// Writes until the server is gone.
fn write_until_closed(mut conn: RawClient, writer: usize, markers: &MarkerValues, seed: u64) {
    let mut rng = Rng::with_seed(seed);
    let names = names(&format!("mark:{writer}"), MARKERS);
    loop {
        let (replies, bytes) = transfer(&mut rng);
        if conn.write(&bytes).is_err() || (0..replies).any(|_| conn.reply().is_err()) {
            return;
        }
        let value = markers.sent.fetch_add(1, Relaxed) + 1;
        let text = value.to_string();
        let pairs = names.iter().flat_map(|name| [name.as_bytes(), text.as_bytes()]);
        let args: Vec<&[u8]> = [&b"MSET"[..]].into_iter().chain(pairs).collect();
        if conn.write(&encode(&args)).is_err() {
            return;
        }
        match conn.reply() {
            Ok(reply) => assert_eq!(reply, RespValue::Simple(b"OK".to_vec())),
            Err(_) => return,
        }
        markers.acknowledged.store(value, Relaxed);
    }
}

fn read(conn: &mut RawClient, names: &[String]) -> Vec<i64> {
    let args: Vec<&[u8]> =
        [&b"MGET"[..]].into_iter().chain(names.iter().map(String::as_bytes)).collect();
    let RespValue::Array(values) = conn.command(&args) else { panic!("MGET gives an array") };
    let number = |value: &RespValue| match value {
        RespValue::Bulk(text) => String::from_utf8_lossy(text).parse().expect("a number"),
        RespValue::Null => 0,
        other => panic!("{other:?} is no number"),
    };
    values.iter().map(number).collect()
}

#[test]
fn no_money_is_lost_or_made_by_a_kill() {
    // Four clients write until the server is killed. The balances must add up, and each client's
    // markers must match what it sent.
    let rounds = rounds(10, 20);
    let dir = Arc::new(TempDir::new().expect("a temporary directory"));
    let start = |shards: &str| {
        let arguments = ["--shards", shards, "--checkpoint-bytes", "32kb"];
        // A stalled script must not make other clients get BUSY.
        let arguments = [&arguments[..], &["--busy-reply-threshold", "3600000"]].concat();
        ServerProcess::start_in(&eagledb_path(), &dir, &arguments)
    };
    let markers: [MarkerValues; WRITERS] = Default::default();
    let acknowledged =
        || -> u64 { markers.iter().map(|markers| markers.acknowledged.load(Relaxed)).sum() };
    let mut rng = Rng::with_seed(seeds(1..2).next().expect("a seed"));
    for round in 0..=rounds {
        let mut server = start("3");
        let (address, mut conn) = (server.address(), RawClient::connect(server.address()));
        if round == 0 {
            names("account", ACCOUNTS)
                .iter()
                .for_each(|name| drop(conn.call(&["SET", name, &INITIAL_BALANCE.to_string()])));
        }
        let money = read(&mut conn, &names("account", ACCOUNTS));
        assert_eq!(
            money.iter().sum::<i64>(),
            ACCOUNTS as i64 * INITIAL_BALANCE,
            "round {round}: {money:?}"
        );
        for (writer, markers) in markers.iter().enumerate() {
            let found = read(&mut conn, &names(&format!("mark:{writer}"), MARKERS));
            let (least, most) =
                (markers.acknowledged.load(Relaxed) as i64, markers.sent.load(Relaxed) as i64);
            assert!(
                found.iter().all(|value| *value == found[0]),
                "round {round}: writer {writer} has set {found:?}"
            );
            assert!(
                (least..=most).contains(&found[0]),
                "round {round}: {least} <= {} <= {most}",
                found[0]
            );
        }
        if round == rounds {
            break;
        }
        let before = acknowledged();
        std::thread::scope(|scope| {
            for (writer, markers) in markers.iter().enumerate() {
                let (conn, seed) = (RawClient::connect(address), rng.u64(..));
                scope.spawn(move || write_until_closed(conn, writer, markers, seed));
            }
            wait_until("the clients write", || acknowledged() > before + 20);
            std::thread::sleep(Duration::from_millis(rng.u64(0..100)));
            server.signal("KILL");
        });
        server.wait(TIMEOUT).expect("it ends");
    }
}

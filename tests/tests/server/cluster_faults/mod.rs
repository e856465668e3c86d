//! Fault injection on a real replication group: nodes are killed, paused, wiped, partitioned and
//! replaced while clients write. No acknowledged write may be lost, and no read may be stale.
//!
//! As a control, a Valkey primary is partitioned in the same way and must lose writes.
//! `EAGLE_ROUNDS` sets the number of faults for EagleDB, and `EAGLE_CLUSTERS` how many clusters run
//! in parallel, which helps because each mostly waits for timeouts.

#![expect(clippy::print_stdout, reason = "the failover times are the output of the test")]

mod ground;
mod load;
mod mixed;

use std::{
    env, iter,
    net::SocketAddr,
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
    thread,
    time::{Duration, Instant},
};

use eagle_resp::Value;
use eagle_tests::cluster::text;

use self::ground::{GROUP, Ground, Server, ask};

/// The faults of a primary. The last ones need links that can be cut.
const FAULTS: [&str; 8] = [
    "kill -9",
    "SIGSTOP",
    "an empty disk",
    "CLUSTER FAILOVER",
    "SIGTERM",
    "cut off",
    "nobody hears it",
    "it hears nobody",
];
/// The index of the first fault that cuts a link.
const CUT_OFF: usize = 5;
/// Faults per cluster. Its data is then verified, and a new cluster starts.
const LIFE: usize = 5 * FAULTS.len();

/// A client's acknowledged writes, which must all exist at the end.
#[derive(Debug, Default)]
struct Account {
    /// Numbers that were appended to a list, and added to a set.
    appended: Vec<String>,
    added: Vec<String>,
    transfers: usize,
    /// Reads that missed an acknowledged write.
    stale: usize,
    /// Reads that saw a partial transfer.
    torn: usize,
}

/// The sum of two balances, if the reply has them.
fn sum(reply: Option<&Value>) -> Option<i64> {
    let Some(Value::Array(both)) = reply else { return None };
    let balance = |value: &Value| match value {
        Value::Null => 0,
        value => text(value).parse().expect("a number"),
    };
    Some(both.iter().map(balance).sum())
}

/// Appends to a list, adds to a set and transfers between two accounts until stopped.
fn write(nodes: &[SocketAddr], client: usize, is_over: &AtomicBool) -> Account {
    // All keys are in one slot of the first primary.
    let key = |what: &str| format!("{{b}}{client}:{what}");
    let (list, set, from, to) = (key("list"), key("set"), key("from"), key("to"));
    let (mut account, mut at, mut rng) = (Account::default(), 0, fastrand::Rng::new());
    for number in 0_u64.. {
        if is_over.load(Ordering::Acquire) {
            break;
        }
        let number = number.to_string();
        let transfer: &[&[&str]] =
            &[&["MULTI"], &["DECRBY", &from, &number], &["INCRBY", &to, &number], &["EXEC"]];
        let is_done = match rng.u8(..4) {
            0 => {
                let reply = ask(nodes[at], transfer);
                account.transfers += usize::from(matches!(reply, Some(Value::Array(_))));
                matches!(reply, Some(Value::Array(_)))
            }
            1 => {
                let is_added =
                    ask(nodes[at], &[&["SADD", &set, &number]]) == Some(Value::Integer(1));
                account.added.extend(is_added.then_some(number));
                is_added
            }
            _ => {
                let reply = ask(nodes[at], &[&["RPUSH", &list, &number]]);
                let is_appended = matches!(reply, Some(Value::Integer(_)));
                account.appended.extend(is_appended.then_some(number));
                is_appended
            }
        };
        if !is_done {
            at = rng.usize(..nodes.len());
            thread::sleep(Duration::from_millis(5));
        }
        // Any node that replies as the primary must have all acknowledged writes.
        let node = nodes[rng.usize(..nodes.len())];
        if let Some(Value::Integer(len)) = ask(node, &[&["LLEN", &list]]) {
            account.stale += usize::from(len < account.appended.len() as i64);
        }
        let found = sum(ask(node, &[&["MGET", &from, &to]]).as_ref());
        account.torn += usize::from(found.is_some_and(|sum| sum != 0));
    }
    account
}

/// Asks a replica to take over. Retries as an operator would, because on a busy machine the replica
/// may briefly be out of sync, or the cluster without a leader.
fn ask_for_failover(ground: &Ground, old: usize) {
    ground.wait_until("CLUSTER FAILOVER is refused again and again", || {
        // The reply may take longer than this client's timeout.
        let reply = ground.ask((old + 1) % GROUP, &["CLUSTER", "FAILOVER"]);
        let Some(Value::Error(why)) = reply else { return true };
        println!("CLUSTER FAILOVER is refused: {}", String::from_utf8_lossy(&why));
        ground.primary(None) != old
    });
}

/// Injects a fault into the primary, and waits until the group is healthy again.
fn harm(ground: &mut Ground, fault: usize) {
    let (old, begun) = (ground.primary(None), Instant::now());
    // Whether to drop its outgoing and its incoming traffic.
    let ways = [fault != 7, fault != 6];
    match fault {
        0 | 2 => ground.signal(old, "KILL"),
        1 => ground.signal(old, "STOP"),
        3 => ask_for_failover(ground, old),
        4 => ground.signal(old, "TERM"),
        _ => ground.cut(old, ways, false),
    }
    if fault == 2 {
        ground.empty(old);
    }
    let new = ground.primary(Some(old));
    println!("{}: node {new} replaces node {old} after {:?}", FAULTS[fault], begun.elapsed());
    match fault {
        0 | 2 | 4 => ground.begin_again(old),
        1 => ground.signal(old, "CONT"),
        3 => {}
        _ => ground.cut(old, ways, true),
    }
    ground.wait_until("not all are in sync", || ground.is_whole(ground.primary(None)));
}

/// Counts of acknowledged writes, lost writes and invalid reads.
#[derive(Clone, Copy, Debug, Default)]
struct Findings {
    acknowledged: usize,
    lost: usize,
    stale: usize,
    torn: usize,
}

impl Findings {
    fn are_none(&self) -> bool {
        (self.lost, self.stale, self.torn) == (0, 0, 0)
    }

    fn and(self, other: Self) -> Self {
        Self {
            acknowledged: self.acknowledged + other.acknowledged,
            lost: self.lost + other.lost,
            stale: self.stale + other.stale,
            torn: self.torn + other.torn,
        }
    }
}

/// Compares the cluster's data with a client's acknowledged writes.
fn compare(ground: &Ground, client: usize, account: &Account, findings: &mut Findings) {
    let primary = ground.primary(None);
    let members = |words: &[&str]| {
        let reply = ground.ask(primary, words);
        let Some(Value::Array(found)) = reply else { panic!("a list: {reply:?}") };
        found.iter().map(text).collect::<Vec<String>>()
    };
    let key = |what: &str| format!("{{b}}{client}:{what}");
    let list = members(&["LRANGE", &key("list"), "0", "-1"]);
    let mut left = list.iter();
    // Check for a subsequence, because unacknowledged writes may be present too.
    findings.lost +=
        account.appended.iter().filter(|number| !left.any(|known| known == *number)).count();
    let set = members(&["SMEMBERS", &key("set")]);
    findings.lost += account.added.iter().filter(|number| !set.contains(number)).count();
    let balances = ground.ask(primary, &["MGET", &key("from"), &key("to")]);
    findings.torn += account.torn + usize::from(sum(balances.as_ref()) != Some(0));
    findings.stale += account.stale;
    findings.acknowledged += account.appended.len() + account.added.len() + account.transfers;
}

/// Injects faults while three clients write.
fn run(ground: &mut Ground, faults: impl Iterator<Item = usize>) -> Findings {
    let (is_over, places) = (&AtomicBool::new(false), ground.places.clone());
    let accounts: Vec<Account> = thread::scope(|scope| {
        let places = &places;
        let client = |client| {
            scope.spawn(move || places.as_client(|| write(&places.nodes[..GROUP], client, is_over)))
        };
        let clients: Vec<_> = (0..3).map(client).collect();
        let harmed = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            faults.for_each(|fault| harm(ground, fault));
        }));
        is_over.store(true, Ordering::Release);
        let accounts = clients.into_iter().map(|client| client.join().expect("it writes"));
        let accounts = accounts.collect();
        harmed.expect("each fault is survived");
        accounts
    });
    let mut findings = Findings::default();
    for (client, account) in accounts.iter().enumerate() {
        compare(ground, client, account, &mut findings);
    }
    findings
}

/// Runs one cluster after another until all rounds have been claimed from the shared counter.
fn run_clusters(begun: &AtomicUsize, rounds: usize) -> Findings {
    let mut findings = Findings::default();
    while begun.load(Ordering::Relaxed) < rounds {
        let mut ground = Ground::start(Server::EagleDb).expect("it is built");
        let kinds = if ground.has_links() { FAULTS.len() } else { CUT_OFF };
        let next = || Some(begun.fetch_add(1, Ordering::Relaxed)).filter(|round| *round < rounds);
        let faults = iter::from_fn(next).take(LIFE).map(|round| round % kinds);
        let found = run(&mut ground, faults);
        println!("{} of {rounds} faults: {found:?}", begun.load(Ordering::Relaxed).min(rounds));
        assert!(found.are_none(), "{found:?}: {}", ground.logs());
        findings = findings.and(found);
    }
    findings
}

fn number(variable: &str) -> Option<usize> {
    env::var(variable).ok()?.parse().ok()
}

#[test]
fn no_acknowledged_write_dies_with_a_node() {
    // Each fault once; 100 of them with EAGLE_LONG=1.
    let is_long = env::var("EAGLE_LONG").is_ok_and(|long| long == "1");
    let rounds = number("EAGLE_ROUNDS").unwrap_or(if is_long { 100 } else { FAULTS.len() });
    let begun = &AtomicUsize::new(0);
    let findings = thread::scope(|scope| {
        let cluster = |_| {
            scope.spawn(move || {
                let run = std::panic::catch_unwind(|| run_clusters(begun, rounds));
                run.inspect_err(|_| begun.store(rounds, Ordering::Relaxed))
            })
        };
        let clusters: Vec<_> = (0..number("EAGLE_CLUSTERS").unwrap_or(1)).map(cluster).collect();
        let findings = clusters.into_iter().map(|cluster| cluster.join().expect("it is caught"));
        findings.map(|run| run.expect("a cluster fails")).fold(Findings::default(), Findings::and)
    });
    println!("EagleDB, {rounds} faults: {findings:?}");
    assert!(findings.acknowledged > 0);
}

#[test]
fn the_same_cut_loses_writes_of_valkey() {
    // A partitioned primary keeps acknowledging writes for a while. The replica that takes over
    // never gets them.
    let Some(mut ground) = Ground::start(Server::Valkey).filter(Ground::has_links) else {
        return println!("skipped: no Valkey (EAGLE_VALKEY9_BIN), or no hosts");
    };
    let findings = run(&mut ground, [CUT_OFF].into_iter());
    println!("Valkey, 1 fault: {findings:?}");
    assert!(findings.lost > 0, "this test would not find a lost write");
}

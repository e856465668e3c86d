//! Clients that make transactions over several shards in database 3, and readers that check them.
//!
//! Each writer numbers its transactions with a counter that they increment. The checks are:
//!
//! | check | what it finds |
//! | --- | --- |
//! | a writer's counter grows with each reply | a lost write |
//! | after a power loss, it continues from the last reply that promised a sync | the same |
//! | a primary shows each counter at least as it was acknowledged before | a stale read |
//! | on each node, the accounts add up, copies are equal, and each token is at one key | a torn transaction |

use std::{
    sync::{
        RwLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::Duration,
};

use eagle_resp::RespValue;

use super::fixture::{Connection, GroupNetwork, show, words};
use crate::faults::FaultRun;

pub(super) const WRITERS: usize = 3;
const ACCOUNTS: usize = 8;
const COPIES: usize = 4;

/// How long a client waits for a reply, and between two requests.
const TIMEOUT: Duration = Duration::from_secs(2);
const PAUSE: Duration = Duration::from_millis(25);

const TRANSFER: &str = "redis.call('decrby', KEYS[1], ARGV[1]) \
    redis.call('incrby', KEYS[2], ARGV[1]) return redis.call('incr', KEYS[3])";

/// What the clients share.
#[derive(Default)]
pub(super) struct Workload {
    /// Each writer's counter in its last reply.
    pub(super) acknowledged: [AtomicU64; WRITERS],
    /// How many consistent states the readers have seen on primaries and on replicas.
    pub(super) checked: [AtomicU64; 2],
    pub(super) is_done: AtomicBool,
    /// Each writer's counter in its last reply that promised a sync.
    synced: [AtomicU64; WRITERS],
    /// Clients hold it for reading from a request until they have checked the reply.
    requests: RwLock<()>,
}

/// The command that creates the accounts and the tokens.
pub(super) fn initial_data() -> String {
    let accounts = (0..ACCOUNTS).map(|account| format!(" account:{account} 0"));
    let tokens = (0..WRITERS).map(|writer| format!(" token:{writer}:0 t"));
    accounts.chain(tokens).fold("MSET".to_owned(), |all, pair| all + &pair)
}

fn number(value: &RespValue) -> i64 {
    let parse = |text: String| text.parse().unwrap_or_else(|_| panic!("not a number: {text}"));
    if *value == RespValue::Null { 0 } else { parse(show(value)) }
}

/// Replaces a function and a key in transactions, and checks that a replica shows both or neither.
/// Returns `None` if a failover interrupts that.
pub(super) fn check_function_transactions(
    run: &FaultRun,
    primary: &mut Connection,
    replica: &mut Connection,
) -> Option<()> {
    let [multi, exec] = ["MULTI", "EXEC"].map(|name| run.config.name_of(name));
    for version in (0..10).map(|version| version.to_string()) {
        let library = format!(
            "#!lua name=versions\nredis.register_function{{function_name='versions', \
             flags={{'no-writes'}}, \
             callback=function(keys) return {{'{version}', redis.call('get', keys[1])}} end}}"
        );
        let load = ["FUNCTION", "LOAD", "REPLACE", &library];
        primary.send(&[&[multi][..], &["SET", "version", &version], &load, &[exec]])?;
        for _ in 0..100 {
            if let RespValue::Array(both) = replica.call("FCALL_RO versions 1 version")? {
                let (function, key) = (show(&both[0]), show(&both[1]));
                assert!(function == key, "a transaction is torn: function {function}, key {key}");
            }
        }
        (0..4).try_for_each(|_| primary.reply().map(drop))?;
    }
    Some(())
}

impl Workload {
    fn is_running(&self) -> bool {
        thread::sleep(PAUSE);
        !self.is_done.load(Ordering::Acquire)
    }

    /// Runs `task` while no client waits for a reply.
    pub(super) fn while_paused(&self, task: impl FnOnce()) {
        let _paused = self.requests.write();
        task();
    }

    /// Waits briefly for the next reply that promises a sync. Later, periodic syncs cover it too.
    pub(super) fn await_synced_write(&self) {
        let counters = || self.synced.each_ref().map(|counter| counter.load(Ordering::Acquire));
        let before = counters();
        for _ in (0..1000).take_while(|_| counters() == before) {
            thread::sleep(Duration::from_millis(2));
        }
    }

    /// Allows the loss of writes whose replies promised no sync. No node may be running.
    pub(super) fn forget_unsynced_writes(&self) {
        self.while_paused(|| {
            for (acknowledged, synced) in self.acknowledged.iter().zip(&self.synced) {
                acknowledged.store(synced.load(Ordering::Acquire), Ordering::Release);
            }
        });
    }

    /// Writes until the test is done.
    pub(super) fn write(&self, run: &FaultRun, network: &GroupNetwork, writer: usize) {
        let mut rng = fastrand::Rng::with_seed(run.seed + writer as u64);
        while self.is_running() {
            let Some((_, mut primary)) = network.connect_to_primary(TIMEOUT) else { continue };
            let setting = primary.text("CONFIG GET sync");
            let Some(sync) = setting.strip_prefix("sync ") else { continue };
            let mut is_open = primary.text("SELECT 3") == "OK";
            while is_open && self.is_running() {
                let _request = self.requests.read();
                is_open = self.write_once(run, &mut primary, sync, writer, &mut rng).is_some();
            }
        }
    }

    /// Makes a transfer, and one multi-key command. `None` if the client must reconnect.
    fn write_once(
        &self,
        run: &FaultRun,
        to: &mut Connection,
        node_sync: &str,
        writer: usize,
        rng: &mut fastrand::Rng,
    ) -> Option<()> {
        // Few writes ask for a sync, so that a power loss finds others unsynced.
        let sync = if rng.u8(..16) == 0 { "always" } else { node_sync };
        (to.text(&format!("CLIENT DURABILITY {sync}")) == "OK").then_some(())?;
        let [from, into] = [(); 2].map(|()| format!("account:{}", rng.usize(..ACCOUNTS)));
        let (amount, counter) = (rng.u32(1..100).to_string(), format!("counter:{writer}"));
        let reply = if rng.bool() {
            to.pipeline(&[["EVAL", TRANSFER, "3", &from, &into, &counter, &amount]])?
        } else {
            let (debit, credit) =
                (format!("DECRBY {from} {amount}"), format!("INCRBY {into} {amount}"));
            let [multi, exec] = ["MULTI", "EXEC"].map(|name| run.config.name_of(name));
            to.pipeline(&[multi, &debit, &credit, &format!("INCR {counter}"), exec].map(words))?
        };
        let count = match &reply {
            RespValue::Array(replies) => number(&replies[2]).unsigned_abs(),
            RespValue::Integer(count) => count.unsigned_abs(),
            _ => return None,
        };
        let before = self.acknowledged[writer].swap(count, Ordering::AcqRel);
        assert!(count > before, "a write is lost: {counter} was {before}, and is {count}");
        run.count("writes acknowledged: transfers", 1);
        if sync == "always"
            || rng.u8(..100) == 0 && show(&to.call("WAITAOF 1 0 300")?).starts_with("1 ")
        {
            self.synced[writer].store(count, Ordering::Release);
            run.count("writes acknowledged: transfers with a promised sync", 1);
        }
        let [old, new] = [(); 2].map(|()| format!("token:{writer}:{}", rng.usize(..COPIES)));
        let copies: String = (0..COPIES).map(|at| format!(" copy:{writer}:{at} {count}")).collect();
        // Some writes need large packets.
        let padding = "x".repeat(rng.usize(1..3000));
        let command = if rng.bool() {
            format!("RENAME {old} {new}")
        } else {
            format!("MSET{copies} padding {padding}")
        };
        matches!(&*to.text(&command), "OK" | "ERR no such key").then_some(())
    }

    /// Checks what a node shows until the test is done.
    pub(super) fn read(&self, network: &GroupNetwork, node: usize) {
        while self.is_running() {
            let Some(mut connection) = network.connect(node, TIMEOUT) else { continue };
            // A primary must stay one, or close the connection.
            let is_primary = connection.text("ROLE").starts_with("master");
            let mut is_open = connection.text("SELECT 3") == "OK";
            for _ in 0..if is_primary { u32::MAX } else { 20 } {
                is_open = is_open && self.is_running() && self.check(&mut connection, is_primary);
                if !is_open {
                    break;
                }
            }
        }
    }

    /// Reads all keys at once, and checks them. Returns false if the node does not show them.
    pub(super) fn check(&self, connection: &mut Connection, is_primary: bool) -> bool {
        let mut request = words("MGET");
        request.extend((0..ACCOUNTS).map(|account| format!("account:{account}")));
        for writer in 0..WRITERS {
            request.push(format!("counter:{writer}"));
            request.extend((0..COPIES).map(|at| format!("copy:{writer}:{at}")));
            request.extend((0..COPIES).map(|at| format!("token:{writer}:{at}")));
        }
        let _request = self.requests.read();
        let known = self.acknowledged.each_ref().map(|count| count.load(Ordering::Acquire));
        let Some(RespValue::Array(values)) = connection.pipeline(&[request]) else { return false };
        if !is_primary && values.iter().all(|value| *value == RespValue::Null) {
            // The replica has not had its first full sync.
            return false;
        }
        let all = show(&RespValue::Array(values.clone()));
        let (accounts, writers) = values.split_at(ACCOUNTS);
        assert_eq!(accounts.iter().map(number).sum::<i64>(), 0, "a transfer is torn: {all}");
        for (own, known) in writers.chunks(1 + 2 * COPIES).zip(known) {
            let (copies, tokens) = own[1..].split_at(COPIES);
            assert!(copies.iter().all(|copy| *copy == copies[0]), "an MSET is torn: {all}");
            let tokens = tokens.iter().filter(|token| **token != RespValue::Null).count();
            assert_eq!(tokens, 1, "a RENAME is torn: {all}");
            let is_current = number(&own[0]).unsigned_abs() >= known;
            assert!(is_current || !is_primary, "a read is older than {known}: {all}");
        }
        self.checked[usize::from(!is_primary)].fetch_add(1, Ordering::Relaxed);
        true
    }
}

//! Crash tests in the simulator: transactions, scripts and cross-shard commands are atomic, and
//! nothing acknowledged is lost. `EAGLE_SEED=n` reruns the seed that a failure printed.
//!
//! Money moves between accounts on all shards, a token is renamed, and each client sets markers on
//! all shards at once. The process is killed or loses power at any time, including during recovery,
//! which leaves each pool in any valid crash state. After each start the total of the money is
//! unchanged, the token has one name, and each set of markers has one value.
//!
//! The clients also take turns at a series of numbered steps, which are plain writes to all shards.
//! No step survives without the ones before it.

use eagle_node::{
    config::{Config, SyncMode},
    core::event::CoreEvent,
    origin::ConnId,
};
use eagle_resp::RespValue;
use eagle_tests::{
    raw_client::encode,
    seeds,
    sim::{SimNode, SimParams},
};
use fastrand::Rng;

type ConnHandle = (usize, ConnId);

const ACCOUNTS: usize = 7;
const INITIAL_BALANCE: i64 = 1000;
const MARKERS: usize = 5;
const NAMES: usize = 5;
const COUNTERS: usize = 6;
const CLIENTS: usize = 4;
/// Marker sets per client: enough that most are old when compaction moves them.
const SETS: usize = 12;
/// The keys that the steps write in rotation.
const STEP_KEYS: i64 = 11;

/// A client's pending request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(clippy::large_enum_variant, reason = "a test has few of them")]
enum PendingWrite {
    Other,
    Marker(usize, i64),
    Count(usize),
    /// Steps up to this one, and whether its reply promises a sync.
    Step(i64, bool),
    /// A sync of everything that was acknowledged when it was sent.
    Sync(AckedState),
}

impl AckedState {
    /// The element-wise maximum.
    fn merge(mut self, other: Self) -> Self {
        let (own, others) = (
            self.markers.iter_mut().flatten().chain(&mut self.counters),
            other.markers.iter().flatten().chain(&other.counters),
        );
        own.zip(others).for_each(|(own, other)| *own = (*own).max(*other));
        self.step = self.step.max(other.step);
        self
    }
}

struct TransactionClient {
    at: ConnHandle,
    pending: Option<PendingWrite>,
    /// The number of replies still expected for it.
    replies: usize,
    consumed: usize,
}

/// The acknowledged state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct AckedState {
    markers: [[i64; SETS]; CLIENTS],
    counters: [i64; COUNTERS],
    step: i64,
}

struct TransactionFixture {
    sim: SimNode,
    config: Config,
    rng: Rng,
    sync: SyncMode,
    marker: i64,
    acknowledged: AckedState,
    /// The part of it that survives a power loss.
    synced: AckedState,
    clients: Vec<TransactionClient>,
    done: usize,
    /// Records that compaction has moved.
    moved: u64,
    /// Cores always hold each other if they can, and the number of transactions that did.
    is_holding: bool,
    direct: u64,
    /// Cores ship transactions instead, and the number of those.
    is_shipping: bool,
    shipped: u64,
}

fn integer(value: &RespValue) -> i64 {
    match value {
        RespValue::Bulk(text) => {
            String::from_utf8_lossy(text).trim_end().parse().expect("a number")
        }
        RespValue::Null => 0,
        other => panic!("{other:?} is no number"),
    }
}

fn array(value: RespValue) -> Vec<RespValue> {
    let RespValue::Array(values) = value else { panic!("{value:?} is no array") };
    values
}

/// Returns the last step, if the keys are as it has left them and it is at least `least`.
fn check_steps(found: &[i64], least: i64) -> Result<i64, String> {
    let last = found.iter().copied().max().unwrap_or_default();
    let expected = (0..STEP_KEYS).map(|key| (last - (last - key).rem_euclid(STEP_KEYS)).max(0));
    if last < least || !expected.eq(found.iter().copied()) {
        return Err(format!("the steps are {found:?}, and {least} was acknowledged"));
    }
    Ok(last)
}

impl TransactionFixture {
    fn new(seed: u64, is_holding: bool) -> Self {
        let mut rng = Rng::with_seed(seed ^ 0xa70);
        let modes = [SyncMode::EverySec, SyncMode::EverySec, SyncMode::Always, SyncMode::No];
        let sync = modes[rng.usize(..4)];
        let config = Config { sync: Some(sync), ..Config::default() };
        let params = SimParams {
            seed,
            cores: rng.u16(1..=3) + u16::from(is_holding),
            credit: 8,
            ring: 4,
            is_durable: true,
            delay_max: rng.u64(0..=12),
        };
        let mut sim = if rng.bool() {
            SimNode::with_stages(params, config.clone())
        } else {
            SimNode::with_config(params, config.clone())
        };
        sim.enable_moves_by_seed();
        if seed % 2 == 1 {
            // The epochs soon exceed their field in the records.
            sim.cores[0].shared().epochs.raise_epoch(u64::from(u32::MAX) - 1);
        }
        let acknowledged = AckedState::default();
        let mut fixture = Self {
            sim,
            config,
            rng,
            sync,
            marker: 0,
            acknowledged,
            synced: acknowledged,
            clients: Vec::new(),
            done: 0,
            moved: 0,
            is_holding,
            direct: 0,
            is_shipping: false,
            shipped: 0,
        };
        let at = fixture.sim.connect(0);
        for account in 0..ACCOUNTS {
            fixture
                .sim
                .request(at, &["SET", &format!("account:{account}"), &INITIAL_BALANCE.to_string()]);
        }
        fixture.sim.request(at, &["SET", "name:0", "token"]);
        fixture.sim.request(at, &["WAITAOF", "1", "0", "0"]);
        fixture.connect();
        fixture
    }

    fn connect(&mut self) {
        self.sim.set_holding(self.is_holding);
        if self.is_shipping {
            self.sim.set_shipping();
        }
        let cores = self.sim.cores.len();
        let client = |at| TransactionClient { at, pending: None, replies: 0, consumed: 0 };
        self.clients = (0..CLIENTS).map(|nth| client(self.sim.connect(nth % cores))).collect();
    }

    /// The next steps, as a pipeline. A few are longer than an extent.
    fn next_steps(&mut self) -> (PendingWrite, usize, Vec<u8>) {
        let (rng, mut last) = (&mut self.rng, self.acknowledged.step);
        let mut requests: Vec<Vec<u8>> = Vec::new();
        for _ in 0..rng.usize(1..=3) {
            last += 1;
            let padding = if rng.u8(..40) == 0 { rng.usize(..150_000) } else { rng.usize(..3000) };
            let value = format!("{last}{}", " ".repeat(padding));
            let key = format!("step:{}", last % STEP_KEYS);
            requests.push(encode(&[b"SET", key.as_bytes(), value.as_bytes()]));
        }
        let is_synced = self.sync != SyncMode::Always && rng.u8(..16) == 0;
        if is_synced {
            requests.insert(requests.len() - 1, encode(&[b"CLIENT", b"DURABILITY", b"always"]));
            requests.push(encode(&[b"CLIENT", b"DURABILITY", b"everysec"]));
        }
        (PendingWrite::Step(last, is_synced), requests.len(), requests.concat())
    }

    fn random_request(&mut self, client: usize) -> (PendingWrite, usize, Vec<u8>) {
        let is_step = |it: &TransactionClient| matches!(it.pending, Some(PendingWrite::Step(..)));
        if !self.clients.iter().any(is_step) && self.rng.bool() {
            return self.next_steps();
        }
        let rng = &mut self.rng;
        let accounts =
            [rng.usize(..ACCOUNTS), rng.usize(..ACCOUNTS)].map(|nth| format!("account:{nth}"));
        let amount = rng.u32(..50).to_string();
        let [from, to, amount] =
            [accounts[0].as_bytes(), accounts[1].as_bytes(), amount.as_bytes()];
        match rng.u8(..24) {
            0..5 => {
                let requests: [&[&[u8]]; 4] =
                    [&[b"MULTI"], &[b"DECRBY", from, amount], &[b"INCRBY", to, amount], &[b"EXEC"]];
                (PendingWrite::Other, 4, requests.iter().flat_map(|args| encode(args)).collect())
            }
            5..9 => {
                let script = b"redis.call('DECRBY', KEYS[1], ARGV[1]) return redis.call('INCRBY', \
                              KEYS[2], ARGV[1])";
                (PendingWrite::Other, 1, encode(&[b"EVAL", script, b"2", from, to, amount]))
            }
            9..13 => {
                self.marker += 1;
                let (set, value) = (rng.usize(..SETS), self.marker.to_string());
                let names: Vec<String> =
                    (0..MARKERS).map(|nth| format!("mark:{client}:{set}:{nth}")).collect();
                let pairs = names.iter().flat_map(|name| [name.as_bytes(), value.as_bytes()]);
                (
                    PendingWrite::Marker(set, self.marker),
                    1,
                    encode(&[&b"MSET"[..]].into_iter().chain(pairs).collect::<Vec<_>>()),
                )
            }
            13..16 => {
                let names =
                    [rng.usize(..NAMES), rng.usize(..NAMES)].map(|nth| format!("name:{nth}"));
                (
                    PendingWrite::Other,
                    1,
                    encode(&[b"RENAME", names[0].as_bytes(), names[1].as_bytes()]),
                )
            }
            16..18 => {
                let counter = rng.usize(..COUNTERS);
                (
                    PendingWrite::Count(counter),
                    1,
                    encode(&[b"INCR", format!("counter:{counter}").as_bytes()]),
                )
            }
            18 => {
                (PendingWrite::Sync(self.acknowledged), 1, encode(&[b"WAITAOF", b"1", b"0", b"0"]))
            }
            _ => {
                // Filler that causes compaction and extent reuse: a few large values among many
                // small ones.
                let (key, value) = (format!("pad:{}", rng.u8(..20)), vec![b'x'; rng.usize(..9000)]);
                let (other, short) = (format!("keep:{}", rng.u16(..400)), [b'y'; 900]);
                let requests: [&[&[u8]]; 2] =
                    [&[b"SET", key.as_bytes(), &value], &[b"SET", other.as_bytes(), &short]];
                (PendingWrite::Other, 2, requests.iter().flat_map(|args| encode(args)).collect())
            }
        }
    }

    /// Runs the clients, one request at a time each, for some turns.
    fn run(&mut self, turns: u64) {
        if self.sync != SyncMode::Always && self.rng.bool() {
            // Stall one shard's syncs, so that no transaction that involves it becomes stable.
            let core = self.rng.usize(..self.sim.cores.len());
            self.sim.syncs_stalled[core] = true;
        }
        for _ in 0..turns {
            for nth in 0..self.clients.len() {
                self.collect_replies(nth);
                if self.clients[nth].pending.is_none() {
                    let (pending, replies, bytes) = self.random_request(nth);
                    (self.clients[nth].pending, self.clients[nth].replies) =
                        (Some(pending), replies);
                    self.sim.send(self.clients[nth].at, &bytes);
                }
            }
            self.sim.step();
            if self.rng.u8(..16) == 0 {
                // An idle core compacts earlier.
                self.sim.broadcast(|| CoreEvent::Background { units: 300, idle: true });
            }
        }
        for nth in 0..self.clients.len() {
            self.collect_replies(nth);
        }
        self.moved +=
            self.sim.cores.iter().map(|core| core.shard().stats.moved_records).sum::<u64>();
        self.shipped +=
            self.sim.cores.iter().map(|core| core.stats().shipped_transactions).sum::<u64>();
        self.direct +=
            self.sim.cores.iter().map(|core| core.stats().direct_transactions).sum::<u64>();
    }

    fn collect_replies(&mut self, nth: usize) {
        let client = &mut self.clients[nth];
        let received = &self.sim.connection(client.at).received;
        while let Some((reply, len)) =
            RespValue::parse(&received[client.consumed..]).expect("well-formed")
        {
            client.consumed += len;
            client.replies -= 1;
            let is_refused = matches!(reply, RespValue::Error(_));
            if client.replies > 0 {
                continue;
            }
            match client.pending.take() {
                Some(PendingWrite::Marker(set, marker)) if !is_refused => {
                    self.acknowledged.markers[nth][set] = marker;
                }
                Some(PendingWrite::Sync(acknowledged)) => {
                    self.synced = acknowledged.merge(self.synced);
                }
                Some(PendingWrite::Step(step, is_synced)) => {
                    self.acknowledged.step = step;
                    if is_synced {
                        self.synced.step = step;
                    }
                }
                Some(PendingWrite::Count(counter)) => {
                    let RespValue::Integer(count) = reply else { panic!("{reply:?} is no count") };
                    let highest = &mut self.acknowledged.counters[counter];
                    *highest = count.max(*highest);
                }
                _ => {}
            }
            self.done += 1;
        }
    }

    /// Crashes and recovers the node, then checks its data. Recovery may be interrupted too.
    fn crash(&mut self) -> Result<(), String> {
        let is_killed = self.rng.bool();
        let survives_all = is_killed || self.sync == SyncMode::Always;
        let least = if survives_all { self.acknowledged } else { self.synced };
        self.sim.restart(&self.config, is_killed, &mut self.rng)?;
        let at = self.sim.connect(0);
        let mget = |name: &str, count: usize| -> Vec<String> {
            ["MGET".to_owned()]
                .into_iter()
                .chain((0..count).map(|nth| format!("{name}:{nth}")))
                .collect()
        };
        let mut read = |name: &str, count| {
            let args = mget(name, count);
            let args: Vec<&str> = args.iter().map(String::as_str).collect();
            array(self.sim.request(at, &args))
        };
        let cause = if is_killed { "a kill" } else { "a loss of power" };
        let money: i64 = read("account", ACCOUNTS).iter().map(integer).sum();
        if money != ACCOUNTS as i64 * INITIAL_BALANCE {
            return Err(format!("after {cause} there is {money}"));
        }
        let mut markers = [[0; SETS]; CLIENTS];
        for (index, least) in least.markers.iter().flatten().enumerate() {
            let (client, set) = (index / SETS, index % SETS);
            let found: Vec<i64> =
                read(&format!("mark:{client}:{set}"), MARKERS).iter().map(integer).collect();
            if found.iter().any(|marker| *marker != found[0]) || found[0] < *least {
                return Err(format!(
                    "after {cause} the markers of a client are {found:?}, and {least} was acknowledged"
                ));
            }
            markers[client][set] = found[0];
        }
        let names = read("name", NAMES).iter().filter(|value| **value != RespValue::Null).count();
        if names != 1 {
            return Err(format!("after {cause} the token has {names} names"));
        }
        let counters: Vec<i64> = read("counter", COUNTERS).iter().map(integer).collect();
        if counters.iter().zip(&least.counters).any(|(found, least)| found < least) {
            return Err(format!(
                "after {cause} the counters are {counters:?}, and {:?} were acknowledged",
                least.counters
            ));
        }
        let steps: Vec<i64> = read("step", STEP_KEYS as usize).iter().map(integer).collect();
        self.acknowledged.step =
            check_steps(&steps, least.step).map_err(|error| format!("after {cause} {error}"))?;
        self.sim.check_shards()?;
        self.acknowledged.counters.copy_from_slice(&counters);
        self.acknowledged.markers = markers;
        // Everything was synced before the node started serving.
        self.synced = self.acknowledged;
        self.connect();
        Ok(())
    }
}

#[test]
fn whole_transactions_survive_crashes() {
    // Nodes with one to three shards, in every sync mode, with and without stages, crash six times
    // each.
    let (mut done, mut moved, mut nodes) = (0, 0, 0);
    for seed in seeds(0..12) {
        nodes += 1;
        let mut fixture = TransactionFixture::new(seed, false);
        for round in 0..6 {
            let turns = fixture.rng.u64(..2500);
            fixture.run(turns);
            if let Err(error) = fixture.crash() {
                panic!("EAGLE_SEED={seed}, round {round}: {error}");
            }
        }
        (done, moved) = (done + fixture.done, moved + fixture.moved);
    }
    let is_sample = !eagle_tests::runs_all_seeds();
    assert!(
        is_sample || done > 80 * nodes && moved > 80 * nodes as u64,
        "{done} requests were answered, {moved} records moved"
    );
}

#[test]
fn whole_direct_transactions_survive_crashes() {
    // The same while cores hold each other. Nodes have stages until their first crash, or never.
    let mut direct = 0;
    for seed in seeds(0..16) {
        let mut fixture = TransactionFixture::new(seed, true);
        for round in 0..2 {
            let turns = fixture.rng.u64(..2000);
            fixture.run(turns);
            if let Err(error) = fixture.crash() {
                panic!("EAGLE_SEED={seed}, round {round}: {error}");
            }
        }
        direct += fixture.direct;
    }
    assert!(direct > 0 || !eagle_tests::runs_all_seeds(), "some were direct");
}

#[test]
fn whole_shipped_transactions_survive_crashes() {
    // The same while transfers within a shard are shipped to its core, beside locks for the others.
    let mut shipped = 0;
    for seed in seeds(0..6) {
        let mut fixture = TransactionFixture::new(seed, true);
        fixture.is_shipping = true;
        fixture.sim.set_shipping();
        for round in 0..2 {
            let turns = fixture.rng.u64(500..2000);
            fixture.run(turns);
            if let Err(error) = fixture.crash() {
                panic!("EAGLE_SEED={seed}, round {round}: {error}");
            }
        }
        shipped += fixture.shipped;
    }
    assert!(shipped > 0 || !eagle_tests::runs_all_seeds(), "some were shipped");
}

#[test]
fn whole_transactions_survive_crashes_while_they_wait_for_reads() {
    // The same while all records are cold, so that scripts which have written wait for the disk.
    let mut done = 0;
    for seed in seeds(0..9) {
        let mut fixture = TransactionFixture::new(seed, seed % 3 == 0);
        fixture.sim.enable_cold_records();
        for round in 0..4 {
            let turns = fixture.rng.u64(..2500);
            fixture.run(turns);
            if let Err(error) = fixture.crash() {
                panic!("EAGLE_SEED={seed}, round {round}: {error}");
            }
        }
        done += fixture.done;
    }
    assert!(done > 100 || !eagle_tests::runs_all_seeds(), "{done} were answered");
}

#[test]
fn a_script_that_outlasts_epochs_is_rolled_back() {
    // It has written, and never ends. Other transactions become stable meanwhile.
    let params =
        SimParams { seed: 5, cores: 2, credit: 8, ring: 4, is_durable: true, delay_max: 2 };
    let mut sim = SimNode::with_config(params, Config::default());
    sim.set_holding(false);
    let [a, b, c, d] = [("k", 0), ("k", 1), ("other", 0), ("other", 1)].map(|(name, core)| {
        let mut keys = (0..).map(|number: u32| format!("{name}{number}"));
        keys.find(|key| sim.cores[core].owns_key(key.as_bytes())).expect("one of them is there")
    });
    let (at, other) = (sim.connect(0), sim.connect(1));
    let script = "redis.call('SET', KEYS[1], 1) while true do redis.call('GET', KEYS[2]) end";
    sim.send(at, &encode(&["EVAL", script, "2", &a, &b].map(str::as_bytes)));
    for _ in 0..20 {
        sim.run_until(200, |_| false);
        sim.request(other, &["MSET", &c, "1", &d, "1"]);
    }
    sim.restart(&Config::default(), true, &mut Rng::with_seed(1)).expect("it recovers");
    sim.run_until(200, |_| false);
    let at = sim.connect(0);
    let values = array(sim.request(at, &["MGET", &a, &c, &d]));
    assert_eq!(values.iter().map(integer).collect::<Vec<_>>(), [0, 1, 1]);
}

#[test]
fn a_reply_waits_for_each_shard_that_writes() {
    // One of two shards cannot write, or cannot sync under `sync always`. A command, a transaction
    // and a script that write to both get no reply until it can.
    for (sync, stalled) in [(SyncMode::Always, 0), (SyncMode::Always, 1), (SyncMode::EverySec, 1)] {
        let config = Config { sync: Some(sync), ..Config::default() };
        let params =
            SimParams { seed: 5, cores: 2, credit: 8, ring: 4, is_durable: true, delay_max: 2 };
        let mut sim = SimNode::with_config(params, config);
        sim.set_holding(false);
        let at = sim.connect(0);
        let [a, b] = [0, 1].map(|core: usize| {
            let mut keys = (0..).map(|number: u32| format!("k{number}"));
            keys.find(|key| sim.cores[core].owns_key(key.as_bytes())).expect("one of them is there")
        });
        let script = "redis.call('SET', KEYS[1], 1) return redis.call('SET', KEYS[2], 1)";
        let requests: [&[&[&str]]; 3] = [
            &[&["MSET", &a, "1", &b, "1"]],
            &[&["MULTI"], &["SET", &a, "1"], &["SET", &b, "1"], &["EXEC"]],
            &[&["EVAL", script, "2", &a, &b]],
        ];
        for request in requests {
            let (last, before) = request.split_last().expect("a request has words");
            before.iter().for_each(|args| drop(sim.request(at, args)));
            let stall = |sim: &mut SimNode, is_stalled| match sync {
                SyncMode::Always => sim.syncs_stalled[stalled] = is_stalled,
                _ => sim.stalled[stalled] = is_stalled,
            };
            stall(&mut sim, true);
            sim.clear_received(at);
            sim.send(at, &encode(&last.iter().map(|word| word.as_bytes()).collect::<Vec<_>>()));
            let is_answered = |sim: &SimNode| !sim.connection(at).received.is_empty();
            assert!(!sim.run_until(2000, is_answered), "{sync:?}, shard {stalled}: {last:?} waits");
            stall(&mut sim, false);
            assert!(sim.run_until(2000, is_answered), "{sync:?}, shard {stalled}: {last:?} ends");
        }
    }
}

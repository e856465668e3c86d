//! Tests the durability guarantees of replies in the simulator. `EAGLE_SEED=n` reruns the seed that
//! a failure printed.
//!
//! Values are unique tokens. A reply that acknowledges or returns a token guarantees that it is
//! stored: in every image after a process crash and, for clients that asked for it, in every image
//! after a power loss.

use std::collections::HashMap;

use eagle_node::{
    config::{Config, SyncMode},
    core::event::CoreEvent,
    engine::durability::StorageOpKind,
    origin::ConnId,
};
use eagle_pmem::{RecoveryVerdict, TransactionStep};
use eagle_resp::RespValue;
use eagle_shard::{call::DbId, persistence::recovery::decide_transactions};
use eagle_tests::{
    first_seeds,
    raw_client::encode,
    sim::{SimNode, SimParams},
};
use memchr::memmem;

use crate::demotion::on_two_cores;

type ClientHandle = (usize, ConnId);

fn sim_node(seed: u64, cores: u16, sync: SyncMode, delay_max: u64) -> SimNode {
    let params = SimParams { seed, cores, credit: 1000, ring: 4, is_durable: true, delay_max };
    let config = Config { sync: Some(sync), ..Config::default() };
    // Odd seeds use stages.
    if seed.is_multiple_of(2) {
        SimNode::with_config(params, config)
    } else {
        SimNode::with_stages(params, config)
    }
}

fn ok() -> RespValue {
    RespValue::Simple(b"OK".to_vec())
}

/// Whether a token is in some core's pool, in each of a few crash images.
fn is_persisted(sim: &SimNode, token: &[u8], after_power_loss: bool) -> bool {
    let find = memmem::Finder::new(token);
    (0..2).all(|nth| {
        let mut rng = fastrand::Rng::with_seed(sim.turn * 2 + nth);
        (0..sim.cores.len()).any(|core| {
            let image = if after_power_loss {
                sim.power_loss_image(core, &mut rng)
            } else {
                sim.kill_image(core, &mut rng)
            };
            find.find(&image).is_some()
        })
    })
}

/// A client that writes and reads tokens, with its pending requests.
struct TokenClient {
    at: ClientHandle,
    /// Its `CLIENT DURABILITY`.
    mode: Option<SyncMode>,
    /// Each request's token, and whether its reply promises a sync.
    pending: Vec<(Vec<u8>, bool)>,
    consumed: usize,
}

impl TokenClient {
    /// Consumes the received replies, and returns the tokens whose durability they guarantee.
    fn take_guaranteed(&mut self, sim: &SimNode) -> Vec<(Vec<u8>, bool)> {
        let mut tokens = Vec::new();
        while let Some((reply, len)) =
            RespValue::parse(&sim.connection(self.at).received[self.consumed..])
                .expect("well-formed")
        {
            self.consumed += len;
            let (set, is_synced) = self.pending.remove(0);
            match reply {
                RespValue::Simple(_) => tokens.push((set, is_synced)),
                RespValue::Bulk(shown) => tokens.push((shown, is_synced)),
                RespValue::Null => {}
                other => panic!("seed {}: {other:?}", sim.params.seed),
            }
        }
        tokens
    }
}

/// Sets the next `sync` mode, and returns it. Requests in flight may run with either.
fn change_sync(sim: &mut SimNode, clients: &mut [TokenClient], before: SyncMode) -> SyncMode {
    let mode = match before {
        SyncMode::Always => SyncMode::No,
        SyncMode::No => SyncMode::EverySec,
        SyncMode::EverySec => SyncMode::Always,
    };
    let admin = sim.connect(0);
    assert_eq!(sim.request(admin, &["CONFIG", "SET", "sync", mode.name()]), ok());
    for client in clients.iter_mut().filter(|client| client.mode.is_none()) {
        client.pending.iter_mut().for_each(|(_, is_synced)| *is_synced = false);
    }
    mode
}

#[test]
fn replies_are_sent_only_once_their_data_is_durable() {
    // Connections in all sync modes, on nodes in all modes and on several cores, write and read
    // each other's keys while writes and syncs are slow, and `sync` changes.
    for seed in first_seeds(8, 0..16) {
        let mut rng = fastrand::Rng::with_seed(seed ^ 0xd0);
        let modes = [SyncMode::Always, SyncMode::EverySec, SyncMode::No];
        let (mut configured, delay) = (modes[rng.usize(0..3)], rng.u64(0..=30));
        let mut sim = sim_node(seed, rng.u16(1..=3), configured, delay);
        let mut clients: Vec<TokenClient> = Vec::new();
        for nth in 0..5 {
            let at = sim.connect(nth % sim.cores.len());
            let mode = rng
                .choice([
                    Some(SyncMode::Always),
                    Some(SyncMode::EverySec),
                    Some(SyncMode::No),
                    None,
                ])
                .flatten();
            if let Some(mode) = mode {
                assert_eq!(sim.request(at, &["CLIENT", "DURABILITY", mode.name()]), ok());
            }
            let consumed = sim.connection(at).received.len();
            clients.push(TokenClient { at, mode, pending: Vec::new(), consumed });
        }
        let mut checked: HashMap<Vec<u8>, bool> = HashMap::new();
        for turn in 0..1_500 {
            if [250, 500, 750].contains(&turn) {
                configured = change_sync(&mut sim, &mut clients, configured);
            }
            for (nth, client) in clients.iter_mut().enumerate() {
                if turn < 800 && rng.u8(0..10) == 0 {
                    let key = format!("key{}", rng.u8(0..20));
                    let token = format!("token-{nth}-{turn}-{}", rng.u64(..)).into_bytes();
                    let is_read = rng.bool();
                    let command: &[&[u8]] = if is_read {
                        &[b"GET", key.as_bytes()]
                    } else {
                        &[b"SET", key.as_bytes(), &token]
                    };
                    sim.send(client.at, &encode(command));
                    let is_synced = client.mode.unwrap_or(configured) == SyncMode::Always;
                    client.pending.push((token, is_synced));
                }
            }
            sim.step();
            for client in &mut clients {
                for (token, synced) in client.take_guaranteed(&sim) {
                    let seen = checked.entry(token.clone()).or_default();
                    if synced && !*seen || checked.len().is_multiple_of(8) {
                        let text = String::from_utf8_lossy(&token);
                        assert!(
                            is_persisted(&sim, &token, synced),
                            "seed {seed}: {text} is not there at turn {turn}"
                        );
                        checked.insert(token, synced);
                    }
                }
            }
        }
        for client in &clients {
            assert!(
                client.pending.is_empty(),
                "seed {seed}: {} replies are missing",
                client.pending.len()
            );
        }
    }
}

#[test]
fn unsynced_writes_may_be_lost_on_power_loss() {
    // The canary for the test above: the images distinguish the levels. Under everysec, an
    // acknowledged write survives a process crash, but not a power loss before its sync.
    let mut sim = sim_node(4, 1, SyncMode::EverySec, 3);
    let at = sim.connect(0);
    sim.syncs_stalled[0] = true;
    let lost = (0..50).filter(|nth| {
        let token = format!("token-{nth}-of-the-canary");
        assert_eq!(sim.request(at, &["SET", "key", &token]), ok());
        assert!(is_persisted(&sim, token.as_bytes(), false), "{token}");
        !is_persisted(&sim, token.as_bytes(), true)
    });
    assert!(lost.count() > 0);
}

#[test]
fn only_clients_that_require_a_sync_wait_for_one() {
    // Syncs never complete. For each combination of node mode and connection mode, only the
    // connections that require a sync get no reply.
    for (seed, configured) in (0..).zip([SyncMode::Always, SyncMode::EverySec, SyncMode::No]) {
        for mode in [None, Some(SyncMode::Always), Some(SyncMode::EverySec), Some(SyncMode::No)] {
            let mut sim = sim_node(seed, 2, configured, 3);
            sim.syncs_stalled = vec![true; 2];
            let at = sim.connect(seed as usize % 2);
            if let Some(mode) = mode {
                assert_eq!(sim.request(at, &["CLIENT", "DURABILITY", mode.name()]), ok());
            }
            let before = sim.connection(at).received.len();
            for key in 0..20 {
                sim.send(at, &encode(&[b"SET", format!("{mode:?}{key}").as_bytes(), b"v"]));
            }
            let answered =
                |sim: &SimNode| sim.connection(at).received.len() - before == 20 * b"+OK\r\n".len();
            let waits = mode.unwrap_or(configured) == SyncMode::Always;
            assert_eq!(sim.run_until(3_000, answered), !waits, "{mode:?} on {configured:?}");
            assert!(!waits || sim.connection(at).received.len() == before);
        }
    }
}

#[test]
fn a_syncing_reader_waits_for_unsynced_writes_of_others() {
    // Under everysec a key is acknowledged but not synced. The read starts a sync and blocks until
    // it completes, while a key that was synced earlier is returned.
    let mut sim = sim_node(5, 1, SyncMode::EverySec, 1);
    let (writer, reader) = (sim.connect(0), sim.connect(0));
    assert_eq!(sim.request(reader, &["CLIENT", "DURABILITY", "ALWAYS"]), ok());
    assert_eq!(sim.request(writer, &["SET", "old", "1"]), ok());
    assert!(
        sim.run_until(3_000, |sim| sim.syncs[0] > 0 && sim.cores[0].engine.is_storage_settled())
    );
    sim.syncs_stalled[0] = true;
    let before = sim.syncs[0];
    assert_eq!(sim.request(writer, &["SET", "new", "2"]), ok());
    sim.send(reader, &encode(&[b"GET", b"old"]));
    sim.send(reader, &encode(&[b"GET", b"new"]));
    let seen = |sim: &SimNode, text: &[u8]| sim.connection(reader).received.ends_with(text);
    assert!(sim.run_until(50, |sim| seen(sim, b"$1\r\n1\r\n")));
    assert!(!sim.run_until(200, |sim| seen(sim, b"$1\r\n2\r\n")));
    assert_eq!(sim.syncs[0], before + 1, "a sync was begun for it");
    sim.syncs_stalled[0] = false;
    assert!(sim.run_until(50, |sim| seen(sim, b"$1\r\n2\r\n")));
}

#[test]
fn everysec_syncs_about_once_a_second() {
    // Ten simulated seconds of writes cause about ten syncs, and there are none once everything is
    // synced and that is recorded.
    let mut sim = sim_node(6, 1, SyncMode::EverySec, 2);
    let at = sim.connect(0);
    for key in 0..10_000 {
        sim.send(at, &encode(&[b"SET", format!("key{key}").as_bytes(), b"v"]));
        sim.step();
    }
    assert!((9..=12).contains(&sim.syncs[0]), "{} syncs", sim.syncs[0]);
    assert!(sim.run_until(3_000, |sim| sim.cores[0].engine.is_storage_settled()));
    let before = sim.syncs[0];
    (0..10_000).for_each(|_| sim.step());
    assert_eq!(sim.syncs[0], before + 1, "only its marker is to be synced");
}

#[test]
fn an_idle_shard_records_its_last_sync() {
    // So a start finds the damage in the last write. In every mode, that takes one more sync.
    let modes = [SyncMode::Always, SyncMode::EverySec, SyncMode::No];
    for (seed, mode) in (0..6).zip(modes.into_iter().cycle()) {
        let mut sim = sim_node(seed, 1, mode, 2);
        let (at, mut rng) = (sim.connect(0), fastrand::Rng::with_seed(seed));
        assert_eq!(sim.request(at, &["SET", "key", "the last value"]), ok());
        sim.request(at, &["WAITAOF", "1", "0", "0"]);
        let before = sim.syncs[0];
        (0..10_000).for_each(|_| sim.step());
        assert_eq!(sim.syncs[0], before + 1, "{mode:?}");
        let byte = memmem::find(&sim.power_loss_image(0, &mut rng), b"the last value");
        sim.flip_bit(0, byte.expect("it is synced") as u64, 1);
        let error = sim.restart(&Config::default(), false, &mut rng).expect_err("it is damage");
        assert!(error.contains("accept-damage"), "{error}");
    }
}

#[test]
fn several_shards_sync_about_once_a_second_and_not_while_idle() {
    // The syncs of the epochs replace the periodic ones. The third shard is never written.
    let mut sim = sim_node(7, 3, SyncMode::EverySec, 2);
    let at = sim.connect(0);
    let keys = (0..).map(|number: u32| format!("key{number}"));
    let keys = keys.filter(|key| !sim.cores[2].owns_key(key.as_bytes()));
    let (start, before) = (sim.turn, sim.syncs.clone());
    for key in Vec::from_iter(keys.take(500)) {
        assert_eq!(sim.request(at, &["SET", &key, "v"]), ok());
        (0..15).for_each(|_| sim.step());
    }
    let seconds = (sim.turn - start).div_ceil(1000) as usize;
    assert!(sim.syncs[0] - before[0] <= seconds * 3 / 2, "{:?} in {seconds} s", sim.syncs);
    assert_eq!(sim.syncs[2], before[2]);
    (0..5_000).for_each(|_| sim.step());
    let before = sim.syncs.clone();
    (0..10_000).for_each(|_| sim.step());
    assert_eq!(sim.syncs, before);
}

/// A node whose shard 1 has acknowledged `a` and cannot write it, and whose shard 0 then has `b`.
fn node_with_an_unsynced_earlier_write(sync: SyncMode) -> (SimNode, ClientHandle) {
    let mut sim = sim_node(1, 2, sync, 2);
    let [first, second] = [1, 0].map(|core| sim.connect(core));
    assert_eq!(sim.request(first, &["MSET", "a", "old", "b", "old"]), ok());
    sim.request(first, &["WAITAOF", "1", "0", "0"]);
    (0..3_000).for_each(|_| sim.step());
    sim.stalled[1] = true;
    assert_eq!(sim.request(first, &["SET", "a", "the earlier value"]), ok());
    assert_eq!(sim.request(second, &["SET", "b", "the later value"]), ok());
    (sim, second)
}

#[test]
fn a_synced_write_is_dropped_with_an_earlier_one_of_another_shard() {
    // The writes are of different clients. A crash of the process keeps both.
    for (is_killed, kept) in [(false, ["old"; 2]), (true, ["the earlier value", "the later value"])]
    {
        let (mut sim, _) = node_with_an_unsynced_earlier_write(SyncMode::EverySec);
        (0..2_000).for_each(|_| sim.step());
        assert!(is_persisted(&sim, b"the later value", true));
        let mut rng = fastrand::Rng::with_seed(1);
        let image = |core| match is_killed {
            true => sim.kill_image(core, &mut rng),
            false => sim.durable_image(core),
        };
        let images = (0..2).map(image).collect();
        let mut sim = SimNode::open(sim.params.clone(), Config::default(), images).opened();
        assert_eq!(sim.cores[0].shard().recovery_report().dropped.is_empty(), is_killed);
        let kept = RespValue::Array(kept.map(|value| RespValue::Bulk(value.into())).into());
        for _ in 0..3 {
            let at = sim.connect(0);
            assert_eq!(sim.request(at, &["MGET", "a", "b"]), kept);
            sim.restart(&Config::default(), false, &mut rng).expect("a restart");
        }
    }
}

#[test]
fn no_reply_promises_a_sync_before_the_earlier_writes_of_other_shards_have_one() {
    // A power loss would take the write that the reply exposes, although its own shard has synced.
    for request in [&[&b"GET"[..], b"b"][..], &[b"SET", b"b", b"again"]] {
        let (mut sim, at) = node_with_an_unsynced_earlier_write(SyncMode::No);
        assert_eq!(sim.request(at, &["CLIENT", "DURABILITY", "always"]), ok());
        sim.clear_received(at);
        sim.send(at, &encode(request));
        let is_answered = |sim: &SimNode| !sim.connection(at).received.is_empty();
        assert!(!sim.run_until(2_000, is_answered));
        sim.stalled[1] = false;
        assert!(sim.run_until(100, is_answered));
    }
}

#[test]
fn damage_takes_no_write_of_another_shard() {
    // It is in the mark of the earlier write, which the later one depends on.
    let (mut sim, at) = node_with_an_unsynced_earlier_write(SyncMode::No);
    sim.stalled[1] = false;
    sim.request(at, &["WAITAOF", "1", "0", "0"]);
    (0..3_000).for_each(|_| sim.step());
    let mut images = Vec::from_iter((0..2).map(|core| sim.durable_image(core)));
    let value = b"the earlier value";
    let end = memmem::find(&images[1], value).expect("it is synced") + value.len();
    images[1][end.next_multiple_of(8)] ^= 1;
    let sim = SimNode::open(sim.params.clone(), Config::default(), images);
    let marks = Vec::from_iter(sim.cores.iter().map(|core| core.shard().transaction_markers()));
    assert!(marks[1].last().is_some_and(|mark| mark.step == TransactionStep::Damage));
    assert_eq!(decide_transactions(0, &marks)[0], RecoveryVerdict::default());
}

#[test]
fn a_snapshot_waits_until_the_pools_have_its_writes() {
    // One shard cannot sync. The transaction would be rolled back on both without its part.
    for seed in 0..4 {
        let mut sim = sim_node(seed, 2, SyncMode::No, 5);
        sim.process.writes_files = true;
        let at = sim.connect(0);
        assert_eq!(sim.request(at, &["MSET", "a", "1", "b", "2", "c", "3", "d", "4"]), ok());
        sim.syncs_stalled[1] = true;
        sim.send(at, &encode(&[b"SAVE"]));
        assert!(!sim.run_until(2_000, |sim| !sim.process.files.is_empty()));
        sim.syncs_stalled[1] = false;
        assert!(sim.run_until(2_000, |sim| !sim.process.files.is_empty()));
        let mut rng = fastrand::Rng::with_seed(seed);
        sim.restart(&Config::default(), false, &mut rng).expect("a restart");
        let at = sim.connect(0);
        assert_eq!(sim.request(at, &["DBSIZE"]), RespValue::Integer(4));
    }
}

#[test]
fn a_snapshot_fails_while_its_writes_find_no_space() {
    // It would otherwise wait until someone frees space.
    let mut sim = sim_node(1, 1, SyncMode::No, 1);
    sim.process.writes_files = true;
    let at = sim.connect(0);
    assert_eq!(sim.request(at, &["SET", "first", "v"]), ok());
    (0..400).for_each(|_| sim.step());
    sim.stalled[0] = true;
    assert_eq!(sim.request(at, &["SET", "key", "v"]), ok());
    sim.send(at, &encode(&[b"SAVE"]));
    (0..400).for_each(|_| sim.step());
    assert!(sim.fail_io(0, StorageOpKind::Write, 28));
    assert!(sim.run_until(400, |sim| sim.connection(at).received.ends_with(b"says why\r\n")));
}

/// Writes a key every ten turns until that gets no reply. Returns the turn of the last reply.
fn write_until_stalled(sim: &mut SimNode, at: ClientHandle, key: &str) -> u64 {
    let limit = sim.turn + 10_000;
    loop {
        let (len, turn) = (sim.connection(at).received.len(), sim.turn);
        assert!(turn < limit, "writes to {key} do not stop");
        sim.send(at, &encode(&[b"SET", key.as_bytes(), b"later"]));
        if !sim.run_until(3_000, |sim| sim.connection(at).received.len() > len) {
            return turn;
        }
        (0..10).for_each(|_| sim.step());
    }
}

#[test]
fn writers_wait_once_a_write_is_unsynced_for_five_seconds() {
    // Readers get even the key that a writer waits for. The other shard is only affected once it
    // has a write that a power loss would take with those of the stalled one.
    for (seed, key, is_shared) in [(0, "a", false), (1, "a", false), (2, "b", true)] {
        let mut sim = sim_node(seed, 2, SyncMode::EverySec, 2);
        let [writer, reader] = [0, 1].map(|core| sim.connect(core));
        sim.syncs_stalled[1] = true;
        let start = sim.turn;
        let first: &[&str] =
            if is_shared { &["MSET", "a", "1", "b", "1"] } else { &["SET", "a", "1"] };
        assert_eq!(sim.request(writer, first), ok());
        let ms = write_until_stalled(&mut sim, writer, key) - start;
        assert!((4_500..5_000).contains(&ms), "seed {seed}: writes are acknowledged for {ms} ms");
        assert_eq!(sim.request(reader, &["GET", key]), RespValue::Bulk(b"later".to_vec()));
        if !is_shared {
            assert_eq!(sim.request(reader, &["SET", "b", "1"]), ok());
        }
        let len = sim.connection(writer).received.len();
        sim.syncs_stalled[1] = false;
        assert!(sim.run_until(1_000, |sim| sim.connection(writer).received.len() > len));
    }
}

#[test]
fn no_write_is_acknowledged_behind_a_failed_shard() {
    // They can never become durable, so they are refused instead of waiting.
    let mut sim = sim_node(1, 2, SyncMode::EverySec, 2);
    let at = sim.connect(0);
    sim.syncs_stalled[1] = true;
    assert_eq!(sim.request(at, &["MSET", "a", "1", "b", "1"]), ok());
    (0..1_500).for_each(|_| sim.step());
    assert!(sim.fail_io(1, StorageOpKind::Sync, 5));
    assert!(matches!(sim.request(at, &["SET", "b", "2"]), RespValue::Error(_)));
    assert!(sim.cores[0].engine.has_storage_failed());
}

#[test]
fn concurrent_clients_share_their_syncs() {
    // Under sync always, twenty connections each send one command at a time. Commands that arrive
    // during a sync share the next one.
    let mut sim = sim_node(7, 1, SyncMode::Always, 10);
    let clients: Vec<ClientHandle> = (0..20).map(|_| sim.connect(0)).collect();
    let mut sent = vec![0; clients.len()];
    let received =
        |sim: &SimNode, at: ClientHandle| sim.connection(at).received.len() / b"+OK\r\n".len();
    while sent.iter().any(|sent| *sent < 50) {
        for (sent, at) in sent.iter_mut().zip(&clients) {
            if *sent < 50 && received(&sim, *at) == *sent {
                sim.deliver(*at, &encode(&[b"SET", format!("{sent}{at:?}").as_bytes(), b"v"]));
                *sent += 1;
            }
        }
        sim.step();
        assert!(sim.turn < 100_000);
    }
    assert!(sim.syncs[0] < 200, "{} syncs of 1000 commands", sim.syncs[0]);
}

/// Creates a node with some synced keys. Returns it, the client that wrote them, and two writers.
fn node_with_synced_keys(sync: SyncMode) -> (SimNode, ClientHandle, [ClientHandle; 2]) {
    let mut sim = sim_node(8, 2, sync, 1);
    let settled = sim.connect(0);
    for key in 0..8 {
        assert_eq!(sim.request(settled, &["SET", &format!("old{key}"), "1"]), ok());
    }
    // Under `no`, only this triggers a sync.
    assert!(matches!(sim.request(settled, &["WAITAOF", "1", "0", "0"]), RespValue::Array(_)));
    let writers = [sim.connect(0), sim.connect(1)];
    (sim, settled, writers)
}

fn write(sim: &mut SimNode, writers: [ClientHandle; 2], name: &str) {
    for (index, at) in writers.into_iter().enumerate() {
        for key in 0..8 {
            sim.send(at, &encode(&[b"SET", format!("{name}{index}{key}").as_bytes(), b"v"]));
        }
    }
}

/// Checks that after a failure on all cores, writes are rejected permanently and durable keys stay
/// readable.
fn check_failed(sim: &mut SimNode) {
    let later = sim.connect(1);
    for _ in 0..2 {
        for key in 0..8 {
            assert_eq!(
                sim.request(later, &["GET", &format!("old{key}")]),
                RespValue::Bulk(b"1".to_vec())
            );
            let reply = sim.request(later, &["SET", &format!("old{key}"), "2"]);
            assert!(
                matches!(&reply, RespValue::Error(line) if line.starts_with(b"MISCONF")),
                "{reply:?}"
            );
        }
        (0..2_000).for_each(|_| sim.step());
    }
    assert!(sim.cores.iter().all(|core| core.engine.has_storage_failed()));
}

#[test]
fn a_failed_write_is_final_under_every_mode() {
    // Clients with pending replies are disconnected. The affected keys can no longer be read or
    // written.
    for mode in [SyncMode::Always, SyncMode::EverySec, SyncMode::No] {
        let (mut sim, _, writers) = node_with_synced_keys(mode);
        sim.stalled = vec![true; 2];
        write(&mut sim, writers, "new");
        (0..400).for_each(|_| sim.step());
        assert!(
            (0..2).all(|core| sim.fail_io(core, StorageOpKind::Write, 5)),
            "{mode:?}: writes were in flight"
        );
        sim.stalled = vec![false; 2];
        assert!(sim.run_until(400, |sim| writers.iter().all(|at| sim.connection(*at).closed)));
        assert!(
            writers.iter().all(|at| sim.connection(*at).received.is_empty()),
            "nothing was acknowledged"
        );
        check_failed(&mut sim);
        let later = sim.connect(0);
        let reply = sim.request(later, &["GET", "new00"]);
        assert!(
            matches!(&reply, RespValue::Error(line) if line.starts_with(b"MISCONF")),
            "{mode:?}: {reply:?}"
        );
    }
}

#[test]
fn a_failed_sync_is_final_under_every_mode() {
    // Under always, writes that waited for the sync are never acknowledged. Under everysec,
    // acknowledged writes stay readable except to clients that require a sync, and nothing more is
    // acknowledged.
    let (mut sim, _, writers) = node_with_synced_keys(SyncMode::Always);
    sim.syncs_stalled = vec![true; 2];
    write(&mut sim, writers, "new");
    (0..400).for_each(|_| sim.step());
    assert!((0..2).all(|core| sim.fail_io(core, StorageOpKind::Sync, 5)));
    assert!(sim.run_until(400, |sim| writers.iter().all(|at| sim.connection(*at).closed)));
    assert!(writers.iter().all(|at| sim.connection(*at).received.is_empty()));
    check_failed(&mut sim);

    let (mut sim, settled, writers) = node_with_synced_keys(SyncMode::EverySec);
    sim.syncs_stalled = vec![true; 2];
    write(&mut sim, writers, "new");
    let answered =
        |sim: &SimNode, at: ClientHandle| sim.connection(at).received.len() == 8 * b"+OK\r\n".len();
    assert!(sim.run_until(3_000, |sim| writers.iter().all(|at| answered(sim, *at))));
    (0..3_000).for_each(|_| sim.step());
    // A write is in flight when the sync fails.
    sim.stalled = vec![true; 2];
    write(&mut sim, writers, "more");
    (0..400).for_each(|_| sim.step());
    assert!((0..2).all(|core| sim.fail_io(core, StorageOpKind::Sync, 5)));
    sim.stalled = vec![false; 2];
    assert!(sim.run_until(400, |sim| writers.iter().all(|at| sim.connection(*at).closed)));
    assert!(writers.iter().all(|at| answered(&sim, *at)), "nothing was acknowledged after it");
    check_failed(&mut sim);
    assert_eq!(sim.request(settled, &["GET", "new00"]), RespValue::Bulk(b"v".to_vec()));
    assert_eq!(sim.request(settled, &["CLIENT", "DURABILITY", "ALWAYS"]), ok());
    let reply = sim.request(settled, &["GET", "new00"]);
    assert!(matches!(&reply, RespValue::Error(line) if line.starts_with(b"MISCONF")), "{reply:?}");
}

#[test]
fn a_failed_sync_closes_the_client_of_a_running_script() {
    // The script has read the unsynced write, so its reply could never be sent.
    let mut sim = sim_node(8, 1, SyncMode::Always, 1);
    let (writer, reader) = (sim.connect(0), sim.connect(0));
    assert_eq!(sim.request(writer, &["SET", "k", "old"]), ok());
    sim.syncs_stalled = vec![true];
    sim.send(writer, &encode(&[b"SET", b"k", b"new"]));
    (0..400).for_each(|_| sim.step());
    let source = b"local v = redis.call('GET', KEYS[1]) for i = 1, 1e6 do end return v";
    sim.deliver_in_turn(reader, &encode(&[b"EVAL_RO", source, b"1", b"k"]));
    assert!(sim.fail_io(0, StorageOpKind::Sync, 5));
    assert!(sim.run_until(400, |sim| sim.connection(reader).closed));
    assert!(sim.connection(reader).received.is_empty());
}

#[test]
fn a_transaction_that_cannot_read_from_a_failed_disk_is_not_kept_in_part() {
    // It only reads on core 1, where the write of its source fails at each of its turns.
    let script = "redis.call('SET', KEYS[1], 'v') redis.call('GET', KEYS[3]) \
                  redis.call('SET', KEYS[2], 'v')";
    for requests in [
        "MULTI; SET $a v; COPY $y $b; EXEC".to_owned(),
        "MULTI; COPY $y $b; SET $a v; EXEC".to_owned(),
        format!("EVAL \"{script}\" 3 $a $b $y"),
    ] {
        for (turns, core) in (0..30).flat_map(|turns| [(turns, 0), (turns, 1)]) {
            let mut sim = sim_node(0, 2, SyncMode::EverySec, 0);
            let (writer, client) = (sim.connect(1), sim.connect(core));
            sim.stalled = vec![false, true];
            sim.deliver_in_turn(writer, &on_two_cores(&sim, "SET $y v"));
            sim.run_until(50, |_| false);
            sim.deliver_in_turn(client, &on_two_cores(&sim, &requests));
            sim.run_until(turns, |_| false);
            assert!(sim.fail_io(1, StorageOpKind::Write, 5));
            sim.stalled = vec![false; 2];
            sim.run_until(500, |_| false);
            let mut rng = fastrand::Rng::with_seed(turns);
            sim.restart(&Config::default(), true, &mut rng).expect("it starts");
            let keys = sim.cores[0].shard().len(DbId(0));
            assert_ne!(keys, 1, "turn {turns}, core {core}: {requests}");
        }
    }
}

#[test]
fn waitaof_waits_until_earlier_writes_are_synced() {
    // In every mode, WAITAOF replies only once the value survives a power loss. If syncs never
    // complete, it reports 0 at its timeout, or blocks if it has none.
    for (seed, mode) in (0..).zip([SyncMode::Always, SyncMode::EverySec, SyncMode::No]) {
        let mut sim = sim_node(seed, 3, mode, 20);
        let at = sim.connect(0);
        for key in 0..12 {
            let token = format!("token-{key}-{mode:?}");
            assert_eq!(sim.request(at, &["SET", &format!("key{key}"), &token]), ok());
            let one = RespValue::Array(vec![RespValue::Integer(1), RespValue::Integer(0)]);
            assert_eq!(sim.request(at, &["WAITAOF", "1", "0", "0"]), one);
            assert!(is_persisted(&sim, token.as_bytes(), true), "{token}");
            assert_eq!(
                sim.request(at, &["WAITAOF", "0", "0", "0"]),
                one,
                "nothing was written since"
            );
        }
        sim.syncs_stalled = vec![true; 3];
        assert_eq!(sim.request(at, &["CLIENT", "DURABILITY", "no"]), ok());
        assert_eq!(sim.request(at, &["SET", "key", "v"]), ok());
        let none = RespValue::Array(vec![RespValue::Integer(0), RespValue::Integer(0)]);
        let before = sim.turn;
        assert_eq!(sim.request(at, &["WAITAOF", "1", "0", "500"]), none);
        assert!(sim.turn >= before + 500);
        let len = sim.connection(at).received.len();
        sim.send(at, &encode(&[b"WAITAOF", b"1", b"0", b"0"]));
        assert!(!sim.run_until(2_000, |sim| sim.connection(at).received.len() > len));
        sim.syncs_stalled = vec![false; 3];
        assert!(sim.run_until(2_000, |sim| sim.connection(at).received.len() > len));
    }
}

#[test]
fn everything_is_synced_at_shutdown() {
    // In every mode, a power loss loses nothing once the cores have drained.
    for (seed, mode) in (0..).zip([SyncMode::Always, SyncMode::EverySec, SyncMode::No]) {
        let mut sim = sim_node(seed, 2, mode, 10);
        let at = sim.connect(0);
        let tokens: Vec<String> = (0..20).map(|key| format!("token-{key}-{mode:?}")).collect();
        for (key, token) in tokens.iter().enumerate() {
            assert_eq!(sim.request(at, &["SET", &format!("key{key}"), token]), ok());
        }
        sim.broadcast(|| CoreEvent::Drain);
        let ended = |sim: &SimNode| {
            sim.cores.iter().all(|core| core.is_drained() && core.engine.is_storage_settled())
        };
        assert!(sim.run_until(2_000, ended), "{mode:?}");
        assert!(tokens.iter().all(|token| is_persisted(&sim, token.as_bytes(), true)), "{mode:?}");
    }
}

#[test]
fn all_cores_serve_as_soon_as_the_last_has_loaded() {
    // The other cores have had no turn since then, like idle ones.
    let mut sim = sim_node(0, 4, SyncMode::EverySec, 10);
    sim.restart(&Config::default(), true, &mut fastrand::Rng::with_seed(0)).expect("a restart");
    let clients = [0, 1, 2, 3].map(|core| sim.connect(core));
    for at in clients {
        sim.deliver(at, &encode(&[b"PING"]));
    }
    for at in clients {
        assert!(sim.run_until(2_000, |sim| !sim.connection(at).received.is_empty()));
        assert_eq!(String::from_utf8_lossy(&sim.connection(at).received), "+PONG\r\n");
    }
}

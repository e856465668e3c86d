//! The backup of a failover group, and of a primary with a plain replica, under faults.

use std::{
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    sync::{Arc, Mutex, Weak},
    thread,
    time::Duration,
};

use eagle_node::backup::format_time;
use eagle_tests::{first_seeds, process::ServerProcess, raw_client::encode, rounds};
use fastrand::Rng;

use super::fixture::{LONG_TIMEOUT, TestGroup, words};
use crate::backup::fixture::{
    TestStore, await_state, await_upload, backup_info, backup_number, call, has_spooled, next_ms,
    note_digest,
};

#[derive(Clone, Copy, Debug)]
enum BackupFault {
    Crash,
    Failover,
    /// The store becomes unreachable, or returns.
    Outage,
    Snapshots,
}

/// Writes that are not idempotent, on several shards and databases.
fn random_writes(rng: &mut Rng) -> String {
    let (a, b) = (rng.u8(..20), rng.u8(..20));
    match rng.u8(..100) {
        0 => "FLUSHDB".to_owned(),
        1 => "SWAPDB 0 1".to_owned(),
        2..15 => format!("SELECT {}", a % 2),
        15..35 => format!("MULTI; DECR n{a}; INCR n{b}; EXEC"),
        35..50 => format!("RPUSH list{a} {b}; LMOVE list{a} list{b} LEFT RIGHT"),
        50..60 => format!("SADD set{a} {a} {b} x; SPOP set{b}"),
        60..70 => format!("XADD stream{a} MAXLEN 9 * n {b}; PUBLISH channel {a}"),
        70..85 => format!("HINCRBY hash{a} {b} 1; HEXPIRE hash{a} 9999 FIELDS 1 {b}"),
        _ => format!("EVAL redis.call('incr',KEYS[1])redis.call('incr',KEYS[2]) 2 n{a} n{b}"),
    }
}

/// Writes to the primary until its address is dropped. No write is in flight while that is locked.
fn run_load(primary: &Weak<Mutex<SocketAddr>>, mut rng: Rng) {
    while let Some(primary) = primary.upgrade() {
        thread::sleep(Duration::from_millis(40));
        let address = primary.lock().expect("no panic");
        let lines: Vec<String> =
            (0..8).map(|_| random_writes(&mut rng)).chain(["QUIT".to_owned()]).collect();
        let commands = lines.iter().flat_map(|line| line.split("; "));
        let bytes: Vec<u8> = commands
            .flat_map(|line| encode(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>()))
            .collect();
        // The node may be down.
        let _ = TcpStream::connect(*address).and_then(|mut stream| {
            stream.write_all(&bytes)?;
            stream.read_to_end(&mut Vec::new())
        });
    }
}

/// Three nodes of a failover group, or else a primary and a replica.
struct BackedUpNodes {
    group: TestGroup,
    is_group: bool,
}

impl BackedUpNodes {
    fn start(store: &TestStore, is_group: bool) -> Self {
        let options =
            [LONG_TIMEOUT, ["--backup-url", &store.url], ["--enable-debug-command", "yes"]]
                .concat();
        if is_group {
            return Self { group: TestGroup::formed(&options), is_group };
        }
        let mut nodes = Self { group: TestGroup::new(&options, None), is_group };
        let port = nodes.address(0).port();
        nodes.group.options[1].extend(words(&format!("--replicaof 127.0.0.1 {port}")));
        (0..2).for_each(|node| nodes.start_node(node));
        nodes
    }

    fn count(&self) -> usize {
        2 + usize::from(self.is_group)
    }

    fn address(&self, node: usize) -> SocketAddr {
        self.group.network.nodes[node]
    }

    fn start_node(&mut self, node: usize) {
        if self.is_group {
            return self.group.start(node);
        }
        let options = self.group.options[node].clone();
        assert!(self.group.try_start(node, &options));
    }

    fn await_primary(&self) -> usize {
        if self.is_group {
            return self.group.wait_for_replicas(2);
        }
        let is_up =
            |node: &usize| self.group.call(1 - node, "INFO replication").contains("link_status:up");
        self.group.wait_for("the replica", || (0..2).find(is_up))
    }
}

#[test]
fn each_digest_under_random_faults_is_restored() {
    // Two clients write all the time, and pause only for a digest. Each one is noted once the
    // primary has uploaded something, or has the first snapshot of a timeline in its spool.
    use BackupFault::{Crash, Failover, Outage, Snapshots};
    for seed in first_seeds(1, 0..6) {
        let (store, mut rng) = (TestStore::new(), Rng::with_seed(seed));
        let mut nodes = BackedUpNodes::start(&store, seed.is_multiple_of(2));
        let mut primary = nodes.await_primary();
        await_state(nodes.address(primary), "ok");
        let loads = [(); 2].map(|()| {
            let address = Arc::new(Mutex::new(nodes.address(primary)));
            let (weak, rng) = (Arc::downgrade(&address), rng.fork());
            thread::spawn(move || run_load(&weak, rng));
            address
        });
        let mut faults = [Crash, Failover, Outage, Snapshots].repeat(rounds(1, 4));
        rng.shuffle(&mut faults);
        let (mut points, mut is_reachable, mut changed_ms) = (Vec::new(), true, 0);
        for fault in faults {
            match fault {
                Crash => {
                    nodes.group.stop(primary, "KILL");
                    changed_ms = next_ms();
                    nodes.start_node(primary);
                }
                Failover => {
                    changed_ms = next_ms();
                    let target = (primary + rng.usize(1..nodes.count())) % nodes.count();
                    nodes.group.fail_over([primary, target], "PING");
                }
                Outage => {
                    is_reachable = !is_reachable;
                    store.set_reachable(is_reachable);
                }
                Snapshots => assert_eq!(
                    nodes.group.call(primary, "CONFIG SET backup-snapshot-interval 1"),
                    "OK"
                ),
            }
            primary = nodes.await_primary();
            let (address, dir) = (nodes.address(primary), nodes.group.dirs[primary].path());
            let await_object = |suffix, field, since_ms| {
                nodes.group.wait_for(&format!("{suffix} after {fault:?}"), || {
                    (has_spooled(dir, suffix, since_ms)
                        || backup_number(address, field) >= since_ms)
                        .then_some(())
                });
            };
            loads.iter().for_each(|load| *load.lock().unwrap() = address);
            await_object(".rdb", "until_ms", changed_ms);
            thread::sleep(Duration::from_millis(rng.u64(50..500)));
            let paused = loads.each_ref().map(|load| load.lock().unwrap());
            let noted_ms = next_ms();
            points.push((format_time(noted_ms), call(address, "DEBUG DIGEST")));
            drop(paused);
            await_object(".segment", "until_ms", noted_ms);
        }
        drop(loads);
        store.set_reachable(true);
        for node in 0..nodes.count() {
            nodes.group.wait_for_reply(node, "INFO persistence", "eagle_backup_spool_bytes:0\r");
            await_state(nodes.address(node), if node == primary { "ok" } else { "standby" });
        }
        nodes.group.kill_all();
        store.lines("verify", &[]);
        points.iter().for_each(|point| store.assert_restores(point));
    }
}

#[test]
fn a_restored_node_founds_the_group() {
    // Its snapshot is empty, so only replayed commands create its keys. Of nodes that all seemed
    // empty, the first would become the primary, and replace them.
    let store = TestStore::new();
    let server = ServerProcess::eagledb(&["--backup-url", &store.url]);
    await_state(server.address(), "ok");
    assert_eq!(call(server.address(), "SET k restored"), "OK");
    await_upload(server.address());
    let mut group = TestGroup::new(&LONG_TIMEOUT, None);
    store.lines("restore", &[group.dirs[1].path().to_str().unwrap()]);
    (0..3).for_each(|node| group.start(node));
    assert_eq!(group.on_primary("GET k"), (1, "restored".to_owned()));
}

#[test]
fn a_write_that_the_replicas_lack_is_not_backed_up() {
    // They hang, so the primary cannot acknowledge it, and a successor would not have it. The
    // segment of the write before it is uploaded meanwhile. A snapshot with it waits too.
    let store = TestStore::new();
    let nodes = BackedUpNodes::start(&store, true);
    let (group, primary) = (&nodes.group, nodes.await_primary());
    let address = nodes.address(primary);
    await_state(address, "ok");
    let snapshot_ms = backup_info(address, "snapshot_ms");
    for line in ["CONFIG SET backup-interval 3600", "SET committed 1"] {
        assert_eq!(group.call(primary, line), "OK");
    }
    let signal =
        |name| (0..3).filter(|node| *node != primary).for_each(|node| group.signal(node, name));
    signal("STOP");
    let mut client = group.connect(primary);
    client.send(&[words("SET pending 1")]);
    group.wait_for_reply(primary, "INFO keyspace", "keys=2");
    let started = || group.log(primary).matches("Background saving started").count();
    let before = started();
    assert_eq!(group.call(primary, "CONFIG SET backup-snapshot-interval 1"), "OK");
    group.wait_for("a snapshot", || (started() > before).then_some(()));
    assert_eq!(group.call(primary, "CONFIG SET backup-interval 1"), "OK");
    group.wait_for("the segment", || store.lines("find", &["committed"]).pop());
    assert!(store.lines("find", &["pending"]).is_empty());
    assert_eq!(backup_info(address, "snapshot_ms"), snapshot_ms);
    signal("CONT");
    group.wait_for("the write", || store.lines("find", &["pending"]).pop());
}

#[test]
fn a_failover_continues_the_backup_without_a_snapshot() {
    // Each primary leaves a write that it has not uploaded. Then a replica is the target of --into.
    let store = TestStore::new();
    let nodes = BackedUpNodes::start(&store, true);
    let mut primary = nodes.await_primary();
    await_state(nodes.address(primary), "ok");
    for _ in 0..2 {
        await_upload(nodes.address(primary));
        assert_eq!(nodes.group.call(primary, "CONFIG SET backup-interval 1h"), "OK");
        nodes.group.call(primary, "INCR count");
        nodes.group.fail_over([primary, (primary + 1) % 3], "PING");
        primary = nodes.await_primary();
        await_state(nodes.address(primary), "ok");
    }
    let point = note_digest(nodes.address(primary));
    nodes.group.call(primary, "DEL count");
    await_upload(nodes.address(primary));
    assert_eq!(store.objects("rdb").len(), 1, "{}", nodes.group.logs());
    store.assert_restores(&point);
    let replica = nodes.address((primary + 1) % 3).to_string();
    store.lines("restore", &["--until", &point.0, "--into", &replica]);
    assert_eq!(nodes.group.call(primary, "GET count"), "2");
}

#[test]
fn a_group_without_its_volumes_is_foreign_or_restores_itself() {
    // It stays foreign after a failover. A node with living peers needs no store.
    let store = TestStore::new();
    let BackedUpNodes { mut group, .. } = BackedUpNodes::start(&store, true);
    let addresses = group.network.nodes.clone();
    await_state(addresses[0], "ok");
    for line in ["ACL SETUSER app on >password", "SET kept 1"] {
        assert_eq!(group.on_primary(line).1, "OK");
    }
    await_upload(addresses[0]);
    for (restores, state) in [("no", "foreign"), ("yes", "ok")] {
        group.kill_all();
        for node in 0..3 {
            group.lose_disk(node);
            group.options[node].extend(["--restore-if-empty", restores].map(str::to_owned));
        }
        group.start_all();
        await_state(addresses[group.wait_for_replicas(2)], state);
        group.wait_for_voters();
        group.fail_over([0, 1], "PING");
        await_state(addresses[1], state);
    }
    group.wait_for_reply(1, "AUTH app password", "OK");
    store.set_reachable(false);
    group.stop(0, "TERM");
    group.lose_disk(0);
    group.start(0);
    group.wait_for_reply(0, "INFO keyspace", "keys=1,");
}

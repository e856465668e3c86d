//! Tests that a replica applies exactly what its primary did, however late, and that no write
//! breaks its link.
//!
//! The randomized tests here draw from the whole command table ([`workload`]), while replicas lag
//! past expiries and full syncs start. After each burst and after a promotion, all
//! servers must have the same visible data ([`state`]). A diverged replica would repair itself with
//! a full sync, so full syncs are counted too.

mod cases;
mod parallel;
pub(crate) mod state;
pub(crate) mod workload;

use std::{
    path::Path,
    thread,
    time::{Duration, Instant},
};

use eagle_tests::{
    cluster::{CLUSTER_TIMEOUT, text},
    first_seeds, oracles,
    process::ServerProcess,
    raw_client::RawClient,
    seeds,
};

use self::workload::{SHORT_TTL_MS, WriteWorkload};

/// Commands in a burst.
const COMMANDS: usize = 160;
/// Defaults and encodings that must not affect what a replica stores.
const REPLICA_SETTINGS: &str = "bf-initial-size 2 bf-expansion-factor 0 bf-error-rate 0.1 \
    cf-initial-size 8 cf-bucket-size 1 cf-expansion-factor 0 cf-max-iterations 1 \
    ts-duplicate-policy max ts-retention-policy 1 stream-node-max-entries 2 \
    zset-max-listpack-entries 0 hash-max-listpack-entries 0 set-max-listpack-entries 0";

fn send_command(server: &ServerProcess, line: &str) -> String {
    state::show(&RawClient::connect(server.address()).call(&line.split(' ').collect::<Vec<_>>()))
}

fn info(server: &ServerProcess, name: &str) -> String {
    let all = text(&RawClient::connect(server.address()).call(&["INFO", "everything"]));
    let value = all.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    value.unwrap_or_default().to_owned()
}

fn counter(server: &ServerProcess, name: &str) -> u64 {
    info(server, name).parse().unwrap_or(0)
}

fn wait_until(server: &ServerProcess, what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + CLUSTER_TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "{what}: {}", server.log());
        thread::sleep(Duration::from_millis(20));
    }
}

fn eagledb(shards: u64, pool: &str) -> ServerProcess {
    ServerProcess::eagledb(&["--shards", &shards.to_string(), "--pool", pool])
}

fn redis(binary: &Path) -> ServerProcess {
    ServerProcess::start(binary, &["--save", "", "--repl-diskless-sync-delay", "0"])
}

fn replicate(replica: &ServerProcess, primary: &ServerProcess) {
    assert_eq!(send_command(replica, &format!("REPLICAOF 127.0.0.1 {}", primary.port())), "OK");
}

/// Waits until a replica has applied all that its primary has propagated so far.
fn catch_up(primary: &ServerProcess, replica: &ServerProcess) {
    wait_until(replica, "the link is up", || info(replica, "master_link_status") == "up");
    let offset = counter(primary, "master_repl_offset");
    wait_until(replica, "the replica catches up", || {
        counter(replica, "slave_repl_offset") >= offset
    });
}

/// Suspends a replica during `work` and until the short TTLs have expired.
fn with_lag(replica: &ServerProcess, work: impl FnOnce()) {
    replica.signal("STOP");
    work();
    thread::sleep(Duration::from_millis(SHORT_TTL_MS));
    replica.signal("CONT");
}

/// Waits until two servers have the same data, as keys expire while they are read. On timeout,
/// returns the first name that differs and both values.
fn compare(primary: &ServerProcess, replica: &ServerProcess) -> Result<(), (String, String)> {
    let has_search = !send_command(primary, "FT._LIST").starts_with("ERR unknown");
    let deadline = Instant::now() + CLUSTER_TIMEOUT;
    for attempt in 0.. {
        let [on_primary, on_replica] =
            [primary, replica].map(|of| state::read(of.address(), has_search));
        let mut names = on_primary.keys().chain(on_replica.keys());
        let Some(name) = names.find(|name| on_primary.get(*name) != on_replica.get(*name)) else {
            break;
        };
        if attempt >= 5 && Instant::now() > deadline {
            let difference =
                format!("primary: {:?}\nreplica: {:?}", on_primary.get(name), on_replica.get(name));
            return Err((name.clone(), difference));
        }
        thread::sleep(Duration::from_millis(100));
    }
    Ok(())
}

/// Fails if the servers differ, showing the latest commands on the differing item.
fn assert_same(
    primary: &ServerProcess,
    replica: &ServerProcess,
    workload: &WriteWorkload,
    seed: u64,
) {
    let Err((name, difference)) = compare(primary, replica) else { return };
    let subject = name.rsplit(' ').next().unwrap_or_default();
    let lines = workload.history.iter().filter(|line| line.contains(subject));
    let lines: Vec<&str> = lines.map(String::as_str).collect();
    let lines = lines[lines.len().saturating_sub(40)..].join("\n");
    panic!("EAGLE_SEED={seed}: {name} differs\n{difference}\n{lines}\n{}", replica.log());
}

fn assert_full_syncs(primary: &ServerProcess, replica: &ServerProcess, most: u64, seed: u64) {
    let count = counter(primary, "sync_full");
    assert!(count <= most, "EAGLE_SEED={seed}: a full sync too many\n{}", replica.log());
}

/// Starts a replica with other defaults and encodings, and runs commands on prepared keys.
fn sync_with_prepared_keys(
    seed: u64,
    (primary, replica): (&ServerProcess, &ServerProcess),
    workload: &mut WriteWorkload,
) {
    let configure =
        |settings: &str| assert_eq!(send_command(replica, &format!("CONFIG SET {settings}")), "OK");
    let mut conn = RawClient::connect(primary.address());
    configure(REPLICA_SETTINGS);
    workload.add_large_streams(&mut conn);
    replicate(replica, primary);
    catch_up(primary, replica);
    // Only for these streams: until its first idempotent ID, one has each server's own default.
    configure("stream-idmp-maxsize 1");
    workload.run_with_defaults(&mut conn);
    catch_up(primary, replica);
    configure("stream-idmp-maxsize 100");
    workload.run_rare_forms(&mut conn);
    workload.run_on_expired_sources(&mut conn);
    catch_up(primary, replica);
    assert_same(primary, replica, workload, seed);
    assert_full_syncs(primary, replica, 1, seed);
    // As in Redis, only a packed set stores the score -0 as 0, and bursts have such scores.
    configure("zset-max-listpack-entries 128");
    // These keys would slow down each later comparison.
    assert_eq!(send_command(primary, "FLUSHALL"), "OK");
}

/// Runs bursts on a chain of a primary, its replica, and the replica of that. Then promotes both.
fn run_chain(
    seed: u64,
    servers: &[ServerProcess; 3],
    workload: &mut WriteWorkload,
    covers_all: bool,
) {
    let [primary, replica, last] = servers;
    let mut conn = RawClient::connect(primary.address());
    workload.has_rare_forms = true;
    sync_with_prepared_keys(seed, (primary, replica), workload);
    replicate(last, replica);
    for bursts_left in (0..workload.groups().len()).rev() {
        let mut full_syncs = counter(primary, "sync_full");
        // A full sync may hide a divergence, so most bursts have none.
        if workload.rng.u8(..4) == 0 {
            let resyncs_last = workload.rng.bool();
            let (from, to) = if resyncs_last { (replica, last) } else { (primary, replica) };
            assert_eq!(send_command(to, "REPLICAOF NO ONE"), "OK");
            wait_until(to, "it takes a write", || send_command(to, "SET stale 1") == "OK");
            replicate(to, from);
            full_syncs += u64::from(!resyncs_last);
            workload.run_burst(&mut conn, COMMANDS);
        } else {
            with_lag(replica, || workload.run_burst(&mut conn, COMMANDS));
        }
        if covers_all && bursts_left == 0 {
            workload.run_remaining(&mut conn);
        }
        for (from, to) in [(primary, replica), (replica, last)] {
            catch_up(from, to);
            assert_same(primary, to, workload, seed);
        }
        assert_full_syncs(primary, replica, full_syncs, seed);
    }
    for promoted in [last, replica] {
        assert_eq!(send_command(promoted, "REPLICAOF NO ONE"), "OK");
        assert_same(primary, promoted, workload, seed);
    }
}

#[test]
#[ignore = "needs a file system that overwrites in place, such as ext4"]
fn a_rewind_undoes_every_command_with_keys() {
    // After each failover both servers take writes. Then the former primary becomes the replica.
    assert!(crate::resync::rewind::can_keep_journal());
    let sink = eagledb(1, "none");
    for seed in seeds(0..1) {
        let servers = [2, 3].map(|shards| eagledb(1 + (seed + shards) % 3, "file"));
        let mut workload = WriteWorkload::new(seed, sink.port(), |spec| {
            !spec.keys.is_empty() && spec.group != eagle_shard::spec::CommandGroup::Search
        });
        replicate(&servers[1], &servers[0]);
        for round in 0..workload.groups().len().div_ceil(2) {
            let [former, successor] = [round, round + 1].map(|at| &servers[at % 2]);
            wait_until(former, "it keeps a journal", || info(former, "eagle_rewind_ready") == "1");
            workload.run_burst(&mut RawClient::connect(former.address()), COMMANDS / 2);
            catch_up(former, successor);
            assert_eq!(send_command(successor, "REPLICAOF NO ONE"), "OK");
            let full_syncs = counter(successor, "sync_full");
            for server in [former, successor] {
                workload.run_burst(&mut RawClient::connect(server.address()), COMMANDS / 2);
            }
            replicate(former, successor);
            catch_up(successor, former);
            assert_same(successor, former, &workload, seed);
            assert_full_syncs(successor, former, full_syncs, seed);
        }
    }
}

#[test]
fn replicas_converge_with_their_primary() {
    // The seeds give each role one, two and four shards, with and without pools. The first seed
    // continues until every command has succeeded.
    let sink = eagledb(1, "none");
    for seed in first_seeds(1, 0..3) {
        let pool = |role: u64| if (seed / 3 + role).is_multiple_of(2) { "none" } else { "file" };
        let servers = [0, 1, 2].map(|role| eagledb(1 << ((seed + role + 1) % 3), pool(role)));
        run_chain(seed, &servers, &mut WriteWorkload::new(seed, sink.port(), |_| true), seed == 0);
    }
}

#[test]
#[ignore = "needs Redis"]
fn replicas_of_redis_converge_with_its_own_replica() {
    // Redis 8.8 propagates many commands verbatim, and some effects not at all, such as the
    // consumer of an XCLAIM that claims nothing. Its own replica is therefore the reference.
    let binary = oracles::redis8();
    let sink = eagledb(1, "none");
    for seed in first_seeds(1, 0..2) {
        let (primary, reference) = (redis(&binary), redis(&binary));
        let (replica, last) = (eagledb(1 + seed % 3, "none"), eagledb(2, "none"));
        let links = [(&primary, &reference), (&primary, &replica), (&replica, &last)];
        for (from, to) in links {
            replicate(to, from);
            catch_up(from, to);
        }
        let known = send_command(&primary, "COMMAND LIST");
        let known: Vec<&str> = known.split([' ', '[', ']']).collect();
        let mut workload = WriteWorkload::new(seed, sink.port(), |spec| known.contains(&spec.name));
        let mut conn = RawClient::connect(primary.address());
        for _ in workload.groups() {
            with_lag(&replica, || workload.run_burst(&mut conn, COMMANDS));
            links.iter().for_each(|(from, to)| catch_up(from, to));
            assert_same(&reference, &replica, &workload, seed);
            assert_same(&reference, &last, &workload, seed);
            assert_full_syncs(&primary, &replica, 2, seed);
        }
    }
}

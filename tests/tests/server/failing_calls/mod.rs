//! One failed system call loses nothing. A first run of a *scenario* lists its calls. Each further
//! run, a *trial*, fails one of them, or kills the server at it.
//!
//! `EAGLE_CALLS` selects trials by the beginnings of their names, separated by commas, and
//! `EAGLE_ROUNDS` limits their number for each scenario.

mod backup;
mod fixture;
mod group;
mod pools;
mod standalone;

use std::{env, panic, sync::Mutex, thread};

use eagle_tests::{
    failing_call::{CallFault, CallPlan},
    ports::free_ports,
};

use self::{
    backup::StoreKind::{Bucket, Folder},
    fixture::{Trial, load_function},
    standalone::{NO_POOL, command},
};

/// A name, and a function that panics if the server's behaviour is wrong.
type Scenario = (&'static str, fn(&Trial));

const FLUSH_IN_EXEC: &str =
    "MULTI; FLUSHALL; FT.CREATE new SCHEMA n NUMERIC; HSET a n 1; HSET b n 2; EXEC";
const FLUSH_IN_SCRIPT: &str = "EVAL redis.call('FLUSHDB')redis.call('HSET','a','n',1) 0";

const STANDALONE: &[Scenario] = &[
    ("recover", |trial| standalone::recover(trial, "")),
    ("recover with tiering", |trial| standalone::recover(trial, "--tiering yes --maxmemory 200mb")),
    ("reshard", |trial| standalone::recover(trial, "--shards 1")),
    ("import", standalone::import),
    ("stop", |trial| standalone::stop(trial, "")),
    ("stop without pools", |trial| standalone::stop(trial, NO_POOL)),
    ("flush", |trial| command(trial, "", "FLUSHALL")),
    ("flush one shard", |trial| command(trial, "--shards 1", "FLUSHDB")),
    ("flush in EXEC", |trial| command(trial, "", FLUSH_IN_EXEC)),
    ("flush in a script", |trial| command(trial, "--shards 1", FLUSH_IN_SCRIPT)),
    ("function", |trial| command(trial, "", &load_function("new"))),
    ("index", |trial| command(trial, "", "FT._CREATEIFNX new SCHEMA t TEXT")),
    ("synced write", |trial| command(trial, "--sync always", "MSET a 1 b 2 c 3 d 4")),
    ("save", standalone::save),
    ("cold reads", standalone::cold_reads),
    ("sync replica", |trial| standalone::full_sync(trial, 0)),
    ("sync primary", |trial| standalone::full_sync(trial, 1)),
    ("promote", |trial| standalone::promote(trial, "REPLICAOF NO ONE")),
    ("promote in EXEC", |trial| {
        standalone::promote(trial, "MULTI; REPLICAOF NO ONE; DBSIZE; EXEC");
    }),
];
const BACKUPS: &[Scenario] = &[
    ("back up to a folder", |trial| backup::resume(trial, Folder)),
    ("back up to a bucket", |trial| backup::resume(trial, Bucket)),
    ("restore a folder", |trial| backup::restore(trial, Folder)),
    ("restore a bucket", |trial| backup::restore(trial, Bucket)),
    ("restore if empty", backup::restore_if_empty),
];
const GROUPS: &[Scenario] = &[
    ("group forms", group::form),
    ("group rejoins", group::rejoin),
    ("group fails over", group::fail_over),
    ("group finalizes", group::finalize),
];

/// Trials mostly wait.
const PARALLEL_TRIALS: usize = 4;

fn run_trial(run: fn(&Trial), port: u16, fault: Option<&CallFault>) -> CallPlan {
    let trial = Trial { plan: CallPlan::new(fault), port };
    run(&trial);
    trial.plan
}

/// Runs up to `count` trials of each scenario. Returns a line for each scenario.
fn sweep(scenarios: &[Scenario], count: usize) -> String {
    let [selection, seed] =
        ["EAGLE_CALLS", "EAGLE_SEED"].map(|name| env::var(name).unwrap_or_default());
    let count = env::var("EAGLE_ROUNDS").map_or(count, |text| text.parse().expect("a number"));
    let ports = [(); PARALLEL_TRIALS].map(|()| free_ports(3));
    let (mut lines, mut has_failed) = (Vec::new(), false);
    for &(name, run) in scenarios {
        let prefix = format!("{name}: ");
        if !selection.split(',').any(|it| prefix.starts_with(it) || it.starts_with(&prefix)) {
            continue;
        }
        let mut faults = run_trial(run, ports[0], None).faults();
        assert!(!faults.is_empty(), "{name} makes no call");
        faults.retain(|fault| {
            selection.split(',').any(|it| format!("{prefix}{fault}").starts_with(it))
        });
        // Unlike a shuffle, this draws the same trials if a background thread adds a call.
        faults.sort_by_cached_key(|fault| {
            let checksum = crc32fast::hash(format!("{seed}{prefix}{fault}").as_bytes());
            fastrand::Rng::with_seed(checksum.into()).u64(..)
        });
        let (queue, results) = (Mutex::new(faults.iter().take(count)), Mutex::new(Vec::new()));
        let work = |port| {
            for fault in std::iter::from_fn(|| queue.lock().unwrap().next()) {
                let result = panic::catch_unwind(|| run_trial(run, port, Some(fault)).has_fired());
                results.lock().unwrap().push((fault, result.ok()));
            }
        };
        thread::scope(|scope| drop(ports.map(|port| scope.spawn(move || work(port)))));
        let results = results.into_inner().unwrap();
        let fired = results.iter().filter(|(_, result)| *result == Some(true)).count();
        lines.push(format!(
            "{prefix}{} of {} trials, {fired} met their fault",
            results.len(),
            faults.len()
        ));
        for (fault, _) in results.iter().filter(|(_, result)| result.is_none()) {
            lines.push(format!("FAILED: EAGLE_CALLS='{prefix}{fault}'"));
            has_failed = true;
        }
    }
    assert!(!has_failed, "{}", lines.join("\n"));
    lines.join("\n")
}

#[test]
fn the_calls_that_data_depends_on_may_fail() {
    // No sample may miss these.
    let port = free_ports(3);
    for (name, call, nth, kills) in [
        ("promote", "write data/eagle.role.#.tmp", 1, false),
        ("promote in EXEC", "write data/eagle.role.#.tmp", 1, false),
        ("recover", "stat data/shard-01.stage", 1, false),
        ("recover", "sync data/shard-01.pool", 1, false),
        ("stop", "write data/shard-01.pool", 1, false),
        ("stop without pools", "write data/snapshots/dump.rdb.new", 1, false),
        ("flush", "sync data", 1, true),
        ("flush", "remove data/eagle.search", 1, true),
        ("flush in EXEC", "sync data", 1, true),
        ("flush in EXEC", "rename data/eagle.search-pending-*", 1, true),
        ("flush in a script", "sync data", 1, true),
        ("flush in a script", "rename data/eagle.search-pending-*", 1, true),
        // The log's thread, after a probe, and that of a DNS lookup.
        ("recover", "create thread", 2, false),
        ("restore a bucket", "create thread", 1, false),
        ("function", "sync data", 1, false),
        ("sync replica", "create thread", 2, false),
        ("cold reads", "read data/shard-00.pool", 1, false),
        ("back up to a folder", "read data/eagle.backup", 1, false),
        ("restore a folder", "stat store/#-#/#-#.segment", 1, false),
    ] {
        let fault = CallFault { call: call.to_owned(), nth, kills };
        println!("{name}: {fault}");
        let (_, run) = STANDALONE.iter().chain(BACKUPS).find(|it| it.0 == name).unwrap();
        assert!(run_trial(*run, port, Some(&fault)).has_fired());
    }
}

#[test]
#[ignore = "slow"]
fn a_sample_of_the_calls_may_fail() {
    // Groups take most time, so it has only their first scenario.
    println!("{}", sweep(&[STANDALONE, BACKUPS, &GROUPS[..1]].concat(), 1));
}

#[test]
#[ignore = "long: thousands of starts"]
fn each_call_of_a_standalone_server_may_fail() {
    println!("{}", sweep(STANDALONE, usize::MAX));
}

#[test]
#[ignore = "long: thousands of starts"]
fn each_call_of_a_backup_may_fail() {
    println!("{}", sweep(BACKUPS, usize::MAX));
}

#[test]
#[ignore = "long: forms a thousand groups"]
fn each_call_of_a_group_may_fail() {
    println!("{}", sweep(GROUPS, usize::MAX));
}

//! Who may write to a backup: copies, empty servers, restores and wrong clocks.

use std::{fs, sync::Arc, thread, time::Duration};

use eagle_node::backup::format_time;
use eagle_tests::{
    clock::TestClock,
    first_seeds,
    process::{ServerProcess, run_eagledb},
    rounds,
    wait::{wait_for, wait_until},
};
use serde_json::Value as Json;
use tempfile::TempDir;

use super::fixture::{
    TestStore, await_state, await_upload, call, copy_dir, new_dir, next_ms, run, stop,
};

const MINUTE: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug)]
enum IdentityFault {
    Crash,
    /// The primary is lost with its folder, and a replica is promoted.
    LostHost,
    /// It starts without its folder: first as a foreign server, and then with `restore-if-empty`.
    EmptyRestart,
    /// A server with the same options runs beside it, on a copy of its folder or on a restore.
    Copy,
    Drill,
    ClockAhead,
    ClockBack,
}

/// Copies a running server's folder, as a snapshot of its volume does.
fn copy_volume(server: &ServerProcess) -> Arc<TempDir> {
    let copy = new_dir();
    server.signal("STOP");
    copy_dir(server.dir(), copy.path());
    server.signal("CONT");
    copy
}

/// Returns the primary after the fault.
fn inject(
    fault: IdentityFault,
    store: &TestStore,
    clock: &TestClock,
    primary: ServerProcess,
) -> ServerProcess {
    let run_foreign = |dir: &Arc<TempDir>| {
        let server = store.start(dir, "--backup-retention 1 --restore-if-empty no", "foreign");
        run(server.address(), "FLUSHALL");
        store.start(&stop(server, "TERM"), "", "foreign");
    };
    match fault {
        IdentityFault::Crash => return store.start(&stop(primary, "KILL"), "", "ok"),
        IdentityFault::LostHost => {
            let options =
                format!("--replicaof 127.0.0.1 {} --restore-if-empty yes", primary.port());
            let replica = store.start(&new_dir(), &options, "standby");
            wait_until("the sync", || call(replica.address(), "INFO").contains("link_status:up"));
            note_point(store, clock, &primary);
            run(primary.address(), "SELECT 1; INCR unuploaded; WAIT 1 0");
            stop(primary, "KILL");
            clock.advance(MINUTE);
            run(replica.address(), "REPLICAOF NO ONE");
            await_state(replica.address(), "ok");
            return replica;
        }
        IdentityFault::EmptyRestart => {
            let digest = call(primary.address(), "DEBUG DIGEST");
            stop(primary, "KILL");
            run_foreign(&new_dir());
            let restored = store.start(&new_dir(), "--restore-if-empty yes", "ok");
            assert_eq!(call(restored.address(), "DEBUG DIGEST"), digest);
            return restored;
        }
        IdentityFault::Copy => run_foreign(&copy_volume(&primary)),
        IdentityFault::Drill => run_foreign(&store.restore_dir(&[]).0),
        IdentityFault::ClockAhead => clock.advance(30 * 24 * 60 * MINUTE),
        IdentityFault::ClockBack => {
            let before = current_timeline(&primary);
            clock.set_back(10 * MINUTE);
            wait_until("a new timeline", || current_timeline(&primary) != before);
        }
    }
    primary
}

fn current_timeline(server: &ServerProcess) -> String {
    let log = server.log();
    let lines = log.lines().filter(|line| line.contains("The backup "));
    let mut ids = lines.filter_map(|line| line.split_once("the timeline "));
    ids.next_back().map(|(_, id)| id.to_owned()).unwrap_or_default()
}

/// Writes, and waits until `list` shows the time after that. Returns its timeline, time and digest.
fn note_point(store: &TestStore, clock: &TestClock, server: &ServerProcess) -> [String; 3] {
    run(server.address(), "MULTI; INCR a; RPUSH b x; EXEC; SELECT 1; INCR c");
    clock.advance(MINUTE);
    let (time, digest) = (format_time(clock.now_ms()), call(server.address(), "DEBUG DIGEST"));
    run(server.address(), "PUBLISH tick 1");
    let timeline = wait_for(|| {
        thread::sleep(Duration::from_millis(200));
        let (listed, id) = (store.tool("list", &["--json"]).1, current_timeline(server));
        let ranges: Vec<Json> = serde_json::from_str(&listed).expect("JSON");
        let covers = |it: &Json| it["timeline"] == id && it["until"].as_str() >= Some(&time);
        if ranges.iter().any(covers) { Ok(id) } else { Err(listed + &server.log()) }
    });
    [timeline, time, digest]
}

#[test]
fn each_listed_point_survives_random_losses_copies_and_clock_steps() {
    // The retention never passes by the store's clock. The latest data is always the primary's.
    use IdentityFault::{ClockAhead, ClockBack, Copy, Crash, Drill, EmptyRestart, LostHost};
    for seed in first_seeds(1, 0..4) {
        let (mut store, clock) = (TestStore::new(), TestClock::new());
        store.variables = clock.variables().map(|(name, value)| (name.into(), value.into())).into();
        clock.advance(24 * 60 * MINUTE);
        let mut faults = [Crash, LostHost, EmptyRestart, Copy, Drill, ClockAhead, ClockBack]
            .repeat(rounds(1, 3));
        fastrand::Rng::with_seed(seed).shuffle(&mut faults);
        let mut primary = store.start(&new_dir(), "", "ok");
        let mut points = vec![note_point(&store, &clock, &primary)];
        for &fault in &faults {
            primary = inject(fault, &store, &clock, primary);
            let point = note_point(&store, &clock, &primary);
            assert_eq!(call(store.restore("").address(), "DEBUG DIGEST"), point[2], "{fault:?}");
            points.push(point);
        }
        stop(primary, "TERM");
        store.lines("verify", &[]);
        for [timeline, time, digest] in points {
            let restored = store.restore_with(&["--timeline", &timeline, "--until", &time]);
            assert_eq!(call(restored.address(), "DEBUG DIGEST"), digest, "{time} of {faults:?}");
        }
    }
}

#[test]
fn a_named_or_detached_copy_is_foreign_even_while_the_original_is_down() {
    // Without either, it could not be told from the original.
    let store = TestStore::new();
    let dir = stop(store.start(&new_dir(), "--deployment-name shop", "ok"), "TERM");
    let [named, detached] = [new_dir(), new_dir()];
    for copy in [&named, &detached] {
        copy_dir(dir.path(), copy.path());
    }
    store.start(&named, "--deployment-name staging", "foreign");
    assert_eq!(
        run_eagledb(&["cluster", "detach", "--dir", detached.path().to_str().unwrap()]).0,
        0
    );
    store.start(&detached, "--deployment-name shop", "foreign");
    store.start(&dir, "--deployment-name shop", "ok");
    assert_eq!(store.objects("rdb").len(), 1);
}

#[test]
fn a_promoted_replica_has_the_backup_only_once_its_primary_follows_it() {
    // The promotion is a test at first, and then becomes a failover.
    let store = TestStore::new();
    let old = store.start(&new_dir(), "", "ok");
    let new = store.start(&new_dir(), &format!("--replicaof 127.0.0.1 {}", old.port()), "standby");
    wait_until("the sync", || call(new.address(), "INFO").contains("link_status:up"));
    run(new.address(), "REPLICAOF NO ONE; SET writer new");
    await_state(new.address(), "foreign");
    run(old.address(), "SET writer old");
    await_upload(old.address());
    assert_eq!(call(store.restore("").address(), "GET writer"), "old");
    let options = format!("--replicaof 127.0.0.1 {}", new.port());
    let _old = store.start(&stop(old, "TERM"), &options, "standby");
    await_state(new.address(), "ok");
    assert_eq!(call(store.restore("").address(), "GET writer"), "new");
}

#[test]
fn a_spool_outlasts_a_change_of_the_url() {
    // The first store is down, so the server gets another for a while.
    let (store, other) = (TestStore::new(), TestStore::new());
    let server = store.start(&new_dir(), "", "ok");
    store.set_reachable(false);
    run(server.address(), "SET spooled 1");
    await_state(server.address(), "failing");
    let dir = stop(other.start(&stop(server, "TERM"), "", "ok"), "TERM");
    store.set_reachable(true);
    stop(store.start(&dir, "", "ok"), "TERM");
    store.position_of("spooled");
}

#[test]
fn an_empty_server_waits_for_the_store_and_prefers_its_own_backup() {
    // Its configuration ignores AOFs. A second deployment begins with a time of the first.
    let (store, staging) = (TestStore::new(), TestStore::new());
    let options = "--restore-if-empty yes --appendonly no --appenddirname other";
    let server = store.start(&new_dir(), options, "ok");
    run(server.address(), "SET a 1");
    let until = next_ms();
    run(server.address(), "SET a 5");
    stop(server, "TERM");
    store.set_reachable(false);
    let dir = new_dir();
    let server = thread::scope(|scope| {
        let starting = scope.spawn(|| store.start(&dir, options, "ok"));
        wait_until("a retry", || {
            fs::read_to_string(dir.path().join("log")).is_ok_and(|log| log.contains("empty waits"))
        });
        store.set_reachable(true);
        starting.join().unwrap()
    });
    assert_eq!(call(server.address(), "GET a"), "5");
    wait_until("the files are removed", || !dir.path().join("appendonlydir").exists());
    for expected in ["Integer(2)", "Integer(3)"] {
        let options = format!("{options} --restore-url {} --restore-until {until}", store.url);
        let server = staging.start(&new_dir(), &options, "ok");
        assert_eq!(call(server.address(), "INCR a"), expected);
        await_upload(server.address());
    }
}

#[test]
fn only_a_backup_without_keys_follows_its_server_to_other_data() {
    // The server moves in by REPLICAOF, and restarts meanwhile. A key counts even if it is deleted.
    let source = ServerProcess::eagledb(&[]);
    run(source.address(), "SET moved in");
    for (writes, state) in [("FLUSHALL", "ok"), ("SET own 1; DEL own", "foreign")] {
        let store = TestStore::new();
        let server = store.start(&new_dir(), "", "ok");
        run(server.address(), writes);
        await_upload(server.address());
        run(server.address(), &format!("REPLICAOF 127.0.0.1 {}", source.port()));
        wait_until("the sync", || call(server.address(), "INFO").contains("link_status:up"));
        let options = format!("--replicaof 127.0.0.1 {}", source.port());
        let server = store.start(&stop(server, "TERM"), &options, "standby");
        wait_until("the link", || call(server.address(), "INFO").contains("link_status:up"));
        run(server.address(), "REPLICAOF NO ONE");
        await_state(server.address(), state);
        let restored = store.restore_with(&[]);
        assert_eq!(call(restored.address(), "GET moved") == "in", state == "ok");
    }
}

//! The scenarios of a server without a group: starts, stops, commands and roles.

use std::fs;

use eagle_tests::wait::wait_until;

use super::fixture::{Trial, TrialNode};

pub(super) const NO_POOL: &str = "--pool none --save 3600 1";

/// A start refuses or has all data, and the next one has it in any case.
pub(super) fn check_start(trial: &Trial, node: &mut TrialNode<'_>, wanted: &str) {
    if trial.plan.armed(|| node.try_restart()) {
        node.await_with_restarts("a reply", |node| {
            node.contents().inspect(|found| assert_eq!(found, wanted)).is_ok()
        });
        node.await_recovery();
    }
    node.restart();
    node.assert_has(wanted);
}

/// A start with further options after a crash, with a checkpoint and staged writes.
pub(super) fn recover(trial: &Trial, options: &str) {
    let mut node = trial.filled_node(0, "");
    node.stop();
    node.restart();
    node.write("staged");
    let wanted = node.contents().unwrap();
    node.kill();
    node.options += options;
    check_start(trial, &mut node, &wanted);
}

pub(super) fn import(trial: &Trial) {
    let mut node = trial.filled_node(0, NO_POOL);
    let wanted = node.contents().unwrap();
    node.stop();
    node.options.clear();
    check_start(trial, &mut node, &wanted);
}

/// The exit code tells whether all is saved. After a cancelled stop, Ctrl-C saves too.
pub(super) fn stop(trial: &Trial, options: &str) {
    let mut node = trial.filled_node(0, options);
    let wanted = node.contents().unwrap();
    trial.plan.armed(|| {
        node.signal("TERM");
        node.await_or_exit("the stop", |node| node.log().contains("Another signal starts"));
    });
    if node.exit_status().is_none() {
        node.call("SET resumed 1; DEL resumed").unwrap();
        node.signal("INT");
    }
    match node.await_exit().code() {
        Some(code) => assert_eq!(code != 0, node.log().contains("pool failed")),
        None if options == NO_POOL => return node.restart(),
        None => {}
    }
    node.restart();
    node.assert_has(&wanted);
}

/// An idempotent command is stored if it succeeds. Otherwise it changes nothing, or after a crash
/// all or nothing.
pub(super) fn command(trial: &Trial, options: &str, line: &str) {
    let mut node = trial.filled_node(0, options);
    let before = node.contents().unwrap();
    let reply = trial.plan.armed(|| node.call(line));
    let seen = node.contents();
    let is_healthy = node.reports("persistence", "aof_last_write_status:ok")
        && !node.log().contains("pool failed");
    // The probe syncs the pools, which would hide a reply that has come too early.
    if reply.is_err() || !is_healthy {
        node.await_recovery();
    }
    node.restart();
    let found = node.contents().unwrap();
    node.call(line).unwrap();
    let after = node.contents().unwrap();
    assert_ne!(before, after);
    match reply {
        Ok(_) => assert_eq!(found, after),
        Err(error) if is_healthy => assert_eq!([&seen.unwrap(), &found], [&before; 2], "{error}"),
        Err(_) => assert!(found == before || found == after, "it is half done: {found}"),
    }
    node.restart();
    node.assert_has(&after);
}

/// No snapshot replaces a file that the server has not loaded.
pub(super) fn save(trial: &Trial) {
    let mut node = trial.filled_node(0, "");
    fs::write(node.path("data/dump.rdb"), "foreign").unwrap();
    let wanted = node.contents().unwrap();
    let saves = |node: &TrialNode<'_>| {
        // A start refuses that file, and tells the operator to move it.
        if node.log().contains("was put here") {
            drop(fs::rename(node.path("data/dump.rdb"), node.path("data/moved")));
        }
        node.call("SAVE").is_ok()
    };
    trial.plan.armed(|| node.await_with_restarts("a snapshot", saves));
    node.await_recovery();
    node.kill();
    let files = Vec::from_iter(fs::read_dir(node.path("data")).unwrap().flatten());
    assert!(files.iter().any(|file| fs::read(file.path()).is_ok_and(|bytes| bytes == b"foreign")));
    // Without pools, it only starts in a folder that has none.
    for file in files {
        let name = file.file_name().into_string().unwrap();
        if name.starts_with("shard-") || name == "eagle.pools" {
            fs::remove_file(file.path()).unwrap();
        }
    }
    node.options = format!("{NO_POOL} --load-snapshot snapshots/dump.rdb");
    node.restart();
    node.assert_has(&wanted);
}

/// One failed read of cold records fails no command, and damages no key.
pub(super) fn cold_reads(trial: &Trial) {
    let mut node = trial.filled_node(0, "--tiering yes --maxmemory 200mb --scrub-mb-per-second 0");
    let reads: Vec<_> = (0..16).map(|nth| format!("HGET node0:{nth} n")).collect();
    node.call("FT.DROPINDEX node0").unwrap();
    let wanted = node.call(&reads.join("; ")).unwrap();
    node.stop();
    node.restart();
    match trial.plan.armed(|| node.call(&reads.join("; "))) {
        Ok(found) => assert_eq!(found, wanted),
        Err(error) => node.await_or_exit(&error, |node| node.log().contains("pool failed")),
    }
    node.await_with_restarts("no damage", |node| {
        node.reports("persistence", "eagle_damaged_keys:0")
    });
}

fn is_linked(node: &TrialNode<'_>) -> bool {
    node.reports("replication", "master_link_status:up")
}

/// A full sync ends with the primary's data. The fault is on the replica if that is number 0.
pub(super) fn full_sync(trial: &Trial, replica: usize) {
    let mut nodes = [0, 1].map(|number| trial.filled_node(number, ""));
    let primary = &nodes[1 - replica];
    let (wanted, line) =
        (primary.contents().unwrap(), format!("REPLICAOF 127.0.0.1 {}", primary.port));
    let ([faulty, other], mut is_requested) = (&mut nodes, false);
    trial.plan.armed(|| {
        faulty.await_with_restarts("the link", |faulty| {
            let replica = if replica == 0 { faulty } else { &*other };
            is_requested = is_requested || replica.call(&line).is_ok();
            is_linked(replica)
        });
    });
    nodes[1 - replica].kill();
    nodes[replica].restart();
    assert!(nodes[replica].reports("replication", "role:slave"));
    nodes[replica].assert_has(&wanted);
}

/// A promotion that is acknowledged survives a restart, and one that is refused has no effect.
pub(super) fn promote(trial: &Trial, lines: &str) {
    let primary = trial.filled_node(1, "");
    let mut node = trial.node(0, &format!("--replicaof 127.0.0.1 {}", primary.port));
    node.restart();
    wait_until("the link", || is_linked(&node));
    let role = match trial.plan.armed(|| node.call(lines)) {
        Ok(_) => "role:master",
        Err(error) if error == "closed" => return node.restart(),
        Err(_) => "role:slave",
    };
    node.await_with_restarts(role, |node| node.reports("replication", role));
    node.restart();
    assert!(node.reports("replication", role));
}

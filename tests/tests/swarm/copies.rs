//! Replicas, snapshots and backups must have the state that the primary had.

use std::{fs, process::Command, time::Duration};

use eagle_resp::RespValue;
use eagle_tests::{clock::TestClock, process::eagledb_path};

use crate::{
    Checked,
    connection::{Connection, wait_for},
    deployment::Deployment,
    history::OperationRecord,
    node::Node,
    operation::Operation,
    replies::{self, Permit},
    statistics,
};

/// The audits at the end of a round.
pub(crate) struct RoundAudits {
    pub wall_ms: u64,
    pub records: Vec<OperationRecord>,
}

/// Whether snapshots and backups have what this audit reads. They have no users.
fn is_saved(audit: &Operation) -> bool {
    !audit.commands[0].has_word("ACL")
}

/// Repeats an audit on a copy, and describes a difference.
fn difference(connection: &mut Connection, audit: &OperationRecord) -> Option<String> {
    let (operation, wanted) = (&audit.operation, audit.result.as_ref().expect("a reply"));
    let Some(got) = connection.run(operation) else { return Some("no reply".into()) };
    match replies::first_refusal(&got) {
        // Another replication group has this cell.
        Some(RespValue::Error(line)) if line.starts_with(b"MOVED") => None,
        Some(refusal) => Some(replies::show(refusal)),
        None => {
            let [got, wanted] = [&got, wanted].map(|result| replies::comparable(operation, result));
            replies::difference(operation, &got, &wanted)
        }
    }
}

/// Waits until each node gives the same audits.
pub(crate) fn check_replicas(it: &mut Deployment<'_>, audits: &RoundAudits) -> Checked {
    for index in it.all().filter(|_| it.hosts.len() > 1).collect::<Vec<_>>() {
        let mut left = Vec::from_iter(&audits.records);
        wait_for(|| {
            it.supervise()?;
            let Some(mut connection) = Connection::open(it.node(index).port, it.recipe.protocol())
            else {
                return Ok(Err(format!("a replica differs: n{index} is down")));
            };
            if it.recipe.is_cluster() {
                connection.call("READONLY");
            }
            while let Some(audit) = left.last() {
                if let Some(difference) = difference(&mut connection, audit) {
                    return Ok(Err(format!("a replica differs: {difference}\non n{index}")));
                }
                left.pop();
            }
            Ok(Ok(()))
        })?;
        statistics::count("audited nodes");
    }
    Ok(())
}

/// Starts a server on the files in the folder of `spare`, at a time of the wall clock.
fn open_copy(it: &mut Deployment<'_>, spare: &mut Node, wall_ms: u64) -> Checked<Connection> {
    let own = format!("admin-port 0\nspin-us 0\npin-cores no\nshards {}", it.rng.u8(1..4));
    spare.write_config(&[it.shared_config.clone(), vec![own]].concat());
    let clock = TestClock::new();
    clock.set(wall_ms);
    spare.start(&eagledb_path(), &clock, &[]);
    spare.await_connection(it.recipe.protocol())
}

/// Audits the snapshot of this round. Each audit is a read at some time while it was taken.
pub(crate) fn audit_snapshot(
    it: &mut Deployment<'_>,
    spare: &mut Node,
    audits: &RoundAudits,
) -> Checked<Vec<OperationRecord>> {
    let Some(interval) = it.snapshot.take() else { return Ok(Vec::new()) };
    spare.wipe();
    fs::rename(it.top.join("dump.rdb"), spare.dir.join("dump.rdb")).expect("a writable folder");
    let mut connection = open_copy(it, spare, audits.wall_ms)?;
    let operations = audits.records.iter().map(|audit| audit.operation.clone()).filter(is_saved);
    let records = operations.map(|operation| {
        let result = connection.run(&operation).ok_or("a server on a snapshot has ended")?;
        // Its parts may find their places in the order apart from each other.
        Ok(OperationRecord::single(Operation { ends_audit: false, ..operation }, interval, result))
    });
    let records = records.collect();
    spare.kill();
    statistics::count("audited snapshots");
    records
}

/// Restores the backup to the ends of some rounds. `permits` are those of all rounds.
pub(crate) fn check_backup(
    it: &mut Deployment<'_>,
    spare: &mut Node,
    rounds: &[RoundAudits],
    permits: &[Permit],
) -> Checked {
    // The backup records a time only together with a write.
    let until_ms = it.clock.now_ms();
    it.wait_until("the backup does not advance", |it| {
        it.clock.advance(Duration::from_millis(1));
        let primary = it.primary();
        let uploaded = it.info(primary, "persistence", "eagle_backup_until_ms");
        it.accepts_writes() && uploaded.and_then(|it| it.parse::<u64>().ok()) >= Some(until_ms)
    })?;
    let earlier = it.rng.usize(..rounds.len());
    for audits in [&rounds[earlier], &rounds[rounds.len() - 1]] {
        spare.wipe();
        let mut restore = Command::new(eagledb_path());
        restore.args(["backup", "restore", &it.backup_url()]).arg(&spare.dir);
        // While the clock stands still, each snapshot advances the time of the backup a little.
        restore.args(["--until", &(audits.wall_ms + 50).to_string()]).envs(it.clock.variables());
        let output = restore.output().expect("the program exists");
        let message = String::from_utf8_lossy(&output.stderr);
        // A crash ends a timeline, and the time until the next one is not covered.
        if output.status.code() == Some(1)
            && message.contains("cover")
            && permits.contains(&Permit::Outage)
        {
            statistics::count("times that no backup covers");
            continue;
        }
        if !output.status.success() {
            return Err(format!("a restore has failed: {message}"));
        }
        let mut connection = open_copy(it, spare, audits.wall_ms)?;
        let mut saved = audits.records.iter().filter(|audit| is_saved(&audit.operation));
        if let Some(difference) = saved.find_map(|audit| difference(&mut connection, audit)) {
            return Err(format!("a restore differs: {difference}\nat {} ms", audits.wall_ms));
        }
        spare.kill();
        statistics::count("audited restores");
    }
    Ok(())
}

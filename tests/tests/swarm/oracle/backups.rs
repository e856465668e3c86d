//! A continuous backup must restore the state that the cells had at the time.

use std::{fs, path::PathBuf, process::Command, thread, time::Duration};

use eagle_resp::RespValue;
use eagle_tests::{process::eagledb_path, wait::TIMEOUT};

use crate::{
    RuleResult,
    cell::TAGS,
    deployment::{SKEW_MS_MAX, WorldServers},
    events::operators,
    node::NodeProcess,
    operation::{CellCommand, CellOperation},
    oracle::{
        copies::{RoundAudits, difference, is_saved, open_copy},
        history::OperationRecord,
        replies::{self, PermittedFailure},
    },
    statistics,
};

/// How far an undisturbed backup may lag: `backup-interval`, and much time for the upload.
const LAG_MAX: Duration = Duration::from_secs(8);
/// So many keys take several calls of `MIGRATE`.
const MOVED_KEYS: usize = 40;

/// Waits until the backup of each primary has reached the present.
pub(crate) fn await_backup(it: &mut WorldServers<'_>, limit: Duration) -> RuleResult {
    it.advance_clocks(if it.recipe.has("clock-skew") { SKEW_MS_MAX } else { 0 });
    let until_ms = it.wall_ms;
    it.wait_at_most(limit, "a backup lags", |it| {
        it.advance_clocks(1);
        let primaries = Vec::from_iter(it.all().filter(|index| it.is_primary(*index)));
        let has_uploaded = |index: &usize| {
            // The backup records a time only together with a write. These reach each third of the
            // slots, and never migrate.
            ["f", "g", "d"]
                .iter()
                .for_each(|key| drop(it.node(*index).ask(&format!("SET {key} 1"))));
            let uploaded = it.info(*index, "persistence", "eagle_backup_until_ms");
            uploaded.and_then(|it| it.parse::<u64>().ok()) >= Some(until_ms)
        };
        !primaries.is_empty() && primaries.iter().filter(|it| !has_uploaded(it)).count() == 0
    })
}

/// Restores the backup to the ends of some rounds. `permits` are those of all rounds.
pub(crate) fn check_backup(
    it: &mut WorldServers<'_>,
    spare: &mut NodeProcess,
    rounds: &[RoundAudits],
    permits: &[PermittedFailure],
) -> RuleResult {
    let is_calm = !it.round.permits.contains(&PermittedFailure::Outage);
    await_backup(it, if is_calm { LAG_MAX } else { TIMEOUT })?;
    run_tool(it, &["verify", &it.backup_url()])
        .map_err(|message| format!("a backup fails its verification: {message}"))?;
    let (last, is_skewed) = (rounds.len() - 1, it.recipe.has("clock-skew"));
    let earlier = (0..if is_skewed { 3 } else { 1 }).map(|_| it.rng.usize(last / 3..last));
    for number in Vec::from_iter(earlier.chain([last])) {
        // While the clock stands still, each snapshot advances the time of the backup a little.
        let until_ms = rounds[number].wall_ms + if is_skewed { SKEW_MS_MAX } else { 50 };
        if let Err(message) = restore(it, until_ms) {
            // A crash ends a timeline, and the time until the next one is not covered.
            if message.contains("not cover")
                && permits.contains(&PermittedFailure::Outage)
                && number < last
            {
                statistics::count("times that no backup covers");
                continue;
            }
            return Err(format!("a restore has failed: {message}"));
        }
        // With skewed clocks, a group may have later rounds too. Those leave some cells alone.
        let finished = rounds[..=number].iter().flat_map(|round| &round.final_records);
        let audits = match is_skewed {
            true if it.recipe.has("flushes") => Vec::new(),
            true => Vec::from_iter(finished),
            false => Vec::from_iter(&rounds[number].records),
        };
        check_restored(it, spare, audits, rounds[number].wall_ms)?;
        statistics::count("audited restores");
    }
    Ok(())
}

/// Moves slots in both ways while the clocks advance, and restores drawn moments of that time.
pub(crate) fn check_migrations(it: &mut WorldServers<'_>, spare: &mut NodeProcess) -> RuleResult {
    for is_atomic in [false, true] {
        let is_possible = operators::can_move_keys(it);
        let Some(drawn @ (slot, source, target)) = operators::draw_move(it).filter(|_| is_possible)
        else {
            continue;
        };
        let tag = TAGS.iter().find(|row| row.1 == slot).expect("a tag").0;
        let keys = Vec::from_iter((0..MOVED_KEYS).map(|number| format!("{tag}moved{number}")));
        it.insist(source, &format!("MSET {} 1", keys.join(" 1 ")))?;
        await_backup(it, TIMEOUT)?;
        it.advance_clocks(SKEW_MS_MAX + 7);
        let start_ms = it.wall_ms;
        let mut pause = |it: &mut WorldServers<'_>| {
            // The backup stamps a write when it polls, which takes real time.
            thread::sleep(Duration::from_millis(40));
            let step_ms = it.rng.u64(1..50);
            it.advance_clocks(step_ms);
        };
        if is_atomic {
            it.insist(target, &format!("CLUSTER MIGRATION IMPORT {slot} {slot}"))?;
            it.wait_until("a migration does not end", |it| {
                pause(it);
                operators::owner(it, slot) == Some(target)
            })?;
        } else {
            operators::move_keys(it, drawn, &mut pause)?;
        }
        pause(it);
        let moments = [(); 2].map(|()| it.rng.u64(start_ms..it.wall_ms + SKEW_MS_MAX));
        it.advance_clocks(SKEW_MS_MAX + 7);
        await_backup(it, TIMEOUT)?;
        for until_ms in moments {
            restore(it, until_ms).map_err(|message| format!("a restore has failed: {message}"))?;
            check_has_keys(it, spare, &keys, until_ms)?;
            statistics::count("restores during migrations");
        }
        it.insist(target, &format!("DEL {}", keys.join(" ")))?;
    }
    Ok(())
}

fn check_has_keys(
    it: &mut WorldServers<'_>,
    spare: &mut NodeProcess,
    keys: &[String],
    until_ms: u64,
) -> RuleResult {
    let mut missing = keys.to_vec();
    for dir in restored_folders(it) {
        spare.wipe();
        fs::rename(dir, &spare.dir).expect("a writable folder");
        let mut connection = open_copy(it, spare, until_ms)?;
        missing
            .retain(|key| connection.call(&format!("EXISTS {key}")) != Some(RespValue::Integer(1)));
        spare.kill();
    }
    missing.first().map_or(Ok(()), |key| Err(format!("a restore lacks a key: {key} at {until_ms}")))
}

fn restored_folders(it: &WorldServers<'_>) -> Vec<PathBuf> {
    let top = it.top.join("restored");
    let groups = it.all().map(|nth| top.join(nth.to_string())).filter(|dir| dir.exists());
    if it.recipe.is_cluster() { groups.collect() } else { vec![top.clone()] }
}

fn restore(it: &WorldServers<'_>, until_ms: u64) -> RuleResult {
    let dir = it.top.join("restored");
    let _ = fs::remove_dir_all(&dir);
    let (dir, until) = (dir.display().to_string(), until_ms.to_string());
    run_tool(it, &["restore", &it.backup_url(), &dir, "--until", &until])
}

fn run_tool(it: &WorldServers<'_>, args: &[&str]) -> RuleResult {
    let mut tool = Command::new(eagledb_path());
    tool.arg("backup").args(args).envs(it.hosts[0].clock.variables());
    let output = tool.output().expect("the program exists");
    output.status.success().then_some(()).ok_or(String::from_utf8_lossy(&output.stderr).into())
}

/// A cluster has a folder for each group. Each read must get its reply from one of them, since the
/// keys of an open slot are divided.
fn check_restored(
    it: &mut WorldServers<'_>,
    spare: &mut NodeProcess,
    audits: Vec<&OperationRecord>,
    wall_ms: u64,
) -> RuleResult {
    let audits = audits.into_iter().filter(|audit| is_saved(&audit.operation));
    let is_split = it.recipe.has("key-migration");
    let reads = audits.flat_map(|audit| if is_split { split(audit) } else { vec![audit.clone()] });
    let mut left = Vec::from_iter(reads.map(|read| (read, String::new())));
    for dir in restored_folders(it) {
        spare.wipe();
        fs::rename(dir, &spare.dir).expect("a writable folder");
        let mut connection = open_copy(it, spare, wall_ms)?;
        left.retain_mut(|(read, differences)| {
            difference(&mut connection, read).map(|it| *differences += &format!(" {it}")).is_some()
        });
        spare.kill();
    }
    left.first().map_or(Ok(()), |(_, it)| Err(format!("a restore differs:{it}\nat {wall_ms} ms")))
}

/// One record for each command of an audit.
fn split(audit: &OperationRecord) -> Vec<OperationRecord> {
    let results = replies::parts(audit.result.as_ref().expect("a reply"));
    let record = |(command, reply): (&CellCommand, &RespValue)| {
        let operation =
            CellOperation { commands: vec![command.clone()], ..audit.operation.clone() };
        OperationRecord::single(operation, (0, 0), RespValue::Array(vec![reply.clone()]))
    };
    audit.operation.commands.iter().zip(results).map(record).collect()
}

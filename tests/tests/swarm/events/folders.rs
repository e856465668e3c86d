//! What operators do to a data folder, on purpose or by mistake.

use std::{
    fs,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    process::Command,
};

use eagle_tests::{machine::files_below, process::eagledb_path};

use crate::{
    RuleResult,
    connection::wait_for,
    deployment::WorldServers,
    events::{
        faults::{self, EventOverlap, RoundEvent, event},
        operators::{restart, save},
    },
    node::NodeProcess,
    operation::now,
    oracle::{
        history::PermittedLoss,
        replies::{
            self,
            PermittedFailure::{DiskError, Exit, Outage},
        },
    },
    recipe::{ALL, REPLICAS, SINGLE, UNSHARDED, WITH_FAILOVER},
    world::SPARE_PORT_OFFSET,
};

pub(crate) const FOLDER_EVENTS: &[RoundEvent] = &[
    event("moved-folder", UNSHARDED, EventOverlap::First, &[Outage], |it| restart(it, move_folder)),
    event("renamed-folder", ALL, EventOverlap::First, &[Outage, DiskError], rename_folder),
    event("deleted-caches", ALL, EventOverlap::Any, &[Outage], |it| restart(it, delete_caches)),
    event("deleted-pools", SINGLE, EventOverlap::Alone, &[Outage, DiskError], delete_pools),
    event("missing-pools", SINGLE | REPLICAS, EventOverlap::Alone, &[Outage], hide_pools),
    event("other-dir", ALL, EventOverlap::Any, &[], change_dir),
    event("restore-snapshot", SINGLE, EventOverlap::Alone, &[Outage], restore_snapshot),
    event("placed-snapshot", SINGLE, EventOverlap::Alone, &[Outage], place_snapshot),
    event(
        "restore-folder",
        SINGLE | REPLICAS | WITH_FAILOVER,
        EventOverlap::Alone,
        &[Outage],
        restore_folder,
    ),
    event("standalone-run", WITH_FAILOVER, EventOverlap::First, &[Outage], run_standalone),
    event("folder-copy", SINGLE | REPLICAS, EventOverlap::Any, &[], |it| {
        it.copies_folder = true;
        Ok(())
    }),
];

/// Runs a script in a folder, with another path as `$0`.
pub(crate) fn run_shell(dir: &Path, script: &str, other: &Path) {
    let status = Command::new("sh").current_dir(dir).args(["-c", script]).arg(other).status();
    assert!(status.expect("a shell").success(), "{script}");
}

/// The first node imports what a Redis has left, and then keeps that file fit for its return.
pub(crate) fn add_redis_file(it: &mut WorldServers<'_>) {
    it.node(0).wipe();
    let scripts = [
        r"printf 'REDIS0009\376\0\0\3old\0011\377\0\0\0\0\0\0\0\0' >dump.rdb",
        r"printf '*3\r\n$3\r\nSET\r\n$3\r\nold\r\n$1\r\n1\r\n' >appendonly.aof",
    ];
    change_files(it, 0, &scripts);
}

/// Other programs leave entries in the data folders, and in that of the backup.
pub(crate) fn add_stray_files(it: &mut WorldServers<'_>) {
    const FILES: &str = "mkdir -p lost+found .snapshot; echo text >.nfs0001; : >notes.txt";
    for index in it.all() {
        fs::create_dir_all(&it.node(index).dir).expect("a writable folder");
        change_files(it, index, &[FILES]);
    }
    let links = "ln -s loop loop; ln -s missing dangling";
    run_shell(
        &it.top,
        &format!(r#"mkdir -p "$0"; cd "$0"; {FILES}; {links}"#),
        "store/backup".as_ref(),
    );
}

/// Runs one of these scripts in a node's folder, and syncs that. `$0` is a path beside it.
fn change_files(it: &mut WorldServers<'_>, index: usize, scripts: &[&str]) {
    let script = scripts[it.rng.usize(..scripts.len())];
    it.trace(format!("n{index}: {script}"));
    run_shell(&it.node(index).dir, script, &it.node(index).file("old"));
    it.hosts[index].machine.sync(&it.hosts[index].node.dir);
}

pub(crate) fn pools_in(dir: &Path) -> Vec<PathBuf> {
    let mut pools = files_below(dir);
    pools.retain(|path| path.extension().is_some_and(|it| it == "pool"));
    pools
}

/// Overwrites so many bytes in a part of a pool that is in use.
pub(crate) fn damage_pool(it: &mut WorldServers<'_>, dir: &Path, len: usize) {
    let path = it.rng.choice(pools_in(dir)).expect("a pool");
    let bytes = fs::read(&path).expect("a pool");
    let used = bytes.chunks(512).enumerate().filter(|(_, sector)| **sector != [0; 512]);
    let sector = it.rng.choice(Vec::from_iter(used)).expect("a header").0;
    let offset = sector * 512 + it.rng.usize(..=512 - len);
    it.trace(format!("{} is damaged at {offset}", path.display()));
    let file = fs::File::options().write(true).open(path).expect("a pool");
    file.write_all_at(&vec![it.rng.u8(..2) * 0x55; len], offset as u64).expect("a writable file");
}

fn end(it: &mut WorldServers<'_>, index: usize) -> RuleResult {
    it.await_burst();
    if it.rng.bool() { it.kill(index) } else { it.stop(index) }
}

/// Copies the folder as to another disk, with or without its times.
fn move_folder(it: &mut WorldServers<'_>, index: usize) {
    let scripts = [
        r#"rm -rf "$0"; cp -a . "$0"; rm -rf ./*; cp -a "$0"/. ."#,
        r#"rm -rf "$0"; cp -r . "$0"; rm -rf ./*; cp -r "$0"/. ."#,
        r#"rm -rf "$0"; cp -a . "$0"; cp -a "$0"/. ."#,
        "chown -R $(id -u) .",
    ];
    change_files(it, index, &scripts);
}

/// The folder has another name for a while, and the server keeps running.
fn rename_folder(it: &mut WorldServers<'_>) -> RuleResult {
    let victim = it.victim();
    let (dir, other) = (it.node(victim).dir.clone(), it.node(victim).file("renamed"));
    // Snapshots fail, and so do the files of a group. So do writes after `CONFIG SET dir`.
    let must_write = it.recipe.shape() & (SINGLE | REPLICAS) != 0
        && !it.recipe.has_any("save snapshot-interval other-dir")
        && !it.round.permits.contains(&Exit);
    it.await_burst();
    fs::rename(&dir, &other).expect("a writable folder");
    if it.rng.bool() {
        it.ask(victim, &format!("CONFIG SET dir {}", other.display()));
    }
    it.sleep(&[50, 1200, 1200]);
    it.await_burst();
    let refusal = it.ask(victim, "SET probe 1").as_ref().and_then(replies::refusal);
    if must_write && refusal == Some(DiskError) && !dir.exists() {
        return Err(format!("a refusal without a cause: in the renamed folder of n{victim}"));
    }
    // The server may have created the folder again. A stop would wait for its last snapshot.
    it.kill(victim)?;
    let _ = fs::remove_dir_all(&dir);
    fs::rename(other, dir).expect("a writable folder");
    it.start(victim);
    Ok(())
}

/// Deletes some of the files without which a start is only slower.
fn delete_caches(it: &mut WorldServers<'_>, index: usize) {
    for path in files_below(&it.node(index).dir) {
        let name = path.file_name().expect("a name").to_string_lossy();
        let is_cache = name.starts_with("shard")
            && (name.ends_with(".checkpoint") || name.ends_with(".search"));
        if (is_cache || name == "eagle.scrub") && it.rng.bool() {
            fs::remove_file(&path).expect("a writable folder");
        }
    }
}

/// A server whose pools are deleted saves its data when it is stopped, also if they have failed.
fn delete_pools(it: &mut WorldServers<'_>) -> RuleResult {
    it.await_burst();
    // A snapshot that may have a part of a transaction is left to the operator.
    let has_transactions =
        it.recipe.has_any("exec watch scripts opaque-scripts functions lock-holder");
    if it.rng.bool() && !it.recipe.has("pmem") && !has_transactions {
        faults::fail_disk_visibly(it)?;
    }
    run_shell(&it.node(0).dir, "find . -name 'shard-*' -delete || true", &it.top);
    it.sleep(&[0, 50, 1500]);
    it.await_burst();
    it.stop(0)?;
    it.start(0);
    Ok(())
}

/// One pool is missing at a start, or all as with an unmounted volume. The server must refuse to
/// start, and have its data once they are back.
fn hide_pools(it: &mut WorldServers<'_>) -> RuleResult {
    let victim = it.all().find(|index| it.hosts[*index].follows.is_none()).expect("a primary");
    end(it, victim)?;
    let mut pools = pools_in(&it.node(victim).dir);
    it.rng.shuffle(&mut pools);
    if !it.recipe.has("missing-volume") {
        pools.truncate(usize::from(pools.len() > 1));
    }
    let places = Vec::from_iter((0..pools.len()).map(|nth| it.top.join(format!("hidden{nth}"))));
    pools.iter().zip(&places).for_each(|(from, to)| fs::rename(from, to).expect("a pool"));
    if !pools.is_empty() && !is_start_refused(it, victim)? {
        return Err(format!("a start without a pool: {pools:?}"));
    }
    places.iter().zip(&pools).for_each(|(from, to)| fs::rename(from, to).expect("a pool"));
    it.start(victim);
    Ok(())
}

/// Starts a node, and waits until it exits with an error or the deployment takes writes.
fn is_start_refused(it: &mut WorldServers<'_>, index: usize) -> RuleResult<bool> {
    it.start(index);
    let mut is_refused = false;
    wait_for(|| match it.hosts[index].node.take_exit() {
        Some(status) if status.code() == Some(1) => {
            is_refused = true;
            Ok(Ok(()))
        }
        Some(status) => Err(format!("an exit without a cause: {status}")),
        None if it.accepts_writes() => Ok(Ok(())),
        None => Ok(Err("a start does not end".into())),
    })?;
    Ok(is_refused)
}

/// `dir` changes until the next start. The pools must stay where they are.
fn change_dir(it: &mut WorldServers<'_>) -> RuleResult {
    let victim = it.victim();
    let other = it.node(victim).file("other");
    fs::create_dir_all(&other).expect("a writable folder");
    it.await_burst();
    it.ask(victim, &format!("CONFIG SET dir {}", other.display()));
    Ok(())
}

/// The server goes back to a snapshot, in one of the ways that the manual describes.
fn restore_snapshot(it: &mut WorldServers<'_>) -> RuleResult {
    let Some((kept_before, lost_after)) = save(it) else { return it.excuse("SAVE") };
    it.await_burst();
    // Dictionaries and the options of `FT.CONFIG` survive a flush, and count as data.
    let keeps_pools = it.rng.u8(..3) == 0 && !it.recipe.has_any("indexes inspection");
    for line in ["ACL DELUSER app", "FLUSHALL", "FUNCTION FLUSH"].iter().filter(|_| keeps_pools) {
        it.insist(0, line)?;
    }
    it.stop(0)?;
    let scripts: &[&str] = match keeps_pools {
        true => &["mv ../dump.rdb ."],
        false => &[
            "rm -rf ./*; cp ../dump.rdb .",
            "find . -name 'shard-*' -delete; rm -rf eagle.pools snapshots append*; mv ../dump.rdb .",
        ],
    };
    change_files(it, 0, scripts);
    it.round.losses.push(PermittedLoss { kept_before, lost_after, at: now() });
    it.start(0);
    Ok(())
}

/// `dump.rdb` is put back beside pools with later data, as for Redis. The start must load it, or
/// refuse. Then the operator follows either of its advices.
fn place_snapshot(it: &mut WorldServers<'_>) -> RuleResult {
    let Some((kept_before, lost_after)) = save(it) else { return it.excuse("SAVE") };
    it.await_burst();
    // After a crash, only other contents show that the file was replaced.
    it.insist(0, "SET placed 1")?;
    if it.rng.bool() || it.recipe.has("other-dir") {
        it.stop(0)?;
    } else {
        it.insist(0, "SAVE")?;
        it.kill(0)?;
    }
    let scripts = ["mv ../dump.rdb .", "cp ../dump.rdb .", "cp ../dump.rdb .; chown -R $(id -u) ."];
    change_files(it, 0, &scripts);
    let loss = PermittedLoss { kept_before, lost_after, at: now() };
    if is_start_refused(it, 0)? {
        let keeps_pools = it.rng.bool();
        let restore = "find . -name 'shard-*' -delete; rm -rf eagle.pools snapshots append*";
        change_files(it, 0, &[if keeps_pools { "rm dump.rdb" } else { restore }]);
        it.round.losses.extend((!keeps_pools).then(|| PermittedLoss { at: now(), ..loss }));
        it.start(0);
    } else if it.recipe.has_any("flushes eviction") {
        // Only empty pools may be filled.
        it.round.losses.push(loss);
    } else {
        return Err("a placed snapshot is not refused: beside pools with data".into());
    }
    Ok(())
}

/// A node goes back to an earlier copy of its folder. Only a group has the later writes elsewhere.
fn restore_folder(it: &mut WorldServers<'_>) -> RuleResult {
    let victim = it.victim();
    end(it, victim)?;
    let copied = now();
    change_files(it, victim, &[r#"rm -rf "$0"; cp -a . "$0""#]);
    it.start(victim);
    it.heal()?;
    end(it, victim)?;
    let scripts = [
        r#"rm -rf ./*; cp -a "$0"/. ."#,
        r#"tar -cC "$0" . | tar -x"#,
        r#"tar -cC "$0" --exclude '*.checkpoint' . | tar -x"#,
    ];
    // After a resharding, the archive would replace only some of the pools.
    change_files(it, victim, &scripts[..if it.recipe.has("changing-shards") { 1 } else { 3 }]);
    if it.recipe.shape() & WITH_FAILOVER == 0 && it.hosts[victim].follows.is_none() {
        it.round.losses.push(PermittedLoss { kept_before: copied, lost_after: copied, at: now() });
    }
    it.start(victim);
    Ok(())
}

/// A member's folder is used by a standalone server for a while. The group must not take its data.
fn run_standalone(it: &mut WorldServers<'_>) -> RuleResult {
    let victim = it.victim();
    end(it, victim)?;
    let mut alone = NodeProcess::new(&it.top, "alone", it.node(0).port + SPARE_PORT_OFFSET);
    alone.dir.clone_from(&it.node(victim).dir);
    let config = fs::read_to_string(it.node(victim).file("conf")).expect("a configuration");
    let is_kept =
        |line: &&str| ["shards ", "pool ", "pool-dirs "].iter().any(|it| line.starts_with(it));
    let kept = config.lines().filter(is_kept).chain(["admin-port 0", "pin-cores no"]);
    alone.write_config(&Vec::from_iter(kept.map(String::from)));
    alone.start(&eagledb_path(), &it.hosts[victim].clock, &[]);
    alone.await_connection(2)?.call(&format!("DEL own {}", it.live_keys.join(" ")));
    if it.rng.bool() {
        alone.ask("SHUTDOWN");
    }
    drop(alone);
    it.hosts[victim].machine.sync(&it.hosts[victim].node.dir);
    it.start(victim);
    Ok(())
}

/// All volumes are lost, and the nodes restore the backup by themselves.
pub(crate) fn restore_at_start(it: &mut WorldServers<'_>) -> RuleResult {
    it.all().try_for_each(|index| it.kill(index))?;
    it.all().for_each(|index| it.node(index).wipe());
    // A backup has no settings.
    it.hosts.iter_mut().for_each(|host| host.group_settings.clear());
    it.added_config.push("restore-if-empty yes".into());
    it.all().for_each(|index| it.start(index));
    it.heal()
}

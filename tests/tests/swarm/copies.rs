//! Replicas, snapshots and backups must have the state that the primary had.

use std::{fs, process::Command, time::Duration};

use eagle_resp::RespValue;
use eagle_tests::{clock::TestClock, cluster::text, process::eagledb_path};

use crate::{
    Checked,
    connection::{Connection, wait_for},
    deployment::{Deployment, NodeHost},
    folders,
    history::OperationRecord,
    node::Node,
    operation::{Operation, encode_all, words},
    operators::{DOCUMENT_TAGS, DOCUMENTS},
    recipe::{CLUSTER, REPLICATED_CLUSTER, SINGLE},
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
        Some(refusal) => Some(replies::show(refusal)),
        None => {
            let [got, wanted] = [&got, wanted].map(|result| replies::comparable(operation, result));
            replies::difference(operation, &got, &wanted)
        }
    }
}

/// Waits until each node that has a cell gives the same audits.
pub(crate) fn check_replicas(it: &mut Deployment<'_>, audits: &RoundAudits) -> Checked {
    let copies = match it.recipe.shape() {
        SINGLE => return Ok(()),
        CLUSTER => 1,
        REPLICATED_CLUSTER => 2,
        _ => it.hosts.len(),
    };
    let mut left = Vec::from_iter(&audits.records);
    wait_for(|| {
        it.supervise()?;
        let open = |host: &NodeHost| Connection::open(host.node.port, it.recipe.protocol());
        let Some(mut nodes) = it.hosts.iter().map(open).collect::<Option<Vec<_>>>() else {
            return Ok(Err("a replica differs: a node is down".into()));
        };
        nodes
            .iter_mut()
            .filter(|_| it.recipe.is_cluster())
            .for_each(|node| drop(node.call("READONLY")));
        while let Some(audit) = left.last() {
            let mut differences =
                Vec::from_iter(nodes.iter_mut().map(|node| difference(node, audit)));
            let equal = differences.iter().filter(|it| it.is_none()).count();
            // Another replication group has this cell.
            differences
                .iter_mut()
                .for_each(|it| _ = it.take_if(|text| equal >= copies && text.contains("-(MOVED")));
            if let Some((index, difference)) =
                differences.iter().enumerate().find_map(|(index, it)| Some((index, it.as_ref()?)))
            {
                return Ok(Err(format!("a replica differs: {difference}\non n{index}")));
            }
            statistics::add("audits of copies", equal as u64);
            left.pop();
        }
        Ok(Ok(()))
    })
}

/// On each node, a search must count the same documents as a scan, and all nodes the same.
pub(crate) fn check_documents(it: &mut Deployment<'_>) -> Checked {
    if !it.recipe.has("documents") {
        return Ok(());
    }
    let may_lack_index = !it.has_index
        || it.recipe.has_any("flushes restore-snapshot restore-folder unsynced-power-loss");
    let tags = Vec::from_iter((0..DOCUMENT_TAGS).map(|tag| format!("t{tag}")));
    let searches = tags.iter().map(|tag| format!("FT.SEARCH docs @t:{{{tag}}} LIMIT 0 0"));
    let reads = (0..DOCUMENTS).map(|nth| format!("HGET doc:{nth} t"));
    let requests = Vec::from_iter(searches.chain(reads).map(|line| words(&line)));
    let scan = |node: &Node| {
        let replies = Connection::open(node.port, 2)
            .and_then(|mut it| it.exchange(&encode_all(&requests), requests.len()));
        let mut found = replies.ok_or("a node is down")?;
        let documents = found.split_off(tags.len());
        for (tag, found) in tags.iter().zip(found) {
            let count = documents.iter().filter(|it| text(it) == *tag).count() as i64;
            let is_missing = matches!(found, RespValue::Error(_)) && may_lack_index;
            if !is_missing && replies::parts(&found) != [RespValue::Integer(count)] {
                return Err(format!(
                    "a search differs from a scan: {} instead of {count} on {}",
                    replies::show(&found),
                    node.name
                ));
            }
        }
        Ok(documents)
    };
    wait_for(|| {
        it.supervise()?;
        let scans: Checked<Vec<_>> = it.hosts.iter().map(|host| scan(&host.node)).collect();
        let differ = |scans: Vec<_>| scans.windows(2).any(|pair| pair[0] != pair[1]);
        Ok(scans.and_then(|scans| {
            if differ(scans) { Err("a replica differs: in documents".into()) } else { Ok(()) }
        }))
    })
}

/// Audits a snapshot of the primary's volume. With a bad byte in it, the start or a read may fail,
/// but no reply may be wrong.
pub(crate) fn check_folder(
    it: &mut Deployment<'_>,
    spare: &mut Node,
    audits: &RoundAudits,
) -> Checked {
    let primary = it.primary();
    if !std::mem::take(&mut it.copies_folder) {
        return Ok(());
    }
    it.insist(primary, "WAITAOF 1 0 0")?;
    it.node(primary).signal("STOP");
    it.sleep(&[20]);
    spare.wipe();
    folders::run_shell(
        &it.node(primary).dir,
        r#"cp -a . "$0" && find "$0" -name '*.stage' -delete"#,
        &spare.dir,
    );
    it.node(primary).signal("CONT");
    let is_damaged = it.recipe.has("bad-byte");
    if is_damaged {
        folders::damage_pool(it, &spare.dir, 1);
    }
    let mut connection = match open_copy(it, spare, audits.wall_ms) {
        Err(failure) if is_damaged && failure.starts_with("a start has failed: exit status: 1") => {
            return Ok(());
        }
        result => result?,
    };
    let mut differences = audits.records.iter().filter_map(|it| difference(&mut connection, it));
    let difference = differences.find(|it| !(is_damaged && it.contains("IOERR")));
    spare.kill();
    statistics::count("audited folders");
    difference.map_or(Ok(()), |it| Err(format!("a copy of the folder differs: {it}")))
}

/// Starts a server on the files in the folder of `spare`, at a time of the wall clock.
fn open_copy(it: &mut Deployment<'_>, spare: &mut Node, wall_ms: u64) -> Checked<Connection> {
    let pools = folders::pools_in(&spare.dir).len();
    let shards = if pools > 0 && it.rng.bool() { pools } else { it.rng.usize(1..4) };
    let dirs = if spare.dir.join("pools").exists() { "pool-dirs pools more" } else { "" };
    let own = format!("admin-port 0\nspin-us 0\npin-cores no\nshards {shards}\n{dirs}");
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

pub(crate) fn await_backup(it: &mut Deployment<'_>) -> Checked {
    // The backup records a time only together with a write.
    let until_ms = it.clock.now_ms();
    it.wait_until("the backup does not advance", |it| {
        it.clock.advance(Duration::from_millis(1));
        let primary = it.primary();
        let uploaded = it.info(primary, "persistence", "eagle_backup_until_ms");
        it.accepts_writes() && uploaded.and_then(|it| it.parse::<u64>().ok()) >= Some(until_ms)
    })
}

/// Restores the backup to the ends of some rounds. `permits` are those of all rounds.
pub(crate) fn check_backup(
    it: &mut Deployment<'_>,
    spare: &mut Node,
    rounds: &[RoundAudits],
    permits: &[Permit],
) -> Checked {
    await_backup(it)?;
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
            && message.contains("not cover")
            && permits.contains(&Permit::Outage)
            && audits.wall_ms < rounds[rounds.len() - 1].wall_ms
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

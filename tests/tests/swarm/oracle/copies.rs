//! Replicas, snapshots and copies of folders must have the state that the primary had.

use std::fs;

use eagle_tests::{clock::TestClock, cluster::text, process::eagledb_path};

use crate::{
    RuleResult,
    connection::{NodeConnection, wait_for},
    deployment::{NodeHost, WorldServers},
    events::folders,
    node::NodeProcess,
    operation::CellOperation,
    oracle::{history::OperationRecord, replies},
    recipe::{CLUSTER, REPLICATED_CLUSTER, SINGLE},
    statistics,
};

/// The audits at the end of a round.
pub(crate) struct RoundAudits {
    pub wall_ms: u64,
    pub records: Vec<OperationRecord>,
    /// Those of the cells that no later round uses.
    pub final_records: Vec<OperationRecord>,
}

/// Whether snapshots and backups have what this audit reads. They have no users.
pub(crate) fn is_saved(audit: &CellOperation) -> bool {
    !audit.commands[0].has_word("ACL")
}

/// Repeats an audit on a copy, and describes a difference.
pub(crate) fn difference(
    connection: &mut NodeConnection,
    audit: &OperationRecord,
) -> Option<String> {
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
pub(crate) fn check_replicas(it: &mut WorldServers<'_>, audits: &RoundAudits) -> RuleResult {
    let copies = match it.recipe.shape() {
        SINGLE => return Ok(()),
        CLUSTER => 1,
        REPLICATED_CLUSTER => 2,
        _ => it.hosts.len(),
    };
    let mut replicas = it.hosts.iter().filter(|host| host.follows.is_some());
    if replicas.any(|host| host.node.ask("SET own 1").is_some_and(|it| text(&it) == "OK")) {
        return Err("a replica takes a write".into());
    }
    let mut left = Vec::from_iter(&audits.records);
    wait_for(|| {
        it.supervise()?;
        let open = |host: &NodeHost| NodeConnection::open(host.node.port, it.recipe.protocol());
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

/// Audits a snapshot of the primary's volume. With a bad byte in it, the start or a read may fail,
/// but no reply may be wrong.
pub(crate) fn check_folder(
    it: &mut WorldServers<'_>,
    spare: &mut NodeProcess,
    audits: &RoundAudits,
) -> RuleResult {
    let primary = it.primary();
    if !std::mem::take(&mut it.copies_folder) {
        return Ok(());
    }
    it.insist(primary, "WAITAOF 1 0 0")?;
    let is_damaged = it.recipe.has("bad-byte");
    if is_damaged {
        it.wait_until("a sync is not recorded", |it| {
            let count = it.info(primary, "persistence", "eagle_syncs_unrecorded");
            // With `sync no`, background work can leave unsynced records after the marker.
            it.node(primary).ask("WAITAOF 1 0 0");
            count.is_some_and(|count| count == "0")
        })?;
    }
    it.node(primary).signal("STOP");
    it.sleep(&[20]);
    spare.wipe();
    folders::run_shell(
        &it.node(primary).dir,
        r#"cp -a . "$0" && find "$0" -name '*.stage' -delete"#,
        &spare.dir,
    );
    it.node(primary).signal("CONT");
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
pub(crate) fn open_copy(
    it: &mut WorldServers<'_>,
    spare: &mut NodeProcess,
    wall_ms: u64,
) -> RuleResult<NodeConnection> {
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
    it: &mut WorldServers<'_>,
    spare: &mut NodeProcess,
    audits: &RoundAudits,
) -> RuleResult<Vec<OperationRecord>> {
    let Some(interval) = it.snapshot.take() else { return Ok(Vec::new()) };
    spare.wipe();
    fs::rename(it.top.join("dump.rdb"), spare.dir.join("dump.rdb")).expect("a writable folder");
    let mut connection = open_copy(it, spare, audits.wall_ms)?;
    let operations = audits.records.iter().map(|audit| audit.operation.clone()).filter(is_saved);
    let records = operations.map(|operation| {
        let result = connection.run(&operation).ok_or("a server on a snapshot has ended")?;
        // Its parts may find their places in the order apart from each other.
        Ok(OperationRecord::single(
            CellOperation { ends_audit: false, ..operation },
            interval,
            result,
        ))
    });
    let records = records.collect();
    spare.kill();
    statistics::count("audited snapshots");
    records
}

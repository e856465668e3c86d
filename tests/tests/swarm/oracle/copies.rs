//! Replicas, snapshots and copies of folders must have the state that the primary had.

use std::{collections::BTreeSet, fs};

use eagle_resp::RespValue;
use eagle_tests::{clock::TestClock, cluster::text, process::eagledb_path};

use crate::{
    RuleResult,
    connection::{NodeConnection, wait_for},
    deployment::{NodeHost, WorldServers},
    events::{folders, operators::DOCUMENT_TAGS},
    node::NodeProcess,
    operation::{CellOperation, encode_all, words},
    oracle::{
        history::OperationRecord,
        replies::{self, PermittedFailure},
    },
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

/// All nodes must have the same keys, also outside the cells.
pub(crate) fn check_keyspaces(it: &mut WorldServers<'_>) -> RuleResult {
    // A listing may fail for a damaged key, and skewed clocks hide different ones.
    if it.round.permits.contains(&PermittedFailure::Damage) || it.recipe.has("clock-skew") {
        return Ok(());
    }
    wait_for(|| {
        it.supervise()?;
        let all: RuleResult<Vec<_>> =
            it.hosts.iter().map(|host| read_keyspace(it, &host.node)).collect();
        Ok(all.and_then(|all| {
            let differs =
                |pair: &[BTreeSet<_>]| pair[0].symmetric_difference(&pair[1]).next().cloned();
            let difference = all.windows(2).find_map(differs).filter(|_| !it.recipe.is_cluster());
            difference.map_or(Ok(()), |key| Err(format!("a replica differs: in {key:?}")))
        }))
    })
}

/// The indexes and keys of a node, with the tags of documents and the lengths of ballast. `SCAN`
/// must find the same keys as `KEYS`, and a search the same number of documents.
fn read_keyspace(
    it: &WorldServers<'_>,
    node: &NodeProcess,
) -> RuleResult<BTreeSet<(String, String)>> {
    let lost = || format!("a replica differs: {} is down", node.name);
    let mut connection = NodeConnection::open(node.port, 2).ok_or_else(lost)?;
    let names = |reply: &RespValue| BTreeSet::from_iter(replies::parts(reply).iter().map(text));
    let keys = names(&connection.call("KEYS *").ok_or_else(lost)?);
    let (mut scanned, mut cursor) = (BTreeSet::new(), None);
    while cursor.as_deref() != Some("0") {
        let line = format!("SCAN {} COUNT {}", cursor.unwrap_or("0".into()), keys.len() / 3 + 1);
        let reply = connection.call(&line).ok_or_else(lost)?;
        let [next, page] = replies::parts(&reply) else { return Err(lost()) };
        scanned.extend(names(page));
        cursor = Some(text(next));
    }
    if let Some(key) = keys.symmetric_difference(&scanned).next() {
        return Err(format!("a scan differs from KEYS: in {key} on {}", node.name));
    }
    let read = |key: &String| match key {
        _ if key.starts_with("doc:") => words(&format!("HGET {key} t")),
        _ if key.contains("ballast") => words(&format!("STRLEN {key}")),
        _ => words("PING"),
    };
    let reads = Vec::from_iter(keys.iter().map(read));
    let values = connection.exchange(&encode_all(&reads), reads.len()).ok_or_else(lost)?;
    let values = Vec::from_iter(values.iter().map(text));
    let may_lack_index = !it.has_index
        || it
            .recipe
            .has_any("flushes placed-snapshot restore-snapshot restore-folder unsynced-power-loss");
    for tag in (0..DOCUMENT_TAGS).filter(|_| it.recipe.has("documents")).map(|it| format!("t{it}"))
    {
        let found = connection.call(&format!("FT.SEARCH docs @t:{{{tag}}} LIMIT 0 0"));
        let (found, count) =
            (found.ok_or_else(lost)?, values.iter().filter(|it| **it == tag).count());
        let is_missing = matches!(found, RespValue::Error(_)) && may_lack_index;
        if !is_missing && replies::parts(&found) != [RespValue::Integer(count as i64)] {
            let (found, name) = (replies::show(&found), &node.name);
            return Err(format!(
                "a search differs from a scan: {found} instead of {count} on {name}"
            ));
        }
    }
    let indexes = names(&connection.call("FT._LIST").ok_or_else(lost)?);
    let indexes = indexes.into_iter().map(|name| (name, "an index".into()));
    Ok(keys.into_iter().zip(values).chain(indexes).collect())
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

//! The keys and indexes outside the cells. All nodes must have the same, `SCAN` must find the same
//! keys as `KEYS`, and a search the same number of documents.

use std::collections::BTreeSet;

use eagle_resp::RespValue;
use eagle_tests::cluster::text;

use crate::{
    RuleResult,
    connection::{NodeConnection, wait_for},
    deployment::WorldServers,
    events::operators::DOCUMENT_TAGS,
    node::NodeProcess,
    operation::{encode_all, words},
    oracle::replies::{self, PermittedFailure},
    statistics,
};

#[derive(PartialEq, Eq)]
struct KeyspaceListing {
    /// The indexes, and the keys with the tags of documents and the lengths of ballast.
    entries: BTreeSet<(String, String)>,
    /// What changes during replication, and while an index is built.
    progress: [Option<String>; 4],
    is_indexing: bool,
}

const INDEX: &str = "an index";

/// `has_flushed` says whether a client has sent a flush in this round.
pub(crate) fn check(it: &mut WorldServers<'_>, has_flushed: bool) -> RuleResult {
    it.has_index &= !has_flushed;
    // A listing may fail for a damaged key, and skewed clocks hide different ones.
    if it.round.permits.contains(&PermittedFailure::Damage) || it.recipe.has("clock-skew") {
        return Ok(());
    }
    wait_for(|| {
        it.supervise()?;
        let mut all = Vec::new();
        for host in &it.hosts {
            match check_node(it, &host.node)? {
                Ok(listing) => all.push(listing.entries),
                Err(state) => return Ok(Err(state)),
            }
        }
        let differs = |pair: &[BTreeSet<_>]| pair[0].symmetric_difference(&pair[1]).next().cloned();
        if let Some(key) = all.windows(2).find_map(differs).filter(|_| !it.recipe.is_cluster()) {
            return Ok(Err(format!("a replica differs: in {key:?}")));
        }
        it.has_index |= all[0].contains(&("docs".into(), INDEX.into()));
        Ok(Ok(()))
    })
}

/// A wrong scan or search is repeated only if the node has changed meanwhile, or may be about to.
fn check_node(
    it: &WorldServers<'_>,
    node: &NodeProcess,
) -> RuleResult<RuleResult<KeyspaceListing>> {
    let attempt = || {
        let mut connection = NodeConnection::open(node.port, 2)?;
        let before = list(&mut connection)?;
        let Err(wrong) = check_queries(it, &mut connection, &before)? else {
            statistics::count("audited keyspaces");
            return Some(Ok(Ok(before)));
        };
        // After a clock was set back, or a disk was repaired, an index catches up by itself.
        let may_settle = before.is_indexing
            || before.progress.contains(&Some("down".into()))
            || it.recipe.has_any("clock-step slot-migration")
            || it.round.permits.contains(&PermittedFailure::DiskError);
        let wrong = format!("{wrong} on {}", node.name);
        Some(if may_settle || list(&mut connection)? != before {
            Ok(Err(wrong))
        } else {
            Err(wrong)
        })
    };
    attempt().unwrap_or_else(|| Ok(Err(format!("a replica differs: {} is down", node.name))))
}

/// The reply, unless the node does not serve.
fn query(connection: &mut NodeConnection, line: &str) -> Option<RespValue> {
    connection.call(line).filter(|reply| replies::refusal(reply).is_none())
}

fn names(reply: &RespValue) -> BTreeSet<String> {
    replies::parts(reply).iter().map(text).collect()
}

fn list(connection: &mut NodeConnection) -> Option<KeyspaceListing> {
    let info = text(&connection.call("INFO replication")?);
    let progress = ["role:", "master_link_status:", "master_replid:", "master_repl_offset:"]
        .map(|name| info.lines().find_map(|line| line.strip_prefix(name)).map(String::from));
    let is_indexing = replies::parts(&connection.call("FT.INFO docs")?)
        .windows(2)
        .any(|pair| text(&pair[0]) == "indexing" && text(&pair[1]) != "0");
    let keys = names(&query(connection, "KEYS *")?);
    let read = |key: &String| match key {
        _ if key.starts_with("doc:") => words(&format!("HGET {key} t")),
        _ if key.contains("ballast") => words(&format!("STRLEN {key}")),
        _ => words("PING"),
    };
    let reads = Vec::from_iter(keys.iter().map(read));
    let values = connection.exchange(&encode_all(&reads), reads.len())?;
    let indexes = names(&query(connection, "FT._LIST")?).into_iter().map(|it| (it, INDEX.into()));
    let entries = keys.into_iter().zip(values.iter().map(text)).chain(indexes).collect();
    Some(KeyspaceListing { entries, progress, is_indexing })
}

/// Compares a scan and searches with a listing.
fn check_queries(
    it: &WorldServers<'_>,
    connection: &mut NodeConnection,
    KeyspaceListing { entries, .. }: &KeyspaceListing,
) -> Option<RuleResult> {
    let keys = entries.iter().filter(|entry| entry.1 != INDEX).map(|entry| entry.0.clone());
    let (keys, mut scanned, mut cursor) = (BTreeSet::from_iter(keys), BTreeSet::new(), None);
    while cursor.as_deref() != Some("0") {
        let line = format!("SCAN {} COUNT {}", cursor.unwrap_or("0".into()), keys.len() / 3 + 1);
        let reply = query(connection, &line)?;
        let [next, page] = replies::parts(&reply) else { return None };
        scanned.extend(names(page));
        cursor = Some(text(next));
    }
    if let Some(key) = keys.symmetric_difference(&scanned).next() {
        return Some(Err(format!("a scan differs from KEYS: in {key}")));
    }
    if !entries.contains(&("docs".into(), INDEX.into())) {
        // A replica may not have received it yet.
        let is_lost = it.has_index && connection.info("replication", "role")? == "master";
        return Some(if is_lost { Err("an index is lost: docs".into()) } else { Ok(()) });
    }
    for tag in (0..DOCUMENT_TAGS).map(|nth| format!("t{nth}")) {
        let found = query(connection, &format!("FT.SEARCH docs @t:{{{tag}}} LIMIT 0 0"))?;
        let count = entries.iter().filter(|entry| entry.1 == tag).count();
        if replies::parts(&found) != [RespValue::Integer(count as i64)] {
            let found = replies::show(&found);
            return Some(Err(format!("a search differs from a scan: {found} instead of {count}")));
        }
    }
    Some(Ok(()))
}

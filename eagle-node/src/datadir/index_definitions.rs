//! Persists search index definitions in `eagle.search`, in the node's directory.
//!
//! Each change rewrites the file in a background job, before any core (the thread of a shard)
//! applies it. A node without persistence has no such file.
//!
//! In a cluster the definitions are part of the *topology*, the cluster state that Raft replicates.
//! There the file only has what the node has imported or defined as a standalone server, which it
//! proposes to a cluster without definitions.
//!
//! The *catalog* holds all definitions of a node, as an immutable value that each change replaces.

use std::{
    convert::Infallible,
    error::Error,
    io,
    path::Path,
    sync::{Arc, OnceLock, atomic::Ordering, mpsc},
};

use eagle_pmem::TransactionId;
use eagle_resp::{Args, OwnedArgs, number::parse_u64};
use eagle_shard::{command::args::is_keyword, search::IndexCatalog};

use super::{
    pools::{file_error, on_file},
    transactions::pending,
};
use crate::{
    client::{LoopbackListeners, connection::ServerConnection},
    cluster::{ClusterChangeError, bus::search::NodeQueryError, driver::ClusterHandle},
    config::Config,
    core::jobs::{ClusterChange, FlushKind, NodeRequests},
    file_ops,
    import::files::{await_pools, unix_ms},
    os::start_error::StartError,
    shared::{SharedState, published::RcuCell},
    topology::{
        DefinitionsTooLarge, IndexDefinitions, NodeId, Topology, TopologyEntry, TopologyError,
    },
};

/// The file's name.
pub(super) const FILE_NAME: &str = "eagle.search";
/// Exists while a flush by itself may have removed the keys, but not yet the definitions. It has
/// the ID of its run, and then [`ALL_DATABASES`] for `FLUSHALL`. An `EXEC` or a script keeps its
/// definitions [pending] instead.
pub(super) const FLUSH_MARKER: &str = "eagle.flushing";
const ALL_DATABASES: &str = " all";

/// Why the definitions were not changed. The text is the error reply for the client.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DefinitionChangeError {
    /// The command's error reply, from the catalog here or from another node.
    #[error("{0}")]
    Rejected(String),
    #[error("ERR LANGUAGE chinese needs 'eagle-node upgrade finalize'")]
    NotFinalized,
    #[error("MISCONF The definitions of indexes could not be written. See the log.")]
    NotStored,
    #[error("CLUSTERDOWN The cluster is down")]
    ClusterDown,
    #[error("TRYAGAIN The documents of an index cannot be deleted while slots move")]
    SlotsMoving,
    #[error("{0}")]
    TooLarge(#[from] DefinitionsTooLarge),
    #[error("{0}")]
    Proposal(#[from] ClusterChangeError),
    #[error("{0}")]
    NodeQuery(#[from] NodeQueryError),
}

/// Changes the file, if the node has one.
fn store(
    shared: &SharedState,
    write: &dyn Fn(&Path) -> io::Result<()>,
) -> Result<(), DefinitionChangeError> {
    let Some(path) = &shared.index_definitions_file else { return Ok(()) };
    write(path).map_err(|error| {
        tracing::warn!(
            "the definitions of indexes could not be written to {}: {error}",
            path.display()
        );
        DefinitionChangeError::NotStored
    })
}

/// The definitions after a command, and the integer for its reply.
fn changed_catalog(
    shared: &SharedState,
    args: Args<'_>,
) -> Result<(IndexCatalog, i64), DefinitionChangeError> {
    let before = shared.index_definitions.load().clone();
    let (after, number) = before.with_command(args).map_err(DefinitionChangeError::Rejected)?;
    if !shared.features.version().allows_chinese_indexes()
        && after.chinese_index_count() > before.chinese_index_count()
    {
        return Err(DefinitionChangeError::NotFinalized);
    }
    Ok((after, number))
}

/// Executes a command that changes definitions, then stores and publishes them. Returns the integer
/// for its reply.
pub(crate) fn change(shared: &SharedState, args: Args<'_>) -> Result<i64, DefinitionChangeError> {
    let (after, number) = changed_catalog(shared, args)?;
    store(shared, &|path| {
        // The transaction of that flush stores them after its commit.
        if shared.has_uncommitted_flush.load(Ordering::SeqCst) {
            if shared.integrity.has_storage_failed.load(Ordering::Acquire) {
                return Err(io::Error::other("a pool has failed"));
            }
            return file_ops::replace(&pending::path_of(path, None), &after.dump());
        }
        // What an earlier flush has left must not apply to these definitions.
        file_ops::unlink(&path.with_file_name(FLUSH_MARKER))?;
        pending::discard(path)?;
        file_ops::replace(path, &after.dump())
    })?;
    let after = Arc::new(after);
    shared
        .index_definitions
        .update(|_| Ok::<_, Infallible>(Arc::clone(&after)))
        .unwrap_or_else(|never| match never {});
    // A node may join a cluster while it imports definitions.
    shared.adopt_index_definitions();
    Ok(number)
}

/// The command that may delete an index's documents along with it.
const DROP_INDEX: &[u8] = b"ft.dropindex";
/// How often a change is attempted if other nodes change the definitions concurrently.
const ATTEMPTS_MAX: usize = 20;
/// How long other nodes may take to learn a change, in milliseconds.
const PROPAGATION_TIMEOUT_MS: u64 = 1_000;
/// How long they may take to delete the documents of an index, in milliseconds.
const DELETION_TIMEOUT_MS: u64 = 60_000;

/// Applies a command's change of the definitions through Raft. All reachable nodes know it
/// afterwards. Returns the integer for the command's reply.
pub(crate) fn change_in_cluster(
    shared: &SharedState,
    cluster: &ClusterHandle,
    args: Args<'_>,
) -> Result<i64, DefinitionChangeError> {
    let redefined = TopologyError::DefinitionsChanged.to_string();
    let mut dropped_id = None;
    for _ in 0..ATTEMPTS_MAX {
        let view = shared.cluster.view().ok_or(DefinitionChangeError::ClusterDown)?;
        let current_definitions = view.topology.definitions();
        // Brings the local catalog up to the definitions in the topology.
        shared.adopt_index_definitions();
        let (after, number) = changed_catalog(shared, args)?;
        if args.get(0) == Some(DROP_INDEX) && args.get(2).is_some_and(|arg| is_keyword(arg, "DD")) {
            dropped_id = dropped_id.or_else(|| shared.index_definitions.load().index_id(&args[1]));
            delete_documents(shared, cluster, &args[1], dropped_id)?;
        }
        let commands = IndexDefinitions::encode_commands(&after.cluster_commands());
        current_definitions.check_size(&commands)?;
        let entry =
            TopologyEntry::SetDefinitions { base_version: current_definitions.version(), commands };
        match cluster.submit_change(ClusterChange::Propose(entry)) {
            Err(ClusterChangeError::Refused(reply)) if reply == redefined => continue,
            result => result?,
        }
        if !await_propagation(shared, cluster)? && args.iter().any(|arg| is_keyword(arg, SKIP)) {
            scan_everywhere(shared, cluster, &args[1])?;
        }
        return Ok(number);
    }
    Err(ClusterChangeError::from(TopologyError::DefinitionsChanged).into())
}

/// Options of `FT.CREATE` that are followed by one value, and by a counted list.
const VALUE_OPTIONS: &str =
    "ON FILTER LANGUAGE LANGUAGE_FIELD SCORE SCORE_FIELD PAYLOAD_FIELD INDEXALL TEMPORARY";
const LIST_OPTIONS: &str = "PREFIX STOPWORDS";

const SKIP: &str = "SKIPINITIALSCAN";

/// Waits for a short time until the other nodes know the definitions. Returns whether all do.
fn await_propagation(
    shared: &SharedState,
    cluster: &ClusterHandle,
) -> Result<bool, DefinitionChangeError> {
    let view = shared.cluster.view().ok_or(DefinitionChangeError::ClusterDown)?;
    shared.adopt_index_definitions();
    let others = view.topology.nodes().map(|node| node.id).filter(|node| *node != view.me);
    // An empty request is answered once the node knows this version of the topology.
    let others = others.map(|node| (node, OwnedArgs::default())).collect();
    let result = query_nodes(cluster, others, view.topology.version(), PROPAGATION_TIMEOUT_MS);
    if let Err(reason) = &result {
        tracing::debug!("a node has not received the index definitions yet: {reason}");
    }
    Ok(result.is_ok())
}

/// Takes back the `SKIPINITIALSCAN` options of an index. A primary that learns of one after it has
/// been acknowledged would also skip the documents that were written in between.
fn scan_everywhere(
    shared: &SharedState,
    cluster: &ClusterHandle,
    name: &[u8],
) -> Result<(), DefinitionChangeError> {
    let redefined = TopologyError::DefinitionsChanged.to_string();
    for _ in 0..ATTEMPTS_MAX {
        let view = shared.cluster.view().ok_or(DefinitionChangeError::ClusterDown)?;
        shared.adopt_index_definitions();
        let catalog = shared.index_definitions.load().clone();
        let scanning = |command: &OwnedArgs| -> OwnedArgs {
            let mut words = Vec::from_iter(command.as_args());
            if catalog.index_id(words[1]) == catalog.index_id(name) {
                remove_skip_option(&mut words);
            }
            words.into_iter().collect()
        };
        let commands = Vec::from_iter(catalog.cluster_commands().iter().map(scanning));
        let commands = IndexDefinitions::encode_commands(&commands);
        let base_version = view.topology.definitions().version();
        let entry = TopologyEntry::SetDefinitions { base_version, commands };
        match cluster.submit_change(ClusterChange::Propose(entry)) {
            Err(ClusterChangeError::Refused(reply)) if reply == redefined => continue,
            result => result?,
        }
        shared.adopt_index_definitions();
        return Ok(());
    }
    Err(ClusterChangeError::from(TopologyError::DefinitionsChanged).into())
}

/// Removes `SKIPINITIALSCAN` from a command that a catalog has produced.
pub(crate) fn remove_skip_option(words: &mut Vec<&[u8]>) {
    let is_among = |word: &[u8], known: &str| known.split(' ').any(|known| is_keyword(word, known));
    match words[..] {
        [b"ft.synupdate", _, _, option, _, ..] if is_keyword(option, SKIP) => _ = words.remove(3),
        [b"ft._createifnx" | b"ft.alter", ..] => {
            let mut at = 2;
            while let Some(word) = words.get(at).filter(|word| !is_keyword(word, "SCHEMA")) {
                if is_keyword(word, SKIP) {
                    words.remove(at);
                } else if is_among(word, LIST_OPTIONS) {
                    let count = words.get(at + 1).and_then(|count| parse_u64(count)).unwrap_or(0);
                    at = at.saturating_add(2).saturating_add(count as usize);
                } else {
                    at += 1 + usize::from(is_among(word, VALUE_OPTIONS));
                }
            }
        }
        _ => {}
    }
}

/// Has all primaries delete the documents of the index with this name and ID. That cannot be
/// undone, so no node may act on an outdated definition.
fn delete_documents(
    shared: &SharedState,
    cluster: &ClusterHandle,
    name: &[u8],
    id: Option<u64>,
) -> Result<(), DefinitionChangeError> {
    let before = topology_without_migrations(shared, cluster)?;
    shared.adopt_index_definitions();
    let catalog = shared.index_definitions.load().clone();
    // If the index is gone, the caller's next attempt reports that.
    let Some(current_id) = catalog.index_id(name) else { return Ok(()) };
    if Some(current_id) != id {
        return Err(DefinitionChangeError::Rejected(IndexCatalog::INDEX_REPLACED.to_owned()));
    }
    // Releases up to 0.3.0 ignore the last argument.
    let selection = catalog.selection_hash(name).unwrap_or_default();
    let drop: OwnedArgs = [DROP_INDEX, name, b"DD", selection.as_bytes()].into_iter().collect();
    let primaries = before.groups().map(|group| (group.primary, drop.clone()));
    query_nodes(cluster, primaries.collect(), before.version(), DELETION_TIMEOUT_MS)?;
    // Documents may have moved to a node that had already finished.
    let after = topology_without_migrations(shared, cluster)?;
    let is_unchanged = |node: NodeId| before.slots_of(node) == after.slots_of(node);
    if !before.groups().all(|group| is_unchanged(group.primary)) {
        return Err(DefinitionChangeError::SlotsMoving);
    }
    Ok(())
}

/// The topology with all changes that are committed so far. Fails during an atomic slot migration.
fn topology_without_migrations(
    shared: &SharedState,
    cluster: &ClusterHandle,
) -> Result<Arc<Topology>, DefinitionChangeError> {
    // A read barrier: this entry is refused once the node has applied all earlier ones.
    let barrier = TopologyEntry::SetDefinitions { base_version: u64::MAX, commands: Vec::new() };
    let refusal = TopologyError::DefinitionsChanged.to_string();
    match cluster.submit_change(ClusterChange::Propose(barrier)) {
        Err(ClusterChangeError::Refused(reply)) if reply == refusal => {}
        result => result?,
    }
    let view = shared.cluster.view().ok_or(DefinitionChangeError::ClusterDown)?;
    if view.topology.migrations().next().is_some() {
        return Err(DefinitionChangeError::SlotsMoving);
    }
    Ok(Arc::clone(&view.topology))
}

/// Sends requests to nodes, and waits for their responses. A node responds once it knows
/// `topology_version`.
fn query_nodes(
    cluster: &ClusterHandle,
    requests: Vec<(NodeId, OwnedArgs)>,
    topology_version: u64,
    timeout_ms: u64,
) -> Result<(), DefinitionChangeError> {
    let (sender, receiver) = mpsc::channel();
    let responses: Arc<OnceLock<Vec<Vec<u8>>>> = Arc::default();
    let query =
        NodeRequests { requests, topology_version, timeout_ms, replies: Arc::clone(&responses) };
    let sender = move |result| {
        // The job waits for the result.
        let _ = sender.send(result);
    };
    cluster.send_searches(query, Box::new(sender));
    receiver.recv().unwrap_or(Err(NodeQueryError::ShuttingDown))?;
    let error =
        responses.get().into_iter().flatten().find_map(|response| response.strip_prefix(b"-"));
    let Some(line) = error else { return Ok(()) };
    Err(DefinitionChangeError::Rejected(
        String::from_utf8_lossy(line.trim_ascii_end()).into_owned(),
    ))
}

/// Prepares the commit of a flush. A full disk must not prevent that: without this step, a crash at
/// worst leaves the old definitions.
pub(crate) fn mark_flush(shared: &SharedState, kind: FlushKind) {
    let mark = |path: &Path, suffix| {
        let text = format!("{}{suffix}", shared.recorded_run);
        file_ops::replace(&path.with_file_name(FLUSH_MARKER), text.as_bytes())
    };
    // The error is logged.
    drop(store(shared, &|path| match kind {
        FlushKind::OneDatabase => mark(path, ""),
        FlushKind::AllDatabases => mark(path, ALL_DATABASES),
        FlushKind::Enclosed(id) => {
            let (next, bytes) =
                (pending::path_of(path, None), shared.index_definitions.load().dump());
            // The transaction has flushed after its last change, which has taken the space.
            if file_ops::read(&next)?.as_ref() != Some(&bytes) {
                file_ops::replace_even_if_full(&next, &bytes)?;
                std::fs::File::open(&next)?.sync_all()?;
            }
            pending::rename(&next, &pending::path_of(path, Some(id)))?;
            if shared.features.version().allows_pending_files() {
                return Ok(());
            }
            let line = format!("[{},{},{}]\n", id.epoch, id.coordinator, id.number);
            let marker = path.with_file_name(FLUSH_MARKER);
            file_ops::replace(&marker, &[line.as_bytes(), &bytes].concat())
        }
    }));
}

/// The kind of the flush by itself that a crash has interrupted. The marker of another run is void.
pub(super) fn unfinished_flush(
    dir: &Path,
    run_id: Option<u64>,
) -> Result<Option<FlushKind>, StartError> {
    let marker = on_file(&dir.join(FLUSH_MARKER), file_ops::read)?.unwrap_or_default();
    Ok(match run_id.and_then(|id| marker.strip_prefix(id.to_string().as_bytes())) {
        Some(b"") => Some(FlushKind::OneDatabase),
        Some(suffix) if suffix == ALL_DATABASES.as_bytes() => Some(FlushKind::AllDatabases),
        _ => None,
    })
}

/// Stores the current definitions, after a flush has changed them. `committed` is the transaction
/// that has them pending.
pub(crate) fn store_current(
    shared: &SharedState,
    committed: Option<TransactionId>,
) -> Result<i64, DefinitionChangeError> {
    let bytes = shared.index_definitions.load().dump();
    // That flush stores them after its commit.
    if !shared.has_uncommitted_flush.load(Ordering::SeqCst) {
        store(shared, &|path| {
            let commit = |id| pending::commit_or_restart(shared, path, id);
            committed.map_or_else(|| pending::discard(path), commit)?;
            if bytes == IndexCatalog::default().dump() {
                // This needs no space.
                file_ops::remove(path)?;
            } else if !file_ops::read(path).is_ok_and(|stored| stored.as_ref() == Some(&bytes)) {
                file_ops::replace(path, &bytes)?;
            }
            file_ops::unlink(&path.with_file_name(FLUSH_MARKER))
        })?;
    }
    Ok(0)
}

/// Stores or drops the definitions that a crash has left pending.
///
/// # Errors
/// A file or a pool cannot be read or written.
pub(crate) fn recover_change(config: &Config) -> Result<(), StartError> {
    let [file, marker] = [FILE_NAME, FLUSH_MARKER].map(|name| config.data_dir().join(name));
    // Before feature version 4, the marker has them too, after a line with the ID.
    let bytes = on_file(&marker, file_ops::read)?.unwrap_or_default();
    if let Some(end) = memchr::memchr(b'\n', &bytes)
        && let Ok((epoch, coordinator, number)) = serde_json::from_slice(&bytes[..end])
    {
        let next = pending::path_of(&file, Some(TransactionId { epoch, coordinator, number }));
        if !on_file(&next, file_ops::exists)? {
            on_file(&next, |next| file_ops::replace(next, &bytes[end + 1..]))?;
        }
        on_file(&marker, file_ops::remove)?;
    }
    pending::recover(config, &file)
}

/// Ends the loading of a start that has found the marker. The flush has committed if its databases
/// are empty. Then it is repeated, which drops the definitions.
pub(crate) fn recover_flush(
    listeners: &LoopbackListeners,
    shared: &SharedState,
    kind: FlushKind,
) -> Result<(), Box<dyn Error>> {
    await_pools(listeners, shared)?;
    let mut own = ServerConnection::loopback(listeners.connect(0)?);
    let (info, all) = (own.request_info("keyspace")?, shared.config().1.databases);
    let mut databases = 0..if kind == FlushKind::AllDatabases { all } else { 1 };
    if databases.all(|db| info.value(&format!("db{db}")).is_none()) {
        let reply = own.call_for_line(&[b"FLUSHDB"])?;
        if let Some(line) = reply.strip_prefix('-') {
            if shared.integrity.has_storage_failed.load(Ordering::Acquire) {
                return Err(format!("An interrupted flush cannot be completed: {line}").into());
            }
            // A full disk must not stop a start.
            tracing::warn!("An interrupted flush may leave empty indexes: {line}");
        }
    }
    store(shared, &|path| file_ops::remove(&path.with_file_name(FLUSH_MARKER)))?;
    shared.loading.end_import(shared.loading.keys(), unix_ms());
    Ok(())
}

/// Loads the definitions from a directory, and stores them there from now on.
///
/// # Errors
/// The file cannot be read, or is corrupt.
pub(crate) fn open(shared: &mut SharedState, dir: &Path) -> Result<(), StartError> {
    if let Some(catalog) = read(dir)? {
        shared.index_definitions = RcuCell::new(Arc::new(catalog));
    }
    shared.index_definitions_file = Some(dir.join(FILE_NAME));
    Ok(())
}

/// The definitions in a directory, if it has the file.
pub(super) fn read(dir: &Path) -> Result<Option<IndexCatalog>, StartError> {
    let path = dir.join(FILE_NAME);
    let catalog =
        on_file(&path, file_ops::read)?.map(|bytes| IndexCatalog::load(&bytes)).transpose();
    catalog.map_err(|reason| file_error(&path, &io::Error::other(reason)))
}

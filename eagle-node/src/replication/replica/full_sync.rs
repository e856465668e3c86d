//! The replica side of a full sync: the primary's RDB is received into a file, verified, and loaded
//! in place of the local data.
//!
//! ```text
//!  $1234    that many bytes       $EOF:<40 bytes>    up to the same 40 bytes
//! ```
//!
//! A rewind ([`crate::replication::rewind`]) takes the same steps, but replaces only some keys.
//!
//! With pools, the RDB is the file `eagle.sync`, which is synced before the local data is deleted.
//! A start after a crash loads it again. So the node always has its old data or the new.
//!
//! A `ShardedLoader` sends commands over an in-process client connection to each core. Its flag
//! says whether unknown commands are skipped.

use std::{
    fs::{self, File},
    io::Write,
    os::unix::fs::MetadataExt,
    path::Path,
};

use eagle_pmem::test_hooks::sizes;

use super::{
    error::LinkError, link::PrimaryLink, snapshot_check::check_snapshot, spool::StreamSpool,
};
use crate::{
    client::{connection::ServerConnection, sharded_loader::ShardedLoader},
    config::{Config, PoolMode},
    file_ops,
    import::{
        FULL_SYNC_MARKER,
        error::ImportError,
        files::{await_marker_removal, has_import_marker, unix_ms, write_import_marker},
        rdb::{self, LoadOptions},
        source::{incomplete_snapshot_path, snapshot_paths},
        sync_files::{
            KEY_LIST_FILE, REWIND_MARKER, SNAPSHOT_FILE, delete_rewound_data, remove_sync_snapshot,
        },
    },
    os::{allocator, temp_file},
    replication::rewind::PAYLOAD_PREFIX,
    shared::SharedState,
    shared::replication::{data_set::DataSetRecord, key_list::decode_keys, primary_link::SyncKind},
};

/// Receives and loads a full sync or a rewind. Returns the spool, a file that buffers the following
/// commands, which start at `offset`.
pub(super) fn full_sync(
    link: &mut PrimaryLink,
    connection: &mut ServerConnection,
    offset: u64,
) -> Result<(StreamSpool, SyncKind), LinkError> {
    let config = link.context.shared.config().1;
    tracing::info!("Copying the data of {}", link.primary);
    let dir = config.data_dir();
    if link.context.is_for_source {
        return copy_source(link, connection, temp_file::create_in(dir)?, offset);
    }
    if config.pool == PoolMode::None {
        return replace_data(link, connection, temp_file::create_in(dir)?, offset);
    }
    remove_sync_snapshot(dir);
    let file = File::create_new(dir.join(SNAPSHOT_FILE))?;
    let result = replace_data(link, connection, file, offset);
    // A shutdown may have interrupted the load.
    if matches!(has_import_marker(dir), Ok(false)) {
        remove_sync_snapshot(dir);
    }
    result
}

/// Replaces the data of a group with that of its source, by ordinary writes. The node keeps
/// serving, and an interruption leaves a part of the keys until the next attempt.
fn copy_source(
    link: &mut PrimaryLink,
    connection: &mut ServerConnection,
    mut file: File,
    offset: u64,
) -> Result<(StreamSpool, SyncKind), LinkError> {
    let (config, shared) = (link.context.shared.config().1, link.context.shared.clone());
    let (bytes, kind) = receive(link, connection, &mut file, config.data_dir())?;
    let spool = StreamSpool::start(connection, &shared, (0, offset))?;
    check_snapshot(&link.context, &file, kind)?;
    // A takeover may rely on the present data. No further one begins while the link is down.
    let proposed = shared.takeover.lock().ok().and_then(|version| *version);
    if shared.cluster.view().is_some_and(|view| proposed == Some(view.topology.version())) {
        let reason =
            "a takeover is undecided. If that lasts, send REPLICAOF NO ONE, and begin again";
        return Err(std::io::Error::other(reason).into());
    }
    link.discard_stream(&config)?;
    let mut loader = ShardedLoader::open(&link.context.listeners, config.import.skips_unknown)?;
    loader.delete_all_data()?;
    let (progress, name) = (&shared.source_loading, format!("{FULL_SYNC_MARKER}{}", link.primary));
    progress.begin_import(bytes, unix_ms());
    let options =
        LoadOptions { loading: progress, may_evict: false, ..load_options(&shared, &config) };
    let loaded = rdb::load(&file, Path::new(&name), &mut loader, options);
    progress.end_import(0, unix_ms());
    let loaded = loaded?;
    loaded.refused.log_skipped();
    tracing::info!("Copied {} keys of {}", loaded.keys, link.primary);
    Ok((spool, kind))
}

fn load_options<'a>(shared: &'a SharedState, config: &Config) -> LoadOptions<'a> {
    LoadOptions {
        skips_unknown: config.import.skips_unknown,
        may_evict: config.maxmemory_policy.evicts(),
        ignores_checksums: !config.rdbchecksum,
        // The primary decides when keys expire.
        expires_before: 0,
        loading: &shared.loading,
        base_offset: 0,
        buffer_bytes: shared.buffer_bytes_max(),
    }
}

fn replace_data(
    link: &mut PrimaryLink,
    connection: &mut ServerConnection,
    mut file: File,
    offset: u64,
) -> Result<(StreamSpool, SyncKind), LinkError> {
    let (config, shared) = (link.context.shared.config().1, link.context.shared.clone());
    let (has_persistence, dir) = (config.pool != PoolMode::None, config.data_dir());
    let (bytes, kind) = receive(link, connection, &mut file, dir)?;
    // Nothing has been applied yet, so it acknowledges offset 0.
    let spool = StreamSpool::start(connection, &shared, (0, offset))?;
    let checked = check_snapshot(&link.context, &file, kind);
    link.declines_rewind |= matches!(checked, Err(LinkError::NoSpace { .. }));
    let missing = checked?;
    if !missing.is_subset(&shared.integrity.missing_keys.lock()) {
        keep_earlier_values(link, &config)?;
    }
    if has_persistence {
        file.sync_data()?;
    }
    if kind == SyncKind::Rewind && !link.context.follows_stream_exactly(&shared.config().1) {
        return Err(LinkError::ChangedDuringRewind);
    }
    link.discard_stream(&config)?;
    eagle_pmem::reached!("full_sync_received");
    if has_persistence {
        // A start that finds this marker file treats the stored data as incomplete.
        let path = dir.join(SNAPSHOT_FILE).display().to_string();
        write_import_marker(dir, if kind == SyncKind::Rewind { REWIND_MARKER } else { &path })?;
    }
    let text = format!("{FULL_SYNC_MARKER}{}", link.primary);
    shared.loading.begin_import(bytes, unix_ms());
    eagle_pmem::reached!("full_sync_loading");
    let loaded = match load(link, &file, &text, kind) {
        // The old data is gone, and the file was verified.
        Err(error) if error.may_be_transient() => load(link, &file, &text, kind),
        loaded => loaded,
    };
    eagle_pmem::reached!("full_sync_loaded");
    eagle_pmem::reached!("rewind_loaded", kind == SyncKind::Rewind);
    if let Err(reason) = &loaded {
        // A partial snapshot must not pass as complete.
        tracing::error!(
            "The data of {} could not be loaded, and this server is empty: {reason}",
            link.primary
        );
        shared.data_set.replace(DataSetRecord::random());
        let removed = ShardedLoader::open(&link.context.listeners, false).and_then(|mut loader| {
            loader.delete_all_data()?;
            if has_persistence { loader.wait_until_durable() } else { loader.wait_for_replies() }
        });
        removed?;
    }
    if has_persistence {
        await_marker_removal(dir, &link.context.listeners)?;
    }
    if config.tiering {
        // Data is about to use the memory that the readers had.
        allocator::trim_heaps();
    }
    shared.loading.end_import(*loaded.as_ref().unwrap_or(&0), unix_ms());
    let keys = loaded?;
    // The primary is notified only once clients can read the data on each core.
    ShardedLoader::open(&link.context.listeners, false)
        .and_then(|mut loader| loader.ping_all_cores())?;
    let which =
        if kind == SyncKind::Rewind { ": those that have changed since the failover" } else { "" };
    tracing::info!("Copied {keys} keys of {}{which}", link.primary);
    Ok((spool, kind))
}

/// Saves the data under a name that no snapshot replaces. It may have the only sound copy of a key
/// that is damaged on the primary.
fn keep_earlier_values(link: &PrimaryLink, config: &Config) -> Result<(), LinkError> {
    let mut own = ServerConnection::loopback(link.context.listeners.connect(0)?);
    let info = own.request_info("keyspace")?;
    if (0..config.databases).all(|db| info.value(&format!("db{db}")).is_none()) {
        return Ok(());
    }
    // With other damaged keys here, `SAVE` fails and writes the second file.
    let [newest, _] = snapshot_paths(config);
    let paths = [newest, incomplete_snapshot_path(config)];
    let inode = |path: &Path| file_ops::metadata(path).map(|file| file.map(|file| file.ino()));
    let before = [inode(&paths[0])?, inode(&paths[1])?];
    own.call_for_line(&[b"SAVE"])?;
    let after = [inode(&paths[0])?, inode(&paths[1])?];
    let changed = before.iter().zip(after).position(|(old, new)| *old != new);
    let saved = &paths[changed.ok_or(LinkError::EarlierValuesNotKept)?];
    let kept = saved.with_file_name(format!("before-sync-{}.rdb", unix_ms()));
    fs::hard_link(saved, &kept).or_else(|_| fs::rename(saved, &kept))?;
    file_ops::sync_dir(file_ops::directory_of(saved))?;
    tracing::warn!(
        "The primary has damaged keys. Their earlier values stay in '{}'",
        kept.display()
    );
    Ok(())
}

fn load(link: &PrimaryLink, file: &File, name: &str, kind: SyncKind) -> Result<u64, ImportError> {
    let config = link.context.shared.config().1;
    let mut loader = ShardedLoader::open(&link.context.listeners, config.import.skips_unknown)?;
    // From here on no core serves clients.
    loader.ping_all_cores()?;
    link.context.shared.primary_link.set_local_writes(false);
    link.context.shared.primary_link.set_evicted_keys(false);
    link.context.shared.primary_link.mark_no_data();
    if kind == SyncKind::Rewind {
        // The keys are deleted one by one, and must not overtake a read that is on its way to their
        // shard. The barrier follows such requests from each core to each shard.
        loader.wait_for_earlier_writes()?;
        delete_rewound_data(config.data_dir(), config.databases, &mut loader)?;
    } else {
        loader.delete_all_data()?;
    }
    let options = load_options(&link.context.shared, &config);
    let loaded = rdb::load(file, Path::new(name), &mut loader, options)?;
    loaded.refused.log_skipped();
    if config.pool != PoolMode::None {
        loader.wait_until_durable()?;
    }
    loaded.list_missing_keys(&mut loader, &link.context.shared)?;
    Ok(loaded.keys)
}

/// Receives the RDB into a file, and the key list of a rewind into another. Returns the length of
/// the RDB.
fn receive(
    link: &PrimaryLink,
    connection: &mut ServerConnection,
    file: &mut File,
    dir: &Path,
) -> Result<(u64, SyncKind), LinkError> {
    let header = connection.read_line()?;
    let invalid = || LinkError::InvalidRdbHeader { line: header.clone() };
    let length_after = |prefix| header.strip_prefix(prefix).and_then(|len| len.parse::<u64>().ok());
    if let Some(end) = header.strip_prefix("$EOF:") {
        return Ok((receive_until(link, connection, file, end.as_bytes())?, SyncKind::Full));
    }
    let Some(total) = length_after(PAYLOAD_PREFIX).filter(|_| link.has_requested_rewind) else {
        let total = length_after("$").ok_or_else(invalid)?;
        return receive_exactly(link, connection, file, total).map(|()| (total, SyncKind::Full));
    };
    let mut list_len = [0; 8];
    receive_exactly(link, connection, &mut &mut list_len[..], 8)?;
    let list_len = u64::from_le_bytes(list_len);
    let rdb_len = total.checked_sub(list_len.saturating_add(8)).ok_or_else(invalid)?;
    let mut list = File::create_new(dir.join(KEY_LIST_FILE))?;
    receive_exactly(link, connection, &mut list, list_len)?;
    receive_exactly(link, connection, file, rdb_len)?;
    if decode_keys(&fs::read(dir.join(KEY_LIST_FILE))?).is_none() {
        return Err(LinkError::InvalidKeyList);
    }
    list.sync_data()?;
    Ok((rdb_len, SyncKind::Rewind))
}

fn receive_exactly(
    link: &PrimaryLink,
    connection: &mut ServerConnection,
    into: &mut impl Write,
    total: u64,
) -> Result<(), LinkError> {
    let (mut chunk, mut bytes) = (vec![0; sizes::STREAM_CHUNK_BYTES.get()], 0);
    while bytes < total {
        let limit = usize::try_from(total - bytes).unwrap_or(usize::MAX).min(chunk.len());
        let read = connection.read(&mut chunk[..limit])?;
        if read == 0 {
            return Err(LinkError::TruncatedRdb);
        }
        into.write_all(&chunk[..read])?;
        bytes += read as u64;
        link.context.shared.primary_link.record_sync_progress(bytes, total);
    }
    Ok(())
}

/// Receives the bytes before a delimiter, and returns their number.
fn receive_until(
    link: &PrimaryLink,
    connection: &mut ServerConnection,
    file: &mut File,
    end: &[u8],
) -> Result<u64, LinkError> {
    let (mut chunk, mut bytes, mut last) =
        (vec![0; sizes::STREAM_CHUNK_BYTES.get()], 0, Vec::new());
    loop {
        let read = connection.read(&mut chunk)?;
        if read == 0 {
            return Err(LinkError::TruncatedRdb);
        }
        file.write_all(&chunk[..read])?;
        bytes += read as u64;
        last.extend_from_slice(&chunk[read.saturating_sub(end.len())..read]);
        last.drain(..last.len().saturating_sub(end.len()));
        link.context.shared.primary_link.record_sync_progress(bytes, 0);
        if last == end {
            bytes -= end.len() as u64;
            file.set_len(bytes)?;
            return Ok(bytes);
        }
    }
}

//! The replica side of a full sync: the primary's RDB is received into a file, verified, and loaded
//! in place of the local data.
//!
//! ```text
//!  $1234    that many bytes       $EOF:<40 bytes>    up to the same 40 bytes
//! ```
//!
//! With pools, the RDB is the file `eagle.sync`, which is synced before the local data is deleted.
//! A start after a crash loads it again. So the node always has its old data or the new.
//!
//! A `ShardedLoader` sends commands over an in-process client connection to each core. Its flag
//! says whether unknown commands are skipped.

use std::{
    fs::{self, File},
    io::Write,
    path::Path,
};

use eagle_shard::rdb::snapshot::{KeyContent, RdbItem, RdbParser};

use super::{error::LinkError, link::PrimaryLink, spool::StreamSpool};
use crate::{
    client::{connection::ServerConnection, sharded_loader::ShardedLoader},
    config::PoolMode,
    import::{
        FULL_SYNC_MARKER,
        error::ImportError,
        files::{has_import_marker, remove_import_marker, unix_ms, write_import_marker},
        rdb::{self, LoadOptions},
        rdb_reader::{self, FileRange, RdbItemSink},
    },
    os::temp_file,
};

/// The file with the RDB, in the node's directory.
const SNAPSHOT_FILE: &str = "eagle.sync";

/// Removes the RDB of a full sync from the node's directory. Returns whether there was one.
pub(crate) fn remove_sync_snapshot(dir: &Path) -> bool {
    fs::remove_file(dir.join(SNAPSHOT_FILE)).is_ok()
}

/// Receives and loads a full sync. Returns the spool, a file that buffers the following commands,
/// which start at `offset`.
pub(super) fn full_sync(
    link: &mut PrimaryLink,
    connection: &mut ServerConnection,
    offset: u64,
) -> Result<StreamSpool, LinkError> {
    let config = link.context.shared.config().1;
    tracing::info!("Copying the data of {}", link.primary);
    let dir = Path::new(&config.dir);
    if config.pool == PoolMode::None {
        return replace_data(link, connection, temp_file::create_in(dir)?, offset);
    }
    remove_sync_snapshot(dir);
    let file = File::create_new(dir.join(SNAPSHOT_FILE))?;
    let result = replace_data(link, connection, file, offset);
    // A shutdown may have interrupted the load.
    if !has_import_marker(dir) {
        remove_sync_snapshot(dir);
    }
    result
}

fn replace_data(
    link: &mut PrimaryLink,
    connection: &mut ServerConnection,
    mut file: File,
    offset: u64,
) -> Result<StreamSpool, LinkError> {
    let (config, shared) = (link.context.shared.config().1, link.context.shared.clone());
    let bytes = receive(link, connection, &mut file)?;
    // Nothing has been applied yet, so it acknowledges offset 0.
    let spool = StreamSpool::start(connection, &shared, (0, offset))?;
    let (databases, skips_unknown) = (config.databases, config.import.skips_unknown);
    let verifier = RdbVerifier { databases, skips_unknown };
    verify_rdb(&file, link.context.listeners.cores(), verifier, !config.rdbchecksum)?;
    let (has_persistence, dir) = (config.pool != PoolMode::None, Path::new(&config.dir));
    if has_persistence {
        file.sync_data()?;
    }
    link.discard_stream(&config)?;
    if has_persistence {
        // A start that finds this marker file treats the stored data as incomplete.
        write_import_marker(dir, &dir.join(SNAPSHOT_FILE).display().to_string())?;
    }
    let text = format!("{FULL_SYNC_MARKER}{}", link.primary);
    shared.loading.begin_import(bytes, unix_ms());
    let loaded = load(link, &file, &text, has_persistence);
    if let Err(reason) = &loaded {
        // A partial snapshot must not pass as complete.
        tracing::error!(
            "The data of {} could not be loaded, and this server is empty: {reason}",
            link.primary
        );
        let removed = ShardedLoader::open(&link.context.listeners, false).and_then(|mut loader| {
            loader.delete_all_data()?;
            if has_persistence { loader.wait_until_durable() } else { loader.wait_for_replies() }
        });
        removed?;
    }
    if has_persistence {
        remove_import_marker(dir)?;
    }
    shared.loading.end_import(*loaded.as_ref().unwrap_or(&0), unix_ms());
    let keys = loaded?;
    // The primary is notified only once clients can read the data on each core.
    ShardedLoader::open(&link.context.listeners, false)
        .and_then(|mut loader| loader.ping_all_cores())?;
    tracing::info!("Copied {keys} keys of {}", link.primary);
    Ok(spool)
}

fn load(
    link: &PrimaryLink,
    file: &File,
    name: &str,
    has_persistence: bool,
) -> Result<u64, ImportError> {
    let config = link.context.shared.config().1;
    let mut loader = ShardedLoader::open(&link.context.listeners, config.import.skips_unknown)?;
    // From here on no core serves clients.
    loader.ping_all_cores()?;
    link.context.shared.primary_link.set_local_writes(false);
    link.context.shared.primary_link.mark_no_data();
    loader.delete_all_data()?;
    let options = LoadOptions {
        skips_unknown: config.import.skips_unknown,
        ignores_checksums: !config.rdbchecksum,
        // The primary decides when keys expire.
        expires_before: 0,
        loading: &link.context.shared.loading,
        base_offset: 0,
    };
    let loaded = rdb::load(file, Path::new(name), &mut loader, options)?;
    if !loaded.unknown_types.is_empty() {
        tracing::warn!("Left out (skip-unknown): {}", loaded.unknown_list());
    }
    if has_persistence {
        loader.wait_until_durable()?;
    }
    Ok(loaded.keys)
}

/// Receives the RDB into a file, and returns its length.
fn receive(
    link: &PrimaryLink,
    connection: &mut ServerConnection,
    file: &mut File,
) -> Result<u64, LinkError> {
    let header = connection.read_line()?;
    let (mut chunk, mut bytes) = (vec![0; 256 << 10], 0);
    if let Some(end) = header.strip_prefix("$EOF:") {
        let end = end.as_bytes();
        let mut last = Vec::new();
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
                break;
            }
        }
    } else {
        let total = header.strip_prefix('$').and_then(|len| len.parse::<u64>().ok());
        let Some(total) = total else { return Err(LinkError::InvalidRdbHeader { line: header }) };
        while bytes < total {
            let limit = usize::try_from(total - bytes).unwrap_or(usize::MAX).min(chunk.len());
            let read = connection.read(&mut chunk[..limit])?;
            if read == 0 {
                return Err(LinkError::TruncatedRdb);
            }
            file.write_all(&chunk[..read])?;
            bytes += read as u64;
            link.context.shared.primary_link.record_sync_progress(bytes, total);
        }
    }
    Ok(bytes)
}

/// Verifies the RDB before any local data is changed.
fn verify_rdb(
    file: &File,
    cores: usize,
    verifier: RdbVerifier,
    ignores_checksums: bool,
) -> Result<(), LinkError> {
    let mut verifiers = vec![verifier; rdb_reader::reader_count(cores)];
    rdb_reader::read(file, ignores_checksums, &mut verifiers, &|_| ()).map(drop)
}

#[derive(Clone, Copy, Debug)]
struct RdbVerifier {
    databases: u16,
    skips_unknown: bool,
}

impl RdbItemSink for RdbVerifier {
    type Error = LinkError;

    fn consume(
        &mut self,
        item: RdbItem,
        snapshot: &mut RdbParser<FileRange<'_>>,
    ) -> Result<(), LinkError> {
        let unknown = match item {
            RdbItem::Database(number) if number >= u64::from(self.databases) => {
                return Err(LinkError::MissingDatabase { number });
            }
            RdbItem::Module(name) => format!("module {name}"),
            // Search indexes that EagleDB cannot create.
            RdbItem::Search(found) if !found.refused.is_empty() => found.refused.join(", "),
            RdbItem::Key(key) => match key.value {
                // A large value is parsed as a series of commands, which are discarded here.
                KeyContent::Large => return snapshot.emit_commands(&mut |_| Ok(())),
                KeyContent::Unsupported(type_name) => type_name,
                KeyContent::Payload(_) | KeyContent::Empty => return Ok(()),
            },
            _ => return Ok(()),
        };
        if self.skips_unknown {
            return Ok(());
        }
        Err(LinkError::UnknownType { name: unknown })
    }
}

//! Loads a Redis or Valkey append-only file (AOF): a log of commands, usually after a snapshot.
//!
//! ```text
//!   appendonlydir/appendonly.aof.manifest   file NAME seq 1 type b     the base, a snapshot or a log
//!                                           file NAME seq 1 type i     increments, in this order
//!   appendonly.aof                          before Redis 7: one file, which may begin with a snapshot
//! ```
//!
//! The commands are sent to this node's own cores (the threads that own its shards) over internal
//! client connections, which `ShardedLoader` holds. `base_offset` counts the bytes of earlier
//! files, for the progress report.

use std::{
    fs::{self, File},
    io::{self, Read, Seek, SeekFrom},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

use eagle_shard::rdb::format::COMPRESSED_MAGIC;

use super::{
    error::{AofTruncation, CorruptTail, ImportError},
    rdb::{self, LoadOptions, LoadSummary},
    replayer::CommandReplayer,
};
use crate::{
    client::{
        request_parser::{RequestParser, iter_args},
        sharded_loader::ShardedLoader,
    },
    config::ImportSettings,
};

/// The files listed in an AOF manifest, oldest first.
pub(super) fn manifest_files(manifest: &Path) -> Result<Vec<PathBuf>, ImportError> {
    let invalid = |line: &str| ImportError::InvalidManifest {
        path: manifest.to_path_buf(),
        line: line.to_owned(),
    };
    let text =
        fs::read_to_string(manifest).map_err(|error| ImportError::unreadable(manifest, error))?;
    let mut files = Vec::new();
    for line in
        text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'))
    {
        let argv = eagle_resp::words::split(line.as_bytes()).ok_or_else(|| invalid(line))?;
        let value = |name: &str| {
            let at =
                argv.iter().step_by(2).position(|arg| arg.eq_ignore_ascii_case(name.as_bytes()))?;
            argv.get(2 * at + 1).map(|arg| String::from_utf8_lossy(arg).into_owned())
        };
        let (Some(file), Some(kind)) = (value("file"), value("type")) else {
            return Err(invalid(line));
        };
        // The others are history files, which Redis deletes.
        if kind == "b" || kind == "i" {
            files.push(manifest.with_file_name(file));
        }
    }
    if files.is_empty() {
        return Err(ImportError::EmptyManifest { path: manifest.to_path_buf() });
    }
    Ok(files)
}

/// Loads these files in order. Returns the number of commands applied, and the totals of the
/// snapshots. Without a loader, they are only parsed.
pub(super) fn load(
    files: &[PathBuf],
    mut loader: Option<&mut ShardedLoader>,
    options: LoadOptions<'_>,
    settings: &ImportSettings,
) -> Result<(u64, LoadSummary), ImportError> {
    let (mut commands, mut all, mut base_offset) = (0, LoadSummary::default(), options.base_offset);
    for (number, path) in (1..).zip(files) {
        let failed = |error| ImportError::unreadable(path, error);
        let mut file = File::open(path).map_err(failed)?;
        let mut magic = Vec::new();
        file.by_ref().take(6).read_to_end(&mut magic).map_err(failed)?;
        let mut start = 0;
        if magic.starts_with(b"REDIS") || magic == b"VALKEY" || magic.starts_with(COMPRESSED_MAGIC)
        {
            // Later commands may refer to keys that have since expired.
            let loaded = rdb::load_or_verify(
                path,
                loader.as_deref_mut(),
                LoadOptions { base_offset, expires_before: 0, ..options },
            )?;
            if let Some(loader) = loader.as_deref_mut().filter(|_| !loaded.missing_keys.is_empty())
            {
                loader.tolerate_missing_keys();
            }
            start = loaded.bytes;
            all.keys += loaded.keys;
            all.refused.merge(loaded.refused);
        }
        file.seek(SeekFrom::Start(start)).map_err(failed)?;
        let is_last = number == files.len();
        commands += load_commands(
            file,
            path,
            start,
            loader.as_deref_mut(),
            options,
            base_offset,
            is_last.then_some(settings),
        )?;
        base_offset += fs::metadata(path).map_or(0, |metadata| metadata.len());
    }
    Ok((commands, all))
}

/// Only the last file has `tail_settings`, and may have a truncated or corrupt end.
fn load_commands(
    mut file: File,
    path: &Path,
    start: u64,
    loader: Option<&mut ShardedLoader>,
    options: LoadOptions<'_>,
    base_offset: u64,
    tail_settings: Option<&ImportSettings>,
) -> Result<u64, ImportError> {
    let (mut requests, mut chunk, mut read) = (RequestParser::default(), vec![0; 1 << 20], start);
    let (mut commands, mut transaction, mut is_corrupt) = (0, None, false);
    let mut replayer = loader.map(|loader| CommandReplayer::new(loader, options));
    let mut replay = |request: &[u8]| replayer.as_mut().map_or(Ok(()), |it| it.replay(request));
    while !is_corrupt {
        let len = file.read(&mut chunk).map_err(|error| ImportError::unreadable(path, error))?;
        if len == 0 {
            break;
        }
        requests.extend(&chunk[..len]);
        read += len as u64;
        options.loading.mark_replayed();
        loop {
            let at = read - requests.pending_bytes() as u64;
            let next = requests.next();
            is_corrupt = next.is_err();
            let Ok(Some(request)) = next else { break };
            let Some(name) = iter_args(request).next() else { continue };
            commands += 1;
            // No client sees a partial transaction: none is served yet, and a transaction without
            // EXEC is skipped.
            if name.eq_ignore_ascii_case(b"multi") {
                transaction = Some((at, Vec::new()));
            } else if name.eq_ignore_ascii_case(b"exec") {
                let (_, queued) = transaction.take().unwrap_or_default();
                queued.iter().try_for_each(|request: &Vec<u8>| replay(request))?;
            } else if let Some((_, queued)) = &mut transaction {
                queued.push(request.to_vec());
            } else {
                replay(request)?;
            }
        }
        options.loading.set_imported_bytes(base_offset + read);
    }
    let rest = requests.pending_bytes() as u64;
    if is_corrupt {
        drop_corrupt_tail(&file, path, read - rest, tail_settings)?;
        if let Some((at, _)) = transaction {
            tracing::warn!("The unfinished transaction at byte {at} is not loaded either");
        }
    } else if rest > 0 || transaction.is_some() {
        let at = transaction.map_or(read - rest, |(at, _)| at);
        let truncation = AofTruncation { path: path.to_path_buf(), offset: at };
        if !tail_settings.is_some_and(|settings| settings.allows_truncated) {
            return Err(ImportError::TruncatedAof(truncation));
        }
        tracing::warn!("{truncation}. All commands before that are loaded (aof-load-truncated)");
    }
    replayer.map_or(Ok(()), CommandReplayer::finish)?;
    Ok(commands)
}

/// Fails unless the settings allow dropping all that follows this offset. The file is not changed.
fn drop_corrupt_tail(
    file: &File,
    path: &Path,
    offset: u64,
    settings: Option<&ImportSettings>,
) -> Result<(), ImportError> {
    let Some(settings) = settings else {
        return Err(ImportError::InvalidAof { path: path.to_path_buf(), offset });
    };
    let tail =
        measure_tail(file, path, offset).map_err(|error| ImportError::unreadable(path, error))?;
    if tail.bytes > settings.corrupt_tail_bytes_max {
        return Err(ImportError::CorruptAofTail(tail));
    }
    tracing::warn!("{tail}. It is not loaded (aof-load-corrupt-tail-max-size)");
    Ok(())
}

fn measure_tail(file: &File, path: &Path, offset: u64) -> io::Result<CorruptTail> {
    const CHUNK_BYTES: u64 = 64 << 10;
    let (bytes, mut zeros) = (file.metadata()?.len().saturating_sub(offset), 0);
    while zeros < bytes {
        let len = CHUNK_BYTES.min(bytes - zeros);
        let mut chunk = vec![0; len as usize];
        file.read_exact_at(&mut chunk, offset + bytes - zeros - len)?;
        let found = chunk.iter().rev().take_while(|byte| **byte == 0).count() as u64;
        zeros += found;
        if found < len {
            break;
        }
    }
    Ok(CorruptTail { path: path.to_path_buf(), offset, bytes, zeros })
}

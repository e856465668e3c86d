//! Makes the newest snapshot the base of an imported append-only file (AOF), as a rewrite in Redis
//! does. Backup jobs still copy those files, and a Redis that returns to the folder loads them.
//!
//! ```text
//!   appendonly.aof.8.base.rdb   the snapshot: a hard link, or a copy
//!   appendonly.aof.8.incr.aof   empty
//!   appendonly.aof.manifest     replaced last, so a crash leaves the old or the new AOF
//! ```
//!
//! Invariants:
//! - No file that Redis has written is deleted. It moves to `appendonlydir-TIME-imported-CRC`.
//! - An AOF that a running Redis has open stays as it is, because that Redis would go on appending
//!   to a file that no manifest names.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use super::install::{link_or_copy, log_imported, preserved_path, update_alias};
use crate::{
    config::Config,
    file_ops::{self, directory_of},
    import::{
        known_files::{KnownFiles, is_foreign},
        source::redis_aof,
    },
    os::host::open_files::has_writer,
    shared::snapshots::AofRewriteState,
};

/// Whether a running Redis appends to an AOF in the node's directory.
pub(super) fn is_in_use(config: &Config) -> bool {
    redis_aof(config).is_some_and(|(files, _)| files.iter().any(|file| has_writer(file)))
}

/// Replaces the AOF, if there is one that is not in use, and the node has loaded all of it.
pub(super) fn update(snapshot: &Path, config: &Config, state: &AofRewriteState) {
    let aof = redis_aof(config);
    state.set_present(aof.is_some());
    let Some((files, path)) = aof else { return state.set_failed(false) };
    let result = if is_in_use(config) {
        Err(io::Error::other("another server has it open. Give each server its own folder"))
    } else if !KnownFiles::read(config).covers(&files) {
        if !state.is_pending() {
            return;
        }
        Err(io::Error::other("it has data that was not loaded. Move it away"))
    } else if files.contains(&path) {
        update_alias(snapshot, &path, true)
    } else {
        replace_parts(snapshot, &path, &files)
    };
    if let Err(error) = &result {
        tracing::error!("'{}' is out of date, and cannot be replaced: {error}", path.display());
    }
    state.set_failed(result.is_err());
}

fn replace_parts(snapshot: &Path, manifest: &Path, old: &[PathBuf]) -> io::Result<()> {
    // Redis would append to a leftover file with a later number, and then replay all of it.
    let (dir, mut sequence) = (directory_of(manifest), 1);
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name();
        let number = name.to_str().and_then(|name| name.rsplit('.').nth(2)?.parse::<u32>().ok());
        sequence = sequence.max(u64::from(number.unwrap_or(0)) + 1);
    }
    let new =
        ["base.rdb", "incr.aof"].map(|end| manifest.with_extension(format!("{sequence}.{end}")));
    let line = |path: &Path, kind: char| {
        let name =
            path.file_name().unwrap_or_default().as_encoded_bytes().escape_ascii().to_string();
        let quote = if name.contains([' ', '\\']) { "\"" } else { "" };
        format!("file {quote}{name}{quote} seq {sequence} type {kind}\n")
    };
    let archive = create_archive(manifest, old)?;
    let result = link_or_copy(snapshot, &new[0]).and_then(|()| {
        let (increment, base) = (File::create_new(&new[1])?, fs::metadata(snapshot)?);
        // Some file systems have no permissions.
        let _ = increment.set_permissions(base.permissions());
        // A start without pools would take a later time for newer data than the snapshot's.
        increment.set_modified(base.modified()?)?;
        increment.sync_all()?;
        file_ops::sync_dir(dir)?;
        file_ops::replace(manifest, (line(&new[0], 'b') + &line(&new[1], 'i')).as_bytes())
    });
    if result.is_err() {
        // The new manifest stays if its rollback has failed too.
        if !fs::read_to_string(manifest)?.contains(&line(&new[0], 'b')) {
            new.iter().for_each(|file| drop(fs::remove_file(file)));
        }
        return result;
    }
    // A manifest may name a file elsewhere, which is not this node's to move or delete.
    let mut unused = old.iter().filter(|file| file.parent() == manifest.parent());
    let Some(archive) = archive else {
        unused.for_each(|file| drop(fs::remove_file(file)));
        return Ok(());
    };
    match unused.try_for_each(|file| fs::rename(file, same_name_in(&archive, file))) {
        Ok(()) => log_imported(dir, &archive),
        Err(error) => tracing::warn!(
            "The imported files stay in '{}', and their manifest is in '{}': {error}",
            dir.display(),
            archive.display()
        ),
    }
    Ok(())
}

/// If Redis has written any of the parts, creates a folder for them with a copy of their manifest.
fn create_archive(manifest: &Path, parts: &[PathBuf]) -> io::Result<Option<PathBuf>> {
    let Some(last) = parts.iter().rfind(|file| is_foreign(file)) else { return Ok(None) };
    let archive = preserved_path(directory_of(manifest), "imported", last)?;
    fs::create_dir_all(&archive)?;
    file_ops::replace(&same_name_in(&archive, manifest), &fs::read(manifest)?)?;
    file_ops::sync_dir(directory_of(&archive))?;
    Ok(Some(archive))
}

fn same_name_in(dir: &Path, file: &Path) -> PathBuf {
    dir.join(file.file_name().unwrap_or_default())
}

//! Makes the newest snapshot the base of an imported append-only file (AOF), as a rewrite in Redis
//! does. Backup jobs still copy those files, and a Redis that returns to the folder loads them.
//!
//! ```text
//!   appendonly.aof.8.base.rdb   the snapshot: a hard link, or a copy
//!   appendonly.aof.8.incr.aof   empty
//!   appendonly.aof.manifest     replaced last, so a crash leaves the old or the new AOF
//! ```

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use super::install::{directory_of, link_or_copy, update_alias};
use crate::{
    config::{Config, rewrite::replace_file},
    import::{known_files::KnownFiles, source::redis_aof},
    shared::snapshots::AofRewriteState,
};

/// Replaces the AOF, if there is one and the node has loaded all of it.
pub(super) fn update(snapshot: &Path, config: &Config, state: &AofRewriteState) {
    let aof = redis_aof(config);
    state.set_present(aof.is_some());
    let Some((files, path)) = aof else { return state.set_failed(false) };
    let result = if !KnownFiles::read(config).covers(&files) {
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
    let result = link_or_copy(snapshot, &new[0]).and_then(|()| {
        let (increment, base) = (File::create_new(&new[1])?, fs::metadata(snapshot)?);
        // Some file systems have no permissions.
        let _ = increment.set_permissions(base.permissions());
        // A start without pools would take a later time for newer data than the snapshot's.
        increment.set_modified(base.modified()?)?;
        increment.sync_all()?;
        File::open(dir)?.sync_all()?;
        replace_file(manifest, (line(&new[0], 'b') + &line(&new[1], 'i')).as_bytes())
    });
    // A manifest may name a file elsewhere, which is not this node's to delete.
    let unused = if result.is_ok() { old } else { &new };
    let unused = unused.iter().filter(|file| file.parent() == manifest.parent());
    unused.for_each(|file| drop(fs::remove_file(file)));
    result
}

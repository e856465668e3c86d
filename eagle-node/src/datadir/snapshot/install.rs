//! Gives a finished snapshot its names, and keeps or deletes the files that had them.
//!
//! ```text
//!   snapshots/dump.rdb                       the newest snapshot
//!   dump.rdb                                 the same, where Redis has it: a copy
//!   appendonlydir/*.base.rdb                 the same, if that folder was imported (`aof`)
//!   snapshots/dump-20260131T235959Z.rdb      older ones, up to `snapshot-keep`
//!   dump-20260131T235959Z-unloaded-CRC.rdb   in either directory: a file that this node has
//!                                            neither loaded nor written; never deleted
//!   dump-20260131T235959Z-imported-CRC.rdb   the same for a file of Redis that it has loaded
//! ```

use std::{
    fs::{self, File},
    io::{self, Read as _},
    path::{Path, PathBuf},
    sync::atomic::Ordering,
    time::SystemTime,
};

use chrono::{DateTime, Utc};
use eagle_shard::compact_sort::CompactSort;

use super::{aof, free_and_reserved_bytes};
use crate::{
    config::Config,
    datadir::{pools, run_record},
    file_ops::{self, directory_of, with_path},
    import::{
        known_files::{FileFingerprint, KnownFiles, is_foreign},
        source::{loadable_files, may_share_dir, redis_aof, snapshot_paths},
    },
    shared::{SharedState, snapshots::AofRewriteState},
};

const COPY_BYTES_PER_SYNC: u64 = 32 << 20;

/// Makes a complete and synced file the newest snapshot.
pub(super) fn install(temp: &Path, config: &Config, aof: &AofRewriteState) -> io::Result<()> {
    let ([newest, alias], mut known) = (snapshot_paths(config), KnownFiles::read(config));
    // The operator may have put back a snapshot that this node has once written.
    if known.contains(&alias) && run_record::replaced_snapshot(&alias).is_some()
        && let Err(error) = preserve(&alias)
        // A read-only `dir` keeps the file anyway.
        && !file_ops::is_read_only(&error)
    {
        return Err(with_path(&error, "keep", &alias));
    }
    preserve_unless_own(&newest, known.contains(&newest))
        .map_err(|error| with_path(&error, "keep", &newest))?;
    let is_alias_known = known.contains(&alias);
    let mut record = |added: &[PathBuf]| {
        // A snapshot to another disk must succeed while that of `dir` is full.
        if let Err(error) = known.update(&loadable_files(config), added, false) {
            tracing::warn!("The record of written snapshots cannot be updated: {error}");
        }
    };
    // A crash may leave the old or the new file under each name.
    record(&[temp.to_owned()]);
    eagle_pmem::reached!("snapshot_written");
    // With `snapshot-dir .`, it may have replaced `dump.rdb` before it fails.
    rename_and_rotate(temp, &newest, config.snapshot_keep)
        .inspect_err(|_| run_record::note_own_snapshot(config))?;
    eagle_pmem::reached!("snapshot_renamed");
    // The snapshot is safe, so a read-only `dir` must not fail it, or prevent a shutdown.
    if (is_alias_known || !may_share_dir(config))
        && !aof::is_in_use(config)
        && let Err(error) = file_ops::retry(|| update_alias(&newest, &alias, is_alias_known))
    {
        tracing::error!("'{}' is out of date, and cannot be replaced: {error}", alias.display());
    }
    aof::update(&newest, config, aof);
    record(&[]);
    run_record::note_own_snapshot(config);
    Ok(())
}

/// Installs the last snapshot of unlinked pools. It gets a name that no start loads if the operator
/// is restoring another file or other pools, if another node may continue, or if it may have a part
/// of a transaction.
pub(super) fn install_rescue(temp: &Path, config: &Config, shared: &SharedState) -> io::Result<()> {
    let [newest, alias] = snapshot_paths(config);
    // A start might prefer an outdated AOF to the placed file.
    let is_placed = run_record::replaced_snapshot(&alias).is_some() && redis_aof(config).is_none();
    let has_pools =
        pools::find(config).is_ok_and(|found| found.len() == usize::from(config.shards));
    let is_only_copy = !is_placed && !has_pools && !shared.has_successor();
    if is_only_copy && !shared.integrity.has_partial_transaction.load(Ordering::Acquire) {
        install(temp, config, &shared.snapshots.aof)?;
        return run_record::record_rescue(config, &newest);
    }
    let kept = preserved_path(&newest, "unloaded", temp)?;
    fs::rename(temp, &kept)?;
    tracing::warn!(
        "The data of this server is saved as '{}', which no start loads",
        kept.display()
    );
    if is_only_copy {
        run_record::record_rescue(config, &kept)?;
    }
    // A start loads the later of the two, and a backup may have its old time.
    if is_placed
        && file_ops::is_file(&newest)?
        && FileFingerprint::of(&newest).ok() != FileFingerprint::of(&alias).ok()
    {
        preserve(&newest)?;
        file_ops::unlink(&newest)?;
    }
    file_ops::sync_dir(directory_of(&newest))
}

/// The temporary name of the link or copy in `dir`. An operator's upload may be `dump.rdb.new`.
fn alias_temp_path(alias: &Path) -> PathBuf {
    alias.with_file_name(format!("eagle.{}.new", alias.file_name().unwrap_or_default().display()))
}

/// The path of a snapshot until it is complete.
pub(super) fn temp_path(final_path: &Path) -> PathBuf {
    let mut path = final_path.as_os_str().to_owned();
    path.push(".new");
    path.into()
}

/// Removes an unfinished snapshot, if there is one.
pub(crate) fn remove_unfinished(config: &Config) {
    let [newest, alias] = snapshot_paths(config);
    for path in [temp_path(&newest), alias_temp_path(&alias)] {
        let _ = fs::remove_file(path);
    }
}

/// Keeps a file that is about to be replaced, unless it is an earlier snapshot of this data.
fn preserve_unless_own(path: &Path, is_known: bool) -> io::Result<()> {
    if !file_ops::is_file(path)? {
        return Ok(());
    }
    if !is_known {
        preserve(path)?;
    } else if is_foreign(path) {
        log_imported(path, &link_or_rename(path, "imported")?);
    }
    Ok(())
}

pub(super) fn log_imported(path: &Path, kept: &Path) {
    let (path, kept) = (path.display(), kept.display());
    tracing::info!("The imported '{path}' is kept as '{kept}' until you delete it");
}

/// Keeps a file that was not loaded.
pub(crate) fn preserve(path: &Path) -> io::Result<()> {
    let kept = link_or_rename(path, "unloaded")?;
    tracing::warn!("'{}' was not loaded, and is kept as '{}'", path.display(), kept.display());
    Ok(())
}

/// Whether a file has such a name.
pub(crate) fn is_preserved(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.to_string_lossy().contains("-unloaded-"))
}

fn link_or_rename(path: &Path, label: &str) -> io::Result<PathBuf> {
    let kept = preserved_path(path, label, path)?;
    // A link leaves the file in place if the snapshot fails. Another user's may not be linked.
    fs::hard_link(path, &kept).or_else(|_| fs::rename(path, &kept))?;
    file_ops::sync_dir(directory_of(path))?;
    Ok(kept)
}

/// A name for `path` that no snapshot replaces or deletes, with the time and checksum of `file`.
pub(super) fn preserved_path(path: &Path, label: &str, file: &Path) -> io::Result<PathBuf> {
    let (stem, extension) = parts_of_name(path);
    let time = time_text(fs::metadata(file)?.modified()?);
    let id = FileFingerprint::of(file).map_or_else(|_| fastrand::u32(..), |it| it.tail_checksum);
    Ok(path.with_file_name(format!("{stem}-{time}-{label}-{id:08x}{extension}")))
}

/// Makes `alias` equal to the newest snapshot. If that is impossible, it is removed: a backup job
/// must fail rather than copy old data.
pub(super) fn update_alias(newest: &Path, alias: &Path, is_known: bool) -> io::Result<()> {
    if file_ops::optional(fs::canonicalize(alias))? == Some(fs::canonicalize(newest)?) {
        return Ok(());
    }
    preserve_unless_own(alias, is_known)?;
    let temp = alias_temp_path(alias);
    // A leftover may be a link to an older snapshot, which a copy would overwrite.
    let replace = || {
        file_ops::unlink(&temp)?;
        // A link only if no copy fits, because `cp` onto it would overwrite the snapshot too.
        copy(newest, &temp).or_else(|_| {
            file_ops::unlink(&temp)?;
            fs::hard_link(newest, &temp)
        })?;
        fs::rename(&temp, alias)
    };
    if let Err(error) = file_ops::retry(replace) {
        let _ = fs::remove_file(&temp);
        tracing::warn!(
            "The snapshot is only in snapshot-dir, not at '{}': {error}",
            alias.display()
        );
        if !file_ops::exists(alias)? {
            return Ok(());
        }
        fs::remove_file(alias)?;
    }
    file_ops::sync_dir(directory_of(alias))
}

pub(super) fn link_or_copy(from: &Path, to: &Path) -> io::Result<()> {
    fs::hard_link(from, to).or_else(|_| copy(from, to))
}

/// Durably copies a file with its modification time, if that leaves space for the pools.
fn copy(from: &Path, to: &Path) -> io::Result<()> {
    let metadata = fs::metadata(from)?;
    let (free, reserved) = free_and_reserved_bytes(&rustix::fs::statvfs(directory_of(to))?);
    if free < metadata.len() + reserved {
        return Err(io::ErrorKind::StorageFull.into());
    }
    let mut file = File::create(to)?;
    file_ops::copy_permissions(&metadata, &file)?;
    let source = File::open(from)?;
    // One long sync would delay those of the pools.
    while io::copy(&mut (&source).take(COPY_BYTES_PER_SYNC), &mut file)? == COPY_BYTES_PER_SYNC {
        file.sync_data()?;
    }
    file.set_modified(metadata.modified()?)?;
    file.sync_all()
}

/// Renames a complete file into place. The previous one gets a dated name, and the oldest are
/// deleted.
fn rename_and_rotate(temp: &Path, final_path: &Path, keep: u32) -> io::Result<()> {
    let directory = directory_of(final_path);
    if keep > 1
        && let Some(before) = file_ops::metadata(final_path)?
    {
        let older = dated_path(final_path, before.modified()?);
        if !file_ops::exists(&older)? {
            link_or_copy(final_path, &older).inspect_err(|_| drop(file_ops::unlink(&older)))?;
        }
    }
    fs::rename(temp, final_path)?;
    file_ops::sync_dir(directory)?;
    let mut older = older_snapshots(directory, final_path)?;
    let surplus = older.len().saturating_sub(keep as usize - 1);
    older.drain(..surplus).try_for_each(fs::remove_file)
}

/// The name of an older snapshot.
fn dated_path(final_path: &Path, taken: SystemTime) -> PathBuf {
    let (stem, extension) = parts_of_name(final_path);
    final_path.with_file_name(format!("{stem}-{}{extension}", time_text(taken)))
}

fn parts_of_name(final_path: &Path) -> (String, String) {
    let stem = final_path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
    (
        stem,
        final_path
            .extension()
            .map_or_else(String::new, |extension| format!(".{}", extension.to_string_lossy())),
    )
}

/// The files that rotation would delete in time.
pub(crate) fn dated_snapshots(config: &Config) -> io::Result<Vec<PathBuf>> {
    let [newest, _] = snapshot_paths(config);
    match older_snapshots(directory_of(&newest), &newest) {
        // Rotation cannot list them either.
        Err(error) if file_ops::is_absent(&error) || file_ops::is_read_only(&error) => {
            Ok(Vec::new())
        }
        found => found,
    }
}

/// All older snapshots, oldest first. Other files are not included.
fn older_snapshots(directory: &Path, final_path: &Path) -> io::Result<Vec<PathBuf>> {
    let (stem, extension) = parts_of_name(final_path);
    let is_older = |name: &str| {
        let time =
            name.strip_prefix(&format!("{stem}-")).and_then(|rest| rest.strip_suffix(&extension));
        // The format of `time_text`: digits, except for two letters.
        time.is_some_and(|time| {
            let is_like = |(at, byte): (usize, u8)| match at {
                8 => byte == b'T',
                15 => byte == b'Z',
                _ => byte.is_ascii_digit(),
            };
            time.len() == 16 && time.bytes().enumerate().all(is_like)
        })
    };
    let mut found = Vec::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.file_name().is_some_and(|name| is_older(&name.to_string_lossy())) {
            found.push(path);
        }
    }
    found.compact_sort();
    Ok(found)
}

/// A time in UTC, as `20260131T235959Z`.
fn time_text(time: SystemTime) -> String {
    DateTime::<Utc>::from(time).format("%Y%m%dT%H%M%SZ").to_string()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_configured_number_of_snapshots_is_retained() {
        // The newest has the plain name, the oldest ones are deleted, and other files stay.
        let directory = tempfile::tempdir().unwrap();
        let (final_path, new) =
            (directory.path().join("dump.rdb"), directory.path().join("dump.rdb.new"));
        let others = ["dump-old.rdb", "dump-20260131T235959Z.txt", "other-20260131T235959Z.rdb"];
        others.iter().for_each(|name| fs::write(directory.path().join(name), "").unwrap());
        for (snapshot_id, keep) in [(1_u64, 3), (2, 3), (3, 3), (4, 3), (5, 1)] {
            fs::write(&new, snapshot_id.to_string()).unwrap();
            rename_and_rotate(&new, &final_path, keep).unwrap();
            assert_eq!(fs::read_to_string(&final_path).unwrap(), snapshot_id.to_string());
            let older: Vec<String> = older_snapshots(directory.path(), &final_path)
                .unwrap()
                .iter()
                .map(|path| fs::read_to_string(path).unwrap())
                .collect();
            let expected = (snapshot_id.saturating_sub(u64::from(keep) - 1).max(1)..snapshot_id)
                .map(|snapshot_id| snapshot_id.to_string());
            assert_eq!(older, if keep == 1 { Vec::new() } else { expected.collect::<Vec<_>>() });
            let taken = SystemTime::UNIX_EPOCH + Duration::from_secs(1_700_000_000 + snapshot_id);
            File::open(&final_path).unwrap().set_modified(taken).unwrap();
        }
        assert!(others.iter().all(|name| directory.path().join(name).try_exists().unwrap()));
    }
}

//! `shard-NN.search`: the saved search indexes of a shard, next to its *pool* (its log file). Like
//! a *checkpoint* (a saved key index) it only shortens a start, so no failure here is fatal.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use eagle_shard::shard::Shard;

use crate::file_ops;

/// Indexes up to this size are saved at shutdown even if they have not changed, because the log
/// may have.
const ALWAYS_SAVED_BYTES: u64 = 256 << 20;
/// A save needs twice its size in free disk space, and this much more, so the pools can grow.
const SPARE_BYTES: u64 = 64 << 20;

/// The path of a pool's saved search indexes.
pub(crate) fn index_path(pool: &Path) -> PathBuf {
    pool.with_extension("search")
}

/// The path under which they are written.
pub(crate) fn unfinished_index_path(pool: &Path) -> PathBuf {
    pool.with_extension("search.new")
}

/// Whether the file system of a file has room for saved indexes of this size.
pub(crate) fn has_room(file: &File, bytes: u64) -> bool {
    eagle_pmem::free_bytes(file).is_ok_and(|free| free >= 2 * bytes + SPARE_BYTES)
}

/// The free space that the largest saved indexes in a directory need to be saved again.
pub(crate) fn bytes_to_save_again(directory: &Path) -> u64 {
    let paths = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    let sizes = paths.filter(|path| *path == index_path(path)).flat_map(fs::metadata);
    sizes.map(|file| 2 * file.len() + SPARE_BYTES).max().unwrap_or(0)
}

/// Starts to load the saved indexes of a shard that has not replayed its log yet. A file that is of
/// no use is removed. `core` is the shard's number, and `accept_damage` lets the replay accept a
/// damaged log.
pub(crate) fn restore(shard: &mut Shard, core: u16, accept_damage: bool) {
    let Some(pool) = shard.pool_file().map(|pool| pool.path().to_owned()) else { return };
    let _ = fs::remove_file(unfinished_index_path(&pool));
    let path = index_path(&pool);
    let Ok(file) = file_ops::retry(|| File::open(&path)) else { return };
    let Some(loader) = shard.restore_indexes(file) else {
        // It is `Some` if the shard has any index.
        if shard.unsaved_indexes().is_some() {
            tracing::info!(
                "{} is damaged, or of other indexes or another release. The indexes are built again",
                path.display()
            );
        }
        let _ = fs::remove_file(&path);
        return;
    };
    if accept_damage {
        // Keys may be lost without a trace in the log, which no later start could tell.
        shard.distrust_saved_indexes();
        shard.forget_index_file();
        if let Err(error) = file_ops::retry(|| file_ops::unlink(&path)) {
            tracing::error!("Remove {} before the next start: {error}", path.display());
        }
    }
    let load = move || {
        eagle_pmem::reached!("indexes_loading");
        let started = Instant::now();
        match loader.run() {
            Some(documents) => tracing::info!(
                "Shard {core} loaded its search indexes: {documents} documents in {} ms",
                started.elapsed().as_millis()
            ),
            None => tracing::warn!("{} is damaged. The indexes are built again", path.display()),
        }
    };
    if let Err(error) = thread::Builder::new().name(format!("eagle-index-{core}")).spawn(load) {
        tracing::warn!(
            "Shard {core} builds its search indexes again: no thread can start: {error}"
        );
    }
}

/// Saves the indexes of a shard that was shut down cleanly, with all data durable. It gives up
/// after half of `shutdown-timeout`, so that the rest of the shutdown is not cut off.
pub(crate) fn save_at_shutdown(shard: &mut Shard, timeout_s: u32) {
    let Some(pool) = shard.pool_file().map(|pool| pool.path().to_owned()) else { return };
    let (path, started) = (index_path(&pool), Instant::now());
    let Some(unsaved) = shard.unsaved_indexes() else {
        let _ = fs::remove_file(path);
        return;
    };
    // `work_us` estimates the indexing that a restart would repeat. A transaction is *unstable*
    // while a crash could still roll it back.
    let is_due = unsaved.work_us > 0 || unsaved.bytes <= ALWAYS_SAVED_BYTES;
    if !is_due || shard.has_unstable_transactions() || !shard.start_index_save() {
        return;
    }
    let unfinished = unfinished_index_path(&pool);
    let deadline = started + Duration::from_secs(u64::from(timeout_s / 2).max(1));
    let written = write(shard, &unfinished, unsaved.bytes, deadline);
    match written.and_then(|()| fs::rename(&unfinished, &path)) {
        Ok(()) => {
            tracing::info!("Wrote {} in {} ms", path.display(), started.elapsed().as_millis());
        }
        Err(error) => {
            let _ = fs::remove_file(unfinished);
            tracing::warn!(
                "The search indexes could not be saved, so the next start takes longer: {error}"
            );
        }
    }
}

/// The file is not synced: its checksums show what a power failure has lost.
fn write(shard: &mut Shard, path: &Path, bytes: u64, deadline: Instant) -> io::Result<()> {
    let mut file = File::create(path)?;
    if !has_room(&file, bytes) {
        return Err(io::ErrorKind::StorageFull.into());
    }
    while shard.continue_index_save(usize::MAX) > 0 {
        file.write_all(&shard.take_index_save_bytes())?;
        if Instant::now() > deadline {
            return Err(io::Error::other("it takes more than half of shutdown-timeout"));
        }
    }
    Ok(())
}

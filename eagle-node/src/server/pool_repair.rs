//! Restarts a server whose pool has failed, once the disk works again. Until then it serves reads.
//!
//! ```text
//!  a write or sync fails ─▶ rewrite the unsynced ranges, and sync ─▶ restart
//!                            └─ an error: again in a second
//! ```
//!
//! After a failed sync, the page cache may have clean pages that the disk lacks. A start would load
//! them, and later writes would depend on them. So they are read and written again, which also
//! tests the disk. The log's memory cannot supply them, because it releases written records.
//!
//! The kernel may have dropped such a page meanwhile. The file is then as after a power failure,
//! which only a recovery detects. That is why the shard does not simply resume.
//!
//! A failed sync of the cluster's state file needs only the restart, which reads it from the disk.

use std::{
    fs::File,
    io::{self, Read as _, Seek as _, SeekFrom},
    os::unix::fs::FileExt as _,
    sync::{Arc, atomic::Ordering},
    thread,
    time::{Duration, Instant},
};

use super::restart;
use crate::{
    datadir::{pool_names::PoolName, pools::Pool},
    file_ops,
    os::threads::spawn_named,
    shared::{SharedState, shutdown::RestartReason, status::failed_pools::UnsyncedData},
};

const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The bytes that are rewritten at once.
const CHUNK_BYTES: u64 = 1 << 20;
/// A primary waits this many node timeouts for a replica to take over.
const FAILOVER_TIMEOUTS: u32 = 3;

/// See the [module](self).
#[derive(Clone, Debug, Default)]
pub(super) struct PoolRepair {
    /// The pool of each shard.
    files: Vec<PoolName>,
    has_started: bool,
}

impl PoolRepair {
    pub(super) fn new(pools: &[Option<Pool>]) -> Self {
        let files = pools.iter().flatten().map(|pool| PoolName::of(&pool.file)).collect();
        Self { files, has_started: false }
    }

    /// Starts the repair's thread after a failure. Call it periodically.
    pub(super) fn poll(&mut self, shared: &Arc<SharedState>) {
        let has_failed = shared.integrity.failed_pools.count() > 0
            || shared.integrity.has_cluster_file_failed.load(Ordering::Acquire);
        // Without pools, a restart would lose the data.
        if has_failed && !self.has_started && !self.files.is_empty() {
            let (repair, shared) = (self.clone(), Arc::clone(shared));
            self.has_started = spawn_named("pool-repair", move || repair.run(&shared)).is_ok();
        }
    }

    fn run(&self, shared: &SharedState) {
        let (since, mut last_error) = (Instant::now(), String::new());
        loop {
            let rewritten = self.rewrite_all(shared);
            // Other pools on that disk may be about to fail too.
            thread::sleep(RETRY_DELAY);
            let checked = rewritten.and_then(|count| {
                self.check_paths()?;
                // Serving reads is better than a restart that exits.
                restart::check_config_file(&shared.config().1)?;
                Ok(count)
            });
            match checked {
                Ok(count) if count < shared.integrity.failed_pools.count() => {}
                Ok(_) if awaits_failover(shared, since) => {}
                Ok(_) => break,
                Err(error) if error.to_string() == last_error => {}
                Err(error) => {
                    tracing::warn!("The pools are still not usable: {error}");
                    last_error = error.to_string();
                }
            }
        }
        eagle_pmem::reached!("pools_repaired");
        tracing::warn!("The pools are usable after the disk error");
        shared.restart.get_or_init(|| RestartReason::Storage);
    }

    /// Returns the number of pools.
    fn rewrite_all(&self, shared: &SharedState) -> io::Result<usize> {
        self.check_paths()?;
        let (failed, faults) = (shared.integrity.failed_pools.unsynced(), &shared.faults);
        for (core, data) in &failed {
            if let Some(code) = faults.write_error(*core).or(faults.sync_error(*core)) {
                return Err(io::Error::from_raw_os_error(code));
            }
            let path = &self.files[core.index()].path;
            let file = File::options().read(true).write(true).open(path);
            file.and_then(|file| rewrite(&file, data))
                .map_err(|error| file_ops::with_path(&error, "write", path))?;
        }
        Ok(failed.len())
    }

    /// A restart would lose the data of a pool that was deleted or replaced.
    fn check_paths(&self) -> io::Result<()> {
        for pool in &self.files {
            if pool.is_unlinked()? {
                let path = pool.path.display();
                return Err(io::Error::other(format!("{path} is another file, or is gone")));
            }
        }
        Ok(())
    }
}

/// Whether a replica may still take over. It has the writes that this disk may have lost.
fn awaits_failover(shared: &SharedState, since: Instant) -> bool {
    let config = shared.config().1;
    let timeout = Duration::from_millis(config.cluster.node_timeout_ms);
    config.cluster.has_control_plane()
        && config.replica.is_primary()
        && shared.replicas.acking_replicas() > 0
        && since.elapsed() < timeout.saturating_mul(FAILOVER_TIMEOUTS)
}

/// Finishes the scrub's repair, and makes durable what a reader of the ranges then sees.
fn rewrite(mut file: &File, data: &UnsyncedData) -> io::Result<()> {
    data.repair.iter().try_for_each(|(offset, bytes)| file.write_all_at(bytes, *offset))?;
    let mut bytes = Vec::new();
    for range in &data.ranges {
        for start in range.clone().step_by(CHUNK_BYTES as usize) {
            let len = CHUNK_BYTES.min(range.end - start);
            bytes.clear();
            file.seek(SeekFrom::Start(start))?;
            file.take(len).read_to_end(&mut bytes)?;
            // A failed write may not have extended the file.
            bytes.resize(len as usize, 0);
            file.write_all_at(&bytes, start)?;
        }
    }
    file.sync_data()
}

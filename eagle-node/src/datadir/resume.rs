//! Opens the files `eagle.resume` ([`crate::replication::replica::resume_file`]) and
//! `eagle.journal` ([`crate::replication::rewind::journal_file`]) for a node's pools, which are the
//! shards' log files.

use std::{fs, os::unix::fs::MetadataExt as _, path::Path};

use super::pools::{LOCK_FILE, Pool, PoolSet, boot_id};
use crate::{
    replication::{
        replica::resume_file::{PoolSession, ResumeFile},
        rewind::journal_file,
    },
    shared::SharedState,
};

/// The ctime of a directory's lock file, in seconds and nanoseconds.
pub(super) fn locked_at(dir: &Path) -> Option<(i64, i64)> {
    fs::metadata(dir.join(LOCK_FILE)).ok().map(|file| (file.ctime(), file.ctime_nsec()))
}

/// Opens the files, once the configuration has the node's role at startup.
pub(crate) fn open(
    pool_set: Option<&PoolSet>,
    pools: &[Option<Pool>],
    shared: &SharedState,
) -> Option<ResumeFile> {
    let pool_set = pool_set?;
    let identify = |pool: &Pool| {
        Some((pool.file.superblock().pool_id, fs::metadata(pool.file.path()).ok()?.ino()))
    };
    let session = PoolSession {
        boot_id: boot_id(),
        locked_at: locked_at(pool_set.dir())?,
        pools: pools.iter().flatten().map(identify).collect::<Option<_>>()?,
    };
    let previous =
        pool_set.last_locked_at.map(|locked_at| PoolSession { locked_at, ..session.clone() });
    journal_file::open(shared, pool_set.dir(), &session, previous.as_ref());
    let previous = previous.filter(|_| !shared.config().1.replica.primary.is_empty());
    Some(ResumeFile::open(pool_set.dir(), session, previous.as_ref()))
}

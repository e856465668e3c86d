//! Collects the evidence of the last run in a data folder, for [`crate::last_run`] to judge.

use std::{
    fs,
    path::{Path, PathBuf},
};

use eagle_pmem::{PoolFile, Superblock};

use super::{
    pools::{LOCK_FILE, boot_id, on_file, pool_error},
    run_record::{self, RunFacts, RunRecord},
};
use crate::{
    cluster::failover::position_file,
    config::Config,
    import::{
        known_files::{KnownFiles, is_foreign},
        source::snapshot_paths,
    },
    last_run::{FileChange, FileStamp, LastRun, RunEvidence},
    os::start_error::StartError,
};

/// A folder as a start finds it, before it changes any pool.
#[derive(Debug)]
pub(crate) struct FoundFolder {
    pub(crate) last_run: LastRun,
    /// `None` after a release that keeps none.
    pub(super) facts: Option<RunFacts>,
    pub(super) lock: Option<FileStamp>,
    pub(crate) first_pool: Option<Superblock>,
    pub(super) pools: Vec<FileStamp>,
    /// Their entry of [`RunFacts::resharded`], if that start has ended before it has stored it.
    pub(super) resharded: Option<(u64, u64)>,
    /// The record of the pools, without the facts, and its file.
    pub(super) recorded: RunRecord,
    record: Option<FileStamp>,
    known: KnownFiles,
}

impl FoundFolder {
    /// Changes nothing.
    pub(crate) fn read(config: &Config, pools: &[(u16, PathBuf)]) -> Result<Self, StartError> {
        let dir = config.data_dir();
        let record = on_file(&dir.join(run_record::FILE_NAME), RunRecord::read)?;
        let superblocks = superblocks(pools)?;
        let oldest = superblocks.iter().min_by_key(|pool| pool.set_version);
        let mut found = Self {
            last_run: RunEvidence::default().judge(),
            facts: record.as_ref().and_then(|record| record.facts.clone()),
            lock: on_file(&dir.join(LOCK_FILE), FileStamp::read)?,
            first_pool: superblocks.first().copied(),
            pools: stamps(pools)?,
            resharded: None,
            recorded: RunRecord { pools: record.as_ref().and_then(|it| it.pools), facts: None },
            record: on_file(&dir.join(run_record::FILE_NAME), FileStamp::read)?,
            known: KnownFiles::read(config),
        };
        let [_, snapshot] = snapshot_paths(config);
        let both = record.as_ref().zip(oldest);
        let mut evidence = RunEvidence {
            has_pools: !pools.is_empty(),
            has_record: record.is_some(),
            contradicts_record: both.is_some_and(|(record, pool)| record.contradicts(pool)),
            has_other_seed: both.is_some_and(|(record, pool)| record.names_other_set(pool)),
            is_snapshot_new: found.is_new(&snapshot),
            may_be_unrecorded: found.known.is_empty() && !is_foreign(&snapshot),
            ..RunEvidence::default()
        };
        if let Some(facts) = &found.facts {
            add_evidence(config, facts, &found, &mut evidence)?;
        }
        if let Some(first) = found.first_pool.filter(|_| config.cluster.has_control_plane()) {
            let recorded =
                position_file::add_evidence(dir, first.pool_id, &found.pools, &mut evidence)
                    .map_err(StartError::File)?;
            let mut resharded = found.facts.iter().flat_map(|facts| &facts.resharded);
            found.resharded = (resharded.find(|(id, _)| *id == first.pool_id).copied())
                .filter(|(id, _)| recorded.is_some_and(|recorded| recorded != *id));
        }
        Ok(Self { last_run: evidence.judge(), ..found })
    }

    /// Whether the data may differ from the primary's at the saved offset.
    pub(crate) fn has_local_writes(&self) -> bool {
        self.facts.iter().flat_map(|facts| &facts.stop).any(|stop| stop.has_local_writes)
    }

    /// Whether the pools are the very files that were empty at the last stop. Their seed and
    /// version do not show that: another folder may have used them since.
    pub(super) fn has_empty_pools(&self) -> bool {
        let stops = self.facts.iter().flat_map(|facts| &facts.stop);
        let is_unchanged = |(now, before): (&FileStamp, &FileStamp)| {
            matches!(now.change_since(Some(*before)), FileChange::None | FileChange::Attributes)
        };
        stops.map(|stop| &stop.empty_pools).any(|empty| {
            empty.len() == self.pools.len() && self.pools.iter().zip(empty).all(is_unchanged)
        })
    }

    /// Whether a file has data that the last run has neither written nor seen.
    pub(super) fn is_new(&self, file: &Path) -> bool {
        // Earlier releases record no file that they have only seen, and the first no run at all.
        let is_later = |record: FileStamp| {
            FileStamp::read(file).ok().flatten().is_none_or(|file| !file.is_older_than(record))
        };
        self.record.is_some_and(|record| self.facts.is_some() || is_later(record))
            && self.known.is_new(file)
    }
}

/// Compares the folder with the facts.
fn add_evidence(
    config: &Config,
    facts: &RunFacts,
    found: &FoundFolder,
    evidence: &mut RunEvidence,
) -> Result<(), StartError> {
    evidence.folder = match found.lock.map(|lock| lock.change_since(Some(facts.lock))) {
        // `cp -a` of an older state keeps the inode of the lock file, as `chown -R` does.
        Some(FileChange::Attributes) if found.record.is_none_or(FileStamp::may_be_restored) => {
            FileChange::OtherFile
        }
        change => change.unwrap_or(FileChange::OtherFile),
    };
    evidence.pools = evidence.folder;
    // Each run writes to the lock file, also one that cannot replace the facts.
    if evidence.folder != FileChange::Contents {
        evidence.was_stopped = Some(facts.stop.is_some());
        evidence.has_rebooted = facts.boot_id != boot_id() || facts.boot_id == [0; 16];
        if let Some((name, before)) = facts.stop.as_ref().and_then(|stop| stop.snapshot.as_ref())
            && *name == config.dbfilename
            && let Some(snapshot) = on_file(&config.data_dir().join(name), FileStamp::read)?
        {
            evidence.snapshot = snapshot.change_since(*before);
        }
    }
    Ok(())
}

pub(super) fn superblocks(pools: &[(u16, PathBuf)]) -> Result<Vec<Superblock>, StartError> {
    let read = |path: &Path| PoolFile::open_read_only(path).map(|file| *file.superblock());
    pools.iter().map(|(_, path)| read(path).map_err(|error| pool_error(path, &error))).collect()
}

pub(super) fn stamps(pools: &[(u16, PathBuf)]) -> Result<Vec<FileStamp>, StartError> {
    let stamp = |path: &Path| Ok(FileStamp::of(&fs::metadata(path)?));
    pools.iter().map(|(_, path)| on_file(path, stamp)).collect()
}

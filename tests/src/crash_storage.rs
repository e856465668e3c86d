//! Storage backends for shard crash tests: a simulated file and simulated persistent memory. Bugs
//! can be injected into either, to check that the tests detect them.

use std::ops::Range;

use eagle_pmem::MappedCheckpoint;
use eagle_shard::shard::{Shard, ShardConfig};
use fastrand::Rng;

use crate::{
    sim_file::SimFile,
    sim_pmem::{PmemFault, SimPmem},
};

/// A bug to inject, which the test must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InjectedBug {
    /// None.
    None,
    /// Replies are sent before their commit is written.
    AcknowledgedEarly,
    /// Syncs are reported to the shard but not performed.
    SyncSkipped,
    /// The last page of each commit is not written.
    LastPageSkipped,
    /// The last line of each commit is not written back.
    LastLineSkipped,
    /// Punching a hole in an extent also erases its header.
    HeaderPunched,
    /// Extent headers are not ordered after earlier stores.
    OrderingSkipped,
    /// A checkpoint replaces the previous one before the log is synced up to its position.
    CheckpointEarly,
    /// The part of a commit that must wait for a sync is never written.
    DeferredWriteSkipped,
}

/// The storage under a shard in a crash test.
pub trait CrashStorage {
    /// Creates empty storage.
    fn new(config: ShardConfig, bug: InjectedBug) -> Self;

    /// Opens a shard from the stored data and an optional checkpoint.
    ///
    /// # Errors
    /// If the shard cannot be opened.
    fn open(&self, checkpoint: Option<&MappedCheckpoint>) -> Result<Shard, String>;

    /// Performs one commit and possibly a sync. A crash may interrupt either.
    fn commit(
        &mut self,
        shard: &mut Shard,
        must_sync: bool,
        may_crash: bool,
        rng: &mut Rng,
    ) -> CommitOutcome;

    /// Schedules the next crash during recovery, for storage that recovery writes to before its
    /// first commit.
    fn crash_soon(&mut self, _rng: &mut Rng) {}

    /// Punches holes in these ranges or fills them with zeros. Either completes immediately.
    fn zero(&mut self, ranges: &[Range<u64>]);

    /// Simulates a process kill or, if `is_killed` is false, a power loss.
    fn crash(&mut self, shard: &Shard, is_killed: bool, rng: &mut Rng);
}

/// The outcome of a commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommitOutcome {
    /// It was only partly written.
    Interrupted,
    /// Its data was written, but the sync or a later step was interrupted.
    WrittenThenInterrupted,
    /// It survives a process crash.
    Written,
    /// It survives a power loss.
    Synced,
}

/// Storage in a simulated file, with writes and syncs.
#[derive(Debug)]
pub struct FileStorage {
    config: ShardConfig,
    file: SimFile,
    bug: InjectedBug,
}

impl CrashStorage for FileStorage {
    fn new(config: ShardConfig, bug: InjectedBug) -> Self {
        Self { config, file: SimFile::new(vec![0; 8192]), bug }
    }

    fn open(&self, checkpoint: Option<&MappedCheckpoint>) -> Result<Shard, String> {
        Shard::with_image(&self.config, &self.file.contents(), checkpoint, false)
            .map_err(|error| error.to_string())
    }

    fn commit(
        &mut self,
        shard: &mut Shard,
        must_sync: bool,
        may_crash: bool,
        rng: &mut Rng,
    ) -> CommitOutcome {
        let commit = shard.commit();
        let (position, mut ranges) = (commit.position, commit.ranges.to_vec());
        if self.bug == InjectedBug::LastPageSkipped {
            ranges.pop();
        }
        for range in &ranges {
            self.file.write(range, shard.pool_bytes(range.clone()));
        }
        if may_crash && rng.u8(0..12) == 0 {
            return CommitOutcome::Interrupted;
        }
        self.file.complete();
        shard.on_written(position);
        let is_all =
            position == shard.log_position() || self.bug == InjectedBug::DeferredWriteSkipped;
        if is_all && !must_sync && rng.u8(0..3) > 0 {
            return CommitOutcome::Written;
        }
        let marker = shard.begin_sync();
        if self.bug == InjectedBug::SyncSkipped {
            shard.end_sync(marker);
            return CommitOutcome::Written;
        }
        self.file.start_sync();
        if may_crash && rng.u8(0..8) == 0 {
            return if is_all {
                CommitOutcome::WrittenThenInterrupted
            } else {
                CommitOutcome::Interrupted
            };
        }
        self.file.end_sync();
        shard.end_sync(marker);
        if is_all { CommitOutcome::Synced } else { self.commit(shard, must_sync, may_crash, rng) }
    }

    fn zero(&mut self, ranges: &[Range<u64>]) {
        for range in ranges {
            // The preceding page holds the header.
            let start = if self.bug == InjectedBug::HeaderPunched {
                range.start - 4096
            } else {
                range.start
            };
            self.file.zero(&(start..range.end));
        }
    }

    fn crash(&mut self, _shard: &Shard, is_killed: bool, rng: &mut Rng) {
        if is_killed { self.file.kill(rng) } else { self.file.lose_power(rng) }
    }
}

/// Storage in simulated persistent memory, with flushes and drains.
#[derive(Debug)]
pub struct PmemStorage(ShardConfig, SimPmem);

impl CrashStorage for PmemStorage {
    fn new(config: ShardConfig, bug: InjectedBug) -> Self {
        let fault = match bug {
            InjectedBug::LastLineSkipped => PmemFault::SkipLastLine,
            InjectedBug::OrderingSkipped => PmemFault::SkipDrains,
            _ => PmemFault::Healthy,
        };
        Self(config, SimPmem::new(vec![0; 8192], fault))
    }

    fn open(&self, checkpoint: Option<&MappedCheckpoint>) -> Result<Shard, String> {
        let file = Box::new(self.1.clone());
        Shard::with_simulated(&self.0, &self.1.contents(), file, checkpoint, false)
            .map_err(|error| error.to_string())
    }

    fn commit(
        &mut self,
        shard: &mut Shard,
        _must_sync: bool,
        may_crash: bool,
        rng: &mut Rng,
    ) -> CommitOutcome {
        assert!(shard.commits_immediately() && shard.pool_file().is_none());
        if may_crash && rng.u8(0..10) == 0 {
            // The crash may come after this commit, during a later command.
            self.1.schedule_crash(rng.u32(0..4), rng);
        }
        self.1.set_in_commit(true);
        shard.commit();
        self.1.set_in_commit(false);
        if self.1.has_crashed() { CommitOutcome::Interrupted } else { CommitOutcome::Synced }
    }

    fn crash_soon(&mut self, rng: &mut Rng) {
        self.1.schedule_crash(rng.u32(0..6), rng);
    }

    fn zero(&mut self, ranges: &[Range<u64>]) {
        ranges.iter().for_each(|range| self.1.zero(range));
    }

    fn crash(&mut self, shard: &Shard, is_killed: bool, rng: &mut Rng) {
        self.1.crash(is_killed, shard.pool_bytes(0..shard.pool_file_bytes()), rng);
    }
}

//! Storage backends for shard crash tests: a simulated file and simulated persistent memory. Bugs
//! can be injected into either, to check that the tests detect them.

use std::ops::Range;

use eagle_pmem::Checkpoint;
use eagle_shard::shard::{Shard, ShardConfig};
use fastrand::Rng;

use crate::{
    medium::Medium,
    memory::{Forgotten, Memory},
};

/// A bug to inject, which the test must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// None.
    None,
    /// Replies are sent before their commit is written.
    AcknowledgedEarly,
    /// Syncs are reported to the shard but not performed.
    SyncLied,
    /// The last page of each commit is not written.
    PageForgotten,
    /// The last line of each commit is not written back.
    LineForgotten,
    /// Punching a hole in an extent also erases its header.
    HeaderPunched,
    /// Extent headers are not ordered after earlier stores.
    OrderForgotten,
    /// A checkpoint replaces the previous one before the log is synced up to its position.
    CheckpointEarly,
    /// The part of a commit that must wait for a sync is never written.
    Unannounced,
}

/// The storage under a shard in a crash test.
pub trait Keep {
    /// Creates empty storage.
    fn new(config: ShardConfig, bug: Bug) -> Self;

    /// Opens a shard from the stored data and an optional checkpoint.
    ///
    /// # Errors
    /// If the shard cannot be opened.
    fn open(&self, checkpoint: Option<&Checkpoint>) -> Result<Shard, String>;

    /// Performs one commit and possibly a sync. A crash may interrupt either.
    fn commit(
        &mut self,
        shard: &mut Shard,
        must_sync: bool,
        may_crash: bool,
        rng: &mut Rng,
    ) -> Kept;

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
pub enum Kept {
    /// It was only partly written.
    CutShort,
    /// Its data was written, but the sync or a later step was interrupted.
    WrittenAndCutShort,
    /// It survives a process crash.
    Written,
    /// It survives a power loss.
    Synced,
}

/// Storage in a simulated file, with writes and syncs.
#[derive(Debug)]
pub struct InFile {
    config: ShardConfig,
    medium: Medium,
    bug: Bug,
}

impl Keep for InFile {
    fn new(config: ShardConfig, bug: Bug) -> Self {
        Self { config, medium: Medium::new(vec![0; 8192]), bug }
    }

    fn open(&self, checkpoint: Option<&Checkpoint>) -> Result<Shard, String> {
        Shard::with_image(&self.config, &self.medium.contents(), checkpoint, false)
            .map_err(|error| error.to_string())
    }

    fn commit(
        &mut self,
        shard: &mut Shard,
        must_sync: bool,
        may_crash: bool,
        rng: &mut Rng,
    ) -> Kept {
        let commit = shard.commit();
        let (position, mut ranges) = (commit.position, commit.ranges.to_vec());
        if self.bug == Bug::PageForgotten {
            ranges.pop();
        }
        for range in &ranges {
            self.medium.write(range, shard.pool_bytes(range.clone()));
        }
        if may_crash && rng.u8(0..12) == 0 {
            return Kept::CutShort;
        }
        self.medium.complete();
        shard.written(position);
        let is_all = position == shard.position() || self.bug == Bug::Unannounced;
        if is_all && !must_sync && rng.u8(0..3) > 0 {
            return Kept::Written;
        }
        let mark = shard.begin_sync();
        if self.bug == Bug::SyncLied {
            shard.end_sync(mark);
            return Kept::Written;
        }
        self.medium.begin_sync();
        if may_crash && rng.u8(0..8) == 0 {
            return if is_all { Kept::WrittenAndCutShort } else { Kept::CutShort };
        }
        self.medium.end_sync();
        shard.end_sync(mark);
        if is_all { Kept::Synced } else { self.commit(shard, must_sync, may_crash, rng) }
    }

    fn zero(&mut self, ranges: &[Range<u64>]) {
        for range in ranges {
            // The preceding page holds the header.
            let start =
                if self.bug == Bug::HeaderPunched { range.start - 4096 } else { range.start };
            self.medium.zero(&(start..range.end));
        }
    }

    fn crash(&mut self, _shard: &Shard, is_killed: bool, rng: &mut Rng) {
        if is_killed { self.medium.kill(rng) } else { self.medium.lose_power(rng) }
    }
}

/// Storage in simulated persistent memory, with flushes and drains.
#[derive(Debug)]
pub struct InMemory(ShardConfig, Memory);

impl Keep for InMemory {
    fn new(config: ShardConfig, bug: Bug) -> Self {
        let forgotten = match bug {
            Bug::LineForgotten => Forgotten::Line,
            Bug::OrderForgotten => Forgotten::Drains,
            _ => Forgotten::Nothing,
        };
        Self(config, Memory::new(vec![0; 8192], forgotten))
    }

    fn open(&self, checkpoint: Option<&Checkpoint>) -> Result<Shard, String> {
        let medium = Box::new(self.1.clone());
        Shard::with_simulated(&self.0, &self.1.contents(), medium, checkpoint, false)
            .map_err(|error| error.to_string())
    }

    fn commit(
        &mut self,
        shard: &mut Shard,
        _must_sync: bool,
        may_crash: bool,
        rng: &mut Rng,
    ) -> Kept {
        assert!(shard.commits_at_once() && shard.pool_file().is_none());
        if may_crash && rng.u8(0..10) == 0 {
            // The crash may come after this commit, during a later command.
            self.1.arm(rng.u32(0..4), rng);
        }
        self.1.in_commit(true);
        shard.commit();
        self.1.in_commit(false);
        if self.1.has_ended() { Kept::CutShort } else { Kept::Synced }
    }

    fn crash_soon(&mut self, rng: &mut Rng) {
        self.1.arm(rng.u32(0..6), rng);
    }

    fn zero(&mut self, _: &[Range<u64>]) {
        unreachable!("memory keeps its space");
    }

    fn crash(&mut self, shard: &Shard, is_killed: bool, rng: &mut Rng) {
        self.1.end(is_killed, shard.pool_bytes(0..shard.pool_file_bytes()), rng);
    }
}

//! The shard's storage interface for the runtime: requests to write, sync and grow the pool, and
//! their completions.
//!
//! The shard only forwards these calls to the log ([`eagle_pmem`]).

use std::ops::Range;

use eagle_pmem::{Domain, PoolError, PoolFile, Position, Stage, SyncMark};

use crate::shard::Shard;

impl Shard {
    /// The persistence domain of the log.
    #[must_use]
    pub fn domain(&self) -> &Domain {
        self.log.domain()
    }

    /// The pool file, if any. Commits must be written to it unless they are durable immediately.
    #[must_use]
    pub fn pool_file(&self) -> Option<&PoolFile> {
        self.log.file()
    }

    /// Whether a commit is durable as soon as [`Shard::commit`] returns, so that nothing must be
    /// written.
    #[must_use]
    pub fn commits_at_once(&self) -> bool {
        self.log.commits_at_once()
    }

    /// The bytes of a range named by a commit. They do not move until the commit is reported as
    /// written; bytes after its end may change meanwhile.
    ///
    /// # Panics
    /// If the range is outside the pool.
    #[must_use]
    pub fn pool_bytes(&self, range: Range<u64>) -> &[u8] {
        self.log.bytes(range)
    }

    /// Sets the stage, which lets commits survive a process crash before they are written.
    pub fn set_stage(&mut self, stage: Stage) {
        self.log.set_stage(stage);
    }

    /// The stage, if there is one.
    #[must_use]
    pub fn stage(&self) -> Option<&Stage> {
        self.log.stage()
    }

    /// Whether the stage is so full that its contents must be written.
    #[must_use]
    pub fn is_stage_filled(&self) -> bool {
        self.log.is_stage_filled()
    }

    /// Whether some committed data is not being written yet.
    #[must_use]
    pub fn has_unwritten(&self) -> bool {
        self.log.has_unwritten()
    }

    /// Starts writing everything that [`Shard::commit_to_write`] has committed. Returns its end
    /// position and the pool ranges.
    pub fn begin_write(&mut self) -> (Position, Vec<Range<u64>>) {
        self.log.begin_write()
    }

    /// Reports that commits up to `position` are written, and so survive a process crash.
    pub fn written(&mut self, position: Position) {
        self.log.written(position);
    }

    /// Starts a sync. It covers every commit reported by [`Shard::written`].
    pub fn begin_sync(&mut self) -> SyncMark {
        self.log.begin_sync()
    }

    /// Completes a sync. Another commit may then be due; see [`Shard::position`].
    pub fn end_sync(&mut self, mark: SyncMark) {
        self.log.end_sync(mark);
        if self.replay.is_none() && self.log.is_settled() && !self.lost_heads.is_empty() {
            self.delete_lost_heads();
        }
    }

    /// Whether the log cannot advance past a written commit until a sync that starts now has
    /// finished.
    #[must_use]
    pub fn needs_sync(&self) -> bool {
        self.log.needs_sync()
    }

    /// Whether a sync is useful although no reply waits for it: to reuse freed extents, or to
    /// reclaim the memory of dead records.
    #[must_use]
    pub fn wants_sync(&self) -> bool {
        self.log.wants_sync() || self.awaits_room()
    }

    /// File ranges to allocate and fill with zeros in the background. Returns `None` from then
    /// until [`Shard::grown`] or [`Shard::growth_failed`] is called.
    pub fn next_growth(&mut self) -> Option<Vec<Range<u64>>> {
        self.log.next_growth()
    }

    /// File ranges to return to the file system in the background, by punching holes. Returns
    /// `None` from then until [`Shard::punched`] is called.
    pub fn next_punch(&mut self) -> Option<Vec<Range<u64>>> {
        self.log.next_punch()
    }

    /// Reports whether the holes were punched. If the file system cannot do that, it is not tried
    /// again.
    pub fn punched(&mut self, is_done: bool) {
        self.log.punched(is_done);
    }

    /// Reports that the growth is done: the zeros are written and, if commits are durable
    /// immediately, synced.
    ///
    /// # Errors
    /// The new bytes cannot be mapped: the growth has failed.
    pub fn grown(&mut self) -> Result<(), PoolError> {
        self.log.grown()?;
        // Otherwise an idle shard would keep reporting that it is full.
        self.measure_room();
        Ok(())
    }

    /// Reports that the growth failed. Until one succeeds, writes that need more space are
    /// rejected. Returns whether the next attempt is smaller, and may succeed immediately.
    pub fn growth_failed(&mut self) -> bool {
        self.log.growth_failed()
    }

    /// Whether the pool has less free space than its reserve for deletes.
    #[must_use]
    pub fn lacks_reserve(&self) -> bool {
        self.log.lacks_reserve()
    }

    /// Whether that is about to change, on a disk that is nearly full.
    #[must_use]
    pub fn awaits_reserve(&self) -> bool {
        self.log.awaits_reserve()
    }

    /// Bytes that count as used ([`Shard::memory`]) but are freed by the next sync or two.
    #[must_use]
    pub fn memory_awaiting(&self) -> u64 {
        self.log.bytes_awaiting()
    }

    /// The current size of the pool file in bytes.
    #[must_use]
    pub fn pool_file_bytes(&self) -> u64 {
        self.log.medium_bytes()
    }
}

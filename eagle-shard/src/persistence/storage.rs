//! The shard's storage interface for the runtime: requests to write, sync and grow the pool, and
//! their completions.
//!
//! The *pool* is the file that holds the shard's log, and an *extent* is its unit of allocation. A
//! *commit* closes the changes since the previous one as a batch, to be persisted. It reaches a
//! *position*, a byte counter that every change increases. It is then *written* to the file, and
//! later *synced*.
//!
//! The shard only forwards these calls to the log ([`eagle_pmem`]).

use std::ops::Range;

use eagle_pmem::{LogPosition, PersistenceDomain, PoolError, PoolFile, Stage, SyncTicket};

use crate::shard::Shard;

impl Shard {
    /// Where the log is stored: in memory only, in a file, or on persistent memory.
    #[must_use]
    pub fn persistence_domain(&self) -> &PersistenceDomain {
        self.log.domain()
    }

    /// What the log has written to persistent memory.
    #[must_use]
    pub fn pmem_stats(&self) -> eagle_pmem::PmemStats {
        self.log.pmem_stats()
    }

    /// See [`eagle_pmem::Log::detach_from_pmem`].
    pub fn detach_from_pmem(&mut self) {
        self.log.detach_from_pmem();
    }

    /// The pool file, if any. Commits must be written to it unless they are durable immediately.
    #[must_use]
    pub fn pool_file(&self) -> Option<&PoolFile> {
        self.log.file()
    }

    /// Whether a commit is durable as soon as [`Shard::commit`] returns, so that nothing must be
    /// written.
    #[must_use]
    pub fn commits_immediately(&self) -> bool {
        self.log.commits_synchronously()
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

    /// Sets the stage: a shared-memory buffer that lets commits survive a process crash before they
    /// are written.
    pub fn set_stage(&mut self, stage: Stage) {
        self.log.set_stage(stage);
    }

    /// The stage, if there is one.
    #[must_use]
    pub fn stage(&self) -> Option<&Stage> {
        self.log.stage()
    }

    /// The same, mutably.
    #[inline]
    pub fn stage_mut(&mut self) -> Option<&mut Stage> {
        self.log.stage_mut()
    }

    /// Whether the stage is so full that its contents must be written.
    #[must_use]
    pub fn should_drain_stage(&self) -> bool {
        self.log.should_drain_stage()
    }

    /// Whether some committed data is not being written yet.
    #[must_use]
    pub fn has_unwritten_commits(&self) -> bool {
        self.log.has_unwritten_commits()
    }

    /// The rest of [`Shard::commit`], which several calls of [`Shard::commit_without_write`] share.
    pub fn after_commits(&mut self) {
        self.store_size_hint();
        self.log.release_memory();
    }

    /// Starts writing everything that [`Shard::commit_without_write`] has committed. Returns its
    /// end position and the pool ranges.
    pub fn begin_write(&mut self) -> (LogPosition, Vec<Range<u64>>) {
        self.log.begin_write()
    }

    /// Reports that commits up to `position` are written, and so survive a process crash.
    pub fn on_written(&mut self, position: LogPosition) {
        self.log.finish_write(position);
    }

    /// Starts a sync. It covers every commit reported by [`Shard::on_written`].
    #[inline]
    pub fn begin_sync(&mut self) -> SyncTicket {
        self.compactor.awaits_idle_sync = false;
        self.log.begin_sync()
    }

    /// Completes a sync. Another commit may then be due; see [`Shard::log_position`].
    pub fn end_sync(&mut self, ticket: SyncTicket) {
        self.log.end_sync(ticket);
        // Keys that recovery dropped for missing parts get their tombstones now.
        if self.replay.is_none() && self.log.is_recovered() {
            self.delete_incomplete_keys();
            self.collections.remove_duplicate_members(&mut self.log);
        }
    }

    /// See [`eagle_pmem::Log::has_unrecorded_sync`].
    #[must_use]
    pub fn has_unrecorded_sync(&self) -> bool {
        self.log.has_unrecorded_sync()
    }

    /// See [`eagle_pmem::Log::wants_sync_for_marker`].
    #[must_use]
    pub fn wants_sync_for_marker(&self) -> bool {
        self.log.wants_sync_for_marker()
    }

    /// See [`eagle_pmem::Log::record_sync`].
    pub fn record_sync(&mut self) -> bool {
        self.log.record_sync()
    }

    /// Whether the log cannot advance past a written commit until a sync that starts now has
    /// finished.
    #[inline]
    #[must_use]
    pub fn is_blocked_on_sync(&self) -> bool {
        self.log.is_blocked_on_sync()
    }

    /// Whether a sync is useful although no reply waits for it: to reuse freed extents, or to
    /// reclaim the memory of dead records.
    #[must_use]
    pub fn wants_sync_to_free_space(&self) -> bool {
        self.log.wants_sync_to_free_space()
            || self.needs_sync_for_space()
            || self.compactor.awaits_idle_sync
    }

    /// Whether the log fills so fast that such a sync should not wait for its interval. Otherwise
    /// more freed extents would wait than may stay resident, and be faulted in again.
    #[inline]
    #[must_use]
    pub fn is_sync_for_reuse_urgent(&self) -> bool {
        const UNSYNCED_BYTES_MAX: u64 = 6 << 20;
        self.log.bytes_opened_since_sync() >= UNSYNCED_BYTES_MAX
            && (self.log.wants_sync_to_free_space()
                || self.log.bytes_dead_pending() >= UNSYNCED_BYTES_MAX)
    }

    /// File ranges to allocate in the background, which read as zeros. Returns `None` from then
    /// until [`Shard::on_grown`] or [`Shard::on_growth_failed`] is called.
    #[inline]
    pub fn next_growth(&mut self) -> Option<Vec<Range<u64>>> {
        self.log.next_growth()
    }

    /// A file range in use to allocate in the background.
    #[inline]
    pub fn next_allocation(&mut self) -> Option<Range<u64>> {
        self.log.next_allocation()
    }

    /// File ranges to return to the file system in the background, by punching holes. Returns
    /// `None` from then until [`Shard::on_punched`] is called.
    pub fn next_punch(&mut self) -> Option<Vec<Range<u64>>> {
        self.log.next_punch()
    }

    /// Reports whether the holes were punched. If the file system cannot do that, it is not tried
    /// again.
    pub fn on_punched(&mut self, succeeded: bool) {
        self.log.finish_punch(succeeded);
    }

    /// Reports that the growth is done: the space is allocated. If commits are durable
    /// immediately, its zeros are also written and synced.
    ///
    /// # Errors
    /// The new bytes cannot be mapped: the growth has failed.
    pub fn on_grown(&mut self) -> Result<(), PoolError> {
        self.log.finish_growth()?;
        // Otherwise an idle shard would keep reporting that it is full.
        self.update_free_space();
        Ok(())
    }

    /// Reports that the growth failed. Until one succeeds, writes that need more space are
    /// rejected. Returns whether the next attempt is smaller, and may succeed immediately.
    pub fn on_growth_failed(&mut self) -> bool {
        let is_next_smaller = self.log.on_growth_failed();
        self.update_free_space();
        is_next_smaller
    }

    /// Whether the pool has less free space than its reserve for deletes.
    #[must_use]
    pub fn lacks_delete_reserve(&self) -> bool {
        self.log.lacks_delete_reserve()
    }

    /// Whether that is about to change, on a disk that is nearly full.
    #[must_use]
    pub fn awaits_delete_reserve(&self) -> bool {
        self.log.awaits_delete_reserve()
    }

    /// As [`eagle_pmem::Log::read_count`].
    #[must_use]
    pub fn read_count(&self) -> u64 {
        self.log.read_count()
    }

    /// The current size of the pool file in bytes.
    #[must_use]
    pub fn pool_file_bytes(&self) -> u64 {
        self.log.backing_bytes()
    }
}

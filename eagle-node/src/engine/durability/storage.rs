//! Schedules the writes, syncs and growth of a core's pool file, which holds its shard's log.
//!
//! A *commit* closes the records of an event loop turn into one batch. It does no I/O: the batch is
//! then staged or written, and later synced. The watermark `written` counts staged bytes too, since
//! both survive a process crash.
//!
//! ```text
//!  sync      end of turn                         write completes         sync completes
//!  always    copy to the stage; write, with a linked sync                replies are sent
//!  everysec  copy to the stage: replies are sent
//!            stage is full: write                replies are sent
//!  no        the same
//! ```
//!
//! The stage ([`eagle_pmem::stage`]) is a buffer that survives a process crash. The core writes it
//! to the file when it is substantially full, or a second after the last write. It also writes the
//! bytes that a sync must cover, with the sync linked to that write.
//!
//! One write is in flight at a time. Changes made meanwhile are staged, or else join the next
//! write. One sync is in flight at a time, and covers the bytes written before it started. It never
//! delays a write that needs no sync.
//!
//! `CLIENT DURABILITY always`, `WAITAOF` and shutdown need more than the configured level, so the
//! core starts a sync immediately for them. With `always`, the commits that arrive during a sync
//! are grouped into one write followed by one sync.
//!
//! A write that fails for lack of space is retried until it succeeds, and write commands are
//! refused meanwhile. This happens on copy-on-write file systems (btrfs, ZFS), where an overwrite
//! needs new space.
//!
//! Only the commit gate ([`crate::engine::durability::commit_gate`]) releases replies, so no bug
//! here can send a reply too early.
//!
//! - Any sync error is permanent, and so is a write error that outlasts the runtime's retries. A
//!   later successful sync would prove nothing (Rebello et al., "Can Applications Recover from
//!   fsync Failures?", ATC 2020), so `server::pool_repair` restarts the server.
//! - If syncs fall behind, writers wait (`sync_lag`).
//! - A failure to grow is not permanent: the log refuses writes that need space, and the core
//!   retries, first with a smaller increment.
//! - If hole punching fails, the file retains the space.

mod resize;

use std::{ops::Range, sync::atomic::Ordering};

use eagle_pmem::{LogPosition, SyncTicket};

use crate::{
    config::SyncMode,
    engine::{
        ShardEngine,
        durability::{
            StorageActions, StorageOp, StorageOpKind,
            commit_gate::{DurabilityLevel, DurablePosition, DurableWatermarks},
            stall_reserve::StallReserve,
            stats::StorageStats,
            sync_lag::SyncLag,
            sync_marker::IdleMarker,
            unsynced::UnsyncedRanges,
        },
        latency_events::LatencyEvent,
        replication::journal,
    },
    origin::TurnTime,
    shared::heartbeat::ServiceFault,
    shared::status::failed_pools::UnsyncedData,
};

/// The interval between syncs that no client waits for. Together with the tick interval of a
/// core, this makes one second.
const SYNC_EVERY_US: u64 = 900_000;
/// The interval between syncs that are only needed to reuse log space.
const SYNC_FOR_SPACE_US: u64 = 50_000;
/// The interval between writes that no client waits for.
const WRITE_EVERY_US: u64 = 1_000_000;
/// The delay before retrying a write that failed for lack of space.
const WRITE_RETRY_US: u64 = 100_000;
/// A write or sync that replies wait for is reported as hung after this long.
const HUNG_AFTER_US: u64 = 500_000;

/// The storage operations that a core has in progress.
#[derive(Debug, Default)]
pub(crate) struct StorageOperations {
    writing: Option<InFlightWrite>,
    syncing: Option<InFlightSync>,
    unsynced: UnsyncedRanges,
    is_growing: bool,
    is_growing_stage: bool,
    pub(super) stall_reserve: StallReserve,
    pub(super) idle_marker: IdleMarker,
    pub(super) lag: SyncLag,
    is_punching: bool,
    punching_bytes: u64,
    /// Whether a reply of the next commit waits only for the write.
    is_next_write_awaited: bool,
    /// The turn has made a commit. A pipeline on several shards makes one for each write.
    has_committed: bool,
    /// A client or the node needs the log synced up to here.
    sync_wanted_to: LogPosition,
    /// The same without the syncs for other cores, which need no transaction to be stable.
    stable_wanted_to: LogPosition,
    last_sync_us: u64,
    last_write_us: u64,
    /// How far the log is committed, and how far it is in the file. The bytes in between are staged
    /// or in flight.
    committed_to: LogPosition,
    in_file_to: LogPosition,
    grow_retry_us: u64,
    /// Whether the last attempt to grow failed.
    cannot_grow: bool,
    /// Whether the last write failed for lack of space.
    pub(crate) is_disk_full: bool,
    /// Whether any pool of the node was unlinked, as of the last turn.
    pub(crate) has_unlinked_pool: bool,
    pub(super) stats: StorageStats,
}

/// The write in flight.
#[derive(Debug)]
struct InFlightWrite {
    /// The log position at the end of the write.
    position: LogPosition,
    start_us: u64,
    /// A sync is linked to it.
    has_linked_sync: bool,
    /// Its last commit is not staged, so replies wait for this write.
    is_awaited: bool,
    ranges: Vec<Range<u64>>,
    /// When to retry it, in monotonic microseconds; 0 while it is in flight.
    retry_us: u64,
}

/// The sync in flight.
#[derive(Debug)]
struct InFlightSync {
    /// The part of the log that it covers. `None` while the preceding write is in flight.
    mark: Option<SyncTicket>,
    start_us: u64,
    /// Whether the next sync became due while this one was in flight.
    delays_next: bool,
}

/// A write or a sync failed. Only a restart clears this.
#[derive(Debug)]
pub(crate) struct StorageFailed;

impl StorageOperations {
    /// The state for a pool file that has everything up to `position`.
    pub(crate) fn new(position: LogPosition) -> Self {
        Self { committed_to: position, in_file_to: position, ..Self::default() }
    }

    /// Records that a reply waits for this durable position.
    #[inline]
    pub(crate) fn request_durability(
        &mut self,
        durable_position: DurablePosition,
        watermarks: DurableWatermarks,
    ) {
        match durable_position.level {
            DurabilityLevel::Synced => {
                self.request_sync(durable_position.position);
                self.stable_wanted_to = self.stable_wanted_to.max(durable_position.position);
            }
            DurabilityLevel::Written => {
                self.is_next_write_awaited |=
                    durable_position.position > self.started_position(watermarks);
            }
        }
    }

    /// Requests a sync up to this position, for which no reply waits.
    #[inline]
    pub(crate) fn request_sync(&mut self, position: LogPosition) {
        self.sync_wanted_to = self.sync_wanted_to.max(position);
    }

    /// Whether something waits until no power loss can take the log up to this position.
    pub(crate) fn is_durability_requested(&self, position: LogPosition) -> bool {
        self.stable_wanted_to >= position
    }

    /// The position up to which commits have started.
    fn started_position(&self, watermarks: DurableWatermarks) -> LogPosition {
        self.writing.as_ref().map_or(watermarks.written, |writing| writing.position)
    }

    /// Whether the last write or growth failed for lack of disk space.
    pub(super) fn lacks_disk_space(&self) -> bool {
        self.cannot_grow || self.is_disk_full
    }

    /// Whether no operation is in flight.
    fn is_idle(&self) -> bool {
        self.writing.is_none()
            && self.syncing.is_none()
            && !self.is_growing
            && !self.is_growing_stage
            && !self.is_punching
    }
}

impl ShardEngine {
    /// Whether a client waits for synced writes of a transaction that a crash of another shard
    /// could still roll back.
    pub(crate) fn awaits_stable_transactions(&self) -> bool {
        self.gate.needs_sync_round(self.storage.stable_wanted_to)
    }

    /// The level of durability that a connection's replies wait for.
    #[inline]
    pub(crate) fn durability_level(&self, durability: Option<SyncMode>) -> DurabilityLevel {
        match durability.unwrap_or(self.sync_mode) {
            SyncMode::Always => DurabilityLevel::Synced,
            SyncMode::EverySec | SyncMode::No => self.durability_min,
        }
    }

    /// Commits the turn's writes, and starts any other storage work that is due. Without file I/O
    /// (persistent memory, or no persistence), a commit is complete at once.
    pub(crate) fn commit(&mut self, now: TurnTime, actions: &mut StorageActions) {
        // Expirations and evictions may be committed before they are propagated.
        journal::record_changed_keys(self);
        if !self.gate.commits_need_file_io() {
            // Freed extents may wait for one more sync, although nothing is left to commit.
            if self.is_durable && !self.is_recovering() && self.shard.wants_sync_to_free_space() {
                self.sync_without_io();
            }
            self.commit_before_output();
        } else if !self.gate.has_failed() && !self.is_loading() {
            self.commit_turn(now);
            if std::mem::take(&mut self.storage.has_committed) {
                self.shard.after_commits();
            }
            self.begin_write(now, actions);
            self.begin_sync(now, actions);
        } else if self.gate.has_failed() {
            self.request_repair();
        }
        if self.is_durable && !self.gate.has_failed() {
            self.update_stall_reserve(now);
            self.resize_file(now, actions);
            self.storage.has_unlinked_pool = self.shared.integrity.has_unlinked_pool();
            self.poll_checkpoint(now, actions);
            self.poll_scrub(now, actions);
        }
        // Other threads may need to know how far the log is written and synced.
        let is_wanted =
            self.config.cluster.has_control_plane() || !self.config.replica.primary.is_empty();
        if is_wanted && self.shared.pool_positions.is_enabled() {
            self.publish_pool_position();
        }
    }

    /// Whether replies and messages may leave the core as far as their gates allow. With file I/O,
    /// the gates cover all writes. On persistent memory, those must be committed first.
    #[inline]
    pub(crate) fn may_send_output(&self) -> bool {
        self.gate.commits_need_file_io() || !self.gate.is_dirty(DurabilityLevel::Written)
    }

    /// Establishes [`Self::may_send_output`].
    #[inline]
    pub(crate) fn commit_before_output(&mut self) {
        if self.gate.commits_need_file_io() || self.is_loading() {
            return;
        }
        let position = self.shard.log_position();
        if position == self.gate.storage_watermarks().written {
            // A write that has changed nothing has made keys dirty too.
            self.gate.finish_immediate_commit(position);
        } else {
            journal::record_changed_keys(self);
            self.commit_without_io();
        }
    }

    #[inline]
    fn commit_without_io(&mut self) {
        let commit = self.shard.commit();
        self.gate.finish_immediate_commit(commit.position);
        if self.is_durable {
            let bytes: u64 = commit.ranges.iter().map(|range| range.end - range.start).sum();
            self.storage.stats.bytes += bytes;
            self.storage.stats.commits += 1;
            self.storage.stats.latency.record_us(0);
        }
    }

    /// Runs the shard's work that follows a sync, where each commit is durable at once.
    pub(super) fn sync_without_io(&mut self) {
        let ticket = self.shard.begin_sync();
        self.shard.end_sync(ticket);
    }

    /// Stops all commits until a restart, so that an unfinished transaction never takes effect.
    #[cold]
    pub(crate) fn stop_committing(&mut self) {
        if self.shard.persistence_domain().is_dax() {
            // The replies to earlier writes of this turn do not wait, so those become durable now.
            self.shard.detach_from_pmem();
            self.gate.end_immediate_commits();
        }
        self.gate.fail();
    }

    /// Whether a process crash loses nothing before this position, or there is no persistence.
    #[inline]
    pub(crate) fn is_written(&self, position: LogPosition) -> bool {
        position <= self.gate.storage_watermarks().written
            || !self.is_durable && self.shard.config().is_memory_only
    }

    /// Commits the writes so far in the middle of a turn. Returns whether they survive a process
    /// crash now; otherwise the end of the turn starts their write.
    pub(crate) fn commit_now(&mut self, now: TurnTime) -> bool {
        journal::record_changed_keys(self);
        let position = self.shard.log_position();
        if position <= self.gate.storage_watermarks().written {
            return true;
        }
        if !self.gate.commits_need_file_io() {
            self.commit_without_io();
            return true;
        }
        self.commit_turn(now);
        position <= self.gate.storage_watermarks().written
    }

    /// Commits the turn's writes, to the stage if that is sufficient.
    fn commit_turn(&mut self, now: TurnTime) {
        self.end_batch();
        let watermarks = self.gate.storage_watermarks();
        // The next commit may stop short of the end of the log, while the header of an oversized
        // record is not synced.
        if !self.gate.can_commit() || self.shard.next_commit_position() == watermarks.written {
            return;
        }
        let storage = &mut self.storage;
        // With `always`, the stage lets transactions and pipelines on several shards proceed before
        // the sync.
        let is_always = self.sync_mode == SyncMode::Always;
        let has_peers = self.shard.config().shard_count > 1;
        let uses_stage = (!is_always || has_peers && self.shard.stage().is_some())
            && !self.recovery.wants_sync();
        if is_always && !uses_stage && storage.syncing.is_some() && !storage.is_next_write_awaited {
            return;
        }
        let committed = self.shard.commit_without_write(uses_stage);
        (storage.is_next_write_awaited, storage.has_committed) = (false, true);
        storage.committed_to = committed.position;
        self.gate.begin_commit(committed.position, self.shard.log_position());
        if committed.is_written {
            self.finish_commit_write();
            self.count_written(now, now.mono_us);
        }
    }

    /// Writes the committed bytes if a write is due, with a linked sync if that is due too.
    fn begin_write(&mut self, now: TurnTime, actions: &mut StorageActions) {
        // A commit that was not staged stays open in the gate until it is written.
        let is_awaited = !self.gate.can_commit();
        self.retry_write(now, actions);
        let storage = &self.storage;
        if storage.writing.is_some() || storage.in_file_to == storage.committed_to {
            return;
        }
        let can_sync = storage.syncing.is_none();
        // Do not make replies that only need the write wait for a periodic sync.
        let should_sync =
            can_sync && if is_awaited { self.is_sync_wanted() } else { self.is_sync_due(now) };
        let is_overdue = now.mono_us.saturating_sub(storage.last_write_us) >= WRITE_EVERY_US;
        if !(is_awaited
            || should_sync
            || is_overdue
            || self.shard.should_drain_stage()
            || !self.shard.has_unwritten_commits())
        {
            return;
        }
        let (position, ranges) = self.shard.begin_write();
        // An empty write completes immediately. A sync then starts separately.
        let has_linked_sync = should_sync && !ranges.is_empty();
        if has_linked_sync && !is_awaited {
            // The sync does not cover bytes that are staged from now on.
            debug_assert_eq!(position, self.gate.storage_watermarks().written);
            self.gate.begin_sync();
        }
        let storage = &mut self.storage;
        storage.stats.bytes += ranges.iter().map(|range| range.end - range.start).sum::<u64>();
        let writing = InFlightWrite {
            position,
            start_us: now.mono_us,
            has_linked_sync,
            is_awaited,
            ranges: ranges.clone(),
            retry_us: 0,
        };
        storage.writing = Some(writing);
        storage.last_write_us = now.mono_us;
        if has_linked_sync {
            storage.syncing =
                Some(InFlightSync { mark: None, start_us: now.mono_us, delays_next: false });
            storage.last_sync_us = now.mono_us;
        }
        if ranges.is_empty() {
            let ended = self.on_write_done(now, Ok(()));
            debug_assert!(ended.is_ok());
        } else {
            let is_urgent = self.is_sync_wanted() || self.shard.stage().is_none();
            actions.pool.push(StorageOp::Write { ranges, sync: has_linked_sync, is_urgent });
        }
    }

    /// Retries a write that failed for lack of space, if the retry is due.
    fn retry_write(&mut self, now: TurnTime, actions: &mut StorageActions) {
        if let Some(writing) = &mut self.storage.writing
            && (1..=now.mono_us).contains(&writing.retry_us)
        {
            writing.retry_us = 0;
            actions.pool.push(StorageOp::Write {
                ranges: writing.ranges.clone(),
                sync: writing.has_linked_sync,
                is_urgent: false,
            });
        }
    }

    /// Whether the next commit must be synced.
    fn is_sync_wanted(&self) -> bool {
        self.sync_mode == SyncMode::Always
            || self.storage.sync_wanted_to > self.gate.storage_watermarks().synced
            || self.draining
            || self.recovery.wants_sync()
    }

    /// Whether the committed bytes must be synced now.
    fn is_sync_due(&self, now: TurnTime) -> bool {
        let (storage, watermarks) = (&self.storage, self.gate.storage_watermarks());
        let since_us = now.mono_us.saturating_sub(storage.last_sync_us);
        let unsynced = watermarks.written > watermarks.synced;
        // A sync for bytes that are not written yet is linked to their write, or waits for the
        // write in flight.
        let waited_for = storage.sync_wanted_to > watermarks.synced
            && storage.sync_wanted_to <= watermarks.written;
        let for_space = match self.shard.has_writers_awaiting_space() {
            // Only synced data can be compacted.
            true => unsynced || self.shard.wants_sync_to_free_space(),
            false if unsynced && self.shard.is_sync_for_reuse_urgent() => true,
            false => since_us >= SYNC_FOR_SPACE_US && self.shard.wants_sync_to_free_space(),
        };
        let unblocks_progress = || {
            let always = self.sync_mode == SyncMode::Always || self.draining;
            always && unsynced || self.recovery.wants_sync() || self.shard.is_blocked_on_sync()
        };
        self.is_periodic_sync_due(now)
            || waited_for
            || for_space
            || storage.writing.is_none() && unblocks_progress()
    }

    /// With `everysec`, whether a second has passed since the last sync. The same for a sync
    /// marker, and after another pool has failed: only a sync shows whether this one has too.
    fn is_periodic_sync_due(&self, now: TurnTime) -> bool {
        let watermarks = self.gate.storage_watermarks();
        let since_us = now.mono_us.saturating_sub(self.storage.last_sync_us);
        watermarks.written > watermarks.synced
            && since_us >= SYNC_EVERY_US
            && (self.sync_mode == SyncMode::EverySec
                || self.shard.wants_sync_for_marker()
                || self.shared.integrity.has_storage_failed.load(Ordering::Relaxed))
    }

    /// Syncs the written bytes if that is due and nothing is staged. Staged bytes get a sync linked
    /// to their write.
    fn begin_sync(&mut self, now: TurnTime, actions: &mut StorageActions) {
        let is_overdue = self.is_periodic_sync_due(now);
        let storage = &mut self.storage;
        if let Some(syncing) = &mut storage.syncing {
            storage.stats.syncs_delayed += u64::from(is_overdue && !syncing.delays_next);
            syncing.delays_next |= is_overdue;
            return;
        }
        let is_in_file = storage.in_file_to >= self.gate.storage_watermarks().written;
        if is_in_file && self.is_sync_due(now) {
            let mark = Some(self.shard.begin_sync());
            self.storage.unsynced.begin_sync();
            self.gate.begin_sync();
            self.storage.syncing =
                Some(InFlightSync { mark, start_us: now.mono_us, delays_next: false });
            self.storage.last_sync_us = now.mono_us;
            actions.pool.push(StorageOp::Sync);
        }
    }

    /// Handles the completion of a storage operation.
    ///
    /// # Errors
    /// A write or a sync failed, so nothing can be committed any more.
    pub(crate) fn on_storage_io(
        &mut self,
        now: TurnTime,
        operation: StorageOpKind,
        result: Result<(), i32>,
    ) -> Result<(), StorageFailed> {
        match operation {
            StorageOpKind::Write => return self.on_write_done(now, result),
            StorageOpKind::Sync => return self.on_sync_done(now, result),
            StorageOpKind::Grow => {
                self.on_growth_done(now, result);
                self.start_serving_if_durable(now.unix.0);
            }
            StorageOpKind::Punch => self.on_punch_done(result),
            StorageOpKind::GrowStage => {
                self.storage.is_growing_stage = false;
                self.shard.stage_mut().expect("it has grown").finish_growth(result.is_ok());
            }
        }
        Ok(())
    }

    fn on_write_done(
        &mut self,
        now: TurnTime,
        result: Result<(), i32>,
    ) -> Result<(), StorageFailed> {
        let mut writing = self.storage.writing.take().expect("a completed write was in flight");
        self.storage.unsynced.add(&writing.ranges);
        // A stop does not wait for space, nor for the locks of a transaction that does.
        let is_disk_full = matches!(result, Err(libc::ENOSPC | libc::EDQUOT))
            && !(self.draining || self.shared.snapshots.awaits_final());
        if std::mem::replace(&mut self.storage.is_disk_full, is_disk_full) != is_disk_full {
            self.report_disk_full(is_disk_full);
        }
        if is_disk_full {
            writing.retry_us = now.mono_us + WRITE_RETRY_US;
            self.storage.writing = Some(writing);
            return Ok(());
        }
        if let Err(code) = result {
            if writing.has_linked_sync {
                self.storage.syncing = None;
            }
            self.shared.integrity.failed_pools.add(self.id);
            return Err(self.log_storage_failure("write", code));
        }
        if self.gate.has_failed() {
            return Ok(());
        }
        self.shard.on_written(writing.position);
        self.storage.in_file_to = writing.position;
        if writing.is_awaited {
            self.finish_commit_write();
            self.count_written(now, writing.start_us);
        }
        if writing.has_linked_sync {
            // The sync covers this write and all earlier ones: no other write has completed since
            // it started.
            let mark = self.shard.begin_sync();
            self.storage.unsynced.begin_sync();
            if writing.is_awaited {
                self.gate.begin_sync();
            }
            self.storage.syncing.as_mut().expect("linked to the write").mark = Some(mark);
        }
        Ok(())
    }

    /// Counts a written commit, unless the mode is `always`, where replies wait for the sync.
    fn count_written(&mut self, now: TurnTime, start_us: u64) {
        if self.sync_mode != SyncMode::Always {
            self.count_commit(now, start_us);
        }
    }

    fn on_sync_done(
        &mut self,
        now: TurnTime,
        result: Result<(), i32>,
    ) -> Result<(), StorageFailed> {
        let syncing = self.storage.syncing.take().expect("a completed sync was in flight");
        if let Err(code) = result {
            self.shared.integrity.failed_pools.add(self.id);
            return Err(self.log_storage_failure("sync", code));
        }
        if self.gate.has_failed() {
            return Ok(());
        }
        self.shard.end_sync(syncing.mark.expect("a sync ends after the write before it"));
        self.gate.finish_sync();
        self.storage.unsynced.finish_sync();
        self.storage.stats.syncs += 1;
        self.record_latency(LatencyEvent::Sync, now.mono_us.saturating_sub(syncing.start_us), now);
        if self.sync_mode == SyncMode::Always {
            self.count_commit(now, syncing.start_us);
        }
        self.start_serving_if_durable(now.unix.0);
        Ok(())
    }

    fn count_commit(&mut self, now: TurnTime, start_us: u64) {
        let us = now.mono_us.saturating_sub(start_us);
        self.storage.stats.commits += 1;
        self.storage.stats.latency.record_us(us);
        self.record_latency(LatencyEvent::Commit, us, now);
    }

    /// Publishes the unsynced ranges of a failed pool, once no operation can change the file.
    #[cold]
    fn request_repair(&mut self) {
        let storage = &mut self.storage;
        if storage.writing.take_if(|it| it.retry_us > 0).is_some_and(|it| it.has_linked_sync) {
            storage.syncing = None;
        }
        if storage.is_idle() {
            let (ranges, scrubber) = (&mut storage.unsynced, &self.scrubber);
            let synced = self.gate.synced_to();
            let data =
                || UnsyncedData { ranges: ranges.take(), repair: scrubber.unsynced_repair(synced) };
            self.shared.integrity.failed_pools.set_unsynced(self.id, data);
        }
    }

    fn report_disk_full(&self, is_disk_full: bool) {
        let full_pools = &self.shared.integrity.full_pools;
        if is_disk_full {
            full_pools.fetch_add(1, Ordering::AcqRel);
            tracing::error!(
                "There is no space for a write to shard {}'s pool. Writes get MISCONF. Free disk \
                 space: writes then resume automatically.",
                self.id.0
            );
        } else {
            full_pools.fetch_sub(1, Ordering::AcqRel);
            tracing::info!("Shard {} can write to its pool again", self.id.0);
        }
    }

    fn log_storage_failure(&mut self, operation: &str, code: i32) -> StorageFailed {
        if !self.gate.has_failed() {
            tracing::error!(
                "A {operation} of shard {}'s pool failed: {}. Writes get MISCONF, and so do reads \
                 of data that was not saved. If this lasts, check the disk, then restart the \
                 server.",
                self.id.0,
                os_error(code)
            );
        }
        self.shared.integrity.has_storage_failed.store(true, Ordering::Release);
        StorageFailed
    }

    /// Finishes the shard's background work after all cores have drained, so that the next startup
    /// finds a complete pool.
    pub fn prepare_shutdown(&mut self) {
        if self.is_durable && !self.is_loading() && !self.gate.has_failed() {
            self.shard.prepare_shutdown();
        }
    }

    /// Whether no operation is in flight, and everything is as durable as it can be.
    #[must_use]
    pub fn is_storage_settled(&self) -> bool {
        let durable = !self.is_durable
            || self.gate.has_failed()
            || self.is_loading()
            || self.gate.synced_to() == self.shard.log_position();
        durable
            && self.storage.is_idle()
            && self.checkpointer.is_idle()
            && self.scrubber.is_idle()
            && self.are_transactions_stable()
    }

    /// Whether acknowledged writes survive the process.
    pub(crate) fn is_persistent(&self) -> bool {
        self.is_durable
    }

    /// Whether a write or sync has failed.
    #[must_use]
    pub fn has_storage_failed(&self) -> bool {
        self.gate.has_failed()
    }

    /// Whether the pool file failed to grow last time or has reached its limit. Writes that need
    /// space are then refused.
    pub(crate) fn lacks_storage_space(&self) -> bool {
        self.storage.lacks_disk_space() || self.is_durable && self.shard.is_log_full()
    }

    /// The age of the oldest write or sync in flight while clients wait for the disk, or else 0.
    pub(crate) fn disk_wait_us(&self, now: TurnTime) -> u64 {
        let storage = &self.storage;
        let start_times = [
            storage.writing.as_ref().map(|writing| writing.start_us),
            storage.syncing.as_ref().map(|syncing| syncing.start_us),
        ];
        let is_awaited = !self.gate.can_commit()
            || storage.sync_wanted_to > self.gate.storage_watermarks().synced
            || self.shard.has_writers_awaiting_space();
        let oldest_us = start_times.into_iter().flatten().min().filter(|_| is_awaited);
        oldest_us.map_or(0, |us| now.mono_us.saturating_sub(us))
    }

    /// The fault that prevents storage from accepting writes, if any.
    pub(crate) fn storage_fault(&self, now: TurnTime) -> Option<ServiceFault> {
        let storage = &self.storage;
        if self.gate.has_failed() || storage.has_unlinked_pool {
            Some(ServiceFault::DiskFailed)
        } else if storage.cannot_grow || storage.is_disk_full {
            Some(ServiceFault::DiskFull)
        } else if self.disk_wait_us(now) >= HUNG_AFTER_US {
            Some(ServiceFault::DiskHung)
        } else {
            self.lacks_storage_space().then_some(ServiceFault::PoolLimit)
        }
    }

    /// The counters, and how many syncs are in flight.
    pub(crate) fn storage_stats(&self) -> (&StorageStats, u64) {
        (&self.storage.stats, u64::from(self.storage.syncing.is_some()))
    }
}

/// The OS error for an errno.
fn os_error(code: i32) -> std::io::Error {
    std::io::Error::from_raw_os_error(code)
}

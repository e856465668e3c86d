//! Schedules the writes, syncs and growth of a core's pool file.
//!
//! ```text
//!  sync      end of turn                         write completes         sync completes
//!  always    write, with a linked sync                                   replies are sent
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
//! Only the commit gate ([`crate::core::durability::commit_gate`]) releases replies, so no bug here
//! can send a reply too early.
//!
//! - Any sync error is permanent, and so is any write error other than lack of space. The state of
//!   the file is then unknown, and a later successful sync would prove nothing (Rebello et al.,
//!   "Can Applications Recover from fsync Failures?", ATC 2020).
//! - A failure to grow is not permanent: the log refuses writes that need space, and the core
//!   retries, first with a smaller increment.
//! - If hole punching fails, the file retains the space.

use std::ops::Range;

use eagle_pmem::{Position, SyncMark};
use eagle_shard::shard::Shard;

use super::{Durability, DurabilityContext};
use crate::{
    config::SyncMode,
    core::{
        durability::commit_gate::{DurablePosition, Level, Reached},
        event::{Actions, Storage as Action, Stored},
        metrics::{histogram::Histogram, latency_events::Event},
    },
    origin::Now,
    shared::heartbeat::ServiceFault,
};

/// The interval between syncs that no client waits for. Together with the tick interval of an idle
/// core, this makes one second.
const SYNC_EVERY_US: u64 = 900_000;
/// The interval between syncs that are only needed to reuse log space.
const SYNC_FOR_SPACE_US: u64 = 50_000;
/// The interval between writes that no client waits for.
const WRITE_EVERY_US: u64 = 1_000_000;
/// The delay before retrying a write that failed for lack of space.
const WRITE_AGAIN_US: u64 = 100_000;
/// The delay before retrying a failed growth.
const GROW_AGAIN_US: u64 = 1_000_000;
/// The same while there is no reserve for deletes.
const GROW_SOON_US: u64 = 50_000;
/// A write or sync that replies wait for is reported as hung after this long.
const HUNG_US: u64 = 500_000;

/// The storage operations that a core has in progress.
#[derive(Debug, Default)]
pub(crate) struct StorageOperations {
    writing: Option<Writing>,
    syncing: Option<Syncing>,
    is_growing: bool,
    is_punching: bool,
    punching_bytes: u64,
    /// Whether a reply of the next commit waits only for the write.
    next_is_urgent: bool,
    /// A client or the node needs the log synced up to here.
    sync_wanted: Position,
    last_sync_us: u64,
    last_write_us: u64,
    /// How far the log is committed, and how far it is in the file. The bytes in between are staged
    /// or in flight.
    committed: Position,
    in_place: Position,
    grow_again_us: u64,
    /// Whether the last attempt to grow failed.
    cannot_grow: bool,
    /// Whether the last write failed for lack of space.
    pub(crate) starves: bool,
    counted: Counted,
}

/// The write in flight.
#[derive(Debug)]
struct Writing {
    /// The log position at the end of the write.
    position: Position,
    begun_us: u64,
    /// A sync is linked to it.
    linked: bool,
    /// Its last commit is not staged, so replies wait for this write.
    is_awaited: bool,
    ranges: Vec<Range<u64>>,
    /// When to retry it, in monotonic microseconds; 0 while it is in flight.
    again_us: u64,
}

/// The sync in flight.
#[derive(Debug)]
struct Syncing {
    /// The part of the log that it covers. `None` while the preceding write is in flight.
    mark: Option<SyncMark>,
    begun_us: u64,
    /// Whether the next sync became due while this one was in flight.
    delays: bool,
}

/// A write or a sync failed. Only a restart clears this.
#[derive(Debug)]
pub(crate) struct Failed;

/// Storage counters since startup.
#[derive(Clone, Debug, Default)]
pub struct Counted {
    /// Successful commits.
    pub commits: u64,
    /// Their latency, up to the configured durability level.
    pub latency: Histogram,
    /// Bytes written by them.
    pub bytes: u64,
    /// Successful syncs.
    pub syncs: u64,
    /// How often a sync became due while the previous one was in flight.
    pub syncs_delayed: u64,
    /// Failed attempts to grow.
    pub growths_failed: u64,
    /// Bytes returned to the file system.
    pub punched_bytes: u64,
}

impl Counted {
    /// Adds another core's counters.
    pub fn add(&mut self, other: &Self) {
        self.commits += other.commits;
        self.latency.add(&other.latency);
        self.bytes += other.bytes;
        self.syncs += other.syncs;
        self.syncs_delayed += other.syncs_delayed;
        self.growths_failed += other.growths_failed;
        self.punched_bytes += other.punched_bytes;
    }
}

impl StorageOperations {
    /// The state for a pool file that has everything up to `position`.
    pub(crate) fn new(position: Position) -> Self {
        Self { committed: position, in_place: position, ..Self::default() }
    }

    /// Records that a reply waits for this durable position.
    #[inline]
    pub(crate) fn wait_for(&mut self, durable_position: DurablePosition, reached: Reached) {
        match durable_position.level {
            Level::Synced => self.sync_wanted = self.sync_wanted.max(durable_position.position),
            Level::Written => {
                self.next_is_urgent |= durable_position.position > self.begun(reached);
            }
        }
    }

    /// The position up to which commits have started.
    fn begun(&self, reached: Reached) -> Position {
        self.writing.as_ref().map_or(reached.written, |writing| writing.position)
    }

    /// Whether no operation is in flight.
    fn is_quiet(&self) -> bool {
        self.writing.is_none() && self.syncing.is_none() && !self.is_growing && !self.is_punching
    }
}

impl Durability {
    /// Whether a client waits for synced writes that are not stable yet.
    pub(crate) fn awaits_epoch(&self) -> bool {
        self.gate.is_held_back(self.storage.sync_wanted)
    }

    /// The level of durability that a connection's replies wait for.
    #[inline]
    pub(crate) fn level_of(&self, durability: Option<SyncMode>) -> Level {
        match durability.unwrap_or(self.sync) {
            SyncMode::Always => Level::Synced,
            SyncMode::EverySec | SyncMode::No => Level::Written,
        }
    }

    /// Commits the turn's writes, and starts any other storage work that is due.
    pub(crate) fn commit(&mut self, parts: &mut DurabilityContext<'_>, actions: &mut Actions) {
        if !self.gate.is_reported() {
            if self.is_loaded() && parts.shard.position() != self.gate.on_storage().written {
                let position = parts.shard.commit().position;
                self.gate.begin(position, position);
            }
        } else if !self.gate.failed() && self.is_loaded() {
            self.commit_turn(parts);
            self.begin_write(parts, actions);
            self.begin_sync(parts, actions);
        }
        if self.is_durable && !self.gate.failed() {
            self.resize_file(parts, actions);
            self.tend_checkpoint(parts, actions);
            self.tend_scrub(parts, actions);
        }
    }

    /// Commits the turn's writes, to the stage if that is sufficient.
    fn commit_turn(&mut self, parts: &mut DurabilityContext<'_>) {
        let reached = self.gate.on_storage();
        if !self.gate.ready() || parts.shard.committable() == reached.written {
            return;
        }
        let storage = &mut self.storage;
        if self.sync == SyncMode::Always && storage.syncing.is_some() && !storage.next_is_urgent {
            return;
        }
        let stages = self.sync != SyncMode::Always && !self.recovery.wants_sync();
        let committed = parts.shard.commit_to_write(stages);
        storage.next_is_urgent = false;
        storage.committed = committed.position;
        self.gate.begin(committed.position, parts.shard.position());
        if committed.is_written {
            self.gate.written();
            self.count_written(parts, parts.now.mono_us);
        }
    }

    /// Writes the committed bytes if a write is due, with a linked sync if that is due too.
    fn begin_write(&mut self, parts: &mut DurabilityContext<'_>, actions: &mut Actions) {
        let is_awaited = !self.gate.ready();
        self.write_again(parts, actions);
        let storage = &self.storage;
        if storage.writing.is_some() || storage.in_place == storage.committed {
            return;
        }
        let can_sync = storage.syncing.is_none();
        // Do not make replies that only need the write wait for a periodic sync.
        let is_synced = can_sync
            && if is_awaited { self.is_sync_wanted(parts) } else { self.is_sync_due(parts) };
        let is_late = parts.now.mono_us.saturating_sub(storage.last_write_us) >= WRITE_EVERY_US;
        if !(is_awaited
            || is_synced
            || is_late
            || parts.shard.is_stage_filled()
            || !parts.shard.has_unwritten())
        {
            return;
        }
        let (position, ranges) = parts.shard.begin_write();
        // An empty write completes immediately. A sync then starts separately.
        let linked = is_synced && !ranges.is_empty();
        if linked && !is_awaited {
            // The sync does not cover bytes that are staged from now on.
            debug_assert_eq!(position, self.gate.on_storage().written);
            self.gate.begin_sync();
        }
        let storage = &mut self.storage;
        storage.counted.bytes += ranges.iter().map(|range| range.end - range.start).sum::<u64>();
        let writing = Writing {
            position,
            begun_us: parts.now.mono_us,
            linked,
            is_awaited,
            ranges: ranges.clone(),
            again_us: 0,
        };
        storage.writing = Some(writing);
        storage.last_write_us = parts.now.mono_us;
        if linked {
            storage.syncing =
                Some(Syncing { mark: None, begun_us: parts.now.mono_us, delays: false });
            storage.last_sync_us = parts.now.mono_us;
        }
        if ranges.is_empty() {
            let ended = self.write_ended(parts, Ok(()));
            debug_assert!(ended.is_ok());
        } else {
            actions.storage.push(Action::Write { ranges, sync: linked });
        }
    }

    /// Retries a write that failed for lack of space, if the retry is due.
    fn write_again(&mut self, parts: &mut DurabilityContext<'_>, actions: &mut Actions) {
        if let Some(writing) = &mut self.storage.writing
            && (1..=parts.now.mono_us).contains(&writing.again_us)
        {
            writing.again_us = 0;
            actions
                .storage
                .push(Action::Write { ranges: writing.ranges.clone(), sync: writing.linked });
        }
    }

    /// Whether the next commit must be synced.
    fn is_sync_wanted(&self, parts: &DurabilityContext<'_>) -> bool {
        self.sync == SyncMode::Always
            || self.storage.sync_wanted > self.gate.on_storage().synced
            || parts.draining
            || self.recovery.wants_sync()
    }

    /// Whether the committed bytes must be synced now.
    fn is_sync_due(&self, parts: &DurabilityContext<'_>) -> bool {
        let (storage, reached) = (&self.storage, self.gate.on_storage());
        let since_us = parts.now.mono_us.saturating_sub(storage.last_sync_us);
        let unsynced = reached.written > reached.synced;
        // A sync for bytes that are not written yet is linked to their write, or waits for the
        // write in flight.
        let waited_for =
            storage.sync_wanted > reached.synced && storage.sync_wanted <= reached.written;
        let for_space = match parts.shard.is_awaited() {
            // Only synced data can be compacted.
            true => unsynced || parts.shard.wants_sync(),
            false => since_us >= SYNC_FOR_SPACE_US && parts.shard.wants_sync(),
        };
        let lets_go_on = || {
            let always = self.sync == SyncMode::Always || parts.draining;
            always && unsynced || self.recovery.wants_sync() || parts.shard.needs_sync()
        };
        self.is_sync_late(parts)
            || waited_for
            || for_space
            || storage.writing.is_none() && lets_go_on()
    }

    /// With `everysec`, whether a second has passed since the last sync.
    fn is_sync_late(&self, parts: &DurabilityContext<'_>) -> bool {
        let reached = self.gate.on_storage();
        let since_us = parts.now.mono_us.saturating_sub(self.storage.last_sync_us);
        self.sync == SyncMode::EverySec
            && reached.written > reached.synced
            && since_us >= SYNC_EVERY_US
    }

    /// Syncs the written bytes if that is due and nothing is staged. Staged bytes get a sync linked
    /// to their write.
    fn begin_sync(&mut self, parts: &mut DurabilityContext<'_>, actions: &mut Actions) {
        let is_late = self.is_sync_late(parts);
        let storage = &mut self.storage;
        if let Some(syncing) = &mut storage.syncing {
            storage.counted.syncs_delayed += u64::from(is_late && !syncing.delays);
            syncing.delays |= is_late;
            return;
        }
        let is_in_place = storage.in_place >= self.gate.on_storage().written;
        if is_in_place && self.is_sync_due(parts) {
            let mark = Some(parts.shard.begin_sync());
            self.gate.begin_sync();
            self.storage.syncing =
                Some(Syncing { mark, begun_us: parts.now.mono_us, delays: false });
            self.storage.last_sync_us = parts.now.mono_us;
            actions.storage.push(Action::Sync);
        }
    }

    /// Grows the pool file ahead of demand, and returns unused space to the file system.
    fn resize_file(&mut self, parts: &mut DurabilityContext<'_>, actions: &mut Actions) {
        let storage = &mut self.storage;
        if !storage.is_growing
            && parts.now.mono_us >= storage.grow_again_us
            && let Some(ranges) = parts.shard.next_growth()
        {
            storage.is_growing = true;
            actions.storage.push(Action::Grow(ranges));
        }
        if !storage.is_punching
            && !parts.draining
            && let Some(ranges) = parts.shard.next_punch()
        {
            storage.is_punching = true;
            storage.punching_bytes = ranges.iter().map(|range| range.end - range.start).sum();
            actions.storage.push(Action::Punch(ranges));
        }
    }

    /// Handles the completion of a storage operation.
    ///
    /// # Errors
    /// A write or a sync failed, so nothing can be committed any more.
    pub(crate) fn stored(
        &mut self,
        parts: &mut DurabilityContext<'_>,
        what: Stored,
        result: Result<(), i32>,
    ) -> Result<(), Failed> {
        match what {
            Stored::Write => return self.write_ended(parts, result),
            Stored::Sync => return self.sync_ended(parts, result),
            Stored::Grow => {
                self.growth_ended(parts, result);
                self.opened(parts, parts.now.unix.0);
            }
            Stored::Punch => self.punch_ended(parts, result),
        }
        Ok(())
    }

    fn write_ended(
        &mut self,
        parts: &mut DurabilityContext<'_>,
        result: Result<(), i32>,
    ) -> Result<(), Failed> {
        let mut writing = self.storage.writing.take().expect("a completed write was in flight");
        let starves = matches!(result, Err(libc::ENOSPC | libc::EDQUOT)) && !parts.draining;
        if std::mem::replace(&mut self.storage.starves, starves) != starves {
            self.log_starving(parts, starves);
        }
        if starves {
            writing.again_us = parts.now.mono_us + WRITE_AGAIN_US;
            self.storage.writing = Some(writing);
            return Ok(());
        }
        if let Err(code) = result {
            if writing.linked {
                self.storage.syncing = None;
            }
            return Err(self.storage_failed(parts, "write", code));
        }
        if self.gate.failed() {
            return Ok(());
        }
        parts.shard.written(writing.position);
        self.storage.in_place = writing.position;
        if writing.is_awaited {
            self.gate.written();
            self.count_written(parts, writing.begun_us);
        }
        if writing.linked {
            // The sync covers this write and all earlier ones: no other write has completed since
            // it started.
            let mark = parts.shard.begin_sync();
            if writing.is_awaited {
                self.gate.begin_sync();
            }
            self.storage.syncing.as_mut().expect("linked to the write").mark = Some(mark);
        }
        Ok(())
    }

    /// Counts a written commit, unless the mode is `always`, where replies wait for the sync.
    fn count_written(&mut self, parts: &mut DurabilityContext<'_>, begun_us: u64) {
        if self.sync != SyncMode::Always {
            self.count_commit(parts, begun_us);
        }
    }

    fn sync_ended(
        &mut self,
        parts: &mut DurabilityContext<'_>,
        result: Result<(), i32>,
    ) -> Result<(), Failed> {
        let syncing = self.storage.syncing.take().expect("a completed sync was in flight");
        if let Err(code) = result {
            return Err(self.storage_failed(parts, "sync", code));
        }
        if self.gate.failed() {
            return Ok(());
        }
        parts.shard.end_sync(syncing.mark.expect("a sync ends after the write before it"));
        self.gate.synced();
        self.storage.counted.syncs += 1;
        parts.metrics.note_latency_event(
            parts.config,
            Event::Sync,
            parts.now.mono_us.saturating_sub(syncing.begun_us),
            parts.now,
        );
        if self.sync == SyncMode::Always {
            self.count_commit(parts, syncing.begun_us);
        }
        self.opened(parts, parts.now.unix.0);
        Ok(())
    }

    fn count_commit(&mut self, parts: &mut DurabilityContext<'_>, begun_us: u64) {
        self.storage.count_commit(begun_us, parts.now);
        parts.metrics.note_latency_event(
            parts.config,
            Event::Commit,
            parts.now.mono_us.saturating_sub(begun_us),
            parts.now,
        );
    }

    fn growth_ended(&mut self, parts: &mut DurabilityContext<'_>, result: Result<(), i32>) {
        let storage = &mut self.storage;
        storage.is_growing = false;
        let why = match result {
            Ok(()) => match parts.shard.grown() {
                Ok(()) => {
                    storage.cannot_grow = false;
                    return;
                }
                Err(error) => error.to_string(),
            },
            Err(_) if parts.shard.growth_failed() => return,
            Err(code) => message(code).to_string(),
        };
        if storage.counted.growths_failed == 0 {
            tracing::warn!(
                "The pool of core {} cannot grow: {why}. Writes that need space are refused. Reads \
                 and deletes work. Free disk space, or delete keys: the server goes on by itself.",
                parts.id.0
            );
        }
        storage.counted.growths_failed += 1;
        storage.cannot_grow = true;
        let pause_us = if parts.shard.lacks_reserve() { GROW_SOON_US } else { GROW_AGAIN_US };
        storage.grow_again_us = parts.now.mono_us + pause_us;
    }

    fn punch_ended(&mut self, parts: &mut DurabilityContext<'_>, result: Result<(), i32>) {
        let storage = &mut self.storage;
        storage.is_punching = false;
        parts.shard.punched(result.is_ok());
        match result {
            Ok(()) => storage.counted.punched_bytes += storage.punching_bytes,
            Err(code) => tracing::warn!(
                "The pool of core {} cannot return free space to the file system: {}. It keeps its \
                 size until the next start.",
                parts.id.0,
                message(code)
            ),
        }
    }

    fn log_starving(&self, parts: &DurabilityContext<'_>, starves: bool) {
        if starves {
            tracing::error!(
                "There is no space for a write to core {}'s pool. Writes get MISCONF. Free disk \
                 space: the server goes on by itself.",
                parts.id.0
            );
        } else {
            tracing::info!("Core {} can write to its pool again", parts.id.0);
        }
    }

    fn storage_failed(&mut self, parts: &DurabilityContext<'_>, what: &str, code: i32) -> Failed {
        if !self.gate.failed() {
            tracing::error!(
                "A {what} of core {}'s pool failed: {}. Writes get MISCONF, and so do reads of \
                 data that was not saved. Check the disk, then restart the server.",
                parts.id.0,
                message(code)
            );
        }
        Failed
    }

    /// Finishes the shard's background work after all cores have drained, so that the next startup
    /// finds a complete pool.
    pub(crate) fn prepare_to_end(&self, shard: &mut Shard) {
        if self.is_durable && self.is_loaded() && !self.gate.failed() {
            shard.prepare_to_end();
        }
    }

    /// Whether no operation is in flight, and everything is as durable as it can be.
    pub(crate) fn is_settled(&self, shard: &Shard) -> bool {
        let all = Reached::all(shard.position());
        let durable = !self.is_durable
            || self.gate.failed()
            || !self.is_loaded()
            || self.gate.on_storage() == all;
        durable
            && self.storage.is_quiet()
            && self.checkpointing.is_quiet()
            && self.scrubbing.is_quiet()
    }

    /// Whether acknowledged writes survive the process.
    pub(crate) fn keeps(&self) -> bool {
        self.is_durable
    }

    /// Whether a write or sync has failed.
    pub(crate) fn has_failed(&self) -> bool {
        self.gate.failed()
    }

    /// Whether the pool file failed to grow last time or has reached its limit. Writes that need
    /// space are then refused.
    pub(crate) fn lacks_space(&self, shard: &Shard) -> bool {
        self.storage.cannot_grow || self.storage.starves || self.is_durable && shard.is_full()
    }

    /// The fault that prevents storage from accepting writes, if any.
    pub(crate) fn storage_fault(&self, shard: &Shard, now: Now) -> Option<ServiceFault> {
        let storage = &self.storage;
        let begun = [
            storage.writing.as_ref().map(|writing| writing.begun_us),
            storage.syncing.as_ref().map(|syncing| syncing.begun_us),
        ];
        let is_late = begun.into_iter().flatten().any(|us| now.mono_us >= us + HUNG_US);
        let is_awaited = !self.gate.ready()
            || storage.sync_wanted > self.gate.on_storage().synced
            || shard.is_awaited();
        if self.has_failed() {
            Some(ServiceFault::DiskFailed)
        } else if storage.cannot_grow || storage.starves {
            Some(ServiceFault::DiskFull)
        } else if is_late && is_awaited {
            Some(ServiceFault::DiskHung)
        } else {
            self.lacks_space(shard).then_some(ServiceFault::PoolLimit)
        }
    }

    /// The counters, and how many syncs are in flight.
    pub(crate) fn storage_counted(&self) -> (&Counted, u64) {
        (&self.storage.counted, u64::from(self.storage.syncing.is_some()))
    }
}

impl StorageOperations {
    fn count_commit(&mut self, begun_us: u64, now: Now) {
        self.counted.commits += 1;
        self.counted.latency.count_us(now.mono_us.saturating_sub(begun_us));
    }
}

/// The OS error for an errno.
fn message(code: i32) -> std::io::Error {
    std::io::Error::from_raw_os_error(code)
}

//! The log's interface to its backing store (a file or persistent memory): reports of writes and
//! syncs, requests for I/O, and the log's own meta records.
//!
//! A *pool* is the file or memory that holds a shard's log. An *extent* is the log's unit of
//! allocation, and its *sequence* is the number that it gets each time it is opened. A *commit*
//! closes the changes since the previous one as a batch, to be persisted. The log's *position* is a
//! byte counter that every change increases; advancing it without a record makes another commit
//! due.
//!
//! The runtime performs the I/O. The log only names the byte ranges ([`Log::commit`],
//! [`Log::next_growth`], [`Log::next_punch`]) and gets the results. It writes two kinds of internal
//! records, both of [`RecordKind::Meta`] and dead from the start: the *seal* after the last record
//! of a full extent, with the record count, and the *sync marker*, which records how far the store
//! was known to be synced. Invalid data before that point is damage; invalid data after it was
//! never promised to be durable.

mod dax;
mod sync_marker;

use super::{AppendTarget, Log, pin::ExtentChange};
use crate::error::PoolError;
use crate::extent::{Extent, ExtentId, ExtentState, GROWTH_BYTES_MAX};
use crate::layout::{
    EXTENT_MAGIC, ExtentHeader, ExtentKind, PAGE_BYTES, RECORD_ALIGN, SEAL_BYTES, extent_header,
    meta,
};
use crate::offset::{LogPosition, PoolOffset};
use crate::pool::{AMPLE_FREE_BYTES, PoolFile, UNUSED_FILE_BYTES};
use crate::record::{RecordKind, RecordLayout, RecordParts};
use crate::stage::Stage;
use crate::sync::{SyncPoint, SyncTicket};
use std::ops::Range;

impl Log {
    /// The pool's file, if it has one. Commits must be written to it unless they are synchronous.
    pub fn file(&self) -> Option<&PoolFile> {
        self.file.as_ref()
    }

    /// Whether a commit is complete when [`Log::commit`] returns, so that nothing needs to be
    /// written.
    pub fn commits_synchronously(&self) -> bool {
        self.durability.is_none() || self.domain.commits_synchronously()
    }

    /// Sets the stage: the shared-memory buffer in which later commits survive a process crash.
    pub fn set_stage(&mut self, stage: Stage) {
        self.stage = Some(stage);
    }

    /// The stage, if there is one.
    pub fn stage(&self) -> Option<&Stage> {
        self.stage.as_ref()
    }

    /// The same, mutably.
    pub fn stage_mut(&mut self) -> Option<&mut Stage> {
        self.stage.as_mut()
    }

    /// Limits the stage's memory to about `bytes`.
    pub fn limit_stage(&mut self, bytes: usize) {
        self.stage.iter_mut().for_each(|stage| stage.set_memory_limit(bytes));
    }

    /// Whether the stage is so full that its contents should be written.
    #[inline]
    pub fn should_drain_stage(&self) -> bool {
        self.stage.as_ref().is_some_and(Stage::should_drain)
    }

    /// Whether [`Log::commit_without_write`] has committed bytes whose write has not started.
    pub fn has_unwritten_commits(&self) -> bool {
        !self.unwritten_ranges.is_empty()
    }

    /// Starts writing everything that [`Log::commit_without_write`] has committed. Returns the
    /// position that this reaches, and the pages in offset order. The caller gets their contents
    /// from [`Log::bytes`] and reports completion with [`Log::finish_write`].
    pub fn begin_write(&mut self) -> (LogPosition, Vec<Range<u64>>) {
        let mut ranges = std::mem::take(&mut self.unwritten_ranges);
        to_pages(&mut ranges);
        if let Some(stage) = &mut self.stage {
            stage.begin_write();
        }
        if let Some(sync) = &mut self.durability {
            sync.begin_write();
        }
        (self.committed_position, ranges)
    }

    /// Reports that the commit up to `position` is written, so it survives a process crash.
    pub fn finish_write(&mut self, position: LogPosition) {
        if let Some(stage) = &mut self.stage {
            stage.finish_write();
        }
        if let Some(sync) = &mut self.durability {
            sync.written(position);
            sync.rewrites.retain(|(written_by, _)| *written_by > position);
        }
    }

    /// Copies the bytes written since the last commit to the stage. Returns false if there is no
    /// stage or no space in it, if the backing store may lack space too, or if some of the bytes
    /// must not be written yet.
    pub(super) fn copy_to_stage(&mut self) -> bool {
        let (mapping, backing_bytes) = (&self.mapping, self.backing_bytes_allocated);
        let Some(stage) = &mut self.stage else {
            return false;
        };
        let waits = self.durability.as_ref().is_some_and(|sync| sync.has_unwritten_run_bodies());
        let fits = self.dirty_ranges.iter().all(|range| range.end <= backing_bytes);
        !waits && fits && stage.add_commit(&self.dirty_ranges, |range| mapping.bytes(range))
    }

    /// Reports the start of a sync. It covers every commit that was reported by
    /// [`Log::finish_write`].
    pub fn begin_sync(&mut self) -> SyncTicket {
        match &mut self.durability {
            Some(sync) => sync.begin_sync(),
            None => crate::sync::LogSyncState::default().begin_sync(),
        }
    }

    /// Reports a completed sync. If that lets freed extents advance, the position moves and another
    /// commit is due.
    pub fn end_sync(&mut self, ticket: SyncTicket) {
        let Some(sync) = &mut self.durability else {
            return;
        };
        for index in sync.end_sync(ticket) {
            self.forget_freed_damage(ExtentId::from_index(index));
            self.return_freed_extent(index);
        }
        self.update_superblock();
        self.recount_pending_dead();
        if self
            .durability
            .as_ref()
            .is_some_and(|sync| sync.freed_extents.has_headers_to_invalidate())
        {
            self.position.advance(RECORD_ALIGN as u64);
        }
        self.advance_recovery();
        if self.is_recovered() && self.open_group.is_none() {
            self.free_obsolete_tombstones();
        }
    }

    /// Whether the log cannot get past a written commit until a sync that starts now has finished.
    #[inline]
    pub fn is_blocked_on_sync(&self) -> bool {
        self.durability.as_ref().is_some_and(|sync| sync.needs_header_sync())
    }

    /// Whether the log is waiting for a sync for its own purposes, rather than for a reply.
    #[inline]
    pub fn wants_sync_to_free_space(&self) -> bool {
        self.durability.as_ref().is_some_and(|sync| {
            sync.freed_extents.wants_sync()
                || (sync.freed_extents.waits_for_transactions()
                    || !self.is_format_version_durable())
                    && self.is_superblock_unsynced()
        })
    }

    /// The position up to which the backing store is synced.
    pub fn synced_position(&self) -> LogPosition {
        self.durability.as_ref().map_or(self.position, |sync| sync.synced_to)
    }

    /// The byte ranges to allocate and zero next, either to grow the backing store or to fill
    /// holes. The caller then calls [`Log::finish_growth`] or [`Log::on_growth_failed`]; until then
    /// this returns `None`.
    #[inline]
    pub fn next_growth(&mut self) -> Option<Vec<Range<u64>>> {
        // Nothing is overwritten until the recovered data is durably distinguished from the dropped
        // data.
        let may_fill = self.extents.hole_count() == 0 || self.is_recovered();
        let ranges = (may_fill && !self.defers_growth()).then(|| self.extents.next_growth())??;
        ranges.iter().for_each(|bytes| self.assert_allowed(ExtentChange::Discard, bytes));
        Some(ranges)
    }

    /// The byte range of extents that were opened in assumed space. The caller allocates it without
    /// changing its contents. Later appends to it, also after its reuse, count on that space.
    #[inline]
    pub fn next_allocation(&mut self) -> Option<Range<u64>> {
        self.extents.next_allocation().filter(|_| self.file.is_some())
    }

    /// Whether the file is still new and empty. It has nothing to delete, so it needs no reserve.
    fn defers_growth(&self) -> bool {
        self.extents.in_use() == 0
            && self.extents.len() as u64 <= UNUSED_FILE_BYTES.div_ceil(self.extents.extent_bytes())
            && self.file.is_some()
            && !self.domain.is_dax()
            && !self.is_disk_low()
    }

    /// Lets a new file get its reserve for deletes while a filling disk still has space for those
    /// of all pools. Call it periodically.
    #[inline]
    pub fn poll_deferred_growth(&mut self) {
        if self.defers_growth() && self.disk_lacks(AMPLE_FREE_BYTES) {
            self.extents.set_low_on_space(true);
        }
    }

    /// Asks the file system before `count` extents are opened in space that is only assumed. A
    /// write that finds the disk full would stop deletes too.
    pub fn verify_assumed_space(&mut self, count: usize) {
        let uncommitted = self.position.raw().saturating_sub(self.committed_position.raw());
        let bytes = count as u64 * self.extents.extent_bytes() + uncommitted;
        // Several extents may have to be adjacent.
        if (count > 1 || self.extents.allocated_free_count() <= super::RESERVE_EXTENTS)
            && !self.is_disk_low()
            && self.disk_lacks(GROWTH_BYTES_MAX + bytes)
        {
            self.extents.set_low_on_space(true);
        }
    }

    fn has_space_to_grow(&self, range: &Range<u64>) -> bool {
        !self.disk_lacks(range.end - range.start + self.extents.extent_bytes())
    }

    fn disk_lacks(&self, bytes: u64) -> bool {
        self.file.as_ref().is_some_and(|file| file.lacks_space(bytes))
    }

    /// The byte ranges to return to the file system, because more is free than will be needed soon.
    /// The caller then calls [`Log::finish_punch`]; until then this returns `None`. They belong to
    /// extents whose headers are durably invalid, and are not used until they are zeroed again
    /// ([`Log::next_growth`]).
    #[inline]
    pub fn next_punch(&mut self) -> Option<Vec<Range<u64>>> {
        let ranges = if self.is_recovered() { self.extents.next_punch() } else { None }?;
        ranges.iter().for_each(|bytes| self.assert_allowed(ExtentChange::Discard, bytes));
        Some(ranges)
    }

    /// Reports the result of a punch. If the file system could not do it, it is not requested
    /// again.
    pub fn finish_punch(&mut self, succeeded: bool) {
        self.extents.finish_punch(succeeded);
    }

    /// Reports a completed growth: the file has space for these bytes, and they read as zeros. On
    /// persistent memory those are written and synced.
    ///
    /// # Errors
    /// If the new bytes of a persistent memory file cannot be mapped. The growth has then failed.
    pub fn finish_growth(&mut self) -> Result<(), PoolError> {
        let range = self.extents.growth_range().expect("a growth is in progress");
        let end = range.end;
        let mapped = self.map_growth(range);
        match mapped {
            Ok(()) => {
                self.backing_bytes_allocated = self.backing_bytes_allocated.max(end);
                self.activate_growth();
                self.check_free_space();
            }
            Err(_) => drop(self.extents.on_growth_failed()),
        }
        mapped
    }

    /// Reports a failed growth. Until one succeeds, only the backing store's allocated space is
    /// available. Returns whether the next attempt is smaller, and so may succeed at once.
    pub fn on_growth_failed(&mut self) -> bool {
        self.extents.on_growth_failed()
    }

    /// Whether less allocated space is free than the reserve for deletes and compaction.
    pub fn lacks_delete_reserve(&self) -> bool {
        self.extents.lacks_delete_reserve()
    }

    /// Whether a nearly full backing store is about to grow by that reserve.
    pub fn awaits_delete_reserve(&self) -> bool {
        self.extents.awaits_delete_reserve()
    }

    /// Checks whether the file system has so little free space that it may fill up before a growth
    /// fails.
    pub(super) fn check_free_space(&mut self) {
        self.extents.set_low_on_space(self.disk_lacks(GROWTH_BYTES_MAX));
    }

    /// Grows the backing store by `count` extents synchronously. This blocks on the file system. It
    /// happens only when appends outpace the background growth of persistent memory, or when a
    /// transaction that has begun would otherwise fail although the disk has space.
    pub fn grow_now(&mut self, count: usize) -> bool {
        if self.domain.is_dax() {
            return self.grow_dax_now(count);
        }
        let Some(range) = self.extents.urgent_growth(count) else {
            return false;
        };
        let has_grown = self.has_space_to_grow(&range)
            && self.file.as_ref().is_some_and(|file| file.extend(range).is_ok());
        if has_grown {
            self.extents.finish_urgent_growth(count);
        }
        has_grown
    }

    /// The current size of the backing store.
    pub fn backing_bytes(&self) -> u64 {
        self.extents.start_offset(ExtentId::from_index(self.extents.len() as u32))
    }

    /// Sets the expected index size that the headers of new extents carry for the next recovery
    /// ([`crate::RecoveryScan::index_size_hint`]).
    #[inline]
    pub fn set_index_size_hint(&mut self, hint: u64) {
        self.index_size_hint = hint;
    }

    /// Whether an extent may be compacted: it is sealed and, if there is a backing store, fully
    /// synced.
    pub fn is_compactable(&self, id: ExtentId) -> bool {
        self.is_sealed_and_durable(self.extents.get(id))
    }

    /// Whether an extent is sealed and fully synced, and no transaction in it can be rolled back.
    /// Only then may it be compacted.
    pub(super) fn is_sealed_and_durable(&self, extent: &Extent) -> bool {
        let is_stable =
            extent.kind == ExtentKind::Compacted || self.is_before_unstable(extent.sequence);
        let is_synced =
            self.durability.as_ref().is_none_or(|sync| sync.synced.covers(extent.sequence));
        extent.state == ExtentState::Sealed && is_synced && is_stable
    }

    /// The memory of freed extents that stay resident while they are not reusable yet, in bytes.
    pub(super) fn bytes_freed_resident(&self) -> u64 {
        self.durability
            .as_ref()
            .map_or(0, |sync| sync.freed_extents.resident() as u64 * self.extents.extent_bytes())
    }

    /// The memory of freed extents that is not released yet, in bytes.
    #[inline]
    pub(super) fn bytes_unreleased(&self) -> u64 {
        self.durability.as_ref().map_or(0, |sync| {
            sync.freed_extents.unreleased_count() as u64 * self.extents.extent_bytes()
                - sync.freed_extents.partly_released_bytes()
        })
    }

    /// Records that an extent, or a *run* of adjacent extents under one header, was freed. Its
    /// unwritten bytes are part of the next commit, so it waits for a position beyond the current
    /// one.
    pub(super) fn queue_freed(&mut self, freed: Range<u32>, extent: &Extent) {
        self.end_use(&freed);
        let &Extent { sequence, kind, used_bytes: bytes_used, .. } = extent;
        if let Some(pending) = self.pending_dead_counter(sequence, kind) {
            *pending = pending.saturating_sub(bytes_used);
        }
        if let Some(sync) = &mut self.durability {
            self.position.advance(RECORD_ALIGN as u64);
            let head = freed.start;
            for index in freed {
                let body_of = (index != head).then_some(head);
                sync.freed_extents.enqueue(index, body_of, extent.first_death(), self.position);
                // Recovery writes its seals to extents that are synced already.
                if sync.is_recovered && sync.synced.covers(sequence) {
                    sync.freed_extents.allow_early_release();
                }
            }
        }
    }

    /// Frees extents that were opened but never written.
    pub(super) fn free_unwritten(&mut self, freed: Range<u32>) {
        self.end_use(&freed);
        if self.durability.is_some() {
            freed.for_each(|index| self.extents.make_reusable(index));
        }
    }

    /// Processes the memory of a freed extent: releases a slice of it, keeps it resident, or skips
    /// it on persistent memory.
    pub(super) fn release_freed_memory(&mut self) -> bool {
        let extent_bytes = self.extents.extent_bytes();
        let is_dax = self.domain.is_dax();
        let Some(sync) = self.durability.as_mut() else {
            return false;
        };
        // Memory that is mapped from the file is not worth keeping, because it is replaced before
        // reuse. Nor is that of a hole, which must be filled before it is reused.
        let is_worth_keeping = |index: u32| {
            !is_dax && !self.extents.was_opened_as_hole(index) && !self.file_mapped.contains(index)
        };
        if sync.freed_extents.next_unreleased().is_some_and(is_worth_keeping)
            && self.extents.may_stay_resident(sync.freed_extents.resident())
        {
            sync.keep_next_resident();
            return true;
        }
        let slice = if is_dax { extent_bytes } else { super::commit::RELEASE_BYTES_MAX };
        let Some((index, range)) = sync.next_to_release(extent_bytes, slice) else {
            return self.release_before_write();
        };
        let start = self.extents.start_offset(ExtentId::from_index(index));
        // The first page stays resident, because it is written once more with only the header
        // changed.
        let range = start + range.start.max(PAGE_BYTES)..start + range.end;
        if !is_dax {
            self.release_slice(start + PAGE_BYTES, range);
        }
        true
    }

    /// Releases a freed extent that waits for a write, if more have pages than may stay resident.
    fn release_before_write(&mut self) -> bool {
        let is_possible = !self.domain.is_dax() && !self.is_tiered();
        let Some(sync) = self.durability.as_mut().filter(|_| is_possible) else { return false };
        let kept = sync.freed_extents.unreleased_count() + sync.freed_extents.resident();
        if self.extents.may_stay_resident(kept.saturating_sub(1)) {
            return false;
        }
        let Some(index) = sync.freed_extents.release_early() else { return false };
        let start = self.extents.start_offset(ExtentId::from_index(index));
        self.release_pages(start + PAGE_BYTES..start + self.extents.extent_bytes());
        true
    }

    /// Invalidates the headers of the freed extents for which that is due.
    pub(super) fn invalidate_freed_headers(&mut self) {
        let Some(sync) = &mut self.durability else {
            return;
        };
        let position = &mut self.position;
        let due = sync.freed_extents.invalidate(|| {
            position.advance(RECORD_ALIGN as u64);
            *position
        });
        // Not the run's own sequence: the run may have been shorter before a crash, with its last
        // extents used by others since. A checkpoint that knows those must find that they existed.
        let latest = self.extents.next_sequence() - 1;
        for (index, is_body) in due {
            let id = ExtentId::from_index(index);
            let start = self.extents.start_offset(id);
            if is_body || self.prepare_overwrite(start..start + PAGE_BYTES) {
                self.write_invalid_header(id, latest);
            } else {
                self.invalidate_header(start);
            }
            self.place_sequence_mark(id);
        }
    }

    /// Gives an unused extent an invalid header with this sequence, which records that it was used.
    pub(super) fn write_invalid_header(&mut self, id: ExtentId, sequence: u64) {
        self.write_invalidated(id, &ExtentHeader { sequence, ..self.extents.placeholder_header() });
    }

    /// Writes a header in invalidated form.
    pub(super) fn write_invalidated(&mut self, id: ExtentId, header: &ExtentHeader) {
        let start = self.extents.start_offset(id);
        self.prepare_overwrite(start..start + PAGE_BYTES);
        if self.domain.is_dax() {
            self.clear_magic_dax(start);
        }
        let range = start + extent_header::POOL_ID as u64..start + extent_header::BYTES as u64;
        self.mapping
            .bytes_mut(range.clone())
            .copy_from_slice(&header.to_bytes()[extent_header::POOL_ID..]);
        self.mark_dirty(range);
        self.invalidate_header(start);
    }

    /// Invalidates the header of an extent that recovery drops. It still records the run's length,
    /// but no predecessor, which may never have been written.
    pub(super) fn invalidate_dropped(&mut self, id: ExtentId, kind: ExtentKind) {
        if self.domain.is_dax() {
            // The header has no predecessor anyway. It is not rewritten, because a torn rewrite
            // would lose the run's length.
            return self.clear_magic_dax(self.extents.start_offset(id));
        }
        let &Extent { sequence, run_len, .. } = self.extents.get(id);
        self.write_invalidated(
            id,
            &ExtentHeader { sequence, run_len, kind, ..self.extents.placeholder_header() },
        );
    }

    /// Ensures that a run's header is synced before its body (the later extents) is written to the
    /// file.
    pub(super) fn defer_run_body_write(&mut self, id: ExtentId) {
        let run = self.extents.get(id).run_len;
        if run > 1 && !self.domain.is_dax() && self.durability.is_some() {
            // The limit is beyond every commit that was started earlier.
            self.position.advance(RECORD_ALIGN as u64);
            let limit = self.commit_limit_for_run();
            self.durability.iter_mut().for_each(|sync| sync.open_run(id.raw(), run, limit));
        }
    }

    /// Invalidates the header at `start` by clearing its first word, which is written atomically.
    pub(super) fn invalidate_header(&mut self, start: u64) {
        let word = start..start + size_of_val(&EXTENT_MAGIC) as u64;
        self.mapping.bytes_mut(word.clone()).fill(0);
        self.mark_dirty(word);
    }

    /// The sync progress once everything appended so far is durable.
    fn sync_progress(&self) -> SyncPoint {
        self.keep_last_record();
        let open_extents = self.append_cursors.map(|cursor| match cursor.is_closed() {
            true => (0, 0),
            false => {
                let extent = self.extents.get(cursor.extent);
                (extent.sequence, extent.used_bytes)
            }
        });
        SyncPoint { next_sequence: self.extents.next_sequence(), open_extents }
    }

    /// Rounds the ranges to write to pages, and omits those that wait for a run's header to be
    /// synced.
    pub(super) fn begin_commit(&mut self) {
        let state = self.sync_progress();
        let Some(sync) = &mut self.durability else {
            return;
        };
        sync.begin_commit(state);
        if self.domain.is_dax() {
            return;
        }
        let extents = &self.extents;
        let first_page = |index: u32| {
            let start = extents.start_offset(ExtentId::from_index(index));
            start..start + PAGE_BYTES
        };
        self.dirty_ranges
            .extend(std::mem::take(&mut sync.run_bodies_to_write).into_iter().map(first_page));
        to_pages(&mut self.dirty_ranges);
        for run in sync.unsynced_runs() {
            (run.head + 1..run.head + run.run_len)
                .for_each(|body| subtract_range(&mut self.dirty_ranges, first_page(body)));
        }
    }

    /// Writes the seal of an open extent after its last record.
    pub(super) fn write_seal(&mut self, target: AppendTarget) {
        let cursor = self.append_cursors[target as usize];
        if self.durability.is_none() || cursor.is_closed() {
            return;
        }
        self.write_seal_at(cursor.extent, cursor.next);
    }

    /// Writes the seal of an extent at `at`, where its records end.
    pub(super) fn write_seal_at(&mut self, id: ExtentId, at: u64) {
        let extent = self.extents.get(id);
        // Only a filler for damaged records can claim a count that overflows.
        let count = u32::try_from(extent.record_count).unwrap_or(u32::MAX).to_le_bytes();
        let seed = extent.seed;
        let value: &[&[u8]] = &[&count];
        let parts =
            RecordParts { tag: meta::SEAL, ..RecordParts::new(RecordKind::Meta, &[], value) };
        let layout = RecordLayout::of(&parts, count.len(), None);
        debug_assert!(
            layout.len == SEAL_BYTES
                && at + SEAL_BYTES as u64 <= self.extents.records_limit(id) + SEAL_BYTES as u64
        );
        let location = super::RecordLocation { offset: PoolOffset::from_byte_offset(at), seed };
        layout
            .write(&parts, self.mapping.bytes_mut(location.range(layout.len)))
            .copy_from_slice(&count);
        self.write_checksum(location, layout.len);
        self.mark_dirty(location.range(layout.len));
    }
}

/// Rounds ranges to whole pages, sorts them, and merges those that touch.
fn to_pages(ranges: &mut Vec<Range<u64>>) {
    ranges.sort_unstable_by_key(|range| range.start);
    let mut merged = 0;
    for at in 0..ranges.len() {
        let start = ranges[at].start / PAGE_BYTES * PAGE_BYTES;
        let end = ranges[at].end.next_multiple_of(PAGE_BYTES);
        if merged > 0 && ranges[merged - 1].end >= start {
            ranges[merged - 1].end = ranges[merged - 1].end.max(end);
        } else {
            ranges[merged] = start..end;
            merged += 1;
        }
    }
    ranges.truncate(merged);
}

/// Subtracts a range from a sorted list of ranges.
fn subtract_range(ranges: &mut Vec<Range<u64>>, out: Range<u64>) {
    let first = ranges.partition_point(|range| range.end <= out.start);
    let end = ranges.partition_point(|range| range.start < out.end);
    let left: Vec<Range<u64>> = ranges[first..end]
        .iter()
        .flat_map(|range| [range.start..out.start, out.end..range.end])
        .filter(|range| range.start < range.end)
        .collect();
    ranges.splice(first..end, left);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_become_whole_pages_in_order() {
        // Ranges in the same or adjacent pages are merged, and distant ones stay separate.
        let mut ranges = vec![100_000..100_010, 5000..5001, 8192..8200, 4096..4100];
        to_pages(&mut ranges);
        assert_eq!(ranges, [4096..12_288, 98_304..102_400]);
    }

    #[test]
    fn a_range_is_subtracted_at_any_position() {
        // The range may be inside one, at its ends, across several, or outside all.
        let left = |out| {
            let mut ranges = vec![10..20, 30..40, 50..60];
            subtract_range(&mut ranges, out);
            ranges
        };
        assert_eq!(left(12..15), [10..12, 15..20, 30..40, 50..60]);
        assert_eq!(left(10..15), [15..20, 30..40, 50..60]);
        assert_eq!(left(35..40), [10..20, 30..35, 50..60]);
        assert_eq!(left(15..55), [10..15, 55..60]);
        assert_eq!(left(10..60), []);
        assert_eq!(left(20..30), [10..20, 30..40, 50..60]);
        assert_eq!(left(70..80), [10..20, 30..40, 50..60]);
    }
}

//! Space reservation in the log, and the counters from which its owner admits writes. The log
//! itself only keeps what compaction needs. Each reservation says how much more must stay free.
//!
//! An *extent* is the log's unit of allocation. New records go to the *open* extent. The *pool* is
//! the file or memory that holds the log, and the *backing store* is its file or persistent memory,
//! if any.

use super::{AppendTarget, Log, RESERVE_EXTENTS};
use crate::error::LogFull;
use crate::extent::Extent;
use crate::layout::record_bytes_max;
use crate::offset::PoolOffset;

/// The size of some records, by [`crate::RecordParts::bytes`] or more.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RecordSizes {
    /// Their total.
    pub bytes: usize,
    /// The longest record or bounded group. If it exceeds an extent, they need adjacent extents.
    pub longest: usize,
}

impl RecordSizes {
    /// One record, or one group that declares its size.
    pub const fn contiguous(bytes: usize) -> Self {
        Self { bytes, longest: bytes }
    }

    /// These and another record.
    #[must_use]
    #[inline]
    pub fn with(self, bytes: usize) -> Self {
        Self { bytes: self.bytes + bytes, longest: self.longest.max(bytes) }
    }
}

impl FromIterator<usize> for RecordSizes {
    fn from_iter<I: IntoIterator<Item = usize>>(sizes: I) -> Self {
        sizes.into_iter().fold(Self::default(), Self::with)
    }
}

impl Log {
    /// Whether the file system is full or nearly so.
    pub fn is_disk_low(&self) -> bool {
        self.extents.is_backing_store_low()
    }

    /// Ensures that these records can be appended before the next reservation, and that `kept`
    /// extents stay free, or what compaction needs if that is more.
    ///
    /// # Errors
    /// If there is no space. Nothing was changed.
    pub fn reserve_records(&mut self, sizes: RecordSizes, kept: usize) -> Result<(), LogFull> {
        if self.fits_open_extent(sizes.bytes) {
            return Ok(());
        }
        // A process may die while it moves the records of underfilled extents into the last free
        // one. An empty log has nothing to compact, and must not block deletes that span shards.
        let for_compaction = self.extents.in_use().min(1 + usize::from(self.bytes_underfilled > 0));
        let needs_run = sizes.longest > self.single_extent_record_bytes_max();
        let run = if needs_run { self.extents_needed_for(sizes) } else { 0 };
        let all = RecordSizes { bytes: sizes.bytes + self.held_bytes as usize, ..sizes };
        let count = self.extents_needed_for(all);
        // Persistent memory would block to allocate all kept extents, which the background does.
        if kept > RESERVE_EXTENTS && count + kept > self.extents_left() {
            self.extents.hold_run(0);
            return Err(self.full_error(count + kept));
        }
        self.ensure_openable(run, count + kept.min(RESERVE_EXTENTS).max(for_compaction))
    }

    /// The same for contiguous records, which leave an extent for deletes too.
    ///
    /// # Errors
    /// If there is no space. Nothing was changed.
    pub fn reserve(&mut self, bytes: usize) -> Result<(), LogFull> {
        self.reserve_records(RecordSizes::contiguous(bytes), RESERVE_EXTENTS)
    }

    /// The same for the contiguous records of a removal.
    ///
    /// # Errors
    /// If there is no space. Nothing was changed.
    #[inline]
    pub fn reserve_for_removal(&mut self, bytes: usize) -> Result<(), LogFull> {
        if self.fits_open_extent(bytes) {
            return Ok(());
        }
        self.reserve_records(RecordSizes::contiguous(bytes), 0)
    }

    /// Holds space for later records that must not fail. Nothing else uses it until
    /// [`Log::release_held_space`]. Returns false if there is no space.
    pub fn hold_space(&mut self, bytes: usize) -> bool {
        self.held_bytes += bytes as u64;
        self.fits_open_extent(0) || self.ensure_openable(0, self.held_extents()).is_ok()
    }

    /// Releases held space, whose records were appended or are no longer needed.
    pub fn release_held_space(&mut self, bytes: usize) {
        self.held_bytes -= bytes as u64;
    }

    /// The bytes that [`Log::delete`] of this record appends: 0 if the log is purely in memory, and
    /// so needs no tombstones.
    pub fn delete_bytes(&self, offset: PoolOffset) -> usize {
        if self.is_recoverable {
            record_bytes_max(self.read_prefix(offset).key().len(), 0)
        } else {
            0
        }
    }

    /// How many more extents can be opened. While the disk has ample space, that includes those
    /// that the backing store has yet to allocate.
    pub fn extents_left(&self) -> usize {
        self.extents.available_count().min(self.extents_max.saturating_sub(self.extents.in_use()))
    }

    /// How many extents are in use, or were and are not reusable yet.
    pub fn extents_occupied(&self) -> usize {
        self.extents.occupied_count()
    }

    /// The size that the log would have after a complete compaction: its live records except
    /// tombstones, and the ends of extents in which the next record did not fit.
    #[inline]
    pub fn data_bytes(&self) -> u64 {
        let open: u64 = self.append_cursors.iter().map(super::AppendCursor::remaining).sum();
        (self.extents.in_use() as u64 * self.extents.extent_bytes())
            .saturating_sub(open + self.reclaimable_bytes())
    }

    /// What that compaction would free.
    #[inline]
    pub fn reclaimable_bytes(&self) -> u64 {
        self.bytes_used.saturating_sub(self.bytes_live)
            + self.bytes_tombstones
            + self.bytes_underfilled
    }

    /// Makes the backing store keep `free_min` free extents allocated. Apart from those, it
    /// allocates ahead of demand only up to `total_max` extents, and returns any beyond.
    pub fn set_allocation_bounds(&mut self, free_min: usize, total_max: usize) {
        self.extents.set_allocation_bounds(free_min, total_max);
    }

    /// Whether it has a backing store, so that freed extents are reusable only after syncs.
    pub fn has_backing_store(&self) -> bool {
        self.durability.is_some()
    }

    /// Whether less than about a sixteenth of the pool can be opened.
    pub(super) fn is_nearly_full(&self) -> bool {
        self.extents_left() < self.extents.in_use() / 16 + 3 * RESERVE_EXTENTS
    }

    /// Whether space is held for records that are not appended yet.
    pub fn has_held_space(&self) -> bool {
        self.held_bytes > 0
    }

    /// Whether any freed extent can be reused only after the backing store is synced.
    pub fn has_pending_free(&self) -> bool {
        self.durability.as_ref().is_some_and(|sync| !sync.freed_extents.is_empty())
    }

    /// Whether the backing store can still grow, as far as is known.
    pub fn may_grow(&self) -> bool {
        self.extents.may_grow()
    }

    /// The maximum number of extents that these records need, besides the open one.
    pub fn extents_needed_for(&self, RecordSizes { bytes, longest }: RecordSizes) -> usize {
        let payload = self.single_extent_record_bytes_max();
        if bytes <= payload {
            1
        } else if longest <= payload / 2 {
            bytes.div_ceil(payload - longest)
        } else {
            // Any two consecutive extents together hold at least one extent's worth, because the
            // record that sealed the first is in the second.
            (2 * bytes).div_ceil(payload) + 1
        }
    }

    fn held_extents(&self) -> usize {
        self.extents_needed_for(RecordSizes::contiguous(self.held_bytes as usize))
    }

    /// Whether records totaling `bytes` fit in the open extent. They can then be appended
    /// regardless of concurrent compaction.
    #[inline]
    pub fn fits_open_extent(&self, bytes: usize) -> bool {
        bytes as u64 + self.held_bytes <= self.open_extent_bytes_left()
    }

    #[inline(always)]
    fn open_extent_bytes_left(&self) -> u64 {
        self.append_cursors[AppendTarget::Appended as usize].remaining()
    }

    /// Ensures that a record of `len` bytes can be moved, if necessary into the last free extent.
    pub(super) fn reserve_to_move(&mut self, len: usize) -> Result<(), LogFull> {
        if len as u64 <= self.append_cursors[AppendTarget::Compacted as usize].remaining() {
            return Ok(());
        }
        // Held space may need the next extent, and deletes leave one more than they take.
        let held_extents = if self.fits_open_extent(0) { 0 } else { self.held_extents() + 1 };
        let count = self.extents.run_len_for(len as u64) as usize;
        self.verify_assumed_space(count);
        self.ensure_openable(if count > 1 { count } else { 0 }, count + held_extents)
    }

    /// Whether there are adjacent extents for so many contiguous bytes, if they need them.
    pub fn has_run_for(&self, bytes: usize) -> bool {
        let count = self.extents_needed_for(RecordSizes::contiguous(bytes));
        count == 1 || self.extents.has_run(count as u32)
    }

    /// The same for the live records of an extent. A walk that cannot finish would block all other
    /// compaction.
    pub(super) fn has_run_to_move(&self, extent: &Extent) -> bool {
        extent.live_bytes <= self.extents.payload_bytes()
            || self.extents.has_run(self.extents.run_len_for(extent.live_bytes) + 1)
    }

    /// Ensures that `count` extents can be opened, of which `run` are adjacent.
    fn ensure_openable(&mut self, run: usize, count: usize) -> Result<(), LogFull> {
        loop {
            // Releases the run of the previous reservation, so that its extents count.
            self.extents.hold_run(0);
            let (left, openable) = (self.extents_left(), self.extents.openable_count());
            if count <= left.min(openable) && self.extents.hold_run(run as u32) {
                return Ok(());
            }
            let missing = count.saturating_sub(openable).max(run);
            if count > left || !self.domain.is_dax() || !self.grow_now(missing) {
                return Err(self.full_error(count));
            }
        }
    }

    fn full_error(&self, wanted: usize) -> LogFull {
        let [bytes_wanted, bytes_free] = [wanted, self.extents_left()]
            .map(|extents| extents as u64 * self.extents.payload_bytes());
        LogFull { bytes_wanted, bytes_free }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{LogConfig, PoolError, RecordKind, RecordParts};

    const EXTENT: usize = 64 << 10;

    fn log(extents: u64) -> Log {
        Log::anonymous(LogConfig {
            extent_bytes: EXTENT,
            ..LogConfig::new(1, extents * EXTENT as u64)
        })
        .unwrap()
    }

    fn fill(log: &mut Log, len: usize, bytes: usize) -> usize {
        let parts = RecordParts::new(RecordKind::Chunk, b"", &[]);
        let record = record_bytes_max(0, len);
        let count = bytes / record;
        for _ in 0..count {
            log.append_with(&parts, len, |_| {});
        }
        count
    }

    #[test]
    fn reserved_bytes_can_be_appended() {
        // This holds for any record size, including the most wasteful, until the log is full. The
        // reserve is available even then.
        for len in [
            1,
            88,
            1000,
            EXTENT / 3,
            EXTENT / 2,
            EXTENT / 2 + 1000,
            EXTENT - 200,
            EXTENT,
            3 * EXTENT,
        ] {
            let mut log = log(40);
            let bytes = 5 * EXTENT;
            let mut rounds = 0;
            while log.reserve(bytes).is_ok() {
                assert!(fill(&mut log, len, bytes) > 0);
                rounds += 1;
            }
            assert!(rounds >= 2, "{rounds} rounds of records of {len} bytes");
            assert!(log.usage().extents <= 38);
            log.reserve_for_removal(1000).unwrap();
            fill(&mut log, 900, 1000);
            log.commit();
            log.check(|_| true).unwrap();
        }
    }

    #[test]
    fn deletes_cannot_use_the_whole_reserve() {
        // Deletes may take one of the two reserved extents. The other is for compaction.
        let mut log = log(8);
        while log.reserve(1000).is_ok() {
            fill(&mut log, 900, 1000);
        }
        assert_eq!(log.usage().extents, 6);
        while log.reserve_for_removal(1000).is_ok() {
            fill(&mut log, 900, 1000);
        }
        assert_eq!(log.usage().extents, 7);
        log.reserve_to_move(1000).unwrap();
    }

    #[test]
    fn deletes_leave_two_extents_while_some_are_underfilled() {
        // Once the underfilled extent is compacted, they may take one of the two.
        let mut log = log(8);
        while log.reserve(1000).is_ok() {
            fill(&mut log, 900, 1000);
        }
        log.bytes_underfilled = 1;
        assert!(log.reserve_for_removal(1000).is_err());
        log.reserve_to_move(1000).unwrap();
        log.bytes_underfilled = 0;
        log.reserve_for_removal(1000).unwrap();
    }

    #[test]
    fn held_space_is_available_in_a_full_log() {
        // Deletes and moved records use up all other space, in either order.
        const HELD: usize = 200;
        let parts = RecordParts::new(RecordKind::Chunk, b"", &[]);
        for moves_first in [true, false] {
            let (mut log, mut records) = (log(8), Vec::new());
            while log.reserve(1000).is_ok() {
                records.push(log.append_with(&parts, 900, |_| {}));
            }
            assert!(log.hold_space(HELD));
            // Each extent keeps half of its records, so that none is freed.
            let mut to_move = records.iter().step_by(2);
            for moves in [moves_first, !moves_first] {
                while !moves && log.reserve_for_removal(500).is_ok() {
                    fill(&mut log, 400, 500);
                }
                while moves && log.relocate(*to_move.next().expect("a record"), 0).is_ok() {}
            }
            log.release_held_space(HELD);
            fill(&mut log, 100, HELD);
        }
    }

    #[test]
    fn invalid_log_configs_are_rejected_with_details() {
        // Covers an invalid extent size, and a capacity that is too small or too large.
        let config = LogConfig::new(1, 1 << 30);
        let odd = Log::anonymous(LogConfig { extent_bytes: 100_000, ..config });
        assert!(matches!(odd, Err(PoolError::ExtentSize { bytes: 100_000 })));
        let little =
            Log::anonymous(LogConfig { capacity_bytes: 1 << 20, extent_bytes: 1 << 20, ..config });
        assert!(matches!(little, Err(PoolError::Capacity { bytes_min: 0x0030_0000, .. })));
        let much = Log::anonymous(LogConfig { capacity_bytes: 1 << 40, ..config });
        assert!(matches!(much, Err(PoolError::Capacity { .. })));
    }
}

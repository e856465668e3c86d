//! Room in the log: what may be promised, and up to where.

use super::{Lane, Log, RESERVE_EXTENTS};
use crate::error::Full;
use crate::layout::record_bytes_max;
use crate::offset::PoolOffset;

impl Log {
    /// Changes the limit on the bytes of extents in use, within the capacity that addresses were
    /// reserved for; at least three extents. If more is in use, nothing can be reserved until
    /// compaction and deletes have caught up.
    pub fn set_limit(&mut self, bytes: u64) {
        let extents = (bytes / self.extents.bytes()) as usize;
        let most = self.extents.addressable();
        self.extents_max = extents.clamp(RESERVE_EXTENTS + 1, most);
        self.extents_max_privileged =
            self.extents_max.max(self.extents.in_use() + RESERVE_EXTENTS).min(most);
    }

    /// Makes sure that records of `bytes` in all (as of [`crate::RecordParts::bytes`] or above) can
    /// be appended before the next call of this or of `reserve_privileged`. What was promised
    /// before is not added.
    ///
    /// # Errors
    /// There is no room; nothing was changed.
    #[inline]
    pub fn reserve(&mut self, bytes: usize) -> Result<(), Full> {
        if bytes as u64 + self.promised <= self.room() {
            Ok(())
        } else {
            self.reserve_extents(bytes, self.extents_max - RESERVE_EXTENTS, RESERVE_EXTENTS)
        }
    }

    /// As [`Log::reserve`], for records that need not lie side by side, each of which fits an
    /// extent.
    ///
    /// # Errors
    /// There is no room; nothing was changed.
    pub fn reserve_apart(&mut self, bytes: usize) -> Result<(), Full> {
        self.obtain_apart(bytes, self.extents_max - RESERVE_EXTENTS, RESERVE_EXTENTS)
    }

    /// The same, as [`Log::reserve_privileged`].
    ///
    /// # Errors
    /// There is no room even so.
    pub fn reserve_apart_privileged(&mut self, bytes: usize) -> Result<(), Full> {
        self.obtain_apart(bytes, self.extents_max_privileged - 1, 1)
    }

    /// As [`Log::reserve`], for what makes room in the end: it may take an extent that is kept for
    /// that.
    ///
    /// # Errors
    /// There is no room even so.
    #[inline]
    pub fn reserve_privileged(&mut self, bytes: usize) -> Result<(), Full> {
        if bytes as u64 + self.promised <= self.room() {
            Ok(())
        } else {
            self.reserve_extents(bytes, self.extents_max_privileged - 1, 1)
        }
    }

    /// Keeps bytes for records that come later and must not fail. Nothing else takes them until
    /// [`Log::redeem`]. Returns false if there is no room for them, not even what is kept for
    /// deletes and for moving records.
    pub fn promise(&mut self, bytes: usize) -> bool {
        self.promised += bytes as u64;
        self.fits_open(0) || self.obtain_apart(0, self.extents_max_privileged, 0).is_ok()
    }

    /// What was promised was appended, or will not be.
    pub fn redeem(&mut self, bytes: usize) {
        self.promised -= bytes as u64;
    }

    /// What [`Log::delete`] of this record appends in bytes: 0 if the log is not replayed.
    pub fn delete_bytes(&self, offset: PoolOffset) -> usize {
        if self.replayed { record_bytes_max(self.read(offset).key().len(), 0) } else { 0 }
    }

    /// How many more extents writers can open.
    pub fn extents_left(&self) -> usize {
        let within_limit = self.extents_max.saturating_sub(self.extents.in_use() + RESERVE_EXTENTS);
        within_limit.min(self.extents.openable_by_writers(RESERVE_EXTENTS))
    }

    /// Whether less than a sixteenth of the pool is left that can be opened, now or when what was
    /// freed is clean; or not enough for records of `bytes` in all.
    pub fn is_nearly_full(&self, bytes: usize) -> bool {
        self.lacks_extents(self.extents_wanted(bytes))
    }

    /// As [`Log::is_nearly_full`], for writers that want so many extents.
    pub fn lacks_extents(&self, wanted: usize) -> bool {
        let within_limit = self.extents_max.saturating_sub(self.extents.in_use());
        let left = within_limit.min(self.extents.free_or_dying());
        let usual = (self.extents.in_use() + left) / 16 + 2 * RESERVE_EXTENTS;
        left < usual.max(wanted + RESERVE_EXTENTS)
    }

    /// How many more extents can be opened, those that are kept for deletes included.
    pub fn extents_left_privileged(&self) -> usize {
        self.extents.openable()
    }

    /// Whether bytes are promised that are not appended yet.
    pub fn has_promised(&self) -> bool {
        self.promised > 0
    }

    /// Extents that should be free for records of `bytes` in all. What does not fit one extent
    /// needs neighbours, which are found among more.
    pub fn extents_wanted(&self, bytes: usize) -> usize {
        match self.extents_for(bytes as u64) {
            1 => 1,
            count => (3 * count).min(self.extents_max / 2),
        }
    }

    /// Whether records of `bytes` in all would fit if half of the pool were free.
    pub fn has_place_for(&self, bytes: usize) -> bool {
        self.extents_for(bytes as u64) <= self.extents_max / 2
    }

    /// Whether something was freed that can be used again only when the medium is synced.
    pub fn has_unclean(&self) -> bool {
        self.sync.as_ref().is_some_and(|sync| !sync.freed.is_empty())
    }

    /// Whether the medium is about to have more room.
    pub fn is_growing(&self) -> bool {
        self.extents.is_growing()
    }

    /// Extents that records of `bytes` in all need at most, besides the open one.
    pub fn extents_for(&self, bytes: u64) -> usize {
        // What fits one extent takes one more at most. Else, of two neighbouring extents the record
        // that sealed the first lies in the second: together they hold an extent's worth.
        let payload = self.extents.payload();
        if bytes <= payload { 1 } else { (2 * bytes).div_ceil(payload) as usize + 1 }
    }

    /// Whether records of `bytes` in all fit the open extent: then they can be appended, whatever
    /// is moved meanwhile.
    #[inline]
    pub fn fits_open(&self, bytes: usize) -> bool {
        bytes as u64 + self.promised <= self.room()
    }

    #[inline(always)]
    fn room(&self) -> u64 {
        self.lanes[Lane::Appended as usize].room()
    }

    fn obtain_apart(&mut self, bytes: usize, extents_max: usize, kept: usize) -> Result<(), Full> {
        let bytes = bytes as u64 + self.promised;
        if bytes <= self.room() {
            return Ok(());
        }
        self.obtainable(0, self.extents_for(bytes), extents_max, kept)
    }

    #[cold]
    fn reserve_extents(
        &mut self,
        bytes: usize,
        extents_max: usize,
        kept: usize,
    ) -> Result<(), Full> {
        let bytes = bytes as u64;
        self.obtainable(bytes, self.extents_for(bytes + self.promised), extents_max, kept)
    }

    /// Makes sure that a record of `len` bytes can be moved, with all that is kept for that.
    pub(super) fn reserve_to_move(&mut self, len: usize) -> Result<(), Full> {
        if len as u64 <= self.lanes[Lane::Compacted as usize].room() {
            return Ok(());
        }
        // What was promised may need the next extent, and deletes leave one more than they take.
        let promised = if self.fits_open(0) { 0 } else { self.extents_for(self.promised) + 1 };
        let count = self.extents.count_for(len as u64) as usize;
        self.obtainable(len as u64, count + promised, self.extents_max_privileged, 0)
    }

    /// How many extents deletes may open, which want `count` and leave `kept` for moving records.
    ///
    /// They leave one more until the short extents of earlier processes are compacted. A process
    /// may die while it moves their records into the last extent. The next process could move
    /// nothing, and would refuse all deletes.
    fn openable_by_deletes(&self, count: usize, kept: usize) -> usize {
        let openable = self.extents.openable().saturating_sub(kept);
        let is_last = openable == count;
        openable - usize::from(is_last && self.extents.iter().any(|(_, extent)| extent.is_short))
    }

    /// Whether `count` extents can be opened with at most `extents_max` in use; side by side, if
    /// `bytes` may be one record. Of a medium that cannot grow, `kept` extents are left.
    fn obtainable(
        &mut self,
        bytes: u64,
        count: usize,
        extents_max: usize,
        kept: usize,
    ) -> Result<(), Full> {
        let free = extents_max.saturating_sub(self.extents.in_use());
        // What was promised to others need not lie beside it.
        let run =
            if bytes > self.extents.payload() { count.min(self.extents_for(bytes)) } else { 0 };
        loop {
            let is_held = self.extents.hold_run(run as u32);
            let openable = match kept {
                0 => self.extents.openable_by_moves(),
                1..RESERVE_EXTENTS => self.openable_by_deletes(count, kept),
                _ => self.extents.openable_by_writers(kept),
            };
            if is_held && count <= free.min(openable) {
                return Ok(());
            }
            let missing = if is_held { count.saturating_sub(openable) } else { run };
            if count > free || !self.grow_now(missing, kept == RESERVE_EXTENTS) {
                break;
            }
        }
        Err(Full { bytes_wanted: bytes, bytes_free: free as u64 * self.extents.payload() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Kind, LogConfig, PoolError, RecordParts};

    const EXTENT: usize = 64 << 10;

    fn log(extents: u64) -> Log {
        Log::anonymous(LogConfig {
            extent_bytes: EXTENT,
            ..LogConfig::new(1, extents * EXTENT as u64)
        })
        .unwrap()
    }

    fn fill(log: &mut Log, len: usize, bytes: usize) -> usize {
        let parts = RecordParts::new(Kind::Chunk, b"", &[]);
        let record = record_bytes_max(0, len);
        let count = bytes / record;
        for _ in 0..count {
            log.append_with(&parts, len, |_| {});
        }
        count
    }

    #[test]
    fn what_is_reserved_can_be_appended() {
        // In records of whatever size, the most wasteful included, until the log is full; what is
        // kept back is there even then.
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
            log.reserve_privileged(1000).unwrap();
            fill(&mut log, 900, 1000);
            log.commit();
            log.check(|_| true).unwrap();
        }
    }

    #[test]
    fn what_is_kept_back_is_bounded_too() {
        // Of two extents kept back, deletes may take one. The other is for moving records.
        let mut log = log(8);
        while log.reserve(1000).is_ok() {
            fill(&mut log, 900, 1000);
        }
        assert_eq!(log.usage().extents, 6);
        while log.reserve_privileged(1000).is_ok() {
            fill(&mut log, 900, 1000);
        }
        assert_eq!(log.usage().extents, 7);
        log.reserve_to_move(1000).unwrap();
    }

    #[test]
    fn deletes_leave_two_extents_while_there_are_short_ones() {
        // When the short extent is compacted, they may take one of the two.
        let mut log = log(8);
        log.set_limit(u64::MAX);
        while log.reserve(1000).is_ok() {
            fill(&mut log, 900, 1000);
        }
        let (first, _) = log.extents.iter().next().expect("only two are free");
        log.extents.get_mut(first).is_short = true;
        assert!(log.reserve_privileged(1000).is_err());
        log.reserve_to_move(1000).unwrap();
        log.extents.get_mut(first).is_short = false;
        log.reserve_privileged(1000).unwrap();
    }

    #[test]
    fn what_was_promised_fits_a_full_log() {
        // Deletes and moved records take all other room, in either order.
        const PROMISED: usize = 200;
        let parts = RecordParts::new(Kind::Chunk, b"", &[]);
        for moves_first in [true, false] {
            let (mut log, mut records) = (log(8), Vec::new());
            while log.reserve(1000).is_ok() {
                records.push(log.append_with(&parts, 900, |_| {}));
            }
            assert!(log.promise(PROMISED));
            // Each extent keeps half of its records, so that none is freed.
            let mut to_move = records.iter().step_by(2);
            for moves in [moves_first, !moves_first] {
                while !moves && log.reserve_privileged(500).is_ok() {
                    fill(&mut log, 400, 500);
                }
                while moves && log.relocate(*to_move.next().expect("a record"), 0).is_ok() {}
            }
            log.redeem(PROMISED);
            fill(&mut log, 100, PROMISED);
        }
    }

    #[test]
    fn the_limit_is_changed_while_running() {
        // Below what is in use nothing more can be reserved; raised again, it can.
        let mut log = log(40);
        log.reserve(10 * EXTENT).unwrap();
        fill(&mut log, 900, 10 * EXTENT);
        log.set_limit(5 * EXTENT as u64);
        assert!(log.reserve(EXTENT).is_err());
        log.set_limit(u64::MAX);
        log.reserve(EXTENT).unwrap();
    }

    #[test]
    fn impossible_logs_are_refused_with_the_facts() {
        // Odd extent sizes, too little and too much capacity.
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

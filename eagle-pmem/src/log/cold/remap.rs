//! Switches the addresses of an *extent* (the log's unit of allocation) between the pool's file and
//! anonymous memory.
//!
//! An extent maps the file after a start, and once it is *cold*: not in memory. It gets anonymous
//! memory when it is opened again, because a store to a page of the file would first read it.
//!
//! Each stretch of one kind is a mapping, and the process has a [limit](MappingLimit) on those. So
//! extents switch as a whole, which lets the kernel merge neighbours. When mappings get scarce,
//! stretches may still grow, but no new one begins. An extent is then reused as it is, and the
//! others become cold in another order.

use crate::log::Log;
use crate::log::pin::{ExtentChange, ON_DISK};
use crate::mapping::{MappingLimit, PROCESS_MAPPINGS, page_bytes};
use std::ops::Range;

/// The percentage of the limit up to which new stretches begin. Those of the file have priority,
/// because they free memory.
const ANONYMOUS_PERCENT_MAX: u64 = 60;
const FILE_PERCENT_MAX: u64 = 80;
/// Moved pages are a mapping of their own, and only save time.
const MOVED_PERCENT_MAX: u64 = 25;

/// The extents that map the file.
pub(in crate::log) struct FileMappedExtents {
    /// By index. Extents beyond the end never did.
    flags: Vec<bool>,
    limit: &'static MappingLimit,
}

impl FileMappedExtents {
    /// The first `count` extents.
    pub(in crate::log) fn new(count: usize) -> Self {
        Self { flags: vec![true; count], limit: &PROCESS_MAPPINGS }
    }

    pub(in crate::log) fn contains(&self, index: u32) -> bool {
        self.flags.get(index as usize).is_some_and(|flag| *flag)
    }

    /// Whether these extents extend a stretch of the given kind, or may begin a new one.
    fn may_switch(&self, indexes: &Range<u32>, to_file: bool) -> bool {
        let mut near = indexes.start.saturating_sub(1)..=indexes.end;
        let percent = if to_file { FILE_PERCENT_MAX } else { ANONYMOUS_PERCENT_MAX };
        indexes.start == 0
            || near.any(|index| self.contains(index) == to_file)
            || self.limit.allows_split(percent)
    }

    fn set(&mut self, indexes: &Range<u32>, maps_file: bool) {
        self.flags.resize(self.flags.len().max(indexes.end as usize), false);
        self.flags[indexes.start as usize..indexes.end as usize].fill(maps_file);
    }
}

impl Log {
    /// Replaces the memory of extents by the file, which must have the same bytes. Returns false,
    /// with nothing changed, if they have references or mappings are too scarce.
    pub(in crate::log) fn map_extents_to_file(&mut self, indexes: &Range<u32>) -> bool {
        let (mut bytes, page) = (self.byte_range(indexes), page_bytes() as u64);
        // With pages above 8 KiB neighbours share one, which would keep their mappings apart.
        if indexes.start > 0 && self.cold.is_on_disk(indexes.start - 1) {
            bytes.start -= bytes.start % page;
        }
        if self.cold.is_on_disk(indexes.end) {
            bytes.end = bytes.end.next_multiple_of(page);
        }
        let is_mapped = self.allows(ExtentChange::MapFile, &bytes)
            && self.file_mapped.may_switch(indexes, true)
            && self.remap_to_file(bytes).is_ok();
        if is_mapped {
            self.pins.set(indexes, ON_DISK);
            self.file_mapped.set(indexes, true);
        }
        is_mapped
    }

    /// Prepares extents that are being opened for stores: with anonymous memory, if possible.
    pub(in crate::log) fn map_extents_for_appends(&mut self, indexes: &Range<u32>) {
        if let Some(file) = self.file.as_ref().filter(|_| self.domain.is_dax()) {
            // What the file has grown by since its opening was just written.
            let Range { start, end } = self.byte_range(indexes);
            self.prepare_overwrite(start..file.bytes().clamp(start, end));
        }
        if !indexes.clone().any(|index| self.file_mapped.contains(index)) {
            return;
        }
        let bytes = self.byte_range(indexes);
        // The file may end within the last extent that maps it.
        let may_switch = indexes.end as usize >= self.file_mapped.flags.len()
            || match bytes.start.is_multiple_of(page_bytes() as u64) {
                true => self.file_mapped.may_switch(indexes, false),
                false => self.file_mapped.limit.allows_split(ANONYMOUS_PERCENT_MAX),
            };
        if may_switch && self.remap_to_anonymous(bytes.clone()) {
            self.file_mapped.set(indexes, false);
        } else {
            // Appends then wait for the disk once, and not for each page.
            self.mapping.read_ahead(bytes.clone());
            self.prepare_overwrite(bytes);
            self.cold.count_stall();
        }
    }

    /// Gives an extent that is being opened the pages of a freed one, whose place in the file is
    /// only reusable after two syncs. That saves faulting in and zeroing new pages. The old records
    /// in them fail their checksums, which are seeded with offset and sequence number.
    pub(in crate::log) fn reuse_freed_pages(&mut self, opened: u32) -> bool {
        let freed = self.durability.as_ref().and_then(|sync| sync.freed_extents.with_spare_pages());
        let is_moved = freed.is_some_and(|freed| {
            self.file.is_some()
                && !self.file_mapped.contains(freed)
                && self.file_mapped.limit.allows_split(MOVED_PERCENT_MAX)
                && self.move_pages(freed, opened)
        });
        if is_moved && let Some(sync) = &mut self.durability {
            sync.freed_extents.take_spare_pages();
        }
        is_moved
    }

    /// Gives anonymous memory to holes of the file, which read as zeros anyway.
    pub(in crate::log) fn unmap_holes(&mut self, holes: Vec<Range<u64>>) {
        for hole in holes {
            if self.file_mapped.limit.allows_split(ANONYMOUS_PERCENT_MAX) {
                self.remap_to_anonymous(hole);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{LogConfig, PoolFile, PoolOffset, RecordKind, RecordParts, Superblock};
    use std::os::unix::fs::FileExt;

    const EXTENTS: usize = 200;
    /// One record fills an extent.
    const VALUE_BYTES: usize = 60_000;

    /// Writes and syncs until the freed extents are reusable.
    fn sync(log: &mut Log) {
        for _ in 0..4 {
            let commit = log.commit();
            let (position, ranges) = (commit.position, commit.ranges.to_vec());
            for range in ranges {
                let file = log.file().unwrap().file();
                file.write_all_at(log.bytes(range.clone()), range.start).unwrap();
            }
            log.finish_write(position);
            while log.release_memory() {}
            let ticket = log.begin_sync();
            log.end_sync(ticket);
        }
    }

    fn append(log: &mut Log, byte: u8) -> PoolOffset {
        log.reserve(VALUE_BYTES + 100).unwrap();
        let parts = RecordParts::new(RecordKind::String, b"key", &[]);
        log.append_with(&parts, VALUE_BYTES, |value| value.fill(byte))
    }

    /// The number of mappings within the pool.
    fn count_mappings(log: &Log) -> usize {
        let base = log.mapping.base().addr();
        let maps = std::fs::read_to_string("/proc/self/maps").unwrap();
        let start = |line: &str| usize::from_str_radix(line.split('-').next()?, 16).ok();
        let is_within = |start: &usize| (base..base + log.mapping.len()).contains(start);
        maps.lines().filter_map(start).filter(is_within).count()
    }

    fn open_log(dir: &std::path::Path) -> Log {
        let file = PoolFile::create(&dir.join("pool"), &Superblock::sample()).unwrap();
        let (mut log, mut scan) = Log::from_file(file, LogConfig::new(5, 64 << 20), None).unwrap();
        assert!(log.scan_next(&mut scan).is_none());
        log.end_scan(scan);
        sync(&mut log);
        log
    }

    /// Makes a pool cold, and replaces the record of each `step`th extent. Returns the number of
    /// mappings and stalls then. It has few mappings before that, and once it is cold again.
    fn reuse_cold_extents(step: usize, limit: &'static MappingLimit) -> (usize, u64) {
        let dir = tempfile::tempdir().unwrap();
        let mut log = open_log(dir.path());
        log.file_mapped.limit = limit;
        let make_all_cold = |log: &mut Log| {
            sync(log);
            let ids: Vec<_> = log.extents().map(|(id, _)| id).collect();
            ids.into_iter().for_each(|id| _ = log.make_cold(id));
            assert!(count_mappings(log) < 12, "{} mappings", count_mappings(log));
        };
        let old: Vec<_> = (0..EXTENTS).map(|_| append(&mut log, 1)).collect();
        make_all_cold(&mut log);
        old.iter().step_by(step).for_each(|offset| log.mark_dead(*offset));
        sync(&mut log);
        assert!(count_mappings(&log) < 12, "freeing adds no mapping");
        let stalls = log.cold_stats().stalls;
        let new: Vec<_> = (0..EXTENTS / step).map(|_| append(&mut log, 2)).collect();
        let counts = (count_mappings(&log), log.cold_stats().stalls - stalls);
        make_all_cold(&mut log);
        assert!(new.iter().all(|offset| log.read(*offset).value() == [2; VALUE_BYTES]));
        counts
    }

    #[test]
    fn a_view_reads_from_the_file_what_has_left_memory() {
        // That needs a sync first. Afterwards the extents are reused.
        let dir = tempfile::tempdir().unwrap();
        let mut log = open_log(dir.path());
        let old: Vec<_> = (0..20).map(|_| append(&mut log, 1)).collect();
        // SAFETY: it reads only those records.
        let view = unsafe { log.read_only_view().into_log() };
        old.iter().for_each(|offset| log.mark_dead(*offset));
        assert!(!log.move_pinned_to_disk() && log.bytes_pinned_in_memory() > 1 << 20);
        sync(&mut log);
        while log.move_pinned_to_disk() {}
        assert!(log.bytes_pinned_in_memory() == 0 && log.bytes_pinned() > 1 << 20);
        assert!(old.iter().all(|offset| view.read(*offset).value() == [1; VALUE_BYTES]));
        // A later view does not pin them, so they could be reused while it unmaps them.
        let bytes = old[5].byte_offset()..old[6].byte_offset();
        // SAFETY: it reads nothing.
        let later = unsafe { log.read_only_view().into_log() };
        assert_eq!([view, later].map(|it| it.allows(ExtentChange::Unmap, &bytes)), [true, false]);
        sync(&mut log);
        let new: Vec<_> = (0..EXTENTS).map(|_| append(&mut log, 2)).collect();
        assert!(new.iter().any(|offset| log.extent_of(*offset) == log.extent_of(old[5])));
        assert!(new.iter().all(|offset| log.read(*offset).value() == [2; VALUE_BYTES]));
    }

    #[test]
    fn only_synced_extents_leave_memory_before_the_next_write() {
        // That write still needs the records of the others.
        let dir = tempfile::tempdir().unwrap();
        let mut log = open_log(dir.path());
        log.set_resident_limit(0);
        let mut all: Vec<_> = (0..20).map(|_| append(&mut log, 1)).collect();
        sync(&mut log);
        all.extend((0..5).map(|_| append(&mut log, 2)));
        all.iter().for_each(|offset| log.mark_dead(*offset));
        while log.release_memory() {}
        assert_eq!(log.bytes_unreleased(), 5 * log.extents.extent_bytes());
        assert!(all[20..].iter().all(|offset| log.read(*offset).value() == [2; VALUE_BYTES]));
        sync(&mut log);
        assert!(!log.has_pending_free() && log.bytes_unreleased() == 0);
    }

    #[test]
    fn freed_pages_move_to_the_next_extent_while_mappings_are_plenty() {
        // The first extent is synced. The second has a reader, and the write still needs the third.
        static LIMITS: [MappingLimit; 2] = [MappingLimit::new(1000), MappingLimit::new(1)];
        let mut probe = crate::mapping::PoolMapping::anonymous(1 << 20, false).unwrap();
        // SAFETY: it is not shared.
        let can_move = unsafe { probe.move_pages(&(4096..65_536), &(69_632..131_072)) };
        for (limit, moves) in LIMITS.iter().zip([can_move, false]) {
            let dir = tempfile::tempdir().unwrap();
            let mut log = open_log(dir.path());
            log.file_mapped.limit = limit;
            let old = [1, 2, 9, 9, 9].map(|byte| append(&mut log, byte));
            sync(&mut log);
            let (pinned, unwritten) =
                (log.pin_bytes(log.read(old[1]).value()), append(&mut log, 3));
            [old[0], old[1], unwritten].into_iter().for_each(|offset| log.mark_dead(offset));
            let found = [(); 3].map(|()| {
                let parts = RecordParts::new(RecordKind::String, b"key", &[]);
                let unfilled = log.append_with(&parts, VALUE_BYTES, |_| {});
                log.read(unfilled).value()[VALUE_BYTES / 2]
            });
            assert_eq!(found, [u8::from(moves), 0, 0]);
            log.pins.has_freed_in_batch = true;
            assert_eq!(log.read(unwritten).value(), [3; VALUE_BYTES]);
            assert_eq!(*pinned.unwrap(), [2; VALUE_BYTES]);
            sync(&mut log);
            assert!(!log.has_pending_free() && log.bytes_unreleased() == 0);
        }
    }

    #[test]
    fn adjacent_reused_extents_share_a_mapping() {
        // Their header pages do not keep them apart, unless the system's pages are larger.
        let (mappings, stalls) = reuse_cold_extents(1, &PROCESS_MAPPINGS);
        assert!(mappings < 12 || page_bytes() > 8 << 10, "{mappings} mappings");
        assert_eq!(stalls, 0);
    }

    #[test]
    fn scattered_reuse_stays_below_the_limit_on_mappings() {
        // Each second extent is reused, which would take 200 mappings.
        static LIMIT: MappingLimit = MappingLimit::new(100);
        let (mappings, stalls) = reuse_cold_extents(2, &LIMIT);
        assert!((50..75).contains(&mappings) && stalls > 50, "{mappings}, {stalls} stalls");
    }
}

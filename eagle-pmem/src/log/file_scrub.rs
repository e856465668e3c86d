//! The file scrub. A pool's file mirrors the log's memory at the same offsets, but is not read
//! again before the next startup. To detect damage earlier, it is read with direct I/O and compared
//! with memory.
//!
//! A *pool* is the file or memory that holds a shard's log. An *extent* is the log's unit of
//! allocation. It gets a new *sequence* number each time it is opened, and is *sealed* once it
//! takes no more records.
//!
//! ```text
//!  next_file_scrub_range ─▶ pages of one extent ─▶ the caller reads them ─▶ find_mismatch
//!                                     the next write has them again ◀─ repair_file ◀─┘
//! ```
//!
//! Only sealed, fully synced extents in memory are compared. Nothing changes one until it is
//! freed, which is checked when the read completes. The header, records and seal (end marker) are
//! compared; the bytes after them are left over from earlier uses, and differ between memory and
//! file. Memory is verified by its own scrub ([`Log::scrub`]), which reads through the page cache
//! where the file is mapped.

use super::Log;
use crate::domain::PersistenceDomain;
use crate::extent::{ExtentId, ExtentState};
use crate::layout::{ExtentHeader, PAGE_BYTES, RECORD_ALIGN, SEAL_BYTES};
use crate::mapping::fault;
use crate::offset::PoolOffset;
use std::ops::Range;

/// The position of a file scrub.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct FileScrubCursor {
    extent: u32,
    sequence: u64,
    next_offset: u64,
}

impl FileScrubCursor {
    /// The cursor at the start of the extent with this index.
    pub const fn at_extent(extent: u32) -> Self {
        Self { extent, sequence: 0, next_offset: 0 }
    }

    /// The index of the current extent.
    pub const fn extent(&self) -> u32 {
        self.extent
    }

    /// The sequence of the current extent, which distinguishes its uses.
    pub const fn sequence(&self) -> u64 {
        self.sequence
    }
}

impl Log {
    /// The next pages of the file to compare with memory, at most `bytes_max`. `None` at the end of
    /// a pass, after which the cursor restarts, or if there is nothing to compare.
    pub fn next_file_scrub_range(
        &self,
        cursor: &mut FileScrubCursor,
        bytes_max: u64,
    ) -> Option<Range<u64>> {
        let has_mirror = matches!(self.domain, PersistenceDomain::File) && self.is_recovered();
        while has_mirror && (cursor.extent as usize) < self.extents.len() {
            let id = ExtentId::from_index(cursor.extent);
            if cursor.next_offset == 0 {
                (cursor.sequence, cursor.next_offset) =
                    (self.extents.get(id).sequence, self.extents.start_offset(id));
            }
            let end = self.mirrored_end(id).next_multiple_of(PAGE_BYTES);
            if self.is_mirrored(id, cursor.sequence) && cursor.next_offset < end {
                let range = cursor.next_offset..end.min(cursor.next_offset + bytes_max);
                cursor.next_offset = range.end;
                return Some(range);
            }
            *cursor = FileScrubCursor { extent: cursor.extent + 1, ..FileScrubCursor::default() };
        }
        *cursor = FileScrubCursor::default();
        None
    }

    /// Whether the range that was requested last is still in use. The result of reading it counts
    /// only then.
    pub fn is_still_mirrored(&self, cursor: &FileScrubCursor) -> bool {
        self.is_mirrored(ExtentId::from_index(cursor.extent), cursor.sequence)
    }

    /// The offset of the first byte at which the file differs from memory. `bytes` is the file's
    /// content from `start`, as last requested.
    pub fn find_mismatch(&self, cursor: &FileScrubCursor, start: u64, bytes: &[u8]) -> Option<u64> {
        if !self.is_still_mirrored(cursor) {
            return None;
        }
        let end =
            self.mirrored_end(ExtentId::from_index(cursor.extent)).min(start + bytes.len() as u64);
        let memory = self.readable_prefix(start..end);
        let bytes = &bytes[..memory.len()];
        if memory == bytes {
            return None;
        }
        memory
            .iter()
            .zip(bytes)
            .position(|(memory, file)| memory != file)
            .map(|at| start + at as u64)
    }

    /// Has the pages that were requested last, from `start` on, written again by the next
    /// [`Log::begin_write`]. Returns false if memory cannot supply them. A record that is damaged
    /// there too then counts as [damaged](Log::is_damaged).
    pub fn repair_file(&mut self, cursor: &FileScrubCursor, start: u64) -> bool {
        let (id, pages) = (ExtentId::from_index(cursor.extent), start..cursor.next_offset);
        if !self.is_still_mirrored(cursor) {
            return false;
        }
        let all = self.extents.start_offset(id)..self.mirrored_end(id);
        self.forget_probes(&all);
        if self.file_mapped.contains(id.raw()) {
            // Otherwise the kernel could replace verified pages by those of the file.
            fault::copy_on_write(self.readable_prefix(pages.clone()));
        }
        if let Err(offset) = self.verify_pages(id, &pages) {
            offset.into_iter().for_each(|offset| self.suspect_damage(offset));
            return false;
        }
        // If the extent were freed before the write, its released memory would reach the file.
        let records = self.extents.records_start(id)..self.extents.records_end(id);
        let (Some(pin), Some(sync)) = (self.pin_bytes(self.bytes(records)), &mut self.durability)
        else {
            return false;
        };
        self.position.advance(RECORD_ALIGN as u64);
        sync.rewrites.push((self.position, pin));
        self.unwritten_ranges.push(pages);
        true
    }

    /// Verifies an extent in memory up to the end of these pages. The error has the first invalid
    /// record, unless that is the header or the seal.
    fn verify_pages(&self, id: ExtentId, pages: &Range<u64>) -> Result<(), Option<PoolOffset>> {
        let (start, end) = (self.extents.start_offset(id), self.extents.records_end(id));
        let mut at = self.extents.records_start(id);
        if pages.start == start {
            let header = self.try_bytes(start..at).and_then(<[u8]>::first_chunk).ok_or(None)?;
            ExtentHeader::parse(header).or(Err(None))?;
        }
        let limit = self.extents.records_limit(id) + SEAL_BYTES as u64;
        while at < pages.end && at <= end {
            let offset = PoolOffset::from_byte_offset(at);
            let invalid = (at < end).then_some(offset);
            let record = self.parse_readable(at..limit).or(Err(invalid))?;
            record.verify(&self.hasher, self.extents.get(id).seed, offset).or(Err(invalid))?;
            at += record.stored_bytes() as u64;
        }
        Ok(())
    }

    fn is_mirrored(&self, id: ExtentId, sequence: u64) -> bool {
        let extent = self.extents.get(id);
        extent.state == ExtentState::Sealed
            && extent.sequence == sequence
            && self.is_sealed_and_durable(extent)
            && !self.is_extent_cold(id)
    }

    /// The offset after an extent's seal.
    fn mirrored_end(&self, id: ExtentId) -> u64 {
        self.extents.records_end(id) + SEAL_BYTES as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{LogConfig, PoolOffset, RecordKind, RecordParts};

    const EXTENT: usize = 64 << 10;

    fn append(log: &mut Log, len: usize) -> PoolOffset {
        log.reserve(len + 100).unwrap();
        log.append_with(&RecordParts::new(RecordKind::String, b"key", &[]), len, |value| {
            value.fill(7);
        })
    }

    /// Commits and syncs until nothing is left to write.
    fn write(log: &mut Log, file: &mut Vec<u8>) {
        for _ in 0..8 {
            let commit = log.commit();
            let (position, ranges) = (commit.position, commit.ranges.to_vec());
            for range in ranges {
                file.resize(file.len().max(range.end as usize), 0);
                file[range.start as usize..range.end as usize].copy_from_slice(log.bytes(range));
            }
            log.finish_write(position);
            while log.release_memory() {}
            let mark = log.begin_sync();
            log.end_sync(mark);
        }
    }

    /// Runs a full pass. Returns the offsets at which the file differs, and the number of bytes
    /// compared.
    fn pass(log: &Log, file: &[u8]) -> (Vec<u64>, u64) {
        let (mut cursor, mut found, mut bytes) = (FileScrubCursor::default(), Vec::new(), 0);
        while let Some(range) = log.next_file_scrub_range(&mut cursor, 16 << 10) {
            bytes += range.end - range.start;
            found.extend(log.find_mismatch(
                &cursor,
                range.start,
                &file[range.start as usize..range.end as usize],
            ));
        }
        (found, bytes)
    }

    #[test]
    fn a_corrupt_byte_in_the_file_is_found_in_the_next_pass() {
        // With single extents and runs that are reused repeatedly, every byte up to the seal is
        // compared, without false positives. A flipped bit is found until its extent is freed.
        let config = LogConfig { extent_bytes: EXTENT, ..LogConfig::new(5, 64 << 20) };
        let mut file = vec![0; crate::layout::SUPERBLOCKS_BYTES];
        let (mut log, mut scan) = Log::from_image(&file, config, None).unwrap();
        assert!(log.scan_next(&mut scan).is_none());
        log.end_scan(scan);
        assert_eq!(pass(&log, &file), (vec![], 0), "nothing is settled");
        write(&mut log, &mut file);
        let mut rng = fastrand::Rng::with_seed(3);
        let mut alive = Vec::new();
        for round in 0..60 {
            let lens = (0..rng.usize(1..12))
                .map(|_| if rng.u8(0..9) == 0 { 150_000 } else { rng.usize(1..20_000) });
            alive.extend(lens.collect::<Vec<_>>().into_iter().map(|len| append(&mut log, len)));
            write(&mut log, &mut file);
            assert!(pass(&log, &file).0.is_empty(), "round {round}");
            while alive.len() > 25 {
                log.reserve(100).unwrap();
                log.delete(alive.swap_remove(rng.usize(..alive.len())));
            }
        }
        write(&mut log, &mut file);
        let is_sealed = |offset: &&PoolOffset| {
            log.extent(log.extent_of(**offset)).state() == ExtentState::Sealed
        };
        let record = *alive.iter().find(is_sealed).expect("most extents are sealed");
        let (byte, extent) = (record.byte_offset() + 9, log.extent_of(record));
        let all = pass(&log, &file).1;
        assert!(all >= log.extent(extent).bytes_used(), "{all} bytes");
        file[byte as usize] ^= 4;
        assert_eq!(pass(&log, &file), (vec![byte], all));
        alive.retain(|offset| log.extent_of(*offset) == extent);
        for offset in alive {
            log.reserve(100).unwrap();
            log.delete(offset);
        }
        assert!(pass(&log, &file).0.is_empty(), "the extent is freed");
    }

    #[test]
    fn only_intact_memory_repairs_the_file() {
        // The extent is freed before the write, which must still find its bytes.
        let config = LogConfig { extent_bytes: EXTENT, ..LogConfig::new(5, 64 << 20) };
        let mut file = vec![0; crate::layout::SUPERBLOCKS_BYTES];
        let (mut log, mut scan) = Log::from_image(&file, config, None).unwrap();
        assert!(log.scan_next(&mut scan).is_none());
        log.end_scan(scan);
        write(&mut log, &mut file);
        let records = [(); 3].map(|()| append(&mut log, 60_000));
        write(&mut log, &mut file);
        log.set_resident_limit(0);
        let mut cursor = FileScrubCursor::default();
        let pages = log.next_file_scrub_range(&mut cursor, EXTENT as u64).unwrap();
        assert!(log.repair_file(&cursor, pages.start));
        log.mark_dead(records[0]);
        while log.release_memory() {}
        log.commit_without_write(false);
        let (position, ranges) = log.begin_write();
        assert!(ranges[0] == pages && position > log.synced_position());
        assert!(log.bytes(pages.clone()) == &file[pages.start as usize..pages.end as usize]);
        log.finish_write(position);

        let pages = log.next_file_scrub_range(&mut cursor, EXTENT as u64).unwrap();
        let byte = records[1].byte_offset() + 50_000;
        log.mapping.bytes_mut(byte..byte + 1)[0] ^= 4;
        assert!(!log.repair_file(&cursor, pages.start));
        assert!(!log.has_unwritten_commits() && log.is_damaged(records[1]));
    }
}

//! The high-water mark of extent sequence numbers. Before a process opens any extent, it durably
//! records which sequences it may hand out, for the next recovery.
//!
//! An *extent* is the log's unit of allocation, and its *sequence* is the number that it gets each
//! time it is opened. The sequence seeds its records' checksums. A free extent has an *invalid*
//! header, whose magic number is zeroed and whose other fields can still be read.
//!
//! Otherwise two processes could use the same sequences, if a power loss between them loses the
//! headers of all newly opened extents. Leftover records of the first would then verify among those
//! of the second, and be taken for its latest appends. On persistent memory, headers are durable
//! before records, so no mark is needed.
//!
//! ```text
//!  a free extent, or space for one more page ─▶ an invalid header holds the mark ─▶ sync ─▶ serve
//!  neither ─▶ serve ─▶ an extent is freed or added ─▶ its header gets the mark before reuse
//! ```
//!
//! In the second case no extent is free, so none can be opened before the mark is written. The mark
//! therefore causes no failed writes on a full disk.

use super::Log;
use crate::extent::ExtentId;
use crate::layout::{ExtentHeader, PAGE_BYTES, RECORD_ALIGN};

/// The progress of writing the sequence mark.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum SequenceMark {
    /// Written, or not needed.
    #[default]
    Done,
    /// No extent is available for it yet.
    Pending,
    /// In the header of this extent, which is not reusable yet.
    Placed(u32),
}

impl Log {
    /// Writes the sequence mark, or ensures that no extent is opened before it is written.
    pub(super) fn write_sequence_mark(&mut self) {
        let id = self.extents.last_free().or_else(|| self.add_extent());
        if let Some(id) = id {
            self.invalidate_if_free(id);
        } else if let Some(sync) = &mut self.durability {
            sync.sequence_mark = SequenceMark::Pending;
            // Opens no extent beyond the allocated part of the file.
            self.extents.set_assume_space(false);
        }
    }

    /// Adds an extent, if the file has space for its header.
    pub(super) fn add_extent(&mut self) -> Option<ExtentId> {
        let start = self.backing_bytes();
        let has_space = self
            .file
            .as_ref()
            .is_none_or(|file| file.allocate_zeroed(start..start + PAGE_BYTES).is_ok());
        if has_space { self.extents.add_hole() } else { None }
    }

    /// Puts the pending sequence mark, if any, into this extent's header. The header was just
    /// invalidated, and the extent is not reusable until that is synced.
    pub(super) fn place_sequence_mark(&mut self, id: ExtentId) {
        let Some(sync) =
            self.durability.as_mut().filter(|sync| sync.sequence_mark == SequenceMark::Pending)
        else {
            return;
        };
        sync.sequence_mark = SequenceMark::Placed(id.raw());
        let former = ExtentHeader::parse_invalidated(self.header_bytes(id))
            .unwrap_or(self.extents.placeholder_header());
        self.write_invalidated(
            id,
            &ExtentHeader { sequence: self.extents.next_sequence() - 1, ..former },
        );
    }

    /// Makes newly grown extents usable: at once, or after one of them has received the sequence
    /// mark.
    pub(super) fn activate_growth(&mut self) {
        match (self.extents.first_growing_extent(), &mut self.durability) {
            (Some(index), Some(sync)) if sync.sequence_mark != SequenceMark::Done => {
                self.position.advance(RECORD_ALIGN as u64);
                // Queued like a freed extent, so that its header is written and synced first. It is
                // no part of a multi-extent run (`None`), and no record died in it (`u64::MAX`).
                let no_death = crate::Extent::FREE.first_death();
                sync.freed_extents.enqueue(index, None, no_death, self.position);
            }
            _ => self.extents.finish_growth(),
        }
    }

    /// Makes a freed extent reusable once its invalid header is synced, along with all extents that
    /// waited for the mark in it.
    pub(super) fn return_freed_extent(&mut self, index: u32) {
        let Some(sync) = &mut self.durability else {
            return;
        };
        if sync.sequence_mark == SequenceMark::Placed(index) {
            sync.sequence_mark = SequenceMark::Done;
            self.extents.set_assume_space(true);
        }
        let is_resident = sync.freed_extents.take_resident(index);
        if self.extents.first_growing_extent() == Some(index) {
            self.extents.finish_growth();
        } else if is_resident {
            self.extents.make_reusable_resident(index);
        } else {
            self.extents.make_reusable(index);
            if !self.domain.is_dax() {
                // Only the header's page is left.
                self.release_pages(self.byte_range(&(index..index + 1)));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{LogConfig, PoolOffset, RecordKind, RecordParts};

    const EXTENT: usize = 64 << 10;
    const EXTENTS: usize = 6;

    /// Opens a pool that cannot grow. Records with the key "dead" are treated as dead.
    fn open(file: &[u8]) -> (Log, Vec<u8>) {
        let config =
            LogConfig { extent_bytes: EXTENT, ..LogConfig::new(5, (EXTENTS * EXTENT) as u64) };
        let (mut log, mut scan) = Log::from_image(file, config, None).unwrap();
        let mut values = Vec::new();
        while let Some(found) = log.scan_next(&mut scan) {
            let (offset, version) = (found.offset, found.version);
            match found.record.key() {
                b"dead" => log.mark_recovered_dead(offset),
                _ => {
                    values.push(found.record.value()[0]);
                    log.mark_recovered_live(offset, version);
                }
            }
        }
        assert_eq!(log.end_scan(scan).0.damage, []);
        (log, values)
    }

    fn append(log: &mut Log, key: &[u8], value: u8, len: usize) -> PoolOffset {
        log.append_with(&RecordParts::new(RecordKind::String, key, &[]), len, |bytes| {
            bytes.fill(value);
        })
    }

    fn write(log: &mut Log, file: &mut Vec<u8>) {
        let commit = log.commit();
        let (position, ranges) = (commit.position, commit.ranges.to_vec());
        for range in ranges {
            file.resize(file.len().max(range.end as usize), 0);
            file[range.start as usize..range.end as usize]
                .copy_from_slice(log.bytes(range.clone()));
        }
        log.finish_write(position);
        while log.release_memory() {}
    }

    /// Commits and syncs until the extents that were free at opening are clean.
    fn settle(log: &mut Log, file: &mut Vec<u8>) {
        for _ in 0..8 {
            write(log, file);
            let mark = log.begin_sync();
            log.end_sync(mark);
        }
        assert!(log.is_recovered());
    }

    #[test]
    fn lost_records_do_not_reappear_in_a_full_pool() {
        // All extents are in use when the pool is opened, and one has only dead records. That one
        // is reused, and a power loss drops its header but not its records. The next append lands
        // where those records started, and none of them may reappear after it.
        let (mut log, _) = open(&[0; crate::layout::SUPERBLOCKS_BYTES]);
        let mut file = vec![0; crate::layout::SUPERBLOCKS_BYTES];
        settle(&mut log, &mut file);
        for nth in 0..EXTENTS as u8 {
            append(&mut log, if nth == 2 { b"dead" } else { b"live" }, nth, 60_000);
        }
        write(&mut log, &mut file);
        let mark = log.begin_sync();
        log.end_sync(mark);

        let (mut log, values) = open(&file);
        assert_eq!(values.len(), EXTENTS - 1);
        settle(&mut log, &mut file);
        let durable = file.clone();
        let lost = [1, 2, 3].map(|value| append(&mut log, b"lost", 100 + value, 5000));
        write(&mut log, &mut file);
        let start = log.extents.start_offset(log.extent_of(lost[0])) as usize;
        assert_eq!(log.extents.in_use(), EXTENTS);
        file[start..start + 512].copy_from_slice(&durable[start..start + 512]);

        let (mut log, values) = open(&file);
        assert!(values.len() == EXTENTS - 1 && values.iter().all(|value| *value < 100));
        settle(&mut log, &mut file);
        assert_eq!(append(&mut log, b"next", 99, 5000), lost[0]);
        write(&mut log, &mut file);
        let (_, values) = open(&file);
        assert_eq!(values.iter().filter(|value| **value > 99).count(), 0, "{values:?}");
        assert!(values.contains(&99));
    }
}

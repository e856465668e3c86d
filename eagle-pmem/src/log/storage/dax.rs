//! The log on persistent memory (DAX), whose mapping is the backing store itself.
//!
//! On persistent memory, a commit itself writes, syncs and invalidates. As with a file, records may
//! reach the backing store partly and in any order before the commit's *drain*, its wait for the
//! flushed cache lines. Headers may not: each is drained before anything else of its extent is
//! stored ([`Log::write_header`]), so finding an extent proves that all earlier ones were written
//! too.
//!
//! Invariant: an extent has its space and is mapped before it is opened.

use crate::domain::{DaxMode, PersistenceDomain, PmemStats, PowerProtection, StreamedLines};
use crate::error::PoolError;
use crate::layout::extent_header;
use crate::log::{AppendTarget, Log};
use crate::mapping::SharedMapMode;
use std::ops::Range;

impl Log {
    /// What it has written to persistent memory since it was opened.
    pub const fn pmem_stats(&self) -> PmemStats {
        self.pmem_writes.stats
    }

    /// Leaves a pool on persistent memory as a crash would now: all complete groups of records are
    /// durable, and an open one stays incomplete. Later changes only reach the process's memory.
    ///
    /// # Panics
    /// If the pool cannot be mapped again. The end of the process has the same effect on it.
    pub fn detach_from_pmem(&mut self) {
        if !matches!(self.domain, PersistenceDomain::Dax(_)) {
            return;
        }
        let cursors = self.append_cursors;
        self.checksum_pending(AppendTarget::Appended);
        self.checksum_pending(AppendTarget::Compacted);
        self.persist_dirty_ranges();
        // The end of the open group changes its last record, which then needs a new checksum.
        self.append_cursors = cursors;
        if std::mem::replace(&mut self.dax_sharing, SharedMapMode::Detached)
            != SharedMapMode::Detached
        {
            self.map_growth(0..self.mapping.shared_len()).expect("a private mapping of the pool");
        }
    }

    /// Maps the file of a log that was just created, except for these holes on a tmpfs.
    pub(in crate::log) fn map_dax_file(
        &mut self,
        mode: DaxMode,
        holes: &[Range<u64>],
    ) -> Result<(), PoolError> {
        if mode.protection == PowerProtection::Emulated {
            self.dax_sharing = SharedMapMode::Plain;
        }
        self.map_growth(0..self.backing_bytes_allocated)?;
        self.extents.register_holes(holes);
        if self.file.as_ref().is_some_and(|file| crate::filesystem::is_on_tmpfs(file.file())) {
            self.unmap_holes(holes.to_vec());
        }
        self.check_free_space();
        Ok(())
    }

    /// Fills those of the file's holes that are in extents with records, because recovery may
    /// write a seal there. A pool that was used as an ordinary file has such holes.
    pub(in crate::log) fn fill_recovered_holes(
        &mut self,
        holes: Vec<Range<u64>>,
    ) -> Result<(), PoolError> {
        for hole in holes {
            if let Some(file) = &self.file
                && self.extents.was_opened_as_hole(self.extents.index_of(hole.start))
            {
                match file.fill_for_dax(std::slice::from_ref(&hole)) {
                    Err(source) if hole.end > file.bytes() => return Err(file.fill_error(source)),
                    // A full volume must not prevent the start. The hole may be the unused end of
                    // a run, which is never written.
                    _ => self.map_growth(hole)?,
                }
            }
        }
        Ok(())
    }

    /// Allocates `count` extents synchronously: first holes, then new ones.
    pub(super) fn grow_dax_now(&mut self, mut count: usize) -> bool {
        while count > 0
            && let Some(holes) = self.extents.take_holes_to_fill(count)
        {
            if !self.fill_and_map(
                self.byte_range(&holes),
                &self.extents.punchable_ranges(holes.clone()),
            ) {
                self.extents.mark_as_holes(holes);
                return false;
            }
            count -= holes.len();
            holes.for_each(|index| self.extents.make_reusable(index));
        }
        let has_grown = count == 0
            || self
                .extents
                .urgent_growth(count)
                .is_some_and(|new| self.fill_and_map(new.clone(), &[new]));
        if has_grown {
            self.extents.finish_urgent_growth(count);
        }
        has_grown
    }

    fn fill_and_map(&mut self, extents: Range<u64>, zeroed: &[Range<u64>]) -> bool {
        let is_done = self.has_space_to_grow(&extents)
            && self.file.as_ref().is_none_or(|file| file.fill_for_dax(zeroed).is_ok())
            && self.map_growth(extents).is_ok();
        // Admission must not count on further growth that may fail.
        if is_done {
            self.check_free_space();
        } else {
            self.extents.set_low_on_space(true);
        }
        is_done
    }

    /// Maps a part of the file, on persistent memory.
    pub(super) fn map_growth(&mut self, range: Range<u64>) -> Result<(), PoolError> {
        if let (Some(file), true) = (&self.file, self.domain.is_dax()) {
            let path = file.path().to_owned();
            let to_error =
                |source| PoolError::File { path: path.clone(), operation: "map", source };
            let len = file.file().metadata().map_err(to_error)?.len();
            if len < range.end {
                return Err(to_error(std::io::ErrorKind::UnexpectedEof.into()));
            }
            self.remap_to_file(range).map_err(to_error)?;
        }
        Ok(())
    }

    /// Registers the result of [`StreamedLines::copy`] into a new record.
    #[inline(always)]
    pub(in crate::log) fn add_streamed(&mut self, lines: Option<StreamedLines>) {
        if let Some(lines) = lines {
            self.pmem_writes.add(&mut self.domain, &self.mapping, lines);
        }
    }

    /// Makes the commit durable, and advances the freed extents accordingly. Any writes that this
    /// triggers belong to the next commit.
    pub(in crate::log) fn commit_dax(&mut self) {
        self.persist_dirty_ranges();
        debug_assert!(!self.pmem_writes.has_streamed_lines(), "each is in a dirty range");
        self.finish_write(self.position);
        while self.release_freed_memory() {}
        let ticket = self.begin_sync();
        self.end_sync(ticket);
    }

    fn persist_dirty_ranges(&mut self) {
        for range in &self.dirty_ranges {
            self.pmem_writes.flush(&mut self.domain, &self.mapping, range.clone());
        }
        self.drain();
    }

    /// Durably writes an extent header on persistent memory. The first word is stored last, which
    /// makes the write atomic.
    pub(in crate::log) fn write_header_dax(
        &mut self,
        start: u64,
        header: &[u8; extent_header::BYTES],
    ) {
        let (word, rest) = header.split_at(extent_header::POOL_ID);
        self.clear_magic_dax(start);
        self.persist(start + extent_header::POOL_ID as u64, rest);
        self.persist(start, word);
    }

    /// Durably clears the magic of the header at `start`.
    pub(super) fn clear_magic_dax(&mut self, start: u64) {
        let word = [0; extent_header::POOL_ID];
        if self.mapping.bytes(start..start + word.len() as u64) != word {
            self.persist(start, &word);
        }
    }

    /// Stores bytes on persistent memory and waits until they are durable.
    fn persist(&mut self, at: u64, bytes: &[u8]) {
        let range = at..at + bytes.len() as u64;
        self.mapping.bytes_mut(range.clone()).copy_from_slice(bytes);
        self.pmem_writes.flush(&mut self.domain, &self.mapping, range);
        self.drain();
    }

    /// Waits until all flushed bytes are durable.
    fn drain(&mut self) {
        let pool = self.mapping.bytes(0..self.backing_bytes());
        self.pmem_writes.drain(&mut self.domain, pool);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        LogConfig, MapMode, PoolFile, PoolOffset, RecordKind, RecordParts, RecoveryScan, Superblock,
    };
    use std::path::Path;

    /// Opens or creates a pool on emulated persistent memory. Returns its log and all its values.
    fn open(path: &Path) -> (Log, Vec<Vec<u8>>) {
        let file = PoolFile::open(path).or_else(|_| PoolFile::create(path, &Superblock::sample()));
        let config = LogConfig { map_mode: MapMode::EmulatedDax, ..LogConfig::new(0, 32 << 20) };
        let (mut log, mut scan) = Log::from_file(file.unwrap(), config, None).unwrap();
        let values = std::iter::from_fn(|| next(&mut log, &mut scan)).collect();
        assert_eq!(log.end_scan(scan).0.damage, []);
        while !log.is_recovered() {
            log.commit();
        }
        (log, values)
    }

    fn append(log: &mut Log, value: &[u8]) -> PoolOffset {
        log.reserve(value.len() + 100).unwrap();
        log.append(&RecordParts::new(RecordKind::String, b"key", &[value]))
    }

    fn next(log: &mut Log, scan: &mut RecoveryScan) -> Option<Vec<u8>> {
        let found = log.scan_next(scan)?;
        let (offset, version, value) = (found.offset, found.version, found.record.value().to_vec());
        log.mark_recovered_live(offset, version);
        Some(value)
    }

    #[test]
    fn dax_stores_reach_the_file_as_it_grows() {
        // Without any file write, records that exceed the file's initial size, both single and in
        // runs, are there after reopening. Background growth maps new bytes only if the file has
        // them.
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("shard-00.pool");
        let (mut log, none) = open(&path);
        assert!(none.is_empty() && log.commits_synchronously());
        let values: Vec<Vec<u8>> =
            (0..300).map(|i| vec![i as u8; if i % 9 == 0 { 200_000 } else { 20_000 }]).collect();
        for value in &values {
            append(&mut log, value);
            log.commit();
        }
        let len = std::fs::metadata(&path).unwrap().len();
        assert!(len > 8192 + (10 << 20) && len == log.backing_bytes().next_multiple_of(2 << 20));
        while log.next_growth().is_none() {
            log.reserve(60_000).unwrap();
            log.append_with(&RecordParts::new(RecordKind::Chunk, b"", &[]), 60_000, |value| {
                value.fill(1);
            });
        }
        assert!(log.finish_growth().is_err(), "the file is as long as before");
        let range = log.next_growth().expect("another is tried");
        log.file().unwrap().extend(range[0].clone()).unwrap();
        log.finish_growth().unwrap();
        assert_eq!(log.backing_bytes(), range[0].end);
        drop(log);
        let (_, found) = open(&path);
        assert!(found.starts_with(&values));
    }

    #[test]
    fn streamed_records_have_their_checksums_and_need_few_flushes() {
        // Values of each alignment, in one piece or two, of which some are replaced in place.
        let dir = tempfile::tempdir().unwrap();
        let (mut log, _) = open(&dir.path().join("pool"));
        let bytes: Vec<u8> = (0..5000_u32).map(|nth| (nth % 251) as u8).collect();
        for len in 4000..4130 {
            log.reserve(20_000).unwrap();
            log.begin_merged_group(20_000);
            let pieces = [&bytes[..len / 2], &bytes[len / 2..len]];
            let parts = RecordParts::new(RecordKind::String, b"key", &pieces);
            let first = log.append(&RecordParts { value: &[&bytes[1..=len]], ..parts });
            let second = log.append(&parts);
            let is_replaced = len % 10 == 0 && log.overwrite_in_group(first, &parts);
            log.end_group();
            log.commit();
            assert_eq!(log.read(first).value(), &bytes[usize::from(!is_replaced)..][..len]);
            assert_eq!(log.read(second).value(), &bytes[..len]);
            assert!(log.verify(first).is_ok() && log.verify(second).is_ok());
        }
        let stats = log.pmem_stats();
        assert_eq!(stats.streamed_lines > 5 * stats.flushed_lines, cfg!(target_arch = "x86_64"));
    }

    #[test]
    fn a_detached_pool_keeps_only_what_preceded_the_open_group() {
        // The process itself still sees all records, also in space that it has added since.
        let dir = tempfile::tempdir().unwrap();
        let (mut log, _) = open(&dir.path().join("pool"));
        append(&mut log, b"uncommitted");
        log.begin_unbounded_group();
        let mut later: Vec<_> = (0..10).map(|_| append(&mut log, &[1; 30_000])).collect();
        log.detach_from_pmem();
        log.end_group();
        later.extend((0..80).map(|_| append(&mut log, &[2; 30_000])));
        log.commit();
        assert!(later.iter().all(|offset| log.verify(*offset).is_ok()));
        drop(log);
        assert_eq!(open(&dir.path().join("pool")).1, [b"uncommitted"]);
    }
}

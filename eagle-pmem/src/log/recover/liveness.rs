//! The shard's side of a recovery: marking the returned records live or dead, and comparing their
//! versions.
//!
//! A record's *version* is its number in the order of appends. An *extent* is the log's unit of
//! allocation, and a record's *ordinal* is its index in its extent.
//!
//! A record that was marked live stays so until it is marked superseded. Most records have no
//! explicit version: it is their extent's base plus their ordinal. The ordinals are re-read on
//! demand, once per extent.

use super::reader::{ExtentReader, ReadStep};
use super::{Log, RecoveryScan};
use crate::extent::ExtentId;
use crate::offset::PoolOffset;
use crate::record::RecordKind;
use std::collections::HashMap;

/// The number of extents whose ordinals are kept. They are needed for one extent after another.
const ORDINAL_TABLES_MAX: usize = 16;

impl Log {
    /// Whether the checkpoint covers this record, so that the scan does not return it.
    #[inline]
    pub fn is_checkpointed(&self, scan: &RecoveryScan, offset: PoolOffset) -> bool {
        let (byte, ends) = (offset.byte_offset(), &scan.checkpointed_ends);
        ends.get(self.extents.index_of(byte) as usize).is_some_and(|end| byte < *end)
    }

    /// Marks a recovered record with this version as live, as far as the scan has got.
    pub fn mark_recovered_live(&mut self, offset: PoolOffset, version: u64) {
        let record = self.read(offset);
        let (len, is_tombstone) = (record.stored_bytes(), record.kind() == RecordKind::Tombstone);
        let id = self.extent_of(offset);
        self.extents.get_mut(id).live_bytes += len as u64;
        self.bytes_live += len as u64;
        if is_tombstone {
            self.count_tombstone(&self.location_of(offset), len, Some(version));
        }
    }

    /// Marks a recovered record as dead. It must not have been marked live.
    pub fn mark_recovered_dead(&mut self, offset: PoolOffset) {
        self.account_recovered_death(offset);
    }

    /// Marks a record as dead that was marked live before.
    pub fn mark_recovered_superseded(&mut self, offset: PoolOffset) {
        let len = self.account_recovered_death(offset);
        let id = self.extent_of(offset);
        self.extents.get_mut(id).live_bytes -= len;
        self.bytes_live -= len;
    }

    /// Whether the record just returned, with this version, is newer than an earlier one.
    pub fn is_newer(&self, scan: &mut RecoveryScan, version: u64, than: PoolOffset) -> bool {
        scan.is_in_order(self) || self.is_older(scan, than, version)
    }

    /// Whether a recovered record is older than this version.
    pub fn is_older(&self, scan: &mut RecoveryScan, offset: PoolOffset, version: u64) -> bool {
        if let Some(other) = self.read(offset).version() {
            return version > other;
        }
        let id = self.extent_of(offset);
        let extent = self.extents.get(id);
        if version < extent.version_base {
            return false;
        }
        version >= extent.version_base + extent.record_count
            || version > self.implicit_version(scan, id, offset)
    }

    /// The version of a recovered record.
    pub fn recovered_version(&self, scan: &mut RecoveryScan, offset: PoolOffset) -> u64 {
        self.read(offset)
            .version()
            .unwrap_or_else(|| self.implicit_version(scan, self.extent_of(offset), offset))
    }

    /// The version of a record without an explicit one: its extent's base plus its ordinal.
    fn implicit_version(&self, scan: &mut RecoveryScan, id: ExtentId, offset: PoolOffset) -> u64 {
        let is_full = self.unmaps_read_pages() && scan.ordinals.len() >= ORDINAL_TABLES_MAX;
        if is_full && !scan.ordinals.contains_key(&id) {
            scan.ordinals.clear();
        }
        let checkpointed = scan.checkpointed.get(&id).map(|it| (it.used_bytes, it.record_count));
        let ordinals = scan.ordinals.entry(id).or_insert_with(|| {
            let (used, covered) = (self.extents.get(id).used_bytes, checkpointed.unwrap_or((0, 0)));
            let records = self.extents.records_start(id)..self.extents.records_end(id);
            self.read_bytes_ahead(records.clone());
            let mut ordinals = HashMap::from_iter(self.checkpointed_versions(id, covered));
            // All `used` bytes must be valid, and no more are read. The versions are the scan's.
            let mut reader = ExtentReader::new(self, id, Some(used), Some(used))
                .skip_checkpointed(covered.0, covered.1);
            loop {
                match reader.read_next(self) {
                    ReadStep::Record { offset, version } => {
                        ordinals.insert(offset.raw(), version);
                    }
                    ReadStep::Gap { .. } => {}
                    ReadStep::ExtentEnd(_) => break,
                }
            }
            self.track_read(records);
            ordinals
        });
        ordinals.get(&offset.raw()).copied().unwrap_or(0)
    }

    /// The offsets and versions of the records that a checkpoint covers, given their size and
    /// count. The first damaged gap counts as all that are missing. A reader would have to guess
    /// their number in an extent without a seal, and could place old records after newer ones.
    fn checkpointed_versions(&self, id: ExtentId, (bytes, count): (u64, u64)) -> Vec<(u64, u64)> {
        let base = self.extents.get(id).version_base;
        let mut reader = ExtentReader::new(self, id, Some(bytes), Some(bytes));
        let (mut versions, mut found, mut first_gap) = (Vec::new(), 0, None);
        loop {
            match reader.read_next(self) {
                ReadStep::Record { offset, .. } => {
                    versions.push((offset.raw(), base + found));
                    found += self.read_in_place(offset).ordinal_count();
                }
                ReadStep::Gap { .. } => first_gap = first_gap.or(Some(versions.len())),
                ReadStep::ExtentEnd(_) => break,
            }
        }
        let after_gap = versions.iter_mut().skip(first_gap.unwrap_or(usize::MAX));
        after_gap.for_each(|(_, version)| *version += count.saturating_sub(found));
        versions
    }
}

//! The planners for keys that a command reads without declaring them.
//!
//! A command that reads all keys, or all of a slot, cannot have them in memory at once. Its planner
//! does the work itself, as far as the records are in memory, and fetches the next ones. It keeps
//! its progress in [`PendingScans`], from where the handler takes the result. A write command
//! discards that progress, so the request must hold the lock on all keys.

use std::{cell::RefMut, ops::ControlFlow};

use eagle_pmem::{Log, PoolOffset};

use super::{FetchRequest, listing::KeyListing};
use crate::{
    dash::{Dash, DashCursor, EntryPos, IndexEntry},
    keyspace::{digest::PendingDigests, offset_of},
    shard::Shard,
    slot::SlotId,
};

impl Shard {
    /// Fetches the records of such keys.
    #[inline]
    pub(super) fn fetch_undeclared(&self, request: &FetchRequest<'_>) {
        if let Some(planner) = request.spec.keyspace_planner {
            request.with_call(|call| _ = planner(self, call));
        }
    }
}

/// A scan reads ahead at most this many bytes, as far as their sizes can be guessed.
const READ_AHEAD_BYTES: u64 = 1 << 20;
/// And at most about this many records.
const READ_AHEAD_RECORDS: usize = 1024;

/// The progress of the scans whose requests are waiting for the disk.
#[derive(Default)]
pub(crate) struct PendingScans {
    /// The shard's number of write commands when they were last continued.
    writes: u64,
    pub(crate) listings: Vec<KeyListing>,
    pub(crate) digests: PendingDigests,
}

/// What is left of one round's reads.
pub(crate) struct ReadAhead<'a> {
    log: &'a Log,
    bytes: u64,
    records: usize,
}

impl<'a> ReadAhead<'a> {
    pub(crate) fn new(log: &'a Log) -> Self {
        Self { log, bytes: READ_AHEAD_BYTES, records: READ_AHEAD_RECORDS }
    }

    /// Counts a record that is fetched.
    pub(crate) fn count(&mut self, offset: PoolOffset) {
        let known = self.log.try_read(offset).map(|record| record.stored_bytes() as u64);
        let bytes = known.unwrap_or_else(|| self.log.mean_record_bytes(offset));
        (self.bytes, self.records) =
            (self.bytes.saturating_sub(bytes), self.records.saturating_sub(1));
    }

    pub(crate) fn is_spent(&self) -> bool {
        self.bytes == 0 || self.records == 0
    }
}

/// A scan of a hash table that may be continued later.
#[derive(Clone, Copy)]
pub(crate) struct TableScan<'a> {
    pub(crate) table: &'a Dash,
    /// If set, only the part of the table that has this slot.
    pub(crate) slot: Option<SlotId>,
    /// Whether the records' patches, which hold the recent changes of small collections, are needed
    /// too.
    pub(crate) with_patches: bool,
}

impl TableScan<'_> {
    /// Replaces `entries` with those of a bucket. Returns the next cursor.
    fn bucket(
        &self,
        at: DashCursor,
        entries: &mut Vec<(EntryPos, IndexEntry)>,
    ) -> Option<DashCursor> {
        entries.clear();
        let emit = |entry, pos| entries.push((pos, entry));
        match self.slot {
            Some(slot) => {
                self.table.scan_slot(slot, Some(at).filter(|at| *at != DashCursor::START), emit)
            }
            None => Some(self.table.scan(at, emit)).filter(|next| *next != DashCursor::START),
        }
    }
}

/// A bucket of a scan, whose records are in memory.
pub(crate) struct ScannedBucket<'b> {
    /// If the table has shrunk during the scan, the bucket may have entries from before this.
    pub(crate) start: DashCursor,
    pub(crate) entries: &'b [(EntryPos, IndexEntry)],
    /// The cursor of the next bucket, if there is one.
    pub(crate) next: Option<DashCursor>,
}

impl Shard {
    /// The scans in progress, except those that a write may have made wrong.
    pub(crate) fn pending_scans(&self) -> RefMut<'_, PendingScans> {
        let mut scans = self.pending_scans.borrow_mut();
        if std::mem::replace(&mut scans.writes, self.stats.writes) != self.stats.writes {
            scans.listings.retain(KeyListing::tolerates_writes);
            scans.digests = PendingDigests::default();
        }
        scans
    }

    /// Passes the buckets from `cursor` on to `visit` and advances it, until `visit` breaks or a
    /// record is not in memory. Then it fetches the next records. `cursor` is `None` at the end.
    pub(crate) fn continue_scan(
        &self,
        scan: TableScan<'_>,
        cursor: &mut Option<DashCursor>,
        mut visit: impl FnMut(ScannedBucket<'_>) -> ControlFlow<()>,
    ) {
        let mut entries = Vec::new();
        let is_in_memory = |(_, entry): &(EntryPos, IndexEntry)| match scan.with_patches {
            true => self.is_entry_in_memory(*entry),
            false => self.log.try_read(offset_of(*entry)).is_some(),
        };
        while let Some(start) = *cursor {
            let next = scan.bucket(start, &mut entries);
            if !entries.iter().all(is_in_memory) {
                return self.read_ahead(scan, start);
            }
            if visit(ScannedBucket { start, entries: &entries, next }).is_break() {
                return;
            }
            *cursor = next;
        }
    }

    /// Fetches the buckets from a cursor on, as many as one round may.
    fn read_ahead(&self, scan: TableScan<'_>, start: DashCursor) {
        let (mut budget, mut entries, mut cursor) =
            (ReadAhead::new(&self.log), Vec::new(), Some(start));
        while let Some(at) = cursor.filter(|_| !budget.is_spent()) {
            cursor = scan.bucket(at, &mut entries);
            for offset in entries.iter().map(|(_, entry)| offset_of(*entry)) {
                budget.count(offset);
                if let Some(record) = self.log.fetch(offset).filter(|_| scan.with_patches) {
                    self.patches.fetch_for(record, |level| {
                        budget.count(level);
                        self.log.fetch(level)
                    });
                }
            }
        }
    }
}

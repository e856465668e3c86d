//! Fetches the records of a large value that are *cold*: only on disk ([`crate::tiering`]).
//!
//! A collection view with a [`ValueFetcher`] never reads a cold record. It requests the record and
//! acts as if the entry were absent. So a *planner* can run a command's read-only logic on such a
//! view. Its results are meaningless once a record was missing, but it runs again when the reads
//! have ended, and each such *round* gets further.

use std::cell::Cell;

use eagle_pmem::{Log, PoolOffset, Record, test_hooks::sizes};

use crate::{
    dash::{Dash, DashCursor},
    keyspace::offset_of,
};

/// What is done about a record that is not in memory.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FetchMode {
    Command,
    Background,
    NoReads,
}

/// Requests records, and notes whether one was missing.
pub(crate) struct ValueFetcher<'a> {
    log: &'a Log,
    mode: FetchMode,
    missing: Cell<usize>,
    has_failed: Cell<bool>,
}

impl<'a> ValueFetcher<'a> {
    /// For a planner: the current command waits for the missing records.
    pub(crate) fn for_command(log: &'a Log) -> Self {
        Self { log, mode: FetchMode::Command, missing: Cell::new(0), has_failed: Cell::new(false) }
    }

    /// For work in slices: the reads have low priority, and the caller tries again later.
    pub(crate) fn for_background(log: &'a Log) -> Self {
        Self { mode: FetchMode::Background, ..Self::for_command(log) }
    }

    /// For work that goes as far as the records are in memory.
    pub(crate) fn without_reads(log: &'a Log) -> Self {
        Self { mode: FetchMode::NoReads, ..Self::for_command(log) }
    }

    pub(crate) fn log(&self) -> &'a Log {
        self.log
    }

    /// Whether all records so far were in memory.
    pub(crate) fn is_complete(&self) -> bool {
        self.missing.get() == 0
    }

    /// Whether background work has asked for a record that the disk could not deliver.
    pub(crate) fn has_failed(&self) -> bool {
        self.has_failed.get()
    }

    /// The record, if it is in memory.
    pub(crate) fn record(&self, offset: PoolOffset) -> Option<Record<'a>> {
        let record = match self.mode {
            FetchMode::Command => self.log.fetch(offset),
            FetchMode::Background if self.log.can_fetch_ahead() => self.log.fetch_ahead(offset),
            FetchMode::Background | FetchMode::NoReads => self.log.try_read(offset),
        };
        if record.is_none() {
            self.missing.set(self.missing.get() + 1);
            if self.mode == FetchMode::Background && self.log.is_damaged(offset) {
                self.has_failed.set(true);
            }
        }
        record
    }

    /// The same for a record that is only compared or removed ([`Log::fetch_prefix`]).
    pub(crate) fn prefix(&self, offset: PoolOffset) -> Option<Record<'a>> {
        if self.mode != FetchMode::Command {
            return self.record(offset);
        }
        let prefix = self.log.fetch_prefix(offset);
        self.missing.set(self.missing.get() + usize::from(prefix.is_none()));
        prefix
    }

    /// Runs `fetch`, and returns whether the records that it asked for are in memory.
    pub(crate) fn has_all(&self, fetch: impl FnOnce()) -> bool {
        let before = self.missing.get();
        fetch();
        self.missing.get() == before
    }

    /// Fetches each of many items with `fetch`, and returns whether all are in memory. A round
    /// stops when about as many are missing as are present. So the rounds are few, and a value that
    /// exceeds the cache is refused before all of its reads are queued.
    pub(crate) fn fetch_each<T>(
        &self,
        items: impl Iterator<Item = T>,
        mut fetch: impl FnMut(T),
    ) -> bool {
        let (mut present, mut missing) = (0, 0);
        for item in items {
            if self.has_all(|| fetch(item)) {
                present += 1;
            } else {
                missing += 1;
            }
            if missing > sizes::FETCH_ROUND_RECORDS_MIN.get().max(present) {
                break;
            }
        }
        missing == 0
    }

    /// Fetches records, and returns whether all are in memory.
    pub(crate) fn records(&self, offsets: impl Iterator<Item = PoolOffset>) -> bool {
        self.fetch_each(offsets, |offset| _ = self.record(offset))
    }
}

/// Whether the records of a scan's next bucket are in memory.
pub(crate) fn is_bucket_in_memory(log: &Log, table: &Dash, cursor: DashCursor) -> bool {
    let mut has_all = true;
    if log.has_cold_data() {
        table.scan(cursor, |entry, _| has_all &= log.try_read(offset_of(entry)).is_some());
    }
    has_all
}

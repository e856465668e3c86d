//! Iteration that prefetches records, so that their cache misses overlap. An index lists records
//! in another order than the log stores them, so each read would otherwise wait for memory.

use std::ops::ControlFlow;

use eagle_pmem::{Log, PoolOffset};
use smallvec::SmallVec;

use super::offset_of;
use crate::dash::{Dash, DashCursor, IndexEntry};

/// Items of the first batch. Many iterations end after one or a few.
const BATCH_LEN_MIN: usize = 4;
const BATCH_LEN_MAX: usize = 32;
/// How many entries lie between the prefetch of a record and its visit.
const PREFETCH_DISTANCE: usize = 24;
/// The records of a smaller table are likely to be in the CPU's cache.
const LOOKAHEAD_TABLE_LEN_MIN: usize = 8192;

/// Yields the items of an iterator, whose records it prefetches in batches.
pub(crate) struct PrefetchIter<'l, I: Iterator, F> {
    log: &'l Log,
    items: I,
    offset_of: F,
    batch: SmallVec<I::Item, BATCH_LEN_MAX>,
    next: usize,
}

impl<'l, I: Iterator<Item: Copy>, F: Fn(I::Item) -> PoolOffset> PrefetchIter<'l, I, F> {
    #[inline]
    pub(crate) fn new(log: &'l Log, items: I, offset_of: F) -> Self {
        Self { log, items, offset_of, batch: SmallVec::new(), next: 0 }
    }

    fn refill(&mut self) {
        let len = (2 * self.next).clamp(BATCH_LEN_MIN, BATCH_LEN_MAX);
        let prefetch = |item: &I::Item| self.log.prefetch((self.offset_of)(*item));
        self.batch.clear();
        self.batch.extend(self.items.by_ref().take(len).inspect(prefetch));
        self.next = 0;
    }
}

impl<I: Iterator<Item: Copy>, F: Fn(I::Item) -> PoolOffset> Iterator for PrefetchIter<'_, I, F> {
    type Item = I::Item;

    #[inline(always)]
    fn next(&mut self) -> Option<I::Item> {
        if self.next == self.batch.len() {
            self.refill();
        }
        let item = *self.batch.get(self.next)?;
        self.next += 1;
        Some(item)
    }
}

/// Visits all entries of a table. Unlike an iterator, it keeps its state in registers.
#[inline]
pub(crate) fn visit_prefetched(
    log: &Log,
    table: &Dash,
    mut emit: impl FnMut(IndexEntry) -> ControlFlow<()>,
) -> ControlFlow<()> {
    table.try_for_each_batch(&mut |batch| {
        batch.iter().take(PREFETCH_DISTANCE).for_each(|entry| log.prefetch(offset_of(*entry)));
        for (index, entry) in batch.iter().enumerate() {
            // A burst of prefetches would stall once the CPU's miss buffers are full.
            if let Some(ahead) = batch.get(index + PREFETCH_DISTANCE) {
                log.prefetch(offset_of(*ahead));
            }
            emit(*entry)?;
        }
        ControlFlow::Continue(())
    })
}

/// Like [`Dash::scan`], but it prefetches all records of the bucket before it visits the first.
/// In a large table, the visits overlap with the cache misses of the next bucket.
pub(crate) fn scan_prefetched(
    log: &Log,
    table: &Dash,
    cursor: DashCursor,
    mut emit: impl FnMut(IndexEntry),
) -> DashCursor {
    let mut entries = SmallVec::<IndexEntry, { 4 * BATCH_LEN_MAX }>::new();
    let next = table.scan(cursor, |entry, _| {
        log.prefetch(offset_of(entry));
        entries.push(entry);
    });
    let len = entries.len();
    if next != DashCursor::START && table.len() >= LOOKAHEAD_TABLE_LEN_MIN {
        table.scan(next, |entry, _| entries.push(entry));
    }
    let (current, upcoming) = entries.split_at(len);
    for (index, entry) in current.iter().enumerate() {
        if let Some(ahead) = upcoming.get(index) {
            log.prefetch(offset_of(*ahead));
        }
        emit(*entry);
    }
    upcoming.iter().skip(len).for_each(|entry| log.prefetch(offset_of(*entry)));
    next
}

//! `SORTBY` and `LIMIT`: keeps a page of the rows, in bounded memory. Equal rows stay in the order
//! in which they arrived.

use std::cmp::Ordering;

use super::{row::ResultRow, stage::SortKey};

/// The number of rows that `SORTBY` keeps without `MAX` or `LIMIT`.
const DEFAULT_SORT_LIMIT: usize = 10;

/// The first rows in an order.
#[derive(Debug, Default)]
pub(super) struct TopRows {
    /// The names of the values to sort by, each with whether the order is descending.
    pub(super) keys: Vec<SortKey>,
    /// The number of rows to skip. Without sort keys, those that are still to be skipped.
    pub(super) offset: usize,
    /// The number of rows after the offset. `None` means the default.
    pub(super) count: Option<usize>,
    rows: Vec<ResultRow>,
    /// The first [`Self::capacity`] rows are sorted, so only a row before their last one matters.
    is_pruned: bool,
    /// The approximate memory of the rows.
    pub(super) bytes: usize,
}

impl TopRows {
    fn count(&self) -> usize {
        self.count.unwrap_or(if self.keys.is_empty() { usize::MAX } else { DEFAULT_SORT_LIMIT })
    }

    /// The number of rows that must be kept.
    fn capacity(&self) -> usize {
        self.offset.saturating_add(self.count())
    }

    /// Makes it keep the rows before the offset too, because those of other shards may precede
    /// them.
    pub(super) fn make_partial(&mut self) {
        (self.offset, self.count) = (0, Some(self.capacity()));
    }

    /// Whether a row with these sort keys may be part of the result.
    pub(super) fn accepts(&self, row: &ResultRow) -> bool {
        let Some(last) = self.capacity().checked_sub(1) else { return false };
        if self.keys.is_empty() {
            return self.rows.len() < self.count();
        }
        !self.is_pruned || compare_rows(&self.keys, row, &self.rows[last]).is_lt()
    }

    /// Takes the row, if it may be part of the result.
    pub(super) fn add(&mut self, row: &mut ResultRow) {
        if self.keys.is_empty() && self.offset > 0 {
            self.offset -= 1;
        } else if self.accepts(row) {
            self.bytes += row.memory_bytes();
            self.rows.push(std::mem::take(row));
            if self.rows.len() / 2 >= self.capacity() {
                self.prune();
            }
        }
    }

    fn prune(&mut self) {
        self.rows.sort_by(|one, other| compare_rows(&self.keys, one, other));
        let dropped = self.rows.drain(self.capacity().min(self.rows.len())..);
        self.bytes -= dropped.map(|row| row.memory_bytes()).sum::<usize>();
        self.is_pruned = true;
    }

    /// Takes the page, in order.
    pub(super) fn finish(&mut self) -> Vec<ResultRow> {
        self.prune();
        (self.bytes, self.is_pruned) = (0, false);
        let mut rows = std::mem::take(&mut self.rows);
        rows.drain(..self.offset.min(rows.len()));
        rows
    }
}

pub(super) fn compare_rows(keys: &[SortKey], one: &ResultRow, other: &ResultRow) -> Ordering {
    let compare = |(name, is_descending): &SortKey| {
        one.value(name).sort_order_directed(other.value(name), *is_descending)
    };
    keys.iter().map(compare).find(|order| order.is_ne()).unwrap_or(Ordering::Equal)
}

//! The byte ranges of a pool file that no successful sync has covered. After a failed sync the
//! kernel takes their pages for clean, so they must be written again (`server::pool_repair`).

use std::ops::Range;

use eagle_shard::compact_sort::CompactSort;

/// Fewer ranges are not worth merging.
const MERGED_LEN_MIN: usize = 64;

/// See the [module](self).
#[derive(Debug, Default)]
pub(super) struct UnsyncedRanges {
    /// Those that the sync in flight covers.
    syncing: Vec<Range<u64>>,
    later: Vec<Range<u64>>,
    /// The length of `later` after its last merge.
    merged_len: usize,
}

impl UnsyncedRanges {
    /// Adds the ranges of a write that has ended, with or without success.
    pub(super) fn add(&mut self, ranges: &[Range<u64>]) {
        self.later.extend_from_slice(ranges);
        // With `sync no`, the next sync may be weeks away.
        if self.later.len() >= MERGED_LEN_MIN.max(2 * self.merged_len) {
            self.merge();
        }
    }

    pub(super) fn begin_sync(&mut self) {
        self.syncing.append(&mut self.later);
        self.merged_len = 0;
    }

    pub(super) fn finish_sync(&mut self) {
        self.syncing.clear();
    }

    /// Takes all ranges, in order.
    pub(super) fn take(&mut self) -> Vec<Range<u64>> {
        self.later.append(&mut self.syncing);
        self.merge();
        std::mem::take(self).later
    }

    fn merge(&mut self) {
        self.later.compact_sort_by_key(|range| range.start);
        self.later.dedup_by(|next, kept| {
            let touches = next.start <= kept.end;
            if touches {
                kept.end = kept.end.max(next.end);
            }
            touches
        });
        self.merged_len = self.later.len();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_finished_sync_removes_ranges() {
        // It covers the writes before its start. Repeated ranges take no more memory.
        let mut ranges = UnsyncedRanges::default();
        ranges.add(&[0..1, 2..3]);
        ranges.begin_sync();
        ranges.add(&[20..30, 4..5]);
        ranges.finish_sync();
        ranges.begin_sync();
        (0..1000).for_each(|_| ranges.add(&[5..6, 22..23]));
        assert!(ranges.later.len() < MERGED_LEN_MIN);
        assert_eq!(ranges.take(), [4..6, 20..30]);
    }
}

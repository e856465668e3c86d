//! Record groups, which are applied atomically when the log is replayed.
//!
//! An *extent* is the log's unit of allocation; it is *sealed* once it takes no more records. A log
//! that is not *recoverable* (purely in memory) is never replayed, and needs no groups.
//!
//! Every record of a group except the last has the "more follows" flag. Checksums cover the flag.
//! The last record is known only when the group ends, so the latest one has no checksum yet.
//!
//! A group that declares its size is placed in one extent, or in one *run* of adjacent extents with
//! a single header. Others, such as the writes of a transaction, may continue in the next extent.
//! Recovery ends the log before an incomplete group, in whichever extent that started.

mod merged;

use super::{AppendTarget, Log, OpenGroup};
use crate::layout::record_header;
use crate::offset::PoolOffset;

impl Log {
    /// Starts a group: the records appended until [`Log::end_group`] are applied atomically when
    /// the log is replayed. They may take at most `bytes`, which must be reserved. A nested group
    /// is part of the outer one, and counts towards its size.
    ///
    /// # Panics
    /// Appending more than `bytes` to it panics.
    #[inline]
    pub fn begin_group(&mut self, bytes: usize) {
        if let Some(outer) = &mut self.open_group {
            outer.nested_depth += 1;
            return;
        }
        if !self.is_recoverable {
            return;
        }
        if bytes as u64 > self.append_cursors[AppendTarget::Appended as usize].remaining() {
            self.open_next_extent(AppendTarget::Appended, bytes as u64);
        }
        self.open_group = Some(OpenGroup { is_bounded: true, ..OpenGroup::new(self.position) });
    }

    /// Starts a group of any size, which may continue in the next extent. Space is reserved as for
    /// ungrouped records. Nested groups are part of it.
    pub fn begin_unbounded_group(&mut self) {
        if let Some(outer) = &mut self.open_group {
            outer.nested_depth += 1;
        } else if self.is_recoverable {
            self.open_group = Some(OpenGroup::new(self.position));
        }
    }

    /// Ends the group at the last appended record.
    pub fn end_group(&mut self) {
        if let Some(outer) = &mut self.open_group
            && outer.nested_depth > 0
        {
            outer.nested_depth -= 1;
            return;
        }
        let Some(group) = self.open_group.take() else {
            return;
        };
        if let Some(last) = group.last_record {
            *self.flags_mut(last) &= !record_header::MORE_IN_GROUP;
        }
        self.shorten_run();
        if group.merged_from.is_some() {
            self.resumable.set(Some((group, self.position)));
        }
    }

    /// Frees the extents of a run that its group did not need.
    fn shorten_run(&mut self) {
        let cursor = &mut self.append_cursors[AppendTarget::Appended as usize];
        if cursor.is_closed() {
            return;
        }
        let id = cursor.extent;
        let (used, room) = (cursor.next - self.extents.records_start(id), self.batch_mark_room);
        let count = self.extents.run_len_for(used + room);
        if count < self.extents.get(id).run_len {
            let freed = self.extents.shorten_run(id, count);
            cursor.set_end(self.extents.records_limit(id) - room);
            self.free_unwritten(freed);
            if let Some(sync) = &mut self.durability {
                sync.shorten_run(id.raw(), count);
            }
            // On persistent memory a header cannot be rewritten atomically, and without it the
            // run's later extents would show no trace of their use. So it stays, and any extent
            // that is later opened in the freed part of its run has a higher sequence.
            if !self.domain.is_dax() {
                self.write_header(id);
            }
        }
    }

    /// Flags a record as part of the group, and provisionally as not its last.
    #[inline]
    pub(super) fn add_to_group(&mut self, offset: PoolOffset) {
        *self.flags_mut(offset) |= record_header::MORE_IN_GROUP;
        if let Some(group) = &mut self.open_group {
            group.last_record = Some(offset);
            let sequence = || self.extents.get(self.extents.id_of(offset.byte_offset())).sequence;
            group.first_record.get_or_insert_with(|| (group.start_position, sequence()));
        }
    }

    #[inline]
    pub(super) fn flags_mut(&mut self, offset: PoolOffset) -> &mut u8 {
        let at = offset.byte_offset() + record_header::FLAGS as u64;
        &mut self.mapping.bytes_mut(at..at + 1)[0]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ExtentState, LogConfig, RecordKind, RecordParts};

    const EXTENT: usize = 64 << 10;

    fn log(is_recoverable: bool) -> Log {
        let config = LogConfig {
            extent_bytes: EXTENT,
            is_recoverable,
            ..LogConfig::new(1, 64 * EXTENT as u64)
        };
        Log::anonymous(config).unwrap()
    }

    fn append(log: &mut Log, value: &[u8]) -> PoolOffset {
        let pieces = [value];
        log.append(&RecordParts::new(RecordKind::String, b"key", &pieces))
    }

    fn append_group(
        log: &mut Log,
        records: usize,
        value: &[u8],
        declared_bytes: usize,
    ) -> Vec<PoolOffset> {
        log.reserve(declared_bytes).unwrap();
        log.begin_group(declared_bytes);
        let offsets = (0..records).map(|_| append(log, value)).collect();
        log.end_group();
        offsets
    }

    fn flags(log: &Log, offsets: &[PoolOffset]) -> Vec<bool> {
        offsets.iter().map(|offset| log.read(*offset).has_more_in_group()).collect()
    }

    #[test]
    fn all_but_the_last_record_have_the_more_flag() {
        // A single record, or a group of one or none, has no such flag.
        let mut log = log(true);
        let alone = append(&mut log, b"alone");
        let three = append_group(&mut log, 3, b"value", 1000);
        let one = append_group(&mut log, 1, b"value", 1000);
        assert!(append_group(&mut log, 0, b"", 1000).is_empty());
        assert_eq!(flags(&log, &[alone]), [false]);
        assert_eq!(flags(&log, &three), [true, true, false]);
        assert_eq!(flags(&log, &one), [false]);
        log.commit();
        log.check(|_| true).unwrap();
    }

    #[test]
    fn a_group_never_crosses_an_extent() {
        // Covers groups of every size that fits, each starting where the previous one ended.
        let mut log = log(true);
        for records in 1..200 {
            let bytes = records * 312;
            let group = append_group(&mut log, records, &[1; 299], bytes);
            let extents: Vec<_> = group.iter().map(|offset| log.extent_of(*offset)).collect();
            assert!(extents.iter().all(|extent| *extent == extents[0]), "{records} records");
            group.iter().for_each(|offset| log.mark_dead(*offset));
        }
    }

    #[test]
    fn a_group_too_large_for_an_extent_gets_a_run() {
        // The group is in one run, and reserved extents that it did not use are freed.
        let mut log = log(true);
        append(&mut log, b"before");
        let group = append_group(&mut log, 1000, &[1; 299], 20 * EXTENT);
        let run = log.extent_of(group[0]);
        assert!(group.iter().all(|offset| log.extent_of(*offset) == run));
        assert_eq!(
            u64::from(log.extent(run).run_len()),
            (1000 * 312 + 64_u64).div_ceil(EXTENT as u64)
        );
        assert_eq!(log.usage().extents, 1 + log.extent(run).run_len() as usize);
        append(&mut log, b"after");
        log.commit();
        log.check(|_| true).unwrap();
    }

    #[test]
    fn a_run_is_freed_when_its_last_record_dies() {
        // All of its extents are freed, wherever the last record is.
        let mut log = log(true);
        let group = append_group(&mut log, 1000, &[1; 299], 1000 * 312);
        let run = log.extent_of(group[0]);
        append_group(&mut log, 1, &[1; EXTENT / 2], EXTENT);
        let alive = append_group(&mut log, 1, &[1; EXTENT / 2], EXTENT);
        assert_eq!(log.extent(run).state(), ExtentState::Sealed);
        group.iter().rev().for_each(|offset| log.mark_dead(*offset));
        assert!(log.extents().all(|(id, _)| id != run || log.extent_of(alive[0]) == id));
    }

    #[test]
    #[should_panic(expected = "a group exceeds its declared size")]
    fn exceeding_the_declared_group_size_panics() {
        // Otherwise it would cross an extent, and half of it could survive a crash.
        append_group(&mut log(true), 2000, &[1; 299], 1000);
    }

    #[test]
    fn groups_cost_nothing_if_the_log_is_not_replayed() {
        // No flag is set, and the declared size is ignored.
        let mut log = log(false);
        let group = append_group(&mut log, 3, b"value", 0);
        assert_eq!(flags(&log, &group), [false, false, false]);
    }
}

//! In-place updates of records. They are allowed only if the log is purely in memory (not
//! recoverable) and nothing pins the record, so that the old contents are never needed.
//!
//! A recoverable log can only replace records before their commit: the last one
//! ([`Log::append_or_replace`]), or one of a merged group ([`Log::overwrite_in_group`]). Any prefix
//! of the log is then still a state that existed.

use super::append::copy_pieces;
use super::{AppendTarget, Log, pin::ExtentChange};
use crate::layout::{RECORD_ALIGN, record_header};
use crate::offset::{LogPosition, PoolOffset};
use crate::record::{EXPIRY_MS_MAX, RecordLayout, RecordParts};

impl Log {
    /// Appends the successor of `old`, and marks `old` as dead. If [`Log::can_replace`] it, the new
    /// record takes its place instead, so that consecutive changes of one value in a batch leave a
    /// single record. Returns the new record's offset.
    ///
    /// # Panics
    /// As [`Log::append`].
    #[inline]
    pub fn append_or_replace(&mut self, old: PoolOffset, parts: &RecordParts<'_>) -> PoolOffset {
        let is_replaced = self.can_replace(old) && self.remove_last_record(old, parts.bytes());
        let offset = self.append(parts);
        if !is_replaced {
            self.mark_dead(old);
        }
        self.replaceable.set(Some((offset, self.group_start())));
        offset
    }

    /// Whether a record from [`Log::append_or_replace`] is still the last one, is not committed,
    /// and belongs to the group that is open now, or like its successor to none.
    #[inline]
    pub fn can_replace(&self, offset: PoolOffset) -> bool {
        let cursor = &self.append_cursors[AppendTarget::Appended as usize];
        self.replaceable.get() == Some((offset, self.group_start()))
            && !self.is_checksummed(offset)
            && offset.byte_offset() + self.read(offset).stored_bytes() as u64 == cursor.next
    }

    /// Keeps the last record and group as they are, because the caller records where the log ends.
    pub fn keep_last_record(&self) {
        self.replaceable.set(None);
        self.resumable.set(None);
    }

    /// The position at which the open group has started.
    fn group_start(&self) -> Option<LogPosition> {
        self.open_group.map(|group| group.start_position)
    }

    /// Undoes the allocation of the last record, if one of `len` bytes then fits in its place.
    fn remove_last_record(&mut self, last: PoolOffset, len: usize) -> bool {
        let cursor = &mut self.append_cursors[AppendTarget::Appended as usize];
        let (start, end) = (last.byte_offset(), cursor.next);
        if start + len as u64 > cursor.fast_path_end {
            return false;
        }
        cursor.next = start;
        self.pmem_writes.forget(start..end);
        let extent = self.extents.get_mut(cursor.extent);
        extent.used_bytes -= end - start;
        extent.live_bytes -= end - start;
        extent.record_count -= 1;
        self.bytes_used -= end - start;
        self.bytes_live -= end - start;
        // A shorter record leaves no remainder after the end of the log.
        self.mapping.bytes_mut(end.min(start + len as u64)..end).fill(0);
        true
    }

    /// Replaces a record's value in place, if the log allows it and the record's stored size stays
    /// the same. Otherwise changes nothing and returns false.
    pub fn overwrite_value(&mut self, offset: PoolOffset, value: &[&[u8]]) -> bool {
        let record = self.read(offset);
        let (key_at, key_len, len) = (record.key_at(), record.key().len(), record.stored_bytes());
        let value_len: usize = value.iter().map(|piece| piece.len()).sum();
        let fits = (key_at + key_len + value_len).next_multiple_of(RECORD_ALIGN) == len;
        if self.is_immutable(offset)
            || record.has_long_lengths()
            || value_len > usize::from(u16::MAX)
            || !fits
        {
            return false;
        }
        let bytes = self.mapping.bytes_mut(offset.byte_offset()..offset.byte_offset() + len as u64);
        bytes[len - RECORD_ALIGN.min(len - key_at - key_len)..].fill(0);
        bytes[record_header::VALUE_LEN..record_header::BYTES]
            .copy_from_slice(&(value_len as u16).to_le_bytes());
        copy_pieces(value, &mut bytes[key_at + key_len..key_at + key_len + value_len]);
        self.finish_in_place(offset, len);
        true
    }

    /// Replaces a record in place, if the log allows it and the new one has the same stored size.
    /// Otherwise changes nothing and returns false.
    #[inline]
    pub fn overwrite(&mut self, offset: PoolOffset, parts: &RecordParts<'_>) -> bool {
        !self.is_immutable(offset) && self.overwrite_in_place(offset, parts)
    }

    pub(super) fn overwrite_in_place(
        &mut self,
        offset: PoolOffset,
        parts: &RecordParts<'_>,
    ) -> bool {
        let len = self.read(offset).stored_bytes();
        let layout = RecordLayout::of(parts, parts.value_len(), None);
        if layout.len != len {
            return false;
        }
        self.pmem_writes.forget(offset.byte_offset()..offset.byte_offset() + len as u64);
        let bytes = self.mapping.bytes_mut(offset.byte_offset()..offset.byte_offset() + len as u64);
        copy_pieces(parts.value, layout.write(parts, bytes));
        self.finish_in_place(offset, len);
        true
    }

    /// Reuses an unreferenced record for another of the same size, if the log allows it. Otherwise
    /// changes nothing and returns false. The old value stays until it is filled
    /// ([`Log::fill_value`]), and the checksum is deferred until the background verification first
    /// reads the record, as in [`Log::append_with_deferred_crc`].
    pub fn reuse_record(
        &mut self,
        offset: PoolOffset,
        parts: &RecordParts<'_>,
        value_len: usize,
    ) -> bool {
        let len = self.read(offset).stored_bytes();
        let layout = RecordLayout::of(parts, value_len, None);
        if self.is_immutable(offset) || layout.len != len {
            return false;
        }
        let bytes = self.mapping.bytes_mut(offset.byte_offset()..offset.byte_offset() + len as u64);
        layout.write(parts, bytes);
        *self.flags_mut(offset) |= record_header::DEFERRED_CRC;
        self.finish_in_place(offset, len);
        true
    }

    /// Lets `change` alter the value of a record in place, if the log allows it. Otherwise changes
    /// nothing and returns false.
    pub fn change_value(&mut self, offset: PoolOffset, change: impl FnOnce(&mut [u8])) -> bool {
        if self.is_immutable(offset) {
            return false;
        }
        let record = self.read(offset);
        let (len, at, value_len) =
            (record.stored_bytes(), record.key_at() + record.key().len(), record.value().len());
        let bytes = self.mapping.bytes_mut(offset.byte_offset()..offset.byte_offset() + len as u64);
        change(&mut bytes[at..at + value_len]);
        self.finish_in_place(offset, len);
        true
    }

    /// Lets `fill` write into the value of a record that has no readers yet, and returns its
    /// result.
    ///
    /// # Panics
    /// If the log is recoverable.
    ///
    /// # Safety
    /// No view or reference may read this record. Its extent may be pinned for other records.
    pub unsafe fn fill_value(
        &mut self,
        offset: PoolOffset,
        fill: impl FnOnce(&mut [u8]) -> usize,
    ) -> usize {
        assert!(!self.is_recoverable, "a replayed log is never changed in place");
        let record = self.read(offset);
        let (len, at, value_len) =
            (record.stored_bytes(), record.key_at() + record.key().len(), record.value().len());
        let bytes = self.mapping.bytes_mut(offset.byte_offset()..offset.byte_offset() + len as u64);
        let filled = fill(&mut bytes[at..at + value_len]);
        self.finish_in_place(offset, len);
        filled
    }

    /// Changes the existing expiry of a record in place, if the log allows it. Otherwise changes
    /// nothing and returns false.
    ///
    /// # Panics
    /// If the expiry exceeds [`crate::EXPIRY_MS_MAX`].
    pub fn set_expiry(&mut self, offset: PoolOffset, expiry: u64) -> bool {
        assert!(expiry <= EXPIRY_MS_MAX, "an expiry has 48 bits");
        let record = self.read(offset);
        if self.is_immutable(offset) || record.expiry().is_none() {
            return false;
        }
        let len = record.stored_bytes();
        let bytes = self.mapping.bytes_mut(offset.byte_offset()..offset.byte_offset() + len as u64);
        bytes[record_header::BYTES..][..record_header::EXPIRY_BYTES]
            .copy_from_slice(&expiry.to_le_bytes()[..record_header::EXPIRY_BYTES]);
        self.finish_in_place(offset, len);
        true
    }

    /// Whether a record must not be changed, because the log is recoverable or it has a reader.
    #[inline(always)]
    pub(super) fn is_immutable(&self, offset: PoolOffset) -> bool {
        self.is_recoverable || self.pins.may_have_readers.get() && self.is_pinned(offset)
    }

    /// Whether another thread may read the record's *extent* (the log's unit of allocation).
    #[cold]
    fn is_pinned(&self, offset: PoolOffset) -> bool {
        !self.allows(ExtentChange::Overwrite, &(offset.byte_offset()..offset.byte_offset() + 1))
    }

    /// Updates the checksum, unless it is still to be computed, and counts the change in the
    /// position of the log.
    #[inline(always)]
    fn finish_in_place(&mut self, offset: PoolOffset, len: usize) {
        if self.is_checksummed(offset) && !self.read(offset).is_crc_deferred() {
            self.write_checksum(self.location_of(offset), len);
        }
        self.position.advance(len as u64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use crate::{LogConfig, RecordKind};

    fn log(is_recoverable: bool) -> Log {
        Log::anonymous(LogConfig { is_recoverable, ..LogConfig::new(1, 4 << 20) }).unwrap()
    }

    #[test]
    fn only_the_uncommitted_last_record_of_the_same_group_is_replaced() {
        // Each case has what happens between two changes, whether a group is open before the first,
        // and whether the second replaces it.
        let write = |log: &mut Log, old, len| {
            log.append_or_replace(
                old,
                &RecordParts::new(RecordKind::String, b"k", &[&vec![7; len]]),
            )
        };

        type Step = fn(&mut Log);
        let cases: [(Step, bool, bool); 9] = [
            (|_| {}, false, true),
            (|_| {}, true, true),
            (Log::begin_unbounded_group, false, false),
            (Log::end_group, true, false),
            (|log| _ = log.commit(), false, false),
            (|log| _ = log.mark(), false, false),
            (|log| _ = log.log_state(), false, false),
            (|log| _ = log.read_only_view(), false, false),
            (|log| _ = log.append(&RecordParts::new(RecordKind::String, b"", &[])), false, false),
        ];
        for (nth, (between, is_grouped, is_replaced)) in cases.into_iter().enumerate() {
            for len in [0, 100, 300] {
                let mut log = log(true);
                let first = log.append(&RecordParts::new(RecordKind::String, b"k", &[]));
                if is_grouped {
                    log.begin_unbounded_group();
                }
                let second = write(&mut log, first, 100);
                between(&mut log);
                let third = write(&mut log, second, len);
                assert_eq!((second == first, third == second), (false, is_replaced), "case {nth}");
                log.end_group();
                log.commit();
                assert_eq!(log.read(third).value(), vec![7; len]);
                log.check(|offset| offset == third || log.read(offset).key().is_empty()).unwrap();
            }
        }
    }

    #[test]
    fn a_value_of_the_same_size_class_goes_in_place() {
        // Any length that pads to the same size is overwritten, before or after a commit. Any other
        // is rejected and changes nothing.
        for committed in [false, true] {
            let mut log = log(false);
            let offset =
                log.append(&RecordParts::new(RecordKind::String, b"a key of 14 by", &[&[1; 64]]));
            if committed {
                log.commit();
            }
            for len in 0..100 {
                let value = vec![len as u8; len];
                let before = log.read(offset).value().to_vec();
                let fits = (57..=64).contains(&len);
                assert_eq!(
                    log.overwrite_value(offset, &[&value[..len / 2], &value[len / 2..]]),
                    fits
                );
                assert_eq!(log.read(offset).value(), if fits { &value } else { &before });
                log.verify(offset).unwrap();
            }
            assert_eq!(log.read(offset).key(), b"a key of 14 by");
            log.commit();
            log.check(|_| true).unwrap();
        }
    }

    #[test]
    fn a_tiny_record_is_overwritten_without_harm_to_its_key() {
        // The padding that is cleared may start in the last word of the key.
        let mut log = log(false);
        let offset = log.append(&RecordParts::new(RecordKind::String, b"abc", &[b"xyz"]));
        for value in [&b""[..], b"1", b"12", b"123"] {
            assert!(log.overwrite_value(offset, &[value]));
            assert_eq!((log.read(offset).key(), log.read(offset).value()), (&b"abc"[..], value));
        }
        assert!(!log.overwrite_value(offset, &[b"1234"]));
        log.commit();
        log.check(|_| true).unwrap();
    }

    #[test]
    fn a_record_of_the_same_size_goes_in_place() {
        // The header fields may differ.
        let mut log = log(false);
        let offset = log.append(&RecordParts::new(RecordKind::String, b"key", &[&[1; 64]]));
        let parts = RecordParts {
            tag: 9,
            expiry: Some(77),
            ..RecordParts::new(RecordKind::Packed, b"key", &[&[2; 58]])
        };
        assert!(log.overwrite(offset, &parts));
        let record = log.read(offset);
        assert_eq!(
            (record.kind(), record.tag(), record.expiry()),
            (RecordKind::Packed, 9, Some(77))
        );
        assert_eq!(record.value(), [2; 58]);
        assert!(!log.overwrite(offset, &RecordParts::new(RecordKind::Packed, b"key", &[&[2; 75]])));
        log.commit();
        log.check(|_| true).unwrap();
    }

    #[test]
    fn an_expiry_is_changed_where_there_is_one() {
        // An expiry cannot be added in place.
        let mut log = log(false);
        let without = log.append(&RecordParts::new(RecordKind::String, b"key", &[b"value"]));
        let with = log.append(&RecordParts { expiry: Some(1), ..log_parts() });
        log.commit();
        assert!(!log.set_expiry(without, 5));
        assert!(log.set_expiry(with, EXPIRY_MS_MAX));
        assert_eq!(log.read(with).expiry(), Some(EXPIRY_MS_MAX));
        log.check(|_| true).unwrap();
    }

    #[test]
    fn a_log_that_is_replayed_refuses_every_change() {
        // The old contents may already have been acknowledged as durable.
        let mut log = log(true);
        let offset = log.append(&RecordParts { expiry: Some(1), ..log_parts() });
        assert!(!log.overwrite_value(offset, &[b"other"]));
        assert!(!log.overwrite(offset, &RecordParts { expiry: Some(1), ..log_parts() }));
        assert!(!log.set_expiry(offset, 2));
        assert!(!log.change_value(offset, |value| value.fill(0)));
        assert_eq!((log.read(offset).value(), log.read(offset).expiry()), (&b"value"[..], Some(1)));
    }

    fn log_parts() -> RecordParts<'static> {
        RecordParts::new(RecordKind::String, b"key", &[b"value"])
    }
}

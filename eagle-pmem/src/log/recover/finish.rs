//! The last phase of a recovery: frees the extents without live records, and ensures that dropped
//! data stays dropped after any crash.
//!
//! An *extent* is the log's unit of allocation. A *run* is several adjacent extents under one
//! header. Data is *dropped* if it lies beyond the point at which recovery ends the log.
//!
//! This takes two syncs ([`Log::is_recovered`]): the headers of dropped extents must be durably
//! invalid before seals (the end markers of extents) and the high-water mark of extent sequence
//! numbers are written.

use super::{
    DamagedGap, HeaderlessExtent, Log, RecordLocation, RecoveryReport, RecoveryScan,
    SEQUENCES_SKIPPED,
};
use crate::extent::{ExtentId, ExtentState};
use crate::layout::{ExtentKind, RECORD_ALIGN, SEAL_BYTES, meta, record_header};
use crate::offset::PoolOffset;
use crate::record::{RecordKind, RecordLayout, RecordParts};
use std::ops::Range;

impl Log {
    /// Ends a recovery whose records were all returned: frees dead extents and discards dropped
    /// data. The caller must then commit (persist the changes as a batch), and commit again after
    /// each sync until [`Log::is_recovered`]. Returns the report, and the highest collection ID
    /// that was seen.
    pub fn end_scan(&mut self, mut scan: RecoveryScan) -> (RecoveryReport, u64) {
        assert!(
            scan.reader.is_none() && scan.next_planned == scan.planned.len(),
            "the scan must be complete"
        );
        let was_unmapping = self.end_scan_reads();
        self.verification.is_replaying = false;
        self.next_version = self.next_version.max(scan.version_max + 1);
        self.recovered_tail.version = scan.version_max;
        // Extents whose headers were never written may have left records, which must not verify
        // under a reused sequence.
        let skipped = (self.extents.len() as u64).max(SEQUENCES_SKIPPED);
        // Also skips the first sequences of an untouched pool, of which only a few records may be
        // visible.
        let times = if scan.is_all_zeros { 1 } else { 2 };
        self.extents.skip_sequences(self.extents.next_sequence() + times * skipped);
        // On persistent memory, each extent is invalidated before the next. Going newest first
        // ensures that a crash in between never leaves an extent without the predecessor at which
        // the log ended.
        for id in std::mem::take(&mut scan.dropped_extents).into_iter().rev() {
            self.discard_extent(id, ExtentKind::Dropped);
        }
        for id in std::mem::take(&mut scan.already_freed) {
            self.discard_extent(id, self.extents.get(id).kind);
        }
        for gap in std::mem::take(&mut scan.gaps) {
            self.fill_gap(&gap);
        }
        for range in std::mem::take(&mut scan.discarded_ranges) {
            self.discard_records(range);
        }
        scan.report.extents_unsealed = scan.unsealed_extents.len() as u64;
        let sync = self.durability.as_mut().expect("a log that is recovered has a medium");
        sync.extents_to_seal.clone_from(&scan.unsealed_extents);
        sync.extent_to_truncate = scan.truncated_extent;
        sync.headers_to_invalidate =
            scan.headerless.iter().map(HeaderlessExtent::id).chain(scan.freed_run_bodies).collect();
        sync.needs_sequence_mark = !scan.is_all_zeros && !self.domain.is_dax();
        // An advanced position makes the next commit due, although no record was appended.
        self.position.advance(RECORD_ALIGN as u64);
        if scan.report.records > 0 {
            // They are about to be synced, and the extent with their marker may be freed below.
            self.last_record_position = self.position;
        }
        self.account_for_recovered_extents(&scan.unsealed_extents);
        if was_unmapping {
            self.unmap_unchanged_extents();
        }
        (scan.report, scan.collection_id_max)
    }

    /// Completes the accounting of all extents, and frees the sealed ones without live records.
    fn account_for_recovered_extents(&mut self, unsealed: &[ExtentId]) {
        let ids: Vec<ExtentId> = self.extents.iter().map(|(id, _)| id).collect();
        let payload = self.extents.payload_bytes();
        for id in ids {
            let extent = self.extents.get_mut(id);
            debug_assert_eq!(extent.state, ExtentState::Sealed);
            extent.is_underfilled = extent.run_len == 1 && extent.used_bytes * 2 < payload;
            if extent.is_underfilled {
                self.bytes_underfilled += payload - extent.used_bytes;
            }
            if extent.kind == ExtentKind::Compacted {
                // An estimate, because a checkpoint does not have the number of live records.
                let data = extent.live_bytes.saturating_sub(extent.tombstone_bytes);
                let records = extent.record_count.saturating_mul(data) / extent.used_bytes.max(1);
                extent.version_bytes = records.saturating_mul(RECORD_ALIGN as u64).min(data);
                self.bytes_versions += extent.version_bytes;
            }
            if extent.live_bytes == 0 && !unsealed.contains(&id) {
                self.free_extent(id);
            }
        }
        // The least mean time since the records have died.
        self.bytes_died += self.bytes_used.saturating_sub(self.bytes_live) / 2;
    }

    /// Drops an extent for good. Its invalidated header records the given kind.
    fn discard_extent(&mut self, id: ExtentId, kind: ExtentKind) {
        let extent = *self.extents.get(id);
        self.invalidate_dropped(id, kind);
        let freed = self.extents.free(id);
        self.queue_freed(freed, &extent);
    }

    /// Replaces damaged records with a filler record, so that the following ones can be reached.
    fn fill_gap(&mut self, gap: &DamagedGap) {
        let short_value_len = gap.len as usize - record_header::BYTES;
        let long_value_len = short_value_len.saturating_sub(record_header::LONG_LENGTHS_BYTES);
        if short_value_len <= usize::from(u16::MAX) {
            self.write_filler(gap, short_value_len);
        } else if long_value_len > usize::from(u16::MAX) {
            self.write_filler(gap, long_value_len);
        } else {
            // The gap is too long for short lengths, and too short for long ones.
            let len = SEAL_BYTES as u64;
            self.fill_gap(&DamagedGap { len, missing_records: 0, ..*gap });
            self.fill_gap(&DamagedGap { byte: gap.byte + len, len: gap.len - len, ..*gap });
        }
    }

    fn write_filler(&mut self, gap: &DamagedGap, value_len: usize) {
        let parts =
            RecordParts { tag: meta::FILLER, ..RecordParts::new(RecordKind::Meta, &[], &[]) };
        let layout = RecordLayout::of(&parts, value_len, None);
        assert_eq!(layout.len as u64, gap.len, "records and gaps are multiples of 8 bytes");
        let location = RecordLocation {
            offset: PoolOffset::from_byte_offset(gap.byte),
            seed: self.extents.get(gap.id).seed,
        };
        let count = u32::try_from(gap.missing_records).unwrap_or(u32::MAX);
        let value = layout.write(&parts, self.mapping.bytes_mut(location.range(layout.len)));
        value.fill(0);
        value[..4].copy_from_slice(&count.to_le_bytes());
        self.write_checksum(location, layout.len);
        self.mark_dirty(location.range(layout.len));
    }

    /// Discards the records of an incomplete transaction. Its Prepare record stays, so that the
    /// next recovery reaches the same result if this one is interrupted.
    fn discard_records(&mut self, range: Range<u64>) {
        let mut at = range.start;
        while at < range.end {
            let len = self.read(PoolOffset::from_byte_offset(at)).stored_bytes() as u64;
            self.convert_to_meta(PoolOffset::from_byte_offset(at), meta::DISCARDED);
            at += len;
        }
    }

    /// Turns a record into a meta record, with one 8-byte store.
    fn convert_to_meta(&mut self, offset: PoolOffset, tag: u8) {
        let mut bytes = self.read(offset).as_bytes().to_vec();
        (bytes[record_header::KIND], bytes[record_header::TAG]) = (RecordKind::Meta as u8, tag);
        let seed = self.location_of(offset).seed.for_record_at(offset);
        let checksum = self.hasher.checksum(&bytes[record_header::KIND..], seed);
        bytes[record_header::CRC..record_header::KIND].copy_from_slice(&checksum.to_le_bytes());
        let word = offset.byte_offset()..offset.byte_offset() + RECORD_ALIGN as u64;
        self.mapping.bytes_mut(word.clone()).copy_from_slice(&bytes[..RECORD_ALIGN]);
        self.mark_dirty(word);
    }

    /// Whether everything that recovery had to write is durable, so that serving may start.
    pub fn is_recovered(&self) -> bool {
        self.durability.as_ref().is_none_or(|sync| sync.is_recovered)
    }

    /// Called after a sync during recovery: performs the writes that are now safe.
    pub(in crate::log) fn advance_recovery(&mut self) {
        let Some(sync) = self.durability.as_mut().filter(|sync| !sync.is_recovered) else {
            return;
        };
        let (seals, headers) = (
            std::mem::take(&mut sync.extents_to_seal),
            std::mem::take(&mut sync.headers_to_invalidate),
        );
        let is_mark_due = std::mem::take(&mut sync.needs_sequence_mark);
        sync.is_recovered = seals.is_empty() && headers.is_empty() && !is_mark_due;
        self.end_file_reads();
        if self.is_recovered() {
            return self.begin_serving_cold();
        }
        self.position.advance(RECORD_ALIGN as u64);
        for id in headers {
            self.invalidate_if_free(id);
        }
        if is_mark_due {
            self.write_sequence_mark();
        }
        let cut = self.durability.as_mut().and_then(|sync| sync.extent_to_truncate.take());
        for id in seals {
            let end = self.extents.records_end(id);
            if cut == Some(id) {
                // Not a seal: a torn one would make the durable data after it look damaged.
                self.convert_to_meta(PoolOffset::from_byte_offset(end), meta::TRUNCATED);
            } else {
                self.write_seal_at(id, end);
            }
            if self.extents.get(id).live_bytes == 0 {
                self.free_extent(id);
            }
        }
    }
}

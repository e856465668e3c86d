//! Reads the records of an untrusted extent: verifies each one, and skips invalid bytes where
//! records are expected.
//!
//! An *extent* is the log's unit of allocation. A record's *ordinal* is its index in its extent.
//! Its *version*, its number in the order of all appends, is the extent's `version_base` plus the
//! ordinal, unless the record stores it.
//!
//! After damaged records, the ordinals and therefore the versions of the following ones are
//! unknown. The seal (the extent's last record) has the total count, so the number of missing
//! records is that total minus those that remain.

use crate::extent::ExtentId;
use crate::layout::{ExtentKind, RECORD_ALIGN, SEAL_BYTES, meta};
use crate::log::Log;
use crate::offset::PoolOffset;
use crate::record::{Record, RecordKind};

/// The next item that a reader finds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ReadStep {
    /// A valid record.
    Record { offset: PoolOffset, version: u64 },
    /// Invalid bytes where records are expected, followed by valid records.
    Gap { byte: u64, len: u64, missing_records: u64 },
    /// The end of the extent.
    ExtentEnd(ExtentEnd),
}

/// How an extent ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ExtentEnd {
    /// With its seal.
    Sealed,
    /// At the read limit, or after the part that was promised to be durable.
    Complete,
    /// With invalid bytes up to the end of the durable part.
    Damaged { byte: u64, len: u64 },
    /// Without the expected seal.
    Unsealed { byte: u64 },
}

/// A verifying reader of one extent.
#[derive(Clone, Debug)]
pub(super) struct ExtentReader {
    id: ExtentId,
    start: u64,
    next: u64,
    /// The last possible offset of its seal.
    seal_offset_max: u64,
    /// All records up to here must be valid.
    durable_end: u64,
    /// The read limit; `None` to read up to the seal.
    read_limit: Option<u64>,
    version_base: u64,
    ordinal: u64,
    used_bytes: u64,
}

impl ExtentReader {
    /// Creates a reader at the start of an extent. `durable_end` bytes of records must be valid,
    /// and `read_limit` bytes are read. `None` means all up to the seal.
    pub(super) fn new(
        log: &Log,
        id: ExtentId,
        durable_end: Option<u64>,
        read_limit: Option<u64>,
    ) -> Self {
        let (start, seal_offset_max) =
            (log.extents.records_start(id), log.extents.records_limit(id));
        let durable_end =
            durable_end.map_or(seal_offset_max, |bytes| seal_offset_max.min(start + bytes));
        let read_limit = read_limit.map(|bytes| seal_offset_max.min(start + bytes));
        let version_base = log.extents.get(id).version_base;
        Self {
            id,
            start,
            next: start,
            seal_offset_max,
            durable_end,
            read_limit,
            version_base,
            ordinal: 0,
            used_bytes: 0,
        }
    }

    /// Skips records that a checkpoint covers, given their size and count.
    pub(super) fn skip_checkpointed(self, used_bytes: u64, records: u64) -> Self {
        Self { next: self.start + used_bytes, used_bytes, ordinal: records, ..self }
    }

    pub(super) const fn id(&self) -> ExtentId {
        self.id
    }

    /// The size of the records up to the end of the last valid one.
    pub(super) const fn used_bytes(&self) -> u64 {
        self.used_bytes
    }

    /// The number of records so far, including missing ones.
    pub(super) const fn ordinal(&self) -> u64 {
        self.ordinal
    }

    pub(super) fn read_next(&mut self, log: &Log) -> ReadStep {
        if self.read_limit.is_some_and(|read_limit| self.next >= read_limit) {
            return ReadStep::ExtentEnd(ExtentEnd::Complete);
        }
        match self.record_at(log, self.next) {
            Some(record) if is_seal(record) => ReadStep::ExtentEnd(ExtentEnd::Sealed),
            Some(record) => {
                let offset = PoolOffset::from_byte_offset(self.next);
                let version = record.version().unwrap_or(self.version_base + self.ordinal);
                self.next += record.stored_bytes() as u64;
                self.used_bytes = self.next - self.start;
                self.ordinal += record.ordinal_count();
                ReadStep::Record { offset, version }
            }
            None if self.next >= self.durable_end => ReadStep::ExtentEnd(self.end_of_durable()),
            None => self.skip_damage(log),
        }
    }

    fn end_of_durable(&self) -> ExtentEnd {
        let is_to_be_sealed = self.read_limit.is_none() && self.durable_end == self.seal_offset_max;
        if is_to_be_sealed { ExtentEnd::Unsealed { byte: self.next } } else { ExtentEnd::Complete }
    }

    /// Skips invalid bytes.
    fn skip_damage(&mut self, log: &Log) -> ReadStep {
        let byte = self.next;
        let limit = self.durable_end + SEAL_BYTES as u64;
        // No record is shorter than a seal, so a gap cannot be either.
        let next = (byte + SEAL_BYTES as u64..limit).step_by(RECORD_ALIGN).find(|at| {
            *at < self.seal_offset_max + SEAL_BYTES as u64 && self.record_at(log, *at).is_some()
        });
        let Some(next) = next else {
            self.next = self.durable_end;
            return ReadStep::ExtentEnd(ExtentEnd::Damaged { byte, len: self.durable_end - byte });
        };
        // The filler that replaces the damaged records is a record too.
        (self.next, self.used_bytes) = (next, next - self.start);
        let missing_records = self.count_missing(log, next - byte);
        self.ordinal += missing_records;
        ReadStep::Gap { byte, len: next - byte, missing_records }
    }

    /// The number of records in the gap before the current position. The seal determines it, if
    /// there is one. Otherwise it is at least one, and small enough that the following versions
    /// stay below the next extent's.
    fn count_missing(&self, log: &Log, gap: u64) -> u64 {
        let mut ahead = 0;
        let mut at = self.next;
        while at < self.seal_offset_max + SEAL_BYTES as u64 {
            match self.record_at(log, at) {
                Some(cut) if cut.is_meta() && cut.tag() == meta::TRUNCATED => break,
                Some(seal) if is_seal(seal) => {
                    let count = seal.value().try_into().map_or(0, u32::from_le_bytes);
                    return u64::from(count).saturating_sub(self.ordinal + ahead);
                }
                Some(record) => {
                    ahead += record.ordinal_count();
                    at += record.stored_bytes() as u64;
                }
                None => at += RECORD_ALIGN as u64,
            }
        }
        let versions_left = log
            .version_base_after(self.version_base)
            .map_or(u64::MAX, |next| next.saturating_sub(self.version_base + self.ordinal + ahead));
        (gap / SEAL_BYTES as u64).min(versions_left).max(1)
    }

    fn record_at<'l>(&self, log: &'l Log, byte: u64) -> Option<Record<'l>> {
        let end = self.seal_offset_max + SEAL_BYTES as u64;
        let record = log.parse_next_readable(byte..end).ok()?;
        let seed = log.extents.get(self.id).seed;
        record.verify(&log.hasher, seed, PoolOffset::from_byte_offset(byte)).ok()?;
        Some(record)
    }
}

impl Log {
    /// The lowest version base of an appended extent that is newer than this one.
    fn version_base_after(&self, base: u64) -> Option<u64> {
        let appended =
            self.extents.iter().filter(|(_, extent)| extent.kind != ExtentKind::Compacted);
        appended.map(|(_, extent)| extent.version_base).filter(|other| *other > base).min()
    }
}

/// Whether this record ends the extent: a seal, or a truncation by an earlier recovery.
fn is_seal(record: Record<'_>) -> bool {
    record.kind() == RecordKind::Meta && matches!(record.tag(), meta::SEAL | meta::TRUNCATED)
}

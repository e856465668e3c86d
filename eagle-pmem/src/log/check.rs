//! Consistency checks: one record against its checksum, or the whole log against its accounting.
//!
//! An *extent* is the log's unit of allocation; it is *sealed* once it takes no more records. A
//! record's checksum is *pending* until its batch of appends ends. In a log that is purely in
//! memory it may be *deferred* until the *scrub*, the background checksum verification, reads it.

use super::Log;
use crate::extent::{ExtentId, ExtentState};
use crate::layout::{ExtentHeader, ExtentHeaderError, extent_header};
use crate::offset::PoolOffset;
use crate::record::RecordError;

/// The first inconsistency found in a log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum LogCheckError {
    /// An extent's header is damaged.
    #[error("extent {id}: header damaged: {1:?}", id = .0.raw())]
    Header(ExtentId, ExtentHeaderError),
    /// An extent's header belongs to another extent, or is outdated.
    #[error("extent {}: header does not belong here", .0.raw())]
    HeaderStale(ExtentId),
    /// A record is damaged.
    #[error("record at {offset:#x}: {1}", offset = .0.byte_offset())]
    Record(PoolOffset, RecordError),
    /// A tracked counter differs from the recounted value.
    #[error(
        "{}: {counter} kept as {tracked}, counted {counted}",
        .extent.map_or("log".to_owned(), |id| format!("extent {}", id.raw()))
    )]
    Accounting {
        /// The name of the counter.
        counter: &'static str,
        /// Its extent, or `None` for the whole log.
        extent: Option<ExtentId>,
        /// The tracked value.
        tracked: u64,
        /// The recounted value.
        counted: u64,
    },
}

impl Log {
    /// Verifies the record at an offset, for the scrub or for a reader that suspects damage. If its
    /// checksum is still pending in this batch, only the lengths are checked.
    ///
    /// # Errors
    /// The problem with the record.
    pub fn verify(&self, offset: PoolOffset) -> Result<(), RecordError> {
        let end = self.extents.records_end(self.extent_of(offset));
        let record = self.parse_next_readable(offset.byte_offset()..end)?;
        if !self.is_checksummed(offset) || record.is_crc_deferred() && !self.is_recoverable {
            return Ok(());
        }
        record.verify(&self.hasher, self.location_of(offset).seed, offset)
    }

    /// Reads the whole log and compares it with its accounting. `is_live` says which records the
    /// index points to. Must not be called within an atomic group of records.
    ///
    /// # Errors
    /// The first inconsistency.
    pub fn check(&self, mut is_live: impl FnMut(PoolOffset) -> bool) -> Result<(), LogCheckError> {
        let (mut used, mut live, mut in_use) = (0, 0, 0);
        for (id, extent) in self.extents() {
            self.check_header(id)?;
            let check_counter =
                |counter, tracked, counted| check_equal(counter, Some(id), tracked, counted);
            let (extent_live, records) = self.check_records(id, &mut is_live)?;
            check_counter("bytes live", extent.live_bytes, extent_live)?;
            check_counter("records", extent.record_count, records)?;
            if extent.state == ExtentState::Sealed {
                check_counter("frees due", 0, u64::from(extent_live == 0))?;
            }
            used += extent.used_bytes;
            live += extent_live;
            in_use += u64::from(extent.run_len);
        }
        let usage = self.usage();
        check_equal("bytes used", None, usage.bytes_used, used)?;
        check_equal("bytes live", None, usage.bytes_live, live)?;
        check_equal("extents in use", None, usage.extents as u64, in_use)
    }

    fn check_header(&self, id: ExtentId) -> Result<(), LogCheckError> {
        let start = self.extents.start_offset(id);
        let bytes = self.mapping.bytes(start..start + extent_header::BYTES as u64);
        let header = ExtentHeader::parse(bytes.try_into().expect("a header's bytes"))
            .map_err(|error| LogCheckError::Header(id, error))?;
        let tracked = self.extents.header(id);
        // On persistent memory, a multi-extent run may have become shorter than its header says.
        let run_len = if self.domain.is_dax() {
            header.run_len.max(tracked.run_len)
        } else {
            tracked.run_len
        };
        if header == (ExtentHeader { run_len, ..tracked }) {
            Ok(())
        } else {
            Err(LogCheckError::HeaderStale(id))
        }
    }

    /// Verifies all records of an extent. Returns the live bytes and the total number of records.
    fn check_records(
        &self,
        id: ExtentId,
        is_live: &mut impl FnMut(PoolOffset) -> bool,
    ) -> Result<(u64, u64), LogCheckError> {
        let (mut at, end) = (self.extents.records_start(id), self.extents.records_end(id));
        let (mut live, mut records) = (0, 0);
        while at < end {
            let offset = PoolOffset::from_byte_offset(at);
            self.verify(offset).map_err(|error| LogCheckError::Record(offset, error))?;
            let record = self.read(offset);
            let len = record.stored_bytes() as u64;
            live += if is_live(offset) { len } else { 0 };
            // A filler counts as all the damaged records that it replaces.
            records += record.ordinal_count();
            at += len;
        }
        Ok((live, records))
    }
}

fn check_equal(
    counter: &'static str,
    extent: Option<ExtentId>,
    tracked: u64,
    counted: u64,
) -> Result<(), LogCheckError> {
    if tracked == counted {
        Ok(())
    } else {
        Err(LogCheckError::Accounting { counter, extent, tracked, counted })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{LogConfig, RecordKind, RecordParts};

    fn log() -> Log {
        let config = LogConfig { extent_bytes: 64 << 10, ..LogConfig::new(1, 4 << 20) };
        Log::anonymous(config).unwrap()
    }

    /// Fills the open extent, which is the first of the pool.
    fn fill_extent(log: &mut Log, fill: u8) -> Vec<PoolOffset> {
        let mut offsets = Vec::new();
        while log.usage().extents <= 1 {
            offsets.push(log.append(&RecordParts::new(
                RecordKind::String,
                b"key",
                &[&[fill; 100]],
            )));
        }
        offsets.pop();
        offsets
    }

    #[test]
    fn bytes_of_a_former_use_never_verify() {
        // An extent is filled, freed and reopened. The old records after its new end are intact,
        // but fail verification.
        let mut log = log();
        let old = fill_extent(&mut log, 1);
        log.commit();
        log.clear();
        log.append(&RecordParts::new(RecordKind::String, b"key", &[b"new"]));
        while log.extent_of(old[0]).raw() != 0 || log.extents().all(|(id, _)| id.raw() != 0) {
            log.append(&RecordParts::new(RecordKind::String, b"key", &[&[2; 60_000]]));
        }
        let reopened = log.location_of(old[0]).seed;
        let end = log.extents.records_end(log.extent_of(old[0]));
        let stale = old.iter().filter(|offset| offset.byte_offset() >= end);
        let mut stale_count = 0;
        for offset in stale {
            let bytes = log.read(*offset).as_bytes();
            assert_eq!(log.read(*offset).value(), [1; 100]);
            let error = crate::Record::parse(bytes, reopened, *offset).expect_err("stale");
            assert!(matches!(error, RecordError::Checksum { .. }));
            stale_count += 1;
        }
        assert!(stale_count > 10, "only {stale_count} stale records were looked at");
    }

    #[test]
    fn each_counter_is_checked() {
        // Each wrong counter is reported by name.
        let mut log = log();
        let offset = log.append(&RecordParts::new(RecordKind::String, b"key", &[b"value"]));
        let failed_counter = |result: Result<(), LogCheckError>| match result {
            Err(LogCheckError::Accounting { counter, .. }) => counter,
            other => panic!("{other:?}"),
        };
        log.check(|_| true).unwrap();
        assert_eq!(failed_counter(log.check(|_| false)), "bytes live");
        let id = log.extent_of(offset);
        log.extents.get_mut(id).record_count += 1;
        assert_eq!(failed_counter(log.check(|_| true)), "records");
        log.extents.get_mut(id).record_count -= 1;
        log.bytes_live -= 8;
        assert_eq!(failed_counter(log.check(|_| true)), "bytes live");
        log.bytes_live += 8;
        log.bytes_used += 8;
        assert_eq!(failed_counter(log.check(|_| true)), "bytes used");
        log.bytes_used -= 8;
        let start = log.extents.start_offset(id);
        log.mapping.bytes_mut(start..start + 1)[0] ^= 1;
        let error = log.check(|_| true).expect_err("a damaged header");
        assert!(matches!(error, LogCheckError::Header(_, ExtentHeaderError::Magic(_))));
    }
}

//! The scrub: re-reads sealed extents record by record, and verifies their checksums.
//!
//! An *extent* is the log's unit of allocation. It gets a new *sequence* number each time it is
//! opened, and is *sealed* once it takes no more records.
//!
//! It reads the log's memory, which is the pool itself on persistent memory.
//! Whether the file still matches is checked by comparing the two (`file_scrub`). After an invalid
//! record, the rest of its extent is skipped. So is an extent that is only on disk, which the
//! caller may load and pass to [`Log::verify_extent`].
//!
//! Long values of a purely in-memory log get their deferred checksums here
//! ([`Log::append_with_deferred_crc`]).

use super::Log;
use crate::extent::{ExtentId, ExtentState};
use crate::layout::{RECORD_ALIGN, record_header};
use crate::offset::PoolOffset;
use crate::record::RecordError;

/// The position of a scrub.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ScrubCursor {
    extent: u32,
    sequence: u64,
    next_offset: u64,
}

impl ScrubCursor {
    /// The cursor at the start of the extent with this index.
    pub const fn at_extent(extent: u32) -> Self {
        Self { extent, sequence: 0, next_offset: 0 }
    }

    /// The index of the current extent.
    pub const fn extent(&self) -> u32 {
        self.extent
    }
}

/// The result of one step of a scrub.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ScrubResult {
    /// The number of records that were read.
    pub records: u64,
    /// Their total size.
    pub bytes: u64,
    /// An invalid record and the sequence of its extent. The step ended there.
    pub damage: Option<(PoolOffset, u64, RecordError)>,
    /// An extent that was skipped because it is only on disk. The step ended there.
    pub skipped_cold: Option<ExtentId>,
    /// The pass is complete; the next step starts at the first extent.
    pub is_pass_done: bool,
}

impl Log {
    /// Continues the scrub for about `bytes` of records.
    pub fn scrub(&mut self, cursor: &mut ScrubCursor, bytes: u64) -> ScrubResult {
        let mut result = ScrubResult::default();
        while result.bytes < bytes {
            if cursor.extent as usize >= self.extents.len() {
                *cursor = ScrubCursor::default();
                result.is_pass_done = true;
                break;
            }
            let id = ExtentId::from_index(cursor.extent);
            let extent = self.extents.get(id);
            if cursor.next_offset == 0 {
                (cursor.sequence, cursor.next_offset) =
                    (extent.sequence, self.extents.records_start(id));
            }
            let is_current =
                extent.state == ExtentState::Sealed && extent.sequence == cursor.sequence;
            if !is_current || cursor.next_offset >= self.extents.records_end(id) {
                *cursor = ScrubCursor { extent: cursor.extent + 1, ..ScrubCursor::default() };
                continue;
            }
            if self.is_extent_cold(id) {
                result.skipped_cold = Some(id).filter(|id| !self.is_extent_unreadable(*id));
                *cursor = ScrubCursor { extent: cursor.extent + 1, ..ScrubCursor::default() };
                break;
            }
            let offset = PoolOffset::from_byte_offset(cursor.next_offset);
            if cursor.next_offset == self.extents.records_start(id) {
                self.forget_probes(&(cursor.next_offset..self.extents.records_end(id)));
            }
            if let Err(error) = self.verify(offset) {
                result.damage = Some((offset, extent.sequence, error));
                self.suspect_damage(offset);
                *cursor = ScrubCursor { extent: cursor.extent + 1, ..ScrubCursor::default() };
                break;
            }
            let record = self.read_in_place(offset);
            let len = record.stored_bytes().max(RECORD_ALIGN) as u64;
            // A record is immutable while a snapshot reads it.
            if record.is_crc_deferred() && !self.is_immutable(offset) {
                *self.flags_mut(offset) &= !record_header::DEFERRED_CRC;
                self.write_checksum(self.location_of(offset), len as usize);
            }
            cursor.next_offset += len;
            result.records += 1;
            result.bytes += len;
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{LogConfig, RecordKind, RecordParts};

    #[test]
    fn a_flipped_bit_is_found_in_the_next_pass() {
        // A pass reads every record of the sealed extents, in slices. A flipped bit in one of them
        // is found, even in its length.
        let config = LogConfig { extent_bytes: 64 << 10, ..LogConfig::new(1, 4 << 20) };
        let mut log = Log::anonymous(config).unwrap();
        let all: Vec<_> = (0..3000_u32)
            .map(|nth| {
                log.append(&RecordParts::new(RecordKind::String, &nth.to_le_bytes(), &[&[1; 40]]))
            })
            .collect();
        log.commit();
        let open = log.extent_of(all[2999]);
        let sealed = all.iter().filter(|offset| log.extent_of(**offset) != open).count() as u64;
        let pass = |log: &mut Log| {
            let (mut cursor, mut records, mut damage) = (ScrubCursor::default(), 0, Vec::new());
            loop {
                let result = log.scrub(&mut cursor, 1000);
                records += result.records;
                damage.extend(result.damage.map(|(offset, ..)| offset));
                if result.is_pass_done {
                    return (records, damage);
                }
            }
        };
        assert_eq!(pass(&mut log), (sealed, vec![]));
        for bit in [0, 37, 70, 100] {
            let byte = all[77].byte_offset() + bit / 8;
            log.mapping.bytes_mut(byte..byte + 1)[0] ^= 1 << (bit % 8);
            assert_eq!(pass(&mut log).1, [all[77]], "bit {bit}");
            log.mapping.bytes_mut(byte..byte + 1)[0] ^= 1 << (bit % 8);
        }
    }

    #[test]
    fn long_values_get_their_checksums_from_the_first_pass() {
        // Until then they may change and always verify. Afterwards a flipped bit is found, and an
        // in-place change updates the checksum. Records that a snapshot reads are left alone.
        let config = LogConfig { extent_bytes: 1 << 20, ..LogConfig::new(1, 16 << 20) };
        let mut log = Log::anonymous(config).unwrap();
        let parts = RecordParts::new(RecordKind::Chunk, b"key", &[]);
        let offset = log.append_with_deferred_crc(&parts, 65536, |value| value.fill(1));
        log.commit();
        log.append_with_deferred_crc(&parts, 1_000_000, |value| value.fill(2));
        log.commit();
        let fill = |value: &mut [u8]| {
            value[..9].fill(3);
            9
        };
        // SAFETY: the log has no reader.
        assert_eq!(unsafe { log.fill_value(offset, fill) }, 9);
        let pass = |log: &mut Log| log.scrub(&mut ScrubCursor::default(), 1).damage;
        let guard = log.read_only_view();
        assert!(pass(&mut log).is_none() && log.read(offset).is_crc_deferred());
        drop(guard);
        log.commit();
        assert!(pass(&mut log).is_none() && !log.read(offset).is_crc_deferred());
        assert!(log.change_value(offset, |value| value[7] = 4));
        assert!(pass(&mut log).is_none());
        let byte = offset.byte_offset() + 5000;
        log.mapping.bytes_mut(byte..byte + 1)[0] ^= 4;
        assert!(pass(&mut log).is_some());
    }
}

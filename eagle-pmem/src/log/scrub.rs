//! The scrub: re-reads sealed extents record by record, and verifies their checksums.
//!
//! It reads memory: after opening, the file's pages in the page cache, and later the log's own.
//! Whether the medium still matches is checked by comparing the two ([`super::mirror`]). After an
//! invalid record, the rest of its extent is skipped.
//!
//! Long values of a log that is not replayed get their checksums here ([`Log::append_long`]).

use super::Log;
use crate::extent::{ExtentId, ExtentState};
use crate::layout::{RECORD_ALIGN, record_header};
use crate::offset::PoolOffset;
use crate::record::RecordError;

/// The position of a scrub.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ScrubPlace {
    extent: u32,
    sequence: u64,
    next: u64,
}

/// The result of one slice of a scrub.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Scrubbed {
    /// The number of records that were read.
    pub records: u64,
    /// Their total size.
    pub bytes: u64,
    /// An invalid record and the sequence of its extent. The slice ended there.
    pub damage: Option<(PoolOffset, u64, RecordError)>,
    /// The pass is complete; the next slice starts at the first extent.
    pub is_over: bool,
}

impl Log {
    /// Continues the scrub for about `bytes` of records.
    pub fn scrub(&mut self, place: &mut ScrubPlace, bytes: u64) -> Scrubbed {
        let mut done = Scrubbed::default();
        while done.bytes < bytes {
            if place.extent as usize >= self.extents.len() {
                *place = ScrubPlace::default();
                done.is_over = true;
                break;
            }
            let id = ExtentId::from_index(place.extent);
            let extent = self.extents.get(id);
            if place.next == 0 {
                (place.sequence, place.next) = (extent.sequence, self.extents.records_start(id));
            }
            let is_there = extent.state == ExtentState::Sealed && extent.sequence == place.sequence;
            if !is_there || place.next >= self.extents.records_end(id) {
                *place = ScrubPlace { extent: place.extent + 1, ..ScrubPlace::default() };
                continue;
            }
            let offset = PoolOffset::from_byte(place.next);
            if let Err(error) = self.verify(offset) {
                done.damage = Some((offset, extent.sequence, error));
                *place = ScrubPlace { extent: place.extent + 1, ..ScrubPlace::default() };
                break;
            }
            let record = self.read(offset);
            let len = record.bytes_on_medium().max(RECORD_ALIGN) as u64;
            if record.is_late() && !self.is_fixed(offset) {
                *self.flags_mut(offset) &= !record_header::LATE;
                self.write_checksum(self.place_of(offset), len as usize);
            }
            place.next += len;
            done.records += 1;
            done.bytes += len;
        }
        done
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Kind, LogConfig, RecordParts};

    #[test]
    fn a_flipped_bit_is_found_in_the_next_pass() {
        // A pass reads every record of the sealed extents, in slices. A flipped bit in one of them
        // is found, even in its length.
        let config = LogConfig { extent_bytes: 64 << 10, ..LogConfig::new(1, 4 << 20) };
        let mut log = Log::anonymous(config).unwrap();
        let all: Vec<_> = (0..3000_u32)
            .map(|nth| log.append(&RecordParts::new(Kind::String, &nth.to_le_bytes(), &[&[1; 40]])))
            .collect();
        log.commit();
        let open = log.extent_of(all[2999]);
        let sealed = all.iter().filter(|offset| log.extent_of(**offset) != open).count() as u64;
        let pass = |log: &mut Log| {
            let (mut place, mut records, mut damage) = (ScrubPlace::default(), 0, Vec::new());
            loop {
                let done = log.scrub(&mut place, 1000);
                records += done.records;
                damage.extend(done.damage.map(|(offset, ..)| offset));
                if done.is_over {
                    return (records, damage);
                }
            }
        };
        assert_eq!(pass(&mut log), (sealed, vec![]));
        for bit in [0, 37, 70, 100] {
            let byte = all[77].byte() + bit / 8;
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
        let parts = RecordParts::new(Kind::Chunk, b"key", &[]);
        let offset = log.append_long(&parts, 65536, |value| value.fill(1));
        log.commit();
        log.append_long(&parts, 1_000_000, |value| value.fill(2));
        log.commit();
        assert_eq!(
            log.fill_value(offset, |value| {
                value[..9].fill(3);
                9
            }),
            9
        );
        let pass = |log: &mut Log| log.scrub(&mut ScrubPlace::default(), 1).damage;
        let kept = log.keep();
        assert!(pass(&mut log).is_none() && log.read(offset).is_late());
        drop(kept);
        log.commit();
        assert!(pass(&mut log).is_none() && !log.read(offset).is_late());
        assert!(log.change_value(offset, |value| value[7] = 4));
        assert!(pass(&mut log).is_none());
        let byte = offset.byte() + 5000;
        log.mapping.bytes_mut(byte..byte + 1)[0] ^= 4;
        assert!(pass(&mut log).is_some());
    }
}

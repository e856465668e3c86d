//! Record prefixes, with which a command can remove more cold data than fits in memory.
//!
//! A removal needs a record's header and key, and at most the start of its value. So beyond the
//! fetch limit the record is read and verified as usual, but the cache keeps only its *prefix*: a
//! copy whose value is truncated. Its checksum field holds the size of the whole record.
//!
//! Invariant: only the reads of this module and [`Log::fetch_prefix`] return a prefix. For any
//! other reader the record is not in memory.

use crate::layout::{RECORD_ALIGN, record_header};
use crate::log::Log;
use crate::offset::PoolOffset;
use crate::record::{Record, RecordLayout};

/// The bytes of the value that a prefix has.
const PREFIX_VALUE_BYTES: usize = 48;

/// The prefix of a record; `None` if it would have the whole value.
pub(super) fn encode_prefix(record: Record<'_>) -> Option<Vec<u8>> {
    (record.value().len() > PREFIX_VALUE_BYTES).then(|| {
        let (parts, value) = (record.parts(), &record.value()[..PREFIX_VALUE_BYTES]);
        let layout = RecordLayout::of(&parts, value.len(), None);
        let mut bytes = vec![0; layout.len];
        layout.write(&parts, &mut bytes).copy_from_slice(value);
        let size = (record.stored_bytes() / RECORD_ALIGN) as u32;
        bytes[record_header::CRC..record_header::KIND].copy_from_slice(&size.to_le_bytes());
        bytes
    })
}

impl Log {
    /// Like [`Log::read`], but the value may be truncated to 48 bytes. Besides those, only the
    /// [`Record::parts`] may be used.
    #[inline(always)]
    pub fn read_prefix(&self, offset: PoolOffset) -> Record<'_> {
        if (offset.byte_offset() as usize) < self.in_place_limit {
            self.read_below(offset, self.in_place_limit)
        } else {
            self.read_prefix_with_cold_data(offset)
        }
    }

    #[inline(never)]
    fn read_prefix_with_cold_data(&self, offset: PoolOffset) -> Record<'_> {
        self.cached_prefix(offset).unwrap_or_else(|| self.read_with_cold_data(offset))
    }

    /// [`Log::read_prefix`] for a lookup, which passes a damaged record so that it can be replaced.
    /// While reads are checked ([`Log::set_checks_reads`]) it may not: the key would seem missing.
    #[inline(always)]
    pub fn read_candidate(&self, offset: PoolOffset) -> Option<Record<'_>> {
        if (offset.byte_offset() as usize) < self.in_place_limit {
            Some(self.read_below(offset, self.in_place_limit))
        } else {
            self.read_candidate_with_cold_data(offset)
        }
    }

    #[inline(never)]
    fn read_candidate_with_cold_data(&self, offset: PoolOffset) -> Option<Record<'_>> {
        if self.cold.checks_reads.get() || self.verification.is_replaying {
            return Some(self.read_prefix_with_cold_data(offset));
        }
        self.cached_prefix(offset).or_else(|| self.read_unless_damaged(offset))
    }

    /// The size of a record, of which at least the prefix is in memory.
    #[inline(always)]
    pub(in crate::log) fn stored_bytes_at(&self, offset: PoolOffset) -> u64 {
        if (offset.byte_offset() as usize) < self.in_place_limit {
            self.read_below(offset, self.in_place_limit).stored_bytes() as u64
        } else {
            self.stored_bytes_with_cold_data(offset)
        }
    }

    #[inline(never)]
    fn stored_bytes_with_cold_data(&self, offset: PoolOffset) -> u64 {
        match self.cached_prefix(offset) {
            Some(prefix) => u64::from(prefix.crc()) * RECORD_ALIGN as u64,
            None => self.read(offset).stored_bytes() as u64,
        }
    }

    /// The prefix of a cold record, if the cache has no more of it.
    #[inline]
    pub(in crate::log) fn cached_prefix(&self, offset: PoolOffset) -> Option<Record<'_>> {
        if !self.is_cold(offset) {
            return None;
        }
        let cache = self.cold.cache.borrow();
        let entry = cache.get(offset, self.sequence_at(offset))?;
        // SAFETY: copies leave the cache only through `&mut self`.
        unsafe { entry.record() }.filter(|_| !entry.is_fetched())
    }
}

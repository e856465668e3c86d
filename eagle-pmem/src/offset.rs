//! Integer newtypes: a record's offset in a pool, a log's position, and a collection's ID.
//!
//! A *pool* is the file or memory that holds a shard's log. It starts with the *superblocks*, its
//! metadata.
//!
//! An offset counts units of 8 bytes, since records are 8-byte aligned. 36 bits then address 512
//! GiB, and leave the index 28 bits of its 8-byte entry. The superblocks are at offset 0, so 0 is
//! never a record and can mean "none".

use crate::layout::RECORD_ALIGN;

/// The offset of a record in its pool, in units of 8 bytes. It has at most [`PoolOffset::BITS`]
/// bits; 0 is never a record.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[repr(transparent)]
pub struct PoolOffset(u64);

impl PoolOffset {
    /// The width of an offset in bits.
    pub const BITS: u32 = 36;

    /// Creates an offset from its raw value. Reading an offset that no append returned is safe, but
    /// yields no record.
    #[inline(always)]
    pub const fn from_raw(raw: u64) -> Self {
        debug_assert!(raw >> Self::BITS == 0, "an offset has 36 bits");
        Self(raw)
    }

    /// The raw value, for an index to store: non-zero and below 2^36.
    #[inline(always)]
    pub const fn raw(self) -> u64 {
        self.0
    }

    /// The offset of a byte position, which must be aligned to 8.
    #[inline(always)]
    pub(crate) const fn from_byte_offset(byte: u64) -> Self {
        debug_assert!(byte.is_multiple_of(RECORD_ALIGN as u64));
        Self::from_raw(byte / RECORD_ALIGN as u64)
    }

    /// The offset from the start of the pool in bytes.
    #[inline(always)]
    pub const fn byte_offset(self) -> u64 {
        self.0 * RECORD_ALIGN as u64
    }
}

/// A log's position: the bytes written to it since it was opened. Every change increases it, so a
/// reader that saw position p has seen every change up to p.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
#[repr(transparent)]
pub struct LogPosition(u64);

impl LogPosition {
    /// Creates a position from its raw value.
    pub const fn from_raw(raw: u64) -> Self {
        Self(raw)
    }

    /// The raw value.
    pub const fn raw(self) -> u64 {
        self.0
    }

    /// Advances by `bytes`.
    #[inline(always)]
    pub(crate) fn advance(&mut self, bytes: u64) {
        self.0 += bytes;
    }
}

/// The 56-bit ID of a collection that is stored as several records. Its elements carry the ID
/// instead of its key. It is never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[repr(transparent)]
pub struct CollectionId(u64);

impl CollectionId {
    /// The width of a collection ID in bits.
    pub const BITS: u32 = 56;
    /// The bits that fit into a record's ID field. An ID with more is *wide* ([`crate::layout`]).
    pub const NARROW_BITS: u32 = 40;

    /// Creates an ID from its raw value, which must be below 2^56.
    ///
    /// # Panics
    /// If the value does not fit.
    #[inline]
    pub const fn from_raw(raw: u64) -> Self {
        assert!(raw >> Self::BITS == 0, "a collection id has 56 bits");
        Self(raw)
    }

    /// The bits above the narrow ones.
    #[inline(always)]
    pub const fn high_bits(self) -> u16 {
        (self.0 >> Self::NARROW_BITS) as u16
    }

    /// The raw value.
    #[inline(always)]
    pub const fn raw(self) -> u64 {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offset_counts_units_of_eight_bytes() {
        // The largest offset addresses the last 8 bytes of 512 GiB.
        let last = PoolOffset::from_raw((1 << PoolOffset::BITS) - 1);
        assert_eq!(last.byte_offset() + 8, 512 << 30);
        assert_eq!(PoolOffset::from_byte_offset(last.byte_offset()), last);
    }

    #[test]
    fn a_position_advances_by_bytes() {
        // A position is a sum of bytes, and is ordered accordingly.
        let mut position = LogPosition::default();
        position.advance(88);
        assert!(position > LogPosition::default());
        assert_eq!(position, LogPosition::from_raw(88));
    }
}

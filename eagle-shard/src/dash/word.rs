//! The index entry: the eight bytes that the index stores for a key, besides its fingerprint.
//!
//! ```text
//!  63         50 49       40  39  38 36 35                                  0
//!  ├────────────┼───────────┼────┼─────┼────────────────────────────────────┤
//!  │ hash  14   │ access 10 │ ex │ tag │ offset  36                         │
//!  └────────────┴───────────┴────┴─────┴────────────────────────────────────┘
//! ```
//!
//! - **offset** is the record's log offset, in units that the keyspace chooses.
//! - **tag** and **access** also belong to the keyspace: the value's type and its LRU or LFU stamp.
//!   In the table of a set, **access** tells which member of the record is meant.
//! - **ex** is set if the record has an expiry.
//! - **hash** belongs to the index: 14 cached bits of the key's hash (see `hash`), so that splits,
//!   merges and scans can place the entry without reading its record.

/// Bits of the offset.
pub const OFFSET_BITS: u32 = 36;
/// Bits of the type tag.
pub const TAG_BITS: u32 = 3;
/// Bits of the access stamp.
pub const ACCESS_BITS: u32 = 10;
/// The number of cached hash bits.
pub(super) const CACHED_HASH_BITS: u32 = 14;

const TAG_AT: u32 = OFFSET_BITS;
const EXPIRY_AT: u32 = TAG_AT + TAG_BITS;
const ACCESS_AT: u32 = EXPIRY_AT + 1;
const CACHED_HASH_AT: u32 = ACCESS_AT + ACCESS_BITS;
const _: () = assert!(CACHED_HASH_AT + CACHED_HASH_BITS == u64::BITS);
const _: () = assert!(size_of::<IndexEntry>() == 8);

/// The log offset of an entry's record, and the metadata that is available without reading it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(transparent)]
pub struct IndexEntry(u64);

impl IndexEntry {
    pub(super) const ZERO: IndexEntry = IndexEntry(0);

    /// An entry without an expiry or an access stamp.
    ///
    /// Panics if `offset` needs more than [`OFFSET_BITS`] or `tag` more than [`TAG_BITS`].
    #[inline]
    pub const fn new(offset: u64, tag: u8) -> IndexEntry {
        assert!(offset >> OFFSET_BITS == 0 && tag >> TAG_BITS == 0);
        IndexEntry(offset | (tag as u64) << TAG_AT)
    }

    /// The record's log offset.
    #[inline]
    pub const fn offset(self) -> u64 {
        self.field(0, OFFSET_BITS)
    }

    /// The type tag.
    #[inline]
    pub const fn tag(self) -> u8 {
        self.field(TAG_AT, TAG_BITS) as u8
    }

    /// Whether the record carries an expiry.
    #[inline]
    pub const fn has_expiry(self) -> bool {
        self.field(EXPIRY_AT, 1) == 1
    }

    /// The access stamp (LRU or LFU): 0..1024, encoded by the keyspace.
    #[inline]
    pub const fn access_stamp(self) -> u16 {
        self.field(ACCESS_AT, ACCESS_BITS) as u16
    }

    #[inline]
    pub(super) const fn cached_bits(self) -> u16 {
        self.field(CACHED_HASH_AT, CACHED_HASH_BITS) as u16
    }

    /// The same with another offset. Panics if it needs more than [`OFFSET_BITS`].
    #[inline]
    pub const fn with_offset(self, offset: u64) -> IndexEntry {
        self.with_field(0, OFFSET_BITS, offset)
    }

    /// The same with another type tag. Panics if it needs more than [`TAG_BITS`].
    #[inline]
    pub const fn with_tag(self, tag: u8) -> IndexEntry {
        self.with_field(TAG_AT, TAG_BITS, tag as u64)
    }

    /// The same with or without an expiry.
    #[inline]
    pub const fn with_expiry(self, has_expiry: bool) -> IndexEntry {
        self.with_field(EXPIRY_AT, 1, has_expiry as u64)
    }

    /// The same with another access stamp. Panics if it needs more than [`ACCESS_BITS`].
    #[inline]
    pub const fn with_access_stamp(self, stamp: u16) -> IndexEntry {
        self.with_field(ACCESS_AT, ACCESS_BITS, stamp as u64)
    }

    #[inline]
    pub(super) const fn with_cached_bits(self, cached_bits: u16) -> IndexEntry {
        self.with_field(CACHED_HASH_AT, CACHED_HASH_BITS, cached_bits as u64)
    }

    #[inline]
    const fn field(self, at: u32, bits: u32) -> u64 {
        (self.0 >> at) & ((1 << bits) - 1)
    }

    #[inline]
    const fn with_field(self, at: u32, bits: u32, value: u64) -> IndexEntry {
        assert!(value >> bits == 0);
        let mask = ((1 << bits) - 1) << at;
        IndexEntry((self.0 & !mask) | value << at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_do_not_touch_each_other() {
        // Each field, set to all ones and back, leaves the others as they were.
        let entry = IndexEntry::new(0x5_5555_5555, 5)
            .with_expiry(true)
            .with_access_stamp(0x155)
            .with_cached_bits(0x1555);
        let seen = |w: IndexEntry| {
            (w.offset(), w.tag(), w.has_expiry(), w.access_stamp(), w.cached_bits())
        };
        assert_eq!(seen(entry), (0x5_5555_5555, 5, true, 0x155, 0x1555));
        assert_eq!(seen(entry.with_offset((1 << 36) - 1)), ((1 << 36) - 1, 5, true, 0x155, 0x1555));
        assert_eq!(seen(entry.with_tag(7)), (0x5_5555_5555, 7, true, 0x155, 0x1555));
        assert_eq!(seen(entry.with_expiry(false)), (0x5_5555_5555, 5, false, 0x155, 0x1555));
        assert_eq!(seen(entry.with_access_stamp(0x3ff)), (0x5_5555_5555, 5, true, 0x3ff, 0x1555));
        assert_eq!(seen(entry.with_cached_bits(0x3fff)), (0x5_5555_5555, 5, true, 0x155, 0x3fff));
    }
}

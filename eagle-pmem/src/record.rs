//! A record is a self-describing, checksummed entry of the log. [`RecordParts`] is the input for an
//! append, and [`Record`] is the view for reading.
//!
//! [`crate::layout`] describes the bytes. A record's `RecordLayout` says which fields it has and
//! where, so its size is known before it is written.
//!
//! There are two ways to read a record. `Record::from_ptr_unchecked` is for offsets that the log
//! returned: it takes few instructions and checks nothing. [`Record::parse`] is for untrusted
//! bytes, and never panics.

mod parts;

pub use parts::{EXPIRY_MS_MAX, RecordParts};
pub(crate) use parts::{KEY_OR_VALUE_BYTES_MAX, RecordLayout};

use crate::checksum::{ExtentSeed, RecordHasher};
use crate::layout::record_header as header;
use crate::layout::{RECORD_ALIGN, meta};
use crate::offset::{CollectionId, PoolOffset};
use std::fmt;

/// The kind of a record. The log itself only distinguishes tombstones; the other kinds are for the
/// shard and for recovery.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[repr(u8)]
pub enum RecordKind {
    /// A key and its string value.
    String = 1,
    /// A key and its small collection, packed into this one record.
    Packed = 2,
    /// A change to the packed collection of a key.
    Patch = 3,
    /// A key and the ID of its large collection, whose elements are separate records.
    Head = 4,
    /// An element of a large collection, by the collection's id.
    Element = 5,
    /// Elements were removed from the ends of a list. Replaces the previous trim.
    Trim = 6,
    /// A key or an element was deleted.
    Tombstone = 7,
    /// A piece of a large string, or a change to one.
    Chunk = 8,
    /// A database was flushed. Its records of lower versions are dead.
    Flush = 9,
    /// Two databases were swapped.
    Swap = 10,
    /// Ends an atomic group of records that belongs to a transaction.
    Prepare = 11,
    /// Other clients may have seen a transaction from here on.
    Commit = 12,
    /// Metadata of the log or the shard.
    Meta = 13,
}

impl RecordKind {
    /// The kind with this number.
    #[inline]
    pub const fn from_byte(byte: u8) -> Option<Self> {
        Some(match byte {
            1 => Self::String,
            2 => Self::Packed,
            3 => Self::Patch,
            4 => Self::Head,
            5 => Self::Element,
            6 => Self::Trim,
            7 => Self::Tombstone,
            8 => Self::Chunk,
            9 => Self::Flush,
            10 => Self::Swap,
            11 => Self::Prepare,
            12 => Self::Commit,
            13 => Self::Meta,
            _ => return None,
        })
    }
}

/// A record, read in place.
#[derive(Clone, Copy)]
pub struct Record<'a> {
    /// The whole record with its padding, a multiple of 8 bytes. It covers at least the header, key
    /// and value.
    bytes: &'a [u8],
    key_at: u32,
    key_len: u32,
    value_len: u32,
}

/// Why bytes are not a valid record.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RecordError {
    /// There are fewer bytes than the header needs or declares.
    #[error("record of {wanted} bytes where only {found} are")]
    Short {
        /// The bytes that the record would need.
        wanted: u64,
        /// The bytes that are available.
        found: u64,
    },
    /// An unknown kind. It is 0 where nothing was ever written.
    #[error("unknown record kind {0}")]
    RecordKind(u8),
    /// Unknown flags.
    #[error("unknown record flags {0:#010b}")]
    Flags(u8),
    /// Long lengths (4 bytes each) are used where the short form (1 and 2 bytes) would fit.
    #[error("record lengths are not in their shortest form")]
    Lengths,
    /// The device cannot deliver the bytes.
    #[error("the device cannot read it")]
    Unreadable,
    /// The checksum is wrong.
    #[error("record checksum {found:#010x}, computed {computed:#010x}")]
    Checksum {
        /// The checksum in the record.
        found: u32,
        /// The checksum computed for its bytes at this offset.
        computed: u32,
    },
}

impl<'a> Record<'a> {
    /// The record that starts at `start`, unchecked.
    ///
    /// # Safety
    /// `available` bytes from `start` on are initialised, readable and unchanged for `'a`. They
    /// hold a record, or are enough for any record with short lengths.
    #[inline(always)]
    pub(crate) unsafe fn from_ptr_unchecked(start: *const u8, available: usize) -> Self {
        // SAFETY: the caller guarantees a header and short lengths. Long lengths are checked.
        unsafe {
            let flags = *start.add(header::FLAGS);
            let key_at = header::key_at(flags);
            let (key_len, value_len) = if flags & header::LONG_LENGTHS == 0 {
                let value_len =
                    u16::from_le_bytes(start.add(header::VALUE_LEN).cast::<[u8; 2]>().read());
                (u32::from(*start.add(header::KEY_LEN)), u32::from(value_len))
            } else {
                let long = start.add(header::long_lengths_at(flags));
                let lens = [long.cast::<[u8; 4]>().read(), long.add(4).cast::<[u8; 4]>().read()]
                    .map(u32::from_le_bytes);
                let len =
                    (key_at + lens[0] as usize + lens[1] as usize).next_multiple_of(RECORD_ALIGN);
                assert!(len <= available, "a record lies within the pool");
                (lens[0], lens[1])
            };
            // `next_multiple_of` compiles to twice as many instructions.
            let end = key_at + key_len as usize + value_len as usize;
            let len = (end + RECORD_ALIGN - 1) & !(RECORD_ALIGN - 1);
            let bytes = std::slice::from_raw_parts(start, len);
            Self { bytes, key_at: key_at as u32, key_len, value_len }
        }
    }

    /// Parses the record at the start of untrusted `bytes`. The checksum must be valid for `offset`
    /// and `seed`, which identifies the current use of the record's *extent* (the log's unit of
    /// allocation). Bytes after the record are ignored.
    ///
    /// # Errors
    /// Why the bytes are not a record. Never panics.
    pub fn parse(
        bytes: &'a [u8],
        seed: ExtentSeed,
        offset: PoolOffset,
    ) -> Result<Self, RecordError> {
        let record = Self::parse_unverified(bytes)?;
        record.verify(&RecordHasher::new(), seed, offset)?;
        Ok(record)
    }

    /// As [`Record::parse`], without the checksum. The lengths are within `bytes`, but the rest may
    /// be garbage.
    pub(crate) fn parse_unverified(bytes: &'a [u8]) -> Result<Self, RecordError> {
        let short = |wanted: u64| RecordError::Short { wanted, found: bytes.len() as u64 };
        if bytes.len() < header::BYTES {
            return Err(short(header::BYTES as u64));
        }
        if RecordKind::from_byte(bytes[header::KIND]).is_none() {
            return Err(RecordError::RecordKind(bytes[header::KIND]));
        }
        let flags = bytes[header::FLAGS];
        // Only a log that is recovered has batches, and it defers no checksum.
        if flags & header::STARTS_BATCH != 0 && flags & header::DEFERRED_CRC != 0 {
            return Err(RecordError::Flags(flags));
        }
        let key_at = header::key_at(flags);
        if bytes.len() < key_at {
            return Err(short(key_at as u64));
        }
        let short_lens = (
            u32::from(bytes[header::KEY_LEN]),
            u32::from(u16::from_le_bytes([bytes[header::VALUE_LEN], bytes[header::VALUE_LEN + 1]])),
        );
        let (key_len, value_len) = if flags & header::LONG_LENGTHS == 0 {
            short_lens
        } else {
            let long = header::long_lengths_at(flags);
            let lens = (read_le(bytes, long, 4) as u32, read_le(bytes, long + 4, 4) as u32);
            let has_wide_id = short_lens.1 != 0;
            let needed = has_wide_id || lens.0 > u32::from(u8::MAX) || lens.1 > u32::from(u16::MAX);
            if short_lens.0 != 0
                || has_wide_id && flags & header::ID == 0
                || !needed
                || lens.0.max(lens.1) as usize > KEY_OR_VALUE_BYTES_MAX
            {
                return Err(RecordError::Lengths);
            }
            lens
        };
        let len = (key_at as u64 + u64::from(key_len) + u64::from(value_len))
            .next_multiple_of(RECORD_ALIGN as u64);
        if (bytes.len() as u64) < len {
            return Err(short(len));
        }
        Ok(Self { bytes: &bytes[..len as usize], key_at: key_at as u32, key_len, value_len })
    }

    /// The key that the first bytes of a damaged record declare.
    pub(crate) fn claimed_key(bytes: &[u8]) -> Option<&[u8]> {
        let flags = *bytes.get(header::FLAGS)?;
        let rest = bytes.get(header::key_at(flags)..)?;
        match flags & header::LONG_LENGTHS {
            0 => rest.get(..bytes[header::KEY_LEN].into()),
            _ => rest.get(..read_le(bytes, header::long_lengths_at(flags), 4) as usize),
        }
    }

    /// Checks that the checksum is valid for the bytes and their offset.
    pub(crate) fn verify(
        &self,
        checksum: &RecordHasher,
        seed: ExtentSeed,
        offset: PoolOffset,
    ) -> Result<(), RecordError> {
        let found = self.crc();
        let computed = checksum.checksum(&self.bytes[header::KIND..], seed.for_record_at(offset));
        if found == computed { Ok(()) } else { Err(RecordError::Checksum { found, computed }) }
    }

    /// The seed that would make the checksum valid.
    pub(crate) fn implied_seed(&self, checksum: &RecordHasher) -> u32 {
        self.crc() ^ checksum.checksum(&self.bytes[header::KIND..], 0)
    }

    /// The checksum in the record.
    pub(crate) fn crc(&self) -> u32 {
        read_le(self.bytes, header::CRC, 4) as u32
    }

    /// The bits by which the checksum is wrong; 0 for a valid record.
    pub(crate) fn checksum_error_bits(
        &self,
        checksum: &RecordHasher,
        seed: ExtentSeed,
        offset: PoolOffset,
    ) -> u32 {
        match self.verify(checksum, seed, offset) {
            Err(RecordError::Checksum { found, computed }) => found ^ computed,
            _ => 0,
        }
    }

    /// The kind of the record.
    ///
    /// # Panics
    /// If the bytes are not a record, because the offset did not come from the log.
    #[inline]
    pub fn kind(&self) -> RecordKind {
        RecordKind::from_byte(self.bytes[header::KIND]).expect("a record has a kind")
    }

    /// Whether this is a meta record. The result may be wrong if its bytes are damaged.
    #[inline(always)]
    pub(crate) fn is_meta(&self) -> bool {
        self.bytes[header::KIND] == RecordKind::Meta as u8
    }

    /// Whether this is an internal record: a meta record, or a transaction's Prepare or Commit.
    /// Unreliable like [`Record::is_meta`].
    #[inline(always)]
    pub(crate) fn is_internal(&self) -> bool {
        self.bytes[header::KIND] >= RecordKind::Prepare as u8
    }

    /// The tag that the shard gave it: type and encoding of the value.
    #[inline(always)]
    pub fn tag(&self) -> u8 {
        self.bytes[header::TAG]
    }

    /// The offset of the key.
    #[inline(always)]
    pub(crate) fn key_at(&self) -> usize {
        self.key_at as usize
    }

    /// Whether the lengths have the long form.
    #[inline(always)]
    pub(crate) fn has_long_lengths(&self) -> bool {
        self.flags() & header::LONG_LENGTHS != 0
    }

    #[inline(always)]
    fn flags(&self) -> u8 {
        self.bytes[header::FLAGS]
    }

    /// Whether its checksum is not computed yet, which is allowed only in a log that is purely in
    /// memory.
    #[inline(always)]
    pub(crate) fn is_crc_deferred(&self) -> bool {
        self.flags() & header::DEFERRED_CRC != 0
    }

    /// Whether the next record belongs to the same atomic group.
    #[inline]
    pub fn has_more_in_group(&self) -> bool {
        self.flags() & header::MORE_IN_GROUP != 0
    }

    /// Whether it is the first record of a batch.
    pub(crate) fn starts_batch(&self) -> bool {
        self.flags() & header::STARTS_BATCH != 0
    }

    /// The number of the database.
    #[inline]
    pub fn db(&self) -> u16 {
        let flags = self.flags();
        if flags & header::DB == 0 {
            0
        } else {
            read_le(self.bytes, header::db_at(flags), header::DB_BYTES) as u16
        }
    }

    /// The expiry, in Unix milliseconds.
    #[inline]
    pub fn expiry(&self) -> Option<u64> {
        (self.flags() & header::EXPIRY != 0)
            .then(|| read_le(self.bytes, header::BYTES, header::EXPIRY_BYTES))
    }

    /// The collection that the record belongs to.
    #[inline]
    pub fn id(&self) -> Option<CollectionId> {
        let flags = self.flags();
        (flags & header::ID != 0).then(|| {
            let mut raw = read_le(self.bytes, header::id_at(flags), header::ID_BYTES);
            if self.has_long_lengths() {
                raw |= read_le(self.bytes, header::VALUE_LEN, 2) << CollectionId::NARROW_BITS;
            }
            CollectionId::from_raw(raw)
        })
    }

    /// How many records it counts as. Only a filler for damaged records counts as more than one.
    #[inline]
    pub(crate) fn ordinal_count(&self) -> u64 {
        if self.is_meta() && self.tag() == meta::FILLER {
            return self.value().first_chunk().map_or(1, |count| u32::from_le_bytes(*count).into());
        }
        1
    }

    /// The explicit *version*: its number in the order of appends, stored when compaction moves it.
    /// Without one, the version is the base of the extent plus the record's position in it.
    #[inline]
    pub fn version(&self) -> Option<u64> {
        let flags = self.flags();
        (flags & header::VERSION != 0)
            .then(|| read_le(self.bytes, header::version_at(flags), header::VERSION_BYTES))
    }

    /// The bytes by which an explicit version has made a record longer, unless it is a tombstone.
    #[inline]
    pub(crate) fn version_bytes(&self) -> u64 {
        let end = self.key_at as usize + self.key_len as usize + self.value_len as usize;
        // The version fits into 7 bytes of padding.
        let has_grown = self.flags() & header::VERSION != 0
            && !end.is_multiple_of(RECORD_ALIGN)
            && self.bytes[header::KIND] != RecordKind::Tombstone as u8;
        u64::from(has_grown) * RECORD_ALIGN as u64
    }

    /// The key or field.
    #[inline(always)]
    pub fn key(&self) -> &'a [u8] {
        let at = self.key_at as usize;
        // SAFETY: when the record was constructed, the length of `bytes` was computed from these
        // lengths.
        unsafe { self.bytes.get_unchecked(at..at + self.key_len as usize) }
    }

    /// The value.
    #[inline(always)]
    pub fn value(&self) -> &'a [u8] {
        let at = self.key_at as usize + self.key_len as usize;
        // SAFETY: as in `key`.
        unsafe { self.bytes.get_unchecked(at..at + self.value_len as usize) }
    }

    /// Its stored size: a multiple of 8 bytes.
    #[inline(always)]
    pub fn stored_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Its stored bytes, including padding.
    #[inline]
    pub fn as_bytes(&self) -> &'a [u8] {
        self.bytes
    }

    /// The parts of the record without the value, for appending it again.
    #[inline]
    pub fn parts(&self) -> RecordParts<'a> {
        RecordParts {
            kind: self.kind(),
            tag: self.tag(),
            db: self.db(),
            expiry: self.expiry(),
            id: self.id(),
            key: self.key(),
            value: &[],
        }
    }
}

impl fmt::Debug for Record<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Record")
            .field("kind", &RecordKind::from_byte(self.bytes[header::KIND]))
            .field("tag", &self.tag())
            .field("more_follows", &self.has_more_in_group())
            .field("db", &self.db())
            .field("expiry", &self.expiry())
            .field("id", &self.id())
            .field("version", &self.version())
            .field("key", &self.key().escape_ascii().to_string())
            .field("value_len", &self.value_len)
            .finish()
    }
}

/// The little-endian number of `len` bytes at `at`.
#[inline(always)]
fn read_le(bytes: &[u8], at: usize, len: usize) -> u64 {
    let mut buffer = [0; 8];
    buffer[..len].copy_from_slice(&bytes[at..at + len]);
    u64::from_le_bytes(buffer)
}

#[cfg(test)]
mod tests;

//! The on-disk format of a pool, with a drawing of every structure. Assertions check the sizes.
//!
//! All numbers are little-endian. A *pool* holds a shard's log. It is two superblock copies and
//! *extents* (units of allocation) of one size:
//!
//! ```text
//!  0          4K         8K
//!  ├──────────┼──────────┼──────────────┬──────────────┬───────┬──────────────┐
//!  │ superblk │ superblk │ extent 0     │ extent 1     │  ...  │ extent n     │
//!  │ copy A   │ copy B   │              │              │       │              │
//!  └──────────┴──────────┴──────────────┴──────────────┴───────┴──────────────┘
//!  extent: header | record | record | ... | seal | zeros
//! ```
//!
//! In a persistent pool, the last record of a full extent is its *seal*, an end marker with the
//! record count. Each extent reserves [`SEAL_BYTES`] for it. An extent whose first word is zero is
//! free.
//!
//! A *run* is several adjacent extents with one header. It holds a record or *group* (records that
//! recovery applies atomically) that is too large for one extent. A record's *version* is its
//! number in the order of appends.
//!
//! # Extent header, 80 bytes
//!
//! ```text
//!  0        8        16         24             32     33       36             40            48       56
//!  ├────────┼────────┼──────────┼──────────────┼──────┼────────┼──────────────┼─────────────┼────────┤
//!  │ magic  │ pool id│ sequence │ version base │ kind │ zeros  │ run (extents)│ durable to  │ except │
//!  └────────┴────────┴──────────┴──────────────┴──────┴────────┴──────────────┴─────────────┴────────┘
//!  56                64               68       76         80
//!  ├─────────────────┼────────────────┼────────┼──────────┤
//!  │ prev. sequence  │ prev. extent   │ hint   │ checksum │
//!  └─────────────────┴────────────────┴────────┴──────────┘
//! ```
//!
//! - *Sequence* increases by one with each extent that is opened. *Version base* is the number of
//!   records appended before this extent.
//! - *Durable to* and *except* record what was synced when the extent was opened. Extents with a
//!   sequence below *durable to* were sealed and fully durable, except the one with the sequence
//!   *except*.
//! - *Prev.* identifies the extent that records were appended to before, or is 0. It lets recovery
//!   notice if that extent's header was never written.
//! - *Hint* is set by the shard: the expected size of its index.
//!
//! A header is invalidated by zeroing its magic and leaving the rest. When recovery drops an
//! extent, it writes a new header for it.
//!
//! # Record, a multiple of 8 bytes
//!
//! ```text
//!  0      4      5       6     7         8           10
//!  ├──────┼──────┼───────┼─────┼─────────┼───────────┼┄┄┄┄┄┄┄┄┬┄┄┄┄┄┄┄┄┄┄┄┬┄┄┄┄┬┄┄┄┄┬┄┄┄┄┄┄┄┄┄┼─────┬───────┬───────┐
//!  │ crc  │ kind │ flags │ tag │ key len │ value len │ expiry │ long lens │ db │ id │ version │ key │ value │ zeros │
//!  │ 4    │ 1    │ 1     │ 1   │ 1       │ 2         │ 6      │ 4 + 4     │ 2  │ 5  │ 7       │     │       │ 0..7  │
//!  └──────┴──────┴───────┴─────┴─────────┴───────────┴┄┄┄┄┄┄┄┄┴┄┄┄┄┄┄┄┄┄┄┄┴┄┄┄┄┴┄┄┄┄┴┄┄┄┄┄┄┄┄┄┴─────┴───────┴───────┘
//!                                                      └── each only if its flag is set ────────┘
//!  flags:  7              6   5         4    3    2      1        0
//!        │ starts batch │ 0 │ version │ id │ db │ long │ expiry │ more follows │
//! ```
//!
//! The CRC covers all bytes after it, including the padding. It is seeded (see
//! [`crate::ExtentSeed`]).
//!
//! A key above 255 bytes or a value above 65535 bytes sets *long*. Then both short lengths are 0,
//! and the long ones are valid. A record with 14 bytes of key and 64 of value takes 88 bytes, and
//! 96 with an expiry.
//!
//! A *wide* ID, of more than 40 bits, also sets *long*. Its upper 16 bits take the place of the
//! short value length.

/// Every record starts at a multiple of this.
pub const RECORD_ALIGN: usize = 8;

/// The size of the two superblock copies. Extent 0 starts after them.
pub const SUPERBLOCKS_BYTES: usize = 8192;

/// The largest pool: 36 bits address units of 8 bytes.
pub const POOL_BYTES_MAX: u64 = 512 << 30;

/// The smallest extent. A smaller one would be mostly header and unused tail.
pub const EXTENT_BYTES_MIN: usize = 64 << 10;
/// The largest extent. Offsets in it fit easily in 32 bits.
pub const EXTENT_BYTES_MAX: usize = 1 << 30;
/// The extent size of pools of 512 MiB or more. 1000 extents are 8 GiB, and writing one takes about
/// 5 ms.
pub const EXTENT_BYTES_DEFAULT: usize = 8 << 20;

/// The backing store writes whole pages. Extents and superblocks are multiples of a page.
pub const PAGE_BYTES: u64 = 4096;
const _: () = assert!(EXTENT_BYTES_MIN.is_multiple_of(PAGE_BYTES as usize));
const _: () = assert!(SUPERBLOCKS_BYTES.is_multiple_of(PAGE_BYTES as usize));

/// Bytes that each extent reserves for its seal: a [`crate::RecordKind::Meta`] record without key.
/// Its value is the number of records before it (`u32`).
pub const SEAL_BYTES: usize = record_bytes(0, 0, 4);
const _: () = assert!(SEAL_BYTES == 16);

/// Bytes of an extent that are not for records.
pub(crate) const EXTENT_OVERHEAD: u64 = (extent_header::BYTES + SEAL_BYTES) as u64;

/// Tags of [`crate::RecordKind::Meta`] records, by which recovery distinguishes them.
pub mod meta {
    /// The end of the extent.
    pub const SEAL: u8 = 1;
    /// Records how far the pool was synced when this record was written ([`crate::SyncPoint`]).
    pub const SYNC_MARKER: u8 = 2;
    /// Replaces damaged records. Its value starts with their count (`u32`).
    pub const FILLER: u8 = 3;
    /// Replaces a record of an incomplete transaction.
    pub const DISCARDED: u8 = 4;
    /// Replaces the first record that recovery has dropped because another shard lacks something.
    /// The extent ends before it.
    pub const TRUNCATED: u8 = 5;
    /// Ends a batch, and lists the batches of other shards that it follows
    /// ([`crate::WrittenBatches`]).
    pub const BATCH: u8 = 6;
}

/// The highest sequence and version. A record has 7 bytes for a version, and no pool gets this far.
pub const SEQUENCE_OR_VERSION_MAX: u64 = 1 << 55;

/// "EAGLEEX1", the magic number and format version of an extent.
pub const EXTENT_MAGIC: u64 = u64::from_le_bytes(*b"EAGLEEX1");

/// The offset of each field in an extent header.
pub mod extent_header {
    /// `u64`: [`super::EXTENT_MAGIC`].
    pub const MAGIC: usize = 0;
    /// `u64`: the pool that the extent belongs to.
    pub const POOL_ID: usize = MAGIC + 8;
    /// `u64`: the sequence number that the extent got when it was opened, unique in the pool.
    pub const SEQUENCE: usize = POOL_ID + 8;
    /// `u64`: the version of the first record that has no explicit one.
    pub const VERSION_BASE: usize = SEQUENCE + 8;
    /// `u8`: an [`super::ExtentKind`].
    pub const KIND: usize = VERSION_BASE + 8;
    /// 3 bytes of zeros.
    pub const ZEROS_A: usize = KIND + 1;
    /// `u32`: the number of adjacent extents with this header. More than 1 only for a run.
    pub const RUN_LEN: usize = ZEROS_A + 3;
    /// `u64`: extents with lower sequences are fully durable.
    pub const DURABLE_BEFORE: usize = RUN_LEN + 4;
    /// `u64`: the sequence of the one among them that is not, or 0.
    pub const DURABLE_EXCEPT: usize = DURABLE_BEFORE + 8;
    /// `u64`: the sequence of the extent that records were appended to before this one, or 0.
    pub const PREVIOUS: usize = DURABLE_EXCEPT + 8;
    /// `u32`: the index of that extent.
    pub const PREVIOUS_EXTENT: usize = PREVIOUS + 8;
    /// `u64`: the expected size of the shard's index, for preallocation when the pool is opened.
    pub const INDEX_SIZE_HINT: usize = PREVIOUS_EXTENT + 4;
    /// `u32`: crc32 of all bytes before it.
    pub const CHECKSUM: usize = INDEX_SIZE_HINT + 8;
    /// Size of the header.
    pub const BYTES: usize = CHECKSUM + 4;
}
const _: () = assert!(
    extent_header::BYTES == 80 && extent_header::RUN_LEN == 36 && extent_header::CHECKSUM == 76
);
const _: () = assert!(
    extent_header::BYTES.is_multiple_of(RECORD_ALIGN)
        && SUPERBLOCKS_BYTES.is_multiple_of(RECORD_ALIGN)
);

/// The offset of each field in a record.
pub mod record_header {
    /// `u32`: checksum of all bytes after it.
    pub const CRC: usize = 0;
    /// `u8`: a [`crate::RecordKind`].
    pub const KIND: usize = CRC + 4;
    /// `u8`: the flags below.
    pub const FLAGS: usize = KIND + 1;
    /// `u8`: defined by the shard: the value's type and encoding.
    pub const TAG: usize = FLAGS + 1;
    /// `u8`: length of the key, or 0 if long lengths follow.
    pub const KEY_LEN: usize = TAG + 1;
    /// `u16`: length of the value. If long lengths follow, the upper bits of the ID, or 0.
    pub const VALUE_LEN: usize = KEY_LEN + 1;
    /// Size of the part that every record has. The optional fields follow.
    pub const BYTES: usize = VALUE_LEN + 2;

    /// Size of an expiry: Unix time in milliseconds.
    pub const EXPIRY_BYTES: usize = 6;
    /// Size of the long lengths: key, then value, 4 bytes each.
    pub const LONG_LENGTHS_BYTES: usize = 8;
    /// Size of a database number.
    pub const DB_BYTES: usize = 2;
    /// Size of a collection id.
    pub const ID_BYTES: usize = 5;
    /// Size of an explicit version.
    pub const VERSION_BYTES: usize = 7;
    /// The largest header.
    pub const BYTES_MAX: usize =
        BYTES + EXPIRY_BYTES + LONG_LENGTHS_BYTES + DB_BYTES + ID_BYTES + VERSION_BYTES;

    /// The next record belongs to the same group.
    pub const MORE_IN_GROUP: u8 = 1 << 0;
    /// An expiry follows the header.
    pub const EXPIRY: u8 = 1 << 1;
    /// Long lengths follow.
    pub const LONG_LENGTHS: u8 = 1 << 2;
    /// A database number follows. Without it, the database is 0.
    pub const DB: u8 = 1 << 3;
    /// A collection id follows.
    pub const ID: u8 = 1 << 4;
    /// An explicit version follows. Without it, the version is the extent's base plus the record's
    /// position.
    pub const VERSION: u8 = 1 << 5;
    /// The checksum is deferred until the scrub (the background checksum verification) first reads
    /// the record. Used only in a log that is purely in memory, so it never appears on disk.
    pub const DEFERRED_CRC: u8 = 1 << 6;
    /// The first record of a batch, which is valid only with its mark ([`super::meta::BATCH`]).
    pub const STARTS_BATCH: u8 = 1 << 7;
    /// All other flags that may appear on disk.
    pub const FLAGS_ALL: u8 = MORE_IN_GROUP | EXPIRY | LONG_LENGTHS | DB | ID | VERSION;

    /// The offset of each optional field, given the flags. Valid only if the field's flag is set.
    pub(crate) const fn long_lengths_at(flags: u8) -> usize {
        BYTES + if flags & EXPIRY != 0 { EXPIRY_BYTES } else { 0 }
    }
    pub(crate) const fn db_at(flags: u8) -> usize {
        long_lengths_at(flags) + if flags & LONG_LENGTHS != 0 { LONG_LENGTHS_BYTES } else { 0 }
    }
    pub(crate) const fn id_at(flags: u8) -> usize {
        db_at(flags) + if flags & DB != 0 { DB_BYTES } else { 0 }
    }
    pub(crate) const fn version_at(flags: u8) -> usize {
        id_at(flags) + if flags & ID != 0 { ID_BYTES } else { 0 }
    }
    const fn end(flags: u8) -> usize {
        version_at(flags) + if flags & VERSION != 0 { VERSION_BYTES } else { 0 }
    }

    /// The offset of the key, by flags. The table fills one cache line.
    static KEY_AT: [u8; 64] = {
        let mut table = [0; 64];
        let mut flags = 0;
        while flags < 64 {
            table[flags] = end(flags as u8) as u8;
            flags += 1;
        }
        table
    };

    /// The offset of the key in a record with these flags.
    #[inline(always)]
    pub(crate) fn key_at(flags: u8) -> usize {
        KEY_AT[(flags & FLAGS_ALL) as usize] as usize
    }
}
const _: () = assert!(
    record_header::BYTES == 10 && record_header::BYTES_MAX == 38 && record_header::FLAGS_ALL == 63
);
const _: () =
    assert!(record_bytes(0, 14, 64) == 88 && record_bytes(record_header::EXPIRY, 14, 64) == 96);

/// The stored size of a record: the header with the fields of `flags`, the key and the value,
/// rounded up to 8 bytes.
pub(crate) const fn record_bytes(flags: u8, key_len: usize, value_len: usize) -> usize {
    let mut header = record_header::BYTES;
    let fields = [
        (record_header::EXPIRY, record_header::EXPIRY_BYTES),
        (record_header::LONG_LENGTHS, record_header::LONG_LENGTHS_BYTES),
        (record_header::DB, record_header::DB_BYTES),
        (record_header::ID, record_header::ID_BYTES),
        (record_header::VERSION, record_header::VERSION_BYTES),
    ];
    let mut i = 0;
    while i < fields.len() {
        if flags & fields[i].0 != 0 {
            header += fields[i].1;
        }
        i += 1;
    }
    (header + key_len + value_len).next_multiple_of(RECORD_ALIGN)
}

/// The maximum size of a record with this key and value, with any optional fields. Reserve this
/// much.
pub const fn record_bytes_max(key_len: usize, value_len: usize) -> usize {
    (record_header::BYTES_MAX + key_len + value_len).next_multiple_of(RECORD_ALIGN)
}

/// The kind of records in an extent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum ExtentKind {
    /// Records in the order in which they were appended.
    Appended = 1,
    /// Records that compaction moved here, in no order.
    Compacted = 2,
    /// One appended record or group that is too large for an extent: a run.
    Oversized = 3,
    /// No longer used: checkpoints are files of their own.
    Checkpoint = 4,
    /// No records: recovery removed the extent from the end of the log. Only invalid headers have
    /// this kind.
    Dropped = 5,
}

impl ExtentKind {
    /// The kind with this number.
    pub const fn from_byte(byte: u8) -> Option<Self> {
        Some(match byte {
            1 => Self::Appended,
            2 => Self::Compacted,
            3 => Self::Oversized,
            4 => Self::Checkpoint,
            5 => Self::Dropped,
            _ => return None,
        })
    }
}

/// A valid extent header.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ExtentHeader {
    /// The pool that the extent belongs to.
    pub pool_id: u64,
    /// The sequence number that the extent got when it was opened.
    pub sequence: u64,
    /// The version of the first record that has no explicit one.
    pub version_base: u64,
    /// The kind of records in the extent.
    pub kind: ExtentKind,
    /// The number of adjacent extents with this header, at least 1.
    pub run_len: u32,
    /// Extents with a lower sequence were fully durable when this one was opened.
    pub durable_before_sequence: u64,
    /// The sequence of the one exception to that, or 0 for none.
    pub durable_except_sequence: u64,
    /// The extent that records were appended to before: its sequence, or 0 for none, and its index.
    pub previous_appended: (u64, u32),
    /// The expected size of the shard's index, for preallocation when the pool is opened.
    pub index_size_hint: u64,
}

/// Why bytes are not a valid extent header.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ExtentHeaderError {
    /// They do not start with [`EXTENT_MAGIC`].
    Magic(u64),
    /// The checksum is wrong.
    Checksum,
    /// The checksum is right, but the kind is unknown.
    Kind(u8),
    /// The checksum is right, but the run length is 0.
    ZeroRunLen,
    /// The checksum is right, but the sequence or version is above [`SEQUENCE_OR_VERSION_MAX`], or
    /// the header refers to extents that were opened later.
    ImplausibleNumber,
}

impl ExtentHeader {
    /// The header as written to disk.
    pub fn to_bytes(&self) -> [u8; extent_header::BYTES] {
        use extent_header::*;
        let mut bytes = [0; BYTES];
        bytes[MAGIC..POOL_ID].copy_from_slice(&EXTENT_MAGIC.to_le_bytes());
        bytes[POOL_ID..SEQUENCE].copy_from_slice(&self.pool_id.to_le_bytes());
        bytes[SEQUENCE..VERSION_BASE].copy_from_slice(&self.sequence.to_le_bytes());
        bytes[VERSION_BASE..KIND].copy_from_slice(&self.version_base.to_le_bytes());
        bytes[KIND] = self.kind as u8;
        bytes[RUN_LEN..DURABLE_BEFORE].copy_from_slice(&self.run_len.to_le_bytes());
        bytes[DURABLE_BEFORE..DURABLE_EXCEPT]
            .copy_from_slice(&self.durable_before_sequence.to_le_bytes());
        bytes[DURABLE_EXCEPT..PREVIOUS]
            .copy_from_slice(&self.durable_except_sequence.to_le_bytes());
        bytes[PREVIOUS..PREVIOUS_EXTENT].copy_from_slice(&self.previous_appended.0.to_le_bytes());
        bytes[PREVIOUS_EXTENT..INDEX_SIZE_HINT]
            .copy_from_slice(&self.previous_appended.1.to_le_bytes());
        bytes[INDEX_SIZE_HINT..CHECKSUM].copy_from_slice(&self.index_size_hint.to_le_bytes());
        let checksum = crc32fast::hash(&bytes[..CHECKSUM]);
        bytes[CHECKSUM..].copy_from_slice(&checksum.to_le_bytes());
        bytes
    }

    /// Parses the former contents of an invalidated header.
    pub(crate) fn parse_invalidated(bytes: &[u8; extent_header::BYTES]) -> Option<Self> {
        let (magic, _) = bytes.split_at(extent_header::POOL_ID);
        if magic.iter().any(|byte| *byte != 0) {
            return None;
        }
        let mut restored = *bytes;
        restored[..extent_header::POOL_ID].copy_from_slice(&EXTENT_MAGIC.to_le_bytes());
        Self::parse(&restored).ok()
    }

    /// Parses a stored header.
    ///
    /// # Errors
    /// The first invalid part of the header.
    pub fn parse(bytes: &[u8; extent_header::BYTES]) -> Result<Self, ExtentHeaderError> {
        use extent_header::*;
        let u64_at = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().expect("8 bytes"));
        let u32_at = |at: usize| u32::from_le_bytes(bytes[at..at + 4].try_into().expect("4 bytes"));
        if u64_at(MAGIC) != EXTENT_MAGIC {
            return Err(ExtentHeaderError::Magic(u64_at(MAGIC)));
        }
        if u32_at(CHECKSUM) != crc32fast::hash(&bytes[..CHECKSUM]) {
            return Err(ExtentHeaderError::Checksum);
        }
        let kind =
            ExtentKind::from_byte(bytes[KIND]).ok_or(ExtentHeaderError::Kind(bytes[KIND]))?;
        let run_len = u32_at(RUN_LEN);
        if run_len == 0 {
            return Err(ExtentHeaderError::ZeroRunLen);
        }
        let sequence = u64_at(SEQUENCE);
        let refers_to_older = u64_at(DURABLE_BEFORE) <= sequence
            && [DURABLE_EXCEPT, PREVIOUS].iter().all(|at| u64_at(*at) <= sequence);
        if sequence.max(u64_at(VERSION_BASE)) > SEQUENCE_OR_VERSION_MAX || !refers_to_older {
            return Err(ExtentHeaderError::ImplausibleNumber);
        }
        Ok(Self {
            pool_id: u64_at(POOL_ID),
            sequence: u64_at(SEQUENCE),
            version_base: u64_at(VERSION_BASE),
            kind,
            run_len,
            durable_before_sequence: u64_at(DURABLE_BEFORE),
            durable_except_sequence: u64_at(DURABLE_EXCEPT),
            previous_appended: (u64_at(PREVIOUS), u32_at(PREVIOUS_EXTENT)),
            index_size_hint: u64_at(INDEX_SIZE_HINT),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_key_starts_after_the_flagged_fields() {
        // The offset table matches the drawing for every combination of flags.
        for flags in 0..=record_header::FLAGS_ALL {
            let unpadded = record_header::key_at(flags) + 7;
            assert_eq!(
                record_bytes(flags, 3, 4),
                unpadded.next_multiple_of(8),
                "flags {flags:06b}"
            );
        }
        assert_eq!(record_header::key_at(record_header::FLAGS_ALL), record_header::BYTES_MAX);
    }

    #[test]
    fn an_extent_header_round_trips_and_detects_bit_flips() {
        // A header round-trips, and flipping any single bit makes it invalid.
        let header = ExtentHeader {
            pool_id: 7,
            sequence: 1 << 40,
            version_base: 99,
            kind: ExtentKind::Compacted,
            run_len: 3,
            durable_before_sequence: 17,
            durable_except_sequence: 12,
            previous_appended: (16, 3),
            index_size_hint: 5,
        };
        let bytes = header.to_bytes();
        assert_eq!(ExtentHeader::parse(&bytes), Ok(header));
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes;
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(ExtentHeader::parse(&flipped).is_err(), "bit {bit}");
        }
    }
}

//! The superblock: the metadata at the start of a *pool*, the file that holds a shard's log.
//!
//! ```text
//!  0       8         16           24        32      34       36     37     38   40          48        64           72     80         88      96    4092       4096
//!  ├───────┼─────────┼────────────┼─────────┼───────┼────────┼──────┼──────┼────┼───────────┼─────────┼────────────┼──────┼──────────┼───────┼┄┄┄┄┄┼──────────┤
//!  │ magic │ version │ generation │ pool id │ shard │ shards │ slot │extent│ 0  │ hash seed │ boot id │    set     │stable│ patterns │ file  │  0  │ checksum │
//!  │       │ 4, zeros│            │         │       │        │ map  │shift │    │           │         │  version   │epoch │          │ bytes │     │          │
//!  └───────┴─────────┴────────────┴─────────┴───────┴────────┴──────┴──────┴────┴───────────┴─────────┴────────────┴──────┴──────────┴───────┴┄┄┄┄┄┴──────────┘
//! ```
//!
//! A pool has two copies, which are written alternately: generation `g` goes to copy `g % 2`. So
//! one copy stays intact if writing the other fails. The newer intact copy is used. If both copies
//! are zeros, the file was never finished, and no write to it was acknowledged.

use crate::layout::{EXTENT_BYTES_MAX, EXTENT_BYTES_MIN, SUPERBLOCKS_BYTES};

/// The size of one copy: a page, because disks write whole pages.
pub const SUPERBLOCK_BYTES: usize = SUPERBLOCKS_BYTES / 2;

/// "EAGLEPOL", the first bytes of a pool.
pub(crate) const SUPERBLOCK_MAGIC: u64 = u64::from_le_bytes(*b"EAGLEPOL");

/// The highest format version that this program supports. It also reads all earlier ones.
///
/// Version 2: a tombstone with tag 0 stands for many keys, which version 1 cannot apply. Version 3:
/// hash fields have expiry times, which version 2 would show as part of the values. Version 4:
/// transactions, and groups that continue in the next extent; version 3 would show part of one.
/// Version 5: a record may hold many list items or stream entries; version 3 rejects it as damaged.
/// Version 6: a chunk of a long string may have a patch; version 5 rejects it as damaged. Version
/// 7: records of further types, such as JSON documents; a pool gets this version with the first
/// one, and version 6 rejects such a record as damaged. Version 8, likewise: values that are split
/// into a head and a body, several levels of patches, and a flag in packed collections. Version 9:
/// a pending entry of a stream has one record, and version 8 would not find it by its consumer.
/// Members of a large set also share records, which version 8 rejects as damaged.
/// It also rejects patches above level 3, those that insert into a string, and sketches other than
/// Bloom filters. Version 10: arrays, vector sets and time series, which version 9 rejects.
/// Version 11: collection IDs of more than 40 bits, and lists with integers in binary form.
/// Version 12: batch marks, which order the writes of several shards.
pub const FORMAT_VERSION: u32 = 12;
/// The version of pools that need no higher one. An older pool is upgraded to it at its first
/// startup.
pub const FORMAT_VERSION_BASE: u32 = 6;

/// The offset of each field in a copy.
mod field {
    pub(super) const MAGIC: usize = 0;
    pub(super) const VERSION: usize = MAGIC + 8;
    pub(super) const GENERATION: usize = VERSION + 8;
    pub(super) const POOL_ID: usize = GENERATION + 8;
    pub(super) const SHARD: usize = POOL_ID + 8;
    pub(super) const SHARDS: usize = SHARD + 2;
    pub(super) const SLOT_MAP: usize = SHARDS + 2;
    pub(super) const EXTENT_SHIFT: usize = SLOT_MAP + 1;
    pub(super) const HASH_SEED: usize = EXTENT_SHIFT + 1 + 2;
    pub(super) const BOOT_ID: usize = HASH_SEED + 8;
    pub(super) const SET_VERSION: usize = BOOT_ID + 16;
    pub(super) const STABLE_EPOCH: usize = SET_VERSION + 8;
    pub(super) const COLOCATION_PATTERNS_ID: usize = STABLE_EPOCH + 8;
    pub(super) const FILE_BYTES_MIN: usize = COLOCATION_PATTERNS_ID + 8;
    pub(super) const ZEROS: usize = FILE_BYTES_MIN + 8;
    pub(super) const CHECKSUM: usize = super::SUPERBLOCK_BYTES - 4;
}
const _: () = assert!(field::HASH_SEED == 40 && field::ZEROS == 96 && field::CHECKSUM == 4092);

/// Set in the slot map byte if keys are also assigned to shards by patterns, so that programs
/// without that feature reject the pool.
const HAS_PATTERNS: u8 = 0x80;

/// How slots are assigned to shards.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum SlotMap {
    /// Slot `s` belongs to shard `s % shards`.
    Modulo = 1,
    /// Slots are assigned in blocks of [`SLOTS_PER_BLOCK`]: slot `s` belongs to shard `s /
    /// SLOTS_PER_BLOCK % shards`.
    Blocks = 2,
}

/// The number of slots in a block of [`SlotMap::Blocks`].
pub const SLOTS_PER_BLOCK: u16 = 64;

impl SlotMap {
    /// The shard that owns a slot.
    #[inline]
    #[must_use]
    pub const fn shard_of(self, slot: u16, shards: u16) -> u16 {
        match self {
            Self::Modulo => slot % shards,
            Self::Blocks => slot / SLOTS_PER_BLOCK % shards,
        }
    }
}

/// The metadata of a pool.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Superblock {
    /// The format version that the pool needs, at least [`FORMAT_VERSION_BASE`].
    pub version: u32,
    /// Increases by one with each written copy.
    pub generation: u64,
    /// Distinguishes the bytes of this pool from those of others.
    pub pool_id: u64,
    /// The index of the shard, below `shards`.
    pub shard: u16,
    /// The number of shards of the node.
    pub shards: u16,
    /// How slots are assigned to shards.
    pub slot_map: SlotMap,
    /// Size of an extent (the log's unit of allocation) in bytes: a power of two between 64 KiB and
    /// 1 GiB.
    pub extent_bytes: usize,
    /// The seed for hashing keys.
    pub hash_seed: u64,
    /// The kernel's boot ID when the pool was last opened. If it is unchanged, all writes are
    /// present, synced or not.
    pub boot_id: [u8; 16],
    /// A counter that the pools of a node raise together: none gets `n + 1` before all have `n`
    /// durably. So pools that differ by more than one were copied at different times. Older
    /// programs leave it unchanged.
    pub set_version: u64,
    /// Each transaction has an *epoch*, a number that increases periodically. Those of lower epochs
    /// are durable on all shards of the node; 0 if there was none.
    pub stable_epoch: u64,
    /// Identifies the patterns of keys that share a shard (the `together` setting); 0
    /// if there are none.
    pub colocation_patterns_id: u64,
    /// A length that the file has had durably. It never shrinks, so a shorter file is an incomplete
    /// copy. Older programs reset this to 0.
    pub file_bytes_min: u64,
}

/// Why bytes are not a valid superblock.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SuperblockError {
    /// Nothing but zeros: the pool was never finished.
    #[error("its superblock was never written")]
    Blank,
    /// They do not start with "EAGLEPOL", so this is not a pool.
    #[error("it begins with {:?}, not EAGLEPOL", .0.to_le_bytes().escape_ascii().to_string())]
    Magic(u64),
    /// A format version that this program does not support.
    #[error("its format is version {0}, this program knows 1 to {FORMAT_VERSION}")]
    Version(u32),
    /// The checksum is wrong.
    #[error("its superblock has checksum {found:#010x}, computed {computed:#010x}")]
    Checksum {
        /// The checksum in the copy.
        found: u32,
        /// The checksum of its bytes.
        computed: u32,
    },
    /// The checksum is right, but the field of this name has an impossible value.
    #[error("its superblock has an impossible {0}")]
    Field(&'static str),
}

impl Superblock {
    /// The copy as written to disk.
    #[must_use]
    pub fn to_bytes(&self) -> [u8; SUPERBLOCK_BYTES] {
        let mut bytes = [0; SUPERBLOCK_BYTES];
        let mut put = |at: usize, field: &[u8]| bytes[at..at + field.len()].copy_from_slice(field);
        put(field::MAGIC, &SUPERBLOCK_MAGIC.to_le_bytes());
        put(field::VERSION, &self.version.to_le_bytes());
        put(field::GENERATION, &self.generation.to_le_bytes());
        put(field::POOL_ID, &self.pool_id.to_le_bytes());
        put(field::SHARD, &self.shard.to_le_bytes());
        put(field::SHARDS, &self.shards.to_le_bytes());
        let has_patterns = if self.colocation_patterns_id > 0 { HAS_PATTERNS } else { 0 };
        put(field::SLOT_MAP, &[self.slot_map as u8 | has_patterns]);
        put(field::EXTENT_SHIFT, &[self.extent_bytes.trailing_zeros() as u8]);
        put(field::HASH_SEED, &self.hash_seed.to_le_bytes());
        put(field::BOOT_ID, &self.boot_id);
        put(field::SET_VERSION, &self.set_version.to_le_bytes());
        put(field::STABLE_EPOCH, &self.stable_epoch.to_le_bytes());
        put(field::COLOCATION_PATTERNS_ID, &self.colocation_patterns_id.to_le_bytes());
        put(field::FILE_BYTES_MIN, &self.file_bytes_min.to_le_bytes());
        let checksum = crc32fast::hash(&bytes[..field::CHECKSUM]);
        bytes[field::CHECKSUM..].copy_from_slice(&checksum.to_le_bytes());
        bytes
    }

    /// The offset of this generation's copy in the pool.
    #[must_use]
    pub fn copy_offset(&self) -> u64 {
        self.generation % 2 * SUPERBLOCK_BYTES as u64
    }

    /// Reads one copy.
    ///
    /// # Errors
    /// Why it is not valid.
    pub fn parse(bytes: &[u8; SUPERBLOCK_BYTES]) -> Result<Self, SuperblockError> {
        let number = |at: usize, len: usize| {
            let mut number = [0; 8];
            number[..len].copy_from_slice(&bytes[at..at + len]);
            u64::from_le_bytes(number)
        };
        if bytes.iter().all(|&byte| byte == 0) {
            return Err(SuperblockError::Blank);
        }
        let magic = number(field::MAGIC, 8);
        if magic != SUPERBLOCK_MAGIC {
            return Err(SuperblockError::Magic(magic));
        }
        let (found, computed) =
            (number(field::CHECKSUM, 4) as u32, crc32fast::hash(&bytes[..field::CHECKSUM]));
        if found != computed {
            return Err(SuperblockError::Checksum { found, computed });
        }
        let version = number(field::VERSION, 4) as u32;
        if !(1..=FORMAT_VERSION).contains(&version) {
            return Err(SuperblockError::Version(version));
        }
        let (shard, shards) = (number(field::SHARD, 2) as u16, number(field::SHARDS, 2) as u16);
        if shard >= shards {
            return Err(SuperblockError::Field("shard"));
        }
        let maps = [SlotMap::Modulo, SlotMap::Blocks];
        let slots = bytes[field::SLOT_MAP] & !HAS_PATTERNS;
        let slot_map = maps.into_iter().find(|map| *map as u8 == slots);
        let slot_map = slot_map.ok_or(SuperblockError::Field("slot map"))?;
        let extent_bytes = 1_usize.checked_shl(bytes[field::EXTENT_SHIFT].into()).unwrap_or(0);
        if !(EXTENT_BYTES_MIN..=EXTENT_BYTES_MAX).contains(&extent_bytes) {
            return Err(SuperblockError::Field("extent size"));
        }
        Ok(Self {
            version: version.max(FORMAT_VERSION_BASE),
            generation: number(field::GENERATION, 8),
            pool_id: number(field::POOL_ID, 8),
            shard,
            shards,
            slot_map,
            extent_bytes,
            hash_seed: number(field::HASH_SEED, 8),
            boot_id: bytes[field::BOOT_ID..field::SET_VERSION].try_into().expect("16 bytes"),
            set_version: number(field::SET_VERSION, 8),
            stable_epoch: number(field::STABLE_EPOCH, 8),
            colocation_patterns_id: number(field::COLOCATION_PATTERNS_ID, 8),
            file_bytes_min: number(field::FILE_BYTES_MIN, 8),
        })
    }

    /// Whether a copy has another version, so that an older program would accept it.
    pub(crate) fn has_older_copy(&self, bytes: &[u8; SUPERBLOCKS_BYTES]) -> bool {
        let current = self.version.to_le_bytes();
        bytes
            .chunks(SUPERBLOCK_BYTES)
            .any(|copy| copy[field::VERSION..field::VERSION + 4] != current)
    }

    /// Reads both copies, and returns the newer valid one.
    ///
    /// # Errors
    /// If neither is valid. The more informative of the two errors is returned.
    pub fn newest(bytes: &[u8; SUPERBLOCKS_BYTES]) -> Result<Self, SuperblockError> {
        let (a, b) = bytes.split_at(SUPERBLOCK_BYTES);
        let [a, b] = [a, b].map(|copy| Self::parse(copy.try_into().expect("a copy's bytes")));
        match (a, b) {
            (Ok(a), Ok(b)) => Ok(if a.generation >= b.generation { a } else { b }),
            (Ok(valid), Err(_)) | (Err(_), Ok(valid)) => Ok(valid),
            (Err(SuperblockError::Blank), Err(error)) | (Err(error), Err(_)) => Err(error),
        }
    }
}

#[cfg(test)]
impl Superblock {
    /// The superblock of a small pool of one shard, for tests.
    pub(crate) const fn sample() -> Self {
        Self {
            version: FORMAT_VERSION_BASE,
            generation: 0,
            pool_id: 5,
            shard: 0,
            shards: 1,
            slot_map: SlotMap::Modulo,
            extent_bytes: 64 << 10,
            hash_seed: 6,
            boot_id: [7; 16],
            set_version: 0,
            file_bytes_min: 0,
            stable_epoch: 0,
            colocation_patterns_id: 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn superblock() -> Superblock {
        Superblock {
            version: FORMAT_VERSION_BASE,
            generation: 6,
            pool_id: 0x0102_0304_0506_0708,
            shard: 3,
            shards: 4,
            slot_map: SlotMap::Modulo,
            extent_bytes: 8 << 20,
            hash_seed: 99,
            boot_id: *b"0123456789abcdef",
            set_version: 1 << 30,
            file_bytes_min: 1 << 40,
            stable_epoch: 77,
            colocation_patterns_id: 1 << 40,
        }
    }

    fn copies(copies: [Superblock; 2]) -> [u8; SUPERBLOCKS_BYTES] {
        let mut bytes = [0; SUPERBLOCKS_BYTES];
        for copy in copies {
            let at = copy.copy_offset() as usize;
            bytes[at..at + SUPERBLOCK_BYTES].copy_from_slice(&copy.to_bytes());
        }
        bytes
    }

    #[test]
    fn a_superblock_is_read_as_it_was_written() {
        // Each field is at the offset that the drawing shows.
        let bytes = superblock().to_bytes();
        assert_eq!(Superblock::parse(&bytes), Ok(superblock()));
        let blocks = Superblock { slot_map: SlotMap::Blocks, ..superblock() };
        assert_eq!(Superblock::parse(&blocks.to_bytes()), Ok(blocks));
        assert_eq!(&bytes[..12], b"EAGLEPOL\x06\0\0\0");
        assert_eq!(bytes[16..24], 6_u64.to_le_bytes());
        assert_eq!(bytes[32..38], [3, 0, 4, 0, HAS_PATTERNS | 1, 23]);
        assert_eq!(&bytes[48..64], b"0123456789abcdef");
        assert_eq!(bytes[72..80], 77_u64.to_le_bytes());
    }

    #[test]
    fn every_flipped_bit_is_found() {
        // Covers every bit of a copy, including the checksum.
        let bytes = superblock().to_bytes();
        for bit in 0..SUPERBLOCK_BYTES * 8 {
            let mut flipped = bytes;
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(Superblock::parse(&flipped).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn the_newer_valid_copy_is_used() {
        // Generations are written alternately. If a copy is torn, the previous one is still valid.
        let old = superblock();
        let new = Superblock { generation: 7, set_version: 0, ..old };
        assert_ne!(old.copy_offset(), new.copy_offset());
        let both = copies([old, new]);
        assert_eq!(Superblock::newest(&both), Ok(new));
        for torn in 0..SUPERBLOCK_BYTES / 512 {
            let mut bytes = copies([old, Superblock { generation: 5, ..old }]);
            let at = new.copy_offset() as usize;
            bytes[at..at + torn * 512].copy_from_slice(&new.to_bytes()[..torn * 512]);
            assert_eq!(Superblock::newest(&bytes), Ok(old), "{torn} sectors");
        }
    }

    #[test]
    fn invalid_superblocks_report_the_reason() {
        // A blank file, another program's file, a later version, and a file with only half a copy.
        let blank = [0; SUPERBLOCKS_BYTES];
        assert_eq!(Superblock::newest(&blank), Err(SuperblockError::Blank));
        let mut other = blank;
        other[..8].copy_from_slice(b"REDIS001");
        assert_eq!(
            Superblock::newest(&other),
            Err(SuperblockError::Magic(u64::from_le_bytes(*b"REDIS001")))
        );
        let mut later = superblock().to_bytes();
        later[8] = FORMAT_VERSION as u8 + 1;
        let checksum = crc32fast::hash(&later[..field::CHECKSUM]);
        later[field::CHECKSUM..].copy_from_slice(&checksum.to_le_bytes());
        assert_eq!(Superblock::parse(&later), Err(SuperblockError::Version(FORMAT_VERSION + 1)));
        let mut half = blank;
        half[SUPERBLOCK_BYTES..SUPERBLOCK_BYTES + 512]
            .copy_from_slice(&superblock().to_bytes()[..512]);
        assert!(matches!(Superblock::newest(&half), Err(SuperblockError::Checksum { .. })));
    }
}

//! The log of a shard: records are appended to extents, read in place, and counted when they die.
//!
//! Two extents are open at a time: one for new records, and one for records that compaction moves.
//! So old and new data stay apart. If a record does not fit, the extent is sealed and another one
//! opened. A record that fits no extent gets several neighbouring ones.
//!
//! [`Log::reserve`] makes sure of the space before a command runs. So a command cannot fail half
//! way. An append without space is a mistake of the shard, and stops the process.
//! [`RESERVE_EXTENTS`] are left for deletes and compaction, because these make room.
//!
//! A log may be **replayed**: its bytes alone must tell what it holds. Then nothing is changed in
//! place, and deletes write tombstones. Groups are marked, and moved records carry their version.
//! Without a medium (`--pool none`) the log is not replayed. Then a new value of the same size
//! overwrites the old one, and none of this costs anything.
//!
//! What always holds: the live bytes of an extent are those of its records that were neither killed
//! nor moved. A sealed extent is free at the end of the call that killed its last record.

mod append;
mod check;
mod commit;
mod compact;
mod dead;
mod facts;
mod group;
mod keep;
mod mirror;
mod note;
mod overwrite;
mod pending;
mod recover;
mod scrub;
mod space;
mod state;
mod storage;
mod tail;
mod tombstone;
mod transaction;

pub use append::Edit;
pub use check::CheckError;
pub use commit::{Commit, Committed};
pub use compact::{Found, Policy, Walk};
pub use keep::{Kept, Recall};
pub use mirror::MirrorPlace;
pub(crate) use note::Note;
pub use recover::{Damage, DamageKind, EXTENT_KINDS, KINDS, RecoveryReport, Scan, Verdict};
pub use scrub::{ScrubPlace, Scrubbed};
pub use state::{LogState, Stale};
pub use tail::{LogTail, RecoveredTail};
pub use transaction::mark_bytes_max;

use crate::checksum::{Checksum, ExtentSeed};
use crate::domain::{Domain, MapMode};
use crate::error::PoolError;
use crate::extent::{Extent, ExtentId, ExtentState, Extents, GROWTH_BYTES_MIN};
use crate::layout::{
    EXTENT_BYTES_DEFAULT, EXTENT_BYTES_MAX, EXTENT_BYTES_MIN, POOL_BYTES_MAX, RECORD_ALIGN,
    SUPERBLOCKS_BYTES, extent_header,
};
use crate::mapping::{GUARD_BYTES, Mapping, Sharing};
use crate::offset::{PoolOffset, Position};
use crate::pool::PoolFile;
use crate::record::Record;
use crate::stage::Stage;
use crate::superblock::Superblock;
use crate::sync::Sync;
use dead::DeadMarks;
use facts::Facts;
use keep::Keeping;
use std::collections::BTreeSet;
use std::ops::Range;
use transaction::UnstableTransactions;

/// Extents that only deletes and compaction may take: one to move records to, and one for
/// tombstones.
pub(crate) const RESERVE_EXTENTS: usize = 2;

/// A medium with a limit may grow beyond it by a part: one in so many. The space is for deletes and
/// for moving records. Both make more room than they take, and without it a full pool could not be
/// emptied in one go.
const BEYOND_PART: usize = 4;

/// The settings of a log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogConfig {
    /// Distinguishes the bytes of this pool from those of others.
    pub pool_id: u64,
    /// Size of an extent in bytes: a power of two between 64 KiB and 1 GiB.
    pub extent_bytes: usize,
    /// The most bytes of extents in use. Addresses are reserved for it.
    pub capacity_bytes: u64,
    /// Whether the log is replayed: its bytes alone must tell what it holds.
    pub replayed: bool,
    /// Whether the system may use transparent huge pages.
    pub huge_pages: bool,
    /// How the file of the pool is mapped, if there is one.
    pub map: MapMode,
    /// The least bytes by which a medium grows. Only tests of small pools change
    /// [`GROWTH_BYTES_MIN`].
    pub growth_bytes_min: u64,
}

impl LogConfig {
    /// A log that is not replayed. It has about 64 extents of at most 8 MiB.
    pub fn new(pool_id: u64, capacity_bytes: u64) -> Self {
        let fit = usize::try_from(capacity_bytes / 64).unwrap_or(EXTENT_BYTES_MAX).max(1);
        let extent_bytes = (1 << fit.ilog2()).clamp(EXTENT_BYTES_MIN, EXTENT_BYTES_DEFAULT);
        Self {
            pool_id,
            extent_bytes,
            capacity_bytes,
            replayed: false,
            huge_pages: false,
            map: MapMode::Auto,
            growth_bytes_min: GROWTH_BYTES_MIN,
        }
    }

    /// The number of extents to reserve addresses for: twice the capacity. Addresses cost nothing.
    /// With them, large records find neighbouring extents, and freed extents can wait for the
    /// medium.
    fn addressable(&self) -> Result<usize, PoolError> {
        let &Self { extent_bytes, capacity_bytes, .. } = self;
        if !extent_bytes.is_power_of_two()
            || !(EXTENT_BYTES_MIN..=EXTENT_BYTES_MAX).contains(&extent_bytes)
        {
            return Err(PoolError::ExtentSize { bytes: extent_bytes });
        }
        let extent = extent_bytes as u64;
        let (bytes_min, bytes_max) =
            ((RESERVE_EXTENTS as u64 + 1) * extent, POOL_BYTES_MAX - extent);
        if !(bytes_min..=bytes_max).contains(&capacity_bytes) {
            return Err(PoolError::Capacity { bytes: capacity_bytes, bytes_min, bytes_max });
        }
        Ok((capacity_bytes / extent * 2).min((POOL_BYTES_MAX - SUPERBLOCKS_BYTES as u64) / extent)
            as usize)
    }

    /// The same, with the settings that the pool file has.
    const fn of_pool(self, superblock: &Superblock) -> Self {
        let &Superblock { pool_id, extent_bytes, .. } = superblock;
        Self { pool_id, extent_bytes, replayed: true, ..self }
    }

    /// The same for a medium. It may grow beyond the capacity only by [`BEYOND_PART`]. But all that
    /// it has already must be reachable.
    fn addressable_on_medium(&self, medium_bytes: u64) -> Result<usize, PoolError> {
        let most = self.addressable()?;
        let capacity = (self.capacity_bytes / self.extent_bytes as u64) as usize;
        let there = medium_bytes
            .saturating_sub(SUPERBLOCKS_BYTES as u64)
            .div_ceil(self.extent_bytes as u64) as usize;
        let bytes_max = POOL_BYTES_MAX;
        if medium_bytes > bytes_max {
            return Err(PoolError::Capacity { bytes: medium_bytes, bytes_min: 0, bytes_max });
        }
        let beyond = capacity / BEYOND_PART + RESERVE_EXTENTS;
        Ok(most.min(capacity + beyond).max(there + RESERVE_EXTENTS))
    }

    const fn mapped_bytes(&self, addressable: usize) -> usize {
        SUPERBLOCKS_BYTES + addressable * self.extent_bytes
    }
}

/// How much of a log is in use. The figures are kept up to date, so asking costs nothing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Usage {
    /// Extents that hold records or are open.
    pub extents: usize,
    /// Extents that were used and are free.
    pub extents_free: usize,
    /// Free extents whose memory is not given back.
    pub extents_free_resident: usize,
    /// Bytes of the extents in use, with headers and unused ends. They count towards `maxmemory`.
    pub bytes: u64,
    /// Bytes of records, alive or dead.
    pub bytes_used: u64,
    /// Bytes of live records.
    pub bytes_live: u64,
    /// Bytes of dead records. Compaction can free about as many.
    pub bytes_dead: u64,
    /// Bytes of live tombstones.
    pub bytes_tombstones: u64,
    /// The limit on `bytes`.
    pub bytes_max: u64,
}

/// Which of the two open extents.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Lane {
    Appended = 0,
    Compacted = 1,
}

/// The place of a record that is being written, and the seed of its checksum.
#[derive(Clone, Copy)]
struct Place {
    offset: PoolOffset,
    seed: ExtentSeed,
}

impl Place {
    #[inline(always)]
    fn range(self, len: usize) -> Range<u64> {
        self.offset.byte()..self.offset.byte() + len as u64
    }
}

/// Bytes of records that may lack their checksum. They are few enough to be still in the
/// processor's cache when it is computed.
const UNSUMMED_BYTES_MAX: u64 = 128 << 10;

/// Where the next record of a lane goes.
#[derive(Clone, Copy)]
struct Cursor {
    next: u64,
    /// Records can be added up to here without other work.
    stop: u64,
    /// The end of the room in the extent.
    end: u64,
    /// Records up to here have their checksums and are noted as written.
    summed: u64,
    seed: ExtentSeed,
    extent: ExtentId,
}

impl Cursor {
    /// No extent is open. Nothing fits, so the other fields are not read.
    const CLOSED: Self = Self {
        next: 0,
        stop: 0,
        end: 0,
        summed: 0,
        seed: ExtentSeed::NONE,
        extent: ExtentId::FIRST,
    };

    const fn is_closed(&self) -> bool {
        self.end == 0
    }

    /// Bytes that can be added without other work.
    #[inline(always)]
    const fn free(&self) -> u64 {
        self.stop - self.next
    }

    /// Bytes that fit the extent.
    #[inline(always)]
    const fn room(&self) -> u64 {
        self.end - self.next
    }

    /// Allows adding `len` bytes or more. They fit.
    fn allow(&mut self, len: u64) {
        self.stop = self.end.min(self.next + len.max(UNSUMMED_BYTES_MAX));
    }

    /// Moves the end. It must not be before `next`.
    fn set_end(&mut self, end: u64) {
        self.end = end;
        self.stop = self.stop.min(end);
    }
}

/// A group that is being appended.
#[derive(Clone, Copy)]
struct Group {
    /// It has said its size, and lies in one extent.
    is_bounded: bool,
    /// The log had come here when it began.
    position: Position,
    /// The same if it has a record, and the sequence of the extent in which the first one lies.
    first: Option<(Position, u64)>,
    /// The last record so far.
    last: Option<PoolOffset>,
    /// Groups within it that have not ended.
    within: usize,
}

impl Group {
    const fn new(position: Position) -> Self {
        Self { is_bounded: false, position, first: None, last: None, within: 0 }
    }
}

/// A shard's log of records.
pub struct Log {
    mapping: Mapping,
    extents: Extents,
    lanes: [Cursor; 2],
    checksum: Checksum,
    replayed: bool,
    domain: Domain,
    bytes_used: u64,
    bytes_live: u64,
    bytes_tombstones: u64,
    /// Version of the next extent's first record.
    next_version: u64,
    recovered_tail: RecoveredTail,
    /// The last extent opened for appending: its sequence, or 0 for none, and its number.
    last_appended: (u64, u32),
    /// The hint of the shard for the header of the next extent.
    hint: u64,
    position: Position,
    /// The most extents in use: for writers, who leave [`RESERVE_EXTENTS`], and for deletes and
    /// compaction.
    extents_max: usize,
    extents_max_privileged: usize,
    /// Bytes that are kept for records of the log's own.
    promised: u64,
    group: Option<Group>,
    /// Ranges written since the last commit, without those that lack checksums.
    written: Vec<Range<u64>>,
    /// Whether `written` was returned and is to be cleared.
    handed_out: bool,
    /// What is known of the medium, if there is one.
    sync: Option<Box<Sync>>,
    /// Extents of the opened file that have new memory now.
    replaced: BTreeSet<u32>,
    /// The medium, if it is a file.
    file: Option<PoolFile>,
    /// Keeps commits that are not written to the file yet, in case the process dies.
    stage: Option<Stage>,
    /// The position of the last commit. Then the pages that commits have named and that are not
    /// being written yet.
    committed: Position,
    unwritten: Vec<Range<u64>>,
    dead_marks: DeadMarks,
    /// The superblock, if the log has one.
    facts: Option<Box<Facts>>,
    unstable: UnstableTransactions,
    /// Bytes for which the medium is known to have room.
    medium_bytes_seen: u64,
    /// How the medium is mapped, if it is memory.
    sharing: Sharing,
    /// Records that others read, and the guard of a log that is a view.
    keeping: Keeping,
    kept: Option<Kept>,
}

/// A log may be made on one thread and used on another.
const _: fn() = || {
    fn assert_send<T: Send>() {}
    assert_send::<Log>();
};

impl Log {
    /// A log in anonymous memory: gone with the process.
    ///
    /// # Errors
    /// The extent size or capacity is not possible, or the system refuses the address range.
    pub fn anonymous(config: LogConfig) -> Result<Self, PoolError> {
        let addressable = config.addressable()?;
        let mapping = Mapping::anonymous(config.mapped_bytes(addressable), config.huge_pages)?;
        let extents = Extents::new(config.pool_id, config.extent_bytes, addressable);
        Ok(Self::of_parts(config, mapping, extents))
    }

    fn of_parts(config: LogConfig, mapping: Mapping, extents: Extents) -> Self {
        let extents_max = (config.capacity_bytes / config.extent_bytes as u64) as usize;
        Self {
            mapping,
            extents,
            lanes: [Cursor::CLOSED; 2],
            checksum: Checksum::new(),
            replayed: config.replayed,
            domain: Domain::Volatile,
            bytes_used: 0,
            bytes_live: 0,
            bytes_tombstones: 0,
            next_version: 1,
            recovered_tail: RecoveredTail::default(),
            last_appended: (0, 0),
            hint: 0,
            position: Position::default(),
            extents_max,
            extents_max_privileged: extents_max,
            promised: 0,
            group: None,
            written: Vec::new(),
            handed_out: false,
            replaced: BTreeSet::new(),
            sync: None,
            file: None,
            stage: None,
            committed: Position::default(),
            unwritten: Vec::new(),
            dead_marks: DeadMarks::new(config.extent_bytes),
            facts: None,
            unstable: UnstableTransactions::default(),
            medium_bytes_seen: 0,
            sharing: Sharing::Sync,
            keeping: Keeping::default(),
            kept: None,
        }
    }

    /// Where the pool's stores become durable.
    pub const fn domain(&self) -> &Domain {
        &self.domain
    }

    /// Whether the log is replayed. Then nothing is overwritten in place, and deletes take room.
    pub const fn is_replayed(&self) -> bool {
        self.replayed
    }

    /// The largest record, by [`crate::RecordParts::bytes`], that shares an extent with others.
    pub const fn shared_record_bytes_max(&self) -> usize {
        self.extents.payload() as usize
    }

    /// How much of the log is in use.
    pub fn usage(&self) -> Usage {
        let (extents_free, extents_free_resident) = self.extents.free_counts();
        Usage {
            extents: self.extents.in_use(),
            extents_free,
            extents_free_resident,
            bytes: self.extents.in_use() as u64 * self.extents.bytes(),
            bytes_used: self.bytes_used,
            bytes_live: self.bytes_live,
            bytes_dead: self.bytes_used - self.bytes_live,
            bytes_tombstones: self.bytes_tombstones,
            bytes_max: self.extents_max as u64 * self.extents.bytes(),
        }
    }

    /// Bytes of memory that the log takes: all records, dead ones too, the headers of their
    /// extents, and free extents that keep their memory. The unwritten part of an open extent does
    /// not count.
    #[inline]
    pub fn bytes_taken(&self) -> u64 {
        let headers = self.extents.in_use() as u64 * extent_header::BYTES as u64;
        self.bytes_used
            + headers
            + self.dead_marks.bytes()
            + self.extents.bytes_free_resident()
            + self.bytes_unreleased()
            + self.bytes_kept()
    }

    /// The facts about an extent.
    ///
    /// # Panics
    /// If the pool has no such extent.
    pub fn extent(&self, id: ExtentId) -> &Extent {
        self.extents.get(id)
    }

    /// Every extent that holds records. Neighbouring extents of one large record count once, as the
    /// first of them.
    pub fn extents(&self) -> impl Iterator<Item = (ExtentId, &Extent)> {
        self.extents.iter()
    }

    /// The extent of a record, or the first one if the record has several.
    #[inline]
    pub fn extent_of(&self, offset: PoolOffset) -> ExtentId {
        self.extents.id_of(offset.byte())
    }

    /// The record at an offset that the log returned, if it is still alive. Neither its checksum
    /// nor its kind is checked. At any other offset, the result is arbitrary bytes of the pool.
    ///
    /// # Panics
    /// If the offset is beyond the pool.
    #[inline(always)]
    pub fn read(&self, offset: PoolOffset) -> Record<'_> {
        let byte = offset.byte() as usize;
        let len = self.mapping.len();
        assert!(byte < len, "the offset is beyond the pool");
        // SAFETY: the record begins within the mapping, which is readable and initialised. With
        // short lengths it ends within the guard after it at the latest. Long lengths are checked.
        // It changes only through `&mut self`.
        unsafe { Record::trusted(self.mapping.base().add(byte), len + GUARD_BYTES - byte) }
    }

    /// Prefetches the first two cache lines of a record. They have its header and usually its key.
    #[inline(always)]
    pub fn prefetch(&self, offset: PoolOffset) {
        let byte = (offset.byte() as usize).min(self.mapping.len());
        // SAFETY: within the mapping and its guard.
        let start = unsafe { self.mapping.base().add(byte) };
        prefetch_line(start);
        prefetch_line(start.wrapping_add(64));
    }

    /// Counts a record as dead because another one replaced it. If it was the last live record of
    /// its extent, the extent is freed.
    ///
    /// This writes nothing. In a log that is replayed, a newer record has to say that this one is
    /// replaced.
    #[inline]
    pub fn kill(&mut self, offset: PoolOffset) {
        let len = self.read(offset).bytes_on_medium() as u64;
        self.kill_bytes(offset, len);
    }

    #[inline]
    fn kill_bytes(&mut self, offset: PoolOffset, len: u64) {
        if self.replayed {
            self.note_dead(offset);
        }
        let id = self.extent_of(offset);
        let extent = self.extents.get_mut(id);
        extent.live = extent.live.checked_sub(len).expect("a record dies once");
        self.bytes_live -= len;
        let is_empty = extent.live == 0 && extent.state == ExtentState::Sealed;
        let (sequence, kind) = (extent.sequence, extent.kind);
        if let Some(pending) = self.pending_dead_of(sequence, kind) {
            *pending += len;
        }
        if is_empty {
            self.free(id);
        }
    }

    /// The place of a record, with its seed.
    #[inline]
    fn place_of(&self, offset: PoolOffset) -> Place {
        Place { offset, seed: self.extents.get(self.extent_of(offset)).seed }
    }

    /// Kills all records and frees all extents. In a log that is replayed, a flush record must
    /// follow.
    ///
    /// # Panics
    /// Within a group, or with a medium.
    pub fn clear(&mut self) {
        assert!(self.group.is_none() && self.sync.is_none(), "a medium is told of every death");
        self.seal(Lane::Appended);
        self.seal(Lane::Compacted);
        let ids: Vec<ExtentId> = self.extents.iter().map(|(id, _)| id).collect();
        for id in ids {
            self.bytes_live -= self.extents.get(id).live;
            self.extents.get_mut(id).live = 0;
            self.free(id);
        }
        self.bytes_tombstones = 0;
        self.written.clear();
        self.position.advance(RECORD_ALIGN as u64);
    }

    /// Frees an extent without live records.
    fn free(&mut self, id: ExtentId) {
        let extent = self.extents.get(id);
        debug_assert_eq!(extent.live, 0);
        self.bytes_used -= extent.used;
        let extent = *extent;
        let freed = self.extents.free(id);
        self.dead_marks.forget(freed.clone());
        if self.keeping.keeps(extent.sequence) {
            self.extents.keep_dying(freed.clone());
            self.keeping.wait(freed, extent);
        } else {
            self.note_freed(freed, &extent);
        }
    }
}

/// Prefetches all cache lines of a slice.
#[inline(always)]
pub fn prefetch_slice<T>(slice: &[T]) {
    let start = slice.as_ptr().cast::<u8>();
    (0..size_of_val(slice)).step_by(64).for_each(|at| prefetch_line(start.wrapping_add(at)));
}

#[inline(always)]
fn prefetch_line(line: *const u8) {
    #[cfg(all(target_arch = "x86_64", not(miri)))]
    {
        use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        // SAFETY: a hint; it reads nothing and faults at no address.
        unsafe { _mm_prefetch(line.cast(), _MM_HINT_T0) };
    }
    #[cfg(all(target_arch = "aarch64", not(miri)))]
    {
        // SAFETY: a hint; it reads nothing and faults at no address.
        unsafe {
            std::arch::asm!("prfm pldl1keep, [{line}]", line = in(reg) line,
                options(nostack, preserves_flags, readonly))
        };
    }
    #[cfg(any(miri, not(any(target_arch = "x86_64", target_arch = "aarch64"))))]
    let _no_hint = line;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Kind, RecordParts};

    #[test]
    fn appended_records_are_read_and_die() {
        // A record is read as it was appended. When all records of a sealed extent are dead, the
        // extent is free.
        let mut log = Log::anonymous(LogConfig::new(1, 1 << 20)).unwrap();
        let mut last: Option<PoolOffset> = None;
        for i in 0..10_000u32 {
            let (key, value) = (i.to_le_bytes(), [i as u8; 64]);
            let pieces = [&value[..]];
            let parts = RecordParts::new(Kind::String, &key, &pieces);
            log.reserve(parts.bytes()).unwrap();
            let offset = log.append(&parts);
            let record = log.read(offset);
            assert_eq!(
                (record.kind(), record.key(), record.value()),
                (Kind::String, &key[..], &value[..])
            );
            log.verify(offset).unwrap();
            if let Some(last) = last.replace(offset) {
                log.kill(last);
            }
        }
        assert!(log.usage().extents <= 2);
        log.check(|offset| Some(offset) == last).unwrap();
    }
}

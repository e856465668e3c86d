//! The stage: a shared-memory buffer in which a commit survives a process crash before it is
//! written to the pool's file.
//!
//! The *pool* holds a shard's log. A *commit* closes the changes since the previous one as a batch,
//! to be persisted.
//!
//! It is a file next to the pool, mapped shared. A store to it belongs to the kernel at once,
//! without a system call, whatever happens to the process. So a commit that only has to survive a
//! process crash is copied here and its replies are sent; many such commits are later written to
//! the pool together. The next process that opens the pool first writes out what a killed one left
//! here ([`recover`]).
//!
//! ```text
//!  0        4K                4K + half          4K + 2 halves      half:  entry | entry | ... up to its end
//!  ├────────┼─────────────────┼──────────────────┤       entry: offset 8 | len 8 | padded data
//!  │ header │ half 0          │ half 1           │
//!  header: magic 8 | version 8 | bytes of a half 8 | pool id 8 | boot id 16 | per half: generation 8, end 8
//! ```
//!
//! Commits go to one half while the other is being written to the pool, after which that half is
//! free. The half with the lower generation is the older.
//!
//! A stage begins small, and grows when commits fill more than half of a half. Its file is extended
//! in the background. The second half then moves, at a moment when it is empty.
//! It cannot grow while the disk stalls, so a steady writer gets a *reserve* for that in advance.
//!
//! Invariant: a half's end is advanced with a single store, after all entries of a commit are
//! stored. So a process that dies at any point leaves only complete commits. The file is never
//! synced, so after a power loss it may contain anything; `recovery` verifies what it takes.
//!
//! A store to the mapping must not need new disk space, or the process could die of SIGBUS.
//! Overwriting a page may allocate on copy-on-write file systems, and on those where anyone can
//! make files share blocks at any time (`cp --reflink`, a snapshot). There the file is not mapped,
//! and a commit takes two buffered writes. If one fails, replies wait for the write to the pool.
//! The same applies on a file system without shared mappings.

mod recovery;

pub use recovery::{recover, replay, staged_bytes};

use crate::error::PoolError;
use crate::layout::PAGE_BYTES;
use crate::pool::PoolFile;
use crate::test_hooks::sizes;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

/// "EAGLESTG".
const MAGIC: u64 = u64::from_le_bytes(*b"EAGLESTG");
const VERSION: u64 = 1;

/// The byte offsets of the header's fields.
mod field {
    pub(super) const MAGIC: usize = 0;
    pub(super) const VERSION: usize = MAGIC + 8;
    pub(super) const HALF_BYTES: usize = VERSION + 8;
    pub(super) const POOL_ID: usize = HALF_BYTES + 8;
    pub(super) const BOOT_ID: usize = POOL_ID + 8;
    pub(super) const HALVES: usize = BOOT_ID + 16;
    pub(super) const END: usize = HALVES + 2 * super::HALF_FIELDS_BYTES;
}
/// The size of a half's fields in the header: its generation and its end.
const HALF_FIELDS_BYTES: usize = 16;
const HEADER_BYTES: usize = PAGE_BYTES as usize;
const ENTRY_HEADER_BYTES: usize = 16;
const _: () = assert!(field::HALVES == 48 && field::END <= HEADER_BYTES);

/// The maximum size of a half without a reserve, which is otherwise four extents (the log's units
/// of allocation). It must hold what arrives while a write waits for the device. After a sync that
/// wait is 8 ms, in which a core stages 1.5 MB. Replies whose commit does not fit wait for the
/// write.
const HALF_BYTES_MAX: usize = 4 << 20;
/// The maximum size of a half with a reserve.
pub const RESERVE_BYTES_MAX: usize = 16 << 20;
/// The size of a half until a load needs more, and the factor by which it then grows.
const HALF_BYTES_INITIAL: usize = 256 << 10;
const GROWTH_FACTOR: usize = 4;
/// The minimum size of a half, used if the disk is nearly full.
const HALF_BYTES_MIN: usize = 64 << 10;
/// A half may take this fraction (1/n) of the free disk space, because deletes need the rest.
const FREE_SPACE_DIVISOR: u64 = 32;

/// Identifies the owner of a stage.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StageOwner {
    /// The pool's ID.
    pub pool_id: u64,
    /// The kernel's boot ID, which releases up to 0.2 require.
    pub boot_id: [u8; 16],
}

/// A stage that commits are copied to.
pub struct Stage {
    memory: StageMemory,
    half_bytes: usize,
    /// The size of a half for which the file has space, and for which the mapping has.
    half_bytes_allocated: usize,
    half_bytes_max: usize,
    /// The most of each half that may be used: usually, for the reserve, and by a memory limit.
    usual_bytes: usize,
    reserve_bytes: usize,
    limit_bytes: usize,
    /// The most of a half that commits have needed.
    needed_bytes: usize,
    /// The half that receives commits, and its end.
    current: usize,
    end: usize,
    generation: u64,
    /// Whether the other half is being written.
    is_writing: bool,
}

enum StageMemory {
    File(memmap2::MmapMut, std::fs::File),
    Plain(Box<[u64]>),
    /// A file that is not mapped, with a copy of its header and a buffer for a commit's entries.
    Unmapped {
        file: std::fs::File,
        header: Box<[u64]>,
        entries: Vec<u8>,
    },
}

impl StageMemory {
    fn bytes(&self) -> &[u8] {
        match self {
            Self::File(map, _) => map,
            // SAFETY: the length is that of the words, and any word may be read as bytes.
            Self::Plain(words) | Self::Unmapped { header: words, .. } => unsafe {
                std::slice::from_raw_parts(words.as_ptr().cast(), size_of_val(&**words))
            },
        }
    }

    fn bytes_mut(&mut self) -> &mut [u8] {
        match self {
            Self::File(map, _) => map,
            // SAFETY: as in `bytes`; any bytes are valid words.
            Self::Plain(words) | Self::Unmapped { header: words, .. } => unsafe {
                std::slice::from_raw_parts_mut(words.as_mut_ptr().cast(), size_of_val(&**words))
            },
        }
    }

    /// Has `fill` store the entries for this range of the file. Returns whether the file has them.
    fn write_entries(&mut self, range: Range<usize>, fill: impl FnOnce(&mut [u8])) -> bool {
        let Self::Unmapped { file, entries, .. } = self else {
            fill(&mut self.bytes_mut()[range]);
            return true;
        };
        entries.resize(range.len(), 0);
        fill(entries);
        let is_written = file.write_all_at(entries, range.start as u64).is_ok();
        entries.clear();
        entries.shrink_to(sizes::STAGE_DRAIN_BYTES.get());
        is_written
    }

    /// Stores the end of a half. Returns whether the file has it, and the rest of the header.
    fn publish_end(&mut self, half: usize, end: usize) -> bool {
        let at = field::HALVES + half * HALF_FIELDS_BYTES + 8;
        let is_unchanged = self.bytes()[at..at + 8] == (end as u64).to_le_bytes();
        self.publish(at, end as u64);
        let Self::Unmapped { file, .. } = &*self else { return true };
        is_unchanged || file.write_all_at(&self.bytes()[..field::END], 0).is_ok()
    }

    /// Stores a word of the header, ordered after all earlier stores.
    fn publish(&mut self, at: usize, word: u64) {
        let target = &mut self.bytes_mut()[at..at + 8];
        // SAFETY: 8 bytes at a multiple of 8 within a mapping or a word buffer, borrowed mutably.
        unsafe { AtomicU64::from_ptr(target.as_mut_ptr().cast()) }
            .store(word.to_le(), Ordering::Release);
    }
}

impl Stage {
    /// Creates an empty stage next to a pool, sized for its extents. Any previous stage is lost, so
    /// call [`recover`] first.
    ///
    /// # Errors
    /// On an I/O error, such as lack of space.
    pub fn create(pool: &PoolFile, boot_id: [u8; 16]) -> Result<Self, PoolError> {
        let path = stage_path(pool.path());
        let to_error =
            |source| PoolError::File { path: path.clone(), operation: "make the stage of", source };
        let mut options = std::fs::OpenOptions::new();
        let file = options
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .open(&path)
            .map_err(to_error)?;
        let is_mapped = crate::filesystem::overwrites_in_place(&file).map_err(to_error)?
            && !crate::filesystem::refuses_shared_mappings(&file);
        Self::in_file(file, is_mapped, pool, boot_id).map_err(to_error)
    }

    /// Creates the stage of a pool in this empty file.
    fn in_file(
        file: std::fs::File,
        is_mapped: bool,
        pool: &PoolFile,
        boot_id: [u8; 16],
    ) -> io::Result<Self> {
        use crate::filesystem::{is_on_tmpfs, tracks_unwritten_space};
        let affordable = affordable_half_bytes(&file)?.max(HALF_BYTES_MIN);
        let usual_bytes = (4 * pool.superblock().extent_bytes).min(HALF_BYTES_MAX).min(affordable);
        let can_grow = !is_mapped || tracks_unwritten_space(&file) || is_on_tmpfs(&file);
        let (half_bytes, half_bytes_max) = match can_grow {
            true => (usual_bytes.min(HALF_BYTES_INITIAL), affordable),
            false => (usual_bytes, usual_bytes),
        };
        let owner = StageOwner { pool_id: pool.superblock().pool_id, boot_id };
        let with_memory = |memory| Self {
            usual_bytes,
            half_bytes_max,
            ..Self::from_memory(memory, half_bytes, owner)
        };
        if !is_mapped {
            file.set_len(file_bytes(half_bytes) as u64)?;
            let header = vec![0; HEADER_BYTES / size_of::<u64>()].into_boxed_slice();
            return Ok(with_memory(StageMemory::Unmapped { file, header, entries: Vec::new() }));
        }
        // Allocates now, so that later stores cannot run out of space. Larger writes or read-ahead
        // would create large folios, which one store makes resident and dirty as a whole.
        crate::pool::allocate(&file, 0..file_bytes(half_bytes) as u64)?;
        for page in (0..file_bytes(half_bytes) as u64).step_by(PAGE_BYTES as usize) {
            file.write_all_at(&[0; PAGE_BYTES as usize], page)?;
        }
        // SAFETY: this process has locked the directory, so no other writes to or truncates the
        // file. The part beyond its end is not accessed.
        let map =
            unsafe { memmap2::MmapOptions::new().len(file_bytes(half_bytes_max)).map_mut(&file) }?;
        let _unadvised = map.advise(memmap2::Advice::Random);
        Ok(with_memory(StageMemory::File(map, file)))
    }

    /// Creates a simulated stage in ordinary memory. `half_bytes` must be a multiple of 8.
    #[must_use]
    pub fn simulated(half_bytes: usize, owner: StageOwner) -> Self {
        let words = vec![0; file_bytes(half_bytes) / size_of::<u64>()].into_boxed_slice();
        Self::from_memory(StageMemory::Plain(words), half_bytes, owner)
    }

    fn from_memory(mut memory: StageMemory, half_bytes: usize, owner: StageOwner) -> Self {
        let bytes = memory.bytes_mut();
        let mut put = |at: usize, field: &[u8]| bytes[at..at + field.len()].copy_from_slice(field);
        put(field::VERSION, &VERSION.to_le_bytes());
        put(field::HALF_BYTES, &(half_bytes as u64).to_le_bytes());
        put(field::POOL_ID, &owner.pool_id.to_le_bytes());
        put(field::BOOT_ID, &owner.boot_id);
        memory.publish(field::MAGIC, MAGIC);
        let half_bytes_max = (memory.bytes().len() - HEADER_BYTES) / 2;
        Self {
            memory,
            half_bytes,
            half_bytes_allocated: half_bytes,
            half_bytes_max,
            usual_bytes: half_bytes_max,
            reserve_bytes: 0,
            limit_bytes: usize::MAX,
            needed_bytes: 0,
            current: 0,
            end: 0,
            generation: 0,
            is_writing: false,
        }
    }

    /// The bytes of a simulated stage that the next process would find.
    #[must_use]
    pub fn contents(&self) -> &[u8] {
        &self.memory.bytes()[..file_bytes(self.half_bytes)]
    }

    /// Its file, unless it is simulated.
    #[must_use]
    pub fn file(&self) -> Option<&std::fs::File> {
        match &self.memory {
            StageMemory::File(_, file) | StageMemory::Unmapped { file, .. } => Some(file),
            StageMemory::Plain(_) => None,
        }
    }

    /// The range by which the file should be extended. The caller allocates it, and calls
    /// [`Stage::finish_growth`] before it asks again.
    #[inline]
    pub fn next_growth(&mut self) -> Option<Range<u64>> {
        let allocated = self.half_bytes_allocated;
        if allocated >= self.usable_bytes_max().min(self.reserve_bytes.max(2 * self.needed_bytes)) {
            return None;
        }
        self.needed_bytes = 0;
        let grown = self.grown_half_bytes();
        let is_affordable = affordable_half_bytes(self.file()?).is_ok_and(|bytes| bytes >= grown);
        if !is_affordable {
            self.reserve_bytes = self.reserve_bytes.min(allocated);
        }
        is_affordable.then_some(file_bytes(allocated) as u64..file_bytes(grown) as u64)
    }

    /// Reports the result of a growth. After a failure, the stage keeps its size.
    pub fn finish_growth(&mut self, succeeded: bool) {
        if succeeded {
            self.half_bytes_allocated = self.grown_half_bytes();
            self.move_second_half();
        } else {
            self.half_bytes_max = self.half_bytes_allocated;
        }
    }

    fn grown_half_bytes(&self) -> usize {
        let allocated = self.half_bytes_allocated;
        match allocated < self.usual_bytes {
            true => (GROWTH_FACTOR * allocated).min(self.usual_bytes),
            false => (2 * allocated).min(self.half_bytes_max),
        }
    }

    /// Prepares for this many bytes of commits during one write. Returns how many it can take.
    pub fn set_reserve(&mut self, bytes: usize) -> usize {
        self.reserve_bytes = bytes;
        bytes.min(self.usable_bytes_max())
    }

    /// Puts allocated space to use, if the second half is empty.
    fn move_second_half(&mut self) {
        let is_empty = if self.current == 1 { self.end == 0 } else { !self.is_writing };
        if is_empty && self.half_bytes < self.half_bytes_allocated {
            self.half_bytes = self.half_bytes_allocated;
            self.memory.publish(field::HALF_BYTES, self.half_bytes as u64);
        }
    }

    /// Uses about `bytes` of memory at most from now on. What is staged stays.
    pub(crate) fn set_memory_limit(&mut self, bytes: usize) {
        let before = self.usable_bytes_max();
        self.limit_bytes = (bytes / 2).max(2 * sizes::STAGE_DRAIN_BYTES.get());
        if self.usable_bytes_max() < before {
            self.release_pages();
        }
    }

    /// Unmaps its pages until they are used again. What is staged stays.
    pub fn release_pages(&mut self) {
        if let StageMemory::File(map, _) = &self.memory {
            // SAFETY: the mapping is shared, so its pages keep their contents in the page cache.
            let _unadvised = unsafe { map.unchecked_advise(memmap2::UncheckedAdvice::DontNeed) };
        }
    }

    fn usable_bytes(&self) -> usize {
        self.half_bytes.min(self.usable_bytes_max())
    }

    fn usable_bytes_max(&self) -> usize {
        self.usual_bytes.max(self.reserve_bytes).min(self.limit_bytes).min(self.half_bytes_max)
    }

    /// The most memory that it uses, in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        file_bytes(self.usable_bytes_max())
    }

    /// Stages a commit: these ranges of the pool, whose bytes `bytes_of` returns. Returns false,
    /// with nothing changed, if it or the disk has no space.
    pub(crate) fn add_commit<'a>(
        &mut self,
        ranges: &[Range<u64>],
        bytes_of: impl Fn(Range<u64>) -> &'a [u8],
    ) -> bool {
        let entry_bytes = |range: &Range<u64>| {
            ENTRY_HEADER_BYTES + ((range.end - range.start) as usize).next_multiple_of(8)
        };
        let end = self.end + ranges.iter().map(entry_bytes).sum::<usize>();
        self.needed_bytes = self.needed_bytes.max(end);
        if end > self.usable_bytes() {
            return false;
        }
        let start = HEADER_BYTES + self.current * self.half_bytes;
        let fill = |mut entries: &mut [u8]| {
            for range in ranges {
                let (header, payload) = entries.split_at_mut(ENTRY_HEADER_BYTES);
                let len = (range.end - range.start) as usize;
                header[..8].copy_from_slice(&range.start.to_le_bytes());
                header[8..].copy_from_slice(&(len as u64).to_le_bytes());
                payload[..len].copy_from_slice(bytes_of(range.clone()));
                entries = &mut payload[len.next_multiple_of(8)..];
            }
        };
        let is_staged = self.memory.write_entries(start + self.end..start + end, fill)
            && self.memory.publish_end(self.current, end);
        if is_staged {
            self.end = end;
        } else {
            self.memory.publish_end(self.current, self.end);
        }
        is_staged
    }

    /// Whether its contents should be written now.
    pub(crate) fn should_drain(&self) -> bool {
        self.end >= sizes::STAGE_DRAIN_BYTES.get().min(self.usable_bytes() / 2)
    }

    /// Starts writing everything that was staged so far.
    ///
    /// # Panics
    /// If the previous write has not finished.
    pub(crate) fn begin_write(&mut self) {
        assert!(!self.is_writing, "one half is written at a time");
        self.is_writing = true;
        self.generation += 1;
        (self.current, self.end) = (1 - self.current, 0);
        self.memory.publish(field::HALVES + self.current * HALF_FIELDS_BYTES, self.generation);
    }

    /// Finishes that write, which frees its half.
    pub(crate) fn finish_write(&mut self) {
        if std::mem::take(&mut self.is_writing) {
            // If this fails, a recovery finds entries that the pool has already.
            self.memory.publish_end(1 - self.current, 0);
            self.move_second_half();
        }
    }
}

const fn file_bytes(half_bytes: usize) -> usize {
    HEADER_BYTES + 2 * half_bytes
}

/// The largest half that the free disk space allows.
fn affordable_half_bytes(file: &std::fs::File) -> io::Result<usize> {
    let bytes = crate::filesystem::free_bytes(file)? / FREE_SPACE_DIVISOR;
    Ok((bytes.min(RESERVE_BYTES_MAX as u64) as usize).next_multiple_of(HALF_BYTES_MIN))
}

/// The path of the stage for the pool at this path.
#[must_use]
pub fn stage_path(pool: &Path) -> PathBuf {
    pool.with_extension("stage")
}

#[cfg(test)]
mod tests {
    use super::recovery::entries;
    use super::*;

    const OWNER: StageOwner = StageOwner { pool_id: 5, boot_id: [7; 16] };

    /// The contents of a 100-byte pool after a replay.
    fn replayed(stage: &Stage, owner: StageOwner) -> Vec<u8> {
        let mut pool = vec![0; 100];
        for (at, bytes) in entries(stage.contents(), owner.pool_id) {
            pool[at as usize..][..bytes.len()].copy_from_slice(bytes);
        }
        pool
    }

    /// Stages one range filled with `byte`.
    fn take(stage: &mut Stage, range: Range<u64>, byte: u8) -> bool {
        let bytes = vec![byte; (range.end - range.start) as usize];
        stage.add_commit(&[range], |_| &bytes)
    }

    #[test]
    fn unwritten_commits_are_replayed_in_order() {
        // The half being written is replayed first, whichever it is. A half that was written is
        // dropped.
        let mut stage = Stage::simulated(64 << 10, OWNER);
        for _ in 0..3 {
            assert!(take(&mut stage, 0..10, 1) && take(&mut stage, 20..23, 2));
            stage.begin_write();
            assert!(take(&mut stage, 5..21, 3));
            let pool = replayed(&stage, OWNER);
            assert_eq!(
                (&pool[..5], &pool[5..21], &pool[21..24]),
                (&[1; 5][..], &[3; 16][..], &[2, 2, 0][..])
            );
            stage.finish_write();
            let pool = replayed(&stage, OWNER);
            assert_eq!(
                (&pool[..5], &pool[5..21], &pool[21..24]),
                (&[0; 5][..], &[3; 16][..], &[0; 3][..])
            );
            stage.begin_write();
            stage.finish_write();
            assert_eq!(replayed(&stage, OWNER), [0; 100]);
        }
    }

    #[test]
    fn a_growth_at_any_moment_keeps_what_is_staged() {
        // After each step, it replays like a stage that does not grow. Then a larger commit fits.
        for grown_at in 0..8 {
            let memory = Stage::simulated(4096, OWNER).memory;
            let mut stages =
                [Stage::from_memory(memory, 1024, OWNER), Stage::simulated(1024, OWNER)];
            for step in 0..16 {
                for stage in &mut stages {
                    match step % 4 {
                        1 => stage.begin_write(),
                        3 => stage.finish_write(),
                        _ => assert!(take(stage, step..step + 10, step as u8 + 1)),
                    }
                }
                if step == grown_at {
                    stages[0].finish_growth(true);
                }
                assert_eq!(replayed(&stages[0], OWNER), replayed(&stages[1], OWNER), "{step}");
            }
            assert_eq!(stages.map(|mut stage| take(&mut stage, 0..3000, 1)), [true, false]);
        }
    }

    #[test]
    fn a_reserve_is_allocated_before_a_write_stalls() {
        // It is eight times the usual size, and all that it takes meanwhile is replayed.
        let memory = Stage::simulated(512 << 10, OWNER).memory;
        let mut stage = Stage { usual_bytes: 64 << 10, ..Stage::from_memory(memory, 1024, OWNER) };
        let map = memmap2::MmapMut::map_anon(file_bytes(512 << 10)).unwrap();
        let plain = std::mem::replace(
            &mut stage.memory,
            StageMemory::File(map, tempfile::tempfile().unwrap()),
        );
        stage.memory.bytes_mut().copy_from_slice(plain.bytes());
        assert_eq!(stage.next_growth(), None);
        assert_eq!(stage.set_reserve(1 << 20), 512 << 10);
        while stage.next_growth().is_some() {
            stage.finish_growth(true);
        }
        stage.begin_write();
        assert!((0..500).all(|_| take(&mut stage, 0..1000, 1)));
        stage.set_reserve(0);
        assert!(!take(&mut stage, 0..1000, 1));
        assert_eq!(entries(stage.contents(), OWNER.pool_id), [(0, &[1; 1000][..]); 500]);
    }

    #[test]
    fn a_stage_of_another_pool_is_ignored() {
        // So is an empty file.
        let mut stage = Stage::simulated(64 << 10, OWNER);
        take(&mut stage, 0..10, 1);
        assert_eq!(replayed(&stage, OWNER)[0], 1);
        assert_eq!(replayed(&stage, StageOwner { pool_id: 6, ..OWNER }), [0; 100]);
        assert!(entries(&[], OWNER.pool_id).is_empty());
    }

    #[test]
    fn a_commit_is_staged_whole_or_not_at_all() {
        // A commit that does not fit changes nothing. A written half has all its space again.
        let mut stage = Stage::simulated(64 << 10, OWNER);
        assert!(take(&mut stage, 0..60 << 10, 1) && stage.should_drain());
        assert!(!stage.add_commit(&[0..8, 8..8 << 10], |range| &[9; 8 << 10]
            [..(range.end - range.start) as usize]));
        assert!(entries(stage.contents(), OWNER.pool_id) == [(0, &vec![1; 60 << 10][..])]);
        stage.begin_write();
        assert!(!stage.should_drain() && take(&mut stage, 0..60 << 10, 2));
        stage.finish_write();
        stage.begin_write();
        assert!(take(&mut stage, 0..60 << 10, 3));
    }

    #[test]
    fn an_unmapped_stage_has_the_same_entries_and_survives_failed_writes() {
        // A read-only descriptor stands for a full disk.
        let dir = tempfile::tempdir().unwrap();
        let pool =
            PoolFile::create(&dir.path().join("pool"), &crate::Superblock::sample()).unwrap();
        let (path, pool_id) = (stage_path(pool.path()), pool.superblock().pool_id);
        let file = std::fs::File::create(&path).unwrap();
        let mut stages =
            [Stage::in_file(file, false, &pool, [7; 16]).unwrap(), Stage::simulated(1024, OWNER)];
        let mut other_file = std::fs::File::open(&path).unwrap();
        let mut swap_files = |stage: &mut Stage| {
            if let StageMemory::Unmapped { file, .. } = &mut stage.memory {
                std::mem::swap(file, &mut other_file);
            }
        };
        for step in 0..20 {
            for stage in &mut stages {
                match step % 5 {
                    1 => stage.begin_write(),
                    3 => stage.finish_write(),
                    _ => assert!(take(stage, step..step + 10, step as u8)),
                }
            }
            swap_files(&mut stages[0]);
            assert!(!take(&mut stages[0], 0..10, 99));
            swap_files(&mut stages[0]);
            let found = std::fs::read(&path).unwrap();
            assert_eq!(entries(&found, pool_id), entries(stages[1].contents(), OWNER.pool_id));
        }
    }
}

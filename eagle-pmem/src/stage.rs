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
//! stored. So a process that dies at any point leaves only complete commits, and rewriting them in
//! order is harmless. After a reboot, or on another machine, the stage is ignored: unsynced data
//! may then be lost, and this file may contain anything.
//!
//! A store to the mapping must not need new disk space, or the process could die of SIGBUS. So
//! there is no stage if overwriting a page may allocate: on copy-on-write file systems, and on
//! those where anyone can make files share blocks at any time (`cp --reflink`, a snapshot). Replies
//! then wait for the write to the pool itself.

use crate::error::PoolError;
use crate::layout::PAGE_BYTES;
use crate::pool::PoolFile;
use std::io;
use std::ops::Range;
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
/// A half is written once it holds this many bytes, if it has space for twice as many. This is
/// small enough to stay in the CPU caches.
const DRAIN_THRESHOLD_BYTES: usize = 256 << 10;

/// Identifies the owner of a stage. A stage without a boot ID is never trusted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StageOwner {
    /// The pool's ID.
    pub pool_id: u64,
    /// The kernel's boot ID.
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
    #[cfg(not(miri))]
    File(memmap2::MmapMut, std::fs::File),
    Plain(Box<[u64]>),
}

impl StageMemory {
    fn bytes(&self) -> &[u8] {
        match self {
            #[cfg(not(miri))]
            Self::File(map, _) => map,
            // SAFETY: the length is that of the words, and any word may be read as bytes.
            Self::Plain(words) => unsafe {
                std::slice::from_raw_parts(words.as_ptr().cast(), size_of_val(&**words))
            },
        }
    }

    fn bytes_mut(&mut self) -> &mut [u8] {
        match self {
            #[cfg(not(miri))]
            Self::File(map, _) => map,
            // SAFETY: as in `bytes`; any bytes are valid words.
            Self::Plain(words) => unsafe {
                std::slice::from_raw_parts_mut(words.as_mut_ptr().cast(), size_of_val(&**words))
            },
        }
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
    /// call [`recover`] first. Returns `None` if overwrites on this file system may need new space.
    ///
    /// # Errors
    /// On an I/O error, such as lack of space, or without a boot ID.
    #[cfg(not(miri))]
    pub fn create(pool: &PoolFile, boot_id: [u8; 16]) -> Result<Option<Self>, PoolError> {
        let path = stage_path(pool.path());
        let to_error =
            |source| PoolError::File { path: path.clone(), operation: "make the stage of", source };
        if boot_id == [0; 16] {
            // Recovery would ignore the stage, and lose the commits that only it has.
            return Err(to_error(io::Error::other("the kernel's boot ID cannot be read")));
        }
        let mut options = std::fs::OpenOptions::new();
        let file = options
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .open(&path)
            .map_err(to_error)?;
        if crate::filesystem::overwrites_in_place(&file).map_err(to_error)? {
            Self::in_file(file, pool, boot_id).map(Some).map_err(to_error)
        } else {
            std::fs::remove_file(&path).map(|()| None).map_err(to_error)
        }
    }

    /// Creates the stage of a pool in this empty file.
    #[cfg(not(miri))]
    fn in_file(file: std::fs::File, pool: &PoolFile, boot_id: [u8; 16]) -> io::Result<Self> {
        use crate::filesystem::{is_on_tmpfs, tracks_unwritten_space};
        use std::os::unix::fs::FileExt;
        let affordable = affordable_half_bytes(&file)?.max(HALF_BYTES_MIN);
        let usual_bytes = (4 * pool.superblock().extent_bytes).min(HALF_BYTES_MAX).min(affordable);
        let (half_bytes, half_max) = match tracks_unwritten_space(&file) || is_on_tmpfs(&file) {
            true => (usual_bytes.min(HALF_BYTES_INITIAL), affordable),
            false => (usual_bytes, usual_bytes),
        };
        // Allocates now, so that later stores cannot run out of space. Larger writes or read-ahead
        // would create large folios, which one store makes resident and dirty as a whole.
        crate::pool::allocate(&file, 0..file_bytes(half_bytes) as u64)?;
        for page in (0..file_bytes(half_bytes) as u64).step_by(PAGE_BYTES as usize) {
            file.write_all_at(&[0; PAGE_BYTES as usize], page)?;
        }
        // SAFETY: this process has locked the directory, so no other writes to or truncates the
        // file. The part beyond its end is not accessed.
        let map = unsafe { memmap2::MmapOptions::new().len(file_bytes(half_max)).map_mut(&file) }?;
        let _unadvised = map.advise(memmap2::Advice::Random);
        let owner = StageOwner { pool_id: pool.superblock().pool_id, boot_id };
        Ok(Self {
            usual_bytes,
            ..Self::from_memory(StageMemory::File(map, file), half_bytes, owner)
        })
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

    /// The bytes that the next process would find.
    #[must_use]
    pub fn contents(&self) -> &[u8] {
        &self.memory.bytes()[..file_bytes(self.half_bytes)]
    }

    /// Its file, unless it is simulated.
    #[must_use]
    pub fn file(&self) -> Option<&std::fs::File> {
        match &self.memory {
            #[cfg(not(miri))]
            StageMemory::File(_, file) => Some(file),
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
        self.limit_bytes = (bytes / 2).max(2 * DRAIN_THRESHOLD_BYTES);
        if self.usable_bytes_max() < before {
            self.release_pages();
        }
    }

    /// Unmaps its pages until they are used again. What is staged stays.
    pub fn release_pages(&mut self) {
        #[cfg(not(miri))]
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
    /// with nothing changed, if there is no space.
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
        let half = &mut self.memory.bytes_mut()[start..start + self.half_bytes];
        for range in ranges {
            let (header, payload) = half[self.end..].split_at_mut(ENTRY_HEADER_BYTES);
            let len = (range.end - range.start) as usize;
            header[..8].copy_from_slice(&range.start.to_le_bytes());
            header[8..].copy_from_slice(&(len as u64).to_le_bytes());
            payload[..len].copy_from_slice(bytes_of(range.clone()));
            self.end += entry_bytes(range);
        }
        self.memory.publish(field::HALVES + self.current * HALF_FIELDS_BYTES + 8, self.end as u64);
        true
    }

    /// Whether its contents should be written now.
    pub(crate) fn should_drain(&self) -> bool {
        self.end >= DRAIN_THRESHOLD_BYTES.min(self.usable_bytes() / 2)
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
            self.memory.publish(field::HALVES + (1 - self.current) * HALF_FIELDS_BYTES + 8, 0);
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

/// Writes to a pool the commits that a killed process left in its stage, and removes the stage.
/// Returns the number of bytes. They then survive a process crash, but are not synced.
///
/// # Errors
/// If the pool or the stage cannot be read or written. The stage is then still there.
#[cfg(not(miri))]
pub fn recover(pool: &Path, boot_id: [u8; 16]) -> Result<u64, PoolError> {
    use std::os::unix::fs::FileExt;
    let Some(stage) = read(pool)? else {
        return Ok(0);
    };
    let opened = PoolFile::open(pool)?;
    let owner = StageOwner { pool_id: opened.superblock().pool_id, boot_id };
    let to_error = |source| PoolError::File {
        path: pool.to_owned(),
        operation: "write what is staged to",
        source,
    };
    crate::pool::wait_for_writes(opened.file()).map_err(to_error)?;
    let bytes = replay(&stage, owner, |at, bytes| opened.file().write_all_at(bytes, at))
        .map_err(to_error)?;
    std::fs::remove_file(stage_path(pool)).map_err(to_error)?;
    Ok(bytes)
}

/// The number of bytes that [`recover`] would write. Changes nothing.
///
/// # Errors
/// If the stage cannot be read.
pub fn staged_bytes(pool: &PoolFile, boot_id: [u8; 16]) -> Result<u64, PoolError> {
    let owner = StageOwner { pool_id: pool.superblock().pool_id, boot_id };
    Ok(read(pool.path())?
        .map_or(0, |stage| replay(&stage, owner, |_, _| Ok(())).unwrap_or_default()))
}

/// Reads the stage of a pool, if there is one.
fn read(pool: &Path) -> Result<Option<Vec<u8>>, PoolError> {
    let path = stage_path(pool);
    match std::fs::read(&path) {
        Ok(stage) => Ok(Some(stage)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(PoolError::File { path, operation: "read the stage of", source }),
    }
}

/// Passes the entries of a stage to `write`, in order and with their pool offsets, if it belongs to
/// this owner. Returns the number of bytes.
///
/// # Errors
/// Any error of `write`.
pub fn replay(
    stage: &[u8],
    owner: StageOwner,
    mut write: impl FnMut(u64, &[u8]) -> io::Result<()>,
) -> io::Result<u64> {
    let word = |at: usize| {
        stage
            .get(at..at + 8)
            .map_or(0, |word| u64::from_le_bytes(word.try_into().expect("8 bytes")))
    };
    let is_owned = word(field::MAGIC) == MAGIC
        && word(field::VERSION) == VERSION
        && word(field::POOL_ID) == owner.pool_id
        && stage[field::BOOT_ID..field::HALVES] == owner.boot_id
        && owner.boot_id != [0; 16];
    if !is_owned {
        return Ok(0);
    }
    let half_bytes = word(field::HALF_BYTES) as usize;
    let mut halves = [0, 1].map(|half| {
        let fields = field::HALVES + half * HALF_FIELDS_BYTES;
        (word(fields), HEADER_BYTES + half * half_bytes, word(fields + 8) as usize)
    });
    halves.sort_unstable();
    let mut total = 0;
    for (_, start, end) in halves {
        let mut half = stage.get(start..start + end).unwrap_or_default();
        while let Some((header, rest)) = half.split_at_checked(ENTRY_HEADER_BYTES) {
            let field =
                |at: usize| u64::from_le_bytes(header[at..at + 8].try_into().expect("8 bytes"));
            let (offset, len) = (field(0), field(8) as usize);
            let Some(bytes) = rest.get(..len) else {
                break;
            };
            write(offset, bytes)?;
            total += len as u64;
            half = rest.get(len.next_multiple_of(8)..).unwrap_or_default();
        }
    }
    Ok(total)
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWNER: StageOwner = StageOwner { pool_id: 5, boot_id: [7; 16] };

    /// The contents of a 100-byte pool after a replay.
    fn replayed(stage: &Stage, owner: StageOwner) -> Vec<u8> {
        let mut pool = vec![0; 100];
        let put = |at: u64, bytes: &[u8]| {
            pool[at as usize..at as usize + bytes.len()].copy_from_slice(bytes);
            Ok(())
        };
        replay(stage.contents(), owner, put).unwrap();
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
    #[cfg(not(miri))]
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
        assert_eq!(replay(stage.contents(), OWNER, |_, _| Ok(())).unwrap(), 500_000);
    }

    #[test]
    fn a_stage_of_another_pool_or_boot_is_ignored() {
        // A stage is also ignored on a system without boot IDs.
        let mut stage = Stage::simulated(64 << 10, OWNER);
        take(&mut stage, 0..10, 1);
        assert_eq!(replayed(&stage, OWNER)[0], 1);
        for owner in [StageOwner { pool_id: 6, ..OWNER }, StageOwner { boot_id: [8; 16], ..OWNER }]
        {
            assert_eq!(replayed(&stage, owner), [0; 100]);
        }
        let no_boot_id = StageOwner { boot_id: [0; 16], ..OWNER };
        let mut stage = Stage::simulated(64 << 10, no_boot_id);
        take(&mut stage, 0..10, 1);
        assert_eq!(replayed(&stage, no_boot_id), [0; 100]);
        assert_eq!(replay(&[], OWNER, |_, _| Ok(())).unwrap(), 0);
    }

    #[test]
    fn a_commit_is_staged_whole_or_not_at_all() {
        // A commit that does not fit changes nothing. A written half has all its space again.
        let mut stage = Stage::simulated(64 << 10, OWNER);
        assert!(take(&mut stage, 0..60 << 10, 1) && stage.should_drain());
        assert!(!stage.add_commit(&[0..8, 8..8 << 10], |range| &[9; 8 << 10]
            [..(range.end - range.start) as usize]));
        assert_eq!(
            replay(stage.contents(), OWNER, |at, bytes| {
                assert_eq!((at, bytes[0]), (0, 1));
                Ok(())
            })
            .unwrap(),
            60 << 10
        );
        stage.begin_write();
        assert!(!stage.should_drain() && take(&mut stage, 0..60 << 10, 2));
        stage.finish_write();
        stage.begin_write();
        assert!(take(&mut stage, 0..60 << 10, 3));
    }

    #[test]
    #[cfg(not(miri))]
    fn a_leftover_stage_is_applied_once() {
        // With real files, the data is written at its offset in the pool, and the stage is removed.
        use crate::Superblock;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("shard-00.pool");
        let pool = PoolFile::create(&path, &Superblock::sample()).unwrap();
        let file = std::fs::File::options()
            .read(true)
            .write(true)
            .create_new(true)
            .open(stage_path(&path))
            .unwrap();
        let mut stage = Stage::in_file(file, &pool, [7; 16]).unwrap();
        assert!(take(&mut stage, 100_000..100_010, 9));
        drop(stage);
        assert_eq!(staged_bytes(&pool, [7; 16]).unwrap(), 10);
        assert_eq!(recover(&path, [7; 16]).unwrap(), 10);
        assert_eq!(
            std::fs::read(&path).unwrap()[99_999..100_011],
            [0, 9, 9, 9, 9, 9, 9, 9, 9, 9, 9, 0]
        );
        assert!(!stage_path(&path).exists());
        assert_eq!(recover(&path, [7; 16]).unwrap(), 0);
    }
}

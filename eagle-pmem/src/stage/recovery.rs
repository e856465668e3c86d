//! Writes to a pool what a killed process has left in its stage.
//!
//! Nothing tells whether the machine has lost power since: a container may get a new boot ID at
//! each start. So the stage may be torn, or much older than the pool, and only these are written:
//!
//! - A record whose checksum is valid at its offset, in the current use of its *extent* (the log's
//!   unit of allocation). Such bytes never change, so the pool has the same or lacks them.
//! - The header of a later use of an extent than the pool knows, if the first record confirms it.
//!
//! That omits superblocks and the headers of freed extents, on which nothing relies before a sync.
//! A recovery does change records, so the removal of a stage must be durable before it begins.

use super::{
    ENTRY_HEADER_BYTES, HALF_FIELDS_BYTES, HEADER_BYTES, MAGIC, VERSION, field, stage_path,
};
use crate::checksum::{ExtentSeed, RecordHasher};
use crate::error::PoolError;
use crate::filesystem::read_or_zero;
use crate::layout::{
    ExtentHeader, PAGE_BYTES, POOL_BYTES_MAX, RECORD_ALIGN, SUPERBLOCKS_BYTES, extent_header,
};
use crate::mapping::fault::is_media_error;
use crate::offset::PoolOffset;
use crate::pool::PoolFile;
use crate::record::Record;
use crate::superblock::Superblock;
use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Bytes, and their offset in the pool.
type PoolWrite<'a> = (u64, &'a [u8]);

/// Writes the staged commits to a pool, and removes the stage. Returns the number of bytes, which
/// are not synced. The caller must sync the directory before it changes the pool.
///
/// # Errors
/// If the pool or the stage cannot be read or written. The stage is then still there. With
/// `accepts_damage`, unreadable pages are skipped instead.
pub fn recover(path: &Path, accepts_damage: bool) -> Result<u64, PoolError> {
    let operation = "write what is staged to";
    let to_error = |source| PoolError::File { path: path.to_owned(), operation, source };
    if !stage_path(path).try_exists().map_err(to_error)? {
        return Ok(0);
    }
    let pool = PoolFile::open(path)?;
    crate::pool::wait_for_writes(pool.file()).map_err(to_error)?;
    let stage = read_stage(&pool, accepts_damage)?;
    let writes = writes_for(&pool, &stage, accepts_damage)?;
    let first_missing = writes.iter().position(|write| is_missing(pool.file(), *write));
    let try_write = |(at, bytes): PoolWrite<'_>| match pool.file().write_all_at(bytes, at) {
        // A write to a part of a page reads the rest.
        Err(error) if is_media_error(&error) => Ok(false),
        result => result.map(|()| true).map_err(to_error),
    };
    for &write in &writes {
        if try_write(write)? {
            continue;
        }
        for part in split_at_pages(write) {
            let start = part.0 / PAGE_BYTES * PAGE_BYTES;
            let is_written = try_write(part)?
                || match rebuild_page(start, &writes, first_missing) {
                    Some(page) => try_write((start, &page))?,
                    None => false,
                };
            require(is_written || accepts_damage, path)?;
        }
    }
    std::fs::remove_file(stage_path(path)).map_err(to_error)?;
    Ok(writes.iter().map(|(_, bytes)| bytes.len() as u64).sum())
}

fn split_at_pages((mut at, mut bytes): PoolWrite<'_>) -> impl Iterator<Item = PoolWrite<'_>> {
    std::iter::from_fn(move || {
        let (start, len) = (at, bytes.len().min((PAGE_BYTES - at % PAGE_BYTES) as usize));
        at += len as u64;
        Some((start, bytes.split_off(..len).filter(|part| !part.is_empty())?))
    })
}

/// Whether the readable pages of a pool show that it lacks a write.
fn is_missing(pool: &File, write: PoolWrite<'_>) -> bool {
    let mut page = [0; PAGE_BYTES as usize];
    split_at_pages(write).any(|(at, bytes)| {
        let found = &mut page[..bytes.len()];
        pool.read_exact_at(found, at).is_ok() && found != bytes
    })
}

/// The contents of an unreadable page, if the stage has all of its records.
///
/// An old stage does not know what was appended later. But commits reach the pool in order, so
/// nothing follows a write if the pool has lacked it or an earlier one (`first_missing`).
fn rebuild_page(
    start: u64,
    writes: &[PoolWrite<'_>],
    first_missing: Option<usize>,
) -> Option<Vec<u8>> {
    let (mut page, mut is_rest_free) = (Vec::new(), false);
    for (index, write) in writes.iter().enumerate() {
        for (at, bytes) in split_at_pages(*write) {
            if at == start + page.len() as u64 && at < start + PAGE_BYTES {
                page.extend_from_slice(bytes);
                is_rest_free = first_missing.is_some_and(|first| first <= index);
            }
        }
    }
    let is_complete = is_rest_free || page.len() == PAGE_BYTES as usize;
    page.resize(PAGE_BYTES as usize, 0);
    is_complete.then_some(page)
}

/// The number of bytes that [`recover`] would write. Changes nothing.
///
/// # Errors
/// If the stage cannot be read.
pub fn staged_bytes(pool: &PoolFile) -> Result<u64, PoolError> {
    let stage = read_stage(pool, false)?;
    Ok(writes_for(pool, &stage, true)?.iter().map(|(_, bytes)| bytes.len() as u64).sum())
}

/// Like [`recover`], for the contents of a stage and an image of its pool.
///
/// # Panics
/// If the image has no superblock.
pub fn replay(stage: &[u8], image: &mut Vec<u8>) {
    let superblock = image.first_chunk().and_then(|bytes| Superblock::newest(bytes).ok());
    let mut filter = EntryFilter::new(&superblock.expect("a pool has a superblock"));
    for start in filter.header_offsets(image.len() as u64) {
        filter.add_pool_header(start, image[start as usize..].first_chunk().expect("a header"));
    }
    for (at, bytes) in filter.select(stage) {
        image.resize(image.len().max(at as usize + bytes.len()), 0);
        image[at as usize..][..bytes.len()].copy_from_slice(bytes);
    }
}

fn require(may_continue: bool, path: &Path) -> Result<(), PoolError> {
    if may_continue { Ok(()) } else { Err(PoolError::Unreadable { path: path.to_owned() }) }
}

/// Reads the used parts of a pool's stage. Empty if there is none.
fn read_stage(pool: &PoolFile, accepts_damage: bool) -> Result<Vec<u8>, PoolError> {
    let path = stage_path(pool.path());
    let read = |file: File| {
        let len = file.metadata()?.len() as usize;
        let mut stage = vec![0; len.min(HEADER_BYTES)];
        let mut is_complete = read_or_zero(&file, &mut stage, 0)?;
        for half in used_halves(&stage, len, pool.superblock().pool_id) {
            stage.resize(stage.len().max(half.end), 0);
            is_complete &= read_or_zero(&file, &mut stage[half.clone()], half.start as u64)?;
        }
        Ok((stage, is_complete))
    };
    match File::open(&path).and_then(read) {
        Ok((stage, is_complete)) => require(is_complete || accepts_damage, &path).map(|()| stage),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(source) => Err(PoolError::File { path, operation: "read the stage of", source }),
    }
}

fn writes_for<'a>(
    pool: &PoolFile,
    stage: &'a [u8],
    accepts_damage: bool,
) -> Result<Vec<PoolWrite<'a>>, PoolError> {
    if stage.len() <= HEADER_BYTES {
        return Ok(Vec::new());
    }
    let to_error = |source| PoolError::File { path: pool.path().into(), operation: "read", source };
    let (mut filter, mut header) = (EntryFilter::new(pool.superblock()), [0; extent_header::BYTES]);
    pool.read_headers_ahead();
    for start in filter.header_offsets(pool.file().metadata().map_err(to_error)?.len()) {
        let is_read = read_or_zero(pool.file(), &mut header, start).map_err(to_error)?;
        require(is_read || accepts_damage, pool.path())?;
        filter.add_pool_header(start, &header);
    }
    Ok(filter.select(stage))
}

fn word_at(bytes: &[u8], at: usize) -> u64 {
    bytes.get(at..).and_then(<[u8]>::first_chunk).map_or(0, |word| u64::from_le_bytes(*word))
}

/// The ranges with entries in a stage of `len` bytes, the older first, if it is that of this pool.
fn used_halves(header: &[u8], len: usize, pool_id: u64) -> Vec<Range<usize>> {
    let word = |at| word_at(header, at);
    if [field::MAGIC, field::VERSION, field::POOL_ID].map(word) != [MAGIC, VERSION, pool_id] {
        return Vec::new();
    }
    let size = |at| len.min(word(at) as usize);
    let mut halves = [0, 1].map(|half| {
        let fields = field::HALVES + half * HALF_FIELDS_BYTES;
        (word(fields), HEADER_BYTES + half * size(field::HALF_BYTES), size(fields + 8))
    });
    halves.sort_unstable();
    let ranges = halves.into_iter().map(|(_, start, used)| start..len.min(start + used));
    ranges.filter(|range| !range.is_empty()).collect()
}

/// The entries of a stage, in order and unverified.
pub(super) fn entries(stage: &[u8], pool_id: u64) -> Vec<PoolWrite<'_>> {
    let mut entries = Vec::new();
    for half in used_halves(stage, stage.len(), pool_id) {
        let mut half = &stage[half];
        while let Some((header, rest)) = half.split_at_checked(ENTRY_HEADER_BYTES)
            && let Some(bytes) = rest.get(..word_at(header, 8) as usize)
        {
            entries.push((word_at(header, 0), bytes));
            half = rest.get(bytes.len().next_multiple_of(8)..).unwrap_or_default();
        }
    }
    entries
}

/// A use of an extent. A later state compares as greater.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct ExtentUse {
    sequence: u64,
    is_freed: bool,
}

/// Selects the parts of a stage's entries that belong into the pool.
struct EntryFilter<'a> {
    pool_id: u64,
    extent_bytes: u64,
    hasher: RecordHasher,
    /// The latest use of each extent, by index.
    uses: Vec<ExtentUse>,
    /// Staged headers, by the offset of the record that must confirm them.
    unconfirmed: HashMap<u64, (ExtentHeader, PoolWrite<'a>)>,
    writes: Vec<PoolWrite<'a>>,
}

impl<'a> EntryFilter<'a> {
    fn new(superblock: &Superblock) -> Self {
        Self {
            pool_id: superblock.pool_id,
            extent_bytes: superblock.extent_bytes as u64,
            hasher: RecordHasher::new(),
            uses: Vec::new(),
            unconfirmed: HashMap::new(),
            writes: Vec::new(),
        }
    }

    fn header_offsets(&self, pool_bytes: u64) -> impl Iterator<Item = u64> + use<> {
        let last = pool_bytes.saturating_sub(extent_header::BYTES as u64);
        (SUPERBLOCKS_BYTES as u64..=last).step_by(self.extent_bytes as usize)
    }

    fn index_of(&self, at: u64) -> usize {
        ((at - SUPERBLOCKS_BYTES as u64) / self.extent_bytes) as usize
    }

    fn use_at(&self, at: u64) -> ExtentUse {
        self.uses.get(self.index_of(at)).copied().unwrap_or_default()
    }

    fn add_pool_header(&mut self, start: u64, bytes: &[u8; extent_header::BYTES]) {
        let valid = ExtentHeader::parse(bytes).ok();
        let header = valid.or_else(|| ExtentHeader::parse_invalidated(bytes));
        if let Some(header) = header.filter(|header| header.pool_id == self.pool_id) {
            self.add_use(start, &header, valid.is_none());
        }
    }

    fn add_use(&mut self, start: u64, header: &ExtentHeader, is_freed: bool) {
        let first = self.index_of(start);
        let end = (first + header.run_len as usize).min(self.index_of(POOL_BYTES_MAX));
        self.uses.resize(self.uses.len().max(end), ExtentUse::default());
        for known in &mut self.uses[first.min(end)..end] {
            *known = ExtentUse { sequence: header.sequence, is_freed }.max(*known);
        }
    }

    fn select(mut self, stage: &'a [u8]) -> Vec<PoolWrite<'a>> {
        for (start, bytes) in entries(stage, self.pool_id) {
            if start.is_multiple_of(RECORD_ALIGN as u64)
                && start < POOL_BYTES_MAX - bytes.len() as u64
            {
                // A superblock shares its entry with the start of the first extent.
                let skipped = (SUPERBLOCKS_BYTES as u64).saturating_sub(start);
                self.add_entry(start + skipped, bytes.get(skipped as usize..).unwrap_or_default());
            }
        }
        self.writes
    }

    fn add_entry(&mut self, mut at: u64, mut bytes: &'a [u8]) {
        while !bytes.is_empty() {
            let is_at_header = (at - SUPERBLOCKS_BYTES as u64).is_multiple_of(self.extent_bytes);
            let mut len = 0;
            if is_at_header && let Some(Ok(header)) = bytes.first_chunk().map(ExtentHeader::parse) {
                len = extent_header::BYTES;
                self.unconfirmed.insert(at + len as u64, (header, (at, &bytes[..len])));
            } else {
                self.confirm_header(at, bytes);
                while let here = at + len as u64
                    && let ExtentUse { sequence, is_freed: false } = self.use_at(here)
                    && let Some(record_len) = self.verify(here, &bytes[len..], sequence)
                {
                    len += record_len;
                }
                if len == 0 {
                    return;
                }
                self.writes.push((at, &bytes[..len]));
            }
            (at, bytes) = (at + len as u64, &bytes[len..]);
        }
    }

    /// Takes the header before the record at `at`. Its own checksum does not cover its offset.
    fn confirm_header(&mut self, at: u64, bytes: &[u8]) {
        if let Some((header, write)) = self.unconfirmed.remove(&at)
            && header.sequence > self.use_at(at).sequence
            && self.verify(at, bytes, header.sequence).is_some()
        {
            self.add_use(at, &header, false);
            self.writes.push(write);
        }
    }

    /// The size of the record that `bytes` begin with, if it is valid for this offset and sequence.
    fn verify(&self, at: u64, bytes: &[u8], sequence: u64) -> Option<usize> {
        let record = Record::parse_unverified(bytes).ok()?;
        let seed = ExtentSeed::new(self.pool_id, sequence);
        record.verify(&self.hasher, seed, PoolOffset::from_byte_offset(at)).ok()?;
        Some(record.stored_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Log, LogConfig, RecordKind, RecordParts, Stage, StageOwner};

    /// Opens an image, and returns the log and the offsets of its records.
    fn open(image: &[u8]) -> (Log, Vec<PoolOffset>) {
        let Superblock { pool_id, extent_bytes, .. } = Superblock::sample();
        let config = LogConfig { extent_bytes, ..LogConfig::new(pool_id, 4 << 20) };
        let (mut log, mut scan) = Log::from_image(image, config, None).unwrap();
        let found = std::iter::from_fn(|| Some(log.scan_next(&mut scan)?.offset)).collect();
        assert_eq!(log.end_scan(scan).0.damage, []);
        (log, found)
    }

    fn write_and_sync(log: &mut Log, image: &mut Vec<u8>) {
        let (position, ranges) = log.begin_write();
        for range in ranges {
            image.resize(image.len().max(range.end as usize), 0);
            image[range.start as usize..range.end as usize].copy_from_slice(log.bytes(range));
        }
        log.finish_write(position);
        while log.release_memory() {}
        let ticket = log.begin_sync();
        log.end_sync(ticket);
    }

    fn empty_pool() -> (Log, Vec<u8>) {
        let mut image = Superblock::sample().to_bytes().repeat(2);
        image.resize(SUPERBLOCKS_BYTES + (1 << 20), 0);
        let (mut log, _) = open(&image);
        log.commit_without_write(false);
        write_and_sync(&mut log, &mut image);
        let owner = StageOwner { pool_id: Superblock::sample().pool_id, boot_id: [0; 16] };
        log.set_stage(Stage::simulated(64 << 10, owner));
        (log, image)
    }

    fn append(log: &mut Log, len: usize) -> PoolOffset {
        log.reserve(len + 100).unwrap();
        let parts = RecordParts::new(RecordKind::String, b"key", &[]);
        log.append_with(&parts, len, |value| value.fill(len as u8))
    }

    #[test]
    fn a_current_stage_restores_its_records_and_an_old_or_torn_one_changes_nothing() {
        // Extents are freed and reused, also as runs. A torn stage mixes the words of two.
        let ((mut log, mut image), mut rng) = (empty_pool(), fastrand::Rng::with_seed(1));
        let (mut last, mut stages) = (append(&mut log, 1), Vec::new());
        for round in 1..100 {
            let new = append(&mut log, if round % 20 == 0 { 100_000 } else { rng.usize(..40_000) });
            log.mark_dead(std::mem::replace(&mut last, new));
            if log.commit_without_write(true).is_written {
                let (stage, mut killed) = (log.stage().unwrap().contents().to_vec(), image.clone());
                replay(&stage, &mut killed);
                assert_eq!(open(&killed).1.last(), Some(&new), "round {round}");
                stages.push(stage);
            }
            write_and_sync(&mut log, &mut image);
            let mut replayed = image.clone();
            for stage in &stages {
                let (cut, other) =
                    (HEADER_BYTES + 8 * rng.usize(..4), rng.choice(&stages).unwrap());
                replay(stage, &mut replayed);
                replay(&[&stage[..cut], &other[cut..]].concat(), &mut replayed);
            }
            assert!(replayed == image, "round {round}");
        }
        assert!(stages.len() > 50);
    }

    #[test]
    fn a_page_is_rebuilt_only_if_the_stage_has_all_of_its_records() {
        // The first page begins with older records. The third may end with later ones.
        let writes: [PoolWrite<'_>; 3] = [(4000, &[1; 100]), (4100, &[2; 4100]), (1 << 20, &[3])];
        assert_eq!(rebuild_page(0, &writes, Some(0)), None);
        assert_eq!(rebuild_page(4096, &writes, None), Some([&[1; 4][..], &[2; 4092]].concat()));
        assert_eq!(rebuild_page(8192, &writes, Some(1)), Some([&[2; 8][..], &[0; 4088]].concat()));
        assert_eq!(rebuild_page(8192, &writes, Some(2)), None);
        assert_eq!(rebuild_page(8192, &writes, None), None);
    }

    #[test]
    fn a_leftover_stage_is_applied_once() {
        // With real files, and without a boot ID.
        let ((mut log, image), dir) = (empty_pool(), tempfile::tempdir().unwrap());
        let path = dir.path().join("shard-00.pool");
        std::fs::write(&path, image).unwrap();
        let pool = PoolFile::open(&path).unwrap();
        log.set_stage(Stage::create(&pool, [0; 16]).unwrap());
        let record = append(&mut log, 1000);
        assert!(log.commit_without_write(true).is_written);
        assert_eq!(staged_bytes(&pool).unwrap(), recover(&path, false).unwrap());
        assert_eq!(open(&std::fs::read(&path).unwrap()).1, [record]);
        assert!(!stage_path(&path).try_exists().unwrap());
        assert_eq!(recover(&path, false).unwrap(), 0);
    }
}

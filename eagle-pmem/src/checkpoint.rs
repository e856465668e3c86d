//! The checkpoint file: a copy of the index and the log's accounting, so that opening a *pool* (the
//! file that holds a shard's log) need not read the log.
//!
//! ```text
//!  0       8         16
//!  ├───────┼─────────┼───────┬───────┬─────┬─────┐     block: ├──────┼───────┼─────┼─────┼─────────┼───────┤
//!  │ magic │ pool id │ block │ block │ ... │ end │            │ kind │ zeros │ crc │ len │ payload │ zeros │
//!  └───────┴─────────┴───────┴───────┴─────┴─────┘            └ 1 ───┴ 3 ────┴ 4 ──┴ 8 ──┴ len ────┴ 0..63 ┘
//! ```
//!
//! Blocks start 16 bytes after a multiple of 64. Byte 32 (or 96, ...) of a payload is therefore
//! cache-line aligned, and can be used in place in the mapping.
//!
//! The file is `shard-NN.checkpoint`, next to the pool. It is written under a temporary name,
//! synced and renamed, so either the new or the previous checkpoint is complete. It is trusted only
//! if every byte is valid: each block's CRC32 (of kind, length and payload) matches, all padding is
//! zero, the last block is the end block with the count of the others, and nothing follows. An
//! invalid checkpoint is ignored, since the log has all the data.
//!
//! It is a separate file rather than part of the pool, so that one rename replaces it and it is not
//! subject to compaction, growth or the rules for reusing the pool's space.
//!
//! It is written in one go ([`CheckpointWriter`]), or built incrementally in memory by callers that
//! must not block on file I/O ([`CheckpointBlocks`]).
//!
//! The writer defines the contents of the blocks. The first block belongs to the log
//! ([`crate::LogState`]).

use crate::error::PoolError;
use crate::mapping::fault;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// "EAGLECP2", the magic number and format version.
const MAGIC: u64 = u64::from_le_bytes(*b"EAGLECP2");
const FILE_HEADER_BYTES: usize = 16;
const BLOCK_HEADER_BYTES: usize = 16;
/// Block sizes are a multiple of this many bytes.
const BLOCK_ALIGN: u64 = 64;
/// The kind of the end block, whose payload is the number of preceding blocks.
const BLOCK_KIND_END: u8 = 0;
/// How much of a transient checkpoint a sequential reader keeps mapped.
const TRANSIENT_BYTES_MAX: usize = 1 << 20;

/// Writes a checkpoint block by block. It becomes visible only after [`CheckpointWriter::finish`].
#[derive(Debug)]
pub struct CheckpointWriter {
    file: BufWriter<File>,
    path: PathBuf,
    blocks: u64,
}

impl CheckpointWriter {
    /// Starts a checkpoint of a pool, which will be at `path` once it is finished.
    ///
    /// # Errors
    /// On an I/O error.
    pub fn create(path: &Path, pool_id: u64) -> Result<Self, PoolError> {
        let create = || -> io::Result<BufWriter<File>> {
            let mut file = BufWriter::with_capacity(1 << 20, File::create(temp_path(path))?);
            file.write_all(&MAGIC.to_le_bytes())?;
            file.write_all(&pool_id.to_le_bytes())?;
            Ok(file)
        };
        let to_error = |source| PoolError::File {
            path: path.to_owned(),
            operation: "create a checkpoint of",
            source,
        };
        Ok(Self { file: create().map_err(to_error)?, path: path.to_owned(), blocks: 0 })
    }

    /// Adds a block whose payload is the concatenation of the slices. `kind` must not be 0.
    ///
    /// # Errors
    /// On an I/O error.
    pub fn add_block(&mut self, kind: u8, payload: &[&[u8]]) -> Result<(), PoolError> {
        let written = self.write(kind, payload);
        self.blocks += 1;
        written.map_err(|source| self.write_error(source))
    }

    /// Writes the end block, syncs the file, and atomically replaces the previous checkpoint.
    ///
    /// # Errors
    /// On an I/O error. Either the previous checkpoint or this one is then in place.
    pub fn finish(mut self) -> Result<(), PoolError> {
        let count = self.blocks.to_le_bytes();
        let finish = |this: &mut Self| -> io::Result<()> {
            this.write(BLOCK_KIND_END, &[&count])?;
            this.file.flush()?;
            this.file.get_ref().sync_data()?;
            std::fs::rename(temp_path(&this.path), &this.path)?;
            crate::pool::sync_parent_dir(&this.path)
        };
        finish(&mut self).map_err(|source| self.write_error(source))
    }

    fn write(&mut self, kind: u8, payload: &[&[u8]]) -> io::Result<()> {
        let (header, zeros) = frame_block(kind, payload);
        self.file.write_all(&header)?;
        payload.iter().try_for_each(|piece| self.file.write_all(piece))?;
        self.file.write_all(zeros)
    }

    fn write_error(&self, source: io::Error) -> PoolError {
        PoolError::File { path: self.path.clone(), operation: "write a checkpoint of", source }
    }
}

/// Builds a checkpoint, or a series of its blocks, in memory.
#[derive(Debug, Default)]
pub struct CheckpointBlocks {
    bytes: Vec<u8>,
    count: u64,
}

impl CheckpointBlocks {
    /// Starts a checkpoint of a pool with its file header. `Default` starts a series of blocks to
    /// append to one.
    pub fn with_header(pool_id: u64) -> Self {
        Self { bytes: [MAGIC.to_le_bytes(), pool_id.to_le_bytes()].concat(), count: 0 }
    }

    /// Adds a block whose payload is the concatenation of the slices. `kind` must not be 0.
    pub fn add_block(&mut self, kind: u8, payload: &[&[u8]]) {
        let (header, zeros) = frame_block(kind, payload);
        self.bytes.extend_from_slice(&header);
        payload.iter().for_each(|piece| self.bytes.extend_from_slice(piece));
        self.bytes.extend_from_slice(zeros);
        self.count += 1;
    }

    /// Moves the blocks of `other` to the end, leaving it empty.
    pub fn append(&mut self, other: &mut Self) {
        if self.bytes.is_empty() {
            std::mem::swap(&mut self.bytes, &mut other.bytes);
        } else {
            self.bytes.append(&mut other.bytes);
        }
        self.count += std::mem::take(&mut other.count);
    }

    /// Adds the end block, which must be the last.
    pub fn add_end_block(&mut self) {
        let count = self.count.to_le_bytes();
        self.add_block(BLOCK_KIND_END, &[&count]);
    }

    /// The number of buffered bytes.
    pub fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Whether no bytes are buffered.
    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Takes the buffered bytes, which the caller must write after those taken before.
    pub fn take(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.bytes)
    }
}

/// A validated, mapped checkpoint. Clones share the memory, which keeps its address as long as any
/// clone exists. The mapping is private, because some file systems refuse shared ones.
#[derive(Clone, Debug)]
pub struct MappedCheckpoint {
    bytes: Arc<CheckpointBytes>,
}

#[derive(Debug)]
enum CheckpointBytes {
    Mapped(memmap2::Mmap),
    /// A mapping whose pages are unmapped soon after they are read.
    Transient(memmap2::Mmap),
    /// A buffer that is aligned like a mapping, and its length in bytes.
    Owned(Vec<AlignedLine>, usize),
}

#[derive(Clone, Copy, Debug)]
#[repr(align(64))]
struct AlignedLine([u8; BLOCK_ALIGN as usize]);

impl MappedCheckpoint {
    /// Opens the checkpoint at `path`. `None` if it is missing, unreadable, invalid or of another
    /// pool.
    ///
    /// # Errors
    /// If the file exists but cannot be opened.
    pub fn open(path: &Path, pool_id: u64) -> Result<Option<Self>, PoolError> {
        let to_error = |source| PoolError::File {
            path: path.to_owned(),
            operation: "read the checkpoint of",
            source,
        };
        let file = match File::open(path) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(to_error(error)),
        };
        if file.metadata().map_err(to_error)?.len() == 0 {
            return Ok(None);
        }
        // SAFETY: the directory lock gives us exclusive access to the file, which is only ever
        // replaced, never modified.
        let mapped =
            unsafe { memmap2::MmapOptions::new().map_copy_read_only(&file) }.map_err(to_error)?;
        let is_dax = crate::filesystem::has_dax_attribute(&file);
        if is_dax && !fault::try_read(&file, 0, mapped.len()) || !fault::try_fault_in(&mapped) {
            return Ok(None);
        }
        Ok(Self::validate(CheckpointBytes::Mapped(mapped), pool_id))
    }

    /// Opens the checkpoint in an anonymous file. `None` if it is invalid or of another pool. If it
    /// `is_transient`, little of it stays resident ([`MappedCheckpoint::unmap_pages`]).
    ///
    /// # Errors
    /// If the file cannot be mapped.
    pub fn from_file(file: &File, pool_id: u64, is_transient: bool) -> io::Result<Option<Self>> {
        // SAFETY: no other process can open the file, and its writer has finished.
        let mapped = unsafe { memmap2::MmapOptions::new().map_copy_read_only(file) }?;
        let bytes = if is_transient { CheckpointBytes::Transient } else { CheckpointBytes::Mapped };
        Ok(Self::validate(bytes(mapped), pool_id))
    }

    /// Unmaps the pages of a transient checkpoint. They stay in the page cache.
    pub fn unmap_pages(&self) {
        if let CheckpointBytes::Transient(mapped) = &*self.bytes {
            // SAFETY: the mapping is read-only, so a later read finds the same bytes.
            let _unadvised = unsafe { mapped.unchecked_advise(memmap2::UncheckedAdvice::DontNeed) };
        }
    }

    /// The same, now and then, for a reader that advances from offset `from` to `to`.
    fn unmap_pages_behind(&self, from: usize, to: usize) {
        if from / TRANSIENT_BYTES_MAX != to / TRANSIENT_BYTES_MAX {
            self.unmap_pages();
        }
    }

    /// Durably removes the checkpoint at `path`, if there is one.
    ///
    /// # Errors
    /// On an I/O error.
    pub fn remove(path: &Path) -> Result<(), PoolError> {
        let to_error = |source| PoolError::File {
            path: path.to_owned(),
            operation: "remove the checkpoint of",
            source,
        };
        match std::fs::remove_file(path) {
            Ok(()) => crate::pool::sync_parent_dir(path).map_err(to_error),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(to_error(error)),
        }
    }

    /// Copies a checkpoint from these bytes. `None` if it is invalid or of another pool.
    pub fn from_bytes(bytes: &[u8], pool_id: u64) -> Option<Self> {
        let line = |chunk: &[u8]| {
            let mut line = AlignedLine([0; BLOCK_ALIGN as usize]);
            line.0[..chunk.len()].copy_from_slice(chunk);
            line
        };
        let lines = bytes.chunks(BLOCK_ALIGN as usize).map(line).collect();
        Self::validate(CheckpointBytes::Owned(lines, bytes.len()), pool_id)
    }

    fn validate(bytes: CheckpointBytes, pool_id: u64) -> Option<Self> {
        let checkpoint = Self { bytes: Arc::new(bytes) };
        let bytes = checkpoint.bytes();
        let number = |at: usize| {
            bytes.get(at..at + 8).map(|b| u64::from_le_bytes(b.try_into().expect("8 bytes")))
        };
        if number(0) != Some(MAGIC) || number(8) != Some(pool_id) {
            return None;
        }
        let mut count = 0_u64;
        let mut at = FILE_HEADER_BYTES;
        loop {
            let (kind, payload, next) = block_at(bytes, at)?;
            if crc_at(bytes, at)
                != crc_of([kind, 0, 0, 0], (payload.len() as u64).to_le_bytes(), &[payload])
            {
                return None;
            }
            // No checksum covers the padding.
            let mut zeros = bytes[at + 1..at + 4]
                .iter()
                .chain(bytes.get(next - padding(payload.len() as u64)..next)?);
            if zeros.any(|byte| *byte != 0) {
                return None;
            }
            if kind == BLOCK_KIND_END {
                let is_complete = *payload == count.to_le_bytes() && next == bytes.len();
                return is_complete.then_some(checkpoint);
            }
            count += 1;
            checkpoint.unmap_pages_behind(at, next);
            at = next;
        }
    }

    /// The blocks, each with its kind.
    pub fn blocks(&self) -> impl Iterator<Item = (u8, &[u8])> {
        let mut at = FILE_HEADER_BYTES;
        std::iter::from_fn(move || {
            let (kind, payload, next) = block_at(self.bytes(), at)?;
            self.unmap_pages_behind(at, next);
            at = next;
            (kind != BLOCK_KIND_END).then_some((kind, payload))
        })
    }

    /// The bytes of the whole file.
    pub fn bytes(&self) -> &[u8] {
        match &*self.bytes {
            CheckpointBytes::Mapped(mapped) | CheckpointBytes::Transient(mapped) => mapped,
            // SAFETY: `AlignedLine` has no padding, and `lines` holds at least `len` bytes.
            CheckpointBytes::Owned(lines, len) => unsafe {
                std::slice::from_raw_parts(lines.as_ptr().cast(), *len)
            },
        }
    }
}

/// The header and the padding of a block.
fn frame_block(kind: u8, payload: &[&[u8]]) -> ([u8; BLOCK_HEADER_BYTES], &'static [u8]) {
    let len: usize = payload.iter().map(|piece| piece.len()).sum();
    let (kind, len) = ([kind, 0, 0, 0], (len as u64).to_le_bytes());
    let crc = crc_of(kind, len, payload).to_le_bytes();
    let mut header = [0; BLOCK_HEADER_BYTES];
    header[..4].copy_from_slice(&kind);
    header[4..8].copy_from_slice(&crc);
    header[8..].copy_from_slice(&len);
    (header, &[0; BLOCK_ALIGN as usize][..padding(u64::from_le_bytes(len))])
}

/// Parses the block at `at`: its kind, its payload and the offset of the next block.
fn block_at(bytes: &[u8], at: usize) -> Option<(u8, &[u8], usize)> {
    let header = bytes.get(at..at.checked_add(BLOCK_HEADER_BYTES)?)?;
    let len = u64::from_le_bytes(header[8..].try_into().expect("8 bytes"));
    let start = at + BLOCK_HEADER_BYTES;
    let end = start.checked_add(usize::try_from(len).ok()?)?;
    let payload = bytes.get(start..end)?;
    Some((header[0], payload, end + padding(len)))
}

fn crc_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at + 4..at + 8].try_into().expect("4 bytes"))
}

fn crc_of(kind: [u8; 4], len: [u8; 8], payload: &[&[u8]]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&kind);
    hasher.update(&len);
    payload.iter().for_each(|piece| hasher.update(piece));
    hasher.finalize()
}

/// The number of zeros after a payload that pad the block to a multiple of [`BLOCK_ALIGN`].
const fn padding(len: u64) -> usize {
    ((BLOCK_HEADER_BYTES as u64).wrapping_add(len).wrapping_neg() % BLOCK_ALIGN) as usize
}

/// The temporary path at which the checkpoint for `path` is written.
pub fn temp_path(path: &Path) -> PathBuf {
    path.with_extension("checkpoint.new")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checkpoint_is_read_as_it_was_written_or_not_at_all() {
        // Blocks with payloads of any length are read back. Truncation, trailing bytes or any
        // flipped bit invalidate the checkpoint.
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("shard-00.checkpoint");
        assert!(MappedCheckpoint::open(&path, 7).unwrap().is_none());
        let mut writer = CheckpointWriter::create(&path, 7).unwrap();
        writer.add_block(3, &[b"one ", b"block"]).unwrap();
        writer.add_block(9, &[]).unwrap();
        assert!(MappedCheckpoint::open(&path, 7).unwrap().is_none(), "it is not finished");
        writer.finish().unwrap();
        let found = MappedCheckpoint::open(&path, 7).unwrap().expect("a valid checkpoint");
        assert_eq!(found.blocks().collect::<Vec<_>>(), [(3, &b"one block"[..]), (9, b"")]);
        assert!(MappedCheckpoint::open(&path, 8).unwrap().is_none(), "it is another pool's");
        let bytes = std::fs::read(&path).unwrap();
        for len in 0..bytes.len() {
            assert!(MappedCheckpoint::from_bytes(&bytes[..len], 7).is_none(), "cut at {len}");
        }
        for bit in 0..bytes.len() * 8 {
            let mut changed = bytes.clone();
            changed[bit / 8] ^= 1 << (bit % 8);
            assert!(
                MappedCheckpoint::from_bytes(&changed, 7).is_none(),
                "bit {} of byte {}",
                bit % 8,
                bit / 8
            );
        }
        assert!(
            MappedCheckpoint::from_bytes(&[&bytes[..], &[0]].concat(), 7).is_none(),
            "something follows"
        );
    }
}

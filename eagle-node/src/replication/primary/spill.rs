//! The spill of a backlog: older parts of the stream that are kept in an unnamed file, because a
//! replica that is restarting or slow still needs them.
//!
//! ```text
//!   start                 written         end
//!     ├──── in the file ─────┼── queued ───┼── the backlog in memory ──▶
//! ```
//!
//! A thread creates, writes and closes the file. In a cluster, replies to clients wait for the
//! replication thread, so that one only reads, and only for a replica that is catching up.

use std::{
    fs::File,
    io,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
        mpsc::{self, Receiver, Sender},
    },
};

use eagle_pmem::test_hooks::sizes;

use crate::{os::temp_file, os::threads::spawn_named};

/// The maximum size of the file. It also takes at most this fraction of the free disk space.
const FILE_BYTES_MAX: u64 = 8 << 30;
const FREE_SPACE_DIVISOR: u64 = 10;
/// The most bytes that wait in memory for a slow disk.
const QUEUED_BYTES_MAX: u64 = 256 << 20;

#[derive(Debug, Default)]
struct SpillFile {
    file: OnceLock<File>,
    written_bytes: AtomicU64,
    /// The file's limit, once it is open.
    bytes_max: AtomicU64,
    /// The file is full, or cannot be written.
    has_failed: AtomicBool,
}

/// A range of the stream on disk. See the [module](self).
#[derive(Debug)]
pub(super) struct BacklogSpill {
    start: u64,
    end: u64,
    /// Dropped before `blocks`, so that the thread closes the file. That takes long for gigabytes.
    shared: Arc<SpillFile>,
    blocks: Sender<Vec<u8>>,
}

impl BacklogSpill {
    /// Starts an empty spill at this offset, in a directory.
    pub(super) fn start(start: u64, dir: PathBuf) -> io::Result<Self> {
        let (shared, (blocks, queue)) = (Arc::new(SpillFile::default()), mpsc::channel());
        let file = shared.clone();
        spawn_named("backlog-spill", move || {
            if let Err(error) = write_blocks(&file, &dir, &queue) {
                tracing::warn!(
                    "The backlog on disk is dropped: {error}. Replicas that are away or far behind \
                     need a full sync"
                );
                file.has_failed.store(true, Ordering::Release);
                queue.iter().for_each(drop);
            }
        })?;
        Ok(Self { start, end: start, shared, blocks })
    }

    /// The offset of its first byte.
    pub(super) fn first_offset(&self) -> u64 {
        self.start
    }

    /// Whether it cannot keep what it was given.
    pub(super) fn has_failed(&self) -> bool {
        self.shared.has_failed.load(Ordering::Acquire) || self.queued_bytes() > QUEUED_BYTES_MAX
    }

    /// The bytes that wait in memory.
    pub(super) fn queued_bytes(&self) -> u64 {
        self.end - self.written_offset()
    }

    /// The offset up to which it is known to have space, in its file and its queue.
    pub(super) fn end_max(&self) -> u64 {
        let file_end = self.start + self.shared.bytes_max.load(Ordering::Relaxed);
        file_end.min(self.written_offset() + QUEUED_BYTES_MAX / 2)
    }

    /// Whether its file has no space for another block.
    pub(super) fn is_full(&self) -> bool {
        let needed = self.end - self.start + sizes::BACKLOG_BLOCK_BYTES.get() as u64;
        (1..needed).contains(&self.shared.bytes_max.load(Ordering::Relaxed))
    }

    /// Whether it was given more than its file may take.
    pub(super) fn has_overflowed(&self) -> bool {
        (1..self.end - self.start).contains(&self.shared.bytes_max.load(Ordering::Relaxed))
    }

    fn written_offset(&self) -> u64 {
        self.start + self.shared.written_bytes.load(Ordering::Acquire)
    }

    /// Appends the next bytes of the stream.
    pub(super) fn append(&mut self, block: Vec<u8>) {
        eagle_pmem::reached!("backlog_spilled");
        self.end += block.len() as u64;
        // The thread runs until the sender is dropped.
        let _ = self.blocks.send(block);
    }

    /// Reads bytes from an offset within it. There are none while they wait to be written.
    pub(super) fn read(&self, offset: u64, into: &mut Vec<u8>) -> io::Result<()> {
        eagle_pmem::reached!("spill_read");
        let len_max = sizes::STREAM_CHUNK_BYTES.get() as u64;
        into.resize(self.written_offset().saturating_sub(offset).min(len_max) as usize, 0);
        self.shared.file.get().map_or(Ok(()), |file| file.read_exact_at(into, offset - self.start))
    }
}

fn write_blocks(spill: &SpillFile, dir: &Path, queue: &Receiver<Vec<u8>>) -> io::Result<()> {
    let file = temp_file::create_in(dir)?;
    let bytes_max = FILE_BYTES_MAX.min(eagle_pmem::free_bytes(&file)? / FREE_SPACE_DIVISOR);
    let (file, mut written) = (spill.file.get_or_init(|| file), 0);
    spill.bytes_max.store(bytes_max, Ordering::Relaxed);
    for block in queue {
        if written + block.len() as u64 > bytes_max {
            return Err(io::Error::other(format!("it has reached its limit of {bytes_max} bytes")));
        }
        file.write_all_at(&block, written)?;
        written += block.len() as u64;
        spill.written_bytes.store(written, Ordering::Release);
    }
    Ok(())
}

//! The persistence domain: how far a store must get to be as durable as the pool promises, and how
//! it gets there.
//!
//! A *pool* is the file or memory that holds a shard's log. A *commit* closes the changes since the
//! previous one as a batch, to be persisted.
//!
//! The terms are PMDK's: *flush* starts the write-back of bytes, and *drain* waits for everything
//! that was flushed. [`crate::Log::commit`] flushes what was appended since the last commit and
//! drains once. The domain is fixed when the pool is opened.
//!
//! On persistent memory (DAX), a store reaches the medium at any time between the store itself and
//! the end of the drain after its flush. Only 8-byte words are atomic, and 64-byte cache lines are
//! persisted in any order. Data that must not be seen torn is therefore either protected by a
//! checksum (records), or published by one aligned word that is stored after the rest was drained
//! (the headers of *extents*, the log's units of allocation).

mod cache;
mod region;
mod writes;

pub use cache::WriteBack;
pub use region::{PowerProtection, unsafe_shutdown_count};
pub use writes::PmemStats;
pub(crate) use writes::{PmemWrites, STREAMED_BYTES_MIN, StreamedLines};

use std::fmt;
use std::fs::{File, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// How a pool's file is mapped.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum MapMode {
    /// As persistent memory if the file system supports it (`MAP_SYNC`), else as an ordinary file.
    #[default]
    Auto,
    /// As persistent memory; opening fails otherwise.
    Dax,
    /// Like persistent memory, on any file system. Stores only reach the page cache.
    EmulatedDax,
    /// As an ordinary file.
    File,
}

/// How stores to persistent memory become durable, and whether that is guaranteed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DaxMode {
    /// What the CPU has to do.
    pub write_back: WriteBack,
    /// What the platform does at a power failure.
    pub protection: PowerProtection,
}

impl DaxMode {
    /// The emulation runs the instructions that a real device would need.
    pub fn emulated() -> Self {
        let write_back = WriteBack::best_for_cpu().unwrap_or(WriteBack::Eadr);
        Self { write_back, protection: PowerProtection::Emulated }
    }
}

/// Where a pool's stores become as durable as promised.
#[derive(Debug)]
#[non_exhaustive]
pub enum PersistenceDomain {
    /// Process memory. It promises no durability, so stores need no further work.
    Volatile,
    /// An ordinary file that mirrors the memory. The log's owner writes and syncs it.
    File,
    /// Persistent memory: a file mapped with `MAP_SYNC`, or its emulation.
    Dax(DaxMode),
    /// Simulated persistent memory, for tests.
    Simulated(Box<dyn SimulatedPmem>),
}

/// Simulated persistent memory, which receives the flushes and drains in place of the CPU.
pub trait SimulatedPmem: Send {
    /// The write-back of the bytes in this range of the pool has started, or they were written
    /// with non-temporal stores.
    fn flush(&mut self, range: Range<u64>, bytes: &[u8]);

    /// All flushed bytes have reached the medium. `pool` is the current memory of the whole pool.
    fn drain(&mut self, pool: &[u8]);
}

impl fmt::Debug for dyn SimulatedPmem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Persistence")
    }
}

impl PersistenceDomain {
    /// Whether a commit is complete when [`crate::Log::commit`] returns, so that replies need not
    /// wait.
    pub const fn commits_synchronously(&self) -> bool {
        match self {
            Self::Volatile | Self::Dax(_) | Self::Simulated(_) => true,
            Self::File => false,
        }
    }

    /// Whether the pool is on persistent memory, real or simulated.
    pub const fn is_dax(&self) -> bool {
        matches!(self, Self::Dax(_) | Self::Simulated(_))
    }

    /// What protects a file on persistent memory at a power failure. `None` for other pools.
    pub const fn protection(&self) -> Option<PowerProtection> {
        if let Self::Dax(mode) = self { Some(mode.protection) } else { None }
    }

    /// Whether stores that are in the CPU caches must be flushed.
    fn needs_flushes(&self) -> bool {
        self.is_dax() && self.protection() != Some(PowerProtection::CpuCache)
    }

    /// Whether a value of this length is written with non-temporal stores.
    #[inline(always)]
    pub(crate) fn streams(&self, len: usize) -> bool {
        len >= STREAMED_BYTES_MIN
            && self.needs_flushes()
            && (cache::CAN_STREAM || matches!(self, Self::Simulated(_)))
    }

    /// Starts the write-back of `bytes`, the contents of `range` of the pool.
    #[inline]
    fn flush(&mut self, range: Range<u64>, bytes: &[u8]) {
        match self {
            Self::Volatile | Self::File => {}
            Self::Dax(mode) => mode.write_back.flush(bytes),
            Self::Simulated(medium) => medium.flush(range, bytes),
        }
    }

    /// Waits for every write-back that was started.
    #[inline]
    fn drain(&mut self, pool: &[u8]) {
        match self {
            Self::Volatile | Self::File => {}
            Self::Dax(mode) => mode.write_back.drain(),
            Self::Simulated(medium) => medium.drain(pool),
        }
    }
}

/// Determines how stores to a mapping of this file are made durable.
///
/// # Errors
/// If the file system does not support `MAP_SYNC` for the file, or the CPU has no cache line
/// write-back instruction.
pub(crate) fn detect_dax(file: &File) -> io::Result<DaxMode> {
    crate::mapping::probe_sync(file)?;
    let protection = region::protection_of(file);
    if protection == PowerProtection::CpuCache {
        return Ok(DaxMode { write_back: WriteBack::Eadr, protection });
    }
    let unsupported = || {
        io::Error::new(
            io::ErrorKind::Unsupported,
            "this processor cannot write a cache line back to memory",
        )
    };
    Ok(DaxMode { write_back: WriteBack::best_for_cpu().ok_or_else(unsupported)?, protection })
}

/// The same for a file that need not have DAX.
///
/// # Errors
/// If the kernel lacks the resources for a mapping, which says nothing about the file. File systems
/// and sandboxes reject `MAP_SYNC` with various other errors.
pub(crate) fn detect_optional_dax(file: &File) -> io::Result<Option<DaxMode>> {
    match detect_dax(file).map_err(|error| (error.raw_os_error(), error)) {
        Err((Some(libc::ENOMEM | libc::EAGAIN | libc::ENFILE), error)) => Err(error),
        detected => Ok(detected.ok()),
    }
}

/// Determines how a pool in this directory would be persisted with DAX. `None` if it would be an
/// ordinary file.
///
/// # Errors
/// If no file can be created and probed there.
pub fn probe_dax(dir: &Path) -> io::Result<Option<DaxMode>> {
    let unnamed = OpenOptions::new().read(true).write(true).custom_flags(libc::O_TMPFILE).open(dir);
    let file = match unnamed.map_err(|error| (error.raw_os_error(), error)) {
        Ok(file) => file,
        // NFS, FUSE and others do not support `O_TMPFILE`.
        Err((Some(libc::EOPNOTSUPP | libc::EISDIR | libc::EINVAL), _)) => {
            create_unlinked_file(dir)?
        }
        Err((_, error)) => return Err(error),
    };
    file.set_len(crate::layout::PAGE_BYTES)?;
    detect_optional_dax(&file)
}

/// Creates a file in this directory and unlinks it.
fn create_unlinked_file(dir: &Path) -> io::Result<File> {
    let path = dir.join(format!(".eagledb-{}.tmp", std::process::id()));
    let file = OpenOptions::new().read(true).write(true).create_new(true).open(&path)?;
    std::fs::remove_file(&path)?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_probed_for_dax_support() {
        // The result is an ordinary file or the CPU's write-back method. A missing directory is an
        // error.
        let dir = tempfile::tempdir().unwrap();
        let found = probe_dax(dir.path()).unwrap();
        assert!(found.map(|mode| mode.write_back).is_none_or(|found| Some(found)
            == WriteBack::best_for_cpu()
            || found == WriteBack::Eadr));
        assert!(probe_dax(&dir.path().join("none")).is_err());
        let file = create_unlinked_file(dir.path()).unwrap();
        assert_eq!(detect_dax(&file).ok(), found, "as on file systems without O_TMPFILE");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}

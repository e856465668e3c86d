//! Writes the file of an online checkpoint (a copy of a shard's index, which shortens the next
//! start) through the core's ring: creates it, writes it, and renames it into place. The file of
//! the search indexes is written in the same way, but never at the same time.
//!
//! ```text
//!   begin ─▶ create shard-NN.checkpoint.new    finish ─▶ fdatasync ─▶ rename ─▶ sync the directory
//!   write ─▶ append bytes                      drop   ─▶ remove the file
//! ```
//!
//! One step is in flight at a time, and each action ends with an event. Short writes are continued.
//! Any error ends the action and costs only time, because the previous checkpoint stays until the
//! rename replaces it atomically.
//!
//! Invariant: buffers and paths that the kernel reads stay in place while an operation is in
//! flight. The core loop frees nothing until [`CheckpointFile::is_idle`] is true.

use std::{
    ffi::CString,
    fs::File,
    io,
    os::{
        fd::{AsRawFd, FromRawFd, OwnedFd},
        unix::ffi::OsStrExt,
    },
    path::Path,
};

use super::ring::Ring;
use crate::{
    datadir::{pools::checkpoint_path, search_indexes},
    engine::durability::CheckpointOp,
};

/// The tag of its operations, above those of [`super::storage`].
pub(super) const CHECKPOINT_TAG: u32 = 3 << 24;

/// Maximum size of one write.
const WRITE_BYTES_MAX: usize = 1 << 30;

/// The writer of a core's checkpoint files.
pub(crate) struct CheckpointFile {
    /// The temporary path and the final path, of the checkpoint and of the search indexes.
    paths: [[CString; 2]; 2],
    /// The current file holds the search indexes.
    is_indexes: bool,
    directory: File,
    file: Option<OwnedFd>,
    /// The file's length.
    len: u64,
    step: Option<CheckpointStep>,
    result: Option<Result<(), i32>>,
}

/// The operation in flight.
enum CheckpointStep {
    Creating,
    /// Writing these bytes, from this index on.
    Writing(Vec<u8>, usize),
    Syncing,
    Renaming,
    SyncingDirectory,
    Removing,
    RemovingFinal,
    /// The disk has too little room. Removing an unfinished file completes the action.
    Refusing,
}

impl CheckpointFile {
    /// Creates a writer for the checkpoint of the pool at `path`.
    ///
    /// # Errors
    /// Its directory cannot be opened, or its name contains a NUL byte.
    pub(crate) fn new(path: &Path) -> io::Result<Self> {
        let name =
            |path: &Path| CString::new(path.as_os_str().as_bytes()).map_err(io::Error::other);
        let directory = path
            .parent()
            .filter(|directory| !directory.as_os_str().is_empty())
            .unwrap_or(Path::new("."));
        let checkpoint = checkpoint_path(path);
        let indexes =
            [search_indexes::unfinished_index_path(path), search_indexes::index_path(path)];
        Ok(Self {
            paths: [
                [name(&eagle_pmem::unfinished_checkpoint(&checkpoint))?, name(&checkpoint)?],
                [name(&indexes[0])?, name(&indexes[1])?],
            ],
            is_indexes: false,
            directory: File::open(directory)?,
            file: None,
            len: 0,
            step: None,
            result: None,
        })
    }

    /// Starts an action. No other may be in flight.
    pub(crate) fn start(&mut self, action: CheckpointOp, ring: &mut Ring) {
        assert!(self.step.is_none(), "a core has one action in flight at a time");
        match action {
            CheckpointOp::Begin => self.is_indexes = false,
            CheckpointOp::BeginIndexes { .. } | CheckpointOp::RemoveIndexes => {
                self.is_indexes = true;
            }
            _ => {}
        }
        self.step(
            match action {
                CheckpointOp::BeginIndexes { bytes }
                    if !search_indexes::has_room(&self.directory, bytes) =>
                {
                    CheckpointStep::Refusing
                }
                CheckpointOp::Begin | CheckpointOp::BeginIndexes { .. } => CheckpointStep::Creating,
                CheckpointOp::RemoveIndexes => CheckpointStep::RemovingFinal,
                CheckpointOp::Write(bytes) => CheckpointStep::Writing(bytes, 0),
                CheckpointOp::Finish => CheckpointStep::Syncing,
                CheckpointOp::Drop => CheckpointStep::Removing,
            },
            ring,
        );
    }

    /// Handles the completion of its operation.
    pub(super) fn on_completion(&mut self, result: Result<usize, i32>, ring: &mut Ring) {
        let step = self.step.take().expect("a completed operation was started");
        let next = match (step, result) {
            (step, Err(libc::EINTR | libc::EAGAIN)) => step,
            (CheckpointStep::Creating, Ok(fd)) => {
                let fd = i32::try_from(fd).expect("the kernel's descriptors are small");
                // SAFETY: the kernel has just created the descriptor, and nothing else owns it.
                self.file = Some(unsafe { OwnedFd::from_raw_fd(fd) });
                self.len = 0;
                return self.finish(Ok(()));
            }
            (CheckpointStep::Writing(..), Ok(0)) => return self.finish(Err(libc::ENOSPC)),
            (CheckpointStep::Writing(bytes, at), Ok(written)) => {
                self.len += written as u64;
                if at + written == bytes.len() {
                    return self.finish(Ok(()));
                }
                CheckpointStep::Writing(bytes, at + written)
            }
            (CheckpointStep::Syncing, Ok(_)) => CheckpointStep::Renaming,
            (CheckpointStep::Renaming, Ok(_)) => CheckpointStep::SyncingDirectory,
            (CheckpointStep::SyncingDirectory, Err(code)) if !eagle_pmem::is_unsupported(code) => {
                return self.finish(Err(code));
            }
            (CheckpointStep::SyncingDirectory, _) => {
                self.file = None;
                return self.finish(Ok(()));
            }
            (CheckpointStep::Refusing, _) => return self.finish(Err(libc::ENOSPC)),
            (CheckpointStep::Removing | CheckpointStep::RemovingFinal, _) => {
                self.file = None;
                return self.finish(Ok(()));
            }
            (_, Err(code)) => return self.finish(Err(code)),
        };
        self.step(next, ring);
    }

    /// Takes the result of the finished action.
    pub(super) fn take_result(&mut self) -> Option<Result<(), i32>> {
        self.result.take()
    }

    /// Whether nothing is in flight.
    pub(super) fn is_idle(&self) -> bool {
        self.step.is_none()
    }

    fn finish(&mut self, result: Result<(), i32>) {
        self.result = Some(result);
    }

    fn step(&mut self, step: CheckpointStep, ring: &mut Ring) {
        let step = self.step.insert(step);
        let file = || self.file.as_ref().map_or(-1, AsRawFd::as_raw_fd);
        let [temp_path, final_path] = &self.paths[usize::from(self.is_indexes)];
        match step {
            // SAFETY: the path is this struct's own memory, which stays in place until the
            // completion.
            CheckpointStep::Creating => unsafe { ring.create(CHECKPOINT_TAG, temp_path) },
            CheckpointStep::Writing(bytes, at) => {
                let rest = &bytes[*at..];
                let len = rest.len().min(WRITE_BYTES_MAX) as u32;
                // SAFETY: the step owns the bytes, and stays in place until the completion.
                unsafe {
                    ring.write(CHECKPOINT_TAG, file(), self.len, (rest.as_ptr(), len), false);
                };
            }
            CheckpointStep::Syncing => ring.sync(CHECKPOINT_TAG, file()),
            // SAFETY: as for creating the file.
            CheckpointStep::Renaming => unsafe {
                ring.rename(CHECKPOINT_TAG, temp_path, final_path);
            },
            CheckpointStep::SyncingDirectory => {
                ring.sync(CHECKPOINT_TAG, self.directory.as_raw_fd());
            }
            // SAFETY: as for creating the file.
            CheckpointStep::Removing | CheckpointStep::Refusing => unsafe {
                ring.remove(CHECKPOINT_TAG, temp_path);
            },
            // SAFETY: as for creating the file.
            CheckpointStep::RemovingFinal => unsafe { ring.remove(CHECKPOINT_TAG, final_path) },
        }
    }
}

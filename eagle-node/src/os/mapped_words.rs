//! A file that is mapped shared, as atomic words. A store to it survives a crash of the process.

use std::{fs::File, io, ops::Deref, sync::atomic::AtomicU64};

use memmap2::MmapRaw;

/// The mapping.
#[derive(Debug)]
pub(crate) struct MappedWords(MmapRaw);

impl MappedWords {
    /// Maps a file of the node's directory, which this process has locked. So no other truncates
    /// it.
    pub(crate) fn map(file: &File) -> io::Result<Self> {
        MmapRaw::map_raw(file).map(Self)
    }
}

impl Deref for MappedWords {
    type Target = [AtomicU64];

    fn deref(&self) -> &[AtomicU64] {
        // SAFETY: the mapping is aligned to a page, and is only accessed through these atomics.
        unsafe { std::slice::from_raw_parts(self.0.as_ptr().cast(), self.0.len() / 8) }
    }
}

//! An unreadable page in a file, for server processes that preload `bad_block.c`.
//!
//! An access through a mapping raises SIGBUS, and `pread` fails, until `pwrite` replaces the page.
//! Such a process can also use `pool dax` on any file system. With the variable
//! `BAD_BLOCK_ON_DISK`, the block's own file stays an ordinary one.

use std::{
    fs::File,
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::Path,
    sync::LazyLock,
};

use tempfile::NamedTempFile;

use crate::clock::build_library;

static LIBRARY: LazyLock<(String, String)> = LazyLock::new(|| build_library("bad_block"));

/// A bad block for all processes that were started with its [`variables`](Self::variables).
#[derive(Debug)]
pub struct BadBlock {
    /// Keeps the inode's number from being reused.
    file: File,
    stand_in: NamedTempFile,
    inode: String,
    offset: String,
}

impl BadBlock {
    /// The page that holds this byte of a file.
    #[must_use]
    pub fn new(path: &Path, offset: usize) -> Self {
        let file = File::open(path).expect("a file");
        let inode = file.metadata().expect("a file").ino().to_string();
        let stand_in = NamedTempFile::new().expect("a temporary file");
        Self { file, stand_in, inode, offset: offset.to_string() }
    }

    /// The environment of a process that meets this block.
    #[must_use]
    pub fn variables(&self) -> [(&str, &str); 6] {
        [
            ("LD_LIBRARY_PATH", &LIBRARY.0),
            ("LD_PRELOAD", &LIBRARY.1),
            ("BAD_BLOCK_FILE", self.stand_in.path().to_str().expect("a UTF-8 path")),
            ("BAD_BLOCK_INODE", &self.inode),
            ("BAD_BLOCK_OFFSET", &self.offset),
            // The reads of io_uring bypass the library.
            ("EAGLE_CONF_DEFAULT_IO_BACKEND", "epoll"),
        ]
    }

    /// Sets whether later reads and mappings fail.
    pub fn set_failing(&self, is_failing: bool) {
        self.stand_in.as_file().set_len((!is_failing).into()).expect("a writable file");
    }

    /// Makes it deliver its contents again, also through existing mappings.
    pub fn end_outage(&self) {
        let mut page = vec![0; rustix::param::page_size()];
        let start = self.offset.parse::<usize>().expect("a number") / page.len() * page.len();
        self.file.read_exact_at(&mut page, start as u64).expect("a whole page");
        self.stand_in.as_file().write_all_at(&page, 0).expect("a writable file");
    }

    /// Whether a write has replaced it.
    #[must_use]
    pub fn is_replaced(&self) -> bool {
        self.stand_in.as_file().metadata().expect("a file").len() > 0
    }
}

//! The machine of a server process that preloads `machine.c`. Without privileges, a test can cut
//! its power, and put a proxy into its outgoing connections.
//!
//! The library keeps a copy of each file as of its last sync. A power loss takes each page from the
//! file or from that copy. Changes of directories are never lost. The server needs `io-backend
//! epoll`, because io_uring bypasses the library.

use std::{
    fs::{self, File},
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::{Path, PathBuf},
    sync::LazyLock,
    time::UNIX_EPOCH,
};

use fastrand::Rng;

use crate::clock::build_library;

static LIBRARY: LazyLock<(String, String)> = LazyLock::new(|| build_library("machine"));

const PAGE_BYTES: usize = 4096;

/// See the [module](self). All methods panic if a file operation fails.
#[derive(Debug)]
pub struct TestMachine {
    dir: PathBuf,
    can_lose_power: bool,
    /// Connections to the first port of a pair go to the second.
    pub redirected_ports: Vec<(u16, u16)>,
}

impl TestMachine {
    /// A machine that keeps its state in a new folder.
    #[must_use]
    pub fn new(dir: PathBuf, can_lose_power: bool) -> Self {
        fs::create_dir_all(dir.join("synced")).expect("a writable folder");
        let machine = Self { dir, can_lose_power, redirected_ports: Vec::new() };
        machine.boot();
        machine
    }

    /// The name for `LD_PRELOAD`. The library is beside that of [`crate::clock`].
    #[must_use]
    pub fn library() -> &'static str {
        &LIBRARY.1
    }

    /// The other variables of a process on this machine.
    #[must_use]
    pub fn variables(&self) -> Vec<(&'static str, String)> {
        let path = |name| self.dir.join(name).display().to_string();
        let ports = self.redirected_ports.iter().map(|(from, to)| format!("{from} {to} "));
        let mut variables =
            vec![("MACHINE_BOOT_ID", path("boot_id")), ("MACHINE_PORTS", ports.collect())];
        variables.extend(self.can_lose_power.then(|| ("MACHINE_SYNCED", path("synced"))));
        variables
    }

    /// Drops all or some of the unsynced changes in a folder, and boots again. No process may run.
    pub fn lose_power(&self, folder: &Path, rng: &mut Rng) {
        let lost_percent = [100, 100, 50, 5][rng.usize(..4)];
        for path in files_below(folder) {
            let synced = fs::read(self.synced_copy(&path)).unwrap_or_default();
            let current = fs::read(&path).expect("a file");
            let file = File::options().write(true).open(&path).expect("a file");
            let len = if rng.u8(..100) < lost_percent { synced.len() } else { current.len() };
            file.set_len(len as u64).expect("a writable file");
            let page = |bytes: &[u8], start: usize| {
                let mut page =
                    bytes[start.min(bytes.len())..bytes.len().min(start + PAGE_BYTES)].to_vec();
                page.resize(PAGE_BYTES.min(len - start), 0);
                page
            };
            for start in (0..len).step_by(PAGE_BYTES) {
                let old = page(&synced, start);
                if old != page(&current, start) && rng.u8(..100) < lost_percent {
                    file.write_all_at(&old, start as u64).expect("a writable file");
                }
            }
        }
        self.sync(folder);
        self.boot();
    }

    /// Makes all files of a folder durable.
    pub fn sync(&self, folder: &Path) {
        for path in files_below(folder).into_iter().filter(|_| self.can_lose_power) {
            fs::copy(&path, self.synced_copy(&path)).expect("a writable folder");
        }
    }

    fn boot(&self) {
        let id = fs::read("/proc/sys/kernel/random/uuid").expect("a Linux kernel");
        fs::write(self.dir.join("boot_id"), id).expect("a writable folder");
    }

    /// The time of its creation tells a file from an earlier one with the same inode.
    fn synced_copy(&self, path: &Path) -> PathBuf {
        let file = fs::metadata(path).expect("a file");
        let created = file.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        self.dir.join(format!(
            "synced/{}-{}",
            file.ino(),
            created.unwrap_or_default().subsec_nanos()
        ))
    }
}

/// All files in a folder and its subfolders, in the order of their paths.
///
/// # Panics
/// If a folder cannot be listed.
#[must_use]
pub fn files_below(folder: &Path) -> Vec<PathBuf> {
    let paths =
        fs::read_dir(folder).expect("a folder").map(|entry| entry.expect("an entry").path());
    let mut files = Vec::from_iter(
        paths.flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path] }),
    );
    files.sort();
    files
}

//! Small file systems for disk-full tests, and one that lacks optional operations.

use std::{path::Path, process::Command, sync::LazyLock};

use tempfile::TempDir;

use crate::clock::build_library;

/// The variables with which a process preloads `limited_file_system.c`.
#[must_use]
pub fn limited_file_system() -> [(&'static str, &'static str); 2] {
    static LIBRARY: LazyLock<(String, String)> =
        LazyLock::new(|| build_library("limited_file_system"));
    [("LD_LIBRARY_PATH", &LIBRARY.0), ("LD_PRELOAD", &LIBRARY.1)]
}

/// A temporary tmpfs mount.
#[derive(Debug)]
pub struct TmpfsMount(TempDir);

impl TmpfsMount {
    /// Mounts a tmpfs of this size.
    ///
    /// # Panics
    /// If mounting is not permitted.
    #[must_use]
    pub fn new(megabytes: u32) -> Self {
        let dir = TempDir::new().expect("a temporary directory");
        let size = format!("size={megabytes}m");
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &size, "tmpfs"])
            .arg(dir.path())
            .status();
        assert!(mounted.expect("mount runs").success(), "this test needs the right to mount");
        Self(dir)
    }

    /// The mount point.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.0.path()
    }
}

impl Drop for TmpfsMount {
    fn drop(&mut self) {
        let unmounted = Command::new("umount").arg("-l").arg(self.path()).status();
        assert!(unmounted.is_ok_and(|status| status.success()), "umount succeeds");
    }
}

//! Small file systems for disk-full tests.

use std::{path::Path, process::Command};

use tempfile::TempDir;

/// A temporary tmpfs mount.
#[derive(Debug)]
pub struct TmpfsMount(TempDir);

impl TmpfsMount {
    /// Mounts a tmpfs of this size. Prints the reason and returns `None` if mounting is not
    /// permitted.
    ///
    /// # Panics
    /// If the temporary directory cannot be created.
    #[expect(clippy::print_stderr, reason = "a skipped test prints the reason")]
    #[must_use]
    pub fn new(megabytes: u32) -> Option<Self> {
        let dir = TempDir::new().expect("a temporary directory");
        let size = format!("size={megabytes}m");
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &size, "tmpfs"])
            .arg(dir.path())
            .output();
        match mounted {
            Ok(output) if output.status.success() => Some(Self(dir)),
            Ok(output) => {
                eprintln!(
                    "skipped: no small file system: {}",
                    String::from_utf8_lossy(&output.stderr).trim()
                );
                None
            }
            Err(error) => {
                eprintln!("skipped: no small file system: {error}");
                None
            }
        }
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

//! The file `eagle.boot` of a cluster node: records the incarnation of its pools, and whether a
//! power loss may have cost them acknowledged writes.
//!
//! ```text
//!   BOOT SALT CLEAN    the boot ID; the incarnation XOR the first pool's ID; whether all was synced
//! ```

use std::{fs, io, os::unix::fs::MetadataExt as _, path::Path};

use crate::config::rewrite::replace;

const NAME: &str = "eagle.boot";

/// The contents of the file, as the last process left it.
#[derive(Debug)]
pub(super) struct BootRecord {
    boot: String,
    pub(super) salt: u64,
    pub(super) is_orderly: bool,
}

fn present_boot() -> String {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    if boot.trim().is_empty() { "-" } else { boot.trim() }.to_owned()
}

impl BootRecord {
    pub(super) fn read(dir: &Path) -> Option<Self> {
        let text = fs::read_to_string(dir.join(NAME)).ok()?;
        let words: Vec<&str> = text.split_whitespace().collect();
        let [boot, salt, is_orderly] = words[..] else { return None };
        Some(Self {
            boot: boot.to_owned(),
            salt: salt.parse().ok()?,
            is_orderly: is_orderly == "1",
        })
    }

    pub(super) fn write(dir: &Path, salt: u64, is_orderly: bool) -> io::Result<()> {
        let text = format!("{} {salt} {}\n", present_boot(), u8::from(is_orderly));
        replace(&dir.join(NAME), text.as_bytes())
    }

    /// The file's ctime, in seconds and nanoseconds.
    pub(super) fn changed_at(dir: &Path) -> (i64, i64) {
        fs::metadata(dir.join(NAME)).map_or((0, 0), |file| (file.ctime(), file.ctime_nsec()))
    }

    /// Whether the machine has rebooted since a process that did not shut down cleanly.
    pub(super) fn has_lost_power(&self) -> bool {
        !self.is_orderly && self.boot != present_boot()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_another_boot_without_an_orderly_end_is_a_loss_of_power() {
        // A process crash is not a power loss.
        let dir = tempfile::tempdir().expect("a directory");
        let read = || BootRecord::read(dir.path()).expect("a record");
        BootRecord::write(dir.path(), 7, false).expect("written");
        assert!(read().salt == 7 && !read().has_lost_power());
        for (text, has_lost_power) in [("before 7 1\n", false), ("before 7 0\n", true)] {
            fs::write(dir.path().join(NAME), text).expect("written");
            assert_eq!(read().has_lost_power(), has_lost_power);
        }
    }
}

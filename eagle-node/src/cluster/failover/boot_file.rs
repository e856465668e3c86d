//! The file `eagle.boot` of a cluster node: records the incarnation (the data ID) of its pools,
//! which are the shards' log files, and whether a power loss may have cost them acknowledged
//! writes.
//!
//! ```text
//!   BOOT SALT CLEAN    the boot ID; the incarnation XOR the first pool's ID; whether all was synced
//! ```
//!
//! `CLEAN` is 1 after a clean shutdown. Otherwise it is 2 if the node has run without
//! `sync always` for some client, or else 0. Releases up to 0.3.0 read 2 as 0.

use std::{fs, io, path::Path};

use crate::{
    file_ops,
    last_run::{FileStamp, FileTime},
};

const FILE_NAME: &str = "eagle.boot";
const UNKNOWN_BOOT_ID: &str = "-";

/// The contents of the file, as the last process left it.
#[derive(Debug)]
pub(super) struct BootRecord {
    boot_id: String,
    /// The incarnation XOR the first pool's ID, so that other pools get another incarnation.
    pub(super) salt: u64,
    pub(super) is_clean_shutdown: bool,
    /// Whether writes may have been acknowledged before their sync.
    pub(super) has_deferred_syncs: bool,
}

fn current_boot_id() -> String {
    let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    if boot_id.trim().is_empty() { UNKNOWN_BOOT_ID } else { boot_id.trim() }.to_owned()
}

/// Removes the file before a standalone server uses the pools. No cluster learns of its changes, so
/// the pools must not keep their incarnation.
pub(crate) fn forget_incarnation(dir: &Path) -> io::Result<()> {
    let path = dir.join(FILE_NAME);
    if file_ops::exists(&path)? {
        file_ops::remove(&path)?;
        tracing::warn!(
            "This folder belongs to a node of a cluster or failover group. If that node returns, \
             the keys of its replication group replace those of this server"
        );
    }
    Ok(())
}

impl BootRecord {
    /// `None` if the file is absent or damaged.
    pub(super) fn read(dir: &Path) -> io::Result<Option<Self>> {
        let path = dir.join(FILE_NAME);
        let text = file_ops::read_text(&path)
            .map_err(|error| file_ops::with_path(&error, "read", &path))?;
        Ok(text.as_deref().and_then(Self::parse))
    }

    fn parse(text: &str) -> Option<Self> {
        let fields: Vec<&str> = text.split_whitespace().collect();
        let [boot_id, salt, state] = fields[..] else { return None };
        Some(Self {
            boot_id: boot_id.to_owned(),
            salt: salt.parse().ok()?,
            is_clean_shutdown: state == "1",
            has_deferred_syncs: state == "2",
        })
    }

    pub(super) fn write(
        dir: &Path,
        salt: u64,
        is_clean_shutdown: bool,
        has_deferred_syncs: bool,
    ) -> io::Result<()> {
        let state = if is_clean_shutdown { 1 } else { 2 * u8::from(has_deferred_syncs) };
        let text = format!("{} {salt} {state}\n", current_boot_id());
        file_ops::replace(&dir.join(FILE_NAME), text.as_bytes())
    }

    /// The file's ctime.
    pub(super) fn changed_at(dir: &Path) -> io::Result<FileTime> {
        Ok(FileStamp::read(&dir.join(FILE_NAME))?.unwrap_or_default().ctime)
    }

    /// Whether the machine may have rebooted since the last process.
    pub(super) fn has_rebooted(&self) -> bool {
        self.boot_id == UNKNOWN_BOOT_ID || self.boot_id != current_boot_id()
    }
}

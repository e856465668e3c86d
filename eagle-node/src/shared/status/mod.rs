//! What the admin port shows besides the cores' stats: recent events, the newest snapshot file and
//! free disk space. Other threads publish it, so that the admin port never waits for a disk.

pub(crate) mod events;

use std::convert::Infallible;

use serde::Serialize;

use super::published::RcuCell;

/// The space of the file system that holds a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct DiskSpace {
    pub(crate) path: String,
    pub(crate) free_bytes: u64,
    pub(crate) total_bytes: u64,
}

/// The result of the last look at the node's directories.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DiskStatus {
    /// When the newest snapshot was written, perhaps by an earlier process, in Unix milliseconds.
    pub(crate) snapshot_ms: Option<u64>,
    pub(crate) snapshot_bytes: Option<u64>,
    /// One entry for each file system.
    pub(crate) disks: Vec<DiskSpace>,
}

/// The published status.
#[derive(Debug)]
pub(crate) struct OperatorStatus {
    pub(crate) events: events::RecentEvents,
    pub(crate) disk: RcuCell<DiskStatus>,
    /// The reason for the last failure of a snapshot.
    pub(crate) snapshot_error: RcuCell<String>,
}

impl Default for OperatorStatus {
    fn default() -> Self {
        Self {
            events: events::RecentEvents::default(),
            disk: RcuCell::new(DiskStatus::default()),
            snapshot_error: RcuCell::new(String::new()),
        }
    }
}

impl OperatorStatus {
    pub(crate) fn set_snapshot_error(&self, error: &str) {
        let Ok(()) = self.snapshot_error.update(|_| Ok::<_, Infallible>(error.to_owned()));
    }
}

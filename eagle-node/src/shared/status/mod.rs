//! What the admin port shows besides the cores' stats: recent events, the newest snapshot file and
//! free disk space. Other threads publish it, so that the admin port never waits for a disk.
//! The cores publish the damage that they know of in [`integrity`].

pub(crate) mod events;
pub(crate) mod failed_pools;
pub(crate) mod integrity;
pub(crate) mod missing_keys;
pub(crate) mod oversized;

use std::{
    convert::Infallible,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
};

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
    certificate_expiries: [AtomicU64; 3],
    follows_crash: AtomicBool,
}

impl Default for OperatorStatus {
    fn default() -> Self {
        Self {
            events: events::RecentEvents::default(),
            disk: RcuCell::new(DiskStatus::default()),
            snapshot_error: RcuCell::new(String::new()),
            certificate_expiries: Default::default(),
            follows_crash: AtomicBool::new(false),
        }
    }
}

impl OperatorStatus {
    /// Whether the previous process on this data folder has ended without a shutdown.
    pub(crate) fn follows_crash(&self) -> bool {
        self.follows_crash.load(Ordering::Relaxed)
    }

    pub(crate) fn record_crash(&self) {
        self.follows_crash.store(true, Ordering::Relaxed);
    }

    /// When each kind of TLS certificate expires, in Unix seconds. 0 if none is in use.
    pub(crate) fn certificate_expiries(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let times = self.certificate_expiries.iter().map(|time| time.load(Ordering::Relaxed));
        ["server", "client", "ca"].into_iter().zip(times)
    }

    pub(crate) fn set_certificate_expiries(&self, times: [u64; 3]) {
        for (cell, time) in self.certificate_expiries.iter().zip(times) {
            cell.store(time, Ordering::Relaxed);
        }
    }

    pub(crate) fn set_snapshot_error(&self, error: &str) {
        let Ok(()) = self.snapshot_error.update(|_| Ok::<_, Infallible>(error.to_owned()));
    }
}

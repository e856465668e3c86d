//! The counters of a core's writes, syncs and growth.

use crate::engine::histogram::Histogram;

/// Storage counters since startup.
#[derive(Clone, Debug, Default)]
pub struct StorageStats {
    /// Successful commits.
    pub commits: u64,
    /// Their latency, up to the configured durability level.
    pub latency: Histogram,
    /// Bytes written by them.
    pub bytes: u64,
    /// Successful syncs.
    pub syncs: u64,
    /// How often a sync became due while the previous one was in flight.
    pub syncs_delayed: u64,
    /// How often writers had to wait, because the syncs had fallen behind.
    pub sync_stalls: u64,
    /// Failed attempts to grow.
    pub growths_failed: u64,
    /// Bytes returned to the file system.
    pub punched_bytes: u64,
}

impl StorageStats {
    /// Adds another core's counters.
    pub fn add(&mut self, other: &Self) {
        self.commits += other.commits;
        self.latency.add(&other.latency);
        self.bytes += other.bytes;
        self.syncs += other.syncs;
        self.syncs_delayed += other.syncs_delayed;
        self.sync_stalls += other.sync_stalls;
        self.growths_failed += other.growths_failed;
        self.punched_bytes += other.punched_bytes;
    }
}

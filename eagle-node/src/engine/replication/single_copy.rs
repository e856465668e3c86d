//! While the primary of a failover group has no replica in sync, its own disk takes their place: a
//! batch counts as acknowledged only once it is synced here. That also covers the replies that were
//! waiting for a replica when it dropped out.

use crate::engine::{
    ShardEngine,
    durability::commit_gate::{DurabilityLevel, DurablePosition},
};

/// A core's batches that no replica has acknowledged.
#[derive(Debug, Default)]
pub(crate) struct SingleCopyGate {
    /// The last batch whose replies may be sent.
    released: u64,
    /// A later one, and the position at which it is synced.
    syncing: Option<(u64, DurablePosition)>,
}

impl ShardEngine {
    /// The last batch that counts as acknowledged, of those that the replication thread has
    /// `acked`.
    pub(crate) fn release_batches(&mut self, acked: u64, is_single_copy: bool) -> u64 {
        if !is_single_copy || !self.gate.commits_need_file_io() {
            self.single_copy = SingleCopyGate { released: acked, syncing: None };
            return acked;
        }
        let watermarks = self.gate.watermarks();
        if let Some((batch, _)) = self.single_copy.syncing.take_if(|it| watermarks.covers(it.1)) {
            self.single_copy.released = batch;
        }
        if self.single_copy.syncing.is_none() && acked > self.single_copy.released {
            let position =
                DurablePosition::new(self.position_before_idle_markers(), DurabilityLevel::Synced);
            if watermarks.covers(position) {
                self.single_copy.released = acked;
            } else {
                self.storage.request_durability(position, watermarks);
                self.single_copy.syncing = Some((acked, position));
                self.background_due = true;
            }
        }
        self.single_copy.released
    }
}

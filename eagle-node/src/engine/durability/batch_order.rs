//! A core's part in the order of writes between shards ([`eagle_pmem::WrittenBatches`]).
//!
//! Each batch of records depends on what the other shards have written before it. A power loss that
//! takes one of those takes the batch too. So a reply that promises a sync waits for a sync round
//! ([`super::sync_round`]), as it does after a transaction.

use crate::engine::ShardEngine;

impl ShardEngine {
    /// Makes the log order its batches, once the feature version allows that. On persistent memory,
    /// a power loss takes no more than a crash.
    pub(crate) fn start_batch_order(&mut self) {
        let is_serving = self.epoch.number > 0 && !self.gate.has_failed();
        if self.cores > 1 && self.gate.commits_need_file_io() && is_serving {
            let written = &self.shared.sync_positions.written_batches;
            self.shard.order_batches(written, self.id.0, self.epoch.number);
        }
    }

    /// Ends the open batch, which fixes its dependencies. After a failure its records must never
    /// become valid.
    #[inline]
    pub(crate) fn end_batch(&mut self) {
        if !self.gate.has_failed()
            && let Some(start) = self.shard.end_ordered_batch()
        {
            self.gate.record_dependency(start);
        }
    }

    /// Completes the write of the commit in flight. From now on replies may expose it, so the later
    /// batches of other shards depend on it, and their sync rounds wait for it.
    #[inline]
    pub(super) fn finish_commit_write(&mut self) {
        self.gate.finish_write();
        let (positions, id) = (&self.shared.sync_positions, self.id);
        let written = self.gate.storage_watermarks().written;
        self.shard.publish_batches(written, |end| positions.require(id, end));
    }
}

//! Resolves cross-shard transactions in pools (the shards' log files) that are opened one at a
//! time, by a tool or for resharding. Which ones committed is decided across all of the node's
//! pools, as at startup.
//!
//! Each transaction has an *epoch*, a number that increases periodically.

pub(super) mod pending;

use std::path::PathBuf;

use eagle_pmem::{PoolError, PoolFile, TransactionId, TransactionMark};
use eagle_shard::{
    ReplayError,
    call::UnixMs,
    persistence::recovery,
    shard::{Shard, ShardConfig},
};

use crate::{os::address_space::SHARD_BYTES_MAX, shared::loading::RecoveryDecision};

/// The settings for a pool that is only read. It reserves little more address space than its size.
pub(crate) fn read_only_config(pool: &PoolFile) -> ShardConfig {
    /// Recovery may open a few extents (the log's units of allocation) in memory.
    const SPARE_EXTENTS: u64 = 16;
    let spare_bytes = SPARE_EXTENTS * pool.superblock().extent_bytes as u64;
    let capacity_max = (pool.bytes() + spare_bytes).min(SHARD_BYTES_MAX);
    ShardConfig { capacity_max, ..ShardConfig::default() }
}

/// Loads such a pool, once its transactions are resolved.
pub(crate) fn load(shard: &mut Shard) -> Result<(), ReplayError> {
    const RECORDS_PER_LOAD_CALL: usize = 1 << 16;
    while shard.load_progress().is_some_and(|loading| loading.bytes_done < loading.bytes_total) {
        shard.continue_loading(UnixMs(0), RECORDS_PER_LOAD_CALL)?;
    }
    shard.continue_loading(UnixMs(0), 1)
}

/// The transactions in a node's pools that may not be durable on all of their shards.
#[derive(Debug, Default)]
pub(crate) struct UnresolvedTransactions {
    /// Transactions of lower epochs are stable: durable on every shard, so never rolled back.
    stable_epoch: u64,
    /// The transactions' prepare and commit markers, indexed by shard.
    markers: Vec<Vec<TransactionMark>>,
}

impl UnresolvedTransactions {
    /// Scans the tails of these pools without changing them.
    ///
    /// # Errors
    /// One cannot be opened.
    pub(crate) fn scan(pools: &[PathBuf]) -> Result<Self, PoolError> {
        let mut found = Self::default();
        for path in pools {
            let pool = PoolFile::open_read_only(path)?;
            let superblock = *pool.superblock();
            found.markers.resize_with(found.markers.len().max(superblock.shards.into()), Vec::new);
            // No checkpoint (a saved key index), and `true` accepts damage in the pool.
            let shard = Shard::with_pool(&read_only_config(&pool), pool, None, true)?;
            found.stable_epoch = found.stable_epoch.max(shard.stable_epoch());
            found.markers[usize::from(superblock.shard)] = shard.transaction_markers();
        }
        if pools.len() < found.markers.len() {
            // Nothing is known about the missing pools.
            found.stable_epoch = u64::MAX;
        }
        Ok(found)
    }

    /// Whether this transaction is among them, and has committed.
    pub(super) fn has_committed(&self, id: TransactionId) -> bool {
        RecoveryDecision::new(self.stable_epoch, &self.markers).has_applied(id)
    }

    /// Resolves the transactions of the shard with this number, which was just opened.
    pub(crate) fn resolve(&mut self, shard_index: u16, shard: &mut Shard) {
        let shard_index = usize::from(shard_index);
        self.markers.resize_with(self.markers.len().max(shard_index + 1), Vec::new);
        // A shard opened with a checkpoint finds fewer markers.
        self.markers[shard_index] = shard.transaction_markers();
        shard.apply_verdict(
            &recovery::decide_transactions(self.stable_epoch, &self.markers)[shard_index],
        );
    }
}

//! What a node knows about damage in its pools. Each core publishes its shard's part.

use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64, Ordering};

use eagle_shard::ShardIntegrity;

use super::{failed_pools::FailedPools, missing_keys::MissingKeys};

/// See the [module](self).
#[derive(Debug, Default)]
pub(crate) struct NodeIntegrity {
    /// The number of loaded shards in each [`ShardIntegrity`].
    shards: [AtomicU16; 4],
    /// The loaded shards that have not been sound since the start.
    pub(crate) verifying_shards: AtomicU16,
    /// Grows while their verification makes progress.
    pub(crate) verification_steps: AtomicU64,
    /// Damage keeps a shard from loading.
    pub(crate) has_failed_to_load: AtomicBool,
    /// A write or sync of a pool has failed.
    pub(crate) has_storage_failed: AtomicBool,
    /// The pools with a write that is retried until the disk has space.
    pub(crate) full_pools: AtomicU16,
    /// A pool's path no longer names the open file. Writes to it succeed, so this is not a failure
    /// that a retry could clear.
    pub(crate) is_pool_unlinked: AtomicBool,
    /// A failed pool has refused a part of a transaction, whose other parts may be in memory.
    pub(crate) has_partial_transaction: AtomicBool,
    /// A sync of the cluster's state file has failed.
    pub(crate) has_cluster_file_failed: AtomicBool,
    /// The backup waits for a snapshot that may lack damaged keys.
    pub(crate) backup_omits_keys: AtomicBool,
    /// The replies of this primary wait for a replica that it must not send a full sync.
    pub(crate) protects_replica: AtomicBool,
    pub(crate) missing_keys: MissingKeys,
    pub(crate) failed_pools: FailedPools,
}

impl NodeIntegrity {
    #[inline]
    pub(crate) fn has_unlinked_pool(&self) -> bool {
        self.is_pool_unlinked.load(Ordering::Acquire)
    }

    /// Whether a snapshot other than a rescue can succeed. With a full pool, it would wait for the
    /// locks of transactions that cannot commit.
    pub(crate) fn can_save(&self) -> bool {
        !self.has_storage_failed.load(Ordering::Acquire)
            && self.full_pools.load(Ordering::Acquire) == 0
    }

    /// Records the change of a shard's state.
    #[cold]
    pub(crate) fn publish(&self, before: Option<ShardIntegrity>, now: ShardIntegrity) {
        self.shards[now as usize].fetch_add(1, Ordering::AcqRel);
        if let Some(before) = before {
            self.shards[before as usize].fetch_sub(1, Ordering::AcqRel);
        }
    }

    #[inline]
    pub(crate) fn count(&self, state: ShardIntegrity) -> u16 {
        self.shards[state as usize].load(Ordering::Acquire)
    }

    #[inline]
    pub(crate) fn has_damaged_keys(&self) -> bool {
        self.count(ShardIntegrity::DamagedKey) > 0
    }

    /// Whether a key is damaged, or the verification after the start may still find one.
    #[inline]
    pub(crate) fn suspects_damage(&self) -> bool {
        self.has_damaged_keys() || self.verifying_shards.load(Ordering::Acquire) > 0
    }

    pub(crate) fn verification_steps(&self) -> u64 {
        self.verification_steps.load(Ordering::Relaxed)
    }

    /// Whether a pool has damage, whose keys may not be known yet.
    pub(crate) fn has_damage(&self) -> bool {
        self.count(ShardIntegrity::DamagedExtent) > 0 || self.has_damaged_keys()
    }
}

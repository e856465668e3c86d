//! `pool-size-max`: a limit on the data of all shards together, which works like `maxmemory`.
//!
//! It counts what the logs would take after a complete compaction, so dead records never cause a
//! refusal. They make writers wait once a pool exceeds its share ([`super::free_space`]). A shard's
//! *share* is its own data plus an equal part of what the node has left.

use std::sync::{
    Arc,
    atomic::{AtomicU32, AtomicU64, Ordering::Relaxed},
};

use super::limit::EvictAbility;
use crate::shard::Shard;

/// A cache evicts ahead of its writers while less than the limit divided by this is left.
const HEADROOM_DIVISOR: u64 = 16;
/// Far from the limit, a shard publishes no smaller change within a turn, in bytes.
const UNPUBLISHED_BYTES_MAX: u64 = 16 << 10;
/// At the end of a turn, that is also at most the limit divided by this.
const UNPUBLISHED_DIVISOR: u64 = 1 << 16;

/// What the shards of a node have published.
#[derive(Debug, Default)]
#[repr(align(128))]
pub struct NodePoolUsage {
    data_bytes: AtomicU64,
    /// The number of shards with each [`EvictAbility`]. That for `Nothing` is not used.
    shards_by_ability: [AtomicU32; 4],
}

/// A shard's view of the limit.
#[derive(Default)]
pub(crate) struct PoolLimit {
    /// In bytes; 0 for none.
    pub(super) bytes_max: u64,
    node: Arc<NodePoolUsage>,
    /// What this shard has published.
    data_bytes: u64,
    ability: EvictAbility,
}

impl PoolLimit {
    /// Whether the node's data is so near the limit that a cache evicts.
    #[inline]
    pub(crate) fn is_near(&self) -> bool {
        self.bytes_max > 0
            && self.node_bytes() >= self.bytes_max - self.bytes_max / HEADROOM_DIVISOR
    }

    #[inline]
    fn node_bytes(&self) -> u64 {
        self.node.data_bytes.load(Relaxed)
    }

    /// Whether any shard has at least this ability.
    fn has_shard_with(&self, ability: EvictAbility) -> bool {
        let counts = &self.node.shards_by_ability[ability as usize..];
        counts.iter().any(|count| count.load(Relaxed) > 0)
    }

    /// Whether this shard should evict. Those with the best victims do it for the others.
    #[inline]
    pub(crate) fn wants_eviction(&self) -> bool {
        self.is_near()
            && (self.ability == EvictAbility::Preferred
                || self.node_bytes() >= self.bytes_max
                    && !self.has_shard_with(EvictAbility::Preferred))
    }
}

impl Shard {
    /// Sets the limit in bytes, 0 for none. `node` must be the same in each call.
    pub fn set_pool_limit(&mut self, bytes_max: u64, node: &Arc<NodePoolUsage>) {
        (self.space.limit.bytes_max, self.space.limit.node) = (bytes_max, Arc::clone(node));
        self.update_free_space();
    }

    /// Publishes the shard's usage after a write, if other shards need to know before the commit.
    #[inline]
    pub(crate) fn publish_large_change(&mut self) {
        let limit = &self.space.limit;
        if limit.bytes_max > 0
            && (limit.is_near()
                || self.log.data_bytes().abs_diff(limit.data_bytes) > UNPUBLISHED_BYTES_MAX)
        {
            self.publish_pool_usage();
        }
    }

    /// Publishes the size of the shard's data, and whether it can shrink.
    pub fn publish_pool_usage(&mut self) {
        if self.space.limit.bytes_max == 0 {
            return;
        }
        let bytes = self.log.data_bytes().saturating_sub(self.lazy_free.cold.estimated_bytes());
        let bytes = bytes.saturating_sub(self.live_transit_bytes());
        self.rate_victims();
        let ability = if !self.lazy_free.is_empty() {
            // Deleted data that still counts must cause neither evictions nor refusals.
            EvictAbility::Preferred
        } else if !self.can_evict_eventually() {
            EvictAbility::Nothing
        } else if !self.can_evict_now() {
            EvictAbility::Later
        } else if !self.has_best_victims() {
            EvictAbility::Now
        } else {
            EvictAbility::Preferred
        };
        let limit = &mut self.space.limit;
        let step = UNPUBLISHED_BYTES_MAX.min(limit.bytes_max / UNPUBLISHED_DIVISOR);
        if bytes.abs_diff(limit.data_bytes) > if limit.is_near() { 0 } else { step } {
            limit.node.data_bytes.fetch_add(bytes.wrapping_sub(limit.data_bytes), Relaxed);
            limit.data_bytes = bytes;
        }
        if ability != limit.ability {
            limit.node.shards_by_ability[ability as usize].fetch_add(1, Relaxed);
            limit.node.shards_by_ability[limit.ability as usize].fetch_sub(1, Relaxed);
        }
        limit.ability = ability;
    }

    /// Whether the node's data has reached the limit. A replica takes half as much again, because
    /// it must hold what transactions have written beyond the same limit on its primary.
    #[inline]
    fn is_at_pool_limit(&self) -> bool {
        let limit = &self.space.limit;
        let extra = if self.is_replica { limit.bytes_max / 2 } else { 0 };
        limit.bytes_max > 0 && limit.node_bytes().saturating_sub(extra) >= limit.bytes_max
    }

    /// Whether the limit refuses a write that grows the data by about `bytes`.
    #[inline]
    #[must_use]
    pub fn exceeds_pool_limit(&self, bytes: usize) -> bool {
        self.space.limit.bytes_max > 0
            && (bytes as u64 > self.space.limit.bytes_max
                || self.is_at_pool_limit() && !self.space.limit.has_shard_with(EvictAbility::Later))
    }

    /// Whether such a write should wait, because a shard is evicting or sweeping deleted data.
    #[inline]
    pub(crate) fn awaits_pool_limit(&self) -> bool {
        self.is_at_pool_limit() && self.space.limit.has_shard_with(EvictAbility::Now)
    }

    /// The shard's share of the limit in bytes, if there is a limit.
    pub(crate) fn pool_share(&self) -> Option<u64> {
        let limit = Some(&self.space.limit).filter(|limit| limit.bytes_max > 0)?;
        let left = limit.bytes_max.saturating_sub(limit.node_bytes());
        Some(
            (limit.data_bytes + left / u64::from(self.config.shard_count))
                .min(self.config.capacity_max),
        )
    }

    /// That share, or else the capacity of its log.
    pub(crate) fn log_bytes_max(&self) -> u64 {
        self.pool_share().unwrap_or_else(|| self.log.usage().bytes_max)
    }
}

//! Values that exist twice for a while, but count once towards the node's limits.
//!
//! - `RENAME` moves a value to another shard. The source reports its copy as free.
//! - An offloaded command stores its result in slices. That counts from when its head is written,
//!   and the value that it replaces counts until then.

use crate::{keyspace::FoundKey, shard::Shard};

/// A smaller value counts twice for a moment, like one that is overwritten.
const VALUE_BYTES_MIN: usize = 64 << 10;

/// The values that leave a shard.
#[derive(Default)]
pub(crate) struct TransitState {
    /// The keys and sizes of those that are still locked.
    moving: Vec<(Box<[u8]>, u64)>,
    /// The size of these, and of those whose records still count as live.
    pub(super) bytes: u64,
    /// The memory of the results that have no head yet.
    pub(super) unfinished_bytes: u64,
}

impl Shard {
    /// Counts a value as free, because another shard is about to take it.
    pub(crate) fn begin_transit(&mut self, key: &[u8], found: FoundKey) {
        let is_limited = self.data_bytes_max().or_else(|| self.pool_share()).is_some();
        let bytes = if is_limited { self.memory_usage(found) } else { 0 };
        if bytes >= VALUE_BYTES_MIN {
            self.space.transit.moving.push((key.into(), bytes as u64));
            self.space.transit.bytes += bytes as u64;
        }
    }

    /// Runs `append`, which adds to an unfinished result. Returns by how much that has grown.
    pub(crate) fn grow_unfinished(&mut self, append: impl FnOnce(&mut Self)) -> u64 {
        let before = self.memory_bytes();
        append(self);
        let bytes = self.memory_bytes().saturating_sub(before);
        self.space.transit.unfinished_bytes += bytes;
        bytes
    }

    /// Counts a result of this size from now on.
    pub(crate) fn end_unfinished(&mut self, bytes: u64) {
        self.space.transit.unfinished_bytes -= bytes;
    }

    /// Counts the value that a result has replaced as free, while it is freed in the background.
    /// Only one counts, so that results cannot outrun that work.
    pub(crate) fn count_replaced_as_free(&mut self, bytes: usize) {
        if VALUE_BYTES_MIN <= bytes && self.data_bytes_max().is_some() && !self.lazy_free.is_empty()
        {
            self.space.transit.bytes = self.space.transit.bytes.max(bytes as u64);
        }
    }

    /// The part of [`Shard::memory_bytes`] that does not count. With tiering all does.
    #[inline]
    #[must_use]
    pub fn transit_bytes(&self) -> u64 {
        let TransitState { bytes, unfinished_bytes, .. } = self.space.transit;
        if self.log.is_tiered() { 0 } else { bytes + unfinished_bytes }
    }

    /// Whether a value still counts as free although its transfer has ended.
    pub(super) fn has_ended_transits(&self) -> bool {
        self.space.transit.moving.iter().any(|(key, _)| !self.is_exempt_from_eviction(key))
    }

    /// What of them `pool-size-max` would count: live records, and the unused ends of extents.
    pub(super) fn live_transit_bytes(&self) -> u64 {
        let TransitState { moving, bytes, .. } = &self.space.transit;
        if *bytes == 0 || moving.is_empty() && self.lazy_free.is_empty() {
            return 0;
        }
        bytes + self.log.data_bytes().saturating_sub(self.log.usage().bytes_live).min(*bytes)
    }

    /// Frees the memory of the values that have left, with a budget of about `records` records.
    /// Returns the budget used. A transfer has ended, or failed, once its key is unlocked.
    pub(super) fn end_transits(&mut self, records: usize) -> usize {
        let mut moving = std::mem::take(&mut self.space.transit.moving);
        moving.retain(|(key, _)| self.is_exempt_from_eviction(key));
        let moving_bytes: u64 = moving.iter().map(|(_, bytes)| bytes).sum();
        self.space.transit.moving = moving;
        let has_ended = self.space.transit.bytes > moving_bytes;
        let done = if has_ended { self.sweep_lazy_free(records) } else { 0 };
        if self.lazy_free.is_empty() {
            self.space.transit.bytes = moving_bytes;
        }
        done
    }
}

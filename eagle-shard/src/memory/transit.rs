//! Values that `RENAME` moves to another shard. Such a value exists twice until its source has
//! freed it, but counts once towards the node's limits: the source reports its copy as free.

use super::free_space::RECORDS_PER_RECLAIM_CALL;
use crate::{keyspace::FoundKey, persistence::compact::ReclaimUrgency, shard::Shard};

/// A smaller value counts twice for a moment, like one that is overwritten.
const VALUE_BYTES_MIN: usize = 64 << 10;

/// The values that leave a shard.
#[derive(Default)]
pub(crate) struct TransitState {
    /// The keys and sizes of those that are still locked.
    moving: Vec<(Box<[u8]>, u64)>,
    /// The size of these, and of those whose memory is being freed.
    pub(super) bytes: u64,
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

    /// What of them `pool-size-max` would count: live records, and the unused ends of extents.
    pub(super) fn live_transit_bytes(&self) -> u64 {
        let TransitState { moving, bytes } = &self.space.transit;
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
        let mut done = 0;
        while self.space.transit.bytes > moving_bytes && done < records {
            done += RECORDS_PER_RECLAIM_CALL;
            if self.log.release_memory() {
                continue;
            }
            if self.lazy_free.is_empty() {
                let is_much = self.has_much_dead_space() || self.has_much_pending_dead_space();
                let dead = if is_much { self.log.usage().bytes_dead } else { 0 };
                self.space.transit.bytes = self.space.transit.bytes.min(moving_bytes + dead);
            }
            if self.space.transit.bytes == moving_bytes
                || self.reclaim(RECORDS_PER_RECLAIM_CALL, ReclaimUrgency::MemoryLimit).is_none()
            {
                return done - RECORDS_PER_RECLAIM_CALL;
            }
        }
        done
    }
}

//! A core's part in what the node knows about damage and the size of its data (`shared::status`).

use std::sync::atomic::Ordering;

use eagle_shard::{MissingKey, ShardIntegrity};

use crate::engine::ShardEngine;

/// What a core has published and adopted.
#[derive(Debug, Default)]
pub(crate) struct PublishedIntegrity {
    state: Option<ShardIntegrity>,
    missing_generation: u64,
    /// Until the shard is sound for the first time: the fewest bytes that were left to verify.
    bytes_to_verify: Option<u64>,
    data_bytes: u64,
}

impl ShardEngine {
    /// Publishes what the shard knows about damage, if that has changed.
    #[inline]
    pub(crate) fn publish_integrity(&mut self) {
        if self.is_recovering() {
            return;
        }
        let generation = self.shared.integrity.missing_keys.generation();
        if self.shard.take_missing_change() || self.integrity.missing_generation != generation {
            self.exchange_missing_keys(generation);
        }
        let state = self.shard.integrity(self.config.tiering);
        if self.integrity.state != Some(state) {
            self.publish_new_state(state);
        }
    }

    /// Publishes the sizes that other threads wait for. Call it periodically.
    pub(crate) fn publish_pool_sizes(&mut self) {
        if let Some(fewest) = &mut self.integrity.bytes_to_verify {
            let bytes = self.shard.unverified_bytes() + self.shard.cold_stats().cold_bytes;
            if bytes < *fewest {
                *fewest = bytes;
                self.shared.integrity.verification_steps.fetch_add(1, Ordering::Relaxed);
            }
        }
        if self.shared.oversized.refuses_any() && !self.is_recovering() {
            let bytes = self.shard.usage().log_live_bytes;
            let before = std::mem::replace(&mut self.integrity.data_bytes, bytes);
            self.shared
                .oversized
                .data_bytes
                .fetch_add(bytes.wrapping_sub(before), Ordering::Relaxed);
        }
    }

    #[cold]
    fn publish_new_state(&mut self, state: ShardIntegrity) {
        let (node, before) = (&self.shared.integrity, self.integrity.state.replace(state));
        node.publish(before, state);
        if state != ShardIntegrity::Sound && before.is_none() {
            self.integrity.bytes_to_verify = Some(u64::MAX);
            node.verifying_shards.fetch_add(1, Ordering::AcqRel);
        } else if state == ShardIntegrity::Sound && self.integrity.bytes_to_verify.take().is_some()
        {
            node.verifying_shards.fetch_sub(1, Ordering::AcqRel);
        }
        self.publish_pool_sizes();
    }

    #[cold]
    fn exchange_missing_keys(&mut self, generation: u64) {
        let Some(colocation) = self.shared.colocation.get() else { return };
        let is_own = |(_, name): &MissingKey| {
            colocation.shard_of_key(name.as_deref().unwrap_or_default()) == self.id
        };
        let mut all = self.shared.integrity.missing_keys.lock();
        if std::mem::replace(&mut self.integrity.missing_generation, generation) != generation {
            self.shard.set_missing_keys(all.iter().filter(|key| is_own(key)).cloned().collect());
        }
        all.retain(|key| !is_own(key));
        all.extend(self.shard.missing_keys().map(|key| (key.db.0, key.name)));
    }
}

//! A core's part in what the node knows about damage (`shared::status::integrity`).

use eagle_shard::{MissingKey, ShardIntegrity};

use crate::engine::ShardEngine;

/// What a core has published and adopted.
#[derive(Debug, Default)]
pub(crate) struct PublishedIntegrity {
    state: Option<ShardIntegrity>,
    missing_generation: u64,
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
            self.shared.integrity.publish(self.integrity.state.replace(state), state);
        }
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

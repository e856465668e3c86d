//! Passes the directives for the role, tiering, new values and searches to a core's shard.

use std::sync::Arc;

use eagle_shard::shard::Shard;

use crate::config::Config;

/// Applies them, at startup and after each change of the configuration.
pub(super) fn apply(shard: &mut Shard, config: &Config) {
    shard.set_replica(!config.replica.primary.is_empty());
    shard.set_tiering(config.tiering);
    shard.set_tiering_rate(u64::from(config.tiering_mb_per_second) << 20);
    shard.set_value_defaults(config.value_defaults());
    // The catalog holds the definitions of the search indexes.
    let catalog = shard.catalog().with_overrides(&config.search_settings);
    if !Arc::ptr_eq(&catalog, shard.catalog()) {
        // `false`: this is not the startup, which would index all keys.
        shard.set_catalog(&catalog, false);
    }
}

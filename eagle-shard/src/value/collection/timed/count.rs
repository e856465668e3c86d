//! Counts the hashes with expiring fields, for `subexpiry` of `INFO keyspace`.

use ahash::AHashMap;

use crate::{call::DbId, shard::Shard, tiering::walker::Availability};

/// Maximum number of hashes looked up for a count.
const SAMPLE_MAX: usize = 256;

impl Shard {
    /// The number of hashes with fields that expire, by database.
    ///
    /// The expiry schedule also lists hashes whose fields were made persistent since, so each is
    /// looked up. With more than 256, the count is extrapolated from that many. A hash that is
    /// only on disk counts unchecked.
    #[must_use]
    pub fn count_expiring_hashes(&self) -> AHashMap<DbId, u64> {
        let counts = self.field_expiries.by_database().filter_map(|(db, keys)| {
            let all = keys.len();
            let expiring = keys.take(SAMPLE_MAX).filter(|key| {
                self.fetch_due_fields(db, *key, 0) != Availability::Ready
                    || self
                        .find_scheduled(db, *key)
                        .is_some_and(|found| self.earliest_field_expiry(found).is_some())
            });
            Some((db, (expiring.count() * all).checked_div(all.min(SAMPLE_MAX))? as u64))
        });
        counts.collect()
    }
}

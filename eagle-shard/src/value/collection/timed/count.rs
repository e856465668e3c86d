//! Counts the hashes with expiring fields, for `subexpiry` of `INFO keyspace`.

use ahash::AHashMap;

use crate::{call::DbId, shard::Shard, tiering::walker::Availability};

/// Maximum number of hashes looked up for a count.
const SAMPLE_MAX: usize = 256;

impl Shard {
    /// The number of hashes with fields that expire, by database.
    ///
    /// The expiry schedule also lists hashes that were deleted or made persistent since, so each is
    /// looked up. With more than 256, the count is extrapolated from that many. A hash that is
    /// only on disk counts unchecked.
    #[must_use]
    pub fn count_expiring_hashes(&self) -> AHashMap<DbId, u64> {
        let scheduled = &self.field_expiries.times;
        let mut counts = AHashMap::new();
        for (db, key) in scheduled.keys().take(SAMPLE_MAX) {
            if self.fetch_due_fields(*db, key, 0) != Availability::Ready {
                *counts.entry(*db).or_default() += 1;
                continue;
            }
            let found = self
                .find_even_if_expired(*db, self.key(key))
                .filter(|found| Self::is_expiring_hash(*found));
            if found.and_then(|found| self.earliest_field_expiry(found)).is_some() {
                *counts.entry(*db).or_default() += 1;
            }
        }
        let (all, sampled) = (scheduled.len() as u64, scheduled.len().min(SAMPLE_MAX) as u64);
        counts.values_mut().for_each(|count| *count = *count * all / sampled);
        counts
    }
}

//! Fetches what active expiry reads of a hash with expiring fields, if its records are *cold*: only
//! in the log's file.

use crate::{
    call::DbId, dash::HashedKey, keyspace::offset_of, shard::Shard, tiering::walker::Availability,
    value::large_collection_id,
};

impl Shard {
    /// Fetches a key, up to `limit` of its expired fields, and the field that expires next.
    pub(super) fn fetch_due_fields(&self, db: DbId, key: HashedKey, limit: usize) -> Availability {
        if !self.log.has_cold_data() {
            return Availability::Ready;
        }
        let log = &self.log;
        let mut availability = Availability::Ready;
        // A lookup also reads the entries that merely look alike.
        self.databases[usize::from(db.0)].key_index.find(key, |entry| {
            let fetched = Availability::fetch_with_patch(log, &self.patches, offset_of(entry));
            availability = availability.max(fetched);
            false
        });
        if availability != Availability::Ready {
            return availability;
        }
        let hash = self.find_scheduled(db, key);
        match hash.and_then(|found| large_collection_id(self.record(found))) {
            Some(id) => self.collections.get(id).fetch_due_fields(log, self.now, limit),
            None => Availability::Ready,
        }
    }
}

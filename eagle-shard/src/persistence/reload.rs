//! `DEBUG RELOAD`: rebuilds the index from the records of the log.
//!
//! Each live record is read and inserted as if the shard had just been opened. Key, hash, type and
//! expiry come from the record; only liveness and access stamps (LRU or LFU) come from the old
//! index. That shows that the log has everything a restart needs. It takes as long as reading every
//! key.

use crate::{
    background::AgingPass,
    call::DbId,
    dash::{Dash, KeyHash},
    keyspace::offset_of,
    memory::expire::ExpirySweeper,
    shard::{Shard, hash_key},
};

impl Shard {
    /// Rebuilds the index of each database, the table of each large collection, and the table of
    /// *patches* (records with the recent changes of small collections).
    ///
    /// # Panics
    /// If a record and its entry disagree, which means that the log or the index is corrupt.
    pub fn reload(&mut self) {
        self.abort_checkpoint();
        for db in 0..self.databases.len() {
            self.reload_database(DbId(db as u16));
        }
        self.collections.reload(&self.log);
        self.patches.reload(&self.log);
        // Restarts the background passes, whose positions refer to the old index.
        self.access_aging = AgingPass::default();
        self.expiry_sweeper = ExpirySweeper::default();
    }

    fn reload_database(&mut self, db: DbId) {
        let (log, seed) = (&self.log, self.config.seed);
        let database = &mut self.databases[usize::from(db.0)];
        let before: Dash = database.key_index.clear();
        let mut expires = 0;
        for (_, index_entry) in before.iter() {
            let record = log.read(offset_of(index_entry));
            assert_eq!(record.db(), database.stored_db, "a record is of its database");
            let rehash = |index_entry| KeyHash::of(seed, log.read(offset_of(index_entry)).key());
            let expiry = record.expiry();
            let rebuilt = index_entry.with_expiry(expiry.is_some());
            let pos = database.key_index.insert(hash_key(seed, record.key()), rebuilt, rehash);
            if let Some(at) = expiry {
                expires += 1;
                database.key_index.record_expiry(pos, at);
            }
        }
        assert_eq!(expires, database.expiring_keys, "as many keys expire as before");
        assert_eq!(database.key_index.len(), before.len(), "as many keys as before");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{call::UnixMs, shard::ShardConfig, value::StringEncoding};

    #[test]
    fn everything_is_there_after_a_reload() {
        // Small and large strings, with and without expiry, in two databases, are found, counted
        // and expired on time.
        let mut shard =
            Shard::new(ShardConfig { extent_size: 1 << 18, ..ShardConfig::default() }).unwrap();
        let now = UnixMs(1_700_000_000_000);
        let large = vec![7; 300_000];
        for number in 0..5_000u32 {
            let (name, db) = (format!("key{number}"), DbId((number % 2) as u16));
            let value = if number % 1000 == 0 { &large[..] } else { name.as_bytes() };
            let expiry = (number % 3 == 0).then_some(UnixMs(now.0 + 1000));
            let key = shard.key(name.as_bytes());
            shard.put_string(db, key, None, value, expiry, StringEncoding::Auto).unwrap();
        }
        let before = [0, 1].map(|db| shard.digest(DbId(db), now));
        let usage = shard.usage();
        shard.reload();
        shard.check().unwrap();
        assert_eq!(before, [0, 1].map(|db| shard.digest(DbId(db), now)));
        assert_eq!((usage.keys, usage.expires), (shard.usage().keys, shard.usage().expires));
        let found = shard.find(DbId(0), shard.key(b"key2000"), now).unwrap();
        assert_eq!(shard.string(found).unwrap().to_vec(), large);
        assert!(shard.find(DbId(1), shard.key(b"key3"), UnixMs(now.0 + 1001)).is_none());
        shard.check().unwrap();
    }
}

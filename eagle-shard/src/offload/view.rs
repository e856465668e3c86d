//! A read-only shard with some keys of another, whose values it reads in place on any thread.
//!
//! The log keeps the records unchanged while the view lives ([`eagle_pmem::Log::brief_view`]). The
//! indexes of a large value are shared in blocks, and their shard copies a block before it changes
//! it. So compaction, checkpoints and expiry continue, and need not know of views.

use std::fmt;

use crate::{
    call::{DbId, KeyRef},
    dash::KeyHash,
    keyspace::{FoundKey, offset_of},
    shard::{Shard, ShardConfig},
    value::{
        ValueType, large_collection_id,
        patch::{LevelOffsets, base_id},
    },
};

/// The only database of a view, and of a temporary shard.
pub(super) const TEMP_DB: DbId = DbId(0);

/// The values that a command reads on one shard.
pub struct SourceView {
    pub(super) shard: Box<Shard>,
    /// About how much memory they have.
    pub(super) bytes: usize,
}

impl fmt::Debug for SourceView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a view of {} B", self.bytes)
    }
}

impl SourceView {
    pub(super) fn find(&self, key: &[u8]) -> Option<FoundKey> {
        self.shard.find_even_if_expired(TEMP_DB, self.shard.key(key))
    }

    /// Whether its records are intact. It must precede any read, and may wait for the disk.
    pub(super) fn verify(&mut self) -> bool {
        let Shard { log, databases, collections, large_strings, patches, .. } = &mut *self.shard;
        let tables = collections.tables().map(|(_, table)| table).chain([&databases[0].key_index]);
        let indexed = tables.flat_map(|table| table.iter().map(|(_, entry)| offset_of(entry)));
        log.verify_records(&mut indexed.chain(large_strings.records()).chain(patches.offsets()))
    }
}

impl Shard {
    /// A view of those keys that exist for the current command. Their own records must be in
    /// memory.
    pub fn view_keys(&mut self, db: DbId, keys: &mut dyn Iterator<Item = &[u8]>) -> SourceView {
        let mut shard = Box::new(Self::with_log(self.view_config(), self.log.brief_view()));
        (shard.value_defaults, shard.slice_limits) =
            (self.value_defaults.clone(), self.slice_limits);
        (shard.now, shard.rng) = (self.now, self.rng.fork());
        shard.relations.is_copy_by_slot = self.links_by_slot();
        // The pages that it faults in must be dropped, even if it ends before the next check.
        self.walker.was_pinned = true;
        let mut view = SourceView { shard, bytes: 0 };
        for key in keys {
            let key = self.key(key);
            if let Some(found) = self.find_even_if_expired(db, key)
                && (self.exec_options.is_replicated || !self.has_expired(found, self.now))
            {
                self.share_key(&mut view, key, found);
            }
        }
        view
    }

    pub(super) fn view_config(&self) -> ShardConfig {
        ShardConfig { index: 0, shard_count: 1, databases: 1, ..self.config.clone() }
    }

    fn share_key(&mut self, view: &mut SourceView, key: KeyRef<'_>, found: FoundKey) {
        let (log, seed, shard) = (&self.log, self.config.seed, &mut view.shard);
        let key_index = &mut shard.databases[0].key_index;
        if key_index.find(key.hashed, |entry| entry == found.entry).is_some() {
            return;
        }
        let rehash = |entry| KeyHash::of(seed, log.read(offset_of(entry)).key());
        key_index.insert(key.hashed, found.entry, rehash);
        view.bytes += self.memory_usage(found);
        let record = log.read(found.offset());
        if let Some(id) = large_collection_id(record) {
            self.collections.share_with(&mut shard.collections, id, self.rng.u64(..));
        } else if found.value_type() == ValueType::LargeString {
            self.large_strings.share_with(&mut shard.large_strings, record);
        } else if let Some(id) = base_id(record) {
            shard.patches.update(log, id, &LevelOffsets::default(), &self.patches.levels(log, id));
        }
    }
}

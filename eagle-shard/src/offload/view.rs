//! A read-only shard with keys of another, whose values it reads in place on any thread.
//!
//! The log keeps the records unchanged while the view lives ([`LogView`]). A command
//! shares the indexes of a large value in blocks, and their shard copies a block before it changes
//! it. So compaction, checkpoints and expiry continue, and need not know of views.

use std::{fmt, ops::Deref, sync::Arc};

use eagle_pmem::{CollectionId, LogView, MappedCheckpoint};

use super::{SlicedRequest, detached::run_handler, result::DetachedOutput};
use crate::{
    call::{DbId, KeyRef, UnixMs},
    dash::{Dash, KeyHash},
    error::Error,
    keyspace::{FoundKey, offset_of},
    shard::{Shard, ShardConfig},
    slot::SlotBits,
    value::{
        ValueType,
        document::{JsonDocument, path::PathPrefix},
        large_collection_id,
        patch::{LevelOffsets, base_id},
    },
};

/// The only database of a view, and of a temporary shard.
pub(super) const TEMP_DB: DbId = DbId(0);

/// A shard on a view of another's log. It lends no `&mut Shard`, so a write does not compile.
pub(crate) struct ShardView(Box<Shard>);

impl Deref for ShardView {
    type Target = Shard;

    fn deref(&self) -> &Shard {
        &self.0
    }
}

impl ShardView {
    /// All keys of a snapshot. `None` if the index is not that of its cut.
    pub(crate) fn open(
        config: ShardConfig,
        log: LogView,
        index: &MappedCheckpoint,
    ) -> Option<Self> {
        // SAFETY: it only gets an index of the same instant, and this type allows no write.
        let mut shard = Box::new(Shard::with_log(config, unsafe { log.into_log() }));
        shard.restore_snapshot_index(index).map(|()| Self(shard))
    }

    /// Hides the keys that have expired at this time, and those of these slots.
    pub(crate) fn set_filter(&mut self, now: UnixMs, slots: Option<Arc<SlotBits>>) {
        (self.0.now, self.0.foreign_slots) = (now, slots);
    }

    pub(crate) fn replace_key_index(&mut self, db: DbId, key_index: Dash) -> Dash {
        std::mem::replace(&mut self.0.databases[usize::from(db.0)].key_index, key_index)
    }

    /// Builds or drops the ordered index of a collection.
    pub(crate) fn set_ordered(&mut self, id: CollectionId, is_ordered: bool) {
        match is_ordered {
            true => self.0.collections.build_ordered_index(&self.0.log, id),
            false => self.0.collections.drop_ordered_index(id),
        }
    }

    /// # Safety
    /// The records in the other extents must not be read again.
    pub(crate) unsafe fn retain_pins(&mut self, is_needed: impl Fn(u32) -> bool) {
        self.0.log.retain_pins(is_needed);
    }

    pub(crate) fn document_at(
        &mut self,
        found: FoundKey,
        prefix: PathPrefix<'_>,
        is_read_only: bool,
    ) -> Result<JsonDocument, Error> {
        self.0.document_at(found, prefix, is_read_only)
    }

    pub(super) fn run_read(self, request: &SlicedRequest) -> Result<DetachedOutput, Error> {
        assert!(!request.spec.writes(), "a view runs only read commands");
        run_handler(self.0, request, &[], |_, _, _| {})
    }
}

/// The values that a command reads on one shard.
pub struct SourceView {
    pub(super) shard: ShardView,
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
        let Shard { log, databases, collections, large_strings, patches, .. } = &mut *self.shard.0;
        let tables = collections.tables().map(|(_, table)| table).chain([&databases[0].key_index]);
        let indexed = tables.flat_map(|table| table.iter().map(|(_, entry)| offset_of(entry)));
        log.verify_records(&mut indexed.chain(large_strings.records()).chain(patches.offsets()))
    }
}

impl Shard {
    /// A view of those keys that exist for the current command. Their own records must be in
    /// memory.
    pub fn view_keys(&mut self, db: DbId, keys: &mut dyn Iterator<Item = &[u8]>) -> SourceView {
        // SAFETY: it only gets the current records of keys, and `ShardView` allows no write.
        let log = unsafe { self.log.brief_view().into_log() };
        let mut shard = Box::new(Self::with_log(self.view_config(), log));
        (shard.value_defaults, shard.slice_limits) =
            (self.value_defaults.clone(), self.slice_limits);
        (shard.now, shard.rng) = (self.now, self.rng.fork());
        shard.relations.is_copy_by_slot = self.links_by_slot();
        // The pages that it faults in must be dropped, even if it ends before the next check.
        self.walker.was_pinned = true;
        let mut view = SourceView { shard: ShardView(shard), bytes: 0 };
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
        let (log, seed, shard) = (&self.log, self.config.seed, &mut view.shard.0);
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

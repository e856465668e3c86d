//! Collection ids: their allocation, and a hash map keyed by them.
//!
//! Ids only increase, so checkpoints and the search for orphans can tell newer values by them. Each
//! large value takes one, and so does each rewrite of a value with patches. A busy shard uses up
//! the *narrow* ids of 40 bits. The *wide* ones last for 20 years at 57 million a second.

use std::{collections::HashMap, hash::BuildHasher};

use ahash::{AHasher, RandomState};
use eagle_pmem::CollectionId;

use crate::shard::Shard;

/// The pool format version that has wide ids.
pub(crate) const WIDE_ID_VERSION: u32 = 11;
/// The highest id that releases without that format accept.
pub(crate) const NARROW_ID_MAX: u64 = (1 << CollectionId::NARROW_BITS) - (1 << 32);
/// Without that format, writes are refused from this id on. The rest is for admitted ones.
const ADMITTED_ID_MAX: u64 = NARROW_ID_MAX - (1 << 32);
/// Without it, higher ids are reserved for large values. Others are then written whole.
const BASE_ID_MAX: u64 = 3 << (CollectionId::NARROW_BITS - 2);

impl Shard {
    /// Allocates an id.
    pub(crate) fn new_collection_id(&mut self) -> CollectionId {
        self.collection_id_max += 1;
        if self.collection_id_max > NARROW_ID_MAX {
            self.log.require_format_version(WIDE_ID_VERSION);
        }
        CollectionId::from_raw(self.collection_id_max)
    }

    /// Whether ids are left for values with patches.
    #[inline]
    pub(super) fn has_base_ids(&self) -> bool {
        self.collection_id_max < BASE_ID_MAX || self.allows_format(WIDE_ID_VERSION)
    }

    /// Whether the data can only grow once wide ids are allowed.
    #[inline]
    #[must_use]
    pub fn needs_wide_ids(&self) -> bool {
        self.collection_id_max >= ADMITTED_ID_MAX
            && !self.config.is_memory_only
            && !self.allows_format(WIDE_ID_VERSION)
    }

    /// Advances the counters of collection ids and checkpoints to at least these, for tests.
    pub fn advance_counters(&mut self, collection_id: u64, checkpoint: u32) {
        self.collection_id_max = self.collection_id_max.max(collection_id);
        self.checkpoint_number = self.checkpoint_number.max(checkpoint);
    }
}

/// A map with deterministic iteration order, so that a random test repeats with its seed. The shard
/// allocates the ids, so clients cannot cause collisions.
pub(crate) type IdMap<V> = HashMap<CollectionId, V, FixedSeedHasher>;

/// A hasher with fixed seeds, the same in every process.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FixedSeedHasher;

impl BuildHasher for FixedSeedHasher {
    type Hasher = AHasher;

    #[inline]
    fn build_hasher(&self) -> AHasher {
        RandomState::with_seeds(1, 2, 3, 4).build_hasher()
    }
}

//! A hash map keyed by collection id, with deterministic iteration order, so that a random test
//! repeats with its seed. The shard allocates the ids, so clients cannot cause collisions.

use std::{collections::HashMap, hash::BuildHasher};

use ahash::{AHasher, RandomState};
use eagle_pmem::CollectionId;

/// A map keyed by collection id.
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

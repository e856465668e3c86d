//! The size and progress of a shard's indexes, for the status page.

use super::shard_indexes::{INDEXED_DB, LocalIndex};
use crate::shard::Shard;

/// The most indexes that are summarized, so that collecting statistics stays cheap.
const SUMMARIES_MAX: usize = 50;

/// An index on one shard, or the sum over several.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IndexSummary {
    /// Its name.
    pub name: Vec<u8>,
    /// The documents that it has.
    pub documents: u64,
    /// Its approximate memory.
    pub bytes: u64,
    /// How often a document was left out because of an invalid field.
    pub failures: u64,
    /// The vectors that are not in an HNSW graph yet.
    pub pending_vectors: u64,
    /// Whether it is being loaded or built.
    pub is_building: bool,
    /// The keys of the database.
    pub keys: u64,
    /// Those of them that its *build*, the scan that indexes existing keys, has passed.
    pub scanned_keys: u64,
}

impl IndexSummary {
    /// Adds the summaries of another shard.
    pub fn add_all(all: &mut Vec<Self>, others: &[Self]) {
        for other in others {
            let Some(own) = all.iter_mut().find(|own| own.name == other.name) else {
                all.push(other.clone());
                continue;
            };
            own.documents += other.documents;
            own.bytes += other.bytes;
            own.failures += other.failures;
            own.pending_vectors += other.pending_vectors;
            own.is_building |= other.is_building;
            own.keys += other.keys;
            own.scanned_keys += other.scanned_keys;
        }
    }
}

impl Shard {
    /// The first indexes by name.
    #[must_use]
    pub fn index_summaries(&self) -> Vec<IndexSummary> {
        let summary = |LocalIndex { index, build, scanned_keys, .. }: &LocalIndex| {
            let keys = self.len(INDEXED_DB) as u64;
            IndexSummary {
                name: index.definition.name.clone(),
                documents: index.len(),
                bytes: index.bytes() as u64,
                failures: index.failures.count(),
                pending_vectors: index.pending_vector_count(),
                is_building: build.is_some(),
                keys,
                scanned_keys: if build.is_some() { keys.min(*scanned_keys) } else { keys },
            }
        };
        self.search.indexes.iter().take(SUMMARIES_MAX).map(summary).collect()
    }
}

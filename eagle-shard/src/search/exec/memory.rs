//! Memory accounting for running searches and open cursors. It is client memory, so it does not
//! count towards `maxmemory` and evicts no keys.

use crate::{memory::reservation::MemoryCounter, shard::Shard};

/// The counters that the shards of a node share, and their limit.
#[derive(Clone, Debug)]
pub struct SearchMemory {
    /// Results of searches in progress.
    pub searches: MemoryCounter,
    /// Rows of open `FT.AGGREGATE` cursors.
    pub cursors: MemoryCounter,
    /// Bytes that one search may take. All cursors together may take half as much.
    pub limit: usize,
}

impl Default for SearchMemory {
    fn default() -> Self {
        let (searches, cursors) = Default::default();
        Self { searches, cursors, limit: usize::MAX }
    }
}

impl Shard {
    /// Sets the counters that searches and cursors are charged to from now on.
    pub fn set_search_memory(&mut self, memory: SearchMemory) {
        self.search.memory = memory;
    }
}

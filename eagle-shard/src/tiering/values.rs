//! The planner for large values: fetches the elements or chunks that a command will read.

use super::FetchRequest;
use crate::{keyspace::FoundKey, shard::Shard, value::large_collection_id};

impl Shard {
    /// Fetches the records of the large value whose key is the argument at `key_index`.
    pub(super) fn fetch_value(&self, _: &FetchRequest<'_>, _key_index: usize, found: FoundKey) {
        if let Some(id) = large_collection_id(self.record(found)) {
            self.collections.get(id).fetch_all(&self.log);
        }
    }
}

//! Fetches the page of an `FT.SEARCH`. Each shard is asked for the results that it has ranked. If
//! one of them is gone, the next result takes its place.

use std::sync::Arc;

use super::{BATCH_REFERENCES_MAX, DocumentReference, DocumentRequest, FetchedDocuments};
use crate::search::exec::{
    encoding::WireWriter,
    participants::ShardAddress,
    shard_request::{ParsedSearch, SearchRound, ShardRequest},
    shard_search::FoundDocument,
};

/// The progress through the sorted results from the offset on.
#[derive(Debug)]
pub(crate) struct PageFetch {
    /// The length of a full page.
    pub(crate) count: usize,
    /// The results before `loaded` have their fields. Those up to `requested` wait for them.
    loaded: usize,
    requested: usize,
}

impl PageFetch {
    pub(crate) fn new(count: usize) -> Self {
        Self { count, loaded: 0, requested: 0 }
    }

    /// Takes the documents of the last requests, and returns the next requests. If there are none,
    /// `results` is the page.
    pub(in crate::search::exec) fn advance(
        &mut self,
        search: &Arc<ParsedSearch>,
        results: &mut Vec<FoundDocument>,
        mut fetched: FetchedDocuments,
    ) -> SearchRound {
        let batch = self.loaded..self.requested;
        for found in results[batch.clone()].iter_mut().filter(|found| found.unloaded.is_some()) {
            if let Some(loaded) = fetched.by_key.remove(&found.key) {
                ((found.payload, found.fields), found.unloaded) = (loaded, None);
            }
        }
        results.extract_if(batch, |found| found.unloaded.is_some()).for_each(drop);
        let end = self.count.min(results.len());
        let is_loaded = |found: &&FoundDocument| found.unloaded.is_none();
        self.loaded += results[self.loaded..end].iter().take_while(is_loaded).count();
        self.requested = end.min(self.loaded + BATCH_REFERENCES_MAX);
        if self.loaded == end {
            results.truncate(end);
            return Vec::new();
        }
        requests(&search.without_alias(), &mut results[self.loaded..self.requested])
    }
}

/// One request for each shard that has ranked any of the results without fields.
fn requests(search: &Arc<ParsedSearch>, batch: &mut [FoundDocument]) -> SearchRound {
    let mut by_shard: Vec<(ShardAddress, WireWriter)> = Vec::new();
    for found in batch {
        let Some(fingerprint) = found.unloaded else { continue };
        let at =
            by_shard.iter().position(|(shard, _)| *shard == found.shard).unwrap_or_else(|| {
                by_shard.push((found.shard, WireWriter::default()));
                by_shard.len() - 1
            });
        let computed = std::mem::take(&mut found.fields);
        DocumentReference { key: &found.key, fingerprint, computed }.write(&mut by_shard[at].1);
    }
    let request = |wire: &WireWriter| ShardRequest::Fetch(DocumentRequest::new(search, &wire.0));
    by_shard.iter().map(|(shard, wire)| (*shard, request(wire))).collect()
}

//! Fetches the page of an `FT.SEARCH`. Each shard is asked for the results that it has ranked. If
//! one of them is gone, the next result takes its place. If its sort key has changed, the page is
//! sorted again.

use std::sync::Arc;

use eagle_pmem::test_hooks::sizes;

use super::{DocumentReference, DocumentRequest, FetchedDocuments};
use crate::{
    compact_sort::CompactSort,
    search::{
        exec::{
            encoding::WireWriter,
            participants::ShardAddress,
            shard_request::{ParsedSearch, SearchRound, ShardRequest},
            shard_search::FoundDocument,
        },
        query::request::{RequestOutput, SearchRequest},
    },
};

/// The progress through the sorted results from the offset on.
#[derive(Debug)]
pub(crate) struct PageFetch {
    /// The length of a full page.
    pub(crate) count: usize,
    /// The results before `loaded` have their fields. Those up to `requested` wait for them.
    loaded: usize,
    requested: usize,
    /// How many results have changed so that they may belong on another page.
    pub(crate) displaced: usize,
    has_new_sort_keys: bool,
}

impl PageFetch {
    pub(crate) fn new(count: usize) -> Self {
        Self { count, loaded: 0, requested: 0, displaced: 0, has_new_sort_keys: false }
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
        if !fetched.sort_keys.is_empty() {
            self.update_sort_keys(&search.request, results, &mut fetched);
        }
        for found in results[batch.clone()].iter_mut().filter(|found| found.unloaded.is_some()) {
            if let Some(loaded) = fetched.by_key.remove(&found.key) {
                ((found.payload, found.fields), found.unloaded) = (loaded, None);
            }
        }
        results.extract_if(batch, |found| found.unloaded.is_some()).for_each(drop);
        let end = self.count.min(results.len());
        let is_loaded = |found: &&FoundDocument| found.unloaded.is_none();
        self.loaded += results[self.loaded..end].iter().take_while(is_loaded).count();
        self.requested = end.min(self.loaded + sizes::SEARCH_BATCH_REFERENCES_MAX.get());
        if self.loaded == end {
            results.truncate(end);
            if self.has_new_sort_keys {
                results.compact_sort_by(|one, other| one.compare(other, search.request.order()));
            }
            return Vec::new();
        }
        requests(&search.without_alias(), &mut results[self.loaded..self.requested])
    }

    /// Gives the results of the last requests the sort keys of their fetched fields.
    fn update_sort_keys(
        &mut self,
        request: &SearchRequest,
        results: &mut [FoundDocument],
        fetched: &mut FetchedDocuments,
    ) {
        let RequestOutput::Documents(options) = &request.output else { return };
        let first = results.first().filter(|_| options.offset > 0).map(|it| it.rank.clone());
        let last = results.get(self.count - 1).map(|it| it.rank.clone());
        for found in &mut results[self.loaded..self.requested] {
            let Some(sort_key) = fetched.sort_keys.remove(&found.key) else { continue };
            (found.rank.sort_key, self.has_new_sort_keys) = (sort_key, true);
            let compare = |bound| found.rank.compare(bound, request.order());
            self.displaced += usize::from(
                first.as_ref().is_some_and(|first| compare(first).is_lt())
                    || last.as_ref().is_some_and(|last| compare(last).is_gt()),
            );
        }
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

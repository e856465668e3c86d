//! Counts the documents that match each clause of a query on its own, for `FT.PROFILE`.
//!
//! Clauses are listed in preorder: each before those within it. The *candidates* of a clause are a
//! superset of its matches. Work is counted in *work units* (comparisons of numbers).

use super::{MatchNode, QueryMatcher};
use crate::{
    search::index::{DocumentIndex, doc_set::DocSet},
    shard::Shard,
};

/// After this many steps the remaining clauses stay uncounted, so that a profile seldom makes its
/// search time out.
const STEPS_MAX: usize = 64;
/// The cost of a clause, or of a document that is tested, besides the test itself.
const OVERHEAD_WORK: usize = 20;

/// The progress of counting.
#[derive(Debug)]
pub(crate) struct ClauseCounter {
    matcher: QueryMatcher,
    /// The matches of the clauses that are done.
    counts: Vec<u64>,
    /// The next clause, if its candidates are being tested.
    scan: Option<CandidateScan>,
    steps: usize,
}

#[derive(Debug)]
struct CandidateScan {
    candidates: DocSet,
    /// The first doc ID that was not tested.
    next: u32,
    matches: u64,
}

fn list_in_preorder<'m>(node: &'m MatchNode, nodes: &mut Vec<&'m MatchNode>) {
    nodes.push(node);
    node.kind.children().iter().for_each(|child| list_in_preorder(child, nodes));
}

impl ClauseCounter {
    pub(crate) fn new(matcher: QueryMatcher) -> Self {
        // Without `KNN`, the search itself counts the whole query.
        let counts = if matcher.is_knn_filter { Vec::new() } else { vec![0] };
        Self { matcher, counts, scan: None, steps: 0 }
    }

    /// Continues for about `budget` work units. Returns the counts once it has ended.
    pub(crate) fn advance(
        &mut self,
        shard: &Shard,
        index: &DocumentIndex,
        budget: usize,
    ) -> Option<Vec<u64>> {
        let mut nodes = Vec::new();
        list_in_preorder(&self.matcher.root, &mut nodes);
        let mut work = 0;
        while work < budget
            && let Some(node) = nodes.get(self.counts.len())
        {
            work += OVERHEAD_WORK;
            let Some(scan) = &mut self.scan else {
                let found = node.candidates(index);
                work += node.cost + node.estimate as usize;
                if found.is_exact {
                    self.counts.push(found.documents.len());
                } else {
                    self.scan =
                        Some(CandidateScan { candidates: found.documents, next: 0, matches: 0 });
                }
                continue;
            };
            let Some(doc_id) = scan.candidates.next_from(scan.next) else {
                self.counts.push(scan.matches);
                self.scan = None;
                continue;
            };
            // A profile does not wait for the disk, so a cold document near a vector range counts.
            let is_match = index.docs.live.contains(doc_id)
                && (node.load_distances((shard, index), doc_id, false).is_err()
                    || node.matches(index, doc_id));
            (scan.next, scan.matches) = (doc_id + 1, scan.matches + u64::from(is_match));
            work += node.cost + node.shape_cost(index, doc_id);
        }
        self.steps += 1;
        let has_ended = self.counts.len() == nodes.len() || self.steps == STEPS_MAX;
        has_ended.then(|| std::mem::take(&mut self.counts))
    }
}

//! The search of an HNSW graph, in slices. It narrows a query's candidates down to the documents
//! near the target. The caller ranks those by their exact distances.
//!
//! A *node* is one vector of a document. It is *pending* until it is *linked*: inserted into the
//! graph. Almost equal vectors share one linked node, as its *duplicates*. `ef` is the number of
//! nearest nodes that a search keeps. Work is counted in *work units* (comparisons of numbers).

use std::cell::{Cell, RefCell};

use roaring::RoaringBitmap;

use super::{DISTANCE_WORK, GRAPH_VECTORS_MIN, NodeVectors, VectorGraph};
use crate::search::vector::hnsw::LayerSearch;

/// The number of a node's documents on which the filter is tried during the graph search.
const FILTERED_DUPLICATES_MAX: usize = 8;

/// An HNSW search that runs in slices: steps of bounded work.
#[derive(Debug)]
pub(crate) struct GraphSearch {
    layer_search: LayerSearch,
    /// All nodes within this distance are wanted too.
    radius: Option<f32>,
    /// The `ef` of the lowest layer.
    ef: usize,
    /// The number of different documents to find.
    docs_wanted: usize,
    /// Nodes with so many duplicates that the filter was not tried on all. They do not count
    /// towards `ef`.
    undecided: Vec<u32>,
    /// That of the graph when the search entered it. It changes when nodes are freed, and the
    /// search restarts.
    generation: Option<u64>,
    /// The number of distances computed so far.
    compared: usize,
    /// The number of distances beyond which brute force is as fast.
    compared_max: usize,
    /// Candidates that were not linked yet when the search started.
    pending: RoaringBitmap,
}

/// The outcome of one slice of an HNSW search.
#[derive(Debug)]
pub(crate) enum HnswOutcome {
    /// There is more to do.
    InProgress,
    /// The search is complete, and [`VectorGraph::results`] returns its results.
    Complete,
    /// Too few nearby documents pass the filter, so all candidates must be compared.
    UseBruteForce,
}

impl VectorGraph {
    /// A graph that shares the nodes and links, and has only what a search reads.
    pub(crate) fn share(&mut self) -> Self {
        Self {
            nodes: self.nodes.share(),
            node_count: self.node_count,
            links: self.links.share(),
            doc_count: self.doc_count,
            vector_count: self.vector_count,
            pending_docs: self.pending_docs.clone(),
            duplicates: self.duplicates.clone(),
            entry_point: self.entry_point,
            ..Self::new(self.degree, self.ef_construction)
        }
    }

    /// Starts an HNSW search among the `candidates`, or all. `None` if brute force is faster.
    pub(crate) fn start_search(
        &self,
        ef: usize,
        radius: Option<f32>,
        candidates: Option<&RoaringBitmap>,
    ) -> Option<GraphSearch> {
        self.entry_point?;
        let pending = candidates.unwrap_or(&self.pending_docs) & &self.pending_docs;
        let linked =
            (candidates.map_or(self.doc_count as u64, RoaringBitmap::len) - pending.len()) as usize;
        let all = self.doc_count.max(1);
        // A search visits about `M` nodes per result, and more if the filter is selective.
        let expected = ef.saturating_mul(self.degree).saturating_mul(all / linked.max(1));
        let vectors = linked.saturating_mul((self.vector_count / all).max(1));
        if vectors <= expected.max(GRAPH_VECTORS_MIN as usize) {
            return None;
        }
        Some(GraphSearch {
            layer_search: LayerSearch::default(),
            radius,
            ef,
            docs_wanted: ef,
            undecided: Vec::new(),
            generation: None,
            compared: 0,
            compared_max: vectors,
            pending,
        })
    }

    /// The results of a search, plus the documents that are not in the graph.
    pub(crate) fn results(&self, search: GraphSearch) -> RoaringBitmap {
        let mut documents = search.pending | &self.pending_docs;
        for node in search.layer_search.result_nodes().chain(search.undecided) {
            documents.extend(self.node(node).live_doc());
            if let Some(duplicates) = self.duplicates.get(&node) {
                documents |= &duplicates.docs;
            }
        }
        documents
    }

    /// Decides how a search continues after it has finished the lowest layer.
    fn finish_search(
        &self,
        search: &mut GraphSearch,
        distance: impl Fn(u32) -> f32,
    ) -> HnswOutcome {
        let nodes = || search.layer_search.result_nodes().filter(|node| self.is_live(*node));
        // With too few results, the other candidates are unreachable.
        if nodes().count() < search.ef.min(search.compared_max) {
            return HnswOutcome::UseBruteForce;
        }
        // A node with duplicates counts as one document, because the filter may reject the others.
        let mut docs: Vec<u32> = nodes().filter_map(|node| self.docs_of(node).next()).collect();
        docs.sort_unstable();
        docs.dedup();
        let docs = docs.len().max(1);
        if docs < search.docs_wanted && search.radius.is_none() {
            // Documents have several of the nearest vectors.
            search.ef = search.ef.saturating_mul(1 + search.docs_wanted / docs);
            search.generation = None;
            return HnswOutcome::InProgress;
        }
        let farthest = search.layer_search.farthest_distance();
        search.undecided.retain(|node| distance(*node) <= farthest);
        HnswOutcome::Complete
    }

    /// Continues a search. `accepts` returns the cost of testing a document, and whether it passes
    /// the filter. Returns the work done, in work units.
    pub(crate) fn continue_search<V: NodeVectors>(
        &self,
        search: &mut GraphSearch,
        (vectors, target): (V, V::Vector),
        accepts: impl Fn(u32) -> (usize, bool),
        work: usize,
    ) -> (usize, HnswOutcome) {
        let Some(entry) = self.entry_point else { return (0, HnswOutcome::UseBruteForce) };
        if search.generation.replace(self.generation) != Some(self.generation) {
            // The best node of the layer above is the entry point of the lowest layer.
            search.layer_search = LayerSearch::default();
            search.layer_search.enter(self.layer_count(entry).max(2) - 1, 1, None);
            search.layer_search.add_entry_point(vectors.measure(target, entry), true);
            search.undecided.clear();
        }
        let has_radius = search.radius.is_some();
        let (distance_cost, mut done, filter_work) = (vectors.distance_work(), 0, Cell::new(0));
        let undecided = RefCell::new(Vec::new());
        let passes = |doc_id: u32| {
            // A range search skips the filter, since most nodes pass it.
            let (work, passes) = if has_radius { (0, true) } else { accepts(doc_id) };
            filter_work.set(filter_work.get() + work);
            passes
        };
        let is_wanted = |node: u32| {
            let mut docs = self.docs_of(node);
            let is_wanted = docs.by_ref().take(FILTERED_DUPLICATES_MAX).any(passes);
            if !is_wanted && docs.next().is_some() {
                undecided.borrow_mut().push(node);
            }
            is_wanted
        };
        while done < work {
            let layer = search.layer_search.layer;
            let compared = search
                .layer_search
                .step(self, (vectors, target), |node| layer > 0 || is_wanted(node));
            done += filter_work.take();
            search.undecided.append(&mut undecided.borrow_mut());
            if let Some(compared) = compared {
                done += DISTANCE_WORK + compared * distance_cost;
                search.compared += compared;
                if search.compared > search.compared_max {
                    return (done, HnswOutcome::UseBruteForce);
                }
                continue;
            }
            if layer == 0 {
                let distance = |node| vectors.measure(target, node).distance();
                return (done + DISTANCE_WORK, self.finish_search(search, distance));
            }
            let found = search.layer_search.take_results();
            let (ef, radius) = if layer == 1 { (search.ef, search.radius) } else { (1, None) };
            search.layer_search.enter(layer - 1, ef, radius);
            for near in found {
                search.layer_search.add_entry_point(near, layer > 1 || is_wanted(near.node()));
            }
            search.undecided.append(&mut undecided.borrow_mut());
        }
        (done, HnswOutcome::InProgress)
    }
}

//! The search of an HNSW graph, in slices. It narrows a query's candidates down to the documents
//! near the target. The caller ranks those by their exact distances.
//!
//! A *node* is one vector of a document. It is *pending* until it is *linked*: inserted into the
//! graph. Almost equal vectors share one linked node, as its *duplicates*. `ef` is the number of
//! nearest nodes that a search keeps. Work is counted in *work units* (comparisons of numbers).

use std::cell::{Cell, RefCell};

use roaring::RoaringBitmap;

use super::{DISTANCE_WORK, GRAPH_VECTORS_MIN, VectorIndex};
use crate::search::vector::{
    distance::FloatVector,
    hnsw::{LayerSearch, NodeDistance},
    quantization::QuantizedVector,
};

/// A range search widens its radius by this factor, because paths to nodes inside it may pass
/// outside.
const RADIUS_FACTOR: f64 = 1.05;
/// The minimum `ef` of a range search.
const RADIUS_EF: usize = 64;
/// The number of a node's documents on which the filter is tried during the graph search.
const FILTERED_DUPLICATES_MAX: usize = 8;

/// The target of an HNSW search.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HnswTarget<'v> {
    vector: &'v FloatVector,
    /// The number of nearest neighbors wanted.
    count: usize,
    /// `EF_RUNTIME`. `None` means the index's default.
    ef: Option<usize>,
    /// All nodes within this distance are wanted too.
    radius: f32,
}

impl<'v> HnswTarget<'v> {
    /// The nearest of the accepted documents.
    pub(crate) fn nearest(vector: &'v FloatVector, count: usize, ef: Option<usize>) -> Self {
        Self { vector, count, ef, radius: f32::NEG_INFINITY }
    }

    /// All documents within a radius, and perhaps some beyond it.
    pub(crate) fn within(vector: &'v FloatVector, radius: f64) -> Self {
        let radius = (radius * RADIUS_FACTOR + f64::from(f32::EPSILON)) as f32;
        Self { vector, count: RADIUS_EF, ef: None, radius }
    }

    fn has_radius(&self) -> bool {
        self.radius >= 0.0
    }
}

/// An HNSW search that runs in slices: steps of bounded work.
#[derive(Debug)]
pub(crate) struct HnswSearch {
    layer_search: LayerSearch,
    quantized_target: QuantizedVector,
    /// The `ef` of the lowest layer.
    ef: usize,
    /// The number of different documents to find.
    docs_wanted: usize,
    /// Nodes with so many duplicates that the filter was not tried on all. They do not count
    /// towards `ef`.
    undecided: Vec<u32>,
    /// That of the index at the start. It changes when nodes are freed, and the search restarts.
    generation: u64,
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
    /// The search is complete, and [`VectorIndex::results`] returns its results.
    Complete,
    /// Too few nearby documents pass the filter, so all candidates must be compared.
    UseBruteForce,
}

impl VectorIndex {
    /// Starts an HNSW search among the `candidates` documents. `None` if brute force is faster.
    pub(crate) fn start_search(
        &self,
        target: &HnswTarget<'_>,
        candidates: &RoaringBitmap,
    ) -> Option<HnswSearch> {
        let entry = self.entry_point?;
        // `hnsw[2]` is the field's `EF_RUNTIME`.
        let ef_runtime = target.ef.unwrap_or(self.params.hnsw[2] as usize);
        // Quantization may misorder the last of the nearest, so a few more are compared exactly.
        let more = if self.quantized.is_some() { 2 + target.count / 4 } else { 0 };
        let ef = ef_runtime.max(target.count) + more;
        let pending = candidates & &self.pending_docs;
        let linked = (candidates.len() - pending.len()) as usize;
        let all = self.doc_count.max(1);
        // A search visits about `M` (`links_max(1)`) nodes per result, and more if the filter is
        // selective.
        let expected = ef.saturating_mul(self.links_max(1)).saturating_mul(all / linked.max(1));
        let vectors = linked.saturating_mul((self.vector_count / all).max(1));
        if vectors <= expected.max(GRAPH_VECTORS_MIN as usize) {
            return None;
        }
        let mut search = HnswSearch {
            layer_search: LayerSearch::new(0, 1),
            quantized_target: self
                .quantized
                .as_ref()
                .map_or_else(QuantizedVector::default, |codes| codes.quantize(target.vector)),
            ef,
            docs_wanted: ef,
            undecided: Vec::new(),
            generation: self.generation,
            compared: 0,
            compared_max: vectors,
            pending,
        };
        self.restart_at_entry(&mut search, target, entry);
        Some(search)
    }

    fn restart_at_entry(&self, search: &mut HnswSearch, target: &HnswTarget<'_>, entry: u32) {
        let layer = self.layer_count(entry).max(1) - 1;
        // The best node of the layer above is the entry point of the lowest layer.
        search.layer_search = LayerSearch::new(layer.max(1), 1);
        let distance = self.distance_to(target, &search.quantized_target, entry);
        search.layer_search.add_entry_point(NodeDistance { distance, node: entry }, true);
        search.generation = self.generation;
        search.undecided.clear();
    }

    /// The results of a search, plus the documents that are not in the graph.
    pub(crate) fn results(&self, search: HnswSearch) -> RoaringBitmap {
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
        search: &mut HnswSearch,
        target: &HnswTarget<'_>,
        entry: u32,
    ) -> HnswOutcome {
        let nodes = || search.layer_search.result_nodes().filter(|node| self.is_live(*node));
        // With too few results, the other candidates are unreachable.
        if nodes().count() < search.ef.min(search.compared_max) {
            return HnswOutcome::UseBruteForce;
        }
        // A node with duplicates counts as one document, because the filter may reject the others.
        let docs: RoaringBitmap = nodes().filter_map(|node| self.docs_of(node).next()).collect();
        let docs = (docs.len() as usize).max(1);
        if docs < search.docs_wanted && !target.has_radius() {
            // Documents have several of the nearest vectors.
            search.ef = search.ef.saturating_mul(1 + search.docs_wanted / docs);
            self.restart_at_entry(search, target, entry);
            return HnswOutcome::InProgress;
        }
        let farthest = search.layer_search.farthest_distance();
        let code = &search.quantized_target;
        search.undecided.retain(|node| self.distance_to(target, code, *node) <= farthest);
        HnswOutcome::Complete
    }

    fn distance_to(&self, target: &HnswTarget<'_>, code: &QuantizedVector, node: u32) -> f32 {
        match &self.quantized {
            Some(codes) => codes.distance_to(code, node),
            None => self.params.distance(target.vector, &self.node(node).vector) as f32,
        }
    }

    /// Continues a search. `accepts` returns the cost of testing a document, and whether it passes
    /// the filter. Returns the work done, in work units.
    pub(crate) fn continue_search(
        &self,
        search: &mut HnswSearch,
        target: &HnswTarget<'_>,
        accepts: impl Fn(u32) -> (usize, bool),
        work: usize,
    ) -> (usize, HnswOutcome) {
        let Some(entry) = self.entry_point else { return (0, HnswOutcome::UseBruteForce) };
        if search.generation != self.generation {
            self.restart_at_entry(search, target, entry);
        }
        let (distance_cost, mut done, filter_work) = (self.distance_work(), 0, Cell::new(0));
        let undecided = RefCell::new(Vec::new());
        let passes = |doc_id: u32| {
            // A range search skips the filter, since most nodes pass it.
            let (work, passes) = if target.has_radius() { (0, true) } else { accepts(doc_id) };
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
            let compared = search.layer_search.step(
                self,
                |node| self.distance_to(target, &search.quantized_target, node),
                |node| layer > 0 || is_wanted(node),
            );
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
                return (done + DISTANCE_WORK, self.finish_search(search, target, entry));
            }
            let found = search.layer_search.take_results();
            let layer_ef = if layer == 1 { search.ef } else { 1 };
            let radius = if layer == 1 { target.radius } else { f32::NEG_INFINITY };
            search.layer_search = LayerSearch::new(layer - 1, layer_ef).with_radius(radius);
            for near in found {
                search.layer_search.add_entry_point(near, layer > 1 || is_wanted(near.node));
            }
            search.undecided.append(&mut undecided.borrow_mut());
        }
        (done, HnswOutcome::InProgress)
    }
}

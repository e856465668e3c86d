//! The vector index of one field: vectors by doc ID and, for `HNSW`, their graph.
//!
//! ```text
//!  HSET ─▶ pending ─▶ linked ─▶ deleted ─▶ free          ─▶ in the background, in small steps
//!             └── exact ─┴─ through the graph ────▶ a search finds the nearest of both
//! ```
//!
//! A write only adds its vector to the pending set. So it is searchable at once, and no client
//! waits until it is *linked*: inserted into the graph.

use std::cell::Cell;

use roaring::RoaringBitmap;

use super::{
    distance::{FloatVector, VectorParams},
    hnsw::{GraphRepair, LAYERS_MAX, LayerSearch, NodeDistance, NodeInsertion, repair_links},
    quantization::{QuantizedVector, QuantizedVectors},
};

/// The number of vectors from which a graph is built. With fewer, brute force is faster.
const GRAPH_VECTORS_MIN: u64 = 1000;
/// Nodes per block. A list that grows by blocks is never copied.
const NODES_PER_BLOCK: usize = 1024;
/// The dimension from which the graph uses quantized vectors. Below it, they save little.
const QUANTIZE_DIMENSIONS_MIN: usize = 64;
/// The doc ID of a deleted node.
const DELETED: u32 = u32::MAX;
/// The fixed cost of a distance computation, in work units (comparisons of numbers).
const DISTANCE_WORK: usize = 40;
/// The graph is repaired when about one in this many nodes is deleted.
const REPAIR_DIVISOR: usize = 10;
/// A range search widens its radius by this factor, because paths to nodes inside it may pass
/// outside.
const RADIUS_FACTOR: f64 = 1.05;
/// The minimum `ef` of a range search.
const RADIUS_EF: usize = 64;
/// The number of nodes that are repaired after each insertion.
const REPAIRS_PER_INSERT: usize = 8;

/// A vector and its links.
#[derive(Debug)]
struct VectorNode {
    vector: FloatVector,
    doc_id: u32,
    /// The links of each layer. A node without layers was never linked, so nothing leads to it.
    layers: Vec<Vec<u32>>,
}

/// The vector index of a field.
#[derive(Debug)]
pub(crate) struct VectorIndex {
    params: VectorParams,
    nodes: Vec<Vec<VectorNode>>,
    quantized: Option<QuantizedVectors>,
    free: Vec<u32>,
    /// The node of each document.
    doc_nodes: Vec<u32>,
    /// Documents whose vectors are not linked yet.
    pending: RoaringBitmap,
    /// The entry point: a node of the highest layer.
    entry_point: Option<u32>,
    /// Nodes that were deleted since the last repair started.
    deleted: Vec<u32>,
    insertion: Option<NodeInsertion>,
    repair: Option<GraphRepair>,
    /// The number of nodes to repair before the next insertion.
    repair_quota: usize,
    /// Increases when nodes are freed, which makes running searches restart.
    generation: u64,
    rng: fastrand::Rng,
    /// The approximate memory of links and deleted vectors.
    bytes: usize,
}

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
    pub(crate) fn new(params: &VectorParams) -> Self {
        let is_quantized = params.has_graph() && params.dimensions >= QUANTIZE_DIMENSIONS_MIN;
        Self {
            params: params.clone(),
            nodes: Vec::new(),
            quantized: is_quantized
                .then(|| QuantizedVectors::new(params.dimensions, params.metric)),
            free: Vec::new(),
            doc_nodes: Vec::new(),
            pending: RoaringBitmap::new(),
            entry_point: None,
            deleted: Vec::new(),
            insertion: None,
            repair: None,
            repair_quota: 0,
            generation: 0,
            rng: fastrand::Rng::with_seed(0),
            bytes: 0,
        }
    }

    fn node(&self, node: u32) -> &VectorNode {
        &self.nodes[node as usize / NODES_PER_BLOCK][node as usize % NODES_PER_BLOCK]
    }

    fn node_mut(&mut self, node: u32) -> &mut VectorNode {
        &mut self.nodes[node as usize / NODES_PER_BLOCK][node as usize % NODES_PER_BLOCK]
    }

    fn node_of(&self, doc_id: u32) -> Option<u32> {
        self.doc_nodes.get(doc_id as usize).copied().filter(|node| *node != DELETED)
    }

    pub(crate) fn get(&self, doc_id: u32) -> Option<&FloatVector> {
        self.node_of(doc_id).map(|node| &self.node(node).vector)
    }

    /// Replaces or removes the vector of a document.
    pub(crate) fn set(&mut self, doc_id: u32, vector: Option<FloatVector>) {
        if let Some(old) = self.node_of(doc_id) {
            self.doc_nodes[doc_id as usize] = DELETED;
            self.pending.remove(doc_id);
            self.delete_node(old);
        }
        let Some(vector) = vector else { return };
        let code = self.quantized.as_mut().map(|codes| codes.quantize_new(&vector));
        let node = VectorNode { vector, doc_id, layers: Vec::new() };
        let at = match self.free.pop() {
            Some(at) => {
                *self.node_mut(at) = node;
                at
            }
            None => {
                if self.nodes.last().is_none_or(|block| block.len() == NODES_PER_BLOCK) {
                    self.nodes.push(Vec::with_capacity(NODES_PER_BLOCK));
                }
                let (blocks, last) = (self.nodes.len(), self.nodes.last_mut().expect("a block"));
                last.push(node);
                ((blocks - 1) * NODES_PER_BLOCK + last.len() - 1) as u32
            }
        };
        if doc_id as usize >= self.doc_nodes.len() {
            self.doc_nodes.resize(doc_id as usize + 1, DELETED);
        }
        self.doc_nodes[doc_id as usize] = at;
        if let (Some(codes), Some(code)) = (&mut self.quantized, code) {
            codes.set(at, &code);
            self.bytes += codes.bytes_per_code();
        }
        if self.params.has_graph() {
            self.pending.insert(doc_id);
        }
    }

    /// Deletes a node. It is freed at once, unless links may lead to it.
    fn delete_node(&mut self, node: u32) {
        let is_quantized = self.quantized.is_some();
        let entry = self.node_mut(node);
        entry.doc_id = DELETED;
        let is_linked = !entry.layers.is_empty();
        if is_quantized || !is_linked {
            // A deleted node that searches still traverse only needs its quantized vector.
            entry.vector = FloatVector::default();
        }
        if is_linked {
            self.bytes += entry.vector.bytes();
            self.deleted.push(node);
        } else {
            self.free(node);
        }
    }

    /// Makes a node available for reuse.
    fn free(&mut self, node: u32) {
        self.bytes -= self.quantized.as_ref().map_or(0, QuantizedVectors::bytes_per_code);
        self.free.push(node);
    }

    /// The approximate memory besides the vectors of documents.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Documents whose vectors are not in the graph yet.
    pub(crate) fn pending(&self) -> &RoaringBitmap {
        &self.pending
    }

    pub(crate) fn node_distance(&self, one: u32, other: u32) -> f32 {
        match &self.quantized {
            Some(codes) => codes.node_distance(one, other),
            None => self.params.distance(&self.node(one).vector, &self.node(other).vector) as f32,
        }
    }

    fn distance_to(&self, target: &HnswTarget<'_>, code: &QuantizedVector, node: u32) -> f32 {
        match &self.quantized {
            Some(codes) => codes.distance_to(code, node),
            None => self.params.distance(target.vector, &self.node(node).vector) as f32,
        }
    }

    /// Prefetches a node that will be compared soon.
    pub(crate) fn prefetch(&self, node: u32) {
        if let Some(codes) = &self.quantized {
            codes.prefetch(node);
        }
    }

    pub(crate) fn is_live(&self, node: u32) -> bool {
        self.node(node).doc_id != DELETED
    }

    pub(crate) fn layer_count(&self, node: u32) -> usize {
        self.node(node).layers.len()
    }

    pub(crate) fn links(&self, node: u32, layer: usize) -> &[u32] {
        self.node(node).layers.get(layer).map_or(&[], |links| links)
    }

    pub(crate) fn set_links(&mut self, node: u32, layer: usize, links: Vec<u32>) {
        if let Some(entry) = self.node_mut(node).layers.get_mut(layer) {
            *entry = links;
        }
    }

    /// Adds a link, and returns the new number of links.
    pub(crate) fn add_link(&mut self, node: u32, layer: usize, to: u32) -> usize {
        let Some(links) = self.node_mut(node).layers.get_mut(layer) else { return 0 };
        if !links.contains(&to) {
            links.push(to);
        }
        links.len()
    }

    /// The number of links above which they are pruned. Pruning is slow, so a node may exceed the
    /// maximum a little.
    pub(crate) fn prune_threshold(&self, layer: usize) -> usize {
        let max = self.links_max(layer);
        max + max / 4
    }

    /// The maximum number of links of a node in a layer: `M`, or twice that in the lowest.
    pub(crate) fn links_max(&self, layer: usize) -> usize {
        let links = (self.params.hnsw[0] as usize).clamp(2, 512);
        if layer == 0 { 2 * links } else { links }
    }

    /// `EF_CONSTRUCTION`: the number of candidates from which a node's neighbors are selected.
    pub(crate) fn ef_construction(&self) -> usize {
        (self.params.hnsw[1] as usize).clamp(self.links_max(1), 4096)
    }

    /// The approximate memory of the links of a node.
    fn link_bytes(&self, layers: usize) -> usize {
        layers * (size_of::<Vec<u32>>() + 4 * self.prune_threshold(1)) + 4 * self.prune_threshold(1)
    }

    /// The cost of a distance computation, in work units.
    fn distance_work(&self) -> usize {
        let bytes =
            if self.quantized.is_some() { 2 } else { self.params.element_type.bytes().max(4) };
        DISTANCE_WORK + self.params.dimensions * bytes / 16
    }

    /// Frees up to `count` vectors. Returns whether more remain.
    pub(crate) fn free_batch(&mut self, count: usize) -> bool {
        if let Some(last) = self.nodes.last_mut() {
            last.truncate(last.len().saturating_sub(count));
            self.nodes.pop_if(|last| last.is_empty());
        }
        !self.nodes.is_empty()
    }

    /// Whether there is anything to insert or repair.
    pub(crate) fn has_work(&self) -> bool {
        self.insertion.is_some()
            || self.repair.is_some()
            || !self.pending.is_empty()
                && (self.entry_point.is_some() || self.pending.len() > GRAPH_VECTORS_MIN)
            || self.needs_repair()
    }

    fn needs_repair(&self) -> bool {
        let nodes = self.nodes.len().saturating_sub(1) * NODES_PER_BLOCK;
        self.deleted.len() > GRAPH_VECTORS_MIN as usize / REPAIR_DIVISOR + nodes / REPAIR_DIVISOR
    }

    /// Inserts vectors and repairs the graph for about `work` work units. Returns the work done.
    pub(crate) fn maintain_graph(&mut self, work: usize) -> usize {
        let (distance_cost, mut done) = (self.distance_work(), 0);
        while done < work && self.has_work() {
            done += DISTANCE_WORK;
            if let Some(mut insertion) = self.insertion.take() {
                if !self.is_live(insertion.node) {
                    continue;
                }
                match insertion.step(self) {
                    Some(compared) => {
                        done += compared * distance_cost;
                        self.insertion = Some(insertion);
                    }
                    None => self.finish_insertion(insertion.node),
                }
            } else if self.repair.is_some() && (self.repair_quota > 0 || self.pending.is_empty()) {
                done += self.repair_next() * distance_cost;
            } else if let Some(doc_id) = self.pending.min() {
                self.start_insertion(doc_id);
            } else {
                self.start_repair();
            }
        }
        done
    }

    fn start_insertion(&mut self, doc_id: u32) {
        self.repair_quota = REPAIRS_PER_INSERT;
        if self.repair.is_none() && self.needs_repair() {
            self.start_repair();
        }
        let Some(node) = self.node_of(doc_id) else {
            self.pending.remove(doc_id);
            return;
        };
        let level_factor = (self.links_max(1) as f64).ln().recip();
        let layers = 1 + (-(1.0 - self.rng.f64()).ln() * level_factor) as usize;
        let layers = layers.min(LAYERS_MAX);
        let old = self.node(node).layers.len();
        if old > 0 {
            self.bytes -= self.link_bytes(old);
        }
        self.bytes += self.link_bytes(layers);
        self.node_mut(node).layers = vec![Vec::new(); layers];
        match self.entry_point {
            Some(entry) => {
                let from = NodeDistance { distance: self.node_distance(node, entry), node: entry };
                let highest = self.layer_count(entry).max(1) - 1;
                let insertion =
                    NodeInsertion::new(node, layers - 1, from, highest, self.ef_construction());
                self.insertion = Some(insertion);
            }
            None => self.finish_insertion(node),
        }
    }

    fn finish_insertion(&mut self, node: u32) {
        self.pending.remove(self.node(node).doc_id);
        // If it has no links, no live node was reachable from the old entry point.
        let is_alone = self.links(node, 0).is_empty();
        if is_alone
            || self.entry_point.is_none_or(|entry| self.layer_count(entry) < self.layer_count(node))
        {
            self.entry_point = Some(node);
        }
    }

    fn start_repair(&mut self) {
        let to_free = std::mem::take(&mut self.deleted);
        // The entry point stays until another is found.
        let (kept, to_free) = to_free.into_iter().partition(|node| Some(*node) == self.entry_point);
        self.deleted = kept;
        let (highest, isolated) = (None, Vec::new());
        self.repair = Some(GraphRepair { next: 0, to_free, highest, isolated });
    }

    /// Repairs the next node. Returns the number of distances computed.
    fn repair_next(&mut self) -> usize {
        self.repair_quota = self.repair_quota.saturating_sub(1);
        let Some(mut repair) = self.repair.take() else { return 0 };
        let node = repair.next;
        let nodes = self
            .nodes
            .last()
            .map_or(0, |last| (self.nodes.len() - 1) * NODES_PER_BLOCK + last.len());
        if node as usize >= nodes {
            self.finish_repair(repair);
            return 0;
        }
        repair.next += 1;
        let compared = repair_links(self, node);
        if self.is_live(node) && self.layer_count(node) > 0 {
            if self.links(node, 0).is_empty() {
                repair.isolated.push(node);
            } else if repair
                .highest
                .is_none_or(|best| self.layer_count(best) < self.layer_count(node))
            {
                repair.highest = Some(node);
            }
        }
        self.repair = Some(repair);
        compared
    }

    fn finish_repair(&mut self, repair: GraphRepair) {
        let is_good = |node: &u32| self.is_live(*node) && !self.links(*node, 0).is_empty();
        let highest = repair.highest.filter(is_good);
        if !self.entry_point.as_ref().is_some_and(is_good) {
            self.entry_point = highest.or(self.entry_point);
        }
        // Isolated nodes are searched by brute force until they are linked again.
        for node in repair.isolated {
            if self.is_live(node) && Some(node) != self.entry_point {
                self.pending.insert(self.node(node).doc_id);
            }
        }
        for node in repair.to_free {
            let layers = self.layer_count(node);
            self.bytes -= self.link_bytes(layers) + self.node(node).vector.bytes();
            let entry = self.node_mut(node);
            (entry.vector, entry.layers) = (FloatVector::default(), Vec::new());
            self.free(node);
        }
        self.generation += 1;
    }

    /// Starts an HNSW search among the `candidates` documents. `None` if brute force is faster.
    pub(crate) fn start_search(
        &self,
        target: &HnswTarget<'_>,
        candidates: &RoaringBitmap,
    ) -> Option<HnswSearch> {
        let entry = self.entry_point?;
        let ef_runtime = target.ef.unwrap_or(self.params.hnsw[2] as usize);
        // Quantization may misorder the last of the nearest, so a few more are compared exactly.
        let more = if self.quantized.is_some() { 2 + target.count / 4 } else { 0 };
        let ef = ef_runtime.max(target.count) + more;
        let pending = candidates & &self.pending;
        let linked = (candidates.len() - pending.len()) as usize;
        let all = (self.nodes.len() * NODES_PER_BLOCK).max(1);
        // A search visits several nodes per result, and more if the filter is selective.
        let expected = ef.saturating_mul(self.links_max(1)).saturating_mul(all / linked.max(1));
        if linked <= expected.max(GRAPH_VECTORS_MIN as usize) {
            return None;
        }
        let mut search = HnswSearch {
            layer_search: LayerSearch::new(0, 1),
            quantized_target: self
                .quantized
                .as_ref()
                .map_or_else(QuantizedVector::default, |codes| codes.quantize(target.vector)),
            ef,
            generation: self.generation,
            compared: 0,
            compared_max: linked,
            pending,
        };
        self.restart_at_entry(&mut search, target, entry);
        Some(search)
    }

    fn restart_at_entry(&self, search: &mut HnswSearch, target: &HnswTarget<'_>, entry: u32) {
        let layer = self.layer_count(entry).max(1) - 1;
        // The search of the lowest layer starts where that of the layer above has ended.
        search.layer_search = LayerSearch::new(layer.max(1), 1);
        let distance = self.distance_to(target, &search.quantized_target, entry);
        search.layer_search.add_entry_point(NodeDistance { distance, node: entry }, true);
        search.generation = self.generation;
    }

    /// The results of a search, plus the documents that are not in the graph.
    pub(crate) fn results(&self, mut search: HnswSearch) -> RoaringBitmap {
        let found = search.layer_search.take_results();
        let documents = found.iter().map(|near| self.node(near.node).doc_id);
        let documents: RoaringBitmap = documents.filter(|doc_id| *doc_id != DELETED).collect();
        documents | search.pending | &self.pending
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
        let is_wanted = |node: u32| {
            let doc_id = self.node(node).doc_id;
            // A range search skips the filter, since most nodes pass it.
            doc_id != DELETED
                && (target.has_radius() || {
                    let (work, is_wanted) = accepts(doc_id);
                    filter_work.set(filter_work.get() + work);
                    is_wanted
                })
        };
        while done < work {
            let layer = search.layer_search.layer;
            let compared = search.layer_search.step(
                self,
                |node| self.distance_to(target, &search.quantized_target, node),
                |node| layer > 0 || is_wanted(node),
            );
            done += filter_work.take();
            if let Some(compared) = compared {
                done += DISTANCE_WORK + compared * distance_cost;
                search.compared += compared;
                if search.compared > search.compared_max {
                    return (done, HnswOutcome::UseBruteForce);
                }
                continue;
            }
            if layer == 0 {
                // With too few results, the other candidates are unreachable.
                let kept =
                    search.layer_search.result_nodes().filter(|node| self.is_live(*node)).count();
                let has_enough = kept >= search.ef.min(search.compared_max);
                let outcome =
                    if has_enough { HnswOutcome::Complete } else { HnswOutcome::UseBruteForce };
                return (done, outcome);
            }
            let found = search.layer_search.take_results();
            let layer_ef = if layer == 1 { search.ef } else { 1 };
            let radius = if layer == 1 { target.radius } else { f32::NEG_INFINITY };
            search.layer_search = LayerSearch::new(layer - 1, layer_ef).with_radius(radius);
            for near in found {
                search.layer_search.add_entry_point(near, layer > 1 || is_wanted(near.node));
            }
        }
        (done, HnswOutcome::InProgress)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::search::vector::distance::{DistanceMetric, VectorType};

    /// The candidates that remain after an HNSW search, and whether it completed.
    fn run_graph_search(
        vectors: &VectorIndex,
        target: &HnswTarget<'_>,
        candidates: &RoaringBitmap,
    ) -> (RoaringBitmap, bool) {
        let mut search = vectors.start_search(target, candidates);
        while let Some(mut current) = search.take() {
            // Uses small slices, as when other clients are active.
            match vectors
                .continue_search(&mut current, target, |at| (1, candidates.contains(at)), 500)
                .1
            {
                HnswOutcome::InProgress => search = Some(current),
                HnswOutcome::Complete => return (vectors.results(current) & candidates, true),
                HnswOutcome::UseBruteForce => {}
            }
        }
        (candidates.clone(), false)
    }

    /// The recall of the ten nearest, and the number of searches that used the graph.
    fn recall(
        vectors: &VectorIndex,
        candidates: &RoaringBitmap,
        targets: &[FloatVector],
    ) -> (f64, usize) {
        let (mut found, mut graph_searches) = (0, 0);
        for target in targets {
            let distance = |doc_id: &u32| {
                vectors.params.distance(target, vectors.get(*doc_id).expect("a vector"))
            };
            let nearest = |documents: Vec<u32>| {
                let mut documents = documents;
                documents.sort_by(|one, other| distance(one).total_cmp(&distance(other)));
                documents.truncate(10);
                documents
            };
            let exact = nearest(candidates.iter().collect());
            let hnsw_target = HnswTarget::nearest(target, 10, Some(40));
            let (candidates, used_graph) = run_graph_search(vectors, &hnsw_target, candidates);
            graph_searches += usize::from(used_graph);
            let seen = nearest(candidates.iter().collect());
            found += exact.iter().filter(|doc_id| seen.contains(doc_id)).count();
        }
        (found as f64 / (10 * targets.len()) as f64, graph_searches)
    }

    #[test]
    fn the_graph_finds_nearly_all_of_the_nearest() {
        // Vectors are added, changed and deleted. Only linked ones are searched through the graph.
        let params = VectorParams {
            algorithm: "HNSW",
            element_type: VectorType::Float32,
            dimensions: 6,
            metric: DistanceMetric::L2,
            hnsw: [8, 40, 10],
        };
        let (mut vectors, mut rng) = (VectorIndex::new(&params), fastrand::Rng::with_seed(1));
        let mut make = || FloatVector::Single((0..6).map(|_| rng.f32()).collect());
        let targets: Vec<FloatVector> = (0..20).map(|_| make()).collect();
        let mut wanted: RoaringBitmap = (0..1800).collect();
        wanted.iter().for_each(|doc_id| vectors.set(doc_id, Some(make())));
        assert_eq!(recall(&vectors, &wanted, &targets), (1.0, 0));
        let settle = |vectors: &mut VectorIndex| while vectors.maintain_graph(2000) > 0 {};
        settle(&mut vectors);
        let linked = vectors.bytes();
        assert!(vectors.pending().is_empty() && linked > 1800 * 16 * 4);
        let check = |vectors: &VectorIndex, wanted: &RoaringBitmap, what: &str| {
            let (recall, graph_searches) = recall(vectors, wanted, &targets);
            assert!(
                recall > 0.93 && graph_searches == targets.len(),
                "{what}: {recall}, {graph_searches}"
            );
        };
        check(&vectors, &wanted, "linked");
        for doc_id in 0..600 {
            vectors.set(doc_id, Some(make()));
        }
        check(&vectors, &wanted, "changed");
        settle(&mut vectors);
        for doc_id in 1400..1800 {
            vectors.set(doc_id, None);
            wanted.remove(doc_id);
        }
        settle(&mut vectors);
        check(&vectors, &wanted, "repaired");
        assert!(vectors.generation > 0 && vectors.bytes() < linked);
        wanted.iter().for_each(|doc_id| vectors.set(doc_id, None));
        settle(&mut vectors);
        assert!(vectors.bytes() < linked / 4, "{} bytes", vectors.bytes());
        // Vectors added afterwards are found too, since the graph has a new entry point.
        wanted.iter().for_each(|doc_id| vectors.set(doc_id, Some(make())));
        settle(&mut vectors);
        check(&vectors, &wanted, "re-added");
        // A slice ends early if the filter is expensive.
        let (hnsw_target, filter_calls) =
            (HnswTarget::nearest(&targets[0], 10, Some(40)), Cell::new(0));
        let accepts = |_| {
            filter_calls.set(filter_calls.get() + 1);
            (99_999, true)
        };
        let mut search = vectors.start_search(&hnsw_target, &wanted).expect("a graph");
        vectors.continue_search(&mut search, &hnsw_target, accepts, 99_999);
        assert!((1..50).contains(&filter_calls.get()), "{filter_calls:?}");
        // A range search finds nearly all vectors within a radius that excludes most.
        let (mut found, mut all) = (0, 0);
        for target in &targets {
            let is_near = |doc_id: &u32| {
                let vector = vectors.get(*doc_id).expect("a vector");
                vectors.params.distance(target, vector) <= 0.1
            };
            let (candidates, used_graph) =
                run_graph_search(&vectors, &HnswTarget::within(target, 0.1), &wanted);
            assert!(used_graph && candidates.len() < wanted.len() / 2);
            found += candidates.iter().filter(is_near).count();
            all += wanted.iter().filter(is_near).count();
        }
        assert!(found * 100 > all * 97, "{found} of {all}");
    }
}

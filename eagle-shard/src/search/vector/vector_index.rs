//! The vector index of one field: vectors by doc ID (a document's number in its index) and, for
//! `HNSW`, their graph.
//!
//! ```text
//!  HSET ─▶ pending ─▶ linked ─▶ deleted ─▶ free          ─▶ in the background, in small steps
//!             └── exact ─┴─ through the graph ────▶ a search finds the nearest of both
//! ```
//!
//! A write only adds its vector to the pending set. So it is searchable at once, and no client
//! waits until it is *linked*: inserted into the graph.
//!
//! Each vector of a document is a node. Equal or almost equal vectors would link only to each
//! other, and trap every search that comes by. So only the first is linked, and *represents* the
//! others, its *duplicates*. It stays in the graph as long as it has any.

mod persistence;
mod search;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, iter};

use roaring::RoaringBitmap;

pub(crate) use self::search::{HnswOutcome, HnswSearch, HnswTarget};
use super::{
    distance::{FloatVector, VectorParams},
    hnsw::{GraphRepair, LAYERS_MAX, NodeDistance, NodeInsertion, repair_links},
    quantization::QuantizedVectors,
};

/// The number of vectors from which a graph is built. With fewer, brute force is faster.
const GRAPH_VECTORS_MIN: u64 = 1000;
/// Nodes per block. A list that grows by blocks is never copied.
const NODES_PER_BLOCK: usize = 1024;
/// The dimension from which the graph uses quantized vectors. Below it, they save little.
const QUANTIZE_DIMENSIONS_MIN: usize = 64;
/// Stands for no document and no node.
const NONE: u32 = u32::MAX;
/// The approximate memory of a node, besides its vector and links.
const NODE_BYTES: usize = size_of::<VectorNode>() + 16;
/// A vector is a duplicate if its squared distance from another is at most this fraction of the
/// squared radius of its neighborhood.
const DUPLICATE_DISTANCE_RATIO: f64 = 1e-4;
/// The number of slots in the cache of recently linked nodes.
const RECENT_NODES: usize = 256;
/// The fixed cost of a distance computation, in work units (comparisons of numbers).
const DISTANCE_WORK: usize = 40;
/// The graph is repaired when about one in this many nodes is deleted.
const REPAIR_DIVISOR: usize = 10;
/// The number of nodes that are repaired after each insertion.
const REPAIRS_PER_INSERT: usize = 8;

/// A vector and its links.
#[derive(Debug)]
struct VectorNode {
    vector: FloatVector,
    /// [`NONE`] if the document no longer has this vector.
    doc_id: u32,
    /// The document's next node.
    next: u32,
    /// The node of which this is a duplicate.
    representative: u32,
    has_duplicates: bool,
    /// The links of each layer. A node without layers was never linked, so nothing leads to it.
    layers: Vec<Vec<u32>>,
}

impl VectorNode {
    fn new(vector: FloatVector, doc_id: u32, next: u32) -> Self {
        let layers = Vec::new();
        Self { vector, doc_id, next, representative: NONE, has_duplicates: false, layers }
    }

    fn live_doc(&self) -> Option<u32> {
        Some(self.doc_id).filter(|doc_id| *doc_id != NONE)
    }
}

/// The duplicates of a node, and their documents.
#[derive(Debug, Default)]
struct DuplicateVectors {
    nodes: RoaringBitmap,
    docs: RoaringBitmap,
}

/// The vector index of a field.
#[derive(Debug)]
pub(crate) struct VectorIndex {
    params: VectorParams,
    nodes: Vec<Vec<VectorNode>>,
    /// The vectors at one byte per dimension (*codes*), for approximate distances in the graph.
    quantized: Option<QuantizedVectors>,
    free: Vec<u32>,
    /// The first node of each document.
    doc_nodes: Vec<u32>,
    /// The number of documents with vectors, and of their vectors.
    doc_count: usize,
    vector_count: usize,
    /// Nodes that are not linked yet, and their documents.
    pending: RoaringBitmap,
    pending_docs: RoaringBitmap,
    /// By representative.
    duplicates: BTreeMap<u32, DuplicateVectors>,
    /// Linked nodes by the hash of their vector. It finds frequent duplicates without a search,
    /// which fails for a vector that is not nearest to itself, such as the zero vector.
    recent_nodes: Vec<u32>,
    /// The entry point: a node of the highest layer.
    entry_point: Option<u32>,
    /// Nodes that were deleted since the last repair started.
    deleted: Vec<u32>,
    insertion: Option<NodeInsertion>,
    /// A *repair* is a pass over all nodes that replaces their links to deleted nodes.
    repair: Option<GraphRepair>,
    /// The number of nodes to repair before the next insertion.
    repair_quota: usize,
    /// Increases when nodes are freed, which makes running searches restart.
    generation: u64,
    rng: fastrand::Rng,
    /// The approximate memory of the nodes in use.
    bytes: usize,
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
            doc_count: 0,
            vector_count: 0,
            pending: RoaringBitmap::new(),
            pending_docs: RoaringBitmap::new(),
            duplicates: BTreeMap::new(),
            recent_nodes: Vec::new(),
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

    fn node_count(&self) -> usize {
        self.nodes.last().map_or(0, |last| (self.nodes.len() - 1) * NODES_PER_BLOCK + last.len())
    }

    fn nodes_of(&self, doc_id: u32) -> impl Iterator<Item = u32> {
        let some = |node: u32| (node != NONE).then_some(node);
        let first = self.doc_nodes.get(doc_id as usize).copied().and_then(some);
        iter::successors(first, move |node| some(self.node(*node).next))
    }

    /// The document of a node, and those of its duplicates.
    fn docs_of(&self, node: u32) -> impl Iterator<Item = u32> {
        let entry = self.node(node);
        let duplicates = entry.has_duplicates.then(|| self.duplicates.get(&node)).flatten();
        entry.live_doc().into_iter().chain(duplicates.into_iter().flat_map(|found| &found.docs))
    }

    /// The exact distance from the nearest vector of a document. `None` if it has none.
    pub(crate) fn distance(&self, doc_id: u32, target: &FloatVector) -> Option<f64> {
        let distance = |node| self.params.distance(target, &self.node(node).vector);
        self.nodes_of(doc_id).map(distance).reduce(f64::min)
    }

    /// Replaces the vectors of a document.
    pub(crate) fn set(&mut self, doc_id: u32, vectors: impl IntoIterator<Item = FloatVector>) {
        let first = self.doc_nodes.get_mut(doc_id as usize);
        let mut node = first.map_or(NONE, |first| std::mem::replace(first, NONE));
        self.doc_count -= usize::from(node != NONE);
        self.pending_docs.remove(doc_id);
        while node != NONE {
            let next = self.node(node).next;
            self.remove_from_document(node);
            node = next;
        }
        for vector in vectors {
            let code = self.quantized.as_mut().map(|codes| codes.quantize_new(&vector));
            self.bytes += self.node_bytes() + vector.bytes();
            let entry = VectorNode::new(vector, doc_id, NONE);
            let node = match self.free.pop() {
                Some(node) => {
                    *self.node_mut(node) = entry;
                    node
                }
                None => self.push_node(entry),
            };
            self.add_to_document(node);
            if let (Some(codes), Some(code)) = (&mut self.quantized, code) {
                codes.set(node, &code);
            }
            if self.params.has_graph() {
                self.mark_pending(node);
            }
        }
    }

    fn push_node(&mut self, entry: VectorNode) -> u32 {
        if self.nodes.last().is_none_or(|block| block.len() == NODES_PER_BLOCK) {
            self.nodes.push(Vec::with_capacity(NODES_PER_BLOCK));
        }
        self.nodes.last_mut().expect("a block").push(entry);
        (self.node_count() - 1) as u32
    }

    /// Adds a node to the list of its document.
    fn add_to_document(&mut self, node: u32) {
        let at = self.node(node).doc_id as usize;
        if at >= self.doc_nodes.len() {
            self.doc_nodes.resize(at + 1, NONE);
        }
        let next = std::mem::replace(&mut self.doc_nodes[at], node);
        self.node_mut(node).next = next;
        self.doc_count += usize::from(next == NONE);
        self.vector_count += 1;
    }

    /// Takes a node from its document, which loses all its nodes.
    fn remove_from_document(&mut self, node: u32) {
        self.vector_count -= 1;
        self.pending.remove(node);
        let entry = self.node_mut(node);
        let doc_id = std::mem::replace(&mut entry.doc_id, NONE);
        let representative = std::mem::replace(&mut entry.representative, NONE);
        self.delete_if_unused(node);
        let Some(duplicates) = self.duplicates.get_mut(&representative) else { return };
        duplicates.nodes.remove(node);
        duplicates.docs.remove(doc_id);
        if duplicates.nodes.is_empty() {
            self.duplicates.remove(&representative);
            self.node_mut(representative).has_duplicates = false;
            self.delete_if_unused(representative);
        }
    }

    /// Deletes a node that has neither a document nor duplicates. It is freed at once, unless links
    /// may lead to it.
    fn delete_if_unused(&mut self, node: u32) {
        if self.is_live(node) {
            return;
        }
        if self.layer_count(node) == 0 {
            return self.free(node);
        }
        if self.quantized.is_some() {
            // A deleted node that searches still traverse only needs its quantized vector.
            self.bytes -= std::mem::take(&mut self.node_mut(node).vector).bytes();
        }
        self.deleted.push(node);
    }

    /// Makes a node available for reuse.
    fn free(&mut self, node: u32) {
        let empty = VectorNode::new(FloatVector::default(), NONE, NONE);
        let old = std::mem::replace(self.node_mut(node), empty);
        self.bytes -= self.node_bytes() + old.vector.bytes() + self.link_bytes(old.layers.len());
        self.free.push(node);
    }

    fn mark_pending(&mut self, node: u32) {
        self.pending.insert(node);
        self.pending_docs.insert(self.node(node).doc_id);
    }

    fn clear_pending(&mut self, node: u32) {
        self.pending.remove(node);
        let doc_id = self.node(node).doc_id;
        if !self.nodes_of(doc_id).any(|other| self.pending.contains(other)) {
            self.pending_docs.remove(doc_id);
        }
    }

    /// Makes a node that no link leads to a duplicate of a linked one.
    fn add_duplicate(&mut self, node: u32, representative: u32) {
        let entry = self.node_mut(node);
        entry.representative = representative;
        let (doc_id, layers) = (entry.doc_id, std::mem::take(&mut entry.layers));
        self.bytes -= self.link_bytes(layers.len());
        self.node_mut(representative).has_duplicates = true;
        let duplicates = self.duplicates.entry(representative).or_default();
        duplicates.nodes.insert(node);
        duplicates.docs.insert(doc_id);
    }

    /// Returns whether a node became a duplicate of one of its neighbors.
    pub(super) fn try_add_duplicate(&mut self, node: u32, neighbors: &[NodeDistance]) -> bool {
        let found = self.find_representative(node, neighbors);
        found.map(|representative| self.add_duplicate(node, representative)).is_some()
    }

    /// The neighbor of which a node is a duplicate. `neighbors` are live, and sorted by distance.
    fn find_representative(&self, node: u32, neighbors: &[NodeDistance]) -> Option<u32> {
        // By inner product, a vector need not be nearest to itself.
        let own = self.node_distance(node, node);
        let gap = |near: &&NodeDistance| (near.distance - own).abs();
        let closest = neighbors.iter().min_by(|one, other| gap(one).total_cmp(&gap(other)))?.node;
        let squared = |other| self.node(node).vector.squared_distance(&self.node(other).vector);
        let radius = squared(neighbors.last()?.node);
        let is_duplicate = squared(closest) <= DUPLICATE_DISTANCE_RATIO * radius;
        (is_duplicate && radius.is_finite() && !self.pending.contains(closest)).then_some(closest)
    }

    /// A recently linked node with the same vector. Otherwise this node is remembered.
    fn find_equal_node(&mut self, node: u32) -> Option<u32> {
        self.recent_nodes.resize(RECENT_NODES, NONE);
        let slot = self.node(node).vector.fingerprint() as usize % RECENT_NODES;
        let recent = self.recent_nodes[slot];
        if recent != NONE && self.is_live(recent) && !self.pending.contains(recent) {
            let entry = self.node(recent);
            if entry.vector == self.node(node).vector {
                return Some(if entry.layers.is_empty() { entry.representative } else { recent });
            }
            if entry.has_duplicates {
                return None;
            }
        }
        self.recent_nodes[slot] = node;
        None
    }

    /// The approximate memory of the index.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The memory of a node in use, besides its exact vector and links.
    fn node_bytes(&self) -> usize {
        NODE_BYTES + self.quantized.as_ref().map_or(0, QuantizedVectors::bytes_per_code)
    }

    /// The number of vectors that are not in the graph yet.
    pub(crate) fn pending_count(&self) -> u64 {
        self.pending.len()
    }

    pub(crate) fn node_distance(&self, one: u32, other: u32) -> f32 {
        match &self.quantized {
            Some(codes) => codes.node_distance(one, other),
            None => self.params.distance(&self.node(one).vector, &self.node(other).vector) as f32,
        }
    }

    /// Prefetches a node that will be compared soon.
    pub(crate) fn prefetch(&self, node: u32) {
        if let Some(codes) = &self.quantized {
            codes.prefetch(node);
        }
    }

    /// Whether a node stands for any document.
    pub(crate) fn is_live(&self, node: u32) -> bool {
        let entry = self.node(node);
        entry.doc_id != NONE || entry.has_duplicates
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
        let links = 4 * self.prune_threshold(1);
        layers * (size_of::<Vec<u32>>() + links) + layers.min(1) * links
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
        (0..count).for_each(|_| drop(self.duplicates.pop_first()));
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
            } else if let Some(node) = self.pending.min() {
                done += distance_cost;
                self.start_insertion(node);
            } else {
                self.start_repair();
            }
        }
        done
    }

    fn start_insertion(&mut self, node: u32) {
        self.repair_quota = REPAIRS_PER_INSERT;
        if self.repair.is_none() && self.needs_repair() {
            self.start_repair();
        }
        // Links may lead to a node that was linked before, so it cannot become a duplicate.
        let old = self.layer_count(node);
        if old == 0
            && let Some(equal) = self.find_equal_node(node)
        {
            self.add_duplicate(node, equal);
            return self.clear_pending(node);
        }
        let level_factor = (self.links_max(1) as f64).ln().recip();
        let layers = 1 + (-(1.0 - self.rng.f64()).ln() * level_factor) as usize;
        let layers = layers.min(LAYERS_MAX);
        self.bytes = self.bytes + self.link_bytes(layers) - self.link_bytes(old);
        self.node_mut(node).layers = vec![Vec::new(); layers];
        match self.entry_point {
            Some(entry) => {
                let from = NodeDistance { distance: self.node_distance(node, entry), node: entry };
                let highest = self.layer_count(entry).max(1) - 1;
                let insertion =
                    NodeInsertion::new(node, layers - 1, from, highest, self.ef_construction());
                self.insertion = Some(insertion.may_be_duplicate(old == 0));
            }
            None => self.finish_insertion(node),
        }
    }

    fn finish_insertion(&mut self, node: u32) {
        self.clear_pending(node);
        if self.node(node).representative != NONE {
            return;
        }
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
        if node as usize >= self.node_count() {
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
                self.relink(node);
            }
        }
        repair.to_free.into_iter().for_each(|node| self.free(node));
        self.generation += 1;
    }

    /// Makes a live node that has lost its links pending again, and its duplicates too.
    fn relink(&mut self, node: u32) {
        self.node_mut(node).has_duplicates = false;
        for duplicate in self.duplicates.remove(&node).unwrap_or_default().nodes {
            self.node_mut(duplicate).representative = NONE;
            self.mark_pending(duplicate);
        }
        if self.is_live(node) { self.mark_pending(node) } else { self.delete_if_unused(node) }
    }
}

//! An HNSW graph of the vectors of documents, which are identified by numbers (*doc IDs*). It has
//! only nodes and links: its owner has the vectors ([`NodeVectors`]).
//!
//! ```text
//!  HSET ─▶ pending ─▶ linked ─▶ deleted ─▶ free          ─▶ in the background, in small steps
//!             └── exact ─┴─ through the graph ────▶ a search finds the nearest of both
//! ```
//!
//! A write only adds its vector to the pending set. So it is searchable at once, before it is
//! *linked*: inserted into the graph.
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

pub(super) use self::search::GraphSearch;
pub(crate) use self::search::HnswOutcome;
use super::{
    hnsw::{GraphRepair, LAYERS_MAX, NodeDistance, NodeInsertion, repair_links},
    rows::{LinkTable, ROWS_PER_BLOCK, RowBlocks},
};

/// The number of vectors from which a graph is built. With fewer, brute force is faster.
pub(super) const GRAPH_VECTORS_MIN: u64 = 1000;
/// Stands for no document and no node.
const NONE: u32 = u32::MAX;
/// The approximate memory of a node, besides its vector and links.
const NODE_BYTES: usize = size_of::<VectorNode>() + size_of::<u32>();
/// A vector is a duplicate if its squared distance from another is at most this fraction of the
/// squared radius of its neighborhood.
const DUPLICATE_DISTANCE_RATIO: f32 = 1e-4;
/// The same for codes, whose rounding alone may exceed that.
const DUPLICATE_CODE_RATIO: f32 = 1e-3;
/// The number of slots in the cache of recently linked nodes.
const RECENT_NODES: usize = 256;
/// The fixed cost of a distance computation, in work units (comparisons of numbers).
pub(super) const DISTANCE_WORK: usize = 40;
/// The graph is repaired when about one in this many nodes is deleted.
const REPAIR_DIVISOR: usize = 10;
/// The number of nodes that are repaired after each insertion.
const REPAIRS_PER_INSERT: usize = 8;

/// Access to the vectors of a graph's nodes. A node needs its vector until it is freed.
pub(super) trait NodeVectors: Copy {
    type Vector: Copy + PartialEq;

    fn get(self, node: u32) -> Self::Vector;

    /// It is never NaN.
    fn distance(self, one: Self::Vector, other: Self::Vector) -> f32;

    /// Prefetches a vector that will be compared soon.
    fn prefetch(vector: Self::Vector);

    /// A hash of a vector.
    fn fingerprint(vector: Self::Vector) -> u64;

    /// The cost of a distance, in work units.
    fn distance_work(self) -> usize;

    /// Whether they are *codes*, which only approximate the owner's vectors.
    fn are_codes(self) -> bool {
        false
    }

    #[inline]
    fn measure(self, from: Self::Vector, node: u32) -> NodeDistance {
        NodeDistance::new(self.distance(from, self.get(node)), node)
    }
}

/// One vector of a document.
#[derive(Clone, Copy, Debug)]
struct VectorNode {
    /// [`NONE`] if the document no longer has this vector.
    doc_id: u32,
    /// The document's next node.
    next: u32,
    /// The node of which this is a duplicate.
    representative: u32,
    has_duplicates: bool,
    /// A node without layers was never linked, so nothing leads to it.
    layers: u8,
}

impl Default for VectorNode {
    fn default() -> Self {
        Self { doc_id: NONE, next: NONE, representative: NONE, has_duplicates: false, layers: 0 }
    }
}

impl VectorNode {
    fn live_doc(&self) -> Option<u32> {
        Some(self.doc_id).filter(|doc_id| *doc_id != NONE)
    }
}

/// The duplicates of a node, and their documents.
#[derive(Clone, Debug, Default)]
struct DuplicateVectors {
    nodes: RoaringBitmap,
    docs: RoaringBitmap,
}

#[derive(Debug)]
pub(super) struct VectorGraph {
    /// `M`: the number of links that a new node gets in each layer.
    pub(super) degree: usize,
    /// The number of candidates from which those are selected.
    pub(super) ef_construction: usize,
    nodes: RowBlocks<VectorNode>,
    pub(super) node_count: u32,
    pub(super) links: LinkTable,
    free: Vec<u32>,
    /// Nodes whose vectors the owner has yet to drop. Then they are free.
    freed: Vec<u32>,
    /// The first node of each document.
    doc_nodes: Vec<u32>,
    /// The number of documents with vectors, and of their vectors.
    pub(super) doc_count: usize,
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
    pub(super) entry_point: Option<u32>,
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
    /// The memory of the links of the nodes in use.
    link_bytes: usize,
}

/// The number of links above which they are pruned. Pruning is slow, so a node may exceed the
/// maximum a little.
pub(super) fn prune_threshold(links_max: usize) -> usize {
    links_max + links_max / 4
}

impl VectorGraph {
    pub(super) fn new(degree: usize, ef_construction: usize) -> Self {
        let degree = degree.clamp(2, 512);
        Self {
            degree,
            ef_construction,
            nodes: RowBlocks::new(1),
            node_count: 0,
            links: LinkTable::new([2 * degree, degree].map(|max| prune_threshold(max) + 1)),
            free: Vec::new(),
            freed: Vec::new(),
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
            link_bytes: 0,
        }
    }

    #[inline]
    fn node(&self, node: u32) -> &VectorNode {
        &self.nodes.row(node)[0]
    }

    fn node_mut(&mut self, node: u32) -> &mut VectorNode {
        &mut self.nodes.row_mut(node)[0]
    }

    pub(super) fn nodes_of(&self, doc_id: u32) -> impl Iterator<Item = u32> {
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

    /// Removes the vectors of a document.
    pub(super) fn remove(&mut self, doc_id: u32) {
        let first = self.doc_nodes.get_mut(doc_id as usize);
        let mut node = first.map_or(NONE, |first| std::mem::replace(first, NONE));
        self.doc_count -= usize::from(node != NONE);
        self.pending_docs.remove(doc_id);
        while node != NONE {
            let next = self.node(node).next;
            self.remove_from_document(node);
            node = next;
        }
    }

    /// The node that will be added next.
    pub(super) fn next_node(&self) -> u32 {
        self.free.last().copied().unwrap_or(self.node_count)
    }

    /// Adds a node for a vector of a document. It is linked only once it is marked as pending.
    pub(super) fn add(&mut self, doc_id: u32) -> u32 {
        let node = self.free.pop().unwrap_or(self.node_count);
        self.node_count = self.node_count.max(node + 1);
        self.add_to_document(node, doc_id);
        node
    }

    /// Makes the nodes that were freed since the last call available for reuse, and returns them.
    pub(super) fn take_freed(&mut self) -> Vec<u32> {
        self.free.extend(&self.freed);
        std::mem::take(&mut self.freed)
    }

    fn add_to_document(&mut self, node: u32, doc_id: u32) {
        self.node_mut(node).doc_id = doc_id;
        let at = doc_id as usize;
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
        self.deleted.push(node);
    }

    fn free(&mut self, node: u32) {
        self.set_layers(node, 0);
        *self.node_mut(node) = VectorNode::default();
        self.freed.push(node);
    }

    /// Gives a node so many layers, without links.
    fn set_layers(&mut self, node: u32, layers: usize) {
        let old = usize::from(std::mem::replace(&mut self.node_mut(node).layers, layers as u8));
        if old + layers > 0 {
            self.links.reset(node, layers);
            self.link_bytes += self.links.node_bytes(layers);
            self.link_bytes -= self.links.node_bytes(old);
        }
    }

    pub(super) fn mark_pending(&mut self, node: u32) {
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
        let doc_id = entry.doc_id;
        self.set_layers(node, 0);
        self.node_mut(representative).has_duplicates = true;
        let duplicates = self.duplicates.entry(representative).or_default();
        duplicates.nodes.insert(node);
        duplicates.docs.insert(doc_id);
    }

    /// Returns whether a node became a duplicate of one of its neighbors.
    pub(super) fn try_add_duplicate(
        &mut self,
        vectors: impl NodeVectors,
        node: u32,
        neighbors: &[NodeDistance],
    ) -> bool {
        let found = self.find_representative(vectors, node, neighbors);
        found.map(|representative| self.add_duplicate(node, representative)).is_some()
    }

    /// The neighbor of which a node is a duplicate. `neighbors` are live, and sorted by distance.
    fn find_representative(
        &self,
        vectors: impl NodeVectors,
        node: u32,
        neighbors: &[NodeDistance],
    ) -> Option<u32> {
        // By inner product, a vector need not be nearest to itself.
        let to_itself = |node| vectors.measure(vectors.get(node), node).distance();
        let own = to_itself(node);
        let gap = |near: &&NodeDistance| (near.distance() - own).abs();
        let closest = neighbors.iter().min_by(|one, other| gap(one).total_cmp(&gap(other)))?;
        // For each metric, this is proportional to the squared Euclidean distance.
        let squared = |other: &NodeDistance| 2.0 * other.distance() - own - to_itself(other.node());
        let radius = squared(neighbors.last()?);
        let ratio =
            if vectors.are_codes() { DUPLICATE_CODE_RATIO } else { DUPLICATE_DISTANCE_RATIO };
        let is_duplicate = squared(closest) <= ratio * radius;
        (is_duplicate && radius.is_finite() && !self.pending.contains(closest.node()))
            .then_some(closest.node())
    }

    /// A recently linked node with the same vector. Otherwise this node is remembered.
    fn find_equal_node<V: NodeVectors>(&mut self, vectors: V, node: u32) -> Option<u32> {
        self.recent_nodes.resize(RECENT_NODES, NONE);
        let slot = V::fingerprint(vectors.get(node)) as usize % RECENT_NODES;
        let recent = self.recent_nodes[slot];
        if recent != NONE && self.is_live(recent) && !self.pending.contains(recent) {
            let entry = self.node(recent);
            if vectors.get(recent) == vectors.get(node) {
                return Some(if entry.layers == 0 { entry.representative } else { recent });
            }
            if entry.has_duplicates {
                return None;
            }
        }
        self.recent_nodes[slot] = node;
        None
    }

    /// Its memory, with that of the free nodes.
    pub(super) fn bytes(&self) -> usize {
        let lists = self.doc_nodes.len() + self.free.len() + self.deleted.len();
        self.nodes.bytes() + self.links.bytes() + lists * size_of::<u32>()
    }

    /// The memory of the nodes in use, if each has a vector of this size.
    pub(super) fn used_bytes(&self, vector_bytes: usize) -> usize {
        (self.node_count as usize - self.free.len()) * (NODE_BYTES + vector_bytes) + self.link_bytes
    }

    /// The number of vectors that are not in the graph yet.
    pub(super) fn pending_count(&self) -> u64 {
        self.pending.len()
    }

    /// Whether a node stands for any document.
    #[inline]
    pub(super) fn is_live(&self, node: u32) -> bool {
        let entry = self.node(node);
        entry.doc_id != NONE || entry.has_duplicates
    }

    pub(super) fn layer_count(&self, node: u32) -> usize {
        self.node(node).layers.into()
    }

    /// The maximum number of links of a node in a layer: `M`, or twice that in the lowest.
    pub(super) fn links_max(&self, layer: usize) -> usize {
        if layer == 0 { 2 * self.degree } else { self.degree }
    }

    /// Frees a block of nodes of a dropped graph. Returns whether more remain.
    pub(super) fn free_block(&mut self) -> bool {
        (0..ROWS_PER_BLOCK).for_each(|_| drop(self.duplicates.pop_first()));
        self.nodes.free_block() | self.links.free_block()
    }

    /// Whether there is anything to insert or repair.
    pub(super) fn has_work(&self) -> bool {
        self.insertion.is_some()
            || self.repair.is_some()
            || !self.pending.is_empty()
                && (self.entry_point.is_some() || self.pending.len() > GRAPH_VECTORS_MIN)
            || self.needs_repair()
    }

    fn needs_repair(&self) -> bool {
        self.deleted.len()
            > (self.node_count as usize).max(GRAPH_VECTORS_MIN as usize) / REPAIR_DIVISOR
    }

    /// Inserts vectors and repairs the graph for about `work` work units. Returns the work done.
    pub(super) fn maintain(&mut self, vectors: impl NodeVectors, work: usize) -> usize {
        let (distance_cost, mut done) = (vectors.distance_work(), 0);
        while done < work && self.has_work() {
            done += DISTANCE_WORK;
            if let Some(mut insertion) = self.insertion.take() {
                while self.is_live(insertion.node) {
                    let Some(compared) = insertion.step(self, vectors) else {
                        self.finish_insertion(insertion.node);
                        break;
                    };
                    done += DISTANCE_WORK + compared * distance_cost;
                    if done >= work {
                        self.insertion = Some(insertion);
                        break;
                    }
                }
            } else if self.repair.is_some() && (self.repair_quota > 0 || self.pending.is_empty()) {
                done += self.repair_next(vectors) * distance_cost;
            } else if let Some(node) = self.pending.min() {
                done += distance_cost;
                self.start_insertion(vectors, node);
            } else {
                self.start_repair();
            }
        }
        done
    }

    fn start_insertion(&mut self, vectors: impl NodeVectors, node: u32) {
        self.repair_quota = REPAIRS_PER_INSERT;
        if self.repair.is_none() && self.needs_repair() {
            self.start_repair();
        }
        // Links may lead to a node that was linked before, so it cannot become a duplicate.
        let old = self.layer_count(node);
        if old == 0
            && let Some(equal) = self.find_equal_node(vectors, node)
        {
            self.add_duplicate(node, equal);
            return self.clear_pending(node);
        }
        let level_factor = (self.degree as f64).ln().recip();
        let layers = 1 + (-(1.0 - self.rng.f64()).ln() * level_factor) as usize;
        let layers = layers.min(LAYERS_MAX);
        self.set_layers(node, layers);
        match self.entry_point {
            Some(entry) => {
                let from = vectors.measure(vectors.get(node), entry);
                self.insertion = Some(NodeInsertion::new(self, node, from, old == 0));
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
        let is_alone = self.links.get(node, 0).is_empty();
        if is_alone
            || self.entry_point.is_none_or(|entry| self.layer_count(entry) < self.layer_count(node))
        {
            self.entry_point = Some(node);
        }
    }

    pub(super) fn start_repair(&mut self) {
        if self.deleted.is_empty() {
            return;
        }
        let to_free = std::mem::take(&mut self.deleted);
        // The entry point stays until another is found.
        let (kept, to_free) = to_free.into_iter().partition(|node| Some(*node) == self.entry_point);
        self.deleted = kept;
        self.repair = Some(GraphRepair { to_free, ..GraphRepair::default() });
    }

    /// Repairs the next node. Returns the number of distances computed.
    fn repair_next(&mut self, vectors: impl NodeVectors) -> usize {
        self.repair_quota = self.repair_quota.saturating_sub(1);
        let Some(mut repair) = self.repair.take() else { return 0 };
        let node = repair.next;
        if node >= self.node_count {
            self.finish_repair(repair);
            return 0;
        }
        repair.next += 1;
        let compared = repair_links(self, vectors, node, &mut repair.seen);
        if self.is_live(node) && self.layer_count(node) > 0 {
            if self.links.get(node, 0).is_empty() {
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
        let is_good = |node: &u32| self.is_live(*node) && !self.links.get(*node, 0).is_empty();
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
    pub(super) fn relink(&mut self, node: u32) {
        self.node_mut(node).has_duplicates = false;
        for duplicate in self.duplicates.remove(&node).unwrap_or_default().nodes {
            self.node_mut(duplicate).representative = NONE;
            self.mark_pending(duplicate);
        }
        if self.is_live(node) { self.mark_pending(node) } else { self.delete_if_unused(node) }
    }
}

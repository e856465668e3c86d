//! The HNSW graph algorithms: layer search, neighbor selection, insertion and repair.
//!
//! ```text
//!  layer 2   a ──────────── f            few vectors, far from each other
//!  layer 1   a ──── c ───── f ─── h      a search descends from the nearest node
//!  layer 0   a ─ b ─ c ─ d ─ f ─ g ─ h   all vectors
//! ```
//!
//! Inserting a vector takes thousands of distance computations. So each algorithm here runs in
//! steps, and the graph may change between two of them.
//!
//! A deleted node stays as a *waypoint*, which searches traverse but do not return, until the links
//! around it are repaired ([`GraphRepair`]). Invariant: every link leads to a node that still has
//! its vector.
//!
//! A *node* is one vector, and `VectorIndex` stores the nodes and their links. A node is *live* if
//! it stands for any document. A *duplicate* is a node that is almost equal to a linked one: it
//! gets no links, and is found through that node.

use std::{
    cmp::{Ordering, Reverse},
    collections::BinaryHeap,
    mem::take,
    vec,
};

use ahash::AHashSet;
use smallvec::SmallVec;

use super::vector_index::VectorIndex;

/// The maximum number of layers.
pub(super) const LAYERS_MAX: usize = 16;
/// The maximum number of deleted nodes that repair traverses to find new neighbors.
const WAYPOINTS_MAX: usize = 256;

/// The number of vectors that are prefetched ahead.
const PREFETCH_AHEAD: usize = 3;
/// The maximum number of candidates that repair tries per missing link.
const CANDIDATES_PER_LINK: usize = 4;

/// A node and its distance.
#[derive(Clone, Copy, Debug)]
pub(super) struct NodeDistance {
    pub(super) distance: f32,
    pub(super) node: u32,
}

impl Ord for NodeDistance {
    fn cmp(&self, other: &Self) -> Ordering {
        self.distance.total_cmp(&other.distance).then(self.node.cmp(&other.node))
    }
}

impl PartialOrd for NodeDistance {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for NodeDistance {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for NodeDistance {}

/// A best-first search of one layer.
#[derive(Debug)]
pub(super) struct LayerSearch {
    pub(super) layer: usize,
    /// The number of nearest nodes to keep (`ef`).
    ef: usize,
    /// All nodes within this distance are kept too.
    radius: f32,
    frontier: BinaryHeap<Reverse<NodeDistance>>,
    best: BinaryHeap<NodeDistance>,
    seen: AHashSet<u32>,
}

impl LayerSearch {
    pub(super) fn new(layer: usize, ef: usize) -> Self {
        let (frontier, best, seen) = Default::default();
        Self { layer, ef, radius: f32::NEG_INFINITY, frontier, best, seen }
    }

    /// Makes the search also keep all nodes within a radius.
    pub(super) fn with_radius(self, radius: f32) -> Self {
        Self { radius, ..self }
    }

    /// Compares a node with the worst result. `None` if the node would be kept anyway.
    fn compare(&self, candidate: NodeDistance) -> Option<Ordering> {
        let is_wanted = self.best.len() < self.ef || candidate.distance <= self.radius;
        let worst = self.best.peek().filter(|_| !is_wanted)?;
        Some(candidate.cmp(worst))
    }

    /// Visits a node. It becomes a result only if `accepts` is true, but may be expanded in any
    /// case.
    pub(super) fn visit(&mut self, candidate: NodeDistance, accepts: impl FnOnce() -> bool) {
        if self.compare(candidate).is_some_and(Ordering::is_ge) {
            return;
        }
        self.frontier.push(Reverse(candidate));
        if accepts() {
            self.best.push(candidate);
            let has_worse = |worst: &NodeDistance| worst.distance > self.radius;
            if self.best.len() > self.ef && self.best.peek().is_some_and(has_worse) {
                self.best.pop();
            }
        }
    }

    /// Takes the next node to expand. `None` if the search is finished.
    fn next(&mut self) -> Option<u32> {
        let Reverse(next) = self.frontier.pop()?;
        (!self.compare(next).is_some_and(Ordering::is_gt)).then_some(next.node)
    }

    /// Expands one node. Returns the number of distances computed, or `None` if the search is
    /// finished.
    pub(super) fn step(
        &mut self,
        vectors: &VectorIndex,
        distance: impl Fn(u32) -> f32,
        accepts: impl Fn(u32) -> bool,
    ) -> Option<usize> {
        let next = self.next()?;
        let links = vectors.links(next, self.layer).iter().copied();
        let new: SmallVec<[u32; 64]> = links.filter(|node| self.seen.insert(*node)).collect();
        new.iter().take(PREFETCH_AHEAD).for_each(|node| vectors.prefetch(*node));
        for (at, node) in new.iter().copied().enumerate() {
            if let Some(later) = new.get(at + PREFETCH_AHEAD) {
                vectors.prefetch(*later);
            }
            self.visit(NodeDistance { distance: distance(node), node }, || accepts(node));
        }
        Some(new.len())
    }

    /// Adds an entry point.
    pub(super) fn add_entry_point(&mut self, candidate: NodeDistance, accepts: bool) {
        self.seen.insert(candidate.node);
        self.visit(candidate, || accepts);
    }

    /// The current results, in no order.
    pub(super) fn result_nodes(&self) -> impl Iterator<Item = u32> {
        self.best.iter().map(|candidate| candidate.node)
    }

    /// The distance of the worst result.
    pub(super) fn farthest_distance(&self) -> f32 {
        self.best.peek().map_or(f32::INFINITY, |worst| worst.distance)
    }

    /// Takes the results, nearest first.
    pub(super) fn take_results(&mut self) -> Vec<NodeDistance> {
        take(&mut self.best).into_sorted_vec()
    }
}

/// The HNSW neighbor selection heuristic: near nodes in different directions.
#[derive(Debug)]
pub(super) struct NeighborSelection {
    /// The remaining candidates, nearest first.
    remaining: vec::IntoIter<NodeDistance>,
    chosen: Vec<NodeDistance>,
    max: usize,
}

impl NeighborSelection {
    pub(super) fn new(mut candidates: Vec<NodeDistance>, max: usize) -> Self {
        candidates.sort_unstable();
        if candidates.len() <= max {
            return Self { remaining: Vec::new().into_iter(), chosen: candidates, max };
        }
        Self { remaining: candidates.into_iter(), chosen: Vec::with_capacity(max), max }
    }

    /// A selection that keeps these existing neighbors.
    fn with_existing(kept: &[u32], mut candidates: Vec<NodeDistance>, max: usize) -> Self {
        candidates.sort_unstable();
        candidates.truncate(CANDIDATES_PER_LINK * (max - kept.len()));
        let chosen = kept.iter().map(|node| NodeDistance { distance: 0.0, node: *node }).collect();
        Self { remaining: candidates.into_iter(), chosen, max }
    }

    /// Tests the next candidate. Returns the number of distances computed, or `None` if the
    /// selection is complete.
    pub(super) fn step(&mut self, vectors: &VectorIndex) -> Option<usize> {
        if self.chosen.len() >= self.max {
            return None;
        }
        let next = self.remaining.next()?;
        // A candidate that is nearer to a chosen neighbor than to this node is reachable through
        // it.
        let is_closer =
            |kept: &NodeDistance| vectors.node_distance(kept.node, next.node) < next.distance;
        match self.chosen.iter().position(is_closer) {
            Some(at) => Some(at + 1),
            None => {
                self.chosen.push(next);
                Some(self.chosen.len())
            }
        }
    }

    pub(super) fn nodes(&self) -> Vec<u32> {
        self.chosen.iter().map(|candidate| candidate.node).collect()
    }
}

/// The insertion of a node, layer by layer down to the lowest.
#[derive(Debug)]
pub(super) struct NodeInsertion {
    pub(super) node: u32,
    /// The highest layer of the node.
    top_layer: usize,
    /// The entry point for the next layer.
    entry_point: NodeDistance,
    /// No link leads to the node yet.
    may_be_duplicate: bool,
    stage: LinkStage,
}

#[derive(Debug)]
enum LinkStage {
    Search(LayerSearch),
    Select(usize, NeighborSelection),
    /// Adds the reverse links from its neighbors, and prunes a neighbor that then has too many.
    LinkBack(usize, Vec<u32>, Option<(u32, NeighborSelection)>),
}

impl NodeInsertion {
    /// Starts at the graph's entry point, `entry_point`, in the highest layer.
    pub(super) fn new(
        node: u32,
        top_layer: usize,
        entry_point: NodeDistance,
        highest: usize,
        ef_construction: usize,
    ) -> Self {
        let stage = LinkStage::Search(LayerSearch::new(highest, 1));
        let mut insertion = Self { node, top_layer, entry_point, may_be_duplicate: false, stage };
        insertion.search_layer(highest, ef_construction);
        insertion
    }

    /// Allows the node to become a duplicate of a neighbor instead of being linked.
    pub(super) fn may_be_duplicate(self, may_be_duplicate: bool) -> Self {
        Self { may_be_duplicate, ..self }
    }

    /// Starts the search of a layer. Above the node's own layers, it only looks for the nearest
    /// node.
    fn search_layer(&mut self, layer: usize, ef_construction: usize) {
        let mut search =
            LayerSearch::new(layer, if layer > self.top_layer { 1 } else { ef_construction });
        search.seen.insert(self.node);
        search.add_entry_point(self.entry_point, true);
        self.stage = LinkStage::Search(search);
    }

    /// Does one step. Returns the number of distances computed, or `None` if the node is linked.
    pub(super) fn step(&mut self, vectors: &mut VectorIndex) -> Option<usize> {
        let node = self.node;
        match &mut self.stage {
            LinkStage::Search(search) => {
                let is_above = search.layer > self.top_layer;
                let graph = &*vectors;
                let accepts = |other: u32| is_above || graph.is_live(other);
                if let Some(compared) =
                    search.step(graph, |other| graph.node_distance(node, other), accepts)
                {
                    return Some(compared);
                }
                let (layer, mut found) = (search.layer, search.take_results());
                self.entry_point = found.first().copied().unwrap_or(self.entry_point);
                if is_above {
                    self.search_layer(layer - 1, vectors.ef_construction());
                } else {
                    found.retain(|candidate| vectors.is_live(candidate.node));
                    if take(&mut self.may_be_duplicate) && vectors.try_add_duplicate(node, &found) {
                        return None;
                    }
                    // `links_max(1)` is `M`, the limit of layer 1. A new node gets no more links in
                    // any layer.
                    let selection = NeighborSelection::new(found, vectors.links_max(1));
                    self.stage = LinkStage::Select(layer, selection);
                }
                Some(0)
            }
            LinkStage::Select(layer, selection) => {
                if let Some(compared) = selection.step(vectors) {
                    return Some(compared);
                }
                let (layer, chosen) = (*layer, selection.nodes());
                vectors.set_links(node, layer, chosen.clone());
                self.stage = LinkStage::LinkBack(layer, chosen, None);
                Some(0)
            }
            LinkStage::LinkBack(layer, others, pruning) => {
                let layer = *layer;
                if let Some((other, selection)) = pruning {
                    if let Some(compared) = selection.step(vectors) {
                        return Some(compared);
                    }
                    vectors.set_links(*other, layer, selection.nodes());
                    *pruning = None;
                    return Some(0);
                }
                if let Some(other) = others.pop() {
                    let count = vectors.add_link(other, layer, node);
                    if count <= vectors.prune_threshold(layer) {
                        return Some(0);
                    }
                    let candidate = vectors.links(other, layer).iter();
                    let candidate = candidate.map(|to| NodeDistance {
                        distance: vectors.node_distance(other, *to),
                        node: *to,
                    });
                    let selection =
                        NeighborSelection::new(candidate.collect(), vectors.links_max(layer));
                    *pruning = Some((other, selection));
                    return Some(count);
                }
                if layer == 0 {
                    return None;
                }
                self.search_layer(layer - 1, vectors.ef_construction());
                Some(0)
            }
        }
    }
}

/// A pass over all nodes that replaces their links to deleted nodes. After it, no link leads to a
/// node that was deleted before it started.
#[derive(Debug)]
pub(super) struct GraphRepair {
    /// The next node.
    pub(super) next: u32,
    /// The deleted nodes that are freed at its end.
    pub(super) to_free: Vec<u32>,
    /// The live node with the most layers so far.
    pub(super) highest: Option<u32>,
    /// Nodes that have lost all neighbours.
    pub(super) isolated: Vec<u32>,
}

/// Repairs the links of a node. Returns the number of distances computed.
pub(super) fn repair_links(vectors: &mut VectorIndex, node: u32) -> usize {
    let mut compared = 0;
    for layer in 0..vectors.layer_count(node) {
        let links = vectors.links(node, layer);
        if links.iter().all(|link| vectors.is_live(*link)) {
            continue;
        }
        let is_live = |link: &u32| vectors.is_live(*link);
        let (kept, mut deleted): (Vec<u32>, Vec<u32>) = links.iter().copied().partition(is_live);
        let mut seen: AHashSet<u32> = links.iter().copied().chain([node]).collect();
        let (mut others, mut at, missing) = (Vec::new(), 0, deleted.len());
        // The neighbors of deleted nodes may all be deleted too.
        while at < deleted.len().min(WAYPOINTS_MAX) && (at < missing || others.is_empty()) {
            for link in vectors.links(deleted[at], layer) {
                if seen.insert(*link) {
                    let list = if is_live(link) { &mut others } else { &mut deleted };
                    list.push(*link);
                }
            }
            at += 1;
        }
        compared += others.len();
        let candidate = |other: &u32| NodeDistance {
            distance: vectors.node_distance(node, *other),
            node: *other,
        };
        let mut selection = NeighborSelection::with_existing(
            &kept,
            others.iter().map(candidate).collect(),
            links.len(),
        );
        while let Some(count) = selection.step(vectors) {
            compared += count;
        }
        let chosen = selection.nodes();
        vectors.set_links(node, layer, chosen);
    }
    compared
}

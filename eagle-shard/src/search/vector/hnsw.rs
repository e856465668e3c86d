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
//! A *node* is one vector, and `VectorGraph` stores the nodes and their links. A node is *live* if
//! it stands for any document. A *duplicate* is a node that is almost equal to a linked one: it
//! gets no links, and is found through that node.

use std::{cmp::Reverse, collections::BinaryHeap, mem::take, vec};

use smallvec::SmallVec;

use super::graph::{NodeVectors, VectorGraph, prune_threshold};

/// The maximum number of layers.
pub(super) const LAYERS_MAX: usize = 16;
/// The maximum number of deleted nodes that repair traverses to find new neighbors.
const WAYPOINTS_MAX: usize = 256;
/// More candidates for a node's neighbors do not improve the graph.
const EF_CONSTRUCTION_MAX: usize = 4096;

/// The number of vectors that are prefetched ahead.
const PREFETCH_AHEAD: usize = 3;
/// The maximum number of candidates that repair tries per missing link.
const CANDIDATES_PER_LINK: usize = 6;

/// A node and its distance, as one number that sorts by distance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct NodeDistance(i64);

/// Converts between the bits of a float and an integer that sorts as it does, in both directions.
#[inline]
fn flip_if_negative(bits: i32) -> i32 {
    bits ^ (bits >> 31 & i32::MAX)
}

impl NodeDistance {
    #[inline]
    pub(super) fn new(distance: f32, node: u32) -> Self {
        Self(i64::from(flip_if_negative(distance.to_bits().cast_signed())) << 32 | i64::from(node))
    }

    #[inline]
    pub(super) fn distance(self) -> f32 {
        f32::from_bits(flip_if_negative((self.0 >> 32) as i32).cast_unsigned())
    }

    #[inline]
    pub(super) fn node(self) -> u32 {
        self.0 as u32
    }
}

/// A bit for each node.
#[derive(Debug, Default)]
pub(super) struct NodeSet(Vec<u64>);

impl NodeSet {
    /// Returns whether the node is new.
    #[inline]
    fn insert(&mut self, node: u32) -> bool {
        let (at, bit) = (node as usize / 64, 1 << (node % 64));
        if at >= self.0.len() {
            self.0.resize((at + 1).next_power_of_two(), 0);
        }
        let word = self.0[at];
        self.0[at] |= bit;
        word & bit == 0
    }

    /// Empties a set that has exactly these nodes.
    fn clear(&mut self, nodes: impl Iterator<Item = u32>) {
        nodes.for_each(|node| self.0[node as usize / 64] = 0);
    }
}

/// Appends the distances from `target` to some nodes. Nothing here branches on a distance, so the
/// cache misses of several vectors overlap.
#[inline]
pub(super) fn measure_all<V: NodeVectors>(
    (vectors, target): (V, V::Vector),
    nodes: &[u32],
    out: &mut Vec<NodeDistance>,
) {
    let mut found: SmallVec<V::Vector, 64> = SmallVec::new();
    found.extend(nodes.iter().map(|node| vectors.get(*node)));
    found.iter().take(PREFETCH_AHEAD).for_each(|vector| V::prefetch(*vector));
    for (at, (vector, node)) in found.iter().zip(nodes).enumerate() {
        if let Some(later) = found.get(at + PREFETCH_AHEAD) {
            V::prefetch(*later);
        }
        out.push(NodeDistance::new(vectors.distance(target, *vector), *node));
    }
}

/// A best-first search of one layer after the other.
#[derive(Debug, Default)]
pub(super) struct LayerSearch {
    pub(super) layer: usize,
    /// The number of nearest nodes to keep (`ef`).
    ef: usize,
    /// All nodes up to this one are kept too.
    radius: Option<NodeDistance>,
    frontier: BinaryHeap<Reverse<NodeDistance>>,
    best: BinaryHeap<NodeDistance>,
    /// The nodes that were compared in this layer, as a set and as a list.
    seen: NodeSet,
    seen_nodes: Vec<u32>,
    /// A buffer for one step.
    measured: Vec<NodeDistance>,
}

impl LayerSearch {
    /// Starts on a layer, after the results of the previous one were taken.
    pub(super) fn enter(&mut self, layer: usize, ef: usize, radius: Option<f32>) {
        (self.layer, self.ef) = (layer, ef);
        self.radius = radius.map(|radius| NodeDistance::new(radius, u32::MAX));
        self.frontier.clear();
        self.seen.clear(self.seen_nodes.drain(..));
    }

    /// Nodes beyond this one are of no interest.
    #[inline]
    fn bound(&self) -> NodeDistance {
        match self.best.peek() {
            Some(worst) if self.best.len() >= self.ef => self.radius.unwrap_or(*worst).max(*worst),
            _ => NodeDistance(i64::MAX),
        }
    }

    /// Visits a node within the bound. It may be expanded even if it is no result.
    #[inline]
    fn visit(&mut self, candidate: NodeDistance, is_result: bool) {
        self.frontier.push(Reverse(candidate));
        if is_result {
            if self.best.len() >= self.ef && self.best.peek().copied() > self.radius {
                self.best.pop();
            }
            self.best.push(candidate);
        }
    }

    /// Expands one node. Returns the number of distances computed, or `None` if the search is
    /// finished.
    pub(super) fn step<V: NodeVectors>(
        &mut self,
        graph: &VectorGraph,
        target: (V, V::Vector),
        accepts: impl Fn(u32) -> bool,
    ) -> Option<usize> {
        let Reverse(next) = self.frontier.pop().filter(|next| next.0 <= self.bound())?;
        if let Some(Reverse(likely)) = self.frontier.peek() {
            graph.links.prefetch(likely.node());
        }
        let start = self.mark_seen(graph.links.get(next.node(), self.layer));
        self.measured.clear();
        measure_all(target, &self.seen_nodes[start..], &mut self.measured);
        let (bound, mut near) = (self.bound(), 0);
        for at in 0..self.measured.len() {
            self.measured[near] = self.measured[at];
            near += usize::from(self.measured[at] < bound);
        }
        for at in 0..near {
            let candidate = self.measured[at];
            if candidate < self.bound() {
                self.visit(candidate, accepts(candidate.node()));
            }
        }
        Some(self.measured.len())
    }

    /// Appends the nodes that were not seen before to the list, and returns where they start.
    #[inline]
    fn mark_seen(&mut self, nodes: &[u32]) -> usize {
        let (start, mut count) = (self.seen_nodes.len(), 0);
        self.seen_nodes.extend_from_slice(nodes);
        let new = &mut self.seen_nodes[start..];
        for node in nodes {
            new[count] = *node;
            count += usize::from(self.seen.insert(*node));
        }
        self.seen_nodes.truncate(start + count);
        start
    }

    /// Adds the first node of a layer.
    pub(super) fn add_entry_point(&mut self, candidate: NodeDistance, is_result: bool) {
        self.mark_seen(&[candidate.node()]);
        self.visit(candidate, is_result);
    }

    /// The current results, in no order.
    pub(super) fn result_nodes(&self) -> impl Iterator<Item = u32> {
        self.best.iter().map(|candidate| candidate.node())
    }

    /// The distance of the worst result.
    pub(super) fn farthest_distance(&self) -> f32 {
        self.best.peek().map_or(f32::INFINITY, |worst| worst.distance())
    }

    /// Takes the results, nearest first.
    pub(super) fn take_results(&mut self) -> Vec<NodeDistance> {
        let mut results = take(&mut self.best).into_vec();
        results.sort_unstable();
        results
    }
}

/// The HNSW neighbor selection heuristic: near nodes in different directions.
#[derive(Debug)]
pub(super) struct NeighborSelection {
    /// The remaining candidates, nearest first.
    remaining: vec::IntoIter<NodeDistance>,
    chosen: Vec<u32>,
    max: usize,
}

impl NeighborSelection {
    pub(super) fn new(mut candidates: Vec<NodeDistance>, max: usize) -> Self {
        candidates.sort_unstable();
        if candidates.len() <= max {
            let chosen = candidates.into_iter().map(NodeDistance::node).collect();
            return Self { remaining: Vec::new().into_iter(), chosen, max };
        }
        Self { remaining: candidates.into_iter(), chosen: Vec::with_capacity(max), max }
    }

    /// Tests the next candidate. Returns the number of distances computed, or `None` if the
    /// selection is complete.
    pub(super) fn step(&mut self, vectors: impl NodeVectors) -> Option<usize> {
        if self.chosen.len() >= self.max {
            return None;
        }
        let next = self.remaining.next()?;
        let vector = vectors.get(next.node());
        // A candidate that is nearer to a chosen neighbor than to this node is reachable through
        // it.
        let is_closer = |kept: &u32| vectors.distance(vectors.get(*kept), vector) < next.distance();
        match self.chosen.iter().position(is_closer) {
            Some(at) => Some(at + 1),
            None => {
                self.chosen.push(next.node());
                Some(self.chosen.len())
            }
        }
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
    search: LayerSearch,
    stage: LinkStage,
}

#[derive(Debug)]
enum LinkStage {
    Search,
    Select(NeighborSelection),
    /// Adds the reverse links from its neighbors, and prunes a neighbor that then has too many.
    LinkBack(Vec<u32>, Option<(u32, NeighborSelection)>),
}

impl NodeInsertion {
    /// Starts at the graph's entry point, in the highest layer.
    pub(super) fn new(
        graph: &VectorGraph,
        node: u32,
        entry_point: NodeDistance,
        may_be_duplicate: bool,
    ) -> Self {
        let (search, stage) = (LayerSearch::default(), LinkStage::Search);
        let top_layer = graph.layer_count(node) - 1;
        let mut insertion = Self { node, top_layer, entry_point, may_be_duplicate, search, stage };
        insertion.search_layer(graph, graph.layer_count(entry_point.node()).max(1) - 1);
        insertion
    }

    /// Starts the search of a layer. Above the node's own layers, it only looks for the nearest
    /// node.
    fn search_layer(&mut self, graph: &VectorGraph, layer: usize) {
        let ef = graph.ef_construction.clamp(graph.degree, EF_CONSTRUCTION_MAX);
        self.search.enter(layer, if layer > self.top_layer { 1 } else { ef }, None);
        self.search.mark_seen(&[self.node]);
        self.search.add_entry_point(self.entry_point, true);
        self.stage = LinkStage::Search;
    }

    /// Does one step. Returns the number of distances computed, or `None` if the node is linked.
    pub(super) fn step(
        &mut self,
        graph: &mut VectorGraph,
        vectors: impl NodeVectors,
    ) -> Option<usize> {
        let (node, layer) = (self.node, self.search.layer);
        match &mut self.stage {
            LinkStage::Search => {
                let is_above = layer > self.top_layer;
                let accepts = |other: u32| is_above || graph.is_live(other);
                if let Some(compared) =
                    self.search.step(graph, (vectors, vectors.get(node)), accepts)
                {
                    return Some(compared);
                }
                let mut found = self.search.take_results();
                self.entry_point = found.first().copied().unwrap_or(self.entry_point);
                if is_above {
                    self.search_layer(graph, layer - 1);
                    return Some(0);
                }
                found.retain(|candidate| graph.is_live(candidate.node()));
                if take(&mut self.may_be_duplicate)
                    && graph.try_add_duplicate(vectors, node, &found)
                {
                    return None;
                }
                self.stage = LinkStage::Select(NeighborSelection::new(found, graph.degree));
            }
            LinkStage::Select(selection) => {
                if let Some(compared) = selection.step(vectors) {
                    return Some(compared);
                }
                graph.links.set(node, layer, selection.chosen.iter().copied());
                self.stage = LinkStage::LinkBack(take(&mut selection.chosen), None);
            }
            LinkStage::LinkBack(others, pruning) => {
                let links_max = graph.links_max(layer);
                if let Some((other, selection)) = pruning {
                    if let Some(compared) = selection.step(vectors) {
                        return Some(compared);
                    }
                    graph.links.set(*other, layer, selection.chosen.iter().copied());
                    *pruning = None;
                } else if let Some(other) = others.pop() {
                    if graph.links.add(other, layer, node) > prune_threshold(links_max) {
                        let (links, mut candidates) = (graph.links.get(other, layer), Vec::new());
                        measure_all((vectors, vectors.get(other)), links, &mut candidates);
                        *pruning = Some((other, NeighborSelection::new(candidates, links_max)));
                        return Some(links.len());
                    }
                } else {
                    self.search_layer(graph, layer.checked_sub(1)?);
                }
            }
        }
        Some(0)
    }
}

/// A pass over all nodes that replaces their links to deleted nodes. After it, no link leads to a
/// node that was deleted before it started.
#[derive(Debug, Default)]
pub(super) struct GraphRepair {
    /// The next node.
    pub(super) next: u32,
    /// The deleted nodes that are freed at its end.
    pub(super) to_free: Vec<u32>,
    /// The live node with the most layers so far.
    pub(super) highest: Option<u32>,
    /// Nodes that have lost all neighbours.
    pub(super) isolated: Vec<u32>,
    /// It is empty between two nodes.
    pub(super) seen: NodeSet,
}

/// Replaces each link of a node to a deleted one by a link to a neighbor of that, so it keeps its
/// direction. Returns the number of distances computed.
///
/// The deleted nodes may have had the only links to it, so its new neighbors link back.
pub(super) fn repair_links(
    graph: &mut VectorGraph,
    vectors: impl NodeVectors,
    node: u32,
    seen: &mut NodeSet,
) -> usize {
    let (mut compared, mut candidates) = (0, Vec::new());
    for layer in 0..graph.layer_count(node) {
        let links = graph.links.get(node, layer);
        if links.iter().all(|link| graph.is_live(*link)) {
            continue;
        }
        let (mut kept, mut deleted): (Vec<u32>, Vec<u32>) =
            links.iter().partition(|link| graph.is_live(**link));
        links.iter().chain([&node]).for_each(|link| _ = seen.insert(*link));
        let (mut tried, mut at, first_new) = (Vec::new(), 0, kept.len());
        // The neighbors of deleted nodes may all be deleted too.
        while at < deleted.len().min(WAYPOINTS_MAX) && kept.len() < links.len() {
            // Each node tries those after itself, so that all get new links to them.
            let (others, start) = (graph.links.get(deleted[at], layer), tried.len());
            let own = others.iter().position(|other| *other == node);
            let (last, first) = others.split_at(own.unwrap_or(node as usize % others.len().max(1)));
            for other in first.iter().chain(last).filter(|other| seen.insert(**other)) {
                if graph.is_live(*other) { &mut tried } else { &mut deleted }.push(*other);
                if tried.len() == start + CANDIDATES_PER_LINK {
                    break;
                }
            }
            measure_all((vectors, vectors.get(node)), &tried[start..], &mut candidates);
            kept.extend(candidates.drain(..).min().map(NodeDistance::node));
            at += 1;
        }
        compared += tried.len();
        seen.clear(links.iter().chain(&deleted).chain(&tried).copied().chain([node]));
        for other in &kept[first_new..] {
            if graph.is_live(node) && graph.links.get(*other, layer).len() < graph.links_max(layer)
            {
                graph.links.add(*other, layer, node);
            }
        }
        graph.links.set(node, layer, kept.into_iter());
    }
    compared
}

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
//! A deleted node stays as a waypoint until the links around it are repaired ([`Mending`]).
//! Invariant: every link leads to a node that still has its vector.

use std::{
    cmp::{Ordering, Reverse},
    collections::BinaryHeap,
    vec,
};

use ahash::AHashSet;
use smallvec::SmallVec;

use super::vector_index::Vectors;

/// The maximum number of layers.
pub(super) const LAYERS_MAX: usize = 16;
/// The maximum number of deleted nodes that repair traverses to find new neighbors.
const WAYPOINTS_MAX: usize = 256;

/// The number of vectors that are prefetched ahead.
const AHEAD: usize = 3;
/// The maximum number of candidates that repair tries per missing link.
const TRIED: usize = 4;

/// A node and its distance.
#[derive(Clone, Copy, Debug)]
pub(super) struct Near {
    pub(super) distance: f32,
    pub(super) node: u32,
}

impl Ord for Near {
    fn cmp(&self, other: &Self) -> Ordering {
        self.distance.total_cmp(&other.distance).then(self.node.cmp(&other.node))
    }
}

impl PartialOrd for Near {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Near {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Near {}

/// A best-first search of one layer.
#[derive(Debug)]
pub(super) struct Walk {
    pub(super) layer: usize,
    /// The number of nearest nodes to keep (`ef`).
    width: usize,
    /// All nodes within this distance are kept too.
    radius: f32,
    open: BinaryHeap<Reverse<Near>>,
    best: BinaryHeap<Near>,
    seen: AHashSet<u32>,
}

impl Walk {
    pub(super) fn new(layer: usize, width: usize) -> Self {
        let (open, best, seen) = Default::default();
        Self { layer, width, radius: f32::NEG_INFINITY, open, best, seen }
    }

    /// Makes the search also keep all nodes within a radius.
    pub(super) fn within(self, radius: f32) -> Self {
        Self { radius, ..self }
    }

    /// Compares a node with the worst result. `None` if the node would be kept anyway.
    fn compare(&self, near: Near) -> Option<Ordering> {
        let is_sought = self.best.len() < self.width || near.distance <= self.radius;
        let worst = self.best.peek().filter(|_| !is_sought)?;
        Some(near.cmp(worst))
    }

    /// Visits a node. It becomes a result only if `accepts` is true, but may be expanded in any
    /// case.
    pub(super) fn meet(&mut self, near: Near, accepts: impl FnOnce() -> bool) {
        if self.compare(near).is_some_and(Ordering::is_ge) {
            return;
        }
        self.open.push(Reverse(near));
        if accepts() {
            self.best.push(near);
            let has_worse = |worst: &Near| worst.distance > self.radius;
            if self.best.len() > self.width && self.best.peek().is_some_and(has_worse) {
                self.best.pop();
            }
        }
    }

    /// Takes the next node to expand. `None` if the search is finished.
    fn next(&mut self) -> Option<u32> {
        let Reverse(next) = self.open.pop()?;
        (!self.compare(next).is_some_and(Ordering::is_gt)).then_some(next.node)
    }

    /// Expands one node. Returns the number of distances computed, or `None` if the search is
    /// finished.
    pub(super) fn step(
        &mut self,
        vectors: &Vectors,
        distance: impl Fn(u32) -> f32,
        accepts: impl Fn(u32) -> bool,
    ) -> Option<usize> {
        let next = self.next()?;
        let links = vectors.links(next, self.layer).iter().copied();
        let new: SmallVec<[u32; 64]> = links.filter(|node| self.seen.insert(*node)).collect();
        new.iter().take(AHEAD).for_each(|node| vectors.prefetch(*node));
        for (at, node) in new.iter().copied().enumerate() {
            if let Some(later) = new.get(at + AHEAD) {
                vectors.prefetch(*later);
            }
            self.meet(Near { distance: distance(node), node }, || accepts(node));
        }
        Some(new.len())
    }

    /// Adds an entry point.
    pub(super) fn begin(&mut self, near: Near, accepts: bool) {
        self.seen.insert(near.node);
        self.meet(near, || accepts);
    }

    /// The current results, in no order.
    pub(super) fn kept(&self) -> impl Iterator<Item = u32> {
        self.best.iter().map(|near| near.node)
    }

    /// Takes the results, nearest first.
    pub(super) fn found(&mut self) -> Vec<Near> {
        std::mem::take(&mut self.best).into_sorted_vec()
    }
}

/// The HNSW neighbor selection heuristic: near nodes in different directions.
#[derive(Debug)]
pub(super) struct Choice {
    /// The remaining candidates, nearest first.
    rest: vec::IntoIter<Near>,
    chosen: Vec<Near>,
    max: usize,
}

impl Choice {
    pub(super) fn new(mut near: Vec<Near>, max: usize) -> Self {
        near.sort_unstable();
        if near.len() <= max {
            return Self { rest: Vec::new().into_iter(), chosen: near, max };
        }
        Self { rest: near.into_iter(), chosen: Vec::with_capacity(max), max }
    }

    /// A selection that keeps these existing neighbors.
    fn beside(kept: &[u32], mut near: Vec<Near>, max: usize) -> Self {
        near.sort_unstable();
        near.truncate(TRIED * (max - kept.len()));
        let chosen = kept.iter().map(|node| Near { distance: 0.0, node: *node }).collect();
        Self { rest: near.into_iter(), chosen, max }
    }

    /// Tests the next candidate. Returns the number of distances computed, or `None` if the
    /// selection is complete.
    pub(super) fn step(&mut self, vectors: &Vectors) -> Option<usize> {
        if self.chosen.len() >= self.max {
            return None;
        }
        let next = self.rest.next()?;
        // A candidate that is nearer to a chosen neighbor than to this node is reachable through
        // it.
        let leads_there = |kept: &Near| vectors.between(kept.node, next.node) < next.distance;
        match self.chosen.iter().position(leads_there) {
            Some(at) => Some(at + 1),
            None => {
                self.chosen.push(next);
                Some(self.chosen.len())
            }
        }
    }

    pub(super) fn nodes(&self) -> Vec<u32> {
        self.chosen.iter().map(|near| near.node).collect()
    }
}

/// The insertion of a node, layer by layer down to the lowest.
#[derive(Debug)]
pub(super) struct Linking {
    pub(super) node: u32,
    /// The highest layer of the node.
    top: usize,
    /// The entry point for the next layer.
    from: Near,
    stage: LinkStage,
}

#[derive(Debug)]
enum LinkStage {
    Walk(Walk),
    Choose(usize, Choice),
    /// Adds the reverse links from its neighbors, and prunes a neighbor that then has too many.
    Answer(usize, Vec<u32>, Option<(u32, Choice)>),
}

impl Linking {
    /// Starts at the graph's entry point, `from`, in the highest layer.
    pub(super) fn new(node: u32, top: usize, from: Near, highest: usize, effort: usize) -> Self {
        let stage = LinkStage::Walk(Walk::new(highest, 1));
        let mut linking = Self { node, top, from, stage };
        linking.walk(highest, effort);
        linking
    }

    /// Starts the search of a layer. Above the node's own layers, it only looks for the nearest
    /// node.
    fn walk(&mut self, layer: usize, effort: usize) {
        let mut walk = Walk::new(layer, if layer > self.top { 1 } else { effort });
        walk.seen.insert(self.node);
        walk.begin(self.from, true);
        self.stage = LinkStage::Walk(walk);
    }

    /// Does one step. Returns the number of distances computed, or `None` if the node is linked.
    pub(super) fn step(&mut self, vectors: &mut Vectors) -> Option<usize> {
        let node = self.node;
        match &mut self.stage {
            LinkStage::Walk(walk) => {
                let is_above = walk.layer > self.top;
                let known = &*vectors;
                let accepts = |other: u32| is_above || known.is_living(other);
                if let Some(compared) =
                    walk.step(known, |other| known.between(node, other), accepts)
                {
                    return Some(compared);
                }
                let (layer, mut found) = (walk.layer, walk.found());
                self.from = found.first().copied().unwrap_or(self.from);
                if is_above {
                    self.walk(layer - 1, vectors.effort());
                } else {
                    found.retain(|near| vectors.is_living(near.node));
                    let choice = Choice::new(found, vectors.links_max(1));
                    self.stage = LinkStage::Choose(layer, choice);
                }
                Some(0)
            }
            LinkStage::Choose(layer, choice) => {
                if let Some(compared) = choice.step(vectors) {
                    return Some(compared);
                }
                let (layer, chosen) = (*layer, choice.nodes());
                vectors.set_links(node, layer, chosen.clone());
                self.stage = LinkStage::Answer(layer, chosen, None);
                Some(0)
            }
            LinkStage::Answer(layer, others, shrinking) => {
                let layer = *layer;
                if let Some((other, choice)) = shrinking {
                    if let Some(compared) = choice.step(vectors) {
                        return Some(compared);
                    }
                    vectors.set_links(*other, layer, choice.nodes());
                    *shrinking = None;
                    return Some(0);
                }
                if let Some(other) = others.pop() {
                    let count = vectors.add_link(other, layer, node);
                    if count <= vectors.links_crowded(layer) {
                        return Some(0);
                    }
                    let near = vectors.links(other, layer).iter();
                    let near =
                        near.map(|to| Near { distance: vectors.between(other, *to), node: *to });
                    let choice = Choice::new(near.collect(), vectors.links_max(layer));
                    *shrinking = Some((other, choice));
                    return Some(count);
                }
                if layer == 0 {
                    return None;
                }
                self.walk(layer - 1, vectors.effort());
                Some(0)
            }
        }
    }
}

/// A pass over all nodes that replaces their links to deleted nodes. After it, no link leads to a
/// node that was deleted before it started.
#[derive(Debug)]
pub(super) struct Mending {
    /// The next node.
    pub(super) next: u32,
    /// The deleted nodes that are freed at its end.
    pub(super) leaving: Vec<u32>,
    /// The live node with the most layers so far.
    pub(super) highest: Option<u32>,
    /// Nodes that have lost all neighbours.
    pub(super) lonely: Vec<u32>,
}

/// Repairs the links of a node. Returns the number of distances computed.
pub(super) fn mend(vectors: &mut Vectors, node: u32) -> usize {
    let mut compared = 0;
    for layer in 0..vectors.layers(node) {
        let links = vectors.links(node, layer);
        if links.iter().all(|link| vectors.is_living(*link)) {
            continue;
        }
        let is_living = |link: &u32| vectors.is_living(*link);
        let (kept, mut gone): (Vec<u32>, Vec<u32>) = links.iter().copied().partition(is_living);
        let mut seen: AHashSet<u32> = links.iter().copied().chain([node]).collect();
        let (mut others, mut at, missing) = (Vec::new(), 0, gone.len());
        // The neighbors of deleted nodes may all be deleted too.
        while at < gone.len().min(WAYPOINTS_MAX) && (at < missing || others.is_empty()) {
            for link in vectors.links(gone[at], layer) {
                if seen.insert(*link) {
                    let list = if is_living(link) { &mut others } else { &mut gone };
                    list.push(*link);
                }
            }
            at += 1;
        }
        compared += others.len();
        let near = |other: &u32| Near { distance: vectors.between(node, *other), node: *other };
        let mut choice = Choice::beside(&kept, others.iter().map(near).collect(), links.len());
        while let Some(count) = choice.step(vectors) {
            compared += count;
        }
        let chosen = choice.nodes();
        vectors.set_links(node, layer, chosen);
    }
    compared
}

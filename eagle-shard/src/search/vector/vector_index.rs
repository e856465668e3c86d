//! The vector index of one field: vectors by doc ID and, for `HNSW`, their graph.
//!
//! ```text
//!  HSET ─▶ pending ─▶ linked ─▶ deleted ─▶ free          ─▶ in the background, in slices
//!             └── exact ─┴─ through the graph ────▶ a search finds the nearest of both
//! ```
//!
//! A write only adds its vector to the pending set. So it is searchable at once, and no client
//! waits until it is linked.

use std::cell::Cell;

use roaring::RoaringBitmap;

use super::{
    distance::{Vector, VectorForm},
    hnsw::{LAYERS_MAX, Linking, Mending, Near, Walk, mend},
    quantization::{Code, Codes},
};

/// The number of vectors from which a graph is built. With fewer, brute force is faster.
const GRAPH_MIN: u64 = 1000;
/// Nodes per block. A list that grows by blocks is never copied.
const BLOCK: usize = 1024;
/// The dimension from which the graph uses quantized vectors. Below it, they save little.
const CODED_MIN: usize = 64;
/// The doc ID of a deleted node.
const GONE: u32 = u32::MAX;
/// The fixed cost of a distance computation, in work units (comparisons of numbers).
const DISTANCE_WORK: usize = 40;
/// The graph is repaired when about one in this many nodes is deleted.
const DELETED_PART: usize = 10;
/// A range search widens its radius by this factor, because paths to nodes inside it may pass
/// outside.
const RADIUS_PART: f64 = 1.05;
/// The minimum `ef` of a range search.
const RADIUS_WIDTH: usize = 64;
/// The number of nodes that are repaired after each insertion.
const MENDED: usize = 8;

/// A vector and its links.
#[derive(Debug)]
struct VectorNode {
    vector: Vector,
    document: u32,
    /// The links of each layer. A node without layers was never linked, so nothing leads to it.
    layers: Vec<Vec<u32>>,
}

/// The vector index of a field.
#[derive(Debug)]
pub(crate) struct Vectors {
    form: VectorForm,
    nodes: Vec<Vec<VectorNode>>,
    codes: Option<Codes>,
    free: Vec<u32>,
    /// The node of each document.
    of: Vec<u32>,
    /// Documents whose vectors are not linked yet.
    waiting: RoaringBitmap,
    /// The entry point: a node of the highest layer.
    entry: Option<u32>,
    /// Nodes that were deleted since the last repair started.
    deleted: Vec<u32>,
    linking: Option<Linking>,
    mending: Option<Mending>,
    /// The number of nodes to repair before the next insertion.
    mended: usize,
    /// Increases when nodes are freed, which makes running searches restart.
    generation: u64,
    rng: fastrand::Rng,
    /// The approximate memory of links and deleted vectors.
    bytes: usize,
}

/// The target of an HNSW search.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SeekTarget<'v> {
    vector: &'v Vector,
    /// The number of nearest neighbors wanted.
    count: usize,
    /// `EF_RUNTIME`. `None` means the index's default.
    effort: Option<usize>,
    /// All nodes within this distance are wanted too.
    radius: f32,
}

impl<'v> SeekTarget<'v> {
    /// The nearest of the accepted documents.
    pub(crate) fn nearest(vector: &'v Vector, count: usize, effort: Option<usize>) -> Self {
        Self { vector, count, effort, radius: f32::NEG_INFINITY }
    }

    /// All documents within a radius, and perhaps some beyond it.
    pub(crate) fn within(vector: &'v Vector, radius: f64) -> Self {
        let radius = (radius * RADIUS_PART + f64::from(f32::EPSILON)) as f32;
        Self { vector, count: RADIUS_WIDTH, effort: None, radius }
    }

    fn has_radius(&self) -> bool {
        self.radius >= 0.0
    }
}

/// An HNSW search that runs in slices.
#[derive(Debug)]
pub(crate) struct Seeking {
    walk: Walk,
    code: Code,
    /// The `ef` of the lowest layer.
    width: usize,
    generation: u64,
    /// The number of distances computed so far.
    compared: usize,
    /// The number of distances beyond which brute force is as fast.
    compared_max: usize,
    /// Candidates that were not linked yet when the search started.
    waiting: RoaringBitmap,
}

/// The outcome of one slice of an HNSW search.
#[derive(Debug)]
pub(crate) enum Sighting {
    /// There is more to do.
    Far,
    /// The search is complete, and [`Vectors::found`] returns its results.
    Found,
    /// Too few nearby documents pass the filter, so all candidates must be compared.
    Lost,
}

impl Vectors {
    pub(crate) fn new(form: &VectorForm) -> Self {
        let is_coded = form.has_graph() && form.dimensions >= CODED_MIN;
        Self {
            form: form.clone(),
            nodes: Vec::new(),
            codes: is_coded.then(|| Codes::new(form.dimensions, form.metric)),
            free: Vec::new(),
            of: Vec::new(),
            waiting: RoaringBitmap::new(),
            entry: None,
            deleted: Vec::new(),
            linking: None,
            mending: None,
            mended: 0,
            generation: 0,
            rng: fastrand::Rng::with_seed(0),
            bytes: 0,
        }
    }

    fn node(&self, node: u32) -> &VectorNode {
        &self.nodes[node as usize / BLOCK][node as usize % BLOCK]
    }

    fn node_mut(&mut self, node: u32) -> &mut VectorNode {
        &mut self.nodes[node as usize / BLOCK][node as usize % BLOCK]
    }

    fn node_of(&self, document: u32) -> Option<u32> {
        self.of.get(document as usize).copied().filter(|node| *node != GONE)
    }

    pub(crate) fn get(&self, document: u32) -> Option<&Vector> {
        self.node_of(document).map(|node| &self.node(node).vector)
    }

    /// Replaces or removes the vector of a document.
    pub(crate) fn set(&mut self, document: u32, vector: Option<Vector>) {
        if let Some(old) = self.node_of(document) {
            self.of[document as usize] = GONE;
            self.waiting.remove(document);
            self.leave(old);
        }
        let Some(vector) = vector else { return };
        let code = self.codes.as_mut().map(|codes| codes.learn(&vector));
        let node = VectorNode { vector, document, layers: Vec::new() };
        let at = match self.free.pop() {
            Some(at) => {
                *self.node_mut(at) = node;
                at
            }
            None => {
                if self.nodes.last().is_none_or(|block| block.len() == BLOCK) {
                    self.nodes.push(Vec::with_capacity(BLOCK));
                }
                let (blocks, last) = (self.nodes.len(), self.nodes.last_mut().expect("a block"));
                last.push(node);
                ((blocks - 1) * BLOCK + last.len() - 1) as u32
            }
        };
        if document as usize >= self.of.len() {
            self.of.resize(document as usize + 1, GONE);
        }
        self.of[document as usize] = at;
        if let (Some(codes), Some(code)) = (&mut self.codes, code) {
            codes.set(at, &code);
            self.bytes += codes.bytes_each();
        }
        if self.form.has_graph() {
            self.waiting.insert(document);
        }
    }

    /// Deletes a node. It is freed at once, unless links may lead to it.
    fn leave(&mut self, node: u32) {
        let is_coded = self.codes.is_some();
        let known = self.node_mut(node);
        known.document = GONE;
        let is_linked = !known.layers.is_empty();
        if is_coded || !is_linked {
            // A waypoint only needs its quantized vector.
            known.vector = Vector::default();
        }
        if is_linked {
            self.bytes += known.vector.bytes();
            self.deleted.push(node);
        } else {
            self.free(node);
        }
    }

    /// Makes a node available for reuse.
    fn free(&mut self, node: u32) {
        self.bytes -= self.codes.as_ref().map_or(0, Codes::bytes_each);
        self.free.push(node);
    }

    /// The approximate memory besides the vectors of documents.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Documents whose vectors are not in the graph yet.
    pub(crate) fn waiting(&self) -> &RoaringBitmap {
        &self.waiting
    }

    pub(crate) fn between(&self, one: u32, other: u32) -> f32 {
        match &self.codes {
            Some(codes) => codes.between(one, other),
            None => self.form.distance(&self.node(one).vector, &self.node(other).vector) as f32,
        }
    }

    fn away(&self, target: &SeekTarget<'_>, code: &Code, node: u32) -> f32 {
        match &self.codes {
            Some(codes) => codes.away(code, node),
            None => self.form.distance(target.vector, &self.node(node).vector) as f32,
        }
    }

    /// Prefetches a node that will be compared soon.
    pub(crate) fn prefetch(&self, node: u32) {
        if let Some(codes) = &self.codes {
            codes.prefetch(node);
        }
    }

    pub(crate) fn is_living(&self, node: u32) -> bool {
        self.node(node).document != GONE
    }

    pub(crate) fn layers(&self, node: u32) -> usize {
        self.node(node).layers.len()
    }

    pub(crate) fn links(&self, node: u32, layer: usize) -> &[u32] {
        self.node(node).layers.get(layer).map_or(&[], |links| links)
    }

    pub(crate) fn set_links(&mut self, node: u32, layer: usize, links: Vec<u32>) {
        if let Some(known) = self.node_mut(node).layers.get_mut(layer) {
            *known = links;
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
    pub(crate) fn links_crowded(&self, layer: usize) -> usize {
        let max = self.links_max(layer);
        max + max / 4
    }

    /// The maximum number of links of a node in a layer: `M`, or twice that in the lowest.
    pub(crate) fn links_max(&self, layer: usize) -> usize {
        let links = (self.form.graph[0] as usize).clamp(2, 512);
        if layer == 0 { 2 * links } else { links }
    }

    /// `EF_CONSTRUCTION`: the number of candidates from which a node's neighbors are selected.
    pub(crate) fn effort(&self) -> usize {
        (self.form.graph[1] as usize).clamp(self.links_max(1), 4096)
    }

    /// The approximate memory of the links of a node.
    fn link_bytes(&self, layers: usize) -> usize {
        layers * (size_of::<Vec<u32>>() + 4 * self.links_crowded(1)) + 4 * self.links_crowded(1)
    }

    /// The cost of a distance computation, in work units.
    fn distance_work(&self) -> usize {
        let bytes = if self.codes.is_some() { 2 } else { self.form.kind.bytes().max(4) };
        DISTANCE_WORK + self.form.dimensions * bytes / 16
    }

    /// Frees up to `count` vectors. Returns whether more remain.
    pub(crate) fn shorten(&mut self, count: usize) -> bool {
        if let Some(last) = self.nodes.last_mut() {
            last.truncate(last.len().saturating_sub(count));
            self.nodes.pop_if(|last| last.is_empty());
        }
        !self.nodes.is_empty()
    }

    /// Whether there is anything to insert or repair.
    pub(crate) fn has_work(&self) -> bool {
        self.linking.is_some()
            || self.mending.is_some()
            || !self.waiting.is_empty() && (self.entry.is_some() || self.waiting.len() > GRAPH_MIN)
            || self.is_worn()
    }

    fn is_worn(&self) -> bool {
        let nodes = self.nodes.len().saturating_sub(1) * BLOCK;
        self.deleted.len() > GRAPH_MIN as usize / DELETED_PART + nodes / DELETED_PART
    }

    /// Inserts vectors and repairs the graph for about `work` work units. Returns the work done.
    pub(crate) fn tend(&mut self, work: usize) -> usize {
        let (each, mut done) = (self.distance_work(), 0);
        while done < work && self.has_work() {
            done += DISTANCE_WORK;
            if let Some(mut linking) = self.linking.take() {
                if !self.is_living(linking.node) {
                    continue;
                }
                match linking.step(self) {
                    Some(compared) => {
                        done += compared * each;
                        self.linking = Some(linking);
                    }
                    None => self.end_linking(linking.node),
                }
            } else if self.mending.is_some() && (self.mended > 0 || self.waiting.is_empty()) {
                done += self.mend_next() * each;
            } else if let Some(document) = self.waiting.min() {
                self.begin_linking(document);
            } else {
                self.begin_mending();
            }
        }
        done
    }

    fn begin_linking(&mut self, document: u32) {
        self.mended = MENDED;
        if self.mending.is_none() && self.is_worn() {
            self.begin_mending();
        }
        let Some(node) = self.node_of(document) else {
            self.waiting.remove(document);
            return;
        };
        let spread = (self.links_max(1) as f64).ln().recip();
        let layers = 1 + (-(1.0 - self.rng.f64()).ln() * spread) as usize;
        let layers = layers.min(LAYERS_MAX);
        let old = self.node(node).layers.len();
        if old > 0 {
            self.bytes -= self.link_bytes(old);
        }
        self.bytes += self.link_bytes(layers);
        self.node_mut(node).layers = vec![Vec::new(); layers];
        match self.entry {
            Some(entry) => {
                let from = Near { distance: self.between(node, entry), node: entry };
                let highest = self.layers(entry).max(1) - 1;
                let linking = Linking::new(node, layers - 1, from, highest, self.effort());
                self.linking = Some(linking);
            }
            None => self.end_linking(node),
        }
    }

    fn end_linking(&mut self, node: u32) {
        self.waiting.remove(self.node(node).document);
        // If it has no links, no live node was reachable from the old entry point.
        let is_alone = self.links(node, 0).is_empty();
        if is_alone || self.entry.is_none_or(|entry| self.layers(entry) < self.layers(node)) {
            self.entry = Some(node);
        }
    }

    fn begin_mending(&mut self) {
        let leaving = std::mem::take(&mut self.deleted);
        // The entry point stays until another is found.
        let (kept, leaving) = leaving.into_iter().partition(|node| Some(*node) == self.entry);
        self.deleted = kept;
        let (highest, lonely) = (None, Vec::new());
        self.mending = Some(Mending { next: 0, leaving, highest, lonely });
    }

    /// Repairs the next node. Returns the number of distances computed.
    fn mend_next(&mut self) -> usize {
        self.mended = self.mended.saturating_sub(1);
        let Some(mut mending) = self.mending.take() else { return 0 };
        let node = mending.next;
        let nodes = self.nodes.last().map_or(0, |last| (self.nodes.len() - 1) * BLOCK + last.len());
        if node as usize >= nodes {
            self.end_mending(mending);
            return 0;
        }
        mending.next += 1;
        let compared = mend(self, node);
        if self.is_living(node) && self.layers(node) > 0 {
            if self.links(node, 0).is_empty() {
                mending.lonely.push(node);
            } else if mending.highest.is_none_or(|best| self.layers(best) < self.layers(node)) {
                mending.highest = Some(node);
            }
        }
        self.mending = Some(mending);
        compared
    }

    fn end_mending(&mut self, mending: Mending) {
        let is_good = |node: &u32| self.is_living(*node) && !self.links(*node, 0).is_empty();
        let highest = mending.highest.filter(is_good);
        if !self.entry.as_ref().is_some_and(is_good) {
            self.entry = highest.or(self.entry);
        }
        // Isolated nodes are searched by brute force until they are linked again.
        for node in mending.lonely {
            if self.is_living(node) && Some(node) != self.entry {
                self.waiting.insert(self.node(node).document);
            }
        }
        for node in mending.leaving {
            let layers = self.layers(node);
            self.bytes -= self.link_bytes(layers) + self.node(node).vector.bytes();
            let known = self.node_mut(node);
            (known.vector, known.layers) = (Vector::default(), Vec::new());
            self.free(node);
        }
        self.generation += 1;
    }

    /// Starts an HNSW search among the `wanted` documents. `None` if brute force is faster.
    pub(crate) fn seek(&self, target: &SeekTarget<'_>, wanted: &RoaringBitmap) -> Option<Seeking> {
        let entry = self.entry?;
        let effort = target.effort.unwrap_or(self.form.graph[2] as usize);
        // Quantization may misorder the last of the nearest, so a few more are compared exactly.
        let more = if self.codes.is_some() { 2 + target.count / 4 } else { 0 };
        let width = effort.max(target.count) + more;
        let waiting = wanted & &self.waiting;
        let linked = (wanted.len() - waiting.len()) as usize;
        let all = (self.nodes.len() * BLOCK).max(1);
        // A search visits several nodes per result, and more if the filter is selective.
        let expected = width.saturating_mul(self.links_max(1)).saturating_mul(all / linked.max(1));
        if linked <= expected.max(GRAPH_MIN as usize) {
            return None;
        }
        let mut seeking = Seeking {
            walk: Walk::new(0, 1),
            code: self.codes.as_ref().map_or_else(Code::default, |codes| codes.code(target.vector)),
            width,
            generation: self.generation,
            compared: 0,
            compared_max: linked,
            waiting,
        };
        self.enter(&mut seeking, target, entry);
        Some(seeking)
    }

    fn enter(&self, seeking: &mut Seeking, target: &SeekTarget<'_>, entry: u32) {
        let layer = self.layers(entry).max(1) - 1;
        // The search of the lowest layer starts where that of the layer above has ended.
        seeking.walk = Walk::new(layer.max(1), 1);
        let distance = self.away(target, &seeking.code, entry);
        seeking.walk.begin(Near { distance, node: entry }, true);
        seeking.generation = self.generation;
    }

    /// The results of a search, plus the documents that are not in the graph.
    pub(crate) fn found(&self, mut seeking: Seeking) -> RoaringBitmap {
        let found = seeking.walk.found();
        let documents = found.iter().map(|near| self.node(near.node).document);
        let documents: RoaringBitmap = documents.filter(|document| *document != GONE).collect();
        documents | seeking.waiting | &self.waiting
    }

    /// Continues a search. `accepts` returns the cost of testing a document, and whether it passes
    /// the filter. Returns the work done, in work units.
    pub(crate) fn go_on(
        &self,
        seeking: &mut Seeking,
        target: &SeekTarget<'_>,
        accepts: impl Fn(u32) -> (usize, bool),
        work: usize,
    ) -> (usize, Sighting) {
        let Some(entry) = self.entry else { return (0, Sighting::Lost) };
        if seeking.generation != self.generation {
            self.enter(seeking, target, entry);
        }
        let (each, mut done, accepting) = (self.distance_work(), 0, Cell::new(0));
        let is_wanted = |node: u32| {
            let document = self.node(node).document;
            // A range search skips the filter, since most nodes pass it.
            document != GONE
                && (target.has_radius() || {
                    let (work, is_wanted) = accepts(document);
                    accepting.set(accepting.get() + work);
                    is_wanted
                })
        };
        while done < work {
            let layer = seeking.walk.layer;
            let compared = seeking.walk.step(
                self,
                |node| self.away(target, &seeking.code, node),
                |node| layer > 0 || is_wanted(node),
            );
            done += accepting.take();
            if let Some(compared) = compared {
                done += DISTANCE_WORK + compared * each;
                seeking.compared += compared;
                if seeking.compared > seeking.compared_max {
                    return (done, Sighting::Lost);
                }
                continue;
            }
            if layer == 0 {
                // With too few results, the other candidates are unreachable.
                let kept = seeking.walk.kept().filter(|node| self.is_living(*node)).count();
                let is_whole = kept >= seeking.width.min(seeking.compared_max);
                let sighting = if is_whole { Sighting::Found } else { Sighting::Lost };
                return (done, sighting);
            }
            let found = seeking.walk.found();
            let width = if layer == 1 { seeking.width } else { 1 };
            let radius = if layer == 1 { target.radius } else { f32::NEG_INFINITY };
            seeking.walk = Walk::new(layer - 1, width).within(radius);
            for near in found {
                seeking.walk.begin(near, layer > 1 || is_wanted(near.node));
            }
        }
        (done, Sighting::Far)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::search::vector::distance::{Metric, VectorType};

    /// The candidates that remain after an HNSW search, and whether it completed.
    fn walk(
        vectors: &Vectors,
        target: &SeekTarget<'_>,
        wanted: &RoaringBitmap,
    ) -> (RoaringBitmap, bool) {
        let mut seeking = vectors.seek(target, wanted);
        while let Some(mut walk) = seeking.take() {
            // Uses small slices, as when other clients are active.
            match vectors.go_on(&mut walk, target, |at| (1, wanted.contains(at)), 500).1 {
                Sighting::Far => seeking = Some(walk),
                Sighting::Found => return (vectors.found(walk) & wanted, true),
                Sighting::Lost => {}
            }
        }
        (wanted.clone(), false)
    }

    /// The recall of the ten nearest, and the number of searches that used the graph.
    fn recall(vectors: &Vectors, wanted: &RoaringBitmap, targets: &[Vector]) -> (f64, usize) {
        let (mut found, mut walks) = (0, 0);
        for target in targets {
            let distance = |document: &u32| {
                vectors.form.distance(target, vectors.get(*document).expect("a vector"))
            };
            let nearest = |documents: Vec<u32>| {
                let mut documents = documents;
                documents.sort_by(|one, other| distance(one).total_cmp(&distance(other)));
                documents.truncate(10);
                documents
            };
            let exact = nearest(wanted.iter().collect());
            let sought = SeekTarget::nearest(target, 10, Some(40));
            let (candidates, has_walked) = walk(vectors, &sought, wanted);
            walks += usize::from(has_walked);
            let seen = nearest(candidates.iter().collect());
            found += exact.iter().filter(|document| seen.contains(document)).count();
        }
        (found as f64 / (10 * targets.len()) as f64, walks)
    }

    #[test]
    fn the_graph_finds_nearly_all_of_the_nearest() {
        // Vectors are added, changed and deleted. Only linked ones are searched through the graph.
        let form = VectorForm {
            algorithm: "HNSW",
            kind: VectorType::Float32,
            dimensions: 6,
            metric: Metric::L2,
            graph: [8, 40, 10],
        };
        let (mut vectors, mut rng) = (Vectors::new(&form), fastrand::Rng::with_seed(1));
        let mut make = || Vector::Single((0..6).map(|_| rng.f32()).collect());
        let targets: Vec<Vector> = (0..20).map(|_| make()).collect();
        let mut wanted: RoaringBitmap = (0..1800).collect();
        wanted.iter().for_each(|document| vectors.set(document, Some(make())));
        assert_eq!(recall(&vectors, &wanted, &targets), (1.0, 0));
        let settle = |vectors: &mut Vectors| while vectors.tend(2000) > 0 {};
        settle(&mut vectors);
        let linked = vectors.bytes();
        assert!(vectors.waiting().is_empty() && linked > 1800 * 16 * 4);
        let check = |vectors: &Vectors, wanted: &RoaringBitmap, what: &str| {
            let (recall, walks) = recall(vectors, wanted, &targets);
            assert!(recall > 0.93 && walks == targets.len(), "{what}: {recall}, {walks}");
        };
        check(&vectors, &wanted, "linked");
        for document in 0..600 {
            vectors.set(document, Some(make()));
        }
        check(&vectors, &wanted, "changed");
        settle(&mut vectors);
        for document in 1400..1800 {
            vectors.set(document, None);
            wanted.remove(document);
        }
        settle(&mut vectors);
        check(&vectors, &wanted, "repaired");
        assert!(vectors.generation > 0 && vectors.bytes() < linked);
        wanted.iter().for_each(|document| vectors.set(document, None));
        settle(&mut vectors);
        assert!(vectors.bytes() < linked / 4, "{} bytes", vectors.bytes());
        // Vectors added afterwards are found too, since the graph has a new entry point.
        wanted.iter().for_each(|document| vectors.set(document, Some(make())));
        settle(&mut vectors);
        check(&vectors, &wanted, "re-added");
        // A slice ends early if the filter is expensive.
        let (sought, asked) = (SeekTarget::nearest(&targets[0], 10, Some(40)), Cell::new(0));
        let accepts = |_| {
            asked.set(asked.get() + 1);
            (99_999, true)
        };
        let mut seeking = vectors.seek(&sought, &wanted).expect("a graph");
        vectors.go_on(&mut seeking, &sought, accepts, 99_999);
        assert!((1..50).contains(&asked.get()), "{asked:?}");
        // A range search finds nearly all vectors within a radius that excludes most.
        let (mut found, mut all) = (0, 0);
        for target in &targets {
            let is_near = |document: &u32| {
                let vector = vectors.get(*document).expect("a vector");
                vectors.form.distance(target, vector) <= 0.1
            };
            let (candidates, has_walked) =
                walk(&vectors, &SeekTarget::within(target, 0.1), &wanted);
            assert!(has_walked && candidates.len() < wanted.len() / 2);
            found += candidates.iter().filter(is_near).count();
            all += wanted.iter().filter(is_near).count();
        }
        assert!(found * 100 > all * 97, "{found} of {all}");
    }
}

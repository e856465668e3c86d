//! The vector index of one field: its [`VectorGraph`], and the vectors of the graph's nodes.
//!
//! | field | the index keeps | exact distances come from |
//! | --- | --- | --- |
//! | `FLAT`, or few dimensions | floats | the index |
//! | `HNSW` on JSON | codes and floats | the index, because parsing a document is slow |
//! | `HNSW` on hashes | codes | the hash |
//! | the same with tiering | also the floats that it is given then | those, to save a disk read |
//!
//! A *code* is a vector at one byte per dimension. A *doc ID* is a document's number in its index.
//! Work is counted in *work units* (comparisons of numbers).
//!
//! A search compares each vector that is not *linked* into the graph yet, so on a saturated core
//! ever slower searches would leave no time for linking. Therefore each search adds that work to
//! the graph's debt ([`crate::background::debt`]), and beyond a backlog each new vector adds its
//! insertion. A graph that was never searched has no debt, so a first bulk load is not slowed.

use std::cell::{Cell, OnceCell};

use eagle_pmem::prefetch_slice;
use roaring::RoaringBitmap;
use xxhash_rust::xxh3::xxh3_64;

pub(crate) use super::graph::HnswOutcome;
use super::{
    distance::{FloatVector, VectorParams, VectorType},
    graph::{DISTANCE_WORK, GraphSearch, NodeVectors, VectorGraph},
    quantization::QuantizedVectors,
    rows::{ROWS_PER_BLOCK, RowBlocks},
};
use crate::search::persistence::codec::{ChunkDecoder, ChunkEncoder, ChunkedPersistence};

/// The dimension from which the graph uses codes. Below it, they save little.
const QUANTIZE_DIMENSIONS_MIN: usize = 64;
/// A range search widens its radius by this factor, because paths to nodes inside it may pass
/// outside.
const RADIUS_FACTOR: f64 = 1.05;
/// The minimum `ef` of a range search.
const RADIUS_EF: usize = 64;
/// Writers pay beyond so many unlinked vectors, which cost a search less than the graph does.
const BACKLOG_VECTORS: u64 = 128;

/// The vector index of a field.
#[derive(Debug)]
pub(crate) struct VectorIndex {
    pub(super) graph: VectorGraph,
    vectors: FieldVectors,
    /// The work that the shard has yet to charge. `None` until the first search.
    debt: Cell<Option<usize>>,
}

/// The vectors of a field, by node.
#[derive(Debug)]
struct FieldVectors {
    params: VectorParams,
    codes: Option<QuantizedVectors>,
    /// Those of a node may be empty if it has a code.
    floats: RowBlocks<FloatVector>,
    float_bytes: usize,
    is_tiered: bool,
}

/// A vector as the graph compares it.
#[derive(Clone, Copy, PartialEq)]
enum FieldVector<'v> {
    Code(&'v [u8]),
    Floats(&'v FloatVector),
}

/// The code of a query's vector, once it was needed.
pub(crate) type TargetCode = OnceCell<Vec<u8>>;

/// The target of an HNSW search.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HnswTarget<'v> {
    vector: &'v FloatVector,
    /// The number of nearest neighbors wanted.
    count: usize,
    /// `EF_RUNTIME`. `None` means the index's default.
    ef: Option<usize>,
    /// All nodes within this distance are wanted too.
    radius: Option<f32>,
}

impl<'v> HnswTarget<'v> {
    /// The nearest of the accepted documents.
    pub(crate) fn nearest(vector: &'v FloatVector, count: usize, ef: Option<usize>) -> Self {
        Self { vector, count, ef, radius: None }
    }

    /// All documents within a radius, and perhaps some beyond it.
    pub(crate) fn within(vector: &'v FloatVector, radius: f64) -> Self {
        let radius = (radius * RADIUS_FACTOR + f64::from(f32::EPSILON)) as f32;
        Self { vector, count: RADIUS_EF, ef: None, radius: Some(radius) }
    }
}

/// A search of the graph, and the code of its target.
#[derive(Debug)]
pub(crate) struct HnswSearch(GraphSearch, Option<Vec<u8>>);

impl VectorIndex {
    pub(crate) fn new(params: &VectorParams) -> Self {
        let is_quantized = params.has_graph() && params.dimensions >= QUANTIZE_DIMENSIONS_MIN;
        let codes = is_quantized.then(|| QuantizedVectors::new(params.dimensions, params.metric));
        let [links, ef_construction, _] = params.hnsw.map(|number| number as usize);
        Self {
            graph: VectorGraph::new(links, ef_construction),
            debt: Cell::new(None),
            vectors: FieldVectors {
                params: params.clone(),
                codes,
                floats: RowBlocks::new(1),
                float_bytes: 0,
                is_tiered: false,
            },
        }
    }

    /// It applies to the vectors that are set or loaded later.
    pub(crate) fn set_tiering(&mut self, is_tiered: bool) {
        self.vectors.is_tiered = is_tiered;
    }

    /// Whether exact distances may need the documents.
    pub(crate) fn reads_documents(&self) -> bool {
        !self.vectors.has_all_floats()
    }

    /// The exact distance from the nearest vector of a document. `None` if it has none, or if the
    /// index has only its code.
    pub(crate) fn distance(&self, doc_id: u32, target: &FloatVector) -> Option<f64> {
        let distance =
            |node| Some(self.vectors.params.distance(target, self.vectors.floats(node)?));
        self.graph.nodes_of(doc_id).filter_map(distance).reduce(f64::min)
    }

    /// The exact distance from the value of a hash field.
    pub(crate) fn value_distance(&self, value: &[u8], target: &FloatVector) -> Option<f64> {
        let params = &self.vectors.params;
        Some(params.distance(target, &params.decode(value)?))
    }

    /// Whether the exact distance of a document may be at most `limit`, as far as its codes tell.
    pub(crate) fn may_be_within(
        &self,
        doc_id: u32,
        (target, code): (&FloatVector, &TargetCode),
        limit: f64,
    ) -> bool {
        let codes = self.vectors.codes.as_ref().filter(|codes| codes.has_origin());
        self.graph.nodes_of(doc_id).any(|node| {
            codes.is_none_or(|codes| {
                let code = code.get_or_init(|| codes.quantize(target));
                f64::from(codes.distance_min(code, codes.get(node))) <= limit
            })
        })
    }

    /// Replaces the vectors of a document.
    pub(crate) fn set(&mut self, doc_id: u32, vectors: impl IntoIterator<Item = FloatVector>) {
        self.graph.remove(doc_id);
        self.drop_freed_vectors();
        for vector in vectors {
            let node = self.graph.add(doc_id);
            if let Some(codes) = &mut self.vectors.codes {
                codes.set(node, &vector);
            }
            self.vectors.set_floats(node, vector);
            if self.vectors.params.has_graph() {
                self.graph.mark_pending(node);
            }
            if self.is_searched() {
                // The cost of an insertion is only an estimate, so the debt rises with the backlog.
                let backlogs = (self.pending_count() / BACKLOG_VECTORS) as usize;
                let distances = self.graph.ef_construction.saturating_mul(self.graph.degree);
                self.add_debt(distances.saturating_mul(backlogs));
            }
        }
    }

    /// Adds the work of so many distances to its debt, unless there is nothing to link.
    fn add_debt(&self, distances: usize) {
        let work = distances.saturating_mul(self.vectors.distance_work());
        let debt = self.debt.get().unwrap_or(0).saturating_add(work).min(u32::MAX as usize);
        self.debt.set(Some(if self.has_work() { debt } else { 0 }));
    }

    pub(crate) fn has_debt(&self) -> bool {
        self.debt.get() > Some(0)
    }

    /// Takes the work that searches and writers have added to its debt.
    pub(crate) fn take_debt(&mut self) -> usize {
        self.debt.get_mut().as_mut().map_or(0, std::mem::take)
    }

    /// Whether any search has tried to use the graph.
    pub(crate) fn is_searched(&self) -> bool {
        self.debt.get().is_some()
    }

    fn drop_freed_vectors(&mut self) {
        for node in self.graph.take_freed() {
            self.vectors.set_floats(node, FloatVector::default());
        }
    }

    /// The approximate memory of the nodes in use.
    pub(crate) fn bytes(&self) -> usize {
        let FieldVectors { codes, floats, float_bytes, .. } = &self.vectors;
        let vector = usize::from(*float_bytes > 0) * floats.row_bytes()
            + codes.as_ref().map_or(0, |codes| codes.rows.row_bytes());
        self.graph.used_bytes(vector) + float_bytes
    }

    /// The number of vectors that are not in the graph yet.
    pub(crate) fn pending_count(&self) -> u64 {
        self.graph.pending_count()
    }

    /// Frees about `count` vectors. Returns whether more remain.
    pub(crate) fn free_batch(&mut self, count: usize) -> bool {
        let FieldVectors { codes, floats, .. } = &mut self.vectors;
        (0..count.div_ceil(ROWS_PER_BLOCK)).all(|_| {
            self.graph.free_block()
                | codes.as_mut().is_some_and(|codes| codes.rows.free_block())
                | floats.free_block()
        })
    }

    /// Whether there is anything to insert or repair.
    pub(crate) fn has_work(&self) -> bool {
        self.graph.has_work()
    }

    /// Inserts vectors and repairs the graph for about `work` work units. Returns the work done.
    pub(crate) fn maintain_graph(&mut self, work: usize) -> usize {
        let done = self.graph.maintain(&self.vectors, work);
        self.drop_freed_vectors();
        done
    }

    /// Starts an HNSW search among the `candidates` documents. `None` if brute force is faster.
    pub(crate) fn start_search(
        &self,
        target: &HnswTarget<'_>,
        candidates: &RoaringBitmap,
    ) -> Option<HnswSearch> {
        let FieldVectors { params: VectorParams { hnsw: [.., ef_runtime], .. }, codes, .. } =
            &self.vectors;
        self.add_debt(self.pending_count().min(candidates.len()) as usize);
        // Quantization may misorder the last of the nearest, so a few more are compared exactly.
        let more = if codes.is_some() { 2 + target.count / 4 } else { 0 };
        let ef = target.ef.unwrap_or(*ef_runtime as usize).max(target.count).saturating_add(more);
        let search = self.graph.start_search(ef, target.radius, Some(candidates))?;
        Some(HnswSearch(search, codes.as_ref().map(|codes| codes.quantize(target.vector))))
    }

    /// As [`VectorGraph::continue_search`].
    pub(crate) fn continue_search(
        &self,
        HnswSearch(search, code): &mut HnswSearch,
        target: &HnswTarget<'_>,
        accepts: impl Fn(u32) -> (usize, bool),
        work: usize,
    ) -> (usize, HnswOutcome) {
        let target = code.as_deref().map_or(FieldVector::Floats(target.vector), FieldVector::Code);
        self.graph.continue_search(search, (&self.vectors, target), accepts, work)
    }

    /// The results of a search, plus the documents that are not in the graph.
    pub(crate) fn results(&self, search: HnswSearch) -> RoaringBitmap {
        self.graph.results(search.0)
    }
}

impl FieldVectors {
    fn has_all_floats(&self) -> bool {
        self.codes.is_none() || self.params.is_multi_value
    }

    fn floats(&self, node: u32) -> Option<&FloatVector> {
        self.floats.row(node).first().filter(|floats| floats.bytes() > 0)
    }

    fn set_floats(&mut self, node: u32, vector: FloatVector) {
        let is_kept = self.has_all_floats() || self.is_tiered;
        if is_kept || self.floats(node).is_some() {
            let vector = if is_kept { vector } else { FloatVector::default() };
            self.float_bytes += vector.bytes();
            self.float_bytes -=
                std::mem::replace(&mut self.floats.row_mut(node)[0], vector).bytes();
        }
    }
}

impl<'v> NodeVectors for &'v FieldVectors {
    type Vector = FieldVector<'v>;

    #[inline]
    fn get(self, node: u32) -> FieldVector<'v> {
        match &self.codes {
            Some(codes) => FieldVector::Code(codes.get(node)),
            None => FieldVector::Floats(&self.floats.row(node)[0]),
        }
    }

    #[inline]
    fn distance(self, one: FieldVector<'v>, other: FieldVector<'v>) -> f32 {
        match (one, other, &self.codes) {
            (FieldVector::Code(one), FieldVector::Code(other), Some(codes)) => {
                codes.distance(one, other)
            }
            (FieldVector::Floats(one), FieldVector::Floats(other), _) => {
                self.params.distance(one, other) as f32
            }
            _ => unreachable!("all vectors of a field have one form"),
        }
    }

    #[inline]
    fn prefetch(vector: FieldVector<'v>) {
        if let FieldVector::Code(code) = vector {
            prefetch_slice(code);
        }
    }

    fn fingerprint(vector: FieldVector<'v>) -> u64 {
        match vector {
            FieldVector::Code(code) => xxh3_64(code),
            FieldVector::Floats(floats) => floats.fingerprint(),
        }
    }

    fn are_codes(self) -> bool {
        self.codes.is_some()
    }

    fn distance_work(self) -> usize {
        let bytes = if self.codes.is_some() { 2 } else { self.params.element_type.bytes().max(4) };
        DISTANCE_WORK + self.params.dimensions * bytes / 16
    }
}

impl ChunkedPersistence for VectorIndex {
    /// The next node.
    type Cursor = u32;

    fn save_chunk(&self, next: &mut u32, out: &mut ChunkEncoder) -> bool {
        let codes = &self.vectors.codes;
        self.graph.save_chunk(next, out, |node, out| {
            let Some(node) = node else {
                return codes.iter().for_each(|codes| codes.save_origin(out));
            };
            match self.vectors.floats(node).unwrap_or(&FloatVector::default()) {
                FloatVector::Single(components) => out.slice(components),
                FloatVector::Double(components) => out.slice(components),
            }
            codes.iter().for_each(|codes| codes.save_code(node, out));
        })
    }

    fn load_chunk(&mut self, input: &mut ChunkDecoder<'_>, _: &RoaringBitmap) -> Option<()> {
        let vectors = &mut self.vectors;
        self.graph.load_chunk(input, |node, input| {
            let Some(node) = node else {
                return vectors.codes.iter_mut().try_for_each(|codes| codes.load_origin(input));
            };
            let floats = match vectors.params.element_type {
                VectorType::Float64 => FloatVector::Double(input.slice()?.collect()),
                _ => FloatVector::Single(input.slice()?.collect()),
            };
            vectors.set_floats(node, floats);
            vectors.codes.iter_mut().try_for_each(|codes| codes.load_code(node, input))
        })
    }

    fn finish_load(&mut self, changed: &RoaringBitmap) -> Option<()> {
        self.graph.finish_load(changed)?;
        self.drop_freed_vectors();
        Some(())
    }
}

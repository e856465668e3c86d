//! The HNSW graph of a large collection whose elements begin with a vector.
//!
//! A node has only the offset of its element's record, so a vector is in memory once. The
//! collection reports each record that it writes, moves or removes, and a *scan* finds those that
//! were there before the graph. A node has a *copy* of its vector in two cases: after its element
//! was removed, until the links to it are repaired; and with tiering, so linking needs no disk.
//!
//! A saved graph has the *fingerprint* of each node: a hash of its element's name and vector. The
//! scan pairs them with the records, and removes the nodes that are left. So it may be of any age.
//!
//! Each node is its own document for the [`VectorGraph`]. Work is counted in its *work units*.

use std::{collections::BTreeMap, iter};

use eagle_pmem::{Log, PoolOffset, Record, prefetch_slice};
use hashbrown::HashTable;
use roaring::RoaringBitmap;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::{
    graph::{DISTANCE_WORK, GRAPH_VECTORS_MIN, HnswOutcome, NodeVectors, VectorGraph},
    hnsw::{NodeDistance, measure_all},
    rows::{ROWS_PER_BLOCK, RowBlocks},
};
use crate::{
    dash::{Dash, DashCursor},
    keyspace::offset_of,
    search::persistence::codec::{ChunkDecoder, ChunkEncoder},
    tiering::walker::Availability,
    value::fetch::ValueFetcher,
};

/// The CPU's own prefetcher follows a longer vector.
const PREFETCHED_BYTES_MAX: usize = 1024;
/// The nodes that are compared and sorted together.
const BATCH_NODES: usize = 256;
/// The memory of an entry in a B-tree of offsets. They ascend, which leaves its nodes half full.
const OFFSET_ENTRY_BYTES: usize = 28;
/// The records that a step of the scan reads together.
const SCAN_RECORDS: usize = 64;
/// The cost of a record for the scan.
const SCAN_WORK: usize = 400;
/// A graph whose nodes are mostly free is built again, if no more elements than this are left.
const REBUILT_ELEMENTS_MAX: usize = 10_000;

/// What a data type tells about the vectors of one collection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GraphParams {
    /// The first byte of the fields that have a vector.
    pub(crate) field_prefix: u8,
    pub(crate) vector_bytes: usize,
    /// It is never NaN.
    pub(crate) distance: fn(&[u8], &[u8]) -> f32,
    /// `M` and `EF_CONSTRUCTION`.
    pub(crate) degree: usize,
    pub(crate) ef_construction: usize,
}

#[derive(Debug)]
pub(crate) struct ElementGraph {
    nodes: GraphImage,
    vectors: NodeRecords,
    /// The nodes that have a record, by its offset. A hash table would stall the core as it grows.
    by_offset: BTreeMap<PoolOffset, u32>,
    scan: Option<DashCursor>,
    /// Each element has a node.
    is_complete: bool,
    /// The nodes before this one were loaded, and are yet to be checked for a record.
    unchecked: u32,
    /// All nodes have copies, or get them from the scan.
    keeps_copies: bool,
    /// The number of nodes that were ever added, and how many of them a saved graph has linked.
    pub(crate) added: u64,
    pub(crate) saved: u64,
}

/// The part of a graph that is saved.
#[derive(Debug)]
pub(crate) struct GraphImage {
    graph: VectorGraph,
    fingerprints: RowBlocks<u64>,
    /// The loaded nodes that have no record yet, by fingerprint.
    unpaired: HashTable<u32>,
}

/// Where the vectors of the nodes are.
#[derive(Debug)]
struct NodeRecords {
    params: GraphParams,
    /// Raw offsets; 0 for none.
    offsets: RowBlocks<u64>,
    copies: RowBlocks<Box<[u8]>>,
    copied_bytes: usize,
}

#[derive(Clone, Copy)]
struct RecordReader<'a> {
    records: &'a NodeRecords,
    log: &'a Log,
    fetcher: Option<&'a ValueFetcher<'a>>,
}

/// A graph for a command, or for its planner. A vector that is missing is infinitely far.
#[derive(Clone, Copy)]
pub(crate) struct GraphView<'a> {
    graph: &'a ElementGraph,
    reader: RecordReader<'a>,
}

impl ElementGraph {
    /// About how many times more a node costs in a filtered search than in a scan of all elements.
    pub(crate) const SEARCH_COST_FACTOR: usize = 8;

    /// Whether a collection of this size needs a graph.
    pub(crate) fn is_needed(elements: usize) -> bool {
        elements as u64 > GRAPH_VECTORS_MIN
    }

    pub(crate) fn new(params: GraphParams, saved: Option<GraphImage>) -> Self {
        let new = GraphImage::new(params.degree);
        let nodes = saved.filter(|saved| saved.graph.degree == new.graph.degree).unwrap_or(new);
        let (offsets, copies) = (RowBlocks::new(1), RowBlocks::new(1));
        Self {
            vectors: NodeRecords { params, offsets, copies, copied_bytes: 0 },
            by_offset: BTreeMap::new(),
            scan: Some(DashCursor::START),
            is_complete: false,
            unchecked: nodes.graph.node_count,
            keeps_copies: false,
            added: nodes.graph.pending_count(),
            saved: 0,
            nodes,
        }
    }

    /// `None` until each element has a node.
    pub(crate) fn view<'a>(
        &'a self,
        log: &'a Log,
        fetcher: Option<&'a ValueFetcher<'a>>,
    ) -> Option<GraphView<'a>> {
        let reader = RecordReader { records: &self.vectors, log, fetcher };
        self.is_complete.then_some(GraphView { graph: self, reader })
    }

    /// A graph for searches on another thread.
    pub(crate) fn share(&mut self) -> Self {
        let mut shared = Self::new(self.vectors.params, None);
        shared.nodes.graph = self.nodes.graph.share();
        shared.vectors.offsets = self.vectors.offsets.share();
        shared.vectors.copies = self.vectors.copies.share();
        Self { is_complete: self.is_complete, keeps_copies: self.keeps_copies, ..shared }
    }

    pub(crate) fn image(&self) -> &GraphImage {
        &self.nodes
    }

    pub(crate) fn len(&self) -> usize {
        self.by_offset.len()
    }

    /// The number of elements that wait to be linked.
    pub(crate) fn pending_count(&self) -> u64 {
        if self.nodes.graph.has_work() { self.nodes.graph.pending_count() } else { 0 }
    }

    pub(crate) fn is_oversized(&self) -> bool {
        let len_max = REBUILT_ELEMENTS_MAX.min(self.nodes.graph.node_count as usize / 4);
        self.is_complete && self.len() < len_max
    }

    pub(crate) fn set_ef_construction(&mut self, ef: usize) {
        self.vectors.params.ef_construction = ef;
    }

    /// Its memory.
    pub(crate) fn bytes(&self) -> usize {
        let NodeRecords { offsets, copies, copied_bytes, .. } = &self.vectors;
        let GraphImage { graph, fingerprints, unpaired } = &self.nodes;
        let tables = self.len() * OFFSET_ENTRY_BYTES + unpaired.allocation_size();
        graph.bytes()
            + fingerprints.bytes()
            + offsets.bytes()
            + copies.bytes()
            + copied_bytes
            + tables
    }

    /// Frees a part of a dropped graph. Returns whether more remains.
    pub(crate) fn free_block(&mut self) -> bool {
        (0..ROWS_PER_BLOCK).for_each(|_| _ = self.by_offset.pop_last());
        self.nodes.graph.free_block()
            | self.nodes.fingerprints.free_block()
            | self.vectors.offsets.free_block()
            | self.vectors.copies.free_block()
    }

    /// Takes note of an element's record, which it may know already.
    pub(crate) fn add(&mut self, offset: PoolOffset, record: Record<'_>) {
        let Some(vector) = self.vector_of(record) else { return };
        let node = self.node_at(offset).unwrap_or_else(|| {
            let fingerprint = fingerprint(record, vector);
            let node = self.nodes.take_unpaired(fingerprint).unwrap_or_else(|| {
                self.added += 1;
                self.nodes.add(fingerprint)
            });
            self.attach(node, offset);
            node
        });
        self.vectors.set_copy(node, if self.keeps_copies { vector } else { &[] });
    }

    /// An element's record is about to get this value, or to be removed. Its node stays if the
    /// vector does.
    pub(crate) fn before_change(&mut self, log: &Log, offset: PoolOffset, value: &[u8]) {
        let Some(node) = self.node_at(offset) else { return };
        let stored = log.try_read(offset).and_then(|record| self.vector_of(record));
        let vector = stored.or_else(|| self.vectors.copy(node));
        if vector.is_some_and(|vector| value.starts_with(vector)) {
            return;
        }
        self.detach(offset);
        if let Some(vector) = stored {
            self.vectors.set_copy(node, vector);
        }
        self.remove_node(node);
    }

    pub(crate) fn on_moved(&mut self, from: PoolOffset, to: PoolOffset) {
        if let Some(node) = self.detach(from) {
            self.attach(node, to);
        }
    }

    pub(crate) fn has_work(&self, log: &Log) -> bool {
        self.scan.is_some()
            || self.unchecked > 0
            || self.keeps_copies != log.is_tiered()
            || self.nodes.graph.has_work()
    }

    /// Scans `elements`, links and repairs for about `work`. Returns the work done, which is 0
    /// while it waits for the disk.
    pub(crate) fn maintain(&mut self, log: &Log, elements: &Dash, work: usize) -> usize {
        if self.keeps_copies != log.is_tiered() {
            (self.keeps_copies, self.scan) = (log.is_tiered(), Some(DashCursor::START));
        }
        let mut done = 0;
        while done < work && (self.scan.is_some() || self.unchecked > 0) {
            if self.scan.is_none() {
                done += self.check_loaded_node();
            } else if self.continue_scan(log, elements) {
                done += SCAN_RECORDS * SCAN_WORK;
            } else {
                return done;
            }
        }
        // Without tiering, cold records are on their way into memory.
        if done < work && (self.keeps_copies || !log.has_cold_extents()) {
            let reader = RecordReader { records: &self.vectors, log, fetcher: None };
            self.nodes.graph.ef_construction = self.vectors.params.ef_construction;
            done += self.nodes.graph.maintain(reader, work - done);
            self.drop_freed_copies();
        }
        done
    }

    /// Returns false if records must come from the disk first.
    fn continue_scan(&mut self, log: &Log, elements: &Dash) -> bool {
        let (mut next, mut offsets) = (self.scan, Vec::new());
        while let Some(cursor) = next.filter(|_| offsets.len() < SCAN_RECORDS) {
            let after = elements.scan(cursor, |entry, _| offsets.push(offset_of(entry)));
            next = (after != DashCursor::START).then_some(after);
        }
        offsets.iter().for_each(|offset| log.prefetch(*offset));
        let mut has_all = true;
        for offset in offsets {
            let has_copy = |node| self.keeps_copies == self.vectors.copy(node).is_some();
            if self.node_at(offset).is_some_and(has_copy) {
                continue;
            }
            has_all &= Availability::fetch(log, offset) != Availability::Pending;
            log.try_read(offset).into_iter().for_each(|record| self.add(offset, record));
        }
        if has_all {
            self.scan = next;
        }
        if self.scan.is_none() {
            self.nodes.unpaired = HashTable::new();
            self.is_complete = self.unchecked == 0;
        }
        has_all
    }

    /// Removes the next loaded node if its element is gone. Returns the work done.
    fn check_loaded_node(&mut self) -> usize {
        self.unchecked -= 1;
        if self.vectors.offset(self.unchecked) == 0 {
            self.remove_node(self.unchecked);
        }
        if self.unchecked == 0 {
            self.is_complete = true;
            // The deleted nodes have no vectors, so searches cannot pass them.
            self.nodes.graph.start_repair();
        }
        DISTANCE_WORK
    }

    fn remove_node(&mut self, node: u32) {
        let graph = &mut self.nodes.graph;
        graph.remove(node);
        if graph.is_live(node) && self.vectors.copy(node).is_none() {
            // No search would find its duplicates.
            graph.relink(node);
        }
        self.drop_freed_copies();
    }

    fn drop_freed_copies(&mut self) {
        for node in self.nodes.graph.take_freed() {
            self.vectors.set_copy(node, &[]);
        }
    }

    fn vector_of<'r>(&self, record: Record<'r>) -> Option<&'r [u8]> {
        let GraphParams { field_prefix, vector_bytes, .. } = self.vectors.params;
        record.value().get(..vector_bytes).filter(|_| record.key().starts_with(&[field_prefix]))
    }

    fn node_at(&self, offset: PoolOffset) -> Option<u32> {
        self.by_offset.get(&offset).copied()
    }

    fn attach(&mut self, node: u32, offset: PoolOffset) {
        self.vectors.offsets.row_mut(node)[0] = offset.raw();
        self.by_offset.insert(offset, node);
    }

    fn detach(&mut self, offset: PoolOffset) -> Option<u32> {
        let node = self.by_offset.remove(&offset)?;
        self.vectors.offsets.row_mut(node)[0] = 0;
        Some(node)
    }
}

fn fingerprint(record: Record<'_>, vector: &[u8]) -> u64 {
    xxh3_64_with_seed(record.key(), xxh3_64(vector))
}

impl GraphImage {
    fn new(degree: usize) -> Self {
        let graph = VectorGraph::new(degree, 0);
        Self { graph, fingerprints: RowBlocks::new(1), unpaired: HashTable::new() }
    }

    fn add(&mut self, fingerprint: u64) -> u32 {
        let node = self.graph.add(self.graph.next_node());
        self.graph.mark_pending(node);
        self.fingerprints.row_mut(node)[0] = fingerprint;
        node
    }

    fn take_unpaired(&mut self, fingerprint: u64) -> Option<u32> {
        let is_match = |node: &u32| self.fingerprints.row(*node) == [fingerprint];
        Some(self.unpaired.find_entry(fingerprint, is_match).ok()?.remove().0)
    }

    /// Writes nodes from `next` on, and returns whether more follow.
    pub(crate) fn save_chunk(&self, next: &mut u32, out: &mut ChunkEncoder) -> bool {
        out.varint(self.graph.degree as u64);
        self.graph.save_chunk(next, out, |node, out| {
            node.into_iter().for_each(|node| out.put(self.fingerprints.row(node)[0]));
        })
    }

    /// Adds a chunk to the earlier ones. `None` if it is invalid.
    pub(crate) fn load_chunk(earlier: Option<Self>, input: &mut ChunkDecoder<'_>) -> Option<Self> {
        let degree = input.varint()? as usize;
        let mut image = earlier.unwrap_or_else(|| Self::new(degree));
        image.graph.load_chunk(input, |node, input| {
            if let Some(node) = node {
                image.fingerprints.row_mut(node)[0] = input.get()?;
            }
            Some(())
        })?;
        Some(image)
    }

    /// `None` if the chunks are inconsistent.
    pub(crate) fn finish_load(mut self) -> Option<Self> {
        self.graph.finish_load(&RoaringBitmap::new())?;
        let hash = |node: &u32| self.fingerprints.row(*node)[0];
        for node in (0..self.graph.node_count).flat_map(|node| self.graph.nodes_of(node)) {
            self.unpaired.insert_unique(hash(&node), node, hash);
        }
        Some(self)
    }
}

impl NodeRecords {
    #[inline]
    fn offset(&self, node: u32) -> u64 {
        self.offsets.row(node).first().copied().unwrap_or(0)
    }

    fn copy(&self, node: u32) -> Option<&[u8]> {
        self.copies.row(node).first().map(|copy| &**copy).filter(|copy| !copy.is_empty())
    }

    /// An empty vector drops the copy. The vector of a node never changes.
    fn set_copy(&mut self, node: u32, vector: &[u8]) {
        let old_bytes = self.copy(node).map_or(0, <[u8]>::len);
        if old_bytes != vector.len() {
            self.copies.row_mut(node)[0] = vector.into();
            self.copied_bytes = self.copied_bytes + vector.len() - old_bytes;
        }
    }
}

impl<'a> RecordReader<'a> {
    fn record(self, node: u32) -> Option<Record<'a>> {
        let offset =
            Some(self.records.offset(node)).filter(|raw| *raw > 0).map(PoolOffset::from_raw)?;
        self.fetcher.map_or_else(|| Some(self.log.read(offset)), |fetcher| fetcher.record(offset))
    }

    #[inline(never)]
    fn copy_or_record(self, node: u32) -> &'a [u8] {
        let stored = || self.record(node)?.value().get(..self.records.params.vector_bytes);
        self.records.copy(node).or_else(stored).unwrap_or_default()
    }
}

impl<'a> NodeVectors for RecordReader<'a> {
    type Vector = &'a [u8];

    #[inline(always)]
    fn get(self, node: u32) -> &'a [u8] {
        let raw = self.records.offset(node);
        if raw == 0 || self.log.has_cold_data() {
            return self.copy_or_record(node);
        }
        &self.log.read(PoolOffset::from_raw(raw)).value()[..self.records.params.vector_bytes]
    }

    #[inline]
    fn distance(self, one: &[u8], other: &[u8]) -> f32 {
        if one.is_empty() || other.is_empty() {
            return f32::INFINITY;
        }
        (self.records.params.distance)(one, other)
    }

    #[inline]
    fn prefetch(vector: &[u8]) {
        prefetch_slice(&vector[..vector.len().min(PREFETCHED_BYTES_MAX)]);
    }

    fn fingerprint(vector: &[u8]) -> u64 {
        xxh3_64(vector)
    }

    fn distance_work(self) -> usize {
        self.records.params.distance_work()
    }
}

impl GraphParams {
    /// The cost of a distance.
    pub(crate) fn distance_work(&self) -> usize {
        DISTANCE_WORK + self.vector_bytes / 8
    }
}

impl<'a> GraphView<'a> {
    /// The element of a node. `None` if it has none, or if a planner has to fetch it.
    pub(crate) fn record(self, node: u32) -> Option<Record<'a>> {
        self.reader.record(node)
    }

    /// The nodes of the `ef` accepted elements that seem nearest, and of all that are not linked.
    /// It gives up after about `steps_max` nodes. `None` if all elements should be compared.
    pub(crate) fn search(
        self,
        target: &'a [u8],
        (ef, steps_max): (usize, usize),
        accepts: impl Fn(u32) -> bool,
    ) -> Option<RoaringBitmap> {
        let graph = &self.graph.nodes.graph;
        let mut search = graph.start_search(ef, None, None)?;
        let work = steps_max.saturating_mul(graph.degree * self.reader.distance_work());
        // A filter that few pass would lead it through the whole graph. With tiering, a scan may
        // need more records than fit in the cache.
        let scan_work = graph.doc_count * self.reader.distance_work();
        let may_scan = steps_max < usize::MAX && work >= scan_work && !self.graph.keeps_copies;
        let work = if may_scan { scan_work / ElementGraph::SEARCH_COST_FACTOR } else { work };
        let accepts = |node| (0, accepts(node));
        match graph.continue_search(&mut search, (self.reader, target), accepts, work).1 {
            HnswOutcome::UseBruteForce => None,
            HnswOutcome::InProgress if may_scan => None,
            HnswOutcome::InProgress | HnswOutcome::Complete => Some(graph.results(search)),
        }
    }

    /// Visits the elements among `nodes`, or all, whose distance from `target` is wanted. The
    /// nearest of each batch come first, so that a caller soon wants fewer.
    pub(crate) fn compare(
        self,
        target: &'a [u8],
        nodes: Option<RoaringBitmap>,
        is_wanted: impl Fn(f32) -> bool,
        mut visit: impl FnMut(f32, u32),
    ) {
        let all = 0..if nodes.is_some() { 0 } else { self.graph.nodes.graph.node_count };
        let nodes = nodes.into_iter().flatten().chain(all);
        let mut nodes = nodes.filter(|node| self.graph.vectors.offset(*node) > 0);
        let is_wanted = |near: &NodeDistance| is_wanted(near.distance());
        let mut batch = Vec::with_capacity(BATCH_NODES);
        let batches = iter::from_fn(|| {
            batch.clear();
            batch.extend(nodes.by_ref().take(BATCH_NODES));
            let mut measured = Vec::with_capacity(batch.len());
            measure_all((self.reader, target), &batch, &mut measured);
            measured.retain(is_wanted);
            measured.sort_unstable();
            (!batch.is_empty()).then(|| measured.into_iter().take_while(is_wanted))
        });
        let visit = |near: NodeDistance| visit(near.distance(), near.node());
        match self.reader.fetcher {
            Some(fetcher) => _ = fetcher.fetch_each(batches.flatten(), visit),
            None => batches.flatten().for_each(visit),
        }
    }

    /// The links of the element with this record in each layer, from the highest. It has no layers
    /// unless it is linked.
    pub(crate) fn links(self, offset: PoolOffset) -> Vec<RoaringBitmap> {
        let graph = &self.graph.nodes.graph;
        let node = self.graph.node_at(offset).filter(|node| !graph.links.get(*node, 0).is_empty());
        let Some(node) = node else { return Vec::new() };
        let layers = (0..graph.layer_count(node)).rev();
        layers.map(|layer| graph.links.get(node, layer).iter().collect()).collect()
    }

    pub(crate) fn top_layer(self) -> usize {
        let graph = &self.graph.nodes.graph;
        graph.entry_point.map_or(0, |node| graph.layer_count(node).saturating_sub(1))
    }

    pub(crate) fn pending_count(self) -> usize {
        self.graph.pending_count() as usize
    }
}

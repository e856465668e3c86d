//! Saves and loads a vector index: its nodes in order, each with its vector, its *code* (the
//! quantized vector, relative to a common origin) and its HNSW links. It is saved in *chunks*,
//! between which documents may change. `changed` has the IDs of those documents.
//!
//! Invariant: the graph is not maintained during a save. So no link changes, and a node changes
//! only with its document, which loading then removes as a write would.
//!
//! A *node* is one vector of a document. It is *pending* until it is inserted into the graph. A
//! *duplicate* has no links, and is found through an almost equal node, its *representative*.

use roaring::RoaringBitmap;

use super::{NONE, VectorIndex, VectorNode};
use crate::search::{
    persistence::codec::{ChunkDecoder, ChunkEncoder, ChunkedPersistence},
    vector::{
        distance::{FloatVector, VectorType},
        hnsw::LAYERS_MAX,
    },
};

/// The states of a saved node.
const FREE: u8 = 0;
const PENDING: u8 = 1;
const IN_USE: u8 = 2;

impl ChunkedPersistence for VectorIndex {
    /// The next node.
    type Cursor = u32;

    fn save_chunk(&self, next: &mut u32, out: &mut ChunkEncoder) -> bool {
        out.put(*next);
        if *next == 0 {
            out.put(self.entry_point.unwrap_or(NONE));
            self.quantized.iter().for_each(|codes| codes.save_origin(out));
        }
        while (*next as usize) < self.node_count() {
            self.save_node(*next, out);
            *next += 1;
            if out.is_full() {
                return true;
            }
        }
        false
    }

    fn load_chunk(&mut self, input: &mut ChunkDecoder<'_>, _: &RoaringBitmap) -> Option<()> {
        let first = input.get::<u32>().filter(|first| *first as usize == self.node_count())?;
        if first == 0 {
            self.entry_point = Some(input.get()?).filter(|node| *node != NONE);
            self.quantized.iter_mut().try_for_each(|codes| codes.load_origin(input))?;
        }
        while !input.is_empty() {
            self.load_node(input)?;
        }
        Some(())
    }

    fn finish_load(&mut self, changed: &RoaringBitmap) -> Option<()> {
        let nodes = 0..self.node_count() as u32;
        let is_linked = |node: &u32| nodes.contains(node) && self.layer_count(*node) > 0;
        let is_valid = |entry: &VectorNode| {
            entry.layers.iter().flatten().all(|link| nodes.contains(link))
                && (entry.representative == NONE || is_linked(&entry.representative))
        };
        if !self.nodes.iter().flatten().all(is_valid) || !self.entry_point.iter().all(is_linked) {
            return None;
        }
        for node in nodes.clone() {
            let VectorNode { representative, doc_id, .. } = *self.node(node);
            if representative != NONE && changed.contains(doc_id) {
                // The representative may have been deleted before it was saved.
                self.node_mut(node).representative = NONE;
            } else if representative != NONE {
                self.add_duplicate(node, representative);
            }
        }
        for node in nodes {
            if self.layer_count(node) == 0 {
                continue;
            }
            self.delete_if_unused(node);
            // An interrupted removal of links to deleted nodes may have isolated it. `relink` makes
            // it pending again.
            let is_isolated = self.links(node, 0).is_empty() && self.entry_point != Some(node);
            if is_isolated && self.is_live(node) {
                self.relink(node);
            }
        }
        changed.iter().for_each(|doc_id| self.set(doc_id, None));
        Some(())
    }
}

impl VectorIndex {
    fn save_node(&self, node: u32, out: &mut ChunkEncoder) {
        let entry = self.node(node);
        if entry.doc_id == NONE && entry.layers.is_empty() {
            return out.put(FREE);
        }
        out.put(if self.pending.contains(node) { PENDING } else { IN_USE });
        out.put(entry.doc_id);
        out.put(entry.representative);
        match &entry.vector {
            FloatVector::Single(components) => out.slice(components),
            FloatVector::Double(components) => out.slice(components),
        }
        self.quantized.iter().for_each(|codes| codes.save_code(node, out));
        out.put(entry.layers.len() as u8);
        entry.layers.iter().for_each(|links| out.slice(links));
    }

    fn load_node(&mut self, input: &mut ChunkDecoder<'_>) -> Option<()> {
        let (node, state) = (self.node_count() as u32, input.get::<u8>()?);
        if state == FREE {
            self.push_node(VectorNode::new(FloatVector::default(), NONE, NONE));
            self.free.push(node);
            return Some(());
        }
        let (doc_id, representative) = (input.get()?, input.get()?);
        let vector = match self.params.element_type {
            VectorType::Float64 => FloatVector::Double(input.slice()?.collect()),
            _ => FloatVector::Single(input.slice()?.collect()),
        };
        self.quantized.iter_mut().try_for_each(|codes| codes.load_code(node, input))?;
        let count = input.get::<u8>().map(usize::from).filter(|count| *count <= LAYERS_MAX)?;
        let mut layers = Vec::with_capacity(count);
        for _ in 0..count {
            layers.push(input.slice()?.collect());
        }
        self.bytes += self.node_bytes() + vector.bytes() + self.link_bytes(count);
        self.push_node(VectorNode {
            representative,
            layers,
            ..VectorNode::new(vector, doc_id, NONE)
        });
        if doc_id != NONE {
            self.add_to_document(node);
            if state == PENDING {
                self.mark_pending(node);
            }
        }
        Some(())
    }
}

//! Saves and loads a graph: its nodes in order, each with its owner's data and its links. It is
//! saved in *chunks*, between which documents may change. `changed` has the IDs of those documents.
//!
//! Invariant: the graph is not maintained during a save. So no link changes, and a node changes
//! only with its document, which loading then removes as a write would.
//!
//! A *node* is one vector of a document. It is *pending* until it is inserted into the graph. A
//! *duplicate* has no links, and is found through an almost equal node, its *representative*.

use roaring::RoaringBitmap;

use super::{NONE, VectorGraph, VectorNode};
use crate::search::{
    persistence::codec::{ChunkDecoder, ChunkEncoder},
    vector::hnsw::LAYERS_MAX,
};

/// The states of a saved node.
const FREE: u8 = 0;
const PENDING: u8 = 1;
const IN_USE: u8 = 2;

impl VectorGraph {
    /// Writes nodes from `next` on, and returns whether more follow. `save` adds the owner's data:
    /// first for no node, and then for each one in use.
    pub(crate) fn save_chunk(
        &self,
        next: &mut u32,
        out: &mut ChunkEncoder,
        save: impl Fn(Option<u32>, &mut ChunkEncoder),
    ) -> bool {
        out.put(*next);
        if *next == 0 {
            out.put(self.entry_point.unwrap_or(NONE));
            save(None, out);
        }
        while *next < self.node_count {
            self.save_node(*next, out, &save);
            *next += 1;
            if out.is_full() {
                return true;
            }
        }
        false
    }

    /// `load` reads what `save` has written.
    pub(crate) fn load_chunk(
        &mut self,
        input: &mut ChunkDecoder<'_>,
        mut load: impl FnMut(Option<u32>, &mut ChunkDecoder<'_>) -> Option<()>,
    ) -> Option<()> {
        let first = input.get::<u32>().filter(|first| *first == self.node_count)?;
        if first == 0 {
            self.entry_point = Some(input.get()?).filter(|node| *node != NONE);
            load(None, input)?;
        }
        while !input.is_empty() {
            self.load_node(input, &mut load)?;
        }
        Some(())
    }

    pub(crate) fn finish_load(&mut self, changed: &RoaringBitmap) -> Option<()> {
        let nodes = 0..self.node_count;
        let is_linked = |node: &u32| nodes.contains(node) && self.layer_count(*node) > 0;
        let is_valid = |node: u32| {
            let mut links =
                (0..self.layer_count(node)).flat_map(|layer| self.links.get(node, layer));
            let representative = self.node(node).representative;
            links.all(|link| nodes.contains(link))
                && (representative == NONE || is_linked(&representative))
        };
        if !nodes.clone().all(is_valid) || !self.entry_point.iter().all(is_linked) {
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
            let is_isolated = self.links.get(node, 0).is_empty() && self.entry_point != Some(node);
            if is_isolated && self.is_live(node) {
                self.relink(node);
            }
        }
        changed.iter().for_each(|doc_id| self.remove(doc_id));
        Some(())
    }

    fn save_node(
        &self,
        node: u32,
        out: &mut ChunkEncoder,
        save: impl Fn(Option<u32>, &mut ChunkEncoder),
    ) {
        let entry = self.node(node);
        if entry.doc_id == NONE && entry.layers == 0 {
            return out.put(FREE);
        }
        out.put(if self.pending.contains(node) { PENDING } else { IN_USE });
        out.put(entry.doc_id);
        out.put(entry.representative);
        save(Some(node), out);
        out.put(entry.layers);
        (0..self.layer_count(node)).for_each(|layer| out.slice(self.links.get(node, layer)));
    }

    fn load_node(
        &mut self,
        input: &mut ChunkDecoder<'_>,
        mut load: impl FnMut(Option<u32>, &mut ChunkDecoder<'_>) -> Option<()>,
    ) -> Option<()> {
        let (node, state) = (self.node_count, input.get::<u8>()?);
        self.node_count += 1;
        if state == FREE {
            self.free(node);
            return Some(());
        }
        let doc_id = input.get()?;
        self.node_mut(node).representative = input.get()?;
        load(Some(node), input)?;
        let layers = input.get::<u8>().map(usize::from).filter(|count| *count <= LAYERS_MAX)?;
        self.set_layers(node, layers);
        for layer in 0..layers {
            self.links.set(node, layer, input.slice()?);
        }
        if doc_id != NONE {
            self.add_to_document(node, doc_id);
            if state == PENDING {
                self.mark_pending(node);
            }
        }
        Some(())
    }
}

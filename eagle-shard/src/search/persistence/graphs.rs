//! Saves and loads the graphs of collections ([`ElementGraph`]).
//!
//! Their chunks come first in the file, because they need no index definitions.
//!
//! ```text
//!  chunk:  ├ collection ID 8 ┼ nodes ┤       a chunk without nodes completes its graph
//! ```

use std::sync::mpsc::{Receiver, Sender, TryRecvError};

use eagle_pmem::CollectionId;

use super::{
    codec::{ChunkDecoder, ChunkEncoder},
    file::{FileWriter, GRAPH_TAG},
};
use crate::{
    search::{
        LocalIndexes,
        vector::element_graph::{ElementGraph, GraphImage},
    },
    shard::Shard,
    value::{by_id::IdMap, elements::CollectionTable},
};

/// The progress of a save.
#[derive(Debug, Default)]
pub(super) struct GraphSave {
    /// The last one is being written, from `next_node` on.
    pub(super) remaining: Vec<CollectionId>,
    next_node: u32,
    /// The new [`ElementGraph::saved`] of the others.
    pub(super) written: Vec<(CollectionId, u64)>,
}

/// The side of a load that reads the file.
#[derive(Debug)]
pub(super) struct GraphLoader {
    pub(super) sender: Sender<(u64, GraphImage)>,
    pub(super) current: Option<(u64, GraphImage)>,
}

/// The shard's side.
#[derive(Debug, Default)]
pub(crate) struct SavedGraphs {
    pub(super) receiver: Option<Receiver<(u64, GraphImage)>>,
    /// Those that their collections have not taken yet.
    pub(crate) loaded: IdMap<GraphImage>,
}

impl GraphSave {
    /// Writes the next chunk. The graph of a deleted collection stays incomplete.
    pub(super) fn write_chunk(&mut self, collections: &CollectionTable, writer: &mut FileWriter) {
        let Some(&id) = self.remaining.last() else { return };
        if let Some(graph) = collections.graph(id) {
            let mut chunk = ChunkEncoder::default();
            chunk.put(id.raw());
            let has_more = graph.image().save_chunk(&mut self.next_node, &mut chunk);
            writer.add_block(GRAPH_TAG, &chunk);
            if has_more {
                return;
            }
            chunk.clear();
            chunk.put(id.raw());
            writer.add_block(GRAPH_TAG, &chunk);
            self.written.push((id, graph.added.saturating_sub(graph.pending_count())));
        }
        self.remaining.pop();
        self.next_node = 0;
    }
}

impl GraphLoader {
    pub(super) fn load_chunk(&mut self, input: &mut ChunkDecoder<'_>) -> Option<()> {
        let id = input.get()?;
        let earlier =
            self.current.take().filter(|current| current.0 == id).map(|current| current.1);
        if input.is_empty() {
            // The shard may be gone.
            let _ = self.sender.send((id, earlier?.finish_load()?));
        } else {
            self.current = Some((id, GraphImage::load_chunk(earlier, input)?));
        }
        Some(())
    }
}

impl SavedGraphs {
    pub(super) fn is_loading(&self) -> bool {
        self.receiver.is_some() || !self.loaded.is_empty()
    }
}

impl LocalIndexes {
    /// Whether the graph of a collection is neither being loaded nor being saved.
    pub(crate) fn can_change_graph(&self, id: CollectionId) -> bool {
        self.saved_graphs.receiver.is_none()
            && self.save.as_ref().is_none_or(|save| save.graphs.remaining.last() != Some(&id))
    }
}

impl Shard {
    /// Takes the graphs that the loader has finished, and drops those without a collection.
    pub(crate) fn receive_saved_graphs(&mut self) {
        let saved = &mut self.search.saved_graphs;
        if self.replay.is_some() || !saved.is_loading() {
            return;
        }
        while let Some(receiver) = &saved.receiver {
            match receiver.try_recv() {
                Ok((id, image)) => _ = saved.loaded.insert(CollectionId::from_raw(id), image),
                Err(TryRecvError::Empty) => break,
                Err(TryRecvError::Disconnected) => saved.receiver = None,
            }
        }
        saved.loaded.retain(|id, _| self.collections.graphs.all.contains(id));
    }

    pub(super) fn element_graphs(&self) -> impl Iterator<Item = &ElementGraph> {
        self.collections.graphs.all.iter().filter_map(|id| self.collections.graph(*id))
    }
}

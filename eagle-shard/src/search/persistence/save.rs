//! Writes the search indexes of a shard in slices of background work, one index after the other.
//!
//! Documents may change meanwhile, but definitions may not: a change of a definition, a flush and a
//! swap abort the save. The file is valid once the log is durable up to the position at which it
//! was complete, because it may reflect any write up to there.
//!
//! A *chunk* is a piece of an index of bounded size. Budgets count *records*: the time to process
//! one log record. To *link* a vector is to insert it into its HNSW graph. A *build* is the scan
//! that indexes existing keys. The file's header has a *mark*, the point in the log at which the
//! save began, and a *fingerprint* (hash) of each definition.

use eagle_pmem::{CollectionId, LogPosition};

use super::{
    codec::{ChunkEncoder, ChunkedPersistence},
    file::{FileHeader, FileWriter, IndexFooter, fingerprint},
    graphs::GraphSave,
};
use crate::{
    search::index::{DocumentIndex, shard_indexes::LocalIndex},
    shard::Shard,
};

/// The budget cost of a chunk, in records.
const RECORDS_PER_CHUNK: usize = 64;
/// Background work pauses while this many bytes wait to be taken.
const BUFFERED_BYTES_MAX: usize = 1 << 20;
/// A save is aborted after this many changes more than the index has documents. The index keeps a
/// history of them meanwhile, and little of the file would be of use.
const EXTRA_CHANGES_MAX: u64 = 100_000;
/// Rough costs of indexing a document, and of linking a vector, in microseconds.
const DOCUMENT_US: u64 = 10;
const VECTOR_US: u64 = 200;

/// A save in progress.
#[derive(Debug)]
pub(crate) struct IndexSave {
    /// It counts as a running search with this ID, so that no term ID is reused.
    pub(crate) search_id: u64,
    writer: FileWriter,
    pub(super) graphs: GraphSave,
    /// For the indexes that are written, and the one that is being written.
    footers: Vec<IndexFooter>,
    cursor: <DocumentIndex as ChunkedPersistence>::Cursor,
    chunk: ChunkEncoder,
    /// How many more changes the current index may have.
    changes_left: u64,
    /// The unsaved documents of each index at the start.
    unsaved_docs: Vec<u64>,
    /// The log's position when the file was complete.
    end_position: Option<LogPosition>,
}

impl IndexSave {
    /// Whether the index at this position is being written.
    pub(crate) fn is_writing(&self, at: usize) -> bool {
        self.end_position.is_none() && at + 1 == self.footers.len()
    }

    /// Whether chunks remain to be written.
    pub(crate) fn is_incomplete(&self) -> bool {
        self.end_position.is_none()
    }

    /// Records that a document of the index that is being written changes.
    pub(crate) fn record_change(&mut self, doc_id: Option<u32>) {
        self.footers.last_mut().expect("an index is being written").changed.extend(doc_id);
        self.changes_left = self.changes_left.saturating_sub(1);
    }

    /// Records that a document of that index has lost an expired field, which the log may not show.
    pub(crate) fn record_unlogged_change(&mut self) {
        self.footers.last_mut().expect("an index is being written").needs_comparison = true;
    }

    fn start_index(&mut self, local: &LocalIndex) {
        let needs_comparison =
            local.build.is_some() || !local.has_scanned || !local.unread.is_empty();
        self.footers.push(IndexFooter { needs_comparison, ..IndexFooter::default() });
        self.cursor = Default::default();
        // Each change is recorded with the doc ID before and after it.
        self.changes_left = 2 * (local.index.len() + EXTRA_CHANGES_MAX);
    }
}

/// What a restart would have to index again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UnsavedIndexes {
    /// The documents and the approximate memory of all indexes.
    pub documents: u64,
    /// The file is about as large.
    pub bytes: u64,
    /// The share of those bytes that a save would bring up to date. Unlinked vectors have none.
    pub changed_bytes: u64,
    /// A rough estimate of the work that a restart would repeat, in microseconds. An index counts
    /// only once 1 % of it is unsaved.
    pub work_us: u64,
    /// How often a key was indexed since the start.
    pub indexed_keys: u64,
    /// Whether vectors are being linked.
    pub has_graph_work: bool,
    /// Whether an index is being loaded or built.
    pub is_building: bool,
}

impl Shard {
    /// How much of the search indexes is unsaved. `None` if there is no index.
    #[must_use]
    pub fn unsaved_indexes(&self) -> Option<UnsavedIndexes> {
        let (indexed_keys, has_graph_work) = (self.search.indexed_keys, self.has_graph_work());
        let mut all = UnsavedIndexes { indexed_keys, has_graph_work, ..Default::default() };
        for LocalIndex { index, build, unsaved_docs, .. } in self.search.indexes.iter() {
            all.documents += index.len();
            let bytes = index.bytes() as u64;
            all.bytes += bytes;
            let changed =
                index.len().min(*unsaved_docs).saturating_sub(index.pending_vector_count());
            all.changed_bytes += bytes / index.len().max(1) * changed;
            all.is_building |= build.is_some();
            if *unsaved_docs >= index.len() / 100 {
                let cost = if index.definition.has_graph() { VECTOR_US } else { DOCUMENT_US };
                all.work_us += cost * index.len().min(*unsaved_docs);
            }
        }
        for graph in self.element_graphs() {
            let (len, unsaved) = (graph.len() as u64, graph.added.saturating_sub(graph.saved));
            all.documents += len;
            all.bytes += graph.bytes() as u64;
            let changed = len.min(unsaved).saturating_sub(graph.pending_count());
            all.changed_bytes += graph.bytes() as u64 / len.max(1) * changed;
            all.indexed_keys += graph.added;
            all.work_us += if unsaved >= len / 100 { VECTOR_US * len.min(unsaved) } else { 0 };
        }
        all.is_building |= self.search.saved_graphs.is_loading();
        (all.is_building || self.has_indexes()).then_some(all)
    }

    fn has_indexes(&self) -> bool {
        !self.search.indexes.is_empty() || !self.collections.graphs.all.is_empty()
    }

    fn set_saved_nodes(&mut self, id: CollectionId, saved: u64) {
        if self.collections.graph(id).is_some() {
            self.collections.change_graph(id, |graph, _| {
                graph.iter_mut().for_each(|graph| graph.saved = saved);
            });
        }
    }

    /// Whether a file with search indexes was loaded or written.
    #[must_use]
    pub fn has_index_file(&self) -> bool {
        self.search.has_file
    }

    /// Records that the file was removed.
    pub fn forget_index_file(&mut self) {
        self.search.has_file = false;
        self.search.indexes.iter_mut().for_each(LocalIndex::mark_unsaved);
        self.collections.graphs.all.clone().into_iter().for_each(|id| self.set_saved_nodes(id, 0));
    }

    /// Starts a save, which background work continues. Returns false if there is no index, or if an
    /// operation is half done: the log's replay, the loading of saved indexes, a write in several
    /// parts, or the indexing of a document that is on the disk.
    pub fn start_index_save(&mut self) -> bool {
        self.index_dirty_keys();
        self.receive_saved_graphs();
        let has_indexes = self.has_indexes();
        let (search, pool_id) = (&mut self.search, self.config.pool_id);
        let is_ready = self.replay.is_none()
            && self.pending_imports.is_empty()
            && search.loader.is_none()
            && !search.saved_graphs.is_loading()
            && !search.cold.has_keys();
        let (true, Some(mark)) = (is_ready && has_indexes, self.log.mark()) else {
            return false;
        };
        let definitions = search.indexes.iter().map(|local| &local.index.definition);
        let fingerprints = definitions.map(|definition| fingerprint(definition)).collect();
        search.last_id += 1;
        let mut graphs = GraphSave::default();
        graphs.remaining.extend(&self.collections.graphs.all);
        let has_graphs = !graphs.remaining.is_empty();
        let save = Box::new(IndexSave {
            search_id: search.last_id,
            writer: FileWriter::new(&FileHeader { pool_id, mark, fingerprints, has_graphs }),
            graphs,
            footers: Vec::new(),
            cursor: Default::default(),
            chunk: ChunkEncoder::default(),
            changes_left: u64::MAX,
            unsaved_docs: search.indexes.iter().map(|local| local.unsaved_docs).collect(),
            end_position: None,
        });
        search.save = Some(save);
        true
    }

    /// Whether the next slice of background work has chunks to write.
    pub(crate) fn index_save_has_more(&self) -> bool {
        let save = self.search.save.as_ref();
        save.is_some_and(|save| {
            save.is_incomplete() && save.writer.buffer.len() < BUFFERED_BYTES_MAX
        })
    }

    /// Writes chunks within a budget of about `records` records. Returns the budget used.
    pub fn continue_index_save(&mut self, records: usize) -> usize {
        let mut done = 0;
        while done < records && self.index_save_has_more() {
            let search = &mut self.search;
            search.save.take_if(|save| save.changes_left == 0);
            let Some(save) = &mut search.save else { break };
            done += RECORDS_PER_CHUNK;
            if !save.graphs.remaining.is_empty() {
                save.graphs.write_chunk(&self.collections, &mut save.writer);
                continue;
            }
            if let Some(at) = save.footers.len().checked_sub(1) {
                let index = &search.indexes[at].index;
                save.chunk.clear();
                let has_more = index.save_chunk(&mut save.cursor, &mut save.chunk);
                save.writer.add_block(at as u32, &save.chunk);
                if has_more {
                    continue;
                }
                save.footers[at].needs_complete_tail =
                    search.indexes[at].unsaved_docs != save.unsaved_docs[at];
                match search.indexes[at].expired.keys_to_save() {
                    Some(keys) => save.footers[at].expired_keys = keys,
                    None => save.footers[at].needs_comparison = true,
                }
                // These will have to be linked after a restart.
                let pending = index.pending_vector_count();
                save.unsaved_docs[at] = save.unsaved_docs[at].saturating_sub(pending);
            }
            if let Some(next) = search.indexes.get(save.footers.len()) {
                save.start_index(next);
            } else {
                save.writer.finish(&save.footers);
                save.end_position = Some(self.log.position());
            }
        }
        done.min(records)
    }

    /// The number of bytes that wait to be taken, and the log's position if the file is complete.
    /// `None` if the save was aborted.
    #[must_use]
    pub fn index_save_progress(&self) -> Option<(usize, Option<LogPosition>)> {
        self.search.save.as_ref().map(|save| (save.writer.buffer.len(), save.end_position))
    }

    /// Takes the next bytes of the file.
    pub fn take_index_save_bytes(&mut self) -> Vec<u8> {
        let save = self.search.save.as_mut();
        save.map(|save| std::mem::take(&mut save.writer.buffer)).unwrap_or_default()
    }

    /// Ends a save, whose file has replaced the previous one if `is_installed`.
    pub fn end_index_save(&mut self, is_installed: bool) {
        self.search.has_file |= is_installed;
        let Some(save) = self.search.save.take().filter(|_| is_installed) else { return };
        for (local, saved) in self.search.indexes.iter_mut().zip(save.unsaved_docs) {
            local.unsaved_docs -= saved.min(local.unsaved_docs);
        }
        save.graphs.written.into_iter().for_each(|(id, saved)| self.set_saved_nodes(id, saved));
    }
}

//! Restores the search indexes of a shard at a start.
//!
//! Another thread loads the file, so the shard serves other commands meanwhile. Searches wait, as
//! for any *build* (the scan that indexes existing keys). A loaded index then catches up, in
//! slices:
//!
//! 1. The keys that were written after the file's mark are indexed again.
//! 2. If keys were removed without a record of their names, each document's key is looked up.
//! 3. If the log no longer has all records after the mark, all keys are scanned. Fields with an
//!    unchanged hash are not indexed again, so even then no vector is linked again.
//!
//! The *mark* is the point in the shard's log at which the save began, and the *tail* is the
//! records after it. A *fingerprint* is a hash of an index definition. To *link* a vector is to
//! insert it into its HNSW graph. Budgets count *records*: the time to process one log record.

use std::{
    io::{Read, Seek},
    sync::{
        Arc,
        mpsc::{self, Receiver, RecvTimeoutError, Sender},
    },
    time::Duration,
};

use eagle_pmem::LogMark;

use super::{
    codec::ChunkedPersistence,
    file::{FileReader, GRAPH_TAG, IndexFooter, fingerprint},
    graphs::GraphLoader,
    tail::TailScan,
};
use crate::{
    search::{
        index::{
            DocumentIndex,
            shard_indexes::{INDEXED_DB, LocalIndex, LocalIndexes, RECORDS_PER_DOCUMENT},
        },
        schema::IndexDefinition,
    },
    shard::Shard,
    value::{DOCUMENT, HASH},
};

/// The most keys that are remembered for an index. Beyond that, all documents are compared.
const KEYS_MAX: usize = 1 << 20;
/// How long a step of a waiting search blocks for the loader: as long as a step of a build takes.
/// Otherwise the search would spin, and take the CPU from the loader.
const LOADER_WAIT: Duration = Duration::from_micros(250);

/// What remains to be done for an index that is being restored.
#[derive(Debug, Default)]
pub(crate) struct IndexRestore {
    /// The loader has delivered it.
    pub(crate) is_loaded: bool,
    /// The keys to index again.
    keys: Vec<Box<[u8]>>,
    /// The next document whose key must be looked up.
    pub(super) next_lookup: Option<u32>,
    /// All keys must be scanned.
    pub(crate) needs_scan: bool,
}

impl IndexRestore {
    /// Records a key that the saved index may not reflect.
    pub(crate) fn add_key(&mut self, key: &[u8]) {
        if self.keys.len() >= KEYS_MAX {
            self.compare_all();
        } else if !self.compares_all() && self.keys.last().is_none_or(|last| **last != *key) {
            self.keys.push(key.into());
        }
    }

    fn compare_all(&mut self) {
        (self.next_lookup, self.needs_scan) = (Some(0), true);
    }

    fn compares_all(&self) -> bool {
        self.needs_scan && self.next_lookup.is_some()
    }
}

/// The shard's side of a load in progress.
#[derive(Debug)]
pub(crate) struct LoaderHandle {
    /// The file's mark, until the log's tail is being read.
    pub(super) mark: Option<LogMark>,
    /// An index has [`IndexFooter::needs_complete_tail`].
    pub(super) needs_complete_tail: bool,
    pub(super) tail: Option<TailScan>,
    loaded: Receiver<DocumentIndex>,
}

/// A file whose loader waits for the definitions. A cluster node learns them after its start.
#[derive(Debug)]
pub(crate) struct SavedFile {
    /// The fingerprint of each index, and whether it must be compared with all keys.
    indexes: Vec<(u64, bool)>,
    /// The [`IndexFooter::expired_keys`] of each index.
    expired_keys: Vec<Vec<Box<[u8]>>>,
    definitions: Sender<Vec<Option<DocumentIndex>>>,
    loader: LoaderHandle,
}

/// Loads saved indexes, and hands them to their shard. If it fails or is dropped, the shard builds
/// them.
#[derive(Debug)]
pub struct IndexLoader<R> {
    reader: FileReader<R>,
    footers: Vec<IndexFooter>,
    /// For each index in the file, an empty one with its definition if that is still current.
    definitions: Receiver<Vec<Option<DocumentIndex>>>,
    loaded: Sender<DocumentIndex>,
    /// Dropping it tells the shard that no more graphs follow.
    graphs: Option<GraphLoader>,
}

impl<R: Read + Seek> IndexLoader<R> {
    /// Waits for the definitions, and reads the whole file. Returns the number of documents, or
    /// `None` if it is damaged.
    #[must_use]
    pub fn run(mut self) -> Option<u64> {
        let mut loading: Vec<Option<DocumentIndex>> = Vec::new();
        self.reader.read_chunks(|tag, mut chunk| {
            if tag == GRAPH_TAG {
                return self.graphs.as_mut()?.load_chunk(&mut chunk);
            }
            if self.graphs.take().is_some() {
                loading.extend(self.definitions.recv().into_iter().flatten());
            }
            let Some(Some(index)) = loading.get_mut(tag as usize) else { return Some(()) };
            index.load_chunk(&mut chunk, &self.footers[tag as usize].changed)
        })?;
        let mut documents = 0;
        for (index, footer) in loading.into_iter().zip(&self.footers) {
            let Some(mut index) = index else { continue };
            index.finish_load(&footer.changed)?;
            documents += index.len();
            // The shard may no longer want it.
            let _ = self.loaded.send(index);
        }
        Some(documents)
    }
}

impl LocalIndexes {
    pub(super) fn restores(
        &mut self,
    ) -> impl Iterator<Item = (&IndexDefinition, &mut IndexRestore)> {
        self.indexes
            .iter_mut()
            .filter_map(|local| Some((&*local.index.definition, local.restore.as_deref_mut()?)))
    }

    pub(super) fn add_restored_key(&mut self, key: &[u8]) {
        let covering = self.restores().filter(|(definition, _)| definition.covers_key(key));
        covering.for_each(|(_, restore)| restore.add_key(key));
    }

    /// Takes the indexes that the loader has finished. Once it has ended, the others are built.
    pub(crate) fn receive_loaded_indexes(&mut self, may_wait: bool) {
        let mut wait = if may_wait { LOADER_WAIT } else { Duration::ZERO };
        let has_read_tail = |loader: &&LoaderHandle| loader.mark.is_none() && loader.tail.is_none();
        while let Some(loader) = self.loader.as_ref().filter(has_read_tail) {
            match loader.loaded.recv_timeout(std::mem::take(&mut wait)) {
                Ok(index) => self.install(index),
                Err(RecvTimeoutError::Timeout) => return,
                Err(RecvTimeoutError::Disconnected) => {
                    self.loader = None;
                    for local in self.indexes.iter_mut() {
                        local.restore.take_if(|restore| !restore.is_loaded);
                    }
                }
            }
        }
    }

    fn install(&mut self, mut index: DocumentIndex) {
        let Some(LocalIndex { index: own, restore: Some(restore), unsaved_docs, .. }) =
            self.find(index.definition.id)
        else {
            return self.dropped.push(index);
        };
        index.update_definition(Arc::clone(&own.definition));
        *unsaved_docs += index.pending_vector_count();
        (*own, restore.is_loaded) = (index, true);
    }
}

impl Shard {
    /// Prepares to restore the indexes that a file has for the current definitions. Call it before
    /// the log is replayed. `None` if the file is of no use.
    pub fn restore_indexes<R: Read + Seek>(&mut self, file: R) -> Option<IndexLoader<R>> {
        let (reader, contents) = FileReader::open(file)?;
        let (header, footers) =
            contents.filter(|(header, _)| header.pool_id == self.config.pool_id)?;
        let ((sender, loaded), (wanted, definitions)) = (mpsc::channel(), mpsc::channel());
        // A memory-only log overwrites its records, so its tail does not show all changes.
        let compares = |footer: &IndexFooter| footer.needs_comparison || self.config.is_memory_only;
        let needs_complete_tail = footers.iter().any(|footer| footer.needs_complete_tail);
        self.search.saved_file = Some(SavedFile {
            indexes: header.fingerprints.into_iter().zip(footers.iter().map(compares)).collect(),
            expired_keys: footers.iter().map(|footer| footer.expired_keys.clone()).collect(),
            definitions: wanted,
            loader: LoaderHandle {
                mark: Some(header.mark),
                needs_complete_tail,
                tail: None,
                loaded,
            },
        });
        self.attach_saved_indexes();
        let (search, (graphs, receiver)) = (&mut self.search, mpsc::channel());
        search.saved_graphs.receiver = header.has_graphs.then_some(receiver);
        search.has_file |= header.has_graphs;
        let graphs = Some(GraphLoader { sender: graphs, current: None });
        let is_of_use = header.has_graphs || search.saved_file.is_some() || search.loader.is_some();
        is_of_use.then_some(IndexLoader { reader, footers, definitions, loaded: sender, graphs })
    }

    /// Lets the loader start, unless this is a cluster node that has no definitions yet.
    pub(crate) fn attach_saved_indexes(&mut self) {
        let search = &mut self.search;
        // Only cluster nodes keep their definitions on a flush.
        let waits = search.keeps_definitions_on_flush && search.indexes.is_empty();
        let Some(file) = search.saved_file.take_if(|_| !waits) else { return };
        let mut definitions = Vec::from_iter(file.indexes.iter().map(|_| None));
        for local in search.indexes.iter_mut().filter(|local| local.build.is_some()) {
            let own = fingerprint(&local.index.definition);
            let Some(at) = file.indexes.iter().position(|(saved, _)| *saved == own) else {
                continue;
            };
            let empty = DocumentIndex::new(Arc::clone(&local.index.definition));
            definitions[at].insert(empty).set_tiering(self.log.is_tiered());
            local.expired.add_saved_keys(&file.expired_keys[at]);
            let restore = local.restore.insert(Box::default());
            if file.indexes[at].1 {
                restore.compare_all();
            }
        }
        if definitions.iter().all(Option::is_none) {
            return;
        }
        // If the loader is gone, the indexes are built.
        let _ = file.definitions.send(definitions);
        (search.loader, search.has_file) = (Some(file.loader), true);
        if self.replay.is_none() {
            // `false`: the replay ended earlier, so the log may have grown since.
            self.read_tail_for_indexes(false);
        }
    }

    /// Makes the indexes that are being restored compare all their documents with the keys.
    pub fn distrust_saved_indexes(&mut self) {
        let waiting = self.search.saved_file.iter_mut().flat_map(|file| &mut file.indexes);
        waiting.for_each(|(_, needs_comparison)| *needs_comparison = true);
        self.search.restores().for_each(|(_, restore)| restore.compare_all());
    }

    /// Continues to bring the loaded index at a position up to date, for about `records` records.
    /// Returns the budget used.
    pub(crate) fn catch_up_index(
        &self,
        search: &mut LocalIndexes,
        at: usize,
        records: usize,
    ) -> usize {
        let mut done = 0;
        while done < records && !search.cold.is_full() {
            let local = &mut search.indexes[at];
            let Some(restore) = local.restore.as_mut().filter(|restore| restore.is_loaded) else {
                break;
            };
            done += 1;
            let key = if let Some(key) = restore.keys.pop() {
                key
            } else if let Some(doc_id) = restore.next_lookup {
                let ids = local.index.doc_ids_used();
                restore.next_lookup = Some(doc_id + 1).filter(|next| (*next as usize) < ids);
                let is_json = local.index.definition.is_json;
                match local.index.key(doc_id).filter(|key| !self.has_document(key, is_json)) {
                    Some(key) => key.into(),
                    None => continue,
                }
            } else {
                if restore.needs_scan {
                    // The scan counts them again.
                    local.index.failures = Default::default();
                } else {
                    (local.build, local.has_scanned) = (None, true);
                }
                local.restore = None;
                break;
            };
            search.reindex_key(self, &key, at..at + 1);
            done += RECORDS_PER_DOCUMENT;
        }
        done
    }

    /// Whether a key is known to have a document of this kind. One on the disk is not.
    fn has_document(&self, key: &[u8], is_json: bool) -> bool {
        if !self.is_key_in_memory(INDEXED_DB, self.key(key).hashed) {
            return false;
        }
        let wanted = if is_json { DOCUMENT.name } else { HASH.name };
        let found = self.find_visible(INDEXED_DB, self.key(key), self.now);
        found.is_some_and(|found| found.value_type().type_name() == wanted)
    }
}

//! Storage of JSON documents in records: read whole, and changed by writing the tokens that differ.
//!
//! A document is a flat sequence of *tokens*, stored like the items of a list. Its *outline* is an
//! in-memory index of where the children of its large containers start.
//!
//! ```text
//!  packed (one record), up to 128 KiB ─▶ a patch record with the edits since then, or a full rewrite
//!  large (many records of tokens)     ─▶ the records that cover the edits are rewritten, or all
//! ```
//!
//! A command on a document that is expensive to process may be *offloaded* to another thread
//! ([`crate::offload`]). It then reads the document from a view, and a splice is buffered for the
//! key's shard. `buffered_write` is set only on that thread.

use std::{
    ops::{ControlFlow, Range},
    sync::atomic::Ordering,
};

use eagle_pmem::{CollectionId, layout::record_bytes_max, test_hooks::sizes};

use super::{
    BYTES_MAX, DocumentError, JsonDocument, JsonEdits, JsonToken, TOKENS_MAX,
    outline::DocumentOutline,
    path::{PathPrefix, PathStep},
    subtree::SubtreeReader,
};
use crate::{
    call::{DbId, KeyRef, UnixMs},
    error::Error,
    keyspace::FoundKey,
    shard::Shard,
    value::{
        CollectionView, DOCUMENT, collection::list::ListSplice, large_collection_id,
        node::SequenceEnd, packed,
    },
};

/// Maximum number of edits of a packed document in one patch. More cause a full rewrite.
const PATCH_EDITS_MAX: usize = 64;

/// Maximum bytes of new tokens spliced into a large document at once. They need contiguous space,
/// at most half an *extent* (the log's unit of allocation). A single long string needs that anyway.
const SPLICE_BYTES_MAX: usize = 256 << 10;
const SPLICE_STRING_BYTES_MAX: usize = 1 << 20;
/// Tokens and bytes of a large document that are written at once. It needs no more contiguous space
/// than that, unless a string is longer.
const PIECE_TOKENS: usize = 2048;
const PIECE_BYTES: usize = 32 << 10;

/// A scan of more tokens causes the document to be outlined ([`super::outline`]).
const SHORT_SCAN_TOKENS: usize = 1024;

impl Shard {
    /// The document under a key.
    ///
    /// # Errors
    /// The key holds another type, or the document is corrupt.
    pub(crate) fn document(&self, found: FoundKey) -> Result<JsonDocument, Error> {
        if let Some((view, found)) =
            self.buffered_write.as_ref().and_then(|it| it.document.as_ref())
        {
            return view.document(*found);
        }
        let (mut document, mut done) = (JsonDocument::default(), Ok(()));
        self.entries(&DOCUMENT, found)?.for_each_list_item(0, false, |token| {
            done = document.push_raw(token);
            if done.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        match done {
            Ok(()) if document.is_complete() => {
                self.count_document_bytes(document.bytes_len());
                Ok(document)
            }
            _ => Err(Error::Message(DocumentError::Malformed.message())),
        }
    }

    /// The document under a key, or its subtree at this path prefix (`JsonPath::static_prefix`). A
    /// short document is read partially only for a read command (`is_read_only`).
    ///
    /// # Errors
    /// The key holds another type, the document is corrupt, or the command must be offloaded.
    pub(crate) fn document_at(
        &mut self,
        found: FoundKey,
        prefix: PathPrefix<'_>,
        is_read_only: bool,
    ) -> Result<JsonDocument, Error> {
        if let Some((view, found)) =
            self.buffered_write.as_mut().and_then(|it| it.document.as_mut())
        {
            return view.document_at(*found, prefix, is_read_only);
        }
        let limit = match self.may_offload() {
            true => (sizes::JSON_SCANNED_TOKENS_MAX.get(), sizes::JSON_OFFLOAD_BYTES.get()),
            false => (usize::MAX, usize::MAX),
        };
        let id = large_collection_id(self.record(found));
        if let Some(id) = id.filter(|_| !prefix.is_whole())
            && let Some(part) = self.large_document_part(found, id, prefix, limit)?
        {
            return Ok(part);
        }
        let steps = prefix.forward_steps();
        if steps.is_empty() || id.is_none() && !is_read_only {
            self.offload_if_expensive(found)?;
            return self.document(found);
        }
        self.scan_subtree(found, steps, limit)?.ok_or_else(|| self.request_slices())
    }

    /// Reads a part of a large document with a short scan, or else with its outline, which is built
    /// or extended for that. `None` if neither works.
    fn large_document_part(
        &mut self,
        found: FoundKey,
        id: CollectionId,
        prefix: PathPrefix<'_>,
        limit: (usize, usize),
    ) -> Result<Option<JsonDocument>, Error> {
        let len = self.entries(&DOCUMENT, found)?.len();
        if !self.collections.get(id).outline().is_some_and(DocumentOutline::is_complete) {
            let short = (SHORT_SCAN_TOKENS, limit.1);
            let part = self.scan_subtree(found, prefix.forward_steps(), short)?;
            // The outline of a view would serve no other command.
            if part.is_some() || len <= SHORT_SCAN_TOKENS || self.log.is_view() {
                return Ok(part);
            }
            let outline = self.collections.replace_outline(id, None);
            let mut outline = outline.unwrap_or_else(|| Box::new(DocumentOutline::new()));
            self.count_document_bytes(outline.build_step(&self.entries(&DOCUMENT, found)?));
            self.collections.replace_outline(id, Some(outline));
        }
        self.read_by_outline(found, prefix, limit)
    }

    fn read_by_outline(
        &self,
        found: FoundKey,
        prefix: PathPrefix<'_>,
        limit: (usize, usize),
    ) -> Result<Option<JsonDocument>, Error> {
        let document = self.entries(&DOCUMENT, found)?;
        let id = large_collection_id(self.record(found));
        let outline = id.and_then(|id| self.collections.get(id).outline());
        let part = outline.and_then(|outline| outline.read(&document, prefix, limit));
        self.count_document_bytes(part.as_ref().map_or(0, JsonDocument::bytes_len));
        Ok(part)
    }

    /// The subtree of a document at a path prefix. `None` if it takes more than this many tokens
    /// and bytes.
    ///
    /// # Errors
    /// The key holds another type, or the document is corrupt.
    pub(crate) fn document_subtree(
        &self,
        found: FoundKey,
        prefix: PathPrefix<'_>,
        limit: (usize, usize),
    ) -> Result<Option<JsonDocument>, Error> {
        match self.read_by_outline(found, prefix, limit)? {
            Some(part) => Ok(Some(part)),
            None => self.scan_subtree(found, prefix.forward_steps(), limit),
        }
    }

    /// The same by a scan from the document's first token.
    fn scan_subtree(
        &self,
        found: FoundKey,
        prefix: &[PathStep],
        limit: (usize, usize),
    ) -> Result<Option<JsonDocument>, Error> {
        let mut reader = SubtreeReader::default();
        let has_more = reader.read(prefix, &self.entries(&DOCUMENT, found)?, limit);
        self.count_document_bytes(reader.work());
        if has_more {
            return Ok(None);
        }
        reader
            .finish(prefix)
            .map(Some)
            .map_err(|_| Error::Message(DocumentError::Malformed.message()))
    }

    /// Fails with an offload request if a JSON argument is long.
    pub(crate) fn offload_if_long_text(&mut self, text: &[u8]) -> Result<(), Error> {
        let is_long = text.len() > sizes::JSON_OFFLOAD_BYTES.get() && self.may_offload();
        if is_long { Err(self.request_slices()) } else { Ok(()) }
    }

    /// The same if the document under a key is expensive to process as a whole.
    pub(crate) fn offload_if_expensive(&mut self, found: FoundKey) -> Result<(), Error> {
        let is_long = self.may_offload() && self.has_expensive_document(found);
        if is_long { Err(self.request_slices()) } else { Ok(()) }
    }

    /// Counts document bytes processed on this thread.
    #[inline]
    pub(crate) fn count_document_bytes(&self, bytes: usize) {
        let before = self.document_bytes_processed.load(Ordering::Relaxed);
        self.document_bytes_processed.store(before + bytes as u64, Ordering::Relaxed);
    }

    /// Bytes of documents and JSON text that commands have processed on this thread.
    #[must_use]
    pub fn document_bytes_processed(&self) -> u64 {
        self.document_bytes_processed.load(Ordering::Relaxed)
    }

    /// Whether a key has a document that is expensive to process.
    pub(crate) fn has_expensive_document(&self, found: FoundKey) -> bool {
        let Some(id) = large_collection_id(self.record(found)) else { return false };
        if found.value_type() != DOCUMENT.value_type {
            return false;
        }
        let (elements, mut bytes) = (self.collections.get(id), 0);
        elements.len() > sizes::JSON_OFFLOAD_TOKENS.get()
            || elements.elements(&self.log).any(|record| {
                bytes += record.value().len();
                bytes > sizes::JSON_OFFLOAD_BYTES.get()
            })
    }

    /// Stores a document under a key, replacing `old` of any type.
    ///
    /// # Errors
    /// Out of memory. Nothing was changed.
    pub(crate) fn put_document(
        &mut self,
        db: DbId,
        key: KeyRef<'_>,
        old: Option<FoundKey>,
        document: &JsonDocument,
        expiry: Option<UnixMs>,
    ) -> Result<(), Error> {
        if let Some((view, _)) = self.buffered_write.as_mut().and_then(|it| it.document.take()) {
            self.stats.thread_reads += view.read_count();
        }
        self.count_document_bytes(document.bytes_len());
        if !fits_one_record(document) {
            self.check_space(document)?;
            let id = self.new_collection(DOCUMENT.element_order);
            if let Err(error) = self.write_pieces(id, key, document) {
                self.drop_elements(id);
                return Err(error);
            }
            let old = old.map(|_| self.find_after_reserve(db, key));
            self.put_collection_head(db, key, old, DOCUMENT.value_type, id, expiry);
            return Ok(());
        }
        let mut editor = self.packed_editor.take();
        editor.begin_items(document.raw_tokens(0..document.len()));
        let done = self.put_packed(db, key, old, DOCUMENT.value_type, &mut editor, expiry);
        self.packed_editor = editor;
        done
    }

    /// Stores the document `null` under a new key.
    pub(crate) fn put_null_document(
        &mut self,
        db: DbId,
        key: KeyRef<'_>,
        expiry: Option<UnixMs>,
    ) -> Result<(), Error> {
        let mut document = JsonDocument::default();
        document.push(JsonToken::Null).expect("it is small");
        self.put_document(db, key, None, &document, expiry)
    }

    /// Rejects a document that could never fit.
    fn check_space(&self, document: &JsonDocument) -> Result<(), Error> {
        let usage = self.log.usage();
        let fits = usage.bytes_live + document.bytes_len() as u64 <= usage.bytes_max;
        if fits { Ok(()) } else { Err(self.out_of_space_error()) }
    }

    /// Writes all tokens of a document into an empty collection, and reserves space for the head
    /// record with its key.
    fn write_pieces(
        &mut self,
        id: CollectionId,
        key: KeyRef<'_>,
        document: &JsonDocument,
    ) -> Result<(), Error> {
        let mut next = 0;
        while next < document.len() {
            next = self.write_piece(id, document, next)?;
        }
        self.reserve_space(record_bytes_max(key.bytes.len(), 0)).map(drop)
    }

    /// Appends a piece of a document to a collection, starting at token `next`. Returns the next
    /// token.
    fn write_piece(
        &mut self,
        id: CollectionId,
        document: &JsonDocument,
        next: usize,
    ) -> Result<usize, Error> {
        let (mut items, mut bytes) = (Vec::new(), 0);
        for token in document.raw_tokens(next..document.len().min(next + PIECE_TOKENS)) {
            items.push(token);
            bytes += token.len();
            if bytes >= PIECE_BYTES {
                break;
            }
        }
        self.append_items_as_nodes(id, SequenceEnd::Last, &items)?;
        Ok(next + items.len())
    }

    /// Edits the document under a key. `document` is that document or a part of it.
    ///
    /// # Errors
    /// It would exceed a limit, or out of memory. Nothing was changed.
    pub(crate) fn edit_document(
        &mut self,
        (db, key): (DbId, KeyRef<'_>),
        found: FoundKey,
        document: &JsonDocument,
        mut edits: JsonEdits,
    ) -> Result<(), Error> {
        edits.normalize();
        let changed = edits.apply(document).map_err(|error| Error::Message(error.message()))?;
        let Some((mut removed, inserted)) = edits.region(document.len(), changed.len()) else {
            return Ok(());
        };
        let inserted_bytes: usize = changed.raw_tokens(inserted.clone()).map(<[u8]>::len).sum();
        // Two tokens may be a key and its long string.
        let limit =
            if inserted.len() <= 2 { SPLICE_STRING_BYTES_MAX } else { self.splice_bytes_max() };
        let is_small = removed.len().max(inserted.len()) <= sizes::JSON_SPLICE_TOKENS_MAX.get()
            && inserted_bytes <= limit;
        let expiry = self.expiry(found);
        if let Some(indices_in_whole) = document.indices_in_whole() {
            if !is_small {
                return self.edit_whole((db, key), found, indices_in_whole, edits);
            }
            let start = indices_in_whole[removed.start] as usize;
            removed = start..start + removed.len();
        }
        if let Some(write) = self.buffered_write.as_mut().filter(|it| it.document.is_some()) {
            if !is_small {
                return self.put_document(db, key, Some(found), &changed, expiry);
            }
            write.splice =
                Some((removed, changed.raw_tokens(inserted).map(<[u8]>::to_vec).collect()));
            return Ok(());
        }
        let is_written = match large_collection_id(self.record(found)) {
            Some(_) if is_small => {
                let items: Vec<&[u8]> = changed.raw_tokens(inserted).collect();
                self.splice_document(found, removed, &items)?;
                true
            }
            Some(_) => false,
            None => fits_one_record(&changed) && self.patch_document(found, &edits)?,
        };
        if !is_written {
            self.put_document(db, key, Some(found), &changed, expiry)?;
        }
        Ok(())
    }

    /// Maximum bytes of new tokens spliced at once into a large document of this shard.
    pub(crate) fn splice_bytes_max(&self) -> usize {
        let own = SPLICE_BYTES_MAX.min(self.config.extent_size / 2);
        self.buffered_write.as_ref().map_or(own, |write| write.splice_bytes_max)
    }

    /// Applies edits of a partial document that require rewriting the whole.
    fn edit_whole(
        &mut self,
        at: (DbId, KeyRef<'_>),
        found: FoundKey,
        indices_in_whole: &[u32],
        mut edits: JsonEdits,
    ) -> Result<(), Error> {
        self.offload_if_expensive(found)?;
        edits.renumber(indices_in_whole);
        let document = self.document(found)?;
        self.edit_document(at, found, &document, edits)
    }

    /// Replaces a range of tokens of a large document.
    ///
    /// # Errors
    /// It would exceed a limit, or out of memory. Nothing was changed.
    pub(crate) fn splice_document(
        &mut self,
        found: FoundKey,
        range: Range<usize>,
        items: &[&[u8]],
    ) -> Result<(), Error> {
        let id = large_collection_id(self.record(found)).expect("it has elements");
        let elements = self.collections.get(id);
        if elements.len() + items.len() - range.len() > TOKENS_MAX {
            return Err(Error::Message(DocumentError::TooManyTokens.message()));
        }
        let inserted_bytes: usize = items.iter().map(|item| item.len()).sum();
        if self.log.usage().bytes_live > BYTES_MAX as u64 / 2
            && elements.memory_usage(&self.log) + inserted_bytes > BYTES_MAX
        {
            return Err(Error::Message(DocumentError::TooLarge.message()));
        }
        let outline = self.collections.replace_outline(id, None);
        self.splice_elements(id, &ListSplice { range: range.clone(), items })?;
        if let Some(mut outline) = outline {
            let document = CollectionView::large(&DOCUMENT, self.collections.get(id), &self.log);
            if outline.update(&document, &range, items.len()) {
                self.collections.replace_outline(id, Some(outline));
            }
        }
        Ok(())
    }

    /// Changes a packed document with a patch. Returns false, with nothing changed, if a full
    /// rewrite is needed.
    fn patch_document(&mut self, found: FoundKey, edits: &JsonEdits) -> Result<bool, Error> {
        if edits.len() > PATCH_EDITS_MAX {
            return Ok(false);
        }
        let mut builder = std::mem::take(&mut self.patch_builder);
        let is_patch = self.load_patch(found, &mut builder).is_some_and(|_| {
            let inserted: usize = edits.iter().map(|(_, inserted)| inserted.len()).sum();
            // Last edit first, so that earlier indices stay valid.
            let mut edits = edits.iter().rev();
            builder.len() + inserted <= packed::ITEMS_MAX
                && edits.all(|(removed, inserted)| {
                    builder.splice(removed.start, removed.len(), &inserted);
                    !builder.is_too_large()
                })
        });
        let done = if is_patch { self.put_patch(found, &mut builder) } else { Ok(false) };
        self.patch_builder = builder;
        done
    }
}

/// Whether a document fits in one record.
pub(crate) fn fits_one_record(document: &JsonDocument) -> bool {
    // Each token has a length prefix of one byte, or five from 255 bytes on. `bytes / 50` covers
    // those four extra bytes.
    let (len, bytes) = (document.len(), document.bytes_len());
    len <= packed::ITEMS_MAX && bytes + len + bytes / 50 <= packed::BYTES_MAX
}

#[cfg(test)]
mod tests;

//! Storage of JSON documents in records: read whole, and changed by writing the tokens that differ.
//!
//! ```text
//!  packed (one record), up to 128 KiB ─▶ a patch record with the edits since then, or a full rewrite
//!  large (many records of tokens)     ─▶ the records that cover the edits are rewritten, or all
//! ```
//!
//! A command on a document that is expensive to process may be offloaded ([`crate::offload`]). It
//! then works on a copy, and its writes are buffered for the key's shard.

use std::ops::{ControlFlow, Range};

use eagle_pmem::{CollectionId, layout::record_bytes_max};

use super::{
    BYTES_MAX, DocumentError, JsonDocument, JsonEdits, TOKENS_MAX, path::PathStep,
    subtree::SubtreeReader,
};
use crate::{
    call::{DbId, KeyRef, UnixMs},
    error::Error,
    keyspace::FoundKey,
    offload::{OffloadNeeds, OffloadedWrite},
    shard::Shard,
    value::{
        DOCUMENT,
        collection::list::ListSplice,
        collection_of,
        node::SequenceEnd,
        packed::{self, PackedView},
    },
};

/// Maximum number of edits of a packed document in one patch. More cause a full rewrite.
const PATCH_EDITS_MAX: usize = 64;

/// Maximum number of tokens of a large document that a change rewrites. Above that the whole is
/// rewritten in pieces, which needs no contiguous space.
const REWRITTEN_MAX: usize = 4096;
/// Maximum bytes of new tokens spliced into a large document at once. They need contiguous space,
/// at most half an extent. A single long string needs that anyway.
const REWRITTEN_BYTES: usize = 256 << 10;
const REWRITTEN_STRING: usize = 1 << 20;
/// Tokens and bytes of a large document that are written at once. It needs no more contiguous space
/// than that, unless a string is longer.
const PIECE_TOKENS: usize = 2048;
const PIECE_BYTES: usize = 32 << 10;

/// Maximum number of tokens scanned for one value before the command is offloaded.
const SCANNED_MAX: usize = 64 << 10;
/// Tokens and bytes above which a document is expensive: processing it takes about a millisecond.
const LONG_TOKENS: usize = 16 << 10;
pub(crate) const LONG_BYTES: usize = 256 << 10;

impl Shard {
    /// The document under a key.
    ///
    /// # Errors
    /// The key holds another type, or the document is corrupt.
    pub(crate) fn document(&self, found: FoundKey) -> Result<JsonDocument, Error> {
        if let Some(copy) = self.offload_context.as_ref().and_then(|state| state.take_copy()) {
            return Ok(copy);
        }
        let (mut document, mut done) = (JsonDocument::default(), Ok(()));
        self.entries(&DOCUMENT, found)?.items(0, false, |token| {
            done = document.push_raw(token);
            if done.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        match done {
            Ok(()) if document.is_complete() => {
                self.count_document_work(document.bytes_len());
                Ok(document)
            }
            _ => Err(Error::Line(DocumentError::Malformed.message())),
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
        prefix: &[PathStep],
        is_read_only: bool,
    ) -> Result<JsonDocument, Error> {
        if let Some(copy) = self.offload_context.as_ref().and_then(|state| state.take_copy()) {
            return Ok(copy);
        }
        let is_large = collection_of(self.record(found)).is_some();
        if prefix.is_empty() || !is_large && !is_read_only {
            self.offload_document(found)?;
            return self.document(found);
        }
        let limit = match self.exec_options.may_offload {
            true => (SCANNED_MAX, LONG_BYTES),
            false => (usize::MAX, usize::MAX),
        };
        match self.document_subtree(found, prefix, limit)? {
            Some(part) => Ok(part),
            None => {
                let prefix = prefix.iter().map(PathStep::clone_prefix_step).collect();
                self.offload = Some(OffloadNeeds::Subtree(prefix));
                Err(Error::Offload)
            }
        }
    }

    /// The subtree of a document at a path prefix. `None` if it takes more than this many tokens
    /// and bytes.
    ///
    /// # Errors
    /// The key holds another type, or the document is corrupt.
    pub(crate) fn document_subtree(
        &self,
        found: FoundKey,
        prefix: &[PathStep],
        limit: (usize, usize),
    ) -> Result<Option<JsonDocument>, Error> {
        let mut reader = SubtreeReader::default();
        let has_more = reader.read_slice(prefix, &self.entries(&DOCUMENT, found)?, limit);
        self.count_document_work(reader.work());
        if has_more {
            return Ok(None);
        }
        reader.finish(prefix).map(Some).map_err(|_| Error::Line(DocumentError::Malformed.message()))
    }

    /// Whether a key has a document that is expensive to process.
    pub(crate) fn has_long_document(&self, found: FoundKey) -> bool {
        let Some(id) = collection_of(self.record(found)) else { return false };
        if found.form() != DOCUMENT.form {
            return false;
        }
        let (elements, mut bytes) = (self.collections.get(id), 0);
        elements.len() > LONG_TOKENS
            || elements.records(&self.log).any(|record| {
                bytes += record.value().len();
                bytes > LONG_BYTES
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
        if let Some(state) = &mut self.offload_context {
            state.written =
                OffloadedWrite::Document { document: document.clone(), expiry, next: 0 };
            return Ok(());
        }
        self.count_document_work(document.bytes_len());
        if !is_packed(document) {
            self.check_space(document)?;
            let id = self.new_collection(DOCUMENT.order);
            if let Err(error) = self.write_pieces(id, key, document) {
                self.drop_elements(id);
                return Err(error);
            }
            let old = old.map(|_| self.find_again(db, key));
            self.put_collection_head(db, key, old, DOCUMENT.form, id, expiry);
            return Ok(());
        }
        let mut editor = std::mem::take(&mut self.packed_editor);
        editor.begin_items(document.raw_tokens(0..document.len()));
        let done = self.put_packed(db, key, old, DOCUMENT.form, &mut editor, expiry);
        self.packed_editor = editor;
        done
    }

    /// Rejects a document that could never fit.
    pub(crate) fn check_space(&self, document: &JsonDocument) -> Result<(), Error> {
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
    pub(crate) fn write_piece(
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
        self.pack_loose(id, SequenceEnd::Last, &items)?;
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
        let changed = edits.apply(document).map_err(|error| Error::Line(error.message()))?;
        let Some((mut removed, put)) = edits.region(document.len(), changed.len()) else {
            return Ok(());
        };
        let put_bytes: usize = changed.raw_tokens(put.clone()).map(<[u8]>::len).sum();
        // Two tokens may be a key and its long string.
        let limit = if put.len() <= 2 { REWRITTEN_STRING } else { self.rewritten_bytes() };
        let is_small = removed.len().max(put.len()) <= REWRITTEN_MAX && put_bytes <= limit;
        let expiry = self.expiry(found);
        if let Some(numbers) = document.indices_in_whole() {
            if !is_small {
                return self.edit_whole((db, key), found, numbers, edits);
            }
            let start = numbers[removed.start] as usize;
            removed = start..start + removed.len();
        }
        if let Some(state) = &mut self.offload_context {
            state.written = if is_small && state.is_large {
                let tokens = changed.raw_tokens(put).map(<[u8]>::to_vec).collect();
                OffloadedWrite::Tokens { range: removed, tokens }
            } else {
                OffloadedWrite::Document { document: changed, expiry, next: 0 }
            };
            return Ok(());
        }
        let is_written = match collection_of(self.record(found)) {
            Some(_) if is_small => {
                let items: Vec<&[u8]> = changed.raw_tokens(put).collect();
                self.splice_document(db, found, removed, &items)?;
                true
            }
            Some(_) => false,
            None => is_packed(&changed) && self.patch_document((db, key), found, &edits)?,
        };
        if !is_written {
            self.put_document(db, key, Some(found), &changed, expiry)?;
        }
        Ok(())
    }

    /// Maximum bytes of new tokens spliced at once into a large document of this shard.
    pub(crate) fn rewritten_bytes(&self) -> usize {
        let own = REWRITTEN_BYTES.min(self.config.extent_size / 2);
        self.offload_context.as_ref().map_or(own, |state| state.rewritten_bytes)
    }

    /// Applies edits of a partial document that require rewriting the whole.
    fn edit_whole(
        &mut self,
        at: (DbId, KeyRef<'_>),
        found: FoundKey,
        numbers: &[u32],
        mut edits: JsonEdits,
    ) -> Result<(), Error> {
        if let Some(state) = &mut self.offload_context {
            state.written = OffloadedWrite::NeedsAll;
            return Ok(());
        }
        self.offload_document(found)?;
        edits.renumber(numbers);
        let document = self.document(found)?;
        self.edit_document(at, found, &document, edits)
    }

    /// Replaces a range of tokens of a large document.
    ///
    /// # Errors
    /// It would exceed a limit, or out of memory. Nothing was changed.
    pub(crate) fn splice_document(
        &mut self,
        db: DbId,
        found: FoundKey,
        range: Range<usize>,
        items: &[&[u8]],
    ) -> Result<(), Error> {
        let id = collection_of(self.record(found)).expect("it has elements");
        let elements = self.collections.get(id);
        if elements.len() + items.len() - range.len() > TOKENS_MAX {
            return Err(Error::Line(DocumentError::TooManyTokens.message()));
        }
        let put: usize = items.iter().map(|item| item.len()).sum();
        if self.log.usage().bytes_live > BYTES_MAX as u64 / 2
            && elements.memory_usage(&self.log) + put > BYTES_MAX
        {
            return Err(Error::Line(DocumentError::TooLarge.message()));
        }
        self.touch(db, found);
        self.splice_elements(id, &ListSplice { range, items })
    }

    /// Changes a packed document with a patch. Returns false, with nothing changed, if a full
    /// rewrite is needed.
    fn patch_document(
        &mut self,
        (db, key): (DbId, KeyRef<'_>),
        found: FoundKey,
        edits: &JsonEdits,
    ) -> Result<bool, Error> {
        if edits.len() > PATCH_EDITS_MAX {
            return Ok(false);
        }
        // An edit that only shrinks may use the headroom that is kept for deletes.
        let reserve: fn(&mut Self, usize) -> Result<bool, Error> =
            if edits.only_removes() { Self::reserve_privileged } else { Self::reserve_space };
        let mut builder = std::mem::take(&mut self.patch_builder);
        let is_patch = self.load_patch(found, &mut builder).is_some_and(|base: PackedView<'_>| {
            let put: usize = edits.iter().map(|(_, put)| put.len()).sum();
            // Last edit first, so that earlier indices stay valid.
            let mut edits = edits.iter().rev();
            builder.patched(base).len() + put <= packed::ITEMS_MAX
                && edits.all(|(removed, put)| {
                    builder.splice(base, removed.start, removed.len(), &put);
                    !builder.is_too_large(base)
                })
        });
        let done = if is_patch {
            self.put_patch(db, key, found, &mut builder, reserve)
        } else {
            Ok(false)
        };
        self.patch_builder = builder;
        done
    }
}

/// Whether a document fits in one record.
pub(crate) fn is_packed(document: &JsonDocument) -> bool {
    // Each token has a length prefix of one byte, or five from 255 bytes on. `bytes / 50` covers
    // those four extra bytes.
    let (len, bytes) = (document.len(), document.bytes_len());
    len <= packed::ITEMS_MAX && bytes + len + bytes / 50 <= packed::BYTES_MAX
}

#[cfg(test)]
mod tests;

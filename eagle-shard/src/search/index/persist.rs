//! Saves one shard's part of a search index, and loads it. It is saved in *chunks*, pieces of
//! bounded size between which documents may change.
//!
//! ```text
//!  documents, each with its field values ─▶ text terms ─▶ the tags or vectors of each field
//! ```
//!
//! Term vectors (the terms of each text, with their positions) and posting lists are written as
//! they are in memory. Loading skips the documents that changed during the save (`changed`, by doc
//! ID), and their postings.

use roaring::RoaringBitmap;

use super::{DocumentIndex, field_index::FieldValues, inverted_index::PostingCursor};
use crate::search::{
    exec::encoding::{WireReader, WireWriter},
    persistence::codec::{ChunkDecoder, ChunkEncoder, ChunkedPersistence},
    vector::vector_index::VectorIndex,
};

/// The first byte of a chunk.
const DOCUMENTS: u8 = 0;
const TERMS: u8 = 1;
const FIELD: u8 = 2;
const FAILURES: u8 = 3;
/// The maximum number of doc IDs per chunk, which bounds the time spent on free ones.
const DOC_IDS_PER_CHUNK: u32 = 4096;

/// Where the next chunk of an index starts.
#[derive(Debug)]
pub(crate) enum IndexSaveCursor {
    Documents(u32),
    Terms(PostingCursor),
    /// The position of a field, and the cursors for tags and for vectors.
    Field(usize, PostingCursor, <VectorIndex as ChunkedPersistence>::Cursor),
}

impl Default for IndexSaveCursor {
    fn default() -> Self {
        Self::Documents(0)
    }
}

impl DocumentIndex {
    /// Writes documents from `next` on. Returns whether more follow.
    fn save_documents(&self, next: &mut u32, out: &mut ChunkEncoder) -> bool {
        out.varint(self.len());
        let end = next.saturating_add(DOC_IDS_PER_CHUNK).min(self.doc_ids_used() as u32);
        let mut record = ChunkEncoder::default();
        while *next < end && !out.is_full() {
            if self.docs.live.contains(*next) {
                record.clear();
                self.docs.save(*next, &mut record);
                self.fields.iter().for_each(|field| field.save(*next, &mut record));
                out.put(*next);
                out.bytes(record.as_bytes());
            }
            *next += 1;
        }
        (*next as usize) < self.doc_ids_used()
    }

    fn load_documents(
        &mut self,
        input: &mut ChunkDecoder<'_>,
        changed: &RoaringBitmap,
    ) -> Option<()> {
        self.docs.reserve(u32::try_from(input.varint()?).ok()? as usize);
        while !input.is_empty() {
            let (doc_id, mut record) = (input.get::<u32>()?, ChunkDecoder::new(input.bytes()?));
            if !changed.contains(doc_id) {
                self.docs.load(doc_id, &mut record)?;
                self.fields.iter_mut().try_for_each(|field| field.load(doc_id, &mut record))?;
            }
        }
        Some(())
    }
}

impl ChunkedPersistence for DocumentIndex {
    type Cursor = IndexSaveCursor;

    fn save_chunk(&self, cursor: &mut IndexSaveCursor, out: &mut ChunkEncoder) -> bool {
        let field = |at| IndexSaveCursor::Field(at, PostingCursor::default(), Default::default());
        match cursor {
            IndexSaveCursor::Documents(next) => {
                out.put(DOCUMENTS);
                if !self.save_documents(next, out) {
                    *cursor = IndexSaveCursor::Terms(PostingCursor::default());
                }
            }
            IndexSaveCursor::Terms(terms) => {
                out.put(TERMS);
                if !self.terms.save_chunk(terms, out) {
                    *cursor = field(0);
                }
            }
            IndexSaveCursor::Field(at, ..) if *at == self.fields.len() => {
                out.put(FAILURES);
                let mut failures = WireWriter::default();
                self.failures.write(&mut failures);
                out.bytes(&failures.0);
                return false;
            }
            IndexSaveCursor::Field(at, tag_cursor, vector_cursor) => {
                out.put(FIELD);
                out.varint(*at as u64);
                let has_more = match &self.fields[*at].values {
                    FieldValues::Tag(tags, _) => tags.save_chunk(tag_cursor, out),
                    FieldValues::Vector(vectors) => vectors.save_chunk(vector_cursor, out),
                    _ => false,
                };
                if !has_more {
                    *cursor = field(*at + 1);
                }
            }
        }
        true
    }

    fn load_chunk(&mut self, input: &mut ChunkDecoder<'_>, changed: &RoaringBitmap) -> Option<()> {
        let live = (!changed.is_empty()).then_some(&self.docs.live);
        match input.get()? {
            DOCUMENTS => self.load_documents(input, changed),
            TERMS => self.terms.load_chunk(input, live, &self.docs.len_bounds),
            FIELD => match &mut self.fields.get_mut(input.varint()? as usize)?.values {
                // Only the scores of texts need document lengths.
                FieldValues::Tag(tags, _) => tags.load_chunk(input, live, &[]),
                FieldValues::Vector(vectors) => vectors.load_chunk(input, changed),
                _ => Some(()),
            },
            FAILURES => self.failures.merge(&mut WireReader(input.bytes()?)),
            _ => None,
        }
    }

    fn finish_load(&mut self, changed: &RoaringBitmap) -> Option<()> {
        self.docs.finish_load();
        self.terms.finish_load();
        for field in &mut self.fields {
            match &mut field.values {
                FieldValues::Tag(tags, _) => tags.finish_load(),
                FieldValues::Numeric(numbers) | FieldValues::Geo(numbers, _) => numbers.sort(),
                FieldValues::Vector(vectors) => vectors.finish_load(changed)?,
                FieldValues::Text(_) | FieldValues::Shape(_) => {}
            }
        }
        Some(())
    }
}

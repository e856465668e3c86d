//! One search index over the documents of one shard. It knows nothing of how keys are stored: a
//! document is a name and a function that returns its fields.
//!
//! ```text
//!  put(key, fields) ─▶ a field's hash is unchanged? ─▶ nothing to do
//!                      else ─▶ update its field index and, for texts, the posting lists
//! ```
//!
//! Doc IDs are reused. Invariant: the posting list of a term has exactly the documents that contain
//! it in any text field.

pub(super) mod document_source;
pub(super) mod field_index;
pub(super) mod geometry;
pub(super) mod inverted_index;
pub(super) mod shard_indexes;

use std::{borrow::Cow, collections::BTreeSet, sync::Arc};

use hashbrown::HashTable;
use roaring::RoaringBitmap;
use xxhash_rust::xxh3::xxh3_64;

use self::{
    field_index::{FieldIndex, FieldValues, IndexedText, ParsedField},
    inverted_index::{ActiveSearches, InvertedIndex},
};
use super::{
    aggregate::row_value::RowValue,
    schema::{FieldSchema, FieldType, IndexDefinition},
    text::{
        phonetics::phonetic_code,
        tokenizer::{
            PHONETIC_PREFIX, STEM_PREFIX, SYNONYM_PREFIX, TextLanguage, for_each_token,
            prefixed_term,
        },
    },
    vector::vector_index::VectorIndex,
};
use crate::call::UnixMs;

/// The approximate overhead of a document, besides its key and fields.
const DOCUMENT_OVERHEAD_BYTES: usize = 100;

/// One search index on one shard.
#[derive(Debug)]
pub(crate) struct DocumentIndex {
    pub(super) definition: Arc<IndexDefinition>,
    documents: Vec<Option<Box<IndexedDocument>>>,
    free_doc_ids: Vec<u32>,
    doc_ids: HashTable<u32>,
    pub(super) live_docs: RoaringBitmap,
    /// The inverted index that all text fields share.
    pub(super) terms: InvertedIndex,
    pub(super) fields: Vec<FieldIndex>,
    expiries: BTreeSet<(UnixMs, u32)>,
    changes: ChangedDocs,
    /// The total number of tokens in all documents.
    pub(super) total_tokens: u64,
    /// The number of documents that were skipped because a field had an invalid value.
    pub(super) indexing_failures: u64,
    bytes: usize,
}

/// Documents that changed while searches were running. A search runs in several steps, and must not
/// miss a document that matches throughout.
#[derive(Debug, Default)]
struct ChangedDocs {
    searches: ActiveSearches,
    /// `recent` has the changes since the search with this ID started.
    since_search: u64,
    recent: RoaringBitmap,
    /// Earlier changes, which older searches may still need.
    older: RoaringBitmap,
}

/// The metadata of a document.
#[derive(Debug)]
pub(super) struct IndexedDocument {
    pub(super) key: Box<[u8]>,
    /// When it was first indexed. Ties are broken in favor of older documents.
    pub(super) indexed_at: UnixMs,
    /// When the document or one of its fields expires.
    expires_at: Option<UnixMs>,
    pub(super) score: f64,
    /// The number of tokens.
    pub(super) token_count: u32,
    /// The frequency of its most frequent term.
    pub(super) max_term_freq: u32,
    bytes: usize,
}

/// Returns the value of a field, converted for an attribute.
pub(super) type FieldGetter<'v> = dyn Fn(&[u8], Option<&FieldSchema>) -> Option<Cow<'v, [u8]>> + 'v;

impl ChangedDocs {
    fn set_active_searches(&mut self, searches: ActiveSearches) {
        self.searches = searches;
        match searches.oldest_id {
            None if self.recent.is_empty() && self.older.is_empty() => {}
            None => *self = Self { searches, since_search: searches.last_id, ..Self::default() },
            Some(oldest) if oldest > self.since_search => {
                self.older = std::mem::take(&mut self.recent);
                self.since_search = searches.last_id;
            }
            Some(_) => {}
        }
    }
}

impl DocumentIndex {
    pub(super) fn new(definition: Arc<IndexDefinition>) -> Self {
        Self {
            fields: definition.attributes.iter().map(FieldIndex::new).collect(),
            definition,
            documents: Vec::new(),
            free_doc_ids: Vec::new(),
            doc_ids: HashTable::new(),
            live_docs: RoaringBitmap::new(),
            terms: InvertedIndex::default(),
            expiries: BTreeSet::new(),
            changes: ChangedDocs::default(),
            total_tokens: 0,
            indexing_failures: 0,
            bytes: 0,
        }
    }

    /// Adopts a definition with additional attributes.
    pub(super) fn update_definition(&mut self, definition: Arc<IndexDefinition>) {
        let added = definition.attributes.iter().skip(self.fields.len());
        self.fields.extend(added.map(FieldIndex::new));
        self.definition = definition;
    }

    pub(super) fn doc_id(&self, key: &[u8]) -> Option<u32> {
        let is_match =
            |doc_id: &u32| self.document(*doc_id).is_some_and(|known| *known.key == *key);
        self.doc_ids.find(xxh3_64(key), is_match).copied()
    }

    pub(super) fn document(&self, doc_id: u32) -> Option<&IndexedDocument> {
        self.documents.get(doc_id as usize)?.as_deref()
    }

    pub(super) fn len(&self) -> u64 {
        self.live_docs.len()
    }

    /// The number of doc IDs that were ever allocated.
    pub(super) fn doc_ids_used(&self) -> usize {
        self.documents.len()
    }

    /// Indexes the current state of a document. It is removed if a field has an invalid value.
    pub(super) fn index_document<'v>(
        &mut self,
        key: &[u8],
        now: UnixMs,
        expires_at: Option<UnixMs>,
        fields: &FieldGetter<'v>,
    ) {
        let definition = Arc::clone(&self.definition);
        if !passes_filter(&definition, key, fields) {
            return self.remove(key);
        }
        let existing_id = self.doc_id(key);
        let language = language_of(&definition, fields);
        let mut changes = Vec::new();
        for (at, attribute) in definition.attributes.iter().enumerate() {
            let value = fields(&attribute.path, Some(attribute));
            let hash = |value| field_hash(&definition, attribute, language, value);
            let hash = value.as_deref().map_or(0, hash);
            if existing_id.map_or(0, |doc_id| self.fields[at].hash(doc_id)) == hash {
                continue;
            }
            let parsed = match &value {
                None => None,
                Some(value) => match ParsedField::parse(attribute, value) {
                    Some(parsed) => Some(parsed),
                    None => {
                        self.indexing_failures += 1;
                        return self.remove(key);
                    }
                },
            };
            changes.push((at, hash, value, parsed));
        }
        let doc_id = existing_id.unwrap_or_else(|| self.add(key, now));
        if self.changes.searches.oldest_id.is_some() {
            self.changes.recent.insert(doc_id);
        }
        for (at, hash, value, parsed) in changes {
            let attribute = &definition.attributes[at];
            self.fields[at].set_metadata(attribute, doc_id, hash, value.as_deref());
            match parsed {
                Some(ParsedField::Text(text)) => self.put_text(at, doc_id, Some(&text), language),
                None if matches!(attribute.kind, FieldType::Text { .. }) => {
                    self.put_text(at, doc_id, None, language);
                }
                parsed => self.fields[at].put(doc_id, parsed),
            }
        }
        self.update_metadata(doc_id, expires_at, score_of(&definition, fields));
    }

    fn add(&mut self, key: &[u8], now: UnixMs) -> u32 {
        let document = Box::new(IndexedDocument {
            key: key.into(),
            indexed_at: now,
            expires_at: None,
            score: 1.0,
            token_count: 0,
            max_term_freq: 0,
            bytes: 0,
        });
        let doc_id = self.free_doc_ids.pop().unwrap_or_else(|| {
            self.documents.push(None);
            (self.documents.len() - 1) as u32
        });
        self.documents[doc_id as usize] = Some(document);
        self.live_docs.insert(doc_id);
        let documents = &self.documents;
        let hash = |doc_id: &u32| {
            documents[*doc_id as usize].as_ref().map_or(0, |document| xxh3_64(&document.key))
        };
        self.doc_ids.insert_unique(xxh3_64(key), doc_id, hash);
        doc_id
    }

    /// Tokenizes a text, and replaces the document's previous text in that field.
    fn put_text(&mut self, at: usize, doc_id: u32, text: Option<&str>, language: TextLanguage) {
        let definition = Arc::clone(&self.definition);
        let attribute = &definition.attributes[at];
        let text = text.map(|text| self.index_text(&definition, attribute, doc_id, text, language));
        if let Some(old) = self.fields[at].put_text(doc_id, text) {
            self.remove_postings(doc_id, &old);
        }
    }

    fn index_text(
        &mut self,
        definition: &IndexDefinition,
        attribute: &FieldSchema,
        doc_id: u32,
        text: &str,
        language: TextLanguage,
    ) -> IndexedText {
        let (mut found, mut position) = (Vec::new(), 0);
        let FieldType::Text { stems, phonetic, .. } = &attribute.kind else {
            return IndexedText::default();
        };
        if text.is_empty() && attribute.indexes_empty {
            found.push((self.terms.add(b"", doc_id), position));
        }
        for_each_token(text, |word, _| {
            if definition.is_stop_word(word) {
                return;
            }
            position += 1;
            let mut add = |term: &[u8]| found.push((self.terms.add(term, doc_id), position));
            add(word.as_bytes());
            if *stems && let Some(stem) = language.indexed_stem(word) {
                add(&prefixed_term(STEM_PREFIX, stem.as_bytes()));
            }
            if phonetic.is_some()
                && let Some(code) = phonetic_code(word)
            {
                add(&prefixed_term(PHONETIC_PREFIX, code.as_bytes()));
            }
            for group in definition.synonym_groups(word) {
                add(&prefixed_term(SYNONYM_PREFIX, group));
            }
        });
        IndexedText::new(found, position)
    }

    /// Removes a document from the posting lists of an old text, unless another of its texts has
    /// the term.
    fn remove_postings(&mut self, doc_id: u32, old: &IndexedText) {
        for term in old.terms() {
            let has = |field: &FieldIndex| {
                field.text(doc_id).is_some_and(|text| !text.positions(term).is_empty())
            };
            if !self.fields.iter().any(has) {
                self.terms.remove(term, doc_id);
            }
        }
    }

    /// Updates the metadata of a document.
    fn update_metadata(&mut self, doc_id: u32, expires_at: Option<UnixMs>, score: f64) {
        let texts = self.fields.iter().filter_map(|field| field.text(doc_id));
        let (len, max_term_freq) =
            texts.fold((0, 0), |(len, max_term_freq), text: &IndexedText| {
                (len + text.token_count, max_term_freq.max(text.max_term_freq()))
            });
        let field_bytes: usize = self.fields.iter().map(|field| field.bytes_of(doc_id)).sum();
        let Some(document) = self.documents[doc_id as usize].as_mut() else { return };
        let bytes = DOCUMENT_OVERHEAD_BYTES + document.key.len() + field_bytes;
        self.bytes = self.bytes + bytes - document.bytes;
        self.total_tokens = self.total_tokens + u64::from(len) - u64::from(document.token_count);
        if document.expires_at != expires_at {
            if let Some(old) = document.expires_at {
                self.expiries.remove(&(old, doc_id));
            }
            self.expiries.extend(expires_at.map(|expires_at| (expires_at, doc_id)));
        }
        (document.expires_at, document.score, document.bytes) = (expires_at, score, bytes);
        (document.token_count, document.max_term_freq) = (len, max_term_freq);
    }

    pub(super) fn remove(&mut self, key: &[u8]) {
        let Some(doc_id) = self.doc_id(key) else { return };
        let definition = Arc::clone(&self.definition);
        for (at, attribute) in definition.attributes.iter().enumerate() {
            self.fields[at].set_metadata(attribute, doc_id, 0, None);
            if matches!(attribute.kind, FieldType::Text { .. }) {
                self.put_text(at, doc_id, None, definition.language);
            } else {
                self.fields[at].put(doc_id, None);
            }
        }
        if let Ok(entry) = self.doc_ids.find_entry(xxh3_64(key), |known| *known == doc_id) {
            entry.remove();
        }
        let document = self.documents[doc_id as usize].take().expect("it was found");
        if let Some(expires_at) = document.expires_at {
            self.expiries.remove(&(expires_at, doc_id));
        }
        self.bytes -= document.bytes;
        self.total_tokens -= u64::from(document.token_count);
        self.live_docs.remove(doc_id);
        self.free_doc_ids.push(doc_id);
    }

    /// Takes the keys of up to `count` documents that have expired or have an expired field.
    pub(super) fn take_expired(&mut self, now: UnixMs, count: usize) -> Vec<Box<[u8]>> {
        let mut keys = Vec::new();
        while keys.len() < count
            && let Some((expires_at, doc_id)) =
                self.expiries.first().copied().filter(|(expires_at, _)| *expires_at <= now)
        {
            self.expiries.remove(&(expires_at, doc_id));
            if let Some(document) = self.documents[doc_id as usize].as_mut() {
                document.expires_at = None;
                keys.push(document.key.clone());
            }
        }
        keys
    }

    /// The sort key of a document. `None` if it must be read from the document.
    pub(super) fn sort_value(&self, at: usize, doc_id: u32) -> Option<RowValue> {
        self.fields[at].sort_value(&self.definition.attributes[at], doc_id)
    }

    /// The inverted index of a tag field.
    pub(super) fn tag_index(&self, at: usize) -> Option<&InvertedIndex> {
        match &self.fields[at].values {
            FieldValues::Tag(dictionary, _) => Some(dictionary),
            _ => None,
        }
    }

    /// Updates the set of running searches. Call it before documents change.
    pub(super) fn set_active_searches(&mut self, searches: ActiveSearches) {
        self.changes.set_active_searches(searches);
        self.terms.set_active_searches(searches);
        for field in &mut self.fields {
            if let FieldValues::Tag(tags, _) = &mut field.values {
                tags.set_active_searches(searches);
            }
        }
    }

    /// The documents that changed since the oldest running search started.
    pub(super) fn changed_docs(&self) -> RoaringBitmap {
        &self.changes.recent | &self.changes.older
    }

    /// The number of term and tag changes made while searches were running.
    pub(super) fn term_change_count(&self) -> u64 {
        let tags = (0..self.fields.len()).filter_map(|at| self.tag_index(at));
        self.terms.change_count() + tags.map(InvertedIndex::change_count).sum::<u64>()
    }

    /// Frees up to `count` documents of a dropped index. Returns whether more remains.
    pub(super) fn free_batch(&mut self, count: usize) -> bool {
        self.documents.truncate(self.documents.len().saturating_sub(count));
        (0..count).for_each(|_| {
            self.expiries.pop_first();
        });
        let has_fields =
            self.fields.iter_mut().fold(false, |has, field| field.free_batch(count) | has);
        // A document usually has a few terms of its own.
        let has_terms = self.terms.free_batch(4 * count);
        !self.documents.is_empty() || !self.expiries.is_empty() || has_fields || has_terms
    }

    /// The frequency of a term in a document, with each field counted by its weight.
    pub(super) fn term_frequency(&self, term: u32, doc_id: u32) -> f64 {
        let weigh = |(field, attribute): (&FieldIndex, &FieldSchema)| {
            let FieldType::Text { weight, .. } = attribute.kind else { return 0.0 };
            let occurrences = field.text(doc_id).map_or(0, |text| text.positions(term).len());
            occurrences as f64 * weight.trunc().max(1.0)
        };
        self.fields.iter().zip(&self.definition.attributes).map(weigh).sum()
    }

    /// Whether any HNSW graph has pending work.
    pub(super) fn has_graph_work(&self) -> bool {
        self.fields.iter().filter_map(FieldIndex::vectors).any(VectorIndex::has_work)
    }

    /// Inserts pending vectors into their HNSW graphs. Returns the work done, in work units
    /// (comparisons of numbers).
    pub(super) fn insert_pending_vectors(&mut self, work: usize) -> usize {
        let mut done = 0;
        for field in &mut self.fields {
            if let FieldValues::Vector(vectors) = &mut field.values
                && done < work
            {
                done += vectors.maintain_graph(work - done);
            }
        }
        done
    }

    /// The number of vectors that are not in a graph yet.
    pub(super) fn pending_vector_count(&self) -> u64 {
        let vectors = self.fields.iter().filter_map(FieldIndex::vectors);
        vectors.filter(|vectors| vectors.has_work()).map(VectorIndex::pending_count).sum()
    }

    /// The approximate memory of the vector indexes.
    pub(super) fn graph_bytes(&self) -> usize {
        self.fields.iter().filter_map(FieldIndex::vectors).map(VectorIndex::bytes).sum()
    }

    /// The approximate memory of the index.
    pub(super) fn bytes(&self) -> usize {
        let tags = (0..self.fields.len()).filter_map(|at| self.tag_index(at));
        let tags = tags.map(InvertedIndex::bytes).sum::<usize>();
        self.bytes + self.terms.bytes() + tags + self.graph_bytes()
    }
}

/// The hash that decides whether a field must be reindexed. For texts it also covers the language
/// and the synonyms.
fn field_hash(
    definition: &IndexDefinition,
    attribute: &FieldSchema,
    language: TextLanguage,
    value: &[u8],
) -> u64 {
    let terms = match attribute.kind {
        FieldType::Text { .. } => xxh3_64(language.name().as_bytes()) ^ definition.synonyms_version,
        _ => 0,
    };
    (xxh3_64(value) ^ terms).max(1)
}

/// Whether a document passes the filter of an index.
fn passes_filter(definition: &IndexDefinition, key: &[u8], fields: &FieldGetter<'_>) -> bool {
    let Some((_, filter)) = &definition.filter else { return true };
    let property = |name: &[u8]| match name {
        b"__key" => RowValue::Text(key.to_vec()),
        name => {
            let value = fields(definition.field_path(name), None);
            value.map_or(RowValue::Null, |text| RowValue::Text(text.into_owned()))
        }
    };
    filter.evaluate(&property).is_ok_and(|value| value.is_true())
}

fn language_of(definition: &IndexDefinition, fields: &FieldGetter<'_>) -> TextLanguage {
    let named = definition.language_field.as_ref().and_then(|field| fields(field, None));
    named.and_then(|name| TextLanguage::from_name(&name)).unwrap_or(definition.language)
}

fn score_of(definition: &IndexDefinition, fields: &FieldGetter<'_>) -> f64 {
    let field_value = definition.score_field.as_ref().and_then(|field| fields(field, None));
    field_value.and_then(|text| eagle_resp::parse_f64(&text)).unwrap_or(definition.default_score)
}

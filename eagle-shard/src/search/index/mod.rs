//! One search index over the documents of one shard. It knows nothing of how keys are stored: a
//! document is a name and a function that returns its fields.
//!
//! ```text
//!  index_document(key, fields) ─▶ a field's hash is unchanged? ─▶ nothing to do
//!                                 else ─▶ update its field index and, for texts, the posting lists
//! ```
//!
//! | module | contents |
//! | --- | --- |
//! | `shard_indexes` | keeps all indexes of a shard in sync with its keys |
//! | `document_source` | reads the fields of a hash or JSON document |
//! | `doc_table` | keys, lengths, scores and expiry times by doc ID |
//! | `doc_set` | bitmaps and lists of doc IDs |
//! | `failures` | the documents that were left out because of an invalid field |
//! | `field_index` | the values of one field |
//! | `numeric_index` | numbers by doc ID and in order |
//! | `geometry` | points and polygons |
//! | `shape_index` | shapes by doc ID and by location |
//! | `text_indexing` | from texts to term vectors and postings |
//! | `term_vector` | the terms of a text, with their positions |
//! | `inverted_index` | terms or tags, with their posting lists and trigrams |
//! | `term_dictionary` | terms in sorted order |
//! | `posting_list` | the documents of a term |
//! | `posting_block` | 128 compressed postings, with a bound for their scores |
//! | `persist` | saving and loading |
//! | `byte_column` | byte strings by ID |
//! | `varint` | variable-length integers |
//!
//! A document keeps its ID while it changes, and the IDs of removed documents are reused.
//!
//! An *attribute* is an indexed field. `at` is its position in the schema.

mod byte_column;
pub(super) mod doc_set;
mod doc_table;
pub(super) mod document_source;
pub(super) mod failures;
pub(super) mod field_index;
pub(super) mod geometry;
pub(super) mod inverted_index;
pub(super) mod numeric_index;
mod persist;
pub(super) mod posting_block;
pub(super) mod posting_list;
mod shape_index;
pub(super) mod shard_indexes;
pub(super) mod summary;
mod term_dictionary;
pub(super) mod term_vector;
pub(super) mod text_indexing;
pub(crate) mod varint;

use std::{borrow::Cow, cell::Cell, collections::VecDeque, sync::Arc};

use xxhash_rust::xxh3::xxh3_64;

use self::{
    doc_table::DocTable,
    failures::IndexingFailures,
    field_index::{FieldIndex, FieldValues, ParsedField, VALUE_SEPARATOR},
    inverted_index::{ActiveSearches, InvertedIndex},
    text_indexing::{TextField, analyze, text_fields},
};
use super::{
    aggregate::row_value::RowValue,
    schema::{FieldSchema, FieldType, IndexDefinition},
    text::tokenizer::{FIRST_PLAIN_TERM, TextLanguage},
    vector::vector_index::VectorIndex,
};
use crate::call::UnixMs;

/// How many changes of documents are kept for running searches. One that has missed more tests all
/// its remaining candidates.
const RECENT_CHANGES_MAX: usize = if cfg!(test) { 64 } else { 16_384 };

/// One search index on one shard.
#[derive(Debug)]
pub(crate) struct DocumentIndex {
    pub(super) definition: Arc<IndexDefinition>,
    pub(super) docs: DocTable,
    /// The inverted index that all text fields share.
    pub(super) terms: InvertedIndex,
    pub(super) fields: Vec<FieldIndex>,
    pub(super) text_fields: Vec<TextField>,
    changes: DocChanges,
    pub(super) failures: IndexingFailures,
    /// How often searches have read a document for a result or a sort key.
    pub(super) documents_loaded: Cell<u64>,
}

/// The documents that were added, changed or removed while searches were running. A search runs in
/// several steps, and tests those again.
#[derive(Debug, Default)]
struct DocChanges {
    /// The number of all changes so far.
    count: u64,
    /// The doc IDs of the latest changes.
    recent: VecDeque<u32>,
    has_searches: bool,
}

/// Returns the value at a field name or JSON path, converted for indexing if an attribute is given.
pub(super) type FieldGetter<'v> = dyn Fn(&[u8], Option<&FieldSchema>) -> Option<Cow<'v, [u8]>> + 'v;

/// The new state of a field of a document.
#[derive(Default)]
struct FieldChange<'v> {
    at: usize,
    hash: u64,
    value: Option<Cow<'v, [u8]>>,
    parsed: Option<ParsedField>,
}

impl DocChanges {
    fn record(&mut self, doc_id: u32) {
        self.count += 1;
        if !self.has_searches {
            self.recent = VecDeque::new();
            return;
        }
        if self.recent.len() == RECENT_CHANGES_MAX {
            self.recent.pop_front();
        }
        self.recent.push_back(doc_id);
    }
}

impl DocumentIndex {
    pub(super) fn new(definition: Arc<IndexDefinition>) -> Self {
        let mut index = Self {
            docs: DocTable::new(definition.default_score),
            terms: InvertedIndex::default(),
            fields: Vec::new(),
            text_fields: Vec::new(),
            definition: Arc::clone(&definition),
            changes: DocChanges::default(),
            failures: IndexingFailures::default(),
            documents_loaded: Cell::new(0),
        };
        index.update_definition(definition);
        index
    }

    /// See [`VectorIndex::set_tiering`].
    pub(super) fn set_tiering(&mut self, is_tiered: bool) {
        self.vector_indexes_mut().for_each(|vectors| vectors.set_tiering(is_tiered));
    }

    /// Adopts a definition with additional attributes.
    pub(super) fn update_definition(&mut self, definition: Arc<IndexDefinition>) {
        let added = definition.attributes.iter().skip(self.fields.len());
        self.fields.extend(added.map(FieldIndex::new));
        self.text_fields = text_fields(&definition);
        if self.text_fields.iter().any(|field| definition.attributes[field.at].has_suffix_trie) {
            self.terms.enable_trigrams(FIRST_PLAIN_TERM);
        }
        self.definition = definition;
    }

    pub(super) fn doc_id(&self, key: &[u8]) -> Option<u32> {
        self.docs.doc_id(key)
    }

    /// The key of a document. `None` if the ID is free.
    #[inline]
    pub(super) fn key(&self, doc_id: u32) -> Option<&[u8]> {
        self.docs.key(doc_id)
    }

    /// A hash of the indexed fields of a document. While it is the same, the document matches the
    /// same queries.
    pub(super) fn doc_fingerprint(&self, doc_id: u32) -> u64 {
        let mix = |all: u64, field: &FieldIndex| {
            (all ^ field.hash(doc_id)).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(31)
        };
        self.fields.iter().fold(0, mix)
    }

    pub(super) fn len(&self) -> u64 {
        self.docs.len() as u64
    }

    /// The number of doc IDs that were ever allocated.
    pub(super) fn doc_ids_used(&self) -> usize {
        self.docs.ids_used()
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
        // After `FT.ALTER`, the scan of all documents also completes the trigrams.
        self.terms.add_pending_trigrams(self.docs.len());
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
            let parse = |value| ParsedField::parse(attribute, value, definition.is_json);
            let parsed = value.as_deref().and_then(parse);
            if let (Some(value), None) = (&value, &parsed) {
                self.failures.record(key, (at, attribute), value, definition.is_json);
                return self.remove(key);
            }
            changes.push(FieldChange { at, hash, value, parsed });
        }
        let doc_id = existing_id.unwrap_or_else(|| self.docs.add(key, now));
        self.apply_changes(doc_id, changes, language);
        self.docs.set_expiry(doc_id, expires_at);
        self.docs.set_score(doc_id, score_of(&definition, fields));
    }

    fn apply_changes(
        &mut self,
        doc_id: u32,
        changes: Vec<FieldChange<'_>>,
        language: TextLanguage,
    ) {
        self.changes.record(doc_id);
        let (definition, mut texts) = (&*self.definition, Vec::new());
        for FieldChange { at, hash, value, parsed } in changes {
            let attribute = &definition.attributes[at];
            let is_separator = |byte: &u8| definition.is_json && *byte == VALUE_SEPARATOR;
            let first_value = value.as_deref().and_then(|value| value.split(is_separator).next());
            self.fields[at].set_metadata(attribute, doc_id, hash, first_value.unwrap_or_default());
            match parsed {
                Some(ParsedField::Text(text)) => {
                    let terms = &mut self.terms;
                    texts.push((at, analyze(terms, definition, attribute, &text, language)));
                }
                None if matches!(attribute.kind, FieldType::Text { .. }) => {
                    texts.push((at, Vec::new()));
                }
                parsed => self.fields[at].put(doc_id, parsed),
            }
        }
        if !texts.is_empty() {
            self.replace_texts(doc_id, &texts);
        }
    }

    pub(super) fn remove(&mut self, key: &[u8]) {
        let Some(doc_id) = self.doc_id(key) else { return };
        let present = (0..self.fields.len()).filter(|at| self.fields[*at].hash(doc_id) != 0);
        let changes = present.map(|at| FieldChange { at, ..FieldChange::default() }).collect();
        self.apply_changes(doc_id, changes, self.definition.language);
        self.docs.remove(doc_id);
    }

    /// Takes the keys of up to `count` documents that have expired or have an expired field.
    pub(super) fn take_expired(&mut self, now: UnixMs, count: usize) -> Vec<Box<[u8]>> {
        (0..count).map_while(|_| self.docs.take_expired(now).map(Box::from)).collect()
    }

    /// The first value of each document in a numeric field, or NaN. It may end before the highest
    /// doc ID.
    pub(super) fn number_column(&self, at: usize) -> Option<&[f64]> {
        Some(self.fields[at].numbers()?.column.first_values())
    }

    /// The first value of a document in a numeric field.
    #[inline]
    pub(super) fn number(&self, at: usize, doc_id: u32) -> Option<f64> {
        self.fields[at].numbers()?.column.first_value(doc_id)
    }

    /// Whether the sort keys of a field are texts in a column.
    #[inline]
    pub(super) fn has_sort_texts(&self, at: usize) -> bool {
        let attribute = &self.definition.attributes[at];
        attribute.is_sortable
            && !matches!(attribute.kind, FieldType::Numeric | FieldType::Vector(_))
    }

    /// The sort key of a document in a non-numeric `SORTABLE` field.
    #[inline]
    pub(super) fn sort_text(&self, at: usize, doc_id: u32) -> Option<&[u8]> {
        self.fields[at].sort_text(doc_id).filter(|_| self.has_sort_texts(at))
    }

    /// The sort key of a document. `None` if it must be read from the document.
    pub(super) fn sort_value(&self, at: usize, doc_id: u32) -> Option<RowValue> {
        if self.fields[at].numbers().is_some() {
            return Some(self.number(at, doc_id).map_or(RowValue::Null, RowValue::Number));
        }
        let text = self.sort_text(at, doc_id).map(|text| RowValue::Text(text.to_vec()));
        self.definition.attributes[at].is_sortable.then(|| text.unwrap_or_default())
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
        self.changes.has_searches = searches.oldest_id.is_some();
        self.terms.set_active_searches(searches);
        for field in &mut self.fields {
            if let FieldValues::Tag(tags, _) = &mut field.values {
                tags.set_active_searches(searches);
            }
        }
    }

    /// The number of times that a document was added, changed or removed.
    pub(super) fn doc_change_count(&self) -> u64 {
        self.changes.count
    }

    /// The doc IDs of the changes since their count was `count`. `None` if there were too many.
    pub(super) fn docs_changed_since(&self, count: u64) -> Option<impl Iterator<Item = u32>> {
        let DocChanges { count: now, recent, .. } = &self.changes;
        let start = recent.len().checked_sub(usize::try_from(now - count).ok()?)?;
        Some(recent.range(start..).copied())
    }

    /// The number of term and tag changes made while searches were running.
    pub(super) fn term_change_count(&self) -> u64 {
        let tags = (0..self.fields.len()).filter_map(|at| self.tag_index(at));
        self.terms.change_count() + tags.map(InvertedIndex::change_count).sum::<u64>()
    }

    /// Frees about `count` documents of a dropped index. Returns whether more remains.
    pub(super) fn free_batch(&mut self, count: usize) -> bool {
        let has_fields =
            self.fields.iter_mut().fold(false, |has, field| field.free_batch(count) | has);
        // A document usually has a few terms of its own.
        self.terms.free_batch(4 * count) | self.docs.free_batch(count) | has_fields
    }

    /// The index of each vector field.
    pub(super) fn vector_indexes_mut(&mut self) -> impl Iterator<Item = &mut VectorIndex> {
        self.fields.iter_mut().filter_map(|field| match &mut field.values {
            FieldValues::Vector(vectors) => Some(&mut **vectors),
            _ => None,
        })
    }

    /// Whether any HNSW graph has pending work.
    pub(super) fn has_graph_work(&self) -> bool {
        self.fields.iter().filter_map(FieldIndex::vectors).any(VectorIndex::has_work)
    }

    /// The number of vectors that are not in a graph yet.
    pub(super) fn pending_vector_count(&self) -> u64 {
        let vectors = self.fields.iter().filter_map(FieldIndex::vectors);
        vectors.filter(|vectors| vectors.has_work()).map(VectorIndex::pending_count).sum()
    }

    /// The approximate memory of the vector indexes, with or without a graph.
    pub(super) fn graph_bytes(&self) -> usize {
        self.fields.iter().filter_map(FieldIndex::vectors).map(VectorIndex::bytes).sum()
    }

    /// The number of pairs of a document and one of its terms, tags or numbers.
    pub(super) fn record_count(&self) -> u64 {
        self.terms.posting_count() + self.fields.iter().map(FieldIndex::record_count).sum::<u64>()
    }

    /// The approximate memory of the term vectors, the sort keys, the keys, and the rest of the
    /// document table.
    pub(super) fn part_bytes(&self) -> [u64; 4] {
        let column = |at: usize| self.fields.iter().map(|field| field.column_bytes()[at]).sum();
        let keys = self.docs.key_bytes();
        [column(0), column(1), keys, self.docs.bytes() - keys].map(|bytes| bytes as u64)
    }

    /// The approximate memory of the dictionary of terms, those of tags, and the shapes.
    pub(super) fn lookup_bytes(&self) -> [u64; 3] {
        let tags = (0..self.fields.len()).filter_map(|at| self.tag_index(at));
        let shapes = self.fields.iter().filter_map(FieldIndex::shapes).map(|shapes| shapes.bytes);
        let tags = tags.map(InvertedIndex::dictionary_bytes);
        [self.terms.dictionary_bytes(), tags.sum(), shapes.sum()].map(|bytes| bytes as u64)
    }

    /// The approximate memory of the index.
    pub(super) fn bytes(&self) -> usize {
        let fields = self.fields.iter().map(FieldIndex::bytes).sum::<usize>();
        self.docs.bytes() + self.terms.bytes() + fields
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

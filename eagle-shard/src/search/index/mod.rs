//! The index over the documents of one shard. It knows nothing of keys and records: a document is a
//! name and a function that returns its fields.
//!
//! ```text
//!  put(key, fields) ─▶ a field's hash is unchanged? ─▶ nothing to do
//!                      else ─▶ update its field index and, for texts, the posting lists
//! ```
//!
//! Doc IDs are reused. Invariant: the posting list of a term has exactly the documents that contain
//! it in any text field.

pub(super) mod column;
pub(super) mod document_source;
pub(super) mod geometry;
pub(super) mod inverted_index;
pub(super) mod shard_indexes;

use std::{borrow::Cow, collections::BTreeSet, sync::Arc};

use hashbrown::HashTable;
use roaring::RoaringBitmap;
use xxhash_rust::xxh3::xxh3_64;

use self::{
    column::{Column, ColumnValues, IndexedText, Parsed},
    inverted_index::{Dictionary, Searches},
};
use super::{
    aggregate::datum::Datum,
    schema::{Attribute, AttributeKind, Definition},
    text::{
        phonetics::sound,
        tokenizer::{Language, SOUND, STEM, SYNONYM, each_word, marked},
    },
    vector::vector_index::Vectors,
};
use crate::call::UnixMs;

/// The approximate overhead of a document, besides its key and fields.
const DOCUMENT_BYTES: usize = 100;

/// One search index on one shard.
#[derive(Debug)]
pub(crate) struct DocumentIndex {
    pub(super) definition: Arc<Definition>,
    documents: Vec<Option<Box<IndexedDocument>>>,
    free: Vec<u32>,
    numbers: HashTable<u32>,
    pub(super) living: RoaringBitmap,
    /// The inverted index that all text fields share.
    pub(super) words: Dictionary,
    pub(super) columns: Vec<Column>,
    due: BTreeSet<(UnixMs, u32)>,
    changes: Changes,
    /// The total number of tokens in all documents.
    pub(super) len_sum: u64,
    /// The number of documents that were skipped because a field had an invalid value.
    pub(super) failures: u64,
    bytes: usize,
}

/// Documents that changed while searches were running. A search runs in slices, and must not miss a
/// document that matches throughout.
#[derive(Debug, Default)]
struct Changes {
    searches: Searches,
    /// `recent` has the changes since the search with this ID started.
    begun: u64,
    recent: RoaringBitmap,
    /// Earlier changes, which older searches may still need.
    older: RoaringBitmap,
}

/// The metadata of a document.
#[derive(Debug)]
pub(super) struct IndexedDocument {
    pub(super) key: Box<[u8]>,
    /// When it was first indexed. Ties are broken in favor of older documents.
    pub(super) born: UnixMs,
    /// When the document or one of its fields expires.
    due: Option<UnixMs>,
    pub(super) score: f64,
    /// The number of tokens.
    pub(super) len: u32,
    /// The frequency of its most frequent term.
    pub(super) most: u32,
    bytes: usize,
}

/// Returns the value of a field, converted for an attribute.
pub(super) type FieldsOf<'v> = dyn Fn(&[u8], Option<&Attribute>) -> Option<Cow<'v, [u8]>> + 'v;

impl Changes {
    fn heed(&mut self, searches: Searches) {
        self.searches = searches;
        match searches.oldest {
            None if self.recent.is_empty() && self.older.is_empty() => {}
            None => *self = Self { searches, begun: searches.last, ..Self::default() },
            Some(oldest) if oldest > self.begun => {
                self.older = std::mem::take(&mut self.recent);
                self.begun = searches.last;
            }
            Some(_) => {}
        }
    }
}

impl DocumentIndex {
    pub(super) fn new(definition: Arc<Definition>) -> Self {
        Self {
            columns: definition.attributes.iter().map(Column::new).collect(),
            definition,
            documents: Vec::new(),
            free: Vec::new(),
            numbers: HashTable::new(),
            living: RoaringBitmap::new(),
            words: Dictionary::default(),
            due: BTreeSet::new(),
            changes: Changes::default(),
            len_sum: 0,
            failures: 0,
            bytes: 0,
        }
    }

    /// Adopts a definition with additional attributes.
    pub(super) fn follow(&mut self, definition: Arc<Definition>) {
        let added = definition.attributes.iter().skip(self.columns.len());
        self.columns.extend(added.map(Column::new));
        self.definition = definition;
    }

    pub(super) fn number(&self, key: &[u8]) -> Option<u32> {
        let is_it = |number: &u32| self.document(*number).is_some_and(|known| *known.key == *key);
        self.numbers.find(xxh3_64(key), is_it).copied()
    }

    pub(super) fn document(&self, number: u32) -> Option<&IndexedDocument> {
        self.documents.get(number as usize)?.as_deref()
    }

    pub(super) fn len(&self) -> u64 {
        self.living.len()
    }

    /// The number of doc IDs that were ever allocated.
    pub(super) fn numbers_used(&self) -> usize {
        self.documents.len()
    }

    /// Indexes the current state of a document. It is removed if a field has an invalid value.
    pub(super) fn put<'v>(
        &mut self,
        key: &[u8],
        now: UnixMs,
        due: Option<UnixMs>,
        fields: &FieldsOf<'v>,
    ) {
        let definition = Arc::clone(&self.definition);
        if !is_wanted(&definition, key, fields) {
            return self.remove(key);
        }
        let known = self.number(key);
        let language = language_of(&definition, fields);
        let mut changes = Vec::new();
        for (at, attribute) in definition.attributes.iter().enumerate() {
            let value = fields(&attribute.path, Some(attribute));
            let hash = |value| hash_of(&definition, attribute, language, value);
            let hash = value.as_deref().map_or(0, hash);
            if known.map_or(0, |number| self.columns[at].hash(number)) == hash {
                continue;
            }
            let parsed = match &value {
                None => None,
                Some(value) => match Parsed::of(attribute, value) {
                    Some(parsed) => Some(parsed),
                    None => {
                        self.failures += 1;
                        return self.remove(key);
                    }
                },
            };
            changes.push((at, hash, value, parsed));
        }
        let number = known.unwrap_or_else(|| self.add(key, now));
        if self.changes.searches.oldest.is_some() {
            self.changes.recent.insert(number);
        }
        for (at, hash, value, parsed) in changes {
            let attribute = &definition.attributes[at];
            self.columns[at].note(attribute, number, hash, value.as_deref());
            match parsed {
                Some(Parsed::Text(text)) => self.put_text(at, number, Some(&text), language),
                None if matches!(attribute.kind, AttributeKind::Text { .. }) => {
                    self.put_text(at, number, None, language);
                }
                parsed => self.columns[at].put(number, parsed),
            }
        }
        self.sum_up(number, due, score_of(&definition, fields));
    }

    fn add(&mut self, key: &[u8], now: UnixMs) -> u32 {
        let document = Box::new(IndexedDocument {
            key: key.into(),
            born: now,
            due: None,
            score: 1.0,
            len: 0,
            most: 0,
            bytes: 0,
        });
        let number = self.free.pop().unwrap_or_else(|| {
            self.documents.push(None);
            (self.documents.len() - 1) as u32
        });
        self.documents[number as usize] = Some(document);
        self.living.insert(number);
        let documents = &self.documents;
        let hash = |number: &u32| {
            documents[*number as usize].as_ref().map_or(0, |document| xxh3_64(&document.key))
        };
        self.numbers.insert_unique(xxh3_64(key), number, hash);
        number
    }

    /// Tokenizes a text, and replaces the document's previous text in that field.
    fn put_text(&mut self, at: usize, number: u32, text: Option<&str>, language: Language) {
        let definition = Arc::clone(&self.definition);
        let attribute = &definition.attributes[at];
        let text = text.map(|text| self.index_text(&definition, attribute, number, text, language));
        if let Some(old) = self.columns[at].put_text(number, text) {
            self.forget_words(number, &old);
        }
    }

    fn index_text(
        &mut self,
        definition: &Definition,
        attribute: &Attribute,
        number: u32,
        text: &str,
        language: Language,
    ) -> IndexedText {
        let (mut found, mut place) = (Vec::new(), 0);
        let AttributeKind::Text { stems, phonetic, .. } = &attribute.kind else {
            return IndexedText::default();
        };
        if text.is_empty() && attribute.indexes_empty {
            found.push((self.words.add(b"", number), place));
        }
        each_word(text, |word, _| {
            if definition.is_stop_word(word) {
                return;
            }
            place += 1;
            let mut add = |term: &[u8]| found.push((self.words.add(term, number), place));
            add(word.as_bytes());
            if *stems && let Some(stem) = language.indexed_stem(word) {
                add(&marked(STEM, stem.as_bytes()));
            }
            if phonetic.is_some()
                && let Some(sound) = sound(word)
            {
                add(&marked(SOUND, sound.as_bytes()));
            }
            for group in definition.groups_of(word) {
                add(&marked(SYNONYM, group));
            }
        });
        IndexedText::new(found, place)
    }

    /// Removes a document from the posting lists of an old text, unless another of its texts has
    /// the term.
    fn forget_words(&mut self, number: u32, old: &IndexedText) {
        for word in old.words() {
            let has = |column: &Column| {
                column.text(number).is_some_and(|text| !text.places(word).is_empty())
            };
            if !self.columns.iter().any(has) {
                self.words.remove(word, number);
            }
        }
    }

    /// Updates the metadata of a document.
    fn sum_up(&mut self, number: u32, due: Option<UnixMs>, score: f64) {
        let texts = self.columns.iter().filter_map(|column| column.text(number));
        let (len, most) = texts.fold((0, 0), |(len, most), text: &IndexedText| {
            (len + text.len, most.max(text.most()))
        });
        let fields: usize = self.columns.iter().map(|column| column.bytes_of(number)).sum();
        let Some(document) = self.documents[number as usize].as_mut() else { return };
        let bytes = DOCUMENT_BYTES + document.key.len() + fields;
        self.bytes = self.bytes + bytes - document.bytes;
        self.len_sum = self.len_sum + u64::from(len) - u64::from(document.len);
        if document.due != due {
            if let Some(old) = document.due {
                self.due.remove(&(old, number));
            }
            self.due.extend(due.map(|due| (due, number)));
        }
        (document.due, document.score, document.bytes) = (due, score, bytes);
        (document.len, document.most) = (len, most);
    }

    pub(super) fn remove(&mut self, key: &[u8]) {
        let Some(number) = self.number(key) else { return };
        let definition = Arc::clone(&self.definition);
        for (at, attribute) in definition.attributes.iter().enumerate() {
            self.columns[at].note(attribute, number, 0, None);
            if matches!(attribute.kind, AttributeKind::Text { .. }) {
                self.put_text(at, number, None, definition.language);
            } else {
                self.columns[at].put(number, None);
            }
        }
        if let Ok(entry) = self.numbers.find_entry(xxh3_64(key), |known| *known == number) {
            entry.remove();
        }
        let document = self.documents[number as usize].take().expect("it was found");
        if let Some(due) = document.due {
            self.due.remove(&(due, number));
        }
        self.bytes -= document.bytes;
        self.len_sum -= u64::from(document.len);
        self.living.remove(number);
        self.free.push(number);
    }

    /// Takes the keys of up to `count` documents that have expired or have an expired field.
    pub(super) fn take_due(&mut self, now: UnixMs, count: usize) -> Vec<Box<[u8]>> {
        let mut keys = Vec::new();
        while keys.len() < count
            && let Some((due, number)) = self.due.first().copied().filter(|(due, _)| *due <= now)
        {
            self.due.remove(&(due, number));
            if let Some(document) = self.documents[number as usize].as_mut() {
                document.due = None;
                keys.push(document.key.clone());
            }
        }
        keys
    }

    /// The sort key of a document. `None` if it must be read from the document.
    pub(super) fn sorted(&self, at: usize, number: u32) -> Option<Datum> {
        self.columns[at].sorted(&self.definition.attributes[at], number)
    }

    /// The inverted index of a tag field.
    pub(super) fn tags(&self, at: usize) -> Option<&Dictionary> {
        match &self.columns[at].values {
            ColumnValues::Tag(dictionary, _) => Some(dictionary),
            _ => None,
        }
    }

    /// Updates the set of running searches. Call it before documents change.
    pub(super) fn heed(&mut self, searches: Searches) {
        self.changes.heed(searches);
        self.words.heed(searches);
        for column in &mut self.columns {
            if let ColumnValues::Tag(tags, _) = &mut column.values {
                tags.heed(searches);
            }
        }
    }

    /// The documents that changed since the oldest running search started.
    pub(super) fn changed(&self) -> RoaringBitmap {
        &self.changes.recent | &self.changes.older
    }

    /// The number of term and tag changes made while searches were running.
    pub(super) fn terms_changed(&self) -> u64 {
        let tags = (0..self.columns.len()).filter_map(|at| self.tags(at));
        self.words.changed() + tags.map(Dictionary::changed).sum::<u64>()
    }

    /// Frees up to `count` documents of a dropped index. Returns whether more remains.
    pub(super) fn shorten(&mut self, count: usize) -> bool {
        self.documents.truncate(self.documents.len().saturating_sub(count));
        (0..count).for_each(|_| {
            self.due.pop_first();
        });
        let has_columns =
            self.columns.iter_mut().fold(false, |has, column| column.shorten(count) | has);
        // A document usually has a few terms of its own.
        let has_words = self.words.shorten(4 * count);
        !self.documents.is_empty() || !self.due.is_empty() || has_columns || has_words
    }

    /// The frequency of a term in a document, with each field counted by its weight.
    pub(super) fn frequency(&self, word: u32, number: u32) -> f64 {
        let weigh = |(column, attribute): (&Column, &Attribute)| {
            let AttributeKind::Text { weight, .. } = attribute.kind else { return 0.0 };
            let places = column.text(number).map_or(0, |text| text.places(word).len());
            places as f64 * weight.trunc().max(1.0)
        };
        self.columns.iter().zip(&self.definition.attributes).map(weigh).sum()
    }

    /// Whether any HNSW graph has pending work.
    pub(super) fn links_vectors(&self) -> bool {
        self.columns.iter().filter_map(Column::vectors).any(Vectors::has_work)
    }

    /// Inserts vectors into their graphs. Returns the work done, in work units.
    pub(super) fn link_vectors(&mut self, work: usize) -> usize {
        let mut done = 0;
        for column in &mut self.columns {
            if let ColumnValues::Vector(vectors) = &mut column.values
                && done < work
            {
                done += vectors.tend(work - done);
            }
        }
        done
    }

    /// The number of vectors that are not in a graph yet.
    pub(super) fn unlinked(&self) -> u64 {
        let vectors = self.columns.iter().filter_map(Column::vectors);
        vectors.filter(|vectors| vectors.has_work()).map(|vectors| vectors.waiting().len()).sum()
    }

    /// The approximate memory of the HNSW graphs.
    pub(super) fn link_bytes(&self) -> usize {
        self.columns.iter().filter_map(Column::vectors).map(Vectors::bytes).sum()
    }

    /// The approximate memory of the index.
    pub(super) fn bytes(&self) -> usize {
        let tags = (0..self.columns.len()).filter_map(|at| self.tags(at));
        let tags = tags.map(Dictionary::bytes).sum::<usize>();
        self.bytes + self.words.bytes() + tags + self.link_bytes()
    }
}

/// The hash that decides whether a field must be reindexed. For texts it also covers the language
/// and the synonyms.
fn hash_of(
    definition: &Definition,
    attribute: &Attribute,
    language: Language,
    value: &[u8],
) -> u64 {
    let terms = match attribute.kind {
        AttributeKind::Text { .. } => {
            xxh3_64(language.name().as_bytes()) ^ definition.synonyms_for_all
        }
        _ => 0,
    };
    (xxh3_64(value) ^ terms).max(1)
}

/// Whether a document passes the filter of an index.
fn is_wanted(definition: &Definition, key: &[u8], fields: &FieldsOf<'_>) -> bool {
    let Some((_, filter)) = &definition.filter else { return true };
    let property = |name: &[u8]| match name {
        b"__key" => Datum::Text(key.to_vec()),
        name => {
            let value = fields(definition.path(name), None);
            value.map_or(Datum::Null, |text| Datum::Text(text.into_owned()))
        }
    };
    filter.value(&property).is_ok_and(|value| value.is_true())
}

fn language_of(definition: &Definition, fields: &FieldsOf<'_>) -> Language {
    let named = definition.language_field.as_ref().and_then(|field| fields(field, None));
    named.and_then(|name| Language::named(&name)).unwrap_or(definition.language)
}

fn score_of(definition: &Definition, fields: &FieldsOf<'_>) -> f64 {
    let said = definition.score_field.as_ref().and_then(|field| fields(field, None));
    said.and_then(|text| eagle_resp::parse_f64(&text)).unwrap_or(definition.score)
}

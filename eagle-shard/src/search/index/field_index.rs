//! The index of one field, keyed by doc ID.
//!
//! | field type | contents |
//! | --- | --- |
//! | `TEXT` | the term vector of each text; posting lists are shared by all fields |
//! | `TAG` | the posting list of each tag, and the tags of each document |
//! | `NUMERIC` | the values in sorted order, and the values of each document |
//! | `GEO` | latitudes in sorted order, and the longitudes of each document |
//! | `GEOSHAPE` | the shape of each document, and their bounding boxes in sorted order |
//! | `VECTOR` | the vectors of each document |
//!
//! A hash of each value detects changes. Non-numeric `SORTABLE` fields also store a sort key.
//!
//! A *doc ID* is a document's number within one index on one shard. A *term vector* lists the terms
//! of a text with their positions. `attribute` is the field's entry in the schema.

use eagle_resp::parse_f64;

use super::{
    byte_column::ByteColumn,
    doc_set::DocBitmap,
    geometry::GeoShape,
    inverted_index::InvertedIndex,
    numeric_index::{NumberColumn, NumericIndex},
    posting_block::Posting,
    shape_index::ShapeIndex,
    term_vector::TermVector,
    varint,
};
use crate::search::{
    persistence::codec::{ChunkDecoder, ChunkEncoder},
    schema::{FieldSchema, FieldType, parse_geo_point},
    text::tokenizer::{fold_case, fold_sort_key},
    vector::{distance::FloatVector, vector_index::VectorIndex},
};

/// Separates the values of a multi-valued numeric, text or geo field of a JSON document.
pub(crate) const VALUE_SEPARATOR: u8 = 0;
/// The value of a field of a JSON document that has the wrong type.
const WRONG_JSON_TYPE: &[u8] = &[0xff];

/// The index of one field.
#[derive(Debug)]
pub(crate) struct FieldIndex {
    /// The documents that have the field.
    pub(crate) docs_with_field: DocBitmap,
    hashes: Vec<u64>,
    sort_keys: ByteColumn,
    pub(crate) values: FieldValues,
    /// The memory of the hashes.
    bytes: usize,
}

/// The type-specific data of a field index.
#[derive(Debug)]
pub(crate) enum FieldValues {
    /// Term vectors.
    Text(ByteColumn),
    /// The tags, and the sorted tag IDs of each document.
    Tag(Box<InvertedIndex>, ByteColumn),
    Numeric(NumericIndex),
    /// Latitudes and longitudes.
    Geo(NumericIndex, NumberColumn),
    Shape(ShapeIndex),
    Vector(Box<VectorIndex>),
}

/// A parsed field value, ready to be indexed.
#[derive(Debug)]
pub(crate) enum ParsedField {
    /// A text that is still to be tokenized.
    Text(String),
    Tags(Vec<Vec<u8>>),
    Numeric(Vec<f64>),
    Points(Vec<[f64; 2]>),
    Shape(GeoShape),
    Vector(Vec<FloatVector>),
}

/// Sets an element of a list, growing the list if needed. Returns the old element.
fn replace<T: Default>(list: &mut Vec<T>, at: u32, value: T) -> T {
    list.resize_with(list.len().max(at as usize + 1), T::default);
    std::mem::replace(&mut list[at as usize], value)
}

impl ParsedField {
    /// Parses the value of a field. `None` if it is invalid for the field's type.
    pub(crate) fn parse(attribute: &FieldSchema, value: &[u8], is_json: bool) -> Option<Self> {
        let elements = value.split(|byte| is_json && *byte == VALUE_SEPARATOR);
        match &attribute.kind {
            FieldType::Vector(params) => params.decode_all(value).map(Self::Vector),
            _ if is_json && value == WRONG_JSON_TYPE => None,
            FieldType::Text { .. } => {
                let text = if attribute.is_indexed { value } else { b"" };
                Some(Self::Text(String::from_utf8_lossy(text).into_owned()))
            }
            FieldType::Tag { separator, is_case_sensitive } => {
                let is_kept = |tag: &&[u8]| !tag.is_empty() || attribute.indexes_empty;
                let tags = value.split(|byte| byte == separator).map(<[u8]>::trim_ascii);
                let tags = tags.filter(is_kept).map(|tag| match is_case_sensitive {
                    true => tag.to_vec(),
                    false => fold_case(tag),
                });
                Some(Self::Tags(if attribute.is_indexed { tags.collect() } else { Vec::new() }))
            }
            FieldType::Numeric => {
                let numbers = elements.map(|number| parse_f64(number.trim_ascii()));
                numbers.collect::<Option<_>>().map(Self::Numeric)
            }
            FieldType::Geo => {
                elements.map(parse_geo_point).collect::<Option<_>>().map(Self::Points)
            }
            FieldType::GeoShape { is_flat } => GeoShape::parse(value, *is_flat).map(Self::Shape),
        }
    }
}

/// Replaces the tags of a document. The empty slices stand for document lengths, which only the
/// scores of texts need.
fn put_tags(inverted: &mut InvertedIndex, column: &mut ByteColumn, doc_id: u32, tags: &[Vec<u8>]) {
    let mut new: Vec<u32> = tags.iter().map(|tag| inverted.intern(tag)).collect();
    new.sort_unstable();
    new.dedup();
    let old: Vec<u32> = varint::read_sorted(column.get(doc_id)).collect();
    for tag in new.iter().filter(|tag| old.binary_search(tag).is_err()) {
        inverted.set_posting(*tag, Posting { doc_id, freq: 1, fields: 1 }, &[]);
    }
    for tag in old.iter().filter(|tag| new.binary_search(tag).is_err()) {
        inverted.remove_posting(*tag, doc_id, &[]);
    }
    let mut encoded = Vec::new();
    varint::write_sorted(&mut encoded, new.into_iter());
    column.set(doc_id, &encoded);
}

impl FieldIndex {
    pub(crate) fn new(attribute: &FieldSchema) -> Self {
        let values = match attribute.kind {
            FieldType::Text { .. } => FieldValues::Text(ByteColumn::default()),
            FieldType::Tag { .. } => {
                let mut tags = Box::<InvertedIndex>::default();
                if attribute.has_suffix_trie {
                    tags.enable_trigrams(b"");
                }
                FieldValues::Tag(tags, ByteColumn::default())
            }
            FieldType::Numeric => FieldValues::Numeric(NumericIndex::default()),
            FieldType::Geo => FieldValues::Geo(NumericIndex::default(), NumberColumn::default()),
            FieldType::GeoShape { .. } => FieldValues::Shape(ShapeIndex::default()),
            FieldType::Vector(ref params) => {
                FieldValues::Vector(Box::new(VectorIndex::new(params)))
            }
        };
        Self {
            docs_with_field: DocBitmap::default(),
            hashes: Vec::new(),
            sort_keys: ByteColumn::default(),
            values,
            bytes: 0,
        }
    }

    /// The hash of a document's value, or 0 if it lacks the field.
    pub(crate) fn hash(&self, doc_id: u32) -> u64 {
        self.hashes.get(doc_id as usize).copied().unwrap_or(0)
    }

    fn set_hash(&mut self, doc_id: u32, hash: u64) {
        let memory = |hash: u64| if hash == 0 { 0 } else { size_of::<u64>() };
        self.bytes = self.bytes + memory(hash) - memory(replace(&mut self.hashes, doc_id, hash));
        match hash {
            0 => self.docs_with_field.remove(doc_id),
            _ => self.docs_with_field.insert(doc_id),
        }
    }

    /// Updates the hash, presence and sort key of a document's field. If it lacks the field, the
    /// hash is 0 and the value empty.
    pub(super) fn set_metadata(
        &mut self,
        attribute: &FieldSchema,
        doc_id: u32,
        hash: u64,
        first_value: &[u8],
    ) {
        self.set_hash(doc_id, hash);
        let is_number = matches!(attribute.kind, FieldType::Numeric | FieldType::Vector(_));
        if attribute.is_sortable && !is_number {
            match attribute.is_unnormalized {
                true => self.sort_keys.set(doc_id, first_value),
                false => self.sort_keys.set(doc_id, &fold_sort_key(first_value)),
            }
        }
    }

    /// Replaces the value of a document. Texts are skipped: they go through `put_text`.
    pub(super) fn put(&mut self, doc_id: u32, value: Option<ParsedField>) {
        match (&mut self.values, value) {
            (FieldValues::Text(_), _) => {}
            (FieldValues::Tag(inverted, column), Some(ParsedField::Tags(tags))) => {
                put_tags(inverted, column, doc_id, &tags);
            }
            (FieldValues::Tag(inverted, column), _) => put_tags(inverted, column, doc_id, &[]),
            (FieldValues::Numeric(numbers), Some(ParsedField::Numeric(new))) => {
                numbers.set(doc_id, &new);
            }
            (FieldValues::Numeric(numbers), _) => numbers.set(doc_id, &[]),
            (FieldValues::Geo(latitudes, longitudes), value) => {
                let points = match value {
                    Some(ParsedField::Points(points)) => points,
                    _ => Vec::new(),
                };
                let axis = |at: usize| points.iter().map(|point| point[at]).collect::<Vec<_>>();
                longitudes.set(doc_id, &axis(0));
                latitudes.set(doc_id, &axis(1));
            }
            (FieldValues::Shape(shapes), Some(ParsedField::Shape(shape))) => {
                shapes.set(doc_id, Some(shape));
            }
            (FieldValues::Shape(shapes), _) => shapes.set(doc_id, None),
            (FieldValues::Vector(vectors), value) => {
                let vector = match value {
                    Some(ParsedField::Vector(vector)) => vector,
                    _ => Vec::new(),
                };
                vectors.set(doc_id, vector);
            }
        }
    }

    /// Replaces the encoded term vector of a document.
    pub(super) fn put_text(&mut self, doc_id: u32, encoded: &[u8]) {
        if let FieldValues::Text(texts) = &mut self.values {
            texts.set(doc_id, encoded);
        }
    }

    #[inline]
    pub(crate) fn text(&self, doc_id: u32) -> Option<TermVector<'_>> {
        match &self.values {
            FieldValues::Text(texts) => TermVector::new(texts.get(doc_id)),
            _ => None,
        }
    }

    #[inline]
    pub(crate) fn numbers(&self) -> Option<&NumericIndex> {
        match &self.values {
            FieldValues::Numeric(numbers) => Some(numbers),
            _ => None,
        }
    }

    /// The longitude and latitude of each point of a document.
    pub(crate) fn points(&self, doc_id: u32) -> impl Iterator<Item = [f64; 2]> {
        let axes = match &self.values {
            FieldValues::Geo(latitudes, longitudes) => {
                Some(longitudes.values_of(doc_id).zip(latitudes.column.values_of(doc_id)))
            }
            _ => None,
        };
        axes.into_iter().flatten().map(<[f64; 2]>::from)
    }

    pub(crate) fn shape(&self, doc_id: u32) -> Option<&GeoShape> {
        self.shapes()?.get(doc_id)
    }

    pub(crate) fn shapes(&self) -> Option<&ShapeIndex> {
        match &self.values {
            FieldValues::Shape(shapes) => Some(shapes),
            _ => None,
        }
    }

    /// The sorted term IDs of a document's tags.
    #[inline]
    pub(crate) fn tags(&self, doc_id: u32) -> impl Iterator<Item = u32> {
        varint::read_sorted(match &self.values {
            FieldValues::Tag(_, tags) => tags.get(doc_id),
            _ => &[],
        })
    }

    pub(crate) fn vectors(&self) -> Option<&VectorIndex> {
        match &self.values {
            FieldValues::Vector(vectors) => Some(vectors),
            _ => None,
        }
    }

    /// The sort key of a document, for a non-numeric `SORTABLE` field.
    #[inline]
    pub(super) fn sort_text(&self, doc_id: u32) -> Option<&[u8]> {
        self.docs_with_field.contains(doc_id).then(|| self.sort_keys.get(doc_id))
    }

    /// Writes the value of a document, without its postings and vectors.
    pub(super) fn save(&self, doc_id: u32, out: &mut ChunkEncoder) {
        out.put(u8::from(self.hash(doc_id) != 0));
        if self.hash(doc_id) == 0 {
            return;
        }
        out.put(self.hash(doc_id));
        out.bytes(self.sort_keys.get(doc_id));
        match &self.values {
            FieldValues::Text(column) | FieldValues::Tag(_, column) => {
                out.bytes(column.get(doc_id));
            }
            FieldValues::Numeric(numbers) => numbers.column.save(doc_id, out),
            FieldValues::Geo(latitudes, longitudes) => {
                latitudes.column.save(doc_id, out);
                longitudes.save(doc_id, out);
            }
            FieldValues::Shape(_) => self.shape(doc_id).iter().for_each(|shape| shape.save(out)),
            FieldValues::Vector(_) => {}
        }
    }

    pub(super) fn load(&mut self, doc_id: u32, input: &mut ChunkDecoder<'_>) -> Option<()> {
        if input.get::<u8>()? == 0 {
            return Some(());
        }
        self.set_hash(doc_id, input.get()?);
        self.sort_keys.set(doc_id, input.bytes()?);
        match &mut self.values {
            FieldValues::Text(column) | FieldValues::Tag(_, column) => {
                column.set(doc_id, input.bytes()?);
            }
            FieldValues::Numeric(numbers) => numbers.column.load(doc_id, input)?,
            FieldValues::Geo(latitudes, longitudes) => {
                latitudes.column.load(doc_id, input)?;
                longitudes.load(doc_id, input)?;
            }
            FieldValues::Shape(_) => {
                self.put(doc_id, Some(ParsedField::Shape(GeoShape::load(input)?)));
            }
            FieldValues::Vector(_) => {}
        }
        Some(())
    }

    /// Frees the memory of about `count` documents. Returns whether more remains.
    pub(super) fn free_batch(&mut self, count: usize) -> bool {
        let has_more = match &mut self.values {
            FieldValues::Text(texts) => texts.free_batch(count),
            FieldValues::Tag(inverted, tags) => inverted.free_batch(count) | tags.free_batch(count),
            FieldValues::Numeric(numbers) => numbers.free_batch(count),
            FieldValues::Geo(latitudes, longitudes) => {
                latitudes.free_batch(count) | longitudes.free_batch(count)
            }
            FieldValues::Shape(shapes) => shapes.free_batch(count),
            FieldValues::Vector(vectors) => vectors.free_batch(count),
        };
        self.sort_keys.free_batch(count) | has_more
    }

    /// The number of its tags or numbers, over all documents.
    pub(super) fn record_count(&self) -> u64 {
        match &self.values {
            FieldValues::Tag(tags, _) => tags.posting_count(),
            FieldValues::Numeric(numbers) | FieldValues::Geo(numbers, _) => numbers.len() as u64,
            FieldValues::Text(_) | FieldValues::Shape(_) | FieldValues::Vector(_) => 0,
        }
    }

    /// The approximate memory of its term vectors, and of its sort keys.
    pub(super) fn column_bytes(&self) -> [usize; 2] {
        let texts = if let FieldValues::Text(texts) = &self.values { texts.bytes() } else { 0 };
        [texts, self.sort_keys.bytes()]
    }

    /// Its approximate memory.
    pub(super) fn bytes(&self) -> usize {
        let values = match &self.values {
            FieldValues::Text(texts) => texts.bytes(),
            FieldValues::Tag(inverted, tags) => inverted.bytes() + tags.bytes(),
            FieldValues::Numeric(numbers) => numbers.bytes(),
            FieldValues::Geo(latitudes, longitudes) => latitudes.bytes() + longitudes.bytes(),
            FieldValues::Shape(shapes) => shapes.bytes,
            FieldValues::Vector(vectors) => vectors.bytes(),
        };
        self.bytes + self.sort_keys.bytes() + values
    }
}

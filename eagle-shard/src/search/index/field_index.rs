//! The index of one field, keyed by doc ID.
//!
//! | field type | contents |
//! | --- | --- |
//! | `TEXT` | the terms of each text with positions; posting lists are shared by all fields |
//! | `TAG` | the posting list of each tag, and the tags of each document |
//! | `NUMERIC` | the values in sorted order, and the values of each document |
//! | `GEO` | latitudes in sorted order, and the longitude of each document |
//! | `GEOSHAPE` | the shape of each document |
//! | `VECTOR` | the vector of each document |
//!
//! A hash of each value detects changes. Non-numeric `SORTABLE` fields also store a sort key.

use std::collections::{BTreeMap, BTreeSet};

use eagle_resp::parse_f64;
use roaring::RoaringBitmap;

use super::{geometry::GeoShape, inverted_index::InvertedIndex};
use crate::search::{
    aggregate::row_value::RowValue,
    schema::{FieldSchema, FieldType, parse_geo_point},
    text::tokenizer::fold_case,
    vector::{distance::FloatVector, vector_index::VectorIndex},
};

/// Separates the values of a multi-valued numeric field. Only JSON documents have those.
pub(crate) const NUMBER_SEPARATOR: u8 = 0;

/// The index of one field.
#[derive(Debug)]
pub(crate) struct FieldIndex {
    /// The documents that have the field.
    pub(crate) docs_with_field: RoaringBitmap,
    hashes: Vec<u64>,
    sort_value: Vec<Option<Box<[u8]>>>,
    pub(crate) values: FieldValues,
}

/// The type-specific data of a field index.
#[derive(Debug)]
pub(crate) enum FieldValues {
    Text(Vec<Option<Box<IndexedText>>>),
    Tag(InvertedIndex, Vec<Box<[u32]>>),
    Numeric(NumericIndex),
    Geo(NumericIndex, Vec<f64>),
    Shape(Vec<Option<Box<GeoShape>>>),
    Vector(Box<VectorIndex>),
}

/// The term vector of a text: its term IDs, each with its positions.
#[derive(Debug, Default)]
pub(crate) struct IndexedText {
    /// A term ID, and the end of its range in `positions`.
    terms: Box<[(u32, u32)]>,
    positions: Box<[u32]>,
    /// The number of tokens in the text, not counting stems.
    pub(crate) token_count: u32,
}

/// Numeric values, both sorted and by doc ID.
#[derive(Debug, Default)]
pub(crate) struct NumericIndex {
    ordered: BTreeSet<(u64, u32)>,
    /// The first value of each document.
    first: Vec<f64>,
    /// The other values of multi-valued documents.
    rest: BTreeMap<u32, Box<[f64]>>,
}

/// A parsed field value, ready to be indexed.
#[derive(Debug)]
pub(crate) enum ParsedField {
    /// A text that is still to be tokenized.
    Text(String),
    Tags(Vec<Vec<u8>>),
    Numeric(Vec<f64>),
    Point([f64; 2]),
    Shape(GeoShape),
    Vector(Vec<FloatVector>),
}

/// Sets an element of a list, growing the list if needed.
fn set<T>(list: &mut Vec<T>, at: u32, value: T, filler: impl FnMut() -> T) {
    let at = at as usize;
    if at >= list.len() {
        list.resize_with(at + 1, filler);
    }
    list[at] = value;
}

/// Drops the last `count` elements of a list. Returns whether any remain.
fn free_batch<T>(list: &mut Vec<T>, count: usize) -> bool {
    list.truncate(list.len().saturating_sub(count));
    !list.is_empty()
}

/// Maps a float to an integer with the same ordering.
fn ordered_bits(number: f64) -> u64 {
    let bits = (number + 0.0).to_bits();
    if bits >> 63 == 1 { !bits } else { bits | 1 << 63 }
}

impl NumericIndex {
    fn set(&mut self, doc_id: u32, numbers: &[f64]) {
        for old in self.values_of(doc_id).collect::<Vec<_>>() {
            self.ordered.remove(&(ordered_bits(old), doc_id));
        }
        self.ordered.extend(numbers.iter().map(|number| (ordered_bits(*number), doc_id)));
        set(&mut self.first, doc_id, numbers.first().copied().unwrap_or(f64::NAN), || f64::NAN);
        match numbers {
            [_, more @ ..] if !more.is_empty() => {
                self.rest.insert(doc_id, more.into());
            }
            _ => {
                self.rest.remove(&doc_id);
            }
        }
    }

    /// All values of a document.
    pub(crate) fn values_of(&self, doc_id: u32) -> impl Iterator<Item = f64> {
        let more = self.rest.get(&doc_id).into_iter().flat_map(|more| more.iter().copied());
        self.first_value(doc_id).into_iter().chain(more)
    }

    fn free_batch(&mut self, count: usize) -> bool {
        (0..count).for_each(|_| {
            self.ordered.pop_first();
            self.rest.pop_first();
        });
        free_batch(&mut self.first, count) || !self.ordered.is_empty() || !self.rest.is_empty()
    }

    fn bytes(&self, doc_id: u32) -> usize {
        32 + self.rest.get(&doc_id).map_or(0, |more| 32 + 32 * more.len())
    }

    /// The first value of a document.
    pub(crate) fn first_value(&self, doc_id: u32) -> Option<f64> {
        self.first.get(doc_id as usize).copied().filter(|number| !number.is_nan())
    }

    /// The documents with a value in an inclusive range. `None` if there are more than `max`.
    pub(crate) fn docs_in_range(&self, low: f64, high: f64, max: usize) -> Option<RoaringBitmap> {
        if low > high {
            return Some(RoaringBitmap::new());
        }
        let mut documents = Vec::new();
        for (_, doc_id) in
            self.ordered.range((ordered_bits(low), 0)..=(ordered_bits(high), u32::MAX))
        {
            if documents.len() == max {
                return None;
            }
            documents.push(*doc_id);
        }
        documents.sort_unstable();
        Some(documents.into_iter().collect())
    }
}

impl IndexedText {
    /// Builds it from pairs of term ID and position, in any order.
    pub(crate) fn new(mut found: Vec<(u32, u32)>, token_count: u32) -> Self {
        found.sort_unstable();
        let mut terms: Vec<(u32, u32)> = Vec::new();
        for (at, (term, _)) in (1..).zip(&found) {
            match terms.last_mut() {
                Some((last, end)) if last == term => *end = at,
                _ => terms.push((*term, at)),
            }
        }
        let positions = found.into_iter().map(|(_, position)| position).collect();
        Self { terms: terms.into(), positions, token_count }
    }

    /// The positions of a term.
    pub(crate) fn positions(&self, term: u32) -> &[u32] {
        let Ok(at) = self.terms.binary_search_by_key(&term, |(term, _)| *term) else { return &[] };
        let start = if at == 0 { 0 } else { self.terms[at - 1].1 };
        &self.positions[start as usize..self.terms[at].1 as usize]
    }

    pub(crate) fn terms(&self) -> impl ExactSizeIterator<Item = u32> {
        self.terms.iter().map(|(term, _)| *term)
    }

    /// The frequency of the most frequent term.
    pub(crate) fn max_term_freq(&self) -> u32 {
        let starts = std::iter::once(0).chain(self.terms.iter().map(|(_, end)| *end));
        self.terms.iter().zip(starts).map(|((_, end), start)| end - start).max().unwrap_or(0)
    }

    fn bytes(&self) -> usize {
        size_of::<Self>() + 8 * self.terms.len() + 4 * self.positions.len()
    }
}

impl ParsedField {
    /// Parses the value of a field. `None` if it is invalid for the field's type.
    pub(crate) fn parse(attribute: &FieldSchema, value: &[u8]) -> Option<Self> {
        match &attribute.kind {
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
                let numbers = value.split(|byte| *byte == NUMBER_SEPARATOR);
                let numbers = numbers.map(|number| parse_f64(number.trim_ascii()));
                numbers.collect::<Option<_>>().map(Self::Numeric)
            }
            FieldType::Geo => parse_geo_point(value).map(Self::Point),
            FieldType::GeoShape { is_flat } => GeoShape::parse(value, *is_flat).map(Self::Shape),
            FieldType::Vector(params) => params.decode_all(value).map(Self::Vector),
        }
    }
}

impl FieldIndex {
    pub(crate) fn new(attribute: &FieldSchema) -> Self {
        let values = match attribute.kind {
            FieldType::Text { .. } => FieldValues::Text(Vec::new()),
            FieldType::Tag { .. } => FieldValues::Tag(InvertedIndex::default(), Vec::new()),
            FieldType::Numeric => FieldValues::Numeric(NumericIndex::default()),
            FieldType::Geo => FieldValues::Geo(NumericIndex::default(), Vec::new()),
            FieldType::GeoShape { .. } => FieldValues::Shape(Vec::new()),
            FieldType::Vector(ref params) => {
                FieldValues::Vector(Box::new(VectorIndex::new(params)))
            }
        };
        Self {
            docs_with_field: RoaringBitmap::new(),
            hashes: Vec::new(),
            sort_value: Vec::new(),
            values,
        }
    }

    /// The hash of a document's value, or 0 if it lacks the field.
    pub(crate) fn hash(&self, doc_id: u32) -> u64 {
        self.hashes.get(doc_id as usize).copied().unwrap_or(0)
    }

    /// Updates the hash, presence and sort key of a document's field.
    pub(crate) fn set_metadata(
        &mut self,
        attribute: &FieldSchema,
        doc_id: u32,
        hash: u64,
        value: Option<&[u8]>,
    ) {
        set(&mut self.hashes, doc_id, hash, || 0);
        match value {
            Some(_) => self.docs_with_field.insert(doc_id),
            None => self.docs_with_field.remove(doc_id),
        };
        let is_number = matches!(attribute.kind, FieldType::Numeric | FieldType::Vector(_));
        if attribute.is_sortable && !is_number {
            let fold = |value: &[u8]| match attribute.is_unnormalized {
                true => Box::from(value),
                false => fold_case(value).into_boxed_slice(),
            };
            set(&mut self.sort_value, doc_id, value.map(fold), || None);
        }
    }

    /// Replaces the value of a document. Texts are handled by the document index.
    pub(crate) fn put(&mut self, doc_id: u32, value: Option<ParsedField>) {
        match (&mut self.values, value) {
            (FieldValues::Text(_), _) => {}
            (FieldValues::Tag(inverted, tags), value) => {
                let old = tags.get_mut(doc_id as usize).map(std::mem::take).unwrap_or_default();
                let mut new = match value {
                    Some(ParsedField::Tags(texts)) => {
                        texts.iter().map(|text| inverted.add(text, doc_id)).collect()
                    }
                    _ => Vec::new(),
                };
                new.sort_unstable();
                new.dedup();
                for tag in old.iter().filter(|tag| new.binary_search(tag).is_err()) {
                    inverted.remove(*tag, doc_id);
                }
                set(tags, doc_id, new.into(), Box::default);
            }
            (FieldValues::Numeric(numbers), value) => {
                let new = match value {
                    Some(ParsedField::Numeric(new)) => new,
                    _ => Vec::new(),
                };
                numbers.set(doc_id, &new);
            }
            (FieldValues::Geo(latitudes, longitudes), value) => {
                let point = match value {
                    Some(ParsedField::Point(point)) => Some(point),
                    _ => None,
                };
                latitudes.set(doc_id, point.map(|point| point[1]).as_slice());
                set(longitudes, doc_id, point.map_or(f64::NAN, |point| point[0]), || f64::NAN);
            }
            (FieldValues::Shape(shapes), value) => {
                let shape = match value {
                    Some(ParsedField::Shape(shape)) => Some(Box::new(shape)),
                    _ => None,
                };
                set(shapes, doc_id, shape, || None);
            }
            (FieldValues::Vector(vectors), value) => {
                let vector = match value {
                    Some(ParsedField::Vector(vector)) => vector,
                    _ => Vec::new(),
                };
                vectors.set(doc_id, vector);
            }
        }
    }

    /// Replaces the text of a document, and returns the old one.
    pub(crate) fn put_text(
        &mut self,
        doc_id: u32,
        text: Option<IndexedText>,
    ) -> Option<Box<IndexedText>> {
        let FieldValues::Text(texts) = &mut self.values else { return None };
        let old = texts.get_mut(doc_id as usize).and_then(Option::take);
        set(texts, doc_id, text.map(Box::new), || None);
        old
    }

    pub(crate) fn text(&self, doc_id: u32) -> Option<&IndexedText> {
        match &self.values {
            FieldValues::Text(texts) => texts.get(doc_id as usize)?.as_deref(),
            _ => None,
        }
    }

    pub(crate) fn point(&self, doc_id: u32) -> Option<[f64; 2]> {
        match &self.values {
            FieldValues::Geo(latitudes, longitudes) => {
                Some([*longitudes.get(doc_id as usize)?, latitudes.first_value(doc_id)?])
            }
            _ => None,
        }
    }

    pub(crate) fn shape(&self, doc_id: u32) -> Option<&GeoShape> {
        match &self.values {
            FieldValues::Shape(shapes) => shapes.get(doc_id as usize)?.as_deref(),
            _ => None,
        }
    }

    /// The sorted term IDs of a document's tags.
    pub(crate) fn tags(&self, doc_id: u32) -> &[u32] {
        match &self.values {
            FieldValues::Tag(_, tags) => tags.get(doc_id as usize).map_or(&[], |tags| tags),
            _ => &[],
        }
    }

    pub(crate) fn vectors(&self) -> Option<&VectorIndex> {
        match &self.values {
            FieldValues::Vector(vectors) => Some(vectors),
            _ => None,
        }
    }

    /// Frees the memory of up to `count` documents. Returns whether more remains.
    pub(crate) fn free_batch(&mut self, count: usize) -> bool {
        let has_more = match &mut self.values {
            FieldValues::Text(texts) => free_batch(texts, count),
            FieldValues::Tag(inverted, tags) => {
                inverted.free_batch(count) | free_batch(tags, count)
            }
            FieldValues::Numeric(numbers) | FieldValues::Geo(numbers, _) => {
                numbers.free_batch(count)
            }
            FieldValues::Shape(shapes) => free_batch(shapes, count),
            FieldValues::Vector(vectors) => vectors.free_batch(count),
        };
        free_batch(&mut self.sort_value, count) | has_more
    }

    /// The sort key of a document. `None` if it must be read from the document.
    pub(crate) fn sort_value(&self, attribute: &FieldSchema, doc_id: u32) -> Option<RowValue> {
        match &self.values {
            FieldValues::Numeric(numbers) => {
                Some(numbers.first_value(doc_id).map_or(RowValue::Null, RowValue::Number))
            }
            _ if attribute.is_sortable => {
                let text = self.sort_value.get(doc_id as usize).and_then(Option::as_ref);
                Some(text.map_or(RowValue::Null, |text| RowValue::Text(text.to_vec())))
            }
            _ => None,
        }
    }

    /// The approximate memory of a document's value.
    pub(crate) fn bytes_of(&self, doc_id: u32) -> usize {
        let at = doc_id as usize;
        let sorted = self.sort_value.get(at).and_then(Option::as_ref).map_or(0, |text| text.len());
        size_of::<u64>()
            + sorted
            + match &self.values {
                FieldValues::Text(_) => self.text(doc_id).map_or(0, IndexedText::bytes),
                FieldValues::Tag(_, tags) => 16 + tags.get(at).map_or(0, |tags| 4 * tags.len()),
                FieldValues::Numeric(numbers) => numbers.bytes(doc_id),
                FieldValues::Geo(..) => 40,
                FieldValues::Shape(_) => 16 + self.shape(doc_id).map_or(0, GeoShape::bytes),
                FieldValues::Vector(_) => 0,
            }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numeric_ranges_find_their_documents() {
        // Includes negative numbers. A range with too many documents is not listed.
        let mut numbers = NumericIndex::default();
        for (doc_id, number) in [(1, -5.0), (2, 0.0), (3, 7.5), (4, f64::INFINITY)] {
            numbers.set(doc_id, &[number]);
        }
        let found =
            |low, high| numbers.docs_in_range(low, high, 3).map(|found| found.iter().collect());
        assert_eq!(found(-5.0, -0.0), Some(vec![1, 2]));
        assert_eq!(found(1.0, f64::INFINITY), Some(vec![3, 4]));
        assert_eq!(found(2.0, 1.0), Some(vec![]));
        assert_eq!(found(f64::NEG_INFINITY, f64::INFINITY), None);
    }

    #[test]
    fn terms_have_their_positions() {
        // Each term appears once, with its positions in order.
        let text = IndexedText::new(vec![(7, 1), (3, 2), (7, 3)], 3);
        assert_eq!(
            (text.positions(7), text.positions(3), text.positions(5)),
            (&[1, 3][..], &[2][..], &[][..])
        );
        assert_eq!((text.terms().collect::<Vec<_>>(), text.max_term_freq()), (vec![3, 7], 2));
    }
}

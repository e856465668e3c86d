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

use super::{geometry::GeoShape, inverted_index::Dictionary};
use crate::search::{
    aggregate::datum::Datum,
    schema::{Attribute, AttributeKind, place_of},
    text::tokenizer::folded,
    vector::{distance::Vector, vector_index::Vectors},
};

/// Separates the values of a multi-valued numeric field. Only JSON documents have those.
pub(crate) const NUMBERS_APART: u8 = 0;

/// The index of one field.
#[derive(Debug)]
pub(crate) struct Column {
    /// The documents that have the field.
    pub(crate) present: RoaringBitmap,
    hashes: Vec<u64>,
    sorted: Vec<Option<Box<[u8]>>>,
    pub(crate) values: ColumnValues,
}

/// The type-specific data of a field index.
#[derive(Debug)]
pub(crate) enum ColumnValues {
    Text(Vec<Option<Box<IndexedText>>>),
    Tag(Dictionary, Vec<Box<[u32]>>),
    Numeric(Numbers),
    Geo(Numbers, Vec<f64>),
    Shape(Vec<Option<Box<GeoShape>>>),
    Vector(Box<Vectors>),
}

/// The term vector of a text: its term IDs, each with its positions.
#[derive(Debug, Default)]
pub(crate) struct IndexedText {
    /// A term ID, and the end of its range in `places`.
    words: Box<[(u32, u32)]>,
    places: Box<[u32]>,
    /// The number of tokens in the text, not counting stems.
    pub(crate) len: u32,
}

/// Numeric values, both sorted and by doc ID.
#[derive(Debug, Default)]
pub(crate) struct Numbers {
    ordered: BTreeSet<(u64, u32)>,
    /// The first value of each document.
    of: Vec<f64>,
    /// The other values of multi-valued documents.
    more: BTreeMap<u32, Box<[f64]>>,
}

/// A parsed field value, ready to be indexed.
#[derive(Debug)]
pub(crate) enum Parsed {
    /// A text that is still to be tokenized.
    Text(String),
    Tags(Vec<Vec<u8>>),
    Numbers(Vec<f64>),
    Place([f64; 2]),
    Shape(GeoShape),
    Vector(Vector),
}

/// Sets an element of a list, growing the list if needed.
fn set<T>(list: &mut Vec<T>, at: u32, value: T, none: impl FnMut() -> T) {
    let at = at as usize;
    if at >= list.len() {
        list.resize_with(at + 1, none);
    }
    list[at] = value;
}

/// Drops the last `count` elements of a list. Returns whether any remain.
fn shorten<T>(list: &mut Vec<T>, count: usize) -> bool {
    list.truncate(list.len().saturating_sub(count));
    !list.is_empty()
}

/// Maps a float to an integer with the same ordering.
fn sort_key(number: f64) -> u64 {
    let bits = (number + 0.0).to_bits();
    if bits >> 63 == 1 { !bits } else { bits | 1 << 63 }
}

impl Numbers {
    fn set(&mut self, document: u32, numbers: &[f64]) {
        for old in self.all(document).collect::<Vec<_>>() {
            self.ordered.remove(&(sort_key(old), document));
        }
        self.ordered.extend(numbers.iter().map(|number| (sort_key(*number), document)));
        set(&mut self.of, document, numbers.first().copied().unwrap_or(f64::NAN), || f64::NAN);
        match numbers {
            [_, more @ ..] if !more.is_empty() => {
                self.more.insert(document, more.into());
            }
            _ => {
                self.more.remove(&document);
            }
        }
    }

    /// All values of a document.
    pub(crate) fn all(&self, document: u32) -> impl Iterator<Item = f64> {
        let more = self.more.get(&document).into_iter().flat_map(|more| more.iter().copied());
        self.get(document).into_iter().chain(more)
    }

    fn shorten(&mut self, count: usize) -> bool {
        (0..count).for_each(|_| {
            self.ordered.pop_first();
            self.more.pop_first();
        });
        shorten(&mut self.of, count) || !self.ordered.is_empty() || !self.more.is_empty()
    }

    fn bytes(&self, document: u32) -> usize {
        32 + self.more.get(&document).map_or(0, |more| 32 + 32 * more.len())
    }

    /// The first value of a document.
    pub(crate) fn get(&self, document: u32) -> Option<f64> {
        self.of.get(document as usize).copied().filter(|number| !number.is_nan())
    }

    /// The documents with a value in an inclusive range. `None` if there are more than `max`.
    pub(crate) fn between(&self, low: f64, high: f64, max: usize) -> Option<RoaringBitmap> {
        if low > high {
            return Some(RoaringBitmap::new());
        }
        let mut documents = Vec::new();
        for (_, document) in self.ordered.range((sort_key(low), 0)..=(sort_key(high), u32::MAX)) {
            if documents.len() == max {
                return None;
            }
            documents.push(*document);
        }
        documents.sort_unstable();
        Some(documents.into_iter().collect())
    }
}

impl IndexedText {
    /// Builds it from pairs of term ID and position, in any order.
    pub(crate) fn new(mut found: Vec<(u32, u32)>, len: u32) -> Self {
        found.sort_unstable();
        let mut words: Vec<(u32, u32)> = Vec::new();
        for (at, (word, _)) in (1..).zip(&found) {
            match words.last_mut() {
                Some((last, end)) if last == word => *end = at,
                _ => words.push((*word, at)),
            }
        }
        let places = found.into_iter().map(|(_, place)| place).collect();
        Self { words: words.into(), places, len }
    }

    /// The positions of a term.
    pub(crate) fn places(&self, word: u32) -> &[u32] {
        let Ok(at) = self.words.binary_search_by_key(&word, |(word, _)| *word) else { return &[] };
        let start = if at == 0 { 0 } else { self.words[at - 1].1 };
        &self.places[start as usize..self.words[at].1 as usize]
    }

    pub(crate) fn words(&self) -> impl ExactSizeIterator<Item = u32> {
        self.words.iter().map(|(word, _)| *word)
    }

    /// The frequency of the most frequent term.
    pub(crate) fn most(&self) -> u32 {
        let starts = std::iter::once(0).chain(self.words.iter().map(|(_, end)| *end));
        self.words.iter().zip(starts).map(|((_, end), start)| end - start).max().unwrap_or(0)
    }

    fn bytes(&self) -> usize {
        size_of::<Self>() + 8 * self.words.len() + 4 * self.places.len()
    }
}

impl Parsed {
    /// Parses the value of a field. `None` if it is invalid for the field's type.
    pub(crate) fn of(attribute: &Attribute, value: &[u8]) -> Option<Self> {
        match &attribute.kind {
            AttributeKind::Text { .. } => {
                let text = if attribute.is_indexed { value } else { b"" };
                Some(Self::Text(String::from_utf8_lossy(text).into_owned()))
            }
            AttributeKind::Tag { separator, is_case_sensitive } => {
                let is_kept = |tag: &&[u8]| !tag.is_empty() || attribute.indexes_empty;
                let tags = value.split(|byte| byte == separator).map(<[u8]>::trim_ascii);
                let tags = tags.filter(is_kept).map(|tag| match is_case_sensitive {
                    true => tag.to_vec(),
                    false => folded(tag),
                });
                Some(Self::Tags(if attribute.is_indexed { tags.collect() } else { Vec::new() }))
            }
            AttributeKind::Numeric => {
                let numbers = value.split(|byte| *byte == NUMBERS_APART);
                let numbers = numbers.map(|number| parse_f64(number.trim_ascii()));
                numbers.collect::<Option<_>>().map(Self::Numbers)
            }
            AttributeKind::Geo => place_of(value).map(Self::Place),
            AttributeKind::GeoShape { is_flat } => GeoShape::read(value, *is_flat).map(Self::Shape),
            AttributeKind::Vector(form) => form.read(value).map(Self::Vector),
        }
    }
}

impl Column {
    pub(crate) fn new(attribute: &Attribute) -> Self {
        let values = match attribute.kind {
            AttributeKind::Text { .. } => ColumnValues::Text(Vec::new()),
            AttributeKind::Tag { .. } => ColumnValues::Tag(Dictionary::default(), Vec::new()),
            AttributeKind::Numeric => ColumnValues::Numeric(Numbers::default()),
            AttributeKind::Geo => ColumnValues::Geo(Numbers::default(), Vec::new()),
            AttributeKind::GeoShape { .. } => ColumnValues::Shape(Vec::new()),
            AttributeKind::Vector(ref form) => ColumnValues::Vector(Box::new(Vectors::new(form))),
        };
        Self { present: RoaringBitmap::new(), hashes: Vec::new(), sorted: Vec::new(), values }
    }

    /// The hash of a document's value, or 0 if it lacks the field.
    pub(crate) fn hash(&self, document: u32) -> u64 {
        self.hashes.get(document as usize).copied().unwrap_or(0)
    }

    /// Updates the hash, presence and sort key of a document's field.
    pub(crate) fn note(
        &mut self,
        attribute: &Attribute,
        document: u32,
        hash: u64,
        value: Option<&[u8]>,
    ) {
        set(&mut self.hashes, document, hash, || 0);
        match value {
            Some(_) => self.present.insert(document),
            None => self.present.remove(document),
        };
        let is_number = matches!(attribute.kind, AttributeKind::Numeric | AttributeKind::Vector(_));
        if attribute.is_sortable && !is_number {
            let fold = |value: &[u8]| match attribute.is_unfolded {
                true => Box::from(value),
                false => folded(value).into_boxed_slice(),
            };
            set(&mut self.sorted, document, value.map(fold), || None);
        }
    }

    /// Replaces the value of a document. Texts are handled by the document index.
    pub(crate) fn put(&mut self, document: u32, value: Option<Parsed>) {
        match (&mut self.values, value) {
            (ColumnValues::Text(_), _) => {}
            (ColumnValues::Tag(dictionary, tags), value) => {
                let old = tags.get_mut(document as usize).map(std::mem::take).unwrap_or_default();
                let mut new = match value {
                    Some(Parsed::Tags(texts)) => {
                        texts.iter().map(|text| dictionary.add(text, document)).collect()
                    }
                    _ => Vec::new(),
                };
                new.sort_unstable();
                new.dedup();
                for tag in old.iter().filter(|tag| new.binary_search(tag).is_err()) {
                    dictionary.remove(*tag, document);
                }
                set(tags, document, new.into(), Box::default);
            }
            (ColumnValues::Numeric(numbers), value) => {
                let new = match value {
                    Some(Parsed::Numbers(new)) => new,
                    _ => Vec::new(),
                };
                numbers.set(document, &new);
            }
            (ColumnValues::Geo(latitudes, longitudes), value) => {
                let place = match value {
                    Some(Parsed::Place(place)) => Some(place),
                    _ => None,
                };
                latitudes.set(document, place.map(|place| place[1]).as_slice());
                set(longitudes, document, place.map_or(f64::NAN, |place| place[0]), || f64::NAN);
            }
            (ColumnValues::Shape(shapes), value) => {
                let shape = match value {
                    Some(Parsed::Shape(shape)) => Some(Box::new(shape)),
                    _ => None,
                };
                set(shapes, document, shape, || None);
            }
            (ColumnValues::Vector(vectors), value) => {
                let vector = match value {
                    Some(Parsed::Vector(vector)) => Some(vector),
                    _ => None,
                };
                vectors.set(document, vector);
            }
        }
    }

    /// Replaces the text of a document, and returns the old one.
    pub(crate) fn put_text(
        &mut self,
        document: u32,
        text: Option<IndexedText>,
    ) -> Option<Box<IndexedText>> {
        let ColumnValues::Text(texts) = &mut self.values else { return None };
        let old = texts.get_mut(document as usize).and_then(Option::take);
        set(texts, document, text.map(Box::new), || None);
        old
    }

    pub(crate) fn text(&self, document: u32) -> Option<&IndexedText> {
        match &self.values {
            ColumnValues::Text(texts) => texts.get(document as usize)?.as_deref(),
            _ => None,
        }
    }

    pub(crate) fn place(&self, document: u32) -> Option<[f64; 2]> {
        match &self.values {
            ColumnValues::Geo(latitudes, longitudes) => {
                Some([*longitudes.get(document as usize)?, latitudes.get(document)?])
            }
            _ => None,
        }
    }

    pub(crate) fn shape(&self, document: u32) -> Option<&GeoShape> {
        match &self.values {
            ColumnValues::Shape(shapes) => shapes.get(document as usize)?.as_deref(),
            _ => None,
        }
    }

    /// The sorted term IDs of a document's tags.
    pub(crate) fn tags(&self, document: u32) -> &[u32] {
        match &self.values {
            ColumnValues::Tag(_, tags) => tags.get(document as usize).map_or(&[], |tags| tags),
            _ => &[],
        }
    }

    pub(crate) fn vector(&self, document: u32) -> Option<&Vector> {
        self.vectors()?.get(document)
    }

    pub(crate) fn vectors(&self) -> Option<&Vectors> {
        match &self.values {
            ColumnValues::Vector(vectors) => Some(vectors),
            _ => None,
        }
    }

    /// Frees the memory of up to `count` documents. Returns whether more remains.
    pub(crate) fn shorten(&mut self, count: usize) -> bool {
        let has_more = match &mut self.values {
            ColumnValues::Text(texts) => shorten(texts, count),
            ColumnValues::Tag(dictionary, tags) => dictionary.shorten(count) | shorten(tags, count),
            ColumnValues::Numeric(numbers) | ColumnValues::Geo(numbers, _) => {
                numbers.shorten(count)
            }
            ColumnValues::Shape(shapes) => shorten(shapes, count),
            ColumnValues::Vector(vectors) => vectors.shorten(count),
        };
        shorten(&mut self.sorted, count) | has_more
    }

    /// The sort key of a document. `None` if it must be read from the document.
    pub(crate) fn sorted(&self, attribute: &Attribute, document: u32) -> Option<Datum> {
        match &self.values {
            ColumnValues::Numeric(numbers) => {
                Some(numbers.get(document).map_or(Datum::Null, Datum::Number))
            }
            _ if attribute.is_sortable => {
                let text = self.sorted.get(document as usize).and_then(Option::as_ref);
                Some(text.map_or(Datum::Null, |text| Datum::Text(text.to_vec())))
            }
            _ => None,
        }
    }

    /// The approximate memory of a document's value.
    pub(crate) fn bytes_of(&self, document: u32) -> usize {
        let at = document as usize;
        let sorted = self.sorted.get(at).and_then(Option::as_ref).map_or(0, |text| text.len());
        size_of::<u64>()
            + sorted
            + match &self.values {
                ColumnValues::Text(_) => self.text(document).map_or(0, IndexedText::bytes),
                ColumnValues::Tag(_, tags) => 16 + tags.get(at).map_or(0, |tags| 4 * tags.len()),
                ColumnValues::Numeric(numbers) => numbers.bytes(document),
                ColumnValues::Geo(..) => 40,
                ColumnValues::Shape(_) => 16 + self.shape(document).map_or(0, GeoShape::bytes),
                ColumnValues::Vector(_) => 64 + self.vector(document).map_or(0, Vector::bytes),
            }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_found_by_their_order() {
        // Includes negative numbers. A range with too many documents is not listed.
        let mut numbers = Numbers::default();
        for (document, number) in [(1, -5.0), (2, 0.0), (3, 7.5), (4, f64::INFINITY)] {
            numbers.set(document, &[number]);
        }
        let found = |low, high| numbers.between(low, high, 3).map(|found| found.iter().collect());
        assert_eq!(found(-5.0, -0.0), Some(vec![1, 2]));
        assert_eq!(found(1.0, f64::INFINITY), Some(vec![3, 4]));
        assert_eq!(found(2.0, 1.0), Some(vec![]));
        assert_eq!(found(f64::NEG_INFINITY, f64::INFINITY), None);
    }

    #[test]
    fn words_have_their_places() {
        // Each term appears once, with its positions in order.
        let text = IndexedText::new(vec![(7, 1), (3, 2), (7, 3)], 3);
        assert_eq!(
            (text.places(7), text.places(3), text.places(5)),
            (&[1, 3][..], &[2][..], &[][..])
        );
        assert_eq!((text.words().collect::<Vec<_>>(), text.most()), (vec![3, 7], 2));
    }
}

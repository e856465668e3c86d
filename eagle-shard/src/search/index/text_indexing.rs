//! Indexes the texts of a document: tokenizes them into *term vectors* (the terms of a text, with
//! their positions), and updates the posting lists of their old and new terms.
//!
//! Invariants: the posting list of a term has exactly the documents that contain it in any text
//! field, and the upper bound for scores that each block of that list stores holds for the current
//! lengths of its documents. That bound is computed from `len_bounds`, a lower bound for each
//! document's length. The length counts each token by the weight of its field.

use super::{
    DocumentIndex,
    field_index::VALUE_SEPARATOR,
    inverted_index::InvertedIndex,
    posting_block::{FREQ_SATURATED, Posting},
    term_vector::{TermOccurrences, TermVector},
};
use crate::search::{
    schema::{FieldSchema, FieldType, IndexDefinition},
    text::{
        phonetics::phonetic_code,
        tokenizer::{PHONETIC_PREFIX, STEM_PREFIX, SYNONYM_PREFIX, TextLanguage, prefixed_term},
    },
};

/// The positions between two elements of an array of texts: `MULTI_TEXT_SLOP` of Redis.
const ELEMENT_GAP: u32 = 100;
/// The share of its field's weight that a stem has, as in Redis.
const STEM_WEIGHT_FACTOR: f64 = 0.2;
/// The cost of looking up a term in a text, in work units (comparisons of numbers).
const TERM_LOOKUP_WORK: usize = 40;
/// The bit of a posting's field mask that the 8th text field and all later ones share.
pub(crate) const SHARED_FIELD_BIT: u8 = 1 << 7;

/// A text field of an index.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TextField {
    /// Its position in the schema.
    pub(crate) at: usize,
    /// What an occurrence in it adds to the frequency of a term: a whole number.
    weight: f64,
    /// Likewise for the stem of a word.
    stem_weight: f64,
    /// Its bit in the field masks of postings.
    pub(crate) bit: u8,
}

/// The text fields of a schema.
pub(super) fn text_fields(definition: &IndexDefinition) -> Vec<TextField> {
    let weights = definition.attributes.iter().enumerate().filter_map(|(at, attribute)| {
        let FieldType::Text { weight, .. } = attribute.kind else { return None };
        Some((at, weight))
    });
    let whole = |weight: f64| f64::from((weight as f32 as u32).max(1));
    let field = |(count, (at, weight))| TextField {
        at,
        weight: whole(weight),
        stem_weight: whole(weight * STEM_WEIGHT_FACTOR),
        bit: 1 << usize::min(count, 7),
    };
    weights.enumerate().map(field).collect()
}

impl TextField {
    /// What the occurrences of a term in this field add to its frequency.
    #[inline]
    pub(crate) fn weigh(self, term: TermOccurrences<'_>, terms: &InvertedIndex) -> f64 {
        let is_stem = self.stem_weight != self.weight
            && terms.text(term.term_id).first() == Some(&STEM_PREFIX);
        f64::from(term.freq) * if is_stem { self.stem_weight } else { self.weight }
    }

    /// Adds occurrences in this field to a posting.
    fn add_to(self, posting: &mut Posting, term: TermOccurrences<'_>, terms: &InvertedIndex) {
        let weighted = self.weigh(term, terms).min(FREQ_SATURATED.into()) as u8;
        posting.freq = posting.freq.saturating_add(weighted);
        posting.fields |= self.bit;
    }
}

/// Tokenizes a text, and encodes its term vector. New terms are added to the dictionary.
pub(super) fn analyze(
    terms: &mut InvertedIndex,
    definition: &IndexDefinition,
    attribute: &FieldSchema,
    text: &str,
    language: TextLanguage,
) -> Vec<u8> {
    let FieldType::Text { stems, phonetic, .. } = &attribute.kind else { return Vec::new() };
    let (mut found, mut position, mut token_count) = (Vec::with_capacity(64), 0_u32, 0);
    // The elements of a JSON array arrive joined by `VALUE_SEPARATOR`.
    for element in text.split(|char| definition.is_json && char == char::from(VALUE_SEPARATOR)) {
        if element.is_empty() && attribute.indexes_empty {
            found.push((terms.intern(b""), position));
        }
        language.for_each_token(element, |word, bigram, _| {
            if definition.is_stop_word(word) {
                return;
            }
            (position, token_count) = (position.saturating_add(1), token_count + 1);
            let mut add = |term: &[u8]| found.push((terms.intern(term), position));
            add(word.as_bytes());
            bigram.inspect(|bigram| add(bigram.as_bytes()));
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
        position = position.saturating_add(ELEMENT_GAP - 1);
    }
    TermVector::encode(found, token_count)
}

impl DocumentIndex {
    /// The texts of a document, each with its field.
    #[inline]
    pub(crate) fn texts(&self, doc_id: u32) -> impl Iterator<Item = (TextField, TermVector<'_>)> {
        let text = move |field: &TextField| Some((*field, self.fields[field.at].text(doc_id)?));
        self.text_fields.iter().filter_map(text)
    }

    /// The frequency of a term in a document, with each field counted by its weight.
    pub(crate) fn term_frequency(&self, term_id: u32, doc_id: u32) -> f64 {
        let weigh = |(field, text): (TextField, TermVector<'_>)| {
            text.find(term_id).map_or(0.0, |found| field.weigh(found, &self.terms))
        };
        self.texts(doc_id).map(weigh).sum()
    }

    /// The highest frequency of any term in a document.
    pub(crate) fn max_term_frequency(&self, doc_id: u32) -> f64 {
        let longest = self.longest_unweighted_text(doc_id);
        let others =
            self.texts(doc_id).filter(|(field, _)| Some(field.at) != longest.map(|(at, _)| at));
        let freqs = others
            .flat_map(|(_, text)| text.terms())
            .map(|term| self.term_frequency(term.term_id, doc_id));
        freqs.fold(longest.map_or(0.0, |(_, text)| text.max_term_freq.into()), f64::max)
    }

    /// The cost of [`Self::max_term_frequency`], in work units.
    pub(crate) fn max_term_frequency_work(&self, doc_id: u32) -> usize {
        let (texts, tokens) = self.texts(doc_id).fold((0, 0), |(texts, tokens), (_, text)| {
            (texts + 1, tokens + text.token_count as usize)
        });
        let skipped = self.longest_unweighted_text(doc_id).map_or(0, |(_, text)| text.token_count);
        TERM_LOOKUP_WORK * texts * (tokens - skipped as usize)
    }

    /// The longest text of weight 1, with the position of its field. Its term vector knows the
    /// highest frequency of those terms that are in no other text.
    fn longest_unweighted_text(&self, doc_id: u32) -> Option<(usize, TermVector<'_>)> {
        let unweighted = self.texts(doc_id).filter(|(field, _)| field.weight == 1.0);
        unweighted.map(|(field, text)| (field.at, text)).max_by_key(|(_, text)| text.token_count)
    }

    /// Replaces term vectors of a document. They are sorted by the position of their field, and an
    /// empty one removes the text.
    pub(super) fn replace_texts(&mut self, doc_id: u32, new: &[(usize, Vec<u8>)]) {
        let is_new = |field: TextField| new.binary_search_by_key(&field.at, |(at, _)| *at).is_ok();
        let absent = Posting { doc_id, freq: 0, fields: 0 };
        let mut postings: Vec<(u32, Posting)> = Vec::with_capacity(64);
        for (_, old) in self.texts(doc_id).filter(|(field, _)| is_new(*field)) {
            postings.extend(old.terms().map(|term| (term.term_id, absent)));
        }
        new.iter().for_each(|(at, encoded)| self.fields[*at].put_text(doc_id, encoded));
        let lens =
            self.texts(doc_id).map(|(field, text)| f64::from(text.token_count) * field.weight);
        let len = lens.sum::<f64>() as u32;
        let is_partial = self.texts(doc_id).any(|(field, _)| !is_new(field));
        let rewrites_all = self.set_len(doc_id, len, is_partial) || !is_partial;
        let mut kept = Vec::new();
        for (field, text) in self.texts(doc_id) {
            if !rewrites_all && !is_new(field) {
                kept.push((field, text));
                continue;
            }
            postings.extend(text.terms().map(|term| {
                let mut posting = absent;
                field.add_to(&mut posting, term, &self.terms);
                (term.term_id, posting)
            }));
        }
        postings.sort_by_key(|(term_id, _)| *term_id);
        postings.dedup_by(|(term_id, part), (kept_id, sum)| {
            if term_id == kept_id {
                (sum.freq, sum.fields) =
                    (sum.freq.saturating_add(part.freq), sum.fields | part.fields);
            }
            term_id == kept_id
        });
        for (field, text) in kept {
            for (term_id, posting) in &mut postings {
                text.find(*term_id).inspect(|found| field.add_to(posting, *found, &self.terms));
            }
        }
        for (term_id, posting) in postings {
            match posting.freq {
                0 => self.terms.remove_posting(term_id, doc_id, &self.docs.len_bounds),
                _ => self.terms.set_posting(term_id, posting, &self.docs.len_bounds),
            }
        }
    }

    /// Sets the length of a document. Returns whether it has fallen below its bound, so that all
    /// its postings must be set again. `is_partial`: some of its texts have not changed.
    fn set_len(&mut self, doc_id: u32, len: u32, is_partial: bool) -> bool {
        self.docs.set_doc_len(doc_id, len);
        let len = u16::try_from(len).unwrap_or(u16::MAX);
        let bound = &mut self.docs.len_bounds[doc_id as usize];
        let has_shrunk = len < *bound;
        // With some slack, changes to a short field do not touch the postings of a long one.
        *bound = match (is_partial, has_shrunk) {
            (false, _) => len,
            (true, true) => len - len / 8,
            (true, false) => (len - len / 8).max(*bound),
        };
        has_shrunk
    }
}

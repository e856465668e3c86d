//! A compressed block of up to 128 postings of one term, with an upper bound for their scores.
//!
//! ```text
//!  data:  doc IDs                         frequencies          field masks
//!         a bitmap, or an offset from     a byte each,         a byte each,
//!         `base` of 2 or 4 bytes each     unless all equal     unless all equal
//! ```
//!
//! Columns of fixed width allow random access, and most changes in place. A change that does not
//! fit the block's layout encodes it anew.
//!
//! A posting's *rank* is its position in the block. `lens` has a lower bound for the length of each
//! document, by doc ID.

use std::ops::Range;

use super::doc_set::{DocBitmap, set_bits};
use crate::search::persistence::codec::{ChunkDecoder, ChunkEncoder};

/// The maximum number of postings of a block.
pub(super) const BLOCK_POSTINGS_MAX: usize = 128;
/// A frequency that stands for any from this one on.
pub(crate) const FREQ_SATURATED: u8 = u8::MAX;
/// The field mask that selects all postings.
pub(crate) const ALL_FIELDS: u8 = u8::MAX;
/// After this many changes that may have loosened its bound, a block is encoded anew.
const STALE_CHANGES_MAX: u8 = 32;

/// The occurrence of a term in a document.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Posting {
    pub(crate) doc_id: u32,
    /// How often it occurs, with each field counted by its weight.
    pub(crate) freq: u8,
    /// A bit for each of the first 7 text fields that contains it, and one for all the others.
    pub(crate) fields: u8,
}

/// Bounds the scores of some postings. Every scorer grows with the frequency, and falls with the
/// document length per occurrence.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ImpactBound {
    pub(crate) freq_max: u8,
    /// The least document length divided by the frequency, rounded down.
    pub(crate) len_per_freq_min: f32,
}

/// How a block stores its doc IDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DocLayout {
    Bitmap,
    Offsets16,
    Offsets32,
}

/// The postings of a term in a range of doc IDs.
#[derive(Debug)]
pub(crate) struct PostingBlock {
    data: Vec<u8>,
    /// No doc ID is lower. For a bitmap it is a multiple of 64.
    base: u32,
    /// No doc ID is higher, and all those of the next block are.
    pub(super) last: u32,
    pub(crate) bound: ImpactBound,
    len: u8,
    layout: DocLayout,
    /// The frequency of all postings, or 0 if there is a column of them.
    common_freq: u8,
    /// Likewise, their field mask.
    common_fields: u8,
    /// The changes since it was encoded that may have left `bound` higher than necessary.
    stale_changes: u8,
}

impl ImpactBound {
    /// The bound of no postings.
    pub(crate) const NONE: Self = Self { freq_max: 0, len_per_freq_min: f32::INFINITY };

    /// The bound of one posting. `lens` has a lower bound for the length of each document.
    #[inline]
    pub(super) fn of(posting: Posting, lens: &[u16]) -> Self {
        let len = lens.get(posting.doc_id as usize).filter(|_| posting.freq != FREQ_SATURATED);
        let ratio = len.map_or(0.0, |len| f32::from(*len) / f32::from(posting.freq));
        Self { freq_max: posting.freq, len_per_freq_min: ratio * (1.0 - f32::EPSILON) }
    }

    #[inline]
    pub(super) fn max(self, other: Self) -> Self {
        Self {
            freq_max: self.freq_max.max(other.freq_max),
            len_per_freq_min: self.len_per_freq_min.min(other.len_per_freq_min),
        }
    }

    /// The least frequency with which one of these postings may be `wanted`.
    #[inline]
    pub(super) fn least_wanted_freq(self, wanted: impl Fn(Self) -> bool) -> Option<u8> {
        let (mut low, mut high) = (1, wanted(self).then_some(self.freq_max)?);
        while low < high {
            let middle = low.midpoint(high);
            match wanted(Self { freq_max: middle, ..self }) {
                true => high = middle,
                false => low = middle + 1,
            }
        }
        Some(low)
    }
}

impl PostingBlock {
    /// Encodes at least one posting, sorted by doc ID, in the smallest layout.
    pub(super) fn encode(postings: &[Posting], lens: &[u16]) -> Self {
        let (first, last) = (postings[0], postings[postings.len() - 1].doc_id);
        let bitmap_bytes = 8 * (last / 64 - first.doc_id / 64 + 1) as usize;
        let (layout, base, doc_bytes) = if bitmap_bytes <= 2 * postings.len() {
            (DocLayout::Bitmap, first.doc_id & !63, bitmap_bytes)
        } else if last - first.doc_id <= u32::from(u16::MAX) {
            (DocLayout::Offsets16, first.doc_id, 2 * postings.len())
        } else {
            (DocLayout::Offsets32, first.doc_id, 4 * postings.len())
        };
        let has_freqs = postings.iter().any(|posting| posting.freq != first.freq);
        let has_fields = postings.iter().any(|posting| posting.fields != first.fields);
        let columns = usize::from(has_freqs) + usize::from(has_fields);
        let mut data = Vec::with_capacity(doc_bytes + columns * postings.len());
        let offsets = postings.iter().map(|posting| posting.doc_id - base);
        match layout {
            DocLayout::Bitmap => {
                data.resize(doc_bytes, 0);
                offsets.for_each(|offset| data[offset as usize / 8] |= 1 << (offset % 8));
            }
            DocLayout::Offsets16 => data.extend(offsets.flat_map(|at| (at as u16).to_le_bytes())),
            DocLayout::Offsets32 => data.extend(offsets.flat_map(u32::to_le_bytes)),
        }
        if has_freqs {
            data.extend(postings.iter().map(|posting| posting.freq));
        }
        if has_fields {
            data.extend(postings.iter().map(|posting| posting.fields));
        }
        let bounds = postings.iter().map(|posting| ImpactBound::of(*posting, lens));
        Self {
            data,
            base,
            last,
            bound: bounds.fold(ImpactBound::NONE, ImpactBound::max),
            len: postings.len() as u8,
            layout,
            common_freq: if has_freqs { 0 } else { first.freq },
            common_fields: if has_fields { 0 } else { first.fields },
            stale_changes: 0,
        }
    }

    pub(super) fn len(&self) -> usize {
        usize::from(self.len)
    }

    /// A lower bound for its doc IDs.
    pub(super) fn base(&self) -> u32 {
        self.base
    }

    /// Its approximate memory.
    pub(super) fn bytes(&self) -> usize {
        size_of::<Self>() + self.data.capacity() + 16
    }

    /// The offsets of the frequencies and of the field masks in `data`.
    #[inline]
    fn column_offsets(&self) -> (usize, usize) {
        let fields = self.data.len() - if self.common_fields == 0 { self.len() } else { 0 };
        (fields - if self.common_freq == 0 { self.len() } else { 0 }, fields)
    }

    #[inline]
    fn doc_column(&self) -> &[u8] {
        &self.data[..self.column_offsets().0]
    }

    #[inline]
    fn posting_at(&self, rank: usize, doc_id: u32) -> Posting {
        let (freqs, fields) = self.column_offsets();
        let value = |common, column: usize| match common {
            0 => self.data[column + rank],
            common => common,
        };
        let (freq, fields) = (value(self.common_freq, freqs), value(self.common_fields, fields));
        Posting { doc_id, freq, fields }
    }

    /// The rank of a document, or that at which it would be inserted.
    #[inline]
    fn rank(&self, doc_id: u32) -> Result<usize, usize> {
        let offset = doc_id.checked_sub(self.base).ok_or(0_usize)?;
        if doc_id > self.last {
            return Err(self.len());
        }
        let column = self.doc_column();
        match self.layout {
            DocLayout::Bitmap => {
                let (words, at) = (column.as_chunks::<8>().0, offset as usize / 64);
                let word = u64::from_le_bytes(words[at]);
                let before = words[..at].iter().map(|word| u64::from_le_bytes(*word).count_ones());
                let lower = word & !(u64::MAX << (offset % 64));
                let rank = (before.sum::<u32>() + lower.count_ones()) as usize;
                if word >> (offset % 64) & 1 == 1 { Ok(rank) } else { Err(rank) }
            }
            DocLayout::Offsets16 => {
                let offsets = column.as_chunks().0;
                offsets.binary_search_by_key(&offset, |bytes| u16::from_le_bytes(*bytes).into())
            }
            DocLayout::Offsets32 => {
                column.as_chunks().0.binary_search_by_key(&offset, |at| u32::from_le_bytes(*at))
            }
        }
    }

    #[inline]
    pub(super) fn get(&self, doc_id: u32) -> Option<Posting> {
        self.rank(doc_id).ok().map(|rank| self.posting_at(rank, doc_id))
    }

    /// Visits the postings from this doc ID on, until `visit` returns false.
    #[inline]
    fn visit_from(&self, from: u32, mut visit: impl FnMut(Posting) -> bool) {
        let (Ok(mut rank) | Err(mut rank)) =
            if from <= self.base { Ok(0) } else { self.rank(from) };
        let column = self.doc_column();
        match self.layout {
            DocLayout::Bitmap => {
                let offset = from.saturating_sub(self.base);
                let mut mask = u64::MAX << (offset % 64);
                let words = column.as_chunks::<8>().0.iter().enumerate();
                for (at, word) in words.skip(offset as usize / 64) {
                    let word = u64::from_le_bytes(*word) & std::mem::replace(&mut mask, u64::MAX);
                    for doc_id in set_bits(self.base + 64 * at as u32, word) {
                        if !visit(self.posting_at(rank, doc_id)) {
                            return;
                        }
                        rank += 1;
                    }
                }
            }
            DocLayout::Offsets16 => {
                for (rank, bytes) in column.as_chunks().0.iter().enumerate().skip(rank) {
                    let doc_id = self.base + u32::from(u16::from_le_bytes(*bytes));
                    if !visit(self.posting_at(rank, doc_id)) {
                        return;
                    }
                }
            }
            DocLayout::Offsets32 => {
                for (rank, bytes) in column.as_chunks().0.iter().enumerate().skip(rank) {
                    if !visit(self.posting_at(rank, self.base + u32::from_le_bytes(*bytes))) {
                        return;
                    }
                }
            }
        }
    }

    /// Visits the postings in a range of doc IDs.
    #[inline]
    pub(super) fn for_each(&self, range: &Range<u32>, mut visit: impl FnMut(Posting)) {
        self.visit_from(
            range.start,
            #[inline(always)]
            |posting| {
                let is_within = posting.doc_id < range.end;
                if is_within {
                    visit(posting);
                }
                is_within
            },
        );
    }

    /// Visits the postings in a range of doc IDs that have at least this frequency. It decodes no
    /// others.
    #[inline]
    pub(super) fn for_each_frequent(
        &self,
        range: &Range<u32>,
        freq_min: u8,
        mut visit: impl FnMut(Posting),
    ) {
        if self.common_freq > 0 {
            if self.common_freq >= freq_min {
                self.for_each(range, visit);
            }
            return;
        }
        let (freqs, fields) = self.column_offsets();
        let (mut ranks, mut count) = ([0; BLOCK_POSTINGS_MAX], 0);
        // Without branches, since the test is unpredictable.
        for (rank, freq) in self.data[freqs..fields].iter().enumerate() {
            ranks[count % BLOCK_POSTINGS_MAX] = rank as u8;
            count += usize::from(*freq >= freq_min);
        }
        for rank in ranks[..count].iter().copied().map(usize::from) {
            let doc_id = self.doc_at(rank);
            if range.contains(&doc_id) {
                visit(self.posting_at(rank, doc_id));
            }
        }
    }

    /// The doc ID with this rank.
    #[inline]
    fn doc_at(&self, mut rank: usize) -> u32 {
        let column = self.doc_column();
        self.base
            + match self.layout {
                DocLayout::Offsets16 => u16::from_le_bytes(column.as_chunks().0[rank]).into(),
                DocLayout::Offsets32 => u32::from_le_bytes(column.as_chunks().0[rank]),
                DocLayout::Bitmap => {
                    let mut words = (0..).zip(column.as_chunks().0);
                    let offset = words.find_map(|(at, bytes)| {
                        let word = u64::from_le_bytes(*bytes);
                        let Some(rest) = rank.checked_sub(word.count_ones() as usize) else {
                            return set_bits(64 * at, word).nth(rank);
                        };
                        rank = rest;
                        None
                    });
                    offset.expect("the bitmap has a bit for each posting")
                }
            }
    }

    /// The first doc ID from `from` on.
    pub(super) fn next_from(&self, from: u32) -> Option<u32> {
        let mut next = None;
        self.visit_from(from, |posting| {
            next = Some(posting.doc_id);
            false
        });
        next
    }

    /// Appends all postings to a list.
    pub(super) fn decode(&self, postings: &mut Vec<Posting>) {
        postings.reserve(self.len() + 1);
        self.for_each(&(0..u32::MAX), |posting| postings.push(posting));
    }

    /// Adds the documents that have the term in any of these fields to a bitmap.
    pub(super) fn add_to(&self, bitmap: &mut DocBitmap, fields: u8) {
        let words = bitmap.words_mut(self.base, self.last);
        let selects_all = fields == ALL_FIELDS || self.common_fields & fields != 0;
        if selects_all && self.layout == DocLayout::Bitmap {
            let own = self.doc_column().as_chunks().0;
            words.iter_mut().zip(own).for_each(|(word, own)| *word |= u64::from_le_bytes(*own));
        } else if selects_all && self.layout == DocLayout::Offsets16 {
            for bytes in self.doc_column().as_chunks().0 {
                let bit = self.base as usize % 64 + usize::from(u16::from_le_bytes(*bytes));
                words[bit / 64] |= 1 << (bit % 64);
            }
        } else if selects_all || self.common_fields == 0 {
            self.for_each(&(0..u32::MAX), |posting| {
                let bit = u64::from(posting.fields & fields != 0) << (posting.doc_id % 64);
                words[(posting.doc_id / 64 - self.base / 64) as usize] |= bit;
            });
        }
    }

    /// Adds or replaces a posting in place. Returns false if the block must be encoded anew.
    pub(super) fn try_set(&mut self, posting: Posting, lens: &[u16]) -> bool {
        let (freqs, fields) = self.column_offsets();
        let offset_max = match self.layout {
            DocLayout::Bitmap => 8 * freqs as u32 - 1,
            DocLayout::Offsets16 => u16::MAX.into(),
            DocLayout::Offsets32 => u32::MAX,
        };
        let offset = posting.doc_id.checked_sub(self.base).filter(|offset| *offset <= offset_max);
        let fits = [0, posting.freq].contains(&self.common_freq)
            && [0, posting.fields].contains(&self.common_fields)
            && self.stale_changes < STALE_CHANGES_MAX;
        let Some(offset) = offset.filter(|_| fits) else { return false };
        let columns =
            [(self.common_fields, fields, posting.fields), (self.common_freq, freqs, posting.freq)];
        let columns = columns.into_iter().filter(|(common, ..)| *common == 0);
        match self.rank(posting.doc_id) {
            Ok(rank) => {
                columns.for_each(|(_, column, value)| self.data[column + rank] = value);
                self.stale_changes += 1;
            }
            // The last posting of a block chooses its final layout, and frees its spare capacity.
            Err(_) if self.len() + 1 >= BLOCK_POSTINGS_MAX => return false,
            Err(rank) => {
                if self.data.capacity() < self.data.len() + 6 {
                    self.data.reserve_exact(16 + self.data.len() / 8);
                }
                columns.for_each(|(_, column, value)| self.data.insert(column + rank, value));
                self.insert_doc(rank, offset);
                (self.len, self.last) = (self.len + 1, self.last.max(posting.doc_id));
            }
        }
        self.bound = self.bound.max(ImpactBound::of(posting, lens));
        true
    }

    fn insert_doc(&mut self, rank: usize, offset: u32) {
        let width = match self.layout {
            DocLayout::Bitmap => return self.data[offset as usize / 8] |= 1 << (offset % 8),
            DocLayout::Offsets16 => 2,
            DocLayout::Offsets32 => 4,
        };
        let (at, end) = (rank * width, self.data.len());
        self.data.resize(end + width, 0);
        self.data.copy_within(at..end, at + width);
        self.data[at..at + width].copy_from_slice(&offset.to_le_bytes()[..width]);
    }

    /// Removes the posting of a document in place, if there is one.
    pub(super) fn remove(&mut self, doc_id: u32) {
        let Ok(rank) = self.rank(doc_id) else { return };
        let (freqs, fields) = self.column_offsets();
        for (common, column) in [(self.common_fields, fields), (self.common_freq, freqs)] {
            if common == 0 {
                self.data.remove(column + rank);
            }
        }
        let offset = (doc_id - self.base) as usize;
        match self.layout {
            DocLayout::Bitmap => self.data[offset / 8] &= !(1 << (offset % 8)),
            DocLayout::Offsets16 => drop(self.data.drain(2 * rank..2 * rank + 2)),
            DocLayout::Offsets32 => drop(self.data.drain(4 * rank..4 * rank + 4)),
        }
        self.len -= 1;
        self.stale_changes = self.stale_changes.saturating_add(1);
    }

    pub(super) fn save(&self, out: &mut ChunkEncoder) {
        out.bytes(&self.data);
        out.put(self.base);
        out.put(self.last);
        out.put(self.bound.len_per_freq_min);
        let Self { len, layout, common_freq, common_fields, .. } = *self;
        for byte in [self.bound.freq_max, len, layout as u8, common_freq, common_fields] {
            out.put(byte);
        }
    }

    /// `None` if its columns do not fit its header.
    pub(super) fn load(input: &mut ChunkDecoder<'_>) -> Option<Self> {
        const LAYOUTS: [DocLayout; 3] =
            [DocLayout::Bitmap, DocLayout::Offsets16, DocLayout::Offsets32];
        let block = Self {
            data: input.bytes()?.to_vec(),
            base: input.get()?,
            last: input.get()?,
            bound: ImpactBound { len_per_freq_min: input.get()?, freq_max: input.get()? },
            len: input.get()?,
            layout: *LAYOUTS.get(usize::from(input.get::<u8>()?))?,
            common_freq: input.get()?,
            common_fields: input.get()?,
            stale_changes: 0,
        };
        let columns = usize::from(block.common_freq == 0) + usize::from(block.common_fields == 0);
        let doc_bytes = block.data.len().checked_sub(columns * block.len())?;
        let span = block.last.checked_sub(block.base)? as usize;
        let fits = match block.layout {
            DocLayout::Bitmap => {
                let words = block.data[..doc_bytes].as_chunks().0.iter();
                let bits: u32 = words.map(|word| u64::from_le_bytes(*word).count_ones()).sum();
                block.base.is_multiple_of(64)
                    && doc_bytes > span / 64 * 8 + 7
                    && bits == u32::from(block.len)
            }
            DocLayout::Offsets16 => doc_bytes == 2 * block.len(),
            DocLayout::Offsets32 => doc_bytes == 4 * block.len(),
        };
        (fits && (1..=BLOCK_POSTINGS_MAX).contains(&block.len())).then_some(block)
    }

    /// Whether it has changed so much that it should be encoded anew.
    pub(super) fn is_stale(&self) -> bool {
        self.stale_changes >= STALE_CHANGES_MAX || self.len == 0
    }
}

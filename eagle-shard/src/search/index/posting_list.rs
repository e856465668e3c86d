//! The posting list of a term: the documents that contain it, sorted by doc ID.
//!
//! Most terms are rare. Their lists are a few bytes of variable-length differences, often within
//! the list's own 24 bytes. Longer lists are blocks ([`PostingBlock`]). Both change in place, so
//! there are no segments to merge and no deleted documents to skip.
//!
//! A *posting* has a doc ID, the term's frequency in that document, and a *field mask* of the text
//! fields that contain it. Each block has an `ImpactBound`, from which an upper bound for its
//! scores follows.

use std::ops::Range;

use smallvec::SmallVec;

use super::{
    doc_set::{DocBitmap, DocSetBuilder},
    posting_block::{BLOCK_POSTINGS_MAX, ImpactBound, Posting, PostingBlock},
    varint,
};
use crate::search::persistence::codec::{ChunkDecoder, ChunkEncoder};

/// The maximum number of postings of a short list.
const SHORT_POSTINGS_MAX: usize = 48;
/// What follows in a saved list.
const SAVED_END: u8 = 0;
const SAVED_SHORT: u8 = 1;
const SAVED_BLOCK: u8 = 2;
const INLINE_BYTES_MAX: usize = 21;
/// The approximate overhead of an allocation.
const ALLOCATION_BYTES: usize = 16;

/// The postings of one term.
#[derive(Debug)]
pub(crate) enum PostingList {
    /// A short list in the first `used` bytes.
    Inline {
        len: u8,
        used: u8,
        bytes: [u8; INLINE_BYTES_MAX],
    },
    Short {
        len: u8,
        bytes: Box<[u8]>,
    },
    Blocks(Box<BlockList>),
}

const _: () = assert!(size_of::<PostingList>() <= 24);

/// Blocks in the order of their doc IDs. None is empty.
#[derive(Debug, Default)]
pub(crate) struct BlockList {
    blocks: Vec<PostingBlock>,
    len: usize,
    /// The memory of the blocks.
    bytes: usize,
}

/// Decodes a short list. Each posting is `difference of doc IDs << 1 | flag`. With the flag, the
/// frequency and the field mask follow. Without it they are as before, at first 1 and 1.
#[inline]
fn decode_short(mut bytes: &[u8]) -> impl Iterator<Item = Posting> {
    let mut posting = Posting { doc_id: 0, freq: 1, fields: 1 };
    std::iter::from_fn(move || {
        bytes.first()?;
        let code = varint::read(&mut bytes);
        posting.doc_id += (code >> 1) as u32;
        if code & 1 == 1 {
            [posting.freq, posting.fields] = *bytes.first_chunk()?;
            bytes = &bytes[2..];
        }
        Some(posting)
    })
}

/// Appends a posting to a short list that ends with `previous`.
#[inline]
fn encode_short(bytes: &mut SmallVec<u8, 256>, previous: Option<Posting>, posting: Posting) {
    let previous = previous.unwrap_or(Posting { doc_id: 0, freq: 1, fields: 1 });
    let differs = (posting.freq, posting.fields) != (previous.freq, previous.fields);
    varint::write(bytes, u64::from(posting.doc_id - previous.doc_id) << 1 | u64::from(differs));
    if differs {
        bytes.extend([posting.freq, posting.fields]);
    }
}

/// Replaces, adds or removes the posting of a document in a sorted list.
fn apply(postings: &mut Vec<Posting>, doc_id: u32, new: Option<Posting>) {
    match (postings.binary_search_by_key(&doc_id, |posting| posting.doc_id), new) {
        (Ok(at), Some(new)) => postings[at] = new,
        (Ok(at), None) => _ = postings.remove(at),
        (Err(at), Some(new)) => postings.insert(at, new),
        (Err(_), None) => {}
    }
}

impl BlockList {
    /// The blocks that may have doc IDs from `from` on.
    #[inline]
    fn blocks_from(&self, from: u32) -> &[PostingBlock] {
        &self.blocks[self.blocks.partition_point(|block| block.last < from)..]
    }

    /// Replaces some blocks with as few as hold these postings.
    fn replace(&mut self, range: Range<usize>, postings: &[Posting], lens: &[u16]) {
        let count = postings.len().div_ceil(BLOCK_POSTINGS_MAX);
        let chunks = postings.chunks(postings.len().div_ceil(count.max(1)).max(1));
        let new = chunks.map(|chunk| PostingBlock::encode(chunk, lens));
        if self.blocks.len() + count - range.len() > self.blocks.capacity() {
            self.blocks.reserve_exact(count + self.blocks.len() / 4);
        }
        let start = range.start;
        for old in self.blocks.splice(range, new) {
            (self.len, self.bytes) = (self.len - old.len(), self.bytes - old.bytes());
        }
        self.len += postings.len();
        self.bytes += self.blocks[start..][..count].iter().map(PostingBlock::bytes).sum::<usize>();
    }

    fn update(&mut self, doc_id: u32, new: Option<Posting>, lens: &[u16]) {
        let count = self.blocks.len();
        let is_append = self.blocks[count - 1].last < doc_id;
        let at = if is_append { count - 1 } else { count - self.blocks_from(doc_id).len() };
        let block = &mut self.blocks[at];
        if is_append && block.len() == BLOCK_POSTINGS_MAX {
            return self.replace(count..count, new.as_slice(), lens);
        }
        let (old_len, old_bytes) = (block.len(), block.bytes());
        let is_done = match new {
            Some(new) => block.try_set(new, lens),
            None => {
                block.remove(doc_id);
                !block.is_stale()
            }
        };
        self.len = self.len + block.len() - old_len;
        self.bytes = self.bytes + block.bytes() - old_bytes;
        if is_done {
            return;
        }
        let mut postings = Vec::new();
        block.decode(&mut postings);
        apply(&mut postings, doc_id, new);
        let fits = |next: &&PostingBlock| postings.len() + next.len() <= BLOCK_POSTINGS_MAX * 3 / 4;
        let merged = self.blocks.get(at + 1).filter(fits);
        merged.inspect(|next| next.decode(&mut postings));
        self.replace(at..at + 1 + usize::from(merged.is_some()), &postings, lens);
    }
}

impl Default for PostingList {
    fn default() -> Self {
        Self::from_short(0, &[])
    }
}

impl PostingList {
    fn from_short(len: usize, encoded: &[u8]) -> Self {
        let (len, mut bytes) = (len as u8, [0; INLINE_BYTES_MAX]);
        let Some(start) = bytes.get_mut(..encoded.len()) else {
            return Self::Short { len, bytes: encoded.into() };
        };
        start.copy_from_slice(encoded);
        Self::Inline { len, used: encoded.len() as u8, bytes }
    }

    fn from_postings(postings: &[Posting], lens: &[u16]) -> Self {
        if postings.len() > SHORT_POSTINGS_MAX {
            let mut list = BlockList::default();
            list.replace(0..0, postings, lens);
            return Self::Blocks(Box::new(list));
        }
        let (mut bytes, mut previous) = (SmallVec::new(), None);
        for posting in postings {
            encode_short(&mut bytes, previous.replace(*posting), *posting);
        }
        Self::from_short(postings.len(), &bytes)
    }

    /// The encoding of a short list, or else the blocks.
    #[inline]
    fn short_bytes(&self) -> Result<&[u8], &BlockList> {
        match self {
            Self::Inline { used, bytes, .. } => Ok(&bytes[..usize::from(*used)]),
            Self::Short { bytes, .. } => Ok(bytes),
            Self::Blocks(list) => Err(list),
        }
    }

    /// The number of documents.
    #[inline]
    pub(crate) fn len(&self) -> u64 {
        match self {
            Self::Inline { len, .. } | Self::Short { len, .. } => u64::from(*len),
            Self::Blocks(list) => list.len as u64,
        }
    }

    /// Its approximate memory, besides its own size.
    pub(super) fn heap_bytes(&self) -> usize {
        match self {
            Self::Inline { .. } => 0,
            Self::Short { bytes, .. } => ALLOCATION_BYTES + bytes.len(),
            Self::Blocks(list) => 2 * ALLOCATION_BYTES + size_of::<BlockList>() + list.bytes,
        }
    }

    /// Sets or removes the posting of a document. `lens` has a lower bound for the length of each
    /// document.
    pub(super) fn update(&mut self, doc_id: u32, new: Option<Posting>, lens: &[u16]) {
        if let Self::Blocks(list) = self {
            list.update(doc_id, new, lens);
            if list.len <= SHORT_POSTINGS_MAX / 2 {
                *self = Self::from_postings(&self.decode(), lens);
            }
            return;
        }
        let (old, len) = (self.short_bytes().unwrap_or_default(), self.len() as usize);
        let last = decode_short(old).last();
        let is_append = last.is_none_or(|last| last.doc_id < doc_id) && len < SHORT_POSTINGS_MAX;
        *self = match new {
            Some(new) if is_append => {
                let mut bytes = SmallVec::from(old);
                encode_short(&mut bytes, last, new);
                Self::from_short(len + 1, &bytes)
            }
            _ => {
                let mut postings = self.decode();
                apply(&mut postings, doc_id, new);
                Self::from_postings(&postings, lens)
            }
        };
    }

    fn decode(&self) -> Vec<Posting> {
        let mut postings = Vec::with_capacity(self.len() as usize + 1);
        self.for_each(&(0..u32::MAX), |_| true, |posting| postings.push(posting));
        postings
    }

    /// The posting of a document.
    #[inline]
    pub(crate) fn get(&self, doc_id: u32) -> Option<Posting> {
        match self.short_bytes() {
            Ok(bytes) => {
                let next = decode_short(bytes).find(|posting| posting.doc_id >= doc_id);
                next.filter(|posting| posting.doc_id == doc_id)
            }
            Err(list) => list.blocks_from(doc_id).first()?.get(doc_id),
        }
    }

    /// The first doc ID from `from` on.
    pub(crate) fn next_from(&self, from: u32) -> Option<u32> {
        match self.short_bytes() {
            Ok(bytes) => decode_short(bytes).map(|posting| posting.doc_id).find(|id| *id >= from),
            Err(list) => list.blocks_from(from).iter().find_map(|block| block.next_from(from)),
        }
    }

    /// Visits the postings in a range of doc IDs. It may skip those whose bound is not `wanted`.
    #[inline]
    pub(crate) fn for_each(
        &self,
        range: &Range<u32>,
        wanted: impl Fn(ImpactBound) -> bool,
        mut visit: impl FnMut(Posting),
    ) {
        match self.short_bytes() {
            Ok(bytes) => {
                let postings = decode_short(bytes).take_while(|posting| posting.doc_id < range.end);
                postings.filter(|posting| posting.doc_id >= range.start).for_each(visit);
            }
            Err(list) => {
                let blocks = list.blocks_from(range.start).iter();
                for block in blocks.take_while(|block| block.base() < range.end) {
                    match block.bound.least_wanted_freq(&wanted) {
                        None => {}
                        Some(0 | 1) => block.for_each(range, &mut visit),
                        Some(freq_min) => block.for_each_frequent(range, freq_min, &mut visit),
                    }
                }
            }
        }
    }

    /// An upper bound for the `score` of the postings in a range of doc IDs.
    #[inline]
    pub(crate) fn score_bound(
        &self,
        range: &Range<u32>,
        score: impl Fn(ImpactBound) -> f64,
    ) -> f64 {
        match self.short_bytes() {
            Ok(bytes) => {
                let within = decode_short(bytes).filter(|posting| range.contains(&posting.doc_id));
                let bounds = within.map(|posting| ImpactBound::of(posting, &[]));
                bounds.reduce(ImpactBound::max).map_or(0.0, score)
            }
            Err(list) => {
                let blocks = list.blocks_from(range.start).iter();
                let blocks = blocks.take_while(|block| block.base() < range.end);
                blocks.map(|block| score(block.bound)).fold(0.0, f64::max)
            }
        }
    }

    /// Adds the documents that have the term in any of these fields to a set.
    pub(crate) fn add_to(&self, set: &mut DocSetBuilder, fields: u8) {
        if let (Self::Blocks(list), Some(bitmap)) = (self, set.reserve(self.len() as usize)) {
            return list.blocks.iter().for_each(|block| block.add_to(bitmap, fields));
        }
        let insert = |posting: Posting| {
            if posting.fields & fields != 0 {
                set.insert(posting.doc_id);
            }
        };
        self.for_each(&(0..u32::MAX), |_| true, insert);
    }

    /// Writes the postings from doc ID `from` on, until `out` is full. Documents may change before
    /// the next such *chunk*. Returns the doc ID from which more remain.
    pub(super) fn save(&self, from: u32, out: &mut ChunkEncoder) -> Option<u32> {
        out.varint(from.into());
        let list = match self.short_bytes() {
            Err(list) => list,
            Ok(bytes) => {
                out.put(SAVED_SHORT);
                out.put(self.len() as u8);
                out.bytes(bytes);
                return None;
            }
        };
        let last_saved = list.blocks_from(from).iter().find(|block| {
            out.put(SAVED_BLOCK);
            block.save(out);
            out.is_full()
        });
        out.put(SAVED_END);
        last_saved.map(|block| block.last + 1)
    }

    /// Appends what [`Self::save`] wrote. With `live`, it drops the postings of other documents.
    pub(super) fn load(
        &mut self,
        input: &mut ChunkDecoder<'_>,
        live: Option<&DocBitmap>,
        lens: &[u16],
    ) -> Option<()> {
        // The list may have changed between two chunks, so its first block may overlap the last.
        let from = u32::try_from(input.varint()?).ok()?;
        let is_wanted = |posting: &Posting| {
            posting.doc_id >= from && live.is_none_or(|live| live.contains(posting.doc_id))
        };
        let (is_filtered, mut postings) = (from > 0 || live.is_some(), Vec::new());
        loop {
            match input.get()? {
                SAVED_END => return Some(()),
                SAVED_SHORT => {
                    let (len, bytes) = (input.get::<u8>()?, input.bytes()?);
                    if !is_filtered || from == 0 && decode_short(bytes).all(|at| is_wanted(&at)) {
                        *self = Self::from_short(len.into(), bytes);
                    } else {
                        let wanted = decode_short(bytes).filter(is_wanted);
                        wanted.for_each(|posting| self.update(posting.doc_id, Some(posting), lens));
                    }
                    return Some(());
                }
                SAVED_BLOCK => {
                    let block = PostingBlock::load(input)?;
                    postings.clear();
                    if is_filtered {
                        block.decode(&mut postings);
                        postings.retain(is_wanted);
                    }
                    if !is_filtered || postings.len() == block.len() {
                        self.push_block(block);
                    } else if !postings.is_empty() {
                        self.push_block(PostingBlock::encode(&postings, lens));
                    }
                }
                _ => return None,
            }
        }
    }

    /// Appends a block to a list that is empty or has blocks.
    fn push_block(&mut self, block: PostingBlock) {
        let Self::Blocks(list) = self else {
            let (len, bytes) = (block.len(), block.bytes());
            *self = Self::Blocks(Box::new(BlockList { blocks: vec![block], len, bytes }));
            return;
        };
        (list.len, list.bytes) = (list.len + block.len(), list.bytes + block.bytes());
        list.blocks.push(block);
    }

    /// Frees up to `count` blocks. Returns how many.
    pub(super) fn free_blocks(&mut self, count: usize) -> usize {
        let Self::Blocks(list) = self else { return 0 };
        let count = count.min(list.blocks.len());
        list.blocks.truncate(list.blocks.len() - count);
        count
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn check(list: &PostingList, model: &BTreeMap<u32, Posting>, lens: &[u16], range: Range<u32>) {
        assert_eq!(list.len(), model.len() as u64);
        assert!(list.decode().iter().eq(model.values()));
        let expected: Vec<Posting> = model.range(range.clone()).map(|(_, found)| *found).collect();
        let mut found = Vec::new();
        list.for_each(&range, |_| true, |posting| found.push(posting));
        assert_eq!(found, expected);
        let next = model.range(range.start..).next().map(|(doc_id, _)| *doc_id);
        assert_eq!(list.next_from(range.start), next);
        let score = |bound: ImpactBound| {
            f64::from(bound.freq_max) / (1.0 + f64::from(bound.len_per_freq_min))
        };
        let bound = list.score_bound(&range, score);
        assert!(expected.iter().all(|posting| score(ImpactBound::of(*posting, lens)) <= bound));
        let mut set = DocSetBuilder::new(lens.len());
        list.add_to(&mut set, 2);
        let in_field = model.values().filter(|posting| posting.fields & 2 != 0);
        assert!(set.build().iter_from(0).eq(in_field.map(|posting| posting.doc_id)));
    }

    #[test]
    fn lists_agree_with_a_model() {
        // A list grows by appends and insertions, and shrinks to nothing. The spans of doc IDs give
        // all three block layouts, with and without columns.
        let mut rng = fastrand::Rng::with_seed(1);
        let lens: Vec<u16> = (0..100_000).map(|_| rng.u16(..50)).collect();
        for (span, values) in [(700, 1), (700, 3), (20_000, 1), (20_000, 3), (1_000_000, 3)] {
            let (mut list, mut model) = (PostingList::default(), BTreeMap::new());
            let mut step = 0;
            while step < 1500 || !model.is_empty() {
                step += 1;
                let mut doc_id = if step < 400 { step * (span / 400) } else { rng.u32(..span) };
                let removes = step >= 1500 || step >= 400 && rng.u8(..3) == 0;
                if removes && let Some((next, _)) = model.range(doc_id..).chain(&model).next() {
                    doc_id = *next;
                }
                let (freq, fields) = (rng.u8(1..=values), rng.u8(1..=values) % 3 + 1);
                let new = (!removes).then_some(Posting { doc_id, freq, fields });
                list.update(doc_id, new, &lens);
                model.remove(&doc_id);
                model.extend(new.map(|new| (doc_id, new)));
                assert_eq!(list.get(doc_id), new);
                if step % 37 == 0 {
                    let start = rng.u32(..span);
                    check(&list, &model, &lens, start..start + rng.u32(..span / 2));
                }
            }
            assert_eq!((list.len(), list.heap_bytes()), (0, 0));
        }
    }
}

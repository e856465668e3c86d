//! A top-k list: rows of buckets that estimate counts, and a min-heap of the k most frequent items.
//!
//! ```text
//!  header            k 8 │ width 8 │ depth 8 │ decay 8 │ draws 8
//!  array 0           (fingerprint 4 │ count 4) for each bucket
//!  array 1           (fingerprint 4 │ count 4) for each heap slot; a free one has count 0
//!  key: slot 4       the item in that slot
//! ```
//!
//! An item that finds another fingerprint in its bucket decrements the count with probability
//! decay^count, and takes the bucket at 0. The random numbers are hashes of a stored counter, so
//! replicas draw the same. Other releases replay the same commands, so the draws must not change.
//!
//! From: Gong et al., "HeavyKeeper", 2018. The RDB format fixes the hash functions.

use std::{cmp::Reverse, collections::BTreeMap};

use super::{COLLECTION, TYPE, index::HeapIndex};
use crate::{
    compact_sort::CompactSort,
    error::Error,
    keyspace::FoundKey,
    murmur::{hash32, hash64},
    rdb::{
        DecodeError, RdbValue,
        format::RdbSink,
        module::{self, put_double, put_unsigned, read_double, read_unsigned},
        read::RdbReader,
    },
    shard::Shard,
    types::sketch::{
        OwnedEntries, SketchView,
        pages::{ADDRESSABLE_BYTES, BYTES_MAX, PAGE_BYTES, SparsePages, rdb_string},
        rdb_value, row_cells,
    },
};

/// An update may scan the heap.
pub(super) const K_MAX: u64 = 100_000;
/// The heap is one RDB string, which must stay below 512 MiB.
pub(super) const IMPORTED_K_MAX: u64 = 20_000_000;
/// An update writes a page for each row.
const DEPTH_MAX: u64 = 128;
/// The same for a value of Redis. Each command visits all rows, even if none is stored.
const IMPORTED_DEPTH_MAX: u64 = 1 << 16;
/// An update may rewrite an item on each level of the heap.
pub(super) const ITEM_BYTES_MAX: usize = 64 << 10;

const BUCKETS: usize = 0;
const HEAP: usize = 1;
const COUNTER_BYTES: usize = 8;
const FINGERPRINT_SEED: u32 = 1919;
/// The 32-bit words of a heap slot in RDB: fingerprint, item length, a pointer, count, padding. The
/// padding of the first slot holds the number of draws.
const RDB_SLOT_WORDS: usize = 6;

/// A bucket or a heap slot.
#[derive(Clone, Copy)]
struct ItemCounter {
    fingerprint: u32,
    count: u32,
}

impl ItemCounter {
    fn decode(bytes: [u8; COUNTER_BYTES]) -> Self {
        let word = u64::from_le_bytes(bytes);
        Self { fingerprint: word as u32, count: (word >> 32) as u32 }
    }

    fn encode(self) -> [u8; COUNTER_BYTES] {
        (u64::from(self.count) << 32 | u64::from(self.fingerprint)).to_le_bytes()
    }
}

pub(super) struct TopKList<'a> {
    pub(super) k: u64,
    pub(super) width: u64,
    pub(super) depth: u64,
    pub(super) decay: f64,
    draws: u32,
    /// `None` for a new list.
    stored_draws: Option<u32>,
    /// The random numbers that this command has drawn.
    pub(super) steps: u64,
    pub(super) pages: SparsePages<'a>,
    changed_items: BTreeMap<usize, Vec<u8>>,
    /// Taken from the cache by [`Self::find`], which precedes each change of a stored heap.
    index: Option<Box<HeapIndex>>,
}

impl<'a> TopKList<'a> {
    /// An empty list. `None` if a parameter is beyond its limits.
    pub(super) fn new(k: u64, width: u64, depth: u64, decay: f64) -> Option<Self> {
        let bytes = width.checked_mul(depth)?.checked_mul(COUNTER_BYTES as u64)?;
        let is_valid = (1..=IMPORTED_K_MAX).contains(&k)
            && (1..=ADDRESSABLE_BYTES).contains(&bytes)
            && depth <= IMPORTED_DEPTH_MAX
            && decay > 0.0
            && decay <= 1.0;
        is_valid
            .then(|| Self::with_header([k, width, depth, decay.to_bits(), 0], SketchView::Missing))
    }

    /// Whether it is larger than a client may create.
    pub(super) fn is_oversized(&self) -> bool {
        self.k > K_MAX || self.depth > DEPTH_MAX || self.bucket_bytes() as u64 > BYTES_MAX
    }

    pub(super) fn open(view: SketchView<'a>) -> Result<Self, Error> {
        let header = view.header().ok_or(Error::Message("TopK: key does not exist"))?;
        Ok(Self::with_header(header, view))
    }

    fn with_header([k, width, depth, decay, draws]: [u64; 5], view: SketchView<'a>) -> Self {
        let (decay, pages) = (f64::from_bits(decay), SparsePages::new(view));
        let (draws, stored_draws) = (draws as u32, pages.stored.exists().then_some(draws as u32));
        Self {
            k,
            width,
            depth,
            decay,
            draws,
            stored_draws,
            steps: 0,
            pages,
            changed_items: BTreeMap::new(),
            index: None,
        }
    }

    /// Counts an item. Returns the one that it expels from the heap.
    pub(super) fn add(&mut self, item: &[u8], amount: u32) -> Option<Vec<u8>> {
        let (fingerprint, mut count) = (hash32(item, FINGERPRINT_SEED), 0);
        let indexes = row_cells(item, self.width, self.depth);
        self.pages.prepare_changes(BUCKETS, indexes.iter().map(|index| index * COUNTER_BYTES));
        for &index in &indexes {
            let mut cell = self.pages.cell_mut(BUCKETS, index);
            let mut bucket = ItemCounter::decode(*cell);
            if bucket.count == 0 || bucket.fingerprint == fingerprint {
                bucket = ItemCounter { fingerprint, count: bucket.count.saturating_add(amount) };
            } else {
                bucket = self.collide(bucket, ItemCounter { fingerprint, count: amount });
                cell = self.pages.cell_mut(BUCKETS, index);
            }
            *cell = bucket.encode();
            if bucket.fingerprint == fingerprint {
                count = count.max(bucket.count);
            }
        }
        let smallest = self.counter(HEAP, 0).count;
        if count < smallest.max(1) {
            return None;
        }
        let slot = self.find(item);
        let expelled = (slot.is_none() && smallest > 0).then(|| self.item(0).to_vec());
        let (target, counter) =
            (self.sift(slot.unwrap_or(0), count), ItemCounter { fingerprint, count });
        if slot == Some(target) {
            *self.pages.cell_mut(HEAP, target) = counter.encode();
        } else {
            self.set_slot(target, counter, item.to_vec());
        }
        expelled
    }

    pub(super) fn estimate(&self, item: &[u8]) -> u32 {
        let fingerprint = hash32(item, FINGERPRINT_SEED);
        let indexes = row_cells(item, self.width, self.depth);
        let buckets = indexes.iter().map(|index| self.counter(BUCKETS, *index));
        let own = buckets.filter(|bucket| bucket.fingerprint == fingerprint);
        own.map(|bucket| bucket.count).max().unwrap_or(0)
    }

    /// The heap slot of an item.
    pub(super) fn find(&mut self, item: &[u8]) -> Option<usize> {
        let fingerprint = hash32(item, FINGERPRINT_SEED);
        if self.k >= HeapIndex::K_MIN && self.index.is_none() {
            self.index = self.take_index();
        }
        if let Some(index) = &self.index {
            return index.slots(fingerprint).filter(|slot| self.item(*slot) == item).min();
        }
        let (pages, mut found) =
            (self.pages.slices(HEAP, 0, self.k as usize * COUNTER_BYTES), None);
        for (first, page) in (0..).step_by(PAGE_BYTES / COUNTER_BYTES).zip(pages) {
            for (slot, bytes) in (first..).zip(page.as_chunks().0) {
                let used = ItemCounter::decode(*bytes);
                if used.fingerprint == fingerprint && used.count > 0 && self.item(slot) == item {
                    found = found.or(Some(slot));
                }
            }
            // A planner must see all pages that the index is built from.
            if found.is_some() && self.k < HeapIndex::K_MIN {
                break;
            }
        }
        found
    }

    /// The cached index, or a new one if the cache would keep it.
    fn take_index(&self) -> Option<Box<HeapIndex>> {
        let (cache, owner) = self.pages.stored.derived_forms()?;
        let mut cache = cache.borrow_mut();
        cache.take(owner, 0).or_else(|| {
            let mut index =
                cache.admit(HeapIndex::bytes(self.k)).then(|| HeapIndex::new(self.k))?;
            self.used_slots().for_each(|(slot, used)| index.insert(used.fingerprint, slot));
            Some(Box::new(index))
        })
    }

    /// Returns the index to the cache. It follows each write, so it needs no stamp.
    pub(super) fn cache_index(&mut self) {
        if let Some(index) = self.index.take()
            && let Some((cache, owner)) = self.pages.stored.derived_forms()
        {
            cache.borrow_mut().put(owner, 0, index, HeapIndex::bytes(self.k));
        }
    }

    /// The items of the heap with their counts, the most frequent first.
    pub(super) fn list(&self) -> Vec<(&[u8], u32)> {
        let mut items: Vec<_> =
            self.used_slots().map(|(slot, used)| (self.item(slot), used.count)).collect();
        items.compact_sort_by_key(|(_, count)| Reverse(*count));
        items
    }

    pub(super) fn into_changes(mut self) -> OwnedEntries {
        self.cache_index();
        let header = [self.k, self.width, self.depth, self.decay.to_bits(), self.draws.into()];
        let (header, is_new) =
            (header.map(u64::to_le_bytes), self.stored_draws != Some(self.draws));
        let mut entries = self.pages.into_changes(is_new.then_some(header.as_flattened()));
        for (slot, item) in &self.changed_items {
            entries.extend([&item_key(*slot)[..], item]);
        }
        entries
    }

    /// The state of a bucket after the occurrences of another item.
    fn collide(&mut self, mut bucket: ItemCounter, other: ItemCounter) -> ItemCounter {
        let mut probability = power(self.decay, bucket.count);
        if probability < f64::EPSILON {
            return bucket;
        }
        self.draws = self.draws.wrapping_add(1);
        for remaining in (1..=other.count).rev() {
            self.steps += 1;
            let random = hash64(&u64::from(remaining).to_le_bytes(), self.draws.into());
            if random as f64 <= probability * u64::MAX as f64 {
                bucket.count -= 1;
                probability /= self.decay;
            }
            if bucket.count == 0 {
                return ItemCounter { count: remaining, ..other };
            }
        }
        bucket
    }

    /// Moves items into a vacated slot until `count` fits there, and returns that slot.
    fn sift(&mut self, start: usize, count: u32) -> usize {
        let mut slot = start;
        loop {
            let count_of = |slot: &usize| self.counter(HEAP, *slot).count;
            let parent = slot.checked_sub(1).map(|before| before / 2);
            // An imported heap may be out of order, so the direction must not change.
            let parent = parent.filter(|parent| slot <= start && count_of(parent) > count);
            let child = (2 * slot + 1..(2 * slot + 3).min(self.k as usize)).min_by_key(count_of);
            // It passes one equal count, so that the older of two items is expelled first.
            let child = child.filter(|child| match slot == start {
                true => count_of(child) <= count,
                false => slot > start && count_of(child) < count,
            });
            let Some(next) = parent.or(child) else { return slot };
            self.set_slot(slot, self.counter(HEAP, next), self.item(next).to_vec());
            slot = next;
        }
    }

    fn set_slot(&mut self, slot: usize, counter: ItemCounter, item: Vec<u8>) {
        let old = std::mem::replace(self.pages.cell_mut(HEAP, slot), counter.encode());
        if let Some(index) = &mut self.index {
            index.remove(ItemCounter::decode(old).fingerprint, slot);
            if counter.count > 0 {
                index.insert(counter.fingerprint, slot);
            }
        }
        if self.item(slot) != item {
            self.changed_items.insert(slot, item);
        }
    }

    fn used_slots(&self) -> impl Iterator<Item = (usize, ItemCounter)> {
        let pages = self.pages.slices(HEAP, 0, self.k as usize * COUNTER_BYTES);
        let slots = pages.flat_map(|page| page.as_chunks().0).copied().map(ItemCounter::decode);
        slots.enumerate().filter(|(_, counter)| counter.count > 0)
    }

    fn item(&self, slot: usize) -> &[u8] {
        let changed = self.changed_items.get(&slot).map(Vec::as_slice);
        changed.or_else(|| self.pages.stored.get(&item_key(slot))).unwrap_or_default()
    }

    fn counter(&self, array: usize, index: usize) -> ItemCounter {
        ItemCounter::decode(self.pages.cell(array, index))
    }

    fn bucket_bytes(&self) -> usize {
        (self.width * self.depth) as usize * COUNTER_BYTES
    }
}

fn item_key(slot: usize) -> [u8; 4] {
    (slot as u32).to_le_bytes()
}

/// Unlike `powi`, this rounds the same on every platform.
fn power(base: f64, exponent: u32) -> f64 {
    let bits = (0..u32::BITS - exponent.leading_zeros()).rev();
    bits.fold(1.0, |result, bit| {
        result * result * if exponent >> bit & 1 == 1 { base } else { 1.0 }
    })
}

pub(super) fn write_rdb(shard: &Shard, found: FoundKey, out: &mut dyn RdbSink) {
    let list = SketchView::open(shard, Some(found), &COLLECTION).and_then(TopKList::open);
    let list = list.expect("a list has a header");
    for field in [list.k, list.width, list.depth] {
        put_unsigned(field, out);
    }
    put_double(list.decay, out);
    list.pages.write_rdb(BUCKETS, list.bucket_bytes(), out);
    let words = (0..list.k as usize).flat_map(|slot| {
        let ItemCounter { fingerprint, count } = list.counter(HEAP, slot);
        let padding = if slot == 0 { list.draws } else { 0 };
        [fingerprint, list.item(slot).len() as u32, 0, 0, count, padding]
    });
    module::begin_string(out);
    out.put_string(&words.flat_map(u32::to_le_bytes).collect::<Vec<_>>());
    for slot in 0..list.k as usize {
        module::begin_string(out);
        out.put_string(&[list.item(slot), b"\0"].concat());
    }
}

pub(super) fn read_rdb(reader: &mut RdbReader<'_>, _: u64) -> Result<RdbValue, DecodeError> {
    let (mut list, [buckets, heap]) = read_parts(reader).ok_or(DecodeError::PARAMETERS)?;
    list.pages.read_rdb(BUCKETS, buckets)?;
    read_items(reader, heap, &mut list).ok_or(DecodeError::Invalid("items"))?;
    Ok(rdb_value(&TYPE, &list.into_changes()))
}

pub(super) fn is_oversized(reader: &mut RdbReader<'_>, _: u64) -> Option<bool> {
    let (list, _) = read_parts(reader)?;
    let mut lens = std::iter::from_fn(|| module::expect_string(reader).and(reader.skip_string()));
    Some(list.is_oversized() || lens.any(|len| len > ITEM_BYTES_MAX + 1))
}

/// The empty list, and the strings of its buckets and its heap.
fn read_parts<'r>(reader: &mut RdbReader<'r>) -> Option<(TopKList<'static>, [RdbReader<'r>; 2])> {
    let (k, width) = (read_unsigned(reader)?, read_unsigned(reader)?);
    let list = TopKList::new(k, width, read_unsigned(reader)?, read_double(reader)?)?;
    let buckets = rdb_string(reader, list.bucket_bytes())?;
    Some((list, [buckets, rdb_string(reader, k as usize * RDB_SLOT_WORDS * size_of::<u32>())?]))
}

fn read_items(
    reader: &mut RdbReader<'_>,
    mut heap: RdbReader<'_>,
    list: &mut TopKList<'_>,
) -> Option<()> {
    let heap = heap.string()?;
    for (slot, words) in heap.as_chunks().0.as_chunks::<RDB_SLOT_WORDS>().0.iter().enumerate() {
        let [fingerprint, .., count, padding] = words.map(u32::from_le_bytes);
        let mut item = module::read_string(reader)?;
        item.pop().filter(|last| *last == 0)?;
        if slot == 0 {
            list.draws = padding;
        }
        if count > 0 {
            list.set_slot(slot, ItemCounter { fingerprint, count }, item);
        }
    }
    Some(())
}

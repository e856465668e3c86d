//! A cuckoo filter: sub-filters of buckets, each in an array of pages. A slot of a bucket has a
//! fingerprint of one byte, or 0. An item has two buckets in each sub-filter.
//!
//! ```text
//!  header: items 8 │ buckets 8 │ deletes 8 │ filters 8 │ bucket size 2 │ iterations 2 │ expansion 2
//! ```
//!
//! `CF.SCANDUMP` and RDB files expose the header and the slots, so their format fixes the hashes.
//! Bucket counts are powers of two, so a bucket and a fingerprint determine the other bucket, also
//! in the older sub-filters. Nothing is random: a replica fills the same slots.
//!
//! From: Fan et al., "Cuckoo Filter: Practically Better Than Bloom", 2014.

use std::mem;

use super::{COLLECTION, TYPE};
use crate::{
    keyspace::FoundKey,
    murmur::hash64,
    rdb::{
        DecodeError, RdbValue,
        format::RdbSink,
        module::{put_unsigned, read_unsigned},
        native::ArgvSink,
        read::RdbReader,
    },
    shard::Shard,
    types::sketch::{
        HEADER_KEY, OwnedEntries, SketchView, decode_words,
        pages::{ADDRESSABLE_BYTES, BYTES_MAX, PAGE_BYTES, SparsePages, emit_chunks, rdb_string},
        rdb_value,
    },
};

pub(super) const RDB_VERSION: u64 = 4;
pub(super) const CAPACITY_MAX: u64 = 1 << 30;
pub(super) const BUCKET_SIZE_MAX: u64 = 255;
pub(super) const ITERATIONS_MAX: u64 = 65_535;
pub(super) const EXPANSION_MAX: u64 = 32_768;
/// A filter grows up to so many sub-filters, because a lookup reads all of them.
const FILTERS_MAX: u64 = 1024;
/// A delete compacts only filters up to this size, because that reads all pages.
const AUTO_COMPACTION_BYTES_MAX: u64 = 64 << 10;
/// It does so after one delete for so many items.
const ITEMS_PER_DELETE: u64 = 10;
const FREE: u8 = 0;

#[derive(Clone, Copy, Default)]
pub(super) struct CuckooHeader {
    pub(super) items: u64,
    /// Of the first sub-filter.
    pub(super) buckets: u64,
    /// Since the last compaction.
    pub(super) deletes: u64,
    pub(super) filters: u64,
    pub(super) bucket_size: u64,
    /// How many fingerprints an insertion may relocate.
    pub(super) iterations: u64,
    /// The size ratio of consecutive sub-filters. With 0, there is only one.
    pub(super) expansion: u64,
}

impl CuckooHeader {
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let [items, buckets, deletes, filters] = decode_words(bytes)?;
        let (&[first, second, third], []) = bytes[4 * size_of::<u64>()..].as_chunks() else {
            return None;
        };
        let [bucket_size, iterations, expansion] =
            [first, second, third].map(|field| u16::from_le_bytes(field).into());
        Some(Self { items, buckets, deletes, filters, bucket_size, iterations, expansion })
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let words = [self.items, self.buckets, self.deletes, self.filters];
        let mut bytes = words.map(u64::to_le_bytes).concat();
        for field in [self.bucket_size, self.iterations, self.expansion] {
            bytes.extend((field as u16).to_le_bytes());
        }
        bytes
    }

    /// The bytes of each sub-filter.
    pub(super) fn sizes(&self) -> impl Iterator<Item = u64> {
        (0..self.filters as usize)
            .map(|filter| self.buckets_of(filter).saturating_mul(self.bucket_size))
    }

    pub(super) fn bytes(&self) -> u64 {
        self.sizes().fold(0, u64::saturating_add)
    }

    fn buckets_of(&self, filter: usize) -> u64 {
        self.buckets.saturating_mul(self.expansion.saturating_pow(filter as u32))
    }

    fn is_valid(&self) -> bool {
        (1..=u16::MAX.into()).contains(&self.filters)
            && (1..=BUCKET_SIZE_MAX).contains(&self.bucket_size)
            && (1..=ITERATIONS_MAX).contains(&self.iterations)
            && self.buckets.is_power_of_two()
            && self.expansion <= EXPANSION_MAX
            && (self.expansion.is_power_of_two() || self.expansion == 0 && self.filters == 1)
            && self.bytes() <= ADDRESSABLE_BYTES
    }

    pub(super) fn is_within(&self, bytes_max: u64) -> bool {
        self.filters <= FILTERS_MAX && self.bytes() <= bytes_max
    }
}

/// A fingerprint, and a hash whose low bits are one of its buckets.
#[derive(Clone, Copy)]
struct CuckooProbe {
    fingerprint: u8,
    hash: u64,
}

impl CuckooProbe {
    fn new(item: &[u8]) -> Self {
        let hash = hash64(item, 0);
        Self { fingerprint: (hash % 255) as u8 + 1, hash }
    }

    fn other_hash(self) -> u64 {
        self.hash ^ (u64::from(self.fingerprint) * 0x5bd1_e995)
    }
}

pub(super) struct CuckooFilter<'a> {
    pub(super) header: CuckooHeader,
    pub(super) pages: SparsePages<'a>,
    /// The full sub-filters that insertions have searched, plus the fingerprints that they moved.
    pub(super) steps: u64,
}

impl<'a> CuckooFilter<'a> {
    /// A filter whose slots are free. `None` if the header is invalid or beyond the limits.
    pub(super) fn new(header: CuckooHeader) -> Option<Self> {
        header.is_valid().then(|| Self {
            header,
            pages: SparsePages::new(SketchView::Missing),
            steps: 0,
        })
    }

    pub(super) fn open(view: SketchView<'a>) -> Option<Self> {
        let header = CuckooHeader::decode(view.get(HEADER_KEY)?)?;
        Some(Self { header, pages: SparsePages::new(view), steps: 0 })
    }

    pub(super) fn contains(&self, item: &[u8]) -> bool {
        self.matches(item).next().is_some()
    }

    /// The sub-filters and slots that have an item's fingerprint.
    pub(super) fn matches(&self, item: &[u8]) -> impl Iterator<Item = (usize, usize)> {
        let probe = CuckooProbe::new(item);
        self.slots_with(probe.fingerprint, probe, (0..self.header.filters as usize).rev())
    }

    /// Returns false if the filter is full and cannot grow.
    pub(super) fn insert(&mut self, item: &[u8], bytes_max: u64) -> bool {
        let (probe, filters) = (CuckooProbe::new(item), self.header.filters as usize);
        if !self.place(probe, (0..filters).rev()) && !self.relocate(probe, filters - 1) {
            let grown = CuckooHeader { filters: self.header.filters + 1, ..self.header };
            if !grown.is_valid() || !grown.is_within(bytes_max) {
                return false;
            }
            self.header = grown;
            self.place(probe, filters..=filters);
        }
        self.header.items = self.header.items.saturating_add(1);
        true
    }

    /// Removes one occurrence of an item. Returns false if there is none.
    pub(super) fn remove(&mut self, item: &[u8]) -> bool {
        let Some((filter, slot)) = self.matches(item).next() else { return false };
        self.swap(filter, slot, FREE);
        let header = &mut self.header;
        header.items = header.items.saturating_sub(1);
        header.deletes = header.deletes.saturating_add(1);
        if header.filters > 1
            && header.deletes > header.items / ITEMS_PER_DELETE
            && header.bytes() <= AUTO_COMPACTION_BYTES_MAX
        {
            self.compact();
        }
        true
    }

    /// Moves fingerprints from the newest sub-filter to older ones. If all fit, drops it and
    /// continues with the next.
    pub(super) fn compact(&mut self) {
        self.header.deletes = 0;
        let mut used = self.pages.used_pages();
        for newest in (1..self.header.filters as usize).rev() {
            let mut is_empty = true;
            for (_, page) in used.split_off(&(newest, 0)) {
                let slots = (page * PAGE_BYTES..).zip(*self.pages.page(newest, page));
                for (slot, fingerprint) in slots.filter(|(_, content)| *content != FREE) {
                    let probe =
                        CuckooProbe { fingerprint, hash: slot as u64 / self.header.bucket_size };
                    let Some((older, free)) = self.slots_with(FREE, probe, 0..newest).next() else {
                        is_empty = false;
                        continue;
                    };
                    self.swap(older, free, fingerprint);
                    self.swap(newest, slot, FREE);
                    used.insert((older, free / PAGE_BYTES));
                }
            }
            if !is_empty {
                break;
            }
            self.header.filters -= 1;
        }
    }

    pub(super) fn into_changes(self) -> OwnedEntries {
        self.pages.into_changes(Some(&self.header.encode()))
    }

    /// Puts a fingerprint in the first free slot that these sub-filters have for it.
    fn place(&mut self, probe: CuckooProbe, filters: impl Iterator<Item = usize>) -> bool {
        let Some((filter, slot)) = self.slots_with(FREE, probe, filters).next() else {
            return false;
        };
        self.swap(filter, slot, probe.fingerprint);
        true
    }

    /// Inserts a fingerprint by moving others to their other buckets. A failure changes nothing.
    fn relocate(&mut self, mut probe: CuckooProbe, filter: usize) -> bool {
        let mut undo = Vec::new();
        self.steps += self.header.filters;
        for step in 0..self.header.iterations {
            self.steps += 1;
            let slot =
                self.first_slot(filter, probe.hash) + (step % self.header.bucket_size) as usize;
            probe.fingerprint = self.swap(filter, slot, probe.fingerprint);
            probe.hash = probe.other_hash();
            undo.push((slot, probe.fingerprint));
            if self.place(probe, filter..=filter) {
                return true;
            }
        }
        for (slot, fingerprint) in undo.into_iter().rev() {
            self.swap(filter, slot, fingerprint);
        }
        false
    }

    /// The sub-filters and slots with this content, among the buckets of a probe.
    fn slots_with(
        &self,
        content: u8,
        probe: CuckooProbe,
        filters: impl Iterator<Item = usize>,
    ) -> impl Iterator<Item = (usize, usize)> {
        let buckets =
            filters.flat_map(move |filter| [(filter, probe.hash), (filter, probe.other_hash())]);
        buckets.flat_map(move |(filter, hash)| {
            let first = self.first_slot(filter, hash);
            let bytes = self.pages.slices(filter, first, self.header.bucket_size as usize);
            let slots = (first..).zip(bytes.flatten());
            slots.filter_map(move |(slot, byte)| (*byte == content).then_some((filter, slot)))
        })
    }

    fn first_slot(&self, filter: usize, hash: u64) -> usize {
        ((hash & (self.header.buckets_of(filter) - 1)) * self.header.bucket_size) as usize
    }

    fn swap(&mut self, filter: usize, slot: usize, content: u8) -> u8 {
        mem::replace(self.pages.cell_mut(filter, slot), [content])[0]
    }
}

pub(super) fn write_rdb(shard: &Shard, found: FoundKey, out: &mut dyn RdbSink) {
    let view = SketchView::open(shard, Some(found), &COLLECTION).ok();
    let CuckooFilter { header, pages, .. } =
        view.and_then(CuckooFilter::open).expect("it has a header");
    let CuckooHeader { items, buckets, deletes, filters, bucket_size, iterations, expansion } =
        header;
    for field in [filters, buckets, items, deletes, bucket_size, iterations, expansion] {
        put_unsigned(field, out);
    }
    for (filter, size) in header.sizes().enumerate() {
        put_unsigned(header.buckets_of(filter), out);
        pages.write_rdb(filter, size as usize, out);
    }
}

pub(super) fn read_rdb(reader: &mut RdbReader<'_>, version: u64) -> Result<RdbValue, DecodeError> {
    let (mut cuckoo, arrays) = read_parts(reader, version)?;
    (0..).zip(arrays).try_for_each(|(filter, slots)| cuckoo.pages.read_rdb(filter, slots))?;
    Ok(rdb_value(&TYPE, &cuckoo.into_changes()))
}

pub(super) fn to_chunks(
    reader: &mut RdbReader<'_>,
    version: u64,
    key: &[u8],
    emit: ArgvSink<'_>,
) -> Result<(), DecodeError> {
    let (CuckooFilter { header, .. }, arrays) = read_parts(reader, version)?;
    emit_chunks([b"CF.LOADCHUNK", key, &header.encode()], arrays, emit).ok_or(DecodeError::CONTENTS)
}

pub(super) fn is_oversized(reader: &mut RdbReader<'_>, _: u64) -> Option<bool> {
    Some(!read_header(reader)?.is_within(BYTES_MAX))
}

/// The filter with free slots, and the string with the slots of each sub-filter.
fn read_parts<'r>(
    reader: &mut RdbReader<'r>,
    version: u64,
) -> Result<(CuckooFilter<'static>, Vec<RdbReader<'r>>), DecodeError> {
    if version != RDB_VERSION {
        return Err(DecodeError::Version(version));
    }
    let cuckoo = read_header(reader).and_then(CuckooFilter::new).ok_or(DecodeError::PARAMETERS)?;
    let header = cuckoo.header;
    let arrays = header.sizes().enumerate().map(|(filter, size)| {
        read_unsigned(reader).filter(|buckets| *buckets == header.buckets_of(filter))?;
        rdb_string(reader, size as usize)
    });
    Ok((cuckoo, arrays.collect::<Option<_>>().ok_or(DecodeError::Invalid("sub-filters"))?))
}

fn read_header(reader: &mut RdbReader<'_>) -> Option<CuckooHeader> {
    Some(CuckooHeader {
        filters: read_unsigned(reader)?,
        buckets: read_unsigned(reader)?,
        items: read_unsigned(reader)?,
        deletes: read_unsigned(reader)?,
        bucket_size: read_unsigned(reader)?,
        iterations: read_unsigned(reader)?,
        expansion: read_unsigned(reader)?,
    })
}

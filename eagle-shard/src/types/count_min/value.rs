//! A count-min sketch: rows of 32-bit counters, in one array of pages. The header has the width,
//! the depth and the total count.
//!
//! An item has one counter in each row, and the smallest is its estimate. The RDB format fixes the
//! hash function.
//!
//! From: Cormode and Muthukrishnan, "An Improved Data Stream Summary", 2005.

use std::collections::BTreeSet;

use super::{COLLECTION, TYPE};
use crate::{
    error::Error,
    keyspace::FoundKey,
    murmur::hash32,
    rdb::{
        DecodeError, RdbValue,
        format::RdbSink,
        module::{put_unsigned, read_unsigned},
        read::RdbReader,
    },
    shard::Shard,
    types::sketch::{
        OwnedEntries, SketchView, encode_words,
        pages::{ADDRESSABLE_BYTES, BYTES_MAX, PAGE_BYTES, SparsePages, rdb_string},
    },
};

/// An update writes a page for each row. This is enough for a probability of 10^-38.
const DEPTH_MAX: u64 = 128;
const COUNTER_BYTES: usize = 4;
/// The number of the only array.
const COUNTERS: usize = 0;

pub(super) struct CountMinSketch<'a> {
    pub(super) width: u64,
    pub(super) depth: u64,
    /// The sum of all increments.
    pub(super) count: u64,
    pub(super) pages: SparsePages<'a>,
}

impl<'a> CountMinSketch<'a> {
    /// An empty sketch. `None` if its size is beyond the limits.
    pub(super) fn new(width: u64, depth: u64) -> Option<Self> {
        let bytes = width.checked_mul(depth)?.checked_mul(COUNTER_BYTES as u64)?;
        let sketch = Self { width, depth, count: 0, pages: SparsePages::new(SketchView::Missing) };
        (1..=ADDRESSABLE_BYTES).contains(&bytes).then_some(sketch)
    }

    /// Whether it is larger than a client may create.
    pub(super) fn is_oversized(&self) -> bool {
        self.depth > DEPTH_MAX || self.bytes() as u64 > BYTES_MAX
    }

    pub(super) fn open(view: SketchView<'a>) -> Result<Self, Error> {
        let [width, depth, count] =
            view.header().ok_or(Error::Message("CMS: key does not exist"))?;
        Ok(Self { width, depth, count, pages: SparsePages::new(view) })
    }

    pub(super) fn estimate(&self, item: &[u8]) -> u32 {
        let counter = |row| u32::from_le_bytes(self.pages.cell(COUNTERS, self.index(item, row)));
        (0..self.depth).map(counter).min().unwrap_or(0)
    }

    /// Returns the new estimate. Counters saturate.
    pub(super) fn increment(&mut self, item: &[u8], amount: u64) -> u32 {
        self.count = self.count.saturating_add(amount);
        let (amount, mut estimate) = (u32::try_from(amount).unwrap_or(u32::MAX), u32::MAX);
        for row in 0..self.depth {
            let cell = self.pages.cell_mut(COUNTERS, self.index(item, row));
            let counter = u32::from_le_bytes(*cell).saturating_add(amount);
            (*cell, estimate) = (counter.to_le_bytes(), estimate.min(counter));
        }
        estimate
    }

    /// The weighted sum of sketches of equal dimensions. `None` if a counter is out of range.
    pub(super) fn sum(sources: &[Self], weights: &[i64]) -> Option<CountMinSketch<'static>> {
        let mut sum = CountMinSketch::new(sources.first()?.width, sources.first()?.depth)?;
        let weighted = || sources.iter().zip(weights.iter().copied().map(i128::from));
        let (mut count, mut used) = (0_i128, BTreeSet::new());
        for (source, weight) in weighted() {
            count = count.checked_add(i128::from(source.count) * weight)?;
            used.extend(source.pages.used_pages());
        }
        sum.count = count.try_into().ok()?;
        for (array, page) in used {
            let mut totals = [0_i128; PAGE_BYTES / COUNTER_BYTES];
            for (source, weight) in weighted() {
                let cells = source.pages.page(array, page).as_chunks().0;
                for (total, cell) in totals.iter_mut().zip(cells) {
                    *total += i128::from(u32::from_le_bytes(*cell)) * weight;
                }
            }
            let cells = sum.pages.cell_mut::<PAGE_BYTES>(array, page).as_chunks_mut().0;
            for (cell, total) in cells.iter_mut().zip(totals) {
                *cell = u32::try_from(total).ok()?.to_le_bytes();
            }
        }
        Some(sum)
    }

    pub(super) fn into_changes(self) -> OwnedEntries {
        self.pages.into_changes(encode_words(&[self.width, self.depth, self.count]))
    }

    fn index(&self, item: &[u8], row: u64) -> usize {
        (row * self.width + u64::from(hash32(item, row as u32)) % self.width) as usize
    }

    fn bytes(&self) -> usize {
        (self.width * self.depth) as usize * COUNTER_BYTES
    }
}

pub(super) fn write_rdb(shard: &Shard, found: FoundKey, out: &mut dyn RdbSink) {
    let sketch = SketchView::open(shard, Some(found), &COLLECTION).and_then(CountMinSketch::open);
    let sketch = sketch.expect("a sketch has a header");
    for field in [sketch.width, sketch.depth, sketch.count] {
        put_unsigned(field, out);
    }
    sketch.pages.write_rdb(COUNTERS, sketch.bytes(), out);
}

pub(super) fn read_rdb(reader: &mut RdbReader<'_>, _: u64) -> Result<RdbValue, DecodeError> {
    let mut sketch = read_header(reader).ok_or(DecodeError::PARAMETERS)?;
    let counters = rdb_string(reader, sketch.bytes()).ok_or(DecodeError::Invalid("counters"))?;
    sketch.pages.read_rdb(COUNTERS, counters)?;
    Ok(RdbValue::Module(&TYPE, sketch.into_changes()))
}

pub(super) fn is_oversized(reader: &mut RdbReader<'_>, _: u64) -> Option<bool> {
    Some(read_header(reader)?.is_oversized())
}

fn read_header(reader: &mut RdbReader<'_>) -> Option<CountMinSketch<'static>> {
    let sketch = CountMinSketch::new(read_unsigned(reader)?, read_unsigned(reader)?)?;
    Some(CountMinSketch { count: read_unsigned(reader)?, ..sketch })
}

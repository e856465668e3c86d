//! A count-min sketch: rows of 32-bit counters, in one array of pages. The header has the width,
//! the depth and the total count.
//!
//! An item has one counter in each row, and the smallest is its estimate. The RDB format fixes the
//! hash function.
//!
//! From: Cormode and Muthukrishnan, "An Improved Data Stream Summary", 2005.

use std::ops::{AddAssign, Mul};

use ahash::AHashMap;

use super::{COLLECTION, TYPE};
use crate::{
    error::Error,
    keyspace::FoundKey,
    rdb::{
        DecodeError, RdbValue,
        format::RdbSink,
        module::{put_unsigned, read_unsigned},
        read::RdbReader,
    },
    shard::Shard,
    types::sketch::{
        OwnedEntries, SketchView,
        pages::{ADDRESSABLE_BYTES, BYTES_MAX, PAGE_BYTES, PageBytes, SparsePages, rdb_string},
        rdb_value, row_cells,
    },
};

/// An update writes a page for each row. This is enough for a probability of 10^-38.
const DEPTH_MAX: u64 = 128;
/// The same for a value of Redis. Each command visits all rows, even if none is stored.
const IMPORTED_DEPTH_MAX: u64 = 1 << 16;
const COUNTER_BYTES: usize = 4;
/// The encoding version of Redis 8.12, in which the size of a counter follows the header.
pub(super) const CELL_SIZE_VERSION: u64 = 1;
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
        (depth <= IMPORTED_DEPTH_MAX && (1..=ADDRESSABLE_BYTES).contains(&bytes)).then_some(sketch)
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
        let counter = |index: &usize| u32::from_le_bytes(self.pages.cell(COUNTERS, *index));
        row_cells(item, self.width, self.depth).iter().map(counter).min().unwrap_or(0)
    }

    /// Returns the new estimate. Counters saturate.
    pub(super) fn increment(&mut self, item: &[u8], amount: u64) -> u32 {
        self.count = self.count.saturating_add(amount);
        let (amount, mut estimate) = (u32::try_from(amount).unwrap_or(u32::MAX), u32::MAX);
        let indexes = row_cells(item, self.width, self.depth);
        self.pages.prepare_changes(COUNTERS, indexes.iter().map(|index| index * COUNTER_BYTES));
        for &index in &indexes {
            let cell = self.pages.cell_mut(COUNTERS, index);
            let counter = u32::from_le_bytes(*cell).saturating_add(amount);
            (*cell, estimate) = (counter.to_le_bytes(), estimate.min(counter));
        }
        estimate
    }

    /// Takes the counters of a sum. Only the pages that differ change.
    pub(super) fn assign(&mut self, sum: &SketchSum) {
        let mut emptied = Vec::new();
        self.pages.for_each_stored(|_, page, _| {
            emptied.extend((!sum.positions.contains_key(&page)).then_some((page, [0; PAGE_BYTES])));
        });
        for (page, bytes) in emptied.iter().chain(&sum.pages) {
            self.pages.write(COUNTERS, page * PAGE_BYTES, bytes);
        }
        self.count = sum.count;
    }

    pub(super) fn into_changes(self) -> OwnedEntries {
        let header = [self.width, self.depth, self.count].map(u64::to_le_bytes);
        self.pages.into_changes(Some(header.as_flattened()))
    }

    fn bytes(&self) -> usize {
        (self.width * self.depth) as usize * COUNTER_BYTES
    }
}

/// The weighted sum of sketches of equal dimensions.
#[derive(Default)]
pub(super) struct SketchSum {
    count: u64,
    /// Each page that a source has, with its number.
    pages: Vec<(usize, PageBytes)>,
    /// Their positions, by number.
    positions: AHashMap<usize, usize>,
}

impl SketchSum {
    /// `None` if a counter is out of range.
    pub(super) fn new(sources: &[CountMinSketch<'_>], weights: &[i64]) -> Option<Self> {
        let (mut count, mut magnitude) = (0_i128, 0);
        for (source, weight) in sources.iter().zip(weights.iter().copied().map(i128::from)) {
            count = count.checked_add(i128::from(source.count) * weight)?;
            magnitude += weight.abs();
        }
        let sum = Self { count: count.try_into().ok()?, ..Self::default() };
        match magnitude <= i32::MAX.into() {
            true => sum.with_pages::<i64>(sources, weights),
            false => sum.with_pages::<i128>(sources, weights),
        }
    }

    /// Adds the counters in a type that cannot overflow.
    fn with_pages<T>(mut self, sources: &[CountMinSketch<'_>], weights: &[i64]) -> Option<Self>
    where
        T: Copy + From<i64> + Mul<Output = T> + AddAssign + TryInto<u32>,
    {
        let mut sums = Vec::new();
        for (source, &weight) in sources.iter().zip(weights) {
            source.pages.for_each_stored(|_, page, bytes| {
                let at = *self.positions.entry(page).or_insert_with(|| {
                    sums.push((page, [T::from(0); PAGE_BYTES / COUNTER_BYTES]));
                    sums.len() - 1
                });
                for (total, cell) in sums[at].1.iter_mut().zip(bytes.as_chunks().0) {
                    *total += T::from(u32::from_le_bytes(*cell).into()) * T::from(weight);
                }
            });
        }
        self.pages = sums.iter().map(|(page, _)| (*page, [0; PAGE_BYTES])).collect();
        for ((_, bytes), (_, totals)) in self.pages.iter_mut().zip(&sums) {
            for (cell, &total) in bytes.as_chunks_mut().0.iter_mut().zip(totals) {
                *cell = u32::to_le_bytes(total.try_into().ok()?);
            }
        }
        Some(self)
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

pub(super) fn read_rdb(reader: &mut RdbReader<'_>, version: u64) -> Result<RdbValue, DecodeError> {
    let mut sketch = read_header(reader).ok_or(DecodeError::PARAMETERS)?;
    let cell_bytes = match (version >= CELL_SIZE_VERSION).then(|| read_unsigned(reader)) {
        None => COUNTER_BYTES,
        Some(Some(bytes @ (1 | 2 | 4))) => bytes as usize,
        Some(Some(8)) => return Err(DecodeError::WideCounters),
        Some(_) => return Err(DecodeError::PARAMETERS),
    };
    let counters = rdb_string(reader, sketch.bytes() / COUNTER_BYTES * cell_bytes)
        .ok_or(DecodeError::Invalid("counters"))?;
    if cell_bytes == COUNTER_BYTES {
        sketch.pages.read_rdb(COUNTERS, counters)?;
    } else {
        widen_counters(counters, cell_bytes, &mut sketch.pages).ok_or(DecodeError::CONTENTS)?;
    }
    Ok(rdb_value(&TYPE, &sketch.into_changes()))
}

/// Reads a string of smaller little-endian counters. Its pieces have whole counters.
fn widen_counters(
    mut string: RdbReader<'_>,
    cell_bytes: usize,
    pages: &mut SparsePages<'_>,
) -> Option<()> {
    let mut start = 0;
    string.string_pieces(|piece| {
        for cells in piece.chunks(PAGE_BYTES / COUNTER_BYTES * cell_bytes) {
            let (mut page, len) = ([0; PAGE_BYTES], cells.len() / cell_bytes * COUNTER_BYTES);
            for (counter, cell) in page.chunks_mut(COUNTER_BYTES).zip(cells.chunks(cell_bytes)) {
                counter[..cell.len()].copy_from_slice(cell);
            }
            pages.write(COUNTERS, start, &page[..len]);
            start += len;
        }
    })
}

pub(super) fn is_oversized(reader: &mut RdbReader<'_>, _: u64) -> Option<bool> {
    Some(read_header(reader)?.is_oversized())
}

fn read_header(reader: &mut RdbReader<'_>) -> Option<CountMinSketch<'static>> {
    let sketch = CountMinSketch::new(read_unsigned(reader)?, read_unsigned(reader)?)?;
    Some(CountMinSketch { count: read_unsigned(reader)?, ..sketch })
}
